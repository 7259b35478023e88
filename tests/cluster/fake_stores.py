"""Test stores: an in-memory store with fault injection, and a single-file store."""

import asyncio
from collections.abc import AsyncGenerator, Sequence
from pathlib import Path
from typing import Any

from harness.registries import new_registry
from lb.cluster.log.registry_store import OnChange
from lb.cluster.stores.journal import (
    EntriesCompacted,
    JournalEntry,
    StoredSnapshot,
    StoreFull,
    StoreUnavailable,
)
from lb.cluster.stores.journal_replay import JournalState
from lb.registry.commands import Command, Reply
from lb.registry.serialize import to_dict
from lb.registry.state import registry_from_dict
from lb.registry.state_machine import apply
from lb.storage.atomic_file import AtomicFileIo, decode_checksummed, encode_checksummed
from simulator.virtual_loop import pass_time


class Store:
    """The state shared by several journals, and its injected faults."""

    def __init__(self) -> None:
        self.entries: list[JournalEntry] = []
        self.saved = StoredSnapshot(0, JournalState(new_registry("g")).snapshot().encode(), 1)
        self.news = asyncio.Event()
        self.position = 0
        self.away = self.full = self.deaf = self.silent = self.twice = False
        self.takes = 0.0  # Seconds for each write.
        self.read_takes = 0.0  # If set, entries are read one by one, and each takes this many seconds.
        self.boxes: dict[int, Any] = {}  # The most recently started instance of each member.

    def restore(self, count: int) -> None:
        """Keep only the first entries, as if restored from a backup."""
        self.entries = self.entries[:count]
        self.position = self.entries[-1].position if self.entries else 0
        self.tell()

    def tell(self) -> None:
        changed, self.news = self.news, asyncio.Event()
        changed.set()


class MemoryJournal:
    """One member's connection to the store."""

    entry_bytes_max = 4_000

    def __init__(self, store: Store) -> None:
        self._store = store
        self.cut_off = False  # Only this member cannot reach the store.

    async def open(self) -> None: ...

    async def close(self) -> None: ...

    def _require(self) -> None:
        if self._store.away or self.cut_off:
            raise StoreUnavailable("the store is unreachable", maybe_applied=False)

    async def append(self, name: str, data: bytes) -> None:
        self._require()
        store = self._store
        if store.takes:
            await pass_time(store.takes)
        if store.full:
            raise StoreFull("no room", "make some")
        for _ in range(1 + store.twice):
            store.position += 3
            store.entries.append(JournalEntry(store.position, data))
        store.tell()
        if store.deaf:
            raise StoreUnavailable("no answer")

    async def entries(self, start: int) -> AsyncGenerator[Sequence[JournalEntry]]:
        while True:
            self._require()
            found = [each for each in self._store.entries if each.position >= start]
            if start and (not found or found[0].position != start):
                raise EntriesCompacted
            if self._store.read_takes and len(found) > 2:
                await pass_time(self._store.read_takes)
                yield found[:2]  # The first may be the entry at `start`.
                start = found[1].position
                continue
            if found and not self._store.silent:
                yield found
                start = found[-1].position
            await self._store.news.wait()

    async def last_position(self) -> int:
        self._require()
        return self._store.position

    async def snapshot(self) -> StoredSnapshot | None:
        self._require()
        return self._store.saved

    async def save(self, data: bytes, position: int, replaces: int) -> bool:
        if replaces != self._store.saved.version:
            return False
        self._store.saved = StoredSnapshot(position, data, replaces + 1)
        return True

    async def trim(self, position: int) -> None:
        remaining = [each for each in self._store.entries if each.position >= position]
        self._store.entries = remaining


class FileStore:
    """A `Store` that writes to a file before acknowledging, so it survives a restart."""

    def __init__(self, data_dir: Path, disk: AtomicFileIo | None = None) -> None:
        self._disk, self._path = disk or AtomicFileIo(), data_dir / "registry.json"
        data = self._disk.read(self._path)
        self.registry = registry_from_dict(decode_checksummed(data)[1]) if data else new_registry()
        self._subscribers: list[OnChange] = []

    async def propose(self, command: Command) -> Reply:
        before = self.registry
        registry, reply = apply(before, command)
        if registry is not before:
            self._disk.replace(self._path, encode_checksummed(1, to_dict(registry)))
            self.registry = registry
        if registry.revision != before.revision:
            for on_change in self._subscribers:
                asyncio.get_running_loop().call_soon(on_change, registry)
        return reply

    def subscribe(self, on_change: OnChange) -> None:
        self._subscribers.append(on_change)
