"""The interface to this member's copy of the replicated log, wherever the log is stored."""

from collections.abc import Callable, Sequence
from typing import Protocol

from lb.cluster.log.last_known_good import LogPosition
from lb.cluster.log.registry_store import NoQuorum, WriteNotStoredNow
from lb.cluster.log.state_machine import AppliedEntry
from lb.raft.membership import MemberChange
from lb.raft.messages import SoftState, Status
from lb.registry.commands import Command, Reply
from lb.registry.state import Registry
from lb.support.fast_dataclass import dataclass

TICK_S = 0.02  # Seconds per Raft tick.
ELECTION_TICKS = 50  # The randomised election timeout is one to two seconds.
ELECTION_TIMEOUT_S = TICK_S * ELECTION_TICKS
REQUEST_TIMEOUT_S = 4.5  # Timeout of a proposal or read; callers are promised a response in 5 s.
PENDING_MAX = 4096


class Replica(Protocol):
    """
    A running replica: `RaftReplica` for the embedded log, or `JournalReplica` for an external store.

    Points in time are in seconds on the event loop's clock.
    """

    has_embedded_log: bool
    store_error: str  # The external store's current error, or an empty string.
    sync_times: tuple[float, float, float]  # The durations of the latest log syncs, in seconds.
    last_contact: dict[int, float]  # The time of each member's last message, by member ID.
    role_changed_at: float  # The time at which the role or the leader last changed.

    @property
    def id(self) -> int:
        """This member's ID."""

    @property
    def running(self) -> bool:
        """Whether the replica has neither halted nor been closed."""

    @property
    def term(self) -> int:
        """The current election term."""

    @property
    def registry(self) -> Registry:
        """The newest registry that is committed and applied here."""

    @property
    def applied_position(self) -> LogPosition:
        """The position of the last applied entry."""

    @property
    def is_leader(self) -> bool:
        """Whether this member considers itself the leader. It may already have been deposed."""

    @property
    def is_ready_leader(self) -> bool:
        """Whether this member leads and has applied all entries from earlier terms."""

    @property
    def is_sole_voter(self) -> bool:
        """Whether this member is the only voter."""

    @property
    def has_quorum(self) -> bool:
        """Whether this member is in contact with a quorum, or with the external store."""

    @property
    def last_known_current_at(self) -> float:
        """The last time at which this replica was known to be in contact with the leader or store."""

    @property
    def log_loss_description(self) -> str:
        """Evidence that the log lost entries or diverged, or an empty string."""

    @property
    def log_conflict(self) -> str:
        """A log conflict that may explain why connected members have no leader, or empty."""

    @property
    def disk_problem(self) -> str:
        """`DISK_HUNG`, `DISK_FULL`, `DISK_NEARLY_FULL`, or an empty string if the disk works."""

    def status(self) -> Status:
        """Return this member's role and the progress of replication."""

    def pending_members(self) -> dict[int, str]:
        """Return the names of the members that the log adds in entries not applied yet, by ID."""

    async def propose(self, command: Command, term: int = 0) -> Reply:
        """
        Commit a command and apply it locally. `RegistryStore.propose` describes the errors.

        If `term` is not zero, the command is proposed only if this member leads that term.
        """

    async def change_membership(self, kind: MemberChange, member: int, context: bytes = b"") -> AppliedEntry:
        """Commit a membership change. Only the leader may call this."""

    async def read_barrier(self) -> None:
        """Wait until all writes committed before this call are applied locally, or raise NoQuorum."""

    def transfer_leadership(self, to: int) -> None:
        """Start to transfer leadership to the member with the ID `to`."""

    def on_message(self, frm: int, data: bytes) -> None:
        """Handle an encoded message. `frm` is the authenticated member ID of its connection."""

    def on_peer_exited(self, member: int) -> None:
        """Report that a member's process exited, so that a leader is replaced without delay."""

    def halt(self, reason: str, hint: str) -> None:
        """Stop permanently after an unrecoverable error, and report the reason."""

    async def close(self) -> None:
        """Stop the replica and close its storage."""


@dataclass(frozen=True, slots=True)
class ReplicaCallbacks:
    """
    The callbacks through which a replica uses the network and reports events.

    Attributes:
        send: Sends an encoded message to a member ID. Returns False if it cannot.
        is_connected: Returns whether a member is connected.
        on_applied: Receives applied entries, in order.
        on_restored: Receives a registry that was restored from a snapshot.
        on_role_change: Receives each change of role or leader.
        on_halted: Receives the reason and a hint when the replica halts.
    """

    send: Callable[[int, bytes], bool]
    is_connected: Callable[[int], bool]
    on_applied: Callable[[Sequence[AppliedEntry]], None]
    on_restored: Callable[[Registry], None]
    on_role_change: Callable[[SoftState], None]
    on_halted: Callable[[str, str], None]


def queue_full_error(destination: str) -> WriteNotStoredNow:
    """Return the error for a write that finds `PENDING_MAX` others waiting for `destination`."""
    message = f"too many writes are queued for the {destination} (limit {PENDING_MAX})"
    return WriteNotStoredNow(message, "try again in a moment")


def no_quorum_error(replica: Replica, reason: str) -> NoQuorum:
    """Return the error for a request that `replica` cannot serve. `reason` applies unless it has stopped."""
    if not replica.running:
        return NoQuorum("this cluster member has stopped", "run `lb cluster status` for details")
    return NoQuorum(reason, "run `lb cluster status` for details; traffic is still being served")
