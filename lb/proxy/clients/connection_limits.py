"""Connection counts per listener and per client, for connection limits and their metrics."""

from __future__ import annotations

import logging
from time import monotonic
from typing import Final

from lb.telemetry.local_counters import Slots
from lb.telemetry.metrics import Meters

log = logging.getLogger(__name__)

LOG_AGAIN_S: Final = 60.0  # minimum interval between log lines for one refusal reason
# GOAWAY reasons that are the client's fault.
BLAMED: Final = frozenset(
    {"enhance_your_calm", "protocol_error", "flow_control_error", "frame_size_error",
     "compression_error", "stream_closed"}
)  # fmt: skip
TURNED_AWAY_MAX: Final = 1024  # over-limit clients that get a response; the rest are just closed


class ConnectionLimits:
    """
    Counts one listener's connections in one worker.

    The per-network table holds only networks with open connections, so `limits.connections` also
    bounds its size.
    """

    __slots__ = (
        "_accepted",
        "_by_network",
        "_came",
        "_gauge",
        "_goaways",
        "_listener",
        "_next_log_at",
        "_refused",
        "_resets",
        "_unlogged",
        "_view",
        "limits",
        "open",
        "streams",
        "turned_away",
    )

    def __init__(self, meters: Meters, listener: str) -> None:
        self.open = 0
        self.turned_away = 0  # connections over a limit that are still open
        self._came = 0  # connections accepted since the last tick
        self._gauge = meters.gauge("lb_connections", listener=listener)
        self._accepted = meters.counter("lb_connections_total", listener=listener)
        self._view = meters.view
        self._listener = listener
        self._by_network: dict[str, int] = {}
        self._next_log_at: dict[str, float] = {}
        self._unlogged: dict[str, int] = {}
        name = "lb_connections_refused_total"
        self._refused: Slots[str] = Slots(
            lambda reason: meters.counter(name, listener=listener, reason=reason)
        )
        self.limits: Slots[str] = Slots(
            lambda limit: meters.counter(
                "lb_limit_rejections_total", listener=listener, limit=limit
            )
        )
        self.streams = meters.counter("lb_http2_streams_total", listener=listener)
        self._resets: Slots[str] = Slots(
            lambda reason: meters.counter("lb_http2_resets_total", listener=listener, reason=reason)
        )
        self._goaways: Slots[str] = Slots(
            lambda reason: meters.counter(
                "lb_http2_goaways_total", listener=listener, reason=reason
            )
        )

    def admit(self) -> None:
        """Count an accepted connection."""
        self.open += 1
        self._came += 1

    def show(self) -> None:
        """Publish the counts to the shared metrics."""
        self._view[self._gauge] = self.open
        self._view[self._accepted] += self._came
        self._came = 0

    def turn_away(self, limit: str) -> None:
        """Count a refused connection that stays open to receive an error response."""
        self.turned_away += 1
        self._view[self._refused["limit" if limit == "connections" else limit]] += 1
        self.met(limit)

    def met(self, limit: str) -> None:
        """Count a rejection by a limit. `limit` is its config key under `limits`."""
        self._view[self.limits[limit]] += 1

    def enter(self, network: str, most: int) -> bool:
        """Count a connection from `network`, or return False if it already has `most`."""
        count = self._by_network.get(network, 0)
        if count >= most:
            return False
        self._by_network[network] = count + 1
        return True

    def leave(self, network: str) -> None:
        """Count the closing of a connection from `network`."""
        left = self._by_network[network] - 1
        if left:
            self._by_network[network] = left
        else:
            del self._by_network[network]

    @property
    def networks(self) -> int:
        """The number of networks with open connections, if a per-client limit is set."""
        return len(self._by_network)

    def count_reset(self, reason: str) -> None:
        """Count an HTTP/2 stream that either side reset."""
        self._view[self._resets[reason]] += 1

    def count_goaway(self, reason: str, address: str) -> None:
        """Count an HTTP/2 connection that we ended, and log it if the client is at fault."""
        self._view[self._goaways[reason]] += 1
        if reason in BLAMED:
            self._complain(reason, address, f"HTTP/2: {reason.replace('_', ' ')}", monotonic())

    def refuse(self, reason: str, address: str, detail: str, now: float) -> None:
        """Count a connection closed without a response, and log each reason once a minute."""
        self._view[self._refused[reason]] += 1
        self._complain(reason, address, detail, now)

    def _complain(self, reason: str, address: str, detail: str, now: float) -> None:
        if now < self._next_log_at.get(reason, 0.0):
            self._unlogged[reason] = self._unlogged.get(reason, 0) + 1
            return
        self._next_log_at[reason] = now + LOG_AGAIN_S
        more = self._unlogged.pop(reason, 0)
        log.warning(
            "listener %s: refused a connection from %s: %s%s",
            self._listener,
            address,
            detail,
            f" ({more} similar messages suppressed)" if more else "",
        )
