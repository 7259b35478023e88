"""
The replicated log: the durable entries plus an unstable tail that is not yet on disk.

The driver exposes the durable part as a `LogView`, such as `MemoryLog`. `Log` adds the tail and is
the interface that the rest of the core uses.
"""

from collections.abc import Iterable, Sequence
from typing import Protocol

from lb.raft.messages import Entry, PersistRequest, SnapMeta, Snapshot


class Compacted(LookupError):  # noqa: N818  # Describes a state of the log, not a fault.
    """The entry has been compacted into a snapshot."""


class Unavailable(LookupError):  # noqa: N818
    """The index is beyond the end of the log."""


class LogView(Protocol):
    """The durable log: entries `first` to `last`, and a snapshot that covers earlier ones."""

    @property
    def first(self) -> int:
        """The index of the first entry, or `last + 1` if the log is empty."""

    @property
    def last(self) -> int:
        """The index of the last entry, or `first - 1` if the log is empty."""

    def term(self, index: int) -> int:
        """Return the term of an entry. Also valid for `first - 1`, the last compacted entry."""

    def entries(self, lo: int, hi: int, max_bytes: int) -> Sequence[Entry]:
        """Return the entries in [lo, hi) that fit in `max_bytes`, but at least one."""

    def snapshot_meta(self) -> SnapMeta:
        """Return the metadata of the latest snapshot. Its index is 0 if there is none."""

    def snapshot_data(self) -> bytes:
        """Return the serialised state of the latest snapshot."""


class Log:
    """
    The complete log: the durable view overlaid with the unstable tail.

    Any entries that the view holds at or after the start of the tail are superseded, even if they
    have not yet been overwritten on disk.
    """

    __slots__ = ("_submitted_index", "_tail", "_tail_first", "_view", "pending_snapshot")

    def __init__(self, view: LogView) -> None:
        self._view = view
        self._tail: list[Entry] = []
        self._tail_first = view.last + 1
        self._submitted_index = view.last  # The last index handed to the driver for persisting.
        self.pending_snapshot: Snapshot | None = None  # Received, but not yet durable.

    # --- Queries ------------------------------------------------------------------------------

    @property
    def first(self) -> int:
        """The index of the first entry that has not been compacted."""
        return self.pending_snapshot.meta.index + 1 if self.pending_snapshot else self._view.first

    @property
    def last(self) -> int:
        """The index of the last entry."""
        return self._tail_first + len(self._tail) - 1

    @property
    def last_term(self) -> int:
        return self._tail[-1].term if self._tail else self.term(self._tail_first - 1)

    @property
    def stable(self) -> int:
        """The last durable index, or 0 while a received snapshot is being persisted."""
        return 0 if self.pending_snapshot else self._tail_first - 1

    @property
    def snapshot(self) -> Snapshot:
        """The latest durable snapshot."""
        return Snapshot(self._view.snapshot_meta(), self._view.snapshot_data())

    @property
    def snapshot_index(self) -> int:
        """The last index that the latest durable snapshot covers."""
        return self._view.snapshot_meta().index

    def term(self, index: int) -> int:
        """
        Return the term of an entry. Raise `Compacted` or `Unavailable` if it is not in the log.
        """
        offset = index - self._tail_first
        if offset >= len(self._tail):
            raise Unavailable(f"internal error: Raft log entry {index} does not exist yet")
        if offset >= 0:
            return self._tail[offset].term
        if self.pending_snapshot is None:
            return self._view.term(index)
        if index == self.pending_snapshot.meta.index:
            return self.pending_snapshot.meta.term
        raise Compacted(f"Raft log entry {index} is no longer available: old entries were compacted")

    def matches(self, index: int, term: int) -> bool:
        """Whether the log has this entry. If so, all earlier ones match too (Log Matching)."""
        try:
            return self.term(index) == term
        except LookupError:
            return False

    def conflicts_with(self, index: int, term: int) -> bool:
        """Whether the log has a different term at `index`, as far as compaction lets us tell."""
        try:
            return self.term(index) != term
        except Compacted:
            return term > self.term(self.first - 1)  # Terms never decrease along a log.

    def is_up_to_date(self, index: int, term: int) -> bool:
        """
        Whether a log that ends at this entry is at least as up-to-date as ours (section 5.4.1).
        """
        return (term, index) >= (self.last_term, self.last)

    def entries(self, lo: int, hi: int, max_bytes: int) -> Sequence[Entry]:
        """Return the entries in [lo, hi) that fit in `max_bytes`, but at least one."""
        offset = lo - self._tail_first
        if offset >= 0:
            return entries_within_byte_limit(self._tail[offset : hi - self._tail_first], max_bytes)
        if self.pending_snapshot is not None:
            raise Compacted(f"Raft log entry {lo} is no longer available: old entries were compacted")
        durable = self._view.entries(lo, min(hi, self._tail_first), max_bytes)
        if lo + len(durable) < self._tail_first or hi <= self._tail_first:
            return durable
        return entries_within_byte_limit((*durable, *self._tail[: hi - self._tail_first]), max_bytes)

    def find_conflict_by_term(self, index: int, term: int) -> tuple[int, int]:
        """
        Return (index, term) of the last entry up to `index` whose term is at most `term`.

        Two logs cannot match where their terms differ, so backtracking can skip a whole term in one
        step. The returned term is 0 if the search reached compacted entries.
        """
        index = min(index, self.last)
        try:
            while (found_term := self.term(index)) > term:
                index -= 1
        except Compacted:
            return index, 0
        return index, found_term

    # --- Mutations ----------------------------------------------------------------------------

    def append(self, entries: Iterable[Entry]) -> None:
        for entry in entries:
            assert entry.index == self.last + 1, "internal error: the Raft log has a gap"
            self._tail.append(entry)

    def truncate_from(self, index: int) -> None:
        """Truncate the log, removing `index` and all later entries."""
        assert self.first <= index <= self.last
        if index >= self._tail_first:
            del self._tail[index - self._tail_first :]
        else:
            self._tail.clear()
            self._tail_first = index
        self._submitted_index = min(self._submitted_index, index - 1)

    def restore(self, snapshot: Snapshot) -> None:
        """Replace the whole log with a snapshot."""
        assert self.pending_snapshot is None, "internal error: already restoring a Raft snapshot"
        self.pending_snapshot = snapshot
        self._tail.clear()
        self._tail_first = snapshot.meta.index + 1
        self._submitted_index = snapshot.meta.index

    # --- Persistence --------------------------------------------------------------------------

    @property
    def has_entries_to_persist(self) -> bool:
        """Whether any entries have yet to be handed to the driver for persisting."""
        return self._submitted_index < self.last

    def take_entries_to_persist(self) -> tuple[Entry, ...]:
        """Return the entries to persist. Each entry is returned only once."""
        entries = tuple(self._tail[self._submitted_index + 1 - self._tail_first :])
        self._submitted_index = self.last
        return entries

    def stable_to(self, index: int, term: int) -> None:
        """
        Mark entries up to `index` as durable. That entry must be in both the log and the view.
        """
        assert self.pending_snapshot is None
        assert self.term(index) == term == self._view.term(index)
        if index >= self._tail_first:
            del self._tail[: index + 1 - self._tail_first]
            self._tail_first = index + 1

    def finish_restore(self) -> None:
        """Record that the snapshot passed to `restore` is now durable and visible in the view."""
        assert self.pending_snapshot is not None
        assert self._view.snapshot_meta() == self.pending_snapshot.meta
        self.pending_snapshot = None


class MemoryLog:
    """An in-memory `LogView`. The driver keeps it identical to the log on disk."""

    def __init__(
        self,
        entries: Iterable[Entry] = (),
        snapshot: Snapshot | None = None,
        base: tuple[int, int] | None = None,
    ) -> None:
        """Initialise from recovered state. `base` is the (index, term) that precedes `entries`."""
        self._snapshot = snapshot or Snapshot(SnapMeta(), b"")
        meta = self._snapshot.meta
        self._base_index, self._base_term = base or (meta.index, meta.term)
        self._entries: list[Entry] = []
        self.append(entries)
        assert self._base_index <= meta.index <= self.last, (
            "internal error: the Raft log has a gap after its snapshot"
        )

    @property
    def first(self) -> int:
        return self._base_index + 1

    @property
    def last(self) -> int:
        return self._base_index + len(self._entries)

    def term(self, index: int) -> int:
        if index == self._base_index:
            return self._base_term
        return self._entries[self._offset_of(index)].term

    def entries(self, lo: int, hi: int, max_bytes: int) -> Sequence[Entry]:
        if lo >= hi:
            return ()
        self._offset_of(hi - 1)
        start = self._offset_of(lo)
        return entries_within_byte_limit(self._entries[start : start + hi - lo], max_bytes)

    def retained_tail_start(self, index: int, count: int, max_bytes: int) -> int:
        """
        Return the lowest i for which the entries in (i, index] fit in `count` and `max_bytes`.
        """
        size = 0
        for entry in reversed(self._entries[: index - self._base_index]):
            size += entry.size
            count -= 1
            if count < 0 or size > max_bytes:
                return entry.index
        return min(index, self._base_index)

    def snapshot_meta(self) -> SnapMeta:
        return self._snapshot.meta

    def snapshot_data(self) -> bytes:
        return self._snapshot.data

    def save(self, persist: PersistRequest, install: Snapshot | None = None) -> None:
        """Apply a write that has become durable. Call this before `Node.report_persisted`."""
        if persist.snapshot is not None:
            assert install is not None, "internal error: a Raft snapshot has no data"
            assert install.meta == persist.snapshot
            self._snapshot = install
            self._base_index, self._base_term = install.meta.index, install.meta.term
            self._entries.clear()
        self.append(persist.entries)

    def append(self, entries: Iterable[Entry]) -> None:
        """Write entries, first truncating any existing entries at or after their index."""
        for entry in entries:
            offset = entry.index - self._base_index - 1
            assert 0 <= offset <= len(self._entries), "internal error: the Raft log has a gap"
            if offset < len(self._entries):
                del self._entries[offset:]
            self._entries.append(entry)

    def put_snapshot(self, snapshot: Snapshot) -> None:
        """Store a snapshot that this member took locally, once it is durable."""
        meta = snapshot.meta
        assert meta.index > self._snapshot.meta.index, "internal error: the new Raft snapshot is not newer"
        assert self.term(meta.index) == meta.term
        self._snapshot = snapshot

    def compact(self, index: int) -> None:
        """
        Discard entries up to `index`, which the snapshot must cover. See
        `Node.prepare_safe_compaction_index`.
        """
        assert index <= self._snapshot.meta.index, (
            "internal error: only entries in a snapshot can be compacted"
        )
        if index > self._base_index:
            term = self.term(index)
            del self._entries[: index - self._base_index]
            self._base_index, self._base_term = index, term

    def _offset_of(self, index: int) -> int:
        if index <= self._base_index:
            raise Compacted(f"Raft log entry {index} is no longer available: old entries were compacted")
        if index > self.last:
            raise Unavailable(f"internal error: Raft log entry {index} does not exist yet")
        return index - self._base_index - 1


def entries_within_byte_limit(entries: Sequence[Entry], max_bytes: int) -> Sequence[Entry]:
    """Return the longest prefix that fits in `max_bytes`, but at least one entry."""
    size = 0
    for count, entry in enumerate(entries):
        size += entry.size
        if size > max_bytes and count > 0:
            return entries[:count]
    return entries
