"""What a store's entries come to: the registry, and who leads, alike on every member.

An entry is a batch: what one instance had to say while its last write was under way. Batches are
numbered by their writer, and none is taken after a later one of the same writer. So one that was
appended twice, or that a slow network brings after its sender gave up, acts once or not at all.

Who leads is decided by the entries too: whoever does not hear the leader asks for it here, and
takes its place if it does not answer. What a leader may only do while it leads names its term,
and is passed over when that has ended. So no clock and no lease of the store has to be trusted.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Sequence
from enum import IntEnum
from typing import Final

import orjson

from lb.control.group.state_machine import (
    Applied,
    BadStateError,
    CannotApplyError,
    StateMachine,
    decode_state,
    encode_state,
)
from lb.frozen import dataclass
from lb.raft.messages import NOBODY, EntryKind
from lb.raft.messages import Entry as LogEntry
from lb.registry import Registry
from lb.registry.wire import unpack

WRITERS_MAX = 1_000  # Whose last batch is remembered; an instance is another at each start.

PACK_FROM_BYTES: Final = 1_000  # Single writes are smaller: to pack them would only take time.
UNPACKED_BYTES_MAX: Final = 64 << 20  # More than any store takes in one entry.

_PLAIN: Final = 1
_PACKED: Final = 2  # The items are compressed with zlib.
_HEAD: Final = struct.Struct(">BQQ")  # Form, writer, number; the items follow.
_ITEM: Final = struct.Struct(">BQI")  # Kind, term, length; the data follows.
_MEMBER: Final = struct.Struct(">Q")


class ItemKind(IntEnum):
    """What is in a batch."""

    COMMAND = 1
    CHANGE = 2  # Of the members.
    LEAD = 3  # A member is to lead in the next term.
    ASK = 4  # Is the leader there?
    HERE = 5  # It is.
    BATCH = 6  # Another member's, applied after this one.


@dataclass(frozen=True, slots=True)
class Item:
    """With a `term`, it is passed over unless that is the one in which it is read."""

    kind: ItemKind
    data: bytes = b""
    term: int = 0

    @property
    def size(self) -> int:
        """How many bytes it takes in an entry."""
        return _ITEM.size + len(self.data)


@dataclass(frozen=True, slots=True)
class Batch:
    """What one instance appended at once."""

    writer: int
    number: int
    items: tuple[Item, ...]

    @property
    def name(self) -> str:
        """Like no other's."""
        return f"{self.writer:016x}-{self.number:016x}"

    def encode(self) -> bytes:
        parts = []
        for item in self.items:
            parts += [_ITEM.pack(item.kind, item.term, len(item.data)), item.data]
        form, items = _PLAIN, b"".join(parts)
        if len(items) >= PACK_FROM_BYTES:
            form, items = _PACKED, zlib.compress(items, 1)
        return _HEAD.pack(form, self.writer, self.number) + items


BATCH_BYTES: Final = _HEAD.size  # That a batch takes without its items.


def decode_entry(data: bytes) -> list[Batch]:
    """Read a batch, then those of other members that share its entry; raises as `decode_batch`."""
    batch = decode_batch(data)
    shared = [item.data for item in batch.items if item.kind is ItemKind.BATCH]
    return [batch, *map(decode_batch, shared)]


def decode_batch(data: bytes) -> Batch:
    """Read what `encode` made. CannotApplyError: this version can't, so nothing after it either."""
    try:
        form, writer, number = _HEAD.unpack_from(data)
        body = data[_HEAD.size :]
        if form not in (_PLAIN, _PACKED):
            raise ValueError(f"unsupported format {form}")
        if form == _PACKED:
            body = unpack(body, UNPACKED_BYTES_MAX)
        at, items = 0, []
        while at < len(body):
            kind, term, length = _ITEM.unpack_from(body, at)
            at += _ITEM.size + length
            if at > len(body):
                raise ValueError("the data is truncated")
            items.append(Item(ItemKind(kind), body[at - length : at], term))
    except (struct.error, ValueError) as error:
        raise CannotApplyError(
            f"the store holds an entry that this version does not support: {error}",
            "upgrade this instance, or check that cluster.store is correct",
        ) from None
    return Batch(writer, number, tuple(items))


def lead(member: int, term: int) -> Item:
    """Have a member lead after this term."""
    return Item(ItemKind.LEAD, _MEMBER.pack(member), term)


class Replay:
    """The sum of all entries up to `position`."""

    def __init__(self, registry: Registry, position: int = 0) -> None:
        self.machine = StateMachine(registry)
        self.position = position
        self.last = (0, 0)  # Writer and number of the entry there, by which it is known again.
        self.index = 0  # Commands and changes of members so far.
        self.term = 0
        self.leader = NOBODY
        self.doubted = False  # Whether somebody has asked for the leader, without an answer.
        self._writers: dict[int, int] = {}  # The last number of each; who wrote last is last.

    @property
    def registry(self) -> Registry:
        return self.machine.registry

    def take(self, position: int, batch: Batch) -> Sequence[Applied | None]:
        """Take in the next entry; for each item say what it did, None where it did nothing."""
        self.position, self.last = position, (batch.writer, batch.number)
        before = self._writers.pop(batch.writer, 0)
        self._writers[batch.writer] = max(before, batch.number)
        if batch.number <= before:
            return ()  # It was here before, or its writer has gone on without it.
        if len(self._writers) > WRITERS_MAX:
            del self._writers[next(iter(self._writers))]
        return [self._apply(item) for item in batch.items]

    def has(self, writer: int, number: int) -> bool:
        """Whether a batch is in it, or in doubt: of all writers only the latest are remembered."""
        forgets = len(self._writers) >= WRITERS_MAX and writer not in self._writers
        return forgets or self._writers.get(writer, 0) >= number

    def _apply(self, item: Item) -> Applied | None:
        if item.term and item.term != self.term:
            return None
        match item.kind:
            case ItemKind.COMMAND | ItemKind.CHANGE:
                is_command = item.kind is ItemKind.COMMAND
                kind = EntryKind.NORMAL if is_command else EntryKind.CONF
                entry = LogEntry(self.index + 1, self.term, kind, item.data)
                applied = self.machine.apply(entry)
                self.index += 1
                if self.leader not in self.registry.members:
                    self.leader = NOBODY
                return applied
            case ItemKind.LEAD:
                self._begin_term(item)
            case ItemKind.ASK:
                self.doubted = True
            case ItemKind.HERE:
                self.doubted = False
            case ItemKind.BATCH:
                pass  # See `decode_entry`.
        return None

    def _begin_term(self, item: Item) -> None:
        (member,) = _MEMBER.unpack(item.data)
        if item.term == self.term and member in self.registry.members:
            self.term, self.leader, self.doubted = self.term + 1, member, False

    # --- Snapshots ----------------------------------------------------------------------------

    def frozen(self) -> Snapshot:
        """Return it as it is now, to be encoded in a thread."""
        head = {
            "last": self.last,
            "index": self.index,
            "term": self.term,
            "leader": self.leader,
            "doubted": self.doubted,
            "writers": list(self._writers.items()),
        }
        return Snapshot(self.position, head, self.registry)

    @classmethod
    def decode(cls, position: int, data: bytes) -> Replay:
        """Read a snapshot back; BadStateError if this version can't."""
        try:
            line, state = data.split(b"\n", 1)
            head = orjson.loads(line)
            made = cls(decode_state(state), position)
            made.last = tuple(head["last"])
            made.index, made.term, made.leader = head["index"], head["term"], head["leader"]
            made.doubted = head["doubted"]
            made._writers = dict(head["writers"])
        except (KeyError, ValueError, TypeError) as error:
            raise BadStateError(f"cannot read the snapshot in the store: {error!r}") from None
        return made


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A `Replay` that does not change any more."""

    position: int
    head: dict[str, object]
    registry: Registry

    def encode(self) -> bytes:
        return orjson.dumps(self.head) + b"\n" + encode_state(self.registry)
