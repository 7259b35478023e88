"""
Measure how one instance's control plane scales with the number of backends and upstreams.

    python bench/control_plane/scale.py  # 10, 100, 1,000 and 5,000 of each, which takes minutes
    python bench/control_plane/scale.py --sizes 10,2000 --only upstreams

No column should grow faster than the first. `pause` is the longest wait of a concurrent admin API
request. It shows how long the event loop, and with it leases and the cluster, was blocked. Backends
have TCP health checks, and all lead to one loopback socket.
"""

import argparse
import asyncio
import contextlib
import json
import os
import shlex
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from clustering.cluster_fixtures import cpu_of, family
from common.proxy_configs import BenchError, checkout_lb, free_port, run_script
from common.raw_client import Connection, request
from proxying.compare import tail

START_SECONDS_MAX = 300.0
ASK_SECONDS_MAX = 120.0
WRITES = 5
PING_EVERY = 0.002
KINDS = ("backends", "upstreams")
HEAD = (
    "| of | how many | start s | start CPU s | reload s | status ms | pause ms | scrape ms"
    " | pause ms | write ms |"
)


def address_of(number: int, port: int) -> str:
    """Return one of many loopback addresses; one socket listens on all of them."""
    return f"127.1.{number // 250}.{1 + number % 250}:{port}"


def config_of(kind: str, count: int, directory: Path, ports: tuple[int, int, int], workers: int) -> str:
    """Return a config with many backends in one upstream, or many upstreams with one each."""
    listen, admin, backend = ports
    addresses = [address_of(number, backend) for number in range(count)]
    check = 'health = { type = "tcp", interval = "60s" }'
    groups = {"u0": addresses}
    if kind == "upstreams":
        groups = {f"u{number}": [address] for number, address in enumerate(addresses)}
    upstreams = "\n".join(
        f"[upstream.{name}]\n{check}\nbackends = {json.dumps(each)}" for name, each in groups.items()
    )
    return f"""
[instance]
data_dir = "{directory}/data"
workers = {workers}
shutdown_delay = "0s"
drain_timeout = "1s"
[admin]
address = "127.0.0.1:{admin}"
trust_local_users = true
[access_log]
output = "off"
[listener.web]
address = "127.0.0.1:{listen}"
upstream = "u0"
{upstreams}
"""


@contextlib.contextmanager
def running(config: Path, lb: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run an instance for the duration of the block."""
    with open(config.with_suffix(".log"), "wb") as log:
        process = subprocess.Popen(
            [*shlex.split(lb), "run", "-c", str(config)],
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


async def until_ready(process: subprocess.Popen[bytes], admin: int, log: Path) -> None:
    """Wait until the instance is ready, which includes its first health checks."""
    deadline = time.monotonic() + START_SECONDS_MAX
    while time.monotonic() < deadline:
        if process.poll() is not None:
            raise BenchError(f"Accord exited during startup:\n{tail(log)}")
        with contextlib.suppress(OSError, TimeoutError):
            connection = await Connection.open(admin)
            status, _ = await connection.ask(request("GET", "/readyz"))
            connection.close()
            if status == 200:
                return
        await asyncio.sleep(0.02)
    raise BenchError(f"Accord was not ready within {START_SECONDS_MAX:g} s")


async def timed(admin: int, *requests: bytes) -> tuple[float, float]:
    """Send requests. Return their duration and the longest concurrent wait, in milliseconds."""
    asking, other = await Connection.open(admin), await Connection.open(admin)
    longest, done = 0.0, False

    async def ping() -> None:
        nonlocal longest
        while not done:
            began = time.monotonic()
            await other.ask(request("GET", "/livez"), ASK_SECONDS_MAX)
            longest = max(longest, time.monotonic() - began)
            await asyncio.sleep(PING_EVERY)

    pinging = asyncio.create_task(ping())
    await asyncio.sleep(10 * PING_EVERY)
    longest, began = 0.0, time.monotonic()
    for each in requests:
        status, body = await asking.ask(each, ASK_SECONDS_MAX)
        if status != 200:
            raise BenchError(f"{each.splitlines()[0].decode()}: {status} {body[:200]!r}")
    took = time.monotonic() - began
    done = True
    await pinging
    asking.close()
    other.close()
    return took * 1000, longest * 1000


async def measure(kind: str, count: int, directory: Path, lb: str, workers: int) -> str:
    """Return one row of the table."""
    with socket.create_server(("0.0.0.0", 0), backlog=4096) as backends:
        port = backends.getsockname()[1]
        accepting = asyncio.create_task(accept(backends))
        listen, admin = free_port(), free_port()
        path = directory / f"{kind}-{count}.toml"
        text = config_of(kind, count, directory / f"{kind}-{count}", (listen, admin, port), workers)
        path.write_text(text)
        began = time.monotonic()
        with running(path, lb) as process:
            await until_ready(process, admin, path.with_suffix(".log"))
            start = time.monotonic() - began
            cpu = sum(map(cpu_of, family(process.pid)))
            path.write_text(text + '[route.more]\npath = "/more"\nrespond = { status = 204 }\n')
            reload, _ = await timed(admin, request("POST", "/v1/config/reload"))
            status = await timed(admin, request("GET", "/v1/status"), request("GET", "/v1/upstreams"))
            scrape = await timed(admin, request("GET", "/metrics"))
            url = f"/v1/upstreams/u0/backends/{address_of(0, port)}"
            writes = [
                (await timed(admin, request("PATCH", url, b'{"weight":%d}' % (2 + number))))[0]
                for number in range(WRITES)
            ]
        accepting.cancel()
        await asyncio.gather(accepting, return_exceptions=True)
    figures = [*status, *scrape, sorted(writes)[WRITES // 2]]
    return (
        f"| {kind} | {count} | {start:.1f} | {cpu:.1f} | {reload / 1000:.2f} | "
        + " | ".join(f"{figure:.0f}" for figure in figures)
        + " |"
    )


async def accept(sock: socket.socket) -> None:
    """Accept connections and close them immediately."""
    sock.setblocking(False)
    loop = asyncio.get_running_loop()
    while True:
        taken, _ = await loop.sock_accept(sock)
        taken.close()


def main() -> int:
    """Run the measurements selected on the command line and print a table."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--sizes", default="10,100,1000,5000", help="how many, by commas")
    parser.add_argument("--only", choices=KINDS, help="only with more of these")
    parser.add_argument("--lb", default=checkout_lb(), help="another lb to measure")
    parser.add_argument("--workers", type=int, default=1, help="how many workers it has")
    words = parser.parse_args()
    # Also clean up child processes on SIGTERM.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    print(HEAD)
    print("|---" * HEAD.count(" |") + "|")
    with tempfile.TemporaryDirectory(prefix="lb-scale-") as directory:
        for kind in [words.only] if words.only else KINDS:
            for size in map(int, words.sizes.split(",")):
                row = measure(kind, size, Path(directory), words.lb, words.workers)
                print(asyncio.run(row), flush=True)
    return 0


if __name__ == "__main__":
    run_script(main)
