"""Runs the real balancers and load records of several workers on a simulated clock."""

import itertools
import random
from collections.abc import Callable, Sequence
from functools import partial
from heapq import heappop, heappush

from balancing.scenarios import Outcome

from lb.balance import make_balancer
from lb.balance.attempts import record_outcome
from lb.balance.failure_attribution import classify_outcome
from lb.balance.load import NOT_ACTIVE, EndpointLoad, UpstreamLoad
from lb.balance.load_figures import typical_s
from lb.balance.record_table import RecordTable, table_bytes
from lb.balance.retry import Failure
from lb.proxy.sockets.deadlines import TICK_S

BOOT_S = 1000.0  # A monotonic clock does not start at 0.


class Clock:
    def __init__(self) -> None:
        self.now = BOOT_S
        self._events: list[tuple[float, int, Callable[[], object]]] = []
        self._order = itertools.count()

    def time(self) -> float:
        return self.now

    def call_at(self, when: float, callback: Callable[[], object]) -> object:
        event = (when, next(self._order), callback)
        heappush(self._events, event)
        return event

    def call_later(self, delay: float, callback: Callable[[], object]) -> object:
        return self.call_at(self.now + delay, callback)

    def call_soon(self, callback: Callable[..., object], *arguments: object) -> object:
        return self.call_at(self.now, partial(callback, *arguments))

    def advance(self, seconds: float) -> None:
        end = self.now + seconds
        while self._events and self._events[0][0] <= end:
            self.now, _, callback = heappop(self._events)
            callback()
        self.now = end


class Endpoint:
    """A `Candidate` with a real record."""

    def __init__(self, index: int, weight: int, upstream: UpstreamLoad, clock: Clock) -> None:
        self.index, self.weight, self.backup, self.latency = index, weight, False, 0.0
        self.key = self.address = str(index)
        self.load = EndpointLoad(upstream, self.key, self.address, clock.now)
        self._clock = clock

    @property
    def in_flight(self) -> int:
        return self.load.in_flight(self._clock.now)


class Worker:
    def __init__(self, instance: Instance, slot: int) -> None:
        self.clock, self.is_running = instance.clock, True
        self.table = RecordTable(instance.memory, slot, instance.slots, instance.records)
        self.load = UpstreamLoad(self.table, "app", self.clock.now)
        self.endpoints = [Endpoint(*each, self.load, self.clock) for each in enumerate(instance.weights)]
        self.load.peers = [each.load for each in self.endpoints]
        self.balancer = make_balancer(instance.policy, self.endpoints, instance.rng)
        self.clock.call_later(instance.rng.uniform(0, TICK_S), self._tick)

    def _tick(self) -> None:
        self.clock.call_later(TICK_S, self._tick)
        if self.is_running:
            self.table.mark_present(self.clock.now)
            self.load.on_tick(self.load.peers, self.clock.now)


class Attempt:
    """An attempt that a test controls step by step. `simulated_proxy.py` runs whole requests."""

    def __init__(self, worker: Worker, endpoint: Endpoint) -> None:
        self.index, self.is_over = endpoint.index, False
        self._worker, self._endpoint, self._load = worker, endpoint, endpoint.load
        self._started, self._first_byte_s = worker.clock.now, 0.0
        self._opened_at = self._started
        self._load.start()
        worker.balancer.on_request_start(endpoint)

    def set_aside(self, *, was_selected: bool = True) -> None:
        self._load.set_aside(self._started, was_selected=was_selected)
        self._started = NOT_ACTIVE

    def receive_headers(self) -> None:
        self._load.has_answered = True
        self._first_byte_s = self._first_byte_s or max(1e-6, self._worker.clock.now - self._started)

    def close_stream(self, *, by_client: bool = False) -> None:
        self._load.record_stream_end(self._opened_at, self._worker.clock.now, may_be_dropped=not by_client)
        self.end()

    def end(self, status: int = 200) -> None:
        """End with a response, with a timeout (0), or because the client has left early (499)."""
        now, self.is_over = self._worker.clock.now, True
        if status not in (0, 499):
            self.receive_headers()
        if self._started == NOT_ACTIVE:
            pass
        elif status == 499:
            self._load.record_cancellation(self._started, now)
        else:
            fault = classify_outcome(status or Failure.TIMEOUT)
            has_succeeded = record_outcome(self._load, fault, status, self._started, self._first_byte_s, now)
            seconds = self._first_byte_s if has_succeeded else typical_s(self._worker.load.words)
            self._worker.balancer.observe(self._endpoint, seconds, now)
        self._load.end(self._started)


class Instance:
    def __init__(
        self, weights: Sequence[int], policy: str = "auto", workers: int = 4, seed: int = 1, records: int = 0
    ) -> None:
        self.weights, self.policy, self.slots = weights, policy, workers
        self.clock, self.rng = Clock(), random.Random(-seed)
        self.records = records or 4 * len(weights)
        self.memory = memoryview(bytearray(table_bytes(workers, self.records)))
        self.workers = [Worker(self, slot) for slot in range(workers)]

    def start(self, key: bytes = b"") -> Attempt:
        """Let a random worker balance a request."""
        worker = self.rng.choice(self.workers)
        endpoint = worker.balancer.pick((), key, self.clock.now)
        assert endpoint is not None
        return Attempt(worker, endpoint)

    def send(self, respond: Callable[[int], Outcome]) -> int:
        """Start a request to backends that never queue, and return the index of the one that got it."""
        attempt = self.start()
        seconds, status = respond(attempt.index)
        self.clock.call_later(seconds, partial(attempt.end, status))
        return attempt.index

    def share_of_first(self, respond: Callable[[int], Outcome], rate: float, seconds: float) -> float:
        """Send random arrivals, and return the first backend's share of them, relative to a fair one."""
        served = []
        for _ in range(round(rate * seconds)):
            served.append(self.send(respond))
            self.clock.advance(self.rng.expovariate(rate))
        return served.count(0) / len(served) * sum(self.weights) / self.weights[0]
