"""Concurrent requests share one attempt to connect to a backend that has been refusing connections."""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from harness.wire.proxy import DEADLINE_S, GET_CLOSE, Proxy, read_all, response, until
from lb.model import Endpoint, Retries, Upstream, UpstreamTimeouts

CLIENTS = 8


class Outage:
    """A proxy whose only backend has just refused a connection, and clients that are connected to it."""

    def __init__(self, stack: ExitStack, connect_timeout_s: float) -> None:
        self.backend = stack.enter_context(socket.socket())
        self.backend.bind(("127.0.0.1", 0))
        self.backend.settimeout(DEADLINE_S)
        address = f"127.0.0.1:{self.backend.getsockname()[1]}"
        timeouts = UpstreamTimeouts(connect=connect_timeout_s)
        upstream = Upstream("app", retries=Retries(attempts=1), timeouts=timeouts)
        self.proxy = stack.enter_context(Proxy([Endpoint(address, address)], upstream=upstream))
        self.refusal = self.proxy.talk(GET_CLOSE)
        until(lambda: self.proxy.clients == 0, "the first client has gone")
        self.clients = [stack.enter_context(self.proxy.connect()) for _ in range(CLIENTS)]
        until(lambda: self.proxy.clients == CLIENTS, "all clients are connected")
        self.connects = 0

    def send_requests_together(self) -> None:
        """Send from the proxy's own thread, so that its next iteration reads all requests."""

        def count_connect(loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> Any:
            self.connects += 1
            return asyncio.Task(coroutine, loop=loop, **options)

        def send() -> None:
            asyncio.get_running_loop().set_task_factory(count_connect)
            for client in self.clients:
                client.sendall(GET_CLOSE)

        self.proxy.call(send)


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as made:
        yield made


def without_date(raw_bytes: bytes) -> list[bytes]:
    return [line for line in raw_bytes.split(b"\r\n") if not line.startswith(b"Date:")]


def test_shared_refusal_gives_the_same_response_as_an_own_one(stack: ExitStack) -> None:
    outage = Outage(stack, DEADLINE_S)
    outage.send_requests_together()

    for client in outage.clients:
        assert without_date(read_all(client)) == without_date(outage.refusal)
    assert outage.refusal.startswith(b"HTTP/1.1 502")
    assert outage.connects < CLIENTS / 2  # On a busy machine, the first attempt can become too old.
    assert outage.proxy.failure_runs()[0] == CLIENTS + 1


def test_no_request_fails_once_the_backend_is_back(stack: ExitStack) -> None:
    outage = Outage(stack, DEADLINE_S)
    outage.backend.listen(CLIENTS)
    outage.send_requests_together()

    # Accept all before responding, because no request may wait for another one's response.
    for connection in [stack.enter_context(outage.backend.accept()[0]) for _ in range(CLIENTS)]:
        assert connection.recv(4096).startswith(b"GET ")
        connection.sendall(response())
    assert {read_all(client)[:12] for client in outage.clients} == {b"HTTP/1.1 200"}


def test_every_request_times_out_if_the_backend_becomes_silent(stack: ExitStack) -> None:
    outage = Outage(stack, 0.5)
    outage.backend.listen(0)
    stack.enter_context(socket.create_connection(outage.backend.getsockname()))  # This fills the backlog.
    outage.send_requests_together()

    assert {read_all(client)[:12] for client in outage.clients} == {b"HTTP/1.1 504"}
    until(lambda: not outage.proxy.call(lambda: outage.proxy.pools[0]._connecting), "no attempt is left")
