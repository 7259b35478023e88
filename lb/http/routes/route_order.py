"""The order of precedence among the routes that match a request."""

from lb.http.routes.client_networks import count_addresses
from lb.http.routes.route_patterns import header_cookie_query_patterns, normalise_path_pattern
from lb.http.routes.value_patterns import PatternKind
from lb.model import DENIED, Route

ConditionRank = tuple[int, int, int, int, int, int, str]
PathRank = tuple[int, int, int, ConditionRank]


def rank_conditions(route: Route) -> ConditionRank:
    """Return the sort key for routes with the same host and path. The first route wins."""
    patterns = [pattern for _, pattern in header_cookie_query_patterns(route)]
    inexact = [each for each in patterns if each.kind not in (PatternKind.EXACT, PatternKind.NETWORK)]
    return (
        -(bool(route.listeners) + bool(route.methods) + len(patterns)),
        len(inexact),
        -sum(len(each.text) for each in inexact if each.kind is not PatternKind.REGEX),
        sum(each.kind is PatternKind.PRESENT for each in inexact),
        "GET" in route.methods or "HEAD" not in route.methods,  # A route for HEAD wins over one for GET.
        count_addresses(route.clients) if route.clients else 0,
        route.name,
    )


def route_precedence(route: Route) -> tuple[int, int, PathRank]:
    """Return a sort key for precedence, assuming that the route's most specific host matches."""
    exact = any(host[:2] != "*." for host in route.hosts)
    longest = 0 if exact else max((len(host) for host in route.hosts), default=0)
    host_class = 0 if exact else 1 if route.hosts else 2
    return host_class, -longest, path_precedence(route)


def path_precedence(route: Route) -> PathRank:
    """Return a sort key for precedence among the routes of one host."""
    path = normalise_path_pattern(route.path) or ""
    path_class = 3 if path == "/" else {"=": 0, "/": 1, "~": 2, "": 3}[path[:1]]
    if route.refusal == DENIED:
        path_class = -1
    priority = route.priority if path[:1] == "~" else 0
    return path_class, -priority, -len(path), rank_conditions(route)
