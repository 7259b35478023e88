"""
Selects the route for a whole connection from its TLS server name (SNI).

This applies to TCP listeners, and to HTTP listeners that have a passthrough route. As for requests,
an exact name takes precedence over the longest wildcard, and that over a route without hosts.
"""

from collections.abc import Collection, Sequence

from lb.http.routes.host_readings import HOST_LENGTH_MAX
from lb.http.routes.routing import implicit_upstream
from lb.http.routes.runtime_hosts import RuntimeHosts
from lb.model import TCP, Listener, Route


class SniRouter:
    """
    The connection routes of one listener.

    Attributes:
        routes: The routes that take part. On an HTTP listener, these include the HTTP routes with
            hosts, so that `www.example.com` is terminated although `*.example.com` is passed through.
        default_upstream: The upstream for connections that match no route, or None.
        needs_hello: Whether the client's first bytes are needed. If not, the backend is connected
            immediately, because it may be the one that speaks first.
    """

    __slots__ = ("_by_host", "_runtime", "default_upstream", "needs_hello", "routes")

    def __init__(
        self,
        listener: Listener,
        routes: Sequence[Route],
        default_upstream: str | None,
        runtime: RuntimeHosts | None = None,
    ) -> None:
        self._runtime = runtime
        self.routes = sorted(routes, key=lambda route: (not route.passthrough, route.name))
        self.default_upstream = default_upstream
        self.needs_hello = listener.tls is not None or any(route.hosts for route in routes)
        # The keys are exact names, ".suffix" for a wildcard, and "" for a route without hosts.
        self._by_host: dict[str, Route] = {}
        for route in self.routes:
            for host in route.hosts or ("",):
                self._by_host.setdefault(host.removeprefix("*"), route)

    def find(self, name: str) -> Route | None:
        """Return the route for a lower-case name without a trailing dot. "" means no name."""
        if not name:
            return self._by_host.get("")
        if self._runtime is not None:
            name = self._runtime.pattern_for(name)
        route = self._by_host.get(name) if name[:1] != "." else None
        dot = name.find(".", 1)
        while route is None and dot > 0:
            route = self._by_host.get(name[dot:])
            dot = name.find(".", dot + 1)
        return self._by_host.get("") if route is None else route

    def is_passed_through(self, host: str) -> bool:
        """Whether connections for `host` go to a backend without TLS termination."""
        route = self.find(host[-HOST_LENGTH_MAX:].removesuffix("."))
        return route is not None and route.passthrough


def build_sni_routers(
    routes: Sequence[Route],
    listeners: Collection[Listener],
    upstreams: Collection[str],
    runtime: RuntimeHosts | None = None,
) -> dict[str, SniRouter]:
    """Return a router, by listener name, for each listener that relays connections."""
    routers = {}
    passthrough = {name for route in routes if route.passthrough for name in route.listeners}
    for listener in listeners:
        name = listener.name
        if listener.protocol == TCP:
            own = [route for route in routes if name in route.listeners]
            default = listener.upstream or implicit_upstream(routes, upstreams)
            routers[name] = SniRouter(listener, own, default)
        elif name in passthrough:
            own = [route for route in routes if name in (route.listeners or (name,))]
            by_host = [each for each in own if each.passthrough or each.hosts]
            routers[name] = SniRouter(listener, by_host, None, runtime)
    return routers
