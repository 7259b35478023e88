"""
Track this member's pending proposals and linearizable reads.

A proposal succeeds when the entry applied at its index has its term, and has definitely failed when
that entry has another term. Until then its outcome is unknown, and the caller must not be told
anything more definite.
"""

# Compiled with Raft: every member runs it for each write.

import asyncio
from collections import defaultdict
from enum import Enum

from lb.cluster.log.state_machine import AppliedEntry
from lb.raft.messages import Entry, FailedCall, FailedCallOutcome, ProposalPosition

CTX_BYTES = 8


class AttemptOutcome(Enum):
    """The outcome of an attempt that produced no reply."""

    NOT_APPLIED = "it is certain that nothing was done"
    UNKNOWN = "it may have been done"


ProposalFuture = asyncio.Future[AppliedEntry | AttemptOutcome]


def resolve_if_pending[T](future: asyncio.Future[T] | None, result: T) -> None:
    """Resolve the future if there is one and it is still pending."""
    if future is not None and not future.done():
        future.set_result(result)


class PendingProposals:
    """The attempts submitted to the consensus core, keyed by request context (`ctx`)."""

    def __init__(self) -> None:
        self._last_ctx = 0
        self._unassigned: dict[bytes, ProposalFuture] = {}
        # Keyed by log index; each tuple starts with the proposal's term.
        self._by_index: dict[int, list[tuple[int, ProposalFuture]]] = defaultdict(list)
        self._index_by_ctx: dict[bytes, int] = {}
        self._reads: dict[bytes, asyncio.Future[AttemptOutcome | None]] = {}

    def __len__(self) -> int:
        return len(self._unassigned) + len(self._by_index) + len(self._reads)

    def new_request_id(self) -> bytes:
        """Return a unique request context."""
        self._last_ctx += 1
        return self._last_ctx.to_bytes(CTX_BYTES, "big")

    def add_proposal(self, ctx: bytes) -> ProposalFuture:
        """Register a proposal before it is submitted, and return the future for its outcome."""
        future: ProposalFuture = asyncio.get_running_loop().create_future()
        self._unassigned[ctx] = future
        return future

    def add_read(self, ctx: bytes) -> asyncio.Future[AttemptOutcome | None]:
        """Register a read. Its future resolves to None once the read may be served."""
        future: asyncio.Future[AttemptOutcome | None] = asyncio.get_running_loop().create_future()
        self._reads[ctx] = future
        return future

    def discard(self, ctx: bytes) -> None:
        """Stop tracking a request whose caller is no longer waiting."""
        self._unassigned.pop(ctx, None)
        self._reads.pop(ctx, None)
        log_index = self._index_by_ctx.pop(ctx, None)
        if log_index in self._by_index:
            self._by_index[log_index] = [each for each in self._by_index[log_index] if not each[1].done()]
            if not self._by_index[log_index]:
                del self._by_index[log_index]

    def record_position(self, placed: ProposalPosition, applied: int) -> None:
        """
        Record a proposal's index and term, which may arrive after the entry was applied.

        `applied` is the current applied index.
        """
        future = self._unassigned.pop(placed.ctx, None)
        if future is None or future.done():
            return
        if placed.index <= applied:
            # The entry was applied before it was matched to this proposal, so its reply is lost.
            future.set_result(AttemptOutcome.UNKNOWN)
        else:
            self._by_index[placed.index].append((placed.term, future))
            self._index_by_ctx[placed.ctx] = placed.index

    def on_applied(self, entry: Entry, applied: AppliedEntry) -> None:
        """Resolve the proposals that were waiting on this entry's index."""
        for term, future in self._by_index.pop(entry.index, ()):
            resolve_if_pending(future, applied if term == entry.term else AttemptOutcome.NOT_APPLIED)

    def on_snapshot_installed(self, index: int) -> None:
        """Resolve proposals up to `index` as unknown, because a snapshot replaced their entries."""
        for log_index in [log_index for log_index in self._by_index if log_index <= index]:
            for _, future in self._by_index.pop(log_index):
                resolve_if_pending(future, AttemptOutcome.UNKNOWN)

    def complete_read(self, ctx: bytes) -> None:
        """Allow a pending read to be served."""
        resolve_if_pending(self._reads.pop(ctx, None), None)

    def fail_call(self, failed: FailedCall) -> None:
        """Resolve a request that the core dropped. Proposals that have an index stay pending."""
        outcome = (
            AttemptOutcome.NOT_APPLIED
            if failed.outcome is FailedCallOutcome.NOT_APPLIED
            else AttemptOutcome.UNKNOWN
        )
        resolve_if_pending(self._unassigned.pop(failed.ctx, None), outcome)
        resolve_if_pending(self._reads.pop(failed.ctx, None), AttemptOutcome.NOT_APPLIED)

    def fail_all(self) -> None:
        """Resolve all pending requests, because the member is stopping."""
        placed = [future for futures in self._by_index.values() for _, future in futures]
        for future in (*self._unassigned.values(), *placed):
            resolve_if_pending(future, AttemptOutcome.UNKNOWN)
        for read in self._reads.values():
            resolve_if_pending(read, AttemptOutcome.NOT_APPLIED)
        self._unassigned.clear()
        self._by_index.clear()
        self._reads.clear()
