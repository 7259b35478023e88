"""
Measure what a build costs when it is not proxying: commands, a start, reloads and idle memory.

    python bench/control_plane/footprint.py --lb out/compiled/venv/bin/lb --base old/bin/lb  # three minutes
    python bench/control_plane/footprint.py --rows check,start --rounds 9

The builds take turns, and each ratio is the median over the rounds. Times are the CPU time of all
processes, including those that have exited. Memory is what the instance would use if it were alone on
the machine: a page of a file counts once and in full, however many other programs map it.
"""

import argparse
import array
import mmap
import os
import re
import resource
import shlex
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.proxy_configs import (
    BenchError,
    Proxy,
    backend_config,
    checkout_lb,
    free_port,
    nginx,
    program,
    run_script,
)
from proxying.compare import ROOT, comma_list, cpu_seconds, family, fetch, running

SETTLE_S = 50.0  # The config parser exits 45 s after the start.
QUIET_INTERVAL_S = 0.3
QUIET_CPU_S_MAX = 0.015  # With a large config, an idle instance is never entirely quiet.
QUIET_INTERVALS_MAX = 100
PAGE_PRESENT, PAGE_OF_FILE = 1 << 63, 1 << 61  # The bits of an entry in /proc/PID/pagemap.

CONFIG = """
[instance]
data_dir = "{directory}/data"
workers = {workers}

[admin]
address = "127.0.0.1:{admin}"

[listener.web]
address = "127.0.0.1:{port}"
"""
PLAIN = 'upstream = "app"\n[upstream.app]\nbackends = ["127.0.0.1:{backend}"]\n'
ROUTE = """
[route.r{number}]
host = "{host}"
upstream = "u{number}"
[upstream.u{number}]
backends = ["127.0.0.1:{backend}"]
"""


@dataclass
class Build:
    """An `lb` command, the directory for its instances, and the port of the backend that they use."""

    command: list[str]
    directory: Path
    backend: int

    def run(self, *arguments: str) -> float:
        """Run `lb` with `arguments`, and return its CPU time in milliseconds."""
        before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        words = [*self.command, *arguments]
        result = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, check=False)
        if result.returncode:
            raise BenchError(f"{shlex.join(words)} failed:\n{result.stderr}")
        return 1000 * (sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before)


class Instance:
    """An instance with one plain listener. With `routes`, each route has its own host and upstream."""

    def __init__(self, build: Build, workers: int, routes: int = 0) -> None:
        self._build, self._workers, self._routes = build, workers, routes
        self._directory = Path(tempfile.mkdtemp(dir=build.directory))
        self.config = self._directory / "lb.toml"
        command = [*build.command, "run", "-c", str(self.config)]
        # The proxy has no `ready_port`, because a readiness check would delay each shutdown.
        self.proxy, self._admin = Proxy("lb", command, free_port(), self._directory / "log"), free_port()
        self.write_config("first.example")

    def write_config(self, middle_host: str) -> None:
        """Write the config file, in which the middle route has the host `middle_host`."""
        build, special_hosts = self._build, {0: "127.0.0.1", self._routes // 2: middle_host}
        text = CONFIG.format(
            directory=self._directory,
            workers=self._workers,
            admin=self._admin,
            port=self.proxy.port,
        )
        routes = "".join(
            ROUTE.format(number=each, host=special_hosts.get(each, f"r{each}.example"), backend=build.backend)
            for each in range(self._routes)
        )
        self.config.write_text(text + (routes or PLAIN.format(backend=build.backend)))

    @contextmanager
    def started(self) -> Iterator[int]:
        """Run the instance, and yield its supervisor's pid once it has proxied a request."""
        with running(self.proxy, None, self._directory):
            assert self.proxy.process is not None
            yield self.proxy.process.pid

    def call(self, command: str) -> float:
        """Run a command against this instance, and return the command's CPU time in milliseconds."""
        return self._build.run(command, "-c", str(self.config))


def cpu_ms_when_quiet(pid: int) -> float:
    """Return the CPU time of an instance, once it has finished any deferred work."""
    used = cpu_seconds(pid)
    for _ in range(QUIET_INTERVALS_MAX):
        time.sleep(QUIET_INTERVAL_S)
        before, used = used, cpu_seconds(pid)
        if used - before < QUIET_CPU_S_MAX:
            return 1000 * used
    raise BenchError("the instance does not become idle")


def resident_file_pages(pid: int) -> Iterator[tuple[str, str, int]]:
    """Yield the device, inode and page number of each page that a process shares with a file."""
    with open(f"/proc/{pid}/pagemap", "rb", buffering=0) as pagemap:
        for mapping in Path(f"/proc/{pid}/maps").read_text().splitlines():
            addresses, _, offset, device, inode = mapping.split()[:5]
            if inode == "0":
                continue
            first, end = (int(address, 16) // mmap.PAGESIZE for address in addresses.split("-"))
            entries = array.array("Q", os.pread(pagemap.fileno(), 8 * (end - first), 8 * first))
            for page, entry in enumerate(entries, int(offset, 16) // mmap.PAGESIZE):
                if entry & PAGE_PRESENT and entry & PAGE_OF_FILE:
                    yield device, inode, page


def memory_mib(supervisor: int) -> float:
    """Return the anonymous memory of an instance's processes, plus the file pages that they map."""
    pids = family(supervisor)
    rollups = "".join(Path(f"/proc/{pid}/smaps_rollup").read_text() for pid in pids)
    anonymous_kib = sum(map(int, re.findall(r"^Pss_Anon: +(\d+)", rollups, re.MULTILINE)))
    pages = {page for pid in pids for page in resident_file_pages(pid)}
    return (1024 * anonymous_kib + mmap.PAGESIZE * len(pages)) / 2**20


Sampler = Callable[[], float]


@contextmanager
def version(build: Build) -> Iterator[Sampler]:
    """Yield a function that times `lb --version`."""
    yield partial(build.run, "--version")


@contextmanager
def status(build: Build) -> Iterator[Sampler]:
    """Yield a function that times `lb status`."""
    instance = Instance(build, workers=1)
    with instance.started():
        yield partial(instance.call, "status")


@contextmanager
def check(build: Build) -> Iterator[Sampler]:
    """Yield a function that times `lb check`."""
    yield partial(build.run, "check", "-c", str(Instance(build, workers=1).config))


@contextmanager
def start(build: Build) -> Iterator[Sampler]:
    """Yield a function that times the start of a new instance."""

    def sample() -> float:
        with Instance(build, workers=2).started() as pid:
            return cpu_ms_when_quiet(pid)

    yield sample


@contextmanager
def reload(build: Build, routes: int) -> Iterator[Sampler]:
    """Yield a function that times the instance's work for a reload that changes one route."""
    instance = Instance(build, workers=1, routes=routes)

    def sample() -> float:
        host = f"changed-{time.monotonic_ns()}.example"
        instance.write_config(host)
        before = cpu_ms_when_quiet(pid)
        instance.call("reload")
        used = cpu_ms_when_quiet(pid) - before
        fetch(instance.proxy.port, "/1k", host=host)
        return used

    with instance.started() as pid:
        yield sample


@contextmanager
def idle(build: Build) -> Iterator[Sampler]:
    """Yield a function that waits until a new instance has settled, and returns its memory."""
    instance = Instance(build, workers=2)

    def sample() -> float:
        time.sleep(max(0.0, settled_at - time.monotonic()))
        return memory_mib(pid)

    with instance.started() as pid:
        instance.call("status")
        settled_at = time.monotonic() + SETTLE_S
        yield sample


def idle_nginx_mib(directory: Path, backend: int) -> float:
    """Return the memory of nginx with two workers, once it has proxied a request."""
    with running(nginx(directory, [backend], workers=2), None, directory) as proxy:
        assert proxy.process is not None
        return memory_mib(proxy.process.pid)


@dataclass(frozen=True)
class Row:
    """One measurement. `target` is the highest acceptable ratio to the compiled build of 1.0.0rc6."""

    title: str
    target: float
    sampler: Callable[[Build], AbstractContextManager[Sampler]]


ROWS = {
    "version": Row("`lb --version`, ms", 0.3, version),
    "status": Row("`lb status`, ms", 0.75, status),
    "check": Row("`lb check`, ms", 0.65, check),
    "start": Row("Start to first request, two workers, ms", 0.7, start),
    "reload-20": Row("Reload that changes 1 of 20 routes, ms", 0.5, partial(reload, routes=20)),
    "reload-2000": Row("Reload that changes 1 of 2,000 routes, ms", 0.5, partial(reload, routes=2000)),
    "idle": Row("Idle memory, two workers, MiB", 0.88, idle),
}


def measure(row: Row, builds: list[Build], rounds: int) -> str:
    """Measure the builds in turn, and return a line of the table."""
    with ExitStack() as stack:
        samplers = [stack.enter_context(row.sampler(build)) for build in builds]
        # The first round only warms the caches.
        _, *samples = [[sample() for sample in samplers] for _ in range(1 + rounds)]
    cells = [f"{statistics.median(column):.1f}" for column in zip(*samples, strict=True)]
    if len(builds) > 1:
        ratios = [value / base for value, base in samples]
        cells += [f"{statistics.median(ratios):.2f} ({min(ratios):.2f}-{max(ratios):.2f})", f"{row.target:g}"]
    return f"| {row.title} | {' | '.join(cells)} |"


def main() -> None:
    """Measure the selected rows, and print a table."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").strip().partition("\n")[0])
    parser.add_argument("--lb", default=checkout_lb(), help="the `lb` command to measure")
    parser.add_argument("--base", help="the `lb` command of another build to compare it with")
    parser.add_argument("--rows", type=comma_list(tuple(ROWS)), default=list(ROWS))
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    columns = ["this build", *(["base", "ratio (range)", "target against 1.0.0rc6"] if options.base else [])]
    with tempfile.TemporaryDirectory(prefix="footprint-") as name:
        directory, port = Path(name), free_port()
        builds = [Build(shlex.split(lb), directory, port) for lb in (options.lb, options.base) if lb]
        (directory / "backend.conf").write_text(backend_config(directory, [port]))
        command = [program("nginx"), "-c", str(directory / "backend.conf"), "-p", name]
        with running(Proxy("backend", command, port, directory / "backend.log"), None, directory):
            print(f"| | {' | '.join(columns)} |\n|---{'|---:' * len(columns)}|")
            for row in options.rows:
                print(measure(ROWS[row], builds, options.rounds), flush=True)
            if "idle" in options.rows:
                print(f"\nWith two workers, an idle nginx uses {idle_nginx_mib(directory, port):.1f} MiB.")


if __name__ == "__main__":
    run_script(main)
