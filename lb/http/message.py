"""
Request and response heads (the start line and the header section), for every HTTP version.

`lb.http1.parser` and `lb.http2.translate` create these objects. Headers stay in one block of bytes
in HTTP/1.1 syntax, so that forwarding them to an HTTP/1.1 backend needs no serialisation.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from lb.http.header_lists import find_cookie

if TYPE_CHECKING:
    from mypy_extensions import i64

NAMES_KEPT_MAX: Final = 1024  # Header names whose rule is memoised.
NAME_KEPT_BYTES_MAX: Final = 128  # The rule for a longer name is not memoised.
ANY_NAME: Final = -1  # A name bitmask with all bits set: any header may be present.


def bit_of(first: i64, length: i64) -> i64:
    """Hash a header name to one of 64 bits, from its first byte (in either case) and its length."""
    return 1 << ((first & 31) + 7 * length & 63)


REQUEST_FIELDS: Final = (
    "block", "chunked", "claims", "close", "conditions", "expects_continue", "hops", "host", "kept",
    "length", "login", "memo", "memo_key", "names", "plain", "te", "trailer", "upgrade", "via",
)  # fmt: skip


class RequestFields:
    """
    The parsed header section of a request.

    `length` is the Content-Length, or -1. `kept` holds the lines to forward, each preceded by CRLF,
    without Host, Content-Length, Via and hop-by-hop headers. `claims` holds the identity headers,
    which only a trusted proxy may send (see `identity`). `memo` is a cache for this object's owner.
    """

    __slots__ = REQUEST_FIELDS

    def __init__(self, block: bytes) -> None:
        self.block = block
        self.host: bytes | None = None
        self.length = -1
        self.chunked = False
        self.close = False
        self.expects_continue = False
        self.hops = -1  # Max-Forwards, or -1
        self.te = b""  # `trailers` if the client accepts them
        self.trailer = b""  # the Trailer header
        self.login = b""  # the authentication scheme, if it is connection-based
        self.upgrade = b""  # the lower-case protocol, if Connection also lists Upgrade
        self.via = b""
        self.kept = b""
        self.claims = b""
        self.conditions = block  # includes all `CONDITIONS` lines, and only those if `plain`
        self.memo = b""
        self.memo_key: object = None
        self.plain = False  # no name can be mistaken for another, as X_Name for X-Name
        self.names: i64 = ANY_NAME  # `bit_of` mask of `kept`; a clear bit means absent

    def believe(self) -> None:
        """Forward the identity headers too. Call this only on a connection from a trusted proxy."""
        self.kept += self.claims
        self.names = ANY_NAME
        self.claims = b""

    def copy(self) -> RequestFields:
        """Return a mutable copy. The original may be shared with the connection's next request."""
        fields = RequestFields(self.block)
        fields.kept, fields.claims, fields.plain = self.kept, self.claims, self.plain
        fields.length, fields.chunked, fields.close = self.length, self.chunked, self.close
        fields.expects_continue, fields.hops, fields.te = self.expects_continue, self.hops, self.te
        fields.host, fields.trailer, fields.login = self.host, self.trailer, self.login
        fields.upgrade, fields.via, fields.conditions = self.upgrade, self.via, self.conditions
        return fields


class RequestHead:
    """
    A parsed and validated request head.

    `minor` is the minor HTTP version (0 or 1), or 2 for HTTP/2. `normal` is true if the target is a
    path that `paths.normalise` would not change.
    """

    __slots__ = ("fields", "method", "minor", "normal", "octets", "target")

    def __init__(
        self,
        octets: bytes,
        method: bytes,
        target: bytes,
        minor: int,
        fields: RequestFields,
        normal: bool = False,  # Positional: a keyword would add 10% to the parse time.
    ) -> None:
        self.normal = normal
        self.octets = octets
        self.method = method
        self.target = target
        self.minor = minor
        self.fields = fields

    def with_authority(self, authority: bytes, target: bytes) -> RequestHead:
        """Return a copy in origin-form, with the target's authority as Host (RFC 9112 3.2.2)."""
        fields = self.fields.copy()
        fields.host = authority
        return RequestHead(self.octets, self.method, target, self.minor, fields)


class ResponseHead:
    """
    A parsed and validated response head.

    `text` is the status code and reason phrase, as received. `verdict` is the status for passive
    health checks. It differs from `status` for gRPC, which returns 200 even for errors.
    """

    __slots__ = ("fields", "memo", "memo_key", "minor", "octets", "status", "text", "verdict")

    def __init__(
        self, octets: bytes, minor: int, status: int, text: bytes, fields: ResponseFields
    ) -> None:
        self.octets = octets
        self.minor = minor
        self.status = status
        self.text = text
        self.fields = fields
        self.verdict = fields.call or status
        self.memo = self.memo_key = b""  # used by `forwarding.ready_head`

    def with_length(self, length: int) -> ResponseHead:
        """
        Return a copy with Content-Length instead of chunked coding, for a fully received body.
        """
        fields = self.fields.copy()
        fields.length, fields.chunked, fields.names = length, False, self.fields.names
        return ResponseHead(self.octets, self.minor, self.status, self.text, fields)


RESPONSE_FIELDS: Final = (
    "block", "call", "chunked", "close", "dated", "keep_alive", "kept", "length", "names",
    "persists", "plain", "trailer", "upgrade",
)  # fmt: skip


class ResponseFields:
    """
    The parsed header section of a response. `kept` is as in `RequestFields`, but includes Via.

    `keep_alive` is the `timeout=` of the backend's Keep-Alive header in seconds, or -1. `call` is
    the HTTP equivalent of `grpc-status` (see `status_of_call`), or 0.
    """

    __slots__ = RESPONSE_FIELDS

    def __init__(self, block: bytes) -> None:
        self.block = block
        self.length = -1
        self.chunked = False
        self.close = False
        self.persists = False  # Connection: keep-alive, which HTTP/1.0 needs for persistence
        self.dated = False
        self.call = 0
        self.keep_alive = -1
        self.kept = b""
        self.plain = False  # see RequestFields
        self.names: i64 = ANY_NAME  # see RequestFields
        self.trailer = b""
        self.upgrade = b""

    def copy(self) -> ResponseFields:
        """Return a mutable copy. The original may be shared with the connection's next response."""
        fields = ResponseFields(self.block)
        fields.kept, fields.plain, fields.dated = self.kept, self.plain, self.dated
        fields.length, fields.chunked, fields.close = self.length, self.chunked, self.close
        fields.persists, fields.keep_alive = self.persists, self.keep_alive
        fields.call, fields.trailer, fields.upgrade = self.call, self.trailer, self.upgrade
        return fields


def made_head(status: int, named: Iterable[tuple[str, str]], length: int) -> ResponseHead:
    """Build the head of a locally generated response from (name, value) pairs."""
    lines = "".join(f"\r\n{name}: {value}" for name, value in named).encode("latin-1")
    return head_of(status, b"", lines, length, dated=False)


def head_of(status: int, text: bytes, lines: bytes, length: int, *, dated: bool) -> ResponseHead:
    """
    Build the head of a locally served response from header lines, each preceded by CRLF.

    `length` is the Content-Length, or -1 to omit it. `dated` is true if `lines` includes Date.
    """
    framing = b"\r\nContent-Length: %d" % length if length >= 0 else b""
    fields = ResponseFields(lines + framing + b"\r\n")
    fields.kept, fields.length, fields.dated = lines, length, dated
    return ResponseHead(b"", 1, status, text, fields)


def field_values(block: bytes, name: bytes) -> list[bytes]:
    """Return the values of all headers called `name` in a block of lines, in order."""
    values: list[bytes] = []
    begins, lower = b"\r\n%b:" % name.lower(), block.lower()
    at = lower.find(begins)
    while at >= 0:
        start = at + len(begins)
        end = block.find(b"\r", start)
        if end < 0:
            end = len(block)
        values.append(block[start:end].strip(b" \t"))
        at = lower.find(begins, end)
    return values


def cookie_value(block: bytes, name: bytes) -> bytes | None:
    """Return the value of the first cookie `name` in the Cookie headers (RFC 6265 5.4), or None."""
    return find_cookie(field_values(block, b"cookie"), name)
