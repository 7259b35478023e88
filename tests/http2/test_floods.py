"""Frame floods close the attacker's connection, are counted, and affect no other client."""

import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from pathlib import Path

import pytest
from hpack import Encoder

from harness.attackers import FLOODS, http2_flood
from harness.daemons.daemon import WAIT_TIMEOUT_S, Daemon, connection_to
from harness.wire.clients import backend
from harness.wire.proxy import LISTENER, Connection, Origin, Proxy, read_all, response, until
from http2.harness import PREFACE, SETTINGS, connect, frame
from http2.test_clients import answer
from lb.http2.events import DataReceived, RequestReceived, StreamClosed
from lb.http2.settings import new_downstream_connection, new_upstream_connection
from lb.model import ListenerTimeouts, Respond, Route
from lb.proxy.clients.http2 import RESETS_PER_TURN_MAX
from lb.proxy.worker_state import BUFFERED_BYTES_MAX
from wire.limits.test_slow_attacks import CONFIG, assert_served, total

DATA, HEADERS, RESET, SETTING, PING, GOAWAY, WINDOW, CONTINUATION = 0, 1, 3, 4, 6, 7, 8, 9
END_STREAM, ACK, END_HEADERS = 1, 1, 4


@pytest.fixture(scope="module")
def proxy() -> Iterator[Proxy]:
    with Origin(answer) as origin, Proxy([origin]) as proxy:
        yield proxy


def head(path: bytes = b"/", *more: tuple[bytes, bytes]) -> bytes:
    return Encoder().encode(
        [(b":method", b"GET"), (b":scheme", b"http"), (b":path", path), (b":authority", b"a"),
         *more]
    )  # fmt: skip


def opened(stream: int, flags: int = END_HEADERS | END_STREAM) -> bytes:
    return frame(HEADERS, flags, stream, head())


def rapid_reset(n: int) -> bytes:
    stream = 2 * n + 1
    return opened(stream) + frame(RESET, 0, stream, b"\0\0\0\x08")


def made_you_reset(n: int) -> bytes:
    """Make the server reset a stream by sending an invalid frame (MadeYouReset)."""
    stream = 2 * n + 1
    return opened(stream) + frame(WINDOW, 0, stream, b"\0\0\0\0")


def continuations(n: int) -> bytes:
    if not n:
        return frame(HEADERS, END_STREAM, 1, head())
    return frame(CONTINUATION, 0, 1, Encoder().encode([(b"x-%d" % n, b"1")]))


def settings(n: int) -> bytes:
    return SETTINGS


def pings(n: int) -> bytes:
    return frame(PING, 0, 0, bytes(8))


def long_settings(n: int) -> bytes:
    return frame(SETTING, 0, 0, b"\0\x04\0\0\xff\xff" * 100)


def big_headers(n: int) -> bytes:
    """Repeat a 4,000-byte header by one-byte HPACK references."""
    first = Encoder().encode([(b":method", b"GET"), (b"x", b"x" * 4000)])
    return frame(HEADERS, END_STREAM | END_HEADERS, 2 * n + 1, first + b"\xbe" * 4000)


def acknowledgements(n: int) -> bytes:
    return frame(SETTING, ACK, 0)


def late_resets(n: int) -> bytes:
    return frame(RESET, 0, 1, b"\0\0\0\x08") if n else rapid_reset(0)


def late_headers(n: int) -> bytes:
    """Keep sending HEADERS on a stream that was rejected."""
    return frame(HEADERS, END_STREAM | END_HEADERS, 1, Encoder().encode([(b"x", b"1")]))


def late_data(n: int) -> bytes:
    return frame(DATA, 0, 1) if n else late_headers(0)


def goodbyes(n: int) -> bytes:
    return frame(GOAWAY, 0, 0, bytes(8)) if n else opened(1, END_HEADERS)


@pytest.mark.parametrize(
    "attack",
    [rapid_reset, made_you_reset, continuations, settings, pings, long_settings, big_headers,
     acknowledgements, late_resets, late_headers, late_data, goodbyes],
)  # fmt: skip
def test_a_flood_ends_its_connection(
    proxy: Proxy, attack: Callable[[int], bytes], caplog: pytest.LogCaptureFixture
) -> None:
    before = proxy.clients
    with connect(proxy) as other, proxy.connect() as sock:
        # The attacker does not read. A client that reads may have any number of ACKs.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        sock.sendall(PREFACE + SETTINGS)
        with suppress(ConnectionError):
            for n in range(0, 20_000, 100):
                sock.sendall(b"".join(map(attack, range(n, n + 100))))
        until(lambda: proxy.clients == before + 1, "its end")
        assert other.ask().body == b"ok"

    until(lambda: proxy.clients == before, "the end of both")
    until(lambda: not proxy.running, "the end of their requests")
    reasons = proxy.reading.refresh().sum_by("lb_http2_goaways_total", "reason")
    assert {reason for (reason,) in reasons} <= {"enhance_your_calm", "protocol_error", "client"}
    assert len(caplog.records) <= 1


def test_flood_sent_with_the_preface_is_counted_as_a_flood() -> None:
    with Proxy([]) as proxy, proxy.connect() as sock:
        sock.sendall(PREFACE + SETTINGS + b"".join(map(pings, range(500))))
        read_all(sock)
        reasons = proxy.reading.refresh().sum_by("lb_http2_goaways_total", "reason")

    assert reasons == {("enhance_your_calm",): 1.0}


def test_incomplete_header_block_is_subject_to_the_header_timeout() -> None:
    """Otherwise each connection could hold a maximum-size header block for hours."""
    listener = replace(LISTENER, timeouts=ListenerTimeouts(header=0.3, idle=3600.0))
    with Proxy([], listener=listener) as proxy, proxy.connect() as sock:
        sock.sendall(PREFACE + SETTINGS + opened(1))
        until(lambda: sock.recv(65536), "the answer")
        sock.sendall(frame(HEADERS, END_STREAM, 3, head()))
        read_all(sock)


def test_immediately_cancelled_request_reaches_no_backend(proxy: Proxy) -> None:
    def asked() -> float:
        proxy.call(proxy.server.worker.meters.flush)  # Publish now, not at the next tick.
        return proxy.reading.refresh().total("lb_requests_total")

    with connect(proxy) as client:
        before = asked()
        client.sock.sendall(rapid_reset(0) + rapid_reset(1) + opened(5))
        client.h2.state_machine.state = type(client.h2.state_machine.state).CLIENT_OPEN
        until(lambda: asked() == before + 1, "the third response")
    assert proxy.reading.refresh().sum_by("lb_http2_resets_total", "reason")["cancel",] >= 2


@pytest.mark.parametrize("attack", [rapid_reset, made_you_reset])
def test_parsing_pauses_at_the_first_request_after_many_resets(attack: Callable[[int], bytes]) -> None:
    engine = new_downstream_connection(32 * 1024, 100)
    data, requests_per_call = PREFACE + SETTINGS + b"".join(map(attack, range(25))), []

    while data or engine.deferred_bytes:
        engine.receive_data(data, resets_max=10)
        requests_per_call.append(sum(isinstance(each, RequestReceived) for each in engine.events()))
        data = b""

    assert requests_per_call == [10, 10, 5]


def test_connection_keeps_working_after_its_frames_were_deferred(proxy: Proxy) -> None:
    def ping_is_acknowledged(payload: bytes) -> bool:
        received.extend(sock.recv(65536))
        return frame(PING, ACK, 0, payload) in received

    received = bytearray()
    with proxy.connect() as sock:
        cancelled = b"".join(map(rapid_reset, range(5 * RESETS_PER_TURN_MAX)))
        sock.sendall(PREFACE + SETTINGS + cancelled + frame(PING, 0, 0, b"deferred"))
        until(lambda: ping_is_acknowledged(b"deferred"), "the deferred frames")
        sock.sendall(frame(PING, 0, 0, b"new read"))
        until(lambda: ping_is_acknowledged(b"new read"), "reading to resume")


def test_calls_cancelled_at_their_deadline_are_not_a_flood() -> None:
    """A service sends all calls on one connection, and a slow backend makes them all time out."""

    def script(connection: Connection, _: int) -> None:
        while (request := connection.request()) is not None:
            if request.startswith(b"GET /quick "):
                connection.send(response())

    with Origin(script) as origin, Proxy([origin]) as proxy, connect(proxy) as client:
        for _ in range(8):
            calls = [client.send(b"/slow") for _ in range(100)]
            until(lambda: proxy.running == 100, "all of them")
            proxy.await_ticks(1)
            for stream in calls:
                client.h2.reset_stream(stream, 8)
            client.flush()
            until(lambda: not proxy.running, "the end of all")
        assert client.ask(b"/quick").body == b"ok"
        assert not client.goaways


def test_many_requests_are_not_a_flood(proxy: Proxy) -> None:
    with connect(proxy) as client:
        for _ in range(30):
            for stream in [client.send() for _ in range(100)]:
                assert client.wait(stream).body == b"ok"
        assert not client.goaways


def test_client_that_does_not_read_times_out_and_blocks_no_other() -> None:
    listener = replace(LISTENER, timeouts=ListenerTimeouts(stall=0.5))
    with (
        Origin(answer) as origin,
        Proxy([origin], listener=listener) as proxy,
        connect(proxy) as other,
        connect(proxy, acknowledges=False) as client,
    ):
        streams = [client.send(b"/big") for _ in range(50)]
        responses = [client.wait(stream) for stream in streams]

        assert {each.reset for each in responses} == {8}  # CANCEL
        assert sum(len(each.body) for each in responses) <= 65535
        assert other.ask().body == b"ok"
        assert not proxy.running
        assert not client.goaways


def test_small_unread_responses_count_against_the_memory_limit() -> None:
    """An attacker can request 30 KB responses with 30 bytes each, on many connections."""
    with Origin(lambda c, _: answer_all(c, bytes(30_000))) as origin, Proxy([origin]) as proxy:
        worker = proxy.server.worker
        with proxy.connect() as sock:
            nothing = frame(SETTING, 0, 0, b"\0\x04\0\0\0\0")
            sock.sendall(PREFACE + nothing + b"".join(opened(2 * n + 1) for n in range(100)))
            until(lambda: worker.buffer_budget == BUFFERED_BYTES_MAX - 3_000_000, "all of them")
        until(lambda: worker.buffer_budget == BUFFERED_BYTES_MAX, "all room back")


def answer_all(connection: Connection, body: bytes) -> None:
    while connection.request() is not None:
        connection.send(response(body))


@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    "requests", [110_000, pytest.param(1_000_000, marks=pytest.mark.long("only sends more requests"))]
)
def test_connection_has_no_request_limit(requests: int) -> None:
    """Other servers close a connection after a thousand requests, or detect a flood."""
    at_once = 100
    route = Route("all", respond=Respond(200, body="ok"))
    fields = [(b":method", b"GET"), (b":scheme", b"http"), (b":path", b"/"), (b":authority", b"a")]
    with Proxy([], routes=[route]) as proxy, proxy.connect() as sock:
        engine = new_upstream_connection()
        sent = ended = 0
        while ended < requests:
            while sent < min(requests, ended + at_once):
                engine.send_request(fields, end_stream=True)
                sent += 1
            sock.sendall(engine.data_to_send())
            data = sock.recv(1 << 20)
            assert data, f"closed after {ended}"
            engine.receive_data(data)
            for event in engine.events():
                if isinstance(event, StreamClosed):
                    assert not event.error_code
                    ended += 1
                elif isinstance(event, DataReceived):
                    engine.acknowledge_received_data(len(event.data), event.stream_id)
        proxy.call(proxy.server.worker.meters.flush)
        assert proxy.reading.refresh().total("lb_http2_streams_total") == requests


@pytest.mark.heavy
@pytest.mark.parametrize("flood", FLOODS)
def test_other_clients_are_served_during_a_flood(tmp_path: Path, flood: str) -> None:
    with backend() as address, ExitStack() as stack:
        daemon = Daemon(tmp_path, CONFIG % address, workers=1)
        stack.callback(daemon.end)
        daemon.start()
        with http2_flood(flood, daemon.port):
            goaways = 'lb_http2_goaways_total{listener="web",reason='
            until(lambda: total(daemon, goaways) > 0, "the attacker's first GOAWAY")
            assert_served(stack.enter_context(closing(connection_to(daemon.port, WAIT_TIMEOUT_S))))
        assert daemon.ask("/etag").text == "new"


def main() -> None:
    """Flood a port until killed: `python -m http2.test_floods PORT ATTACK`."""
    port, attack = int(sys.argv[1]), globals()[sys.argv[2]]
    raw = PREFACE + SETTINGS + b"".join(map(attack, range(20_000)))
    print("ready", flush=True)
    while True:
        with socket.create_connection(("127.0.0.1", port)) as sock, suppress(ConnectionError):
            sock.sendall(raw)
            while sock.recv(65536):
                pass


if __name__ == "__main__":
    main()
