"""Replay of store entries: exactly once, in each writer's order, and under the right leader."""

import pytest

from harness.registries import new_registry
from lb.cluster.log.state_machine import UnsupportedLogEntryError
from lb.cluster.stores.journal_replay import (
    WRITERS_MAX,
    Batch,
    BatchItem,
    ItemKind,
    JournalState,
    decode_batch,
    decode_entry_batches,
    leader_claim_item,
)
from lb.raft.membership import ConfChange, MemberChange
from lb.raft.messages import NO_MEMBER
from lb.registry.codec import encode_command
from lb.registry.commands import ApplyFile
from lb.registry.members import encode_member_context
from lb.registry.values import Actor

BY = Actor(member="a", source="api")


def upstream(name: str, term: int = 0) -> BatchItem:
    command = ApplyFile(upstream=name, by=BY, at=1.0, declared=())
    return BatchItem(ItemKind.COMMAND, encode_command(command), term)


def member(id_: int, what: MemberChange = MemberChange.ADD) -> BatchItem:
    context = encode_member_context(f"m{id_}", "", BY, 1.0)
    return BatchItem(ItemKind.CONF_CHANGE, ConfChange(what, id_, context).encode())


class Reader:
    def __init__(self) -> None:
        self.replay = JournalState(new_registry("g"))

    def take(self, *items: BatchItem, writer: int = 1, number: int = 0) -> list[bool]:
        """Replay the writer's next batch, and return whether each item had an effect."""
        position = self.replay.position + 3
        batch = Batch(writer, number or position, items)
        return [done is not None for done in self.replay.apply_batch(position, batch)]

    def upstreams(self) -> set[str]:
        return set(self.replay.registry.upstreams)


def test_batch_round_trips() -> None:
    batch = Batch(2**53 - 1, 7, (upstream("a"), leader_claim_item(5, 3), BatchItem(ItemKind.PROBE_REPLY)))
    assert decode_batch(batch.encode()) == batch


def test_long_batch_is_compressed() -> None:
    batch = Batch(5, 7, tuple(upstream(f"a{number}") for number in range(20)))
    assert len(batch.encode()) < sum(item.size for item in batch.items) / 4
    assert decode_batch(batch.encode()) == batch


def test_nested_batches_follow_their_carrier_batch() -> None:
    others = [Batch(writer, 7, (upstream(f"u{writer}"), leader_claim_item(5, 3))) for writer in (2, 3)]
    brought = (BatchItem(ItemKind.BATCH, each.encode()) for each in others)
    batch = Batch(1, 7, (upstream("u1"), *brought, upstream("u4")))
    assert decode_entry_batches(batch.encode()) == [batch, *others]
    with pytest.raises(UnsupportedLogEntryError):
        decode_entry_batches(Batch(1, 8, (BatchItem(ItemKind.BATCH, b"no batch"),)).encode())


@pytest.mark.parametrize("data", [b"", b"{}", b"\x03" + bytes(16), bytes([1]) + bytes(17)])
def test_unreadable_entry_stops_the_replay(data: bytes) -> None:
    with pytest.raises(UnsupportedLogEntryError):
        decode_batch(data)


@pytest.mark.parametrize(("items", "packed"), [(1, False), (20, True)])
def test_truncated_batch_stops_the_replay(items: int, packed: bool) -> None:
    whole = Batch(1, 1, (upstream("a"),) * items).encode()
    for length in range(17 + (not packed), len(whole)):
        with pytest.raises(UnsupportedLogEntryError):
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
    assert reader.take(leader_claim_item(1, 0)) == [False]
    assert reader.replay.leader == NO_MEMBER  # The claimant is not a member.
    reader.take(member(1), member(2))
    reader.take(leader_claim_item(1, 0))
    reader.take(leader_claim_item(2, 0))
    assert (reader.replay.leader, reader.replay.term) == (1, 1)


def test_commands_of_a_former_leader_are_ignored() -> None:
    reader = Reader()
    reader.take(member(1), member(2), leader_claim_item(1, 0))
    assert reader.take(upstream("in-time", term=1)) == [True]
    reader.take(leader_claim_item(2, 1))
    assert reader.take(upstream("late", term=1), upstream("anybodys")) == [False, True]
    assert reader.upstreams() == {"in-time", "anybodys"}


def test_leader_can_answer_a_liveness_query() -> None:
    reader = Reader()
    reader.take(member(1), leader_claim_item(1, 0), BatchItem(ItemKind.PROBE, term=1))
    assert reader.replay.probe_pending
    reader.take(BatchItem(ItemKind.PROBE_REPLY, term=1))
    assert not reader.replay.probe_pending


def test_removed_leader_loses_leadership() -> None:
    reader = Reader()
    reader.take(member(1), leader_claim_item(1, 0))
    reader.take(member(1, MemberChange.REMOVE))
    assert reader.replay.leader == NO_MEMBER


def test_replay_resumes_from_a_snapshot() -> None:
    reader = Reader()
    reader.take(member(1), leader_claim_item(1, 0), upstream("one"), BatchItem(ItemKind.PROBE), number=3)
    frozen = reader.replay.snapshot()
    reader.take(upstream("two"), number=4)
    other = Reader()
    other.replay = JournalState.decode(frozen.position, frozen.encode())
    assert (other.replay.leader, other.replay.term, other.replay.probe_pending) == (1, 1, True)
    assert other.replay.last_batch == (1, 3)
    assert other.take(upstream("one"), number=3) == []
    other.replay.position = frozen.position
    other.take(upstream("two"), number=4)
    assert other.replay.registry == reader.replay.registry
    assert other.replay.index == reader.replay.index


def test_old_writers_are_evicted_by_many_newer_ones() -> None:
    reader = Reader()
    for writer in range(1, WRITERS_MAX + 2):
        reader.take(writer=writer, number=1)
    assert len(reader.replay.snapshot().header["writers"]) == WRITERS_MAX  # type: ignore[arg-type]
    assert reader.take(upstream("late"), writer=2, number=1) == []
