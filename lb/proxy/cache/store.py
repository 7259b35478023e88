"""
Cache storage for one worker: entries by cache key, within a fixed memory limit.

Eviction uses the second-chance (CLOCK) algorithm: the oldest entry is evicted, unless it has been
used since it was last examined. A client that requests ever new URLs therefore mostly evicts its
own entries.

Memory that cannot be freed until a client has read it is "pinned". Readers that fit into half of
the cache are protected: they always get their whole response. Further readers are served too, but
if room is needed while more than three quarters are pinned, those that have stalled are aborted.
"""

from __future__ import annotations

from collections import OrderedDict
from time import monotonic
from typing import TYPE_CHECKING, Final

from lb.http.cache_policy import variant
from lb.proxy.cache.entry import Kept, Reader, Teller

if TYPE_CHECKING:
    from lb.proxy.cache.coalescing import Flight

VARIANTS_MAX: Final = 16  # variants per cache key
PLACES_MAX: Final = 10_000  # keys that have only metadata, such as why a response was not cached
PLACES_BYTES_MAX: Final = 8 * 1024**2  # total size of those keys
# A reader that takes no piece for this long has stalled. Not Final: tests patch it.
STALLED_S = 1.0
RECLAIM_SCAN_MAX: Final = 64  # pinned entries that are examined for one allocation

# Route, upstream, scheme, X-Forwarded-Host and the target as it was received; the forwarded Host
# and target, if they differ from those; `Question.script` and `Question.foreign`.
Key = tuple[str, str, bytes, bytes, bytes, tuple[bytes, bytes] | None, bytes, bool]


class Place:
    """The state of one cache key: its variants, fetches in progress and coalescing hints."""

    __slots__ = (
        "answers", "failed_until", "flights", "for_all", "key", "names", "reason", "size",
        "told_until", "unshared_until", "varies",
    )  # fmt: skip

    def __init__(self, key: Key) -> None:
        self.key = key
        self.size = sum(len(part) for part in (*key[2:5], key[6], *(key[5] or ())) if part)
        self.answers: list[Kept] = []  # the variants, newest last
        self.flights: dict[tuple[bytes, ...], Flight] = {}  # keyed by the values of `names`
        self.names: tuple[bytes, ...] = ()  # the request headers that the last response varied by
        self.varies = False  # whether any entry stored here has depended on request headers
        self.reason = ""  # why the last response was not cached
        self.for_all = True  # False if the last cached response was limited to one identity
        # Coalescing is disabled until these times, for requests without and with credentials.
        self.unshared_until = self.told_until = 0.0
        # Until then, stale-if-error applies without contacting the backend.
        self.failed_until = 0.0

    def find(self, teller: Teller, lines: bytes) -> Kept | None:
        """Return the newest variant that matches a request, even if it is stale, or None."""
        names: tuple[bytes, ...] = ()
        values: tuple[bytes, ...] = ()
        for kept in reversed(self.answers):
            if kept.names != names:  # Entries of one URL usually have the same Vary.
                names, values = kept.names, variant(kept.names, lines)
            if kept.values == values and kept.is_for(teller):
                return kept
        return None


class CacheStore:
    """The cache index, with memory accounting and eviction."""

    def __init__(self) -> None:
        self.places: dict[Key, Place] = {}
        self.bytes_max = 0
        self.bytes = 0  # stored entries, plus responses that are being recorded
        self.pinned = 0  # the part of `bytes` that waits for clients
        self.evicted = 0
        self._unprotected: OrderedDict[Kept, None] = OrderedDict()  # pinned beyond the share
        self._order: OrderedDict[Kept, None] = OrderedDict()
        self._empty: OrderedDict[Key, Place] = OrderedDict()
        self._empty_bytes = 0

    def place(self, key: Key) -> Place:
        """Return the `Place` for a key, creating it if necessary. Call `settle` after using it."""
        place = self.places.get(key)
        if place is None:
            place = self.places[key] = Place(key)
        return place

    def settle(self, place: Place) -> None:
        """Finish using a `Place`. If it has no entries or fetches, it becomes evictable."""
        if place.answers or place.flights:
            self._fill(place)
        elif self.places.get(place.key) is place:
            self._fill(place)
            self._empty[place.key] = place
            self._empty_bytes += place.size
            while len(self._empty) > PLACES_MAX or self._empty_bytes > PLACES_BYTES_MAX:
                oldest = next(iter(self._empty.values()))
                self._fill(oldest)
                if not oldest.answers and not oldest.flights:
                    del self.places[oldest.key]

    def _fill(self, place: Place) -> None:
        """Remove a `Place` from the list of empty ones."""
        if self._empty.pop(place.key, None) is not None:
            self._empty_bytes -= place.size

    def keep(self, kept: Kept) -> bool:
        """
        Store an entry, replacing the same variant. Return False if there is not enough memory.
        """
        place = kept.place = self.place(kept.place.key)  # The original may have been evicted.
        for other in [each for each in place.answers if _same(each, kept)]:
            self.drop(other)
        if len(place.answers) >= VARIANTS_MAX:
            self.drop(next((each for each in place.answers if not each.used), place.answers[0]))
        if not self.hold(kept.size):
            return False
        place.answers.append(kept)
        place.varies = place.varies or bool(kept.names)
        kept.counted = True
        self._order[kept] = None
        self._fill(place)
        return True

    def drop(self, kept: Kept) -> None:
        """Remove an entry from the cache. Its memory stays counted while it has readers."""
        if kept in self._order:
            del self._order[kept]
            self._uncount(kept)
            kept.place.answers.remove(kept)
            self.settle(kept.place)

    def hold(self, octets: int) -> bool:
        """Reserve `octets` bytes, evicting entries if necessary. Return False on failure."""
        if octets > self.bytes_max:
            return False
        if self.bytes + octets > self.bytes_max and not self.reclaim():
            return False  # An eviction would hand the rest of the cache to slow readers too.
        turns = 2 * len(self._order)
        while self.bytes + octets > self.bytes_max and turns and self._order:
            turns -= 1
            oldest = next(iter(self._order))
            if oldest.used or oldest.readers:
                oldest.used = False
                self._order.move_to_end(oldest)
            else:
                self.evicted += 1
                self.drop(oldest)
        if self.bytes + octets > self.bytes_max:
            return False
        self.bytes += octets
        return True

    def protects(self, more: int) -> bool:
        """Whether `more` pinned bytes would stay within the protected share."""
        return self.pinned + more <= self.bytes_max // 2

    @property
    def overpinned(self) -> bool:
        """Whether readers leave less than a quarter of the memory for other entries."""
        return self.pinned > self.bytes_max * 3 // 4

    def pin(self, kept: Kept, reader: Reader) -> None:
        """Keep an entry in memory, and counted, until `unpin` or until the reader is aborted."""
        if not kept.readers:
            if not self.protects(kept.size):
                self._unprotected[kept] = None
            self.pinned += kept.size
            if not kept.counted:  # It could not be stored, but it occupies memory all the same.
                kept.counted = True
                self.bytes += kept.size
            # Replacing one stalled reader with another is not progress.
            now = monotonic()
            if now - kept.abandoned > STALLED_S:
                kept.progressed = now
        kept.readers[reader] = None

    def unpin(self, kept: Kept, reader: Reader) -> None:
        """Release a reader's pin, if it still has one."""
        if reader not in kept.readers:
            return
        del kept.readers[reader]
        if not kept.readers:
            self.pinned -= kept.size
            self._unprotected.pop(kept, None)
            self._uncount(kept)

    def reclaim(self) -> bool:
        """
        While the cache is `overpinned`, evict unprotected entries whose readers have all stalled.

        Those readers are aborted. Return False if the cache is still overpinned.
        """
        now = monotonic()
        for _ in range(min(len(self._unprotected), RECLAIM_SCAN_MAX)):
            if not self.overpinned:
                break
            kept = next(iter(self._unprotected))
            if now - kept.progressed < STALLED_S:
                self._unprotected.move_to_end(kept)
                continue
            for reader in tuple(kept.readers):
                reader.abort()
            self.evicted += kept in self._order
            self.drop(kept)
        return not self.overpinned

    def _uncount(self, kept: Kept) -> None:
        """Stop counting an entry's memory once it is neither stored nor being read."""
        if kept.counted and not kept.readers and kept not in self._order:
            kept.counted = False
            self.bytes -= kept.size

    def limit(self, octets: int) -> None:
        """Set the memory limit in bytes, and evict entries that exceed it."""
        self.bytes_max = octets
        while self.bytes > octets and self._order:
            self.drop(next(iter(self._order)))


def _same(one: Kept, other: Kept) -> bool:
    """Whether the new entry `other` replaces `one`: the same variant, for the same audience."""
    return (one.names, one.values) == (other.names, other.values) and (
        one.teller == other.teller or one.terms.for_all
    )
