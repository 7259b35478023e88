"""
Count a process's Python objects on request, for `soak.memory`.

On SIGRTMIN, the process writes JSON to the file named by its PID in the directory LB_HEAP_CENSUS.
Counting collects garbage, so a census changes what a later one finds.
"""

import gc
import json
import os
import signal
from collections import Counter
from collections.abc import Iterable
from pathlib import Path

from lb.support import reclaim

DIRECTORY = os.environ.get("LB_HEAP_CENSUS", "")
ROUND_S = 2.0  # A round of changes stands for a minute, so periodic cleanup must be faster too.


def _count_by_type(objects: Iterable[object]) -> Counter[str]:
    return Counter(f"{type(each).__module__}.{type(each).__qualname__}" for each in objects)


def _write_census(*_: object) -> None:
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect()
    gc.set_debug(0)
    garbage = _count_by_type(gc.garbage)
    gc.garbage.clear()
    gc.collect()
    census = {"garbage": garbage, "live": _count_by_type(gc.get_objects())}
    partial = Path(DIRECTORY, f"{os.getpid()}.partial")
    partial.write_text(json.dumps(census))
    partial.rename(partial.with_suffix(""))


if DIRECTORY:
    signal.signal(signal.SIGRTMIN, _write_census)
    vars(reclaim)["RECLAIM_INTERVAL_S"] = ROUND_S
