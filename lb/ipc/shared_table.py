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
gets a value that was stored for its key.

The table does not support resizing, counting or deletion. Its size is fixed at startup.
"""

from __future__ import annotations

import mmap
import os
import sys
from hashlib import blake2b
from struct import Struct
from typing import Final

from lb.support.linux import memory_file, seal

PLACES_MAX: Final = 262_144  # 4 MiB. Pages use no memory until they are written.
KNOWN_MAX: Final = 8_192  # Keys per table whose slot a worker caches.
KNOWN_BYTES_MAX: Final = 64  # Longer keys are not cached, because clients control key length.
NUMBER_MAX: Final = sys.float_info.max / 2  # The product with any tag is still finite.

FORMAT: Final = 1
MAGIC: Final = b"LBTABL\0" + bytes([FORMAT])
SALT_BYTES: Final = 32
_HEADER: Final = Struct("=8sQ32s")
_PLACE: Final = Struct("@dd")
_BUCKET: Final = Struct("@16d")
_DIGEST: Final = Struct("=QQ")
_FIRST: Final = 64  # The offset of the first slot.
_IN_BUCKET: Final = 8

_Known = tuple[float, int, slice]  # A key's tag, its slot's offset, and its slot as a slice.


def create(places: int = PLACES_MAX) -> int:
    """
    Create the shared memory with a new salt. Return its file descriptor, which the caller owns.

    `places` is the number of slots. It must be a power of two, and at least eight.
    """
    assert places >= _IN_BUCKET, "internal error: a shared memory table has no buckets"
    assert places & (places - 1) == 0, (
        "internal error: the shared table's size is not a power of two"
    )
    descriptor = memory_file("lb-tables")
    os.ftruncate(descriptor, _FIRST + places * _PLACE.size)
    # Without the seal, truncating the file would kill workers with SIGBUS.
    seal(descriptor)
    os.write(descriptor, _HEADER.pack(MAGIC, places, os.urandom(SALT_BYTES)))
    return descriptor


class SharedTables:
    """A worker's mapping of the shared memory, which provides tables by name."""

    def __init__(self, memory: int | mmap.mmap) -> None:
        """
        Use a mapping, or map a file descriptor. The caller must still close the descriptor.

        Raises:
            ValueError: The memory has a different format, for example from another version.
        """
        mapped = mmap.mmap(memory, 0) if isinstance(memory, int) else memory
        self._view = memoryview(mapped)
        size = len(self._view)
        if size < _FIRST:
            raise ValueError(
                "internal error: the memory that workers share for plugin tables is too short to "
                "hold a table"
            )
        magic, places, self._salt = _HEADER.unpack_from(self._view)
        if magic != MAGIC or size != _FIRST + places * _PLACE.size or places & (places - 1):
            raise ValueError(
                "the plugin table in the workers' shared memory has an unsupported format"
            )
        self._buckets = places // _IN_BUCKET

    def close(self) -> None:
        """Release the memory. No table may be used afterwards."""
        self._view.release()

    def table(self, name: str) -> SharedTable:
        """Return the table with this name, which is the same in all workers."""
        person = blake2b(name.encode(), digest_size=blake2b.PERSON_SIZE).digest()
        keyed = blake2b(digest_size=_DIGEST.size, key=self._salt, person=person)
        return SharedTable(self._view, self._buckets, keyed)


class SharedTable:
    """An implementation of `lb.plugin.Table`. A value of zero is the same as no entry."""

    __slots__ = ("_keyed", "_known", "_mask", "_view")

    def __init__(self, view: memoryview, buckets: int, keyed: blake2b) -> None:
        self._view = view
        self._mask = buckets - 1
        self._keyed = keyed
        self._known: dict[bytes, _Known] = {}

    def get(self, key: bytes) -> float:
        """Return the value for `key`, or 0.0 if there is none."""
        known = self._known.get(key)
        if known is not None:
            tag, at, _ = known
            check, number = _read(self._view, at)
            if check == number * tag and number:
                return number  # type: ignore[no-any-return]
        tag, first = self._digest(key)
        at, number = self._find(tag, first)
        if at >= 0:
            self._remember(key, tag, at)
        return number

    def put(self, key: bytes, value: float) -> None:
        """Store a value. NaN and values whose magnitude reaches `NUMBER_MAX` are ignored."""
        if not -NUMBER_MAX < value < NUMBER_MAX:
            return
        known = self._known.get(key)
        if known is not None:
            tag, at, place = known
            check, number = _read(self._view, at)
            if check == number * tag and number:
                self._view[place] = _write(value * tag, value)
                return
        tag, first = self._digest(key)
        at, _ = self._find(tag, first)
        if at < 0:
            at = self._smallest(first)
        place = self._remember(key, tag, at)
        self._view[place] = _write(value * tag, value)

    def _digest(self, key: bytes) -> tuple[float, int]:
        """Return a key's tag and the offset of its bucket."""
        keyed = self._keyed.copy()
        keyed.update(key)
        low, high = _DIGEST.unpack(keyed.digest())
        return 1.0 + (high >> 12) / 2.0**52, _FIRST + (low & self._mask) * _BUCKET.size

    def _find(self, tag: float, first: int) -> tuple[int, float]:
        """Return the offset of a key's slot and its value, or (-1, 0.0) if it is absent."""
        found = _BUCKET.unpack_from(self._view, first)
        for index in range(0, 2 * _IN_BUCKET, 2):
            number = found[index + 1]
            if found[index] == number * tag and number:
                return first + index * 8, number
        return -1, 0.0

    def _smallest(self, first: int) -> int:
        """Return the offset of an unused slot in a bucket, or else that of the smallest value."""
        numbers = _BUCKET.unpack_from(self._view, first)[1::2]
        leaves = 0.0 if 0.0 in numbers else min(numbers)
        return first + numbers.index(leaves) * _PLACE.size

    def _remember(self, key: bytes, tag: float, at: int) -> slice:
        place = slice(at, at + _PLACE.size)
        if len(key) <= KNOWN_BYTES_MAX:
            if len(self._known) >= KNOWN_MAX:
                self._known.clear()
            self._known[key] = (tag, at, place)
        return place


_read = _PLACE.unpack_from
_write = _PLACE.pack
