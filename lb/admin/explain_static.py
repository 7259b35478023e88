"""The static file part of `lb explain`: whether a route's directory has the requested file."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping, Sequence
from typing import Any, Final

from lb.http.file_guards import FileRequest, GuardTable
from lb.http.static_paths import INDEX, PAGE, name_below, prefix_of
from lb.model import Route, WorkerConfig
from lb.support.safe_open import excuse, name_within, open_below

LOOK_S: Final = 2.0  # Timeout for the file lookup.
_NOBODY: Final[dict[str, Any]] = {"upstream": None, "split": None, "candidates": []}


async def with_files(
    plain: dict[str, Any], plans: WorkerConfig, headers: Sequence[tuple[str, str]] = ()
) -> dict[str, Any]:
    """Add the result of the file lookup to an explanation, if its route serves static files."""
    names = [  # One entry per path of the route; at most one matches the request.
        (name_below(plain["path"].encode(), prefix_of(route.path)), route)
        for route in plans.routes
        if route.name == plain["route"] and route.files is not None
    ]
    if not names:
        return plain
    name, route = next((each for each in names if each[0] is not None), names[0])
    try:
        looking = asyncio.to_thread(_look, route, name, plans.private)
        missing, file, real = await asyncio.wait_for(looking, LOOK_S)
    except TimeoutError:
        missing, file, real = "the disk did not respond in time", "", ""
    if not missing and plain["method"] in ("GET", "HEAD"):

        def values(wanted: str) -> list[str]:
            return [value for given, value in headers if given.lower() == wanted]

        request = FileRequest(plain["host"], plain["path"], plain["method"], values)
        table = await asyncio.to_thread(GuardTable, plans, plans.listeners)
        guards = table.for_route(plain["listener"], route)
        guard = guards and guards.guard_of(request, file, real, file.removeprefix(name or ""))
        if guard:
            because = f"{plain['reason']}, but {file} is protected by route {guard.name}"
            return plain | _NOBODY | {"answer": "refuse", "status": 404, "reason": because}
    return plain | _told(plain, route, name or "", missing)


def _look(route: Route, name: str | None, private: tuple[str, ...]) -> tuple[str, str, str]:
    """Return ("", name, name with symlinks resolved), or (reason, "", "") if there is no file."""
    files = route.files
    assert files is not None, "internal error: the route serves no files"
    if name is None:
        return "not a valid file name", "", ""
    whole = not name or name.endswith("/")
    why = ""
    for full in (name + INDEX,) if whole else (name, f"{name}/{INDEX}", name + PAGE):
        try:
            found = open_below(
                files.folder, full, links=files.links, public=files.public, barred=private
            )
        except OSError as error:
            why = why or excuse(error)
        else:
            real = name_within(files.folder, found)
            os.close(found)
            return "", full, real
    return why, "", ""


def _told(plain: Mapping[str, Any], route: Route, name: str, missing: str) -> dict[str, Any]:
    files = route.files
    assert files is not None, "internal error: the route serves no files"
    if plain["method"] not in ("GET", "HEAD"):
        if route.upstream or route.split:
            return {}
        return {
            "answer": "refuse",
            "status": 405,
            "reason": f"files in {files.folder} are served only for GET and HEAD",
        }
    because = f"{plain['reason']}, and {files.folder} contains {name or INDEX}"
    if not missing:
        return _NOBODY | {"answer": "respond", "status": 200, "reason": because}
    because = f"{plain['reason']}; in {files.folder}, {name or INDEX}: {missing}"
    if route.upstream or route.split:
        return {"reason": because}
    if files.missing:
        because += f"; requests for an HTML page get {files.missing}"
    return _NOBODY | {"answer": "refuse", "status": 404, "reason": because}
