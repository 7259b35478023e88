"""The backend's end of an exchange: a connection of its own, or a stream that shares one."""

from __future__ import annotations

from abc import ABC, abstractmethod
from time import monotonic
from typing import TYPE_CHECKING, Final, NamedTuple

from lb.http1.framing import Octets
from lb.http1.head import RequestHead, ResponseHead
from lb.http1.quiet import may_be_late, may_pause
from lb.proxy.sockets.deadlines import NEVER

if TYPE_CHECKING:
    import asyncio

    from lb.proxy.bodies.request_body import RequestBody
    from lb.proxy.running import RunningExchange

POLL_S_MAX: Final = 660.0  # Consul's longest, 10 minutes, and what it adds to spread its answers


class Opening(NamedTuple):
    """How a connection begins that not every request may use."""

    proxy_header: bytes = b""  # whose it is
    name: str = ""  # of the site that TLS has asked for, where clients choose it


ANY: Final = Opening()


def more_patience(exchange: RunningExchange, head: ResponseHead | None, pause: float) -> float:
    """
    Return by how much a response may pause for longer than that: one with news, as a tunnel.

    `head` is None until it has come: that of a long poll may take its time. Not if the client has
    left, probably: only an event would tell.
    """
    most = NEVER
    if exchange.left:
        return 0.0
    if head is None:
        if not may_be_late(exchange.head):
            return 0.0
        most, pause = POLL_S_MAX, monotonic() - exchange.started
    elif not may_pause(exchange.head, head):
        return 0.0
    more = max(0.0, min(exchange.tunnel_s, most) - pause)
    if more:
        exchange.keep_alive()
    return more


class Backend(ABC):
    """What carries one try of an exchange."""

    __slots__ = ("clogged", "rests_for")

    clogged: bool  # It reads slower than we send.
    rests_for: float  # before the next exchange

    @property
    def unsent(self) -> int:
        """The bytes of the request that are buffered because the backend has not read them."""
        return 0

    @abstractmethod
    def begin(
        self,
        exchange: RunningExchange,
        head: RequestHead,
        host: bytes,
        via: bytes,
        body: RequestBody | None,
        now: float,
    ) -> None:
        """
        Send a request's head, and what is there of its body; answers go to `exchange`.

        The backend's clock runs once it has all that it needs to answer, and whenever it does not
        read: a slow client is not its fault.
        """

    @abstractmethod
    def send(self, payload: Octets, body: RequestBody) -> None:
        """Send more of the request's body."""

    def bare_transport(self) -> asyncio.Transport | None:
        """Return where more of the body may go as it is, past us; None where it may not now."""
        return None

    @property
    def has_parted(self) -> bool:
        """Whether it has served, and then said goodbye."""
        return False

    @abstractmethod
    def waited(self, now: float) -> float:
        """
        Return for how long the backend has had all that it needs to answer, or has read no more.

        Less than 0: for how long it has been waiting for more of the request.
        """

    @abstractmethod
    def relay(self, data: bytes) -> None:
        """Send octets of a tunnel."""

    @abstractmethod
    def await_request(self) -> None:
        """Learn that the client has been asked for the rest: the time is now its own."""

    @abstractmethod
    def end_writing(self) -> None:
        """Say that nothing more will be sent, and read on, with no more patience than usual."""

    @abstractmethod
    def keep_alive(self) -> None:
        """Let TCP notice a backend that vanished without a word."""

    @abstractmethod
    def pause_reading(self) -> None:
        """Stop reading, and the clock of the backend's stall with it: the client is slow."""

    @abstractmethod
    def resume_reading(self) -> None:
        """Read on."""

    @abstractmethod
    def release(self, exchange: RunningExchange, now: float) -> None:
        """Be there for other exchanges: this one has had all that it wants."""

    @abstractmethod
    def close(self) -> None:
        """End it at once, whatever is under way; the exchange is not told."""
