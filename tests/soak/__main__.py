"""
Inject faults into an instance for a given time and print a table.

The exit status is 1 if a request failure is not explained by a fault, or if resource usage grew.
"""

from __future__ import annotations

import argparse
import os
import random
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from e2e.conftest import config_of
from e2e.harness import WAIT_TIMEOUT_S, Daemon, child_pids, free_ports
from e2e.test_bad_backends import Process
from e2e.test_overload import memory
from soak.clients import Client, Failure, asking, pass_time
from soak.faults import FAULTS, Fault, FaultTargets

GROWN_MIB_MAX = 24.0  # Total for all processes, most of which are replaced during the run.
GROWN_DESCRIPTORS_MAX = 16
WARM_UP = 5.0
BETWEEN = 1.0
UPSTREAM = """
slow_start = "1s"
timeouts = { connect = "1s", response_header = "2s", stall = "5s" }
health = { path = "/healthz", interval = "300ms", timeout = "500ms", fall = 2, rise = 1 }
outlier = { eject = "1s" }
"""


@dataclass
class InjectedFault:
    """One injected fault. Failures from its start until recovery are attributed to it."""

    fault: Fault
    began: float
    ended: float
    trouble: str = ""  # Why the instance did not recover in time.

    def overlaps(self, failure: Failure) -> bool:
        """Return whether a failed request overlapped this fault."""
        return failure.began <= self.ended and failure.ended >= self.began


@dataclass(frozen=True)
class Size:
    """The total resource usage of an instance's processes."""

    mib: float
    descriptors: int


def size_of(one: Daemon) -> Size:
    pids = [one.supervisor, *child_pids(one.supervisor)]
    descriptors = sum(len(os.listdir(f"/proc/{pid}/fd")) for pid in pids)
    return Size(sum(memory(pid) for pid in pids) / 2**20, descriptors)


def last_size(one: Daemon, start: Size) -> Size:
    """Return the usage once file descriptors are back at their initial count, or on timeout."""
    end = size_of(one)
    wait_timeout_s = time.monotonic() + 2 * WAIT_TIMEOUT_S
    while end.descriptors > start.descriptors + GROWN_DESCRIPTORS_MAX:
        if time.monotonic() > wait_timeout_s:
            break
        pass_time(BETWEEN)
        end = size_of(one)
    return end


def clients_of(port: int) -> list[Client]:
    """Return clients of each kind, which send 200 requests per second in total."""
    kinds = (("GET", False), ("GET", False), ("GET", True), ("POST", False))
    return [Client(port, 0.04, method=method, fresh=fresh) for method, fresh in kinds * 2]


@contextmanager
def scene_in(directory: Path, rng: random.Random) -> Iterator[FaultTargets]:
    """Run three backend processes and an instance in front of them."""
    with ExitStack() as stack:
        backends = [Process(name, port) for name, port in zip("abc", free_ports(3), strict=True)]

        def close() -> None:
            for each in backends:  # Backends may have been replaced by then.
                each.close()

        stack.callback(close)
        config = config_of(backends, UPSTREAM, 'upstream = "app"')  # type: ignore[arg-type]  # They have addresses.
        log = f'[access_log]\noutput = "{directory}/access.log"\n'
        one = Daemon(directory, log + config, node='shutdown_delay = "0s"\ndrain_timeout = "5s"')
        stack.callback(one.end)
        one.start()
        scene = FaultTargets(one, backends, rng)
        scene.settle()
        yield scene


def strike(scene: FaultTargets, seconds: float) -> list[InjectedFault]:
    """Inject faults until the time is up: first each one once, then at random."""
    end = time.monotonic() + seconds
    strikes: list[InjectedFault] = []
    waiting: list[Fault] = []
    while time.monotonic() < end:
        if not waiting:
            waiting = scene.rng.sample(FAULTS, len(FAULTS))
        fault = waiting.pop()
        print(f"{time.strftime('%H:%M:%S')} {fault.name}", file=sys.stderr, flush=True)
        strikes.append(InjectedFault(fault, time.monotonic(), float("inf")))
        try:
            fault.strike(scene)
            scene.settle()
        except AssertionError as error:
            strikes[-1].trouble = str(error)
            break  # Later failures would be attributed to the wrong fault.
        strikes[-1].ended = time.monotonic()
        pass_time(BETWEEN)
    return strikes


def evaluate(
    strikes: Sequence[InjectedFault], failures: Sequence[Failure]
) -> tuple[Counter[str], list[Failure]]:
    """Return the number of failures that each fault explains, and the unexplained failures."""
    excused: Counter[str] = Counter()
    by_strike: Counter[int] = Counter()
    left = []
    for failure in failures:
        for number, each in enumerate(strikes):
            room = not each.fault.most or by_strike[number] < each.fault.most
            if room and each.overlaps(failure) and each.fault.excuses(failure):
                by_strike[number] += 1
                excused[each.fault.name] += 1
                break
        else:
            left.append(failure)
    return excused, left


def table(strikes: Sequence[InjectedFault], excused: Counter[str]) -> Iterator[str]:
    """Yield a row for each fault."""
    times = Counter(each.fault.name for each in strikes)
    yield f"{'fault':24} {'times':>6} {'failed, by its doing':>21}"
    for fault in FAULTS:
        yield f"{fault.name:24} {times[fault.name]:6} {excused[fault.name]:21}"


def main() -> int:
    """Run the soak test and print the result. Return 1 if it failed."""
    parser = argparse.ArgumentParser(prog="python -m soak", description="An instance under fire.")
    parser.add_argument("--seconds", type=float, default=600.0)
    parser.add_argument("--seed", type=int, default=7)
    given = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="lb-soak-") as directory,
        scene_in(Path(directory), random.Random(given.seed)) as scene,
    ):
        one = scene.one
        with asking(clients_of(one.port)) as clients:
            pass_time(WARM_UP)
            start = size_of(one)
            strikes = strike(scene, given.seconds)
            end = last_size(one, start)
        bugs = one.log().count("Traceback")
    failures = [each for client in clients for each in client.tally.failures]
    excused, left = evaluate(strikes, failures)
    for line in table(strikes, excused):
        print(line)
    print(f"requests: {sum(client.tally.done for client in clients)}")
    print(f"failed: {len(failures)}, without an excuse: {len(left)}; tracebacks: {bugs}")
    print(f"memory: {start.mib:.0f} MiB at the start, {end.mib:.0f} at the end")
    print(f"descriptors: {start.descriptors} at the start, {end.descriptors} at the end")
    for failure in left[:20]:
        near = [each.fault.name for each in strikes if each.overlaps(failure)]
        took = failure.ended - failure.began
        print(f"  {failure.method} {failure.kind} after {took:.2f} s, during {near or 'nothing'}")
    troubles = [each for each in strikes if each.trouble]
    for each in troubles:
        print(f"  {each.fault.name} was not over in time: {each.trouble}")
    grown = end.mib - start.mib > GROWN_MIB_MAX or end.descriptors - start.descriptors > GROWN_DESCRIPTORS_MAX
    lost = bool(left or bugs or grown or troubles)
    print(f"seed {given.seed}: {'lost' if lost else 'survived'}")
    return int(lost)


if __name__ == "__main__":
    sys.exit(main())
