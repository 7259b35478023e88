"""
Parses and validates request and response heads (the start line and the header section).

Every difference between HTTP parsers can enable request smuggling, so each head is checked twice.
httptools validates it first, and then this module parses it with stricter rules. httptools never
sees a body; `framing` explains why.

On a persistent connection, clients usually repeat their headers byte for byte, and often the whole
head. Backends do the same within one second. The result of parsing depends only on the bytes, so a
connection may reuse its previous head or fields if the bytes are equal.
"""

import re
from collections.abc import Callable
from itertools import dropwhile
from operator import not_
from typing import Any, Final

import httptools

from lb.errors import BackendError, ClientError
from lb.http.header_lists import split_list_header
from lb.http.header_policy import (
    DROPPED_FROM_REQUEST,
    DROPPED_FROM_RESPONSE,
    is_identity_header,
    punctuation_to_dashes,
)
from lb.http.message import (
    RequestFields,
    RequestHead,
    ResponseFields,
    ResponseHead,
    connection_bound_auth_scheme,
    memoise_by_name,
)
from lb.http.target import HOST, strip_ipv6_zone
from lb.http1.start_lines import (
    encode_non_ascii,
    parse_request_line,
    parse_status_line,
    validate_partial_response,
)

END_OF_HEAD: Final = b"\r\n\r\n"
HEAD_CACHED_MAX: Final = 4096  # Bytes. A longer head is parsed again each time.
RESPONSE_HEAD_BYTES_MAX: Final = 64 * 1024
RESPONSE_FIELDS_MAX: Final = 256
CONNECTION_OPTIONS_MAX: Final = 128  # In all Connection headers of one message together.
LENGTH_DIGITS_MAX: Final = 18  # Allows any realistic length, and stays below 2**63.

_NAME = re.compile(rb"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
# A path with one of these may need normalising. A match of `?` ends the search at the query.
_NEEDS_NORMALISING = re.compile(rb"\?|%|;|\\|//|/\.")
_TIMEOUT = re.compile(rb"timeout=([0-9]{1,6})")


class _NoParserCallbacks:
    """A protocol object without callbacks, so that httptools only validates."""


_NULL_PROTOCOL = _NoParserCallbacks()

# Headers that are not removed when Connection lists them, because they frame or route the message.
# The last three are not headers: two connection options and the empty list item.
_NEVER_NOMINATED: Final = frozenset(
    {b"host", b"content-length", b"transfer-encoding", b"via", b"close", b"keep-alive", b""}
)
# Methods that change response framing (RFC 9112 6.3), and the method of the HTTP/2 preface. A
# case-insensitive server would treat `head` as HEAD, while the proxy would wait for a body.
_SPECIAL_METHODS: Final = frozenset({b"CONNECT", b"HEAD", b"PRI"})
# HTTP equivalents of the gRPC status codes, as in google/rpc/code.proto.
_GRPC_TO_HTTP: Final = {
    b"%d" % status: same
    for status, same in enumerate(
        (200, 499, 500, 400, 504, 404, 409, 403, 429, 400, 409, 400, 501, 500, 503, 500, 401)
    )
}
# The trailers with which gRPC libraries end a successful call.
GRPC_OK_TRAILERS: Final = frozenset(
    {b"grpc-status: 0\r\n", b"grpc-status: 0\r\ngrpc-message: \r\n", b"grpc-message: \r\ngrpc-status: 0\r\n"}
)
# The precondition and range headers (RFC 9110 13.1 and 14.2).
CONDITIONAL_HEADERS: Final = (
    b"if-match", b"if-modified-since", b"if-none-match", b"if-range", b"if-unmodified-since",
    b"range",
)  # fmt: skip


def parse_request_head(
    raw: bytes, previous: RequestHead | None, line_max: int, fields_max: int
) -> RequestHead:
    """
    Parse and validate a request head, given with its final empty line.

    `previous` is the connection's previous head, whose fields are reused if their bytes are equal.
    `line_max` limits the request line in bytes, and `fields_max` the number of header lines. An
    invalid head raises ClientError with the status to return; its hint names any exceeded limit.
    """
    method, target, minor, line_end = parse_request_line(raw)
    if not target.isascii():
        growth = 2 * (len(target) - len(target.decode("ascii", "ignore")))
        if line_end + growth <= line_max:  # Otherwise encoding it would be wasted work.
            raw = raw.replace(target, encode_non_ascii(target), 1)
            return parse_request_head(raw, previous, line_max, fields_max)
        line_end += growth
    if line_end > line_max:
        raise ClientError(414, "the request line is too long", limit="request_line_size")
    validate_request(raw, method)
    if method == b"CONNECT":
        raise ClientError(501, "the CONNECT method is not supported")  # Regardless of the target.
    block = raw[line_end:-2]
    if previous is not None and previous.fields.block == block:
        fields = previous.fields
    else:
        fields = parse_request_fields(block, fields_max)
    if not minor and fields.chunked:
        raise ClientError(400, "Transfer-Encoding is not allowed in HTTP/1.0")  # RFC 9112 6.1
    if fields.host is None and minor:
        raise ClientError(400, "missing Host header")  # RFC 9112 3.2
    special = _NEEDS_NORMALISING.search(target)
    normalised = target[:1] == b"/" and (special is None or special[0] == b"?")
    return RequestHead(raw, method, target, minor, fields, normalised)


def parse_response_head(raw: bytes, previous: ResponseHead | None) -> ResponseHead:
    """Parse a response head, like `parse_request_head`. Raise BackendError if it is invalid."""
    validate_response(raw)
    minor, status, line_end = parse_status_line(raw)
    block = raw[line_end:-2]
    if previous is not None and previous.fields.block == block:
        fields = previous.fields
    else:
        fields = parse_response_fields(block)
    return ResponseHead(raw, minor, status, raw[9:line_end], fields)


def copy_request_with_changes(
    head: RequestHead,
    *,
    target: bytes,
    forwarded: bytes,
    host: bytes | None,
    length: int,
    chunked: bool,
    same_authorization: bool = False,
) -> RequestHead:
    """
    Return a copy of `head` with the given target, headers and framing.

    Set `same_authorization` if the Authorization header is unchanged, which saves a search for it.
    """
    fields = head.fields.with_forwarded(forwarded, same_authorization=same_authorization)
    fields.host, fields.length, fields.chunked = host, length, chunked
    return RequestHead(head.raw, head.method, target, head.minor, fields)


def with_headers(head: RequestHead, forwarded: bytes, *, same_authorization: bool = False) -> RequestHead:
    """Return a copy of `head` with new header lines, as in `with_forwarded`. Framing and host stay."""
    fields = head.fields.with_forwarded(forwarded, same_authorization=same_authorization)
    return RequestHead(head.raw, head.method, head.target, head.minor, fields)


def with_body_length(head: RequestHead, length: int) -> RequestHead:
    """Return a copy of `head` with this body length (-1 for chunked) and without Expect."""
    fields = head.fields.copy()
    fields.length, fields.chunked = length, length < 0
    fields.expects_continue = False
    return RequestHead(head.raw, head.method, head.target, head.minor, fields)


def validate_request(head: bytes, method: bytes) -> None:
    """Validate a request head with httptools. Raise ClientError 400, or 501 for a bad method."""
    try:
        httptools.HttpRequestParser(_NULL_PROTOCOL).feed_data(head)
    except httptools.HttpParserUpgrade:
        pass  # Not an error: `forwarding` handles Upgrade.
    except httptools.HttpParserError as error:
        if method == b"POST":
            raise ClientError(400, f"malformed request: {error}") from None
        # httptools knows a fixed set of methods, but HTTP allows any token (RFC 9110 9.1). Validate
        # the rest of the head with a known method.
        validate_request(b"POST" + head[len(method) :], b"POST")
        if method.upper() in _SPECIAL_METHODS:
            name = method.decode()
            raise ClientError(501, f"unknown method {name}: method names are case-sensitive") from None


def validate_response(head: bytes) -> None:
    """Validate a response head with httptools. Raise BackendError if it is invalid."""
    try:
        httptools.HttpResponseParser(_NULL_PROTOCOL).feed_data(head)
    except httptools.HttpParserUpgrade:
        pass
    except httptools.HttpParserError as error:
        validate_partial_response(head)  # This may raise a more specific error.
        raise BackendError(f"malformed response: {error}") from None


def parse_request_fields(block: bytes, fields_max: int) -> RequestFields:
    """
    Parse a request's header section (RFC 9112 5 and 6). `block` starts and ends with CRLF.

    Raises:
        ClientError: The headers are malformed (400), too many (431), or have an unsupported
            expectation (417) or transfer coding (501).
    """
    fields = RequestFields(block)
    lines = _split_lines(block)
    if lines is None:
        raise ClientError(400, "bare CR, LF or NUL in the request headers")
    if len(lines) > fields_max:
        raise ClientError(431, "too many header fields", limit="header_count")
    forwarded, nominated = _apply_request_rules(fields, lines)
    if fields.chunked and fields.length >= 0:  # RFC 9112 6.1
        raise ClientError(400, "Content-Length and Transfer-Encoding must not both be present")
    options = _parse_hop_by_hop_headers(fields, nominated)
    fields.forwarded = fields.conditions = _join_forwarded_lines(forwarded, options)
    if fields.identity:
        fields.identity = _join_forwarded_lines(_identity_header_lines(lines), options)
    return fields


def _apply_request_rules(fields: RequestFields, lines: list[bytes]) -> tuple[list[bytes], set[bytes]]:
    """Parse `lines` into `fields`. Return b"" followed by the lines to forward, and Connection's values."""
    forwarded = [b""]
    nominated: set[bytes] = set()
    lists: dict[_RequestRule, list[bytes]] = {}
    for line in lines:
        name, colon, value = line.partition(b":")
        rule = _request_rule_memo.get(name) or _find_request_header_handler(name)
        if rule is None or not colon:
            raise ClientError(400, "malformed header field")
        if rule is _forward_unchanged_sentinel or rule is _parse_authorization:
            forwarded.append(line)
        if rule in _LIST_RULES:
            lists.setdefault(rule, []).append(value.strip(b" \t"))
        elif rule is not _forward_unchanged_sentinel:
            rule(fields, value.strip(b" \t"), nominated)
    for list_rule, values in lists.items():
        list_rule(fields, b", ".join(dropwhile(not_, values)), nominated)  # No list starts with a comma.
    return forwarded, nominated


def _parse_hop_by_hop_headers(fields: RequestFields, connection: set[bytes]) -> set[bytes]:
    """Apply all Connection, Upgrade and TE headers of a request; return Connection's options."""
    options = _parse_connection_options(connection)
    if options is None:
        raise ClientError(400, f"the Connection header has more than {CONNECTION_OPTIONS_MAX} options")
    fields.close = b"close" in options
    if b"upgrade" not in options:
        fields.upgrade = b""  # RFC 9110 7.8
    if fields.te and fields.te != b"trailers":
        fields.te = b"trailers" if b"trailers" in split_list_header([fields.te]) else b""
    return options


def parse_response_fields(block: bytes) -> ResponseFields:
    """Parse a response's header section. Raise BackendError if it is invalid."""
    fields = ResponseFields(block)
    lines = _split_lines(block)
    if lines is None:
        raise BackendError("bare CR, LF or NUL in the response headers")
    if len(lines) > RESPONSE_FIELDS_MAX:
        raise BackendError(f"more than {RESPONSE_FIELDS_MAX} header fields")
    forwarded = [b""]
    nominated: set[bytes] = set()
    for line in lines:
        name, colon, value = line.partition(b":")
        rule = _response_rule_memo.get(name) or _find_response_header_handler(name)
        if rule is None or not colon:
            raise BackendError("malformed header field")
        if rule is not _forward_unchanged_sentinel:
            rule(fields, value.strip(b" \t"), nominated)
        if rule is _forward_unchanged_sentinel or rule in _PARSED_AND_FORWARDED:
            forwarded.append(line)
    if fields.chunked and fields.length >= 0:
        raise BackendError("Content-Length and Transfer-Encoding must not both be present")
    options = _parse_connection_options(nominated)
    if options is None:
        raise BackendError(f"the Connection header has more than {CONNECTION_OPTIONS_MAX} options")
    fields.close, fields.persistent = b"close" in options, b"keep-alive" in options
    fields.forwarded = _join_forwarded_lines(forwarded, options)
    return fields


def _parse_connection_options(values: set[bytes]) -> set[bytes] | None:
    """
    Return the options in the values of Connection headers, or None if there are too many.

    Ignoring the excess is not safe: a header that it names would be forwarded.
    """
    if not values:
        return values
    options = b",".join(values).lower().split(b",", CONNECTION_OPTIONS_MAX)
    if len(options) > CONNECTION_OPTIONS_MAX:
        return None
    return {option.strip(b" \t") for option in options}


def _identity_header_lines(lines: list[bytes]) -> list[bytes]:
    rules = [(line, _find_request_header_handler(line.partition(b":")[0])) for line in lines]
    return [b"", *[line for line, rule in rules if rule is _flag_identity_header]]


def grpc_to_http_status(value: bytes) -> int:
    """Return the HTTP equivalent of a `grpc-status` value (google/rpc/code.proto)."""
    return _GRPC_TO_HTTP.get(value, 500)  # gRPC clients also treat an invalid code as UNKNOWN.


def _split_lines(block: bytes) -> list[bytes] | None:
    """Split a header block into lines. Return None if it has a bare CR, a bare LF or a NUL."""
    # splitlines() also splits at a bare CR or LF, which gives more lines than there are CRLFs.
    lines = block[2:-2].splitlines() if len(block) > 2 else []
    return lines if len(lines) == block.count(b"\r\n") - 1 and 0 not in block else None


def _join_forwarded_lines(forwarded: list[bytes], nominated: set[bytes]) -> bytes:
    """Join lines, each preceded by CRLF, except those that Connection lists (RFC 9110 7.6.1)."""
    dropped = nominated - _NEVER_NOMINATED
    if dropped:
        forwarded = [line for line in forwarded if line.partition(b":")[0].lower() not in dropped]
    return b"\r\n".join(forwarded)


def _parse_length(known: int, value: bytes) -> int:
    """Parse a Content-Length. Return -1 if it is invalid or conflicts with the `known` one."""
    # int() would accept +5, 1_0 and surrounding whitespace.
    if not value.isdigit() or len(value) > LENGTH_DIGITS_MAX:
        return -1
    length = int(value)
    return length if known in (-1, length) else -1


def _parse_host(fields: RequestFields, value: bytes, _: set[bytes]) -> None:
    if fields.host is not None:
        raise ClientError(400, "more than one Host header")  # RFC 9112 3.2
    if HOST.fullmatch(value) is None:
        raise ClientError(400, "malformed Host")
    fields.host = strip_ipv6_zone(value)


def _parse_request_length(fields: RequestFields, value: bytes, _: set[bytes]) -> None:
    # Reject a repeated Content-Length even if it is equal: another parser may read it differently.
    if fields.length >= 0 or (length := _parse_length(-1, value)) < 0:
        raise ClientError(400, "malformed Content-Length")
    fields.length = length


def _parse_request_transfer_encoding(fields: RequestFields, value: bytes, _: set[bytes]) -> None:
    if fields.chunked:
        raise ClientError(400, "more than one Transfer-Encoding")
    if value.lower() != b"chunked":
        last = value.lower().rpartition(b",")[2].strip(b" \t")
        # If chunked is not the final coding, the length cannot be determined (RFC 9112 6.3).
        raise ClientError(501 if last == b"chunked" else 400, "Transfer-Encoding is not chunked")
    fields.chunked = True


def _parse_request_connection(fields: RequestFields, value: bytes, nominated: set[bytes]) -> None:
    if value != b"keep-alive":  # The most common value, and already the default.
        nominated.add(value)


def _parse_upgrade(fields: RequestFields | ResponseFields, value: bytes, _: set[bytes]) -> None:
    fields.upgrade = value.lower()


def _parse_te(fields: RequestFields, value: bytes, _: set[bytes]) -> None:
    fields.te = value  # `_parse_hop_by_hop_headers` reduces it.


def _parse_trailer_header(fields: RequestFields | ResponseFields, value: bytes, _: set[bytes]) -> None:
    fields.trailer = fields.trailer + b", " + value if fields.trailer else value


def _parse_expect(fields: RequestFields, value: bytes, _: set[bytes]) -> None:
    if value.lower() != b"100-continue":
        raise ClientError(417, "unsupported Expect header value")  # RFC 9110 10.1.1
    fields.expects_continue = True


def _parse_authorization(fields: RequestFields, value: bytes, _: set[bytes]) -> None:
    # The line is also forwarded.
    fields.auth_scheme = fields.auth_scheme or connection_bound_auth_scheme(value)


def _parse_max_forwards(fields: RequestFields, value: bytes, _: set[bytes]) -> None:
    if not value.isdigit() or len(value) > LENGTH_DIGITS_MAX:
        raise ClientError(400, "malformed Max-Forwards")
    fields.max_forwards = int(value)


def _parse_via(fields: RequestFields, value: bytes, _: set[bytes]) -> None:
    fields.via = value


def _parse_response_length(fields: ResponseFields, value: bytes, _: set[bytes]) -> None:
    if (length := _parse_length(fields.length, value)) < 0:
        raise BackendError("malformed Content-Length")
    fields.length = length


def _parse_response_transfer_encoding(fields: ResponseFields, value: bytes, _: set[bytes]) -> None:
    if fields.chunked or value.lower() != b"chunked":
        raise BackendError("unsupported Transfer-Encoding: only chunked is supported")
    fields.chunked = True


def _parse_response_connection(fields: ResponseFields, value: bytes, nominated: set[bytes]) -> None:
    nominated.add(value)


def _parse_response_keep_alive(fields: ResponseFields, value: bytes, _: set[bytes]) -> None:
    parse_keep_alive(fields, value)


def parse_keep_alive(fields: ResponseFields, value: bytes) -> None:
    """Record the backend's idle timeout from a Keep-Alive value, if it has one."""
    match = _TIMEOUT.search(value.lower())
    if match is not None:
        fields.keep_alive = int(match[1])


def _flag_date_header(fields: ResponseFields, value: bytes, _: set[bytes]) -> None:
    fields.has_date = True  # The line is also forwarded.


def _parse_grpc_status(fields: ResponseFields, value: bytes, _: set[bytes]) -> None:
    fields.grpc_status = grpc_to_http_status(value)  # The line is also forwarded.


def _flag_accel_redirect(fields: ResponseFields, value: bytes, _: set[bytes]) -> None:
    fields.accel_redirect = fields.accel_redirect or bool(value)  # The line is also forwarded.


def _forward_unchanged_sentinel(fields: Any, value: bytes, _: set[bytes]) -> None:
    raise AssertionError("internal error: a placeholder header handler was called")


def _drop_header(fields: Any, value: bytes, _: set[bytes]) -> None:
    """Drop the header."""


def _flag_identity_header(fields: RequestFields, value: bytes, _: set[bytes]) -> None:
    """Flag that there are identity headers. They are collected after all lines have been read."""
    fields.identity = b"some"


_RequestRule = Callable[[RequestFields, bytes, set[bytes]], None]
_ResponseRule = Callable[[ResponseFields, bytes, set[bytes]], None]

_REQUEST_RULES: Final[dict[bytes, _RequestRule]] = {
    b"authorization": _parse_authorization,
    b"connection": _parse_request_connection,
    b"content-length": _parse_request_length,
    b"expect": _parse_expect,
    b"host": _parse_host,
    b"max-forwards": _parse_max_forwards,
    b"te": _parse_te,
    b"trailer": _parse_trailer_header,
    b"transfer-encoding": _parse_request_transfer_encoding,
    b"upgrade": _parse_upgrade,
    b"via": _parse_via,
}
# These rules get the combined value of all their lines (RFC 9110 5.3). Appending each line's value would
# take quadratic time.
_LIST_RULES: Final = frozenset({_parse_te, _parse_trailer_header, _parse_via})
# Request headers that are parsed or dropped, and not simply forwarded.
# An HTTP/2 request without any of them skips this parser, so a header with a new rule must be in this set.
SPECIAL_REQUEST_HEADERS: Final = DROPPED_FROM_REQUEST | frozenset(_REQUEST_RULES)
# Those of them that are dropped without being parsed, such as X-Forwarded-For.
IGNORED_REQUEST_HEADERS: Final = DROPPED_FROM_REQUEST - frozenset(_REQUEST_RULES)
_RESPONSE_RULES: Final[dict[bytes, _ResponseRule]] = {
    b"connection": _parse_response_connection,
    b"content-length": _parse_response_length,
    b"date": _flag_date_header,
    b"grpc-status": _parse_grpc_status,
    b"keep-alive": _parse_response_keep_alive,
    b"trailer": _parse_trailer_header,
    b"transfer-encoding": _parse_response_transfer_encoding,
    b"upgrade": _parse_upgrade,
    b"x-accel-redirect": _flag_accel_redirect,
}
_PARSED_AND_FORWARDED: Final = (_flag_date_header, _parse_grpc_status, _flag_accel_redirect)
# The same for responses.
SPECIAL_RESPONSE_HEADERS: Final = DROPPED_FROM_RESPONSE | frozenset(_RESPONSE_RULES)


# Memoised rules, keyed by the header name as it was spelled.
_request_rule_memo: Final[dict[bytes, _RequestRule]] = {}
_response_rule_memo: Final[dict[bytes, _ResponseRule]] = {}


def _find_request_header_handler(name: bytes) -> _RequestRule | None:
    """Look up and memoise the rule for a request header. Return None if the name is invalid."""
    if _NAME.fullmatch(name) is None:
        return None
    lower = name.lower()
    plain = punctuation_to_dashes(lower)
    is_lookalike = plain != lower and (plain in SPECIAL_REQUEST_HEADERS or is_identity_header(plain))
    # Underscores are allowed in metadata keys (x-amz-meta-my_key), because those are signed.
    dropped = lower in DROPPED_FROM_REQUEST or b"_" in lower.partition(b"-meta-")[0]
    kept = _flag_identity_header if is_identity_header(lower) else _forward_unchanged_sentinel
    other = _drop_header if dropped or is_lookalike else kept
    return memoise_by_name(_request_rule_memo, name, _REQUEST_RULES.get(lower, other))


def _find_response_header_handler(name: bytes) -> _ResponseRule | None:
    """Look up and memoise the rule for a response header. Return None if the name is invalid."""
    if _NAME.fullmatch(name) is None:
        return None
    lower = name.lower()
    other = _drop_header if lower in DROPPED_FROM_RESPONSE else _forward_unchanged_sentinel
    return memoise_by_name(_response_rule_memo, name, _RESPONSE_RULES.get(lower, other))
