"""Connection counts per listener and per client, for connection limits and their metrics."""

from __future__ import annotations

import logging
from time import monotonic
from typing import Final

from lb.support.log_throttle import LogThrottle
from lb.telemetry.local_counters import CounterSlotsByLabel
from lb.telemetry.metrics import MetricsWriter

log = logging.getLogger(__name__)

LOG_INTERVAL_S: Final = 60.0  # minimum interval between log lines for one refusal reason
# GOAWAY reasons that are the client's fault.
CLIENT_FAULTS: Final = frozenset(
    {"enhance_your_calm", "protocol_error", "flow_control_error", "frame_size_error",
     "compression_error", "stream_closed"}
)  # fmt: skip
REJECTED_MAX: Final = 1024  # over-limit clients that get a response; the rest are just closed


class ConnectionCounters:
    """
    Counts one listener's connections in one worker.

    The per-network table holds only networks with open connections, so `limits.connections` also
    bounds its size.
    """

    __slots__ = (
        "_accepted",
        "_by_network",
        "_gauge",
        "_goaways",
        "_log_throttle",
        "_newly_accepted",
        "_refused",
        "_resets",
        "_view",
        "limits",
        "listener",
        "open",
        "rejected",
        "streams",
    )

    def __init__(self, meters: MetricsWriter, listener: str) -> None:
        self.open = 0
        self.rejected = 0  # connections over a limit that are still open
        self._newly_accepted = 0  # connections accepted since the last tick
        self._gauge = meters.gauge("lb_connections", listener=listener)
        self._accepted = meters.counter("lb_connections_total", listener=listener)
        self._view = meters.view
        self.listener = listener
        self._by_network: dict[str, int] = {}
        self._log_throttle = LogThrottle(LOG_INTERVAL_S)
        name = "lb_connections_refused_total"
        self._refused: CounterSlotsByLabel[str] = CounterSlotsByLabel(
            lambda reason: meters.counter(name, listener=listener, reason=reason)
        )
        self.limits: CounterSlotsByLabel[str] = CounterSlotsByLabel(
            lambda limit: meters.counter("lb_limit_rejections_total", listener=listener, limit=limit)
        )
        self.streams = meters.counter("lb_http2_streams_total", listener=listener)
        self._resets: CounterSlotsByLabel[str] = CounterSlotsByLabel(
            lambda reason: meters.counter("lb_http2_resets_total", listener=listener, reason=reason)
        )
        self._goaways: CounterSlotsByLabel[str] = CounterSlotsByLabel(
            lambda reason: meters.counter("lb_http2_goaways_total", listener=listener, reason=reason)
        )

    def count_accepted(self) -> None:
        """Count an accepted connection."""
        self.open += 1
        self._newly_accepted += 1

    def publish_metrics(self) -> None:
        """Publish the counts to the shared metrics."""
        self._view[self._gauge] = self.open
        self._view[self._accepted] += self._newly_accepted
        self._newly_accepted = 0

    def count_over_limit_connection(self, limit: str) -> None:
        """Count a refused connection that stays open to receive an error response."""
        self.rejected += 1
        self._view[self._refused["limit" if limit == "connections" else limit]] += 1
        self.count_limit_hit(limit)

    def count_limit_hit(self, limit: str) -> None:
        """Count a rejection by a limit. `limit` is its config key under `limits`."""
        self._view[self.limits[limit]] += 1

    def try_add_network_connection(self, network: str, limit: int) -> bool:
        """Count a connection from `network`, or return False if it already has `limit`."""
        count = self._by_network.get(network, 0)
        if count >= limit:
            return False
        self._by_network[network] = count + 1
        return True

    def remove_network_connection(self, network: str) -> None:
        """Count the closing of a connection from `network`."""
        remaining = self._by_network[network] - 1
        if remaining:
            self._by_network[network] = remaining
        else:
            del self._by_network[network]

    @property
    def network_count(self) -> int:
        """The number of networks with open connections, if a per-client limit is set."""
        return len(self._by_network)

    def count_stream_reset(self, reason: str) -> None:
        """Count an HTTP/2 stream that either side reset."""
        self._view[self._resets[reason]] += 1

    def count_goaway(self, reason: str, address: str) -> None:
        """Count an HTTP/2 connection that we ended, and log it if the client is at fault."""
        self._view[self._goaways[reason]] += 1
        if reason in CLIENT_FAULTS:
            self._log_refusal(reason, address, f"HTTP/2: {reason.replace('_', ' ')}", monotonic())

    def count_dropped_connection(self, reason: str, address: str, detail: str, now: float) -> None:
        """Count a connection closed without a response, and log each reason once a minute."""
        self._view[self._refused[reason]] += 1
        self._log_refusal(reason, address, detail, now)

    def _log_refusal(self, reason: str, address: str, detail: str, now: float) -> None:
        if not self._log_throttle.allow(now, reason):
            return
        suppressed = self._log_throttle.suppressed
        log.warning(
            "listener %s: refused a connection from %s: %s%s",
            self.listener,
            address,
            detail,
            f" ({suppressed} similar messages suppressed)" if suppressed else "",
        )
