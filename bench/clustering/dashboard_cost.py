"""
Measure the CPU time that an open dashboard costs each member of a cluster.

Every member sends requests to every backend, so that no counter or histogram is empty. The result
is each controller's CPU time while a dashboard polls the first member, minus its CPU time without
one. The goal is at most 2% of a core with seven members and 500 backends.

    .venv/bin/python bench/clustering/dashboard_cost.py
"""

import argparse
import asyncio
import contextlib
import itertools
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import aiohttp
from aiohttp import web

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.proxy_configs import BenchError, run_script

from clustering.cluster_fixtures import Accord, running

WINDOW_S: Final = 30.0  # Each backend gets a request from each member within this time.
# The requests of each view, with the seconds between them.
VIEWS: Final[Mapping[str, Mapping[str, float]]] = {
    "closed": {},
    "overview": {
        "/v1/overview?limit=0&instance=*": 1,
        "/v1/requests?instance=*": 1,
        "/v1/traffic?instance=*": 10,
    },
    "upstreams": {"/v1/overview?limit=400&instance=*": 1},
}
CONFIG: Final = """
voters = {members}

[route.shop]
upstream = "shop"

[upstream.shop]
balance = "round_robin"
backends = {backends}
"""


async def start_backends(count: int) -> web.ServerRunner:
    """Serve empty responses on `count` loopback ports."""

    async def respond(_: web.BaseRequest) -> web.Response:
        return web.Response()

    runner = web.ServerRunner(web.Server(respond))
    await runner.setup()
    for _ in range(count):
        await web.TCPSite(runner, "127.0.0.1", 0).start()
    return runner


async def poll(session: aiohttp.ClientSession, port: int, path: str, interval_s: float) -> None:
    """Request a path until cancelled."""
    while True:
        async with session.get(f"http://127.0.0.1:{port}{path}") as response:
            body = await response.read()
            if response.status != 200:
                raise BenchError(f"GET {path} returned {response.status}: {body[:200]!r}")
        await asyncio.sleep(interval_s)


async def cpu_percentages(cluster: Accord, view: str, backends: int, seconds: float) -> list[float]:
    """Return each controller's CPU use, as a percentage of a core, while `view` is open."""

    def used() -> list[float]:
        return [cluster.cpu_of_controller(each.pid) for each in cluster.processes.values()]

    admin_port = cluster.ports[cluster.members[0]]
    async with aiohttp.ClientSession() as session:
        polls = itertools.chain(
            (poll(session, port, "/", WINDOW_S / backends) for port in cluster.listener_ports.values()),
            (poll(session, admin_port, path, interval_s) for path, interval_s in VIEWS[view].items()),
        )
        before = used()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(asyncio.gather(*polls), seconds)
        return [100 * (end - start) / seconds for start, end in zip(before, used(), strict=True)]


async def measure(options: argparse.Namespace, workdir: Path) -> None:
    """Start the cluster, and print a row for each view."""
    runner = await start_backends(options.backends)
    config = CONFIG.format(
        members=options.members, backends=[f"{host}:{port}" for host, port in runner.addresses]
    )
    cluster = Accord(workdir, options.lb, config, [f"lb-{n + 1}" for n in range(options.members)])
    with running(cluster):
        await cpu_percentages(cluster, "closed", options.backends, WINDOW_S)  # Fill the window.
        found = {
            view: await cpu_percentages(cluster, view, options.backends, options.seconds) for view in VIEWS
        }
        coverage = cluster.ask(cluster.members[0], "/v1/status?instance=*")["coverage"]
    await runner.cleanup()
    if coverage["unresponsive"]:
        raise BenchError(f"the figures of some members are missing: {coverage['unresponsive']}")
    closed = found.pop("closed")
    print("% of a core".ljust(12), *(f"{name:>6}" for name in cluster.members))
    print("closed".ljust(12), *(f"{each:6.2f}" for each in closed))
    for view, row in found.items():
        print(view.ljust(12), *(f"{each - base:+6.2f}" for each, base in zip(row, closed, strict=True)))


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--lb", default="", help="the `lb` command to measure; by default, this checkout")
    parser.add_argument("--members", type=int, default=7, choices=(3, 5, 7))
    parser.add_argument("--backends", type=int, default=500)
    parser.add_argument("--seconds", type=float, default=30.0, help="how long to measure each view")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(measure(options, Path(directory) / "cluster"))


if __name__ == "__main__":
    run_script(main)
