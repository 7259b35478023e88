"""A model of a backend, the ideal balancer, and the figures of a run. It works with any clock."""

import heapq
import itertools
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Sequence
from typing import Protocol

from balancing.scenarios import FOREVER, INSTANT, PATIENCE_S, Moment, Outcome, Request, Row

Figures = dict[str, float]  # bench/README.md explains the keys.


class Clock(Protocol):
    """An event loop, or a simulation of one."""

    def time(self) -> float:
        """Return the current time in seconds."""

    def call_later(self, delay: float, callback: Callable[[], object], /) -> object:
        """Call `callback` after `delay` seconds."""


class Behaviour:
    """How the backend with this index responds during a run of `seconds`."""

    def __init__(self, row: Row, index: int, seconds: float) -> None:
        self.row = row
        self.index = index
        self.seconds = seconds
        self.opens = 0.0 if index else row.joins * seconds  # Until then, it refuses connections.
        self.first_used = FOREVER

    def outcome(self, now: float, demand: float) -> Outcome:
        """Return the outcome of work that starts `now` seconds into the run."""
        return self.row.fault(self._moment(now), demand) if self.index < self.row.faulty else Outcome(demand)

    def side_outcome(self, now: float, request: Request) -> Outcome:
        """Return the outcome of a request for an asset or a WebSocket."""
        faulty = None if self.row.side_fault is None else self.row.side_fault(self._moment(now), request)
        return faulty or Outcome(request.demand, request.status)

    def _moment(self, now: float) -> Moment:
        return Moment(now, now / self.seconds, max(0, now - self.first_used), self.index)


class Backend(Behaviour):
    """Slots and a FIFO queue. Like most servers, it does not notice that a client has left."""

    def __init__(self, row: Row, index: int, seconds: float, clock: Clock) -> None:
        super().__init__(row, index, seconds)
        self.origin = 0.0  # The clock's time at the start of the run.
        self.peak = 0
        self.attempts = 0
        self.received: list[Request] = []
        self.starts: list[tuple[float, float]] = []  # When each request started, and when it had arrived.
        self._clock = clock
        self._busy = 0
        self._queue: deque[tuple[Request, Callable[[int], None]]] = deque()

    def submit(self, request: Request, done: Callable[[int], None]) -> None:
        """Accept a request, and call `done` with the status when it ends."""
        self.attempts += 1
        if self.row.sheds and self._busy == self.row.slots[self.index]:
            self._clock.call_later(INSTANT, lambda: done(503))
        elif request.kind == "work":
            self._queue.append((request, done))
            self.received.append(request)
            self.peak = max(self.peak, self._busy + len(self._queue))
            self._start_next()
        elif request.kind in ("asset", "socket"):
            seconds, status = self.side_outcome(self._clock.time() - self.origin, request)
            self._clock.call_later(seconds, lambda: done(status))
        elif request.kind == "stream" and self.index == 0:  # It drops its streams, as in a restart.
            self._clock.call_later(self.seconds / 4, lambda: done(200))
        else:
            self._clock.call_later(request.demand, lambda: done(500 if request.kind == "poison" else 200))

    def _start_next(self) -> None:
        if not self._queue or self._busy == self.row.slots[self.index]:
            return
        request, done = self._queue.popleft()
        now = self._clock.time() - self.origin
        self._busy += 1
        self.first_used = min(self.first_used, now)
        self.starts.append((now, request.at))
        seconds, status = self.outcome(now, request.demand)
        self._clock.call_later(seconds, lambda: self._finish(done, status))

    def _finish(self, done: Callable[[int], None], status: int) -> None:
        self._busy -= 1
        self._start_next()
        done(status)


def ideal(row: Row, requests: Sequence[Request], seconds: float) -> Figures:
    """Give each request, in the order of arrival, the slot in which it succeeds soonest."""
    backends = [Behaviour(row, index, seconds) for index in range(len(row.slots))]
    free_at = [[each.opens] * row.slots[each.index] for each in backends]
    outcomes = []
    for request in (each for each in requests if each.kind == "work"):
        offers = []
        for backend in backends:
            start = max(request.at, free_at[backend.index][0])
            duration, status = backend.outcome(start, request.demand)
            offers.append((status, start + duration, start, backend.index))
        status, end, start, index = min(offers)
        backends[index].first_used = min(backends[index].first_used, start)
        heapq.heapreplace(free_at[index], end)
        outcomes.append(Outcome(end - request.at, status))
    return summarise(outcomes)


def percentile_ms(seconds: Sequence[float], fraction: float) -> float:
    """Return a percentile in milliseconds."""
    return round(1000 * sorted(seconds)[int(fraction * len(seconds))], 1)


def summarise(outcomes: Sequence[Outcome], backends: Sequence[Backend] = ()) -> Figures:
    """Return the figures of a run. A failure has no latency, unless the client gave up."""
    latencies = [each.seconds for each in outcomes if each.status in (0, 200)] or [PATIENCE_S]
    figures = {
        "p50": percentile_ms(latencies, 0.5),
        "p99": percentile_ms(latencies, 0.99),
        "failed": round(100 * sum(each.status != 200 for each in outcomes) / len(outcomes), 2),
    }
    if attempts := sum(len(each.received) for each in backends):
        figures["first"] = round(100 * len(backends[0].received) / attempts)
        figures["attempts"] = sum(each.attempts for each in backends)
        figures["peak"] = max(each.peak for each in backends)
        if backends[0].row.limit:
            figures["overtake"] = round(1000 * _worst_overtaking(backends))
        if backends[0].row.hot:
            figures["home"] = round(100 * _share_at_home(backends))
    return figures


def _worst_overtaking(backends: Sequence[Backend]) -> float:
    arrived = [at for _, at in sorted(start for each in backends for start in each.starts)]
    return max(latest - at for latest, at in zip(itertools.accumulate(arrived, max), arrived, strict=True))


def _share_at_home(backends: Sequence[Backend]) -> float:
    visits: defaultdict[int, Counter[int]] = defaultdict(Counter)
    for backend in backends:
        for request in backend.received:
            if request.key:
                visits[request.key][backend.index] += 1
    return sum(max(each.values()) for each in visits.values()) / sum(each.total() for each in visits.values())
