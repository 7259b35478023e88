"""
Cluster endpoints: status, membership, leadership, backup and disaster recovery.

The handlers validate the form of a request. The cluster code makes the change or refuses it.
"""

from __future__ import annotations

import asyncio
import tomllib
from collections.abc import Awaitable
from dataclasses import asdict
from functools import partial
from typing import Any, Final

from aiohttp import web

from lb.admin.access import is_anonymous, token_required
from lb.admin.controller_api import Instance, aside
from lb.admin.middleware import (
    by_unix_socket,
    flag,
    only,
    read_object,
    respond,
    value_of,
)
from lb.admin.operations import Need, Operation
from lb.admin.problems import ApiProblem
from lb.admin.writes import Writes, by_of
from lb.cluster.migration import OWN_LOGS
from lb.cluster.status import GroupStanding
from lb.config.anonymous import privileged_settings
from lb.config.cluster import MemberAddress
from lb.config.value_types import NAME
from lb.net.ip import client_ip
from lb.registry import registry_from_plain
from lb.registry.restore import needed_of
from lb.renames import public_name

RESTORE_BYTES_MAX: Final = 64 << 20
RESTORE_BODY_SECONDS_MAX: Final = 60.0
ACT_SECONDS_MAX: Final = 20.0
LOST_MAX: Final = 16
HALTED: Final = ("removed", "damaged", "stopped-apply")  # The internal names of these states.

Plain = dict[str, Any]


class GroupActions:
    """Handlers for `/v1/cluster`, its subpaths and `/v1/store/migrate`."""

    def __init__(self, instance: Instance, writes: Writes) -> None:
        self._instance = instance
        self._writes = writes

    @Operation("GET", "/v1/cluster", Need.READ, "Cluster")
    async def get(self, request: web.Request) -> web.Response:
        """Get the cluster's status as seen by this instance."""
        return respond(
            {"name": self._instance.name, **group_as_plain(self._instance.group.standing())}
        )

    @Operation("PUT", "/v1/cluster/members/{name}", Need.ADMIN, body="Address", takes="note")
    async def put_member(self, request: web.Request) -> web.Response:
        """Add a member to the cluster; it joins as a learner."""
        name = _name_in(request.match_info["name"])
        body = only(await read_object(request), "address")
        address = value_of(MemberAddress(), body.get("address"), "address")
        return await self._act(self._instance.group.add_member(name, address, self._by(request)))

    @Operation("DELETE", "/v1/cluster/members/{name}", Need.ADMIN, takes="force_member note")
    async def delete_member(self, request: web.Request) -> web.Response:
        """Remove a member from the cluster permanently."""
        name = _name_in(request.match_info["name"])
        force = flag(request, "force")
        return await self._act(
            self._instance.group.remove_member(name, self._by(request), force=force)
        )

    @Operation(
        "POST",
        "/v1/cluster/transfer-leader",
        Need.ADMIN,
        "Leader",
        body="TransferRequest",
        body_required=False,
        takes="note",
    )
    async def transfer(self, request: web.Request) -> web.Response:
        """Transfer leadership to the given member, or to the most up-to-date one."""
        to = only(await read_object(request), "to").get("to")
        if to is not None and not isinstance(to, str):
            raise ApiProblem("bad-request", '"to" must be the name of a member')
        by = self._by(request)
        return await self._act(
            self._instance.group.transfer(None if to is None else _name_in(to), by)
        )

    @Operation("POST", "/v1/cluster/bootstrap", Need.ADMIN, takes="note")
    async def found(self, request: web.Request) -> web.Response:
        """Bootstrap the cluster now, without waiting for every listed member."""
        only(await read_object(request))
        return await self._act(self._instance.group.found(self._by(request)))

    @Operation("POST", "/v1/cluster/recover", Need.ADMIN, body="RecoverRequest", takes="note")
    async def recover(self, request: web.Request) -> web.Response:
        """Recover from a lost quorum as a new one-member cluster; local callers only."""
        if not is_local(request):
            raise ApiProblem(
                "forbidden",
                "cluster recovery must be requested from the surviving member's own machine",
                "run the command on that machine, using the Unix socket or a loopback address",
            )
        lost = only(await read_object(request), "lost").get("lost")
        if not isinstance(lost, list) or not 0 < len(lost) <= LOST_MAX:
            raise ApiProblem(
                "bad-request",
                '"lost" must be a list of the voting cluster members that are permanently lost',
                "if no voting member was lost, recovery is not needed",
            )
        names = tuple(_name_in(each) for each in lost)
        return await self._act(self._instance.group.recover(names, self._by(request)))

    @Operation("POST", "/v1/cluster/bump-revision", Need.ADMIN, takes="note")
    async def renumber(self, request: web.Request) -> web.Response:
        """Bump the revision after machines were restored from snapshots."""
        only(await read_object(request))
        return await self._act(self._instance.group.renumber(self._by(request)))

    @Operation("POST", "/v1/store/migrate", Need.ADMIN, body="MigrateRequest", takes="note")
    async def move(self, request: web.Request) -> web.Response:
        """Migrate the registry to another store; see docs/how-to/external-stores.md."""
        body = only(await read_object(request), "to", "password")
        to, password = body.get("to"), body.get("password", "")
        if not isinstance(to, str):
            raise ApiProblem(
                "bad-request",
                '"to" must be the URL of a store to migrate the cluster state to, or "members"'
                " to keep that state on the cluster members themselves",
            )
        if not isinstance(password, str):
            raise ApiProblem(
                "bad-request",
                '"password" must be a string: the password of the user in the store\'s URL',
            )
        if to not in ("", OWN_LOGS) and is_anonymous(request):
            raise token_required(
                "a migration sends the secrets in rolled-out configs to that store"
            )
        return await self._act(self._instance.group.move(to, self._by(request), password))

    @Operation("GET", "/v1/cluster/ok-to-stop", Need.READ, "OkToStop")
    async def ok_to_stop(self, request: web.Request) -> web.Response:
        """Check whether the cluster would still have a quorum without this instance."""
        return respond(without_us(self._instance.group.standing(), self._instance.name))

    @Operation("GET", "/v1/cluster/backup", Need.ADMIN)
    async def backup(self, request: web.Request) -> web.Response:
        """Download a backup of the registry."""
        anonymous = is_anonymous(request)
        if anonymous and self._instance.group.standing().state not in HALTED:
            raise token_required("a backup contains the secrets in rolled-out configs")
        content = await aside(self._instance.group.backup)
        if anonymous:
            # A halted member may hold the only copy of some writes, and a restart to add a token
            # could lose them. Only rollouts contain secrets.
            content = needed_of(content)
            if "rollouts" in content:
                content["rollouts"] = []  # A registry without rollouts has no such key.
        named = f'attachment; filename="registry-{content["revision"]}.json"'
        return respond(content, Content_Disposition=named)

    @Operation(
        "POST",
        "/v1/cluster/restore",
        Need.ADMIN,
        "WriteResult",
        body="Object",
        takes="note wait key",
    )
    async def restore(self, request: web.Request) -> web.Response:
        """Restore the registry from a backup, and bump the revision."""
        content = await read_object(
            request, RESTORE_BYTES_MAX, "a backup", RESTORE_BODY_SECONDS_MAX
        )
        try:
            registry = await aside(lambda: registry_from_plain(content))
        except (KeyError, TypeError, ValueError, AttributeError) as error:
            raise ApiProblem(
                "bad-request",
                f"the request body is not a valid backup of the cluster state ({error!r})",
                "create one with `lb cluster backup`",
            ) from None
        if is_anonymous(request):  # Restored rollouts take effect without a vote.
            for rollout in registry.rollouts:
                await aside(partial(check_anonymous_rollout, rollout.config))
        return await self._writes.restore(request, content)

    async def _act(self, work: Awaitable[Plain]) -> web.Response:
        try:
            async with asyncio.timeout(ACT_SECONDS_MAX):
                return respond(await work)
        except TimeoutError:
            raise ApiProblem(
                "unknown-outcome",
                f"the cluster did not respond within {ACT_SECONDS_MAX:.0f} s",
                "check the result with GET /v1/cluster",
            ) from None

    def _by(self, request: web.Request) -> Any:
        return by_of(request, self._instance)


def check_anonymous_rollout(text: str) -> None:
    """Raise ApiProblem unless a caller without a token may roll out this config text."""
    try:
        tree = tomllib.loads(text)
    except (TypeError, ValueError, AttributeError, RecursionError):
        raise ApiProblem(
            "config-invalid", "the config file in the rollout is not valid TOML", "see `lb check`"
        ) from None
    if setting := next(privileged_settings(tree), ""):
        raise token_required(f"this rollout could disclose the daemon's secrets ({setting})")


def group_as_plain(standing: GroupStanding) -> Plain:
    """Return the cluster status in the admin API's JSON format."""
    return {
        "id": standing.id,
        "role": standing.role,
        "leader": standing.leader,
        "term": standing.term,
        "revision": standing.revision,
        "commit": standing.commit,
        "applied": standing.applied,
        "quorum": standing.quorum,
        "failure_tolerance": standing.spare,
        "state": public_name(standing.state),
        "detail": standing.detail,
        "age_s": round(standing.age_s, 3),
        "waiting_for": list(standing.waiting_for),
        "store": standing.store,
        "downgrade_window_s": round(standing.step_back_s),
        "members": [asdict(each) for each in standing.members],
        "non_members": dict(standing.outsiders),
    }


def without_us(standing: GroupStanding, own: str) -> Plain:
    """Report whether the live voters would still form a quorum without the member `own`."""
    voters = [each for each in standing.members if each.role == "voter"]
    needed = len(voters) // 2 + 1
    left = sum(each.live and each.name not in standing.stuck for each in voters if each.name != own)
    ok = standing.quorum and left >= needed
    if not voters and standing.quorum:
        ok, reason = (
            True,
            "the cluster log is in an external store, so this instance is not needed for a quorum",
        )
    elif ok:
        reason = f"{left} of {len(voters)} voters stay up, and a quorum needs {needed}"
    elif not standing.quorum:
        reason = f"the cluster already has no quorum ({public_name(standing.state)})"
    elif len(voters) == 1:
        reason = "this is the only voter, so no changes can be made while it is down"
    else:
        reason = f"only {left} of {len(voters)} voters would be up, and a quorum needs {needed}"
    return {"ok": ok, "reason": reason, "voters": len(voters), "needed": needed, "left": left}


def is_local(request: web.Request) -> bool:
    """Return whether the caller connected through a Unix socket or from a loopback address."""
    if by_unix_socket(request):
        return True
    try:
        return client_ip(request.remote or "").is_loopback
    except ValueError:
        return False


def _name_in(text: object) -> str:
    if isinstance(text, str) and NAME.fullmatch(text):
        return text
    raise ApiProblem(
        "bad-request",
        f'"{text}" is not a valid member name',
        "use at most 63 letters, digits, underscores, hyphens and dots",
    )
