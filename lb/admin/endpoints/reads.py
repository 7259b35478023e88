"""Read-only admin API endpoints: status, upstreams, backends, config, changes and plugins."""

import os
from collections.abc import Sequence
from functools import partial
from typing import Any, Final, cast

import orjson
from aiohttp import web

from lb import __version__
from lb.admin import api_types as api
from lb.admin.alarm_api import AlarmSource
from lb.admin.api_types.problem_details import BadRequest
from lb.admin.controller_api import ControllerApi, compute_from_counters_in_thread, run_in_thread
from lb.admin.framework.middleware import (
    JsonResponse,
    query_flag,
    respond,
    respond_encoded_json,
    wants_cluster_view,
)
from lb.admin.framework.operation_decorator import BACKEND, READ_PARAMS, UPSTREAM, Operation, Permission
from lb.admin.peers.cluster_figures import ClusterFigures
from lb.admin.peers.peer_calls import GetBackendViews, backend_statuses_by_member
from lb.admin.stats.backend_status import StatusReader
from lb.admin.stats.figures import REQUEST, percentiles
from lb.admin.stats.recent_stats import TrafficStats
from lb.admin.stats.traffic_shares import PoolWeights
from lb.admin.views import (
    CHANGES_MAX,
    BackendViews,
    backend_dict,
    canonical_backend_key,
    cluster_summary_dict,
    instance_status_dict,
    linearize_read,
    recent_deploys,
    require_backend_key,
    require_upstream,
    unreachable_members,
    upstream_dict,
    upstream_entry,
    upstream_names,
)
from lb.cluster.transport.rpc import Replies
from lb.config.display.portable_dump import dump_portably
from lb.config.files.error_pages import page_digests
from lb.config.plugins.known_code import code_digests
from lb.config.sections.plugin_sections import iter_plugin_entries
from lb.model import Health
from lb.registry.serialize import to_dict
from lb.registry.values import UpstreamEntry
from lb.support.wall_clock import wall_time
from lb.telemetry.metrics import MetricsSnapshot

RECENT_S: Final = 3600.0  # How long `lb status` shows a change.
CONFIG_RECENT_S: Final = 86_400.0  # The same for config changes, which have the widest effect.
RECENT_MAX: Final = 2_000  # Maximum number of changes scanned for that.
CONFIG_KINDS: Final = frozenset({"reload", "rollout", "apply-file", "sync-file"})
# The status shows these elsewhere, and the `rollout` change reports the result of the vote.
HIDDEN_KINDS: Final = frozenset({"propose-rollout", "vote-on-rollout", "start", "ready", "open-primary"})
DIGITS_MAX: Final = 40  # Maximum length of a number in a query.


Views = Replies[BackendViews]


class ReadHandlers:
    """Handlers for read-only GET operations."""

    def __init__(self, instance: ControllerApi, figures: ClusterFigures, alarms: AlarmSource) -> None:
        self._instance = instance
        self._alarms = alarms
        self._figures = figures
        self._weights = PoolWeights()

    @Operation("GET", "/v1/status", Permission.READ, params="instance")
    async def status(self, request: web.Request) -> JsonResponse[api.Status]:
        """Get the status of this instance."""
        instance = self._instance
        stats = await self._figures.fresh_stats(request)
        hosts = await self._alarms.check_hosts()
        cluster = instance.cluster.status()
        summary = instance_status_dict(instance)
        traffic, problems = await run_in_thread(
            lambda: (self._traffic_dict(stats), self._alarms.problems(cluster, stats))
        )
        return respond(
            {
                **summary,
                "cluster": cluster_summary_dict(cluster),
                "coverage": stats.coverage(),
                "traffic": traffic,
                **problems,
                "recent_changes": latest_change_per_kind(
                    instance.changes(wall_time() - CONFIG_RECENT_S, RECENT_MAX), wall_time()
                ),
                "hosts": hosts,
                "address_lists": list(instance.address_lists()),
                "deploys": recent_deploys(instance),
            },
            X_Revision=str(instance.routed_revision()),
        )

    @Operation("GET", "/v1/upstreams", Permission.READ, params=f"{READ_PARAMS} degraded instance")
    async def upstreams(self, request: web.Request) -> JsonResponse[api.Upstreams]:
        """List all upstreams."""
        instance = self._instance
        views = await self._apply_consistent_and_view_params(request, "")
        revision = instance.store.registry.revision
        entries = {name: upstream_entry(instance, name) for name in upstream_names(instance)}
        if query_flag(request, "degraded"):
            entries = await run_in_thread(partial(_degraded_upstreams, instance, entries))
            if not entries:  # Reading the counters of thousands of backends is slow.
                return self._respond_with_etag({"revision": revision, "upstreams": []}, revision)

        stats = await self._figures.fresh_stats(request)

        def render() -> str:
            chunks = []
            for name, entry in entries.items():
                shown = upstream_dict(instance, stats, name, entry)
                if views is not None:
                    shown["members"] = _views_for_upstream(views, name)
                chunks.append(orjson.dumps(shown))
            upstreams = orjson.Fragment(b"[%b]" % b",".join(chunks))
            data: api.Upstreams = {"revision": revision, "upstreams": cast(Any, upstreams)}
            if "instance" in request.query:
                data["coverage"] = stats.coverage()
            return orjson.dumps(data).decode()

        text = await run_in_thread(render)
        return respond_encoded_json(text, 200, self._revision_headers(revision))

    @Operation("GET", UPSTREAM, Permission.READ, params=f"{READ_PARAMS} instance")
    async def upstream(self, request: web.Request) -> JsonResponse[api.Upstream]:
        """Get an upstream and its backends."""
        name = request.match_info["upstream"]
        views = await self._apply_consistent_and_view_params(request, name)
        instance, stats = self._instance, await self._figures.fresh_stats(request)
        entry = upstream_entry(instance, require_upstream(instance, name))
        data = await run_in_thread(lambda: upstream_dict(instance, stats, name, entry))
        if "instance" in request.query:
            data["coverage"] = stats.coverage()
        if views is not None:
            data["members"] = _views_for_upstream(views, name)
            data["unreachable"] = unreachable_members(instance, views.received)
        return self._respond_with_etag(data, data["revision"])

    @Operation("GET", BACKEND, Permission.READ, params=f"{READ_PARAMS} instance")
    async def backend(self, request: web.Request) -> JsonResponse[api.Backend]:
        """Get a backend."""
        name = request.match_info["upstream"]
        instance, text = self._instance, request.match_info["backend"]
        views = await self._apply_consistent_and_view_params(request, name, text, canonical_backend_key(text))
        shows_coverage = "instance" in request.query

        def describe(stats: TrafficStats) -> tuple[str, api.Backend]:
            entry = upstream_entry(instance, require_upstream(instance, name))
            key = require_backend_key(name, entry, text)
            data = backend_dict(instance, stats, StatusReader(instance, name), entry.backends[key])
            data["share"] = stats.shares(instance).of_backend(name, key, self._weights)
            if shows_coverage:
                data["coverage"] = stats.coverage()
            return key, data

        key, data = await self._figures.with_upstream_stats(request, name, describe)
        if views is not None:
            data["members"] = _views_for_backend(views, name, key)
            data["unreachable"] = unreachable_members(instance, views.received)
        return self._respond_with_etag(data, data["revision"])

    @Operation("GET", "/v1/config", Permission.READ, params="baseline")
    async def config(self, request: web.Request) -> JsonResponse[api.ActiveConfig]:
        """Get the active config."""
        baseline = await self._instance.reload_baseline() if query_flag(request, "baseline") else None
        status, config = self._instance.status(), self._instance.config
        dump = config.model_dump_json if baseline is None else partial(dump_portably, config)
        data: api.ActiveConfig = {
            "generation": status.generation,
            "source": status.source,
            "files": list(status.files),
            "state_directory": os.environ.get("STATE_DIRECTORY", ""),
            "unapplied": list(self._instance.backend_differences().unapplied),
            # Serialising takes a second with thousands of upstreams.
            "config": cast(Any, orjson.Fragment(await run_in_thread(dump))),
        }
        if baseline is None:
            return respond(data, ETag=f'"{status.generation}"')
        state = await run_in_thread(lambda: orjson.dumps(to_dict(baseline)))
        data["baseline"] = {
            "version": __version__,
            "state": cast(Any, orjson.Fragment(state)),
            "code": code_digests(config.plugins.code),
            "error_pages": page_digests(config),
            "redirect_files": config.plugins.table_files,
        }
        return respond(data)

    @Operation("GET", "/v1/changes", Permission.READ, params="since limit")
    async def changes(self, request: web.Request) -> JsonResponse[api.Changes]:
        """List the last month's changes, oldest first, with the requests that undo them."""
        rows, since = (request.query.get(name, "") for name in ("limit", "since"))
        if not all(map(_is_number, (rows or "1", since or "1"))):
            raise BadRequest(
                "the query parameters ?limit and ?since must be numbers", "?since is a Unix time in seconds"
            )
        found = self._instance.changes(float(since or 0), min(int(float(rows or 200)), CHANGES_MAX))
        return respond({"changes": found})

    @Operation("GET", "/v1/plugins", Permission.READ)
    async def plugins(self, request: web.Request) -> JsonResponse[api.Plugins]:
        """List the plugins in use, with their error and event counts."""
        return respond({"plugins": await compute_from_counters_in_thread(self._plugin_rows, self._instance)})

    def _plugin_rows(self, reading: MetricsSnapshot) -> list[api.Plugin]:
        """Return the plugins without their settings, which are shown only as part of the config."""
        config = self._instance.config
        errors = reading.sum_by("lb_plugin_errors_total", "plugin")
        disabled = reading.sum_by("lb_plugin_disabled", "plugin")
        events = reading.sum_by("lb_plugin_events_total", "plugin", "event")
        uses: dict[str, list[api.PluginUse]] = {}
        for location, use in iter_plugin_entries(config.plugins, config.listener, config.route):
            path = [str(part) for part in location if isinstance(part, str)]
            where = ".".join(part for part in path if part not in ("plugins", "use")) or "all"
            uses.setdefault(use.use, []).append({"config_path": where, "on_error": use.on_error})
        items: list[api.Plugin] = []
        for known, code in config.plugins.code.items():
            kind, _, name = known.rpartition(":")
            items.append(
                {
                    "name": name,
                    "kind": kind or "plugin",
                    "file": code["file"],
                    "digest": code["digest"],
                    "uses": uses.get(name, []) if not kind else [],
                    "errors": int(errors.get((name,), 0)),
                    "disabled": int(disabled.get((name,), 0)),
                    "events": {
                        event: int(count) for (plugin, event), count in events.items() if plugin == name
                    },
                }
            )
        return items

    async def _apply_consistent_and_view_params(
        self, request: web.Request, upstream: str, *keys: str
    ) -> Views | None:
        """Handle `?consistent` and `?view`. Return the members' views if they were requested."""
        if query_flag(request, "consistent"):
            await linearize_read(self._instance)
        if not wants_cluster_view(request):
            return None
        return await backend_statuses_by_member(self._instance, GetBackendViews(upstream, keys))

    def _respond_with_etag[T](self, data: T, revision: int) -> JsonResponse[T]:
        text = orjson.dumps(data).decode()
        return respond_encoded_json(text, 200, self._revision_headers(revision))

    def _revision_headers(self, revision: int) -> dict[str, str]:
        return {"ETag": f'"{revision}"', "X_Revision": str(self._instance.routed_revision())}

    def _traffic_dict(self, stats: TrafficStats) -> api.TrafficTotals:
        reading = stats.figures.totals
        by_code = reading.sum_by("lb_requests_total", "code")
        blocks = self._instance.store.registry.blocks.values()
        return {
            "requests": int(sum(by_code.values())),
            "errors": int(sum(count for (code,), count in by_code.items() if code[:1] == "5")),
            "connections": int(reading.total("lb_connections")),
            "latency_ms": percentiles(stats.figures.recent.histogram(REQUEST)),
            "clients_blocked": sum(each.until > wall_time() for each in blocks),
            **stats.problem_summary(self._instance.store.registry),
        }


def latest_change_per_kind(changes: Sequence[api.Change], now: float) -> list[api.Change]:
    """
    Return the latest config change, backend change and other change, newest first.

    Reporting one of each keeps a later minor change from hiding an important one.
    """
    found: dict[str, api.Change] = {}
    for each in reversed(changes):
        kind = each["kind"]
        if kind in CONFIG_KINDS:
            found.setdefault("config", each)
        elif each["at"] >= now - RECENT_S and kind not in HIDDEN_KINDS:
            found.setdefault("backend" if kind.endswith(("-backend", "-upstream")) else "", each)
    return list(found.values())


# Lookups


def _degraded_upstreams(
    instance: ControllerApi, entries: dict[str, UpstreamEntry]
) -> dict[str, UpstreamEntry]:
    """Return the configured upstreams with a backend that is unusable or awaits its first health check."""

    def is_degraded(name: str, entry: UpstreamEntry) -> bool:
        statuses = map(StatusReader(instance, name).status, entry.backends.values())
        return any(
            not each.usable or each.health == Health.CHECKING for each in statuses if not each.replaced
        )

    return {
        name: entry
        for name, entry in entries.items()
        if name in instance.config.upstream and is_degraded(name, entry)
    }


# JSON representations


def _is_number(text: str) -> bool:
    return text.replace(".", "", 1).isdecimal() and len(text) <= DIGITS_MAX


def _views_for_upstream(views: Views, upstream: str) -> dict[str, api.UpstreamView]:
    """Narrow each member's view to one upstream."""
    shown: dict[str, api.UpstreamView] = {}
    for member, view in views.received.items():
        shown[member] = {"revision": view.revision, "backends": view.upstreams.get(upstream, {})}
    return shown | {member: {"error": error} for member, error in views.errors.items()}


def _views_for_backend(views: Views, upstream: str, key: str) -> dict[str, api.BackendView]:
    """Narrow each member's view to one backend. `health` is None if the member lacks it."""
    shown: dict[str, api.BackendView] = {}
    for member, view in views.received.items():
        fields = view.upstreams.get(upstream, {}).get(key) or {"health": None, "in_flight": 0}
        shown[member] = {"revision": view.revision, **fields}
    return shown | {member: {"error": error} for member, error in views.errors.items()}
