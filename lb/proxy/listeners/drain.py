"""
Draining of client connections when a worker shuts down gracefully.

A client that sends a request learns from the response that it must reconnect, and loses nothing.
Idle connections, tunnels, event streams and TCP connections are closed gradually during the second half
of the drain period, because thousands of simultaneous reconnects could overload whatever serves them next.
"""

from collections.abc import Collection
from heapq import nsmallest
from typing import Final

from lb.proxy.clients.http1 import ClientConnection
from lb.proxy.serving.admission import AnyClient
from lb.proxy.tcp.client import TcpConnection

CLOSE_START: Final = 0.5  # fraction of the drain period before the first connection is closed
CLOSE_END: Final = 0.9  # fraction by which all are closed; the rest is for closing handshakes


def max_remaining_connections(peak: int, progress: float) -> int:
    """Return how many of `peak` connections may remain after `progress` of the drain period."""
    return int(peak * min(1.0, max(0.0, (CLOSE_END - progress) / (CLOSE_END - CLOSE_START))))


def _idle_deadline(client: AnyClient) -> float:
    """Return when an idle connection times out. With HTTP/1.1, `deadline` may be for an earlier step."""
    return (
        max(client.deadline, client.idle_until) if isinstance(client, ClientConnection) else client.deadline
    )


class ConnectionDrainer:
    """Closes idle connections within `idle` seconds, and tunnels within `tunnels` seconds."""

    def __init__(self, now: float, idle: float, tunnels: float) -> None:
        self._started = now
        self._idle_s, self._tunnels_s = idle, tunnels
        self._peak_idle = self._peak_tunnels = 0  # peak counts so far

    def close_due_connections(self, clients: Collection[AnyClient], now: float) -> None:
        """Close the connections that are due at `now` (monotonic time)."""
        idle: list[AnyClient] = []
        tunnels: list[AnyClient] = []
        for client in clients:
            client.drain()
            if client.idle:
                idle.append(client)
            elif isinstance(client, TcpConnection) or any(each.is_tunnel for each in client.exchanges):
                tunnels.append(client)
            elif {each.is_event_stream for each in client.exchanges} == {True}:
                tunnels.append(client)  # An HTTP/2 connection first finishes its other requests.
        self._peak_idle = max(self._peak_idle, len(idle))
        self._peak_tunnels = max(self._peak_tunnels, len(tunnels))
        elapsed = now - self._started
        surplus = len(idle) - max_remaining_connections(self._peak_idle, elapsed / self._idle_s)
        # Close the longest idle first. A recently active client is likely to send another request,
        # and can then be told to reconnect in the response.
        for client in nsmallest(surplus, idle, key=_idle_deadline):
            client.close_when_idle()
        surplus = len(tunnels) - max_remaining_connections(self._peak_tunnels, elapsed / self._tunnels_s)
        for client in tunnels[:surplus]:
            client.kill("shutdown")
