"""The directories that a worker serves. Their file caches survive config reloads."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from lb.http.file_guards import GuardTable
from lb.model import Files, Listener, Route, WorkerConfig
from lb.proxy.static.file_cache import MEMORY_BYTES_MAX, OPEN_MAX, Folder
from lb.proxy.static.handler import ServedFiles
from lb.telemetry.metrics import Meters

if TYPE_CHECKING:
    from lb.proxy.exchange_interface import RunningExchange

FORMER_PRIVATE_MAX: Final = 64  # paths that only earlier configs listed; each costs a `stat`


class Folders:
    """Holds one `Folder` for each distinct `files` setting among the routes."""

    def __init__(self, loop: asyncio.AbstractEventLoop, meters: Meters) -> None:
        self._loop = loop
        self._meters = meters
        self._folders: dict[Files, Folder] = {}
        self._guards: GuardTable | None = None
        self._private: tuple[str, ...] = ()

    def install(self, config: WorkerConfig, listeners: Sequence[Listener]) -> None:
        """Apply a new config. `listeners` includes those that are being removed."""
        before, self._folders = self._folders, {}
        # A reload does not make the previous release's config, or a log that is still open, public.
        current = set(config.private)
        former = [each for each in self._private if each not in current][:FORMER_PRIVATE_MAX]
        private = self._private = (*config.private, *former)
        for files in dict.fromkeys(route.files for route in config.routes if route.files):
            folder = before.pop(files, None)
            if folder is not None and folder.barred != private:
                folder.close()
                folder = None
            self._folders[files] = folder or Folder(self._loop, files, private)
        self._guards = GuardTable(config, listeners) if self._folders else None
        for folder in before.values():
            folder.close()
        for folder in self._folders.values():
            folder.memory_max = MEMORY_BYTES_MAX // len(self._folders)
            folder.open_max = OPEN_MAX // len(self._folders)

    def files_of(
        self, listener: str, route: Route | None
    ) -> Callable[[RunningExchange, bytes], bool] | None:
        """Return the static file handler for a route on a listener, or None if it has no files."""
        if route is None or route.files is None or self._guards is None:
            return None
        guards = self._guards.for_route(listener, route)
        return ServedFiles(self._folders[route.files], route, guards).answer

    @property
    def places(self) -> set[str]:
        """The directory paths, which metrics use as the `backend` label."""
        return {files.folder for files in self._folders}

    def on_tick(self) -> None:
        """Publish the response counts, and close idle files."""
        for files, folder in self._folders.items():
            folder.close_idle()
            for kind, count in enumerate(folder.answers):
                if count:
                    folder.answers[kind] = 0
                    labels = {"upstream": "", "backend": files.folder, "code": f"{kind}xx"}
                    place = self._meters.counter("lb_backend_requests_total", **labels)
                    self._meters.view[place] += count

    def close(self) -> None:
        """Stop all disk threads."""
        for folder in self._folders.values():
            folder.close()
