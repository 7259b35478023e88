"""
Schedules a worker's garbage collections, so that they are short and its memory stays bounded.

Connections and requests are freed by reference counting, so a collection rarely finds anything. It still
takes about 12 microseconds for each open WebSocket, during which the worker serves nobody. Python therefore
collects only the young generation, in small batches. All objects are collected only if memory has grown by
more than the clients explain, as it does when a plugin creates reference cycles that outlive a batch, or
that hold large bodies.
"""

import gc
import os
import sys
from collections.abc import Callable
from typing import Final

from lb.support.gc_control import NEVER
from lb.support.linux import malloc_trim

GC_AFTER_OBJECTS: Final = 10_000  # New objects per young collection, which then takes about 2 ms.
CHECK_INTERVAL_S: Final = 1.0
# The growth that a client explains, in Python's memory blocks and in resident bytes.
CLIENT_BLOCKS_MAX: Final = 200
CLIENT_BYTES_MAX: Final = 64 * 1024
CACHE_BYTES_MAX: Final = 64 * 1024**2  # The growth that a worker's caches and buffers explain.


class GrowthLimit:
    """Detects when an amount exceeds twice its lowest value since the last reset, plus an allowance."""

    def __init__(self, amount: int) -> None:
        self.lowest = amount

    def is_exceeded(self, amount: int, allowance: int) -> bool:
        """Record the current amount (0 if it is unknown), and return whether it is above the limit."""
        self.lowest = min(self.lowest, amount or self.lowest)
        return amount > 2 * self.lowest + allowance


class WorkerCollector:
    """
    Takes over the full collections of this process. `count_clients` returns the number of its clients.

    It limits two amounts. Bytes reveal a few cycles that hold large bodies. Blocks reveal many small cycles,
    and unlike resident bytes, they fall reliably after a collection, so their limit cannot creep upwards.
    """

    def __init__(self, count_clients: Callable[[], int]) -> None:
        self._count_clients = count_clients
        self._blocks = GrowthLimit(sys.getallocatedblocks())
        self._bytes = GrowthLimit(_private_bytes())
        self._collections = 0  # As of the last check.
        self._check_at = 0.0
        gc.set_threshold(GC_AFTER_OBJECTS, NEVER, NEVER)

    def on_tick(self, now: float) -> None:
        """Collect all objects if that is due. `now` is monotonic time."""
        if now < self._check_at:
            return
        collections = sum(generation["collections"] for generation in gc.get_stats())
        # Without a collection, there are few new objects, but those can hold any number of bytes.
        has_new_objects = collections != self._collections
        self._collections, self._check_at = collections, now + CHECK_INTERVAL_S
        clients = self._count_clients()
        has_many_blocks = has_new_objects and self._blocks.is_exceeded(
            sys.getallocatedblocks(), clients * CLIENT_BLOCKS_MAX
        )
        has_many_bytes = self._bytes.is_exceeded(
            _private_bytes(), CACHE_BYTES_MAX + clients * CLIENT_BYTES_MAX
        )
        if has_many_blocks or has_many_bytes:
            gc.collect()
            malloc_trim()
            self._blocks = GrowthLimit(sys.getallocatedblocks())
            self._bytes = GrowthLimit(_private_bytes() or self._bytes.lowest)


def _private_bytes() -> int:
    """Return the resident memory without files and shared memory (see proc_pid_statm(5)), or 0."""
    try:
        with open("/proc/self/statm", "rb") as file:
            _, resident, shared, *_ = file.read().split()
    except OSError:  # No descriptor is free, or /proc is not mounted.
        return 0
    return (int(resident) - int(shared)) * os.sysconf("SC_PAGE_SIZE")
