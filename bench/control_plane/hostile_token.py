"""
Measure what one hostile `register` token does to the other sites of an instance.

The token registers silent backends, silent names, SRV names with silent targets, and names with 1,000
changing addresses, in four upstreams. It also adds and removes backends, renews its leases, sends large
bodies and opens idle connections, all as fast as it can. Meanwhile, this script times another site's
health checks, a database's failover by DNS, and another token's renewals.

    python bench/control_plane/hostile_token.py --lb old/bin/lb --lb out/compiled/venv/bin/lb
"""

import argparse
import asyncio
import contextlib
import json
import multiprocessing
import re
import resource
import shlex
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import count, pairwise
from pathlib import Path
from statistics import mean
from typing import Any

import aiohttp

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.proxy_configs import BenchError, checkout_lb, free_port, run_script
from proxying.compare import stop

OPS, HOSTILE, MODEST = (f"{name}-0123456789abcdef0123456789" for name in ("ops", "hostile", "modest"))
UPSTREAMS = [f"tenant{number}" for number in range(4)]
DATABASES = ("127.0.0.2", "127.0.0.3")
SILENT_BACKENDS, SILENT_NAMES, SERVICES, LARGE_NAMES, IDLE_CONNECTIONS = 2_000, 400, 20, 250, 1_100
A, SRV = 1, 33
FAILOVER_MAX_S = 20.0
CONFIG = """
[instance]
data_dir = "{directory}/data"
workers = 1
shutdown_delay = "0s"
resolver = ["127.0.0.1:{dns}"]

[admin]
address = "127.0.0.1:{admin}"
tokens = [
  {{ name = "ops", token = "{ops}", role = "admin" }},
  {{ name = "modest", token = "{modest}", role = "register", upstreams = ["blog"], networks = [] }},
  {{ name = "hostile", token = "{bad}", role = "register", upstreams = {names}, networks = "127.9.0.0/16"}},
]

[listener.db]
protocol = "tcp"
address = "127.0.0.1:{port}"
upstream = "db"

[upstream.db]
primary = "follow"
backends = ["writer.db.example:{database}"]
health = {{ path = "/" }}

[upstream.shop]
backends = ["127.0.0.1:{shop}"]
health = {{ path = "/", interval = "1s" }}

[upstream.blog]
"""


def dns_records(name: bytes, kind: int, primary: int) -> list[bytes] | None:
    """Return the data of the records for a query, or None for no response."""
    if b"silent" in name:
        return None
    if kind == SRV:
        targets = (f"silent{number:04}".encode() for number in range(300))
        return [struct.pack(">HHHB", 1, 1, 80, len(each)) + each + b"\xc0\x0c" for each in targets]
    if kind != A:
        return []
    if b"large" not in name:
        return [socket.inet_aton(DATABASES[primary])]
    first = int(time.monotonic()) % 5
    return [bytes([127, 9, 1 + number // 250, 1 + number % 250]) for number in range(first, first + 1_000)]


def serve_dns(sock: socket.socket, primary: Any) -> None:
    """Respond to DNS queries with a TTL of one second. `primary.value` selects the database."""
    while True:
        query, sender = sock.recvfrom(4096)
        end = query.index(b"\0", 12) + 5
        kind = int.from_bytes(query[end - 4 : end - 2], "big")
        if (records := dns_records(query[12:end], kind, primary.value)) is not None:
            head = query[:2] + struct.pack(">5H", 0x8580, 1, len(records), 0, 0) + query[12:end]
            rows = (struct.pack(">HHHIH", 0xC00C, kind, 1, 1, len(each)) + each for each in records)
            sock.sendto(head + b"".join(rows), sender)


async def attack(admin: int, is_filled: Any) -> None:
    """Use the hostile token until the process is stopped. Set `is_filled` after the registrations."""
    silent = [socket.create_server(("127.9.0.1", 0), backlog=1) for _ in range(SILENT_BACKENDS)]
    addresses = [
        *(f"large{number}.tenant.example:999" for number in range(7)),
        *(f"127.9.0.1:{each.getsockname()[1]}" for each in silent),
        *(f"silent{number}.tenant.example:80" for number in range(SILENT_NAMES)),
        *(f"srv://_http._tcp.s{number}.tenant.example" for number in range(SERVICES)),
        *(f"large{number % 50}.tenant.example:{1_000 + number}" for number in range(LARGE_NAMES)),
    ]
    numbers, lease = count(), {"ttl": "1h", "labels": {"agent": "x"}}
    session = aiohttp.ClientSession(
        f"http://127.0.0.1:{admin}",
        headers={"Authorization": f"Bearer {HOSTILE}"},
        connector=aiohttp.TCPConnector(limit=0),
    )

    async def send(method: str, path: str, body: object) -> None:
        with contextlib.suppress(aiohttp.ClientError, OSError):
            async with session.request(method, f"/v1/{path}", json=body) as response:
                await response.read()

    async def register() -> None:
        while (number := next(numbers)) < len(addresses):
            await send("PUT", f"upstreams/{UPSTREAMS[number % 4]}/backends/{addresses[number]}", lease)

    async def repeat(*requests: tuple[str, str, object]) -> None:
        while True:
            for request in requests:
                await send(*request)

    await asyncio.gather(*(register() for _ in range(100)))
    is_filled.set()
    backends = f"upstreams/{UPSTREAMS[0]}/backends"
    with contextlib.ExitStack() as idle:
        for _ in range(IDLE_CONNECTIONS):
            writer = (await asyncio.open_connection("127.0.0.1", admin))[1]
            idle.callback(writer.close)
            writer.write(
                f"GET /livez HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {HOSTILE}\r\n\r\n".encode()
            )
        await asyncio.gather(
            *(repeat(("POST", "agents/x/renew", {})) for _ in range(24)),
            *(repeat(("PUT", f"{backends}/big", {"ttl": "x" * 1_000_000})) for _ in range(8)),
            *(
                repeat(("DELETE", f"{backends}/{each}?wait=all", {}), ("PUT", f"{backends}/{each}", lease))
                for each in addresses[8:104:4]
            ),
        )


def serve_http(host: str, port: int, on_request: Callable[[], None]) -> socket.socket:
    """Start a server that responds with its own IP address, and return its socket."""
    server = socket.create_server((host, port))

    def serve() -> None:
        while server.fileno() >= 0:
            with contextlib.suppress(OSError), server.accept()[0] as sock:
                sock.recv(4096)
                on_request()
                sock.sendall(f"HTTP/1.1 200 OK\r\nContent-Length: {len(host)}\r\n\r\n{host}".encode())

    threading.Thread(target=serve, daemon=True).start()
    return server


@dataclass
class Victims:
    """The other users of the instance. `checks` has the time of each health check of the shop."""

    admin: int
    port: int
    primary: Any
    checks: list[float] = field(default_factory=list)

    def ask(self, method: str, path: str, token: str, body: object = None) -> str:
        """Send a request to the admin API, and return the body of the response, or "" if it fails."""
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"http://127.0.0.1:{self.admin}{path}", data, headers, method=method)
        with contextlib.suppress(OSError), urllib.request.urlopen(request, timeout=10) as response:
            return str(response.read().decode())
        return ""

    def fail_over(self) -> float:
        """Change the database's record, and return the seconds until connections follow it."""
        self.primary.value, start = 1 - self.primary.value, time.monotonic()
        while time.monotonic() < start + FAILOVER_MAX_S:
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.port), 1) as sock:
                sock.sendall(b"GET / HTTP/1.0\r\n\r\n")
                if sock.recv(4096).endswith(DATABASES[self.primary.value].encode()):
                    break
            time.sleep(0.05)
        return time.monotonic() - start

    def measure(self, seconds: float) -> list[str]:
        """Return the cells for the checks, the failovers and the renewals."""
        first, end, failovers, renewals = len(self.checks), time.monotonic() + seconds, [], []
        while time.monotonic() < end:
            failovers.append(self.fail_over())
            renewals.append(
                self.ask("PUT", "/v1/upstreams/blog/backends/192.0.2.1:80", MODEST, {"ttl": "1h"})
            )
        gaps = [later - earlier for earlier, later in pairwise(self.checks[first - 1 :])] or [seconds]
        return [
            f"{mean(gaps):.2f} | {max(*gaps, time.monotonic() - self.checks[-1]):.2f}",
            f"{mean(failovers):.2f} | {max(failovers):.2f}",
            f"{renewals.count('')} of {len(renewals)}",
        ]


@contextlib.contextmanager
def in_process(work: Callable[[], object]) -> Iterator[None]:
    """Run `work` in a forked process during the block, so that it does not delay the measurements."""
    process = multiprocessing.get_context("fork").Process(target=work)
    process.start()
    try:
        yield
    finally:
        process.kill()
        process.join()


def memory_mib(pid: int, field_name: str) -> float:
    """Return a memory figure from the status of a process."""
    text = Path(f"/proc/{pid}/status").read_text()
    return int(re.findall(rf"{field_name}:\s+(\d+)", text)[0]) / 1024


def run(lb: str, directory: Path, seconds: float) -> None:
    """Print one row without the token's activity, and one with it."""
    victims = Victims(free_port(), free_port(), multiprocessing.Value("i", 0))
    ports = {name: free_port() for name in ("database", "shop")}
    with contextlib.ExitStack() as stack:
        dns = stack.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
        dns.bind(("127.0.0.1", 0))
        stack.enter_context(in_process(lambda: serve_dns(dns, victims.primary)))
        stack.enter_context(
            serve_http("127.0.0.1", ports["shop"], lambda: victims.checks.append(time.monotonic()))
        )
        for host in DATABASES:
            stack.enter_context(serve_http(host, ports["database"], lambda: None))
        ports |= {"dns": dns.getsockname()[1], "admin": victims.admin, "port": victims.port}
        tokens = {"ops": OPS, "modest": MODEST, "bad": HOSTILE, "names": json.dumps(UPSTREAMS)}
        tenants = "".join(f'[upstream.{name}]\nhealth = {{ path = "/" }}\n' for name in UPSTREAMS)
        text = CONFIG.format(directory=directory, **ports, **tokens) + tenants
        (directory / "lb.toml").write_text(text)
        command = [*shlex.split(lb), "run", "-c", str(directory / "lb.toml")]
        log = stack.enter_context((directory / "lb.stderr").open("wb"))
        stack.callback(stop, subprocess.Popen(command, stdout=log, stderr=log))
        if all(victims.fail_over() >= FAILOVER_MAX_S for _ in range(3)):
            raise BenchError(f"{lb} does not serve:\n{(directory / 'lb.stderr').read_text()}")
        controller = int((directory / "data" / "lock").read_text().split()[0])
        print(f"| {lb} | idle | {' | '.join(victims.measure(seconds / 3))} | |", flush=True)
        before, is_filled = memory_mib(controller, "VmRSS"), multiprocessing.Event()
        with in_process(lambda: asyncio.run(attack(victims.admin, is_filled))):
            is_filled.wait(4 * seconds)
            cells, status = victims.measure(seconds), victims.ask("GET", "/v1/status", OPS)
            growth = memory_mib(controller, "VmHWM") - before
        print(f"| {lb} | hostile | {' | '.join(cells)} | {growth:.0f} |", flush=True)
        print(*re.findall(r'"held back[^"]*"', status))


def main() -> None:
    """Measure each build in turn, and print a table."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").strip().partition("\n")[0])
    parser.add_argument("--lb", action="append", help="an `lb` command; repeat it to compare builds")
    parser.add_argument("--seconds", type=float, default=30.0, help="duration of the measurement")
    options = parser.parse_args()
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    print("| build | token | check interval, s | longest | failover, s | longest | failed renewals | MiB |")
    print("|---|---|---:|---:|---:|---:|---:|---:|")
    for lb in options.lb or [checkout_lb()]:
        with tempfile.TemporaryDirectory(prefix="hostile-token-") as directory:
            run(lb, Path(directory), options.seconds)


if __name__ == "__main__":
    run_script(main)
