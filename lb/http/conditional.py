"""
Evaluates conditional and range requests (RFC 9110 13 and 14) for static files and cached responses.

If a request has several ranges, only the first is served, as RFC 9110 15.3.7 allows, because
`multipart/byteranges` lets a small request cause a lot of work. Clients such as zsync and zchunk
then request the remaining ranges. zsync fails if it receives the whole representation instead.

Backends evaluate the preconditions of forwarded requests. Many of them ignore If-Range, however, so
`if_range_mismatch` checks their 206 responses.
"""

import re
from itertools import islice
from typing import Final

from lb.http.local_reply import REASONS
from lb.http.message import RequestFields, ResponseHead, build_response_head, header_values

OK: Final = 200
PARTIAL_CONTENT: Final = 206
NOT_MODIFIED: Final = 304
PRECONDITION_FAILED: Final = 412
RANGE_NOT_SATISFIABLE: Final = 416
TAGS_MAX: Final = 100  # Entity tags that are examined in one conditional header.

# An unquoted entity tag is invalid, but clients send it back as they received it.
_TAGS: Final = re.compile(rb'[\s,]*+((?:[Ww]/)?"[^"]*+"|[^\s,]+|\Z)')
_RANGE: Final = re.compile(
    rb"bytes=[ \t,]*+([0-9]{0,99})-([0-9]{0,99})[ \t]*+(?:,([0-9 \t,-]*+))?", re.IGNORECASE
)
_RANGE_LINES: Final = re.compile(rb"\r\n(?:if-)?range:[^\r]*", re.IGNORECASE)
# Headers that describe the content, which a 304 omits (RFC 9110 15.4.5).
_CONTENT_LINES: Final = re.compile(
    rb"\r\ncontent-(?:type|encoding|language|length|range|disposition|md5|digest):[^\r]*", re.IGNORECASE
)

_MONTH_NAMES: Final = b"jan feb mar apr may jun jul aug sep oct nov dec".split()
_MONTHS: Final = {name: number for number, name in enumerate(_MONTH_NAMES, 1)}
_TIME: Final = rb"(?P<h>[0-9]{2}):(?P<m>[0-9]{2}):(?P<s>[0-9]{2})"
_DATES: Final = tuple(
    re.compile(form, re.IGNORECASE)
    for form in (
        rb"[a-z]{3}, (?P<day>[0-9]{2}) (?P<month>[a-z]{3}) (?P<year>[0-9]{4}) " + _TIME + rb" GMT",
        rb"[a-z]{6,9}, (?P<day>[0-9]{2})-(?P<month>[a-z]{3})-(?P<year>[0-9]{2}) " + _TIME + b" GMT",
        rb"[a-z]{3} (?P<month>[a-z]{3}) (?P<day>[ 0-9][0-9]) " + _TIME + rb" (?P<year>[0-9]{4})",
    )
)


class ConditionalHeaders:
    """
    The preconditions and the Range of a request.

    Each attribute is a header value, or None if the header is absent. The values of repeated
    headers are joined with LF.
    """

    __slots__ = ("if_match", "if_modified", "if_none_match", "if_range", "if_unmodified", "range")

    def __init__(self, lines: bytes) -> None:
        """Parse header lines, each preceded by CRLF."""
        self.if_match: bytes | None = None
        self.if_none_match: bytes | None = None
        self.if_modified: bytes | None = None
        self.if_unmodified: bytes | None = None
        self.if_range: bytes | None = None
        self.range: bytes | None = None
        for line in lines.split(b"\r\n"):
            if len(line) > 0 and line[0] in b"IiRr":
                raw_name, _, value = line.partition(b":")
                name = raw_name.lower()
                if name == b"if-none-match":
                    self.if_none_match = _append_value(self.if_none_match, value)
                elif name == b"if-modified-since":
                    self.if_modified = _append_value(self.if_modified, value)
                elif name == b"range":
                    self.range = _append_value(self.range, value)
                elif name == b"if-range":
                    self.if_range = _append_value(self.if_range, value)
                elif name == b"if-match":
                    self.if_match = _append_value(self.if_match, value)
                elif name == b"if-unmodified-since":
                    self.if_unmodified = _append_value(self.if_unmodified, value)


def _append_value(before: bytes | None, value: bytes) -> bytes:
    value = value.strip(b" \t")
    return value if before is None else before + b"\n" + value


UNCONDITIONAL: Final = ConditionalHeaders(b"")


class StatusAndRange:
    """
    The status to send, and the byte range [`start`, `end`) of the content.

    `content_range` is the Content-Range value for a 206 or 416, and b"" otherwise.
    `partial_or_conditional_head` builds the matching response head.
    """

    __slots__ = ("content_range", "end", "start", "status")

    def __init__(self, status: int, start: int, end: int, content_range: bytes = b"") -> None:
        self.status = status
        self.start = start
        self.end = end
        self.content_range = content_range


def request_conditions(fields: RequestFields) -> ConditionalHeaders:
    """Return a request's conditions, memoised on `fields`, which later requests may share."""
    if len(fields.conditions) == 0:
        return UNCONDITIONAL
    cached = fields.memo_key
    if isinstance(cached, ConditionalHeaders):
        return cached
    conditions = fields.memo_key = ConditionalHeaders(fields.conditions)
    return conditions


def evaluate_conditions(
    method: bytes,
    conditions: ConditionalHeaders,
    *,
    etag: bytes,
    modified: bytes,
    size: int,
    deployed_at: int = 0,
) -> StatusAndRange:
    """
    Evaluate preconditions and Range in the order of RFC 9110 13.2.2.

    Args:
        method: The request method. Range applies only to GET.
        conditions: The request's conditions.
        etag: The representation's ETag, or b"".
        modified: Its Last-Modified, or b"".
        size: Its length in bytes.
        deployed_at: The Unix time at which it appeared on this server. It may have an older
            Last-Modified and still be new to a client that last checked before this time.
    """
    status = _check_preconditions(conditions, etag, modified, deployed_at)
    if status != OK:
        return StatusAndRange(status, 0, 0)
    # An empty representation has no ranges, so Range is ignored.
    if conditions.range is not None and method == b"GET" and size:
        return _select_range(conditions.range, conditions.if_range, etag, modified, size)
    return StatusAndRange(OK, 0, size)


def satisfies_if_match(conditions: ConditionalHeaders, etag: bytes) -> bool:
    """Whether a representation with this ETag, or b"", passes a request's If-Match (RFC 9110 13.1.1)."""
    return conditions.if_match is None or _etag_matches(conditions.if_match, etag, strong=True)


def partial_or_conditional_head(full: ResponseHead, selection: StatusAndRange) -> ResponseHead:
    """Derive the head of a 206, 304, 412 or 416 from the head of the full response."""
    lines, length = full.fields.forwarded, selection.end - selection.start
    if selection.status == NOT_MODIFIED:
        lines, length = _CONTENT_LINES.sub(b"", lines), -1
    elif selection.content_range:
        lines += b"\r\nContent-Range: " + selection.content_range
    text = b"%d %b" % (selection.status, REASONS[selection.status])
    return build_response_head(selection.status, text, lines, length, has_date=full.fields.has_date)


def if_range_mismatch(request_lines: bytes, lines: bytes) -> bool:
    """
    Whether a backend ignored If-Range and sent a range of a different representation.

    `request_lines` holds the header lines of the request, and `lines` those of the 206.
    """
    conditions = header_values(request_lines, b"if-range")
    if len(conditions) != 1:
        return bool(conditions)  # A repeated header is invalid, so it matches nothing.
    date = parse_http_date(conditions[0])
    if date is not None:
        changed = [parse_http_date(value) for value in header_values(lines, b"last-modified")]
        return changed not in ([], [None], [date])
    tags = [_bare_etag(value) for value in header_values(lines, b"etag")]
    return tags not in ([], [_bare_etag(conditions[0])])


def strip_range_headers(lines: bytes) -> bytes:
    """Remove Range and If-Range from a request's header lines."""
    return _RANGE_LINES.sub(b"", lines)


def parse_http_date(value: bytes) -> int | None:
    """
    Parse an HTTP-date in any of its three formats into Unix time. Return None if it is invalid.

    Two-digit years map to 1970-2069, whereas RFC 9110 5.6.7 counts from the current date.
    """
    for form in _DATES:
        found = form.fullmatch(value)
        if found is not None:
            day, month, year, hour, minute, second = found.group("day", "month", "year", "h", "m", "s")
            return _to_unix_time(
                int(year), _MONTHS.get(month.lower(), 0), int(day), int(hour), int(minute), int(second)
            )
    return None


def _to_unix_time(year: int, month: int, day: int, hour: int, minute: int, second: int) -> int | None:
    if year < 100:
        year += 1900 if year >= 70 else 2000
    if not (month and 1 <= day <= 31 and hour < 24 and minute < 60 and second <= 60):
        return None
    # Days since 1970 in the Gregorian calendar, counted in years that begin with March.
    since = year - (month <= 2)
    of_year = (153 * ((month + 9) % 12) + 2) // 5 + day - 1
    days = since * 365 + since // 4 - since // 100 + since // 400 + of_year - 719468
    return ((days * 24 + hour) * 60 + minute) * 60 + second


def _check_preconditions(
    conditions: ConditionalHeaders, etag: bytes, modified: bytes, deployed_at: int
) -> int:
    """Return 200 if the request should be served normally, otherwise 304 or 412."""
    if conditions.if_match is not None:
        if not _etag_matches(conditions.if_match, etag, strong=True):
            return PRECONDITION_FAILED
    elif (since := _parse_optional_date(conditions.if_unmodified)) is not None:
        changed = parse_http_date(modified)
        if changed is not None and changed > since:
            return PRECONDITION_FAILED
    if conditions.if_none_match is not None:
        return NOT_MODIFIED if _etag_matches(conditions.if_none_match, etag, strong=False) else OK
    since = _parse_optional_date(conditions.if_modified)
    changed = parse_http_date(modified) if since is not None else None
    if since is None or changed is None:
        return OK
    # Some clients send the time of their last request instead of the Last-Modified value.
    return NOT_MODIFIED if since == changed or since > max(changed, deployed_at) else OK


def _select_range(
    range_header: bytes, condition: bytes | None, etag: bytes, modified: bytes, size: int
) -> StatusAndRange:
    """Select the first range, or the whole content if Range is invalid or If-Range fails."""
    full = StatusAndRange(OK, 0, size)
    found = _RANGE.fullmatch(range_header)
    if found is None or not (condition is None or _if_range_matches(condition, etag, modified)):
        return full
    first, last, others = found.groups()
    if first:
        start, end = int(first), min(int(last) + 1, size) if last else size
        if last and int(last) < int(first):
            return full  # An invalid range is ignored (RFC 9110 14.1.1).
    elif last:
        start, end = max(size - int(last), 0), size
    else:
        return full
    if start >= size and others and others.strip(b" \t,"):
        return full  # One of the other ranges may be satisfiable.
    if start >= size:
        return StatusAndRange(RANGE_NOT_SATISFIABLE, 0, 0, b"bytes */%d" % size)
    return StatusAndRange(PARTIAL_CONTENT, start, end, b"bytes %d-%d/%d" % (start, end - 1, size))


def _if_range_matches(condition: bytes, etag: bytes, modified: bytes) -> bool:
    """Whether If-Range matches this representation exactly (RFC 9110 13.1.5)."""
    if b'"' in condition:
        return b"\n" not in condition and _etag_matches(condition, etag, strong=True)
    date = parse_http_date(condition)
    return date is not None and date == parse_http_date(modified)


def _etag_matches(tags: bytes, etag: bytes, *, strong: bool) -> bool:
    """Whether a list of entity tags is `*` or contains `etag` (RFC 9110 8.8.3.2)."""
    if tags == b"*":
        return True
    if len(etag) == 0 or (strong and _is_weak_etag(etag)):
        return False
    if tags == etag:  # Fast path: browsers send back the tag that they received.
        return True
    opaque = _bare_etag(etag)
    if opaque in tags:
        for found in islice(_TAGS.finditer(tags), TAGS_MAX):
            tag = found[1]
            if tag and _bare_etag(tag) == opaque and not (strong and _is_weak_etag(tag)):
                return True
    return False


def _is_weak_etag(tag: bytes) -> bool:
    return tag.startswith(b"W/") or tag.startswith(b"w/")  # noqa: PIE810  # faster when compiled


def _bare_etag(tag: bytes) -> bytes:
    return (tag[2:] if _is_weak_etag(tag) else tag).strip(b'"')


def _parse_optional_date(value: bytes | None) -> int | None:
    return None if value is None else parse_http_date(value)
