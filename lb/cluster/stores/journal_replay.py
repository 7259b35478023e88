"""
The entry format and deterministic state machine for a log in an external store.

An entry is a batch of the items that one instance queued during its previous write. Each writer
numbers its batches, and a batch is ignored unless its number exceeds the writer's last. A batch
that is appended twice, or arrives after its writer gave up, is thus applied at most once.

Leader election also goes through the log. A member that cannot reach the leader appends a probe,
and claims the next term if the leader does not respond. Leader-only items carry their term and are
ignored after it ends. Safety therefore depends on neither clocks nor the store's leases.
"""

import struct
import zlib
from collections.abc import Sequence
from dataclasses import replace
from enum import IntEnum
from typing import Final

import orjson

from lb.cluster.log.state_machine import (
    AppliedEntry,
    StateMachine,
    UnreadableSnapshotError,
    UnsupportedLogEntryError,
    decode_state,
    encode_state,
)
from lb.raft.messages import NO_MEMBER, EntryKind
from lb.raft.messages import Entry as LogEntry
from lb.registry.codec import decompress
from lb.registry.revision_bump import revision_above_any_issued
from lb.registry.state import Registry
from lb.support.fast_dataclass import dataclass
from lb.support.json_types import JsonDict

WRITERS_MAX = 1_000  # Writers tracked for deduplication. Each start uses a new writer ID.

COMPRESS_MIN_BYTES: Final = 1_000  # Single writes are smaller and not worth compressing.
UNPACKED_BYTES_MAX: Final = 64 << 20  # Exceeds the entry size limit of every store.

_PLAIN: Final = 1
_COMPRESSED: Final = 2  # The items are compressed with zlib.
_HEADER: Final = struct.Struct(">BQQ")  # Format, writer ID, batch number; the items follow.
_ITEM: Final = struct.Struct(">BQI")  # Kind, term, length; the data follows.
_MEMBER: Final = struct.Struct(">Q")


class ItemKind(IntEnum):
    """The type of an item in a batch."""

    COMMAND = 1
    CONF_CHANGE = 2  # A membership change.
    CLAIM_LEADER = 3  # Makes a member the leader of the next term.
    PROBE = 4  # Probes whether the leader is alive.
    PROBE_REPLY = 5  # The leader's response to PROBE.
    BATCH = 6  # A batch forwarded by another member, applied after the enclosing one.


@dataclass(frozen=True, slots=True)
class BatchItem:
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
    items: tuple[BatchItem, ...]

    @property
    def name(self) -> str:
        """A unique name made of the writer ID and batch number."""
        return f"{self.writer:016x}-{self.number:016x}"

    def encode(self) -> bytes:
        parts = []
        for item in self.items:
            parts += [_ITEM.pack(item.kind, item.term, len(item.data)), item.data]
        version, items = _PLAIN, b"".join(parts)
        if len(items) >= COMPRESS_MIN_BYTES:
            version, items = _COMPRESSED, zlib.compress(items, 1)
        return _HEADER.pack(version, self.writer, self.number) + items


BATCH_HEADER_BYTES: Final = _HEADER.size  # The size of a batch's header.


def decode_entry_batches(data: bytes) -> list[Batch]:
    """Decode an entry's batch and then the batches forwarded in it. Raises as `decode_batch`."""
    batch = decode_batch(data)
    forwarded = [item.data for item in batch.items if item.kind is ItemKind.BATCH]
    return [batch, *map(decode_batch, forwarded)]


def decode_batch(data: bytes) -> Batch:
    """
    Decode the output of `Batch.encode`.

    Raises:
        UnsupportedLogEntryError: This version cannot read the batch, so no later entry may be applied.
    """
    try:
        version, writer, number = _HEADER.unpack_from(data)
        body = data[_HEADER.size :]
        if version not in (_PLAIN, _COMPRESSED):
            raise ValueError(f"unsupported format {version}")
        if version == _COMPRESSED:
            body = decompress(body, UNPACKED_BYTES_MAX)
        offset, items = 0, []
        while offset < len(body):
            kind, term, length = _ITEM.unpack_from(body, offset)
            offset += _ITEM.size + length
            if offset > len(body):
                raise ValueError("the entry is truncated")
            items.append(BatchItem(ItemKind(kind), body[offset - length : offset], term))
    except (struct.error, ValueError) as error:
        raise UnsupportedLogEntryError(
            f"the external store holds an entry that this version does not support: {error}",
            "upgrade this instance, or check that cluster.store is correct",
        ) from None
    return Batch(writer, number, tuple(items))


def leader_claim_item(member: int, term: int) -> BatchItem:
    """Return an item that ends `term` and makes `member` the leader of the next term."""
    return BatchItem(ItemKind.CLAIM_LEADER, _MEMBER.pack(member), term)


class JournalState:
    """The state that results from applying all entries up to `position`."""

    def __init__(self, registry: Registry, position: int = 0) -> None:
        self.machine = StateMachine(registry)
        self.position = position
        self.last_batch = (0, 0)  # Writer and number of the last batch, which identify its entry.
        self.index = 0  # The number of commands and membership changes applied.
        self.term = 0
        self.leader = NO_MEMBER
        self.probe_pending = False  # A probe of the leader is still unanswered.
        self._writers: dict[int, int] = {}  # Last batch number by writer, least recent first.

    @property
    def registry(self) -> Registry:
        return self.machine.registry

    @property
    def writers(self) -> list[int]:
        """The IDs of the writers whose last batch is remembered."""
        return list(self._writers)

    def apply_batch(self, position: int, batch: Batch) -> Sequence[AppliedEntry | None]:
        """
        Apply the next batch and return one result per item, or none if the batch is stale.

        The result is None for election items and for items from another term.
        """
        self.position, self.last_batch = position, (batch.writer, batch.number)
        before = self._writers.pop(batch.writer, 0)
        self._writers[batch.writer] = max(before, batch.number)
        if batch.number <= before:
            return ()  # A duplicate, or a batch that its writer has abandoned.
        if len(self._writers) > WRITERS_MAX:
            del self._writers[next(iter(self._writers))]
        return [self._apply_item(item) for item in batch.items]

    def may_have_seen_batch(self, writer: int, number: int) -> bool:
        """Return whether a batch was seen, or may have been because its writer was evicted."""
        evicted = len(self._writers) >= WRITERS_MAX and writer not in self._writers
        return evicted or self._writers.get(writer, 0) >= number

    def _apply_item(self, item: BatchItem) -> AppliedEntry | None:
        if item.term and item.term != self.term:
            return None
        match item.kind:
            case ItemKind.COMMAND | ItemKind.CONF_CHANGE:
                is_command = item.kind is ItemKind.COMMAND
                kind = EntryKind.NORMAL if is_command else EntryKind.CONF
                entry = LogEntry(self.index + 1, self.term, kind, item.data)
                applied = self.machine.apply(entry)
                self.index += 1
                if self.leader not in self.registry.members:
                    self.leader = NO_MEMBER
                return applied
            case ItemKind.CLAIM_LEADER:
                self._begin_term(item)
            case ItemKind.PROBE:
                self.probe_pending = True
            case ItemKind.PROBE_REPLY:
                self.probe_pending = False
            case ItemKind.BATCH:
                pass  # See `decode_entry_batches`.
        return None

    def _begin_term(self, item: BatchItem) -> None:
        (member,) = _MEMBER.unpack(item.data)
        if item.term == self.term and member in self.registry.members:
            self.term, self.leader, self.probe_pending = self.term + 1, member, False

    # --- Snapshots ----------------------------------------------------------------------------

    def snapshot(self) -> JournalStateSnapshot:
        """Return an immutable copy of the state, which can be encoded in another thread."""
        header = {
            "last_batch": self.last_batch,
            "index": self.index,
            "term": self.term,
            "leader": self.leader,
            "probe_pending": self.probe_pending,
            "writers": list(self._writers.items()),
        }
        return JournalStateSnapshot(self.position, header, self.registry)

    @classmethod
    def decode(cls, position: int, data: bytes) -> JournalState:
        """Decode a snapshot taken at `position`. Raise UnreadableSnapshotError if it cannot be read."""
        try:
            line, state = data.split(b"\n", 1)
            return cls.from_header(decode_state(state), position, orjson.loads(line))
        except (KeyError, ValueError, TypeError) as error:
            raise UnreadableSnapshotError(
                f"cannot read the saved registry (snapshot) in the external store: {error!r}"
            ) from None

    @classmethod
    def from_header(cls, registry: Registry, position: int, header: JsonDict) -> JournalState:
        """Return the state that a snapshot's header describes."""
        replay = cls(registry, position)
        replay.last_batch = tuple(header["last_batch"])
        replay.index, replay.term, replay.leader = (header["index"], header["term"], header["leader"])
        replay.probe_pending = header["probe_pending"]
        replay._writers = dict(header["writers"])
        return replay


@dataclass(frozen=True, slots=True)
class JournalStateSnapshot:
    """An immutable copy of a `JournalState`."""

    position: int
    header: dict[str, object]
    registry: Registry

    def encode(self) -> bytes:
        return orjson.dumps(self.header) + b"\n" + encode_state(self.registry)


def registry_to_seed_store(registry: Registry, at: float) -> Registry:
    """Prepare a registry to seed a store, bumping its revision so that none is reused."""
    revision = revision_above_any_issued(registry, at)
    return replace(
        registry, revision=revision, members={}, vote_move=None, removed_members=(), migrated_to=""
    )
