"""The tables in which `routing` looks up a route by its host and path."""

from bisect import insort
from collections.abc import Iterator
from typing import Final

from lb.http.paths import decode_path, fold_case
from lb.http.regex import RegexSet, compile_regex_set
from lb.http.routes.host_readings import HOST_LENGTH_MAX
from lb.http.routes.match import UNPROTECTED, Match, MatchKind
from lb.http.routes.pattern_prefixes import common_start
from lb.http.routes.route_order import PathRank, path_precedence
from lb.http.routes.route_patterns import (
    front_controller_of,
    header_cookie_query_patterns,
    loose_patterns,
    normalise_path_pattern,
    parent_paths,
)
from lb.http.routes.runtime_hosts import RuntimeHosts, is_runtime_pattern
from lb.http.routes.value_patterns import ValueLookup
from lb.http.work_budget import STEP_WORK, active_budget, charge, charge_rules, remembered
from lb.model import Route

UNNAMED_PATH: Final = "/%01"  # No route names this segment.
PATTERNS_PER_SET_MAX: Final = 500  # Building a set pauses the worker.


class RouteConditions:
    """The method and value conditions of a route, checked after host and path have matched."""

    __slots__ = ("match", "methods", "path", "patterns", "rank", "unconditional")

    def __init__(self, route: Route) -> None:
        self.path = normalise_path_pattern(route.path)
        self.methods = frozenset(route.methods)
        self.patterns = header_cookie_query_patterns(route)
        for _, pattern in self.patterns:
            pattern.compile()
        self.unconditional = not route.methods and not self.patterns
        self.rank = path_precedence(route)
        if route.respond is not None:
            self.match = Match(MatchKind.RESPOND, route)
        else:
            self.match = Match(MatchKind.FORWARD, route, route.upstream)

    def matches(self, method: str, values: ValueLookup) -> bool:
        return self.unconditional or (
            (not self.methods or method in self.methods)
            and (not self.patterns or self.matches_values(values))
        )

    def matches_values(self, values: ValueLookup) -> bool:
        return all(pattern.matches(values(key)) for key, pattern in self.patterns)


_Rules = list[RouteConditions]  # In order of precedence.


class PathTable:
    """The routes of one host pattern, by path."""

    __slots__ = (
        "_any",
        "_denied",
        "_denied_starts",
        "_exact",
        "_index_starts",
        "_lengths",
        "_loose",
        "_parents",
        "_pattern_sets",
        "_patterns",
        "_prefixes",
        "front_controllers",
        "has_protected_routes",
        "names_index_file",
    )

    def __init__(self) -> None:
        self._exact: dict[str, _Rules] = {}
        self._prefixes: dict[str, _Rules] = {}
        # Iterate over the configured prefix lengths, because a path may have thousands of segments.
        self._lengths: tuple[int, ...] = ()
        self._patterns: list[tuple[str, RouteConditions]] = []
        self._pattern_sets: list[RegexSet] = []  # Each covers the next `PATTERNS_PER_SET_MAX` of `_patterns`.
        self._any: _Rules = []
        self._denied: PathTable | None = None
        self._denied_starts: tuple[str, ...] = ()  # Only paths with one of these starts need that lookup.
        self._loose: PathTable | None = None  # The routes that may protect, by their `loose_patterns`.
        self._parents: set[str] = set()  # The paths that have an exact or a prefix route below them.
        self._index_starts: tuple[str, ...] = ()  # The directories of the expressions that name an index.
        self.has_protected_routes = False
        self.names_index_file = False  # Whether a route that may protect could be one for an index file.
        self.front_controllers: list[str] = []  # The scripts below which such a route names a page.

    def add(self, rule: RouteConditions) -> None:
        self.has_protected_routes |= rule.match.is_bypassed_by(UNPROTECTED)
        if rule.match.is_denied:
            if self._denied is None:
                self._denied = PathTable()
            self._denied._insert(rule, rule.path)
            path = rule.path or "/"
            self._denied_starts += ("" if path[0] == "~" else path.removeprefix("="),)
        else:
            self._insert(rule, rule.path)
        for pattern in loose_patterns(rule.path) if rule.match.may_protect else []:
            if self._loose is None:
                self._loose = PathTable()
            self._loose._insert(rule, pattern)
            self.names_index_file |= "index" in pattern.lower()
            if pattern[0] == "~" and "index" in pattern.lower():
                start = common_start(rule.path or "/").partition("%")[0]
                self._index_starts += (start.rpartition("/")[0].lower(),)
            script = front_controller_of(pattern)
            if script and script not in self.front_controllers:
                self.front_controllers.append(script)

    def _insert(self, rule: RouteConditions, path: str | None) -> None:
        self._parents.update(parent_paths(path))
        if path is None or path == "/":
            insort(self._any, rule, key=_rank_of)
        elif path[0] == "~":
            insort(self._patterns, (path[1:], rule), key=lambda pair: pair[1].rank)
            self._pattern_sets = []
        elif path[0] == "=":
            insort(self._exact.setdefault(path[1:], []), rule, key=_rank_of)
        else:
            insort(self._prefixes.setdefault(path, []), rule, key=_rank_of)
            if len(path) not in self._lengths:
                self._lengths = tuple(sorted([*self._lengths, len(path)], reverse=True))

    def find(self, path: str, method: str, values: ValueLookup) -> Match | None:
        charge(STEP_WORK // 2 + 2 * len(method))  # A client can also make its method kilobytes long.
        denied = self._denied
        if denied is not None and (path.startswith(self._denied_starts) or "%" in path):
            match = denied._find_in_either_spelling(path, method, values)
            if match is not None:
                return match
        rules = self._exact.get(path)
        if rules is not None and (match := _first_match(rules, method, values)) is not None:
            return match
        for length in self._lengths:
            # A prefix must end before a slash or at the end of the path.
            if path[length : length + 1] in "/":
                rules = self._prefixes.get(path[:length])
                if rules is not None:
                    match = _first_match(rules, method, values)
                    if match is not None:
                        return match
        if self._patterns and (match := _first_match(self._pattern_rules(path), method, values)) is not None:
            return match
        return _first_match(self._any, method, values) if self._any else None

    def may_have_route_below(self, prefix: str) -> bool:
        """Whether two paths below `prefix` could match different routes. The root is empty."""
        if self._patterns or prefix in self._parents:
            return True
        if self._loose is not None and self._loose.may_have_route_below(fold_case(prefix)):
            return True
        return self._denied is not None and self._denied.may_have_route_below(prefix)

    def may_protect_index_of(self, directory: str) -> bool:
        """Whether a route may protect the index file of a decoded directory that has no final slash."""
        loose = self._loose
        folded = fold_case(directory)
        return loose is not None and (folded in loose._parents or folded.startswith(self._index_starts))

    def loose_rules(self, path: str) -> list[RouteConditions]:
        """Return the routes that may protect, and that match a path loosely (see `loose_paths`)."""
        loose = self._loose
        if loose is None:
            return []
        if active_budget() is None:  # Ordinary requests need no bound method and no copy.
            return loose._match_loosely(path)
        rules = remembered(loose._match_loosely, path)
        charge_rules(len(rules))
        return list(rules)

    def _match_loosely(self, path: str) -> list[RouteConditions]:
        charge(STEP_WORK + len(path))
        decoded = decode_path(path) if "%" in path else path
        rules = self._literal_rules(fold_case(decoded))
        if self._patterns:
            rules += self._loose_pattern_rules(path)
            if decoded != path:
                rules += self._loose_pattern_rules(decoded)
        return rules

    def _loose_pattern_rules(self, path: str) -> list[RouteConditions]:
        rules = self._pattern_rules(path)
        if path.endswith("/"):
            return rules + self._pattern_rules(path[:-1] or "/")
        with_slash = self._pattern_rules(path + "/")
        if not with_slash:
            return rules
        # `^/admin/` is also meant for `/admin`, but `/$` is meant for directories and not for every path.
        for_any_name = self._pattern_rules(path[: path.rfind("/")] + UNNAMED_PATH + "/")
        return rules + [each for each in with_slash if each not in for_any_name]

    def _find_in_either_spelling(self, path: str, method: str, values: ValueLookup) -> Match | None:
        match = self.find(path, method, values)
        return self.find(decode_path(path), method, values) if match is None and "%" in path else match

    def index_patterns(self) -> Iterator[None]:
        """Compile the regular expressions, which the first lookup otherwise does. Yield after each set."""
        for table in (self._denied, self._loose):
            if table is not None:
                yield from table.index_patterns()
        while self._compile_next_set():
            yield None

    def _compile_next_set(self) -> bool:
        """Compile one more set, or return False if the sets cover all expressions."""
        first = len(self._pattern_sets) * PATTERNS_PER_SET_MAX
        if first >= len(self._patterns):
            return False
        sources = [source for source, _ in self._patterns[first : first + PATTERNS_PER_SET_MAX]]
        self._pattern_sets.append(compile_regex_set(tuple(sources)))
        return True

    def rules_for_path(self, path: str) -> list[RouteConditions]:
        """Return all routes that match a path, except for `deny`, in order of precedence."""
        return self._literal_rules(path) + self._pattern_rules(path) + self._any

    def _literal_rules(self, path: str) -> list[RouteConditions]:
        rules = list(self._exact.get(path, ()))
        for length in self._lengths:
            if path[length : length + 1] in "/":
                rules.extend(self._prefixes.get(path[:length], ()))
        return rules

    def _pattern_rules(self, path: str) -> list[RouteConditions]:
        while self._compile_next_set():
            pass
        return [
            self._patterns[number * PATTERNS_PER_SET_MAX + position][1]
            for number, pattern_set in enumerate(self._pattern_sets)
            for position in pattern_set.matching(path)
        ]

    def match_for_all_paths(self) -> Match | None:
        """Return the match that applies to every path, or None if there is none."""
        if self._exact or self._patterns or self._prefixes or self._denied is not None:
            return None
        return self._any[0].match if self._any[0].unconditional else None


class HostTable:
    """The routes of one listener, by host."""

    __slots__ = ("_any", "_exact", "_has_runtime_hosts", "_runtime", "_suffixes", "default", "has_methods")

    def __init__(self, default: Match, runtime: RuntimeHosts) -> None:
        self._runtime = runtime
        self._has_runtime_hosts = False
        self._exact: dict[str, PathTable] = {}
        self._suffixes: dict[str, PathTable] = {}
        self._any: PathTable | None = None
        self.default = default
        self.has_methods = False

    def add(self, route: Route, rule: RouteConditions) -> None:
        for host in route.hosts:
            tables, key = (self._suffixes, host[1:]) if host[:2] == "*." else (self._exact, host)
            if key not in tables:
                tables[key] = PathTable()
            tables[key].add(rule)
            self._has_runtime_hosts |= is_runtime_pattern(host)
        if not route.hosts:
            if self._any is None:
                self._any = PathTable()
            self._any.add(rule)
        self.has_methods = self.has_methods or bool(route.methods)

    def path_tables(self) -> list[PathTable]:
        tables = [*self._exact.values(), *self._suffixes.values()]
        return tables if self._any is None else [*tables, self._any]

    def match_for_all_requests(self) -> Match | None:
        """Return the match that applies to every request, or None if it varies."""
        if self._exact or self._suffixes:
            return None
        return self.default if self._any is None else self._any.match_for_all_paths()

    def find(self, host: str, path: str, method: str, values: ValueLookup) -> Match | None:
        if self._exact or self._suffixes:
            if len(host) > HOST_LENGTH_MAX:
                charge(len(host))
            if host.endswith("."):
                host = host[:-1]
            paths = self._exact.get(host)
            if paths is None and self._has_runtime_hosts:  # No wildcard covers a name that is served.
                paths = self._exact.get(self._runtime.pattern_for(host))
            if paths is not None:
                match = paths.find(path, method, values)
                if match is not None:
                    return match
            if self._suffixes:
                for paths in self._wildcard_tables(host):
                    match = paths.find(path, method, values)
                    if match is not None:
                        return match
        return self._any.find(path, method, values) if self._any is not None else None

    def allowed_methods(self, host: str, path: str, values: ValueLookup) -> tuple[str, ...]:
        """Return the methods of all routes whose other conditions match, for the Allow header."""
        methods: set[str] = set()
        for paths in self.tables_for_host(host):
            for rule in paths.rules_for_path(path):
                if rule.matches_values(values):
                    methods |= rule.methods
        return tuple(sorted(methods))

    def tables_for_host(self, host: str) -> list[PathTable]:
        """Return the path tables that `find` searches for a host."""
        name = host.removesuffix(".")
        exact = self._exact.get(name)
        if exact is None and self._has_runtime_hosts:
            exact = self._exact.get(self._runtime.pattern_for(name))
        tables = [] if exact is None else [exact]
        if self._suffixes:
            tables.extend(self._wildcard_tables(name))
        if self._any is not None:
            tables.append(self._any)
        return tables

    def _wildcard_tables(self, host: str) -> Iterator[PathTable]:
        """Yield the path tables of the wildcards that match `host`, longest first."""
        charge_rules(host.count(".", 0, HOST_LENGTH_MAX))
        dot = host.find(".", 1) if len(host) <= HOST_LENGTH_MAX else -1
        while dot > 0:
            paths = self._suffixes.get(host[dot:])
            if paths is not None:
                yield paths
            dot = host.find(".", dot + 1)


def _first_match(rules: _Rules, method: str, values: ValueLookup) -> Match | None:
    if len(rules) > 1:
        charge_rules(len(rules))
    for rule in rules:
        if rule.unconditional or rule.matches(method, values):
            return rule.match
    return None


def _rank_of(rule: RouteConditions) -> PathRank:
    return rule.rank
