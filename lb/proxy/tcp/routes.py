"""A worker's routing tables, address restrictions and metrics for TCP connections."""

from collections.abc import Collection
from typing import Final

from lb.http.routes.runtime_hosts import RuntimeHosts
from lb.http.routes.sni_routing import SniRouter, build_sni_routers
from lb.model import Listener, WorkerConfig
from lb.net.cidr import Networks
from lb.telemetry.local_counters import CounterSlotsByLabel
from lb.telemetry.metric_names import TCP_METHOD
from lb.telemetry.metrics import MetricsWriter, OwnerKey

PREALLOCATED_CODES: Final = (200, 502, 503, 504)


class ByteCounter:
    """The bytes relayed in one direction since the last tick, and the slot of their metric."""

    __slots__ = ("count", "slot")

    def __init__(self, slot: int) -> None:
        self.slot = slot
        self.count = 0


class TcpRouteStats:
    """
    The metrics of one combination of listener, route and upstream. A connection counts as a request.

    Durations are left out of the latency histogram, where sessions of hours would hide the requests.
    """

    __slots__ = ("bytes_in", "bytes_out", "codes", "connect_seconds", "open")

    def __init__(self, meters: MetricsWriter, listener: str, route: str, upstream: str) -> None:
        labels = {"listener": listener, "route": route}
        self.open = 0  # The number of connections that use these metrics.
        self.bytes_in = ByteCounter(meters.counter("lb_request_bytes_total", **labels))
        self.bytes_out = ByteCounter(meters.counter("lb_response_bytes_total", **labels))
        self.connect_seconds = meters.histogram("lb_backend_connect_seconds", upstream=upstream)
        self.codes: CounterSlotsByLabel[int] = CounterSlotsByLabel(
            lambda code: meters.counter(
                "lb_requests_total", **labels, upstream=upstream, method=TCP_METHOD, code=str(code)
            ),
            PREALLOCATED_CODES,
        )


class TcpRoutes:
    """The part of the active config that applies to TCP listeners and passthrough routes."""

    def __init__(self, meters: MetricsWriter, runtime: RuntimeHosts) -> None:
        self._runtime = runtime
        self.routers: dict[str, SniRouter] = {}  # Only listeners that relay connections have one.
        self._meters = meters
        self._networks: dict[tuple[str, ...], Networks] = {}
        self._stats: dict[tuple[str, str, str], TcpRouteStats] = {}

    def install(
        self, config: WorkerConfig, listeners: Collection[Listener], upstreams: Collection[str]
    ) -> None:
        """Apply a config to new connections. `listeners` includes removed ones that still have clients."""
        previous = self.routers
        self.routers = build_sni_routers(config.routes, listeners, upstreams, self._runtime)
        for name in self.routers.keys() - {each.name for each in config.listeners}:
            # A removed listener must not adopt the only remaining upstream, which may be an HTTP application.
            if name not in previous or previous[name].default_upstream != self.routers[name].default_upstream:
                self.routers[name].default_upstream = None
        self._networks.clear()

    def is_allowed(self, address: str, allow: tuple[str, ...]) -> bool:
        """Whether the `allow` setting of a listener or route admits a client address."""
        if not allow:
            return True
        networks = self._networks.get(allow)
        if networks is None:
            networks = self._networks[allow] = Networks(allow)
        return address in networks

    def stats_for(self, listener: str, route: str, upstream: str) -> TcpRouteStats:
        """Return the metrics for these names. They stay valid until a tick finds `open` at 0."""
        key = (listener, route, upstream)
        stats = self._stats.get(key)
        if stats is None:
            stats = self._stats[key] = TcpRouteStats(self._meters, listener, route, upstream)
        return stats

    @property
    def labels_in_use(self) -> list[OwnerKey]:
        """The listeners and routes, including removed ones, whose metric series are still needed."""
        return [
            label
            for listener, route, _ in self._stats
            for label in (("listener", listener), ("route", route))
        ]

    def flush(self) -> None:
        """Publish the byte counts, so that long connections show their traffic while they are open."""
        view = self._meters.view
        for key, stats in tuple(self._stats.items()):
            for counter in (stats.bytes_in, stats.bytes_out):
                view[counter.slot] += counter.count
                counter.count = 0
            if not stats.open:
                del self._stats[key]  # If its route is removed, the slots will be reassigned.
