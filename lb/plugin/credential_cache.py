"""A cache for the results of verifying tokens and sessions. This module does no I/O."""

# Compiled: it runs for requests with a login.

from collections import OrderedDict
from typing import Final

from lb.support.mypyc import mypyc_attr

SIZE_MAX = 16 * 1024 * 1024  # The total size of a cache's entries, in characters. Not Final: tests patch it.
ENTRY_OVERHEAD: Final = 1536  # This is added to each size, so a cache holds about 10,000 short tokens.
# Expired entries are evicted first, but only in the order in which they were stored. This limits how
# long an entry can delay that.
LIFETIME_MAX_S: Final = 3600.0


class _Share:
    """The keys of one user's entries, oldest first, with their sizes and the total."""

    __slots__ = ("sizes", "total")

    def __init__(self) -> None:
        self.sizes: OrderedDict[str, int] = OrderedDict()
        self.total = 0


@mypyc_attr(allow_interpreted_subclasses=True)
class CredentialCache[T]:
    """
    A bounded cache of verified credentials. When it is full, the user who holds the most loses an entry.

    Create it in `start` with `CredentialCache()`, and pass `self.ctx.now()` as `now`. A key is a string,
    and must contain everything that the verification depends on.
    """

    def __init__(self) -> None:
        # The expiry time, value and user of each key, oldest first. A lookup compares two keys only if
        # their randomised hashes are equal, so its duration reveals nothing about a cached credential.
        self._entries: dict[str, tuple[float, T, str]] = {}
        self._shares: dict[str, _Share] = {}
        # The users, grouped by the bit length of their totals, so that eviction needs no search.
        self._ranks: dict[int, OrderedDict[str, None]] = {}
        self._total = 0

    def get(self, key: str, now: float) -> T | None:
        """Return the value for `key`, or None if it is missing or has expired."""
        entry = self._entries.get(key)
        if entry is None:
            return None
        until, value, _ = entry
        return value if now < until else None

    def put(self, key: str, value: T, *, user: str, now: float, ttl: float, size: int = 0) -> None:
        """Store `value`, which has about `size` characters, for `ttl` seconds, but at most an hour."""
        if key in self._entries:
            self._remove(key)
        self._entries[key] = (now + min(ttl, LIFETIME_MAX_S), value, user)
        share = self._shares.setdefault(user, _Share())
        share.sizes[key] = len(key) + size + ENTRY_OVERHEAD
        self._charge(user, share.sizes[key])
        while self._total > SIZE_MAX:
            self._remove(self._key_to_evict(now))

    def clear(self) -> None:
        """Remove all entries. Call this when a signing key changes."""
        self._entries.clear()
        self._shares.clear()
        self._ranks.clear()
        self._total = 0

    def _key_to_evict(self, now: float) -> str:
        oldest = next(iter(self._entries))
        if self.get(oldest, now) is None:
            return oldest
        user = next(iter(self._ranks[max(self._ranks)]))
        return next(iter(self._shares[user].sizes))

    def _remove(self, key: str) -> None:
        user = self._entries.pop(key)[2]
        self._charge(user, -self._shares[user].sizes.pop(key))

    def _charge(self, user: str, size: int) -> None:
        share = self._shares[user]
        if rank := share.total.bit_length():
            del self._ranks[rank][user]
            if not self._ranks[rank]:
                del self._ranks[rank]
        share.total += size
        self._total += size
        if rank := share.total.bit_length():
            self._ranks.setdefault(rank, OrderedDict())[user] = None
        else:
            del self._shares[user]
