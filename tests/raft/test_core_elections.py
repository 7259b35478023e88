"""The rules of an election that a healthy group rarely needs: timeouts, late replies and Paxos promises."""

import random
from typing import Any

import pytest

from lb.raft.election import paxos_promise_fields
from lb.raft.election_timer import ElectionTimer
from lb.raft.log import Log, MemoryLog
from lb.raft.membership import MemberChange
from lb.raft.messages import Message, MessageType, Role
from lb.raft.node import DropReason
from lb.raft.progress import make_snapshot_chunk
from raft.group import Latest
from raft.solo import ELECTION_TICKS, Solo, change, entries, follower, only, snapshot

# --- Timeouts ---------------------------------------------------------------------------------


class Earliest(random.Random):
    """A random source that always returns the minimum."""

    def randrange(self, start: int, stop: int | None = None, step: int = 1) -> int:
        return start


@pytest.mark.parametrize(
    ("election_ticks", "rng", "timeouts"),
    [
        (64, Earliest(), [5, 9, 17, 64, 64]),
        (64, Latest(), [16, 32, 64, 127, 127]),
        (4, Latest(), [2, 4, 7, 7, 7]),
    ],
)
def test_short_timeout_doubles_until_it_is_normal(
    election_ticks: int, rng: random.Random, timeouts: list[int]
) -> None:
    timer = ElectionTimer(election_ticks, rng)
    timer.use_short_timeout(now=100)
    drawn = []
    for _ in timeouts:
        drawn.append(timer.deadline - 100)
        timer.back_off()
        timer.restart(now=100)

    assert drawn == timeouts


def test_short_timeout_is_not_postponed_by_more_news_of_a_missing_leader() -> None:
    timer = ElectionTimer(64, Latest())
    timer.restart(now=90)
    timer.use_short_timeout(now=100)
    timer.use_short_timeout(now=110)

    assert (timer.started_at, timer.deadline) == (90, 116)


# --- Pre-votes --------------------------------------------------------------------------------


def test_rejections_count_as_having_reached_a_majority() -> None:
    member = Solo("1")
    member.campaign()
    assert [request.reject for request in member.campaign()] == [True, True]

    member.receive(MessageType.PRE_VOTE_REPLY, reject=True)

    assert [request.reject for request in member.campaign()] == [False, False]


def test_pre_vote_for_another_term_is_not_counted() -> None:
    member = Solo("3")
    member.campaign()

    member.receive(MessageType.PRE_VOTE_REPLY, term=3)

    assert (member.ignored, member.node.role) == (DropReason.STALE_RESPONSE, Role.PRE_CANDIDATE)


@pytest.mark.parametrize(("last", "campaigns"), [(1, True), (0, False)], ids=["granted", "refused"])
def test_member_campaigns_early_if_it_supports_a_candidate_that_reaches_no_majority(
    last: int, campaigns: bool
) -> None:
    member = Solo("1")

    member.receive(MessageType.PRE_VOTE, term=2, log_index=last, log_term=last, reject=True)

    assert bool(member.tick(2)) is campaigns


# --- Votes ------------------------------------------------------------------------------------


def test_pre_candidate_that_grants_a_vote_stops_campaigning() -> None:
    member = Solo("1")
    member.campaign()

    member.receive(MessageType.VOTE, log_index=1, log_term=1)

    assert (member.node.vote, member.node.role) == (2, Role.FOLLOWER)


def test_no_vote_is_granted_in_a_term_that_has_a_leader() -> None:
    [reply] = follower().receive(MessageType.VOTE, 3, log_index=1, log_term=1)

    assert reply.reject


@pytest.mark.parametrize("role", [Role.LEADER, Role.FOLLOWER])
def test_vote_requests_are_ignored_as_long_as_the_leader_is_heard(role: Role) -> None:
    member = Solo().win() if role is Role.LEADER else follower()
    for _ in range(2 * ELECTION_TICKS):
        member.receive(MessageType.HEARTBEAT_REPLY if role is Role.LEADER else MessageType.HEARTBEAT)
        member.tick()

    member.receive(MessageType.VOTE, 3, term=2, log_index=1, log_term=1)

    assert (member.ignored, member.node.term) == (DropReason.IN_LEASE, 1)


# --- Paxos promises ---------------------------------------------------------------------------


def candidate(terms: str = "", **options: Any) -> Solo:
    """Return a Paxos candidate in term 7."""
    settings: dict[str, Any] = {"election": "paxos", "pre_vote": False} | options
    member = Solo(terms, **settings)
    member.campaign()
    return member


def promise(member: Solo, end: tuple[int, int], frm: int = 2, **fields: Any) -> list[Message]:
    """Deliver the promise of a voter whose log ends at (term, index)."""
    return member.receive(MessageType.VOTE_REPLY, frm, hint_term=end[0], hint_index=end[1], **fields)


@pytest.mark.parametrize(("last", "wanted"), [(1, 0), (2, 1)], ids=["raft", "up-to-date"])
def test_promise_is_empty_if_the_candidate_needs_no_entries(last: int, wanted: int) -> None:
    request = Message(MessageType.VOTE, 2, 1, 2, log_index=last, log_term=1, hint_index=wanted)

    assert paxos_promise_fields(Log(MemoryLog(entries("11"))), request, 100) == {}


def test_promise_offers_a_snapshot_that_is_still_being_written() -> None:
    log = Log(MemoryLog((), snapshot(4)))
    log.restore(snapshot(9))

    fields = paxos_promise_fields(log, Message(MessageType.VOTE, 2, 1, 2, hint_index=1), 100)

    assert fields["chunk"].meta.index == 9


@pytest.mark.parametrize(("election", "wanted"), [("paxos", (1, 4)), ("raft", (0, 0))])
def test_only_a_paxos_candidate_asks_for_the_rest_of_a_snapshot(
    election: str, wanted: tuple[int, int]
) -> None:
    member = candidate(election=election)

    [request] = promise(member, (1, 9), log_index=3, chunk=make_snapshot_chunk(snapshot(9), 0, 4))

    assert (request.hint_index, request.hint_term) == wanted


def test_candidate_leads_only_when_the_copied_snapshot_is_durable() -> None:
    member = candidate()
    member.disk_waits = True
    promise(member, (1, 9), chunk=make_snapshot_chunk(snapshot(9), 0, 10))
    roles = [member.node.role]

    member.disk_waits = False
    member.drain()

    assert [*roles, member.node.role] == [Role.CANDIDATE, Role.LEADER]


@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        (MessageType.PRE_VOTE_REPLY, {"hint_index": 1}),
        (MessageType.VOTE_REPLY, {"hint_index": 1, "reject": True}),
        (MessageType.VOTE_REPLY, {}),
    ],
)
def test_entries_are_copied_only_from_a_promise(kind: MessageType, fields: dict[str, Any]) -> None:
    member = candidate(voters="12345", pre_vote=kind is MessageType.PRE_VOTE_REPLY)

    member.receive(kind, term=7, hint_term=1, entries=entries("1"), **fields)

    assert (member.ignored, member.log.last) == (None, 0)


def test_entries_are_copied_only_from_the_most_up_to_date_voter() -> None:
    member = candidate(voters="12345")
    promise(member, (2, 5), entries=entries("1"))

    promise(member, (1, 3), frm=3, entries=entries("111"))

    assert member.log.last == 1


@pytest.mark.parametrize(
    ("end", "fields"),
    [((1, 3), {"entries": entries("111")}), ((2, 2), {"chunk": make_snapshot_chunk(snapshot(1), 0, 10)})],
)
def test_nothing_is_copied_from_a_voter_that_is_not_ahead(
    end: tuple[int, int], fields: dict[str, Any]
) -> None:
    member = candidate("12", voters="12345")

    promise(member, end, **fields)

    assert (member.log.last, member.log.term(2), member.node.commit) == (2, 2, 0)


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"log_index": 1, "log_term": 1, "entries": entries("2", start=3)}, DropReason.MALFORMED),
        ({"entries": entries("22")}, DropReason.STALE_RESPONSE),  # It would replace a committed entry.
        ({"log_index": 1, "log_term": 1}, None),
    ],
)
def test_promise_without_usable_entries_is_not_followed_up(
    fields: dict[str, Any], reason: DropReason | None
) -> None:
    member = candidate("1", commit=1)

    assert promise(member, (2, 3), **fields) == []
    assert (member.ignored, member.node.role, member.log.last) == (reason, Role.CANDIDATE, 1)


def test_candidate_that_has_caught_up_asks_only_the_voters_that_it_has_learnt_of() -> None:
    member = candidate()
    joins = (change(1, 1, MemberChange.ADD, 4), change(2, 1, MemberChange.PROMOTE, 4))

    sent = promise(member, (1, 2), entries=joins)

    assert [request.to for request in only(MessageType.VOTE, sent)] == [3, 4]


@pytest.mark.parametrize(
    "fields", [{"entries": entries("1")}, {"chunk": make_snapshot_chunk(snapshot(9), 0, 4)}]
)
def test_candidate_does_not_time_out_while_it_catches_up(fields: dict[str, Any]) -> None:
    member = candidate()

    for _ in range(2 * ELECTION_TICKS):
        member.tick()
        promise(member, (1, 9), **fields)

    assert (member.node.role, member.node.term) == (Role.CANDIDATE, 7)


def test_refusal_carries_no_entries() -> None:
    [reply] = follower().receive(MessageType.VOTE, 3, hint_index=1)

    assert (reply.reject, reply.entries) == (True, ())
