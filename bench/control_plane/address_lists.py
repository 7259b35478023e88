"""
Measure a `deny_file` of 500,000 networks, compared with nginx's `geo` and with an inline `deny` of 100,000.

    python bench/control_plane/address_lists.py --lb out/compiled/venv/bin/lb     # about three minutes

The memory and the CPU time of a start are what the list adds to the same program with four workers. The
pause is the most CPU time that a sole worker spends between two responses while the list changes. Each
request comes from another client. The exit status is 1 if a target is missed.
"""

import argparse
import json
import random
import shlex
import signal
import socket
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from ipaddress import IPv4Network, IPv6Network
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.proxy_configs import (
    BenchError,
    Proxy,
    add_lb_argument,
    backend_config,
    free_port,
    program,
    run_script,
)
from proxying.compare import family, running

from control_plane.footprint import CONFIG, PLAIN, SETTLE_S, cpu_ms_when_quiet, memory_mib
from control_plane.many_certificates import cpu_seconds, realtime_priority

FILE_NETWORKS, INLINE_NETWORKS = 500_000, 100_000
REQUESTS_PER_ROUND = 300
CHANGE_S_MAX = 180.0
BANNED = "203.0.113.7"  # The client that a change adds.
Row = tuple[
    str, float, str, float, float
]  # The name, the result, the peer, its result, and the target ratio.


def generate_networks(count: int) -> list[str]:
    """Return shuffled networks, two in five of them IPv6. None are adjacent, so none can be merged."""
    return [
        str(IPv6Network(((0x2A00 << 32) + 2 * each << 80, 48)))
        if each % 5 < 2
        else str(IPv4Network(((1 << 16) + 2 * each << 8, 24)))
        for each in random.Random(0).sample(range(4_000_000), count)
    ]


def unlisted_client(rng: random.Random) -> str:
    """Return an address between the generated networks."""
    gap = 2 * rng.randrange(4_000_000) + 1
    if rng.random() < 0.4:
        return f"2a00:{gap >> 16:x}:{gap & 0xFFFF:x}::1"
    return socket.inet_ntoa((((1 << 16) + gap << 8) + 1).to_bytes(4))


class Accord:
    """An instance whose `ip_filter` has `networks` in the key `setting`."""

    def __init__(
        self, lb: str, parent: Path, backend: int, workers: int, setting: str, networks: list[str]
    ) -> None:
        self.directory = directory = Path(tempfile.mkdtemp(dir=parent))
        self._setting, self._networks, self._backend = setting, networks, backend
        command = [*shlex.split(lb), "run", "-c", str(directory / "lb.toml")]
        self.proxy = Proxy("lb", command, free_port(), directory / "log")
        self._head = CONFIG.format(
            directory=directory, workers=workers, admin=free_port(), port=self.proxy.port
        )
        self._write(networks)

    def _write(self, networks: list[str]) -> None:
        if self._setting == "deny_file":
            (self.directory / "new").write_text("\n".join(networks))
            (self.directory / "new").replace(self.directory / "list.txt")
            networks = ["list.txt"]
        (self.directory / "lb.toml").write_text(
            f'{self._head}trusted_proxies = "127.0.0.1"\n'
            f'plugins = {{ use = "ip_filter", {self._setting} = {json.dumps(networks)} }}\n'
            + PLAIN.format(backend=self._backend)
        )

    def _worker(self) -> int:
        assert self.proxy.process is not None
        return next(
            pid
            for pid in family(self.proxy.process.pid)
            if b"lb.proxy.worker" in Path(f"/proc/{pid}/cmdline").read_bytes()
        )

    def _statuses(self, clients: list[str]) -> Iterator[int]:
        with socket.create_connection(("127.0.0.1", self.proxy.port), CHANGE_S_MAX) as sock:
            for client in clients:
                sock.sendall(f"HEAD /1k HTTP/1.1\r\nHost: a\r\nX-Forwarded-For: {client}\r\n\r\n".encode())
                if not (response := sock.recv(4096)):
                    raise BenchError("the worker closed the connection; try again on a less busy machine")
                yield int(response.split()[1])

    def request_us(self, clients: list[str]) -> float:
        """Return the worker's CPU time per proxied request."""
        worker = self._worker()
        before = cpu_seconds(worker)
        if set(self._statuses(clients)) != {200}:
            raise BenchError("an unlisted client was not served")
        return 1e6 * (cpu_seconds(worker) - before) / len(clients)

    def pause_ms(self) -> float:
        """Replace one network, and return the longest pause until the worker has applied that."""
        assert self.proxy.process is not None
        worker = self._worker()
        self._write([*self._networks[1:], BANNED])
        if self._setting == "deny":
            self.proxy.process.send_signal(signal.SIGHUP)
        longest, used, started = 0.0, cpu_seconds(worker), time.monotonic()
        with realtime_priority():
            while (waited := time.monotonic() - started) < CHANGE_S_MAX:
                time.sleep(0.005)
                [status] = self._statuses([BANNED])
                before, used = used, cpu_seconds(worker)
                longest = max(longest, used - before)
                if status == 403:
                    print(f"A change to `{self._setting}` applied after {waited:.1f} s.")
                    return 1000 * longest
        raise BenchError("the change was not applied")


def nginx(parent: Path, workers: int, networks: list[str]) -> Proxy:
    """Return an nginx that has `networks` in a `geo` block."""
    directory, port = Path(tempfile.mkdtemp(dir=parent)), free_port()
    geo = "".join(f"{each} 1;\n" for each in networks)
    text = backend_config(directory, [port]).replace("http {", f"http {{\ngeo $denied {{\n{geo}}}")
    (directory / "nginx.conf").write_text(text.replace("worker_processes 1", f"worker_processes {workers}"))
    return Proxy("nginx", [program("nginx"), "-c", str(directory / "nginx.conf")], port, directory / "log")


@contextmanager
def started(proxy: Proxy) -> Iterator[int]:
    """Run a program, and yield its pid."""
    with running(proxy, None, proxy.log.parent):
        assert proxy.process is not None
        yield proxy.process.pid


def measure_start(lb: str, directory: Path, backend: int, networks: list[str]) -> Iterator[Row]:
    """Compare what the list adds to a first start of Accord and of nginx."""

    def proxies() -> Iterator[Proxy]:  # A port that is chosen long before its use may be taken.
        yield Accord(lb, directory, backend, 4, "deny_file", networks).proxy
        yield Accord(lb, directory, backend, 4, "deny", networks[:1]).proxy
        yield nginx(directory, 4, networks)
        yield nginx(directory, 4, networks[:1])

    with ExitStack() as stack:
        pids, cpu = [], []
        for proxy in proxies():
            pids.append(stack.enter_context(started(proxy)))
            cpu.append(cpu_ms_when_quiet(pids[-1]))
        time.sleep(SETTLE_S)
        memory = list(map(memory_mib, pids))
    yield "Added memory, MiB", memory[0] - memory[1], "nginx", memory[2] - memory[3], 0.2
    yield "CPU time to load, ms", cpu[0] - cpu[1], "nginx", cpu[2] - cpu[3], 3.5


def measure_worker(file: Accord, inline: Accord, rounds: int) -> Iterator[Row]:
    """Compare a worker's cost for requests and for a change. The instances take turns."""
    rng, samples = random.Random(0), []
    with started(file.proxy), started(inline.proxy):
        for _ in range(rounds):
            clients = [unlisted_client(rng) for _ in range(REQUESTS_PER_ROUND)]
            samples.append((file.request_us(clients), inline.request_us(clients)))
        ours, theirs = map(median, zip(*samples, strict=True))
        yield "CPU time per request, µs", ours, "`deny`", theirs, 1.05
        yield "Pause at a change, ms", file.pause_ms(), "`deny`", inline.pause_ms(), 0.05


def main() -> int:
    """Print the results as a Markdown table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add_lb_argument(parser)
    parser.add_argument("--base", help="the command of another build, which then runs the inline list")
    parser.add_argument("--rounds", type=int, default=100, help="the number of rounds of requests")
    options, networks = parser.parse_args(), generate_networks(FILE_NETWORKS)
    with tempfile.TemporaryDirectory() as name, started(backend := nginx(Path(name), 1, [])):
        rows = list(measure_start(options.lb, Path(name), backend.port, networks))
        file = Accord(options.lb, Path(name), backend.port, 1, "deny_file", networks)
        inline = Accord(
            options.base or options.lb, Path(name), backend.port, 1, "deny", networks[:INLINE_NETWORKS]
        )
        rows += measure_worker(file, inline, options.rounds)
    print("\n| | `deny_file` | Compared with | Ratio | Target |\n|---|--:|--:|--:|--:|")
    for label, ours, peer, theirs, target in rows:
        print(f"| {label} | {ours:,.1f} | {peer}: {theirs:,.1f} | {ours / theirs:.3f} | {target} |")
    return int(any(ours > target * theirs for _, ours, _, theirs, target in rows))


if __name__ == "__main__":
    run_script(main)
