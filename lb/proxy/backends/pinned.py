"""
Connection pinning for NTLM and Negotiate authentication.

These schemes authenticate a connection rather than a request (RFC 4559 6), so any later request on
that connection is served as the same user. A backend connection that has carried such
authentication is therefore reserved for its client connection until one of the two closes. All of
the client's requests to that upstream use it.
"""

from __future__ import annotations

from typing import Final

from lb.proxy.backends.connection import Backend, Opening
from lb.proxy.backends.endpoint import LiveEndpoint
from lb.proxy.backends.http1 import BackendConnection
from lb.proxy.backends.upstream import LiveUpstream

LOGINS_MAX: Final = 8  # pinned upstreams per client connection


class Logins:
    """The idle backend connections that are pinned to one client connection, one per upstream."""

    __slots__ = ("_kept",)

    def __init__(self) -> None:
        self._kept: dict[str, tuple[LiveEndpoint, BackendConnection]] = {}

    def endpoint(self, upstream: LiveUpstream) -> LiveEndpoint | None:
        """Return the endpoint that the client is pinned to, if it can still take requests."""
        kept = self._kept.get(upstream.name)
        return kept[0] if kept is not None and upstream.serves(kept[0]) else None

    def keep(
        self,
        upstream: LiveUpstream,
        endpoint: LiveEndpoint,
        connection: Backend,
        now: float,
    ) -> None:
        """Reserve a connection for the client's next request to `upstream`."""
        assert isinstance(connection, BackendConnection), (
            "internal error: connection-level login on HTTP/2"
        )
        self._drop(upstream.name)
        if len(self._kept) >= LOGINS_MAX:
            self._drop(next(iter(self._kept)))
        if connection.pool.put_aside(connection, now):
            self._kept[upstream.name] = endpoint, connection

    def take(
        self, upstream: LiveUpstream, endpoint: LiveEndpoint, opening: Opening, now: float
    ) -> BackendConnection | None:
        """Return the pinned connection if it is usable for `endpoint`, or else close it."""
        kept = self._kept.pop(upstream.name, None)
        if kept is None:
            return None
        if (
            kept[0] is endpoint
            and kept[1].opening == opening
            and kept[1].pool.take_back(kept[1], now)
        ):
            return kept[1]
        kept[1].close()
        return None

    def close(self) -> None:
        """Close all pinned connections, because the client has disconnected."""
        while self._kept:
            self._kept.popitem()[1][1].close()

    def _drop(self, upstream: str) -> None:
        kept = self._kept.pop(upstream, None)
        if kept is not None:
            kept[1].close()
