"""Overload: connection limits and file descriptor exhaustion."""

import asyncio
import errno
import os
import resource
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from harness.wire.proxy import (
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
from lb.balance.retry import Failure
from lb.model import ListenerLimits, Upstream
from lb.proxy.backends.http1_pool import Http1Pool
from lb.proxy.listeners import listener as listening
from lb.proxy.serving.server import SERVERS_PER_QUEUE


def held_back(proxy: Proxy) -> bool:
    return bool(proxy.call(lambda: proxy.listeners._view[proxy.listeners._paused_gauge]))


def test_clients_over_the_limit_wait_and_are_accepted_later(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listening, "BACKLOG_WAIT_S", 60.0)
    limited = replace(LISTENER, limits=ListenerLimits(connections=2))
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin], listener=limited) as proxy,
        ExitStack() as stack,
    ):
        inside = [stack.enter_context(proxy.connect()) for _ in range(2)]
        for sock in inside:
            sock.sendall(GET)
            read_response(sock)
        until(lambda: held_back(proxy), "the pause")
        waiting = [stack.enter_context(proxy.connect()) for _ in range(3)]
        for sock in waiting:
            sock.sendall(GET_CLOSE)
        for sock in inside:
            sock.sendall(GET)
            assert read_response(sock), "accepted clients are served"
        inside.pop().close()
        for sock in waiting:
            assert read_all(sock).startswith(b"HTTP/1.1 200 "), "one after the other"
        until(lambda: not held_back(proxy), "the listener accepts again")
        assert proxy.talk(GET_CLOSE).startswith(b"HTTP/1.1 200 ")


@pytest.mark.parametrize("asked", [False, True])
def test_idle_connections_are_evicted_for_new_clients(asked: bool) -> None:
    """Regression: one address holding idle connections locked everyone else out."""
    most = 40
    limited = replace(LISTENER, limits=ListenerLimits(connections=most))
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin], listener=limited) as proxy,
        ExitStack() as stack,
    ):

        def dial(source: str) -> socket.socket:
            place = ("127.0.0.1", proxy.port)
            return stack.enter_context(socket.create_connection(place, 60.0, (source, 0)))

        neighbour = dial("127.0.0.1")
        neighbour.sendall(GET)
        assert read_response(neighbour)
        flood = [dial("127.0.0.9") for _ in range(3 * most)]
        if asked:
            for sock in flood[: most - 1]:
                sock.sendall(GET)
        newcomer = dial("127.0.0.2")
        newcomer.sendall(GET)
        assert read_response(newcomer)[0].startswith(b"HTTP/1.1 200 ")
        neighbour.sendall(GET)
        assert read_response(neighbour)[0].startswith(b"HTTP/1.1 200 "), "it stays"


def test_several_clients_are_accepted_per_loop_iteration() -> None:
    """Otherwise a client that connects rapidly delays all others by one iteration each time."""
    count = 4 * SERVERS_PER_QUEUE

    async def turns_for_all() -> int:
        turns = 0
        for _ in range(count):  # The loop is blocked, so these wait in the accept queue.
            stack.enter_context(proxy.connect())
        while proxy.clients < count:
            await asyncio.sleep(0)
            turns += 1
        return turns

    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy, ExitStack() as stack:
        assert proxy.call(turns_for_all) < count / 2


def test_burst_is_accepted_up_to_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listening, "BACKLOG_WAIT_S", 60.0)
    most = 3 * SERVERS_PER_QUEUE + 1
    limited = replace(LISTENER, limits=ListenerLimits(connections=most))

    def come() -> None:
        for _ in range(2 * most):
            stack.enter_context(proxy.connect())

    with (
        Origin(response_script(response())) as origin,
        Proxy([origin], listener=limited) as proxy,
        ExitStack() as stack,
    ):
        proxy.call(come)
        until(lambda: held_back(proxy), "the pause")
        assert proxy.clients == most
        refused = proxy.reading.refresh().sum_by("lb_connections_refused_total", "reason")
        assert not any(refused.values()), "the others wait"


@contextmanager
def two_listeners(most: int) -> Iterator[tuple[Proxy, Origin, int]]:
    """Run a listener with two addresses; yield the proxy, the backend and the second port."""
    second = socket.create_server(("127.0.0.1", 0), backlog=512)
    port = second.getsockname()[1]
    limited = replace(LISTENER, limits=ListenerLimits(connections=most))
    with Origin(response_script(response())) as origin, Proxy([origin], listener=limited) as proxy:
        both = (*proxy.listener.addresses, f"127.0.0.1:{port}")
        proxy.install(replace(proxy._plans, listeners=(replace(proxy.listener, addresses=both),)))
        proxy.call(lambda: proxy.listeners.open(both[1], 0, second))
        yield proxy, origin, port


def test_new_socket_accepts_clients_under_a_low_limit() -> None:
    """An upgrade that adds workers passes sockets that are bound but not yet listening."""
    limited = replace(LISTENER, limits=ListenerLimits(connections=1))
    fresh = socket.socket()
    fresh.bind(("127.0.0.1", 0))
    port = fresh.getsockname()[1]
    with Origin(response_script(response())) as origin, Proxy([origin], listener=limited) as proxy:
        proxy.call(lambda: proxy.listeners.open(proxy.listener.addresses[0], 1, fresh))
        with socket.create_connection(("127.0.0.1", port), 60.0) as client:
            client.sendall(GET)
            assert read_response(client)[0].startswith(b"HTTP/1.1 200 ")


@pytest.mark.parametrize("most", [3, 3 * SERVERS_PER_QUEUE + 1, 5 * SERVERS_PER_QUEUE])
def test_a_limit_holds_for_all_addresses_of_a_listener(most: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: clients of the second address were refused instead of waiting."""
    monkeypatch.setattr(listening, "BACKLOG_WAIT_S", 60.0)

    def come() -> None:
        for _ in range(most):
            stack.enter_context(proxy.connect())
            stack.enter_context(socket.create_connection(("127.0.0.1", port)))

    with two_listeners(most) as (proxy, _, port), ExitStack() as stack:
        proxy.call(come)
        until(lambda: proxy.clients >= most, "as many as there may be")
        proxy.await_ticks(2)
        assert proxy.clients == most
        refused = proxy.reading.refresh().sum_by("lb_connections_refused_total", "reason")
        assert not any(refused.values()), "the others wait"


@pytest.mark.parametrize("door", [0, 1])
def test_connections_being_accepted_count_towards_the_limit(
    door: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: the loop's accepts ignored connections that the worker had accepted itself."""
    monkeypatch.setattr(listening, "BACKLOG_WAIT_S", 60.0)
    most = 5 * SERVERS_PER_QUEUE

    def come(count: int, port: int) -> None:
        for _ in range(count):
            stack.enter_context(socket.create_connection(("127.0.0.1", port)))

    def come_while_held_back() -> None:
        proxy.listeners._switch_to_throttled_accept()
        come(31, ports[door])
        proxy.listeners._process_throttled_queues(time.monotonic())
        come(most, ports[0])

    with two_listeners(most) as (proxy, _, second), ExitStack() as stack:
        ports = (proxy.port, second)
        come(7, second)
        until(lambda: proxy.clients == 7)
        proxy.call(come_while_held_back)
        until(lambda: proxy.clients >= most, "as many as there may be")
        proxy.await_ticks(2)
        assert proxy.clients == most
        refused = proxy.reading.refresh().sum_by("lb_connections_refused_total", "reason")
        assert not any(refused.values()), "the others wait"


def test_addresses_of_a_listener_take_turns_at_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listening, "BACKLOG_WAIT_S", 60.0)
    with two_listeners(1) as (proxy, origin, second), ExitStack() as stack:
        inside = stack.enter_context(proxy.connect())
        inside.sendall(GET)
        read_response(inside)
        waiting = []
        for port in (proxy.port,) * 4 + (second,) * 4:
            sock = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
            sock.sendall(GET_CLOSE.replace(b"Host: a", b"Host: %d" % port))
            waiting.append(sock)
        inside.close()
        for sock in waiting:
            assert read_all(sock).startswith(b"HTTP/1.1 200 ")
        hosts = [b"Host: %d\r\n" % second in request for request in origin.requests[1:]]
        assert hosts in ([True, False] * 4, [False, True] * 4), "by turns"


def test_worker_releases_its_socket_while_clients_keep_arriving() -> None:
    """An overloaded worker must still be able to stop and leave the socket to another."""
    most = 100

    def accept(address: str) -> Any:
        if len(others) < most:
            others.append(stack.enter_context(proxy.connect()))
        return before(address)

    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy, ExitStack() as stack:
        others = [stack.enter_context(proxy._sock.dup())]  # Stands for another worker.
        before, proxy.server.accept = proxy.server.accept, accept  # type: ignore[method-assign]
        leave = partial(proxy.listeners.close, proxy.listener.addresses[0], 0, permanent=False)

        def come_and_leave() -> Any:
            stack.enter_context(proxy.connect())
            return leave()

        proxy.call(come_and_leave)
        assert len(others) < most


def test_queued_clients_are_left_to_the_successor_worker() -> None:
    """This worker would refuse them as being over its limit."""
    limited = replace(LISTENER, limits=ListenerLimits(connections=1))
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin], listener=limited) as proxy,
        proxy._sock.dup() as others,
        proxy.connect() as inside,
        ExitStack() as stack,
    ):
        inside.sendall(GET)
        read_response(inside)
        waiting = {stack.enter_context(proxy.connect()).getsockname() for _ in range(3)}
        until(lambda: held_back(proxy), "the pause")
        address = proxy.listener.addresses[0]
        proxy.call(lambda: proxy.listeners.close(address, 0, permanent=False, has_successor=True))
        others.settimeout(60.0)
        found = [others.accept() for _ in waiting]
        for sock, _ in found:
            sock.close()
        assert {name for _, name in found} == waiting


def test_waiting_at_the_limit_uses_no_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listening, "BACKLOG_WAIT_S", 60.0)
    limited = replace(LISTENER, limits=ListenerLimits(connections=1))
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin], listener=limited) as proxy,
        proxy.connect() as inside,
        proxy.connect(),
    ):
        inside.sendall(GET)
        read_response(inside)
        until(lambda: held_back(proxy), "the pause")
        before = proxy.call(time.thread_time)
        proxy.await_ticks(4)
        assert proxy.call(time.thread_time) - before < 0.1, "seconds of a second"


def test_out_of_descriptors(caplog: pytest.LogCaptureFixture) -> None:
    """Fault 41: new clients wait, connected ones are served, and accepting resumes later."""
    caplog.set_level("INFO")
    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy, ExitStack() as stack:
        descriptors = proxy.server.fd_budget

        def look(limit: int) -> None:
            """Fake the descriptor limit, because the test's clients share this process."""
            descriptors.read_limit = lambda: limit
            descriptors._recount_at = 0.0
            descriptors._log_throttle.reset()

        inside = [stack.enter_context(proxy.connect()) for _ in range(4)]
        for sock in inside:
            sock.sendall(GET)
            read_response(sock)
        proxy.call(lambda: look(20))
        until(lambda: descriptors.capacity <= 0, "it notices")
        first = stack.enter_context(proxy.connect())  # This one pauses accepting.
        until(lambda: held_back(proxy), "the pause")
        waiting = [first, *(stack.enter_context(proxy.connect()) for _ in range(3))]
        for sock in waiting:
            sock.sendall(GET_CLOSE)
        for sock in inside:
            sock.sendall(GET)
            assert read_response(sock)[0].startswith(b"HTTP/1.1 200 ")
        assert any("out of file descriptors: " in line for line in caplog.messages)
        assert any("raise LimitNOFILE" in line for line in caplog.messages)
        proxy.call(lambda: look(100_000))
        for sock in waiting:
            assert read_all(sock).startswith(b"HTTP/1.1 200 ")
        assert any("accepting new clients again" in line for line in caplog.messages)


def test_system_wide_descriptor_exhaustion_pauses_accepting(caplog: pytest.LogCaptureFixture) -> None:
    """Without a pause, the event loop would close new clients, whatever the process limit."""
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin]) as proxy,
        proxy.connect() as inside,
        ExitStack() as stack,
    ):
        descriptors = proxy.server.fd_budget
        inside.sendall(GET)
        read_response(inside)
        assert not held_back(proxy)
        descriptors.probe_fd = lambda: errno.ENFILE
        until(lambda: held_back(proxy), "the pause, without a client that comes")
        assert any("the system-wide limit is reached" in line for line in caplog.messages)
        waiting = [stack.enter_context(proxy.connect()) for _ in range(3)]
        for sock in waiting:
            sock.sendall(GET_CLOSE)
        inside.sendall(GET)
        assert read_response(inside)[0].startswith(b"HTTP/1.1 200 ")
        assert proxy.clients == 1
        descriptors.probe_fd = lambda: 0
        for sock in waiting:
            assert read_all(sock).startswith(b"HTTP/1.1 200 ")
        until(lambda: not held_back(proxy), "the listener accepts again")


def test_recently_used_idle_connection_is_not_closed_to_free_a_descriptor() -> None:
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin]) as proxy,
        proxy.connect() as one,
        proxy.connect() as other,
    ):
        until(lambda: proxy.clients == 2)
        # The proxy's own thread sends both requests, so they arrive together and need two connections.
        proxy.call(lambda: [sock.send(GET) for sock in (one, other)])
        for sock in (one, other):
            read_response(sock)
        until(lambda: proxy.idle == 2)
        live = proxy.backends[0].pool
        proxy.call(live.close_unused_connections)
        assert proxy.idle == 2
        one.sendall(GET)
        read_response(one)
        until(lambda: proxy.idle == 2)
        proxy.call(live.close_unused_connections)
        assert proxy.idle == 1, "the one that was used"
        proxy.call(live.close_unused_connections)
        assert proxy.idle == 0


def test_descriptor_exhaustion_causes_503_without_blaming_the_backend() -> None:
    with Origin(response_script(response())) as origin, Proxy([origin], upstream=ONE_TRY) as proxy:
        with proxy.connect() as client:
            soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
            until(lambda: proxy.clients == 1)
            # A limit at the lowest free descriptor is unreliable: any close may free a lower one.
            resource.setrlimit(resource.RLIMIT_NOFILE, (STANDARD_STREAMS, hard))
            try:
                client.sendall(GET_CLOSE)
                reply = read_all(client)
            finally:
                resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        assert reply.startswith(b"HTTP/1.1 503 ")
        assert b"Retry-After" in reply
        assert not proxy.failure_runs()[0]


STANDARD_STREAMS = 3
"""Descriptors that every process holds. With this limit, no more can be opened."""
ONE_TRY = Upstream("app", retries=replace(Upstream("app").retries, attempts=1))


@pytest.mark.parametrize(
    ("number", "blamed"),
    [
        (errno.EMFILE, Failure.LIMITED),
        (errno.ENFILE, Failure.LIMITED),
        (errno.EADDRNOTAVAIL, Failure.LIMITED),  # Fault 42: no local port is left.
        (errno.ENOMEM, Failure.LIMITED),
        (errno.ECONNREFUSED, Failure.REFUSED),
        (errno.EHOSTUNREACH, Failure.REFUSED),
    ],
)
def test_connect_errors_are_classified_as_local_or_backend_failures(
    number: int, blamed: Failure, caplog: pytest.LogCaptureFixture
) -> None:
    with Proxy([]) as proxy:
        pool = Http1Pool("10.0.0.1:80", proxy.server.worker)
        error = OSError(number, os.strerror(number))
        assert {pool.classify_connect_error(error) for _ in range(3)} == {blamed}
    assert len(caplog.messages) == (1 if blamed is Failure.LIMITED else 0)
