"""Finds the routes whose paths may overlap a path, so that checks need not compare all pairs of routes."""

from __future__ import annotations

from collections.abc import Hashable, Iterator

from lb.http.routes.pattern_prefixes import common_start
from lb.http.routes.route_patterns import normalise_path_pattern, parent_paths


def directory_of(pattern: str | None) -> str:
    """Return the longest path at or below which all matches of a pattern are known to be. The root is ""."""
    normal = normalise_path_pattern(pattern) or "/"
    if normal[0] == "~":
        return common_start(normal).rpartition("/")[0]
    return normal.removeprefix("=").rstrip("/")


class PathIndex[T]:
    """Items by path pattern. Only the items of the same `scope`, such as a host, are found."""

    def __init__(self) -> None:
        self._at: dict[tuple[Hashable, str], list[T]] = {}
        self._below: dict[tuple[Hashable, str], list[T]] = {}

    def add(self, pattern: str | None, item: T, scope: Hashable = None) -> None:
        """Add an item for one pattern."""
        directory = directory_of(pattern)
        self._at.setdefault((scope, directory), []).append(item)
        for parent in parent_paths(directory or "/"):
            self._below.setdefault((scope, parent), []).append(item)

    def around(self, pattern: str | None, scope: Hashable = None) -> Iterator[T]:
        """Yield the items of a pattern's directory and of those above it, innermost first."""
        directory = directory_of(pattern)
        for each in [directory, *reversed(parent_paths(directory or "/"))]:
            yield from self._at.get((scope, each), ())

    def near(self, pattern: str | None, scope: Hashable = None) -> Iterator[T]:
        """Yield all items whose patterns may overlap this one."""
        yield from self.around(pattern, scope)
        yield from self._below.get((scope, directory_of(pattern)), ())
