"""
Makes a route that guards a file guard every URL that yields the file's content.

The router matches URLs, but several URLs lead to one file: `/report`, `/report.html`,
`/report.html.gz`, other percent-encodings, symlinks, rewrites, and other routes that serve the same
directory. So before a file is sent, its other URLs are routed with the listener, host and headers
of the request. If one of them belongs to a guard, the file is withheld.

A route is a guard if it has an access-control plugin that the serving route lacks, or returns an
error status, or takes over the file's own URL. Deliberate exceptions are respected: a route does
not count if the serving route outranks it, or if it covers the serving route's whole directory.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Final
from urllib.parse import quote, unquote_to_bytes, urlsplit

from lb.http.paths import normalise
from lb.http.routing import Headers, Router, host_fits, path_fits
from lb.http.static_paths import CODINGS, INDEX, PAGE, prefix_of
from lb.http.target import split_absolute
from lb.model import Files, Listener, PluginUse, Route, WorkerConfig

# Bundled plugins that do not control access. Any other plugin is assumed to.
NOT_GUARDS: Final = frozenset((
    "compress", "cors", "fault", "headers", "mirror", "rate_limit", "redirect", "request_id",
    "rewrite", "sticky", "trace",
))  # fmt: skip
_LITERAL: Final = "/!$&'()*+,;=:@"  # Need no percent-encoding in a path (RFC 3986 3.3).
_ANY_NAME: Final = "/%01"  # A segment that only a pattern for a whole directory matches.


class FileRequest:
    """The parts of a request that decide its route. `target` is as received, without the query."""

    __slots__ = ("headers", "host", "method", "path")

    def __init__(self, host: str, target: str, method: str, headers: Headers) -> None:
        if target[:1] != "/":
            target = split_absolute(target.encode())[1].decode()
        self.host = host
        self.path = _canonical(normalise(target))
        self.method = method
        self.headers = headers


class GuardTable:
    """The routes of one config, with paths in the one spelling that file URLs are given here."""

    def __init__(self, config: WorkerConfig, listeners: Sequence[Listener]) -> None:
        self._routes = [_respelled(route) for route in config.routes]
        self._router = Router(self._routes, listeners, ())
        self._plugins = {each.name: (*config.plugins, *each.plugins) for each in listeners}

    def for_route(self, listener: str, route: Route) -> FileGuards | None:
        """Return the guards of a route's files on a listener, or None if there can be none."""
        routes = [each for each in self._routes if listener in (each.listeners or (listener,))]
        if not any(each.files is None or _asks_more(each, route) for each in routes):
            return None
        plugins = (*self._plugins.get(listener, ()), *route.plugins)
        return FileGuards(self._router, listener, _respelled(route), routes, plugins)


class FileGuards:
    """Decides which files one route on one listener must withhold."""

    def __init__(
        self,
        router: Router,
        listener: str,
        route: Route,
        routes: Sequence[Route],
        plugins: Sequence[PluginUse],
    ) -> None:
        files = route.files
        assert files is not None, "internal error: the route serves no files"
        self._router = router
        self._listener = listener
        self._route = route
        roots = self._roots = _roots(files)
        # Each route that may serve the same files, once for each path of its directory.
        mounts = [(each, root) for each in routes if each.files for root in _roots(each.files)]
        self._mounts = [
            (each, root)
            for each, root in mounts
            if files.links or any(own.startswith(root) or root.startswith(own) for own in roots)
        ]
        uses = [json.loads(use.settings) for use in plugins if use.plugin == "rewrite"]
        self._rewrites = [
            (_prefix(each.get("strip_prefix")), _prefix(each.get("add_prefix"))) for each in uses
        ]

    def guard_of(self, request: FileRequest, name: str, real: str, suffix: str) -> Route | None:
        """
        Return the route that forbids sending a file in response to `request`, or None.

        Args:
            request: The request as the client sent it, before any rewrite.
            name: The file's name, relative to the route's directory.
            real: The same without symlinks; absolute if that is outside the directory.
            suffix: What was appended to the requested name to find the file, such as ".html".
        """
        urls = self._urls(request.host, name, real)
        for strip, add in reversed(self._rewrites):
            for url, top in list(urls.items()):
                if url.startswith(add + "/"):
                    urls.setdefault(strip + url[len(add) :], top)
        # A rewrite by regular expression cannot be inverted, but this URL is known to lead here.
        urls.setdefault(request.path + suffix, prefix_of(self._route.path))
        for url, top in urls.items():
            guard = self._guard_at(request, url, top)
            if guard is not None:
                return guard
        return None

    def _urls(self, host: str, name: str, real: str) -> dict[str, str]:
        """Map the file's URL under each route that serves it to this directory's URL there."""
        places = [root + each for root in self._roots for each in (name, real) if each[:1] != "/"]
        if real[:1] == "/":
            places.append(real)
        urls: dict[str, str] = {}
        for mount, root in self._mounts:
            if mount.hosts and not any(host_fits(each, host) for each in mount.hosts):
                continue
            prefix = prefix_of(mount.path)
            above = [each[len(root) - 1 : -1] for each in self._roots if each.startswith(root)]
            top = prefix + _encoded(above[0]) if above else prefix_of(self._route.path)
            for place in places:
                if place.startswith(root):
                    url = prefix + _encoded(place[len(root) - 1 :])
                    if mount.name == self._route.name or path_fits(mount.path, url):
                        urls.setdefault(url, top)
        return urls

    def _guard_at(self, request: FileRequest, url: str, top: str) -> Route | None:
        """Return a guard of the file whose own URL is `url`, under that or a shorter URL."""
        aliases = _aliases(url)
        for alias in aliases:
            # A regular expression may expect the percent-encoded spelling.
            for path in dict.fromkeys((alias, quote(alias, safe="/%"))):
                for method in dict.fromkeys((request.method, "GET")):
                    other = self._other_route(request, path, method)
                    if (
                        other is not None
                        and self._restricts(other, path, aliases, exact=alias == url)
                        and not self._is_exception(other, request, method, top)
                    ):
                        return other
        return None

    def _other_route(self, request: FileRequest, path: str, method: str) -> Route | None:
        """Return the route of `path`, unless that is the serving route."""
        found = self._router.find(self._listener, request.host, path, method, request.headers).route
        return None if found is None or found.name == self._route.name else found

    def _is_exception(self, guard: Route, request: FileRequest, method: str, top: str) -> bool:
        """Whether the serving route, whose directory has the URL `top`, overrides `guard`."""
        if path_fits(guard.path, request.path):
            return self._other_route(request, request.path, method) is None
        return path_fits(guard.path, top + _ANY_NAME)

    def _restricts(self, other: Route, path: str, aliases: list[str], *, exact: bool) -> bool:
        """Whether `other`, the route of `path`, keeps clients from the file with these URLs."""
        if other.path == path + "/" and path + PAGE in aliases:
            return False  # "/admin/" means the directory, and not admin.html.
        if _asks_more(other, self._route):
            return True
        if other.files is not None or _redirects(other, path):
            return False
        respond = other.respond
        if respond is None:
            return exact
        if respond.location and urlsplit(respond.location).path in aliases:
            return False  # It redirects to the preferred URL of the same file.
        return exact or respond.status >= 400


def _asks_more(other: Route, route: Route) -> bool:
    """Whether `other` has a plugin that may control access and that `route` does not have."""
    passed = [(use.plugin, use.settings) for use in route.plugins]
    return any(
        use.plugin not in NOT_GUARDS and (use.plugin, use.settings) not in passed
        for use in other.plugins
    )


def _redirects(route: Route, path: str) -> bool:
    """Whether the `redirect` plugin answers for `path`, as it does to remove ".html" from URLs."""
    uses = [json.loads(use.settings) for use in route.plugins if use.plugin == "redirect"]
    patterns = [each.get("match") or "" for each in uses if each.get("to")]
    return any(re.search(pattern, path) for pattern in patterns)


def _aliases(url: str) -> list[str]:
    """Return a file's URL and the shorter ones that yield the same content."""
    found = [url]
    for _, extension in CODINGS:
        if url.endswith(extension):
            found.append(url.removesuffix(extension))
    plain = found[-1]
    if plain.endswith(PAGE):
        found.append(plain.removesuffix(PAGE))
    if plain.endswith("/" + INDEX):
        directory = plain.removesuffix(INDEX)
        found += [directory, directory[:-1] or "/"]
    return found


def _roots(files: Files) -> list[str]:
    """Return the paths of a directory, as configured and as resolved, with a trailing slash."""
    paths = (files.folder, files.resolved or files.folder)
    return list(dict.fromkeys(each.rstrip("/") + "/" for each in paths))


def _respelled(route: Route) -> Route:
    path = route.path
    return route if path is None or path[0] == "~" else replace(route, path=_canonical(path))


def _prefix(path: str | None) -> str:
    return _canonical(path or "").rstrip("/")


def _canonical(path: str) -> str:
    """Return a path with exactly those bytes percent-encoded that have to be, and %2F as it is."""
    parts = path.replace("%2f", "%2F").split("%2F")
    return "%2F".join(quote(unquote_to_bytes(part), safe=_LITERAL) for part in parts)


def _encoded(name: str) -> str:
    return quote(name.encode(errors="surrogateescape"), safe=_LITERAL)
