"""
The Ready loop of a member, independent of clocks and sockets.

`process_ready` processes the consensus core's output in the order that `Ready` requires; the step
numbers here match the ones documented there. The caller, either `RaftReplica` or a test, supplies
the I/O as `Effects`. Nothing in this module blocks or makes consensus decisions.

`TickScheduler` converts time into ticks with as few wake-ups as possible. An idle core has no work
on most ticks, so the caller sleeps through several. Elapsed ticks are delivered before the core
does any other work, and the last one is delivered when it is due. The caller chooses how many ticks
to sleep through, using `can_sleep_through_ticks`.
"""

# Compiled with Raft: every member runs it for each write.

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final, Protocol

from lb.raft.log import MemoryLog
from lb.raft.messages import (
    NO_MEMBER,
    Entry,
    FailedCall,
    Message,
    PersistRequest,
    ProposalPosition,
    ReadState,
    Role,
    Snapshot,
    SoftState,
)
from lb.raft.node import Node
from lb.raft.quorum import quorum_size
from lb.raft.state import DropReason
from lb.registry.state import Registry

UNBATCHED_MESSAGES_MAX: Final = 4
BATCH_DELAY_MAX_S: Final = 0.005


class Effects(Protocol):
    """The I/O and state machine operations that the caller performs for the consensus core."""

    def send(self, messages: Iterable[Message]) -> None:
        """Send messages to peers. Delivery is not guaranteed."""

    def save(self, persist: PersistRequest, install: Snapshot | None) -> None:
        """Durably write the snapshot, if any, and then `persist`. Call `on_persisted` when done."""

    def restore(self, snapshot: Snapshot) -> None:
        """Restore the state machine from a snapshot, then call `node.report_applied`."""

    def apply(self, entries: Sequence[Entry]) -> None:
        """Apply committed entries to the state machine, then call `node.report_applied`."""

    def record_position(self, position: ProposalPosition) -> None:
        """Record the log index and term that were assigned to a proposal."""

    def complete_read(self, read: ReadState) -> None:
        """Complete a linearizable read: the state machine has reached its read index."""

    def fail_call(self, failed: FailedCall) -> None:
        """Notify the caller of a proposal or read that the core has stopped tracking it."""

    def on_role_change(self, soft: SoftState) -> None:
        """Handle a change of role or leader."""


def process_ready(node: Node, effects: Effects) -> None:
    """Process every pending `Ready` of `node`."""
    while node.has_ready():
        ready = node.ready()
        effects.send(ready.send_now)  # Step 1.
        if ready.persist is not None:
            effects.save(ready.persist, ready.install)  # Steps 2 and 3, completed by `on_persisted`.
        if ready.apply:
            effects.apply(ready.apply)  # Step 5. An earlier `install` is restored first: see `on_persisted`.
        for position in ready.positions:  # Step 6.
            effects.record_position(position)
        for read in ready.reads:
            effects.complete_read(read)
        for failed in ready.dropped:
            effects.fail_call(failed)
        if ready.soft is not None:
            effects.on_role_change(ready.soft)


def sync_election_algorithm(node: Node, registry: Registry) -> None:
    """Use the election algorithm that the registry specifies for the next campaign."""
    if node.config.election != registry.election:
        node.config = replace(node.config, election=registry.election)


def applied_position(node: Node) -> tuple[str, int, int]:
    """Return the index and term of the last applied entry, as a `last_known_good.LogPosition`."""
    log = node.state.log
    index = max(node.applied_index, log.snapshot_index)
    return ("log", index, log.term(index)) if log.pending_snapshot is None else ("", 0, 0)


def describe_log_rollback(node: Node) -> str:
    """Describe evidence that the log lost entries or diverged, or return an empty string."""
    if node.has_lost_entries:
        return (
            "this member's log has lost entries: its data_dir was restored from an older copy, or "
            "its disk lost writes"
        )
    if node.has_diverged:
        return (
            "this member committed entries that conflict with those of most voters: the members' "
            "disks were restored from copies taken at different times"
        )
    return ""


def describe_log_conflict(node: Node) -> str:
    """
    Describe a conflict between a former leader's log and this member's committed entries.

    Returns an empty string if no conflict was seen or a leader is known.
    """
    if node.leader != NO_MEMBER or DropReason.COMMIT_CONFLICT not in node.state.drop_counts:
        return ""
    return (
        "another member committed conflicting entries, probably because disks were restored from "
        "copies taken at different times: start the remaining members, and the side with fewer "
        "voters stops automatically"
    )


def on_persisted(
    node: Node, log: MemoryLog, persist: PersistRequest, install: Snapshot | None, effects: Effects
) -> None:
    """Finish step 3 and run step 4 once `persist` is durable. Call `process_ready` afterwards."""
    log.save(persist, install)
    node.report_persisted(persist.seq)
    # These messages acknowledge the write, so they must wait until it is durable.
    effects.send(persist.send_after)
    if install is not None:
        effects.restore(install)  # Step 4.


class TickScheduler:
    """
    The tick schedule of one core. A tick lasts `seconds`, and `now` is monotonic time in seconds.

    A late wake-up delivers no more ticks than the sleep was meant to last. A pause of this process
    therefore does not count as silence from its peers.
    """

    def __init__(self, seconds: float, now: float) -> None:
        self._tick_s = seconds
        self._start = now
        self._sleep_ticks = 1  # Length of the current sleep, in ticks.
        self._delivered = 0  # Ticks of the current sleep that were already delivered.

    @property
    def deadline(self) -> float:
        """The time at which the last tick of the current sleep is due."""
        return self._start + self._sleep_ticks * self._tick_s

    def take_elapsed_ticks(self, now: float) -> int:
        """Return the ticks elapsed since the previous call, excluding the sleep's last tick."""
        elapsed = min(int((now - self._start) / self._tick_s), self._sleep_ticks - 1)
        new_ticks = max(0, elapsed - self._delivered)
        self._delivered += new_ticks
        return new_ticks

    def end_sleep(self, now: float) -> None:
        """End the sleep. The next tick is due one tick later, or immediately if that has passed."""
        self._start = max(self.deadline, now - self._tick_s)
        self._sleep_ticks, self._delivered = 1, 0

    def start_sleep(self, ticks: int) -> None:
        """Start a sleep of `ticks` ticks, counted from the last tick delivered."""
        self._start += self._delivered * self._tick_s
        self._sleep_ticks, self._delivered = max(1, ticks), 0


def batching_delay(messages: int, seconds: float) -> float:
    """
    Return the batching delay, in seconds, after a turn that handled `messages` in `seconds`.

    Any turn can cost a message to every member and an fsync on each. Under heavy load, the delay
    limits turns to a third of the time, up to `BATCH_DELAY_MAX_S`. A lone writer is not delayed.
    """
    return min(2 * seconds, BATCH_DELAY_MAX_S) if messages > UNBATCHED_MESSAGES_MAX else 0.0


def can_sleep_through_ticks(node: Node, last_contact: Mapping[int, float], since: float) -> bool:
    """
    Return whether only a leader's heartbeat can become due soon, so that ticks may be batched.

    This holds for a follower that has heard from its leader after `since`, and for a leader that
    has heard from a quorum after `since` and is not transferring leadership. `last_contact` maps
    member IDs to times on the same clock as `since`.
    """
    if node.role is Role.FOLLOWER:
        return node.leader != NO_MEMBER and last_contact.get(node.leader, since) > since
    if node.role is not Role.LEADER or node.status().transferee != NO_MEMBER:
        return False
    return _is_quorum_active(node, [member for member, at in last_contact.items() if at > since])


def _is_quorum_active(node: Node, active: Iterable[int]) -> bool:
    voters = node.conf.voters
    others = voters.intersection(active) - {node.id}
    return len(others) + (node.id in voters) >= quorum_size(voters)
