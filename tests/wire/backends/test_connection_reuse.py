"""Backend connection reuse never gives a client another client's response or login."""

import socket
import threading
import time
from dataclasses import replace

import pytest

from harness.wire.proxy import (
    DEADLINE_S,
    GET,
    Connection,
    Origin,
    Proxy,
    read_response,
    response,
    response_script,
    until,
)
from lb.model import Drain, Endpoint, Keepalive, Listener, State, Upstream, UpstreamLimits
from lb.proxy.backends import idle_estimator
from lb.proxy.backends.http1_pool import Http1Pool
from lb.proxy.exchanges import exchange
from lb.proxy.serving import live_config

pytestmark = pytest.mark.core

HEAD = GET.replace(b"GET", b"HEAD")
DELETE = GET.replace(b"GET", b"DELETE")
UPLOAD = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 100000\r\n\r\n" + bytes(100_000)
GET_WITH_CONTENT = b"GET / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nab"
FOLDED = GET_WITH_CONTENT.replace(b"GET", b"get")  # Some servers treat this as GET.


def number_of(sock: socket.socket, request: bytes = GET) -> bytes:
    """Send a request and return the backend connection's number, or b"" for HEAD."""
    sock.sendall(request)
    if request == HEAD:
        reply = b""
        while not reply.endswith(b"\r\n\r\n"):
            reply += sock.recv(65536)
        return b""
    return read_response(sock)[1]


def respond_with_number(connection: Connection, number: int) -> None:
    while (request := connection.request()) is not None:
        whole = response(b"%d" % number)
        if request.startswith(b"HEAD "):
            whole = whole[:-1]
        if request.startswith(b"DELETE "):
            whole = b"HTTP/1.1 204 No Content\r\n\r\n"
        connection.send(whole)


# --- Stray bytes after a response -----------------------------------------------------------------


@pytest.mark.parametrize("first", [HEAD, GET_WITH_CONTENT, FOLDED])
def test_connection_that_may_get_stray_bytes_is_not_reused(first: bytes) -> None:
    """waitress sends a body after HEAD, and other servers parse a GET body as a request."""
    with Origin(respond_with_number) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        assert number_of(sock) == number_of(sock) == b"1"
        number_of(sock, first)
        assert number_of(sock) == b"2"


@pytest.mark.parametrize("first", [DELETE, UPLOAD])
def test_reuse_is_delayed_after_a_204_or_a_large_upload(
    first: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """uWSGI may send a body with a 204; gunicorn closes after an upload it did not read."""
    with Origin(respond_with_number) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        monkeypatch.setattr("lb.http1.reuse.REUSE_DELAY_S", 60.0)
        monkeypatch.setattr(exchange, "REUSE_DELAY_S", 60.0)
        sock.sendall(first)
        assert read_response(sock)[0].startswith(b"HTTP/1.1 20")
        assert number_of(sock) == number_of(sock) == b"2"
        assert proxy.idle == 2


def test_no_reuse_after_a_large_upload_if_the_backend_was_seen_closing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """After an unread upload, a busy gunicorn may close later than the reuse delay."""
    with Origin(respond_with_number) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        monkeypatch.setattr(exchange, "REUSE_DELAY_S", 0.0)
        assert number_of(sock, UPLOAD) == number_of(sock) == b"1"
        proxy.backends[0].pool.avoid_race_until = float("inf")
        uploaded = number_of(sock, UPLOAD)
        assert number_of(sock) != uploaded


def test_own_idle_timeout_is_not_taken_for_that_of_the_backend() -> None:
    """Each such mistake would shorten the next idle timeout, until connections are hardly reused."""
    with Origin(respond_with_number) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        number_of(sock)
        until(lambda: proxy.idle == 1, "the connection to be pooled")
        pool = proxy.backends[0].pool
        assert isinstance(pool, Http1Pool)

        def expire_and_acquire() -> object:
            pool._idle[0].on_deadline(time.monotonic())
            return pool.acquire(time.monotonic())

        assert proxy.call(expire_and_acquire) is None
        assert pool.avoid_race_until == 0


@pytest.mark.parametrize(("announced", "seconds"), [(55, 40.0), (31, 30.0)])
def test_keep_alive_header_only_shortens_the_idle_timeout(announced: int, seconds: float) -> None:
    script = response_script(response(b"ok", b"Keep-Alive: timeout=%d" % announced))
    policy = Upstream("app", keepalive=Keepalive(idle_timeout=40.0))
    with Origin(script) as origin, Proxy([origin], upstream=policy) as proxy, proxy.connect() as sock:
        sock.sendall(GET)
        until(lambda: proxy.idle == 1, "the connection to be pooled")
        pool = proxy.backends[0].pool
        assert isinstance(pool, Http1Pool)

        assert pool._idle[0].deadline - pool._idle[0].idle_since == pytest.approx(seconds)


def answering_once(connection: Connection, number: int) -> None:
    """Close unannounced after one response, like a busy uWSGI: when the next request arrives."""
    if connection.request() is not None:
        connection.send(response())
        connection.sock.recv(1, socket.MSG_PEEK)


def test_backend_that_closes_after_each_response_fails_only_one_post(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idle_estimator, "REUSE_DELAY_S", 60.0)
    statuses = []
    with Origin(answering_once) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        for _ in range(10):
            sock.sendall(GET_WITH_CONTENT.replace(b"GET", b"POST"))
            statuses.append(read_response(sock)[0][9:12])
    assert statuses == [b"200", b"502", *[b"200"] * 8]


def test_large_upload_read_with_its_headers_avoids_a_closing_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The body is not retained for a retry, so it needs a connection that will stay open."""
    monkeypatch.setattr(idle_estimator, "REUSE_DELAY_S", 60.0)
    with Origin(answering_once) as origin, Proxy([origin]) as proxy:
        proxy._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1024 * 1024)
        with proxy.connect() as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1024 * 1024)
            # The second request detects the closing. Each leaves an idle connection.
            for _ in range(3):
                assert number_of(sock) == b"ok"
            # Sending from the loop makes the proxy read everything in one call.
            proxy.call(lambda: sock.sendall(UPLOAD.replace(b"POST", b"PUT")))
            assert read_response(sock)[1] == b"ok"


def test_408_on_a_reused_connection_is_retried_if_idempotent() -> None:
    """Some backends send 408 when closing an idle connection, which can cross a new request."""

    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(response(b"%d" % number))
        connection.request()
        connection.send(response(b"late", b"Connection: close", status=b"408 Request Timeout"))

    with Origin(script) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        assert number_of(sock) == b"1"
        assert number_of(sock) == b"2"
        sock.sendall(GET.replace(b"GET", b"POST"))
        assert read_response(sock)[0].startswith(b"HTTP/1.1 408 ")  # The client may retry it.


# --- Connection-based authentication --------------------------------------------------------------


def logging_in(connection: Connection, number: int) -> None:
    """Act like IIS: after a challenge and response, the connection belongs to that user."""
    challenged, user = False, b""
    while (request := connection.request()) is not None:
        token = request.partition(b"Authorization: ")[2].partition(b"\r\n")[0].partition(b" ")[2]
        if token == b"hello":
            challenged = True
        elif token and challenged:
            user = token
        status = b"200 OK" if user else b"401 No"
        connection.send(response(user, b"WWW-Authenticate: Negotiate 1234", status=status))


def asking(scheme: bytes, token: bytes) -> bytes:
    return GET.replace(b"\r\n\r\n", b"\r\nAuthorization: %b %b\r\n\r\n" % (scheme, token))


@pytest.mark.parametrize("scheme", [b"NTLM", b"Negotiate", b"negotiate", b"Kerberos"])
def test_authenticated_connection_is_pinned_to_its_client(scheme: bytes) -> None:
    upstream = Upstream("app", limits=UpstreamLimits(requests_per_backend=1))
    with (
        Origin(logging_in) as one,
        Origin(logging_in) as other,
        Proxy([one, other], upstream=upstream) as proxy,
    ):
        with proxy.connect() as alice, proxy.connect() as bob, proxy.connect() as stranger:
            for step in (b"hello", b"alice"):
                number_of(alice, asking(scheme, step))
                number_of(bob, asking(scheme, step.replace(b"alice", b"bob")))
            for _ in range(3):
                assert number_of(stranger) == b""
                assert number_of(alice) == b"alice"
                assert number_of(bob) == b"bob"
            assert proxy.idle >= 2
        until(lambda: proxy.clients == 0, "the clients gone")
        until(lambda: all(not each._pinned for each in proxy.pools), "their logins gone")


@pytest.mark.parametrize(
    ("first", "second", "user"),
    [
        (b"192.0.2.1", b"192.0.2.1", b"alice"),
        (b"192.0.2.1", b"192.0.2.2", b""),
        (b"192.0.2.1", b"unknown", b""),
        (b"unknown", b"unknown", b""),
    ],
)
def test_login_is_not_shared_by_the_clients_of_a_trusted_proxy(
    first: bytes, second: bytes, user: bytes
) -> None:
    def relayed(request: bytes, address: bytes) -> bytes:
        return request.replace(b"\r\n\r\n", b"\r\nX-Forwarded-For: %b\r\n\r\n" % address)

    listener = Listener("web", ("127.0.0.1:0",), upstream="app", trusted_proxies=("127.0.0.1",))
    with Origin(logging_in) as origin, Proxy([origin], listener=listener) as proxy, proxy.connect() as cdn:
        for step in (b"hello", b"alice"):
            number_of(cdn, relayed(asking(b"NTLM", step), first))
        assert number_of(cdn, relayed(GET, second)) == user


@pytest.mark.parametrize("method", [b"HEAD", b"GET"])
def test_all_steps_of_an_ntlm_login_use_one_connection(method: bytes) -> None:
    """Microsoft Office authenticates with HEAD requests first."""
    with Origin(logging_in) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        for step in (b"hello", b"alice"):
            sock.sendall(asking(b"NTLM", step).replace(b"GET", method))
            until(lambda: proxy.running == 0, "the answer")
        assert len(origin.connections) == 1


@pytest.mark.parametrize("ticks", [0, 2])
def test_pinned_connection_is_dropped_when_its_backend_drains(ticks: int) -> None:
    """The client starts again on another backend."""
    with (
        Origin(logging_in) as one,
        Origin(response_script(response(b"other"))) as other,
        Proxy([one], upstream=Upstream("app", drain=Drain(0.0, 0.0))) as proxy,
        proxy.connect() as sock,
    ):
        for step in (b"hello", b"alice"):
            number_of(sock, asking(b"NTLM", step))
        leaving = Endpoint(one.address, one.address, state=State.DRAINING)
        proxy.install(endpoints=[leaving, Endpoint(other.address, other.address)])
        proxy.await_ticks(ticks)
        assert number_of(sock) == b"other"
        until(lambda: proxy.idle == 1, "the old connection closed")


def test_request_on_a_pinned_connection_waits_for_a_place() -> None:
    """Any client can send the header that pins a connection, even to a backend that ignores it."""
    go = threading.Event()

    def script(connection: Connection, number: int) -> None:
        while (request := connection.request()) is not None:
            if b"/slow" in request:
                go.wait(DEADLINE_S)
            connection.send(response(b"%d" % number))

    upstream = Upstream("app", limits=UpstreamLimits(requests_per_backend=1, queue_timeout=60.0))
    with (
        Origin(script) as origin,
        Proxy([origin], upstream=upstream) as proxy,
        proxy.connect() as alice,
        proxy.connect() as bob,
        proxy.connect() as stranger,
    ):
        number_of(alice, asking(b"NTLM", b"hello"))
        bob.sendall(GET.replace(b"/ ", b"/slow "))
        until(lambda: len(origin.requests) == 2, "a busy backend")
        alice.sendall(GET)
        stranger.sendall(GET)
        until(lambda: len(proxy.server.config.upstreams["app"].dispatcher.queue) == 2, "two queued requests")
        go.set()
        assert read_response(alice)[1] == b"1"
        assert b"1" not in (read_response(bob)[1], read_response(stranger)[1])


def test_removed_upstream_among_many_clears_its_connection_metric(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live_config, "UPSTREAMS_PER_TICK", 0)
    others = tuple(Upstream(f"other{number}") for number in range(8))
    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy:
        plans = proxy._plans
        proxy.install(replace(plans, upstreams=(*plans.upstreams, *others)))
        with proxy.connect() as sock:
            number_of(sock)

        def shown() -> float:
            return proxy.reading.refresh().total("lb_backend_connections", upstream="app")

        until(lambda: shown() == 1, "the idle connection")
        listener = replace(proxy.listener, upstream=others[0].name)
        proxy.install(replace(plans, upstreams=others, listeners=(listener,)))
        until(lambda: shown() == 0, "its end")
