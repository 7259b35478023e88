"""One QUIC connection's packets, timer and connection IDs, presented as an asyncio transport."""

# Not compiled: it is loaded only for HTTP/3, and ngtcp2 does the work.

import asyncio
import ssl
from abc import ABC, abstractmethod
from time import monotonic_ns
from typing import Any, Final, Protocol

from lb.http2.flow_control import INITIAL_WINDOW
from lb.http2.settings import CLIENT_BLOCK_MAX, HEAD_BYTES_MAX, HEAD_FIELDS_MAX
from lb.http3.engine import H3_INTERNAL_ERROR, H3_NO_ERROR
from lb.net import quic
from lb.net.quic_steering import destination_id
from lb.proxy.limits.client_connections import ConnectionCounters
from lb.proxy.sockets.quic_socket import QuicSocket, endpoints
from lb.support.fast_dataclass import dataclass

BATCHES_PER_TURN_MAX: Final = 8  # One connection sends this many batches before the others get a turn.
TIMER_MIN_NS: Final = 1_000_000  # The event loop's timers have this resolution.
_NEVER: Final = 2**64 - 1
_buffer: Final = bytearray(64 * 1024)
_view: Final = memoryview(_buffer)


@dataclass(slots=True)
class QuicLimits:
    """The limits of a new connection, in bytes and nanoseconds."""

    streams: int
    advertised_head_bytes: int
    handshake_ns: int
    idle_ns: int
    keep_alive_ns: int = 10_000_000_000  # While a request is open, this keeps NAT mappings alive.
    black_hole_ns: int = 1_000_000_000  # A response that is stuck for this long gets smaller packets.
    window: int = INITIAL_WINDOW
    head_bytes: int = HEAD_BYTES_MAX
    fields: int = HEAD_FIELDS_MAX
    block_bytes: int = CLIENT_BLOCK_MAX


class QuicServer(ABC):
    """The socket's owner, as seen by a `QuicTransport`."""

    loop: asyncio.AbstractEventLoop
    socket: QuicSocket
    transports: dict[bytes, QuicTransport]  # The open connections, by each of their IDs.

    @abstractmethod
    def new_id(self, local: tuple[str, int]) -> tuple[bytes, bytes]:
        """Return a connection ID that leads to this socket, and its stateless reset token at `local`."""

    @abstractmethod
    def select_certificate(self, server_name: str) -> tuple[ssl.SSLContext, quic.Credentials] | None:
        """Return the context that TCP would use for a name and its certificates, or None to refuse."""

    @abstractmethod
    def send_retry(self, datagram: bytes, path: bytes) -> None:
        """Ask the sender of a first packet to prove its address."""

    @abstractmethod
    def on_handshake_end(self, transport: QuicTransport, result: str) -> None:
        """Admit the client if `result` is `ok`, or else count the failure."""


class QuicProtocol(Protocol):
    """An `Http3Connection`, as seen by its `QuicTransport` and by the socket's owner."""

    connection_limits: ConnectionCounters
    end_reason: str
    version: int

    @property
    def peer(self) -> str: ...

    def data_received(self, data: bytes) -> None: ...
    def write(self) -> None: ...
    def close_when_idle(self) -> None: ...
    def kill(self, outcome: str) -> None: ...
    def connection_lost(self, error: Exception | None) -> None: ...


class QuicTransport(asyncio.Transport):
    """
    Drives one `quic.Connection`. The protocol exchanges no bytes with it, but is told when packets arrive.

    Attributes:
        context: The TLS context whose certificates the client has received.
        close_code: The HTTP/3 error code with which the connection will be closed.
    """

    # These describe the handshake to backends that use the PROXY protocol, as those of `TlsTransport` do.
    version: Final = "TLSv1.3"
    cipher: Final = ""
    resumed: Final = False
    client_certificate: Final = None

    def __init__(
        self, server: QuicServer, initial: quic.Initial, datagram: bytes, path: bytes, limits: QuicLimits
    ) -> None:
        self._server = server
        self._ids = {destination_id(datagram)}  # ngtcp2 issues at most eight at a time.
        self._timer: asyncio.Handle | None = None
        self._timer_due = _NEVER
        self._is_closed = False
        self.limits = limits
        self.protocol: QuicProtocol | None = None
        self.context: ssl.SSLContext | None = None
        self.close_code = H3_NO_ERROR
        self.local, self.peer = endpoints(path)
        self.connection = quic.Connection(self, initial, limits, monotonic_ns())
        self._path = self.connection.path
        server.transports[destination_id(datagram)] = self

    # Called by the binding.

    def issue_id(self) -> tuple[bytes, bytes]:
        connection_id, token = self._server.new_id(self.local)
        self._ids.add(connection_id)
        self._server.transports[connection_id] = self
        return connection_id, token

    def retire_id(self, connection_id: bytes) -> None:
        self._ids.discard(connection_id)
        self._server.transports.pop(connection_id, None)

    def credentials_for(self, server_name: str) -> quic.Credentials | None:
        self.context, credentials = self._server.select_certificate(server_name) or (None, None)
        return credentials

    # Packets.

    def receive(self, datagram: bytes, path: bytes, now: int) -> None:
        """Read a datagram. The caller calls `process` after the last one of a batch."""
        if self.protocol is None and path != self._path:
            return  # The handshake must prove the address that the client is admitted with (RFC 9000 9).
        try:
            self.connection.receive(datagram, path, now)
        except quic.ConnectionEnded as error:
            self._end(error.args[0])
            if error.args[0] == "retry":
                self._server.send_retry(datagram, path)
        except Exception as error:
            self._fail(error)
        else:
            if path != self._path:
                self._check_migration()

    def _check_migration(self) -> None:
        """Make a client with a new IP address reconnect, because limits and rules use the old one."""
        self._path = self.connection.path
        if self.protocol is not None and endpoints(self._path)[1][0] != self.peer[0]:
            self.protocol.close_when_idle()

    def process(self) -> None:
        """Act on the datagrams that were received, and send the replies."""
        try:
            if self.protocol is None and not self._is_closed:
                if self.connection.is_established:
                    self._server.on_handshake_end(self, "ok")
                else:
                    self.flush()
            if self.protocol is not None:
                self.protocol.data_received(b"")
        except Exception as error:
            self._fail(error)

    def _fail(self, error: Exception) -> None:
        """Report a bug and end only this connection, as asyncio does if a TCP protocol raises."""
        self._server.loop.call_exception_handler(
            {"message": "an HTTP/3 connection failed", "exception": error}
        )
        self.close_code = H3_INTERNAL_ERROR
        self._end("internal_error")

    def flush(self) -> None:
        """Send what congestion control allows, and set the timer."""
        connection = self.connection
        now = monotonic_ns()
        for _ in range(BATCHES_PER_TURN_MAX):
            try:
                size, segment, path = connection.write(_buffer, now)
            except quic.ConnectionEnded as error:
                self._end(error.args[0])
                return
            except Exception as error:
                self._fail(error)
                return
            if not size:
                due = max(connection.expiry, now + TIMER_MIN_NS)
                break
            self._server.socket.send(_view[:size], path, segment)
            now = monotonic_ns()
        else:
            due = now
        if due < self._timer_due and not self._is_closed:  # A timer that is too early is set again later.
            if self._timer is not None:
                self._timer.cancel()
            self._timer_due = due
            self._timer = self._server.loop.call_later((due - now) / 1e9, self._on_timer)

    def _on_timer(self) -> None:
        self._timer, self._timer_due = None, _NEVER
        if self.protocol is None:
            self.flush()
        else:
            self.protocol.write()

    def _end(self, reason: str) -> None:
        """Close and forget the connection. If that datagram is lost, the client gets a stateless reset."""
        if self._is_closed:
            return
        self._is_closed = True
        server, protocol = self._server, self.protocol
        server.socket.send(self.connection.close(self.close_code, monotonic_ns()), self.connection.path)
        if self._timer is not None:
            self._timer.cancel()
        for connection_id in self._ids:
            server.transports.pop(connection_id, None)
        self._timer = self.protocol = None
        if protocol is None:
            server.on_handshake_end(self, {"silent": "timeout", "client": "closed"}.get(reason, "failed"))
            return
        if reason not in ("", "client") and not protocol.end_reason:
            protocol.connection_limits.count_goaway(reason, protocol.peer, protocol.version)
        server.loop.call_soon(protocol.connection_lost, None)

    # The part of the transport interface that `Http2Connection` uses.

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return {"tls": self, "peername": self.peer, "sockname": self.local}.get(name, default)

    def is_closing(self) -> bool:
        return self._is_closed

    def close(self) -> None:
        self._end("")

    abort = write_eof = close

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing: each stream has its own queue."""
