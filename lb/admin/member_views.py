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
from lb.admin.backend_status import Seen, look_at
from lb.admin.controller_api import Instance, beside
from lb.admin.middleware import wall_time
from lb.admin.peer_fields import from_peer
from lb.admin.problems import ApiProblem
from lb.admin.reads import entry_of, upstream_names
from lb.config.schema import Config
from lb.telemetry.metrics import Reading

VIEW_SECONDS_MAX: Final = 2.0
WAIT_ALL_SECONDS_MAX: Final = 5.0
CUT_SECONDS_MAX: Final = 1.0  # Wait for a removal to reach the workers before aborting requests.
# Per-instance settings, which may differ between members.
OWN: Final[Mapping[str, Any]] = {
    **dict.fromkeys(("node", "cluster", "admin", "kubernetes", "log", "access_log"), True),
    "listener": {"__all__": {"address"}},
}
HASH_LENGTH: Final = 12

Plain = dict[str, Any]
Method = Callable[[object, Plain], Awaitable[Plain]]


class MemberApi:
    """The peer calls that this instance serves. Other members invoke them with `ask_all`."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance

    def methods(self) -> Mapping[str, Method]:
        """Return the handlers by method name. None of them depends on the calling member."""
        return {
            "routed": self.routed,
            "view": self.view,
            "standing": self.standing,
            "cut": self.cut,
        }

    async def routed(self, _: object, params: Plain) -> Plain:
        """Report whether all workers have applied `revision`, waiting up to `seconds`."""
        match params:
            case {"revision": int(revision), "seconds": int() | float() as seconds}:
                patience = min(max(float(seconds), 0.0), WAIT_ALL_SECONDS_MAX)
                return {"routed": await self._instance.wait_routed(revision, patience)}
            case _:
                raise ApiProblem(
                    "bad-request",
                    "a request to wait for a change must specify a revision and a timeout in"
                    " seconds",
                )

    async def view(self, _: object, params: Plain) -> Plain:
        """Report this instance's view of an upstream's backends."""
        return await view_from_here(self._instance, params)

    async def cut(self, _: object, params: Plain) -> Plain:
        """Abort in-flight requests to a removed backend, after the workers apply the removal."""
        match params:
            case {"upstream": str(upstream), "key": str(key), "revision": int(revision)}:
                await self._instance.wait_routed(revision, CUT_SECONDS_MAX)
                self._instance.cut(upstream, key)
                return {}
            case _:
                raise ApiProblem(
                    "bad-request",
                    "a cluster member's request to close a backend's connections must specify an "
                    "upstream, a backend key and a revision",
                )

    async def standing(self, _: object, __: Plain) -> Plain:
        """Serve `own_standing` to a peer."""
        return self.own_standing()

    def own_standing(self) -> Plain:
        """Return this instance's version, uptime, config hash and configured upstreams."""
        standing = self._instance.standing()
        return {
            "version": __version__,
            "uptime_s": round(max(0.0, wall_time() - standing.started), 1),
            "config_hash": standing.config_hash,
            "upstreams": list(self._instance.config.upstream),
        }


async def view_from_here(instance: Instance, params: Plain) -> Plain:
    """Return backend health and in-flight counts for an upstream, or for all if its name is ""."""
    name = params.get("upstream")
    if not isinstance(name, str):
        raise ApiProblem(
            "bad-request", "a cluster member's request for backend status must specify an upstream"
        )
    known = upstream_names(instance)
    revision = instance.routed_revision()

    def seen(reading: Reading) -> Plain:
        active = reading.by("lb_backend_requests_in_flight", "upstream", "backend")
        if not name:
            shown = {each: _view(instance, each, active) for each in known}
            return {"revision": revision, "upstreams": shown}
        backends = _view(instance, name, active) if name in known else {}
        return {"revision": revision, "backends": backends}

    return await beside(seen, instance)


def config_hash(config: Config, folder: str = "") -> str:
    """
    Hash the parts of a config that should be identical on all members.

    Per-instance settings are excluded. Paths under `folder`, the config file's directory, are made
    relative, because that directory may differ between members.
    """
    text = config.model_dump_json(exclude=dict(OWN), exclude_defaults=True)
    if folder:
        text = text.replace(f'"{folder}/', '"')
    return hashlib.sha256(text.encode()).hexdigest()[:HASH_LENGTH]


def _view(instance: Instance, upstream: str, active: Mapping[tuple[str, ...], float]) -> Plain:
    return {
        key: {
            **_judged(look_at(instance, upstream, backend)),
            "in_flight": int(active.get((upstream, key), 0)),
        }
        for key, backend in entry_of(instance, upstream).backends.items()
    }


def _judged(seen: Seen) -> Plain:
    return {"health": seen.health, "usable": seen.usable, "reason": seen.why}


# Calling other members


async def whole_view(instance: Instance, upstream: str) -> dict[str, Plain]:
    """Return every member's view, including ours. An unresponsive member has an error entry."""
    params = {"upstream": upstream}
    said = await ask_members(instance, "view", params, VIEW_SECONDS_MAX)
    return {instance.name: await view_from_here(instance, params), **said}


async def wait_all(instance: Instance, revision: int) -> Plain:
    """
    Wait until every live member's workers have applied `revision`.

    In the result, `behind` lists members that did not apply it in time, and `unreachable` lists
    those that did not respond.
    """
    seconds = WAIT_ALL_SECONDS_MAX
    params = {"revision": revision, "seconds": seconds}
    here, said = await asyncio.gather(
        instance.wait_routed(revision, seconds),
        ask_members(instance, "routed", params, seconds + VIEW_SECONDS_MAX),
    )
    late = [] if here else [instance.name]
    late += [name for name, answer in said.items() if answer.get("routed") is False]
    unreachable = [name for name, answer in said.items() if "routed" not in answer]
    return {"behind": sorted(late), "unreachable": sorted(unreachable)}


async def cut_all(instance: Instance, upstream: str, key: str) -> None:
    """Make all live members abort in-flight requests to a backend that was just removed."""
    params: Plain = {"upstream": upstream, "key": key, "revision": instance.store.registry.revision}
    instance.cut(upstream, key)
    await ask_members(instance, "cut", params, CUT_SECONDS_MAX + VIEW_SECONDS_MAX)


async def named_by(instance: Instance, upstream: str, *, force: bool) -> tuple[str, ...]:
    """
    Return the members whose config lists `upstream`.

    An unresponsive member might list it, so it is included unless `force` is set.
    """
    names = {instance.name} if upstream in instance.config.upstream else set()
    for name, answer in (await ask_members(instance, "standing", {}, VIEW_SECONDS_MAX)).items():
        known = answer.get("upstreams")
        if upstream in known if isinstance(known, list) else not force:
            names.add(name if isinstance(known, list) else f"{name} (not responding)")
    return tuple(sorted(names))


async def ask_members(
    instance: Instance, method: str, params: Plain, seconds: float
) -> dict[str, Plain]:
    """Call all other members. Return each one's result by name, or `{"error": ...}` for it."""
    own = instance.name
    results = await instance.group.ask_all(method, params, seconds)
    said = {name: from_peer(method, result) for name, result in results.items()}
    members = [each.name for each in instance.group.standing().members if each.name != own]
    silent = {"error": "not responding"}
    return {name: said.get(name, silent) for name in (*members, *(said.keys() - set(members)))}
