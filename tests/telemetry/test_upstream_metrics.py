"""A snapshot of one upstream has the same values as a full one."""

import mmap
import random

import pytest

from lb.telemetry.metrics import MetricsSnapshot, MetricsWriter

COUNTER, HISTOGRAM = "lb_backend_requests_total", "lb_backend_first_byte_seconds"
UPSTREAMS = ("app", "api", "unused")


def count_something(meters: MetricsWriter, rng: random.Random) -> None:
    labels = {"upstream": rng.choice(UPSTREAMS[:2]), "backend": rng.choice("abcde")}
    meters.view[meters.counter(COUNTER, **labels, code=rng.choice(["2xx", "5xx"]))] += rng.randrange(2)
    base = meters.histogram(HISTOGRAM, **labels)
    if rng.random() < 0.3:
        meters.observe(base, rng.choice([0.0, 0.02, 30.0]))


@pytest.mark.parametrize("seed", range(5))
def test_upstream_has_the_series_of_a_full_snapshot_that_are_not_zero(seed: int) -> None:
    rng, blocks = random.Random(seed), [mmap.mmap(-1, 1 << 16) for _ in range(3)]
    writers = [MetricsWriter(each) for each in blocks]
    reading = MetricsSnapshot(blocks[:2], blocks[2:], lambda: {("backend", "app", "a")}, refresh=False)

    for _ in range(100):
        count_something(rng.choice(writers), rng)
        for name in (COUNTER, HISTOGRAM):
            found = {each: reading.of_upstream(each).series(name) for each in UPSTREAMS}
            full = reading.new_snapshot().series(name).items()
            for upstream, series in found.items():
                assert series == {key: each for key, each in full if any(each) and key[0][1] == upstream}
