"""What is worked out once for many requests: of a route, and of the whole worker."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from email.utils import formatdate
from time import CLOCK_REALTIME, clock_gettime, monotonic
from typing import TYPE_CHECKING, Any, Final

from lb.http1.replies import Reply, render
from lb.http2.budget import Budget
from lb.model import UPGRADE, Listener, Route
from lb.proxy.accesslog import AccessLogWriter
from lb.proxy.plugins.plugin_chain import Chain
from lb.proxy.recent import RecentExchanges
from lb.proxy.sockets.deadlines import Deadlines
from lb.telemetry.metric_names import METHODS, method_label
from lb.telemetry.metrics import Meters
from lb.telemetry.tally import Slots, Tally

if TYPE_CHECKING:
    from lb.http1.head import RequestHead
    from lb.proxy.bodies.buffer_store import BufferSpace
    from lb.telemetry.record import Record

# Octets that we hold for a peer that reads slowly, before its source is paused and read on.
WRITE_HIGH: Final = 64 * 1024
CODES_AT_ONCE: Final = (200, 500, 502, 503, 504)
WRITE_LOW: Final = 32 * 1024
# Octets of bodies that one worker holds: of requests that wait for a backend or may need another
# try, and in HTTP/2 of answers that wait for a client. Past it, those who send more have to wait.
HELD_BYTES_MAX: Final = 16 * 1024 * 1024

_HEX: Final = [b"%02x" % number for number in range(256)]


class _Codes(Slots[tuple[bytes, int]]):
    """Counters by method and status. Clients can make up methods: those share one place."""

    __slots__ = ()

    def __missing__(self, key: tuple[bytes, int]) -> int:
        method, status = key
        return super().__missing__(key) if method in METHODS or not method else self[b"", status]


class WorkerState:
    """What every exchange of this worker uses: clocks, counters, log, names."""

    buffers: BufferSpace  # The server's, which knows how many workers share.

    def __init__(
        self, loop: asyncio.AbstractEventLoop, meters: Meters, rng: random.Random, worker: int
    ) -> None:
        self.loop = loop
        self.meters = meters
        self.view = meters.view
        self.rng = rng
        self.worker = worker
        self.deadlines = Deadlines(loop)
        self.via = b"lb"
        self.log: AccessLogWriter | None = None
        self.failed = RecentExchanges().failed  # The log's as soon as there is one.
        self.log_wants_head = False
        self.error_pages: dict[tuple[str, int], str] = {}  # by listener and status
        self.room = HELD_BYTES_MAX  # for bodies: what is left of it, or less than nothing
        self.budget = Budget()  # for all that HTTP/2 clients make us hold
        self.date = b""
        # By which somebody's connection began last, and where.
        self.begun: tuple[Listener | None, RequestHead | None] = None, None
        self.wall_offset = 0.0  # what to add to the monotonic clock for seconds since 1970
        # 32 hexadecimal digits, as nginx's: OpenSearch 3.5 refuses requests with any other id.
        self._id_stem = b"%018x%02x" % (rng.getrandbits(72), worker & 0xFF)
        self._id_start = b""  # all but the last two digits
        self._ids = 0
        self._failures: Slots[tuple[str, ...]] = Slots(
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
        """Bring the wall clock up to date: four times a second will do."""
        wall = clock_gettime(CLOCK_REALTIME)
        self.wall_offset = wall - now
        self.date = formatdate(wall, usegmt=True).encode()
        self.budget.review(now)
        self.meters.show()
        self._failures.clear()  # What left may lose its place to another.
        if self.log is not None:
            self.log.tick(now)

    def count_failure(self, record: Record) -> None:
        """Count a request that failed, by how and at whom."""
        tries, end = record.tries, record.end
        if end == "backend_reset" and tries:
            end = tries[-1][2]  # Which knows whether the connection was a kept one.
        method, code = method_label(record.method), str(record.status)
        key = record.upstream_name, record.backend_key, method, code, end
        self.view[self._failures[key]] += 1

    def next_request_id(self) -> bytes:
        """Return an id that no other request of this instance has."""
        number = self._ids
        self._ids = number + 1
        last = number & 0xFF
        if not last:
            self._id_start = b"%b%010x" % (self._id_stem, number >> 8)
        return self._id_start + _HEX[last]

    def render(self, reply: Reply, *, close: bool, method: bytes) -> bytes:
        """Return an answer of our own as octets."""
        return render(reply, name=self.via, date=self.date, close=close, method=method)


class RouteStats(Tally[tuple[bytes, int]]):
    """
    Counts the requests of one listener that match one route to one upstream; with their bounds.

    `name` is the route's; it and `upstream` are "" where there is none. Whoever adds a request,
    by method and status, adds its octets too.
    """

    __slots__ = (
        "_octets",
        "body_max",
        "bytes_in",
        "bytes_out",
        "cache",
        "chain",
        "connect_seconds",
        "files",
        "looks",
        "name",
        "timeout",
        "upgrade",
        "upstream",
    )

    def __init__(
        self,
        meters: Meters,
        listener: str,
        route: Route | None,
        upstream: str,
        chain: Chain | None = None,
        files: Callable[[Any, bytes], bool] | None = None,
        cache: Callable[[Any, float], bool] | None = None,
    ) -> None:
        self.files = files  # Answers an exchange by its target, where it can: `ServedFiles.answer`.
        self.looks = files is not None or cache is not None
        self.cache = cache  # The same by what was kept: `CacheView.answers`.
        self.chain = chain  # The plugins that requests pass, if any.
        self.name = route.name if route is not None else ""
        self.upstream = upstream
        self.body_max = route.body_max if route is not None else None
        upgrade = route.upgrade if route is not None else UPGRADE
        self.upgrade = frozenset(token.encode() for token in upgrade)
        self.timeout = route.timeout if route is not None else 0.0
        place = {"listener": listener, "route": self.name}
        codes = _Codes(
            lambda key: meters.counter(
                "lb_requests_total",
                **place,
                upstream=upstream,
                method=method_label(key[0]),
                code=str(key[1]),
            ),
            [(b"GET", code) for code in CODES_AT_ONCE],
        )
        seconds = meters.histogram(
            "lb_request_duration_seconds", route=self.name, upstream=upstream
        )
        super().__init__(meters, codes, seconds)
        self.connect_seconds = meters.histogram("lb_backend_connect_seconds", upstream=upstream)
        self.bytes_in = self.bytes_out = 0  # since the last tick
        self._octets = (
            meters.counter("lb_request_bytes_total", **place),
            meters.counter("lb_response_bytes_total", **place),
        )

    def show(self) -> None:
        super().show()
        into, out = self._octets
        self.view[into] += self.bytes_in
        self.view[out] += self.bytes_out
        self.bytes_in = self.bytes_out = 0
