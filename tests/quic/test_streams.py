"""A client that has connected cannot make a worker hold unbounded memory, or send a backend bad requests."""

from __future__ import annotations

import re
import socket
import threading
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial

import pytest
from aioquic.buffer import encode_uint_var
from aioquic.quic.packet import QuicErrorCode

from harness.wire.proxy import DEADLINE_S, LISTENER, Connection, response, response_script, until
from http2.test_clients import OVERSIZED_OR_INVALID, SMUGGLING
from http2.test_stream_isolation import MALFORMED_HEADS
from lb.http2 import settings
from lb.http2.memory_budget import MemoryBudget
from lb.model import Listener, ListenerLimits, ListenerTimeouts
from lb.proxy.clients.http2 import Http2Connection
from quic.harness import Client, Server, serving
from quic.peer import (
    CANCELLED,
    CONTROL_STREAM,
    DATA,
    EXCESSIVE_LOAD,
    FRAME_UNEXPECTED,
    MESSAGE_ERROR,
    NO_ERROR,
    PRIORITY_UPDATE,
    Field,
    frame,
    head,
    request,
)

pytestmark = pytest.mark.http3

KIB, MIB = 1024, 1024 * 1024
POST = request(method=b"POST")


def with_timeouts(**timeouts: float) -> Listener:
    return replace(LISTENER, timeouts=ListenerTimeouts(**timeouts))


def endless(connection: Connection, _: int) -> None:
    """Respond to `/small` normally, and to any other request until the proxy closes the connection."""
    while (received := connection.request()) and b"/small" in received:
        connection.send(response())
    connection.send(b"HTTP/1.1 200 OK\r\n\r\n")
    while True:
        connection.send(bytes(64 * KIB))


def is_paused(server: Server) -> bool:
    """Whether the proxy has stopped reading a response from its backend."""

    def check() -> bool:
        clients = server.proxy.http_clients
        return any(
            each.write_paused for client in clients for each in getattr(client, "streams", {}).values()
        )

    return bool(server.proxy.call(check))


def run_ticks(server: Server, client: Client, count: int) -> None:
    """Keep the client running for `count` ticks of the proxy's clock."""
    for _ in range(count):
        client.read()
        client.flush()
        server.proxy.await_ticks(1)


def silent(connection: Connection, _: int) -> None:
    """Read requests without responding."""
    while connection.request():
        continue


@pytest.fixture(scope="module")
def shared() -> Iterator[Server]:
    with serving(listener=replace(LISTENER, limits=ListenerLimits(header_size=8192, headers=50))) as server:
        yield server


# Malformed requests.


def h3_fields(fields: list[Field]) -> list[Field]:
    return [(name, b"a.example" if name == b":authority" else value) for name, value in fields]


MALFORMED = {
    **{what: h3_fields(fields) for what, fields in MALFORMED_HEADS.items()},
    **{repr(field): request(b"/", field) for field in SMUGGLING},
    **{repr(more[-1])[:40]: request(b"/", *more) for more, _ in OVERSIZED_OR_INVALID},
}
TOO_LARGE = MALFORMED.pop("a head of 100 KB")
# nghttp3 removes a field with invalid characters, instead of rejecting the request.
REMOVED = {b"1\r\nhost: b", b"1\nx", b"x:a"}


@pytest.mark.parametrize("what", MALFORMED)
def test_malformed_head_of_http2_is_rejected(shared: Server, what: str) -> None:
    """nghttp3 closes the connection for the faults that it finds. The others fail only their stream."""
    client = shared.connect()
    shared.origin.requests.clear()
    reply = client.wait(client.open(head(MALFORMED[what])))

    assert (client if client.close_code is None else shared.connect()).ask().body == b"ok"
    *forwarded, valid = (re.sub(rb"(?im)^x-request-id:.*", b"", each) for each in shared.origin.requests)
    if any(REMOVED.intersection(field) for field in MALFORMED[what]):
        assert forwarded in ([], [valid])
    else:
        assert (client.close_code or reply.reset or reply.status) in (MESSAGE_ERROR, 400, 431)
        assert not forwarded


def test_too_many_trailers_fail_only_their_stream(shared: Server) -> None:
    client = shared.connect()
    assert client.wait(client.open(head(POST) + head([(b"x", b"1")] * 1000))).reset == MESSAGE_ERROR
    assert client.ask().body == b"ok"


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (head([*POST, (b"content-length", b"1")]), MESSAGE_ERROR),
        (head([*POST, (b"content-length", b"9")]) + frame(DATA, b"abc"), MESSAGE_ERROR),
        (head([*POST, (b"content-length", b"1")]) + frame(DATA, b"abc"), MESSAGE_ERROR),
        (head(POST) + head(request()), MESSAGE_ERROR),
        (head(POST) + head([POST[2]]), MESSAGE_ERROR),
        (frame(DATA, b"abc"), FRAME_UNEXPECTED),
        (head(TOO_LARGE), EXCESSIVE_LOAD),
    ],
    ids=[
        *("a missing body", "a shorter body", "a longer body", "a second head", "odd trailers"),
        *("no head", "a field of 100 KB"),
    ],
)
def test_faults_that_nghttp3_cannot_skip_close_the_connection(shared: Server, data: bytes, code: int) -> None:
    client = shared.connect()
    shared.origin.requests.clear()
    client.open(data)
    assert client.wait_for_close() == code
    until(lambda: not shared.proxy.running, "the request to end")
    assert not shared.origin.requests


def test_unknown_frames_and_streams_are_ignored(shared: Server) -> None:
    client, unknown = shared.connect(), frame(0x21, b"abc")
    client.quic.send_stream_data(CONTROL_STREAM, unknown)
    client.quic.send_stream_data(CONTROL_STREAM + 4, b"\x21abc")
    assert client.wait(client.open(unknown + head(request()) + unknown)).body == b"ok"


def test_priority_updates_are_ignored(shared: Server) -> None:
    """The stream in this one is beyond the limit, which is an error only for servers that use priorities."""
    client = shared.connect()
    client.quic.send_stream_data(CONTROL_STREAM, frame(PRIORITY_UPDATE, encode_uint_var(4000) + b"u=1"))
    assert client.ask().body == b"ok"
    client.quic.send_stream_data(CONTROL_STREAM, frame(DATA))  # The later frames are still checked.
    assert client.wait_for_close() == FRAME_UNEXPECTED


@pytest.mark.parametrize("cut", [1, 4, 6])
def test_reserved_control_frame_may_arrive_in_pieces(shared: Server, cut: int) -> None:
    client = shared.connect()
    data = frame(0x21 + 0x1F * 1000, b"abc")  # This reserved type takes four bytes (RFC 9114 7.2.8).
    for piece in (data[:cut], data[cut:]):
        client.quic.send_stream_data(CONTROL_STREAM, piece)
        assert client.ask().body == b"ok"
    client.quic.send_stream_data(CONTROL_STREAM, frame(DATA))  # The later frames are still checked.
    assert client.wait_for_close() == FRAME_UNEXPECTED


# Timeouts.


def test_connection_without_requests_is_closed_despite_pings() -> None:
    with serving(listener=with_timeouts(idle=0.3, header=0.5)) as server:
        client = server.connect()
        client.run_until(lambda: client.quic.send_ping(0) or client.close_code)  # type: ignore[func-returns-value]
        assert client.close_code == NO_ERROR
        until(lambda: not server.proxy.clients and not server.connections, "the connection to be freed")


def test_incomplete_head_times_out() -> None:
    with serving(listener=with_timeouts(header=0.5)) as server:
        client = server.connect()
        assert client.ask().body == b"ok"
        client.open(head(request())[:-1], end=False)
        assert client.wait_for_close() == NO_ERROR


def test_request_of_a_vanished_client_is_aborted() -> None:
    with serving(silent) as server:
        server.connect(idle_timeout=1.0).send()  # The shorter of the two sides' timeouts applies.
        until(lambda: server.proxy.running, "the request")
        until(lambda: not server.proxy.running and not server.connections, "the timeout")
        assert server.count("lb_http2_goaways_total", "reason", "silent") == 1


# Memory.


def test_client_that_never_reads_pauses_the_backend_and_times_out() -> None:
    with serving(endless, with_timeouts(stall=1.0)) as server:
        client = server.connect(max_stream_data=16 * KIB)
        client.stop_granting_credit()
        stream = client.send()
        client.run_until(lambda: is_paused(server))
        assert server.memory < MIB
        assert client.ask(b"/small").body == b"ok"

        assert client.wait(stream).reset == CANCELLED
        client.run_until(lambda: server.memory < 128 * KIB and not server.proxy.running)


def test_client_that_never_acknowledges_pauses_the_backend_and_times_out() -> None:
    with serving(endless, with_timeouts(stall=1.0, idle=0.5)) as server:
        client = server.connect(max_data=1 << 40, max_stream_data=1 << 40)
        client.send()
        until(lambda: is_paused(server), "the pause")
        assert server.memory < MIB

        def ping() -> bool:
            client.sock.send(client.packet_with(b"\x01"))
            return not server.connections

        until(ping, "the timeout")
        assert server.proxy.running == 0


def test_one_unacknowledged_packet_cannot_pin_a_whole_download() -> None:
    """Nothing after a gap can be freed, although the congestion window keeps moving."""
    with serving(endless) as server:
        server.proxy.server.worker.budget = MemoryBudget(2 * MIB, MIB)
        client, peak = server.connect(max_data=1 << 40, max_stream_data=1 << 40), 0
        client.lose_packets_with(lambda stream, offset, _: (stream, offset) == (0, 0))
        reply = client.responses[client.send()]
        while reply.reset is None and client.close_code is None:
            client.read()
            client.flush()
            peak = max(peak, server.memory)
        assert 256 * KIB < peak < 3 * MIB
        client.run_until(lambda: server.memory < 256 * KIB)


@pytest.mark.parametrize("attack", ["unread responses", "incomplete heads"])
def test_memory_budget_applies(attack: str) -> None:
    with serving(endless) as server:
        budget = server.proxy.server.worker.budget = MemoryBudget(MIB, MIB // 2)
        client = server.connect(max_stream_data=KIB)
        client.stop_granting_credit()
        for _ in range(32):
            if attack == "unread responses":
                client.send()
            else:
                client.open(head(request(b"/", *[(b"x", b"x" * 10_000)] * 4))[:-1], end=False)
        senders = [each.sender for each in client.quic._streams.values()]
        client.run_until(lambda: client.close_code or all(each.buffer_is_empty for each in senders))
        client.run_until(lambda: client.close_code or budget.under_pressure)
        run_ticks(server, client, 2)
        assert server.memory < MIB
        assert server.connect().ask(b"/small").body == b"ok"


def test_closed_connection_frees_its_memory_at_once() -> None:
    with serving(endless) as server:
        client = server.connect(max_stream_data=KIB)
        client.stop_granting_credit()
        client.send()
        client.run_until(lambda: is_paused(server))
        connection = server.proxy.call(lambda: next(iter(server.listener.transports.values())).connection)
        client.quic.close()
        client.run_until(lambda: not server.proxy.clients)
        assert (connection.library_bytes, connection.held_bytes) == (0, 0)
        assert server.proxy.server.worker.budget.held == 0


def test_upload_gets_no_credit_while_the_backend_does_not_read() -> None:
    go = threading.Event()

    def slow(connection: Connection, _: int) -> None:
        go.wait(DEADLINE_S)
        connection.request()

    def is_upload_paused() -> bool:
        streams = getattr(server.proxy.http_clients[0], "streams", {})
        return any(each._unacked for each in streams.values())

    size = 12 * MIB
    with serving(slow) as server:
        server.origin._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        client = server.connect()
        stream = client.open(head([*POST, (b"content-length", b"%d" % size)]) + frame(DATA, bytes(size)))
        state = client.quic._streams[stream]
        client.run_until(
            lambda: (
                state.sender.highest_offset == state.max_stream_data_remote
                and server.proxy.call(is_upload_paused)
            )
        )
        run_ticks(server, client, 2)
        credit = state.max_stream_data_remote
        run_ticks(server, client, 2)
        assert state.max_stream_data_remote == credit < size

        go.set()
        client.run_until(lambda: state.max_stream_data_remote > credit)


def test_data_beyond_the_window_closes_the_connection(shared: Server) -> None:
    client = shared.connect()
    client.sock.send(client.packet_with(b"\x0c\0" + encode_uint_var(64 * KIB) + b"x"))
    assert client.wait_for_close() == QuicErrorCode.FLOW_CONTROL_ERROR


def test_rejected_uploads_do_not_leak_connection_window(shared: Server) -> None:
    client = shared.connect()
    for fields in ([*POST, (b"host", b"b.example")], [*POST, (b"x", b"x" * 9000)]) * 4:
        client.wait(client.open(head(fields) + frame(DATA, bytes(40 * KIB))))
    for _ in range(8):
        stream = client.open(head(POST) + frame(DATA, bytes(10 * KIB)), end=False)
        client.run_until(lambda: client.quic._streams[stream].sender.buffer_is_empty)  # noqa: B023
        client.quic.reset_stream(stream, CANCELLED)
    assert client.wait(client.open(head(POST) + frame(DATA, bytes(100 * KIB)))).body == b"ok"


# Streams.


def test_concurrent_streams_are_limited() -> None:
    go = threading.Event()
    listener = replace(LISTENER, limits=ListenerLimits(concurrent_streams=3))
    with serving(response_script(response(), go), listener) as server:
        client = server.connect()
        streams = [client.send() for _ in range(10)]
        client.run_until(lambda: server.proxy.running == 3)
        assert client.quic._remote_max_streams_bidi == 3
        go.set()
        assert [client.wait(each).body for each in streams] == [b"ok"] * 10


@pytest.mark.parametrize("stream", [4 * 128, 4 * 16 + 2], ids=["requests", "unidirectional"])
def test_stream_beyond_the_limit_closes_the_connection(shared: Server, stream: int) -> None:
    client = shared.connect()
    client.sock.send(client.packet_with(b"\x08" + encode_uint_var(stream) + b"x"))
    assert client.wait_for_close() == QuicErrorCode.STREAM_LIMIT_ERROR


@pytest.mark.parametrize("how", ["reset_stream", "stop_stream"])
def test_rapid_cancellations_close_the_connection(how: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(settings, "RESET_RATE_LIMIT", (5, 0))

    def make_request_recent(stream: int) -> None:
        """Make the cancellation count as rapid, however slow this machine is."""
        [connection] = server.proxy.server.clients
        assert isinstance(connection, Http2Connection)
        exchange = connection.streams[stream].exchange
        assert exchange is not None
        exchange.started += DEADLINE_S

    with serving(silent) as server:
        client = server.connect()
        cancel: Callable[[int, int], None] = getattr(client.quic, how)
        for _ in range(5 + 1):
            stream = client.open(head(POST), end=how == "stop_stream")
            client.run_until(lambda: server.proxy.running)
            server.proxy.call(partial(make_request_recent, stream))
            cancel(stream, CANCELLED)
            client.run_until(lambda: not server.proxy.running)
        client.run_until(lambda: client.close_code is not None)
        assert client.close_code == EXCESSIVE_LOAD


# Loss.


@pytest.mark.parametrize("is_separate", [False, True], ids=["with the body", "after the body"])
def test_lost_end_of_a_response_is_sent_again(is_separate: bool) -> None:
    go = threading.Event()

    def script(connection: Connection, _: int) -> None:
        connection.request()
        start, end = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n", b"0\r\n\r\n"
        connection.send(start if is_separate else start + end)
        go.wait(DEADLINE_S)
        connection.send(end if is_separate else b"")

    with serving(script) as server:
        client, losses = server.connect(), [True, True]
        client.lose_packets_with(lambda _, __, ends: ends and bool(losses) and losses.pop())
        stream = client.send()
        if is_separate:
            client.run_until(lambda: client.responses[stream].body)
        go.set()
        reply = client.wait(stream)
        assert (reply.body, reply.ended, losses) == (b"ok", True, [])
        client.run_until(lambda: server.proxy.call(lambda: getattr(server.proxy.http_clients[0], "idle", 0)))
