"""What one client makes a trusted proxy or a backend send does not end their shared HTTP/2 connection."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace

import pytest

from harness.wire.proxy import LISTENER, Origin, Proxy, until
from http2.harness import PREFACE, SETTINGS, connect, frame
from http2.test_client_memory import backend, measure
from http2.test_floods import acknowledgements, continuations, head, long_settings, opened, pings
from lb.http2.codes import ErrorCode
from lb.http2.connection import OVERHEAD_FRAMES_MAX, SHARED_FRAMES_PER_COUNT, Connection
from lb.http2.events import ConnectionClosed, RequestReceived, ResponseReceived, StreamClosed
from lb.http2.sender import (
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    FRAME_BYTES_MAX,
    HEADERS,
    RST_STREAM,
    WINDOW_UPDATE,
)
from lb.http2.settings import new_downstream_connection, new_upstream_connection
from lb.proxy.clients.http2 import Http2Connection

TRUSTING = replace(LISTENER, trusted_proxies=("127.0.0.1",))
MANY = 2 * OVERHEAD_FRAMES_MAX
LAST_ID = 1_000_001
GET = b"\x82\x86\x84\x01\x01a"  # A header block that leaves the HPACK table unchanged.


def in_frames(block: bytes, size: int = FRAME_BYTES_MAX) -> bytes:
    """Return the frames of a request on stream 3 with this header block."""
    pieces = [
        frame(CONTINUATION if at else HEADERS, 0, 3, block[at : at + size])
        for at in range(0, len(block), size)
    ]
    return b"".join(pieces) + frame(CONTINUATION, END_HEADERS, 3)


def repeated(request: Callable[[int], bytes]) -> bytes:
    return b"".join(request(2 * n + 3) for n in range(MANY))


MALFORMED = head(b"/", (b"te", b"gzip"))
RELAYED: dict[str, Callable[[], bytes]] = {
    "a large field": lambda: in_frames(head() + b"\x00\x01x\x7f\x81\xff\x3f" + b"a" * 2**20),
    "many fields": lambda: in_frames(head() + b"\x00\x01x\x01y" * 6000),
    "many frames": lambda: in_frames(head(b"/", (b"x", b"a" * 8000)), 100),
    "malformed requests": lambda: repeated(lambda n: frame(HEADERS, END_HEADERS, n, MALFORMED)),
    "empty chunks": lambda: opened(3, END_HEADERS) + frame(DATA, 0, 3) * 10 * MANY,
    "small reads": lambda: opened(3) + frame(WINDOW_UPDATE, 0, 3, b"\0\0\0\1") * MANY,
    "late trailers": lambda: opened(3) + frame(RST_STREAM, 0, 3, bytes(4)) + opened(3),
}


def feed(engine: Connection, data: bytes) -> list[object]:
    """Return the events for `data`, which arrives in pieces from a peer that reads all replies."""
    events: list[object] = []
    for at in range(0, len(data), 16_000):
        engine.receive_data(data[at : at + 16_000])
        engine.data_to_send()
        events += engine.events()
    return events


@pytest.mark.parametrize("is_shared", [True, False], ids=["trusted proxy", "direct client"])
@pytest.mark.parametrize("kind", RELAYED)
def test_relayed_request_ends_only_a_direct_connection(kind: str, *, is_shared: bool) -> None:
    engine = new_downstream_connection(32 * 1024, is_shared=is_shared)
    last = feed(engine, PREFACE + SETTINGS + opened(1) + RELAYED[kind]() + opened(LAST_ID))[-1]

    if is_shared:
        assert isinstance(last, RequestReceived)
        assert (last.stream_id, 1 in engine.streams) == (LAST_ID, True)
    else:
        assert isinstance(last, ConnectionClosed)


def test_endless_empty_data_frames_reset_their_stream() -> None:
    engine = new_downstream_connection(32 * 1024, is_shared=True)
    last = feed(engine, PREFACE + SETTINGS + RELAYED["empty chunks"]())[-1]

    assert isinstance(last, StreamClosed)
    assert (last.stream_id, last.error_code) == (3, ErrorCode.ENHANCE_YOUR_CALM)


def test_frames_for_a_closed_stream_are_limited_on_a_shared_connection() -> None:
    engine = new_downstream_connection(32 * 1024, is_shared=True)
    flood = frame(RST_STREAM, 0, 1, bytes(4)) * (OVERHEAD_FRAMES_MAX + 2) * SHARED_FRAMES_PER_COUNT

    assert isinstance(feed(engine, PREFACE + SETTINGS + opened(1) + flood)[-1], ConnectionClosed)


@pytest.mark.parametrize("attack", [acknowledgements, continuations, long_settings, pings])
def test_flood_that_no_request_explains_ends_a_shared_connection(attack: Callable[[int], bytes]) -> None:
    engine = new_downstream_connection(32 * 1024, is_shared=True)

    assert isinstance(
        feed(engine, PREFACE + SETTINGS + b"".join(map(attack, range(3000))))[-1], ConnectionClosed
    )


OK = b"\x88"  # The header block of a 200 response.
PROVOKED = {
    "empty chunks": frame(HEADERS, END_HEADERS, 3, OK) + frame(DATA, 0, 3) * MANY,
    "trailers after the end": frame(HEADERS, END_HEADERS | END_STREAM, 3, OK) * 2,
    "interim responses after an error": frame(DATA, 0, 3, b"a")
    + frame(HEADERS, END_HEADERS, 3, b"\x08\x03103") * MANY,
}


@pytest.mark.parametrize("kind", PROVOKED)
def test_one_response_does_not_end_a_backend_connection(kind: str) -> None:
    engine = new_upstream_connection()
    for _ in range(2):
        engine.send_request([(b":method", b"GET")], end_stream=True)

    last = feed(engine, SETTINGS + PROVOKED[kind] + frame(HEADERS, END_HEADERS, 1, OK))[-1]

    assert isinstance(last, ResponseReceived)


def test_body_of_a_malformed_request_is_returned_to_the_connection_window() -> None:
    engine = new_downstream_connection(32 * 1024, is_shared=True)
    feed(engine, PREFACE + SETTINGS)
    window, short = engine.recv_window, head(b"/", (b"content-length", b"1"))

    for stream in range(1, 20, 2):
        feed(
            engine,
            frame(HEADERS, END_HEADERS, stream, short) + frame(DATA, 0, stream, bytes(FRAME_BYTES_MAX)),
        )
        assert engine.recv_window >= window


@contextmanager
def trusting() -> Iterator[Proxy]:
    with Origin(backend) as origin, Proxy([origin], listener=TRUSTING) as proxy:
        yield proxy


@pytest.mark.parametrize("kind", ["cancellations", "oversized headers"])
def test_used_up_budget_shuts_down_gracefully(kind: str) -> None:
    with trusting() as proxy, connect(proxy) as client:
        other = client.send(b"/10", method=b"POST", body=b"first", end=False)
        while not client.goaways:
            if kind == "oversized headers":
                assert client.ask(b"/", *[(b"x", b"1")] * 300).status == 431
            else:
                streams = range(client.h2.get_next_available_stream_id(), LAST_ID, 2)[:2000]
                for stream in streams:
                    client.sock.sendall(
                        frame(HEADERS, END_HEADERS, stream, GET) + frame(RST_STREAM, 0, stream, bytes(4))
                    )
                client.h2.highest_outbound_stream_id = streams[-1]
                assert client.ask(b"/0").status == 200

        client.send_body(other, b"last")
        assert client.wait(other).body == bytes(10)
        assert {each.error_code for each in client.goaways} == {ErrorCode.NO_ERROR}


def test_memory_shortage_spares_the_connection_of_a_proxy_that_reads() -> None:
    with trusting() as proxy, connect(proxy) as client:
        assert client.ask(b"/0").status == 200
        request = in_frames(GET + (b"\x00\x01x\x78" + b"a" * 120) * 90)
        client.sock.sendall(request[:-9])
        until(lambda: measure(proxy, Http2Connection.recount_memory) > 16_000, "the incomplete headers")

        (connection,) = [each for each in proxy.server.clients if isinstance(each, Http2Connection)]
        proxy.call(lambda: connection.shed_memory(2**20))

        client.sock.sendall(request[-9:] + frame(RST_STREAM, 0, 3, bytes(4)))
        client.h2.highest_outbound_stream_id = 3
        assert client.ask(b"/0").status == 200


def test_connection_is_replaced_when_its_proxy_is_no_longer_trusted() -> None:
    with trusting() as proxy, connect(proxy) as client:
        assert client.ask(b"/0").status == 200
        proxy.install(replace(proxy._plans, listeners=(replace(proxy.listener, trusted_proxies=()),)))
        assert set(client.wait_for_end()) == {ErrorCode.NO_ERROR}
