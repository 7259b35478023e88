"""
The policy that selects which connection a full listener closes for a new client.

The policy is the same for every protocol, and covers every state of a connection:

1. While clients wait in the backlog, connections that serve no purpose are evicted. Idle keep-alive
   connections follow, if their network holds many of them.
2. A client that would still be refused takes a slot from the network that holds the most, if its own
   network holds far fewer. Only this step can end a request, or a relayed connection that is in use.

A fixed quota per address would be too small for the users behind a NAT. A minimum transfer rate would not
tell an attacker from a long poll or an idle database session.

This module does no I/O and reads no clock. Times are monotonic, in seconds.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable
from enum import Enum
from typing import Final, Generic, TypeVar

from lb.net.admission import PerNetworkQueue
from lb.support.fast_dataclass import dataclass

ConnectionT = TypeVar("ConnectionT", bound=Hashable)

NETWORK_CONNECTIONS_MIN: Final = 16  # A network with fewer connections loses only unused ones.
IDLE_DIVISOR: Final = 4  # In step 1, it must also hold 1/IDLE_DIVISOR of the connections that are not busy.
FAIRNESS_FACTOR: Final = 2  # In step 2, it must hold more than this many times as many as the new client's.
UNUSED_GRACE_S: Final = 0.5  # The time that a new connection gets for its handshake and first request.


class Activity(Enum):
    """What a connection is doing, in ascending order of the harm that closing it causes."""

    UNUSED = 1  # It has not sent a request or any data to relay, or it has stalled or is about to be closed.
    IDLE = 2  # It is between two requests.
    BUSY = 3  # It has a request, a tunnel or relayed data in progress, or a response that is not yet sent.


@dataclass(frozen=True, slots=True)
class Occupant(Generic[ConnectionT]):
    """A connection that holds a slot. Among equals, the one with the earliest `active_at` is evicted."""

    connection: ConnectionT
    network: str
    activity: Activity
    active_at: float


class Occupancy(Generic[ConnectionT]):
    """The connections of one listener at the time `now`, from which victims are removed."""

    def __init__(self, occupants: Iterable[Occupant[ConnectionT]], now: float) -> None:
        self._occupants: dict[ConnectionT, Occupant[ConnectionT]] = {}
        self._counts: Counter[str] = Counter()  # This includes the clients that have taken a slot.
        self._all: PerNetworkQueue[ConnectionT] = PerNetworkQueue()
        self._unused: PerNetworkQueue[ConnectionT] = PerNetworkQueue()
        self._idle: PerNetworkQueue[ConnectionT] = PerNetworkQueue()
        self._unused_before = now - UNUSED_GRACE_S
        not_busy = 0
        for each in sorted(occupants, key=lambda each: (each.activity.value, each.active_at)):
            self._occupants[each.connection] = each
            self._counts[each.network] += 1
            not_busy += each.activity is not Activity.BUSY
            for queue in self._queues_of(each):
                queue.add(each.connection, each.network)
        self._idle_min = max(NETWORK_CONNECTIONS_MIN, not_busy // IDLE_DIVISOR)

    def pop_for_backlog(self) -> ConnectionT | None:
        """Remove and return the connection to close for a client whose address is not yet known."""
        if self._unused:
            return self._remove(self._unused.eviction_candidate())
        if self._idle.largest_network_size >= self._idle_min:
            return self._remove(self._idle.eviction_candidate())
        return None

    def pop_for_network(self, network: str) -> ConnectionT | None:
        """Remove and return the connection to close for a client from `network`."""
        largest = self._all.largest_network_size
        if largest < NETWORK_CONNECTIONS_MIN or largest <= FAIRNESS_FACTOR * self._counts[network]:
            return None
        self._counts[network] += 1
        return self._remove(self._all.eviction_candidate())

    def _queues_of(self, occupant: Occupant[ConnectionT]) -> tuple[PerNetworkQueue[ConnectionT], ...]:
        if occupant.activity is Activity.IDLE:
            return self._all, self._idle
        if occupant.activity is Activity.UNUSED and occupant.active_at <= self._unused_before:
            return self._all, self._unused
        return (self._all,)

    def _remove(self, connection: ConnectionT) -> ConnectionT:
        occupant = self._occupants.pop(connection)
        self._counts[occupant.network] -= 1
        for queue in self._queues_of(occupant):
            queue.remove(connection, occupant.network)
        return connection
