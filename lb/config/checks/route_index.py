"""Finds the routes that compete with a route, so that no check compares all pairs of routes."""

import heapq
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from functools import cached_property
from itertools import groupby, product
from operator import attrgetter

from lb import model
from lb.config.checks.route_models import RoutePath
from lb.config.checks.route_overlap import directory_of, exact_values, is_below, paths_overlap, share_listener
from lb.config.sections.routes import Route
from lb.http.regex import compile_regex_set
from lb.http.routes.client_networks import NetworkIndex
from lb.http.routes.pattern_prefixes import common_start
from lb.http.routes.route_patterns import normalise_path_pattern, parent_paths

type Scope = tuple[str, str]
type Checks = frozenset[str]
type _Place = tuple[str, str]  # "pattern" with a pattern, or "in" or "below" with a directory.
type _Positions = dict[Checks, list[int]]


def scopes_of(route: Route) -> list[Scope]:
    """Return the keys that a route shares with those that compete for its requests."""
    hosts = route.host[:1] if route.site else route.host  # The routes of a site all have the same hosts.
    return [(route.site, each) for each in hosts or [""]]


class _Shelf:
    """
    The positions of the routes at one place.

    Routes for different values of a header, such as a tenant's name, or for different clients never compete.
    Each route is therefore listed under one such condition: once for each value, and once for any value.
    """

    def __init__(self) -> None:
        self._by_key: dict[str, dict[str | None, _Positions]] = {}

    def add(self, position: int, values: dict[str, tuple[str, ...]], checks: Checks) -> None:
        key, own = next(iter(values.items()), ("", ()))
        by_value = self._by_key.setdefault(key, {})
        for value in (*own, None):
            by_value.setdefault(value, {}).setdefault(checks, []).append(position)

    @cached_property
    def _networks(self) -> NetworkIndex:
        return NetworkIndex([each for each in self._by_key[model.CLIENT_KEY] if each is not None])

    def find(self, values: dict[str, tuple[str, ...]]) -> Iterator[_Positions]:
        for key, by_value in self._by_key.items():
            own = values.get(key, ())
            wanted = self._networks.overlapping(own) if key == model.CLIENT_KEY else own
            yield from (by_value[each] for each in (wanted if own else [None]) if each in by_value)


class RouteIndex:
    """
    Some paths of routes. A check lists only those that it cares about.

    A search yields routes with a common host and listener, lazily and in order of precedence. It omits
    most of those whose conditions exclude the subject's. The subject may have any path, and may be found too.

    Args:
        paths: The paths to list.
        scopes: Returns the keys under which a route is listed.
        checks: Returns a route's access control, by which `near` can omit it.
    """

    def __init__(
        self,
        paths: Iterable[RoutePath],
        scopes: Callable[[Route], list[Scope]] = scopes_of,
        checks: Callable[[Route], Checks] = lambda _: frozenset(),
    ) -> None:
        self._paths = sorted(paths, key=attrgetter("rank"))
        self._expressions = tuple(sorted({each.path or "" for each in self._paths if each.is_expression}))
        self._shelves: defaultdict[tuple[Scope, _Place], _Shelf] = defaultdict(_Shelf)
        for position, each in enumerate(self._paths):
            directory = directory_of(each.path)
            places = [("pattern", _normal(each.path)), ("in", directory)]
            places += (("below", parent) for parent in parent_paths(directory or "/"))
            values, own_checks = _values(each), checks(each.route)
            for key in product(scopes(each.route), places):
                self._shelves[key].add(position, values, own_checks)

    def __len__(self) -> int:
        return len(self._paths)

    def at(self, subject: RoutePath) -> Iterator[RoutePath]:
        """Yield the routes with the same pattern as `subject`."""
        return self._find(subject, [("pattern", _normal(subject.path))])

    def around(self, subject: RoutePath) -> Iterator[RoutePath]:
        """Yield the routes whose pattern is known to match every path of `subject`."""
        own, directory = _normal(subject.path), directory_of(subject.path)
        prefixes = (each or "/" for each in (directory, *parent_paths(directory or "/")))
        patterns = dict.fromkeys((own, *prefixes, *self._expressions_for(own)))
        found = self._find(subject, [("pattern", each) for each in patterns])
        return (each for each in found if is_below(own, each.path or "/"))

    def near(
        self, subject: RoutePath, scopes: Iterable[Scope] = (), *, lacking: Checks = frozenset()
    ) -> Iterator[RoutePath]:
        """
        Yield the routes whose pattern may match some path of `subject`.

        `scopes` adds to those of `subject`. A route that has all the checks in `lacking` is omitted.
        """
        directory = directory_of(subject.path)
        places = [("in", each) for each in (directory, *parent_paths(directory or "/"))]
        found = self._find(subject, [*places, ("below", directory)], scopes, lacking)
        return (each for each in found if paths_overlap(each.path, subject.path))

    def _expressions_for(self, pattern: str) -> list[str]:
        """Return the expressions that match the shortest path of a pattern, as any that encloses it does."""
        if not self._expressions:
            return []
        path = pattern[1:] if pattern[0] == "=" else common_start(pattern) or "/"
        return [self._expressions[each] for each in self._matching(path)]

    @cached_property
    def _matching(self) -> Callable[[str], list[int]]:
        return compile_regex_set(tuple(each[1:] for each in self._expressions)).matching

    def _find(
        self,
        subject: RoutePath,
        places: list[_Place],
        scopes: Iterable[Scope] = (),
        lacking: Checks = frozenset(),
    ) -> Iterator[RoutePath]:
        values = _values(subject)
        lists = [
            positions
            for key in product([*scopes_of(subject.route), *scopes], places)
            if key in self._shelves
            for by_checks in self._shelves[key].find(values)
            for checks, positions in by_checks.items()
            if not (lacking and lacking <= checks)
        ]
        found = (self._paths[position] for position, _ in groupby(heapq.merge(*lists)))
        return (each for each in found if share_listener(each.route, subject.route))


def _normal(pattern: str | None) -> str:
    return normalise_path_pattern(pattern) or "/"


def _values(subject: RoutePath) -> dict[str, tuple[str, ...]]:
    """Return the values, or networks, of which a request needs one for each key."""
    route = subject.conditions
    values: dict[str, tuple[str, ...]] = {key: (text,) for key, text in exact_values(route).items()}
    return values | {model.CLIENT_KEY: route.clients} if route.clients else values
