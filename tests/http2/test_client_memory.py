"""What HTTP/2 clients can make a worker hold, and for how long, tested with a small budget."""

import random
import socket
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace

import pytest
from h2.settings import SettingCodes

from harness.wire.proxy import DEADLINE_S, LISTENER, Connection, Origin, Proxy, response, until
from http2.harness import PREFACE, SETTINGS, Client, connect, frame
from http2.test_budget import GET, KIB, Frames
from lb.http2.codes import ErrorCode
from lb.http2.memory_budget import PROGRESS_BYTES_MIN, UNCOUNTED_BYTES_MAX, MemoryBudget
from lb.http2.sender import DATA, END_HEADERS, END_STREAM, HEADERS, PING, RST_STREAM
from lb.http2.settings import RESET_RATE_LIMIT
from lb.model import ListenerTimeouts, Respond, Route
from lb.proxy.clients.http2 import Http2Connection
from lb.proxy.sockets.http2_socket import BACKLOG_MAX

CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
LARGE = 200_000


def backend(connection: Connection, _: int) -> None:
    """Respond to `/N` with N bytes and to `/` with `LARGE` bytes. Never respond to `/hang`."""
    with suppress(OSError):
        while (request := connection.request()) is not None:
            path = request.split(b" ")[1]
            if path != b"/hang":
                connection.send(response(bytes(int(path[1:] or LARGE))))


@contextmanager
def serving(budget: MemoryBudget | None = None, **timeouts: float) -> Iterator[Proxy]:
    listener = replace(LISTENER, timeouts=ListenerTimeouts(**timeouts))
    with Origin(backend) as origin, Proxy([origin], listener=listener) as proxy:
        if budget is not None:
            proxy.server.worker.budget = budget
        yield proxy


def measure(proxy: Proxy, value: Callable[[Http2Connection], int]) -> int:
    """Return the sum of a value over all HTTP/2 connections."""
    clients = proxy.server.clients
    return int(proxy.call(lambda: sum(value(c) for c in clients if isinstance(c, Http2Connection))))


def with_window(proxy: Proxy, size: int) -> Client:
    """Connect a client whose streams get no more window than `size` unless the test grants it."""
    client = connect(proxy, acknowledges=False)
    client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: size})
    client.h2.increment_flow_control_window(2**30)
    client.flush()
    while client.h2.local_settings.initial_window_size != size:
        client.read()
    return client


def sync(client: Client) -> None:
    """Read all frames that the proxy has sent so far."""
    stream = client.send(b"/0")
    assert client.wait(stream).ended


def read_for(client: Client, seconds: float) -> None:
    client.sock.settimeout(seconds)
    with suppress(TimeoutError):
        client.read()
    client.sock.settimeout(DEADLINE_S)


# Memory.


@pytest.mark.parametrize("seed", range(3))
def test_random_frames_stay_within_the_budget(seed: int) -> None:
    rng, budget = random.Random(seed), MemoryBudget(1024 * KIB, 256 * KIB)
    with serving(budget) as proxy, ExitStack() as stack:
        for _ in range(6):
            sock, frames = stack.enter_context(proxy.connect()), Frames(rng)
            sock.sendall(PREFACE + SETTINGS)
            for _ in range(8):
                with suppress(ConnectionError):
                    sock.sendall(b"".join(frames.next() for _ in range(8)))
                assert proxy.call(lambda: budget.held) <= budget.limit
        proxy.await_ticks(1)
        most = budget.limit + 6 * UNCOUNTED_BYTES_MAX
        until(lambda: measure(proxy, Http2Connection.recount_memory) <= most, "the limit")
        stack.close()
        until(lambda: not proxy.clients and not budget.held, "the release of all memory")


def test_responses_without_a_window_are_reset_and_the_connection_stays() -> None:
    budget = MemoryBudget(4096 * KIB, 512 * KIB)
    with serving(budget) as proxy, with_window(proxy, 0) as client, connect(proxy) as other:
        streams = [client.send(b"/30000") for _ in range(100)]
        while not any(client.answers[each].reset for each in streams):
            client.read()
            assert not client.closed

        assert len(other.ask().body) == LARGE
        until(lambda: measure(proxy, lambda each: each.engine.queued) <= budget.stalled_limit)

        client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 30_000})
        client.flush()
        results = {(len(each.body), each.reset) for each in map(client.wait, streams)}
        assert (30_000, None) in results
        assert {code for size, code in results if size < 30_000} <= {
            ErrorCode.ENHANCE_YOUR_CALM,
            ErrorCode.REFUSED_STREAM,
        }
        assert not client.closed


def test_shedding_all_streams_leaves_the_connection_open() -> None:
    """The RST_STREAM frames take memory too, which must not count as a failure to free any."""
    with serving() as proxy, with_window(proxy, 0) as client:
        streams = [client.send(b"/1000") for _ in range(100)]
        until(lambda: measure(proxy, lambda each: each.engine.queued) == 100_000, "all responses")

        def shed(connection: Http2Connection) -> int:
            connection.shed_memory(2 * connection.recount_memory())
            return 0

        measure(proxy, shed)
        assert {client.wait(each).reset for each in streams} == {ErrorCode.ENHANCE_YOUR_CALM}
        sync(client)


def test_slow_downloads_finish_although_they_exceed_the_limit_for_stalled_ones() -> None:
    budget = MemoryBudget(16384 * KIB, 256 * KIB)
    with serving(budget) as proxy, ExitStack() as stack:
        downloads = []
        for _ in range(12):
            client = stack.enter_context(with_window(proxy, 16 * KIB))
            downloads.append((client, client.send()))
        until(lambda: budget.held > budget.stalled_limit, "a full budget")
        proxy.await_ticks(1)

        for client, stream in downloads:
            client.h2.increment_flow_control_window(LARGE, stream)
            client.flush()
        assert [len(client.wait(stream).body) for client, stream in downloads] == [LARGE] * 12


def test_unread_responses_do_not_block_the_one_that_is_read() -> None:
    """Together they exceed the connection's share of a tight budget."""
    budget = MemoryBudget(65536 * KIB, 2048 * KIB)
    with serving(budget, stall=3600.0) as proxy, with_window(proxy, 64 * KIB) as client:
        first = client.send(b"/3000000")
        for _ in range(40):
            client.send(b"/95000")
        until(lambda: measure(proxy, lambda each: each.throttled), "throttling")

        client.h2.increment_flow_control_window(3_000_000, first)
        client.flush()
        assert len(client.wait(first).body) == 3_000_000


def test_headers_of_open_streams_are_charged_in_full_and_limited() -> None:
    budget = MemoryBudget(4096 * KIB, 1024 * KIB)
    with serving(budget) as proxy, connect(proxy) as client:
        tracemalloc.start()
        try:
            for number in range(10):
                client.send(b"/hang", (b"x", b"%d" % number + b"0" * 12_000))
            until(lambda: proxy.running == 10, "all requests")
            traces = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, "*/lb/*")])
        finally:
            tracemalloc.stop()
        copies = sum(each.size for each in traces.traces if 12_000 < each.size < 13_000)
        assert proxy.call(lambda: budget.held) >= 0.85 * copies

        streams = [client.send(b"/hang", (b"x", b"0" * 12_000)) for _ in range(30)]
        while not any(each.reset for each in client.answers.values()):
            client.read()
        until(lambda: measure(proxy, lambda c: c.engine._last_peer_id) == streams[-1], "all requests")
        until(lambda: proxy.running * 4 * 11_000 <= budget.stalled_limit, "the excess to end")


def test_headers_of_finished_streams_are_freed() -> None:
    """The streams stay open, because their responses have no window."""
    with serving() as proxy, with_window(proxy, 0) as client:
        for _ in range(10):
            client.send(b"/10", (b"x", b"0" * 12_000))
        until(lambda: measure(proxy, lambda each: each.engine.queued) == 100, "all responses")
        until(lambda: not proxy.running, "the end of all exchanges")

        assert measure(proxy, lambda each: len(each.streams)) == 10
        assert not measure(proxy, lambda c: sum(s._request is not None for s in c.streams.values()))
        assert not measure(proxy, lambda each: each.header_bytes)


def test_reading_pauses_while_replies_cannot_be_written() -> None:
    route = Route("all", respond=Respond(200, body="x" * 60_000))
    with Proxy([], routes=[route], narrow=True) as proxy, proxy.connect_slowly() as sock:
        client = Client(sock)
        client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 2**20})
        client.h2.increment_flow_control_window(2**30)
        streams = [client.send() for _ in range(5)]
        until(lambda: proxy.is_write_blocked, "a full socket")

        def is_reading(connection: Http2Connection) -> int:
            return connection._transport.is_reading()

        def queue_frames(connection: Http2Connection) -> int:
            while connection.engine.unwritten_frame_bytes <= BACKLOG_MAX:
                connection.engine.ping()
            connection.write()
            return 0

        assert measure(proxy, is_reading)
        measure(proxy, queue_frames)
        assert not measure(proxy, is_reading)

        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1024 * KIB)
        client.corked = True  # It does not acknowledge those PING frames.
        assert [len(client.wait(each).body) for each in streams] == [60_000] * 5
        until(lambda: measure(proxy, is_reading), "reading to resume")


# Timeouts.


def test_single_bytes_of_window_do_not_renew_the_stall_timeout() -> None:
    with serving(stall=0.3) as proxy, with_window(proxy, 0) as client:
        stream = client.send()

        def trickle() -> int | None:
            client.h2.increment_flow_control_window(1, stream)
            client.flush()
            read_for(client, 0.05)
            return client.answers[stream].reset

        assert until(trickle, "the reset") == ErrorCode.CANCEL
        assert 0 < len(client.answers[stream].body) < PROGRESS_BYTES_MIN


def test_empty_data_frames_do_not_renew_the_stall_timeout() -> None:
    with serving(stall=0.3) as proxy, connect(proxy) as client:
        stream = client.send(b"/hang", method=b"POST", body=b"x", end=False)

        def trickle() -> int:
            client.sock.sendall(frame(DATA, 0, stream))
            read_for(client, 0.05)
            return client.answers[stream].status

        assert until(trickle, "the response") == 408


@pytest.mark.parametrize("noise", [frame(PING, 1, 0, bytes(8)), SETTINGS], ids=["ping", "settings"])
def test_control_frames_do_not_renew_the_idle_timeout(noise: bytes) -> None:
    with serving(idle=0.3) as proxy, connect(proxy) as client:

        def trickle() -> bool:
            client.sock.sendall(noise)
            read_for(client, 0.05)
            return bool(client.goaways)

        until(trickle, "the GOAWAY")
        assert client.goaways[0].error_code == ErrorCode.NO_ERROR


@pytest.mark.parametrize("tight", [False, True])
def test_a_response_of_rare_small_messages_does_not_time_out(tight: bool) -> None:
    """Server-sent events and gRPC streams send far less than counts as progress."""
    listener = replace(LISTENER, timeouts=ListenerTimeouts(stall=0.2, idle=2.0))

    def events(connection: Connection, _: int) -> None:
        connection.request()
        connection.send(CHUNKED)
        for _ in range(5):
            connection.send(b"1\r\n.\r\n")
            proxy.await_ticks(2)
        connection.send(b"0\r\n\r\n")

    with Origin(events) as origin, Proxy([origin], listener=listener) as proxy:
        if tight:
            proxy.server.worker.budget = MemoryBudget(1024 * KIB, -1)
        with connect(proxy) as client:
            reply = client.ask()
    assert (reply.body, reply.ended) == (b".....", True)


def test_a_slow_reader_does_not_time_out() -> None:
    with serving(stall=1.5) as proxy, with_window(proxy, 0) as client:
        stream = client.send()
        for _ in range(10):
            client.h2.increment_flow_control_window(PROGRESS_BYTES_MIN, stream)
            client.flush()
            proxy.await_ticks(1)
        client.h2.increment_flow_control_window(LARGE, stream)
        client.flush()
        assert len(client.wait(stream).body) == LARGE


# Cancellations.


def test_short_deadlines_are_not_a_flood() -> None:
    """More calls than the burst allowance are cancelled as soon as they have started."""
    with serving() as proxy, connect(proxy) as client:
        watch = client.send(b"/hang")
        for _ in range(RESET_RATE_LIMIT[0] // 50 + 2):
            calls = [client.send(b"/hang") for _ in range(50)]
            until(lambda: proxy.running == 51, "all calls")
            for stream in calls:
                client.h2.reset_stream(stream, ErrorCode.CANCEL)
            client.flush()
            until(lambda: proxy.running == 1, "the end of all calls")
            proxy.await_ticks(1)
        sync(client)
        assert not client.goaways
        assert client.answers[watch].reset is None


@pytest.mark.parametrize("completed", [0, 1])
def test_rapid_resets_stop_new_streams_but_not_running_ones(
    completed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Requests that complete in between do not earn further resets."""
    # Without a refill, a pause of this process cannot earn the client more tokens.
    monkeypatch.setattr("lb.http2.settings.RESET_RATE_LIMIT", (RESET_RATE_LIMIT[0], 0))
    route = Route("all", respond=Respond(200, body="ok"))
    head = b"\x02\x04HEAD" + GET[1:]
    with Proxy([], routes=[route]) as proxy, with_window(proxy, 0) as client:
        running = client.send()
        while not client.answers[running].status:
            client.read()

        def flood(connection: Http2Connection) -> int:
            for count in range(2 * RESET_RATE_LIMIT[0]):
                number = 3 + 4 * count
                frames = frame(HEADERS, END_HEADERS | END_STREAM, number, GET)
                frames += frame(RST_STREAM, 0, number, bytes(4))
                frames += frame(HEADERS, END_HEADERS | END_STREAM, number + 2, head) * completed
                connection.data_received(frames)
                if connection._calm_goaway_sent:
                    return running in connection.streams
            return False

        assert measure(proxy, flood)
        reasons = proxy.reading.refresh().sum_by("lb_http2_goaways_total", "reason")
        assert reasons == {("enhance_your_calm",): 1.0}
