"""The static file part of `lb explain`: whether a route's directory has the requested file."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping
from typing import Any, Final

from lb.http.file_guards import FileRequest, GuardTable
from lb.http.static_paths import HTML_SUFFIX, INDEX, mount_prefix, resolve_file_name
from lb.http.value_patterns import ValueLookup
from lb.model import Route, WorkerConfig
from lb.support.safe_open import describe_read_error, open_beneath, relative_fd_path

LOOKUP_TIMEOUT_S: Final = 2.0  # Timeout for the file lookup.
_NO_UPSTREAM: Final[dict[str, Any]] = {"upstream": None, "split": None, "candidates": []}


async def add_file_lookup(
    result: dict[str, Any], config: WorkerConfig, values: ValueLookup
) -> dict[str, Any]:
    """Add the result of the file lookup to an explanation, if its route serves static files."""
    names = [  # One entry per path of the route; at most one matches the request.
        (resolve_file_name(result["path"].encode(), mount_prefix(route.path)), route)
        for route in config.routes
        if route.name == result["route"] and route.files is not None
    ]
    if not names:
        return result
    name, route = next((each for each in names if each[0] is not None), names[0])
    try:
        lookup = asyncio.to_thread(_find_file, route, name, config.private)
        missing, file, real = await asyncio.wait_for(lookup, LOOKUP_TIMEOUT_S)
    except TimeoutError:
        missing, file, real = "the disk did not respond in time", "", ""
    if not missing and result["method"] in ("GET", "HEAD"):
        request = FileRequest(result["host"], result["path"], result["method"], values)
        table = await asyncio.to_thread(GuardTable, config, config.listeners)
        guards = table.for_route(result["listener"], route)
        guard = guards and guards.find_guard(request, file, real, file.removeprefix(name or ""))
        if guard:
            reason = f"{result['reason']}, but {file} is protected by route {guard.name}"
            return result | _NO_UPSTREAM | {"answer": "refuse", "status": 404, "reason": reason}
    return result | _explain_file_result(result, route, name or "", missing)


def _find_file(route: Route, name: str | None, private: tuple[str, ...]) -> tuple[str, str, str]:
    """Return ("", name, name with symlinks resolved), or (reason, "", "") if there is no file."""
    files = route.files
    assert files is not None, "internal error: the route serves no files"
    if name is None:
        return "not a valid file name", "", ""
    is_directory = not name or name.endswith("/")
    reason = ""
    for full in (name + INDEX,) if is_directory else (name, f"{name}/{INDEX}", name + HTML_SUFFIX):
        try:
            found = open_beneath(files.folder, full, links=files.links, public=files.public, private=private)
        except OSError as error:
            reason = reason or describe_read_error(error)
        else:
            real = relative_fd_path(files.folder, found)
            os.close(found)
            return "", full, real
    return reason, "", ""


def _explain_file_result(result: Mapping[str, Any], route: Route, name: str, missing: str) -> dict[str, Any]:
    files = route.files
    assert files is not None, "internal error: the route serves no files"
    if result["method"] not in ("GET", "HEAD"):
        if route.upstream or route.split:
            return {}
        return {
            "answer": "refuse",
            "status": 405,
            "reason": f"files in {files.folder} are served only for GET and HEAD",
        }
    reason = f"{result['reason']}, and {files.folder} contains {name or INDEX}"
    if not missing:
        return _NO_UPSTREAM | {"answer": "respond", "status": 200, "reason": reason}
    reason = f"{result['reason']}; in {files.folder}, {name or INDEX}: {missing}"
    if route.upstream or route.split:
        return {"reason": reason}
    if files.missing:
        reason += f"; requests for an HTML page get {files.missing}"
    return _NO_UPSTREAM | {"answer": "refuse", "status": 404, "reason": reason}
