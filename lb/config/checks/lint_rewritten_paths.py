"""Warns if a `rewrite` avoids a site's rules in a way that `rewrite_guards` does not refuse."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from lb.config.checks.route_overlap import access_checks
from lb.config.sections.routes import Route
from lb.config.sections.upstreams import Upstream


def find_rewrites_to_repeated_backends(
    routes: Mapping[str, Route], upstreams: Mapping[str, Upstream]
) -> Iterator[str]:
    """
    Yield a warning for each route that rewrites paths for a backend that its site has in two upstreams.

    Workers apply a rule to a rewritten path only within one upstream, and each `backends` key makes one.
    """
    for own in _rewriting_sites(routes):
        plainest: dict[tuple[str, str], str] = {}  # For each server, the route with the fewest rewrites.
        for name, route in sorted(own.items(), key=lambda item: len(_path_changes(item[1]))):
            for server in _servers(route, upstreams):
                plainest.setdefault(server, name)
        for name, route in own.items():
            for other_name in sorted({plainest[each] for each in _servers(route, upstreams)}):
                other = own[other_name]
                if (
                    set(route.upstream_names()).isdisjoint(other.upstream_names())
                    and len(_path_changes(other)) < len(_path_changes(route))
                    and any(_is_stricter(each, route, other) for each in own.values())
                ):
                    yield (
                        f"{route.key_path(name)} rewrites paths for a backend that"
                        f" {other.key_path(other_name)} has in another upstream, so clients can avoid the"
                        " site's rules for those paths; let both use one upstream, such as the site's"
                    )
                    break


def _rewriting_sites(routes: Mapping[str, Route]) -> list[dict[str, Route]]:
    """Return the routes of each site in which a `rewrite` changes paths."""
    sites: dict[str, dict[str, Route]] = {
        route.site: {} for route in routes.values() if route.site in routes and _path_changes(route)
    }
    for name, route in routes.items():
        if route.site in sites and route.host == routes[route.site].host and not route.internal:
            sites[route.site][name] = route
    return [each for each in sites.values() if each]


def _servers(route: Route, upstreams: Mapping[str, Upstream]) -> set[tuple[str, str]]:
    """Return the address of each of a route's backends, with the setting that selects its virtual host."""
    used = [upstreams[name] for name in route.upstream_names() if name in upstreams]
    return {(backend.address, each.host_header) for each in used for backend in each.backends or ()}


def _is_stricter(guard: Route, route: Route, owner: Route) -> bool:
    """Whether `guard` refuses requests, or has a check for the upstream of `owner` that `route` lacks."""
    if guard.responds_with_error():
        return bool(guard.path)
    shares_upstream = not set(guard.upstream_names()).isdisjoint(owner.upstream_names())
    return shares_upstream and not access_checks(guard) <= access_checks(route)


def _path_changes(route: Route) -> list[Mapping[str, object]]:
    """Return the settings of each of a route's rewrites that changes the path."""
    rewrites = [each.settings for each in route.plugins if each.use == "rewrite"]
    return [each for each in rewrites if any(map(each.get, ("match", "strip_prefix", "add_prefix")))]
