"""A new connection to a container needs a fresh DNS answer, and open connections stay in use."""

import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from math import inf
from pathlib import Path

import pytest

from harness.dns_server import DnsServer
from harness.wire.fastcgi import END, read_request, stdout
from harness.wire.peers import ProtocolPair, ReceivedRequest
from harness.wire.proxy import (
    DEADLINE_S,
    GET_CLOSE,
    LISTENER,
    Connection,
    Origin,
    Proxy,
    read_all,
    response,
    response_script,
    until,
)
from harness.wire.tcp import ending, greeting, logged, read_to_end, receive, tcp_proxy
from lb.model import Endpoint, FastCgi, Route, Upstream, UpstreamTimeouts
from lb.net import container_gate
from lb.proxy.backends.http1_pool import KEEPALIVE_REQUESTS_MAX

APP = ("app.", "A")
PATIENT = Upstream("app", timeouts=UpstreamTimeouts(connect=DEADLINE_S))
FAILURES = ["SERVFAIL", "silence"]
CHANGES = ["moved", "NXDOMAIN", *(pytest.param(each, marks=pytest.mark.slow) for each in FAILURES)]
POST = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
protocols = pytest.mark.parametrize("protocol", ["h1", "h2"])


@pytest.fixture
def dns() -> Iterator[DnsServer]:
    with DnsServer() as server:
        server.records[APP] = ["127.0.0.1"]
        yield server


def container(dns: DnsServer, address: str, name: str = "app") -> Endpoint:
    return Endpoint(name, address, host=name, container=f"{name}. {dns.address}")


def status(proxy: Proxy, request: bytes = GET_CLOSE) -> int:
    return int(proxy.talk(request)[9:12])


def apply(dns: DnsServer, change: str) -> None:
    if change == "moved":
        dns.records[APP] = ["127.0.0.2"]
    else:
        dns.trouble = change


def php(connection: Connection, _: int) -> None:
    with connection.sock.makefile("rb") as stream:
        read_request(stream.read)
    connection.send(stdout(b"Content-Length: 2\r\n\r\nok") + END)


@contextmanager
def serving(dns: DnsServer, protocol: str) -> Iterator[tuple[Proxy, Origin]]:
    with ExitStack() as stack:
        if protocol == "fastcgi":
            origin = stack.enter_context(Origin(php))
            route = Route("app", upstream="app", fastcgi=FastCgi(root="/srv", fallback="index.php"))
            upstream, listener = replace(PATIENT, protocol=protocol), replace(LISTENER, upstream=None)
            proxy = Proxy(
                [container(dns, origin.address)], upstream=upstream, listener=listener, routes=[route]
            )
        else:
            ends = ProtocolPair("h1", protocol)
            origin = stack.enter_context(ends.origin(ReceivedRequest.respond))
            proxy = Proxy([container(dns, origin.address)], upstream=ends.upstream(PATIENT))
        yield stack.enter_context(proxy), origin


@pytest.mark.parametrize("protocol", ["h1", "h2", "fastcgi"])
@pytest.mark.parametrize("change", CHANGES)
def test_new_connection_needs_a_fresh_answer(dns: DnsServer, protocol: str, change: str) -> None:
    with serving(dns, protocol) as (proxy, origin):
        assert status(proxy) == 200
        until(lambda: not proxy.busy, "the connection is free")
        proxy.call(proxy.backends[0].pool.close_idle_connections)
        apply(dns, change)

        assert status(proxy) == 503
        assert len(origin.connections) == 1
        assert proxy.failure_runs() == [0], "the backend is not at fault"

        dns.trouble, dns.records[APP] = "", ["127.0.0.1"]
        until(lambda: status(proxy) == 200, "the next answer")


@pytest.mark.parametrize("change", CHANGES)
def test_tcp_connection_needs_a_fresh_answer(dns: DnsServer, change: str) -> None:
    with (
        greeting(b"app") as origin,
        tcp_proxy(container(dns, origin.address)) as proxy,
        proxy.connect() as first,
    ):
        assert receive(first, 3) == b"app"
        apply(dns, change)

        with proxy.connect() as second:
            assert read_to_end(second)[0] == b""
        assert ending(logged(proxy)[0])[:2] == (503, "backend_dns")
        first.sendall(b"open")
        assert receive(first, 4) == b"open"
        first.close()


def test_tls_connection_needs_a_fresh_answer(dns: DnsServer) -> None:
    dns.records = {}
    with greeting(b"app") as origin, Proxy([container(dns, f"https://{origin.address}")]) as proxy:
        assert status(proxy) == 503
        assert not origin.connections


@protocols
def test_open_connection_needs_no_answer(dns: DnsServer, protocol: str) -> None:
    with serving(dns, protocol) as (proxy, _):
        assert status(proxy) == 200
        dns.trouble = "SERVFAIL"

        assert [status(proxy) for _ in range(3)] == [200] * 3
        assert dns.asked.total() == 1


@pytest.mark.parametrize("trouble", ["SERVFAIL", "silence"])
def test_request_without_an_answer_waits_for_an_open_connection(dns: DnsServer, trouble: str) -> None:
    go = threading.Event()
    with (
        Origin(response_script(response(), go)) as origin,
        Proxy([container(dns, origin.address)], upstream=PATIENT) as proxy,
        ThreadPoolExecutor(4) as clients,
    ):
        results = [clients.submit(status, proxy)]
        until(lambda: origin.requests, "the first request")
        dns.trouble = trouble
        results += [clients.submit(status, proxy) for _ in range(3)]
        until(lambda: proxy.running == 4 and dns.asked.total() > 2, "the others are waiting")
        go.set()

        assert [each.result() for each in results] == [200] * 4
        assert len(origin.connections) == 1


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["h1", "h2", "fastcgi"])
@pytest.mark.parametrize("trouble", [*FAILURES, "REFUSED"])
def test_failed_lookup_is_repeated(
    dns: DnsServer, protocol: str, trouble: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("WAIT_S_MAX", "OUTAGE_S_MAX"):  # The test machine may be slow.
        monkeypatch.setattr(container_gate, name, DEADLINE_S)
    dns.trouble = trouble
    with serving(dns, protocol) as (proxy, _), ThreadPoolExecutor(1) as clients:
        result = clients.submit(status, proxy)
        until(lambda: dns.asked.total() > 2 or result.done(), "more queries than the request has attempts")
        dns.trouble = ""

        assert result.result() == 200


def test_lookup_is_not_repeated_during_a_long_outage(dns: DnsServer, monkeypatch: pytest.MonkeyPatch) -> None:
    """Docker can report an error for as long as a container is stopped."""
    monkeypatch.setattr(container_gate, "OUTAGE_S_MAX", 0.0)
    monkeypatch.setattr(container_gate, "WAIT_S_MAX", 0.1)
    dns.trouble = "SERVFAIL"
    with serving(dns, "fastcgi") as (proxy, _):
        assert status(proxy) == 503
        before = dns.asked.total()

        assert status(proxy) == 503
        assert dns.asked.total() - before == PATIENT.retries.attempts


@pytest.mark.parametrize("is_failing", [False, True])
def test_waiting_request_takes_no_connection_that_it_must_avoid(
    dns: DnsServer, is_failing: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The backend has been seen closing connections just after a response, so only a GET may risk one."""
    monkeypatch.setattr("lb.proxy.backends.idle_estimator.REUSE_DELAY_S", DEADLINE_S)
    monkeypatch.setattr(container_gate.ContainerGate, "is_failing", is_failing)
    go = threading.Event()
    with (
        Origin(response_script(response(), go)) as origin,
        Proxy([container(dns, origin.address)], upstream=PATIENT) as proxy,
        ThreadPoolExecutor(3) as clients,
    ):
        proxy.backends[0].pool.avoid_race_until = inf
        first = clients.submit(status, proxy)
        until(lambda: origin.requests, "the first request")
        dns.trouble = "silence"
        post = clients.submit(status, proxy, POST)
        until(lambda: proxy.running == 2, "the POST is waiting")
        get = clients.submit(status, proxy)
        until(lambda: proxy.running == 3, "the GET is waiting")
        go.set()
        assert (get if is_failing else first).result() == 200
        until(lambda: proxy.idle == 1, "the connection is free")
        dns.trouble = ""

        assert (get.result(), post.result()) == (200, 200)
        assert len(origin.connections) == (2 if is_failing else 3)


def test_wait_for_an_open_connection_ends_without_blaming_the_backend(dns: DnsServer) -> None:
    go, upstream = threading.Event(), Upstream("app", timeouts=UpstreamTimeouts(connect=0.5))
    with (
        Origin(response_script(response(), go)) as origin,
        Proxy([container(dns, origin.address)], upstream=upstream) as proxy,
        proxy.connect() as first,
    ):
        first.sendall(GET_CLOSE)
        until(lambda: origin.requests, "the first request")
        dns.trouble = "silence"

        assert status(proxy) == 503
        assert proxy.failure_runs() == [0]
        go.set()


@pytest.mark.parametrize(
    ("protocol", "limit"), [("h1", "expires"), ("h2", "expires"), ("h1", "request_count")]
)
def test_old_connection_is_replaced_only_after_an_answer(dns: DnsServer, protocol: str, limit: str) -> None:
    with serving(dns, protocol) as (proxy, origin):
        assert status(proxy) == 200
        dns.trouble = "SERVFAIL"
        [connection] = getattr(proxy.backends[0].pool, "_all" if protocol == "h1" else "_connections")
        proxy.call(lambda: setattr(connection, limit, 1.0 if limit == "expires" else KEEPALIVE_REQUESTS_MAX))

        assert [status(proxy) for _ in range(3)] == [200] * 3

        dns.trouble = ""
        until(lambda: status(proxy) == 200 and len(origin.connections) == 2, "the replacement")


def test_request_moves_to_a_container_that_is_confirmed(dns: DnsServer) -> None:
    with Origin(response_script(response())) as stranger, Origin(response_script(response())) as origin:
        gone = [container(dns, stranger.address, f"gone{number}") for number in range(3)]
        with Proxy([*gone, container(dns, origin.address)]) as proxy:
            assert [status(proxy) for _ in range(4)] == [200] * 4
            assert not stranger.connections


def test_replica_beyond_a_truncated_response_is_used(dns: DnsServer) -> None:
    dns.records[APP] = [f"127.0.0.{number}" for number in range(40, 0, -1)]
    dns.cut, dns.sets_truncated = 3, True
    dns.serve_tcp()
    with serving(dns, "h1") as (proxy, _):
        assert status(proxy) == 200


@pytest.mark.slow
def test_connection_that_opens_late_needs_another_answer(dns: DnsServer) -> None:
    """The first SYN is dropped, as it is while no container has the address."""
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as full,
        socket.create_connection(full.getsockname()),
        Proxy([container(dns, f"127.0.0.1:{full.getsockname()[1]}")], upstream=PATIENT) as proxy,
        proxy.connect() as client,
    ):
        port = full.getsockname()[1]
        client.sendall(GET_CLOSE)
        until(lambda: f":{port:04X} 02 " in Path("/proc/net/tcp").read_text(), "the first SYN")
        dns.records = {}
        full.accept()[0].close()

        with full.accept()[0] as stranger:
            assert read_all(stranger) == b""
        assert read_all(client).startswith(b"HTTP/1.1 503")
