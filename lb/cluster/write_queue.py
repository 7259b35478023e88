"""The queue that batches items for an external store (group commit)."""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from dataclasses import dataclass

from lb.cluster.replay import Item
from lb.cluster.state_machine import Applied

# After a write, the next batch waits for more items for as long as that write took, up to this
# limit.
GATHER_SECONDS_MAX = 0.1


@dataclass(slots=True)
class Waiting:
    """A queued or in-flight item. `perhaps` means that it may already be in the store."""

    item: Item
    answer: asyncio.Future[Applied | None]
    perhaps: bool = False


class WriteQueue:
    """Items that are not in a batch yet. A batch holds at most `room` bytes of items."""

    def __init__(self, room: int) -> None:
        self.room = room
        self._waiting: deque[Waiting] = deque()
        self._grown = asyncio.Event()
        self._company = 0  # Items sent or queued when the last write finished.
        self._until = 0.0  # Loop time until which the next batch waits for that many items.

    def __len__(self) -> int:
        return len(self._waiting)

    def put(self, item: Item) -> Waiting:
        waiting = Waiting(item, asyncio.get_running_loop().create_future())
        self._waiting.append(waiting)
        self._grown.set()
        return waiting

    async def next_batch(self) -> list[Waiting]:
        """Wait for items, then dequeue as many as fit in one entry."""
        while True:
            await self._gather()
            room, taken = self.room, []
            while self._waiting and self._waiting[0].item.size <= room:
                waiting = self._waiting.popleft()
                if not waiting.answer.done():  # Skip items whose callers have given up.
                    taken.append(waiting)
                    room -= waiting.item.size
            if taken:
                return taken

    def sent(self, items: int, seconds: float) -> None:
        """Record that a batch of `items` items has just been written in `seconds`."""
        self._company = items + len(self._waiting)
        self._until = asyncio.get_running_loop().time() + min(seconds, GATHER_SECONDS_MAX)

    async def _gather(self) -> None:
        """
        Wait for one item, then briefly for the callers of the last batch, which may write again.

        Otherwise, writers would split into two halves that alternate, doubling the number of writes
        to the store.
        """
        await self._grow_to(1)
        with suppress(TimeoutError):
            async with asyncio.timeout_at(self._until):
                await self._grow_to(self._company)

    async def _grow_to(self, count: int) -> None:
        while len(self._waiting) < count:
            self._grown.clear()
            await self._grown.wait()

    def clear(self) -> list[Waiting]:
        """Remove and return all queued items."""
        left = list(self._waiting)
        self._waiting.clear()
        return left
