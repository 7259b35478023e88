"""One endpoint live in one worker: what is known of it, and what runs there."""

from __future__ import annotations

from collections import deque

from lb.balance.failed_places import FailedPlaces
from lb.balance.outlier import FAILURES_MAX, STATUS, Ejection
from lb.model import FAILING, Drain, Endpoint, Health, State, authority_of
from lb.proxy.backends.pool import Pool
from lb.proxy.sockets.deadlines import NEVER
from lb.telemetry.metrics import Meters
from lb.telemetry.tally import Slots, Tally


class LiveEndpoint:
    """
    An endpoint with its pool, its running exchanges, and its counters' places.

    Those take longer to find than all else of an endpoint, and a thousand may come at once: see
    to it by `begin_to_count` before it works on a request.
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

    answers: Tally[int]  # by class of status; of a try, with the time to the first byte
    ejections: Slots[str]
    errors: Slots[str]
    retries: Slots[str]

    def __init__(self, endpoint: Endpoint, pool: Pool) -> None:
        self.key = endpoint.key
        self.address = endpoint.address
        self.place = "" if self.address == self.key else self.address  # for who reads logs
        self.pool = pool
        self.health = Health.UNCHECKED
        self.in_flight = 0  # with those of `failed_places`
        self.failed_places = FailedPlaces()
        self.in_a_row = 0  # failures of any kind; not 0 while each of its answers matters
        self.latency = 0.0
        self.leaves_at = NEVER  # when its last exchanges are cut, once it is leaving
        self.soft_at = NEVER  # when they are asked to end
        self.cold = False  # out, or not here yet: it is to start slowly
        self.failures: deque[float] = deque(maxlen=FAILURES_MAX)  # in a row: see `is_outlier`
        self.ejection: Ejection | None = None
        self.trying = False  # a request is on its way that decides whether it comes back
        self.next_report_at = 0.0  # what is to be said of it has been said
        self.counts = False
        self.adopt(endpoint)

    def begin_to_count(self, upstream: str, meters: Meters) -> None:
        """Have its series made, if it has none yet."""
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
        """Take on what an edition says of it."""
        self.weight = self.full_weight = endpoint.weight
        self.state = endpoint.state
        self.backup = endpoint.backup
        self.host = endpoint.host
        self.id = endpoint.id  # what verdicts and ejections know it by
        # Plugins know it by this name. It is the same in every worker and on every instance.
        self.name = f"{endpoint.key} {endpoint.address}" if endpoint.host else endpoint.key
        self.authority = authority_of(endpoint.address, endpoint.host)

    def show(self) -> None:
        """Write the gauges: at each tick, not at each request."""
        if not self.counts:
            return
        view, (active, idle, busy) = self.answers.view, self._gauges
        view[active] = self.running
        view[idle] = self.pool.idle_count
        view[busy] = self.pool.busy_count

    def leave(self, now: float, drain: Drain | None) -> None:
        """Take no more requests; what runs is asked to end, and cut, when `drain` says so."""
        self.pool.close_idle()
        if drain is None:
            self.leaves_at = self.soft_at = NEVER
        elif self.leaves_at == NEVER:
            self.leaves_at = now + drain.force
            self.soft_at = now + drain.soft

    @property
    def running(self) -> int:
        """Return how many requests it works on."""
        return self.in_flight - self.failed_places.count

    @property
    def may_serve(self) -> bool:
        """Whether neither people nor its checks are against it."""
        return self.state is State.ACTIVE and self.health not in FAILING

    def stay(self) -> None:
        """Be in use, as before."""
        self.leaves_at = self.soft_at = NEVER
