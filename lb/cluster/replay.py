"""
The entry format and deterministic state machine for a log in an external store.

An entry is a batch of the items that one instance queued during its previous write. Each writer
numbers its batches, and a batch is ignored unless its number exceeds the writer's last. A batch
that is appended twice, or arrives after its writer gave up, is thus applied at most once.

Leader election also goes through the log. A member that cannot reach the leader appends a probe,
and claims the next term if the leader does not respond. Leader-only items carry their term and are
ignored after it ends. Safety therefore depends on neither clocks nor the store's leases.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Sequence
from enum import IntEnum
from typing import Final

import orjson

from lb.cluster.state_machine import (
    Applied,
    BadStateError,
    CannotApplyError,
    StateMachine,
    decode_state,
    encode_state,
)
from lb.raft.messages import NOBODY, EntryKind
from lb.raft.messages import Entry as LogEntry
from lb.registry import Registry
from lb.registry.codec import unpack
from lb.support.fast_dataclass import dataclass

WRITERS_MAX = 1_000  # Writers tracked for deduplication. Each start uses a new writer ID.

PACK_FROM_BYTES: Final = 1_000  # Single writes are smaller and not worth compressing.
UNPACKED_BYTES_MAX: Final = 64 << 20  # Exceeds the entry size limit of every store.

_PLAIN: Final = 1
_PACKED: Final = 2  # The items are compressed with zlib.
_HEAD: Final = struct.Struct(">BQQ")  # Format, writer ID, batch number; the items follow.
_ITEM: Final = struct.Struct(">BQI")  # Kind, term, length; the data follows.
_MEMBER: Final = struct.Struct(">Q")


class ItemKind(IntEnum):
    """The type of an item in a batch."""

    COMMAND = 1
    CHANGE = 2  # A membership change.
    LEAD = 3  # Makes a member the leader of the next term.
    ASK = 4  # Probes whether the leader is alive.
    HERE = 5  # The leader's response to ASK.
    BATCH = 6  # A batch forwarded by another member, applied after the enclosing one.


@dataclass(frozen=True, slots=True)
class Item:
    """One operation in a batch. With a non-zero `term`, it is ignored in any other term."""

    kind: ItemKind
    data: bytes = b""
    term: int = 0

    @property
    def size(self) -> int:
        """The encoded size in bytes, before compression."""
        return _ITEM.size + len(self.data)


@dataclass(frozen=True, slots=True)
class Batch:
    """The items that one writer appends together."""

    writer: int
    number: int
    items: tuple[Item, ...]

    @property
    def name(self) -> str:
        """A unique name made of the writer ID and batch number."""
        return f"{self.writer:016x}-{self.number:016x}"

    def encode(self) -> bytes:
        parts = []
        for item in self.items:
            parts += [_ITEM.pack(item.kind, item.term, len(item.data)), item.data]
        form, items = _PLAIN, b"".join(parts)
        if len(items) >= PACK_FROM_BYTES:
            form, items = _PACKED, zlib.compress(items, 1)
        return _HEAD.pack(form, self.writer, self.number) + items


BATCH_BYTES: Final = _HEAD.size  # The size of a batch's header.


def decode_entry(data: bytes) -> list[Batch]:
    """Decode an entry's batch and then the batches forwarded in it. Raises as `decode_batch`."""
    batch = decode_batch(data)
    shared = [item.data for item in batch.items if item.kind is ItemKind.BATCH]
    return [batch, *map(decode_batch, shared)]


def decode_batch(data: bytes) -> Batch:
    """
    Decode the output of `Batch.encode`.

    Raises:
        CannotApplyError: This version cannot read the batch, so no later entry may be applied.
    """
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
                raise ValueError("the entry is truncated")
            items.append(Item(ItemKind(kind), body[at - length : at], term))
    except (struct.error, ValueError) as error:
        raise CannotApplyError(
            f"the external store holds an entry that this version does not support: {error}",
            "upgrade this instance, or check that cluster.store is correct",
        ) from None
    return Batch(writer, number, tuple(items))


def lead(member: int, term: int) -> Item:
    """Return an item that ends `term` and makes `member` the leader of the next term."""
    return Item(ItemKind.LEAD, _MEMBER.pack(member), term)


class Replay:
    """The state that results from applying all entries up to `position`."""

    def __init__(self, registry: Registry, position: int = 0) -> None:
        self.machine = StateMachine(registry)
        self.position = position
        self.last = (0, 0)  # Writer and number of the last batch, which identify its entry.
        self.index = 0  # The number of commands and membership changes applied.
        self.term = 0
        self.leader = NOBODY
        self.doubted = False  # A probe of the leader is still unanswered.
        self._writers: dict[int, int] = {}  # Last batch number by writer, least recent first.

    @property
    def registry(self) -> Registry:
        return self.machine.registry

    def take(self, position: int, batch: Batch) -> Sequence[Applied | None]:
        """
        Apply the next batch and return one result per item, or none if the batch is stale.

        The result is None for election items and for items from another term.
        """
        self.position, self.last = position, (batch.writer, batch.number)
        before = self._writers.pop(batch.writer, 0)
        self._writers[batch.writer] = max(before, batch.number)
        if batch.number <= before:
            return ()  # A duplicate, or a batch that its writer has abandoned.
        if len(self._writers) > WRITERS_MAX:
            del self._writers[next(iter(self._writers))]
        return [self._apply(item) for item in batch.items]

    def has(self, writer: int, number: int) -> bool:
        """Return whether a batch was seen, or may have been because its writer was evicted."""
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
        """Return an immutable copy of the state, which can be encoded in another thread."""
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
        """Decode a snapshot taken at `position`. Raise BadStateError if it cannot be read."""
        try:
            line, state = data.split(b"\n", 1)
            head = orjson.loads(line)
            made = cls(decode_state(state), position)
            made.last = tuple(head["last"])
            made.index, made.term, made.leader = head["index"], head["term"], head["leader"]
            made.doubted = head["doubted"]
            made._writers = dict(head["writers"])
        except (KeyError, ValueError, TypeError) as error:
            raise BadStateError(
                f"cannot read the saved cluster state (snapshot) in the external store: {error!r}"
            ) from None
        return made


@dataclass(frozen=True, slots=True)
class Snapshot:
    """An immutable copy of a `Replay`."""

    position: int
    head: dict[str, object]
    registry: Registry

    def encode(self) -> bytes:
        return orjson.dumps(self.head) + b"\n" + encode_state(self.registry)
