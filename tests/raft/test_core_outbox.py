"""Messages wait until their state is durable, and stale writes make no new entry durable."""

from lb.raft.log import MemoryLog
from lb.raft.messages import (
    ConfState,
    Entry,
    EntryKind,
    HardState,
    Message,
    MessageType,
    PersistRequest,
    SnapMeta,
    Snapshot,
)
from lb.raft.state import RaftState

CONF = ConfState(frozenset({1, 2, 3}))


class Disk:
    """A ledger and its durable state."""

    def __init__(self, hard: HardState | None = None, entries: tuple[Entry, ...] = ()) -> None:
        self.view = MemoryLog(entries)
        self.ledger = RaftState(1, self.view, hard or HardState(1), CONF, writes_max=4)

    def hand_out(self) -> tuple[tuple[Message, ...], PersistRequest | None]:
        return self.ledger.outbox.take_messages_and_write(self.ledger.hard_state, self.ledger.log)

    def write(self) -> PersistRequest:
        """Start a write that completes later."""
        _, persist = self.hand_out()
        assert persist is not None
        return persist

    def end(self, persist: PersistRequest, install: Snapshot | None = None) -> None:
        self.view.save(persist, install)
        self.ledger.on_persisted(persist.seq)


def entry(index: int, term: int) -> Entry:
    return Entry(index, term, EntryKind.NORMAL, b"%d/%d" % (term, index))


def promise(disk: Disk) -> None:
    disk.ledger.send(MessageType.APPEND_REPLY, 2, log_index=disk.ledger.log.last)


def test_reply_is_sent_with_the_write_it_depends_on() -> None:
    disk = Disk()
    disk.ledger.append((entry(1, 1),))
    promise(disk)

    now, persist = disk.hand_out()

    assert not now
    assert persist is not None
    assert persist.must_sync
    assert [message.log_index for message in persist.send_after] == [1]


def test_repeated_reply_waits_for_the_pending_write() -> None:
    disk = Disk()
    disk.ledger.append((entry(1, 1),))
    first = disk.write()
    promise(disk)  # A duplicated append: there is nothing new, but nothing is durable yet.

    now, second = disk.hand_out()

    assert not now
    assert second is not None
    assert not second.must_sync
    assert not second.entries
    disk.end(first)
    disk.end(second)
    promise(disk)
    now, third = disk.hand_out()
    assert len(now) == 1
    assert third is None


def test_no_message_carries_a_term_that_is_not_on_the_disk() -> None:
    disk = Disk()
    disk.ledger.advance_term(2)
    disk.ledger.send(MessageType.HEARTBEAT_REPLY, 2)
    disk.ledger.send(MessageType.PRE_VOTE, 2, term=3)

    now, persist = disk.hand_out()

    assert [message.type for message in now] == [MessageType.PRE_VOTE]
    assert persist is not None
    assert persist.hard == HardState(2, 0, 0)
    assert [message.type for message in persist.send_after] == [MessageType.HEARTBEAT_REPLY]


def test_a_vote_and_its_term_are_one_record() -> None:
    disk = Disk()
    disk.ledger.advance_term(2)
    disk.ledger.vote_for(3)
    disk.ledger.send(MessageType.VOTE_REPLY, 3)

    assert disk.write().hard == HardState(2, 3, 0)


def test_commit_index_change_alone_causes_no_write() -> None:
    disk = Disk(entries=(entry(1, 1),))
    disk.ledger.commit_to(1)

    assert not disk.ledger.outbox.has_work(disk.ledger.hard_state, disk.ledger.log)
    disk.ledger.append((entry(2, 1),))
    assert disk.write().hard == HardState(1, 0, 1)


def test_overwritten_write_makes_nothing_stable() -> None:
    """Hazard 5: the same entry is written, overwritten and written again."""
    disk = Disk(HardState(1))
    disk.ledger.append((entry(1, 1), entry(2, 1)))
    first = disk.write()
    disk.ledger.advance_term(2)
    disk.ledger.truncate_from(2)
    disk.ledger.append((entry(2, 2),))
    second = disk.write()
    disk.ledger.advance_term(3)
    disk.ledger.truncate_from(2)
    disk.ledger.append((entry(2, 1),))  # Another leader resends the same index and term.
    third = disk.write()

    disk.end(first)
    assert disk.ledger.log.stable == 0
    disk.end(second)
    assert disk.ledger.log.stable == 0
    disk.end(third)
    assert disk.ledger.log.stable == 2


def test_entries_before_a_truncation_stay_stable() -> None:
    disk = Disk(HardState(1), (entry(1, 1), entry(2, 1), entry(3, 1)))
    disk.ledger.advance_term(2)
    disk.ledger.truncate_from(3)
    disk.ledger.append((entry(3, 2),))

    assert disk.ledger.log.stable == 2
    disk.end(disk.write())
    assert disk.ledger.log.stable == 3
    assert [disk.view.term(index) for index in (1, 2, 3)] == [1, 1, 2]


def test_writes_wait_until_a_snapshot_is_durable() -> None:
    disk = Disk(HardState(2), (entry(1, 1),))
    snapshot = Snapshot(SnapMeta(9, 2, CONF), b"state")
    disk.ledger.restore(snapshot)
    persist = disk.write()
    assert persist.snapshot == snapshot.meta
    assert persist.hard == HardState(2, 0, 9)
    disk.ledger.append((entry(10, 2),))
    promise(disk)

    assert disk.hand_out() == ((), None)
    assert disk.ledger.log.stable == 0
    disk.end(persist, snapshot)
    assert disk.ledger.log.stable == 9
    assert disk.write().entries == (entry(10, 2),)


def test_pending_writes_are_limited() -> None:
    disk = Disk()
    for index in range(1, 5):
        disk.ledger.append((entry(index, 1),))
        disk.write()
    disk.ledger.append((entry(5, 1),))

    assert not disk.ledger.outbox.has_work(disk.ledger.hard_state, disk.ledger.log)


def test_acknowledgement_covers_all_earlier_writes() -> None:
    disk = Disk()
    writes = []
    for index in (1, 2, 3):
        disk.ledger.append((entry(index, 1),))
        writes.append(disk.write())
    for persist in writes:
        disk.view.save(persist)

    disk.ledger.on_persisted(writes[-1].seq)

    assert disk.ledger.log.stable == 3
    disk.ledger.on_persisted(writes[0].seq)  # A late acknowledgement has no effect.
    assert disk.ledger.log.stable == 3
