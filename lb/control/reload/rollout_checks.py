"""
Validates a config that a rollback or a restore would activate without a vote.

The config was valid once, but a file may have gone since, or an upgrade may have added a check. Each member
would store it all the same, and could then not start again.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from lb.cluster.log.registry_store import PROPOSAL_ERRORS, RefusedError, WriteNotStored
from lb.cluster.member import ClusterMember
from lb.cluster.transport.rpc import Call
from lb.errors import AccordError
from lb.registry.rollouts import REASON_LENGTH_MAX, VOTE_TIMEOUT_S, ExpireRollout
from lb.registry.values import Rollout, RolloutState
from lb.support.fast_dataclass import dataclass
from lb.support.tasks import cancel_and_wait

log = logging.getLogger(__name__)

ROLLBACK_HINT: Final = (
    "fix the cause and roll back again, or roll out a corrected config with `lb rollout apply`, after"
    " `lb rollout confirm` if the active one is unconfirmed"
)
RESTORE_HINT: Final = (
    "fix the cause and restore again; if the config itself is wrong, copy it from `rollouts` in the backup,"
    " correct it and run `lb rollout apply` first, because a restore then keeps that rollout"
)


@dataclass(frozen=True, slots=True)
class CheckResult:
    """Why a member cannot load a config, or "" if it can."""

    problem: str


class CheckRollout(Call[CheckResult], method="check_rollout"):
    """Validate a rollout's config as for a vote. An empty `config` stands for the member's own file."""

    name: str
    config: str


@dataclass(frozen=True, slots=True)
class _Refusal:
    """A refused rollback. It is obsolete once the active rollout or this instance's config has changed."""

    rollout: Rollout
    generation: int
    text: str


class RolloutChecks:
    """Asks the members about such a config. As in a vote, a member that does not respond is left out."""

    def __init__(
        self,
        cluster: ClusterMember,
        validate: Callable[[str, str], Awaitable[None]],
        generation: Callable[[], int],
    ) -> None:
        """`validate` takes a config's name and text, and raises AccordError if it is invalid here."""
        self._cluster = cluster
        self._validate = validate
        self._generation = generation
        self._refusal: _Refusal | None = None
        self._expiry: asyncio.Task[None] | None = None

    @property
    def refused_rollback(self) -> str:
        """Why the active rollout was not rolled back, or "". Any thread may read this."""
        refusal, active = self._refusal, self._cluster.registry.active_rollout
        is_current = refusal and (refusal.rollout, refusal.generation) == (active, self._generation())
        return refusal.text if refusal and is_current else ""

    async def check_locally(self, request: CheckRollout) -> CheckResult:
        """Return this member's result."""
        try:
            await self._validate(request.name, request.config)
        except WriteNotStored as error:
            # A full disk is no fault of the config, and a rollback may be needed to restore a protection.
            log.warning("this member cannot check the config, so it does not object: %s", error.summary)
        except AccordError as error:
            return CheckResult(error.summary[:REASON_LENGTH_MAX])
        return CheckResult("")

    async def check_restore(self, rollout: Rollout) -> None:
        """Raise RefusedError if a member cannot load the active rollout of a backup."""
        if problem := await self._first_problem(CheckRollout(rollout.name, rollout.config)):
            message = f"nothing was restored, because the backup's rollout {rollout.id} is invalid {problem}"
            raise RefusedError("config-invalid", message, RESTORE_HINT)

    async def check_rollback(self, id_: int) -> None:
        """Raise RefusedError if rollout `id_` is active, and a member cannot load the config before it."""
        registry = self._cluster.registry
        active = registry.active_rollout
        if active is None or active.id != id_:
            return
        before = registry.rollout(active.replaces)
        if active.replaces and not (before and before.config):
            return  # The registry refuses this rollback.
        request = CheckRollout(before.name, before.config) if before else CheckRollout("", "")
        if problem := await self._first_problem(request):
            previous = f"rollout {before.id}" if before else "the local config file"
            message = f"rollout {id_} stays active, because {previous} is invalid {problem}"
            self._refusal = _Refusal(active, self._generation(), message)
            raise RefusedError("config-invalid", message, ROLLBACK_HINT)

    def roll_back_unconfirmed(self, command: ExpireRollout) -> None:
        """Check and propose the leader's command in the background. The leader repeats it if need be."""
        assert command.state is RolloutState.UNCONFIRMED, "internal error: only a rollback needs a check"
        if self._expiry is None or self._expiry.done():
            self._expiry = asyncio.get_running_loop().create_task(self._expire(command))

    async def close(self) -> None:
        """Abandon a rollback that is still being checked."""
        await cancel_and_wait([self._expiry])

    async def _expire(self, command: ExpireRollout) -> None:
        try:
            await self.check_rollback(command.rollout)
            await self._cluster.require_replica().propose(command, command.term)
        except PROPOSAL_ERRORS as error:  # An alarm reports a refusal.
            log.debug("rollback postponed: %s", error.message)

    async def _first_problem(self, request: CheckRollout) -> str:
        replies = await self._cluster.ask_all(request, self.check_locally(request), VOTE_TIMEOUT_S)
        problems = (f"on {name}: {each.problem}" for name, each in replies.received.items() if each.problem)
        return next(problems, "")
