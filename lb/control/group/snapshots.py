"""A member's snapshots of its own state: when one is taken, and what of the log goes with it.

By count and by size, so that the log is bounded in both, on the disk and in memory. On a disk
that is full one is taken at once, and stands for all of the log that it can.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from functools import partial

from lb.control.group.state_machine import StateMachine, encode_state
from lb.control.storage.storage_thread import StorageThread
from lb.raft.log import MemoryLog
from lb.raft.messages import Entry, SnapMeta, Snapshot
from lb.raft.node import Node
from lb.registry import Registry

log = logging.getLogger(__name__)

SNAPSHOT_ENTRIES = 10_000  # Applied since the last snapshot; then there is another.
SNAPSHOT_BYTES = 4 << 20  # The same, of entries' data, or as much as the last snapshot has.
TRAILING_ENTRIES = 5_000  # Kept behind a snapshot, for members that lag a little,
TRAILING_BYTES = 2 << 20  # as far as they have no more than this.
NO_ROOM_AGAIN = 30.0  # Seconds until a snapshot that found no room is tried again.
RELIEF_EVERY = 5.0  # Seconds between two tries to make room on a full disk.


class Snapshots:
    """Those of one member. `carry_out` has its core do something, unless the member has stopped."""

    def __init__(
        self,
        node: Node,
        machine: StateMachine,
        entries: MemoryLog,
        disk: StorageThread,
        carry_out: Callable[[Callable[[], None]], None],
    ) -> None:
        self._node = node
        self._machine = machine
        self._log = entries
        self._disk = disk
        self._carry_out = carry_out
        self._loop = asyncio.get_running_loop()
        self._entries_since = self._bytes_since = 0
        self._relieved_at = -math.inf
        self.task: asyncio.Task[None] | None = None  # While one is being taken.

    def restart(self) -> None:
        """The state came whole, from another's snapshot."""
        self._entries_since = self._bytes_since = 0

    def count(self, entry: Entry) -> None:
        """An entry was applied."""
        self._entries_since += 1
        self._bytes_since += entry.size

    def take_if_due(self) -> None:
        """Take one if enough has come together; a large state is not written for little."""
        worth = max(SNAPSHOT_BYTES, len(self._log.snapshot_data()))
        if self._entries_since >= SNAPSHOT_ENTRIES or self._bytes_since >= worth:
            self._take()

    def relieve(self) -> None:
        """Have a snapshot stand for all of the log that it can: the disk is full."""
        now = self._loop.time()
        if now < self._relieved_at + RELIEF_EVERY:
            return
        self._relieved_at = now
        if self._node.applied_index > self._log.snapshot_meta().index:
            self._take()
        elif self._log.first <= self._log.snapshot_meta().index:
            self._carry_out(partial(self._compact, keep=False))

    def _take(self) -> None:
        if self.task is not None:
            return
        self.restart()
        index = self._node.applied_index
        meta = SnapMeta(index, self._log.term(index), self._node.conf_at(index))
        # The registry as it is now, at that index.
        work = self._write(meta, self._machine.registry, keep=not self._disk.full)
        self.task = self._loop.create_task(work)
        self.task.add_done_callback(self._wrote)

    async def _write(self, meta: SnapMeta, registry: Registry, *, keep: bool) -> None:
        # The registry never changes in place, so it may be read beside everything else.
        snapshot = Snapshot(meta, await asyncio.to_thread(encode_state, registry))
        written: asyncio.Future[bool] = self._loop.create_future()

        def done(room: bool) -> None:
            if not written.done():  # We may be closing.
                written.set_result(room)

        self._disk.save_snapshot(snapshot, done)
        if not await written:
            log.error("not enough disk space for a snapshot of the cluster state: free disk space")
            await asyncio.sleep(NO_ROOM_AGAIN)
            self._entries_since += SNAPSHOT_ENTRIES  # The next entry brings the next try.
        elif meta.index > self._log.snapshot_meta().index:
            self._log.put_snapshot(snapshot)
            self._carry_out(partial(self._compact, keep=keep))

    def _wrote(self, task: asyncio.Task[None]) -> None:
        self.task = None
        if not task.cancelled() and (error := task.exception()) is not None:
            self._loop.call_exception_handler(
                {"message": "a snapshot failed; this is a bug", "exception": error}
            )

    def _compact(self, *, keep: bool) -> None:
        """Forget what a snapshot stands for; `keep` a little, for members that lag."""
        index = self._log.snapshot_meta().index
        if keep:
            index = self._log.before(index, TRAILING_ENTRIES, TRAILING_BYTES)
        index = self._node.compact(index)
        self._log.compact(index)
        self._disk.compact(index)
