"""
Keeps a new member out of service until it runs the active rollout.

Its own file may lack the rollout's logins and denials. An empty file in the data directory marks the member
as new, so that a crash, a restart or an upgrade does not end the wait.
"""

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Final

from lb.cluster.member import ClusterMember
from lb.control.reload.active_config import ActiveConfig
from lb.errors import error_reason
from lb.storage.atomic_file import AtomicFileIo, NotDurableError
from lb.support.waiters import Waiters

log = logging.getLogger(__name__)

MARKER_FILE: Final = "new-member"


class NewMember:
    """A member is new until it has joined, and runs what the cluster has decided."""

    def __init__(self, member: ClusterMember, active: Callable[[], ActiveConfig]) -> None:
        self._member = member
        self._active = active
        self._marker = Path(active().loaded.config.instance.data_dir, MARKER_FILE)
        self._is_new = False
        self._changes = Waiters()

    @property
    def awaits_rollout(self) -> bool:
        """Whether this member must refuse all traffic. Any thread may read this."""
        return self._is_new and not self._runs_active_rollout()

    async def open(self) -> None:
        """Find out whether this member is new. Call this before it contacts its cluster."""
        if self._active().loaded.config.cluster is None:
            return
        is_marked = await asyncio.to_thread(self._marker.exists)
        self._is_new = is_marked or not self._member.registry.members
        if self._is_new and not is_marked:
            await self._change_marker(lambda: AtomicFileIo().replace(self._marker, b""))

    def on_change(self, *_: object) -> None:
        """Note a change of the registry or the config."""
        self._changes.notify()

    async def run(self, publish: Callable[[], None]) -> None:
        """Call `publish` whenever `awaits_rollout` changes, and return once this member is no longer new."""
        while self._is_new:
            await self._changes.wait_until(lambda: self.awaits_rollout or self._has_joined(), None)
            if self.awaits_rollout:
                log.info("this new member refuses requests until it has applied the active rollout")
                publish()
                await self._changes.wait_until(self._runs_active_rollout, None)
            else:
                self._is_new = False
                await self._change_marker(lambda: AtomicFileIo().remove(self._marker))
            publish()

    def _runs_active_rollout(self) -> bool:
        decided, own = self._member.registry.active_rollout, self._active().loaded.rollout
        return decided is None or (own is not None and own.id == decided.id)

    def _has_joined(self) -> bool:
        # The entry that adds this member follows every rollout that was decided before it started.
        return self._member.own_id in self._member.registry.members

    async def _change_marker(self, change: Callable[[], None]) -> None:
        try:
            await asyncio.to_thread(change)
        except (OSError, NotDurableError) as error:
            log.warning("cannot update %s: %s; check the disk", self._marker, error_reason(error))
