"""
Cache storage: responses in shared memory, and one worker's copies of those that it is using.

The shared memory (see `ring`) decides what is cached. A worker serves a response from its own copy,
and keeps a few copies so that a hit on a popular response only has to check that its record is
still there. Copies are dropped by the second-chance (CLOCK) algorithm: the oldest is dropped,
unless it has been used since it was last examined.

The copies and the responses that are being recorded count towards the worker's own limit.
Memory that cannot be freed until a client has read it is "pinned". A reader is never aborted.
Instead, a request goes to the backend if its reader would pin more than three quarters of that limit.
"""

import logging
import os
from collections import OrderedDict
from collections.abc import Callable
from time import monotonic
from typing import Final

from lb.http.caching.cache_policy import IdentityKey, variant_key
from lb.proxy.cache.entry import (
    CHUNK_BYTES,
    CacheEntry,
    CacheKey,
    CacheSlot,
    EntryPins,
    EntryReader,
    decode_entry,
    file_of,
)
from lb.proxy.cache.ring import MEMORY_BYTES_MIN, Record, RecordRing, release_pages
from lb.support.linux import create_growable_memfd

log = logging.getLogger(__name__)

COPIES_DIVISOR: Final = 16  # One part in this many of `cache.memory` is for the workers' idle copies.
VARIANTS_MAX: Final = 16  # variants per cache key
EMPTY_SLOTS_MAX: Final = 10_000  # keys that have only metadata, such as why a response was not cached
EMPTY_SLOTS_BYTES_MAX: Final = 8 * 1024**2  # total size of those keys
EMPTY_SLOT_TTL_S: Final = 600.0  # how long such a key is kept after its last request


def shared_size_for(memory: int) -> int:
    """Return the bytes of `cache.memory` that the workers share."""
    return memory - memory // COPIES_DIVISOR


def find_variant(entries: list[CacheEntry], identity: IdentityKey, lines: bytes) -> CacheEntry | None:
    """Return the last of `entries` that matches a request, even if it is stale, or None."""
    if not entries:
        return None
    names: tuple[bytes, ...] = ()
    values: tuple[bytes, ...] = ()
    for entry in reversed(entries):
        if entry.vary != names:  # Entries of one URL usually have the same Vary.
            names, values = entry.vary, variant_key(entry.vary, lines)
        if entry.variant == values and entry.allows_identity(identity):
            return entry
    return None


class CacheStore(EntryPins):
    """A worker's access to the shared responses, with the accounting of its own memory."""

    def __init__(self) -> None:
        self.ring: RecordRing | None = None  # None while the cache is disabled
        self.slots: dict[CacheKey, CacheSlot] = {}
        self.bytes_max = 0
        self.bytes = 0  # copies, plus responses that are being recorded
        self.pinned = 0  # the part of `bytes` that waits for clients
        self.idle_bytes_max = 0  # the limit for copies that no client is reading, apart from the newest
        self.on_file_released: Callable[[str], None] | None = None  # gets the file of each removed entry
        self._fd = -1
        self._shared_size = 0
        self._is_detached = False
        self._copied_bytes = 0  # the size of the entries in `_order`
        self._order: OrderedDict[CacheEntry, None] = OrderedDict()  # the copies in `slots`
        self._empty: OrderedDict[CacheSlot, float] = OrderedDict()  # with the time of the last use
        self._empty_bytes = 0

    # The shared memory.

    def use_shared_memory(self, fd: int) -> None:
        """
        Use the memory from `create_growable_memfd` that other workers use. The caller keeps `fd`.

        Call this before `set_shared_size`, which otherwise creates memory for this worker alone.
        """
        self._fd = os.dup(fd)

    def set_shared_size(self, size: int) -> None:
        """Set the size of the shared memory in bytes. A change empties the cache, and 0 disables it."""
        if size == self._shared_size or self._is_detached:
            return
        self._shared_size, self.ring = size, None
        for entry in tuple(self._order):
            self._drop_copy(entry)
        if self._fd < 0:
            self._fd = create_growable_memfd("lb-cache")
        if size < MEMORY_BYTES_MIN:
            release_pages(self._fd, 0)
            if size:
                log.error("cache.memory is too small for any response, so nothing is cached: increase it")
            return
        try:
            self.ring = RecordRing(self._fd, size)
            self.ring.on_unlink = self._on_unlink
        except (OSError, OverflowError) as error:
            self._shared_size = -1  # The next reload tries again.
            log.error(
                "cannot map the cache's memory (%s), so this worker caches nothing: "
                "reduce cache.memory or raise the process limits, and reload",
                error,
            )

    def restore_shared_size(self) -> None:
        """Set this worker's size again if the workers of a failed upgrade have left another one."""
        if self.ring is not None and self.ring.is_resized:
            size, self._shared_size = self._shared_size, -1
            self.set_shared_size(size)

    def detach(self) -> None:
        """Stop using the shared memory for good, and leave its contents to the other workers."""
        self.ring, self._is_detached = None, True
        for entry in tuple(self._order):
            self._drop_copy(entry)

    def close(self) -> None:
        """Detach, and close the descriptor, which the records of running requests need until then."""
        self.detach()
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def _on_unlink(self, record: Record) -> None:
        if self.on_file_released is not None and (file := file_of(record)) is not None:
            self.on_file_released(file[0])

    def digest(self, slot: CacheSlot) -> bytes:
        """Return the digest of a slot's key, or zeros while the cache is disabled."""
        return bytes(16) if self.ring is None else key_digest(self.ring, slot)

    def entries_with_file(self, digest: bytes, name: str) -> list[CacheEntry]:
        """Return the entries whose key has this digest, and whose body is in the file `name`."""
        entries: list[CacheEntry] = []
        if self.ring is not None:
            for record in self.ring.find(digest):
                file = file_of(record)
                if file is not None and file[0] == name:
                    entries.append(decode_entry(self.peek_slot(file[1]), record))
        return entries

    def evict(self, stored: CacheEntry) -> None:
        """Remove an entry from `entries_with_file`, and count that as an eviction."""
        self._unlink(stored)
        if self.ring is not None:
            self.ring.evicted += 1

    def variants(self, key: CacheKey) -> list[CacheEntry]:
        """Return all responses in shared memory for a key, without their bodies, newest last."""
        return self._read_variants(self.peek_slot(key))

    def _read_variants(self, slot: CacheSlot) -> list[CacheEntry]:
        ring = self.ring
        return [] if ring is None else _decode_variants(slot, ring.find(key_digest(ring, slot)))

    def touch_if_current(self, entry: CacheEntry) -> bool:
        """Mark a copy and its record as used. Return False instead if the record was removed or moved."""
        record = entry.record
        if record is None or not record.ring.is_linked(record):
            return False
        entry.used = True
        record.ring.mark_used(record)
        return True

    def find(self, slot: CacheSlot, identity: IdentityKey, lines: bytes) -> CacheEntry | None:
        """
        Return the newest response in shared memory that matches a request, even if it is stale.

        `slot` comes from `peek_slot`. If the worker has no copy of the response, the result lacks its
        body. See `load_body`.
        """
        found = find_variant(self._read_variants(slot), identity, lines)
        record = None if found is None else found.record
        for copy in tuple(slot.entries):
            if found is not None and _is_same_response(copy, found):
                copy.record, copy.disputed, copy.used = record, found.disputed, True
                found = copy
            elif copy.record is None or not copy.record.ring.is_linked(copy.record):
                self._drop_copy(copy)
        if record is not None:
            record.ring.mark_used(record)
        return found

    def load_body(self, entry: CacheEntry) -> bool:
        """
        Copy the body of an entry from `find`, and keep the copy if there is room.

        Return False if the body has been overwritten, or if it is large and there is no room.
        """
        self.drop_idle_copies()
        length = 0 if entry.file else entry.length
        entry.size = length + entry.size_without_body
        reserved = self.reserve(entry.size)
        # A small body is sent at once, and an uncached response would hold as much memory.
        loaded = (reserved or length <= CHUNK_BYTES) and self._read_body(entry, 0, length)
        if reserved and loaded:
            self._add_copy(entry)
        elif reserved:
            self.bytes -= entry.size
        return loaded

    def load_range(self, entry: CacheEntry, start: int, end: int) -> bool:
        """Set `body` to a part of the body, for one request. Return False as `load_body` does."""
        size = end - start + entry.size_without_body
        if end - start > CHUNK_BYTES:
            if not self.has_room_for_reader(size) or not self.reserve(size):
                return False
            self.bytes -= size  # `pin` counts it again.
        if not self._read_body(entry, start, end):
            return False
        entry.size = size
        return True

    def _read_body(self, entry: CacheEntry, start: int, end: int) -> bool:
        record = entry.record
        assert record is not None, "internal error: the cached response is not in shared memory"
        body = record.ring.read_body(record, start, end)
        if body is None:
            record.ring.unlink(record)
            return False
        entry.body, entry.body_start = body, start
        return True

    def insert(self, entry: CacheEntry, lines: bytes) -> bool:
        """
        Store a complete entry for all workers. Return False if it does not fit.

        It replaces the same variant, and the response that its request matched. `lines` holds that
        request's forwarded headers.
        """
        ring, key = self.ring, entry.slot.key
        if ring is None:
            return False
        # The old responses are removed afterwards, so that other workers always find one.
        digest = key_digest(ring, entry.slot)
        entry.record = ring.append(digest, entry.encode_metadata(), entry.body)
        if others := ring.find(digest, besides=entry.record):
            self._unlink_replaced(ring, _decode_variants(self.peek_slot(key), others), entry, lines)
        if entry.record is None:
            return False
        self.drop_idle_copies()
        if self.reserve(entry.size):
            self._add_copy(entry)
        return True

    def _unlink_replaced(
        self, ring: RecordRing, variants: list[CacheEntry], entry: CacheEntry, lines: bytes
    ) -> None:
        """Remove those of a key's `variants` that must give way to `entry`; see `insert`."""
        older = [
            each
            for each in variants
            if each.stored_at <= entry.stored_at and not _is_same_response(each, entry)
        ]
        matched = find_variant(older, entry.identity, lines)
        kept: list[CacheEntry] = []
        for other in older:
            if other is matched or is_replaced_by(other, entry):
                self._unlink(other)
            else:
                kept.append(other)
        if entry.record is not None and len(kept) >= VARIANTS_MAX:
            unused = [each for each in kept if each.record is not None and not ring.is_used(each.record)]
            self._unlink((unused or kept)[0])

    def remove(self, entry: CacheEntry) -> None:
        """Remove a response from the cache of all workers."""
        for stored in self.variants(entry.slot.key):  # Its record may have moved.
            if _is_same_response(stored, entry):
                self._unlink(stored)
        self._drop_copy(entry)

    def remove_outdated(self, key: CacheKey, identity: IdentityKey, lines: bytes, fetched_at: float) -> None:
        """Remove the response that a request matches, unless it was stored after `fetched_at`."""
        previous = self.find(self.peek_slot(key), identity, lines)
        if previous is not None and previous.stored_at <= fetched_at:
            self.remove(previous)

    def dispute(self, entry: CacheEntry) -> None:
        """Set an entry's `disputed` flag for all workers."""
        entry.disputed = True
        for stored in self.variants(entry.slot.key):
            if stored.record is not None and _is_same_response(stored, entry):
                stored.record.ring.set_flag(stored.record)

    def _unlink(self, stored: CacheEntry) -> None:
        """Remove an entry from `variants`, and this worker's copy of it."""
        if stored.record is not None:
            stored.record.ring.unlink(stored.record)
        for copy in [each for each in stored.slot.entries if _is_same_response(each, stored)]:
            self._drop_copy(copy)

    # Responses whose files are being written. Their records have another digest, so that they are never
    # hits, and replace no complete response.

    def add_growing(self, entry: CacheEntry) -> bool:
        """Let all workers find an entry whose file is not complete. Return False if it does not fit."""
        ring = self.ring
        if ring is None:
            return False
        for other in self.growing_entries(entry.slot):
            if other.record is not None and is_replaced_by(other, entry):  # Its worker may have been killed.
                ring.unlink(other.record)
        return ring.append(_growing_digest(ring, entry.slot), entry.encode_metadata(), b"") is not None

    def growing_entries(self, slot: CacheSlot) -> list[CacheEntry]:
        """Return a key's entries from `add_growing`, newest last. Their fills may have died."""
        ring = self.ring
        if ring is None:
            return []
        entries = _decode_variants(slot, ring.find(_growing_digest(ring, slot)))
        for entry in entries:
            entry.is_growing = True
        return entries

    def remove_growing(self, entry: CacheEntry) -> None:
        """Undo `add_growing`."""
        for each in self.growing_entries(entry.slot):
            if each.record is not None and each.file == entry.file:
                each.record.ring.unlink(each.record)

    # The worker's own memory.

    def peek_slot(self, key: CacheKey) -> CacheSlot:
        """Return the `CacheSlot` for a key, or else a new one that the store does not keep."""
        return self.slots.get(key) or CacheSlot(key)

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
        elif slot in self._empty:
            self._empty[slot] = monotonic()
            self._empty.move_to_end(slot)
        elif self.slots.get(slot.key) is slot:
            self._empty[slot] = monotonic()
            self._empty_bytes += slot.size
            while len(self._empty) > EMPTY_SLOTS_MAX or self._empty_bytes > EMPTY_SLOTS_BYTES_MAX:
                self._drop_oldest_empty_slot()

    def expire_empty_slots(self, now: float) -> None:
        """Drop the keys without a response that were last used `EMPTY_SLOT_TTL_S` before monotonic `now`."""
        while self._empty and next(iter(self._empty.values())) < now - EMPTY_SLOT_TTL_S:
            self._drop_oldest_empty_slot()

    def _drop_oldest_empty_slot(self) -> None:
        oldest = next(iter(self._empty))
        self._remove_from_empty_slots(oldest)
        if not oldest.entries and not oldest.fetches:
            del self.slots[oldest.key]

    def _remove_from_empty_slots(self, slot: CacheSlot) -> None:
        """Remove a `CacheSlot` from the list of empty ones."""
        if slot in self._empty:
            del self._empty[slot]
            self._empty_bytes -= slot.size

    def _add_copy(self, entry: CacheEntry) -> None:
        """Keep a copy whose size has been reserved."""
        slot = entry.slot = self.slots.setdefault(entry.slot.key, entry.slot)  # It may have been dropped.
        slot.entries.append(entry)
        if len(slot.entries) > 1:
            slot.entries.sort(key=_stored_at)
        if not slot.fetches and slot.entries[-1] is entry:
            slot.vary, slot.public = entry.vary, entry.freshness.public
        slot.varies = slot.varies or bool(entry.vary)
        entry.counted = True
        self._order[entry] = None
        self._copied_bytes += entry.size
        self._remove_from_empty_slots(slot)

    def _drop_copy(self, entry: CacheEntry, *, keep_slot: bool = True) -> None:
        """Drop this worker's copy. Its memory stays counted while it has readers."""
        if entry not in self._order:
            return
        del self._order[entry]
        self._copied_bytes -= entry.size
        self._uncount_memory_if_unused(entry)
        slot = entry.slot
        slot.entries.remove(entry)
        if keep_slot or slot.entries or slot.fetches or slot.has_hints:
            self.release_slot(slot)
        else:
            del self.slots[slot.key]

    def _drop_or_skip_oldest_copy(self) -> None:
        oldest = next(iter(self._order))
        if oldest.used or oldest.readers or oldest.holders:
            oldest.used = False
            self._order.move_to_end(oldest)
        else:
            self._drop_copy(oldest, keep_slot=False)

    def drop_idle_copies(self, keep: int = 0) -> None:
        """Drop the copies that exceed `idle_bytes_max`, as long as more than `keep` are left."""
        turns = 2 * len(self._order)
        while self._copied_bytes - self.pinned > self.idle_bytes_max and turns and len(self._order) > keep:
            turns -= 1
            self._drop_or_skip_oldest_copy()

    def reserve(self, size: int) -> bool:
        """Reserve `size` bytes, dropping copies if necessary. Return False on failure."""
        if size > self.bytes_max:
            return False
        turns = 2 * len(self._order)
        while self.bytes + size > self.bytes_max and turns and self._order:
            turns -= 1
            self._drop_or_skip_oldest_copy()
        if self.bytes + size > self.bytes_max:
            return False
        self.bytes += size
        return True

    def has_room_to_store(self, size: int) -> bool:
        """Whether a response of `size` bytes can be recorded in memory now, and fits in the ring."""
        ring = self.ring
        busy = self.bytes - self._copied_bytes + self.pinned  # Idle copies would be dropped.
        return ring is not None and size <= min(ring.capacity * 3 // 4, self.bytes_max - busy)

    def fits_slow_reader_quota(self, size: int) -> bool:
        """Whether `size` pinned bytes would stay within the share for reading ahead of slow clients."""
        return self.pinned + size <= self.bytes_max // 2

    def has_room_for_reader(self, size: int) -> bool:
        """Whether pinning `size` more bytes leaves a quarter of the memory free. One reader always fits."""
        return not self.pinned or self.pinned + size <= self.bytes_max * 3 // 4

    def pin(self, entry: CacheEntry, reader: EntryReader) -> None:
        if not entry.readers:
            self.pinned += entry.size
            if not entry.counted:  # It could not be stored, but it occupies memory all the same.
                entry.counted = True
                self.bytes += entry.size
        entry.readers[reader] = None

    def unpin(self, entry: CacheEntry, reader: EntryReader) -> None:
        if reader not in entry.readers:
            return
        del entry.readers[reader]
        if not entry.readers:
            self.pinned -= entry.size
            self._uncount_memory_if_unused(entry)

    def _uncount_memory_if_unused(self, entry: CacheEntry) -> None:
        """Stop counting an entry's memory once it is neither stored nor being read."""
        if entry.counted and not entry.readers and entry not in self._order:
            entry.counted = False
            self.bytes -= entry.size

    def set_limit(self, size: int) -> None:
        """Set the limit of the worker's own memory in bytes, and drop the copies that exceed it."""
        self.bytes_max = size
        while self.bytes > size and self._order:
            self._drop_copy(next(iter(self._order)))


def key_digest(ring: RecordRing, slot: CacheSlot) -> bytes:
    """Return the digest of a slot's key. It is computed once, unless the ring's salt changes."""
    salt = ring.salt
    if salt != slot.salt:
        slot.digest, slot.salt = ring.digest(repr(slot.key).encode()), salt
    return slot.digest


def _growing_digest(ring: RecordRing, slot: CacheSlot) -> bytes:
    return ring.digest(b"growing " + key_digest(ring, slot))


def _decode_variants(slot: CacheSlot, records: list[Record]) -> list[CacheEntry]:
    """Return the entries in the records of one key, newest last."""
    entries = [decode_entry(slot, record) for record in records]
    if len(entries) > 1:
        entries.sort(key=_stored_at)
    return entries


def _stored_at(entry: CacheEntry) -> float:
    return entry.stored_at


def _is_same_response(one: CacheEntry, other: CacheEntry) -> bool:
    """Whether two entries of one key are copies of the same stored response."""
    return (
        one.record is not None and other.record is not None and one.record.metadata == other.record.metadata
    )


def is_replaced_by(one: CacheEntry, other: CacheEntry) -> bool:
    """Whether the new entry `other` replaces `one`: the same variant, for the same audience."""
    return (one.vary, one.variant) == (other.vary, other.variant) and (
        one.identity == other.identity or one.freshness.public
    )
