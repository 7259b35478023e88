"""
One asks a backend, and who wants the same waits for that answer.

As soon as its head says that it is not for them they all go at once, and ask by themselves: nobody
stands in a line for what is not to be had together.
"""

from __future__ import annotations

from time import monotonic
from typing import TYPE_CHECKING, Final

from lb.proxy.backends.origin import LocalOrigin
from lb.proxy.cache.kept import Kept, Teller
from lb.proxy.sockets.deadlines import NEVER

if TYPE_CHECKING:
    from lb.http1.head import RequestHead
    from lb.proxy.bodies.request_body import RequestBody
    from lb.proxy.running import RunningExchange

WAIT_S_MAX: Final = 30.0  # for another's answer; then it asks by itself
# Fetches that one request may wait for. If the first is for another variant, is purged, or loses
# its client, its waiters share one more fetch per variant. After that they all go to the backend.
WAITS_MAX: Final = 2


class Flight:
    """An answer on its way, and who waits for it; `values` are what they have in common."""

    __slots__ = ("values", "waiting")

    def __init__(self, values: tuple[bytes, ...]) -> None:
        self.values = values
        self.waiting: dict[Waiter, None] = {}  # one an exchange, in their order

    def turn_away(self, kept: Kept) -> None:
        """Let those go whom this answer will not be for."""
        for waiter in tuple(self.waiting):
            if not kept.fits(waiter.teller, waiter.lines):
                waiter.wake()

    def land(self) -> None:
        """Let all go: the answer is there, or there will be none for them."""
        for waiter in tuple(self.waiting):
            waiter.wake()


class Waiter(LocalOrigin):
    """Stands in a backend's place for one who waits; `lines`: what a backend would be told."""

    __slots__ = ("_exchange", "_flight", "deadline", "lines", "teller")

    def __init__(
        self, exchange: RunningExchange, flight: Flight, teller: Teller, lines: bytes
    ) -> None:
        super().__init__()
        self._exchange: RunningExchange | None = exchange
        self._flight = flight
        self.teller = teller
        self.lines = lines
        self.deadline = NEVER

    def begin(
        self,
        exchange: RunningExchange,
        head: RequestHead,
        host: bytes,
        via: bytes,
        body: RequestBody | None,
        now: float,
    ) -> None:
        self._flight.waiting[self] = None
        self.deadline = exchange.waited_since + WAIT_S_MAX
        exchange.worker.deadlines.watch(self)

    def on_deadline(self, now: float) -> None:
        """Wait no longer."""
        self.wake()

    def wake(self) -> None:
        """Have the exchange look again, in a turn of its own."""
        exchange = self._exchange
        if exchange is not None and self in self._flight.waiting:
            self._leave()
            exchange.worker.loop.call_soon(self._go_on)

    def close(self) -> None:
        if self._exchange is not None:
            self._leave()
            self._exchange = None

    def _go_on(self) -> None:
        exchange, self._exchange = self._exchange, None
        if exchange is not None:
            exchange.look_again(monotonic())

    def _leave(self) -> None:
        assert self._exchange is not None, "the request must be sent first"
        self._flight.waiting.pop(self, None)
        self._exchange.worker.deadlines.forget(self)
