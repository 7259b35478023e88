"""
A ring buffer of records with a hash index, in memory that all workers of an instance share.

The memory holds these parts, in order:

    header   a salt, the memory's size, and counters of live bytes
    claims   the fetches that workers are running (see `RecordRing.claim`)
    index    buckets of `WAYS` ways; each way has a record's position, a key tag and two flags
    ring     records: a marker, a checksum, a note, fixed fields, body checksums, metadata, the body

There are no locks, so a worker that is killed or stopped at any point blocks no other worker.

- A writer reserves space with one `lseek` on the shared file descriptor, which is atomic (POSIX.1,
  XSH 2.9.7). The file offset is therefore the ring's head. A position counts all bytes that were
  ever reserved, so no two records have the same one.
- The index is only a hint. Concurrent writers may lose an update to it, which costs a cache miss.
- A reader copies a record, and then checks the copy's position, key digest and checksums, and that
  the head has not reached the record meanwhile. Callers only ever get such copies. The checksums
  also detect a writer that resumes after the ring has wrapped around, and stores that ARM64 makes
  visible out of order.

A writer evicts the records that start in the space that it has reserved. It moves them to the head
instead if they have been used since they were written (the CLOCK algorithm), or if much of the ring
holds only replaced records.
"""

import mmap
import os
import sys
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from hashlib import blake2b
from struct import Struct
from typing import Final

from lb.support.memory_fence import memory_fence

MEMORY_BYTES_MIN: Final = 32 * 1024  # The header and the claims take about half of this.
WAYS: Final = 32  # records per bucket, which holds all records of a key
BYTES_PER_WAY: Final = 1024  # The index has one way for this much memory.
ALIGNMENT: Final = 64  # Records start at multiples of this many bytes.
CHECKSUM_BYTES: Final = 64 * 1024  # A body has one checksum for this many bytes, so that ranges are cheap.
# The limits on the records that one `append` moves. They bound its duration to a few milliseconds.
MOVED_RECORDS_MAX: Final = 512
MOVED_BYTES_MAX: Final = 8 * 1024**2
CLAIMS_MAX: Final = 512  # A claim replaces any other claim with the same hash.

# Live bytes are counted by the zone of the ring in which a record starts. The counters cover four
# laps and are then reset, so the error from a lost update is temporary.
_ZONES: Final = 16
_COUNTERS: Final = 4 * _ZONES
_SALT_BYTES: Final = 32  # The first 8 bytes are the marker that begins each record.
_SIZE_WORD: Final = 4
_COUNTERS_WORD: Final = 8
_CLAIMS_AT: Final = 1024
_CLAIM: Final = Struct("=16sdd")  # the digest, the claim's start time, and its expiry time
_INDEX_AT: Final = _CLAIMS_AT + CLAIMS_MAX * 32
_WAY_BYTES: Final = 8 + 4 + 1 + 1
_BUCKET: Final = Struct(f"={WAYS}q")
_NOTE: Final = Struct("=dq")  # a number, and a hash of the number and the record's checksum
_NOTE_AT: Final = 16
_PREFIX: Final = Struct("=8sqdq")  # the marker, the checksum of all that follows up to the body, and the note
_FIELDS: Final = Struct("=qqqq16s")  # the position, the way, the metadata and body lengths, and the digest
_PREFIX_BYTES: Final = 32
_FIELDS_BYTES: Final = 48
_MADV_REMOVE: Final = 9  # from the Linux headers, because portable Python builds may lack it

Crc = Callable[[int, bytes], int]  # continues a checksum with more data


class Record:
    """
    A verified copy of a record, without its body.

    Attributes:
        metadata: The bytes that were stored with the body.
        length: The body's length in bytes.
        note: The last number that `write_note` stored before this copy was made, or 0.
    """

    __slots__ = ("checksums", "crc", "digest", "length", "metadata", "note", "position", "ring", "way")

    def __init__(
        self, ring: RecordRing, digest: bytes, checksums: bytes, metadata: bytes, length: int
    ) -> None:
        self.ring = ring
        self.digest = digest
        self.checksums = checksums  # the running checksum after every `CHECKSUM_BYTES` of the body
        self.metadata = metadata
        self.length = length
        self.note = 0.0
        self.position = self.way = self.crc = 0

    @property
    def body_offset(self) -> int:
        """The number of bytes in the ring before the body."""
        return _PREFIX_BYTES + _FIELDS_BYTES + len(self.checksums) + len(self.metadata)

    @property
    def size(self) -> int:
        """The number of bytes that the record occupies in the ring."""
        return _round_up(self.body_offset + self.length, ALIGNMENT)


class RecordRing:
    """
    One worker's mapping of the shared memory, at one size.

    Attributes:
        capacity: The ring's size in bytes, without the header and the index.
        evicted: The number of records that this worker has evicted. The caller may reset it.
        on_unlink: Called with each record that this worker removes or evicts.
    """

    def __init__(self, fd: int, size: int) -> None:
        """
        Map `size` bytes of a file from `create_growable_memfd`, which must stay open.

        `size` must be at least `MEMORY_BYTES_MIN`. If the memory was last used at another size, all its
        records are discarded.

        Raises:
            OSError, OverflowError: The file cannot be extended or mapped.
        """
        size -= size % ALIGNMENT
        self._buckets = max(1, size // (BYTES_PER_WAY * WAYS))
        ways = self._buckets * WAYS
        self._tags_at = _INDEX_AT + ways * 8
        self._ring_at = _round_up(_INDEX_AT + ways * _WAY_BYTES, ALIGNMENT)
        self.capacity = size - self._ring_at
        with suppress(PermissionError):  # The file is already larger, and is sealed against shrinking.
            os.ftruncate(fd, size)
        self._fd = fd
        self._size = size
        self._memory = mmap.mmap(fd, size)
        view, used_at = memoryview(self._memory), self._tags_at + ways * 4
        self._header = view[:_CLAIMS_AT].cast("q")
        self._positions = view[_INDEX_AT : self._tags_at].cast("q")  # 0 in an empty way
        self._used = view[used_at : used_at + ways]
        self._flagged = view[used_at + ways : used_at + 2 * ways]
        self._crc = _load_crc()
        self.evicted = 0
        self.on_unlink: Callable[[Record], None] | None = None
        self._moved_records = self._movable_bytes = self._moved_bytes = 0  # in the current `append`
        if self._header[_SIZE_WORD] == size:
            release_pages(fd, size)  # This worker may have written there before it learned of the size.
        else:
            release_pages(fd, _CLAIMS_AT)
            os.lseek(fd, ALIGNMENT, os.SEEK_CUR)  # No record has position 0.
            # The new salt changes all digests, so no earlier record can be found.
            self._memory[:_CLAIMS_AT] = os.urandom(_SALT_BYTES).ljust(_CLAIMS_AT, b"\0")
            self._header[_SIZE_WORD] = size

    @property
    def live_bytes(self) -> int:
        """The size of all records in the index. It is an estimate if updates have been lost."""
        total: int = sum(self._header[_COUNTERS_WORD : _COUNTERS_WORD + _COUNTERS])
        return max(0, min(total, self.capacity))

    @property
    def is_resized(self) -> bool:
        """Whether another process has since used the memory at another size, or has disabled the cache."""
        size: int = self._header[_SIZE_WORD]
        return size != self._size

    @property
    def salt(self) -> bytes:
        """The random bytes on which all digests depend."""
        return self._memory[8:_SALT_BYTES]

    def digest(self, key: bytes) -> bytes:
        """Return a key's digest. It is salted, so that clients cannot construct colliding keys."""
        return blake2b(self.salt + key, digest_size=16).digest()

    # Reading.

    def find(self, digest: bytes, besides: Record | None = None) -> list[Record]:
        """Return the intact records that have this digest, in no particular order. Leave out `besides`."""
        skipped = 0 if besides is None else besides.position
        start = self._tags_at + self._first_way(digest) * 4
        tag, end = digest[:4], start + WAYS * 4
        records: list[Record] = []
        at = self._memory.find(tag, start, end)
        while at >= 0:
            position: int = self._positions[(at - self._tags_at) // 4]
            record = self._read_record(position) if at % 4 == 0 and position != skipped else None
            if record is not None and record.digest == digest and self._is_intact(record.position):
                records.append(record)
            at = self._memory.find(tag, at + 1, end)
        return records

    def records(self) -> Iterator[Record]:
        """Yield all intact records, newest first."""
        for position in sorted(filter(None, self._positions), reverse=True):
            record = self._read_record(position)
            if record is not None and self._is_intact(position):
                yield record

    def read_body(self, record: Record, start: int, end: int) -> bytes | None:
        """Return a copy of bytes `start` to `end` of a body, or None if they have been overwritten."""
        if start == end:
            return b""
        first, last = start // CHECKSUM_BYTES, (end - 1) // CHECKSUM_BYTES
        offset = first * CHECKSUM_BYTES
        size = min((last + 1) * CHECKSUM_BYTES, record.length) - offset
        data = self._read(record.position + record.body_offset + offset, size)
        before = _checksum_at(record.checksums, first - 1) if first else 0
        if self._crc(before, data) != _checksum_at(record.checksums, last):
            return None
        return data[start - offset : end - offset] if self._is_intact(record.position) else None

    def is_linked(self, record: Record) -> bool:
        """Whether the index still refers to a record: it has not been removed, evicted or moved."""
        position: int = self._positions[record.way]
        return position == record.position

    def _first_way(self, digest: bytes) -> int:
        return int.from_bytes(digest[4:11], "little") % self._buckets * WAYS

    def _head(self) -> int:
        return os.lseek(self._fd, 0, os.SEEK_CUR)

    def _is_intact(self, position: int) -> bool:
        """Whether no writer has reserved the space of the record at `position` again."""
        return self._head() <= position + self.capacity

    def _read(self, position: int, size: int) -> bytes:
        at = self._ring_at + position % self.capacity
        wrapped = at + size - self._size
        if wrapped <= 0:
            return self._memory[at : at + size]
        return self._memory[at:] + self._memory[self._ring_at : self._ring_at + wrapped]

    def _read_record(self, position: int) -> Record | None:
        """Return the record at `position` if its checksum is right and the index refers to it."""
        if position <= 0:
            return None
        fixed = self._read(position, _PREFIX_BYTES + _FIELDS_BYTES)
        fields: tuple[int, int, int, int, bytes] = _FIELDS.unpack_from(fixed, _PREFIX_BYTES)
        stored_position, way, metadata_length, length, digest = fields
        if stored_position != position or not 0 <= way < self._buckets * WAYS:
            return None
        if metadata_length < 0 or length < 0 or metadata_length + length > self.capacity:
            return None
        checksums_length = _round_up(length, CHECKSUM_BYTES) // CHECKSUM_BYTES * 4
        rest = self._read(position + len(fixed), checksums_length + metadata_length)
        prefix: tuple[bytes, int, float, int] = _PREFIX.unpack_from(fixed)
        _, crc, note, note_hash = prefix
        if self._crc(0, fixed[_PREFIX_BYTES:] + rest) != crc:
            return None
        record = Record(self, digest, rest[:checksums_length], rest[checksums_length:], length)
        record.position, record.way, record.crc = position, way, crc
        if note and note_hash == hash((note, crc)):
            record.note = note
        return record if self.is_linked(record) else None

    # Flags and notes, which are the only parts of a record that change.

    def mark_used(self, record: Record) -> None:
        """Protect a record from its next eviction."""
        self._used[record.way] = 1

    def is_used(self, record: Record) -> bool:
        """Whether `mark_used` has been called since the record was written or moved."""
        return bool(self._used[record.way])

    def set_flag(self, record: Record) -> None:
        """Set a flag that the caller defines. In a race, another record may get the flag instead."""
        self._flagged[record.way] = 1

    def is_flagged(self, record: Record) -> bool:
        """Whether `set_flag` has been called for a record."""
        return bool(self._flagged[record.way])

    def write_note(self, record: Record, note: float) -> None:
        """Set a record's `note`. In a race, the note may be lost, but no other record gets it."""
        if self.is_linked(record) and self._is_intact(record.position):
            self._write(record.position + _NOTE_AT, _NOTE.pack(note, hash((note, record.crc))))

    # Writing.

    def append(self, digest: bytes, metadata: bytes, body: bytes) -> Record | None:
        """
        Add a record, and keep any others that have the same digest.

        Return None if it needs over three quarters of the ring, or if another worker has resized
        the memory.
        """
        record = Record(self, digest, self._body_checksums(body), metadata, len(body))
        if record.size > self.capacity * 3 // 4 or self._header[_SIZE_WORD] != self._size:
            return None
        self._moved_records = self._moved_bytes = 0
        self._movable_bytes = (self.capacity - record.size) // 2
        moving: list[tuple[Record, bytes]] = []
        position = self._reserve(record.size, moving)
        while moving:
            old, old_body = moving.pop()
            self._move(old, old_body, self._reserve(old.size, moving))
        record.way = way = self._free_way(digest)
        self._write_record(record, body, position)
        tag_at = self._tags_at + way * 4
        self._memory[tag_at : tag_at + 4] = digest[:4]
        self._flagged[way] = 0
        self._link(record)
        return record

    def unlink(self, record: Record) -> None:
        """Remove a record from the index, if it is still there."""
        if self.is_linked(record):
            self._positions[record.way] = 0
            self._count_live_bytes(record.position, -record.size)
            if self.on_unlink is not None:
                self.on_unlink(record)

    def _link(self, record: Record) -> None:
        self._used[record.way] = 0
        memory_fence()  # Otherwise a reader could find the record incomplete, which is a miss.
        self._positions[record.way] = record.position
        self._count_live_bytes(record.position, record.size)

    def _body_checksums(self, body: bytes) -> bytes:
        crc = 0
        checksums: list[bytes] = []
        for at in range(0, len(body), CHECKSUM_BYTES):
            crc = self._crc(crc, body[at : at + CHECKSUM_BYTES])
            checksums.append(crc.to_bytes(4, "little"))
        return b"".join(checksums)

    def _reserve(self, size: int, moving: list[tuple[Record, bytes]]) -> int:
        """Reserve space and return its position. Evict its records, or add copies of them to `moving`."""
        end = os.lseek(self._fd, size, os.SEEK_CUR)
        start, zone = end - size, self.capacity // _ZONES
        for entered in range(start // zone + 1, end // zone + 1):
            self._header[_COUNTERS_WORD + (entered + _ZONES) % _COUNTERS] = 0
        position, stop = max(0, start - self.capacity), end - self.capacity
        while (position := self._find_marker(position, stop)) < stop:
            record = self._read_record(position)
            if record is None:
                position += ALIGNMENT
                continue
            position += record.size
            if self._deserves_moving(record):
                body = self._read(record.position + record.body_offset, record.length)
                # If the record extends beyond the reserved space, the next writer overwrites its end.
                if position <= stop or self._head() == end:
                    self._moved_records += 1
                    self._moved_bytes += record.size
                    moving.append((record, body))
                    continue
            self.unlink(record)
            self.evicted += 1
        return start

    def _find_marker(self, position: int, stop: int) -> int:
        """Return the first position before `stop` at which a record may start, or else `stop`."""
        marker = self._memory[:8]
        while position < stop:
            at = self._ring_at + position % self.capacity
            end = min(at + stop - position, self._size)
            found = self._memory.find(marker, at, end)
            if found >= 0:
                return position + _round_up(found - at, ALIGNMENT)
            position += end - at
        return stop

    def _deserves_moving(self, record: Record) -> bool:
        if self._moved_records >= MOVED_RECORDS_MAX or self._moved_bytes >= MOVED_BYTES_MAX:
            return False
        if self._moved_bytes + record.size > self._movable_bytes:
            return False
        return self.is_used(record) or self.live_bytes < self.capacity * 3 // 4

    def _move(self, record: Record, body: bytes, position: int) -> None:
        """Write a record again at `position`, unless it has been removed meanwhile."""
        old_position = record.position
        self._write_record(record, body, position)
        if self._positions[record.way] == old_position:
            self._count_live_bytes(old_position, -record.size)
            self._link(record)

    def _free_way(self, digest: bytes) -> int:
        """Return an empty way in a digest's bucket. If there is none, evict the oldest unused record."""
        first = self._first_way(digest)
        positions: tuple[int, ...] = _BUCKET.unpack_from(self._memory, _INDEX_AT + first * 8)
        if 0 in positions:
            return first + positions.index(0)
        oldest = min(positions)
        if not self._is_intact(oldest):  # The worker that overwrote it was killed.
            return first + positions.index(oldest)
        way = min([(self._used[first + at], positions[at], first + at) for at in range(WAYS)])[2]
        record = self._read_record(positions[way - first])
        if record is not None:
            self.unlink(record)
            self.evicted += 1
        return way

    def _write_record(self, record: Record, body: bytes, position: int) -> None:
        fields = _FIELDS.pack(position, record.way, len(record.metadata), record.length, record.digest)
        checked = fields + record.checksums + record.metadata
        record.position, record.crc = position, self._crc(0, checked)
        prefix = _PREFIX.pack(self._memory[:8], record.crc, record.note, hash((record.note, record.crc)))
        self._write(position, prefix + checked)
        self._write(position + record.body_offset, body)

    def _write(self, position: int, data: bytes) -> None:
        at = self._ring_at + position % self.capacity
        room = self._size - at
        if len(data) <= room:
            self._memory[at : at + len(data)] = data
        else:
            self._memory[at:] = data[:room]
            self._memory[self._ring_at : self._ring_at + len(data) - room] = data[room:]

    def _count_live_bytes(self, position: int, change: int) -> None:
        self._header[_COUNTERS_WORD + position // (self.capacity // _ZONES) % _COUNTERS] += change

    # Claims are advisory. A lost or torn claim causes an extra fetch or a short wait.

    def claim(self, digest: bytes, started: float, expires: float) -> None:
        """Store the start and expiry times of the fetch that `digest` identifies."""
        at = _claim_offset(digest)
        self._memory[at : at + _CLAIM.size] = _CLAIM.pack(digest, started, expires)

    def read_claim(self, digest: bytes) -> tuple[float, float]:
        """Return the last times that `claim` stored for `digest`, or zeros."""
        found: tuple[bytes, float, float] = _CLAIM.unpack_from(self._memory, _claim_offset(digest))
        return (found[1], found[2]) if found[0] == digest else (0.0, 0.0)


def has_size(fd: int, size: int) -> bool:
    """Whether the memory is in use at `size`, so that a new `RecordRing` would keep its records."""
    found = int.from_bytes(os.pread(fd, 8, _SIZE_WORD * 8), sys.byteorder)
    return found > 0 and found == size - size % ALIGNMENT


def release_pages(fd: int, start: int) -> None:
    """Return the shared memory's whole pages from offset `start` to the kernel. They then read as zeros."""
    start, size = _round_up(start, mmap.PAGESIZE), os.fstat(fd).st_size
    if start < size:
        # Some sandboxes lack MADV_REMOVE. The pages then stay allocated, which affects no response.
        with suppress(OSError), mmap.mmap(fd, size - start, offset=start) as memory:
            memory.madvise(_MADV_REMOVE)


def _round_up(number: int, multiple: int) -> int:
    return (number + multiple - 1) // multiple * multiple


def _checksum_at(checksums: bytes, index: int) -> int:
    return int.from_bytes(checksums[index * 4 : index * 4 + 4], "little")


def _claim_offset(digest: bytes) -> int:
    return _CLAIMS_AT + int.from_bytes(digest[:4], "little") % CLAIMS_MAX * _CLAIM.size


def _load_crc() -> Crc:
    """Return the fastest checksum. CRC-32C uses a CPU instruction, and is seven times as fast as zlib."""
    import google_crc32c  # noqa: PLC0415  # A worker without a cache does not need its memory.

    if google_crc32c.implementation != "c":
        return lambda crc, data: zlib.crc32(data, crc)
    extend: Crc = google_crc32c.extend
    return extend
