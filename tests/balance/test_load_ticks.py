"""A tick skips the endpoints of an unused upstream, and that changes no figure."""

import random

import pytest

from balance.records import NOW, read
from lb.balance.load import NOT_ACTIVE, EndpointLoad, UpstreamLoad
from lb.balance.load_figures import USES, endpoint_record_name
from lb.balance.record_table import ABSENT_S, LEASE_S, RecordTable, table_bytes

TICK_S = 0.25
WORKERS, RECORDS = 3, 8


class Worker:
    def __init__(self, memory: memoryview, slot: int) -> None:
        self.table = RecordTable(memory, slot, WORKERS, RECORDS)
        self.upstream = UpstreamLoad(self.table, "app", NOW)
        self.loads = [EndpointLoad(self.upstream, key, f"{key}:1", NOW) for key in "ab"]
        self.upstream.peers = self.loads

    def tick(self, now: float) -> None:
        self.table.mark_present(now)
        self.upstream.on_tick(self.loads, now)


def instance() -> list[Worker]:
    memory = memoryview(bytearray(table_bytes(WORKERS, RECORDS)))
    return [Worker(memory, slot) for slot in range(WORKERS)]


def run(workers: list[Worker], start: float, seconds: float) -> float:
    for step in range(1, int(seconds / TICK_S) + 1):
        for worker in workers:
            worker.tick(start + step * TICK_S)
    return start + seconds


def test_tick_skips_the_endpoints_of_an_unused_upstream() -> None:
    workers = instance()
    now = run(workers, NOW, 1)
    load = workers[0].loads[0]

    load.has_answered = True  # A visit would reset it.
    run(workers, now, 5)

    assert load.has_answered


def test_unused_records_stay_leased() -> None:
    workers = instance()

    now = run(workers, NOW, 2 * LEASE_S)

    assert workers[0].table.find(endpoint_record_name("app", "a", "a:1"), now) is not None


def test_idle_worker_notices_a_stream_and_the_death_of_its_worker_without_delay() -> None:
    idle, _, busy = workers = instance()
    now = run(workers, NOW, 1)

    busy.loads[0].start()
    busy.loads[0].set_aside(now)
    idle.tick(now)
    assert idle.upstream.has_lasting

    run([idle], now, ABSENT_S)
    assert read(idle.loads[0], "LASTING") == 0


def figures_over_time(seed: int, *, skips: bool) -> list[object]:
    """Return what the workers know after each tick, while a few attempts come and go."""
    rng, workers, seen = random.Random(seed), instance(), []
    attempts: list[tuple[EndpointLoad, float]] = []
    for step in range(1200):
        now, worker = NOW + step * TICK_S / WORKERS, workers[step % WORKERS]
        if rng.random() < 0.02:
            load = rng.choice(rng.choice(workers).loads)
            load.start()
            if is_stream := rng.random() < 0.3:
                load.set_aside(now)
            attempts.append((load, NOT_ACTIVE if is_stream else now))
        if attempts and rng.random() < 0.04:
            load, started = attempts.pop(rng.randrange(len(attempts)))
            load.has_answered = True
            load.end(started)
        if not skips:
            worker.upstream.note_use()
        worker.tick(now + 0.001)
        words = [worker.upstream.words[:USES].tolist(), *(each.words.tolist() for each in worker.loads)]
        seen.append((worker.upstream.has_lasting, words))
    return seen


@pytest.mark.parametrize("seed", range(10))
def test_skipping_changes_no_figure(seed: int) -> None:
    assert figures_over_time(seed, skips=True) == figures_over_time(seed, skips=False)
