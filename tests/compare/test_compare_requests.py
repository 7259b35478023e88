"""The requests that `lb compare` reads from logs and lists."""

import pytest

from lb.compare.logs import choose, parse_log_line
from lb.compare.requests import Request
from lb.compare.url_lists import UrlListError, parse_url_list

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
        *(
            (f'{first} {START}"GET /a HTTP/1.1" 200 5', ("GET", "", "/a"))
            for first in ("-", "unknown", "198.51.100.4", "198.51.100.4, 198.51.100.5", "2001:db8::1")
        ),
        ('{"host":"203.0.113.7","method":"GET","uri":"/a?b"}', ("GET", "", "/a?b")),
        (
            '{"request":{"method":"GET","host":"a.example","uri":"/a?b","tls":{"server_name":"b.example"}}}',
            ("GET", "a.example", "/a?b"),
        ),
        (
            '{"RequestHost":"a.example","RequestMethod":"POST","RequestPath":"/a?b","request_Method":"GET"}',
            ("POST", "a.example", "/a?b"),
        ),
        (
            '{"request_method":"GET","uri":"/index.php","request_uri":"/a?b","args":"b","http_host":"a.example"}',
            ("GET", "a.example", "/a?b"),
        ),
        ('{"method":"GET","uri":"/index.php","request":"GET /a HTTP/1.1"}', ("GET", "", "/a")),
        ('{"request_method":"GET","uri":"/a","args":"b=1","server_name":"_"}', ("GET", "", "/a?b=1")),
        ('{"method":"GET","uri":"/a","args":"-","agent":"GET /b"}', ("GET", "", "/a")),
        ('{"uri":"/a"}', None),
        ('{"method":"GET","host":"a\\r\\nb","path":"/"}', None),
        ('{"method":"TCP","host":"","path":""}', None),
        (START + r'"\x16\x03\x01" 400 0', None),
    ],
)
def test_log_lines(line: str, expected: tuple[str, str, str] | None) -> None:
    entry = parse_log_line(line)

    assert (entry and entry.request) == (expected and Request(*expected))


@pytest.mark.parametrize(
    ("line", "has_failed"),
    [
        (START + '"GET /a HTTP/1.1" 404 5', True),
        (START + '"GET /a HTTP/1.1" 304 404', False),
        ('{"method":"GET","uri":"/a","status":403}', True),
        ('{"request":"GET /a HTTP/1.1","status":"404"}', True),
        ('{"request":"GET /a HTTP/1.1","bytes":"404"}', False),
        ('{"RequestMethod":"GET","RequestPath":"/a","DownstreamStatus":502}', True),
    ],
)
def test_logged_status(line, has_failed):
    assert parse_log_line(line).has_failed == has_failed


def listed(text):
    return [request for _, request in parse_url_list(text.splitlines(keepends=True)) if request]


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (" /é#part\r\n", ("GET", "", "/%C3%A9")),
        ("HEAD https://bücher.example:8443?x", ("HEAD", "xn--bcher-kva.example:8443", "/?x")),
        ("# a comment\nhttp://[::1]:80/?token=1", ("GET", "[::1]", "/")),
        ('"/a,b;c"', ("GET", "", "/a,b;c")),
        ("/a b\t12", ("GET", "", "/a%20b")),
    ],
)
def test_list_lines(line, expected):
    assert listed(line) == [Request(*expected)]


@pytest.mark.parametrize(
    "text",
    [
        "URL\n/\n\n/a\n",
        "/\t200\n/a\n",
        "/  # first, and best\n/a # second, then\n",
        "/;\r\n/a;\r\n",
        "Address,Status\n/,200\n,\n/a,200\n,400\n",
        "Pages\n\nViews;Page;Share\n12;/;0,5\n7;/a;0,3\n",
        '"/","Home, sweet"\n"/a","Two\nlines"\n',
        "url,title\n/,a\tb\n/a,c\n",
        "url, status\n/, 200\n/a, 200\n",
    ],
)
def test_columns_and_notes_are_not_part_of_the_url(text):
    assert [each.target for each in listed(text)] == ["/", "/a"]


def test_a_few_commas_are_part_of_their_urls():
    assert [each.target for each in listed("/\n/a\n/map/1,2\n")] == ["/", "/a", "/map/1,2"]


@pytest.mark.parametrize(
    ("text", "line", "problem"),
    [
        ("/\nPOST /a", 2, "neither"),
        ("/\n\nshop.example/a", 3, "neither"),
        ("/\nftp://shop.example/", 2, "neither"),
        ("http://a%b/", 1, "not a host"),
        ("/\n/a 200 OK", 2, "space"),
        ("# pages\n/,200\n/a,200", 2, "commas"),
        ("/\n/a;x\n/b;y", 2, "semicolons"),
        ('/\n"/a\n/b', 3, "malformed"),
    ],
)
def test_invalid_or_ambiguous_lists(text, line, problem):
    with pytest.raises(UrlListError, match=problem) as raised:
        listed(text)
    assert raised.value.line == line


def requests(*targets):
    return [Request("GET", "a", each) for each in targets]


def test_a_busy_page_does_not_crowd_out_the_others() -> None:
    served = requests("/s?1", "/s?2", "/img/1", "/img/2", "/img/3", "/admin/")

    assert choose(served, [], 4) == requests("/s?1", "/img/1", "/admin/", "/img/2")


def test_scanners_do_not_crowd_out_the_pages():
    served, failed = (requests(*(f"/{kind}{each}/" for each in range(20))) for kind in ("page", "scan"))

    assert choose(served, failed, 10) == served[:8] + failed[:2]
    assert choose(served[:3], failed, 10) == served[:3] + failed[:7]
