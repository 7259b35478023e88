"""One stream of a connection, and the rules for the heads of its messages (RFC 9113 8)."""

from __future__ import annotations

import re
from collections import deque
from typing import Final

from lb.http2.events import Headers
from lb.http2.hpack import Field
from lb.http2.windows import FIRST_WINDOW

# Octets of one message that wait for the other end, and with which a source is told to stop.
QUEUED_MAX: Final = 32 * 1024
UNKNOWN: Final = -1  # how long a body is

_PSEUDO: Final = frozenset({b":authority", b":method", b":path", b":scheme"})
# What belongs to a connection of HTTP/1.1, and what nobody may have: see `hpack.BAD`.
_NEVER: Final = frozenset(
    {b"", b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade"}
)
_ODD: Final = _NEVER | {b"te", b"content-length"}
_IN_ORDER: Final = re.compile(rb"(?::(?:method|scheme|path|authority)\n){3,4}(?:[^:\n][^\n]*\n)*\Z")
_WITHOUT_BODY: Final = frozenset({b"204", b"304"})


class Stream:
    """What is on its way, in both directions."""

    __slots__ = ("began", "came", "ended", "ends", "expected", "extra", "held", "id", "is_head",
                 "offset", "queue", "queued", "room", "sends", "sent", "size", "trailers", "unread",
                 "whole")  # fmt: skip

    def __init__(self, number: int, sends: int, *, whole: bool) -> None:
        self.id = number
        self.began = whole  # the head of the other end's message has come
        self.whole = whole  # all of it has
        self.expected = UNKNOWN  # octets of its body
        self.came = 0  # of these
        self.unread = 0
        self.room = 0 if whole else FIRST_WINDOW  # for more of it, as the other end knows
        self.size = FIRST_WINDOW  # which is kept so large
        self.extra = 0  # of that, promised by the worker
        self.is_head = False  # it asks for no body
        self.sends = sends  # octets that the other end has room for
        self.queue: deque[bytes] = deque()  # of our message: see QUEUED_MAX
        self.queued = 0
        self.offset = 0  # bytes of the queue's first piece that have been sent
        self.held = 0  # bytes of memory that the queue and the trailers occupy
        self.sent = 0  # bytes of our body that have been put into frames
        self.trailers: list[Field] | None = None  # that come behind these
        self.ends = False  # nothing is to follow
        self.ended = False  # and that has been said

    def lacks(self) -> bool:
        """Whether a body has fewer or more octets than its head said."""
        expected = self.expected
        return expected >= 0 and (self.came > expected or (self.whole and self.came != expected))


def _length(value: bytes) -> int:
    """Return what a Content-Length says; see `is_length`."""
    return int(value) if is_length(value) else UNKNOWN


def is_length(value: bytes) -> bool:
    """
    Whether a Content-Length is one, to the letter.

    Who reads it as HTTP/1.1 forgives blanks and repetitions. Nobody would compare such a length
    with the body's, and what is beyond it would be another request to a backend.
    """
    return value.isdigit() and len(value) < 19


def request_length(fields: Headers) -> int:
    """Return how long a request's body is, if its head says so; ValueError: it is malformed."""
    said = dict(fields)
    if len(said) == len(fields) and said.keys().isdisjoint(_ODD):
        named = said.get(b":method", b"CONNECT") != b"CONNECT" and b":scheme" in said
        if named and said.get(b":path") and _IN_ORDER.match(b"\n".join(said) + b"\n"):
            return UNKNOWN  # As most are, and quickly seen.
    pseudo: dict[bytes, bytes] = {}
    length, regular = UNKNOWN, False
    for name, value in fields:
        if name[:1] == b":":
            if regular or name in pseudo or name not in _PSEUDO:
                raise ValueError("misplaced pseudo-header")
            pseudo[name] = value
        else:
            regular = True
            if name in _ODD:
                length = _odd(name, value, length)
    method = pseudo.get(b":method")
    if method == b"CONNECT":
        if b":scheme" in pseudo or b":path" in pseudo or b":authority" not in pseudo:
            raise ValueError("CONNECT must have :authority and no :path")
    elif not method or not pseudo.get(b":path") or b":scheme" not in pseudo:
        raise ValueError("the request lacks :method, :scheme or :path")
    return length


def response_length(fields: Headers) -> tuple[bytes, int]:
    """Return a response's status, and the length of its body; ValueError: it is malformed."""
    name, status = fields[0] if fields else (b"", b"")
    if name != b":status" or len(status) != 3 or not status.isdigit() or status == b"101":
        raise ValueError("the response has no valid :status")
    length = UNKNOWN
    for name, value in fields[1:]:
        if name[:1] == b":":
            raise ValueError("misplaced pseudo-header")
        if name in _ODD:
            length = _odd(name, value, length)
    return status, 0 if status in _WITHOUT_BODY else length


def _odd(name: bytes, value: bytes, length: int) -> int:
    if name == b"content-length":
        return _length(value)
    if name != b"te" or value.lower() != b"trailers":
        raise ValueError("a header is not allowed in HTTP/2")
    return length


def check_trailers(fields: Headers) -> None:
    """ValueError: they are malformed."""
    if any(name in _NEVER or name[:1] == b":" for name, _ in fields):
        raise ValueError("a trailer is not allowed in HTTP/2")
