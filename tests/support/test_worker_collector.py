"""A worker collects all objects only if its memory grows by more than its clients explain."""

import json
import subprocess
import sys

import pytest

from lb.support.worker_collector import CACHE_BYTES_MAX, GC_AFTER_OBJECTS

# The collector changes the whole process, so each scenario has its own. Each step is a tick.
SCENARIO = """
import collections, gc, json, resource, sys
from lb.support.worker_collector import WorkerCollector

clients, old_collections, most_blocks = [], [], 0
recent = collections.deque(maxlen={kept})
gc.freeze()
gc.callbacks.append(lambda phase, info: phase == "start" and info["generation"] and old_collections.append(1))
collector = WorkerCollector(lambda: len(clients))
blocks, kib = sys.getallocatedblocks(), resource.getrusage(resource.RUSAGE_SELF).ru_maxrss

def add_cycles(count, size):
    for _ in range(count):
        cycle = [b"x" * size]
        cycle.append(cycle)
        recent.append(cycle)

for step in range({steps}):
    {step}
    most_blocks = max(most_blocks, sys.getallocatedblocks())
    collector.on_tick(float(step))
growth = (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - kib) * 1024
print(json.dumps([len(old_collections), most_blocks - blocks, growth]))
"""


def run(step: str, steps: int, kept: int = 0) -> list[int]:
    """Return the number of collections of old objects, and the peak growth in blocks and in bytes."""
    script = SCENARIO.format(step=step, steps=steps, kept=kept)
    result: list[int] = json.loads(subprocess.check_output([sys.executable, "-c", script]))
    return result


def test_clients_that_arrive_and_leave_cause_no_long_collection() -> None:
    arrive = "clients.extend([[] for _ in range(100)] for _ in range(100))"

    collections, blocks, _ = run(f"{arrive} if step < 50 else [clients.pop() for _ in range(100)]", 100)

    assert (collections, blocks > 500_000) == (0, True)


def test_cycles_that_end_young_cause_no_long_collection() -> None:
    collections, blocks, _ = run("add_cycles(5000, 10)", 100)

    assert (collections, blocks < 5 * GC_AFTER_OBJECTS) == (0, True)


@pytest.mark.parametrize("clients", [0, 500])
def test_small_cycles_that_end_old_are_limited(clients: int) -> None:
    collections, blocks, _ = run(f"clients[:] = [0] * {clients}; add_cycles(5000, 10)", 200, 20_000)

    assert 0 < collections < 40
    assert blocks < 500_000  # Without a collection, there would be three million.


def test_large_cycles_that_end_old_are_limited() -> None:
    """The clients explain more blocks than all cycles have together."""
    collections, _, growth = run("clients[:] = [0] * 1500; add_cycles(1000, 5000)", 100, 5000)

    assert collections
    assert growth < 5 * CACHE_BYTES_MAX


def test_a_few_cycles_with_large_bodies_are_limited() -> None:
    """They are far too few to cause a young collection."""
    collections, _, growth = run("add_cycles(10, 500_000)", 100)

    assert collections
    assert growth < 2 * CACHE_BYTES_MAX
