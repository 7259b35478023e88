"""Input that makes no progress counts towards a limit, and renews no timeout."""

import os
import select
import socket
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

import pytest

from harness.wire.proxy import (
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
from harness.wire.tls import PEM_FILES, TLS, trusting_context
from http2.harness import PREFACE, SETTINGS, frame
from http2.test_floods import ACK, DATA, END_HEADERS, PING, opened
from lb.http1.framing import ChunkedDecoder, FramingError
from lb.http2.connection import OVERHEAD_FRAMES_MAX
from lb.http2.events import ConnectionClosed
from lb.http2.flow_control import INITIAL_WINDOW
from lb.http2.settings import new_downstream_connection
from lb.model import ListenerTimeouts, Upstream
from lb.proxy.sockets import deadlines, tls

CHUNKED_POST = b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"
CHUNKED_RESPONSE = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
# Each ends within a line that may continue for hundreds of bytes.
FRAMING_ONLY = pytest.mark.parametrize("start", [b"1;", b"0\r\nName: "], ids=["extension", "trailer"])


@pytest.fixture(autouse=True)
def _fast_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deadlines, "TICK_S", 0.02)


def trickle(sock: socket.socket) -> int:
    """Send one byte every 20 ms until the peer responds or closes. Return the number of bytes."""
    for count in range(200):
        if select.select([sock], [], [], 0.02)[0]:
            return count
        sock.sendall(b"x")
    return 200


@pytest.mark.parametrize("per_write", [1, 100])
def test_empty_lines_are_limited(per_write: int) -> None:
    with Proxy([]) as proxy, proxy.connect() as client:
        for _ in range(100 // per_write):
            client.sendall(b"\r\n" * per_write)
            proxy.call(lambda: None)

        assert b"too many empty lines" in read_all(client)


def test_each_request_may_follow_an_empty_line() -> None:
    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy, proxy.connect() as client:
        for _ in range(100):
            client.sendall(b"\r\n" + GET)
            assert read_response(client)[1] == b"ok"


@FRAMING_ONLY
def test_framing_does_not_renew_the_request_body_timeout(start: bytes) -> None:
    listener = replace(LISTENER, timeouts=ListenerTimeouts(stall=0.2))
    with (
        Origin(never_respond) as origin,
        Proxy([origin], listener=listener) as proxy,
        proxy.connect() as client,
    ):
        client.sendall(CHUNKED_POST + start)

        assert trickle(client) < 200
        assert read_all(client).startswith(b"HTTP/1.1 408 ")


def never_respond(connection: Connection, number: int) -> None:
    read_all(connection.sock)


@FRAMING_ONLY
def test_framing_does_not_renew_the_response_body_timeout(start: bytes) -> None:
    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(CHUNKED_RESPONSE + start)
        with suppress(OSError):
            counts.append(trickle(connection.sock))

    counts: list[int] = []
    upstream = Upstream("app", timeouts=replace(Upstream("app").timeouts, stall=0.2))
    with Origin(script) as origin, Proxy([origin], upstream=upstream) as proxy:
        proxy.talk(GET_CLOSE)
        assert 200 not in counts


def test_chunk_extensions_must_not_dwarf_the_content() -> None:
    extension = b";" + b"e" * 200 + b"\r\n"
    signed = (b"100" + extension + bytes(256) + b"\r\n") * 1000

    assert len(ChunkedDecoder().feed(signed)[0]) == 256_000
    with pytest.raises(FramingError, match="chunk extensions"):
        ChunkedDecoder().feed((b"1" + extension + b"x\r\n") * 1000)


def test_endless_interim_responses_fail_the_attempt() -> None:
    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(b"HTTP/1.1 102 Processing\r\n\r\n" * 10_000 + response())

    with Origin(script) as origin, Proxy([origin]) as proxy:
        assert b"HTTP/1.1 502 " in proxy.talk(GET_CLOSE)


def test_half_closed_client_that_leaves_its_response_unread_is_closed() -> None:
    listener = replace(LISTENER, timeouts=ListenerTimeouts(idle=0.5, stall=0.2))
    with (
        Origin(response_script(response(bytes(50_000)))) as origin,
        Proxy([origin], listener=listener, narrow=True) as proxy,
        proxy.connect_slowly() as client,
    ):
        client.sendall(GET)
        until(lambda: proxy.idle, "the response to be buffered")
        client.shutdown(socket.SHUT_WR)

        until(lambda: not proxy.clients, "the connection to be closed")


@pytest.mark.parametrize(
    "flood",
    [
        lambda count: frame(PING, ACK, 0, bytes(8)) * count,
        lambda count: frame(DATA, 0, 1, b"x") * count,
    ],
    ids=["unsolicited-ping-acknowledgements", "data-for-a-reset-stream"],
)
def test_http2_frames_without_effect_are_limited(flood: Callable[[int], bytes]) -> None:
    engine = new_downstream_connection(32_768)
    engine.receive_data(PREFACE + SETTINGS + opened(1, END_HEADERS))
    engine.reset_stream(1, 8)
    engine.ping()
    engine.receive_data(frame(PING, ACK, 0, bytes(8)) + frame(DATA, 0, 1, bytes(32)) * (INITIAL_WINDOW // 32))
    assert not any(isinstance(each, ConnectionClosed) for each in engine.events()), "this was in transit"

    engine.receive_data(flood(OVERHEAD_FRAMES_MAX + 1))

    assert any(isinstance(each, ConnectionClosed) for each in engine.events())


@pytest.mark.pure_only("it patches a compiled constant")
def test_tls_input_without_plaintext_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    """This lowers the limit and sends an incomplete record."""
    monkeypatch.setattr(tls, "NO_PROGRESS_BYTES_MAX", 1000)
    listener = replace(LISTENER, tls=TLS, timeouts=ListenerTimeouts(idle=600.0))
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin], listener=listener, material=PEM_FILES) as proxy,
        trusting_context().wrap_socket(proxy.connect(), server_hostname="a.example") as client,
    ):
        client.sendall(GET)
        assert read_response(client)[1] == b"ok"

        os.write(client.fileno(), b"\x17\x03\x03\x10\x00" + bytes(2000))

        until(lambda: not proxy.clients, "the connection to be closed")
