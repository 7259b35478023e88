"""Endpoints for cluster-wide config rollouts: start, confirm, roll back and detach."""

from collections.abc import Mapping, Sequence
from typing import Final

import tomli
from aiohttp import web

from lb.admin import api_types as api
from lb.admin.api_types import request_bodies
from lb.admin.api_types.problem_details import ApiProblem, BadRequest
from lb.admin.auth.access import is_anonymous
from lb.admin.auth.untrusted_writes import check_rollout
from lb.admin.controller_api import InstanceHandlers, run_in_thread
from lb.admin.framework.declared_input import read_body
from lb.admin.framework.middleware import (
    JsonResponse,
    idempotency_key,
    parse_seconds,
    query_flag,
    respond,
)
from lb.admin.framework.operation_decorator import Operation, Permission
from lb.admin.views import CHANGES_MAX, confirmation_dict
from lb.admin.writes import RESTORE_BODY_TIMEOUT_S, request_actor
from lb.config.source.rollout import describe_toml_error, strip_local_sections
from lb.config.source.sources import may_have_long_key
from lb.config.source.toml_positions import ScanError, scan_positions
from lb.registry.rollouts import ProposeRollout
from lb.registry.serialize import to_full_dict
from lb.registry.values import Rollout, RolloutState
from lb.support.wall_clock import wall_time

BODY_BYTES_MAX: Final = 4 << 20  # A 1 MiB config plus JSON encoding overhead.
CLOCK_SKEW_S: Final = 60.0  # Allowance for clock skew from the proposing member.
APPLY_TIMEOUT_S: Final = 8.0  # How long a response waits for all instances to apply the decision.


class RolloutHandlers(InstanceHandlers):
    """Handlers for `/v1/rollouts` and its subpaths."""

    @Operation("GET", "/v1/rollouts", Permission.READ)
    async def get_all(self, request: web.Request) -> JsonResponse[api.Rollouts]:
        """List rollouts, newest first."""
        members = await self._instance.rollouts.member_states()
        registry = self._instance.store.registry
        changed = self._changes_by_rollout(registry.rollouts)
        return respond(
            {
                "active": registry.active_rollout.id if registry.active_rollout else None,
                "voting": registry.voting_rollout.id if registry.voting_rollout else None,
                "members": members,
                **self._confirmation(members, self._active_id()),
                "rollouts": [
                    {**rollout_dict(each), "changed": changed.get(each.id, "")}
                    for each in reversed(registry.rollouts)
                ],
            }
        )

    def _changes_by_rollout(self, rollouts: Sequence[Rollout]) -> dict[int | None, str]:
        """Return what each rollout changed on this instance, by ID, as shown by `lb events`."""
        since = min((each.proposed.at for each in rollouts), default=wall_time())
        return {
            each["revision"]: each.get("summary", "")
            for each in reversed(self._instance.changes(since - CLOCK_SKEW_S, CHANGES_MAX, "rollout"))
        }

    @Operation("GET", "/v1/rollouts/{id}", Permission.READ)
    async def get(self, request: web.Request) -> JsonResponse[api.Rollout]:
        """Get a rollout, and the rollout that each member is running."""
        return respond(await self._rollout_dict_with_member_states(self._require_rollout(request)))

    @Operation(
        "POST",
        "/v1/rollouts",
        Permission.ADMIN,
        body="Config",
        params="force_reload note wait_up_to key",
        statuses="201",
    )
    async def post(self, request: web.Request) -> JsonResponse[api.Rollout]:
        """Roll out a config to all instances; it is applied on all of them or on none."""
        body = await read_body(
            request, request_bodies.Config, BODY_BYTES_MAX, "a rollout", RESTORE_BODY_TIMEOUT_S
        )
        name = body.get("name", "config")
        text, own = _strip_instance_sections(body["config"], name)
        await run_in_thread(lambda: check_rollout(text, name, anonymous=is_anonymous(request)))
        command = ProposeRollout(
            by=request_actor(request, self._instance),
            at=wall_time(),
            force=query_flag(request, "force"),
            idempotency_key=idempotency_key(request),
            name=name,
            config=text,
            confirm_within=parse_seconds(body.get("confirm_timeout"), "confirm_timeout") or 0.0,
            voters=(),
        )
        seconds = _apply_timeout(request)
        rollout = await self._instance.rollouts.offer(command)
        if rollout.state is RolloutState.ABORTED:
            raise ApiProblem(
                "rollout-aborted",
                f"nothing was changed: {rollout.reason}",
                "fix the problem and start the rollout again",
                rollout=rollout_dict(rollout),
            )
        data = await self._rollout_dict_with_member_states(rollout, seconds)
        changed = self._changes_by_rollout([rollout]).get(rollout.id, "")
        data["warnings"] = self._instance.rollouts.warnings(rollout.id)
        return respond({**data, "changed": changed, "skipped_sections": own}, 201)

    @Operation("POST", "/v1/rollouts/{id}/confirm", Permission.ADMIN, params="note wait_up_to key")
    async def confirm(self, request: web.Request) -> JsonResponse[api.Rollout]:
        """Confirm a rollout, so that it is not rolled back automatically."""
        return await self._end_rollout(request, "confirm")

    @Operation("POST", "/v1/rollouts/{id}/rollback", Permission.ADMIN, params="note wait_up_to key")
    async def roll_back(self, request: web.Request) -> JsonResponse[api.Rollout]:
        """Roll back to the previous config, or cancel a rollout that is still in voting."""
        return await self._end_rollout(request, "rollback")

    @Operation("POST", "/v1/rollouts/{id}/detach", Permission.ADMIN, params="note wait_up_to key")
    async def detach(self, request: web.Request) -> JsonResponse[api.Rollout]:
        """Detach from a rollout: each instance uses its own config file from its next reload."""
        return await self._end_rollout(request, "detach")

    async def _end_rollout(self, request: web.Request, action: str) -> JsonResponse[api.Rollout]:
        id_, by = self._require_rollout(request).id, request_actor(request, self._instance)
        seconds = _apply_timeout(request)
        rollout = await self._instance.rollouts.end(id_, action, by, idempotency_key(request))
        data = await self._rollout_dict_with_member_states(rollout, seconds)
        if rollout.state is RolloutState.REVERTED:
            data["warnings"] = self._instance.rollouts.warnings(self._active_id())
        return respond(data)

    async def _rollout_dict_with_member_states(self, rollout: Rollout, seconds: float = 0.0) -> api.Rollout:
        before = self._active_id()
        members = await self._instance.rollouts.member_states(seconds)
        registry = self._instance.store.registry  # Read after the wait: it may have changed.
        data = rollout_dict(registry.rollout(rollout.id) or rollout)
        active = registry.active_rollout.id if registry.active_rollout else None
        confirmation = self._confirmation(members, before, self._active_id())
        return {**data, "active": active, "members": members, **confirmation}

    def _active_id(self) -> int:
        """Return the ID of the active rollout, or 0 if each instance uses its own file."""
        active = self._instance.store.registry.active_rollout
        return active.id if active else 0

    def _confirmation(self, members: Mapping[str, api.MemberRollout], *ids: int) -> api.Confirmation:
        """Return the members that are not known to run one of the rollouts `ids`."""
        answers = {name: each["rollout"] in ids for name, each in members.items() if "rollout" in each}
        return confirmation_dict(self._instance, answers)

    def _require_rollout(self, request: web.Request) -> Rollout:
        text = request.match_info["id"]
        known = {str(each.id): each for each in self._instance.store.registry.rollouts}
        if text not in known:
            raise ApiProblem(
                "not-found", f"there is no rollout {text}", "list the rollouts with GET /v1/rollouts"
            )
        return known[text]


def _apply_timeout(request: web.Request) -> float:
    """Return the seconds that the response waits for the instances to apply the decision."""
    wait = parse_seconds(request.query.get("wait"), "wait")
    return APPLY_TIMEOUT_S if wait is None else min(wait, APPLY_TIMEOUT_S)


def rollout_dict(rollout: Rollout) -> api.Rollout:
    """Return a rollout in the API's JSON format, without its config, which may hold secrets."""
    offered, since, ended = rollout.proposed, rollout.activated, rollout.ended
    data: api.Rollout = {
        "id": rollout.id,
        "name": rollout.name,
        "state": rollout.state,
        "reason": rollout.reason,
        "by": to_full_dict(offered.by),
        "at": offered.at,
        "revision": since.revision if since else None,
        "ended": to_full_dict(ended) if ended else None,
        "votes": {
            name: {"vote": "no", "reason": vote.rejection}
            if vote and vote.rejection
            else {"vote": "yes" if vote else None}
            for name, vote in rollout.votes.items()
        },
    }
    if rollout.state is RolloutState.UNCONFIRMED and since is not None:
        data["confirm_by"] = since.at + rollout.confirm_within
    return data


def _strip_instance_sections(config: str, name: str) -> tuple[str, list[str]]:
    """Return a TOML config without its per-instance sections, and the names of those sections."""
    if not config.strip():
        raise BadRequest('"config" must be a string with the contents of a config file')
    text = config.replace("\r\n", "\n").removeprefix("\ufeff")
    try:
        if may_have_long_key(text):
            scan_positions(text)
        tomli.loads(text)  # Stripping could turn an invalid file into a valid one.
        return strip_local_sections(text)
    except (ValueError, ScanError, RecursionError) as error:
        raise ApiProblem("config-invalid", describe_toml_error(text, name, error), "see `lb check`") from None
