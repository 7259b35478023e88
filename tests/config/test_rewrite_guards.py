"""A `rewrite` gives no protected page of an HTTP backend a second URL, and refuses no other page."""

from __future__ import annotations

import pytest

from config.harness import ConfigDir
from harness.worker_config import build_worker_config
from lb.http.access.ambiguity import route_request
from lb.http.access.rewrite_guards import create_rewrite_guard
from lb.http.paths import normalise_path
from lb.http.rewriting import path_rewrite_rules, rewritten_target
from lb.http.routes.routing import Router
from lb.http.routes.value_patterns import HeaderCookieQueryLookup

OFFICE = '{ use = "ip_filter", allow = "10.0.0.0/8" }'
SHOP = '[site.shop]\nhost = "shop.test"\ntls = false\nbackends = "127.0.0.1:8000"\n'
STRIP = '{ use = "rewrite", strip_prefix = "/v1" }'
ADD = '{ use = "rewrite", add_prefix = "/app" }'
ADMIN = f'route.admin = {{ path = "/admin/", plugins = {OFFICE} }}\n'
SEPARATE_ADMIN = f'route.admin = {{ path = "/admin/", backends = "127.0.0.1:1", plugins = {OFFICE} }}\n'
DELETE = f'route.delete = {{ path = "/a", query.do = "delete", plugins = {OFFICE} }}\n'
DENY = 'deny = "/admin/"\n'
V1 = f'route.v1 = {{ path = "/v1/", plugins = {STRIP} }}\n'
PUBLIC_V1 = f'route.v1 = {{ path = "~^/v1/", skip = "ip_filter", plugins = {STRIP} }}\n'
WIKI = f'route.v1 = {{ path = "/v1/", backends = "127.0.0.1:1", plugins = {STRIP} }}\n'


def regex(match: str, to: str) -> str:
    return f"{{ use = 'rewrite', match = '{match}', to = '{to}' }}"


LANGUAGE = regex("^/(en|de)/(.*)", r"/\2")
HEALTH = regex("^/health$", "/admin/health")
HELP = regex("^/help/(.*)", r"/admin/help/\1")
SCRIPT = regex("^/([a-z]+)$", r"/\1.php")
PAGE = regex(r"^/view\?page=(.*)", r"/\1")
VERSION = regex("^/admin/assets/v[0-9]+/(.*)", r"/\1")


def is_refused(workdir: ConfigDir, settings: str, target: str) -> bool:
    """Return whether the guard refuses a routed request."""
    config = build_worker_config(workdir.load(SHOP + settings).config, "a", "lb")
    [listener], router = config.listeners, Router(config.routes, config.listeners, ())
    received = target.partition("?")[0]
    path, values = normalise_path(received), HeaderCookieQueryLookup(b"\r\n", target.encode())
    match = route_request(router, listener.name, "shop.test", path, "GET", values)
    assert match.route is not None
    assert match.upstream
    rewritten = rewritten_target(path_rewrite_rules(match.route.plugins), target)
    guard = create_rewrite_guard(router, listener, match.route, match.upstream, ())
    assert guard is not None
    values = HeaderCookieQueryLookup(b"\r\n", rewritten.encode())
    return guard.find_forbidding_route("shop.test", "GET", target, rewritten, values) is not None


@pytest.mark.parametrize("rule", [DENY, ADMIN, 'route.a = { path = "/admin/", respond.status = 404 }\n'])
@pytest.mark.parametrize(
    ("settings", "target"),
    [
        *[(V1, f"/v1/{each}") for each in ("admin", "admin/a", "ADMIN/a", "%61dmin", "admin;a", "admin%2Fa")],
        (f"plugins = {STRIP}", "/v1/admin/a"),
        (f"plugins = {LANGUAGE}", "/de/admin/a"),
        (f"plugins = [{LANGUAGE}, {ADD}]", "/de/admin/a"),
        (f"plugins = [{HEALTH}, {LANGUAGE}]", "/de/admin/a"),
        (f"plugins = {PAGE}", "/view?page=admin/a"),
    ],
)
def test_a_rewrite_does_not_reach_a_protected_page(
    workdir: ConfigDir, rule: str, settings: str, target: str
) -> None:
    assert is_refused(workdir, rule + settings, target)


@pytest.mark.parametrize(
    ("settings", "target"),
    [
        (f'deny = "/app/key"\nplugins = {ADD}', "/key"),
        (f'deny = "=/a@b"\n{V1}', "/v1/a%40b"),
        (f'deny = "=/tool.php"\n{V1}', "/v1/tool.php/a"),
        (DELETE + V1, "/v1/a?do=delete"),
        (DELETE + V1, "/v1/a?do=x&do=delete"),
        (SEPARATE_ADMIN + V1, "/v1/admin"),
        (
            f'{ADMIN}route.assets = {{ path = "/admin/assets/", skip = "ip_filter", plugins = {VERSION} }}',
            "/admin/assets/v1/admin/a",
        ),
    ],
)
def test_each_kind_of_rule_applies_after_a_rewrite(workdir: ConfigDir, settings: str, target: str) -> None:
    assert is_refused(workdir, settings, target)


@pytest.mark.parametrize("rule", [DENY, ADMIN])
@pytest.mark.parametrize(
    ("settings", "target"),
    [
        (V1, "/v1/administration"),
        (V1, "/v1/a%2Fb;c"),
        (WIKI, "/v1/admin"),
        (f'{V1}route.own = {{ path = "/v1/admin/", plugins = {STRIP} }}', "/v1/admin/a"),
        (f'{V1}route.own = {{ path = "=/v1/admin/a", plugins = {STRIP} }}', "/v1/admin/a"),
        (f"plugins = [{HEALTH}, {LANGUAGE}]", "/health"),
        (f"plugins = [{HELP}, {ADD}]", "/help/a"),
        (f"plugins = {HELP}", "/help/a"),
    ],
)
def test_other_pages_and_deliberate_exceptions_stay_available(
    workdir: ConfigDir, rule: str, settings: str, target: str
) -> None:
    assert not is_refused(workdir, rule + settings, target)


@pytest.mark.parametrize(
    ("settings", "target"),
    [
        (f"deny = '~[.]php$'\nplugins = {SCRIPT}", "/about"),
        (f'deny = "/app/"\nplugins = {ADD}', "/a"),
        (f'{ADMIN}route.v1 = {{ path = "/v1/", plugins = [{OFFICE}, {STRIP}] }}', "/v1/admin"),
        (f'{V1}route.rest = {{ path = "/", respond.status = 404 }}', "/v1/a"),
        (f"plugins = {OFFICE}\n{PUBLIC_V1}", "/v1/a"),
    ],
)
def test_a_rule_that_the_route_passes_or_replaces_does_not_apply(
    workdir: ConfigDir, settings: str, target: str
) -> None:
    assert not is_refused(workdir, settings, target)


@pytest.mark.parametrize(
    ("public", "match", "to", "target", "expected"),
    [
        ("=/health", "/v1/(.*)", r"/\1", "/health?/v1/secret", True),
        ("=/health", "/v1/(.*)", r"/app/\1", "/health?/v1/secret", True),
        ("=/health", "^/.*/v1/(.*)", r"/app/\1", "/health?/v1/secret", True),
        ("=/health", r"^/.*/v1/([^?]*)(\?.*)?", r"/app/\1\2", "/health?/v1/secret", True),
        ("/assets/", "/v1/(.*)", r"/\1", "/assets/v1/secret", True),
        ("/js/", "^/[a-z]{2}/(.*)", r"/\1", "/js/secret", True),
        ("/js/", "^/[a-z]{2}/(.*)", r"/app/\1", "/js" + "/a" * 40, True),
        ("/blog/css/", "^/blog/[^/]+/(.*)", r"/blog/\1", "/blog/css/secret", True),
        ("/assets/", "^(/[^/]+)?(/.*[.]php)", r"\2", "/assets/secret.php", True),
        ("~[.]css$", "^(/.*[.]html)", r"\1", "/secret.html/a.css", True),
        ("/en/docs/", "^/[a-z]{2}/(.*)", r"/\1", "/en/docs/a", False),
        ("/docs/", "^/(.*)", r"/index.php?page=\1", "/docs/a", False),
        ("/docs/", "^/.*", "/index.html", "/docs/a", False),
        ("/docs/", "^/docs/(.*?)/?$", r"/app/docs/\1", "/docs/a/?page=2", False),
        ("=/", r"^/\?page=(.*)", r"/\1", "/?page=secret", True),
        ("=/v1/health", "/v1/(.*)", r"/\1", "/v1/health?a=b", False),
        ("=/v1/health", "v1/(.*)", r"/\1", "/v1/health", False),
        ("=/help", r"^/help\?page=(.*)", r"/help/\1", "/help?page=a", False),
    ],
)
def test_a_public_route_is_no_exception_if_the_rewrite_discards_its_path(
    workdir: ConfigDir, public: str, match: str, to: str, target: str, expected: bool
) -> None:
    route = f'route.public = {{ path = "{public}", skip = "ip_filter" }}'

    assert is_refused(workdir, f"plugins = [{OFFICE}, {regex(match, to)}]\n{route}", target) == expected


def test_a_wildcard_in_the_own_rewrite_of_a_public_route_is_deliberate(workdir: ConfigDir) -> None:
    rewrite = regex("^/[a-z]+/(.*)", r"/static/\1")
    route = f'route.public = {{ path = ["/js/", "/css/"], skip = "ip_filter", plugins = {rewrite} }}'

    assert not is_refused(workdir, f"plugins = {OFFICE}\n{route}", "/css/a")


@pytest.mark.parametrize("target", ["/assets/v1/secret", "/assets/v1;a/secret", "/assets/v1%2Fsecret"])
def test_a_later_rewrite_does_not_hide_one_that_discards_the_path(workdir: ConfigDir, target: str) -> None:
    version = regex("/v1/(.*)", r"/\1")
    route = 'route.public = { path = "/assets/", skip = "ip_filter" }'

    assert is_refused(workdir, f"plugins = [{OFFICE}, {version}, {ADD}]\n{route}", target)


@pytest.mark.parametrize(("page", "expected"), [("admin/a", True), ("ADMIN/a", True), ("about", False)])
def test_an_exception_to_deny_keeps_the_other_rules(workdir: ConfigDir, page: str, expected: bool) -> None:
    settings = f"{ADMIN}deny = '~[.]html$'\nplugins = " + regex("^/en/(.*)", r"/\1.html")

    assert is_refused(workdir, settings, f"/en/{page}") == expected


ALIAS = '{ use = "rewrite", strip_prefix = "/v1", add_prefix = "/api" }'


@pytest.mark.parametrize(
    ("rule", "route", "expected"),
    [
        ('path = "/api/", method = "GET"', "", True),
        ('path = "/api/", method = "GET"', 'method = ["GET", "PUT"],', True),
        ('path = "/api/", method = "GET"', 'method = "GET",', False),
        ('path = "/api/", query.do = "delete"', "", True),
        ('path = "/api/", query.do = "delete"', 'query.do = "delete",', False),
        ('path = "/api/"', "", False),
    ],
)
def test_a_rewrite_into_a_path_keeps_the_rules_for_some_of_its_requests(
    workdir: ConfigDir, rule: str, route: str, expected: bool
) -> None:
    settings = f"route.api = {{ {rule}, plugins = {OFFICE} }}\n"
    settings += f'route.v1 = {{ path = "/v1/", {route} plugins = {ALIAS} }}'

    assert is_refused(workdir, settings, "/v1/a?do=delete") == expected


def test_a_rewrite_keeps_the_rule_for_a_parameter_on_any_path(workdir: ConfigDir) -> None:
    settings = f'route.delete = {{ query.do = "delete", plugins = {OFFICE} }}\nplugins = '

    assert is_refused(workdir, settings + regex("^/do/(.*)", r"/a?do=\1"), "/do/delete")


def test_a_public_route_avoids_the_site_login_of_a_route_with_a_condition(workdir: ConfigDir) -> None:
    settings = f'plugins = {OFFICE}\nroute.api = {{ path = "/api/", method = "GET", cache = true }}\n'
    settings += f'route.v1 = {{ path = "/v1/", skip = "ip_filter", plugins = {ALIAS} }}'

    assert not is_refused(workdir, settings, "/v1/a")


@pytest.mark.parametrize(
    ("path", "values", "expected"),
    [("/v1/b", 30, False), ("/v1/b;c%2Fd", 2, False), ("/v1/b;c%2Fd%5Ce./f", 30, True)],
)
def test_a_request_with_too_many_combinations_of_readings_is_refused(
    workdir: ConfigDir, path: str, values: int, expected: bool
) -> None:
    settings = f'{DENY}{V1}route.preview = {{ query.do = "preview" }}\n'
    query = "&".join(f"DO={each}" for each in range(values))

    assert is_refused(workdir, settings, f"{path}?{query}") == expected
