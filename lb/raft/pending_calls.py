"""
Tracks pending proposals and reads ("calls") on the member that received them.

Every call ends with a log position, a confirmed read index, or a `FailedCall` if this member can no
longer track it. No call is lost when the leader or term changes.
"""

from collections import deque
from typing import TYPE_CHECKING, Final

from lb.raft.messages import FailedCall, FailedCallOutcome, ProposalDropped, ProposalPosition, ReadState
from lb.support.fast_dataclass import dataclass

if TYPE_CHECKING:
    import random

ID_BYTES: Final = 8
FIRST_ID_MAX: Final = 1 << 62


def encode_ctx_id(call_id: int) -> bytes:
    """Encode the ID of a forwarded call or of a read round as a message `ctx`."""
    return call_id.to_bytes(ID_BYTES, "big")


def decode_ctx_id(ctx: bytes) -> int:
    """Decode the result of `encode_ctx_id`. Return 0 if `ctx` has the wrong length."""
    return int.from_bytes(ctx, "big") if len(ctx) == ID_BYTES else 0


@dataclass(frozen=True, slots=True)
class _ForwardedCall:
    ctx: bytes
    is_read: bool
    deadline: int  # deadline, in ticks

    def to_failure(self, reason: str) -> FailedCall:
        """Build the failure. A read has no effect, but a proposal may be in the leader's log."""
        return FailedCall(
            self.ctx, FailedCallOutcome.NOT_APPLIED if self.is_read else FailedCallOutcome.UNKNOWN, reason
        )


class PendingCalls:
    """The pending calls of one member. `take_results` returns their results."""

    __slots__ = ("_calls_max", "_failed", "_forwarded", "_last_id", "_pending", "_positions", "_reads")

    def __init__(self, calls_max: int, rng: random.Random) -> None:
        self._calls_max = calls_max
        # Start at a random ID so that a late response to a call from before a restart is not
        # mistaken for the response to a new call.
        self._last_id = rng.randrange(1, FIRST_ID_MAX)
        self._forwarded: dict[int, _ForwardedCall] = {}
        self._pending: deque[ProposalPosition] = deque()  # In the log, but not known to be committed.
        self._reads: deque[ReadState] = deque()  # Confirmed, waiting for their index to be applied.
        self._positions: list[ProposalPosition] = []
        self._failed: list[FailedCall] = []

    # --- Forwarded calls ----------------------------------------------------------------------

    def track_forwarded(self, ctx: bytes, is_read: bool, deadline: int) -> bytes:
        """
        Record a call that is forwarded to the leader, and return the ID to send with it.

        Args:
            ctx: The caller's identifier for the call.
            is_read: True for a read, False for a proposal.
            deadline: The tick at which the call times out.

        Raises:
            ProposalDropped: Too many calls are pending.
        """
        self.check_capacity()
        self._last_id += 1
        self._forwarded[self._last_id] = _ForwardedCall(ctx, is_read, deadline)
        return encode_ctx_id(self._last_id)

    def check_capacity(self) -> None:
        """Raise `ProposalDropped` if the limit on pending calls has been reached."""
        if len(self._forwarded) + len(self._pending) + len(self._reads) >= self._calls_max:
            raise ProposalDropped(
                "too many calls are waiting for a response from the Raft leader", "try again in a moment"
            )

    def pop_forwarded(self, encoded_id: bytes, is_read: bool) -> bytes | None:
        """
        Remove the forwarded call with ID `encoded_id` and return its ctx, or None if it is unknown.
        """
        call_id = decode_ctx_id(encoded_id)
        call = self._forwarded.get(call_id)
        if call is None or call.is_read is not is_read:
            return None
        del self._forwarded[call_id]
        return call.ctx

    def fail_expired(self, now: int) -> None:
        """Fail forwarded calls that have timed out by tick `now`. Calls are in deadline order."""
        while self._forwarded:
            call_id, call = next(iter(self._forwarded.items()))
            if call.deadline > now:
                return
            del self._forwarded[call_id]
            self._failed.append(call.to_failure("the leader did not respond"))

    # --- Call outcomes ------------------------------------------------------------------------

    def record_position(self, ctx: bytes, index: int, term: int) -> None:
        """Record the log position that a proposal was assigned."""
        position = ProposalPosition(ctx, index, term)
        self._positions.append(position)
        self._pending.append(position)

    def untrack_committed(self, commit: int) -> None:
        """Stop tracking proposals up to `commit`. Applying the entries reveals their outcome."""
        while self._pending and self._pending[0].index <= commit:
            self._pending.popleft()

    def confirm_read(self, ctx: bytes, index: int) -> None:
        """Record that a read may be served once `index` has been applied."""
        self._reads.append(ReadState(ctx, index))

    def fail(self, ctx: bytes, outcome: FailedCallOutcome, reason: str) -> None:
        """Record that a call has failed."""
        self._failed.append(FailedCall(ctx, outcome, reason))

    def fail_all(self, commit: int, reason: str) -> None:
        """
        Fail all calls that depended on the previous leader or term.

        A proposal whose index is above `commit` may still be committed later, so its outcome is
        UNKNOWN.
        """
        self._failed += [call.to_failure(reason) for call in self._forwarded.values()]
        self._forwarded.clear()
        for position in self._pending:
            if position.index > commit:
                self.fail(position.ctx, FailedCallOutcome.UNKNOWN, reason)
        self._pending.clear()

    # --- Output for the driver ----------------------------------------------------------------

    def has_results(self, applied: int) -> bool:
        """Whether `take_results` would return anything."""
        return bool(self._positions or self._failed) or (
            bool(self._reads) and self._reads[0].index <= applied
        )

    def take_results(
        self, applied: int
    ) -> tuple[tuple[ProposalPosition, ...], tuple[ReadState, ...], tuple[FailedCall, ...]]:
        """Return the placed proposals, servable reads and failures since the previous call."""
        reads = []
        while self._reads and self._reads[0].index <= applied:
            reads.append(self._reads.popleft())
        position, failed = tuple(self._positions), tuple(self._failed)
        self._positions.clear()
        self._failed.clear()
        return position, tuple(reads), failed
