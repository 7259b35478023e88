"""
A fast path that builds the heads of common HTTP/2 messages directly from their decoded fields.

It relies on the checks that `lb.http2.fields` made when each field arrived, and rejects nothing
itself: `translate` converts every message that is invalid or has an unusual field. `translate` is
the reference implementation. Tests check that it returns the same result for any message that this
module accepts.
"""

from typing import TYPE_CHECKING, Final

from lb.http.local_reply import REASONS
from lb.http.message import (
    RequestFields,
    RequestHead,
    ResponseFields,
    ResponseHead,
    connection_bound_auth_scheme,
)
from lb.http.target import HOST
from lb.http1.fast_parser import PLAIN_FIELDS_MAX, PLAIN_METHODS
from lb.http1.parser import RESPONSE_FIELDS_MAX
from lb.http2.fields import (
    AUTHORITY,
    AUTHORIZATION,
    CONDITION,
    COOKIE,
    DATE,
    IDENTITY,
    IGNORED,
    LENGTH,
    METHOD,
    ORDINARY,
    PATH,
    STATUS,
    TE,
    VIA,
    DecodedField,
    Headers,
    as_pairs,
)
from lb.http2.stream import is_valid_length
from lb.http2.translate import (
    HTTP2,
    METHODS_WITH_CONTENT,
    STATUSES_WITHOUT_LENGTH,
    request_from_h2,
    response_from_h2,
)
from lb.support.charset import charset, consists_of

if TYPE_CHECKING:
    from mypy_extensions import i64

_TARGET: Final = charset({*range(0x21, 0x7F)} - {*b"#"})
_NORMALISED_PATH: Final = charset({*range(0x21, 0x7F)} - {*b"#%;\\"})
_PERCENT: Final = 0x25
_QUERY: Final = 0x3F
_CHUNKED: Final = b"\r\ntransfer-encoding: chunked"
_ZERO_LENGTH: Final = b"\r\ncontent-length: 0"
_STATUSES: Final = {
    b"%d" % status: (status, b"%d %b" % (status, reason))
    for status, reason in REASONS.items()
    if status >= 200
}


def translate_request(
    fields: Headers, known_host: bytes | None, line_max: int, fields_max: int, *, end_stream: bool
) -> RequestHead:
    """
    Convert a request like `request_from_h2`, trying the fast path first.

    `known_host` is the host of an earlier result, which need not be validated again, or None.
    """
    head = translate_request_fast(fields, known_host, line_max, fields_max, end_stream=end_stream)
    if head is None:
        return request_from_h2(as_pairs(fields), line_max, fields_max, end_stream=end_stream)
    return head


def translate_request_fast(  # noqa: C901, PLR0912  # One branch for each role.
    fields: Headers, known_host: bytes | None, line_max: int, fields_max: int, *, end_stream: bool
) -> RequestHead | None:
    """Convert a request, or return None unless it is valid and has only common fields."""
    if len(fields) > PLAIN_FIELDS_MAX:
        return None
    parsed = RequestFields(b"")
    method = target = host = length = b""
    pieces: list[bytes] = []
    # The lines before `pieces`. A run of lines to forward alternates with a line to leave out.
    runs: list[bytes] = []
    cookies: list[bytes] = []
    names: i64 = 0
    seen: i64 = 0
    for field in fields:
        name, value = field.name, field.value
        role = name.request_role
        if not field.has_valid_value:
            return None
        if role == COOKIE:
            cookies.append(value)
            names |= name.bit
        elif role >= ORDINARY:
            names |= name.bit
            if role == CONDITION:
                parsed.conditions += name.line_start + value
            elif role >= IGNORED:
                _end_run(runs, pieces, _record_proxy_field(parsed, field))
                continue
            elif role != ORDINARY and (role != AUTHORIZATION or _authenticates_connection(value)):
                return None
            pieces.append(name.line_start)
            pieces.append(value)
        elif seen & role:
            return None
        else:
            seen |= role
            if role == METHOD:
                method = value
            elif role == PATH:
                target = value
            elif role == AUTHORITY:
                host = value
            elif role == LENGTH:
                length = value
            elif role == TE:
                parsed.te = value
                _end_run(runs, pieces, b"\r\nte: trailers")
    if (
        not _is_plain_request_line(method, target, line_max)
        or not _is_plain_host(host, known_host)
        or (seen & LENGTH and not is_valid_length(length))
        or (seen & TE and parsed.te != b"trailers")
        # The three required pseudo-headers leave room for the Host, Cookie and framing lines.
        or len(fields) - len(cookies) >= fields_max
    ):
        return None
    framing = _set_request_framing(parsed, method, length, end_stream=end_stream)
    _set_request_lines(parsed, runs, b"".join(pieces), host, cookies, framing)
    parsed.host, parsed.names = host, names
    return _plain_request_head(method, target, parsed)


def _end_run(runs: list[bytes], pieces: list[bytes], left_out: bytes) -> None:
    """Move `pieces` to `runs`, followed by a line that is not forwarded."""
    runs.append(b"".join(pieces))
    runs.append(left_out)
    pieces.clear()


def _set_request_lines(
    parsed: RequestFields,
    runs: list[bytes],
    last_run: bytes,
    host: bytes,
    cookies: list[bytes],
    framing: bytes,
) -> None:
    received = forwarded = b""
    if len(runs) == 2:
        received, forwarded, parsed.proxy_lines = runs[0] + runs[1], runs[0], runs[1]
    elif runs:
        received, forwarded, parsed.proxy_lines = b"".join(runs), b"".join(runs[::2]), b"".join(runs[1::2])
    cookie = b"\r\ncookie: " + b"; ".join(cookies) if cookies else b""  # RFC 9113 8.2.3
    parsed.block = b"%b%b\r\nhost: %b%b%b\r\n" % (received, last_run, host, cookie, framing)
    parsed.forwarded = b"%b%b%b" % (forwarded, last_run, cookie)


def _plain_request_head(method: bytes, target: bytes, parsed: RequestFields) -> RequestHead:
    parsed.plain = parsed.lower_case = True
    raw = b"%b %b HTTP/1.1%b\r\n" % (method, target, parsed.block)
    return RequestHead(raw, method, target, HTTP2, parsed, _has_normalised_path(target))


def _record_proxy_field(parsed: RequestFields, field: DecodedField) -> bytes:
    """Record a field that another proxy has added, and return its line."""
    line = field.name.line_start + field.value
    if field.name.request_role == IDENTITY:
        parsed.identity += line
    elif field.name.request_role == VIA:
        parsed.add_via(field.value.strip(b" \t"))
    return line


def _authenticates_connection(authorization: bytes) -> bool:
    return not authorization.startswith(b"Bearer ") and bool(
        connection_bound_auth_scheme(authorization.strip(b" \t"))
    )


def _is_plain_request_line(method: bytes, target: bytes, line_max: int) -> bool:
    return (
        method in PLAIN_METHODS
        and target.startswith(b"/")
        and consists_of(target, _TARGET)
        and len(method) + len(target) + len(b"  HTTP/1.1") <= line_max
    )


def _is_plain_host(host: bytes, known_host: bytes | None) -> bool:
    """Whether `host` is valid, and has no IPv6 zone that must be removed."""
    if not host or _PERCENT in host:
        return False
    return (known_host is not None and host == known_host) or HOST.fullmatch(host) is not None


def _has_normalised_path(target: bytes) -> bool:
    # Most queries would be valid in a normalised path too, so they need not be cut off.
    return _is_normalised(target) or (_QUERY in target and _is_normalised(target.partition(b"?")[0]))


def _is_normalised(path: bytes) -> bool:
    return consists_of(path, _NORMALISED_PATH) and b"//" not in path and b"/." not in path


def _set_request_framing(parsed: RequestFields, method: bytes, length: bytes, *, end_stream: bool) -> bytes:
    """Record how the body is delimited, and return the HTTP/1.1 line that says so, if any."""
    if length:
        parsed.length = int(length)
        return b"\r\ncontent-length: " + length
    if not end_stream:
        parsed.chunked = True
        return _CHUNKED
    if method in METHODS_WITH_CONTENT:
        parsed.length = 0
        return _ZERO_LENGTH
    return b""


def translate_response(fields: Headers, method: bytes, *, end_stream: bool) -> ResponseHead:
    """Convert a response like `response_from_h2`, trying the fast path first."""
    head = translate_response_fast(fields, method, end_stream=end_stream)
    return response_from_h2(as_pairs(fields), method, end_stream=end_stream) if head is None else head


def translate_response_fast(fields: Headers, method: bytes, *, end_stream: bool) -> ResponseHead | None:
    """Convert a final response, or return None unless it is valid and has only common fields."""
    parsed = ResponseFields(b"")
    code = before_length = framing = b""
    pieces: list[bytes] = []
    names: i64 = 0
    for field in fields:
        name, value = field.name, field.value
        role = name.response_role
        if not field.has_valid_value:
            return None
        if role in (ORDINARY, DATE):
            parsed.has_date = parsed.has_date or role == DATE
            pieces.append(name.line_start)
            pieces.append(value)
            names |= name.bit
        elif role == STATUS:
            code = value
        elif role == LENGTH and not framing and is_valid_length(value):
            parsed.length = int(value)
            framing, before_length, pieces = name.line_start + value, b"".join(pieces), []
        else:
            return None
    known = _STATUSES.get(code)
    if known is None or len(fields) > RESPONSE_FIELDS_MAX:
        return None
    status, text = known
    lines = b"".join(pieces)
    if framing or method == b"HEAD" or code in STATUSES_WITHOUT_LENGTH:
        parsed.block = b"%b%b%b\r\n" % (before_length, framing, lines)
    else:
        parsed.length, parsed.chunked = 0 if end_stream else -1, not end_stream
        parsed.block = b"%b%b\r\n" % (lines, _ZERO_LENGTH if end_stream else _CHUNKED)
    parsed.forwarded, parsed.names, parsed.plain = before_length + lines, names, True
    return ResponseHead(b"HTTP/1.1 %b%b\r\n" % (text, parsed.block), 1, status, text, parsed)
