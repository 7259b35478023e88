"""The simulated time, the requests, and the servers that work on them."""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from heapq import heappop, heappush
from itertools import count
from typing import Any

from balance.overload_simulation.site import Site

THRASH_FACTOR_MAX = 4


class Timeline:
    """Runs callbacks in the order of their times."""

    def __init__(self) -> None:
        self.now = 0.0
        self._events: list[tuple[float, int, Callable[[Any], None], object]] = []
        self._order = count()

    def at(self, when: float, callback: Callable[[Any], None], argument: object = None) -> None:
        heappush(self._events, (when, next(self._order), callback, argument))

    def after(self, seconds: float, callback: Callable[[Any], None], argument: object = None) -> None:
        heappush(self._events, (self.now + seconds, next(self._order), callback, argument))

    def run(self, until: float) -> None:
        events = self._events
        while events and events[0][0] < until:
            self.now, _, callback, argument = heappop(events)
            callback(argument)


@dataclass(slots=True, eq=False)
class Request:
    """One try of a client. `path` is its `request_kind`, and `demand_s` its duration on a well site."""

    kind: str
    path: bytes
    born: float
    demand_s: float
    patience_s: float
    tries: int = 0
    related: Request | None = None  # The call of a nested page, and the page of that call.
    # The proxy sets the others.
    worker: Any = None
    backend: int | None = None
    arrived: float = 0.0
    started: float = 0.0
    needs_place: bool = False
    is_recorded: bool = False
    is_in_flight: bool = False
    has_left: bool = False
    is_done: bool = False


class Slots:
    """Workers that take requests in the order of their arrival."""

    def __init__(self, timeline: Timeline, site: Site, slots: int) -> None:
        self._timeline, self._site, self._slots = timeline, site, slots
        self._queue: deque[Request] = deque()
        self._running: set[Request] = set()

    def submit(self, request: Request) -> None:
        if len(self._queue) >= self._site.listen_queue * self._slots:
            self._timeline.after(0.001, request.worker.on_error, request)
            return
        self._queue.append(request)
        self._advance()

    def cancel(self, request: Request) -> None:
        self._running.discard(request)
        self._advance()

    def _advance(self) -> None:
        now, site = self._timeline.now, self._site
        while self._queue and len(self._running) < self._slots:
            request = self._queue.popleft()
            if request.has_left and site.server == "cancels":
                continue
            self._running.add(request)
            end = now + request.demand_s * site.slowdown(now)
            for start, stop in site.pauses:
                if end > start and now < stop:
                    end += stop - max(start, now)
            self._timeline.at(end, self._finish, request)

    def _finish(self, request: Request) -> None:
        if request in self._running:
            self.cancel(request)
            request.worker.on_response(request)


class Cores:
    """Cores that all requests share, with a cost for each request beyond their number."""

    def __init__(self, timeline: Timeline, site: Site, cores: int) -> None:
        self._timeline, self._site, self._cores = timeline, site, cores
        self._jobs: list[tuple[float, int, Request]] = []  # A heap, by the `_progress` at which they end.
        self._progress = self._updated_at = 0.0
        self._version = 0

    def submit(self, request: Request) -> None:
        now = self._timeline.now
        self._progress += self._speed() * (now - self._updated_at)
        self._updated_at = now
        ends_at = self._progress + request.demand_s * self._site.slowdown(now)
        heappush(self._jobs, (ends_at, self._version, request))
        self._plan()

    def _speed(self) -> float:
        excess = max(1, len(self._jobs) / self._cores)
        return 1 / excess / min(THRASH_FACTOR_MAX, 1 + self._site.thrash * (excess - 1))

    def _plan(self) -> None:
        self._version += 1
        if self._jobs:
            seconds = (self._jobs[0][0] - self._progress) / self._speed()
            self._timeline.at(self._updated_at + seconds, self._finish, self._version)

    def _finish(self, version: int) -> None:
        if version == self._version:
            self._progress, _, request = heappop(self._jobs)
            self._updated_at = self._timeline.now
            self._plan()
            request.worker.on_response(request)


class Renderer:
    """A backend whose pages need no slot, but wait for a call that `send` passes to the proxy."""

    def __init__(self, timeline: Timeline, slots: Slots, send: Callable[[Request], None]) -> None:
        self._timeline, self._slots, self._send = timeline, slots, send

    def submit(self, request: Request) -> None:
        if request.kind == "call":
            self._slots.submit(request)
            return
        now = self._timeline.now
        request.related = Request("call", b"GET /call", now, request.demand_s, request.patience_s, 0, request)
        self._timeline.after(0.01, self._send, request.related)

    def cancel(self, request: Request) -> None:
        if request.kind == "call":
            self._slots.cancel(request)
        else:
            self._timeline.after(0.02, lambda call: call.worker.on_leave(call), request.related)
