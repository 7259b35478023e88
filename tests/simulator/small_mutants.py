"""
Mutants that a short directed scenario detects more reliably than random seeds.

Some of them once escaped all other tests. `make -f tools/Makefile mutants` runs these too.
"""

import asyncio
import random
from collections.abc import Callable
from dataclasses import replace

from cluster import test_leader_tasks
from cluster.test_voter_changes import ABSENT, LEARNER, VOTER, Peer, view_of
from harness.registries import new_registry
from lb.cluster.embedded.pending_requests import AttemptOutcome, PendingProposals
from lb.cluster.stores.journal_replay import Batch, BatchItem, ItemKind, JournalState
from lb.raft.log import MemoryLog
from lb.raft.messages import (
    ConfState,
    Entry,
    EntryKind,
    HardState,
    Message,
    MessageType,
    ProposalPosition,
    ReadState,
)
from lb.raft.node import Config, Node
from lb.registry.expiry_timers import LeaderTimers
from raft.transcripts import HERE, play, read_blocks
from simulator import test_placement
from simulator.drivers import run_drivers
from simulator.mutants import Mutant, planted
from simulator.shadow import ViolationError

CONF = ConfState(frozenset({1, 2, 3}))
TASKS = "lb.cluster.membership.leader_tasks:LeaderTasks"
BROKEN = (AssertionError, ViolationError)


def carry_out(node: Node, log: MemoryLog) -> tuple[list[Message], list[ReadState]]:
    """Process the core's pending work. Return the sent messages and the confirmed reads."""
    sent: list[Message] = []
    reads: list[ReadState] = []
    while node.has_ready():
        ready = node.ready()
        sent += ready.send_now
        reads += ready.reads
        if ready.persist is not None:
            log.save(ready.persist, ready.install)
            node.report_persisted(ready.persist.seq)
            sent += ready.persist.send_after
        if ready.apply:
            node.report_applied(ready.apply[-1].index)
    return sent, reads


def an_unknown_role_keeps_its_vote() -> None:
    """An absent voter whose role was never recorded may be an explicit one."""
    assert view_of(VOTER, replace(ABSENT, role=""), LEARNER).next_change() is None


def a_vote_stays_for_a_minute() -> None:
    """A restart must not cost a voter its vote."""
    members = test_placement.in_zones("abca")
    test_placement.test_vote_leaves_after_a_minute_and_returns_after_another(members, "paxos")


def a_hung_disk_gets_no_vote() -> None:
    """In an idle cluster, only a new entry reveals a hung disk."""
    test_placement.test_learner_whose_disk_hangs_in_an_idle_cluster_is_not_promoted("removal")


def a_full_disk_replaces_nobody() -> None:
    """A learner that cannot store entries must not cause a demotion."""
    assert view_of(VOTER, ABSENT, Peer(votes=False, disk_full=True)).next_change() is None


def a_late_answer_is_of_a_former_life() -> None:
    """After a restart, a late response to an earlier read must not confirm a new read."""

    def follower(life: int) -> tuple[Node, MemoryLog]:
        log = MemoryLog()
        node = Node(Config(2), log, HardState(1), CONF, 0, random.Random(life))
        node.step(Message(MessageType.HEARTBEAT, 1, 2, 1))
        carry_out(node, log)
        node.read_index(b"read")
        return node, log

    [asked] = carry_out(*follower(1))[0]
    node, log = follower(2)
    carry_out(node, log)
    node.step(Message(MessageType.READ_INDEX_REPLY, 1, 2, 1, ctx=asked.ctx))

    assert carry_out(node, log)[1] == []


def a_tail_that_differs_is_not_acknowledged() -> None:
    """An append that starts below the commit index is skipped; its end is not acknowledged."""
    log = MemoryLog(Entry(index, 1, EntryKind.NORMAL, b"") for index in range(1, 6))
    node = Node(Config(2), log, HardState(1, 0, 3), CONF, 0, random.Random(1))
    theirs = tuple(Entry(index, 1 + (index > 3), EntryKind.NORMAL, b"") for index in range(2, 6))
    node.step(Message(MessageType.APPEND, 1, 2, 2, log_index=1, log_term=1, entries=theirs))

    [reply] = carry_out(node, log)[0]

    assert log.term(reply.log_index) == (1 if reply.log_index <= 3 else 2)


def what_is_applied_already_may_have_been_done() -> None:
    """If a proposal's position is reported after it was applied, its outcome is unknown."""

    async def work() -> None:
        pending = PendingProposals()
        ctx = pending.new_request_id()
        reply = pending.add_proposal(ctx)
        pending.record_position(ProposalPosition(ctx, 5, 1), 7)
        assert await reply is AttemptOutcome.UNKNOWN

    asyncio.run(work())


def reads_are_fresh() -> None:
    """A follower reads while the leader is isolated or crashes. This needs several seeds."""
    for seed in range(1, 9):
        run_drivers(seed)


def a_batch_acts_once() -> None:
    """Duplicate batches in an external store are applied only once."""
    replay = JournalState(new_registry("g"))
    acted = [
        len(replay.apply_batch(position, Batch(1, number, (BatchItem(ItemKind.PROBE),))))
        for position, number in enumerate((1, 2, 1, 2), 1)
    ]
    assert acted == [1, 1, 0, 0]


def who_leads_again_does_not_know() -> None:
    """A renewal from an earlier term is not confirmed, even if the same member leads again."""
    clocks = LeaderTimers()
    clocks.update_term(1, new_registry("g"), 0.0, 0.0)
    assert clocks.is_leader_in(1, 1)
    assert not clocks.is_leader_in(1, 3)


def hide_history_mismatch() -> None:
    """Run the scenario in another_history.txt."""
    blocks = read_blocks((HERE / "another_history.txt").read_text())
    assert [each.outcome for each in play(blocks)] == [each.outcome for each in blocks]


CAUGHT: tuple[tuple[Mutant, Callable[[], None]], ...] = (
    (
        Mutant(
            "call ids are reused after a restart",
            "lb.raft.pending_calls:PendingCalls.__init__",
            (("rng.randrange(1, FIRST_ID_MAX)", "0"),),
            (),
        ),
        a_late_answer_is_of_a_former_life,
    ),
    (
        Mutant(
            "an append from before the commit index is acknowledged to its end",
            "lb.raft.follower:Follower.handle_append",
            (("log_index=state.commit)", "log_index=message.log_index + len(message.entries))"),),
            (),
        ),
        a_tail_that_differs_is_not_acknowledged,
    ),
    (
        Mutant(
            "an applied command is reported as not applied",
            "lb.cluster.embedded.pending_requests:PendingProposals.record_position",
            (("future.set_result(AttemptOutcome.UNKNOWN)", "future.set_result(AttemptOutcome.NOT_APPLIED)"),),
            (),
        ),
        what_is_applied_already_may_have_been_done,
    ),
    (
        Mutant(
            "a read that failed passes for confirmed",
            "lb.cluster.embedded.raft_replica:RaftReplica.read_barrier",
            (("if await future is None:", "if await future or True:"),),
            (),
        ),
        reads_are_fresh,
    ),
    (
        Mutant(
            "a store's late batch frees space for the next one",
            "lb.cluster.stores.journal_replay:JournalState.apply_batch",
            (("max(before, batch.number)", "batch.number"),),
            (),
        ),
        a_batch_acts_once,
    ),
    (
        Mutant(
            "a store's late batch acts twice",
            "lb.cluster.stores.journal_replay:JournalState.apply_batch",
            (("if batch.number <= before:", "if batch.number == before:"),),
            (),
        ),
        a_batch_acts_once,
    ),
    (
        Mutant(
            "a deposed and re-elected leader acknowledges a renewal",
            "lb.registry.expiry_timers:LeaderTimers.is_leader_in",
            (("term == leader_term != 0", "leader_term != 0"),),
            (),
        ),
        who_leads_again_does_not_know,
    ),
    (
        Mutant(
            "what is learned need not follow what is there",
            "lb.raft.follower:Follower.copy_accepted_entries",
            (("if not state.log.matches(message.log_index, message.log_term):", "if False:"),),
            (),
        ),
        hide_history_mismatch,
    ),
    (
        Mutant(
            "a learner with a full disk justifies a demotion",
            "lb.cluster.membership.voter_changes:LeaderView.is_healthy",
            ((" and not report.disk_full", ""),),
            (),
        ),
        a_full_disk_replaces_nobody,
    ),
    (
        Mutant(
            "a voter whose role is unknown is replaced",
            "lb.cluster.membership.voter_changes:LeaderView._movable_voters",
            (('each.role == "auto"', 'each.role != "voter"'),),
            (),
        ),
        an_unknown_role_keeps_its_vote,
    ),
    (
        Mutant(
            "a voter is demoted after 60 ticks instead of 60 seconds",
            "lb.cluster.membership.voter_changes:LeaderView._absent_voter",
            (("peer.silent_ticks >= absence_ticks", "peer.silent_ticks >= 60"),),
            (),
        ),
        a_vote_stays_for_a_minute,
    ),
    (
        Mutant(
            "a leader records its own role as automatic",
            f"{TASKS}._view",
            (("self._own_report()", 'replace(self._own_report(), voter="auto")'),),
            (),
        ),
        test_placement.test_leader_with_an_explicit_role_keeps_its_vote_when_it_is_gone,
    ),
    (
        Mutant(
            "a leader tries to record roles despite its disk problem",
            f"{TASKS}._record_roles",
            ((" or self._replica.disk_problem", ""),),
            (),
        ),
        test_leader_tasks.test_leader_whose_disk_is_nearly_full_still_promotes_a_learner,
    ),
    (
        Mutant(
            "a learner is promoted without storing a new entry",
            f"{TASKS}._probe_disks",
            (("if not self._replica.disk_problem:", "if False:"),),
            (),
        ),
        a_hung_disk_gets_no_vote,
    ),
)


def notices(mutant: Mutant, rule: Callable[[], None]) -> bool:
    """Return whether a scenario fails with the mutant in place."""
    with planted(mutant):
        try:
            rule()
        except BROKEN:
            return True
        except ExceptionGroup as several:  # One of several tasks detected it.
            return several.subgroup(BROKEN) is not None
    return False
