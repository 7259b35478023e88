"""Which targets a route may reach if its site has rewrites. The first route serves each request."""

from dataclasses import replace

import pytest

from http_semantics.access.routes import (
    HOST,
    LIMIT,
    LOGIN,
    OFFICE,
    SERVICE,
    WEB,
    deny,
    php,
    prefixes,
    proxy,
    remote,
    respond,
    rewrite,
    static,
)
from lb.http.access.exposes import Verdict
from lb.http.access.rewrite_guards import RewriteGuard, RewriteGuardFactory, target_roots
from lb.http.rewriting import path_rewrite_rules, rewritten_target
from lb.http.routes.routing import Router
from lb.http.routes.value_patterns import HeaderCookieQueryLookup
from lb.model import Files, PluginUse, Route

DO = (("do", "x"),)
STRIP, INTO = prefixes("/v1"), prefixes("/s", "/in")
DROP = rewrite("^/s/[^/]+/(.*)", r"/in/\1")
ANY = rewrite("^/[^/]+/(.*)", r"/in/\1")
V1, STAFF = proxy("/v1/", STRIP), proxy("/s/", LOGIN, INTO)
EXPOSING = proxy("/v1/", STRIP, exposes=("/a/",))


def guard_of(routes: list[Route]) -> RewriteGuard | None:
    factory = RewriteGuardFactory(Router(routes, [WEB], ()), routes, ())
    return factory.for_route(WEB, routes[0], on_disk=bool(routes[0].files or routes[0].fastcgi))


def verdict(routes: list[Route], url: str) -> Verdict:
    guard, target = guard_of(routes), rewritten_target(path_rewrite_rules(routes[0].plugins), url)
    values = HeaderCookieQueryLookup(b"\r\n", target.encode())
    return guard.check(HOST, "GET", url, target, values) if guard else Verdict()


def to(target: str) -> PluginUse:
    return rewrite("^/s$", target)


@pytest.mark.parametrize(
    ("routes", "refused", "served"),
    [
        ([V1, proxy(), deny("/a/")], "/v1/a /v1/A /v1/a;b /v1/a%2Fb", "/v1/b"),
        ([V1, proxy(), deny("=/a@")], "/v1/a%40", "/v1/b%40"),
        ([V1, proxy(), deny("=/a.php")], "/v1/a.php/b", "/v1/b.php/b"),
        ([V1, proxy("/a/", LOGIN)], "/v1/a /v1/A", "/v1/b"),
        ([V1, proxy(upstream="other"), deny("/a/")], "", "/v1/a"),
        ([V1, proxy("=/a"), deny("~[ab]$")], "/v1/a", "/v1/b"),
        ([V1, proxy("~^/a/[^/]*$"), deny("~c$")], "/v1/a/b/c", "/v1/b/c"),
        (
            [V1, proxy(), proxy("/a", LOGIN, query=DO)],
            "/v1/a?do=y&do=x&do=z /v1/a?do=x&do=y",
            "/v1/a?do=y&do=z",
        ),
        ([V1, proxy(), proxy("=/a.php", LOGIN, query=DO)], "/v1/a.php/b?DO=x", "/v1/a.php/b"),
        ([EXPOSING, proxy(), deny("/a/"), proxy("/a/b/", LOGIN)], "/v1/a/b", "/v1/a/c"),
        ([EXPOSING, proxy("/a/", LOGIN, query=DO)], "/v1/a?do=x", "/v1/a"),
        ([EXPOSING, proxy(), respond("/a/", 403, query=DO)], "/v1/a?do=x", "/v1/a"),
        ([EXPOSING, proxy(None, LOGIN), proxy("/a/", LOGIN, query=DO)], "/v1/b", "/v1/a?do=x"),
        ([EXPOSING, proxy(None, LOGIN), proxy("/a/", OFFICE, query=DO)], "/v1/a?do=x", "/v1/a"),
        ([EXPOSING, proxy("~b$", LOGIN), proxy("/a/", LOGIN, query=DO)], "/v1/a/b?do=x", "/v1/a"),
        ([proxy(None, SERVICE, STRIP, exposes=("/a/",))], "/v1/b", "/b /v1/a"),
        ([proxy(None, STRIP, SERVICE, to("/b"))], "/s", "/v1/b"),
        ([proxy(), STAFF], "/in /IN/a /in;a /index.php/in/a /in/../a", "/a /inside"),
        ([proxy(), replace(STAFF, upstream="other")], "", "/in"),
        ([proxy(), replace(STAFF, upstream=None, split=(("app", 0.5), ("other", 0.5)))], "/in", "/a"),
        ([proxy(upstream_aliases=("other",)), replace(STAFF, upstream="other")], "/in", "/a"),
        ([proxy(None, LOGIN), STAFF], "", "/in"),
        ([proxy(exposes=("/in/a/",)), STAFF], "/in/b", "/in/a/b"),
        ([proxy(), V1, deny("/v1/a/")], "/a", "/b"),
        ([proxy(), V1, deny("=/v1/a")], "/a", "/b"),
        ([proxy(), V1, deny("~1/a$")], "/a", "/b"),
        ([proxy(), proxy("/v1/a/", STRIP), deny("/v1/")], "/a", "/b"),
        ([proxy(), V1, deny("/v1/a/"), proxy("/v1/b/", LOGIN, upstream="other")], "/a", "/b"),
        ([proxy(), V1, deny("/v1/a/"), respond("/v1/b/", 404, internal_files=Files("/b"))], "/a", "/b"),
        ([proxy(), proxy("/s/", LOGIN, DROP)], "/in/a", "/a"),
        ([proxy(), proxy("/s/", LOGIN, DROP, listeners=("other",))], "", "/in/a"),
        ([proxy(), proxy("/s/", LOGIN, DROP, hosts=("other.test",))], "", "/in/a"),
        ([proxy(), proxy("/s/", LOGIN, DROP, hosts=("other.test", HOST))], "/in/a", "/a"),
        ([proxy(), proxy("/s/", LOGIN, DROP, query=DO)], "/in/a?do=x", "/in/a"),
        ([proxy(exposes=("/",)), proxy("/s/", LOGIN, DROP)], "/in/a", "/a"),
        ([proxy(exposes=("/in/",)), proxy("/s/", LOGIN, DROP, query=DO)], "", "/in/a?do=x"),
        ([proxy(None, LOGIN), proxy("/s/", LOGIN, DROP), deny("/s/1/a/")], "/in/a/b", "/in/b"),
        ([proxy(), proxy("/s/", DROP), deny("=/s/1/a")], "/in/a", "/in/b"),
        ([proxy(), proxy("/s/", DROP), deny("~^/s/[0-9]/é$")], "/in/%C3%A9 /IN/%C3%A9/", "/in/b"),
        ([proxy(), proxy("/s/", DROP), deny("~/s/1/a/")], "/in/a", "/in/b"),
        ([proxy(), proxy("/s/", DROP), deny("~^/s/1")], "/in/a", "/a"),
        ([proxy(), proxy("/s/", DROP), deny("~[.]sql$")], "", "/in/a"),
        ([proxy(), proxy("/s/2/", DROP), deny("/s/1/")], "", "/in/a"),
        ([proxy(), proxy("=/s/1", DROP), deny("/s/1/a/")], "", "/in/a/b"),
        ([proxy(exposes=("/in/a/",)), proxy("/s/", DROP), deny("~^/s/1/a/")], "", "/in/a/b"),
        ([proxy(exposes=("/in/",)), proxy("/s/", DROP), deny("~^/s/1/a/")], "/in/a/b", "/in/b"),
        ([proxy("/in/"), proxy(None, LOGIN), STAFF], "", "/in/a"),
        ([proxy("/in/"), proxy(None, OFFICE), STAFF], "/in/a", ""),
        ([proxy("/in/"), proxy(None, LOGIN, site="other"), STAFF], "/in/a", ""),
        ([proxy("/in/"), proxy(None, LOGIN, methods=("PUT",)), STAFF], "/in/a", ""),
        ([V1, STAFF], "/v1/in/a", "/v1/a"),
        ([V1, proxy("/in/", upstream="other"), proxy(None, LOGIN), STAFF], "/v1/in/a", ""),
        ([V1, proxy("/in/", prefixes("/in")), proxy(None, LOGIN), STAFF], "/v1/in/a", ""),
        ([replace(V1, exposes=("/",)), proxy("/", OFFICE), proxy(None, LOGIN), STAFF], "/v1/in/a", ""),
        ([proxy(), proxy("=/s", LOGIN, to("/d/"))], "/d /d/Index.htm", "/d/a"),
        ([proxy(), proxy("=/s", LOGIN, to("/d/index.php"))], "/d/ /d/index.php/a", "/e/"),
        ([proxy(), proxy("=/s", LOGIN, to("/d/index.html"))], "/d/", "/d"),
        ([proxy(), proxy("=/s", LOGIN, to("/a.html"))], "/a.html", "/a /a.html.gz"),
        ([proxy(), proxy("=/s", LOGIN, to("/a.cgi"))], "/a.cgi/b", "/b.cgi/b"),
        ([proxy(), proxy("=/s", LOGIN, to("/d/index.php/a"))], "/d/a", "/e/a"),
        ([proxy(), proxy("/s/", LOGIN, prefixes("/s", "/index.php/a"))], "/a/b", "/b"),
        ([proxy(exposes=("/a/b/",)), proxy("/s/b/", LOGIN, prefixes("/s", "/index.php/a"))], "", "/a/b/c"),
        ([proxy(exposes=("/a/",)), proxy("/s/b/", LOGIN, prefixes("/s", "/index.php/a"))], "/a/b/c", ""),
        ([proxy(), proxy("=/s", LOGIN, to("/%C3%A9"))], "/%C3%89", "/%C3%A8"),
        ([static(), static("=/s", LOGIN, to("/a.html"))], "/a /a.html.gz", "/b"),
        ([static(), static("=/s", LOGIN, to("/a"))], "/a.html", "/b"),
        ([static(), static("=/s", LOGIN, to("/d/index.html"))], "/d", "/b"),
        ([static("/p/", mount="/www/in"), static("/s/", LOGIN, INTO)], "/p/a", ""),
        ([static("/p/", mount="/www"), static("/s/", LOGIN, INTO)], "/p/in/a", "/p/a"),
        ([static(), static("/s/", LOGIN, to("/a"), mount="/www/d")], "/d/a", "/e/a /a"),
        ([static(), static("/s/", LOGIN, to("/s/a"), mount="/www/d")], "/d/a", "/d/s/a"),
        ([static("/v1/", STRIP), static("/a/", LOGIN, mount="/www/d")], "", "/v1/a/b"),
        ([remote(), remote("/s/", LOGIN, INTO)], "/in/a", "/a"),
        ([proxy(), proxy("/s/", DROP, STRIP), deny("~/s/1/a/")], "/in/a", "/in/b"),
        ([proxy(), proxy("/s/", ANY), deny("~/[.]git/")], "", "/in/a /in/.git/a"),
        ([proxy(), proxy("/s/", ANY), deny("~/s/a/")], "", "/in/a"),
        ([proxy(), proxy("/s/", ANY), deny("~^/s/a/")], "/in/a", "/in/b"),
        ([proxy(), proxy("/s/", ANY), proxy("/t/", ANY), deny("~^/s/a/")], "/in/a", "/in/b"),
        ([proxy(), proxy("/s/", ANY), proxy("/t/", ANY), deny("/s/a/")], "/in/a", "/in/b"),
        ([proxy(), proxy("/s/", ANY), deny("~^/(t|u)/a/")], "", "/in/a"),
        ([proxy(), proxy("/s/", ANY), deny("/t/a/")], "", "/in/a"),
        ([proxy(), proxy("/S/", ANY), deny("~(?i)^/s/a/")], "/in/a", "/b"),
        ([proxy(), proxy("/S/", ANY), deny("~^/S/a/")], "/in/a", "/in/b"),
        ([proxy(), proxy("/s/", ANY), deny("~(?i)^/s/a/")], "/in/a", "/in/b"),
        ([proxy(), proxy("~s/", LOGIN, ANY)], "/in/a", ""),
        ([proxy(), proxy("=/s/a", LOGIN, ANY)], "/in/a", "/in/b"),
        ([proxy("/in/"), proxy(None, ANY), deny("/s/a/")], "/in/a", "/in/b"),
        ([proxy("/in/"), proxy(None, ANY), respond(None, 403, query=DO)], "", "/in/a"),
        ([proxy("/in/"), proxy("/s/", ANY), respond(None, 404)], "", "/in/a"),
        ([proxy(), proxy("/v1/a/", STRIP), proxy("/x/", STRIP), deny("/v1/")], "/a", "/b"),
        ([proxy(), proxy("/s/", DROP), proxy("/s/1/", LOGIN, upstream="other")], "", "/in/a"),
        ([proxy(), proxy("/s/", DROP), respond("/s/1/", 404, internal_files=Files("/b"))], "", "/in/a"),
        ([proxy(), proxy("/s/", LOGIN, INTO, to("/b"))], "/in/a", "/a"),
        ([proxy(), proxy("/s/", DROP), deny("/s/1/a/"), deny("/s/1/b/")], "/in/a /in/b", "/in/c"),
        ([proxy(), proxy("/s/", LOGIN, prefixes("/s", "/a@"))], "/a%40/b", "/b%40"),
        ([proxy(exposes=("/in/",)), proxy("/s/", LOGIN, DROP)], "", "/in/a"),
        ([static("/p/", mount="/www", exposes=("/p/",)), static("/s/", LOGIN, DROP)], "/p/in/a", ""),
        ([static("/p/", mount="/www/d"), static("/s/", LOGIN, to("/"), mount="/www/d")], "/p", "/p/a"),
        ([static(), static("/s/", LOGIN, to("/a"), mount="/www/d")], "", "/e/a"),
        ([EXPOSING, proxy(), proxy("/a/"), respond("/a/", 403, query=DO)], "/v1/a?do=x", ""),
        ([proxy("/v1/a;b", STRIP), V1, deny("=/v1/a")], "/v1/a;b", ""),
        ([proxy("/v1/a%40", STRIP), V1, proxy("=/v1/a@", LOGIN, STRIP)], "/v1/a%40", ""),
        ([static("/v1/", STRIP), deny("=/v1/a")], "/v1/a;b", ""),
        ([V1, proxy("~^/a/"), deny("=/a")], "/v1/a", ""),
        ([V1, proxy(), proxy("/", upstream="other"), deny("/a/")], "", "/v1/a"),
        ([php(), php("=/s", LOGIN, to("/index.php/a"))], "/index.php/a /a", "/b"),
        ([V1, proxy("/a", LOGIN), proxy("/a", query=DO)], "/v1/a?do=x&do=y /v1/a?do=y&do=x", "/v1/a?do=x"),
        ([proxy(), proxy("/S/", ANY), deny("~^/S/[ab]/")], "/in/a", "/in/c"),
        ([proxy(), proxy("/s/", INTO), deny("~^/s/a/")], "/in/a", "/in/s/a"),
        ([proxy("/in/"), proxy(None, ANY), respond(None, 403, query=DO)], "", "/in/a?do=x"),
        ([proxy("/v1/", LOGIN, STRIP), proxy("/s/", LOGIN, DROP), deny("/s/1/a/")], "/v1/in/a", "/v1/in/b"),
        (
            [
                static("/v1/", STRIP),
                static("/in/", mount="/www"),
                static(None, LOGIN),
                static("/s/", LOGIN, INTO),
            ],
            "/v1/in/a",
            "",
        ),
        ([proxy(), proxy("=/s", LOGIN, to("/ab"))], "/ab", "/abc.d/e"),
        ([V1, proxy("/a/"), proxy("/A/", LOGIN)], "/v1/A/b", "/v1/a/b"),
    ],
)
def test_targets(routes: list[Route], refused: str, served: str) -> None:
    urls = refused.split() + served.split()

    assert [each for each in urls if verdict(routes, each).refusal] == refused.split()


@pytest.mark.parametrize(
    ("routes", "limits"),
    [
        ([V1, proxy(), proxy("/a", LIMIT)], [LIMIT]),
        ([V1, proxy("/a", LIMIT, upstream="other")], []),
        ([V1, proxy("/b", LIMIT)], []),
        ([V1, proxy(None, LIMIT), proxy("/b", LIMIT)], []),
        ([php("/v1/", STRIP), php("/a", LIMIT)], []),
    ],
)
def test_the_rate_limit_for_the_path_of_an_http_target_applies(
    routes: list[Route], limits: list[PluginUse]
) -> None:
    assert verdict(routes, "/v1/a").rate_limits == limits


@pytest.mark.parametrize(
    ("routes", "status"),
    [
        ([V1], None),
        ([proxy(), V1, deny("/a/")], None),
        ([proxy(None, LOGIN), STAFF], None),
        ([static(), static("/s/", LOGIN, INTO, mount="/other")], None),
        ([respond(None, 200, STRIP), deny("/a/")], None),
        ([V1, deny("/a/")], 403),
        ([replace(V1, upstream=None, split=(("app", 1.0),)), deny("/a/")], 403),
        ([static(None, STRIP), deny("/a/")], 404),
    ],
)
def test_a_guard_exists_only_if_it_could_refuse(routes: list[Route], status: int | None) -> None:
    guard = guard_of(routes)

    assert (guard and guard.status) == status


@pytest.mark.parametrize(
    ("routes", "target"),
    [
        ([replace(STAFF, site="")], "/in/a"),
        ([replace(deny("/a/"), site="")], "/a"),
    ],
)
def test_the_default_upstream_of_a_listener_is_guarded(routes: list[Route], target: str) -> None:
    listener, values = replace(WEB, upstream="app"), HeaderCookieQueryLookup(b"\r\n", b"/")
    factory = RewriteGuardFactory(Router(routes, [listener], ()), routes, [STRIP])
    guard = factory.for_route(listener, None, on_disk=False)

    assert guard is not None
    assert guard.check(HOST, "GET", "/v1" + target, target, values).refusal is not None
    assert guard.check(HOST, "OPTIONS", "*", "*", values).refusal is None


@pytest.mark.parametrize(
    ("route", "upstreams", "directories"),
    [
        (proxy(), ["app"], []),
        (static(files=Files("/link", resolved="/www/")), [], ["/www"]),
        (php(), [], ["/www", "fpm:/www"]),
        (remote(), [], ["fpm:/srv"]),
        (php(files=None), [], ["fpm:"]),
    ],
)
def test_the_roots_of_a_route(route: Route, upstreams: list[str], directories: list[str]) -> None:
    assert target_roots(route, on_disk=False) == upstreams
    assert target_roots(route, on_disk=True) == directories


def test_another_plugin_may_rewrite_to_an_unprotected_target() -> None:
    guard, values = guard_of([V1, proxy(), deny("/a/")]), HeaderCookieQueryLookup(b"\r\n", b"/")

    assert guard is not None
    assert [each for each in ("/a", "/b") if guard.check(HOST, "GET", "/v1/c", each, values).refusal] == [
        "/a"
    ]


def test_the_guard_of_static_files_does_not_rely_on_routing_for_other_readings() -> None:
    guard = guard_of([static(None, STRIP), deny("/a/")])

    assert guard is not None
    assert not guard.has_routed_readings
