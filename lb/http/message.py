"""
Request and response heads (the start line and the header section), for every HTTP version.

`lb.http1.parser` and `lb.http2.translate` create these objects. Headers stay in one block of bytes
in HTTP/1.1 syntax, so that forwarding them to an HTTP/1.1 backend needs no serialisation.
"""

import re
from collections.abc import Iterable, Sized
from typing import TYPE_CHECKING, Final

from lb.http.header_lists import find_cookie
from lb.http.work_budget import WorkBudget
from lb.support.memo import memoise

if TYPE_CHECKING:
    from mypy_extensions import i64

NAMES_CACHED_MAX: Final = 1024  # Header names whose rule is memoised.
NAME_CACHED_BYTES_MAX: Final = 128  # The rule for a longer name is not memoised.
# Schemes that authenticate a connection instead of a request: NTLM, Negotiate, Nego2, Kerberos.
_CONNECTION_AUTH: Final = re.compile(rb"(?i)(?:ntlm|nego|kerberos)")
PROTOCOLS: Final = (b"HTTP/1.0", b"HTTP/1.1", b"HTTP/2.0", b"HTTP/3.0")  # The index is `RequestHead.minor`.
ANY_NAME: Final = -1  # A name bitmask with all bits set: any header may be present.


def memoise_by_name[NameT: Sized, T](memo: dict[NameT, T], name: NameT, value: T) -> T:
    """Store `value` under a header name, and return it. Clients choose the names, so `memo` is bounded."""
    if len(name) <= NAME_CACHED_BYTES_MAX:
        memoise(memo, name, value, NAMES_CACHED_MAX)
    return value


def name_hash_bits(first: i64, last: i64, length: i64) -> i64:
    """
    Return a header name's bits in a 64-bit Bloom filter, from its length and outer bytes in either case.

    With two bits per name, about one in ten absent names seems present in a request. The factors
    keep the names that plugins commonly use apart from those that browsers and applications send.
    """
    return 1 << ((first & 31) + 7 * length & 63) | 1 << ((first & 31) + 2 * (last & 31) + length & 63)


REQUEST_FIELDS: Final = (
    "block", "chunked", "identity", "close", "conditions", "expects_continue", "max_forwards",
    "host", "forwarded", "fastcgi_memo", "proxy_lines",
    "length", "lower_case", "auth_scheme", "memo", "memo_key", "names", "plain", "te",
    "trailer", "upgrade", "via",
)  # fmt: skip


class RequestFields:
    """
    The parsed header section of a request. It excludes the request line.

    `length` is the Content-Length, or -1. `forwarded` holds the lines to forward, each preceded by
    CRLF, without Host, Content-Length, Via and hop-by-hop headers. `identity` holds the identity
    headers that are not forwarded (see `header_policy`). `memo` is a cache for this
    object's owner.

    Several attributes are derived from `forwarded`. Only the parsers may assign it; all other code calls
    `with_forwarded`, which derives those attributes again.
    """

    __slots__ = REQUEST_FIELDS

    def __init__(self, block: bytes) -> None:
        self.block = block
        self.host: bytes | None = None
        self.length = -1
        self.chunked = False
        self.close = False
        self.expects_continue = False
        self.max_forwards = -1  # Max-Forwards, or -1
        self.te = b""  # `trailers` if the client accepts them
        self.trailer = b""  # the Trailer header
        self.auth_scheme = b""  # the authentication scheme, if it is connection-based
        self.upgrade = b""  # the lower-case protocol, if Connection also lists Upgrade
        self.via = b""
        self.forwarded = b""
        self.identity = b""
        self.proxy_lines = b""  # all X-Forwarded-* and identity lines of `block`, or b"" if not collected
        self.conditions = b""  # `forwarded`, or just its `CONDITIONAL_HEADERS` lines
        self.memo = b""
        self.memo_key: object = None
        self.fastcgi_memo: object = None  # used by `lb.proxy.backends.fastcgi_variables`
        self.plain = False  # no name in `block` can be mistaken for another, as X_Name for X-Name
        self.names: i64 = ANY_NAME  # `name_hash_bits` mask of the end-to-end headers; 0 bits mean absent
        self.lower_case = False  # all names in `forwarded` are known to be in lower case

    def add_via(self, value: bytes) -> None:
        """Record the value of a Via header, which has no surrounding whitespace."""
        self.via = self.via + b", " + value if self.via else value

    def trust_identity_headers(self, names: frozenset[bytes]) -> None:
        """Forward the identity headers with these lower-case names. Only `ProxyTrust` may call this."""
        passed, withheld = [b""], [b""]
        for line in self.identity.split(b"\r\n")[1:]:
            (passed if line.partition(b":")[0].lower() in names else withheld).append(line)
        if len(passed) > 1:
            self._set_forwarded(self.forwarded + b"\r\n".join(passed), same_authorization=True)
            self.identity = b"\r\n".join(withheld)

    def with_forwarded(self, lines: bytes, *, same_authorization: bool = False) -> RequestFields:
        """
        Return a copy that forwards other header lines, each preceded by CRLF.

        Set `same_authorization` if the Authorization header is unchanged, which saves a search for it.
        """
        fields = self.copy()
        fields._set_forwarded(lines, same_authorization=same_authorization)
        return fields

    def _set_forwarded(self, lines: bytes, *, same_authorization: bool) -> None:
        """Replace `forwarded`, and everything that is derived from it."""
        self.forwarded = lines
        self.conditions = lines
        self.names = ANY_NAME
        self.lower_case = False
        self.memo_key = None
        if not same_authorization:
            values = header_values(lines, b"authorization")
            self.auth_scheme = b"".join([connection_bound_auth_scheme(value) for value in values])

    def copy(self) -> RequestFields:
        """Return a mutable copy. The original may be shared with the connection's next request."""
        fields = RequestFields(self.block)
        fields.forwarded, fields.identity, fields.plain = self.forwarded, self.identity, self.plain
        fields.length, fields.chunked, fields.close = self.length, self.chunked, self.close
        fields.expects_continue = self.expects_continue
        fields.max_forwards = self.max_forwards
        fields.te = self.te
        fields.host, fields.trailer, fields.auth_scheme = self.host, self.trailer, self.auth_scheme
        fields.upgrade, fields.via, fields.conditions = self.upgrade, self.via, self.conditions
        return fields


class RequestHead:
    """
    A parsed and validated request head.

    `minor` is the minor HTTP version (0 or 1), or 2 for HTTP/2. `normalised` is true if the target
    is a path that `paths.normalise_path` would not change.
    """

    __slots__ = ("_budget", "fields", "method", "minor", "normalised", "raw", "target")

    def __init__(
        self,
        raw: bytes,
        method: bytes,
        target: bytes,
        minor: int,
        fields: RequestFields,
        normalised: bool = False,  # Positional: a keyword would add 10% to the parse time.
    ) -> None:
        self.normalised = normalised
        self.raw = raw
        self.method = method
        self.target = target
        self.minor = minor
        self.fields = fields
        self._budget: WorkBudget | None = None

    def work_budget(self) -> WorkBudget:
        """Return the budget that all readings and guards of this request share."""
        if self._budget is None:
            self._budget = WorkBudget()
        return self._budget

    def with_target(self, target: bytes) -> RequestHead:
        """Return a copy with another target, which shares this request's work budget."""
        head = RequestHead(self.raw, self.method, target, self.minor, self.fields)
        head._budget = self._budget
        return head

    def with_host_and_target(self, authority: bytes, target: bytes) -> RequestHead:
        """Return a copy in origin-form, with the target's authority as Host (RFC 9112 3.2.2)."""
        fields = self.fields.copy()
        fields.host = authority
        return RequestHead(self.raw, self.method, target, self.minor, fields)

    def without_upgrade(self) -> RequestHead:
        """Return a copy that asks for no protocol upgrade, which a server may ignore (RFC 9110 7.8)."""
        head = self.with_target(self.target)
        head.fields = self.fields.copy()
        head.fields.upgrade = b""
        return head


class HpackMemo:
    """
    The HTTP/2 encoding of a `ResponseHead`, for one value of the default Date.

    `block` is b"" until the head is sent a second time. `size` is the length of its names and values.
    """

    __slots__ = ("block", "date", "size")

    def __init__(self, date: bytes) -> None:
        self.date = date
        self.block = b""
        self.size = 0


class ResponseHead:
    """
    A parsed and validated response head.

    `text` is the status code and reason phrase, as received. `effective_status` is the status for
    passive health checks. It differs from `status` for gRPC, which returns 200 even for errors.

    `body_version` is set if the body is a whole static file or a cached response for all clients. Equal
    versions mean equal bodies. A copy of the head has no version.

    `has_whole_payload` is set if the body has no declared length, but all of it is passed on with the head.
    """

    __slots__ = (
        "body_version",
        "effective_status",
        "fields",
        "has_whole_payload",
        "hpack_memo",
        "memo",
        "memo_key",
        "minor",
        "raw",
        "status",
        "text",
    )

    def __init__(self, raw: bytes, minor: int, status: int, text: bytes, fields: ResponseFields) -> None:
        self.raw = raw
        self.minor = minor
        self.status = status
        self.text = text
        self.fields = fields
        self.effective_status = fields.grpc_status or status
        self.body_version = b""
        self.has_whole_payload = False
        self.memo = self.memo_key = b""  # used by `forwarding.encode_head_cached`
        self.hpack_memo: HpackMemo | None = None  # used by `translate.reusable_header_block`

    def with_length(self, length: int) -> ResponseHead:
        """
        Return a copy with Content-Length instead of chunked coding, for a fully received body.
        """
        fields = self.fields.copy()
        fields.length, fields.chunked, fields.names = length, False, self.fields.names
        return ResponseHead(self.raw, self.minor, self.status, self.text, fields)


RESPONSE_FIELDS: Final = (
    "accel_redirect", "block", "grpc_status", "chunked", "close", "has_date", "keep_alive", "forwarded",
    "length", "names", "persistent", "plain", "trailer", "upgrade",
)  # fmt: skip


class ResponseFields:
    """
    The parsed header section of a response. `forwarded` is as in `RequestFields`, but includes Via.

    `keep_alive` is the `timeout=` of the backend's Keep-Alive header in seconds, or -1.
    `grpc_status` is the HTTP equivalent of `grpc-status` (see `grpc_to_http_status`), or 0.
    """

    __slots__ = RESPONSE_FIELDS

    def __init__(self, block: bytes) -> None:
        self.block = block
        self.length = -1
        self.chunked = False
        self.close = False
        self.persistent = False  # Connection: keep-alive, which HTTP/1.0 needs for persistence
        self.has_date = False
        self.grpc_status = 0
        self.accel_redirect = False  # `forwarded` has an X-Accel-Redirect header with a value
        self.keep_alive = -1
        self.forwarded = b""
        self.plain = False  # see RequestFields
        self.names: i64 = ANY_NAME  # see RequestFields
        self.trailer = b""
        self.upgrade = b""

    def with_forwarded(self, lines: bytes, *, same_flags: bool = False) -> ResponseFields:
        """
        Return a copy that forwards other header lines, each preceded by CRLF.

        Set `same_flags` if Date and X-Accel-Redirect are unchanged, which saves a search for them.
        `grpc_status` always stays as the backend reported it.
        """
        fields = self.copy()
        fields.forwarded = lines
        if not same_flags:
            fields.has_date = bool(header_values(lines, b"date"))
            fields.accel_redirect = any(header_values(lines, b"x-accel-redirect"))
        return fields

    def copy(self) -> ResponseFields:
        """Return a mutable copy. The original may be shared with the connection's next response."""
        fields = ResponseFields(self.block)
        fields.forwarded, fields.plain, fields.has_date = self.forwarded, self.plain, self.has_date
        fields.length, fields.chunked, fields.close = self.length, self.chunked, self.close
        fields.persistent, fields.keep_alive = self.persistent, self.keep_alive
        fields.accel_redirect = self.accel_redirect
        fields.grpc_status, fields.trailer, fields.upgrade = (self.grpc_status, self.trailer, self.upgrade)
        return fields


def head_from_pairs(status: int, pairs: Iterable[tuple[str, str]], length: int) -> ResponseHead:
    """Build the head of a locally generated response from (name, value) pairs."""
    lines = "".join(f"\r\n{name}: {value}" for name, value in pairs).encode("latin-1")
    return build_response_head(status, b"", lines, length, has_date=False)


def build_response_head(
    status: int, text: bytes, lines: bytes, length: int, *, has_date: bool
) -> ResponseHead:
    """
    Build the head of a locally served response from header lines, each preceded by CRLF.

    `length` is the Content-Length, or -1 to omit it. `has_date` is true if `lines` includes Date.
    """
    framing = b"\r\nContent-Length: %d" % length if length >= 0 else b""
    fields = ResponseFields(lines + framing + b"\r\n")
    fields.forwarded, fields.length, fields.has_date = lines, length, has_date
    return ResponseHead(b"", 1, status, text, fields)


def header_values(block: bytes, name: bytes) -> list[bytes]:
    """Return the values of all headers called `name` in a block of lines, in order."""
    return find_header_values(block, block.lower(), name.lower())


def find_header_values(block: bytes, lower: bytes, name: bytes) -> list[bytes]:
    """Like `header_values`, for a lower-case `name`. Several searches can share `lower = block.lower()`."""
    values: list[bytes] = []
    prefix = b"\r\n%b:" % name
    at = lower.find(prefix)
    while at >= 0:
        start = at + len(prefix)
        end = block.find(b"\r", start)
        if end < 0:
            end = len(block)
        values.append(block[start:end].strip(b" \t"))
        at = lower.find(prefix, end)
    return values


def connection_bound_auth_scheme(authorization: bytes) -> bytes:
    """Return the scheme of an Authorization value if it is connection-based, otherwise b""."""
    match = _CONNECTION_AUTH.match(authorization)
    return b"" if match is None else match[0]


def cookie_value(block: bytes, name: bytes) -> bytes | None:
    """Return the value of the first cookie `name` in the Cookie headers (RFC 6265 5.4), or None."""
    return find_cookie(header_values(block, b"cookie"), name)
