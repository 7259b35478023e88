"""
Selects the route for a request from its listener, host, path, method and headers.

The most specific matching route wins. Routes are ranked by these criteria, in order:

1. Host: exact, longest wildcard, none.
2. Path: exact, longest prefix, longest regular expression, "/", none.
3. The number of other conditions (listener, methods, each header).
4. Name.

"/" ranks after regular expressions because it matches every path and would shadow them. Routes are
sorted when the router is built, so the first match wins. Exact paths and prefixes are dictionary
lookups; only regular expressions are tried one by one.

Paths are matched in their normal form (see `paths`), so that an alternative spelling cannot bypass
a rule.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Final
from zlib import crc32

from lb.errors import ClientError
from lb.http.paths import (
    has_other_readings,
    normalise,
    plainest,
    with_decoded_punctuation,
    without_parameters,
)
from lb.model import Listener, Route

Headers = Callable[[str], Sequence[str]]

TWO_ROUTES: Final = (
    "the path is ambiguous: it matches two routes, depending on how ;, %2F or \\ is interpreted"
)
ENCODED_ROUTE: Final = "the path matches a different route if its punctuation is percent-decoded"
_SPELT: Final = re.compile(r";|%2[5F]|%5C", re.IGNORECASE)
PROOF_LENGTH = 16  # A shorter header value is guessable, so it is not treated as a secret.
HOST_LENGTH_MAX: Final = 255  # The DNS limit (RFC 1035). Longer hosts match no wildcard.


class Kind(Enum):
    """What to do with a request."""

    FORWARD = "forward"
    RESPOND = "respond"
    METHOD_NOT_ALLOWED = "method_not_allowed"
    NOT_FOUND = "not_found"


@dataclass(frozen=True, slots=True)
class Match:
    """
    The result of routing. Each route has a prebuilt instance, so a lookup allocates nothing.

    `upstream` is None if the route has a traffic split; see `pick_share`.
    """

    kind: Kind
    route: Route | None = None
    upstream: str | None = None
    allow: tuple[str, ...] = ()

    def leads_as(self, other: Match) -> bool:
        """
        Whether both matches are equivalent. Routes compare by name: each path has its own copy.
        """
        one, two = (
            (each.kind, each.upstream, each.allow, each.route and each.route.name)
            for each in (self, other)
        )
        return one == two

    @property
    def is_spelt(self) -> bool:
        """
        Whether the route's own path has `;` or an ambiguous escape, which is then intentional.
        """
        path = self.route.path if self.route is not None else None
        return path is not None and _SPELT.search(path) is not None

    @property
    def names_encoded_punctuation(self) -> bool:
        """Whether the route's own path has an escape such as `%40`, which is then intentional."""
        path = (self.route.path or "").upper() if self.route is not None else ""
        return with_decoded_punctuation(path) != path

    def asks_more_than(self, other: Match) -> bool:
        """Whether `other` would forward the request without a plugin that this route applies."""
        if self.route is None or other.kind is not Kind.FORWARD:
            return False
        passed = other.route.plugins if other.route is not None else ()
        known = {(use.plugin, use.settings) for use in passed}
        return any((use.plugin, use.settings) not in known for use in self.route.plugins)


@dataclass(frozen=True, slots=True)
class Reason:
    """Why a route matches a request, or the first of its conditions that fails."""

    route: str
    matches: bool
    why: str


NOT_FOUND: Final = Match(Kind.NOT_FOUND)


class Router:
    """Finds the route for a request. A router is built once per config and has no other input."""

    __slots__ = ("_routes", "_tables")

    def __init__(
        self, routes: Sequence[Route], listeners: Sequence[Listener], upstreams: Collection[str]
    ) -> None:
        only = next(iter(upstreams)) if len(upstreams) == 1 and not routes else None
        self._routes = tuple(routes)
        self._tables = {
            listener.name: _HostTable(
                [route for route in routes if _serves(route, listener.name)],
                _default(listener.upstream or only),
            )
            for listener in listeners
        }

    def route(self, listener: str, host: str, path: str, method: str, headers: Headers) -> Match:
        """
        Route a request, and reject it if a backend could read it as belonging to another route.

        Args:
            listener: The name of the listener.
            host: The lower-case host, without a port.
            path: The normalised path, without a query.
            method: The method, as received.
            headers: Returns all values of a header, given its lower-case name.

        Raises:
            ClientError: Another interpretation of the path (see `reading`), or the upper-case
                method, would select a different route.
        """
        if has_other_readings(path):
            path = self.reading(listener, host, path, method, headers)
        match = self.find(listener, host, path, method, headers)
        if "%" in path:
            decoded = with_decoded_punctuation(path)
            if decoded != path:
                # Most backends decode `%40` to `@`, so it must not avoid a route for `/@staff/`.
                other = self.route(listener, host, decoded, method, headers)
                if not match.leads_as(other) and not match.names_encoded_punctuation:
                    raise ClientError(400, ENCODED_ROUTE)
        if not method.isupper():
            upper = method.upper()
            if not match.leads_as(self.find(listener, host, path, upper, headers)):
                raise ClientError(400, f"method names are case-sensitive: use {upper}")
        return match

    def reading(self, listener: str, host: str, path: str, method: str, headers: Headers) -> str:
        """
        Choose which interpretation of an ambiguous path to route by.

        Path parameters belong to the preceding segment, so `/shop;jsessionid=1` is routed as
        `/shop`.

        Raises:
            ClientError: A server could read the path as that of another route, or removing the
                parameters would bypass a plugin.
        """
        match = self.find(listener, host, path, method, headers)
        if match.is_spelt:
            return path
        bare = without_parameters(path)
        if bare != path:
            found = self.find(listener, host, bare, method, headers)
            if not match.leads_as(found):
                if match.asks_more_than(found):
                    raise ClientError(400, TWO_ROUTES)
                match, path = found, bare
        plain = plainest(path)
        if plain != path and not match.leads_as(self.find(listener, host, plain, method, headers)):
            raise ClientError(400, TWO_ROUTES)
        return path

    def find(self, listener: str, host: str, path: str, method: str, headers: Headers) -> Match:
        """Return the match of exactly this path, without considering other readings of it."""
        table = self._tables.get(listener)
        if table is None:
            return NOT_FOUND
        match = table.find(host, path, method, headers)
        if match is not None:
            return match
        if table.has_methods:
            allow = table.allowed(host, path, headers)
            if allow:
                return Match(Kind.METHOD_NOT_ALLOWED, allow=allow)
        return table.default

    def single(self, listener: str) -> Match | None:
        """Return the match that applies to every request on a listener, or None if it varies."""
        table = self._tables.get(listener)
        return NOT_FOUND if table is None else table.single

    def looks_at_headers(self, listener: str) -> bool:
        """Whether any route on the listener has a header condition."""
        table = self._tables.get(listener)
        return table is not None and table.has_headers

    def explain(
        self, listener: str, host: str, path: str, method: str, headers: Headers
    ) -> list[Reason]:
        """Explain why each route does or does not match a request, in order of precedence."""
        name = host.removesuffix(".")
        return [
            _reason(route, listener, name, path, method, headers)
            for route in sorted(self._routes, key=_rank_of_route)
        ]


def pick_share(route: Route, key: bytes) -> str:
    """
    Return the upstream of a traffic split for `key`, consistently across workers and instances.

    The shares are consecutive intervals in config order, so a growing share retains its keys.
    """
    # The `hash` policy mixes the same checksum differently. With the same mixing, all clients in a
    # 1% share would go to one backend.
    place = ((crc32(key) ^ 0x5BD1E995) * 0xD6E8FEB86659FD93 >> 32 & 0xFFFFFFFF) / 2**32
    for upstream, share in route.split:
        place -= share
        if place < 0:
            return upstream
    return route.split[-1][0]  # Rounding can make the shares sum to slightly less than 1.


def conflicts(routes: Sequence[Route]) -> list[tuple[str, str]]:
    """
    Return the pairs of route names whose conditions are identical, which is a config error.

    Each route is paired only with its first duplicate, so 1,000 identical routes do not produce
    half a million errors.
    """
    found = []
    alike: dict[object, list[Route]] = {}
    for route in routes:
        conditions = (
            frozenset(route.hosts),
            normal_pattern(route.path),
            frozenset(route.methods),
            frozenset(route.headers),
        )
        others = alike.setdefault(conditions, [])
        for other in others:
            if other.name == route.name:
                continue  # The route lists the same path twice.
            shared = set(route.listeners) & set(other.listeners)
            if shared or not route.listeners or not other.listeners:
                found.append((other.name, route.name))
                break
        others.append(route)
    return found


def normal_pattern(pattern: str | None) -> str | None:
    """
    Normalise a route's path pattern. The prefix `/v1/` becomes the equivalent `/v1`.

    Raises:
        ClientError: No valid request can have this path.
    """
    if pattern is None or pattern[:1] == "~":
        return pattern
    if pattern[:1] == "=":
        return "=" + normalise(pattern[1:])
    return normalise(pattern).rstrip("/") or "/"


# --- Tables -----------------------------------------------------------------------------------


class _Rule:
    """The method and header conditions of a route, checked after host and path have matched."""

    __slots__ = ("headers", "match", "methods", "open", "rank")

    def __init__(self, route: Route) -> None:
        self.methods = frozenset(route.methods)
        self.headers = route.headers
        self.open = not route.methods and not route.headers
        self.rank = (-_conditions(route), route.name)
        if route.respond is not None:
            self.match = Match(Kind.RESPOND, route)
        else:
            self.match = Match(Kind.FORWARD, route, route.upstream)

    def takes(self, method: str, headers: Headers) -> bool:
        return self.open or (
            (not self.methods or method in self.methods)
            and (not self.headers or self.fits(headers))
        )

    def fits(self, headers: Headers) -> bool:
        return all(value in headers(name) for name, value in self.headers)


_Rules = tuple[_Rule, ...]


class _Paths:
    """The routes of one host pattern, by path."""

    __slots__ = ("_any", "_exact", "_lengths", "_patterns", "_prefixes")

    def __init__(self, routes: Sequence[Route]) -> None:
        exact: dict[str, list[_Rule]] = {}
        prefixes: dict[str, list[_Rule]] = {}
        patterns: list[tuple[str, _Rule]] = []
        root: list[_Rule] = []
        anywhere: list[_Rule] = []
        for route in routes:
            rule, path = _Rule(route), normal_pattern(route.path)
            if path is None:
                anywhere.append(rule)
            elif path[0] == "=":
                exact.setdefault(path[1:], []).append(rule)
            elif path[0] == "~":
                patterns.append((path[1:], rule))
            elif path == "/":
                root.append(rule)
            else:
                prefixes.setdefault(path, []).append(rule)
        self._exact = {path: _ordered(rules) for path, rules in exact.items()}
        self._prefixes = {path: _ordered(rules) for path, rules in prefixes.items()}
        # Iterate over the configured prefix lengths, because a path may have thousands of segments.
        self._lengths = tuple(sorted({len(path) for path in prefixes}, reverse=True))
        patterns.sort(key=lambda pair: (-len(pair[0]), pair[1].rank))
        self._patterns = tuple((re.compile(pattern), rule) for pattern, rule in patterns)
        self._any = _ordered(root) + _ordered(anywhere)

    def find(self, path: str, method: str, headers: Headers) -> Match | None:
        rules = self._exact.get(path)
        if rules is not None:
            match = _first(rules, method, headers)
            if match is not None:
                return match
        for length in self._lengths:
            # A prefix must end before a slash or at the end of the path.
            if path[length : length + 1] in "/":
                rules = self._prefixes.get(path[:length])
                if rules is not None:
                    match = _first(rules, method, headers)
                    if match is not None:
                        return match
        for pattern, rule in self._patterns:
            if rule.takes(method, headers) and pattern.search(path):
                return rule.match
        return _first(self._any, method, headers) if self._any else None

    def all_for(self, path: str) -> Iterator[_Rule]:
        yield from self._exact.get(path, ())
        for length in self._lengths:
            if path[length : length + 1] in "/":
                yield from self._prefixes.get(path[:length], ())
        for pattern, rule in self._patterns:
            if pattern.search(path):
                yield rule
        yield from self._any

    def single(self) -> Match | None:
        """Return the match that applies to every path, or None if there is none."""
        if self._exact or self._patterns or self._prefixes:
            return None
        return self._any[0].match if self._any[0].open else None


class _HostTable:
    """The routes of one listener, by host."""

    __slots__ = (
        "_any", "_exact", "_suffixes", "default", "has_headers", "has_methods", "single",
    )  # fmt: skip

    def __init__(self, routes: Sequence[Route], default: Match) -> None:
        exact: dict[str, list[Route]] = {}
        suffixes: dict[str, list[Route]] = {}
        anywhere: list[Route] = []
        for route in routes:
            for host in route.hosts:
                if host[:2] == "*.":
                    suffixes.setdefault(host[1:], []).append(route)
                else:
                    exact.setdefault(host, []).append(route)
            if not route.hosts:
                anywhere.append(route)
        self._exact = {host: _Paths(some) for host, some in exact.items()}
        self._suffixes = {suffix: _Paths(some) for suffix, some in suffixes.items()}
        self._any = _Paths(anywhere) if anywhere else None
        self.default = default
        self.has_methods = any(route.methods for route in routes)
        self.has_headers = any(route.headers for route in routes)
        self.single: Match | None = None
        if not routes:
            self.single = default
        elif self._any is not None and not exact and not suffixes:
            self.single = self._any.single()

    def find(self, host: str, path: str, method: str, headers: Headers) -> Match | None:
        if self._exact or self._suffixes:
            if host[-1:] == ".":
                host = host[:-1]
            paths = self._exact.get(host)
            if paths is not None:
                match = paths.find(path, method, headers)
                if match is not None:
                    return match
            if self._suffixes:
                for paths in self._wildcards(host):
                    match = paths.find(path, method, headers)
                    if match is not None:
                        return match
        return self._any.find(path, method, headers) if self._any is not None else None

    def allowed(self, host: str, path: str, headers: Headers) -> tuple[str, ...]:
        """Return the methods of all routes whose other conditions match, for the Allow header."""
        name = host.removesuffix(".")
        places = [self._exact.get(name), *self._wildcards(name), self._any]
        methods: set[str] = set()
        for paths in places:
            if paths is not None:
                for rule in paths.all_for(path):
                    if rule.fits(headers):
                        methods |= rule.methods
        return tuple(sorted(methods))

    def _wildcards(self, host: str) -> Iterator[_Paths]:
        """Yield the path tables of the wildcards that match `host`, longest first."""
        dot = host.find(".", 1) if len(host) <= HOST_LENGTH_MAX else -1
        while dot > 0:
            paths = self._suffixes.get(host[dot:])
            if paths is not None:
                yield paths
            dot = host.find(".", dot + 1)


def _first(rules: _Rules, method: str, headers: Headers) -> Match | None:
    for rule in rules:
        if rule.open or rule.takes(method, headers):
            return rule.match
    return None


def _ordered(rules: list[_Rule]) -> _Rules:
    return tuple(sorted(rules, key=lambda rule: rule.rank))


def _serves(route: Route, listener: str) -> bool:
    return not route.listeners or listener in route.listeners


def _default(upstream: str | None) -> Match:
    return NOT_FOUND if upstream is None else Match(Kind.FORWARD, upstream=upstream)


def _conditions(route: Route) -> int:
    return bool(route.listeners) + bool(route.methods) + len(route.headers)


# --- Explaining -------------------------------------------------------------------------------


def _rank_of_route(route: Route) -> tuple[int, int, int, int, int, str]:
    """Return a sort key for precedence, assuming that the route's most specific host matches."""
    longest = max((len(host) for host in route.hosts if host[:2] == "*."), default=0)
    exact = any(host[:2] != "*." for host in route.hosts)
    host_class = 0 if exact else 1 if route.hosts else 2
    path = normal_pattern(route.path) or ""
    path_class = 3 if path == "/" else {"=": 0, "/": 1, "~": 2, "": 3}[path[:1]]
    length = -len(path)
    return host_class, -longest, path_class, length, -_conditions(route), route.name


def _reason(
    route: Route, listener: str, host: str, path: str, method: str, headers: Headers
) -> Reason:
    if against := _against(route, listener, host, path, method, headers):
        return Reason(route.name, False, against)
    conditions = [
        *(f"listener {name}" for name in route.listeners if name == listener),
        *([f"host {host}"] if route.hosts else []),
        *([f"path {route.path}"] if route.path is not None else []),
        *([f"method {method}"] if route.methods else []),
        *(f"header {name}: {told(value)}" for name, value in route.headers),
    ]
    return Reason(route.name, True, ", ".join(conditions) or "the route matches all requests")


def _against(
    route: Route, listener: str, host: str, path: str, method: str, headers: Headers
) -> str:
    """Describe the first condition of a route that fails, or return "" if all of them hold."""
    if not _serves(route, listener):
        return f"the route requires listener {' or '.join(route.listeners)}, not {listener}"
    if route.hosts and not any(host_fits(pattern, host) for pattern in route.hosts):
        return f"the route requires host {' or '.join(route.hosts)}, not {host or 'none'}"
    if not path_fits(route.path, path):
        return f"the route requires path {route.path}, not {path}"
    if route.methods and method not in route.methods:
        return f"the route requires method {' or '.join(route.methods)}, not {method}"
    for name, value in route.headers:
        if value not in headers(name):
            return (
                f"the route requires header {name} to be {told(value)}, not "
                f"{', '.join(headers(name)) or 'none'}"
            )
    return ""


def told(value: str) -> str:
    """Return a route's expected header value for display, masked if it could be a secret."""
    return value if len(value) < PROOF_LENGTH else "***"


def host_in(value: bytes | None) -> str:
    """Return a Host value in the form used for routing: lower case and without the port."""
    host = (value or b"").decode("latin-1").lower()
    return host[: host.find("]") + 1] if host[:1] == "[" else host.partition(":")[0]


def host_fits(pattern: str, host: str) -> bool:
    """Whether a host matches an exact name or a `*.` wildcard."""
    host = host.removesuffix(".")
    if pattern[:2] == "*.":
        return len(pattern) <= len(host) <= HOST_LENGTH_MAX and host.endswith(pattern[1:])
    return host == pattern


def path_fits(pattern: str | None, path: str) -> bool:
    """Whether a normalised path matches a route's path pattern."""
    normal = normal_pattern(pattern)
    if normal is None:
        return True
    if normal[0] == "=":
        return path == normal[1:]
    if normal[0] == "~":
        return re.search(normal[1:], path) is not None
    return normal in ("/", path) or path.startswith(normal + "/")
