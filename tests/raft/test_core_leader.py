"""The limits that a leader enforces, and how it treats slow, silent and confused peers."""

from typing import Any

import pytest

from lb.raft.leader import PINNED_ELECTIONS_MAX
from lb.raft.membership import MemberChange
from lb.raft.messages import (
    Entry,
    EntryKind,
    LeaderChanging,
    Message,
    MessageType,
    ProgressState,
    ProposalDropped,
)
from lb.raft.node import DropReason
from raft.solo import ELECTION_TICKS, Solo, conf, entries, only, snapshot

# --- Heartbeats and replication ---------------------------------------------------------------


def test_heartbeats_are_sent_at_their_interval() -> None:
    leader = Solo(heartbeat_ticks=3).win()

    assert [len(leader.tick()) for _ in range(7)] == [0, 0, 2, 0, 0, 2, 0]


def test_heartbeat_names_no_round_without_a_read() -> None:
    assert [heartbeat.ctx for heartbeat in Solo().win().tick()] == [b"", b""]


def test_leader_without_a_majority_announces_that_it_steps_down() -> None:
    leader = Solo().win()
    leader.tick(ELECTION_TICKS - 1)

    assert [(each.to, each.reject) for each in only(MessageType.HEARTBEAT, leader.tick())] == [
        (2, True),
        (3, True),
    ]


def test_write_that_commits_nothing_causes_no_work() -> None:
    leader = Solo().win()
    leader.node.propose(b"x", b"x")
    ready = leader.node.ready()
    assert ready.persist

    leader.log.save(ready.persist)
    leader.node.report_persisted(ready.persist.seq)

    assert not leader.node.has_ready()


def test_acknowledgement_resumes_replication_even_if_it_commits_nothing() -> None:
    leader = Solo(voters="12345", inflight_max=1).win("2345")
    leader.propose(b"first")
    leader.propose(b"second")

    [append] = leader.receive(MessageType.APPEND_REPLY, log_index=2)

    assert [entry.data for entry in append.entries] == [b"second"]


@pytest.mark.parametrize(
    ("kind", "fields", "reason"),
    [
        (MessageType.APPEND_REPLY, {"frm": 9}, DropReason.NOT_A_MEMBER),
        (MessageType.APPEND_REPLY, {"log_index": 2}, DropReason.BEYOND_LOG),
        (MessageType.SNAPSHOT_REPLY, {}, DropReason.STALE_RESPONSE),
        (MessageType.PROPOSE, {"entries": entries("00")}, DropReason.MALFORMED),
        (MessageType.PROPOSE, {"entries": (Entry(0, 0, EntryKind.CONF),)}, DropReason.MALFORMED),
        (MessageType.PROPOSE, {"entries": (Entry(0, 0, EntryKind.NORMAL, b"xx"),)}, DropReason.MALFORMED),
    ],
)
def test_impossible_message_is_ignored(kind: MessageType, fields: dict[str, Any], reason: DropReason) -> None:
    leader = Solo(max_entry_bytes=1).win()

    assert leader.receive(kind, **fields) == []
    assert (leader.ignored, leader.log.last) == (reason, 1)


def test_unreachable_stranger_is_ignored() -> None:
    leader = Solo().win()

    leader.node.report_unreachable(9)

    assert leader.node.status().dropped_messages == {DropReason.NOT_A_MEMBER.value: 1}


def test_send_failure_does_not_hold_back_the_next_probe() -> None:
    leader = Solo().win("")
    leader.node.step(Message(MessageType.HEARTBEAT_REPLY, 2, 1, leader.node.term))

    leader.node.report_unreachable(2)

    assert [(each.type, each.to) for each in leader.drain()] == [(MessageType.APPEND, 2)]


# --- Proposals and reads ----------------------------------------------------------------------


def test_uncommitted_bytes_may_reach_their_limit_exactly() -> None:
    leader = Solo(uncommitted_bytes_max=3).win()
    leader.propose(b"x")
    leader.propose(b"xx")

    with pytest.raises(ProposalDropped, match="too many writes"):
        leader.propose(b"x")


def test_forwarded_proposal_is_accepted_up_to_the_limits_and_then_refused() -> None:
    leader = Solo(max_entry_bytes=1, uncommitted_bytes_max=1).win()

    sent = [each for _ in range(2) for each in leader.receive(MessageType.PROPOSE, entries=entries("0"))]

    assert [reply.reject for reply in only(MessageType.PROPOSE_REPLY, sent)] == [False, True]


def test_forwarded_read_beyond_the_limit_is_refused() -> None:
    leader = Solo(calls_max=1).win()
    leader.receive(MessageType.READ_INDEX, ctx=b"first")

    [reply] = leader.receive(MessageType.READ_INDEX, ctx=b"second")

    assert (reply.type, reply.ctx, reply.reject) == (MessageType.READ_INDEX_REPLY, b"second", True)


def test_only_voter_confirms_a_read_without_heartbeats() -> None:
    leader = Solo(voters="1", learners="2").win("2")

    leader.node.read_index(b"read")

    assert leader.drain() == []
    assert [read.ctx for ready in leader.output for read in ready.reads] == [b"read"]


def test_deposed_leader_fails_only_its_own_reads() -> None:
    leader = Solo().win()
    leader.node.read_index(b"own")
    leader.receive(MessageType.READ_INDEX, ctx=b"forwarded")

    leader.receive(MessageType.HEARTBEAT, term=2)

    assert [call.ctx for ready in leader.output for call in ready.dropped] == [b"own"]


# --- Membership changes and transfers ---------------------------------------------------------


def test_removed_leader_refuses_proposals_and_hands_over_to_the_longest_log() -> None:
    leader = Solo(voters="1234").win("234")
    leader.change(MemberChange.REMOVE, 1)
    with pytest.raises(LeaderChanging, match="being removed"):
        leader.propose()

    sent = leader.acknowledge(3) + leader.acknowledge(4)

    assert [each.to for each in only(MessageType.TIMEOUT_NOW, sent)] == [3]


def test_members_do_not_change_during_a_transfer() -> None:
    leader = Solo().win()
    leader.node.transfer_leadership(2)

    with pytest.raises(ProposalDropped, match="transfer is in progress"):
        leader.change(MemberChange.ADD, 4)


def test_repeated_request_does_not_prolong_a_transfer() -> None:
    leader = Solo(check_quorum=False).win()
    leader.node.transfer_leadership(2)
    leader.tick(ELECTION_TICKS - 1)
    assert leader.node.status().transferee == 2

    leader.node.transfer_leadership(2)
    leader.tick()

    assert not leader.node.status().transferee


def test_voter_is_not_removed_if_the_rest_lack_a_majority() -> None:
    leader = Solo(check_quorum=False).win()
    leader.tick(ELECTION_TICKS)
    leader.receive(MessageType.HEARTBEAT_REPLY, 2)

    with pytest.raises(ProposalDropped, match="would lose its quorum"):
        leader.change(MemberChange.REMOVE, 2)
    leader.change(MemberChange.REMOVE, 3)
    assert leader.node.conf == conf("12")


def test_slow_learner_is_promoted_only_after_a_quick_round() -> None:
    leader = Solo(voters="1", learners="2").win("")
    leader.tick(ELECTION_TICKS)
    leader.acknowledge(2)
    with pytest.raises(ProposalDropped, match="has not caught up"):
        leader.change(MemberChange.PROMOTE, 2)

    leader.tick(ELECTION_TICKS - 1)
    leader.receive(MessageType.HEARTBEAT_REPLY)
    leader.change(MemberChange.PROMOTE, 2)

    assert leader.node.conf == conf("12")


@pytest.mark.parametrize("fault", ["silent", "unreachable"])
def test_learner_that_had_caught_up_is_not_promoted_after_a_fault(fault: str) -> None:
    leader = Solo(voters="1", learners="2").win("2")
    if fault == "silent":
        leader.tick(ELECTION_TICKS)
    else:
        leader.node.report_unreachable(2)

    with pytest.raises(ProposalDropped, match="has not caught up"):
        leader.change(MemberChange.PROMOTE, 2)


# --- Snapshots --------------------------------------------------------------------------------


def compacted_leader(**options: Any) -> Solo:
    """Return a leader with a snapshot at index 4, which it sends in chunks of four bytes."""
    return Solo(compacted=4, snapshot_chunk_bytes=4, check_quorum=False, **options).win("2")


def offsets(sent: list[Message]) -> list[int]:
    return [message.chunk.offset for message in sent if message.chunk]


def begin_transfer(leader: Solo) -> Solo:
    """Report that member 3 has an empty log."""
    assert offsets(leader.receive(MessageType.APPEND_REPLY, 3, log_index=4, reject=True)) == [0]
    return leader


def confirm(leader: Solo, received: int, index: int = 4) -> list[int]:
    """Report how many bytes member 3 has, and return the offsets of the chunks that follow."""
    sent = leader.receive(MessageType.SNAPSHOT_REPLY, 3, log_index=index, log_term=1, hint_index=received)
    return offsets(sent)


def ticks_with_chunks(leader: Solo, ticks: int) -> list[int]:
    """Let time pass while member 3 answers only heartbeats."""
    return [
        tick
        for tick in range(1, ticks + 1)
        if offsets(leader.receive(MessageType.HEARTBEAT_REPLY, 3) + leader.tick())
    ]


def take_snapshot(leader: Solo) -> int:
    """Take a snapshot at index 6, and return how far the log may be compacted."""
    leader.propose()
    leader.acknowledge(2)
    leader.log.put_snapshot(snapshot(6, term=2))
    return leader.node.prepare_safe_compaction_index(6)


def test_transfer_to_a_silent_member_starts_only_when_it_answers_a_heartbeat() -> None:
    leader = compacted_leader()
    leader.node.step(Message(MessageType.APPEND_REPLY, 3, 1, leader.node.term, log_index=4, reject=True))
    for _ in range(ELECTION_TICKS):
        leader.node.tick()

    assert offsets(leader.drain()) == []
    assert confirm(leader, 4) == []
    assert offsets(leader.receive(MessageType.HEARTBEAT_REPLY, 3)) == [0]


def test_chunk_is_resent_less_and_less_often_until_the_transfer_restarts() -> None:
    leader = begin_transfer(compacted_leader(election_ticks=2))

    assert ticks_with_chunks(leader, 130) == [2, 6, 14, 30, 62, 126, 128]


def test_chunk_is_not_resent_to_a_silent_member() -> None:
    assert offsets(begin_transfer(compacted_leader()).tick(2 * ELECTION_TICKS)) == []


def test_progress_resets_the_time_until_a_chunk_is_resent() -> None:
    leader = begin_transfer(compacted_leader())
    assert ticks_with_chunks(leader, ELECTION_TICKS) == [ELECTION_TICKS]

    assert confirm(leader, 4) == [4]

    assert ticks_with_chunks(leader, ELECTION_TICKS) == [ELECTION_TICKS]


@pytest.mark.parametrize(
    ("index", "received", "waited", "chunks", "reason"),
    [
        (4, 8, 0, [8], None),
        (4, 10, 0, [], None),
        (4, 11, 0, [], DropReason.BEYOND_LOG),
        (3, 8, 0, [], DropReason.STALE_RESPONSE),
        (4, 4, ELECTION_TICKS, [], DropReason.STALE_RESPONSE),
        (4, 0, ELECTION_TICKS - 1, [], DropReason.STALE_RESPONSE),  # The reply may only be late.
        (4, 0, ELECTION_TICKS, [0], None),  # The member has lost what it had received.
    ],
)
def test_reply_to_the_second_chunk(
    index: int, received: int, waited: int, chunks: list[int], reason: DropReason | None
) -> None:
    leader = begin_transfer(compacted_leader())
    leader.tick()
    confirm(leader, 4)
    leader.tick(waited)

    assert (confirm(leader, received, index), leader.ignored) == (chunks, reason)


def test_late_acknowledgement_of_old_entries_does_not_restart_a_transfer() -> None:
    leader = begin_transfer(compacted_leader())

    assert leader.receive(MessageType.APPEND_REPLY, 3, log_index=3) == []
    assert leader.node.status().peers[3].state is ProgressState.SNAPSHOT


@pytest.mark.parametrize(("silence", "limit"), [(ELECTION_TICKS - 1, 4), (ELECTION_TICKS, 6)])
def test_transfer_holds_back_compaction_only_while_its_member_answers(silence: int, limit: int) -> None:
    leader = begin_transfer(compacted_leader())
    leader.tick(silence)

    assert take_snapshot(leader) == limit


def test_transfer_holds_back_compaction_for_a_limited_time() -> None:
    leader = compacted_leader(election_ticks=2)
    leader.tick(7)
    leader.node.prepare_safe_compaction_index(4)
    ticks_with_chunks(begin_transfer(leader), 2 * PINNED_ELECTIONS_MAX - 1)
    assert take_snapshot(leader) == 4

    ticks_with_chunks(leader, 1)

    assert leader.node.prepare_safe_compaction_index(6) == 6


def test_transfer_does_not_hold_back_a_log_that_has_already_lost_its_entries() -> None:
    leader = begin_transfer(compacted_leader())
    take_snapshot(leader)

    leader.log.compact(5)

    assert leader.node.prepare_safe_compaction_index(6) == 6
