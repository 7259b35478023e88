"""Decides for which server names (SNI) a listener with `client_auth = "request"` asks for a certificate."""

from typing import Final

from lb.http.routes.host_patterns import patterns_that_cover
from lb.http.routes.runtime_hosts import RuntimeHosts
from lb.model import Route
from lb.net.cidr import is_network

_ANY_HOST: Final = "*"
_NO_NAME: Final = ""


class ClientCertHosts:
    """
    The host names of one listener whose requests can reach a route that requires a client certificate.

    This protects nothing, because a client can send any server name. The route checks each request.
    """

    def __init__(self, runtime: RuntimeHosts) -> None:
        self._runtime = runtime
        self._protected: set[str] = set()
        self._fully_routed: set[str] = set()  # No request for these falls through to a less specific host.

    def add(self, route: Route) -> None:
        """Add one of the listener's routes."""
        if route.requires_client_cert:
            self._protected.update(route.hosts or [_ANY_HOST])
            if any(is_network(host.strip("[]")) for host in route.hosts):
                self._protected.add(_NO_NAME)  # Clients send no server name for an IP address (RFC 6066 3).
        elif route.path in (None, "/") and not route.methods and not route.value_patterns():
            self._fully_routed.update(route.hosts)

    @property
    def is_empty(self) -> bool:
        """Whether no route requires a certificate."""
        return not self._protected

    def includes(self, name: str) -> bool:
        """Whether a server name needs a certificate. It is lower-case and has no final dot, or it is ""."""
        for pattern in patterns_that_cover(self._runtime.pattern_for(name)):
            if pattern in self._protected:
                return True
            if pattern in self._fully_routed:
                return False
        return _ANY_HOST in self._protected
