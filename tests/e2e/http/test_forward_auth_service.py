"""forward_auth in a running daemon: its service by URL or as an upstream, cookies, redirects and loops."""

import socket
import ssl
import struct
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import trustme

from e2e.conftest import Shared
from harness.daemons.daemon import WAIT_TIMEOUT_S, free_ports, until
from harness.sso import Answer, Browser, Call, echo_headers, stand_in

pytestmark = pytest.mark.core

STRANGER = "127.0.0.9"
UPSTREAM = 'upstream = "auth", path = "/verify?a=1"'
Protect = Callable[..., Browser]


@pytest.fixture(scope="module")
def app() -> Iterator[str]:
    def answer(call: Call) -> Answer:
        if "Upgrade" in call.headers:
            return 101, [("Connection", "Upgrade"), ("Upgrade", "websocket")], b""
        status, headers, body = echo_headers(call)
        return status, [*headers, ("CDN-Cache-Control", "max-age=600")], body

    with stand_in(answer) as address:
        yield address


def wiki(app: str, settings: str, more: str = "") -> str:
    return f"""
        [listener.web]
        address = "127.0.0.1:{{port}}"
        [site.wiki]
        host = "wiki.example.com"
        tls = false
        backends = "{app}"
        plugins = {{ use = "forward_auth", timeout = "25s", {settings} }}
        {more}
    """


@pytest.fixture(params=["url", "upstream"])
def protect(request: pytest.FixtureRequest, shared: Shared, app: str) -> Iterator[Protect]:
    """Return a function that protects the wiki with a service, and returns a stranger's browser."""
    with ExitStack() as stack:

        def start(
            answer: Callable[[Call], Answer], settings: str = 'method = "GET"', more: str = ""
        ) -> Browser:
            address = stack.enter_context(stand_in(answer))
            place = f'url = "http://{address}/verify?a=1"'
            if request.param == "upstream":
                place, more = (
                    UPSTREAM,
                    f'{more}\n[upstream.auth]\nbackends = "{address}"\nbuffer.response = "64KiB"',
                )
            return Browser(shared(wiki(app, f"{place}, {settings}", more)).port, STRANGER)

        yield start


def test_the_service_gets_the_client_and_may_send_large_headers(protect: Protect) -> None:
    calls: list[Call] = []

    def answer(call: Call) -> Answer:
        calls.append(call)
        return 200, [("Remote-User", "ann"), ("Remote-Groups", "g" * 60_000)], b"b" * 100_000

    settings = 'host = "auth.example.com", url_header = "X-Original-URL", backend_headers = "remote-user"'
    forged = dict.fromkeys(("X-Real-IP", "X-Forwarded-For", "X-Original-URL", "X-Forwarded-Uri"), "10.0.0.1")

    assert protect(answer, f'{settings}, method = "POST"').get("/a?b", forged).json()["remote-user"] == "ann"

    [call] = calls
    expected = {
        "Host": "auth.example.com",
        "Content-Length": "0",
        "X-Original-URL": "http://wiki.example.com/a?b",
        "X-Forwarded-Host": "wiki.example.com",
        "X-Forwarded-Proto": "http",
        "X-Forwarded-Method": "GET",
        "X-Forwarded-Uri": "/a?b",
        "X-Forwarded-For": STRANGER,
        "X-Real-IP": STRANGER,
    }
    assert call.target == "/verify?a=1"
    assert {name: ",".join(call.headers.get_all(name, [])) for name in expected} == expected


def test_a_rotated_cookie_always_reaches_its_client_and_is_never_cached(protect: Protect) -> None:
    current = [0]

    def answer(call: Call) -> Answer:
        if call.headers["Cookie"] == "session=other":
            return 202, [], b""
        if call.headers["Cookie"] != f"session={current[0]}":
            return 401, [], b""
        current[0] += 1
        return 202, [("Set-Cookie", f"session={current[0]}; HttpOnly")], b""

    rule = '{ use = "authorize", allow.remote-groups = "admins" }'
    more = f'cache.ignore_cookies = "*"\nroute.admin = {{ path = "/admin/", plugins = {rule} }}'
    browser = protect(answer, more=more)
    browser.cookies["session"] = "0"

    responses = [browser.get(path) for path in ("/", "/", "/a%2Fb", "/admin/")]
    responses.append(browser.get("/", {"Connection": "Upgrade", "Upgrade": "websocket"}))
    responses.append(browser.get("/"))

    assert [each.status for each in responses] == [200, 200, 200, 403, 101, 200]
    assert [responses[1].headers[name] for name in ("Cache-Control", "CDN-Cache-Control")] == [
        "no-store",
        None,
    ]
    browser.cookies["session"] = "other"
    assert "Set-Cookie" not in browser.get("/").headers


def test_only_a_401_for_a_page_is_redirected_to_the_login(protect: Protect) -> None:
    def answer(call: Call) -> Answer:
        return 403 if call.headers["X-Forwarded-Uri"] == "/no" else 401, [("Set-Cookie", "a=1")], b"why"

    browser = protect(answer, 'login_url = "/start?rd={url}"')

    page, api = browser.get("/a?b=1&c"), browser.get("/a", {"Accept": "application/json"})

    assert page.headers["Location"] == "/start?rd=http%3A%2F%2Fwiki.example.com%2Fa%3Fb%3D1%26c"
    assert (page.status, page.headers["Set-Cookie"]) == (302, "a=1")
    assert (api.status, api.text, browser.get("/no").status) == (401, "why", 403)


def test_a_denial_that_is_too_large_never_allows_a_request(protect: Protect) -> None:
    assert protect(lambda _: (401, [], b"x" * 70_000)).get("/").status == 503


def test_replicas_may_use_tls_or_a_unix_socket_and_are_health_checked(
    shared: Shared, app: str, tmp_path: Path
) -> None:
    ca, context = trustme.CA(), ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    ca.issue_cert("auth.internal").configure_cert(context)
    ca.cert_pem.write_to_path(tmp_path / "ca.pem")
    sick: set[str] = set()

    def replica(name: str) -> Callable[[Call], Answer]:
        return lambda call: (500 if name in sick and call.target == "/up" else 200, [("X-User", name)], b"")

    with (
        tempfile.TemporaryDirectory() as short,  # The path of a socket has a small limit.
        stand_in(replica("unix"), socket_path=f"{short}/s") as unix,
        stand_in(replica("tls"), tls=context) as tls,
    ):
        upstream = f"""
            [upstream.auth]
            backends = ["{unix}", "https://{tls}"]
            tls = {{ ca = "{tmp_path}/ca.pem", server_name = "auth.internal" }}
            health = {{ path = "/up", interval = "200ms" }}
        """
        browser = Browser(shared(wiki(app, f'{UPSTREAM}, backend_headers = "x-user"', upstream)).port)

        def replicas() -> set[str]:
            responses = [browser.get("/") for _ in range(12)]
            return {each.json()["x-user"] if each.status == 200 else "none" for each in responses}

        until(lambda: replicas() == {"unix", "tls"}, "both replicas")
        sick.add("unix")
        until(lambda: replicas() == {"tls"}, "the healthy replica")


def test_an_outage_of_the_upstream_admits_nobody(shared: Shared, app: str) -> None:
    more = f'[upstream.auth]\nbackends = "127.0.0.1:{free_ports(1)[0]}"'

    assert Browser(shared(wiki(app, UPSTREAM, more)).port).get("/").status == 503


def test_a_check_of_an_upstream_times_out(shared: Shared, app: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        more = f'[upstream.auth]\nbackends = "127.0.0.1:{silent.getsockname()[1]}"'
        daemon = shared(wiki(app, UPSTREAM, more).replace("25s", "100ms"))

        assert Browser(daemon.port).get("/").status == 503
        until(lambda: "timed out after 0.1 s" in daemon.log(), "the log line")
        assert "no decision from upstream auth" in daemon.log()


def test_a_check_is_abandoned_with_its_request(shared: Shared, app: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.settimeout(WAIT_TIMEOUT_S)
        more = f'[upstream.auth]\nbackends = "127.0.0.1:{silent.getsockname()[1]}"'
        with socket.create_connection(("127.0.0.1", shared(wiki(app, UPSTREAM, more)).port)) as client:
            client.sendall(b"GET / HTTP/1.1\r\nHost: wiki.example.com\r\n\r\n")
            check, _ = silent.accept()
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        with check, check.makefile("rb") as received, suppress(ConnectionResetError):
            check.settimeout(20)  # This is less than the plugin's timeout.
            assert received.read().count(b"GET /verify") <= 1


@pytest.mark.parametrize(
    "place", ['url = "http://[::ffff:127.0.0.1]:{port}/", host = "auth.example.com"', UPSTREAM]
)
def test_a_check_that_comes_back_to_a_listener_is_refused(shared: Shared, app: str, place: str) -> None:
    """The config check does not recognise these ways back."""
    more = f'[site.login]\nhost = "auth.example.com"\ntls = false\nbackends = "{app}"\n'
    if place == UPSTREAM:
        more += '[upstream.auth]\nbackends = "127.0.0.1:{port}"\nhost_header = "auth.example.com"'
    daemon = shared(wiki(app, place, more))

    assert Browser(daemon.port, STRANGER).get("/").status == 503
    until(lambda: "set upstream to the service's own backends" in daemon.log(), "the log line")
