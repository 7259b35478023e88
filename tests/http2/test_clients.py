"""HTTP/2 clients: translation to HTTP/1.1, flow control, errors and shutdown."""

import subprocess
import threading
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from time import monotonic

import pytest
from h2.settings import SettingCodes

from harness.wire.proxy import (
    DEADLINE_S,
    LISTENER,
    Connection,
    Origin,
    Proxy,
    read_all,
    response,
    response_script,
    until,
)
from harness.wire.tls import connected, serving, trusting_context
from http2.harness import PREFACE, SETTINGS, Client, connect, frame
from lb.model import Buffer, ListenerLimits, ListenerTimeouts, Route, Upstream
from lb.proxy.clients import http2
from lb.proxy.clients.http2 import Http2Connection
from lb.proxy.worker_state import BUFFERED_BYTES_MAX

BIG = b"x" * 300_000


def answer(connection: Connection, _: int) -> None:
    """Respond according to the path. `/echo` returns the raw request."""
    while (request := connection.request()) is not None:
        path = request.split(b" ")[1]
        if path == b"/big":
            connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 300000\r\n\r\n" + BIG)
        elif path == b"/some":
            connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 60000\r\n\r\n" + BIG[:60_000])
        elif path == b"/trailers":
            connection.send(
                b"HTTP/1.1 200 OK\r\nTrailer: X-Sum\r\nTransfer-Encoding: chunked\r\n\r\n"
                b"5\r\nhello\r\n0\r\nX-Sum: 7\r\n\r\n"
            )
        elif path == b"/early":
            connection.send(b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n")
            connection.send(b"HTTP/1.1 204 No Content\r\n\r\n")
        elif path == b"/short":
            connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nabc")
            return
        elif path == b"/ntlm":
            connection.send(b"HTTP/1.1 401 No\r\nWWW-Authenticate: NTLM\r\nContent-Length: 0\r\n\r\n")
        elif path == b"/echo":
            connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(request))
            connection.send(request)
        else:
            connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nX-Y: 1\r\n\r\nok")


@pytest.fixture(scope="module")
def proxy() -> Iterator[Proxy]:
    limits = ListenerLimits(header_size=8000, header_count=50)
    listener = replace(LISTENER, limits=limits)
    small = Route("small", path="/small", upstream="app", body_max=10)
    with Origin(answer) as origin, Proxy([origin], listener=listener, routes=[small]) as proxy:
        yield proxy


@pytest.fixture
def client(proxy: Proxy) -> Iterator[Client]:
    with connect(proxy) as client:
        yield client


def only_connection(proxy: Proxy) -> Http2Connection:
    """Wait until the proxy's only client connection is HTTP/2, and return it."""

    def look() -> Http2Connection | None:
        first, *others = [*proxy.server.clients, None]
        return first if isinstance(first, Http2Connection) and others == [None] else None

    found = until(lambda: proxy.call(look), "a connection")
    assert isinstance(found, Http2Connection)
    return found


def test_headers_are_translated_to_http1(client: Client) -> None:
    reply = client.ask(b"/echo?a=b", (b"cookie", b"a=1"), (b"x-a", b"1"), (b"cookie", b"b=2"))
    head = client.ask(b"/echo", (b"cookie", b"a=1"), (b"x-a", b"1"), (b"cookie", b"b=2")).body

    assert reply.status == 200
    assert b"\r\ncookie: a=1; b=2\r\n" in head
    assert b"\r\nHost: a.example\r\n" in head
    assert b"\r\nX-Forwarded-For: 127.0.0.1\r\n" in head
    assert b"\r\nVia: 2.0 lb-00000000\r\n" in head
    assert b":authority" not in head
    assert b"Transfer-Encoding" not in head


def test_empty_body_may_end_with_a_separate_data_frame(client: Client) -> None:
    """httpx sends a POST without a body this way."""
    no_length = (b"content-length", b"0")
    for body in (b"", None):
        reply = client.ask(b"/echo", no_length, method=b"POST", body=body)
        assert b"\r\nContent-Length: 0\r\n" in reply.body
    assert client.ask().body == b"ok"


LONG = b"content-length", b"99999"


def refuse_within_frames(client: Client, uploads: int) -> None:
    """Start uploads that the proxy resets one byte before the end of a DATA frame."""
    for _ in range(uploads):
        client.corked = True
        stream = client.send(b"/small", LONG, method=b"POST", end=False)
        client.h2.send_data(stream, b"x" * 16384)
        data = client.h2.data_to_send()
        client.sock.sendall(data[:-1])
        while client.answers[stream].reset is None:
            client.read()
        client.sock.sendall(data[-1:])
        client.corked = False


@pytest.fixture
def parting_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http2, "RESET_DELAY_S", 0.0)


@pytest.mark.usefixtures("parting_at_once")
@pytest.mark.parametrize("refused", [34, 41, 100])  # Over half the window, and over all of it.
def test_rejected_uploads_do_not_leak_connection_window(client: Client, refused: int) -> None:
    refuse_within_frames(client, refused)

    assert client.ask(method=b"POST", body=BIG * 5).body == b"ok"


@pytest.mark.usefixtures("parting_at_once")
def test_late_data_of_rejected_uploads_does_not_leak_window(client: Client) -> None:
    """The data uses the remaining window, less than half, and produces no event."""
    refuse_within_frames(client, 36)
    client.flush()
    refused = [client.send(b"/small", LONG, method=b"POST", end=False) for _ in range(8)]
    client.corked = True
    for stream in refused:
        while room := min(client.h2.local_flow_control_window(stream), 16384):
            client.h2.send_data(stream, b"x" * room)
    while any(client.answers[stream].reset is None for stream in refused):
        client.read()
    client.corked = False
    client.flush()

    assert client.ask(method=b"POST", body=BIG * 5).body == b"ok"


def test_rejected_upload_is_not_reset_while_data_arrives(
    client: Client, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Before Java 21, HttpClient reads the response only after it has finished the upload."""
    monkeypatch.setattr(http2, "RESET_DELAY_S", 1e6)
    number = client.send(b"/small", LONG, method=b"POST", end=False)
    assert client.wait(number).status == 413
    connection = only_connection(proxy)
    stream = connection.streams[number]
    client.send_body(number, b"x", end=False)
    until(lambda: stream.still_sending, "more of it")
    part = partial(connection._reset_unfinished_stream, stream, monotonic() - 1e5, (1e6, 1e6))

    proxy.call(part)
    assert number in connection.streams
    proxy.call(part)  # No data has arrived since the last check.
    while client.answers[number].reset is None:
        client.read()


def test_rejected_upload_is_reset_only_after_a_grace_period(client: Client) -> None:
    """A distant client sends nothing for a round trip."""
    before = monotonic()
    number = client.send(b"/small", LONG, method=b"POST", end=False)
    while client.answers[number].reset is None:
        client.read()

    assert monotonic() - before > 0.5


def test_body_of_a_deferred_request_is_retained() -> None:
    """When memory is exhausted, a request waits until earlier responses are read or reset."""
    with Origin(answer) as origin, Proxy([origin]) as proxy, connect(proxy, acknowledges=False) as client:
        proxy.server.worker.buffer_budget = -1
        before = [client.send(b"/big") for _ in range(60)]
        connection = only_connection(proxy)
        until(lambda: not proxy.call(connection._can_start_request), "too much unread")
        stream = client.send(b"/echo", method=b"POST", body=b"a=b")
        until(lambda: connection._waiting, "a request that waits")
        client.h2.increment_flow_control_window(2**30)
        for each in before:
            client.h2.reset_stream(each)
        client.flush()

        assert client.wait(stream).body.endswith(b"\r\nVia: 2.0 lb-00000000\r\n\r\na=b")


def test_unread_responses_do_not_block_other_streams() -> None:
    """Examples are paused videos, and subscriptions that the client consumes slowly."""
    with Origin(answer) as origin, Proxy([origin]) as proxy, connect(proxy, acknowledges=False) as client:
        client.h2.increment_flow_control_window(2**30)
        unread = [client.send(b"/big") for _ in range(90)]
        connection = only_connection(proxy)
        until(lambda: len(proxy.call(lambda: tuple(connection.lagging))) == 90, "all unread")
        room = proxy.server.worker.buffer_budget

        assert client.ask().body == b"ok"
        assert room < BUFFERED_BYTES_MAX
        for each in unread:
            client.h2.reset_stream(each)
        client.flush()
        until(lambda: proxy.server.worker.buffer_budget == BUFFERED_BYTES_MAX, "all room back")


def test_end_stream_survives_an_exhausted_window() -> None:
    """An empty final frame that waits for window must not cause a reset."""
    ends = threading.Event()

    def script(connection: Connection, _: int) -> None:
        connection.request()
        connection.send(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
        connection.send(b"ffff\r\n" + b"x" * 65535 + b"\r\n")
        ends.wait(DEADLINE_S)
        connection.send(b"0\r\n\r\n")

    with Origin(script) as origin, Proxy([origin]) as proxy, connect(proxy, acknowledges=False) as client:
        stream = client.send()
        while len(client.answers[stream].body) < 65535:
            client.read()
        ends.set()
        until(lambda: not proxy.running, "the request ends")
        client.h2.increment_flow_control_window(1)
        client.h2.increment_flow_control_window(1, stream)
        client.flush()

        assert client.wait(stream).ended


def test_buffered_responses_finish_as_the_window_opens() -> None:
    """Each response lets the next proceed, which may finish before it is visited."""
    held = Upstream("app", buffer=Buffer(response=2**20))
    with (
        Origin(answer) as origin,
        Proxy([origin], upstream=held) as proxy,
        connect(proxy, acknowledges=False) as client,
    ):
        client.corked = True  # Send together, or later requests would be deferred.
        streams = [client.send(b"/big") for _ in range(20)]
        client.corked = False
        client.flush()
        until(lambda: len(origin.requests) == 20 and not proxy.busy, "all answers")
        client.h2.increment_flow_control_window(2**30)
        for stream in streams:
            client.h2.increment_flow_control_window(2**30, stream)
        client.flush()

        assert [len(client.wait(stream).body) for stream in streams] == [len(BIG)] * 20


def test_many_buffered_responses_resume_without_recursion() -> None:
    """Regression: each response resumed the next recursively, causing a RecursionError."""
    held, body = Upstream("app", buffer=Buffer(response=2**20)), bytes(131_000)
    with (
        Origin(response_script(response(body))) as origin,
        Proxy([origin], upstream=held) as proxy,
        connect(proxy, acknowledges=False) as client,
    ):
        client.corked = True
        streams = [client.send() for _ in range(120)]
        client.corked = False
        client.flush()
        until(lambda: len(origin.requests) == 120 and not proxy.busy, "all answers")
        client.corked = True
        client.h2.increment_flow_control_window(2**30)
        for stream in streams:
            client.h2.increment_flow_control_window(2**30, stream)
        client.corked = False
        client.flush()

        assert {len(client.wait(stream).body) for stream in streams} == {len(body)}


def test_stream_closed_in_the_engine_first_is_tolerated() -> None:
    """Regression: querying the closed stream's window ended the connection."""
    with Origin(answer) as origin, Proxy([origin]) as proxy, connect(proxy, acknowledges=False) as client:
        client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 40_000})
        number = client.send(b"/some")
        connection = only_connection(proxy)
        (stream,) = until(lambda: tuple(connection.lagging), "a blocked response")
        until(lambda: stream.exchange is None, "its end")

        def close() -> None:
            connection.engine.receive_data(frame(3, 0, number, b"\0\0\0\x08"))
            connection._after_write()

        proxy.call(close)
        assert client.ask().status == 200


def test_ntlm_challenge_resets_with_http_1_1_required(client: Client) -> None:
    assert client.ask(b"/ntlm").reset == 13  # HTTP_1_1_REQUIRED
    assert client.ask().body == b"ok"


OVERSIZED_OR_INVALID = [
    ([(b"host", b"other.example")], 400),
    ([(b"content-length", b"1_0")], 400),
    ([(f"x-{n}".encode(), b"1") for n in range(60)], 431),
    ([(b"x-long", b"x" * 9000)], 431),
]


@pytest.mark.parametrize(("more", "status"), OVERSIZED_OR_INVALID)
def test_invalid_or_oversized_headers_are_rejected(
    client: Client, more: list[tuple[bytes, bytes]], status: int
) -> None:
    reply = client.ask(b"/", *more)

    assert reply.status == status or reply.reset == 1
    assert client.ask().body == b"ok"  # Other requests are unaffected.


def test_listener_cannot_raise_the_header_limits_of_http2() -> None:
    generous = replace(LISTENER, limits=ListenerLimits(header_size=200_000, header_count=1_000))
    many = [(b"x-%d" % number, b"1") for number in range(257)]
    large = [(b"x-%d" % number, b"a" * 8_192) for number in range(9)]
    with Origin(answer) as origin, Proxy([origin], listener=generous) as proxy, connect(proxy) as client:
        assert [client.ask(b"/", *fields).status for fields in (many, large)] == [431, 431]
        assert not origin.requests
        assert [client.ask(b"/", *fields).status for fields in (many[:250], large[:7])] == [200, 200]


SMUGGLING = [
    (b"transfer-encoding", b"chunked"),
    (b"connection", b"close"),
    (b"upgrade", b"websocket"),
    (b"x-a", b"1\r\nhost: b"),
    (b"x-a", b"1\nx"),
    (b"x:a", b"1"),
    (b"X-A", b"1"),
    (b":path", b"/2"),
    (b"content-length", b" 0"),
]


@pytest.mark.parametrize("more", SMUGGLING)
def test_smuggling_attempt_fails_only_its_stream(client: Client, more: tuple[bytes, bytes]) -> None:
    reply = client.ask(b"/echo", more)

    assert (reply.reset or reply.status) in (1, 400)
    assert client.ask().body == b"ok"


def test_non_ascii_path_is_percent_encoded() -> None:
    with Origin(answer) as origin, Proxy([origin]) as proxy, connect(proxy) as client:
        assert client.ask("/größe?q=ö".encode()).status == 200

    assert origin.requests[0].startswith(b"GET /gr%C3%B6%C3%9Fe?q=%C3%B6 HTTP/1.1\r\n")


def test_rst_stream_aborts_the_request(proxy: Proxy, client: Client) -> None:
    stream = client.send(b"/big", method=b"POST", end=False)
    until(lambda: proxy.running, "a request that runs")
    client.h2.reset_stream(stream, 8)
    client.flush()

    until(lambda: not proxy.running, "its end")
    assert client.ask().body == b"ok"


def test_preface_may_arrive_byte_by_byte(proxy: Proxy) -> None:
    with proxy.connect() as sock:
        for at in range(len(PREFACE)):
            sock.sendall(PREFACE[at : at + 1])
        sock.sendall(SETTINGS)
        assert sock.recv(9)[3:4] == b"\4"


def test_listener_with_http2_disabled_returns_505() -> None:
    with Origin(answer) as origin, Proxy([origin], listener=replace(LISTENER, http2=False)) as off:
        assert off.talk(PREFACE).startswith(b"HTTP/1.1 505 ")


@pytest.mark.parametrize(("http2", "spoken"), [(True, "h2"), (False, "http/1.1")])
def test_alpn(http2: bool, spoken: str) -> None:
    context = trusting_context()
    context.set_alpn_protocols(["h2", "http/1.1"])
    with (
        serving(listener=replace(LISTENER, http2=http2)) as (proxy, origin),
        connected(proxy, context=context) as sock,
    ):
        assert sock.selected_alpn_protocol() == spoken
        if http2:
            assert Client(sock).ask().body == b"ok"
            assert b"\r\nX-Forwarded-Proto: https\r\n" in origin.requests[0]


def test_http1_after_negotiating_h2_is_a_protocol_error() -> None:
    """HAProxy's health checks do this."""
    context = trusting_context()
    context.set_alpn_protocols(["h2"])
    with serving() as (proxy, _), connected(proxy, context=context) as sock:
        sock.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
        last = read_all(sock)
        reasons = proxy.reading.refresh().sum_by("lb_http2_goaways_total", "reason")

    assert last.endswith(bytes(7) + b"invalid HTTP/2 connection preface")  # last stream ID 0, PROTOCOL_ERROR
    assert reasons == {("protocol_error",): 1.0}


def test_goaway_from_grpc_go_is_not_an_error() -> None:
    """grpc-go sends its own last stream ID instead of the server's (RFC 9113 6.8)."""
    context = trusting_context()
    context.set_alpn_protocols(["h2"])
    with serving() as (proxy, _), connected(proxy, context=context) as sock:
        assert Client(sock).ask().body == b"ok"
        sock.sendall(frame(7, 0, 0, b"\0\0\0\1" + bytes(4)))
        read_all(sock)
        reasons = proxy.reading.refresh().sum_by("lb_http2_goaways_total", "reason")

    assert reasons == {("no_error",): 1.0}


def test_host_with_a_different_certificate_gets_421() -> None:
    """Browsers reuse a connection for other sites if its certificate seems to cover them."""
    context = trusting_context()
    context.set_alpn_protocols(["h2"])
    with serving() as (proxy, _), connected(proxy, context=context) as sock:
        client = Client(sock)

        def ask(name: bytes) -> int:
            client.authority = name
            return client.ask().status

        assert [ask(b"a.example"), ask(b"x.wild.example"), ask(b"unknown.example:7")] == [
            200, 421, 200]  # fmt: skip
        client.authority = b"x.wild.example"
        assert client.ask(b"/", (b"content-type", b"application/grpc-web")).status == 421


def test_curl(proxy: Proxy) -> None:
    form = "%{http_version} %{size_download}"
    command = ["curl", "-sS", "--http2-prior-knowledge", "-w", form, "-o", "/dev/null", "-T", "-"]
    done = subprocess.run(
        [*command, f"http://127.0.0.1:{proxy.port}/big"], input=BIG, capture_output=True, check=True
    )

    assert done.stdout == b"2 300000"


def test_curl_sees_that_an_upload_is_refused(proxy: Proxy) -> None:
    command = ["curl", "-sS", "--http2-prior-knowledge", "-w", "%{http_code}", "-o", "/dev/null"]
    done = subprocess.run(
        [*command, "-T", "-", f"http://127.0.0.1:{proxy.port}/small"],
        input=BIG * 20,
        capture_output=True,
        check=True,
    )

    assert done.stdout == b"413"


def test_inactive_connection_times_out() -> None:
    listener = replace(LISTENER, timeouts=ListenerTimeouts(header=0.3, idle=0.5))
    with Origin(answer) as origin, Proxy([origin], listener=listener) as proxy:
        with connect(proxy) as client:
            assert client.wait_for_end() == [0]
        assert proxy.talk(PREFACE)  # No SETTINGS frame follows.
        with connect(proxy) as client:
            client.sock.sendall(frame(1, 4, 1, b"x" * 99)[:50])  # An incomplete HEADERS frame.
            assert client.wait_for_end() == [0]


def test_reload_of_trusted_proxies_affects_open_connections() -> None:
    """This holds even if the client repeats identical headers."""
    claim = (b"x-forwarded-for", b"192.0.2.1")
    with Origin(answer) as origin, Proxy([origin]) as proxy, connect(proxy) as client:
        assert claim[1] not in client.ask(b"/echo", claim).body
        listener = replace(proxy.listener, trusted_proxies=("127.0.0.1",))
        proxy.install(replace(proxy._plans, listeners=(listener,)))

        assert claim[1] in client.ask(b"/echo", claim).body


def test_drain_does_not_abort_a_reader_that_is_pausing() -> None:
    with (
        Origin(answer) as origin,
        Proxy([origin], narrow=True) as proxy,
        Client(proxy.connect_slowly()) as client,
    ):
        client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 2**20})
        client.h2.increment_flow_control_window(2**20)
        streams = [client.send(b"/big") for _ in range(3)]
        connection = only_connection(proxy)
        until(lambda: connection.write_paused and connection.deadline > monotonic() + 2, "the stall timeout")

        proxy.call(connection.close_when_idle)
        proxy.await_ticks(3)

        assert [len(client.wait(each).body) for each in streams] == [len(BIG)] * 3


def test_slow_reader_gets_complete_responses() -> None:
    """No stream times out while the socket makes progress, and closing loses no data."""
    with Origin(answer) as origin, Proxy([origin], narrow=True) as proxy:
        with Client(proxy.connect_slowly()) as client:
            client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 2**20})
            client.h2.increment_flow_control_window(2**20)
            client.flush()
            streams = [client.send(b"/big") for _ in range(3)]
            connection = only_connection(proxy)
            until(lambda: len(origin.requests) == 3 and connection.write_paused, "a reader that lags")
            lag = connection.streams.values
            until(lambda: all(each.write_paused for each in tuple(lag())), "answers that wait")
            for each in (*lag(), *lag()):
                proxy.call(partial(each.on_deadline, monotonic()))
            assert [len(client.wait(each).body) for each in streams] == [len(BIG)] * 3

        with Client(proxy.connect_slowly()) as client:
            stream = client.send(b"/some")
            until(lambda: len(origin.requests) == 4 and not proxy.running, "an answer")
            connection = only_connection(proxy)
            until(lambda: not connection.streams, "its last octet on the socket")
            proxy.call(lambda: connection.terminate("drain"))
            proxy.call(lambda: connection.on_deadline(monotonic()))
            assert client.wait(stream).ended


def test_drain_sends_a_graceful_goaway_first() -> None:
    with Origin(answer) as origin, Proxy([origin]) as leaving, connect(leaving) as client:
        stream = client.send(b"/", method=b"POST", end=False)
        until(lambda: leaving.running, "a request that runs")
        leaving.call(lambda: [each.drain() for each in leaving.server.clients])
        while not client.goaways:
            client.read()
        client.h2.end_stream(stream)
        client.flush()

        assert client.goaways[0].last_stream_id == 2**31 - 1
        assert client.wait(stream).body == b"ok"
        assert client.wait_for_end() == [0, 0]
        assert read_all(client.sock) == b""
