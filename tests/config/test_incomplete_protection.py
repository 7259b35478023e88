"""Logins and allow lists that would miss the requests, the files or the scripts that they are for."""

import re

import pytest

from config.harness import ConfigDir

LISTENER = '[listener.web]\naddress = ":8080"\n'
APP = 'backends = "10.0.0.5:80"'
PHP = f'{APP}\nprotocol = "fastcgi"'
OFFICE = 'plugins = { use = "ip_filter", allow = "10.0.0.0/8" }'
LOGIN = f'plugins = {{ use = "jwt", algorithms = "HS256", secret = "{"s" * 40}" }}'
ALL_BUT_OFFICE = 'plugins = { use = "ip_filter", deny = ["0.0.0.0/0", "::/0"], exempt = "10.0.0.0/8" }'
LIMIT = 'plugins = { use = "rate_limit", rate = "1/s" }'
CDN_FILTER = 'plugins = { use = "header_filter", deny.CF-Connecting-IP = "203.0.113.7" }'
BLOCKLIST = 'plugins = { use = "ip_filter", deny = "192.0.2.1" }'


def site(name: str, *lines: str) -> str:
    return "\n".join([f'[site.{name}]\nhost = "{name}.test"\ntls = false', *lines, ""])


def nested(keys: str, listener: str = "") -> str:
    return LISTENER + listener + site("shop", APP, f"route.a = {{ {keys} }}")


def flat(keys: str, listener: str = "") -> str:
    destination = "" if "respond" in keys else ', upstream = "shop"'
    route = f"[route]\nall.upstream = 'shop'\na = {{ {keys}{destination} }}\n"
    return f"{LISTENER}{listener}[upstream.shop]\n{APP}\n{route}"


def check(workdir: ConfigDir, text: str, message: str) -> None:
    """Expect exactly one error with this text, or none if it is empty."""
    if message:
        [error] = workdir.errors(text)
        assert message in error.message
        assert error.line > 0
    else:
        workdir.load(text)


@pytest.mark.parametrize("form", [nested, flat])
@pytest.mark.parametrize(
    ("keys", "message"),
    [
        (f'path = "/orders/:id/refund", {LOGIN}', "is literal text"),
        (f'path = ["/a/", "/b/{{id}}"], {OFFICE}', "is literal text"),
        (f'path = "~^/orders/:id/refund", {LOGIN}', '":id" is literal text'),
        ('path = "~^/orders/<int:id>$", respond.status = 403', "is literal text"),
        (f'path = ["~^/a/[:]id/b", "~^/(?:id|b)/", "~^/wiki/Talk:Home", "~^/[[:alpha:]]/x"], {LOGIN}', ""),
        (f'path = "/a/,/b/", {LOGIN}', "is not a single path"),
        (f"path = '~[?&]debug=', {LOGIN}", "cannot match a query string"),
        ('path = "/private/(a|b)", respond.status = 403', "is literal text"),
        ('path = "/private/<id>", respond.status = 401', "is literal text"),
        ('path = "/old/{id}", respond.status = 410', ""),
        (f'path = "/old/{{id}}", {BLOCKLIST}', ""),
        ('path = "/realms/{realm}/login", plugins = "login_limit"', "is literal text"),
        (f'path = "/users/:id", {LIMIT}', "is literal text"),
        (f'path = ["/odata/$batch", "/v1/jobs:run"], {LIMIT}', ""),
        (f'path = "/a/", {CDN_FILTER}', "never sees CF-Connecting-IP"),
        (f'path = ["/wiki/Talk:Home", "/v1/tasks:cancel", "/b/%7Bid%7D"], {LOGIN}', ""),
        (f'method = "DELETE", {LOGIN}', "jwt protects DELETE but not POST"),
        (f'path = "/items/", method = ["PUT", "PATCH"], {OFFICE}', "ip_filter protects PUT but not POST"),
        (f'method = ["POST", "DELETE"], {LOGIN}', ""),
        (f'method = ["PUT", "DELETE", "MKCOL"], {LOGIN}', ""),
        ('method = "DELETE", respond.status = 405', ""),
        (f'method = "DELETE", {BLOCKLIST}', ""),
        ('header.X-Forwarded-User = "ann"', "any client can send the header x-forwarded-user"),
        (f'header.remote-groups = "*staff*", {BLOCKLIST}', "any client can send the header remote-groups"),
        (f'header.remote-user = "ann", {LOGIN}', ""),
        ('header.remote-user = "ann", respond.status = 403', ""),
        ('header.x-real-ip = "192.0.2.1"', ""),
        ('header.x-proxy-zone = "a"', ""),
    ],
)
def test_protection_that_misses_its_requests(workdir: ConfigDir, form, keys: str, message: str) -> None:
    check(workdir, form(keys), message)


def test_a_filter_sees_an_address_header_that_a_listener_trusts(workdir: ConfigDir) -> None:
    trust = 'trusted_proxies = "10.0.0.1"\ntrusted_headers = "cf-connecting-ip"\n'
    check(workdir, nested(f'path = "/a/", {CDN_FILTER}', trust), "")


def test_a_placeholder_below_the_login_of_the_site_loses_nothing(workdir: ConfigDir) -> None:
    workdir.load(LISTENER + site("shop", APP, LOGIN, 'route.a = { path = "/a/:id", timeout = "1m" }'))


def test_a_route_for_post_confirms_that_it_is_public(workdir: ConfigDir) -> None:
    workdir.load(nested(f'method = "DELETE", {LOGIN}') + 'route.post.method = "POST"')


@pytest.mark.parametrize("form", [nested, flat])
def test_a_route_may_match_a_login_header_that_its_listener_trusts(workdir: ConfigDir, form) -> None:
    trusting = 'trusted_proxies = "10.0.0.9"\ntrusted_headers = "Remote-User"\n'

    check(workdir, form('header.remote-user = "ann"', trusting), "")
    check(workdir, form('header.remote-email = "ann"', trusting), "any client can send")


WIKI = 'route.wiki = { path = "/wiki/", backends = "10.0.0.6:80" }'


@pytest.mark.parametrize(
    "keys", [f'path = "/wiki/admin/", {LOGIN}', f'path = "/wiki/", method = "POST", {OFFICE}']
)
def test_a_login_within_another_application_must_name_its_upstream(workdir: ConfigDir, keys: str) -> None:
    [error] = workdir.errors(nested(keys) + WIKI)

    assert "the enclosing route site.shop.route.wiki has other backends" in error.message
    remedies = re.findall(r'upstream = "[^"]+"', error.hint)
    assert remedies == ['upstream = "shop.wiki"', 'upstream = "shop"']
    for each in remedies:
        workdir.load(nested(f"{keys}, {each}") + WIKI)


def test_other_routes_within_another_application_load(workdir: ConfigDir) -> None:
    workdir.load(nested('path = "=/wiki/robots.txt"') + WIKI)
    workdir.load(LISTENER + site("shop", APP, LOGIN, 'route.a.path = "/wiki/help/"', WIKI))
    workdir.load(nested(f'path = "/wiki/admin/", {LOGIN}') + WIKI.replace("10.0.0.6", "10.0.0.5"))


OUTER = 'files = "www"'
SECOND = "has the same directory as site.shop but not its fastcgi.scripts"


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        ([OUTER, 'upstream = "shop"'], SECOND),
        (['files = "www/"', PHP.replace("0.5", "0.6"), BLOCKLIST], SECOND),
        ([APP, 'route.a = { path = "/a/", files = "www", upstream = "shop" }'], SECOND),
        ([OUTER, 'upstream = "shop"', 'fastcgi.scripts = ["=/cron.php"]'], ""),
        ([OUTER, 'upstream = "shop"', 'fastcgi.scripts = "/"'], ""),
        ([OUTER, 'upstream = "shop"', OFFICE], ""),
        ([OUTER, 'upstream = "shop"', 'fallback = "/api.php"'], ""),
        (['files = "www/blog"', 'upstream = "shop"'], ""),
        ([OUTER], ""),
    ],
)
def test_a_second_site_for_restricted_scripts(workdir: ConfigDir, lines: list[str], message: str) -> None:
    first = site("shop", OUTER, PHP, 'fastcgi.scripts = "=/cron.php"', 'exposes = "/index.php"')

    check(workdir, LISTENER + first + site("alias", *lines), message)
