"""
Evaluates conditional and range requests (RFC 9110 13 and 14) for static files and cached responses.

If a request has several ranges, only the first is served, as RFC 9110 15.3.7 allows, because
`multipart/byteranges` lets a small request cause a lot of work. Clients such as zsync and zchunk
then request the remaining ranges. zsync fails if it receives the whole representation instead.

Backends evaluate the preconditions of forwarded requests. Many of them ignore If-Range, however, so
`is_of_another` checks their 206 responses.
"""

from __future__ import annotations

import re
from itertools import islice
from typing import Final

from lb.http.local_reply import REASONS
from lb.http.message import RequestFields, ResponseHead, field_values, head_of

WHOLE: Final = 200
PART: Final = 206
NOT_MODIFIED: Final = 304
FAILED: Final = 412
BEYOND: Final = 416
TAGS_MAX: Final = 100  # Entity tags that are examined in one conditional header.

# An unquoted entity tag is invalid, but clients send it back as they received it.
_TAGS: Final = re.compile(rb'[\s,]*+((?:[Ww]/)?"[^"]*+"|[^\s,]+|\Z)')
_RANGE: Final = re.compile(
    rb"bytes=[ \t,]*+([0-9]{0,99})-([0-9]{0,99})[ \t]*+(?:,([0-9 \t,-]*+))?", re.IGNORECASE
)
_OF_PARTS: Final = re.compile(rb"\r\n(?:if-)?range:[^\r]*", re.IGNORECASE)
# Headers that describe the content, which a 304 omits (RFC 9110 15.4.5).
_OF_BODY: Final = re.compile(
    rb"\r\ncontent-(?:type|encoding|language|length|range|disposition|md5|digest):[^\r]*",
    re.IGNORECASE,
)

_MONTHS: Final = {
    name: number
    for number, name in enumerate(
        (b"jan", b"feb", b"mar", b"apr", b"may", b"jun",
         b"jul", b"aug", b"sep", b"oct", b"nov", b"dec"), 1,
    )
}  # fmt: skip
_TIME: Final = rb"(?P<h>[0-9]{2}):(?P<m>[0-9]{2}):(?P<s>[0-9]{2})"
_DATES: Final = tuple(
    re.compile(form, re.IGNORECASE)
    for form in (
        rb"[a-z]{3}, (?P<day>[0-9]{2}) (?P<month>[a-z]{3}) (?P<year>[0-9]{4}) " + _TIME + rb" GMT",
        rb"[a-z]{6,9}, (?P<day>[0-9]{2})-(?P<month>[a-z]{3})-(?P<year>[0-9]{2}) " + _TIME + b" GMT",
        rb"[a-z]{3} (?P<month>[a-z]{3}) (?P<day>[ 0-9][0-9]) " + _TIME + rb" (?P<year>[0-9]{4})",
    )
)


class Conditions:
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
                said, _, value = line.partition(b":")
                name = said.lower()
                if name == b"if-none-match":
                    self.if_none_match = _after(self.if_none_match, value)
                elif name == b"if-modified-since":
                    self.if_modified = _after(self.if_modified, value)
                elif name == b"range":
                    self.range = _after(self.range, value)
                elif name == b"if-range":
                    self.if_range = _after(self.if_range, value)
                elif name == b"if-match":
                    self.if_match = _after(self.if_match, value)
                elif name == b"if-unmodified-since":
                    self.if_unmodified = _after(self.if_unmodified, value)


def _after(before: bytes | None, value: bytes) -> bytes:
    value = value.strip(b" \t")
    return value if before is None else before + b"\n" + value


UNCONDITIONAL: Final = Conditions(b"")


class Selection:
    """
    The status to send, and the byte range [`start`, `end`) of the content.

    `content_range` is the Content-Range value for a 206 or 416, and b"" otherwise. `head_of_part`
    builds the matching response head.
    """

    __slots__ = ("content_range", "end", "start", "status")

    def __init__(self, status: int, start: int, end: int, content_range: bytes = b"") -> None:
        self.status = status
        self.start = start
        self.end = end
        self.content_range = content_range


def conditions_of(fields: RequestFields) -> Conditions:
    """Return a request's conditions, memoised on `fields`, which later requests may share."""
    if len(fields.conditions) == 0:
        return UNCONDITIONAL
    known = fields.memo_key
    if isinstance(known, Conditions):
        return known
    conditions = fields.memo_key = Conditions(fields.conditions)
    return conditions


def select(
    method: bytes, asked: Conditions, *, etag: bytes, modified: bytes, size: int, placed: int = 0
) -> Selection:
    """
    Evaluate preconditions and Range in the order of RFC 9110 13.2.2.

    Args:
        method: The request method. Range applies only to GET.
        asked: The request's conditions.
        etag: The representation's ETag, or b"".
        modified: Its Last-Modified, or b"".
        size: Its length in bytes.
        placed: The Unix time at which it appeared on this server. It may have an older
            Last-Modified and still be new to a client that last checked before this time.
    """
    status = _judge_conditions(asked, etag, modified, placed)
    if status != WHOLE:
        return Selection(status, 0, 0)
    # An empty representation has no ranges, so Range is ignored.
    if asked.range is not None and method == b"GET" and size:
        return _judge_range(asked.range, asked.if_range, etag, modified, size)
    return Selection(WHOLE, 0, size)


def head_of_part(whole: ResponseHead, chosen: Selection) -> ResponseHead:
    """Derive the head of a 206, 304, 412 or 416 from the head of the full response."""
    lines, length = whole.fields.kept, chosen.end - chosen.start
    if chosen.status == NOT_MODIFIED:
        lines, length = _OF_BODY.sub(b"", lines), -1
    elif chosen.content_range:
        lines += b"\r\nContent-Range: " + chosen.content_range
    text = b"%d %b" % (chosen.status, REASONS[chosen.status])
    return head_of(chosen.status, text, lines, length, dated=whole.fields.dated)


def is_of_another(asked: bytes, lines: bytes) -> bool:
    """
    Whether a backend ignored If-Range and sent a range of a different representation.

    `asked` holds the header lines of the request, and `lines` those of the 206.
    """
    conditions = field_values(asked, b"if-range")
    if len(conditions) != 1:
        return False
    date = read_date(conditions[0])
    if date is not None:
        changed = [read_date(value) for value in field_values(lines, b"last-modified")]
        return changed not in ([], [None], [date])
    tags = [_opaque(value) for value in field_values(lines, b"etag")]
    return tags not in ([], [_opaque(conditions[0])])


def wanting_all(lines: bytes) -> bytes:
    """Remove Range and If-Range from a request's header lines."""
    return _OF_PARTS.sub(b"", lines)


def read_date(value: bytes) -> int | None:
    """
    Parse an HTTP-date in any of its three formats into Unix time. Return None if it is invalid.

    Two-digit years map to 1970-2069, whereas RFC 9110 5.6.7 counts from the current date.
    """
    for form in _DATES:
        found = form.fullmatch(value)
        if found is not None:
            day, month, year, hour, minute, second = found.group(
                "day", "month", "year", "h", "m", "s"
            )
            return _seconds(
                int(year),
                _MONTHS.get(month.lower(), 0),
                int(day),
                int(hour),
                int(minute),
                int(second),
            )
    return None


def _seconds(year: int, month: int, day: int, hour: int, minute: int, second: int) -> int | None:
    if year < 100:
        year += 1900 if year >= 70 else 2000
    if not (month and 1 <= day <= 31 and hour < 24 and minute < 60 and second <= 60):
        return None
    # Days since 1970 in the Gregorian calendar, counted in years that begin with March.
    since = year - (month <= 2)
    of_year = (153 * ((month + 9) % 12) + 2) // 5 + day - 1
    days = since * 365 + since // 4 - since // 100 + since // 400 + of_year - 719468
    return ((days * 24 + hour) * 60 + minute) * 60 + second


def _judge_conditions(asked: Conditions, etag: bytes, modified: bytes, placed: int) -> int:
    """Return 200 if the request should be served normally, otherwise 304 or 412."""
    if asked.if_match is not None:
        if not _names(asked.if_match, etag, strong=True):
            return FAILED
    elif (since := _date_in(asked.if_unmodified)) is not None:
        changed = read_date(modified)
        if changed is not None and changed > since:
            return FAILED
    if asked.if_none_match is not None:
        return NOT_MODIFIED if _names(asked.if_none_match, etag, strong=False) else WHOLE
    since = _date_in(asked.if_modified)
    changed = read_date(modified) if since is not None else None
    if since is None or changed is None:
        return WHOLE
    # Some clients send the time of their last request instead of the Last-Modified value.
    return NOT_MODIFIED if since == changed or since > max(changed, placed) else WHOLE


def _judge_range(
    asked: bytes, condition: bytes | None, etag: bytes, modified: bytes, size: int
) -> Selection:
    """Select the first range, or the whole content if Range is invalid or If-Range fails."""
    whole = Selection(WHOLE, 0, size)
    found = _RANGE.fullmatch(asked)
    if found is None or not (condition is None or _is_of_this(condition, etag, modified)):
        return whole
    first, last, others = found.groups()
    if first:
        start, end = int(first), min(int(last) + 1, size) if last else size
        if last and int(last) < int(first):
            return whole  # An invalid range is ignored (RFC 9110 14.1.1).
    elif last:
        start, end = max(size - int(last), 0), size
    else:
        return whole
    if start >= size and others and others.strip(b" \t,"):
        return whole  # One of the other ranges may be satisfiable.
    if start >= size:
        return Selection(BEYOND, 0, 0, b"bytes */%d" % size)
    return Selection(PART, start, end, b"bytes %d-%d/%d" % (start, end - 1, size))


def _is_of_this(condition: bytes, etag: bytes, modified: bytes) -> bool:
    """Whether If-Range matches this representation exactly (RFC 9110 13.1.5)."""
    if b'"' in condition:
        return b"\n" not in condition and _names(condition, etag, strong=True)
    date = read_date(condition)
    return date is not None and date == read_date(modified)


def _names(tags: bytes, etag: bytes, *, strong: bool) -> bool:
    """Whether a list of entity tags is `*` or contains `etag` (RFC 9110 8.8.3.2)."""
    if tags == b"*":
        return True
    if len(etag) == 0 or (strong and _is_weak(etag)):
        return False
    if tags == etag:  # Fast path: browsers send back the tag that they received.
        return True
    ours = _opaque(etag)
    if ours in tags:
        for found in islice(_TAGS.finditer(tags), TAGS_MAX):
            tag = found[1]
            if tag and _opaque(tag) == ours and not (strong and _is_weak(tag)):
                return True
    return False


def _is_weak(tag: bytes) -> bool:
    return tag.startswith(b"W/") or tag.startswith(b"w/")  # noqa: PIE810  # faster when compiled


def _opaque(tag: bytes) -> bytes:
    return (tag[2:] if _is_weak(tag) else tag).strip(b'"')


def _date_in(value: bytes | None) -> int | None:
    return None if value is None else read_date(value)
