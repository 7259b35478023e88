"""
Checks that a worker's memory stays level over many reloads, once it has served 200,000 requests.

    PYTHONPATH=tests python -m soak.worker_memory [--reloads 1000]

A new worker grows while its caches and free lists fill, so the first requests are only a warm-up. The warm-up
then continues until `SLOW_WINDOW_S` has passed, because the worker's sample of requests grows for that long.
Further requests follow each reload, including one for the PHP site. The exit status is 1 if the worker grows
after the warm-up, or if any request fails.

The workload repeats its URLs, route names and session. New ones would keep filling tables that have their
own limits, such as the metrics of removed routes and the verified sessions, which would look like a leak.
"""

import argparse
import contextlib
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from harness.daemons.daemon import Daemon
from harness.daemons.tcp_servers import run
from harness.needs import program
from harness.sso import Browser
from lb.ipc.worker_reports import SLOW_WINDOW_S
from soak.memory import anonymous_kib
from soak.php_site import HOST, PhpSite, User
from soak.restarts import backend

WARM_UP_REQUESTS, WARM_UP_RELOADS = 200_000, 40
RELOADS, REQUESTS_PER_RELOAD = 1000, 200
GROWTH_KIB_MAX = 2048  # Python takes memory from the system in arenas of 1 MiB.
ROUTE_NAMES = 10
CONFIG = """
[access_log]
output = "/dev/null"

[listener.web]
address = "127.0.0.1:{{port}}"
upstream = "app"
plugins = {{ use = "headers", response.set.x-version = "{version}" }}

[route.{name}]
path = "/{name}"
upstream = "{name}"

[upstream.{name}]
backends = "{backend}"

[upstream.app]
backends = "{backend}"
timeouts.connect = "{connect_s}s"
"""


class Workload:
    """An instance with one worker, whose routes, upstreams and plugins change with every reload."""

    def __init__(self, stack: contextlib.ExitStack, directory: Path) -> None:
        self._site = PhpSite(stack, directory / "php")
        self._backend = stack.enter_context(backend("a"))
        self._version = 0
        # The variable selects a new interpreter, which shares no memory with the harness's fork server.
        self._daemon = Daemon(directory, self._config(), workers=1, environ={"PYTHONFAULTHANDLER": "1"})
        stack.callback(self._daemon.end)
        [self._worker] = self._daemon.start().workers()
        self._user = User("ann", ["staff", "admins"], Browser(self._daemon.port))
        assert not self._user.log_in(self._site.provider), "the login failed"

    def warm_up(self) -> list[int]:
        """Fill the worker's caches and its sample of requests. Return its memory as `run` does."""
        sample_is_full_at = time.monotonic() + SLOW_WINDOW_S
        samples = self.run(WARM_UP_RELOADS, WARM_UP_REQUESTS // WARM_UP_RELOADS)
        while time.monotonic() < sample_is_full_at:
            samples += self.run(1, REQUESTS_PER_RELOAD)
        return samples

    def run(self, reloads: int, requests: int) -> list[int]:
        """Reload, and send `requests` after each reload. Return the worker's memory each time, in KiB."""
        samples = []
        for _ in range(reloads):
            self._version += 1
            self._daemon.write(self._config())
            response = self._daemon.admin("/v1/config/reload", "POST")
            assert response.status == 200, response.text
            urls = [f"http://127.0.0.1:{self._daemon.port}{path}" for path in ("/", f"/{self._route}")]
            summary = run(program("h2load"), "--h1", "--clients=8", f"--requests={requests}", *urls).stdout
            assert f"status codes: {requests} 2xx" in summary, summary
            assert self._user.browser.get(f"http://{HOST}/admin/orders").text == "- ann 0"
            samples.append(anonymous_kib(self._worker))
        return samples

    @property
    def _route(self) -> str:
        return f"r{self._version % ROUTE_NAMES}"

    def _config(self) -> str:
        varying = 5 + self._version % 2
        own = CONFIG.format(version=self._version, name=self._route, backend=self._backend, connect_s=varying)
        return own + self._site.config(session_hours=varying)


def levels(samples: Sequence[int], parts: int = 10) -> list[float]:
    """Return the median of each of `parts` consecutive parts of the samples, which ignores brief peaks."""
    size = max(1, len(samples) // parts)
    return [statistics.median(samples[end - size : end]) for end in range(size, len(samples) + 1, size)]


def main() -> int:
    """Run the soak test and print the result. Return 1 if it failed."""
    parser = argparse.ArgumentParser(
        prog="python -m soak.worker_memory", description="Check that reloads do not make a worker grow."
    )
    parser.add_argument("--reloads", type=int, default=RELOADS)
    reloads = parser.parse_args().reloads
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="lb-soak-")))
        workload = Workload(stack, directory)
        warm_up = levels(workload.warm_up())
        print("MiB during the warm-up:", *(f"{kib / 1024:.1f}" for kib in warm_up))
        measured = levels(workload.run(reloads, REQUESTS_PER_RELOAD))
        print(f"MiB during {reloads:,} further reloads:", *(f"{kib / 1024:.1f}" for kib in measured))
    growth = measured[-1] - warm_up[-1]
    print(f"growth after the warm-up: {growth:.0f} KiB, of at most {GROWTH_KIB_MAX}")
    return int(growth > GROWTH_KIB_MAX)


if __name__ == "__main__":
    sys.exit(main())
