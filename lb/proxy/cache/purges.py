"""
Tracks which cached responses have been invalidated by `lb cache purge`.

A purge is a write to the cluster, and reaches a worker in a config snapshot. The worker
acknowledges the snapshot after `apply_new_purges` returns, and the operator is then told that no
worker serves the purged responses. To uphold that guarantee, a cache (using `server.config.purges`)
must:

- Record `sequence` before it sends a request to the backend, and store it with the response. A
    purge
  that arrives during the fetch then invalidates that response too.
- Compare the stored number with `sequence` before serving the response, including to coalesced
  requests. If they differ, call `is_purged`. If the response is still valid, store the current
  `sequence`, so that each entry is checked only once per purge.
- Refuse to store a response that has more tags than the cache would retain.

Purge numbers are local to the worker. Registry revisions are unsuitable because they can go
backwards, for example when an instance joins another cluster, and a purge would then invalidate
nothing.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable
from typing import NamedTuple

from lb.http.paths import normalise_aggressively, percent_decode
from lb.http.routing import host_matches, path_matches
from lb.model import PURGES_MAX


class PurgeScope(NamedTuple):
    """The responses that a purge applies to. All non-empty fields must match."""

    tag: str = ""
    host: str = ""  # as in a route: `*.example.com` matches all subdomains
    path: str = ""  # as in a route: a prefix of whole segments, or `=` and an exact path
    route: str = ""

    def matches(self, tags: Collection[str], host: str, path: str, route: str) -> bool:
        """Whether a response with these tags, host, path and route is in scope."""
        return (
            (not self.tag or self.tag in tags)
            and (not self.route or self.route == route)
            and (not self.host or host_matches(self.host, host))
            and (not self.path or path_matches(self.path, path) or _matches_decoded(self.path, path))
        )


def _matches_decoded(pattern: str, path: str) -> bool:
    """
    Whether a path matches a pattern once both are fully decoded.

    Applications and browsers escape different characters, such as `(` and `'`, and some servers
    treat `%2F` as a slash. Purging too much is harmless.
    """
    wanted = percent_decode(normalise_aggressively(pattern.removeprefix("=")))
    decoded = percent_decode(normalise_aggressively(path))
    return decoded == wanted or (pattern[0] != "=" and decoded.startswith(wanted.rstrip(b"/") + b"/"))


PurgeRow = tuple[object, ...]  # Revision, time, and then the fields of a `PurgeScope`.


class PurgeLog:
    """The most recent purges, up to `PURGES_MAX`, in the order of their arrival."""

    __slots__ = ("_known", "_oldest_valid", "_purges", "sequence")

    def __init__(self) -> None:
        self.sequence = 0  # increases whenever purges are added
        self._oldest_valid = 0  # Entries with a lower number are invalid: their purges were dropped.
        self._known: frozenset[PurgeRow] = frozenset()
        self._purges: deque[tuple[int, PurgeScope]] = deque(maxlen=PURGES_MAX)

    def apply_new_purges(self, rows: Iterable[Iterable[object]]) -> None:
        """Apply the new entries in a snapshot's purge history, which is ordered oldest first."""
        history = [tuple(row) for row in rows]
        new = [row for row in history if row not in self._known]
        self._known = frozenset(history)
        if len(new) >= PURGES_MAX:
            # The whole history is new, so older purges may have been missed. Invalidate all.
            self.sequence += 1
            self._oldest_valid = self.sequence
            self._purges.clear()
        elif new:
            self.add(PurgeScope(*map(str, row[2:])) for row in new)

    def add(self, scopes: Iterable[PurgeScope]) -> None:
        """Invalidate the responses in `scopes` whose fetch has already started."""
        self.sequence += 1
        for scope in scopes:
            if len(self._purges) == PURGES_MAX:
                self._oldest_valid = self._purges[0][0]
            self._purges.append((self.sequence, scope))

    def is_purged(self, sequence: int, tags: Collection[str], host: str, path: str, route: str) -> bool:
        """
        Whether a cached response has been purged.

        `sequence` is the value of `self.sequence` when its fetch started. `host` must be in lower
        case and without a port, and `path` must be normalised, as for route matching.
        """
        if sequence < self._oldest_valid:
            return True
        for since, scope in reversed(self._purges):
            if since <= sequence:
                return False
            if scope.matches(tags, host, path, route):
                return True
        return False
