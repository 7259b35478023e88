"""A long-running process frees old reference cycles, and cache entries that are no longer used."""

import asyncio
import gc
import os
import platform
import weakref

import pytest
from soak.memory import anonymous_kib

from lb.support import reclaim
from lb.support.reclaim import SPARE_ENTRIES_MAX, reclaim_periodically, shrinking_cache


class Node:
    """An object that refers to itself."""

    def __init__(self) -> None:
        self.itself = self


class Intervals:
    """Replaces the sleep of `reclaim_periodically`, and ends its intervals on request."""

    def __init__(self) -> None:
        self._ended: asyncio.Queue[None] = asyncio.Queue()
        self._begun = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    async def sleep(self, _: float) -> None:
        self._begun.set()
        await self._ended.get()

    async def end_one(self) -> None:
        self._task = self._task or asyncio.create_task(reclaim_periodically())
        await self._begun.wait()
        self._begun.clear()
        self._ended.put_nowait(None)
        await self._begun.wait()


@pytest.fixture
def intervals(monkeypatch: pytest.MonkeyPatch) -> Intervals:
    """Return the intervals of a process whose collections each take a second, so that only one runs."""
    made, clock = Intervals(), iter(range(1_000))
    monkeypatch.setattr(reclaim, "sleep_aligned", made.sleep)
    monkeypatch.setattr(reclaim, "thread_time", lambda: next(clock))
    monkeypatch.setattr(reclaim, "_caches", [])
    return made


def old_garbage() -> weakref.ref[Node]:
    """Create a cycle in the oldest generation, which only a full collection frees."""
    node = Node()
    gc.collect(1)
    return weakref.ref(node)


async def test_old_cycles_are_collected_but_slow_collections_are_spaced_out(intervals: Intervals) -> None:
    first = old_garbage()
    await intervals.end_one()
    assert first() is None

    second = old_garbage()
    await intervals.end_one()
    assert second() is not None


@pytest.mark.parametrize(("new_keys", "is_emptied"), [(0, False), (SPARE_ENTRIES_MAX // 2, True)])
async def test_cache_is_emptied_only_if_its_keys_keep_changing(
    intervals: Intervals, new_keys: int, is_emptied: bool
) -> None:
    computed: list[int] = []
    remember = shrinking_cache(100 * SPARE_ENTRIES_MAX)(computed.append)
    for interval in range(12):
        for key in range(2 * SPARE_ENTRIES_MAX):
            remember(key + interval * new_keys)
        await intervals.end_one()

    remember(0)
    assert computed.count(0) == (2 if is_emptied else 1)


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc keeps such gaps resident")
async def test_gaps_inside_the_heap_are_returned_to_the_system(intervals: Intervals) -> None:
    await intervals.end_one()  # The only collection must not be mistaken for the effect.
    blocks = [bytes([number % 256]) * 65536 for number in range(1024)]
    del blocks[::2]  # This frees 32 MiB between blocks that are still in use.
    before = anonymous_kib(os.getpid())

    await intervals.end_one()

    assert before - anonymous_kib(os.getpid()) > 16 * 1024
