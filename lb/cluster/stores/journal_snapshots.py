"""Snapshots and log compaction in an external store. Only the leader saves snapshots and compacts."""

import asyncio
from collections.abc import Callable

from lb.cluster.log.snapshots import SNAPSHOT_BYTES, SNAPSHOT_ENTRIES
from lb.cluster.stores.journal import Journal, StoreError
from lb.cluster.stores.journal_replay import JournalState
from lb.support.tasks import cancel_and_wait


async def read_snapshot(journal: Journal) -> JournalState | None:
    """Load and decode the store's snapshot. Return None if the store has none."""
    saved = await journal.snapshot()
    if saved is None:
        return None
    return await asyncio.to_thread(JournalState.decode, saved.position, saved.data)


class JournalSnapshotter:
    """Saves a snapshot once enough entries were read. Failures are passed to `on_error`."""

    def __init__(self, journal: Journal, on_error: Callable[[StoreError], None]) -> None:
        self._journal = journal
        self._on_error = on_error
        self._entries_since = self._bytes_since = 0
        self._bytes = 0  # The size of the last snapshot saved.
        self._saving: asyncio.Task[None] | None = None

    async def close(self) -> None:
        await cancel_and_wait([self._saving])

    def count_entries(self, entries: int, size: int) -> None:
        """Record that `entries` items, totalling `size` bytes, were read."""
        self._entries_since += entries
        self._bytes_since += size

    def save_if_due(self, replay: JournalState) -> None:
        threshold = max(SNAPSHOT_BYTES, self._bytes)
        is_due = self._entries_since >= SNAPSHOT_ENTRIES or self._bytes_since >= threshold
        if is_due and self._saving is None:
            self._entries_since = self._bytes_since = 0
            self._saving = asyncio.get_running_loop().create_task(self._save(replay))

    async def _save(self, replay: JournalState) -> None:
        """Save a snapshot and compact up to the previous one, retaining the entries between."""
        try:
            snapshot = replay.snapshot()
            previous = await self._journal.snapshot()
            data = await asyncio.to_thread(snapshot.encode)
            version, position = (previous.version, previous.position) if previous else (0, 0)
            if position < snapshot.position and await self._journal.save(data, snapshot.position, version):
                self._bytes = len(data)
                if position:
                    await self._journal.trim(position)
        except StoreError as error:
            self._on_error(error)
        finally:
            self._saving = None
