"""One chaos run: a cluster on a faulty network, its clients and watchers, and the final check."""

import contextlib
import http.client
import random
import threading
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import takewhile
from pathlib import Path

from chaos.checkers import ReportedRevision, find_violations
from chaos.clients import REST_SECONDS, UPSTREAMS, Client, SharedClientState, Watcher
from chaos.faults import NETWORK, ON_THE_WIRE, PROCESSES, FaultSchedule, FaultTargets
from chaos.operators import Operators, operators_config, servers
from chaos.proxy import Proxy
from harness.daemons.cluster import Cluster, Instance
from harness.daemons.daemon import until

CLIENTS = 8
WATCHERS = 3
ROUND_SECONDS = (1.0, 4.0)
BETWEEN_SECONDS = (0.3, 1.5)
CALM_SECONDS = 40.0
POLL_SECONDS = 0.1  # Short enough to see a leader whose term ends quickly.
FAULTS = (*NETWORK, *PROCESSES, *ON_THE_WIRE)

CONFIG = '[listener.web]\naddress = "127.0.0.1:{port}"\nupstream = "u0"\n' + "".join(
    f'[upstream.{name}]\nbackends = ["127.0.0.1:9"]\n' for name in UPSTREAMS
)


@dataclass(slots=True)
class Outcome:
    """The result of a run. `wrong` lists the violations."""

    seed: int
    completed: int
    seconds: float
    wrong: list[str]
    leaders: dict[int, str]  # Leader by term, as reported by status.
    fired: Counter[str]
    counts: Counter[str] = field(default_factory=Counter)

    @property
    def leader_changes(self) -> int:
        """Return the number of leader changes, including re-elections."""
        return max(0, len(self.leaders) - 1)

    def report(self) -> str:
        """Format the result as text."""
        lines = [
            f"seed {self.seed}: {self.completed:,} calls completed in {self.seconds:.0f} s, "
            f"{self.leader_changes} leader changes",
            *(f"  {fault:24} {self.fired[fault]:7,}" for fault in FAULTS),
            *(f"  {what:24} {count:7,}" for what, count in sorted(self.counts.items())),
            *self.wrong[:20],
        ]
        return "\n".join(lines)


class ClientPool:
    """Clients and watchers on all instances of a group."""

    def __init__(
        self,
        cluster: Cluster,
        seed: int,
        *,
        calls_max: int = 1 << 40,
        consistent: bool = True,
        rest: float = REST_SECONDS,
    ) -> None:
        admin_endpoints = [(each.name, each.admin_endpoint) for each in cluster]
        self.notes = SharedClientState(seed, calls_max)
        self._group = cluster
        cluster.wait_on_all(knows_its_upstreams, "what the files say has been decided")
        start = cluster.leader().status()["revision"] + 1
        self._clients = [
            Client(number, admin_endpoints, self.notes, consistent=consistent, rest=rest)
            for number in range(1, CLIENTS + 1)
        ]
        self._watchers = [Watcher(number, admin_endpoints, start) for number in range(1, WATCHERS + 1)]

    def start(self) -> None:
        """Start all clients and watchers."""
        for thread in (*self._watchers, *self._clients):
            thread.start()

    @property
    def events(self) -> list[ReportedRevision]:
        """The events that one watcher received. `finish` checks that they are complete."""
        return self._watchers[0].watched.reported_revisions

    def allow_event_gap(self) -> None:
        """Let watchers that lagged when all instances stopped skip the events that were only in memory."""
        for watcher in self._watchers:
            watcher.may_skip = True

    def stop(self) -> None:
        """Stop all clients and watchers without waiting for outstanding calls to succeed."""
        self.notes.calm.clear()
        self.notes.stopping.set()
        for watcher in self._watchers:
            watcher.finish()

    def finish(self) -> list[str]:
        """After faults have ended, let all calls finish and return the violations."""
        self.notes.calm.set()
        self.notes.stopping.set()
        for client in self._clients:
            client.join(CALM_SECONDS)
        waiting = [client.name for client in self._clients if client.is_alive()]
        wrong = [f"{name} has no response yet" for name in waiting]
        newest = self._group.leader().status()["revision"]
        with contextlib.suppress(AssertionError):  # `find_violations` reports missing events.
            until(lambda: all(each.newest >= newest for each in self._watchers), "all told")
        for watcher in self._watchers:
            watcher.finish()
        for watcher in self._watchers:
            watcher.join(CALM_SECONDS)
        watched = [each.watched for each in self._watchers]
        later = self._group.leader().status()["revision"] - newest
        wrong += find_violations(self.notes.history, watched, newest, later=later)
        for watcher in self._watchers:
            wrong += watcher.surprises
            self.notes.counts.update({f"watch {how}": n for how, n in watcher.resumed.items()})
        return wrong + self.notes.surprises


class LeaderPoller(threading.Thread):
    """Continuously polls all instances for the current leader."""

    def __init__(self, cluster: Cluster, poll_seconds: float = POLL_SECONDS) -> None:
        super().__init__(name="lookout", daemon=True)
        self.leaders: dict[int, str] = {}
        self.wrong: list[str] = []
        self._group = cluster
        self._poll_seconds = poll_seconds
        self._over = threading.Event()

    def run(self) -> None:
        """Poll until `finish` is called."""
        while not self._over.wait(self._poll_seconds):
            for instance in self._group:
                with contextlib.suppress(OSError, http.client.HTTPException, ValueError):
                    self._note(instance)

    def finish(self) -> None:
        """Stop polling."""
        self._over.set()
        self.join(CALM_SECONDS)

    def _note(self, instance: Instance) -> None:
        status = instance.status()
        if status["role"] != "leader":
            return
        first = self.leaders.setdefault(status["term"], instance.name)
        if first != instance.name:
            self.wrong.append(f"two leaders in term {status['term']}: {first}, {instance.name}")


@dataclass(frozen=True, slots=True)
class Goal:
    """A run ends when these targets are met and every fault has fired, or after `seconds_max`."""

    completed: int
    leader_changes: int
    seconds_max: float
    poll_seconds: float = POLL_SECONDS  # The interval at which the instances are queried for the leader.


def run(workdir: Path, seed: int, goal: Goal, before: Path | None = None) -> Outcome:
    """
    Inject every kind of fault into a cluster under load, and check the history.

    `before` is the package of an earlier version, which one member runs. It may lack the features that
    the operators use, so such a run has no operators.
    """
    rng = random.Random(seed)
    started = time.monotonic()
    with (
        servers() as backends,
        behind_a_bad_network(workdir, seed, before, "" if before else operators_config(backends)) as network,
    ):
        cluster, proxy = network
        fault_targets = FaultTargets(cluster, proxy, rng, proxy.fired)
        client_pool, leader_poller = ClientPool(cluster, seed), LeaderPoller(cluster, goal.poll_seconds)
        operators = None if before else Operators(cluster, backends, seed)
        client_pool.start()
        leader_poller.start()
        try:
            if operators:
                operators.start()
            _strike(fault_targets, client_pool.notes, leader_poller, goal)
            restart_the_ended(cluster)
            cluster.wait_formed()
            cluster.leader()
            if operators:
                operators.finish()
            wrong = client_pool.finish()
            if operators:
                wrong += operators.violations(client_pool.events)
                client_pool.notes.counts.update(operators.counts())
        finally:
            if operators:
                operators.stop()
            leader_poller.finish()
            client_pool.stop()
        wrong += leader_poller.wrong
        wrong += [f"{each.name} says: {line}" for each in cluster for line in alarms(each.log())]
        seconds = time.monotonic() - started
        return Outcome(
            seed,
            client_pool.notes.completed,
            seconds,
            wrong,
            leader_poller.leaders,
            proxy.fired,
            client_pool.notes.counts,
        )


@contextlib.contextmanager
def behind_a_bad_network(
    workdir: Path, seed: int, before: Path | None = None, more_config: str = ""
) -> Iterator[tuple[Cluster, Proxy]]:
    """Run a group of three whose members reach each other through a proxy only."""
    with contextlib.ExitStack() as stack:
        proxy = Proxy(workdir, seed)
        stack.callback(proxy.close)
        cluster = Cluster(workdir, CONFIG + more_config, network=proxy)
        if before is not None:
            cluster["b"].environ = {"PYTHONPATH": str(before)}
        stack.callback(cluster.end)
        yield cluster.start(), proxy


def alarms(log: str) -> list[str]:
    """Return the log lines that no process or network fault should ever cause."""
    lines = log.splitlines()
    return [
        # Include the traceback, because the log is deleted with the test.
        "\n".join([line, *takewhile(lambda each: each.startswith("    |"), lines[at:])])
        for at, line in enumerate(lines, 1)
        if "Traceback" in line or "AssertionError" in line or "damaged" in line
    ]


def _strike(
    fault_targets: FaultTargets, notes: SharedClientState, leader_poller: LeaderPoller, goal: Goal
) -> None:
    network, processes = (
        FaultSchedule(NETWORK, fault_targets.rng),
        FaultSchedule(PROCESSES, fault_targets.rng),
    )
    deadline = time.monotonic() + goal.seconds_max
    rounds = 0
    pause = threading.Event().wait
    while time.monotonic() < deadline:
        if (
            notes.completed >= goal.completed
            and len(leader_poller.leaders) > goal.leader_changes
            and all(fault_targets.fired[fault] for fault in FAULTS)
        ):
            return
        rounds += 1
        restart_the_ended(fault_targets.group)
        with contextlib.ExitStack() as stack:
            stack.callback(fault_targets.proxy.heal)
            for fault_schedule in (network, processes) if rounds % 3 else (network,):
                name, strike = fault_schedule.draw()
                stack.enter_context(strike(fault_targets))
                fault_targets.fired[name] += 1
            pause(fault_targets.rng.uniform(*ROUND_SECONDS))
        pause(fault_targets.rng.uniform(*BETWEEN_SECONDS))


def knows_its_upstreams(instance: Instance) -> bool:
    """Return whether the registry has all upstreams. Until then they come from the config file."""
    shown = instance.admin("/v1/upstreams").json()["upstreams"]
    return len(shown) >= len(UPSTREAMS) and all(each["revision"] for each in shown)


def restart_the_ended(group: Cluster) -> None:
    """Restart instances that exited after a kill during startup, as a service manager would."""
    for instance in group:
        if not instance.is_running:
            instance.end()
            instance.launch()
