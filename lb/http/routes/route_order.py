"""The order of precedence among the routes that match a request."""

from __future__ import annotations

from lb.http.routes.route_patterns import decode_pattern, header_cookie_query_patterns, normalise_path_pattern
from lb.http.routes.value_patterns import PatternKind
from lb.model import DENIED, Route


def outranks(route: Route | None, other: Route | None) -> bool:
    """Whether `route` has a more specific host or path than `other`, however the paths are encoded."""
    if route is None or other is None:
        return route is not None
    return _decoded_precedence(route) < _decoded_precedence(other)


def _decoded_precedence(route: Route) -> tuple[int, int, int, int]:
    host_class, host_length, path_class, _, _ = route_precedence(route)
    path = decode_pattern(normalise_path_pattern(route.path)) or ""
    return host_class, host_length, path_class, -len(path)


def rank_conditions(route: Route) -> tuple[int, int, int, int, str]:
    """Return the sort key for routes with the same host and path. The first route wins."""
    patterns = [pattern for _, pattern in header_cookie_query_patterns(route)]
    inexact = [each for each in patterns if each.kind is not PatternKind.EXACT]
    return (
        -(bool(route.listeners) + bool(route.methods) + len(patterns)),
        len(inexact),
        -sum(len(each.text) for each in inexact if each.kind is not PatternKind.REGEX),
        sum(each.kind is PatternKind.PRESENT for each in inexact),
        route.name,
    )


def route_precedence(route: Route) -> tuple[int, int, int, int, tuple[int, int, int, int, str]]:
    """Return a sort key for precedence, assuming that the route's most specific host matches."""
    longest = max((len(host) for host in route.hosts if host[:2] == "*."), default=0)
    exact = any(host[:2] != "*." for host in route.hosts)
    host_class = 0 if exact else 1 if route.hosts else 2
    path = normalise_path_pattern(route.path) or ""
    path_class = 3 if path == "/" else {"=": 0, "/": 1, "~": 2, "": 3}[path[:1]]
    if route.refusal == DENIED:
        path_class = -1
    return host_class, -longest, path_class, -len(path), rank_conditions(route)
