"""
A single-pass fast path for parsing common ("plain") heads. `head` parses all others.

A plain request has a method in `_METHODS`, an origin-form target and HTTP/1.1. Its headers are
forwarded unchanged, except for one Host, a Content-Length, and a Connection with one common option.
A plain response has a final status, HTTP/1.1 and similarly simple headers. The parser examines each
byte once or twice, so it is faster only when compiled with mypyc.

The parser finds the end of the head itself, so the input may continue beyond it.

`head` is the reference implementation. Tests check that, for any input that this module accepts,
`head` returns the same result.
"""

from __future__ import annotations

from collections.abc import Iterable
from types import FunctionType
from typing import TYPE_CHECKING, Final

from lb.http.header_policy import FAMILIES, NAMES, tells_who
from lb.http.message import (
    NAME_KEPT_BYTES_MAX,
    NAMES_KEPT_MAX,
    RequestFields,
    RequestHead,
    ResponseFields,
    ResponseHead,
    bit_of,
)
from lb.http1.parser import (
    CONDITIONS,
    LENGTH_DIGITS_MAX,
    REPLY_FIELDS_MAX,
    WITH_RULES,
    WITH_RULES_IN_RESPONSES,
    connection_login,
    read_keep_alive,
    read_request_head,
    read_response_head,
)
from lb.http1.start_lines import read_request_line

if TYPE_CHECKING:
    from mypy_extensions import i64

COMPILED: Final = not isinstance(read_request_line, FunctionType)
_METHODS: Final = frozenset({b"GET", b"HEAD", b"POST", b"PUT", b"DELETE", b"OPTIONS", b"PATCH"})

# Header categories. Those up to `_NOTED` are forwarded unchanged.
_OTHER: Final = 1
_AUTHORIZATION: Final = 2
_DATE: Final = 3
_CONDITION: Final = 4
_NOTED: Final = 4
_CODING: Final = 5
_CONNECTION: Final = 6
_HOST_NAME: Final = 7
_KEEP_ALIVE: Final = 8
_LENGTH: Final = 9
_ODD: Final = 10  # Needs the full parser in `head`.
_IN_REQUESTS: Final = {
    **dict.fromkeys(CONDITIONS, _CONDITION),
    b"authorization": _AUTHORIZATION,
    b"connection": _CONNECTION,
    b"content-length": _LENGTH,
    b"host": _HOST_NAME,
}
_IN_RESPONSES: Final = {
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
_SEGMENT: Final = 16  # allowed in a segment of a normalised path
_LF: Final = 0x0A
_CR: Final = 0x0D
_SPACE: Final = 0x20
_DOT: Final = 0x2E
_SLASH: Final = 0x2F
_ZERO: Final = 0x30
_NINE: Final = 0x39
_COLON: Final = 0x3A
_QUERY: Final = 0x3F


def _kinds() -> bytes:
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


_KINDS: Final = _kinds()


_NAME_USUAL_MAX: Final = 64  # Longer names bypass the filter and are always looked up.


def _places(names: Iterable[bytes], families: Iterable[bytes] = ()) -> bytes:
    places = bytearray(32 * _NAME_USUAL_MAX)
    for name in names:
        places[32 * len(name) + (name[0] & 31)] |= 1 << ((name + b":")[2] & 7)
    for family in families:
        for length in range(len(family), _NAME_USUAL_MAX):
            places[32 * length + (family[0] & 31)] |= 1 << (family[2] & 7)
    return bytes(places)


# Filters for names that may have a rule. The index is the name's length and first letter, and the
# third letter selects the bit.
_PLACES: Final = _places((*WITH_RULES, *NAMES, *CONDITIONS), FAMILIES)
_PLACES_IN_RESPONSES: Final = _places(WITH_RULES_IN_RESPONSES)


# Memoised categories, keyed by the header name as it was spelled.
_known_in_requests: Final[dict[bytes, int]] = {}
_known_in_responses: Final[dict[bytes, int]] = {}


def _sort_of(name: bytes, asks: bool) -> int:
    """Look up and memoise a header's category. `asks` is true for a request header."""
    known = _known_in_requests if asks else _known_in_responses
    what = known.get(name, 0)
    if not what:
        lower = name.lower()
        ruled = (
            lower in WITH_RULES or tells_who(lower) if asks else lower in WITH_RULES_IN_RESPONSES
        )
        plain = _IN_REQUESTS if asks else _IN_RESPONSES
        what = plain.get(lower, _ODD if ruled else _OTHER)
        if len(known) >= NAMES_KEPT_MAX:
            known.clear()
        if len(name) <= NAME_KEPT_BYTES_MAX:
            known[name] = what
    return what


def read_request(
    octets: bytes, before: RequestHead | None, line_max: int, fields_max: int
) -> RequestHead:
    """Parse a head like `read_request_head`, trying the fast path first."""
    head = begun_request(octets, before, line_max, fields_max)
    return read_request_head(octets, before, line_max, fields_max) if head is None else head


def begun_request(
    octets: bytes, before: RequestHead | None, line_max: int, fields_max: int
) -> RequestHead | None:
    """Call `read_plain` in a compiled build. Otherwise return None."""
    return read_plain(octets, before, line_max, fields_max) if COMPILED else None


def read_plain(
    octets: bytes, before: RequestHead | None, line_max: int, fields_max: int
) -> RequestHead | None:
    """
    Parse the request head at the start of `octets`. Return None unless it is plain and complete.
    """
    try:
        return _read_plain(octets, before, line_max, fields_max)
    except IndexError:  # The head is incomplete.
        return None


def _read_plain(
    octets: bytes, before: RequestHead | None, line_max: int, fields_max: int
) -> RequestHead | None:
    space = _end_of(octets, 0, _TOKEN)
    method = octets[:space]
    if method not in _METHODS or octets[space] != _SPACE or octets[space + 1] != _SLASH:
        return None
    target_end = _end_of(octets, space + 1, _TARGET)
    line_end: i64 = target_end + 9
    if line_end > line_max or octets[target_end:line_end] != b" HTTP/1.1":
        return None
    if before is not None and _comes_again(before.fields.block, octets, line_end):
        fields = before.fields
    else:
        fields = RequestFields(b"")
        fields.plain = True
        fields.kept, fields.names, end = _read_lines(fields, octets, line_end, fields_max)
        if not end or fields.host is None:
            return None
        fields.block = octets[line_end:end]  # After the check: compiled, a reversed slice fails.
    target = octets[space + 1 : target_end]
    whole = octets[: line_end + len(fields.block) + 2]
    return RequestHead(whole, method, target, 1, fields, _is_normal(octets, space + 1))


def _comes_again(block: bytes, octets: bytes, at: i64) -> bool:
    """Whether the header section at offset `at` is exactly `block`."""
    end: i64 = at + len(block)
    return octets[at:end] == block and octets[end] == _CR and octets[end + 1] == _LF


def read_response(octets: bytes, before: ResponseHead | None) -> ResponseHead:
    """Parse a head like `read_response_head`, trying the fast path first."""
    head = begun_response(octets, before)
    return read_response_head(octets, before) if head is None else head


def begun_response(octets: bytes, before: ResponseHead | None) -> ResponseHead | None:
    """Call `read_plain_response` in a compiled build. Otherwise return None."""
    return read_plain_response(octets, before) if COMPILED else None


def read_plain_response(octets: bytes, before: ResponseHead | None) -> ResponseHead | None:
    """Parse the response head at the start of `octets`. Return None unless plain and complete."""
    try:
        return _read_plain_response(octets, before)
    except IndexError:
        return None


def _read_plain_response(octets: bytes, before: ResponseHead | None) -> ResponseHead | None:
    if not octets.startswith(b"HTTP/1.1 ") or octets[12] != _SPACE:
        return None
    status = _length_at(octets, 9, 12)
    line_end = _end_of(octets, 12, _VALUE)
    if status < 200:
        return None
    if before is not None and _comes_again(before.fields.block, octets, line_end):
        fields = before.fields
    else:
        fields = ResponseFields(b"")
        fields.plain = True
        fields.kept, fields.names, end = _read_lines(fields, octets, line_end, REPLY_FIELDS_MAX)
        if not end or (fields.chunked and fields.length >= 0):
            return None
        fields.block = octets[line_end:end]
    whole = octets[: line_end + len(fields.block) + 2]
    return ResponseHead(whole, 1, status, octets[9:line_end], fields)


def _read_lines(
    fields: RequestFields | ResponseFields, octets: bytes, start: i64, most: int
) -> tuple[bytes, i64, i64]:
    """
    Parse at most `most` header lines into `fields`, starting at the CRLF at offset `start`.

    Returns:
        The lines to forward, the `bit_of` mask of their names, and the offset after the last line's
            CRLF. The offset is 0 if a line is not plain.
    """
    asks = isinstance(fields, RequestFields)
    places = _PLACES if asks else _PLACES_IN_RESPONSES
    names: i64 = 0
    kept = b""
    run = start  # Start of the current run of forwarded lines.
    line = start  # Start of the current line, including its leading CRLF.
    left: i64 = most
    if octets[line] != _CR or octets[line + 1] != _LF:
        return kept, 0, 0
    while octets[line + 2] != _CR:
        left -= 1
        colon = _end_of(octets, line + 2, _TOKEN)
        end = _end_of(octets, colon, _VALUE)
        if octets[colon] != _COLON or octets[end] != _CR or octets[end + 1] != _LF:
            return kept, 0, 0
        if left < 0 or colon == line + 2:
            return kept, 0, 0
        what = _OTHER
        if _may_have_rule(places, octets[line + 2], octets[line + 4], colon - line - 2):
            what = _sort_of(octets[line + 2 : colon], asks)
            if what == _CONDITION and isinstance(fields, RequestFields):
                fields.conditions += octets[line:end]
            elif what != _OTHER and not _take(fields, what, octets, colon + 2, end):
                return kept, 0, 0
        if what <= _NOTED:
            names |= bit_of(octets[line + 2], colon - line - 2)
        else:
            if run < line:
                kept += octets[run:line]
            run = end
        line = end
    return kept + octets[run:line], names, line + 2 if octets[line + 3] == _LF else 0


def _take(
    fields: RequestFields | ResponseFields, what: int, octets: bytes, start: i64, end: i64
) -> bool:
    """Record a header value in `fields`. Return whether it is plain and preceded by a space."""
    if octets[start - 1] != _SPACE:
        return False
    if isinstance(fields, RequestFields):
        return _take_asked(fields, what, octets, start, end)
    return _take_answered(fields, what, octets, start, end)


def _take_asked(fields: RequestFields, what: int, octets: bytes, start: i64, end: i64) -> bool:
    value = octets[start:end]
    if what == _HOST_NAME and fields.host is None:
        fields.host = value
        return _is_plain_host(octets, start, end)
    if what == _LENGTH and fields.length < 0:
        fields.length = _length_at(octets, start, end)
        return fields.length >= 0
    if what == _CONNECTION:
        fields.close = fields.close or value == b"close"
        return value == b"close" or _keeps(value)
    return what == _AUTHORIZATION and not connection_login(value.strip(b" \t"))


def _take_answered(fields: ResponseFields, what: int, octets: bytes, start: i64, end: i64) -> bool:
    if what == _DATE:
        fields.dated = True
        return True
    if what == _LENGTH and fields.length < 0:
        fields.length = _length_at(octets, start, end)
        return fields.length >= 0
    value = octets[start:end]
    if what == _CONNECTION:
        fields.close = fields.close or value == b"close"
        fields.persists = fields.persists or _keeps(value)
        return value == b"close" or _keeps(value)
    if what == _CODING and not fields.chunked:
        fields.chunked = value == b"chunked"
        return fields.chunked
    if what == _KEEP_ALIVE:
        read_keep_alive(fields, value)
    return what == _KEEP_ALIVE


def _keeps(value: bytes) -> bool:
    """Whether a Connection value is `keep-alive` in one of its two common spellings."""
    return value == b"keep-alive" or value == b"Keep-Alive"  # noqa: PLR1714  # a set is slower


def _end_of(octets: bytes, start: i64, what: i64) -> i64:
    """
    Return the offset of the first byte from `start` that is not in the character class `what`.
    """
    at = start
    octet: i64 = octets[at]
    kind: i64 = _KINDS[octet]
    while kind & what:
        at += 1
        octet = octets[at]
        kind = _KINDS[octet]
    return at


def _is_normal(octets: bytes, start: i64) -> bool:
    """Whether the path at `start` is already normalised. The target must end with a space."""
    at = start
    while octets[at] == _SLASH and octets[at + 1] != _SLASH and octets[at + 1] != _DOT:
        at = _end_of(octets, at + 1, _SEGMENT)
    return octets[at] == _SPACE or octets[at] == _QUERY


def _may_have_rule(places: bytes, first: i64, third: i64, length: i64) -> bool:
    place: i64 = 32 * length + (first & 31)
    if place >= len(places):
        return True
    thirds: i64 = places[place]
    return thirds >> (third & 7) & 1 != 0


def _is_plain_host(block: bytes, start: i64, end: i64) -> bool:
    """Whether the range holds a host name or IPv4 address, with an optional port."""
    name_end = _end_of(block, start, _HOST)
    if name_end == end:
        return True
    port = block[name_end + 1 : end]
    return (
        name_end > start
        and block[name_end] == _COLON
        and len(port) <= 5
        and (port.isdigit() or not port)
    )


def _length_at(octets: bytes, start: i64, end: i64) -> i64:
    """Parse the range as a decimal number. Return -1 if it is invalid or has too many digits."""
    if start >= end or end - start > LENGTH_DIGITS_MAX:
        return -1
    length: i64 = 0
    at = start
    while at < end:
        digit: i64 = octets[at]
        if digit < _ZERO or digit > _NINE:
            return -1
        length = 10 * length + digit - _ZERO
        at += 1
    return length
