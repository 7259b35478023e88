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

from lb.http.cache_policy import CacheDefaults, CacheRequest, IdentityKey, parse_cache_request, variant_key
from lb.http.long_lived import is_long_poll
from lb.http.message import RequestHead
from lb.http.paths import normalise_path
from lb.http.routing import normalise_host
from lb.http2.grpc import may_be_streaming_rpc
from lb.plugin import Table
from lb.proxy.bodies.filters import FilterExchange
from lb.proxy.cache.coalescing import WAIT_S_MAX, WAITS_MAX, PendingFetch, Waiter
from lb.proxy.cache.entry import CHUNK_BYTES, CachedBodyStream, CacheEntry
from lb.proxy.cache.fill import CacheFill, WriteInvalidator
from lb.proxy.cache.purges import PurgeLog
from lb.proxy.cache.store import CacheKey, CacheSlot, CacheStore
from lb.proxy.route_context import CacheHook
from lb.telemetry.local_counters import SlotCache

if TYPE_CHECKING:
    from lb.model import Route
    from lb.model import RouteCache as Settings
    from lb.proxy.plugins.chain import PluginChain
    from lb.telemetry.metrics import MetricsWriter

PARSED_REQUESTS_MAX: Final = 1024  # parsed request header blocks that are memoised
REQUEST_BYTES_MAX: Final = 8192  # A request with larger headers bypasses the cache.
SAFE_METHODS: Final = frozenset({b"GET", b"HEAD", b"OPTIONS", b"TRACE"})
# These do not identify a user.
TRACING_HEADERS: Final = frozenset({"traceparent", "tracestate", "x-request-id"})
_LAST_WRITE_KEY: Final = b"any"  # table key for the time of the most recent write


class WriteTimes:
    """
    When each URL was last changed by an unsafe request. All workers of an instance share this.
    """

    __slots__ = ("_table",)

    def __init__(self, table: Table) -> None:
        self._table = table
        if not table.get(_LAST_WRITE_KEY):
            table.put(_LAST_WRITE_KEY, monotonic())  # A lookup is faster if the key exists.

    @property
    def last(self) -> float:
        """The time of the most recent write to any URL."""
        return self._table.get(_LAST_WRITE_KEY)

    def record_write(self, host: bytes, target: bytes, now: float) -> None:
        """Invalidate the responses for this URL whose fetch started no later than `now`."""
        self._table.put(host.lower() + target, now)
        self._table.put(_LAST_WRITE_KEY, now)

    def written_since(self, fetched_at: float, host: bytes, target: bytes) -> bool:
        """Whether the URL was written to at or after monotonic time `fetched_at`."""
        return self._table.get(host.lower() + target) >= fetched_at


class WorkerCache:
    """The cache storage and invalidation state that all routes of a worker share."""

    def __init__(
        self, meters: MetricsWriter, purges: PurgeLog, table: Callable[[str], Table], workers: int
    ) -> None:
        self.store = CacheStore()
        self._meters = meters
        self._bytes = meters.gauge("lb_cache_bytes")
        self._evicted = meters.counter("lb_cache_evicted_total")
        self.purges = purges
        self.writes = WriteTimes(table("lb.cache"))
        self._workers = workers
        self._parsed: dict[bytes, tuple[bytes, CacheRequest | None]] = {}

    def set_memory_limit(self, memory: int) -> None:
        """Limit the cache to this worker's share of `memory`, the instance's total in bytes."""
        self.store.set_limit(memory // self._workers)

    def on_tick(self, now: float) -> None:
        """Update the cache metrics."""
        view, store = self._meters.view, self.store
        view[self._bytes] = store.bytes
        view[self._evicted] += store.evicted
        store.evicted = 0

    def lookup_for_route(self, route: Route, upstream: str, chain: PluginChain | None) -> CacheHook | None:
        """Return the cache lookup function for a route, or None if the route has no cache."""
        if route.cache is None:
            return None
        found = CacheView(self, self._meters, route.name, upstream, route.cache)
        plugins = chain.plugins if chain is not None else ()
        found.session_headers = [
            name.encode() for loaded in plugins for name in loaded.plugin.session_headers
        ]
        return found.try_serve

    def parse_request(self, received: bytes, forwarded: bytes) -> CacheRequest | None:
        """
        Return `parse_cache_request` for these headers, remembered because clients repeat them.
        """
        cached = self._parsed.get(received)
        if cached is not None and cached[0] == forwarded:
            return cached[1]
        if len(received) > REQUEST_BYTES_MAX:
            return None
        # For a gRPC call, an HTTP/2 backend connection adds metadata that is not in `forwarded`.
        request = None if may_be_streaming_rpc(forwarded) else parse_cache_request(received, forwarded)
        if len(forwarded) <= REQUEST_BYTES_MAX:
            if len(self._parsed) >= PARSED_REQUESTS_MAX:
                self._parsed.clear()
            self._parsed[received] = forwarded, request
        return request

    def check_valid(self, entry: CacheEntry) -> bool:
        """Whether an entry is still valid. If a purge or a write has invalidated it, drop it."""
        purge_seq, last = self.purges.sequence, self.writes.last
        if entry.purge_seq == purge_seq and entry.last_write == last:
            return True
        route, _, _, host, target, *_ = entry.slot.key
        path = normalise_path(target.partition(b"?")[0].decode("latin-1"))
        if self.purges.is_purged(
            entry.purge_seq, entry.tags, normalise_host(host), path, route
        ) or self.writes.written_since(entry.fetched_at, host, target):
            self.store.remove(entry)
            return False
        entry.purge_seq, entry.last_write = purge_seq, last
        return True

    def describe_url(self, worker: int, now: float, route: str, host: str, target: str) -> bytes:
        """Return JSON that describes a URL's cache entries, and why its response was not cached."""
        found = [
            slot
            for key, slot in self.store.slots.items()
            if (key[0], key[4]) == (route, target.encode("latin-1", "replace"))
            and normalise_host(key[3]) == host
        ]
        entry = [
            {"status": each.status, "age_s": int(now - each.fetched_at + each.freshness.age),
             "left_s": int(each.ttl(now)), "bytes": len(each.body)}
            for slot in found for each in tuple(slot.entries) if self.check_valid(each)
        ]  # fmt: skip
        reasons = sorted({slot.reason for slot in found} - {""})
        return orjson.dumps([{"worker": worker, "kept": entry, "reason": reasons}])


class CacheView:
    """The cache as used by one route for one upstream, with that route's settings."""

    def __init__(
        self, cache: WorkerCache, meters: MetricsWriter, route: str, upstream: str, settings: Settings
    ) -> None:
        self.shared = cache
        self._view = meters.view
        self._counters: SlotCache[str] = SlotCache(
            lambda result: meters.counter("lb_cache_requests_total", route=route, result=result)
        )
        self.defaults = CacheDefaults(settings.default_ttl, settings.stale)
        self.body_max = settings.body_max
        self.session_headers: list[bytes] = []  # response headers that make a response private
        self.too_large_reason = f"the response body exceeds route.{route}.cache.body_max"
        self._route = route
        self._upstream = upstream

    def try_serve(self, exchange: FilterExchange, now: float) -> bool:
        """Serve a request from the cache, or coalesce it. Return False if it needs a backend."""
        head = exchange.forwarded_head()
        request = self.shared.parse_request(exchange.head.fields.block, head.fields.forwarded)
        if request is None or head.method not in (b"GET", b"HEAD") or exchange.has_body_or_upgrade:
            if head.method not in SAFE_METHODS:
                exchange.prepend_filter(WriteInvalidator(self, exchange))
            self.record_status(exchange, "pass")
            return False
        info = exchange.client_info
        host, sent_host = info.host or head.fields.host or b"", exchange.forwarded_host()
        unchanged = sent_host == host and head.target == exchange.target
        key = (
            self._route, self._upstream, info.proto, host, exchange.target,
            None if unchanged else (sent_host, head.target),
            request.key_headers, request.has_origin,
        )  # fmt: skip
        identity = _identity_key(exchange, request, head)
        slot = self.shared.store.slots.get(key)
        entry = None
        if slot is not None:
            entry = slot.find_variant(identity, exchange.forwarded_header_lines() if slot.varies else b"")
        if entry is not None and self.shared.check_valid(entry):
            # A slow response can be stale on arrival. It still serves the requests that waited.
            if entry.ttl(now) > 0 or (exchange.cache and entry.stored_at >= exchange.first_miss_at):
                self._serve_entry(exchange, entry, "collapsed" if exchange.cache else "hit")
                return True
        else:
            entry = None
        return self._handle_miss(exchange, key, identity, request, entry, now)

    def record_status(self, exchange: FilterExchange, result: str) -> None:
        """Record the request's cache status, such as "hit", for the access log and metrics."""
        exchange.cache = result
        self._view[self._counters[result]] += 1

    def _serve_entry(self, exchange: FilterExchange, entry: CacheEntry, status: str) -> None:
        self.record_status(exchange, status)
        entry.used = True
        exchange.backend_key = ""  # Clear any value that the static file lookup has set.
        exchange.serve_locally(
            entry if len(entry.body) <= CHUNK_BYTES else CachedBodyStream(entry, self.shared.store)
        )

    def _handle_miss(
        self,
        exchange: FilterExchange,
        key: CacheKey,
        identity: IdentityKey,
        request: CacheRequest,
        stale: CacheEntry | None,
        now: float,
    ) -> bool:
        """
        Handle a miss or a stale entry `stale`.

        Return True if the request is served stale or waits for another request's fetch. Return
        False if it must go to a backend, in which case other requests may wait for it.
        """
        if exchange.outgoing_head.method != b"GET":
            self.record_status(exchange, "pass")
            return False
        slot = self.shared.store.get_slot(key)
        # Long polls and event streams are never coalesced: each must reach the backend.
        until = slot.personal_pass_until if identity is None else slot.pass_until
        personal = identity is None and not slot.public
        uncoalesced = now < until or personal or is_long_poll(exchange.head)
        lines = exchange.forwarded_header_lines()
        values = variant_key(slot.vary, lines)
        if not slot.public:  # Private responses are coalesced only for the same identity.
            values = (b"\0" if identity is None else identity, *values)
        fetch = slot.fetches.get(values)
        if stale is not None:
            failed = now < slot.failed_until
            grace_s = (
                stale.freshness.stale_if_error
                if failed
                else stale.freshness.stale_while_revalidate
                if fetch
                else 0.0
            )
            if stale.ttl(now) + grace_s > 0:
                self._serve_entry(exchange, stale, "stale")
                return True
        if not exchange.cache:
            exchange.first_miss_at, exchange.coalesced_waits = now, 0
        may_wait = exchange.coalesced_waits < WAITS_MAX and now < exchange.first_miss_at + WAIT_S_MAX
        if fetch is not None and not uncoalesced and may_wait:
            exchange.cache = "collapsed"
            exchange.coalesced_waits += 1
            exchange.serve_locally(Waiter(exchange, fetch, identity, lines))
            return True
        fetch = None
        if not uncoalesced and (stale is not None or not request.conditional):
            fetch = slot.fetches[values] = PendingFetch(values)
        exchange.cache = "miss"
        exchange.prepend_filter(CacheFill(self, exchange, slot, fetch, identity, stale, now))
        return False

    def finish_fetch(self, slot: CacheSlot, fetch: PendingFetch | None) -> None:
        """End a fetch and wake its waiters, whether or not the response was stored."""
        if fetch is not None:
            if slot.fetches.get(fetch.variant) is fetch:  # A newer fetch may have replaced it.
                del slot.fetches[fetch.variant]
            fetch.wake_all()
        self.shared.store.release_slot(slot)


def _identity_key(exchange: FilterExchange, request: CacheRequest, head: RequestHead) -> IdentityKey:
    """
    Return the request's identity (see `IdentityKey`). Credentials count even if a plugin strips
    them.
    """
    if request.personal or exchange.client_info.certificate is not None or exchange.has_connection_auth:
        return None
    if not exchange.plugin_headers:
        return b""
    names = tuple(each.encode() for each in exchange.plugin_headers if each not in TRACING_HEADERS)
    return b"\n".join(names + variant_key(names, head.fields.forwarded))
