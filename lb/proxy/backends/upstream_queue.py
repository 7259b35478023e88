"""
The queue of requests that wait for one of an upstream's endpoints.

A small pool, such as PHP-FPM's, is easy for one client to saturate. Clients therefore take turns, and the
requests of the client with the most leave room for the others. A client is a `subscriber_network`.
Every `now` argument is monotonic time in seconds.
"""

from __future__ import annotations

from typing import Final

from lb.ipc.shared_counts import SharedCount, SharedCounts
from lb.net.admission import PerNetworkQueue
from lb.proxy.backends.endpoint import QueuedRequest

QUEUE_MAX: Final = 100_000  # hard limit on queued requests, regardless of the config


class UpstreamQueue:
    """One worker's part of an upstream's queue, whose limit applies to all workers together."""

    def __init__(self, upstream: str, counts: SharedCounts) -> None:
        self._upstream = upstream
        self._counts = counts
        self._entries: PerNetworkQueue[QueuedRequest] = PerNetworkQueue()
        # When each waiting client arrived or was last served, in the order of their next turns.
        self._last_turns: dict[str, float] = {}
        self._length = counts.count(f"queue {upstream}")
        # Each worker publishes only its client with the most requests, so clients cannot fill shared memory.
        self._largest_client = ""
        self._largest_count = self._count_of("")
        self._surplus = counts.count(f"surplus {upstream}")  # That client's requests beyond its first.

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, entry: QueuedRequest) -> bool:
        return entry in self._entries.entries_of(entry.client)

    def add(self, entry: QueuedRequest, limit: int, now: float) -> bool:
        """
        Add a request, unless the queue is full for its client. Return whether it was added.

        A client with few requests may exceed `limit`, at most twofold, while another one has many. That
        other client is then refused until the queue is below `limit` again, so nothing has to be evicted.
        """
        length = len(self._entries) + 1
        if not self._length.claim(length, min(limit, QUEUE_MAX)):
            extra = min(self._extra_places(entry.client), limit)
            if extra <= 0 or not self._length.claim(length, min(limit + extra, QUEUE_MAX)):
                return False
        self._entries.add(entry, entry.client)
        self._last_turns.setdefault(entry.client, now)
        self._publish()
        return True

    def remove(self, entry: QueuedRequest) -> None:
        """Remove a request, which must be in the queue."""
        self._entries.remove(entry, entry.client)
        if not self._entries.entries_of(entry.client):
            del self._last_turns[entry.client]
        self._publish()

    def first(self) -> QueuedRequest | None:
        """Return the oldest request of the client whose turn it is, or None if the queue is empty."""
        for client in self._last_turns:
            return next(iter(self._entries.entries_of(client)))
        return None

    def entries(self) -> list[QueuedRequest]:
        """Return all requests, with the clients in the order of their turns."""
        return [entry for client in self._last_turns for entry in self._entries.entries_of(client)]

    def end_turn(self, client: str, now: float) -> None:
        """Move a waiting client behind all others."""
        del self._last_turns[client]
        self._last_turns[client] = now

    def postpone(self, entry: QueuedRequest, now: float) -> None:
        """Move a request behind its client's other requests, and end that client's turn."""
        self._entries.remove(entry, entry.client)
        self._entries.add(entry, entry.client)
        self.end_turn(entry.client, now)

    def waited_s(self, queue_timeout: float, now: float) -> float:
        """
        Return how long the first request has waited for its turn, which decides which worker goes first.

        If only one client waits in all workers, this is the request's age, which keeps its requests in order.
        """
        first = self.first()
        if first is None:
            return 0.0
        if len(self._last_turns) == 1 and self._length.others() == self._largest_count.others():
            return now - first.deadline + queue_timeout
        return now - self._last_turns[first.client]

    def _extra_places(self, client: str) -> int:
        """Return by how much a client may exceed the limit, which is 0 or less if it has many requests."""
        is_largest = client == self._largest_client
        elsewhere = (self._largest_count if is_largest else self._count_of(client)).others()
        own = len(self._entries.entries_of(client)) + elsewhere
        # The surplus may include the client's own requests, which must lower the result all the same.
        return self._surplus.value + self._surplus.others() - 2 * own

    def _publish(self) -> None:
        size = self._entries.largest_network_size
        if size and (client := self._entries.largest_network()) != self._largest_client:
            self._largest_count.set(0)
            self._largest_client, self._largest_count = client, self._count_of(client)
        self._largest_count.set(size)
        self._surplus.set(max(size - 1, 0))
        self._length.set(len(self._entries))

    def _count_of(self, client: str) -> SharedCount:
        return self._counts.count(f"queued by {client} {self._upstream}")
