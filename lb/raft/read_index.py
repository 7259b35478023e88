"""
Linearizable reads on the leader (ReadIndex), which confirm leadership without a log write.

Reads are batched into rounds. A read's index is the commit index at the start of its round, and the
read is confirmed once a majority has acknowledged a heartbeat of that round or a later one. Round
numbers only increase and each heartbeat carries the latest, so a heartbeat sent before the read
arrived cannot confirm it.
"""

from __future__ import annotations

from collections.abc import Collection

from lb.raft.quorum import reached
from lb.support.fast_dataclass import dataclass


@dataclass(frozen=True, slots=True)
class Read:
    """A read request: the requesting member and its identifier for the read."""

    frm: int
    ctx: bytes


@dataclass(frozen=True, slots=True)
class _Round:
    number: int
    index: int
    reads: tuple[Read, ...]


class Reads:
    """The unconfirmed reads of one leader."""

    __slots__ = ("_acknowledged", "_calls_max", "_count", "_number", "_rounds", "_waiting")

    def __init__(self, calls_max: int) -> None:
        self._calls_max = calls_max
        self._count = 0
        self._number = 0
        self._waiting: list[Read] = []
        self._rounds: list[_Round] = []  # Bounded by the number of reads.
        self._acknowledged: dict[int, int] = {}  # The latest round acknowledged by each member.

    @property
    def waiting(self) -> bool:
        """Whether any reads have yet to be assigned to a round."""
        return bool(self._waiting)

    @property
    def open_round(self) -> int:
        """The round number that heartbeats must carry, or 0 if no round is open."""
        return self._number if self._rounds else 0

    def ask(self, read: Read) -> bool:
        """Queue a read. Return False if too many are pending."""
        if self._count >= self._calls_max:
            return False
        self._count += 1
        self._waiting.append(read)
        return True

    def begin_round(self, commit: int) -> None:
        """Start a round for all queued reads. `commit` must be an entry of the leader's term."""
        self._number += 1
        self._rounds.append(_Round(self._number, commit, tuple(self._waiting)))
        self._waiting.clear()

    def acknowledge(self, member: int, number: int) -> bool:
        """Record that `member` acknowledged round `number`. Return False if stale or invalid."""
        if not self._acknowledged.get(member, 0) < number <= self._number:
            return False
        self._acknowledged[member] = number
        return True

    def confirmed(self, leader: int, voters: Collection[int]) -> list[tuple[Read, int]]:
        """Remove and return the reads that a majority has confirmed, each with its read index."""
        done = []
        number = reached({**self._acknowledged, leader: self._number}, voters)
        while self._rounds and self._rounds[0].number <= number:
            ended = self._rounds.pop(0)
            done += [(read, ended.index) for read in ended.reads]
        self._count -= len(done)
        return done

    def give_up(self) -> list[Read]:
        """Remove and return all remaining reads when the leader steps down."""
        left = [read for ended in self._rounds for read in ended.reads] + self._waiting
        self._rounds.clear()
        self._waiting.clear()
        self._count = 0
        return left
