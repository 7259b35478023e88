"""Load shedding, as clients see it. `tests/net/test_shedding.py` tests the policy itself."""

from __future__ import annotations

import asyncio
import select
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any

import pytest

from harness.wire.peers import ProtocolPair, ReceivedRequest
from harness.wire.proxy import (
    DEADLINE_S,
    GET,
    GET_CLOSE,
    LISTENER,
    Origin,
    Proxy,
    read_all,
    read_response,
    response,
    response_script,
    until,
)
from harness.wire.tcp import greeting, logged, read_to_end, tcp_proxy
from harness.wire.tls import TLS, ask, connected, serving
from http2.harness import Client, connect
from lb.model import Listener, Upstream
from lb.net.shedding import BACKLOG_MAX, BACKLOG_MIN, BUDGET_MIN, LoopState
from lb.proxy import listener as listening
from lb.proxy.clients import http2_rejections
from lb.proxy.clients.eviction import QUEUE_LENGTH_ESTIMATE, accept_queue_length, estimate_accept_queue_length
from lb.proxy.clients.http2_rejections import DELAYED_REJECTIONS_MAX, UnwrittenRejections
from lb.proxy.shedder import PROBES_PER_ADDRESS_MAX, QueueShedder

READY = replace(LISTENER, ready_path="/-/ready")
PROBE = GET_CLOSE.replace(b"/ H", b"/-/ready H")


def use_up_budget(proxy: Proxy) -> None:
    """Make the worker reject every request. Without its tick, the gate stays in the same iteration."""

    def overload() -> None:
        gate = proxy.server.shedder.gate
        gate.state = LoopState(BUDGET_MIN)
        while gate.would_admit:
            gate.admit(0.0)

    proxy.call(lambda: proxy.server.worker.deadlines._tasks.remove(proxy.server.shedder.on_tick))
    proxy.call(overload)  # A tick that was already scheduled has run by now.


def shed(proxy: Proxy, kind: str) -> float:
    return proxy.reading.refresh().total("lb_worker_shed_total", kind=kind)


def backlog(sock: socket.socket) -> int:
    """Return the size of a listening socket's accept queue, which is `tcpi_sacked`."""
    return memoryview(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 32)).cast("I")[7]


@pytest.mark.parametrize("protocol", ["h1", "h2"])
def test_requests_are_shed_and_counted_until_the_overload_ends(protocol: str) -> None:
    with ProtocolPair(protocol, "h1").run_proxy(listener=READY) as setup:
        proxy = setup.proxy
        use_up_budget(proxy)
        for method, body in (b"GET", None), (b"GET", None), (b"HEAD", None), (b"POST", b"data"):
            with setup.client() as client:
                reply = client.ask(method=method, body=body)
            assert (reply.status, reply.fields[b"retry-after"], reply.ended) == (503, b"1", True)
        with setup.client() as client:
            assert client.ask(b"/-/ready").status == 200
        assert not setup.asked

        proxy.call(lambda: proxy.server.worker.deadlines.every_tick(proxy.server.shedder.on_tick))
        until(lambda: shed(proxy, "request") == 4, "the rejections to be counted")
        until(lambda: not proxy.server.shedder.gate.state.budget, "the end of the overload")
        assert proxy.reading.refresh().total("lb_requests_total", code="503") == 4
        with setup.client() as client:
            assert client.ask().status == 200


def test_http1_connection_is_closed_after_a_rejection() -> None:
    with Proxy([]) as proxy:
        use_up_budget(proxy)
        reply = proxy.talk(GET * 2)
    assert reply.count(b"HTTP/1.1 503 ") == 1
    assert b"this worker is overloaded" in reply


def test_only_the_first_http2_rejection_of_an_iteration_has_details() -> None:
    with ProtocolPair("h2", "h1").run_proxy() as setup, setup.client() as client:
        use_up_budget(setup.proxy)
        assert [b"proxy-status" in client.ask().fields for _ in range(3)] == [True, False, False]
        # A 503 would stop an EventSource permanently.
        assert client.ask(b"/", (b"accept", b"text/event-stream")).status != 503


def delay_rejection(proxy: Proxy, client: Client, monkeypatch: pytest.MonkeyPatch) -> int:
    """Overload the worker, and return a stream whose bare 503 waits until something else is written."""
    monkeypatch.setattr(http2_rejections, "REJECTION_DELAY_S", 1e6)
    use_up_budget(proxy)
    assert client.ask().status == 503  # The first rejection has details, and is not delayed.
    stream = client.send()
    until(lambda: delayed_connections(proxy), "the rejection")
    assert not select.select([client.sock], [], [], 0)[0]
    return stream


def delayed_connections(proxy: Proxy) -> int:
    watched = proxy.server.worker.deadlines.watched
    return int(proxy.call(lambda: sum(isinstance(each, UnwrittenRejections) for each in watched)))


@pytest.mark.parametrize("trigger", ["ping", "more rejections", "recovery", "shutdown"])
def test_bare_rejection_is_sent_with_the_next_write(trigger: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with ProtocolPair("h2", "h1").run_proxy() as setup, connect(setup.proxy) as client:
        proxy = setup.proxy
        stream = delay_rejection(proxy, client, monkeypatch)
        if trigger == "ping":
            client.h2.ping(bytes(8))
            client.flush()
        elif trigger == "more rejections":
            for _ in range(DELAYED_REJECTIONS_MAX - 1):
                client.send()
        elif trigger == "recovery":
            proxy.call(lambda: setattr(proxy.server.shedder.gate, "state", LoopState()))
            proxy.call(proxy.server.shedder.gate.end_iteration)
            assert client.ask().status == 200
        else:
            proxy.call(lambda: next(iter(proxy.server.clients)).kill("shutdown"))
        assert client.wait(stream).status == 503
        client.sock.close()
        until(lambda: not delayed_connections(proxy), "the timer to be released")


def test_delayed_rejection_is_released_if_the_client_leaves(monkeypatch: pytest.MonkeyPatch) -> None:
    with Proxy([]) as proxy:
        with connect(proxy) as client:
            delay_rejection(proxy, client, monkeypatch)
        until(lambda: not delayed_connections(proxy), "the timer to be released")


def test_delayed_rejection_does_not_delay_an_open_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    is_overloaded, body = threading.Event(), bytes(300_000)  # The body needs several window updates.

    def respond_later(request: ReceivedRequest) -> None:
        is_overloaded.wait(DEADLINE_S)
        request.respond(body)

    with ProtocolPair("h2", "h1").run_proxy(respond_later) as setup, connect(setup.proxy) as client:
        download = client.send()
        until(lambda: setup.asked, "the request to be forwarded")
        delay_rejection(setup.proxy, client, monkeypatch)
        is_overloaded.set()
        while not client.answers[download].ended:
            client.read()
            client.send()
        assert client.answers[download].body == body


def test_tcp_connection_is_shed() -> None:
    with greeting(b"hello") as origin, tcp_proxy(origin) as proxy:
        use_up_budget(proxy)
        with proxy.connect() as sock:
            assert read_to_end(sock)[0] == b""
        assert logged(proxy)[0]["outcome"] == "overloaded"


@pytest.mark.parametrize(("is_behind", "idle"), [(False, 1), (True, 3)])
def test_worker_that_is_behind_keeps_surplus_backend_connections(is_behind: bool, idle: int) -> None:
    upstream = Upstream("app", keepalive=replace(Upstream("app").keepalive, idle_max=1))
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin], upstream=upstream) as proxy,
        ExitStack() as stack,
    ):
        socks = [stack.enter_context(proxy.connect()) for _ in range(3)]
        until(lambda: proxy.clients == 3, "the clients to be accepted")

        def send_in_one_iteration() -> None:
            proxy.server.worker.deadlines.stop()
            proxy.server.worker.deadlines.is_behind = is_behind
            for sock in socks:
                sock.sendall(GET)

        proxy.call(send_in_one_iteration)
        for sock in socks:
            read_response(sock)
        until(lambda: not proxy.running, "the requests to end")
        assert proxy.idle == idle


@contextmanager
def flooded(proxy: Proxy) -> Iterator[None]:
    """Slow the worker down, and add connections faster than it accepts them, until it sheds some."""
    is_flooding = True

    def iterate() -> None:
        if is_flooding:
            busy_until = time.monotonic() + 0.05
            while time.monotonic() < busy_until:  # This stands for the work of TLS handshakes.
                pass
            for _ in range(20):
                with socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as sock:
                    sock.connect_ex(("127.0.0.1", proxy.port))
            asyncio.get_running_loop().call_soon(iterate)

    proxy.call(iterate)
    try:
        until(lambda: shed(proxy, "connection"), "connections to be shed")
        yield
    finally:
        is_flooding = False


def test_flooded_queue_is_shortened_and_then_restored(caplog: pytest.LogCaptureFixture) -> None:
    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy:
        size = backlog(proxy._sock)
        with proxy.connect() as established, flooded(proxy):
            until(lambda: backlog(proxy._sock) < 200, "a short queue")
            until(lambda: proxy.reading.refresh().total("lb_worker_shed_ratio"), "the ratio")
            until(lambda: "overloaded: this worker cannot keep up" in caplog.text, "the warning")
            established.sendall(GET_CLOSE)
            assert read_all(established).startswith(b"HTTP/1.1 200 ")
        until(lambda: not proxy.server.shedder.gate.state.budget, "the end of the overload")
        assert backlog(proxy._sock) == size
        assert proxy.talk(GET_CLOSE).startswith(b"HTTP/1.1 200 ")


def test_successor_gets_a_queue_of_the_full_size() -> None:
    with Proxy([]) as proxy, proxy._sock.dup() as shared:
        size = backlog(shared)
        with flooded(proxy):
            address = proxy.listener.addresses[0]
            proxy.call(lambda: proxy.listeners.close(address, 0, permanent=False, has_successor=True))
        assert backlog(shared) == size


def discard_all(proxy: Proxy, listener: Listener, requests: list[bytes]) -> tuple[list[bytes], bool]:
    """Overload a queue with `requests`. Return those that are spared, and whether the queue is short."""
    spared: list[socket.socket] = []
    with socket.create_server(("127.0.0.1", 0), backlog=BACKLOG_MAX) as sock, ExitStack() as stack:
        sock.setblocking(False)
        clients = [stack.enter_context(socket.create_connection(sock.getsockname())) for _ in requests]
        for client, request in zip(clients, requests, strict=True):
            client.sendall(request)
        until(lambda: accept_queue_length(sock) == len(requests), "the clients to be queued")
        shedder = QueueShedder(sock, proxy.server.shedder, spared.append)
        while accept_queue_length(sock):
            shedder.accepted = 1
            shedder.update(1.0, len(requests) + 1, listener)
        clients[-1].settimeout(DEADLINE_S)
        with pytest.raises(ConnectionResetError):
            clients[-1].recv(1)
        return [stack.enter_context(each).recv(4096) for each in spared], backlog(sock) == BACKLOG_MIN


@pytest.mark.parametrize(("listener", "expected"), [(READY, ([PROBE], False)), (LISTENER, ([], True))])
def test_plaintext_readiness_check_is_spared(listener: Listener, expected: tuple[list[bytes], bool]) -> None:
    with Proxy([]) as proxy:
        assert discard_all(proxy, listener, [GET, b"", PROBE, GET]) == expected


def test_tls_readiness_check_is_spared_by_the_address_of_an_earlier_one() -> None:
    listener, hellos = replace(READY, tls=TLS), [b"hello"] * 5
    with serving(listener=READY) as (proxy, _):
        assert discard_all(proxy, listener, hellos)[0] == []
        with connected(proxy) as sock:
            ask(sock, PROBE)
        assert discard_all(proxy, listener, hellos)[0] == hellos[:PROBES_PER_ADDRESS_MAX]


def test_address_is_removed_even_if_the_kernel_forbids_socket_filters() -> None:
    class Unprivileged(socket.socket):
        attempts = 0

        def setsockopt(self, *arguments: object) -> None:
            self.attempts += 1
            raise PermissionError

    with Unprivileged() as sock:
        listening._drop_new_syns(sock)
    assert sock.attempts == 1


def test_queue_length_is_estimated_if_tcp_info_is_truncated() -> None:
    """QEMU's user-mode emulation returns only the first four bytes of `TCP_INFO`."""

    class EmulatedSocket(socket.socket):
        def getsockopt(self, *arguments: Any) -> Any:
            level, option, _ = arguments
            return super().getsockopt(level, option, 4)

    with EmulatedSocket() as sock:
        sock.bind(("127.0.0.1", 0))
        sock.listen()
        assert (accept_queue_length(sock), estimate_accept_queue_length(sock)) == (None, 0)
        with socket.create_connection(sock.getsockname()):
            until(lambda: estimate_accept_queue_length(sock) == QUEUE_LENGTH_ESTIMATE, "the client to wait")
