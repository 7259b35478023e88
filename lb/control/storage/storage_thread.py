"""The threads that wait for the disk, so that the event loop never does.

One writes, first come first served. It takes all that has queued up while it was waiting and
makes it sure by one sync: many small promises cost as much as one. A second one writes the
files of snapshots, which are large, beside it; only their marks go through the queue.

The callbacks run where `call_soon` puts them, which is the event loop. An error of the disk
ends the process, here and at once: whoever still waits for an answer must not get one. Where the
disk is full that is no error: what finds no room waits for some, and nobody is told of it.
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

from lb.control.storage.storage import DiskFullError, Storage, StorageFailedError
from lb.ipc.child import EXIT_DISK_FAILED
from lb.raft.messages import Persist, Snapshot

log = logging.getLogger(__name__)

QUEUED_MAX = 4096  # Writes waiting. The core's own bounds are lower; more is a bug.
SNAPSHOTS_QUEUED_MAX = 4
GROUP_MAX = 512  # Writes in one frame.
GROUP_BYTES_MAX = 4 << 20
TEND_EVERY = 1.0  # Seconds between looks for room on a full disk.
SILENT_SECONDS = 5.0  # No disk that works takes as long for one write.


def end_process(error: BaseException) -> NoReturn:
    """
    End at once: nothing that runs in this process may promise anything any more.

    Only where the disk has failed is the log in doubt for whoever comes next.
    """
    sys.stderr.write(f"lb: {error}\n")
    sys.stderr.flush()
    os._exit(EXIT_DISK_FAILED if isinstance(error, StorageFailedError) else 1)


@dataclass(frozen=True, slots=True)
class Synced:
    """What one sync made sure, and how long the disk took for it."""

    persists: tuple[Persist, ...]
    seconds: float


Work = Persist | Callable[[], None]


class StorageThread:
    """Stands between an event loop and a `Storage`, which from now on is this thread's."""

    def __init__(
        self,
        storage: Storage,
        call_soon: Callable[[Callable[[], None]], object],
        on_synced: Callable[[Synced], None],
        on_failed: Callable[[BaseException], None] = end_process,
    ) -> None:
        self._storage = storage
        self._call_soon = call_soon  # A loop's call_soon_threadsafe.
        self._on_synced = on_synced
        self._on_failed = on_failed  # Called in the thread that failed, not in the loop.
        self._queue: SimpleQueue[Work] = SimpleQueue()
        self._left: deque[Work] = deque()  # Taken from it, and not done; at most `QUEUED_MAX`.
        self._snapshots: SimpleQueue[Callable[[], None] | None] = SimpleQueue()  # None: no more.
        self._closing = self._ended = False
        self._began = math.inf  # When the write that is under way did.
        self.waits_for_room = False  # On a disk that is full, with the reserve gone.
        self._told = ""  # What the log last said of the disk.
        self._writer = threading.Thread(target=self._guarded, args=(self._write,), name="storage")
        self._copier = threading.Thread(target=self._guarded, args=(self._copy,), name="snapshots")

    def start(self) -> None:
        """Start both threads. Whatever forks must do so before."""
        self._writer.start()
        self._copier.start()

    @property
    def full(self) -> bool:
        """The disk is nearly full: refuse proposals, go on with everything else."""
        return self._storage.full

    @property
    def silent(self) -> bool:
        """The disk has not come back from a write: it hangs, as one of a network may for hours."""
        return time.monotonic() > self._began + SILENT_SECONDS

    def watch(self) -> None:
        """Tell the log when the disk takes nothing any more, and when it does again."""
        why = f"has not responded for {SILENT_SECONDS:.0f} s" if self.silent else ""
        why = "is full" if self.waits_for_room else why
        if why == self._told:
            return
        self._told = why
        if why:
            log.error(
                "the disk of node.data_dir %s: this instance cannot apply changes until the disk "
                "recovers; traffic is still served with the last known registry",
                why,
            )
        else:
            log.warning("the disk of node.data_dir accepts writes again")

    @property
    def queued(self) -> int:
        """How many writes wait."""
        return self._queue.qsize() + len(self._left)

    def submit(self, persist: Persist) -> None:
        """Have this made sure after all that was submitted before; `on_synced` tells."""
        self._check_open()
        self._enqueue(persist)

    def compact(self, index: int) -> None:
        """Have the log up to `index` released, when what was submitted before is sure."""
        self._check_open()
        self._enqueue(lambda: self._storage.compact(index))

    def put_snapshot(self, snapshot: Snapshot, done: Callable[[bool], None]) -> None:
        """
        Have the file of a snapshot that was sent made sure, to be named by a `submit` later.

        `done` is told True, or False if the disk has no room for it.
        """

        def work() -> None:
            room = self._put_file(snapshot)
            self._call_soon(lambda: done(room))

        self._enqueue_snapshot(work)

    def save_snapshot(self, snapshot: Snapshot, done: Callable[[bool], None]) -> None:
        """
        Have a snapshot of our own made sure and marked in the log; `done` as above.

        On a full disk it gets the reserve: it frees more room than it takes.
        """

        def mark() -> None:
            room = self._storage.has_room_for((), snapshot.meta)
            if room:
                self._storage.mark_snapshot(snapshot.meta)
            self._call_soon(lambda: done(room))

        def work() -> None:
            self._enqueue(mark if self._put_file(snapshot) else last_resort)

        def last_resort() -> None:  # In the thread that writes: the reserve is its own.
            if self._storage.make_room_for(snapshot) and self._put_file(snapshot):
                mark()
            else:
                self._call_soon(lambda: done(False))

        self._enqueue_snapshot(work)

    def close(self) -> None:
        """
        Finish all that was submitted, end the threads, and let go of the files. Blocks.

        What finds no room on the disk is left out: nobody was told of it.
        """
        self._closing = True
        self._snapshots.put(None)
        self._copier.join()
        self._queue.put(self._end)  # Nothing follows: no snapshot is under way any more.
        self._writer.join()
        self._storage.close()

    def _check_open(self) -> None:
        if self._storage.failed is not None:
            raise self._storage.failed
        assert not self._closing, "nothing is submitted after close"

    def _enqueue(self, work: Work) -> None:
        assert self.queued < QUEUED_MAX, "the core bounds what it hands out"
        self._queue.put(work)

    def _enqueue_snapshot(self, work: Callable[[], None]) -> None:
        self._check_open()
        assert self._snapshots.qsize() < SNAPSHOTS_QUEUED_MAX, "one snapshot at a time"
        self._snapshots.put(work)

    # --- In the threads -----------------------------------------------------------------------

    def _guarded(self, run: Callable[[], None]) -> None:
        try:
            run()
        except StorageFailedError as error:
            self._on_failed(error)
        except BaseException as error:  # A bug: no answer may leave, and it must be seen.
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
        Return once the disk has room for these; False: we are to end.

        What comes meanwhile and is no write goes first: a snapshot, and the end of the log that it
        stands for, are what makes room.
        """
        while not self._storage.has_room_for(work):
            self._began, self.waits_for_room = math.inf, True
            if self._ended:
                return False
            with suppress(Empty):
                # What ended the group that waits was put back, and may be what makes room.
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
        """Take what can be done in one go: a group of writes, one call, or, at times, nothing."""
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
            assert not isinstance(work, Persist), "the first write is of any size"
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
