"""Threads that go to a disk, so that the loop never waits for one."""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import threading
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any, Final, TypeVar

log = logging.getLogger(__name__)

T = TypeVar("T")

WAITING_MAX: Final = 1_000  # jobs; whoever asks looks at `pending`, or has one for each client


class DiskThreads:
    """
    Does jobs beside the loop, which hears what came of each: a value, or the OSError.

    At most `most` at a time, begun as they are needed. Whoever asks bounds how many wait.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, name: str, most: int) -> None:
        self.loop = loop
        self._name = name
        self._most = most
        self._jobs: SimpleQueue[tuple[Callable[[], Any], Callable[[Any], None]] | None]
        self._jobs = SimpleQueue()
        self._threads: list[threading.Thread] = []
        self._closed = False
        self.pending = 0

    def do(self, job: Callable[[], T], then: Callable[[T | OSError], None]) -> None:
        """Have a thread do it; `then` is called on the loop."""
        if len(self._threads) < min(self.pending + 1, self._most):
            thread = threading.Thread(target=self._work, name=self._name, daemon=True)
            try:
                thread.start()
            except RuntimeError as error:  # The machine has none left; those that run go on.
                if not self._threads:
                    self.pending += 1
                    self.loop.call_soon(self._done, then, OSError(errno.EAGAIN, str(error)))
                    return
            else:
                self._threads.append(thread)
        self.pending += 1
        self._jobs.put((job, then))

    def close(self) -> None:
        """End the threads once nothing waits: who still reads a file may ask for more of it."""
        self._closed = True
        if not self.pending:
            self._end()

    def _end(self) -> None:
        for _ in self._threads:
            self._jobs.put(None)
        self._threads.clear()

    def _work(self) -> None:
        while (item := self._jobs.get()) is not None:
            job, then = item
            result: Any
            try:
                result = job()
            except OSError as error:
                result = error
            except Exception:  # Ours: whoever waits has to hear of it, and so has the log.
                log.exception("thread %r failed", self._name)
                result = OSError(errno.EIO, "a file I/O thread failed")
            try:
                self.loop.call_soon_threadsafe(self._done, then, result)
            except RuntimeError:  # The loop has ended.
                self._end()
                return
            del item, job, then, result  # Else they stay until the next one comes.

    def _done(self, then: Callable[[Any], None], result: Any) -> None:
        self.pending -= 1
        try:
            then(result)
        finally:
            if self._closed and not self.pending:
                self._end()


class OpenFile:
    """
    A descriptor, closed once nobody has it any more.

    Compiled, that may be right after the last word of this object: so it is asked to read.
    """

    __slots__ = ("fd", "warm")

    def __init__(self, fd: int) -> None:
        self.fd = fd
        self.warm: dict[int, float] = {}  # until when what lies at an offset is in memory, likely

    def read(self, size: int, offset: int) -> bytes:
        """Read so much, or up to the file's end."""
        return os.pread(self.fd, size, offset)

    def __del__(self) -> None:
        os.close(self.fd)


def read_at_once(fd: int, size: int, offset: int) -> bytes | None:
    """Return octets of a file that are in memory; None if they, or some, are on the disk alone."""
    buffer = bytearray(size)
    try:
        got = os.preadv(fd, [buffer], offset, os.RWF_NOWAIT)
    except OSError:  # BlockingIOError, or a file system that can't say.
        return None
    return bytes(buffer) if got == size else None
