"""Sites in front of a real PHP-FPM."""

import signal
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from e2e.conftest import Make, Shared
from harness.daemons.daemon import WAIT_TIMEOUT_S, Daemon, under_load, until
from harness.daemons.php_fpm import PhpPool, php_pool, write_tree
from harness.daemons.programs import curl, lb

pytestmark = pytest.mark.needs("php-fpm")

ECHO = '<?php echo json_encode($_SERVER + ["size" => strlen(file_get_contents("php://input"))]);'
SECRET = '<?php echo "sec" . "ret";'
FILES = {
    "index.php": ECHO,
    "api.php": ECHO,
    "site.css": "css",
    "404.html": "no such page",
    "private.php": SECRET,
    "admin/index.php": SECRET,
    "wp-login.php": SECRET,
    **dict.fromkeys((".env", "a.php.bak", "a.php.txt", "a.inc", "a.old", "a.txt", "uploads/a.php"), SECRET),
    "fatal.php": "<?php missing_function();",
    "large.php": '<?php for ($i = 0; $i < 256; $i++) echo str_repeat("x", 65536);',
    "download.php": '<?php header("X-Accel-Redirect: %2Finternal%2Fa.txt"); header("Content-Length: 4");',
    "downloads/a.txt": "file",
    "downloads/a.php": SECRET,
    "user.php": '<?php header("Cache-Control: max-age=600"); echo $_SERVER["REMOTE_USER"];',
    "early.php": """<?php ignore_user_abort(true); http_response_code((int) $_GET["status"]);
        while (!file_exists($_GET["dir"] . "/go")) { echo "."; flush(); usleep(20000); clearstatcache(); }
        file_put_contents($_GET["dir"] . "/size", strlen(file_get_contents("php://input")));""",
    "endless.php": """<?php while (!file_exists($_GET["dir"] . "/go")) { usleep(20000); clearstatcache(); }
        file_get_contents("php://input"); while (true) { echo "."; flush(); usleep(20000); }""",
    "events.php": '<?php while (true) { echo "."; flush(); usleep(20000); }',
    "wait.php": """<?php file_put_contents("runs", $_SERVER["REQUEST_METHOD"] . "\\n", FILE_APPEND);
        while (!file_exists("go")) { usleep(20000); clearstatcache(); } echo "done";""",
}
LISTENER = '[listener.web]\naddress = "127.0.0.1:{port}"\n'
BLOCK = '{ use = "ip_filter", allow = "192.0.2.1" }'


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    top = write_tree(tmp_path_factory.mktemp("root").resolve(), FILES)
    for name, target in ("alias.php", "private.php"), ("panel", "admin"), ("source.txt", "private.php"):
        (top / name).symlink_to(target)
    return top


@pytest.fixture(scope="module")
def pool(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PhpPool]:
    with php_pool(tmp_path_factory.mktemp("fpm"), children=1, unix=True) as made:
        yield made


def site(backends: str | list[str], settings: str) -> str:
    head = '[site.blog]\nhost = "*"\ntls = false\nprotocol = "fastcgi"\n'
    return f"{LISTENER}{head}backends = {backends!r}\n{settings}\n"


def explain(daemon: Daemon, path: str) -> tuple[str, str]:
    result = daemon.admin("/v1/explain", "POST", body={"method": "GET", "url": f"http://a{path}"}).json()
    return result["action"], result["reason"]


def put(daemon: Daemon, target: str, size: int) -> bytes:
    """Upload `size` bytes, and leave once the response has begun. Return its version and status."""
    with socket.create_connection(("127.0.0.1", daemon.port), WAIT_TIMEOUT_S) as sock:
        sock.sendall(f"PUT {target} HTTP/1.1\r\nHost: a\r\nContent-Length: {size}\r\n\r\n".encode())
        sock.sendall(bytes(size))
        return sock.recv(12)


def test_no_source_is_served_and_no_upload_runs(shared: Shared, pool: PhpPool, root: Path) -> None:
    settings = f"""files = "{root}"
        x_accel_redirect = "blog.files"
        route.files = {{ path = "/internal/", files = "{root}/downloads", internal = true }}
        route.static = {{ path = "/static/", files = "{root}" }}"""
    daemon = shared(site(pool.address, settings))

    for path in (
        "/.env",
        "/a.php.bak",
        "/a.php.txt",
        "/a.inc",
        "/a.old",
        "/a.txt",
        "/uploads/a.php",
        "/source.txt",
        "/downloads/a.php",
    ):
        assert daemon.ask(path).json()["SCRIPT_NAME"] == "/index.php"
        assert daemon.ask(f"/static{path}").status == 404
    assert daemon.ask("/site.css").text == "css"
    assert daemon.ask("/site.css", "POST").json()["SCRIPT_NAME"] == "/index.php"
    assert daemon.ask("/download.php").text == "file"
    assert [daemon.ask("/admin", method).status for method in ("GET", "POST")] == [301, 308]


@pytest.mark.heavy
@pytest.mark.parametrize(
    "rule",
    [
        "deny = PATHS",
        f"route.guard = {{ path = PATHS, plugins = {BLOCK} }}",
        "route.guard = { path = PATHS, respond.status = 404 }",
    ],
)
@pytest.mark.parametrize(
    "paths",
    [
        "['=/private.php', '=/admin/index.php']",
        "['~^/private[.]php$', '/admin/']",
        "['/private.php', '=/admin/']",
    ],
)
def test_a_rule_holds_however_the_script_is_reached(
    shared: Shared, pool: PhpPool, root: Path, rule: str, paths: str
) -> None:
    remote = f'{{ root = "{root}", scripts = "/" }}'
    settings = f"""files = "{root}"
        {rule.replace("PATHS", paths)}
        route.prefix = {{ path = "/app/", upstream = "blog", files = "{root}" }}
        route.remote = {{ path = "/remote/", upstream = "blog", fastcgi = {remote} }}
        route.fallback = {{ path = "/fallback/", fallback = "/private.php" }}
        route.rewrite = {{ path = "/r/", plugins = {{ use = "rewrite", match = '^/r(/.*)', to = '\\1' }} }}"""
    daemon = shared(site(pool.address, settings))
    direct = ["/private.php", "/private.php/a", "/admin/", "/admin/index.php/a"]
    linked = ["/alias.php", "/alias.php/a", "/panel/", "/panel/index.php"]
    targets = [prefix + path for prefix in ("", "/app", "/r") for path in direct + linked]
    targets += ["/fallback/a", "/remote/private.php/a", "/remote/admin/index.php"]

    assert [each for each in targets if daemon.ask(each).status not in (400, 403, 404)] == []
    explained = {each: explain(daemon, each) for each in targets}
    forwarded = {each: reason for each, (action, reason) in explained.items() if action == "forward"}
    assert [each for each, reason in forwarded.items() if "guard" not in reason] == []
    for prefix in "", "/app", "/remote", "/r":
        assert daemon.ask(f"{prefix}/api.php/a").json()["PATH_INFO"] == "/a"


def test_path_info_avoids_no_rule_of_a_page_and_no_rate_limit(
    shared: Shared, pool: PhpPool, root: Path
) -> None:
    settings = f"""files = "{root}"
        deny = ["/settings/", "=/export", "=/a.sql"]
        route.staff = {{ path = "/staff/", plugins = {BLOCK} }}
        route.signin = {{ path = ["/signin", "/signup"], plugins = {{ use = "rate_limit", rate = "9/h" }} }}
        route.signup = {{ path = "/index.php/signup", plugins = {{ use = "rate_limit", rate = "8/m" }} }}
        route.login = {{ path = "=/wp-login.php", plugins = {{ use = "rate_limit", rate = "1/m" }} }}"""
    daemon = shared(site(pool.address, settings))

    statuses = [
        daemon.ask(each).status for each in ("/index.php/settings/a", "/wp-login.php/a", "/wp-login.php")
    ]

    assert statuses == [403, 200, 429]
    pages = [
        "/%2Fsettings/a",
        "/settings;a/b",
        "/Settings",
        "/%53ETTINGS/a",
        "/export/",
        "/Export",
        "/A.sql/b",
    ]
    pages += ["/Staff/a"]
    assert [daemon.ask(each).status for each in ("/index.php/SignIn/", "/signin")] == [200, 429]
    assert [each for each in pages if daemon.ask(f"/index.php{each}").status != 403] == []
    assert [each for each in pages if explain(daemon, f"/index.php{each}")[0] == "forward"] == []
    assert [daemon.ask(f"/index.php{each}").status for each in ("/Settings2", "/signup")] == [200, 200]
    assert daemon.ask("/index.php/page%2F%2Fa;b").json()["PATH_INFO"] == "/page//a;b"


def test_the_name_of_the_fallback_hides_no_page_from_its_rule(
    shared: Shared, pool: PhpPool, root: Path
) -> None:
    settings = f"""files = "{root}"
        deny = ["/settings/", "/app/settings/", "/admin/users/"]
        route.staff = {{ path = "/staff/", plugins = {BLOCK} }}
        route.prefix = {{ path = "/app/", upstream = "blog", files = "{root}" }}
        route.nested = {{ path = "/admin/", fallback = "/admin/index.php" }}
        route.rewrite = {{ path = "/r/", plugins = {{ use = "rewrite", match = '^/r(/.*)', to = '\\1' }} }}"""
    daemon = shared(site(pool.address, settings))
    refused = [
        f"{prefix}/index.php{page}"
        for prefix in ("", "/r", "/app")
        for page in ("settings/a", "%2Fsettings/a")
    ]
    refused += ["/index.phpstaff/a", "/admin/index.php/users/a"]
    misplaced = ["/app;a/index.php", "/admin;a/index.php"]
    allowed = ["/index.phpnews", "/app/index.phpnews", "/news/index.phpsettings/a", "/app;a/news"]
    allowed += ["/admin/settings/a", "/admin/index.php"]

    assert [each for each in refused + misplaced if daemon.ask(each).status != 403] == []
    assert [each for each in refused if explain(daemon, each)[0] == "forward"] == []
    assert [each for each in allowed if daemon.ask(each).status != 200] == []


def test_a_rewrite_or_a_second_mount_hides_no_page_from_its_rule(
    shared: Shared, pool: PhpPool, root: Path
) -> None:
    def rewrite(match: str, to: str = r"\1") -> str:
        return f"plugins = {{ use = 'rewrite', match = '{match}', to = '{to}' }}"

    mount = f'upstream = "blog", files = "{root}"'
    settings = f"""files = "{root}"
        deny = ["/settings/", "/app/logs/", "/static/news/"]
        route.staff = {{ path = "/staff/", plugins = {BLOCK} }}
        route.open = {{ path = "/staff/open/", skip = "ip_filter" }}
        route.limit = {{ path = "/signin", plugins = {{ use = "rate_limit", rate = "1/h", burst = 2 }} }}
        route.rewrite = {{ path = "/r/", {rewrite("^/r(/.*)")} }}
        route.app = {{ path = "/app/", {mount}, {rewrite("^/app/r(/.*)")} }}
        route.wiki = {{ path = "/wiki/", {mount}, {rewrite("^/wiki/", "/index.php?wiki")} }}
        route.other = {{ path = "/other/", {mount}, fastcgi.env.TENANT = "b", exposes = "/settings/" }}
        route.static = {{ path = "/static/", files = "{root}" }}"""
    daemon = shared(site(pool.address, settings))
    prefixes = ("/r", "/app", "/app/r", "/app/r/app")
    pages = ("/settings/a", "/Staff/a", "/logs/a", "/index.php/staff/a", "/index.phpstaff/a")
    refused = [prefix + page for prefix in prefixes for page in pages]
    refused += ["/logs/a", "/other/staff/a", "/app/r/a/app/index.php/news", "/index.php/settings%3Fa"]
    allowed = [prefix + page for prefix in ("", *prefixes) for page in ("/", "/news/a", "/staff/open/a")]
    allowed += ["/other/settings/a", "/wiki/settings"]

    assert [each for each in refused if daemon.ask(each).status != 403] == []
    assert [each for each in allowed if daemon.ask(each).status != 200] == []
    assert [daemon.ask(f"{prefix}/signin").status for prefix in prefixes] == [200, 200, 429, 429]
    assert explain(daemon, "/r/settings/a")[0] == "refuse"


def test_a_framework_reads_path_info_and_the_query_as_the_rules_do(
    shared: Shared, pool: PhpPool, root: Path
) -> None:
    settings = f"""files = "{root}"
        route.staff = {{ path = "/staff/", plugins = {BLOCK} }}
        route.open = {{ path = "/staff/open/", skip = "ip_filter" }}
        route.delete = {{ path = "=/posts", query.action = "delete", plugins = {BLOCK} }}
        route.app = {{ path = "/app/", upstream = "blog", files = "{root}" }}"""
    daemon = shared(site(pool.address, settings))
    pages = {"/staff/../a": "/a", "/staff//open/a": "/staff/open/a", "/img/http://a": "/img/http://a"}
    queries = {"action=view": 200, "action=delete": 403, "+action=delete": 403}

    for prefix in "/index.php", "/app", "/app/index.php":
        sent = {page: daemon.ask(prefix + page).json()["REQUEST_URI"].removeprefix(prefix) for page in pages}
        assert sent == pages
        assert {query: daemon.ask(f"{prefix}/posts?{query}").status for query in queries} == queries
    assert explain(daemon, "/index.php/posts?+action=delete")[0] == "refuse"


def test_a_public_route_of_a_protected_site_runs_only_the_fallback(
    shared: Shared, pool: PhpPool, root: Path
) -> None:
    settings = f"""files = "{root}"
        plugins = {BLOCK}
        route.hook = {{ path = "/hook/", skip = "ip_filter", exposes = "/index.php" }}
        route.linked = {{ path = "=/alias.php", skip = "ip_filter" }}
        route.api = {{ path = "/api.php/public/", skip = "ip_filter" }}"""
    daemon = shared(site(pool.address, settings))

    paths = ("/hook/a", "/api.php/public/a", "/", "/api.php/a", "/alias.php")

    assert [daemon.ask(path).status for path in paths] == [200, 200, 403, 403, 403]


@pytest.mark.parametrize("fallback", ['"/404.html"', "false"])
def test_the_fallback_can_be_a_page_or_nothing(
    shared: Shared, pool: PhpPool, root: Path, fallback: str
) -> None:
    daemon = shared(site(pool.address, f'files = "{root}"\nfallback = {fallback}\ndeny = "=/private.php"'))

    assert daemon.ask("/").json()["SCRIPT_NAME"] == "/index.php"
    assert daemon.ask("/api.php/a").json()["PATH_INFO"] == "/a"
    assert daemon.ask("/site.css").text == "css"
    assert daemon.ask("/alias.php").status == 403
    for path in "/missing", "/missing/a", "/missing.php", "/uploads/a.php", "/a.php.bak", "/source.txt":
        assert [daemon.ask(path, method).status for method in ("GET", "POST")] == [404, 404]
        assert explain(daemon, path)[0] != "forward"
    page = daemon.ask("/missing")
    assert (page.status, page.text == "no such page") == (404, fallback != "false")


def test_a_pool_with_another_root(shared: Shared, pool: PhpPool, root: Path, tmp_path: Path) -> None:
    local = write_tree(tmp_path, {"api.php": "", "local.css": "local"})
    for files, script in (f'files = "{local}"', "api.php"), ("", "index.php"):
        daemon = shared(site(pool.address, f'fastcgi.root = "{root}"\n{files}'))

        assert daemon.ask("/api.php").json()["SCRIPT_FILENAME"] == f"{root}/{script}"
        assert daemon.ask("/page").json()["DOCUMENT_ROOT"] == str(root)
        assert (daemon.ask("/local.css").text == "local") == bool(files)
        assert explain(daemon, "/api.php")[1].endswith(f"it runs {root}/{script}")


def test_the_usual_mistakes_are_logged_with_their_fix(shared: Shared, pool: PhpPool) -> None:
    route = f'route.http = {{ path = "/http/", backends = "{pool.address}" }}'
    daemon = shared(site(pool.address, f'fastcgi.root = "/wrong"\n{route}'))

    assert [daemon.ask(path).status for path in ("/", "/http/")] == [404, 502]

    for text in "cannot find the script /wrong/index.php", "set fastcgi.root", 'set protocol = "fastcgi"':
        until(lambda text=text: text in daemon.log(), f"the log has {text}")  # type: ignore[misc]


def test_a_fatal_error_reaches_the_log(shared: Shared, pool: PhpPool, root: Path) -> None:
    daemon = shared(site(pool.address, f'files = "{root}"'))

    assert daemon.ask("/fatal.php").status == 500

    until(lambda: "undefined function missing_function()" in daemon.log(), "the error is logged")


@pytest.mark.needs("curl")
def test_an_http2_upload_without_a_length(shared: Shared, pool: PhpPool, root: Path, tmp_path: Path) -> None:
    daemon = shared(site(pool.address, f'files = "{root}"'))
    url = f"http://127.0.0.1:{daemon.port}/api.php/h2"

    reply = curl(tmp_path, "--http2-prior-knowledge", "-T", "-", url, stdin=bytes(3_000_000))

    for text in '"SERVER_PROTOCOL":"HTTP\\/2.0"', '"CONTENT_LENGTH":"3000000"', '"size":3000000':
        assert text in reply.text


def test_a_response_for_a_verified_user_is_not_shared(
    shared: Shared, pool: PhpPool, root: Path, tmp_path: Path
) -> None:
    plugin = """from lb.plugin import Plugin
class Login(Plugin):
    name = "login"
    def on_request(self, req):
        req.set_user(req.headers.get("x-name"))
"""
    write_tree(tmp_path, {"login.py": plugin})
    settings = f'files = "{root}"\ncache = true\nplugins = "login"\n[plugins]\ndirs = ["{tmp_path}"]'
    daemon = shared(site(pool.address, settings))

    assert [daemon.ask("/user.php", fields={"X-Name": name}).text for name in "abab"] == [*"abab"]


def test_a_symlink_switch_under_load_fails_no_request(shared: Shared, pool: PhpPool, tmp_path: Path) -> None:
    for release in "ab":
        write_tree(tmp_path / release, {"index.php": f"<?php echo '{release}';"})
    (tmp_path / "current").symlink_to("a")
    daemon = shared(site(pool.address, f'files = "{tmp_path}/current"'))

    with under_load(daemon.port) as load:
        for release in "bab":
            load.wait_for_more(20)
            (tmp_path / "next").symlink_to(release)
            (tmp_path / "next").rename(tmp_path / "current")
            until(lambda release=release: daemon.ask().text == release, "the release runs")  # type: ignore[misc]

    assert not load.failures


def test_a_new_directory_takes_its_paths_from_the_fallback(
    shared: Shared, pool: PhpPool, tmp_path: Path
) -> None:
    top = write_tree(tmp_path, {"index.php": "<?php echo $_SERVER['REQUEST_URI'];"})
    daemon = shared(site(pool.address, f'files = "{top}"'))
    paths = [f"/news/{number}" for number in range(9)]
    assert [daemon.ask(path).text for path in paths] == paths

    write_tree(top, {"news/1": "file", "news/new/index.php": "script"})

    until(lambda: daemon.ask("/news/1").text == "file", "the file is served")
    until(lambda: daemon.ask("/news/new/").text == "script", "the script runs")
    assert daemon.ask("/news/2").text == "/news/2"


def test_a_slow_reader_does_not_occupy_the_only_worker(shared: Shared, pool: PhpPool, root: Path) -> None:
    daemon = shared(site(pool.address, f'files = "{root}"'))

    with socket.create_connection(("127.0.0.1", daemon.port), WAIT_TIMEOUT_S) as slow:
        slow.sendall(b"GET /large.php HTTP/1.0\r\n\r\n")
        assert slow.recv(12) == b"HTTP/1.1 200"

        assert daemon.ask("/api.php").status == 200

        with slow.makefile("rb") as stream:
            assert len(stream.read().partition(b"\r\n\r\n")[2]) == 256 * 65536


@pytest.mark.parametrize(("unix", "size"), [(True, 9_000_000), (False, 9_000_000), (False, 1_000_000)])
def test_a_script_whose_response_has_ended_early_gets_its_whole_body(
    shared: Shared, root: Path, tmp_path: Path, unix: bool, size: int
) -> None:
    with php_pool(tmp_path / "fpm", children=1, unix=unix) as own:
        daemon = shared(site(own.address, f'files = "{root}"'))

        assert put(daemon, f"/early.php?status=204&dir={tmp_path}", size) == b"HTTP/1.1 204"
        (tmp_path / "go").touch()

        assert daemon.ask("/api.php").status == 200  # The only worker has finished the script.
        assert (tmp_path / "size").read_text() == str(size)


@pytest.mark.parametrize("unix", [True, False])
def test_a_script_with_a_malformed_response_gets_its_whole_body(
    shared: Shared, root: Path, tmp_path: Path, unix: bool
) -> None:
    with php_pool(tmp_path / "fpm", children=1, unix=unix) as own:
        daemon = shared(site(own.address, f'files = "{root}"'))

        assert put(daemon, f"/early.php?status=103&dir={tmp_path}", 9_000_000) == b"HTTP/1.1 502"
        (tmp_path / "go").touch()

        assert daemon.ask("/api.php").status == 200
        assert (tmp_path / "size").read_text() == "9000000"


def test_an_endless_script_that_never_reads_its_body_stops_when_the_client_leaves(
    shared: Shared, pool: PhpPool, root: Path
) -> None:
    daemon = shared(site(pool.address, f'files = "{root}"'))

    assert put(daemon, "/events.php", 2_000_000) == b"HTTP/1.1 200"

    assert daemon.ask("/api.php", timeout=25).status == 200


def test_a_stopping_instance_delivers_the_rest_of_a_body(
    daemon: Make, pool: PhpPool, root: Path, tmp_path: Path
) -> None:
    one = daemon(site(pool.address, f'files = "{root}"'), workers=1).start()
    assert put(one, f"/early.php?status=200&dir={tmp_path}", 2_000_000) == b"HTTP/1.1 200"

    one.send(signal.SIGTERM)
    until(lambda: "waiting for FastCGI backends" in one.log(), "the worker has no clients left")
    (tmp_path / "go").touch()

    assert one.wait() == 0
    size = tmp_path / "size"
    assert until(lambda: size.exists() and size.read_text(), "the script has finished") == "2000000"


def test_a_body_that_a_script_still_needs_is_not_retried(shared: Shared, root: Path, tmp_path: Path) -> None:
    with php_pool(tmp_path / "a", unix=True) as first, php_pool(tmp_path / "b", unix=True) as second:
        daemon = shared(site([first.address, second.address], f'files = "{root}"\nretries.statuses = [503]'))

        assert put(daemon, f"/early.php?status=503&dir={tmp_path}", 2_000_000) == b"HTTP/1.1 503"
        (tmp_path / "go").touch()

        size = tmp_path / "size"
        until(lambda: size.exists() and size.read_text() == "2000000", "the script has its whole body")


def test_an_endless_script_stops_once_it_has_the_body_of_a_request_that_has_ended(
    shared: Shared, root: Path, tmp_path: Path
) -> None:
    with php_pool(tmp_path / "fpm", children=1, unix=True) as own:
        route = 'route.endless = { path = "/endless.php", response_timeout = "200ms" }'
        daemon = shared(site(own.address, f'files = "{root}"\n{route}'))

        assert put(daemon, f"/endless.php?dir={tmp_path}", 2_000_000) == b"HTTP/1.1 504"
        (tmp_path / "go").touch()

        assert daemon.ask("/api.php").status == 200


def test_killing_a_pool_fails_no_get_and_repeats_no_post(shared: Shared, tmp_path: Path) -> None:
    top = write_tree(tmp_path / "root", FILES)
    (top / "runs").touch()
    with (
        php_pool(tmp_path / "a") as first,
        php_pool(tmp_path / "b") as second,
        ThreadPoolExecutor() as threads,
    ):
        backends = f'[ "{first.address}", {{ address = "{second.address}", backup = true }} ]'
        daemon = shared(site("BACKENDS", f'files = "{top}"').replace("'BACKENDS'", backends))
        pending = [threads.submit(daemon.ask, "/wait.php", method) for method in ("GET", "POST")]
        until(lambda: len((top / "runs").read_text().split()) == 2, "both scripts run")

        first.kill()
        (top / "go").touch()

        assert [each.result().status for each in pending] == [200, 502]
        assert sorted((top / "runs").read_text().split()) == ["GET", "GET", "POST"]


@pytest.mark.parametrize(
    ("check", "expected"),
    [
        ('path = "/ping.php", body = "pong"', "status 200"),
        ('path = "/up", body = "index.php"', "status 200"),
        ('path = "/fatal.php"', "status 500"),
        ('path = "/missing.php"', "check health.path and fastcgi.root"),
    ],
)
def test_a_health_check_runs_a_script(
    shared: Shared, pool: PhpPool, root: Path, check: str, expected: str
) -> None:
    daemon = shared(site(pool.address, f'files = "{root}"\nhealth = {{ {check}, interval = "100ms" }}'))

    until(lambda: expected in daemon.admin("/v1/upstreams/blog").text, "the check has a result")


def test_a_deploy_moves_the_site_to_another_pool(shared: Shared, root: Path, tmp_path: Path) -> None:
    with php_pool(tmp_path / "old") as old:
        daemon = shared(
            site(old.address, f'files = "{root}"\nhealth = {{ path = "/ping.php", interval = "100ms" }}')
        )
        with php_pool(tmp_path / "new") as new:
            result = lb(daemon, "deploy", "blog", new.address, "--now")
            assert result.status == 0, result.err
            old.kill()

            assert daemon.ask("/api.php", "POST").status == 200
