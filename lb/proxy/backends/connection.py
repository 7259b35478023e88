"""The interface to a backend for one attempt: an HTTP/1.1 connection or an HTTP/2 stream."""

from __future__ import annotations

from abc import ABC, abstractmethod
from time import monotonic
from typing import TYPE_CHECKING, Final, NamedTuple

from lb.http.long_lived import is_long_poll, is_streaming
from lb.http.message import RequestHead, ResponseHead
from lb.http1.framing import BytesLike
from lb.proxy.sockets.deadlines import NEVER

if TYPE_CHECKING:
    import asyncio

    from lb.proxy.bodies.request_body import RequestBody
    from lb.proxy.exchange_interface import ExchangeInterface

LONG_POLL_MAX_S: Final = 660.0  # Longest long poll: Consul's maximum of 10 minutes, plus its jitter.


class PoolKey(NamedTuple):
    """Connection setup parameters. A request can reuse only a connection with the same ones."""

    proxy_header: bytes = b""  # the PROXY protocol header, which identifies one client
    server_name: str = ""  # the SNI name, if it comes from the Host header


DEFAULT_KEY: Final = PoolKey()


def timeout_extension(exchange: ExchangeInterface, head: ResponseHead | None, pause: float) -> float:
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
    limit = NEVER
    if exchange.client_half_closed:
        return 0.0
    if head is None:
        if not is_long_poll(exchange.head):
            return 0.0
        limit, pause = LONG_POLL_MAX_S, monotonic() - exchange.started
    elif not is_streaming(exchange.head, head):
        return 0.0
    extension = max(0.0, min(exchange.tunnel_timeout_s, limit) - pause)
    if extension:
        exchange.enable_tcp_keepalive()
    return extension


class BackendStream(ABC):
    """Carries one attempt of a request. Every `now` argument is monotonic time in seconds."""

    __slots__ = ("reuse_delay_s", "write_paused")

    write_paused: bool  # The write buffer is full, because the backend reads slowly.
    reuse_delay_s: float  # seconds to wait before the connection is reused

    @property
    def unsent_bytes(self) -> int:
        """The bytes of the request that are buffered because the backend has not read them."""
        return 0

    @abstractmethod
    def send_request(
        self,
        exchange: ExchangeInterface,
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
    def send_body(self, payload: BytesLike, body: RequestBody) -> None:
        """Send more of the request body."""

    def splice_target(self) -> asyncio.Transport | None:
        """Return the transport to splice the request body to, or None if that is not possible."""
        return None

    @property
    def has_got_goaway(self) -> bool:
        """Whether the connection has delivered a response and then received GOAWAY."""
        return False

    @abstractmethod
    def wait_time(self, now: float) -> float:
        """
        Return the seconds since the backend got the complete request or stopped reading it.

        A negative result is the time for which the backend has waited for more of the request.
        """

    @abstractmethod
    def send_tunnel_data(self, data: bytes) -> None:
        """Send tunnel data."""

    @abstractmethod
    def suspend_timeout(self) -> None:
        """Suspend the response timeout, because the client has been sent 100 Continue."""

    @abstractmethod
    def half_close(self) -> None:
        """Half-close the request side. Reading continues, without timeout extensions."""

    @abstractmethod
    def enable_tcp_keepalive(self) -> None:
        """Enable TCP keepalive, to detect a dead backend."""

    @abstractmethod
    def pause_reading(self) -> None:
        """Stop reading and suspend the stall timeout, because the client is slow."""

    @abstractmethod
    def resume_reading(self) -> None:
        """Resume reading."""

    @abstractmethod
    def release(self, exchange: ExchangeInterface, now: float) -> None:
        """Make the connection available for reuse after a complete response."""

    @abstractmethod
    def close(self) -> None:
        """Abort immediately, without notifying the request."""
