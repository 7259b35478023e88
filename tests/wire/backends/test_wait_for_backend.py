"""`limits.wait_for_backend`: requests and TCP connections wait while no backend is available."""

import socket
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import replace
from time import monotonic

import pytest

from harness.wire.proxy import (
    DEADLINE_S,
    GET_CLOSE,
    Origin,
    Proxy,
    read_all,
    read_response,
    response,
    response_script,
    until,
)
from harness.wire.tcp import ending, logged, receive, reset, tcp_proxy
from lb.balance.retry import REFUSALS_MAX
from lb.model import Endpoint, Health, Retries, State, Upstream, UpstreamLimits
from lb.proxy.sockets import deadlines

LIMITS = UpstreamLimits(queue_timeout=DEADLINE_S, wait_for_backend=True)
WAITING = Upstream("app", limits=LIMITS, retries=Retries(attempts=1))
POST = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\n\r\nbody"
REFUSING = Endpoint("dead", "127.0.0.1:1")
both_protocols = pytest.mark.parametrize("is_tcp", [False, True], ids=["http", "tcp"])


@pytest.fixture(autouse=True)
def _fast_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deadlines, "TICK_S", 0.02)


def proxy_for(
    endpoints: list[Endpoint], upstream: Upstream = WAITING, *, is_tcp: bool
) -> AbstractContextManager[Proxy]:
    return tcp_proxy(*endpoints, upstream=upstream) if is_tcp else Proxy(endpoints, upstream=upstream)


def queued(proxy: Proxy) -> int:
    return len(proxy.server.config.upstreams["app"].dispatcher.queue)


@contextmanager
def stopped_backend() -> Iterator[tuple[Endpoint, socket.socket]]:
    """Yield an endpoint that refuses connections until the test calls `listen` on its socket."""
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        sock.settimeout(DEADLINE_S)
        yield Endpoint("app", f"127.0.0.1:{sock.getsockname()[1]}"), sock


@both_protocols
@pytest.mark.parametrize("reason", ["absent", "draining", "unhealthy", "checking"])
def test_waiter_survives_a_reload_and_wakes_when_a_backend_is_usable(reason: str, is_tcp: bool) -> None:
    checked = replace(WAITING, checked=True)
    with Origin(response_script(response())) as origin, proxy_for([], checked, is_tcp=is_tcp) as proxy:
        endpoint = Endpoint("app", origin.address)
        before = {"absent": [], "draining": [replace(endpoint, state=State.DRAINING)]}.get(reason, [endpoint])
        status = {"unhealthy": Health.UNHEALTHY, "checking": Health.CHECKING}.get(reason, Health.HEALTHY)
        proxy.install(endpoints=before, verdicts={endpoint.id: status})
        with proxy.connect() as client:
            client.sendall(POST)
            until(lambda: queued(proxy) == 1, "the request waits")
            proxy.install(replace(proxy._plans, upstreams=(replace(checked, slow_start=1.0),)))
            assert not origin.requests
            proxy.install(endpoints=[endpoint], verdicts={endpoint.id: Health.HEALTHY})
            assert read_response(client)[1] == b"ok"


@both_protocols
def test_refused_connection_returns_to_the_queue(is_tcp: bool) -> None:
    with (
        stopped_backend() as (endpoint, server),
        proxy_for([endpoint], is_tcp=is_tcp) as proxy,
        ExitStack() as stack,
    ):
        clients = [stack.enter_context(proxy.connect()) for _ in range(20)]
        for client in clients:
            client.sendall(POST)
        until(lambda: queued(proxy) == len(clients), "all requests wait")
        server.listen(len(clients))
        # An early response would let a later request reuse its connection.
        backends = [stack.enter_context(server.accept()[0]) for _ in clients]
        for backend in backends:
            assert receive(backend, 4) == b"POST"
            backend.sendall(response())
        assert [read_response(client)[1] for client in clients] == [b"ok"] * len(clients)


@both_protocols
def test_waiter_reaches_a_backup_after_many_refusals(is_tcp: bool) -> None:
    with (
        stopped_backend() as (endpoint, server),
        proxy_for([REFUSING, replace(endpoint, backup=True)], is_tcp=is_tcp) as proxy,
        proxy.connect() as client,
    ):
        client.sendall(POST)
        until(
            lambda: proxy.reading.refresh().total("lb_backend_errors_total") > 2 * REFUSALS_MAX + 1,
            "many refusals",
        )
        server.listen()
        with server.accept()[0] as backend:
            assert receive(backend, 4) == b"POST"


def test_only_one_waiter_per_tick_tries_a_refusing_backend() -> None:
    def released_by_a_tick() -> int:
        if queued(proxy) < 10:
            return 0
        proxy.server.config.upstreams["app"].on_tick(monotonic())
        return 10 - queued(proxy)

    with Proxy([REFUSING], upstream=WAITING) as proxy, ExitStack() as stack:
        for _ in range(10):
            stack.enter_context(proxy.connect()).sendall(GET_CLOSE)
        assert until(lambda: proxy.call(released_by_a_tick), "a tick with a full queue") == 1


def test_timeout_covers_all_returns_to_the_queue() -> None:
    brief = replace(WAITING, limits=replace(LIMITS, queue_timeout=0.6))
    with Proxy([REFUSING], upstream=brief) as proxy:
        assert proxy.talk(GET_CLOSE)[9:12] in (b"502", b"503")  # 502 if it expires during an attempt.
    with tcp_proxy(REFUSING, upstream=brief) as proxy, proxy.connect():
        [record] = logged(proxy)
        assert record["duration_ms"] >= 600
        assert len(record["tries"]) <= REFUSALS_MAX


def test_full_queue_fails_immediately() -> None:
    small = replace(WAITING, limits=replace(LIMITS, queue=1))
    with Proxy([], upstream=small) as proxy, proxy.connect() as first:
        first.sendall(GET_CLOSE)
        until(lambda: queued(proxy) == 1, "the request waits")
        assert b"waiting for a backend is full" in proxy.talk(GET_CLOSE)


@both_protocols
@pytest.mark.parametrize("resets", [False, True])
def test_waiter_leaves_with_its_client(resets: bool, is_tcp: bool) -> None:
    with proxy_for([], is_tcp=is_tcp) as proxy, proxy.connect() as client:
        if resets or not is_tcp:
            client.sendall(GET_CLOSE)
        until(lambda: queued(proxy) == 1, "the request waits")
        if resets:
            reset(client)
        client.close()
        until(lambda: not queued(proxy), "the queue is empty")
        if is_tcp:
            assert ending(logged(proxy)[0]) == (499, "client_closed", "client")


def test_data_of_a_half_closed_tcp_client_is_delivered() -> None:
    with (
        Origin(response_script(response())) as origin,
        proxy_for([], is_tcp=True) as proxy,
        proxy.connect() as client,
    ):
        client.sendall(GET_CLOSE)
        client.shutdown(socket.SHUT_WR)
        until(lambda: queued(proxy) == 1, "the connection waits")
        proxy.install(endpoints=[Endpoint("app", origin.address)])
        assert read_all(client).endswith(b"ok")
