"""
The loop of a member, without its clock and sockets: what the core hands out, carried out in order.

The duties are numbered in `Ready`, and so are the steps here. Whoever drives a core, the replica
of this process or a test, gives it `Effects`; nothing here waits, and nothing is decided here.

`Pace` says when time passes for a core, which counts it in ticks: as seldom as may be. A core at
rest has nothing to do at most of its ticks. So several are slept through, and given to it
together: those that have passed before it does anything else, the last when its time has come.
Which ones may be slept through is for the caller to say; `calm` says it of a member.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final, Protocol

from lb.raft.ledger import PassedOver
from lb.raft.log import MemoryLog
from lb.raft.messages import (
    NOBODY,
    Entry,
    Failed,
    Message,
    Persist,
    Placed,
    ReadState,
    Role,
    Snapshot,
    SoftState,
)
from lb.raft.node import Node
from lb.raft.quorum import size
from lb.registry import Registry

FEW_MESSAGES: Final = 4
PAUSE_SECONDS_MAX: Final = 0.005


class Effects(Protocol):
    """What a core can't do itself."""

    def send(self, messages: Iterable[Message]) -> None:
        """Put messages on their way; they may be lost."""

    def save(self, persist: Persist, install: Snapshot | None) -> None:
        """Make sure of a snapshot's file if there is one, then of a persist; then call `saved`."""

    def restore(self, snapshot: Snapshot) -> None:
        """Have the machine start again from a snapshot, then call `node.applied`."""

    def apply(self, entries: Sequence[Entry]) -> None:
        """Have the machine apply entries, then call `node.applied`."""

    def place(self, placed: Placed) -> None:
        """Hear where a proposal is in the log."""

    def answer_read(self, read: ReadState) -> None:
        """Answer a read: the machine is as far as it has to be."""

    def fail(self, failed: Failed) -> None:
        """Tell whoever waits that a call is not followed any further."""

    def look(self, soft: SoftState) -> None:
        """Hear who leads."""


def drive(node: Node, hands: Effects) -> None:
    """Carry out all that a core hands out."""
    while node.has_ready():
        ready = node.ready()
        hands.send(ready.send_now)  # 1
        if ready.persist is not None:
            hands.save(ready.persist, ready.install)  # 2 and 3, which end in `saved`
        if ready.apply:
            hands.apply(ready.apply)  # 5; an `install` before it has been applied: see `saved`
        for placed in ready.placed:  # 6
            hands.place(placed)
        for read in ready.reads:
            hands.answer_read(read)
        for failed in ready.dropped:
            hands.fail(failed)
        if ready.soft is not None:
            hands.look(ready.soft)


def adopt_rule(node: Node, registry: Registry) -> None:
    """Elect by the rule that a registry names: whoever campaigns next goes by it."""
    if node.config.election != registry.election:
        node.config = replace(node.config, election=registry.election)


def place_of(node: Node) -> tuple[str, int, int]:
    """Return up to which entry all was applied, with its term; see `last_good.Place`."""
    log = node.ledger.log
    index = max(node.applied_index, log.snapshot_index)
    return ("log", index, log.term(index)) if log.restoring is None else ("", 0, 0)


def went_back(node: Node) -> str:
    """Say by what it shows that a core's log is not the one that it should be; empty: nothing."""
    if node.has_forgotten:
        return (
            "this member's log has lost entries: its data_dir was restored from an older copy, or "
            "its disk lost writes"
        )
    if node.is_contradicted:
        return (
            "this member committed entries that conflict with those of most voters: the members' "
            "disks were restored from copies taken at different times"
        )
    return ""


def dispute(node: Node) -> str:
    """Say, while nobody leads, that a leader had other entries than are committed here."""
    if node.leader != NOBODY or PassedOver.CONTRADICTS not in node.ledger.passed_over:
        return ""
    return (
        "another member committed conflicting entries, probably because disks were restored from "
        "copies taken at different times: start the remaining members, and the side with fewer "
        "voters stops automatically"
    )


def saved(
    node: Node, log: MemoryLog, persist: Persist, install: Snapshot | None, hands: Effects
) -> None:
    """Go on when a persist is sure: the end of duty 3, and 4. `drive` comes next."""
    log.save(persist, install)
    node.persisted(persist.seq)
    hands.send(
        persist.then_send
    )  # These messages promise what was written, so they wait for the disk.
    if install is not None:
        hands.restore(install)  # 4


class Pace:
    """
    Counts the ticks of one core, of `seconds` each, by a clock that is an argument.

    However late the last tick of a sleep comes, no more pass than were slept through: time in
    which this process stood still is no time in which others were silent.
    """

    def __init__(self, seconds: float, now: float) -> None:
        self._seconds = seconds
        self._from = now
        self._length = 1  # Ticks of the present sleep,
        self._given = 0  # and how many of them have passed.

    @property
    def due(self) -> float:
        """When the last tick of this sleep is to pass."""
        return self._from + self._length * self._seconds

    def passed(self, now: float) -> int:
        """Return how many ticks have passed since the last call, but for the sleep's last."""
        whole = min(int((now - self._from) / self._seconds), self._length - 1)
        news = max(0, whole - self._given)
        self._given += news
        return news

    def woke(self, now: float) -> None:
        """The last tick has passed; the next one is a tick later, or at once if this was late."""
        self._from = max(self.due, now - self._seconds)
        self._length, self._given = 1, 0

    def rest(self, ticks: int) -> None:
        """Sleep through so many ticks, counted from the last one that has passed."""
        self._from += self._given * self._seconds
        self._length, self._given = max(1, ticks), 0


def pause_after(messages: int, seconds: float) -> float:
    """
    Return for how many seconds a member lets messages gather, after a turn with so many.

    Each turn may cost a message to every member and a sync on each, whatever it is about. So where
    many write, turns take a third of the time at most; who writes alone waits for nobody.
    """
    return min(2 * seconds, PAUSE_SECONDS_MAX) if messages > FEW_MESSAGES else 0.0


def calm(node: Node, heard_at: Mapping[int, float], since: float) -> bool:
    """
    Whether nothing but a leader's heartbeat can be due for a while.

    That is while whoever decides was heard later than `since`: our leader, or as a leader a
    quorum of voters.
    """
    if node.role is Role.FOLLOWER:
        return node.leader != NOBODY and heard_at.get(node.leader, since) > since
    if node.role is not Role.LEADER or node.status().transferee != NOBODY:
        return False
    return _hears_a_quorum(node, [who for who, at in heard_at.items() if at > since])


def _hears_a_quorum(node: Node, heard: Iterable[int]) -> bool:
    voters = node.conf.voters
    others = voters.intersection(heard) - {node.id}
    return len(others) + (node.id in voters) >= size(voters)
