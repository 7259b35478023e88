"""Warnings about shadowed routes, and other routes whose requests go to an unexpected place."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from typing import Final

from lb.config.checks.route_overlap import redirects_everything
from lb.config.sections.schema import Route
from lb.http.routes.route_patterns import normalise_path_pattern, parent_paths
from lb.http.routes.runtime_hosts import describe_host
from lb.http.routes.value_patterns import ValuePattern

# `_LITERAL_PREFIX` matches a regex's literal prefix. `_NESTED` matches the escapes, classes and
# groups in which "|" is not a top-level alternation.
_LITERAL_PREFIX: Final = re.compile(r"~\^((?:[\w/~%-]|\\[^\w])+)")
_NESTED: Final = re.compile(r"\\.|\[\^?\]?[^]]*\]?|\([^()]*\)")

_RoutesByPrefix = dict[tuple[str, str | None], list[tuple[str, Route]]]  # The key is a host and a prefix.


def find_shadowed_routes(routes: Mapping[str, Route]) -> Iterator[str]:
    """Yield a warning for each shadowed route, naming the winning route and a fix."""
    yield from _shadowed_by_host(routes)
    prefixes: _RoutesByPrefix = {}
    for name, route in routes.items():
        for path in route.path:
            for host in route.host or [""] if path[0] == "/" else ():
                prefixes.setdefault((host, normalise_path_pattern(path)), []).append((name, route))
    yield from _shadowed_by_prefix(routes, prefixes)
    yield from _leaving_a_mount(routes, prefixes)


def _shadowed_by_host(routes: Mapping[str, Route]) -> Iterator[str]:
    """
    Find routes for a path on all hosts that a host's catch-all route shadows.

    With an ACME challenge path, the mistake goes unnoticed until a certificate renewal fails.
    """
    catch_alls = {
        name: route
        for name, route in routes.items()
        if route.host
        and set(route.paths()) <= {None, "/"}
        and not (route.method or route.header or route.cookie or route.query)
    }
    for name, route in routes.items():
        if route.host or route.site or route.internal or set(route.paths()) & {None, "/"}:
            continue
        for other, winner in catch_alls.items():
            if not route.listener or not winner.listener or {*route.listener} & {*winner.listener}:
                fix = "add the route to that site" if winner.site else f"list the hosts in route.{name} too"
                yield (
                    f"route.{name} has no host, so {winner.key_path(other)} takes precedence for every path"
                    f" on {describe_host(winner.host[0])}; to change that, {fix}"
                )
                break


def _shadowed_by_prefix(routes: Mapping[str, Route], prefixes: _RoutesByPrefix) -> Iterator[str]:
    """Find regex routes that another route's prefix shadows. In nginx the regex would win."""
    for name, route in routes.items():
        for path in route.path:
            for prefix in _covering_prefixes(path):
                candidates = prefixes.get(("".join(route.host[:1]), prefix), ())
                if winner := next((other for other, each in candidates if _shadows(each, route)), ""):
                    yield (
                        f'{route.key_path(name)}: "{path}" never matches, because the prefix "{prefix}" of'
                        f" {routes[winner].key_path(winner)} takes precedence over regular expressions;"
                        f" {_how_to_replace_prefix(prefix, routes[winner])}"
                    )
                    break


def _how_to_replace_prefix(prefix: str, route: Route) -> str:
    advice = f'write that prefix as ["={prefix}", "~^{prefix.replace(".", "[.]")}/"]'
    if route.files is None or route.inherits_destination:
        return advice
    advice += "; Accord then looks up the whole path in files, so"
    if route.upstream is not None:  # A rewrite would also change the path that the application sees.
        return f'{advice} set files on both routes to a directory that contains "{prefix[1:]}"'
    return f'{advice} give both routes the plugin {{ use = "rewrite", strip_prefix = "{prefix}" }}'


def _leaving_a_mount(routes: Mapping[str, Route], prefixes: _RoutesByPrefix) -> Iterator[str]:
    """Find routes that inherit their site's destination below the prefix of a route with another one."""
    for name, route in routes.items():
        if not route.inherits_destination or redirects_everything(route):
            continue
        for path in route.path:
            prefix, other = next(_enclosing_mounts(route, path, prefixes), ("", ""))
            if other and _has_other_content(routes[other], prefix, route):
                mount = routes[other]
                keys = ["files"] if mount.files else []
                keys += [f'upstream = "{each}"' for each in mount.upstream_names()[:1]]
                yield (
                    f'{route.key_path(name)}: requests for "{path}" go to the site\'s destination, although'
                    f" the enclosing route {mount.key_path(other)} has other"
                    f" {'files' if mount.files else 'backends'}; to use those, set {' and '.join(keys)} here"
                    " and repeat any rewrite, or else name the site's upstream or files here"
                )
                break


def _enclosing_mounts(route: Route, path: str, prefixes: _RoutesByPrefix) -> Iterator[tuple[str, str]]:
    """Yield the prefix and name of each route around `path` with its own destination, innermost first."""
    normal = normalise_path_pattern(path) or "/"
    for prefix in sorted([normal.removeprefix("="), *parent_paths(normal)], key=len, reverse=True):
        for name, other in prefixes.get(("".join(route.host[:1]), prefix or "/"), ()):
            if other.site == route.site and not other.inherits_destination and _shadows(other, route):
                yield prefix, name


def _has_other_content(mount: Route, prefix: str, route: Route) -> bool:
    """Whether `mount` serves `prefix` from other backends or files than those that `route` inherits."""
    if mount.upstream not in (None, route.upstream):
        return True
    if mount.files is None or mount.internal:
        return False
    return route.files is None or os.path.normpath(mount.files) != os.path.normpath(route.files + prefix)


def _covering_prefixes(path: str) -> Iterator[str]:
    """Yield the path prefixes, other than "/", that cover every match of a regex."""
    start = _LITERAL_PREFIX.match(path)
    if start is None:
        return
    text, rest = start[1], path[start.end() :]
    if rest[:1] in ("*", "?", "{"):
        text = text[:-1]  # The quantifier may make the last character optional.
    outside, before = path, ""
    while outside != before:
        outside, before = _NESTED.sub("", outside), outside
    if "|" in outside:
        return
    text = re.sub(r"\\(.)", r"\1", text)
    for end, char in enumerate(text):
        if char == "/" and end:
            yield text[:end]


def _shadows(winner: Route, route: Route) -> bool:
    """Whether, paths aside, `winner` matches every request of `route` at the same precedence."""
    for wanted, given in ((winner.listener, route.listener), (winner.matched_methods(), route.method)):
        if wanted and not (given and set(given) <= set(wanted)):
            return False
    same_level = bool(winner.host) == bool(route.host) and set(route.host) <= set(winner.host)
    tables = ((winner.header, route.header), (winner.cookie, route.cookie), (winner.query, route.query))
    return same_level and all(
        name in given and ValuePattern(pattern).covers(ValuePattern(given[name]))
        for wanted, given in tables
        for name, pattern in wanted.items()
    )
