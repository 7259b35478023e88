"""Relates the key paths of generated tables to the key paths that were written in a site."""

from collections.abc import Mapping
from typing import Any

from lb.config.source.toml_positions import Path


class Origins:
    """Where each generated value was written. An entry also covers everything below its key path."""

    def __init__(self) -> None:
        self._written: dict[Path, Path] = {}

    def add(self, generated: Path, written: Path) -> None:
        """Record that the value at `generated` comes from the one at `written`."""
        self._written[generated] = written

    def written_path(self, path: Path) -> Path:
        """Return where the value at `path` was written. That is `path` itself if it is not generated."""
        for length in range(len(path), 1, -1):
            if (written := self._written.get(path[:length])) is not None:
                return (*written, *path[length:])
        return path

    def copy_to_generated_paths[T](self, values: Mapping[Path, T], tree: Mapping[str, Any]) -> dict[Path, T]:
        """Given `values` by written key path, return them by each path in `tree` that is a copy of it."""
        copies: dict[Path, list[Path]] = {}
        for generated, written in self._written.items() if values else ():
            copies.setdefault(written, []).append(generated)
        found = {}
        for path, value in values.items():
            for length in range(1, len(path) + 1):
                for generated in copies.get(path[:length], ()):
                    copy = (*generated, *path[length:])
                    if self.written_path(copy) == path and _has_path(tree, copy):
                        found[copy] = value
        return found


def without_nesting(path: Path) -> Path:
    """Return a key path in a nested route or `[site_defaults]` as in a flat route, and others unchanged."""
    if path[:1] == ("site_defaults",):
        return ("route", "", *path[1:])
    is_nested = len(path) > 3 and path[0] == "site" and path[2] == "route"
    return path[2:] if is_nested else path


def _has_path(tree: Any, path: Path) -> bool:
    try:
        for part in path:
            tree = tree[part]
    except LookupError, TypeError:
        return False
    return True
