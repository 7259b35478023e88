"""Request bodies that arrive late: `100 Continue`, dechunking and trailers."""

import socket
import sys

import pytest

from harness.wire.proxy import Connection, Origin, Proxy, read_all, read_response, response, response_script
from lb.model import Endpoint, Listener, ListenerTimeouts, Route
from wire.backends.test_failures import refused_address

CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"
CHUNKED = b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"
EXPECTS = b"POST / HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nTransfer-Encoding: chunked\r\n\r\n"


@pytest.mark.parametrize(
    ("body", "status"),
    [
        (b"800\r\n" + bytes(2048) + b"\r\n", 413),
        (b"no\r\n", 400),
        (b"2\r\nab\r\n", 408),  # then stalls
        (b"2\r\nab\r\n0\r\n\r\n", 504),
    ],
)
def test_error_response_can_follow_100_continue(body: bytes, status: int) -> None:
    def script(connection: Connection, number: int) -> None:
        connection._until(b"\r\n\r\n")
        connection.send(CONTINUE)
        while connection.sock.recv(65536):
            pass

    listener = Listener("web", (), upstream="app", timeouts=ListenerTimeouts(stall=0.5))
    route = Route("all", path="/", upstream="app", body_max=1024, timeout=3.0)
    with (
        Origin(script) as origin,
        Proxy([origin], listener=listener, routes=[route]) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(EXPECTS)
        assert sock.recv(1000) == CONTINUE
        sock.sendall(body)
        assert read_all(sock).startswith(b"HTTP/1.1 %d " % status)


@pytest.mark.parametrize("expects", [False, True])
def test_small_chunked_body_is_forwarded_with_content_length(expects: bool) -> None:
    """Regression: an application that relies on CONTENT_LENGTH read nothing and returned 200."""
    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(EXPECTS if expects else CHUNKED)
        if expects:
            assert sock.recv(1000) == CONTINUE
        for piece in (b"2\r\nhe\r\n", b"3\r\nllo\r\n", b"0\r\n\r\n"):
            sock.sendall(piece)
            proxy.call(lambda: None)
        assert read_response(sock)[1] == b"ok"
    [got] = origin.requests
    assert b"\r\nContent-Length: 5\r\n" in got
    assert b"Expect" not in got
    assert got.endswith(b"\r\n\r\nhello")


@pytest.mark.parametrize("size", [5, 100_000])
def test_paused_or_large_body_stays_chunked(size: int) -> None:
    """A backend that responds to each chunk must receive each one promptly."""
    first = b"x" * size

    def script(connection: Connection, number: int) -> None:
        head = connection._until(b"\r\n\r\n") or b""
        assert b"\r\nTransfer-Encoding: chunked\r\n" in head
        assert connection._until(first[-5:] + b"\r\n")
        connection.send(response(b"seen"))
        connection._until(b"0\r\n\r\n")

    with Origin(script) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(CHUNKED + b"%x\r\n%b\r\n" % (size, first))
        assert read_response(sock)[1] == b"seen"


def test_announced_request_trailers_are_forwarded() -> None:
    chunks = b"2\r\nhi\r\n0\r\nX-Sum: 7\r\nX-Forwarded-For: me\r\nHost: b\r\nX_Sum: 8\r\n\r\n"

    def script(connection: Connection, number: int) -> None:
        head, end = connection._until(b"\r\n\r\n"), b"0\r\nX-Sum: 7\r\n\r\n"
        assert b"\r\nTransfer-Encoding: chunked\r\nTrailer: X-Sum\r\n" in (head or b"")
        assert connection._until(end) == b"2\r\nhi\r\n" + end
        connection.send(response())

    with Origin(script) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(CHUNKED.replace(b"Host: a", b"Host: a\r\nTrailer: X-Sum") + chunks)
        assert read_response(sock)[1] == b"ok"


def test_body_received_with_the_headers_is_sent_in_the_same_write() -> None:
    """A write call costs more than the bytes that it carries."""
    body = bytes(range(250)) * 80
    segments: list[int] = []

    def script(connection: Connection, number: int) -> None:
        while connection.request():
            info = connection.sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 160)
            segments.append(int.from_bytes(info[152:156], sys.byteorder))  # tcpi_data_segs_in
            connection.send(response())

    with Origin(script) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        for _ in range(2):  # The second request reuses the connection.
            sock.sendall(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 20000\r\n\r\n" + body)
            assert read_response(sock)[1] == b"ok"
    assert origin.requests[0].endswith(b"\r\n\r\n" + body)
    assert segments == [1, 2]


def test_proxy_sends_one_100_continue_if_the_backend_does_not() -> None:
    def script(connection: Connection, number: int) -> None:
        connection._until(b"\r\n\r\n")
        assert connection.sock.recv(4) == b"body", "the body arrived without a 100 Continue"
        connection.send(CONTINUE + response(b"thanks"))

    with Origin(script) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(b"POST / HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 4\r\n\r\n")
        assert sock.recv(1000) == CONTINUE
        sock.sendall(b"body")
        head, body = read_response(sock)
        assert (head[:12], body) == (b"HTTP/1.1 200", b"thanks")


def test_100_continue_from_the_proxy_does_not_prevent_a_retry() -> None:
    gone = Endpoint("gone", refused_address())
    with Origin(response_script(response())) as origin, Proxy([gone, origin]) as proxy:
        for _ in range(2):
            with proxy.connect() as sock:
                sock.sendall(EXPECTS)
                assert sock.recv(1000) == CONTINUE
                sock.sendall(b"2\r\nhi\r\n0\r\n\r\n")
                assert read_response(sock)[1] == b"ok"
    assert len(origin.requests) == 2
