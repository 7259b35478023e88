"""The load shedding policy: tables of samples, and simulations of an overloaded worker."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

import pytest

from lb.net.shedding import (
    BACKLOG_MAX,
    BACKLOG_MIN,
    BUDGET_MAX,
    BUDGET_MIN,
    LoopSample,
    LoopState,
    QueueSample,
    QueueState,
    RequestGate,
    next_loop_state,
    next_queue_state,
)

TICK_S = 0.25
PATIENCE_S = 2.0


@pytest.mark.parametrize(
    ("lengths", "is_shedding"),
    [
        pytest.param([0] * 20, False, id="empty"),
        pytest.param([100 * tick for tick in range(1, 9)], False, id="growing briefly"),
        pytest.param([100 * tick for tick in range(1, 11)], True, id="growing"),
        pytest.param([BACKLOG_MAX] * 9, True, id="full"),
        pytest.param([4000 - 100 * tick for tick in range(30)], False, id="draining a burst"),
        pytest.param([4000 - 20 * tick for tick in range(30)], False, id="draining slowly"),
        pytest.param([300] * 30, False, id="steady with a short wait"),
        pytest.param([500, 600, 700, 50] * 8, False, id="repeated bursts"),
    ],
)
def test_only_a_long_wait_that_persists_overloads_a_queue(lengths: list[int], is_shedding: bool) -> None:
    states = [QueueState()]
    for length in lengths:
        states.append(next_queue_state(states[-1], QueueSample(TICK_S, 100, length)))
    assert any(state.is_shedding for state in states) == is_shedding


@pytest.mark.parametrize(
    ("accepted", "length", "discard", "backlog"),
    [
        pytest.param(100, 200, 50, 200, id="only those of the previous tick are reset"),
        pytest.param(100, 20, 20, 200, id="another process has accepted some"),
        pytest.param(1, 200, 149, BACKLOG_MIN, id="smallest queue"),
        pytest.param(9000, 200, 0, BACKLOG_MAX, id="largest queue"),
        pytest.param(160, 120, 0, 200, id="keeping up"),
        pytest.param(160, 0, 0, 800, id="spare capacity"),
    ],
)
def test_overloaded_queue(accepted: int, length: int, discard: int, backlog: int) -> None:
    before = QueueState(backlog=200, is_shedding=True, length=150)
    after = next_queue_state(before, QueueSample(TICK_S, accepted, length))
    assert (after.discard, after.backlog) == (discard, backlog)


@pytest.mark.parametrize(
    ("ticks", "requests", "is_overloaded"),
    [
        pytest.param([0.25] * 20, 9000, False, id="busy"),
        pytest.param([0.7] * 20, 1000, False, id="slow but steady"),
        pytest.param([0.25, 30.0, 0.25], 1000, False, id="suspended"),
        pytest.param([3.0, 2.4, 1.9, 1.5, 1.2], 1000, False, id="catching up with a pause"),
        pytest.param([1.5, 0.25] * 10, 1000, False, id="noisy neighbour"),
        pytest.param([2.0] * 10, BUDGET_MIN, False, id="starved with few requests"),
        pytest.param([0.6, 1.2], 1000, False, id="growing briefly"),
        pytest.param([0.7, 1.4], 1000, True, id="growing"),
        pytest.param([0.8] * 3, 1000, True, id="persistently slow"),
    ],
)
def test_only_long_iterations_that_persist_overload_the_loop(
    ticks: list[float], requests: int, is_overloaded: bool
) -> None:
    states = [LoopState()]
    for elapsed in ticks:
        states.append(next_loop_state(states[-1], LoopSample(elapsed, requests)))
    assert any(state.budget for state in states) == is_overloaded


def test_short_iterations_are_not_limited_because_a_queue_is_overloaded() -> None:
    state = LoopState()
    for _ in range(10):
        state = next_loop_state(state, LoopSample(TICK_S, 10, 0, 50, 1, is_queue_shedding=True))
    assert state.budget == BUDGET_MAX


@pytest.mark.parametrize(("pause_s", "gap_s", "rejects"), [(0.0, 0.001, True), (60.0, 0.0001, False)])
def test_endless_iteration_is_limited_but_a_pause_is_not(pause_s: float, gap_s: float, rejects: bool) -> None:
    gate = RequestGate()
    gate.end_tick(TICK_S, is_queue_shedding=False)
    admitted = [gate.admit(number * gap_s + (pause_s if number > 1000 else 0)) for number in range(3000)]
    assert all(admitted[:2000])
    assert all(admitted) != rejects


def test_rejections_are_spread_over_the_iteration() -> None:
    gate = RequestGate()
    gate.state = LoopState(budget=100)
    for _ in range(400):
        gate.admit(0.0)
    gate.end_iteration()
    admitted = [gate.admit(0.0) for _ in range(400)]
    assert [sum(admitted[start : start + 100]) for start in range(0, 400, 100)] == [25] * 4


@dataclass
class Outcome:
    """The arrival times of the clients that were served in time, and of those that were rejected."""

    served: list[float] = field(default_factory=list)
    rejected: list[float] = field(default_factory=list)

    def goodput(self, start: float, end: float) -> float:
        return sum(start <= each < end for each in self.served) / (end - start)


Load = Callable[[float], float]  # The load at each time, as a multiple of the capacity.
Simulation = Callable[..., Outcome]


def arrivals(load: Load, capacity: int, seconds: float) -> deque[float]:
    rng, times = random.Random(1), deque([0.0])
    while times[-1] < seconds:
        times.append(times[-1] + rng.expovariate(load(times[-1]) * capacity))
    return times


def simulate_queue(load: Load, capacity: int, seconds: float, pause_s: float = 0.0) -> Outcome:
    """Simulate new connections. A reset costs 3 % of serving one. The worker pauses after 3 seconds."""
    future, queue = arrivals(load, capacity, seconds), deque[float]()
    outcome, state = Outcome(), QueueState()
    now, ticked_at, accepted = 0.0, 0.0, 0
    while future or queue:
        while future and future[0] <= now:
            (queue if len(queue) <= state.backlog else outcome.rejected).append(future.popleft())
        if now - ticked_at >= TICK_S:
            state = next_queue_state(state, QueueSample(now - ticked_at, accepted, len(queue)))
            outcome.rejected += [queue.popleft() for _ in range(state.discard)]
            ticked_at, accepted = now, 0
            now += 0.03 * state.discard / capacity
        now += 1 / capacity
        if queue:
            accepted += 1
            if now - (arrived := queue.popleft()) < PATIENCE_S:
                outcome.served.append(arrived)
        if now > 3:
            now, pause_s = now + pause_s, 0.0
    return outcome


def simulate_loop(load: Load, capacity: int, seconds: float, pause_s: float = 0.0) -> Outcome:
    """Simulate requests on open connections, with the same costs and pause as `simulate_queue`."""
    future, outcome, gate = arrivals(load, capacity, seconds), Outcome(), RequestGate()
    now = ticked_at = 0.0
    while future:
        polled_at = now
        started: list[float] = []
        while future and future[0] <= polled_at:
            is_admitted = gate.admit(now)
            (started if is_admitted else outcome.rejected).append(future.popleft())
            now += (1 if is_admitted else 0.03) / capacity
        now = max(now, polled_at + 0.005)
        outcome.served += [arrived for arrived in started if now - arrived < PATIENCE_S]
        if now > 3:
            now, pause_s = now + pause_s, 0.0
        if gate.state.budget:
            gate.end_iteration()
        if now - ticked_at >= TICK_S:
            gate.end_tick(now - ticked_at, is_queue_shedding=False)
            ticked_at = now
    return outcome


@pytest.mark.parametrize("simulate", [simulate_queue, simulate_loop])
@pytest.mark.parametrize("capacity", [200, 1000])
class TestSimulation:
    @pytest.mark.parametrize("factor", [1.3, 2, 3])
    def test_goodput_and_recovery(self, simulate: Simulation, capacity: int, factor: float) -> None:
        outcome = simulate(lambda now: factor if now < 14 else 0.7, capacity, 18)
        assert outcome.goodput(7, 13) >= 0.9 * capacity
        assert max(outcome.rejected) < 16

    @pytest.mark.parametrize(("factor", "burst_s"), [(20, 0.05), (3, 0.4), (1.5, 1.5)])
    def test_bursts_are_not_shed(
        self, simulate: Simulation, capacity: int, factor: float, burst_s: float
    ) -> None:
        assert not simulate(lambda now: factor if now % 5 < burst_s else 0.5, capacity, 10).rejected

    @pytest.mark.parametrize(("load", "pause_s"), [(0.5, 0.6), (0.5, 3.0), (0.75, 1.0), (0.1, 20.0)])
    def test_pause_is_not_shed(
        self, simulate: Simulation, capacity: int, load: float, pause_s: float
    ) -> None:
        assert not simulate(lambda _: load, capacity, 10 + pause_s, pause_s).rejected
