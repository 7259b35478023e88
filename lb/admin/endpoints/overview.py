"""
`GET /v1/overview`: all the data that the dashboard and `lb top` poll for, in one response.

Clients share a cached response, which is rebuilt once per second, or less often with many backends.
For large upstreams it contains the totals and only the requested number of backend rows.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import islice
from time import monotonic
from typing import Any, Final

import orjson
from aiohttp import web

from lb.admin import api_types as api
from lb.admin.alarm_api import AlarmSource
from lb.admin.controller_api import ControllerApi, run_in_thread
from lb.admin.endpoints.route_rows import CACHE_HITS, cache_hits_per_second, route_rows
from lb.admin.endpoints.site_rows import SiteFilter, SiteRowBuilder
from lb.admin.framework.middleware import (
    JsonResponse,
    parse_limit,
    respond,
    respond_encoded_json,
    wants_cluster_view,
)
from lb.admin.framework.operation_decorator import Operation, Permission
from lb.admin.peers.cluster_figures import ClusterFigures
from lb.admin.stats.backend_status import BackendStatus, StatusReader, primary_dict, standby_dict
from lb.admin.stats.figures import Figures
from lb.admin.stats.recent_stats import PROBLEMS_MAX, TrafficStats
from lb.admin.stats.traffic_rates import STATUS_CLASSES, rates_by_status_class, traffic_rates
from lb.admin.views import (
    cluster_status_dict,
    common_backend_fields,
    instance_status_dict,
    recent_deploys,
    removed_backends_in_flight,
    require_upstream,
    upstream_entry,
    upstream_names,
)
from lb.cluster.log.status import ClusterStatus
from lb.cluster.transport.rpc import Call
from lb.model import TCP
from lb.registry.values import BackendEntry, UpstreamEntry
from lb.support.fast_dataclass import dataclass
from lb.support.linux import process_usage
from lb.telemetry.alarm_kinds import ALARMS, CRITICAL, upstream_of

BUILD_FRACTION: Final = 0.05  # Maximum fraction of time spent rebuilding one kind of response.
# While the state keeps changing, a response that takes longer than this to build may use half of
# the time.
SLOW_BUILD_S: Final = 0.25
CACHED_MAX: Final = 16
FIND_LENGTH_MAX: Final = 80  # Longer text in `?find` is cut to this many characters.
NAME_LENGTH_MAX: Final = 253  # The same for sites, which are found by host name.
DEFAULT_ROWS: Final = 400  # Default number of backends per response.
ROWS_MAX: Final = 100_000
DEFAULT_SITES: Final = 100  # Default number of sites per response.


Builder = Callable[[ClusterStatus, TrafficStats], Any]  # Builds a response; runs in a thread.


@dataclass(frozen=True, slots=True)
class SummaryReply:
    """A member's key figures."""

    summary: "api.dashboard.MemberSummary"  # noqa: UP037


class GetSummary(Call[SummaryReply], method="summary"):
    """Get a member's key figures."""


@dataclass(frozen=True, slots=True)
class BackendFilter:
    """A backend filter: the upstream ("" for all), a search string and a row limit."""

    upstream: str = ""
    find: str = ""
    rows: int = DEFAULT_ROWS


class CachedResponse:
    """
    A shared response that is queued, being built or complete. `at` is monotonic time.

    `version` is the version of the state that it was built from; a change makes it stale. A queued
    response is never stale, because it reads the state only when its build starts.
    """

    def __init__(self, fresh_s: float) -> None:
        self._fresh_s = fresh_s
        self.at = 0.0
        self.version: object = None
        self.task: asyncio.Task[Any]
        self.build_s = 0.0

    def mark_started(self, now: float, version: object) -> None:
        self.at, self.version = now, version

    def is_fresh(self, now: float, version: object) -> bool:
        """Return whether this response can be reused at time `now` for this `version` of the state."""
        if not self.task.done():
            return not self.at or self.version == version
        age = now - self.at
        if self.version == version:
            return age < max(self._fresh_s, self.build_s / BUILD_FRACTION)
        # Even under constant change, leave the event loop at least half of the time.
        return self.build_s > SLOW_BUILD_S and age < 2 * self.build_s


class OverviewHandlers:
    """Handlers for `/v1/overview`, `/v1/overview/sites` and `/v1/traffic`."""

    def __init__(self, instance: ControllerApi, figures: ClusterFigures, alarms: AlarmSource) -> None:
        self._instance = instance
        self._figures = figures
        self._alarms = alarms
        # By selected instance and filter. The summary has no filter.
        self._cache: dict[tuple[str, BackendFilter | SiteFilter | None], CachedResponse] = {}
        # Builds run one at a time to keep the event loop responsive. Summaries have their own lock,
        # because other members wait for them.
        self._locks = asyncio.Lock(), asyncio.Lock()

    @Operation("GET", "/v1/overview", Permission.READ, params="upstream find limit view instance")
    async def get(self, request: web.Request) -> JsonResponse[api.Overview | api.ClusterOverview]:
        """Get the data for the dashboard; rates are per second, over about 30 seconds."""
        if wants_cluster_view(request):
            return respond({"members": await self._member_summaries()})
        wanted = _parse_filter(request)
        if wanted.upstream:
            require_upstream(self._instance, wanted.upstream)
        selection = self._figures.selection(request)
        text = await self._get_or_build_response(selection, wanted, partial(self._render_overview, wanted))
        return respond_encoded_json(text, 200, {})

    @Operation("GET", "/v1/overview/sites", Permission.READ, params="site find_site limit_site instance")
    async def sites(self, request: web.Request) -> JsonResponse[api.Sites]:
        """Get the dashboard's data about sites."""
        find = request.query.get("find", "")[:NAME_LENGTH_MAX].lower()
        rows = parse_limit(request, DEFAULT_SITES, 1, ROWS_MAX)
        wanted = SiteFilter(request.query.get("site", "")[:NAME_LENGTH_MAX], find, rows)
        selection = self._figures.selection(request)
        text = await self._get_or_build_response(selection, wanted, partial(self._render_sites, wanted))
        return respond_encoded_json(text, 200, {})

    @Operation("GET", "/v1/traffic", Permission.READ, params="instance")
    async def history(self, request: web.Request) -> JsonResponse[api.Traffic]:
        """Get the traffic history for the last hour."""
        return respond(await self._figures.history(self._figures.selection(request)))

    async def summary(self, _: GetSummary) -> SummaryReply:
        """Peer call: return a few key figures for this instance."""
        return SummaryReply(await self._get_or_build_response(self._instance.name, None, self._build_summary))

    async def _member_summaries(self) -> dict[str, api.MemberSummary | api.MemberError]:
        """Collect every member's summary. An unresponsive member has an error entry."""
        replies = await self._instance.cluster.member.ask_all(GetSummary(), self.summary(GetSummary()))
        return {
            **{name: reply.summary for name, reply in replies.received.items()},
            **{name: {"error": error} for name, error in replies.errors.items()},
        }

    async def _get_or_build_response(
        self, selection: str, wanted: BackendFilter | SiteFilter | None, build: Builder
    ) -> Any:
        """Return the shared response for `selection` and `wanted`, building it if it is missing or stale."""
        key = selection, wanted
        cached = self._cache.get(key)
        if cached is None or not cached.is_fresh(monotonic(), self._state_version()):
            self._cache.pop(key, None)
            while len(self._cache) >= CACHED_MAX:
                del self._cache[next(iter(self._cache))]
            cached = self._cache[key] = CachedResponse(self._figures.refresh_interval())
            coro = self._build(cached, selection, build, self._locks[wanted is None])
            cached.task = asyncio.get_running_loop().create_task(coro)
        return await asyncio.shield(cached.task)

    async def _build(self, cached: CachedResponse, selection: str, build: Builder, lock: asyncio.Lock) -> Any:
        stats = await self._figures.stats(selection, fresh=False)
        async with lock:
            cached.mark_started(monotonic(), self._state_version())
            result = await run_in_thread(partial(build, self._instance.cluster.status(), stats))
            cached.build_s = monotonic() - cached.at
            return result

    def _state_version(self) -> object:
        return self._instance.store.registry.revision, self._instance.status().generation

    def _render_overview(self, wanted: BackendFilter, cluster: ClusterStatus, stats: TrafficStats) -> str:
        instance, figures = self._instance, stats.figures
        instances = max(1, len(stats.members.received))
        names = [wanted.upstream] if wanted.upstream else upstream_names(instance)
        table = _UpstreamRowBuilder(instance, stats, wanted, len(names))
        upstreams = [table.upstream_row(name, upstream_entry(instance, name)) for name in names]
        data: api.Overview = {
            **instance_status_dict(instance),
            "cluster": cluster_status_dict(cluster),
            "revision": instance.store.registry.revision,
            "coverage": stats.coverage(),
            "traffic": {
                **traffic_rates(figures),
                **figures.latency(),
                **stats.problem_summary(instance.store.registry),
            },
            "problems": self._alarms.problems(cluster, stats)["problems"],
            "usage": list(_worker_usage(instance)),
            "listeners": list(_listener_rows(instance, figures, instances)),
            "routes": list(route_rows(instance, instance.config, figures)),
            "cache": _cache_overview(instance, figures, instances),
            "upstreams": upstreams,
            "deploys": recent_deploys(instance),
        }
        return orjson.dumps(data).decode()

    def _render_sites(self, wanted: SiteFilter, cluster: ClusterStatus, stats: TrafficStats) -> str:
        instance = self._instance
        builder = SiteRowBuilder(instance, stats.figures)
        alarms = [*self._alarms.latest]
        for reported in cluster.alarm_subjects.values():
            alarms += ((name, subject) for name in reported.keys() & ALARMS for subject in reported[name])
        critical = {
            upstream_of(name, subject) for name, subject in alarms if ALARMS[name].severity == CRITICAL
        }
        rows = builder.matching(wanted, critical)
        data: api.Sites = {
            "sites": rows[: wanted.rows],
            "matching": len(rows),
            "total": len(builder.sites),
            "routes": [],
            "upstreams": [],
        }
        if wanted.site and rows:
            names = rows[0]["upstreams"]
            table = _UpstreamRowBuilder(instance, stats, BackendFilter(), len(names))
            data["routes"] = builder.routes_of(wanted.site)
            data["upstreams"] = [table.upstream_row(name, upstream_entry(instance, name)) for name in names]
        return orjson.dumps(data).decode()

    def _build_summary(self, _: ClusterStatus, stats: TrafficStats) -> api.MemberSummary:
        instance = self._instance
        status = instance.status()
        backends = 0
        unusable: dict[str, str] = {}
        for name in instance.config.upstream:
            statuses = StatusReader(instance, name)
            for key, backend in upstream_entry(instance, name).backends.items():
                state = statuses.status(backend)
                backends += not state.replaced
                if not (state.usable or state.replaced):
                    unusable[f"{name}/{key}"] = state.reason
        return {
            "ready": not instance.not_ready_reason(),
            "not_ready_reason": instance.not_ready_reason() or None,
            "started": status.started,
            "generation": status.generation,
            "workers": sum(each.up for each in status.workers),
            "usable": backends - len(unusable),
            "backends": backends,
            "unusable": dict(islice(unusable.items(), PROBLEMS_MAX)),
            **traffic_rates(stats.figures),
            **stats.figures.latency(),
        }


def _parse_filter(request: web.Request) -> BackendFilter:
    rows, query = parse_limit(request, DEFAULT_ROWS, 0, ROWS_MAX), request.query
    return BackendFilter(query.get("upstream", ""), query.get("find", "")[:FIND_LENGTH_MAX], rows)


class _UpstreamRowBuilder:
    """Builds upstream and backend rows from metric tables that are computed once."""

    def __init__(
        self, instance: ControllerApi, stats: TrafficStats, wanted: BackendFilter, upstreams: int
    ) -> None:
        figures = stats.figures
        self._instance, self._stats, self._reading = instance, stats, figures.totals
        self._problems = stats.problem_backends()
        self._find = wanted.find.lower()
        tcp, http = instance.config.upstreams_by_use()
        self._tcp_only = tcp - http
        self._rows = max(1, wanted.rows // max(1, upstreams)) if wanted.rows else 0
        both = "upstream", "backend"
        self._rates = figures.rates("lb_backend_requests_total", *both)
        self._failing = _failure_counts(figures.rates)
        self._counts = self._reading.sum_by("lb_backend_requests_total", *both)
        self._responses = self._reading.sum_by("lb_backend_requests_total", *both, "code")
        self._errors = _failure_counts(self._reading.sum_by)
        self._retries = self._reading.sum_by("lb_retries_total", *both)
        self._ejections = self._reading.sum_by("lb_ejections_total", *both)
        self._active = self._reading.sum_by("lb_backend_requests_in_flight", *both)
        self._queue = self._reading.sum_by("lb_queue_length", "upstream")
        self._classes: dict[str, dict[tuple[str, ...], float]] = {}
        for (name, code), rate in figures.rates("lb_backend_requests_total", "upstream", "code").items():
            self._classes.setdefault(name, {})[code,] = rate
        # If no backend responds, Accord returns the 5xx itself, so only the clients' requests have it.
        failing = defaultdict[str, float](float)
        for (name, code), rate in figures.rates("lb_requests_total", "upstream", "code").items():
            failing[name] += rate if code.startswith("5") else 0
        moved = figures.rates("lb_failover_failures_total", "upstream", "failover", "code")
        for (name, tier, code), rate in moved.items():
            if code.startswith("5"):  # Those requests name the first tier, wherever they have failed.
                failing[name] -= rate
                failing[tier] += rate
        for name, rate in failing.items():
            classes = self._classes.setdefault(name, {})
            classes["5xx",] = max(classes.get(("5xx",), 0.0), rate)

    def upstream_row(self, name: str, entry: UpstreamEntry) -> api.UpstreamRow:
        """Return an upstream's totals and the rows of its requested backends."""
        configured = self._instance.config.upstream.get(name)
        statuses = StatusReader(self._instance, name)
        is_complete = self._stats.covers(len(self._instance.store.registry.members))
        state = {
            key: statuses.status(
                each,
                self._problems.get((name, key), ""),
                is_idle=is_complete and not self._active.get((name, key)),
            )
            for key, each in entry.backends.items()
        }
        found = [
            key
            for key, each in entry.backends.items()
            if self._find in key.lower() or self._find in each.address.lower()
        ]
        if len(found) > self._rows:  # If rows must be dropped, keep the backends with problems.
            found.sort(key=lambda key: (state[key].replaced, state[key].usable, not state[key].reason))
        keys = [(name, key) for key in entry.backends]
        protocol = None if configured is None else configured.protocol
        return {
            "name": name,
            "revision": entry.revision,
            "configured": configured is not None,
            "balance": None if configured is None else configured.balance,
            "protocol": TCP if name in self._tcp_only else protocol,
            "own_backends": name in self._instance.snapshot.host_rules.divided,
            "panic": self._stats.own_reading.total("lb_upstream_panic", upstream=name) > 0,
            "primary": primary_dict(self._instance, name),
            "served_by": standby_dict(self._instance, name),
            "zones": self._stats.zone_traffic(self._instance, name),
            "usable": sum(each.usable for each in state.values()),
            "total": sum(not each.replaced for each in state.values()),
            "matching": len(found),
            **rates_by_status_class(self._classes.get(name, {})),
            "queue": int(self._queue.get((name,), 0)),
            "active": int(sum(self._active.get(each, 0) for each in keys)),
            "errors": int(sum(self._errors.get(each, 0) for each in keys)),
            "retries": int(sum(self._retries.get(each, 0) for each in keys)),
            "ejections": int(sum(self._ejections.get(each, 0) for each in keys)),
            "leaving": list(removed_backends_in_flight(self._reading, name, entry)),
            "backends": [
                self._backend_row(name, key, entry.backends[key], state[key], statuses)
                for key in found[: self._rows]
            ],
        }

    def _backend_row(
        self, upstream: str, key: str, backend: BackendEntry, state: BackendStatus, statuses: StatusReader
    ) -> api.BackendRow:
        row_key = upstream, key
        latency = self._stats.figures.backend_latency(upstream, key)
        check = state.last_check
        classes = () if upstream in self._tcp_only else STATUS_CLASSES
        return {
            **common_backend_fields(statuses, backend, state),
            "key": key,
            "check": None if check is None else {"ok": check["ok"], "reason": check["reason"]},
            "since": state.since,
            "down_s": round(state.down_s, 1),
            "share": self._stats.shares(self._instance).of(upstream).get(key),
            "anomalies": self._stats.anomalies(self._instance, upstream, key),
            "requests_per_s": round(self._rates.get(row_key, 0.0), 2),
            "failures_per_s": round(self._failing.get(row_key, 0.0), 2),
            "requests": int(self._counts.get(row_key, 0)),
            "responses": {code: int(self._responses.get((*row_key, code), 0)) for code in classes},
            "errors": int(self._errors.get(row_key, 0)),
            "retries": int(self._retries.get(row_key, 0)),
            "ejections": int(self._ejections.get(row_key, 0)),
            "in_flight": int(self._active.get(row_key, 0)),
            "p50_ms": latency["p50"],
            "p99_ms": latency["p99"],
        }


def _worker_usage(instance: ControllerApi) -> Iterator[api.ProcessUsage]:
    for worker in instance.status().workers:
        if worker.up and (usage := process_usage(worker.pid)):
            yield {"pid": worker.pid, "cpu_s": usage[0], "memory_bytes": usage[1]}


def _failure_counts(by: Callable[..., Mapping[tuple[str, ...], float]]) -> dict[tuple[str, ...], float]:
    """Return each backend's failures: failed attempts plus 5xx responses."""
    failures = dict(by("lb_backend_errors_total", "upstream", "backend"))
    for (*row_key, code), count in by("lb_backend_requests_total", "upstream", "backend", "code").items():
        if code == "5xx":
            failures[*row_key,] = failures.get((*row_key,), 0.0) + count
    return failures


def _listener_rows(instance: ControllerApi, figures: Figures, instances: int) -> Iterator[api.ListenerRow]:
    reading = figures.totals
    codes = figures.rates("lb_requests_total", "listener", "code")
    bytes_in = figures.rates("lb_request_bytes_total", "listener")
    bytes_out = figures.rates("lb_response_bytes_total", "listener")
    http2 = figures.rates("lb_http2_streams_total", "listener")
    http3 = figures.rates("lb_http3_streams_total", "listener")
    for name, listener in instance.config.listener.items():
        uses = (*instance.config.plugins.use, *listener.plugins)
        yield {
            "name": name,
            "addresses": list(listener.address),
            "protocol": listener.protocol,
            "tls": bool(listener.tls),
            "plugins": [] if listener.protocol == TCP else [each.use for each in uses],
            "connections": int(reading.total("lb_connections", listener=name)),
            "connections_max": listener.limits.connections and listener.limits.connections * instances,
            "refused": int(reading.total("lb_connections_refused_total", listener=name)),
            "limited": int(reading.total("lb_limit_rejections_total", listener=name)),
            **rates_by_status_class({key: rate for key, rate in codes.items() if key[0] == name}),
            "http2": round(http2.get((name,), 0.0), 2),
            "http3": round(http3.get((name,), 0.0), 2),
            "bytes_in": round(bytes_in.get((name,), 0.0)),
            "bytes_out": round(bytes_out.get((name,), 0.0)),
        }


def _cache_overview(instance: ControllerApi, figures: Figures, instances: int) -> api.CacheOverview:
    reading, rates = figures.totals, cache_hits_per_second(figures)
    results: dict[str, dict[str, int]] = {
        name: {} for name, route in instance.config.route.items() if route.cache is not None
    }
    for (name, result), count in reading.sum_by("lb_cache_requests_total", "route", "result").items():
        if name in results and count:
            results[name][result] = int(count)
    return {
        "bytes": int(reading.total("lb_cache_bytes")),
        "bytes_max": instance.config.cache.memory * instances,
        "evicted": int(reading.total("lb_cache_evicted_total")),
        "routes": [
            {"name": name, "results": each, "hit_ratio": _hit_ratio(each), "hits_per_s": rates.get(name, 0.0)}
            for name, each in results.items()
        ],
    }


def _hit_ratio(results: Mapping[str, int]) -> float | None:
    hits = sum(results.get(each, 0) for each in CACHE_HITS)
    return round(hits / sum(results.values()), 3) if results else None
