"""
Periodically frees the memory that a long-running process no longer needs.

Three kinds of memory are not freed by reference counting. Reference cycles wait for the garbage collector,
which rarely runs in a process that allocates little. Caches that are large enough for thousands of
backends keep the entries of removed backends until they are full. And malloc keeps the pages of a large
temporary buffer, such as that for a snapshot or the change history, if they lie inside its heap.
"""

import gc
from collections.abc import Callable
from functools import lru_cache
from time import thread_time
from typing import Any, Final, cast

from lb.support.aligned_timers import sleep_aligned
from lb.support.linux import malloc_trim

RECLAIM_INTERVAL_S: Final = 60.0
# The time between collections is at least this multiple of their duration, because they block the process.
COLLECTION_SPACING: Final = 5_000
SPARE_ENTRIES_MAX: Final = 1_000  # Entries that a cache may hold beyond twice its working set.


class _CacheGrowth:
    """Empties an `lru_cache` when it has grown far beyond the entries that are in use."""

    def __init__(self, cached: Any) -> None:
        self._cached = cached
        self._working_set: int | None = None  # The size one interval after the cache was last empty.

    def check(self) -> None:
        size = self._cached.cache_info().currsize
        if self._working_set is None:
            self._working_set = size
        elif size > 2 * self._working_set + SPARE_ENTRIES_MAX:
            self._cached.cache_clear()
            self._working_set = None


_caches: list[_CacheGrowth] = []  # One for each decorated function.


def shrinking_cache[**P, R](entries_max: int) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Return a decorator like `lru_cache`, for keys that go out of use, such as backend addresses."""

    def decorate(function: Callable[P, R]) -> Callable[P, R]:
        cached = lru_cache(maxsize=entries_max)(function)
        _caches.append(_CacheGrowth(cached))
        return cast("Callable[P, R]", cached)

    return decorate


async def reclaim_periodically() -> None:
    """Shrink the caches, collect garbage and return free pages to the system, until cancelled."""
    collection_due_in_s = 0.0
    while True:
        await sleep_aligned(RECLAIM_INTERVAL_S)
        for cache in _caches:
            cache.check()
        collection_due_in_s -= RECLAIM_INTERVAL_S
        if collection_due_in_s <= 0 and gc.isenabled():
            started = thread_time()
            gc.collect()
            collection_due_in_s = (thread_time() - started) * COLLECTION_SPACING
        malloc_trim()
