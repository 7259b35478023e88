"""
Checks that the memory of every process levels off while a cluster of three keeps changing.

`PYTHONPATH=tests python -m soak.memory` runs rounds of `soak.churn` without a pause. The first two thirds
fill the tables that have a limit, such as the cluster log and the idempotency results. The exit status is
1 if a process still grows in the last third, or if it holds much garbage at the end.
"""

import argparse
import contextlib
import json
import os
import re
import signal
import statistics
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from harness.daemons.cluster import NODE, Cluster
from harness.daemons.daemon import Backend, until
from harness.dns_server import DnsServer
from harness.tested_build import IMPORT_PATH
from soak.churn import Churn

ROUNDS = 300  # The cluster log is longest just before its second snapshot, after about 180 rounds.
# The change history fills for as long as the test runs, by about 25 KiB per round.
GROWTH_KIB_PER_ROUND_MAX = 80
GARBAGE_OBJECTS_MAX = 30_000  # A few minutes of failed health checks leave this many.
TYPES_LISTED = 8


def anonymous_kib(pid: int) -> int:
    """Return a process's resident anonymous memory in KiB."""
    found = re.search(r"RssAnon:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
    assert found is not None, f"process {pid} has exited"
    return int(found[1])


class WatchedProcess:
    """One process of an instance, and the measurements of its memory."""

    def __init__(self, name: str, pid: int, directory: Path) -> None:
        self.name, self._pid = name, pid
        self._census_file = directory / str(pid)
        self._kib: list[int] = []  # Anonymous memory after each round.
        self._objects_before: Counter[str] = Counter()
        self._first_measured_round = 0

    def sample(self) -> None:
        """Record the process's memory after a round."""
        self._kib.append(anonymous_kib(self._pid))

    def start_measuring(self) -> None:
        """End the warm-up. Only the growth from now on counts."""
        self._first_measured_round = len(self._kib)
        self._objects_before, _ = self._take_census()

    def report(self) -> bool:
        """Print the measurements, and return whether the memory has levelled off."""
        measured = self._kib[self._first_measured_round :]
        growth = statistics.linear_regression(range(len(measured)), measured).slope
        objects, garbage = self._take_census()
        sizes = ", ".join(f"{kib / 1024:.1f}" for kib in (self._kib[0], measured[0], measured[-1]))
        print(f"{self.name:14} {sizes} MiB; {growth:.0f} KiB per round; {garbage.total():,} garbage objects")
        if growth <= GROWTH_KIB_PER_ROUND_MAX and garbage.total() <= GARBAGE_OBJECTS_MAX:
            return True
        print(f"  FAILED. Garbage: {garbage.most_common(TYPES_LISTED)}")
        print(f"  New objects in use: {(objects - self._objects_before).most_common(TYPES_LISTED)}")
        return False

    def _take_census(self) -> tuple[Counter[str], Counter[str]]:
        """Return the objects in use and the garbage, by type."""
        self._census_file.unlink(missing_ok=True)
        os.kill(self._pid, signal.SIGRTMIN)
        until(self._census_file.exists, f"{self.name} counts its objects")
        census = json.loads(self._census_file.read_text())
        return Counter(census["live"]), Counter(census["garbage"])


def watch_processes(cluster: Cluster, directory: Path) -> Iterator[WatchedProcess]:
    """Yield the long-lived processes of every member."""
    for member in cluster:
        yield WatchedProcess(f"{member.name} supervisor", member.supervisor, directory)
        yield WatchedProcess(f"{member.name} controller", member.controller(), directory)
        yield WatchedProcess(f"{member.name} worker", member.workers()[0], directory)


def main() -> int:
    """Run the soak test and print the result. Return 1 if a process keeps growing."""
    parser = argparse.ArgumentParser(prog="python -m soak.memory", description="Check for memory growth.")
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    rounds = parser.parse_args().rounds
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="lb-soak-")))
        dns = stack.enter_context(DnsServer())
        churn = Churn(directory, stack.enter_context(contextlib.closing(Backend("app"))), dns)
        environ = {
            "PYTHONPATH": f"{Path(__file__).parent / 'heap_census'}{os.pathsep}{IMPORT_PATH}",
            "LB_HEAP_CENSUS": str(directory),
        }
        cluster = Cluster(directory, "", node=f'{NODE}\nresolver = ["{dns.address}"]', environ=environ)
        stack.callback(cluster.end)
        for member in cluster:
            member.configure(churn.config(member), cluster.members)
        processes = list(watch_processes(cluster.start(), directory))
        for number in range(rounds):
            for process in processes if number == rounds * 2 // 3 else ():
                process.start_measuring()
            churn.run_round(list(cluster))
            for process in processes:
                process.sample()
        print(f"{rounds} rounds. Memory at the start, after two thirds and at the end, and the final growth:")
        passed = [process.report() for process in processes]
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
