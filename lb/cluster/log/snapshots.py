"""
Snapshots and log compaction for the embedded log (Raft paper, section 7).

Snapshots are triggered by entry count and by size, which limits the log on disk and in memory. If
the disk is full, a snapshot is taken immediately and the log is compacted as far as possible.
"""

import asyncio
import logging
import math
from collections.abc import Callable
from functools import partial

from lb.cluster.log.state_machine import StateMachine, encode_state
from lb.raft.log import MemoryLog
from lb.raft.messages import Entry, SnapMeta, Snapshot
from lb.raft.node import Node
from lb.registry.state import Registry
from lb.storage.storage_thread import StorageThread

log = logging.getLogger(__name__)

SNAPSHOT_ENTRIES = 10_000  # Take a snapshot after this many applied entries.
SNAPSHOT_BYTES = 4 << 20  # Or after this many bytes, or the last snapshot's size if larger.
TRAILING_ENTRIES = 5_000  # Entries retained before a snapshot, so that slow followers catch up.
TRAILING_BYTES = 2 << 20  # Size limit of those retained entries.
DISK_FULL_RETRY_S = 30.0  # Seconds before retrying a snapshot that ran out of disk space.
FREE_SPACE_INTERVAL_S = 5.0  # Seconds between attempts to free space on a full disk.


class Snapshotter:
    """Takes a member's snapshots. `run_on_core` runs work on the core unless the member stopped."""

    def __init__(
        self,
        node: Node,
        machine: StateMachine,
        entries: MemoryLog,
        disk: StorageThread,
        run_on_core: Callable[[Callable[[], None]], None],
    ) -> None:
        self._node = node
        self._machine = machine
        self._log = entries
        self._disk = disk
        self._run_on_core = run_on_core
        self._loop = asyncio.get_running_loop()
        self._entries_since = self._bytes_since = 0
        self._freed_at = -math.inf
        self.task: asyncio.Task[None] | None = None  # The snapshot in progress, if any.

    def reset_counters(self) -> None:
        """Reset the counters after a snapshot is taken or installed."""
        self._entries_since = self._bytes_since = 0

    def count_entry(self, entry: Entry) -> None:
        """Count an applied entry towards the next snapshot."""
        self._entries_since += 1
        self._bytes_since += entry.size

    def take_if_due(self) -> None:
        """Take a snapshot if one is due. The size threshold grows with the size of the state."""
        threshold = max(SNAPSHOT_BYTES, len(self._log.snapshot_data()))
        if self._entries_since >= SNAPSHOT_ENTRIES or self._bytes_since >= threshold:
            self._take_snapshot()

    def free_disk_space(self) -> None:
        """Free space on a full disk by compacting as much of the log as possible."""
        now = self._loop.time()
        if now < self._freed_at + FREE_SPACE_INTERVAL_S:
            return
        self._freed_at = now
        if self._node.applied_index > self._log.snapshot_meta().index:
            self._take_snapshot()
        elif self._log.first <= self._log.snapshot_meta().index:
            self._run_on_core(partial(self._compact, keep_trailing=False))

    def _take_snapshot(self) -> None:
        if self.task is not None:
            return
        self.reset_counters()
        index = self._node.applied_index
        meta = SnapMeta(index, self._log.term(index), self._node.conf_at(index))
        # Capture the registry now, while it corresponds to `index`.
        work = self._write(meta, self._machine.registry, keep_trailing=not self._disk.full)
        self.task = self._loop.create_task(work)
        self.task.add_done_callback(self._on_write_done)

    async def _write(self, meta: SnapMeta, registry: Registry, *, keep_trailing: bool) -> None:
        # The registry is immutable, so another thread can safely read it.
        snapshot = Snapshot(meta, await asyncio.to_thread(encode_state, registry))
        written: asyncio.Future[bool] = self._loop.create_future()

        def done(has_space: bool) -> None:
            if not written.done():  # Shutdown may have cancelled the future.
                written.set_result(has_space)

        self._disk.save_snapshot(snapshot, done)
        if not await written:
            log.error("not enough disk space for a snapshot of the registry: free disk space")
            await asyncio.sleep(DISK_FULL_RETRY_S)
            self._entries_since += SNAPSHOT_ENTRIES  # Retry at the next applied entry.
        elif meta.index > self._log.snapshot_meta().index:
            self._log.put_snapshot(snapshot)
            self._run_on_core(partial(self._compact, keep_trailing=keep_trailing))

    def _on_write_done(self, task: asyncio.Task[None]) -> None:
        self.task = None
        if not task.cancelled() and (error := task.exception()) is not None:
            self._loop.call_exception_handler(
                {"message": "a snapshot of the registry failed; this is a bug", "exception": error}
            )

    def _compact(self, *, keep_trailing: bool) -> None:
        """
        Discard the entries that the snapshot covers. `keep_trailing` retains some for slow
        followers.
        """
        index = self._log.snapshot_meta().index
        if keep_trailing:
            index = self._log.retained_tail_start(index, TRAILING_ENTRIES, TRAILING_BYTES)
        index = self._node.prepare_safe_compaction_index(index)
        self._log.compact(index)
        self._disk.compact(index)
