"""Aggregating requests between two ticks, regardless of their order."""

import os
from bisect import bisect_left
from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from lb.telemetry.local_counters import BufferedResponseStats, CounterSlotsByLabel
from lb.telemetry.metrics import BOUNDS, SUM, MetricsWriter, create_metrics_memory

SECONDS = st.sampled_from(BOUNDS) | st.floats(0.0, 20.0)
ANSWER = st.tuples(st.integers(2, 4), SECONDS)


@given(st.lists(st.lists(ANSWER, max_size=8), max_size=3))
def test_each_response_is_counted_once_by_status_class_and_duration(
    ticks: list[list[tuple[int, float]]],
) -> None:
    memory = create_metrics_memory()
    meters = MetricsWriter(memory)
    os.close(memory)
    labels = {"upstream": "app", "backend": "a"}
    slots = CounterSlotsByLabel[int](
        lambda kind: meters.counter("lb_backend_requests_total", **labels, code=f"{kind}xx")
    )
    base = meters.histogram("lb_backend_first_byte_seconds", **labels)
    tally = BufferedResponseStats(meters, slots, base)
    for tick in ticks:
        for kind, seconds in tick:
            tally.add(kind, seconds)
        meters.flush()
    kinds = Counter(kind for tick in ticks for kind, _ in tick)
    times = Counter(bisect_left(BOUNDS, seconds) for tick in ticks for _, seconds in tick)
    assert {kind: meters.view[slots[kind]] for kind in (2, 3, 4)} == {kind: kinds[kind] for kind in (2, 3, 4)}
    assert [meters.view[base + at] for at in range(SUM)] == [times[at] for at in range(SUM)]
