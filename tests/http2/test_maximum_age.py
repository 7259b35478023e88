"""The maximum age of HTTP/2 client connections and of WebSockets."""

import asyncio
import random
import threading
from contextlib import closing
from dataclasses import replace
from time import monotonic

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
from http2.harness import Client
from http2.test_reload_and_upgrade import asking
from lb.http2.graceful_shutdown import PYTHON_H2_SETTINGS, GracefulShutdown, ShutdownAction
from lb.model import Upstream
from lb.proxy.sockets.age_limit import AgeLimit
from lb.proxy.sockets.deadlines import DeadlineTimer

SHORT_LIVED = replace(LISTENER, http2_age_max=0.2)


def test_busy_client_reconnects_without_losing_a_request() -> None:
    with (
        Origin(response_script(response(b"ok"))) as origin,
        Proxy([origin], listener=SHORT_LIVED) as proxy,
        asking(proxy.port) as client,
    ):
        until(lambda: client.connections >= 3, "two reconnections")

    assert not client.failures


def test_request_outlives_the_maximum_age() -> None:
    release = threading.Event()

    def hold(connection: Connection, number: int) -> None:
        while (request := connection.request()) is not None:
            if b"/held" in request:
                release.wait(DEADLINE_S)
            connection.send(response(b"ok"))

    with (
        Origin(hold) as origin,
        Proxy([origin], listener=SHORT_LIVED) as proxy,
        Client(proxy.connect()) as client,
    ):
        held = client.send(b"/held")
        until(lambda: client.ask().status and client.goaways, "a GOAWAY")
        release.set()

        assert client.wait(held).body == b"ok"


def test_client_that_cannot_survive_a_goaway_never_gets_one_during_a_request() -> None:
    shutdown = GracefulShutdown()
    shutdown.identify_client(dict(PYTHON_H2_SETTINGS))

    assert not shutdown.start_if_harmless(0.0, longest_request_s=30.0)
    assert shutdown.start_if_harmless(1.0, longest_request_s=0.1)
    actions = {shutdown.advance(float(now), 2, 1) for now in range(1, 600)}
    assert actions == {ShutdownAction.HOLD_REQUESTS, ShutdownAction.START_REQUESTS}


def test_websocket_is_closed_at_its_maximum_age() -> None:
    upgrade = b"Connection: upgrade\r\nUpgrade: websocket\r\n\r\n"

    def accept(connection: Connection, number: int) -> None:
        while connection.request() is not None:
            connection.send(b"HTTP/1.1 101 Switching Protocols\r\n" + upgrade)

    policy = Upstream("app", websocket_age_max=0.5)
    with Origin(accept) as origin, Proxy([origin], upstream=policy) as proxy, proxy.connect() as sock:
        started = monotonic()
        sock.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n" + upgrade)

        assert read_all(sock).startswith(b"HTTP/1.1 101")
        assert monotonic() - started >= 0.4


def test_ages_are_spread_below_the_maximum() -> None:
    with closing(asyncio.new_event_loop()) as loop:
        timer, rng = DeadlineTimer(loop), random.Random(1)
        ages = [AgeLimit(1000.0, print, timer, rng).deadline - monotonic() for _ in range(100)]

    assert 790 < min(ages) < 820
    assert 980 < max(ages) <= 1000
