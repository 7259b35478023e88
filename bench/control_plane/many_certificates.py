"""
How long a certificate renewal or a reload blocks a worker, and the idle CPU, with many sites.

    python bench/control_plane/many_certificates.py [--lb COMMAND] [--also NAME=COMMAND]
        [--sites 20,2000,10000]

Each site has a certificate and 2.5 routes. A client sends one request after another to the only
worker while the config changes. The stall is the most CPU time that the worker spent during one
request or handshake, which is an upper limit for one blocking step. The wait is the longest such
time on the clock, which also depends on other load.
"""

import argparse
import math
import os
import shlex
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import pairwise
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.proxy_configs import add_build_arguments, selected_builds

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))

from harness.many_certificates import issue, site_name, sites_config

TIMEOUT_S = 180.0
IDLE_S = 10.0
SETTLED_PERCENT = 2.0
SETTLE_CHECKS_MAX = 9
START_POLL_S = 0.2
REQUESTS_PER_CONNECTION = 200  # Each new connection checks whether the change has been applied.
AFTER_CHANGE_S = 1.0  # The measurement continues for this long, to include deferred work.
REQUEST = f"GET /p0/ HTTP/1.1\r\nHost: {site_name(0)}\r\n\r\n".encode()
CLIENT = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
CLIENT.check_hostname, CLIENT.verify_mode = False, ssl.CERT_NONE


def cpu_seconds(pid: int) -> float:
    """Return a process's CPU time from its CPU clock, which is finer than /proc."""
    return time.clock_gettime(~pid << 3 | 2)


def descendants(pid: int) -> list[int]:
    """Return a process and all processes below it."""
    children = (each.read_text().split() for each in Path(f"/proc/{pid}/task").glob("*/children"))
    return [pid, *(each for some in children for child in some for each in descendants(int(child)))]


def ask(sock: ssl.SSLSocket) -> int:
    """Send a request, and return the status of its response, which has no body."""
    sock.sendall(REQUEST)
    response = sock.recv(4096)
    if not response.startswith(b"HTTP/1.1 "):
        raise ConnectionError(f"expected a response, but received {response!r}")
    return int(response.split()[1])


@contextmanager
def realtime_priority() -> Iterator[None]:
    """If permitted, run before other processes. While the client waits for a core, stalls add up."""
    with suppress(PermissionError):
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    try:
        yield
    finally:
        os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))


class Instance:
    """An instance with one worker and `sites` sites."""

    def __init__(self, directory: Path, sites: int, command: list[str]) -> None:
        self.directory, self.sites = directory, sites
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.port = free.getsockname()[1]
        self.path = directory / "lb.toml"
        self.write_config(200)

    def write_config(self, status: int) -> None:
        """Write a config in which every route responds with `status`."""
        self.path.write_text(
            f'[instance]\nworkers = 1\ndata_dir = "{self.directory}/data"\n'
            '[access_log]\noutput = "off"\n'
            f'[admin]\naddress = "unix:{self.directory}/admin"\n'
            + sites_config(self.directory, self.port, self.sites, self.sites * 5 // 2, status)
        )

    def connect(self) -> ssl.SSLSocket:
        """Connect to the first site."""
        raw = socket.create_connection(("127.0.0.1", self.port), TIMEOUT_S)
        return CLIENT.wrap_socket(raw, server_hostname=site_name(0))

    def wait_until_serving(self, process: subprocess.Popen[bytes]) -> None:
        """Wait for the first response."""
        deadline = time.monotonic() + TIMEOUT_S
        while process.poll() is None and time.monotonic() < deadline:
            with suppress(OSError), self.connect() as sock:
                ask(sock)
                return
            time.sleep(START_POLL_S)
        sys.exit(f"Accord did not start:\n{(self.directory / 'log').read_text()}")

    @realtime_priority()
    def longest_stall(self, worker: int, is_applied: Callable[[ssl.SSLSocket], bool]) -> str:
        """Send requests until a new connection `is_applied`. Return the longest stall and wait in ms."""
        samples: list[tuple[float, float]] = []  # The worker's CPU time and the clock after each step.
        end, applied = time.monotonic() + TIMEOUT_S, False

        def sample() -> None:
            samples.append((cpu_seconds(worker), time.monotonic()))

        sample()
        while time.monotonic() < end:
            with self.connect() as sock:
                sample()
                if not applied and is_applied(sock):
                    applied, end = True, time.monotonic() + AFTER_CHANGE_S
                for _ in range(REQUESTS_PER_CONNECTION):
                    sample()
                    time.sleep(0.001)
                    ask(sock)
            sample()
        stall, wait = (max(b - a for a, b in pairwise(column)) for column in zip(*samples, strict=True))
        if not applied:
            sys.exit(f"the change was not applied:\n{(self.directory / 'log').read_text()}")
        return f"{stall * 1000:.1f} ({wait * 1000:.0f})"


def cpu_percent(supervisor: int, seconds: float) -> float:
    """Return the instance's CPU use in percent of a core, or infinity if a process starts or exits."""
    try:
        pids = descendants(supervisor)
        before = sum(map(cpu_seconds, pids))
        time.sleep(seconds)
        used = sum(map(cpu_seconds, pids)) - before
        return used / seconds * 100 if descendants(supervisor) == pids else math.inf
    except OSError:
        return math.inf


def idle_percent(supervisor: int) -> float:
    """Return the CPU use once the instance has settled. After a start, it parses its config once more."""
    for _ in range(SETTLE_CHECKS_MAX):
        if (percent := cpu_percent(supervisor, IDLE_S)) < SETTLED_PERCENT:
            return percent
    return cpu_percent(supervisor, IDLE_S)


def measure(command: list[str], directory: Path, sites: int) -> str:
    """Return the cells of the table row for `sites` sites."""
    for number in range(sites):
        issue(directory, number)
    instance, started = Instance(directory, sites, command), time.monotonic()
    with open(directory / "log", "wb") as log:
        process = subprocess.Popen([*command, "run", "-c", instance.path], stderr=log, start_new_session=True)
    try:
        instance.wait_until_serving(process)
        start_s = time.monotonic() - started
        worker = next(
            pid
            for pid in descendants(process.pid)
            if b"lb.proxy.worker" in Path(f"/proc/{pid}/cmdline").read_bytes()
        )
        idle = idle_percent(process.pid)
        renewed = issue(directory, 0)
        renewal = instance.longest_stall(worker, lambda sock: sock.getpeercert(binary_form=True) == renewed)
        instance.write_config(201)
        process.send_signal(signal.SIGHUP)
        reload = instance.longest_stall(worker, lambda sock: ask(sock) == 201)
    except OSError as error:
        sys.exit(f"{error}\n{(directory / 'log').read_text()[-3000:]}")
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
    return f"{sites:,} | {sites * 5 // 2:,} | {start_s:.1f} | {renewal} | {reload} | {idle:.2f}"


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    add_build_arguments(parser)
    parser.add_argument("--sites", default="20,2000,10000", help="numbers of sites, separated by commas")
    options = parser.parse_args()
    print(
        "| Build | Certificates | Routes | Start (s) | Renewal: longest stall (wait) in ms"
        " | Reload: longest stall (wait) in ms | Idle CPU (% of a core) |\n"
        "|---|---:|---:|---:|---:|---:|---:|"
    )
    for sites in options.sites.split(","):
        for name, lb in selected_builds(options).items():
            with tempfile.TemporaryDirectory(prefix="certificates-") as directory:
                print(f"| {name} | {measure(shlex.split(lb), Path(directory), int(sites))} |", flush=True)


if __name__ == "__main__":
    main()
