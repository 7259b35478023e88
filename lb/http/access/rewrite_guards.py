"""
Keeps a `rewrite` plugin from giving a protected page of an HTTP backend a second, unprotected URL.

Routes match the client's path, so with `strip_prefix = "/v1"`, a request for `/v1/admin` does not pass the
route for `/admin`. The rewritten path is therefore looked up too, in every reading. The request is refused if
that path belongs to a route that returns an error or has more access control, with two exceptions:

- The rule is about other backends, as a site's `/admin` is for a wiki that is mounted at `/wiki/`.
- The config leads into the protected path, whatever the client sends, as `to = '/admin/public/\\1'` does.
  A rule for only some requests, such as those with the method DELETE, still applies there.

`file_guards` does the same for static files and FastCGI scripts. It treats a public route as an exception
to the site's rules, so `FileRewriteGuard` first checks the rewrites that discard that route's path.
"""

from __future__ import annotations

from collections.abc import Sequence
from string import ascii_letters, digits
from typing import Final

from lb.http.access.file_guards import refuses_or_checks
from lb.http.access.file_readings import find_avoided_file_routes
from lb.http.access.loose_paths import find_avoided_routes
from lb.http.files.static_paths import mount_prefix
from lb.http.paths import (
    decode_punctuation,
    is_ambiguous_path,
    normalise_aggressively,
    normalise_path,
    unmerged_readings,
)
from lb.http.rewriting import ANY_NAME, PathRewriteRule, path_rewrite_rules, rewrite_steps, rewritten_target
from lb.http.routes.match import Match, MatchKind
from lb.http.routes.route_patterns import path_matches
from lb.http.routes.route_tables import PathTable
from lb.http.routes.routing import Router, routed_host
from lb.http.routes.value_patterns import HeaderCookieQueryLookup, ValueLookup
from lb.model import Listener, PluginUse, Route

# How many of a path's leading directories are searched for a route with the same backends.
DIRECTORIES_MAX: Final = 16
# Pairs of a reading of the path and another reading of the values. Each costs up to dozens of lookups.
COMBINATIONS_MAX: Final = 40
# How many of a path's last segments are searched for the one that selected the route.
SEGMENTS_MAX: Final = 32
# Changes a segment into one that the same character classes, such as [a-f] and [0-9], usually match.
_ALPHANUMERIC: Final = ascii_letters + digits
_SIMILAR_TEXT: Final = str.maketrans(
    _ALPHANUMERIC + "%", "".join([_ALPHANUMERIC[index ^ 1] for index in range(len(_ALPHANUMERIC))]) + "x"
)


class _Request:
    """One reading of what selects a request's route besides its path. `received` is the client's target."""

    __slots__ = ("discards_route_path", "headers", "host", "method", "received")

    def __init__(self, host: str, method: str, received: str, headers: ValueLookup) -> None:
        self.host = host
        self.method = method
        self.received = received
        self.headers = headers
        self.discards_route_path: bool | None = None  # This is computed when it is first needed.


class RewriteGuard:
    """Checks the rewritten requests of one route on one listener. Use `create_rewrite_guard` to get one."""

    __slots__ = ("_listener", "_match", "_route", "_router", "_rules", "_upstreams")

    def __init__(self, router: Router, listener: str, route: Route, rules: list[PathRewriteRule]) -> None:
        self._router = router
        self._listener = listener
        self._route = route
        self._match = Match(MatchKind.FORWARD, route, route.upstream)
        self._rules = rules
        self._upstreams = _upstreams_of(self._match)

    def find_forbidding_route(
        self, host: str, method: str, received: str, rewritten: str, values: HeaderCookieQueryLookup
    ) -> Route | None:
        """
        Return the route whose protection a rewritten request would avoid, or None.

        The result is the serving route itself if the request is too ambiguous to be matched with the rules.

        Args:
            host: The lower-case host that the client requested, without a port.
            method: The method, in upper case.
            received: The path and query that the client sent.
            rewritten: The path and query that the backend would get.
            values: The request's headers and cookies, and the query of `rewritten`.

        Raises:
            ClientError: The rewritten path is malformed, or has more readings than can be checked.
        """
        if received == rewritten or rewritten[:1] != "/" or not self._router.has_protection:
            return None
        host, path = routed_host(self._route.hosts, host), normalise_path(rewritten.partition("?")[0])
        request = _Request(host, method, received, values.get)
        if not self._needs_check(request):
            return None
        guard = self._find_guard(request, path)
        if guard is not None or not values.was_queried:
            return guard
        paths, combinations = len(_readings(path)), 0
        for reading in values.alternative_interpretations():
            combinations += paths
            if reading is None or combinations > COMBINATIONS_MAX:
                return self._route
            guard = self._find_guard(_Request(host, method, received, reading), path)
            if guard is not None:
                return guard
        return None

    def _needs_check(self, request: _Request) -> bool:
        return True

    def _find_guard(self, request: _Request, path: str) -> Route | None:
        for url in self._urls_of(path):
            for reading in _readings(url):
                for other in self._matches_of(request, reading):
                    guard = other.route
                    if (
                        guard is not None
                        and refuses_or_checks(guard, self._route)
                        and self._is_about_own_backends(request, other, reading)
                        and not self._leads_into(guard, request)
                    ):
                        return guard
        return None

    def _urls_of(self, path: str) -> list[str]:
        """Return a backend's path, and its URL if one of several rewrites moves all pages below a prefix."""
        if len(self._rules) == 1:
            return [path]
        moving = [each for each in self._rules if each.add and path.startswith(each.add + "/")]
        return [path, *[each.strip + path[len(each.add) :] for each in moving]]

    def _matches_of(self, request: _Request, path: str) -> list[Match]:
        """Return the route of a path, and the protected routes of the paths that it resembles."""
        router, method, values = self._router, request.method, request.headers
        tables = router.tables_for_host(self._listener, request.host)
        match = self._find(request, path)
        return [
            match,
            *(_matches_behind_deny(tables, request, path) if match.is_denied else []),
            *find_avoided_routes(tables, path, method, values, self._match, router.maintenance),
            *find_avoided_file_routes(tables, path, method, values, self._match, router.maintenance),
        ]

    def _is_about_own_backends(self, request: _Request, guard: Match, path: str) -> bool:
        """Whether the guard, or a route for a directory that contains `path`, has this route's upstream."""
        segments = path.split("/")[:DIRECTORIES_MAX]
        directories = ["/".join(segments[:count]) for count in range(1, len(segments) + 1)]
        matches = [guard, *[self._find(request, each + ANY_NAME) for each in directories]]
        return any(not self._upstreams.isdisjoint(_upstreams_of(each)) for each in matches)

    def _leads_into(self, guard: Route, request: _Request) -> bool:
        """Whether the result is in the guard's path even without the text that the client has chosen."""
        if self._discards_route_path(request):
            return False  # Any public URL could be extended with the text that the rule matches.
        path = normalise_path(request.received.partition("?")[0])
        own = self._find(request, path).route
        pattern = None if own is None else own.path
        is_exact = pattern is not None and pattern[0] == "="
        fixed, is_rewritten = path if is_exact else mount_prefix(pattern) + ANY_NAME, False
        for step in rewrite_steps(self._rules, request.received):
            if step.target.partition("?")[0] == step.path:
                continue
            # A rule may act on only some of the route's paths, so that `fixed` is not among them.
            moved = step.rule.rewrite_path(fixed)
            fixed, is_rewritten = moved if moved != fixed else step.rule.any_result(), True
        return is_rewritten and any(
            path_matches(guard.path, each) and not self._is_chosen_by_client(guard, request, each)
            for each in self._urls_of(fixed)
        )

    def _discards_route_path(self, request: _Request) -> bool:
        """Whether the rewrites drop the text that selected the route, without being meant for that text."""
        if request.discards_route_path is None:
            steps = rewrite_steps(self._rules, request.received)
            request.discards_route_path = any(
                step.rule.discards_start(step.path, step.query) for step in steps
            ) or (
                any(step.rule.pattern is not None for step in steps)
                and not any(step.rule.has_fixed_result() for step in steps)
                and self._has_similar_protected_url(request, steps[-1].target)
            )
        return request.discards_route_path

    def _has_similar_protected_url(self, request: _Request, rewritten: str) -> bool:
        """
        Whether a stricter route gives `rewritten` too, if the last segment that selected this route differs.

        A wildcard has then dropped that segment, as a site's `^/[a-z]{2}/(.*)` does with a public `/js/`.
        """
        path, mark, query = request.received.partition("?")
        path = normalise_path(path)
        own = self._find(request, path).route
        if own is None or own.path is None or own.path[0] == "=":
            return False
        segments, similar = path.split("/"), path.translate(_SIMILAR_TEXT).split("/")
        for index in range(len(segments) - 1, 0, -1):
            if len(segments) - index > SEGMENTS_MAX:
                return True
            if path_matches(own.path, "/".join(segments[:index] + similar[index:])):
                continue
            outer = self._find(request, "/".join(segments[:index]) + ANY_NAME).route
            if outer is None or not refuses_or_checks(outer, own) or _has_own_rewrite(own, outer):
                return False
            segments[index] = similar[index]
            return rewritten_target(self._rules, "/".join(segments) + mark + query) == rewritten
        return False

    def _is_chosen_by_client(self, guard: Route, request: _Request, path: str) -> bool:
        """Whether `path` is protected only for a method or value that the serving route does not require."""
        if not _has_extra_condition(guard, self._route):
            return False
        plain = self._router.find(self._listener, request.host, path, "", _no_values).route
        return plain is None or not refuses_or_checks(plain, self._route)

    def _find(self, request: _Request, path: str) -> Match:
        return self._router.find(self._listener, request.host, path, request.method, request.headers)


class FileRewriteGuard(RewriteGuard):
    """Checks the requests for a route's files and scripts whose rewrite discards the route's path."""

    __slots__ = ()

    def _needs_check(self, request: _Request) -> bool:
        return self._discards_route_path(request)

    def _urls_of(self, path: str) -> list[str]:
        """Return the URL of a rewritten path, which may omit the prefix of the route's directory."""
        prefix = mount_prefix(self._route.mount_path)
        return [path if (path + "/").startswith(prefix + "/") else prefix + path]

    def _is_about_own_backends(self, request: _Request, guard: Match, path: str) -> bool:
        return guard.route is not None and _directory_of(guard.route) == _directory_of(self._route)


def create_file_rewrite_guard(
    router: Router, listener: Listener, route: Route | None, plugins: Sequence[PluginUse]
) -> RewriteGuard | None:
    """Like `create_rewrite_guard`, but for a route with files or scripts, and a rewrite with `match`."""
    if route is None or not _directory_of(route):
        return None
    rules = path_rewrite_rules((*plugins, *listener.plugins, *route.plugins))
    if all(each.pattern is None for each in rules):
        return None
    return FileRewriteGuard(router, listener.name, route, rules)


def _directory_of(route: Route) -> str:
    """Return the directory of a route's files or scripts, or "" if it has none."""
    if route.files is not None:
        return route.files.directory
    return "" if route.fastcgi is None else route.fastcgi.root


def create_rewrite_guard(
    router: Router, listener: Listener, route: Route | None, upstream: str, plugins: Sequence[PluginUse]
) -> RewriteGuard | None:
    """
    Return the guard of a route's rewrites, or None if it forwards no rewritten path to an HTTP backend.

    Args:
        router: The routes of the config.
        listener: The listener on which the requests arrive.
        route: The route, or None for the listener's default upstream.
        upstream: The name of the upstream, or "" if the route has none.
        plugins: The global plugins.
    """
    serving = route or Route("", upstream=upstream)
    rules = path_rewrite_rules((*plugins, *listener.plugins, *serving.plugins))
    if not rules or not upstream or serving.fastcgi is not None:
        return None
    return RewriteGuard(router, listener.name, serving, rules)


def _matches_behind_deny(tables: list[PathTable], request: _Request, path: str) -> list[Match]:
    """Return the rules that still apply to a denied path if a rewrite is an exception to one `deny` entry."""
    rules = tables[0].loose_rules(path)  # Any further tables belong to other sites.
    matches = [each.match for each in rules if each.matches(request.method, request.headers)]
    return [each for each in matches if each.is_denied] + [each for each in matches if not each.is_denied][:1]


def _has_own_rewrite(route: Route, outer: Route) -> bool:
    """Whether `route` has a rewrite that it does not share with `outer`, and so is meant for its path."""
    return any(use.plugin == "rewrite" and use not in outer.plugins for use in route.plugins)


def _has_extra_condition(guard: Route, route: Route) -> bool:
    """Whether `guard` covers only some of the requests that `route` rewrites to its path."""
    if not set(guard.query) <= set(route.query):
        return True
    if guard.path is None:
        return False  # A route with a path takes precedence over it, also without a rewrite.
    if guard.methods and not (route.methods and set(route.methods) <= set(guard.methods)):
        return True
    return not (set(guard.headers) <= set(route.headers) and set(guard.cookies) <= set(route.cookies))


def _no_values(_key: str) -> list[str]:
    return []


def _readings(path: str) -> list[str]:
    """Return each path that some server may take a normalised path for."""
    found = [*unmerged_readings(path), normalise_aggressively(path)] if is_ambiguous_path(path) else [path]
    return list(dict.fromkeys([*found, *map(decode_punctuation, found)])) if "%" in path else found


def _upstreams_of(match: Match) -> set[str]:
    names = {name for name, _ in match.route.split} if match.route is not None else set()
    return names | {match.upstream} if match.upstream else names
