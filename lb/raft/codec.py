"""
Wire encoding of consensus messages.

Decoding is strict: it rejects anything that `encode` would not produce, and checks every length
against a limit before using it. The encoding is canonical, so decoding and re-encoding a message
gives the same bytes. `Node.step` validates the meaning of a message.
"""

import struct
from typing import Final

from lb.errors import AccordError
from lb.raft.membership import LEARNERS_MAX, VOTERS_MAX
from lb.raft.messages import ConfState, Entry, EntryKind, Message, MessageType, SnapChunk, SnapMeta

MESSAGE_BYTES_MAX: Final = 4 << 20
ENTRIES_MAX: Final = 65_536
CTX_BYTES_MAX: Final = 64
NUMBER_MAX: Final = (1 << 63) - 1

_REJECT: Final = 1
_CHUNK: Final = 2

# type, flags, from, to, term, log index and term, commit, hint index and term, ctx length, entry
# count
_HEADER: Final = struct.Struct("<BBQQQQQQQQBI")
_ENTRY: Final = struct.Struct("<QQBI")  # index, term, kind, length
# index, term, voter count, learner count, offset, total, chunk CRC, snapshot CRC, length
_CHUNK_HEADER: Final = struct.Struct("<QQHHQQIII")
_MEMBER: Final = struct.Struct("<Q")
_FROM_TO: Final = struct.Struct("<2xQQ")  # The sender and recipient fields of `_HEADER`.

_TYPES_WITH_ENTRIES: Final = frozenset({MessageType.APPEND, MessageType.PROPOSE, MessageType.VOTE_REPLY})
_TYPES: Final = {int(kind): kind for kind in MessageType}
_KINDS: Final = {int(kind): kind for kind in EntryKind}


class BadMessageError(AccordError):
    """The bytes are not a valid message. The sender is faulty or is not a cluster member."""


def encode(message: Message) -> bytes:
    """Serialise a message."""
    flags = (_REJECT if message.reject else 0) | (_CHUNK if message.chunk else 0)
    parts = [
        _HEADER.pack(
            message.type,
            flags,
            message.frm,
            message.to,
            message.term,
            message.log_index,
            message.log_term,
            message.commit,
            message.hint_index,
            message.hint_term,
            len(message.ctx),
            len(message.entries),
        ),
        message.ctx,
    ]
    for entry in message.entries:
        parts += (_ENTRY.pack(entry.index, entry.term, entry.kind, len(entry.data)), entry.data)
    if message.chunk is not None:
        parts += _encode_chunk(message.chunk)
    return b"".join(parts)


def _encode_chunk(chunk: SnapChunk) -> list[bytes]:
    meta = chunk.meta
    voters, learners = sorted(meta.conf.voters), sorted(meta.conf.learners)
    header = _CHUNK_HEADER.pack(
        meta.index,
        meta.term,
        len(voters),
        len(learners),
        chunk.offset,
        chunk.total,
        chunk.crc,
        chunk.snapshot_crc,
        len(chunk.data),
    )
    return [header, *map(_MEMBER.pack, voters), *map(_MEMBER.pack, learners), chunk.data]


def decode(data: bytes) -> Message:
    """Parse a message. Raise `BadMessageError` if it is malformed or too large."""
    if len(data) > MESSAGE_BYTES_MAX:
        raise BadMessageError(
            f"the Raft message from a cluster member has {len(data)} bytes, more than the limit "
            f"of {MESSAGE_BYTES_MAX}"
        )
    return _MessageReader(data).read_message()


def peek_sender_recipient(data: bytes) -> tuple[int, int]:
    """Return only the (sender, recipient) IDs. Raise `BadMessageError` on a truncated header."""
    raise_bad_message_if(len(data) < _HEADER.size, "truncated")
    frm, to = _FROM_TO.unpack_from(data)
    return frm, to


def peek_type(data: bytes) -> int:
    """Return only the number of the `MessageType`. Raise `BadMessageError` on a truncated header."""
    raise_bad_message_if(len(data) < _HEADER.size, "truncated")
    return data[0]


class _MessageReader:
    """A cursor over the bytes of one message."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._offset = 0

    def read_message(self) -> Message:
        kind, flags, *numbers, ctx_bytes, count = self._unpack(_HEADER)
        raise_bad_message_if(kind not in _TYPES, "unknown message type")
        raise_bad_message_if(flags > _REJECT | _CHUNK, "unknown flags")
        raise_bad_message_if(max(numbers) > NUMBER_MAX, "a number out of range")
        frm, to, term, log_index, log_term, commit, hint_index, hint_term = numbers
        raise_bad_message_if(not frm or not to, "missing sender or recipient")
        raise_bad_message_if(ctx_bytes > CTX_BYTES_MAX, "the context is too long")
        raise_bad_message_if(count > ENTRIES_MAX, "too many entries")
        type_ = _TYPES[kind]
        raise_bad_message_if(
            bool(count) and type_ not in _TYPES_WITH_ENTRIES, "entries are not allowed in this message type"
        )
        has_chunk = bool(flags & _CHUNK)
        may_have_chunk = type_ in (MessageType.SNAPSHOT, MessageType.VOTE_REPLY)
        raise_bad_message_if(
            has_chunk and not may_have_chunk, "a snapshot is not allowed in this message type"
        )
        raise_bad_message_if(type_ is MessageType.SNAPSHOT and not has_chunk, "the snapshot has no data")
        ctx = self._read_bytes(ctx_bytes)
        entries = tuple([self._read_entry() for _ in range(count)])
        chunk = self._read_chunk() if has_chunk else None
        raise_bad_message_if(self._offset != len(self._data), "trailing bytes")
        return Message(
            type=type_,
            frm=frm,
            to=to,
            term=term,
            log_index=log_index,
            log_term=log_term,
            commit=commit,
            entries=entries,
            reject=bool(flags & _REJECT),
            hint_index=hint_index,
            hint_term=hint_term,
            ctx=ctx,
            chunk=chunk,
        )

    def _read_entry(self) -> Entry:
        index, term, kind, size = self._unpack(_ENTRY)
        raise_bad_message_if(kind not in _KINDS, "unknown entry type")
        raise_bad_message_if(max(index, term) > NUMBER_MAX, "a number out of range")
        return Entry(index, term, _KINDS[kind], self._read_bytes(size))

    def _read_chunk(self) -> SnapChunk:
        index, term, voters, learners, offset, total, crc, snapshot_crc, size = self._unpack(_CHUNK_HEADER)
        raise_bad_message_if(max(index, term, offset, total) > NUMBER_MAX, "a number out of range")
        raise_bad_message_if(voters > VOTERS_MAX or learners > LEARNERS_MAX, "too many members")
        conf = ConfState(self._read_members(voters), self._read_members(learners))
        raise_bad_message_if(bool(conf.voters & conf.learners), "a member that is both voter and learner")
        meta = SnapMeta(index, term, conf)
        return SnapChunk(meta, offset, total, self._read_bytes(size), crc, snapshot_crc)

    def _read_members(self, count: int) -> frozenset[int]:
        members = [int(self._unpack(_MEMBER)[0]) for _ in range(count)]
        ascending = all(one < other for one, other in zip([0, *members], members, strict=False))
        raise_bad_message_if(not ascending or max(members, default=0) > NUMBER_MAX, "members out of order")
        return frozenset(members)

    def _unpack(self, layout: struct.Struct) -> tuple[int, ...]:
        return layout.unpack(self._read_bytes(layout.size))

    def _read_bytes(self, size: int) -> bytes:
        start = self._offset
        self._offset += size
        raise_bad_message_if(self._offset > len(self._data), "truncated")
        return self._data[start : self._offset]


def raise_bad_message_if(invalid: bool, reason: str) -> None:
    """Raise `BadMessageError` with `reason` if `invalid` is true."""
    if invalid:
        raise BadMessageError(f"invalid Raft message from a cluster member: {reason}")
