"""Latency histograms leave out the time that says nothing about the speed of a backend or a site."""

import pytest

from harness.waiting import until
from harness.wire.proxy import Connection, Origin, Proxy, read_all, read_response, response, response_script

DELAY_TICKS, DELAY_S = 3, 0.3  # The delay that must not be measured, and a lower bound of its length.
BACKEND, REQUEST = "lb_backend_first_byte_seconds", "lb_request_duration_seconds"
WEBSOCKET = b"Connection: upgrade\r\nUpgrade: websocket\r\n"


def measured(proxy: Proxy, name: str) -> float:
    """Wait until a histogram has an observation, and return it in seconds."""
    until(lambda: proxy.reading.refresh().histogram(name).observations, "the request is counted")
    return proxy.reading.histogram(name).seconds


def test_slow_request_headers_are_not_the_latency_of_the_backend() -> None:
    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(b"GET / HTTP/1.1\r\n")
        until(lambda: any(getattr(each, "_head_started", 0) for each in proxy.http_clients), "it has begun")
        proxy.await_ticks(DELAY_TICKS)
        sock.sendall(b"Host: a\r\n\r\n")
        read_response(sock)

        assert measured(proxy, BACKEND) <= measured(proxy, REQUEST) - DELAY_S


def test_slow_request_body_is_not_the_latency_of_the_backend() -> None:
    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\na")
        until(lambda: origin.connections, "the attempt has begun")
        proxy.await_ticks(2 * DELAY_TICKS)
        sock.sendall(b"b")
        read_response(sock)

        assert measured(proxy, BACKEND) <= measured(proxy, REQUEST) - 1.5 * DELAY_S


@pytest.mark.parametrize(
    ("request_fields", "response_head", "is_latency"),
    [
        (WEBSOCKET, b"101 Switching Protocols\r\n" + WEBSOCKET, False),
        (b"", b"200 OK\r\nContent-Type: text/event-stream\r\n", False),
        (b"", b"200 OK\r\nContent-Type: text/html\r\n", True),
    ],
    ids=["websocket", "event stream", "slow page"],
)
def test_lifetime_of_a_stream_is_not_latency(
    request_fields: bytes, response_head: bytes, is_latency: bool
) -> None:
    def script(connection: Connection, _: int) -> None:
        connection.request()
        connection.send(b"HTTP/1.1 %b\r\n" % response_head)
        proxy.await_ticks(DELAY_TICKS)
        connection.close()

    with Origin(script) as origin, Proxy([origin]) as proxy:
        with proxy.connect() as sock:
            sock.sendall(
                b"GET / HTTP/1.1\r\nHost: a\r\n%b\r\n" % (request_fields or b"Connection: close\r\n")
            )
            read_all(sock)

        after_headers = measured(proxy, REQUEST) - measured(proxy, BACKEND)
        assert (after_headers > DELAY_S / 2) is is_latency
