"""
A replica with an embedded log: connects the consensus core to the disk, clock and network.

Everything runs on one event loop: incoming messages first, then any tick that is due (`Pace`), then
the core's output (`driver`). Disk writes run in the storage thread. An inconsistent core or an
unsupported entry halts only this replica; traffic is still routed by the last applied registry.

Membership changes and other leader duties are in `leader_tasks`. Startup is in `group`.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from time import monotonic

from lb.cluster import driver
from lb.cluster.driver import Pace, calm, pause_after
from lb.cluster.last_known_good import Place
from lb.cluster.pending import End, PendingProposals, settle
from lb.cluster.proposals import (
    DISK_FULL,
    DISK_SILENT,
    NoQuorum,
    NotStored,
    require_fits,
    unknown_outcome,
)
from lb.cluster.snapshots import Snapshots
from lb.cluster.state_machine import (
    Applied,
    BadStateError,
    CannotApplyError,
    StateMachine,
    decode_state,
)
from lb.cluster.status import NO_SYNCS
from lb.raft.codec import BadMessageError, decode, encode
from lb.raft.log import MemoryLog
from lb.raft.membership import ConfChange, MemberChange
from lb.raft.messages import (
    NOBODY,
    Deferred,
    Dropped,
    Entry,
    Failed,
    Message,
    MessageType,
    NotLeader,
    Persist,
    Placed,
    ReadState,
    Role,
    Snapshot,
    SoftState,
    Status,
)
from lb.raft.node import Config, Node
from lb.registry import Command, Registry, Reply
from lb.registry.codec import encode_command
from lb.storage.log_store import Storage
from lb.storage.recovery import Recovered
from lb.storage.storage_thread import StorageThread, Synced

log = logging.getLogger(__name__)

TICK = 0.02  # Seconds.
ELECTION_TICKS = 50  # The randomized election timeout is one to two seconds.
HEARTBEAT_TICKS = 5
ELECTION_SECONDS = TICK * ELECTION_TICKS
# A follower that heard from its leader within this many ticks may sleep for two heartbeats.
CALM_TICKS = ELECTION_TICKS - 2 * HEARTBEAT_TICKS

ANSWER_SECONDS_MAX = 4.5  # Timeout of a proposal or read; callers are promised a response in 5 s.
AGAIN_SECONDS = 0.05  # Delay between retries, unless the leader changes sooner.
INBOX_MAX = 8192  # Further messages are dropped, which the protocol tolerates like packet loss.
WAITING_MAX = 4096
NO_ROOM_AGAIN = 1.0  # Seconds before retrying a snapshot install that ran out of disk space.


@dataclass(frozen=True, slots=True)
class Outside:
    """
    The callbacks through which a replica uses the network and reports events.

    Attributes:
        send: Sends an encoded message to a member ID. Returns False if it cannot.
        reaches: Returns whether a member is connected.
        applied: Receives applied entries, in order.
        restored: Receives a registry that was restored from a snapshot.
        looked: Receives each change of role or leader.
        halted: Receives the reason and a hint when the replica halts.
    """

    send: Callable[[int, bytes], bool]
    reaches: Callable[[int], bool]
    applied: Callable[[Sequence[Applied]], None]
    restored: Callable[[Registry], None]
    looked: Callable[[SoftState], None]
    halted: Callable[[str, str], None]


class Replica:
    """One member of a cluster with an embedded log. It runs from `start` until `close`."""

    own_log = True  # The log is embedded: members vote and have a match index.
    complaint = ""  # The external store's error, if any; see `JournalReplica`.

    def __init__(self, storage: Storage, recovered: Recovered, outside: Outside) -> None:
        meta = recovered.snapshot
        registry = Registry(id=storage.identity.group.hex())
        if recovered.data is not None:
            registry = decode_state(recovered.data)
        self.machine = StateMachine(registry, recovered.hard.commit)
        self.sync_times = NO_SYNCS
        self.heard_at: dict[int, float] = {}  # Loop time of the last message, by member ID.
        self.led_since = 0.0  # Loop time of the last change of role or leader.
        self._outside = outside
        self._loop = asyncio.get_running_loop()
        self._log = MemoryLog(
            recovered.entries,
            Snapshot(meta, recovered.data or b""),
            (recovered.base_index, recovered.base_term),
        )
        self.node = Node(
            Config(
                storage.identity.member,
                ELECTION_TICKS,
                HEARTBEAT_TICKS,
                election=registry.election,
            ),
            self._log,
            recovered.hard,
            recovered.conf,
            meta.index,
            random.Random(),
        )
        self._disk = StorageThread(storage, self._loop.call_soon_threadsafe, self._synced)
        self._inbox: list[Message] = []
        self._woken = False
        self._next_turn = 0.0  # Earliest start of the next turn, on the `monotonic` clock.
        self._running = False
        self._ticker: asyncio.TimerHandle | None = None
        self._pace = Pace(TICK, self._loop.time())
        self._since_beat = 0  # Ticks since the last heartbeat, while leading.
        self._waiting = PendingProposals()
        self._news: asyncio.Future[None] = self._loop.create_future()
        self._unreachable: set[int] = set()
        self._installs: dict[int, Snapshot] = {}  # Keyed by `Persist.seq`.
        self._snapshots = Snapshots(
            self.node, self.machine, self._log, self._disk, self._do_if_running
        )
        self._restoring: asyncio.Task[None] | None = None
        for note in recovered.notes:
            log.warning("%s", note)

    # --- Startup and shutdown -----------------------------------------------------------------

    def start(self) -> None:
        """Start the replica. A sole voter campaigns immediately."""
        self._disk.start()
        self._running = True
        self._pace = Pace(TICK, self._loop.time())
        self._tick()
        if self.votes_alone and self._running:
            self._do(self.node.campaign)

    async def close(self) -> None:
        """Stop the replica and close its storage. All acknowledged writes are durable."""
        self._stop()
        tasks = [task for task in (self._restoring, self._snapshots.task) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await asyncio.to_thread(self._disk.close)

    def _stop(self) -> None:
        self._running = False
        if self._ticker is not None:
            self._ticker.cancel()
        self._waiting.end()

    def halt(self, why: str, hint: str) -> None:
        """Stop permanently after an unrecoverable error, and report the reason."""
        if self._running:
            self._stop()
            log.critical("this cluster member has stopped: %s; %s", why, hint)
            self._outside.halted(why, hint)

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
    def leads(self) -> bool:
        """Whether this member considers itself the leader. It may already have been deposed."""
        return self._running and self.node.role is Role.LEADER

    @property
    def decides(self) -> bool:
        """Whether this member leads or recently heard from a leader, which implies a quorum."""
        if not self._running or self.node.leader == NOBODY:
            return False
        return self.leads or self._loop.time() - self.current_at < 2 * ELECTION_SECONDS

    @property
    def current_at(self) -> float:
        """The loop time of the last message from the leader. On the leader, the current time."""
        if self.leads:
            return self._loop.time()
        return self.heard_at.get(self.node.leader, -math.inf)

    @property
    def votes_alone(self) -> bool:
        """Whether this member is the only voter."""
        return self.node.conf.voters == {self.node.id}

    @property
    def reached(self) -> Place:
        return driver.place_of(self.node)

    @property
    def went_back(self) -> str:
        """Evidence that the log lost entries or diverged, or an empty string."""
        return driver.went_back(self.node)

    @property
    def dispute(self) -> str:
        """A log conflict that may explain why connected members have no leader, or empty."""
        return driver.dispute(self.node)

    @property
    def disk_trouble(self) -> str:
        if self._disk.waits_for_room:
            return DISK_FULL
        return DISK_SILENT if self._disk.silent else "is nearly full" * self._disk.full

    def status(self) -> Status:
        return self.node.status()

    @property
    def up_to_date(self) -> bool:
        """Whether this member leads and has applied all entries from earlier terms."""
        return self.leads and self.node.ledger.log.matches(self.node.applied_index, self.node.term)

    # --- Requests -----------------------------------------------------------------------------

    async def propose(self, command: Command, term: int = 0) -> Reply:
        """
        Commit a command and apply it locally; see `store.Store.propose`.

        With a non-zero `term`, the command is proposed only if this member leads that term, and is
        never forwarded.
        """
        data = encode_command(command)
        require_fits(len(data), self.node.config.max_entry_bytes, "log")
        if self._disk.full and self.leads:
            raise NotStored("the disk of the cluster leader is nearly full", "free disk space")

        def attempt(ctx: bytes) -> None:
            if term and (not self.leads or self.node.term != term):
                raise Dropped("this member is no longer the cluster leader")
            self.node.propose(data, ctx)

        applied = await self._decide(attempt, repeatable=command.idempotency_key is not None)
        assert applied.reply is not None, "internal error: a cluster write is not a command"
        return applied.reply

    async def change(self, what: MemberChange, member: int, context: bytes = b"") -> Applied:
        """
        Commit a membership change. Only the leader may call this.

        Raises:
            NoQuorum, NotStored: The change was not applied.
            UnknownOutcome: The change may have been applied.
        """
        change = ConfChange(what, member, context)

        def attempt(ctx: bytes) -> None:
            self.node.propose_conf(change, ctx)

        return await self._decide(attempt, repeatable=False)

    async def confirm(self) -> None:
        """
        Wait until all writes committed before this call are applied locally (ReadIndex).

        Raises:
            NoQuorum: The read was not confirmed within `ANSWER_SECONDS_MAX`.
        """
        until = self._loop.time() + ANSWER_SECONDS_MAX
        while True:
            ctx = self._waiting.new_ctx()
            try:
                self._require_leader()
                answer = self._waiting.asked(ctx)
                self._do(partial(self.node.read_index, ctx))
                async with asyncio.timeout_at(until):
                    if await answer is None:
                        return
            except (NotLeader, Dropped):
                pass
            except TimeoutError:
                raise self._no_quorum() from None
            finally:
                self._waiting.forget(ctx)
            await self._wait_for_news(until)

    def transfer(self, to: int) -> None:
        self._do(lambda: self.node.transfer(to))

    async def _decide(self, attempt: Callable[[bytes], None], *, repeatable: bool) -> Applied:
        """
        Retry a proposal until it is applied or `ANSWER_SECONDS_MAX` has passed.

        An attempt with an unknown outcome is retried only if the proposal is `repeatable`. After
        such an attempt, any failure is raised as UnknownOutcome.
        """
        until = self._loop.time() + ANSWER_SECONDS_MAX
        perhaps = False
        while True:
            try:
                end = await self._try(attempt, until)
            except NotStored:
                if perhaps:
                    raise unknown_outcome() from None
                raise
            if isinstance(end, Applied):
                return end
            if end is End.UNKNOWN:
                perhaps = True
                if not repeatable or self._loop.time() >= until:
                    raise unknown_outcome()
            try:
                await self._wait_for_news(until)
            except NoQuorum:
                if perhaps:
                    raise unknown_outcome() from None
                raise

    async def _try(self, attempt: Callable[[bytes], None], until: float) -> Applied | End:
        if len(self._waiting) >= WAITING_MAX:
            raise NotStored(
                f"too many writes are queued for the cluster's Raft log (limit {WAITING_MAX})",
                "try again in a moment",
            )
        ctx = self._waiting.new_ctx()
        answer = self._waiting.proposed(ctx)
        try:
            self._require_leader()
            self._do(lambda: attempt(ctx), at_once=False)
        except (NotLeader, Deferred):
            self._waiting.forget(ctx)
            return End.NOT_DONE
        except Dropped as error:
            self._waiting.forget(ctx)
            raise NotStored(error.message, error.hint) from None
        timer = self._loop.call_at(until, settle, answer, End.UNKNOWN)
        try:
            return await answer
        finally:
            timer.cancel()
            self._waiting.forget(ctx)

    def _require_leader(self) -> None:
        """Raise NotLeader unless this member leads or is connected to the leader."""
        leader = self.node.leader
        if not self._running or leader == NOBODY:
            raise NotLeader(leader)
        if leader != self.id and not self._outside.reaches(leader):
            raise NotLeader(leader)

    async def _wait_for_news(self, until: float) -> None:
        """Wait for the retry delay or a leader change. Raise NoQuorum after loop time `until`."""
        left = until - self._loop.time()
        if left <= 0 or not self._running:
            raise self._no_quorum()
        await asyncio.wait({self._news}, timeout=min(left, AGAIN_SECONDS))

    def _no_quorum(self) -> NoQuorum:
        if not self._running:
            return NoQuorum(
                "this cluster member has stopped", "run `lb cluster status` for details"
            )
        return NoQuorum(
            "the cluster has no leader: a quorum of voters is not reachable",
            "run `lb cluster status` for details; traffic is still being served",
        )

    # --- Incoming events ----------------------------------------------------------------------

    def hear(self, frm: int, data: bytes) -> None:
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
        if message.type is MessageType.PROPOSE and self._disk.full and self.leads:
            return  # The remaining space is for votes. The sender tries the next leader.
        self.heard_at[frm] = self._loop.time()
        self._inbox.append(message)
        self._wake()

    def _wake(self) -> None:
        """Schedule one turn for all queued work, after a short batching delay if under load."""
        if self._woken:
            return
        self._woken = True
        pause = self._next_turn - monotonic()
        if pause > 0:
            self._loop.call_later(pause, self._turn)
        else:
            self._loop.call_soon(self._turn)

    def miss(self, member: int) -> None:
        """Report that a member's process exited, so that a leader is replaced without delay."""
        self._do_if_running(lambda: self.node.report_gone(member))

    def _turn(self) -> None:
        self._woken = False
        messages, began = len(self._inbox), monotonic()
        self._do_if_running(self._read)
        ended = monotonic()
        self._next_turn = ended + pause_after(messages, ended - began)

    def _read(self) -> None:
        inbox, self._inbox = self._inbox, []
        for message in inbox:
            self.node.step(message)

    def _tick(self) -> None:
        """
        Deliver the ticks that were slept through, and no more even if the timer fired late.

        Queued messages are processed before the last tick, and no timeout can expire before that
        tick. A pause of this process therefore does not trigger an election against a live leader.
        """

        def work() -> None:
            self._read()
            self._pass_tick()

        self._do(work)
        self._disk.watch()
        if self._disk.full:
            self._snapshots.relieve()
        self._pace.woke(self._loop.time())
        if self._running:
            self._sleep()

    def _pass_tick(self) -> None:
        self.node.tick()
        if self.leads:
            # All other work was handled before the tick, so any output now is a heartbeat.
            self._since_beat = 0 if self.node.has_ready() else self._since_beat + 1

    def _sleep(self) -> None:
        """Set the timer for the next tick on which the core may have work."""
        ticks = 1
        if calm(self.node, self.heard_at, self._loop.time() - CALM_TICKS * TICK):
            ticks = 2 * HEARTBEAT_TICKS
            if self.leads:
                ticks = HEARTBEAT_TICKS - self._since_beat % HEARTBEAT_TICKS
        self._pace.rest(ticks)
        if self._ticker is not None:
            self._ticker.cancel()
        self._ticker = self._loop.call_at(self._pace.due, self._tick)

    def _do(self, work: Callable[[], None], *, at_once: bool = True) -> None:
        """
        Run `work` on the core and process its output, in the next turn if not `at_once`.

        An unexpected exception halts the replica.
        """
        if not self._running:
            raise NotLeader(NOBODY)
        try:
            for _ in range(self._pace.passed(self._loop.time())):
                self._pass_tick()
            work()
            if not at_once:
                self._wake()
                return
            driver.drive(self.node, self)
            while self._unreachable:
                self.node.report_unreachable(self._unreachable.pop())
                driver.drive(self.node, self)
        except AssertionError:
            log.exception(
                "internal error: this cluster member's Raft state is inconsistent; this is a bug"
            )
            self.halt(
                "its consensus state is inconsistent",
                "report the traceback above, and restart this instance",
            )
        except (NotLeader, Dropped):
            raise  # These are normal rejections, which the caller handles.
        except Exception:
            # The state may be partly updated, so continuing would be unsafe.
            log.exception("this cluster member has failed; this is a bug")
            self.halt(
                "an internal error occurred",
                "report the traceback above, and restart this instance",
            )

    def _do_if_running(self, work: Callable[[], None]) -> None:
        if self._running:
            self._do(work)

    def _synced(self, synced: Synced) -> None:
        """Handle writes that the storage thread has made durable."""
        self.sync_times = (*self.sync_times[1:], synced.seconds)

        def work() -> None:
            for persist in synced.persists:
                install = self._installs.pop(persist.seq, None)
                driver.saved(self.node, self._log, persist, install, self)

        self._do_if_running(work)

    # --- Implementation of `driver.Effects` ---------------------------------------------------

    def send(self, messages: Iterable[Message]) -> None:
        """Send messages, and record the peers that are unreachable."""
        for message in messages:
            if not self._outside.send(message.to, encode(message)):
                self._unreachable.add(message.to)

    def save(self, persist: Persist, install: Snapshot | None) -> None:
        """Submit `persist` to the storage thread, after the snapshot `install` if there is one."""
        if install is None:
            self._disk.submit(persist)
            return
        self._installs[persist.seq] = install

        def done(room: bool) -> None:
            if not self._running:
                return
            if room:
                self._disk.submit(persist)
            else:
                log.error(
                    "not enough disk space for a snapshot of the cluster state: free disk space"
                )
                self._loop.call_later(NO_ROOM_AGAIN, put)

        def put() -> None:
            if self._running:
                self._disk.put_snapshot(install, done)

        put()

    def restore(self, snapshot: Snapshot) -> None:
        """Restore the state machine from a snapshot, decoding it in a thread as it may be large."""
        self._restoring = self._loop.create_task(self._restore(snapshot, self._restoring))
        self._restoring.add_done_callback(self._see_to_bug)

    def _see_to_bug(self, task: asyncio.Task[None]) -> None:
        if task.cancelled() or (error := task.exception()) is None:
            return
        self._loop.call_exception_handler(
            {"message": "a snapshot of the cluster state failed; this is a bug", "exception": error}
        )
        # Later entries would otherwise be applied to the wrong state.
        self.halt(
            "it could not install a snapshot",
            "report the traceback above, and restart this instance",
        )

    async def _restore(self, snapshot: Snapshot, before: asyncio.Task[None] | None) -> None:
        if before is not None:  # An earlier restore must not finish after this one.
            await asyncio.gather(before, return_exceptions=True)  # Cancelled with this task.
        try:
            registry = await asyncio.to_thread(decode_state, snapshot.data)
        except BadStateError as error:
            self.halt(error.message, error.hint)
            return
        self.machine.registry = registry
        driver.adopt_rule(self.node, registry)
        self._waiting.skipped(snapshot.meta.index)
        self._snapshots.restart()
        self._outside.restored(registry)
        self._do_if_running(lambda: self.node.applied(snapshot.meta.index))

    def apply(self, entries: Sequence[Entry]) -> None:
        """Apply committed entries, and halt at the first one that is unsupported."""
        news: list[Applied] = []
        for entry in entries:
            try:
                applied = self.machine.apply(entry)
            except CannotApplyError as error:
                self._outside.applied(news)
                self.halt(error.message, error.hint)
                return
            self._waiting.applied(entry, applied)
            self._snapshots.count(entry)
            news.append(applied)
        driver.adopt_rule(self.node, self.registry)
        self.node.applied(entries[-1].index)
        self._outside.applied(news)
        self._snapshots.take_if_due()

    def place(self, placed: Placed) -> None:
        """Record the log index and term that were assigned to a proposal."""
        self._waiting.place(placed, self.node.applied_index)

    def answer_read(self, read: ReadState) -> None:
        self._waiting.answer_read(read.ctx)

    def fail(self, failed: Failed) -> None:
        """Resolve a proposal or read that the core has stopped tracking."""
        self._waiting.fail(failed)

    def look(self, soft: SoftState) -> None:
        """Handle a change of role or leader."""
        news, self._news = self._news, self._loop.create_future()
        news.set_result(None)
        self.led_since = self._loop.time()
        self._since_beat = 0  # A new leader sends a heartbeat immediately.
        if self._running:
            self._sleep()  # The new role may need an earlier tick.
        self._outside.looked(soft)
