"""
A cluster of the production `RaftReplica` and `LeaderTasks` with zones and roles, on a virtual clock.

Only the disks, the network and the status polls are simulated, so the waits have their real lengths.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import count
from types import SimpleNamespace
from unittest import mock

from lb.cluster.embedded import raft_replica as replica_module
from lb.cluster.embedded.raft_replica import RaftReplica
from lb.cluster.log.registry_store import PROPOSAL_ERRORS
from lb.cluster.log.replica import ReplicaCallbacks
from lb.cluster.log.state_machine import AppliedEntry, encode_state
from lb.cluster.membership.leader_tasks import LeaderTasks
from lb.cluster.membership.member_monitor import LINK_TIMEOUT_S
from lb.cluster.membership.voter_changes import MemberReport
from lb.model import ElectionAlgorithm
from lb.raft.messages import ConfState, HardState, PersistRequest, SnapMeta, Snapshot
from lb.registry.commands import SetElection
from lb.registry.values import FEATURE_LEVEL, Actor, Member
from lb.storage.log_store import LogStore
from lb.storage.wal import LogIdentity
from raft.fake_disk import FakeDisk
from simulator.drivers import PATH, SIZES, SimulatedThread
from simulator.machine import founded
from simulator.virtual_loop import pass_time, run_virtually

LATENCY_S = 0.002  # Of each message, and of each write.


@dataclass(frozen=True)
class Settings:
    """What a member's config file says about it."""

    zone: str = ""
    listed: bool = False
    voter: bool | str = "auto"


class HangingThread(SimulatedThread):
    """A disk that can hang. Its member does not notice, as in the first seconds of a real hang."""

    hangs = False
    write_s = LATENCY_S

    def latency(self) -> float:
        return self.write_s

    def _turn(self) -> None:
        if not self.hangs:
            super()._turn()


class Host:
    """One member, across its restarts."""

    def __init__(self, cluster: ZonedCluster, number: int, settings: Settings) -> None:
        self.number, self.name, self.settings = number, f"m{number}", settings
        self.replica: RaftReplica | None = None
        self.tasks: LeaderTasks | None = None
        self._cluster = cluster
        self._files = FakeDisk(random.Random(number))
        meta = SnapMeta(1, 1, cluster.first_conf)
        registry = replace(founded(meta.conf, 1), election=cluster.election)
        storage = LogStore.create(self._files, PATH, LogIdentity(bytes(16), number), meta.conf, SIZES)
        storage.put_snapshot(Snapshot(meta, encode_state(registry)))
        storage.write([PersistRequest(1, HardState(1, 0, 1), (), meta, True, ())])
        storage.close()

    def start(self) -> None:
        cluster = self._cluster
        callbacks = ReplicaCallbacks(
            send=lambda to, data: cluster.send(self.number, to, data),
            is_connected=lambda to: cluster[to].replica is not None,
            on_applied=self._on_applied,
            on_restored=lambda _: None,
            on_role_change=lambda _: None,
            on_halted=lambda why, _: cluster.errors.append(why),
        )
        self.replica = RaftReplica(*LogStore.open(self._files, PATH, SIZES), callbacks)
        now = asyncio.get_running_loop().time
        self.tasks = LeaderTasks(
            self.replica,
            cluster.wanted,
            self.name,
            cluster.reports,
            _no_poll,
            now,
            self.report,
            ask_for_links=cluster.ask_for_links,
            roll_back_unconfirmed=lambda _: None,
        )
        self.replica.start()

    def report(self) -> MemberReport:
        own = self.settings
        return MemberReport(own.voter, FEATURE_LEVEL, zone=own.zone, listed=own.listed)

    @property
    def disk(self) -> HangingThread:
        assert self.replica is not None
        assert isinstance(self.replica._disk, HangingThread)
        return self.replica._disk

    async def crash(self) -> None:
        """Lose all state that is not on disk."""
        if self.replica is None or self.tasks is None:
            return
        self.disk.dead = True
        replica, tasks, self.replica, self.tasks = self.replica, self.tasks, None, None
        self._files.power_cut()
        replica._stop()
        await tasks.close()

    def _on_applied(self, entries: Sequence[AppliedEntry]) -> None:
        self._cluster.on_applied(entries)
        if self.tasks is not None:
            self.tasks.on_registry_change(entries)


async def _no_poll() -> None:
    """Do nothing, because the reports are always current."""


class ZonedCluster:
    """
    The members `m1`, `m2` and so on, of which the first `voters` vote at first.

    Attributes:
        changes: The committed membership changes, in order.
        changed: Set at each of those changes.
        cut_links: The pairs of members that cannot reach each other.
    """

    def __init__(
        self, members: Iterable[Settings], election: ElectionAlgorithm, voters: int, wanted: int
    ) -> None:
        settings = dict(enumerate(members, start=1))
        first = frozenset(range(1, voters + 1))
        self.first_conf = ConfState(first, frozenset(settings) - first)
        self.election, self.wanted = election, wanted
        self.hosts = {number: Host(self, number, each) for number, each in settings.items()}
        self.changes: list[AppliedEntry] = []
        self.changed = asyncio.Event()
        self.errors: list[str] = []
        self.cut_links: list[set[int]] = []

    def __getitem__(self, number: int) -> Host:
        return self.hosts[number]

    def reports(self) -> dict[str, MemberReport]:
        return {each.name: each.report() for each in self.hosts.values() if each.replica is not None}

    async def ask_for_links(self, learner: Member, voters: frozenset[int]) -> frozenset[int] | None:
        running = {number for number, each in self.hosts.items() if each.replica is not None}
        reached = frozenset(each for each in voters & running if {learner.id, each} not in self.cut_links)
        await pass_time(4 * LATENCY_S if reached == voters else LINK_TIMEOUT_S)
        return reached if learner.id in running else None

    def send(self, frm: int, to: int, data: bytes) -> bool:
        replica = self[to].replica if to in self.hosts else None
        if replica is not None and {frm, to} not in self.cut_links:
            asyncio.get_running_loop().call_later(LATENCY_S, replica.on_message, frm, data)
        return replica is not None

    def on_applied(self, entries: Sequence[AppliedEntry]) -> None:
        for each in entries:
            if each.member_change and (not self.changes or each.index > self.changes[-1].index):
                self.changes.append(each)
                self.changed.set()

    @property
    def voters(self) -> set[int]:
        """The voters after the latest committed change."""
        if not self.changes:
            return set(self.first_conf.voters)
        return {each.id for each in self.changes[-1].registry.members.values() if each.voter}

    @property
    def history(self) -> list[str]:
        """The committed changes, such as `promote m4`."""
        return [f"{each.member_change} {each.member}" for each in self.changes]

    async def leader(self) -> Host:
        """Wait for a leader."""
        async with asyncio.timeout(30):
            while True:
                for host in self.hosts.values():
                    if host.replica is not None and host.replica.is_ready_leader:
                        return host
                await pass_time(0.1)

    async def elect(self, number: int) -> None:
        """Make a voter the leader."""
        while (leader := await self.leader()).number != number:
            assert leader.replica is not None
            leader.replica.transfer_leadership(number)
            await pass_time(0.5)

    async def accepts_writes(self) -> bool:
        """Return whether a write succeeds, after the time that an election may take."""
        await pass_time(5.0)
        replica = next(each.replica for each in self.hosts.values() if each.replica is not None)
        try:
            await replica.propose(SetElection(by=Actor(), at=0.0, algorithm=self.election))
        except PROPOSAL_ERRORS:
            return False
        return True


def run_scenario(
    scenario: Callable[[ZonedCluster], Awaitable[None]],
    members: Iterable[Settings],
    election: ElectionAlgorithm = "paxos",
    *,
    voters: int = 3,
    wanted: int = 3,
) -> None:
    """Start a cluster whose leader is `m1`, and run `scenario` once the roles are recorded."""

    async def work() -> None:
        cluster = ZonedCluster(members, election, voters, wanted)
        asyncio.get_running_loop().set_exception_handler(lambda _, error: cluster.errors.append(str(error)))
        for host in cluster.hosts.values():
            host.start()
        try:
            await cluster.elect(1)
            await pass_time(2.0)
            await scenario(cluster)
        finally:
            for host in cluster.hosts.values():
                await host.crash()
        assert not cluster.errors

    seeds = count()
    with (
        mock.patch.object(replica_module, "StorageThread", HangingThread),
        mock.patch.object(
            replica_module, "random", SimpleNamespace(Random=lambda: random.Random(next(seeds)))
        ),
        mock.patch.object(replica_module, "monotonic", count(0.0, 0.001).__next__),
    ):
        run_virtually(work())
