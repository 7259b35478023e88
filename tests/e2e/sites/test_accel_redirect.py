"""X-Accel-Redirect together with the config file, plugins, the cache, buffering and other routes."""

import json
import re
from collections.abc import Iterator
from urllib.parse import quote, unquote_to_bytes

import pytest

from harness.daemons.daemon import Daemon, HttpResponse, until
from harness.wire.proxy import Connection, Origin, response

SECRET = "for customers only"
LARGE = "0123456789" * 100_000
CONFIG = """
[listener.web]
address = "127.0.0.1:{port}"
[upstream.app]
backends = ["BACKEND"]
[upstream.buffered]
backends = ["BACKEND"]
buffer = { response = "1MiB" }
[route]
downloads = { path = "/protected/", files = "site/private", internal = true }
other = { path = "/other/", files = "other", internal = true }
encoded = { path = "/a%40b/", files = "other", internal = true }
own = { path = "/own/", files = ".", internal = true }
denied = { path = "/protected/staff/", respond.status = 403 }
site = { path = "/site/", files = "site", external_symlinks = true }
elsewhere = { host = "elsewhere", files = "site", plugins = { use = "rewrite", add_prefix = "/private" } }
avatars = { path = "/avatars/", files = "site/private/avatars" }
app = { upstream = "app", x_accel_redirect = ["downloads", "encoded", "own"] }
hosted = { host = "hosted", upstream = "app", x_accel_redirect = ["downloads", "encoded"] }
plain = { path = "/plain/", upstream = "app" }
cached = { path = "/cached/", upstream = "buffered", cache = true, x_accel_redirect = "downloads", plugins = [
    { use = "headers", response.append.X-Plugin = "1" } ] }
rewritten = { path = "/into/", files = "site", upstream = "app", x_accel_redirect = "other", plugins = [
    { use = "rewrite", strip_prefix = "/into", add_prefix = "/private" } ] }
"""


def application(connection: Connection, _: int) -> None:
    """Redirect to the path in the request's X-File header, or deny a request that has none."""
    while (request := connection.request()) is not None:
        found = re.search(rb"\r\nX-File: ([^\r]*)", request)
        if found is None:
            connection.send(response(b"denied", status=b"403 Forbidden"))
        else:
            redirect = b"X-Accel-Redirect: " + unquote_to_bytes(found[1])
            connection.send(response(b"", redirect, b"Cache-Control: public, max-age=600"))


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    work_dir = tmp_path_factory.mktemp("accel")
    private = ("a.pdf", "page.html", "staff/a.pdf", ".env", "avatars/a.png", "90% ü?+.pdf", "90% ü+.pdf")
    for name in (*(f"site/private/{each}" for each in private), "other/a.pdf", "site/a.txt"):
        (work_dir / name).parent.mkdir(parents=True, exist_ok=True)
        (work_dir / name).write_text(SECRET)
    (work_dir / "site/private/large.bin").write_text(LARGE)
    (work_dir / "site/link.pdf").symlink_to("private/a.pdf")
    (work_dir / "site/private/link.pdf").symlink_to("staff/a.pdf")
    with Origin(application) as origin:
        made = Daemon(work_dir, CONFIG.replace("BACKEND", origin.address), workers=1)
        try:
            yield made.start()
        finally:
            made.end()


def download(site: Daemon, file: str, path: str = "/download", host: str = "a") -> HttpResponse:
    return site.ask(path, fields={"X-File": quote(file), "Host": host})


@pytest.mark.parametrize(
    "file",
    [
        *("/protected/a.pdf", "/protected/a.pdf?v=1", "/protected//./a.pdf", "/protected/page.html"),
        *("/protected/90% ü+.pdf", "/protected/90%25%20%C3%BC%3F%2B.pdf"),
        *(
            "%2Fprotected%2F90%25%20%C3%BC%3F%2B.pdf",
            "/protected/avatars%2fa.png",
            "%2Fprotected%2F.%2Fa.pdf",
        ),
        *("/a@b/a.pdf", "%2Fa%40b%2Fa.pdf"),
    ],
)
@pytest.mark.parametrize("host", ["a", "hosted"])
def test_backend_can_send_a_file_of_an_internal_route(site: Daemon, file: str, host: str) -> None:
    got = download(site, file, host=host)
    assert (got.status, got.text, got.headers["X-Accel-Redirect"]) == (200, SECRET, None)


@pytest.mark.parametrize(
    ("file", "status"),
    [
        *((f"/protected/{name}", 404) for name in ("b.pdf", "page", ".env", "avatars", "a%2Fb", "")),
        *((f"/protected/{name}", 404) for name in ("staff/a.pdf", "link.pdf")),  # These are guarded.
        *((f"%2Fprotected%2F{name}", 404) for name in ("staff%2Fa.pdf", "%2Eenv", "avatars%252Fa.png")),
        *((f"%2Fprotected%2F{name}", 502) for name in ("..%2Fa.txt", "avatars%2F%2E%2E%2Fa.pdf")),
        *((f"/own/{name}", 404) for name in ("lb.toml", "err.log")),
        *((f"/protected/{name}", 502) for name in ("avatars/../a.pdf", "avatars/%2e%2E/a.pdf", "a%00")),
        *((path, 502) for path in ("/other/a.pdf", "/site/a.txt", "@name", "http://a/protected/a.pdf")),
    ],
)
def test_backend_cannot_send_other_files(site: Daemon, file: str, status: int) -> None:
    got = download(site, file)
    assert got.status == status
    assert file not in f"{got.headers}{got.text}"


@pytest.mark.parametrize(
    ("host", "path", "status"),
    [
        *(("a", path, 404) for path in ("/protected/a.pdf", "//protected/./%61.pdf", "/protected")),
        *(("a", path, 404) for path in ("/site/private/a.pdf", "/site/private/page", "/site/link.pdf")),
        ("elsewhere", "/a.pdf", 404),
        ("a", "/into/a.pdf", 403),  # The file is treated as missing, so the backend responds.
        ("a", "/site/a.txt", 200),
        ("a", "/avatars/a.png", 200),  # This directory is published deliberately.
    ],
)
def test_clients_cannot_reach_an_internal_route(site: Daemon, host: str, path: str, status: int) -> None:
    assert download(site, "/protected/a.pdf").status == 200
    assert site.ask(path, fields={"Host": host, "X-Accel-Redirect": "/protected/a.pdf"}).status == status


@pytest.mark.parametrize(
    ("name", "content"), [("a.pdf", SECRET), ("large.bin", LARGE)], ids=["small", "large"]
)
def test_download_passes_plugins_once_and_is_never_cached(site: Daemon, name: str, content: str) -> None:
    for _ in range(2):
        got = download(site, f"/protected/{name}", f"/cached/{name}")
        assert (got.text == content, got.headers.get_all("X-Plugin")) == (True, ["1"])
    assert site.ask(f"/cached/{name}", fields={"Host": "a"}).status == 403


def test_header_without_the_opt_in_causes_502_and_a_log_line(site: Daemon) -> None:
    got = download(site, "/protected/a.pdf", "/plain/a")
    assert (got.status, got.headers["X-Accel-Redirect"]) == (502, None)
    until(lambda: "route plain: returning 502 for X-Accel-Redirect" in site.log(), "a line in the log")


def test_download_is_logged_once_with_its_backend(site: Daemon) -> None:
    download(site, "/protected/large.bin", "/logged")
    [line] = until(
        lambda: [each for each in site.out.read_text().splitlines() if "/logged" in each], "a line"
    )
    record = json.loads(line)
    assert (record["status"], record["route"]) == (200, "app")
    assert record["backend"].startswith("127.0.0.1:")


def test_explain_reports_an_internal_route(site: Daemon) -> None:
    direct, parent = (
        site.admin("/v1/explain", "POST", body={"method": "GET", "url": f"http://a{path}"}).json()
        for path in ("/protected/a.pdf", "/site/private/a.pdf")
    )
    assert (direct["status"], "is internal" in direct["reason"], parent["status"]) == (404, True, 404)
