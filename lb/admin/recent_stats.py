"""Statistics over a short sliding window: request latency, and failing or slow backends."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Final, NamedTuple

from lb.admin import api_types as api
from lb.admin import failure_summary
from lb.admin.backend_anomalies import BackendSample, find_anomalies
from lb.admin.backend_status import StatusReader
from lb.admin.controller_api import ControllerApi, compute_from_counters_in_thread
from lb.health.ejections import CAUSES
from lb.registry import BackendEntry
from lb.support.aligned_timers import sleep_aligned
from lb.support.wall_clock import wall_time
from lb.telemetry.metrics import NO_OBSERVATIONS, Histogram, Labels, MetricsSnapshot

SAMPLE_S: Final = 10.0
WINDOW_SAMPLES: Final = 3  # The window covers this many intervals, plus the current partial one.
BACKEND, REQUEST = "lb_backend_first_byte_seconds", "lb_request_duration_seconds"

FAILED_MIN: Final = 5  # A backend needs at least this many failures to count as failing.
FAILED_FRACTION: Final = 0.1  # The failures must also be at least this fraction of its attempts.
UNIQUE_MIN: Final = 3  # Replaces FAILED_MIN for a kind of failure that no other backend of the upstream has.
UNIQUE_FRACTION: Final = 0.01  # Replaces FAILED_FRACTION for such a failure.
SLOW_S: Final = 1.0  # A slow backend has a median latency of at least this many seconds.
SLOW_FACTOR: Final = 5  # Its median must also be at least this multiple of the fastest backend's.
RESPONSES_MIN: Final = 5  # Minimum number of responses for comparing latency.
PROBLEMS_MAX: Final = 50  # Maximum number of problem backends per response.
UNKNOWN_PROXIES: Final = "lb_untrusted_forwarded_total", "listener", "proto"
SHED: Final = "lb_worker_shed_total", "kind"
# Minimum fraction of requests, so that one client forging the header raises no alarm.
UNKNOWN_FRACTION: Final = 0.5
FAILURES: Final = CAUSES | {"5xx": "it returns 5xx", "abandoned": "clients disconnect before it responds"}

BackendKey = tuple[str, str]  # (upstream, backend key)
NO_FAILURES: Final = Counter[str]()


class StatsSample(NamedTuple):
    """A sample of the counters. `outcomes` counts each backend's attempts by outcome."""

    latency: Mapping[Labels, Histogram]
    outcomes: Mapping[tuple[str, ...], float]
    codes: Mapping[tuple[str, ...], float]
    lines_lost: float
    rejected: float
    proxies: Mapping[tuple[str, ...], float]
    failures: Mapping[tuple[str, ...], float]
    shed: Mapping[tuple[str, ...], float]


EMPTY_SAMPLE: Final = StatsSample({}, {}, {}, 0, 0, {}, {}, {})


class WorkerProblems(NamedTuple):
    """Recent problems of the workers themselves. The fields are those of `api.TrafficProblems`."""

    accept_paused: int
    connections_refused: int
    connections_shed: int
    requests_shed: int
    log_lines_dropped: int
    plugins_disabled: list[str]


class RecentStats:
    """
    The last few samples of the counters, taken `SAMPLE_S` apart.

    The counters accumulate from startup, so current values such as p99 need the difference between
    two samples.
    """

    def __init__(self, instance: ControllerApi) -> None:
        self._instance = instance
        self._samples: tuple[StatsSample, ...] = (EMPTY_SAMPLE,)
        self._slow: dict[BackendKey, str] = {}
        # By upstream; see `anomalies.find_anomalies`.
        self.anomalies: Mapping[str, Mapping[str, Mapping[str, str]]] = {}
        # Cached per reading: the problem backends, and each backend's number of attempts.
        self._cache: tuple[MetricsSnapshot | None, Mapping[BackendKey, str], Mapping[BackendKey, int]] = (
            None,
            {},
            {},
        )

    @property
    def _oldest(self) -> StatsSample:
        return self._samples[0]

    async def run(self) -> None:
        """Take samples until cancelled."""
        while True:
            await compute_from_counters_in_thread(self.take_sample, self._instance)
            await sleep_aligned(SAMPLE_S)

    def take_sample(self, reading: MetricsSnapshot) -> None:
        """Take the next sample, and update the slow and unusual backends."""
        latency: dict[Labels, Histogram] = {(): reading.histogram(REQUEST)}
        latency |= reading.histograms(BACKEND)
        lost = reading.total("lb_access_log_dropped_total")
        codes, proxies = (reading.sum_by("lb_requests_total", "code"), reading.sum_by(*UNKNOWN_PROXIES))
        rejected = _connection_limit_rejections(reading)
        failed = reading.sum_by(failure_summary.FAILURES, *failure_summary.LABELS)
        shed = reading.sum_by(*SHED)
        sample = StatsSample(
            latency, _backend_attempt_outcome_counts(reading), codes, lost, rejected, proxies, failed, shed
        )
        # Counts from before the first sample are not recent.
        known = () if self._oldest is EMPTY_SAMPLE else self._samples[-WINDOW_SAMPLES:]
        self._samples = (*known, sample)
        self._slow = dict(_slow_backends(self._oldest.latency, latency))
        self.anomalies = self._find_anomalies(self._oldest, sample)

    def _find_anomalies(self, before: StatsSample, now: StatsSample) -> dict[str, dict[str, dict[str, str]]]:
        """Return, by upstream, the backends that differ from the others."""
        attempts = dict(_attempts_by_backend(_counter_deltas(before.outcomes, now.outcomes)))
        busy = {name for name, _ in attempts}  # Without traffic, no backend can differ.
        upstreams: defaultdict[str, dict[str, BackendSample]] = defaultdict(dict)
        for name, entry in self._instance.store.registry.upstreams.items():
            if name not in busy:
                continue
            statuses = StatusReader(self._instance, name)
            for key, backend in entry.backends.items():
                labels = (("upstream", name), ("backend", key))
                took = now.latency.get(labels, NO_OBSERVATIONS)
                p50 = took.minus(before.latency.get(labels, NO_OBSERVATIONS)).quantile(0.5)
                total, failed = attempts.get((name, key), (0, NO_FAILURES))
                weight = self._weight_if_stable_in_window(name, backend, statuses)
                upstreams[name][key] = BackendSample(total, failed.total(), p50, weight)
        return {name: found for name, each in upstreams.items() if (found := find_anomalies(each))}

    def _weight_if_stable_in_window(
        self, upstream: str, backend: BackendEntry, statuses: StatusReader
    ) -> int:
        """Return the weight that set a backend's share for the whole window, or 0 if none did."""
        configured = self._instance.config.upstream.get(upstream)
        if configured is None or configured.balance == "hash" or backend.backup:
            return 0
        status = statuses.status(backend)
        since = max(backend.changed.at, status.since or 0.0) + configured.slow_start
        return backend.weight if status.usable and since < wall_time() - WINDOW_SAMPLES * SAMPLE_S else 0

    def request_latency(self, reading: MetricsSnapshot) -> api.Latency:
        """Return the p50 and p99 request duration, in milliseconds."""
        return self._percentiles(reading.histogram(REQUEST), ())

    def backend_latency(self, reading: MetricsSnapshot, upstream: str, key: str) -> api.Latency:
        """Return a backend's p50 and p99 time to first byte, in milliseconds."""
        labels = (("upstream", upstream), ("backend", key))
        return self._percentiles(reading.histogram(BACKEND, **dict(labels)), labels)

    def problem_backends(self, reading: MetricsSnapshot) -> Mapping[BackendKey, str]:
        """Return the failing or slow backends, each with a description."""
        return self._find_problem_backends(reading)[0]

    def _find_problem_backends(
        self, reading: MetricsSnapshot
    ) -> tuple[Mapping[BackendKey, str], Mapping[BackendKey, int]]:
        cached_for, found, total = self._cache
        if cached_for is not reading:
            attempts = dict(
                _attempts_by_backend(
                    _counter_deltas(self._oldest.outcomes, _backend_attempt_outcome_counts(reading))
                )
            )
            found = self._slow | dict(_failing_backends(attempts))
            total = {ident: count for ident, (count, _) in attempts.items()}
            self._cache = reading, found, total
        return found, total

    def untrusted_proxy_listeners(self, reading: MetricsSnapshot) -> dict[str, float]:
        """
        Return listeners where many requests claim HTTPS from untrusted proxies, with the fraction.
        """
        delta = _counter_deltas(self._oldest.proxies, reading.sum_by(*UNKNOWN_PROXIES))
        shares = {
            name: count / (count + delta.get((name, "none"), 0))
            for (name, proto), count in delta.items()
            if proto == "https"
        }
        return {name: share for name, share in shares.items() if share >= UNKNOWN_FRACTION}

    def worker_problems(self, reading: MetricsSnapshot) -> WorkerProblems:
        """Return the part of `problem_summary` whose cost does not grow with the number of backends."""
        older, off = self._oldest, reading.sum_by("lb_plugin_disabled", "plugin")
        shed = _counter_deltas(older.shed, reading.sum_by(*SHED))
        return WorkerProblems(
            accept_paused=int(reading.total("lb_worker_accept_paused")),
            connections_refused=int(_connection_limit_rejections(reading) - older.rejected),
            connections_shed=int(shed.get(("connection",), 0)),
            requests_shed=int(shed.get(("request",), 0)),
            log_lines_dropped=int(reading.total("lb_access_log_dropped_total") - older.lines_lost),
            plugins_disabled=sorted(name for (name,), uses in off.items() if uses),
        )

    def problem_summary(self, reading: MetricsSnapshot) -> api.TrafficProblems:
        """Return recent worker problems that health checks do not reveal."""
        older = self._oldest
        codes = _counter_deltas(older.codes, reading.sum_by("lb_requests_total", "code"))
        found, attempts = self._find_problem_backends(reading)
        workers = self.worker_problems(reading)
        failed = _counter_deltas(
            older.failures, reading.sum_by(failure_summary.FAILURES, *failure_summary.LABELS)
        )
        requests = int(sum(codes.values()))
        return {
            "accept_paused": workers.accept_paused,
            "connections_refused": workers.connections_refused,
            "connections_shed": workers.connections_shed,
            "requests_shed": workers.requests_shed,
            "log_lines_dropped": workers.log_lines_dropped,
            "plugins_disabled": workers.plugins_disabled,
            "recent_requests": requests,
            "recent_errors": int(sum(failed.values())),
            "failures": failure_summary.format_failures(failed, requests, attempts),
            "problem_backends": [
                {"upstream": upstream, "backend": key, "reason": reason}
                for (upstream, key), reason in islice(found.items(), PROBLEMS_MAX)
                if self._backend_exists(upstream, key)
            ],
        }

    def _backend_exists(self, upstream: str, key: str) -> bool:
        """Return whether a backend has not been removed from its upstream."""
        entry = self._instance.store.registry.upstreams.get(upstream)
        return entry is None or key in entry.backends

    def _percentiles(self, now: Histogram, labels: Labels) -> api.Latency:
        delta = now.minus(self._oldest.latency.get(labels, NO_OBSERVATIONS))
        return {"p50": to_millis(delta.quantile(0.5)), "p99": to_millis(delta.quantile(0.99))}


def _connection_limit_rejections(reading: MetricsSnapshot) -> float:
    """Return the number of clients rejected by the connection limit."""
    return reading.total("lb_limit_rejections_total", limit="connections")


def _backend_attempt_outcome_counts(reading: MetricsSnapshot) -> dict[tuple[str, ...], float]:
    """Return attempt counts by (upstream, backend, status class or error kind)."""
    ident = "upstream", "backend"
    return {
        **reading.sum_by("lb_backend_requests_total", *ident, "code"),
        **reading.sum_by("lb_backend_errors_total", *ident, "kind"),
    }


def _counter_deltas(
    before: Mapping[tuple[str, ...], float], now: Mapping[tuple[str, ...], float]
) -> dict[tuple[str, ...], float]:
    return {key: more for key, count in now.items() if (more := count - before.get(key, 0)) > 0}


def _attempts_by_backend(
    delta: Mapping[tuple[str, ...], float],
) -> Iterator[tuple[BackendKey, tuple[int, Counter[str]]]]:
    """Yield each backend with its number of attempts and its failure counts by kind."""
    total: dict[BackendKey, int] = {}
    failed: defaultdict[BackendKey, Counter[str]] = defaultdict(Counter)
    for (upstream, key, outcome), count in delta.items():
        ident = upstream, key
        total[ident] = total.get(ident, 0) + int(count)
        if outcome in FAILURES:
            failed[ident][outcome] += int(count)
    for ident, count in total.items():
        yield ident, (int(count), failed.get(ident, NO_FAILURES))


def _failing_backends(
    attempts: Mapping[BackendKey, tuple[int, Counter[str]]],
) -> Iterator[tuple[BackendKey, str]]:
    totals: Counter[str] = Counter()
    failed_in: Counter[tuple[str, str]] = Counter()
    for (upstream, _), (total, outcomes) in attempts.items():
        totals[upstream] += total
        for outcome, count in outcomes.items():
            failed_in[upstream, outcome] += count
    for ident, (total, outcomes) in attempts.items():
        failed, upstream = outcomes.total(), ident[0]
        if not failed:
            continue
        [(worst, count)] = outcomes.most_common(1)
        unique = (
            count == failed_in[upstream, worst]
            and count >= max(UNIQUE_MIN, UNIQUE_FRACTION * total)
            and 2 * (totals[upstream] - total) >= total  # The others need enough traffic too.
        )
        if unique or failed >= max(FAILED_MIN, FAILED_FRACTION * total):
            yield ident, f"{failed} of its last {total} requests failed: {FAILURES[worst]}"


def _slow_backends(
    before: Mapping[Labels, Histogram], now: Mapping[Labels, Histogram]
) -> Iterator[tuple[BackendKey, str]]:
    """Yield backends that are slow relative to their upstream, whose work may just be slow."""
    upstreams: defaultdict[str, dict[str, float]] = defaultdict(dict)
    for labels, histogram in now.items():
        earlier = before.get(labels, NO_OBSERVATIONS)
        if histogram == earlier:
            continue
        delta = histogram.minus(earlier)
        if labels and delta.observations >= RESPONSES_MIN:
            (_, upstream), (_, key) = labels
            upstreams[upstream][key] = delta.quantile(0.5) or 0.0
    for upstream, backends in upstreams.items():
        fastest = min(backends.values())
        for key, p50 in backends.items():
            if p50 >= max(SLOW_S, SLOW_FACTOR * fastest):
                yield (
                    (upstream, key),
                    f"its median response time is {p50:.1f} s; the fastest backend's is "
                    f"{fastest * 1000:.0f} ms",
                )


def to_millis(seconds: float | None) -> float | None:
    """Convert seconds to milliseconds, rounded for display."""
    return None if seconds is None else round(seconds * 1000, 2)
