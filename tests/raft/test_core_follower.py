"""How a follower treats malformed, contradictory and interrupted messages from a leader."""

from dataclasses import replace
from typing import Any

import pytest

from lb.raft.membership import MemberChange
from lb.raft.messages import Message, MessageType, SnapChunk, Snapshot
from lb.raft.node import DIVERGENT_ELECTIONS, DropReason
from lb.raft.progress import make_snapshot_chunk
from raft.solo import ELECTION_TICKS, Solo, change, entries, snapshot

# --- Entries ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "fields",
    [
        {"entries": entries("2", start=3)},
        {"entries": entries("1", start=2)},
        {"entries": entries("4", start=2)},
        {"log_term": 4},
        {"entries": (change(2, 3, MemberChange.ADD, 3),)},
    ],
    ids=["gap", "term decreases", "entry of a future term", "follows a future term", "invalid change"],
)
def test_malformed_entries_are_neither_stored_nor_acknowledged(fields: dict[str, Any]) -> None:
    member = Solo("2")

    assert member.receive(MessageType.APPEND, **{"term": 3, "log_index": 1, "log_term": 2} | fields) == []
    assert (member.ignored, member.log.last) == (DropReason.MALFORMED, 1)


def contradict(member: Solo, term: int) -> None:
    """Send another entry than the committed one at index 2."""
    member.receive(MessageType.APPEND, term=term, log_index=1, log_term=1, entries=entries("2", start=2))
    assert member.ignored is DropReason.COMMIT_CONFLICT


def test_member_has_diverged_if_one_leader_contradicts_it_for_long() -> None:
    member = Solo("11", commit=2)
    member.tick(5)
    seen = [member.node.has_diverged]
    contradict(member, term=2)

    for ticks in (DIVERGENT_ELECTIONS * ELECTION_TICKS - 1, 1):
        member.tick(ticks)
        member.receive(MessageType.HEARTBEAT)
        seen.append(member.node.has_diverged)
    contradict(member, term=3)

    assert [*seen, member.node.has_diverged] == [False, False, True, False]


def test_nobody_is_followed_before_the_first_election() -> None:
    member = Solo()

    assert member.receive(MessageType.HEARTBEAT, term=0) == []
    assert not member.node.leader


def test_leader_that_contradicted_a_committed_entry_gets_no_vote() -> None:
    member = Solo("11", commit=2)
    contradict(member, term=2)

    [reply] = member.receive(MessageType.VOTE, term=3, log_index=9, log_term=2)

    assert reply.reject


# --- Snapshots --------------------------------------------------------------------------------


def send_chunk(
    member: Solo, source: Snapshot, offset: int = 0, size: int = 4, **fields: Any
) -> list[Message]:
    chunk = make_snapshot_chunk(source, offset, size)
    return member.receive(MessageType.SNAPSHOT, chunk=chunk, **fields)


def bytes_received(sent: list[Message]) -> list[int]:
    return [reply.hint_index for reply in sent if reply.type is MessageType.SNAPSHOT_REPLY]


@pytest.mark.parametrize(
    "chunk",
    [
        None,
        replace(make_snapshot_chunk(snapshot(9), 0, 4), crc=0),
        make_snapshot_chunk(snapshot(9, term=2), 0, 4),
    ],
    ids=["missing", "damaged", "future term"],
)
def test_malformed_chunk_is_ignored(chunk: SnapChunk | None) -> None:
    member = Solo("1")

    assert member.receive(MessageType.SNAPSHOT, chunk=chunk) == []
    assert member.ignored is DropReason.MALFORMED


def test_snapshot_with_a_wrong_checksum_is_requested_again() -> None:
    member = Solo("1")
    chunk = replace(make_snapshot_chunk(snapshot(9), 0, 10), snapshot_crc=0)

    assert bytes_received(member.receive(MessageType.SNAPSHOT, chunk=chunk)) == [0]
    assert member.node.commit == 0


def test_second_snapshot_is_ignored_while_one_is_written() -> None:
    member = Solo("1")
    member.disk_waits = True
    send_chunk(member, snapshot(5), size=10)

    send_chunk(member, snapshot(9), size=10)

    assert (member.ignored, member.node.commit) == (DropReason.RESTORING, 5)


def test_snapshot_that_contradicts_the_last_committed_entry_is_ignored() -> None:
    member = Solo("11", commit=2)

    assert send_chunk(member, snapshot(2, term=2), term=2) == []
    assert member.ignored is DropReason.COMMIT_CONFLICT


def test_snapshot_of_compacted_entries_is_not_installed() -> None:
    member = Solo(compacted=5)

    [reply] = send_chunk(member, snapshot(3), size=10)

    assert (reply.type, reply.log_index) == (MessageType.APPEND_REPLY, 5)


@pytest.mark.parametrize(
    ("index", "term", "received"),
    [(9, 1, [6]), (5, 1, []), (5, 2, [6])],
    ids=["newer", "older", "older from a new leader"],
)
def test_partial_snapshot_gives_way_unless_the_same_leader_has_overtaken_the_other(
    index: int, term: int, received: list[int]
) -> None:
    member = Solo("1")
    send_chunk(member, snapshot(7))

    assert bytes_received(send_chunk(member, snapshot(index), size=6, term=term)) == received


def test_partial_snapshot_is_discarded_when_the_log_suffices() -> None:
    member = Solo("1")
    send_chunk(member, snapshot(7))
    send_chunk(member, snapshot(1))

    assert bytes_received(send_chunk(member, snapshot(7), offset=4)) == [0]


def test_partial_snapshot_is_discarded_by_a_new_leader() -> None:
    member = Solo("1")
    send_chunk(member, snapshot(7))
    member.win("")

    assert bytes_received(send_chunk(member, snapshot(7), offset=4, term=3)) == [0]
