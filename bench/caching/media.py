"""
Compare the disk cache with nginx's, for a catalogue of images and for videos.

Each proxy has one worker and 2 GiB of disk, and Accord has its default of 64 MiB of memory. The client uses
TLS and HTTP/1.1, and compares every body. The exit status is 1 if a row misses its target.

    python bench/caching/media.py --lb out/compiled/venv/bin/lb
    python bench/caching/media.py video-seek --rounds 21
"""

import argparse
import contextlib
import os
import socket
import ssl
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException, HTTPResponse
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
    certificate,
    free_port,
    median_and_range,
    nginx,
    program,
    run_script,
)
from proxying.compare import LOAD_CORE, PROXY_CORE, cpu_seconds, running

from caching.cache_hit_ratio import TIMEOUT_S, ZIPF_EXPONENT, pss_mib
from caching.cache_hits import ACCORD_CACHE, NGINX_CACHE, change

KIB = 1024
MIB = 1024**2
IMAGES = 3000
IMAGE_SIZES = [4 * KIB << each for each in range(8)]
CONNECTIONS = 8
REQUESTS_PER_CONNECTION = 250
VIDEOS = 12
VIDEO_BYTES = 32 * MIB
PLAYED_BYTES = 512 * KIB  # A player reads this much before it seeks or pauses.
VIEWER_INTERVAL_S = 0.3
SETTLE_S = 0.2  # The time for a proxy to finish its work after the last response.


class MediaSite:
    """An origin that serves `/SIZE/NAME`, and the two proxies in front of it."""

    def __init__(self, directory: Path, lb: str, stack: contextlib.ExitStack) -> None:
        self._content = Random(1).randbytes(VIDEO_BYTES)
        self._log = directory / "origin.log"
        self._with_videos: set[str] = set()
        port, pem = self._start_origin(directory, stack), certificate(directory)
        self._tls = ssl.create_default_context(cafile=pem)
        made = [nginx(directory, [port], pem), accord(directory, [port], lb, pem)]
        store = f"sendfile on; proxy_cache_path {directory}/kept keys_zone=kept:10m max_size=2g;"
        change(directory / "nginx.conf", "upstream app", f"{store}\n  upstream app")
        change(directory / "nginx.conf", "location / {", f"location / {{ {NGINX_CACHE}")
        with (directory / "accord.toml").open("a") as file:
            file.write(f'{ACCORD_CACHE}[cache]\ndisk = "2GiB"\n')
        self.proxies = [stack.enter_context(running(each, PROXY_CORE, directory)) for each in made]

    def _start_origin(self, directory: Path, stack: contextlib.ExitStack) -> int:
        for size in (*IMAGE_SIZES, VIDEO_BYTES):
            (directory / str(size)).write_bytes(self._content[:size])
        port, config = free_port(), directory / "backend.conf"
        config.write_text(backend_config(directory, [port]))
        media = f"root {directory}; try_files /$1 =404; expires 1d; access_log {self._log} sent;"
        change(config, "location = /1k", f"location ~ ^/([0-9]+)/ {{ {media} }}\n    location = /1k")
        change(config, "access_log off;", "access_log off; log_format sent $body_bytes_sent;")
        command = [program("nginx"), "-c", str(config), "-p", str(directory)]
        stack.enter_context(running(Proxy("backend", command, port, self._log), LOAD_CORE, directory))
        return port

    def origin_bytes(self) -> int:
        """Return the body bytes that the origin has sent since the last call."""
        time.sleep(SETTLE_S)
        sent = sum(map(int, self._log.read_text().split()))
        os.truncate(self._log, 0)
        return sent

    def _connect(self, proxy: Proxy, *, is_narrow: bool) -> ssl.SSLSocket:
        sock = socket.socket()
        sock.settimeout(TIMEOUT_S)
        if is_narrow:  # Loopback would otherwise accept megabytes that the player has not read.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 * KIB)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
        sock.connect(("127.0.0.1", proxy.tls_port))
        return self._tls.wrap_socket(sock, server_hostname="localhost")

    def read(self, response: HTTPResponse, start: int, size: int) -> None:
        """Read `size` bytes of a body at offset `start`. Raise BenchError unless they are right."""
        if response.read(size) != self._content[start : start + size]:
            raise BenchError(f"a response with status {response.status} has a wrong or incomplete body")

    def download(self, proxy: Proxy, files: list[tuple[int, int]]) -> None:
        """Download whole files, each given by its size and its number."""

        def download_batch(at: int) -> None:
            with self._connect(proxy, is_narrow=False) as sock:
                for size, number in files[at : at + REQUESTS_PER_CONNECTION]:
                    self.read(request(sock, f"/{size}/{number}"), 0, size)

        with ThreadPoolExecutor(CONNECTIONS) as pool:
            list(pool.map(download_batch, range(0, len(files), REQUESTS_PER_CONNECTION)))

    def play(self, proxy: Proxy, number: int, start: int) -> HTTPResponse:
        """Request a video from `start` to its end, as browsers do, and read its beginning."""
        with self._connect(proxy, is_narrow=True) as sock:
            response = request(sock, f"/{VIDEO_BYTES}/{number}", f"Range: bytes={start}-\r\n")
        self.read(response, start, PLAYED_BYTES)
        return response

    def cache_videos(self, proxy: Proxy) -> None:
        """Fill a proxy's cache with the videos, once."""
        if proxy.name not in self._with_videos:
            self._with_videos.add(proxy.name)
            self.download(proxy, [(VIDEO_BYTES, each) for each in range(VIDEOS)] * 2)
            self.origin_bytes()

    def start_viewers(self, proxy: Proxy, stack: contextlib.ExitStack) -> list[HTTPResponse]:
        """Start one viewer of each video, who then pauses."""
        responses = []
        for number in range(VIDEOS):
            responses.append(stack.enter_context(self.play(proxy, number, 0)))
            time.sleep(VIEWER_INTERVAL_S)
        return responses


def request(sock: socket.socket, path: str, headers: str = "") -> HTTPResponse:
    """Send a request, and read the headers of its response."""
    sock.sendall(f"GET {path} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n".encode())
    response = HTTPResponse(sock)
    response.begin()
    return response


def pid_of(proxy: Proxy) -> int:
    """Return the ID of a running proxy's main process."""
    assert proxy.process is not None
    return proxy.process.pid


def origin_share(site: MediaSite, proxy: Proxy) -> float:
    """Return the percentage of bytes that come from the origin, once the cache is warm."""
    weights = [rank**-ZIPF_EXPONENT for rank in range(1, IMAGES + 1)]
    ranks = Random(1).choices(range(IMAGES), weights, k=14_000)
    images = [(IMAGE_SIZES[rank % len(IMAGE_SIZES)], rank) for rank in ranks]
    site.download(proxy, images[:12_000])
    site.origin_bytes()
    site.download(proxy, images[12_000:])
    return 100 * site.origin_bytes() / sum(size for size, _ in images[12_000:])


def seek_time(site: MediaSite, proxy: Proxy) -> float:
    """Return the CPU microseconds of a seek on a new connection."""
    seeks, before = 4 * VIDEOS, cpu_seconds(pid_of(proxy))
    for number in range(seeks):
        site.play(proxy, number % VIDEOS, number // VIDEOS * 8 * MIB).close()
    time.sleep(SETTLE_S)
    return 1e6 * (cpu_seconds(pid_of(proxy)) - before) / seeks


def viewers_memory(site: MediaSite, proxy: Proxy) -> float:
    """Return the MiB of memory that the paused viewers add."""
    before = pss_mib(pid_of(proxy))
    with contextlib.ExitStack() as stack:
        site.start_viewers(proxy, stack)
        return max(0.0, pss_mib(pid_of(proxy)) - before)


def viewers_cut(site: MediaSite, proxy: Proxy) -> float:
    """Return the number of viewers who cannot continue after their pause."""
    cut = 0
    with contextlib.ExitStack() as stack:
        for response in site.start_viewers(proxy, stack):
            try:
                site.read(response, PLAYED_BYTES, 8 * MIB)
            except BenchError, HTTPException, OSError:
                cut += 1
    return cut


class MediaRow(NamedTuple):
    """A measurement. Its target limits the ratio to nginx if `is_ratio` is set, and else Accord's value."""

    unit: str
    measure: Callable[[MediaSite, Proxy], float]
    target: float
    is_ratio: bool


ROWS = {
    "cache-zipf": MediaRow("% of bytes from the origin", origin_share, 1.2, is_ratio=True),
    "video-memory": MediaRow("further MiB", viewers_memory, 16, is_ratio=False),
    "video-seek": MediaRow("CPU µs", seek_time, 1.5, is_ratio=True),
    "video-cut": MediaRow("responses cut short", viewers_cut, 0, is_ratio=False),
}


def run_row(site: MediaSite, name: str, rounds: int) -> bool:
    """Measure and print a row. Return whether it meets its target."""
    row = ROWS[name]
    if name.startswith("video"):
        for proxy in site.proxies:
            site.cache_videos(proxy)
    pairs = [[row.measure(site, proxy) for proxy in site.proxies] for _ in range(rounds)]
    if site.origin_bytes():
        raise BenchError(f"a proxy fetched a cached video again, so the result of {name} is invalid")
    results = [own / peer if row.is_ratio else own for peer, own in pairs]
    is_met = median(results) <= row.target
    cells = [name, row.unit, *(f"{median(each):.1f}" for each in zip(*pairs, strict=True))]
    cells += [
        median_and_range(results) if row.is_ratio else "-",
        f"{row.target}{'' if is_met else ', missed'}",
    ]
    print(f"| {' | '.join(cells)} |", flush=True)
    return is_met


def main() -> int:
    """Measure the chosen rows, and print a table."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").strip().splitlines()[0])
    parser.add_argument("rows", nargs="*", default=list(ROWS), help=f"any of {', '.join(ROWS)}")
    parser.add_argument("--rounds", type=int, default=7, help="the number of rounds for video-seek")
    add_lb_argument(parser)
    options = parser.parse_args()
    if not ROWS.keys() >= set(options.rows):
        parser.error(f"the rows are {', '.join(ROWS)}")
    print("| row | unit | nginx | Accord | ratio | target |\n|---|---|---:|---:|---:|---:|")
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="media-", dir="/var/tmp")))
        site = MediaSite(directory, options.lb, stack)
        met = [run_row(site, name, options.rounds if name == "video-seek" else 1) for name in options.rows]
    return 0 if all(met) else 1


if __name__ == "__main__":
    run_script(main)
