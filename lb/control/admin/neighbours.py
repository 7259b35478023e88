"""
Which backends are unlike the others of their upstream, and in what.

Somebody who looks down a table is to see them at once, in `lb top` and in the dashboard alike. They
may be well all the same: who is in trouble is said by `Recent.troubled`.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import sqrt
from statistics import median_high, median_low
from typing import Final, NamedTuple

ASKED_MIN: Final = 10  # Fewer requests say nothing.
TIMES: Final = 3  # Of what is usual. Times are known by buckets, so twice may be nearly the same.
SLOWER_S: Final = 0.01  # Nobody minds less.
FAILED_MIN: Final = 5
FAILED_SHARE: Final = 0.01
SHARE_TIMES: Final = 2  # More than its share so many times, or less,
CHANCE: Final = 4  # and further from it than chance goes: so many deviations.

PER_S, FAILING, HALF = "requests_per_s", "failures_per_s", "p50_ms"  # As `/v1/overview` names them.


class Lately(NamedTuple):
    """
    What a backend did in the last half minute: `half` of its answers took so many seconds at most.

    `weight`: by which it gets its share; 0 where how much it gets is no news, as after a change.
    """

    asked: int
    failed: int
    half: float | None
    weight: int


def unlike(backends: Mapping[str, Lately]) -> dict[str, dict[str, str]]:
    """
    Say of the backends of one upstream in which columns they are unlike the others, and how.

    Usual is what the median one does. Where two halves differ, the better is taken for usual.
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
