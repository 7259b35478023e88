"""A site does not serve PHP scripts, by any URL."""

import gzip
from collections.abc import Iterator

import pytest

from harness.daemons.daemon import Daemon
from harness.wire.proxy import Connection, Origin, response

SOURCE = "<?php $password = 'secret';"
CONFIG = """
[listener.web]
address = "127.0.0.1:{port}"
[site.blog]
host = "blog"
tls = false
files = "site"
backends = "BACKEND"
x_accel_redirect = "blog.downloads"
route.downloads = { path = "/internal/", files = "downloads", internal = true }
route.static = { path = "/static/", files = "site" }
route.exact = { path = "=/exact.php", files = "site" }
route.app = { path = "/app/", files = "site", fallback = "/config.php" }
route.source = { path = "/source/", files = "site", types.php = "text/plain" }
[site.mirror]
host = "mirror"
tls = false
files = "site"
"""
SCRIPTS = (
    "config.php",
    "exact.php",
    "UPPER.PHP",
    "view.phtml",
    "config.php.",
    "config.php~",
    "config.php.bak",
    *("config.phpbak", "config.php_old", "config.php74", "view.pht", "config.inc", "tool.phar"),
    *("config.old", "user.module"),
)
DOWNLOADS = ("macros.inc", "tool.phar.sha256", "tool.phar.gz")


def application(connection: Connection, _: int) -> None:
    while (request := connection.request()) is not None:
        headers = [b"X-Accel-Redirect: /internal/a.php"] if b" /download " in request else []
        connection.send(response(b"from the backend", *headers))


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    work_dir = tmp_path_factory.mktemp("php")
    root = work_dir / "site"
    for name in (
        *SCRIPTS,
        "sub/index.php",
        "../downloads/a.php",
        "a.php.js",
        "a.php.d/a.txt",
        "php",
        "a.inc.png",
        "notes.txt",
    ):
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(SOURCE)
    for name in DOWNLOADS:
        (root / name).write_text("no script")
    (root / "config.php.gz").write_bytes(gzip.compress(SOURCE.encode()))
    for link in ("link.txt", "page.html", "sub/index.html"):
        (root / link).symlink_to(root / "config.php")
    with Origin(application) as origin:
        made = Daemon(work_dir, CONFIG.replace("BACKEND", origin.address), workers=1)
        try:
            yield made.start()
        finally:
            made.end()


@pytest.mark.parametrize(
    "path",
    [
        *(f"/{name}" for name in SCRIPTS if name != "exact.php"),
        *("/config%2E%70hp", "/config.php/", "/config.php/.", "/config.php?a.css", "/config.php.gz"),
        *("/link.txt", "/page", "/sub", "/sub/"),
    ],
)
def test_no_url_yields_a_script(site: Daemon, path: str) -> None:
    fields = {"Host": "blog", "Accept-Encoding": "gzip"}

    assert site.ask(path, fields=fields).text == "from the backend"
    assert site.ask(f"/static{path}", fields=fields).status == 404


def test_a_site_without_backends_withholds_scripts_but_not_downloads(site: Daemon) -> None:
    scripts = [each for each in SCRIPTS if each != "tool.phar"]
    served = [
        each
        for each in (*scripts, "config.php.gz", "link.txt", "notes.txt", *DOWNLOADS)
        if site.ask(f"/{each}", fields={"Host": "mirror"}).status != 404
    ]

    assert served == list(DOWNLOADS)


@pytest.mark.parametrize("path", ["/exact.php", "/app/missing", "/download"])
def test_exact_route_fallback_and_backend_cannot_name_a_script(site: Daemon, path: str) -> None:
    assert site.ask(path, fields={"Host": "blog", "Accept": "text/html"}).status == 404


@pytest.mark.parametrize(
    ("host", "path"),
    [
        *(
            ("blog", path)
            for path in ("/a.php.js", "/a.php.d/a.txt", "/php", "/a.inc.png", "/source/UPPER.PHP")
        ),
        ("mirror", "/tool.phar"),
    ],
)
def test_other_files_and_published_scripts_are_served(site: Daemon, host: str, path: str) -> None:
    assert site.ask(path, fields={"Host": host}).text == SOURCE


@pytest.mark.parametrize("path", ["/config.php", "/link.txt", "/config.old"])
def test_explain_reports_why_a_script_is_forwarded(site: Daemon, path: str) -> None:
    result = site.admin("/v1/explain", "POST", body={"method": "GET", "url": f"http://blog{path}"}).json()

    assert result["action"] == "forward"
    assert "PHP scripts are not served" in result["reason"]
