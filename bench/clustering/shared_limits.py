"""
Measure the accuracy and the cost of a rate limit that the members of a cluster share.

    .venv/bin/python bench/clustering/shared_limits.py --lb out/compiled/venv/bin/lb --also base=old/bin/lb

The row `request` compares builds, so it needs `--also`. The exit status is 1 if a target is missed.
"""

import argparse
import asyncio
import contextlib
import os
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Final, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.proxy_configs import (
    BenchError,
    add_build_arguments,
    backend_config,
    free_port,
    program,
    run_script,
    selected_builds,
)
from common.raw_client import Client, Connection, request

from clustering.cluster_fixtures import Accord, command_line, cpu_of, family

ROWS: Final = ("accuracy", "faults", "request", "login", "flood")
FOUNDERS: Final = 3
LIMITS: Final = {
    "shared": 'rate = "10/s", burst = 20',
    "single": 'rate = "10/s", burst = 20, scope = "instance"',
    "strict": 'rate = "10/s", burst = 1',
    "wide": 'rate = "10000/s"',
}
LOGIN_LIMITS: Final = {"header": "burst = 5", "form": "success = [302]"}
# For each client that floods, the member that gets its request with a given number.
PATTERNS: Final[Mapping[str, Callable[[int], int]]] = {
    "to one member": lambda _: 0,
    "to all": lambda number: number,
    "to each in turn": lambda number: number // 100,
}
FLOOD_RATE: Final = 5000
FLOOD_ADDRESSES: Final = 100_000
FLOOD_CONNECTIONS: Final = 25
VISITORS: Final = 200  # The addresses in the rows `request` and `login`.
WRK_SCRIPT: Final = f"""
local requests, turn = {{}}, 0
function init()
  for number = 1, {VISITORS} do
    requests[number] = wrk.format("GET", nil, {{ ["X-Forwarded-For"] = "10.0.0." .. number }})
  end
end
function request()
  turn = turn % {VISITORS} + 1
  return requests[turn]
end
"""


class Result(NamedTuple):
    """A measured value, and the range in which it meets its target."""

    name: str
    value: float
    low: float
    high: float


class LimitedCluster(Accord):
    """Members with a route for each limit. The first three found the cluster, and the rest join it."""

    def __init__(self, workdir: Path, lb: str, size: int, backend_port: int, *, has_logins: bool) -> None:
        plugins = {"rate_limit": LIMITS, "login_limit": LOGIN_LIMITS if has_logins else {}}
        routes = "".join(
            f'[route.{name}]\npath = "/{name}"\nupstream = "backend"\n'
            f'plugins = {{ use = "{plugin}", {settings} }}\n'
            for plugin, limits in plugins.items()
            for name, settings in limits.items()
        )
        upstream = f'[upstream.backend]\nbackends = ["127.0.0.1:{backend_port}"]\n'
        super().__init__(workdir, lb, routes + upstream, [f"lb-{number}" for number in range(size)])
        founders = {name: f"127.0.0.1:{self.peers[name]}" for name in self.members[:FOUNDERS]}
        listed = ", ".join(f'{name} = "{address}"' for name, address in founders.items())
        for name in self.members:
            path = workdir / f"{name}.toml"
            text = path.read_text().replace(
                "[listener.web]", '[listener.web]\ntrusted_proxies = ["127.0.0.1"]'
            )
            entry = f"members = {{ {listed} }}" if name in founders else f"join = {list(founders.values())}"
            text = re.sub(r"(?m)^members = .*", entry, text)
            path.write_text(text if size > 1 else re.sub(r"\[cluster\]\n[^[]*", "", text))

    def has_joined(self, name: str) -> bool:
        """Return whether a member is part of the cluster, and gets the counts of all others."""
        status = self.ask(name, "/v1/status")
        return bool(status["cluster"]["quorum"]) and not status.get("counts_missing_from")

    def cpu_of_member(self, name: str) -> float:
        """Return the CPU time of a member's processes, in seconds."""
        return sum(map(cpu_of, family(self.processes[name].pid)))

    def signal_controller(self, name: str, number: signal.Signals) -> None:
        """Send a signal to a member's controller."""
        for pid in family(self.processes[name].pid):
            if "lb.control " in command_line(pid):
                os.kill(pid, number)


@contextlib.contextmanager
def started(lb: str, size: int, backend_port: int, *, has_logins: bool = False) -> Iterator[LimitedCluster]:
    """Run a cluster, or a standalone instance if `size` is 1."""
    with tempfile.TemporaryDirectory() as directory:
        cluster = LimitedCluster(Path(directory, "cluster"), lb, size, backend_port, has_logins=has_logins)
        try:
            for number, name in enumerate(cluster.members, 1):
                cluster.start(name)
                if number >= FOUNDERS:
                    cluster.wait(partial(cluster.has_joined, name), f"{name} joins")
            cluster.wait(lambda: all(map(cluster.has_joined, cluster.members)), "all share their counts")
            yield cluster
        finally:
            cluster.end()


@contextlib.contextmanager
def nginx_backend() -> Iterator[int]:
    """Run a backend that answers every route, and yield its port."""
    with tempfile.TemporaryDirectory() as directory:
        port, path = free_port(), Path(directory, "nginx.conf")
        path.write_text(backend_config(Path(directory), [port]).replace("location = /1k", "location /"))
        with subprocess.Popen([program("nginx"), "-c", path, "-p", directory]) as process:
            try:
                yield port
            finally:
                process.terminate()


def get(path: str, address: str) -> bytes:
    """Return a request that a trusted proxy forwards for a client."""
    return request("GET", path, fields={"X-Forwarded-For": address})


async def admitted(ports: list[int], raw: bytes, pattern: Callable[[int], int], seconds: float) -> int:
    """Send 100 requests per second, and return how many were admitted."""
    clients = [Client(port) for port in ports]
    began, total = time.monotonic(), 0
    for number in range(int(seconds * 100)):
        await asyncio.sleep(began + number / 100 - time.monotonic())
        total += await clients[pattern(number) % len(ports)].status_of(raw) == 200
    for each in clients:
        each.close()
    return total


async def measure_accuracy(cluster: LimitedCluster, seconds: float) -> list[Result]:
    """Compare each flood with one that a single instance limits at the same time."""
    ports = list(cluster.listener_ports.values())
    single, *totals = await asyncio.gather(
        admitted(ports[:1], get("/single", "10.1.0.0"), lambda _: 0, seconds),
        *(
            admitted(ports, get("/shared", f"10.1.1.{number}"), pattern, seconds)
            for number, pattern in enumerate(PATTERNS.values())
        ),
    )
    return [
        Result(
            f"admitted by {len(ports)} members, {name}, relative to one instance", total / single, 0.95, 1.10
        )
        for name, total in zip(PATTERNS, totals, strict=True)
    ]


async def measure_faults(cluster: LimitedCluster, seconds: float) -> list[Result]:
    """Use each member in turn at just below the rate, with a burst of 1, while the last one has faults."""
    victim, statuses = cluster.members[-1], []

    async def cause_faults() -> None:
        for pause_s in 0.5, 1.5, 5.0:  # A paused controller is cut off, and its counts arrive late or never.
            cluster.signal_controller(victim, signal.SIGSTOP)
            await asyncio.sleep(pause_s)
            cluster.signal_controller(victim, signal.SIGCONT)
            await asyncio.sleep(seconds / 6)
        cluster.kill(victim)
        cluster.start(victim)
        await asyncio.sleep(seconds / 2)

    faults, ports = asyncio.create_task(cause_faults()), cycle(cluster.listener_ports.values())
    while not faults.done():
        # The victim may be down.
        with contextlib.suppress(OSError), contextlib.closing(await Connection.open(next(ports))) as each:
            statuses.append((await each.ask(get("/strict", "10.2.0.1")))[0])
        await asyncio.sleep(0.102)  # The event loop's timers have a resolution of a millisecond.
    await faults
    return [Result(f"429s among {len(statuses)} requests below the limit", statuses.count(429), 0, 0)]


async def measure_flood(cluster: LimitedCluster, seconds: float) -> list[Result]:
    """Send the first member requests from many addresses, and measure the CPU time of the others."""
    first, *others = cluster.members
    numbers = iter(range(int(FLOOD_RATE * seconds)))

    async def send() -> None:
        with contextlib.closing(Client(cluster.listener_ports[first])) as client:
            for number in numbers:
                await asyncio.sleep(began + number / FLOOD_RATE - time.monotonic())
                address = "10.{}.{}.{}".format(*(number % FLOOD_ADDRESSES).to_bytes(3))
                await client.status_of(get("/shared", address))

    before, began = [cluster.cpu_of_member(each) for each in others], time.monotonic()
    await asyncio.gather(*(send() for _ in range(FLOOD_CONNECTIONS)))
    took_s = time.monotonic() - began
    if took_s > 1.1 * seconds:
        raise BenchError(f"the flood reached only {FLOOD_RATE * seconds / took_s:.0f} requests per second")
    used = max(cluster.cpu_of_member(each) - start for each, start in zip(others, before, strict=True))
    return [Result("% of a core on the busiest other member during a flood", 100 * used / took_s, 0, 3)]


def cpu_per_request(cluster: LimitedCluster, route: str = "wide") -> float:
    """Load all members for two seconds, and return the CPU time of all their processes per request."""
    before = cluster.cpu_seconds()
    with tempfile.NamedTemporaryFile("w", suffix=".lua", buffering=1) as script:
        script.write(WRK_SCRIPT)
        command = [program("wrk"), "-t1", "-c32", "-d2s", "-s", script.name]
        loads = [
            subprocess.Popen(
                [*command, f"http://127.0.0.1:{port}/{route}"], stdout=subprocess.PIPE, text=True
            )
            for port in cluster.listener_ports.values()
        ]
        output = "".join(each.communicate()[0] for each in loads)
    if "Non-2xx" in output:
        raise BenchError(f"some requests failed:\n{output}")
    return (cluster.cpu_seconds() - before) / sum(map(int, re.findall(r"(\d+) requests in", output)))


def measure_requests(builds: Mapping[str, str], size: int, backend_port: int, rounds: int) -> list[Result]:
    """Let the builds take turns, and compare the first with each of the others."""
    with contextlib.ExitStack() as stack:
        clusters = [stack.enter_context(started(lb, size, backend_port)) for lb in builds.values()]
        costs = [[cpu_per_request(each) for each in clusters] for _ in range(1 + rounds)][1:]
    return [
        Result(
            f"CPU time of a limited request on {size} instance(s), relative to {name}",
            statistics.median(each[0] / each[index] for each in costs),
            0,
            1.02 if size == 1 else 1.10,
        )
        for index, name in list(enumerate(builds))[1:]
    ]


def measure_logins(lb: str, backend_port: int, rounds: int) -> list[Result]:
    """Let the routes of one instance take turns. Alone, it gives `rate_limit` no counts to share."""
    with started(lb, 1, backend_port, has_logins=True) as cluster:
        routes = "wide", *LOGIN_LIMITS
        costs = [{route: cpu_per_request(cluster, route) for route in routes} for _ in range(1 + rounds)][1:]
    return [
        Result(
            f"CPU time of a request without a password under login_limit ({route}), relative to rate_limit",
            statistics.median(each[route] / each["wide"] for each in costs),
            0,
            1.0,
        )
        for route in LOGIN_LIMITS
    ]


def measure(options: argparse.Namespace, backend_port: int) -> Iterator[Result]:
    """Yield the results of the selected rows."""
    rows = options.rows.split(",")
    if "accuracy" in rows:
        for size in options.members:
            with started(options.lb, size, backend_port) as cluster:
                yield from asyncio.run(measure_accuracy(cluster, options.seconds))
    for name, measure_row in ("faults", measure_faults), ("flood", measure_flood):
        if name in rows:
            with started(options.lb, FOUNDERS, backend_port) as cluster:
                yield from asyncio.run(measure_row(cluster, options.seconds / 4))
    if "login" in rows:
        yield from measure_logins(options.lb, backend_port, options.rounds)
    if "request" in rows and options.also:
        for size in 1, FOUNDERS:
            yield from measure_requests(selected_builds(options), size, backend_port, options.rounds)


def main() -> int:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    add_build_arguments(parser)
    parser.add_argument("--rows", default=",".join(ROWS), help="default: %(default)s")
    parser.add_argument("--members", type=int, nargs="+", default=[3, 20], help="for the row `accuracy`")
    parser.add_argument("--seconds", type=float, default=120.0, help="other rows take a quarter of this")
    parser.add_argument("--rounds", type=int, default=15, help="for the rows `request` and `login`")
    options = parser.parse_args()
    if unknown := set(options.rows.split(",")) - set(ROWS):
        parser.error(f"unknown rows: {', '.join(sorted(unknown))}")
    misses = 0
    with nginx_backend() as backend_port:
        for name, value, low, high in measure(options, backend_port):
            is_met = low <= value <= high
            misses += not is_met
            print(f"{value:6.3f}  {'ok  ' if is_met else 'MISS'}  {low:g} to {high:<4g}  {name}", flush=True)
    return 1 if misses else 0


if __name__ == "__main__":
    run_script(main)
