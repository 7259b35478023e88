"""Bootstrap, joining and recovery under abnormal conditions."""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, cast

import pytest

from cluster.test_member import BY, alone, backends, file, put
from lb.cluster.embedded.raft_replica import RaftReplica
from lb.cluster.log.registry_store import NoQuorum, RefusedError
from lb.cluster.member import NO_CLUSTER, NO_VOTE, ClusterMember
from lb.cluster.membership.bootstrap import (
    DEFAULT_ELECTION,
    QUERY_INTERVAL_S,
    QUERY_TIMEOUT_S,
    Bootstrap,
)
from lb.cluster.membership.calls import GetIdentity, IdentityReport
from lb.cluster.membership.member_state import HaltReason
from lb.cluster.operations.operations import BOOTSTRAP_TIMEOUT_S, ClusterOperations
from lb.cluster.transport.resolver import LOOKUP_TIMEOUT_S
from lb.config.sections.cluster import Cluster as ClusterConfig
from lb.errors import StartError

CONFIG = ClusterConfig.model_validate(
    {"address": "127.0.0.1:1", "members": {"a": "127.0.0.1:1", "b": "127.0.0.1:2"}}
)


@asynccontextmanager
async def forming(
    workdir: Path, replies: dict[str, IdentityReport]
) -> AsyncIterator[tuple[ClusterMember, Bootstrap]]:
    """An instance that has not joined a cluster yet, and its peers' responses."""
    workdir.mkdir(exist_ok=True)  # noqa: ASYNC240  # Blocking is harmless in a test.
    member = ClusterMember(workdir, "a", lambda: CONFIG, lambda: 1_000.0)
    await member.open()

    async def query(address: str) -> IdentityReport | None:
        if address not in replies:
            member.bootstrap._query_errors[address] = "connection refused"
        return replies.get(address)

    cast(Any, member.bootstrap).query_instance = query
    try:
        yield member, member.bootstrap
    finally:
        await member.close()


async def test_bootstrap_is_rejected_if_a_leaderless_cluster_exists(tmp_path: Path) -> None:
    replies = {"127.0.0.1:2": IdentityReport("b", "0" * 32, "")}
    async with forming(tmp_path / "d", replies) as (member, formation):
        formation._forced = True
        await formation._attempt_join_or_bootstrap()
        assert member.replica is None
        assert formation.waiting.awaited == ("the cluster leader",)


async def test_instance_that_has_found_a_cluster_stays_unready_if_its_queries_fail(tmp_path: Path) -> None:
    replies = {"127.0.0.1:2": IdentityReport("b", "0" * 32, "")}
    async with forming(tmp_path / "d", replies) as (member, formation):
        await formation._attempt_join_or_bootstrap()
        assert member.awaiting_promotion_reason() == NO_VOTE
        replies.clear()
        await formation._attempt_join_or_bootstrap()
        assert member.awaiting_promotion_reason() == NO_VOTE


@pytest.mark.parametrize("has_found_cluster", [False, True])
async def test_bootstrap_is_suggested_only_if_no_cluster_has_been_found(
    tmp_path: Path, has_found_cluster: bool
) -> None:
    replies = {"127.0.0.1:2": IdentityReport("b", "0" * 32, "")} if has_found_cluster else {}
    async with forming(tmp_path / "d", replies) as (_, formation):
        await formation._attempt_join_or_bootstrap()
        replies.clear()
        await formation._attempt_join_or_bootstrap()
        assert "connection refused" in formation.waiting.reason
        assert ("lb cluster bootstrap" in formation.waiting.reason) is not has_found_cluster


async def test_bootstrap_is_rejected_after_the_members_of_a_cluster_stop_responding(tmp_path: Path) -> None:
    replies = {"127.0.0.1:2": IdentityReport("b", "0" * 32, "")}
    async with forming(tmp_path / "d", replies) as (member, formation):
        await formation._attempt_join_or_bootstrap()
        replies.clear()
        formation._forced = True
        await formation._attempt_join_or_bootstrap()
        assert member.replica is None
        assert "has found an existing cluster" in formation.waiting.reason


async def test_bootstrap_is_accepted_once_every_address_reports_that_it_has_no_cluster(
    tmp_path: Path,
) -> None:
    replies = {"127.0.0.1:2": IdentityReport("b", "0" * 32, "")}
    async with forming(tmp_path / "d", replies) as (member, formation):
        await formation._attempt_join_or_bootstrap()
        # Under other names, these instances would not form a cluster without the operator.
        replies.update({address: IdentityReport("renamed") for address in CONFIG.members.values()})
        formation._forced = True
        await formation._attempt_join_or_bootstrap()
        assert member.replica is not None


async def test_instance_remembers_an_unfinished_join_after_a_restart(tmp_path: Path) -> None:
    async with forming(tmp_path / "d", {}) as (_, formation):
        formation._load_or_create_join_identity()
    async with forming(tmp_path / "d", {}) as (member, formation):
        formation._forced = True
        await formation._attempt_join_or_bootstrap()
        assert member.replica is None
        assert member.awaiting_promotion_reason() == NO_VOTE
        assert "remove member.json" in formation.waiting.reason
    (tmp_path / "d/member.json").unlink()
    async with forming(tmp_path / "d", {}) as (member, formation):
        formation._forced = True
        await formation._attempt_join_or_bootstrap()
        assert member.replica is not None


async def test_write_before_the_join_is_refused_without_suggesting_a_bootstrap(tmp_path: Path) -> None:
    replies = {"127.0.0.1:2": IdentityReport("b", "0" * 32, "")}
    async with forming(tmp_path / "d", replies) as (member, formation):
        await formation._attempt_join_or_bootstrap()
        with pytest.raises(NoQuorum) as raised:
            member.require_replica()
        assert "lb cluster status" in raised.value.hint
        assert "bootstrap" not in raised.value.hint


@pytest.mark.parametrize("first_replies", [{}, {"127.0.0.1:2": IdentityReport("not a member")}])
async def test_wiped_member_is_not_ready_before_it_finds_its_cluster(
    tmp_path: Path, first_replies: dict[str, IdentityReport]
) -> None:
    replies = dict(first_replies)
    async with forming(tmp_path / "d", replies) as (member, formation):
        await formation._attempt_join_or_bootstrap()
        member._promotion_deadline = 0.0  # However long the search takes.
        assert member.awaiting_promotion_reason() == NO_CLUSTER
        replies["127.0.0.1:2"] = IdentityReport("b", "0" * 32, "")
        await formation._attempt_join_or_bootstrap()
        assert member.awaiting_promotion_reason() == NO_VOTE


@pytest.mark.parametrize("has_cluster", [False, True])
async def test_bootstrap_request_ends_with_the_next_attempt(tmp_path: Path, has_cluster: bool) -> None:
    replies = {"127.0.0.1:2": IdentityReport("b", "0" * 32, "")} if has_cluster else {}
    async with forming(tmp_path / "d", replies) as (_, formation), asyncio.timeout(30):
        is_bootstrapped, _ = await asyncio.gather(
            formation.force_bootstrap(3600.0), formation._attempt_join_or_bootstrap()
        )
        assert is_bootstrapped is not has_cluster


def test_bootstrap_request_outlasts_a_discovery_round() -> None:
    """It is handled when the round ends, so dead name servers must not make it fail."""
    assert LOOKUP_TIMEOUT_S + QUERY_TIMEOUT_S + QUERY_INTERVAL_S < BOOTSTRAP_TIMEOUT_S


async def test_rejected_bootstrap_request_does_not_run_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replies = {"127.0.0.1:2": IdentityReport("b", "0" * 32, "")}
    async with forming(tmp_path / "d", replies) as (member, formation):
        monkeypatch.setattr("lb.cluster.operations.operations.BOOTSTRAP_TIMEOUT_S", 0.05)
        with pytest.raises(RefusedError, match="cannot bootstrap the cluster"):
            await ClusterOperations(member).bootstrap(BY)
        replies.clear()
        await formation._attempt_join_or_bootstrap()
        assert member.replica is None
        assert formation.waiting.awaited == ("b",)


async def test_recovering_member_still_reports_that_it_has_a_cluster(tmp_path: Path) -> None:
    async with alone(tmp_path / "d") as member:
        await member.propose(file("10.0.0.1:80"))
        operations = ClusterOperations(member)
        await member.stop_replica()
        report = await operations._handle_identity(GetIdentity())
        assert report.cluster == member.registry.id


async def test_failed_recovery_leaves_the_member_unchanged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with alone(tmp_path / "d") as member:
        await member.propose(file("10.0.0.1:80"))
        before = member.registry.id

        def full(*_: object) -> None:
            raise StartError("no room", "make some")

        with monkeypatch.context() as patch:
            patch.setattr(member.files, "create_bootstrap_log", full)
            with pytest.raises(StartError, match="no room"):
                await ClusterOperations(member).recover((), BY)
        await member.wait_until(lambda: member.has_leader, 30)
        assert member.registry.id == before
        await member.propose(put("10.0.0.2:80"))
        result = await ClusterOperations(member).recover((), BY)
        assert result["cluster"] != before


async def test_halted_member_cannot_be_used_for_recovery(tmp_path: Path) -> None:
    async with alone(tmp_path / "d") as member:
        member.halted = HaltReason("halted", "an entry is not known")
        with pytest.raises(RefusedError, match="not participating"):
            await ClusterOperations(member).recover((), BY)


async def test_new_cluster_is_shown_immediately_after_recovery(tmp_path: Path) -> None:
    async with alone(tmp_path / "d") as member:
        await member.propose(file("10.0.0.1:80"))
        shown: list[int] = []
        member.subscribe(lambda registry: shown.append(registry.revision))
        result = await ClusterOperations(member).recover((), BY)
        await asyncio.sleep(0)
        assert shown[-1] == result["revision"]


async def test_log_of_another_member_is_not_used(tmp_path: Path) -> None:
    """The raft/ directory was copied from another machine."""
    for name in ("d", "e"):
        async with alone(tmp_path / name) as member:
            await member.propose(file("10.0.0.1:80"))
    (tmp_path / "d" / "raft").rename(tmp_path / "old")
    (tmp_path / "e" / "raft").rename(tmp_path / "d" / "raft")
    async with alone(tmp_path / "d") as member:
        status = ClusterOperations(member).status()
        assert status.state == "damaged"
        assert "member.json" in status.detail
        assert backends(member) == {"10.0.0.1:80"}


async def test_log_without_a_member_file_is_reused(tmp_path: Path) -> None:
    """The member ID is in the log. A new ID would lose this member's votes and acknowledgements."""
    async with alone(tmp_path / "d") as cluster:
        await cluster.propose(file("10.0.0.1:80"))
        id_, member = cluster.registry.id, cluster.identity and cluster.identity.member
    (tmp_path / "d" / "member.json").unlink()
    async with alone(tmp_path / "d") as cluster:
        assert cluster.registry.id == id_
        assert cluster.identity is not None
        assert cluster.identity.member == member
        await cluster.propose(put("10.0.0.2:80"))


async def test_log_directory_without_segments_is_not_a_log(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with alone(tmp_path / "d") as member:
        await member.propose(file("10.0.0.1:80"))
        before = member.registry
    for path in (tmp_path / "d" / "raft").iterdir():
        if path.name not in ("reserve", "lock"):
            path.unlink()
    with caplog.at_level(logging.WARNING):
        async with alone(tmp_path / "d") as member:
            assert backends(member) == {"10.0.0.1:80"}
            assert member.registry.id != before.id


@pytest.mark.parametrize("first", [None, "raft", "paxos"])
async def test_cluster_keeps_its_initial_election_algorithm(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, first: str | None
) -> None:
    async def rule_with(expected: str | None) -> str:
        """Start with a configured algorithm, and return the effective one from the registry."""
        address = "127.0.0.1:1"
        settings = {"address": address, "members": {"a": address}, "election": expected}
        config = ClusterConfig.model_validate(settings)
        member = ClusterMember(tmp_path, "a", lambda: config, lambda: 1_000.0)
        await member.open()
        assert isinstance(member.replica, RaftReplica)
        assert member.replica.node.config.election == member.registry.election
        await member.close()
        return member.registry.election

    founded = await rule_with(first)
    assert founded == (first or DEFAULT_ELECTION)
    assert await rule_with(None) == founded
    assert "cluster.election" not in caplog.text
    assert await rule_with("raft" if founded == "paxos" else "paxos") == founded
    assert f'the cluster uses "{founded}": the algorithm changes once' in caplog.text
