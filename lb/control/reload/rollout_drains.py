"""Proposes the commands for the deployed backends that rollouts replace. See `lb.edits.replaced_backends`."""

import asyncio
import logging
from collections.abc import Callable
from dataclasses import replace

from lb.cluster.log.registry_store import RegistryStore
from lb.control.reload.backend_sync import propose_commands
from lb.edits.replaced_backends import plan_ends_of_rollout_drains, plan_rollout_drains
from lb.registry.commands import PatchUpstream
from lb.registry.rollouts import EndRollout
from lb.registry.state import Registry
from lb.registry.state_machine import apply
from lb.registry.values import Rollout

log = logging.getLogger(__name__)

RETRY_S = 0.5


class RolloutDrains:
    """Every member does this, because any of them may be down. The revisions let only one succeed."""

    def __init__(self, store: RegistryStore, member: str, wall: Callable[[], float]) -> None:
        self._store = store
        self._member = member
        self._wall = wall
        self._seen: tuple[Rollout, ...] = ()
        self._applied = 0  # The ID of the last rollout that this controller has applied.
        self._task: asyncio.Task[None] | None = None

    async def drain(self, rollout: int) -> None:
        """Drain what the active rollout replaces. If that is not decided, retry it in the background."""
        self._applied = rollout
        if not await self._propose():
            self._start_task()

    async def prepare_rollback(self, command: EndRollout) -> None:
        """Enable the backends first, or the rollback would briefly leave their upstreams without any."""
        registry = self._store.registry
        after, reply = apply(registry, command)
        if reply.refusal is None:
            commands = plan_ends_of_rollout_drains(after, self._member, self._wall())
            await propose_commands(self._store, [replace(each, if_match=None) for each in commands])

    def on_registry_change(self, registry: Registry) -> None:
        """End the drains of rollouts that have ended."""
        if registry.rollouts is not self._seen:
            self._seen = registry.rollouts
            if self._plan():
                self._start_task()

    async def close(self) -> None:
        """Stop retrying."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    def _start_task(self) -> None:
        if self._task is None or self._task.done():
            self._task = asyncio.get_running_loop().create_task(self._retry())

    async def _retry(self) -> None:
        while not await self._propose():  # noqa: ASYNC110  # No event tells that a quorum has returned.
            await asyncio.sleep(RETRY_S)

    def _plan(self) -> list[PatchUpstream]:
        registry, at = self._store.registry, self._wall()
        commands = list(plan_ends_of_rollout_drains(registry, self._member, at))
        if registry.active_rollout and registry.active_rollout.id == self._applied:
            commands += plan_rollout_drains(registry, self._member, at)
        return commands

    async def _propose(self) -> bool:
        """Return whether nothing is left to try."""
        outcome = await propose_commands(self._store, self._plan())
        failed = [each for each in outcome.refused() if each["reason"] != "precondition-failed"]
        for each in failed:
            log.error("cannot change the deployed backends of %s: %s", each["upstream"], each["detail"])
        return bool(failed) or not self._plan()
