"""A rule for a file also covers the other paths under which a backend may serve that file."""

from dataclasses import replace

import pytest

from http_semantics.test_loose_paths import FILTER, LIMIT, REJECTED, STAFF, selected, with_default_upstream
from http_semantics.test_path_readings import OPEN, deny, forwarded_path, route, router_for
from lb.http.access.file_readings import FILE_NAMES_MAX
from lb.model import NO_ROUTE, FastCgi, Files, Respond, Route


@pytest.mark.parametrize(
    ("pattern", "protected", "unaffected"),
    [
        ("=/a.php", ["/a.php/x", "/A.PHP/x/y.css", "/a.php%2Fx", "/;v/a.php/x"], ["/a.phpx/x", "/b/a.php/x"]),
        (r"~\.sql$", ["/d.sql/x", "/v.a/d.SQL/x/"], ["/d.sql.txt/x", "/sql/x"]),
        ("=/a.7z", ["/a.7z/x"], []),
        ("=/.env", ["/.env/x"], []),
        ("~^/bin/[^/]+$", ["/bin/a.cgi/x"], ["/bin/j.doe/x"]),
        ("=/v1.2", [], ["/v1.2/x"]),
        ("=/a", ["/a/index.html"], ["/a/x"]),
        (r"~/\.(?!well-known/)", [], ["/.well-known/security.txt"]),
        (r"~^/(?!index\.php/|a\.b/)", [], ["/index.php/x", "/a.b/x"]),
        ("=/a/", ["/a/index.html", "/A/Index.PHP", "/a/index.php/x", "/a/index.htm/"], ["/a/b/index.html"]),
        ("=/b/", ["/b/%C4%B1ndex.html"], ["/b/%C3%AFndex.html"]),
        (r"~^/a/[a-z]+\.php$", [], ["/a/"]),
        (r"~^/v1\.2/[a-z]+\.php$", [], ["/v1.2/"]),
        ("=/", ["/index.html"], ["/a/index.html", "/index.css"]),
        ("~^/a/$", ["/a/index.html"], ["/a/other.html"]),
        ("~/$", [], ["/a/index.html"]),
        ("=/a/index.php", ["/a/", "/a", "/A/", "/a/;x"], ["/a/b", "/a/b/", "/"]),
        ("=/%C3%BC/index.html", ["/%C3%9C/"], ["/u/"]),
        ("/a/index.html", ["/a/"], ["/a/b"]),
        (r"~^/a/index\.(php|html)$", ["/a/"], ["/b/"]),
        (r"~/index\.php$", [], ["/", "/a/"]),
        (r"~^/a/[^/]*\.php$|^/index$", [], ["/a/"]),
        (r"~\.php$", ["/a.php/x"], ["/", "/a/"]),
    ],
)
def test_a_rule_covers_path_info_and_index_files(
    pattern: str, protected: list[str], unaffected: list[str]
) -> None:
    refusal = Route("refusal", path=pattern, respond=Respond(404))
    for rule in (deny(pattern), route("login", pattern, login=True), refusal):
        router = router_for(OPEN, rule)

        assert {path: selected(router, path) for path in protected} == dict.fromkeys(protected, rule.name)
        assert [forwarded_path(router, path) for path in unaffected] == unaffected


def test_refusing_the_top_index_file_leaves_the_home_page_open() -> None:
    assert selected(router_for(OPEN, deny("/index.php")), "/") == "open"
    assert selected(router_for(OPEN, route("login", "=/index.php", login=True)), "/") == "login"


def test_an_exemption_by_extension_does_not_cover_a_script() -> None:
    router = router_for(STAFF, route("open", r"~\.css$"))

    assert selected(router, "/tool.php/a.css") == "staff"
    assert [selected(router, path) for path in ("/v1.2/a.css", "/chart.js/a.css")] == ["open", "open"]


@pytest.mark.parametrize(
    ("public", "protected", "path"),
    [
        ("/index.php/share/", "/", "/index.php/share/x"),
        (r"~^/index\.php/share/", "/", "/index.php/share/x"),
        ("/index.php/", r"~\.php$", "/index.php/Page"),
        ("/a/index.html", "=/a/", "/a/index.html"),
        ("=/a/", "=/a/index.php", "/a/"),
        ("/files/", r"~\.sql$", "/files/d.sql/x"),
    ],
)
def test_a_route_that_is_meant_for_the_path_allows_it(public: str, protected: str, path: str) -> None:
    router = router_for(STAFF, route("open", public), route("login", protected, login=True))

    assert forwarded_path(router, path) == path


@pytest.mark.parametrize(
    ("public", "protected", "path"),
    [
        (r"~\.php(/|$)", "=/tool.php", "/tool.php/x"),
        ("/tool.php", "=/tool.php", "/tool.php/x"),
        ("/a/", "=/a/", "/a/index.html"),
        ("/a/", "=/a/index.php", "/a/"),
    ],
)
def test_a_broader_public_route_is_no_exception(public: str, protected: str, path: str) -> None:
    router = router_for(route("open", public), route("login", protected, login=True))

    assert selected(router, path) == "login"


def test_these_readings_never_select_another_destination() -> None:
    tool = replace(route("tool", "=/tool.php", login=True), upstream="tools")

    assert selected(router_for(OPEN, tool), "/tool.php/x") == REJECTED


def test_a_backend_does_not_get_a_protected_script_before_dot_segments() -> None:
    assert forwarded_path(router_for(OPEN, deny("=/tool.php")), "/tool.php/../x") == "/x"


def test_static_files_are_left_to_their_own_guards() -> None:
    files = replace(OPEN, upstream=None, files=Files("/srv/site"))

    assert selected(router_for(files, deny(r"~\.sql$")), "/d.sql/readme.txt") == "open"


def test_further_file_names_do_not_hide_the_first() -> None:
    path = "/tool.php" + "/a.b" * (2 * FILE_NAMES_MAX)

    assert selected(router_for(OPEN, deny("=/tool.php")), path) == "deny"


@pytest.mark.parametrize(
    ("pattern", "path"),
    [("~^/bin/[^/]+$", "/bin/a.cgi/x"), ("=/a/index.php", "/a/"), ("=/a/", "/a/index.php")],
)
def test_these_readings_apply_before_a_default_upstream_and_to_hosts_with_other_routes(
    pattern: str, path: str
) -> None:
    login = route("login", pattern, login=True)
    other = replace(route("other", "/other"), hosts=("a.example",))

    assert selected(with_default_upstream(login), path) == "login"
    assert selected(router_for(OPEN, login, other), path, host="a.example") == "login"


def test_an_exemption_for_one_host_does_not_cover_a_script() -> None:
    public = replace(route("open", r"~\.css$"), hosts=("a.example",))

    assert selected(router_for(STAFF, public), "/tool.php/a.css", host="a.example") == "staff"


@pytest.mark.parametrize(
    "rest",
    [
        Route("none", respond=Respond(404), refusal=NO_ROUTE),
        replace(STAFF, upstream="tools"),
    ],
)
def test_a_script_that_has_no_further_protection_does_not_affect_the_paths_below_it(rest: Route) -> None:
    assert selected(router_for(rest, route("styles", r"~\.css$", login=True)), "/a.php/b.css") == "styles"


@pytest.mark.parametrize(
    ("broad", "narrow", "path", "unaffected"),
    [
        ("~^/reports/[^/]+$", r"~\.sql$", "/reports/d.sql/x", "/reports/j.doe/x"),
        ("~^/[a-z]+/(.*/)?$", "~^/a/$", "/a/index.html", "/b/index.html"),
        (r"~^/[a-z]+/[^/]+\.php$", r"~^/a/index\.php$", "/a/", "/b/"),
    ],
)
def test_a_rule_for_all_names_does_not_cancel_a_rule_for_one(
    broad: str, narrow: str, path: str, unaffected: str
) -> None:
    for rule in (deny(broad), route("login", broad, login=True)):
        router = router_for(OPEN, rule, replace(rule, path=narrow))

        assert [selected(router, each) for each in (path, unaffected)] == [rule.name, "open"]


def test_a_rule_for_all_names_does_not_conflict_with_a_rule_for_one_that_applies() -> None:
    broad = replace(route("reports", "~^/reports/[^/]+$"), plugins=(FILTER,))
    narrow = route("login", "=/reports/d.sql", login=True)

    assert selected(router_for(OPEN, broad, narrow), "/Reports/d.sql/x") == "login"


@pytest.mark.parametrize(
    "narrow",
    [
        replace(route("uploads", r"~\.sql$", login=True), methods=("PUT",)),
        replace(route("limited", r"~\.sql$"), plugins=(LIMIT,)),
    ],
)
def test_a_rule_for_one_name_counts_only_if_it_would_protect_the_request(narrow: Route) -> None:
    router = router_for(OPEN, route("login", "~^/reports/[^/]+$", login=True), narrow)

    assert selected(router, "/reports/d.sql/x") == "open"


@pytest.mark.parametrize(
    ("pattern", "protected", "unaffected"),
    [
        ("/a/", ["/index.php/a/x", "/index.phpa/x", "/Index.PHP/A"], ["/index.php/ab", "/b/index.php/a"]),
        ("/a/b", ["/index.php/a%2Fb", "/index.php%2Fa/b", "/index.php/a;v/b"], ["/index.php/a%2Fc"]),
        ("=/blog/a", ["/blog/index.php/a", "/blog/index.php/a%3Fx"], ["/blog/index.php", "/blog/b.php/a"]),
        ("~^/[^/.]+$", ["/index.php/a"], ["/index.php/a/b"]),
        ("/index.php/a/b", ["/a/b", "/A/b/c", "/a/b%2Fc", "/index.phpa/b"], ["/a", "/index.php/a"]),
        (r"~^/blog/index\.php/a", ["/blog/a"], ["/a", "/news/a"]),
        (r"~^/index\.php/.", ["/index.php/a"], ["/a"]),
    ],
)
def test_a_rule_covers_its_page_with_and_without_the_front_controller(
    pattern: str, protected: list[str], unaffected: list[str]
) -> None:
    for rule in (deny(pattern), route("login", pattern, login=True)):
        router = router_for(OPEN, rule)

        assert {path: selected(router, path) for path in protected} == dict.fromkeys(protected, rule.name)
        assert [forwarded_path(router, path) for path in unaffected] == unaffected


def test_the_page_after_the_front_controller_only_adds_protection() -> None:
    assert selected(router_for(STAFF, route("open", "/a/")), "/index.php/a/") == "staff"
    assert forwarded_path(router_for(OPEN, deny("/a/")), "/index.php/a/../b") == "/index.php/b"


def test_a_public_route_below_the_front_controller_keeps_narrower_rules() -> None:
    router = router_for(STAFF, route("open", "/index.php/share/"), deny("/share/secret"))

    assert [selected(router, f"/index.php/share/{each}") for each in ("a", "secret")] == ["open", "deny"]


def test_a_rate_limit_covers_its_page_after_the_front_controller() -> None:
    router = router_for(OPEN, replace(route("login", "=/login"), plugins=(LIMIT,)))

    assert selected(router, "/index.php/login") == "login"


@pytest.mark.parametrize(("fallback", "expected"), [("index.php", "open"), ("app.php", "deny"), ("", "deny")])
def test_only_the_pages_of_the_fallback_are_left_to_the_file_guards(fallback: str, expected: str) -> None:
    router = router_for(replace(OPEN, fastcgi=FastCgi(fallback=fallback)), deny("/a/"))

    assert selected(router, "/index.php/a/") == expected
