"""Logins and access rules that cannot work together are config errors, and rules count as protection."""

import pytest

from config.harness import ConfigDir
from lb.discovery.guards.endpoint_claims import upstream_exposures

SHOP = '[site.shop]\nhost = "example.com"\nbackends = "127.0.0.1:8000"\n'
OIDC = '{ use = "oidc", allow_any_account = true, issuer = "https://a.example", client_id = "a" }'
WITHOUT_RULE = OIDC.replace("allow_any_account = true, ", "")
BASIC = f'{{ use = "basic_auth", users.a = "$apr1$a${"a" * 22}" }}'
FORWARD = '{ use = "forward_auth", url = "http://127.0.0.1:9/" }'
BY_UPSTREAM = '{ use = "forward_auth", upstream = "auth", path = "/" }'
AUTH = '[upstream.auth]\nbackends = "127.0.0.1:9"\n'
RULE = '{ use = "authorize", allow.groups = "admins" }'
LOGIN = f"{SHOP}plugins = {OIDC}\n"
ADMIN = f'route.admin = {{ path = "/admin/", plugins = {RULE} }}'
ERRORS = [
    (f"{SHOP}plugins = {WITHOUT_RULE} #!\n{ADMIN}", "oidc has no rule in site.shop,"),
    (f"plugins.use = {WITHOUT_RULE} #!\n{SHOP}", "oidc has no rule in listener"),
    (
        f"{SHOP}plugins = [{WITHOUT_RULE}, {RULE}] #!\nroute.a = {{ path = '/a/', skip = 'authorize' }}",
        "oidc has no rule in site.shop.route.a",
    ),
    (f"{SHOP}plugins = {OIDC[:-1]}, allow.groups = 'a' }} #!", "allow_any_account has no effect"),
    (f"{SHOP}{ADMIN} #!", "no authentication plugin runs before authorize"),
    (f"{LOGIN}{ADMIN[:-1]}, skip = 'oidc' }} #!", "no authentication plugin runs before authorize"),
    (
        f"{SHOP}plugins = [{OIDC}, {RULE}] #!\nroute.a = {{ path = '/a/', skip = 'oidc' }}",
        "before authorize in site.shop.route.a",
    ),
    (
        f"listener.a = {{ address = ':81', plugins = {OIDC} }}\nlistener.b.address = ':82'\n"
        f"route.a = {{ respond.status = 204, plugins = {RULE} }} #!",
        "before authorize in route.a",
    ),
    (f"{SHOP}plugins = [{RULE}, {OIDC}] #!\n{ADMIN}", "authorize runs before oidc"),
    (f"{LOGIN}route.a = {{ path = '/a/', plugins = {OIDC} }} #!", "two logins, oidc and oidc"),
    (f"plugins.use = {BASIC}\n{SHOP}plugins = {FORWARD} #!", "two logins, basic_auth and forward_auth"),
    (f"{SHOP}plugins = [{{ use = 'rewrite', add_prefix = '/a' }}, {OIDC}] #!", "rewrite runs before oidc"),
    (f"{SHOP}plugins = [{BASIC}, 'login_limit'] #!", "basic_auth runs before login_limit"),
    (f"{SHOP}plugins = [{FORWARD}, 'login_limit'] #!", "would not count its failed logins"),
    (f"{SHOP}plugins = [{OIDC}, {RULE[:-1]}, on_error = 'open' }}] #!", "would allow every user"),
    (f"{SHOP}plugins = {BASIC}\n{ADMIN} #!", "only the claim user"),
    (f"{SHOP}plugins = {FORWARD}\n{ADMIN.replace('groups', 'a.b')} #!", "cannot be nested"),
    (f"{SHOP}plugins = [{OIDC}, {{ use = 'authorize', allow = {{}} }}] #!", "allow must name a claim"),
    (f"{SHOP}plugins = [{OIDC}, {{ use = 'authorize', allow.a.b = [] }}] #!", "a.b must list a value"),
    (f"{SHOP}plugins = [{OIDC}, {{ use = 'authorize', allow.a = '' }}] #!", "not empty"),
    (f"{SHOP}plugins = {BY_UPSTREAM} #!\nroute.a.path = '/a/'", 'unknown upstream "auth"'),
    (f"{SHOP}plugins = {BY_UPSTREAM} #!\n{AUTH}proxy_protocol = 'v2'", "cannot send a PROXY header"),
    (f"{SHOP}plugins = {BY_UPSTREAM} #!\n{AUTH}protocol = 'fastcgi'", "cannot use FastCGI"),
    *(
        (
            f"admin.tokens = {{ name = 'a', token = '{'a' * 32}', role = '{role}', upstreams = 'auth',"
            " networks = [] }\n"
            f"{SHOP}plugins = {BY_UPSTREAM} #!\n{AUTH}",
            f'the {role} token "a" may add backends',
        )
        for role in ("register", "deploy")
    ),
    (f"{SHOP}plugins = {BY_UPSTREAM[:-1]}, host = 'a' }} #!\n{AUTH}host_header = 'b'", "host has no effect"),
    *(
        (f"{SHOP}plugins = {FORWARD.replace('http://127.0.0.1:9', url)} #!", "leads back to listener")
        for url in ("https://example.com", "http://localhost", "https://127.0.0.1")
    ),
    (f"{LOGIN}{ADMIN}\nroute.a.path = '/admin/a/' #!", "without its authorize plugin"),
]


@pytest.mark.parametrize(("text", "message"), ERRORS, ids=[message for _, message in ERRORS])
def test_an_error_is_reported_once_at_the_written_line(workdir: ConfigDir, text: str, message: str) -> None:
    line = text[: text.index("#!")].count("\n") + 1

    problems = workdir.errors(text)

    assert [(each.line, message in each.message) for each in problems] == [(line, True)], problems


def test_a_rule_counts_as_protection(workdir: ConfigDir) -> None:
    loaded = workdir.load(LOGIN + ADMIN)
    [warning] = workdir.load(LOGIN + ADMIN.replace("/admin/", "/admin")).warnings

    assert loaded.warnings == ()
    assert upstream_exposures(loaded.config, ())["shop"].is_protected
    assert 'not "/admin.php"' in warning


def test_the_upstream_of_forward_auth_is_used_and_protected(workdir: ConfigDir) -> None:
    loaded = workdir.load(f"{SHOP}plugins = {BY_UPSTREAM}\n{AUTH}")

    assert loaded.warnings == ()
    assert upstream_exposures(loaded.config, ())["auth"].is_protected
