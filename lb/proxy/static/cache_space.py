"""Divides a resource, such as memory, among the file caches of a worker."""

from collections import OrderedDict
from collections.abc import Callable
from typing import Final

GUARANTEED_DIVISOR: Final = 4  # An idle cache keeps at least a quarter of an equal share.


class CacheSpace:
    """
    A limit of which any cache may use all. When it is reached, the cache that uses most gives way.

    With `idle_first`, the cache with the oldest `Share.used_at` gives way instead, down to a guaranteed part.
    A busy site can then use the space of an idle one, even if entries stay long after their last request.
    """

    def __init__(self, limit: int, *, idle_first: bool = False) -> None:
        self._limit = limit
        self._idle_first = idle_first
        self.free = limit
        self.shares: set[Share] = set()  # Only those that hold anything.

    def enforce(self) -> None:
        """Evict entries until the limit holds."""
        while self.free < 0:
            chosen = next(iter(self.shares))
            for share in self.shares:  # In compiled code, this is much faster than `max` with a key.
                if share.used > chosen.used:
                    chosen = share
            if self._idle_first:
                guaranteed = self._limit // (GUARANTEED_DIVISOR * len(self.shares))
                for share in self.shares:
                    if share.used > guaranteed and share.used_at < chosen.used_at:
                        chosen = share
            chosen.offer_oldest()


class Share:
    """
    The entries of one cache that use a `CacheSpace`.

    `evict` gets the name of the oldest entry. It calls `remove`, or spares the entry for one more round.
    """

    def __init__(self, space: CacheSpace, evict: Callable[[str], None]) -> None:
        self.space = space
        self.used = 0
        self.used_at = 0.0  # The monotonic time of the cache's last request; see `CacheSpace`.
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

    def clear(self) -> None:
        """Stop counting all entries."""
        self._amounts.clear()
        self.space.free += self.used
        self.used = 0
        self.space.shares.discard(self)

    def offer_oldest(self) -> None:
        """Ask the cache to evict its oldest entry."""
        name = next(iter(self._amounts))
        self._amounts.move_to_end(name)
        self._evict(name)
