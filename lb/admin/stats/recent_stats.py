"""Statistics over a short sliding window: request latency, and failing or slow backends."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, islice
from time import monotonic
from typing import Final

from lb.admin import api_types as api
from lb.admin.controller_api import ControllerApi, compute_from_counters_in_thread
from lb.admin.stats import failure_summary
from lb.admin.stats.backend_anomalies import BackendSample, find_anomalies
from lb.admin.stats.backend_status import StatusReader
from lb.admin.stats.figures import BACKEND, CounterSample, Figures
from lb.admin.stats.slowdowns import NO_UPSTREAMS, full_queues, slow_backends, slow_instances
from lb.admin.stats.traffic_shares import ShareReader
from lb.cluster.transport.rpc import Replies
from lb.health.ejections import CAUSES
from lb.registry.state import Registry
from lb.registry.values import BackendEntry, UpstreamEntry
from lb.support.aligned_timers import sleep_aligned
from lb.support.wall_clock import wall_time
from lb.telemetry.metrics import MetricsSnapshot

SAMPLE_S: Final = 10.0
WINDOW_SAMPLES: Final = 3  # The window covers this many intervals, plus the current partial one.

FAILED_MIN: Final = 5  # A backend needs at least this many failures to count as failing.
FAILED_FRACTION: Final = 0.1  # The failures must also be at least this fraction of its attempts.
UNIQUE_MIN: Final = 3  # Replaces FAILED_MIN for a kind of failure that no other backend of the upstream has.
UNIQUE_FRACTION: Final = 0.01  # Replaces FAILED_FRACTION for such a failure.
PROBLEMS_MAX: Final = 50  # Maximum number of problem backends per response.
SLOWDOWNS_MAX: Final = 10  # Maximum number of slow instances and full queues per response.
UNKNOWN_PROXIES: Final = "lb_untrusted_forwarded_total", "listener", "proto"
# Minimum fraction of requests, so that one client forging the header raises no alarm.
UNKNOWN_FRACTION: Final = 0.5
FAILURES: Final = CAUSES | {
    "5xx": "it returns 5xx",
    "empty": "it accepts connections and closes them without sending anything",
}
REJECTS: Final = "it rejects its requests with a 4xx status, or a gRPC status such as RESOURCE_EXHAUSTED"

BackendKey = tuple[str, str]  # (upstream, backend key)
NO_FAILURES: Final = Counter[str]()
Anomalies = Mapping[str, Mapping[str, Mapping[str, str]]]  # By upstream; see `find_anomalies`.
Attempts = Mapping[BackendKey, tuple[int, Counter[str]]]  # The number of attempts, and failures by kind.


class RecentStats:
    """
    The last few samples of the counters, taken `SAMPLE_S` apart.

    The counters accumulate from startup, so current values such as p99 need the difference between
    two samples.
    """

    def __init__(self, instance: ControllerApi) -> None:
        self._instance = instance
        self._samples: tuple[CounterSample, ...] = ()
        self.lasting_problems: Mapping[BackendKey, str] = {}  # Set by the alarm monitor.

    async def run(self) -> None:
        """Take samples until cancelled."""
        while True:
            await compute_from_counters_in_thread(self.take_sample, self._instance)
            await sleep_aligned(SAMPLE_S)

    def take_sample(self, reading: MetricsSnapshot) -> None:
        """Take the next sample, which moves the window forward."""
        self._samples = (*self._samples[-WINDOW_SAMPLES:], CounterSample(monotonic(), reading).as_baseline())

    def stats(self, reading: MetricsSnapshot) -> TrafficStats:
        """Return this instance's statistics for the window that ends with `reading`."""
        now = CounterSample(monotonic(), reading)
        # The counters outlive the controller, so counts from before the first sample are not recent.
        figures = Figures.between(self._samples[0] if self._samples else now, now)
        members = Replies({self._instance.name: figures}, {})
        upstreams = self._instance.store.registry.upstreams
        return TrafficStats(figures, reading, members, {}, upstreams, lasting=self.lasting_problems)


class TrafficStats:
    """
    The figures of one or more instances, and the problems that they reveal.

    Problems are found on first use, which is slow with thousands of backends. Use a thread for that.

    Args:
        figures: The sum over `members`.
        own_reading: This instance's counters, for state that cannot be added up, such as panic mode.
        members: The figures of each selected instance, or the reason that they are missing.
        member_problems: The `worst_backends` of each member. A sum can hide a backend that fails or
            is slow for only one member.
        upstreams: The registry's upstreams, which say what backends are comparable.
        lasting: Known problems of backends, which may now get too few requests for `figures` to show them.
    """

    def __init__(
        self,
        figures: Figures,
        own_reading: MetricsSnapshot,
        members: Replies[Figures],
        member_problems: Mapping[str, Sequence[tuple[str, str, str]]],
        upstreams: Mapping[str, UpstreamEntry] = NO_UPSTREAMS,
        *,
        lasting: Mapping[BackendKey, str] | None = None,
    ) -> None:
        self._lasting = lasting or {}
        self.figures, self.own_reading, self.members = figures, own_reading, members
        self._member_problems = member_problems
        self._upstreams = upstreams
        self._attempts: Attempts | None = None
        self._problems: Mapping[BackendKey, str] | None = None
        self._anomalies: Anomalies | None = None
        self._shares: ShareReader | None = None
        self._slowdowns: list[str] | None = None

    def coverage(self) -> api.Coverage:
        """Return the instances and the time window that the figures cover."""
        return {
            "instances": sorted(self.members.received),
            "unresponsive": dict(self.members.errors),
            "window_s": round(self.figures.window_s, 1),
        }

    def covers(self, member_count: int) -> bool:
        """Return whether the figures include all members of the cluster, so that zero means none anywhere."""
        return not self.members.errors and len(self.members.received) >= member_count

    def problem_backends(self) -> Mapping[BackendKey, str]:
        """Return the failing or slow backends, each with a description."""
        if self._problems is None:
            found = dict(self._lasting)
            found |= dict(slow_backends(self.figures, self._upstreams))
            found |= dict(_rejecting_backends(self.figures, self._upstreams))
            found |= dict(_failing_backends(self._backend_attempts()))
            for name, problems in self._member_problems.items():
                for upstream, key, reason in problems:
                    found.setdefault((upstream, key), f"on instance {name}, {reason}")
            self._problems = found
        return self._problems

    def worst_backends(self) -> list[tuple[str, str, str]]:
        """Return at most `PROBLEMS_MAX` of `problem_backends`, as (upstream, key, reason)."""
        return [(*ident, reason) for ident, reason in islice(self.problem_backends().items(), PROBLEMS_MAX)]

    def anomalies(self, instance: ControllerApi) -> Anomalies:
        """Return the backends that differ from the others of their upstream."""
        if self._anomalies is None:
            self._anomalies = _find_anomalies(instance, self.figures, self._backend_attempts())
        return self._anomalies

    def shares(self, instance: ControllerApi) -> ShareReader:
        """Return the backends' actual and configured shares of the traffic."""
        if self._shares is None:
            self._shares = ShareReader(instance, self.figures)
        return self._shares

    def untrusted_proxy_listeners(self) -> dict[str, float]:
        """
        Return listeners where many requests claim HTTPS from untrusted proxies, with the fraction.
        """
        delta = self.figures.recent.sum_by(*UNKNOWN_PROXIES)
        shares = {
            name: count / (count + delta.get((name, "none"), 0))
            for (name, proto), count in delta.items()
            if proto == "https"
        }
        return {name: share for name, share in shares.items() if share >= UNKNOWN_FRACTION}

    def worker_problems(self) -> api.WorkerProblems:
        """Return the part of `problem_summary` whose cost does not grow with the number of backends."""
        totals, recent = self.figures.totals, self.figures.recent
        return api.WorkerProblems(
            accept_paused=int(totals.total("lb_worker_accept_paused")),
            connections_refused=int(recent.total("lb_limit_rejections_total", limit="connections")),
            connections_shed=int(recent.total("lb_worker_shed_total", kind="connection")),
            requests_shed=int(recent.total("lb_worker_shed_total", kind="request")),
            log_lines_dropped=int(recent.total("lb_access_log_dropped_total")),
            plugins_disabled=sorted(name for (name,) in totals.sum_by("lb_plugin_disabled", "plugin")),
        )

    def describe_failures(self) -> str:
        """Return a summary of the recent failed requests, or "" if there are none."""
        failed = self.figures.recent.sum_by(failure_summary.FAILURES, *failure_summary.LABELS)
        if not failed:
            return ""
        requests = int(self.figures.recent.total("lb_requests_total"))
        attempts = {ident: count for ident, (count, _) in self._backend_attempts().items()}
        return failure_summary.format_failures(failed, requests, attempts)

    def problem_summary(self, registry: Registry) -> api.TrafficProblems:
        """Return recent problems that health checks do not reveal."""
        failed = self.figures.recent.sum_by(failure_summary.FAILURES, *failure_summary.LABELS)
        requests = int(self.figures.recent.total("lb_requests_total"))
        if self._slowdowns is None:
            found = chain(slow_instances(self.members.received), full_queues(self.figures).values())
            self._slowdowns = list(islice(found, SLOWDOWNS_MAX))
        return {
            **self.worker_problems(),
            "recent_requests": requests,
            "recent_errors": int(sum(failed.values())),
            "failures": self.describe_failures(),
            "slowdowns": self._slowdowns,
            "problem_backends": [
                {"upstream": upstream, "backend": key, "reason": reason}
                for upstream, key, reason in self.worst_backends()
                if upstream not in registry.upstreams or key in registry.upstreams[upstream].backends
            ],
        }

    def _backend_attempts(self) -> Attempts:
        if self._attempts is None:
            self._attempts = backend_attempts(self.figures.recent)
        return self._attempts


def backend_attempts(increases: MetricsSnapshot) -> Attempts:
    """Return each backend's attempts and failures, given the increases of the counters."""
    outcomes = increases.sum_by("lb_backend_requests_total", "upstream", "backend", "code")
    errors = increases.sum_by("lb_backend_errors_total", "upstream", "backend", "kind")
    return dict(_attempts_by_backend(outcomes | errors))


def _rejecting_backends(
    figures: Figures, upstreams: Mapping[str, UpstreamEntry]
) -> Iterator[tuple[BackendKey, str]]:
    """Yield the backends that give only 4xx responses, while comparable backends give few."""
    codes = figures.recent.sum_by("lb_backend_requests_total", "upstream", "backend", "code")
    totals = figures.recent.sum_by("lb_backend_requests_total", "upstream", "backend")
    pools: defaultdict[tuple[str, str], list[tuple[str, float, float]]] = defaultdict(list)
    for (upstream, key), total in totals.items():
        backend = upstreams[upstream].backends.get(key) if upstream in upstreams else None
        pools[upstream, backend.host if backend else ""].append(
            (key, codes.get((upstream, key, "4xx"), 0), total)
        )
    for (upstream, _), pool in pools.items():
        if any(total >= FAILED_MIN and rejected <= FAILED_FRACTION * total for _, rejected, total in pool):
            yield from (
                ((upstream, key), REJECTS) for key, rejected, total in pool if rejected == total >= UNIQUE_MIN
            )


def _find_anomalies(instance: ControllerApi, figures: Figures, attempts: Attempts) -> Anomalies:
    busy = {name for name, _ in attempts}  # Without traffic, no backend can differ.
    groups: defaultdict[tuple[str, str], dict[str, BackendSample]] = defaultdict(dict)
    for name, entry in instance.store.registry.upstreams.items():
        if name not in busy:
            continue
        statuses = StatusReader(instance, name)
        for key, backend in entry.backends.items():
            p50 = figures.recent.histogram(BACKEND, upstream=name, backend=key).quantile(0.5)
            total, failed = attempts.get((name, key), (0, NO_FAILURES))
            weight = _weight_if_stable_in_window(instance, name, backend, statuses)
            groups[name, backend.host][key] = BackendSample(total, failed.total(), p50, weight)
    anomalies: dict[str, dict[str, dict[str, str]]] = {}
    for (name, _), samples in groups.items():  # Backends of different host names are not comparable.
        if found := find_anomalies(samples):
            anomalies.setdefault(name, {}).update(found)
    return anomalies


def _weight_if_stable_in_window(
    instance: ControllerApi, upstream: str, backend: BackendEntry, statuses: StatusReader
) -> int:
    """Return the weight that set a backend's share for the whole window, or 0 if none did."""
    configured = instance.config.upstream.get(upstream)
    if configured is None or configured.balance == "hash" or backend.backup:
        return 0
    status = statuses.status(backend)
    since = max(backend.changed.at, status.since or 0.0) + configured.slow_start
    return backend.weight if status.usable and since < wall_time() - (WINDOW_SAMPLES + 1) * SAMPLE_S else 0


def _attempts_by_backend(
    delta: Mapping[tuple[str, ...], float],
) -> Iterator[tuple[BackendKey, tuple[int, Counter[str]]]]:
    """Yield each backend with its number of attempts and its failure counts by kind."""
    total: dict[BackendKey, int] = {}
    failed: defaultdict[BackendKey, Counter[str]] = defaultdict(Counter)
    for (upstream, key, outcome), count in delta.items():
        ident = upstream, key
        # An empty connection was already counted as a success when the backend accepted it.
        total[ident] = total.get(ident, 0) + (0 if outcome == "empty" else int(count))
        if outcome in FAILURES:
            failed[ident][outcome] += int(count)
    for ident, count in total.items():
        kinds = failed.get(ident, NO_FAILURES)
        yield ident, (max(count, kinds.total()), kinds)


def _failing_backends(attempts: Attempts) -> Iterator[tuple[BackendKey, str]]:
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
