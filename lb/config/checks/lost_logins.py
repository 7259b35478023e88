"""Rejects a route that takes requests from a protected route, and neither repeats nor skips its checks."""

from collections.abc import Iterable, Iterator
from itertools import chain

from lb.config.checks.pattern_edges import are_disjoint
from lb.config.checks.protection import access_checks, access_control, check_key, entries_named, own_checks
from lb.config.checks.route_nesting import RouteNesting
from lb.config.checks.route_pairs import TooManyComparisonsError, overriding_pairs
from lb.config.sections.plugin_sections import PluginEntry
from lb.config.sections.schema import Route
from lb.config.source.findings import ConfigFinding, Fix, error_at_key
from lb.config.values.value_errors import quote_value
from lb.http.routes.match import CLIENT_AUTH


def find_lost_logins(nesting: RouteNesting) -> Iterator[ConfigFinding]:
    """Yield an error for each such check, and for each name in a flat route's `skip` that skips nothing."""
    guards = [each for each in nesting.paths() if own_checks(each.route)]
    config, routes = nesting.config, nesting.routes
    pairs = chain(
        overriding_pairs(config, routes, [each for each in guards if not each.route.site]),
        # A site's routes compete only with each other, and their number has no limit.
        overriding_pairs(config, routes, [each for each in guards if each.route.site], is_limited=False),
    )
    # For each route, the guards that it outranks, and whether their paths may really overlap.
    # Any guard permits `skip`, so that operators need not predict what `are_disjoint` can prove.
    outranked: dict[str, dict[str, bool]] = {}
    try:
        for guard, taker in pairs:
            own = outranked.setdefault(taker.name, {})
            own[guard.name] = own.get(guard.name) or not are_disjoint(guard.path, taker.path)
    except TooManyComparisonsError as error:
        yield error.finding()
        return
    for name, own in outranked.items():
        yield from _lost_checks(nesting, name, own)
    for name, route in nesting.config.route.items():
        if route.skip and not route.site:  # A site resolves these names while it is expanded.
            yield from _unused_names(name, route, [nesting.routes[each] for each in outranked.get(name, ())])


def _lost_checks(nesting: RouteNesting, name: str, guards: dict[str, bool]) -> Iterator[ConfigFinding]:
    route = nesting.routes[name]
    lost = {guard: lost_entries(nesting.routes[guard], route) for guard in guards}
    skipped = {id(each) for each in _skipped(nesting, route, list(chain.from_iterable(lost.values())))}
    for guard in (each for each, overlaps in guards.items() if overlaps):
        problem = f"this route takes requests from {guard if route.site else f'route.{guard}'}, without"
        for entry in (each for each in lost[guard] if id(each) not in skipped):
            yield error_at_key(
                ("route", name),
                f"{problem} its {entry.use} plugin",
                _hint(entry, route),
                Fix("skip", entry.id or entry.use),
            )
        if nesting.routes[guard].client_auth == "require" and not _decides_on_certificates(route):
            confirmation = 'client_auth = "none"' if route.site else 'skip = "client_auth"'
            hint = f'add client_auth = "require", or confirm it with {confirmation}'
            fix = None if route.site else Fix("skip", CLIENT_AUTH)
            yield error_at_key(("route", name), f"{problem} requiring a client certificate", hint, fix)


def lost_entries(guard: Route, route: Route) -> list[PluginEntry]:
    """Return the access control that `guard` does not have from its site, and that `route` lacks."""
    entries, repeated = access_control(guard.plugins), access_checks(route)
    return [each for each in entries if not each.owner and check_key(each) not in repeated]


def _skipped(nesting: RouteNesting, route: Route, lost: list[PluginEntry]) -> Iterable[PluginEntry]:
    if not route.site:
        return (each for each in lost if not {each.id, each.use}.isdisjoint(route.skip))
    # A name that has removed an entry of the site does not also confirm the loss of another.
    kept = {each.owner for each in route.plugins}
    removed = [each for each in nesting.routes[route.site].plugins if each.owner not in kept]
    return (each for name in route.skip for each in entries_named(name, [*removed, *lost]))


def _decides_on_certificates(route: Route) -> bool:
    if route.client_auth == "require":
        return True
    if route.site:
        return CLIENT_AUTH in route.model_fields_set and CLIENT_AUTH not in route.inherited
    return CLIENT_AUTH in route.skip


def _hint(lost: PluginEntry, route: Route) -> str:
    skip = f"skip = {quote_value(lost.id or lost.use)}"
    if any(each.use == lost.use and not each.owner for each in route.plugins):
        return (
            f"this route's {lost.use} has other settings, so it may admit other clients; repeat the plugin"
            f" with the same settings, or confirm the replacement with {skip}"
        )
    return f"repeat the plugin here, or confirm it with {skip}"


def _unused_names(name: str, route: Route, guards: list[Route]) -> Iterator[ConfigFinding]:
    entries = (each for guard in guards for each in access_control(guard.plugins))
    used = {known for each in entries for known in (each.id, each.use)}
    if route.client_auth != "require" and any(each.client_auth == "require" for each in guards):
        used.add(CLIENT_AUTH)
    for wanted in sorted(set(route.skip) - used):
        message = f"skip has no effect, because this route overrides no route with {quote_value(wanted)}"
        hint = "remove it; global and listener plugins cannot be skipped"
        yield error_at_key(("route", name, "skip"), message, hint)
