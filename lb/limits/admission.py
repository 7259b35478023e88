"""
Fair admission control for limited resources, such as connection slots and queues.

A client that floods, guesses passwords or stays idle should delay only itself. So at capacity, an
entry ("guest") is evicted, and it need not be the newest. Unknown clients are evicted before known
ones, and among those the network with the most entries loses its oldest. A network stands for one
client: an IPv4 address or an IPv6 /64.

This module does no I/O and reads no clock. Every operation takes constant time.
"""

# Not compiled: it runs at most once for each connection.

from collections.abc import Collection, Hashable
from typing import Final


class PerNetworkQueue[EntryT: Hashable]:
    """Entries grouped by network, in arrival order within each network."""

    def __init__(self) -> None:
        self._entries: dict[str, dict[EntryT, None]] = {}
        # Networks by entry count. The maximum changes by at most one per operation.
        self._by_count: dict[int, dict[str, None]] = {}
        self._max_count = 0
        self._size = 0

    def __len__(self) -> int:
        return self._size

    @property
    def largest_network_size(self) -> int:
        """The largest number of entries that any network has, or 0 if there are none."""
        return self._max_count

    def largest_network(self) -> str:
        """Return the network with the most entries. The queue must not be empty."""
        return next(iter(self._by_count[self._max_count]))

    def entries_of(self, network: str) -> Collection[EntryT]:
        """Return a network's entries, with the oldest one first."""
        return self._entries.get(network, ())

    def add(self, entry: EntryT, network: str) -> None:
        entries = self._entries.setdefault(network, {})
        entries[entry] = None
        self._update_count(network, len(entries) - 1, len(entries))

    def remove(self, entry: EntryT, network: str) -> None:
        entries = self._entries[network]
        del entries[entry]
        self._update_count(network, len(entries) + 1, len(entries))
        if not entries:
            del self._entries[network]

    def eviction_candidate(self, usual_size: int = 0) -> EntryT:
        """
        Return the next entry to evict: the oldest one of the network with the most entries.

        If no network has more than `usual_size` entries, it is that of the network that came first.
        """
        if self._max_count <= usual_size:
            return next(iter(next(iter(self._entries.values()))))
        return next(iter(self._entries[self.largest_network()]))

    def next_round_robin(self) -> EntryT:
        """
        Return the oldest entry of the next network in round-robin order, and advance the turn.
        """
        network, entries = next(iter(self._entries.items()))
        self._entries[network] = self._entries.pop(network)
        return next(iter(entries))

    def _update_count(self, network: str, before: int, after: int) -> None:
        self._size += after - before
        if before:
            del self._by_count[before][network]
            if not self._by_count[before]:
                del self._by_count[before]
        if after:
            self._by_count.setdefault(after, {})[network] = None
        if after > self._max_count or self._max_count not in self._by_count:
            self._max_count = after


class AdmissionQueue[EntryT: Hashable]:
    """
    Admits up to `capacity` entries. A `known` entry is from a client that has authenticated.

    Up to `unknown_reserve` unknown entries displace known ones, so that new clients can still authenticate.
    A client with up to `usual_size` entries does not stand out among many networks that have one each.
    """

    def __init__(self, capacity: int, unknown_reserve: int = 0, usual_size: int = 0) -> None:
        self.capacity: Final = capacity
        self._queues = PerNetworkQueue[EntryT](), PerNetworkQueue[EntryT]()  # Unknown, then known.
        self._unknown_reserve = unknown_reserve
        self._usual_size = usual_size
        self._entries: dict[EntryT, tuple[str, bool]] = {}
        self._busy: set[EntryT] = set()

    def __len__(self) -> int:
        return len(self._entries)

    def admit(self, entry: EntryT, network: str, *, known: bool = False) -> EntryT | None:
        """Admit an entry. Return the entry that was evicted for it (possibly itself), or None."""
        self._entries[entry] = network, known
        self._queues[known].add(entry, network)
        if len(self._entries) <= self.capacity:
            return None
        unknown, trusted = self._queues  # Not both empty: one holds the new entry.
        is_reserved = trusted and len(unknown) <= self._unknown_reserve
        evicted = (
            trusted.eviction_candidate() if is_reserved else unknown.eviction_candidate(self._usual_size)
        )
        self.remove(evicted)
        return evicted

    def remove(self, entry: EntryT) -> None:
        """Remove an entry. This does nothing if it is absent."""
        if entry not in self._entries:
            return
        network, known = self._entries.pop(entry)
        if entry in self._busy:
            self._busy.remove(entry)
        else:
            self._queues[known].remove(entry, network)

    def mark_busy(self, entry: EntryT, group: str = "") -> None:
        """Mark an entry as authenticated and busy, so it is not evicted. `group` replaces its network."""
        if entry in self._entries and entry not in self._busy:
            network, known = self._entries[entry]
            self._queues[known].remove(entry, network)
            self._entries[entry] = group or network, True
            self._busy.add(entry)

    def mark_idle(self, entry: EntryT) -> None:
        """Mark a busy entry as idle. It becomes evictable again, as the newest known entry."""
        if entry in self._busy:
            self._busy.remove(entry)
            self._queues[True].add(entry, self._entries[entry][0])

    def dequeue(self) -> EntryT | None:
        """Dequeue the next entry, or None: known entries first, and round-robin across networks."""
        unknown, trusted = self._queues
        if not (trusted or unknown):
            return None
        entry = (trusted or unknown).next_round_robin()
        self.remove(entry)
        return entry


class RecentlyAuthenticated[EntryT: Hashable]:
    """Remembers up to `capacity` clients that have authenticated within the last `ttl_s` seconds."""

    def __init__(self, capacity: int, ttl_s: float) -> None:
        self._capacity = capacity
        self._ttl_s = ttl_s
        self._last_auth: dict[EntryT, float] = {}  # Ordered from oldest to newest.

    def record_auth(self, entry: EntryT, now: float) -> None:
        """
        Record a successful authentication at `now`, in seconds on the same clock as `is_trusted`.
        """
        self._last_auth.pop(entry, None)
        self._last_auth[entry] = now
        if len(self._last_auth) > self._capacity:
            del self._last_auth[next(iter(self._last_auth))]

    def is_trusted(self, entry: EntryT, now: float) -> bool:
        return now - self._last_auth.get(entry, float("-inf")) < self._ttl_s
