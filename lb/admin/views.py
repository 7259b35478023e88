"""The lookups and JSON representations that several endpoints share."""

import asyncio
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict
from typing import Final, cast

from aiohttp import web

from lb import __version__
from lb.admin import api_types as api
from lb.admin.api_types.problem_details import ApiProblem
from lb.admin.controller_api import ControllerApi
from lb.admin.framework.middleware import query_flag
from lb.admin.stats.backend_status import DRAINED, BackendStatus, StatusReader, primary_dict, standby_dict
from lb.admin.stats.recent_stats import TrafficStats
from lb.admin.stats.served_backends import served_entry
from lb.cluster.log.status import ClusterStatus
from lb.config.values.addresses import BadAddressError, parse_backend_address
from lb.ipc.build_id import BUILD_ID, is_compiled
from lb.registry.deploys import Deploy
from lb.registry.place_index import ZONE, Place
from lb.registry.serialize import to_full_dict
from lb.registry.state import Registry
from lb.registry.values import Actor, BackendEntry, ChangeStamp, Source, UpstreamEntry
from lb.support.fast_dataclass import dataclass
from lb.support.wall_clock import wall_time
from lb.telemetry.metrics import MetricsSnapshot

CHANGES_MAX: Final = 10_000  # Maximum changes per response.
CONFIRM_TIMEOUT_S: Final = 5.0
DEPLOY_RECENT_S: Final = 3_600.0  # How long the status lists a deploy that has ended.


@dataclass(frozen=True, slots=True)
class BackendViews:
    """One member's view of the backends, by upstream and key, at the revision that its workers use."""

    revision: int
    upstreams: "dict[str, dict[str, api.registry.BackendView]]"  # noqa: UP037


async def linearize_read(instance: ControllerApi) -> None:
    """
    Wait until the local registry has every write committed before the call (a linearizable read).

    Raises:
        ApiProblem: `no-quorum`, if that is not confirmed within `CONFIRM_TIMEOUT_S`.
    """
    try:
        async with asyncio.timeout(CONFIRM_TIMEOUT_S):
            await instance.cluster.read_barrier()
    except TimeoutError:
        raise ApiProblem(
            "no-quorum",
            f"could not confirm within {CONFIRM_TIMEOUT_S:.0f} s that this instance is up to date",
            "omit ?consistent to read this instance's local copy, which may be stale",
        ) from None


async def read_registry(instance: ControllerApi, request: web.Request) -> Registry:
    """Return the registry. If the request has `?consistent`, first wait as in `linearize_read`."""
    if query_flag(request, "consistent"):
        await linearize_read(instance)
    return instance.store.registry


def confirmation_dict(instance: ControllerApi, answers: Mapping[str, bool] | None = None) -> api.Confirmation:
    """
    Return the members that have not confirmed a change. See `ClusterMember.unconfirmed` for `answers`.

    If nobody was asked, empty lists would claim too much, so the result is then empty instead.
    """
    found = instance.cluster.member.unconfirmed(answers)
    if answers is None and not (found.behind or found.unreachable):
        return {}
    return {"behind": list(found.behind), "unreachable": list(found.unreachable)}


def unreachable_members(instance: ControllerApi, responded: Iterable[str]) -> list[str]:
    """Return the members that have not responded to a call, but may be serving."""
    return list(instance.cluster.member.unconfirmed(dict.fromkeys(responded, True)).unreachable)


def upstream_names(instance: ControllerApi) -> list[str]:
    """Return all upstream names: the config's in order, then those only in the registry."""
    return list(dict.fromkeys((*instance.config.upstream, *instance.store.registry.upstreams)))


def recent_deploys(instance: ControllerApi) -> list[api.DeploySummary]:
    """Return the deploys that are running, or that ended recently."""
    return [
        deploy_summary_dict(name, each)
        for name, each in instance.store.registry.deploys.items()
        if each.is_running or wall_time() - each.changed.at < DEPLOY_RECENT_S
    ]


def deploy_summary_dict(upstream: str, deploy: Deploy) -> api.DeploySummary:
    """Return the state of a deploy, without its figures."""
    return {
        "id": deploy.id,
        "upstream": upstream,
        "stage": deploy.stage.value,
        "percentage": deploy.percentage,
        "summary": deploy.summary,
        "verified": deploy.is_verified,
    }


def require_upstream(instance: ControllerApi, name: str) -> str:
    """Return `name`, or raise a `not-found` problem if there is no such upstream."""
    if name not in instance.config.upstream and name not in instance.store.registry.upstreams:
        raise ApiProblem(
            "not-found", f'there is no upstream "{name}"', "list the upstreams with `lb upstream list`"
        )
    return name


def upstream_entry(instance: ControllerApi, name: str) -> UpstreamEntry:
    """
    Like `stored_upstream_entry`, but a backend is draining while its machine or zone is out of service.
    """
    return served_entry(instance, name) or stored_upstream_entry(instance, name)


def stored_upstream_entry(instance: ControllerApi, name: str) -> UpstreamEntry:
    """
    Return an upstream's registry entry, or one built from the config if it has none yet.

    A caller in a thread may pass an upstream that was just removed. Its entry has no backends.
    """
    entry = instance.store.registry.upstreams.get(name)
    if entry is not None:
        return entry
    unknown, configured = (ChangeStamp(Actor(source="file"), 0, 0.0), instance.config.upstream.get(name))
    return UpstreamEntry(
        0,
        {
            backend.key: BackendEntry(
                backend.address,
                unknown,
                backend.name,
                backend.weight,
                backup=backend.backup,
                source=Source.FILE,
            )
            for backend in (configured and configured.backends) or ()
        },
    )


def require_backend_key(upstream: str, entry: UpstreamEntry, text: str) -> str:
    """Return the key of the backend with this name or address, or raise a `not-found` problem."""
    for key in (text, canonical_backend_key(text)):
        if key in entry.backends:
            return key
    raise ApiProblem(
        "not-found",
        f'upstream "{upstream}" has no backend "{text}"',
        f"list its backends with `lb backend list {upstream}`",
    )


def canonical_backend_key(text: str) -> str:
    """Return the canonical form of an address, or `text` unchanged if it is not an address."""
    try:
        return str(parse_backend_address(text))
    except BadAddressError:
        return text


def instance_status_dict(instance: ControllerApi) -> api.InstanceSummary:
    """Return the instance status, without the cluster and the traffic statistics."""
    status, differences = instance.status(), instance.backend_differences()
    unready = instance.not_ready_reason()
    return {
        "name": status.name,
        "version": __version__,
        "pid": status.pid,
        "compiled": is_compiled(),
        "uptime_s": round(max(0.0, wall_time() - status.started), 1),
        "ready": not unready,
        "not_ready_reason": unready or None,
        "stopping": status.stopping,
        "build": BUILD_ID,
        "upgrade": status.upgrade,
        "has_old_workers": status.has_old_workers,
        "load_from": list(status.load_from),
        "counts_missing_from": list(status.counts_missing_from),
        "config": {
            "generation": status.generation,
            "error": status.error,
            "on_disk": status.on_disk,
            "needs_restart": list(status.needs_restart),
            "source": status.source,
            "files": list(status.files),
            "reloaded_at": status.reloaded,
            "local_file_differs": status.local_file_differs,
            "unapplied": list(differences.unapplied),
            "changed_at_runtime": list(differences.changed_at_runtime),
        },
        "workers": [cast("api.Worker", asdict(each)) for each in status.workers],
        "forced": [
            {"upstream": upstream, "backend": key, "to": to}
            for upstream, keys in instance.forced().items()
            for key, to in keys.items()
        ],
        "certificates": list(status.certificates),
        "splits": [
            {"route": route, "shares": dict(split.shares), "changed": to_full_dict(split.changed)}
            for route, split in instance.store.registry.splits.items()
            if route in instance.config.route
        ],
        "maintenance": _sites_in_maintenance(instance),
        "out_of_service": [_place_dict(*each) for each in instance.store.registry.places.items()],
    }


def _place_dict(key: str, row: Place) -> api.DrainedPlace:
    return {
        "kind": "zone" if key.startswith(ZONE) else "machine",
        "name": key.partition(" ")[2],
        "networks": list(row.networks),
        "until": row.until,
        "paused": row.is_paused,
        "changed": to_full_dict(row.changed),
    }


def _sites_in_maintenance(instance: ControllerApi) -> list[api.SiteMaintenance]:
    rows = instance.store.registry.maintenance
    sites = set(instance.config.site_names() if rows else ())
    return [
        {
            "site": site,
            "exempt": list(row.allow),
            "configured": site in sites,
            "changed": to_full_dict(row.changed),
        }
        for site, row in rows.items()
    ]


def cluster_summary_dict(cluster: ClusterStatus) -> api.ClusterSummary:
    """Return the cluster status, without the members and the log indexes."""
    return {
        "id": cluster.id,
        "role": cluster.role,
        "leader": cluster.leader,
        "term": cluster.term,
        "revision": cluster.revision,
        "quorum": cluster.quorum,
        "state": cluster.state,
        "age_s": round(cluster.age_s, 3),
        "waiting_for": list(cluster.waiting_for),
        "detail": cluster.detail,
        "standalone": cluster.standalone,
        "contacting": cluster.is_contacting,
    }


def upstream_dict(
    instance: ControllerApi, stats: TrafficStats, name: str, entry: UpstreamEntry
) -> api.Upstream:
    """Return an upstream in the admin API's JSON format."""
    configured, statuses = instance.config.upstream.get(name), StatusReader(instance, name)
    shares = stats.shares(instance).of(name)
    backends = [backend_dict(instance, stats, statuses, each) for each in entry.backends.values()]
    for key, data in zip(entry.backends, backends, strict=True):
        data["share"] = shares.get(key)
    return {
        "name": name,
        "revision": entry.revision,
        "configured": configured is not None,
        "balance": None if configured is None else configured.balance,
        "own_backends": name in instance.snapshot.host_rules.divided,
        "panic": stats.own_reading.total("lb_upstream_panic", upstream=name) > 0,
        "primary": primary_dict(instance, name),
        "served_by": standby_dict(instance, name),
        "backends": backends,
        "leaving": list(removed_backends_in_flight(stats.figures.totals, name, entry)),
        "zones": stats.zone_traffic(instance, name),
    }


def backend_dict(
    instance: ControllerApi, stats: TrafficStats, statuses: StatusReader, backend: BackendEntry
) -> api.Backend:
    """Return a backend in the admin API's JSON format, without its share, which depends on all backends."""
    reading, upstream = stats.figures.totals, statuses.upstream
    problem = stats.problem_backends().get((upstream, backend.key), "")
    backend = statuses.as_served(backend)
    labels = {"upstream": upstream, "backend": backend.key}
    in_flight = int(reading.total("lb_backend_requests_in_flight", **labels))
    is_idle = not in_flight and stats.covers(len(instance.store.registry.members))
    status = statuses.status(backend, problem, is_idle=is_idle)
    errors = reading.total("lb_backend_errors_total", **labels)
    errors += reading.total("lb_backend_requests_total", **labels, code="5xx")
    return {
        # mypy demands that this also has the optional keys of the result.
        **common_backend_fields(statuses, backend, status),  # type: ignore[typeddict-item]
        "name": backend.name,
        "set_by": {
            name: to_full_dict(statuses.change_of(backend, name)) for name in backend.exceptional_fields
        },
        "labels": dict(backend.labels),
        "last_check": status.last_check,
        "in_flight": in_flight,
        "requests": int(reading.total("lb_backend_requests_total", **labels)),
        "errors": int(errors),
        "latency_ms": stats.figures.backend_latency(upstream, backend.key),
        # At revision 0, the backend comes from the config file and is not in the registry yet.
        "changed": to_full_dict(backend.changed) if backend.revision else None,
        "endpoints": statuses.endpoint_dicts(backend),
    }


def common_backend_fields(
    statuses: StatusReader, backend: BackendEntry, status: BackendStatus
) -> api.BackendFacts:
    """Return the fields that `backend_dict` shares with a row of the overview."""
    data: api.BackendFacts = {
        "address": backend.address,
        "weight": backend.weight,
        "state": backend.state.value,
        "until": backend.until,
        "temporary": list(backend.revert_to),
        "ends": backend.ends,
        "out_of_service": statuses.place_of(backend) or None,
        "backup": backend.backup,
        "ttl": backend.ttl,
        "suspect": backend.suspect,
        "source": backend.source.value,
        "revision": backend.revision,
        "usable": status.usable,
        "reason": status.reason,
        "health": status.health,
        "ejected": status.ejected,
        "replaced": status.replaced,
        "version": status.version,
        "drained": status.state == DRAINED,
        "forced": statuses.forced.get(backend.key),
        "zones": statuses.zones(backend),
    }
    if status.role:
        data["role"] = status.role
    return data


def removed_backends_in_flight(
    reading: MetricsSnapshot, upstream: str, entry: UpstreamEntry
) -> Iterator[api.LeavingBackend]:
    """Yield the backends that were removed from the registry but still have in-flight requests."""
    active = reading.sum_by_label("lb_backend_requests_in_flight", "backend", upstream=upstream)
    for key, count in active.items():
        if count > 0 and key not in entry.backends:
            yield {"address": key, "in_flight": int(count)}


def cluster_status_dict(status: ClusterStatus) -> api.ClusterDetails:
    """Return the cluster status in the admin API's JSON format."""
    return {
        **cluster_summary_dict(status),
        "commit": status.commit,
        "applied": status.applied,
        "failure_tolerance": status.failure_tolerance,
        "store": status.store,
        "diagnosed": status.diagnosed,
        "placement_warnings": status.placement_warnings(),
        "downgrade_window_s": round(status.downgrade_window_s),
        "members": [cast("api.Member", asdict(each)) for each in status.members],
        "non_members": dict(status.non_members),
        "virtual_addresses": [
            {"address": each.address, "holders": list(each.holders), "unknown": list(each.unknown)}
            for each in status.virtual_addresses
        ],
    }
