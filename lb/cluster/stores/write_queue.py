"""The queue that batches items for an external store (group commit)."""

import asyncio
from collections import deque
from contextlib import suppress

from lb.cluster.log.state_machine import AppliedEntry
from lb.cluster.stores.journal_replay import BatchItem
from lb.support.fast_dataclass import dataclass

# After a write, the next batch waits for more items for as long as that write took, up to this
# limit.
BATCH_WAIT_MAX_S = 0.1


@dataclass(slots=True)
class QueuedItem:
    """A queued or in-flight item. `maybe_stored` means that it may already be in the store."""

    item: BatchItem
    future: asyncio.Future[AppliedEntry | None]
    maybe_stored: bool = False


class WriteQueue:
    """Items that are not in a batch yet. A batch holds at most `batch_bytes_max` bytes of items."""

    def __init__(self, capacity: int) -> None:
        self.batch_bytes_max = capacity
        self._items: deque[QueuedItem] = deque()
        self._item_added = asyncio.Event()
        self._expected_items = 0  # Items sent or queued when the last write finished.
        self._batch_deadline = 0.0  # Loop time until which the next batch waits for that many items.

    def __len__(self) -> int:
        return len(self._items)

    def put(self, item: BatchItem) -> QueuedItem:
        queued = QueuedItem(item, asyncio.get_running_loop().create_future())
        self._items.append(queued)
        self._item_added.set()
        return queued

    async def next_batch(self) -> list[QueuedItem]:
        """Wait for items, then dequeue as many as fit in one entry."""
        while True:
            await self._wait_for_batch()
            capacity, taken = self.batch_bytes_max, []
            while self._items and self._items[0].item.size <= capacity:
                queued = self._items.popleft()
                if not queued.future.done():  # Skip items whose callers have given up.
                    taken.append(queued)
                    capacity -= queued.item.size
            if taken:
                return taken

    def on_batch_written(self, items: int, seconds: float) -> None:
        """Record that a batch of `items` items has just been written in `seconds`."""
        self._expected_items = items + len(self._items)
        self._batch_deadline = asyncio.get_running_loop().time() + min(seconds, BATCH_WAIT_MAX_S)

    async def _wait_for_batch(self) -> None:
        """
        Wait for one item, then briefly for the callers of the last batch, which may write again.

        Otherwise, writers would split into two halves that alternate, doubling the number of writes
        to the store.
        """
        await self._wait_for_items(1)
        with suppress(TimeoutError):
            async with asyncio.timeout_at(self._batch_deadline):
                await self._wait_for_items(self._expected_items)

    async def _wait_for_items(self, count: int) -> None:
        while len(self._items) < count:
            self._item_added.clear()
            await self._item_added.wait()

    def pop_all(self) -> list[QueuedItem]:
        """Remove and return all queued items."""
        remaining = list(self._items)
        self._items.clear()
        return remaining
