"""Replication through an external store, using an in-memory store with fault injection."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from math import inf

import pytest

from cluster.fake_stores import MemoryJournal, Store
from harness.registries import new_registry
from harness.waiting import async_until
from lb.cluster.log.registry_store import NoQuorum, RefusedError, UnknownOutcome, WriteNotStored
from lb.cluster.log.replica import REQUEST_TIMEOUT_S, ReplicaCallbacks
from lb.cluster.log.state_machine import AppliedEntry, UnreadableSnapshotError
from lb.cluster.stores import journal_replica, journal_snapshots
from lb.cluster.stores.journal import StoreUnavailable
from lb.cluster.stores.journal_replay import Batch, BatchItem, ItemKind, JournalState, decode_batch
from lb.cluster.stores.journal_replica import JournalReplica
from lb.raft.codec import encode
from lb.raft.membership import ConfChange, MemberChange
from lb.raft.messages import Entry as LogEntry
from lb.raft.messages import EntryKind, Message, MessageType
from lb.registry.codec import encode_command
from lb.registry.commands import ApplyFile
from lb.registry.members import encode_member_context
from lb.registry.revision_bump import BumpRevision
from lb.registry.values import Actor
from simulator.virtual_loop import VirtualLoop, pass_time, run_virtually

BY = Actor(member="a", source="api")
WAIT_TIMEOUT_S = 60.0
LOOP_FACTORY = VirtualLoop  # With real time, a busy machine could elect a different leader.


class ReplicaHost:
    """One instance and the notifications from its replica."""

    def __init__(self, store: Store, id_: int) -> None:
        self.applied: list[AppliedEntry] = []
        self.strayed: list[str] = []
        self.halted: list[str] = []
        self.reached: set[int] = {1, 2, 3}
        self.store = store
        self.id = id_

    async def start(self) -> JournalReplica:
        outside = ReplicaCallbacks(
            send=self.send,
            is_connected=lambda member: member in self.reached,
            on_applied=self.applied.extend,
            on_restored=lambda _: None,
            on_role_change=lambda _: None,
            on_halted=lambda why, _: self.halted.append(why),
        )
        replay = JournalState.decode(self.store.saved.position, self.store.saved.data)
        self.journal = MemoryJournal(self.store)
        self.replica = JournalReplica(self.journal, replay, self.id, outside, self.strayed.append)
        self.store.boxes[self.id] = self
        await self.replica.open()
        self.replica.start()
        return self.replica

    def send(self, to: int, data: bytes) -> bool:
        if to in self.reached:
            self.store.boxes[to].hear(self.id, data)
        return to in self.reached

    def hear(self, frm: int, data: bytes) -> None:
        self.replica.on_message(frm, data)

    async def write(self, name: str, term: int = 0) -> None:
        command = ApplyFile(upstream=name, by=BY, at=1.0, declared=())
        await self.replica.propose(command, term)

    @property
    def upstreams(self) -> set[str]:
        return set(self.replica.registry.upstreams)


def item_kinds(store: Store) -> set[ItemKind]:
    return {item.kind for entry in store.entries for item in decode_batch(entry.data).items}


until = partial(async_until, timeout_s=inf, step_s=0.001)  # Virtual time passes only during a sleep.


@asynccontextmanager
async def boxes(store: Store, count: int = 2) -> AsyncIterator[list[ReplicaHost]]:
    """Start the given number of members, with one as leader."""
    made = [ReplicaHost(store, id_) for id_ in range(1, count + 1)]
    try:
        for replica_host in made:
            await replica_host.start()
            context = encode_member_context(f"m{replica_host.id}", "", BY, 1.0)
            await replica_host.replica.change_membership(MemberChange.ADD, replica_host.id, context)
        await until(lambda: any(replica_host.replica.is_leader for replica_host in made))
        yield made
    finally:
        for replica_host in made:
            await replica_host.replica.close()


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal_replica, "CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(journal_replica, "STORE_CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(journal_replica, "RETRY_DELAY_S", 0.01)
    monkeypatch.setattr(journal_replica, "PROBE_AFTER_S", 0.02)
    monkeypatch.setattr(journal_replica, "PROBE_TIMEOUT_S", 0.05)
    monkeypatch.setattr(journal_replica, "PROBE_VALID_S", 0.05)


async def test_all_members_converge() -> None:
    async with boxes(Store(), 3) as (a, b, c):
        await asyncio.gather(
            *(replica_host.write(f"u{n}{replica_host.id}") for n in range(50) for replica_host in (a, b))
        )
        await c.replica.read_barrier()
        assert len(c.upstreams) == 100
        await a.replica.read_barrier()
        assert a.replica.registry == c.replica.registry
        with pytest.raises(RefusedError, match="bytes in the store"):
            await a.write("x" * 5_000)


async def test_new_member_reads_a_log_for_longer_than_a_request_may(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal_replica, "STORE_CHECK_INTERVAL_S", REQUEST_TIMEOUT_S)
    store = Store()
    async with boxes(store, 1) as (writer,):
        for number in range(20):
            await writer.write(f"u{number}")
    store.read_takes = REQUEST_TIMEOUT_S / 5
    newcomer = ReplicaHost(store, 2)
    replica = await newcomer.start()

    await replica.catch_up()

    assert len(newcomer.upstreams) == 20
    store.away = True
    with pytest.raises(NoQuorum):
        await replica.catch_up()
    await replica.close()


def test_continuous_writers_share_each_entry() -> None:
    async def work() -> None:
        store = Store()
        store.takes = 0.01
        replica_host = ReplicaHost(store, 1)
        await replica_host.start()

        async def write(writer: str) -> None:
            for number in range(10):
                await replica_host.write(f"{writer}-{number}")

        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(write("first"))
            # The first write is in progress when the others start.
            await pass_time(store.takes / 2)
            for number in range(9):
                tasks.create_task(write(f"other{number}"))
        assert len(replica_host.upstreams) == 100
        # Without sharing it is 20: the first write, then the rest, alternating.
        assert len(store.entries) == 11
        await replica_host.replica.close()

    run_virtually(work())


def shared_store() -> Store:
    """Return a store for which members combine their writes into shared entries under load."""
    store = Store()
    store.takes = 0.001
    return store


async def write_much(made: Sequence[ReplicaHost]) -> None:
    """Make 100 writes per member, ten at a time, and check that all apply each exactly once."""

    async def write(replica_host: ReplicaHost, writer: int) -> None:
        for number in range(10):
            await replica_host.write(f"u{replica_host.id}-{writer}-{number}")

    async with asyncio.TaskGroup() as tasks:
        for replica_host in made:
            for writer in range(10):
                tasks.create_task(write(replica_host, writer))
    for replica_host in made:
        await replica_host.replica.read_barrier()
        written = [each for each in replica_host.applied if each.command is not None]
        assert len(replica_host.upstreams) == len(written) == 100 * len(made)


async def test_members_share_entries() -> None:
    store = shared_store()
    async with boxes(store, 3) as made:
        await write_much(made)
        assert ItemKind.BATCH in item_kinds(store)


@pytest.mark.parametrize("late", [False, True])
async def test_sender_appends_what_the_leader_does_not(monkeypatch: pytest.MonkeyPatch, late: bool) -> None:
    monkeypatch.setattr(journal_replica, "FORWARD_TIMEOUT_S", 0.02)
    store = shared_store()
    async with boxes(store, 3) as made:
        leader = next(replica_host for replica_host in made if replica_host.replica.is_leader)
        saved: list[tuple[int, bytes]] = []
        monkeypatch.setattr(leader, "hear", lambda *words: saved.append(words))
        await write_much(made)
        assert saved
        if late:
            for words in saved:
                leader.replica.on_message(*words)
            await leader.write("last")
            assert ItemKind.BATCH in item_kinds(store)
            assert sum(each.command is not None for each in leader.applied) == 301


async def test_stopping_leader_releases_forwarded_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal_replica, "FORWARD_TIMEOUT_S", WAIT_TIMEOUT_S)
    async with boxes(shared_store(), 3) as made:
        leader = next(replica_host for replica_host in made if replica_host.replica.is_leader)
        others = [replica_host for replica_host in made if replica_host is not leader]
        handed = asyncio.Event()
        monkeypatch.setattr(leader, "hear", lambda *_: handed.set())
        writing = asyncio.ensure_future(write_much(others))
        await handed.wait()
        await leader.replica.close()
        for replica_host in others:
            replica_host.reached.discard(leader.id)
            replica_host.replica.on_peer_exited(leader.id)
        await writing


async def test_member_reports_a_store_known_to_be_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal_replica, "DIRECT_APPEND_S", 0.0)
    store = shared_store()
    async with boxes(store, 2) as made:
        other = next(replica_host for replica_host in made if not replica_host.replica.is_leader)
        store.full = True
        with pytest.raises(WriteNotStored, match="no room"):
            await other.write("first")
        writes = (other.write(f"u{number}") for number in range(20))
        results = await asyncio.gather(*writes, return_exceptions=True)
        assert {type(each) for each in results} == {WriteNotStored}


async def test_unreadable_batch_from_another_member_is_rejected() -> None:
    store = shared_store()
    async with boxes(store, 1) as (a,):
        for data in (b"\x01", b"\x63" + bytes(16), bytes(5_000)):
            entry = LogEntry(0, 0, EntryKind.NORMAL, data)
            message = Message(MessageType.PROPOSE, 2, 1, 1, entries=(entry,))
            a.replica.on_message(2, encode(message))
        a.replica.on_message(2, b"nothing")
        await a.write("one")
        assert ItemKind.BATCH not in item_kinds(store)


async def test_invalid_change_does_not_reach_the_store() -> None:
    store, command = shared_store(), BumpRevision(by=BY, at=1.0, highest_known=2**64)
    async with boxes(store, 1) as (a,):
        assert (await a.replica.propose(command)).refusal is not None
        for item in (
            BatchItem(ItemKind.COMMAND, encode_command(command)),
            BatchItem(ItemKind.CONF_CHANGE, ConfChange(MemberChange.ADD, 2, b"{}").encode()),
            BatchItem(ItemKind.CLAIM_LEADER, b"short"),
        ):
            entry = LogEntry(0, 0, EntryKind.NORMAL, Batch(9, 1, (item,)).encode())
            a.replica.on_message(2, encode(Message(MessageType.PROPOSE, 2, 1, 1, entries=(entry,))))
        await a.write("one")
        assert ItemKind.BATCH not in item_kinds(store)
        assert a.replica.registry.revision == 2


@pytest.mark.parametrize("fault", ["twice", "deaf"])
async def test_duplicate_entry_is_applied_once(fault: str) -> None:
    store = Store()
    async with boxes(store) as (a, b):
        setattr(store, fault, True)
        await a.write("one")
        setattr(store, fault, False)
        await b.replica.read_barrier()
        assert sum(each.changed for each in b.applied) == 3  # Two member additions came first.


async def test_unreachable_or_full_store_is_reported_and_recovers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal_replica, "REQUEST_TIMEOUT_S", 0.2)
    store = Store()
    async with boxes(store) as (a, _):
        store.away = True
        with pytest.raises(NoQuorum, match="the store is unreachable"):
            await a.write("one")
        with pytest.raises(NoQuorum):
            await a.replica.read_barrier()
        assert not a.replica.has_quorum
        store.away = False
        await until(lambda: a.replica.has_quorum)
        store.full = True
        with pytest.raises(WriteNotStored, match="no room"):
            await a.write("two")
        assert "no room" in a.replica.store_error
        store.full = False
        await until(lambda: a.replica.has_quorum)
        monkeypatch.setattr(journal_replica, "REQUEST_TIMEOUT_S", 20.0)
        await a.write("three")
        assert a.upstreams == {"three"}


async def test_unacknowledged_write_has_an_unknown_outcome(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal_replica, "REQUEST_TIMEOUT_S", 0.2)
    store = Store()
    async with boxes(store) as (a, b):
        store.deaf = store.silent = True
        with pytest.raises(UnknownOutcome, match="it is unknown whether"):
            await a.write("one")
        store.deaf = store.silent = False
        store.tell()
        await until(lambda: "one" in b.upstreams)


@pytest.mark.parametrize(("is_attempt_pending", "error"), [(False, NoQuorum), (True, UnknownOutcome)])
async def test_outcome_is_unknown_only_if_an_attempt_is_pending_at_the_deadline(
    monkeypatch: pytest.MonkeyPatch, is_attempt_pending: bool, error: type[Exception]
) -> None:
    answered = asyncio.Event()

    async def refuse(*_: object) -> None:
        if is_attempt_pending:
            await answered.wait()
        raise StoreUnavailable("the connection was refused", maybe_applied=False)

    async with boxes(Store(), 1) as (a,):
        await a.write("one")  # Afterwards, no batch of the startup is waiting to be written.
        monkeypatch.setattr(journal_replica, "REQUEST_TIMEOUT_S", 0.5)
        monkeypatch.setattr(MemoryJournal, "append", refuse)
        with pytest.raises(error):
            await a.write("two")
        answered.set()


async def test_silent_watch_is_read_again() -> None:
    store = Store()
    async with boxes(store) as (a, b):
        store.silent = True
        writing = asyncio.ensure_future(a.write("one"))
        await until(lambda: len(store.entries) > 3)
        store.silent = False  # The members get no notification.
        await writing
        await until(lambda: "one" in b.upstreams)


async def test_former_leader_is_replaced_and_has_no_late_effects() -> None:
    store = Store()
    async with boxes(store) as (a, b):
        old, new = (a, b) if a.replica.is_leader else (b, a)
        term = old.replica.term
        await old.write("in-time", term)
        new.reached = set()
        # The member responds to the liveness query.
        await until(lambda: ItemKind.PROBE_REPLY in item_kinds(store))
        assert old.replica.is_leader
        await old.replica.close()
        await until(lambda: new.replica.is_leader)
        assert new.replica.term == term + 1
        with pytest.raises(WriteNotStored, match="leader has changed"):
            await new.write("late", term)


async def test_long_absent_member_resumes_from_a_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal_snapshots, "SNAPSHOT_ENTRIES", 20)
    store = shared_store()  # Enough time passes for a second snapshot.
    async with boxes(store) as (a, b):
        for n in range(80):
            await a.write(f"u{n}")
        await until(lambda: store.saved.position > 0 and store.entries[0].position > 3)
        late = ReplicaHost(store, 9)
        await late.start()
        await late.replica.read_barrier()
        assert late.replica.registry == a.replica.registry
        await late.replica.close()
        await b.replica.read_barrier()
        assert b.replica.registry == a.replica.registry


async def test_diverged_history_is_not_followed() -> None:
    store = Store()
    async with boxes(store) as (a, b):
        await a.write("one")
        await b.replica.read_barrier()
        store.restore(2)
        await until(lambda: bool(a.strayed and b.strayed))
        assert "its entries differ" in a.strayed[0]
        assert a.upstreams == b.upstreams == {"one"}
        with pytest.raises(NoQuorum):
            await a.write("two")


async def test_write_reported_as_failed_is_not_applied_later(monkeypatch: pytest.MonkeyPatch) -> None:
    store = Store()
    async with boxes(store) as (a, _):

        async def write(name: str, wait_timeout_s: float) -> None:
            monkeypatch.setattr(journal_replica, "REQUEST_TIMEOUT_S", wait_timeout_s)
            await a.write(name)

        store.away = True
        given_up = asyncio.create_task(write("given-up", 0.05))
        waiting = asyncio.create_task(write("waiting", WAIT_TIMEOUT_S))  # In the same batch.
        with pytest.raises(NoQuorum):
            await given_up
        store.away = False
        await waiting
        assert a.upstreams == {"waiting"}


async def test_full_store_may_have_accepted_an_unacknowledged_write() -> None:
    store = Store()
    async with boxes(store) as (a, _):
        store.silent = store.deaf = True
        before = len(store.entries)
        write = asyncio.create_task(a.write("u"))
        await until(lambda: len(store.entries) > before)
        store.full = True
        with pytest.raises(UnknownOutcome):
            await write


async def test_leader_reachable_only_through_the_store_keeps_leading(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal_replica, "PROBE_TIMEOUT_S", WAIT_TIMEOUT_S)
    store = Store()
    async with boxes(store) as (a, b):
        old, new = (a, b) if a.replica.is_leader else (b, a)
        term, new.reached = old.replica.term, set()
        await until(lambda: ItemKind.PROBE_REPLY in item_kinds(store))
        new.replica.on_peer_exited(old.id)  # A firewall refuses connections to it.
        await new.write("one")
        await old.replica.read_barrier()
        assert old.replica.term == term


async def test_leader_cut_off_from_the_store_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal_replica, "STEP_DOWN_AFTER_S", 0.05)
    async with boxes(Store(), 3) as made:
        old = next(replica_host for replica_host in made if replica_host.replica.is_leader)
        term = old.replica.term
        old.journal.cut_off = True
        await until(
            lambda: any(replica_host.replica.is_leader for replica_host in made if replica_host is not old)
        )
        old.journal.cut_off = False
        await until(lambda: not old.replica.is_leader)
        assert old.replica.term == term + 1


async def test_call_during_close_gets_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    """A cancellation would stop the calling task permanently."""
    requested = asyncio.Event()

    async def newest(_: MemoryJournal) -> int:
        requested.set()
        return await asyncio.Event().wait()

    async with boxes(Store()) as (a, _):
        monkeypatch.setattr(MemoryJournal, "last_position", newest)
        asking = asyncio.ensure_future(a.replica.read_barrier())
        await requested.wait()
        await a.replica.close()
        with pytest.raises(NoQuorum, match="has stopped"):
            await asking


async def test_abandoned_store_gets_no_more_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    async def newest(_: MemoryJournal) -> int:
        raise RuntimeError("this journal is closed")

    store = Store()
    async with boxes(store, 1) as (a,):
        store.away = True
        asking = asyncio.ensure_future(a.replica.read_barrier())
        await until(lambda: bool(a.replica.store_error))
        await a.replica.close()
        monkeypatch.setattr(MemoryJournal, "last_position", newest)
        with pytest.raises(NoQuorum, match="has stopped"):
            await asking


def test_wait_for_entries_fails_immediately_on_close() -> None:
    async def work() -> None:
        store, loop = Store(), asyncio.get_running_loop()
        replica = await ReplicaHost(store, 1).start()
        store.silent, store.position = True, 3
        asking = asyncio.ensure_future(replica.read_barrier())
        await pass_time(1.0)
        await replica.close()
        with pytest.raises(NoQuorum, match="has stopped"):
            await asking
        assert loop.time() == 1.0

    run_virtually(work())


@pytest.mark.parametrize(("number", "hint"), [(1, "run the version"), (2, "run the version")])
def test_store_snapshot_in_an_older_format_is_refused(number: int, hint: str) -> None:
    header, state = JournalState(new_registry("a")).snapshot().encode().split(b"\n", 1)

    with pytest.raises(UnreadableSnapshotError, match=f"has format {number}, but this version") as caught:
        JournalState.decode(0, header + b"\n" + bytes([number]) + state[1:])

    assert hint in caught.value.hint
