"""
Runs storage I/O in background threads, so that the event loop never blocks on the disk.

The writer thread handles requests in FIFO order with group commit: everything that queued up during
one sync is made durable by the next. A second thread writes the large snapshot files concurrently,
and only their marks go through the writer's queue.

Callbacks are scheduled on the event loop with `call_soon`. A disk error terminates the process
immediately, so that no pending write is acknowledged. A full disk is not an error: writes wait for
space and are not acknowledged until they succeed.
"""

import logging
import math
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import NoReturn

from lb.ipc.child_runtime import EXIT_DISK_FAILED
from lb.raft.messages import PersistRequest, Snapshot
from lb.storage.log_store import DiskFullError, LogStore, StorageFailedError
from lb.support.fast_dataclass import dataclass

log = logging.getLogger(__name__)

QUEUED_MAX = 4096  # Queued writes. The core's own limits are lower, so exceeding this is a bug.
SNAPSHOTS_QUEUED_MAX = 4
BATCH_MAX = 512  # Writes per frame.
BATCH_BYTES_MAX = 4 << 20
SPACE_CHECK_INTERVAL_S = 1.0  # Seconds between checks for free space on a full disk.
HUNG_AFTER_S = 5.0  # A write that takes longer means that the disk is hung.


def exit_process(error: BaseException) -> NoReturn:
    """
    Exit immediately, so that this process cannot acknowledge anything else.

    The exit status is `EXIT_DISK_FAILED` only for a disk failure, the one case in which the next
    process cannot trust the log.
    """
    sys.stderr.write(f"lb: {error}\n")
    sys.stderr.flush()
    os._exit(EXIT_DISK_FAILED if isinstance(error, StorageFailedError) else 1)


@dataclass(frozen=True, slots=True)
class SyncResult:
    """The writes that one sync made durable, and the time it took."""

    persists: tuple[PersistRequest, ...]
    seconds: float


Work = PersistRequest | Callable[[], None]


class StorageThread:
    """Connects an event loop to a `LogStore`, and takes exclusive ownership of the latter."""

    def __init__(
        self,
        storage: LogStore,
        call_soon: Callable[[Callable[[], None]], object],
        on_synced: Callable[[SyncResult], None],
        on_failed: Callable[[BaseException], None] = exit_process,
    ) -> None:
        self._storage = storage
        self._call_soon = call_soon  # The event loop's call_soon_threadsafe.
        self._on_synced = on_synced
        self._on_failed = on_failed  # Called in the failing thread, not on the event loop.
        self._queue: SimpleQueue[Work] = SimpleQueue()
        self._backlog: deque[Work] = deque()  # Dequeued but not yet done; at most `QUEUED_MAX`.
        # None stops the thread.
        self._snapshots: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._closing = self._ended = False
        self._write_started_at = math.inf  # Monotonic start time of the write in progress.
        self.waiting_for_space = False  # The disk is full and the reserve is used up.
        self._logged_problem = ""  # The disk problem that was last logged.
        self._writer = threading.Thread(
            target=self._run_and_report_failure, args=(self._write_loop,), name="storage"
        )
        self._snapshotter = threading.Thread(
            target=self._run_and_report_failure, args=(self._snapshot_loop,), name="snapshots"
        )

    def start(self) -> None:
        """Start both threads. Any fork must happen before this call."""
        self._writer.start()
        self._snapshotter.start()

    @property
    def full(self) -> bool:
        """Whether the disk is nearly full, in which case only proposals must be rejected."""
        return self._storage.full

    @property
    def is_idle(self) -> bool:
        """Whether no write is queued or in progress, and the disk has no known problem."""
        return self._write_started_at == math.inf and not (self.queued or self.full or self._logged_problem)

    @property
    def is_hung(self) -> bool:
        """Whether a write is hung, which can last for hours on a network file system."""
        return time.monotonic() > self._write_started_at + HUNG_AFTER_S

    def log_disk_state(self) -> None:
        """Log a message when the disk stops accepting writes, and when it recovers."""
        problem = f"has not responded for {HUNG_AFTER_S:.0f} s" if self.is_hung else ""
        problem = "is full" if self.waiting_for_space else problem
        if problem == self._logged_problem:
            return
        self._logged_problem = problem
        if problem:
            log.error(
                "the disk of instance.data_dir %s: this instance cannot apply changes until the disk "
                "recovers; traffic is still served with the last known backend list",
                problem,
            )
        else:
            log.warning("the disk of instance.data_dir accepts writes again")

    @property
    def queued(self) -> int:
        """The number of queued writes."""
        return self._queue.qsize() + len(self._backlog)

    def submit(self, persist: PersistRequest) -> None:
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
            has_space = self._write_snapshot_file(snapshot)
            self._call_soon(lambda: done(has_space))

        self._enqueue_snapshot(work)

    def save_snapshot(self, snapshot: Snapshot, done: Callable[[bool], None]) -> None:
        """
        Durably write a locally taken snapshot and mark it in the log.

        On a full disk it may use the reserve, because it frees more space than it takes. `done` is
        called as for `put_snapshot`.
        """

        def mark() -> None:
            has_space = self._storage.ensure_space_for((), snapshot.meta)
            if has_space:
                self._storage.record_snapshot_in_log(snapshot.meta)
            self._call_soon(lambda: done(has_space))

        def work() -> None:
            self._enqueue(mark if self._write_snapshot_file(snapshot) else last_resort)

        def last_resort() -> None:  # Runs in the writer thread, which owns the reserve.
            is_freed = self._storage.free_reserved_space_for_snapshot(snapshot)
            if is_freed and self._write_snapshot_file(snapshot):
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
        self._snapshotter.join()
        self._queue.put(self._stop_writer)  # The last item, since the snapshot thread has exited.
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

    def _run_and_report_failure(self, run: Callable[[], None]) -> None:
        try:
            run()
        except StorageFailedError as error:
            self._on_failed(error)
        except BaseException as error:  # A bug: stop acknowledging writes, and report it.
            self._on_failed(error)
            raise

    def _write_loop(self) -> None:
        while not self._ended:
            work = self._next_batch()
            self._write_started_at = time.monotonic()
            self._execute(work)
            self._write_started_at = math.inf

    def _stop_writer(self) -> None:
        self._ended = True

    def _execute(self, work: tuple[PersistRequest, ...] | Callable[[], None]) -> None:
        if callable(work):
            work()
        elif work and self._wait_for_space(work):
            started = time.monotonic()
            self._storage.write(work)
            synced = SyncResult(work, time.monotonic() - started)
            self._call_soon(lambda: self._on_synced(synced))
        self._storage.preallocate()

    def _wait_for_space(self, work: tuple[PersistRequest, ...]) -> bool:
        """
        Wait until the disk has space for these writes. Return False on shutdown.

        Queued work other than writes runs in the meantime, because snapshots and log compaction are
        what frees space.
        """
        while not self._storage.ensure_space_for(work):
            self._write_started_at, self.waiting_for_space = math.inf, True
            if self._ended:
                return False
            with suppress(Empty):
                # The call that ended this batch was put back, and it may be the one that frees
                # space.
                put_back = bool(self._backlog) and callable(self._backlog[0])
                other = self._dequeue() if put_back else self._queue.get(timeout=SPACE_CHECK_INTERVAL_S)
                if callable(other):
                    other()
                else:
                    self._backlog.append(other)
        self._write_started_at, self.waiting_for_space = time.monotonic(), False
        return True

    def _snapshot_loop(self) -> None:
        while (work := self._snapshots.get()) is not None:
            work()

    def _next_batch(self) -> tuple[PersistRequest, ...] | Callable[[], None]:
        """Return a batch of writes, a single call, or an empty batch on timeout."""
        try:
            work = self._dequeue(timeout=SPACE_CHECK_INTERVAL_S if self._storage.full else None)
        except Empty:
            return ()
        batch: list[PersistRequest] = []
        size = 0
        while isinstance(work, PersistRequest):
            size += sum(len(entry.data) for entry in work.entries)
            if batch and size > BATCH_BYTES_MAX:
                break
            batch.append(work)
            if len(batch) == BATCH_MAX or not self.queued:
                return tuple(batch)
            work = self._dequeue()
        if not batch:
            assert not isinstance(work, PersistRequest), (
                "internal error: a Raft log write was left out of its batch"
            )
            return work
        self._backlog.appendleft(work)
        return tuple(batch)

    def _dequeue(self, timeout: float | None = None) -> Work:
        return self._backlog.popleft() if self._backlog else self._queue.get(timeout=timeout)

    def _write_snapshot_file(self, snapshot: Snapshot) -> bool:
        try:
            self._storage.put_snapshot(snapshot)
        except DiskFullError:
            return False
        return True
