"""
Tracks pending proposals and reads ("calls") on the member that received them.

Every call ends with a log position, a confirmed read index, or a `Failed` if this member can no
longer track it. No call is lost when the leader or term changes.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

from lb.raft.messages import CallOutcome, Dropped, Failed, Placed, ReadState
from lb.support.fast_dataclass import dataclass

if TYPE_CHECKING:
    import random

NUMBER_BYTES: Final = 8
FIRST_NUMBER_MAX: Final = 1 << 62


def encode_number(number: int) -> bytes:
    """Encode the ID of a forwarded call or of a read round as a message `ctx`."""
    return number.to_bytes(NUMBER_BYTES, "big")


def decode_number(ctx: bytes) -> int:
    """Decode the result of `encode_number`. Return 0 if `ctx` has the wrong length."""
    return int.from_bytes(ctx, "big") if len(ctx) == NUMBER_BYTES else 0


@dataclass(frozen=True, slots=True)
class _Forwarded:
    ctx: bytes
    is_read: bool
    until: int  # deadline, in ticks

    def failed(self, why: str) -> Failed:
        """Build the failure. A read has no effect, but a proposal may be in the leader's log."""
        return Failed(self.ctx, CallOutcome.NOT_DONE if self.is_read else CallOutcome.UNKNOWN, why)


class Calls:
    """The pending calls of one member. `take` returns their results."""

    __slots__ = (
        "_calls_max",
        "_failed",
        "_forwarded",
        "_number",
        "_pending",
        "_placed",
        "_reads",
    )

    def __init__(self, calls_max: int, rng: random.Random) -> None:
        self._calls_max = calls_max
        # Start at a random ID so that a late response to a call from before a restart is not
        # mistaken for the response to a new call.
        self._number = rng.randrange(1, FIRST_NUMBER_MAX)
        self._forwarded: dict[int, _Forwarded] = {}
        self._pending: deque[Placed] = deque()  # In the log, but not known to be committed.
        self._reads: deque[ReadState] = deque()  # Confirmed, waiting for their index to be applied.
        self._placed: list[Placed] = []
        self._failed: list[Failed] = []

    # --- Forwarded calls ----------------------------------------------------------------------

    def forward(self, ctx: bytes, is_read: bool, until: int) -> bytes:
        """
        Record a call that is forwarded to the leader, and return the ID to send with it.

        Args:
            ctx: The caller's identifier for the call.
            is_read: True for a read, False for a proposal.
            until: The tick at which the call times out.

        Raises:
            Dropped: Too many calls are pending.
        """
        self.check_room()
        self._number += 1
        self._forwarded[self._number] = _Forwarded(ctx, is_read, until)
        return encode_number(self._number)

    def check_room(self) -> None:
        """Raise `Dropped` if the limit on pending calls has been reached."""
        if len(self._forwarded) + len(self._pending) + len(self._reads) >= self._calls_max:
            raise Dropped(
                "too many calls are waiting for a response from the Raft leader",
                "try again in a moment",
            )

    def answered(self, name: bytes, is_read: bool) -> bytes | None:
        """Remove the forwarded call with ID `name` and return its ctx, or None if it is unknown."""
        number = decode_number(name)
        call = self._forwarded.get(number)
        if call is None or call.is_read is not is_read:
            return None
        del self._forwarded[number]
        return call.ctx

    def expire(self, now: int) -> None:
        """Fail forwarded calls that have timed out by tick `now`. Calls are in deadline order."""
        while self._forwarded:
            number, call = next(iter(self._forwarded.items()))
            if call.until > now:
                return
            del self._forwarded[number]
            self._failed.append(call.failed("the leader did not respond"))

    # --- Call outcomes ------------------------------------------------------------------------

    def place(self, ctx: bytes, index: int, term: int) -> None:
        """Record the log position that a proposal was assigned."""
        placed = Placed(ctx, index, term)
        self._placed.append(placed)
        self._pending.append(placed)

    def committed(self, commit: int) -> None:
        """Stop tracking proposals up to `commit`. Applying the entries reveals their outcome."""
        while self._pending and self._pending[0].index <= commit:
            self._pending.popleft()

    def confirm(self, ctx: bytes, index: int) -> None:
        """Record that a read may be served once `index` has been applied."""
        self._reads.append(ReadState(ctx, index))

    def fail(self, ctx: bytes, outcome: CallOutcome, why: str) -> None:
        """Record that a call has failed."""
        self._failed.append(Failed(ctx, outcome, why))

    def fail_all(self, commit: int, why: str) -> None:
        """
        Fail all calls that depended on the previous leader or term.

        A proposal whose index is above `commit` may still be committed later, so its outcome is
        UNKNOWN.
        """
        self._failed += [call.failed(why) for call in self._forwarded.values()]
        self._forwarded.clear()
        for placed in self._pending:
            if placed.index > commit:
                self.fail(placed.ctx, CallOutcome.UNKNOWN, why)
        self._pending.clear()

    # --- Output for the driver ----------------------------------------------------------------

    def has_news(self, applied: int) -> bool:
        """Whether `take` would return anything."""
        return bool(self._placed or self._failed) or (
            bool(self._reads) and self._reads[0].index <= applied
        )

    def take(
        self, applied: int
    ) -> tuple[tuple[Placed, ...], tuple[ReadState, ...], tuple[Failed, ...]]:
        """Return the placed proposals, servable reads and failures since the previous call."""
        reads = []
        while self._reads and self._reads[0].index <= applied:
            reads.append(self._reads.popleft())
        placed, failed = tuple(self._placed), tuple(self._failed)
        self._placed.clear()
        self._failed.clear()
        return placed, tuple(reads), failed
