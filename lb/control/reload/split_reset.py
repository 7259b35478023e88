"""
Resets runtime traffic splits that an edit of the config file has superseded.

A runtime split overrides the config file until it is reset, and one left over from a release months
ago is easily forgotten. So if a reload changes a route's `upstream`, the file wins, as it does for
backend weights. A reload that leaves the setting unchanged does not affect the split.
"""

import os
from collections.abc import Iterable
from contextlib import suppress

from lb.cluster.log.registry_store import RegistryStore
from lb.config.load import LoadedConfig
from lb.config.sections.schema import Config
from lb.edits.comparison import superseded_splits
from lb.errors import AccordError
from lb.registry.splits import ROUTES_MAX, SetSplits
from lb.registry.values import Actor


async def reset_superseded_splits(
    store: RegistryStore, before: Config, loaded: LoadedConfig, written: float, by: Actor, at: float
) -> list[str]:
    """
    Reset the superseded splits, and return messages for the operator who reloaded.

    A split that was set after the file was `written` (Unix time) is retained. If each instance has
    its own file, the next split may already have started when the last instance is reloaded.
    """
    messages = []
    splits = store.registry.splits
    routes = []
    for route in superseded_splits(before, loaded.config, splits):
        if splits[route].changed.at > written:
            messages.append(
                f"route {route} keeps the split from `lb split set`, which is newer than this "
                f"config file; run `lb split reset {route}` to use the file"
            )
        else:
            routes.append(route)
    for start in range(0, len(routes), ROUTES_MAX):
        batch = routes[start : start + ROUTES_MAX]
        command = SetSplits(splits=tuple((route, ()) for route in batch), by=by, at=at)
        try:
            await store.propose(command)
        except AccordError as error:
            outcome = f"keeps its runtime split, which overrides the config file: {error.summary}"
        else:
            outcome = "uses the config file again instead of the split from `lb split set`"
        messages += [f"route {route} {outcome}" for route in batch]
    return messages


def latest_mtime(files: Iterable[str]) -> float:
    """Return the latest modification time of the files, or 0 if none of them exists."""
    times = [0.0]
    for file in files:
        with suppress(OSError):
            times.append(os.stat(file).st_mtime)
    return max(times)
