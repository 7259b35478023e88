"""Measures CPU time in a way that holds on a busy machine."""

import time
from collections.abc import Callable


def cpu_seconds(work: Callable[[], object], runs: int = 5) -> float:
    """Return the CPU time of the fastest of several runs: other processes only ever add to it."""
    best = float("inf")
    for _ in range(runs):
        began = time.thread_time()
        work()
        best = min(best, time.thread_time() - began)
    return best
