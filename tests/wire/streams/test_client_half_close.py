"""Clients that half-close: most have disconnected, but some still wait for a response."""

import socket
import threading

import pytest

from harness.wire.proxy import GET, Connection, Origin, Proxy, read_all, response, until
from lb.model import Retries, Upstream, UpstreamLimits


@pytest.mark.parametrize("begun", [b"", response(b"half and half")[:-5]])
def test_half_close_is_forwarded_and_the_backend_can_still_respond(begun: bytes) -> None:
    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(begun)
        assert connection.sock.recv(1) == b""
        connection.send(response(b"half and half")[len(begun) :])

    with Origin(script) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(GET)
        sock.shutdown(socket.SHUT_WR)
        assert read_all(sock).endswith(b"half and half")
        assert len(origin.requests) == 1


def test_requests_pipelined_before_a_half_close_get_responses() -> None:
    def script(connection: Connection, number: int) -> None:
        connection.request()
        assert connection.sock.recv(1) == b""
        connection.send(response(b"%d" % number))

    with Origin(script) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(GET)
        until(lambda: origin.requests, "the first request")
        sock.sendall(GET)
        sock.shutdown(socket.SHUT_WR)
        assert read_all(sock).count(b"HTTP/1.1 200") == 2


def test_backend_closing_after_a_half_close_is_not_a_failure() -> None:
    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.sock.recv(1)

    with Origin(script) as origin, Proxy([origin]) as proxy:
        for _ in range(2):
            with proxy.connect() as sock:
                sock.sendall(GET)
                until(lambda: proxy.running == 1, "the request")
            until(lambda: proxy.running == 0, "its end")
        assert not proxy.reading.refresh().total("lb_backend_errors_total", kind="reset")
        assert len(origin.requests) == 2  # Nothing was retried.


@pytest.mark.parametrize(
    ("request_", "waited", "counted"),
    [(GET, 0.0, 1), (GET, 3600.0, 0), (GET.replace(b" / ", b" /v1/health/a?index=7 "), 0.0, 0)],
)
def test_request_abandoned_after_a_long_wait_is_a_backend_error(
    monkeypatch: pytest.MonkeyPatch, request_: bytes, waited: float, counted: int
) -> None:
    monkeypatch.setattr("lb.proxy.exchanges.judging.ABANDONED_S", waited)

    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.sock.recv(1)

    with Origin(script) as origin, Proxy([origin]) as proxy:
        with proxy.connect() as sock:
            sock.sendall(request_)
            until(lambda: origin.requests, "the request")
        until(lambda: proxy.running == 0, "its end")
        errors = proxy.reading.refresh().sum_by("lb_backend_errors_total", "kind")
        assert errors.get(("abandoned",), 0) == counted


@pytest.mark.parametrize(("accept", "failed"), [(b"text/html", 1), (b"text/event-stream", 0)])
def test_request_whose_client_gives_up_has_failed(accept: bytes, failed: int) -> None:
    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.sock.recv(1)

    with Origin(script) as origin, Proxy([origin]) as proxy:
        with proxy.connect() as sock:
            sock.sendall(b"GET / HTTP/1.1\r\nHost: a\r\nAccept: %b\r\n\r\n" % accept)
            until(lambda: origin.requests, "the request")
            sock.settimeout(1)
            with pytest.raises(TimeoutError):
                sock.recv(1)
        until(lambda: proxy.running == 0, "its end")

        rows = proxy.call(proxy.server.worker.results.take)

        assert [each["result"] for row in rows for each in row["failures"]] == ["timeout"] * failed
        assert proxy.reading.refresh().total("lb_failures_total", code="499") == failed


@pytest.mark.parametrize(("early", "late", "failed"), [(b"ab", b"", 1), (b"a", b"b", 0)])
def test_slow_upload_is_not_a_wait_for_the_backend(early: bytes, late: bytes, failed: int) -> None:
    def script(connection: Connection, number: int) -> None:
        while connection.sock.recv(4096):
            pass

    with Origin(script) as origin, Proxy([origin]) as proxy:
        with proxy.connect() as sock:
            sock.sendall(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\n" + early)
            until(lambda: proxy.running, "the request")
            sock.settimeout(1.5)
            with pytest.raises(TimeoutError):
                sock.recv(1)
            sock.sendall(late)
        until(lambda: proxy.running == 0, "its end")

        assert sum(row["failure_count"] for row in proxy.call(proxy.server.worker.results.take)) == failed


def test_half_closed_client_gets_a_retryable_response_as_is() -> None:
    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.sock.recv(1)  # Wait for the forwarded half-close.
        connection.send(response(b"busy", status=b"503 Busy"))

    upstream = Upstream("app", retries=Retries(statuses=(503,)))
    with (
        Origin(script) as one,
        Origin(script) as other,
        Proxy([one, other], upstream=upstream) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(GET)
        sock.shutdown(socket.SHUT_WR)
        assert read_all(sock).endswith(b"busy")


@pytest.mark.parametrize("ahead", [b"", GET])
def test_queued_request_is_dropped_when_its_client_closes(ahead: bytes) -> None:
    resume = threading.Event()

    def script(connection: Connection, number: int) -> None:
        while connection.request():
            resume.wait(30)
            connection.send(response())

    upstream = Upstream("app", limits=UpstreamLimits(requests_per_backend=1, queue_timeout=60.0))
    with Origin(script) as origin, Proxy([origin], upstream=upstream) as proxy:
        with proxy.connect() as first:
            first.sendall(GET)
            until(lambda: origin.requests, "the first request")
            with proxy.connect() as second:
                second.sendall(GET + ahead)
                until(lambda: proxy.clients == 2, "the second client")
            until(lambda: proxy.clients == 1, "its end")
            resume.set()
            first.recv(65536)
        until(lambda: proxy.running == 0, "the end")
        assert len(origin.requests) == 1


def wait_in_vain(sock: socket.socket) -> None:
    sock.settimeout(1)
    with pytest.raises(TimeoutError):
        sock.recv(1)


@pytest.mark.parametrize("gives_up", [True, False])
def test_late_response_is_a_failure_only_if_the_client_gave_up(gives_up: bool) -> None:
    resume = threading.Event()

    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.sock.recv(1)  # Wait for the forwarded half-close.
        resume.wait(30)
        connection.send(response())

    with Origin(script) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(GET)
        if gives_up:
            until(lambda: origin.requests, "the request")
            wait_in_vain(sock)
        sock.shutdown(socket.SHUT_WR)
        wait_in_vain(sock)
        resume.set()

        until(lambda: proxy.reading.refresh().total("lb_requests_total", code="200") == 1, "its end")
        failures = proxy.reading.refresh().sum_by("lb_failures_total", "code", "outcome")
        assert failures == ({("499", "ok"): 1} if gives_up else {})


def test_request_whose_client_gives_up_in_the_queue_has_failed() -> None:
    resume = threading.Event()

    def script(connection: Connection, number: int) -> None:
        connection.request()
        resume.wait(30)

    upstream = Upstream("app", limits=UpstreamLimits(requests_per_backend=1, queue_timeout=60.0))
    with Origin(script) as origin, Proxy([origin], upstream=upstream) as proxy, proxy.connect() as first:
        first.sendall(GET)
        until(lambda: origin.requests, "the first request")
        with proxy.connect() as second:
            second.sendall(GET)
            until(lambda: proxy.reading.refresh().total("lb_queue_length"), "the second request")
            wait_in_vain(second)

        until(lambda: proxy.reading.refresh().total("lb_failures_total", code="499") == 1, "its failure")
        resume.set()
