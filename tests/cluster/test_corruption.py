"""Serving and recovery with a damaged log, disk or cluster."""

import asyncio
import errno
import os
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from cluster.test_member import BY, alone, backends, file, put
from harness.registries import new_registry
from lb.cluster.embedded.raft_replica import RaftReplica
from lb.cluster.log.last_known_good import LastGoodFile
from lb.cluster.log.registry_store import NoQuorum, RefusedError
from lb.cluster.member import ClusterMember
from lb.cluster.membership.member_identity import IdentityAndLogFiles, MemberIdentity, MemberStage
from lb.cluster.operations import recovery
from lb.cluster.operations.operations import ClusterOperations
from lb.errors import StartError
from lb.registry.values import ChangeStamp, Member
from lb.storage.data_dir import LAST_GOOD_FILE, lock_data_dir


async def test_damaged_log_keeps_serving_and_commits_nothing(tmp_path: Path) -> None:
    async with alone(tmp_path / "d") as member:
        await member.propose(file("10.0.0.1:80"))
        await member.propose(put("10.0.0.2:80"))
    log = tmp_path / "d" / "raft" / "wal-0000000001"
    data = bytearray(log.read_bytes())
    data[600] ^= 1
    log.write_bytes(data)
    os.utime(tmp_path / "d" / "last-good.json", (900, 900))  # The current time is 1,000.

    async with alone(tmp_path / "d") as member:
        status = ClusterOperations(member).status()
        assert status.state == status.role == "damaged"
        assert 100 <= status.age_s < 200  # Measured from the write, not from startup.
        assert "wal-0000000001, byte " in status.detail
        assert "remove raft/ from its data_dir" in status.detail
        assert backends(member) == {"10.0.0.1:80", "10.0.0.2:80"}
        with pytest.raises(NoQuorum, match="not participating"):
            await member.propose(put("10.0.0.3:80"))


async def test_failed_disk_is_not_read_again(tmp_path: Path) -> None:
    async with alone(tmp_path / "d") as member:
        await member.propose(file("10.0.0.1:80"))
    async with alone(tmp_path / "d", "the disk failed") as member:
        assert ClusterOperations(member).status().state == "damaged"
        assert backends(member) == {"10.0.0.1:80"}


@pytest.fixture
def own_disk(tmp_path: Path) -> Iterator[Path]:
    """A private file system."""
    command = ["mount", "-t", "tmpfs", "-o", "size=64m", "tmpfs", str(tmp_path)]
    subprocess.run(command, check=True)
    yield tmp_path
    subprocess.run(["umount", "--lazy", str(tmp_path)], check=True)


def to_be_read_only(disk: Path) -> None:
    """Make the disk read-only, as the kernel does after a failure."""
    subprocess.run(["mount", "-o", "remount,ro", str(disk)], check=True)


@pytest.mark.needs("root")
async def test_serving_instance_continues_on_a_read_only_disk(own_disk: Path) -> None:
    """Otherwise health checks and the admin API would be down until the disk is fixed."""
    directory = own_disk / "d"
    lock_data_dir(directory, wait=0).release()
    async with alone(directory) as member:
        await member.propose(file("10.0.0.1:80"))
    to_be_read_only(own_disk)
    with pytest.raises(StartError, match="Read-only"):
        lock_data_dir(directory, wait=0)
    with pytest.raises(StartError, match="Read-only"):
        async with alone(directory):
            pass
    with lock_data_dir(directory, wait=0, serving=True):
        async with alone(directory, serving=True) as member:
            status = ClusterOperations(member).status()
            assert (status.state, backends(member)) == ("damaged", {"10.0.0.1:80"})
            assert "Read-only" in status.detail


# Detected by a marker in the log, or by other members.
@pytest.mark.parametrize("message", ["", "the disk failed"])
async def test_data_synced_before_a_failed_sync_outlives_the_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, message: str
) -> None:
    """`last-good.json` is written some time after a change, and the process exited first."""
    addresses = [f"10.0.0.{number}:80" for number in range(1, 7)]
    with monkeypatch.context() as patch:
        patch.setattr(LastGoodFile, "schedule_write", lambda *_: None)
        async with alone(tmp_path / "d") as member:
            await member.propose(file(addresses[0]))
            for address in addresses[1:]:
                await member.propose(put(address))
    if not message:
        (tmp_path / "d" / "raft" / "sync-failed").write_text("a sync failed")
    async with alone(tmp_path / "d", message) as member:
        assert ClusterOperations(member).status().state == "damaged"
        assert backends(member) == set(addresses)
    shutil.rmtree(tmp_path / "d" / "raft")  # As the error message instructs.
    async with alone(tmp_path / "d") as member:
        assert backends(member) == set(addresses)
        await member.propose(put("10.0.0.9:80"))


async def test_wiped_member_bootstraps_from_the_last_good_registry(tmp_path: Path) -> None:
    async with alone(tmp_path / "d") as member:
        await member.propose(file("10.0.0.1:80"))
        before = member.registry
    for path in (tmp_path / "d" / "raft").iterdir():
        path.unlink()
    (tmp_path / "d" / "raft").rmdir()

    async with alone(tmp_path / "d", "the disk failed") as member:
        assert backends(member) == {"10.0.0.1:80"}
        assert member.registry.id != before.id
        assert member.registry.revision >= before.revision + 1_000_000
        await member.propose(put("10.0.0.2:80"))


async def test_torn_write_copy_does_not_count_as_a_log(tmp_path: Path) -> None:
    """An operator who removes the log files may leave the copy of a torn write behind."""
    async with alone(tmp_path) as member:
        await member.propose(file("10.0.0.1:80"))
    for name in os.listdir(tmp_path / "raft"):
        os.unlink(tmp_path / "raft" / name)
    (tmp_path / "raft" / "wal-0000000001.broken").write_bytes(b"torn")
    async with alone(tmp_path) as member:
        assert backends(member) == {"10.0.0.1:80"}
        await member.propose(put("10.0.0.2:80"))


async def test_surviving_member_becomes_a_single_member_cluster(tmp_path: Path) -> None:
    async with alone(tmp_path / "d") as member:
        await member.propose(file("10.0.0.1:80"))
        before = member.registry
        result = await ClusterOperations(member).recover((), BY)

        assert result["revision"] >= before.revision + 1_000_000
        assert result["cluster"] == member.registry.id != before.id
        assert backends(member) == {"10.0.0.1:80"}
        await member.wait_until(lambda: member.has_leader, 5)
        await member.propose(put("10.0.0.2:80"))
    async with alone(tmp_path / "d") as member:
        assert backends(member) == {"10.0.0.1:80", "10.0.0.2:80"}
        assert (tmp_path / "d" / "raft.lost-1").is_dir()


async def test_recovery_keeps_everything_that_was_served(tmp_path: Path) -> None:
    """After restarting alone, a member may not know that its newest entries are committed."""
    old, new = tmp_path / "old", tmp_path / "new"
    async with alone(old) as member:
        await member.propose(file("10.0.0.1:80"))
    shutil.copytree(old, new)
    async with alone(new) as member:
        await member.propose(put("10.0.0.2:80"))
    shutil.copy(new / LAST_GOOD_FILE, old)
    async with alone(old) as member:
        assert backends(member) == {"10.0.0.1:80", "10.0.0.2:80"}
        await ClusterOperations(member).recover((), BY)
        assert backends(member) == {"10.0.0.1:80", "10.0.0.2:80"}


async def test_rolled_back_log_is_detected_by_the_last_good_registry(tmp_path: Path) -> None:
    """A single member has no other source, so none of the saved state may be lost later."""
    old, new = tmp_path / "old", tmp_path / "new"
    async with alone(old) as member:
        await member.propose(file("10.0.0.1:80"))
        before = member.registry
    shutil.copytree(old, new)
    async with alone(new) as member:
        for weight in range(2, 9):
            await member.propose(put("10.0.0.2:80", weight))
        revision = member.registry.revision
    shutil.copy(new / LAST_GOOD_FILE, old)
    async with alone(old) as member:
        assert member.registry.id != before.id
        assert (await member.propose(put("10.0.0.3:80"))).revision > revision + 1_000_000
        assert backends(member) == {"10.0.0.1:80", "10.0.0.2:80", "10.0.0.3:80"}
        assert (old / "raft.older-1").is_dir()


async def test_member_with_a_rolled_back_log_does_not_vote(tmp_path: Path) -> None:
    async with alone(tmp_path / "d") as member:
        await member.propose(file("10.0.0.1:80"))
        assert member.identity is not None
        saved, identity = member.registry, member.identity
    other = Member(2, "b", "", voter=True, changed=ChangeStamp(BY, 0, 0.0))
    saved = replace(saved, revision=99, members={**saved.members, 2: other})
    LastGoodFile(tmp_path / "d").write(saved, ("log", 1_000, 1))
    for _ in range(2):  # The state survives a restart.
        async with alone(tmp_path / "d") as member:
            status = ClusterOperations(member).status()
            assert status.state == "halted"
            assert "is older than its last-good.json" in status.detail
            assert "remove raft/" in status.detail
            assert member.files.read() == identity
            assert member.registry == saved


async def test_rejoined_member_may_restart_before_catching_up(tmp_path: Path) -> None:
    """The saved registry belongs to its previous log and does not describe the new one."""
    stamp = ChangeStamp(BY, 0, 0.0)
    before = {n: Member(n, name, "", voter=True, changed=stamp) for n, name in ((1, "a"), (2, "b"))}
    saved = new_registry(revision=99, members=before)
    LastGoodFile(tmp_path).write(saved, ("log", 1_000, 5))
    IdentityAndLogFiles(tmp_path).create_empty_log(MemberIdentity(saved.id, 7, MemberStage.JOINING))
    async with alone(tmp_path) as member:
        assert member.halted is None
        assert member.replica is not None
        assert member.registry == saved


async def test_member_keeps_working_if_recovery_finds_a_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "no room")

    async with alone(tmp_path) as member:
        await member.propose(file("10.0.0.1:80"))
        with monkeypatch.context() as patch:
            patch.setattr(member.files, "move_log_aside", full)
            with pytest.raises(RefusedError, match="no room"):
                await ClusterOperations(member).recover((), BY)
        await member.wait_until(lambda: member.has_leader, 5)
        await member.propose(put("10.0.0.2:80"))


async def test_cancelled_caller_leaves_no_partial_recovery(tmp_path: Path) -> None:
    async with alone(tmp_path) as member:
        await member.propose(file("10.0.0.1:80"))
        before = member.registry.id
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await ClusterOperations(member).recover((), BY)
        await member.wait_until(lambda: member.has_leader and member.registry.id != before, 5)
        await member.propose(put("10.0.0.2:80"))


async def test_shutdown_waits_for_a_running_recovery(tmp_path: Path) -> None:
    """Otherwise a log would be opened without its lock, and its threads would block exit."""
    async with alone(tmp_path) as member:
        await member.propose(file("10.0.0.1:80"))
        recovery = asyncio.create_task(ClusterOperations(member).recover((), BY))
        while member.replica is not None:  # noqa: ASYNC110  # No event signals this.
            await asyncio.sleep(0)
    assert member.replica is None
    assert (await recovery)["cluster"] == member.registry.id


async def test_recovery_is_refused_if_the_other_voters_cannot_be_probed(tmp_path: Path) -> None:
    """An instance has no peer connections if its config lacks [cluster], or its certificates are unusable."""
    async with alone(tmp_path) as member:
        add_voter_b(member)
        with pytest.raises(RefusedError, match="cannot check whether the other voting members are lost"):
            await ClusterOperations(member).recover(("b",), BY)
        assert member.replica is not None


def add_voter_b(member: ClusterMember) -> None:
    assert isinstance(member.replica, RaftReplica)
    other = Member(2, "b", "", voter=True, changed=ChangeStamp(BY, 0, 0.0))
    machine = member.replica.machine
    machine.registry = replace(machine.registry, members={**machine.registry.members, 2: other})
    member.active.update(machine.registry)


async def test_repeated_recovery_requests_recover_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A caller that retries before getting a response must not break up the new cluster."""

    async def look_for(*_: object) -> None:
        await asyncio.wait_for(requested.wait(), 5)

    monkeypatch.setattr(recovery, "probe_member", look_for)
    async with alone(tmp_path) as member:
        await member.propose(file("10.0.0.1:80"))
        add_voter_b(member)
        requested = asyncio.Event()
        operations = ClusterOperations(member)
        with monkeypatch.context() as patch:
            patch.setattr(member, "peers", SimpleNamespace(set_members=lambda _: None, connected={}))
            both = [asyncio.ensure_future(operations.recover(("b",), BY)) for _ in range(2)]
            await asyncio.wait(both, timeout=0.0)
            requested.set()
            first, second = await asyncio.gather(*both, return_exceptions=True)
        assert isinstance(first, dict), first
        assert isinstance(second, RefusedError)
        assert member.registry.id == first["cluster"]
        assert sum(name.startswith("raft.lost") for name in os.listdir(tmp_path)) == 1
