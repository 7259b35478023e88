"""
A worker's cache: whether a request is answered by what is kept, waits for somebody's answer, or
goes to a backend.

It is asked where a request would go to one: plugins have seen it, so who is turned away by one of
them gets nothing from here either.
"""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic
from typing import TYPE_CHECKING, Final

import orjson

from lb.http1.caching import Limits, Question, question_in, variant
from lb.http1.head import RequestHead
from lb.http1.paths import normalise
from lb.http1.quiet import may_be_late
from lb.http1.routing import host_in
from lb.http2.grpc import converses
from lb.plugin import Table
from lb.proxy.cache.flight import WAIT_S_MAX, WAITS_MAX, Flight, Waiter
from lb.proxy.cache.kept import PIECE, Kept, KeptPart, Teller
from lb.proxy.cache.recorder import Recorder, WriteWatcher
from lb.proxy.cache.store import CacheStore, Key, Place
from lb.proxy.purges import Purges
from lb.telemetry.tally import Slots

if TYPE_CHECKING:
    from lb.model import Route
    from lb.model import RouteCache as Settings
    from lb.proxy.plugins.plugin_chain import Chain
    from lb.proxy.running import RunningExchange
    from lb.telemetry.metrics import Meters

QUESTIONS_MAX: Final = 1024  # fields of requests that are remembered as read
QUESTION_BYTES_MAX: Final = 8192  # of each; with more of them a request is its backend's
SAFE: Final = frozenset({b"GET", b"HEAD", b"OPTIONS", b"TRACE"})
OF_TRACES: Final = frozenset({"traceparent", "tracestate", "x-request-id"})  # Of no person.
_MARK: Final = b"any"  # Under which the time of the last write is.


class Writes:
    """What clients have changed through any worker of this instance, and when."""

    __slots__ = ("_table",)

    def __init__(self, table: Table) -> None:
        self._table = table
        if not table.get(_MARK):
            table.put(_MARK, monotonic())  # What is there is found sooner than what is not.

    @property
    def last(self) -> float:
        """Differs once there was another."""
        return self._table.get(_MARK)

    def note(self, host: bytes, target: bytes, now: float) -> None:
        """Void what was asked for before now."""
        self._table.put(host.lower() + target, now)
        self._table.put(_MARK, now)

    def since(self, asked: float, host: bytes, target: bytes) -> bool:
        """Whether this was changed after it was asked for."""
        return self._table.get(host.lower() + target) >= asked


class WorkerCache:
    """What the routes of a worker share."""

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
        """Keep no more than this worker's share of an instance's memory."""
        self.store.limit(memory // self._workers)

    def on_tick(self, now: float) -> None:
        """Show what is counted."""
        view, store = self._meters.view, self.store
        view[self._bytes] = store.bytes
        view[self._evicted] += store.evicted
        store.evicted = 0

    def route(
        self, route: Route, upstream: str, chain: Chain | None
    ) -> Callable[[RunningExchange, float], bool] | None:
        """Return what answers a route's requests, None where it has no cache."""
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
        """Whether an answer was neither purged nor changed since it was asked for."""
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
        """Return what is known of a URL, as JSON: for who wonders why it is not kept."""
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
    """The cache as one route uses it, for one upstream."""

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
        self.sessions: list[bytes] = []  # fields of answers that are for one client
        self.too_long = f"the response body exceeds route.{route}.cache.body_max"
        self._route = route
        self._upstream = upstream

    def answers(self, exchange: RunningExchange, now: float) -> bool:
        """Answer a request, or have it wait; False if it is to go to a backend."""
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
        """Note what became of a request here, in the words of log and metrics."""
        exchange.cache = result
        self._view[self._counters[result]] += 1

    def _give(self, exchange: RunningExchange, kept: Kept, how: str) -> None:
        self.count(exchange, how)
        kept.used = True
        exchange.backend_key = ""  # Not the folder's either, where that was looked into.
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
        """Have it ask a backend, for others too, or wait for who does already."""
        if exchange.outgoing.method != b"GET":
            self.count(exchange, "pass")
            return False
        place = self.all.store.place(key)
        # News come to all who wait for them: nobody is to wait behind another.
        until = place.told_until if teller is None else place.unshared_until
        personal = teller is None and not place.for_all
        alone = now < until or personal or may_be_late(exchange.head)
        lines = exchange.forwarded_lines()
        values = variant(place.names, lines)
        if not place.for_all:  # Nor for what will be another's.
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
        """Let go who waits for an answer that is there, or will not be for all."""
        if flight is not None:
            if place.flights.get(flight.values) is flight:  # Else another has taken its place.
                del place.flights[flight.values]
            flight.land()
        self.all.store.settle(place)


def _teller(exchange: RunningExchange, question: Question, head: RequestHead) -> Teller:
    """Return what a backend is told of who asks: also where a plugin takes it off the request."""
    if question.told or exchange.client_info.subject or exchange.logged_in:
        return None
    if not exchange.claimed:
        return b""
    names = tuple(each.encode() for each in exchange.claimed if each not in OF_TRACES)
    return b"\n".join(names + variant(names, head.fields.kept))
