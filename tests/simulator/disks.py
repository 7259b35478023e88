"""
The interface of a member's disk, and a fast in-memory implementation. See also `real_disk`.

Data is durable when `write` returns. After a crash during a write, some of the data may have
survived without being acknowledged.
"""

import random
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from lb.raft.messages import ConfState, Entry, HardState, PersistRequest, SnapMeta, Snapshot
from simulator.stats import RunCounters


class DiskFailedError(Exception):
    """A sync failed. The member must exit and its disk is unusable."""


@dataclass(frozen=True, slots=True)
class Contents:
    """A member's state at startup. Entries follow `base`, which may precede the snapshot."""

    hard: HardState
    snapshot: Snapshot  # Its index is 0 if there is none.
    base: int
    base_term: int
    entries: tuple[Entry, ...]


class Disk(Protocol):
    """The storage that survives a member's crash."""

    full: bool

    def start(self) -> Contents:
        """Read everything, after the first start or a crash."""

    def write(self, persists: Sequence[PersistRequest]) -> None:
        """Make these batches durable atomically."""

    def put_snapshot(self, snapshot: Snapshot) -> None:
        """Durably store a snapshot from the leader. A later `write` refers to it."""

    def save_snapshot(self, snapshot: Snapshot) -> None:
        """Durably store a snapshot that this member took."""

    def compact(self, index: int) -> None:
        """Release entries up to an index."""

    def crash(self, persists: Sequence[PersistRequest], installs: Sequence[Snapshot]) -> None:
        """Simulate a machine crash while these are being written."""

    def fail_next(self) -> None:
        """Make the next sync fail."""

    def set_full(self, full: bool) -> None:
        """Mark the disk as full or not full."""


class PlainDisk:
    """An in-memory disk. A crash preserves a prefix of the batches being written."""

    def __init__(self, conf: ConfState, rng: random.Random, tally: RunCounters) -> None:
        self.full = False
        self._rng = rng
        self._tally = tally
        self._hard = HardState(0, 0, 0)
        self._snapshot = Snapshot(SnapMeta(0, 0, conf), b"")
        self._files: dict[SnapMeta, Snapshot] = {}  # Stored, but not yet referenced by a batch.
        self._base = (0, 0)
        self._entries: list[Entry] = []
        self._fails = False

    def start(self) -> Contents:
        """Return the stored state."""
        base, term = self._base
        return Contents(self._hard, self._snapshot, base, term, tuple(self._entries))

    def write(self, persists: Sequence[PersistRequest]) -> None:
        """Store the batches."""
        if self._fails:
            raise DiskFailedError
        for persist in persists:
            self._take(persist)

    def _take(self, persist: PersistRequest) -> None:
        meta = persist.snapshot
        if meta is not None:
            self._snapshot = self._files.pop(meta)
            if self._term(meta.index) != meta.term:
                self._base, self._entries = (meta.index, meta.term), []
        if persist.entries:
            keep = persist.entries[0].index - self._base[0] - 1
            assert 0 <= keep <= len(self._entries), "a gap in what is saved"
            del self._entries[keep:]
            self._entries += persist.entries
        if persist.hard is not None:
            self._hard = persist.hard

    def _term(self, index: int) -> int | None:
        position = index - self._base[0]
        if position == 0:
            return self._base[1]
        if 0 < position <= len(self._entries):
            return self._entries[position - 1].term
        return None

    def put_snapshot(self, snapshot: Snapshot) -> None:
        """Hold a snapshot until a batch refers to it."""
        if self._fails:
            raise DiskFailedError
        self._files[snapshot.meta] = snapshot

    def save_snapshot(self, snapshot: Snapshot) -> None:
        """Store a snapshot, unless a newer one has arrived from the leader."""
        if self._fails:
            raise DiskFailedError
        if snapshot.meta.index > self._snapshot.meta.index:
            self._snapshot = snapshot

    def compact(self, index: int) -> None:
        """Discard entries up to an index."""
        index = min(index, self._snapshot.meta.index)
        term = self._term(index)
        if term is None or index <= self._base[0]:
            return
        del self._entries[: index - self._base[0]]
        self._base = (index, term)

    def crash(self, persists: Sequence[PersistRequest], installs: Sequence[Snapshot]) -> None:
        """Keep a random prefix of the batches being written, possibly none or all."""
        surviving = self._rng.randrange(len(persists) + 1)
        if persists:
            self._tally.fired["write lost" if surviving < len(persists) else "write kept"] += 1
        self._files = {snapshot.meta: snapshot for snapshot in installs}
        for persist in persists[:surviving]:
            self._take(persist)
        self._files.clear()

    def fail_next(self) -> None:
        """Make all further writes fail."""
        self._fails = True

    def set_full(self, full: bool) -> None:
        """Set the `full` flag. Writes that consensus requires still succeed."""
        self.full = full
