"""The guide's recipes for failed logins and delays, with real clients."""

import base64
import re
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from threading import Thread

import bcrypt
import pytest
from websockets.sync.client import connect
from websockets.sync.server import ServerConnection, serve

from admin.dashboard_harness import chromium
from e2e.conftest import Make
from harness.daemons.daemon import ROOT, WAIT_TIMEOUT_S, Backend, Daemon, HttpResponse, until
from harness.daemons.php_fpm import write_tree
from harness.daemons.programs import lb
from harness.daemons.tcp_servers import run
from harness.needs import program

GUIDE = (ROOT / "docs/guides/limits.md").read_text()
[PASSWORD_PLUGINS] = re.findall(r'^plugins = \["login_limit".*', GUIDE, re.M)
FORM_LIMIT = '{ use = "login_limit", rate = "1/h", burst = 2, success = [302] }'
SITE = '[listener.web]\naddress = "127.0.0.1:{port}"\n[site.a]\nhost = "*"\ntls = false\n'


def login(password: str) -> dict[str, str]:
    return {"Authorization": "Basic " + base64.b64encode(f"alice:{password}".encode()).decode()}


def start_with_password(daemon: Make, settings: str, rounds: int = 4, workers: int = 1) -> Daemon:
    # At the default rate, a slow machine would earn another guess during the test.
    plugins = PASSWORD_PLUGINS.replace('"login_limit"', '{ use = "login_limit", rate = "1/h" }')
    one = daemon(f"{SITE}{settings}\n{plugins}", workers=workers)
    hashed = bcrypt.hashpw(b"right", bcrypt.gensalt(rounds)).decode()
    (one.path.parent / "private.htpasswd").write_text(f"alice:{hashed}\n")
    return one.start()


def send_and_leave(one: Daemon, head: str, is_received: Callable[[], object], resets: bool = True) -> None:
    """Send a request, and reset or close the connection once it is being processed."""
    with socket.create_connection(("127.0.0.1", one.port), WAIT_TIMEOUT_S) as sock:
        if resets:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
        sock.sendall(head.replace("\n", "\r\n").encode())
        until(is_received, "the request")


def events(one: Daemon, event: str) -> int:
    found = re.search(
        rf'^lb_plugin_events_total{{.*event="{event}".*}} (\d+)', one.admin("/metrics").text, re.M
    )
    return int(found[1]) if found else 0


@pytest.mark.needs("git")
def test_git_pays_only_for_wrong_passwords(daemon: Make, tmp_path: Path) -> None:
    def list_branches(password: str) -> str:
        # With a user name in the URL, git tries no credentials, then an empty password, and then the helper.
        url = f"http://alice@127.0.0.1:{one.port}/a.git"
        helper = f"credential.helper=!echo password={password} #"
        done = run(git, "-c", helper, "ls-remote", url, env={"HOME": str(tmp_path)}, check=False)
        return done.stdout + done.stderr

    git, repository = program("git"), tmp_path / "public/a.git"
    run(git, "init", "--bare", repository)
    (repository / "info/refs").write_text(f"{'1' * 40}\trefs/heads/main\n")
    one = start_with_password(daemon, f'files = "{repository.parent}"')

    assert all("refs/heads/main" in list_branches("right") for _ in range(8))
    assert all("Authentication failed" in list_branches(f"wrong{number}") for number in range(5))
    assert "429" in list_branches("right")
    assert events(one, "refused") == 5


def test_held_forms_reserve_the_allowance_of_all_workers(daemon: Make, backends: list[Backend]) -> None:
    one = daemon(f'{SITE}backends = "{backends[0].address}"\nplugins = {FORM_LIMIT}').start()

    with ThreadPoolExecutor(8) as pool:
        guesses = []
        for number in range(1, 9):
            guesses.append(pool.submit(one.ask, "/hold", "POST", body="pin=1"))
            until(lambda: backends[0].requests + events(one, "delayed") == number, "the guess")  # noqa: B023
        assert one.ask().status == 200
        backends[0].hold.set()

    assert sorted(each.result().status for each in guesses) == [200] * 2 + [429] * 6


@pytest.mark.heavy
@pytest.mark.parametrize(("method", "rest"), [("GET", "\n"), ("POST", "Content-Length: 1\n\nx")])
def test_abandoned_guess_counts_but_an_abandoned_page_does_not(
    daemon: Make, backends: list[Backend], method: str, rest: str
) -> None:
    def abandon(path: str, password: str, progress: Callable[[], int]) -> None:
        before = progress()
        head = f"{method} {path} HTTP/1.1\nHost: a\nAuthorization: {login(password)['Authorization']}\n{rest}"
        send_and_leave(one, head, lambda: progress() > before)

    one = start_with_password(daemon, f'backends = "{backends[0].address}"', rounds=11)
    for _ in range(6):
        abandon("/hold", "right", lambda: backends[0].requests)
    backends[0].hold.set()
    assert one.ask(fields=login("right")).status == 200

    for number in range(5):
        abandon("/", f"guess {number}", lambda: events(one, "verified"))

    until(lambda: one.ask(fields=login("right")).status == 429, "the guesses to be charged")


def test_denial_by_forward_auth_counts_whatever_its_status(daemon: Make, backends: list[Backend]) -> None:
    check = f'{{ use = "forward_auth", url = "http://{backends[1].address}/302" }}'
    one = daemon(f'{SITE}backends = "{backends[0].address}"\nplugins = ["login_limit", {check}]').start()

    assert [one.ask(fields=login(f"guess {number}")).status for number in range(6)] == [302] * 5 + [429]
    assert one.ask(fields={"Cookie": "session=expired"}).status == 302


def test_error_page_hides_no_guess_and_can_say_when_to_try_again(
    daemon: Make, backends: list[Backend], tmp_path: Path
) -> None:
    (page := tmp_path / "error.html").write_text("No: {detail}")
    settings = f"""backends = "{backends[0].address}"
        error_pages = {{ 401 = "{page}", 429 = "{page}" }}
        replace_errors = [401]
        plugins = {{ use = "login_limit", rate = "1/h", burst = 1 }}"""
    one = daemon(SITE + settings, workers=1).start()

    assert one.ask("/401", fields=login("wrong")).text == "No: "
    assert re.fullmatch(r"No: too many .* try again in \d\d minutes", one.ask(fields=login("right")).text)


@pytest.mark.parametrize("path", ["/hold", "/v1/hold"])
def test_guess_costs_a_tenth_if_it_is_abandoned_even_after_a_rewrite(
    daemon: Make, backends: list[Backend], path: str
) -> None:
    def post(path: str) -> HttpResponse:
        return one.ask(path, "POST", body="pin=1")

    config = f"""{SITE}backends = "{backends[0].address}"
        route.v1 = {{ path = "/v1/", plugins = {{ use = "rewrite", strip_prefix = "/v1" }} }}
        route.login = {{ path = ["=/302", "=/403", "=/hold"], plugins = {FORM_LIMIT} }}"""
    one = daemon(config, workers=1).start()
    assert [post(each).status for each in ("/v1/302", "/302", "/v1/403", "/v1/302")] == [302, 302, 403, 302]

    send_and_leave(one, f"POST {path} HTTP/1.1\nHost: a\nContent-Length: 1\n\nx", backends[0].holding.is_set)

    assert 240 < int(post("/302").headers["Retry-After"]) <= 360
    assert post("/v1/302").status == 429
    backends[0].hold.set()


def test_websocket_ends_its_reservation(daemon: Make) -> None:
    def wait_for_message(websocket: ServerConnection) -> None:
        websocket.recv()

    with serve(wait_for_message, "127.0.0.1", 0) as server, ExitStack() as stack:
        Thread(target=server.serve_forever).start()
        limit = '{ use = "login_limit", burst = 1 }'
        one = daemon(
            f'{SITE}backends = "127.0.0.1:{server.socket.getsockname()[1]}"\nplugins = {limit}'
        ).start()

        for name in "abc":
            websocket = stack.enter_context(
                connect(f"ws://127.0.0.1:{one.port}/", additional_headers=login(name))
            )
            stack.callback(websocket.send, "bye")

        assert events(one, "delayed") == 0


def test_lockout_outlasts_a_reload_until_the_client_is_unblocked(
    daemon: Make, backends: list[Backend]
) -> None:
    def locked_out() -> list[str]:
        return [each["client"] for each in one.admin("/v1/clients").json()["clients"] if each["locked_out"]]

    config = f"""{SITE}backends = "{backends[0].address}"
        cache.default_ttl = "1h"
        plugins = {{ use = "login_limit", rate = "1/h", burst = 1 }}"""
    one = daemon(config).start()
    assert [one.ask(path, fields=login(path)).status for path in ("/", "/", "/401")] == [200, 200, 401]
    assert locked_out() == ["127.0.0.1"]

    one.write(config.replace("burst = 1", 'burst = 1, exempt = "192.0.2.1"'))
    assert one.admin("/v1/config/reload", "POST").status == 200
    assert (one.ask(fields=login("right")).status, one.ask().status) == (429, 200)
    assert locked_out() == ["127.0.0.1"]
    assert one.admin("/v1/clients/127.0.0.1/block", "PUT").status == 200

    assert one.admin("/v1/clients/127.0.0.1/block", "DELETE").status == 200

    assert (locked_out(), one.ask(fields=login("right")).status) == ([], 200)
    assert one.admin("/v1/clients/127.0.0.1/block", "DELETE").status == 404
    until(lambda: "audit: the wrong passwords of 127.0.0.1 are forgiven" in one.log(), "the audit line")


@pytest.mark.parametrize("limit", ['{ use = "rate_limit", rate = "1/h", burst = 2 }', FORM_LIMIT])
def test_page_on_another_origin_can_read_the_429(daemon: Make, limit: str) -> None:
    cors = '{ use = "cors", origins = "https://app.example" }'
    one = daemon(f"{SITE}respond.status = 200\nplugins = [{limit}, {cors}]", workers=1).start()

    origins = ["https://app.example"] * 3 + ["https://other.example"]
    responses = [one.ask("/", "POST", fields={"Origin": each}) for each in origins]

    assert [each.status for each in responses] == [200, 200, 429, 429]
    assert [each.headers.get("Access-Control-Allow-Origin") for each in responses] == [*origins[:3], None]


@pytest.mark.long("runs a browser")
@pytest.mark.needs("chromium")
def test_browser_pays_only_for_wrong_passwords_and_learns_when_to_try_again(
    daemon: Make, tmp_path: Path
) -> None:
    def visit(password: str) -> tuple[int, str, int]:
        """Return the page's status, its text, and the number of its images that have loaded."""
        with browser.new_context(http_credentials={"username": "alice", "password": password}) as context:
            tab = context.new_page()
            response = tab.goto(f"http://127.0.0.1:{one.port}/")
            assert response is not None
            loaded = tab.evaluate("() => [...document.images].filter(each => each.naturalWidth).length")
            return response.status, tab.inner_text("body"), loaded

    image = '<svg xmlns="http://www.w3.org/2000/svg" width="9" height="9"></svg>'
    page = "Hello" + "".join(f'<img src="dot.svg?{n}"><img src="missing{n}.svg">' for n in range(40))
    write_tree(tmp_path / "public", {"index.html": page, "dot.svg": image})
    one = start_with_password(daemon, f'files = "{tmp_path}/public"', workers=3)

    with chromium() as browser:
        assert [visit("right") for _ in range(3)] == [(200, "Hello", 40)] * 3
        assert [visit("old")[0] for _ in range(6)] == [401] * 6
        assert visit("right")[0] == 200
        assert [visit(f"guess {number}")[0] for number in range(4)] == [401] * 4
        status, text, _ = visit("right")
        assert status == 429
        assert re.search(r"too many wrong passwords from your address; try again in \d+ minutes", text)
        lb(one, "client", "unblock", "127.0.0.1")
        assert visit("right")[0] == 200


@pytest.mark.parametrize("resets", [False, True])
def test_waiting_request_holds_no_backend_and_ends_with_its_client(
    daemon: Make, backends: list[Backend], resets: bool
) -> None:
    config = f"""{SITE}backends = "{backends[0].address}"
        route.v1 = {{ path = "/v1/", plugins = {{ use = "rewrite", strip_prefix = "/v1" }} }}
        route.slow.path = "=/slow"
        route.slow.plugins = {{ use = "rate_limit", rate = "4/m", delay_max = "25s" }}
        route.fast.path = "=/fast"
        route.fast.plugins = {{ use = "rate_limit", rate = "9/s", burst = 1, delay_max = "5s" }}"""
    one = daemon(config, workers=1).start()
    assert [one.ask(path).status for path in ("/slow", "/v1/slow")] == [200, 429]

    send_and_leave(one, "GET /slow HTTP/1.1\nHost: a\n\n", lambda: events(one, "delayed"), resets)

    until(lambda: one.admin("/v1/requests?selection=failed").text.count("client_closed"), "its end", 5)
    assert backends[0].requests == 1
    assert {one.ask("/fast", "POST", body="x" * 9000).status for _ in range(4)} == {200}


def test_timeout_of_the_route_ends_a_waiting_request(daemon: Make, backends: list[Backend]) -> None:
    limit = '{ use = "rate_limit", rate = "4/m", delay_max = "25s" }'
    one = daemon(f'{SITE}backends = "{backends[0].address}"\ntimeout = "2s"\nplugins = {limit}').start()

    assert [one.ask().status for _ in range(2)] == [200, 504]
    assert backends[0].requests == 1


@pytest.mark.long("needs ffmpeg")
def test_ffmpeg_gets_every_frame_only_with_a_delay(daemon: Make, tmp_path: Path) -> None:
    def frames(name: str, more: str) -> int:
        limit = f'{{ use = "rate_limit", rate = "10/s", burst = 40{more} }}'
        one = daemon(f'{SITE}files = "{video}"\nplugins = {limit}', name).start()
        url = f"http://127.0.0.1:{one.port}/list.m3u8"
        lines = run(ffmpeg, "-v", "error", "-i", url, "-c", "copy", "-f", "framemd5", "-", env={}).stdout
        return len(re.findall(r"^0,", lines, re.M))

    ffmpeg, video = program("ffmpeg"), tmp_path / "video"
    video.mkdir()
    source = "-f lavfi -i testsrc=duration=120:rate=10:size=64x48 -c:v mpeg2video -g 10"
    run(ffmpeg, *source.split(), "-hls_time", 1, "-hls_list_size", 0, video / "list.m3u8")

    assert frames("strict", "") < 1200
    assert frames("patient", ', delay_max = "10s"') == 1200
