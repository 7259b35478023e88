"""An instance's cluster membership over its data_dir: alone, after damage and after disasters."""

import asyncio
import random
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Literal, cast

import pytest

from cluster.fake_stores import MemoryJournal, Store
from cluster.transport.test_security import Files
from harness.next_version import NEXT, next_version
from harness.peer_reports import status_report
from harness.registries import new_registry
from harness.tested_build import IMPORT_PATH
from harness.waiting import async_until
from lb.admin.framework.middleware import error_to_api_problem
from lb.cluster.embedded.raft_replica import RaftReplica
from lb.cluster.log.last_known_good import LastGoodFile
from lb.cluster.log.registry_store import DISK_NEARLY_FULL, NoQuorum, RefusedError, WriteNotStored
from lb.cluster.log.replica import Replica
from lb.cluster.member import SELF_ELECTION_TIMEOUT_S, ClusterMember
from lb.cluster.membership import leader_logging, store_bootstrap
from lb.cluster.membership.calls import (
    GetStatus,
    IdentityReport,
    RegistryVersion,
    RenewBackendLease,
    StatusReport,
)
from lb.cluster.membership.divergence import DivergenceCheck
from lb.cluster.membership.member_identity import IdentityAndLogFiles, MemberIdentity, MemberStage
from lb.cluster.membership.store_bootstrap import StoreBootstrap
from lb.cluster.operations.migration import migrate_registry
from lb.cluster.operations.operations import ClusterOperations
from lb.cluster.transport.rpc import Replies
from lb.config.sections.schema import Cluster as ClusterConfig
from lb.errors import AccordError, OperatorError
from lb.registry.commands import ApplyFile, BackendFields, PutBackend, Restore
from lb.registry.locks import AcquireLock
from lb.registry.migration import MigrateRegistry
from lb.registry.state import Registry
from lb.registry.values import FEATURE_LEVEL, Actor, ChangeStamp, FileBackend, Member
from lb.support.tasks import RestartingTasks

BY = Actor(member="a", source="api")


@asynccontextmanager
async def alone(
    directory: Path, failed_disk: str = "", *, serving: bool = False
) -> AsyncIterator[ClusterMember]:
    directory.mkdir(exist_ok=True)  # noqa: ASYNC240  # Blocking is harmless in a test.
    member = ClusterMember(directory, "a", lambda: None, lambda: 1_000.0)
    try:
        await member.open(failed_disk, serving=serving)
        yield member
    finally:
        await member.close()


async def test_failing_subscriber_does_not_block_registry_updates(tmp_path: Path) -> None:
    def fails(_: object) -> None:
        raise ValueError("a bug")

    seen = list[Registry]()
    async with alone(tmp_path / "a") as member:
        mistakes = list[object]()
        asyncio.get_running_loop().set_exception_handler(lambda _, about: mistakes.append(about))
        member.subscribe_applied(fails)
        member.subscribe(seen.append)
        await member.propose(file("10.0.0.1:80"))
        async with asyncio.timeout(10):
            await async_until(lambda: bool(seen))
        assert seen[-1].upstreams.keys() == {"app"}
        assert mistakes


def file(*addresses: str) -> ApplyFile:
    detail = tuple(FileBackend(address) for address in addresses)
    return ApplyFile(upstream="app", by=BY, at=1.0, declared=detail)


def put(address: str, weight: int = 2) -> PutBackend:
    return PutBackend(upstream="app", by=BY, at=1.0, key=address, fields=BackendFields(weight=weight))


def backends(member: ClusterMember) -> set[str]:
    return set(member.registry.upstreams["app"].backends)


async def test_writes_take_effect_if_the_replayed_log_ends_below_the_last_good_revision(
    tmp_path: Path,
) -> None:
    async with alone(tmp_path) as member:
        await member.propose(file("10.0.0.1:80"))
    # An earlier version applied a restore that this one refuses.
    LastGoodFile(tmp_path).write(replace(member.registry, revision=1_000_002), member.active.position)

    async with alone(tmp_path) as member:
        await member.propose(put("10.0.0.2:80"))

        assert backends(member) == {"10.0.0.1:80", "10.0.0.2:80"}


async def test_member_reports_progress_while_it_applies_a_backlog(tmp_path: Path) -> None:
    """The backlog holds up the heartbeat timer, so the supervisor would otherwise kill the controller."""
    batch, batches = 100, 10
    async with alone(tmp_path) as member:
        await member.propose(file("10.0.0.1:80"))
        for first in range(1, batch * batches, batch):
            await asyncio.gather(*(member.propose(put("10.0.0.2:80", first + n)) for n in range(batch)))
        newest = member.registry.revision
    member = ClusterMember(tmp_path, "a", lambda: None, lambda: 1_000.0)
    delivered = list[object]()
    work_done = [0]  # At each report, the entries applied plus the entries that a subscriber has received.
    member.subscribe_applied(delivered.extend)
    member.on_progress = lambda: work_done.append(member.require_replica().registry.revision + len(delivered))
    try:
        await member.open()
        await async_until(lambda: len(delivered) == newest)
    finally:
        await member.close()

    assert newest > batch * batches
    assert max(after - before for before, after in pairwise([*work_done, 2 * newest])) < newest / 2


async def test_single_instance_is_a_cluster_that_commits_immediately(tmp_path: Path) -> None:
    async with alone(tmp_path / "d") as member:
        status = ClusterOperations(member).status()
        assert (status.role, status.leader, status.state) == ("leader", "a", "ok")
        assert status.quorum
        assert [each.name for each in status.members] == ["a"]
        assert (await member.propose(file("10.0.0.1:80"))).revision == 1
        id_ = member.registry.id
    async with alone(tmp_path / "d") as member:
        assert member.registry.id == id_
        assert backends(member) == {"10.0.0.1:80"}


def lock(name: str) -> AcquireLock:
    return AcquireLock(lock=name, owner="a", ttl=30.0, idempotency_key=name, by=BY, at=1.0)


async def test_first_use_of_a_new_command_raises_the_level_permanently(tmp_path: Path) -> None:
    async with alone(tmp_path / "d") as member:
        with next_version():
            await member.propose(file("10.0.0.1:80"))
            assert member.registry.feature_level == FEATURE_LEVEL, (
                "the previous version could still take over"
            )
            assert (await member.propose(lock("x"))).refusal is None
            assert member.registry.feature_level == NEXT


async def test_last_upgraded_member_waits_for_the_new_level_to_be_seen(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the first use of a new feature right after an upgrade would be rejected."""
    async with alone(tmp_path / "d") as member:
        assert isinstance(member.replica, RaftReplica)
        before = member.replica.machine.registry
        other = Member(2, "b", "", voter=True, changed=ChangeStamp(BY, 0, 0.0))
        member.replica.machine.registry = replace(before, members={**before.members, 2: other})
        reports = {"b": status_report(feature_level=NEXT)}

        async def poll_members() -> None:
            member.monitor.reports = reports

        monkeypatch.setattr(member.monitor, "poll_members", poll_members)
        asyncio.get_running_loop().call_later(0.2, lambda: member.monitor.reports.update(reports))
        with next_version():
            assert (await member.propose(lock("x"))).refusal is None
            assert member.registry.feature_level == NEXT


async def test_members_that_cannot_be_called_are_reported(tmp_path: Path) -> None:
    async def own() -> StatusReport:
        return status_report()

    async with alone(tmp_path / "d") as member:
        replies = await member.ask_all(GetStatus(), own())
        assert (list(replies.received), replies.unresponsive) == ([member.name], [])

        await member.stop_replica()
        member.identity = None  # As before a rejoin, when only the last good registry is known.
        stamp = ChangeStamp(BY, 0, 0.0)
        others = {id_: Member(id_, name, "", voter=True, changed=stamp) for id_, name in [(2, "y"), (3, "x")]}
        member.active.registry = replace(member.registry, members={**member.registry.members, **others})

        replies = await member.ask_all(GetStatus(), own())
        assert (list(replies.received), replies.unresponsive) == ([member.name], ["x", "y"])
        assert await member.ask_others(GetStatus(), 1.0, only="x") == Replies({}, {"x": "not responding"})


async def test_restart_without_a_quorum_is_logged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """As after a power cut with most voters still down, when no leader is ever seen."""
    monkeypatch.setattr(leader_logging, "LEADERLESS_S", 0.05)
    IdentityAndLogFiles(tmp_path).create_empty_log(MemberIdentity("0" * 32, 7, MemberStage.JOINING))
    async with alone(tmp_path):
        await async_until(lambda: "has had no leader" in caplog.text)


async def test_waiting_for_other_members_does_not_block_traffic(tmp_path: Path) -> None:
    members = {"a": "127.0.0.1:9", "b": "127.0.0.2:9"}
    config = ClusterConfig(address="127.0.0.1:9", members=members)
    directory = tmp_path / "d"
    directory.mkdir()
    member = ClusterMember(directory, "a", lambda: config, lambda: 1_000.0)
    began = asyncio.get_running_loop().time()
    await member.open()
    assert asyncio.get_running_loop().time() - began < SELF_ELECTION_TIMEOUT_S / 2
    assert ClusterOperations(member).status().state == "forming"
    await member.close()


@pytest.mark.parametrize("others", [DISK_NEARLY_FULL, ""])
async def test_write_that_no_leader_would_accept_is_rejected_on_any_member(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, others: str
) -> None:
    """A full leader drops the write, and this member would never learn the outcome."""
    async with alone(tmp_path) as member:
        assert isinstance(member.replica, RaftReplica)
        other = Member(2, "b", "", voter=True, changed=ChangeStamp(BY, 0, 0.0))
        machine = member.replica.machine
        machine.registry = replace(machine.registry, members={**machine.registry.members, 2: other})
        member.active.update(machine.registry)
        member.monitor.reports = {"b": status_report(disk_problem=others)}
        monkeypatch.setattr(RaftReplica, "is_leader", False)
        monkeypatch.setattr(RaftReplica, "disk_problem", DISK_NEARLY_FULL)
        if others:
            with pytest.raises(WriteNotStored, match="nearly full"):
                await member.propose(file("10.0.0.1:80"))
        else:
            await member.propose(file("10.0.0.1:80"))
        monkeypatch.undo()


@pytest.mark.parametrize(("known", "raised"), [(1, False), (70, True)])
async def test_leader_continues_above_the_revisions_of_all_members(
    tmp_path: Path, known: int, raised: bool
) -> None:
    async with alone(tmp_path / "d") as member:
        await member.propose(file("10.0.0.1:80"))
        member.monitor.reports = {
            "b": status_report(last_good=RegistryVersion(member.registry.id, known)),
            "c": status_report(last_good=RegistryVersion("another cluster", 5_000)),
        }
        await member.monitor.bump_revision_if_behind()
        assert (member.registry.revision >= known + 1_000_000) is raised
        once = member.registry.revision
        await member.monitor.bump_revision_if_behind()
        assert member.registry.revision == once


async def test_election_algorithm_changes_once_all_members_configure_it(tmp_path: Path) -> None:
    address = "127.0.0.1:1"
    config = ClusterConfig.model_validate({"address": address, "members": {"a": address}, "election": "raft"})
    async with alone(tmp_path) as member:
        member.config = lambda: config
        assert isinstance(member.replica, RaftReplica)
        other = Member(2, "b", "", voter=False, changed=ChangeStamp(BY, 0, 0.0))
        machine = member.replica.machine
        machine.registry = replace(machine.registry, members={**machine.registry.members, 2: other})
        for reports in ({}, {"b": status_report()}, {"b": status_report(election="paxos")}):
            member.monitor.reports = reports
            await member.monitor.update_election_algorithm()
            assert member.replica.node.config.election == "paxos"
        member.monitor.reports = {"b": status_report(election="raft")}
        await member.monitor.update_election_algorithm()
        assert member.registry.election == "raft"
        assert member.replica.node.config.election == "raft"


async def test_recovery_rejects_a_wrong_list_of_lost_members(tmp_path: Path) -> None:
    async with alone(tmp_path / "d") as member:
        with pytest.raises(RefusedError, match="--lost must list all other voting members"):
            await ClusterOperations(member).recover(("b",), BY)
        await member.propose(file("10.0.0.1:80"))


async def test_interrupted_bootstrap_is_restarted(tmp_path: Path) -> None:
    async with alone(tmp_path / "d"):
        pass
    identity = tmp_path / "d" / "member.json"
    member = ClusterMember(tmp_path / "d", "a", lambda: None, lambda: 1.0)
    saved = member.files.read()
    assert saved is not None
    assert identity.exists()
    member.files.write(replace(saved, stage=MemberStage.BOOTSTRAPPING))
    async with alone(tmp_path / "d") as again:
        assert again.has_leader
        assert again.registry.id != saved.cluster


async def test_unreadable_member_file_gives_a_hint(tmp_path: Path) -> None:
    async with alone(tmp_path / "d"):
        pass
    (tmp_path / "d" / "member.json").write_text("{}")
    with pytest.raises(AccordError) as caught:
        async with alone(tmp_path / "d"):
            pass
    assert "rejoins with a new member ID" in caught.value.hint


CHILD = """
import asyncio, sys
sys.path[:0] = [sys.argv[2], sys.argv[3]]
from cluster import test_member as t
async def main():
    async with t.alone(t.Path(sys.argv[1])) as group:
        await group.propose(t.file("10.0.0.1:80"))
        for n in range(100_000):
            reply = await group.propose(t.put("10.0.0.2:80", n % 1_000))
            print(reply.revision, flush=True)
asyncio.run(main())
"""


async def test_acknowledged_writes_survive_a_kill_at_any_moment(tmp_path: Path) -> None:
    directory = tmp_path / "d"
    tests = Path(__file__).parents[1]
    command = [sys.executable, "-c", CHILD, str(directory), str(tests), str(IMPORT_PATH)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:  # noqa: ASYNC220
        assert process.stdout
        acknowledged = [int(process.stdout.readline()) for _ in range(20)]
        process.send_signal(signal.SIGKILL)
        acknowledged += [int(line) for line in process.stdout.read().split("\n")[:-1]]
    async with alone(directory) as member:
        assert acknowledged[-1] <= member.registry.revision <= acknowledged[-1] + 1


async def test_member_halted_for_divergence_stays_halted_after_restart(tmp_path: Path) -> None:
    why = "its registry differs from the leader's as of revision 1000; remove raft/"
    async with alone(tmp_path / "d") as member:
        await member.propose(file("10.0.0.1:80"))
        assert member.identity is not None
        member.identity = member.files.record_halt(member.identity, why)
    async with alone(tmp_path / "d") as member:
        status = ClusterOperations(member).status()
        assert (status.state, status.detail) == ("halted", why)
        assert backends(member) == {"10.0.0.1:80"}  # Traffic continues with the last good registry.
        with pytest.raises(NoQuorum, match="not participating"):
            await member.propose(put("10.0.0.3:80"))
    shutil.rmtree(tmp_path / "d" / "raft")  # As the error message instructs.
    async with alone(tmp_path / "d") as member:
        assert ClusterOperations(member).status().state == "ok"
        await member.propose(put("10.0.0.3:80"))


async def _hashed(member: ClusterMember) -> DivergenceCheck:
    """Trigger the registry hash, which needs two checks without a write between them."""
    await member.propose(file("10.0.0.1:80"))
    for _ in range(2):
        assert not member.monitor.divergence.export_hashes()
        await member.monitor.halt_if_diverged()
    assert len(member.monitor.divergence.export_hashes()) == 1
    return member.monitor.divergence


@pytest.mark.parametrize(
    ("others", "outvoted", "undecided"),
    [
        ({"b": "ours", "c": "ours"}, 0, 0),
        ({"b": "another", "c": "another"}, 1, 0),  # Regardless of which member leads.
        ({"b": "another", "c": "ours"}, 0, 0),  # Member b must halt.
        ({"b": "another"}, 0, 1),  # One of three is unreachable, so there is no majority yet.
        ({"b": "another", "c": "a third"}, 0, 1),
        ({"b": "ours", "c": "ours", "learner": "another"}, 0, 0),
        ({"b": "ours", "learner": "another"}, 0, 0),
        ({"learner": "another"}, 0, 1),
    ],
)
async def test_only_a_member_that_differs_from_the_majority_is_diverged(
    tmp_path: Path, others: dict[str, str], outvoted: int, undecided: int
) -> None:
    async with alone(tmp_path / "d") as member:
        ours = (await _hashed(member)).export_hashes()
        hashes = {
            name: ours if each == "ours" else dict.fromkeys(ours, each) for name, each in others.items()
        }
        found = member.monitor.divergence.compare_hashes("a", hashes, {"a", "b", "c"})
        assert (found.outvoted, found.undecided) == (outvoted, undecided)
        differ = {name for name, each in others.items() if each != "ours"}
        assert set(found.others) == (differ if outvoted or undecided else set())


async def test_outvoted_member_halts_permanently_even_as_leader(tmp_path: Path) -> None:
    async with alone(tmp_path / "d") as member:
        [index] = (await _hashed(member)).export_hashes()
        voters = {
            id_: Member(id_, name, "", voter=True, changed=ChangeStamp(BY, 0, 0.0))
            for id_, name in enumerate("abc", 1)
        }
        member.active.registry = replace(member.registry, members=voters)
        member.monitor.reports = {
            "b": status_report(log_id=member.monitor.divergence.log, registry_hashes={index: "another"})
        }
        await member.monitor.halt_if_diverged()
        assert member.replica is not None
        assert member.replica.running  # Perhaps b is wrong.
        detail = ClusterOperations(member).status().detail
        assert "registries of a and b differ" in detail
        assert "neither version has a majority of voters" in detail

        member.monitor.reports["c"] = status_report(
            log_id=member.monitor.divergence.log, registry_hashes={index: "another"}
        )
        await member.monitor.halt_if_diverged()
        assert not member.replica.is_leader
        assert member.identity is not None
        assert "differs from that of most voters (b, c) at rev" in member.identity.halt_reason
        again = member.files.read()
        assert again is not None
        assert again.halt_reason == member.identity.halt_reason


async def test_members_on_another_log_do_not_count_for_divergence(tmp_path: Path) -> None:
    """During a move to a store, some members still use the old log: its indexes are unrelated."""
    async with alone(tmp_path / "d") as member:
        [index] = (await _hashed(member)).export_hashes()
        voters = {
            id_: Member(id_, name, "", voter=True, changed=ChangeStamp(BY, 0, 0.0))
            for id_, name in enumerate("abc", 1)
        }
        member.active.registry = replace(member.registry, members=voters)
        own = ClusterOperations(member)._status_report(())
        report = replace(own, registry_hashes={index: "another"})
        moved = replace(report, log_id=f"{member.registry.id} etcd://10.0.0.9")
        member.monitor.reports = {"b": moved, "c": moved}
        await member.monitor.halt_if_diverged()
        assert member.halted is None
        assert not member.monitor.mismatch

        member.monitor.reports = {"b": report, "c": report}
        await member.monitor.halt_if_diverged()
        assert "differs from that of most voters" in ClusterOperations(member).status().detail


async def test_lease_not_yet_applied_by_the_leader_is_not_denied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A follower already acknowledged the registration, but the leader's disk is slower."""
    async with alone(tmp_path / "d") as member:
        await member.propose(file("10.0.0.1:80"))
        before = member.registry
        leased = replace(put("10.0.0.2:80"), fields=BackendFields(ttl=15.0))
        await member.propose(leased)
        assert isinstance(member.replica, RaftReplica)
        machine, after = member.replica.machine, member.registry
        machine.registry = before

        async def confirm() -> None:
            machine.registry = after

        monkeypatch.setattr(member.replica, "read_barrier", confirm)
        lease = await ClusterOperations(member).call_leader(RenewBackendLease("app", "10.0.0.2:80", BY))
        assert lease.ttl == 15.0
        with pytest.raises(RefusedError, match="no leased backend"):
            await ClusterOperations(member).call_leader(RenewBackendLease("app", "10.0.0.1:80", BY))


async def test_write_too_large_for_the_log_is_rejected_as_too_large(tmp_path: Path) -> None:
    """This is a client error, and a retry would not help."""
    noise = random.Random(1).randbytes(2 << 20).hex()
    upstreams = {"app": {"noise": noise}}
    restore = Restore(upstream="", by=BY, at=1.0, content={"upstreams": upstreams})
    async with alone(tmp_path / "d") as member:
        with pytest.raises(RefusedError, match="the limit for one entry is 1048576") as refused:
            await member.propose(restore)
        assert error_to_api_problem(refused.value).status == 413


async def test_consecutive_reloads_connect_to_a_new_store_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bootstraps: list[StoreBootstrap] = []

    async def look(self: StoreBootstrap) -> None:
        bootstraps.append(self)

    monkeypatch.setattr(StoreBootstrap, "run", look)

    async def turns() -> None:
        for _ in range(10):
            await asyncio.sleep(0)

    class Leaving:
        registry, leads = new_registry("g"), False
        closed = asyncio.Event()

        async def close(self) -> None:
            await self.closed.wait()

    config = ClusterConfig(address="127.0.0.1:1", store="etcd://127.0.0.1:1/a")
    member = ClusterMember(tmp_path, "a", lambda: config, lambda: 1_000.0)
    await member.open()
    await member.serve(socket.create_server(("127.0.0.1", 0)), [])
    member.replica = cast("Replica", Leaving())
    for path in "bc":
        config = config.model_copy(update={"store": f"etcd://127.0.0.1:1/{path}"})
        member.apply_config()
        await turns()
    Leaving.closed.set()
    await async_until(lambda: member.bootstrap in bootstraps)
    await turns()
    await member.close()
    assert bootstraps.count(cast("StoreBootstrap", member.bootstrap)) == 1


async def test_serving_instance_waits_for_unreadable_certificates(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As after a renewal with a root-only key. Exiting would stop the health checks."""
    monkeypatch.setattr("lb.cluster.member.CERT_CHECK_INTERVAL_S", 0.01)
    files = Files(tmp_path, "a")
    files.key.rename(tmp_path / "away")
    tls = {"cert": str(files.cert), "key": str(files.key), "ca": str(files.ca)}
    own = {"address": "127.0.0.1:1", "members": {"a": "127.0.0.1:1"}}
    config = ClusterConfig.model_validate({**own, "tls": tls})
    member = ClusterMember(tmp_path / "d", "a", lambda: config, lambda: 1_000.0)
    (tmp_path / "d").mkdir()
    await member.open()
    sock = socket.create_server(("127.0.0.1", 0))
    with pytest.raises(OperatorError, match=r"a\.key"):
        await member.serve(sock, [])
    await member.serve(sock, [], serving=True)
    assert "a.key" in member.transport_error
    assert member.peers is None
    (tmp_path / "away").rename(files.key)
    await async_until(lambda: member.peers is not None and not member.transport_error)
    await member.close()


async def test_no_task_starts_after_close(tmp_path: Path) -> None:
    tasks = RestartingTasks()
    await tasks.close()
    begun = []

    async def chore() -> None:
        begun.append(1)

    tasks.start(chore)
    await asyncio.sleep(0)
    assert not begun


async def test_store_removed_by_a_reload_is_not_used(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = Store()
    monkeypatch.setattr(store_bootstrap, "create_journal", lambda _: MemoryJournal(store))
    config = ClusterConfig(address="127.0.0.1:1", store="etcd://127.0.0.1:1/a")
    member = ClusterMember(tmp_path, "a", lambda: config, lambda: 1_000.0)
    await member.open()
    settle = member.files.switch_to_store

    def reloaded_meanwhile(identity: MemberIdentity) -> None:
        settle(identity)
        member.bootstrap = StoreBootstrap(member)

    monkeypatch.setattr(member.files, "switch_to_store", reloaded_meanwhile)
    await member.bootstrap.run()
    assert member.replica is None
    await member.close()


async def test_no_bootstrap_after_a_reload_configures_a_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = ClusterConfig(address="127.0.0.1:1", members={"a": "127.0.0.1:1", "b": "127.0.0.1:2"})
    member = ClusterMember(tmp_path, "a", lambda: config, lambda: 1_000.0)
    await member.open()

    async def ask(address: str) -> IdentityReport:
        member.bootstrap = StoreBootstrap(member)
        return IdentityReport("b")

    monkeypatch.setattr(member.bootstrap, "query_instance", ask)
    await member.bootstrap.run()
    assert member.replica is None
    await member.close()


async def test_registry_migrates_to_one_store_at_a_time(tmp_path: Path) -> None:
    async with alone(tmp_path / "d") as member:
        await member.propose(MigrateRegistry(by=BY, at=1.0, to="etcd://127.0.0.1:1/a"))
        with pytest.raises(RefusedError, match="was migrated to etcd"):
            await migrate_registry(member, "etcd://127.0.0.1:1/b", BY)


@pytest.mark.parametrize(("role", "name", "is_listed"), [("voter", "a", True), ("learner", "b", False)])
async def test_member_reports_its_own_role_zone_and_listing(
    tmp_path: Path, role: Literal["voter", "learner"], name: str, is_listed: bool
) -> None:
    config = ClusterConfig(address="127.0.0.1:9901", members={"a": "127.0.0.1:9901"}, role=role)

    report = ClusterMember(tmp_path, name, lambda: config, lambda: 1.0, lambda: "east").own_member_report()

    assert (report.role, report.zone, report.listed) == (role, "east", is_listed)
