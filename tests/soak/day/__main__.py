"""
Run the day, and print the results of its checks. The exit status is 1 if one of them has failed.

The day begins on the old release, upgrades one instance at a time, and warms the workers up.
Rounds of all events follow, in a random order, until the time is up; the first round is always completed.
Each run keeps its report, the logs, every request and the memory of every process in a new directory under
out/day/.
"""

import argparse
import contextlib
import json
import os
import resource
import signal
import sys
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

from harness.crash_watcher import WATCHER
from harness.daemons.daemon import ROOT, child_pids, is_alive, until
from soak.clients import pass_time
from soak.day import checks, events, streams
from soak.day.hosts import measuring, unpack_release
from soak.day.journal import SITE
from soak.day.production import ALIAS, Production
from soak.day.services import sql
from soak.netns import isolate_process
from versions.record import RELEASES

OUTPUT = ROOT / "out/day"
KINDS = ("home", "static", "search", *checks.DATABASE_KINDS, *streams.KINDS)
PAUSE_S = 3.0  # Between two events.
# Certificates are renewed after half of their lifetime. That must be after the upgrades, because an
# instance cannot start the helper for an order between the installation and `lb upgrade`.
LIFETIME_MIN_S, LIFETIME_MAX_S = 500, 900
SECONDS_MIN = 300  # The first renewals are then part of the day.
# Python returns an arena to the system only when it is empty, so a worker keeps memory in proportion to its
# strongest flood so far. A round has only one flood, so these let the worker reach that level early.
WARM_UP_FLOODS = 5
PROBLEMS_LISTED_MAX = 15

Results = dict[str, list[str] | None]  # The problems that each check found, or None if it was skipped.


class Day:
    """One run of the events, and its report."""

    def __init__(self, production: Production) -> None:
        self._production = production
        self._happened: Counter[str] = Counter()
        self._problems: list[str] = []
        self._allocated: dict[str, dict[float, float]] = {each.name: {} for each in production.hosts}
        self._began = time.monotonic()

    def say(self, line: str) -> None:
        print(line, flush=True)
        with (self._production.output / "report.txt").open("a") as report:
            print(line, file=report)

    def run(self, new: Path, seconds: float, names: Sequence[str]) -> bool:
        """Run the events with these names for `seconds`, and return whether no check has failed."""
        production = self._production
        with (
            measuring(production.hosts, production.output / "memory.csv") as samples,
            production.under_load(),
        ):
            events.wait_for_orders(production)
            self._began = time.monotonic()
            self.say(f"The day began at {time.strftime('%T')}, which is {self._began:.0f} in the records.")
            # After a failed event, the state is unknown, and later failures would have no meaning.
            all(self._run_event(*each) for each in self._schedule(new, seconds, names))
            ended = time.monotonic()
        self._problems += [f"{name} never happened" for name in names if not self._happened[name]]
        self._problems += checks.check_releases(production.journal.read(), production.retired)
        renewed = [SITE, *production.domains[2:3]]  # A name from the config file, and a customer's.
        self._problems += checks.check_renewals(
            production.journal.read(), renewed, production.cluster.members
        )
        self.say(production.features.report())
        results: Results = {
            "every event had its effect": self._problems,
            "no acknowledged write is lost": self._check_writes(),
            "no process exits unexpectedly": self._check_exits(samples),
            "every failed request is explained": self._check_requests(ended),
            "the shared limit, the caches, the learner and the zones work": production.features.problems,
            "memory levels off": self._check_memory(samples),
        }
        for name, problems in results.items():
            result = "NOT CHECKED, because the day was too short" if problems is None else "passed"
            self.say(f"{name}: {f'FAILED ({len(problems)})' if problems else result}")
            for problem in (problems or [])[:PROBLEMS_LISTED_MAX]:
                self.say(f"  {problem}")
        return not any(results.values())

    def _schedule(
        self, new: Path, seconds: float, names: Sequence[str]
    ) -> Iterator[tuple[str, Callable[[], str]]]:
        production = self._production
        yield "domain on the old release", partial(events.add_domain, production)
        leader = production.cluster.leader()
        for host in sorted(production.hosts, key=lambda each: each is leader):
            yield "upgrade", partial(events.upgrade, production, host, new)
            yield "purge after an upgrade", partial(events.purge_file, production)
            yield "limit after an upgrade", partial(events.exceed_shared_limit, production)
        deadline = self._began + seconds
        if seconds > checks.MEMORY_SPAN_MIN_S:
            warm_up_began = time.monotonic()
            for host in production.hosts:
                yield "warm-up", partial(events.warm_worker_up, production, host)
            if "overload" in names:
                yield from [("warm-up flood", partial(events.overload, production))] * WARM_UP_FLOODS
            deadline += time.monotonic() - warm_up_began  # The other events keep all of their time.
        waiting = production.rng.sample(names, len(names))
        while time.monotonic() < deadline or not all(self._happened[each] for each in names):
            waiting = waiting or production.rng.sample(names, len(names))
            name = waiting.pop()
            yield name, partial(events.EVENTS[name], production)

    def _run_event(self, name: str, event: Callable[[], str]) -> bool:
        began = time.monotonic() - self._began
        try:
            evidence = event()
            pass_time(PAUSE_S)
            if name in events.EVENTS:  # The upgrades and the warm-up are over.
                self._measure_allocations()
        except Exception as error:  # The other checks may show the cause.
            self.say(f"{began:5.0f} s  {name}: FAILED\n{traceback.format_exc()}")
            self._problems.append(f"{name}: {error!r}")
            self._production.network.heal()
            return False
        self._happened[name] += 1
        self.say(f"{began:5.0f} s  {name}: {evidence}")
        return True

    def _measure_allocations(self) -> None:
        with (self._production.output / "allocated.csv").open("a") as table:
            for host in self._production.hosts:
                at, mib = time.monotonic(), self._production.allocated_mib(host)
                self._allocated[host.name][at] = mib
                print(f"{at:.2f},{host.name},{mib:.3f}", file=table)

    def _check_writes(self) -> list[str]:
        production, autoscaler = self._production, self._production.autoscaler
        stored = sql(production.hosts[0].place.address, "SELECT reference FROM shop_order").split()
        problems = checks.check_orders(production.journal.read(), stored) + autoscaler.problems
        added = set(production.domains) - {SITE, ALIAS}
        for host in production.hosts:
            try:
                until(partial(autoscaler.is_applied_on, host), f"the acknowledged backends on {host.name}")
                names = {
                    each["name"] for each in host.admin("/v1/hosts?state=ready&limit=1000").json()["hosts"]
                }
                assert names == added, f"{host.name} serves the domains {names} instead of {added}"
            except (AssertionError, OSError) as error:
                problems.append(str(error))
        self.say(
            f"writes: {len(stored):,} orders, {autoscaler.changes:,} registry changes, {len(added)} domains"
        )
        return problems

    def _check_exits(self, samples: Sequence[checks.Sample]) -> list[str]:
        """Stop the instances, which also completes their logs."""
        problems = checks.check_processes(samples, self._production.upgrades)
        for host in self._production.hosts:
            try:
                pids = [host.supervisor, *child_pids(host.supervisor)]
                host.lb("stop")
                until(lambda: not any(map(is_alive, pids)), f"{host.name} stops")  # noqa: B023  # It is called at once.
                assert (status := host.wait()) == 0, (
                    f"the first supervisor of {host.name} exited with {status}"
                )
            except AssertionError as error:
                problems.append(str(error))
        return problems + WATCHER.take_reports()

    def _check_requests(self, ended: float) -> list[str]:
        production = self._production
        requests = production.journal.read()
        logged = read_access_logs(production.output, {each.id for each in requests if each.error} - {""})
        backends = {name: entry["backend"] for name, entry in logged.items()}
        explained, unexplained = checks.attribute(requests, production.faults, backends)
        self.say(f"requests: {len(requests):,}; explained failures: {dict(explained)}")
        expected = [(kind, host.name) for kind in KINDS for host in production.hosts]
        return checks.check_load(requests, expected, self._began, ended) + [
            f"at {each.began - self._began:.1f} s: {each}; logged: {logged.get(each.id)}"
            for each in unexplained
        ]

    def _check_memory(self, samples: Sequence[checks.Sample]) -> list[str] | None:
        upgraded = max((ended for _, ended in self._production.upgrades.values()), default=0.0)
        trends = checks.trends(each for each in samples if each.at > upgraded)
        trends += checks.allocation_trends(self._allocated)
        self.say("memory in each quarter of the time after the upgrades, and the final growth:")
        for each in trends:
            sizes = " ".join(f"{mib:6.1f}" for mib in each.mib)
            self.say(f"  {each.name:20} {sizes} MiB {each.mib_per_minute:+6.2f} MiB per minute")
        flooded = f"{self._production.hosts[0].name} worker" if self._happened["overload"] else ""
        return checks.check_memory(trends, flooded)


def read_access_logs(output: Path, names: set[str]) -> Mapping[str, Mapping[str, str]]:
    """Return the entries of the requests with these IDs, which customers send as the query string."""
    found: dict[str, Mapping[str, str]] = {}
    for path in output.glob("access-*.log"):
        with path.open() as log:
            found |= {entry["query"]: entry for entry in map(json.loads, log) if entry["query"] in names}
    return found


def parse_arguments() -> argparse.Namespace:
    def path(text: str) -> Path:
        if not os.path.isfile(text):
            raise argparse.ArgumentTypeError(f"{text} is not a file")
        return Path(text).absolute()

    parser = argparse.ArgumentParser(prog="python -m soak.day", description="Run a day in production.")
    parser.add_argument("--seconds", type=float, default=3600.0)
    parser.add_argument("--seed", type=int, default=7)
    parser.add_argument("--new", type=path, required=True, help="a bundle's archive, or an installed `lb`")
    parser.add_argument("--old", type=path, help="the same; by default, the newest release, or a stand-in")
    parser.add_argument(
        "--gunicorn", type=path, required=True, help="in an environment with Django and psycopg"
    )
    parser.add_argument("--only", action="append", choices=events.EVENTS, help="run only this kind of event")
    arguments = parser.parse_args()
    if arguments.seconds < SECONDS_MIN:
        parser.error(f"no certificate would be renewed in that time; use at least {SECONDS_MIN} seconds")
    if os.geteuid():
        parser.error("only root can create the network namespaces")
    return arguments


def main() -> int:
    """Run the day. Return 1 if a check has failed."""
    arguments = parse_arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # All processes are then stopped.
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    for name in [each for each in os.environ if each.lower().endswith("_proxy")]:
        del os.environ[name]  # No proxy can be reached from the namespaces.
    isolate_process()
    OUTPUT.mkdir(parents=True, exist_ok=True)
    output = Path(tempfile.mkdtemp(prefix=time.strftime("%Y%m%d-%H%M%S-"), dir=OUTPUT))
    output.chmod(0o755)
    print(f"The records are in {os.path.relpath(output)}.", flush=True)
    lifetime_s = int(min(max(arguments.seconds / 2, LIFETIME_MIN_S), LIFETIME_MAX_S))
    with contextlib.ExitStack() as stack:
        production = Production(stack, output, arguments.seed, arguments.gunicorn, lifetime_s)
        new = unpack_release(arguments.new, production.directory / "new")
        production.open(unpack_release(arguments.old, production.directory / "old"))
        day = Day(production)
        day.say(f"old: {arguments.old or RELEASES[-1].name}\nnew: {arguments.new}")
        has_passed = day.run(new, arguments.seconds, arguments.only or list(events.EVENTS))
        day.say(f"seed {arguments.seed}: {'no check failed' if has_passed else 'FAILED'}")
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
