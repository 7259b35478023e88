"""
The interface of the optional binding to ngtcp2, nghttp3 and GnuTLS.

Times are monotonic nanoseconds. A path is the local and the remote address, each as a `sockaddr_in6`.
"""

from collections.abc import Iterable
from typing import Protocol

def library_versions() -> dict[str, str]:
    """Return the version of each loaded library, by its name."""

class ConnectionEnded(Exception):  # noqa: N818
    """
    The connection has ended, and only `close` remains to be called.

    The argument is the reason: `client`, `silent`, `protocol_error`, or `retry` if the ClientHello has
    arrived without its start. ngtcp2 buffers such data only for a client that has answered a Retry.
    """

class Credentials:
    def __init__(self, pems: Iterable[bytes]) -> None:
        """Load certificate chains, each with its key. Raise ValueError if one is unusable."""

class Initial:
    """A client's first packet."""

    @property
    def is_validated(self) -> bool: ...
    @property
    def has_retry_token(self) -> bool: ...
    def __init__(self, datagram: bytes, path: bytes) -> None:
        """Raise ValueError if the datagram cannot start a connection."""

    def validate(self, secret: bytes, lifetime: int, now: int) -> bool:
        """Return whether the packet has a token from `retry`, which proves the client's address."""

    def retry(self, secret: bytes, connection_id: bytes, now: int) -> bytes:
        """Return a Retry packet (RFC 9000 8.1.2)."""

    def refusal(self, code: int) -> bytes:
        """Return a packet that closes the connection with a transport error code."""

class Owner(Protocol):
    """These methods run within a library call, so using the connection in them raises RuntimeError."""

    def issue_id(self) -> tuple[bytes, bytes]:
        """Return a new connection ID and its stateless reset token."""

    def retire_id(self, connection_id: bytes) -> None: ...
    def credentials_for(self, server_name: str) -> Credentials | None:
        """Return the certificates for a name, which may be empty, or None to fail the handshake."""

class Handler(Protocol):
    """Receives the events of streams. A section is None if it exceeds the limits."""

    def on_request(self, stream_id: int, head: list[tuple[bytes, bytes]] | None, ends: bool) -> None: ...
    def on_body(
        self, stream_id: int, data: bytes, trailers: list[tuple[bytes, bytes]] | None, ends: bool
    ) -> None: ...
    def on_progress(self, stream_id: int, pulled: int, acked: int) -> None:
        """Count the further body bytes that have left the queue, and that the client has acknowledged."""

    def on_stream_end(self, stream_id: int, code: int) -> None: ...

class Limits(Protocol):
    streams: int
    window: int
    head_bytes: int
    advertised_head_bytes: int
    fields: int
    block_bytes: int
    handshake_ns: int
    idle_ns: int
    keep_alive_ns: int
    black_hole_ns: int

class Connection:
    """
    The server side of one connection.

    Attributes:
        library_bytes: The memory that ngtcp2 and nghttp3 have allocated.
        held_bytes: The memory of incomplete sections, and of body pieces that are not acknowledged.
        incomplete_heads: The number of open request streams whose headers have not fully arrived.
        expiry: The time at which `write` must be called again.
    """

    is_established: bool
    library_bytes: int
    held_bytes: int
    incomplete_heads: int
    expiry: int
    path: bytes
    round_trip_ns: int

    def __init__(self, owner: Owner, initial: Initial, limits: Limits, now: int) -> None: ...
    def receive(self, datagram: bytes, path: bytes, now: int) -> None:
        """Process a datagram. Raises ConnectionEnded."""

    def write(self, buffer: bytearray, now: int) -> tuple[int, int, bytes]:
        """
        Fill a buffer of 64 KiB with datagrams. Raises ConnectionEnded.

        Return their total size, the size of each but the last, and their path.
        """

    def close(self, code: int, now: int) -> bytes:
        """
        Free the connection's memory, and return its last datagram, if any.

        An earlier error takes precedence over the HTTP/3 `code`. All methods do nothing afterwards.
        """

    def dispatch(self, handler: Handler) -> int:
        """
        Report what has happened to the streams since the last call. Fields are reported unvalidated.

        Return the number of frames since then that carried no part of a request. Long frames count as
        several, and a stream that ends without headers counts as one.
        """

    def expire_heads(self, timeout: int, now: int) -> int:
        """Reject the streams whose headers have taken `timeout`. Return the time until the next is due."""

    def send_headers(
        self, stream_id: int, fields: list[tuple[bytes, bytes]], is_interim: bool, ends: bool
    ) -> None:
        """Queue a header section. After the final response's, it is the trailer section."""

    def send_data(self, stream_id: int, data: bytes, ends: bool) -> None: ...
    def reset_stream(self, stream_id: int, code: int) -> None: ...
    def stop_reading(self, stream_id: int, code: int) -> None: ...
    def send_window(self, stream_id: int) -> int:
        """Return how many more bytes the client's flow control allows on a stream."""

    def is_blocked(self, stream_id: int, size: int) -> bool:
        """Whether the client withholds credit for `size` bytes of a stream, or its acknowledgements."""

    def extend_stream_window(self, stream_id: int, size: int) -> None: ...
    def extend_connection_window(self, size: int) -> None: ...
    def send_goaway(self, is_final: bool) -> None: ...
