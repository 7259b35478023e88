"""
Measures how many light clients are served while one address overloads a proxy.

The heavy client is h2load, which repeats each request as soon as it is answered. Each light client opens a
connection to the same listener from one of twenty other addresses, and gives up after `PATIENCE_S`.
"""

import contextlib
import select
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass

from common.proxy_configs import program

from proxying.edge_traffic.browser import HOST
from proxying.edge_traffic.testbed import LOAD_CORE, PEERS, Samples, Server
from proxying.stress_rows.configs import Features
from proxying.stress_rows.cost import Results
from proxying.stress_rows.overload import PATIENCE_S, Http1Users, cpu_limit, offer_load
from proxying.stress_rows.testbed import (
    NotMeasurableError,
    StressTestbed,
    process_cpu_seconds,
    wait_until_idle,
    worker_pid,
)

LIGHT_RATE = 20  # Requests per second, from all light clients together.
CONNECT_S = 2.0  # The heavy client has this long to connect, before the proxy's CPU time is limited.
HEAD_START_S = 2.0  # The first light client arrives this much later.
_LIGHT_ADDRESSES = [f"127.0.0.{number}" for number in range(2, 22)]
_BUSY_MIN = 0.2  # A proxy that uses less of its CPU share has lost its heavy client.


@dataclass(frozen=True)
class HeavyClient:
    """The connections of the heavy client. Without streams, it uses HTTP/1.1."""

    title: str
    connections: int
    streams: int = 0
    tls: bool = True


HEAVY_CLIENTS = {
    "heavy-h2": HeavyClient("20 HTTP/2 connections", 20, streams=100),
    "heavy-h2-one": HeavyClient("one HTTP/2 connection", 1, streams=100),
    "heavy-h2-many": HeavyClient("800 HTTP/2 connections", 800, streams=100),
    "heavy-h1": HeavyClient("800 plain HTTP/1.1 connections", 800, tls=False),
}


@contextlib.contextmanager
def _heavy_load(server: Server, heavy: HeavyClient, seconds: float) -> Iterator[None]:
    url = f"https://127.0.0.1:{server.ports.web}" if heavy.tls else f"http://127.0.0.1:{server.ports.plain}"
    command = ["taskset", "-c", str(LOAD_CORE), program("h2load"), "-D", str(int(seconds) + 1)]
    command += ["-c", str(heavy.connections), "-H", f":authority: {HOST}"]
    command += ["-m", str(heavy.streams)] if heavy.streams else ["--h1"]
    with subprocess.Popen([*command, f"{url}/1k/"], stdout=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.kill()


def _served_percent(server: Server, heavy: HeavyClient, share: float, seconds: float) -> float:
    total, worker = int(LIGHT_RATE * seconds), worker_pid(server)
    port = server.ports.web if heavy.tls else server.ports.plain
    with select.epoll() as poll, contextlib.ExitStack() as stack:
        users = Http1Users(poll, port, tls=heavy.tls, sources=_LIGHT_ADDRESSES)
        stack.enter_context(_heavy_load(server, heavy, CONNECT_S + HEAD_START_S + seconds + PATIENCE_S))
        time.sleep(CONNECT_S)
        stack.enter_context(cpu_limit(server, share))
        time.sleep(HEAD_START_S)
        before = process_cpu_seconds(worker)
        offer_load(poll, users, LIGHT_RATE, total)
        used = (process_cpu_seconds(worker) - before) / (seconds + PATIENCE_S)
    wait_until_idle(server)  # All proxies share a core.
    print(f"  {server.name}: {len(users.served)} of {total} served, {used:.1%} of a core", file=sys.stderr)
    if used < _BUSY_MIN * share:
        raise NotMeasurableError(f"the heavy client did not keep {server.name} busy")
    return 100 * len(users.served) / total


def measure_light_clients(testbed: StressTestbed, row: str) -> Results:
    """Overload each proxy in turn with the heavy client of `row`. Light clients come for half the time."""
    options, samples = testbed.options, Samples()
    with testbed.proxies(PEERS, Features(health_checks=True)) as servers:
        for server in servers * options.repeat:
            served = _served_percent(server, HEAVY_CLIENTS[row], options.cpu_share, options.seconds / 2)
            samples.setdefault(server.name, []).append(served)
    return {row: samples}
