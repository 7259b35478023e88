"""
An independent model of each member's log, built from what the core asked to save.

A `TrackedEntry` stands for an entry and all entries before it. Places are shared, so matching logs hold
identical objects and can be compared in constant time.
"""

import zlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from lb.raft.messages import ConfState, Entry, EntryKind

MASK = (1 << 61) - 1


class ViolationError(AssertionError):
    """An invariant was violated. `rule` is its name, which is stable across runs."""

    def __init__(self, rule: str, detail: str) -> None:
        super().__init__(f"{rule}: {detail}")
        self.rule = rule


@dataclass(slots=True, eq=False)
class TrackedEntry:
    """One entry. `mark` is a checksum of the log up to it, and `conf` the active configuration."""

    index: int
    term: int
    kind: EntryKind
    mark: int
    conf: ConfState

    def __repr__(self) -> str:
        return f"{self.term}/{self.index}"


class EntryHistory:
    """Every entry that any log has held, keyed by index and term, which must be unique."""

    def __init__(self, start: ConfState, change: Callable[[ConfState, bytes], ConfState]) -> None:
        self.start = TrackedEntry(0, 0, EntryKind.NOOP, 0, start)
        self._places: dict[tuple[int, int], TrackedEntry] = {(0, 0): self.start}
        self._change = change

    def get(self, index: int, term: int) -> TrackedEntry | None:
        """Return the place with this index and term, if any log has held it."""
        return self._places.get((index, term))

    def put(self, before: TrackedEntry, entry: Entry) -> TrackedEntry:
        """Return the place of the entry that follows `before`, and check log matching."""
        mark = (before.mark * 1_000_003) ^ (entry.term << 2 | entry.kind)
        mark = (mark * 1_000_003 ^ zlib.crc32(entry.data)) & MASK
        known = self._places.get((entry.index, entry.term))
        if known is not None:
            if known.mark != mark:
                raise ViolationError(
                    "log matching", f"two logs hold {entry.term}/{entry.index} and differ there or before"
                )
            return known
        conf = before.conf
        if entry.kind is EntryKind.CONF:
            conf = self._change(conf, entry.data)
        place = TrackedEntry(entry.index, entry.term, entry.kind, mark, conf)
        self._places[entry.index, entry.term] = place
        return place


class ShadowLog:
    """One log as a list of places. `places[0]` is its snapshot position or the initial place."""

    __slots__ = ("places",)

    def __init__(self, start: TrackedEntry, places: Sequence[TrackedEntry] = ()) -> None:
        self.places = [start, *places]

    @property
    def base(self) -> int:
        return self.places[0].index

    @property
    def last(self) -> TrackedEntry:
        return self.places[-1]

    def at(self, index: int) -> TrackedEntry | None:
        """Return the place at an index, or None if it is beyond the log or compacted."""
        place = index - self.places[0].index
        return self.places[place] if 0 <= place < len(self.places) else None

    def append(self, places: Iterable[TrackedEntry]) -> None:
        """Append places, first truncating the log at their starting index."""
        for place in places:
            position = place.index - self.places[0].index
            if not 1 <= position <= len(self.places):
                raise ViolationError("no gaps", f"{place!r} written after {self.last!r}")
            if position < len(self.places):
                del self.places[position:]
            self.places.append(place)

    def install(self, place: TrackedEntry) -> None:
        """Reset the log to a snapshot. This is valid only if the log does not match it."""
        if self.at(place.index) is place and self.last is not place:
            raise ViolationError(
                "snapshots keep what follows", f"{place!r} installed over a log up to {self.last!r}"
            )
        self.places = [place]

    def copy(self) -> ShadowLog:
        """Return an independent copy."""
        return ShadowLog(self.places[0], self.places[1:])

    def release(self, index: int) -> None:
        """Discard the entries that a snapshot covers."""
        del self.places[: index - self.places[0].index]
