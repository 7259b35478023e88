"""
Resets runtime traffic splits that an edit of the config file has superseded.

A runtime split overrides the config file until it is reset, and one left over from a release months
ago is easily forgotten. So if a reload changes a route's `upstream`, the file wins, as it does for
backend weights. A reload that leaves the setting unchanged does not affect the split.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping

from lb.cluster.proposals import Store
from lb.config.load import Loaded
from lb.config.schema import Config
from lb.errors import AccordError
from lb.registry import By, SetSplit, Split


def overtaken(before: Config, after: Config, splits: Mapping[str, Split]) -> Iterator[str]:
    """Yield the routes with a runtime split whose `upstream` differs between the two configs."""
    for route in splits:
        said = [config.route[route].upstream if route in config.route else None
                for config in (before, after)]  # fmt: skip
        if said[0] != said[1]:
            yield route


async def end_overtaken(
    store: Store, before: Config, loaded: Loaded, written: float, by: By, at: float
) -> list[str]:
    """
    Reset the superseded splits, and return messages for the operator who reloaded.

    A split that was set after the file was `written` (Unix time) is retained. If each instance has
    its own file, the next split may already have started when the last instance is reloaded.
    """
    told = []
    splits = store.registry.splits
    for route in overtaken(before, loaded.config, splits):
        if splits[route].changed.at > written:
            told.append(
                f"route {route} keeps the split from `lb split set`, which is newer than this "
                f"config file; run `lb split reset {route}` to use the file"
            )
            continue
        try:
            await store.propose(SetSplit(route=route, by=by, at=at))
        except AccordError as error:
            told.append(
                f"route {route} keeps its runtime split, which overrides the config file: "
                f"{error.brief}"
            )
        else:
            told.append(
                f"route {route} uses the config file again instead of the split from `lb split set`"
            )
    return told


def written_at(files: Iterable[str]) -> float:
    """Return the latest modification time of the files, or 0 if none of them exists."""
    times = [0.0]
    for file in files:
        try:
            times.append(os.stat(file).st_mtime)
        except OSError:
            continue
    return max(times)
