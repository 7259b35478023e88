"""
Decides which backends are failing or slow, compared with the others of their pool. This module does no I/O.

Every display and alarm takes its counts, its pools and its thresholds from here. They differ only in the
`Level` from which they report a symptom. The workers' balancing and ejections do not depend on this module.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import field
from enum import IntEnum
from statistics import median_low
from typing import Final, NamedTuple

from lb.admin.stats.failure_summary import CLIENT_LEFT
from lb.admin.stats.figures import BACKEND, Figures
from lb.health.ejections import CAUSES
from lb.registry.deploys import Deploy
from lb.registry.values import UpstreamEntry
from lb.support.duration import format_seconds
from lb.support.fast_dataclass import dataclass
from lb.telemetry.metrics import NO_OBSERVATIONS, Histogram

BackendKey = tuple[str, str]  # (upstream, backend key)


class Level(IntEnum):
    """How serious a symptom is. Each level also has the effects of the lower ones."""

    SLIGHT = 1  # It can explain a reduced share of the traffic.
    NOTICEABLE = 2  # `lb top` and the dashboard highlight it.
    DEGRADED = 3  # `lb status` reports it.
    LASTING = 4  # `BackendWatch` has ruled out chance and the clients, so it is notified.


class Threshold(NamedTuple):
    """A value stands out if it is `factor` times the usual one, and exceeds that by `margin`."""

    factor: float
    margin: float

    def above(self, usual: float) -> float:
        """Return the lowest value that stands out."""
        return max(self.factor * usual, usual + self.margin)


FAILING: Final = "failing"
REJECTING: Final = "rejecting"
SLOW: Final = "slow"
HUNG: Final = "hung"

# Response times, in seconds. Quantiles come from buckets, so a factor of 2 between them could be noise.
SLOWNESS: Final = {
    Level.SLIGHT: Threshold(1.5, 0.005),
    Level.NOTICEABLE: Threshold(3, 0.01),
    Level.DEGRADED: Threshold(3, 0.05),
    Level.LASTING: Threshold(5, 0.08),
}
VERY_SLOW_S: Final = 1.0  # Such a median is also compared with the fastest one, in case most peers are slow.
# Fractions of the requests that fail, or that are rejected.
ERRORS: Final = {Level.SLIGHT: Threshold(2, 0.0), Level.NOTICEABLE: Threshold(3, 0.01)}
ERRORS_MIN: Final = {Level.SLIGHT: 2, Level.NOTICEABLE: 5}
ORDINARY_FRACTION: Final = 0.1  # More errors than this are a problem.
RESPONSES_MIN: Final = 5  # Fewer responses say little about a backend.
UNIQUE_MIN: Final = 3  # This many errors suffice if the other backends have none of their kind.

FAILURES: Final = CAUSES | {
    "5xx": "it returns 5xx",
    "empty": "it accepts connections and closes them without sending anything",
}
REJECTS: Final = "it rejects its requests with a 4xx status, or a gRPC status such as RESOURCE_EXHAUSTED"


class Symptom(NamedTuple):
    """What is wrong with a backend. `text` consists only of fixed phrases and numbers."""

    kind: str
    level: Level
    text: str


@dataclass(slots=True)
class BackendTraffic:
    """
    One backend's traffic in a period.

    Attributes:
        requests: The attempts that have ended, or have opened a stream.
        failures: Those without a response or with a 5xx status, by their key in `FAILURES`.
        rejected: Those with a 4xx status.
        durations: The times to the first byte of the responses.
    """

    requests: int = 0
    failures: Counter[str] = field(default_factory=Counter)
    rejected: int = 0
    in_flight: int = 0
    durations: Histogram = NO_OBSERVATIONS

    @property
    def main_failure(self) -> str:
        """The most common kind of failure, or "" without failures."""
        return self.failures.most_common(1)[0][0] if self.failures else ""


Traffic = Mapping[str, Mapping[str, BackendTraffic]]  # By upstream and backend key.


class Audience(NamedTuple):
    """The clients that a pool of backends serves. Backends with different clients cannot be compared."""

    host: str
    has_new_version: bool


class Slowness(NamedTuple):
    """A response time that stands out, and the one that it was compared with."""

    level: Level
    own_s: float
    usual_s: float

    def describe(self) -> str:
        """Return the text of the symptom."""
        measure = "mean" if self.level is Level.SLIGHT else "median"
        own, usual = format_seconds(self.own_s), format_seconds(self.usual_s)
        return f"its {measure} response time is {own}, compared with {usual} for others"


def read_traffic(figures: Figures) -> Traffic:
    """Return the recent traffic of the backends that have any."""
    labels = ("upstream", "backend")
    outcomes = figures.recent.sum_by("lb_backend_requests_total", *labels, "code")
    errors = figures.recent.sum_by("lb_backend_errors_total", *labels, "kind")
    failed = figures.recent.sum_by("lb_failures_total", *labels, "code", "outcome")
    traffic: defaultdict[str, dict[str, BackendTraffic]] = defaultdict(lambda: defaultdict(BackendTraffic))
    for (upstream, key, outcome), count in (outcomes | errors).items():
        backend = traffic[upstream][key]
        if outcome != "empty":  # Such a connection was already counted when the backend accepted it.
            backend.requests += int(count)
        if outcome in FAILURES:
            backend.failures[outcome] += int(count)
            backend.requests = max(backend.requests, backend.failures.total())
        elif outcome == "4xx":
            backend.rejected = int(count)
    # An abandoned attempt that then got its response has been counted as both.
    for (upstream, key, code, outcome), late in failed.items():
        if (code, outcome) == (CLIENT_LEFT, "ok") and (upstream, key, "abandoned") in errors:
            backend = traffic[upstream][key]
            twice = int(min(late, errors[upstream, key, "abandoned"]))
            backend.requests = max(backend.requests - twice, backend.failures.total())
    for (upstream, key), durations in figures.recent.histograms_by(BACKEND, *labels).items():
        traffic[upstream][key].durations = durations
    for (upstream, key), count in figures.totals.sum_by("lb_backend_requests_in_flight", *labels).items():
        traffic[upstream][key].in_flight = int(count)
    # The directories of static files have no upstream. They serve different URLs, so they are no pool.
    return {upstream: dict(backends) for upstream, backends in traffic.items() if upstream}


def split_into_pools(
    keys: Iterable[str], upstream: UpstreamEntry | None, deploy: Deploy | None
) -> dict[Audience, list[str]]:
    """Group the keys of an upstream's backends by their host name and, during a deploy, their version."""
    backends = upstream.backends if upstream else {}
    new = deploy.settings.select(backends.values()) if deploy and deploy.is_undecided else []
    new_keys = {each.key for each in new}
    pools = defaultdict(list)
    for key in keys:
        pools[Audience(backends[key].host if key in backends else "", key in new_keys)].append(key)
    return pools


def compare(pool: Mapping[str, BackendTraffic]) -> dict[str, list[Symptom]]:
    """Return the symptoms of the backends that have any, by key, with the most serious first."""
    used = {key: each for key, each in pool.items() if each.requests}
    slow = find_slow({key: each.durations for key, each in pool.items()})
    found = [
        *_hung(pool),
        *_failing(used),
        *_rejecting(used),
        *((key, Symptom(SLOW, each.level, each.describe())) for key, each in slow),
    ]
    symptoms: dict[str, list[Symptom]] = {}
    for key, symptom in sorted(found, key=lambda each: -each[1].level):
        symptoms.setdefault(key, []).append(symptom)
    return symptoms


def find_slow(peers: Mapping[str, Histogram]) -> Iterator[tuple[str, Slowness]]:
    """Yield the backends or instances that are slower than the median one, or the faster of two."""
    means = {name: each.seconds / count for name, each in peers.items() if (count := each.observations)}
    medians = {
        name: each.quantile(0.5) or 0.0 for name, each in peers.items() if each.observations >= RESPONSES_MIN
    }
    usual_mean = median_low(means.values() or [0.0])
    usual = median_low(medians.values() or [0.0])
    fastest = min(medians.values(), default=0.0)
    for name, mean in means.items():
        median = medians.get(name, 0.0)
        is_noticeable = median >= SLOWNESS[Level.NOTICEABLE].above(usual)
        # The lower quartile keeps a few expensive requests from raising an alarm.
        if is_noticeable and (peers[name].quantile(0.25) or 0.0) >= SLOWNESS[Level.DEGRADED].above(usual):
            yield name, Slowness(Level.DEGRADED, median, usual)
        elif median >= max(VERY_SLOW_S, SLOWNESS[Level.LASTING].above(fastest)):
            yield name, Slowness(Level.DEGRADED, median, fastest)
        elif is_noticeable:
            yield name, Slowness(Level.NOTICEABLE, median, usual)
        elif mean >= SLOWNESS[Level.SLIGHT].above(usual_mean):  # The buckets are too wide for this.
            yield name, Slowness(Level.SLIGHT, mean, usual_mean)


def _hung(pool: Mapping[str, BackendTraffic]) -> Iterator[tuple[str, Symptom]]:
    for key, each in pool.items():
        if each.in_flight and not each.durations.observations:
            yield key, Symptom(HUNG, Level.SLIGHT, "it does not respond to its requests")


def _failing(pool: Mapping[str, BackendTraffic]) -> Iterator[tuple[str, Symptom]]:
    usual = median_low([each.failures.total() / each.requests for each in pool.values()] or [0.0])
    requests = sum(each.requests for each in pool.values())
    affected = Counter(kind for each in pool.values() for kind in each.failures)
    for key, each in pool.items():
        if not (failed := each.failures.total()):
            continue
        kind = each.main_failure
        is_unique = (
            affected[kind] == 1
            and each.failures[kind] >= max(UNIQUE_MIN, ERRORS[Level.NOTICEABLE].margin * each.requests)
            and 2 * (requests - each.requests) >= each.requests  # The others need enough traffic too.
        )
        is_degraded = is_unique or failed >= max(RESPONSES_MIN, ORDINARY_FRACTION * each.requests)
        if level := Level.DEGRADED if is_degraded else _error_level(failed, each.requests, usual):
            text = f"{failed} of its last {each.requests} requests failed: {FAILURES[kind]}"
            yield key, Symptom(FAILING, level, text)


def _rejecting(pool: Mapping[str, BackendTraffic]) -> Iterator[tuple[str, Symptom]]:
    """Unlike failures, 4xx statuses are normal unless another backend does without them."""
    usual = median_low([each.rejected / each.requests for each in pool.values()] or [0.0])
    has_witness = any(
        each.requests >= RESPONSES_MIN
        and each.rejected + each.failures.total() <= ORDINARY_FRACTION * each.requests
        for each in pool.values()
    )
    for key, each in pool.items():
        accepted = each.requests - each.rejected
        if has_witness and each.rejected >= accepted + UNIQUE_MIN:
            yield key, Symptom(REJECTING, Level.DEGRADED, REJECTS)
        elif level := _error_level(each.rejected, each.requests, usual):
            text = f"it rejected {each.rejected} of its last {each.requests} requests with a 4xx status"
            yield key, Symptom(REJECTING, level, text)


def _error_level(errors: int, requests: int, usual_fraction: float) -> Level | None:
    reached = (
        level
        for level, threshold in ERRORS.items()
        if errors >= max(ERRORS_MIN[level], threshold.above(usual_fraction) * requests)
    )
    return max(reached, default=None)
