"""
The two interfaces between a request and a backend, for one attempt.

The request calls a `BackendStream`, such as an HTTP/1.1 connection or an HTTP/2 stream, which
reports the response to a `BackendExchange`.
"""

import asyncio
from abc import abstractmethod
from collections.abc import Callable
from time import monotonic
from typing import Final, NamedTuple

from lb.balance.retry import Failure
from lb.http.files.script_call import ScriptCall
from lb.http.long_lived import is_long_poll, is_streaming
from lb.http.message import RequestHead, ResponseHead
from lb.http1.framing import BodyReader, BytesLike
from lb.model import route_key_path
from lb.net.proxy_protocol import ProxyAddresses
from lb.proxy.interfaces.client_exchange import ClientExchange
from lb.proxy.interfaces.request_body import BodySink, RequestBody
from lb.proxy.sockets.deadlines import NEVER

INTERIM_BYTES_MAX: Final = 128 * 1024  # Maximum bytes of 1xx responses that are forwarded for one request.
LONG_POLL_MAX_S: Final = 660.0  # Longest long poll: Consul's maximum of 10 minutes, plus its jitter.


class PoolKey(NamedTuple):
    """Connection setup parameters. A request can reuse only a connection with the same ones."""

    proxy_header: bytes = b""  # the PROXY protocol header, which identifies one client
    server_name: str = ""  # the SNI name, if it comes from the Host header
    is_exclusive: bool = False  # The request must not share an HTTP/2 connection with others.


DEFAULT_KEY: Final = PoolKey()
EXCLUSIVE_KEY: Final = PoolKey(is_exclusive=True)


class BackendExchange(ClientExchange):
    """An in-flight request, as seen by a connection pool and by the source of its response."""

    __slots__ = ("response_timeout", "script")

    response_timeout: float  # The route's `response_timeout` in seconds, or 0 to use the upstream's timeouts.
    script: ScriptCall | None  # On a FastCGI route, the script to run.

    # Called by the connection pool.

    @abstractmethod
    def on_connected(self, connection: BackendStream, seconds: float) -> None:
        """Send the request on a new connection, which took `seconds` to establish."""

    @abstractmethod
    def on_connect_failed(self, failure: Failure, detail: str) -> None:
        """Handle a failure to connect to the endpoint."""

    # Called by the backend connection or stream.

    @property
    @abstractmethod
    def can_read_ahead(self) -> bool:
        """Whether the flow-control window for the backend may grow beyond its initial size."""

    @abstractmethod
    def pause_request(self) -> None:
        """Apply backpressure because the backend reads more slowly than the client sends."""

    @abstractmethod
    def resume_request(self) -> None:
        """Resume the request body after the backend has caught up."""

    @property
    @abstractmethod
    def is_retryable(self) -> bool:
        """Whether the request can be retried even if a backend may have processed it."""

    @property
    @abstractmethod
    def plugin_headers(self) -> tuple[str, ...]:
        """Header names that plugins set or removed. Client values must not reach the backend."""

    @property
    @abstractmethod
    def verified_user(self) -> str:
        """The name of the user that a plugin has authenticated, or "". It can have any character."""

    @property
    @abstractmethod
    def client_addresses(self) -> ProxyAddresses | None:
        """Both ends of the client's connection, or None if they have no IP address."""

    @property
    @abstractmethod
    def tunnel_timeout_s(self) -> float:
        """The idle timeout for tunnels, event streams and long polls, in seconds."""

    @abstractmethod
    def mark_non_grpc_upstream(self) -> None:
        """Record that the upstream serves ordinary HTTP responses, not only gRPC."""

    @abstractmethod
    def on_interim_response(self, head: ResponseHead) -> None:
        """Forward a 1xx response (RFC 9110 15.2), unless the client uses HTTP/1.0."""

    @abstractmethod
    def on_response_head(
        self, head: ResponseHead, body: BodyReader | None, payload: BytesLike, now: float
    ) -> None:
        """Receive the response headers. `payload` is the body data that arrived with them."""

    @abstractmethod
    def on_response_data(self, payload: BytesLike) -> None:
        """Receive more of the response body."""

    @abstractmethod
    def client_splice_target(self) -> asyncio.Transport | None:
        """Return the transport to splice the response body to, or None if it cannot be spliced."""

    @abstractmethod
    def on_response_spliced(self, size: int) -> None:
        """Count response body bytes that were spliced to the client."""

    @abstractmethod
    def on_response_trailers(self, trailers: bytes) -> None:
        """Receive the response trailers, which carry the status of a gRPC call."""

    @abstractmethod
    def on_response_end(self, now: float, *, reusable: bool) -> None:
        """Handle the end of the response. `reusable` says whether its connection can be reused."""

    @abstractmethod
    def on_upgrade(self, head: ResponseHead, payload: bytes, now: float) -> None:
        """Handle a requested 101 response, and start tunnelling in both directions."""

    @abstractmethod
    def on_backend_failure(self, failure: Failure, detail: str) -> None:
        """Report a failed attempt. It passes through the response filters to `fail_attempt`."""

    @abstractmethod
    def ensure_dead_peer_detection(self) -> None:
        """Enable TCP keepalive on both sides, to detect a dead peer during long silences."""

    @abstractmethod
    def pin_connection(self, connection: BackendStream, now: float) -> None:
        """Pin a connection that carried NTLM or Negotiate authentication to this client."""


def describe_expired_timeout(exchange: BackendExchange, *, has_response: bool) -> str:
    """Name the setting that limited the wait for the response headers, or for more of the body."""
    if exchange.response_timeout:
        return f"{route_key_path(exchange.route_name, exchange.site_name)}.response_timeout expired"
    return f"the upstream's timeouts.{'stall' if has_response else 'response_header'} expired"


def grant_streaming_extension(exchange: BackendExchange, head: ResponseHead | None, pause: float) -> float:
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
        exchange.ensure_dead_peer_detection()
    return extension


class ResponseSource(BodySink):
    """A `BackendStream` or a `LocalOrigin`. Every `now` argument is monotonic time in seconds."""

    __slots__ = ("reuse_delay_s",)

    reuse_delay_s: float  # seconds to wait before the connection is reused

    @property
    def unsent_bytes(self) -> int:
        """The bytes of the request that are buffered because the backend has not read them."""
        return 0

    def splice_target(self) -> asyncio.Transport | None:
        """Return the transport to splice the request body to, or None if that is not possible."""
        return None

    @property
    def got_goaway_after_response(self) -> bool:
        """Whether the connection has delivered a response and then received GOAWAY."""
        return False

    @abstractmethod
    def wait_time(self, now: float) -> float:
        """
        Return the seconds since the backend got the complete request or stopped reading it.

        A negative result is the time for which the backend has waited for more of the request.
        """

    def send_tunnel_data(self, data: bytes) -> None:
        """Send tunnel data. Only HTTP/1.1 connections carry tunnels."""

    def suspend_response_timeout(self) -> None:
        """Suspend the response timeout, because the client has been sent 100 Continue."""

    def keep_place(self, release: Callable[[], None]) -> None:
        """Before `close`, take over a place in `limits.requests_per_backend`, which `release` frees."""
        release()

    def half_close(self) -> None:
        """Half-close the request side. Reading continues, without timeout extensions."""

    def check_liveness(self, now: float) -> None:
        """Fail a gRPC call if the backend ignores a PING, as its client would on a direct connection."""

    def ensure_dead_peer_detection(self) -> None:
        """Enable TCP keepalive to detect a dead backend, unless the connection has its own checks."""

    @abstractmethod
    def pause_reading(self) -> None:
        """Stop reading and suspend the stall timeout, because the client is slow."""

    @abstractmethod
    def resume_reading(self) -> None:
        """Resume reading."""

    def release(self, exchange: BackendExchange, now: float) -> None:
        """Free what a complete response has occupied, such as an HTTP/1.1 connection."""

    @abstractmethod
    def close(self) -> None:
        """Abort immediately, without notifying the request."""


class BackendStream(ResponseSource):
    """Carries one attempt of a request to a backend."""

    __slots__ = ()

    @abstractmethod
    def send_request(
        self,
        exchange: BackendExchange,
        head: RequestHead,
        host: bytes,
        via: bytes,
        body: RequestBody | None,
        now: float,
    ) -> bool:
        """
        Send the request headers and any buffered body. Response events go to `exchange`.

        The response timeout runs only while the backend has the complete request or has stopped
        reading it, so that a slow client does not count against the backend.

        Returns:
            False if nothing was sent, because the request needs a connection for `EXCLUSIVE_KEY`.
        """
