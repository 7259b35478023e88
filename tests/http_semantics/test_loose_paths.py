"""Protection ignores letter case and a final slash, although routing does not."""

from dataclasses import replace
from typing import Any, Final

import pytest

from http_semantics.test_path_readings import OPEN, deny, forwarded_path, route, router_for
from lb.errors import ClientError
from lb.http.access.ambiguity import PathReadings, route_request
from lb.http.paths import normalise_path
from lb.http.routes.routing import Router
from lb.http.routes.value_patterns import HeaderCookieQueryLookup
from lb.model import NO_ROUTE, Files, Listener, PluginUse, Respond, Route

ADMIN: Final = route("admin", "/admin/", login=True)
STAFF: Final = route("staff", None, login=True)
FILTER: Final = PluginUse("ip_filter", "site.s", "closed", "{}")
LIMIT: Final = PluginUse("rate_limit", "site.s", "closed", "{}")
COMPRESS: Final = PluginUse("compress", "site.s", "closed", "{}")
REJECTED: Final = "400"


def with_default_upstream(*routes: Route) -> Router:
    return Router(routes, [Listener("web", (), upstream="app")], ["app"])


def selected(router: Router, target: str, *, host: str = "", method: str = "GET") -> str:
    """Return the name of the route that handles a request, or `REJECTED`."""
    values = HeaderCookieQueryLookup(b"\r\n", target.encode())
    try:
        match = route_request(router, "web", host, normalise_path(target.partition("?")[0]), method, values)
    except ClientError:
        return REJECTED
    return match.route.name if match.route is not None else ""


@pytest.mark.parametrize(
    ("pattern", "protected", "unaffected"),
    [
        (
            "/admin/",
            ["/Admin", "/ADMIN/x", "/%41dmin/x", "/Admin;v=1/x", "/Admin%2Fx"],
            ["/Admins", "/x/Admin"],
        ),
        ("/Admin", ["/admin/x"], ["/admins"]),
        ("=/a/b", ["/a/b/", "/A/B", "/a/B/", "/a/b/.", "/a/b/x/..", "/a/b%2F", "/a/b/;x"], ["/a/b/c", "/a/"]),
        ("=/a/", ["/a", "/A/", "/A"], ["/a/b"]),
        (r"~\.sql$", ["/d.sql/", "/d.SQL", "/d.Sql/.", "/d.sql%2F%2F", "/d.sql\\"], ["/d.sqlx/"]),
        ("~^/admin/", ["/Admin/x", "/admin", "/ADMIN"], ["/admins"]),
        ("~^/[^a]", ["/b"], ["/", "/a"]),
        ("~/$", ["/a/"], ["/a", "/a/b"]),
        ("~^/users/[^/]+/", ["/Users/bob/x"], ["/users/bob"]),
        ("~^/(?-i:README)$", ["/README/"], ["/readme"]),
        ("/caf%C3%A9", ["/CAF%C3%89/x"], ["/cafe"]),
        ("/half-50%25", ["/Half-50%25/x"], ["/half-50"]),
        ("/kiosk", ["/%E2%84%AAiosk", "/k%C4%B1osk", "/k%C4%B0osk", "/kio%C5%BFk"], ["/ki%C3%B6sk"]),
        ("~^/kiosk", ["/%E2%84%AAiosk", "/k%C4%B1osk", "/k%C4%B0osk", "/kio%C5%BFk"], ["/ki%C3%B6sk"]),
    ],
)
def test_a_rule_covers_other_letter_case_and_a_final_slash(
    pattern: str, protected: list[str], unaffected: list[str]
) -> None:
    refusal = Route("refusal", path=pattern, respond=Respond(404))
    for rule in (deny(pattern), route("login", pattern, login=True), refusal):
        router = router_for(OPEN, rule)

        assert {path: selected(router, path) for path in protected} == dict.fromkeys(protected, rule.name)
        assert [forwarded_path(router, path) for path in unaffected] == unaffected


def test_routing_without_protection_is_case_sensitive() -> None:
    api = replace(route("api", "/api/"), upstream="api", plugins=(LIMIT,))
    redirect = Route("redirect", path="=/wiki", respond=Respond(301, location="/wiki/"), site="s")
    no_destination = Route("none", path="=/docs", respond=Respond(404), refusal=NO_ROUTE)
    router = router_for(OPEN, ADMIN, api, redirect, no_destination)

    assert [selected(router, path) for path in ("/API/x", "/wiki/", "/docs/")] == ["open"] * 3


@pytest.mark.parametrize(
    "other",
    [
        replace(ADMIN, upstream="tools"),
        replace(ADMIN, upstream=None, split=(("app", 0.5), ("tools", 0.5))),
        replace(ADMIN, files=Files("/srv/private")),
    ],
)
def test_a_loose_match_never_selects_another_destination(other: Route) -> None:
    assert selected(router_for(OPEN, other), "/Admin/x") == REJECTED


@pytest.mark.parametrize("plugin", [FILTER, LIMIT])
def test_a_loose_match_never_skips_a_plugin(plugin: PluginUse) -> None:
    site = replace(OPEN, plugins=(plugin,))
    inheriting = replace(ADMIN, plugins=(plugin, *ADMIN.plugins))

    assert selected(router_for(site, ADMIN), "/Admin/x") == REJECTED
    assert selected(router_for(site, inheriting), "/Admin/x") == "admin"


def test_a_loose_match_never_selects_an_exemption() -> None:
    public = route("public", "/admin/public/")
    closed = route("closed", None, in_maintenance=True)

    assert selected(router_for(OPEN, ADMIN, public), "/Admin/public/x") == "admin"
    assert selected(router_for(STAFF, public), "/admin/Public/x") == "staff"
    assert selected(router_for(closed, ADMIN), "/Admin/x") == REJECTED


def test_a_path_that_matches_several_routes_loosely_needs_the_protection_of_all() -> None:
    stricter = replace(ADMIN, name="root", path="/admin/root", plugins=(*ADMIN.plugins, FILTER))
    different = replace(stricter, plugins=(FILTER,))

    assert selected(router_for(OPEN, ADMIN, stricter), "/Admin/Root") == "root"
    assert selected(router_for(OPEN, ADMIN, stricter), "/admin/Root") == "root"
    assert selected(router_for(OPEN, ADMIN, different), "/Admin/Root") == REJECTED
    assert selected(router_for(OPEN, ADMIN, deny("/admin/keys")), "/Admin/Keys") == "deny"


@pytest.mark.parametrize(
    ("public", "protected", "path"),
    [
        ("/API/", "/api/", "/API/x"),
        ("/API/v1/", "/api/", "/API/v1/x"),
        ("=/status/", "=/status", "/status/"),
        ("/status/", "=/status", "/status/"),
        ("=/Dump.SQL", r"~\.sql$", "/Dump.SQL"),
        ("~^/api/", "~^/API/", "/api/x"),
    ],
)
def test_a_route_with_the_spelling_of_the_request_allows_it(public: str, protected: str, path: str) -> None:
    for rule in (deny(protected), route("login", protected, login=True)):
        assert forwarded_path(router_for(STAFF, route("open", public), rule), path) == path


@pytest.mark.parametrize(
    ("public", "rule", "path"),
    [
        ("/API/", route("login", "/api/internal/", login=True), "/API/internal/x"),
        ("/api/", route("login", "=/api/keys", login=True), "/api/keys/"),
        ("/status", route("login", "=/status", login=True), "/status/"),
        (r"~\.css$", ADMIN, "/Admin/x.css"),
        ("/files/", deny(r"~\.sql$"), "/files/d.sql/"),
        ("/files/of/all/users/", deny(r"~\.sql$"), "/files/of/all/users/d.SQL"),
        ("/api", deny("~^/api/[^/]*$"), "/api/keys/"),
    ],
)
def test_a_broader_public_route_is_no_exception(public: str, rule: Route, path: str) -> None:
    assert selected(router_for(OPEN, route("open", public), rule), path) == rule.name


def test_a_loose_match_has_the_precedence_of_a_strict_one() -> None:
    router = router_for(OPEN, route("open", "/files/"), route("login", r"~\.sql$", login=True))
    assert [selected(router, path) for path in ("/files/d.sql", "/files/d.SQL")] == ["open", "open"]

    for admin_host, open_host, expected in (
        ("a.example", "*.example", "admin"),
        ("*.example", "a.example", "open"),
    ):
        admin, public = replace(ADMIN, hosts=(admin_host,)), replace(OPEN, hosts=(open_host,), path="/")
        assert selected(router_for(admin, public), "/Admin/x", host="a.example") == expected
        assert selected(router_for(admin, public), "/admin/x", host="a.example") == expected


def test_a_loose_match_for_the_exact_host_comes_before_any_route_for_a_wildcard() -> None:
    public = replace(route("open", "/files/"), hosts=("*.example",))
    login = replace(route("login", r"~\.sql$", login=True), hosts=("a.example",))

    assert selected(router_for(public, login), "/files/d.SQL", host="a.example") == "login"


def test_a_loose_match_comes_before_the_default_upstream() -> None:
    assert selected(with_default_upstream(ADMIN), "/Admin/x") == "admin"


def test_a_loose_match_applies_only_if_it_adds_protection() -> None:
    stricter = replace(ADMIN, name="stricter", path="/admin/a", plugins=(*ADMIN.plugins, FILTER))
    router = router_for(STAFF, ADMIN, stricter, replace(ADMIN, path="/admin/a/b"))

    assert [selected(router, path) for path in ("/Admin/x", "/Admin/a/b")] == ["staff", "stricter"]


def test_deny_comes_before_another_refusal_that_matches_loosely() -> None:
    gone = Route("gone", path="/admin/keys", respond=Respond(410))

    assert selected(router_for(OPEN, gone, deny("/admin")), "/Admin/Keys") == "deny"


def test_the_other_conditions_of_a_route_still_apply() -> None:
    router = router_for(OPEN, replace(ADMIN, methods=("POST",), query=(("do", "delete"),)))

    assert selected(router, "/Admin?do=delete", method="POST") == "admin"
    assert selected(router, "/Admin?do=delete") == "open"
    assert selected(router, "/Admin?do=view", method="POST") == "open"
    assert selected(router, "/Admin?do=view&d%6F=delete", method="POST") != "open"


def test_client_certificates_and_maintenance_mode_count_as_protection() -> None:
    certified = replace(route("certified", "/admin/"), requires_client_cert=True)
    closed = route("closed", "/admin/", in_maintenance=True)

    for rule in (certified, closed):
        assert selected(router_for(OPEN, rule), "/Admin/x") == rule.name


@pytest.mark.parametrize(("path", "sent"), [("/Admin/../x", "/x"), ("//x/Admin", "/x/Admin")])
def test_a_path_that_passes_through_a_loose_match_is_forwarded_in_normal_form(path: str, sent: str) -> None:
    assert forwarded_path(router_for(OPEN, ADMIN), path) == sent


def test_the_index_of_many_regular_expressions_also_matches_loosely() -> None:
    router = router_for(OPEN, *(deny(rf"~\.x{number}$") for number in range(32)))
    list(router.index_patterns())

    assert [selected(router, path) for path in ("/a.X7/", "/a.y7/")] == ["deny", "open"]


def test_a_rate_limit_covers_other_letter_case_and_a_final_slash() -> None:
    login = replace(route("login", "=/login"), plugins=(LIMIT,))
    router = router_for(OPEN, login, route("own", "=/LOGIN"))

    assert [selected(router, path) for path in ("/Login", "/login/", "/Login;v=1")] == ["login"] * 3
    assert [selected(router, path) for path in ("/login/x", "/LOGIN")] == ["open", "own"]


def test_a_rate_limit_also_applies_to_a_request_that_a_protected_route_has_taken() -> None:
    login = replace(ADMIN, name="login", path="/admin/login", plugins=(*ADMIN.plugins, LIMIT))

    assert selected(router_for(OPEN, ADMIN, login), "/admin/Login") == "login"
    assert selected(router_for(OPEN, ADMIN, login), "/Admin/Login") == "login"


def test_a_rate_limit_never_takes_protection_away() -> None:
    login = replace(route("login", "=/login"), plugins=(LIMIT,))

    assert selected(router_for(STAFF, login), "/Login") == "staff"
    assert selected(router_for(route("closed", None, in_maintenance=True), login), "/Login") == "closed"


def test_a_rate_limit_applies_only_if_the_other_conditions_of_its_route_hold() -> None:
    router = router_for(OPEN, replace(route("login", "=/login"), plugins=(LIMIT,), methods=("POST",)))

    assert [selected(router, "/Login", method=each) for each in ("POST", "GET")] == ["login", "open"]


@pytest.mark.parametrize(
    "limit", [LIMIT, replace(LIMIT, settings='{"rate": "9/s"}'), replace(LIMIT, config_path="route.api")]
)
def test_a_broader_route_does_not_take_a_request_from_a_rate_limit(limit: PluginUse) -> None:
    login = replace(route("login", "=/api/login"), plugins=(LIMIT,))
    api = replace(route("api", "/api"), plugins=(limit,))

    for path in ("/API/Login", "/API/Login;v=1"):
        assert selected(router_for(OPEN, login, api), path) == "login"


def test_a_route_with_equal_settings_counts_other_spellings_of_its_path_itself() -> None:
    login = replace(route("login", "=/api/login"), plugins=(LIMIT,))
    api = replace(route("api", "/api"), plugins=(replace(LIMIT, config_path="route.api"),))

    assert selected(router_for(OPEN, login, api), "/api/Login") == "login"


@pytest.mark.parametrize(("others", "expected"), [((), "api"), ((COMPRESS,), "login")])
def test_a_broader_route_adds_its_rate_limit_unless_a_plugin_would_be_lost(
    others: tuple[PluginUse, ...], expected: str
) -> None:
    login = replace(route("login", "=/api/login"), plugins=(LIMIT, *others))
    api = replace(route("api", "/api"), plugins=(LIMIT, replace(LIMIT, settings='{"rate": "9/s"}')))

    assert selected(router_for(OPEN, login, api), "/API/Login") == expected


def test_a_rate_limit_never_selects_a_fixed_response() -> None:
    site = replace(OPEN, upstream=None, split=(("app", 0.5), ("canary", 0.5)))
    moved = replace(site, name="moved", path="/old", respond=Respond(301, location="/"), plugins=(LIMIT,))

    assert selected(router_for(site, moved), "/Old") == "open"


def test_a_rate_limit_on_static_files_covers_only_its_own_spelling() -> None:
    site = replace(OPEN, upstream=None, files=Files("/srv/site"))
    videos = replace(site, name="videos", path="/videos", inherits_destination=True, plugins=(LIMIT,))

    assert [selected(router_for(site, videos), path) for path in ("/videos", "/Videos")] == ["videos", "open"]


@pytest.mark.parametrize(
    ("own", "upstream", "expected"), [((), "app", 1), ((LIMIT,), "app", 0), ((), "tools", 0)]
)
def test_the_conditions_of_a_rate_limit_are_checked_once_and_only_if_it_could_apply(
    own: tuple[PluginUse, ...], upstream: str, expected: int
) -> None:
    login = replace(route("login", "=/login"), upstream=upstream, plugins=(LIMIT,), query=(("do", "send"),))
    lookups = []

    def count(key: object) -> tuple[()]:
        lookups.append(key)
        return ()

    PathReadings(router_for(replace(OPEN, plugins=own), login), "web", "", "GET", count).route("/Login")

    assert len(lookups) == expected


def test_the_work_for_a_request_is_linear_in_the_number_of_routes() -> None:
    tenants = [replace(ADMIN, name=f"t{number}", query=(("tenant", str(number)),)) for number in range(50)]
    values, lookups = HeaderCookieQueryLookup(b"\r\n", b"/admin/x"), []

    def count(*arguments: Any) -> Any:
        lookups.append(arguments)
        return values.get(*arguments)

    assert PathReadings(router_for(OPEN, *tenants), "web", "", "GET", count).route("/admin/x").route == OPEN
    assert len(lookups) <= 3 * len(tenants)
