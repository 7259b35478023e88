"""
Keeps a public route from publishing what another site protects in one of its subdirectories.

The router is asked how that site would treat a stranger's plain GET request for the file. Sites with the same
directory are exempt, because each evidently has its own rules for it.
"""

import json
from collections.abc import Sequence
from functools import lru_cache
from typing import Final

from lb.http.access.directory_urls import directory_urls, known_roots, reachable_mounts, root_paths
from lb.http.access.exposes import matches_behind_deny, refuses
from lb.http.access.file_places import url_aliases
from lb.http.access.loose_paths import find_avoided_routes
from lb.http.paths import percent_encode
from lb.http.rewriting import ANY_NAME
from lb.http.routes.match import CLIENT_AUTH, Check, missing_checks
from lb.http.routes.route_patterns import applies_to_listener, path_matches
from lb.http.routes.routing import Router
from lb.model import MAINTENANCE, PHP_INDEX, TCP, Listener, PluginUse, Route
from lb.traits.restriction import Restriction, lists_everyone, restriction_of

CHECKS_CACHED_MAX: Final = 256

_Mounts = dict[str, list[tuple[Route, str]]]


class InnerSites:
    """
    The other sites within the directory of a public route.

    Args:
        router: The routes of all sites.
        listeners: The checks that each HTTP listener makes for all of its routes.
        mounts: By directory, the routes that serve it, each with a URL prefix.
        passed: The checks of the public route, such as a country's allow list that all sites have.
    """

    def __init__(
        self, router: Router, listeners: dict[str, list[Check]], mounts: _Mounts, passed: list[Check]
    ) -> None:
        self._router = router
        self._listeners = listeners
        self._mounts = mounts
        self._passed = passed

    def find_rule(self, listener: str, path: str) -> tuple[Route, str] | None:
        """Return the route that keeps strangers from the file with this full path, and its URL there."""
        for root in _directories_above(path):
            for mount, prefix in self._mounts.get(root, []):
                url = prefix + percent_encode(path[len(root) - 1 :].encode(errors="surrogateescape"))
                listeners = [listener] if applies_to_listener(mount, listener) else list(mount.listeners)
                rules = [self._rule_on(each, mount, prefix, url) for each in listeners]
                if rules[0] is not None and None not in rules:
                    return rules[0], url
        return None

    def _rule_on(self, listener: str, mount: Route, prefix: str, url: str) -> Route | None:
        """Return the route that keeps strangers on one listener from the file of `mount` at `url`."""
        aliases = url_aliases(url)
        if url.endswith("/" + PHP_INDEX):
            aliases.append(url.removesuffix(PHP_INDEX))
        paths = [each for each in aliases if path_matches(mount.path, each)]
        if not paths or listener not in self._listeners:
            return None
        lender = None
        if mount.path not in (None, "/"):  # A site's login does not claim what its routes borrow elsewhere.
            around = ANY_NAME if mount.site else prefix.rpartition("/")[0] + ANY_NAME
            lender = self._router.find(listener, _host_of(mount), around, "GET", _no_values).route
            lender = None if lender is None or lender.name == mount.name else lender
        elif _may_exclude_strangers(self._listeners[listener], self._passed):
            return mount
        for path in dict.fromkeys([*paths, *[percent_encode(each, "/%") for each in paths]]):
            for rule in self._routes_for(listener, mount, path):
                is_closing = _refuses(rule) or _may_exclude_strangers(
                    missing_checks(rule, lender), self._passed
                )
                if is_closing and not _only_stops_scripts(rule, mount, path):
                    return rule
        return None

    def _routes_for(self, listener: str, mount: Route, path: str) -> list[Route]:
        """Return the routes whose protection applies to the file of `mount` at `path`."""
        router, host = self._router, _host_of(mount)
        tables = router.tables_for_host(listener, host)
        match = router.find(listener, host, path, "GET", _no_values)
        matches = [match, *find_avoided_routes(tables, path, "GET", _no_values, match, router.maintenance)]
        if match.is_denied:
            matches += matches_behind_deny(tables, path, "GET", _no_values)
        routes = [each.route for each in matches if each.route is not None]
        # Only a route that serves these files can make an exception to the protection of `mount`.
        tops = tuple(known_roots(mount, mount.files))
        served = [] if match.route is None else known_roots(match.route, match.route.files)
        return routes if any(each.startswith(tops) for each in served) else [*routes, mount]


class SiteDirectories:
    """The directories of one config's routes. `router` must get the same routes as `add`."""

    def __init__(self, router: Router, listeners: Sequence[Listener], plugins: Sequence[PluginUse]) -> None:
        self._router = router
        self._listeners = {
            each.name: _checks_of_listener(each, plugins) for each in listeners if each.protocol != TCP
        }
        self._below: dict[str, list[Route]] = {}  # The routes with `files`, by each directory above that.
        self._protected_sites: set[str] = set()
        self._found: dict[tuple[object, ...], InnerSites | None] = {}

    def add(self, route: Route) -> None:
        """Add a route. All routes must be added before `inner_sites` is called."""
        if _refuses(route) or _may_exclude_strangers(missing_checks(route, None)):
            self._protected_sites.add(route.site)
        if route.files is not None and not route.inherits_destination:
            parents = [each for root in root_paths(route.files) for each in _directories_above(root[:-1])]
            for parent in dict.fromkeys(parents):
                self._below.setdefault(parent, []).append(route)

    def inner_sites(self, listener: str, route: Route) -> InnerSites | None:
        """Return the other sites that may protect some files of a route, if strangers can use that route."""
        if route.files is None or not any(each in self._below for each in root_paths(route.files)):
            return None
        checks = self._listeners.get(listener, []) + missing_checks(route, None)
        is_for_some = bool(route.clients) and not lists_everyone(list(route.clients))
        if is_for_some or any(_restriction(*each) is Restriction.CERTAIN for each in checks):
            return None
        roots = [root for _, _, root in reachable_mounts(directory_urls(route, route.plugins))]
        key = (route.site, route.hosts, route.listeners, *roots, *checks)
        if key not in self._found:
            mounts = self._search(route, roots, root_paths(route.files))
            self._found[key] = InnerSites(self._router, self._listeners, mounts, checks) if mounts else None
        return self._found[key]

    def _search(self, route: Route, roots: list[str], own: list[str]) -> _Mounts:
        found: _Mounts = {}
        for other in [each for root in roots for each in self._below.get(root, [])]:
            if _is_other_site(route, other) and self._may_protect(other):
                urls = directory_urls(other, other.plugins)
                if not any(root in own for _, _, root in urls):  # A symlink can lead back up.
                    for _, prefix, root in urls:
                        found.setdefault(root, []).append((other, prefix))
        return found

    def _may_protect(self, mount: Route) -> bool:
        listeners = [self._listeners.get(each, []) for each in mount.listeners]
        return mount.site in self._protected_sites or any(_may_exclude_strangers(each) for each in listeners)


def _directories_above(path: str) -> list[str]:
    return [path[: at + 1] for at, char in enumerate(path) if char == "/"]


def _is_other_site(one: Route, other: Route) -> bool:
    """Whether the other guards in `file_guards` do not apply one route's rules to the files of the other."""
    if one.site or other.site:
        return one.site != other.site
    if one.listeners and not any(applies_to_listener(other, each) for each in one.listeners):
        return True
    return set(one.hosts or [""]).isdisjoint(other.hosts or [""])


def _host_of(route: Route) -> str:
    return route.hosts[0].replace("*", "any") if route.hosts else ""


def _no_values(_: str) -> list[str]:
    return []


def _refuses(route: Route) -> bool:
    return route.respond is not None and route.respond.status in (401, 403) and refuses(route)


def _only_stops_scripts(rule: Route, mount: Route, path: str) -> bool:
    """Whether a site without PHP closes a script by its extension, as a host name for assets often does."""
    if mount.fastcgi is not None or not path.endswith(".php") or not (rule.path or "").startswith("~"):
        return False
    return not path_matches(rule.path, path.rpartition("/")[0] + ANY_NAME)


def _checks_of_listener(listener: Listener, plugins: Sequence[PluginUse]) -> list[Check]:
    needs_certificate = listener.tls is not None and listener.tls.client_auth == "require"
    everything = Route("", plugins=(*plugins, *listener.plugins), requires_client_cert=needs_certificate)
    return missing_checks(everything, None)


def _may_exclude_strangers(checks: list[Check], passed: Sequence[Check] = ()) -> bool:
    return any(_restriction(*each) > Restriction.BLOCK_LIST for each in checks if each not in passed)


@lru_cache(maxsize=CHECKS_CACHED_MAX)
def _restriction(plugin: str, settings: str) -> Restriction:
    if plugin in (CLIENT_AUTH, MAINTENANCE):
        return Restriction.CERTAIN if plugin == CLIENT_AUTH else Restriction.NONE
    return restriction_of(plugin, json.loads(settings))
