"""On an unexpected fault, a replica halts completely and reports it instead of guessing."""

import asyncio
import errno
import threading
from dataclasses import replace
from pathlib import Path

import pytest

from cluster.test_raft_replica import FakeNetwork, ReplicaHost, backends, file, group_of, put
from harness.registries import new_registry
from harness.waiting import async_until
from lb.cluster.embedded.pending_requests import PendingProposals
from lb.cluster.embedded.raft_replica import RaftReplica
from lb.cluster.log.registry_store import NoQuorum, UnknownOutcome, WriteNotStored
from lb.cluster.log.state_machine import StateMachine, UnsupportedLogEntryError
from lb.raft.membership import ConfChange, MemberChange
from lb.raft.messages import (
    Entry,
    EntryKind,
    FailedCall,
    FailedCallOutcome,
    ProposalDropped,
    ProposalPosition,
    SnapMeta,
    Snapshot,
)
from lb.registry.commands import BackendFields, PatchBackend
from lb.registry.state import Registry
from lb.registry.values import Actor
from lb.storage.log_store import DiskFullError, LogStore, PreallocSizes


def test_unknown_membership_change_stops_applying() -> None:
    machine = StateMachine(new_registry("g"))
    data = ConfChange(MemberChange.ADD, 5, b"of a version to come").encode()

    with pytest.raises(UnsupportedLogEntryError, match="entry 9 is not supported by this version"):
        machine.apply(Entry(9, 2, EntryKind.CONF, data))

    assert machine.registry == new_registry("g")


async def test_unknown_membership_change_halts_the_member(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A later version would admit this change.
    monkeypatch.setattr("lb.cluster.embedded.raft_replica.check_member_context", lambda _: None)
    fake_network = FakeNetwork()
    replica_host = ReplicaHost(tmp_path / "a", fake_network, 7)
    replica = await replica_host.lead_alone()

    with pytest.raises(UnknownOutcome):
        await replica.change_membership(MemberChange.ADD, 8, b"of a version to come")

    assert not replica.running
    [why] = fake_network.halted
    assert "not supported" in why
    await replica_host.stop()


async def test_bug_in_apply_is_reported_and_halts_the_member(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    fake_network = FakeNetwork()
    replica_host = ReplicaHost(tmp_path / "a", fake_network, 7)
    replica = await replica_host.lead_alone()

    def broken(_: StateMachine, __: Entry) -> None:
        raise ZeroDivisionError("a bug")

    monkeypatch.setattr(StateMachine, "apply", broken)
    with pytest.raises(UnknownOutcome):
        await replica.propose(file("10.0.0.1:80"))

    assert not replica.running
    assert fake_network.halted
    assert "ZeroDivisionError: a bug" in caplog.text
    with pytest.raises(NoQuorum, match="has stopped"):
        await replica.propose(file("10.0.0.1:80"))
    await replica_host.stop()


@pytest.mark.pure_only("a compiled method cannot be replaced")
async def test_possibly_applied_write_is_never_reported_as_failed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first attempt is lost in transit, and there is no room for the second."""
    replica_host = ReplicaHost(tmp_path / "a", FakeNetwork(), 7)
    replica = await replica_host.lead_alone()
    tries: list[bytes] = []

    def propose(_: bytes, ctx: bytes) -> None:
        tries.append(ctx)
        if len(tries) > 1:
            raise ProposalDropped("too many calls are waiting for a response")
        replica.fail_call(FailedCall(ctx, FailedCallOutcome.UNKNOWN, "the leader is none any more"))

    monkeypatch.setattr(replica.node, "propose", propose)
    with pytest.raises(UnknownOutcome):
        await replica.propose(put("10.0.0.1:80"))
    assert len(tries) == 2
    await replica_host.stop()


async def test_failed_snapshot_is_reported_and_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    replica_host = ReplicaHost(tmp_path / "a", FakeNetwork(), 7)
    replica = await replica_host.lead_alone()
    seen: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: seen.append(context["exception"]))
    monkeypatch.setattr("lb.cluster.log.snapshots.SNAPSHOT_ENTRIES", 1)
    monkeypatch.setattr("lb.cluster.log.snapshots.DISK_FULL_RETRY_S", 0.0)
    with monkeypatch.context() as patch:

        def broken(_: Registry) -> bytes:
            raise ZeroDivisionError("a bug")

        patch.setattr("lb.cluster.log.snapshots.encode_state", broken)
        await replica.propose(file("10.0.0.1:80"))
        await async_until(lambda: bool(seen))
    with monkeypatch.context() as patch:

        def full(*_: object) -> None:
            raise DiskFullError("no room")

        patch.setattr(LogStore, "put_snapshot", full)
        await replica.propose(put("10.0.0.2:80"))
        await async_until(lambda: "not enough disk space for a snapshot" in caplog.text)

    await async_until(lambda: replica._snapshots.task is None)
    await replica.propose(put("10.0.0.3:80"))
    await async_until(lambda: replica._log.snapshot_meta().index >= 4)
    await replica_host.stop()


async def test_large_writes_leave_a_small_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Even a few large writes trigger a snapshot that replaces them in memory and on disk."""
    monkeypatch.setattr("lb.cluster.log.snapshots.SNAPSHOT_BYTES", 100 << 10)
    monkeypatch.setattr("lb.cluster.log.snapshots.TRAILING_BYTES", 50 << 10)
    monkeypatch.setattr(
        "lb.cluster.membership.member_identity.SIZES", PreallocSizes(segment=64 << 10, reserve=64 << 10)
    )
    replica_host = ReplicaHost(tmp_path / "a", FakeNetwork(), 7)
    replica_host.found()
    replica = replica_host.start()
    await replica.propose(file("10.0.0.1:80"))
    for number in range(100):
        labels: dict[str, str | None] = {str(n): f"{number:0250}" for n in range(32)}
        await replica.propose(
            PatchBackend(
                upstream="app", by=Actor(), at=1.0, key="10.0.0.1:80", fields=BackendFields(labels=labels)
            )
        )
    await async_until(lambda: replica._log.last - replica._log.first < 20)
    raft = tmp_path / "a" / "raft"
    await async_until(lambda: len(list(raft.glob("wal-*"))) <= 6)
    await replica_host.stop()


def fill_disk(replica: RaftReplica, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the replica's disk full. The storage thread clears `full` unless allocation also fails."""

    def no_space() -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    storage = replica._disk._storage
    monkeypatch.setattr(storage, "_allocate_reserve", no_space)
    monkeypatch.setattr(storage, "_reserve", False)
    monkeypatch.setattr(storage, "full", True)


async def test_full_disk_triggers_compaction_up_to_the_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica_host = ReplicaHost(tmp_path / "a", FakeNetwork(), 7)
    replica_host.found()
    replica = replica_host.start()
    await replica.propose(file("10.0.0.1:80"))
    for number in range(10):
        await replica.propose(put("10.0.0.1:80", number + 1))
    fill_disk(replica, monkeypatch)
    # An idle member stops its clock. A real disk fills during a write, when the clock is running.
    replica._run_on_core(lambda: None)
    await async_until(lambda: replica._log.first > replica.node.applied_index)
    await replica_host.stop()


async def test_leader_with_a_full_disk_rejects_forwarded_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with group_of(tmp_path, 2) as boxes:
        await boxes[0].replica.propose(file("10.0.0.1:80"))
        leader, other = boxes[0].replica, boxes[1].replica
        fill_disk(leader, monkeypatch)
        monkeypatch.setattr("lb.cluster.embedded.raft_replica.REQUEST_TIMEOUT_S", 0.5)
        with pytest.raises(WriteNotStored):
            await leader.propose(put("10.0.0.2:80"))
        with pytest.raises(UnknownOutcome):
            await other.propose(put("10.0.0.3:80"))
        assert leader.is_leader
        await other.read_barrier()
        assert backends(leader) == backends(other) == {"10.0.0.1:80"}
        monkeypatch.undo()
        await leader.propose(put("10.0.0.2:80"))


async def test_later_of_two_snapshots_wins(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each is unpacked in a thread, and the first may take longer."""
    replica_host = ReplicaHost(tmp_path / "a", FakeNetwork(), 7)
    replica = await replica_host.lead_alone()
    node, later = replica.node, threading.Event()
    meta = SnapMeta(node.applied_index, node.term, node.conf)

    def unpack(data: bytes) -> Registry:
        later.wait(0.2) if data == b"1" else later.set()
        return replace(replica.registry, revision=int(data))

    monkeypatch.setattr("lb.cluster.embedded.raft_replica.decode_state", unpack)
    for data in (b"1", b"2"):
        replica.restore(Snapshot(meta, data))
    await async_until(lambda: len(replica_host.restored) == 2)
    assert replica.registry.revision == 2
    await replica_host.stop()


async def test_no_snapshot_is_installed_after_shutdown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica_host = ReplicaHost(tmp_path / "a", FakeNetwork(), 7)
    replica = await replica_host.lead_alone()
    node, ended, before = replica.node, threading.Event(), asyncio.all_tasks()
    meta = SnapMeta(node.applied_index, node.term, node.conf)

    def unpack(_: bytes) -> Registry:
        assert ended.wait(60)
        return replica.registry

    monkeypatch.setattr("lb.cluster.embedded.raft_replica.decode_state", unpack)
    for data in (b"1", b"2"):
        replica.restore(Snapshot(meta, data))
    await asyncio.sleep(0)
    await replica_host.stop()
    ended.set()
    await async_until(lambda: asyncio.all_tasks() <= before)

    assert not replica_host.restored


async def test_abandoned_waiters_are_freed() -> None:
    waiting = PendingProposals()
    for number in range(10):
        ctx = waiting.new_request_id()
        future = waiting.add_proposal(ctx)
        waiting.record_position(ProposalPosition(ctx, 100 + number // 2, 3), 0)
        assert len(waiting)
        future.cancel()  # The wait timed out before the log reached that index.
        waiting.discard(ctx)
    assert len(waiting) == 0
