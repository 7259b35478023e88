"""
Ends splits that were set live and that the file has overtaken.

A split goes before the file until somebody resets it, and nobody remembers one that finished a
release months ago. So a file that says something new of a route counts, as it does for weights of
backends; one that says the same as before undoes nothing.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping

from lb.config.load import Loaded
from lb.config.schema import Config
from lb.control.group.store import Store
from lb.errors import AccordError
from lb.registry import By, SetSplit, Split


def overtaken(before: Config, after: Config, splits: Mapping[str, Split]) -> Iterator[str]:
    """Yield routes with a split of which a file now says something else than before."""
    for route in splits:
        said = [config.route[route].upstream if route in config.route else None
                for config in (before, after)]  # fmt: skip
        if said[0] != said[1]:
            yield route


async def end_overtaken(
    store: Store, before: Config, loaded: Loaded, written: float, by: By, at: float
) -> list[str]:
    """
    End them; return what whoever reloads should know.

    One that was set after the file was `written` stays: where each instance has a file of its own,
    the last of them is reloaded when the next split may have begun.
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
    """Return when the newest of these was written; 0 where none is there any more."""
    times = [0.0]
    for file in files:
        try:
            times.append(os.stat(file).st_mtime)
        except OSError:
            continue
    return max(times)
