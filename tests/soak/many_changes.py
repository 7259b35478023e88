"""
Prints the memory of a small instance during 10,000 reloads, or 10,000 changes of address.

    PYTHONPATH=tests python -m soak.many_changes {reloads,addresses} [--changes 10000]

Each reload has a new cached route and another timeout, and some have two plugins. In each change of
address, a backend with a lease comes and goes, a named backend moves, and a DNS record changes. No name or
address is used twice, and a few requests follow each change. The controller's figure varies by
several MiB from one report to the next, so compare the trend.
"""

import argparse
import contextlib
import tempfile
import time
from pathlib import Path

from harness.daemons.daemon import Backend, Daemon
from harness.dns_server import DnsServer
from soak.churn import call
from soak.memory import anonymous_kib

CHANGES = 10_000
REPORTS = 20
CHANGES_PER_SCRAPE = 50
RELOADS_PER_PLUGIN_LOAD = 10  # A config with plugins takes three times as long to load.
CONFIG = """
[access_log]
output = "/dev/null"

[listener.web]
address = "127.0.0.1:{{port}}"
upstream = "app"

[upstream.app]
backends = "app.test:{backend_port}"
health = {{ path = "/healthz", interval = "2s" }}
timeouts.connect = "{connect_s}s"

[route.r{version}]
path = "/cached/"
upstream = "app"
cache = true
"""
PLUGINS = """
plugins = [{{ use = "rate_limit", rate = "{rate}/s" }}, {{ use = "headers", response.set.x-rate = "{rate}" }}]
"""


def loopback_address(network: int, number: int) -> str:
    """Return an address in 127.NETWORK.0.0/16."""
    return f"127.{network}.{number // 250}.{number % 250 + 1}"


class Workload:
    """An instance with one worker, a backend and a name server."""

    def __init__(self, stack: contextlib.ExitStack, directory: Path) -> None:
        self._backend = stack.enter_context(contextlib.closing(Backend("a")))
        self._dns = stack.enter_context(DnsServer())
        self._dns.records = {("app.test.", "A"): ["127.0.0.1"]}
        # The variable selects a new interpreter, which shares no memory with the harness's fork server.
        environ, node = {"PYTHONFAULTHANDLER": "1"}, f'resolver = "{self._dns.address}"'
        self.daemon = Daemon(directory, self._config(0), workers=1, node=node, environ=environ)
        stack.callback(self.daemon.end)
        self.daemon.start()

    def reload(self, number: int) -> None:
        """Load a config that the instance has not seen before."""
        self.daemon.write(self._config(number))
        call(self.daemon, "POST", "/v1/config/reload")
        self._send_requests()

    def change_addresses(self, number: int) -> None:
        """Introduce new addresses. They refuse connections, so requests are retried on the one backend."""
        backends = "/v1/upstreams/app/backends"
        leased = f"{backends}/{loopback_address(1, number)}:{self._port}"
        moved = f"{loopback_address(2, number)}:{self._port}"
        self._dns.records = {("app.test.", "A"): ["127.0.0.1", loopback_address(3, number)]}
        call(self.daemon, "PUT", leased, {"ttl": "1m"})
        call(self.daemon, "PUT", f"{backends}/named", {"address": moved})
        self._send_requests()
        call(self.daemon, "DELETE", leased)

    def count_series(self) -> int:
        """Read the figures as Prometheus and the dashboard do, and return the number of series."""
        call(self.daemon, "GET", "/v1/overview")
        return sum(not line.startswith("#") for line in self.daemon.admin("/metrics").text.splitlines())

    @property
    def _port(self) -> str:
        return self._backend.address.rpartition(":")[2]

    def _send_requests(self) -> None:
        for path in ("/", "/cached/page"):
            assert self.daemon.ask(path).status in (200, 502)

    def _config(self, version: int) -> str:
        config = CONFIG.format(version=version, backend_port=self._port, connect_s=5 + version % 2)
        return config + ("" if version % RELOADS_PER_PLUGIN_LOAD else PLUGINS.format(rate=1000 + version))


def main() -> None:
    """Make the changes, and print the figures at intervals."""
    parser = argparse.ArgumentParser(prog="python -m soak.many_changes", description="Measure memory.")
    parser.add_argument("kind", choices=("reloads", "addresses"))
    parser.add_argument("--changes", type=int, default=CHANGES)
    arguments = parser.parse_args()
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="lb-soak-")))
        workload, start = Workload(stack, directory), time.monotonic()
        daemon = workload.daemon
        pids = {
            "supervisor": daemon.supervisor,
            "controller": daemon.controller(),
            "worker": daemon.workers()[0],
        }
        change = workload.reload if arguments.kind == "reloads" else workload.change_addresses
        for number in range(1, arguments.changes + 1):
            change(number)
            if number % CHANGES_PER_SCRAPE:
                continue
            series = workload.count_series()
            if number % max(1, arguments.changes // REPORTS) < CHANGES_PER_SCRAPE:
                sizes = ", ".join(f"{name} {anonymous_kib(pid) / 1024:.1f} MiB" for name, pid in pids.items())
                print(
                    f"{number:,} after {time.monotonic() - start:.0f} s: {sizes}, {series:,} series",
                    flush=True,
                )


if __name__ == "__main__":
    main()
