"""Regression tests for races and edge cases. Each docstring describes the original symptom."""

import asyncio
import socket
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from harness.wire.proxy import (
    DEADLINE_S,
    GET,
    GET_CLOSE,
    LISTENER,
    Connection,
    Origin,
    Proxy,
    read_all,
    read_response,
    response,
    response_script,
    until,
)
from lb.errors import InternalError
from lb.model import Endpoint, ListenerLimits, ListenerTimeouts, Retries, Upstream
from lb.proxy.clients.http1 import ClientConnection

HALF_POST = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 100\r\n\r\nhalf"


def reset(connection: Connection, number: int) -> None:
    connection.reset()


def greet(connection: Connection, number: int) -> None:
    connection.send(b"220 hello\r\n")


def hang_up(connection: Connection, number: int) -> None:
    connection.close()


# --- Backends -------------------------------------------------------------------------------------


@pytest.mark.parametrize("script", [reset, greet, hang_up])
def test_backend_that_closes_or_sends_on_accept_causes_502(script: Callable[[Connection, int], None]) -> None:
    """Clients waited forever if a backend closed or sent data right after accepting."""
    with Origin(script) as origin, Proxy([origin]) as proxy:
        responses = [proxy.talk(GET_CLOSE) for _ in range(10)]
        assert [reply[:13] for reply in responses] == [b"HTTP/1.1 502 "] * 10
        until(lambda: proxy.running == 0, "all requests end")


def test_client_and_backend_disconnect_while_connecting() -> None:
    """All timeouts stopped firing once a dead connection had entered a pool."""
    gone = threading.Event()

    def script(connection: Connection, number: int) -> None:
        greet(connection, number)
        connection.close()
        gone.set()

    listener = replace(LISTENER, timeouts=ListenerTimeouts(idle=0.1))
    with Origin(script) as origin, Proxy([origin], listener=listener) as proxy:
        for _ in range(5):
            gone.clear()
            proxy.lose_client_while_connecting(HALF_POST, lambda: gone.wait(DEADLINE_S))
            until(lambda: proxy.call(lambda: not proxy.pools[0]._connecting), "its end")
            assert (proxy.idle, proxy.busy) == (0, 0)
        assert proxy.talk(b"") == b""


def test_unused_pooled_connection_that_dies_gets_a_free_retry() -> None:
    """A client got a 502 because a connection opened for another request had died."""
    upstream = Upstream("app", retries=Retries(attempts=1))

    def script(connection: Connection, number: int) -> None:
        if number == 1:
            connection.sock.recv(1)  # Close as soon as a request arrives.
        else:
            while connection.request() is not None:
                connection.send(response())

    with Origin(script) as origin, Proxy([origin], upstream=upstream) as proxy:
        proxy.lose_client_while_connecting(HALF_POST)
        until(lambda: proxy.idle == 1, "the abandoned connection becomes idle")
        assert proxy.talk(GET_CLOSE).startswith(b"HTTP/1.1 200")
    assert len(origin.connections) == 2


def test_idle_connection_dies_after_another_backend_refused() -> None:
    """Clients occasionally got a 502 although one of two backends was healthy."""
    gone = Endpoint("gone", "127.0.0.1:1")

    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(response())
        connection.request()

    with Origin(script) as origin, Proxy([gone, origin]) as proxy:
        responses = [proxy.talk(GET_CLOSE)[:13] for _ in range(20)]
    assert responses == [b"HTTP/1.1 200 "] * 20


def test_408_on_an_idle_connection_is_ignored() -> None:
    """A client got a 408 that the backend had sent before it saw the request."""
    close, closed = threading.Event(), threading.Event()
    farewell = response(b"", b"Connection: close", status=b"408 Request Timeout")

    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(response(b"good"))
        if number == 1:
            close.wait(DEADLINE_S)
            connection.send(farewell)
            closed.set()
        connection.request()

    with Origin(script) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(GET)
        read_response(sock)

        def both_come_in_one_turn() -> None:
            sock.sendall(GET)
            close.set()
            closed.wait(DEADLINE_S)

        proxy.call(both_come_in_one_turn)
        head, body = read_response(sock)
    assert body == b"good", head


def test_backend_replaced_during_the_retry_backoff() -> None:
    """A request was retried on a backend that had been removed, and failed."""

    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.reset()

    with (
        Origin(script) as old,
        Origin(response_script(response())) as new,
        Proxy([old], pause=0.5) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(GET_CLOSE)
        until(lambda: old.requests, "the first try")
        until(lambda: proxy.call(lambda: proxy.backends[0].active_requests) == 0, "its end")
        proxy.install(endpoints=[Endpoint(new.address, new.address)])
        assert read_all(sock).startswith(b"HTTP/1.1 200")
    assert len(old.requests) == 1


def test_internal_error_while_connecting_causes_502() -> None:
    """A client waited forever for a backend with an invalid address."""
    with Proxy([Endpoint("odd", "a" * 64 + ".example:80")]) as proxy:
        assert proxy.talk(GET_CLOSE).startswith(b"HTTP/1.1 502 ")
        assert proxy.errors
        assert all(isinstance(each["exception"], InternalError) for each in proxy.errors)
        proxy.errors.clear()


def test_chunked_http10_response_prevents_connection_reuse() -> None:
    """Ambiguous framing could give a client the rest of another client's response."""
    reply = b"HTTP/1.0 200 OK\r\nConnection: keep-alive\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n"
    with Origin(response_script(reply)) as origin, Proxy([origin]) as proxy:
        for _ in range(3):
            assert proxy.talk(GET_CLOSE).startswith(b"HTTP/1.1 200")
    assert len(origin.connections) == 3


def test_truncated_response_to_an_http10_client_ends_with_a_reset() -> None:
    """An HTTP/1.0 client saw a clean close and treated a partial download as complete."""
    seen = threading.Event()

    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n")
        seen.wait(DEADLINE_S)
        connection.reset()

    with Origin(script) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(b"GET / HTTP/1.0\r\n\r\n")
        got = b""
        while not got.endswith(b"hello"):
            piece = sock.recv(1000)
            assert piece, got
            got += piece
        seen.set()
        with pytest.raises(ConnectionResetError):
            sock.recv(1000)


# --- Clients --------------------------------------------------------------------------------------


def test_thousands_of_empty_lines() -> None:
    """A megabyte of empty lines from one client blocked a worker for seconds."""
    listener = replace(LISTENER, timeouts=ListenerTimeouts(header=60.0))
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin], listener=listener) as proxy,
        proxy.connect() as sock,
    ):
        before = proxy.call(time.thread_time)
        sock.sendall(b"\r\n" * 500_000 + GET)
        assert read_response(sock)[0].startswith(b"HTTP/1.1 400 ")
        assert proxy.call(time.thread_time) - before < 0.5, "seconds of work"


def test_refused_connections_do_not_count_towards_the_limit() -> None:
    """A listener stayed at its limit while refused connections lingered."""
    listener = replace(LISTENER, limits=ListenerLimits(connections=1))
    with Origin(response_script(response())) as origin, Proxy([origin], listener=listener) as proxy:
        with proxy.connect() as served:
            served.sendall(GET)
            read_response(served)
            refused = [proxy.connect() for _ in range(3)]
            for sock in refused:
                assert sock.recv(1000).startswith(b"HTTP/1.1 503 ")
        until(lambda: proxy.clients == 3, "only who was refused left")
        reply = proxy.talk(GET_CLOSE)
        for sock in refused:
            sock.close()
    assert reply.startswith(b"HTTP/1.1 200")


@pytest.mark.parametrize("requests", [1, 2])
def test_an_idle_connection_frees_its_last_request_and_stays_open(requests: int) -> None:
    """Each idle client kept four copies of its last headers until it left."""
    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        for _ in range(requests):
            sock.sendall(GET)
            read_response(sock)
        [client] = proxy.http_clients
        assert isinstance(client, ClientConnection)

        until(
            lambda: client._head is None and client.deadline == client.idle_until, "the headers to be freed"
        )

        sock.sendall(GET)
        assert read_response(sock)[1] == b"ok"


def test_large_headers_are_not_retained_for_idle_connections() -> None:
    """Each idle client used several times the size of its last headers in memory."""
    big = b"X-Big: " + b"y" * 30_000
    head = GET[:-2] + big + b"\r\n\r\n"
    with (
        Origin(response_script(response(b"ok", big))) as origin,
        Proxy([origin]) as proxy,
        proxy.connect() as sock,
    ):
        for _ in range(2):
            sock.sendall(head)
            read_response(sock)

        def remembered() -> int:
            [client] = proxy.http_clients
            assert isinstance(client, ClientConnection)
            [backend] = proxy.pools[0]._idle
            header_blocks = [each for each in (client._head, backend._head) if each is not None]
            return sum(
                sys.getsizeof(part)
                for each in header_blocks
                for part in (each.raw, each.fields.block, each.fields.forwarded)
            )

        assert proxy.call(remembered) < 20_480


# --- Shutdown and reload --------------------------------------------------------------------------


def test_in_flight_request_gets_connection_close_while_draining() -> None:
    """Clients sent their next request on a connection that a stopping worker then closed."""
    go = threading.Event()

    with Origin(response_script(response(), go)) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(GET)
        until(lambda: origin.requests, "the request at its backend")
        proxy.call(lambda: proxy.listeners.close(proxy.listener.addresses[0], 0))
        go.set()
        head, _ = read_response(sock)
    assert b"\r\nConnection: close" in head


def test_clients_of_a_removed_address_get_connection_close() -> None:
    """Connections to an address that a reload had removed were never drained."""
    moved = replace(LISTENER, addresses=("127.0.0.1:1",))
    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(GET)
        read_response(sock)
        proxy.install(replace(proxy._plans, listeners=(moved,)))
        proxy.call(lambda: proxy.listeners.close(proxy.listener.addresses[0], 0))
        sock.sendall(GET)
        head, _ = read_response(sock)
    assert b"\r\nConnection: close" in head


def test_shutdown_between_accept_and_connection_made() -> None:
    """Stopping a busy worker raised an exception and left a client unserved."""
    with socket.create_server(("127.0.0.1", 0)) as peer, Proxy([]) as proxy:

        async def drain_before_it_stands() -> None:
            # uvloop creates the protocol one iteration before it connects it.
            client = proxy.server.accept(proxy.listener.addresses[0])
            await proxy.listeners.drain(0.0)
            loop: Any = asyncio.get_running_loop()  # The client does not subclass Protocol.
            await loop.create_connection(lambda: client, *peer.getsockname())

        proxy.call(drain_before_it_stands)
        accepted, _ = peer.accept()
        with accepted:
            accepted.settimeout(DEADLINE_S)
            assert read_all(accepted) == b""
        until(lambda: proxy.clients == 0, "the client forgotten")
