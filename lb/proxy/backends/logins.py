"""
The backend connections over which one client has logged in.

NTLM and Negotiate log in a connection and not a request (RFC 4559 6): whoever is put on it next
is served as that user. So a connection that has carried such a login is its client's alone until
either of the two ends, and all that the client asks of that upstream goes over it.
"""

from __future__ import annotations

from typing import Final

from lb.proxy.backends.backend import Backend, Opening
from lb.proxy.backends.backend_http1 import BackendConnection
from lb.proxy.backends.endpoint import LiveEndpoint
from lb.proxy.backends.upstream import LiveUpstream

LOGINS_MAX: Final = 8  # upstreams that one client connection is logged in to


class Logins:
    """Holds those of one client connection while they are idle."""

    __slots__ = ("_kept",)

    def __init__(self) -> None:
        self._kept: dict[str, tuple[LiveEndpoint, BackendConnection]] = {}

    def endpoint(self, upstream: LiveUpstream) -> LiveEndpoint | None:
        """Return where the client has logged in, if that may still take requests."""
        kept = self._kept.get(upstream.name)
        return kept[0] if kept is not None and upstream.serves(kept[0]) else None

    def keep(
        self,
        upstream: LiveUpstream,
        endpoint: LiveEndpoint,
        connection: Backend,
        now: float,
    ) -> None:
        """Keep a connection for the next request to its upstream."""
        assert isinstance(connection, BackendConnection), (
            "an HTTP/2 stream has no connection-level authentication"
        )
        self._drop(upstream.name)
        if len(self._kept) >= LOGINS_MAX:
            self._drop(next(iter(self._kept)))
        if connection.pool.put_aside(connection, now):
            self._kept[upstream.name] = endpoint, connection

    def take(
        self, upstream: LiveUpstream, endpoint: LiveEndpoint, opening: Opening, now: float
    ) -> BackendConnection | None:
        """Return the connection to an endpoint; one to another is of no more use."""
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
        """Close all: their client has gone."""
        while self._kept:
            self._kept.popitem()[1][1].close()

    def _drop(self, upstream: str) -> None:
        kept = self._kept.pop(upstream, None)
        if kept is not None:
            kept[1].close()
