"""Per-stream state, and validation of HTTP/2 header and trailer sections (RFC 9113 8)."""

from collections import deque
from typing import TYPE_CHECKING, Final

from lb.http2.fields import AUTHORITY, LENGTH, METHOD, PATH, SCHEME, STATUS, TE, DecodedField, Field, Headers
from lb.http2.flow_control import INITIAL_WINDOW

if TYPE_CHECKING:
    from mypy_extensions import i64

# When this many bytes of one body are queued for the peer, the body's source is paused.
QUEUED_MAX: Final = 32 * 1024
UNKNOWN: Final = -1  # an unknown body length

_WITHOUT_BODY: Final = frozenset({b"204", b"304"})
# Most streams never queue anything, and a deque takes 600 bytes, so they share this empty one.
_NO_QUEUE: Final[deque[bytes]] = deque(maxlen=0)


class Stream:
    """The message and flow-control state of one stream, in both directions. Sizes are in bytes."""

    __slots__ = (
        "block_bytes",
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
        self.block_bytes = 0  # The compressed size of the request's headers and trailers.
        self.expected = UNKNOWN  # the body length that the peer declared
        self.received = 0  # body bytes received
        self.unread = 0
        self.recv_window = 0 if remote_closed else INITIAL_WINDOW  # the remaining receive window
        self.target_window = INITIAL_WINDOW  # the target receive window
        self.charged = 0  # the part of `target_window` that is charged to the worker's budget
        self.is_head = False  # a HEAD request, whose response has no body
        self.send_window = send_window  # the send window
        self.queue = _NO_QUEUE  # outgoing body; see `enqueue` and QUEUED_MAX
        self.queued = 0
        self.offset = 0  # bytes of the queue's first piece that have been sent
        self.memory = 0  # bytes of memory that the queue and the trailers occupy
        self.sent = 0  # bytes of our body that have been put into frames
        self.trailers: list[Field] | None = None  # sent after the queue drains
        self.end_queued = False  # The owner has ended the outgoing message.
        self.local_closed = False  # END_STREAM has been sent.

    def enqueue(self, piece: bytes) -> None:
        """Append a piece of the outgoing body to the queue."""
        if self.queue is _NO_QUEUE:
            self.queue = deque()
        self.queue.append(piece)
        self.queued += len(piece)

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
    method = path = b""
    seen: i64 = 0  # the roles of the pseudo-headers so far
    length, regular = UNKNOWN, False
    for field in fields:
        name = field.name
        role = name.request_role
        if name.is_pseudo:
            if regular or role > AUTHORITY or seen & role:
                raise ValueError("misplaced pseudo-header")
            seen |= role
            if role == METHOD:
                method = field.value
            elif role == PATH:
                path = field.value
        else:
            regular = True
            length = _check_regular_field(field, length)
    if method == b"CONNECT":
        if seen != METHOD | AUTHORITY:
            raise ValueError("CONNECT must have :authority and no :path")
    elif not method or not path or not seen & SCHEME:
        raise ValueError("the request lacks :method, :scheme or :path")
    return length


def validate_response_headers(fields: Headers) -> tuple[bytes, int]:
    """Validate response headers; return the status and body length. Raises ValueError."""
    status = fields[0].value if fields and fields[0].name.response_role == STATUS else b""
    if len(status) != 3 or not status.isdigit() or status == b"101":
        raise ValueError("the response has no valid :status")
    length = UNKNOWN
    for field in fields[1:]:
        if field.name.is_pseudo:
            raise ValueError("misplaced pseudo-header")
        length = _check_regular_field(field, length)
    return status, 0 if status in _WITHOUT_BODY else length


def _check_regular_field(field: DecodedField, length: int) -> int:
    """Raise ValueError if RFC 9113 8.2 forbids a field. Return its Content-Length, or else `length`."""
    role = field.name.request_role  # TE and Content-Length have the same rules in a response.
    if field.name.is_forbidden or (role == TE and field.value.lower() != b"trailers"):
        raise ValueError("a header is not allowed in HTTP/2")
    return _parse_length(field.value) if role == LENGTH else length


def check_trailers(fields: Headers) -> None:
    """Raise ValueError if trailers have a pseudo-header, invalid or connection-specific field."""
    if any(field.name.is_forbidden or field.name.is_pseudo for field in fields):
        raise ValueError("a trailer is not allowed in HTTP/2")
