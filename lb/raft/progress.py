"""
The leader's replication progress and flow control for one follower.

`match` is the highest index that the follower has acknowledged as durable (matchIndex in the Raft
paper), and `next` is the next index to send (nextIndex). Invariants: match < next, and match never
decreases.
"""

from collections import deque
from collections.abc import Sequence
from typing import Final

import google_crc32c

from lb.raft.messages import Entry, PeerStatus, ProgressState, SnapChunk, Snapshot
from lb.support.fast_dataclass import dataclass

RESENDS_MAX: Final = 5  # Resends of one snapshot chunk before the transfer is abandoned.


class Inflights:
    """The window of unacknowledged AppendEntries, as (last index, bytes), oldest first."""

    __slots__ = ("_bytes", "_bytes_max", "_count_max", "_sent")

    def __init__(self, count_max: int, bytes_max: int) -> None:
        self._count_max = count_max
        self._bytes_max = bytes_max
        self._sent: deque[tuple[int, int]] = deque()
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._sent)

    @property
    def is_full(self) -> bool:
        """Whether the window has reached its message or byte limit."""
        return len(self._sent) >= self._count_max or self._bytes >= self._bytes_max

    def add(self, last: int, size: int) -> None:
        """Record a sent message with its last index and its size in bytes."""
        self._sent.append((last, size))
        self._bytes += size

    def free_up_to(self, match: int) -> None:
        """Release the messages that are acknowledged up to index `match`."""
        while self._sent and self._sent[0][0] <= match:
            self._bytes -= self._sent.popleft()[1]

    def clear(self) -> None:
        """Empty the window."""
        self._sent.clear()
        self._bytes = 0


@dataclass(slots=True)
class SnapshotTransfer:
    """A snapshot transfer to one follower, with one chunk in flight at a time."""

    snapshot: Snapshot
    snapshot_crc: int
    sent_at: int  # the tick at which the current chunk was sent
    offset: int = 0  # byte offset of the current chunk; all earlier bytes have arrived
    resends: int = 0

    def current_chunk(self, size: int) -> SnapChunk:
        """Return the chunk at the current offset, of at most `size` bytes."""
        return make_snapshot_chunk(self.snapshot, self.offset, size, self.snapshot_crc)


def make_snapshot_chunk(
    snapshot: Snapshot, offset: int, size: int, snapshot_crc: int | None = None
) -> SnapChunk:
    """Return up to `size` bytes of a snapshot as a chunk. `snapshot_crc` is computed if omitted."""
    data = snapshot.data[offset : offset + size]
    crc = google_crc32c.value(snapshot.data) if snapshot_crc is None else snapshot_crc
    total = len(snapshot.data)
    return SnapChunk(snapshot.meta, offset, total, data, google_crc32c.value(data), crc)


class Progress:
    """The leader's view of one follower. Only the `become_...` methods change `state`."""

    __slots__ = (
        "commit_sent",
        "force_send",
        "inflights",
        "last_contact",
        "match",
        "needs_flush",
        "next",
        "paused",
        "round_end",
        "round_started_at",
        "round_ticks",
        "state",
        "transfer",
    )

    def __init__(self, last: int, inflights: Inflights, now: int) -> None:
        self.state = ProgressState.PROBE
        self.match = 0
        self.next = last + 1
        self.inflights = inflights
        self.paused = False  # Sending is paused until an AppendEntries or heartbeat response.
        self.needs_flush = True  # There may be something to send; see `Leader.flush`.
        self.force_send = True  # Send an AppendEntries even if it has no entries.
        self.commit_sent = 0
        self.last_contact = now
        self.transfer: SnapshotTransfer | None = None
        self.round_started_at = now
        self.round_end = last
        self.round_ticks: int | None = None  # Duration of the last completed catch-up round.

    # --- States -------------------------------------------------------------------------------

    def become_probe(self) -> None:
        """Search for the point where the logs match, one AppendEntries at a time."""
        if self.state is not ProgressState.PROBE:  # In-flight messages may have been lost.
            self.next = self.match + 1
        self._reset_state(ProgressState.PROBE)

    def become_replicate(self) -> None:
        """Start pipelining entries, now that the logs are known to match up to `match`."""
        self.next = self.match + 1
        self._reset_state(ProgressState.REPLICATE)

    def become_snapshot(self, snapshot: Snapshot, now: int) -> None:
        """Start a snapshot transfer at tick `now`. No AppendEntries are sent in this state."""
        self._reset_state(ProgressState.SNAPSHOT)
        self.transfer = SnapshotTransfer(snapshot, google_crc32c.value(snapshot.data), now)

    def _reset_state(self, state: ProgressState) -> None:
        self.state = state
        self.paused = False
        self.inflights.clear()
        self.transfer = None
        self.needs_flush = True

    # --- Requests and responses ---------------------------------------------------------------

    def on_entries_sent(self, entries: Sequence[Entry]) -> None:
        """Record that an AppendEntries was sent."""
        self.force_send = False
        if self.state is ProgressState.PROBE:
            self.paused = True  # Wait to learn whether the logs match here.
        elif entries:
            self.next = entries[-1].index + 1
            self.inflights.add(entries[-1].index, sum(entry.size for entry in entries))
        if self.inflights.is_full:
            self.paused = True

    def on_append_accepted(self, index: int) -> bool:
        """Record that the follower's log matches up to `index`. Return False if this is stale."""
        if index < self.match or (index == self.match and self.state is not ProgressState.PROBE):
            return False
        self.match = index
        self.next = max(self.next, index + 1)
        self.inflights.free_up_to(index)
        self.paused = False
        return True

    def on_append_rejected(self, rejected: int, hint: int) -> bool:
        """
        Handle a rejected AppendEntries by moving `next` back.

        Args:
            rejected: The prevLogIndex of the rejected request.
            hint: The last index at which the logs may match.

        Returns:
            False if the rejection is stale. An acknowledged index cannot mismatch, and only one
                request is outstanding while probing.
        """
        if self.state is ProgressState.SNAPSHOT or rejected <= self.match:
            return False
        if self.state is ProgressState.REPLICATE:
            self.become_probe()
            return True
        if rejected != self.next - 1:
            return False
        self.next = max(min(rejected, hint + 1), self.match + 1)
        self.paused = False
        return True

    def update_catch_up_round(self, last: int, now: int) -> None:
        """End the catch-up round if the follower has all entries that existed when it started."""
        if self.match >= self.round_end:
            self.round_ticks = now - self.round_started_at
            self.round_started_at, self.round_end = now, last

    def is_caught_up(self, now: int, timeout_ticks: int) -> bool:
        """
        Whether entries are streaming, and neither the last nor the current round took `timeout_ticks`.

        If so, promoting this member to voter will not stall commits. Only a response ends a round, so
        a member that has stopped responding, or stopped storing entries, does not stay caught up.
        """
        if self.state is not ProgressState.REPLICATE or self.round_ticks is None:
            return False
        return max(self.round_ticks, now - self.round_started_at) < timeout_ticks

    def status(self, now: int, timeout_ticks: int) -> PeerStatus:
        return PeerStatus(
            state=self.state,
            match=self.match,
            next=self.next,
            inflight=len(self.inflights),
            recent_active=now - self.last_contact < timeout_ticks,
            caught_up=self.is_caught_up(now, timeout_ticks),
            silent_ticks=now - self.last_contact,
        )

    def check_invariants(self, last: int) -> None:
        """Assert the invariants. `last` is the leader's last log index."""
        assert self.match < self.next <= last + 1
        assert (self.transfer is not None) is (self.state is ProgressState.SNAPSHOT)
