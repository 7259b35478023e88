"""Replicas with real consensus cores, disks and threads, and an in-process network."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from harness.registries import new_registry
from harness.waiting import async_until
from lb.cluster.embedded.raft_replica import RaftReplica
from lb.cluster.log.registry_store import NoQuorum
from lb.cluster.log.replica import ReplicaCallbacks
from lb.cluster.log.state_machine import AppliedEntry
from lb.cluster.membership.member_identity import IdentityAndLogFiles, MemberIdentity, MemberStage
from lb.raft.membership import MemberChange
from lb.raft.messages import NO_MEMBER, SoftState
from lb.registry.commands import ApplyFile, BackendFields, Command, PutBackend
from lb.registry.members import encode_member_context
from lb.registry.state import Registry, state_hash
from lb.registry.values import Actor, ChangeStamp, FileBackend, Member

GROUP = "0123456789abcdef" * 2
SECONDS_MAX = 30.0


class FakeNetwork:
    """Delivers messages between replicas on one loop. A partitioned member receives nothing."""

    def __init__(self) -> None:
        self.replicas: dict[int, RaftReplica] = {}
        self.cut: set[int] = set()
        self.halted: list[str] = []

    def reaches(self, frm: int, to: int) -> bool:
        return to in self.replicas and not {frm, to} & self.cut

    def send(self, frm: int, to: int, data: bytes) -> bool:
        if not self.reaches(frm, to):
            return False
        asyncio.get_running_loop().call_soon(self.replicas[to].on_message, frm, data)
        return True


class ReplicaHost:
    """One member's directory, and its replica while it runs."""

    def __init__(self, workdir: Path, fake_network: FakeNetwork, member: int) -> None:
        workdir.mkdir(parents=True, exist_ok=True)
        self.files = IdentityAndLogFiles(workdir)
        self.member = member
        self.applied: list[AppliedEntry] = []
        self.restored: list[Registry] = []
        self.leaders: list[SoftState] = []
        self._wires = fake_network
        self.replica: RaftReplica

    def found(self) -> None:
        changed = ChangeStamp(Actor(), 0, 0.0)
        own = Member(self.member, str(self.member), "", voter=True, changed=changed)
        registry = new_registry(GROUP, members={self.member: own}, election="paxos")
        self.files.create_bootstrap_log(GROUP, registry, self.member)

    def join(self) -> None:
        self.files.create_empty_log(MemberIdentity(GROUP, self.member, MemberStage.JOINING))

    def start(self) -> RaftReplica:
        def take(entries: Sequence[AppliedEntry]) -> None:
            self.applied += entries

        outside = ReplicaCallbacks(
            send=lambda to, data: self._wires.send(self.member, to, data),
            is_connected=lambda to: self._wires.reaches(self.member, to),
            on_applied=take,
            on_restored=self.restored.append,
            on_role_change=self.leaders.append,
            on_halted=lambda why, hint: self._wires.halted.append(why),
        )
        identity = MemberIdentity(GROUP, self.member, MemberStage.MEMBER)
        self.replica = RaftReplica(*self.files.open_log(identity), outside)
        self._wires.replicas[self.member] = self.replica
        self.replica.start()
        return self.replica

    async def lead_alone(self) -> RaftReplica:
        """Bootstrap a single-member cluster, and wait until it has a leader."""
        self.found()
        replica = self.start()
        await async_until(lambda: replica.is_ready_leader)
        return replica

    async def stop(self) -> None:
        self._wires.replicas.pop(self.member, None)
        await self.replica.close()


def caught_up(leader: RaftReplica, member: int) -> bool:
    return leader.status().peers[member].caught_up


def put(key: str, weight: int = 1) -> Command:
    return PutBackend(
        upstream="app", by=Actor(), at=1.0, key=key, fields=BackendFields(weight=weight),
        idempotency_key=f"{key} {weight}",
    )  # fmt: skip


def file(*addresses: str) -> Command:
    reported = tuple(FileBackend(address) for address in addresses)
    return ApplyFile(upstream="app", by=Actor(), at=1.0, declared=reported)


def backends(replica: RaftReplica) -> set[str]:
    entry = replica.registry.upstreams.get("app")
    return set(entry.backends) if entry else set()


@asynccontextmanager
async def group_of(tmp_path: Path, count: int) -> AsyncIterator[list[ReplicaHost]]:
    """A cluster of voters, bootstrapped by the first and joined by the others."""
    fake_network = FakeNetwork()
    boxes = [ReplicaHost(tmp_path / str(n), fake_network, n) for n in range(1, count + 1)]
    first = await boxes[0].lead_alone()
    try:
        for replica_host in boxes[1:]:
            context = encode_member_context(str(replica_host.member), "", Actor(), 1.0)
            replica_host.join()
            replica_host.start()
            await first.change_membership(MemberChange.ADD, replica_host.member, context)
            await async_until(partial(caught_up, first, replica_host.member))
            await first.change_membership(MemberChange.PROMOTE, replica_host.member, context)
        yield boxes
    finally:
        for replica_host in boxes:
            if replica_host.member in fake_network.replicas:
                await replica_host.stop()


async def test_single_member_leads_immediately_and_persists_its_writes(tmp_path: Path) -> None:
    replica_host = ReplicaHost(tmp_path / "a", FakeNetwork(), 7)
    replica_host.found()
    replica = replica_host.start()
    reply = await replica.propose(file("10.0.0.1:80"))
    assert reply.revision == 1
    await replica.propose(put("10.0.0.2:80"))
    before = state_hash(replica.registry)
    await replica_host.stop()

    again = replica_host.start()
    await async_until(lambda: again.is_ready_leader)

    assert backends(again) == {"10.0.0.1:80", "10.0.0.2:80"}
    assert state_hash(again.registry) == before
    changed = [each.replayed for each in replica_host.applied if each.changed]
    assert changed[:2] == [False, False]  # When first written.
    assert changed[2]  # When the log is replayed.
    await replica_host.stop()


async def test_a_write_on_any_member_is_applied_on_all(tmp_path: Path) -> None:
    async with group_of(tmp_path, 3) as boxes:
        await boxes[0].replica.propose(file("10.0.0.1:80"))
        for number, replica_host in enumerate(boxes):
            reply = await replica_host.replica.propose(put(f"10.0.1.{number}:80"))
            assert reply.revision == replica_host.replica.registry.revision
        await async_until(lambda: all(len(backends(replica_host.replica)) == 4 for replica_host in boxes))
        assert len({state_hash(replica_host.replica.registry) for replica_host in boxes}) == 1
        names = [member.name for member in boxes[2].replica.registry.members.values()]
        assert names == ["1", "2", "3"]


async def test_writes_continue_after_the_leader_is_lost(tmp_path: Path) -> None:
    async with group_of(tmp_path, 3) as boxes:
        await boxes[0].replica.propose(file("10.0.0.1:80"))
        await boxes[0].stop()

        await boxes[1].replica.propose(put("10.0.0.2:80"))

        await async_until(lambda: backends(boxes[2].replica) == {"10.0.0.1:80", "10.0.0.2:80"})


async def test_write_without_a_quorum_is_rejected_and_never_applied(tmp_path: Path) -> None:
    async with group_of(tmp_path, 3) as boxes:
        await boxes[0].replica.propose(file("10.0.0.1:80"))
        await boxes[0].stop()
        await boxes[1].stop()
        started = asyncio.get_running_loop().time()

        write, read = await asyncio.gather(
            boxes[2].replica.propose(put("10.0.0.2:80")),
            boxes[2].replica.read_barrier(),
            return_exceptions=True,
        )

        assert isinstance(write, NoQuorum)
        assert isinstance(read, NoQuorum)
        assert asyncio.get_running_loop().time() - started < SECONDS_MAX
        assert backends(boxes[2].replica) == {"10.0.0.1:80"}


async def test_confirmed_read_sees_every_earlier_write(tmp_path: Path) -> None:
    async with group_of(tmp_path, 3) as boxes:
        await boxes[0].replica.propose(file("10.0.0.1:80"))
        for number in range(20):
            await boxes[number % 3].replica.propose(put(f"10.0.1.{number}:80"))
            reader = boxes[(number + 1) % 3].replica
            await reader.read_barrier()
            assert f"10.0.1.{number}:80" in backends(reader)


async def test_repeated_idempotency_key_is_applied_once(tmp_path: Path) -> None:
    async with group_of(tmp_path, 3) as boxes:
        await boxes[0].replica.propose(file("10.0.0.1:80"))
        first = await boxes[1].replica.propose(put("10.0.0.2:80"))

        again = await boxes[2].replica.propose(replace(put("10.0.0.2:80"), at=9.0))

        assert again.repeated
        assert again.revision == first.revision


async def test_leadership_is_transferred_cleanly(tmp_path: Path) -> None:
    async with group_of(tmp_path, 3) as boxes:
        boxes[0].replica.transfer_leadership(2)
        await async_until(lambda: boxes[1].replica.is_ready_leader)
        await boxes[0].replica.propose(file("10.0.0.1:80"))
        assert not boxes[0].replica.is_leader


async def test_write_waits_during_a_leadership_transfer(tmp_path: Path) -> None:
    """The target is unreachable, so the transfer lasts until its timeout."""
    async with group_of(tmp_path, 3) as boxes:
        await boxes[0].replica.propose(file("10.0.0.1:80"))
        boxes[0]._wires.cut.add(2)
        boxes[0].replica.transfer_leadership(2)
        assert boxes[0].replica.status().transferee == 2

        await boxes[0].replica.propose(put("10.0.0.2:80"))

        assert boxes[0].replica.status().transferee == NO_MEMBER
        await async_until(lambda: backends(boxes[2].replica) == {"10.0.0.1:80", "10.0.0.2:80"})


async def test_late_joiner_gets_a_snapshot_with_all_members(tmp_path: Path) -> None:
    async with group_of(tmp_path, 2) as boxes:
        await boxes[0].replica.propose(file("10.0.0.1:80"))
        late = ReplicaHost(tmp_path / "9", boxes[0]._wires, 9)
        late.join()
        late.start()
        await boxes[0].replica.change_membership(
            MemberChange.ADD, 9, encode_member_context("9", "", Actor(), 1.0)
        )
        await async_until(lambda: backends(late.replica) == {"10.0.0.1:80"})
        assert late.restored
        assert late.replica.node.config.election == "paxos", "the rule comes with the registry"
        assert set(late.replica.registry.members) == {1, 2, 9}
        await late.stop()


async def test_concurrent_writes_share_disk_syncs(tmp_path: Path) -> None:
    async with group_of(tmp_path, 3) as boxes:
        await boxes[0].replica.propose(file("10.0.0.1:80"))
        replies = await asyncio.gather(
            *(boxes[n % 3].replica.propose(put(f"10.1.{n // 250}.{n % 250}:80"))
              for n in range(300))
        )  # fmt: skip
        revisions = sorted(reply.revision for reply in replies)
        assert revisions == list(range(revisions[0], revisions[0] + 300))
