"""The requests that `lb compare` reads from logs and lists."""

import pytest

from lb.compare.requests import Request, most_varied, parse_list_line, parse_log_line

START = "203.0.113.7 - - [03/Feb/2026:23:30:05 +0000] "


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (START + '"GET /a?b=1 HTTP/1.1" 200 5', ("GET", "", "/a?b=1")),
        (START + '"HEAD //a/../b HTTP/2.0" 200 5 "-" "curl"\r\n', ("HEAD", "", "//a/../b")),
        (START + '"POST /a HTTP/1.1" 200 5 "-" "GET /b HTTP/1.1"', ("POST", "", "/a")),
        (START + r'"GET /caf\xc3\xa9\x0D\"x HTTP/1.1" 200 5', ("GET", "", '/caf%C3%A9%0D"x')),
        (START + '"GET https://me:pw@Shop.example/a HTTP/2.0" 200 5', ("GET", "shop.example", "/a")),
        (START + '"GET /a?api_key=1&page=2&code=*** HTTP/1.1" 200 5', ("GET", "", "/a?page=2")),
        ("shop.example:443 " + START + '"GET /a HTTP/1.1" 200 5', ("GET", "shop.example", "/a")),
        ('203.0.113.7 "GET /cart" 200 12.400 curl', ("GET", "", "/cart")),
        (
            r'lb: {"method":"GET","host":"shop.example","path":"/\\xC3\\xA9","query":"p=2","tries":[{}]}',
            ("GET", "shop.example", "/%C3%A9?p=2"),
        ),
        ('{"method":"GET","host":"a.example","path":"/","query":"***"}', ("GET", "a.example", "/")),
        ('{"http":{"status":200,"request":"GET /cart"}}', ("GET", "", "/cart")),
        ('{"method":"GET","host":"a\\r\\nb","path":"/"}', None),
        ('{"method":"TCP","host":"","path":""}', None),
        (START + r'"\x16\x03\x01" 400 0', None),
    ],
)
def test_log_lines(line: str, expected: tuple[str, str, str] | None) -> None:
    assert parse_log_line(line) == expected


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (" /a b/é#part\r\n", ("GET", "", "/a%20b/%C3%A9")),
        ("HEAD https://bücher.example:8443?x", ("HEAD", "xn--bcher-kva.example:8443", "/?x")),
        ("http://[::1]:80/?token=1", ("GET", "[::1]", "/")),
        ("# a comment", None),
    ],
)
def test_list_lines(line: str, expected: tuple[str, str, str] | None) -> None:
    assert parse_list_line(line) == expected


@pytest.mark.parametrize("line", ["POST /a", "shop.example/a", "ftp://shop.example/", "http://a b/"])
def test_invalid_list_lines(line: str) -> None:
    with pytest.raises(ValueError, match=r"neither|not a host"):
        parse_list_line(line)


def test_a_busy_page_does_not_crowd_out_the_others() -> None:
    targets = ["/s?1", "/s?2", "/img/1", "/img/2", "/img/3", "/admin/"]

    chosen = most_varied([Request("GET", "a", each) for each in targets], 4)

    assert [each.target for each in chosen] == ["/s?1", "/img/1", "/admin/", "/img/2"]
