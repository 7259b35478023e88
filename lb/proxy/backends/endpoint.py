"""The runtime state of one endpoint in one worker."""

from __future__ import annotations

from collections import deque

from lb.balance.failure_penalty import FailedPlaces
from lb.balance.outlier import FAILURES_MAX, STATUS, Ejection
from lb.model import FAILING, Drain, Endpoint, Health, State, authority_of
from lb.proxy.backends.pool import Pool
from lb.proxy.sockets.deadlines import NEVER
from lb.telemetry.local_counters import Slots, Tally
from lb.telemetry.metrics import Meters


class LiveEndpoint:
    """
    An endpoint with its connection pool, health, in-flight request count and metrics.

    Allocating the metric series is the slowest part of creating an endpoint, and a thousand
    endpoints may be added together, so it is deferred. Call `begin_to_count` before the endpoint
    takes a request.
    """

    __slots__ = (
        "_gauges",
        "address",
        "answers",
        "authority",
        "backup",
        "cold",
        "counts",
        "ejection",
        "ejections",
        "errors",
        "failed_places",
        "failures",
        "full_weight",
        "health",
        "host",
        "id",
        "in_a_row",
        "in_flight",
        "key",
        "latency",
        "leaves_at",
        "name",
        "next_report_at",
        "place",
        "pool",
        "retries",
        "soft_at",
        "state",
        "trying",
        "weight",
    )

    answers: Tally[int]  # attempts by status class, with the time to first byte
    ejections: Slots[str]
    errors: Slots[str]
    retries: Slots[str]

    def __init__(self, endpoint: Endpoint, pool: Pool) -> None:
        self.key = endpoint.key
        self.address = endpoint.address
        self.place = "" if self.address == self.key else self.address  # for the access log
        self.pool = pool
        self.health = Health.UNCHECKED
        self.in_flight = 0  # includes the failed requests in `failed_places`
        self.failed_places = FailedPlaces()
        # consecutive failures of any kind; if non-zero, successes are reported too
        self.in_a_row = 0
        self.latency = 0.0
        self.leaves_at = NEVER  # while draining, when `drain.force` expires
        self.soft_at = NEVER  # while draining, when `drain.soft` expires
        self.cold = False  # new or out of service, so slow start applies
        # times of consecutive failures: see `is_outlier`
        self.failures: deque[float] = deque(maxlen=FAILURES_MAX)
        self.ejection: Ejection | None = None
        self.trying = False  # A trial request is in flight, which may end the ejection.
        self.next_report_at = 0.0  # rate limit for reports to the controller
        self.counts = False
        self.adopt(endpoint)

    def begin_to_count(self, upstream: str, meters: Meters) -> None:
        """Allocate the endpoint's metric series, unless that has been done."""
        if self.counts:
            return
        self.counts = True
        labels = {"upstream": upstream, "backend": self.key}
        total = "lb_backend_requests_total"
        classes = Slots(lambda n: meters.counter(total, **labels, code=f"{n}xx"), (2, 5))
        self.answers = Tally(
            meters, classes, meters.histogram("lb_backend_first_byte_seconds", **labels)
        )

        def counters(name: str, label: str, *at_once: str) -> Slots[str]:
            return Slots(lambda key: meters.counter(name, **labels, **{label: key}), at_once)

        self.errors = counters("lb_backend_errors_total", "kind", "connect", "reset", "timeout")
        self.retries = counters("lb_retries_total", "reason")
        self.ejections = counters("lb_ejections_total", "reason", "connect", STATUS)
        self._gauges = (
            meters.gauge("lb_backend_requests_in_flight", **labels),
            meters.gauge("lb_backend_connections", **labels, conn="idle"),
            meters.gauge("lb_backend_connections", **labels, conn="busy"),
        )

    def adopt(self, endpoint: Endpoint) -> None:
        """Apply the endpoint's settings from a config snapshot."""
        self.weight = self.full_weight = endpoint.weight
        self.state = endpoint.state
        self.backup = endpoint.backup
        self.host = endpoint.host
        self.id = endpoint.id  # the key for health status and ejections
        # Plugins know it by this name. It is the same in every worker and on every instance.
        self.name = f"{endpoint.key} {endpoint.address}" if endpoint.host else endpoint.key
        self.authority = authority_of(endpoint.address, endpoint.host)

    def show(self) -> None:
        """Update the gauges. This runs once per tick, to keep it off the request path."""
        if not self.counts:
            return
        view, (active, idle, busy) = self.answers.view, self._gauges
        view[active] = self.running
        view[idle] = self.pool.idle_count
        view[busy] = self.pool.busy_count

    def leave(self, now: float, drain: Drain | None) -> None:
        """Close idle connections and start the drain timers. `drain=None` sets no time limit."""
        self.pool.close_idle()
        if drain is None:
            self.leaves_at = self.soft_at = NEVER
        elif self.leaves_at == NEVER:
            self.leaves_at = now + drain.force
            self.soft_at = now + drain.soft

    @property
    def running(self) -> int:
        """The number of requests in flight, excluding `failed_places`."""
        return self.in_flight - self.failed_places.count

    @property
    def may_serve(self) -> bool:
        """Whether the endpoint is active and is not failing its health checks."""
        return self.state is State.ACTIVE and self.health not in FAILING

    def stay(self) -> None:
        """Cancel the drain timers."""
        self.leaves_at = self.soft_at = NEVER
