"""A worker's view of a body that is still being written, by this worker or by another."""

from collections.abc import Callable
from functools import partial
from typing import Final

from lb.proxy.cache.disk_files import CacheDirectory, read_progress
from lb.proxy.disk_threads import DiskThreads, OpenFile

# While requests wait for another worker's file, it is checked this often, and less often if it stalls.
POLL_S: Final = 0.01
POLL_S_MAX: Final = 0.1


class GrowingFile:
    """
    The file of a fill, which all its followers in one worker share.

    Attributes:
        file: The open file, once there is one.
        written: The bytes at the start of the file that are known to be there. They never change.
        is_growing: False once the file is complete, or its fill has ended without completing it.
        is_local: This worker writes the file and calls `update`, so the attributes are always current.
        users: The fill and the followers that use this object.
    """

    def __init__(
        self, files: CacheDirectory, threads: DiskThreads, name: str, length: int, *, is_local: bool
    ) -> None:
        self.name = name
        self.length = length
        self.file: OpenFile | None = None
        self.written = 0
        self.is_growing = True
        self.is_local = is_local
        self.users = 0
        self._files = files
        self._threads = threads
        self._waiting: dict[object, Callable[[], None]] = {}
        self._is_polling = False
        self._pause_s = 0.0

    def wait(self, waiter: object, on_update: Callable[[], None]) -> None:
        """Call `on_update` once, after the next update. It may find that nothing has changed."""
        self._waiting[waiter] = on_update
        if not self.is_local and not self._is_polling:
            self._is_polling = True
            self._threads.loop.call_later(self._pause_s, self._poll)

    def stop_waiting(self, waiter: object) -> None:
        """Cancel a call of `wait`, if there was one."""
        self._waiting.pop(waiter, None)

    def update(self, file: OpenFile | None, written: int, *, is_growing: bool) -> None:
        """Record the progress of the fill, and tell those who wait for it."""
        if file is not None and self.users:
            self.file = file
        self.written = max(self.written, written)
        self.is_growing = is_growing and self.written < self.length
        for waiter in tuple(self._waiting):
            on_update = self._waiting.pop(waiter, None)  # An earlier call may have ended this request.
            if on_update is not None:
                on_update()

    def _poll(self) -> None:
        self._threads.submit(partial(self._poll_blocking, self.file), self._on_polled)

    def _poll_blocking(self, file: OpenFile | None) -> tuple[OpenFile | None, int, bool]:
        if file is None:
            file = self._files.open_growing(self.name, self.length)
        if file is None:
            return None, 0, False
        written, is_growing = read_progress(file, self.length)
        return file, written, is_growing

    def _on_polled(self, result: tuple[OpenFile | None, int, bool] | OSError) -> None:
        self._is_polling = False
        if isinstance(result, OSError):
            self.update(None, 0, is_growing=False)
            return
        file, written, is_growing = result
        self._pause_s = POLL_S if written > self.written else min(self._pause_s + POLL_S, POLL_S_MAX)
        self.update(file, written, is_growing=is_growing)
