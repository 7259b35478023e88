"""A response is continued only with bytes of the same version."""

import pytest

from lb.http.caching.resumption import offset_in_version, request_lines_for_rest, strong_validator

DATE = "Date: Mon, 01 Jan 2024 12:00:00 GMT"
OLD = "Mon, 01 Jan 2024 11:59:00 GMT"
RECENT = "Mon, 01 Jan 2024 11:59:01 GMT"
ETAG = 'ETag: "1"'
REST = "Content-Range: bytes 4-9/10"


def lines(*fields: str) -> bytes:
    return "".join(f"\r\n{each}" for each in fields).encode()


@pytest.mark.parametrize(
    ("fields", "validator"),
    [
        ([ETAG], '"1"'),
        ([f"Last-Modified: {OLD}", DATE], OLD),
        ([f"Last-Modified: {RECENT}", DATE], ""),
        (['ETag: W/"1"', f"Last-Modified: {OLD}", DATE], ""),
        (["ETag: 1"], ""),
        ([ETAG, 'ETag: "2"'], ""),
        ([DATE], ""),
    ],
)
def test_only_a_strong_validator_identifies_a_version(fields: list[str], validator: str) -> None:
    assert strong_validator(lines(*fields)) == validator.encode()


@pytest.mark.parametrize(
    ("status", "fields", "length", "offset"),
    [
        (206, [ETAG, REST], 6, 4),
        (206, [ETAG, REST], -1, 4),
        (200, [ETAG], 10, 0),
        (200, [ETAG], 11, -1),
        (200, [ETAG], -1, -1),
        (206, [REST], 6, -1),
        (206, ['ETag: "2"', REST], 6, -1),
        (206, ['ETag: W/"1"', REST], 6, -1),
        (206, [ETAG, REST], 7, -1),
        (206, [ETAG, REST, REST], 6, -1),
        (206, [ETAG, "Content-Range: bytes 4-9/11"], 6, -1),
        (206, [ETAG, REST, "Content-Encoding: gzip"], 6, -1),
        (404, [ETAG, REST], 6, -1),
    ],
)
def test_offset_is_known_only_for_the_same_version(
    status: int, fields: list[str], length: int, offset: int
) -> None:
    assert offset_in_version(status, lines(*fields), length, lines(ETAG), 10) == offset


@pytest.mark.parametrize(("modified", "offset"), [(OLD, 4), (RECENT, -1)])
def test_date_identifies_a_version_without_an_etag(modified: str, offset: int) -> None:
    first = lines(f"Last-Modified: {OLD}", DATE)
    assert offset_in_version(206, lines(f"Last-Modified: {modified}", REST), 6, first, 10) == offset


def test_request_for_the_rest_replaces_the_conditions_of_the_client() -> None:
    sent = lines("Range: bytes=0-", 'If-Range: "0"', "If-Match: *", 'If-None-Match: "0"', "Cookie: a=1")
    expected = lines("Cookie: a=1", "Range: bytes=4-9", 'If-Range: "1"')
    assert request_lines_for_rest(sent, lines(ETAG), 4, 10) == expected


@pytest.mark.parametrize("encoding", [(), ("Content-Encoding: gzip",)])
def test_request_for_the_rest_accepts_an_encoding_only_if_the_start_had_one(
    encoding: tuple[str, ...],
) -> None:
    rest = request_lines_for_rest(lines("accept-encoding: gzip"), lines(ETAG, *encoding), 4, 10)
    assert (b"gzip" in rest) is bool(encoding)
