"""
A deterministic group of consensus cores with a scripted network and pausable disks.

There is no clock or randomness: the test triggers every tick, delivery and write. Two invariants
are checked throughout: one leader per term, and one entry per index.
"""

import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from typing import Any

from lb.errors import AccordError
from lb.raft.log import MemoryLog
from lb.raft.membership import ConfChange, MemberChange
from lb.raft.messages import (
    ConfState,
    Entry,
    EntryKind,
    HardState,
    Message,
    PersistRequest,
    Ready,
    Role,
    SnapMeta,
    Snapshot,
)
from lb.raft.node import Config, Node
from raft.transcript_format import say_entry, say_message, say_place

ROUNDS_MAX = 1_000  # Per `settle`; more rounds indicate an endless exchange of messages.


class Latest(random.Random):
    """A random source that always returns the maximum, so that no election starts unexpectedly."""

    def randrange(self, start: int, stop: int | None = None, step: int = 1) -> int:
        return (start if stop is None else stop) - step

    def randint(self, a: int, b: int) -> int:
        return b


@dataclass
class Member:
    """One instance: its core, its durable state and its pending writes."""

    config: Config
    log: MemoryLog
    hard: HardState
    conf: ConfState
    rng: random.Random
    node: Node | None = None  # None while the member is down.
    disk_waits: bool = False
    apply_waits: bool = False
    writes: list[tuple[PersistRequest, Snapshot | None]] = field(default_factory=list)
    unapplied: list[Entry] = field(default_factory=list)
    state: list[str] = field(default_factory=list)  # The state machine: applied entries, in order.

    @property
    def up(self) -> Node:
        assert self.node, f"member {self.config.id} is down"
        return self.node


class Group:
    """Members and the links between them. `output` records one line per event."""

    def __init__(self) -> None:
        self.members: dict[int, Member] = {}
        self.wires: list[Message] = []  # In the order in which they were sent.
        self.cuts: set[tuple[int, int]] = set()
        self.output: list[str] = []
        self.quiet = False  # If set, sent messages are not recorded.
        self._leaders: dict[int, int] = {}  # By term.
        self._applied: dict[int, str] = {}  # By index.

    # --- Member lifecycle ---------------------------------------------------------------------

    def start(self, number: int) -> None:
        """Start a member from what is on its disk."""
        member = self.members[number]
        member.state = member.log.snapshot_data().decode().splitlines()
        member.node = Node(
            member.config, member.log, member.hard, member.conf, member.log.snapshot_meta().index, member.rng
        )
        self._act(member)

    def crash(self, number: int) -> None:
        """Discard all state that is not on disk."""
        member = self.members[number]
        member.node = None
        member.writes.clear()
        member.unapplied.clear()

    def restart(self, number: int, options: dict[str, Any]) -> None:
        """Restart a stopped member with a different configuration."""
        member = self.members[number]
        assert not member.node
        member.config = replace(member.config, **options)
        self.start(number)

    # --- Inputs -------------------------------------------------------------------------------

    def do(self, number: int, act: Callable[[Node], object]) -> None:
        """Run an action on a running member and process its output."""
        member = self.members[number]
        if member.node:
            before = dict(member.node.status().dropped_messages)
            act(member.node)
            for reason, count in member.node.status().dropped_messages.items():
                if count > before.get(reason, 0) and not self.quiet:
                    self.output.append(f"{number} passes over: {reason}")
            self._act(member)

    def ask(self, number: int, act: Callable[[Node], object]) -> None:
        """Make a request that the member may refuse."""
        try:
            self.do(number, act)
        except AccordError as refusal:
            self.output.append(f"{number} refuses: {refusal}")

    def change(self, number: int, what: str, whom: int) -> None:
        """Request a membership change: `add`, `promote`, `demote` or `remove`."""
        change = ConfChange(MemberChange[what.upper()], whom)
        self.ask(number, lambda node: node.propose_conf(change, what.encode()))

    def compact(self, number: int, index: int) -> None:
        """Take a snapshot at an index and compact the log as far as the core allows."""
        member = self.members[number]
        meta = SnapMeta(index, member.log.term(index), member.up.conf_at(index))
        assert member.up.status().applied >= index
        state = [line for line in member.state if int(line.split("/")[1].split(":")[0]) <= index]
        member.log.put_snapshot(Snapshot(meta, "\n".join(state).encode()))
        member.log.compact(member.up.prepare_safe_compaction_index(index))
        self.do(number, lambda node: node.check_invariants())

    # --- Driver -------------------------------------------------------------------------------

    def _act(self, member: Member) -> None:
        """Process a core's output until none remains."""
        while member.up.has_ready():
            self._carry_out(member, member.up.ready())
        self._check(member)

    def _carry_out(self, member: Member, ready: Ready) -> None:
        self._send(ready.send_now)
        if ready.persist:
            member.writes.append((ready.persist, ready.install))
            if not member.disk_waits:
                self._write_all(member)
        else:
            assert not ready.install
        member.unapplied += ready.apply
        if not member.apply_waits:
            self._apply(member)
        number = member.config.id
        for placed in ready.positions:
            place = say_place(placed.term, placed.index)
            if not self.quiet:
                self.output.append(f"{number} has placed {placed.ctx.decode()} at {place}")
        for read in ready.reads:
            self.output.append(f"{number} may read {read.ctx.decode()} at {read.index}")
        for failed in ready.dropped:
            what = f"{failed.ctx.decode()}: {failed.outcome.value}: {failed.reason}"
            self.output.append(f"{number} gives up {what}")

    def _send(self, messages: Iterable[Message]) -> None:
        for message in messages:
            lost = self._is_partitioned(message)
            if not lost:
                self.wires.append(message)
            if not self.quiet:
                self.output.append(say_message(message) + " (lost)" * lost)

    def _write_all(self, member: Member) -> None:
        while member.writes:
            self._write(member)

    def _write(self, member: Member) -> None:
        """Complete the oldest write: persist it, notify the core and send its messages."""
        persist, install = member.writes.pop(0)
        member.log.save(persist, install)
        member.hard = persist.hard or member.hard
        member.up.report_persisted(persist.seq)
        self._send(persist.send_after)
        if install:
            member.state = install.data.decode().splitlines()
            member.conf = install.meta.conf
            place = say_place(install.meta.term, install.meta.index)
            self.output.append(f"{member.config.id} installs the state of {place}")
            member.up.report_applied(install.meta.index)

    def _apply(self, member: Member) -> None:
        entries, member.unapplied = member.unapplied, []
        for entry in entries:
            line = say_entry(entry)
            first = self._applied.setdefault(entry.index, line)
            assert first == line, f"entry {entry.index} is {first} here and {line} there"
            member.state.append(line)
            if entry.kind is EntryKind.NORMAL:
                self.output.append(f"{member.config.id} applies {line}")
        if entries:
            member.up.report_applied(entries[-1].index)

    def _check(self, member: Member) -> None:
        """Assert that no term has two leaders."""
        node = member.up
        node.check_invariants()
        status = node.status()
        if status.role is Role.LEADER:
            first = self._leaders.setdefault(status.term, status.id)
            assert first == status.id, f"term {status.term} has two leaders"

    # --- Disks --------------------------------------------------------------------------------

    def hold_disk(self, number: int, waits: bool) -> None:
        """Pause a disk, or complete its pending writes and resume."""
        member = self.members[number]
        member.disk_waits = waits
        if not waits:
            self._write_all(member)
            self._act(member)

    def write(self, number: int) -> None:
        """Complete the oldest write of a paused disk."""
        member = self.members[number]
        self._write(member)
        self._act(member)

    def hold_apply(self, number: int, waits: bool) -> None:
        """Pause a state machine, or apply its pending entries and resume."""
        member = self.members[number]
        member.apply_waits = waits
        if not waits:
            self._apply(member)
            self._act(member)

    # --- Network ------------------------------------------------------------------------------

    def _is_partitioned(self, message: Message) -> bool:
        return (message.frm, message.to) in self.cuts

    def pairs(self, link: str) -> set[tuple[int, int]]:
        """Return the links for `1->2`, `1<->2` or `3` (all links to and from 3)."""
        if "<->" in link:
            one, other = map(int, link.split("<->"))
            return {(one, other), (other, one)}
        if "->" in link:
            one, other = map(int, link.split("->"))
            return {(one, other)}
        one = int(link)
        return {pair for other in self.members for pair in ((one, other), (other, one))}

    def take(self, links: Iterable[str]) -> list[Message]:
        """Remove and return the in-flight messages of some or all links."""
        chosen = set().union(*map(self.pairs, links))
        taken: list[Message] = []
        remaining: list[Message] = []
        for message in self.wires:
            fits = not chosen or (message.frm, message.to) in chosen
            (taken if fits else remaining).append(message)
        self.wires = remaining
        return taken

    def deliver(self, message: Message) -> None:
        """Deliver a message unless its link has been cut since it was sent."""
        if message.to in self.members and not self._is_partitioned(message):
            self.do(message.to, lambda node: node.step(message))

    def settle(self) -> None:
        """Deliver messages until none is in flight."""
        for _ in range(ROUNDS_MAX):
            if not self.wires:
                break
            for message in self.take(()):
                self.deliver(message)
        else:
            raise AssertionError("the members talk for ever")

    def run(self, ticks: int) -> None:
        """Tick all members, and deliver in-flight messages after each tick."""
        for _ in range(ticks):
            for number in self.members:
                self.do(number, lambda node: node.tick())
            for message in self.take(()):
                self.deliver(message)
