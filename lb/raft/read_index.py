"""
Linearizable reads on the leader (ReadIndex), which confirm leadership without a log write.

Reads are batched into rounds. A read's index is the commit index at the start of its round, and the
read is confirmed once a majority has acknowledged a heartbeat of that round or a later one. Round
numbers only increase and each heartbeat carries the latest, so a heartbeat sent before the read
arrived cannot confirm it.
"""

from collections.abc import Collection

from lb.raft.quorum import quorum_index
from lb.support.fast_dataclass import dataclass


@dataclass(frozen=True, slots=True)
class ReadRequest:
    """A read request: the requesting member and its identifier for the read."""

    frm: int
    ctx: bytes


@dataclass(frozen=True, slots=True)
class _ReadRound:
    number: int
    index: int
    reads: tuple[ReadRequest, ...]


class ReadIndexQueue:
    """The unconfirmed reads of one leader."""

    __slots__ = ("_acked_round", "_calls_max", "_count", "_last_round", "_queued", "_rounds")

    def __init__(self, calls_max: int) -> None:
        self._calls_max = calls_max
        self._count = 0
        self._last_round = 0
        self._queued: list[ReadRequest] = []
        self._rounds: list[_ReadRound] = []  # Bounded by the number of reads.
        self._acked_round: dict[int, int] = {}  # The latest round acknowledged by each member.

    @property
    def has_queued(self) -> bool:
        """Whether any reads have yet to be assigned to a round."""
        return bool(self._queued)

    @property
    def open_round_id(self) -> int:
        """The round number that heartbeats must carry, or 0 if no round is open."""
        return self._last_round if self._rounds else 0

    def enqueue(self, read: ReadRequest) -> bool:
        """Queue a read. Return False if too many are pending."""
        if self._count >= self._calls_max:
            return False
        self._count += 1
        self._queued.append(read)
        return True

    def begin_round(self, commit: int) -> None:
        """Start a round for all queued reads. `commit` must be an entry of the leader's term."""
        self._last_round += 1
        self._rounds.append(_ReadRound(self._last_round, commit, tuple(self._queued)))
        self._queued.clear()

    def acknowledge(self, member: int, round_id: int) -> bool:
        """Record that `member` acknowledged round `round_id`. Return False if stale or invalid."""
        if not self._acked_round.get(member, 0) < round_id <= self._last_round:
            return False
        self._acked_round[member] = round_id
        return True

    def pop_confirmed(self, leader: int, voters: Collection[int]) -> list[tuple[ReadRequest, int]]:
        """Remove and return the reads that a majority has confirmed, each with its read index."""
        done = []
        round_id = quorum_index({**self._acked_round, leader: self._last_round}, voters)
        while self._rounds and self._rounds[0].number <= round_id:
            round_ = self._rounds.pop(0)
            done += [(read, round_.index) for read in round_.reads]
        self._count -= len(done)
        return done

    def pop_all(self) -> list[ReadRequest]:
        """Remove and return all remaining reads when the leader steps down."""
        remaining = [read for round_ in self._rounds for read in round_.reads] + self._queued
        self._rounds.clear()
        self._queued.clear()
        self._count = 0
        return remaining
