"""
Controls Python's cyclic garbage collector, which pauses all threads while it runs.

Work that allocates and frees hundreds of thousands of objects triggers the collector repeatedly and
needlessly, because those objects are not in cycles. With thousands of upstreams, each collection
takes 20 to 100 ms.
"""

import gc
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

YOUNG_OBJECTS: Final = 5_000  # Objects per young collection, which takes about 0.5 ms.
NEVER: Final = 1 << 30
YOUNG_COLLECTIONS_MAX: Final = 1_000  # Young collections before their survivors are collected too.

_lock = threading.Lock()
_pauses: set[object] = set()
_saved_thresholds: list[tuple[int, int, int]] = []  # Saved thresholds, one per active `gc_young_only` block.


@contextmanager
def gc_paused() -> Iterator[None]:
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
def gc_young_only() -> Iterator[None]:
    """
    Collect only the youngest generation during the block, in small batches.

    Survivors move to an older generation, and those that cannot be part of a cycle are untracked.
    """
    # If blocks keep overlapping, nothing else would ever collect generation 1.
    if _saved_thresholds and gc.get_count()[1] > YOUNG_COLLECTIONS_MAX:
        gc.collect(1)
    with _lock:
        _saved_thresholds.append(_saved_thresholds[-1] if _saved_thresholds else gc.get_threshold())
        gc.set_threshold(YOUNG_OBJECTS, NEVER, NEVER)
    try:
        yield
    finally:
        with _lock:
            thresholds = _saved_thresholds.pop()
            if not _saved_thresholds:
                gc.set_threshold(*thresholds)
