"""
Fault simulation of the production driver: `RaftReplica`, `PendingProposals` and `LeaderTasks`.

The rest of the simulator uses its own driver for the core. This module uses the production code,
including log and snapshots, and simulates only the clock, network and disk. Members are partitioned
(also one-way), crash and restart. Messages may be delayed past a restart.

The invariants, by the names under which they catch mutants:

- `reads are fresh`: after `read_barrier`, the registry includes every write acknowledged before the
  call.
- `replies are truthful`: an acknowledged write exists at its revision, and a refused write is never
  applied.
- `once`: a command takes effect once, with or without an idempotency key.
- `leases last`: a backend that was renewed within its TTL does not expire.
- `one registry`: at the end, all members have the same registry.
"""

import asyncio
import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import count
from types import SimpleNamespace
from typing import Any
from unittest import mock

from lb.cluster.embedded import raft_replica as replica_module
from lb.cluster.embedded.raft_replica import RaftReplica
from lb.cluster.log.registry_store import NoQuorum, RefusedError, UnknownOutcome, WriteNotStored
from lb.cluster.log.replica import ReplicaCallbacks
from lb.cluster.log.state_machine import AppliedEntry, encode_state
from lb.cluster.membership.leader_tasks import LeaderTasks
from lb.cluster.membership.voter_changes import MemberReport
from lb.raft.messages import ConfState, HardState, PersistRequest, SnapMeta, Snapshot
from lb.registry.commands import BackendFields, ExpireLeases, PutBackend, RenewLease
from lb.registry.state import state_hash
from lb.registry.values import FEATURE_LEVEL, Actor
from lb.storage.log_store import LogStore, PreallocSizes
from lb.storage.storage_thread import StorageThread
from lb.storage.wal import LogIdentity
from raft.fake_disk import FakeDisk
from simulator.machine import UPSTREAM, founded
from simulator.plan import RULES
from simulator.shadow import ViolationError
from simulator.virtual_loop import pass_time, run_virtually

MEMBERS = (1, 2, 3)
CONF = ConfState(frozenset(MEMBERS))
SIZES = PreallocSizes(segment=64 << 10, reserve=128 << 10)
SECONDS = 15.0  # Duration of fault injection.
CALM_SECONDS = 60.0
TTL = 5.0
FOR_EVER = 86_400.0
PATH = "/raft"


class SimulatedThread(StorageThread):
    """A storage thread replacement that runs each job in the event loop after a delay."""

    latency: Callable[[], float]

    def start(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.dead = False

    @property
    def is_hung(self) -> bool:
        return False  # The base class reads the real clock, so a slow run would differ from a fast one.

    def _enqueue(self, work: PersistRequest | Callable[[], None]) -> None:
        super()._enqueue(work)
        self._loop.call_later(self.latency(), self._turn)

    def _enqueue_snapshot(self, work: Callable[[], None]) -> None:
        super()._enqueue_snapshot(work)
        self._loop.call_later(2 * self.latency(), self._copy_one)

    def _turn(self) -> None:
        if self.queued and not self.dead:
            self._execute(self._next_batch())

    def _copy_one(self) -> None:
        if not self.dead:
            work = self._snapshots.get()
            assert work is not None
            work()


class ReplicaHost:
    """One member, across its restarts."""

    def __init__(self, group: Group, number: int) -> None:
        self.number = number
        self.replica: RaftReplica | None = None
        self.tasks: LeaderTasks | None = None
        self._group = group
        self._files = FakeDisk(random.Random(f"{group.seed}/disk {number}"))
        meta = SnapMeta(1, 1, CONF)
        identity = LogIdentity(bytes(16), number)
        storage = LogStore.create(self._files, PATH, identity, CONF, SIZES)
        registry = replace(founded(CONF, 1), election=RULES[group.seed % 2])
        storage.put_snapshot(Snapshot(meta, encode_state(registry)))
        storage.write([PersistRequest(1, HardState(1, 0, 1), (), meta, True, ())])
        storage.close()

    def start(self) -> None:
        group = self._group
        outside = ReplicaCallbacks(
            send=lambda to, data: group.send(self.number, to, data),
            is_connected=lambda to: group.reaches(self.number, to),
            on_applied=self._applied,
            on_restored=lambda _: self._follow(),
            on_role_change=lambda _: None,
            on_halted=lambda why, _: group.broken.append(f"{self.number}: {why}"),
        )
        self.replica = RaftReplica(*LogStore.open(self._files, PATH, SIZES), outside)
        wishes = {f"m{n}": MemberReport(True, FEATURE_LEVEL) for n in MEMBERS}
        now = asyncio.get_running_loop().time
        own = f"m{self.number}"
        self.tasks = LeaderTasks(
            self.replica,
            3,
            own,
            lambda: wishes,
            _no_changes,
            now,
            lambda: wishes[own],
            ask_for_links=_unknown_links,
            roll_back_unconfirmed=lambda _: None,
        )
        self.replica.start()

    async def crash(self) -> None:
        """Lose all state that is not on disk. Waiting callers get an accurate outcome."""
        replica, tasks, self.replica, self.tasks = self.replica, self.tasks, None, None
        assert replica is not None
        assert tasks is not None
        disk = replica._disk
        assert isinstance(disk, SimulatedThread)
        disk.dead = True
        self._files.power_cut()
        replica._stop()
        await tasks.close()

    def _applied(self, entries: Sequence[AppliedEntry]) -> None:
        self._group.applied(entries)
        self._follow(entries)

    def _follow(self, entries: Sequence[AppliedEntry] = ()) -> None:
        if self.tasks is not None:
            self.tasks.on_registry_change(entries)


async def _unknown_links(*_: object) -> None:
    """Report nothing: all roles are explicit, so no vote moves by plan."""


async def _no_changes() -> None:
    """Do nothing: all members support all commands."""


class Group:
    """Three members, their clients, and the responses that the clients received."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.broken: list[str] = []
        self.rng = random.Random(f"{seed}/faults")
        self.wires = random.Random(f"{seed}/wires")
        self.cut: set[tuple[int, int]] = set()
        self.calm = False
        self.newest = 0  # The highest acknowledged revision.
        self.answered: dict[str, int] = {}  # Revision by idempotency key.
        self.denied: set[str] = set()
        self.granted = [0, 0]  # Leases without a key: acknowledged, and possibly granted.
        self.promised: dict[str, float] = {}
        self.seen: dict[str, int] = {}
        self.boxes = {number: ReplicaHost(self, number) for number in MEMBERS}
        self._expired_to = 0

    # --- Network ------------------------------------------------------------------------------

    def reaches(self, frm: int, to: int) -> bool:
        return self.boxes[to].replica is not None and (frm, to) not in self.cut

    def send(self, frm: int, to: int, data: bytes) -> bool:
        if not self.reaches(frm, to):
            return False
        chance = self.wires.random()
        if chance < 0.01 and not self.calm:
            return True  # Lost in transit.
        late = self.wires.random() * (2.0 if chance < 0.03 and not self.calm else 0.004)
        asyncio.get_running_loop().call_later(late, self._arrive, frm, to, data)
        return True

    def _arrive(self, frm: int, to: int, data: bytes) -> None:
        replica = self.boxes[to].replica
        if replica is not None and (frm, to) not in self.cut:
            replica.on_message(frm, data)

    # --- Scenario -----------------------------------------------------------------------------

    async def live(self) -> None:
        """Run the scenario, then check the final state."""
        for replica_host in self.boxes.values():
            replica_host.start()
        clients = [
            *(self._write(number, keyed=True) for number in range(3)),
            *(self._write(number, keyed=False) for number in range(2)),
            *(self._read(number) for number in range(4)),
            *(self._renew(number) for number in range(2)),
        ]
        async with asyncio.TaskGroup() as tasks:
            for client in clients:
                tasks.create_task(client)
            tasks.create_task(self._strike())
        await self._settle()
        for replica_host in self.boxes.values():
            assert replica_host.tasks is not None
            assert replica_host.replica is not None
            await replica_host.tasks.close()
            replica_host.replica._stop()

    async def _strike(self) -> None:
        """Partition, crash and restore one member at a time, so that the cluster makes progress."""
        loop = asyncio.get_running_loop()
        while loop.time() < SECONDS:
            await pass_time(self.rng.uniform(0.2, 2.0))
            number = self.rng.choice([self._leader() or 1, *MEMBERS])
            others = [other for other in MEMBERS if other != number]
            if self.rng.random() < 0.4:
                await self.boxes[number].crash()
                await pass_time(self.rng.choice([0.01, 0.1, 1.5]))
                self.boxes[number].start()
                self._count("crashes")
                continue
            out, back = self.rng.choice([(True, True), (True, False), (False, True)])
            self.cut = {(number, other) for other in others if out}
            self.cut |= {(other, number) for other in others if back}
            await pass_time(self.rng.uniform(0.1, 4.0))
            self.cut = set()
            self._count("cuts")
        self.calm = True

    def _leader(self) -> int | None:
        leads = (
            n
            for n, replica_host in self.boxes.items()
            if replica_host.replica and replica_host.replica.is_leader
        )
        return next(leads, None)

    async def _settle(self) -> None:
        """Wait for all members to converge, then verify the responses that clients received."""
        async with asyncio.timeout(CALM_SECONDS):
            while not self._is_settled():
                await pass_time(0.1)
            await pass_time(2.0)  # Wait for in-flight operations.
        registries = [replica.registry for replica in self._replicas()]
        if len({state_hash(each) for each in registries}) != 1:
            raise ViolationError("one registry", "they differ")
        if self.broken:
            raise ViolationError("nobody stops", "; ".join(self.broken))
        results = {key.partition("/")[2]: each for key, each in registries[0].idempotency_results.items()}
        for key, revision in self.answered.items():
            if key not in results or results[key].revision != revision:
                raise ViolationError("replies are truthful", f"{key} was done at {revision}")
        if wrong := self.denied & set(results):
            raise ViolationError("replies are truthful", f"reported as not applied: {wrong}")
        sure, perhaps = self.granted
        if not sure <= registries[0].lease_generation <= sure + perhaps:
            raise ViolationError("once", f"{registries[0].lease_generation} leases of {self.granted}")

    def _replicas(self) -> list[RaftReplica]:
        return [
            replica_host.replica for replica_host in self.boxes.values() if replica_host.replica is not None
        ]

    def _is_settled(self) -> bool:
        replicas = self._replicas()
        revisions = {replica.registry.revision for replica in replicas}
        return len(revisions) == 1 and any(replica.is_ready_leader for replica in replicas)

    def applied(self, entries: Sequence[AppliedEntry]) -> None:
        """Check that an expiry is legitimate when the first member applies it."""
        now = asyncio.get_running_loop().time()
        for each in entries:
            if each.index <= self._expired_to or not isinstance(each.command, ExpireLeases):
                continue
            self._expired_to = each.index
            assert each.reply is not None
            for change in each.reply.changes:
                self._count("expired")
                if self.promised.get(change.key, 0.0) > now:
                    raise ViolationError("leases last", change.key)

    def _count(self, what: str) -> None:
        self.seen[what] = self.seen.get(what, 0) + 1

    # --- Clients ------------------------------------------------------------------------------

    def _any(self, rng: random.Random) -> ReplicaHost:
        return rng.choice(
            [replica_host for replica_host in self.boxes.values() if replica_host.replica is not None]
        )

    async def _write(self, number: int, *, keyed: bool) -> None:
        rng = random.Random(f"{self.seed}/writer {number} {keyed}")
        count = 0
        while not self.calm:
            count += 1
            key = f"{number}.{count}" if keyed else None
            ttl = None if keyed else FOR_EVER
            replica = self._any(rng).replica
            assert replica is not None
            command = PutBackend(
                upstream=UPSTREAM, by=Actor(), at=0.0, key=f"10.0.{int(keyed)}.{number + 1}:80",
                fields=BackendFields(weight=1 + count % 7, ttl=ttl), idempotency_key=key,
            )  # fmt: skip
            try:
                reply = await replica.propose(command)
            except UnknownOutcome:
                self._count("unknown")
                self.granted[1] += not keyed
            except NoQuorum, WriteNotStored:
                self._count("refused")
                self.denied |= {key} if key else set()
            else:
                self._count("written")
                self.newest = max(self.newest, reply.revision)
                self.granted[0] += not keyed
                if key:
                    self.answered[key] = reply.revision
            await pass_time(rng.uniform(0.0, 0.1))

    async def _read(self, number: int) -> None:
        rng = random.Random(f"{self.seed}/reader {number}")
        while not self.calm:
            replica, floor = self._any(rng).replica, self.newest
            assert replica is not None
            try:
                await replica.read_barrier()
            except NoQuorum:
                self._count("no read")
            else:
                self._count("read")
                if replica.registry.revision < floor:
                    raise ViolationError("reads are fresh", f"{replica.registry.revision}, {floor}")
            await pass_time(rng.uniform(0.0, 0.05))

    async def _renew(self, number: int) -> None:
        """Simulate a backend that renews three times per TTL and occasionally dies."""
        rng, key = random.Random(f"{self.seed}/tenant {number}"), f"10.0.2.{number + 1}:80"
        now = asyncio.get_running_loop().time
        common: dict[str, Any] = {"upstream": UPSTREAM, "by": Actor(), "at": 0.0, "key": key}
        while not self.calm:
            called, leader = now(), self._leader()
            replica_host = self.boxes[leader] if leader else self._any(rng)
            replica, tasks = replica_host.replica, replica_host.tasks
            assert replica is not None
            assert tasks is not None
            self.granted[1] += 2  # Both this call and its renewal may register.
            try:
                if not await tasks.renew_lease(UPSTREAM, key):
                    reply = await replica.propose(RenewLease(**common))
                    if reply.refusal is not None:
                        await replica.propose(PutBackend(**common, fields=BackendFields(ttl=TTL)))
            except NoQuorum, WriteNotStored, UnknownOutcome, RefusedError:
                await pass_time(0.1)
                continue
            self._count("renewed")
            self.promised[key] = called + TTL
            await pass_time(rng.choice([TTL / 3, TTL / 3, 2 * TTL]))


def run_drivers(seed: int) -> dict[str, int]:
    """Run one cluster and return its statistics. Raise ViolationError if a check fails."""
    rng = random.Random(f"{seed}/latency")

    def latency() -> float:
        return rng.uniform(0.0005, 0.002) if rng.random() < 0.99 else rng.uniform(0.1, 0.6)

    seeds = iter(range(1 << 30))
    chance = SimpleNamespace(Random=lambda: random.Random(f"{seed}/core {next(seeds)}"))
    thread = type("Thread", (SimulatedThread,), {"latency": staticmethod(latency)})
    with (
        mock.patch.object(replica_module, "StorageThread", thread),
        mock.patch.object(replica_module, "random", chance),
        mock.patch.object(replica_module, "monotonic", count(0.0, 0.001).__next__),
    ):
        group = Group(seed)
        try:
            run_virtually(group.live())
        except* ViolationError as violations:
            raise violations.exceptions[0] from None
    return group.seen
