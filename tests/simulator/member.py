"""
One simulated member: the real core, a disk, a state machine, and a driver with delays.

The driver performs the steps listed in `lb.raft.messages.Ready`. Safety depends on their order, so
there are named crash points around each step.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from harness.next_version import NEXT
from lb.raft.log import MemoryLog
from lb.raft.membership import ConfChange, MemberChange
from lb.raft.messages import (
    ConfState,
    Entry,
    FailedCall,
    FailedCallOutcome,
    Message,
    NotLeader,
    PersistRequest,
    ProposalDropped,
    ProposalPosition,
    Ready,
    Role,
    SnapMeta,
    Snapshot,
)
from lb.raft.node import Node
from lb.registry.commands import required_feature_level
from lb.registry.members import encode_member_context
from simulator.clients import CallFailure, Client
from simulator.disks import Disk, DiskFailedError
from simulator.leases import LeasedBackend, LeaseTimerDriver
from simulator.locks import Holder, LockTimerDriver
from simulator.machine import BY_SIMULATOR, Machine, address_of, founded
from simulator.network import show
from simulator.plan import FaultKind, config_of
from simulator.shadow import ViolationError

if TYPE_CHECKING:
    from simulator.world import World

BACKLOG_MAX = 500  # Messages buffered for a paused member, as a socket would.


class CrashedError(Exception):
    """The member has reached its armed crash point."""


@dataclass(frozen=True, slots=True)
class PendingAttempt:
    """
    An attempt of a call that is pending at this member.

    `floor` is the commit index when it arrived. For a renewal, `term` is the term in which the
    lease was extended.
    """

    client: Client | LeasedBackend | Holder
    attempt: int
    number: int = 0
    key: str = ""
    floor: int = 0
    term: int = 0


@dataclass(frozen=True, slots=True)
class DiskJob:
    """A disk job: a batch with the snapshots that it installs, or a local snapshot."""

    persist: PersistRequest | None = None
    install: Snapshot | None = None
    own: Snapshot | None = None
    keep: int = 0


class Member:
    """One cluster member, across its crashes and restarts."""

    def __init__(self, world: World, number: int, conf: ConfState, wants_vote: bool) -> None:
        self.number = number
        self.wants_vote = wants_vote
        self.leaving = False  # It is to be removed.
        self.gone = False  # It will never come back.
        self.dead = False  # It will never come back either, but nobody removes it.
        self.tick_scale = 1.0
        self.disk_scale = 1
        self.wall_offset = 0
        self.node: Node | None = None
        self.disk: Disk = world.make_disk(number, conf)
        self.shadow = world.invariants.join(number)
        self._founded = founded(conf, world.plan.seed % 2, shop=world.plan.rollouts)
        self.level = NEXT  # Feature level of its software; see `Locks`.
        self.machine = Machine(registry=self._founded)
        self.lease_driver = LeaseTimerDriver(world.plan, world.event_queue)
        self.lock_driver = LockTimerDriver(world, self)
        self._world = world
        self._agenda = world.event_queue
        self._log = MemoryLog()
        self._boot = 0
        self._rng = world.chance(f"member {number}")
        self._paused_until = 0
        self._armed: tuple[str, int, int] | None = None
        self.doomed = False  # Its next sync fails.
        self._fails_for = 0
        self._backlog: deque[tuple[Callable[..., None], tuple[Any, ...]]] = deque()
        self._errands: list[DiskJob] = []
        self._writing: list[DiskJob] = []
        self._unapplied: deque[Entry | Snapshot] = deque()
        self._proposed: dict[bytes, PendingAttempt] = {}
        self._placed: dict[int, tuple[int, PendingAttempt]] = {}
        self._reading: dict[bytes, PendingAttempt] = {}
        self._snapshot_at = 0

    # --- Life cycle ---------------------------------------------------------------------------

    @property
    def running(self) -> bool:
        """Whether the process exists, even if it is paused."""
        return self.node is not None

    @property
    def paused(self) -> bool:
        """Whether the process is currently paused."""
        return self._agenda.now < self._paused_until

    def start(self) -> None:
        """Start the process from the state on disk."""
        if self.gone or self.dead or self.node is not None:
            return
        try:
            contents = self.disk.start()
        except DiskFailedError:
            self._disk_failed()
            return
        meta = contents.snapshot.meta
        self._world.invariants.started(self.shadow, contents)
        data = contents.snapshot.data
        self.machine = Machine.load(data) if meta.index else Machine(registry=self._founded)
        self.lease_driver = LeaseTimerDriver(self._world.plan, self._agenda)
        self.lock_driver = LockTimerDriver(self._world, self)
        self._log = MemoryLog(contents.entries, contents.snapshot, (contents.base, contents.base_term))
        self._snapshot_at = meta.index
        self._world.invariants.restored(self.shadow, meta.index, self.machine.mark)
        self._boot += 1
        rng = self._world.chance(f"core {self.number}.{self._boot}")
        self.node = Node(
            config_of(self._world.plan, self.number), self._log, contents.hard, meta.conf, meta.index, rng
        )
        self._world.note(f"{self.number} starts: {contents.hard}, last {self._log.last}")
        self._agenda.after(self._rng.randrange(self._world.plan.tick), self._tick, self._boot)
        self._do(lambda: None)

    def crash(self) -> None:
        """Stop the process and lose all state that is not on disk."""
        if self.node is None:
            return
        self._world.note(f"{self.number} crashes")
        self.node = None
        self._boot += 1
        self._paused_until = 0
        self.shadow.writing = [one.persist for one in self._writing if one.persist is not None]
        installs = [one.install for one in self._writing if one.install is not None]
        self.disk.crash(self.shadow.writing, installs)
        for left in (self._backlog, self._errands, self._unapplied, self._writing):
            left.clear()
        for asked in (self._proposed, self._placed, self._reading):
            asked.clear()

    def lose(self) -> None:
        """Destroy the member permanently, including its disk."""
        self.crash()
        self.gone = True

    def die(self) -> None:
        """Stop the member permanently, without anybody removing it from the cluster."""
        self.crash()
        self.dead = True

    def crash_at(self, point: str, skip: int, length: int) -> None:
        """Crash when that point is reached for the `skip`-th time from now."""
        self._armed = (point, skip, length)

    def pause(self, length: int) -> None:
        """Stop the process temporarily; messages wait."""
        if self.node is not None and not self._world.calm:
            self._paused_until = max(self._paused_until, self._agenda.now + length)
            self._agenda.after(length, self._resume, self._boot)

    def _resume(self, boot: int) -> None:
        if boot != self._boot or self.paused:
            return
        while self._backlog and not self.paused:
            act, args = self._backlog.popleft()
            act(*args)

    def even_clock(self) -> None:
        """Restore the normal clock rate."""
        self.tick_scale = 1.0

    def even_disk(self) -> None:
        """Restore the normal disk speed."""
        self.disk_scale = 1

    def fail_disk(self, length: int) -> None:
        """Make the next sync fail. The member is replaced after `length` microseconds."""
        self._fails_for = length
        self.doomed = True
        self.disk.fail_next()

    def fill_disk(self) -> None:
        """Fill the disk, so that only writes that consensus requires succeed."""
        self.disk.set_full(True)

    def free_disk(self) -> None:
        """Free the disk space."""
        self.disk.set_full(False)

    def calm_down(self) -> None:
        """End all faults, and start again if stopped."""
        self.even_clock()
        self.even_disk()
        self.free_disk()
        self._armed = None
        self._paused_until = 0
        self._agenda.after(0, self._resume, self._boot)
        self._agenda.after(0, self.start)

    # --- Inputs -------------------------------------------------------------------------------

    def _tick(self, boot: int) -> None:
        if boot != self._boot:
            return
        # After any pause and at any clock rate, process the inbox first and then a single tick.
        self._agenda.after(int(self._world.plan.tick * self.tick_scale), self._tick, boot)
        if self.node is not None and not self.paused:
            self._do(self.node.tick)
            if self.lease_driver.clocks.term:
                self._do(self._expire)
            if self.lock_driver.clocks.term:
                self._do(self._end_locks)

    def receive(self, message: Message) -> None:
        """Receive a message from the network."""
        if self.node is None:
            return
        if self.paused:
            if len(self._backlog) < BACKLOG_MAX:
                self._backlog.append((self.receive, (message,)))
            return
        if self._world.trace is not None:
            self._world.note(f"{self.number} <- {show(message)}")
        if self._world.plan.replaces_voters:
            self._world.replacements.on_message(self, message)
        counted = self._counted(message)
        self._do(self.node.step, message)
        if self._counted(message) != counted:
            raise ViolationError("acknowledgements are of this term", show(message))

    def _counted(self, message: Message) -> int:
        """Return the leader's match index for the sender, if `message` must not change it."""
        node = self.node
        if node is None or message.term >= node.term or node.role is not Role.LEADER:
            return 0
        peer = node.status().peers.get(message.frm)
        return peer.match if peer is not None else 0

    def _do(self, act: Callable[..., None], *args: Any) -> None:
        """Pass an input to the core and perform the resulting work."""
        node = self.node
        if node is None:
            return
        try:
            act(*args)
            while node.has_ready():
                self._carry_out(node, node.ready())
            if self._world.plan.leased_backends:
                self.lease_driver.look(node, self.machine)
            if self._world.plan.holders:
                self.lock_driver.look(node, self.machine)
        except CrashedError:
            self._crash_now()
            return
        except DiskFailedError:
            self._disk_failed()
            return
        self._world.invariants.stepped(self.shadow, node)

    def _disk_failed(self) -> None:
        """Replace this member, because its promises may not be durable."""
        self._world.tally.fired[FaultKind.DISK_ERROR.value] += 1
        self._world.replace(self, self._fails_for)

    def _crash_now(self) -> None:
        armed = self._armed
        assert armed is not None
        self._armed = None
        self._world.tally.fired[f"crash {armed[0]}"] += 1
        self.crash()
        self._agenda.after(armed[2], self.start)

    def _point(self, name: str) -> None:
        """Crash if this crash point is armed."""
        armed = self._armed
        if armed is None or armed[0] != name:
            return
        if armed[1] > 0:
            self._armed = (name, armed[1] - 1, armed[2])
            return
        raise CrashedError

    # --- Driver steps ---------------------------------------------------------------------------

    def _carry_out(self, node: Node, ready: Ready) -> None:
        if ready.send_now:
            self._point("before sending")
            for message in ready.send_now:
                self._send(message)
        if ready.persist is not None:
            self._save(ready.persist, ready.install)
        self._world.invariants.stepped(self.shadow, node)
        self._unapplied.extend(ready.apply)
        for placed in ready.positions:
            self._take_place(placed)
        if self._unapplied:
            self._apply(node)
        for read in ready.reads:
            self._answer_read(read.ctx, read.index)
        for failed in ready.dropped:
            self._refuse(failed)

    def _save(self, persist: PersistRequest, install: Snapshot | None) -> None:
        self._world.invariants.handed_out(self.shadow, persist)
        self._errands.append(DiskJob(persist, install))
        if install is not None:
            self._unapplied.append(install)
        self._point("before saving")
        self._begin_writing()

    def _send(self, message: Message) -> None:
        self._world.invariants.sent(self.shadow, message)
        self._world.network.send(message)

    def _begin_writing(self) -> None:
        if self._writing or not self._errands:
            return
        self._writing, self._errands = self._errands, []
        latency = int(self._world.plan.sync * self.disk_scale * (0.5 + self._rng.random()))
        self._agenda.after(latency, self._written, self._boot)

    def _written(self, boot: int) -> None:
        """Handle completion of the storage thread, whose jobs are now all durable."""
        if boot != self._boot:
            return
        if self.paused:
            self._backlog.append((self._written, (boot,)))
            return
        self._do(self._finish_writing)

    def _finish_writing(self) -> None:
        self._point("while saving")
        errands = self._writing
        self._write(errands)
        for disk_job in errands:
            if disk_job.persist is not None:
                self._world.invariants.durable(self.shadow, disk_job.persist)
        self._writing = []
        self._point("after saving, before the ack")
        for disk_job in errands:
            if disk_job.persist is not None:
                self._acknowledge(disk_job.persist, disk_job.install)
            elif disk_job.own is not None:
                self._let_go(disk_job.own, disk_job.keep)
        self._begin_writing()

    def _write(self, errands: list[DiskJob]) -> None:
        """Write adjacent batches with one sync. A local snapshot splits the sequence."""
        batch: list[PersistRequest] = []
        for disk_job in errands:
            if disk_job.install is not None:
                self.disk.put_snapshot(disk_job.install)
            if disk_job.persist is not None:
                batch.append(disk_job.persist)
            elif disk_job.own is not None:
                if batch:
                    self.disk.write(batch)
                    batch = []
                self.disk.save_snapshot(disk_job.own)
        if batch:
            self.disk.write(batch)

    def _acknowledge(self, persist: PersistRequest, install: Snapshot | None) -> None:
        assert self.node is not None
        self._log.save(persist, install)
        self.node.report_persisted(persist.seq)
        self._point("after the ack, before sending")
        for message in persist.send_after:
            self._send(message)
            self._point("while sending what was saved")
        if install is not None:
            self._apply(self.node)

    def _apply(self, node: Node) -> None:
        """Apply pending entries. A snapshot, and all that follows it, waits until it is on disk."""
        while self._unapplied:
            next_one = self._unapplied[0]
            if isinstance(next_one, Snapshot):
                if self._log.snapshot_meta().index < next_one.meta.index:
                    return
                self._unapplied.popleft()
                self._install(node, next_one)
                continue
            self._point("before applying")
            last = self.shadow.applied
            while self._unapplied and isinstance(entry := self._unapplied[0], Entry):
                self._unapplied.popleft()
                self._apply_entry(entry)
                last = entry.index
                self._point("while applying")
            node.report_applied(last)
        if self.shadow.applied - self._snapshot_at >= self._world.plan.compact_every:
            self.snapshot(self._world.plan.keep_entries)

    def _apply_entry(self, entry: Entry) -> None:
        before = self.machine.registry
        result, reply = self.machine.take(entry), self.machine.reply
        effect = self.machine.effect if result is not None else None
        invariants = self._world.invariants
        invariants.applied(self.shadow, entry, self.machine.mark)
        invariants.registered(self.shadow, self.machine.registry)
        self._world.learn_effect(entry.index, effect)
        command = self.machine.command
        if command is not None and required_feature_level(command) > self.level:
            raise ViolationError("members know what they apply", f"{self.number}: {command}")
        if reply is not None:
            self._world.locks.applied(entry.index, command, before, reply)
            self._world.leases.applied(entry.index, self.machine.command, before, reply)
            self._world.rollouts.applied(entry.index, before, self.machine)
        waiting = self._placed.pop(entry.index, None)
        if waiting is None:
            return
        term, asked = waiting
        if term != entry.term:
            asked.client.refused(asked.attempt, CallFailure.NOT_DONE)
        elif isinstance(asked.client, LeasedBackend | Holder):
            assert reply is not None
            asked.client.replied(asked.attempt, reply)
        elif result is not None and result[1].number == asked.number:
            response = result[1]
            asked.client.answered(asked.attempt, response.done, response.value, response.revision)

    # --- Snapshots ----------------------------------------------------------------------------

    def _install(self, node: Node, snapshot: Snapshot) -> None:
        self._point("before installing")
        self.machine = Machine.load(snapshot.data)
        index = snapshot.meta.index
        self._world.invariants.restored(self.shadow, index, self.machine.mark)
        self._world.tally.seen["snapshots installed"] += 1
        self._snapshot_at = index
        for placed in [place for place in self._placed if place <= index]:
            _, asked = self._placed.pop(placed)
            asked.client.refused(asked.attempt, CallFailure.UNKNOWN_OUTCOME)
        node.report_applied(index)
        self._point("after installing")

    def snapshot(self, keep: int) -> bool:
        """Snapshot the state machine and compact the log, retaining `keep` entries."""
        node, index = self.node, self.shadow.applied
        if node is None or index <= self._snapshot_at or self.disk.full or self.paused:
            return False
        self._snapshot_at = index
        meta = SnapMeta(index, self._log_term(index), node.conf_at(index))
        self._errands.append(DiskJob(own=Snapshot(meta, self.machine.save()), keep=keep))
        self._world.invariants.taken(self.shadow, meta)
        self._begin_writing()
        return True

    def _log_term(self, index: int) -> int:
        """Return a committed entry's term. This member may not have the entry on disk yet."""
        return self._world.invariants.committed[index].term

    def _let_go(self, own: Snapshot, keep: int) -> None:
        """Compact the entries that a now durable local snapshot covers."""
        assert self.node is not None
        if own.meta.index <= self._log.snapshot_meta().index:
            return  # The leader sent a newer one meanwhile.
        self._log.put_snapshot(own)
        self._world.tally.seen["snapshots taken"] += 1
        self._point("before compacting")
        index = self.node.prepare_safe_compaction_index(max(own.meta.index - keep, 0))
        self._log.compact(index)
        self._point("while compacting")
        self.disk.compact(index)
        self._world.invariants.compacted(self.shadow, index)

    # --- Clients ------------------------------------------------------------------------------

    def write(
        self, client: Client | LeasedBackend | Holder | None, attempt: int, number: int, data: bytes
    ) -> None:
        """Submit a command; see `clients.CallHandler`. Without a client, no response is sent."""
        if self.paused or self.node is None:
            return
        if self.disk.full:
            if client is not None:
                client.refused(attempt, CallFailure.NOT_DONE)
            return
        ctx = self._world.next_ctx()
        if client is not None:
            self._proposed[ctx] = PendingAttempt(client, attempt, number)
        self._do(self._propose, data, ctx)

    def _propose(self, data: bytes, ctx: bytes) -> None:
        assert self.node is not None
        try:
            self.node.propose(data, ctx)
        except NotLeader, ProposalDropped:
            self._refuse(FailedCall(ctx, FailedCallOutcome.NOT_APPLIED, "refused"))

    def read(self, client: Client | LeasedBackend | Holder, attempt: int, key: str, term: int = 0) -> None:
        """Submit a read. See `clients.CallHandler`, and `PendingAttempt` for `term`."""
        if self.paused or self.node is None:
            return
        ctx = self._world.next_ctx()
        floor = self._world.invariants.commit
        self._reading[ctx] = PendingAttempt(client, attempt, key=key, floor=floor, term=term)
        self._do(self._read, ctx)

    def _read(self, ctx: bytes) -> None:
        assert self.node is not None
        try:
            self.node.read_index(ctx)
        except NotLeader, ProposalDropped:
            self._refuse(FailedCall(ctx, FailedCallOutcome.NOT_APPLIED, "refused"))

    def _answer_read(self, ctx: bytes, index: int) -> None:
        asked = self._reading.pop(ctx, None)
        if asked is None:
            return
        self._world.invariants.read(self.shadow, index, asked.floor)
        if isinstance(asked.client, LeasedBackend):
            self.lease_driver.confirmed(asked.client, asked.attempt, asked.term)
            return
        if isinstance(asked.client, Holder):
            self.lock_driver.confirmed(asked.client, asked.attempt, asked.key, asked.term)
            return
        value, revision = self.machine.read(asked.key)
        asked.client.answered(asked.attempt, True, value, revision)

    def _take_place(self, placed: ProposalPosition) -> None:
        """
        Record a proposal's log position. It is acknowledged if it is applied at that position.
        """
        asked = self._proposed.pop(placed.ctx, None)
        if asked is None:
            return
        if placed.index > self.shadow.applied:
            self._placed[placed.index] = (placed.term, asked)
            return
        result = None
        if isinstance(asked.client, Client):
            result = self.machine.answers.get(asked.client.number)
        if result is not None and result.number == asked.number:
            assert isinstance(asked.client, Client)
            asked.client.answered(asked.attempt, result.done, result.value, result.revision)
        else:
            asked.client.refused(asked.attempt, CallFailure.UNKNOWN_OUTCOME)

    def _refuse(self, failed: FailedCall) -> None:
        asked = self._proposed.pop(failed.ctx, None) or self._reading.pop(failed.ctx, None)
        if asked is not None:
            why = (
                CallFailure.NOT_DONE
                if failed.outcome is FailedCallOutcome.NOT_APPLIED
                else CallFailure.UNKNOWN_OUTCOME
            )
            asked.client.refused(asked.attempt, why)

    # --- Leases -------------------------------------------------------------------------------

    @property
    def wall(self) -> float:
        """The wall clock, which may jump at any time."""
        return (self._agenda.now + self.wall_offset) / self._world.plan.lease_second

    def renew(self, leased_backend: LeasedBackend, attempt: int, key: str) -> None:
        """Extend a lease, if this member may."""
        if self.node is not None and not self.paused:
            self.lease_driver.renew(self, leased_backend, attempt, key)

    def _expire(self) -> None:
        assert self.node is not None
        data = self.lease_driver.expire(self.node, self.machine.registry, self.wall)
        if data:
            self._propose(data, self._world.next_ctx())

    def _end_locks(self) -> None:
        assert self.node is not None
        data = self.lock_driver.expire(self.node, self.wall)
        if data:
            self._propose(data, self._world.next_ctx())

    # --- Operators ----------------------------------------------------------------------------

    def hand_over(self, to: int) -> None:
        """Transfer leadership to another member."""
        if self.node is not None and not self.paused:
            self._do(self._transfer, to)

    def _transfer(self, to: int) -> None:
        assert self.node is not None
        try:
            self.node.transfer_leadership(to)
        except NotLeader, ProposalDropped:
            self._world.note(f"{self.number} does not hand over to {to}")

    def change(self, what: MemberChange, number: int) -> None:
        """Request a membership change."""
        if self.node is not None and not self.paused:
            context = encode_member_context(f"m{number}", address_of(number), BY_SIMULATOR, self.wall)
            self._do(self._change, ConfChange(what, number, context))

    def _change(self, change: ConfChange) -> None:
        assert self.node is not None
        try:
            self.node.propose_conf(change, self._world.next_ctx())
        except (NotLeader, ProposalDropped) as error:
            self._world.note(f"{self.number} refuses {change}: {error}")
