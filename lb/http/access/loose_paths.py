"""
Protects a path against backends that ignore letter case or a final slash (decision 13).

Express reads `/Admin/` as `/admin`, and many file servers read `/dump.sql/` as `/dump.sql`. A route
matches a path *loosely* if it matches with these differences, and with percent-encoding, ignored.

Other backends distinguish such paths, so a loose match can only add protection. It never selects
other backends, and never takes a plugin away from the request.
"""

from collections.abc import Callable, Sequence
from typing import Final

from lb.errors import ClientError
from lb.http.paths import normalise_path
from lb.http.routes.maintenance import SitesInMaintenance
from lb.http.routes.match import Match, MatchKind
from lb.http.routes.route_order import path_precedence
from lb.http.routes.route_patterns import loose_patterns, normalise_path_pattern
from lb.http.routes.route_tables import PathTable, RouteConditions
from lb.http.routes.value_patterns import ValueLookup
from lb.http.work_budget import STEP_WORK, charge_rules
from lb.model import Route

AMBIGUOUS_SPELLING: Final = (
    "the path is ambiguous: it differs from a protected path only in letter case, encoding, a final slash,"
    " the name of an index file or the text after a file's name"
)
_PRECEDENCE_WORK: Final = 10 * STEP_WORK  # For comparing the checks and the patterns of two routes.


def find_avoided_routes(
    tables: Sequence[PathTable],
    path: str,
    method: str,
    values: ValueLookup,
    match: Match,
    maintenance: SitesInMaintenance,
) -> list[Match]:
    """
    Return the routes that match a path loosely, and that have protection which a request lacks.

    Args:
        tables: The path tables of the request's host, in order of precedence.
        path: One reading of the request's path.
        method: The method, in upper case.
        values: Returns the values of a header, cookie or query parameter.
        match: The route that the request has selected.
        maintenance: The sites whose routes count as protected.
    """
    avoided: list[Match] = []
    for level, table in enumerate(tables):
        rules = table.loose_rules(path)
        if rules:
            found = _select(rules, _adds_protection, method, values, match, maintenance)
            avoided += _prevailing(found, level, tables, path, method, values)
    return avoided


def apply_rate_limits(
    tables: Sequence[PathTable],
    path: str,
    method: str,
    values: ValueLookup,
    match: Match,
    maintenance: SitesInMaintenance,
) -> Match:
    """
    Return a route that matches loosely and only adds a rate limit to `match`, or else `match`.

    A limit on `/login` would otherwise not slow down guessing at `/Login`. A rate limit keeps nothing
    secret, so it is no reason to reject a request. The arguments are those of `find_avoided_routes`.
    """
    for level, table in enumerate(tables):
        found = _select(table.loose_rules(path), _adds_rate_limit, method, values, match, maintenance)
        # `path` may be another reading than the one that selected `match`, so its own route counts too.
        own = [each for each in found if each is find_strictly(tables, path, method, values)[1]]
        for other in own + _prevailing(found, level, tables, path, method, values):
            if _has_better_limits(other, match) and _can_replace(other, match, maintenance):
                match = other
    return match


def _select(
    rules: list[RouteConditions],
    adds: Callable[[Match, Match, SitesInMaintenance], bool],
    method: str,
    values: ValueLookup,
    match: Match,
    maintenance: SitesInMaintenance,
) -> list[Match]:
    """Return the routes of those rules that add something to `match`, and whose conditions hold."""
    return [
        rule.match
        for rule in rules
        if rule.match is not match and adds(rule.match, match, maintenance) and rule.matches(method, values)
    ]


def _adds_protection(other: Match, match: Match, maintenance: SitesInMaintenance) -> bool:
    return maintenance.bypasses(match, other)


def _adds_rate_limit(other: Match, match: Match, maintenance: SitesInMaintenance) -> bool:
    return other.has_rate_limit_missing_from(match) and _can_replace(other, match, maintenance)


def _has_better_limits(other: Match, match: Match) -> bool:
    """Whether `other` adds a rate limit to those of `match`, or has its own for a more specific path."""
    if other.route is None or not other.has_rate_limit_missing_from(match):
        return False
    if match.route is None or not match.has_rate_limit_missing_from(other):
        return True
    return path_precedence(other.route) < path_precedence(match.route)


def apply_protection(match: Match, avoided: Sequence[Match], maintenance: SitesInMaintenance) -> Match:
    """
    Return the one of the `avoided` routes that handles a request in place of `match`.

    Raises:
        ClientError: Each of them has other backends, or lacks a check that another of the routes makes.
    """
    for other in sorted(avoided, key=lambda each: not each.is_denied):
        if other.kind is MatchKind.RESPOND:
            return other
    for other in avoided:
        if _can_replace(other, match, maintenance) and not any(
            maintenance.bypasses(other, each) for each in avoided
        ):
            return other
    raise ClientError(400, AMBIGUOUS_SPELLING)


def _can_replace(other: Match, match: Match, maintenance: SitesInMaintenance) -> bool:
    """Whether `other` forwards to the destination of `match`, and makes all of its checks."""
    return (
        other.kind is MatchKind.FORWARD
        and other.has_destination_of(match)
        and not match.has_plugin_missing_from(other)
        and not maintenance.bypasses(other, match)
    )


def _prevailing(
    found: list[Match], level: int, tables: Sequence[PathTable], path: str, method: str, values: ValueLookup
) -> list[Match]:
    """Return those loose matches from `tables[level]` that take precedence over the path's own route."""
    if not found:
        return found
    charge_rules(len(found), _PRECEDENCE_WORK)
    own_level, own_match = find_strictly(tables, path, method, values)  # This may try every route.
    if level > own_level:
        return []
    own = own_match.route if own_match is not None else None
    return [
        each
        for each in found
        if each.route is not None and _prevails(each.route, own, path, has_better_host=level < own_level)
    ]


def find_strictly(
    tables: Sequence[PathTable], path: str, method: str, values: ValueLookup
) -> tuple[int, Match | None]:
    """Return the match of exactly this path, with the position of its table. Without one, that is last."""
    for level, table in enumerate(tables):
        match = table.find(path, method, values)
        if match is not None:
            return level, match
    return len(tables), None


def _prevails(protected: Route, own: Route | None, path: str, *, has_better_host: bool) -> bool:
    """Whether a route that matches `path` loosely takes precedence over the one that matches it strictly."""
    if own is None:
        return True
    if _names_spelling(own, protected, path):
        return False
    return has_better_host or path_precedence(protected) < path_precedence(own)


def _names_spelling(own: Route, protected: Route, path: str) -> bool:
    """Whether the path of `own` spells out how `path` differs from a protected one, as `/API/` does."""
    if own.path is None or protected.path is None:
        return False
    if own.path[0] == "~":
        return own.path.casefold() == protected.path.casefold()
    if own.path[0] == "=" or normalise_path(own.path) == path:
        return True
    return protected.path[0] == "/" and _loose_length(protected) <= _loose_length(own)


def _loose_length(route: Route) -> int:
    return max([len(each) for each in loose_patterns(normalise_path_pattern(route.path))], default=0)
