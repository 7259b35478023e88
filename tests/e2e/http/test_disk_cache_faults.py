"""
Random clients download files that are being cached, while origins, disks, workers and clients fail.
The instance is also upgraded and restarted.

Every byte must belong to the version that the response's ETag names. A download may be cut only if its own
worker was killed, if the origin cut its own request, or if the origin no longer had its version.
No download may get a version that had been purged before it began.
"""

import http.client
import os
import re
import resource
import signal
import socket
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random

import pytest

from e2e.conftest import Make
from e2e.http.test_cache_restarts import start, stop
from e2e.http.test_cache_upgrades import purge
from e2e.http.test_disk_cache import CONFIG, MIB, create
from harness.daemons.daemon import Daemon, until
from harness.wire.cache import body_files
from harness.wire.proxy import Connection, Origin

PIECE = 96 * 1024
PIECE_PAUSE_S = 0.015  # The origin needs about half a second for a file.
CLIENTS = 8
FAULTS = ["cut", "replace", "purge", "kill", "cut and replace", "replace and purge", "cut and purge", "none"]
FAULTS += ["full disk", "full disk and replace", "reload"]
FAULTS += ["upgrade", "replace, purge and upgrade", "restart", "replace, purge and restart"]
ROUNDS = 2 * len(FAULTS)
NOISE = Random(0).randbytes(5 * MIB)


def content(path: str, version: int) -> bytes:
    """Return a version of a file. All versions have one length, so that only the ETag tells them apart."""
    start = Random(f"{path} {version}").randrange(MIB)
    return NOISE[start : start + Random(path).randrange(2 * MIB, 4 * MIB)]


def keep_pace(seconds: float) -> None:
    """Act as a slow peer. The pause only varies the order of events, and every order must pass."""
    deadline = time.monotonic() + seconds
    while (left_s := deadline - time.monotonic()) > 0:
        time.sleep(left_s)


class FaultyOrigin:
    """A backend script. It ignores ranges for some paths, and gives others a weak ETag."""

    def __init__(self) -> None:
        self.versions: Counter[str] = Counter()
        self.purged: Counter[str] = Counter()  # The versions below these have been purged.
        self.cuts = 0  # Each increase cuts the responses that are being sent.
        self.excused: set[str] = set()  # the downloads that would have failed without a cache
        self.refused: set[str] = set()  # the downloads whose version was gone when they needed the rest
        self.resumed: set[str] = set()

    def __call__(self, connection: Connection, _: int) -> None:
        while (request := connection.request()) is not None and self._respond(connection, request.decode()):
            pass

    def _respond(self, connection: Connection, request: str) -> bool:
        path, cuts = request.split()[1], self.cuts
        fields = {name.lower(): value for name, value in re.findall(r"\n([^:]+): ([^\r]*)", request)}
        version, download, condition = self.versions[path], fields["x-download"], fields.get("if-range")
        data, etag = content(path, version), f'{"W/" * ("weak" in path)}"{version}"'
        if condition is not None:  # Only the cache sends it.
            (self.resumed if condition == etag else self.refused).add(download)
        status = "200 OK"
        if "range" in fields and "whole" not in path and condition in (None, etag):
            first, last = fields["range"].removeprefix("bytes=").split("-")
            part = data[int(first) : int(last or len(data)) + 1]
            place = f"{first}-{int(first) + len(part) - 1}/{len(data)}"
            status, data = f"206 Partial Content\r\nContent-Range: bytes {place}", part
        head = f"Content-Length: {len(data)}\r\nETag: {etag}\r\nCache-Control: max-age=600"
        connection.send(f"HTTP/1.1 {status}\r\n{head}\r\n\r\n".encode())
        for at in range(0, len(data), PIECE):
            if cuts != self.cuts:
                if condition is None:
                    self.excused.add(download)
                return False
            connection.send(data[at : at + PIECE])
            keep_pace(PIECE_PAUSE_S)
        return True


@dataclass
class Download:
    """One client's request, and what came of it."""

    name: str
    path: str
    oldest_version: int
    port: int = 0
    is_cut: bool = False
    has_followed: bool = False

    def run(self, proxy_port: int, rng: Random) -> None:
        keep_pace(rng.choice([0, 0, rng.random() / 2]))
        start = rng.choice([None, None, None, 0, rng.randrange(PIECE), rng.randrange(2 * MIB)])
        wanted = "" if start is None else f"Range: bytes={start}-\r\n"
        with socket.socket() as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 32768)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)  # This keeps the send buffer small.
            sock.settimeout(60)
            sock.bind((f"127.0.0.{rng.randrange(1, 9)}", 0))
            self.port = sock.getsockname()[1]
            sock.connect(("127.0.0.1", proxy_port))
            request = f"GET {self.path} HTTP/1.1\r\nHost: a\r\nX-Download: {self.name}\r\n{wanted}\r\n"
            try:
                sock.sendall(request.encode())
                with http.client.HTTPResponse(sock) as reply:
                    reply.begin()
                    self._read(reply, start or 0, rng)
            except ConnectionError:
                self.is_cut = True

    def _read(self, reply: http.client.HTTPResponse, start: int, rng: Random) -> None:
        assert reply.status in (200, 206)
        self.has_followed = "collapsed" in reply.headers.get("Cache-Status", "")
        version = int(reply.headers["ETag"].strip('W/"'))
        assert version >= self.oldest_version, f"{self} got the purged version {version}"
        expected = content(self.path, version)
        expected = expected[start:] if reply.status == 206 else expected
        assert reply.length == len(expected)
        stall_at, leave_at = (
            rng.choice([0, rng.randrange(len(expected)), *[len(expected)] * n]) for n in (2, 6)
        )
        at = 0
        while at < leave_at and not self.is_cut:
            if at >= stall_at:
                stall_at = len(expected)
                keep_pace(rng.random())
            piece = reply.read1(PIECE)
            is_right = expected.startswith(piece, at)
            assert is_right, f"{self} got a wrong byte after offset {at}"
            self.is_cut = not piece
            at += len(piece)


def kill_worker(instance: Daemon, rng: Random) -> set[int]:
    """Kill a worker, and return the ports of its peers."""
    pid = rng.choice(instance.workers())
    os.kill(pid, signal.SIGSTOP)
    until(lambda: Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "T")
    sockets = set()
    for fd in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            sockets.add(str(fd.readlink()))
    # A read can skip rows while other sockets close.
    rows = [each.split() for _ in range(3) for each in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    os.kill(pid, signal.SIGKILL)
    return {int(row[2].partition(":")[2], 16) for row in rows if f"socket:[{row[9]}]" in sockets}


def limit_file_size(instance: Daemon, size: int) -> None:
    """Make the workers' writes fail beyond `size` bytes, as on a disk that fills up during a download."""
    for pid in instance.workers():
        resource.prlimit(pid, resource.RLIMIT_FSIZE, (size, resource.RLIM_INFINITY))


def inject(fault: str, path: str, instance: Daemon, script: FaultyOrigin, rng: Random) -> set[int]:
    """Cause a fault, and return the ports of the clients that lose their worker."""
    script.versions[path] += "replace" in fault
    script.cuts += "cut" in fault
    if "full disk" in fault:
        limit_file_size(instance, MIB)
    if "reload" in fault:  # Another size empties the shared memory.
        memory = f'[cache]\nmemory = "{rng.randrange(8, 64)}MiB"\n'
        instance.write(re.sub(r"\[cache]\n(memory.*\n)?", memory, instance.config))
        assert instance.admin("/v1/config/reload", "POST").status == 200
    if "purge" in fault:
        purge(instance, path)
        script.purged[path] = script.versions[path]
    if "upgrade" in fault:
        instance.send(signal.SIGUSR2)
        instance.wait_upgraded()
    return kill_worker(instance, rng) if "kill" in fault else set()


def finish_round(fault: str, instance: Daemon) -> bool:
    """Wait for the workers, and restart if the fault says so. Return whether the cache was taken over."""
    until(lambda: len(instance.workers()) == 2, "the new worker")
    upgrades = instance.log().count("upgrade: starting build")
    until(lambda: instance.log().count("the old workers have exited") == upgrades, instance.log)
    limit_file_size(instance, resource.RLIM_INFINITY)
    if "restart" in fault:  # A stop refuses new connections, so it follows the round's downloads.
        stop(instance)
        start(instance)
    return "restart" in fault or "upgrade" in fault


@pytest.mark.long("downloads slowly, and waits for killed workers")
@pytest.mark.parametrize("seed", range(3))
def test_no_fault_mixes_versions_or_cuts_a_download_needlessly(
    daemon: Make, tmp_path: Path, seed: int
) -> None:
    rng, script, directory = Random(seed), FaultyOrigin(), tmp_path / "bodies"
    followers: set[str] = set()
    with Origin(script) as origin, ThreadPoolExecutor(CLIENTS) as pool:
        # The disk holds only a few files, so fills also fail for lack of room.
        config = CONFIG.replace("cache = true", 'cache.body_max = "4MiB"') % ("12MiB", origin.address)
        instance = create(daemon, config, directory).start()
        path, is_taken_over = "/first", False
        for number, fault in enumerate(rng.sample(FAULTS * (ROUNDS // len(FAULTS)), ROUNDS)):
            if rng.random() < 0.85 and not is_taken_over:
                path = f"/{rng.choice(['ranges'] * 4 + ['whole', 'weak'])}/{number}"
            downloads = [Download(f"{number}.{each}", path, script.purged[path]) for each in range(CLIENTS)]
            running = [pool.submit(each.run, instance.port, Random(rng.random())) for each in downloads]
            keep_pace(rng.uniform(0.05, 0.4))
            orphans = inject(fault, path, instance, script, rng)
            for future, each in zip(running, downloads, strict=True):
                future.result()
                is_excused = each.port in orphans or each.name in script.excused
                lost_version = each.has_followed and each.name in script.refused
                assert not each.is_cut or is_excused or lost_version, (each, fault, instance.log())
                if each.has_followed and not each.is_cut:
                    followers.add(each.name)
            is_taken_over = finish_round(fault, instance)
        assert re.search("cache: restored [1-9]", instance.log()), "no restart has kept a response"
        assert followers & script.resumed, "no follower has continued from the backend"
        assert "Traceback" not in instance.log()
        assert instance.admin("/v1/cache/purges", "POST", body={"path": "/"}).status < 300
        until(lambda: not body_files(directory), "the removal of all files")
