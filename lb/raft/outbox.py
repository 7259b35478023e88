"""
Orders outgoing messages after the disk writes that they depend on.

Every message goes through `send`. If its type is in `PROMISES`, or it carries a term that is not
yet durable, it waits for the next write and all earlier ones. The only way to send a message too
early is therefore to omit its type from `PROMISES`.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from lb.raft.log import Log
from lb.raft.messages import HardState, Message, MessageType, Persist
from lb.support.fast_dataclass import dataclass

# The maximum number of messages waiting for the disk. Further messages are dropped, which the
# protocol tolerates like network loss.
WAITING_MAX: Final = 8192

PROMISES: Final = frozenset(
    {
        MessageType.VOTE,  # RequestVote implies that the candidate has voted for itself.
        MessageType.VOTE_REPLY,
        MessageType.PRE_VOTE_REPLY,
        MessageType.APPEND_REPLY,
    }
)
# These messages carry a future term that no member has entered yet.
WITHOUT_OUR_TERM: Final = frozenset({MessageType.PRE_VOTE})


@dataclass(slots=True)
class _Write:
    """A `Persist` that the driver has not yet acknowledged."""

    seq: int
    hard: HardState
    last: tuple[int, int] | None  # (index, term) of its last entry; None if absent or truncated
    restores: bool


@dataclass(frozen=True, slots=True)
class Sure:
    """What became durable: the last entry's (index, term), and whether a snapshot did."""

    last: tuple[int, int] | None
    restored: bool


class Outbox:
    """The outgoing messages and pending writes of one member."""

    __slots__ = ("_asked", "_later", "_now", "_seq", "_writes", "_writes_max", "sure")

    def __init__(self, hard: HardState, writes_max: int) -> None:
        self.sure = hard  # The durable state.
        self._asked = hard  # The durable state once all pending writes complete.
        self._writes_max = writes_max
        self._writes: deque[_Write] = deque()
        self._seq = 0
        self._now: list[Message] = []
        self._later: list[Message] = []

    def send(self, message: Message) -> bool:
        """Queue a message. Return False if it was dropped because too many are waiting."""
        if not self._must_wait(message):
            self._now.append(message)
        elif len(self._later) < WAITING_MAX:
            self._later.append(message)
        else:
            return False
        return True

    def _must_wait(self, message: Message) -> bool:
        if message.type in PROMISES:
            return True
        return message.term > self.sure.term and message.type not in WITHOUT_OUR_TERM

    # --- Output for the driver ----------------------------------------------------------------

    def has_work(self, hard: HardState, log: Log) -> bool:
        """Whether `hand_out` would return anything."""
        return bool(self._now) or (
            self._may_write and (bool(self._later) or self._must_write(hard, log))
        )

    @property
    def _may_write(self) -> bool:
        if len(self._writes) >= self._writes_max:
            return False
        return not any(write.restores for write in self._writes)

    def _must_write(self, hard: HardState, log: Log) -> bool:
        """
        Whether a write is needed. A change of the commit index alone waits for the next write.
        """
        asked = self._asked
        return (
            log.has_unhanded
            or (hard.term, hard.vote) != (asked.term, asked.vote)
            or self._is_new(log)
        )

    def _is_new(self, log: Log) -> bool:
        """Whether a received snapshot has yet to be handed to the driver."""
        return log.restoring is not None and not any(write.restores for write in self._writes)

    def hand_out(self, hard: HardState, log: Log) -> tuple[tuple[Message, ...], Persist | None]:
        """
        Return the messages to send now, and the next write with the messages that wait for it.
        """
        persist = None
        if self._may_write:
            if self._must_write(hard, log):
                persist = self._write(hard, log)
            elif self._writes and self._later:
                # There is nothing new to write, but these messages depend on writes that are still
                # in progress.
                persist = self._persist(None, log, restores=False, must_sync=False)
            else:
                self._now += self._later  # Everything that they depend on is durable.
                self._later.clear()
        now = tuple(self._now)
        self._now.clear()
        return now, persist

    def _write(self, hard: HardState, log: Log) -> Persist:
        changed = hard if hard != self._asked else None
        self._asked = hard
        return self._persist(changed, log, restores=self._is_new(log), must_sync=True)

    def _persist(
        self, hard: HardState | None, log: Log, restores: bool, must_sync: bool
    ) -> Persist:
        entries = log.hand_out() if must_sync else ()
        last = (entries[-1].index, entries[-1].term) if entries else None
        self._seq += 1
        self._writes.append(_Write(self._seq, self._asked, last, restores))
        restoring = log.restoring if restores else None
        persist = Persist(
            seq=self._seq,
            hard=hard,
            entries=entries,
            snapshot=restoring.meta if restoring else None,
            must_sync=must_sync,
            then_send=tuple(self._later),
        )
        self._later.clear()
        return persist

    # --- Truncation and write completion ------------------------------------------------------

    def cut(self, index: int) -> None:
        """
        Record that the log was truncated at `index`.

        A pending write that reaches `index` must no longer advance the stable index, because a
        later write will overwrite its entries, possibly with identical ones.
        """
        for write in self._writes:
            if write.last is not None and write.last[0] >= index:
                write.last = None

    def restart(self) -> None:
        """Record that a snapshot replaced the log, so pending writes no longer count for it."""
        for write in self._writes:
            write.last = None

    def acknowledge(self, seq: int) -> Sure:
        """Record that all writes up to `seq` are durable, and return what they covered."""
        assert seq <= self._seq, "internal error: an unknown Raft write was acknowledged"
        last = None
        restored = False
        while self._writes and self._writes[0].seq <= seq:
            write = self._writes.popleft()
            self.sure = write.hard
            last = write.last or last
            restored = restored or write.restores
        return Sure(last, restored)
