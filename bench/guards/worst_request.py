"""
Search for the request that costs a worker the most CPU time, and then flood the worker with it.

One instance runs the sites of the documentation. The search keeps the most expensive requests for each site,
and mutates them. It fails if a request takes more than 5 ms, or if the flood keeps other clients out.

    python bench/guards/worst_request.py --lb out/compiled/venv/bin/lb
"""

import argparse
import re
import shlex
import socket
import socketserver
import struct
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from random import Random
from statistics import median
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.proxy_configs import BenchError, add_lb_argument, free_port, run_script

from guards.candidates import Candidate, first_candidates
from guards.documented_sites import Table, documented_sites
from lb.config.display.toml_writer import dumps

CPU_MAX_MS: Final = 5.0
KEPT_PER_SITE: Final = 4
FLOOD_CONNECTIONS: Final = 30
VISITORS: Final = 20
VISIT_MAX_S: Final = 5.0
WAIT_MAX_S: Final = 120.0
_FCGI_END_REQUEST, _FCGI_STDIN, _FCGI_STDOUT = 3, 5, 6
_FCGI_HEADER: Final = struct.Struct("!BBHHBx")


class Backend(socketserver.StreamRequestHandler):
    """Returns 204, in HTTP or in FastCGI."""

    def handle(self) -> None:
        """Serve one connection."""
        with suppress(ConnectionError):
            if self.connection.recv(1, socket.MSG_PEEK) == b"\x01":
                self._serve_fastcgi()
                return
            for line in self.rfile:
                if line == b"\r\n":
                    self.wfile.write(b"HTTP/1.1 204 No Content\r\n\r\n")

    def _serve_fastcgi(self) -> None:
        while header := self.rfile.read(_FCGI_HEADER.size):
            _, kind, request, size, padding = _FCGI_HEADER.unpack(header)
            self.rfile.read(size + padding)
            if kind == _FCGI_STDIN:
                for answer, data in ((_FCGI_STDOUT, b"Status: 204\r\n\r\n"), (_FCGI_END_REQUEST, bytes(8))):
                    self.wfile.write(_FCGI_HEADER.pack(1, answer, request, len(data), 0) + data)
                return


def send(port: int, request: bytes, source: str = "127.0.0.1", timeout: float = WAIT_MAX_S) -> int:
    """Send a request on a new connection, and return the status, or 0 without a response."""
    try:
        with socket.create_connection(("127.0.0.1", port), timeout, (source, 0)) as sock:
            sock.sendall(request)
            response = sock.recv(65536)
            # Until Accord listens, a socket can connect to itself, and then reads its own request.
            return int(response[9:12]) if response.startswith(b"HTTP/") else 0
    except OSError:
        return 0


class Worker:
    """The only worker of the instance."""

    def __init__(self, port: int, pid: int) -> None:
        self.port = port
        self._pid = pid
        self._clock = ~pid << 3 | 2  # The result of clock_getcpuclockid(3) on Linux.

    def cost_ms(self, candidate: Candidate) -> float:
        """Return the CPU time for a request and its connection."""
        before = time.clock_gettime(self._clock)
        status = send(self.port, candidate.encode())
        if status in (0, 500):
            raise BenchError(f"the status is {status} for {candidate}")
        # The kernel updates the clock of a running process only at its ticks, so wait until it is idle.
        while _state_of(self._pid) == "R":
            time.sleep(0.0002)
        return (time.clock_gettime(self._clock) - before) * 1000


def _state_of(pid: int) -> str:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]


@contextmanager
def running(lb: str, sites: dict[str, Table], directory: Path) -> Iterator[Worker]:
    """Run an instance with `sites`, and the site `visited.test`."""
    backend = socketserver.ThreadingTCPServer(("127.0.0.1", 0), Backend)
    backend.daemon_threads = True
    backend.socket.listen(4 * FLOOD_CONNECTIONS)
    threading.Thread(target=backend.serve_forever, daemon=True).start()
    port, upstream = free_port(), {"backends": f"127.0.0.1:{backend.server_address[1]}"}
    config = {
        "instance": {"data_dir": str(directory / "data"), "workers": 1, "shutdown_delay": "0s"},
        "admin": {"address": f"127.0.0.1:{free_port()}"},
        "listener": {"web": {"address": f"127.0.0.1:{port}"}},
        "upstream": {"http": upstream, "fastcgi": upstream | {"protocol": "fastcgi"}},
        "site": sites | {"visited": {"host": "visited.test", "tls": False, **upstream}},
    }
    file, log = directory / "lb.toml", directory / "lb.log"
    file.write_text(dumps(config))
    with log.open("w") as errors:
        process = subprocess.Popen(
            [*shlex.split(lb), "run", "-c", file], stdout=subprocess.DEVNULL, stderr=errors
        )
    try:
        deadline = time.monotonic() + WAIT_MAX_S
        while send(port, Candidate("visited").encode()) != 204:
            if process.poll() is not None or time.monotonic() > deadline:
                raise BenchError("Accord did not start")
            time.sleep(0.1)
        children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
        [pid] = [each for each in children if "worker" in Path(f"/proc/{each}/cmdline").read_text()]
        yield Worker(port, int(pid))
    except BenchError as error:
        raise BenchError(f"{error}; the log ends with:\n{log.read_text()[-4000:]}") from None
    finally:
        process.terminate()
        process.wait()
        backend.shutdown()
        backend.server_close()


def search(worker: Worker, sites: dict[str, Table], tries: int, rng: Random) -> list[Candidate]:
    """Return the most expensive requests that `tries` mutations find for each site."""
    kept = {name: [(worker.cost_ms(each), each) for each in first_candidates(name)] for name in sites}
    for _ in range(tries):
        name = rng.choices(list(kept), [best[0][0] ** 2 for best in kept.values()])[0]
        prefixes = ["/", *re.findall(r"'path': \[?'[=~^]*(/[\w/.-]*)", str(sites[name]))]
        is_new = rng.random() < 0.25
        candidate = Candidate(name, rng.choice(prefixes)) if is_new else rng.choice(kept[name])[1]
        for _ in range(rng.randint(1, 6 if is_new else 2)):
            candidate = candidate.mutated(rng, prefixes)
        kept[name].append((worker.cost_ms(candidate), candidate))
        kept[name] = sorted(kept[name], key=lambda pair: -pair[0])[:KEPT_PER_SITE]
    return [candidate for best in kept.values() for _, candidate in best]


def rank(worker: Worker, candidates: list[Candidate]) -> list[tuple[float, Candidate]]:
    """Measure again, because the search favours noise. The requests take turns, so that no memo helps."""
    rounds = [[worker.cost_ms(each) for each in candidates] for _ in range(5)]
    costs = map(median, zip(*rounds, strict=True))
    return sorted(zip(costs, candidates, strict=True), key=lambda pair: -pair[0])


def visit_during_flood(port: int, request: bytes) -> list[float]:
    """Return the seconds that each served visitor has waited, while one address keeps sending `request`."""
    flooding, done = threading.Barrier(FLOOD_CONNECTIONS + 1), threading.Event()

    def flood() -> None:
        flooding.wait()
        while not done.is_set():
            send(port, request)

    waits = []
    with ThreadPoolExecutor(FLOOD_CONNECTIONS) as pool:
        try:
            for _ in range(FLOOD_CONNECTIONS):
                pool.submit(flood)
            flooding.wait()
            for number in range(VISITORS):
                started = time.monotonic()
                if send(port, Candidate("visited").encode(), f"127.0.1.{number + 1}", VISIT_MAX_S) == 204:
                    waits.append(time.monotonic() - started)
        finally:
            done.set()
    return waits


def main() -> None:
    """Print the most expensive requests and the effect of the flood, and fail if a target is missed."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").strip().splitlines()[0])
    add_lb_argument(parser)
    parser.add_argument("--tries", type=int, default=10_000, help="the number of mutations")
    parser.add_argument("--seed", type=int, default=7, help="selects other mutations")
    parser.add_argument("--sites", default="", help="a regular expression for the names of the sites")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        found = documented_sites(Path(name, "sites"))
        sites = {key: site for key, site in found.items() if re.search(given.sites, key)}
        with running(given.lb, sites, Path(name)) as worker:
            ranked = rank(worker, search(worker, sites, given.tries, Random(given.seed)))
            plain = rank(worker, [Candidate("visited")])[0][0]
            print(f"A plain request takes {plain:.2f} ms. The worst for each of {len(sites)} sites takes:")
            for site in dict.fromkeys(each.site for _, each in ranked):
                cost, worst = next(pair for pair in ranked if pair[1].site == site)
                status = send(worker.port, worst.encode())
                print(f"{cost:6.2f} ms ({cost / plain:.0f} x), {status}: {site} {worst.prefix} {worst.parts}")
            waits = visit_during_flood(worker.port, ranked[0][1].encode())
    print(f"In the flood, {len(waits)} of {VISITORS} visitors were served within {max([0, *waits]):.2f} s.")
    if ranked[0][0] > CPU_MAX_MS or len(waits) < VISITORS:
        raise BenchError(f"a request must take at most {CPU_MAX_MS:g} ms, and every visitor must be served")


if __name__ == "__main__":
    run_script(main)
