"""Replay of store entries: exactly once, in each writer's order, and under the right leader."""

from __future__ import annotations

import pytest

from lb.cluster.replay import (
    WRITERS_MAX,
    Batch,
    Item,
    ItemKind,
    Replay,
    decode_batch,
    decode_entry,
    lead,
)
from lb.cluster.state_machine import CannotApplyError
from lb.raft.membership import ConfChange, MemberChange
from lb.raft.messages import NOBODY
from lb.registry import ApplyFile, By, Registry, encode_member
from lb.registry.codec import encode_command

BY = By(member="a", source="api")


def upstream(name: str, term: int = 0) -> Item:
    command = ApplyFile(upstream=name, by=BY, at=1.0, remembered=None, said=())
    return Item(ItemKind.COMMAND, encode_command(command), term)


def member(id_: int, what: MemberChange = MemberChange.ADD_LEARNER) -> Item:
    context = encode_member(f"m{id_}", "", BY, 1.0)
    return Item(ItemKind.CHANGE, ConfChange(what, id_, context).encode())


class Reader:
    def __init__(self) -> None:
        self.replay = Replay(Registry(id="g"))

    def take(self, *items: Item, writer: int = 1, number: int = 0) -> list[bool]:
        """Replay the writer's next batch, and return whether each item had an effect."""
        position = self.replay.position + 3
        batch = Batch(writer, number or position, items)
        return [done is not None for done in self.replay.take(position, batch)]

    def upstreams(self) -> set[str]:
        return set(self.replay.registry.upstreams)


def test_batch_round_trips() -> None:
    batch = Batch(2**53 - 1, 7, (upstream("a"), lead(5, 3), Item(ItemKind.HERE)))
    assert decode_batch(batch.encode()) == batch


def test_long_batch_is_compressed() -> None:
    batch = Batch(5, 7, tuple(upstream(f"a{number}") for number in range(20)))
    assert len(batch.encode()) < sum(item.size for item in batch.items) / 4
    assert decode_batch(batch.encode()) == batch


def test_nested_batches_follow_their_carrier_batch() -> None:
    others = [Batch(writer, 7, (upstream(f"u{writer}"), lead(5, 3))) for writer in (2, 3)]
    brought = (Item(ItemKind.BATCH, each.encode()) for each in others)
    batch = Batch(1, 7, (upstream("u1"), *brought, upstream("u4")))
    assert decode_entry(batch.encode()) == [batch, *others]
    with pytest.raises(CannotApplyError):
        decode_entry(Batch(1, 8, (Item(ItemKind.BATCH, b"no batch"),)).encode())


@pytest.mark.parametrize("data", [b"", b"{}", b"\x03" + bytes(16), bytes([1]) + bytes(17)])
def test_unreadable_entry_stops_the_replay(data: bytes) -> None:
    with pytest.raises(CannotApplyError):
        decode_batch(data)


@pytest.mark.parametrize(("items", "packed"), [(1, False), (20, True)])
def test_truncated_batch_stops_the_replay(items: int, packed: bool) -> None:
    whole = Batch(1, 1, (upstream("a"),) * items).encode()
    for length in range(17 + (not packed), len(whole)):
        with pytest.raises(CannotApplyError):
            decode_batch(whole[:length])


def test_duplicate_or_late_batch_has_no_effect() -> None:
    reader = Reader()
    assert reader.take(upstream("one"), number=5) == [True]
    assert reader.take(upstream("one"), number=5) == []
    assert reader.take(upstream("late"), number=4) == []
    assert reader.take(upstream("late"), number=4) == []
    # A late batch does not allow the duplicate either.
    assert reader.take(upstream("again"), number=5) == []
    assert reader.take(upstream("other"), writer=2, number=1) == [True]
    assert reader.take(upstream("two"), number=6) == [True]
    assert reader.upstreams() == {"one", "other", "two"}


def test_first_of_two_leadership_claims_wins() -> None:
    reader = Reader()
    assert reader.take(lead(1, 0)) == [False]
    assert reader.replay.leader == NOBODY  # The claimant is not a member.
    reader.take(member(1), member(2))
    reader.take(lead(1, 0))
    reader.take(lead(2, 0))
    assert (reader.replay.leader, reader.replay.term) == (1, 1)


def test_commands_of_a_former_leader_are_ignored() -> None:
    reader = Reader()
    reader.take(member(1), member(2), lead(1, 0))
    assert reader.take(upstream("in-time", term=1)) == [True]
    reader.take(lead(2, 1))
    assert reader.take(upstream("late", term=1), upstream("anybodys")) == [False, True]
    assert reader.upstreams() == {"in-time", "anybodys"}


def test_leader_can_answer_a_liveness_query() -> None:
    reader = Reader()
    reader.take(member(1), lead(1, 0), Item(ItemKind.ASK, term=1))
    assert reader.replay.doubted
    reader.take(Item(ItemKind.HERE, term=1))
    assert not reader.replay.doubted


def test_removed_leader_loses_leadership() -> None:
    reader = Reader()
    reader.take(member(1), lead(1, 0))
    reader.take(member(1, MemberChange.REMOVE))
    assert reader.replay.leader == NOBODY


def test_replay_resumes_from_a_snapshot() -> None:
    reader = Reader()
    reader.take(member(1), lead(1, 0), upstream("one"), Item(ItemKind.ASK), number=3)
    frozen = reader.replay.frozen()
    reader.take(upstream("two"), number=4)
    other = Reader()
    other.replay = Replay.decode(frozen.position, frozen.encode())
    assert (other.replay.leader, other.replay.term, other.replay.doubted) == (1, 1, True)
    assert other.replay.last == (1, 3)
    assert other.take(upstream("one"), number=3) == []
    other.replay.position = frozen.position
    other.take(upstream("two"), number=4)
    assert other.replay.registry == reader.replay.registry
    assert other.replay.index == reader.replay.index


def test_old_writers_are_evicted_by_many_newer_ones() -> None:
    reader = Reader()
    for writer in range(1, WRITERS_MAX + 2):
        reader.take(writer=writer, number=1)
    assert len(reader.replay.frozen().head["writers"]) == WRITERS_MAX  # type: ignore[arg-type]
    assert reader.take(upstream("late"), writer=2, number=1) == []
