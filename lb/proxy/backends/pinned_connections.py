"""
Connection pinning for NTLM and Negotiate authentication.

These schemes authenticate a connection rather than a request (RFC 4559 6), so any later request on
that connection is served as the same user. A backend connection that has carried such
authentication is therefore reserved for its client connection until one of the two closes. All of
the client's requests to that upstream use it.

A connection is pinned when the client sends credentials, and not when the backend asks for them, which
would give every anonymous client its own connection.

A trusted proxy, such as a CDN, can send the requests of many clients on one connection. A pinned
connection is therefore also tied to the client's address, and is closed when another client appears.
"""

from typing import Final

from lb.proxy.backends.endpoint import LiveEndpoint
from lb.proxy.backends.http1 import BackendConnection
from lb.proxy.backends.upstream import LiveUpstream
from lb.proxy.interfaces.backend import BackendStream, PoolKey

PINNED_MAX: Final = 8  # pinned upstreams per client connection


class PinnedConnections:
    """The idle backend connections that are pinned to one client connection, one per upstream."""

    __slots__ = ("_address", "_pinned")

    def __init__(self) -> None:
        self._address = ""  # The client that has authenticated, or "" if its address is unknown.
        self._pinned: dict[str, tuple[LiveEndpoint, BackendConnection]] = {}

    def switch_to_client(self, address: str) -> None:
        """Close the connections of any other client. `address` is the request's `verified_address`."""
        if address != self._address or not address:
            self.close()
            self._address = address

    def pinned_endpoint(self, upstream: LiveUpstream) -> LiveEndpoint | None:
        """Return the endpoint that the client is pinned to, if it can still take requests."""
        entry = self._pinned.get(upstream.id)
        return entry[0] if entry is not None and upstream.can_serve_pinned(entry[0]) else None

    def pin(
        self, upstream: LiveUpstream, endpoint: LiveEndpoint, connection: BackendStream, now: float
    ) -> None:
        """Reserve a connection for the client's next request to `upstream`."""
        assert isinstance(connection, BackendConnection), "internal error: connection-level login on HTTP/2"
        self._close_pinned(upstream.id)
        if len(self._pinned) >= PINNED_MAX:
            self._close_pinned(next(iter(self._pinned)))
        if connection.pool.park_pinned_connection(connection, now):
            self._pinned[upstream.id] = endpoint, connection

    def acquire(
        self, upstream: LiveUpstream, endpoint: LiveEndpoint, pool_key: PoolKey, now: float
    ) -> BackendConnection | None:
        """Return the pinned connection if it is usable for `endpoint`, or else close it."""
        entry = self._pinned.pop(upstream.id, None)
        if entry is None:
            return None
        if (
            entry[0] is endpoint
            and entry[1].pool_key == pool_key
            and entry[1].pool.acquire_pinned(entry[1], now)
        ):
            return entry[1]
        entry[1].close()
        return None

    def close(self) -> None:
        """Close all pinned connections."""
        while self._pinned:
            self._pinned.popitem()[1][1].close()

    def _close_pinned(self, upstream: str) -> None:
        entry = self._pinned.pop(upstream, None)
        if entry is not None:
            entry[1].close()
