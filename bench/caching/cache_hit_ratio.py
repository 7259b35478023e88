"""
Measure the cache's hit ratio, memory and CPU time with different numbers of workers.

The client requests 5,000 URLs of 32 KiB with a Zipf distribution, over enough connections to reach
every worker. It then requests 400 URLs uniformly. All of those fit into the cache, but few are
among a worker's private copies, so that phase shows the cost of a hit in shared memory.

    python bench/caching/cache_hit_ratio.py
    python bench/caching/cache_hit_ratio.py --lb out/compiled/venv/bin/lb --lb /path/to/older/lb --workers 1,4
"""

import argparse
import contextlib
import random
import re
import socket
import sys
import tempfile
from collections.abc import Iterable
from itertools import cycle
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.proxy_configs import (
    BenchError,
    Proxy,
    accord,
    backend_config,
    checkout_lb,
    free_port,
    program,
    run_script,
)
from proxying.compare import cpu_seconds, family, running

from caching.cache_hits import ACCORD_CACHE, FOR_ALL, change

URLS = 5_000
UNIFORM_URLS = 400
ZIPF_EXPONENT = 0.9
BODY_KIB = 32
CONNECTIONS = 64
TIMEOUT_S = 30.0


def start_backend(directory: Path, stack: contextlib.ExitStack) -> int:
    """Start nginx with a cacheable response for every URL below /page/, and return its port."""
    port, config = free_port(), directory / "backend.conf"
    pages = f'location /page/ {{ return 200 "{"$k" * BODY_KIB}"; }}\n    location = /1k'
    text = backend_config(directory, [port]).replace("location = /1k", pages)
    config.write_text(text.replace("return 200", FOR_ALL))
    command = [program("nginx"), "-c", str(config), "-p", str(directory)]
    stack.enter_context(running(Proxy("backend", command, port, directory / "backend.log"), None, directory))
    return port


def count_hits(connections: list[socket.socket], pages: Iterable[int]) -> int:
    """Request the pages one at a time, using the connections in turn. Return the number of hits."""
    hits = 0
    for page, connection in zip(pages, cycle(connections)):
        connection.sendall(b"GET /page/%d HTTP/1.1\r\nHost: shop.example\r\n\r\n" % page)
        received = b""
        while (end := received.find(b"\r\n\r\n")) < 0 or len(received) < end + 4 + BODY_KIB * 1024:
            data = connection.recv(65536)
            received += data
            if not data or not b"HTTP/1.1 200".startswith(received[:12]):
                raise BenchError(f"unexpected response for page {page}: {received[:200]!r}")
        hits += b"; hit;" in received[:end]
    return hits


def pss_mib(root: int) -> float:
    """Return the proportional set size of a process tree, in MiB."""
    rollups = "".join(Path(f"/proc/{pid}/smaps_rollup").read_text() for pid in family(root))
    return sum(map(int, re.findall(r"^Pss: +(\d+)", rollups, re.MULTILINE))) / 1024


def measure(directory: Path, backend: int, lb: str, workers: int, requests: int) -> str:
    """Run one instance, and return its cells of the table."""
    proxy = accord(directory, [backend], lb)
    config = Path(proxy.command[-1])
    change(config, "workers = 1", f"workers = {workers}")
    config.write_text(config.read_text() + ACCORD_CACHE)
    rng, weights = random.Random(7), [1 / rank**ZIPF_EXPONENT for rank in range(1, URLS + 1)]
    with running(proxy, None, directory), contextlib.ExitStack() as stack:
        assert proxy.process is not None
        pid, address = proxy.process.pid, ("127.0.0.1", proxy.port)
        clients = [
            stack.enter_context(socket.create_connection(address, TIMEOUT_S)) for _ in range(CONNECTIONS)
        ]

        def run(warm_up: list[int], pages: list[int]) -> str:
            count_hits(clients, warm_up)
            before = cpu_seconds(pid)
            hits = count_hits(clients, pages)
            return f"{100 * hits / len(pages):.1f} % | {1e6 * (cpu_seconds(pid) - before) / len(pages):.0f}"

        at_rest = pss_mib(pid)
        zipf = run(*(rng.choices(range(URLS), weights, k=requests) for _ in range(2)))
        growth = pss_mib(pid) - at_rest
        uniform = run(*(rng.choices(range(UNIFORM_URLS), k=requests // 2) for _ in range(2)))
    return f"{zipf} | {growth:.0f} | {uniform}"


def main() -> int:
    """Measure each build with each number of workers, and print a table."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").strip().splitlines()[0])
    parser.add_argument("--lb", action="append", help="the command that is `lb`; repeat to compare builds")
    parser.add_argument("--workers", default="1,4", help="the numbers of workers, separated by commas")
    parser.add_argument("--requests", type=int, default=30_000, help="to warm up, and again to measure")
    options = parser.parse_args()
    print("| build | workers | Zipf: hits | CPU µs | PSS growth, MiB | uniform: hits | CPU µs |")
    print("|---|" + "---:|" * 6)
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="cache-hit-ratio-")))
        backend = start_backend(directory, stack)
        for workers in map(int, options.workers.split(",")):
            for lb in options.lb or [""]:
                with tempfile.TemporaryDirectory(dir=directory) as own:
                    cells = measure(Path(own), backend, lb or checkout_lb(), workers, options.requests)
                print(f"| {lb or 'this checkout'} | {workers} | {cells} |", flush=True)
    return 0


if __name__ == "__main__":
    run_script(main)
