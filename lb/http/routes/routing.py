"""
Selects the route for a request from its listener, host, path, method, headers, cookies and query.

The most specific matching route wins. Routes are ranked by these criteria, in order:

1. Host: exact, longest wildcard, a site's runtime name, none.
2. Path: exact, longest prefix, regular expression (highest `priority`, then longest), "/", none.
3. The number of other conditions (listener, methods, each header, cookie and query parameter).
4. Their patterns: exact values, longest wildcard patterns, regular expressions, "*".
5. Name.

Within a host, the route for a site's `deny` comes before all others, and also matches the path
with its escapes decoded.

"/" ranks after regular expressions because it matches every path and would shadow them. Routes are
sorted when the router is built, so the first match wins. Exact paths and prefixes are dictionary
lookups. All regular expressions of a host are searched in one pass.

Paths are matched in their normal form (see `paths`), so that an alternative spelling cannot bypass
a rule. `ambiguity` checks the other ways in which a backend may read a request.
"""

from collections.abc import Collection, Iterator, Sequence
from zlib import crc32

from lb.http.routes.host_readings import other_host_readings
from lb.http.routes.maintenance import SitesInMaintenance
from lb.http.routes.match import NOT_FOUND, UNPROTECTED, Match, MatchKind
from lb.http.routes.route_explanation import MatchExplanation, explain_route
from lb.http.routes.route_order import route_precedence
from lb.http.routes.route_patterns import (
    applies_to_listener,
    decode_pattern,
    host_matches,
)
from lb.http.routes.route_tables import HostTable, PathTable, RouteConditions
from lb.http.routes.runtime_hosts import RuntimeHosts, is_runtime_pattern
from lb.http.routes.value_patterns import ValueLookup
from lb.model import DENIED, TCP, Listener, Respond, Route
from lb.net.cidr import Networks


class Router:
    """
    Finds the route for a request. It is built once per config, and only `runtime` and `maintenance` change.

    Attributes:
        client_networks: By site, or "" for flat routes, the networks of each distinct `client` condition.
        has_limited_paths: Whether a route with a path has a rate limit.
        maintenance: The sites whose routes count as protected because they are in maintenance mode.
    """

    __slots__ = (
        "_has_protected_routes",
        "_routes",
        "_runtime",
        "_sole_upstream",
        "_tables",
        "client_networks",
        "has_limited_paths",
        "maintenance",
    )

    def __init__(
        self,
        routes: Sequence[Route],
        listeners: Sequence[Listener],
        upstreams: Collection[str],
        runtime: RuntimeHosts | None = None,
    ) -> None:
        self.maintenance = SitesInMaintenance(())
        self._runtime = runtime or RuntimeHosts()
        self._routes: list[Route] = []
        self._has_protected_routes = False
        self.client_networks: dict[str, dict[tuple[str, ...], Networks]] = {}
        self.has_limited_paths = False
        self._tables = {
            each.name: HostTable(_default_match(each.upstream), self._runtime)
            for each in listeners
            if each.protocol != TCP
        }
        # Without any routes, a listener needs no `upstream` setting if there is only one upstream.
        self._sole_upstream = _default_match(implicit_upstream((), upstreams))
        for route in routes:
            self.add(route)

    def add(self, route: Route) -> None:
        """Add a route, so that a large router can be built in steps."""
        self._sole_upstream = NOT_FOUND
        if route.passthrough:
            return  # It selects connections and not requests; see `sni_routing`.
        rule = RouteConditions(route)
        rules = [rule]
        if route.refusal == DENIED and rule.path != (decoded := decode_pattern(rule.path)):
            rules.append(RouteConditions(route))
            rules[-1].path = decoded
        self._routes.append(route)
        if route.clients:
            self.client_networks.setdefault(route.site, {})[route.clients] = Networks(route.clients)
        self._has_protected_routes |= rule.match.is_bypassed_by(UNPROTECTED)
        if rule.path not in (None, "/") and rule.match.has_rate_limit_missing_from(UNPROTECTED):
            self.has_limited_paths = True
        for listener, table in self._tables.items():
            if applies_to_listener(route, listener):
                for each in rules:
                    table.add(route, each)

    def refuse_all(self, listener: str, response: Respond) -> None:
        """Replace all routes of an HTTP listener with one response. Call this after the last `add`."""
        if listener in self._tables:
            route = Route("", respond=response)  # Its requests are counted like those that match no route.
            self._tables[listener] = HostTable(Match(MatchKind.RESPOND, route), self._runtime)

    def index_patterns(self) -> Iterator[None]:
        """
        Compile the regular expressions before the first request needs them, and yield after each small step.

        Call this after the last `add`. It does not change which route a request gets.
        """
        for table in self._tables.values():
            for paths in table.path_tables():
                yield from paths.index_patterns()

    @property
    def has_protection(self) -> bool:
        """Whether any route refuses requests, controls access or is in maintenance mode."""
        return self._has_protected_routes or not self.maintenance.is_empty

    def tables_for_host(self, listener: str, host: str) -> list[PathTable]:
        """Return the path tables that `find` searches for a host, in order of precedence."""
        return self._tables[listener].tables_for_host(host)

    def find(self, listener: str, host: str, path: str, method: str, values: ValueLookup) -> Match:
        """Return the match of exactly this path, without considering other readings of it."""
        table = self._tables.get(listener)
        if table is None:
            return NOT_FOUND
        match = table.find(host, path, method, values)
        if match is not None:
            return match
        if table.has_methods:
            allow = table.allowed_methods(host, path, values)
            if allow:
                return Match(MatchKind.METHOD_NOT_ALLOWED, allow=allow)
        return self._sole_upstream if table.default is NOT_FOUND else table.default

    def match_for_all_requests(self, listener: str) -> Match | None:
        """Return the match that applies to every request on a listener, or None if it varies."""
        table = self._tables.get(listener)
        match = NOT_FOUND if table is None else table.match_for_all_requests()
        return self._sole_upstream if match is NOT_FOUND and table is not None else match

    def ignores_path(self, listener: str, host: str) -> bool:
        """Whether all paths of a host, in all their readings, have the same match."""
        for table in self.tables_for_host(listener, host):
            if table.match_for_all_paths() is None:
                return False
        return not other_host_readings(host)

    def explain(
        self, listener: str, host: str, path: str, method: str, values: ValueLookup
    ) -> list[MatchExplanation]:
        """Explain why each route does or does not match a request, in order of precedence."""
        name = self._runtime.pattern_for(host.removesuffix("."))
        return [
            explain_route(route, listener, name, path, method, values)
            for route in sorted(self._routes, key=route_precedence)
        ]


def implicit_upstream(routes: Sequence[Route], upstreams: Collection[str]) -> str | None:
    """Return the upstream of listeners that name none: the only one, in a config without routes."""
    return next(iter(upstreams)) if len(upstreams) == 1 and not routes else None


def pick_split_upstream(route: Route, key: bytes) -> str:
    """
    Return the upstream of a traffic split for `key`, consistently across workers and instances.

    The shares are consecutive intervals in config order, so a growing share retains its keys.
    """
    # The `hash` policy mixes the same checksum differently. With the same mixing, all clients in a
    # 1% share would go to one backend.
    point = ((crc32(key) ^ 0x5BD1E995) * 0xD6E8FEB86659FD93 >> 32 & 0xFFFFFFFF) / 2**32
    for upstream, share in route.split:
        point -= share
        if point < 0:
            return upstream
    return route.split[-1][0]  # Rounding can make the shares sum to slightly less than 1.


def _default_match(upstream: str | None) -> Match:
    return NOT_FOUND if upstream is None else Match(MatchKind.FORWARD, upstream=upstream)


def normalise_host(value: bytes | None) -> str:
    """Return a Host value in the form used for routing: lower case and without the port."""
    host = (value or b"").decode("latin-1").lower()
    if host.startswith("["):
        return host[: host.find("]") + 1]
    return host.partition(":")[0] if ":" in host else host


def routed_host(hosts: Sequence[str], host: str) -> str:
    """
    Return the host by which a request reached a route with `hosts`: its own, or a runtime placeholder.

    The result stays the same if the name is removed while the request is in flight.
    """
    if hosts and is_runtime_pattern(hosts[-1]) and not any(host_matches(each, host) for each in hosts):
        return hosts[-1]
    return host
