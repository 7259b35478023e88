"""
Fair admission control for limited resources, such as connection slots and queues.

A client that floods, guesses passwords or stays idle should delay only itself. So at capacity, an
entry ("guest") is evicted, and it need not be the newest. Unknown clients are evicted before known
ones, and among those the network with the most entries loses its oldest. A network stands for one
client: an IPv4 address or an IPv6 /64.

This module does no I/O and reads no clock. Every operation takes constant time.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final, Generic, TypeVar

Guest = TypeVar("Guest", bound=Hashable)


class Crowd(Generic[Guest]):
    """Entries grouped by network, in arrival order within each network."""

    def __init__(self) -> None:
        self._guests: dict[str, dict[Guest, None]] = {}
        # Networks by entry count. The maximum changes by at most one per operation.
        self._by_count: dict[int, dict[str, None]] = {}
        self._most = 0

    def __bool__(self) -> bool:
        return bool(self._guests)

    @property
    def most(self) -> int:
        """The largest number of entries that any network has, or 0 if there are none."""
        return self._most

    def add(self, guest: Guest, network: str) -> None:
        guests = self._guests.setdefault(network, {})
        guests[guest] = None
        self._recount(network, len(guests) - 1, len(guests))

    def remove(self, guest: Guest, network: str) -> None:
        guests = self._guests[network]
        del guests[guest]
        self._recount(network, len(guests) + 1, len(guests))
        if not guests:
            del self._guests[network]

    def first_to_go(self) -> Guest:
        """Return the next entry to evict: the oldest one of the network with the most entries."""
        network = next(iter(self._by_count[self._most]))
        return next(iter(self._guests[network]))

    def pop(self) -> Guest:
        """Remove and return the next entry to evict."""
        guest = self.first_to_go()
        self.remove(guest, next(iter(self._by_count[self._most])))
        return guest

    def next_in_turn(self) -> Guest:
        """
        Return the oldest entry of the next network in round-robin order, and advance the turn.
        """
        network, guests = next(iter(self._guests.items()))
        self._guests[network] = self._guests.pop(network)
        return next(iter(guests))

    def _recount(self, network: str, before: int, after: int) -> None:
        if before:
            del self._by_count[before][network]
            if not self._by_count[before]:
                del self._by_count[before]
        if after:
            self._by_count.setdefault(after, {})[network] = None
        if after > self._most or self._most not in self._by_count:
            self._most = after


class Admission(Generic[Guest]):
    """Admits up to `most` entries. A `known` entry is from a client that has authenticated."""

    def __init__(self, most: int) -> None:
        self.most: Final = most
        self._crowds: tuple[Crowd[Guest], Crowd[Guest]] = Crowd(), Crowd()  # Unknown, then known.
        self._places: dict[Guest, tuple[str, bool]] = {}
        self._busy: set[Guest] = set()

    def __len__(self) -> int:
        return len(self._places)

    def enter(self, guest: Guest, network: str, *, known: bool = False) -> Guest | None:
        """Admit an entry. Return the entry that was evicted for it (possibly itself), or None."""
        self._places[guest] = network, known
        self._crowds[known].add(guest, network)
        if len(self._places) <= self.most:
            return None
        strangers, others = self._crowds  # Not both empty: one holds the new entry.
        gone = (strangers or others).first_to_go()
        self.leave(gone)
        return gone

    def leave(self, guest: Guest) -> None:
        """Remove an entry. This does nothing if it is absent."""
        if guest not in self._places:
            return
        network, known = self._places.pop(guest)
        if guest in self._busy:
            self._busy.remove(guest)
        else:
            self._crowds[known].remove(guest, network)

    def work(self, guest: Guest) -> None:
        """Mark an entry as authenticated and busy, which protects it from eviction."""
        if guest in self._places and guest not in self._busy:
            network, known = self._places[guest]
            self._crowds[known].remove(guest, network)
            self._places[guest] = network, True
            self._busy.add(guest)

    def rest(self, guest: Guest) -> None:
        """Mark a busy entry as idle. It becomes evictable again, as the newest known entry."""
        if guest in self._busy:
            self._busy.remove(guest)
            self._crowds[True].add(guest, self._places[guest][0])

    def call(self) -> Guest | None:
        """Dequeue the next entry, or None: known entries first, and round-robin across networks."""
        strangers, others = self._crowds
        if not (others or strangers):
            return None
        guest = (others or strangers).next_in_turn()
        self.leave(guest)
        return guest


class Acquaintances(Generic[Guest]):
    """Remembers up to `most` clients that have authenticated within the last `seconds`."""

    def __init__(self, most: int, seconds: float) -> None:
        self._most = most
        self._seconds = seconds
        self._seen: dict[Guest, float] = {}  # Ordered from oldest to newest.

    def greet(self, guest: Guest, now: float) -> None:
        """Record a successful authentication at `now`, in seconds on the same clock as `knows`."""
        self._seen.pop(guest, None)
        self._seen[guest] = now
        if len(self._seen) > self._most:
            del self._seen[next(iter(self._seen))]

    def knows(self, guest: Guest, now: float) -> bool:
        return now - self._seen.get(guest, float("-inf")) < self._seconds
