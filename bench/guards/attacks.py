"""
Measure the latency of an ordinary client while slow clients or HTTP/2 floods attack its worker.

    python bench/guards/attacks.py --lb out/compiled/venv/bin/lb     # all rows, about a minute
    python bench/guards/attacks.py --rows slow-read,pings --also base=old/bin/lb

It attacks only the instances that it starts, and needs slowhttptest. bench/README.md explains the rows.
"""

import argparse
import os
import socket
import statistics
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.proxy_configs import add_build_arguments, program, run_script
from proxying.compare import comma_list
from proxying.edge import format_ratio, format_target, running_testbed
from proxying.edge_traffic.testbed import CORES, Server
from proxying.feature_rows.client import call_api, connect, read_response, send_request, wait_until_ready
from proxying.feature_rows.configs import ConfigWriter, Feature, Site, start_backend

from harness.attackers import FLOODS, SLOW_ATTACKERS, SLOW_MODES, http2_flood, slow_attack

ROWS = (*SLOW_MODES, *FLOODS)
HOST = "127.0.0.1"  # slowhttptest sends this host.
REQUESTS, WARM_UP = 400, 50
TARGET = 2.0
NOISE_MS = 10.0  # A lower p99 counts as this much, because scheduling alone can cause it.


def request(sock: socket.socket) -> None:
    """Send a request, which must succeed."""
    send_request(sock, "/", host=HOST)
    read_response(sock)


def p99_ms(sock: socket.socket) -> float:
    """Return the p99 latency of sequential requests, all of which must succeed."""
    latencies = []
    for _ in range(WARM_UP + REQUESTS):
        start = time.perf_counter()
        request(sock)
        latencies.append((time.perf_counter() - start) * 1e3)
    return statistics.quantiles(latencies[WARM_UP:], n=100)[98]


def connections(instance: Server, metric: str) -> float:
    """Return the sum of a metric over the listeners."""
    lines = call_api(instance, "GET", "/metrics").splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith(f"{metric}{{"))


def measure(instance: Server, row: str, rounds: int) -> tuple[list[float], list[float]]:
    """Return the p99 in each round before an attack, and in each round during it."""
    port = instance.ports.plain
    for _ in instance.attempts(0.1):  # The previous attackers must have gone.
        if not connections(instance, "lb_connections"):
            break
    with connect(port, tls=False) as sock:
        before = [p99_ms(sock) for _ in range(rounds)]
        accepted = connections(instance, "lb_connections_total")
        attack = http2_flood(row, port) if row in FLOODS else slow_attack(row, port, "/files/1m")
        with attack:
            attackers_min = 1 if row in FLOODS else SLOW_ATTACKERS / 2
            for _ in instance.attempts(0.1):
                request(sock)  # The proxy would close an idle connection.
                if connections(instance, "lb_connections_total") >= accepted + attackers_min:
                    break
            return before, [p99_ms(sock) for _ in range(rounds)]


def format_row(row: str, build: str, before: list[float], during: list[float]) -> str:
    """Return a Markdown row."""
    baseline = [max(each, NOISE_MS) for each in before]
    cells = [row, build, f"{statistics.median(before):.1f}", f"{statistics.median(during):.1f}"]
    cells += [format_ratio(during, baseline), format_target(TARGET, "baseline", during, baseline)]
    return f"| {' | '.join(cells)} |"


def main() -> int:
    """Run the benchmark, and print each row when it is complete."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").strip().splitlines()[0])
    parser.add_argument("--rows", type=comma_list(ROWS), default=list(ROWS), metavar="A,B")
    parser.add_argument("--rounds", type=int, default=3)
    add_build_arguments(parser)
    arguments = parser.parse_args()
    if set(arguments.rows) & set(SLOW_MODES):
        program("slowhttptest")
    with running_testbed(arguments) as (testbed, stack):
        writer = ConfigWriter(testbed, start_backend(testbed.directory, stack))
        os.sched_setaffinity(0, CORES)  # An attacker must not be confined to the client's core.
        print("| row | build | p99 before, ms | p99 during, ms | during / baseline | target |")
        print("|---|---|---:|---:|---:|---|", flush=True)
        for build in testbed.builds:
            site = Site("shop", Feature(), host=HOST)
            with testbed.server(build, site.ports, writer.accord([site])).running(None) as instance:
                wait_until_ready(instance)
                for row in arguments.rows:
                    print(format_row(row, build, *measure(instance, row, arguments.rounds)), flush=True)
    return 0


if __name__ == "__main__":
    run_script(main)
