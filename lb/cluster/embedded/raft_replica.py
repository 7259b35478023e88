"""
A replica with an embedded log: connects the consensus core to the disk, clock and network.

Everything runs on one event loop: incoming messages first, then any tick that is due
(`TickScheduler`), then the core's output (`driver`). Disk writes run in the storage thread. An
inconsistent core or an unsupported entry halts only this replica; traffic is still routed by the
last applied registry.

Membership changes and other leader duties are in `leader_tasks`. Startup is in `member`.
"""

import asyncio
import logging
import math
import random
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from time import monotonic

from lb.cluster.embedded import raft_driver
from lb.cluster.embedded.pending_requests import AttemptOutcome, PendingProposals, resolve_if_pending
from lb.cluster.embedded.raft_driver import TickScheduler, batching_delay, can_sleep_through_ticks
from lb.cluster.log.last_known_good import LogPosition
from lb.cluster.log.proposal_checks import ForwardedProposals, check_member_context, refuse_invalid_command
from lb.cluster.log.registry_store import (
    DISK_FULL,
    DISK_HUNG,
    DISK_NEARLY_FULL,
    NoQuorum,
    WriteNotStored,
    check_entry_size,
    unknown_outcome_error,
)
from lb.cluster.log.replica import (
    ELECTION_TICKS,
    ELECTION_TIMEOUT_S,
    PENDING_MAX,
    REQUEST_TIMEOUT_S,
    TICK_S,
    ReplicaCallbacks,
    no_quorum_error,
    queue_full_error,
)
from lb.cluster.log.snapshots import Snapshotter
from lb.cluster.log.state_machine import (
    AppliedEntry,
    StateMachine,
    UnreadableSnapshotError,
    UnsupportedLogEntryError,
    decode_state,
)
from lb.cluster.log.status import NO_SYNCS
from lb.raft.codec import BadMessageError, decode, encode
from lb.raft.log import MemoryLog
from lb.raft.membership import ConfChange, MemberChange, decode_conf_change
from lb.raft.messages import (
    NO_MEMBER,
    Entry,
    EntryKind,
    FailedCall,
    LeaderChanging,
    Message,
    MessageType,
    NotLeader,
    PersistRequest,
    ProposalDropped,
    ProposalPosition,
    ReadState,
    Role,
    Snapshot,
    SoftState,
    Status,
)
from lb.raft.node import Config, Node
from lb.registry.codec import UnknownCommandError, encode_command
from lb.registry.commands import Command, Reply
from lb.registry.members import member_change_name
from lb.registry.state import Registry
from lb.storage.log_store import LogStore
from lb.storage.recovery import RecoveredState
from lb.storage.storage_thread import StorageThread, SyncResult
from lb.support.tasks import cancel_and_wait

log = logging.getLogger(__name__)

HEARTBEAT_TICKS = 5
# A follower that heard from its leader within this many ticks may sleep for two heartbeats.
RECENT_CONTACT_TICKS = ELECTION_TICKS - 2 * HEARTBEAT_TICKS

RETRY_DELAY_S = 0.05  # Delay between retries, unless the leader changes sooner.
INBOX_MAX = 8192  # Further messages are dropped, which the protocol tolerates like packet loss.
DISK_FULL_RETRY_S = 1.0  # Seconds before retrying a snapshot install that ran out of disk space.


class RaftReplica:
    """One member of a cluster with an embedded log. It runs from `start` until `close`."""

    has_embedded_log = True  # The log is embedded: members vote and have a match index.
    store_error = ""  # The external store's error, if any; see `JournalReplica`.

    def __init__(self, storage: LogStore, recovered: RecoveredState, callbacks: ReplicaCallbacks) -> None:
        meta = recovered.snapshot
        registry = Registry(id=storage.identity.cluster.hex())
        if recovered.data is not None:
            registry = decode_state(recovered.data)
        self.machine = StateMachine(registry, recovered.hard.commit)
        self.sync_times = NO_SYNCS
        self.last_contact: dict[int, float] = {}  # Loop time of the last message, by member ID.
        self.role_changed_at = 0.0  # Loop time of the last change of role or leader.
        self._callbacks = callbacks
        self._loop = asyncio.get_running_loop()
        self._log = MemoryLog(
            recovered.entries,
            Snapshot(meta, recovered.data or b""),
            (recovered.base_index, recovered.base_term),
        )
        self.node = Node(
            Config(storage.identity.member, ELECTION_TICKS, HEARTBEAT_TICKS, election=registry.election),
            self._log,
            recovered.hard,
            recovered.conf,
            meta.index,
            random.Random(),
        )
        self._disk = StorageThread(storage, self._loop.call_soon_threadsafe, self._on_log_fsynced)
        self._inbox: list[Message] = []
        self._turn_scheduled = False
        self._next_turn = 0.0  # Earliest start of the next turn, on the `monotonic` clock.
        self._running = False
        self._ticker: asyncio.TimerHandle | None = None
        self._tick_scheduler = TickScheduler(TICK_S, self._loop.time())
        self._is_clock_stopped = False  # No tick is scheduled until the core has work again.
        self._since_heartbeat = 0  # Ticks since the last heartbeat, while leading.
        self._pending = PendingProposals()
        self._forwarded = ForwardedProposals()
        self._leader_changed: asyncio.Future[None] = self._loop.create_future()
        self._unreachable: set[int] = set()
        self._installs: dict[int, Snapshot] = {}  # Keyed by `PersistRequest.seq`.
        self._snapshots = Snapshotter(self.node, self.machine, self._log, self._disk, self._run_if_running)
        self._restoring: asyncio.Task[None] | None = None
        for note in recovered.notes:
            log.warning("%s", note)

    # --- Startup and shutdown -----------------------------------------------------------------

    def start(self) -> None:
        """Start the replica. A sole voter campaigns immediately."""
        self._disk.start()
        self._running = True
        self._tick_scheduler = TickScheduler(TICK_S, self._loop.time())
        self._on_tick_timer()
        if self.is_sole_voter and self._running:
            self._run_on_core(self.node.campaign)

    async def close(self) -> None:
        """Stop the replica and close its storage. All acknowledged writes are durable."""
        self._stop()
        await cancel_and_wait((self._restoring, self._snapshots.task))
        await asyncio.to_thread(self._disk.close)

    def _stop(self) -> None:
        self._running = False
        if self._ticker is not None:
            self._ticker.cancel()
        self._pending.fail_all()

    def halt(self, reason: str, hint: str) -> None:
        """Stop permanently after an unrecoverable error, and report the reason."""
        if self._running:
            self._stop()
            log.critical("this cluster member has stopped: %s; %s", reason, hint)
            self._callbacks.on_halted(reason, hint)

    # --- State --------------------------------------------------------------------------------

    @property
    def registry(self) -> Registry:
        """The newest registry that is committed and applied here."""
        return self.machine.registry

    @property
    def id(self) -> int:
        return self.node.id

    @property
    def term(self) -> int:
        return self.node.term

    @property
    def running(self) -> bool:
        return self._running

    @property
    def is_leader(self) -> bool:
        """Whether this member considers itself the leader. It may already have been deposed."""
        return self._running and self.node.role is Role.LEADER

    @property
    def has_quorum(self) -> bool:
        """Whether this member leads or recently heard from a leader, which implies a quorum."""
        if not self._running or self.node.leader == NO_MEMBER:
            return False
        return self.is_leader or self._loop.time() - self.last_known_current_at < 2 * ELECTION_TIMEOUT_S

    @property
    def last_known_current_at(self) -> float:
        """The loop time of the last message from the leader. On the leader, the current time."""
        if self.is_leader:
            return self._loop.time()
        return self.last_contact.get(self.node.leader, -math.inf)

    @property
    def is_sole_voter(self) -> bool:
        """Whether this member is the only voter."""
        return self.node.conf.voters == {self.node.id}

    @property
    def applied_position(self) -> LogPosition:
        return raft_driver.applied_position(self.node)

    @property
    def log_loss_description(self) -> str:
        """Evidence that the log lost entries or diverged, or an empty string."""
        return raft_driver.describe_log_rollback(self.node)

    @property
    def log_conflict(self) -> str:
        """A log conflict that may explain why connected members have no leader, or empty."""
        return raft_driver.describe_log_conflict(self.node)

    @property
    def disk_problem(self) -> str:
        if self._disk.waiting_for_space:
            return DISK_FULL
        return DISK_HUNG if self._disk.is_hung else DISK_NEARLY_FULL if self._disk.full else ""

    def status(self) -> Status:
        return self.node.status()

    def pending_members(self) -> dict[int, str]:
        """Return the names of the members that the log adds in entries not applied yet, by ID."""
        missing, entries = self.node.conf.members - self.registry.members.keys(), self.node.state.log
        first, end = max(entries.first, self.node.applied_index + 1), entries.last + 1
        names: dict[int, str] = {}
        for entry in entries.entries(first, end, sys.maxsize) if missing and first < end else ():
            if entry.kind is EntryKind.CONF and (change := decode_conf_change(entry.data)).member in missing:
                with suppress(UnknownCommandError):  # Applying the entry will report this.
                    names[change.member] = member_change_name(change.context)
        return names

    @property
    def is_ready_leader(self) -> bool:
        """Whether this member leads and has applied all entries from earlier terms."""
        return self.is_leader and self.node.state.log.matches(self.node.applied_index, self.node.term)

    # --- Requests -----------------------------------------------------------------------------

    async def propose(self, command: Command, term: int = 0) -> Reply:
        """
        Commit a command and apply it locally; see `RegistryStore.propose`.

        With a non-zero `term`, the command is proposed only if this member leads that term, and is
        never forwarded.
        """
        data = encode_command(command)
        check_entry_size(len(data), self.node.config.max_entry_bytes, "log")
        if refused := await refuse_invalid_command(data, self.registry):
            return refused
        if self._disk.full and self.is_leader:
            raise WriteNotStored("the disk of the cluster leader is nearly full", "free disk space")

        def attempt(ctx: bytes) -> None:
            if term and (not self.is_leader or self.node.term != term):
                raise ProposalDropped("this member is no longer the cluster leader")
            self.node.propose(data, ctx)

        applied = await self._propose_with_retries(attempt, repeatable=command.idempotency_key is not None)
        assert applied.reply is not None, "internal error: a cluster write is not a command"
        return applied.reply

    async def change_membership(self, kind: MemberChange, member: int, context: bytes = b"") -> AppliedEntry:
        """
        Commit a membership change. Only the leader may call this.

        Raises:
            NoQuorum, WriteNotStored: The change was not applied.
            UnknownOutcome: The change may have been applied.
        """
        check_member_context(context)
        attempt = partial(self.node.propose_conf, ConfChange(kind, member, context))
        return await self._propose_with_retries(attempt, repeatable=False)

    async def read_barrier(self) -> None:
        """
        Wait until all writes committed before this call are applied locally (ReadIndex).

        Raises:
            NoQuorum: The read was not confirmed within `REQUEST_TIMEOUT_S`.
        """
        deadline = self._loop.time() + REQUEST_TIMEOUT_S
        while True:
            ctx = self._pending.new_request_id()
            try:
                self._require_reachable_leader()
                future = self._pending.add_read(ctx)
                self._run_on_core(partial(self.node.read_index, ctx))
                async with asyncio.timeout_at(deadline):
                    if await future is None:
                        return
            except NotLeader, ProposalDropped:
                pass
            except TimeoutError:
                raise self._no_quorum_error() from None
            finally:
                self._pending.discard(ctx)
            await self._wait_before_retry(deadline)

    def transfer_leadership(self, to: int) -> None:
        self._run_on_core(lambda: self.node.transfer_leadership(to))

    async def _propose_with_retries(
        self, attempt: Callable[[bytes], None], *, repeatable: bool
    ) -> AppliedEntry:
        """
        Retry a proposal until it is applied or `REQUEST_TIMEOUT_S` has passed.

        An attempt with an unknown outcome is retried only if the proposal is `repeatable`. After
        such an attempt, any failure is raised as UnknownOutcome.
        """
        deadline = self._loop.time() + REQUEST_TIMEOUT_S
        maybe_applied = False
        try:
            while True:
                outcome = await self._try_propose(attempt, deadline)
                if isinstance(outcome, AppliedEntry):
                    return outcome
                if outcome is AttemptOutcome.UNKNOWN:
                    maybe_applied = True
                    if not repeatable or self._loop.time() >= deadline:
                        raise unknown_outcome_error()
                await self._wait_before_retry(deadline)
        except WriteNotStored, NoQuorum:
            if maybe_applied:
                raise unknown_outcome_error() from None
            raise

    async def _try_propose(
        self, attempt: Callable[[bytes], None], deadline: float
    ) -> AppliedEntry | AttemptOutcome:
        if len(self._pending) >= PENDING_MAX:
            raise queue_full_error("cluster log")
        ctx = self._pending.new_request_id()
        future = self._pending.add_proposal(ctx)
        try:
            self._require_reachable_leader()
            self._run_on_core(lambda: attempt(ctx), immediately=False)
        except NotLeader, LeaderChanging:
            self._pending.discard(ctx)
            return AttemptOutcome.NOT_APPLIED
        except ProposalDropped as error:
            self._pending.discard(ctx)
            raise WriteNotStored(error.message, error.hint) from None
        timer = self._loop.call_at(deadline, resolve_if_pending, future, AttemptOutcome.UNKNOWN)
        try:
            return await future
        finally:
            timer.cancel()
            self._pending.discard(ctx)

    def _require_reachable_leader(self) -> None:
        """Raise NotLeader unless this member leads or is connected to the leader."""
        leader = self.node.leader
        if not self._running or leader == NO_MEMBER:
            raise NotLeader(leader)
        if leader != self.id and not self._callbacks.is_connected(leader):
            raise NotLeader(leader)

    async def _wait_before_retry(self, deadline: float) -> None:
        """
        Wait for the retry delay or a leader change. Raise NoQuorum after loop time `deadline`.
        """
        remaining = deadline - self._loop.time()
        if remaining <= 0 or not self._running:
            raise self._no_quorum_error()
        await asyncio.wait({self._leader_changed}, timeout=min(remaining, RETRY_DELAY_S))

    def _no_quorum_error(self) -> NoQuorum:
        return no_quorum_error(self, "the cluster has no leader: a quorum of voters is not reachable")

    # --- Incoming events ----------------------------------------------------------------------

    def on_message(self, frm: int, data: bytes) -> None:
        """Queue an encoded message. `frm` is the authenticated member ID of its connection."""
        if not self._running:
            return
        try:
            message = decode(data)
        except BadMessageError as error:
            log.warning("cluster member %d sent an invalid message: %s", frm, error.message)
            return
        if message.frm != frm or message.to != self.id or len(self._inbox) >= INBOX_MAX:
            return
        if message.type is MessageType.PROPOSE and self._disk.full and self.is_leader:
            return  # The remaining space is for votes. The sender tries the next leader.
        self.last_contact[frm] = self._loop.time()
        if message.type is MessageType.PROPOSE:
            commands = [each.data for each in message.entries]
            self._forwarded.check(frm, commands, self.registry, partial(self._queue_message, message))
        else:
            self._queue_message(message)

    def _queue_message(self, message: Message) -> None:
        self._inbox.append(message)
        self._schedule_message_batch()

    def _schedule_message_batch(self) -> None:
        """Schedule one turn for all queued work, after a short batching delay if under load."""
        if self._turn_scheduled:
            return
        self._turn_scheduled = True
        delay = self._next_turn - monotonic()
        if delay > 0:
            self._loop.call_later(delay, self._process_message_batch)
        else:
            self._loop.call_soon(self._process_message_batch)

    def on_peer_exited(self, member: int) -> None:
        """Report that a member's process exited, so that a leader is replaced without delay."""
        self._run_if_running(lambda: self.node.report_peer_exited(member))

    def _process_message_batch(self) -> None:
        self._turn_scheduled = False
        messages, started = len(self._inbox), monotonic()
        self._run_if_running(self._process_inbox)
        ended = monotonic()
        self._next_turn = ended + batching_delay(messages, ended - started)

    def _process_inbox(self) -> None:
        inbox, self._inbox = self._inbox, []
        for message in inbox:
            self.node.step(message)

    def _on_tick_timer(self) -> None:
        """
        Deliver the ticks that were slept through, and no more even if the timer fired late.

        Queued messages are processed before the last tick, and no timeout can expire before that
        tick. A pause of this process therefore does not trigger an election against a live leader.
        """

        def work() -> None:
            self._process_inbox()
            self._tick_node()

        self._run_on_core(work)
        self._disk.log_disk_state()
        if self._disk.full:
            self._snapshots.free_disk_space()
        self._tick_scheduler.end_sleep(self._loop.time())
        if self._running:
            self._schedule_tick()

    def _tick_node(self) -> None:
        self.node.tick()
        if self.is_leader:
            # All other work was handled before the tick, so any output now is a heartbeat.
            self._since_heartbeat = 0 if self.node.has_ready() else self._since_heartbeat + 1

    def _schedule_tick(self) -> None:
        """Set the timer for the next tick on which the core may have work."""
        self._is_clock_stopped = self._is_alone_and_idle()
        if self._is_clock_stopped:
            return
        ticks = 1
        if can_sleep_through_ticks(
            self.node, self.last_contact, self._loop.time() - RECENT_CONTACT_TICKS * TICK_S
        ):
            ticks = 2 * HEARTBEAT_TICKS
            if self.is_leader:
                ticks = HEARTBEAT_TICKS - self._since_heartbeat % HEARTBEAT_TICKS
        self._tick_scheduler.start_sleep(ticks)
        if self._ticker is not None:
            self._ticker.cancel()
        self._ticker = self._loop.call_at(self._tick_scheduler.deadline, self._on_tick_timer)

    def _is_alone_and_idle(self) -> bool:
        """Whether no tick can have an effect: there is no peer, no request and no disk write to time."""
        return (
            self.is_ready_leader
            and self.is_sole_voter
            and not self.node.conf.learners
            and not len(self._pending)
            and self._snapshots.task is None
            and self._disk.is_idle
        )

    def _restart_clock(self) -> None:
        self._is_clock_stopped = False
        self._tick_scheduler = TickScheduler(TICK_S, self._loop.time())
        self._tick_scheduler.start_sleep(HEARTBEAT_TICKS)
        self._ticker = self._loop.call_at(self._tick_scheduler.deadline, self._on_tick_timer)

    def _run_on_core(self, work: Callable[[], None], *, immediately: bool = True) -> None:
        """
        Run `work` on the core and process its output, in the next turn if not `immediately`.

        An unexpected exception halts the replica.
        """
        if not self._running:
            raise NotLeader(NO_MEMBER)
        if self._is_clock_stopped:
            self._restart_clock()
        try:
            for _ in range(self._tick_scheduler.take_elapsed_ticks(self._loop.time())):
                self._tick_node()
            work()
            if not immediately:
                self._schedule_message_batch()
                return
            raft_driver.process_ready(self.node, self)
            while self._unreachable:
                self.node.report_unreachable(self._unreachable.pop())
                raft_driver.process_ready(self.node, self)
        except AssertionError:
            log.exception(
                "internal error: this cluster member's consensus state is inconsistent; this is a bug"
            )
            self.halt(
                "its consensus state is inconsistent", "report the traceback above, and restart this instance"
            )
        except NotLeader, ProposalDropped:
            raise  # These are normal rejections, which the caller handles.
        except Exception:
            # The state may be partly updated, so continuing would be unsafe.
            log.exception("this cluster member has failed; this is a bug")
            self.halt("an internal error occurred", "report the traceback above, and restart this instance")

    def _run_if_running(self, work: Callable[[], None]) -> None:
        if self._running:
            self._run_on_core(work)

    def _on_log_fsynced(self, synced: SyncResult) -> None:
        """Handle writes that the storage thread has made durable."""
        self.sync_times = (*self.sync_times[1:], synced.seconds)

        def work() -> None:
            for persist in synced.persists:
                install = self._installs.pop(persist.seq, None)
                raft_driver.on_persisted(self.node, self._log, persist, install, self)

        self._run_if_running(work)

    # --- Implementation of `raft_driver.Effects` ---------------------------------------------------

    def send(self, messages: Iterable[Message]) -> None:
        """Send messages, and record the peers that are unreachable."""
        for message in messages:
            if not self._callbacks.send(message.to, encode(message)):
                self._unreachable.add(message.to)

    def save(self, persist: PersistRequest, install: Snapshot | None) -> None:
        """Submit `persist` to the storage thread, after the snapshot `install` if there is one."""
        if install is None:
            self._disk.submit(persist)
            return
        self._installs[persist.seq] = install

        def done(has_space: bool) -> None:
            if not self._running:
                return
            if has_space:
                self._disk.submit(persist)
            else:
                log.error("not enough disk space for a snapshot of the registry: free disk space")
                self._loop.call_later(DISK_FULL_RETRY_S, put)

        def put() -> None:
            if self._running:
                self._disk.put_snapshot(install, done)

        put()

    def restore(self, snapshot: Snapshot) -> None:
        """Restore the state machine from a snapshot, decoding it in a thread as it may be large."""
        self._restoring = self._loop.create_task(self._restore(snapshot, self._restoring))
        self._restoring.add_done_callback(self._on_restore_done)

    def _on_restore_done(self, task: asyncio.Task[None]) -> None:
        if task.cancelled() or (error := task.exception()) is None:
            return
        self._loop.call_exception_handler(
            {"message": "a snapshot of the registry failed; this is a bug", "exception": error}
        )
        # Later entries would otherwise be applied to the wrong state.
        self.halt("it could not install a snapshot", "report the traceback above, and restart this instance")

    async def _restore(self, snapshot: Snapshot, before: asyncio.Task[None] | None) -> None:
        if before is not None:  # An earlier restore must not finish after this one.
            await asyncio.gather(before, return_exceptions=True)  # Cancelled with this task.
        try:
            registry = await asyncio.to_thread(decode_state, snapshot.data)
        except UnreadableSnapshotError as error:
            self.halt(error.message, error.hint)
            return
        self.machine.registry = registry
        raft_driver.sync_election_algorithm(self.node, registry)
        self._pending.on_snapshot_installed(snapshot.meta.index)
        self._snapshots.reset_counters()
        self._callbacks.on_restored(registry)
        self._run_if_running(lambda: self.node.report_applied(snapshot.meta.index))

    def apply(self, entries: Sequence[Entry]) -> None:
        """Apply committed entries, and halt at the first one that is unsupported."""
        applied_entries: list[AppliedEntry] = []
        for entry in entries:
            try:
                applied = self.machine.apply(entry)
            except UnsupportedLogEntryError as error:
                self._callbacks.on_applied(applied_entries)
                self.halt(error.message, error.hint)
                return
            self._pending.on_applied(entry, applied)
            self._snapshots.count_entry(entry)
            applied_entries.append(applied)
        raft_driver.sync_election_algorithm(self.node, self.registry)
        self.node.report_applied(entries[-1].index)
        self._callbacks.on_applied(applied_entries)
        self._snapshots.take_if_due()

    def record_position(self, position: ProposalPosition) -> None:
        """Record the log index and term that were assigned to a proposal."""
        self._pending.record_position(position, self.node.applied_index)

    def complete_read(self, read: ReadState) -> None:
        self._pending.complete_read(read.ctx)

    def fail_call(self, failed: FailedCall) -> None:
        """Resolve a proposal or read that the core has stopped tracking."""
        self._pending.fail_call(failed)

    def on_role_change(self, soft: SoftState) -> None:
        """Handle a change of role or leader."""
        changed, self._leader_changed = self._leader_changed, self._loop.create_future()
        changed.set_result(None)
        self.role_changed_at = self._loop.time()
        self._since_heartbeat = 0  # A new leader sends a heartbeat immediately.
        if self._running:
            self._schedule_tick()  # The new role may need an earlier tick.
        self._callbacks.on_role_change(soft)
