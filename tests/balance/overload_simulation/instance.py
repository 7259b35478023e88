"""
One instance in front of the simulated backends.

`AutomaticLimit`, the governor, the kinds, `patience` and `queue_order` are the real ones. A model replaces
the sockets, the balancer and the rest of the dispatcher, which makes a search several times faster.
`balance.test_overload` runs fewer sites through whole workers.
"""

from collections.abc import Callable
from math import inf
from random import Random
from types import SimpleNamespace
from typing import Any, NamedTuple

from balance.overload_simulation.backends import Request, Timeline
from balance.overload_simulation.site import Site
from lb.balance import queue_order
from lb.balance.overload import patience
from lb.balance.overload.figures import whole_places
from lb.balance.record_table import RECORD_WORDS, RecordTable, table_bytes
from lb.balance.verdict import Verdict, is_answer, suggests_backlog
from lb.proxy.backends.automatic_limit import AutomaticLimit
from lb.proxy.backends.dispatcher import HELD_REQUESTS_MAX
from lb.proxy.sockets.deadlines import TICK_S

BOOT_S = 1000.0  # The monotonic time at the start.
TIMEOUT_S = 60.0  # `timeouts.response_header`
RECORDS = 8


class World(NamedTuple):
    """What surrounds the instances. `end` takes a request, and whether its client was served."""

    site: Site
    timeline: Timeline
    rng: Random
    servers: list[Any]
    end: Callable[[Request, bool], None]


class Instance:
    """
    What the workers share.

    Attributes:
        in_flight: The requests on each backend.
        taken: Those that have a place.
        held: The number of requests that have been queued.
    """

    def __init__(self, world: World, *, is_enabled: bool) -> None:
        backends, workers = len(world.servers), world.site.workers
        self.in_flight, self.taken = [0] * backends, [0] * backends
        self.held = 0
        self.words = [0.0] * RECORD_WORDS
        self._world = world
        memory = memoryview(bytearray(table_bytes(workers, RECORDS)))
        self.workers = [
            Worker(world, self, RecordTable(memory, slot, workers, RECORDS), is_enabled=is_enabled)
            for slot in range(workers)
        ]

    def pick(self, limit: float = inf) -> int | None:
        """Return the least loaded backend that has a free place."""
        free = [index for index, taken in enumerate(self.taken) if taken < limit]
        if len(free) < 2:
            return free[0] if free else None
        first = int(self._world.rng.random() * len(free))
        return min(free[first:] + free[:first], key=self.in_flight.__getitem__)

    def count_taken(self, backend: int, change: int) -> None:
        self.taken[backend] += change

    def queue_length(self) -> int:
        return sum(len(each.queue) for each in self.workers)

    def dispatch(self) -> None:
        """Give the free places to the queued requests of all workers."""
        while waiting := [each for each in self.workers if each.queue]:
            now = BOOT_S + self._world.timeline.now
            _, request = min((each.first_in_queue(now) for each in waiting), key=lambda ranked: ranked[0])
            backend = self.pick(request.worker.limit)
            if backend is None:
                return
            queue_order.record_turn(self.words, now)
            request.worker.dequeue(request, backend)


class Worker:
    """One worker. It is also the dispatcher that its `AutomaticLimit` talks to."""

    def __init__(self, world: World, instance: Instance, table: RecordTable, *, is_enabled: bool) -> None:
        self.places = instance
        self.queue: dict[Request, None] = {}
        self.limit = inf
        self._world, self._instance, self._timeline = world, instance, world.timeline
        load = SimpleNamespace(table=table, name="app", words=instance.words, peers=world.servers)
        self.automatic = AutomaticLimit(load, self, SimpleNamespace(report_limit=lambda _: None))
        self.automatic.configure(is_enabled=is_enabled)
        first_tick_s = world.rng.uniform(0, TICK_S)
        if is_enabled:
            world.timeline.after(first_tick_s, self._tick)

    @property
    def _now(self) -> float:
        return BOOT_S + self._timeline.now

    def _tick(self, _: None) -> None:
        self._timeline.after(TICK_S, self._tick)
        automatic = self.automatic
        if automatic.needs_tick(self._now):
            automatic.on_tick(self._now)
            self.limit = whole_places(automatic.places) if automatic.places else inf
            self._instance.dispatch()

    # The queue.

    def arrive(self, request: Request) -> None:
        automatic, instance = self.automatic, self._instance
        request.worker, request.arrived = self, self._now
        request.needs_place = automatic.is_examining and automatic.applies_to(request.path)
        if request.patience_s < inf:
            self._timeline.after(request.patience_s, self.on_leave, request)
        if self.limit == inf or not request.needs_place:
            self._start(request, instance.pick())
        elif not (length := instance.queue_length()) and (backend := instance.pick(self.limit)) is not None:
            self._start(request, backend)
        else:
            self.queue[request] = None
            instance.held += 1
            if request.patience_s > TIMEOUT_S:
                self._timeline.after(TIMEOUT_S, self._on_queue_timeout, request)
            if length >= HELD_REQUESTS_MAX:
                self._refuse(next(iter(self.queue)))

    def first_in_queue(self, now: float) -> tuple[tuple[int, float], Request]:
        """Return the request whose turn it is, after its rank among those of all workers."""
        oldest, newest = next(iter(self.queue)), next(reversed(self.queue))
        if self.limit == inf or not queue_order.is_newest_first(self._instance.words, now):
            return (0, oldest.arrived), oldest
        if now - oldest.arrived > patience.first_after_s(self._instance.words):
            return (0, -oldest.arrived), oldest
        return (1, -newest.arrived), newest

    def dequeue(self, request: Request, backend: int) -> None:
        del self.queue[request]
        self._start(request, backend)

    def release_place(self, backend: int) -> None:
        """Do nothing, because whoever ends a request then calls `Instance.dispatch`."""

    def start_patient(self, before_trial_s: float, now: float) -> None:
        wait_s = patience.admitted_after_s(self._instance.words, before_trial_s)
        while self.queue and now - (oldest := next(iter(self.queue))).arrived >= wait_s:
            self.dequeue(oldest, self._instance.pick())

    def _on_queue_timeout(self, request: Request) -> None:
        if request in self.queue:
            self._count_give_up(request)
            self._refuse(request)

    def _refuse(self, request: Request) -> None:
        del self.queue[request]
        self._world.end(request, False)

    def _count_give_up(self, request: Request) -> None:
        if self.limit < inf:
            patience.record_give_up(self._instance.words, self._now - request.arrived)
            queue_order.record_give_up(self._instance.words, self._now)

    def _leave_queue(self, request: Request) -> None:
        words, now = self._instance.words, self._now
        patience.record_departure(words, now - request.arrived)
        if queue_order.is_newest_first(words, now) or request is next(iter(self.queue)):
            queue_order.record_give_up(words, now)
        del self.queue[request]

    # The attempt.

    def _start(self, request: Request, backend: int) -> None:
        site, timeline = self._world.site, self._timeline
        request.backend, request.started, request.is_in_flight = backend, self._now, True
        self._instance.in_flight[backend] += 1
        if request.needs_place:
            self.automatic.take_place(request, backend, request.started)
        if request.kind in ("page", "wanted", "call", "batch"):
            self._world.servers[backend].submit(request)
            if site.deadline_s < inf:
                timeline.after(site.deadline_s, self.on_error, request)
        else:
            timeline.after(request.demand_s, self.on_response, request)
        if request.patience_s > TIMEOUT_S:
            timeline.after(TIMEOUT_S, self.on_leave, request)

    def on_response(self, request: Request, verdict: Verdict = Verdict.SERVED) -> None:
        if request.is_in_flight and self._now - request.started > self.automatic.threshold_s:
            self._record(request, verdict)
        self._end_attempt(request)
        if not request.is_done:
            self._world.end(request, is_answer(verdict))

    def on_error(self, request: Request) -> None:
        self.on_response(request, Verdict.ERROR)

    def on_leave(self, request: Request) -> None:
        if request.is_done:
            return
        request.has_left = True
        if request.backend is None:
            self._leave_queue(request)
        else:
            self._leave_backend(request)
        self._world.end(request, False)

    def _leave_backend(self, request: Request) -> None:
        server = self._world.site.server
        if request.needs_place:
            self._count_give_up(request)
        self._record(request, Verdict.ABANDONED)
        if server == "cancels" and request.kind != "report":
            self._world.servers[request.backend].cancel(request)
        if server != "finishes":
            self._end_attempt(request)
        self._instance.dispatch()

    def _record(self, request: Request, verdict: Verdict) -> None:
        seconds, is_served = self._now - request.started, is_answer(verdict)
        if request.is_recorded or not (is_served or suggests_backlog(verdict, seconds)):
            return
        request.is_recorded = True
        self.automatic.record(
            request.path,
            request.started,
            seconds,
            self._now,
            is_served=is_served,
            had_place=request.needs_place,
        )
        self.automatic.free_place(request)

    def _end_attempt(self, request: Request) -> None:
        if request.is_in_flight:
            request.is_in_flight = False
            if request.needs_place and not request.is_recorded:
                self.automatic.withdraw(request, request.started)
            self._instance.in_flight[request.backend] -= 1
            self._instance.dispatch()
