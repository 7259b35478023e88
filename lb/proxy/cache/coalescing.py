"""
Request coalescing: concurrent misses for one cache key share one fetch.

Waiters are released together as soon as the response headers show that the response cannot be
shared with them, so requests for uncacheable responses are never serialised. They are also released
after `WAIT_S_MAX`. Compare nginx's proxy_cache_lock. `claims` extends this to other workers' fetches.
"""

from collections.abc import Callable
from time import monotonic
from typing import Final

from lb.http.caching.cache_policy import IdentityKey
from lb.http.conditional import request_conditions
from lb.http.message import RequestHead
from lb.proxy.interfaces.backend import BackendExchange
from lb.proxy.interfaces.filters import FilterExchange
from lb.proxy.interfaces.local_origin import LocalOrigin

WAIT_S_MAX: Final = 30.0  # After waiting this long, a request goes to the backend itself.
# Fetches that one request may wait for. If the first is for another variant, is purged, or is
# aborted, its waiters share one more fetch per variant. After that they all go to the backend.
WAITS_MAX: Final = 2
# In place of a variant, this marks a key whose body is taking long to reach the disk. No other fill starts
# for it, and seeks do not wait for it.
LONG_FILL: Final = (b"\0", b"\0long")


def growing_marker(name: str) -> tuple[bytes, ...]:
    """Return what marks a key, in place of a variant, for as long as clients can follow the file `name`."""
    return b"\0", b"\0growing", name.encode()


def is_seek(request: RequestHead) -> bool:
    """Whether a request asks for only a part of a body."""
    wanted = request_conditions(request.fields).range
    return wanted is not None and wanted != b"bytes=0-"


class PendingFetch:
    """A fetch in progress, and its waiters. `variant` identifies the variant that they share."""

    __slots__ = ("has_seeks", "variant", "waiting")

    def __init__(self, values: tuple[bytes, ...]) -> None:
        self.variant = values
        self.has_seeks = False  # `wake_seeks` may have something to do.
        self.waiting: dict[Waiter, None] = {}  # an ordered set, with one item per request

    def wake_mismatched(self, matches: Callable[[IdentityKey, bytes], bool]) -> None:
        """Wake the waiters whose identity and header lines do not satisfy the response's `matches`."""
        for waiter in tuple(self.waiting):
            if not matches(waiter.identity, waiter.lines):
                waiter.wake()

    def wake_seeks(self) -> None:
        """Wake the waiters that want only a part of the body, because the whole is taking long."""
        self.has_seeks = False
        for waiter in tuple(self.waiting):
            if waiter.is_seek:
                waiter.wake()

    def wake_all(self) -> None:
        """Wake all waiters, because the response has been stored or will not be."""
        for waiter in tuple(self.waiting):
            waiter.wake()


class Waiter(LocalOrigin):
    """The local origin of a waiting request. `lines` holds the headers it would forward."""

    __slots__ = ("_exchange", "_fetch", "deadline", "identity", "is_seek", "lines")

    def __init__(
        self, exchange: FilterExchange, fetch: PendingFetch, identity: IdentityKey, lines: bytes
    ) -> None:
        super().__init__()
        self._exchange: FilterExchange | None = exchange
        self._fetch = fetch
        self.identity = identity
        self.is_seek = is_seek(exchange.outgoing_head)
        self.lines = lines
        self.deadline = exchange.first_miss_at + WAIT_S_MAX

    def serve(self, exchange: BackendExchange, head: RequestHead, now: float) -> None:
        self._fetch.waiting[self] = None
        self._fetch.has_seeks = self._fetch.has_seeks or self.is_seek
        exchange.worker.deadlines.watch(self)

    def on_deadline(self, now: float) -> None:
        """Stop waiting, because `WAIT_S_MAX` has passed."""
        self.wake()

    def wake(self) -> None:
        """Schedule the request to repeat its cache lookup in the next loop iteration."""
        exchange = self._exchange
        if exchange is not None and self in self._fetch.waiting:
            self._stop_waiting()
            exchange.worker.loop.call_soon(self._retry_lookup)

    def close(self) -> None:
        if self._exchange is not None:
            self._stop_waiting()
            self._exchange = None

    def _retry_lookup(self) -> None:
        exchange, self._exchange = self._exchange, None
        if exchange is not None:
            exchange.try_cache_or_proxy(monotonic())

    def _stop_waiting(self) -> None:
        assert self._exchange is not None, "internal error: the cache fetch was not sent"
        self._fetch.waiting.pop(self, None)
        self._exchange.worker.deadlines.unwatch(self)
