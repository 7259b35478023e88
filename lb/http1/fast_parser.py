"""
A single-pass fast path for parsing common ("plain") heads. `parser` parses all others.

A plain request has a method in `PLAIN_METHODS`, an origin-form target and HTTP/1.1. Its headers are
forwarded unchanged, except for one Host, a Content-Length, a Connection with one common option, and
the headers that another proxy adds: Via, X-Forwarded-For and the like, and identity headers.
A plain response has a final status, HTTP/1.1 and similarly simple headers. A plain head has at most
256 headers (`PLAIN_FIELDS_MAX`). The parser examines each byte once or twice, so it is faster only when
compiled with mypyc.

The parser finds the end of the head itself, so the input may continue beyond it.

`parser` is the reference implementation. Tests check that, for any input that this module accepts,
`parser` returns the same result.
"""

from collections.abc import Iterable
from types import FunctionType
from typing import TYPE_CHECKING, Final

from lb.http.header_policy import IDENTITY_HEADERS, IDENTITY_PREFIXES, is_identity_header
from lb.http.message import (
    RequestFields,
    RequestHead,
    ResponseFields,
    ResponseHead,
    connection_bound_auth_scheme,
    memoise_by_name,
    name_hash_bits,
)
from lb.http1.parser import (
    CONDITIONAL_HEADERS,
    IGNORED_REQUEST_HEADERS,
    LENGTH_DIGITS_MAX,
    RESPONSE_FIELDS_MAX,
    SPECIAL_REQUEST_HEADERS,
    SPECIAL_RESPONSE_HEADERS,
    parse_keep_alive,
    parse_request_head,
    parse_response_head,
)
from lb.http1.start_lines import parse_request_line

if TYPE_CHECKING:
    from mypy_extensions import i64

COMPILED: Final = not isinstance(parse_request_line, FunctionType)
PLAIN_METHODS: Final = frozenset({b"GET", b"HEAD", b"POST", b"PUT", b"DELETE", b"OPTIONS", b"PATCH"})
# The fast paths collect lines by concatenation, which is fastest for a few, but takes quadratic time.
PLAIN_FIELDS_MAX: Final = 256

# Header categories. Those up to `_FORWARDED_MAX` are forwarded unchanged, and those up to `_NAMED_MAX`
# count in `RequestFields.names`.
_OTHER: Final = 1
_AUTHORIZATION: Final = 2
_DATE: Final = 3
_CONDITION: Final = 4
_FORWARDED_MAX: Final = 4
_IGNORED: Final = 5
_IDENTITY: Final = 6
_NAMED_MAX: Final = 6
_CODING: Final = 7
_CONNECTION: Final = 8
_HOST_NAME: Final = 9
_KEEP_ALIVE: Final = 10
_LENGTH: Final = 11
_VIA: Final = 12
_SLOW_PATH: Final = 13  # The header needs the full parser in `lb.http1.parser`.
_REQUEST_CATEGORIES: Final = {
    **dict.fromkeys(SPECIAL_REQUEST_HEADERS, _SLOW_PATH),
    # httptools reads Proxy-Connection like Connection, so it must validate that header.
    **dict.fromkeys(IGNORED_REQUEST_HEADERS - {b"proxy-connection"}, _IGNORED),
    **dict.fromkeys(CONDITIONAL_HEADERS, _CONDITION),
    b"authorization": _AUTHORIZATION,
    b"connection": _CONNECTION,
    b"content-length": _LENGTH,
    b"host": _HOST_NAME,
    b"via": _VIA,
}
_RESPONSE_CATEGORIES: Final = {
    **dict.fromkeys(SPECIAL_RESPONSE_HEADERS, _SLOW_PATH),
    b"connection": _CONNECTION,
    b"content-length": _LENGTH,
    b"date": _DATE,
    b"keep-alive": _KEEP_ALIVE,
    b"transfer-encoding": _CODING,
}

# Character classes, as bit flags.
_TOKEN: Final = 1
_TARGET: Final = 2
_VALUE: Final = 4
_HOST: Final = 8
_SEGMENT: Final = 16  # This flag marks bytes that are allowed in a segment of a normalised path.
_LF: Final = 0x0A
_CR: Final = 0x0D
_SPACE: Final = 0x20
_DOT: Final = 0x2E
_SLASH: Final = 0x2F
_ZERO: Final = 0x30
_NINE: Final = 0x39
_COLON: Final = 0x3A
_QUERY: Final = 0x3F
_DELETE: Final = 0x7F


def _build_char_classes() -> bytes:
    # A name with any other byte could be mistaken for another name.
    tokens = b"-0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"
    hosts = b".-0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"
    return bytes(
        _TOKEN * (octet in tokens)
        + _TARGET * (0x21 <= octet < 0x7F and octet != 0x23)
        + _VALUE * (octet == 9 or 0x20 <= octet < 0x7F or octet >= 0x80)
        + _HOST * (octet in hosts)
        + _SEGMENT * (0x21 <= octet < 0x7F and octet not in b"#%/;?\\")
        for octet in range(256)
    )


_CHAR_CLASSES: Final = _build_char_classes()


_FILTERED_NAME_MAX: Final = 64  # Longer names bypass the filter and are always looked up.


def _build_header_name_bitmap(names: Iterable[bytes], prefixes: Iterable[bytes] = ()) -> bytes:
    name_filter = bytearray(32 * _FILTERED_NAME_MAX)
    for name in names:
        name_filter[32 * len(name) + (name[0] & 31)] |= 1 << ((name + b":")[2] & 7)
    for prefix in prefixes:
        for length in range(len(prefix), _FILTERED_NAME_MAX):
            name_filter[32 * length + (prefix[0] & 31)] |= 1 << (prefix[2] & 7)
    return bytes(name_filter)


# Filters for names that may have a rule. The index is the name's length and first letter, and the
# third letter selects the bit.
_REQUEST_FILTER: Final = _build_header_name_bitmap(
    (*SPECIAL_REQUEST_HEADERS, *IDENTITY_HEADERS, *CONDITIONAL_HEADERS), IDENTITY_PREFIXES
)
_RESPONSE_FILTER: Final = _build_header_name_bitmap(SPECIAL_RESPONSE_HEADERS)


# Memoised categories, keyed by the header name as it was spelled.
_request_memo: Final[dict[bytes, int]] = {}
_response_memo: Final[dict[bytes, int]] = {}


def _header_category(name: bytes, is_request: bool) -> int:
    """Look up and memoise a header's category. `is_request` is true for a request header."""
    memo = _request_memo if is_request else _response_memo
    category = memo.get(name, 0)
    if not category:
        lower = name.lower()
        if is_request:
            category = _REQUEST_CATEGORIES.get(lower, _IDENTITY if is_identity_header(lower) else _OTHER)
        else:
            category = _RESPONSE_CATEGORIES.get(lower, _OTHER)
        memoise_by_name(memo, name, category)
    return category


def parse_request(data: bytes, previous: RequestHead | None, line_max: int, fields_max: int) -> RequestHead:
    """Parse a head like `parse_request_head`, trying the fast path first."""
    head = fast_parse_request_if_compiled(data, previous, line_max, fields_max)
    return parse_request_head(data, previous, line_max, fields_max) if head is None else head


def fast_parse_request_if_compiled(
    data: bytes, previous: RequestHead | None, line_max: int, fields_max: int
) -> RequestHead | None:
    """Call `parse_request_fast` in a compiled build. Otherwise return None."""
    return parse_request_fast(data, previous, line_max, fields_max) if COMPILED else None


def parse_request_fast(
    data: bytes, previous: RequestHead | None, line_max: int, fields_max: int
) -> RequestHead | None:
    """
    Parse the request head at the start of `data`. Return None unless it is plain and complete.
    """
    try:
        return _parse_request_fast(data, previous, line_max, fields_max)
    except IndexError:  # The head is incomplete.
        return None


def _parse_request_fast(
    data: bytes, previous: RequestHead | None, line_max: int, fields_max: int
) -> RequestHead | None:
    space = _skip_chars(data, 0, _TOKEN)
    method = data[:space]
    if method not in PLAIN_METHODS or data[space] != _SPACE or data[space + 1] != _SLASH:
        return None
    target_end = _skip_chars(data, space + 1, _TARGET)
    line_end: i64 = target_end + 9
    if line_end > line_max or data[target_end:line_end] != b" HTTP/1.1":
        return None
    if previous is not None and _is_same_header_block(previous.fields.block, data, line_end):
        fields = previous.fields
    else:
        fields = RequestFields(b"")
        fields.plain = True
        fields.forwarded, fields.names, end = _parse_header_lines(fields, data, line_end, fields_max)
        if not end or fields.host is None:
            return None
        fields.block = data[line_end:end]  # After the check: compiled, a reversed slice fails.
    target = data[space + 1 : target_end]
    raw = data[: line_end + len(fields.block) + 2]
    return RequestHead(raw, method, target, 1, fields, _is_normalised_path(data, space + 1))


def _is_same_header_block(block: bytes, data: bytes, at: i64) -> bool:
    """Whether the header section at offset `at` is exactly `block`."""
    end: i64 = at + len(block)
    return data[at:end] == block and data[end] == _CR and data[end + 1] == _LF


def parse_response(data: bytes, previous: ResponseHead | None) -> ResponseHead:
    """Parse a head like `parse_response_head`, trying the fast path first."""
    head = fast_parse_response_if_compiled(data, previous)
    return parse_response_head(data, previous) if head is None else head


def fast_parse_response_if_compiled(data: bytes, previous: ResponseHead | None) -> ResponseHead | None:
    """Call `parse_response_fast` in a compiled build. Otherwise return None."""
    return parse_response_fast(data, previous) if COMPILED else None


def parse_response_fast(data: bytes, previous: ResponseHead | None) -> ResponseHead | None:
    """Parse the response head at the start of `data`. Return None unless plain and complete."""
    try:
        return _parse_response_fast(data, previous)
    except IndexError:
        return None


def _parse_response_fast(data: bytes, previous: ResponseHead | None) -> ResponseHead | None:
    if not data.startswith(b"HTTP/1.1 ") or data[12] != _SPACE:
        return None
    status = _parse_decimal(data, 9, 12)
    line_end = _skip_chars(data, 12, _VALUE)
    if status < 200:
        return None
    if previous is not None and _is_same_header_block(previous.fields.block, data, line_end):
        fields = previous.fields
    else:
        fields = ResponseFields(b"")
        fields.plain = True
        fields.forwarded, fields.names, end = _parse_header_lines(fields, data, line_end, RESPONSE_FIELDS_MAX)
        if not end or (fields.chunked and fields.length >= 0):
            return None
        fields.block = data[line_end:end]
    raw = data[: line_end + len(fields.block) + 2]
    return ResponseHead(raw, 1, status, data[9:line_end], fields)


def _parse_header_lines(  # noqa: C901  # It runs for every line, so it avoids calls.
    fields: RequestFields | ResponseFields, data: bytes, start: i64, lines_max: int
) -> tuple[bytes, i64, i64]:
    """
    Parse at most `lines_max` header lines into `fields`, starting at the CRLF at offset `start`.

    Returns:
        The lines to forward, the `name_hash_bits` mask of their names, and the offset after the last
        line's CRLF. The offset is 0 if a line is not plain.
    """
    is_request = isinstance(fields, RequestFields)
    name_filter = _REQUEST_FILTER if is_request else _RESPONSE_FILTER
    names: i64 = 0
    forwarded = b""
    run = start  # Start of the current run of forwarded lines.
    line = start  # Start of the current line, including its leading CRLF.
    left: i64 = min(lines_max, PLAIN_FIELDS_MAX)
    if data[line] != _CR or data[line + 1] != _LF:
        return forwarded, 0, 0
    while data[line + 2] != _CR:
        left -= 1
        colon = _skip_chars(data, line + 2, _TOKEN)
        end = _skip_value(data, colon)
        if data[colon] != _COLON or data[end] != _CR or data[end + 1] != _LF:
            return forwarded, 0, 0
        if left < 0 or colon == line + 2:
            return forwarded, 0, 0
        category = _OTHER
        if _may_be_special_header(name_filter, data[line + 2], data[line + 4], colon - line - 2):
            category = _header_category(data[line + 2 : colon], is_request)
            if category == _CONDITION and isinstance(fields, RequestFields):
                fields.conditions += data[line:end]
            elif category == _IDENTITY and isinstance(fields, RequestFields):
                fields.identity += data[line:end]
            elif category != _OTHER and not _store_header_value(fields, category, data, colon + 2, end):
                return forwarded, 0, 0
        if category <= _NAMED_MAX:
            names |= name_hash_bits(data[line + 2], data[colon - 1], colon - line - 2)
        if category > _FORWARDED_MAX:
            if run < line:
                forwarded = forwarded + data[run:line]  # When compiled, `+=` is slower.
            run = end
        line = end
    return forwarded + data[run:line], names, line + 2 if data[line + 3] == _LF else 0


def _store_header_value(
    fields: RequestFields | ResponseFields, category: int, data: bytes, start: i64, end: i64
) -> bool:
    """Record a header value in `fields`. Return whether it is plain and preceded by a space."""
    if data[start - 1] != _SPACE:
        return False
    if isinstance(fields, RequestFields):
        return _record_request_header(fields, category, data, start, end)
    return _record_response_header(fields, category, data, start, end)


def _record_request_header(fields: RequestFields, category: int, data: bytes, start: i64, end: i64) -> bool:
    value = data[start:end]
    if category == _HOST_NAME and fields.host is None:
        fields.host = value
        return _is_simple_host(data, start, end)
    if category == _LENGTH and fields.length < 0:
        fields.length = _parse_decimal(data, start, end)
        return fields.length >= 0
    if category == _CONNECTION:
        fields.close = fields.close or value == b"close"
        return value == b"close" or _is_keep_alive(value)
    if category == _AUTHORIZATION:
        return not connection_bound_auth_scheme(value.strip(b" \t"))
    if category == _VIA:
        fields.add_via(value.strip(b" \t"))
    return category in (_VIA, _IGNORED)


def _record_response_header(fields: ResponseFields, category: int, data: bytes, start: i64, end: i64) -> bool:
    if category == _DATE:
        fields.has_date = True
        return True
    if category == _LENGTH and fields.length < 0:
        fields.length = _parse_decimal(data, start, end)
        return fields.length >= 0
    value = data[start:end]
    if category == _CONNECTION:
        fields.close = fields.close or value == b"close"
        fields.persistent = fields.persistent or _is_keep_alive(value)
        return value == b"close" or _is_keep_alive(value)
    if category == _CODING and not fields.chunked:
        fields.chunked = value == b"chunked"
        return fields.chunked
    if category == _KEEP_ALIVE:
        _record_keep_alive(fields, value)
    return category == _KEEP_ALIVE


def _record_keep_alive(fields: ResponseFields, value: bytes) -> None:
    """Like `parse_keep_alive`, but without a regular expression if the value is only a timeout."""
    is_short = value.startswith(b"timeout=") and len(value) <= len(b"timeout=999999")
    seconds = _parse_decimal(value, len(b"timeout="), len(value)) if is_short else -1
    if seconds >= 0:
        fields.keep_alive = seconds
    else:
        parse_keep_alive(fields, value)


def _is_keep_alive(value: bytes) -> bool:
    """Whether a Connection value is `keep-alive` in one of its two common spellings."""
    return value == b"keep-alive" or value == b"Keep-Alive"  # noqa: PLR1714  # a set is slower


def _skip_chars(data: bytes, start: i64, char_class: i64) -> i64:
    """
    Return the offset of the first byte from `start` that is not in the character class
    `char_class`.
    """
    at = start
    octet: i64 = data[at]
    kind: i64 = _CHAR_CLASSES[octet]
    while kind & char_class:
        at += 1
        octet = data[at]
        kind = _CHAR_CLASSES[octet]
    return at


def _skip_value(data: bytes, start: i64) -> i64:
    """Like `_skip_chars` for `_VALUE`, but without a table lookup for each byte of printable ASCII."""
    at = start
    octet: i64 = data[at]
    while _SPACE <= octet < _DELETE:
        at += 1
        octet = data[at]
    return at if octet == _CR else _skip_chars(data, at, _VALUE)


def _is_normalised_path(data: bytes, start: i64) -> bool:
    """Whether the path at `start` is already normalised. The target must end with a space."""
    at = start
    while data[at] == _SLASH and data[at + 1] != _SLASH and data[at + 1] != _DOT:
        at = _skip_chars(data, at + 1, _SEGMENT)
    return data[at] == _SPACE or data[at] == _QUERY


def _may_be_special_header(name_filter: bytes, first: i64, third: i64, length: i64) -> bool:
    index: i64 = 32 * length + (first & 31)
    if index >= len(name_filter):
        return True
    thirds: i64 = name_filter[index]
    return thirds >> (third & 7) & 1 != 0


def _is_simple_host(block: bytes, start: i64, end: i64) -> bool:
    """Whether the range holds a host name or IPv4 address, with an optional port."""
    name_end = _skip_chars(block, start, _HOST)
    if name_end == end:
        return True
    port = block[name_end + 1 : end]
    return name_end > start and block[name_end] == _COLON and len(port) <= 5 and (port.isdigit() or not port)


def _parse_decimal(data: bytes, start: i64, end: i64) -> i64:
    """Parse the range as a decimal number. Return -1 if it is invalid or has too many digits."""
    if start >= end or end - start > LENGTH_DIGITS_MAX:
        return -1
    length: i64 = 0
    at = start
    while at < end:
        digit: i64 = data[at]
        if digit < _ZERO or digit > _NINE:
            return -1
        length = 10 * length + digit - _ZERO
        at += 1
    return length
