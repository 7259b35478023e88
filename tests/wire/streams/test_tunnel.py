"""Protocol upgrades: which requests become tunnels, and how tunnels carry data and close."""

import socket
import threading

import pytest

from harness.wire.proxy import DEADLINE_S, Connection, Origin, Proxy, read_all, response, until
from lb.http.websocket import GOING_AWAY
from lb.model import Endpoint, Route, Upstream, UpstreamTimeouts
from lb.proxy.clients import http1
from lb.proxy.clients.http1 import ClientConnection

pytestmark = pytest.mark.core

ASK = (
    b"GET /chat HTTP/1.1\r\nHost: a\r\nConnection: keep-alive, Upgrade\r\nUpgrade: WebSocket\r\n"
    b"Sec-WebSocket-Key: x\r\n\r\n"
)
SWITCHING = (
    b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
    b"Sec-WebSocket-Accept: y\r\n\r\n"
)
HELLO = b"\x81\x05hello"


def echoing(connection: Connection, number: int) -> None:
    """Accept the upgrade, then echo all data."""
    if connection.request() is None:
        return
    connection.send(SWITCHING + HELLO)
    while data := connection.sock.recv(65536):
        connection.send(data)


def read_exactly(sock: socket.socket, size: int) -> bytes:
    received = b""
    while len(received) < size:
        piece = sock.recv(size - len(received))
        assert piece, received
        received += piece
    return received


def open_tunnel(proxy: Proxy, more: bytes = b"", *, slowly: bool = False) -> socket.socket:
    sock = proxy.connect_slowly() if slowly else proxy.connect()
    sock.sendall(ASK + more)
    head = b""
    while not head.endswith(b"\r\n\r\n"):
        head += read_exactly(sock, 1)
    assert head.startswith(b"HTTP/1.1 101 Switching Protocols\r\n"), head
    assert b"\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n" in head
    assert b"\r\nSec-WebSocket-Accept: y\r\n" in head
    return sock


def first_line(proxy: Proxy, raw_bytes: bytes) -> bytes:
    """Send a request on a new connection and return the status line."""
    with proxy.connect() as sock:
        sock.sendall(raw_bytes)
        return sock.recv(1000).partition(b"\r\n")[0]


def test_bytes_flow_both_ways_after_an_upgrade() -> None:
    with Origin(echoing) as origin, Proxy([origin]) as proxy:
        with open_tunnel(proxy, more=b"sent ahead") as sock:
            assert read_exactly(sock, 17) == HELLO + b"sent ahead"
            big = bytes(range(256)) * 4000
            sock.sendall(big[:500_000])
            assert read_exactly(sock, 500_000) == big[:500_000]
            sock.shutdown(socket.SHUT_WR)
            assert read_all(sock) == b""
        until(lambda: proxy.clients == 0)

    [request] = origin.requests
    assert b"\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n" in request
    assert b"\r\nSec-WebSocket-Key: x\r\n" in request


@pytest.mark.parametrize(
    "asked",
    [
        ASK.replace(b"WebSocket", b"h2c"),
        ASK.replace(b"keep-alive, Upgrade", b"keep-alive"),
        ASK.replace(b"HTTP/1.1", b"HTTP/1.0"),
    ],
)
def test_invalid_upgrade_is_removed_and_its_101_rejected(asked: bytes) -> None:
    def script(connection: Connection, number: int) -> None:
        request = connection.request()
        assert request is not None
        connection.send(SWITCHING if number > 1 else response(b"plain", b"Connection: close"))

    with Origin(script) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(asked.replace(b"Host: a\r\n", b"Host: a\r\nConnection: close\r\n"))
        assert read_all(sock).endswith(b"plain")
        reply = first_line(proxy, asked)

    assert b"upgrade: " not in origin.requests[0].lower()
    assert reply.startswith(b"HTTP/1.1 502 ")


@pytest.mark.parametrize("early", [False, True])
@pytest.mark.parametrize("chunked", [False, True])
def test_a_request_with_a_body_may_become_a_tunnel(early: bool, chunked: bool) -> None:
    """`docker exec` does this. A backend that upgrades early gets the body, then tunnel data."""

    def script(connection: Connection, number: int) -> None:
        if early:
            connection._until(b"\r\n\r\n")
            connection.send(SWITCHING)
            got = b""
            while not got.endswith(b"more"):
                got += connection.sock.recv(1000)
            connection.send(got)
        else:
            request = connection.request()
            assert request is not None
            connection.send(SWITCHING + request.partition(b"\r\n\r\n")[2])
            connection.send(connection._buffer or connection.sock.recv(1000))
        while connection.sock.recv(1000):
            pass

    framing = b"Transfer-Encoding: chunked" if chunked else b"Content-Length: 2"
    body = b"2\r\nhi\r\n0\r\n\r\n" if chunked else b"hi"
    sent = body if early else b"hi"
    with Origin(script) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(ASK.replace(b"GET", b"POST").replace(b"\r\n\r\n", b"\r\n%b\r\n\r\n" % framing))
        if early:
            assert b" 101 " in sock.recv(1000)
        sock.sendall(body + b"more")
        sock.shutdown(socket.SHUT_WR)
        assert read_all(sock).endswith(sent + b"more")


def test_second_read_does_not_overtake_early_tunnel_data() -> None:
    """A read that fills its buffer is followed by another in the same turn of the loop."""

    def script(connection: Connection, number: int) -> None:
        connection._until(b"\r\n\r\n")
        connection.send(SWITCHING)
        while data := connection.sock.recv(65536):
            connection.send(data)

    asked = ASK.replace(b"GET", b"POST").replace(b"Sec-", b"Content-Length: 4\r\nSec-", 1)
    with Origin(script) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(asked)
        assert sock.recv(65536).startswith(b"HTTP/1.1 101 ")
        client = proxy.call(lambda: next(iter(proxy.server.config._clients)))

        def read_twice() -> None:
            client.data_received(b"bodyfirst ")
            client.data_received(b"second")

        proxy.call(read_twice)
        assert read_exactly(sock, 16) == b"bodyfirst second"
        sock.shutdown(socket.SHUT_WR)


def test_a_101_for_another_protocol_is_refused() -> None:
    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(SWITCHING.replace(b"websocket", b"irc"))

    with Origin(script) as origin, Proxy([origin]) as proxy:
        assert first_line(proxy, ASK).startswith(b"HTTP/1.1 502 ")


def test_refused_upgrade_is_an_ordinary_response() -> None:
    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(response(b"no", status=b"403 Forbidden"))

    with Origin(script) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(ASK)
        assert sock.recv(1000).startswith(b"HTTP/1.1 403 ")


def test_a_route_may_allow_other_protocols_or_none() -> None:
    routes = [Route("irc", path="/chat", upstream="app", upgrade=("irc",))]
    with Origin(echoing) as origin, Proxy([origin], routes=routes) as proxy:
        assert first_line(proxy, ASK).startswith(b"HTTP/1.1 502 ")
    assert b"upgrade: " not in origin.requests[0].lower()


def test_idle_tunnel_ends_with_a_close_frame_to_the_backend() -> None:
    received: list[bytes] = []

    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(SWITCHING)
        while data := connection.sock.recv(1000):
            received.append(data)

    upstream = Upstream("app", timeouts=UpstreamTimeouts(stall=0.2, tunnel=0.6))
    with Origin(script) as origin, Proxy([origin], upstream=upstream) as proxy:
        with open_tunnel(proxy) as sock:
            assert read_all(sock) == b"", "clients come back from an end without a word"
        until(lambda: b"".join(received) == GOING_AWAY, "the backend's goodbye")
        until(lambda: proxy.clients == 0)
        until(lambda: not proxy.server.worker.deadlines.watched, "nothing waited for")


@pytest.mark.parametrize(
    ("payload", "close_frame"),
    [(b"\x81\x85mask.....", GOING_AWAY), (b"\x81\xfe\x01\x00maskbegun", b"")],
    ids=["between frames", "within a frame"],
)
def test_a_drain_ends_tunnels(payload: bytes, close_frame: bytes) -> None:
    received: list[bytes] = []

    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(SWITCHING)
        while data := connection.sock.recv(1000):
            received.append(data)
        received.append(b"the end")

    with Origin(script) as origin, Proxy([origin]) as proxy, open_tunnel(proxy) as sock:
        sock.sendall(payload)
        until(lambda: b"".join(received) == payload)
        proxy.call(lambda: proxy.listeners.drain(0.0))
        assert read_all(sock) == b""
        until(lambda: b"".join(received) == payload + close_frame + b"the end")


def test_tunnels_survive_a_reload() -> None:
    with (
        Origin(echoing) as origin,
        Origin(echoing) as other,
        Proxy([origin]) as proxy,
        open_tunnel(proxy) as sock,
    ):
        assert read_exactly(sock, 7) == HELLO
        proxy.install(endpoints=[Endpoint(other.address, other.address)])
        sock.sendall(b"still here")
        assert read_exactly(sock, 10) == b"still here"


def test_backend_close_ends_the_tunnel() -> None:
    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(SWITCHING + HELLO)

    with Origin(script) as origin, Proxy([origin]) as proxy:
        with open_tunnel(proxy) as sock:
            assert read_all(sock) == HELLO
        until(lambda: proxy.clients == 0)


def test_write_only_client_learns_that_the_tunnel_has_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    """The long lingering close used for responses would discard its data for 30 seconds."""
    monkeypatch.setattr(http1, "LINGER_S", 1.0)
    monkeypatch.setattr(http1, "LINGER_MAX_S", 1e6)

    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(SWITCHING + HELLO)

    def is_refused(sock: socket.socket) -> bool:
        try:
            sock.sendall(b"x")
        except ConnectionError:
            return True
        return False

    with Origin(script) as origin, Proxy([origin]) as proxy, open_tunnel(proxy) as sock:
        until(lambda: is_refused(sock), "a word")


def test_sending_client_can_still_read_the_rest_of_a_closed_tunnel(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http1, "LINGER_S", 0.1)
    big = bytes(50_000)

    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(SWITCHING + big)

    with Origin(script) as origin, Proxy([origin]) as proxy, open_tunnel(proxy, slowly=True) as sock:
        until(lambda: not proxy.running, "the tunnel's end")
        for _ in range(3):
            proxy.await_ticks(2)
            sock.sendall(b"x")
        assert read_all(sock) == big


def test_slow_backend_gets_all_data_from_a_half_closed_client() -> None:
    """As with `docker run -i < file`, the EOF arrives long before the backend has read it all."""
    go = threading.Event()

    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(SWITCHING)
        go.wait(DEADLINE_S)
        read = 0
        while data := connection.sock.recv(1 << 20):
            read += len(data)
        connection.send(b"%d" % read)

    with Origin(script) as origin, Proxy([origin]) as proxy, open_tunnel(proxy) as sock:
        piece, sent = b"\x82\xfe\xff\xffmask" + bytes(65535), 0  # One WebSocket frame.

        def is_held() -> bool:
            nonlocal sent
            sock.sendall(piece)
            sent += len(piece)
            clients = proxy.call(lambda: list(proxy.http_clients))
            return any(isinstance(each, ClientConnection) and each._read_paused for each in clients)

        until(is_held, "a client that is read no further")
        sock.sendall(piece)
        sock.shutdown(socket.SHUT_WR)
        proxy.await_ticks(5)
        go.set()
        assert read_all(sock) == b"%d" % (sent + len(piece))
