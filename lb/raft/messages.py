"""
Data types of the consensus core: messages, persistent state and work for the driver.

All values are immutable. Member IDs are positive integers and are never reused; 0 (`NO_MEMBER`)
means no member.
"""

from enum import Enum, IntEnum
from typing import Final

from lb.errors import AccordError
from lb.support.fast_dataclass import dataclass

NO_MEMBER: Final = 0
ENTRY_OVERHEAD: Final = 24  # bytes added to an entry's data size, for framing and size limits


class EntryKind(IntEnum):
    """The type of a log entry."""

    NORMAL = 0  # a state machine command
    CONF = 1  # a membership change; see `members`
    NOOP = 2  # a new leader's first entry; committing it commits all earlier entries


class Role(Enum):
    """The current role of a member."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class MessageType(IntEnum):
    """
    Message types. The comments list the fields used besides `frm`, `to` and `term`.

    The numbers are part of the wire protocol and must never be reassigned.
    """

    # PreVote: asks whether the recipient would vote for the sender in `term`. log_index/log_term is
    # the sender's last entry. hint_index is the first entry that a Paxos candidate wants to learn,
    # or 0 to apply Raft's up-to-date check. `reject` means that the sender's previous round did not
    # reach a majority.
    PRE_VOTE = 1
    PRE_VOTE_REPLY = 2  # `reject`; a grant echoes the requested term, a rejection has the voter's
    VOTE = 3  # RequestVote, with fields as in PRE_VOTE; ctx is TRANSFER in a leadership transfer
    VOTE_REPLY = 4  # `reject`; a Paxos promise may add the last entry in the hints, and `entries`
    APPEND = 5  # AppendEntries: `entries` follow log_index/log_term; `commit`
    APPEND_REPLY = 6  # log_index is the durable match index; or `reject`, with backtracking hints
    HEARTBEAT = 7  # `commit` (at most the match index); ctx: read round; `reject`: stepping down
    HEARTBEAT_REPLY = 8  # echoes ctx
    SNAPSHOT = 9  # InstallSnapshot: `chunk`
    SNAPSHOT_REPLY = 10  # hint_index bytes of the snapshot at log_index/log_term have arrived
    PROPOSE = 11  # one entry without index or term; ctx: the sender's call ID
    PROPOSE_REPLY = 12  # ctx; the entry was appended at log_index/log_term; or `reject`
    READ_INDEX = 13  # ctx: the sender's call ID
    READ_INDEX_REPLY = 14  # ctx; serve the read once log_index is applied; or `reject`
    TIMEOUT_NOW = 15  # start an election immediately (leadership transfer)
    TRANSFER = 16  # asks the leader to transfer leadership to member hint_index


TRANSFER: Final = b"transfer"  # ctx of a VOTE that was triggered by TIMEOUT_NOW


@dataclass(frozen=True, slots=True)
class Entry:
    """A log entry, identified by its `index` and `term`."""

    index: int
    term: int
    kind: EntryKind
    data: bytes = b""

    @property
    def size(self) -> int:
        """The number of bytes that the entry counts towards size limits."""
        return ENTRY_OVERHEAD + len(self.data)


@dataclass(frozen=True, slots=True)
class HardState:
    """Persistent state. It is a single record because term and vote must change atomically."""

    term: int = 0
    vote: int = NO_MEMBER
    commit: int = 0  # may lag behind the true commit index, but never exceeds it


@dataclass(frozen=True, slots=True)
class ConfState:
    """A cluster configuration. Learners replicate the log but do not count towards a majority."""

    voters: frozenset[int] = frozenset()
    learners: frozenset[int] = frozenset()

    @property
    def members(self) -> frozenset[int]:
        """All voters and learners."""
        return self.voters | self.learners


@dataclass(frozen=True, slots=True)
class SnapMeta:
    """The last entry that a snapshot covers, and the configuration as of that entry."""

    index: int = 0  # 0: there is no snapshot
    term: int = 0
    conf: ConfState = ConfState()


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A serialised copy of the state machine."""

    meta: SnapMeta
    data: bytes


@dataclass(frozen=True, slots=True)
class SnapChunk:
    """One chunk of a snapshot transfer."""

    meta: SnapMeta
    offset: int
    total: int  # bytes of the whole snapshot
    data: bytes
    crc: int  # CRC-32C of `data`
    snapshot_crc: int  # CRC-32C of all `total` bytes


@dataclass(frozen=True, slots=True)
class Message:
    """A message between members. `MessageType` describes the fields that each type uses."""

    type: MessageType
    frm: int
    to: int
    term: int
    log_index: int = 0
    log_term: int = 0
    commit: int = 0
    entries: tuple[Entry, ...] = ()
    reject: bool = False
    hint_index: int = 0
    hint_term: int = 0
    ctx: bytes = b""
    chunk: SnapChunk | None = None


@dataclass(frozen=True, slots=True)
class PersistRequest:
    """
    A write that must be durable before the messages in `send_after` are sent.

    The driver must perform every write, atomically and in `seq` order. Writing an entry truncates
    any existing entries at or after its index. If `snapshot` is set, its file must be durable
    before this write, which then discards all earlier entries.
    """

    seq: int
    hard: HardState | None  # None if unchanged
    entries: tuple[Entry, ...]
    snapshot: SnapMeta | None
    must_sync: bool  # False if there is nothing to write and only the ordering matters
    send_after: tuple[Message, ...]


@dataclass(frozen=True, slots=True)
class ReadState:
    """A read that may be served now, because the state machine has applied at least `index`."""

    ctx: bytes
    index: int


@dataclass(frozen=True, slots=True)
class ProposalPosition:
    """A proposal's log position. It succeeded only if the entry applied at `index` has `term`."""

    ctx: bytes
    index: int
    term: int


class FailedCallOutcome(Enum):
    """Whether a failed call may still have taken effect."""

    NOT_APPLIED = "not done, for certain"
    UNKNOWN = "may be done yet, or be done already"


@dataclass(frozen=True, slots=True)
class FailedCall:
    """A proposal or read that this member no longer tracks."""

    ctx: bytes
    outcome: FailedCallOutcome
    reason: str


@dataclass(frozen=True, slots=True)
class SoftState:
    """Volatile role and leader. It guarantees nothing, so use it only for hints and health."""

    role: Role
    leader: int


@dataclass(frozen=True, slots=True)
class Ready:
    """
    A batch of work for the driver. Each item is returned once and must be handled in this order.

    1. Send `send_now`. Messages may safely be lost, duplicated or reordered.
    2. If `install` is set, make the snapshot file durable. Its `persist` refers to it, and no
       other `persist` is returned until that one is acknowledged.
    3. Make `persist` durable, apply it to the node's `LogView`, call `node.report_persisted(seq)`, and
       only then send `send_after`. This may be asynchronous; later writes queue behind it.
    4. If `install` is set, load it into the state machine once it is persisted, and call
       `node.report_applied(install.meta.index)`.
    5. Apply `apply` in order, after all earlier batches, and call `node.report_applied(index)`.
    6. Notify the callers listed in `positions`, `reads` and `dropped`.
    """

    soft: SoftState | None = None  # None if unchanged
    send_now: tuple[Message, ...] = ()
    persist: PersistRequest | None = None
    apply: tuple[Entry, ...] = ()
    install: Snapshot | None = None
    reads: tuple[ReadState, ...] = ()
    dropped: tuple[FailedCall, ...] = ()
    positions: tuple[ProposalPosition, ...] = ()


class ProgressState(Enum):
    """The leader's replication mode for one follower."""

    PROBE = "probe"  # one AppendEntries at a time, to find where the logs match
    REPLICATE = "replicate"  # pipelined AppendEntries
    SNAPSHOT = "snapshot"  # the entries that the follower needs have been compacted


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """The leader's view of one peer, for status reports."""

    state: ProgressState
    match: int
    next: int
    inflight: int
    recent_active: bool
    caught_up: bool  # if the peer is a learner, it may be promoted
    silent_ticks: int = 0  # since its last message to this leader, not counting vote requests


@dataclass(frozen=True, slots=True)
class Status:
    """The state of a member, for status reports."""

    id: int
    role: Role
    term: int
    leader: int
    commit: int
    applied: int
    last: int
    stable: int  # the last index that is durable on this member
    conf: ConfState  # the active configuration
    transferee: int
    peers: dict[int, PeerStatus]  # empty unless this member is the leader
    dropped_messages: dict[str, int]  # number of ignored messages, by reason


class NotLeader(AccordError):  # noqa: N818  # A redirect more than an error.
    """This member is not the leader. `leader` is the known leader, or `NO_MEMBER`."""

    def __init__(self, leader: int) -> None:
        super().__init__("this member is not the cluster leader", "send the request to the leader")
        self.leader = leader


class ProposalDropped(AccordError):  # noqa: N818  # An outcome more than an error.
    """The request was rejected and definitely had no effect."""


class LeaderChanging(ProposalDropped):
    """The request was rejected only because the leader is changing. It can be retried shortly."""
