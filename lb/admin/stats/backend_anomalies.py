"""
Find backends whose traffic, failure rate or latency differs from the rest of their upstream.

`lb top` and the dashboard highlight these values. A backend that differs may still be healthy;
`TrafficStats.problem_backends` reports the ones that have a problem.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import sqrt
from statistics import median_high, median_low
from typing import Final, NamedTuple

REQUESTS_MIN: Final = 10  # Minimum number of requests for a meaningful comparison.
MEDIAN_FACTOR: Final = 3  # Multiple of the median. Latency is bucketed, so a factor of 2 could be noise.
SLOWER_S: Final = 0.01  # Smaller latency differences are ignored.
FAILED_MIN: Final = 5
FAILED_FRACTION: Final = 0.01
TRAFFIC_FACTOR: Final = 2  # Traffic must differ from its expected share by this factor.
SIGMAS: Final = 4  # Traffic must also differ by this many standard deviations.

PER_S, FAILING, P50 = "requests_per_s", "failures_per_s", "p50_ms"  # `/v1/overview` field names.


class BackendSample(NamedTuple):
    """
    A backend's requests, failures and median latency (`p50`, in seconds) over about 30 seconds.

    `weight` sets its expected share of traffic. It is 0 if no share is expected, as after a change.
    """

    requests: int
    failed: int
    p50: float | None
    weight: int


def find_anomalies(backends: Mapping[str, BackendSample]) -> dict[str, dict[str, str]]:
    """
    Compare the backends of one upstream. Return {backend key: {column: description}}.

    The baseline is the median backend. With an even count, the better of the middle two is used.
    """
    found: dict[str, dict[str, str]] = {}
    busy = {key: each for key, each in backends.items() if each.requests >= REQUESTS_MIN}
    for column, anomalies in (
        (PER_S, _traffic_anomalies({key: each for key, each in backends.items() if each.weight})),
        (FAILING, _failure_anomalies(busy)),
        (P50, _latency_anomalies({key: each.p50 for key, each in busy.items() if each.p50 is not None})),
    ):
        for key, text in anomalies.items():
            found.setdefault(key, {})[column] = text
    return found


def _traffic_anomalies(backends: Mapping[str, BackendSample]) -> dict[str, str]:
    if len(backends) < 2:
        return {}
    baseline = median_high(each.requests / each.weight for each in backends.values())
    found = {}
    for key, each in backends.items():
        expected = baseline * each.weight
        is_even = expected / TRAFFIC_FACTOR < each.requests < expected * TRAFFIC_FACTOR
        if (
            expected >= REQUESTS_MIN
            and not is_even
            and abs(each.requests - expected) >= SIGMAS * sqrt(expected)
        ):
            found[key] = f"receives {each.requests / expected:.0%} of the requests expected for its weight"
    return found


def _failure_anomalies(backends: Mapping[str, BackendSample]) -> dict[str, str]:
    if len(backends) < 2:
        return {}
    shares = {key: each.failed / each.requests for key, each in backends.items()}
    baseline = median_low(shares.values())
    return {
        key: f"{share:.1%} of its requests fail (upstream median: {baseline:.1%})"
        for key, share in shares.items()
        if backends[key].failed >= FAILED_MIN and share >= max(FAILED_FRACTION, MEDIAN_FACTOR * baseline)
    }


def _latency_anomalies(medians: Mapping[str, float]) -> dict[str, str]:
    if len(medians) < 2:
        return {}
    baseline = median_low(medians.values())
    return {
        key: f"responds in {p50 * 1000:.0f} ms (upstream median: {baseline * 1000:.0f} ms)"
        for key, p50 in medians.items()
        if p50 >= max(MEDIAN_FACTOR * baseline, baseline + SLOWER_S)
    }
