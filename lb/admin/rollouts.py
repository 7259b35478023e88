"""Endpoints for cluster-wide config rollouts: start, confirm, roll back and detach."""

from __future__ import annotations

import tomllib
from collections.abc import Sequence
from typing import Final

from aiohttp import web

from lb.admin.access import is_anonymous
from lb.admin.cluster import RESTORE_BODY_SECONDS_MAX, check_anonymous_rollout
from lb.admin.controller_api import Instance, aside
from lb.admin.middleware import (
    flag,
    idempotency_key,
    only,
    read_object,
    respond,
    seconds_in,
    wall_time,
)
from lb.admin.operations import Need, Operation
from lb.admin.problems import ApiProblem
from lb.admin.reads import CHANGES_MAX
from lb.admin.writes import by_of
from lb.cluster.operations import Plain
from lb.config.rollout import OWN, without_own
from lb.config.toml_positions import ScanError
from lb.registry import OfferRollout, Rollout, Stage, whole_plain
from lb.renames import CONFIG_KEYS, public_name, renamed

BODY_BYTES_MAX: Final = 4 << 20  # A 1 MiB config plus JSON encoding overhead.
CLOCKS_APART_S: Final = 60.0  # Allowance for clock skew from the proposing member.
TAKE_SECONDS_MAX: Final = 8.0  # How long a response waits for all instances to apply the decision.


class RolloutActs:
    """Handlers for `/v1/rollouts` and its subpaths."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance

    @Operation("GET", "/v1/rollouts", Need.READ, "Rollouts")
    async def get_all(self, request: web.Request) -> web.Response:
        """List rollouts, newest first."""
        registry = self._instance.store.registry
        changed = self._changed(registry.rollouts)
        return respond(
            {
                "active": registry.in_force and registry.in_force.id,
                "voting": registry.voting and registry.voting.id,
                "members": await self._instance.rollouts.members(),
                "rollouts": [
                    as_plain(each) | {"changed": changed.get(each.id, "")}
                    for each in reversed(registry.rollouts)
                ],
            }
        )

    def _changed(self, rollouts: Sequence[Rollout]) -> dict[int, str]:
        """Return what each rollout changed on this instance, by ID, as shown by `lb events`."""
        since = min((each.offered.at for each in rollouts), default=wall_time())
        return {
            each["revision"]: each["text"].partition(": ")[2]
            for each in reversed(
                self._instance.changes(since - CLOCKS_APART_S, CHANGES_MAX, "rollout")
            )
        }

    @Operation("GET", "/v1/rollouts/{id}", Need.READ, "Rollout")
    async def get(self, request: web.Request) -> web.Response:
        """Get a rollout, and the rollout that each member is running."""
        return respond(await self._shown(self._rollout(request)))

    @Operation(
        "POST",
        "/v1/rollouts",
        Need.ADMIN,
        "Rollout",
        body="Config",
        takes="force note key",
        statuses="201",
    )
    async def post(self, request: web.Request) -> web.Response:
        """Roll out a config to all instances; it is applied on all of them or on none."""
        body = only(
            await read_object(request, BODY_BYTES_MAX, "a rollout", RESTORE_BODY_SECONDS_MAX),
            *("config", "name", "confirm_within"),
        )
        name = body.get("name", "config")
        if not isinstance(name, str):
            raise ApiProblem("bad-request", '"name" must be a string: the name of the config file')
        text, own = _shared(body.get("config"), name)
        if is_anonymous(request):
            await aside(lambda: check_anonymous_rollout(text))
        command = OfferRollout(
            by=by_of(request, self._instance),
            at=wall_time(),
            force=flag(request, "force"),
            idempotency_key=idempotency_key(request),
            name=name,
            config=text,
            confirm_within=seconds_in(body.get("confirm_within"), "confirm_within") or 0.0,
            voters=(),
        )
        rollout = await self._instance.rollouts.offer(command)
        if rollout.stage is Stage.ABORTED:
            raise ApiProblem(
                "rollout-aborted",
                f"nothing was changed: {rollout.why}",
                "fix the problem and start the rollout again",
                rollout=as_plain(rollout),
            )
        shown = await self._shown(rollout, TAKE_SECONDS_MAX)
        return respond({**shown, "left_out": own}, 201)

    @Operation("POST", "/v1/rollouts/{id}/confirm", Need.ADMIN, "Rollout", takes="note key")
    async def confirm(self, request: web.Request) -> web.Response:
        """Confirm a rollout, so that it is not rolled back automatically."""
        return await self._end(request, "confirm")

    @Operation("POST", "/v1/rollouts/{id}/rollback", Need.ADMIN, "Rollout", takes="note key")
    async def roll_back(self, request: web.Request) -> web.Response:
        """Roll back to the previous config, or cancel a rollout that is still in voting."""
        return await self._end(request, "rollback")

    @Operation("POST", "/v1/rollouts/{id}/detach", Need.ADMIN, "Rollout", takes="note key")
    async def detach(self, request: web.Request) -> web.Response:
        """Detach from a rollout: each instance uses its own config file from its next reload."""
        return await self._end(request, "release")  # The stored name of this action.

    async def _end(self, request: web.Request, how: str) -> web.Response:
        only(await read_object(request))
        id_, by = self._rollout(request).id, by_of(request, self._instance)
        rollout = await self._instance.rollouts.end(id_, how, by, idempotency_key(request))
        return respond(await self._shown(rollout, TAKE_SECONDS_MAX))

    async def _shown(self, rollout: Rollout, seconds: float = 0.0) -> Plain:
        members = await self._instance.rollouts.members(seconds)
        registry = self._instance.store.registry  # Read after the wait: it may have changed.
        shown = as_plain(registry.rollout(rollout.id) or rollout)
        in_force = registry.in_force and registry.in_force.id
        return {**shown, "active": in_force, "members": members}

    def _rollout(self, request: web.Request) -> Rollout:
        text = request.match_info["id"]
        known = {str(each.id): each for each in self._instance.store.registry.rollouts}
        if text not in known:
            raise ApiProblem(
                "not-found",
                f"there is no rollout {text}",
                "list the rollouts with GET /v1/rollouts",
            )
        return known[text]


def as_plain(rollout: Rollout) -> Plain:
    """Return a rollout in the API's JSON format, without its config, which may hold secrets."""
    offered, since, ended = rollout.offered, rollout.since, rollout.ended
    shown: Plain = {
        "id": rollout.id,
        "name": rollout.name,
        "state": public_name(rollout.stage),
        "reason": rollout.why,
        "by": whole_plain(offered.by),
        "at": offered.at,
        "revision": since and since.revision,
        "ended": ended and whole_plain(ended),
        "votes": {
            name: {"vote": None if vote is None else "no" if vote.no else "yes"}
            | ({"reason": vote.no} if vote and vote.no else {})
            for name, vote in rollout.votes.items()
        },
    }
    if rollout.stage is Stage.UNCONFIRMED and since is not None:
        shown["confirm_by"] = since.at + rollout.confirm_within
    return shown


def _shared(config: object, name: str) -> tuple[str, list[str]]:
    """Return a TOML config without its per-instance sections, and the names of those sections."""
    if not isinstance(config, str) or not config.strip():
        raise ApiProblem(
            "bad-request", '"config" must be a string with the contents of a config file'
        )
    text = config.replace("\r\n", "\n").removeprefix("\ufeff")
    try:
        for key in tomllib.loads(text):
            # Under its old name, a per-instance section and its secrets would be replicated.
            if (new := CONFIG_KEYS.get(key)) in OWN:
                raise ApiProblem("config-invalid", f"{name}: {renamed(key, new)}", f"write [{new}]")
        return without_own(text)
    except (ValueError, ScanError, RecursionError) as error:
        raise ApiProblem(
            "config-invalid", f"{name}: not valid TOML: {error}", "see `lb check`"
        ) from None
