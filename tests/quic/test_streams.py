"""A client that has connected cannot make a worker hold unbounded memory, or send a backend bad requests."""

import threading
from collections.abc import Iterator
from dataclasses import replace
from functools import partial

import pytest
from aioquic.buffer import encode_uint_var
from aioquic.quic.packet import QuicErrorCode
from aioquic.quic.stream import QuicStreamSender

from harness.wire.proxy import DEADLINE_S, LISTENER, Connection, response, response_script, until
from http2.test_clients import OVERSIZED_OR_INVALID, SMUGGLING
from http2.test_stream_isolation import MALFORMED_HEADS
from lb.http2 import settings
from lb.http2.memory_budget import MemoryBudget
from lb.model import Listener, ListenerLimits, ListenerTimeouts
from lb.proxy.clients import http2, http3
from lb.proxy.clients.http2 import Http2Connection
from quic.harness import Client, Server, serving
from quic.peer import (
    CANCELLED,
    CONTROL_STREAM,
    DATA,
    EXCESSIVE_LOAD,
    FRAME_UNEXPECTED,
    HEADERS,
    MESSAGE_ERROR,
    NO_ERROR,
    PRIORITY_UPDATE,
    SETTINGS,
    Field,
    frame,
    head,
    request,
)

pytestmark = pytest.mark.http3

KIB, MIB = 1024, 1024 * 1024
POST = request(method=b"POST")
RESERVED = 0x21 + 0x1F * 1000  # This frame type takes four bytes (RFC 9114 7.2.8).
FRAME_ERROR, REQUEST_REJECTED, REQUEST_INCOMPLETE, DECOMPRESSION_FAILED = 0x106, 0x10B, 0x10D, 0x200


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
    with serving(
        listener=replace(LISTENER, limits=ListenerLimits(header_size=8192, header_count=50))
    ) as server:
        yield server


# Malformed requests.


def h3_fields(fields: list[Field]) -> list[Field]:
    return [(name, b"a.example" if name == b":authority" else value) for name, value in fields]


MALFORMED = {
    **{what: h3_fields(fields) for what, fields in MALFORMED_HEADS.items()},
    **{repr(field): request(b"/", field) for field in SMUGGLING},
    **{repr(more[-1])[:40]: request(b"/", *more) for more, _ in OVERSIZED_OR_INVALID},
}


@pytest.mark.parametrize("what", MALFORMED)
def test_malformed_head_of_http2_fails_only_its_stream(shared: Server, what: str) -> None:
    client = shared.connect()
    shared.origin.requests.clear()
    reply = client.wait(client.open(head(MALFORMED[what])))

    assert client.ask().body == b"ok"
    assert (reply.reset or reply.status) in (MESSAGE_ERROR, 400, 431)
    assert len(shared.origin.requests) == 1


FAULTS_OF_A_STREAM = {
    "a second head": (head(POST) + head(request()), MESSAGE_ERROR),
    "odd trailers": (head(POST) + head([POST[2]]), MESSAGE_ERROR),
    "an invalid trailer name": (head(POST) + head([(b"x y", b"1")]), MESSAGE_ERROR),
    "a missing body": (head([*POST, (b"content-length", b"1")]), MESSAGE_ERROR),
    "a longer body": (head([*POST, (b"content-length", b"1")]) + frame(DATA, b"abc"), MESSAGE_ERROR),
    "an empty head": (frame(HEADERS), MESSAGE_ERROR),
    "no frames": (b"", REQUEST_INCOMPLETE),
}


@pytest.mark.parametrize(("data", "code"), FAULTS_OF_A_STREAM.values(), ids=FAULTS_OF_A_STREAM)
def test_malformed_message_fails_only_its_stream(shared: Server, data: bytes, code: int) -> None:
    client = shared.connect()
    assert client.wait(client.open(data)).reset == code
    assert client.ask().body == b"ok"


FAULTS_OF_FRAMES = {
    "no head": (frame(DATA, b"abc"), FRAME_UNEXPECTED),
    "a body after trailers": (head(POST) + head([(b"x", b"1")]) + frame(DATA, b"abc"), FRAME_UNEXPECTED),
    "a control frame": (head(POST) + frame(SETTINGS), FRAME_UNEXPECTED),
    "a truncated payload": (head(POST) + frame(DATA, b"abc")[:-1], FRAME_ERROR),
    "a truncated frame header": (head(POST) + b"\0", FRAME_ERROR),
    "a truncated field": (frame(HEADERS, b"\0\0\x23a"), DECOMPRESSION_FAILED),
}


@pytest.mark.parametrize(("data", "code"), FAULTS_OF_FRAMES.values(), ids=FAULTS_OF_FRAMES)
def test_invalid_frames_close_the_connection(shared: Server, data: bytes, code: int) -> None:
    client = shared.connect()
    shared.origin.requests.clear()
    client.open(data)
    assert client.wait_for_close() == code
    until(lambda: not shared.proxy.running, "the request to end")
    assert not shared.origin.requests


def test_request_may_arrive_byte_by_byte(shared: Server) -> None:
    client = shared.connect()
    stream = client.open(b"", end=False)
    fields = [*POST, (b"x", b"x" * 20)]
    for byte in frame(RESERVED, b"x") + head(fields) + frame(DATA, b"abc") + head([(b"y", b"1")]):
        client.quic.send_stream_data(stream, bytes([byte]))
        client.run_until(lambda: client.quic._streams[stream].sender.buffer_is_empty)
    client.quic.send_stream_data(stream, b"", end_stream=True)
    assert client.wait(stream).body == b"ok"
    assert b"x: %b\r\n" % fields[-1][1] in shared.origin.requests[-1]


# Floods. tests/wire/limits/test_safeguards.py has the limits that HTTP/3 shares with other versions.

FLOODS = {
    "unknown frames before a head": (0, frame(RESERVED) * 2000),
    "empty DATA frames": (0, head(POST) + frame(DATA) * 2000),
    "priority updates": (CONTROL_STREAM, frame(PRIORITY_UPDATE, b"\0u=1") * 2000),
}


@pytest.mark.parametrize(("stream", "data"), FLOODS.values(), ids=FLOODS)
def test_flood_closes_the_connection(shared: Server, stream: int, data: bytes) -> None:
    client = shared.connect()
    client.quic.send_stream_data(stream, data)
    assert client.wait_for_close() == EXCESSIVE_LOAD


def test_one_request_does_not_close_the_connection_of_a_trusted_proxy() -> None:
    with serving(listener=replace(LISTENER, trusted_proxies=("127.0.0.1",))) as server:
        client = server.connect()
        chunked = client.open(head(POST) + frame(DATA) * 2000)
        oversized = client.open(head(request(b"/", *[(b"x", b"~" * 3000)] * 100)))

        assert (client.wait(chunked).status, client.wait(oversized).status) == (200, 431)
        assert client.ask().body == b"ok"


def test_endless_settings_close_the_connection(shared: Server) -> None:
    client = shared.client()
    client.quic._streams[CONTROL_STREAM].sender = QuicStreamSender(
        CONTROL_STREAM, writable=True
    )  # It is empty.
    client.quic.send_stream_data(CONTROL_STREAM, b"\0" + frame(SETTINGS, b"\x21\0" * 35_000))
    assert client.wait_for_close() == EXCESSIVE_LOAD


def test_streams_that_end_without_a_head_are_a_flood(shared: Server) -> None:
    client = shared.connect()
    for _ in range(1100):
        client.open(b"")
    assert client.wait_for_close() == EXCESSIVE_LOAD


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
    data = frame(RESERVED, b"abc")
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


@pytest.mark.parametrize(
    "frames", [b"\x0c\x04\x01x", b"\x08\x04\x01", b"\x08\x04\x21\0"], ids=["a gap", "a type", "another frame"]
)
def test_header_timeout_applies_before_the_head_has_begun(frames: bytes) -> None:
    with serving(silent) as server:
        client, proxy = server.connect(), server.proxy
        client.send()
        client.run_until(lambda: proxy.running)
        listener = replace(proxy.listener, timeouts=ListenerTimeouts(header=0.1))
        proxy.install(replace(proxy._plans, listeners=(listener,)))
        stream = client.open(b"", end=False)
        client.quic._streams[stream].sender.buffer_is_empty = True
        client.sock.send(client.packet_with(frames))
        assert client.wait(stream).reset == REQUEST_REJECTED
        assert proxy.running == 1


def test_unacknowledged_response_times_out_while_others_progress() -> None:
    with serving(response_script(response(bytes(8 * KIB))), with_timeouts(stall=0.5)) as server:
        client = server.connect()
        client.lose_packets_with(lambda stream, offset, _: (stream, offset) == (0, 0))
        reply = client.responses[client.send()]
        client.run_until(lambda: client.ask().body and reply.reset is not None)
        assert reply.reset == CANCELLED


def test_rejected_upload_is_discarded_beyond_the_stall_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Chromium shows an early response only if it can finish its upload."""
    monkeypatch.setattr(http2, "RESET_DELAY_S", DEADLINE_S)
    # The response to HEAD has no body, which could stall on a slow machine.
    too_large = (b"x", b"x" * 33_000), (b"content-length", b"%d" % (200 * KIB))
    with serving(listener=with_timeouts(stall=0.3)) as server:
        client = server.connect()
        stream = client.open(head(request(b"/", *too_large, method=b"HEAD")), end=False)
        reply = client.wait(stream)
        run_ticks(server, client, 4)
        client.quic.send_stream_data(stream, frame(DATA, bytes(200 * KIB)), end_stream=True)
        client.run_until(lambda: stream not in client.quic._streams)
        assert (reply.status, reply.stopped) == (431, None)


@pytest.mark.parametrize("rest", [b"", b"x"])
def test_abandoned_upload_is_stopped_before_the_longest_pause(
    rest: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After an early response, curl sends only what it has buffered, and waits for the end of the stream."""
    monkeypatch.setattr(http2, "RESET_DELAY_S", 0.1)
    monkeypatch.setattr(http3, "DISCARD_PAUSE_S", 1e6)
    with serving() as server:
        client = server.connect()
        stream = client.open(head(request(b"/", (b"x", b"x" * 33_000), method=b"POST")), end=False)
        client.quic.send_stream_data(stream, frame(DATA, rest))
        reply = client.wait(stream)
        client.run_until(lambda: reply.stopped is not None)
        assert reply.status == 431


def test_request_of_a_vanished_client_is_aborted() -> None:
    with serving(silent) as server:
        server.connect(idle_timeout=1.0).send()  # The shorter of the two sides' timeouts applies.
        until(lambda: server.proxy.running, "the request")
        until(lambda: not server.proxy.running and not server.connections, "the timeout")
        assert server.count("lb_http2_goaways_total", "reason", "silent") == 1


# Memory.


def test_idle_connections_count_towards_the_budget_but_are_not_stalled() -> None:
    with serving() as server:
        budget = server.proxy.server.worker.budget = MemoryBudget(4 * MIB, 16 * KIB)
        clients = []
        while budget.can_reserve("127.0.0.1"):
            clients.append(server.connect())
            assert clients[-1].ask().body == b"ok"
            assert len(clients) < 20
        assert server.client().wait_for_close() == QuicErrorCode.CONNECTION_REFUSED
        server.proxy.await_ticks(1)
        assert server.memory - 16 * KIB < budget.reserved <= MIB // 2
        clients.append(server.connect(source="127.0.0.2"))  # Only the first address has used up its part.

        for client in clients:
            assert client.ask().body == b"ok"
            client.quic.close()
            client.flush()
        until(lambda: budget.reserved == 0, "the release of the memory")
        assert server.connect().ask().body == b"ok"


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


def test_data_beyond_the_window_closes_the_connection(shared: Server) -> None:
    client = shared.connect()
    client.sock.send(client.packet_with(b"\x0c\0" + encode_uint_var(64 * KIB) + b"x"))
    assert client.wait_for_close() == QuicErrorCode.FLOW_CONTROL_ERROR


def test_rejected_uploads_do_not_leak_connection_window(shared: Server) -> None:
    client = shared.connect()
    for fields in ([*POST, (b"X", b"1")], [*POST, (b"x", b"x" * 9000)]) * 4:
        client.wait(client.open(head(fields) + frame(DATA, bytes(40 * KIB))))
    for _ in range(8):
        stream = client.open(head(POST) + frame(DATA, bytes(10 * KIB)), end=False)
        client.run_until(lambda: client.quic._streams[stream].sender.buffer_is_empty)  # noqa: B023
        client.quic.reset_stream(stream, CANCELLED)
    assert client.wait(client.open(head(POST) + frame(DATA, bytes(100 * KIB)))).body == b"ok"


# Streams.


@pytest.mark.parametrize("stream", [4 * 128, 4 * 16 + 2], ids=["requests", "unidirectional"])
def test_stream_beyond_the_limit_closes_the_connection(shared: Server, stream: int) -> None:
    client = shared.connect()
    client.sock.send(client.packet_with(b"\x08" + encode_uint_var(stream) + b"x"))
    assert client.wait_for_close() == QuicErrorCode.STREAM_LIMIT_ERROR


def test_rapid_stop_sending_closes_the_connection(monkeypatch: pytest.MonkeyPatch) -> None:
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
        for _ in range(5 + 1):
            stream = client.open(head(POST))
            client.run_until(lambda: server.proxy.running)
            server.proxy.call(partial(make_request_recent, stream))
            client.quic.stop_stream(stream, CANCELLED)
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
