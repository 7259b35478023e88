"""A running daemon keeps serving other clients during all four modes of slowhttptest."""

from __future__ import annotations

import http.client
import statistics
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from harness.daemons.daemon import Daemon, until
from harness.wire.clients import backend

ATTACKERS: Final = 300
SECONDS: Final = 6
REQUESTS: Final = 400
WARM_UP: Final = 50
FASTER_IS_NOISE_S: Final = 0.010  # p99 latency noise on a busy machine
MODES: Final = {
    "slow headers": ["-H", "-i", "1", "-x", "24"],
    "slow body": ["-B", "-i", "1", "-s", "8192", "-x", "10"],
    "slow read": ["-X", "-w", "512", "-y", "1024", "-n", "1", "-z", "32", "-k", "3"],
    "range": ["-R", "-a", "10", "-b", "3000"],
}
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


def p99(daemon: Daemon) -> float:
    """Return the p99 latency in seconds of sequential requests, all of which must succeed."""
    connection = http.client.HTTPConnection("127.0.0.1", daemon.port, timeout=60)
    took = []
    try:
        for _ in range(WARM_UP + REQUESTS):
            start = time.perf_counter()
            connection.request("GET", "/etag")
            response = connection.getresponse()
            assert (response.status, response.read()) == (200, b"new")
            took.append(time.perf_counter() - start)
    finally:
        connection.close()
    return statistics.quantiles(took[WARM_UP:], n=100)[98]


def open_connections(daemon: Daemon) -> float:
    lines = daemon.admin("/metrics").text.splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith("lb_connections{"))


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.needs("slowhttptest")
def test_other_clients_are_served_during_an_attack(daemon: Daemon, mode: str) -> None:
    before = p99(daemon)
    url = f"http://127.0.0.1:{daemon.port}/bytes"
    command = ["slowhttptest", *MODES[mode], "-c", str(ATTACKERS), "-r", str(ATTACKERS), "-u", url,
               "-l", str(SECONDS), "-p", "3"]  # fmt: skip
    attack = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    try:
        if mode != "range":  # Range clients get a response immediately and disconnect.
            until(lambda: open_connections(daemon) > ATTACKERS / 2, "the attack is in progress")
        during = min(p99(daemon) for _ in range(3))
        out, _ = attack.communicate(timeout=SECONDS * 5)
    finally:
        attack.kill()
        attack.communicate()
    assert b"service available:" in out
    assert b"NO" not in out.rpartition(b"service available:")[2][:40], out[-2000:]
    # The listener's timeouts eventually close all attacking connections.
    until(lambda: open_connections(daemon) == 0, "every attacker gone")
    # Measure the baseline again, in case the machine has become busier.
    without = max(before, p99(daemon), FASTER_IS_NOISE_S)
    assert during < 2 * without, (before, during, without)
