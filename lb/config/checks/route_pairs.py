"""Pairs each protecting route with the routes that take precedence over it and serve its requests."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from lb.config.checks.protection import access_checks, own_checks
from lb.config.checks.route_index import Checks, RouteIndex, Scope, scopes_of
from lb.config.checks.route_models import RoutePath, paths_of
from lb.config.checks.route_overlap import may_share_requests
from lb.config.sections.schema import Config, Route
from lb.config.source.findings import ConfigFinding, error_at_key
from lb.http.routes.route_patterns import host_matches

COMPARISONS_MAX: Final = 200_000  # Pairs of routes, so that thousands on one host still load quickly.


class TooManyComparisonsError(Exception):
    """The routes from `guard` on have not been compared."""

    def __init__(self, guard: RoutePath) -> None:
        self.guard = guard

    def finding(self) -> ConfigFinding:
        """Return the config error for a check that must be complete."""
        message = f"checking that no route avoids this one would take over {COMPARISONS_MAX:,} comparisons"
        return error_at_key(("route", self.guard.name), message, "list several paths in each route")


def overriding_pairs(
    config: Config, routes: Mapping[str, Route], guards: Sequence[RoutePath], *, is_limited: bool = True
) -> Iterator[tuple[RoutePath, RoutePath]]:
    """
    Yield each guard with each path of `routes` that outranks it, unless their literal starts differ.

    A route that repeats all checks of a guard with access control, and skips nothing, is omitted.

    Raises:
        TooManyComparisonsError: With `is_limited`, more than `COMPARISONS_MAX` pairs of routes compete.
    """
    sites = {each.route.site for each in guards}
    serving = {
        name: each
        for name, each in routes.items()
        if each.site in sites and each.respond is None and not each.internal
    }
    index = RouteIndex(paths_of(serving), lambda each: scopes_of(each) + _destinations(config, each), _checks)
    compared: set[tuple[str, str]] = set()
    for guard in guards:
        # A route for a more specific host is another application, unless it has the same destination.
        has_many_hosts = not guard.route.host or any(each[0] == "*" for each in guard.route.host)
        destinations = _destinations(config, guard.route) if has_many_hosts else []
        required = own_checks(guard.route) if guard.route.respond is None else frozenset()
        for other in index.near(guard, destinations, lacking=required):
            if other.rank >= guard.rank and not destinations:
                break  # The remaining routes rank lower still, and have no more specific host.
            if is_limited:
                compared.add((guard.name, other.name))
            if len(compared) > COMPARISONS_MAX:
                raise TooManyComparisonsError(guard)
            if other.name != guard.name and _overrides(config, other, guard):
                yield guard, other


def _checks(route: Route) -> Checks:
    return frozenset() if route.skip else access_checks(route)


def _destinations(config: Config, route: Route) -> list[Scope]:
    """Return the scopes in which flat routes for different hosts can reach the same content."""
    reached = [] if route.site else [*config.destinations(route), route.files]
    return [("", f"to {each}") for each in reached if each]


def _overrides(config: Config, other: RoutePath, guard: RoutePath) -> bool:
    if not may_share_requests(other.conditions, guard.conditions):
        return False
    if other.rank < guard.rank and not set(scopes_of(guard.route)).isdisjoint(scopes_of(other.route)):
        return True
    hosts = guard.route.host
    shared = set(_destinations(config, guard.route)).intersection(_destinations(config, other.route))
    return bool(shared) and any(
        each not in hosts and (not hosts or any(host_matches(own, each) for own in hosts))
        for each in other.route.host
    )
