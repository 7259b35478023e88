"""
Cache lookup: a request is served from the cache, joins a fetch in progress, or goes to a backend.

The lookup runs after the plugins' request hooks, so a request that a plugin rejects never gets a
cached response. Every `now` argument is monotonic time in seconds.
"""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic
from typing import TYPE_CHECKING, Final

import orjson

from lb.http.cache_policy import Limits, Question, question_in, variant
from lb.http.long_lived import may_be_late
from lb.http.message import RequestHead
from lb.http.paths import normalise
from lb.http.routing import host_in
from lb.http2.grpc import converses
from lb.plugin import Table
from lb.proxy.cache.coalescing import WAIT_S_MAX, WAITS_MAX, Flight, Waiter
from lb.proxy.cache.entry import PIECE, Kept, KeptPart, Teller
from lb.proxy.cache.fill import Recorder, WriteWatcher
from lb.proxy.cache.purges import Purges
from lb.proxy.cache.store import CacheStore, Key, Place
from lb.telemetry.local_counters import Slots

if TYPE_CHECKING:
    from lb.model import Route
    from lb.model import RouteCache as Settings
    from lb.proxy.exchange_interface import RunningExchange
    from lb.proxy.plugins.chain import Chain
    from lb.telemetry.metrics import Meters

QUESTIONS_MAX: Final = 1024  # parsed request header blocks that are memoised
QUESTION_BYTES_MAX: Final = 8192  # A request with larger headers bypasses the cache.
SAFE: Final = frozenset({b"GET", b"HEAD", b"OPTIONS", b"TRACE"})
# These do not identify a user.
OF_TRACES: Final = frozenset({"traceparent", "tracestate", "x-request-id"})
_MARK: Final = b"any"  # table key for the time of the most recent write


class Writes:
    """
    When each URL was last changed by an unsafe request. All workers of an instance share this.
    """

    __slots__ = ("_table",)

    def __init__(self, table: Table) -> None:
        self._table = table
        if not table.get(_MARK):
            table.put(_MARK, monotonic())  # A lookup is faster if the key exists.

    @property
    def last(self) -> float:
        """The time of the most recent write to any URL."""
        return self._table.get(_MARK)

    def note(self, host: bytes, target: bytes, now: float) -> None:
        """Invalidate the responses for this URL whose fetch started no later than `now`."""
        self._table.put(host.lower() + target, now)
        self._table.put(_MARK, now)

    def since(self, asked: float, host: bytes, target: bytes) -> bool:
        """Whether the URL was written to at or after monotonic time `asked`."""
        return self._table.get(host.lower() + target) >= asked


class WorkerCache:
    """The cache storage and invalidation state that all routes of a worker share."""

    def __init__(
        self, meters: Meters, purges: Purges, table: Callable[[str], Table], workers: int
    ) -> None:
        self.store = CacheStore()
        self._meters = meters
        self._bytes = meters.gauge("lb_cache_bytes")
        self._evicted = meters.counter("lb_cache_evicted_total")
        self.purges = purges
        self.writes = Writes(table("lb.cache"))
        self._workers = workers
        self._questions: dict[bytes, tuple[bytes, Question | None]] = {}

    def limit(self, memory: int) -> None:
        """Limit the cache to this worker's share of `memory`, the instance's total in bytes."""
        self.store.limit(memory // self._workers)

    def on_tick(self, now: float) -> None:
        """Update the cache metrics."""
        view, store = self._meters.view, self.store
        view[self._bytes] = store.bytes
        view[self._evicted] += store.evicted
        store.evicted = 0

    def route(
        self, route: Route, upstream: str, chain: Chain | None
    ) -> Callable[[RunningExchange, float], bool] | None:
        """Return the cache lookup function for a route, or None if the route has no cache."""
        if route.cache is None:
            return None
        found = CacheView(self, self._meters, route.name, upstream, route.cache)
        lives = chain.lives if chain is not None else ()
        found.sessions = [name.encode() for live in lives for name in live.plugin.session_headers]
        return found.answers

    def question(self, received: bytes, forwarded: bytes) -> Question | None:
        """Return `question_in` for these headers, remembered because clients repeat them."""
        known = self._questions.get(received)
        if known is not None and known[0] == forwarded:
            return known[1]
        if len(received) > QUESTION_BYTES_MAX:
            return None
        # For a gRPC call, an HTTP/2 backend connection adds metadata that is not in `forwarded`.
        question = None if converses(forwarded) else question_in(received, forwarded)
        if len(forwarded) <= QUESTION_BYTES_MAX:
            if len(self._questions) >= QUESTIONS_MAX:
                self._questions.clear()
            self._questions[received] = forwarded, question
        return question

    def holds(self, kept: Kept) -> bool:
        """Whether an entry is still valid. If a purge or a write has invalidated it, drop it."""
        number, last = self.purges.number, self.writes.last
        if kept.number == number and kept.written == last:
            return True
        route, _, _, host, target, *_ = kept.place.key
        path = normalise(target.partition(b"?")[0].decode("latin-1"))
        if self.purges.void(
            kept.number, kept.tags, host_in(host), path, route
        ) or self.writes.since(kept.asked, host, target):
            self.store.drop(kept)
            return False
        kept.number, kept.written = number, last
        return True

    def told(self, worker: int, now: float, route: str, host: str, target: str) -> bytes:
        """Return JSON that describes a URL's cache entries, and why its response was not cached."""
        found = [
            place
            for key, place in self.store.places.items()
            if (key[0], key[4]) == (route, target.encode("latin-1", "replace"))
            and host_in(key[3]) == host
        ]
        kept = [
            {"status": each.status, "age_s": int(now - each.asked + each.terms.age),
             "left_s": int(each.left(now)), "bytes": len(each.body)}
            for place in found for each in tuple(place.answers) if self.holds(each)
        ]  # fmt: skip
        reasons = sorted({place.reason for place in found} - {""})
        return orjson.dumps([{"worker": worker, "kept": kept, "reason": reasons}])


class CacheView:
    """The cache as used by one route for one upstream, with that route's settings."""

    def __init__(
        self, cache: WorkerCache, meters: Meters, route: str, upstream: str, settings: Settings
    ) -> None:
        self.all = cache
        self._view = meters.view
        self._counters: Slots[str] = Slots(
            lambda result: meters.counter("lb_cache_requests_total", route=route, result=result)
        )
        self.limits = Limits(settings.default_ttl, settings.stale)
        self.body_max = settings.body_max
        self.sessions: list[bytes] = []  # response headers that make a response private
        self.too_long = f"the response body exceeds route.{route}.cache.body_max"
        self._route = route
        self._upstream = upstream

    def answers(self, exchange: RunningExchange, now: float) -> bool:
        """Serve a request from the cache, or coalesce it. Return False if it needs a backend."""
        head = exchange.forwarded_head()
        question = self.all.question(exchange.head.fields.block, head.fields.kept)
        if question is None or head.method not in (b"GET", b"HEAD") or exchange.has_content:
            if head.method not in SAFE:
                exchange.precede(WriteWatcher(self, exchange))
            self.count(exchange, "pass")
            return False
        info = exchange.client_info
        host, sent_host = info.host or head.fields.host or b"", exchange.forwarded_host()
        unchanged = sent_host == host and head.target == exchange.target
        key = (
            self._route, self._upstream, info.proto, host, exchange.target,
            None if unchanged else (sent_host, head.target), question.script, question.foreign,
        )  # fmt: skip
        teller = _teller(exchange, question, head)
        place = self.all.store.places.get(key)
        kept = None
        if place is not None:
            kept = place.find(teller, exchange.forwarded_lines() if place.varies else b"")
        if kept is not None and self.all.holds(kept):
            # A slow response can be stale on arrival. It still serves the requests that waited.
            if kept.left(now) > 0 or (exchange.cache and kept.stored >= exchange.waited_since):
                self._give(exchange, kept, "collapsed" if exchange.cache else "hit")
                return True
        else:
            kept = None
        return self._ask(exchange, key, teller, question, kept, now)

    def count(self, exchange: RunningExchange, result: str) -> None:
        """Record the request's cache status, such as "hit", for the access log and metrics."""
        exchange.cache = result
        self._view[self._counters[result]] += 1

    def _give(self, exchange: RunningExchange, kept: Kept, how: str) -> None:
        self.count(exchange, how)
        kept.used = True
        exchange.backend_key = ""  # Clear any value that the static file lookup has set.
        exchange.serve(kept if len(kept.body) <= PIECE else KeptPart(kept, self.all.store))

    def _ask(
        self,
        exchange: RunningExchange,
        key: Key,
        teller: Teller,
        question: Question,
        old: Kept | None,
        now: float,
    ) -> bool:
        """
        Handle a miss or a stale entry `old`.

        Return True if the request is served stale or waits for another request's fetch. Return
        False if it must go to a backend, in which case other requests may wait for it.
        """
        if exchange.outgoing.method != b"GET":
            self.count(exchange, "pass")
            return False
        place = self.all.store.place(key)
        # Long polls and event streams are never coalesced: each must reach the backend.
        until = place.told_until if teller is None else place.unshared_until
        personal = teller is None and not place.for_all
        alone = now < until or personal or may_be_late(exchange.head)
        lines = exchange.forwarded_lines()
        values = variant(place.names, lines)
        if not place.for_all:  # Private responses are coalesced only for the same identity.
            values = (b"\0" if teller is None else teller, *values)
        flight = place.flights.get(values)
        if old is not None:
            failed = now < place.failed_until
            more = old.terms.if_failed if failed else old.terms.while_asked if flight else 0.0
            if old.left(now) + more > 0:
                self._give(exchange, old, "stale")
                return True
        if not exchange.cache:
            exchange.waited_since, exchange.waits = now, 0
        may_wait = exchange.waits < WAITS_MAX and now < exchange.waited_since + WAIT_S_MAX
        if flight is not None and not alone and may_wait:
            exchange.cache = "collapsed"
            exchange.waits += 1
            exchange.serve(Waiter(exchange, flight, teller, lines))
            return True
        flight = None
        if not alone and (old is not None or not question.selects):
            flight = place.flights[values] = Flight(values)
        exchange.cache = "miss"
        exchange.precede(Recorder(self, exchange, place, flight, teller, old, now))
        return False

    def land(self, place: Place, flight: Flight | None) -> None:
        """End a fetch and wake its waiters, whether or not the response was stored."""
        if flight is not None:
            if place.flights.get(flight.values) is flight:  # A newer fetch may have replaced it.
                del place.flights[flight.values]
            flight.land()
        self.all.store.settle(place)


def _teller(exchange: RunningExchange, question: Question, head: RequestHead) -> Teller:
    """
    Return the request's identity (see `Teller`). Credentials count even if a plugin strips them.
    """
    if question.told or exchange.client_info.subject or exchange.logged_in:
        return None
    if not exchange.claimed:
        return b""
    names = tuple(each.encode() for each in exchange.claimed if each not in OF_TRACES)
    return b"\n".join(names + variant(names, head.fields.kept))
