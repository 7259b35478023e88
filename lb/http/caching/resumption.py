"""
Decides whether a backend can continue a response that has started, without mixing two versions.

Parts of responses may be combined only if they share a strong validator (RFC 9110 15.3.7.3).
`lines` are the forwarded header lines of a message, each preceded by CRLF.
"""

import re
from typing import Final

from lb.http.caching.cache_policy import strip_conditionals, strip_if_match
from lb.http.conditional import OK, PARTIAL_CONTENT, parse_http_date, strip_range_headers
from lb.http.message import header_values

# Last-Modified is strong only if it is this much older than Date, because the two clocks may differ.
STRONG_DATE_S_MIN: Final = 60

_STRONG_ETAG: Final = re.compile(rb'"[^"]*"')
_ACCEPT_ENCODING_LINE: Final = re.compile(rb"\r\naccept-encoding:[^\r]*", re.I)
_CONTENT_RANGE: Final = re.compile(rb"bytes (\d{1,18})-(\d{1,18})/(\d{1,18})", re.I)


def strong_validator(lines: bytes) -> bytes:
    """Return the value for If-Range that identifies a response's bytes, or b"" if none does."""
    etags = header_values(lines, b"etag")
    if etags:
        return etags[0] if len(etags) == 1 and _STRONG_ETAG.fullmatch(etags[0]) else b""
    modified = b", ".join(header_values(lines, b"last-modified"))
    changed, sent = parse_http_date(modified), parse_http_date(b", ".join(header_values(lines, b"date")))
    if changed is None or sent is None:
        return b""
    return modified if sent - changed >= STRONG_DATE_S_MIN else b""


def offers_ranges(lines: bytes) -> bool:
    """Whether a response says that its backend supports byte ranges (RFC 9110 14.3)."""
    return b"bytes" in [value.lower() for value in header_values(lines, b"accept-ranges")]


def request_lines_for_whole_body(lines: bytes) -> bytes:
    """Return a request's header lines without its range, and without the conditions that the cache knows."""
    return strip_range_headers(strip_if_match(strip_conditionals(lines)))


def request_lines_for_rest(lines: bytes, first_lines: bytes, start: int, end: int) -> bytes:
    """
    Return a request's header lines, changed to ask for bytes `start` to `end` (exclusive) of a response.

    `first_lines` are the header lines of that response, which has a `strong_validator`.
    """
    # Many servers send Vary only when they compress, so any client may share a response without an encoding.
    # An encoded response is shared only by requests with the same Accept-Encoding.
    if not header_values(first_lines, b"content-encoding"):
        lines = _ACCEPT_ENCODING_LINE.sub(b"", lines)
    wanted = b"\r\nRange: bytes=%d-%d\r\nIf-Range: %b" % (start, end - 1, strong_validator(first_lines))
    return request_lines_for_whole_body(lines) + wanted


def offset_in_version(status: int, lines: bytes, length: int, first_lines: bytes, total: int) -> int:
    """
    Return the offset at which a response's body starts in an earlier one, or -1 if it may be another version.

    Args:
        status: The status code of the new response. A backend without ranges answers 200.
        lines: The header lines of the new response.
        length: Its Content-Length, or -1.
        first_lines: The header lines of the earlier response, which has a `strong_validator`.
        total: The length of the earlier response's whole body.
    """
    name = b"etag" if header_values(first_lines, b"etag") else b"last-modified"
    if header_values(lines, name) != header_values(first_lines, name):
        return -1
    # Some servers give all encodings one ETag. A 206 may omit the header (RFC 9110 15.3.7).
    if header_values(lines, b"content-encoding") not in ([], header_values(first_lines, b"content-encoding")):
        return -1
    if status == OK:
        return 0 if length == total else -1
    found = _CONTENT_RANGE.fullmatch(b", ".join(header_values(lines, b"content-range")))
    if status != PARTIAL_CONTENT or found is None or int(found[3]) != total:
        return -1
    first, last = int(found[1]), int(found[2])
    return first if first <= last < total and length in (-1, last + 1 - first) else -1
