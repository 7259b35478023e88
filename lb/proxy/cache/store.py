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

from lb.http.cache_policy import IdentityKey, variant_key
from lb.proxy.cache.entry import CacheEntry, EntryReader

if TYPE_CHECKING:
    from lb.proxy.cache.coalescing import PendingFetch

VARIANTS_MAX: Final = 16  # variants per cache key
EMPTY_SLOTS_MAX: Final = 10_000  # keys that have only metadata, such as why a response was not cached
EMPTY_SLOTS_BYTES_MAX: Final = 8 * 1024**2  # total size of those keys
# A reader that takes no piece for this long has stalled. Not Final: tests patch it.
STALLED_S = 1.0
RECLAIM_SCAN_MAX: Final = 64  # pinned entries that are examined for one allocation

# Route, upstream, scheme, X-Forwarded-Host and the target as it was received; the forwarded Host
# and target, if they differ from those; `RequestCacheTraits.key_headers` and `RequestCacheTraits.has_origin`.
CacheKey = tuple[str, str, bytes, bytes, bytes, tuple[bytes, bytes] | None, bytes, bool]


class CacheSlot:
    """The state of one cache key: its variants, fetches in progress and coalescing hints."""

    __slots__ = (
        "entries",
        "failed_until",
        "fetches",
        "key",
        "pass_until",
        "personal_pass_until",
        "public",
        "reason",
        "size",
        "varies",
        "vary",
    )  # fmt: skip

    def __init__(self, key: CacheKey) -> None:
        self.key = key
        self.size = sum(len(part) for part in (*key[2:5], key[6], *(key[5] or ())) if part)
        self.entries: list[CacheEntry] = []  # the variants, newest last
        self.fetches: dict[tuple[bytes, ...], PendingFetch] = {}  # keyed by the values of `vary`
        self.vary: tuple[bytes, ...] = ()  # the request headers that the last response varied by
        self.varies = False  # whether any entry stored here has depended on request headers
        self.reason = ""  # why the last response was not cached
        self.public = True  # False if the last cached response was limited to one identity
        # Coalescing is disabled until these times, for requests without and with credentials.
        self.pass_until = self.personal_pass_until = 0.0
        # Until then, stale-if-error applies without contacting the backend.
        self.failed_until = 0.0

    def find_variant(self, identity: IdentityKey, lines: bytes) -> CacheEntry | None:
        """Return the newest variant that matches a request, even if it is stale, or None."""
        names: tuple[bytes, ...] = ()
        values: tuple[bytes, ...] = ()
        for entry in reversed(self.entries):
            if entry.vary != names:  # Entries of one URL usually have the same Vary.
                names, values = entry.vary, variant_key(entry.vary, lines)
            if entry.variant == values and entry.allows_identity(identity):
                return entry
        return None


class CacheStore:
    """The cache index, with memory accounting and eviction."""

    def __init__(self) -> None:
        self.slots: dict[CacheKey, CacheSlot] = {}
        self.bytes_max = 0
        self.bytes = 0  # stored entries, plus responses that are being recorded
        self.pinned = 0  # the part of `bytes` that waits for clients
        self.evicted = 0
        self._unprotected: OrderedDict[CacheEntry, None] = OrderedDict()  # pinned beyond the share
        self._order: OrderedDict[CacheEntry, None] = OrderedDict()
        self._empty: OrderedDict[CacheKey, CacheSlot] = OrderedDict()
        self._empty_bytes = 0

    def get_or_create_slot(self, key: CacheKey) -> CacheSlot:
        """
        Return the `CacheSlot` for a key, creating it if necessary. Call `release_slot` after using
        it.
        """
        slot = self.slots.get(key)
        if slot is None:
            slot = self.slots[key] = CacheSlot(key)
        return slot

    def release_slot(self, slot: CacheSlot) -> None:
        """Finish using a `CacheSlot`. If it has no entries or fetches, it becomes evictable."""
        if slot.entries or slot.fetches:
            self._remove_from_empty_slots(slot)
        elif self.slots.get(slot.key) is slot:
            self._remove_from_empty_slots(slot)
            self._empty[slot.key] = slot
            self._empty_bytes += slot.size
            while len(self._empty) > EMPTY_SLOTS_MAX or self._empty_bytes > EMPTY_SLOTS_BYTES_MAX:
                oldest = next(iter(self._empty.values()))
                self._remove_from_empty_slots(oldest)
                if not oldest.entries and not oldest.fetches:
                    del self.slots[oldest.key]

    def _remove_from_empty_slots(self, slot: CacheSlot) -> None:
        """Remove a `CacheSlot` from the list of empty ones."""
        if self._empty.pop(slot.key, None) is not None:
            self._empty_bytes -= slot.size

    def insert(self, entry: CacheEntry) -> bool:
        """
        Store an entry, replacing the same variant. Return False if there is not enough memory.
        """
        slot = entry.slot = self.get_or_create_slot(entry.slot.key)  # The original may have been evicted.
        for other in [each for each in slot.entries if _is_replaced_by(each, entry)]:
            self.remove(other)
        if len(slot.entries) >= VARIANTS_MAX:
            self.remove(next((each for each in slot.entries if not each.used), slot.entries[0]))
        if not self.reserve(entry.size):
            return False
        slot.entries.append(entry)
        slot.varies = slot.varies or bool(entry.vary)
        entry.counted = True
        self._order[entry] = None
        self._remove_from_empty_slots(slot)
        return True

    def remove(self, entry: CacheEntry) -> None:
        """Remove an entry from the cache. Its memory stays counted while it has readers."""
        if entry in self._order:
            del self._order[entry]
            self._uncount_memory_if_unused(entry)
            entry.slot.entries.remove(entry)
            self.release_slot(entry.slot)

    def reserve(self, size: int) -> bool:
        """Reserve `size` bytes, evicting entries if necessary. Return False on failure."""
        if size > self.bytes_max:
            return False
        if self.bytes + size > self.bytes_max and not self.evict_stalled_readers():
            return False  # An eviction would hand the rest of the cache to slow readers too.
        turns = 2 * len(self._order)
        while self.bytes + size > self.bytes_max and turns and self._order:
            turns -= 1
            oldest = next(iter(self._order))
            if oldest.used or oldest.readers:
                oldest.used = False
                self._order.move_to_end(oldest)
            else:
                self.evicted += 1
                self.remove(oldest)
        if self.bytes + size > self.bytes_max:
            return False
        self.bytes += size
        return True

    def fits_slow_reader_quota(self, size: int) -> bool:
        """Whether `size` pinned bytes would stay within the protected share."""
        return self.pinned + size <= self.bytes_max // 2

    @property
    def overpinned(self) -> bool:
        """Whether readers leave less than a quarter of the memory for other entries."""
        return self.pinned > self.bytes_max * 3 // 4

    def pin(self, entry: CacheEntry, reader: EntryReader) -> None:
        """Keep an entry in memory, and counted, until `unpin` or until the reader is aborted."""
        if not entry.readers:
            if not self.fits_slow_reader_quota(entry.size):
                self._unprotected[entry] = None
            self.pinned += entry.size
            if not entry.counted:  # It could not be stored, but it occupies memory all the same.
                entry.counted = True
                self.bytes += entry.size
            # Replacing one stalled reader with another is not progress.
            now = monotonic()
            if now - entry.abandoned_at > STALLED_S:
                entry.progressed_at = now
        entry.readers[reader] = None

    def unpin(self, entry: CacheEntry, reader: EntryReader) -> None:
        """Release a reader's pin, if it still has one."""
        if reader not in entry.readers:
            return
        del entry.readers[reader]
        if not entry.readers:
            self.pinned -= entry.size
            self._unprotected.pop(entry, None)
            self._uncount_memory_if_unused(entry)

    def evict_stalled_readers(self) -> bool:
        """
        While the cache is `overpinned`, evict unprotected entries whose readers have all stalled.

        Those readers are aborted. Return False if the cache is still overpinned.
        """
        now = monotonic()
        for _ in range(min(len(self._unprotected), RECLAIM_SCAN_MAX)):
            if not self.overpinned:
                break
            entry = next(iter(self._unprotected))
            if now - entry.progressed_at < STALLED_S:
                self._unprotected.move_to_end(entry)
                continue
            for reader in tuple(entry.readers):
                reader.abort()
            self.evicted += entry in self._order
            self.remove(entry)
        return not self.overpinned

    def _uncount_memory_if_unused(self, entry: CacheEntry) -> None:
        """Stop counting an entry's memory once it is neither stored nor being read."""
        if entry.counted and not entry.readers and entry not in self._order:
            entry.counted = False
            self.bytes -= entry.size

    def set_limit(self, size: int) -> None:
        """Set the memory limit in bytes, and evict entries that exceed it."""
        self.bytes_max = size
        while self.bytes > size and self._order:
            self.remove(next(iter(self._order)))


def _is_replaced_by(one: CacheEntry, other: CacheEntry) -> bool:
    """Whether the new entry `other` replaces `one`: the same variant, for the same audience."""
    return (one.vary, one.variant) == (other.vary, other.variant) and (
        one.identity == other.identity or one.freshness.public
    )
