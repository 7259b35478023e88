"""Whose a connection to a backend is, and that nobody gets another's answer over it."""

from __future__ import annotations

import socket
import threading
from dataclasses import replace

import pytest

from lb.model import Drain, Endpoint, State, Upstream, UpstreamLimits
from lb.proxy import exchange, live_config
from lb.proxy.backends import backend_http1, idle_limit
from wire.kit import (
    DEADLINE_S,
    GET,
    Connection,
    Origin,
    Proxy,
    answering,
    read_response,
    response,
    until,
)

HEAD = GET.replace(b"GET", b"HEAD")
DELETE = GET.replace(b"GET", b"DELETE")
UPLOAD = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 100000\r\n\r\n" + bytes(100_000)
GET_WITH_CONTENT = b"GET / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nab"
FOLDED = GET_WITH_CONTENT.replace(b"GET", b"get")  # Some servers take it for GET.


def number_of(sock: socket.socket, request: bytes = GET) -> bytes:
    """Ask; return the number of the backend connection that answered, b"" without a body."""
    sock.sendall(request)
    if request == HEAD:
        answer = b""
        while not answer.endswith(b"\r\n\r\n"):
            answer += sock.recv(65536)
        return b""
    return read_response(sock)[1]


def saying_its_number(connection: Connection, number: int) -> None:
    while (request := connection.request()) is not None:
        whole = response(b"%d" % number)
        if request.startswith(b"HEAD "):
            whole = whole[:-1]
        if request.startswith(b"DELETE "):
            whole = b"HTTP/1.1 204 No Content\r\n\r\n"
        connection.send(whole)


# --- Octets that follow an answer ---------------------------------------------------------------


@pytest.mark.parametrize("first", [HEAD, GET_WITH_CONTENT, FOLDED])
def test_what_a_backend_may_still_say_is_never_the_next_answer(first: bytes) -> None:
    """waitress sends a body after HEAD too, and others take what a GET brings for a request."""
    with Origin(saying_its_number) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        assert number_of(sock) == number_of(sock) == b"1"
        number_of(sock, first)
        assert number_of(sock) == b"2"


@pytest.mark.parametrize("first", [DELETE, UPLOAD])
def test_a_connection_rests_after_what_some_backends_add_to(
    first: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """uWSGI sends a 204's body, if it has one; gunicorn closes after an upload it did not read."""
    with Origin(saying_its_number) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        monkeypatch.setattr(backend_http1, "REST_S", 60.0)
        monkeypatch.setattr(exchange, "REST_S", 60.0)
        sock.sendall(first)
        assert read_response(sock)[0].startswith(b"HTTP/1.1 20")
        assert number_of(sock) == number_of(sock) == b"2"
        assert proxy.idle == 2


def test_a_big_upload_is_the_last_where_the_backend_was_seen_closing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A busy gunicorn closes later after an upload it did not read than a connection can rest."""
    with Origin(saying_its_number) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        monkeypatch.setattr(exchange, "REST_S", 0.0)
        assert number_of(sock, UPLOAD) == number_of(sock) == b"1"
        proxy.backends[0].pool.wary_until = float("inf")
        uploaded = number_of(sock, UPLOAD)
        assert number_of(sock) != uploaded


def answering_once(connection: Connection, number: int) -> None:
    """As uWSGI does, without a word; a busy one closes only once the next request is there."""
    if connection.request() is not None:
        connection.send(response())
        connection.sock.recv(1, socket.MSG_PEEK)


def test_who_closes_after_each_answer_costs_one_post_and_no_more(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(idle_limit, "REST_S", 60.0)
    statuses = []
    with Origin(answering_once) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        for _ in range(10):
            sock.sendall(GET_WITH_CONTENT.replace(b"GET", b"POST"))
            statuses.append(read_response(sock)[0][9:12])
    assert statuses == [b"200", b"502", *[b"200"] * 8]


def test_a_big_upload_that_came_with_its_head_is_sent_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Nobody keeps it for another try, so it goes where no backend is about to close."""
    monkeypatch.setattr(idle_limit, "REST_S", 60.0)
    with Origin(answering_once) as origin, Proxy([origin]) as proxy:
        proxy._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1024 * 1024)
        with proxy.connect() as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1024 * 1024)
            for _ in range(3):  # The second learns it; each leaves a connection.
                assert number_of(sock) == b"ok"
            # Sent while the loop is here, it is read at once.
            proxy.call(lambda: sock.sendall(UPLOAD.replace(b"POST", b"PUT")))
            assert read_response(sock)[1] == b"ok"


def test_a_backend_that_was_tired_of_waiting_did_not_mean_the_next_request() -> None:
    """Some say 408 when they end an idle connection; it met a request that was on its way."""

    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(response(b"%d" % number))
        connection.request()
        connection.send(response(b"late", b"Connection: close", status=b"408 Request Timeout"))

    with Origin(script) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        assert number_of(sock) == b"1"
        assert number_of(sock) == b"2"
        sock.sendall(GET.replace(b"GET", b"POST"))
        assert read_response(sock)[0].startswith(b"HTTP/1.1 408 ")  # Its client may repeat it.


# --- Logins that belong to a connection -----------------------------------------------------------


def logging_in(connection: Connection, number: int) -> None:
    """As IIS: a challenge and its answer, and from then on the connection is that user's."""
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
def test_a_login_of_a_connection_stays_with_its_client(scheme: bytes) -> None:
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
        until(lambda: all(not each._owned for each in proxy.pools), "their logins gone")


@pytest.mark.parametrize("method", [b"HEAD", b"GET"])
def test_each_step_of_a_login_takes_the_same_connection(method: bytes) -> None:
    """Office asks by HEAD first, and logs in there."""
    with Origin(logging_in) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        for step in (b"hello", b"alice"):
            sock.sendall(asking(b"NTLM", step).replace(b"GET", method))
            until(lambda: proxy.running == 0, "the answer")
        assert len(origin.connections) == 1


@pytest.mark.parametrize("ticks", [0, 2])
def test_a_login_ends_with_its_backends_time(ticks: int) -> None:
    """Who has logged in at a backend that is draining, or was, begins anew elsewhere."""
    with (
        Origin(logging_in) as one,
        Origin(answering(response(b"other"))) as other,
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


def test_a_login_that_passes_the_limit_makes_no_room_for_others() -> None:
    go = threading.Event()

    def script(connection: Connection, number: int) -> None:
        while (request := connection.request()) is not None:
            if b"/slow" in request:
                go.wait(DEADLINE_S)
            connection.send(response())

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
        number_of(alice)
        stranger.sendall(GET)
        until(lambda: proxy.server.config.upstreams["app"]._queue, "somebody waits")
        go.set()
        assert read_response(bob)[1] == read_response(stranger)[1] == b"ok"


def test_an_upstream_among_very_many_leaves_no_connections_in_the_metrics(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(live_config, "SEEN_AT_ONCE", 0)
    others = tuple(Upstream(f"other{number}") for number in range(8))
    with Origin(answering(response())) as origin, Proxy([origin]) as proxy:
        plans = proxy._plans
        proxy.install(replace(plans, upstreams=(*plans.upstreams, *others)))
        with proxy.connect() as sock:
            number_of(sock)

        def shown() -> float:
            return proxy.reading.refresh().total("lb_backend_connections", upstream="app")

        until(lambda: shown() == 1, "the kept connection")
        listener = replace(proxy.listener, upstream=others[0].name)
        proxy.install(replace(plans, upstreams=others, listeners=(listener,)))
        until(lambda: shown() == 0, "its end")
