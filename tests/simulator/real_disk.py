"""
A member's disk that runs the real log and snapshot code on storage with lost and torn writes.

See `raft.fake_disk` for what survives a power cut. A crash during a write runs that write and cuts
the power before one of its system calls.
"""

import contextlib
import errno
import random
from collections.abc import Sequence

from lb.errors import StartError
from lb.raft.messages import ConfState, HardState, PersistRequest, SnapMeta, Snapshot
from lb.storage.log_store import DiskFullError, LogStore, PreallocSizes, StorageFailedError
from lb.storage.recovery import NoLogError
from lb.storage.wal import CorruptLog, LogIdentity
from raft.fake_disk import FakeDisk, PowerCut
from simulator.disks import Contents, DiskFailedError
from simulator.shadow import ViolationError
from simulator.stats import RunCounters

DIRECTORY = "/raft"
GROUP = bytes(range(16))
SIZES = PreallocSizes(segment=8 << 10, reserve=4 << 10)
CALLS_AT_A_WRITE = 4  # Usually a write and a sync; opening a segment takes more.


class RealDisk:
    """One machine's disk, and the code that uses it."""

    def __init__(self, number: int, conf: ConfState, rng: random.Random, tally: RunCounters) -> None:
        self.full = False
        self._identity = LogIdentity(GROUP, number)
        self._conf = conf
        self._rng = rng
        self._tally = tally
        self._files = FakeDisk(rng)
        self._storage: LogStore | None = None
        self._made = False
        self._failed = False  # Stays set even if later syncs succeed.

    def start(self) -> Contents:
        """Read the log, or create it on the first start."""
        assert self._storage is None
        if not self._made:
            self._made = True
            self._storage = LogStore.create(self._files, DIRECTORY, self._identity, self._conf, SIZES)
            nothing = Snapshot(SnapMeta(0, 0, self._conf), b"")
            return Contents(HardState(), nothing, 0, 0, ())
        try:
            self._storage, found = LogStore.open(self._files, DIRECTORY, SIZES)
        except (CorruptLog, NoLogError) as error:
            raise ViolationError("disks keep", f"{error}") from error
        except StartError as error:
            if not self._failed:
                raise
            raise DiskFailedError from error
        meta = SnapMeta(found.snapshot.index, found.snapshot.term, found.conf)
        snapshot = Snapshot(meta, found.data or b"")
        for note in found.notes:
            self._tally.fired["torn write cut off" if "torn" in note else "log repaired"] += 1
        return Contents(found.hard, snapshot, found.base_index, found.base_term, found.entries)

    def _open(self) -> LogStore:
        assert self._storage is not None, "used after a crash"
        return self._storage

    def write(self, persists: Sequence[PersistRequest]) -> None:
        """Write one frame and prepare the storage for the next ones."""
        if self._failed:
            raise ViolationError("a failed sync is the end", "written to after it")
        try:
            self._open().write(persists)
            self._open().preallocate()
        except StorageFailedError as error:
            raise DiskFailedError from error

    def put_snapshot(self, snapshot: Snapshot) -> None:
        """Write the file of a snapshot."""
        try:
            self._open().put_snapshot(snapshot)
        except StorageFailedError as error:
            raise DiskFailedError from error

    def save_snapshot(self, snapshot: Snapshot) -> None:
        """Write a snapshot's file and its mark."""
        try:
            self._open().save_snapshot(snapshot)
        except StorageFailedError as error:
            raise DiskFailedError from error

    def compact(self, index: int) -> None:
        """Release segments."""
        try:
            self._open().compact(index)
        except StorageFailedError as error:
            raise DiskFailedError from error

    def crash(self, persists: Sequence[PersistRequest], installs: Sequence[Snapshot]) -> None:
        """Cut the power during the pending write."""
        if persists and self._storage is not None:
            self._files.stop_before(self._rng.randrange(CALLS_AT_A_WRITE))
            try:
                with contextlib.suppress(StorageFailedError, DiskFullError):
                    for snapshot in installs:
                        self._storage.put_snapshot(snapshot)
                    self._storage.write(persists)
                    self._storage.preallocate()
            except PowerCut:
                self._tally.fired["write torn"] += 1
            else:
                self._tally.fired["write kept"] += 1
        self._storage = None
        self._files.power_cut()

    def fail_next(self) -> None:
        """Let the next sync fail, and those after it succeed, as Linux does."""
        self._files.fault = self._fail_once

    def _fail_once(self, call: str, path: str) -> int:
        if call != "sync":
            return 0
        self._files.fault = None
        self._failed = True
        return errno.EIO

    def set_full(self, full: bool) -> None:
        """Set the `full` flag. Writes that consensus requires still succeed."""
        self.full = full
