"""
Endpoints for orchestrators and Prometheus: /livez, /readyz and /metrics.

Each scrape combines the workers' counters with freshly computed controller metrics.
"""

import asyncio
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import NamedTuple, get_args

from aiohttp import web

from lb import __version__
from lb.admin import api_types as api
from lb.admin.alarm_api import AlarmSource
from lb.admin.controller_api import ControllerApi, InstanceStatus, compute_from_counters_in_thread
from lb.admin.framework.middleware import JsonResponse, respond
from lb.admin.framework.operation_decorator import Operation, Permission
from lb.admin.stats.backend_status import BackendStatus, StatusReader
from lb.admin.stats.host_status import HostSummarizer
from lb.admin.stats.recent_stats import RecentStats
from lb.admin.stats.traffic_shares import ShareReader
from lb.admin.views import upstream_entry
from lb.cluster.log.status import ClusterStatus, Role
from lb.model import REPORTED_HEALTHS, State
from lb.registry.deploys import Deploy, DeployStage
from lb.registry.hosts import REPORTED_HOST_STATES
from lb.registry.values import BackendEntry
from lb.telemetry.alarm_kinds import ALARMS
from lb.telemetry.exposition import (
    OPENMETRICS,
    RenderedFamily,
    build_and_process_metrics,
    family_from_label_texts,
    format_labels,
    make_family,
    render_metrics,
    wants_openmetrics,
    worker_process_metrics,
)
from lb.telemetry.metrics import MetricsSnapshot

ON_DISK = ("same", "changed", "invalid", "unknown")  # `FileWatcher` states, without the detail.


def controller_metrics(instance: ControllerApi, cluster: ClusterStatus) -> Iterator[RenderedFamily]:
    """Yield the controller's metric families, except those of `backend_metrics`."""
    status = instance.status()
    yield from build_and_process_metrics(__version__)
    yield from _config_metrics(status)
    yield from _site_metrics(instance)
    yield from _primary_metrics(instance)
    yield from _deploy_metrics(instance.store.registry.deploys)
    yield from _worker_metrics(status)
    yield from _certificate_metrics(status)
    yield from _cluster_metrics(cluster)


def _config_metrics(status: InstanceStatus) -> Iterator[RenderedFamily]:
    on_disk = status.on_disk.partition(":")[0]
    yield make_family("lb_config_generation", [({}, status.generation)])
    yield make_family("lb_config_last_reload_success", [({}, status.error is None)])
    yield make_family("lb_config_last_reload_timestamp_seconds", [({}, status.reloaded)])
    yield make_family(
        "lb_config_reloads_total", [({"result": result}, count) for result, count in status.reloads.items()]
    )
    yield make_family("lb_config_on_disk", [({"state": state}, state == on_disk) for state in ON_DISK])


def _site_metrics(instance: ControllerApi) -> Iterator[RenderedFamily]:
    config, maintenance = instance.config, instance.store.registry.maintenance
    yield make_family(
        "lb_route_info",
        [({"route": name, "site": route.site}, 1) for name, route in config.route.items() if route.site],
    )
    yield make_family(
        "lb_site_maintenance", [({"site": site}, site in maintenance) for site in config.site_names()]
    )


def _deploy_metrics(deploys: Mapping[str, Deploy]) -> Iterator[RenderedFamily]:
    yield make_family(
        "lb_deploy_stage",
        [
            ({"upstream": name, "stage": stage.value}, deploy.stage is stage)
            for name, deploy in deploys.items()
            for stage in DeployStage
        ],
    )
    yield make_family(
        "lb_deploy_clients_ratio",
        [({"upstream": name}, deploy.percentage / 100) for name, deploy in deploys.items()],
    )


def _host_metrics(summary: api.HostSummary, sites: Iterable[str]) -> Iterator[RenderedFamily]:
    counts = {(site, state): 0 for site in sites for state in REPORTED_HOST_STATES}
    counts |= {(each["site"], each["state"]): each["count"] for each in summary["counts"]}
    yield make_family(
        "lb_runtime_hosts",
        [({"site": site, "state": state}, count) for (site, state), count in counts.items()],
    )
    yield make_family("lb_runtime_hosts_failing_renewal", [({}, summary["failing_renewals"])])


def _primary_metrics(instance: ControllerApi) -> Iterator[RenderedFamily]:
    states, records = instance.primaries(), instance.store.registry.primaries
    yield make_family(
        "lb_upstream_primary",
        [({"upstream": name, "address": each.endpoint}, each.open) for name, each in states.items()],
    )
    yield make_family(
        "lb_upstream_primary_switches_total",
        [({"upstream": name}, records[name].switches if name in records else 0) for name in states],
    )


def _worker_metrics(status: InstanceStatus) -> Iterator[RenderedFamily]:
    workers = status.workers
    yield make_family("lb_worker_up", [({"worker": str(each.slot)}, each.up) for each in workers])
    yield make_family(
        "lb_worker_restarts_total", [({"worker": str(each.slot)}, each.restarts) for each in workers]
    )
    yield from worker_process_metrics({str(each.slot): each.pid for each in workers if each.up})


def _certificate_metrics(status: InstanceStatus) -> Iterator[RenderedFamily]:
    expiries: dict[tuple[str, str], tuple[float, float]] = {}  # Values are (expiry time, lifetime).
    refused: dict[tuple[str, str], bool] = {}
    for each in status.certificates:
        names = ",".join(each["names"] or [each["cert"].rpartition("/")[2]])
        for user in each["used_by"]:
            kind, _, name = user.partition(".")
            key = (name if kind == "listener" else "", names)
            if each["expires"] is not None and each["valid_from"] is not None:
                end = each["expires"], each["expires"] - each["valid_from"]
                expiries[key] = min(end, expiries.get(key, end))
            refused[key] = refused.get(key, False) or each["error"] is not None
    for number, name in enumerate(("lb_tls_cert_expiry_timestamp_seconds", "lb_tls_cert_lifetime_seconds")):
        yield make_family(
            name, [({"listener": key[0], "names": key[1]}, end[number]) for key, end in expiries.items()]
        )
    yield make_family(
        "lb_tls_cert_error",
        [({"listener": key[0], "names": key[1]}, value) for key, value in refused.items()],
    )


def _cluster_metrics(status: ClusterStatus) -> Iterator[RenderedFamily]:
    yield make_family("lb_cluster_role", [({"role": role}, role == status.role) for role in get_args(Role)])
    yield make_family("lb_cluster_quorum", [({}, status.quorum)])
    yield make_family("lb_cluster_term", [({}, status.term)])
    yield make_family("lb_cluster_commit_index", [({}, status.commit)])
    yield make_family("lb_cluster_applied_index", [({}, status.applied)])
    yield make_family("lb_cluster_leader_changes_total", [({}, status.leader_changes)])
    yield make_family("lb_cluster_append_seconds", [({}, status.sync_times[-1])])
    yield make_family(
        "lb_cluster_member_lag_entries",
        [({"member": each.name}, each.lag) for each in status.members if each.lag is not None],
    )
    yield make_family(
        "lb_cluster_member_last_contact_seconds",
        [
            ({"member": each.name}, each.last_contact_ms / 1000)
            for each in status.members
            if each.last_contact_ms is not None
        ],
    )
    yield make_family("lb_registry_age_seconds", [({}, status.age_s)])


class _BackendRow(NamedTuple):
    """A backend and its status. `first` and `last` are the label texts of its key and its upstream."""

    first: str
    last: str
    backend: BackendEntry
    status: BackendStatus


def _backend_rows(instance: ControllerApi) -> Iterator[_BackendRow]:
    for upstream in instance.config.upstream:  # The registry may hold many unconfigured upstreams.
        reader, last = StatusReader(instance, upstream), format_labels((("upstream", upstream),))
        for key, backend in upstream_entry(instance, upstream).backends.items():
            yield _BackendRow(format_labels((("backend", key),)), last, backend, reader.status(backend))


def backend_metrics(instance: ControllerApi) -> Iterator[RenderedFamily]:
    """Yield the per-backend metric families. There may be thousands, so the labels are built as text."""
    rows = list(_backend_rows(instance))
    plain = [(f"{first},{last}", backend, status) for first, last, backend, status in rows]
    states, healths = [each.value for each in State], [each.value for each in REPORTED_HEALTHS]
    families: dict[str, list[tuple[str, float]]] = {
        "lb_backend_up": [(labels, status.usable) for labels, _, status in plain],
        "lb_backend_ejected": [(labels, status.ejected) for labels, _, status in plain],
        "lb_backend_weight": [(labels, backend.weight) for labels, backend, _ in plain],
        "lb_backend_state": [
            (f'{first},state="{state}",{last}', backend.state == state)
            for first, last, backend, _ in rows
            for state in states
        ],
        "lb_backend_health": [
            (f'{first},health="{health}",{last}', status.health == health)
            for first, last, _, status in rows
            for health in healths
        ],
        "lb_health_checks_total": [
            (f'{first},result="{result}",{last}', count)
            for first, last, _, status in rows
            if status.last_check is not None
            for result, count in (("ok", status.passed), ("failed", status.failed))
        ],
        "lb_health_check_seconds": [
            (labels, status.last_check["duration_ms"] / 1000)
            for labels, _, status in plain
            if status.last_check is not None
        ],
    }
    for name, samples in families.items():
        yield family_from_label_texts(name, samples)
    yield make_family(
        "lb_backend_forced",
        [
            ({"upstream": upstream, "backend": key, "to": to}, 1)
            for upstream, keys in instance.forced().items()
            for key, to in keys.items()
        ],
    )


def share_metrics(reader: ShareReader) -> Iterator[RenderedFamily]:
    """Yield the backends' shares of the traffic, for the upstreams that have had recent requests."""
    rows = [
        ({"upstream": upstream, "backend": key}, share)
        for upstream in sorted(reader.upstreams_with_traffic)
        for key, share in reader.of(upstream).items()
    ]
    yield make_family("lb_backend_share_ratio", [(labels, each["actual"] or 0) for labels, each in rows])
    yield make_family(
        "lb_backend_configured_share_ratio", [(labels, each["configured"]) for labels, each in rows]
    )
    yield make_family(
        "lb_backend_share_differs",
        [(labels | {"reason": each["cause"]}, 1) for labels, each in rows if each["cause"]],
    )


class ProbeAndMetricsHandlers:
    """The probe and metrics handlers. They are the only ones served on `admin.probe_address`."""

    def __init__(self, instance: ControllerApi, alarms: AlarmSource, recent: RecentStats) -> None:
        self._instance = instance
        self._recent = recent
        self._alarms = alarms
        self._hosts = HostSummarizer(instance)
        # Scrapes in progress, keyed by whether they use the OpenMetrics format.
        self._scrapes: dict[bool, asyncio.Task[tuple[bytes, str]]] = {}

    @Operation("GET", "/livez", Permission.ANY)
    async def livez(self, request: web.Request) -> JsonResponse[api.Liveness]:
        """Check that the process is alive (liveness probe)."""
        return respond({"live": True})

    @Operation("GET", "/readyz", Permission.ANY, statuses="200 503")
    async def readyz(self, request: web.Request) -> JsonResponse[api.Readiness]:
        """Check that this instance is ready for traffic (readiness probe)."""
        self._instance.record_ready_probe()
        unready = self._instance.not_ready_reason()
        if unready:
            return respond({"ready": False, "reason": unready}, 503)
        return respond({"ready": True})

    def _alarm_metrics(self, cluster: ClusterStatus, reading: MetricsSnapshot) -> Iterator[RenderedFamily]:
        active = self._alarms.active(cluster, reading)
        now = {each["alarm"] for each in active}
        yield make_family("lb_alarm", [({"alarm": name}, name in now) for name in ALARMS])
        yield make_family(
            "lb_alarm_start_timestamp_seconds",
            [
                (
                    {"alarm": each["alarm"], "severity": each["severity"], "subject": each["subject"]},
                    each["since"],
                )
                for each in active
            ],
        )
        fullest: dict[str, float] = {}
        for each in self._alarms.limiters():
            fullest[each.name] = max(fullest.get(each.name, 0.0), each.used / each.total)
        yield make_family(
            "lb_limiter_used_ratio", [({"limiter": name}, used) for name, used in fullest.items()]
        )
        held_back = self._alarms.held_back().items()
        yield make_family(
            "lb_limiter_held_back",
            [({"limiter": name, "owner": owner}, 1) for name, owners in held_back for owner in owners],
        )

    @Operation("GET", "/metrics", Permission.READ, media="text/plain")
    async def metrics(self, request: web.Request) -> web.Response:
        """Get metrics in the Prometheus text format."""
        openmetrics = wants_openmetrics(request.headers.get("Accept", ""))
        task = self._scrapes.get(openmetrics)
        if (
            task is None
        ):  # Concurrent scrapes share one task, because `admin.probe_address` is unauthenticated.
            task = asyncio.get_running_loop().create_task(self._render_metrics(OPENMETRICS * openmetrics))
            self._scrapes[openmetrics] = task
            task.add_done_callback(lambda _: self._scrapes.pop(openmetrics))
        text, content_type = await asyncio.shield(task)
        return web.Response(body=text, headers={"Content-Type": content_type})

    async def _render_metrics(self, accept: str) -> tuple[bytes, str]:
        instance = self._instance
        hosts = _host_metrics(await self._hosts.summary(), instance.snapshot.host_rules.sites)
        cluster = instance.cluster.status()

        def render(reading: MetricsSnapshot) -> tuple[bytes, str]:
            own = chain(controller_metrics(instance, cluster), self._alarm_metrics(cluster, reading))
            shares = share_metrics(self._recent.stats(reading).shares(instance))
            return render_metrics(reading, chain(own, hosts, backend_metrics(instance), shares), accept)

        return await compute_from_counters_in_thread(render, instance)
