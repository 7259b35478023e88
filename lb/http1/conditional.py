"""
What a client's conditions and its range make of an answer that we have ourselves.

For a GET or HEAD whose answer is known: a file, or one that was kept (RFC 9110 13 and 14).
Of several ranges the first is answered, as RFC 9110 15.3.7 allows: `multipart/byteranges` is a way
to make small requests cost much. Who asks for several, as zsync and zchunk do, asks again for the
others. Given the whole instead, zsync fails.

Not here: conditions on an answer that a backend is to give; those are the backend's to judge. But
many do not know If-Range, so what comes of it is looked at.
"""

from __future__ import annotations

import re
from itertools import islice
from typing import Final

from lb.http1.head import RequestFields, ResponseHead, field_values, head_of
from lb.http1.replies import REASONS

WHOLE: Final = 200
PART: Final = 206
NOT_MODIFIED: Final = 304
FAILED: Final = 412
BEYOND: Final = 416
TAGS_MAX: Final = 100  # that are looked at of what a client has already

# What stands without quotes is no tag, and is sent back so by clients that were given it so.
_TAGS: Final = re.compile(rb'[\s,]*+((?:[Ww]/)?"[^"]*+"|[^\s,]+|\Z)')
_RANGE: Final = re.compile(
    rb"bytes=[ \t,]*+([0-9]{0,99})-([0-9]{0,99})[ \t]*+(?:,([0-9 \t,-]*+))?", re.IGNORECASE
)
_OF_PARTS: Final = re.compile(rb"\r\n(?:if-)?range:[^\r]*", re.IGNORECASE)
# Fields that say what the body is like, which a 304 has none of (RFC 9110 15.4.5).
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
    What a request says of the answer that its client has, and which part it wants.

    Each is a field's value, None without; those of several fields of a name are parted by LF.
    """

    __slots__ = ("if_match", "if_modified", "if_none_match", "if_range", "if_unmodified", "range")

    def __init__(self, lines: bytes) -> None:
        """Read them from among lines, each led by CRLF."""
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
    What of an answer goes out: its octets from `start` up to `end`, with this status.

    `content_range` is the value that Content-Range has in a 206 and a 416, b"" in others. What is
    said of it is in `head_of_part`.
    """

    __slots__ = ("content_range", "end", "start", "status")

    def __init__(self, status: int, start: int, end: int, content_range: bytes = b"") -> None:
        self.status = status
        self.start = start
        self.end = end
        self.content_range = content_range


def conditions_of(fields: RequestFields) -> Conditions:
    """Read a request's conditions, once: the fields of a connection's next one may be the same."""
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
    Judge a request's conditions and its range, in the order of RFC 9110 13.2.2.

    `etag` and `modified` are the values of the answer's ETag and Last-Modified, b"" where it has
    none; `size` is its body's. What was `placed` here, in seconds since 1970, may be older, and
    still news to who asked before.
    """
    status = _judge_conditions(asked, etag, modified, placed)
    if status != WHOLE:
        return Selection(status, 0, 0)
    # An empty body has no part; whoever asks for one gets it whole.
    if asked.range is not None and method == b"GET" and size:
        return _judge_range(asked.range, asked.if_range, etag, modified, size)
    return Selection(WHOLE, 0, size)


def head_of_part(whole: ResponseHead, chosen: Selection) -> ResponseHead:
    """Return the head that goes with what is left of an answer, by that of the whole."""
    lines, length = whole.fields.kept, chosen.end - chosen.start
    if chosen.status == NOT_MODIFIED:
        lines, length = _OF_BODY.sub(b"", lines), -1
    elif chosen.content_range:
        lines += b"\r\nContent-Range: " + chosen.content_range
    text = b"%d %b" % (chosen.status, REASONS[chosen.status])
    return head_of(chosen.status, text, lines, length, dated=whole.fields.dated)


def is_of_another(asked: bytes, lines: bytes) -> bool:
    """
    Whether a part is none of the answer that its client has the beginning of.

    `asked` is the request's fields, `lines` those of the 206.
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
    """Return a request's fields without what asks for a part."""
    return _OF_PARTS.sub(b"", lines)


def read_date(value: bytes) -> int | None:
    """
    Return the seconds since 1970 of a date in one of HTTP's three forms; None for others.

    Two digits of a year are those of 1970 to 2069 (RFC 9110 5.6.7 counts from today).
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
    """Return 200 where they let the answer through, else 304 or 412."""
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
    # Some tools say when they asked last, not the date that they were told.
    return NOT_MODIFIED if since == changed or since > max(changed, placed) else WHOLE


def _judge_range(
    asked: bytes, condition: bytes | None, etag: bytes, modified: bytes, size: int
) -> Selection:
    """Return the first part that is asked for; the whole if that is none, or of an older answer."""
    whole = Selection(WHOLE, 0, size)
    found = _RANGE.fullmatch(asked)
    if found is None or not (condition is None or _is_of_this(condition, etag, modified)):
        return whole
    first, last, others = found.groups()
    if first:
        start, end = int(first), min(int(last) + 1, size) if last else size
        if last and int(last) < int(first):
            return whole  # Nobody's range: as if it were not there (RFC 9110 14.1.1).
    elif last:
        start, end = max(size - int(last), 0), size
    else:
        return whole
    if start >= size and others and others.strip(b" \t,"):
        return whole  # One of them may be there.
    if start >= size:
        return Selection(BEYOND, 0, 0, b"bytes */%d" % size)
    return Selection(PART, start, end, b"bytes %d-%d/%d" % (start, end - 1, size))


def _is_of_this(condition: bytes, etag: bytes, modified: bytes) -> bool:
    """Whether what a client has a part of, by its If-Range, is this answer to the octet."""
    if b'"' in condition:
        return b"\n" not in condition and _names(condition, etag, strong=True)
    date = read_date(condition)
    return date is not None and date == read_date(modified)


def _names(tags: bytes, etag: bytes, *, strong: bool) -> bool:
    """Whether a list of tags has this one, or is `*` (RFC 9110 8.8.3.2)."""
    if tags == b"*":
        return True
    if len(etag) == 0 or (strong and _is_weak(etag)):
        return False
    if tags == etag:  # As browsers ask: by the tag that they were given.
        return True
    ours = _opaque(etag)
    if ours in tags:
        for found in islice(_TAGS.finditer(tags), TAGS_MAX):
            tag = found[1]
            if tag and _opaque(tag) == ours and not (strong and _is_weak(tag)):
                return True
    return False


def _is_weak(tag: bytes) -> bool:
    return tag.startswith(b"W/") or tag.startswith(b"w/")  # noqa: PIE810 - compiled, it is quicker


def _opaque(tag: bytes) -> bytes:
    return (tag[2:] if _is_weak(tag) else tag).strip(b'"')


def _date_in(value: bytes | None) -> int | None:
    return None if value is None else read_date(value)
