"""Tick pacing: ticks skipped while idle are counted, and needed ticks are never late."""

import asyncio
from itertools import pairwise
from pathlib import Path

import pytest

from cluster.test_raft_replica import file, group_of
from harness.waiting import async_until
from lb.cluster.embedded.raft_driver import BATCH_DELAY_MAX_S, TickScheduler, batching_delay
from lb.cluster.embedded.raft_replica import HEARTBEAT_TICKS, RaftReplica
from lb.cluster.log.replica import ELECTION_TICKS, TICK_S
from lb.raft.membership import MemberChange
from lb.raft.messages import MessageType, Role
from lb.raft.node import Node
from lb.registry.members import encode_member_context
from lb.registry.values import Actor


async def passed(seconds: float) -> None:
    until_when = asyncio.get_running_loop().time() + seconds
    await async_until(lambda: asyncio.get_running_loop().time() >= until_when)


def test_skipped_ticks_are_counted_except_the_last() -> None:
    pace = TickScheduler(0.02, 100.0)
    pace.start_sleep(5)

    assert pace.deadline == pytest.approx(100.1)
    assert pace.take_elapsed_ticks(100.01) == 0
    assert pace.take_elapsed_ticks(100.05) == 2
    assert pace.take_elapsed_ticks(100.05) == 0
    assert pace.take_elapsed_ticks(100.11) == 2  # The last tick is left for the wake-up.
    pace.end_sleep(100.11)
    assert pace.deadline == pytest.approx(100.12)


@pytest.mark.parametrize(
    ("messages", "seconds", "pause"),
    [(1, 0.002, 0.0), (4, 1.0, 0.0), (5, 0.002, 0.004), (300, 0.5, BATCH_DELAY_MAX_S)],
)
def test_member_batches_messages_under_load(messages: int, seconds: float, pause: float) -> None:
    assert batching_delay(messages, seconds) == pytest.approx(pause)


def test_interrupted_sleep_continues_from_the_last_tick() -> None:
    pace = TickScheduler(0.02, 100.0)
    pace.start_sleep(5)

    assert pace.take_elapsed_ticks(100.07) == 3
    pace.start_sleep(1)

    assert pace.deadline == pytest.approx(100.08)
    assert pace.take_elapsed_ticks(100.09) == 0


def test_ticks_missed_during_a_pause_are_dropped() -> None:
    pace = TickScheduler(0.02, 100.0)
    pace.start_sleep(5)

    assert pace.take_elapsed_ticks(160.0) == 4
    pace.end_sleep(160.0)

    assert pace.deadline == pytest.approx(160.0)
    pace.end_sleep(160.0)
    assert pace.deadline == pytest.approx(160.02)


async def test_idle_member_rarely_wakes_and_counts_every_tick(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader sends heartbeats as if it had woken at every tick."""
    wakes: dict[int, int] = {}
    beats: list[float] = []
    ticked = RaftReplica._on_tick_timer
    sent = RaftReplica.send

    def count(replica: RaftReplica) -> None:
        wakes[replica.id] = wakes.get(replica.id, 0) + 1
        ticked(replica)

    def note(replica: RaftReplica, messages: object) -> None:
        received = list(messages)  # type: ignore[call-overload]
        if any(each.type is MessageType.HEARTBEAT and each.to == 2 for each in received):
            beats.append(asyncio.get_running_loop().time())
        sent(replica, received)

    monkeypatch.setattr(RaftReplica, "_on_tick_timer", count)
    monkeypatch.setattr(RaftReplica, "send", note)
    async with group_of(tmp_path, 3) as boxes:
        loop = asyncio.get_running_loop()
        nodes: list[Node] = [box.replica.node for box in boxes]
        await passed(0.3)  # Let all members make contact.
        before = [node.state.ticks for node in nodes]
        began = loop.time()
        wakes.clear()
        beats.clear()
        await passed(2.0)
        ticks = (loop.time() - began) / TICK_S
        assert max(wakes.values()) <= ticks / HEARTBEAT_TICKS + 2
        for node, was in zip(nodes, before, strict=True):
            # Allow for the uncounted ticks of one sleep before and one after.
            assert ticks * 0.8 - 2 * HEARTBEAT_TICKS <= node.state.ticks - was
            assert node.state.ticks - was <= ticks + 2 * HEARTBEAT_TICKS + 2
        assert len(beats) >= 10
        gaps = [after - before for before, after in pairwise(beats)]
        assert sorted(gaps)[len(gaps) // 2] <= (HEARTBEAT_TICKS + 1) * TICK_S
        assert [node.role for node in nodes].count(Role.LEADER) == 1


async def test_member_without_a_leader_wakes_at_every_tick(tmp_path: Path) -> None:
    async with group_of(tmp_path, 3) as boxes:
        loop = asyncio.get_running_loop()
        await passed(0.3)
        leader = next(box for box in boxes if box.replica.is_leader)
        others = [box.replica for box in boxes if box is not leader]
        await leader.stop()
        began = loop.time()
        await async_until(lambda: any(each.is_leader for each in others))
        assert loop.time() - began <= 3 * ELECTION_TICKS * TICK_S


async def test_sole_member_stops_its_clock_until_it_has_work(tmp_path: Path) -> None:
    async with group_of(tmp_path, 1) as [box]:
        replica = box.replica
        await async_until(lambda: replica._is_clock_stopped)
        ticks = replica.node.state.ticks
        await passed(3 * HEARTBEAT_TICKS * TICK_S)
        assert replica.node.state.ticks == ticks
        await replica.propose(file("10.0.0.1:80"))
        await async_until(lambda: replica.node.state.ticks > ticks and replica._is_clock_stopped)
        # A learner needs heartbeats.
        context = encode_member_context("2", "", Actor(), 1.0)
        await replica.change_membership(MemberChange.ADD, 2, context)
        ticks = replica.node.state.ticks
        await async_until(lambda: replica.node.state.ticks > ticks + 4 * HEARTBEAT_TICKS)
