"""
Track this member's pending proposals and linearizable reads.

A proposal succeeds when the entry applied at its index has its term, and has definitely failed when
that entry has another term. Until then its outcome is unknown, and the caller must not be told
anything more definite.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from enum import Enum
from typing import TypeVar

from lb.cluster.state_machine import Applied
from lb.raft.messages import CallOutcome, Entry, Failed, Placed

CTX_BYTES = 8


class End(Enum):
    """The outcome of an attempt that produced no reply."""

    NOT_DONE = "it is certain that nothing was done"
    UNKNOWN = "it may have been done"


Answer = asyncio.Future[Applied | End]
T = TypeVar("T")


def settle(answer: asyncio.Future[T] | None, result: T) -> None:
    """Resolve the future if there is one and it is still pending."""
    if answer is not None and not answer.done():
        answer.set_result(result)


class PendingProposals:
    """The attempts submitted to the consensus core, keyed by request context (`ctx`)."""

    def __init__(self) -> None:
        self._number = 0
        self._unplaced: dict[bytes, Answer] = {}
        # Keyed by log index; each tuple starts with the proposal's term.
        self._placed: dict[int, list[tuple[int, Answer]]] = defaultdict(list)
        self._places: dict[bytes, int] = {}
        self._reads: dict[bytes, asyncio.Future[End | None]] = {}

    def __len__(self) -> int:
        return len(self._unplaced) + len(self._placed) + len(self._reads)

    def new_ctx(self) -> bytes:
        """Return a unique request context."""
        self._number += 1
        return self._number.to_bytes(CTX_BYTES, "big")

    def proposed(self, ctx: bytes) -> Answer:
        """Register a proposal before it is submitted, and return the future for its outcome."""
        answer: Answer = asyncio.get_running_loop().create_future()
        self._unplaced[ctx] = answer
        return answer

    def asked(self, ctx: bytes) -> asyncio.Future[End | None]:
        """Register a read. Its future resolves to None once the read may be served."""
        answer: asyncio.Future[End | None] = asyncio.get_running_loop().create_future()
        self._reads[ctx] = answer
        return answer

    def forget(self, ctx: bytes) -> None:
        """Stop tracking a request whose caller is no longer waiting."""
        self._unplaced.pop(ctx, None)
        self._reads.pop(ctx, None)
        place = self._places.pop(ctx, None)
        if place in self._placed:
            self._placed[place] = [each for each in self._placed[place] if not each[1].done()]
            if not self._placed[place]:
                del self._placed[place]

    def place(self, placed: Placed, applied: int) -> None:
        """
        Record a proposal's index and term, which may arrive after the entry was applied.

        `applied` is the current applied index.
        """
        answer = self._unplaced.pop(placed.ctx, None)
        if answer is None or answer.done():
            return
        if placed.index <= applied:
            # The entry was applied before it was matched to this proposal, so its reply is lost.
            answer.set_result(End.UNKNOWN)
        else:
            self._placed[placed.index].append((placed.term, answer))
            self._places[placed.ctx] = placed.index

    def applied(self, entry: Entry, applied: Applied) -> None:
        """Resolve the proposals that were waiting on this entry's index."""
        for term, answer in self._placed.pop(entry.index, ()):
            settle(answer, applied if term == entry.term else End.NOT_DONE)

    def skipped(self, index: int) -> None:
        """Resolve proposals up to `index` as unknown, because a snapshot replaced their entries."""
        for place in [place for place in self._placed if place <= index]:
            for _, answer in self._placed.pop(place):
                settle(answer, End.UNKNOWN)

    def answer_read(self, ctx: bytes) -> None:
        """Allow a pending read to be served."""
        settle(self._reads.pop(ctx, None), None)

    def fail(self, failed: Failed) -> None:
        """Resolve a request that the core dropped. Proposals that have an index stay pending."""
        end = End.NOT_DONE if failed.outcome is CallOutcome.NOT_DONE else End.UNKNOWN
        settle(self._unplaced.pop(failed.ctx, None), end)
        settle(self._reads.pop(failed.ctx, None), End.NOT_DONE)

    def end(self) -> None:
        """Resolve all pending requests, because the member is stopping."""
        placed = [answer for answers in self._placed.values() for _, answer in answers]
        for answer in (*self._unplaced.values(), *placed):
            settle(answer, End.UNKNOWN)
        for read in self._reads.values():
            settle(read, End.NOT_DONE)
        self._unplaced.clear()
        self._placed.clear()
        self._reads.clear()
