"""
A replica whose log is in an external store. See also `stores.journal` and `replay`.

The replica reads every entry in order and appends its own. Proposals that arrive during a write are
batched into the next one, and large batches are forwarded to the leader, which appends them with
its own. The store may be unreachable, slow or full at any time. Routing is then unaffected, and
writes fail within the same timeout as with the embedded log.

If the store's history diverges from the one applied here, because the store was restored from a
backup or wiped, the replica stops applying entries and calls `on_diverged`.
"""

import asyncio
import logging
import math
import secrets
from collections.abc import Callable, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial

from lb.cluster.log.last_known_good import LogPosition
from lb.cluster.log.proposal_checks import ForwardedProposals, check_member_context, refuse_invalid_command
from lb.cluster.log.registry_store import (
    NoQuorum,
    RefusedError,
    WriteNotStored,
    WriteNotStoredNow,
    check_entry_size,
    unknown_outcome_error,
)
from lb.cluster.log.replica import (
    PENDING_MAX,
    REQUEST_TIMEOUT_S,
    ReplicaCallbacks,
    no_quorum_error,
    queue_full_error,
)
from lb.cluster.log.state_machine import AppliedEntry, UnreadableSnapshotError, UnsupportedLogEntryError
from lb.cluster.log.status import NO_SYNCS
from lb.cluster.stores.journal import (
    EntriesCompacted,
    Journal,
    JournalEntry,
    StoreError,
    StoreFull,
    StoreUnavailable,
)
from lb.cluster.stores.journal_replay import (
    BATCH_HEADER_BYTES,
    Batch,
    BatchItem,
    ItemKind,
    JournalState,
    decode_batch,
    decode_entry_batches,
    leader_claim_item,
)
from lb.cluster.stores.journal_snapshots import JournalSnapshotter, read_snapshot
from lb.cluster.stores.write_queue import QueuedItem, WriteQueue
from lb.errors import OperatorError
from lb.raft.codec import BadMessageError, decode, encode
from lb.raft.membership import BadConfChangeError, ConfChange, MemberChange, decode_conf_change
from lb.raft.messages import (
    NO_MEMBER,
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
from lb.registry.codec import encode_command
from lb.registry.commands import Command, Reply
from lb.registry.state import Registry
from lb.support.tasks import RestartingTasks, cancel_and_wait

log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 0.5  # Seconds between checks of which members are reachable.
STORE_CHECK_INTERVAL_S = 2.0  # Seconds between checks of a healthy store for entries that were not delivered.
RETRY_DELAY_S = 0.2  # Delay before a failed store request is retried.
PROBE_AFTER_S = 1.0  # After this long without contact, the leader is probed through the store.
PROBE_TIMEOUT_S = 1.5  # A leader that does not respond to the probe within this time is replaced.
DIRECT_ITEMS_MAX = 4  # Larger batches are forwarded to the leader, to share an entry with its own.
FORWARD_TIMEOUT_S = 1.0  # How long to wait for the leader to append a forwarded batch.
DIRECT_APPEND_S = 10.0  # How long to append directly after the leader has failed to do so.
STEP_DOWN_AFTER_S = 5.0  # A leader that cannot use the store for this long transfers leadership.
# How long a response to a probe remains valid. Members may be partitioned from each other while all
# of them can still reach the store.
PROBE_VALID_S = 5.0
WRITER_ID_MAX = 1 << 53


class JournalReplica:
    """
    The counterpart of `RaftReplica` for an external store.

    `replay` is the state in the store's snapshot. The replica reads the later entries itself.
    """

    has_embedded_log = False
    is_sole_voter = False
    disk_problem = ""
    log_loss_description = log_conflict = ""  # See `RaftReplica`; always empty here.

    def __init__(
        self,
        journal: Journal,
        replay: JournalState,
        member: int,
        callbacks: ReplicaCallbacks,
        on_diverged: Callable[[str], None],
    ) -> None:
        self.id = member
        self.running = False
        self.sync_times = NO_SYNCS
        self.last_contact: dict[int, float] = {}
        self.role_changed_at = 0.0
        self.store_error = ""
        self.last_known_current_at = -math.inf
        self._journal = journal
        self._replay = replay
        self._callbacks = callbacks
        self._on_diverged = on_diverged
        self._loop = asyncio.get_running_loop()
        self._writer = secrets.randbelow(WRITER_ID_MAX - 1) + 1
        self._queue = WriteQueue(journal.entry_bytes_max - BATCH_HEADER_BYTES)
        self._sent: dict[int, list[QueuedItem]] = {}  # Batches sent but not yet read back, by number.
        self._batch_number = 0  # The number of the last batch.
        self._calls = 0  # The number of proposals awaiting a result.
        self._direct_until = 0.0  # No batch is forwarded to the leader before this loop time.
        self._progress: asyncio.Future[None] = self._loop.create_future()  # Resolved by `_wake_waiters`.
        self._position_task: asyncio.Task[int] | None = None
        self._behind_at = 0  # Our position at the last check, if the store was ahead of it.
        self._is_full = False
        self._read_timeout: asyncio.Timeout | None = None
        self._replay_end = 0  # The store's last position at `open`; entries up to it are replayed.
        self._term_start = 0  # The position at which the current term began.
        self._probed_at = math.inf
        self._probe_valid_until = 0.0
        self._snapshots = JournalSnapshotter(journal, self._report_store_error)
        self._tasks = RestartingTasks()
        self._forwarded = ForwardedProposals()

    # --- Startup and shutdown -----------------------------------------------------------------

    async def open(self) -> None:
        """Read the store's last position, or raise StoreError. Call `start` afterwards."""
        self._replay_end = await self._journal.last_position()

    def start(self) -> None:
        self.running = True
        self.role_changed_at = self._loop.time()
        self._tasks.start(self._read_loop)
        self._tasks.start(self._write_loop)
        self._tasks.start(self._monitor_loop)
        self._report_role_change()

    async def close(self) -> None:
        self._stop()
        await self._tasks.close()
        await self._snapshots.close()
        await cancel_and_wait([self._position_task])
        await self._journal.close()

    def _stop(self) -> None:
        self.running = False
        for queued in self._queue.pop_all():
            self._fail_proposal(queued)
        self._fail_in_flight()
        self._wake_waiters()

    def halt(self, reason: str, hint: str) -> None:
        if self.running:
            self._stop()
            log.critical("this cluster member has stopped: %s; %s", reason, hint)
            self._callbacks.on_halted(reason, hint)

    # --- State --------------------------------------------------------------------------------

    @property
    def registry(self) -> Registry:
        return self._replay.registry

    @property
    def applied_position(self) -> LogPosition:
        return ("store", *self._replay.last_batch)

    def has_applied(self, position: LogPosition) -> bool:
        """
        Return whether the store's history includes `position`, which was read from it earlier.
        """
        kind, writer, number = position
        return kind != "store" or self._replay.may_have_seen_batch(writer, number)

    @property
    def term(self) -> int:
        return self._replay.term

    @property
    def is_leader(self) -> bool:
        replay = self._replay
        # A term that began before `open` belongs to an earlier run of this member.
        return self.running and replay.leader == self.id and self._term_start > self._replay_end

    @property
    def is_ready_leader(self) -> bool:
        return self.is_leader  # The entry that began this term follows all earlier entries.

    @property
    def has_quorum(self) -> bool:
        return self.running and not self.store_error

    def status(self) -> Status:
        """Return a Raft-style status. Any member may lead, so all are reported as voters."""
        replay = self._replay
        members = frozenset(replay.registry.members)
        peer = PeerStatus(ProgressState.REPLICATE, 0, 0, 0, True, False)
        return Status(
            id=self.id,
            role=Role.LEADER if self.is_leader else Role.FOLLOWER,
            term=replay.term,
            leader=replay.leader,
            commit=replay.index,
            applied=replay.index,
            last=replay.index,
            stable=replay.index,
            conf=ConfState(members),
            transferee=NO_MEMBER,
            peers=dict.fromkeys(members, peer) if self.is_leader else {},
            dropped_messages={},
        )

    def pending_members(self) -> dict[int, str]:
        return {}  # An entry is applied as soon as it is read.

    # --- Requests -----------------------------------------------------------------------------

    def on_message(self, frm: int, data: bytes) -> None:
        """Handle a forwarded batch (see `_forward_batch_to_leader`) or a TimeoutNow from the leader."""
        with suppress(
            BadMessageError, BadConfChangeError, RefusedError, UnsupportedLogEntryError, ValueError
        ):
            message = decode(data)
            if message.type is MessageType.TIMEOUT_NOW:
                if frm == self._replay.leader and not self.store_error:
                    self._enqueue(leader_claim_item(self.id, self.term))
                return
            [entry] = message.entries
            item = BatchItem(ItemKind.BATCH, entry.data)
            if self.is_leader and item.size <= self._queue.batch_bytes_max and len(self._queue) < PENDING_MAX:
                commands = _commands_in_forwarded_batch(item.data)
                self._forwarded.check(frm, commands, self.registry, partial(self._enqueue, item))

    def on_peer_exited(self, member: int) -> None:
        """
        Handle a member that stopped listening. If it was the leader, try to replace it.

        The first member to append its claim wins. A leader that was not reachable just before may
        be alive behind a firewall, and is left to `_probe_or_replace_leader`.
        """
        was_reachable = self._loop.time() <= self.last_contact.get(member, -math.inf) + PROBE_AFTER_S
        if member == self._replay.leader and was_reachable and self.running:
            self._pause_forwarding()
            self._enqueue(leader_claim_item(self.id, self.term))

    async def propose(self, command: Command, term: int = 0) -> Reply:
        data = encode_command(command)
        if refused := await refuse_invalid_command(data, self.registry):
            return refused
        applied = await self._submit_and_await_applied(BatchItem(ItemKind.COMMAND, data, term))
        assert applied.reply is not None, "internal error: a cluster write is not a command"
        return applied.reply

    async def change_membership(self, kind: MemberChange, member: int, context: bytes = b"") -> AppliedEntry:
        check_member_context(context)
        data = ConfChange(kind, member, context).encode()
        return await self._submit_and_await_applied(BatchItem(ItemKind.CONF_CHANGE, data))

    def transfer_leadership(self, to: int) -> None:
        self._enqueue(leader_claim_item(to, self.term))

    async def read_barrier(self) -> None:
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                while True:
                    if not self.running:
                        raise self._unavailable_error()
                    with suppress(StoreError):
                        last_position = await self._fetch_last_position()
                        break
                    await asyncio.sleep(RETRY_DELAY_S)
                while self._replay.position < last_position and self.running:
                    await asyncio.wait({self._progress})
        except TimeoutError:
            raise self._unavailable_error() from None
        if not self.running:
            raise self._unavailable_error()

    async def catch_up(self) -> None:
        """Like `read_barrier`, but wait for as long as the replay advances, because a long log takes time."""
        while True:
            before = self._replay.position
            try:
                return await self.read_barrier()
            except NoQuorum:
                if not self.running or self._replay.position == before:
                    raise

    async def _fetch_last_position(self) -> int:
        """
        Return the store's last position, as read after this call began.

        Concurrent callers share one request.
        """
        before = self._position_task
        if before is not None and not before.done():
            await asyncio.wait({before})
        if self._position_task is before or self._position_task is None:
            self._position_task = self._loop.create_task(self._journal.last_position())
            self._position_task.add_done_callback(lambda task: task.cancelled() or task.exception())
        looking = self._position_task
        await asyncio.wait({looking})
        if looking.cancelled():  # The replica was closed; do not cancel the caller too.
            raise self._unavailable_error()
        return looking.result()

    async def _submit_and_await_applied(self, item: BatchItem) -> AppliedEntry:
        check_entry_size(item.size, self._queue.batch_bytes_max, "store")
        if self._calls >= PENDING_MAX:
            raise queue_full_error("external store")
        if not self.running:
            raise self._unavailable_error()
        queued = self._queue.put(item)
        self._calls += 1
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                applied = await queued.future
        except TimeoutError:
            raise (unknown_outcome_error() if queued.maybe_stored else self._unavailable_error()) from None
        finally:
            self._calls -= 1
        if applied is None:
            raise WriteNotStoredNow("the cluster leader has changed", "try again in a moment")
        return applied

    def _enqueue(self, item: BatchItem) -> None:
        """Queue an item without waiting for its result."""
        self._queue.put(item)

    def _unavailable_error(self) -> NoQuorum:
        reason = self.store_error or "its responses time out"
        return no_quorum_error(self, f"the external store is unavailable: {reason}")

    def _fail_in_flight(self) -> None:
        """Fail all batches in flight, because their results will never be read."""
        for items in self._sent.values():
            for queued in items:
                self._fail_proposal(queued)
        self._sent.clear()

    def _fail_proposal(self, queued: QueuedItem, error: OperatorError | None = None) -> None:
        """Fail a proposal with `error`, or with UnknownOutcome if it may be in the store."""
        if not queued.future.done():
            queued.future.set_exception(
                unknown_outcome_error() if queued.maybe_stored else error or self._unavailable_error()
            )
            queued.future.exception()  # Mark it as retrieved, as the caller may be gone.

    # --- Writing ------------------------------------------------------------------------------

    async def _write_loop(self) -> None:
        while True:
            items = await self._queue.next_batch()
            self._batch_number += 1
            started = self._loop.time()
            forwarded = self._forward_batch_to_leader(items)
            if not forwarded or not await self._wait_for_forwarded():
                await self._append_batch_to_store(items, maybe_stored=forwarded)
            self._queue.on_batch_written(len(items), self._loop.time() - started)

    async def _append_batch_to_store(self, items: Sequence[QueuedItem], *, maybe_stored: bool) -> None:
        """
        Append a batch, retrying while a caller waits. `maybe_stored`: it may be stored already.
        """
        deadline = self._loop.time() + REQUEST_TIMEOUT_S
        while self._loop.time() < deadline:
            if not maybe_stored:  # Drop timed-out items: the error already returned means nothing changed.
                items = [each for each in items if not each.future.done()]
                self._sent[self._batch_number] = list(items)
            if all(each.future.done() for each in items):
                return
            batch = Batch(self._writer, self._batch_number, tuple(each.item for each in items))
            started = self._loop.time()
            for each in items:
                each.maybe_stored = True
            try:
                await self._journal.append(batch.name, batch.encode())
            except StoreFull as error:
                self._is_full = True
                self._report_store_error(error)
                for each in items:
                    each.maybe_stored = maybe_stored
                    self._fail_proposal(each, WriteNotStored(error.message, error.hint))
                return
            except StoreError as error:
                maybe_stored = maybe_stored or (isinstance(error, StoreUnavailable) and error.maybe_applied)
                for each in items:
                    each.maybe_stored = maybe_stored
                self._report_store_error(error)
                await asyncio.sleep(RETRY_DELAY_S)
            else:
                self.sync_times = (*self.sync_times[1:], self._loop.time() - started)
                self._is_full = False
                return

    def _forward_batch_to_leader(self, items: Sequence[QueuedItem]) -> bool:
        """
        Forward a batch for the leader to append with its own. Return False if it was not sent.

        This greatly reduces the load on the store when all members are writing. The batch keeps its
        writer and number, so it is applied only once even if this member also appends it.
        """
        if (
            self.is_leader
            or self.store_error  # A direct append may get a definite outcome from the store.
            or len(items) <= DIRECT_ITEMS_MAX
            or self._loop.time() < self._direct_until
        ):
            return False
        data = Batch(self._writer, self._batch_number, tuple(each.item for each in items)).encode()
        leader, entry = self._replay.leader, LogEntry(0, 0, EntryKind.NORMAL, data)
        message = Message(MessageType.PROPOSE, self.id, leader, self.term, entries=(entry,))
        fits = BatchItem(ItemKind.BATCH, data).size <= self._queue.batch_bytes_max
        if not fits or not self._callbacks.send(leader, encode(message)):
            return False
        self._sent[self._batch_number] = list(items)
        for each in items:
            each.maybe_stored = True
        return True

    async def _wait_for_forwarded(self) -> bool:
        """Wait until the forwarded batch is read back. Return False to append it directly."""
        leader = self._replay.leader
        with suppress(TimeoutError):
            async with asyncio.timeout(FORWARD_TIMEOUT_S):
                while self._batch_number in self._sent:
                    if self._replay.leader != leader or self._loop.time() < self._direct_until:
                        return False
                    await asyncio.wait({self._progress})
                return True
        self._pause_forwarding()
        return False

    def _pause_forwarding(self) -> None:
        self._direct_until = self._loop.time() + DIRECT_APPEND_S
        self._wake_waiters()

    # --- Reading ------------------------------------------------------------------------------

    async def _read_loop(self) -> None:
        while self.running:
            try:
                async with asyncio.timeout(None) as self._read_timeout:
                    start = self._replay.position
                    async with aclosing(self._journal.entries(start)) as pages:
                        async for page in pages:
                            self._apply_page(page)
                            await asyncio.sleep(0)
            except TimeoutError:
                log.debug("reading changes from the external store timed out; retrying")
            except EntriesCompacted:
                await self._restore_snapshot()
            except StoreError as error:
                self._report_store_error(error)
                await asyncio.sleep(RETRY_DELAY_S)

    def _interrupt_read(self) -> None:
        if self._read_timeout is not None:
            with suppress(RuntimeError):  # The read is already ending.
                self._read_timeout.reschedule(self._loop.time())

    def _apply_page(self, page: Sequence[JournalEntry]) -> None:
        """Apply a page of entries. The first may repeat the entry at the current position."""
        applied_entries: list[AppliedEntry] = []
        before = (self.term, self._replay.leader)
        try:
            for entry in page:
                batches = decode_entry_batches(entry.data)
                if entry.position == self._replay.position:
                    if (batches[-1].writer, batches[-1].number) != self._replay.last_batch:
                        raise EntriesCompacted
                    continue
                self._snapshots.count_entries(sum(len(each.items) for each in batches), len(entry.data))
                for batch in batches:
                    applied_entries += self._apply_batch(entry.position, batch)
        except UnsupportedLogEntryError as error:
            self._callbacks.on_applied(applied_entries)
            self.halt(error.message, error.hint)
            return
        if self.running:
            self._callbacks.on_applied(applied_entries)
            if before != (self.term, self._replay.leader):
                self._report_role_change()
        self._wake_waiters()

    def _wake_waiters(self) -> None:
        """Wake all tasks that wait for progress, so that they recheck their conditions."""
        progress, self._progress = self._progress, self._loop.create_future()
        progress.set_result(None)

    def _apply_batch(self, position: int, batch: Batch) -> list[AppliedEntry]:
        probe_pending, term = self._replay.probe_pending, self.term
        done = self._replay.apply_batch(position, batch)
        if self.term != term:
            self._term_start = position
        if batch.writer == self._writer and done:
            for queued, applied in zip(self._sent.pop(batch.number, ()), done, strict=False):
                if not queued.future.done():
                    queued.future.set_result(applied)
            for number in [each for each in self._sent if each < batch.number]:
                del self._sent[number]  # These batches were abandoned and can no longer apply.
        if self._replay.probe_pending and not probe_pending:
            self._probed_at = self._loop.time()
            if self.is_leader:
                self._enqueue(BatchItem(ItemKind.PROBE_REPLY, term=self.term))
        elif probe_pending and not self._replay.probe_pending:
            self._probe_valid_until = self._loop.time() + PROBE_VALID_S
        applied_entries = [each for each in done if each is not None]
        if position <= self._replay_end:
            return [replace(each, replayed=True) for each in applied_entries]
        return applied_entries

    async def _restore_snapshot(self) -> None:
        """Restore from the store's snapshot. If it is not ahead, the history has diverged."""
        try:
            replay = await read_snapshot(self._journal)
        except StoreError as error:
            self._report_store_error(error)
            await asyncio.sleep(RETRY_DELAY_S)
            return
        except UnreadableSnapshotError as error:
            self.halt(error.message, error.hint)
            return
        if replay is None:
            self._stop_and_report_divergence("the store is now empty")
            return
        local, stored = self._replay.registry, replay.registry
        if replay.position <= self._replay.position:
            self._stop_and_report_divergence("its entries differ from those that this instance has applied")
            return
        if stored.id != local.id or stored.revision < local.revision:
            self._stop_and_report_divergence(
                f"its snapshot is at revision {stored.revision}, but this instance is at revision "
                f"{local.revision}"
            )
            return
        self._replay = replay
        self._fail_in_flight()  # A snapshot does not record the outcome of each proposal.
        self._callbacks.on_restored(replay.registry)
        self._report_role_change()

    def _stop_and_report_divergence(self, reason: str) -> None:
        if self.running:
            self._stop()
            self._on_diverged(reason)

    # --- Store health and leader election -----------------------------------------------------

    def _report_store_error(self, error: StoreError) -> None:
        if not self.store_error:
            log.warning("cannot use the external store: %s; %s", error.message, error.hint)
        self.store_error = error.message

    def _report_role_change(self) -> None:
        """Report a change of leader or term."""
        self.role_changed_at = self._loop.time()
        role = Role.LEADER if self.is_leader else Role.FOLLOWER
        self._callbacks.on_role_change(SoftState(role, self._replay.leader))

    async def _monitor_loop(self) -> None:
        next_check = 0.0
        while self.running:
            now = self._loop.time()
            for member in self.registry.members:
                if member == self.id or self._callbacks.is_connected(member):
                    self.last_contact[member] = now
            if self.store_error or now >= next_check:
                next_check = now + STORE_CHECK_INTERVAL_S
                await self._poll_store_position()
            if not self.store_error:
                self._probe_or_replace_leader()
                if self.is_leader:  # Only one member needs to take snapshots.
                    self._snapshots.save_if_due(self._replay)
            elif self.is_leader and now > self.last_known_current_at + STEP_DOWN_AFTER_S:
                self._yield_leadership()
            await asyncio.sleep(CHECK_INTERVAL_S)

    async def _poll_store_position(self) -> None:
        before, started = self._replay.position, self._loop.time()
        try:
            last_position = await self._fetch_last_position()
        except StoreError as error:
            self._report_store_error(error)
        else:
            self._detect_stalled_store_watch(last_position, before, started)

    def _detect_stalled_store_watch(self, last_position: int, before: int, started: float) -> None:
        """
        Compare the store's last position with the entries that were delivered.

        `before` is this replica's position, and `started` the loop time, when the check started.
        """
        position = self._replay.position
        if last_position < before or (last_position > position == self._behind_at):
            self._interrupt_read()  # The store lost entries, or the watch has stalled.
            return
        self._behind_at = position if last_position > position else 0
        self.last_known_current_at = started
        if self._is_full:
            # Test whether writes succeed again.
            self._enqueue(BatchItem(ItemKind.PROBE_REPLY, term=self.term))
        elif self.store_error:
            log.info("the external store is available again")
            self.store_error = ""

    def _probe_or_replace_leader(self) -> None:
        """Probe an unreachable leader through the store, and replace it if it does not respond."""
        replay, now = self._replay, self._loop.time()
        if self.id not in replay.registry.members or self.is_leader:
            return
        if replay.leader in (NO_MEMBER, self.id):
            self._enqueue(leader_claim_item(self.id, replay.term))
        elif replay.probe_pending:
            if now > self._probed_at + PROBE_TIMEOUT_S:
                self._enqueue(leader_claim_item(self.id, replay.term))
        elif now > max(self._probe_valid_until, self._leader_last_contact + PROBE_AFTER_S):
            self._enqueue(BatchItem(ItemKind.PROBE, term=replay.term))

    def _yield_leadership(self) -> None:
        """
        Transfer leadership to a member that may still be able to use the store.

        The other members can still reach this leader, so they would never probe it.
        """
        if others := [each for each in self.registry.members if self._callbacks.is_connected(each)]:
            to = secrets.choice(others)  # If this member fails too, the next check chooses again.
            self._callbacks.send(to, encode(Message(MessageType.TIMEOUT_NOW, self.id, to, self.term)))

    @property
    def _leader_last_contact(self) -> float:
        return self.last_contact.get(self._replay.leader, self.role_changed_at)


def _commands_in_forwarded_batch(data: bytes) -> list[bytes]:
    """Return the encoded commands in a batch. Raise an error if any of its other items is invalid."""
    items = decode_batch(data).items
    for item in items:
        if item.kind is ItemKind.CONF_CHANGE:
            check_member_context(decode_conf_change(item.data).context)
        elif item.kind is ItemKind.CLAIM_LEADER and item.size != leader_claim_item(NO_MEMBER, 0).size:
            raise ValueError("the claim of leadership is malformed")
    return [item.data for item in items if item.kind is ItemKind.COMMAND]
