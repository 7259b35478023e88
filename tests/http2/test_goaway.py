"""Draining clients that abort in-flight requests at any GOAWAY: httpx and other `h2` users."""

import asyncio
import threading

import httpx

from harness.wire.proxy import DEADLINE_S, Connection, Origin, Proxy, read_all, response, until
from http2.harness import PREFACE, frame
from http2.test_stream_isolation import GET, POST, head
from lb.proxy.clients.http2 import Http2Connection

HEADERS, SETTINGS, GOAWAY = 1, 4, 7
# The initial SETTINGS of httpx: table size, push, window, frame size, streams, header list size.
OF_HTTPX = ((1, 4096), (2, 0), (4, 65535), (5, 16384), (3, 100), (6, 65536))
GREETING = frame(SETTINGS, 0, 0, b"".join(k.to_bytes(2, "big") + v.to_bytes(4, "big") for k, v in OF_HTTPX))


class Slow(Origin):
    """A backend that delays responses on its first connection until `go` is set."""

    def __init__(self) -> None:
        self.go = threading.Event()
        super().__init__(self._answer)

    def _answer(self, connection: Connection, number: int) -> None:
        while connection.request() is not None:
            if number == 1:
                self.go.wait(DEADLINE_S)
            connection.send(response())


def drain(proxy: Proxy) -> Http2Connection:
    """Drain all clients, and return one connection once it is deferring new requests."""
    client = next(iter(proxy.server.clients))
    assert isinstance(client, Http2Connection)
    proxy.call(lambda: [each.drain() for each in proxy.server.clients])
    until(lambda: client._shutdown.holds_requests, "a client whose requests wait")
    return client


def test_httpx_loses_nothing() -> None:
    """Both in-flight requests and those sent just before the GOAWAY succeed."""

    async def ask(proxy: Proxy, origin: Slow) -> list[httpx.Response]:
        url = f"http://127.0.0.1:{proxy.port}/"
        async with httpx.AsyncClient(http1=False, http2=True, timeout=DEADLINE_S) as client:
            runs = [asyncio.create_task(client.get(url))]
            await asyncio.to_thread(until, lambda: origin.requests)
            leaving = await asyncio.to_thread(drain, proxy)
            runs += [asyncio.create_task(client.post(url, content=b"abc")) for _ in range(9)]
            await asyncio.to_thread(until, lambda: len(leaving._waiting) == 9)
            assert len(origin.requests) == 1
            origin.go.set()
            return await asyncio.gather(*runs)

    with Slow() as origin, Proxy([origin]) as proxy:
        responses = asyncio.run(ask(proxy, origin))
        assert [each.status_code for each in responses] == [200] * 10
        assert len(origin.requests) == 10, "none was sent twice"


def test_goaway_reports_the_last_processed_stream() -> None:
    """The client may retry later streams, whatever their method."""
    with Slow() as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(PREFACE + GREETING + head(1, GET))
        until(lambda: origin.requests)
        leaving = drain(proxy)
        sock.sendall(head(3, POST) + head(5, GET))
        until(lambda: len(leaving._waiting) == 2)
        origin.go.set()
        received = read_all(sock)

        assert received.endswith(frame(GOAWAY, 0, 0, b"\0\0\0\1" + bytes(4)))
        assert received.count(frame(GOAWAY, 0, 0, bytes(8))[:9]) == 1
        assert len(origin.requests) == 1


def test_forced_close_marks_deferred_requests_as_unprocessed() -> None:
    with Slow() as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(PREFACE + GREETING + head(1, GET))
        until(lambda: origin.requests)
        leaving = drain(proxy)
        sock.sendall(head(3, POST) + head(5, GET))
        until(lambda: len(leaving._waiting) == 2)
        proxy.call(lambda: leaving.kill("shutdown"))
        assert read_all(sock).endswith(frame(GOAWAY, 0, 0, b"\0\0\0\1" + bytes(4)))
        origin.go.set()


def test_deferred_request_starts_if_earlier_ones_keep_running() -> None:
    with Slow() as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(PREFACE + GREETING + head(1, GET))
        until(lambda: origin.requests)
        leaving = drain(proxy)
        sock.sendall(head(3, GET))
        until(lambda: leaving._waiting)
        until(lambda: len(origin.requests) == 2, "the second request at its backend")
        origin.go.set()
        assert read_all(sock).endswith(frame(GOAWAY, 0, 0, b"\0\0\0\3" + bytes(4)))
