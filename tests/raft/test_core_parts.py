"""Unit tests for the components of the consensus core."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.raft.log import Compacted, Log, MemoryLog, Unavailable
from lb.raft.membership import (
    CONTEXT_BYTES_MAX,
    LEARNERS_MAX,
    BadConfChangeError,
    ConfChange,
    MemberChange,
    MembershipHistory,
    apply_conf_change,
    decode_conf_change,
)
from lb.raft.messages import (
    ConfState,
    Entry,
    EntryKind,
    FailedCallOutcome,
    ProgressState,
    ProposalDropped,
    SnapMeta,
    Snapshot,
)
from lb.raft.pending_calls import PendingCalls
from lb.raft.progress import Inflights, Progress
from lb.raft.quorum import VoteResult, quorum_index, tally_votes
from lb.raft.read_index import ReadIndexQueue, ReadRequest
from raft.solo import change, conf, entries, snapshot

# --- Quorums ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("numbers", "voters", "index"),
    [
        ("9", "1", 9),
        ("95", "12", 5),
        ("957", "123", 7),
        ("9571", "1234", 5),
        ("99", "123", 9),  # The third voter's index is unknown.
        ("1119", "123", 1),  # 4 is not a voter.
        ("9", "", 0),
    ],
)
def test_quorum_index(numbers: str, voters: str, index: int) -> None:
    known = {member: int(number) for member, number in enumerate(numbers, 1)}

    assert quorum_index(known, frozenset(map(int, voters))) == index


@pytest.mark.parametrize(
    ("votes", "result"),
    [
        ("y", VoteResult.PENDING),
        ("yy", VoteResult.WON),
        ("nn", VoteResult.LOST),
        ("yn", VoteResult.PENDING),
        ("n--y", VoteResult.PENDING),  # 4 has no vote.
        ("yn-y", VoteResult.PENDING),
    ],
)
def test_vote_tally_with_three_voters(votes: str, result: VoteResult) -> None:
    given_votes = {voter: vote == "y" for voter, vote in enumerate(votes, 1) if vote != "-"}

    assert tally_votes(given_votes, frozenset({1, 2, 3})) is result


@given(st.lists(st.integers(0, 20), min_size=1, max_size=7))
def test_quorum_index_is_the_highest_index_on_a_majority(numbers: list[int]) -> None:
    known = dict(enumerate(numbers, 1))
    index = quorum_index(known, known)

    assert sum(number >= index for number in numbers) * 2 > len(numbers)
    assert sum(number > index for number in numbers) * 2 <= len(numbers)


# --- The log ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("up_to", "count", "max_bytes", "place"),
    [(9, 3, 1 << 20, 6), (9, 9, 1 << 20, 4), (9, 9, 0, 9), (9, 0, 1 << 20, 9), (5, 9, 0, 5)],
)
def test_retained_log_is_bounded_by_count_and_bytes(
    up_to: int, count: int, max_bytes: int, place: int
) -> None:
    log = MemoryLog(entries("111111", 5), Snapshot(SnapMeta(4, 1), b""))

    assert log.retained_tail_start(up_to, count, max_bytes) == place
    two = 2 * entries("1")[0].size
    assert log.retained_tail_start(up_to, 9, two) == max(up_to - 2, 4)


def test_unstable_tail_overrides_entries_on_disk() -> None:
    log = Log(MemoryLog(entries("1112")))
    log.truncate_from(3)
    log.append(entries("33", start=3))

    assert [log.term(index) for index in range(5)] == [0, 1, 1, 3, 3]
    assert (log.last, log.last_term, log.stable) == (4, 3, 2)
    assert [entry.term for entry in log.entries(1, 5, 1000)] == [1, 1, 3, 3]
    assert log.take_entries_to_persist() == entries("33", start=3)
    assert not log.take_entries_to_persist()
    with pytest.raises(Unavailable):
        log.term(5)


def test_pages_have_at_least_one_entry_and_cross_from_disk_to_tail() -> None:
    log = Log(MemoryLog(entries("11")))
    log.append(entries("11", start=3))
    size = entries("1")[0].size

    assert [len(log.entries(1, 5, limit)) for limit in (0, size, 2 * size, 3 * size)] == [1, 1, 2, 3]
    assert not log.entries(5, 5, 1000)


def test_compaction_keeps_only_the_term_of_the_snapshot_index() -> None:
    view = MemoryLog(entries("1123"))
    view.put_snapshot(Snapshot(SnapMeta(3, 2, conf("1")), b""))
    view.compact(2)
    log = Log(view)

    assert (log.first, log.last, log.term(2), log.term(3)) == (3, 4, 1, 2)
    with pytest.raises(Compacted):
        log.term(1)
    with pytest.raises(Compacted):
        log.entries(2, 4, 1000)
    with pytest.raises(AssertionError, match="only entries in a snapshot can be compacted"):
        view.compact(4)


@pytest.mark.parametrize(
    ("terms", "index", "term", "place"),
    [
        ("1144", 4, 4, (4, 4)),
        ("1144", 9, 4, (4, 4)),  # Past the end.
        ("1144", 4, 3, (2, 1)),  # A whole term is skipped in one step.
        ("1144", 4, 0, (0, 0)),
        ("", 3, 2, (0, 0)),
    ],
)
def test_last_possible_matching_index_is_found(
    terms: str, index: int, term: int, place: tuple[int, int]
) -> None:
    assert Log(MemoryLog(entries(terms))).find_conflict_by_term(index, term) == place


def test_a_candidate_needs_the_later_term_or_then_the_longer_log() -> None:
    log = Log(MemoryLog(entries("122")))

    assert [log.is_up_to_date(index, term) for index, term in ((3, 2), (4, 2), (1, 3), (2, 2), (9, 1))] == [
        True,
        True,
        True,
        False,
        False,
    ]


def test_every_range_is_read_alike_from_disk_and_tail() -> None:
    log = Log(MemoryLog(entries("111")))
    log.append(entries("111", start=4))

    for lo in range(1, 8):
        for hi in range(lo, 8):
            assert tuple(log.entries(lo, hi, 1000)) == entries("111111")[lo - 1 : hi - 1]


def test_page_does_not_skip_an_entry_that_is_too_large() -> None:
    log = Log(MemoryLog((*entries("1"), Entry(2, 1, EntryKind.NORMAL, bytes(1000)))))
    log.append(entries("1", start=3))

    assert tuple(log.entries(1, 4, 100)) == entries("1")


def test_truncation_on_disk_also_removes_the_tail() -> None:
    log = Log(MemoryLog(entries("11")))
    log.append(entries("1", start=3))

    log.truncate_from(2)

    assert log.last == 1


def test_only_the_written_part_of_the_tail_becomes_stable() -> None:
    view = MemoryLog(entries("11"))
    log = Log(view)
    log.append(entries("111", start=3))
    view.append(entries("1", start=3))

    log.stable_to(3, 1)
    log.stable_to(1, 1)

    assert (log.stable, log.last) == (3, 5)


def test_snapshot_replaces_the_log_before_it_is_written() -> None:
    log = Log(MemoryLog(entries("11")))
    log.append(entries("1", start=3))

    log.restore(snapshot(5, term=2))

    assert (log.first, log.last, log.has_entries_to_persist) == (6, 5, False)
    assert log.find_conflict_by_term(5, 1) == (4, 0)
    with pytest.raises(Compacted):
        log.entries(1, 3, 1000)
    log.append(entries("2", start=6))
    assert tuple(log.entries(6, 7, 1000)) == entries("2", start=6)


def test_log_that_starts_before_its_snapshot_can_be_compacted_further() -> None:
    view = MemoryLog(entries("1111", start=3), snapshot(5), base=(2, 1))

    view.compact(4)
    view.compact(3)

    assert tuple(view.entries(view.first, view.last + 1, 1000)) == entries("11", start=5)
    with pytest.raises(Unavailable):
        view.entries(5, 8, 1000)


# --- Progress ---------------------------------------------------------------------------------


def progress(last: int = 10) -> Progress:
    return Progress(last, Inflights(count_max=2, bytes_max=1000), now=0)


def test_rejection_counts_only_for_the_outstanding_probe() -> None:
    peer = progress()

    assert not peer.on_append_rejected(rejected=7, hint=3)  # The probe was for index 10.
    assert peer.on_append_rejected(rejected=10, hint=3)
    assert peer.next == 4
    assert not peer.on_append_rejected(rejected=10, hint=1)  # A duplicate rejection.
    assert peer.next == 4


def test_acknowledged_entries_are_never_probed_again() -> None:
    peer = progress()
    assert peer.on_append_accepted(5)
    peer.become_replicate()
    peer.on_entries_sent(entries("11", start=6))

    assert not peer.on_append_accepted(4)
    assert not peer.on_append_rejected(rejected=5, hint=0)
    assert peer.on_append_rejected(rejected=7, hint=0)
    assert (peer.state, peer.match, peer.next) == (ProgressState.PROBE, 5, 6)


def test_full_window_pauses_until_an_acknowledgement() -> None:
    peer = progress(last=0)
    peer.on_append_accepted(0)
    peer.become_replicate()

    paused = []
    for index in (1, 2):
        peer.on_entries_sent(entries("1", start=index))
        paused.append(peer.paused)
    assert peer.on_append_accepted(1)
    paused.append(peer.paused)

    assert paused == [False, True, False]
    assert len(peer.inflights) == 1


def test_a_learner_keeps_up_when_a_round_is_short() -> None:
    peer = progress(last=10)
    assert not peer.is_caught_up(now=0, timeout_ticks=10)
    peer.on_append_accepted(10)
    peer.become_replicate()
    peer.update_catch_up_round(last=50, now=30)
    assert not peer.is_caught_up(now=30, timeout_ticks=10)  # The first round took 30 ticks.
    peer.on_append_accepted(50)
    peer.update_catch_up_round(last=55, now=35)
    assert peer.is_caught_up(now=35, timeout_ticks=10)
    assert peer.is_caught_up(now=44, timeout_ticks=10)
    assert not peer.is_caught_up(now=45, timeout_ticks=10)  # The current round has stalled.


def test_round_ends_only_when_the_learner_has_its_entries() -> None:
    peer = progress(last=10)
    peer.on_append_accepted(9)
    peer.become_replicate()

    peer.update_catch_up_round(last=10, now=1)

    assert not peer.is_caught_up(now=1, timeout_ticks=10)


def test_peer_is_silent_after_exactly_one_timeout() -> None:
    assert [progress().status(now, timeout_ticks=10).recent_active for now in (9, 10)] == [True, False]


def test_window_is_limited_by_bytes() -> None:
    window = Inflights(count_max=9, bytes_max=100)
    for _ in range(2):
        window.add(last=1, size=99)
        full = [window.is_full]
        window.add(last=2, size=1)
        full.append(window.is_full)
        window.free_up_to(1)
        window.add(last=3, size=98)

        assert [*full, window.is_full] == [False, True, False]
        window.clear()


def replicating(match: int) -> Progress:
    peer = progress()
    peer.on_append_accepted(match)
    peer.become_replicate()
    return peer


def test_message_stays_in_flight_until_its_last_entry_is_acknowledged() -> None:
    peer = replicating(match=5)
    peer.on_entries_sent(entries("11", start=6))

    assert peer.on_append_accepted(6)

    assert len(peer.inflights) == 1
    assert not peer.on_append_accepted(6)


def test_replication_continues_after_the_last_acknowledged_entry() -> None:
    peer = replicating(match=5)
    assert peer.next == 6

    peer.on_append_accepted(8)  # A reply to a message from before the probe.

    assert peer.next == 9


@pytest.mark.parametrize("hint", [0, 5, 8])
def test_rejection_during_replication_returns_to_the_last_acknowledged_entry(hint: int) -> None:
    peer = replicating(match=5)
    peer.on_entries_sent(entries("1111", start=6))

    assert peer.on_append_rejected(rejected=9, hint=hint)

    assert peer.next == 6


def test_probe_never_goes_back_beyond_an_acknowledged_entry() -> None:
    peer = progress()
    peer.on_append_accepted(5)

    assert peer.on_append_rejected(rejected=10, hint=0)

    assert peer.next == 6


def test_rejection_does_not_disturb_a_snapshot_transfer() -> None:
    peer = progress()
    peer.become_snapshot(snapshot(9), now=0)

    assert not peer.on_append_rejected(rejected=10, hint=3)


def test_probing_again_keeps_the_position_and_sends_at_once() -> None:
    peer = progress()
    peer.needs_flush = False
    peer.on_entries_sent(())

    peer.become_probe()

    assert (peer.next, peer.paused, peer.needs_flush) == (11, False, True)


# --- Members ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("before", "what", "member", "after"),
    [
        (conf("123"), MemberChange.ADD, 4, conf("123", "4")),
        (conf("123", "4"), MemberChange.PROMOTE, 4, conf("1234")),
        (conf("1234"), MemberChange.REMOVE, 1, conf("234")),
        (conf("12", "3"), MemberChange.REMOVE, 3, conf("12")),
        (conf("123456", "7"), MemberChange.PROMOTE, 7, conf("1234567")),
        (conf("123"), MemberChange.ADD, 3, None),
        (conf("1"), MemberChange.ADD, 1, None),
        (conf("123"), MemberChange.PROMOTE, 4, None),  # A voter must first be a learner.
        (conf("123"), MemberChange.REMOVE, 4, None),
        (conf("1"), MemberChange.REMOVE, 1, None),
        (conf("1234567", "8"), MemberChange.PROMOTE, 8, None),
    ],
)
def test_membership_changes_are_validated(
    before: ConfState, what: MemberChange, member: int, after: ConfState | None
) -> None:
    data = ConfChange(what, member, b"name").encode()
    assert decode_conf_change(data) == ConfChange(what, member, b"name")

    if after is None:
        with pytest.raises(BadConfChangeError):
            apply_conf_change(before, data)
    else:
        assert apply_conf_change(before, data) == after


def test_membership_follows_the_log_after_truncation() -> None:
    add = ConfChange(MemberChange.ADD, 4).encode()
    promote = ConfChange(MemberChange.PROMOTE, 4).encode()
    members = MembershipHistory(0, conf("123"))
    members.append((Entry(3, 1, EntryKind.CONF, add), Entry(5, 1, EntryKind.CONF, promote)))

    assert (members.active, members.last_change_index) == (conf("1234"), 5)
    assert [members.conf_at(index) for index in (2, 3, 9)] == [conf("123"), conf("123", "4"), conf("1234")]
    members.truncate_from(5)
    assert members.active == conf("123", "4")
    members.truncate_from(1)
    assert members.active == conf("123")


def test_removed_member_may_campaign_until_removal_commits() -> None:
    members = MembershipHistory(0, conf("12"))
    members.append((Entry(3, 1, EntryKind.CONF, ConfChange(MemberChange.REMOVE, 2).encode()),))

    assert members.can_campaign(2, commit=2)
    assert not members.can_campaign(2, commit=3)
    assert not members.can_campaign(9, commit=2)


@pytest.mark.parametrize(
    "data",
    [
        b"",
        ConfChange(MemberChange.ADD, 4, bytes(CONTEXT_BYTES_MAX + 1)).encode(),
        b"\2" + ConfChange(MemberChange.ADD, 4).encode()[1:],
        b"\1\5" + ConfChange(MemberChange.ADD, 4).encode()[2:],
        ConfChange(MemberChange.ADD, 0).encode(),
    ],
    ids=["short", "long", "unknown format", "unknown kind", "no member"],
)
def test_malformed_membership_change_is_refused(data: bytes) -> None:
    with pytest.raises(BadConfChangeError):
        decode_conf_change(data)


def test_context_and_learners_may_reach_their_limits_exactly() -> None:
    before = ConfState(frozenset({1}), frozenset(range(4, LEARNERS_MAX + 3)))

    full = apply_conf_change(before, ConfChange(MemberChange.ADD, 2, bytes(CONTEXT_BYTES_MAX)).encode())

    with pytest.raises(BadConfChangeError, match="at most"):
        apply_conf_change(full, ConfChange(MemberChange.ADD, 3).encode())


def test_removing_the_only_member_is_refused_for_the_right_reason() -> None:
    with pytest.raises(BadConfChangeError, match="at least one voting member"):
        apply_conf_change(conf("1"), ConfChange(MemberChange.REMOVE, 1).encode())


def test_changes_are_validated_in_sequence_without_those_that_they_replace() -> None:
    members = MembershipHistory(0, conf("123"))
    members.append((change(3, 1, MemberChange.ADD, 4),))
    add, promote = change(3, 2, MemberChange.ADD, 4), change(4, 2, MemberChange.PROMOTE, 4)

    assert members.are_changes_valid((add, promote))
    assert not members.are_changes_valid((*entries("2", start=3), promote))


def test_compaction_keeps_the_members_from_its_index_onwards() -> None:
    members = MembershipHistory(0, conf("1"))
    members.append((change(3, 1, MemberChange.ADD, 2), change(5, 1, MemberChange.ADD, 3)))

    members.compact(3)

    assert [members.conf_at(index) for index in (3, 5)] == [conf("1", "2"), conf("1", "23")]
    with pytest.raises(AssertionError, match="no longer stored"):
        members.conf_at(2)


# --- Calls and reads --------------------------------------------------------------------------


def test_every_call_completes() -> None:
    calls = PendingCalls(calls_max=4, rng=random.Random(1))
    proposal = calls.track_forwarded(b"p", is_read=False, deadline=10)
    calls.track_forwarded(b"q", is_read=False, deadline=10)
    read = calls.track_forwarded(b"r", is_read=True, deadline=10)
    calls.track_forwarded(b"s", is_read=True, deadline=20)
    with pytest.raises(ProposalDropped):
        calls.check_capacity()

    assert calls.pop_forwarded(proposal, is_read=True) is None
    assert calls.pop_forwarded(proposal, is_read=False) == b"p"
    assert calls.pop_forwarded(proposal, is_read=False) is None
    calls.record_position(b"p", 7, 2)
    calls.fail_expired(10)
    calls.fail_all(commit=6, reason="the term is over")
    assert calls.pop_forwarded(read, is_read=True) is None

    _, _, failed = calls.take_results(applied=6)
    assert [(one.ctx, one.outcome) for one in failed] == [
        (b"q", FailedCallOutcome.UNKNOWN),
        (b"r", FailedCallOutcome.NOT_APPLIED),
        (b"s", FailedCallOutcome.NOT_APPLIED),
        (b"p", FailedCallOutcome.UNKNOWN),
    ]


def test_committed_proposal_is_no_longer_reported_as_unknown() -> None:
    calls = PendingCalls(calls_max=4, rng=random.Random(1))
    calls.record_position(b"p", 7, 2)
    calls.record_position(b"q", 8, 2)
    calls.fail_all(commit=7, reason="the term is over")

    placed, _, failed = calls.take_results(applied=0)
    assert [one.ctx for one in placed] == [b"p", b"q"]
    assert [one.ctx for one in failed] == [b"q"]


def test_a_read_waits_until_its_index_is_applied() -> None:
    calls = PendingCalls(calls_max=4, rng=random.Random(1))
    calls.confirm_read(b"r", 5)

    assert not calls.has_results(4)
    assert calls.take_results(4)[1] == ()
    assert calls.has_results(5)
    assert [read.ctx for read in calls.take_results(5)[1]] == [b"r"]


def test_a_reply_to_an_older_round_confirms_no_newer_read() -> None:
    reads = ReadIndexQueue(calls_max=3)
    voters = {1, 2, 3}
    assert reads.enqueue(ReadRequest(1, b"a"))
    reads.begin_round(commit=5)
    assert reads.enqueue(ReadRequest(1, b"b"))
    reads.begin_round(commit=6)
    assert reads.enqueue(ReadRequest(1, b"c"))
    assert not reads.enqueue(ReadRequest(1, b"d"))  # Too many.

    assert reads.acknowledge(2, 1)
    assert not reads.acknowledge(2, 1)
    assert not reads.acknowledge(2, 3)  # That round has not been sent yet.
    assert reads.pop_confirmed(1, voters) == [(ReadRequest(1, b"a"), 5)]
    assert reads.acknowledge(3, 2)
    assert reads.pop_confirmed(1, voters) == [(ReadRequest(1, b"b"), 6)]
    assert reads.pop_all() == [ReadRequest(1, b"c")]


@pytest.mark.parametrize("ending", ["confirmed", "abandoned"])
def test_finished_reads_free_their_places(ending: str) -> None:
    reads = ReadIndexQueue(calls_max=2)
    reads.enqueue(ReadRequest(1, b"a"))
    reads.begin_round(commit=5)
    reads.enqueue(ReadRequest(1, b"b"))

    if ending == "confirmed":
        reads.begin_round(commit=5)
        reads.pop_confirmed(1, {1})
    else:
        reads.pop_all()

    assert (reads.open_round_id, reads.has_queued) == (0, False)
    assert [reads.enqueue(ReadRequest(1, b"c")) for _ in range(3)] == [True, True, False]
