"""
Peer calls that let one member's admin API respond for the whole cluster.

They implement `?view=cluster` and `?wait=all`, and find the members whose config still lists an
upstream. A member reports the same data to its peers as to its own operators.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from lb import __version__
from lb.admin import api_types as api
from lb.admin.backend_status import BackendStatus, backend_status
from lb.admin.controller_api import ControllerApi, compute_from_counters_in_thread
from lb.admin.middleware import wall_time
from lb.admin.peer_field_names import to_public_field_names
from lb.admin.problem_details import ApiProblem
from lb.admin.read_endpoints import upstream_entry, upstream_names
from lb.config.schema import Config
from lb.support.json_types import JsonDict
from lb.telemetry.metrics import MetricsSnapshot

VIEW_TIMEOUT_S: Final = 2.0
WAIT_ALL_TIMEOUT_S: Final = 5.0
ABORT_WAIT_S: Final = 1.0  # Wait for a removal to reach the workers before aborting requests.
# Per-instance settings, which may differ between members.
PER_INSTANCE: Final[Mapping[str, Any]] = {
    **dict.fromkeys(("node", "cluster", "admin", "kubernetes", "log", "access_log"), True),
    "listener": {"__all__": {"address"}},
}
HASH_LENGTH: Final = 12

Method = Callable[[object, JsonDict], Awaitable[JsonDict]]


class PeerCallHandlers:
    """
    The peer calls that this instance serves. Other members invoke them with `call_all_members`.
    """

    def __init__(self, instance: ControllerApi) -> None:
        self._instance = instance

    def methods(self) -> Mapping[str, Method]:
        """Return the handlers by method name. None of them depends on the calling member."""
        return {
            "routed": self.wait_routed,
            "view": self.get_backend_statuses,
            "standing": self.get_status,
            "cut": self.abort_requests,
        }

    async def wait_routed(self, _: object, params: JsonDict) -> JsonDict:
        """Report whether all workers have applied `revision`, waiting up to `seconds`."""
        match params:
            case {"revision": int(revision), "seconds": int() | float() as seconds}:
                timeout = min(max(float(seconds), 0.0), WAIT_ALL_TIMEOUT_S)
                return {"routed": await self._instance.wait_routed(revision, timeout)}
            case _:
                raise ApiProblem(
                    "bad-request",
                    "a request to wait for a change must specify a revision and a timeout in seconds",
                )

    async def get_backend_statuses(self, _: object, params: JsonDict) -> JsonDict:
        """Report this instance's view of an upstream's backends."""
        return await local_backend_statuses(self._instance, params)

    async def abort_requests(self, _: object, params: JsonDict) -> JsonDict:
        """Abort in-flight requests to a removed backend, after the workers apply the removal."""
        match params:
            case {"upstream": str(upstream), "key": str(key), "revision": int(revision)}:
                await self._instance.wait_routed(revision, ABORT_WAIT_S)
                self._instance.abort_requests(upstream, key)
                return {}
            case _:
                raise ApiProblem(
                    "bad-request",
                    "a cluster member's request to close a backend's connections must specify an "
                    "upstream, a backend key and a revision",
                )

    async def get_status(self, _: object, __: JsonDict) -> JsonDict:
        """Serve `local_status` to a peer."""
        return self.local_status()

    def local_status(self) -> JsonDict:
        """Return this instance's version, uptime, config hash and configured upstreams."""
        status = self._instance.status()
        return {
            "version": __version__,
            "uptime_s": round(max(0.0, wall_time() - status.started), 1),
            "config_hash": status.config_hash,
            "upstreams": list(self._instance.config.upstream),
        }


async def local_backend_statuses(instance: ControllerApi, params: JsonDict) -> JsonDict:
    """Return backend health and in-flight counts for an upstream, or for all if its name is ""."""
    name = params.get("upstream")
    if not isinstance(name, str):
        raise ApiProblem(
            "bad-request", "a cluster member's request for backend status must specify an upstream"
        )
    known = upstream_names(instance)
    revision = instance.routed_revision()

    def build(reading: MetricsSnapshot) -> JsonDict:
        active = reading.sum_by("lb_backend_requests_in_flight", "upstream", "backend")
        if not name:
            shown = {each: _upstream_backend_statuses(instance, each, active) for each in known}
            return {"revision": revision, "upstreams": shown}
        backends = _upstream_backend_statuses(instance, name, active) if name in known else {}
        return {"revision": revision, "backends": backends}

    return await compute_from_counters_in_thread(build, instance)


def config_hash(config: Config, directory: str = "") -> str:
    """
    Hash the parts of a config that should be identical on all members.

    Per-instance settings are excluded. Paths under `directory`, the config file's directory, are
    made relative, because that directory may differ between members.
    """
    text = config.model_dump_json(exclude=dict(PER_INSTANCE), exclude_defaults=True)
    if directory:
        text = text.replace(f'"{directory}/', '"')
    return hashlib.sha256(text.encode()).hexdigest()[:HASH_LENGTH]


def _upstream_backend_statuses(
    instance: ControllerApi, upstream: str, active: Mapping[tuple[str, ...], float]
) -> JsonDict:
    return {
        key: _backend_status_dict(backend_status(instance, upstream, backend), active.get((upstream, key), 0))
        for key, backend in upstream_entry(instance, upstream).backends.items()
    }


def _backend_status_dict(status: BackendStatus, active: float) -> api.BackendView:
    return {
        "health": status.health,
        "usable": status.usable,
        "reason": status.reason,
        "in_flight": int(active),
    }


# Calling other members


async def backend_statuses_by_member(instance: ControllerApi, upstream: str) -> dict[str, JsonDict]:
    """Return every member's view, including ours. An unresponsive member has an error entry."""
    params = {"upstream": upstream}
    responses = await query_members(instance, "view", params, VIEW_TIMEOUT_S)
    return {instance.name: await local_backend_statuses(instance, params), **responses}


async def wait_all_members_applied(instance: ControllerApi, revision: int) -> tuple[list[str], list[str]]:
    """
    Wait until every live member's workers have applied `revision`.

    Return the names of the members that did not apply it in time, and of those that did not respond.
    """
    seconds = WAIT_ALL_TIMEOUT_S
    params = {"revision": revision, "seconds": seconds}
    here, responses = await asyncio.gather(
        instance.wait_routed(revision, seconds),
        query_members(instance, "routed", params, seconds + VIEW_TIMEOUT_S),
    )
    late = [] if here else [instance.name]
    late += [name for name, response in responses.items() if response.get("routed") is False]
    unreachable = [name for name, response in responses.items() if "routed" not in response]
    return sorted(late), sorted(unreachable)


async def abort_backend_requests_cluster_wide(instance: ControllerApi, upstream: str, key: str) -> None:
    """Make all live members abort in-flight requests to a backend that was just removed."""
    params: JsonDict = {"upstream": upstream, "key": key, "revision": instance.store.registry.revision}
    instance.abort_requests(upstream, key)
    await query_members(instance, "cut", params, ABORT_WAIT_S + VIEW_TIMEOUT_S)


async def members_using_upstream(instance: ControllerApi, upstream: str, *, force: bool) -> tuple[str, ...]:
    """
    Return the members whose config lists `upstream`.

    An unresponsive member might list it, so it is included unless `force` is set.
    """
    names = {instance.name} if upstream in instance.config.upstream else set()
    for name, response in (await query_members(instance, "standing", {}, VIEW_TIMEOUT_S)).items():
        known = response.get("upstreams")
        if upstream in known if isinstance(known, list) else not force:
            names.add(name if isinstance(known, list) else f"{name} (not responding)")
    return tuple(sorted(names))


async def query_members(
    instance: ControllerApi, method: str, params: JsonDict, seconds: float
) -> dict[str, JsonDict]:
    """Call all other members. Return each one's result by name, or `{"error": ...}` for it."""
    own = instance.name
    results = await instance.cluster.call_all_members(method, params, seconds)
    responses = {name: to_public_field_names(method, result) for name, result in results.items()}
    members = [each.name for each in instance.cluster.status().members if each.name != own]
    no_response = {"error": "not responding"}
    return {name: responses.get(name, no_response) for name in (*members, *(responses.keys() - set(members)))}
