"""How HTTP/1.1 messages are forwarded and rewritten, checked on raw bytes."""

import re
import socket
import threading
from dataclasses import replace
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from harness.wire.plugin import proxy_with_hooks
from harness.wire.proxy import (
    DEADLINE_S,
    Connection,
    Origin,
    Proxy,
    read_all,
    read_response,
    response,
    response_script,
    until,
)
from lb.balance.retry import REPLAY_BYTES_MAX
from lb.model import Endpoint, Listener, Respond, Route, Upstream
from lb.proxy.serving import live_config

pytestmark = pytest.mark.core

GET = b"GET / HTTP/1.1\r\nHost: a.example\r\n\r\n"
GET_CLOSE = b"GET / HTTP/1.1\r\nHost: a.example\r\nConnection: close\r\n\r\n"


def test_request_and_response_are_forwarded() -> None:
    with Origin(response_script(response(b"hello", b"X-Kept: 1"))) as origin, Proxy([origin]) as proxy:
        reply = proxy.talk(b"GET /a%2fb?x=1 HTTP/1.1\r\nHost: A.example\r\nConnection: close\r\n\r\n")

    head, _, body = reply.partition(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 200 OK\r\nX-Kept: 1\r\nContent-Length: 5\r\nDate: ")
    assert head.endswith(b"\r\nConnection: close")
    assert body == b"hello"
    [request] = origin.requests
    line, *fields = request[:-4].split(b"\r\n")
    assert line == b"GET /a%2fb?x=1 HTTP/1.1"
    assert re.fullmatch(rb"X-Request-ID: [0-9a-f]{32}", fields[0])
    assert fields[1:] == [
        b"Host: A.example",
        b"X-Forwarded-For: 127.0.0.1",
        b"X-Forwarded-Proto: http",
        b"X-Real-IP: 127.0.0.1",
        b"X-Forwarded-Host: A.example",
        b"Via: 1.1 lb-00000000",
    ]


def test_hop_by_hop_and_spoofed_headers_are_removed() -> None:
    sent = [
        b"GET / HTTP/1.1",
        b"Host: a",
        b"Connection: X-Secret, keep-alive",
        b"X-Secret: 1",
        b"Keep-Alive: timeout=5",
        b"Proxy-Connection: keep-alive",
        b"Proxy: http://6.6.6.6",
        b"X-Real-IP: 6.6.6.6",
        b"TE: gzip",
        b"Upgrade: h2c",
        b"HTTP2-Settings: AAMAAABkAAQAAP__",
        b"X-Forwarded-For: 6.6.6.6",
        b"X_Forwarded_For: 6.6.6.6",
        b"Forwarded: for=6.6.6.6",
        b"X-Kept: yes",
        b"x-kept: twice",
        b"X-Amz-Meta-My_Key: signed",
        b"X_Amz-Meta-Key: 1",
        b"Via: 1.0 other",
    ]
    backend_response = response(b"ok", b"Connection: X-Gone", b"X-Gone: 1", b"Keep-Alive: timeout=9")
    with (
        Origin(response_script(backend_response)) as origin,
        Proxy([origin]) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(b"\r\n".join(sent) + b"\r\n\r\n")
        head, _ = read_response(sock)

    assert b"gone" not in head.lower()
    assert b"keep-alive" not in head.lower()
    [request] = origin.requests
    forwarded = request.split(b"\r\n")[3:-2]
    assert forwarded == [
        b"X-Kept: yes",
        b"x-kept: twice",
        b"X-Amz-Meta-My_Key: signed",
        b"X-Forwarded-For: 127.0.0.1",
        b"X-Forwarded-Proto: http",
        b"X-Real-IP: 127.0.0.1",
        b"X-Forwarded-Host: a",
        b"Via: 1.0 other, 1.1 lb-00000000",
    ]


def test_identical_requests_get_their_own_client_address() -> None:
    with Origin(response_script(response(b"ok"))) as origin, Proxy([origin]) as proxy:
        for address in ("127.0.0.1", "127.0.0.2", "127.0.0.3"):
            with socket.create_connection(("127.0.0.1", proxy.port), DEADLINE_S, (address, 0)) as sock:
                for _ in range(2):
                    sock.sendall(GET)
                    read_response(sock)

    received = [re.findall(rb"\r\n(?:X-Real-IP|X-Forwarded-For): (.*)\r", each) for each in origin.requests]
    assert received == [[b"127.0.0.%d" % each] * 2 for each in (1, 1, 2, 2, 3, 3)]


def test_underscore_headers_are_allowed_unless_they_alias_another() -> None:
    sent = [
        b"GET / HTTP/1.1",
        b"Host: a",
        b"Connection: close, X_Hop",
        b"API_Key: 7",
        b"X-Here: yes",
        b"X_Here: forged",
        b"X_Hop: 1",
        b"X_Forwarded_For: 6.6.6.6",
        b"X_User: forged",
        b"X-Amz-Meta-My_Key: once",
    ]
    hook = """
    def on_request(self, req):
        req.headers.remove("X-User")
    """
    upstream = Upstream("app", underscores_in_headers=True)
    with (
        Origin(response_script(response())) as origin,
        proxy_with_hooks([origin], {"one": hook}, upstream=upstream) as proxy,
    ):
        assert proxy.talk(b"\r\n".join(sent) + b"\r\n\r\n").startswith(b"HTTP/1.1 200 ")

    [request] = origin.requests
    forwarded = request.split(b"\r\n")[3:-2]
    assert forwarded == [
        b"X-Here: yes",
        b"X-Amz-Meta-My_Key: once",
        b"api_key: 7",
        b"X-Forwarded-For: 127.0.0.1",
        b"X-Forwarded-Proto: http",
        b"X-Real-IP: 127.0.0.1",
        b"X-Forwarded-Host: a",
        b"Via: 1.1 lb-00000000",
    ]


def test_underscore_metadata_cannot_spoof_a_plugin_header() -> None:
    """WSGI and CGI would map both spellings to one variable."""
    sent = [
        b"GET / HTTP/1.1",
        b"Host: a",
        b"Connection: close",
        b"X-Login-Meta-User_Id: forged",
        b"X-Login-Meta-Is_Admin: forged",
        b"X-Login-Meta-Other_Id: 1",
    ]
    hook = """
    def on_request(self, req):
        req.headers.remove("X-Login-Meta-Is-Admin")
        req.headers.set("X-Login-Meta-User-Id", "7")
    """
    with Origin(response_script(response())) as origin, proxy_with_hooks([origin], {"one": hook}) as proxy:
        assert proxy.talk(b"\r\n".join(sent) + b"\r\n\r\n").startswith(b"HTTP/1.1 200 ")

    [request] = origin.requests
    assert request.split(b"\r\n")[3:5] == [b"X-Login-Meta-Other_Id: 1", b"X-Login-Meta-User-Id: 7"]


def test_keep_alive_works_on_both_sides() -> None:
    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        for _ in range(20):
            sock.sendall(GET)
            assert read_response(sock)[1] == b"ok"

        assert len(origin.requests) == 20
        assert len(origin.connections) == 1


def test_changed_headers_are_parsed_again() -> None:
    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        for name in (b"one", b"two", b"two", b"one"):
            sock.sendall(b"GET / HTTP/1.1\r\nHost: %b.example\r\n\r\n" % name)
            read_response(sock)

    hosts = [re.search(rb"Host: (\w+)", request) for request in origin.requests]
    assert [host[1] for host in hosts if host] == [b"one", b"two", b"two", b"one"]


def test_pipelined_requests_get_responses_in_order() -> None:
    def script(connection: Connection, number: int) -> None:
        while (request := connection.request()) is not None:
            connection.send(response(request.split(b" ")[1]))

    with Origin(script) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        ahead = b"".join(b"GET /%d HTTP/1.1\r\nHost: a\r\n\r\n" % n for n in range(500))
        sock.sendall(ahead)
        buffer = bytearray()
        bodies = [read_response(sock, buffer)[1] for _ in range(500)]

    assert bodies == [b"/%d" % n for n in range(500)]


def test_thousands_of_pipelined_requests_with_local_responses() -> None:
    """Each response is ready immediately, which must not start the next one recursively."""
    listener = Listener("web", ("127.0.0.1:0",), upstream=None)
    routes = [Route("other", path="/other", upstream="app")]
    with Proxy([], listener=listener, routes=routes) as proxy, proxy.connect() as sock:
        sock.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n" * 5000)
        received = read_all(sock)

    assert received.count(b"HTTP/1.1 404 ") == 1000, "and then the connection has carried enough"
    assert received.count(b"Connection: close") == 1


@pytest.mark.parametrize("size", [0, 1, 70_000, 1_000_000])
@pytest.mark.parametrize("chunked", [False, True])
def test_uploads(size: int, chunked: bool) -> None:
    body = bytes(range(256)) * (size // 256) + b"x" * (size % 256)
    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        if chunked:
            framed = b"".join(
                b"%X;ext=1\r\n%b\r\n" % (len(piece), piece)
                for piece in (body[at : at + 999] for at in range(0, size, 999))
            )
            sock.sendall(
                b"POST /up HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"
                + framed
                + b"0\r\nX-Trailer: gone\r\n\r\n"
            )
        else:
            sock.sendall(b"POST /up HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % size + body)
        assert read_response(sock)[1] == b"ok"
        sock.sendall(GET)
        assert read_response(sock)[1] == b"ok"

    head, _, got = origin.requests[0].partition(b"\r\n\r\n")
    if chunked and b"Content-Length" not in head:
        assert size > REPLAY_BYTES_MAX, "a small body is forwarded with Content-Length"
        assert b"Transfer-Encoding: chunked" in head
        assert b"ext" not in got
        assert b"Trailer" not in got
        assert got.endswith(b"0\r\n\r\n")
        assert unchunk(got) == body
    else:
        assert b"Content-Length: %d" % size in head
        assert got == body


def unchunk(data: bytes) -> bytes:
    pieces = []
    while data:
        line, _, data = data.partition(b"\r\n")
        size = int(line, 16)
        pieces.append(data[:size])
        data = data[size + 2 :]
    return b"".join(pieces)


CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3;x=y\r\nabc\r\n2\r\nde\r\n0\r\nT: 1\r\n\r\n"


def test_chunked_response_is_rechunked() -> None:
    with Origin(response_script(CHUNKED)) as origin, Proxy([origin]) as proxy:
        reply = proxy.talk(GET_CLOSE)

        head, _, body = reply.partition(b"\r\n\r\n")
        assert b"\r\nTransfer-Encoding: chunked" in head
        assert unchunk(body) == b"abcde"
        assert b"x=y" not in body
        assert b"T: 1" not in body
        proxy.talk(GET_CLOSE)
        assert len(origin.connections) == 1


def test_http10_client_gets_no_chunks_and_a_close() -> None:
    with Origin(response_script(CHUNKED)) as origin, Proxy([origin]) as proxy:
        reply = proxy.talk(b"GET / HTTP/1.0\r\nConnection: keep-alive\r\n\r\n")

    head, _, body = reply.partition(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 200 OK")
    assert b"chunked" not in head
    assert b"Connection: close" in head
    assert body == b"abcde"
    assert origin.requests[0].startswith(b"GET / HTTP/1.1\r\n")


def test_close_delimited_body_is_sent_chunked() -> None:
    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(b"HTTP/1.0 200 OK\r\n\r\nall of it")

    with Origin(script) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        for _ in range(2):
            sock.sendall(GET)
            received = b""
            while not received.endswith(b"0\r\n\r\n"):
                received += sock.recv(65536)
            assert unchunk(received.partition(b"\r\n\r\n")[2]) == b"all of it"
        assert len(origin.connections) == 2


@pytest.mark.parametrize(
    ("method", "backend_response"),
    [
        (b"HEAD", b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"),
        (b"GET", b"HTTP/1.1 304 Not Modified\r\nContent-Length: 1000\r\n\r\n"),
        (b"GET", b"HTTP/1.1 304 Not Modified\r\nTransfer-Encoding: chunked\r\n\r\n"),
        (b"GET", b"HTTP/1.1 204 No Content\r\n\r\n"),
    ],
)
def test_responses_without_a_body_keep_the_connection(
    method: bytes, backend_response: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("lb.http1.reuse.REUSE_DELAY_S", 0.0)
    with (
        Origin(response_script(backend_response)) as origin,
        Proxy([origin]) as proxy,
        proxy.connect() as sock,
    ):
        for _ in range(3):
            sock.sendall(method + b" / HTTP/1.1\r\nHost: a\r\n\r\n")
            received = b""
            while not received.endswith(b"\r\n\r\n"):
                received += sock.recv(65536)
            assert received.startswith(backend_response[:20])
        assert len(origin.connections) == 1


def test_interim_responses_skip_http10_clients() -> None:
    backend_response = b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n" + response()
    with Origin(response_script(backend_response)) as origin, Proxy([origin]) as proxy:
        new = proxy.talk(GET_CLOSE)
        old = proxy.talk(b"GET / HTTP/1.0\r\n\r\n")

    assert new.startswith(b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\nHTTP/1.1 200 OK")
    assert old.startswith(b"HTTP/1.1 200 OK")


def test_expect_and_100_continue_are_forwarded() -> None:
    def script(connection: Connection, number: int) -> None:
        head = connection._until(b"\r\n\r\n")
        assert head is not None
        assert b"Expect: 100-continue" in head
        connection.send(b"HTTP/1.1 100 Continue\r\n\r\n")
        assert connection.sock.recv(4) == b"body"
        connection.send(response(b"thanks"))

    with Origin(script) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(b"POST / HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 4\r\n\r\n")
        assert sock.recv(1000) == b"HTTP/1.1 100 Continue\r\n\r\n"
        sock.sendall(b"body")
        assert read_response(sock)[1] == b"thanks"


def test_early_response_reaches_a_sending_client() -> None:
    def script(connection: Connection, number: int) -> None:
        connection._until(b"\r\n\r\n")
        connection.send(response(b"no", status=b"401 Unauthorized"))
        while connection.sock.recv(65536):  # Lingering close.
            pass

    with Origin(script) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 9000000\r\n\r\n" + b"x" * 300_000)
        reply = read_all(sock)

    assert reply.startswith(b"HTTP/1.1 401")
    assert b"Connection: close" in reply
    assert reply.endswith(b"no")


def test_half_closed_client_gets_its_response() -> None:
    still = response_script(response(b"still"))
    with Origin(still) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(GET)
        sock.shutdown(socket.SHUT_WR)
        assert read_all(sock).endswith(b"still")


def test_absolute_form_decides_the_host() -> None:
    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy:
        proxy.talk(b"GET http://real.example/p?q HTTP/1.1\r\nHost: other\r\nConnection: close\r\n\r\n")

    [request] = origin.requests
    assert request.startswith(b"GET /p?q HTTP/1.1\r\n")
    assert b"\r\nHost: real.example\r\n" in request
    assert b"other" not in request


@pytest.mark.parametrize(
    ("policy", "host"), [("preserve", b"a.example"), ("backend", None), ("fixed.example", b"fixed.example")]
)
def test_host_policy(policy: str, host: bytes | None) -> None:
    upstream = Upstream("app", host_header=policy)
    with Origin(response_script(response())) as origin, Proxy([origin], upstream=upstream) as proxy:
        proxy.talk(GET_CLOSE)

    expected = host or origin.address.encode()
    assert b"\r\nHost: " + expected + b"\r\n" in origin.requests[0]
    assert b"X-Forwarded-Host: a.example" in origin.requests[0]


def test_routing_and_local_responses() -> None:
    routes = [
        Route("old", path="/old", respond=Respond(308, "https://new.example/")),
        Route("post", path="/form", methods=("POST",), upstream="app"),
    ]
    listener = Listener("web", ("127.0.0.1:0",), upstream=None, ready_path="/-/ready")
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin], listener=listener, routes=routes) as proxy,
        proxy.connect() as sock,
    ):
        responses = []
        for target in (b"/old/x", b"/form", b"/else", b"/-/ready", b"/o%6cd", b"/a/../../b"):
            sock.sendall(b"GET %b HTTP/1.1\r\nHost: a\r\n\r\n" % target)
            responses.append(read_response(sock))

    header_blocks = [head for head, _ in responses]
    assert [head[9:12] for head in header_blocks] == [b"308", b"405", b"404", b"200", b"308", b"400"]
    assert b"\r\nLocation: https://new.example/" in header_blocks[0]
    assert b"\r\nAllow: POST" in header_blocks[1]
    assert b"Proxy-Status: lb-00000000; error=http_request_denied" in header_blocks[2]
    assert not origin.requests


def test_route_cache_matches_the_routes_before_and_after_a_reload() -> None:
    by_header = Route("new", path="/a", headers=(("x-new", "1"),), respond=Respond(410))
    routes = (
        Route("post", path="/a", methods=("POST",), respond=Respond(403)),
        Route("a", path="/a", upstream="app"),
        Route("host", path="/a", hosts=("b",), respond=Respond(404)),
        Route("ready", path="/-/", upstream="app"),
    )
    listener = Listener("web", ("127.0.0.1:0",), upstream=None, ready_path="/-/ready")
    with (
        Origin(response_script(response(b"app"))) as origin,
        Proxy([origin], listener=listener, routes=routes) as proxy,
        proxy.connect() as sock,
    ):

        def ask(request: str, host: str = "a", more: str = "") -> str:
            sock.sendall(f"{request} HTTP/1.1\r\nHost: {host}\r\n{more}\r\n".encode())
            head, body = read_response(sock)
            return "app" if body == b"app" else head[9:12].decode()

        for _ in range(3):
            assert ask("GET /a/b?c=d") == "app"
            assert ask("GET /a/b", "b") == "404"
            assert ask("POST /a/b") == "403"
            assert ask("GET /ab") == "404"
            assert ask("GET /a/../a/b") == "app"
            assert ask("GET /-/ready?really") == "app"
            assert ask("GET /-/ready") == "200"
        proxy.install(replace(proxy._plans, routes=(by_header, *routes)))
        for _ in range(2):
            assert ask("GET /a/b") == "app"
            assert ask("GET /a/b", more="X-New: 1\r\n") == "410"
        proxy.install(replace(proxy._plans, routes=(replace(routes[1], path="/b"),)))
        assert ask("GET /a/b") == "404"
        assert ask("GET /b") == "app"


def test_a_host_with_one_route_needs_one_entry_in_the_route_cache() -> None:
    site = Route("site", hosts=("a",), upstream="app")
    closed = Route("closed", hosts=("a",), path="/2", respond=Respond(403))
    listener = Listener("web", ("127.0.0.1:0",), upstream=None, ready_path="/ready")
    with (
        Origin(response_script(response(b"app"))) as origin,
        Proxy([origin], listener=listener, routes=(site,)) as proxy,
        proxy.connect() as sock,
    ):

        def ask(path: str, host: str = "a") -> str:
            sock.sendall(f"GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
            head, body = read_response(sock)
            return "app" if body == b"app" else head[9:12].decode()

        assert [ask("/1"), ask("/2"), ask("/ready"), ask("/1", "b")] == ["app", "app", "200", "404"]
        assert proxy.call(lambda: len(proxy.server.config.route_cache)) == 1
        proxy.install(replace(proxy._plans, routes=(site, closed)))
        assert [ask("/1"), ask("/2")] == ["app", "403"]


def test_fixed_response_is_in_the_route_cache_until_a_reload() -> None:
    moved = Route("site", hosts=("a",), respond=Respond(301, "https://one.example/"))
    listener = Listener("web", ("127.0.0.1:0",), upstream=None, ready_path="/ready")
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin], listener=listener, routes=(moved,)) as proxy,
        proxy.connect() as sock,
    ):

        def ask(path: str) -> bytes:
            sock.sendall(f"GET {path} HTTP/1.1\r\nHost: a\r\n\r\n".encode())
            return read_response(sock)[0]

        assert all(b"\r\nLocation: https://one.example/\r\n" in ask(path) for path in ("/1", "/2"))
        assert ask("/ready").startswith(b"HTTP/1.1 200")
        assert proxy.call(lambda: len(proxy.server.config.route_cache)) == 1
        changed = replace(moved, respond=Respond(301, "https://two.example/"))
        proxy.install(replace(proxy._plans, routes=(changed,)))
        assert b"\r\nLocation: https://two.example/\r\n" in ask("/1")


def test_route_cache_size_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live_config, "ROUTE_CACHE_MAX", 3)
    routes = [Route("a", path="/a", upstream="app"), Route("b", path="/b", upstream="app")]
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin], routes=routes) as proxy,
        proxy.connect() as sock,
    ):
        long = "x" * live_config.ROUTE_KEY_BYTES_MAX
        for number in range(10):
            places = ("GET", f"/a/{number}", "a"), ("GET", f"/a/{long}", "a")
            for method, path, host in (*places, ("GET", "/a", long), (long, "/a", "a")):
                sock.sendall(f"{method} {path} HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
                read_response(sock)
            known = proxy.call(lambda: list(proxy.server.config.route_cache))
            assert 0 < len(known) <= 3
            assert all(sum(map(len, place)) < 99 for place in known)


def test_config_swap_applies_to_open_client_connections() -> None:
    with (
        Origin(response_script(response(b"one"))) as one,
        Origin(response_script(response(b"two"))) as two,
        Proxy([one]) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(GET)
        assert read_response(sock)[1] == b"one"
        proxy.install(endpoints=[Endpoint(two.address, two.address)])
        sock.sendall(GET)
        assert read_response(sock)[1] == b"two"
        until(lambda: one.connections[0].sock.fileno() == -1, "the old backend's idle one closing")


def test_forwarding_headers_are_accepted_only_from_trusted_proxies() -> None:
    listener = Listener("web", ("127.0.0.1:0",), upstream="app", trusted_proxies=("127.0.0.0/8",))
    claims = (
        b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\nX-Forwarded-For: 6.6.6.6, 203.0.113.5"
        b"\r\nX-Forwarded-Proto: https\r\nX-Request-ID: abc\r\n\r\n"
    )
    with Origin(response_script(response())) as origin:
        with Proxy([origin], listener=replace(listener, trusted_headers=("x-request-id",))) as proxy:
            proxy.talk(claims)
        with Proxy([origin]) as proxy:
            proxy.talk(claims)

    believed, dropped = origin.requests
    assert b"\r\nX-Forwarded-For: 203.0.113.5, 127.0.0.1\r\n" in believed
    assert b"\r\nX-Forwarded-Proto: https\r\n" in believed
    assert b"\r\nX-Request-ID: abc\r\n" in believed
    assert b"\r\nX-Forwarded-For: 127.0.0.1\r\n" in dropped
    assert b"6.6.6.6" not in dropped
    assert b"abc" not in dropped


def test_removing_a_trusted_proxy_affects_open_connections() -> None:
    """Regression: a connection that repeated its headers stayed trusted after the reload."""
    listener = Listener("web", ("127.0.0.1:0",), upstream="app", trusted_proxies=("127.0.0.0/8",))
    claims = b"GET / HTTP/1.1\r\nHost: a\r\nX-Forwarded-For: 203.0.113.5\r\n\r\n"
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin], listener=listener) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(claims)
        read_response(sock)
        proxy.install(replace(proxy._plans, listeners=(replace(proxy.listener, trusted_proxies=()),)))
        sock.sendall(claims)
        read_response(sock)
    assert [b"203.0.113.5" in each for each in origin.requests] == [True, False]


# --- ACME by webroot --------------------------------------------------------------------------


def test_acme_challenge_is_forwarded_while_other_paths_redirect(tmp_path: Path) -> None:
    """The CA requests a file over plain HTTP, and an ordinary file server responds."""
    token = "J5lJ_2bZ-q0Yk9xv1nq0JcLk7m9wY2-3fR8uT1o4eHs"
    work_dir = tmp_path / ".well-known" / "acme-challenge"
    work_dir.mkdir(parents=True)
    (work_dir / token).write_text(f"{token}.thumbprint")

    class Files(SimpleHTTPRequestHandler):
        def __init__(self, *words: Any) -> None:
            super().__init__(*words, directory=str(tmp_path))

        def log_message(self, format: str, *args: object) -> None:  # noqa: A002  # As inherited.
            """Disable logging."""

    routes = [
        Route("acme", path="/.well-known/acme-challenge/", upstream="app"),
        Route("rest", respond=Respond(308, location="https://a.example/")),
    ]
    with ThreadingHTTPServer(("127.0.0.1", 0), Files) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        address = f"127.0.0.1:{server.server_address[1]}"
        try:
            with Proxy([Endpoint(address, address)], routes=routes) as proxy:
                ask = b"GET %b HTTP/1.1\r\nHost: a.example\r\nConnection: close\r\n\r\n"
                reply = proxy.talk(ask % f"/.well-known/acme-challenge/{token}".encode())
                assert reply.startswith(b"HTTP/1.1 200 ")
                assert reply.endswith(f"\r\n\r\n{token}.thumbprint".encode())
                for path in (b"/", b"/.well-known/acme-challenge", b"/.well-known/other"):
                    received = proxy.talk(ask % path)[:13]
                    assert received != b"HTTP/1.1 200 ", path
                assert proxy.talk(ask % b"/x").startswith(b"HTTP/1.1 308 ")
        finally:
            server.shutdown()
            thread.join(DEADLINE_S)
