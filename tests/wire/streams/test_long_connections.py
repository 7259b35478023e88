"""WebSockets and TCP connections: gradual draining, and backends that close them at once."""

import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import pytest

from harness.wire.proxy import LISTENER, Connection, Origin, Proxy, until
from harness.wire.tcp import TCP, echo, greeting, logged, read_to_end, receive, tcp_proxy
from lb.admin.stats.backend_comparison import Level, compare, read_traffic
from lb.admin.stats.figures import Figures
from lb.model import Drain, Endpoint, State, Upstream
from lb.proxy.sockets.deadlines import NEVER

UPGRADE = b"Connection: Upgrade\r\nUpgrade: websocket\r\n\r\n"
FORCE_S = 4_000_000.0  # No connection is due during a test, unless the test passes a later time.


def websocket(connection: Connection, number: int) -> None:
    connection.request()
    connection.send(b"HTTP/1.1 101 Switching Protocols\r\n" + UPGRADE)
    echo(connection, number)


@contextmanager
def draining(kind: str, *, removed: bool) -> Iterator[tuple[Proxy, Endpoint, float]]:
    """Yield a proxy with four connections after the soft timeout, the backend, and the drain's start."""
    listener, origin = (TCP, greeting(b"hi")) if kind == "tcp" else (LISTENER, Origin(websocket))
    policy = Upstream("app", drain=Drain(soft_timeout=0.0, timeout=FORCE_S))
    with origin, Proxy([origin], listener=listener, upstream=policy) as proxy, ExitStack() as stack:
        for _ in range(4):
            sock: socket.socket = stack.enter_context(proxy.connect())
            if kind == "websocket":
                sock.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n" + UPGRADE)
            receive(sock, 2)
        [live] = proxy.backends
        proxy.install(endpoints=[] if removed else [Endpoint(live.key, live.address, state=State.DRAINING)])
        until(lambda: proxy.call(lambda: live.soft_drain_at == NEVER), "drain.soft_timeout")
        proxy.await_ticks(2)
        yield proxy, Endpoint(live.key, live.address), live.force_drain_at - FORCE_S


def open_at(proxy: Proxy, now: float) -> int:
    upstream = proxy.server.config.upstreams["app"]
    proxy.call(lambda: upstream.on_tick(now))
    return upstream.active


@pytest.mark.parametrize("kind", ["tcp", "websocket"])
@pytest.mark.parametrize("removed", [False, True])
def test_connections_are_closed_evenly_between_soft_and_force(kind: str, removed: bool) -> None:
    with draining(kind, removed=removed) as (proxy, _, start):
        assert [open_at(proxy, start + FORCE_S * quarter / 4) for quarter in range(4)] == [4, 3, 2, 1]


@pytest.mark.parametrize("kind", ["tcp", "websocket"])
def test_backend_that_returns_keeps_its_remaining_connections(kind: str) -> None:
    with draining(kind, removed=False) as (proxy, backend, start):
        assert open_at(proxy, start + FORCE_S / 2) == 2
        [live] = proxy.backends
        proxy.install(endpoints=[backend])
        proxy.call(lambda: live.close_due_connections(start + FORCE_S))
        assert open_at(proxy, start + FORCE_S) == 2


def problems(proxy: Proxy) -> list[str]:
    proxy.await_ticks(2)
    reading = proxy.reading.refresh()
    [pool] = read_traffic(Figures(1.0, reading, reading, reading)).values()
    return [worst.text for worst, *_ in compare(pool).values() if worst.level >= Level.DEGRADED]


def test_backend_that_closes_at_once_is_reported_but_not_ejected() -> None:
    with Origin(lambda *_: None) as origin, tcp_proxy(origin) as proxy:
        for _ in range(6):
            with proxy.connect() as sock:
                assert read_to_end(sock)[0] == b""
        logged(proxy, 6)
        assert problems(proxy) == [
            "6 of its last 6 requests failed: it accepts connections and closes them without sending anything"
        ]
        assert not proxy.failure_runs()[0]


@pytest.mark.parametrize("closer", ["client", "backend"])
def test_ordinary_short_connections_are_not_reported(closer: str) -> None:
    origin = Origin(echo if closer == "client" else lambda connection, _: connection.send(b"12:00"))
    with origin, tcp_proxy(origin) as proxy:
        for _ in range(6):
            with proxy.connect() as sock:
                if closer == "client":
                    sock.shutdown(socket.SHUT_WR)
                read_to_end(sock)
        logged(proxy, 6)
        assert problems(proxy) == []
