"""
Orders outgoing messages after the disk writes that they depend on.

Every message goes through `send`. If its type is in `NEEDS_DURABILITY`, or it carries a term that
is not yet durable, it waits for the next write and all earlier ones. The only way to send a message
too early is therefore to omit its type from `NEEDS_DURABILITY`.
"""

from collections import deque
from typing import Final

from lb.raft.log import Log
from lb.raft.messages import HardState, Message, MessageType, PersistRequest
from lb.support.fast_dataclass import dataclass

# The maximum number of messages waiting for the disk. Further messages are dropped, which the
# protocol tolerates like network loss.
WAITING_MAX: Final = 8192

NEEDS_DURABILITY: Final = frozenset(
    {
        MessageType.VOTE,  # RequestVote implies that the candidate has voted for itself.
        MessageType.VOTE_REPLY,
        MessageType.PRE_VOTE_REPLY,
        MessageType.APPEND_REPLY,
    }
)
# These messages carry a future term that no member has entered yet.
FUTURE_TERM_TYPES: Final = frozenset({MessageType.PRE_VOTE})


@dataclass(slots=True)
class _PendingWrite:
    """A `PersistRequest` that the driver has not yet acknowledged."""

    seq: int
    hard: HardState
    last: tuple[int, int] | None  # (index, term) of its last entry; None if absent or truncated
    restores: bool


@dataclass(frozen=True, slots=True)
class NewlyDurableState:
    """What became durable: the last entry's (index, term), and whether a snapshot did."""

    last: tuple[int, int] | None
    restored: bool


class Outbox:
    """The outgoing messages and pending writes of one member."""

    __slots__ = ("_send_after", "_send_now", "_seq", "_submitted", "_writes", "_writes_max", "durable")

    def __init__(self, hard: HardState, writes_max: int) -> None:
        self.durable = hard  # The durable state.
        self._submitted = hard  # The durable state once all pending writes complete.
        self._writes_max = writes_max
        self._writes: deque[_PendingWrite] = deque()
        self._seq = 0
        self._send_now: list[Message] = []
        self._send_after: list[Message] = []

    def send(self, message: Message) -> bool:
        """Queue a message. Return False if it was dropped because too many are waiting."""
        if not self._must_wait(message):
            self._send_now.append(message)
        elif len(self._send_after) < WAITING_MAX:
            self._send_after.append(message)
        else:
            return False
        return True

    def _must_wait(self, message: Message) -> bool:
        if message.type in NEEDS_DURABILITY:
            return True
        return message.term > self.durable.term and message.type not in FUTURE_TERM_TYPES

    # --- Output for the driver ----------------------------------------------------------------

    def has_work(self, hard: HardState, log: Log) -> bool:
        """Whether `take_messages_and_write` would return anything."""
        return bool(self._send_now) or (
            self._can_write and (bool(self._send_after) or self._must_write(hard, log))
        )

    @property
    def _can_write(self) -> bool:
        if len(self._writes) >= self._writes_max:
            return False
        return not any(write.restores for write in self._writes)

    def _must_write(self, hard: HardState, log: Log) -> bool:
        """
        Whether a write is needed. A change of the commit index alone waits for the next write.
        """
        submitted = self._submitted
        return (
            log.has_entries_to_persist
            or (hard.term, hard.vote) != (submitted.term, submitted.vote)
            or self._has_new_snapshot(log)
        )

    def _has_new_snapshot(self, log: Log) -> bool:
        """Whether a received snapshot has yet to be handed to the driver."""
        return log.pending_snapshot is not None and not any(write.restores for write in self._writes)

    def take_messages_and_write(
        self, hard: HardState, log: Log
    ) -> tuple[tuple[Message, ...], PersistRequest | None]:
        """
        Return the messages to send now, and the next write with the messages that wait for it.
        """
        persist = None
        if self._can_write:
            if self._must_write(hard, log):
                persist = self._start_write(hard, log)
            elif self._writes and self._send_after:
                # There is nothing new to write, but these messages depend on writes that are still
                # in progress.
                persist = self._build_persist(None, log, restores=False, must_sync=False)
            else:
                self._send_now += self._send_after  # Everything that they depend on is durable.
                self._send_after.clear()
        send_now = tuple(self._send_now)
        self._send_now.clear()
        return send_now, persist

    def _start_write(self, hard: HardState, log: Log) -> PersistRequest:
        changed = hard if hard != self._submitted else None
        self._submitted = hard
        return self._build_persist(changed, log, restores=self._has_new_snapshot(log), must_sync=True)

    def _build_persist(
        self, hard: HardState | None, log: Log, restores: bool, must_sync: bool
    ) -> PersistRequest:
        entries = log.take_entries_to_persist() if must_sync else ()
        last = (entries[-1].index, entries[-1].term) if entries else None
        self._seq += 1
        self._writes.append(_PendingWrite(self._seq, self._submitted, last, restores))
        restoring = log.pending_snapshot if restores else None
        persist = PersistRequest(
            seq=self._seq,
            hard=hard,
            entries=entries,
            snapshot=restoring.meta if restoring else None,
            must_sync=must_sync,
            send_after=tuple(self._send_after),
        )
        self._send_after.clear()
        return persist

    # --- Truncation and write completion ------------------------------------------------------

    def truncate_from(self, index: int) -> None:
        """
        Record that the log was truncated at `index`.

        A pending write that reaches `index` must no longer advance the stable index, because a
        later write will overwrite its entries, possibly with identical ones.
        """
        for write in self._writes:
            if write.last is not None and write.last[0] >= index:
                write.last = None

    def on_snapshot_restore(self) -> None:
        """Record that a snapshot replaced the log, so pending writes no longer count for it."""
        for write in self._writes:
            write.last = None

    def on_persisted(self, seq: int) -> NewlyDurableState:
        """Record that all writes up to `seq` are durable, and return what they covered."""
        assert seq <= self._seq, "internal error: an unknown Raft write was acknowledged"
        last = None
        restored = False
        while self._writes and self._writes[0].seq <= seq:
            write = self._writes.popleft()
            self.durable = write.hard
            last = write.last or last
            restored = restored or write.restores
        return NewlyDurableState(last, restored)
