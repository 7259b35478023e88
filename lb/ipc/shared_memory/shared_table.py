"""
A lock-free hash table from keys to floats, in memory that all workers of an instance share.

The supervisor creates a memfd, and each worker maps it. It holds a header, followed by slots
("places") of 16 bytes, eight per bucket:

    header   magic and format (8 bytes), slot count (8), salt (32), padding up to 64
    slot     two float64 values: number * tag, and number; zeros if unused

A key's digest determines its bucket and its tag, 52 bits stored as a float64 in [1, 2). A lookup
therefore examines at most eight slots. The digest is keyed with the salt, so clients cannot
construct colliding keys. A full bucket evicts its smallest number. Most numbers are times, so that
is the entry that expires first, and a client that keeps sending new keys evicts its own entries
before any that expire later.

There are no locks. A slot is written with one 16-byte copy, and its first half is a checksum of its
second half and its key, so a torn or mixed write reads as absent. The checksum is a product because
that costs a tenth as much as a hash. Concurrent writers may lose a write, but a reader only ever
gets a value that was stored for its key. This needs no memory ordering, so it also holds on ARM64.
Writes to different keys may become visible in any order, unless both the writer and the reader
call `memory_fence` between them.

The table does not support resizing, counting or deletion. Its size is fixed at startup.
"""

# Compiled: it runs for requests under a rate limit.

import mmap
import os
import sys
from hashlib import blake2b
from struct import Struct
from typing import TYPE_CHECKING, Final

from librt.strings import read_f64_le

from lb.support.linux import create_memfd, seal_memfd
from lb.support.memo import memoise

if TYPE_CHECKING:
    from mypy_extensions import i64

SLOTS_MAX: Final = 262_144  # 4 MiB. Pages use no memory until they are written.
CACHED_KEYS_MAX: Final = 8_192  # Keys per table whose slot a worker caches.
CACHED_KEY_BYTES_MAX: Final = 64  # Longer keys are not cached, because clients control key length.
HASHED_BYTES_MAX: Final = 32 * 1024  # For the latest keys of a table, whose digests a worker remembers.
NUMBER_MAX: Final = sys.float_info.max / 2  # The product with any tag is still finite.

FORMAT: Final = 1
MAGIC: Final = b"LBTABL\0" + bytes([FORMAT])
SALT_BYTES: Final = 32
_HEADER: Final = Struct("=8sQ32s")
_SLOT: Final = Struct("<dd")
_DIGEST_BYTES: Final = 16
_SLOT_BYTES: Final = 16
_SLOTS_OFFSET: Final = 64  # The offset of the first slot.
_BUCKET_SLOTS: Final = 8
_BUCKET_BYTES: Final = _BUCKET_SLOTS * _SLOT_BYTES
_HASHED_KEY_BYTES: Final = 200  # The memory that a remembered digest needs besides its key.


class _CachedSlot:
    """A key's tag, and the bytes of its slot."""

    __slots__ = ("span", "tag")

    def __init__(self, tag: float, span: slice) -> None:
        self.tag = tag
        self.span = span


def create_table_memory(slots: int = SLOTS_MAX) -> int:
    """
    Create the shared memory with a new salt. Return its file descriptor, which the caller owns.

    `slots` is the number of slots. It must be a power of two, and at least eight.
    """
    assert slots >= _BUCKET_SLOTS, "internal error: a shared memory table has no buckets"
    assert slots & (slots - 1) == 0, "internal error: the shared table's size is not a power of two"
    fd = create_memfd("lb-tables")
    os.ftruncate(fd, _SLOTS_OFFSET + slots * _SLOT_BYTES)
    # Without the seal, truncating the file would kill workers with SIGBUS.
    seal_memfd(fd)
    os.write(fd, _HEADER.pack(MAGIC, slots, os.urandom(SALT_BYTES)))
    return fd


class SharedTableMemory:
    """A worker's mapping of the shared memory, which provides tables by name."""

    def __init__(self, memory: int | mmap.mmap) -> None:
        """
        Use a mapping, or map a file descriptor. The caller must still close the descriptor.

        Raises:
            ValueError: The memory has a different format, for example from another version.
        """
        self._memory = mmap.mmap(memory, 0) if isinstance(memory, int) else memory
        size = len(self._memory)
        if size < _SLOTS_OFFSET:
            raise ValueError(
                "internal error: the memory that workers share for plugin tables is too short to hold a table"
            )
        magic, slots, self._salt = _HEADER.unpack_from(self._memory)
        if magic != MAGIC or size != _SLOTS_OFFSET + slots * _SLOT_BYTES or slots & (slots - 1):
            raise ValueError("the plugin table in the workers' shared memory has an unsupported format")
        self._buckets = slots // _BUCKET_SLOTS

    def close(self) -> None:
        """Release the memory. No table may be used afterwards."""
        self._memory.close()

    def table(self, name: str) -> SharedTable:
        """Return the table with this name, which is the same in all workers."""
        person = blake2b(name.encode(), digest_size=blake2b.PERSON_SIZE).digest()
        hasher = blake2b(digest_size=_DIGEST_BYTES, key=self._salt, person=person)
        return SharedTable(self._memory, self._buckets, hasher)


class SharedTable:
    """An implementation of `lb.plugin.Table`. A value of zero is the same as no entry."""

    __slots__ = ("_hashed", "_hashed_bytes", "_hasher", "_mask", "_memory", "_slot_cache")

    def __init__(self, memory: mmap.mmap, buckets: int, hasher: blake2b) -> None:
        self._memory = memory
        self._mask = buckets - 1
        self._hasher = hasher
        # A key is read and then written, and one without a value has no slot to cache.
        self._hashed: dict[bytes, tuple[float, int]] = {}
        self._hashed_bytes = 0
        self._slot_cache: dict[bytes, _CachedSlot] = {}

    def get(self, key: bytes) -> float:
        """Return the value for `key`, or 0.0 if there is none."""
        cached = self._slot_cache.get(key)
        if cached is not None:
            number = self._read(cached)
            if number != 0.0:
                return number
        tag, bucket = self._tag_and_bucket(key)
        offset, number = self._find(tag, bucket)
        if number != 0.0:
            self._cache_slot(key, tag, offset)
        return number

    def put(self, key: bytes, value: float) -> None:
        """Store a value. NaN and values whose magnitude reaches `NUMBER_MAX` are ignored."""
        if not -NUMBER_MAX < value < NUMBER_MAX:
            return
        cached = self._slot_cache.get(key)
        if cached is not None and self._read(cached) != 0.0:
            self._memory[cached.span] = _write(value * cached.tag, value)
            return
        tag, bucket = self._tag_and_bucket(key)
        offset, number = self._find(tag, bucket)
        if number != 0.0:  # Many keys never return, and would only displace the others from the cache.
            self._cache_slot(key, tag, offset)
        self._memory[offset : offset + _SLOT_BYTES] = _write(value * tag, value)

    def _read(self, slot: _CachedSlot) -> float:
        """Return a slot's number, or 0.0 if the slot now has another key or was written meanwhile."""
        data = self._memory[slot.span]
        number = read_f64_le(data, 8)
        return number if read_f64_le(data, 0) == number * slot.tag else 0.0

    def _tag_and_bucket(self, key: bytes) -> tuple[float, int]:
        """Return a key's tag and the offset of its bucket."""
        known = self._hashed.get(key)
        if known is not None:
            return known
        hasher = self._hasher.copy()
        hasher.update(key)
        digest = hasher.digest()
        tag = 1.0 + float(_read_56_bits(digest, 9) >> 4) / 2.0**52
        bucket = _SLOTS_OFFSET + (_read_56_bits(digest, 0) & self._mask) * _BUCKET_BYTES
        if self._hashed_bytes >= HASHED_BYTES_MAX:
            self._hashed.clear()
            self._hashed_bytes = 0
        self._hashed[key] = tag, bucket
        self._hashed_bytes += len(key) + _HASHED_KEY_BYTES
        return tag, bucket

    def _find(self, tag: float, bucket: int) -> tuple[int, float]:
        """
        Return the offset of a key's slot and its value.

        An absent key gets the value 0.0, and the first unused slot, or else that of the smallest value.
        """
        data = self._memory[bucket : bucket + _BUCKET_BYTES]
        victim, smallest = 0, NUMBER_MAX
        for at in range(0, _BUCKET_BYTES, _SLOT_BYTES):
            number = read_f64_le(data, at + 8)
            if number != 0.0 and read_f64_le(data, at) == number * tag:
                return bucket + at, number
            if smallest != 0.0 and (number == 0.0 or number < smallest):
                victim, smallest = at, number
        return bucket + victim, 0.0

    def _cache_slot(self, key: bytes, tag: float, offset: int) -> None:
        if len(key) <= CACHED_KEY_BYTES_MAX:
            slot = _CachedSlot(tag, slice(offset, offset + _SLOT_BYTES))
            memoise(self._slot_cache, key, slot, CACHED_KEYS_MAX)


def _read_56_bits(data: bytes, start: int) -> int:
    """Return a little-endian number. Unlike one of 64 bits, it needs no object in compiled code."""
    number: i64 = 0
    for at in range(start + 6, start - 1, -1):
        number = number << 8 | data[at]
    return number


_write: Final = _SLOT.pack
