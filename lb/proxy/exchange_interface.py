"""
The interface through which connections, pools, the cache and response stages drive a request.

`Exchange` in `exchange.py` implements it. Only the server, which creates exchanges, and the plugin
hooks depend on the implementation. Every `now` argument is monotonic time in seconds.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Container, Sequence
from typing import TYPE_CHECKING

from lb.balance.retry import Failure
from lb.http.client_info import ClientInfo
from lb.http.local_reply import Reply
from lb.http.message import RequestHead, ResponseHead
from lb.http1.framing import BodyReader, BytesLike
from lb.telemetry.record import Record

if TYPE_CHECKING:
    import asyncio

    from lb.proxy.backends.connection import BackendStream
    from lb.proxy.backends.endpoint import LiveEndpoint
    from lb.proxy.bodies.filters import ResponseFilter
    from lb.proxy.route_context import WorkerState


class ExchangeInterface(Record, ABC):
    """The events and properties of an in-flight request, grouped by the component using them."""

    __slots__ = (
        "client_half_closed",
        "client_info",
        "coalesced_waits",
        "excluded",
        "filters",
        "first_miss_at",
        "head",
        "started",
        "upgrade",
        "worker",
    )  # fmt: skip
    __deletable__ = ("head",)  # For mypyc.

    head: RequestHead  # as received
    client_info: ClientInfo
    worker: WorkerState  # holds the memory budget for the request body
    started: float
    client_half_closed: bool  # The client has half-closed, and the backend has been notified.
    upgrade: bytes  # the Upgrade protocol to request from the backend, or b""
    excluded: Sequence[LiveEndpoint]  # endpoints that must not receive the request
    filters: tuple[ResponseFilter, ...]  # the response filter chain, in order
    # Set on a cache miss only: when it first missed, and how many other fetches it has waited for.
    first_miss_at: float
    coalesced_waits: int

    # Called by the client connection or stream.

    @abstractmethod
    def on_request_data(self, payload: BytesLike, *, end_stream: bool) -> None:
        """Receive decoded request body data. `end_stream` is True for the last piece."""

    @abstractmethod
    def on_request_spliced(self, size: int, unsent: bytes, *, end_stream: bool) -> None:
        """
        Count `size` spliced body bytes, and send `unsent`, which the backend did not accept.
        """

    @abstractmethod
    def backend_splice_target(self) -> asyncio.Transport | None:
        """Return the transport to splice the request body to, or None if it cannot be spliced."""

    @property
    @abstractmethod
    def request_complete(self) -> bool:
        """Whether the complete request has been received from the client."""

    @property
    @abstractmethod
    def buffered_body_bytes(self) -> int:
        """The bytes of memory that hold the request body for a backend or a retry."""

    @property
    @abstractmethod
    def unsent_body_bytes(self) -> int:
        """The bytes of the request body that wait for the backend to read them."""

    @property
    @abstractmethod
    def can_read_ahead(self) -> bool:
        """Whether the flow-control window for the backend may grow beyond its initial size."""

    @property
    @abstractmethod
    def has_backend(self) -> bool:
        """Whether the request is attached to a backend connection, stream or local origin."""

    @property
    @abstractmethod
    def awaiting_response(self) -> bool:
        """Whether the client is still waiting for the final response to start."""

    @property
    @abstractmethod
    def is_queued(self) -> bool:
        """Whether the request is in the upstream's queue, waiting for a free endpoint."""

    @abstractmethod
    def on_client_pause(self) -> None:
        """Handle a brief pause by the client, which may be waiting for 100 Continue."""

    @abstractmethod
    def on_client_timeout(self, outcome: str, detail: str) -> None:
        """End the request with 408 because its body stalled or arrived too slowly."""

    @abstractmethod
    def on_malformed_body(self, detail: str) -> None:
        """End the request with 400 because its body framing is invalid (RFC 9112 7.1)."""

    @abstractmethod
    def on_client_half_close(self) -> None:
        """Handle a half-close by the client. It may still be reading, but has usually gone."""

    @abstractmethod
    def on_client_disconnect(self, outcome: str = "client_closed") -> None:
        """Abort the request because the client disconnected. `outcome` is the outcome to log."""

    @abstractmethod
    def on_tunnel_client_eof(self) -> None:
        """Handle a half-close by the client of a tunnel. The client may still be reading."""

    @property
    @abstractmethod
    def is_tunnel(self) -> bool:
        """Whether the connection has been upgraded to a tunnel."""

    @abstractmethod
    def send_websocket_close(self) -> None:
        """Send a Close frame to both ends if the tunnel is a WebSocket (RFC 6455 7.4.1)."""

    @abstractmethod
    def pause_response(self) -> None:
        """Apply backpressure because the client reads more slowly than the backend sends."""

    @abstractmethod
    def resume_response(self) -> None:
        """Resume the response after the client has caught up or an async hook has finished."""

    # Called by the upstream's queue and the connection pool.

    @abstractmethod
    def on_dequeued(self, endpoint: LiveEndpoint, now: float) -> None:
        """Leave the upstream's queue and start an attempt on `endpoint`."""

    @abstractmethod
    def on_queue_timeout(self) -> None:
        """Return 503 because no endpoint became free within `limits.queue_timeout`."""

    @abstractmethod
    def on_connected(self, connection: BackendStream, seconds: float) -> None:
        """Send the request on a new connection, which took `seconds` to establish."""

    @abstractmethod
    def on_connect_failed(self, failure: Failure, detail: str) -> None:
        """Handle a failure to connect to the endpoint."""

    # Called by the backend connection or stream.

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
        """Report a failed attempt. It passes through the response stages to `fail_attempt`."""

    @abstractmethod
    def enable_tcp_keepalive(self) -> None:
        """Enable TCP keepalive on both sides, to detect a dead peer during long silences."""

    @abstractmethod
    def pin_connection(self, connection: BackendStream, now: float) -> None:
        """Pin a connection that carried NTLM or Negotiate authentication to this client."""

    # Used by the cache and by static files, which stand in for a backend: see `LocalOrigin`.

    @property
    @abstractmethod
    def is_finished(self) -> bool:
        """Whether the request has finished."""

    @property
    @abstractmethod
    def has_upstream(self) -> bool:
        """Whether the request has an upstream."""

    @abstractmethod
    def respond(self, reply: Reply) -> None:
        """Send a local reply through the response stages, which ends the request."""

    @abstractmethod
    def serve_locally(self, origin: BackendStream) -> None:
        """Serve the request from a local origin instead of a backend."""

    @abstractmethod
    def try_cache_or_proxy(self, now: float) -> None:
        """Continue with the cache lookup, after a static file miss or a coalesced wait."""

    @property
    @abstractmethod
    def has_connection_auth(self) -> bool:
        """Whether the client's connection is authenticated with NTLM or Negotiate."""

    @property
    @abstractmethod
    def outgoing_head(self) -> RequestHead:
        """The request line and headers to forward, including changes made by plugins."""

    @abstractmethod
    def forwarded_head(self) -> RequestHead:
        """Return `outgoing_head` with the headers that the upstream's settings add."""

    @abstractmethod
    def forwarded_host(self) -> bytes:
        """Return the Host that a backend would get, or b"" if it is the backend's own address."""

    @abstractmethod
    def forwarded_header_lines(self) -> bytes:
        """Return all header lines that a backend would get, except X-Request-ID."""

    @property
    @abstractmethod
    def has_body_or_upgrade(self) -> bool:
        """Whether the request has a body or asks for a protocol upgrade."""

    @abstractmethod
    def replace_request_head(self, head: RequestHead) -> None:
        """Replace the request line and headers. No body data may have been forwarded yet."""

    # The response filter chain, and the methods that its last stage calls: see `ResponseFilter`.

    def set_filters(self, *filters: ResponseFilter) -> None:
        """Replace the filter chain with `filters`, in that order."""
        downstream: ResponseFilter | ExchangeInterface = self
        for stage in reversed(filters):
            stage.next_filter = downstream
            downstream = stage
        self.filters = filters

    def prepend_filter(self, stage: ResponseFilter) -> None:
        """Insert `stage` at the start of the filter chain."""
        stage.next_filter = self.filters[0] if self.filters else self
        self.filters = (stage, *self.filters)

    def remove_filter(self, stage: ResponseFilter) -> None:
        """Remove `stage` from the filter chain."""
        filters = self.filters
        if len(filters) == 1 and filters[0] is stage:  # Fast path for the common case.
            self.filters = ()
        else:
            self.set_filters(*[each for each in filters if each is not stage])

    @abstractmethod
    def send_head(self, head: ResponseHead, body: BodyReader | None, payload: BytesLike, now: float) -> None:
        """Send the response headers to the client, along with the body data in `payload`."""

    @abstractmethod
    def send_data(self, payload: BytesLike) -> None:
        """Send more of the response body to the client."""

    @abstractmethod
    def send_end(self, now: float) -> None:
        """End the response and finish the request."""

    @abstractmethod
    def send_reply(self, reply: Reply) -> None:
        """Send a local reply to the client and finish the request."""

    @abstractmethod
    def fail_attempt(self, failure: Failure, detail: str) -> None:
        """After a failed attempt, retry, send an error, or abort a response that has started."""

    @abstractmethod
    def pause_backend(self) -> None:
        """Stop reading the response from the backend."""

    @abstractmethod
    def resume_backend(self) -> None:
        """Resume reading the response from the backend."""

    @abstractmethod
    def discard_response(self, now: float) -> None:
        """Discard the rest of the response. Outlier detection considers only its status."""

    @abstractmethod
    def on_buffer_progress(self) -> None:
        """Continue after request body data was written to or read from the disk buffer."""

    # Called to end a request early, for example after a config change or at shutdown.

    @abstractmethod
    def uses_endpoint(self, endpoints: Container[LiveEndpoint]) -> bool:
        """Whether the current attempt uses one of `endpoints`."""

    @abstractmethod
    def on_soft_drain(self) -> None:
        """Close the client connection after this request, because `drain.soft` has expired."""

    @abstractmethod
    def on_force_drain(self) -> None:
        """Abort the request, because `drain.force` has expired for its backend."""

    @abstractmethod
    def end_grpc_health_watch(self) -> None:
        """
        End a gRPC health Watch call whose backend no longer takes new requests.

        The client reissues the call and reaches another backend. It sees the proxy as one server,
        so if this backend reported NOT_SERVING, the client would fail all calls even though other
        backends could take them.
        """

    @abstractmethod
    def end_early(self, reply: Reply, *, timed_out: bool = False) -> None:
        """
        End the request now: send `reply`, or abort the response if it has already started.

        If `timed_out` is set, the attempt counts as a timeout of the backend.
        """
