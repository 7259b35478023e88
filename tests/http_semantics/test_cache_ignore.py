"""Removal of ignored cookies and query parameters."""

import pytest

from lb.http.caching.cache_ignore import PARAMETERS_MAX, CookieAndQueryFilter
from lb.http.header_lists import COOKIES_MAX

NAMES = CookieAndQueryFilter(["utm_*", "id"])


@pytest.mark.parametrize(
    ("target", "expected"),
    [
        (b"/?", b"/?"),
        (b"/?a&&b=", b"/?a&&b="),
        (b"/?id", b"/"),
        (b"/utm_a?b=2&utm_a=1&a=utm_b&id=3&idx=4", b"/utm_a?b=2&a=utm_b&idx=4"),
        (b"/?ID=1&utm%5Fa=2", b"/?ID=1&utm%5Fa=2"),
        (b"/?" + b"id=1&" * PARAMETERS_MAX + b"id=2&a=3", b"/?id=2&a=3"),
    ],
)
def test_remove_parameters(target: bytes, expected: bytes) -> None:
    assert NAMES.remove_query_params(target) == expected


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        (b"\r\nX-Cookie: id=1\r\ncookie:a=1;b", b"\r\nX-Cookie: id=1\r\ncookie:a=1;b"),
        (b"\r\nA: 1\r\nCOOKIE: id =1;\tutm_a=2;\r\nB: 2\r\n", b"\r\nA: 1\r\nB: 2\r\n"),
        (b"\r\nCookie: a=1; id=1\r\nB: 2\r\nCookie: b=id", b"\r\nCookie: a=1; b=id\r\nB: 2"),
        (b"\r\nCookie: " + b"id=1;" * COOKIES_MAX + b"id=2; a=3", b"\r\nCookie: id=2; a=3"),
    ],
)
def test_remove_cookies(lines: bytes, expected: bytes) -> None:
    assert NAMES.remove_cookies(lines) == expected
