"""
Decides when a worker is overloaded, and which connections and requests it then rejects.

Work waits in two places: new connections in a listening socket's accept queue, and requests in the
sockets that the event loop has yet to read. A worker is overloaded only if one of these waits is long,
has lasted for a while, and is not getting shorter. After a burst or a pause, the wait gets shorter, so
nothing is rejected (docs/decisions/0115).

The callers measure the worker at each tick of its timer. All durations are in seconds.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import inf
from typing import Final

SUSTAINED_S: Final = 2.0  # A wait must persist for this long before anything is rejected.
CALM_S: Final = 1.0  # The overload has ended once nothing has been rejected for this long.
STEADY_FRACTION: Final = 0.9  # A value that keeps this fraction of its previous size is not falling.

BACKLOG_MAX: Final = 4096
BACKLOG_MIN: Final = 8
BACKLOG_TICKS: Final = 2  # A shortened accept queue holds the connections that this many ticks accept.
BACKLOG_GROWTH: Final = 4  # The factor by which that queue grows in each tick with spare capacity.
QUEUE_WAIT_MAX_S: Final = 1.0
TICK_COUNTED_MAX_S: Final = 0.75  # One long tick may be a pause, so only this much of it counts.

LATE_TICK_S: Final = 0.5  # A tick is late if it comes this long after the previous one.
OVERLOADED_TICK_S: Final = 0.75
LATE_TICKS_MAX: Final = 3  # The consecutive late ticks that are compared.
CHECK_EVERY: Final = 32  # The gate looks for an overload within a tick after this many requests.
CHECK_GAP_MAX_S: Final = 0.25  # The time between two such checks counts as a pause beyond this length.
ITERATION_S: Final = 0.3  # An overloaded worker aims for event loop iterations of this length.
BUDGET_MIN: Final = 32  # An iteration can always start this many requests.
BUDGET_MAX: Final = 1 << 20


@dataclass(frozen=True)
class QueueSample:
    """What happened to one accept queue during one tick."""

    elapsed: float
    accepted: int  # The connections that the worker took from the queue to serve them.
    length: int  # The connections that wait at the end of the tick.


@dataclass(frozen=True)
class QueueState:
    """The state of one accept queue after a tick. The caller must apply `discard` and `backlog`."""

    discard: int = 0  # The number of connections to reset, from the front of the queue.
    backlog: int = BACKLOG_MAX  # The size of the queue. The kernel drops the SYNs that do not fit.
    is_shedding: bool = False
    length: int = 0  # The connections that are left after `discard`.
    congested_s: float = 0.0
    calm_s: float = 0.0


def next_queue_state(state: QueueState, sample: QueueSample) -> QueueState:
    """
    Return the state of an accept queue after one more tick.

    An overloaded worker resets the connections that have waited for more than one whole tick. Without
    that, each client would have given up before its turn, and all of the worker's effort would be wasted.
    Resetting has a cost too, so the queue is also shortened.
    """
    accepted, length = sample.accepted, sample.length
    stale = min(length, max(0, state.length - accepted))  # These were already waiting at the previous tick.
    if not state.is_shedding:
        congested_s = _congested_s(state, sample) if stale else 0.0
        is_wait_long = length * sample.elapsed >= accepted * QUEUE_WAIT_MAX_S
        if congested_s < SUSTAINED_S or not is_wait_long:
            return QueueState(length=length, congested_s=congested_s)
    if stale or length >= state.backlog:
        backlog = max(BACKLOG_MIN, min(BACKLOG_TICKS * accepted, BACKLOG_MAX))
        return QueueState(stale, backlog, is_shedding=True, length=length - stale)
    calm_s = state.calm_s + sample.elapsed
    if calm_s >= CALM_S:
        return QueueState(length=length)
    has_spare_capacity = 2 * length < state.backlog
    backlog = min(BACKLOG_GROWTH * state.backlog, BACKLOG_MAX) if has_spare_capacity else state.backlog
    return QueueState(0, backlog, is_shedding=True, length=length, calm_s=calm_s)


def _congested_s(state: QueueState, sample: QueueSample) -> float:
    """Return for how long connections have arrived at least as fast as they were accepted."""
    arrived = sample.length - state.length + sample.accepted
    counted_s = min(sample.elapsed, TICK_COUNTED_MAX_S)
    if sample.accepted and arrived >= STEADY_FRACTION * sample.accepted:
        return min(state.congested_s + counted_s, SUSTAINED_S)
    return max(state.congested_s - counted_s, 0.0)


@dataclass(frozen=True)
class LoopSample:
    """What the event loop did during one tick. Iterations are counted only while there is a budget."""

    elapsed: float
    requests: int  # The requests that arrived, including the rejected ones.
    rejected: int = 0
    iterations: int = 0
    started_peak: int = 0  # The most requests that one iteration started.
    is_queue_shedding: bool = False  # An accept queue is overloaded.
    busy_s: float = 0.0  # The part of `elapsed` in which requests kept arriving, which excludes pauses.


@dataclass(frozen=True)
class LoopState:
    """The state of the event loop after a tick."""

    budget: int = 0  # The number of requests that one iteration should start, or 0 for no limit.
    late_ticks: tuple[float, ...] = ()  # The lengths of the last consecutive late ticks.
    calm_s: float = 0.0


def next_loop_state(state: LoopState, sample: LoopSample) -> LoopState:
    """
    Return the state of the event loop after one more tick.

    A request needs two or three iterations, so an overloaded worker limits their length. A budget per
    iteration never leaves the worker idle: with spare capacity, iterations are short and stay within it.
    """
    if not state.budget:
        return _watch_for_overload(state, sample)
    calm_s = 0.0 if sample.rejected or sample.is_queue_shedding else state.calm_s + sample.elapsed
    if calm_s >= CALM_S:
        return LoopState()
    factor = ITERATION_S * max(sample.iterations, 1) / max(sample.elapsed, 0.001)
    budget = float(state.budget)
    if factor < 1:
        budget = min(budget, sample.started_peak) * max(factor, 0.5)
    elif sample.rejected:
        budget *= min(factor, 2.0)
    return LoopState(_within_limits(budget), calm_s=calm_s)


def _watch_for_overload(state: LoopState, sample: LoopSample) -> LoopState:
    ticks: tuple[float, ...] = ()
    # With few requests, something else delays the loop, and rejecting them would not help.
    if sample.elapsed >= LATE_TICK_S and sample.requests > BUDGET_MIN:
        ticks = (*state.late_ticks, sample.elapsed)[-LATE_TICKS_MAX:]
    # A single late tick may be a pause. The ticks that catch up with a pause get shorter and shorter.
    if (
        (len(ticks) > 1 or sample.busy_s >= SUSTAINED_S)
        and sum(ticks) >= SUSTAINED_S
        and sample.elapsed >= max(OVERLOADED_TICK_S, STEADY_FRACTION * max(ticks, default=0.0))
    ):
        return LoopState(_within_limits(sample.requests * ITERATION_S / sample.elapsed))
    return LoopState(BUDGET_MAX) if sample.is_queue_shedding else LoopState(late_ticks=ticks)


def _within_limits(budget: float) -> int:
    return max(BUDGET_MIN, min(round(budget), BUDGET_MAX))


class RequestGate:
    """
    Applies the budget to each request, and collects the counts for a `LoopSample`.

    The event loop reads busy sockets in the same order in every iteration. The rejections are therefore
    spread over the iteration, or else they would always hit the same clients.
    """

    def __init__(self) -> None:
        self.state = LoopState()
        self.has_rejected = False  # The current iteration has rejected a request.
        self._requests = 0
        self._rejected = 0
        self._iterations = 0
        self._started_peak = 0
        self._offered = 0  # The requests of the current iteration.
        self._started = 0  # Those of them that were admitted.
        self._fraction = 1.0  # The fraction of them to admit.
        self._credit = 0.0
        self._busy_s = -inf  # The measurement starts with the first tick.
        self._checked_at = 0.0

    @property
    def would_admit(self) -> bool:
        """Whether `admit` will admit the next request. This is valid only while there is a budget."""
        return self._credit + self._fraction >= 1 and self._started < 2 * self.state.budget

    def admit(self, now: float) -> bool:
        """Count a request that arrives at monotonic time `now`, and return whether it may start."""
        self._requests += 1
        if not self.state.budget:
            if not self._requests % CHECK_EVERY:
                self._check_within_tick(now)
            return True
        is_admitted = self.would_admit
        self._offered += 1
        self._credit = (self._credit + self._fraction) % 1
        if is_admitted:
            self._started += 1
        else:
            self._rejected += 1
            self.has_rejected = True
        return is_admitted

    def _check_within_tick(self, now: float) -> None:
        """Detect an overload in which each iteration is so much longer that the next tick is too far off."""
        if self._requests > CHECK_EVERY:
            self._busy_s += min(max(now - self._checked_at, 0.0), CHECK_GAP_MAX_S)
        self._checked_at = now
        if self._busy_s >= OVERLOADED_TICK_S:
            state = next_loop_state(self.state, LoopSample(self._busy_s, self._requests, busy_s=self._busy_s))
            if state.budget:
                self.state, self._started = state, self._requests

    def end_iteration(self) -> None:
        """Start the next iteration, in which about as many requests are expected as in this one."""
        self._iterations += 1
        self._started_peak = max(self._started_peak, self._started)
        budget = self.state.budget
        self._fraction = budget / self._offered if 0 < budget < self._offered else 1.0
        self._offered = self._started = 0
        self.has_rejected = False

    def end_tick(self, elapsed: float, *, is_queue_shedding: bool) -> LoopSample:
        """Update `state` for a tick that took `elapsed` seconds, and return the counts of that tick."""
        peak = max(self._started_peak, self._started)
        sample = LoopSample(
            elapsed, self._requests, self._rejected, self._iterations, peak, is_queue_shedding
        )
        self.state = next_loop_state(self.state, sample)
        self._requests = self._rejected = self._iterations = self._started_peak = 0
        self._busy_s = 0.0
        return sample
