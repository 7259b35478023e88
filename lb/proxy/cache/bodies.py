"""
The interface to cached bodies, wherever they are, and its implementation for bodies in memory.

A request first prepares a body, while it can still go to the backend instead. It then holds the body, so
that no eviction or purge can take it away, and sends it through a local origin. `disk` has the other
implementation.
"""

from abc import abstractmethod
from enum import Enum

from lb.proxy.cache.entry import CHUNK_BYTES, CachedBodyStream, CacheEntry, ResponseRange
from lb.proxy.cache.store import CacheStore
from lb.proxy.interfaces.filters import FilterExchange
from lb.proxy.interfaces.local_origin import LocalOrigin


class Readiness(Enum):
    """Whether a request can rely on a cached body."""

    READY = 1
    PENDING = 2  # The request waits for the storage, which then repeats its lookup.
    BUSY = 3  # The storage cannot serve another request now, so this one bypasses the cache.
    LOST = 4  # The body is gone, so the request is a miss.


class HeldBody:
    """A body that stays available to one request. Call either `origin` or `release`."""

    # These classes do not inherit from `ABC`, which would slow down the compiled code.
    __slots__ = ()

    @abstractmethod
    def origin(self, entry: CacheEntry, part: ResponseRange) -> LocalOrigin:
        """
        Return an origin that sends a non-empty part of the body, and then releases it.

        `entry` is the entry that was held, or the one with which a revalidation has replaced it.
        """

    def release(self) -> None:
        """Stop holding the body. Further calls have no effect."""


class BodyStorage:
    """A place where the bodies of cache entries are kept."""

    __slots__ = ()

    @abstractmethod
    def prepare(
        self, exchange: FilterExchange, entry: CacheEntry, now: float, *, is_usable: bool
    ) -> Readiness:
        """
        Make sure that a request can get what it needs of an entry's body.

        `is_usable` means that the entry is served without a revalidation. `now` is monotonic time.
        """

    @abstractmethod
    def hold(self, exchange: FilterExchange, entry: CacheEntry) -> HeldBody:
        """Hold a body that `prepare` has found ready in this turn of the event loop."""


class MemoryBodies(BodyStorage):
    """The bodies in shared memory. A worker sends them from its own copies."""

    __slots__ = ("_store",)

    def __init__(self, store: CacheStore) -> None:
        self._store = store

    def prepare(
        self, exchange: FilterExchange, entry: CacheEntry, now: float, *, is_usable: bool
    ) -> Readiness:
        store, request = self._store, exchange.outgoing_head
        if entry.length > CHUNK_BYTES:
            _, start, end = entry.select_head_and_range(exchange, request, now)
            if request.method != b"GET":
                end = start
            needs_little = is_usable and end - start <= entry.length // 2
            if needs_little and not entry.is_loaded and store.load_range(entry, start, end):
                return Readiness.READY
            # The copy must stay in this worker's memory for as long as the client needs it.
            if (
                end - start > CHUNK_BYTES
                and not entry.readers
                and not store.has_room_for_reader(entry.length)
            ):
                return Readiness.BUSY
        return Readiness.READY if entry.is_loaded or store.load_body(entry) else Readiness.LOST

    def hold(self, exchange: FilterExchange, entry: CacheEntry) -> HeldBody:
        return _HeldCopy(self._store)


class _HeldCopy(HeldBody):
    """A body in a worker's own memory, which lasts as long as its entry."""

    __slots__ = ("_store",)

    def __init__(self, store: CacheStore) -> None:
        self._store = store

    def origin(self, entry: CacheEntry, part: ResponseRange) -> LocalOrigin:
        head, start, end = part
        return CachedBodyStream(entry, self._store, (head, start - entry.body_start, end - entry.body_start))
