"""Statistics over a short sliding window: request latency, and failing or slow backends."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain, islice
from time import monotonic
from typing import Final

from lb.admin import api_types as api
from lb.admin.controller_api import ControllerApi, compute_from_counters_in_thread, run_in_thread
from lb.admin.stats import failure_summary
from lb.admin.stats.backend_comparison import (
    FAILING,
    BackendKey,
    BackendTraffic,
    Level,
    Symptom,
    Traffic,
    compare,
    read_traffic,
    split_into_pools,
)
from lb.admin.stats.backend_status import backend_status
from lb.admin.stats.figures import CounterSample, Figures, failures_by_tier
from lb.admin.stats.recoveries import RECOVERED, LastFailure
from lb.admin.stats.slowdowns import full_queues, slow_instances
from lb.admin.stats.traffic_shares import ShareReader, highlights
from lb.cluster.transport.rpc import Replies
from lb.model import Health
from lb.registry.state import Registry
from lb.support.aligned_timers import sleep_aligned
from lb.support.wall_clock import wall_time
from lb.telemetry.metrics import MetricsSnapshot

SAMPLE_S: Final = 10.0
WINDOW_SAMPLES: Final = 3  # The window covers this many intervals, plus the current partial one.

PROBLEMS_MAX: Final = 50  # Maximum number of problem backends per response.
SLOWDOWNS_MAX: Final = 10  # Maximum number of slow instances and full queues per response.
UNKNOWN_PROXIES: Final = "lb_untrusted_forwarded_total", "listener", "proto"
# Minimum fraction of requests, so that one client forging the header raises no alarm.
UNKNOWN_FRACTION: Final = 0.5


class RecentStats:
    """
    The last few samples of the counters, taken `SAMPLE_S` apart.

    The counters accumulate from startup, so current values such as p99 need the difference between
    two samples.
    """

    def __init__(self, instance: ControllerApi) -> None:
        self._instance = instance
        self._samples: tuple[CounterSample, ...] = ()
        self.lasting_problems: Mapping[BackendKey, Symptom] = {}  # Set by the alarm monitor.
        self._last_failures: Mapping[BackendKey, LastFailure] = {}

    async def run(self) -> None:
        """Take samples until cancelled."""
        while True:
            await compute_from_counters_in_thread(self.take_sample, self._instance)
            await sleep_aligned(SAMPLE_S)

    def take_sample(self, reading: MetricsSnapshot) -> None:
        """Take the next sample, which moves the window forward."""
        self._samples = (*self._samples[-WINDOW_SAMPLES:], CounterSample(monotonic(), reading).as_baseline())

    async def upstream_stats[T](self, upstream: str, work: Callable[[TrafficStats], T]) -> T:
        """Run `work` in a thread, with current statistics that cover only the backends of one upstream."""
        reading = self._instance.read_counters().of_upstream(upstream)
        return await run_in_thread(lambda: work(self.stats(reading, upstream)))

    def stats(self, reading: MetricsSnapshot, only: str | None = None) -> TrafficStats:
        """Return statistics for the window that ends with `reading`, which may be `only` an upstream's."""
        now = CounterSample(monotonic(), reading)
        # The counters outlive the controller, so counts from before the first sample are not recent.
        figures = Figures.between(self._samples[0] if self._samples else now, now)
        members = Replies({self._instance.name: figures}, {})
        registry = self._instance.store.registry
        recovered = partial(self._find_recovered, figures, only)
        return TrafficStats(
            figures, reading, members, {}, registry, lasting=self.lasting_problems, recovered=recovered
        )

    def _find_recovered(
        self, figures: Figures, only: str | None, failing: Mapping[BackendKey, BackendTraffic]
    ) -> set[BackendKey]:
        """Return those of the `failing` backends whose failures are over. This may run in a thread."""
        totals = read_traffic(replace(figures, recent=figures.totals)) if failing else {}
        now, last_failures, recovered = wall_time(), {}, set()
        for (upstream, key), recent in failing.items():
            total = totals[upstream][key]
            failures = total.failures.total()
            first = LastFailure(failures, total.requests, recent.requests / recent.failures.total(), now)
            last = self._last_failures.get((upstream, key), first).followed_by(failures, total.requests, now)
            last_failures[upstream, key] = last
            if last.is_over(total.requests, self._healthy_since(upstream, key)):
                recovered.add((upstream, key))
        others = {ident: each for ident, each in self._last_failures.items() if only not in (None, ident[0])}
        self._last_failures = others | last_failures
        return recovered

    def _healthy_since(self, upstream: str, key: str) -> float:
        entry = self._instance.store.registry.upstreams.get(upstream)
        if entry is None or key not in entry.backends:
            return 0.0
        status = backend_status(self._instance, upstream, entry.backends[key])
        return (status.since or 0.0) if status.health == Health.HEALTHY and not status.ejected else 0.0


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
        registry: Determines which backends are comparable.
        lasting: Known problems of backends, which may now get too few requests for `figures` to show them.
        recovered: Selects the failing backends whose failures are over. By default, the members decide that.
    """

    def __init__(  # The keyword arguments are what only this instance's own figures have.
        self,
        figures: Figures,
        own_reading: MetricsSnapshot,
        members: Replies[Figures],
        member_problems: Mapping[str, Sequence[tuple[str, str, str]]],
        registry: Registry | None = None,
        *,
        lasting: Mapping[BackendKey, Symptom] | None = None,
        recovered: Callable[[Mapping[BackendKey, BackendTraffic]], set[BackendKey]] | None = None,
    ) -> None:
        self._lasting = lasting or {}
        self._recovered = recovered or self._recovered_on_all_members
        self.figures, self.own_reading, self.members = figures, own_reading, members
        self._member_problems = member_problems
        self._registry = registry or Registry("")
        self._traffic: Traffic | None = None
        self._problems: Mapping[BackendKey, str] | None = None
        self._symptoms: Mapping[BackendKey, Sequence[Symptom]] | None = None
        self._shares: ShareReader | None = None
        self._slowdowns: list[str] | None = None
        self._by_locality: Mapping[tuple[str, ...], float] | None = None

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

    def traffic(self) -> Traffic:
        """Return the recent traffic of each backend."""
        if self._traffic is None:
            self._traffic = read_traffic(self.figures)
        return self._traffic

    def symptoms(self) -> Mapping[BackendKey, Sequence[Symptom]]:
        """Return the symptoms of the backends that have any, with the main one first."""
        if self._symptoms is None:
            entries, deploys = self._registry.upstreams, self._registry.deploys
            found = {
                (upstream, key): symptoms
                for upstream, backends in self.traffic().items()
                for keys in split_into_pools(backends, entries.get(upstream), deploys.get(upstream)).values()
                for key, symptoms in compare({each: backends[each] for each in keys}).items()
            }
            for ident, lasting in self._lasting.items():
                recent = found.setdefault(ident, [])
                if not recent or recent[0].level < Level.DEGRADED:  # Otherwise, it has the newer numbers.
                    recent.insert(0, lasting)
            self._mark_past_failures(found)
            self._symptoms = found
        return self._symptoms

    def _mark_past_failures(self, found: dict[BackendKey, list[Symptom]]) -> None:
        failing = {
            (upstream, key): traffic
            for (upstream, key), symptoms in found.items()
            if any(each.kind == FAILING for each in symptoms)
            and (traffic := self.traffic().get(upstream, {}).get(key))
            and traffic.failures.total()
        }
        for ident in self._recovered(failing):
            traffic = failing[ident]
            text = f"{RECOVERED}{traffic.failures.total()} of its last {traffic.requests} requests failed"
            found[ident] = [
                each._replace(text=text) if each.kind == FAILING else each for each in found[ident]
            ]

    def _recovered_on_all_members(self, failing: Mapping[BackendKey, BackendTraffic]) -> set[BackendKey]:
        past: set[BackendKey] = set()
        present: set[BackendKey] = set()
        for upstream, key, reason in chain.from_iterable(self._member_problems.values()):
            (past if reason.startswith(RECOVERED) else present).add((upstream, key))
        return (past - present) & failing.keys()

    def problem_backends(self) -> Mapping[BackendKey, str]:
        """Return the failing or slow backends, each with a description."""
        if self._problems is None:
            worst = {ident: symptoms[0] for ident, symptoms in self.symptoms().items()}
            found = {ident: each.text for ident, each in worst.items() if each.level >= Level.DEGRADED}
            for name, problems in self._member_problems.items():
                for upstream, key, reason in problems:
                    found.setdefault((upstream, key), f"on instance {name}, {reason}")
            self._problems = found
        return self._problems

    def worst_backends(self) -> list[tuple[str, str, str]]:
        """Return at most `PROBLEMS_MAX` of `problem_backends`, as (upstream, key, reason)."""
        return [(*ident, reason) for ident, reason in islice(self.problem_backends().items(), PROBLEMS_MAX)]

    def anomalies(self, instance: ControllerApi, upstream: str, key: str) -> dict[str, str]:
        """Describe a backend's values that stand out, by their field in `/v1/overview`."""
        share = self.shares(instance).of(upstream).get(key)
        return highlights(self.symptoms().get((upstream, key), ()), share)

    def shares(self, instance: ControllerApi) -> ShareReader:
        """Return the backends' actual and configured shares of the traffic."""
        if self._shares is None:
            self._shares = ShareReader(instance, self.figures, self.traffic(), self.symptoms())
        return self._shares

    def zone_traffic(self, instance: ControllerApi, upstream: str) -> api.ZoneTraffic | None:
        """Return the share of an upstream's requests that cross zones, or None if the config has none."""
        if not instance.config.zones:
            return None
        if self._by_locality is None:
            self._by_locality = self.figures.recent.sum_by("lb_zone_requests_total", "upstream", "locality")
        local, remote = (self._by_locality.get((upstream, each), 0) for each in ("local", "remote"))
        settings = instance.config.upstream.get(upstream)
        return {
            "own": instance.config.zone_map().own or None,
            "preferred": settings is not None and settings.can_prefer_zone,
            "crossing": round(remote / (local + remote), 6) if local or remote else None,
        }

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
        failed = failures_by_tier(self.figures.recent.sum_by)
        if not failed:
            return ""
        requests = int(self.figures.recent.total("lb_requests_total"))
        attempts = {
            (upstream, key): failure_summary.Attempts(each.requests, each.failures.total())
            for upstream, backends in self.traffic().items()
            for key, each in backends.items()
            if each.requests
        }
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
            "problem_backends": self.backend_problems(registry),
        }

    def backend_problems(self, registry: Registry) -> list[api.BackendProblem]:
        """Return those of `worst_backends` that have not been removed."""
        return [
            {"upstream": upstream, "backend": key, "reason": reason}
            for upstream, key, reason in self.worst_backends()
            if upstream not in registry.upstreams or key in registry.upstreams[upstream].backends
        ]
