"""Divides a resource, such as memory, among the file caches of a worker."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable


class CacheSpace:
    """A limit of which any cache may use all. When it is reached, the cache that uses most gives way."""

    def __init__(self, limit: int) -> None:
        self.free = limit
        self.shares: set[Share] = set()  # Only those that hold anything.

    def enforce(self) -> None:
        """Evict entries until the limit holds."""
        while self.free < 0:
            largest = next(iter(self.shares))
            for share in self.shares:  # In compiled code, this is much faster than `max` with a key.
                if share.used > largest.used:
                    largest = share
            largest.offer_oldest()


class Share:
    """
    The entries of one cache that use a `CacheSpace`.

    `evict` gets the name of the oldest entry. It calls `remove`, or spares the entry for one more round.
    """

    def __init__(self, space: CacheSpace, evict: Callable[[str], None]) -> None:
        self.space = space
        self.used = 0
        self._evict = evict
        self._amounts: OrderedDict[str, int] = OrderedDict()

    def add(self, name: str, amount: int) -> None:
        """Count a new entry, without enforcing the limit."""
        if amount:
            self._amounts[name] = amount
            self.used += amount
            self.space.free -= amount
            self.space.shares.add(self)

    def remove(self, name: str) -> None:
        """Stop counting an entry, if it was counted."""
        if name in self._amounts:
            amount = self._amounts.pop(name)
            self.used -= amount
            self.space.free += amount
            if not self.used:
                self.space.shares.discard(self)

    def offer_oldest(self) -> None:
        """Ask the cache to evict its oldest entry."""
        name = next(iter(self._amounts))
        self._amounts.move_to_end(name)
        self._evict(name)
