"""
A long-running fault test of a cluster whose members have their own networks and disks.

`PYTHONPATH=tests python -m soak.cluster --seconds 3600` runs three voters, then five, each with
a learner and for half of the time.
Members are killed, stopped, paused and partitioned in one or both directions.
Their disks become slow or full, the primary database fails, and every member is replaced twice.
Meanwhile clients write and read, backends hold leases, processes hold locks, and operators deploy
and send other commands. The exit status is 1 on a violation: `chaos.checkers` checks reads and
writes, `soak.ttl_checks` checks leases and locks, and `chaos.command_checks` checks the commands.
`soak.cluster_features` checks a shared rate limit, the disk caches, the learner and the zones.

Creating the networks and mounts requires root.
"""

import argparse
import contextlib
import os
import random
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from chaos.faults import NETWORK, PROCESSES, FaultInjection, FaultSchedule, FaultTargets
from chaos.operators import Operators, operators_config, primary_on, servers
from chaos.runner import CONFIG, ClientPool, LeaderPoller, alarms, restart_the_ended
from harness.daemons.cluster import NODE, Cluster, Instance
from harness.daemons.daemon import TRUST_LOCAL_USERS, Backend, until
from harness.tested_build import IMPORT_PATH
from soak.clients import pass_time
from soak.cluster_features import INSTANCE, LEARNER, ClusterFeatures
from soak.netns import NamespaceNetwork, isolate_process, run
from soak.shared_traffic import shared_traffic, shared_upstream
from soak.ttl_checks import (
    UPSTREAM,
    ExpiryRecorder,
    FailoverClient,
    Holder,
    LeasedBackend,
    check_leases,
    check_locks,
)

VOTERS = ("abc", "abcde")
REPLACEMENTS = 2  # Replacements per member.
LEASED_BACKENDS, HOLDERS = 6, 4
# Maximum delay between a client's calls. The run is long and is not a benchmark.
REST_SECONDS = 0.8
FAULT_SECONDS = (2.0, 8.0)
BETWEEN_SECONDS = (2.0, 6.0)
REPLACING_SECONDS = 240.0
EXPIRY_SECONDS = 120.0  # Time allowed at the end for unrenewed leases and locks to expire.
DISK_MIB = 96  # Two segments and the reserve take 48 MiB.
NETWORK_FAULTS = ("leader cut off", "member cut off", "pair cut", "one way cut", "leader deaf")


class NamespacedInstance(Instance):
    """An instance with its own network namespace."""

    def __init__(self, directory: Path, name: str, *, network: NamespaceNetwork, **more: Any) -> None:
        super().__init__(directory, name, network=network, **more)
        self.place = network.places[name]

    @property
    def admin_endpoint(self) -> str:
        return str(self.directory / "admin.sock")

    def write(self, config: str) -> None:
        """Write the config file, with an admin API address that this process can reach."""
        super().write(config)
        text = self.path.read_text().replace(TRUST_LOCAL_USERS, "")
        text = text.replace(f"127.0.0.1:{self.admin_port}", f"unix:{self.admin_endpoint}")
        self.path.write_text(text.replace(f"127.0.0.1:{self.peer_port}", self.peer_address))

    def launch(self, *options: str, **more: Any) -> None:
        self.place.within(lambda: super(NamespacedInstance, self).launch(*options, **more))


class Member(NamespacedInstance):
    """An instance with its own network namespace and disk."""

    def __init__(self, directory: Path, name: str, *, network: NamespaceNetwork, **more: Any) -> None:
        super().__init__(directory, name, network=network, **more)
        self._slow = directory / "slow"
        here = Path(__file__).parent / "slow_disk"
        self.environ = {"PYTHONPATH": f"{here}{os.pathsep}{IMPORT_PATH}", "LB_SLOW_DISK": str(self._slow)}
        self.data_dir.mkdir(mode=0o700)
        size = f"size={DISK_MIB}m,mode=700"
        run("mount", "-t", "tmpfs", "-o", size, "tmpfs", str(self.data_dir))

    def wipe(self) -> None:
        for path in self.data_dir.iterdir():
            shutil.rmtree(path) if path.is_dir() else path.unlink()

    @contextlib.contextmanager
    def slow_disk(self) -> Iterator[None]:
        self._slow.touch()
        yield
        self._slow.unlink()

    @contextlib.contextmanager
    def full_disk(self) -> Iterator[None]:
        path = self.data_dir / "filler"
        with open(path, "wb", buffering=0) as file, contextlib.suppress(OSError):
            while True:
                file.write(bytes(1 << 16))
        yield
        path.unlink()


@contextlib.contextmanager
def slow_disk(fault_targets: FaultTargets) -> Iterator[None]:
    """Slow down every sync on a random member's disk."""
    victim = fault_targets.anyone()
    assert isinstance(victim, Member)
    with victim.slow_disk():
        yield


@contextlib.contextmanager
def full_disk(fault_targets: FaultTargets) -> Iterator[None]:
    """Fill the leader's disk."""
    victim = fault_targets.leader()
    assert isinstance(victim, Member)
    with victim.full_disk():
        yield


@contextlib.contextmanager
def failed_primary(backends: Sequence[Backend], fault_targets: FaultTargets) -> Iterator[None]:
    """Fail the primary's health check. A majority must fail over, even during a network fault."""
    cluster, first = fault_targets.group, fault_targets.leader()
    primary = until(lambda: primary_on(first), lambda: f"{first.name} responds\n{cluster.log()}")["address"]
    victim, successor = sorted(backends, key=lambda each: each.address != primary)

    def has_failed_over(member: Instance) -> bool:
        shown = primary_on(member)
        is_agreed = shown["open"] and not shown["alone"]
        return bool(is_agreed and [shown["address"]] == shown["candidates"] == [successor.address])

    voters = [each for each in cluster if each.name not in cluster.learners]
    victim.healthy = False
    yield
    until(
        lambda: 2 * sum(map(has_failed_over, voters)) > len(voters),
        lambda: f"a failover to {successor.address}\n{cluster.log()}",
    )
    victim.healthy = True


DISKS: dict[str, FaultInjection] = {"slow disk": slow_disk, "leader's disk full": full_disk}


class Soak:
    """One cluster with its clients and faults."""

    def __init__(
        self,
        cluster: Cluster,
        namespaces: NamespaceNetwork,
        seed: int,
        backends: list[Backend],
        features: ClusterFeatures,
    ) -> None:
        self.fired: Counter[str] = Counter()
        self.slowest = 0.0  # Longest member replacement, in seconds.
        self._targets = FaultTargets(cluster, namespaces, random.Random(seed), self.fired)
        self._cluster, self._features = cluster, features
        self._faults = PROCESSES | DISKS
        self._faults["primary failed"] = partial(failed_primary, backends)
        self.client_pool = ClientPool(cluster, seed, rest=REST_SECONDS)
        self.operators = Operators(cluster, backends, seed)
        self.leader_poller = LeaderPoller(cluster)
        admin_endpoints = [(each.name, each.admin_endpoint) for each in cluster]
        self.expiry_recorder = ExpiryRecorder(9, admin_endpoints, cluster.leader().status()["revision"] + 1)
        self.leased_backends = [
            LeasedBackend(number, admin_endpoints, seed) for number in range(1, LEASED_BACKENDS + 1)
        ]
        self.holders = [Holder(number, admin_endpoints, seed) for number in range(1, HOLDERS + 1)]

    @property
    def ttl_clients(self) -> list[FailoverClient]:
        return [*self.leased_backends, *self.holders]

    def run(self, seconds: float) -> list[str]:
        """Inject faults for `seconds`, and each kind at least once. Return the violations."""
        self.client_pool.start()
        self.operators.start()
        for thread in (self.leader_poller, self.expiry_recorder, *self.ttl_clients):
            thread.start()
        try:
            self._inject_faults(seconds)
            restart_the_ended(self._cluster)
            self._cluster.wait_formed()
            self.operators.finish()
            violations = self._check_expiry()
            violations += self.client_pool.finish()
            violations += self.operators.violations(self.client_pool.events)
        finally:
            self.operators.stop()
            self.leader_poller.finish()
            self.expiry_recorder.finish()
            self.client_pool.stop()
            for client in self.ttl_clients:
                client.over.set()
        violations += self.leader_poller.wrong
        for each in self._cluster:
            log = each.log()
            violations += [f"{each.name} logged: {line}" for line in alarms(log)]
            violations += tracebacks(log)
        return violations

    def _inject_faults(self, seconds: float) -> None:
        fault_targets, names = self._targets, list(self._cluster.instances)
        network = FaultSchedule({name: NETWORK[name] for name in NETWORK_FAULTS}, fault_targets.rng)
        others = FaultSchedule(self._faults, fault_targets.rng)
        began = time.monotonic()
        replacements = REPLACEMENTS * len(names)
        done = 0
        kinds = {*NETWORK_FAULTS, *self._faults}
        while (passed := time.monotonic() - began) < seconds or done < replacements or kinds - {*self.fired}:
            restart_the_ended(self._cluster)
            if done < replacements and passed >= (done + 1) * seconds / (replacements + 1):
                self._replace(names[done % len(names)])
                done += 1
                continue
            with contextlib.ExitStack() as stack:
                stack.callback(fault_targets.proxy.heal)
                for fault_schedule in fault_targets.rng.choice([(network,), (others,), (network, others)]):
                    name, inject = fault_schedule.draw()
                    stack.enter_context(inject(fault_targets))
                    self.fired[name] += 1
                pass_time(fault_targets.rng.uniform(*FAULT_SECONDS))
                self._features.replace_and_purge_file(fault_targets.anyone())
            pass_time(fault_targets.rng.uniform(*BETWEEN_SECONDS))

    def _replace(self, name: str) -> None:
        """Replace a member with a new machine while all other members are up."""
        self._cluster.wait_formed()
        began, member = time.monotonic(), self._cluster[name]
        before = member_record(member, name)
        member.end()
        member.wipe()
        member.launch()

        role = "learner" if name == LEARNER else "voter"

        def has_its_role() -> bool:
            now = [member_record(each, name) for each in self._cluster]
            return all(each["role"] == role and each["id"] != before["id"] for each in now)

        until(has_its_role, lambda: f"{name} is replaced\n{self._cluster.log()}", REPLACING_SECONDS)
        self.slowest = max(self.slowest, time.monotonic() - began)
        self.fired["member replaced"] += 1
        self._features.check_shared_limit(self._cluster, member)

    def _check_expiry(self) -> list[str]:
        """Stop half of the backends and all holders. Their leases and locks must expire."""
        stopped = self.leased_backends[::2]
        for client in (*stopped, *self.holders):
            client.over.set()
        for client in (*stopped, *self.holders):
            client.join(EXPIRY_SECONDS)
        dead = {each.leases[-1].key.partition("/")[2] for each in stopped if each.leases}
        first = next(iter(self._cluster))

        def ended() -> bool:
            held = first.admin("/v1/locks?consistent=true").json()["locks"]
            return not held and not dead & first.backends(UPSTREAM).keys()

        violations = []
        try:
            until(ended, "leases that are not renewed expire", EXPIRY_SECONDS)
        except AssertionError as error:
            violations.append(str(error))
        for client in self.ttl_clients:
            client.over.set()
            client.join(EXPIRY_SECONDS)
        leases = [lease for each in self.leased_backends for lease in each.leases]
        violations += check_leases(leases, self.expiry_recorder.ends)
        return violations + list(check_locks(held for each in self.holders for held in each.held))

    def report(self) -> Iterator[str]:
        """Yield a line for each figure."""
        counts = sum((each.counts for each in self.ttl_clients), self.operators.counts())
        counts["leases expired"] = len(set(self.expiry_recorder.ends))
        counts["leader changes"] = max(0, len(self.leader_poller.leaders) - 1)
        yield f"  {'calls completed':36} {self.client_pool.notes.completed:8,}"
        for table in (counts, self.fired):
            for what, count in sorted(table.items()):
                yield f"  {what:36} {count:8,}"
        yield f"  {'slowest replacement, s':36} {self.slowest:8.1f}"


def member_record(instance: Instance, name: str) -> dict[str, Any]:
    """Return an instance's record of a member, or a placeholder if it has none."""
    members = instance.cluster_view()["members"]
    return next((each for each in members if each["name"] == name), {"role": "", "id": 0})


def tracebacks(log: str) -> list[str]:
    """Return each traceback in a log, with the line before it."""
    lines = log.splitlines()
    found = []
    for start in (n for n, line in enumerate(lines) if "Traceback" in line):
        end = start
        while end < len(lines) and lines[end].startswith("    |"):
            end += 1
        found.append("\n".join(lines[max(0, start - 1) : end]))
    return found


def soak(voters: str, seed: int, seconds: float) -> bool:
    """Run one cluster, print the result, and return whether all checks passed."""
    names = voters + LEARNER
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="lb-soak-")))
        stack.callback(run, "umount", "--lazy", *[str(directory / name / "state") for name in names])
        namespaces = NamespaceNetwork()
        stack.callback(namespaces.close)
        backends = stack.enter_context(servers())
        config = f'{CONFIG}[upstream.{UPSTREAM}]\nbackends = ["127.0.0.1:9"]\n{operators_config(backends)}'
        config += stack.enter_context(shared_upstream())
        features = ClusterFeatures(stack, names, seed, has_outages=True)
        cluster = Cluster(
            directory,
            config + features.config,
            names,
            network=namespaces,
            make=Member,
            more=f"voters = {len(voters)}",
            learners=[LEARNER],
            node=f"{NODE}\n{INSTANCE}",
        )
        stack.callback(cluster.end)
        cluster.start()
        began = time.monotonic()
        cluster_soak = Soak(cluster, namespaces, seed, backends, features)
        with shared_traffic(cluster) as statuses, features.in_use(cluster):
            violations = cluster_soak.run(seconds)
        violations += features.problems
        cluster_soak.fired["requests proxied"] = statuses.pop(200, 0)
        violations += [f"{count} proxied requests got status {status}" for status, count in statuses.items()]
        duration = time.monotonic() - began
        print(f"{len(voters)} voters, {duration:,.0f} s, seed {seed}: {len(violations)} violations")
        for line in (*cluster_soak.report(), f"  {features.report()}", *violations[:20]):
            print(line, flush=True)
    return not violations


def main() -> int:
    """Run the soak test and print the result. Return 1 if a check failed."""
    parser = argparse.ArgumentParser(
        prog="python -m soak.cluster", description="Inject faults into a cluster."
    )
    parser.add_argument("--seconds", type=float, default=600.0)
    parser.add_argument("--seed", type=int, default=7)
    parser.add_argument("--voters", type=int, choices=[len(names) for names in VOTERS])
    arguments = parser.parse_args()
    if os.geteuid():
        print("The cluster soak test cannot create its networks and mounts; run it as root.", file=sys.stderr)
        return 1
    isolate_process()
    clusters = [names for names in VOTERS if arguments.voters in (None, len(names))]
    passed = [soak(names, arguments.seed, arguments.seconds / len(clusters)) for names in clusters]
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
