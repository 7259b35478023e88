"""A `rewrite` gives no protected page of an HTTP backend a second URL, and refuses no other page."""

import pytest

from config.guarded_site import GuardedSite
from config.harness import ConfigDir
from lb.errors import ClientError
from lb.http.routes.value_patterns import HeaderCookieQueryLookup
from lb.http.work_budget import WORK_MAX, WorkBudget

OFFICE = '{ use = "ip_filter", allow = "10.0.0.0/8" }'
SHOP = '[site.shop]\nhost = "shop.test"\ntls = false\nbackends = "127.0.0.1:8000"\n'
STRIP = '{ use = "rewrite", strip_prefix = "/v1" }'
ADD = '{ use = "rewrite", add_prefix = "/app" }'
ADMIN = f'route.admin = {{ path = "/admin/", plugins = {OFFICE} }}\n'
SEPARATE_ADMIN = f'route.admin = {{ path = "/admin/", backends = "127.0.0.1:1", plugins = {OFFICE} }}\n'
DELETE = f'route.delete = {{ path = "/a", query.do = "delete", plugins = {OFFICE} }}\n'
DENY = 'deny = "/admin/"\n'
V1 = f'route.v1 = {{ path = "/v1/", plugins = {STRIP} }}\n'
PUBLIC_V1 = f'route.v1 = {{ path = "~^/v1/", skip = "ip_filter", exposes = "/", plugins = {STRIP} }}\n'
WIKI = f'route.v1 = {{ path = "/v1/", backends = "127.0.0.1:1", plugins = {STRIP} }}\n'


def regex(match: str, to: str) -> str:
    return f"{{ use = 'rewrite', match = '{match}', to = '{to}' }}"


LANGUAGE = regex("^/(en|de)/(.*)", r"/\2")
HEALTH = regex("^/health$", "/admin/health")
HELP = regex("^/help/(.*)", r"/admin/help/\1")
SCRIPT = regex("^/([a-z]+)$", r"/\1.php")
VERSION = regex("^/admin/assets/v[0-9]+/(.*)", r"/\1")


def is_refused(workdir: ConfigDir, settings: str, target: str) -> bool:
    """Return whether the guard refuses a routed request."""
    return GuardedSite(workdir, SHOP + settings, allow_closed=True).request(target).refusal is not None


@pytest.mark.parametrize("rule", [DENY, ADMIN, 'route.a = { path = "/admin/", respond.status = 404 }\n'])
@pytest.mark.parametrize(
    ("settings", "target"),
    [
        *[(V1, f"/v1/{each}") for each in ("admin", "admin/a", "ADMIN/a", "%61dmin", "admin;a", "admin%2Fa")],
        (f"plugins = {STRIP}", "/v1/admin/a"),
        (f"plugins = {LANGUAGE}", "/de/admin/a"),
        (f"plugins = [{LANGUAGE}, {ADD}]", "/de/admin/a"),
        (f"exposes = '=/admin/health'\nplugins = [{HEALTH}, {LANGUAGE}]", "/de/admin/a"),
        (f"plugins = {HELP}", "/help/a"),
        (f"plugins = {HEALTH}", "/health"),
        (f"exposes = '/'\nplugins = {STRIP}", "/v1/admin/a"),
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
        (f'{V1}route.own = {{ path = "/v1/admin/", exposes = "/admin/", plugins = {STRIP} }}', "/v1/admin/a"),
        (
            f'{V1}route.own = {{ path = "=/v1/admin/a", exposes = "=/admin/a", plugins = {STRIP} }}',
            "/v1/admin/a",
        ),
        (f"exposes = '=/admin/health'\nplugins = [{HEALTH}, {LANGUAGE}]", "/health"),
        (f"exposes = '/app/admin/help/'\nplugins = [{HELP}, {ADD}]", "/help/a"),
        (f"exposes = '/admin/help/'\nplugins = {HELP}", "/help/a"),
    ],
)
def test_other_pages_and_deliberate_exceptions_stay_available(
    workdir: ConfigDir, rule: str, settings: str, target: str
) -> None:
    assert not is_refused(workdir, rule + settings, target)


@pytest.mark.parametrize(
    ("settings", "target"),
    [
        (f"deny = '~[.]php$'\nexposes = '~[.]php$'\nplugins = {SCRIPT}", "/about"),
        (f'deny = "/app/"\nexposes = "/app/"\nplugins = {ADD}', "/a"),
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
        ("~[.]css$", "^/order/([0-9]+)-.*$", r"/orders/\1", "/order/5-a.css", True),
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
        ("=/v1/health", "/v1/(.*)", r"/\1", "/v1/health?a=b", False),
        ("=/v1/health", "v1/(.*)", r"/\1", "/v1/health", False),
    ],
)
def test_a_public_route_reaches_only_the_targets_that_it_names(
    workdir: ConfigDir, public: str, match: str, to: str, target: str, expected: bool
) -> None:
    exposes = ["/docs/", "/app/docs/", "=/health", "=/index.php", "=/index.html"]
    route = f'route.public = {{ path = "{public}", skip = "ip_filter", exposes = {exposes} }}'

    assert is_refused(workdir, f"plugins = [{OFFICE}, {regex(match, to)}]\n{route}", target) == expected


@pytest.mark.parametrize("target", ["/assets/v1/secret", "/assets/v1;a/secret", "/assets/v1%2Fsecret"])
def test_a_later_rewrite_does_not_hide_one_that_discards_the_path(workdir: ConfigDir, target: str) -> None:
    version = regex("/v1/(.*)", r"/\1")
    route = 'route.public = { path = "/assets/", skip = "ip_filter", exposes = "/app/assets/" }'

    assert is_refused(workdir, f"plugins = [{OFFICE}, {version}, {ADD}]\n{route}", target)


@pytest.mark.parametrize(("page", "expected"), [("admin/a", True), ("ADMIN/a", True), ("about", False)])
def test_an_exception_to_deny_keeps_the_other_rules(workdir: ConfigDir, page: str, expected: bool) -> None:
    settings = f"{ADMIN}deny = '~[.]html$'\nexposes = '~[.]html$'\nplugins = " + regex(
        "^/en/(.*)", r"/\1.html"
    )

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
    settings += f'route.v1 = {{ path = "/v1/", {route} exposes = "/api/", plugins = {ALIAS} }}'

    assert is_refused(workdir, settings, "/v1/a?do=delete") == expected


def test_a_rewrite_keeps_the_rule_for_a_parameter_on_any_path(workdir: ConfigDir) -> None:
    settings = f'exposes = "/"\nroute.delete = {{ query.do = "delete", plugins = {OFFICE} }}\nplugins = '

    assert is_refused(workdir, settings + regex("^/do/(.*)", r"/a?do=\1"), "/do/delete")


def test_a_public_route_avoids_the_site_login_of_a_route_with_a_condition(workdir: ConfigDir) -> None:
    settings = f'plugins = {OFFICE}\nroute.api = {{ path = "/api/", method = "GET", cache = true }}\n'
    settings += f'route.v1 = {{ path = "/v1/", skip = "ip_filter", exposes = "/api/", plugins = {ALIAS} }}'

    assert not is_refused(workdir, settings, "/v1/a")


def test_a_narrower_check_applies_although_the_site_login_is_waived(workdir: ConfigDir) -> None:
    other = OFFICE.replace("10.", "11.")
    settings = f'plugins = {OFFICE}\nroute.api = {{ path = "/api/", method = "GET", plugins = {other} }}\n'
    settings += f'route.v1 = {{ path = "/v1/", skip = "ip_filter", exposes = "/api/", plugins = {ALIAS} }}'

    assert is_refused(workdir, settings, "/v1/a")


def test_a_route_does_not_inherit_what_its_site_exposes(workdir: ConfigDir) -> None:
    settings = f'deny = "/app/"\nexposes = "/app/"\nplugins = {ADD}\nroute.a.path = "/a/"'

    assert [is_refused(workdir, settings, each) for each in ("/a/x", "/b/x")] == [True, False]


@pytest.mark.parametrize(
    ("rewrite", "refused", "served"),
    [
        (
            '{ use = "rewrite", strip_prefix = "/staff", add_prefix = "/in" }',
            ["/in", "/in/a", "/IN/a", "/in;x/a", "/in%2Fa", "/in/../a", "/v1/in/a", "/index.php/in/a"],
            ["/inside", "/v1/a", "/a/in/b"],
        ),
        (
            regex("^/staff/([a-z]+)$", r"/in/\1.php"),
            ["/in/a.php", "/in/A.php/", "/in/a.php/b"],
            ["/in/1.php"],
        ),
        (regex("^/staff(/.*)", r"/in/\1"), ["/in/a"], ["/a"]),
        (regex("^/staff/list$", "/in/"), ["/in", "/in/index.html"], ["/in/a"]),
        (regex("^/staff/([0-9]+)-.*", r"/in/\1/view"), ["/v1/in/5/view", "/v1/IN/5/view/"], ["/v1/in/5"]),
    ],
)
def test_a_rule_protects_the_targets_of_its_own_rewrite(
    workdir: ConfigDir, rewrite: str, refused: list[str], served: list[str]
) -> None:
    settings = f'{V1}route.staff = {{ path = "/staff/", plugins = [{OFFICE}, {rewrite}] }}\n'
    site = GuardedSite(workdir, SHOP + settings + 'exposes = "/in/"' * ("view" in rewrite))

    assert [each for each in refused + served if site.request(each).refusal] == refused


@pytest.mark.parametrize(
    ("exposes", "served"),
    [
        ('"/users/"', ["/u/7", "/u/8"]),
        ('"/"', ["/u/7", "/u/8"]),
        ("'~^/users/[^/]+/avatar$'", ["/u/7", "/u/8"]),
        ('"=/users/7/avatar"', ["/u/7"]),
        ('"/users/root/"', ["/u/root"]),
        ("[]", []),
    ],
)
def test_an_entry_waives_the_rules_that_cover_it_on_another_route_of_the_upstream(
    workdir: ConfigDir, exposes: str, served: list[str]
) -> None:
    avatar = regex("^/u/([^/]+)$", r"/users/\1/avatar")
    settings = f"""plugins = {OFFICE}
        deny = "/v1/users/root/"
        {WIKI}
        [site.shop.route.avatars]
        path = "/u/"
        upstream = "shop.v1"
        skip = "ip_filter"
        exposes = {exposes}
        plugins = {avatar}
    """
    site = GuardedSite(workdir, SHOP + settings, allow_closed=True)

    assert [each for each in ("/u/7", "/u/8", "/u/root") if not site.request(each).refusal] == served


@pytest.mark.parametrize("rewrite", [STRIP, LANGUAGE])
def test_a_public_route_without_a_rewrite_needs_only_skip(workdir: ConfigDir, rewrite: str) -> None:
    settings = f'plugins = [{OFFICE}, {rewrite}]\nroute.a = {{ path = "/public/", skip = "ip_filter" }}'

    assert not is_refused(workdir, settings, "/public/a")


def test_a_rewrite_after_forward_auth_reaches_only_the_named_targets(workdir: ConfigDir) -> None:
    login = '{ use = "forward_auth", url = "http://127.0.0.1:9/" }'
    site = GuardedSite(workdir, f'{SHOP}plugins = [{LANGUAGE}, {login}, {STRIP}]\nexposes = "/docs/"')

    assert [each for each in ("/a", "/en/a", "/v1/docs/a", "/v1/a") if site.request(each).refusal] == [
        "/v1/a"
    ]


def test_the_guard_stops_when_the_work_budget_is_used_up(workdir: ConfigDir) -> None:
    site = GuardedSite(workdir, SHOP + V1 + 'deny = "/v1/admin/"')
    route = next(each for each in site.config.routes if each.name == "shop")
    guard = site.rewrite_guards.for_route(site.listener, route, on_disk=False)
    assert guard is not None

    with WorkBudget() as budget:
        budget.spent = WORK_MAX
        with pytest.raises(ClientError, match="too ambiguous"):
            guard.check("shop.test", "GET", "/a", "/a", HeaderCookieQueryLookup(b"\r\n", b"/a"))


ANY_VERSION = regex("^/api/[^/]+/(.*)", r"/\1")


@pytest.mark.parametrize(
    ("deny", "rewrites", "refused", "served"),
    [
        ("^/api/v[13]/admin/", ANY_VERSION, "/api/v2/admin/a", "/api/v2/a/admin/"),
        ("^/api/v[0-9]+/admin/", ANY_VERSION, "/api/x/ADMIN", "/api/x/a"),
        ("^/api/[^/]+/admin/", ANY_VERSION, "/admin/a", "/a"),
        ("^/api/[^/]+/admin/", ANY_VERSION, "/api/;/admin;/a", "/api/;/a;/a"),
        ("^/api/[^/]+/admin/", ANY_VERSION, "/api/a%2Fb/admin%2Fa", "/api/v1/a%2Fb"),
        ("(?i)^/api/[^/]+/admin/", ANY_VERSION, "/admin/a", "/a"),
        ("/api/v1/café$", ANY_VERSION, "/api/v2/caf%C3%A9/", "/api/v2/caf%C3%A9s"),
        ("^/api/.*[.]sql$", ANY_VERSION, "/a/b.sql", "/api/v1/b.txt"),
        ("^/api/v1/admin/", f"{ANY_VERSION}, {ADD}", "/admin/a", "/a"),
        ("^/(en|fr)/admin/", LANGUAGE, "/de/admin/a", "/de/a"),
        ("^/(tmp|logs)/", LANGUAGE, "/de/tmp/a", "/de/a"),
        ("^/[.]", LANGUAGE, "/de/.env", "/de/a"),
    ],
)
def test_an_expression_in_deny_follows_a_rewrite_that_drops_text(
    workdir: ConfigDir, deny: str, rewrites: str, refused: str, served: str
) -> None:
    site = GuardedSite(workdir, f"{SHOP}deny = '~{deny}'\nplugins = [{rewrites}]")

    assert site.request(refused).refusal is not None
    assert site.request(served).refusal is None


@pytest.mark.parametrize("backends", ["", 'backends = "127.0.0.1:8000", '])
@pytest.mark.parametrize(
    ("target", "spelling"),
    [
        ("/app/admin", "/app/index.php/admin"),
        ("/admin", "/index.phpadmin"),
        ("/admin", "/INDEX.PHP/admin"),
        ("/index.php/admin", "/admin"),
        ("/caf%C3%A9", "/CAF%C3%89"),
        ("/tool.cgi", "/tool.cgi/a"),
        ("/report/", "/report/Index.htm"),
    ],
)
def test_a_route_protects_each_spelling_of_its_rewritten_target(
    workdir: ConfigDir, backends: str, target: str, spelling: str
) -> None:
    route = f'route.a = {{ path = "=/a", {backends}plugins = [{OFFICE}, {regex("^/a$", target)}] }}'
    site = GuardedSite(workdir, SHOP + route)

    assert site.request(spelling).refusal is not None
    assert site.request("/index.php/other").refusal is None


def test_unrelated_rewrites_use_little_of_the_budget(workdir: ConfigDir) -> None:
    def work(count: int) -> int:
        rules = ", ".join(regex(f"^/old{each}/(.*)", rf"/new{each}/\1") for each in range(count))
        site = GuardedSite(workdir, f"{SHOP}deny = '~[.]sql$'\nplugins = [{rules}]")
        guard = site.rewrite_guards.for_route(site.listener, site.request("/").route, on_disk=False)
        assert guard is not None
        with WorkBudget() as budget:
            guard.check("shop.test", "GET", "/old0/a;b", "/new0/a;b", HeaderCookieQueryLookup(b"\r\n", b"/"))
        return budget.spent

    assert work(14) - work(1) < WORK_MAX / 400
