"""
The `purges` part of a config snapshot: recent cache purges, and when this instance learned of each.

Workers share cached responses, so they must agree on which purges are newer than a response. The
controller therefore gives each purge a time on the machine's monotonic clock, which all processes
of the instance share. See `lb.proxy.cache.purges` for the workers' side.

An unsafe request invalidates only the URLs that a route caches at that time. Whenever a route begins to
cache more, its earlier responses for those URLs are therefore purged.
"""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

import orjson

from lb.http.routes.runtime_hosts import is_runtime_pattern
from lb.model import PURGES_MAX
from lb.support.json_bytes import dumps_to_keep

if TYPE_CHECKING:
    from lb.config.sections.schema import Config
    from lb.registry.purges import Purge

Scope = tuple[str, str, str, str]  # The tag, host, path and route. An empty filter matches everything.
CachedScopes = dict[Scope, frozenset[str]]  # What the routes cache, with their `cache.ignore_query`.

_LOCAL: Final = "local"  # the origin of a purge that is not in the registry
_FORGOTTEN: Final = ("forgotten", ("", "", "", ""))  # purges everything, in place of all dropped purges


def decode_purges(body: bytes) -> list[list[Any]]:
    """Decode the part into rows of a time, an origin and the fields of a `Scope`, oldest first."""
    rows: list[list[Any]] = orjson.loads(body)
    return rows


def _cached_scopes(config: Config) -> CachedScopes:
    """Return the hosts and paths for which `CachedUrls` notices unsafe requests."""
    scopes: CachedScopes = {}
    for name, route in config.route.items():
        if route.cache is not None:
            hosts = ["" if is_runtime_pattern(each) else each for each in route.host] or [""]
            paths = ["" if each is None or each.startswith("~") else each for each in route.paths()]
            ignored = frozenset(route.cache.ignore_query)
            scopes.update((("", host, path, name), ignored) for host in hosts for path in paths)
    return scopes


def _unwatched_scopes(before: CachedScopes, after: CachedScopes) -> list[Scope]:
    """Return the scopes in which `after` can serve responses whose changes `before` did not notice."""
    return [scope for scope, ignored in after.items() if scope not in before or before[scope] - ignored]


class PurgeHistory:
    """
    The registry's purges and up to `PURGES_MAX` local purges. Every `now` is monotonic time in seconds.

    Attributes:
        body: The encoded part, or b"" if there has been no purge.
        cached: What the routes of the latest config cache.
    """

    def __init__(self, saved: bytes = b"[]") -> None:
        """Start from the previous controller's part, if there is one."""
        self._times: dict[tuple[str, Scope], float] = {
            (origin, tuple(scope)): at for at, origin, *scope in decode_purges(saved)
        }
        self._registry_purges: Mapping[str, Purge] | None = None
        self._config: Config | None = None
        self.body = b""
        self.cached: CachedScopes = {}

    @property
    def newest(self) -> float:
        """The time of the newest purge, or 0."""
        return max(self._times.values(), default=0.0)

    def update(self, purges: Mapping[str, Purge], now: float) -> None:
        """Follow the registry's list of purges."""
        if purges is self._registry_purges:
            return
        self._registry_purges = purges
        current = dict.fromkeys(
            (f"{each.changed.revision}@{each.changed.at}", each.scope) for each in purges.values()
        )
        new = [key for key in current if key not in self._times]
        renewed = {scope for _, scope in new}
        for key in tuple(self._times):
            if key not in current and key[0] != _LOCAL and key != _FORGOTTEN:
                at = self._times.pop(key)
                if key[1] not in renewed:
                    self._purge_everything(at)
        if len(new) >= PURGES_MAX:  # The whole list is new, so older purges may have been missed.
            self._purge_everything(now)
        self._times.update(dict.fromkeys(new, now))
        self._encode()

    def follow_config(self, config: Config, now: float) -> None:
        """Purge what `config` caches and the previous one did not. The first config purges nothing."""
        if config is self._config:
            return
        before, self.cached = self.cached, _cached_scopes(config)
        if self._config is not None and (scopes := _unwatched_scopes(before, self.cached)):
            self.add_local(scopes, now)
        self._config = config

    def add_local(self, scopes: Iterable[Scope], now: float) -> None:
        """Add purges that apply only to this instance."""
        self._times.update(((_LOCAL, scope), now) for scope in scopes)
        local = sorted((key for key in self._times if key[0] == _LOCAL), key=self._times.__getitem__)
        for key in local[:-PURGES_MAX]:
            self._purge_everything(self._times.pop(key))
        self._encode()

    def rows_after_stop(self, saved: bytes, cached: CachedScopes, stopped_at: float) -> list[list[Any]]:
        """
        Return the rows that apply to the responses from before a stop, with the times of that run.

        `saved` and `cached` are `body` and `cached` at the time `stopped_at`. This history must have begun
        at the next start.
        """
        history, later = PurgeHistory(saved or b"[]"), stopped_at + 1
        history.update(self._registry_purges or {}, later)
        local = [scope for origin, scope in self._times if origin == _LOCAL]
        if len(local) >= PURGES_MAX:  # Earlier ones may have been dropped.
            history._purge_everything(later)
        history.add_local([*local, *_unwatched_scopes(cached, self.cached)], later)
        return decode_purges(history.body or b"[]")

    def _purge_everything(self, at: float) -> None:
        self._times[_FORGOTTEN] = max(at, self._times.get(_FORGOTTEN, at))

    def _encode(self) -> None:
        rows = [(at, origin, *scope) for (origin, scope), at in self._times.items()]
        self.body = dumps_to_keep(sorted(rows, key=lambda row: row[0])) if rows else b""
