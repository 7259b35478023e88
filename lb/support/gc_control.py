"""
Controls Python's cyclic garbage collector, which pauses all threads while it runs.

Work that allocates and frees hundreds of thousands of objects triggers the collector repeatedly and
needlessly, because those objects are not in cycles. With thousands of upstreams, each collection
takes 20 to 100 ms.
"""

from __future__ import annotations

import gc
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

YOUNG_OBJECTS: Final = 5_000  # Objects per young collection, which takes about 0.5 ms.
NEVER: Final = 1 << 30
LOOKS_MAX: Final = 1_000  # Young collections before their survivors are collected too.

_lock = threading.Lock()
_pauses: set[object] = set()
_usual: list[tuple[int, int, int]] = []  # Saved thresholds, one per active `young_only` block.


@contextmanager
def no_collections() -> Iterator[None]:
    """Disable the collector until this block and all such blocks in other threads have ended."""
    pause = object()
    with _lock:
        _pauses.add(pause)
        gc.disable()
    try:
        yield
    finally:
        with _lock:
            _pauses.remove(pause)
            if not _pauses:
                gc.enable()


@contextmanager
def young_only() -> Iterator[None]:
    """
    Collect only the youngest generation during the block, in small batches.

    Survivors move to an older generation, and those that cannot be part of a cycle are untracked.
    """
    # If blocks keep overlapping, nothing else would ever collect generation 1.
    if _usual and gc.get_count()[1] > LOOKS_MAX:
        gc.collect(1)
    with _lock:
        _usual.append(_usual[-1] if _usual else gc.get_threshold())
        gc.set_threshold(YOUNG_OBJECTS, NEVER, NEVER)
    try:
        yield
    finally:
        with _lock:
            usual = _usual.pop()
            if not _usual:
                gc.set_threshold(*usual)
