"""
Measure how the cost of each member grows with the size of its cluster.

All members start together on loopback, each with one worker and a config that lists them all. The CPU
time is that of all their processes. The targets compare a member of the largest cluster with one of the
smallest, and the exit status is 1 if one is missed. The TCP segments are those of the whole network
namespace, so no other program should be using the network.

    .venv/bin/python bench/clustering/cluster_size.py
"""

import argparse
import contextlib
import sys
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.proxy_configs import BenchError, run_script

from clustering.cluster_fixtures import TICKS_A_SECOND, Accord, family, stat_of

FORMING_S_MAX: Final = 120.0
CHECK_INTERVAL_S: Final = 1.0  # More frequent checks would add to the CPU time that is being measured.
VOTERS: Final = 3  # The default of `cluster.voters`.

FORMING: Final = "Time until the cluster has formed, s"
START_CPU: Final = "CPU time until then, s"
IDLE_CPU: Final = "Idle CPU time per minute, s"
IDLE_SEGMENTS: Final = "Idle TCP segments per second"
RATIOS_MAX: Final[Mapping[str, float]] = {START_CPU: 1.5, IDLE_CPU: 1.5, IDLE_SEGMENTS: 2.0}

Figures = dict[str, float]  # By the name of the row.


def cpu_seconds(cluster: Accord) -> float:
    """Return the CPU time of all members, including that of the processes that have exited."""
    ticks = 0
    for pid in (pid for each in cluster.processes.values() for pid in family(each.pid)):
        with contextlib.suppress(OSError):
            ticks += sum(map(int, stat_of(pid)[11:15]))  # utime, stime, cutime and cstime in proc(5).
    return ticks / TICKS_A_SECOND


def segments_sent() -> int:
    """Return the number of TCP segments that this network namespace has sent."""
    lines = Path("/proc/net/snmp").read_text().splitlines()
    names, values = (line.split() for line in lines if line.startswith("Tcp:"))
    return int(values[names.index("OutSegs")])


def is_complete(cluster: Accord, member: str) -> bool:
    """Return whether `member` has a quorum, knows of all voters, and has heard from all other members."""
    view, size = cluster.ask(member, "/v1/cluster"), len(cluster.members)
    voters = sum(each["role"] == "voter" for each in view["members"])
    live = sum(each["live"] for each in view["members"])
    return bool(view["quorum"]) and (voters, live) == (min(size, VOTERS), size)


def wait_until_formed(cluster: Accord) -> None:
    """Wait until every member is ready and complete. A member that has passed is not asked again."""
    deadline, waiting = time.monotonic() + FORMING_S_MAX, list(cluster.members)
    while waiting:
        with contextlib.suppress(OSError):  # This includes the status 503 of a member that is not ready.
            cluster.ask(waiting[0], "/readyz")
            if is_complete(cluster, waiting[0]):
                del waiting[0]
                continue
        if time.monotonic() > deadline:
            raise BenchError(f"{len(cluster.members)} members did not form a cluster in {FORMING_S_MAX:g} s")
        time.sleep(CHECK_INTERVAL_S)


def measure(size: int, options: argparse.Namespace, workdir: Path) -> Figures:
    """Start a cluster of `size` members, and return its figures per member."""
    cluster = Accord(workdir / str(size), options.lb, members=[f"lb-{n + 1}" for n in range(size)])
    with contextlib.ExitStack() as stack:
        stack.callback(cluster.end)
        began = time.monotonic()
        for member in cluster.members:
            cluster.start(member)
        wait_until_formed(cluster)
        figures = {FORMING: time.monotonic() - began, START_CPU: cpu_seconds(cluster) / size}
        time.sleep(options.settle)
        cpu_before, segments_before = cpu_seconds(cluster), segments_sent()
        time.sleep(options.seconds)
        figures[IDLE_SEGMENTS] = (segments_sent() - segments_before) / size / options.seconds
        figures[IDLE_CPU] = (cpu_seconds(cluster) - cpu_before) / size / options.seconds * 60
    return figures


def report(by_size: Mapping[int, Figures]) -> bool:
    """Print the figures as a Markdown table, and return whether they meet the targets."""
    smallest, largest, is_met = by_size[min(by_size)], by_size[max(by_size)], True
    print("| Per member |", *(f"{size} members |" for size in by_size), "Ratio | Target |")
    print("|---" + "|--:" * (len(by_size) + 2) + "|")
    for row in (FORMING, *RATIOS_MAX):
        ratio, target = largest[row] / smallest[row], RATIOS_MAX.get(row)
        is_missed = target is not None and ratio > target
        verdict = f"{target} (missed)" if is_missed else target or ""
        print(
            f"| {row} |", *(f"{each[row]:.2f} |" for each in by_size.values()), f"{ratio:.2f} | {verdict} |"
        )
        is_met = is_met and not is_missed
    return is_met


def main() -> int:
    """Run the benchmark, and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--lb", default="", help="the `lb` command to measure; by default, this checkout")
    parser.add_argument("--sizes", default="3,20", help="the numbers of members, separated by commas")
    parser.add_argument("--settle", type=float, default=60.0, help="seconds for the config parsers to exit")
    parser.add_argument("--seconds", type=float, default=60.0, help="how long to measure an idle cluster")
    options = parser.parse_args()
    sizes = sorted({int(each) for each in options.sizes.split(",")})
    with tempfile.TemporaryDirectory() as directory:
        by_size = {size: measure(size, options, Path(directory)) for size in sizes}
    return 0 if report(by_size) else 1


if __name__ == "__main__":
    run_script(main)
