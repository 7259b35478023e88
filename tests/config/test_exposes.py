"""`lb check` reports each route that would give up protection without naming it, and says what to write."""

import re

import pytest

from config.guarded_site import GuardedSite
from config.harness import ConfigDir

OFFICE = '{ use = "ip_filter", allow = "10.0.0.0/8" }'
SHOP = '[site.shop]\nhost = "shop.test"\ntls = false\nbackends = "127.0.0.1:8000"\n'
PHP = SHOP + 'protocol = "fastcgi"\nfiles = "www"\n'
REMOTE = SHOP + 'protocol = "fastcgi"\nfastcgi.root = "/srv/www"\n'
LOGIN = f"plugins = {OFFICE}\n"
PUBLIC = '[site.shop.route.public]\nskip = "ip_filter"\n'
ADMIN = f'route.admin = {{ path = "/admin/", plugins = {OFFICE} }}\n'
STRIP = '{ use = "rewrite", strip_prefix = "/v1" }'
V1 = f'route.v1 = {{ path = "/v1/", plugins = {STRIP} }}\n'
SERVICE = '{ use = "forward_auth", url = "http://127.0.0.1:9/" }'
MIRROR = '[site.mirror]\nhost = "mirror.test"\ntls = false\nupstream = "shop"\nfiles = "www"\n'


@pytest.fixture(autouse=True)
def _application(workdir: ConfigDir) -> None:
    workdir.write("", "www/index.php")
    workdir.write("", "www/assets/a.css")


def regex(match: str, to: str) -> str:
    return f"{{ use = 'rewrite', match = '{match}', to = '{to}' }}"


def suggested_line(message: str) -> str:
    """Return the setting that a message suggests. Each test's last table is the one that needs it."""
    [line] = re.findall(r'(?:exposes|skip) = "[^"]*"', message)
    return f"\n{line}"


@pytest.mark.parametrize(
    ("text", "rule", "entry"),
    [
        (f'{LOGIN}{PUBLIC}path = ["/v1/", "/a/"]\nplugins = {STRIP}', "site.shop", "/"),
        (
            f'{LOGIN}route.a = {{ path = "/a/", skip = "ip_filter" }}\n'
            f'{PUBLIC}path = "/v1/"\nplugins = {STRIP}',
            "site.shop",
            "/",
        ),
        (
            f'{LOGIN}{PUBLIC}path = "/u/"\nplugins = ' + regex("^/u/([0-9]+)$", r"/user-\1"),
            "site.shop",
            "~^/user-",
        ),
        (ADMIN + "plugins = " + regex("^/v1/(.*)", r"/admin/\1"), "site.shop.route.admin", "/admin/"),
        (ADMIN + "plugins = " + regex("^/up$", "/admin/up"), "site.shop.route.admin", "=/admin/up"),
        (V1 + 'deny = "/v1/admin/"', "site.shop.deny as /v1/admin/*", "/admin/"),
    ],
)
def test_a_predictable_refusal_gets_a_warning(workdir: ConfigDir, text: str, rule: str, entry: str) -> None:
    [warning] = workdir.load(SHOP + text).warnings

    assert f"is protected by {rule}" in warning
    assert f'exposes = "{entry}"' in warning
    assert not workdir.load(SHOP + text + suggested_line(warning)).warnings


@pytest.mark.parametrize(
    ("text", "rule", "entry"),
    [
        (f'{LOGIN}{PUBLIC}path = "/v1/"\nplugins = {STRIP}', "site.shop (ip_filter)", "/"),
        (f'{LOGIN}{PUBLIC}path = "=/v1/a"\nplugins = {STRIP}', "site.shop (ip_filter)", "=/a"),
        (
            f'plugins = [{OFFICE}, {{ use = "rewrite", add_prefix = "/app" }}]\n{PUBLIC}path = "/a/"',
            "site.shop",
            "/app/a/",
        ),
        (f'route.v1 = {{ path = "/v1/", plugins = [{OFFICE}, {STRIP}] }}', "site.shop.route.v1", "/"),
    ],
)
def test_a_route_that_can_serve_nothing_is_an_error(
    workdir: ConfigDir, text: str, rule: str, entry: str
) -> None:
    [error] = workdir.errors(SHOP + text)

    assert f"is protected by {rule}" in error.message
    assert "both lead to the backend 127.0.0.1:8000" in error.message
    assert f'exposes = "{entry}"' in error.hint
    assert not workdir.load(SHOP + text + suggested_line(error.hint)).warnings


def test_the_error_for_a_second_virtual_host_recommends_exposes(workdir: ConfigDir) -> None:
    tool = f"""
        [site.shop.route.tool]
        path = "/v1/"
        backends = "127.0.0.1:8000"
        host_header = "tool.internal"
        plugins = [{OFFICE}, {STRIP}]
    """
    [error] = workdir.errors(SHOP + tool)

    assert "both lead to the backend 127.0.0.1:8000" in error.message
    assert error.hint.startswith("if host_header selects another application")
    assert GuardedSite(workdir, SHOP + suggested_line(error.hint) + tool).request("/cart").refusal is None


def test_a_default_upstream_that_can_serve_nothing_is_an_error(workdir: ConfigDir) -> None:
    [error] = workdir.errors(f"""
        listener.web = {{ address = ":80", upstream = "app" }}
        upstream.app = {{}}
        route.v1 = {{ path = "/v1/", upstream = "app", plugins = [{OFFICE}, {STRIP}] }}
    """)

    assert "both lead to the upstream app" in error.message


ORDERS = regex("^/admin/([0-9]+)-.*", r"/orders/\1")
FLAT = f"""listener.web.address = ":80"
upstream.app = {{}}
route.all = {{ upstream = "app", plugins = {OFFICE} }}
[route.open]
"""


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (f"{SHOP}{ADMIN}plugins = {ORDERS}", "cannot be reversed"),
        (f"{SHOP}{ADMIN}plugins = " + regex("/v1/(.*)", r"/\1"), "cannot be reversed"),
        (f"{SHOP}plugins = [{SERVICE}, {STRIP}]", "rewrite runs after forward_auth"),
        (
            f'{SHOP}plugins = {SERVICE}\n[site.shop.route.a]\npath = "/v1/a/"\nplugins = {STRIP}',
            "after forward_auth",
        ),
        *[
            (PHP + settings, "then show every page")
            for settings in [
                f'{LOGIN}{PUBLIC}path = "/hook/"',
                f'{LOGIN}{PUBLIC}path = "~[.]css$"',
                f'{LOGIN}{PUBLIC}method = "POST"',
                f'{LOGIN}{PUBLIC}path = "/index.php/share/"\nfallback = "/hook.php"',
                f'{LOGIN}{PUBLIC}path = "/hook/"\nfallback = "/index.php"',
                f'{LOGIN}{PUBLIC}path = "/hook/"\nfallback = false\nfiles = "www/"\nupstream = "shop"',
                f'{LOGIN}{PUBLIC}path = "=/hook.php"\nfastcgi.scripts = "=/index.php"',
                f'{LOGIN}{PUBLIC}path = "/hook/"\n' + LOGIN.replace("10.", "11."),
                f'route.all = {{ path = "/", {LOGIN[:-1]} }}\n{PUBLIC}path = "/hook/"',
                LOGIN + MIRROR,
                LOGIN + MIRROR + 'fallback = "/hook.php"',
                ADMIN + MIRROR,
                ADMIN + MIRROR + ADMIN.replace("path", 'method = "POST", path'),
                'route.a = { path = "/admin/", respond.status = 403 }\n' + MIRROR,
                f"{LOGIN}fallback = false\n{MIRROR}",
                f'{LOGIN}fallback = false\n{PUBLIC}path = "/hook/"\nfallback = "/index.php"',
                f'{LOGIN}{PUBLIC}path = "=/"\nfallback = false',
                f"{LOGIN}{MIRROR}plugins = " + regex("^/.*$", "/missing.php"),
                f'route.a = {{ path = "/admin/", fallback = "/admin.php", plugins = {OFFICE} }}',
                'deny = "/admin/"\n' + MIRROR,
            ]
        ],
        (REMOTE + LOGIN + REMOTE.replace("shop", "mirror"), "then show every page"),
        (f"{SHOP}deny = '~^/admin/5-a$'\nplugins = {ORDERS}", "cannot be reversed"),
        (f"{SHOP}{ADMIN}plugins = " + regex("^/(?:admin/old/)?(.*)", r"/\1"), "cannot be reversed"),
        (FLAT + 'path = "/a/"\nupstream = "app"', "without its ip_filter plugin"),
        (FLAT + 'path = "=/healthz"\nupstream = "app"', "without its ip_filter plugin"),
        (FLAT + 'host = "a.test"\nupstream = "app"', "without its ip_filter plugin"),
    ],
)
def test_an_unnamed_loss_of_protection_is_an_error(workdir: ConfigDir, text: str, problem: str) -> None:
    [error] = workdir.errors(text)

    assert problem in error.message
    assert not workdir.load(text + suggested_line(error.hint)).warnings


def test_the_error_for_a_shared_script_gives_the_safe_alternatives_first(workdir: ConfigDir) -> None:
    [error] = workdir.errors(f'{PHP}{LOGIN}{PUBLIC}path = "/assets/"')

    assert re.search(r'files = ".*/www/assets".*fallback.*exposes = "/index.php"', error.hint)


@pytest.mark.parametrize(
    "text",
    [
        SHOP + ADMIN + V1,
        SHOP + V1 + 'deny = ["/v1/admin/", "/admin/", "~[.]sql$"]',
        f"{SHOP}{ADMIN}plugins = " + regex("^/(en|de)/(.*)", r"/\2"),
        f"{SHOP}{ADMIN}plugins = " + regex("^/[a-z]{2}(/.*)", r"\1"),
        f"{SHOP}{ADMIN}plugins = " + regex("^/(.*?)/?$", r"/\1"),
        f"{SHOP}{ADMIN}plugins = " + regex("^(/.+)/$", r"\1"),
        f'{SHOP}{ADMIN}plugins = {{ use = "rewrite", add_prefix = "/app" }}',
        f'{SHOP}route.a = {{ path = ["/admin/", "/orders/"], plugins = [{OFFICE}, {ORDERS}] }}',
        f"{SHOP}plugins = [{STRIP}, {SERVICE}]",
        f'{SHOP}plugins = [{SERVICE}, {{ use = "rewrite", host = "a.test" }}]',
        f'{PHP}{LOGIN}{PUBLIC}path = "/hook/"\nfallback = "/hook.php"',
        f'{PHP}{LOGIN}{PUBLIC}path = "/assets/"\nfallback = false',
        f'{PHP}{LOGIN}{PUBLIC}path = "/assets/"\nfiles = "www/assets"',
        f'{PHP}{LOGIN}{PUBLIC}path = ["=/cron.php", "/api.php"]',
        f'{PHP}{ADMIN}{PUBLIC}path = "/admin/ajax/"',
        f'{PHP}[site.shop.route.a]\npath = "/admin/"\nfallback = "/admin/index.php"\n{LOGIN}',
        f'{PHP}[site.shop.route.a]\npath = "/assets/"\nfiles = "www/assets"\nupstream = "shop"\n{LOGIN}',
        PHP + LOGIN + MIRROR + LOGIN,
        PHP + LOGIN + MIRROR + 'fallback = false\nfastcgi.scripts = "=/hook.php"',
        REMOTE + LOGIN + REMOTE.replace("shop", "mirror").replace("8000", "8001"),
        f"{SHOP}deny = '~/[.]git/'\nplugins = " + regex("^/[^/]+(/.*)", r"\1"),
        PHP + ADMIN + MIRROR + ADMIN,
        FLAT + 'host = "a.test"\nfiles = "www/assets"',
        FLAT + 'path = "/a/"\nrespond.status = 204',
    ],
)
def test_a_config_that_gives_up_nothing_needs_no_exception(workdir: ConfigDir, text: str) -> None:
    assert not workdir.load(text).warnings


@pytest.mark.parametrize(
    "text",
    [
        f'{SHOP}{LOGIN}{PUBLIC}path = "/a/"\nexposes = "/a/"',
        f'{SHOP}{LOGIN}{PUBLIC}path = "/a/"\nrespond.status = 204\nexposes = "/a/"',
        f'{SHOP}plugins = {STRIP}\nexposes = "/"',
        f'{SHOP}{LOGIN}exposes = "/"\n{PUBLIC}path = "/v1/"\nplugins = {STRIP}',
        FLAT + 'path = "/a/"\nupstream = "app"\nskip = ["ip_filter", "jwt"]',
    ],
)
def test_an_exception_without_an_effect_is_an_error(workdir: ConfigDir, text: str) -> None:
    assert "has no effect" in workdir.errors(text)[0].message


@pytest.mark.parametrize(
    ("route", "url"),
    [
        ('path = "~^/[a-z.]+/feed$"\nfallback = false', "/index.php/feed"),
        ('path = "=/missing.php"\nfastcgi.env.MODE = "cron"', "/missing.php"),
        ('path = "/hook/"\nfallback = "/link.php"', "/hook/a"),
    ],
)
def test_workers_refuse_the_other_ways_to_a_shared_script(workdir: ConfigDir, route: str, url: str) -> None:
    text, disk = PHP + LOGIN + PUBLIC + route, {"index.php": "index.php", "link.php": "index.php"}
    refusal = GuardedSite(workdir, text, disk).request(url).refusal

    assert refusal is not None
    assert GuardedSite(workdir, text + suggested_line(refusal.remedy()), disk).request(url).refusal is None


def test_the_first_remedy_keeps_the_url_that_an_auth_service_sees(workdir: ConfigDir) -> None:
    [error] = workdir.errors(f"{SHOP}plugins = [{SERVICE}, {STRIP}]")
    first, second = error.hint.split("; ")

    assert "set exposes = " in first
    assert second.startswith("only if the service's rules name the backend's paths")
