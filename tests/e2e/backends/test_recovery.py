"""A recovered backend returns while its connections from before the fault are still open."""

import signal
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from select import select

import pytest

from e2e.backends.test_outliers import BUSY, ejected
from e2e.conftest import Make, config_of
from harness.daemons.daemon import WAIT_TIMEOUT_S, Backend, Daemon, until

OPEN_REQUESTS = 24  # Each worker almost certainly has one on each regular backend.
STICKY = f'plugins = [{{ use = "sticky", secret = "{"0123456789abcdef" * 4}" }}]'


@contextmanager
def long_polls(daemon: Daemon, backends: list[Backend]) -> Iterator[None]:
    """Keep requests open, and check that all of them have survived."""
    with ExitStack() as stack:
        expected = sum(each.requests for each in backends) + OPEN_REQUESTS
        address = "127.0.0.1", daemon.port
        clients = [
            stack.enter_context(socket.create_connection(address, WAIT_TIMEOUT_S))
            for _ in range(OPEN_REQUESTS)
        ]
        for client in clients:
            client.sendall(b"GET /hold HTTP/1.1\r\nHost: a\r\n\r\n")
        until(lambda: sum(each.requests for each in backends) == expected, "the long polls")
        yield
        assert not select(clients, [], [], 0)[0], "a long poll has ended early"
        for backend in backends:
            backend.hold.set()
        assert all(b" 200 " in client.recv(4096) for client in clients)


def reload(daemon: Daemon) -> None:
    daemon.write(daemon.config + "retries.attempts = 4\n")
    daemon.send(signal.SIGHUP)
    until(lambda: "reloaded" in daemon.log(), "the reload")


@pytest.mark.parametrize("setup", ["default", "sticky", "backup"])
def test_backend_returns_after_overlapping_faults_and_a_reload(
    backends: list[Backend], daemon: Make, setup: str
) -> None:
    first, second = backends
    config = config_of(backends, listener=STICKY if setup == "sticky" else "")
    if setup == "backup":
        config = config.replace(f'"{second.address}"', f'{{ address = "{second.address}", backup = true }}')
    one = daemon(config).start()
    one.workers()
    session = {}
    if setup == "sticky":
        response = until(lambda: found if (found := one.ask()).text == second.name else None, "a session")
        assert response is not None
        session["Cookie"] = response.headers["set-cookie"].partition(";")[0]

    with long_polls(one, backends):
        first.status = BUSY
        until(lambda: one.ask().status and ejected(one, first.address), "the ejection")
        second.status = BUSY
        first.status = "429 Too Many Requests"
        before = first.requests
        until(lambda: one.ask().status and first.requests >= before + 4, "trials that decide nothing")
        reload(one)
        first.status = "200 OK"

        until(lambda: one.ask(fields=session).status == 200 and not ejected(one, first.address), "its return")


def test_tcp_backend_returns_after_a_reload(backends: list[Backend], daemon: Make) -> None:
    first = backends[0]
    one = daemon(config_of(backends, listener='protocol = "tcp"')).start()
    one.workers()

    with long_polls(one, backends):
        first.stop_listening()
        until(lambda: one.ask().status and ejected(one, first.address), "the ejection")
        reload(one)

        with closing(Backend("again", port=first.port)):
            until(lambda: one.ask().text == "again" and not ejected(one, first.address), "its return")
