"""The order of the queued requests that wait for the same endpoints. Times are monotonic, in seconds."""

from heapq import heapify_max, heappop_max, heappush_max
from math import inf

from lb.balance.queue_order import newness
from lb.proxy.backends.endpoint import QueuedRequest


class _WaitingClient:
    """
    A client's requests, in the order of their arrival.

    Attributes:
        arrived_at: When the client began to wait.
        last_turn_at: When one of its requests last got a place, if any has since then.
    """

    __slots__ = ("arrived_at", "entries", "last_turn_at")

    def __init__(self, arrived_at: float) -> None:
        self.entries: dict[QueuedRequest, None] = {}
        self.arrived_at = arrived_at
        self.last_turn_at = -inf

    def newest(self) -> QueuedRequest:
        return next(reversed(self.entries))

    def newness(self, workers: int) -> float:
        return newness(self.newest().queued_at, self.last_turn_at, workers)


class Subqueue:
    """Requests of one importance that wait for the same endpoints. Their clients take turns."""

    def __init__(self, workers: int) -> None:
        self._workers = workers
        self._entries: dict[QueuedRequest, None] = {}  # In the order of their arrival.
        self._clients: dict[str, _WaitingClient] = {}  # In the order of their next turns.
        # A heap of the clients by their newness, which also has outdated items. It is built on demand.
        self._by_newness: list[tuple[float, str]] = []

    def __bool__(self) -> bool:
        return bool(self._clients)

    def add(self, entry: QueuedRequest) -> None:
        """Add a request behind its client's other requests."""
        client = self._clients.get(entry.client)
        if client is None:
            client = self._clients[entry.client] = _WaitingClient(entry.queued_at)
        client.entries[entry] = self._entries[entry] = None
        self._rank_again(entry.client)

    def remove(self, entry: QueuedRequest) -> None:
        """Remove a request, which must be in the subqueue."""
        entries = self._clients[entry.client].entries
        del entries[entry], self._entries[entry]
        if entries:
            self._rank_again(entry.client)
        else:
            del self._clients[entry.client]

    def first(self, *, is_newest_first: bool, patient_before: float = -inf) -> QueuedRequest | None:
        """Return the request whose turn it is, or None if there is none. See `UpstreamQueue` for the rest."""
        if not self._clients:
            return None
        if is_newest_first:
            oldest = next(iter(self._entries))
            return oldest if oldest.queued_at < patient_before else self._newest_client().newest()
        return next(iter(next(iter(self._clients.values())).entries))

    def end_turn(self, name: str, now: float) -> None:
        """Move a waiting client behind all others."""
        client = self._clients[name] = self._clients.pop(name)
        client.last_turn_at = now
        self._rank_again(name)

    def waiting_since(self, name: str) -> float:
        """Return when a waiting client arrived or was last served."""
        client = self._clients[name]
        return max(client.arrived_at, client.last_turn_at)

    def newness_of(self, name: str) -> float:
        """Return the `queue_order.newness` of a waiting client."""
        return self._clients[name].newness(self._workers)

    def _newest_client(self) -> _WaitingClient:
        if not self._by_newness:
            self._by_newness = [(self.newness_of(name), name) for name in self._clients]
            heapify_max(self._by_newness)
        while True:
            ranked_as, name = self._by_newness[0]
            client = self._clients.get(name)
            if client is not None and client.newness(self._workers) == ranked_as:
                return client
            heappop_max(self._by_newness)

    def _rank_again(self, name: str) -> None:
        if len(self._by_newness) > 4 * len(self._clients):  # Outdated items collect at the bottom.
            self._by_newness = []
        elif self._by_newness:
            heappush_max(self._by_newness, (self.newness_of(name), name))
