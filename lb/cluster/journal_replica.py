"""
A replica whose log is in an external store. See also `stores.journal` and `replay`.

The replica reads every entry in order and appends its own. Proposals that arrive during a write are
batched into the next one, and large batches are forwarded to the leader, which appends them with
its own. The store may be unreachable, slow or full at any time. Routing is then unaffected, and
writes fail within the same timeout as with the embedded log.

If the store's history diverges from the one applied here, because the store was restored from a
backup or wiped, the replica stops applying entries and calls `strayed`.
"""

from __future__ import annotations

import asyncio
import logging
import math
import secrets
from collections.abc import Callable, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from typing import TypeAlias

from lb.cluster.journal_snapshots import JournalSnapshots
from lb.cluster.last_known_good import Place
from lb.cluster.proposals import NoQuorum, NotStored, require_fits, unknown_outcome
from lb.cluster.raft_replica import ANSWER_SECONDS_MAX, WAITING_MAX, Outside, Replica
from lb.cluster.replay import (
    BATCH_BYTES,
    Batch,
    Item,
    ItemKind,
    Replay,
    decode_batch,
    decode_entry,
    lead,
)
from lb.cluster.state_machine import Applied, BadStateError, CannotApplyError
from lb.cluster.status import NO_SYNCS
from lb.cluster.stores.journal import (
    EntriesGone,
    Journal,
    JournalEntry,
    StoreAway,
    StoreError,
    StoreFull,
)
from lb.cluster.write_queue import Waiting, WriteQueue
from lb.errors import OperatorError
from lb.raft.codec import BadMessageError, decode, encode
from lb.raft.membership import ConfChange, MemberChange
from lb.raft.messages import (
    NOBODY,
    ConfState,
    EntryKind,
    Message,
    MessageType,
    PeerStatus,
    ProgressState,
    Role,
    SoftState,
    Status,
)
from lb.raft.messages import Entry as LogEntry
from lb.registry import Command, Registry, Reply
from lb.registry.codec import encode_command
from lb.support.tasks import RestartingTasks

log = logging.getLogger(__name__)

LOOK_EVERY = 0.5  # Seconds between checks of which members are reachable.
STORE_EVERY = 2.0  # Seconds between checks of a healthy store for entries that were not delivered.
AGAIN_SECONDS = 0.2  # Delay before a failed store request is retried.
SILENT_SECONDS = 1.0  # After this long without contact, the leader is probed through the store.
ASKED_SECONDS = 1.5  # A leader that does not respond to the probe within this time is replaced.
FEW_ITEMS = 4  # Larger batches are forwarded to the leader, to share an entry with its own.
HANDED_SECONDS_MAX = 1.0  # How long to wait for the leader to append a forwarded batch.
ALONE_SECONDS = 10.0  # How long to append directly after the leader has failed to do so.
CUT_OFF_SECONDS = 5.0  # A leader that cannot use the store for this long transfers leadership.
# How long a response to a probe remains valid. Members may be partitioned from each other while all
# of them can still reach the store.
TRUST_SECONDS = 5.0
WRITERS = 1 << 53


class JournalReplica:
    """
    The counterpart of `Replica` for an external store.

    `replay` is the state in the store's snapshot. The replica reads the later entries itself.
    """

    own_log = False
    votes_alone = False
    disk_trouble = ""
    went_back = dispute = ""  # See `Replica`; always empty here.

    def __init__(
        self,
        journal: Journal,
        replay: Replay,
        member: int,
        outside: Outside,
        strayed: Callable[[str], None],
    ) -> None:
        self.id = member
        self.running = False
        self.sync_times = NO_SYNCS
        self.heard_at: dict[int, float] = {}
        self.led_since = 0.0
        self.complaint = ""
        self.current_at = -math.inf
        self._journal = journal
        self._replay = replay
        self._outside = outside
        self._strayed = strayed
        self._loop = asyncio.get_running_loop()
        self._writer = secrets.randbelow(WRITERS - 1) + 1
        self._queue = WriteQueue(journal.entry_bytes_max - BATCH_BYTES)
        self._sent: dict[int, list[Waiting]] = {}  # Batches sent but not yet read back, by number.
        self._number = 0  # The number of the last batch.
        self._calls = 0  # The number of proposals awaiting a result.
        self._alone_until = 0.0  # No batch is forwarded to the leader before this loop time.
        self._moved: asyncio.Future[None] = self._loop.create_future()  # Resolved by `_stir`.
        self._looking: asyncio.Task[int] | None = None
        self._behind_at = 0  # Our position at the last check, if the store was ahead of it.
        self._is_full = False
        self._reading: asyncio.Timeout | None = None
        self._known_to = 0  # The store's last position at `open`; entries up to it are replayed.
        self._led_from = 0  # The position at which the current term began.
        self._asked_at = math.inf
        self._trusted_to = 0.0
        self._snapshots = JournalSnapshots(journal, self._complain)
        self._tasks = RestartingTasks()

    # --- Startup and shutdown -----------------------------------------------------------------

    async def open(self) -> None:
        """Read the store's last position, or raise StoreError. Call `start` afterwards."""
        self._known_to = await self._journal.newest()

    def start(self) -> None:
        self.running = True
        self.led_since = self._loop.time()
        self._tasks.begin(self._follow)
        self._tasks.begin(self._send)
        self._tasks.begin(self._look_after)
        self._look()

    async def close(self) -> None:
        self._stop()
        await self._tasks.close()
        await self._snapshots.close()
        if self._looking is not None:
            self._looking.cancel()
            await asyncio.gather(self._looking, return_exceptions=True)
        await self._journal.close()

    def _stop(self) -> None:
        self.running = False
        for waiting in self._queue.clear():
            self._fail(waiting)
        self._forget_sent()
        self._stir()

    def halt(self, why: str, hint: str) -> None:
        if self.running:
            self._stop()
            log.critical("this cluster member has stopped: %s; %s", why, hint)
            self._outside.halted(why, hint)

    # --- State --------------------------------------------------------------------------------

    @property
    def registry(self) -> Registry:
        return self._replay.registry

    @property
    def reached(self) -> Place:
        return ("store", *self._replay.last)

    def has_read(self, place: Place) -> bool:
        """Return whether the store's history includes `place`, which was read from it earlier."""
        kind, writer, number = place
        return kind != "store" or self._replay.has(writer, number)

    @property
    def term(self) -> int:
        return self._replay.term

    @property
    def leads(self) -> bool:
        replay = self._replay
        # A term that began before `open` belongs to an earlier run of this member.
        return self.running and replay.leader == self.id and self._led_from > self._known_to

    @property
    def up_to_date(self) -> bool:
        return self.leads  # The entry that began this term follows all earlier entries.

    @property
    def decides(self) -> bool:
        return self.running and not self.complaint

    def status(self) -> Status:
        """Return a Raft-style status. Any member may lead, so all are reported as voters."""
        replay = self._replay
        members = frozenset(replay.registry.members)
        peer = PeerStatus(ProgressState.REPLICATE, 0, 0, 0, True, False)
        return Status(
            id=self.id,
            role=Role.LEADER if self.leads else Role.FOLLOWER,
            term=replay.term,
            leader=replay.leader,
            commit=replay.index,
            applied=replay.index,
            last=replay.index,
            stable=replay.index,
            conf=ConfState(members),
            transferee=NOBODY,
            peers=dict.fromkeys(members, peer) if self.leads else {},
            passed_over={},
        )

    # --- Requests -----------------------------------------------------------------------------

    def hear(self, frm: int, data: bytes) -> None:
        """Handle a forwarded batch (see `_hand_over`) or a TimeoutNow from the leader."""
        with suppress(BadMessageError, CannotApplyError, ValueError):
            message = decode(data)
            if message.type is MessageType.TIMEOUT_NOW:
                if frm == self._replay.leader and not self.complaint:
                    self._say(lead(self.id, self.term))
                return
            [entry] = message.entries
            item = Item(ItemKind.BATCH, entry.data)
            if self.leads and item.size <= self._queue.room and len(self._queue) < WAITING_MAX:
                decode_batch(item.data)  # An undecodable batch must not reach the store.
                self._say(item)

    def miss(self, member: int) -> None:
        """
        Handle a member that stopped listening. If it was the leader, try to replace it.

        The first member to append its claim wins. A leader that was not reachable just before may
        be alive behind a firewall, and is left to `_see_to_leader`.
        """
        was_heard = self._loop.time() <= self.heard_at.get(member, -math.inf) + SILENT_SECONDS
        if member == self._replay.leader and was_heard and self.running:
            self._go_alone()
            self._say(lead(self.id, self.term))

    async def propose(self, command: Command, term: int = 0) -> Reply:
        applied = await self._append(Item(ItemKind.COMMAND, encode_command(command), term))
        assert applied.reply is not None, "internal error: a cluster write is not a command"
        return applied.reply

    async def change(self, what: MemberChange, member: int, context: bytes = b"") -> Applied:
        data = ConfChange(what, member, context).encode()
        return await self._append(Item(ItemKind.CHANGE, data))

    def transfer(self, to: int) -> None:
        self._say(lead(to, self.term))

    async def confirm(self) -> None:
        try:
            async with asyncio.timeout(ANSWER_SECONDS_MAX):
                while True:
                    if not self.running:
                        raise self._no_answer()
                    with suppress(StoreError):
                        newest = await self._newest()
                        break
                    await asyncio.sleep(AGAIN_SECONDS)
                while self._replay.position < newest and self.running:
                    await asyncio.wait({self._moved})
        except TimeoutError:
            raise self._no_answer() from None
        if not self.running:
            raise self._no_answer()

    async def _newest(self) -> int:
        """
        Return the store's last position, as read after this call began.

        Concurrent callers share one request.
        """
        before = self._looking
        if before is not None and not before.done():
            await asyncio.wait({before})
        if self._looking is before or self._looking is None:
            self._looking = self._loop.create_task(self._journal.newest())
            self._looking.add_done_callback(lambda task: task.cancelled() or task.exception())
        looking = self._looking
        await asyncio.wait({looking})
        if looking.cancelled():  # The replica was closed; do not cancel the caller too.
            raise self._no_answer()
        return looking.result()

    async def _append(self, item: Item) -> Applied:
        require_fits(item.size, self._queue.room, "store")
        if self._calls >= WAITING_MAX:
            raise NotStored(
                f"too many writes are queued for the external store (limit {WAITING_MAX})",
                "try again in a moment",
            )
        if not self.running:
            raise self._no_answer()
        waiting = self._queue.put(item)
        self._calls += 1
        try:
            async with asyncio.timeout(ANSWER_SECONDS_MAX):
                applied = await waiting.answer
        except TimeoutError:
            raise (unknown_outcome() if waiting.perhaps else self._no_answer()) from None
        finally:
            self._calls -= 1
        if applied is None:
            raise NotStored("the cluster leader has changed", "try again in a moment")
        return applied

    def _say(self, item: Item) -> None:
        """Queue an item without waiting for its result."""
        self._queue.put(item)

    def _no_answer(self) -> NoQuorum:
        if not self.running:
            return NoQuorum(
                "this cluster member has stopped", "run `lb cluster status` for details"
            )
        why = self.complaint or "its responses time out"
        return NoQuorum(
            f"the external store is unavailable: {why}",
            "run `lb cluster status` for details; traffic is still being served",
        )

    def _forget_sent(self) -> None:
        """Fail all batches in flight, because their results will never be read."""
        for items in self._sent.values():
            for waiting in items:
                self._fail(waiting)
        self._sent.clear()

    def _fail(self, waiting: Waiting, why: OperatorError | None = None) -> None:
        """Fail a proposal with `why`, or with UnknownOutcome if it may be in the store."""
        if not waiting.answer.done():
            waiting.answer.set_exception(
                unknown_outcome() if waiting.perhaps else why or self._no_answer()
            )
            waiting.answer.exception()  # Mark it as retrieved, as the caller may be gone.

    # --- Writing ------------------------------------------------------------------------------

    async def _send(self) -> None:
        while True:
            items = await self._queue.next_batch()
            self._number += 1
            began = self._loop.time()
            handed = self._hand_over(items)
            if not handed or not await self._is_taken():
                await self._send_batch(items, perhaps=handed)
            self._queue.sent(len(items), self._loop.time() - began)

    async def _send_batch(self, items: Sequence[Waiting], *, perhaps: bool) -> None:
        """Append a batch, retrying while a caller waits. `perhaps`: it may be stored already."""
        until = self._loop.time() + ANSWER_SECONDS_MAX
        while self._loop.time() < until:
            if (
                not perhaps
            ):  # Drop timed-out items: the error already returned means nothing changed.
                items = [each for each in items if not each.answer.done()]
                self._sent[self._number] = list(items)
            if all(each.answer.done() for each in items):
                return
            batch = Batch(self._writer, self._number, tuple(each.item for each in items))
            began = self._loop.time()
            for each in items:
                each.perhaps = True
            try:
                await self._journal.append(batch.name, batch.encode())
            except StoreFull as error:
                self._is_full = True
                self._complain(error)
                for each in items:
                    each.perhaps = perhaps
                    self._fail(each, NotStored(error.message, error.hint))
                return
            except StoreError as error:
                perhaps = perhaps or (isinstance(error, StoreAway) and error.perhaps)
                for each in items:
                    each.perhaps = perhaps
                self._complain(error)
                await asyncio.sleep(AGAIN_SECONDS)
            else:
                self.sync_times = (*self.sync_times[1:], self._loop.time() - began)
                self._is_full = False
                return

    def _hand_over(self, items: Sequence[Waiting]) -> bool:
        """
        Forward a batch for the leader to append with its own. Return False if it was not sent.

        This greatly reduces the load on the store when all members are writing. The batch keeps its
        writer and number, so it is applied only once even if this member also appends it.
        """
        if (
            self.leads
            or self.complaint  # A direct append may get a definite outcome from the store.
            or len(items) <= FEW_ITEMS
            or self._loop.time() < self._alone_until
        ):
            return False
        data = Batch(self._writer, self._number, tuple(each.item for each in items)).encode()
        leader, entry = self._replay.leader, LogEntry(0, 0, EntryKind.NORMAL, data)
        message = Message(MessageType.PROPOSE, self.id, leader, self.term, entries=(entry,))
        if Item(ItemKind.BATCH, data).size > self._queue.room or not self._outside.send(
            leader, encode(message)
        ):
            return False
        self._sent[self._number] = list(items)
        for each in items:
            each.perhaps = True
        return True

    async def _is_taken(self) -> bool:
        """Wait until the forwarded batch is read back. Return False to append it directly."""
        leader = self._replay.leader
        with suppress(TimeoutError):
            async with asyncio.timeout(HANDED_SECONDS_MAX):
                while self._number in self._sent:
                    if self._replay.leader != leader or self._loop.time() < self._alone_until:
                        return False
                    await asyncio.wait({self._moved})
                return True
        self._go_alone()
        return False

    def _go_alone(self) -> None:
        self._alone_until = self._loop.time() + ALONE_SECONDS
        self._stir()

    # --- Reading ------------------------------------------------------------------------------

    async def _follow(self) -> None:
        while self.running:
            try:
                async with asyncio.timeout(None) as self._reading:
                    start = self._replay.position
                    async with aclosing(self._journal.entries(start)) as pages:
                        async for page in pages:
                            self._take(page)
                            await asyncio.sleep(0)
            except TimeoutError:
                log.debug("reading changes from the external store timed out; retrying")
            except EntriesGone:
                await self._skip()
            except StoreError as error:
                self._complain(error)
                await asyncio.sleep(AGAIN_SECONDS)

    def _read_anew(self) -> None:
        if self._reading is not None:
            with suppress(RuntimeError):  # The read is already ending.
                self._reading.reschedule(self._loop.time())

    def _take(self, page: Sequence[JournalEntry]) -> None:
        """Apply a page of entries. The first may repeat the entry at the current position."""
        news: list[Applied] = []
        before = (self.term, self._replay.leader)
        try:
            for entry in page:
                batches = decode_entry(entry.data)
                if entry.position == self._replay.position:
                    if (batches[-1].writer, batches[-1].number) != self._replay.last:
                        raise EntriesGone
                    continue
                self._snapshots.count(sum(len(each.items) for each in batches), len(entry.data))
                for batch in batches:
                    news += self._apply(entry.position, batch)
        except CannotApplyError as error:
            self._outside.applied(news)
            self.halt(error.message, error.hint)
            return
        if self.running:
            self._outside.applied(news)
            if before != (self.term, self._replay.leader):
                self._look()
        self._stir()

    def _stir(self) -> None:
        """Wake all tasks that wait for progress, so that they recheck their conditions."""
        moved, self._moved = self._moved, self._loop.create_future()
        moved.set_result(None)

    def _apply(self, position: int, batch: Batch) -> list[Applied]:
        doubted, term = self._replay.doubted, self.term
        done = self._replay.take(position, batch)
        if self.term != term:
            self._led_from = position
        if batch.writer == self._writer and done:
            for waiting, applied in zip(self._sent.pop(batch.number, ()), done, strict=False):
                if not waiting.answer.done():
                    waiting.answer.set_result(applied)
            for number in [each for each in self._sent if each < batch.number]:
                del self._sent[number]  # These batches were abandoned and can no longer apply.
        if self._replay.doubted and not doubted:
            self._asked_at = self._loop.time()
            if self.leads:
                self._say(Item(ItemKind.HERE, term=self.term))
        elif doubted and not self._replay.doubted:
            self._trusted_to = self._loop.time() + TRUST_SECONDS
        news = [each for each in done if each is not None]
        if position <= self._known_to:
            return [replace(each, replayed=True) for each in news]
        return news

    async def _skip(self) -> None:
        """Restore from the store's snapshot. If it is not ahead, the history has diverged."""
        try:
            saved = await self._journal.snapshot()
            if saved is None:
                self._stray("the store is now empty")
                return
            replay = await asyncio.to_thread(Replay.decode, saved.position, saved.data)
        except StoreError as error:
            self._complain(error)
            await asyncio.sleep(AGAIN_SECONDS)
            return
        except BadStateError as error:
            self.halt(error.message, error.hint)
            return
        ours, theirs = self._replay.registry, replay.registry
        if saved.position <= self._replay.position:
            self._stray("its entries differ from those that this instance has applied")
            return
        if theirs.id != ours.id or theirs.revision < ours.revision:
            self._stray(
                f"its snapshot is at revision {theirs.revision}, but this instance is at revision "
                f"{ours.revision}"
            )
            return
        self._replay = replay
        self._forget_sent()  # A snapshot does not record the outcome of each proposal.
        self._outside.restored(replay.registry)
        self._look()

    def _stray(self, why: str) -> None:
        if self.running:
            self._stop()
            self._strayed(why)

    # --- Store health and leader election -----------------------------------------------------

    def _complain(self, error: StoreError) -> None:
        if not self.complaint:
            log.warning("cannot use the external store: %s; %s", error.message, error.hint)
        self.complaint = error.message

    def _look(self) -> None:
        """Report a change of leader or term."""
        self.led_since = self._loop.time()
        role = Role.LEADER if self.leads else Role.FOLLOWER
        self._outside.looked(SoftState(role, self._replay.leader))

    async def _look_after(self) -> None:
        look_at = 0.0
        while self.running:
            now = self._loop.time()
            for member in self.registry.members:
                if member == self.id or self._outside.reaches(member):
                    self.heard_at[member] = now
            if self.complaint or now >= look_at:
                look_at = now + STORE_EVERY
                await self._look_at_store()
            if not self.complaint:
                self._see_to_leader()
                if self.leads:  # Only one member needs to take snapshots.
                    self._snapshots.save_if_due(self._replay)
            elif self.leads and now > self.current_at + CUT_OFF_SECONDS:
                self._give_place_up()
            await asyncio.sleep(LOOK_EVERY)

    async def _look_at_store(self) -> None:
        before, began = self._replay.position, self._loop.time()
        try:
            newest = await self._newest()
        except StoreError as error:
            self._complain(error)
        else:
            self._found(newest, before, began)

    def _found(self, newest: int, before: int, began: float) -> None:
        """
        Compare the store's last position with the entries that were delivered.

        `before` is this replica's position, and `began` the loop time, when the check started.
        """
        position = self._replay.position
        if newest < before or (newest > position == self._behind_at):
            self._read_anew()  # The store lost entries, or the watch has stalled.
            return
        self._behind_at = position if newest > position else 0
        self.current_at = began
        if self._is_full:
            self._say(Item(ItemKind.HERE, term=self.term))  # Test whether writes succeed again.
        elif self.complaint:
            log.info("the external store is available again")
            self.complaint = ""

    def _see_to_leader(self) -> None:
        """Probe an unreachable leader through the store, and replace it if it does not respond."""
        replay, now = self._replay, self._loop.time()
        if self.id not in replay.registry.members or self.leads:
            return
        if replay.leader in (NOBODY, self.id):
            self._say(lead(self.id, replay.term))
        elif replay.doubted:
            if now > self._asked_at + ASKED_SECONDS:
                self._say(lead(self.id, replay.term))
        elif now > max(self._trusted_to, self._leader_heard_at + SILENT_SECONDS):
            self._say(Item(ItemKind.ASK, term=replay.term))

    def _give_place_up(self) -> None:
        """
        Transfer leadership to a member that may still be able to use the store.

        The other members can still reach this leader, so they would never probe it.
        """
        if others := [each for each in self.registry.members if self._outside.reaches(each)]:
            to = secrets.choice(others)  # If this member fails too, the next check chooses again.
            self._outside.send(to, encode(Message(MessageType.TIMEOUT_NOW, self.id, to, self.term)))

    @property
    def _leader_heard_at(self) -> float:
        return self.heard_at.get(self._replay.leader, self.led_since)


# The replica interface that `Group` uses, backed by the embedded log or by an external store.
AnyReplica: TypeAlias = Replica | JournalReplica
