"""
Find backends whose traffic, failure rate or latency differs from the rest of their upstream.

`lb top` and the dashboard highlight these values. A backend that differs may still be healthy;
`Recent.troubled` reports the ones that have a problem.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import sqrt
from statistics import median_high, median_low
from typing import Final, NamedTuple

ASKED_MIN: Final = 10  # Minimum number of requests for a meaningful comparison.
TIMES: Final = 3  # Multiple of the median. Latency is bucketed, so a factor of 2 could be noise.
SLOWER_S: Final = 0.01  # Smaller latency differences are ignored.
FAILED_MIN: Final = 5
FAILED_SHARE: Final = 0.01
SHARE_TIMES: Final = 2  # Traffic must be off its expected share by this factor,
CHANCE: Final = 4  # and by this many standard deviations.

PER_S, FAILING, HALF = "requests_per_s", "failures_per_s", "p50_ms"  # `/v1/overview` field names.


class Lately(NamedTuple):
    """
    A backend's requests, failures and median latency (`half`, in seconds) over about 30 seconds.

    `weight` sets its expected share of traffic. It is 0 if no share is expected, as after a change.
    """

    asked: int
    failed: int
    half: float | None
    weight: int


def unlike(backends: Mapping[str, Lately]) -> dict[str, dict[str, str]]:
    """
    Compare the backends of one upstream. Return {backend key: {column: description}}.

    The baseline is the median backend. With an even count, the better of the middle two is used.
    """
    found: dict[str, dict[str, str]] = {}
    busy = {key: each for key, each in backends.items() if each.asked >= ASKED_MIN}
    for column, said in (
        (PER_S, _by_share({key: each for key, each in backends.items() if each.weight})),
        (FAILING, _by_failures(busy)),
        (HALF, _by_time({key: each.half for key, each in busy.items() if each.half is not None})),
    ):
        for key, how in said.items():
            found.setdefault(key, {})[column] = how
    return found


def _by_share(backends: Mapping[str, Lately]) -> dict[str, str]:
    if len(backends) < 2:
        return {}
    usual = median_high(each.asked / each.weight for each in backends.values())
    found = {}
    for key, each in backends.items():
        due = usual * each.weight
        is_even = due / SHARE_TIMES < each.asked < due * SHARE_TIMES
        if due >= ASKED_MIN and not is_even and abs(each.asked - due) >= CHANCE * sqrt(due):
            found[key] = f"receives {each.asked / due:.0%} of the requests expected for its weight"
    return found


def _by_failures(backends: Mapping[str, Lately]) -> dict[str, str]:
    if len(backends) < 2:
        return {}
    shares = {key: each.failed / each.asked for key, each in backends.items()}
    usual = median_low(shares.values())
    return {
        key: f"{share:.1%} of its requests fail (upstream median: {usual:.1%})"
        for key, share in shares.items()
        if backends[key].failed >= FAILED_MIN and share >= max(FAILED_SHARE, TIMES * usual)
    }


def _by_time(halves: Mapping[str, float]) -> dict[str, str]:
    if len(halves) < 2:
        return {}
    usual = median_low(halves.values())
    return {
        key: f"responds in {half * 1000:.0f} ms (upstream median: {usual * 1000:.0f} ms)"
        for key, half in halves.items()
        if half >= max(TIMES * usual, usual + SLOWER_S)
    }
