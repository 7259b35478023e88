"""What a member tells its driver and its callers, whatever its role."""

from collections.abc import Callable

import pytest

from lb.raft.membership import ConfChange, MemberChange
from lb.raft.messages import (
    Entry,
    EntryKind,
    FailedCallOutcome,
    Message,
    MessageType,
    NotLeader,
    ProposalDropped,
    ProposalPosition,
    Role,
    SoftState,
)
from lb.raft.node import CALL_ELECTIONS_MAX, DropReason, Node
from lb.raft.outbox import WAITING_MAX
from lb.raft.progress import make_snapshot_chunk
from raft.solo import ELECTION_TICKS, Solo, conf, entries, follower, snapshot

ADD = ConfChange(MemberChange.ADD, 4)


def failures(member: Solo) -> list[tuple[bytes, FailedCallOutcome]]:
    return [(call.ctx, call.outcome) for ready in member.output for call in ready.dropped]


# --- Messages ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("frm", "to", "reason"),
    [(2, 3, DropReason.WRONG_RECIPIENT), (1, 1, DropReason.FROM_SELF), (0, 1, DropReason.FROM_SELF)],
)
def test_misaddressed_message_does_not_change_the_term(frm: int, to: int, reason: DropReason) -> None:
    node = Solo().node

    node.step(Message(MessageType.HEARTBEAT, frm, to, term=5))

    assert (node.term, node.status().dropped_messages) == (0, {reason.value: 1})


def test_second_leader_of_a_term_is_ignored() -> None:
    member = follower()

    member.receive(MessageType.APPEND, 3, log_index=1, log_term=1, entries=entries("1", start=2))

    assert (member.ignored, member.node.leader, member.log.last) == (DropReason.SECOND_LEADER, 2, 1)


def test_only_a_heartbeat_announces_that_the_leader_steps_down() -> None:
    member = follower()

    member.receive(MessageType.APPEND, reject=True)
    assert member.node.leader == 2
    member.receive(MessageType.HEARTBEAT, reject=True)
    assert not member.node.leader


def test_commit_index_beyond_the_log_shows_that_entries_are_lost() -> None:
    member = follower()
    assert not member.node.has_lost_entries

    member.receive(MessageType.HEARTBEAT, commit=2)

    assert member.node.has_lost_entries


def test_replies_beyond_the_limit_of_the_outbox_are_counted() -> None:
    state = Solo().node.state

    for _ in range(WAITING_MAX + 1):
        state.send(MessageType.APPEND_REPLY, 2)

    assert state.drop_counts == {DropReason.OUTBOX_FULL: 1}


# --- Calls ------------------------------------------------------------------------------------


def test_proposal_may_have_exactly_the_maximum_size() -> None:
    member = follower(max_entry_bytes=2)

    assert [sent.entries for sent in member.propose(b"xx")] == [(Entry(0, 0, EntryKind.NORMAL, b"xx"),)]
    with pytest.raises(ProposalDropped, match="too large"):
        member.propose(b"xxx")


@pytest.mark.parametrize(
    "call",
    [
        lambda node: node.propose(b"y", b"y"),
        lambda node: node.propose_conf(ADD, b"add"),
        lambda node: node.read_index(b"read"),
    ],
    ids=["proposal", "membership change", "read"],
)
def test_leader_limits_its_pending_calls(call: Callable[[Node], None]) -> None:
    leader = Solo(calls_max=1).win()
    leader.propose()

    with pytest.raises(ProposalDropped, match="too many calls"):
        call(leader.node)


def test_proposal_that_a_write_commits_no_longer_counts_as_pending() -> None:
    leader = Solo(voters="1", calls_max=1).win("")

    leader.propose()
    leader.propose()

    assert leader.node.commit == 3


def test_follower_refuses_a_membership_change() -> None:
    with pytest.raises(NotLeader):
        follower().node.propose_conf(ADD, b"add")


@pytest.mark.parametrize(
    ("call", "kind"),
    [
        (MessageType.PROPOSE, MessageType.PROPOSE_REPLY),
        (MessageType.READ_INDEX, MessageType.READ_INDEX_REPLY),
    ],
)
def test_follower_refuses_a_forwarded_call(call: MessageType, kind: MessageType) -> None:
    [reply] = follower().receive(call, 3, ctx=b"id")

    assert (reply.type, reply.to, reply.ctx, reply.reject) == (kind, 3, b"id", True)


def test_forwarded_proposal_gets_its_position_once() -> None:
    member = follower()
    [call] = member.propose()

    for _ in range(2):
        member.receive(MessageType.PROPOSE_REPLY, ctx=call.ctx, log_index=2, log_term=1)

    assert [each for ready in member.output for each in ready.positions] == [ProposalPosition(b"x", 2, 1)]
    assert member.ignored is DropReason.UNKNOWN_CALL


def test_refused_read_is_not_done_but_a_refused_proposal_may_be() -> None:
    member = follower()
    member.node.read_index(b"read")
    read, proposal = member.propose()

    member.receive(MessageType.READ_INDEX_REPLY, ctx=read.ctx, reject=True)
    member.receive(MessageType.PROPOSE_REPLY, ctx=proposal.ctx, reject=True)

    assert failures(member) == [(b"read", FailedCallOutcome.NOT_APPLIED), (b"x", FailedCallOutcome.UNKNOWN)]


def test_forwarded_call_times_out_although_the_leader_is_alive() -> None:
    member = follower()
    member.propose()
    for _ in range(CALL_ELECTIONS_MAX * ELECTION_TICKS):
        assert not failures(member)
        member.receive(MessageType.HEARTBEAT)
        member.tick()

    assert failures(member) == [(b"x", FailedCallOutcome.UNKNOWN)]


@pytest.mark.parametrize(
    ("pre_vote", "event"),
    [(True, Node.campaign), (False, Node.campaign), (True, lambda node: node.report_peer_exited(2))],
    ids=["pre-vote", "election", "exit"],
)
def test_forwarded_call_fails_when_the_leader_is_given_up(
    pre_vote: bool, event: Callable[[Node], None]
) -> None:
    member = follower(pre_vote=pre_vote)
    member.propose()

    event(member.node)
    member.drain()

    assert failures(member) == [(b"x", FailedCallOutcome.UNKNOWN)]


def test_transfer_is_not_requested_without_a_leader() -> None:
    member = Solo()

    member.node.transfer_leadership(2)

    assert member.drain() == []
    assert member.node.status().dropped_messages == {DropReason.WRONG_ROLE.value: 1}


# --- The driver -------------------------------------------------------------------------------


def test_change_of_leader_is_reported_once() -> None:
    node = follower().node

    node.report_peer_exited(2)

    assert node.has_ready()
    assert [node.ready().soft for _ in range(2)] == [SoftState(Role.FOLLOWER, 0), None]


def test_follower_keeps_a_leader_that_it_cannot_send_to() -> None:
    node = follower().node

    node.report_unreachable(2)

    assert node.leader == 2


@pytest.mark.parametrize("event", [Node.campaign, lambda node: node.report_peer_exited(1)])
def test_leader_does_not_depose_itself(event: Callable[[Node], None]) -> None:
    node = Solo().win().node

    event(node)

    assert (node.role, node.term) == (Role.LEADER, 1)


def test_next_batch_is_handed_over_only_when_the_last_one_is_applied() -> None:
    node = Solo("11", apply_bytes_max=1).node
    node.step(Message(MessageType.HEARTBEAT, 2, 1, term=1, commit=2))

    assert [node.ready().apply for _ in range(2)] == [entries("1"), ()]
    node.report_applied(1)
    assert node.ready().apply == entries("1", start=2)


def test_snapshot_overtakes_entries_that_are_still_being_written() -> None:
    member = follower()
    member.disk_waits = True
    member.receive(MessageType.APPEND, log_index=1, log_term=1, entries=entries("1", start=2))
    member.receive(MessageType.SNAPSHOT, chunk=make_snapshot_chunk(snapshot(9), 0, 10))
    assert not member.node.can_start_election

    member.disk_waits = False
    member.drain()

    assert (member.node.status().stable, member.node.applied_index) == (9, 9)


def test_members_in_a_snapshot_replace_the_bootstrap_members() -> None:
    assert Solo(voters="1", compacted=4).node.conf == conf("123")


def test_compaction_discards_older_member_lists() -> None:
    leader = Solo(voters="1").win("")
    leader.change(MemberChange.ADD, 4)
    leader.log.put_snapshot(snapshot(2))

    assert leader.node.prepare_safe_compaction_index(2) == 2

    with pytest.raises(AssertionError, match="no longer stored"):
        leader.node.conf_at(1)
