"""Per-stream state, and validation of HTTP/2 header and trailer sections (RFC 9113 8)."""

from __future__ import annotations

import re
from collections import deque
from typing import Final

from lb.http2.events import Headers
from lb.http2.flow_control import INITIAL_WINDOW
from lb.http2.hpack import Field

# When this many bytes of one body are queued for the peer, the body's source is paused.
QUEUED_MAX: Final = 32 * 1024
UNKNOWN: Final = -1  # an unknown body length

_PSEUDO: Final = frozenset({b":authority", b":method", b":path", b":scheme"})
# Connection-specific fields, and the empty name that marks an invalid one (`hpack.INVALID_FIELD`).
_FORBIDDEN: Final = frozenset(
    {b"", b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade"}
)
_SPECIAL: Final = _FORBIDDEN | {b"te", b"content-length"}
_IN_ORDER: Final = re.compile(rb"(?::(?:method|scheme|path|authority)\n){3,4}(?:[^:\n][^\n]*\n)*\Z")
_WITHOUT_BODY: Final = frozenset({b"204", b"304"})


class Stream:
    """The message and flow-control state of one stream, in both directions. Sizes are in bytes."""

    __slots__ = (
        "charged",
        "end_queued",
        "expected",
        "got_headers",
        "id",
        "is_head",
        "local_closed",
        "memory",
        "offset",
        "queue",
        "queued",
        "received",
        "recv_window",
        "remote_closed",
        "send_window",
        "sent",
        "target_window",
        "trailers",
        "unread",
    )  # fmt: skip

    def __init__(self, stream_id: int, send_window: int, *, remote_closed: bool) -> None:
        self.id = stream_id
        self.got_headers = remote_closed  # The peer's (final) headers have arrived.
        self.remote_closed = remote_closed  # The peer has sent END_STREAM.
        self.expected = UNKNOWN  # the body length that the peer declared
        self.received = 0  # body bytes received
        self.unread = 0
        self.recv_window = 0 if remote_closed else INITIAL_WINDOW  # the remaining receive window
        self.target_window = INITIAL_WINDOW  # the target receive window
        self.charged = 0  # the part of `target_window` that is charged to the worker's budget
        self.is_head = False  # a HEAD request, whose response has no body
        self.send_window = send_window  # the send window
        self.queue: deque[bytes] = deque()  # outgoing body; see QUEUED_MAX
        self.queued = 0
        self.offset = 0  # bytes of the queue's first piece that have been sent
        self.memory = 0  # bytes of memory that the queue and the trailers occupy
        self.sent = 0  # bytes of our body that have been put into frames
        self.trailers: list[Field] | None = None  # sent after the queue drains
        self.end_queued = False  # The owner has ended the outgoing message.
        self.local_closed = False  # END_STREAM has been sent.

    def length_mismatch(self) -> bool:
        """Whether the received body contradicts its Content-Length (RFC 9113 8.1.1)."""
        expected = self.expected
        return expected >= 0 and (
            self.received > expected or (self.remote_closed and self.received != expected)
        )


def _parse_length(value: bytes) -> int:
    """Parse a Content-Length value, or return UNKNOWN if `is_valid_length` rejects it."""
    return int(value) if is_valid_length(value) else UNKNOWN


def is_valid_length(value: bytes) -> bool:
    """
    Whether a Content-Length value is strictly a decimal number of at most 18 digits.

    The HTTP/1.1 parser tolerates whitespace and repeated values. Such a length would not be checked
    against the DATA frames, so a backend could read the excess as a smuggled request.
    """
    return value.isdigit() and len(value) < 19


def validate_request_headers(fields: Headers) -> int:
    """Validate request headers; return the Content-Length or UNKNOWN. Raises ValueError."""
    by_name = dict(fields)
    if len(by_name) == len(fields) and by_name.keys().isdisjoint(_SPECIAL):
        has_pseudo = by_name.get(b":method", b"CONNECT") != b"CONNECT" and b":scheme" in by_name
        if has_pseudo and by_name.get(b":path") and _IN_ORDER.match(b"\n".join(by_name) + b"\n"):
            return UNKNOWN  # Fast path for the common case.
    pseudo: dict[bytes, bytes] = {}
    length, regular = UNKNOWN, False
    for name, value in fields:
        if name[:1] == b":":
            if regular or name in pseudo or name not in _PSEUDO:
                raise ValueError("misplaced pseudo-header")
            pseudo[name] = value
        else:
            regular = True
            if name in _SPECIAL:
                length = _parse_length_or_reject_header(name, value, length)
    method = pseudo.get(b":method")
    if method == b"CONNECT":
        if b":scheme" in pseudo or b":path" in pseudo or b":authority" not in pseudo:
            raise ValueError("CONNECT must have :authority and no :path")
    elif not method or not pseudo.get(b":path") or b":scheme" not in pseudo:
        raise ValueError("the request lacks :method, :scheme or :path")
    return length


def validate_response_headers(fields: Headers) -> tuple[bytes, int]:
    """Validate response headers; return the status and body length. Raises ValueError."""
    name, status = fields[0] if fields else (b"", b"")
    if name != b":status" or len(status) != 3 or not status.isdigit() or status == b"101":
        raise ValueError("the response has no valid :status")
    length = UNKNOWN
    for name, value in fields[1:]:
        if name[:1] == b":":
            raise ValueError("misplaced pseudo-header")
        if name in _SPECIAL:
            length = _parse_length_or_reject_header(name, value, length)
    return status, 0 if status in _WITHOUT_BODY else length


def _parse_length_or_reject_header(name: bytes, value: bytes, length: int) -> int:
    if name == b"content-length":
        return _parse_length(value)
    if name != b"te" or value.lower() != b"trailers":
        raise ValueError("a header is not allowed in HTTP/2")
    return length


def check_trailers(fields: Headers) -> None:
    """Raise ValueError if trailers have a pseudo-header, invalid or connection-specific field."""
    if any(name in _FORBIDDEN or name[:1] == b":" for name, _ in fields):
        raise ValueError("a trailer is not allowed in HTTP/2")
