"""
Endpoints for orchestrators and Prometheus: /livez, /readyz and /metrics.

Each scrape combines the workers' counters with freshly computed controller metrics.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from itertools import chain
from typing import get_args

from aiohttp import web

from lb import __version__
from lb.admin.alarms import ALARMS, Alarms
from lb.admin.backend_status import look_at
from lb.admin.controller_api import Instance, InstanceFacts, beside
from lb.admin.middleware import respond
from lb.admin.operations import Need, Operation
from lb.admin.reads import entry_of
from lb.cluster.status import GroupStanding, Role
from lb.model import REPORTED_HEALTHS, State
from lb.telemetry.exposition import (
    OPENMETRICS,
    Shown,
    exposition,
    family,
    label_text,
    standard_metrics,
    wants_openmetrics,
    worker_metrics,
)
from lb.telemetry.metrics import Reading

ON_DISK = ("same", "changed", "invalid", "unknown")  # `FileWatcher` states, without the detail.


def gauges(instance: Instance, group: GroupStanding) -> Iterator[Shown]:
    """Yield the controller's metric families, except those of `backend_gauges`."""
    standing = instance.standing()
    yield from standard_metrics(__version__)
    yield from _of_config(standing)
    yield from _of_workers(standing)
    yield from _of_certificates(standing)
    yield from _of_group(group)


def backend_gauges(instance: Instance) -> Iterator[Shown]:
    """Yield the per-backend metric families, which may cover thousands of backends."""
    yield from _of_backends(instance)


def _of_config(standing: InstanceFacts) -> Iterator[Shown]:
    on_disk = standing.on_disk.partition(":")[0]
    yield family("lb_config_generation", [({}, standing.generation)])
    yield family("lb_config_last_reload_success", [({}, standing.error is None)])
    yield family("lb_config_last_reload_timestamp_seconds", [({}, standing.reloaded)])
    yield family(
        "lb_config_reloads_total",
        [({"result": result}, count) for result, count in standing.reloads.items()],
    )
    yield family(
        "lb_config_on_disk",
        [({"state": state}, state == on_disk) for state in ON_DISK],
    )


def _of_workers(standing: InstanceFacts) -> Iterator[Shown]:
    workers = standing.workers
    yield family("lb_worker_up", [({"worker": str(each.slot)}, each.up) for each in workers])
    yield family(
        "lb_worker_restarts_total",
        [({"worker": str(each.slot)}, each.restarts) for each in workers],
    )
    yield from worker_metrics({str(each.slot): each.pid for each in workers if each.up})


def _of_certificates(standing: InstanceFacts) -> Iterator[Shown]:
    ends: dict[tuple[str, str], tuple[float, float]] = {}  # Values are (expiry time, lifetime).
    refused: dict[tuple[str, str], bool] = {}
    for each in standing.certificates:
        names = ",".join(each["names"] or [each["cert"].rpartition("/")[2]])
        for user in each["used_by"]:
            kind, _, name = user.partition(".")
            key = (name if kind == "listener" else "", names)
            if each["expires"] is not None:
                end = each["expires"], each["expires"] - each["starts"]
                ends[key] = min(end, ends.get(key, end))
            refused[key] = refused.get(key, False) or each["error"] is not None
    for number, name in enumerate(
        ("lb_tls_cert_expiry_timestamp_seconds", "lb_tls_cert_lifetime_seconds")
    ):
        yield family(
            name,
            [({"listener": key[0], "names": key[1]}, end[number]) for key, end in ends.items()],
        )
    yield family(
        "lb_tls_cert_error",
        [({"listener": key[0], "names": key[1]}, value) for key, value in refused.items()],
    )


def _of_group(standing: GroupStanding) -> Iterator[Shown]:
    yield family(
        "lb_cluster_role", [({"role": role}, role == standing.role) for role in get_args(Role)]
    )
    yield family("lb_cluster_quorum", [({}, standing.quorum)])
    yield family("lb_cluster_term", [({}, standing.term)])
    yield family("lb_cluster_commit_index", [({}, standing.commit)])
    yield family("lb_cluster_applied_index", [({}, standing.applied)])
    yield family("lb_cluster_leader_changes_total", [({}, standing.leader_changes)])
    yield family("lb_cluster_append_seconds", [({}, standing.sync_times[-1])])
    yield family(
        "lb_cluster_member_lag_entries",
        [({"member": each.name}, each.lag) for each in standing.members if each.lag is not None],
    )
    yield family(
        "lb_cluster_member_last_contact_seconds",
        [
            ({"member": each.name}, each.last_contact_ms / 1000)
            for each in standing.members
            if each.last_contact_ms is not None
        ],
    )
    yield family("lb_registry_age_seconds", [({}, standing.age_s)])


def _of_backends(instance: Instance) -> Iterator[Shown]:
    """Yield backend metrics. For speed, this makes one pass and builds labels as strings."""
    names = "up", "ejected", "weight", "state", "health"
    found: dict[str, list[tuple[str, float]]] = {name: [] for name in names}
    checks: list[tuple[str, float]] = []
    took: list[tuple[str, float]] = []
    for upstream in instance.config.upstream:  # The registry may hold many unconfigured upstreams.
        for key, backend in entry_of(instance, upstream).backends.items():
            labels = label_text((("backend", key), ("upstream", upstream)))
            first, rest = labels.rsplit(",upstream=", 1)
            seen = look_at(instance, upstream, backend)
            found["up"].append((labels, seen.usable))
            found["ejected"].append((labels, seen.ejected))
            found["weight"].append((labels, backend.weight))
            found["state"] += [
                (f'{first},state="{each.value}",upstream={rest}', backend.state is each)
                for each in State
            ]
            found["health"] += [
                (f'{first},health="{each.value}",upstream={rest}', seen.health == each.value)
                for each in REPORTED_HEALTHS
            ]
            if seen.last is not None:
                counts = ("ok", seen.passed), ("failed", seen.failed)
                checks += [
                    (f'{first},result="{result}",upstream={rest}', count)
                    for result, count in counts
                ]
                took.append((labels, float(seen.last["ms"]) / 1000))
    for name, samples in found.items():
        yield family(f"lb_backend_{name}", samples)
    yield family("lb_health_checks_total", checks)
    yield family("lb_health_check_seconds", took)
    yield family(
        "lb_backend_forced",
        [
            ({"upstream": upstream, "backend": key, "to": to}, 1)
            for upstream, keys in instance.forced().items()
            for key, to in keys.items()
        ],
    )


class Probes:
    """The probe and metrics handlers. They are the only ones served on `admin.probe_address`."""

    def __init__(self, instance: Instance, alarms: Alarms) -> None:
        self._instance = instance
        self._alarms = alarms
        # Scrapes in progress, keyed by whether they use the OpenMetrics format.
        self._under_way: dict[bool, asyncio.Task[tuple[bytes, str]]] = {}

    @Operation("GET", "/livez", Need.ANY)
    async def live(self, request: web.Request) -> web.Response:
        """Check that the process is alive (liveness probe)."""
        return respond({"live": True})

    @Operation("GET", "/readyz", Need.ANY)
    async def ready(self, request: web.Request) -> web.Response:
        """Check that this instance is ready for traffic (readiness probe)."""
        self._instance.note_asked()
        unready = self._instance.unready()
        if unready:
            return respond({"ready": False, "reason": unready}, 503)
        return respond({"ready": True})

    def _shown(self, group: GroupStanding, reading: Reading) -> Iterator[Shown]:
        now = {each.alarm for each in self._alarms.of(group, reading)}
        yield family("lb_alarm", [({"alarm": name}, name in now) for name in ALARMS])

    @Operation("GET", "/metrics", Need.READ, "", media="text/plain")
    async def metrics(self, request: web.Request) -> web.Response:
        """Get metrics in the Prometheus text format."""
        wanted = wants_openmetrics(request.headers.get("Accept", ""))
        making = self._under_way.get(wanted)
        if (
            making is None
        ):  # Concurrent scrapes share one task, because `admin.probe_address` is unauthenticated.
            making = asyncio.get_running_loop().create_task(self._made(OPENMETRICS * wanted))
            self._under_way[wanted] = making
            making.add_done_callback(lambda _: self._under_way.pop(wanted))
        text, content_type = await asyncio.shield(making)
        return web.Response(body=text, headers={"Content-Type": content_type})

    async def _made(self, accept: str) -> tuple[bytes, str]:
        instance = self._instance
        group = instance.group.standing()

        def written(reading: Reading) -> tuple[bytes, str]:
            own = chain(gauges(instance, group), self._shown(group, reading))
            return exposition(reading, chain(own, backend_gauges(instance)), accept)

        return await beside(written, instance)
