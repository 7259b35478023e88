"""State that many requests share: per-route metrics and settings, and per-worker resources."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from email.utils import formatdate
from time import CLOCK_REALTIME, clock_gettime, monotonic
from typing import TYPE_CHECKING, Any, Final

from lb.http.local_reply import Reply, render_reply
from lb.http2.budget import MemoryBudget
from lb.model import UPGRADE, Listener, Route
from lb.proxy.access_log import AccessLogWriter
from lb.proxy.plugins.chain import PluginChain
from lb.proxy.recent_requests import RecentRequests
from lb.proxy.sockets.deadlines import DeadlineTimer
from lb.telemetry.local_counters import LocalCounters, SlotCache
from lb.telemetry.metric_names import METHODS, method_label
from lb.telemetry.metrics import MetricsWriter

if TYPE_CHECKING:
    from lb.http.message import RequestHead
    from lb.proxy.bodies.buffer_store import BufferBudget
    from lb.telemetry.record import Record

# Write buffer watermarks, in bytes. The data source is paused above WRITE_HIGH, and resumed at
# WRITE_LOW.
WRITE_HIGH: Final = 64 * 1024
PREALLOCATED_CODES: Final = (200, 500, 502, 503, 504)
WRITE_LOW: Final = 32 * 1024
# The body bytes that one worker may buffer: request bodies that await a backend or a retry, and
# HTTP/2 responses that await a client. Beyond this limit, senders are paused.
BUFFERED_BYTES_MAX: Final = 16 * 1024 * 1024

_HEX: Final = [b"%02x" % number for number in range(256)]


class _StatusCounters(SlotCache[tuple[bytes, int]]):
    """Counter slots by method and status. Unknown methods share a slot, to bound cardinality."""

    __slots__ = ()

    def __missing__(self, key: tuple[bytes, int]) -> int:
        method, status = key
        return super().__missing__(key) if method in METHODS or not method else self[b"", status]


class WorkerState:
    """Resources shared by all requests of a worker: clocks, metrics, access log and budgets."""

    buffers: BufferBudget  # Set by the server, which knows the number of workers.

    def __init__(
        self, loop: asyncio.AbstractEventLoop, meters: MetricsWriter, rng: random.Random, worker: int
    ) -> None:
        self.loop = loop
        self.meters = meters
        self.view = meters.view
        self.rng = rng
        self.worker = worker
        self.deadlines = DeadlineTimer(loop)
        self.via = b"lb"
        self.log: AccessLogWriter | None = None
        self.failed = RecentRequests().failed  # Replaced by the access log's list later.
        self.log_wants_head = False
        self.error_pages: dict[tuple[str, int], str] = {}  # by listener and status
        self.buffer_budget = BUFFERED_BYTES_MAX  # remaining body budget in bytes; may be negative
        self.budget = MemoryBudget()  # limits the memory held for HTTP/2 clients
        self.date = b""
        # The listener and headers of the first request on the most recent connection.
        self.last_first_request: tuple[Listener | None, RequestHead | None] = None, None
        self.wall_offset = 0.0  # add to monotonic time to get Unix time
        # Request IDs have 32 hex digits, as in nginx. OpenSearch 3.5 rejects any other format.
        self._id_prefix = b"%018x%02x" % (rng.getrandbits(72), worker & 0xFF)
        self._id_block = b""  # the request ID without its last two digits
        self._id_counter = 0
        self._failures: SlotCache[tuple[str, ...]] = SlotCache(
            lambda key: meters.counter(
                "lb_failures_total",
                upstream=key[0],
                backend=key[1],
                method=key[2],
                code=key[3],
                outcome=key[4],
            )
        )
        self.on_tick(monotonic())

    def on_tick(self, now: float) -> None:
        """Refresh the cached wall clock and flush metrics and logs. Runs four times per second."""
        wall = clock_gettime(CLOCK_REALTIME)
        self.wall_offset = wall - now
        self.date = formatdate(wall, usegmt=True).encode()
        self.budget.enforce_limits(now)
        self.meters.flush()
        self._failures.clear()  # The slot of a removed series may be reassigned.
        if self.log is not None:
            self.log.tick(now)

    def count_failure(self, record: Record) -> None:
        """Count a failed request by upstream, backend, method, status and outcome."""
        attempts, outcome = record.tries, record.end
        if outcome == "backend_reset" and attempts:
            outcome = attempts[-1][2]  # The attempt's outcome distinguishes a stale idle connection.
        method, code = method_label(record.method), str(record.status)
        key = record.upstream_name, record.backend_key, method, code, outcome
        self.view[self._failures[key]] += 1

    def next_request_id(self) -> bytes:
        """Return a request ID that is unique within this instance."""
        number = self._id_counter
        self._id_counter = number + 1
        last = number & 0xFF
        if not last:
            self._id_block = b"%b%010x" % (self._id_prefix, number >> 8)
        return self._id_block + _HEX[last]

    def render_reply(self, reply: Reply, *, close: bool, method: bytes) -> bytes:
        """Serialise a local reply as an HTTP/1.1 response."""
        return render_reply(reply, name=self.via, date=self.date, close=close, method=method)


class RouteContext(LocalCounters[tuple[bytes, int]]):
    """
    Metrics and request limits for one combination of listener, route and upstream.

    `name` is the route's name. `name` and `upstream` are "" if there is no route or upstream. A
    caller that counts a request with `add` must also update `bytes_in` and `bytes_out`.
    """

    __slots__ = (
        "_byte_counters",
        "body_max",
        "bytes_in",
        "bytes_out",
        "cache",
        "chain",
        "connect_seconds",
        "files",
        "has_files_or_cache",
        "name",
        "timeout",
        "upgrade",
        "upstream",
    )

    def __init__(
        self,
        meters: MetricsWriter,
        listener: str,
        route: Route | None,
        upstream: str,
        chain: PluginChain | None = None,
        files: Callable[[Any, bytes], bool] | None = None,
        cache: Callable[[Any, float], bool] | None = None,
    ) -> None:
        self.files = files  # Serves the request from static files if it can: `StaticHandler.try_serve`.
        self.has_files_or_cache = files is not None or cache is not None
        self.cache = cache  # Serves the request from the cache if it can: `CacheView.try_serve`.
        self.chain = chain  # The plugin chain, if any.
        self.name = route.name if route is not None else ""
        self.upstream = upstream
        self.body_max = route.body_max if route is not None else None
        upgrade = route.upgrade if route is not None else UPGRADE
        self.upgrade = frozenset(token.encode() for token in upgrade)
        self.timeout = route.timeout if route is not None else 0.0
        labels = {"listener": listener, "route": self.name}
        codes = _StatusCounters(
            lambda key: meters.counter(
                "lb_requests_total",
                **labels,
                upstream=upstream,
                method=method_label(key[0]),
                code=str(key[1]),
            ),
            [(b"GET", code) for code in PREALLOCATED_CODES],
        )
        seconds = meters.histogram("lb_request_duration_seconds", route=self.name, upstream=upstream)
        super().__init__(meters, codes, seconds)
        self.connect_seconds = meters.histogram("lb_backend_connect_seconds", upstream=upstream)
        self.bytes_in = self.bytes_out = 0  # since the last tick
        self._byte_counters = (
            meters.counter("lb_request_bytes_total", **labels),
            meters.counter("lb_response_bytes_total", **labels),
        )

    def flush(self) -> None:
        super().flush()
        in_slot, out_slot = self._byte_counters
        self.view[in_slot] += self.bytes_in
        self.view[out_slot] += self.bytes_out
        self.bytes_in = self.bytes_out = 0
