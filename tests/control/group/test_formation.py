"""Founding, joining and disasters where things are not as they should be."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, cast

import pytest

from control.group.test_group import BY, alone, backends, file, put
from lb.config.group import Group as GroupConfig
from lb.control.group.formation import (
    ASK_EVERY,
    ASK_SECONDS_MAX,
    ELECTION,
    Formation,
    WhoReply,
)
from lb.control.group.group import Group, Trouble
from lb.control.group.operations import FOUND_SECONDS_MAX, GroupOperations
from lb.control.group.replica import Replica
from lb.control.group.store import RefusedError
from lb.control.peers.places import LOOKUP_SECONDS_MAX
from lb.errors import StartError

CONFIG = GroupConfig.model_validate(
    {"listen": "127.0.0.1:1", "members": {"a": "127.0.0.1:1", "b": "127.0.0.1:2"}}
)


@asynccontextmanager
async def forming(
    folder: Path, answers: dict[str, WhoReply]
) -> AsyncIterator[tuple[Group, Formation]]:
    """An instance that has found no place yet, and what others answer to it."""
    folder.mkdir()  # noqa: ASYNC240  # A test has nobody to hold up.
    group = Group(folder, "a", lambda: CONFIG, lambda: 1_000.0)
    await group.open()

    async def ask(address: str) -> WhoReply | None:
        return answers.get(address)

    cast(Any, group.formation).ask = ask
    try:
        yield group, group.formation
    finally:
        await group.close()


async def test_no_group_is_forced_beside_one_that_has_no_leader_just_now(tmp_path: Path) -> None:
    answers = {"127.0.0.1:2": WhoReply("b", "0" * 32, "")}
    async with forming(tmp_path / "d", answers) as (group, formation):
        formation._now = True
        await formation._look_around()
        assert group.replica is None
        assert formation.waiting.for_ == ("the cluster leader",)


def test_an_order_to_found_outlasts_a_round_of_questions() -> None:
    """It is looked at when all have answered, or have not: dead name servers must not refuse it."""
    assert LOOKUP_SECONDS_MAX + ASK_SECONDS_MAX + ASK_EVERY < FOUND_SECONDS_MAX


async def test_an_order_to_found_that_was_refused_is_not_done_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers = {"127.0.0.1:2": WhoReply("b", "0" * 32, "")}
    async with forming(tmp_path / "d", answers) as (group, formation):
        monkeypatch.setattr("lb.control.group.operations.FOUND_SECONDS_MAX", 0.05)
        with pytest.raises(RefusedError, match="cannot bootstrap the cluster"):
            await GroupOperations(group).found(BY)
        answers.clear()
        await formation._look_around()
        assert group.replica is None
        assert formation.waiting.for_ == ("b",)


async def test_who_is_in_the_middle_of_a_recovery_still_says_that_it_holds_a_group(
    tmp_path: Path,
) -> None:
    async with alone(tmp_path / "d") as group:
        await group.propose(file("10.0.0.1:80"))
        desk = GroupOperations(group)
        await group.end_replica()
        said = await desk.methods()["who"](group._claim(), {})
        assert said["group"] == group.registry.id


async def test_a_recovery_that_fails_leaves_the_member_as_it_was(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with alone(tmp_path / "d") as group:
        await group.propose(file("10.0.0.1:80"))
        before = group.registry.id

        def full(*_: object) -> None:
            raise StartError("no room", "make some")

        with monkeypatch.context() as patch:
            patch.setattr(group.files, "found", full)
            with pytest.raises(StartError, match="no room"):
                await GroupOperations(group).recover((), BY)
        await group.until(lambda: group.has_leader, 30)
        assert group.registry.id == before
        await group.propose(put("10.0.0.2:80"))
        told = await GroupOperations(group).recover((), BY)
        assert told["cluster"] != before


async def test_nobody_recovers_from_a_member_that_has_stopped(tmp_path: Path) -> None:
    async with alone(tmp_path / "d") as group:
        group.trouble = Trouble("stopped-apply", "an entry is not known")
        with pytest.raises(RefusedError, match="not participating"):
            await GroupOperations(group).recover((), BY)


async def test_a_new_group_is_shown_at_once_after_a_recovery(tmp_path: Path) -> None:
    async with alone(tmp_path / "d") as group:
        await group.propose(file("10.0.0.1:80"))
        shown: list[int] = []
        group.subscribe(lambda registry: shown.append(registry.revision))
        told = await GroupOperations(group).recover((), BY)
        await asyncio.sleep(0)
        assert shown[-1] == told["revision"]


async def test_a_log_that_is_not_the_seats_own_is_not_used(tmp_path: Path) -> None:
    """Somebody has brought a raft/ from another box."""
    for name in ("d", "e"):
        async with alone(tmp_path / name) as group:
            await group.propose(file("10.0.0.1:80"))
    (tmp_path / "d" / "raft").rename(tmp_path / "old")
    (tmp_path / "e" / "raft").rename(tmp_path / "d" / "raft")
    async with alone(tmp_path / "d") as group:
        standing = GroupOperations(group).standing()
        assert standing.state == "damaged"
        assert "member.json" in standing.detail
        assert backends(group) == {"10.0.0.1:80"}


async def test_a_log_without_its_seat_is_gone_on_with(tmp_path: Path) -> None:
    """Its id is in the log: to take another would be to lose what this member promised."""
    async with alone(tmp_path / "d") as group:
        await group.propose(file("10.0.0.1:80"))
        id_, member = group.registry.id, group.identity and group.identity.member
    (tmp_path / "d" / "member.json").unlink()
    async with alone(tmp_path / "d") as group:
        assert group.registry.id == id_
        assert group.identity is not None
        assert group.identity.member == member
        await group.propose(put("10.0.0.2:80"))


async def test_what_is_left_of_a_log_without_any_segment_is_no_log(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with alone(tmp_path / "d") as group:
        await group.propose(file("10.0.0.1:80"))
        before = group.registry
    for path in (tmp_path / "d" / "raft").iterdir():
        if path.name not in ("reserve", "lock"):
            path.unlink()
    with caplog.at_level(logging.WARNING):
        async with alone(tmp_path / "d") as group:
            assert backends(group) == {"10.0.0.1:80"}
            assert group.registry.id != before.id


@pytest.mark.parametrize("first", [None, "raft", "paxos"])
async def test_a_group_keeps_the_rule_of_election_that_it_was_founded_with(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, first: str | None
) -> None:
    async def rule_with(told: str | None) -> str:
        """Start with what a file says; return the rule in the registry, which the core goes by."""
        address = "127.0.0.1:1"
        said = {"listen": address, "members": {"a": address}, "election": told}
        config = GroupConfig.model_validate(said)
        group = Group(tmp_path, "a", lambda: config, lambda: 1_000.0)
        await group.open()
        assert isinstance(group.replica, Replica)
        assert group.replica.node.config.election == group.registry.election
        await group.close()
        return group.registry.election

    founded = await rule_with(first)
    assert founded == (first or ELECTION)
    assert await rule_with(None) == founded
    assert "cluster.election" not in caplog.text
    assert await rule_with("raft" if founded == "paxos" else "paxos") == founded
    assert f'the cluster uses "{founded}": the algorithm changes once' in caplog.text
