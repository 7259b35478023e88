"""Large uploads are forwarded with splice() on connections that carried one before."""

import asyncio
import os
import random
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from types import SimpleNamespace
from typing import cast

import pytest

from harness.wire.proxy import (
    DEADLINE_S,
    Connection,
    Origin,
    Proxy,
    read_response,
    response,
    response_script,
    until,
)
from lb.proxy.bodies.splice_upload import UPLOAD_SPLICE_MIN, splice_pending_bytes
from lb.proxy.clients.http1 import HEAD_BUFFER

BODY = random.Random(7).randbytes(500_000)
SIZES = [
    UPLOAD_SPLICE_MIN - 1,
    UPLOAD_SPLICE_MIN,
    UPLOAD_SPLICE_MIN + len(HEAD_BUFFER) + 1,
    65_536,
    len(BODY),
]


def post(body: bytes, method: bytes = b"POST") -> bytes:
    return b"%b / HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n%b" % (method, len(body), body)


@contextmanager
def passing(proxy: Proxy) -> Iterator[socket.socket]:
    """Yield a client connection that has completed one large upload."""
    with proxy.connect() as sock:
        sock.sendall(post(BODY))
        assert read_response(sock)[0].startswith(b"HTTP/1.1 200 ")
        until(lambda: not proxy.running, "the request ends")
        yield sock


def test_bodies_of_all_sizes_arrive_intact_in_both_directions(monkeypatch: pytest.MonkeyPatch) -> None:
    moved: list[int] = []
    splice = os.splice

    def spy(source: int, sink: int, most: int, *, flags: int) -> int:
        data = splice(source, sink, most, flags=flags)
        moved.append(data)
        return data

    def echo(connection: Connection, number: int) -> None:
        while request := connection.request():
            connection.send(response(request.partition(b"\r\n\r\n")[2]))

    monkeypatch.setattr(os, "splice", spy)
    with Origin(echo) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        buffer = bytearray()
        for turn, size in enumerate(SIZES * 4):
            body = BODY[turn : turn + size]
            sock.sendall(post(body, (b"POST", b"PUT")[turn % 2]))
            assert read_response(sock, buffer)[1] == body
        until(lambda: proxy.reading.refresh().total("lb_requests_total") == turn + 1, "the last")
        data = 4 * sum(SIZES[:-1]) + sum(len(BODY[turn:]) for turn in range(4, 20, 5))
        assert proxy.reading.total("lb_request_bytes_total") == data
        assert proxy.reading.total("lb_response_bytes_total") > data
    assert sum(moved) > 0


def test_a_backend_that_reads_slowly_gets_all_of_it() -> None:
    reads = threading.Event()

    def script(connection: Connection, number: int) -> None:
        connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 32768)
        while True:
            reads.wait(DEADLINE_S)
            if connection.request() is None:
                return
            reads.clear()
            connection.send(response())

    with Origin(script) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        for _ in range(3):
            sock.sendall(post(BODY))
            reads.set()
            assert read_response(sock)[1] == b"ok"
            assert origin.requests.pop().endswith(BODY)
        reads.set()  # Let the backend read the EOF.


def test_pipelined_requests_get_responses_in_order() -> None:
    """This holds even if the first read ends in the middle of a request."""
    header_blocks = [b"GET /%d HTTP/1.1\r\nHost: a\r\nX: %b\r\n\r\n" % (n, b"x" * 3000) for n in range(5)]
    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy:
        with passing(proxy) as sock:
            sock.sendall(post(BODY[:70_000]) + b"".join(header_blocks) + post(BODY))
            buffer = bytearray()
            for _ in range(7):
                assert read_response(sock, buffer)[1] == b"ok"
        first, *between, last = origin.requests[1:]
    assert first.endswith(BODY[:70_000])
    assert [request.split()[1] for request in between] == [b"/%d" % n for n in range(5)]
    assert last.endswith(BODY)


def test_rejection_from_a_backend_that_stops_reading_is_forwarded() -> None:
    def script(connection: Connection, number: int) -> None:
        if not origin.requests:
            connection.request()
            connection.send(response())
        if connection._until(b"\r\n\r\n"):
            connection.send(response(b"no", status=b"413 Content Too Large"))

    with Origin(script) as origin, Proxy([origin]) as proxy, passing(proxy) as sock:
        with suppress(ConnectionError):
            sock.sendall(post(BODY * 20))
        head, body = read_response(sock)
    assert head.startswith(b"HTTP/1.1 413 ")
    assert body == b"no"


def test_client_disconnect_mid_body_aborts_the_request() -> None:
    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy:
        with passing(proxy) as sock:
            sock.sendall(post(BODY)[:-1])
        until(lambda: not proxy.running, "the request ends")
        until(lambda: proxy.idle + proxy.busy == 0, "the backend's connection to be closed")
        assert len(origin.requests) == 1


def test_bytes_that_a_full_socket_rejects_are_returned_and_not_leaked() -> None:
    def transport(sock: socket.socket) -> asyncio.Transport:
        return cast("asyncio.Transport", SimpleNamespace(get_extra_info=lambda _: sock))

    near, source = socket.socketpair()
    sink, far = socket.socketpair()
    with near, source, sink, far:
        near.sendall(BODY[:60_000])
        sink.setblocking(False)
        full = 0
        with suppress(BlockingIOError):
            while True:
                full += sink.send(bytes(4096))
        taken, untaken = splice_pending_bytes(transport(source), transport(sink), 40_000)
        assert 0 < taken <= 40_000
        assert untaken == BODY[:taken]
        while full:
            full -= len(far.recv(full))
        more, untaken = splice_pending_bytes(transport(source), transport(sink), 60_000)
        assert far.recv(60_000) == BODY[taken : taken + more]
        assert untaken == b""
