"""Free loopback ports, for the tests and the benchmarks. This module imports nothing from Accord."""

import contextlib
import itertools
import os
import socket
from collections.abc import Iterator

PORTS = range(10_000, 32_000)  # Below the kernel's ephemeral port range.


def own_ports() -> Iterator[int]:
    """Cycle through this process's share of the ports, starting at its own offset."""
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    # The qualification runs several copies of pytest concurrently, and gives each one a share.
    job, jobs = map(int, os.environ.get("TEST_PORT_SHARE", "0/1").split("/"))
    ours = PORTS[job::jobs][worker :: int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))]
    start = os.getpid() * 7919 % len(ours)  # Keeps runs with similar PIDs far apart.
    return itertools.cycle([*ours[start:], *ours[:start]])


_ports = own_ports()


def free_ports(count: int) -> list[int]:
    """
    Return ports that are currently unused.

    Ports are allocated in sequence. A server may be slow to bind, and meanwhile its port must not
    go to another test or to an outgoing connection.
    """
    found: list[int] = []
    for port in _ports:
        with socket.socket() as sock, contextlib.suppress(OSError):
            sock.bind(("127.0.0.1", port))
            found.append(port)
        if len(found) == count:
            break
    return found
