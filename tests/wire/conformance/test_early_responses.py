"""Responses sent before the request is complete, and clients that disconnect mid-request."""

import http.client
import socket
import struct
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from harness.wire.proxy import (
    DEADLINE_S,
    LISTENER,
    Connection,
    Origin,
    Proxy,
    read_all,
    read_response,
    response,
    response_script,
    until,
)
from harness.wire.tls import PEM_FILES, TLS, trusting_context
from lb.model import Respond, Route
from lb.proxy.clients import http1
from lb.proxy.clients.http1 import ClientConnection

EXPECTING = b"POST / HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 4\r\n\r\n"
CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"
MEGABYTE = 1024 * 1024
NOTICED_S = 10.0  # About 1 s on an idle machine. The backend never wakes up.
SEALED: dict[str, Any] = {"listener": replace(LISTENER, tls=TLS), "material": PEM_FILES}


# --- Expect -----------------------------------------------------------------------------------


def responding_to_headers(reply: bytes) -> Callable[[Connection, int], None]:
    """Make a script that responds after the request headers, then reads until EOF."""

    def script(connection: Connection, number: int) -> None:
        connection._until(b"\r\n\r\n")
        connection.send(reply)
        while connection.sock.recv(65536):
            pass

    return script


@pytest.mark.parametrize("status", [b"417 Expectation Failed", b"401 Unauthorized", b"200 OK"])
def test_final_response_to_expect_100_closes_the_connection(status: bytes) -> None:
    """The client may or may not send the body now, so the next bytes are ambiguous."""
    final = responding_to_headers(response(b"said", status=status))
    with Origin(final) as origin, Proxy([origin]) as proxy:
        with proxy.connect() as sock:
            sock.sendall(EXPECTING)
            head, body = read_response(sock)
            sock.sendall(b"GET /smuggled HTTP/1.1\r\nHost: a\r\n\r\n")
            assert read_all(sock) == b""
        assert proxy.idle == 0
    assert head.startswith(b"HTTP/1.1 " + status)
    assert b"\r\nConnection: close" in head
    assert body == b"said"
    assert len(origin.connections) == 1


def test_client_may_send_the_body_without_waiting_for_100() -> None:
    continuing = response_script(CONTINUE + response())
    with Origin(continuing) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        buffer = bytearray()
        sock.sendall(EXPECTING + b"body" + EXPECTING + b"more")
        header_blocks = [read_response(sock, buffer)[0] for _ in range(4)]
    assert [head[9:12] for head in header_blocks] == [b"100", b"200"] * 2
    assert [request[-4:] for request in origin.requests] == [b"body", b"more"]


def test_proxy_rejection_of_expect_100_closes_the_connection() -> None:
    routes = [
        Route("no", path="/", respond=Respond(403, body="no")),
        Route("small", path="/small", upstream="app", body_max=3),
    ]
    with Origin(response_script(response())) as origin, Proxy([origin], routes=routes) as proxy:
        responses = [proxy.talk(EXPECTING), proxy.talk(EXPECTING.replace(b"/ ", b"/small "))]
    assert [reply[9:12] for reply in responses] == [b"403", b"413"]
    assert all(b"\r\nConnection: close\r\n" in reply for reply in responses)
    assert not origin.requests


def test_expect_from_an_http10_client_is_ignored() -> None:
    data = b"POST / HTTP/1.0\r\nExpect: 100-continue\r\nContent-Length: 4\r\n\r\nbody"
    with Origin(response_script(CONTINUE + response())) as origin, Proxy([origin]) as proxy:
        reply = proxy.talk(data)
    assert reply.startswith(b"HTTP/1.1 200 ")
    assert b"Expect" not in origin.requests[0]


# --- Early responses are not lost to a TCP reset --------------------------------------------------

REFUSALS = {b"/big": b"413", b"/nobody": b"403", b"/../up": b"400", b"/refused": b"401"}


@pytest.mark.parametrize("target", REFUSALS)
def test_client_that_sends_everything_before_reading_gets_the_response(target: bytes) -> None:
    """http.client and libraries built on it would see only the reset while writing."""
    routes = [
        Route("big", path="/big", upstream="app", body_max=10),
        Route("nobody", path="/nobody", respond=Respond(403, body="no")),
    ]
    no = responding_to_headers(response(b"no", status=b"401 Unauthorized"))
    with Origin(no) as origin, Proxy([origin], routes=routes) as proxy:
        client = http.client.HTTPConnection("127.0.0.1", proxy.port, timeout=DEADLINE_S)
        client.request("POST", target.decode(), b"x" * (24 * MEGABYTE))
        got = client.getresponse()
        assert got.status == int(REFUSALS[target])
        got.read()
        client.close()
        until(lambda: proxy.clients == 0, "the client forgotten")


def test_client_that_keeps_sending_slowly_gets_the_early_response(monkeypatch: pytest.MonkeyPatch) -> None:
    """The client reads the response only after it has sent the whole body."""
    monkeypatch.setattr(http1, "LINGER_S", 0.6)
    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(b"POST /../ HTTP/1.1\r\nHost: a\r\nContent-Length: 6\r\n\r\n")
        for _ in range(6):
            sock.sendall(b"x")
            proxy.await_ticks(1)
        assert read_all(sock).startswith(b"HTTP/1.1 400 ")


def test_response_received_before_a_backend_reset_is_forwarded() -> None:
    def script(connection: Connection, number: int) -> None:
        connection._until(b"\r\n\r\n")
        connection.send(response(b"too much", status=b"413 Payload Too Large"))
        time.sleep(0)  # Let the response leave. Further data from the proxy gets a RST.
        connection.close()

    with Origin(script) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 9000000\r\n\r\n" + b"x" * 9000)
        head, body = read_response(sock)
    assert head.startswith(b"HTTP/1.1 413 ")
    assert body == b"too much"


def uploading(proxy: Proxy) -> bytes:
    """Upload a large body, then return the response body, or b"" if it was truncated."""
    client = http.client.HTTPConnection("127.0.0.1", proxy.port, timeout=DEADLINE_S)
    try:
        client.request("POST", "/", b"x" * (8 * MEGABYTE))
        reply = client.getresponse()
        assert reply.status == 403
        return reply.read()
    except http.client.HTTPException, ConnectionError:
        return b""
    finally:
        client.close()


@pytest.mark.parametrize("ending", ["close", "reset"])
def test_close_delimited_early_response_is_complete_unless_reset(ending: str) -> None:
    """Small servers send no length and do not read a rejected upload, so the kernel resets."""

    def script(connection: Connection, number: int) -> None:
        connection._until(b"\r\n\r\n")
        connection.send(b"HTTP/1.0 403 Forbidden\r\n\r\nyou may not")
        getattr(connection, ending)()

    with Origin(script) as origin, Proxy([origin]) as proxy:
        got = {uploading(proxy) for _ in range(6)}

    assert got == {b"you may not" if ending == "close" else b""}


# --- Client disconnects ---------------------------------------------------------------------------


def client_of(proxy: Proxy, secure: bool) -> socket.socket:
    sock = proxy.connect()
    return trusting_context().wrap_socket(sock, server_hostname="a.example") if secure else sock


def leave(sock: socket.socket, reset: bool) -> float:
    """Close with a FIN or RST, and return the monotonic time."""
    if reset:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    sock.close()
    return time.monotonic()


class Silent(Origin):
    """A backend that accepts connections and never reads."""

    def __init__(self) -> None:
        self._over = threading.Event()
        super().__init__(self._wait)

    def _wait(self, connection: Connection, number: int) -> None:
        self._over.wait()

    def close(self) -> None:
        self._over.set()
        super().close()


@pytest.mark.parametrize(("secure", "reset"), [(False, False), (False, True), (True, False)])
@pytest.mark.parametrize("begin", [b"Content-Length: 99999999\r\n\r\n", b"%b\r\n\r\nfffffff\r\n"])
def test_client_disconnect_is_detected_while_its_upload_is_paused(
    begin: bytes, secure: bool, reset: bool
) -> None:
    """
    The backend is not reading, so the proxy stops reading and gets no disconnect event.

    Regression: TLS hides the position in the body, so the proxy waited as long as the backend did.
    """
    begin = begin.replace(b"%b", b"Transfer-Encoding: chunked")
    with Silent() as origin, Proxy([origin], **(SEALED if secure else {})) as proxy:
        sock = client_of(proxy, secure)
        sock.sendall(b"POST / HTTP/1.1\r\nHost: a\r\n" + begin)

        def held() -> bool:
            sock.sendall(b"x" * 65536)
            clients = proxy.call(lambda: list(proxy.http_clients))
            return any(isinstance(each, ClientConnection) and each._read_paused for each in clients)

        until(held, "exceed the backend's limit")
        sock.sendall(b"x" * 10_000)
        left = leave(sock, reset)
        until(lambda: proxy.running == 0, "the request ends")
        assert time.monotonic() - left < NOTICED_S
        until(lambda: proxy.clients == 0, "the client forgotten")
        assert proxy.busy == 0


@pytest.mark.parametrize("ahead", [b"", b"GET /ahead HTTP/1.1\r\nHost: a\r\n\r\n"])
def test_client_reset_is_detected_while_awaiting_the_response(ahead: bytes) -> None:
    """Also with a pipelined request, which makes the proxy stop reading."""
    with Silent() as origin, Proxy([origin]) as proxy:
        sock = proxy.connect()
        sock.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n" + ahead)
        until(lambda: proxy.busy == 1, "the request at its backend")
        left = leave(sock, reset=True)
        until(lambda: proxy.running == 0, "the request ends")
        assert time.monotonic() - left < NOTICED_S
        until(lambda: proxy.clients == 0, "the client forgotten")


@pytest.mark.parametrize("secure", [False, True])
def test_complete_upload_followed_by_a_half_close_is_delivered(secure: bool) -> None:
    """A half-closed client whose body is still unread has not disconnected."""
    size = 3 * MEGABYTE
    go = threading.Event()

    def script(connection: Connection, number: int) -> None:
        go.wait(DEADLINE_S)
        connection.request()
        connection.send(response())

    with (
        Origin(script) as origin,
        Proxy([origin], **(SEALED if secure else {})) as proxy,
        client_of(proxy, secure) as sock,
    ):

        def send() -> None:
            sock.sendall(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % size)
            sock.sendall(b"x" * size)
            sock.shutdown(socket.SHUT_WR)  # Without close_notify, like many clients.

        sender = threading.Thread(target=send)
        sender.start()
        until(lambda: proxy.busy == 1, "the request is in flight")
        proxy.await_ticks(5)
        go.set()
        sender.join(DEADLINE_S)
        assert not sender.is_alive()
        until(lambda: origin.requests, "all of it at the backend")
        assert len(origin.requests[0]) > size
        assert secure or read_all(sock).startswith(b"HTTP/1.1 200")
