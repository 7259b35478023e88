"""
Measure what an empty disk cache costs the origin, compared with nginx and its slice module.

Each proxy has two workers, and the origin sends 5 MiB per second on each connection. The clients compare
every byte, or every frame. The exit status is 1 if a row misses its target.

    python bench/caching/cold_cache.py --lb out/compiled/venv/bin/lb
    python bench/caching/cold_cache.py first-play
"""

import argparse
import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from random import Random
from statistics import median
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.proxy_configs import (
    BenchError,
    Proxy,
    accord,
    add_lb_argument,
    backend_config,
    free_port,
    nginx,
    program,
    run_script,
)
from proxying.compare import running

from caching.cache_hits import ACCORD_CACHE, change

MIB = 1024**2
CLIENTS = 20
FILE_BYTES = 50 * MIB
LATE_INTERVAL_S = 0.4
TIMEOUT_S = 180.0
WARM_FILES = 200
WARM_FILE_BYTES = (20_000, 500_000)  # Accord keeps one size in memory, and the other on the disk.
QUIET_S = 0.5  # The origin is idle once it has had no request in progress for this long.
ORIGIN_RATE = "limit_rate 5m; sendfile off; output_buffers 1 256k;"
NGINX_SLICES = (
    "proxy_cache kept; proxy_cache_lock on; slice 1m; proxy_cache_key $uri$slice_range;"
    " proxy_set_header Range $slice_range;"
)
# Ten MiB of frames, with the index at the start, as is usual for the web.
MAKE_VIDEO = "-f lavfi -i testsrc=duration=1.8 -c:v rawvideo -movflags +faststart"


class ColdSite:
    """An origin that serves `/FILE/NAME`, and the two proxies in front of it."""

    def __init__(self, directory: Path, lb: str, stack: contextlib.ExitStack) -> None:
        self.directory = directory
        self.content = Random(1).randbytes(FILE_BYTES)
        self._log = directory / "origin.log"
        self._port = free_port()
        self._start_origin(stack)
        made = [nginx(directory, [self._port]), accord(directory, [self._port], lb)]
        config = directory / "nginx.conf"
        store = f"sendfile on; proxy_cache_path {directory}/kept keys_zone=kept:10m max_size=2g;"
        change(config, "upstream app", f"{store}\n  upstream app")
        change(config, "location / {", f"location / {{ {NGINX_SLICES}")
        change(config, "worker_processes 1;", "worker_processes 2;")
        change(directory / "accord.toml", "workers = 1", "workers = 2")
        with (directory / "accord.toml").open("a") as file:
            file.write(f'{ACCORD_CACHE}[cache]\ndisk = "2GiB"\n')
        # As under a process manager, the first process then outlives an upgrade, and can stop the instance.
        made[1].environment["SUPERVISOR_ENABLED"] = "1"
        self._runs = {each.name: stack.enter_context(contextlib.ExitStack()) for each in made}
        self.proxies = [self._start(each) for each in made]

    def _start(self, proxy: Proxy) -> Proxy:
        return self._runs[proxy.name].enter_context(running(proxy, None, self.directory))

    def restart(self, proxy: Proxy) -> None:
        """Stop a proxy gracefully, and start it again."""
        self._runs[proxy.name].close()
        self._start(proxy)

    def upgrade(self, proxy: Proxy) -> None:
        """Replace a proxy's workers. nginx does that in a reload, and Accord in an upgrade."""
        assert proxy.process is not None
        pid = proxy.process.pid
        old = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        os.kill(pid, signal.SIGHUP if proxy is self.proxies[0] else signal.SIGUSR2)
        deadline = time.monotonic() + TIMEOUT_S
        while any(Path("/proc", each).exists() for each in old):
            if time.monotonic() > deadline:
                raise BenchError(f"the old workers of {proxy.name} did not exit")
            time.sleep(QUIET_S / 10)

    def _start_origin(self, stack: contextlib.ExitStack) -> None:
        directory, config = self.directory, self.directory / "backend.conf"
        (directory / "layer").write_bytes(self.content)
        for size in WARM_FILE_BYTES:
            (directory / str(size)).write_bytes(self.content[:size])
        config.write_text(backend_config(directory, [self._port]))
        files = f"root {directory}; try_files /$1 =404; expires 1d; access_log {self._log} sent;"
        locations = (
            f"location ~ ^/(layer|video)/ {{ {files} {ORIGIN_RATE} }}\n"
            f"    location ~ ^/warm/(\\d+)/ {{ {files} }}\n"
            "    location = /status { stub_status; }\n"
        )
        change(config, "location = /1k", f"{locations}    location = /1k")
        change(config, "access_log off;", "access_log off; log_format sent $body_bytes_sent;")
        command = [program("nginx"), "-c", str(config), "-p", str(directory)]
        stack.enter_context(running(Proxy("backend", command, self._port, self._log), None, directory))

    def origin_bytes(self) -> int:
        """Wait for any background fetches, and return the body bytes that were sent since the last call."""
        began = busy_at = time.monotonic()
        while (now := time.monotonic()) < busy_at + QUIET_S:
            if now > began + TIMEOUT_S:
                raise BenchError("a proxy keeps fetching from the origin, so the bytes cannot be counted")
            if self._is_origin_busy():
                busy_at = now
            time.sleep(QUIET_S / 10)
        sent = sum(map(int, self._log.read_text().split()))
        self._log.write_text("")
        return sent

    def _is_origin_busy(self) -> bool:
        with contextlib.closing(HTTPConnection("127.0.0.1", self._port, TIMEOUT_S)) as connection:
            connection.request("GET", "/status")
            return b"Writing: 1 " not in connection.getresponse().read()  # One is this request.

    def download(self, proxy: Proxy, path: str, client: int) -> float:
        """Download the layer from a client's own address. Return the seconds until its first byte."""
        connection = HTTPConnection("127.0.0.1", proxy.port, TIMEOUT_S, (f"127.1.{client}.1", 0))
        with contextlib.closing(connection):
            began = time.monotonic()
            connection.request("GET", path)
            response = connection.getresponse()
            response.peek(1)
            wait_s = time.monotonic() - began
            for at in range(0, FILE_BYTES, MIB):
                if response.read(MIB) != self.content[at : at + MIB]:
                    raise BenchError(f"{proxy.name} sent a wrong or incomplete body for {path}")
        return wait_s


class Cost(NamedTuple):
    """The origin's bytes as a multiple of the file, and the median wait for the first byte in seconds."""

    multiple: float
    wait_s: float | None

    def __str__(self) -> str:
        return f"{self.multiple:.2f}" + ("" if self.wait_s is None else f", {self.wait_s:.2f} s")


def herd(site: ColdSite, proxy: Proxy, interval_s: float) -> Cost:
    """Let clients download one new file, each starting `interval_s` seconds after the last."""

    def download(client: int) -> float:
        time.sleep(client * interval_s)
        return site.download(proxy, f"/layer/{interval_s}", client)

    with ThreadPoolExecutor(CLIENTS) as pool:
        waits = list(pool.map(download, range(CLIENTS)))
    return Cost(site.origin_bytes() / FILE_BYTES, median(waits))


def ffmpeg(*arguments: str) -> bytes:
    """Run ffmpeg, and return its output."""
    command = [program("ffmpeg"), "-nostdin", "-v", "error", *arguments]
    return subprocess.check_output(command, timeout=TIMEOUT_S)


def first_play(site: ColdSite, proxy: Proxy) -> Cost:
    """Let ffmpeg play a new video."""
    video = site.directory / "video"
    if not video.exists():
        ffmpeg(*MAKE_VIDEO.split(), "-f", "mov", str(video))
    url = f"http://127.0.0.1:{proxy.port}/video/new.mov"
    if ffmpeg("-i", url, "-f", "framemd5", "-") != ffmpeg("-i", str(video), "-f", "framemd5", "-"):
        raise BenchError(f"ffmpeg got wrong or incomplete frames through {proxy.name}")
    return Cost(site.origin_bytes() / video.stat().st_size, None)


def refetch(site: ColdSite, proxy: Proxy, event: Callable[[ColdSite, Proxy], None]) -> Cost:
    """Request new files before and after an event, and measure the share that is fetched again."""

    def request_all() -> int:
        with contextlib.closing(HTTPConnection("127.0.0.1", proxy.port, TIMEOUT_S)) as connection:
            for number in range(WARM_FILES):
                size = WARM_FILE_BYTES[number % len(WARM_FILE_BYTES)]
                connection.request("GET", f"/warm/{size}/{event.__name__}/{number}")
                if connection.getresponse().read() != site.content[:size]:
                    raise BenchError(f"{proxy.name} sent a wrong or incomplete body for file {number}")
        return site.origin_bytes()

    first = request_all()
    event(site, proxy)
    return Cost(request_all() / first, None)


class ColdRow(NamedTuple):
    """A measurement, and the most that it may cost with Accord."""

    measure: Callable[[ColdSite, Proxy], Cost]
    target: Cost


ROWS = {
    "herd": ColdRow(partial(herd, interval_s=0.0), Cost(1.2, 0.5)),
    "herd-late": ColdRow(partial(herd, interval_s=LATE_INTERVAL_S), Cost(1.2, 0.5)),
    "first-play": ColdRow(first_play, Cost(1.05, None)),
    "upgrade": ColdRow(partial(refetch, event=ColdSite.upgrade), Cost(0.05, None)),
    "restart": ColdRow(partial(refetch, event=ColdSite.restart), Cost(0.05, None)),
}


def run_row(site: ColdSite, name: str) -> bool:
    """Measure and print a row. Return whether it meets its target."""
    measure, target = ROWS[name]
    peer, own = (measure(site, proxy) for proxy in site.proxies)
    is_met = own.multiple <= target.multiple and (own.wait_s or 0.0) <= (target.wait_s or 0.0)
    print(f"| {name} | {peer} | {own} | {target}{'' if is_met else ', missed'} |", flush=True)
    return is_met


def main() -> int:
    """Measure the chosen rows, and print a table."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").strip().splitlines()[0])
    parser.add_argument("rows", nargs="*", default=list(ROWS), help=f"any of {', '.join(ROWS)}")
    add_lb_argument(parser)
    options = parser.parse_args()
    if not ROWS.keys() >= set(options.rows):
        parser.error(f"the rows are {', '.join(ROWS)}")
    print("| row | nginx with slices | Accord | target |\n|---|---:|---:|---:|")
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="cold-", dir="/var/tmp")))
        site = ColdSite(directory, options.lb, stack)
        met = [run_row(site, name) for name in dict.fromkeys(options.rows)]
    return 0 if all(met) else 1


if __name__ == "__main__":
    run_script(main)
