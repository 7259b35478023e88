"""
The Ready loop of a member, independent of clocks and sockets.

`drive` processes the consensus core's output in the order that `Ready` requires; the step numbers
here match the ones documented there. The caller, either `Replica` or a test, supplies the I/O as
`Effects`. Nothing in this module blocks or makes consensus decisions.

`Pace` converts time into ticks with as few wake-ups as possible. An idle core has no work on most
ticks, so the caller sleeps through several. Elapsed ticks are delivered before the core does any
other work, and the last one is delivered when it is due. The caller chooses how many ticks to sleep
through, using `calm`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final, Protocol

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
from lb.raft.state import PassedOver
from lb.registry import Registry

FEW_MESSAGES: Final = 4
PAUSE_SECONDS_MAX: Final = 0.005


class Effects(Protocol):
    """The I/O and state machine operations that the caller performs for the consensus core."""

    def send(self, messages: Iterable[Message]) -> None:
        """Send messages to peers. Delivery is not guaranteed."""

    def save(self, persist: Persist, install: Snapshot | None) -> None:
        """Durably write the snapshot, if any, and then `persist`. Call `saved` when done."""

    def restore(self, snapshot: Snapshot) -> None:
        """Restore the state machine from a snapshot, then call `node.applied`."""

    def apply(self, entries: Sequence[Entry]) -> None:
        """Apply committed entries to the state machine, then call `node.applied`."""

    def place(self, placed: Placed) -> None:
        """Record the log index and term that were assigned to a proposal."""

    def answer_read(self, read: ReadState) -> None:
        """Complete a linearizable read: the state machine has reached its read index."""

    def fail(self, failed: Failed) -> None:
        """Notify the caller of a proposal or read that the core has stopped tracking it."""

    def look(self, soft: SoftState) -> None:
        """Handle a change of role or leader."""


def drive(node: Node, hands: Effects) -> None:
    """Process every pending `Ready` of `node`."""
    while node.has_ready():
        ready = node.ready()
        hands.send(ready.send_now)  # Step 1.
        if ready.persist is not None:
            hands.save(ready.persist, ready.install)  # Steps 2 and 3, completed by `saved`.
        if ready.apply:
            hands.apply(ready.apply)  # Step 5. An earlier `install` is restored first: see `saved`.
        for placed in ready.placed:  # Step 6.
            hands.place(placed)
        for read in ready.reads:
            hands.answer_read(read)
        for failed in ready.dropped:
            hands.fail(failed)
        if ready.soft is not None:
            hands.look(ready.soft)


def adopt_rule(node: Node, registry: Registry) -> None:
    """Use the election algorithm that the registry specifies for the next campaign."""
    if node.config.election != registry.election:
        node.config = replace(node.config, election=registry.election)


def place_of(node: Node) -> tuple[str, int, int]:
    """Return the index and term of the last applied entry, as a `last_good.Place`."""
    log = node.ledger.log
    index = max(node.applied_index, log.snapshot_index)
    return ("log", index, log.term(index)) if log.restoring is None else ("", 0, 0)


def went_back(node: Node) -> str:
    """Describe evidence that the log lost entries or diverged, or return an empty string."""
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
    """
    Describe a conflict between a former leader's log and this member's committed entries.

    Returns an empty string if no conflict was seen or a leader is known.
    """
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
    """Finish step 3 and run step 4 once `persist` is durable. Call `drive` afterwards."""
    log.save(persist, install)
    node.persisted(persist.seq)
    hands.send(
        persist.then_send
    )  # These messages acknowledge the write, so they must wait until it is durable.
    if install is not None:
        hands.restore(install)  # Step 4.


class Pace:
    """
    The tick schedule of one core. A tick lasts `seconds`, and `now` is monotonic time in seconds.

    A late wake-up delivers no more ticks than the sleep was meant to last. A pause of this process
    therefore does not count as silence from its peers.
    """

    def __init__(self, seconds: float, now: float) -> None:
        self._seconds = seconds
        self._from = now
        self._length = 1  # Length of the current sleep, in ticks.
        self._given = 0  # Ticks of the current sleep that were already delivered.

    @property
    def due(self) -> float:
        """The time at which the last tick of the current sleep is due."""
        return self._from + self._length * self._seconds

    def passed(self, now: float) -> int:
        """Return the ticks elapsed since the previous call, excluding the sleep's last tick."""
        whole = min(int((now - self._from) / self._seconds), self._length - 1)
        news = max(0, whole - self._given)
        self._given += news
        return news

    def woke(self, now: float) -> None:
        """End the sleep. The next tick is due one tick later, or immediately if that has passed."""
        self._from = max(self.due, now - self._seconds)
        self._length, self._given = 1, 0

    def rest(self, ticks: int) -> None:
        """Start a sleep of `ticks` ticks, counted from the last tick delivered."""
        self._from += self._given * self._seconds
        self._length, self._given = max(1, ticks), 0


def pause_after(messages: int, seconds: float) -> float:
    """
    Return the batching delay, in seconds, after a turn that handled `messages` in `seconds`.

    Any turn can cost a message to every member and an fsync on each. Under heavy load, the delay
    limits turns to a third of the time, up to `PAUSE_SECONDS_MAX`. A lone writer is not delayed.
    """
    return min(2 * seconds, PAUSE_SECONDS_MAX) if messages > FEW_MESSAGES else 0.0


def calm(node: Node, heard_at: Mapping[int, float], since: float) -> bool:
    """
    Return whether only a leader's heartbeat can become due soon, so that ticks may be batched.

    This holds for a follower that has heard from its leader after `since`, and for a leader that
    has heard from a quorum after `since` and is not transferring leadership. `heard_at` maps member
    IDs to times on the same clock as `since`.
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
