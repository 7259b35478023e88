"""
Draining of client connections when a worker shuts down gracefully.

A client that sends a request learns from the response that it must reconnect, and loses nothing.
Idle connections and tunnels are closed gradually during the second half of the drain period,
because thousands of simultaneous reconnects could overload whatever serves them next.
"""

from __future__ import annotations

from collections.abc import Collection
from heapq import nsmallest
from typing import TYPE_CHECKING, Final, TypeAlias

if TYPE_CHECKING:
    from lb.proxy.clients.http1 import ClientConnection
    from lb.proxy.clients.http2 import Http2Connection

    AnyClient: TypeAlias = ClientConnection | Http2Connection

STAY: Final = 0.5  # fraction of the drain period before the first connection is closed
LEFT: Final = 0.9  # fraction by which all are closed; the rest is for closing handshakes


def may_stay(most: int, share: float) -> int:
    """Return how many of `most` connections may remain after `share` of the drain period."""
    return int(most * min(1.0, max(0.0, (LEFT - share) / (LEFT - STAY))))


class Parting:
    """Closes idle connections within `idle` seconds, and tunnels within `tunnels` seconds."""

    def __init__(self, now: float, idle: float, tunnels: float) -> None:
        self._began = now
        self._idle, self._tunnels = idle, tunnels
        self._most_idle = self._most_tunnels = 0  # peak counts so far

    def go_on(self, clients: Collection[AnyClient], now: float) -> None:
        """Close the connections that are due at `now` (monotonic time)."""
        idle: list[AnyClient] = []
        tunnels: list[AnyClient] = []
        for client in clients:
            client.drain()
            if client.idle:
                idle.append(client)
            elif any(each.tunnels for each in client.exchanges):
                tunnels.append(client)
        self._most_idle = max(self._most_idle, len(idle))
        self._most_tunnels = max(self._most_tunnels, len(tunnels))
        passed = now - self._began
        surplus = len(idle) - may_stay(self._most_idle, passed / self._idle)
        # Close the longest idle first. A recently active client is likely to send another request,
        # and can then be told to reconnect in the response.
        for client in nsmallest(surplus, idle, key=lambda each: each.deadline):
            client.leave()
        surplus = len(tunnels) - may_stay(self._most_tunnels, passed / self._tunnels)
        for client in tunnels[:surplus]:
            client.kill("shutdown")
