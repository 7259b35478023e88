"""Routing checks all readings of a request, also if it is so plain that its work is not counted."""

from dataclasses import replace
from urllib.parse import urlsplit

import pytest

from http_semantics.access.routes import (
    HOST,
    LIMIT,
    LOGIN,
    WEB,
    deny,
    php,
    proxy,
    remote,
    respond,
    static,
)
from http_semantics.test_ambiguity import is_normalised, readings
from http_semantics.test_loose_paths import REJECTED, selected
from lb.errors import ClientError
from lb.http.access.ambiguity import _PLAIN_HEAD_BYTES_MAX, route_request
from lb.http.message import RequestFields, RequestHead
from lb.http.paths import normalise_path
from lb.http.routes.routing import Router
from lb.http.routes.value_patterns import HeaderCookieQueryLookup
from lb.http.work_budget import SHORT_PATH_CHARS_MAX
from lb.model import Files, Route

OPEN = proxy(name="open")


def work(routes: list[Route], target: str, host: str = HOST) -> int:
    head = RequestHead(b"", b"GET", target.encode(), 1, RequestFields(b"\r\n"))
    head.normalised = "%" not in target
    values, path = HeaderCookieQueryLookup(b"\r\n", head.target), normalise_path(urlsplit(target).path)
    route_request(Router(routes, [WEB], ()), "web", host, path, "GET", values, head)
    return head.work_budget().spent


@pytest.mark.parametrize(
    ("plain", "counted"),
    [
        ("/a.css", "/a.b/c"),
        ("/a", "/a."),
        ("/a", "http://shop.test/%61"),
        ("/a", "/a%2Fb"),
        ("/".ljust(SHORT_PATH_CHARS_MAX, "a"), "/".ljust(SHORT_PATH_CHARS_MAX + 1, "a")),
        ("/?".ljust(_PLAIN_HEAD_BYTES_MAX - 2, "a"), "/?".ljust(_PLAIN_HEAD_BYTES_MAX - 1, "a")),
    ],
    ids=lambda target: target[:8],
)
def test_the_work_of_all_but_a_plain_request_is_counted(plain: str, counted: str) -> None:
    routes = [OPEN, deny("/b/")]

    assert work(routes, plain) == 0 < work(routes, counted)


def test_a_request_pays_for_the_segments_that_normalising_removes() -> None:
    assert work([OPEN], "/%61/.." * 50 + "/%62") > work([OPEN], "/%62")


@pytest.mark.parametrize(
    ("guard", "target", "host"),
    [
        (proxy(None, LOGIN, hosts=("b",)), "/", "a,b"),
        (proxy(None, LOGIN, query=(("do", "x"),)), "/?DO=x", HOST),
    ],
)
def test_a_plain_path_does_not_hide_an_ambiguous_host_or_value(guard: Route, target: str, host: str) -> None:
    with pytest.raises(ClientError, match="ambiguous"):
        work([OPEN, guard], target, host)


@pytest.mark.parametrize(
    ("routes", "target", "expected"),
    [
        ([static(), static("/a/", mount="/www")], "/a%2Fb", REJECTED),
        ([remote(), remote("/a/", mount="/srv")], "/a%2Fb", REJECTED),
        ([respond(None, 200), respond("/a/", 204)], "/a%2Fb", REJECTED),
        ([proxy("/a/")], "/a%2Fb", ""),
        ([proxy(None, LIMIT), proxy("~^/a%20$", upstream="other")], "/a%20;b", REJECTED),
        ([OPEN, proxy("/index.php/a/b/", LOGIN, name="staff")], "/a/b", "staff"),
        ([OPEN, proxy("/index.php/a/b/", LOGIN, name="staff")], "/a/b%2Fc", "staff"),
        ([OPEN, proxy("/d/index.php/a/", LOGIN, name="staff")], "/d/a", "staff"),
        ([OPEN, proxy("/d/index.php/a/", LOGIN)], "/e/a", "open"),
        ([OPEN, proxy("/index.php/a/", LOGIN), deny("~^/index.php/")], "/b", "open"),
        ([OPEN, proxy("/a/", LOGIN, name="staff")], "/index.php/a", "staff"),
        ([php(name="open"), php("/a/", LOGIN)], "/index.php/a", "open"),
        ([php(name="open"), php("/index.php/a/", LOGIN)], "/a", "open"),
        ([php(fallback=""), php("/a/", LOGIN, fallback="", name="staff")], "/index.php/a", "staff"),
        ([proxy("/index.php/", name="open"), proxy("~a$", LOGIN)], "/index.php/a", "open"),
        ([OPEN, proxy("~^/[^/]*$", LOGIN, name="staff")], "/index.php/a", "staff"),
        ([OPEN, proxy("=/a.b/c.php", LOGIN, name="staff")], "/a.b/c.php/d", "staff"),
        (
            [static(), static("/a/", files=Files("/www", cache_control="no-store"), name="b")],
            "/a%2Fb",
            static().name,
        ),
        ([OPEN, proxy("=/a.b", LOGIN, name="staff")], "/a.b/c", "staff"),
        ([proxy("/a/", LOGIN, name="staff")], "/index.php/a", "staff"),
        ([proxy("/d/index.php/", name="open"), proxy("~^/d/[^.]*$", LOGIN)], "/d/index.php/a", "open"),
        ([OPEN, proxy("~^/(a|[^/.]+/[^/]+)$", LOGIN, name="staff")], "/index.php/a", "staff"),
        ([proxy("/index.php/", name="open"), proxy(None, LOGIN)], "/index.php/a", "open"),
        ([OPEN, proxy("/index.php/a/", LOGIN), deny("~php/b")], "/b", "open"),
        ([OPEN, proxy("/index.php/a/b/c", LOGIN, name="staff")], "/a/b/c;d", "staff"),
        ([OPEN, replace(deny("~%20$"), name="deny")], "/a%20", "deny"),
        ([OPEN, proxy("~^/[^/.]+(/[^/]+/[^/]+)?$", LOGIN, name="staff")], "/index.php/a", "staff"),
        ([proxy("/a/", name="open"), proxy(None, LOGIN), proxy("/index.php/b/", LOGIN)], "/a/c", "open"),
    ],
)
def test_the_route_for_all_readings(routes: list[Route], target: str, expected: str) -> None:
    assert selected(Router(routes, [replace(WEB, upstream="app")], ()), target) == expected


def test_a_path_that_leads_to_two_upstreams_cannot_be_disambiguated() -> None:
    with pytest.raises(ClientError, match="two routes"):
        readings(Router([OPEN, proxy("/a/", upstream="other")], [WEB], ())).disambiguate("/a%2Fb")


def test_php_gets_no_path_that_it_could_read_as_a_host() -> None:
    assert is_normalised(Router([php(), deny("/a/")], [WEB], ()), "//x/y")
