"""A running daemon keeps serving other clients during all four modes of slowhttptest."""

import http.client
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

import pytest

from harness.attackers import SLOW_ATTACKERS, SLOW_MODES, slow_attack
from harness.daemons.daemon import WAIT_TIMEOUT_S, Daemon, connection_to, until
from harness.wire.clients import backend

REQUESTS: Final = 100
OPEN: Final = "lb_connections{"
ACCEPTED: Final = "lb_connections_total{"
SHED: Final = 'lb_worker_shed_total{kind="connection"'
CONFIG: Final = """
[access_log]
output = "off"
[listener.web]
address = "127.0.0.1:{port}"
[upstream.app]
backends = ["%s"]
"""


@pytest.fixture
def daemon(tmp_path: Path) -> Iterator[Daemon]:
    with backend() as address:
        made = Daemon(tmp_path, CONFIG % address, workers=1)
        try:
            yield made.start()
        finally:
            made.end()


def assert_served(connection: http.client.HTTPConnection) -> None:
    """Send sequential requests, all of which must succeed. bench/guards/attacks.py measures their latency."""
    for _ in range(REQUESTS):
        connection.request("GET", "/etag")
        response = connection.getresponse()
        assert (response.status, response.read()) == (200, b"new")


def total(daemon: Daemon, *prefixes: str) -> float:
    """Return the sum of the metrics whose lines start with one of `prefixes`."""
    lines = daemon.admin("/metrics").text.splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith(prefixes))


@pytest.mark.heavy
@pytest.mark.parametrize("mode", SLOW_MODES)
@pytest.mark.needs("slowhttptest")
def test_other_clients_are_served_during_an_attack(daemon: Daemon, mode: str) -> None:
    """
    One client has connected before the attack, and another connects after the attackers.

    No client connects among them. If the machine leaves the worker too little CPU time to accept that burst,
    load shedding resets whichever connections wait in the accept queue, and that is intended.
    """
    with closing(connection_to(daemon.port, WAIT_TIMEOUT_S)) as client:
        assert_served(client)
        with slow_attack(mode, daemon.port, "/bytes"):
            if mode != "range":  # Range clients get a response immediately and disconnect.
                until(lambda: total(daemon, OPEN, SHED) > SLOW_ATTACKERS / 2, "the attack to be in progress")
            assert_served(client)
            until(lambda: total(daemon, ACCEPTED, SHED) > SLOW_ATTACKERS, "every attacker to arrive")
            assert daemon.ask("/etag").text == "new"
    until(lambda: total(daemon, OPEN) == 0, "every attacker to be gone")
    assert daemon.ask("/etag").text == "new"
