"""
Finds the keys under which the caching routes may have stored a URL.

A request that modifies a URL can take another route than the requests that read it, for example if
routes select by method. Each caching route also ignores its own set of query parameters.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from lb.http.caching.cache_ignore import CookieAndQueryFilter
from lb.http.caching.cache_policy import invalidation_key, lenient_path
from lb.http.message import memoise_by_name
from lb.http.routes.host_patterns import patterns_that_cover
from lb.http.routes.host_readings import HOST_LENGTH_MAX
from lb.http.routes.route_patterns import normal_path_matches, normalise_path_pattern
from lb.http.routes.routing import normalise_host
from lb.http.routes.runtime_hosts import is_runtime_pattern
from lb.model import Route

_ANY_HOST: Final = ""


class CachedPaths(NamedTuple):
    """A caching route's normalised path pattern, or None for any path, and the parameters that it ignores."""

    pattern: str | None
    ignored_query: CookieAndQueryFilter | None


class CachedUrls:
    """The hosts and paths of the routes that have `cache`. Their other conditions are disregarded."""

    __slots__ = ("_by_host", "_memo")

    def __init__(self, routes: Iterable[Route]) -> None:
        self._by_host: dict[str, list[CachedPaths]] = {}
        self._memo: dict[bytes, list[CachedPaths]] = {}  # The results of `paths_of`.
        for route in routes:
            if route.cache is None:
                continue
            ignored = route.cache.ignore_query
            is_regex = route.path is not None and route.path.startswith("~")  # Not worth a search per write.
            pattern = None if is_regex else normalise_path_pattern(route.path)
            paths = CachedPaths(pattern, CookieAndQueryFilter(ignored) if ignored else None)
            for host in route.hosts or (_ANY_HOST,):
                self._by_host.setdefault(_ANY_HOST if is_runtime_pattern(host) else host, []).append(paths)

    @property
    def is_empty(self) -> bool:
        """Whether no route has `cache`."""
        return not self._by_host

    def paths_of(self, host: bytes) -> list[CachedPaths]:
        """Return the paths that may be cached for a Host value. The caller must not modify the list."""
        paths = self._memo.get(host)
        return memoise_by_name(self._memo, host, self._find_paths(host)) if paths is None else paths

    def _find_paths(self, host: bytes) -> list[CachedPaths]:
        name = normalise_host(host).removesuffix(".")
        patterns = {_ANY_HOST, name}
        if len(name) <= HOST_LENGTH_MAX:
            patterns.update(patterns_that_cover(name))
        return [each for pattern in patterns for each in self._by_host.get(pattern, [])]


def invalidation_keys(cached: list[CachedPaths], host: bytes, target: bytes) -> list[bytes]:
    """Return the `invalidation_key` of a URL for each of `cached` that matches its path."""
    path = lenient_path(target)
    targets = [
        target if each.ignored_query is None else each.ignored_query.remove_query_params(target)
        for each in cached
        if normal_path_matches(each.pattern, path)
    ]
    if len(targets) > 1:
        targets = list(dict.fromkeys(targets))
    return [invalidation_key(host, each) for each in targets]
