"""The host, path and value patterns of a single route. `routing` chooses among routes."""

from collections.abc import Iterable, Sequence

from lb.http.paths import decode_path, fold_case, normalise_path
from lb.http.regex import compile_regex
from lb.http.routes.client_networks import ClientLists
from lb.http.routes.host_readings import HOST_LENGTH_MAX
from lb.http.routes.value_patterns import ValuePattern, pattern_for
from lb.http.work_budget import charge_rules
from lb.model import CLIENT_KEY, PHP_INDEX, Route


def normalise_path_pattern(pattern: str | None) -> str | None:
    """
    Normalise a route's path pattern. The prefix `/v1/` becomes the equivalent `/v1`.

    Raises:
        ClientError: No valid request can have this path.
    """
    if pattern is None or pattern[:1] == "~":
        return pattern
    if pattern[:1] == "=":
        return "=" + normalise_path(pattern[1:])
    return normalise_path(pattern).rstrip("/") or "/"


def decode_pattern(normal: str | None) -> str | None:
    """Return a normalised path pattern in the spelling of `decode_path`."""
    return normal if normal is None or normal[0] == "~" else decode_path(normal)


def loose_patterns(normal: str | None) -> list[str]:
    """
    Return the patterns that match loosely what a normalised path pattern matches (see `loose_paths`).

    Exact paths and prefixes are decoded and case-folded. A pattern for all paths needs none.
    """
    if normal is None or normal in ("/", "=/"):
        return []
    if normal[0] == "~":
        return ["~(?i)" + normal[1:]]
    folded = fold_case(decode_path(normal) if "%" in normal else normal)
    return [folded.rstrip("/"), folded.rstrip("/") + "/"] if normal[0] == "=" else [folded]


def front_controller_of(pattern: str) -> str:
    """Return `/a/index.php` for a pattern of a page below it, such as `/a/index.php/admin`, or else ""."""
    text = pattern.replace("\\", "").replace("[.]", ".").lower()
    start, script, page = text.partition(f"/{PHP_INDEX}/")
    _, slash, directory = start.partition("/")
    return slash + directory + script[:-1] if page else ""


def parent_paths(normal: str | None) -> list[str]:
    """Return the paths above a normalised exact or prefix pattern: `/a/b` gives the empty path and `/a`."""
    if normal is None or normal == "/" or normal[0] == "~":
        return []
    path = normal.removeprefix("=")
    return [path[:end] for end, char in enumerate(path) if char == "/"]


def path_matches(pattern: str | None, path: str) -> bool:
    """Whether a normalised path matches a route's path pattern."""
    charge_rules(1)
    return normal_path_matches(normalise_path_pattern(pattern), path)


def normal_path_matches(normal: str | None, path: str) -> bool:
    """Like `path_matches`, for a pattern that is already normalised."""
    if normal is None:
        return True
    if normal[0] == "=":
        return path == normal[1:]
    if normal[0] == "~":
        return compile_regex(normal[1:]).matches(path)
    return normal in ("/", path) or path.startswith(normal + "/")


def host_matches(pattern: str, host: str) -> bool:
    """Whether a host matches an exact name or a `*.` wildcard."""
    host = host.removesuffix(".")
    if pattern[:2] == "*.":
        return len(pattern) <= len(host) <= HOST_LENGTH_MAX and host.endswith(pattern[1:])
    return host == pattern


def applies_to_listener(route: Route, listener: str) -> bool:
    """Whether a route takes requests from the listener with this name."""
    return not route.listeners or listener in route.listeners


def header_cookie_query_patterns(route: Route) -> list[tuple[str, ValuePattern]]:
    """Return a route's header, cookie, query and client conditions, each with its `ValueLookup` key."""
    return [(key, pattern_for(key, pattern)) for key, pattern in route.value_patterns()]


def find_route_conflicts(routes: Sequence[Route]) -> list[tuple[str, str]]:
    """
    Return the pairs of route names whose conditions are identical, which is a config error.

    Each route is paired only with its first duplicate, so 1,000 identical routes do not produce
    half a million errors.
    """
    by_conditions: dict[object, list[Route]] = {}
    for route in routes:
        conditions = (
            frozenset(route.hosts),
            normalise_path_pattern(route.path),
            frozenset(route.methods),
            frozenset(
                (key, each.kind, "" if key == CLIENT_KEY else each.text)
                for key, each in header_cookie_query_patterns(route)
            ),
        )
        by_conditions.setdefault(conditions, []).append(route)
    return [pair for group in by_conditions.values() if len(group) > 1 for pair in _conflicts_among(group)]


def _conflicts_among(routes: list[Route]) -> list[tuple[str, str]]:
    """Return the conflicts among routes that differ at most in their listeners and their clients."""
    found = []
    clients = ClientLists([each.clients for each in routes])
    for position, route in enumerate(routes):
        earlier: Iterable[int] = clients.ambiguous_before(position) if route.clients else range(position)
        for index in earlier:
            other = routes[index]
            if other.name == route.name:
                continue  # The route lists the same path twice.
            shared = set(route.listeners) & set(other.listeners)
            if shared or not route.listeners or not other.listeners:
                found.append((other.name, route.name))
                break
    return found
