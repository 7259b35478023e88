"""Which files and scripts a route must withhold. In each case, the first route serves the request."""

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
    use,
)
from lb.http.access.directory_urls import page_mounts_by_script
from lb.http.access.exposes import TargetRefusal, Verdict
from lb.http.access.file_guards import (
    FileGuardFactory,
    RoutingInputs,
    optional_fallback_directory,
)
from lb.http.access.file_places import is_page_behind_extension, means_directory, serves_name, url_aliases
from lb.http.access.script_pages import (
    covers_application,
    front_controllers,
    has_same_disk,
    has_same_pages,
    names_page_below,
    page_urls,
    script_urls,
)
from lb.http.files.script_call import ScriptCall
from lb.http.routes.value_patterns import HeaderCookieQueryLookup
from lb.model import FastCgi, Files, PluginUse, Respond, Route, WorkerConfig, runtime_pattern

DO = (("do", "x"),)
ELSEWHERE = ("other.test",)
RUNTIME = (runtime_pattern("shop"),)
NEWS = php("/news/", mount="/www")
NESTED = php(fallback="public/index.php")
LINKS = Files("/www", external_symlinks=True)
INTERNAL = respond("/in/", 404, internal_files=LINKS)


def factory(routes: list[Route]) -> FileGuardFactory:
    config = WorkerConfig("a", "lb", (WEB,), tuple(routes), (), maintenance=(("closed", ()),))
    return FileGuardFactory(routes, config, [WEB])


def is_withheld(routes: list[Route], url: str, file: str, method: str = "GET") -> bool:
    """`file` is a name, or `link>target`."""
    name, _, real = file.partition(">")
    checker = factory(routes).for_route("web", routes[0])
    request = RoutingInputs(HOST, url, method, lambda _: ())
    suffix = ".html" if url.endswith("/" + name.removesuffix(".html")) and "." in name else ""
    if checker is None or checker.check_file(request, name, real or name, suffix) is None:
        return False
    assert not checker.is_only_route(request.host), "a worker would skip this check"
    return True


def verdict(routes: list[Route], url: str, file: str, *, is_query_rewritten: bool = False) -> Verdict:
    """`url` may be `received>rewritten`, and `file` may be `link>target`."""
    name, _, real = file.partition(">")
    received, _, rewritten = url.partition(">")
    path, values = received.partition("?")[0], HeaderCookieQueryLookup(b"\r\n", received.encode())
    info = (rewritten or path).partition(name)[2]
    script = ScriptCall(name, real or name, "/www", b"", info.encode() if info[:1] == "/" else b"", {})
    request = RoutingInputs(HOST, path, "GET", values.get)
    if is_query_rewritten:
        request.is_query_rewritten = True
    checker = factory(routes).for_scripts("web", routes[0])
    return checker.check_script(request, values, script, rewritten.encode()) if checker else Verdict()


@pytest.mark.parametrize(
    ("routes", "url", "file"),
    [
        ([static(), deny("=/a.html")], "/a", "a.html"),
        ([static(), deny("=/a")], "/a.html.gz", "a.html.gz"),
        ([static(), deny("=/")], "/index.html", "index.html"),
        ([static(), deny("=/d")], "/d/index.html", "d/index.html"),
        ([static(), deny("=/d/")], "/d/index.html", "d/index.html"),
        ([static(), deny("=/a%40")], "/a@", "a@"),
        ([static(), deny("=/x/a.html")], "http://shop.test/x/a", "a.html"),
        ([static(), respond("=/a", 400)], "/a.html", "a.html"),
        ([static(), respond("=/a.html", 200)], "/a", "a.html"),
        ([static(), proxy("=/a.html")], "/a", "a.html"),
        ([static(), proxy("=/a.html", use("redirect", match="^/b", to="/c"))], "/a", "a.html"),
        ([static(), proxy("=/a.html", use("redirect"))], "/a", "a.html"),
        ([static(), proxy("=/a.html", rewrite("^/a", "/b"))], "/a", "a.html"),
        ([static(), static("=/a", LOGIN)], "/a.html", "a.html"),
        ([static(), static("/a/", LOGIN)], "/b", "b>a"),
        ([static(), static("=/a", site="closed")], "/a.html", "a.html"),
        ([static(), static("=/a", requires_client_cert=True, listeners=("web",))], "/a.html", "a.html"),
        ([static(), static("/s/", LOGIN, mount="/www/d")], "/d/a", "d/a"),
        ([static(), static("/s/", LOGIN, mount="/www/d", hosts=(HOST, *ELSEWHERE))], "/d/a", "d/a"),
        ([static(), static("/s/", LOGIN, prefixes("/s", "/d"))], "/d/a", "d/a"),
        (
            [static(files=Files("/link", resolved="/www")), static("/s/", LOGIN, mount="/www/d")],
            "/d/a",
            "d/a",
        ),
        ([static(files=LINKS), static("/s/", LOGIN, mount="/other")], "/a", "a>/other/b"),
        ([static("/p/", mount="/www/d"), static(), deny("=/d/a")], "/p/a", "a"),
        ([static("/p/", mount="/www/d"), static(), deny("/d/")], "/p/a", "a"),
        ([static("/p/", mount="/www"), static(None, LOGIN)], "/p/a", "a"),
        ([static("/p/"), static(None, LOGIN)], "/p/a", "p/a>b"),
        ([static("/p/"), static(None, LOGIN)], "/p/a", "b>p/a"),
        ([static("/p/"), static(None, LOGIN)], "/p/a", "p.html"),
        ([static("/p/"), static(None, LOGIN), static("/q/", OFFICE)], "/p/a", "p/a>q/a"),
        ([static("/p/"), static(None, LOGIN), static("/q/", methods=("PUT",))], "/p/a", "p/a>q/a"),
        ([static(exposes=("=/a",)), static("=/a", LOGIN, methods=("GET",))], "/b", "b>a"),
        ([static(exposes=("/d/",)), deny("/d/"), static("=/d/a", LOGIN)], "/b", "b>d/a"),
        ([static(exposes=("/d/",)), deny("/d/"), deny("~a$")], "/b", "b>d/a"),
        ([static(), deny("~a%20b%40")], "/c", "c>a b@"),
        ([static(), deny("~^/[a]$")], "/c", "c>a"),
        ([static(), deny("=/%61%40b@")], "/c", "c>a@b@"),
        ([static(), replace(respond("=/a.html", 301), respond=Respond(301, "/b"))], "/a", "a.html"),
        ([static(), static("=/.a", LOGIN)], "/b", "b>.a"),
        ([static(), deny("/d/")], "/b", "b>d"),
        ([static(), respond("/d/", 403)], "/b", "b>d"),
        (
            [
                static(),
                static("/o/", mount="/www", hosts=ELSEWHERE),
                static("/s/", mount="/www"),
                respond("=/s/a", 403),
            ],
            "/a",
            "a",
        ),
        (
            [
                static(),
                static("/s/", mount="/www", hosts=(HOST, *ELSEWHERE)),
                respond("=/s/a", 403, hosts=(HOST,)),
            ],
            "/a",
            "a",
        ),
        ([static("/p/", prefixes("/p", "/d")), static(), respond("/d/", 403)], "/p/a", "d/a"),
        ([static(None, prefixes("/v")), respond("/v/", 403)], "/a", "a"),
        ([static("/p/", mount="/www", exposes=("/p/",)), static(), deny("/d/")], "/p/d/a", "d/a"),
        ([static(hosts=RUNTIME), static("=/a", LOGIN, hosts=RUNTIME)], "/a.html", "a.html"),
        (
            [static("/p/", mount="/www/d"), static(None, LOGIN), replace(deny("/d/"), plugins=(LOGIN,))],
            "/p/a",
            "a",
        ),
        (
            [static("/p/", files=LINKS, exposes=("~other",)), static(None, LOGIN, mount="/other")],
            "/p/a",
            "p/a>/other/b",
        ),
        ([static("/p/"), static(None, LOGIN), static("/q/", OFFICE, mount="/www/d")], "/p/a", "p/a>d/a"),
        (
            [
                static("/p/"),
                static("/s/", LOGIN, mount="/www"),
                static("/q/", mount="/www/d", methods=("PUT",)),
            ],
            "/p/a",
            "p/a>d/a",
        ),
        ([static(), deny("/a/")], "/a.html", "a.html"),
        ([static(), deny("=/A")], "/a.html", "a.html"),
        ([static(), deny("~^/(a|b)/")], "/a.html", "a.html"),
        ([static(), static("~^/(a|b)/", LOGIN)], "/a.html.gz", "a.html.gz"),
        ([static(), static("=/a/", LOGIN)], "/a.html", "a.html"),
        ([static(), static("~^/[a-z]+/", LOGIN)], "/a.html", "a.html"),
        ([static(), static("~^/[a-z]+/", LOGIN)], "/b", "b>d/index.html"),
        ([static(), static("~^/D/", LOGIN)], "/b", "b>d/index.html"),
        ([static(), static("~^/INDEX$", LOGIN)], "/", "index.html"),
        ([static(), static("=/index/", LOGIN)], "/", "index.html"),
        ([static(), deny("~^/(a|index)/")], "/", "index.html"),
        ([static("~^/d/[a-z]+[.](zip|[0-9]+)$"), static(None, LOGIN)], "/d/a.12", "d/a.12.html"),
        ([static(r"~^/d/\w+[.]\w{2,3}$"), static(None, LOGIN)], "/d/a1.12", "d/a1.12.html"),
        ([static("~[.][0-9]$"), static(), respond("~^/d/", 403)], "/d/a.1", "d/a.1.html"),
        ([static("~^/d/[a-z]+[.]js$"), static(), respond("~^/d/", 403)], "/d/a.js", "d/a.js.html"),
        ([static("~[.](css|js)$"), static(), respond("~^/d/", 403)], "/d/a.js", "d/a.js.html"),
        ([static(), static("/s/", mount="/www/d"), respond("/s/", 403, methods=("GET",))], "/d/a", "d/a"),
        (
            [
                static("/p/"),
                static(None, LOGIN),
                static("/q/", mount="/www/d", site="b"),
                proxy("~^/q/", LOGIN, site="b"),
            ],
            "/p/a",
            "p/a>d/a",
        ),
        ([static(), respond("=/a%40b@", 403)], "/c", "c>a@b@"),
        ([static(), static("=/a%40b@", LOGIN)], "/c", "c>a@b@"),
        (
            [static("/p/", exposes=("/q/",)), static(None, LOGIN), static("/q/", OFFICE, mount="/www/d")],
            "/p/a",
            "p/a>d/a",
        ),
    ],
)
def test_a_protected_file_is_withheld(routes: list[Route], url: str, file: str) -> None:
    assert is_withheld(routes, url, file)


@pytest.mark.parametrize(
    ("rule", "target", "url", "keeps_login"),
    [
        (static("/a/", LOGIN), "/a.html", "/a.html", True),
        (static("/a/", LOGIN), "/b.html", "/a.html", False),
        (static("/a/", LOGIN), "/a/b.pdf", "/a/b.pdf", False),
        (deny("/a/"), "/a.html", "/a.html", False),
    ],
)
def test_the_first_remedy_for_a_page_keeps_its_login(
    rule: Route, target: str, url: str, keeps_login: bool
) -> None:
    refusal = TargetRefusal(static(), rule, target, url)
    assert refusal.remedy().startswith("to serve it to permitted users") == keeps_login


@pytest.mark.parametrize(
    ("routes", "url", "file"),
    [
        ([static(), deny("=/d/")], "/d/a", "d/a"),
        ([static(), deny("~^/a/.")], "/a.html", "a.html"),
        ([static("~^/d/(a|b)$"), static(), respond("~^/d/", 403)], "/d/a", "d/a.html"),
        ([static("~[.](html|js)$"), static(), respond("~^/d/", 403)], "/d/a.js", "d/a.js.html"),
        ([static("~^/d/v[0-9.]+$"), static(None, LOGIN)], "/d/v1.2", "d/v1.2.html"),
        ([static("~^/d/v[0-9.]+$"), static(), respond("~^/d/", 403)], "/d/v1.2", "d/v1.2.html"),
        ([static(), static("~^/[a-z]+/", LOGIN)], "/", "index.html"),
        ([static(), deny("~^/[a-z.]+/")], "/", "index.html"),
        ([static(), deny("~^/[A-Z]+/")], "/", "index.html"),
        ([static(), static("~^/d/[a-z]+/", LOGIN)], "/d/", "d/index.html"),
        ([static(), deny("=/d/")], "/d/ab", "d/ab"),
        ([static(), deny("=/a")], "/ab", "ab"),
        ([static(), respond("=/a", 399)], "/a.html", "a.html"),
        ([static(), proxy("=/a")], "/a.html", "a.html"),
        ([static(), static("=/a.html"), deny("/b")], "/a", "a.html"),
        ([static(), proxy("=/a.html", use("redirect", match="html$", to="/a"))], "/a", "a.html"),
        ([static(), proxy("=/a.html", use("redirect", to="/a"))], "/a", "a.html"),
        ([static(), static("=/a", site="other")], "/a.html", "a.html"),
        ([static(site="closed"), static("=/a", site="closed")], "/a.html", "a.html"),
        ([static(), static("/s/", mount="/www", listeners=("other",)), deny("=/s/a")], "/a", "a"),
        ([static(), static("/s/", mount="/www", hosts=ELSEWHERE), deny("=/s/a")], "/a", "a"),
        ([static(), static("/s/", LOGIN, mount="/www/d")], "/e/a", "e/a"),
        ([static("/p/"), static(None, LOGIN)], "/p/a", "p/a"),
        ([static("=/a"), static(None, LOGIN)], "/a", "a.html"),
        ([static("/p/"), static(None, LOGIN)], "/p/a", "p/a>..data/a"),
        ([static("/p/"), static(None, LOGIN), static("/q/")], "/p/a", "p/a>q/a"),
        ([static("/p/", mount="/www/d"), static(None, LOGIN)], "/p/a", "a"),
        ([static("/p/", mount="/www/d"), static(), proxy("/d/")], "/p/a", "a"),
        ([static("/p/", mount="/www/d"), static("/q/"), deny("=/d/a")], "/p/a", "a"),
        ([static("/p/", mount="/www", exposes=("/p/d/",)), static(), deny("/d/")], "/p/d/a", "d/a"),
        ([static(exposes=("=/a",)), deny("=/a.html")], "/a", "a.html"),
        ([static("/p/"), static("~a$", LOGIN)], "/p/a", "p/a"),
        ([static(), replace(respond("=/a.html", 301), respond=Respond(301, "/a"))], "/a", "a.html"),
        ([static("/p/"), respond("~a$", 403)], "/p/a", "p/a"),
        ([static("/p/"), deny("/q/")], "/p/a", "p/a>b"),
        ([static("/p/", mount="/www/d"), static(), proxy("~^/d/")], "/p/a", "a"),
        ([static("/p/", mount="/www/d"), static(), proxy("~^/d/[^/]+$")], "/p/a", "a"),
        ([static("/p/", exposes=("=/b",)), static(None, LOGIN)], "/p/a", "p/a>b"),
        ([static("/p/"), static("/s/", LOGIN, mount="/www/d"), static("/q/", exposes=("/",))], "/p/a", "p/a"),
        ([static("/p/", mount="/www"), static(None, prefixes("/v")), proxy("/v/")], "/p/a", "a"),
        ([static("=/a"), proxy("~^/a")], "/a", "a.html"),
        ([static(), respond("=/A", 403)], "/b", "b>a"),
        ([static(), static("=/a"), static("=/A", LOGIN)], "/b", "b>a"),
        (
            [
                static("/s/p/", mount="/www/d"),
                static("/s/", LOGIN, mount="/www"),
                static("/q/", mount="/www/d", methods=("PUT",)),
            ],
            "/s/p/a",
            "a",
        ),
    ],
)
def test_another_file_is_served(routes: list[Route], url: str, file: str) -> None:
    assert not is_withheld(routes, url, file)


def test_a_rule_for_get_also_withholds_a_file_from_head() -> None:
    assert is_withheld([static(), static("=/a", LOGIN, methods=("GET",))], "/a.html", "a.html", "HEAD")


@pytest.mark.parametrize(
    ("routes", "real", "expected"),
    [
        ([proxy(), deny("=/in/a")], "a", True),
        ([proxy(), proxy("=/in/a")], "a", False),
        ([proxy(), proxy("=/in/a", LOGIN)], "a", True),
        ([proxy(None, LOGIN), proxy("=/in/a", LOGIN)], "a", False),
        ([proxy(), static("/s/", LOGIN, mount="/www")], "a", False),
        ([proxy("/get/"), static(None, LOGIN, mount="/other")], "/other/a", True),
        ([proxy("=/in/a", methods=("PUT",)), proxy("~a$", LOGIN)], "a", False),
        ([proxy(), respond("/in/", 404, methods=("GET",))], "a", False),
    ],
)
def test_a_file_that_a_backend_names(routes: list[Route], real: str, expected: bool) -> None:
    checker = factory([*routes, INTERNAL]).for_internal_route("web", INTERNAL, routes[0])
    request = RoutingInputs(HOST, "/in/a", "GET", lambda _: ())

    assert (checker.check_file(request, "a", real, "") is not None) == expected


@pytest.mark.parametrize(
    ("routes", "url", "file"),
    [
        ([php(), deny("=/a.php")], "/b.php", "b.php>a.php"),
        ([php(), deny("=/d/")], "/d/index.php", "d/index.php"),
        ([php(), deny("=/a.php/x")], "/b.php/x", "b.php>a.php"),
        ([php(), deny("/a/")], "/index.php/A", "index.php"),
        ([php(), deny("/a/")], "/index.phpa", "index.php"),
        ([php(), deny("/a/")], "/b>/a", "index.php"),
        ([php(), deny("=/a.cgi")], "/index.php/a.cgi/x", "index.php"),
        ([php(), deny("/index.php/a/")], "/a", "index.php"),
        ([php(), deny("/a/")], "/link.php/a", "link.php>index.php"),
        ([php("/news/", mount="/www", fallback=""), php(), deny("/a/")], "/news/index.php/a", "index.php"),
        ([php("/n/", mount="/www", fallback=""), php(), deny("/a/")], "/n/index.php/a", "index.php>v2.php"),
        ([NEWS, php(), deny("/a/")], "/news/a", "index.php"),
        ([NEWS, php(), deny("/a/")], "/news/b>/a", "index.php"),
        ([NEWS, php(), deny("=/")], "/news", "index.php"),
        ([php(), NEWS, deny("/news/a/")], "/index.php/a", "index.php"),
        ([php("/news/", SERVICE, LIMIT, mount="/www")], "/news;a/index.php", "index.php"),
        ([NESTED, deny("/a/")], "/public/a", "public/index.php"),
        ([NESTED, deny("/public/a/")], "/a", "public/index.php"),
        ([NESTED, deny("/public/a/")], "/public/index.php/a", "public/index.php"),
        ([NESTED, deny("/public/index.php/a/")], "/public/a", "public/index.php"),
        ([php(), php("/a.php", LOGIN, query=DO)], "/b.php?do=y&do=x&do=z", "b.php>a.php"),
        ([php(), php("/a.php", LOGIN, query=DO)], "/b.php?do=x&do=y", "b.php>a.php"),
        ([php("/p/", fallback=""), php(None, LOGIN)], "/p/a>/a.php", "a.php"),
        ([php("/p/", fallback=""), php(None, LOGIN)], "/p/a.php", "p/a.php>a.php"),
        ([php("/p/", mount="/www"), php(None, LOGIN)], "/p/a.php", "a.php"),
        ([php("/p/"), php(None, LOGIN)], "/p/a", "index.php"),
        ([php("/p/"), php("/s/", LOGIN, mount="/www/s"), php(None, LOGIN)], "/p/a", "index.php"),
        ([remote("/p/"), remote(None, LOGIN)], "/p/a", "index.php"),
        ([php("/p/", fastcgi=FastCgi(root="/srv")), remote(None, LOGIN)], "/p/a", "index.php"),
        ([php("/a.php/share/"), deny("=/a.php")], "/a.php/share/x", "a.php"),
        ([php(exposes=("=/a.php",)), deny("/a.php/x")], "/b.php/x", "b.php>a.php"),
        ([php(exposes=("=/a/x.php",)), deny("/a/")], "/index.php/a/x", "index.php"),
        ([php(exposes=("/d/",)), deny("/d/"), php("=/d/a", LOGIN)], "/index.php/d/a", "index.php"),
        ([php(hosts=RUNTIME), php("/a/", LOGIN, hosts=RUNTIME)], "/index.php/a", "index.php"),
        ([php("/h/", fallback="h.php"), deny("/a/")], "/h/b>/h.php/a", "h.php"),
        ([php(), php("/s/", LOGIN, mount="/www/d")], "/d/a.php", "d/a.php"),
        ([php(), static("/s/", LOGIN, mount="/www/d")], "/d/a.php", "d/a.php"),
        ([php("/p/"), php(None, LOGIN, fallback="a.php")], "/p/a", "index.php"),
        (
            [php("/public/", fallback="public/index.php"), deny("/public/index.php/a/")],
            "/public/a",
            "public/index.php",
        ),
        ([php("/a.php/share/"), php("~php$", LOGIN), deny("=/A.php")], "/a.php/share/x", "a.php"),
        ([NEWS, php(), deny("~^/$")], "/news", "index.php"),
        ([php(), php("/a", LOGIN), php("/a", query=DO)], "/index.php/a?do=x&do=y", "index.php"),
        ([php(), php("/a", LOGIN), php("/a", query=DO)], "/index.php/a?do=y&do=x", "index.php"),
        ([php("/p/", mount="/www/d"), static(), deny("/d/")], "/p/a.php", "a.php"),
        ([NEWS, php(fallback="b.php"), deny("/a/")], "/news/a", "index.php"),
        ([NEWS, php(fallback="b.php"), deny("/index.php/a/")], "/news/a", "index.php"),
        ([NESTED, deny("~^/[a-z]+/a$")], "/b>/public/a", "public/index.php"),
        ([NESTED, php("/n/", mount="/www/public"), deny("~^/n/[a-z]+/a$")], "/public/a", "public/index.php"),
        ([php(), php("/h/", fallback="h.php"), deny("/a/")], "/h.php/a", "h.php"),
    ],
)
def test_a_protected_script_or_page_is_refused(routes: list[Route], url: str, file: str) -> None:
    assert verdict(routes, url, file).refusal is not None


@pytest.mark.parametrize(
    ("routes", "url", "file"),
    [
        ([php(), deny("/a/")], "/b.php/a", "b.php"),
        ([php(), deny("/a/")], "/index.php/b", "index.php"),
        ([php(), deny("~^/index.php/.")], "/b", "index.php"),
        ([php(), php("/index.php/a/"), deny("/b")], "/a", "index.php"),
        ([php(), deny("/index.php/a/"), deny("~^/index.php/.")], "/b", "index.php"),
        ([php(), php("/h/", fallback="h.php"), deny("/a/")], "/h.php/b", "h.php"),
        ([php(), php("/h/", fallback="h.php", mount="/www/d"), deny("/a/")], "/h.php/a", "h.php"),
        ([php(fallback="run.cgi"), deny("/run.cgi/a/")], "/a", "run.cgi"),
        ([php(exposes=("/a/",)), deny("/a/")], "/b>/a", "index.php"),
        ([php(exposes=("=/a.php",)), deny("/a.php")], "/b.php/x", "b.php>a.php"),
        ([NEWS, deny("/a/")], "/news/b>/index.php", "index.php"),
        ([NEWS, deny("/a/")], "/news/b/index.php", "index.php"),
        ([NEWS, php(hosts=ELSEWHERE), deny("/a/")], "/news/a", "index.php"),
        ([NEWS, php(hosts=ELSEWHERE), deny("/index.php/a/")], "/news/a", "index.php"),
        ([php("/news/", mount="/www/d"), php(), deny("/a/")], "/news/a", "index.php"),
        ([NESTED, deny("/a/")], "/people/a", "public/index.php"),
        ([php(), php("/a.php", LOGIN, query=DO)], "/b.php?do=y&do=z", "b.php>a.php"),
        ([php(), php("/a/", LOGIN)], "/b", "index.php"),
        ([php("/p/", fallback="a.php"), php(None, LOGIN)], "/p/a", "a.php"),
        ([php("/p/"), php(None, LOGIN)], "/p/a.php", "p/a.php"),
        ([php("/p/"), php(site="closed")], "/p/a", "index.php"),
        ([php("/p/"), php(None, LOGIN, hosts=ELSEWHERE)], "/p/a", "index.php"),
        ([php("/p/", mount="/www", exposes=("=/p/index.php",)), php(None, LOGIN)], "/p/a", "index.php"),
        ([php("/p/", mount="/www", exposes=("=/index.php",)), php(None, LOGIN)], "/p/a", "index.php"),
        ([remote("/p/", upstream="other"), remote(None, LOGIN)], "/p/a", "index.php"),
        ([php("/a.php/share/"), php("=/a.php", LOGIN)], "/a.php/share/x", "a.php"),
        ([remote("/p/", upstream="other"), remote(None, LOGIN)], "/p/a>/a.php", "a.php"),
        (
            [remote("/p/", upstream="other"), remote(fastcgi=FastCgi("a.php", "/srv")), deny("/b/")],
            "/p/a>/a.php/b",
            "a.php",
        ),
        ([php(), php("/v/", prefixes("/v")), deny("/v/a/")], "/a", "index.php"),
        ([php(), php("/s/", LOGIN, mount="/d")], "/d/a.php", "d/a.php"),
        ([NEWS, deny("/a/")], "/news/b>/index.php/b", "index.php"),
        ([php(), php("/a/"), php("/A/", LOGIN)], "/index.php/a/b", "index.php"),
    ],
)
def test_another_script_or_page_is_served(routes: list[Route], url: str, file: str) -> None:
    assert verdict(routes, url, file).refusal is None


@pytest.mark.parametrize(
    ("guard", "expected"),
    [
        (php("/a.php", LOGIN, query=DO), True),
        (php("/a.php", LOGIN), False),
    ],
)
def test_a_rewritten_query_is_checked_only_by_rules_for_a_query(guard: Route, expected: bool) -> None:
    found = verdict([php(), guard], "/b?do=x>/a.php", "a.php", is_query_rewritten=True)

    assert (found.refusal is not None) == expected


@pytest.mark.parametrize(
    ("path", "url", "file", "limits"),
    [
        ("=/a.php", "/news/a.php", "a.php", [LIMIT]),
        ("/d/", "/news/d/a.php", "d/a.php", []),
        ("/a/", "/news/a/b", "index.php", [LIMIT]),
        ("/a/", "/news/index.php/A/b", "index.php", [LIMIT]),
        ("=/index.php", "/news/a", "index.php", []),
        ("=/", "/news/a>/index.php", "index.php", []),
    ],
)
def test_the_rate_limits_of_a_script_or_page(path: str, url: str, file: str, limits: list[PluginUse]) -> None:
    assert verdict([NEWS, php(), php(path, LIMIT)], url, file).rate_limits == limits


def test_routes_without_protection_get_no_guards() -> None:
    route = php(None, LIMIT)

    assert factory([route]).for_route("web", route) is None
    assert factory([route]).for_scripts("web", route) is None


@pytest.mark.parametrize(
    ("routes", "expected"),
    [
        ([NESTED], "public"),
        ([static()], ""),
        ([php(fallback="bin/run.cgi")], ""),
        ([replace(NESTED, path="/public/"), NESTED], "public"),
        ([replace(NESTED, path="/public/"), php()], ""),
        ([replace(NESTED, path="/public/"), replace(NESTED, hosts=ELSEWHERE)], ""),
    ],
)
def test_the_directory_that_urls_may_omit(routes: list[Route], expected: str) -> None:
    assert optional_fallback_directory(routes[0], routes) == expected


@pytest.mark.parametrize(
    ("route", "expected"),
    [
        (php(), True),
        (NEWS, True),
        (php("/d/", fallback="d/index.php"), True),
        (php("/d/"), False),
        (php(methods=("PUT",)), False),
        (php(query=DO), False),
        (static(), False),
    ],
)
def test_a_route_for_a_whole_application(route: Route, expected: bool) -> None:
    assert covers_application(route) == expected


@pytest.mark.parametrize(
    ("one", "other", "scripts", "pages"),
    [
        (php(), static(), False, False),
        (php(), php(fallback=""), True, False),
        (php(), remote(upstream="other"), True, True),
        (remote(), remote(), True, True),
        (remote(), remote(upstream="other"), False, False),
    ],
)
def test_routes_that_share_scripts_or_pages(one: Route, other: Route, scripts: bool, pages: bool) -> None:
    assert has_same_disk(one, other) == has_same_disk(other, one) == scripts
    assert has_same_pages(one, other) == has_same_pages(other, one) == pages


@pytest.mark.parametrize(("own", "others"), [("/app", ["/public", ""]), ("/public", [""]), ("", ["/public"])])
def test_the_other_places_of_a_page_exclude_the_serving_prefix(own: str, others: list[str]) -> None:
    found = page_mounts_by_script([(NESTED, "", "/www/", "public/index.php")], own, ["/www/public/"])

    assert found == {"/www/public/index.php": [(NESTED, each) for each in others]}


def test_the_urls_of_scripts_and_pages() -> None:
    assert script_urls("/a.php", "", is_fallback=False) == ["/a.php"]
    assert script_urls("/index.php", "//a", is_fallback=False) == ["/index.php", "/index.php/a", "/"]
    assert set(page_urls(["/n"], "//a%3Fb")) == {"/n/a", "/n/a%3Fb"}
    assert script_urls("/index.php", "", is_fallback=True) == ["/index.php"]
    assert not names_page_below(deny("/a/"), "/index.php")


@pytest.mark.parametrize(
    ("route", "expected"),
    [
        (static(), []),
        (php(), ["index.php"]),
        (php(fallback=""), ["index.php"]),
        (php(fallback="a.php"), ["a.php", "index.php"]),
        (php(fallback="a.cgi"), ["a.cgi"]),
        (php("/d/", fallback="a.php"), ["a.php"]),
        (php(fastcgi=FastCgi("a.php", scripts=("/b.php",))), ["a.php"]),
        (php(fastcgi=FastCgi("a.php", scripts=("/b.php", "/index.php"))), ["a.php", "index.php"]),
    ],
)
def test_the_scripts_that_may_show_every_page(route: Route, expected: list[str]) -> None:
    assert front_controllers(route) == expected


@pytest.mark.parametrize(
    ("url", "shorter"),
    [
        ("/a.txt", []),
        ("/index.html", ["/index", "/", "/"]),
        ("/d/index.html.gz", ["/d/index.html", "/d/index", "/d/", "/d"]),
    ],
)
def test_the_shorter_urls_of_a_file(url: str, shorter: list[str]) -> None:
    assert url_aliases(url) == [url, *shorter]


@pytest.mark.parametrize(
    ("route", "expected"),
    [
        (static("=/.a"), True),
        (static(), False),
        (proxy("=/.a"), False),
    ],
)
def test_only_an_exact_route_serves_a_hidden_name(route: Route, expected: bool) -> None:
    assert serves_name(route, ".a") == expected


@pytest.mark.parametrize(
    ("pattern", "url", "expected"),
    [("/a/", "/a.html", True), ("/a/", "/a/index.html", False), ("/a", "/a.html", False)],
)
def test_a_route_for_a_directory_is_not_meant_for_the_page_beside_it(
    pattern: str, url: str, expected: bool
) -> None:
    assert means_directory(static(pattern), "/a", url_aliases(url)) == expected


@pytest.mark.parametrize(
    ("pattern", "url", "expected"),
    [
        ("~[.]js$", "/a.js.html", True),
        ("~[.]js$", "/a.js.gz", False),
        ("~[.](js|html)$", "/a.js.html", False),
        ("=/a.js", "/a.js.html", False),
        (None, "/a.js.html", False),
    ],
)
def test_a_page_that_a_route_for_another_extension_reaches(
    pattern: str | None, url: str, expected: bool
) -> None:
    assert is_page_behind_extension(static(pattern), "/a.js", url) == expected


@pytest.mark.parametrize(("path", "limits"), [(None, [LIMIT]), ("/index.php/a/", [])])
def test_a_page_keeps_its_limit_unless_a_route_names_its_long_url(
    path: str | None, limits: list[PluginUse]
) -> None:
    assert verdict([php(path), php("/a/", LIMIT)], "/index.php/a/b", "index.php").rate_limits == limits


def test_a_limit_for_the_top_of_a_mount_is_not_one_for_every_page() -> None:
    assert not verdict([php(), NEWS, php("=/news", LIMIT)], "/a", "index.php").rate_limits


@pytest.mark.parametrize(
    ("rule", "is_reached"),
    [
        (prefixes("/s", "/d"), False),
        (rewrite("^/s/(.*)", r"/d/\1"), False),
        (rewrite("^/s/([^/]+)$", r"/d/\1"), True),
        (prefixes("/s", ""), True),
    ],
)
def test_a_rewriting_route_protects_only_the_files_that_it_can_reach(
    rule: PluginUse, is_reached: bool
) -> None:
    routes = [static(), static("/s/", LOGIN, rule, mount="/www")]

    assert is_withheld(routes, "/d/a", "d/a")
    assert is_withheld(routes, "/e/a", "e/a") == is_reached


@pytest.mark.parametrize(("plugin", "expected"), [(LOGIN, False), (LIMIT, True)])
def test_scripts_have_rate_limits_only_if_another_route_adds_one(plugin: PluginUse, expected: bool) -> None:
    routes = [php(), php("/admin/", plugin)]
    checker = factory(routes).for_scripts("web", routes[0])
    assert checker is not None
    assert checker.has_rate_limits is expected


def test_rate_limits_are_assumed_until_the_page_rules_are_known() -> None:
    assert factory([INTERNAL]).for_internal_route("web", INTERNAL, proxy()).has_rate_limits


@pytest.mark.parametrize("host", ["own.test", "other.test", "locked.test", "unknown.test"])
def test_a_route_is_the_only_one_just_for_a_host_that_it_serves_alone(host: str) -> None:
    routes = [
        Route("own", hosts=("own.test",), files=Files("/www")),
        Route("other", hosts=("other.test",), upstream="app"),
        Route("locked", hosts=("locked.test",), path="/a/", files=Files("/www"), plugins=(LOGIN,)),
    ]
    checker = factory(routes).for_route("web", routes[0])
    assert checker is not None
    assert checker.is_only_route(host) is (host == "own.test")


def test_a_host_with_a_protected_route_keeps_its_file_checks() -> None:
    routes = [
        Route("own", hosts=("own.test",), files=Files("/www"), plugins=(OFFICE,)),
        Route("locked", hosts=("locked.test",), files=Files("/www"), plugins=(LOGIN,)),
    ]
    checker = factory(routes).for_route("web", routes[0])
    assert checker is not None
    assert not checker.is_only_route("own.test")
