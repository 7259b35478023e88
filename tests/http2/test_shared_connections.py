"""On a shared HTTP/2 backend connection, one client or fault does not affect other clients."""

import socket
import threading
from collections import Counter
from dataclasses import replace
from time import monotonic

import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.events import RequestReceived, StreamReset
from h2.settings import SettingCodes

from harness.wire.peers import CLIENTS
from harness.wire.proxy import DEADLINE_S, LISTENER, Connection, Origin, Proxy, until
from http2.harness import connect, frame, h2_script, send_ok
from lb.http2.reset_budget import RESET_EXPIRY_S, RESETS_MAX, ResetCounter
from lb.model import Route, Upstream, UpstreamTimeouts
from lb.proxy.backends.http2 import COALESCE_BYTES
from lb.proxy.backends.http2_pool import Http2Pool
from lb.proxy.clients.http2 import Http2Connection
from lb.proxy.exchanges.exchange import Exchange
from lb.proxy.interfaces.backend import INTERIM_BYTES_MAX

H2 = Upstream("app", protocol="h2", timeouts=UpstreamTimeouts(connect=30.0))
BATCH = 40


class ResetLimitedBackend:
    """A backend that closes a connection after `limit` resets. It holds `/held` until `release`."""

    def __init__(self, limit: int = RESETS_MAX) -> None:
        self.limit = limit
        self.resets: Counter[int] = Counter()
        self.paths: list[bytes] = []
        self.open: set[int] = set()
        self._lock = threading.Lock()
        self._held: list[tuple[Connection, H2Connection, RequestReceived]] = []

    def script(self, connection: Connection, number: int) -> None:
        h2 = H2Connection(H2Configuration(client_side=False, header_encoding=None))
        h2.initiate_connection()
        connection.send(h2.data_to_send())
        self.open.add(number)
        try:
            while data := connection.sock.recv(65536):
                with self._lock:
                    for event in h2.receive_data(data):
                        self.resets[number] += isinstance(event, StreamReset)
                        if isinstance(event, RequestReceived):
                            self._take(connection, h2, event, number)
                    if self.resets[number] >= self.limit:
                        h2.close_connection(ErrorCodes.ENHANCE_YOUR_CALM)
                        connection.send(h2.data_to_send())
                        return
                    connection.send(h2.data_to_send())
        finally:
            self.open.discard(number)

    def _take(self, connection: Connection, h2: H2Connection, event: RequestReceived, number: int) -> None:
        path = dict(event.headers)[b":path"]
        self.paths.append(path)
        if path == b"/held":
            self._held.append((connection, h2, event))
        elif path == b"/rejected":
            h2.reset_stream(event.stream_id, ErrorCodes.PROTOCOL_ERROR)
            self.resets[number] += 1

    def release(self) -> None:
        with self._lock:
            connection, h2, event = self._held.pop()
            send_ok(h2, event)
            connection.send(h2.data_to_send())


def expire_requests(proxy: Proxy) -> None:
    """Expire the route timeout of all requests that have one."""
    for each in proxy.server.worker.deadlines.watched:
        if isinstance(each, Exchange):
            each.deadline = 0.0


def cancel_some(proxy: Proxy, backend: ResetLimitedBackend, how: str) -> None:
    """Send BATCH requests to the backend, then abort them as `how` says."""
    expected, before = len(backend.paths) + BATCH, proxy.running
    with connect(proxy) as client:
        path = b"/" + how.encode()
        streams = [client.send(path, method=b"POST", end=how == "timeout") for _ in range(BATCH)]
        until(lambda: len(backend.paths) >= expected, "the requests")
        for stream in streams:
            if how == "reset":
                client.h2.reset_stream(stream)
            elif how == "limit":
                client.h2.send_data(stream, b"too long")
        client.flush()
        if how == "timeout":
            proxy.call(lambda: expire_requests(proxy))
        if how == "close":
            client.sock.shutdown(socket.SHUT_RDWR)
        until(lambda: proxy.running == before, "their end")


@pytest.mark.parametrize("how", ["reset", "close", "timeout", "limit", "rejected"])
def test_cancellations_fail_no_other_request(how: str) -> None:
    backend = ResetLimitedBackend()
    routes = [Route("all", upstream="app", body_max=1, timeout=600.0)]
    listener = replace(LISTENER, upstream="")
    plain = [replace(routes[0], timeout=0.0)]
    with (
        Origin(backend.script) as origin,
        Proxy([origin], upstream=H2, routes=plain, listener=listener) as proxy,
        connect(proxy) as other,
    ):
        held = other.send(b"/held", method=b"POST")
        until(lambda: backend.paths, "the other request")
        proxy.install(replace(proxy._plans, routes=tuple(routes)))
        for _ in range(6):
            cancel_some(proxy, backend, how)

        until(lambda: backend.resets.total() == len(backend.paths) - 1, "all cancellations")
        assert max(backend.resets.values()) < RESETS_MAX
        backend.release()
        assert other.wait(held).body == b"ok"
        until(lambda: len(backend.open) <= 1, "the end of the spent connections")


def test_resets_are_forgotten_after_a_quiet_period() -> None:
    resets = ResetCounter()
    for now in (100.0, 120.0):
        resets.add(now)

    assert resets.remaining(100, 100, 120.0 + RESET_EXPIRY_S) == 98
    assert resets.remaining(100, 10, 120.0) == 18
    assert resets.remaining(100, 100, 121.0 + RESET_EXPIRY_S) == 100


def test_lower_reset_limit_of_a_backend_is_exceeded_only_once() -> None:
    backend = ResetLimitedBackend(limit=20)
    with Origin(backend.script) as origin, Proxy([origin], upstream=H2) as proxy:
        cancel_some(proxy, backend, "reset")
        until(lambda: not backend.open and not proxy.idle + proxy.busy, "the GOAWAY")
        with connect(proxy) as other:
            held = other.send(b"/held", method=b"POST")
            until(lambda: b"/held" in backend.paths, "the other request")
            cancel_some(proxy, backend, "reset")
            backend.release()
            assert other.wait(held).body == b"ok"


@pytest.mark.parametrize("protocol", CLIENTS)
def test_dead_connections_are_abandoned_despite_short_client_deadlines(
    protocol: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No request waits as long as PRESUMED_DEAD_S. One dead connection retires all three."""
    monkeypatch.setattr("lb.proxy.backends.http2.PRESUMED_DEAD_S", 0.5)
    waiting = threading.Barrier(3, timeout=DEADLINE_S)
    dead: list[int] = []
    served: list[int] = []

    def handle(h2: H2Connection, event: RequestReceived, number: int) -> None:
        if dict(event.headers)[b":path"] == b"/first":
            waiting.wait()
            send_ok(h2, event)
        else:
            (dead if number <= 3 else served).append(number)

    two = {SettingCodes.MAX_CONCURRENT_STREAMS: 2}
    with Origin(h2_script(handle, two)) as origin, Proxy([origin], upstream=H2) as proxy:
        with connect(proxy) as client:
            for stream in [client.send(b"/first") for _ in range(6)]:
                assert client.wait(stream).status == 200
        with CLIENTS[protocol](proxy.connect()) as impatient:
            impatient.send(b"/")
            until(lambda: dead, "the request")
        pool = proxy.backends[0].pool
        assert isinstance(pool, Http2Pool)
        connections = pool._connections
        until(
            lambda: pool.silent_since or any(monotonic() > each.presumed_dead_at for each in connections),
            "PRESUMED_DEAD_S after the client has left",
        )

        with connect(proxy) as client:
            client.send()
            until(lambda: len(dead) + len(served) == 2, "the next request")
        assert served == [4]


def test_connection_that_allows_no_more_streams_is_closed() -> None:
    """Otherwise a backend could make each request leave an idle connection behind."""

    def handle(h2: H2Connection, event: RequestReceived, number: int) -> None:
        h2.update_settings({SettingCodes.MAX_CONCURRENT_STREAMS: 0})
        send_ok(h2, event)

    with Origin(h2_script(handle)) as origin, Proxy([origin], upstream=H2) as proxy, connect(proxy) as client:
        assert [client.ask().body for _ in range(3)] == [b"ok"] * 3
        assert proxy.idle == 0


def test_a_slow_response_alone_does_not_retire_a_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lb.proxy.backends.http2.PRESUMED_DEAD_S", 0.0)
    backend = ResetLimitedBackend()
    with Origin(backend.script) as origin, Proxy([origin], upstream=H2) as proxy, connect(proxy) as client:
        client.send()
        until(lambda: backend.paths, "the first request")
        client.send()
        until(lambda: len(backend.paths) == 2, "the second request")
        assert len(origin.connections) == 1


@pytest.mark.parametrize("protocol", CLIENTS)
def test_interim_responses_are_limited(protocol: str) -> None:
    """They are outside flow control, and a few bytes on the wire expand to kilobytes."""

    def handle(h2: H2Connection, event: RequestReceived, number: int) -> None:
        for _ in range(200):
            h2.send_headers(event.stream_id, [(b":status", b"103"), (b"link", b"a" * 2000)])
        send_ok(h2, event)

    with (
        Origin(h2_script(handle)) as origin,
        Proxy([origin], upstream=H2) as proxy,
        CLIENTS[protocol](proxy.connect()) as client,
    ):
        response = client.ask(b"/")
        assert response.body == b"ok"
        assert 0 < len(response.interim) <= INTERIM_BYTES_MAX // 2000


def clients_of(proxy: Proxy) -> list[Http2Connection]:
    watched = proxy.server.worker.deadlines.watched
    return [each for each in watched if isinstance(each, Http2Connection)]


@pytest.mark.parametrize("end", ["data", "trailers", "none"])
def test_small_pieces_for_a_slow_client_are_joined(end: str) -> None:
    """A frame of another kind between two DATA frames keeps the engine from joining them."""
    count, last = 3000, b"x" * 16_000
    requested, go, sent = threading.Event(), threading.Event(), threading.Event()

    def script(connection: Connection, number: int) -> None:
        connection.send(frame(4, 0, 0))
        assert requested.wait(DEADLINE_S)
        connection.send(frame(1, 4, 1, b"\x88") + frame(0, 0, 1, last) * 3)
        assert go.wait(DEADLINE_S)
        connection.send((frame(0, 0, 1, b"ab") + frame(4, 1, 0)) * count)
        ends = {"data": frame(0, 1, 1), "trailers": frame(1, 5, 1, b"\x00\x01a\x01b"), "none": b""}
        connection.send(ends[end] + frame(6, 0, 0, b"the last"))
        seen = b""
        while data := connection.sock.recv(65536):
            seen += data
            if b"the last" in seen:
                sent.set()

    with Origin(script) as origin, Proxy([origin], upstream=H2) as proxy, connect(proxy) as client:
        client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 0})
        stream = client.send()
        until(lambda: proxy.busy, "the request")
        requested.set()
        (front,) = proxy.call(lambda: clients_of(proxy))
        until(lambda: front.engine.queued == 3 * len(last), "the first pieces")
        go.set()
        assert sent.wait(DEADLINE_S)

        assert len(front.engine.streams[stream].queue) < 10 + 2 * count // COALESCE_BYTES
        client.h2.increment_flow_control_window(65535, stream)
        client.flush()
        while len(client.answers[stream].body) < 3 * len(last) + 2 * count:
            client.read()
        assert client.answers[stream].body == last * 3 + b"ab" * count
