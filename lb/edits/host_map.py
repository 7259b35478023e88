"""
Finds the route of a config that serves a listener, a host and a kind of request.

The router answers that for one request. This module answers it for a whole pattern, such as a wildcard or a
path prefix, so that two configs can be compared. It follows the order of `lb.http.routes.routing`, except
that a regular expression or a set of conditions matches only itself.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from lb.config.sections.schema import Config, Route
from lb.http.routes.host_patterns import patterns_that_cover
from lb.http.routes.route_patterns import normalise_path_pattern
from lb.http.routes.runtime_hosts import HostRules, is_runtime_pattern
from lb.http.routes.value_patterns import redact_pattern_if_secret
from lb.model import DENIED, TCP, RuntimeHostConfig, RuntimeSite, runtime_pattern
from lb.registry.hosts import HostTable

ANY_HOST: Final = ""
DEFAULT_ROUTE: Final = ""  # Stands for a listener's default upstream.


class Requests(NamedTuple):
    """
    A kind of request.

    Attributes:
        path: A normalised path pattern.
        conditions: The route's other conditions for display, so secrets appear as `***`.
        hidden: The values of those secrets. They are compared, but never printed.
    """

    path: str = "/"
    conditions: str = ""
    hidden: tuple[str, ...] = ()

    def __str__(self) -> str:
        return ", ".join(filter(None, ("" if self.path == "/" else f"path {self.path}", self.conditions)))


ALL_REQUESTS: Final = Requests()
RouteTable = Mapping[Requests, str]  # The names of the routes of one host.


class HostMap:
    """
    The routes of a config.

    Attributes:
        tables: The routes by listener and host pattern. Hosts with the same routes share one table object.
        rules: Decides which runtime host names are served. It ignores the names of certificates.
    """

    def __init__(self, config: Config, runtime_hosts: HostTable) -> None:
        self._runtime_hosts = runtime_hosts
        self.tables = _build_tables(config)
        routes = config.route.values()
        sites = [
            RuntimeSite(each.site, tuple(each.runtime_hosts.allow)) for each in routes if each.runtime_hosts
        ]
        routed = {host for each in routes for host in each.host if not is_runtime_pattern(host)}
        self.rules = HostRules(RuntimeHostConfig(tuple(sites), tuple(sorted(routed))))

    def patterns_for(self, listener: str, host: str) -> tuple[str, ...]:
        """Return the host patterns whose routes a request for `host` can reach, in order of precedence."""
        tables, found = self.tables.get(listener, {}), []
        for pattern in dict.fromkeys((*self._covering_patterns(host), ANY_HOST)):
            if pattern in tables:
                found.append(pattern)
                if ALL_REQUESTS in tables[pattern]:
                    break
        return tuple(found)

    def _covering_patterns(self, host: str) -> Iterator[str]:
        if is_runtime_pattern(host):
            yield host
            return
        yield from patterns_that_cover(host)
        if host in self._runtime_hosts:
            site = self._runtime_hosts[host].site
            if not self.rules.exclusion(host, site):
                yield runtime_pattern(site)


def find_route(tables: Sequence[RouteTable], requests: Requests) -> str | None:
    """Return the name of the first route in `tables` that serves all of these requests, if there is one."""
    paths = [requests.path]
    prefix = "" if requests.path.startswith("~") else requests.path.removeprefix("=")
    while prefix:
        paths.append(prefix)
        prefix = prefix.rpartition("/")[0]
    for table in tables:
        for path in (*paths, "/"):
            for kind in (Requests(path, requests.conditions, requests.hidden), Requests(path)):
                if (name := table.get(kind)) is not None:
                    return name
    return None


def _build_tables(config: Config) -> dict[str, dict[str, RouteTable]]:
    http_listeners = [name for name, each in config.listener.items() if each.protocol != TCP]
    names: dict[tuple[str, str], list[str]] = {}
    for name, route in config.route.items():
        for listener in route.listener or http_listeners:
            for host in route.host or [ANY_HOST]:
                names.setdefault((listener, host), []).append(name)
    tables: dict[str, dict[str, RouteTable]] = {name: {} for name in config.listener}
    shared: dict[tuple[str, ...], RouteTable] = {}
    for (listener, host), own in names.items():
        if (key := tuple(own)) not in shared:
            shared[key] = _build_table({name: config.route[name] for name in own})
        tables[listener][host] = shared[key]
    for name, settings in config.listener.items():
        if settings.upstream or config.implicit_upstream():
            tables[name][ANY_HOST] = {ALL_REQUESTS: DEFAULT_ROUTE, **tables[name].get(ANY_HOST, {})}
    return tables


def _build_table(routes: Mapping[str, Route]) -> RouteTable:
    def precedence(name: str) -> tuple[bool, ...]:
        route = routes[name]
        return route.passthrough, route.refusal == DENIED, bool(route.path), bool(route.listener)

    table = {}
    for name in sorted(routes, key=precedence):  # A later route replaces an earlier one.
        conditions, hidden = describe_conditions(routes[name])
        for path in routes[name].paths():
            table[Requests(normalise_path_pattern(path) or "/", conditions, hidden)] = name
    return table


def describe_conditions(route: Route) -> tuple[str, tuple[str, ...]]:
    """Return a route's conditions as `Requests.conditions` and `Requests.hidden`."""
    hidden = []
    parts = [f"method {' or '.join(sorted(route.method))}"] if route.method else []
    parts += [f"client {' or '.join(sorted(route.client))}"] if route.client else []
    headers = {name.lower(): value for name, value in route.header.items()}
    for kind, patterns in (("header", headers), ("cookie", route.cookie), ("query", route.query)):
        for name, value in sorted(patterns.items()):
            shown = redact_pattern_if_secret(name, value)
            parts.append(f"{kind} {name} = {shown}")
            if shown != value:
                hidden.append(value)
    return ", ".join([*parts, "internal"] if route.internal else parts), tuple(hidden)
