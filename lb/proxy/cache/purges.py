"""
Tracks which cached responses have been invalidated by `lb cache purge`.

A purge is a write to the cluster, and reaches a worker in a config snapshot. The worker
acknowledges the snapshot after `adopt` returns, and the operator is then told that no worker serves
the purged responses. To uphold that guarantee, a cache (using `server.config.purges`) must:

- Record `number` before it sends a request to the backend, and store it with the response. A purge
  that arrives during the fetch then invalidates that response too.
- Compare the stored number with `number` before serving the response, including to coalesced
  requests. If they differ, call `void`. If the response is still valid, store the current `number`,
  so that each entry is checked only once per purge.
- Refuse to store a response that has more tags than the cache would retain.

Purge numbers are local to the worker. Registry revisions are unsuitable because they can go
backwards, for example when an instance joins another cluster, and a purge would then invalidate
nothing.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable
from typing import NamedTuple

from lb.http.paths import plainest
from lb.http.routing import host_fits, path_fits
from lb.model import PURGES_MAX


class Scope(NamedTuple):
    """The responses that a purge applies to. All non-empty fields must match."""

    tag: str = ""
    host: str = ""  # as in a route: `*.example.com` matches all subdomains
    path: str = ""  # as in a route: a prefix of whole segments, or `=` and an exact path
    route: str = ""

    def holds(self, tags: Collection[str], host: str, path: str, route: str) -> bool:
        """Whether a response with these tags, host, path and route is in scope."""
        return (
            (not self.tag or self.tag in tags)
            and (not self.route or self.route == route)
            and (not self.host or host_fits(self.host, host))
            and (
                not self.path
                or path_fits(self.path, path)
                # Also match the decoded form, for servers that treat `%2F` as a slash.
                or path_fits(self.path, plainest(path))
            )
        )


Row = tuple[object, ...]  # Revision, time, and then the fields of a `Scope`.


class Purges:
    """The most recent purges, up to `PURGES_MAX`, in the order of their arrival."""

    __slots__ = ("_all_before", "_known", "_purges", "number")

    def __init__(self) -> None:
        self.number = 0  # increases whenever purges are added
        self._all_before = 0  # Entries with a lower number are invalid: their purges were dropped.
        self._known: frozenset[Row] = frozenset()
        self._purges: deque[tuple[int, Scope]] = deque(maxlen=PURGES_MAX)

    def adopt(self, rows: Iterable[Iterable[object]]) -> None:
        """Apply the new entries in a snapshot's purge history, which is ordered oldest first."""
        told = [tuple(row) for row in rows]
        new = [row for row in told if row not in self._known]
        self._known = frozenset(told)
        if len(new) >= PURGES_MAX:
            # The whole history is new, so older purges may have been missed. Invalidate all.
            self.number += 1
            self._all_before = self.number
            self._purges.clear()
        elif new:
            self.add(Scope(*map(str, row[2:])) for row in new)

    def add(self, scopes: Iterable[Scope]) -> None:
        """Invalidate the responses in `scopes` whose fetch has already started."""
        self.number += 1
        for scope in scopes:
            if len(self._purges) == PURGES_MAX:
                self._all_before = self._purges[0][0]
            self._purges.append((self.number, scope))

    def void(self, number: int, tags: Collection[str], host: str, path: str, route: str) -> bool:
        """
        Whether a cached response has been purged.

        `number` is the value of `self.number` when its fetch started. `host` must be in lower case
        and without a port, and `path` must be normalised, as for route matching.
        """
        if number < self._all_before:
            return True
        for since, scope in reversed(self._purges):
            if since <= number:
                return False
            if scope.holds(tags, host, path, route):
                return True
        return False
