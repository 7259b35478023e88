"""Clients and backends that disconnect, stall or send invalid HTTP, at any byte."""

import socket
import struct
import time
from collections.abc import Callable
from dataclasses import replace

import pytest

from harness.daemons.daemon import free_ports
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
from lb.model import (
    Endpoint,
    Health,
    ListenerLimits,
    ListenerTimeouts,
    Retries,
    Route,
    Upstream,
    UpstreamTimeouts,
)
from lb.proxy.backends import http1

CHUNKED = b"Transfer-Encoding: chunked\r\n"
POST = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\n\r\nbody"


def refused_address() -> str:
    """Return an address on which nothing listens."""
    [port] = free_ports(1)  # Never used as an ephemeral port.
    return f"127.0.0.1:{port}"


@pytest.mark.parametrize(
    ("raw_bytes", "status"),
    [
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n", 400),  # a TLS hello
        (b"GET / HTTP/2.0\r\nHost: a\r\n\r\n", 505),
        (b"GET /\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost: a\r\nHost: a\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost: a b\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost : a\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost: a\r\nX: 1\r\n folded\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost: a\nX: 1\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost: a\r\nX: 1\rY: 2\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost: a\r\nX: \x00\r\n\r\n", 400),
        (b"GET /\xff\x7f HTTP/1.1\r\nHost: a\r\n\r\n", 400),
        (b"PRI / HTTP/1.1\r\nHost: a\r\n\r\n", 501),
        (b"CONNECT a:80 HTTP/1.1\r\nHost: a:80\r\n\r\n", 501),
        (b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n" + CHUNKED + b"\r\n", 400),
        (b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\nContent-Length: 1\r\n\r\nx", 400),
        (b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: +1\r\n\r\nx", 400),
        (b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1_0\r\n\r\nx", 400),
        (b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: gzip\r\n\r\n", 400),
        (b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: gzip, chunked\r\n\r\n", 501),
        (b"POST / HTTP/1.0\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", 400),
        (b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n", 400),
        (b"GET /" + b"x" * 9000 + b" HTTP/1.1\r\nHost: a\r\n\r\n", 414),
        (b"GET /" + b"x" * 9000, 414),
        (b"GET / HTTP/1.1\r\nHost: a\r\n" + b"X: y\r\n" * 101 + b"\r\n", 431),
        (b"GET / HTTP/1.1\r\nHost: a\r\nX: " + b"y" * 40_000 + b"\r\n\r\n", 431),
        (b"GET / HTTP/1.1\r\nHost: a\r\nX: " + b"y" * 40_000, 431),
        (b"GET /../x HTTP/1.1\r\nHost: a\r\n\r\n", 400),
        (b"GET /%00 HTTP/1.1\r\nHost: a\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost: a\r\nExpect: 42\r\n\r\n", 417),
    ],
)
def test_bad_requests(raw_bytes: bytes, status: int) -> None:
    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy:
        reply = proxy.talk(raw_bytes)
        good = proxy.talk(GET_CLOSE)

    assert reply.startswith(b"HTTP/1.1 %d " % status), reply[:200]
    assert b"\r\nConnection: close\r\n" in reply
    assert b"\r\nProxy-Status: lb-00000000; error=" in reply
    assert reply.count(b"HTTP/1.1 ") == 1
    assert good.startswith(b"HTTP/1.1 200")
    assert len(origin.requests) <= 1 + (status == 400)


def test_refused_connection_fails_no_request() -> None:
    gone = Endpoint("gone", refused_address())
    with Origin(response_script(response())) as origin, Proxy([gone, origin]) as proxy:
        post_close = POST.replace(b"Host", b"Connection: close\r\nHost")
        responses = [proxy.talk(data) for data in [GET_CLOSE, post_close] * 6]

    assert all(reply.startswith(b"HTTP/1.1 200") for reply in responses)
    assert len(origin.requests) == 12


def test_requests_succeed_if_all_but_one_backend_refuse() -> None:
    gone = [Endpoint(f"gone{n}", refused_address()) for n in range(5)]
    with Origin(response_script(response())) as origin, Proxy([*gone, origin]) as proxy:
        responses = [proxy.talk(GET_CLOSE)[:12] for _ in range(12)]

    assert set(responses) == {b"HTTP/1.1 200"}


def test_all_backends_refuse() -> None:
    gone = Endpoint("gone", refused_address())
    with Proxy([gone]) as proxy:
        reply = proxy.talk(GET_CLOSE)

    assert reply.startswith(b"HTTP/1.1 502 ")
    assert b"error=connection_refused" in reply
    assert b"Retry-After: 1" in reply


def test_no_backend_at_all() -> None:
    with Proxy([]) as proxy:
        reply = proxy.talk(GET_CLOSE)

    assert reply.startswith(b"HTTP/1.1 503 ")
    assert b"error=destination_unavailable" in reply
    assert b"Retry-After: 1" in reply


def test_closed_idle_connection_fails_no_request() -> None:
    """The backend closes unannounced after each response, which the proxy may not have seen."""

    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(response())

    with Origin(script) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        for data in [GET, POST] * 200:
            if data is POST:  # A POST can only avoid a close that the kernel has seen.
                until(lambda: all(each.sock.fileno() == -1 for each in origin.connections))
            sock.sendall(data)
            head, _ = read_response(sock)
            assert head.startswith(b"HTTP/1.1 200")
    assert len(origin.requests) == 400


def test_backend_crash_on_a_reused_connection_gets_no_free_retry() -> None:
    """A close long after the request was sent is not an idle-close race."""

    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(response())
        connection.request()
        worked = time.monotonic() + http1.CLOSE_RACE_S
        until(lambda: time.monotonic() > worked)

    upstream = Upstream("app", retries=Retries(attempts=1))
    with Origin(script) as origin, Proxy([origin], upstream=upstream) as proxy, proxy.connect() as sock:
        sock.sendall(GET)
        assert read_response(sock)[0].startswith(b"HTTP/1.1 200")
        sock.sendall(GET)
        assert read_response(sock)[0].startswith(b"HTTP/1.1 502 ")
    assert len(origin.requests) == 2


def test_dropped_request_is_not_reported_as_an_idle_close() -> None:
    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(response())
        connection.request()
        worked = time.monotonic() + 2 * http1.PROMPT_CLOSE_S
        until(lambda: time.monotonic() > worked)

    with Origin(script) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(GET)
        assert read_response(sock)[0].startswith(b"HTTP/1.1 200")
        sock.sendall(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n")
        assert b"closed the connection before the response was complete" in read_response(sock)[1]


def test_backend_that_closes_exactly_at_reuse() -> None:
    """The backend reads the second request and closes. GET is retried; POST is not."""

    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(response())
        connection.request()

    with Origin(script) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(GET)
        assert read_response(sock)[0].startswith(b"HTTP/1.1 200")
        sock.sendall(POST)
        head, _ = read_response(sock)
        assert head.startswith(b"HTTP/1.1 502 "), "a POST that may have been seen is not repeated"
        assert sum(request.startswith(b"POST") for request in origin.requests) == 1

        def failures() -> dict[tuple[str, ...], float]:
            return proxy.reading.refresh().sum_by("lb_failures_total", "method", "code", "outcome")

        until(lambda: failures() == {("POST", "502", "backend_stale"): 1}, "it to be counted so")
        for _ in range(50):
            sock.sendall(GET)
            assert read_response(sock)[0].startswith(b"HTTP/1.1 200")


def test_backend_that_closes_after_each_response() -> None:
    """uWSGI does this unannounced. Only the first few POSTs may fail."""

    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(response())

    lost = 0
    with Origin(script) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        for request in (POST, POST, GET) * 50:
            sock.sendall(request)
            lost += not read_response(sock)[0].startswith(b"HTTP/1.1 200")
    assert lost <= 3


@pytest.mark.parametrize("reset", [False, True])
def test_backend_disconnects_at_every_byte(reset: bool) -> None:
    whole = response(b"0123456789")
    head_size = whole.index(b"\r\n\r\n") + 4
    cut = 0

    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(whole[:cut])
        if reset:
            connection.reset()

    with Origin(script) as origin, Proxy([origin]) as proxy:
        for cut in range(len(whole)):
            reply = proxy.talk(GET_CLOSE)
            if cut < head_size:
                assert reply.startswith(b"HTTP/1.1 502"), (cut, reply)
            else:
                # The response has started, so it is truncated. A RST may discard even the headers.
                assert reply.startswith(b"HTTP/1.1 200") or not reply
                assert len(reply.partition(b"\r\n\r\n")[2]) < 10
        until(lambda: proxy.clients == 0, "every client connection forgotten")
    assert len(origin.requests) == head_size * 2 + 10, "retried once, unless the headers were complete"


@pytest.mark.parametrize("reset", [False, True])
@pytest.mark.parametrize("raw_bytes", [GET, POST])
def test_client_disconnects_at_every_byte(raw_bytes: bytes, reset: bool) -> None:
    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy:
        for cut in range(len(raw_bytes) + 1):
            with proxy.connect() as sock:
                sock.sendall(raw_bytes[:cut])
                if reset:
                    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        until(lambda: proxy.clients == 0, "every client connection forgotten")
        assert proxy.talk(GET_CLOSE).startswith(b"HTTP/1.1 200")
    whole = [request for request in origin.requests if request.startswith(b"POST")]
    assert all(request.endswith(b"body") for request in whole)


def test_client_gone_mid_upload_ends_the_backend_request() -> None:
    ends: list[bytes] = []

    def script(connection: Connection, number: int) -> None:
        while data := connection.sock.recv(65536):
            ends.append(data)
        ends.append(b"END")

    with Origin(script) as origin, Proxy([origin]) as proxy:
        with proxy.connect() as sock:
            sock.sendall(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 100\r\n\r\nhalf")
            until(lambda: b"half" in b"".join(ends), "the half body at the backend")
        until(lambda: ends[-1] == b"END" or origin.connections[0].sock.fileno() == -1, "its end")


@pytest.mark.parametrize(
    ("backend_response", "why"),
    [
        (b"HTTP/2.0 200 OK\r\n\r\n", "status line"),
        (b"220 smtp ready\r\n\r\n", "malformed"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nab", "Content-Length"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: -1\r\n\r\n", "malformed"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", "both"),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip\r\n\r\n", "Transfer-Encoding"),
        (b"HTTP/1.1 200 OK\r\nX : 1\r\n\r\n", "malformed"),
        (b"HTTP/1.1 200 OK\r\nX: 1\n\r\n\r\n", "malformed"),
        (b"HTTP/1.1 200 OK\r\nX: " + b"y" * 70_000, "65536"),
        (b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: x\r\n\r\n", "upgrade"),
    ],
)
def test_bad_responses(backend_response: bytes, why: str) -> None:
    with Origin(response_script(backend_response)) as origin, Proxy([origin]) as proxy:
        reply = proxy.talk(GET_CLOSE)
        until(lambda: proxy.server.worker.failed, "the request's record")
        assert proxy.server.worker.failed[-1].backend_error

    final = reply.rpartition(b"HTTP/1.1 ")[2]
    if reply.startswith(b"HTTP/1.1 103"):
        assert len(origin.requests) == 1
    else:
        assert final.startswith(b"502 "), reply
        assert why.encode() in final or b"http_protocol_error" in final
        assert len(origin.requests) == 1, "an invalid response is not retried"


def test_bytes_after_a_response_never_reach_a_client() -> None:
    def script(connection: Connection, number: int) -> None:
        while connection.request() is not None:
            connection.send(response(b"%d" % number) + response(b"poison"))

    with Origin(script) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        bodies = []
        for _ in range(3):
            sock.sendall(GET)
            bodies.append(read_response(sock)[1])
    assert bodies == [b"1", b"2", b"3"]
    assert len(origin.connections) == 3


def stalling(raw_bytes: bytes) -> Callable[[Connection, int], None]:
    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(raw_bytes)
        connection.request()

    return script


def test_slow_response_headers_cause_504_without_a_retry() -> None:
    upstream = Upstream("app", timeouts=UpstreamTimeouts(response_header=0.3))
    with Origin(stalling(b"HTTP/1.1 200")) as origin, Proxy([origin], upstream=upstream) as proxy:
        reply = proxy.talk(GET_CLOSE)

    assert reply.startswith(b"HTTP/1.1 504 ")
    assert b"timeouts.response_header" in reply
    assert len(origin.requests) == 1


def test_stalled_response_body_is_aborted() -> None:
    upstream = Upstream("app", timeouts=UpstreamTimeouts(stall=0.3))
    whole = response(b"0123456789")
    with Origin(stalling(whole[:-3])) as origin, Proxy([origin], upstream=upstream) as proxy:
        reply = proxy.talk(GET_CLOSE)

    assert not reply.endswith(b"789")
    assert len(origin.requests) == 1


def test_connect_timeout_causes_504() -> None:
    upstream = Upstream("app", timeouts=UpstreamTimeouts(connect=0.3), retries=Retries(attempts=1))
    with socket.create_server(("127.0.0.1", 0), backlog=0) as full:
        # Fill the accept queue, so that the kernel drops further SYNs.
        fillers = [socket.socket() for _ in range(4)]
        for filler in fillers:
            filler.setblocking(False)
            filler.connect_ex(full.getsockname())
        hole = Endpoint("hole", f"127.0.0.1:{full.getsockname()[1]}")
        with Proxy([hole], upstream=upstream) as proxy:
            reply = proxy.talk(GET_CLOSE)
        for filler in fillers:
            filler.close()

    assert reply.startswith(b"HTTP/1.1 504 ")
    assert b"timeouts.connect" in reply


def test_slow_request_headers_cause_408_and_idle_connections_close() -> None:
    listener = replace(LISTENER, timeouts=ListenerTimeouts(header=0.3, stall=0.3, idle=0.3))
    with Origin(response_script(response())) as origin, Proxy([origin], listener=listener) as proxy:
        assert proxy.talk(b"GET / HT").startswith(b"HTTP/1.1 408 ")
        assert proxy.talk(b"") == b""
        assert b"timeouts.stall" in proxy.talk(POST[:-2])
        until(lambda: proxy.clients == 0)


def test_body_over_the_routes_limit() -> None:
    route = Route("up", path="/", upstream="app", body_max=10)
    with Origin(response_script(response())) as origin, Proxy([origin], routes=[route]) as proxy:
        responses = [
            proxy.talk(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 11\r\n\r\n" + b"x" * 11),
            proxy.talk(b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\nb\r\n" + b"x" * 11),
        ]

    for reply in responses:
        assert reply.startswith(b"HTTP/1.1 413 "), reply
        assert b"route.up.body_max" in reply


def test_route_timeout_causes_504() -> None:
    route = Route("slow", path="/", upstream="app", timeout=0.3)
    with Origin(stalling(b"")) as origin, Proxy([origin], routes=[route]) as proxy:
        reply = proxy.talk(GET_CLOSE)

    assert reply.startswith(b"HTTP/1.1 504 ")
    assert b"route.slow.timeout" in reply


def test_shutdown_returns_503_for_aborted_requests() -> None:
    """Regression: without a response, wget, libcurl and others sent the POST again."""
    with Origin(stalling(b"")) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(POST)
        until(lambda: origin.requests, "a request that runs")
        proxy.call(lambda: proxy.listeners.drain(0.0))
        reply = read_all(sock)

    assert reply.startswith(b"HTTP/1.1 503 ")
    assert b"instance.drain_timeout" in reply


def test_connections_over_the_limit_get_503() -> None:
    listener = replace(LISTENER, limits=ListenerLimits(connections=2))
    with Origin(response_script(response())) as origin, Proxy([origin], listener=listener) as proxy:
        with proxy.connect() as one, proxy.connect() as two:
            for sock in (one, two):
                sock.sendall(GET)
                read_response(sock)
            with proxy.connect() as three:
                assert read_all(three).startswith(b"HTTP/1.1 503 ")
        until(lambda: proxy.clients == 0)
        assert proxy.talk(GET_CLOSE).startswith(b"HTTP/1.1 200")


def test_unhealthy_backends_get_no_traffic_unless_all_are_unhealthy() -> None:
    with (
        Origin(response_script(response(b"a"))) as a,
        Origin(response_script(response(b"b"))) as b,
        Proxy([a, b], upstream=Upstream("app", checked=True)) as proxy,
        proxy.connect() as sock,
    ):

        def seen() -> set[bytes]:
            bodies = set()
            for _ in range(6):
                sock.sendall(GET)
                bodies.add(read_response(sock)[1])
            return bodies

        assert seen() == {b"a", b"b"}
        proxy.install(verdicts={a.address: Health.UNHEALTHY, b.address: Health.HEALTHY})
        assert seen() == {b"b"}
        proxy.install(verdicts={a.address: Health.UNHEALTHY, b.address: Health.UNHEALTHY})
        assert seen() == {b"a", b"b"}


def test_first_healthy_backend_does_not_get_all_traffic() -> None:
    """Regression: after a start or a new health check, one backend briefly got everything."""
    with (
        Origin(response_script(response(b"a"))) as a,
        Origin(response_script(response(b"b"))) as b,
        Origin(response_script(response(b"c"))) as c,
        Proxy([a, b], upstream=Upstream("app", checked=True)) as proxy,
    ):
        proxy.install(verdicts={a.address: Health.HEALTHY, b.address: Health.CHECKING})
        assert {proxy.talk(GET_CLOSE)[-1:] for _ in range(6)} == {b"a", b"b"}

        proxy.install(endpoints=[Endpoint(each.address, each.address) for each in (a, b, c)])
        assert {proxy.talk(GET_CLOSE)[-1:] for _ in range(9)} == {b"a", b"b"}, "c has just come"

        proxy.install(verdicts={a.address: Health.HEALTHY, b.address: Health.UNHEALTHY})
        assert {proxy.talk(GET_CLOSE)[-1:] for _ in range(6)} == {b"a"}


def test_slow_client_pauses_the_backend() -> None:
    size = 64 * 1024 * 1024
    sent = [0]

    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % size)
        piece = b"x" * 65536
        for _ in range(size // len(piece)):
            connection.send(piece)
            sent[0] += len(piece)

    with Origin(script) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(GET_CLOSE)
        assert sock.recv(1000).startswith(b"HTTP/1.1 200")
        last = -1

        def settled() -> bool:
            nonlocal last
            before, last = last, sent[0]
            return before == last

        until(settled)
        assert sent[0] < size / 2
        assert len(read_all(sock)) > size - 1000
        assert len(origin.requests) == 1
