"""No URL yields a guarded file, or one of the daemon's own files."""

import gzip
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from e2e.conftest import Make
from harness.daemons.daemon import TOKEN, Daemon, until
from harness.example_plugin import install_maintenance_plugin

SECRET = "staff only"
HASH = "$2b$04$" + "a" * 53
LISTENER = '[listener.web]\naddress = "127.0.0.1:{port}"\n'
ROUTES = f"""
[route]
site = {{ files = "site", plugins = {{ use = "rewrite", strip_prefix = "/v1" }} }}
again = {{ path = "/again/", files = "alias" }}
old = {{ path = "~^/old/", files = "site", plugins = [
    {{ use = "rewrite", match = '^/old(/.*)', to = '\\1' }} ] }}
spa = {{ path = "/spa/", files = "site", fallback = "/report.html" }}
deny = {{ respond.status = 403, path = [
    "/report.html", "/@staff/", "/c%2b%2B/", "/%C3%BC/", "=/index-only/", "/short", "/a;b/",
    "~^/re,gex", "~^/en%3Dcoded", "/v1/versioned.txt", "/old/moved.html", "=/hidden.css.gz",
    "/admin/", "/downloads/", "/api.html.d/" ] }}
login = {{ path = "=/login.html", files = "site", plugins = [
    {{ use = "basic_auth", users.a = "{HASH}", exempt = "127.0.0.1" }} ] }}
staff = {{ path = "/staff/", files = "site/internal", plugins = [
    {{ use = "ip_filter", allow = "10.0.0.0/8" }} ] }}
token = {{ path = "=/token.html", files = "site", plugins = [
    {{ use = "jwt", algorithms = "HS256", secret = "{"s" * 40}" }} ] }}
host = {{ host = "a.example", path = "/host.html", respond.status = 403 }}
get = {{ method = "GET", path = "/get.html", respond.status = 403 }}
flag = {{ header.x-outside = "1", path = "/flag.html", respond.status = 403 }}
downloads = {{ path = "/dl/", files = "site/downloads" }}
exception = {{ path = "=/admin/help.html", files = "site" }}
home = {{ path = "=/index.html", respond = {{ status = 301, location = "/" }} }}
styled = {{ path = "=/styled.html", files = "site", plugins = [
    {{ use = "headers", response.set.A = "b" }} ] }}
clean = {{ path = "=/clean.html", respond.status = 404, plugins = [
    {{ use = "redirect", match = '^(.*)[.]html$', to = '/\\1' }} ] }}
"""
GUARDED = (
    *("report.html", "report.html.gz", "report.html.br", "@staff/a.txt", "c++/a.txt", "ü/a.txt"),
    *("index-only/index.html", "short.html", "a;b/a.txt", "re,gex.txt", "en=coded.txt"),
    *("versioned.txt", "moved.html", "hidden.css.gz", "login.html", "internal/a.txt"),
    *("token.html", "host.html", "get.html", "flag.html", "admin.html", "admin.html.gz"),
)
PUBLIC = (
    *("index.html", "about.html", "hidden.css", "admin/help.html", "downloads/a.txt"),
    *("styled.html", "clean.html", "@scope/a.txt"),
)


def write(directory: Path, names: tuple[str, ...], text: str) -> None:
    for name in names:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    work_dir = tmp_path_factory.mktemp("guards")
    write(work_dir / "site", GUARDED, SECRET)
    write(work_dir / "site", PUBLIC, "public")
    (work_dir / "site/hidden.css.gz").write_bytes(gzip.compress(b"public"))  # Only its guard withholds it.
    (work_dir / "alias").symlink_to("site")
    (work_dir / "site/link.txt").symlink_to("report.html")
    (work_dir / "site/linked").symlink_to("@staff")
    made = Daemon(work_dir, LISTENER + ROUTES, workers=1)
    try:
        yield made.start()
    finally:
        made.end()


@pytest.mark.parametrize(
    "target",
    [
        *("/report", "/report?a", "//report", "/%72eport", "/report.html.gz", "/report.html.br"),
        *("http://b.example/report", "/%40staff/a.txt", "/c++/a.txt", "/c+%2B/a.txt"),
        *("/%c3%bc/a.txt", "/index-only/index.html", "/index-only/index", "/short.html"),
        *("/a%3Bb/a.txt", "/report;a", "/report.html;a", "/re%2Cgex.txt", "/en=coded.txt"),
        *("/link.txt", "/linked/a.txt", "/again/report.html", "/again/%40staff/a.txt"),
        *("/v1/report.html", "/v1/report", "/versioned.txt", "/old/report.html", "/old/moved"),
        *("/spa/anything", "/login", "/internal/a.txt", "/again/internal/a.txt", "/token"),
        *("/get", "/admin.html", "/admin.html.gz", "/again/admin", "/v1/admin.html"),
    ],
)
def test_no_other_url_yields_a_guarded_file(site: Daemon, target: str) -> None:
    for _ in range(2):  # First from disk, then from memory.
        response = site.ask(target, fields={"Accept": "text/html", "Accept-Encoding": "gzip"})
        assert response.status in (400, 403, 404)


@pytest.mark.parametrize(
    "target",
    [
        *("/", "/about", "/again/about", "/v1/about", "/old/about", "/hidden.css"),
        *("/admin/help.html", "/dl/a.txt", "/styled", "/clean", "/%40scope/a.txt"),
    ],
)
def test_other_files_stay_public(site: Daemon, target: str) -> None:
    assert site.ask(target, fields={"Accept-Encoding": "gzip"}).text == "public"


def test_a_guard_applies_under_its_own_conditions(site: Daemon) -> None:
    assert site.ask("/login.html").text == SECRET
    assert site.ask("/get.html", "HEAD").status == 403
    for _ in range(2):
        assert site.ask("/host", fields={"Host": "b.example"}).status == 200
        assert site.ask("/host", fields={"Host": "A.example.:80"}).status == 404
        assert site.ask("/flag").status == 200
        assert site.ask("/flag", fields={"X-Outside": "1"}).status == 404


def test_own_files_stay_private_after_a_symlink_swap(daemon: Make, tmp_path: Path) -> None:
    config = f"""{LISTENER}
[access_log]
output = "access.log"
[route.site]
files = "{tmp_path}/current"
[route.other]
path = "/other/"
respond.status = 204
plugins = {{ use = "basic_auth", file = "{tmp_path}/one/users" }}
"""
    one = daemon(config, workers=1, environ={"XDG_STATE_HOME": f"{tmp_path}/current/xdg"})
    one.path.write_text('include = "conf.d/*.toml"\n' + one.path.read_text())
    private = (
        *("lb.toml.old", "conf.d/new.toml", "access.log.1", "old/access.log.2.gz"),
        *("access-20260101.log", "out.log.1", "xdg/accord-lb/acme/a.key"),
    )
    write(one.directory, ("users",), f"a:{HASH}\n")
    write(one.directory, ("conf.d/a.toml",), "")
    (tmp_path / "current").symlink_to("one")
    one.start()
    write(one.directory, private, f"# {SECRET}")
    write(one.directory, ("a.txt", "access.html", "docs/lb.toml"), "one")
    os.link(one.path, one.directory / "hard-link.txt")
    both: tuple[str, ...] = (*private, "lb.toml", "users", "conf.d/a.toml")

    def served(*names: str) -> list[str]:
        return [name for name in names if one.ask(f"/{name}").status != 404]

    assert served(*both, "out.log", "err.log", "access.log", "hard-link.txt") == []
    assert len(served("a.txt", "access.html", "docs/lb.toml")) == 3
    both = tuple(name for name in both if name != "out.log.1")
    write(tmp_path / "two", (*both, "a.txt"), "two")
    (tmp_path / "next").symlink_to("two")
    (tmp_path / "next").rename(tmp_path / "current")
    until(lambda: one.ask("/a.txt").text == "two", "the next release")
    assert served(*both) == []
    assert one.admin("/v1/config/reload", "POST", body={}).status == 200
    assert served(*both) == []


def test_a_rolled_out_page_cannot_be_swapped_for_a_private_file(daemon: Make) -> None:
    one = daemon(f"{LISTENER}[route.a]\nrespond.status = 404\n", workers=1, token=TOKEN).start()
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        write(directory, ("page",), "back soon")
        write(directory, ("key",), SECRET)
        for each, mode in ((".", 0o755), ("page", 0o644), ("key", 0o600)):
            (directory / each).chmod(mode)
        config = one.config.replace("{port}", str(one.port))
        config += f'plugins = {{ use = "maintenance", page = "{directory}/page" }}\n'
        config += install_maintenance_plugin(directory)
        assert one.admin("/v1/rollouts", "POST", body={"config": config}).status == 201
        until(lambda: one.ask().text == "back soon", "the page")
        (directory / "next").symlink_to("key")
        (directory / "next").rename(directory / "page")
        until(lambda: "maintenance: reload failed, still using the previous page" in one.log(), one.log)
        assert one.ask().text == "back soon"


def test_a_rolled_out_password_file_cannot_be_swapped_for_the_data_directory(
    daemon: Make, tmp_path: Path
) -> None:
    one = daemon(f"{LISTENER}[route.a]\nrespond.status = 404\n", workers=1, token=TOKEN).start()
    write(tmp_path, ("users",), f"a:{HASH}")
    config = one.config.replace("{port}", str(one.port))
    config += f'plugins = {{ use = "basic_auth", file = "{tmp_path}/users" }}\n'
    assert one.admin("/v1/rollouts", "POST", body={"config": config}).status == 201
    [stored] = tmp_path.rglob("rollout.toml")
    os.link(stored, tmp_path / "next")
    (tmp_path / "next").rename(tmp_path / "users")
    until(lambda: "users cannot be read: a rollout must not use" in one.log(), one.log)
