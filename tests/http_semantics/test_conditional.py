"""Conditional and range requests for responses that the proxy serves: RFC 9110, 13 and 14."""

from datetime import UTC, datetime
from email.utils import formatdate

import pytest

from lb.http.conditional import (
    ConditionalHeaders,
    StatusAndRange,
    parse_http_date,
    partial_or_conditional_head,
)
from lb.http.conditional import evaluate_conditions as select
from lb.http.message import build_response_head

CHANGED = b"Thu, 24 Dec 2026 10:00:00 GMT"
BEFORE = "Thu, 24 Dec 2026 09:59:59 GMT"
AFTER = "Thu, 24 Dec 2026 10:00:01 GMT"


def evaluate_conditions(
    *fields: str, method: bytes = b"GET", etag: bytes = b'"v1"', size: int = 10
) -> StatusAndRange:
    block = "".join(f"\r\n{field}" for field in ("Host: a", *fields)).encode() + b"\r\n"
    return select(method, ConditionalHeaders(block), etag=etag, modified=CHANGED, size=size)


def as_tuple(chosen: StatusAndRange) -> tuple[int, int, int, bytes]:
    return chosen.status, chosen.start, chosen.end, chosen.content_range


@pytest.mark.parametrize(
    ("fields", "status"),
    [
        ([], 200),
        (["If-None-Match: \"v1\""], 304),
        (["if-none-match: \"v0\", W/\"v1\""], 304),
        (["If-None-Match: \"v0\"", "If-None-Match: \"v1\""], 304),
        (["If-None-Match: *"], 304),
        (["If-None-Match: v1"], 304),  # Some clients drop the quotes.
        (["If-None-Match: \"v0,v1\""], 200),  # An ETag may contain a comma.
        (["If-None-Match: \"*\""], 200),
        ([f"If-Modified-Since: {AFTER}"], 304),
        ([f"If-Modified-Since: {CHANGED.decode()}"], 304),
        ([f"If-Modified-Since: {BEFORE}"], 200),
        (["If-Modified-Since: yesterday"], 200),
        # The ETag takes precedence.
        ([f"If-Modified-Since: {AFTER}", "If-None-Match: \"v0\""], 200),
        (["If-Match: \"v1\""], 200),
        (["If-Match: *"], 200),
        (["If-Match: \"v0\""], 412),
        (["If-Match: W/\"v1\""], 412),  # If-Match uses strong comparison.
        (["If-Match: \"v1\"", "If-None-Match: \"v1\""], 304),
        ([f"If-Unmodified-Since: {CHANGED.decode()}"], 200),
        ([f"If-Unmodified-Since: {BEFORE}"], 412),
        (["If-Unmodified-Since: never"], 200),
        ([f"If-Unmodified-Since: {BEFORE}", "If-Match: \"v1\""], 200),
        (["If-None-Match: \"v1\"", "Range: bytes=0-1"], 304),
        (["If-Match: \"v0\"", "Range: bytes=99-"], 412),
    ],
)  # fmt: skip
def test_preconditions_determine_the_status(fields: list[str], status: int) -> None:
    assert evaluate_conditions(*fields).status == status
    assert evaluate_conditions(*fields, method=b"HEAD").status == status


def test_file_placed_after_its_modification_time_counts_as_modified() -> None:
    def status_for_stored(value: bytes, placed: str) -> int:
        block, at = b"\r\nIf-Modified-Since: " + value + b"\r\n", parse_http_date(placed.encode())
        assert at is not None
        conditions = ConditionalHeaders(block)
        return select(b"GET", conditions, etag=b"", modified=CHANGED, size=1, deployed_at=at).status

    assert status_for_stored(AFTER.encode(), AFTER) == 200
    assert status_for_stored(AFTER.encode(), BEFORE) == 304
    assert status_for_stored(CHANGED, AFTER) == 304, "the date that the client received"


def test_response_without_validators_is_never_304() -> None:
    block = f'\r\nIf-None-Match: ""\r\nIf-Modified-Since: {AFTER}\r\n'.encode()
    conditions = ConditionalHeaders(block)

    assert select(b"GET", conditions, etag=b"", modified=b"", size=1).status == 200


@pytest.mark.parametrize(
    ("asked", "response"),
    [
        ("bytes=0-3", (206, 0, 4, b"bytes 0-3/10")),
        ("Bytes=4-", (206, 4, 10, b"bytes 4-9/10")),
        ("bytes=4-99", (206, 4, 10, b"bytes 4-9/10")),
        ("bytes=-3", (206, 7, 10, b"bytes 7-9/10")),
        ("bytes=-99", (206, 0, 10, b"bytes 0-9/10")),
        ("bytes=0-0,", (206, 0, 1, b"bytes 0-0/10")),
        ("bytes=10-", (416, 0, 0, b"bytes */10")),
        ("bytes=-0", (416, 0, 0, b"bytes */10")),
        ("bytes=3-1", (200, 0, 10, b"")),
        ("bytes=-", (200, 0, 10, b"")),
        ("bytes=2-3,6-7, 9-", (206, 2, 4, b"bytes 2-3/10")),
        ("bytes=0-1 4-5", (200, 0, 10, b"")),
        ("bytes=10-,4-5", (200, 0, 10, b"")),
        ("bytes=10- , ", (416, 0, 0, b"bytes */10")),
        ("lines=0-1", (200, 0, 10, b"")),
        (f"bytes={'9' * 5000}-", (200, 0, 10, b"")),
    ],
)
def test_byte_ranges_are_selected(asked: str, response: tuple[int, int, int, bytes]) -> None:
    assert as_tuple(evaluate_conditions(f"Range: {asked}")) == response
    assert evaluate_conditions(f"Range: {asked}", method=b"HEAD").status == 200


@pytest.mark.parametrize(
    "fields",
    [
        ["Range: bytes=0-1", "Range: bytes=0-1"],
        ["Range: bytes=0-1", 'If-Range: "v1"', 'If-Range: "v1"'],
        [f"If-Modified-Since: {AFTER}", f"If-Modified-Since: {AFTER}"],
        ["Ranges: bytes=0-1", 'X-If-None-Match: "v1"', 'Referer: If-None-Match: "v1"'],
    ],
)
def test_repeated_or_lookalike_headers_are_ignored(fields: list[str]) -> None:
    assert as_tuple(evaluate_conditions(*fields)) == (200, 0, 10, b"")


def test_range_on_an_empty_response_is_ignored() -> None:
    assert as_tuple(evaluate_conditions("Range: bytes=0-", size=0)) == (200, 0, 0, b"")


@pytest.mark.parametrize(
    ("condition", "etag", "status"),
    [
        ('"v1"', b'"v1"', 206),
        ('"v0"', b'"v1"', 200),
        ('W/"v1"', b'W/"v1"', 200),  # With a weak ETag the bytes may differ.
        (CHANGED.decode(), b'"v1"', 206),
        (AFTER, b'"v1"', 200),  # The date must match exactly.
        ("v1", b'"v1"', 200),
    ],
)
def test_if_range_requires_an_exact_validator_match(condition: str, etag: bytes, status: int) -> None:
    assert evaluate_conditions("Range: bytes=0-1", f"If-Range: {condition}", etag=etag).status == status


def test_304_omits_body_headers() -> None:
    fields = (
        b"\r\nContent-Type: text/css\r\nETag: 1\r\ncontent-encoding: br\r\nContent-Location: /a"
        b"\r\nContent-Security-Policy: x\r\nVary: Accept"
    )

    whole = build_response_head(200, b"200 OK", fields, 10, has_date=False)
    head = partial_or_conditional_head(whole, StatusAndRange(304, 0, 0))

    assert (head.status, head.text, head.fields.length) == (304, b"304 Not Modified", -1)
    assert head.fields.forwarded == (
        b"\r\nETag: 1\r\nContent-Location: /a\r\nContent-Security-Policy: x\r\nVary: Accept"
    )


@pytest.mark.parametrize(
    ("text", "date"),
    [
        ("Sun, 06 Nov 1994 08:49:37 GMT", (1994, 11, 6, 8, 49, 37)),
        ("SUN, 06 NOV 1994 08:49:37 gmt", (1994, 11, 6, 8, 49, 37)),
        ("Sunday, 06-Nov-94 08:49:37 GMT", (1994, 11, 6, 8, 49, 37)),
        ("Sun Nov  6 08:49:37 1994", (1994, 11, 6, 8, 49, 37)),
        ("Tue, 29 Feb 2000 00:00:00 GMT", (2000, 2, 29, 0, 0, 0)),
        ("Thursday, 18-Aug-50 02:01:18 GMT", (2050, 8, 18, 2, 1, 18)),
        ("Sun, 06 Nov 1994 08:49:37 UTC", None),
        ("Sun 06 Nov 1994 08:49:37 GMT", None),
        ("Sun, 06 Nov 1994 8:49:37 GMT", None),
        ("Sun, 06 Abc 1994 08:49:37 GMT", None),
        ("Sun, 06 Nov 1994 24:49:37 GMT", None),
        ("0", None),
        ("", None),
    ],
)
def test_http_dates_are_parsed(text: str, date: tuple[int, int, int, int, int, int] | None) -> None:
    expected = int(datetime(*date, tzinfo=UTC).timestamp()) if date else None

    assert parse_http_date(text.encode()) == expected


def test_formatted_date_round_trips() -> None:
    for seconds in range(0, 4_000_000_000, 12_345_678):
        assert parse_http_date(formatdate(seconds, usegmt=True).encode()) == seconds
