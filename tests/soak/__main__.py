"""
Inject faults into an instance for a given time and print a table.

The instance serves HTTP backends and the site of `soak.php_site`. The exit status is 1 if a request failure
is not explained by a fault, or if resource usage grew.
"""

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

from e2e.backends.test_bad_backends import Process
from e2e.conftest import config_of
from e2e.faults.test_overload import memory
from harness.daemons.daemon import WAIT_TIMEOUT_S, Daemon, child_pids, free_ports
from soak.clients import Client, Failure, pass_time, running_clients
from soak.faults import FAULTS, Fault, FaultTargets
from soak.php_site import PhpSite, Visitors, audit

GROWTH_MIB_MAX = 24.0  # The total for all processes except the workers.
# The total for the workers. They start cold, and warming up has added about 20 MiB, so this finds
# only a large leak under faults. `soak.worker_memory` finds small ones.
WORKERS_GROWTH_MIB_MAX = 48.0
GROWTH_DESCRIPTORS_MAX = 16
WARM_UP_SECONDS = 5.0
PAUSE_SECONDS = 1.0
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
    recovery_error: str = ""  # Why the instance did not recover in time.

    def overlaps(self, failure: Failure) -> bool:
        """Return whether a failed request overlapped this fault."""
        return failure.began <= self.ended and failure.ended >= self.began

    def explains(self, failure: Failure) -> bool:
        """Return whether this fault may have caused a failure."""
        fault = self.fault
        return self.overlaps(failure) and failure.upstream in fault.upstreams and fault.explains(failure)


@dataclass(frozen=True)
class ResourceUsage:
    """The total resource usage of an instance's processes. `mib` excludes the workers."""

    mib: float
    workers_mib: float
    descriptors: int


def usage_of(daemon: Daemon) -> ResourceUsage:
    pids = [daemon.supervisor, *child_pids(daemon.supervisor)]
    descriptors = sum(len(os.listdir(f"/proc/{pid}/fd")) for pid in pids)
    mib = {pid: memory(pid) / 2**20 for pid in pids}
    workers_mib = sum(mib.pop(pid, 0.0) for pid in daemon.children("worker"))
    return ResourceUsage(sum(mib.values()), workers_mib, descriptors)


def final_usage(daemon: Daemon, start: ResourceUsage) -> ResourceUsage:
    """Return the usage once file descriptors are back at their initial count, or on timeout."""
    end = usage_of(daemon)
    deadline = time.monotonic() + 2 * WAIT_TIMEOUT_S
    while end.descriptors > start.descriptors + GROWTH_DESCRIPTORS_MAX:
        if time.monotonic() > deadline:
            break
        pass_time(PAUSE_SECONDS)
        end = usage_of(daemon)
    return end


def clients_of(port: int) -> list[Client]:
    """Return clients of each kind, which send 200 requests per second in total."""
    kinds = (("GET", False), ("GET", False), ("GET", True), ("POST", False))
    return [
        Client(port, 0.04, method=method, new_connections=new_connections)
        for method, new_connections in kinds * 2
    ]


def visitors_of(targets: FaultTargets) -> list[Visitors]:
    """Return clients of the PHP site, which send 80 requests per second in total."""
    return [
        Visitors(targets.daemon.port, 0.05, method, f"client{number}", targets.site.provider)
        for number, method in enumerate(("GET", "POST") * 2)
    ]


@contextmanager
def running_targets(directory: Path, rng: random.Random) -> Iterator[FaultTargets]:
    """Run three backend processes, the PHP site, and an instance in front of them."""
    with ExitStack() as stack:
        backends = [Process(name, port) for name, port in zip("abc", free_ports(3), strict=True)]

        def close() -> None:
            for each in backends:  # Backends may have been replaced by then.
                each.close()

        stack.callback(close)
        config = config_of(backends, UPSTREAM, 'upstream = "app"')  # type: ignore[arg-type]  # They have addresses.
        site = PhpSite(stack, directory / "php")
        log = f'[access_log]\noutput = "{directory}/access.log"\n'
        node = 'shutdown_delay = "0s"\ndrain_timeout = "5s"'
        # The variable selects a new interpreter. Forks of the harness's fork server count its pages
        # until the first upgrade, and such a baseline would hide over 100 MiB of growth.
        daemon = Daemon(
            directory, log + site.config() + config, node=node, environ={"PYTHONFAULTHANDLER": "1"}
        )
        stack.callback(daemon.end)
        daemon.start()
        targets = FaultTargets(daemon, backends, site, rng)
        targets.wait_for_recovery()
        yield targets


def inject_faults(targets: FaultTargets, seconds: float) -> list[InjectedFault]:
    """Inject faults in shuffled rounds until the time is up, and each one at least once."""
    end = time.monotonic() + seconds
    injected: list[InjectedFault] = []
    waiting: list[Fault] = []
    while time.monotonic() < end or len(injected) < len(FAULTS):
        if not waiting:
            waiting = targets.rng.sample(FAULTS, len(FAULTS))
        fault = waiting.pop()
        print(f"{time.strftime('%H:%M:%S')} {fault.name}", file=sys.stderr, flush=True)
        injected.append(InjectedFault(fault, time.monotonic(), float("inf")))
        try:
            fault.inject(targets)
            targets.wait_for_recovery()
        except AssertionError as error:
            injected[-1].recovery_error = str(error)
            break  # Later failures would be attributed to the wrong fault.
        injected[-1].ended = time.monotonic()
        pass_time(PAUSE_SECONDS)
    return injected


def evaluate(
    injected: Sequence[InjectedFault], failures: Sequence[Failure]
) -> tuple[Counter[str], list[Failure]]:
    """Return the number of failures that each fault explains, and the unexplained failures."""
    explained: Counter[str] = Counter()
    per_injection: Counter[int] = Counter()
    unexplained = []
    for failure in failures:
        for number, each in enumerate(injected):
            is_below_limit = not each.fault.failures_max or per_injection[number] < each.fault.failures_max
            if is_below_limit and each.explains(failure):
                per_injection[number] += 1
                explained[each.fault.name] += 1
                break
        else:
            unexplained.append(failure)
    return explained, unexplained


def table(injected: Sequence[InjectedFault], explained: Counter[str]) -> Iterator[str]:
    """Yield a row for each fault."""
    times = Counter(each.fault.name for each in injected)
    yield f"{'fault':40} {'times':>6} {'explained failures':>21}"
    for fault in FAULTS:
        yield f"{fault.name:40} {times[fault.name]:6} {explained[fault.name]:21}"


def main() -> int:
    """Run the soak test and print the result. Return 1 if it failed."""
    parser = argparse.ArgumentParser(prog="python -m soak", description="Inject faults into an instance.")
    parser.add_argument("--seconds", type=float, default=600.0)
    parser.add_argument("--seed", type=int, default=7)
    arguments = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="lb-soak-") as directory,
        running_targets(Path(directory), random.Random(arguments.seed)) as targets,
    ):
        daemon, visitors = targets.daemon, visitors_of(targets)
        with running_clients([*clients_of(daemon.port), *visitors]) as clients:
            pass_time(WARM_UP_SECONDS)
            start = usage_of(daemon)
            injected = inject_faults(targets, arguments.seconds)
            end = final_usage(daemon, start)
        tracebacks = daemon.log().count("Traceback")
        runs = targets.site.runs()
    failures = [each for client in clients for each in client.results.failures]
    failures += audit((each for client in visitors for each in client.visits), runs)
    explained, unexplained = evaluate(injected, failures)
    for line in table(injected, explained):
        print(line)
    print(f"requests: {sum(client.results.done for client in clients)}")
    print(f"PHP: {len(runs)} runs of the script, {sum(each.logins for each in visitors)} logins")
    print(f"failed: {len(failures)}, unexplained: {len(unexplained)}; tracebacks: {tracebacks}")
    print(f"memory: {start.mib:.0f} MiB at the start, {end.mib:.0f} at the end")
    print(f"workers: {start.workers_mib:.0f} MiB at the start, {end.workers_mib:.0f} at the end")
    print(f"descriptors: {start.descriptors} at the start, {end.descriptors} at the end")
    for failure in unexplained[:20]:
        during = [each.fault.name for each in injected if each.overlaps(failure)] or "no fault"
        duration = failure.ended - failure.began
        print(
            f"  {failure.upstream}: {failure.method} {failure.kind} after {duration:.2f} s, during {during}"
        )
    unrecovered = [each for each in injected if each.recovery_error]
    for each in unrecovered:
        print(f"  no recovery in time after {each.fault.name}: {each.recovery_error}")
    grown = (
        end.mib - start.mib > GROWTH_MIB_MAX
        or end.workers_mib - start.workers_mib > WORKERS_GROWTH_MIB_MAX
        or end.descriptors - start.descriptors > GROWTH_DESCRIPTORS_MAX
    )
    failed = bool(unexplained or tracebacks or grown or unrecovered or not runs)
    print(f"seed {arguments.seed}: {'failed' if failed else 'passed'}")
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
