"""Event streams and long polls get longer timeouts than other responses."""

import socket
import threading

import pytest

from harness.wire.proxy import DEADLINE_S, GET, Connection, Origin, Proxy, read_response, response, until
from lb.http import long_lived
from lb.model import Upstream, UpstreamTimeouts

EVENTS = b"Content-Type: text/event-stream"


@pytest.mark.parametrize(
    ("target", "field"),
    [
        (b"/", EVENTS),
        (b"/", b"X-Accel-Buffering: no"),
        (b"/", EVENTS + b"\r\nContent-Security-Policy: " + b"x" * 5000),
        (b"/api/v1/pods?resourceVersion=7&watch=true", b"Content-Type: application/json"),
        (b"/api/v1/namespaces/a/pods/b/log?follow=true&tailLines=1", b"Content-Type: text/plain"),
        (b"/v1.41/containers/c/wait?condition=next-exit", b"Content-Type: application/json"),
    ],
    ids=["events", "unbuffered", "long head", "kubectl get -w", "kubectl logs -f", "docker run"],
)
def test_event_streams_are_exempt_from_the_stall_timeout(target: bytes, field: bytes) -> None:
    """Regression: a stream that was idle for a minute was closed, and browsers missed events."""
    happens = threading.Event()

    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(b"HTTP/1.1 200 OK\r\n%b\r\n\r\ndata: 1\n\n" % field)
        happens.wait(DEADLINE_S)
        connection.send(b"data: 2\n\n")
        connection.close()

    upstream = Upstream("app", timeouts=UpstreamTimeouts(stall=0.1))
    with Origin(script) as origin, Proxy([origin], upstream=upstream) as proxy, proxy.connect() as sock:
        sock.sendall(GET.replace(b"/", target, 1))
        until(lambda: b"data: 1" in sock.recv(65_536), "the first")
        proxy.await_ticks(3)  # Each tick exceeds the stall timeout.
        (client,) = proxy.http_clients
        socket_of = client._transport.get_extra_info
        asks = proxy.call(lambda: socket_of("socket").getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE))
        assert asks, "who vanishes would be kept for as long"
        happens.set()
        assert b"data: 2" in sock.recv(65_536)


def test_stream_that_is_never_silent_limits_the_wait_for_acknowledgements() -> None:
    """TCP sends no keepalive probes while a heartbeat is unacknowledged."""
    checked = threading.Event()

    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(b"HTTP/1.1 200 OK\r\n\r\nheartbeat\n")
        checked.wait(DEADLINE_S)
        connection.close()

    with Origin(script) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(GET)
        until(lambda: b"heartbeat" in sock.recv(65_536), "the first heartbeat")
        (client,) = proxy.http_clients
        option = socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT
        timeout_ms = proxy.call(lambda: client._transport.get_extra_info("socket").getsockopt(*option))
        checked.set()
    assert timeout_ms == 120_000


@pytest.mark.parametrize(
    ("target", "follows"),
    [
        (b"/apis/apps/v1/deployments?watch=1", True),
        (b"/k8s/clusters/c-1/api/v1/pods?limit=1&watch=True&x", True),
        (b"/api/v1/pods?watch=false", False),
        (b"/api/v1/pods?rewatch=true", False),
        (b"/api/v1/pods", False),
        (b"/videos?watch=1", False),
        (b"/?/api/&watch=1", False),
        (b"/couch/db/_changes?since=now&feed=continuous", True),
        (b"/db/_changes?since=0", False),
        (b"/syncthing/rest/events?since=7", True),
        (b"/rest/events", False),
        (b"/v1.41/events?filters=%7B%7D", True),
        (b"/v1.41/build?t=a", True),
        (b"/v4.3.1/libpod/containers/c/logs?follow=true", True),
        (b"/v1.41/containers/json", False),
        (b"/v1/events", False),
        (b"/v2.0/videos/events", False),
    ],
)
def test_streaming_requests_are_recognised_by_their_target(target: bytes, follows: bool) -> None:
    assert long_lived.is_watch_or_follow_url(target) is follows


@pytest.mark.parametrize(
    "request_",
    [
        GET.replace(b"/", b"/v1/kv/a?index=7", 1),
        GET.replace(b"\r\n\r\n", b"\r\nX-SignalR-User-Agent: Microsoft SignalR/10.0 (Browser)\r\n\r\n"),
        b"POST /http-bind HTTP/1.1\r\nHost: a\r\nContent-Length: 7\r\n\r\n<body/>",
    ],
    ids=["Consul", "SignalR", "BOSH"],
)
def test_long_polls_are_exempt_from_the_response_header_timeout(request_: bytes) -> None:
    """Regression: long polls got a 504 every 30 seconds, which counted against the backend."""
    requested, happens = threading.Event(), threading.Event()

    def script(connection: Connection, number: int) -> None:
        connection.request()
        requested.set()
        happens.wait(DEADLINE_S)
        connection.send(response(b"news"))

    upstream = Upstream("app", timeouts=UpstreamTimeouts(response_header=0.1))
    with Origin(script) as origin, Proxy([origin], upstream=upstream) as proxy, proxy.connect() as sock:
        sock.sendall(request_)
        assert requested.wait(DEADLINE_S)
        proxy.await_ticks(3)  # Each tick exceeds the response header timeout.
        happens.set()
        assert read_response(sock)[1] == b"news"


@pytest.mark.parametrize(
    ("target", "polls"),
    [
        (b"/v1/kv/a?index=7", True),
        (b"/v1/catalog/services?stale=&index=7", True),
        (b"/consul/v1/health/service/web?index=7&passing=1", True),
        (b"/v1/jobs?index=7&wait=300000ms", True),
        (b"/v1/kv/a?wait=5m", False),  # Returns immediately without an index.
        (b"/v1/catalog/products?index=7", False),
        (b"/v1/books?index=7", False),
        (b"/books?index=7&wait=5m", False),
        (b"/_matrix/client/v3/sync?since=s1&timeout=30000", True),
        (b"/_matrix/client/v3/sync", False),
        (b"/sync?timeout=30000", False),
        (b"/_cluster/health?wait_for_status=green&timeout=50s", True),
        (b"/_snapshot/all/1?wait_for_completion=true", True),
        (b"/_cluster/health", False),
        (b"/jobs?wait_for_completion=true", False),
        (b"/http-bind", True),
        (b"/chat/http-bind/", True),
        (b"/cometd", True),
        (b"/app/cometd/59.0/connect", True),
        (b"/cometd/handshake", False),
        (b"/longpolling/poll", True),
        (b"/api/v4/jobs/request", True),
        (b"/api/v4/jobs/7/trace", False),
    ],
)
def test_long_polls_are_recognised_by_their_target(target: bytes, polls: bool) -> None:
    assert long_lived.is_long_poll_target(target) is polls


def test_long_poll_gets_the_normal_timeout_once_its_client_closes() -> None:
    requested, over = threading.Event(), threading.Event()

    def script(connection: Connection, number: int) -> None:
        connection.request()
        requested.set()
        over.wait(DEADLINE_S)

    upstream = Upstream("app", timeouts=UpstreamTimeouts(response_header=0.1))
    with Origin(script) as origin, Proxy([origin], upstream=upstream) as proxy, proxy.connect() as sock:
        sock.sendall(GET.replace(b"/", b"/v1/kv/a?index=7", 1))
        assert requested.wait(DEADLINE_S)
        proxy.await_ticks(3)
        assert proxy.running
        sock.shutdown(socket.SHUT_WR)
        until(lambda: not proxy.running, "the request ends")
        over.set()


def test_idle_event_stream_ends_when_its_client_closes() -> None:
    """This holds even if the backend ignores the half-close."""
    over = threading.Event()

    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(b"HTTP/1.1 200 OK\r\n%b\r\n\r\ndata: 1\n\n" % EVENTS)
        over.wait(DEADLINE_S)

    upstream = Upstream("app", timeouts=UpstreamTimeouts(stall=0.1))
    with Origin(script) as origin, Proxy([origin], upstream=upstream) as proxy:
        with proxy.connect() as sock:
            sock.sendall(GET)
            until(lambda: b"data: 1" in sock.recv(65_536), "the first")
            proxy.await_ticks(3)  # The long timeout applies by now.
        until(lambda: not proxy.running, "the request ends")
        over.set()
