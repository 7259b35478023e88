"""A draining worker loses no requests and closes client connections gradually."""

import socket
import threading
from contextlib import ExitStack
from itertools import pairwise
from time import monotonic

import pytest

from harness.wire.proxy import (
    GET,
    Connection,
    Origin,
    Proxy,
    read_all,
    read_response,
    response,
    response_script,
    until,
)
from http2.harness import connect
from lb.proxy.listeners.drain import CLOSE_END, CLOSE_START, ConnectionDrainer, max_remaining_connections
from lb.proxy.listeners.transfers import MEASURE_MIN_S, PAUSE_MAX_S, RATE_MIN, TransferMonitor
from lb.proxy.tcp.client import TcpConnection

POST = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nhi"


def ask(sock: socket.socket, raw_bytes: bytes = GET) -> bytes:
    """Send a request and return the response headers."""
    sock.sendall(raw_bytes)
    head, body = read_response(sock)
    assert body == b"ok"
    return head


def test_connections_stay_for_half_the_drain_then_close_evenly() -> None:
    steps = [max_remaining_connections(20_000, at / 1000) for at in range(1001)]
    assert steps[: int(CLOSE_START * 1000) + 1] == [20_000] * (int(CLOSE_START * 1000) + 1)
    assert steps[int(CLOSE_END * 1000) :] == [0] * (1001 - int(CLOSE_END * 1000))
    most = max(before - after for before, after in pairwise(steps))
    assert most <= 20_000 / ((CLOSE_END - CLOSE_START) * 1000) + 2
    assert max_remaining_connections(1, 0.6) == 0


def test_active_clients_get_connection_close_and_idle_ones_close_gradually() -> None:
    """Uses a fake clock, because a stalled machine would close all connections together."""
    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy, ExitStack() as stack:
        socks = [stack.enter_context(proxy.connect()) for _ in range(12)]
        assert not any(b"Connection: close" in ask(sock) for sock in socks)
        parting = ConnectionDrainer(0.0, 1.0, 1.0)

        def stay(share: float) -> int:
            """Return how many connections remain after that fraction of the drain time."""
            proxy.call(lambda: parting.close_due_connections(tuple(proxy.server.clients), share))
            for _ in range(3):
                proxy.call(lambda: None)  # Run loop iterations so that closed transports finish.
            return proxy.clients

        assert stay(CLOSE_START) == 12
        assert b"Connection: close" in ask(socks[0], POST)
        for share in (CLOSE_START, 0.6, 0.7, 0.8, CLOSE_END):
            assert stay(share) == min(11, max_remaining_connections(12, share))
        assert all(read_all(sock) == b"" for sock in socks)


def test_the_longest_idle_connection_is_closed_first() -> None:
    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy, ExitStack() as stack:
        unused, active = (stack.enter_context(proxy.connect()) for _ in range(2))
        until(lambda: proxy.clients == 2, "both connections")
        ask(active)
        drainer = ConnectionDrainer(0.0, 1.0, 1.0)

        proxy.call(lambda: drainer.close_due_connections(tuple(proxy.server.clients), 0.6))

        assert b"Connection: close" in ask(active)
        assert read_all(unused) == b""


def test_idle_client_stays_for_half_the_drain_if_there_is_a_successor() -> None:
    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        ask(sock)
        began = monotonic()
        proxy.call(lambda: proxy.listeners.drain(2.0, has_successor=True))
        assert monotonic() - began > 2.0 * CLOSE_START
        assert read_all(sock) == b""


def test_received_request_is_served_before_closing() -> None:
    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        ask(sock)

        def meet() -> None:
            """Start closing in the loop iteration in which a request arrives."""
            (client,) = proxy.server.clients
            client.drain()
            sock.sendall(POST)
            client.close_when_idle()

        proxy.call(meet)
        head, body = read_response(sock)
        assert body == b"ok"
        assert b"Connection: close" in head


def test_connection_promised_keep_alive_serves_another_request() -> None:
    """If response headers were sent before the drain began, the client's next POST was lost."""
    go = threading.Event()

    def half(connection: Connection, number: int) -> None:
        assert connection.request()
        connection.send(response(b"ok")[:-1])
        go.wait(30)
        connection.send(b"k")
        response_script(response())(connection, number)

    with Origin(half) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(GET)
        until(lambda: sock.recv(1000, socket.MSG_PEEK).endswith(b"o"), "its first half")
        proxy.call(lambda: [each.drain() for each in proxy.server.clients])
        go.set()
        head, _ = read_response(sock)
        assert b"Connection: close" not in head
        assert b"Connection: close" in ask(sock, POST)


def test_http2_sends_goaway_with_the_next_response() -> None:
    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy, connect(proxy) as client:
        client.ask()
        proxy.call(lambda: [each.drain() for each in proxy.server.clients])
        proxy.await_ticks(3)
        stream = client.send()
        assert client.wait(stream).body == b"ok"
        assert client.wait_for_end() == [0, 0]


def test_request_just_before_a_stop_is_served_with_connection_close() -> None:
    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy, proxy.connect() as old:
        ask(old)
        proxy.call(lambda: proxy.listeners.start_closing_clients(30.0))
        assert b"Connection: close" in ask(old)
        with proxy.connect() as new:
            assert b"Connection: close" in ask(new)


def test_event_streams_close_before_the_drain_ends() -> None:
    events = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n"
    with Origin(response_script(events)) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(GET)
        assert sock.recv(4096).startswith(b"HTTP/1.1 200")
        drainer = ConnectionDrainer(0.0, 1.0, 1.0)

        proxy.call(lambda: drainer.close_due_connections(tuple(proxy.server.clients), CLOSE_END))

        assert proxy.running == 0


@pytest.mark.parametrize(
    ("burst", "rate", "aborted_at"),
    [
        (0, RATE_MIN, None),
        (0, RATE_MIN // 2, 59),
        (0, 0, 30),
        (200 * RATE_MIN, 0, 1 + PAUSE_MAX_S),
    ],
)
def test_upload_outlasts_the_drain_while_it_keeps_the_minimum_rate(
    burst: int, rate: int, aborted_at: float | None
) -> None:
    def swallow(connection: Connection, _: int) -> None:
        read_all(connection.sock)

    with Origin(swallow) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 9999999\r\n\r\n")
        until(lambda: proxy.running == 1, "the request")
        (client,) = proxy.server.clients
        monitor = TransferMonitor(0.0, 30.0)

        def is_due(second: int) -> bool:
            client.exchanges[0].bytes_in = burst + rate * second if second else 0
            return bool(monitor.find_due([client], float(second)))

        found = proxy.call(lambda: next(filter(is_due, range(600)), None))

    assert found == (aborted_at and pytest.approx(aborted_at, abs=1))


@pytest.mark.parametrize(("sent", "due_at"), [(b"", 1.0), (response(b"ok")[:-1], MEASURE_MIN_S)])
def test_short_drain_waits_to_measure_a_download_but_not_for_a_backend(sent: bytes, due_at: float) -> None:
    with Origin(response_script(sent)) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(GET)
        until(lambda: proxy.running == 1, "the request")
        if sent:
            assert sock.recv(4096)
        clients, monitor = tuple(proxy.server.clients), TransferMonitor(0.0, 1.0)

        assert not proxy.call(lambda: monitor.find_due(clients, due_at - 0.5))
        assert proxy.call(lambda: monitor.find_due(clients, due_at + 0.5))


def test_download_may_pause_after_a_burst_that_preceded_the_drain() -> None:
    sent = response(bytes(100 * RATE_MIN))[:-1]
    with Origin(response_script(sent)) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(GET)
        until(lambda: proxy.running == 1, "the request")
        (client,), monitor = proxy.server.clients, TransferMonitor(0.0, 1.0)
        received = 0
        while received < 100 * RATE_MIN - 1:
            received += len(sock.recv(len(sent)))
        assert not isinstance(client, TcpConnection)
        until(lambda: proxy.call(client.progress_bytes) > PAUSE_MAX_S * RATE_MIN, "the acknowledgements")

        found = proxy.call(
            lambda: [monitor.find_due([client], at) for at in (0.0, PAUSE_MAX_S - 1, PAUSE_MAX_S)]
        )

    assert found == [[], [], [client]]
