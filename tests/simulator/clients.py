"""
Simulated clients, which make one call at a time, retry on other members and record results.

A retried write keeps its call number, so it is applied at most once. If a client gives up, the
outcome is unknown unless every attempt was definitely refused.
"""

import random
from enum import Enum
from typing import Protocol

from simulator.histories import NEVER, Call, End, History, Kind, Value
from simulator.machine import encode
from simulator.plan import Plan
from simulator.scheduler import EventQueue
from simulator.stats import RunCounters

KEYS = ("r1", "r2", "l1")
CALLS_OF_A_KEY_MAX = 200  # The most that the search in `wing_gong` can handle.


class CallFailure(Enum):
    """The reason why a member did not complete a call."""

    NOT_DONE = "refused, and for certain not done"
    UNKNOWN_OUTCOME = "nobody knows"


class CallHandler(Protocol):
    """The interface through which a member receives one attempt of a call."""

    def write(self, client: Client, attempt: int, number: int, data: bytes) -> None:
        """Submit a command. The member calls `client.answered`, `client.refused`, or neither."""

    def read(self, client: Client, attempt: int, key: str) -> None:
        """Submit a read. The response is delivered as for `write`."""


class Group(Protocol):
    """Where a client finds members."""

    @property
    def calm(self) -> bool:
        """Whether fault injection has ended, so that every call must succeed."""

    def call_handlers(self) -> list[CallHandler]:
        """Return the running members."""


class Client:
    """One client. It is `busy` while a call is in progress."""

    def __init__(
        self, number: int, plan: Plan, group: Group, event_queue: EventQueue, notes: SharedClientState
    ) -> None:
        self.number = number
        self.left = 0
        self.call: Call | None = None
        self._plan = plan
        self._group = group
        self._agenda = event_queue
        self._notes = notes
        self._rng = notes.rng
        self._attempt = 0
        self._tried: set[int] = set()  # Attempts of this call that may have been applied.
        self._call_handler: CallHandler | None = None
        self._wait_timeout_s = 0

    def start(self, calls: int) -> None:
        """Make `calls` more calls, one after the other."""
        self.left += calls
        if self.call is None:
            self._agenda.after(self._pause(), self._next)

    def _pause(self) -> int:
        return int(self._plan.pause_between * (0.2 + 1.6 * self._rng.random()))

    def _next(self) -> None:
        if self.call is not None or self.left <= 0:
            return
        self.left -= 1
        notes = self._notes
        kind, key, args = notes.think(self.number)
        self.call = Call(self.number, notes.next_number(), kind, key, self._agenda.now, args[0], args[1])
        notes.history.calls.append(self.call)
        self._tried.clear()
        self._wait_timeout_s = self._agenda.now + int(self._plan.election * self._rng.choice((2, 6, 6, 20)))
        self._try()

    def _try(self) -> None:
        call = self.call
        if call is None:
            return
        if self._agenda.now > self._wait_timeout_s and not self._group.calm:
            self._give_up(call)
            return
        self._attempt += 1
        attempt = self._attempt
        call_handlers = self._group.call_handlers()
        if self._call_handler not in call_handlers or self._rng.random() < 0.1:
            self._call_handler = self._rng.choice(call_handlers) if call_handlers else None
        wait = int(self._plan.election * (0.5 + self._rng.random()))
        self._agenda.after(wait, self._waited, attempt)
        if self._call_handler is None:
            return
        self._tried.add(attempt)
        if call.kind is Kind.READ:
            self._call_handler.read(self, attempt, call.key)
            return
        data = encode(self.number, call.number, call.kind, call.key, (call.put, call.expected))
        ballast = b" " + b"x" * self._plan.payload if self._plan.payload else b""
        self._call_handler.write(self, attempt, call.number, data + ballast)

    def _waited(self, attempt: int) -> None:
        if self.call is not None and attempt == self._attempt:
            self._call_handler = None
            self._try()

    def answered(self, attempt: int, done: bool, value: Value, revision: int) -> None:
        """Handle a response. For reads, only the latest attempt counts; others may be stale."""
        call = self.call
        if call is None or attempt not in self._tried or not self._mine(call, attempt):
            return
        call.returned, call.end = self._agenda.now, End.OK
        call.done, call.value, call.revision = done, value, revision
        self._notes.record(call)
        self._finish()

    def _mine(self, call: Call, attempt: int) -> bool:
        """Return whether a response belongs to this call. Attempts are numbered across calls."""
        return call.kind is not Kind.READ or attempt == self._attempt

    def refused(self, attempt: int, why: CallFailure) -> None:
        """Handle an attempt that failed or whose outcome is unknown."""
        if self.call is None or attempt != self._attempt:
            return
        if why is CallFailure.NOT_DONE:
            self._tried.discard(attempt)
        self._call_handler = None
        pause = int(self._plan.election * (0.05 + 0.2 * self._rng.random()))
        self._attempt += 1  # Invalidate the pending timeout.
        self._agenda.after(pause, self._again, self._attempt)

    def _again(self, attempt: int) -> None:
        if attempt == self._attempt:
            self._try()

    def _give_up(self, call: Call) -> None:
        call.end = End.UNKNOWN if self._tried else End.FAILED
        call.returned = NEVER if self._tried else self._agenda.now
        self._finish()

    def _finish(self) -> None:
        assert self.call is not None
        self._notes.tally.seen[f"calls {self.call.end.value}"] += 1
        self.call = None
        self._attempt += 1
        self._agenda.after(self._pause(), self._next)


class SharedClientState:
    """State shared by all clients: the history, and recently seen values for CAS guesses."""

    def __init__(self, rng: random.Random, tally: RunCounters) -> None:
        self.rng = rng
        self.tally = tally
        self.history = History()
        self._numbers = 0
        self._seen: dict[str, Value] = {}
        self._of_key: dict[str, int] = {}

    def next_number(self) -> int:
        """Return a call number that is unique and increasing within the run."""
        self._numbers += 1
        return self._numbers

    def think(self, client: int) -> tuple[Kind, str, tuple[int, int]]:
        """Generate a random call."""
        rng = self.rng
        key = rng.choice(KEYS)
        for other in KEYS:
            if self._of_key.get(key, 0) < CALLS_OF_A_KEY_MAX:
                break
            key = other
        self._of_key[key] = self._of_key.get(key, 0) + 1
        put = self._numbers + 1
        if key.startswith("l"):
            return rng.choice((Kind.READ, Kind.APPEND)), key, (put, 0)
        kind = rng.choice((Kind.READ, Kind.PUT, Kind.CAS))
        seen = self._seen.get(key, 0)
        assert isinstance(seen, int)
        return kind, key, (put, seen)

    def record(self, call: Call) -> None:
        """Remember the value that a call saw for its key."""
        self._seen[call.key] = call.value
