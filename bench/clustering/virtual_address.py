"""
Measure how long clients of a virtual address go without service, with real keepalived.

Three members and a client run in network namespaces, so the script needs root. It exits with 1 if a
target is missed.
"""

import argparse
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))

from soak.keepalived import NAMES, FailoverCluster, Machine, failover_cluster

OVERLOAD_S = 15.0
BUSY_PROCESSES = 32


@dataclass(frozen=True)
class Fault:
    """A fault of the holder. Another member must respond within `target_s` seconds."""

    cause: Callable[[Machine], None]
    repair: Callable[[Machine], None]
    target_s: float
    may_refuse: bool = True


def start_again(machine: Machine) -> None:
    """Start Accord once it has exited."""
    machine.accord.wait(60)
    machine.start_accord()


FAULTS = {
    "vanished": Fault(Machine.power_off, Machine.power_on, 1.5),
    "killed": Fault(lambda each: each.signal_accord(signal.SIGKILL), start_again, 1.5),
    "frozen": Fault(
        lambda each: each.signal_accord(signal.SIGSTOP), lambda each: each.signal_accord(signal.SIGCONT), 11.0
    ),
    "restarted": Fault(lambda each: each.accord.terminate(), start_again, 4.0, may_refuse=False),
}


def measure_fault(cluster: FailoverCluster, name: str, rounds: int) -> bool:
    """Print the table's row for a fault, and return whether it meets its targets."""
    fault, seconds, results, needless = FAULTS[name], [], [], 0
    for _ in range(rounds):
        holder = cluster.settled_holder()
        time.sleep(random.random())  # Otherwise the fault would always come just after a check.
        start = time.monotonic()
        fault.cause(holder)
        results += cluster.request_until_moved(holder)
        seconds.append(time.monotonic() - start)
        fault.repair(holder)
        needless += cluster.settled_holder() is holder
    print_row(name, f"{median(seconds):.2f} ({min(seconds):.2f}-{max(seconds):.2f})", results, needless)
    return max(seconds) <= fault.target_s and not needless and (fault.may_refuse or "refused" not in results)


def measure_overload(cluster: FailoverCluster) -> bool:
    """Print the row for a time in which busy processes compete for the CPU. Return whether nothing moved."""
    holder = cluster.settled_holder()
    with ExitStack() as stack:
        for _ in range(BUSY_PROCESSES):
            stack.callback(stack.enter_context(subprocess.Popen(["sh", "-c", "while :; do :; done"])).kill)
        end = time.monotonic() + OVERLOAD_S
        results = cluster.request_until(lambda _: time.monotonic() > end)
    others = set(results) & set(NAMES) - {holder.name}
    print_row("overloaded", "-", results, len(others))
    return not others


def print_row(name: str, seconds: str, results: list[str], needless: int) -> None:
    """Print one row of the table."""
    lost = results.count("timeout") + results.count("reset")
    print(
        f"| {name} | {seconds} | {len(results)} | {results.count('refused')} | {lost} | {needless} |",
        flush=True,
    )


def main() -> int:
    """Run the selected measurements, and return the exit status."""
    names = [*FAULTS, "overloaded"]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--lb", type=Path, help="the lb program (default: this checkout)")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--only", nargs="+", choices=names, default=names)
    options = parser.parse_args()
    lb = [str(options.lb.absolute())] if options.lb else []
    print("| Holder | Seconds until the move | Requests | Refused | Timed out or reset | Needless moves |")
    print("|---|---|---|---|---|---|")
    with tempfile.TemporaryDirectory() as directory, failover_cluster(Path(directory), lb) as cluster:
        passed = [
            measure_fault(cluster, name, options.rounds) if name in FAULTS else measure_overload(cluster)
            for name in options.only
        ]
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
