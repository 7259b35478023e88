"""A public route in a protected site gives access to its own path only."""

import gzip
from collections.abc import Iterator

import pytest

from harness.daemons.daemon import Daemon, HttpResponse, until

SECRET = "staff only"
CHECK = """
from lb.plugin import Plugin, reply

class Check(Plugin[None]):
    name = "check"

    def on_request(self, req):
        if any(path.startswith("/staff") for path in req.path_readings):
            return reply(403)
        return reply(200, body=req.target) if req.query == "echo" else None
"""
CONFIG = r"""
[access_log]
output = "access.log"

[plugins]
dirs = "plugins"

[listener.web]
address = "127.0.0.1:{port}"

[site.nested]
host = "nested.test"
tls = false
listener = "web"
files = "site"
fallback = "/index.html"
error_pages = { 404 = "site/index.html", 403 = "site/403.html" }
plugins = [OFFICE, { use = "rewrite", strip_prefix = "/v1" }]
route.public = { path = ["/public/", "/v1/public/", "=/login", "=/missing", "/docs/"], skip = "ip_filter" }
route.stripped = { path = "/s/", skip = "ip_filter", plugins = { use = "rewrite", strip_prefix = "/s" } }
route.moved = { path = "/m/", skip = "ip_filter", plugins = [
    { use = "rewrite", strip_prefix = "/m", add_prefix = "/public" } ] }
route.one = { path = "=/one", skip = "ip_filter", exposes = "=/one.txt", plugins = [
    { use = "rewrite", match = ".*", to = "/one.txt" } ] }
route.own = { path = ["/own/", "/o/"], skip = "ip_filter", files = "site/public", external_symlinks = true }
route.again = { path = "/again/", skip = "ip_filter", files = "site", fallback = "/index.html" }

[site.spa]
host = "spa.test"
tls = false
listener = "web"
files = "spa"
fallback = "/index.html"
plugins = OFFICE
route.public = { path = ["/public/", "=/index.html"], skip = "ip_filter" }

[site.closed]
host = "closed.test"
tls = false
listener = "web"
files = "site"
fallback = "/index.html"
route.public = { path = "/public/", skip = "maintenance" }

[site.checked]
host = "checked.test"
tls = false
listener = "web"
backends = "BACKEND"
plugins = { use = "check", on_error = "open" }

[route]
flat = { host = "flat.test", files = "site", plugins = OFFICE }
app = { host = "app.test", upstream = "checked", plugins = OFFICE }

[route.flat-public]
host = "flat.test"
path = "~^/public/"
skip = "ip_filter"
files = "site"
fallback = "/index.html"

[route.app-pages]
host = "app.test"
path = "~^/sign-in"
skip = "ip_filter"
files = "spa"
fallback = "/index.html"
""".replace("OFFICE", '{ use = "ip_filter", allow = "10.0.0.0/8" }')
FILES = {
    **dict.fromkeys(
        ("site/index.html", "site/report.html", "site/docs.html", "site/team/index.html"), SECRET
    ),
    **dict.fromkeys(("site/public/a.txt", "site/public/index.html", "site/login.html"), "public"),
    **dict.fromkeys(("site/one.txt", "site/403.html", "site/..data/b.txt", "spa/index.html"), "public"),
    "plugins/check.py": CHECK,
}
LINKS = {"same.txt": "a.txt", "b.txt": "../..data/b.txt", "out.html": "../report.html", "team": "../team"}


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    work_dir = tmp_path_factory.mktemp("public")
    for name, text in FILES.items():
        (work_dir / name).parent.mkdir(parents=True, exist_ok=True)
        (work_dir / name).write_text(text)
    (work_dir / "site/index.html.gz").write_bytes(gzip.compress(SECRET.encode()))
    for name, target in LINKS.items():
        (work_dir / "site/public" / name).symlink_to(target)
    made = Daemon(work_dir, CONFIG.replace("BACKEND", "127.0.0.1:1"), workers=1)
    try:
        yield made.start()
    finally:
        made.end()


def get(site: Daemon, url: str) -> HttpResponse:
    name, slash, path = url.partition("/")
    fields = {"Host": f"{name}.test", "Accept": "text/html", "Accept-Encoding": "gzip"}
    return site.ask(slash + path, fields=fields)


@pytest.mark.parametrize(
    "url",
    [
        *("nested/public/missing", "nested/missing", "nested/docs", "nested/docs/"),
        *("nested/public/out.html", "nested/public/out", "nested/public/team/", "nested/own/out.html"),
        *(
            "nested/s/",
            "nested/s/report.html",
            "nested/s/index.html.gz",
            "nested/again/report",
            "nested/again/x",
        ),
        *("flat/public/missing", "flat/public/out.html"),
    ],
)
def test_files_outside_the_path_stay_protected(site: Daemon, url: str) -> None:
    for _ in range(2):  # First from disk, then from memory.
        response = get(site, url)
        assert response.status == 404
        assert SECRET not in response.text


@pytest.mark.parametrize(
    "url",
    [
        *("nested/public/a.txt", "nested/public/", "nested/public/same.txt", "nested/public/b.txt"),
        *("nested/v1/public/a.txt", "nested/login", "nested/m/a.txt", "nested/one", "nested/own/same.txt"),
        *("nested/own/a.txt", "nested/o/a.txt", "spa/public/missing", "flat/public/a.txt", "app/sign-in"),
    ],
)
def test_files_that_the_config_publishes_stay_public(site: Daemon, url: str) -> None:
    response = get(site, url)

    assert (response.status, response.text) == (200, "public")


def test_the_error_page_for_a_refusal_is_public(site: Daemon) -> None:
    response = get(site, "nested/report.html")

    assert (response.status, response.text) == (403, "public")


def test_maintenance_protects_files_while_it_is_on(site: Daemon) -> None:
    def statuses() -> list[int]:
        return [get(site, f"closed/{path}").status for path in ("", "public/a.txt", "public/missing")]

    assert statuses() == [200, 200, 200]
    site.admin("/v1/sites/closed/maintenance", "PUT")
    until(lambda: statuses() == [503, 200, 404], lambda: str(statuses()))
    site.admin("/v1/sites/closed/maintenance", "PUT", body={"exempt": ["127.0.0.1"]})
    until(lambda: get(site, "closed/missing").status == 200, "the fallback for an allowed client")
    site.admin("/v1/sites/closed/maintenance", "DELETE")
    until(lambda: statuses() == [200, 200, 200], lambda: str(statuses()))


def test_explain_names_the_route_that_protects_the_fallback_page(site: Daemon) -> None:
    body = {"method": "GET", "url": "http://nested.test/public/missing"}
    explanation = site.admin("/v1/explain", "POST", body=body).json()

    assert explanation["status"] == 404
    assert "index.html is protected by site.nested" in explanation["reason"]
    assert 'exposes = "=/index.html" in site.nested.route.public' in explanation["reason"]


def test_a_plugin_checks_the_path_that_is_forwarded(site: Daemon) -> None:
    assert get(site, "checked/staff/../x?echo").text == "/x?echo"
    until(lambda: "/staff/../x" in (site.directory / "access.log").read_text(), "the original path")
    assert get(site, "checked/;a%2Fb/staff").status == 403
    # A plugin that fails open must not be skipped for a path with too many readings.
    assert get(site, "checked/a%2Fb%5Cc\\d%252Fe%C0%AFf./g%20/h;i/j?echo").status == 400
