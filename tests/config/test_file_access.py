"""Which files and scripts `FileAccessChecker` withholds, and which rate limits it applies."""

from pathlib import Path

import pytest

from config.guarded_site import GuardedSite
from config.harness import ConfigDir

PHP_GUIDE = Path(__file__).parents[2] / "docs/guides/php.md"
OFFICE = '{ use = "ip_filter", allow = "10.0.0.0/8" }'
STATIC = '[site.shop]\nhost = "shop.test"\ntls = false\nfiles = "www"\n'
PHP = STATIC + 'backends = "127.0.0.1:9000"\nprotocol = "fastcgi"\n'
LOGIN = f"plugins = {OFFICE}\n"
MOUNT = 'route.news = { path = "/news/", files = "www", upstream = "shop" }\n'
FILES = ("index.html", "report.html", "report.html.gz", "team/index.html", "pub/a.txt", "a@b.txt")
SCRIPTS = ("index.php", "login.php", "hook.php", "admin/", "admin/index.php", "pub/a.php")
LINKS = {"pub/link.html": "report.html", "pub/same.txt": "pub/a.txt", "pub/link.php": "login.php"}
DISK = {name: name for name in FILES + SCRIPTS} | LINKS


def public(keys: str, path: str = "/pub/") -> str:
    return f'{LOGIN}[site.shop.route.public]\npath = "{path}"\nskip = "ip_filter"\n{keys}'


def rewrite(match: str, to: str) -> str:
    return f"{{ use = 'rewrite', match = '{match}', to = '{to}' }}"


def site_of(workdir: ConfigDir, text: str) -> GuardedSite:
    workdir.write("", "www/pub/a.txt")
    return GuardedSite(workdir, text, DISK, allow_closed=True)


TO_REPORT = f"plugins = {rewrite('^/one$', '/report')}\n"
STAFF = f'route.staff = {{ path = "/staff/", plugins = [{OFFICE}, {rewrite("^/staff/a$", "/report.html")}] }}'
PAGES = "plugins = " + rewrite("^/p/(.*)", r"/\1.html")


@pytest.mark.parametrize(
    ("settings", "withheld", "served"),
    [
        ('deny = "=/report.html"', ["/report", "/report.html.gz", "/pub/link.html"], ["/pub/a.txt"]),
        ('deny = "=/report"', ["/report.html"], ["/index.html"]),
        ('deny = "/report/"', ["/report.html"], []),
        ('deny = "=/team"', ["/team/index.html"], ["/index.html"]),
        ('deny = "~%40"', ["/a@b.txt"], []),
        ('deny = "/pub/"\nroute.b = { path = "/b/", files = "www/pub" }', ["/b/a.txt"], []),
        ('deny = "/pub/"\nroute.b = { path = "/b/", files = "www" }', ["/b/pub/a.txt"], ["/b/report"]),
        ('route.a = { path = "=/report.html", backends = "127.0.0.1:1" }', ["/report"], []),
        ('route.a = { path = "=/report", backends = "127.0.0.1:1" }', [], ["/report.html"]),
        (
            'route.a = { path = "=/report.html", respond = { status = 301, location = "/report" } }',
            [],
            ["/report"],
        ),
        (
            'route.a = { path = "=/report.html", respond = { status = 301, location = "/b" } }',
            ["/report"],
            [],
        ),
        (public('fallback = "/index.html"'), ["/pub/missing", "/pub/link.html"], ["/pub/same.txt"]),
        (public('fallback = "/index.html"\nexposes = "=/index.html"'), ["/pub/link.html"], ["/pub/missing"]),
        (public('exposes = "/pub/"'), ["/pub/link.html"], ["/pub/a.txt"]),
        (public('exposes = "=/report.html"'), [], ["/pub/link.html"]),
        ('deny = "=/report.html"\n' + public('exposes = "/"'), ["/pub/link.html"], []),
        (public('files = "www"'), ["/pub/report.html"], []),
        (public('files = "www/pub"', "/b/"), [], ["/b/a.txt"]),
        (public(TO_REPORT, "=/one"), ["/one"], []),
        (public(TO_REPORT + 'exposes = "=/report"', "=/one"), [], ["/one"]),
        (STAFF, ["/report", "/report.html", "/report.html.gz"], ["/staff/a", "/index.html"]),
        (
            f"deny = ['~html$', '=/report.html']\nexposes = '~html$'\n{PAGES}",
            ["/p/report", "/pub/link"],
            ["/p/index"],
        ),
    ],
)
def test_static_files(workdir: ConfigDir, settings: str, withheld: list[str], served: list[str]) -> None:
    site = site_of(workdir, STATIC + settings)

    assert [each for each in withheld + served if site.request(each).refusal] == withheld


FRONT = 'exposes = "/index.php"\n'


@pytest.mark.parametrize(
    ("settings", "refused", "served"),
    [
        (MOUNT + 'deny = "=/login.php"', ["/pub/link.php", "/news/login.php/a"], ["/news/hook.php"]),
        (MOUNT + 'deny = "=/admin/"', ["/news/admin/index.php"], ["/news/"]),
        (
            MOUNT + 'deny = "/staff/"',
            ["/news/staff/a", "/news/index.php/Staff", "/news/index.phpstaff"],
            ["/news/a"],
        ),
        (MOUNT + 'deny = "/staff/"', ["/news;a/index.php"], ["/news;a/b"]),
        ('deny = "/index.php/staff/"', ["/staff/a"], ["/a"]),
        ('fallback = "/admin/index.php"\ndeny = "/staff/"', ["/admin/staff/a"], ["/admin/a"]),
        (
            MOUNT + f'route.a = {{ path = "/login.php", query.do = "x", plugins = {OFFICE} }}',
            ["/news/login.php?do=x", "/news/login.php?DO=x"],
            ["/news/login.php?do=y"],
        ),
        (public('fallback = "/hook.php"'), ["/pub/link.php"], ["/pub/a", "/pub/a.php"]),
        (public("", "=/hook.php"), [], ["/hook.php"]),
        (public("", "=/missing.php"), ["/missing.php"], []),
        (public(FRONT), ["/pub/link.php"], ["/pub/a"]),
        (public(FRONT + 'files = "www"\nupstream = "shop"'), ["/pub/login.php"], ["/pub/a"]),
        (public(FRONT + "plugins = " + rewrite("^/pub/a$", "/staff")), ["/pub/a"], ["/pub/b"]),
        (public('exposes = "=/hook.php"\nplugins = ' + rewrite("^/", "/hook.php")), [], ["/pub/a"]),
        ('deny = "=/hook.php"\nroute.a = { path = "/a/", fallback = "/hook.php" }', ["/a/b"], []),
        (
            'deny = "=/hook.php"\nroute.a = { path = "/a/", fallback = "/hook.php", exposes = "/hook.php" }',
            [],
            ["/a/b"],
        ),
    ],
)
def test_scripts(workdir: ConfigDir, settings: str, refused: list[str], served: list[str]) -> None:
    site = site_of(workdir, PHP + settings)

    assert [each for each in refused + served if site.request(each).refusal] == refused


@pytest.mark.parametrize(
    ("path", "limited", "free"),
    [
        ("/login.php", ["/news/login.php", "/news/login.php/a", "/pub/link.php"], ["/login.php", "/news/a"]),
        ("/signin", ["/news/signin", "/news/index.php/SignIn"], ["/signin", "/news/hook.php/signin"]),
        ("=/index.php", [], ["/a", "/news/a"]),
    ],
)
def test_a_rate_limit_is_applied_once_and_refuses_no_path(
    workdir: ConfigDir, path: str, limited: list[str], free: list[str]
) -> None:
    limit = f'route.a = {{ path = "{path}", plugins = {{ use = "rate_limit", rate = "1/s" }} }}'
    site = site_of(workdir, PHP + MOUNT + limit)

    for url in limited + free:
        outcome = site.request(url)
        assert (outcome.refusal, outcome.rate_limits) == (None, ["route.shop.a"] * (url in limited)), url


@pytest.mark.parametrize("has_webhook", [True, False])
def test_the_guides_recipe_for_a_whole_php_site_opens_no_page(workdir: ConfigDir, has_webhook: bool) -> None:
    section = PHP_GUIDE.read_text().partition("## Require a login for a whole site")[2]
    recipe = section.split("```")[1].removeprefix("toml").replace("/srv/intranet", "www")
    recipe = recipe.replace('"intranet.example.com"', '"shop.test"\ntls = false')
    workdir.write(f"alice:$2y$05${'.' * 53}\n", "intranet.htpasswd")
    workdir.write("", "www/assets/a.css")
    scripts = ["index.php", "webhook.php"] if has_webhook else ["index.php"]

    site = GuardedSite(workdir, recipe, {name: name for name in scripts})

    assert site.request("/assets/missing.css").route.upstream is None
    assert (site.request("/webhook.php").refusal is None) == has_webhook
