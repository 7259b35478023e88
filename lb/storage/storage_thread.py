"""
Runs storage I/O in background threads, so that the event loop never blocks on the disk.

The writer thread handles requests in FIFO order with group commit: everything that queued up during
one sync is made durable by the next. A second thread writes the large snapshot files concurrently,
and only their marks go through the writer's queue.

Callbacks are scheduled on the event loop with `call_soon`. A disk error terminates the process
immediately, so that no pending write is acknowledged. A full disk is not an error: writes wait for
space and are not acknowledged until they succeed.
"""

from __future__ import annotations

import logging
import math
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from queue import Empty, SimpleQueue
from typing import NoReturn

from lb.ipc.child import EXIT_DISK_FAILED
from lb.raft.messages import Persist, Snapshot
from lb.storage.log_store import DiskFullError, Storage, StorageFailedError

log = logging.getLogger(__name__)

QUEUED_MAX = 4096  # Queued writes. The core's own limits are lower, so exceeding this is a bug.
SNAPSHOTS_QUEUED_MAX = 4
GROUP_MAX = 512  # Writes per frame.
GROUP_BYTES_MAX = 4 << 20
TEND_EVERY = 1.0  # Seconds between checks for free space on a full disk.
SILENT_SECONDS = 5.0  # A write that takes longer means that the disk is hung.


def end_process(error: BaseException) -> NoReturn:
    """
    Exit immediately, so that this process cannot acknowledge anything else.

    The exit status is `EXIT_DISK_FAILED` only for a disk failure, the one case in which the next
    process cannot trust the log.
    """
    sys.stderr.write(f"lb: {error}\n")
    sys.stderr.flush()
    os._exit(EXIT_DISK_FAILED if isinstance(error, StorageFailedError) else 1)


@dataclass(frozen=True, slots=True)
class Synced:
    """The writes that one sync made durable, and the time it took."""

    persists: tuple[Persist, ...]
    seconds: float


Work = Persist | Callable[[], None]


class StorageThread:
    """Connects an event loop to a `Storage`, and takes exclusive ownership of the latter."""

    def __init__(
        self,
        storage: Storage,
        call_soon: Callable[[Callable[[], None]], object],
        on_synced: Callable[[Synced], None],
        on_failed: Callable[[BaseException], None] = end_process,
    ) -> None:
        self._storage = storage
        self._call_soon = call_soon  # The event loop's call_soon_threadsafe.
        self._on_synced = on_synced
        self._on_failed = on_failed  # Called in the failing thread, not on the event loop.
        self._queue: SimpleQueue[Work] = SimpleQueue()
        self._left: deque[Work] = deque()  # Dequeued but not yet done; at most `QUEUED_MAX`.
        # None stops the thread.
        self._snapshots: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._closing = self._ended = False
        self._began = math.inf  # Monotonic start time of the write in progress.
        self.waits_for_room = False  # The disk is full and the reserve is used up.
        self._told = ""  # The disk problem that was last logged.
        self._writer = threading.Thread(target=self._guarded, args=(self._write,), name="storage")
        self._copier = threading.Thread(target=self._guarded, args=(self._copy,), name="snapshots")

    def start(self) -> None:
        """Start both threads. Any fork must happen before this call."""
        self._writer.start()
        self._copier.start()

    @property
    def full(self) -> bool:
        """Whether the disk is nearly full, in which case only proposals must be rejected."""
        return self._storage.full

    @property
    def silent(self) -> bool:
        """Whether a write is hung, which can last for hours on a network file system."""
        return time.monotonic() > self._began + SILENT_SECONDS

    def watch(self) -> None:
        """Log a message when the disk stops accepting writes, and when it recovers."""
        why = f"has not responded for {SILENT_SECONDS:.0f} s" if self.silent else ""
        why = "is full" if self.waits_for_room else why
        if why == self._told:
            return
        self._told = why
        if why:
            log.error(
                "the disk of node.data_dir %s: this instance cannot apply changes until the disk "
                "recovers; traffic is still served with the last known backend list",
                why,
            )
        else:
            log.warning("the disk of node.data_dir accepts writes again")

    @property
    def queued(self) -> int:
        """The number of queued writes."""
        return self._queue.qsize() + len(self._left)

    def submit(self, persist: Persist) -> None:
        """Queue a write after all earlier ones. `on_synced` is called once it is durable."""
        self._check_open()
        self._enqueue(persist)

    def compact(self, index: int) -> None:
        """Queue compaction of the log up to `index`, to run after all earlier writes."""
        self._check_open()
        self._enqueue(lambda: self._storage.compact(index))

    def put_snapshot(self, snapshot: Snapshot, done: Callable[[bool], None]) -> None:
        """
        Durably write a snapshot received from the leader. A later `submit` refers to it.

        `done` is called with True on success, or False if the disk has no space.
        """

        def work() -> None:
            room = self._put_file(snapshot)
            self._call_soon(lambda: done(room))

        self._enqueue_snapshot(work)

    def save_snapshot(self, snapshot: Snapshot, done: Callable[[bool], None]) -> None:
        """
        Durably write a locally taken snapshot and mark it in the log.

        On a full disk it may use the reserve, because it frees more space than it takes. `done` is
        called as for `put_snapshot`.
        """

        def mark() -> None:
            room = self._storage.has_room_for((), snapshot.meta)
            if room:
                self._storage.mark_snapshot(snapshot.meta)
            self._call_soon(lambda: done(room))

        def work() -> None:
            self._enqueue(mark if self._put_file(snapshot) else last_resort)

        def last_resort() -> None:  # Runs in the writer thread, which owns the reserve.
            if self._storage.make_room_for(snapshot) and self._put_file(snapshot):
                mark()
            else:
                self._call_soon(lambda: done(False))

        self._enqueue_snapshot(work)

    def close(self) -> None:
        """
        Block until all submitted work is done, then stop the threads and close the files.

        Writes for which there is no space are discarded; they were never acknowledged.
        """
        self._closing = True
        self._snapshots.put(None)
        self._copier.join()
        self._queue.put(self._end)  # The last item, since the snapshot thread has exited.
        self._writer.join()
        self._storage.close()

    def _check_open(self) -> None:
        if self._storage.failed is not None:
            raise self._storage.failed
        assert not self._closing, "internal error: write to a closed Raft log"

    def _enqueue(self, work: Work) -> None:
        assert self.queued < QUEUED_MAX, "internal error: too many Raft log writes are pending"
        self._queue.put(work)

    def _enqueue_snapshot(self, work: Callable[[], None]) -> None:
        self._check_open()
        assert self._snapshots.qsize() < SNAPSHOTS_QUEUED_MAX, (
            "internal error: too many Raft snapshots are queued"
        )
        self._snapshots.put(work)

    # --- Background threads -------------------------------------------------------------------

    def _guarded(self, run: Callable[[], None]) -> None:
        try:
            run()
        except StorageFailedError as error:
            self._on_failed(error)
        except BaseException as error:  # A bug: stop acknowledging writes, and report it.
            self._on_failed(error)
            raise

    def _write(self) -> None:
        while not self._ended:
            work = self._next()
            self._began = time.monotonic()
            self._carry_out(work)
            self._began = math.inf

    def _end(self) -> None:
        self._ended = True

    def _carry_out(self, work: tuple[Persist, ...] | Callable[[], None]) -> None:
        if callable(work):
            work()
        elif work and self._finds_room(work):
            started = time.monotonic()
            self._storage.write(work)
            self._tell(Synced(work, time.monotonic() - started))
        self._storage.tend()

    def _finds_room(self, work: tuple[Persist, ...]) -> bool:
        """
        Wait until the disk has space for these writes. Return False on shutdown.

        Queued work other than writes runs in the meantime, because snapshots and log compaction are
        what frees space.
        """
        while not self._storage.has_room_for(work):
            self._began, self.waits_for_room = math.inf, True
            if self._ended:
                return False
            with suppress(Empty):
                # The call that ended this batch was put back, and it may be the one that frees
                # space.
                put_back = bool(self._left) and callable(self._left[0])
                other = self._take() if put_back else self._queue.get(timeout=TEND_EVERY)
                if callable(other):
                    other()
                else:
                    self._left.append(other)
        self._began, self.waits_for_room = time.monotonic(), False
        return True

    def _copy(self) -> None:
        while (work := self._snapshots.get()) is not None:
            work()

    def _next(self) -> tuple[Persist, ...] | Callable[[], None]:
        """Return a batch of writes, a single call, or an empty batch on timeout."""
        try:
            work = self._take(timeout=TEND_EVERY if self._storage.full else None)
        except Empty:
            return ()
        group: list[Persist] = []
        size = 0
        while isinstance(work, Persist):
            size += sum(len(entry.data) for entry in work.entries)
            if group and size > GROUP_BYTES_MAX:
                break
            group.append(work)
            if len(group) == GROUP_MAX or not self.queued:
                return tuple(group)
            work = self._take()
        if not group:
            assert not isinstance(work, Persist), (
                "internal error: a Raft log write was left out of its batch"
            )
            return work
        self._left.appendleft(work)
        return tuple(group)

    def _take(self, timeout: float | None = None) -> Work:
        return self._left.popleft() if self._left else self._queue.get(timeout=timeout)

    def _tell(self, synced: Synced) -> None:
        self._call_soon(lambda: self._on_synced(synced))

    def _put_file(self, snapshot: Snapshot) -> bool:
        try:
            self._storage.put_snapshot(snapshot)
        except DiskFullError:
            return False
        return True
