"""Slow clients and backends delay only themselves."""

import asyncio
import json
import select
import socket
import threading
from dataclasses import replace
from pathlib import Path
from time import monotonic

import pytest

from harness.wire.plugin import install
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
from lb.model import Listener, ListenerLimits, ListenerTimeouts, Route, Upstream, UpstreamTimeouts
from lb.proxy.clients import client, http1
from lb.proxy.sockets import deadlines
from lb.proxy.sockets.deadlines import NEVER, DeadlineTimer
from lb.proxy.sockets.raw_socket import read_remaining

POST_HEAD = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\n\r\n"
WAITS = """
async def on_response(self, req, res):
    await asyncio.sleep(0)
    class Tenfold:  # So that the first bytes are more than the client takes.
        def chunk(self, data):
            return bytes(data) * 10
        def end(self):
            return b""
    res.transform_body(Tenfold())
"""


@pytest.fixture
def _quick_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Check deadlines often, so that the tests can use short timeouts."""
    monkeypatch.setattr(deadlines, "TICK_S", 0.02)


pytestmark = pytest.mark.usefixtures("_quick_clock")


def listener(header: float = 60.0, stall: float = 60.0, idle: float = 60.0) -> Listener:
    return replace(LISTENER, timeouts=ListenerTimeouts(header=header, stall=stall, idle=idle))


def readable(sock: socket.socket, seconds: float) -> bool:
    """Return whether data arrives within `seconds`."""
    poll = select.poll()
    poll.register(sock, select.POLLIN)
    return bool(poll.poll(seconds * 1000))


# --- Clients that read slowly ---------------------------------------------------------------------


def test_connection_paused_for_a_slow_client_serves_the_next() -> None:
    """Regression: a slow reader caused a 504 for the next user of its backend connection."""
    upstream = Upstream("app", timeouts=UpstreamTimeouts(response_header=0.5))
    big = response(b"x" * 200_000)  # Usually one read, but more than the client accepts.
    with Origin(response_script(big)) as origin, Proxy([origin], upstream=upstream, narrow=True) as proxy:
        for _ in range(3):
            with proxy.connect_slowly() as sock:
                sock.sendall(GET)
                while proxy.idle == 0:
                    until(lambda: proxy.is_write_blocked or proxy.idle, "more than it takes")
                    if proxy.idle == 0:  # It came in two reads.
                        sock.recv(65_536)
                reply = proxy.talk(GET_CLOSE)
                assert reply.startswith(b"HTTP/1.1 200"), reply[:60]
    assert len(origin.connections) == 1


def test_backpressure_holds_after_an_async_response_hook() -> None:
    """Regression: reading resumed after the hook, buffering 60 MB for a stalled client."""
    with (
        Origin(response_script(response(b"x" * 4_000_000))) as origin,
        Proxy([origin], narrow=True) as proxy,
        proxy.connect_slowly() as sock,
    ):
        install(proxy, {"one": WAITS})
        sock.sendall(GET)
        until(lambda: proxy.is_write_blocked, "more than it takes")
        proxy.await_ticks(10)
        assert proxy.busy == 1, "what it has not read is with the backend"


def test_connection_is_reusable_after_an_async_response_hook() -> None:
    """Regression: the response was complete, and the connection was paused as it was reused."""
    upstream = Upstream("app", timeouts=UpstreamTimeouts(response_header=0.5))
    with (
        Origin(response_script(response(b"x" * 20_000))) as origin,
        Proxy([origin], upstream=upstream, narrow=True) as proxy,
        proxy.connect_slowly() as sock,
    ):
        install(proxy, {"one": WAITS})
        sock.sendall(GET)
        until(lambda: proxy.is_write_blocked, "more than it takes")
        assert proxy.talk(GET_CLOSE).startswith(b"HTTP/1.1 200 ")
        assert len(origin.connections) == 1


@pytest.mark.parametrize("size", [60_000, 1_000_000])  # Blocks between or within responses.
def test_pipelining_client_that_never_reads_times_out(size: int) -> None:
    """Regression: such clients held a connection and a backend slot forever."""
    upstream = Upstream("app", timeouts=UpstreamTimeouts(response_header=0.2, stall=0.2))
    impatient = listener(header=0.2, stall=0.2, idle=0.2)
    with (
        Origin(response_script(response(b"x" * size))) as origin,
        Proxy([origin], upstream=upstream, listener=impatient, narrow=True) as proxy,
        proxy.connect_slowly() as sock,
    ):
        sock.sendall(GET * 20)
        until(lambda: proxy.is_write_blocked, "more than it takes")
        until(lambda: proxy.clients == 0, "the client given up")
        assert proxy.running == 0


def test_client_that_never_reads_times_out_after_its_upload_ends() -> None:
    def script(connection: Connection, number: int) -> None:
        connection._until(b"\r\n\r\n")
        connection.send(response(b"x" * 3_000_000))

    with (
        Origin(script) as origin,
        Proxy([origin], listener=listener(stall=0.5), narrow=True) as proxy,
        proxy.connect_slowly() as sock,
    ):
        sock.sendall(POST_HEAD + b"bod")
        until(lambda: proxy.is_write_blocked, "more than it takes")
        sock.sendall(b"y")
        until(lambda: proxy.clients == 0, "the client given up")


def test_pipelined_requests_wait_until_responses_are_read() -> None:
    """Regression: a worker buffered every response for a client that read slowly."""
    size, count = 100_000, 20
    with (
        Origin(response_script(response(b"x" * size))) as origin,
        Proxy([origin], narrow=True) as proxy,
        proxy.connect_slowly() as sock,
        proxy.connect() as other,
    ):
        sock.sendall(GET * count)
        until(lambda: proxy.is_write_blocked and proxy.running == 0, "as many answers as fit")
        before = len(origin.requests)
        for _ in range(20):
            other.sendall(GET)
            read_response(other)
        assert len(origin.requests) - before == 20, "none is sent for a client that does not read"
        buffer = bytearray()
        assert all(len(read_response(sock, buffer)[1]) == size for _ in range(count))


def test_last_response_is_delivered_however_slowly_it_is_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: a download was truncated if the client had sent data after its request."""
    monkeypatch.setattr(http1, "LINGER_S", 0.05)
    size = 200_000
    with (
        Origin(response_script(response(b"x" * size))) as origin,
        Proxy([origin], narrow=True) as proxy,
        proxy.connect_slowly() as sock,
    ):
        sock.sendall(GET_CLOSE + b"GET /more HTTP/1.1\r\n\r\n")
        until(lambda: proxy.is_write_blocked, "more than it takes")
        got = 0
        while proxy.running:
            got += len(sock.recv(4096))
        proxy.await_ticks(10)  # Much longer than the lingering close.
        got += len(read_all(sock))
    assert got > size, "head and body"


def test_steady_reader_does_not_time_out_behind_a_full_kernel_buffer() -> None:
    """Regression: 20 kB/s readers timed out while megabytes in the kernel blocked all writes."""
    with (
        Origin(response_script(response(bytes(20_000_000)))) as origin,
        Proxy([origin], listener=listener(stall=0.3)) as proxy,
        proxy.connect_slowly() as sock,
    ):
        sock.sendall(GET)
        until(lambda: proxy.is_write_blocked, "more than the kernel takes")
        for _ in range(75):
            assert sock.recv(4096)
            proxy.await_ticks(1)
        assert proxy.running == 1


def test_backend_that_reads_an_upload_steadily_does_not_time_out() -> None:
    size, resume = 20_000_000, threading.Event()

    def script(connection: Connection, number: int) -> None:
        while not resume.is_set():
            assert connection.sock.recv(4096)
            proxy.await_ticks(1)

    upstream = Upstream("app", timeouts=UpstreamTimeouts(response_header=0.3))
    with Origin(script) as origin, Proxy([origin], upstream=upstream) as proxy:
        origin._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        with proxy.connect() as sock:
            sock.settimeout(0.1)
            sock.sendall(b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % size)
            with pytest.raises(TimeoutError):
                sock.sendall(bytes(size))
            proxy.await_ticks(75)
            assert proxy.running == 1
        resume.set()
        proxy.await_ticks(1)  # The script needs one more tick to finish.


def test_response_timeout_starts_once_the_backend_has_the_upload() -> None:
    """This also holds for a body that arrived with its headers and was written in one call."""

    def script(connection: Connection, number: int) -> None:
        left = len(upload)
        while left > 0:
            left -= len(connection.sock.recv(4096))
            proxy.await_ticks(1)
        connection.send(response())

    upload = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 150000\r\n\r\n" + bytes(150_000)
    upstream = Upstream("app", timeouts=UpstreamTimeouts(response_header=0.3))
    with Origin(script) as origin, Proxy([origin], upstream=upstream) as proxy:
        origin._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        proxy._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1024 * 1024)
        with proxy.connect() as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1024 * 1024)
            proxy.call(lambda: sock.sendall(upload))  # Blocks the loop, so it is one read.
            assert read_response(sock)[0].startswith(b"HTTP/1.1 200 ")


# --- Clients that write slowly --------------------------------------------------------------------


def test_stall_timeout_starts_at_the_end_of_the_headers() -> None:
    """Regression: an upload timed out at its first byte because its headers had been slow."""
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin], listener=listener(stall=0.3)) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(POST_HEAD[:-2])
        assert proxy.talk(POST_HEAD).startswith(b"HTTP/1.1 408 ")  # Waits one stall timeout.
        sock.sendall(b"\r\n")
        proxy.await_ticks(2)
        sock.sendall(b"body")
        assert read_response(sock)[0].startswith(b"HTTP/1.1 200")


def test_waiting_for_100_continue_is_not_a_stall(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: a client got a 408 while waiting for a slow backend's 100 Continue."""
    monkeypatch.setattr(client, "BODY_PAUSE_S", DEADLINE_S)
    go = threading.Event()

    def script(connection: Connection, number: int) -> None:
        if b"Expect" in (connection._until(b"\r\n\r\n") or b""):
            go.wait(DEADLINE_S)
            connection.send(response(b"no", status=b"401 Unauthorized"))
        else:
            connection.sock.recv(1000)

    with (
        Origin(script) as origin,
        Proxy([origin], listener=listener(stall=0.2)) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(POST_HEAD[:-2] + b"Expect: 100-continue\r\n\r\n")
        assert proxy.talk(POST_HEAD).startswith(b"HTTP/1.1 408 ")  # Waits one stall timeout.
        proxy.await_ticks(3)
        go.set()
        assert read_response(sock)[0].startswith(b"HTTP/1.1 401")


def test_slow_upload_is_not_the_backends_fault() -> None:
    """Regression: an upload longer than timeouts.response_header caused a 504."""

    def script(connection: Connection, number: int) -> None:
        request = connection.request() or b""
        if request.startswith(b"POST"):
            connection.send(response())
        else:
            connection.request()

    upstream = Upstream("app", timeouts=UpstreamTimeouts(response_header=0.2))
    with Origin(script) as origin, Proxy([origin], upstream=upstream) as proxy, proxy.connect() as sock:
        sock.sendall(POST_HEAD + b"bo")
        until(lambda: origin.connections, "the upload at its backend")
        assert proxy.talk(GET_CLOSE).startswith(b"HTTP/1.1 504 ")  # Waits one response timeout.
        proxy.await_ticks(3)
        sock.sendall(b"dy")
        assert read_response(sock)[0].startswith(b"HTTP/1.1 200")


def test_body_slower_than_body_rate_gets_408(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Regression: an occasional byte held a connection and a backend slot forever."""
    monkeypatch.setattr(client, "RATE_GRACE_S", 0.3)
    slow = replace(listener(), limits=ListenerLimits(body_rate_min=1000))
    log = tmp_path / "access.log"
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin], listener=slow, log=str(log)) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 100000\r\n\r\n")
        sent = 0
        while not readable(sock, 0.02):
            sock.sendall(b"x")
            sent += 1
        reply = read_all(sock)
        assert reply.startswith(b"HTTP/1.1 408 ")
        assert b"more slowly than listener.web.limits.body_rate_min" in reply
        assert sent > 3, "as long as the grace lasted"
        met = proxy.reading.refresh().sum_by("lb_limit_rejections_total", "limit")
        assert met == {("body_rate_min",): 1}
    [line] = map(json.loads, log.read_text().splitlines())
    assert (line["status"], line["outcome"]) == (408, "client_slow")


@pytest.mark.parametrize("chunked", [False, True])
def test_body_faster_than_body_rate_may_take_long(monkeypatch: pytest.MonkeyPatch, chunked: bool) -> None:
    monkeypatch.setattr(client, "RATE_GRACE_S", 0.3)
    slow = replace(listener(), limits=ListenerLimits(body_rate_min=100))
    piece = b"64\r\n" + b"x" * 100 + b"\r\n" if chunked else b"x" * 100
    framing = b"Transfer-Encoding: chunked" if chunked else b"Content-Length: 2000"
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin], listener=slow) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(b"POST / HTTP/1.1\r\nHost: a\r\n" + framing + b"\r\n\r\n")
        for _ in range(20):  # Three times the grace period, above the minimum rate.
            assert not readable(sock, 0.05)
            sock.sendall(piece)
        sock.sendall(b"0\r\n\r\n" if chunked else b"")
        assert read_response(sock)[0].startswith(b"HTTP/1.1 200 ")


def test_waiting_for_the_backend_is_not_a_slow_body(monkeypatch: pytest.MonkeyPatch) -> None:
    """The body_rate_min clock stops while reading is paused or 100 Continue is pending."""
    monkeypatch.setattr(client, "RATE_GRACE_S", 0.2)
    monkeypatch.setattr(client, "BODY_PAUSE_S", DEADLINE_S)
    slow = replace(listener(), limits=ListenerLimits(body_rate_min=1000))
    go = threading.Event()

    def script(connection: Connection, number: int) -> None:
        connection._until(b"\r\n\r\n")
        go.wait(DEADLINE_S)
        connection.send(b"HTTP/1.1 100 Continue\r\n\r\n")
        connection.sock.recv(100)
        connection.send(response())

    with Origin(script) as origin, Proxy([origin], listener=slow) as proxy, proxy.connect() as sock:
        sock.sendall(POST_HEAD[:-2] + b"Expect: 100-continue\r\n\r\n")
        until(lambda: origin.connections, "the request at its backend")
        proxy.await_ticks(20)  # Twice the grace period.
        go.set()
        assert sock.recv(100).startswith(b"HTTP/1.1 100 ")
        sock.sendall(b"body")
        assert read_response(sock)[0].startswith(b"HTTP/1.1 200 ")


def test_lingering_close_works_if_two_timeouts_expire_together(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: a client that resumed a stalled upload got EPIPE instead of its response."""
    monkeypatch.setattr(deadlines, "TICK_S", 0.25)  # Both expire in one tick.
    routes = [Route("up", path="/", upstream="app", timeout=0.3)]
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin], listener=listener(stall=0.3), routes=routes) as proxy,
    ):
        socks = [proxy.connect() for _ in range(12)]
        for sock in socks:
            sock.sendall(POST_HEAD + b"bo")
        until(lambda: len(origin.connections) == 12, "every upload at its backend")
        until(lambda: proxy.running == 0, "every answer")
        proxy.await_ticks(1)
        for data in (b"d", b"y"):  # The first would get a RST if the proxy had stopped reading.
            for sock in socks:
                sock.sendall(data)
        for sock in socks:
            with sock:
                assert read_all(sock)[9:12] in {b"408", b"504"}


def test_deadline_extended_during_the_same_tick_does_not_fire() -> None:
    """Regression: a deadline fired although another callback had just extended it."""
    ended: list[Waiting] = []

    class Waiting:
        deadline = 0.0
        other: Waiting

        def on_deadline(self, now: float) -> None:
            ended.append(self)
            self.other.deadline = now + 60

    one, two = Waiting(), Waiting()
    one.other, two.other = two, one
    with Proxy([]) as proxy:
        clock: DeadlineTimer = proxy.server.worker.deadlines

        def watch_both() -> None:
            clock.watch(one)
            clock.watch(two)

        proxy.call(watch_both)
        until(lambda: ended, "a deadline")
        proxy.await_ticks(1)
        proxy.call(lambda: list(map(clock.unwatch, (one, two))))
    assert {id(each) for each in ended} in ({id(one)}, {id(two)})


def test_failing_deadline_callback_does_not_block_the_others() -> None:
    """Regression: deadlines after the failing one never fired."""
    ended: list[int] = []

    class Waiting:
        deadline = 0.0

        def __init__(self, number: int) -> None:
            self.number = number

        def on_deadline(self, now: float) -> None:
            if self.number == 5:
                raise ValueError("internal error")
            self.deadline = NEVER
            ended.append(self.number)

    with Proxy([]) as proxy:
        clock: DeadlineTimer = proxy.server.worker.deadlines
        all_of_them = [Waiting(number) for number in range(10)]
        proxy.call(lambda: list(map(clock.watch, all_of_them)))
        until(lambda: len(ended) == 9, "all others")
        proxy.call(lambda: list(map(clock.unwatch, all_of_them)))
        assert isinstance(proxy.errors[0]["exception"], ValueError)
        proxy.errors.clear()


def test_unread_returns_nothing_for_a_closed_socket() -> None:
    """The request must still end if the descriptor is closed."""
    transport = asyncio.Transport({"socket": socket.socket()})
    transport.get_extra_info("socket").close()
    assert read_remaining(transport) == []


def apart(sock: socket.socket, data: bytes) -> None:
    """Send headers and body separately, so that Nagle's algorithm waits for an ACK in between."""
    head, end, body = data.partition(b"\r\n\r\n")
    sock.sendall(head + end)
    if body:
        sock.sendall(body)


@pytest.mark.parametrize("who", ["client", "backend"])
def test_headers_are_acknowledged_without_a_delayed_ack(who: str) -> None:
    """
    By default the kernel delays ACKs by 40 ms, except early in a connection.

    One fast round trip is enough to pass, because the machine may be busy.
    """

    def answer(connection: Connection, _: int) -> None:
        while connection.request() is not None:
            if who == "backend":
                apart(connection.sock, response(b"ok"))
            else:
                connection.send(response(b"ok"))

    times = []
    with Origin(answer) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        for _ in range(40):
            sent_at = monotonic()
            apart(sock, POST_HEAD + b"body" if who == "client" else GET)
            read_response(sock)
            times.append(monotonic() - sent_at)

    assert min(times[20:]) < 0.02


def test_unsupported_tcp_quickack_is_tolerated(monkeypatch: pytest.MonkeyPatch) -> None:
    """MPTCP sockets do not support it."""
    monkeypatch.setattr(socket, "TCP_QUICKACK", 9999)

    def answer(connection: Connection, _: int) -> None:
        connection.request()
        apart(connection.sock, response(b"ok"))

    with Origin(answer) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(POST_HEAD)
        until(lambda: proxy.running, "the request headers")
        sock.sendall(b"body")
        assert read_response(sock)[1] == b"ok"
