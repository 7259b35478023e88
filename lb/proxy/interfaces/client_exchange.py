"""
The first of the interfaces through which other components drive an in-flight request.

`Exchange` in `exchanges/exchange.py` implements all of them. Each kind of caller has its own interface:

- `ClientExchange`, in this module: client connections and streams.
- `BackendExchange`, in `backend.py`: pools, backend connections and local origins.
- `FilterExchange`, in `filters.py`: response filters, the cache and static files.

Each interface extends the previous one, because mypyc compiles the cheapest calls for a single
inheritance chain. Each further class that implemented them would slow down the compiled type checks.
Every `now` argument is monotonic time in seconds.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Container
from typing import Final

from lb.balance.two_versions import BalancerKey
from lb.http.client_info import ClientInfo
from lb.http.message import RequestHead
from lb.http.reply import Reply
from lb.http1.framing import BytesLike
from lb.proxy.worker_state import WorkerState
from lb.telemetry.request_record import Record

_SWITCHING_PROTOCOLS: Final = 101


class ExchangeBase(Record, ABC):
    """The properties and methods of an in-flight request that every kind of caller may use."""

    __slots__ = ("client_half_closed", "client_info", "head", "started", "upgrade", "worker")
    __deletable__ = ("head",)  # For mypyc.

    head: RequestHead  # The request line and headers as they were received.
    client_info: ClientInfo
    worker: WorkerState  # holds the memory budget for the request body
    started: float
    client_half_closed: bool  # The client has half-closed, and the backend has been notified.
    upgrade: bytes  # the Upgrade protocol to request from the backend, or b""

    @property
    @abstractmethod
    def request_complete(self) -> bool:
        """Whether the complete request has been received from the client."""

    @property
    @abstractmethod
    def awaiting_response(self) -> bool:
        """Whether the client is still waiting for the final response to start."""

    @property
    def route_labels(self) -> tuple[str, str, str]:
        """The names of the listener, route and upstream."""
        return self.listener_name, self.route_name, self.upstream_name

    @abstractmethod
    def end_early(self, reply: Reply, *, timed_out: bool = False) -> None:
        """
        End the request now: send `reply`, or abort the response if it has already started.

        If `timed_out` is set, the attempt counts as a timeout of the backend.
        """


class ClientExchange(ExchangeBase):
    """An in-flight request, as seen by its client connection or stream."""

    __slots__ = ()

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
    def buffered_body_bytes(self) -> int:
        """The bytes of memory that hold the request body for a backend or a retry."""

    @property
    @abstractmethod
    def unsent_body_bytes(self) -> int:
        """The bytes of the request body that wait for the backend to read them."""

    @property
    @abstractmethod
    def has_backend(self) -> bool:
        """Whether the request is attached to a backend connection, stream or local origin."""

    @property
    @abstractmethod
    def is_queued(self) -> bool:
        """Whether the request waits for its turn: in the upstream's queue, or under a rate limit."""

    @property
    @abstractmethod
    def rpc_idle_s(self) -> float:
        """How long the request may be silent in both directions if it is a gRPC or Connect call."""

    @abstractmethod
    def on_client_ping(self, now: float) -> None:
        """Handle an HTTP/2 PING, with which a client may be testing whether its server is still alive."""

    @abstractmethod
    def on_request_body_idle(self) -> None:
        """Handle a brief pause by the client, which may be waiting for 100 Continue."""

    @abstractmethod
    def on_client_timeout(self, outcome: str, detail: str) -> None:
        """End the request with 408 because its body stalled or arrived too slowly."""

    @abstractmethod
    def on_malformed_body(self, detail: str) -> None:
        """End the request with 400 because its body framing is invalid (RFC 9112 7.1)."""

    @abstractmethod
    def on_client_eof(self) -> None:
        """Note the moment of a half-close. `on_client_half_close` follows unless the response comes first."""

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
    def is_tunnel(self) -> bool:
        """Whether the connection has been upgraded to a tunnel."""
        return self.status == _SWITCHING_PROTOCOLS

    @abstractmethod
    def send_websocket_close(self) -> None:
        """Send a Close frame to both ends if the tunnel is a WebSocket (RFC 6455 7.4.1)."""

    @abstractmethod
    def pause_response(self) -> None:
        """Apply backpressure because the client reads more slowly than the backend sends."""

    @abstractmethod
    def resume_response(self) -> None:
        """Resume the response after the client has caught up or an async hook has finished."""

    # Called for the requests of each client when backends are drained.

    @property
    @abstractmethod
    def endpoint(self) -> object:
        """The endpoint of the current attempt, or None."""

    def uses_endpoint(self, endpoints: Container[object]) -> bool:
        """Whether the current attempt uses one of `endpoints`."""
        return self.endpoint in endpoints

    @property
    @abstractmethod
    def is_event_stream(self) -> bool:
        """Whether the response is a stream that never finishes. See `is_reconnecting_event_stream`."""

    @property
    @abstractmethod
    def has_age_limit(self) -> bool:
        """Whether `stream_age_max` applies to the response, which means that its client can reconnect."""

    @abstractmethod
    def on_backend_unresponsive(self) -> None:
        """End a stream, tunnel or long poll, which the ordinary timeouts would leave on a frozen backend."""

    @abstractmethod
    def end_if_session_moved(self, key: BalancerKey) -> None:
        """
        End a WebSocket or an event stream if a deploy sends its session's next request to another version.

        The client then reconnects to that version. `key` is the balancer key of such a request.
        """

    @abstractmethod
    def on_soft_drain(self) -> None:
        """Close the client connection after this request, because `drain.soft_timeout` has expired."""

    @abstractmethod
    def on_force_drain(self) -> None:
        """Abort the request, because `drain.timeout` has expired for its backend."""

    @abstractmethod
    def end_grpc_health_watch(self) -> None:
        """
        End a gRPC health Watch call whose backend no longer takes new requests.

        The client reissues the call and reaches another backend. It sees the proxy as one server,
        so if this backend reported NOT_SERVING, the client would fail all calls even though other
        backends could take them.
        """
