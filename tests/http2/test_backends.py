"""HTTP/2 backends: connection sharing, GOAWAY, retries and flow control."""

import socket
import threading
from dataclasses import replace

import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import RequestReceived, StreamEnded, StreamReset
from h2.settings import SettingCodes

from harness.wire.proxy import (
    DEADLINE_S,
    Connection,
    Origin,
    Proxy,
    read_response,
    response,
    response_script,
    until,
)
from harness.wire.tls import BACKEND, PEM_FILES, tls_endpoint, tls_origin
from harness.wire.tls import upstream as tls_upstream
from http2.harness import connect, frame, h2_script, send_ok
from lb.model import Endpoint, Keepalive, Upstream, UpstreamTimeouts
from lb.proxy.backends.http2_pool import Http2Pool
from lb.proxy.sockets.deadlines import NEVER

# Connecting includes waiting for a test thread's SETTINGS, which is slow on a busy machine.
LONG_TIMEOUTS = UpstreamTimeouts(connect=30.0)
H2 = Upstream("app", protocol="h2", timeouts=LONG_TIMEOUTS)
GET = b"GET / HTTP/1.1\r\nHost: a.example\r\nX-A: 1\r\n\r\n"
POST = b"POST / HTTP/1.1\r\nHost: a.example\r\nContent-Length: 3\r\n\r\nabc"


def test_clients_of_both_protocols_share_a_connection() -> None:
    header_blocks = []

    def handle(h2: H2Connection, event: RequestReceived, number: int) -> None:
        header_blocks.append(dict(event.headers))
        send_ok(h2, event, b"%d" % number)

    with Origin(h2_script(handle)) as origin, Proxy([origin], upstream=H2) as proxy:
        with proxy.connect() as old, connect(proxy) as new:
            old.sendall(GET)
            head, body = read_response(old)
            assert body == b"1"
            assert b"\r\nx-y: 1\r\n" in head
            assert {new.wait(new.send()).body for _ in range(20)} == {b"1"}
            old.sendall(POST)
            assert read_response(old)[1] == b"1"
        assert len(origin.connections) == 1

    first = header_blocks[0]
    assert first[b":authority"] == b"a.example"
    assert (first[b"x-a"], first[b"x-forwarded-for"]) == (b"1", b"127.0.0.1")
    assert not {b"host", b"connection", b"transfer-encoding"} & set(first)


def test_burst_respects_max_concurrent_streams() -> None:
    """The backend allows 5 concurrent streams and would close the connection at a sixth."""
    many = {SettingCodes.MAX_CONCURRENT_STREAMS: 5}
    gate = threading.Event()
    running: dict[int, set[int]] = {}
    most = []

    def handle(h2: H2Connection, event: RequestReceived, number: int) -> None:
        now = running.setdefault(number, set())
        now.add(event.stream_id or 0)
        most.append(len(now))
        if len(now) == 5 or gate.is_set():
            gate.set()
            for stream in tuple(now):
                now.discard(stream)
                h2.send_headers(stream, [(b":status", b"204")], end_stream=True)

    with (
        Origin(h2_script(handle, many)) as origin,
        Proxy([origin], upstream=H2) as proxy,
        connect(proxy) as client,
    ):
        streams = [client.send() for _ in range(50)]
        assert {client.wait(stream).status for stream in streams} == {204}
        assert max(most) <= 5


@pytest.mark.parametrize("raw_bytes", [GET, POST])
def test_unprocessed_request_is_retried(raw_bytes: bytes) -> None:
    """REFUSED_STREAM and a GOAWAY that excludes the stream both mean it was not processed."""
    seen = []

    def handle(h2: H2Connection, event: RequestReceived, number: int) -> None:
        seen.append(number)
        if len(seen) == 1:
            h2.reset_stream(event.stream_id, 7)
        elif len(seen) == 2:
            h2.close_connection(last_stream_id=0)
        else:
            send_ok(h2, event)

    with Origin(h2_script(handle)) as origin, Proxy([origin], upstream=H2) as proxy:
        with proxy.connect() as sock:
            sock.sendall(raw_bytes)
            assert read_response(sock)[1] == b"ok"
        assert seen[-1] == 2


@pytest.mark.parametrize(("method", "status"), [(b"GET", b"204"), (b"GET", b"304"), (b"HEAD", b"200")])
def test_empty_final_data_frame_is_not_a_body(method: bytes, status: bytes) -> None:
    """Hypercorn sends one. Regression: HTTP/1.1 clients got a stray empty chunk."""

    def handle(h2: H2Connection, event: RequestReceived, number: int) -> None:
        h2.send_headers(event.stream_id, [(b":status", status)])
        h2.send_data(event.stream_id, b"", end_stream=True)

    with Origin(h2_script(handle)) as origin, Proxy([origin], upstream=H2) as proxy:
        asked = method + GET[3:]
        responses = proxy.talk(asked + asked.replace(b"X-A: 1", b"Connection: close"))

    first, second, rest = responses.split(b"\r\n\r\n")
    assert first.startswith(b"HTTP/1.1 " + status)
    assert b"Connection: close" not in first
    assert second.startswith(b"HTTP/1.1 " + status)
    assert b"chunked" not in responses
    assert not rest


def test_body_in_a_head_response_fails_no_request() -> None:
    """granian sends one, which is a stream error by RFC 9113 8.1.1."""

    def handle(h2: H2Connection, event: RequestReceived, number: int) -> None:
        h2.send_headers(event.stream_id, [(b":status", b"200"), (b"content-length", b"2")])
        h2.send_data(event.stream_id, b"ok", end_stream=True)

    with Origin(h2_script(handle)) as origin, Proxy([origin], upstream=H2) as proxy:
        responses = proxy.talk(b"HEAD" + GET[3:] + GET.replace(b"X-A: 1", b"Connection: close"))

    assert responses.count(b"HTTP/1.1 200 ") == 2
    assert responses.endswith(b"\r\n\r\nok")


def test_goaway_lets_active_requests_finish() -> None:
    left = threading.Event()

    def handle(h2: H2Connection, event: RequestReceived, number: int) -> None:
        if number == 1 and event.stream_id == 1:
            h2.send_headers(1, [(b":status", b"200")])
        elif number == 1:
            h2.close_connection(last_stream_id=event.stream_id)
            h2.state_machine.state = type(h2.state_machine.state).SERVER_OPEN
            h2.send_data(1, b"whole", end_stream=True)
            send_ok(h2, event)
            left.set()
        else:
            send_ok(h2, event)

    with Origin(h2_script(handle)) as origin, Proxy([origin], upstream=H2) as proxy, connect(proxy) as client:
        first, second = client.send(), client.send()
        assert client.wait(first).body == b"whole"
        assert client.wait(second).body == b"ok"
        assert left.is_set()
        assert client.ask().body == b"ok"
        assert len(origin.connections) == 2


def test_idempotent_requests_survive_a_close_right_after_goaway() -> None:
    """Hypercorn does this after 1,000 requests."""

    def handle(h2: H2Connection, event: RequestReceived, number: int) -> None:
        if number == 1 and event.stream_id == 21:
            h2.close_connection(last_stream_id=21)
            origin.connections[0].send(h2.data_to_send())
            raise ConnectionError
        if number > 1 or not dict(event.headers)[b":path"].startswith(b"/slow"):
            send_ok(h2, event)

    with Origin(h2_script(handle)) as origin, Proxy([origin], upstream=H2) as proxy, connect(proxy) as client:
        streams = [client.send(b"/slow") for _ in range(11)]
        assert {client.wait(stream).status for stream in streams} == {200}


def test_connection_is_retired_before_1000_requests() -> None:
    with (
        Origin(h2_script(lambda h2, event, _: send_ok(h2, event))) as origin,
        Proxy([origin], upstream=H2) as proxy,
        connect(proxy) as client,
    ):
        for _ in range(20):
            streams = [client.send() for _ in range(50)]
            assert {client.wait(stream).status for stream in streams} == {200}
        assert len(origin.connections) == 2  # The first had 900 requests.


def test_idle_connections_close() -> None:
    keepalive = replace(H2, keepalive=Keepalive(idle_timeout=0.3))
    with (
        Origin(h2_script(lambda h2, event, _: send_ok(h2, event))) as origin,
        Proxy([origin], upstream=keepalive) as proxy,
        connect(proxy) as client,
    ):
        assert client.ask().body == b"ok"
        until(lambda: not proxy.idle + proxy.busy, "its end")
        assert client.ask().body == b"ok"
        assert len(origin.connections) == 2


def test_idle_timeout_adapts_to_the_backend() -> None:
    """Otherwise the backend's close could race with a new request."""

    def script(connection: Connection, number: int) -> None:
        connection.sock.settimeout(0.5)  # The backend's idle timeout.
        h2_script(lambda h2, event, _: send_ok(h2, event))(connection, number)

    with Origin(script) as origin, Proxy([origin], upstream=H2) as proxy, connect(proxy) as client:
        assert client.ask().body == b"ok"
        until(lambda: not proxy.idle, "its end by the backend")
        assert client.ask().body == b"ok"
        pool = proxy.backends[0].pool
        assert isinstance(pool, Http2Pool)

        def allowed() -> float:
            (connection,) = pool._connections
            return connection.deadline - connection.idle_since

        assert proxy.call(allowed) < 0.6


def test_malformed_response_causes_502() -> None:
    def handle(h2: H2Connection, event: RequestReceived, number: int) -> None:
        fields = [(b":status", b"200"), (b"content-length", b"1"), (b"content-length", b"2")]
        h2.config.validate_outbound_headers = False
        h2.send_headers(event.stream_id, fields)

    with Origin(h2_script(handle)) as origin, Proxy([origin], upstream=H2) as proxy, connect(proxy) as client:
        assert client.ask().status == 502


def test_event_streams_are_exempt_from_the_stall_timeout() -> None:
    def handle(h2: H2Connection, event: RequestReceived, number: int) -> None:
        if event.stream_id == 1:
            h2.send_headers(1, [(b":status", b"200"), (b"content-type", b"text/event-stream")])
            h2.send_data(1, b"data: 1\n\n")
        else:
            h2.send_data(1, b"data: 2\n\n", end_stream=True)
            send_ok(h2, event)

    wait_timeout_s = replace(H2, timeouts=replace(LONG_TIMEOUTS, stall=0.1))
    with (
        Origin(h2_script(handle)) as origin,
        Proxy([origin], upstream=wait_timeout_s) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(GET)
        until(lambda: b"data: 1" in sock.recv(65_536), "the first")
        proxy.await_ticks(3)  # Each tick exceeds the stall timeout.
        proxy.talk(GET.replace(b"X-A: 1", b"Connection: close"))
        assert b"data: 2" in sock.recv(65_536)


def test_long_polls_are_exempt_from_the_response_header_timeout() -> None:
    polled = threading.Event()

    def handle(h2: H2Connection, event: RequestReceived, number: int) -> None:
        polled.set()
        if event.stream_id > 1:
            h2.send_headers(1, [(b":status", b"200"), (b"content-length", b"4")])
            h2.send_data(1, b"news", end_stream=True)
            send_ok(h2, event)

    wait_timeout_s = replace(H2, timeouts=replace(LONG_TIMEOUTS, response_header=0.1))
    with (
        Origin(h2_script(handle)) as origin,
        Proxy([origin], upstream=wait_timeout_s) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(GET.replace(b"/", b"/v1/kv/a?index=7", 1))
        assert polled.wait(DEADLINE_S)
        proxy.await_ticks(3)  # Each tick exceeds the response header timeout.
        proxy.talk(GET.replace(b"X-A: 1", b"Connection: close"))
        assert read_response(sock)[1] == b"news"


def test_idle_event_stream_ends_when_its_client_closes() -> None:
    def handle(h2: H2Connection, event: RequestReceived, number: int) -> None:
        h2.send_headers(1, [(b":status", b"200"), (b"content-type", b"text/event-stream")])
        h2.send_data(1, b"data: 1\n\n")

    wait_timeout_s = replace(H2, timeouts=replace(LONG_TIMEOUTS, stall=0.1))
    with Origin(h2_script(handle)) as origin, Proxy([origin], upstream=wait_timeout_s) as proxy:
        with proxy.connect() as sock:
            sock.sendall(GET)
            until(lambda: b"data: 1" in sock.recv(65_536), "the first")
            proxy.await_ticks(3)  # The long timeout applies by now.
        until(lambda: not proxy.running, "the request ends")


def test_backend_without_http2_causes_502() -> None:
    with Origin(response_script(response())) as origin, Proxy([origin], upstream=H2) as proxy:
        reply = proxy.talk(GET.replace(b"X-A: 1", b"Connection: close"))
        assert reply.startswith(b"HTTP/1.1 502 ")


def test_tls_backend_must_negotiate_h2() -> None:
    secured = replace(tls_upstream(), protocol="h2", timeouts=LONG_TIMEOUTS)
    script = h2_script(lambda h2, event, _: send_ok(h2, event, dict(event.headers)[b":scheme"]))
    for alpn, expected in ((["h2"], (200, b"https")), (["http/1.1"], (502, None))):
        with (
            tls_origin(script, BACKEND, alpn=alpn) as origin,
            Proxy([tls_endpoint(origin)], upstream=secured, material=PEM_FILES) as proxy,
            connect(proxy) as client,
        ):
            reply = client.ask()
            assert reply.status == expected[0]
            assert expected[1] is None or reply.body == expected[1]


def test_pending_connection_is_replaced_after_a_tls_change() -> None:
    reloaded = threading.Event()
    script = h2_script(lambda h2, event, _: send_ok(h2, event))

    def send_settings_after_the_reload(connection: Connection, number: int) -> None:
        reloaded.wait(DEADLINE_S)
        script(connection, number)

    secured = replace(tls_upstream(), protocol="h2", timeouts=LONG_TIMEOUTS)
    with (
        tls_origin(send_settings_after_the_reload, BACKEND, alpn=["h2"]) as origin,
        Proxy([tls_endpoint(origin)], upstream=secured, material=PEM_FILES) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
        until(lambda: origin.connections, "a connection")
        proxy.install(replace(proxy._plans, upstreams=(replace(secured, tls=tls_upstream(ca="other").tls),)))
        reloaded.set()
        assert read_response(sock)[0].startswith(b"HTTP/1.1 502 ")  # The new CA does not trust the backend.


def test_request_awaiting_a_connection_survives_backend_removal() -> None:
    speaks = threading.Event()
    script = h2_script(lambda h2, event, _: send_ok(h2, event))

    def late(connection: Connection, number: int) -> None:
        speaks.wait(DEADLINE_S)
        script(connection, number)

    with Origin(late) as origin, Proxy([origin], upstream=H2) as proxy, connect(proxy) as client:
        stream = client.send()
        until(lambda: origin.connections, "a connection")
        proxy.install(endpoints=[])
        speaks.set()
        assert client.wait(stream).body == b"ok"
        assert len(origin.connections) == 1


def test_backend_may_initially_allow_zero_streams() -> None:
    script = h2_script(lambda h2, event, _: send_ok(h2, event))

    def late(connection: Connection, number: int) -> None:
        connection.send(frame(4, 0, 0, b"\0\3\0\0\0\0"))  # MAX_CONCURRENT_STREAMS
        script(connection, number)

    with Origin(late) as origin, Proxy([origin], upstream=H2) as proxy, connect(proxy) as client:
        assert client.ask().body == b"ok"
        assert proxy.idle == 1
        assert len(origin.connections) == 1


def test_unread_upload_is_reset_after_the_response() -> None:
    """The backend has responded and would otherwise keep the stream open forever."""
    may_respond = threading.Event()

    def script(connection: Connection, _: int) -> None:
        h2 = H2Connection(H2Configuration(client_side=False, header_encoding=None))
        h2.initiate_connection()
        connection.send(h2.data_to_send())
        while data := connection.sock.recv(65536):
            for event in h2.receive_data(data):
                if isinstance(event, RequestReceived):
                    may_respond.wait(DEADLINE_S)
                    send_ok(h2, event)
                elif isinstance(event, StreamReset):
                    return
            connection.send(h2.data_to_send())

    with Origin(script) as origin, Proxy([origin], upstream=H2) as proxy, connect(proxy) as client:
        stream = client.send(method=b"POST", body=b"x" * 90_000)
        pool = proxy.backends[0].pool
        assert isinstance(pool, Http2Pool)
        (connection,) = until(lambda: pool._connections, "a connection")
        (upload,) = until(lambda: tuple(connection.streams.values()), "an upload")
        until(lambda: upload._request_done, "its end")
        may_respond.set()
        assert client.wait(stream).body == b"ok"
        assert upload.deadline < NEVER
        proxy.call(lambda: upload.on_deadline(upload.deadline))
        until(lambda: not pool._connections, "the end of the stream")


class WaitForResetBackend:
    """
    A backend that delays response data until the proxy resets the stream.

    The first `within` responses stop in the middle of a frame; the next `after` stop before DATA.
    """

    def __init__(self, within: int, after: int) -> None:
        self.within, self.all = within, within + after
        self.resets = 0
        self.later = b""  # sent after the reset
        self.asked: list[RequestReceived] = []

    def script(self, connection: Connection, _: int) -> None:
        connection.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        h2 = H2Connection(H2Configuration(client_side=False, header_encoding=None))
        h2.initiate_connection()
        connection.send(h2.data_to_send())
        while data := connection.sock.recv(65536):
            for event in h2.receive_data(data):
                if isinstance(event, StreamReset):
                    self.resets += 1
                    if self.resets <= self.within or self.resets == self.all:
                        connection.send(self.later)
                        self.later = b""
                elif isinstance(event, RequestReceived):
                    connection.send(self.answer(h2, event))
            if self.asked and h2.outbound_flow_control_window > 0:
                send_ok(h2, self.asked.pop())
                connection.send(h2.data_to_send())

    def answer(self, h2: H2Connection, event: RequestReceived) -> bytes:
        number = event.stream_id
        if self.resets == self.all:
            self.asked.append(event)
            return b""
        h2.send_headers(number, [(b":status", b"200")])
        if self.resets < self.within:
            h2.send_data(number, bytes(16384))
            raw = h2.data_to_send()
            self.later = raw[-1:]
            return raw[:-1]
        head = h2.data_to_send()
        while room := min(h2.local_flow_control_window(number), 16384):
            h2.send_data(number, bytes(room))
        self.later += h2.data_to_send()
        return head


def test_data_on_reset_streams_does_not_starve_other_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    """The discarded data uses up the whole connection window."""
    monkeypatch.setattr("lb.http2.reset_budget.RESETS_MAX", 1000)  # Keep using one connection.
    backend = WaitForResetBackend(within=210, after=60)
    with Origin(backend.script) as origin, Proxy([origin], upstream=H2) as proxy, connect(proxy) as client:
        for at_once in [*[1] * backend.within, backend.all - backend.within]:
            streams = [client.send() for _ in range(at_once)]
            while not all(client.answers[stream].status for stream in streams):
                client.read()
            for stream in streams:
                client.h2.reset_stream(stream)
            client.flush()

        assert client.ask().body == b"ok"
        assert len(origin.connections) == 1


def test_a_reload_changes_the_protocol() -> None:
    with (
        Origin(h2_script(lambda h2, event, _: send_ok(h2, event))) as new,
        Origin(response_script(response())) as old,
        Proxy([new], upstream=H2) as proxy,
        connect(proxy) as client,
    ):
        assert client.ask().body == b"ok"
        endpoint = Endpoint(old.address, old.address)
        proxy.install(replace(proxy._plans, upstreams=(Upstream("app"),)), [endpoint])
        assert client.ask().body == b"ok"
        assert old.requests


def test_unread_upload_does_not_block_other_uploads() -> None:
    """It uses the whole connection window, which Go servers reopen only as a handler reads."""
    read = threading.Event()

    def script(connection: Connection, number: int) -> None:
        h2 = H2Connection(H2Configuration(client_side=False, header_encoding=None))
        h2.initiate_connection()
        connection.send(h2.data_to_send())
        while data := connection.sock.recv(65536):
            for event in h2.receive_data(data):
                if isinstance(event, StreamEnded):
                    send_ok(h2, RequestReceived(stream_id=event.stream_id, headers=[]))
            connection.send(h2.data_to_send())
            if number == 1 and h2.inbound_flow_control_window == 0:
                read.set()

    upload = b"POST / HTTP/1.1\r\nHost: a.example\r\nContent-Length: 70000\r\n\r\n" + bytes(70_000)
    with (
        Origin(script) as origin,
        Proxy([origin], upstream=H2) as proxy,
        proxy.connect() as first,
        proxy.connect() as second,
    ):
        first.sendall(upload)
        assert read.wait(DEADLINE_S)
        second.sendall(POST)
        assert read_response(second)[1] == b"ok"
