"""The interface to a backend for one attempt: an HTTP/1.1 connection or an HTTP/2 stream."""

from __future__ import annotations

from abc import ABC, abstractmethod
from time import monotonic
from typing import TYPE_CHECKING, Final, NamedTuple

from lb.http.long_lived import may_be_late, may_pause
from lb.http.message import RequestHead, ResponseHead
from lb.http1.framing import Octets
from lb.proxy.sockets.deadlines import NEVER

if TYPE_CHECKING:
    import asyncio

    from lb.proxy.bodies.request_body import RequestBody
    from lb.proxy.exchange_interface import RunningExchange

POLL_S_MAX: Final = 660.0  # Longest long poll: Consul's maximum of 10 minutes, plus its jitter.


class Opening(NamedTuple):
    """Connection setup parameters. A request can reuse only a connection with the same ones."""

    proxy_header: bytes = b""  # the PROXY protocol header, which identifies one client
    name: str = ""  # the SNI name, if it comes from the Host header


ANY: Final = Opening()


def more_patience(exchange: RunningExchange, head: ResponseHead | None, pause: float) -> float:
    """
    Return the seconds by which to extend an expired response timeout, or 0.

    Event streams and long polls may be silent for up to the tunnel timeout. They get no extension
    after the client has half-closed: it has probably gone, and only the next write would show that.
    An extension also enables TCP keepalive.

    Args:
        exchange: The request.
        head: The response headers, or None if they have not arrived.
        pause: The seconds for which the response body has been silent.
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
    """Carries one attempt of a request. Every `now` argument is monotonic time in seconds."""

    __slots__ = ("clogged", "rests_for")

    clogged: bool  # The write buffer is full, because the backend reads slowly.
    rests_for: float  # seconds to wait before the connection is reused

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
        Send the request headers and any buffered body. Response events go to `exchange`.

        The response timeout runs only while the backend has the complete request or has stopped
        reading it, so that a slow client does not count against the backend.
        """

    @abstractmethod
    def send(self, payload: Octets, body: RequestBody) -> None:
        """Send more of the request body."""

    def bare_transport(self) -> asyncio.Transport | None:
        """Return the transport to splice the request body to, or None if that is not possible."""
        return None

    @property
    def has_parted(self) -> bool:
        """Whether the connection has delivered a response and then received GOAWAY."""
        return False

    @abstractmethod
    def waited(self, now: float) -> float:
        """
        Return the seconds since the backend got the complete request or stopped reading it.

        A negative result is the time for which the backend has waited for more of the request.
        """

    @abstractmethod
    def relay(self, data: bytes) -> None:
        """Send tunnel data."""

    @abstractmethod
    def await_request(self) -> None:
        """Suspend the response timeout, because the client has been sent 100 Continue."""

    @abstractmethod
    def end_writing(self) -> None:
        """Half-close the request side. Reading continues, without timeout extensions."""

    @abstractmethod
    def keep_alive(self) -> None:
        """Enable TCP keepalive, to detect a dead backend."""

    @abstractmethod
    def pause_reading(self) -> None:
        """Stop reading and suspend the stall timeout, because the client is slow."""

    @abstractmethod
    def resume_reading(self) -> None:
        """Resume reading."""

    @abstractmethod
    def release(self, exchange: RunningExchange, now: float) -> None:
        """Make the connection available for reuse after a complete response."""

    @abstractmethod
    def close(self) -> None:
        """Abort immediately, without notifying the request."""
