"""Warns if a `rewrite` avoids a site's rules in a way that `rewrite_guards` does not refuse."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice
from typing import Final

from lb.config.checks.route_overlap import access_checks, as_model, common_start, is_below
from lb.config.sections.routes import Route
from lb.config.sections.upstreams import Upstream
from lb.errors import ClientError
from lb.http.rewriting import PathRewriteRule
from lb.http.routes.route_order import path_precedence
from lb.http.routes.route_patterns import normalise_path_pattern, path_matches

# A replacement in which a capture group begins the path, or the page after a script's name.
_OPEN_REPLACEMENT: Final = re.compile(r"(?:/[^/?\\]*\.php)?/?\\(?:[1-9]|g<)")
_WORDS: Final = re.compile(r"\w[\w/-]*")
# For one site. The search compares each rule with each route, so it must stop in a very large site.
PAIRS_MAX: Final = 2_000


def find_rewrites_out_of_exceptions(routes: Mapping[str, Route]) -> Iterator[str]:
    """
    Yield a warning for each route that skips its site's access control, and rewrites to any of its paths.

    The exception is meant for the route's own paths. If the rewrite removes the whole prefix, the client
    chooses the path that the backend gets.
    """
    for name, route in routes.items():
        site = routes.get(route.site)
        if site is None:
            continue
        skipped = access_checks(site) - access_checks(route)
        if not skipped or set(site.upstream_names()).isdisjoint(route.upstream_names()):
            continue
        paths = (each for each in route.path if _leads_anywhere(route, each) or _mirrors(site, route, each))
        path = next(paths, None)
        if path is not None:
            yield (
                f'{route.key_path(name)} skips {min(skipped)}, and its rewrite can turn "{path}" into any'
                " path of the site's backends, so clients can avoid that access control everywhere; rewrite"
                ' to a fixed prefix such as "/public/", or narrow the route\'s path'
            )


def find_rewrites_to_repeated_backends(
    routes: Mapping[str, Route], upstreams: Mapping[str, Upstream]
) -> Iterator[str]:
    """
    Yield a warning for each route that rewrites paths for a backend that its site has in two upstreams.

    Workers apply a rule to a rewritten path only within one upstream, and each `backends` key makes one.
    """
    for own in _rewriting_sites(routes):
        plainest: dict[tuple[str, str], str] = {}  # For each server, the route with the fewest rewrites.
        for name, route in sorted(own.items(), key=lambda item: len(_path_changes(item[1]))):
            for server in _servers(route, upstreams):
                plainest.setdefault(server, name)
        for name, route in own.items():
            for other_name in sorted({plainest[each] for each in _servers(route, upstreams)}):
                other = own[other_name]
                if (
                    set(route.upstream_names()).isdisjoint(other.upstream_names())
                    and len(_path_changes(other)) < len(_path_changes(route))
                    and any(_is_stricter(each, route, other) for each in own.values())
                ):
                    yield (
                        f"{route.key_path(name)} rewrites paths for a backend that"
                        f" {other.key_path(other_name)} has in another upstream, so clients can avoid the"
                        " site's rules for those paths; let both use one upstream, such as the site's"
                    )
                    break


def find_rules_below_optional_prefixes(routes: Mapping[str, Route]) -> Iterator[str]:
    """
    Yield a warning for each protected path below a prefix that the whole site strips.

    Such a site also forwards the requests that lack the prefix, and the backend cannot tell them apart.
    """
    for own in _rewriting_sites(routes):
        site = routes[next(iter(own.values())).site]
        changes = _path_changes(site)
        prefix = str(changes[0].get("strip_prefix") or "").rstrip("/") if changes else ""
        for name, guard in own.items() if prefix and site.upstream_names() else ():
            for path in guard.path if _is_stricter(guard, site, site) else ():
                example = _example_path(path)
                short = example.removeprefix(prefix)
                if example.startswith(prefix + "/") and not _is_covered(short, guard, own):
                    yield (
                        f'{guard.key_path(name)} protects "{example}", but clients can reach the same page as'
                        f' "{short}", because the site strips "{prefix}" only if it is present; protect'
                        f' "{short}" too, or move the backends and the rewrite to a route for "{prefix}/"'
                    )


def find_unanchored_rewrites(routes: Mapping[str, Route]) -> Iterator[str]:
    """
    Yield a warning for each site in which a `match` for a path's start can match anywhere in a public URL.

    A rewrite discards the text before the match, which is the text that selected the route.
    """
    for own in _rewriting_sites(routes):
        unanchored = (
            (name, route, match)
            for name, route in own.items()
            for match in (str(each.get("match") or "") for each in _path_changes(route))
            if match.lstrip("(?:").startswith("/")
        )
        for name, route, match in unanchored:
            if route.upstream_names() and any(_is_stricter(each, route, route) for each in own.values()):
                yield (
                    f"{route.key_path(name)} has a rewrite whose match '{match}' also applies in the middle"
                    " of a path or in the query, so clients may reach a protected page through a public URL;"
                    ' start match with "^"'
                )
                break


def find_second_urls(routes: Mapping[str, Route]) -> Iterator[str]:
    """
    Yield a warning for each site with a rule that covers only one of a rewritten page's URLs.

    Workers look up the path that the backend gets, so they miss a rule for another URL of that path. They
    cannot refuse such requests, because two URLs may have different rules on purpose.
    """
    for own in _rewriting_sites(routes):
        if any(find_rules_below_optional_prefixes(own)):
            continue
        site = _SiteUrls(own)
        pairs = ((rule, route) for rule in site.rules() for route in own.values())
        for (name, url, owner), route in islice(pairs, PAIRS_MAX):
            if second := site.find_second_url(own[name], url, owner, route):
                yield (
                    f'{own[name].key_path(name)} protects "{url}", but clients can reach the same page as'
                    f' "{second}", because the backend gets "{backend_path(owner, url)}" for both; give'
                    f' "{second}" a route of its own with the protection that it needs, or deny it'
                )
                break


class _SiteUrls:
    """Follows example URLs through the routes of one site, by their paths alone."""

    def __init__(self, routes: Mapping[str, Route]) -> None:
        self._routes = routes
        paths = [
            (name, route, path)
            for name, route in routes.items()
            for path in route.paths()
            if route.upstream_names() and (route.path or name == route.site)
        ]
        paths.sort(key=lambda each: (path_precedence(as_model(*each)), len(access_checks(each[1]))))
        self._forwarding = [(path, route) for _, route, path in paths]

    def rules(self) -> Iterator[tuple[str, str, Route]]:
        """Yield the rule's name, the URL and the serving route for each protected URL that is rewritten."""
        guards = (
            (name, guard, _example_path(path))
            for name, guard in self._routes.items()
            for path in guard.path
            if (guard.responds_with_error() or access_checks(guard))
            and path_matches(path, _example_path(path))
        )
        for name, guard, url in islice(guards, PAIRS_MAX):
            owner = guard if guard.upstream_names() else self._route_of(url)
            if url and owner is not None and backend_path(owner, url) != url:
                yield name, url, owner

    def find_second_url(self, guard: Route, url: str, owner: Route, route: Route) -> str:
        """Return a URL by which `route` avoids `guard` for the page that `owner` serves at `url`, or ""."""
        if (
            set(route.upstream_names()).isdisjoint(owner.upstream_names())
            or not _is_stricter(guard, route, owner)
            or not access_checks(route) <= access_checks(owner)  # This entrance has checks of its own.
            or _virtual_hosts(route) != _virtual_hosts(owner)
        ):
            return ""
        page = backend_path(owner, url)
        # A route for the page itself is deliberate, so at least one segment must follow the prefix.
        ends = [page[at:] for at, char in enumerate(page[:-1]) if char == "/"]
        for second in (start + end for start in _prefixes(route) for end in ends):
            if (
                second != url
                and backend_path(route, second) == page
                and self._route_of(second) is route
                and second.rstrip("/") not in [_example_path(each).rstrip("/") for each in route.path]
                and not any(_is_covered(each, guard, self._routes) for each in (second, page))
            ):
                return second
        return ""

    def _route_of(self, url: str) -> Route | None:
        return next((route for path, route in self._forwarding if path_matches(path, url)), None)


def _prefixes(route: Route) -> list[str]:
    """Return the prefixes that a route's rewrites may remove, judging by the literal text of its settings."""
    starts = ["", *[_example_path(each).rstrip("/") for each in route.path]]
    texts = [str(each.get("strip_prefix") or each.get("match") or "") for each in _path_changes(route)]
    words = ["/" + word.rstrip("/") for text in texts for word in _WORDS.findall(text)]
    return list(dict.fromkeys(start + word for start in starts for word in ("", *words)))


def backend_path(route: Route, path: str, query: str = "") -> str:
    """Return the path that a route's backend gets. `query` is empty or starts with a question mark."""
    for settings in _path_changes(route):
        text = {key: each for key, each in settings.items() if isinstance(each, str)}.get
        # The plugin reports invalid settings later.
        with suppress(re.error, IndexError, OverflowError, ClientError):
            rule = PathRewriteRule(text("strip_prefix"), text("add_prefix"), text("match"), text("to"))
            path = rule.rewrite_path(path, query)
    return path


def _virtual_hosts(route: Route) -> list[object]:
    return [
        each.settings["host"] for each in route.plugins if each.use == "rewrite" and each.settings.get("host")
    ]


def _rewriting_sites(routes: Mapping[str, Route]) -> list[dict[str, Route]]:
    """Return the routes of each site in which a `rewrite` changes paths."""
    sites: dict[str, dict[str, Route]] = {
        route.site: {} for route in routes.values() if route.site in routes and _path_changes(route)
    }
    for name, route in routes.items():
        if route.site in sites and route.host == routes[route.site].host and not route.internal:
            sites[route.site][name] = route
    return [each for each in sites.values() if each]


def _servers(route: Route, upstreams: Mapping[str, Upstream]) -> set[tuple[str, str]]:
    """Return the address of each of a route's backends, with the setting that selects its virtual host."""
    used = [upstreams[name] for name in route.upstream_names() if name in upstreams]
    return {(backend.address, each.host_header) for each in used for backend in each.backends or ()}


def _is_stricter(guard: Route, route: Route, owner: Route) -> bool:
    """Whether `guard` refuses requests, or has a check for the upstream of `owner` that `route` lacks."""
    if guard.responds_with_error():
        return bool(guard.path)
    shares_upstream = not set(guard.upstream_names()).isdisjoint(owner.upstream_names())
    return shares_upstream and not access_checks(guard) <= access_checks(route)


def _is_covered(path: str, guard: Route, routes: Mapping[str, Route]) -> bool:
    """Whether a route for `path` refuses it, or has the checks of `guard`."""
    checks = access_checks(guard)
    return any(
        (each.responds_with_error() or (checks and checks <= access_checks(each)))
        and any(is_below("=" + path, pattern) for pattern in each.path)
        for each in routes.values()
    )


def _path_changes(route: Route) -> list[Mapping[str, object]]:
    """Return the settings of each of a route's rewrites that changes the path."""
    rewrites = [each.settings for each in route.plugins if each.use == "rewrite"]
    return [each for each in rewrites if any(map(each.get, ("match", "strip_prefix", "add_prefix")))]


def _leads_anywhere(route: Route, pattern: str) -> bool:
    """Whether a route's last change of the path evidently leaves nothing of one of its path patterns."""
    changes = _path_changes(route)
    if not changes:
        return False
    strip, add, match, to = (
        str(changes[-1].get(key) or "") for key in ("strip_prefix", "add_prefix", "match", "to")
    )
    prefix = _example_path(pattern).rstrip("/")
    if not match:
        return pattern[0] != "=" and not add and strip.rstrip("/") == prefix
    removed = common_start("~^" + match.removeprefix("^"))
    is_open = _OPEN_REPLACEMENT.match(to) is not None and (".*" in match or ".+" in match)
    if pattern[0] == "=":  # The client still chooses the query.
        path = _example_path(pattern)
        drops_path = all(backend_path(route, path, "?" + each) == each for each in ("/a", "/b"))
        return drops_path or (is_open and match.removeprefix("^").startswith(path + "\\?"))
    # A wildcard can remove the prefix too, as in `^/[^/]+/(.*)`.
    starts = [prefix, *[f"{prefix}/{word.rstrip('/')}" for word in _WORDS.findall(match)]]
    if is_open and prefix and match[0] == "^":
        urls = [each + "/x/y" for each in starts]
        if any(path_matches(pattern, url) and backend_path(route, url) == "/x/y" for url in urls):
            return True
    return is_open and bool(prefix) and (removed + "/").startswith(prefix + "/")


def _mirrors(site: Route, route: Route, pattern: str) -> bool:
    """Whether all rewrites together put the site's pages below a pattern, perhaps without their suffix."""
    url = _example_path(pattern).rstrip("/") + "/x/y"
    if url == "/x/y" or not _path_changes(route) or not path_matches(pattern, url):
        return False
    page = backend_path(site, "/x/y")
    return "/x/y" in page and backend_path(route, url).startswith(page)


def _example_path(pattern: str) -> str:
    """Return a path that may match a pattern, or "" if none is known."""
    normal = normalise_path_pattern(pattern) or ""
    return normal[1:] if normal[0] == "=" else common_start(normal)
