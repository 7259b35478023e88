"""
Keeps a `rewrite` plugin from giving a protected target a second, less protected URL (decision 104).

A target is a path on an upstream or in a directory. Routes match the client's URL, so three kinds of rule can
protect a target without seeing a request for it:

1. A rule for the target's own path, as `/admin` is for a request that was rewritten from `/v1/admin`.
2. A rule for a URL that a route rewrites to the target, as `/v1/admin` is for a request for `/admin`.
3. A rule whose URLs pass an irreversible rewrite. It protects all targets that the rewrite may produce.

Only `exposes` waives such a rule. No exception is inferred from the form of a rewrite.
"""

import re
from collections.abc import Sequence
from typing import Final

from lb.http.access.exposes import (
    TargetRefusal,
    Verdict,
    has_extra_condition,
    is_exposed,
    matches_behind_deny,
    refuses,
    refuses_or_checks,
    skipped_checks,
    upstream_names,
)
from lb.http.access.file_readings import INDEX_NAMES, SCRIPT_EXTENSIONS, find_avoided_file_routes
from lb.http.access.format_suffixes import find_avoided_format_routes
from lb.http.access.loose_paths import apply_rate_limits, find_avoided_routes
from lb.http.access.plain_prefixes import SitePaths
from lb.http.access.rewrite_analysis import (
    Reversal,
    Source,
    has_shape,
    shape_start,
    sources_of,
    target_shapes,
)
from lb.http.access.target_expressions import target_expressions
from lb.http.files.static_mounts import unread_prefix
from lb.http.files.static_paths import CODINGS, HTML_SUFFIX, INDEX, mount_prefix
from lb.http.paths import (
    decode_path,
    decode_punctuation,
    fold_case,
    is_ambiguous_path,
    normalise_aggressively,
    normalise_path,
    split_at_script,
    unmerged_readings,
)
from lb.http.regex import Regex, compile_regex
from lb.http.rewriting import ANY_NAME, PathRewriteRule, is_below, path_rewrite_rules, rewritten_path
from lb.http.routes.match import Match, MatchKind, missing_checks
from lb.http.routes.pattern_prefixes import common_start, may_match_from
from lb.http.routes.route_patterns import applies_to_listener, host_matches, normalise_path_pattern
from lb.http.routes.route_tables import RouteConditions
from lb.http.routes.routing import Router, routed_host
from lb.http.routes.value_patterns import HeaderCookieQueryLookup, ValueLookup
from lb.http.work_budget import RULE_WORK, STEP_WORK, charge
from lb.model import PHP_INDEX, Listener, PluginUse, Route

# How many of a URL's leading directories are searched for the route that would serve it.
DIRECTORIES_MAX: Final = 16
# A search with other values finds most lookups already paid for, but still visits each reading of the path.
_REPEATED_READING_WORK: Final = 12 * STEP_WORK
# This ties a part of an expression to the start of the path, unlike the `^` in `[^/]` and `(^|/)`.
_ANCHOR: Final = re.compile(r"(?<![\[\\])\^(?![|)])|\\A")


class Claim:
    """
    The targets that a rule may protect through an irreversible rewrite.

    Attributes:
        conditions: The rule.
        start: The text with which all of the targets start.
    """

    __slots__ = ("_regex", "_targets", "conditions", "start")

    def __init__(self, rule: Route, targets: str) -> None:
        """`targets` is a shape, or an anchored regular expression."""
        self._targets = targets
        self._regex: Regex | None = compile_regex("(?i)" + targets) if targets[0] == "^" else None
        self.conditions = RouteConditions(rule)
        self.start = shape_start(targets) if self._regex is None else common_start("~" + targets)

    def covers(self, path: str) -> bool:
        """Whether a path may be one of the targets, ignoring letter case and a final slash."""
        regex = self._regex
        if regex is None:
            return has_shape(path, self._targets)
        spellings = [path, decode_path(path)] if "%" in path else [path]
        return any(regex.matches(each.rstrip("/") + end) for each in spellings for end in ("", "/"))


def _find_claims(rule: Route, rules: list[PathRewriteRule], pattern: str | None) -> list[Claim]:
    """Return the claims of a rule for all that irreversible rewrites may make of a pattern's paths."""
    shapes = target_shapes(rules, pattern)
    return [Claim(rule, each) for each in shapes if not shapes[each]]


def _find_expression_claims(rule: Route, rules: list[PathRewriteRule], routes: list[Route]) -> list[Claim]:
    """Return the claims of a rule that refuses the paths of a regular expression, which `routes` rewrite."""
    written = (rule.path or "")[1:].removeprefix("(?i)")
    anchored = "^" + written.removeprefix("^")
    ignores_case = (rule.path or "").startswith("~(?i)")
    patterns = "".join([each.start if each.pattern is None else each.pattern.source for each in rules])
    if ignores_case and patterns == patterns.lower():  # Follow the spelling that the rewrites expect.
        literal = common_start("~" + anchored)
        anchored = anchored.replace("^" + literal, "^" + literal.lower(), 1)
    start = common_start("~" + anchored)
    names_rewrite = any(each.start != "/" and start.startswith(each.start) for each in rules)
    if not names_rewrite and _ANCHOR.search(written) is None:
        return []  # An expression for a name anywhere, such as `/[.]git/`, is matched with the target itself.
    starts = start + "".join([each.start for each in rules] + [_start_of(each) for each in routes])
    if ignores_case and starts != starts.lower():
        return _find_claims(rule, rules, rule.path)  # The comparisons below are case-sensitive.
    if not any(may_match_from(anchored, _start_of(each)) for each in routes):
        return []
    claims = _find_claims(rule, rules, "~" + anchored)
    expressions = target_expressions(rules, anchored) if claims else None
    return claims if expressions is None else [Claim(rule, each) for each in expressions]


class Entrance:
    """
    The routes of a site that map URLs to the targets in one upstream or directory in the same way.

    Attributes:
        root: The upstream or directory, as `target_roots` gives it.
        prefix: The part of a path that is not looked up in the directory.
        rules: The rewrites of the routes.
        names: The names of the routes.
        protecting: Those routes, and the routes that refuse some of their URLs.
        claims: The targets that these may protect through an irreversible rewrite.
        escaped: The segments with escapes that the rewrites produce, by their decoded and folded text.
        scripts: The front controllers that the rewrites put before the path of a page.
        plain_mount: Its only route, if no rule concerns the prefix that it strips; see `plain_prefixes`.
    """

    __slots__ = (
        "claims",
        "escaped",
        "names",
        "plain_mount",
        "prefix",
        "protecting",
        "reversals",
        "root",
        "rules",
        "scripts",
    )

    def __init__(
        self, root: str, prefix: str, rules: list[PathRewriteRule], routes: list[Route], refusing: list[Route]
    ) -> None:
        self.root = root
        self.prefix = prefix
        self.rules = rules
        self.reversals = [Reversal(each) for each in rules]
        self.names = {each.name for each in routes}
        self.protecting: list[Route] = []
        self.claims: list[Claim] = []
        self.plain_mount: Route | None = None
        starts = [split_at_script((each.add or each.new_path.texts[0]) + "/", PHP_INDEX) for each in rules]
        written = "/".join([text for each in rules for text in [each.add, *each.new_path.texts]]).split("/")
        self.escaped = {
            fold_case(decode_path(each)): decode_punctuation(each) for each in written if "%" in each
        }
        self.scripts = [script for script, _ in starts if script]
        for rule in [*routes, *refusing] if rules else []:
            start = _start_of(rule)
            is_within = rule.respond is None or (
                start != "/" and any(_may_serve(each, start) for each in routes)
            )
            if (is_within or any(_start_of(each).startswith(start) for each in routes)) and (
                refuses(rule) or missing_checks(rule, None)
            ):
                self.protecting.append(rule)
                if refuses(rule) and (rule.path or "")[:1] == "~":
                    self.claims += _find_expression_claims(rule, rules, routes)
                elif is_within:
                    self.claims += _find_claims(rule, rules, rule.path)


class RewriteGuardFactory:
    """Creates the guards of one config. `plugins` are its global plugins."""

    def __init__(self, router: Router, routes: Sequence[Route], plugins: Sequence[PluginUse]) -> None:
        self._router = router
        self._plugins = plugins
        self._sites: dict[str, list[Route]] = {}  # The flat routes count as one site.
        self._entrances: dict[tuple[str, str, bool], dict[str, list[Entrance]]] = {}
        for route in routes:
            self.add(route)

    def add(self, route: Route) -> None:
        """Add a route. All routes must be added before any guards are requested."""
        self._sites.setdefault(route.site, []).append(route)

    def for_route(self, listener: Listener, route: Route | None, *, on_disk: bool) -> RewriteGuard | None:
        """
        Return the guard of a route, or None if no rewrite concerns its targets.

        Args:
            listener: The listener on which the requests arrive.
            route: The route, or None for the listener's default upstream.
            on_disk: Whether to guard the route's files and scripts, or else its HTTP upstream.
        """
        route = route or Route("", upstream=listener.upstream)
        key = (listener.name, route.site, on_disk)
        if key not in self._entrances:
            self._entrances[key] = self._find_entrances(listener, route.site, on_disk=on_disk)
        by_root, roots = self._entrances[key], target_roots(route, on_disk=on_disk)
        related = [
            each
            for root in (list(by_root) if on_disk else roots)
            if any(is_below(root, own) or is_below(own, root) for own in roots)
            for each in by_root.get(root, [])
        ]
        if not related:
            return None
        plugins = self.plugins_of(listener, route)
        guard = RewriteGuard(self._router, listener.name, route, plugins, related, on_disk=on_disk)
        return guard if guard.is_needed() else None

    def plugins_of(self, listener: Listener, route: Route) -> list[PluginUse]:
        """Return all plugins that run for a route on a listener, in order."""
        return [*self._plugins, *listener.plugins, *route.plugins]

    def _find_entrances(self, listener: Listener, site: str, *, on_disk: bool) -> dict[str, list[Entrance]]:
        """Return the entrances of a site by their roots, or none if the site has no rewrite."""
        routes = [each for each in self._sites.get(site, []) if applies_to_listener(each, listener.name)]
        if not site:
            routes.append(Route("", upstream=listener.upstream))
        if not any(use.traits.rewrites_path for each in routes for use in self.plugins_of(listener, each)):
            return {}
        groups: dict[tuple[str, str, str], list[Route]] = {}
        for route in routes:
            rewrites = "".join([use.settings for use in route.plugins if use.traits.rewrites_path])
            for root in target_roots(route, on_disk=on_disk):
                prefix = mount_prefix(route.mount_path) if on_disk else ""
                groups.setdefault((root, prefix, rewrites), []).append(route)
        refusing = [each for each in routes if refuses(each) and each.internal_files is None]
        found: dict[str, list[Entrance]] = {}
        paths = SitePaths(routes)
        for (root, prefix, _), members in groups.items():
            rules = path_rewrite_rules(self.plugins_of(listener, members[0]))
            entrance = Entrance(root, prefix, rules, members, refusing)
            is_simple = not on_disk and len(members) == 1 and not entrance.claims
            if is_simple and entrance.protecting and paths.is_plain_mount(members[0], rules):
                entrance.plain_mount = members[0]
            found.setdefault(root, []).append(entrance)
        return found


class RewriteGuard:
    """
    Checks the targets of one route on one listener. Use `RewriteGuardFactory` to get one.

    Attributes:
        status: The status of a refusal. A static file that is withheld looks like a missing one.
        peers: The entrances to the same upstream or directory, including the route's own.
        stricter: The entrances with a rewrite, and with protection that the route lacks.
        distinct: The same, but with only one of those that would always give the same result.
        has_routed_readings: Routing applies the rules for every reading of the route's URLs.
    """

    def __init__(
        self,
        router: Router,
        listener: str,
        route: Route,
        plugins: Sequence[PluginUse],
        related: list[Entrance],
        *,
        on_disk: bool,
    ) -> None:
        self.router = router
        self.listener = listener
        self.route = route
        self.on_disk = on_disk
        self.status = 403 if route.upstream or route.split else 404
        self.roots = target_roots(route, on_disk=on_disk)
        self.prefix = mount_prefix(route.mount_path) if on_disk else ""
        self.peers = [each for each in related if each.root in self.roots]
        self.stricter = [
            each for each in related if any(refuses_or_checks(rule, route) for rule in each.protecting)
        ]
        self.distinct = _distinct_entrances(self.stricter, route)
        own = Match(MatchKind.FORWARD, route, route.upstream)
        is_exception = own.route_has_ambiguous_chars or own.route_has_encoded_punctuation
        self.has_routed_readings = own.may_reach_backend and not is_exception
        self._checked_rules, self._unchecked_rules = split_at_forward_auth(plugins)

    def is_needed(self) -> bool:
        """Whether the guard could refuse or limit any request."""
        has_rules = self.router.has_protection or self.router.has_limited_paths
        return bool(self.stricter or self._unchecked_rules or (self._checked_rules and has_rules))

    def check(
        self, host: str, method: str, received: str, target: str, values: HeaderCookieQueryLookup
    ) -> Verdict:
        """
        Decide whether a request may reach its target.

        Args:
            host: The lower-case host that the client requested, without a port.
            method: The method, in upper case.
            received: The path and query that the client sent.
            target: The path and query after all plugins.
            values: The request's headers and cookies, and the query of `target`.

        Raises:
            ClientError: The target is malformed, or the request's work budget is used up.
        """
        verdict, route = Verdict(), self.route
        if target[:1] != "/" or (received == target and not self.stricter):
            return verdict
        url, sent = normalise_path(received.partition("?")[0]), target.partition("?")[0]
        path = normalise_path(sent)
        readings = list(dict.fromkeys([*_readings(path), sent]))
        if self._unchecked_rules and path != normalise_path(rewritten_path(self._checked_rules, url)):
            for reading in _readings(path):
                if not is_exposed(route, reading, None):
                    verdict.refusal = TargetRefusal(route, route, reading, reading)
                    return verdict
        search = _Search(self, routed_host(route.hosts, host), method, url, values.get, verdict)
        refusal = search.run(readings, is_rewritten=received != target)
        if refusal is None and values.was_queried:
            for other in values.alternative_interpretations():
                charge(_REPEATED_READING_WORK * (len(readings) - 1))
                search.values = other
                refusal = search.run(readings, is_rewritten=received != target)
                if refusal is not None:
                    break
        verdict.refusal = refusal
        return verdict


class _Search:
    """Looks for the rules that protect the target of one request, whose normalised URL is `url`."""

    def __init__(
        self, guard: RewriteGuard, host: str, method: str, url: str, values: ValueLookup, verdict: Verdict
    ) -> None:
        self.values = values
        self._guard = guard
        self._route = guard.route
        self._host = host
        self._method = method
        self._url = url
        # Routing has already applied the rules for these URLs.
        self._routed = set(_readings(url)) if guard.stricter and guard.has_routed_readings else {url}
        self._unprotected: set[str] = set()  # See `find_avoided_file_routes`.
        self._aliases: dict[tuple[str, int, str], list[Source]] = {}
        self._verdict = verdict
        self._tables = guard.router.tables_for_host(guard.listener, host)

    def run(self, readings: list[str], *, is_rewritten: bool) -> TargetRefusal | None:
        """Check each reading of the target's path, and add its rate limits to the verdict."""
        guard = self._guard
        self._unprotected.clear()  # The values may have changed.
        for path in readings:
            name = path[len(unread_prefix(guard.prefix, self._url, path)) :]
            target = guard.prefix + name
            refusal = self._check_own_path(target) if is_rewritten else None
            for entrance in guard.distinct:
                for root in guard.roots:
                    if refusal is None and is_below(root + name, entrance.root):
                        refusal = self._check_entrance(entrance, target, (root + name)[len(entrance.root) :])
            if refusal is not None:
                return refusal
        return None

    def _check_own_path(self, target: str) -> TargetRefusal | None:
        """Apply the rules for the target's own path, unless they are about another upstream or directory."""
        router, peers, match = self._guard.router, self._guard.peers, self._find(target)
        for rule in self._rules_for(target, match):
            is_relevant = _has_route(peers, rule) or self._lies_within(peers, target)
            if is_relevant and not self._is_waived(rule, target, Source(target)):
                return TargetRefusal(self._route, rule, target, target)
        if router.has_limited_paths and self._route.fastcgi is None:  # `file_guards` limits the scripts.
            limited = apply_rate_limits(
                self._tables, target, self._method, self.values, match, router.maintenance
            )
            if limited.route is not None and limited.route.path and _has_route(peers, limited.route):
                self._verdict.add_rate_limits(limited.route, self._route)
        return None

    def _check_entrance(self, entrance: Entrance, target: str, name: str) -> TargetRefusal | None:
        """Apply the rules for the URLs that an entrance rewrites to `name`, the target within its root."""
        if entrance.escaped and "%" in name:  # Lower case alone would not make %C3%89 equal to %C3%A9.
            name = "/".join(
                [entrance.escaped.get(fold_case(decode_path(each)), each) for each in name.split("/")]
            )
        for prefix in dict.fromkeys([entrance.prefix, ""]):
            path = Source(prefix + name or "/", len(prefix + name) - len(target))
            for alias in self._aliases_of(path, entrance):
                for rule, source in self._rules_behind(entrance, alias, prefix) + self._claims(
                    entrance, alias
                ):
                    if not self._is_waived(rule, target, source) and not self._is_skipped(rule, target):
                        return TargetRefusal(self._route, rule, target, source.url)
        return None

    def _aliases_of(self, path: Source, entrance: Entrance) -> list[Source]:
        """Like `_aliases`. Most entrances have the same ones, and a site can have many entrances."""
        charge(RULE_WORK)
        key = (path.url, path.shift, " ".join(entrance.scripts))
        if key not in self._aliases:
            self._aliases[key] = _aliases(path, entrance.scripts, on_disk=self._guard.on_disk)
        return self._aliases[key]

    def _rules_behind(self, entrance: Entrance, path: Source, prefix: str) -> list[tuple[Route, Source]]:
        """Return the rules for each URL that an entrance rewrites to `path`, except for the routed URL."""
        if not any(each.may_undo(path.url) for each in entrance.reversals):
            return []
        return [
            (rule, source)
            for source in sources_of(entrance.reversals, path, self._routed)
            if source.url != path.url and unread_prefix(entrance.prefix, source.url, path.url) == prefix
            for rule in self._rules_for(source.url, self._find(source.url))
            if rule.name in entrance.names
            or (refuses(rule) and rule.internal_files is None and self._lies_within([entrance], source.url))
        ]

    def _claims(self, entrance: Entrance, path: Source) -> list[tuple[Route, Source]]:
        """Return the rules whose URLs an irreversible rewrite of an entrance may turn into `path`."""
        found = []
        for claim in entrance.claims:
            rule = claim.conditions.match.route
            if rule is None or not refuses_or_checks(rule, self._route) or not claim.covers(path.url):
                continue
            has_host = not rule.hosts or any(host_matches(each, self._host) for each in rule.hosts)
            if has_host and claim.conditions.matches(self._method, self.values):
                found.append((rule, Source("", 0, len(claim.start) - path.shift)))
        return found

    def _rules_for(self, url: str, match: Match) -> list[Route]:
        """Return the routes whose protection this request lacks and one for `url` would get from `match`."""
        tables, method, values = self._tables, self._method, self.values
        own, maintenance = Match(MatchKind.FORWARD, self._route), self._guard.router.maintenance
        matches = [match, *matches_behind_deny(tables, url, method, values)] if match.is_denied else [match]
        matches += find_avoided_routes(tables, url, method, values, own, maintenance)
        matches += find_avoided_file_routes(tables, url, method, values, own, maintenance, self._unprotected)
        forwarded = Match(MatchKind.FORWARD, self._route, self._route.upstream)
        matches += find_avoided_format_routes(tables, url, method, values, forwarded)
        routes = [each.route for each in matches if each.route is not None]
        return [each for each in routes if refuses_or_checks(each, self._route)]

    def _lies_within(self, entrances: list[Entrance], url: str) -> bool:
        """Whether one of the entrances has a route for `url`, or the route for a directory above it."""
        own = [each.match.route for table in self._tables for each in table.rules_for_path(url) if each.path]
        if any(_has_route(entrances, each) for each in own):
            return True
        segments = url.split("/", DIRECTORIES_MAX)[:DIRECTORIES_MAX]
        directories = ["/".join(segments[:count]) for count in range(1, len(segments) + 1)]
        return any(_has_route(entrances, self._find(each + ANY_NAME).route) for each in directories)

    def _is_waived(self, rule: Route, target: str, source: Source) -> bool:
        """Whether `exposes` waives a rule. It does not waive what only a method or a value selects."""
        if not is_exposed(self._route, target, rule.path, source):
            return False
        if not source.url or not has_extra_condition(rule, self._route):
            return True
        plain = self._guard.router.find(self._guard.listener, self._host, source.url, "", _no_values).route
        if plain is None or refuses(rule) or not is_exposed(self._route, target, plain.path, source):
            return False
        return set(missing_checks(rule, self._route)) <= set(missing_checks(plain, self._route))

    def _is_skipped(self, rule: Route, target: str) -> bool:
        """Whether a route serves the target without a rewrite, and has given up a rule's checks by `skip`."""
        direct = self._find(target).route
        if refuses(rule) or direct is None or missing_checks(direct, self._route):
            return False
        peers = [each for each in self._guard.peers if direct.name in each.names]
        if not any(
            each.prefix == self._guard.prefix and rewritten_path(each.rules, target) == target
            for each in peers
        ):
            return False
        skipped = skipped_checks(self._tables, direct, target, self._method, self.values)
        return skipped.issuperset(missing_checks(rule, self._route))

    def _find(self, url: str) -> Match:
        return self._guard.router.find(self._guard.listener, self._host, url, self._method, self.values)


def split_at_forward_auth(
    plugins: Sequence[PluginUse],
) -> tuple[list[PathRewriteRule], list[PathRewriteRule]]:
    """Return the rewrites that run before any `forward_auth`, and those whose result its service misses."""
    first = next((at for at, use in enumerate(plugins) if use.traits.asks_service), len(plugins))
    return path_rewrite_rules(plugins[:first]), path_rewrite_rules(plugins[first:])


def target_roots(route: Route, *, on_disk: bool) -> list[str]:
    """
    Return the names of a route's directory or of its HTTP upstreams. A target's path can follow each name.

    A directory on the backends includes their upstream, because containers often use the same path.
    """
    upstreams = upstream_names(route)
    if not on_disk:
        return upstreams if route.fastcgi is None else []
    found = [] if route.files is None else [route.files.resolved or route.files.directory]
    if route.fastcgi is not None:
        remote = route.fastcgi.root or (route.files.directory if route.files is not None else "")
        found += [f"{name}:{remote}" for name in upstreams]
    return [each.rstrip("/") for each in found]


def _distinct_entrances(entrances: list[Entrance], route: Route) -> list[Entrance]:
    """Leave out all but one of the plain mounts of a root that add no check to those of `route`."""
    found: list[Entrance] = []
    chosen: dict[tuple[str, tuple[str, ...]], Entrance] = {}
    for each in entrances:
        mount = each.plain_mount
        if mount is None or missing_checks(mount, route):
            found.append(each)
        elif mount.name == route.name or (each.root, mount.hosts) not in chosen:
            chosen[each.root, mount.hosts] = each  # Routing has done most of the work for the route's own.
    return [*found, *chosen.values()]


def _has_route(entrances: list[Entrance], route: Route | None) -> bool:
    name = "" if route is None else route.name
    return any(name in each.names for each in entrances)


def _start_of(route: Route) -> str:
    normal = normalise_path_pattern(route.path) or "/"
    return normal[1:] if normal[0] == "=" else common_start(normal) or "/"


def _may_serve(route: Route, start: str) -> bool:
    return (route.path or "")[:1] != "=" and (start + "/").startswith(_start_of(route))


def _no_values(_key: str) -> list[str]:
    return []


def _readings(path: str) -> list[str]:
    """Return each path that some server may take a normalised path for."""
    found = [*unmerged_readings(path), normalise_aggressively(path)] if is_ambiguous_path(path) else [path]
    return [*found, *map(decode_punctuation, found)] if "%" in path else found


def _aliases(path: Source, scripts: list[str], *, on_disk: bool) -> list[Source]:
    """Return a target's path, and the other paths by which a rewrite could name the same file or page."""
    url, bare = path.url, path.url.rstrip("/")
    directory, _, name = url.rpartition("/")
    urls = [url, directory + "/"] if name.lower() in INDEX_NAMES else [url]
    if on_disk:
        urls += [url.removesuffix(extension) for _, extension in CODINGS]
        urls += [url.removesuffix(HTML_SUFFIX), url + HTML_SUFFIX]
    if on_disk or url != bare:
        urls += [f"{bare}/{INDEX}", f"{bare}/{PHP_INDEX}"]
    lower = url.lower()
    if "." in directory:
        charge(len(SCRIPT_EXTENSIONS) * len(url))
        urls += [
            url[: lower.find(each + "/") + len(each)] for each in SCRIPT_EXTENSIONS if each + "/" in lower
        ]
    page = split_at_script(url, PHP_INDEX)[1] or url
    pages = [page]
    for script in scripts:
        start = script.rpartition("/")[0]
        if is_below(page.lower(), start.lower()):
            pages.append(script + page[len(start) :])
    found = [Source(each, path.shift) for each in dict.fromkeys(urls)]
    return found + [Source(each, path.shift + len(each) - len(url)) for each in pages if each != url]
