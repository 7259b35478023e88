"""
Checks that a cluster's memory is level after an hour in which everything keeps being replaced.

    PYTHONPATH=tests python -m soak.steady_memory [--accelerated] [--rounds N]

The numbers of backends, host names and routes are constant, but their names, the URLs and the certificate
are always new. No process restarts, and no timer is shortened. The first half of the run fills the cache and
the other tables that have a limit. The exit status is 1 if a process grows in the second half.

uvloop caches 2,048 socket addresses, which the normal pace would take six hours to supply. The accelerated
run has short rounds and replaces more backends, so that this cache is full before the second half.
"""

import argparse
import contextlib
import itertools
import statistics
import sys
import tempfile
import time
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from harness.daemons.cluster import Cluster, Instance
from harness.daemons.daemon import Backend, ask, until
from harness.many_certificates import issue
from soak.churn import call
from soak.clients import pass_time
from soak.memory import anonymous_kib

ROUNDS_PER_RELOAD = 6  # Each reload replaces all routes and the certificate.
BACKENDS, HOSTS, ROUTES = 4, 200, 20
# These limit the difference between the medians of the last two quarters of the run.
RESIDENT_GROWTH_KIB_MAX = 1024  # Python takes memory from the system in arenas of this size.
ALLOCATED_GROWTH_KIB_MAX = 256
CONFIG = """
[listener.web]
address = "127.0.0.1:{{port}}"

[listener.secure]
address = "unix:{directory}/secure.sock"
tls = {{ cert = "{certificate}", key = "{certificate}" }}
upstream = "app"

[plugins]
dirs = "{plugins}"

[cache]
memory = "4MiB"

[upstream.app]
health = {{ path = "/healthz", interval = "2s" }}

[site.shop]
host = "shop.test"
listener = "web"
tls = false
upstream = "app"
runtime_hosts.allow = "*.example.com"
cache.default_ttl = "1d"
route.memory = {{ path = "=/allocated", plugins.use = "allocated_memory" }}
"""


@dataclass(frozen=True)
class Pace:
    """The length of a run, and the work in each of its rounds."""

    rounds: int
    round_s: float
    new_backends: int
    new_hosts: int
    requests: int  # For each instance.


NORMAL = Pace(rounds=720, round_s=10.0, new_backends=1, new_hosts=50, requests=50)
# The first half must also supply the 25,000 writes that fill the cluster log and the change history.
# The pace is fixed because some entries expire by age, so that a run that speeds up would seem to leak.
ACCELERATED = Pace(rounds=2000, round_s=1.5, new_backends=BACKENDS, new_hosts=12, requests=12)


class SteadyChurn:
    """A cluster whose backends, host names and routes keep being replaced."""

    def __init__(self, stack: contextlib.ExitStack, directory: Path, pace: Pace) -> None:
        self._pace = pace
        self._directory = directory
        self._numbers = itertools.count(1)
        self._backends: deque[Backend] = deque()
        self._hosts: deque[str] = deque()
        self._routes = range(ROUTES)
        self._rounds = 0
        stack.callback(self._close_backends)
        # The variable selects a new interpreter, which shares no memory with the harness's fork server.
        self._cluster = Cluster(directory, "", workers=1, environ={"PYTHONFAULTHANDLER": "1"})
        stack.callback(self._cluster.end)
        self._write_configs()
        self._turns = itertools.cycle(self._cluster.start())
        self._pids = {
            f"{member.name} {role}": pid
            for member in self._cluster
            for role, pid in (
                ("supervisor", member.supervisor),
                ("controller", member.controller()),
                ("worker", member.workers()[0]),
            )
        }

    def run_round(self) -> None:
        """Replace some objects, and then use the new ones through every instance."""
        for _ in range(self._pace.new_backends):
            self._replace_backend()
        for _ in range(self._pace.new_hosts):
            self._replace_host()
        self._rounds += 1
        if self._rounds % ROUNDS_PER_RELOAD == 0:
            self._replace_routes()
        for member in self._cluster:
            self._send_requests(member)

    def measure(self) -> Iterator[tuple[str, float]]:
        """Yield the name of each series, and its current value in KiB."""
        for name, pid in self._pids.items():
            yield f"{name}, resident", anonymous_kib(pid)
        for member in self._cluster:
            allocated = member.ask("/allocated", fields={"Host": "shop.test"})
            yield f"{member.name} worker, allocated", int(allocated.text) / 1024

    def _replace_backend(self) -> None:
        self._backends.append(Backend("page" * 500))
        call(next(self._turns), "PUT", f"/v1/upstreams/app/backends/{self._backends[-1].address}", {})
        if len(self._backends) > BACKENDS:
            with contextlib.closing(self._backends.popleft()) as oldest:
                call(next(self._turns), "DELETE", f"/v1/upstreams/app/backends/{oldest.address}")

    def _replace_host(self) -> None:
        self._hosts.append(f"h{next(self._numbers)}.example.com")
        call(next(self._turns), "PUT", f"/v1/sites/shop/hosts/{self._hosts[-1]}", {})
        if len(self._hosts) > HOSTS:
            call(next(self._turns), "DELETE", f"/v1/sites/shop/hosts/{self._hosts.popleft()}")

    def _replace_routes(self) -> None:
        self._routes = range(self._routes.stop, self._routes.stop + ROUTES)
        self._write_configs()
        for member in self._cluster:
            call(member, "POST", "/v1/config/reload")

    def _write_configs(self) -> None:
        issue(self._directory, 0)
        routes = "".join(f'route.r{each}.path = "/r{each}/"\n' for each in self._routes)
        for member in self._cluster:
            config = CONFIG.format(
                directory=member.directory,
                certificate=self._directory / "s0.pem",
                plugins=Path(__file__).parent / "day/plugins",
            )
            member.configure(config + routes, self._cluster.members)

    def _send_requests(self, member: Instance) -> None:
        newest = {"Host": self._hosts[-1]}
        until(lambda: member.ask(fields=newest).status == 200, "the newest host name is served")
        targets = zip(reversed(self._hosts), itertools.cycle(self._routes))
        for host, route in itertools.islice(targets, self._pace.requests):
            response = ask(member.port, f"/r{route}/{next(self._numbers)}", fields={"Host": host})
            assert response.status == 200, response.text
        for path in "/metrics", "/v1/status", "/v1/overview":
            assert member.admin(path).status == 200

    def _close_backends(self) -> None:
        for backend in self._backends:
            backend.close()


def report(name: str, samples: Sequence[float]) -> bool:
    """Print the median of each quarter of a series in KiB, and return whether the last two are level."""
    bounds = (len(samples) * quarter // 4 for quarter in range(5))
    medians = [statistics.median(samples[start:end]) for start, end in itertools.pairwise(bounds)]
    growth = medians[3] - medians[2]
    is_level = growth <= (ALLOCATED_GROWTH_KIB_MAX if "allocated" in name else RESIDENT_GROWTH_KIB_MAX)
    sizes = " ".join(f"{kib / 1024:6.2f}" for kib in medians)
    print(f"{name:24} {sizes} MiB, {growth:+.0f} KiB{'' if is_level else ', FAILED'}")
    return is_level


def main() -> int:
    """Run the soak test and print the result. Return 1 if a process keeps growing."""
    parser = argparse.ArgumentParser(prog="python -m soak.steady_memory", description="Check for growth.")
    parser.add_argument("--accelerated", action="store_true")
    parser.add_argument("--rounds", type=int)
    arguments = parser.parse_args()
    pace = ACCELERATED if arguments.accelerated else NORMAL
    series: defaultdict[str, list[float]] = defaultdict(list)
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="lb-soak-")))
        churn, start = SteadyChurn(stack, directory, pace), time.monotonic()
        for _ in range(arguments.rounds or pace.rounds):
            now = time.monotonic()
            churn.run_round()
            for name, kib in churn.measure():
                series[name].append(kib)
            print(f"{now - start:.0f} s:", *(f"{each[-1]:.0f}" for each in series.values()), flush=True)
            pass_time(now + pace.round_s - time.monotonic())
    passed = [report(name, samples) for name, samples in series.items()]
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
