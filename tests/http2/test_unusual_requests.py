"""A request that could make a backend end an HTTP/2 connection does not share that connection."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace

import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.events import RequestReceived, TrailersReceived
from h2.settings import SettingCodes, Settings

from harness.wire.proxy import Connection, Origin, Proxy, until
from http2.harness import Client, connect, send_ok
from http2.test_shared_connections import H2
from lb.model import Upstream
from lb.proxy.backends.http2_pool import Http2Pool

Fields = list[tuple[bytes, bytes]]
LARGE: dict[str, Fields] = {
    "one field": [(b"cookie", b"a" * 9000)],
    "several fields": [(b"x-%d" % n, b"a" * 1500) for n in range(6)],
    "many fields": [(b"x-%d" % n, b"a") for n in range(95)],
}
COOKIE = LARGE["one field"][0]


class StrictBackend:
    """Holds `/held` until `release`, and objects to trailers and to headers beyond its limits."""

    def __init__(self, objection: str = "GOAWAY", size_max: int = 8192, advertised: int = 0) -> None:
        self.objection, self.size_max, self.advertised = objection, size_max, advertised
        self.objections = 0
        self.held: list[tuple[Connection, H2Connection, RequestReceived]] = []
        self._lock = threading.Lock()

    def script(self, connection: Connection, _: int) -> None:
        h2 = H2Connection(H2Configuration(client_side=False, header_encoding=None))
        settings = {SettingCodes.MAX_HEADER_LIST_SIZE: self.advertised} if self.advertised else {}
        h2.local_settings = Settings(client=False, initial_values=settings)
        h2.initiate_connection()
        connection.send(h2.data_to_send())
        while data := connection.sock.recv(65536):
            with self._lock:
                for event in h2.receive_data(data):
                    if isinstance(event, RequestReceived | TrailersReceived):
                        self._take(connection, h2, event)
                connection.send(h2.data_to_send())

    def _take(
        self, connection: Connection, h2: H2Connection, event: RequestReceived | TrailersReceived
    ) -> None:
        size = sum(len(name) + len(value) + 32 for name, value in event.headers)
        if isinstance(event, TrailersReceived) or size > self.size_max or len(event.headers) > 100:
            self.objections += 1
            if self.objection == "RST_STREAM":
                h2.reset_stream(event.stream_id, ErrorCodes.ENHANCE_YOUR_CALM)
                return
            if self.objection == "GOAWAY":
                h2.close_connection(ErrorCodes.ENHANCE_YOUR_CALM, last_stream_id=event.stream_id)
            elif self.objection == "earlier GOAWAY":
                h2.close_connection(ErrorCodes.COMPRESSION_ERROR, last_stream_id=max(0, event.stream_id - 2))
            connection.send(h2.data_to_send())
            raise ConnectionError
        if dict(event.headers)[b":path"] == b"/held":
            self.held.append((connection, h2, event))
        elif event.stream_ended:
            send_ok(h2, event)

    def release(self) -> None:
        with self._lock:
            while self.held:
                connection, h2, event = self.held.pop()
                send_ok(h2, event)
                connection.send(h2.data_to_send())


@contextmanager
def serving(backend: StrictBackend, upstream: Upstream = H2) -> Iterator[tuple[Origin, Proxy, Client]]:
    with (
        Origin(backend.script) as origin,
        Proxy([origin], upstream=upstream) as proxy,
        connect(proxy) as client,
    ):
        yield origin, proxy, client


def status_beside_posts(backend: StrictBackend, client: Client, send: Callable[[], int]) -> int:
    """Return the status of the request that `send` starts, and check that two running POSTs survive it."""
    posts = [client.send(b"/held", method=b"POST") for _ in range(2)]
    until(lambda: len(backend.held) == 2, "the other requests")
    status = client.wait(send()).status
    backend.release()
    assert [client.wait(each).status for each in posts] == [200, 200]
    return status


@pytest.mark.parametrize("objection", ["GOAWAY", "earlier GOAWAY", "RST_STREAM"])
@pytest.mark.parametrize("kind", LARGE)
def test_large_headers_fail_no_other_request(kind: str, objection: str) -> None:
    backend = StrictBackend(objection)
    with serving(backend) as (_, _, client):
        for _ in range(2):
            assert status_beside_posts(backend, client, lambda: client.send(b"/", *LARGE[kind])) == 431
    assert backend.objections == 2  # Neither was retried.


def test_close_without_goaway_over_large_headers_does_not_count_against_the_backend() -> None:
    backend = StrictBackend("close")
    with serving(backend) as (_, proxy, client):
        assert status_beside_posts(backend, client, lambda: client.send(b"/", COOKIE)) == 502
        assert not proxy.failure_runs()[0]


def test_trailers_fail_no_other_request() -> None:
    def send() -> int:
        stream = client.send(b"/", (b"trailer", b"x-sum"), method=b"POST", body=b"a", end=False)
        client.h2.send_headers(stream, [(b"x-sum", b"1")], end_stream=True)
        client.flush()
        return stream

    backend = StrictBackend()
    with serving(backend) as (_, _, client):
        assert status_beside_posts(backend, client, send) == 502


def test_no_request_joins_one_with_large_headers() -> None:
    backend = StrictBackend(size_max=20_000)
    with serving(backend) as (origin, proxy, client):
        for _ in range(3):
            streams = [client.send(b"/held", *fields) for fields in ([COOKIE], [], [COOKIE], [])]
            until(lambda: len(backend.held) == 4, "the requests")
            assert len({connection for connection, _, _ in backend.held}) == proxy.busy == 3
            backend.release()
            assert {client.wait(each).status for each in streams} == {200}
        assert len(origin.connections) == 3  # They are reused.


def test_idle_max_applies_to_connections_that_were_not_shared() -> None:
    backend = StrictBackend(size_max=20_000)
    with serving(backend, replace(H2, keepalive=replace(H2.keepalive, idle_max=2))) as (_, proxy, client):
        streams = [client.send(b"/held", COOKIE) for _ in range(5)]
        until(lambda: len(backend.held) == 5, "the requests")
        backend.release()
        assert {client.wait(each).status for each in streams} == {200}
        assert proxy.call(lambda: proxy.backends[0].pool.idle_count) == 2


def test_rejected_headers_do_not_lower_the_limit_for_other_clients() -> None:
    """The backend may have objected to the number of fields, or to a single one."""
    backend = StrictBackend(size_max=20_000)
    with serving(backend) as (_, _, client):
        assert client.ask(b"/", *((name, b"a" * 60) for name, _ in LARGE["many fields"])).status == 431
        assert client.ask(b"/", (b"cookie", b"a" * 15_000)).status == 200


def test_headers_within_an_advertised_limit_share_a_connection() -> None:
    backend = StrictBackend(size_max=20_000, advertised=20_000)
    with serving(backend) as (origin, _, client):
        assert status_beside_posts(backend, client, lambda: client.send(b"/", COOKIE)) == 200
        assert len(origin.connections) == 1


def test_small_advertised_limit_is_respected() -> None:
    backend = StrictBackend(size_max=2048, advertised=2048)
    with serving(backend) as (_, _, client):
        assert status_beside_posts(backend, client, lambda: client.send(b"/", (b"x", b"a" * 2000))) == 431
    assert not backend.objections


def test_unusually_low_limit_ends_a_shared_connection_only_once(caplog: pytest.LogCaptureFixture) -> None:
    backend = StrictBackend(size_max=1024)
    with serving(backend) as (origin, proxy, client):
        assert client.ask(b"/", (b"x", b"a" * 6000)).status == 502
        assert "each request gets a connection to itself" in caplog.text
        pool = proxy.backends[0].pool
        assert isinstance(pool, Http2Pool)
        first_pause_end = pool.multiplexes_from

        assert status_beside_posts(backend, client, lambda: client.send(b"/", (b"x", b"a" * 1000))) == 502
        assert pool.multiplexes_from > first_pause_end

        pool.multiplexes_from, before = 0.0, len(origin.connections)
        assert status_beside_posts(backend, client, client.send) == 200
        assert len(origin.connections) <= before + 1
