"""What members tell each other of themselves, so that one can answer for the whole group.

Each is asked by another member's admin, for `?view=cluster`, `?wait=all`, or to learn whose config
still names an upstream. What one says of itself is the same that it shows its own operators.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from lb import __version__
from lb.config.schema import Config
from lb.control.admin.instance import Instance, beside
from lb.control.admin.peer_fields import from_peer
from lb.control.admin.problems import ApiProblem
from lb.control.admin.reads import entry_of, upstream_names
from lb.control.admin.requests import wall_time
from lb.control.admin.seen import Seen, look_at
from lb.telemetry.metrics import Reading

VIEW_SECONDS_MAX: Final = 2.0
WAIT_ALL_SECONDS_MAX: Final = 5.0
CUT_SECONDS_MAX: Final = 1.0  # That a removal may take to reach workers before what runs is cut.
# What each member has of its own: these may differ.
OWN: Final[Mapping[str, Any]] = {
    **dict.fromkeys(("node", "cluster", "admin", "kubernetes", "log", "access_log"), True),
    "listener": {"__all__": {"address"}},
}
HASH_LENGTH: Final = 12

Plain = dict[str, Any]
Method = Callable[[object, Plain], Awaitable[Plain]]


class MemberApi:
    """What this instance tells other members, by the names that `ask_all` calls it by."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance

    def methods(self) -> Mapping[str, Method]:
        """Return all of them; which member calls matters to none."""
        return {
            "routed": self.routed,
            "view": self.view,
            "standing": self.standing,
            "cut": self.cut,
        }

    async def routed(self, _: object, params: Plain) -> Plain:
        """Say whether all our workers route by a revision, waiting some seconds for it."""
        match params:
            case {"revision": int(revision), "seconds": int() | float() as seconds}:
                patience = min(max(float(seconds), 0.0), WAIT_ALL_SECONDS_MAX)
                return {"routed": await self._instance.wait_routed(revision, patience)}
            case _:
                raise ApiProblem("bad-request", "the routed call requires a revision and seconds")

    async def view(self, _: object, params: Plain) -> Plain:
        """Say how an upstream's backends look from here."""
        return await view_from_here(self._instance, params)

    async def cut(self, _: object, params: Plain) -> Plain:
        """Cut what runs here on a backend that was removed, once our workers know that it was."""
        match params:
            case {"upstream": str(upstream), "key": str(key), "revision": int(revision)}:
                await self._instance.wait_routed(revision, CUT_SECONDS_MAX)
                self._instance.cut(upstream, key)
                return {}
            case _:
                raise ApiProblem(
                    "bad-request", "the cut call requires an upstream, a key and a revision"
                )

    async def standing(self, _: object, __: Plain) -> Plain:
        """Say what runs here."""
        return self.own_standing()

    def own_standing(self) -> Plain:
        """Return the version, a name for the config, and the upstreams that it names."""
        standing = self._instance.standing()
        return {
            "version": __version__,
            "uptime_s": round(max(0.0, wall_time() - standing.started), 1),
            "config_hash": standing.config_hash,
            "upstreams": list(self._instance.config.upstream),
        }


async def view_from_here(instance: Instance, params: Plain) -> Plain:
    """Return health and in-flight of an upstream's backends; with the name empty, of all."""
    name = params.get("upstream")
    if not isinstance(name, str):
        raise ApiProblem("bad-request", "the view call requires an upstream")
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
    Name what members should have alike of a config; what is their own is left out.

    So is the `folder` of its file, which others may have elsewhere: names in it are relative.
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


# Asking the others


async def whole_view(instance: Instance, upstream: str) -> dict[str, Plain]:
    """Return what each member says, ours among them; of one that is silent, why."""
    params = {"upstream": upstream}
    said = await ask_members(instance, "view", params, VIEW_SECONDS_MAX)
    return {instance.name: await view_from_here(instance, params), **said}


async def wait_all(instance: Instance, revision: int) -> Plain:
    """
    Wait until every live member routes by a revision.

    `behind` names those that are up and do not in time, `unreachable` those that cannot be asked.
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
    """Have all live members cut what runs on a backend that has just been removed."""
    params: Plain = {"upstream": upstream, "key": key, "revision": instance.store.registry.revision}
    instance.cut(upstream, key)
    await ask_members(instance, "cut", params, CUT_SECONDS_MAX + VIEW_SECONDS_MAX)


async def named_by(instance: Instance, upstream: str, *, force: bool) -> tuple[str, ...]:
    """
    Return the members whose config names an upstream.

    One that cannot be asked may be among them, so it is, unless `force` says otherwise.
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
    """Ask all other members that there are; every one of them has something in the answer."""
    own = instance.name
    results = await instance.group.ask_all(method, params, seconds)
    said = {name: from_peer(method, result) for name, result in results.items()}
    members = [each.name for each in instance.group.standing().members if each.name != own]
    silent = {"error": "not responding"}
    return {name: said.get(name, silent) for name in (*members, *(said.keys() - set(members)))}
