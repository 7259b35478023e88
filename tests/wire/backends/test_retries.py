"""Retries on other backends, and the queue of requests that wait for a backend."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from harness.wire.plugin import plugin, proxy_with_hooks
from harness.wire.proxy import (
    DEADLINE_S,
    GET_CLOSE,
    Connection,
    Origin,
    Proxy,
    read_response,
    response,
    response_script,
    until,
)
from lb.model import Endpoint, Retries, Upstream, UpstreamLimits

pytestmark = pytest.mark.core

POST = b"POST / HTTP/1.1\r\nHost: a\r\nConnection: close\r\nContent-Length: 4\r\n\r\nbody"
PUT = GET_CLOSE.replace(b"GET", b"PUT")
PUT_MUCH = PUT.replace(b"\r\n\r\n", b"\r\nContent-Length: 50000\r\n\r\n") + bytes(range(250)) * 200
BUSY = response(b"busy", status=b"503 Service Unavailable")


@pytest.mark.parametrize("raw_bytes", [GET_CLOSE, PUT, PUT_MUCH])
def test_listed_statuses_are_retried_on_another_backend(raw_bytes: bytes) -> None:
    upstream = Upstream("app", retries=Retries(statuses=(503,)))
    with (
        Origin(response_script(BUSY)) as busy,
        Origin(response_script(response(b"good"))) as good,
        Proxy([busy, good], upstream=upstream) as proxy,
    ):
        responses = {proxy.talk(raw_bytes)[-4:] for _ in range(6)}

    assert responses == {b"good"}
    assert busy.requests
    body = raw_bytes.partition(b"\r\n\r\n")[2]
    assert {request.partition(b"\r\n\r\n")[2] for request in good.requests} == {body}


def test_listed_status_is_returned_if_no_retry_is_possible() -> None:
    upstream = Upstream("app", retries=Retries(statuses=(503,)))
    with Origin(response_script(BUSY)) as one, Origin(response_script(BUSY)) as two:
        with Proxy([one, two], upstream=upstream) as proxy:
            assert proxy.talk(GET_CLOSE).endswith(b"busy")
            assert len(one.requests) + len(two.requests) == 2
            assert proxy.talk(POST).endswith(b"busy"), "not repeated: it may have been done"
            assert len(one.requests) + len(two.requests) == 3
        with Proxy([one], upstream=upstream) as proxy:
            assert proxy.talk(GET_CLOSE).endswith(b"busy")


def test_404_can_be_retried_on_another_mirror() -> None:
    """apt sees this when an index lists a file that has not reached all mirrors yet."""
    upstream = Upstream("app", retries=Retries(statuses=(404,)))
    with (
        Origin(response_script(response(b"none", status=b"404 Not Found"))) as late,
        Origin(response_script(response(b"good"))) as good,
        Proxy([late, good], upstream=upstream) as proxy,
    ):
        assert {proxy.talk(GET_CLOSE)[-4:] for _ in range(6)} == {b"good"}
        assert late.requests
        assert not proxy.reading.refresh().total("lb_backend_errors_total"), "it answered"


@pytest.mark.parametrize(
    ("header", "rest"),
    [
        (b'"new"', b"rest"),
        (b'"old"', b"whole"),
        (b'"old"\r\nIf-Range: "old"', b"whole"),
        (b'"new"\r\nIf-Range: "old"', b"whole"),
        (b"Thu, 02 Jan 2025 00:00:00 GMT", b"rest"),
        (b"Wed, 01 Jan 2025 00:00:00 GMT", b"whole"),
    ],
)
def test_range_response_that_violates_if_range_is_refetched(header: bytes, rest: bytes) -> None:
    """WhiteNoise, aiohttp and others ignore If-Range and send a partial response."""

    def script(connection: Connection, number: int) -> None:
        while request := connection.request():
            dated = (b'ETag: "new"', b"Last-Modified: Thu, 02 Jan 2025 00:00:00 GMT")
            if b"\r\nRange: " in request:
                part = (*dated, b"Content-Range: bytes 1-4/5")
                connection.send(response(b"rest", *part, status=b"206 Partial Content"))
            else:
                assert b"If-Range" not in request
                connection.send(response(b"whole", *dated))

    raw_request = b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\nRange: bytes=1-\r\nIf-Range: "
    with Origin(script) as origin, Proxy([origin]) as proxy:
        assert proxy.talk(raw_request + header + b"\r\n\r\n").partition(b"\r\n\r\n")[2] == rest


RESUME = b' / HTTP/1.1\r\nHost: a\r\nConnection: close\r\nRange: bytes=1-\r\nIf-Range: "old"\r\n'
NEW_RANGE = response(b"rest", b'ETag: "new"', b"Content-Range: bytes 1-4/5", status=b"206 Partial Content")


@pytest.mark.parametrize("retries", [Retries(), Retries(attempts=1)], ids=["budget", "attempts"])
def test_range_of_another_version_is_refetched_whatever_the_retry_limits(retries: Retries) -> None:
    def script(connection: Connection, number: int) -> None:
        while request := connection.request():
            # The download never ends, so its repetition would hold the budget.
            connection.send(NEW_RANGE if b"\r\nRange: " in request else response(b"whole")[:-1])

    upstream = Upstream("app", retries=retries)
    with Origin(script) as origin, Proxy([origin], upstream=upstream) as proxy, ExitStack() as downloads:
        for _ in range(12):
            client = downloads.enter_context(proxy.connect())
            client.sendall(b"GET" + RESUME + b"\r\n")
            assert client.recv(12) == b"HTTP/1.1 200"


@pytest.mark.parametrize(
    ("raw_request", "attempts"),
    [
        (b"GET" + RESUME + b"\r\n", 2),
        (b"POST" + RESUME + b"Content-Length: 0\r\n\r\n", 1),
    ],
    ids=["a range again", "not idempotent"],
)
def test_range_of_another_version_that_cannot_be_replaced_gets_502(raw_request: bytes, attempts: int) -> None:
    def script(connection: Connection, number: int) -> None:
        while connection.request():
            connection.send(NEW_RANGE)

    with Origin(script) as origin, Proxy([origin]) as proxy:
        reply = proxy.talk(raw_request)

    assert reply.startswith(b"HTTP/1.1 502 ")
    assert b"ignored If-Range" in reply
    assert len(origin.requests) == attempts


def test_unlisted_statuses_are_not_retried() -> None:
    upstream = Upstream("app", retries=Retries(statuses=(502,)))
    with (
        Origin(response_script(BUSY)) as busy,
        Origin(response_script(response(b"good"))) as good,
        Proxy([busy, good], upstream=upstream) as proxy,
    ):
        assert {proxy.talk(GET_CLOSE)[-4:] for _ in range(4)} == {b"busy", b"good"}


def test_non_idempotent_setting_retries_any_method() -> None:
    def closing(connection: Connection, number: int) -> None:
        connection.request()

    upstream = Upstream("app", retries=Retries(non_idempotent=True))
    with (
        Origin(closing) as bad,
        Origin(response_script(response(b"good"))) as good,
        Proxy([bad, good], upstream=upstream) as proxy,
    ):
        assert {proxy.talk(POST)[-4:] for _ in range(4)} == {b"good"}
        assert bad.requests


def test_all_in_flight_requests_of_a_dead_backend_are_retried() -> None:
    """These are new connections, so their close is a failure and not an idle-close race."""
    has_died, has_stopped = threading.Event(), threading.Event()
    together = threading.Barrier(20, has_died.set)

    def dying(connection: Connection, number: int) -> None:
        connection.request()
        if has_died.is_set():  # The proxy must abort this outlier probe when it stops.
            has_stopped.wait(DEADLINE_S)
        else:
            together.wait(DEADLINE_S)

    with (
        Origin(dying) as one,
        Origin(response_script(response(b"good"))) as good,
        Proxy([one, good]) as proxy,
        ThreadPoolExecutor(40) as clients,
    ):
        responses = list(clients.map(proxy.talk, [GET_CLOSE] * 40))
    has_stopped.set()

    assert [reply[-4:] for reply in responses] == [b"good"] * 40


def test_read_only_webdav_methods_are_retried() -> None:
    def closing(connection: Connection, number: int) -> None:
        connection.request()

    with (
        Origin(closing) as bad,
        Origin(response_script(response(b"good"))) as good,
        Proxy([bad, good]) as proxy,
    ):
        for method in (b"PROPFIND", b"REPORT"):
            asked = POST.replace(b"POST", method)
            assert {proxy.talk(asked)[-4:] for _ in range(2)} == {b"good"}

    assert bad.requests


def test_requests_over_the_backend_limit_are_queued() -> None:
    go = threading.Event()
    running: list[int] = []
    most: list[int] = []

    def script(connection: Connection, number: int) -> None:
        while (request := connection.request()) is not None:
            running.append(1)
            most.append(len(running))
            go.wait(DEADLINE_S)
            running.pop()
            connection.send(response(request.split()[1]))

    upstream = Upstream("app", limits=UpstreamLimits(requests_per_backend=2, queue=10, queue_timeout=60))
    with Origin(script) as origin, Proxy([origin], upstream=upstream) as proxy:
        socks = [proxy.connect() for _ in range(8)]
        for number, sock in enumerate(socks):
            sock.sendall(b"GET /%d HTTP/1.1\r\nHost: a\r\n\r\n" % number)
            until(lambda: len(origin.requests) == min(number + 1, 2))  # noqa: B023
        go.set()
        bodies = [read_response(sock)[1] for sock in socks]
        for sock in socks:
            sock.close()

    assert bodies == [b"/%d" % number for number in range(8)]
    assert max(most) == 2


def test_queue_timeout_and_full_queue_cause_503() -> None:
    go = threading.Event()

    def script(connection: Connection, number: int) -> None:
        connection.request()
        go.wait(DEADLINE_S)
        connection.send(response(b"late"))

    upstream = Upstream("app", limits=UpstreamLimits(requests_per_backend=1, queue=1, queue_timeout=0.3))
    with Origin(script) as origin, Proxy([origin], upstream=upstream) as proxy:
        first, second = proxy.connect(), proxy.connect()
        first.sendall(GET_CLOSE)
        until(lambda: origin.requests)
        second.sendall(GET_CLOSE)
        full = proxy.talk(GET_CLOSE)
        timed_out = second.recv(1000)
        go.set()
        assert read_response(first)[1] == b"late"
        first.close()
        second.close()

    assert full.startswith(b"HTTP/1.1 503 ")
    assert b"error=connection_limit_reached" in full
    assert b"the queue of requests waiting for a backend is full" in full
    assert timed_out.startswith(b"HTTP/1.1 503 ")
    assert b"error=connection_limit_reached" in timed_out
    assert b"timed out in the queue while waiting for an available backend" in timed_out
    assert b"\r\nRetry-After: " in timed_out  # Its value depends on the time since the first 503.


def test_disconnect_frees_a_slot_in_the_queue() -> None:
    go = threading.Event()

    upstream = Upstream("app", limits=UpstreamLimits(requests_per_backend=1, queue=2, queue_timeout=60.0))
    with Origin(response_script(response(), go)) as origin, Proxy([origin], upstream=upstream) as proxy:
        queue = proxy.server.config.upstreams["app"].dispatcher.queue
        socks = [proxy.connect() for _ in range(4)]
        socks[0].sendall(GET_CLOSE)
        until(lambda: origin.requests, "a busy backend")
        for number, sock in enumerate(socks[1:3], 1):
            sock.sendall(GET_CLOSE)
            until(lambda: len(queue) == number, "it waits")  # noqa: B023
        socks[2].close()
        until(lambda: proxy.clients == 3, "the last of them gone")
        socks[3].sendall(GET_CLOSE)
        until(lambda: proxy.running >= 3, "another in its place")
        go.set()
        for sock in (socks[0], socks[1], socks[3]):
            assert read_response(sock)[1] == b"ok"
            sock.close()


def test_request_that_left_the_queue_is_not_forwarded() -> None:
    go = threading.Event()

    upstream = Upstream("app", limits=UpstreamLimits(requests_per_backend=1, queue=5, queue_timeout=9))
    with Origin(response_script(response(), go)) as origin, Proxy([origin], upstream=upstream) as proxy:
        first, leaving, last = proxy.connect(), proxy.connect(), proxy.connect()
        first.sendall(b"GET /1 HTTP/1.1\r\nHost: a\r\n\r\n")
        until(lambda: origin.requests)
        leaving.sendall(b"GET /2 HTTP/1.1\r\nHost: a\r\n\r\n")
        until(lambda: proxy.clients == 3)
        leaving.setsockopt(1, 13, b"\1\0\0\0\0\0\0\0")
        leaving.close()
        until(lambda: proxy.clients == 2)
        last.sendall(b"GET /3 HTTP/1.1\r\nHost: a\r\n\r\n")
        go.set()
        assert read_response(first)[1] == b"ok"
        assert read_response(last)[1] == b"ok"
        first.close()
        last.close()

    assert [request.split()[1] for request in origin.requests] == [b"/1", b"/3"]


def test_queued_request_uses_a_newly_added_backend() -> None:
    """Regression: queued requests kept waiting after backends were added."""
    go = threading.Event()

    upstream = Upstream("app", limits=UpstreamLimits(requests_per_backend=1, queue_timeout=60.0))
    with (
        Origin(response_script(response(b"held"), go)) as busy,
        Origin(response_script(response(b"new"))) as new,
        Proxy([busy], upstream=upstream) as proxy,
        proxy.connect() as first,
        proxy.connect() as second,
    ):
        first.sendall(GET_CLOSE)
        until(lambda: busy.requests)
        second.sendall(GET_CLOSE)
        until(lambda: proxy.server.config.upstreams["app"].dispatcher.queue, "it waits")
        proxy.install(endpoints=[Endpoint(each.address, each.address) for each in (busy, new)])
        assert read_response(second)[1] == b"new"
        go.set()
        assert read_response(first)[1] == b"held"


def test_requests_avoid_a_backend_at_its_limit() -> None:
    go = threading.Event()

    def holding(connection: Connection, number: int) -> None:
        connection.request()
        go.wait(DEADLINE_S)
        connection.send(response(b"held"))

    upstream = Upstream("app", limits=UpstreamLimits(requests_per_backend=1))
    with (
        Origin(holding) as full,
        Origin(response_script(response(b"free"))) as free,
        Proxy([Endpoint("full", full.address), free], upstream=upstream) as proxy,
    ):
        held = proxy.connect()
        while not full.requests:
            held.close()
            held = proxy.connect()
            held.sendall(GET_CLOSE)
            until(lambda: full.requests or len(free.requests))
            free.requests.clear()
        assert {proxy.talk(GET_CLOSE)[-4:] for _ in range(6)} == {b"free"}
        go.set()
        held.close()


def test_on_finish_reports_every_attempt() -> None:
    def resetting(connection: Connection, number: int) -> None:
        connection.request()  # An earlier reset would count as a refused connection.
        if number == 1:
            connection.reset()
        else:
            connection.send(response())

    hooks = """
    def start(self):
        self.ends = []
    def on_request(self, req):
        req.prefer("a")
    def on_finish(self, req, end):
        self.ends.append(end)
    """
    with Origin(resetting) as one, \
            Origin(response_script(response(b"b"))) as two:  # fmt: skip
        endpoints = [Endpoint("a", one.address), Endpoint("b", two.address)]
        with proxy_with_hooks(endpoints, {"one": hooks}) as proxy:
            proxy.talk(GET_CLOSE)
            until(lambda: plugin(proxy).ends, "an end")
            [end] = plugin(proxy).ends

    first, second = end.tries
    assert (first.backend, first.outcome) == ("a", "backend_reset")
    assert (second.backend, second.outcome) == ("a", "ok")
    assert 0 <= first.started_after <= first.started_after + first.seconds <= second.started_after
    assert second.started_after + second.seconds <= end.seconds
