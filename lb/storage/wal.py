"""
The on-disk format of the write-ahead log: segments, frames and records.

This module only encodes and decodes bytes; `log_store` does the I/O.

A segment is a fixed-size, pre-zeroed file with a header in its first sector, followed by frames. A
frame holds everything that one fdatasync makes durable. It starts on a sector boundary, so writing
it never touches a sector that is already durable. The frame header has its own checksum, so its
length field can be trusted, and it includes the previous frame's checksum, which chains the frames.
A frame is written only after the previous one has been synced, so a frame that follows a bad one
proves that the bad one was once durable.

The reader therefore distinguishes two kinds of bad frame. A *torn tail* is an unacknowledged write
interrupted by a power failure: the last frame of the last segment, with a sector missing. It can be
truncated without loss. Anything else is corruption of acknowledged data and raises `CorruptLog`.
The member must then not vote again, because it may have forgotten a vote.

There is no CRC-32 fallback for machines without hardware CRC-32C. The checksum library has a pure
Python implementation for them, and a single algorithm is easier to trust than two.
"""

import struct
from collections.abc import Iterable, Sequence
from dataclasses import field

import google_crc32c

from lb.errors import StartError
from lb.raft.messages import ConfState, Entry, EntryKind, HardState, SnapMeta
from lb.support.fast_dataclass import dataclass

SECTOR = 512
FORMAT = 1
CRC32C = 1  # The checksum type in a segment header; currently the only one.

SEGMENT_MAGIC = b"accrdwal"
FRAME_MAGIC = int.from_bytes(b"lbfr", "little")

# magic, format, checksum type, size, cluster ID, member ID, segment number, first frame's seq,
# first index, checksum of the previous segment's last frame
_SEGMENT = struct.Struct("<8sHH4xQ16sQQQQI")
# magic, body length, body checksum, previous frame's checksum, number of all-zero sectors as
# written, reserved, seq, first index, format, flags
_FRAME = struct.Struct("<IIIIIIQQBB6x")
_CRC = struct.Struct("<I")
FRAME_HEADER_BYTES = _FRAME.size + _CRC.size  # Includes the header's own checksum.

_HARD = struct.Struct("<BQQQ")  # 1, term, vote, commit
_ENTRY = struct.Struct("<BQQBI")  # 2, index, term, kind, length; data follows
_MARK = struct.Struct("<BQQBHH")  # 3, index, term, restart, voters, learners; member IDs follow
_ZEROS = bytes(SECTOR)


class CorruptLog(StartError):  # noqa: N818  # Names a finding, not a failed operation.
    """Acknowledged data is missing or corrupt. The member must not vote under its old ID."""

    def __init__(self, file: str, offset: int, reason: str) -> None:
        super().__init__(
            f"{file}, byte {offset}: {reason}",
            "this member's log is corrupt: remove raft/ from its data_dir and restart it to "
            "rejoin with a new member ID",
        )
        self.file = file
        self.offset = offset
        self.reason = reason


@dataclass(frozen=True, slots=True)
class LogIdentity:
    """The owner of a log: the cluster's random ID and the member's ID."""

    cluster: bytes
    member: int


@dataclass(frozen=True, slots=True)
class SnapshotMark:
    """
    A record that the snapshot `meta` now covers all entries up to its index.

    If `restart` is set, the snapshot replaces the log, and all earlier entries are discarded.
    """

    meta: SnapMeta
    restart: bool


Record = HardState | Entry | SnapshotMark


@dataclass(frozen=True, slots=True)
class FrameSeqAndChecksum:
    """A frame's sequence number and checksum, to which the next frame is chained."""

    seq: int
    crc: int


@dataclass(frozen=True, slots=True)
class SegmentHeader:
    """The contents of a segment's first sector."""

    identity: LogIdentity
    number: int  # consecutive, starting at 1
    size: int
    first_index: int  # the first entry it may hold, unless a later leader overwrote earlier ones
    previous: FrameSeqAndChecksum  # the last frame of the previous segment

    def encode(self) -> bytes:
        header = _SEGMENT.pack(
            SEGMENT_MAGIC,
            FORMAT,
            CRC32C,
            self.size,
            self.identity.cluster,
            self.identity.member,
            self.number,
            self.previous.seq + 1,
            self.first_index,
            self.previous.crc,
        )
        return (header + _CRC.pack(checksum(header))).ljust(SECTOR, b"\0")

    @property
    def salt(self) -> int:
        """The seed of this segment's frame checksums, so that other segments' frames fail them."""
        return checksum(self.encode())


@dataclass(frozen=True, slots=True)
class Frame:
    """A decoded, intact frame."""

    seq: int
    offset: int
    size: int
    crc: int
    records: tuple[Record, ...]


@dataclass(frozen=True, slots=True)
class TornWrite:
    """A write interrupted by a power failure. All data from `offset` onwards is invalid."""

    offset: int
    stop: int
    reason: str


@dataclass(slots=True)
class Segment:
    """A decoded segment."""

    name: str
    header: SegmentHeader
    frames: list[Frame] = field(default_factory=list)
    end: int = SECTOR  # The offset of the next frame.
    torn: TornWrite | None = None

    @property
    def link(self) -> FrameSeqAndChecksum:
        """The link to which the next frame is chained."""
        if self.frames:
            return FrameSeqAndChecksum(self.frames[-1].seq, self.frames[-1].crc)
        return self.header.previous

    @property
    def last_index(self) -> int:
        """The highest entry index in the segment, or 0 if it has no entries."""
        records = (record for frame in self.frames for record in frame.records)
        return max((r.index for r in records if isinstance(r, Entry)), default=0)

    def corruption(self, reason: str) -> CorruptLog:
        """Return the error for damage that follows the last intact frame."""
        return CorruptLog(self.name, self.end, reason)


def checksum(data: bytes, start: int = 0) -> int:
    """Return the CRC-32C of `data`, continuing from the checksum `start`."""
    return int(google_crc32c.extend(start, data))


def segment_name(number: int) -> str:
    """Return the segment's file name. Names sort in numeric order."""
    return f"wal-{number:010d}"


def round_up_to_sector(size: int) -> int:
    """Round `size` up to a multiple of the sector size."""
    return -(-size // SECTOR) * SECTOR


# --- Writing ----------------------------------------------------------------------------------


def encode_records(records: Iterable[Record]) -> bytes:
    """Encode records as a frame body."""
    parts: list[bytes] = []
    for record in records:
        match record:
            case HardState(term=term, vote=vote, commit=commit):
                parts.append(_HARD.pack(1, term, vote, commit))
            case Entry(index=index, term=term, kind=kind, data=data):
                parts += (_ENTRY.pack(2, index, term, kind, len(data)), data)
            case SnapshotMark(meta=meta, restart=restart):
                voters, learners = sorted(meta.conf.voters), sorted(meta.conf.learners)
                counts = len(voters), len(learners)
                parts.append(_MARK.pack(3, meta.index, meta.term, restart, *counts))
                parts.append(struct.pack(f"<{sum(counts)}Q", *voters, *learners))
    return b"".join(parts)


def encode_frame(
    salt: int, previous: FrameSeqAndChecksum, records: Sequence[Record]
) -> tuple[bytes, FrameSeqAndChecksum]:
    """Encode the frame that follows `previous`. Return its bytes and the link for the next one."""
    body = encode_records(records)
    first = next((record.index for record in records if isinstance(record, Entry)), 0)
    length = len(body)
    # Pad with ones, so that a single flipped bit cannot make the last sector look unwritten.
    body = body.ljust(round_up_to_sector(FRAME_HEADER_BYTES + length) - FRAME_HEADER_BYTES, b"\xff")
    header = _FRAME.pack(
        FRAME_MAGIC,
        length,
        checksum(body, salt),
        previous.crc,
        _count_zero_sectors(b"\1" * FRAME_HEADER_BYTES + body),
        0,
        previous.seq + 1,
        first,
        FORMAT,
        0,
    )
    crc = checksum(header, salt)
    return header + _CRC.pack(crc) + body, FrameSeqAndChecksum(previous.seq + 1, crc)


def _count_zero_sectors(data: bytes) -> int:
    """Count the all-zero sectors, which are indistinguishable from unwritten ones."""
    if _ZEROS not in data:
        return 0
    return sum(data[at : at + SECTOR] == _ZEROS for at in range(0, len(data), SECTOR))


# --- Reading ----------------------------------------------------------------------------------


def read_segment(name: str, data: bytes, previous: Segment | None, last: bool) -> Segment:
    """
    Decode a segment, and check that it follows `previous` if that is given.

    Raises:
        CorruptLog: The segment is corrupt. A torn tail is allowed only if `last` is true.
    """
    segment = decode_segment_header(name, data, previous)
    read_frames(segment, data, last)
    return segment


def decode_segment_header(name: str, data: bytes, previous: Segment | None) -> Segment:
    """Decode and validate only the segment's header."""
    segment = Segment(name, _read_header(name, data))
    if previous is not None:
        _check_segment_order(segment, previous)
    return segment


def read_frames(segment: Segment, data: bytes, last: bool) -> None:
    """Decode frames into `segment`. On `CorruptLog`, it keeps the frames before the damage."""
    salt = segment.header.salt
    while segment.end < segment.header.size:
        found = _read_frame(segment, data, salt)
        if found is None:
            break
        if isinstance(found, TornWrite):
            if not last:
                raise segment.corruption(
                    f"{found.reason}, but later cluster log files exist, so stored changes were lost"
                )
            segment.torn = found
            break
        segment.frames.append(found)
        segment.end += found.size


def _read_header(name: str, data: bytes) -> SegmentHeader:
    sector = data[:SECTOR]
    if len(sector) < SECTOR:
        raise CorruptLog(name, len(sector), "the header of the cluster log file is truncated")
    magic, version, kind, size, cluster, member, number, seq, first, crc = _SEGMENT.unpack_from(sector)
    if magic != SEGMENT_MAGIC:
        raise CorruptLog(name, 0, "the file is not a cluster log file")
    if version != FORMAT or kind != CRC32C:
        raise CorruptLog(
            name,
            8,
            f"the cluster log file has format {version}.{kind}, but this version reads {FORMAT}.{CRC32C}",
        )
    header = SegmentHeader(
        LogIdentity(cluster, member), number, size, first, FrameSeqAndChecksum(seq - 1, crc)
    )
    if seq == 0 or header.encode() != sector:
        raise CorruptLog(name, 0, "the cluster log file is corrupt: header checksum mismatch")
    if segment_name(number) != name.rpartition("/")[2]:
        raise CorruptLog(
            name,
            0,
            f"the cluster log file has the wrong name: the header identifies the file as segment {number}",
        )
    if len(data) > size:
        raise CorruptLog(
            name,
            size,
            f"the cluster log file is corrupt: it is larger than its original size of {size} bytes",
        )
    return header


def _check_segment_order(segment: Segment, previous: Segment) -> None:
    header, name = segment.header, segment.name
    if header.identity != previous.header.identity:
        raise CorruptLog(
            name, 0, "the cluster log file belongs to a different member or cluster than the previous file"
        )
    if header.number != previous.header.number + 1:
        raise CorruptLog(name, 0, f"a cluster log file is missing: segment {previous.header.number + 1}")
    if header.previous != previous.link:
        raise previous.corruption(
            f"the cluster log files do not line up: this file ends with record {previous.link.seq}, "
            f"but {name} continues from record {header.previous.seq}",
        )


def _read_frame(segment: Segment, data: bytes, salt: int) -> Frame | TornWrite | None:
    """Decode the frame at `segment.end`. Return None if the rest of the segment is unused."""
    offset, previous = segment.end, segment.link
    sector = data[offset : offset + SECTOR]
    if not any(sector):
        rest = data[offset:]
        if rest.count(0) == len(rest):
            return None
        reason = "a log record was only partly written: the frame's first sector is missing"
        return _confirm_torn_write(segment, data, salt, offset + SECTOR, reason)
    if len(sector) < FRAME_HEADER_BYTES:
        return TornWrite(offset, len(data), "the frame header is truncated")
    header = _read_frame_header(sector, salt)
    if header is None:
        raise segment.corruption("a cluster log record is corrupt: frame header checksum mismatch")
    if (header.seq, header.previous_crc) != (previous.seq + 1, previous.crc):
        raise segment.corruption(
            f"cluster log records are out of sequence: found frame {header.seq} where frame "
            f"{previous.seq + 1} was expected",
        )
    return _read_body(segment, data, salt, header)


def _read_body(segment: Segment, data: bytes, salt: int, header: _FrameHeader) -> Frame | TornWrite:
    """Decode the body of a frame whose header has been verified."""
    offset = segment.end
    stop = offset + round_up_to_sector(FRAME_HEADER_BYTES + header.length)
    if stop > segment.header.size:
        raise segment.corruption("a stored record (frame) extends past the end of the cluster log file")
    if stop > len(data):
        return TornWrite(offset, len(data), "the frame is truncated")
    body = data[offset + FRAME_HEADER_BYTES : stop]
    if checksum(body, salt) != header.body_crc:
        if _count_zero_sectors(data[offset:stop]) <= header.zero_sectors:
            raise segment.corruption("a cluster log record is corrupt: frame checksum mismatch")
        reason = "a log record was only partly written: a sector of the frame is missing"
        return _confirm_torn_write(segment, data, salt, stop, reason)
    try:
        records = tuple(decode_records(body[: header.length]))
    except (ValueError, struct.error) as error:
        reason = f"a fully written cluster log record has invalid contents: {error}"
        raise segment.corruption(reason) from None
    return Frame(header.seq, offset, stop - offset, header.crc, records)


def _confirm_torn_write(segment: Segment, data: bytes, salt: int, stop: int, reason: str) -> TornWrite:
    """Report a torn frame, or raise `CorruptLog` if a later frame proves it was once durable."""
    for at in range(stop, len(data), SECTOR):
        header = _read_frame_header(data[at : at + SECTOR], salt)
        if header is not None and header.seq > segment.link.seq:
            raise segment.corruption(
                f"{reason}, but a later cluster log record (frame {header.seq}) follows, so stored "
                "changes were lost",
            )
    return TornWrite(segment.end, stop, reason)


@dataclass(frozen=True, slots=True)
class _FrameHeader:
    length: int
    body_crc: int
    previous_crc: int
    zero_sectors: int
    seq: int
    crc: int


def _read_frame_header(sector: bytes, salt: int) -> _FrameHeader | None:
    if len(sector) < FRAME_HEADER_BYTES:
        return None
    magic, length, body_crc, previous, zeros, _, seq, _, version, _ = _FRAME.unpack_from(sector)
    (crc,) = _CRC.unpack_from(sector, _FRAME.size)
    if magic != FRAME_MAGIC or version != FORMAT or checksum(sector[: _FRAME.size], salt) != crc:
        return None
    return _FrameHeader(length, body_crc, previous, zeros, seq, crc)


def decode_records(body: bytes) -> Iterable[Record]:
    """Decode a frame body. Raise ValueError or struct.error if it is malformed."""
    at = 0
    while at < len(body):
        kind = body[at]
        if kind == 1:
            _, term, vote, commit = _HARD.unpack_from(body, at)
            at += _HARD.size
            yield HardState(term, vote, commit)
        elif kind == 2:
            _, index, term, entry_kind, length = _ENTRY.unpack_from(body, at)
            at += _ENTRY.size
            if at + length > len(body):
                raise ValueError(f"cluster log entry {index} is longer than the record that contains it")
            yield Entry(index, term, EntryKind(entry_kind), body[at : at + length])
            at += length
        elif kind == 3:
            _, index, term, restart, voters, learners = _MARK.unpack_from(body, at)
            at += _MARK.size
            ids = struct.unpack_from(f"<{voters + learners}Q", body, at)
            at += 8 * len(ids)
            conf = ConfState(frozenset(ids[:voters]), frozenset(ids[voters:]))
            yield SnapshotMark(SnapMeta(index, term, conf), bool(restart))
        else:
            raise ValueError(f"the cluster log has an unknown record type {kind}")


# --- Replay -----------------------------------------------------------------------------------


class WalReplay:
    """Rebuilds a member's state from its records, which must be supplied in order."""

    def __init__(self) -> None:
        self.hard: HardState | None = None
        self.mark: SnapMeta | None = None
        self.entries: list[Entry] = []  # Contiguous; may start anywhere up to mark.index + 1.

    def apply_record(self, record: Record) -> None:
        """Apply one record. Raise ValueError if it is inconsistent with earlier records."""
        match record:
            case HardState():
                self._apply_hard_state(record)
            case SnapshotMark(meta=meta, restart=restart):
                if self.mark is not None and meta.index < self.mark.index:
                    raise ValueError(
                        f"the cluster log is out of order: a snapshot at index {meta.index} follows"
                        f" one at index {self.mark.index}"
                    )
                self.mark = meta
                if restart:
                    self.entries.clear()
            case Entry(index=index):
                self._apply_entry(record, index)

    def _apply_hard_state(self, hard: HardState) -> None:
        if self.hard is not None and hard.term < self.hard.term:
            raise ValueError(
                f"the cluster log is out of order: term {hard.term} follows term {self.hard.term}"
            )
        self.hard = hard

    def _apply_entry(self, entry: Entry, index: int) -> None:
        if self.entries:
            first = self.entries[0].index
            if index > first + len(self.entries):
                raise ValueError(
                    f"the cluster log has a gap: entry {index} follows entry {self.entries[-1].index}"
                )
            # An entry truncates any existing entries at or after its index.
            del self.entries[max(0, index - first) :]
        self.entries.append(entry)

    def finish(self) -> tuple[HardState, SnapMeta]:
        """Return the final hard state and snapshot mark. Raise ValueError if data is missing."""
        if self.hard is None or self.mark is None:
            raise ValueError("the cluster log is missing its leader election state (term and vote)")
        mark, last = self.mark, self.mark.index
        if self.entries:
            if self.entries[0].index > mark.index + 1:
                raise ValueError(
                    f"the cluster log is missing entries {mark.index + 1} to {self.entries[0].index - 1}"
                )
            last = max(last, self.entries[-1].index)
        if self.hard.commit > last:
            raise ValueError(
                f"the cluster log ends at entry {last}, but entry {self.hard.commit} was committed"
            )
        commit = max(self.hard.commit, mark.index)
        return HardState(self.hard.term, self.hard.vote, commit), mark
