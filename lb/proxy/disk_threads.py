"""Thread pools for disk I/O, so that the event loop never blocks on a disk."""

import asyncio
import errno
import logging
import os
import threading
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any, Final

log = logging.getLogger(__name__)


PENDING_JOBS_MAX: Final = 2_000  # queued jobs; callers check `pending`, or queue one job per client


def run_job(job: Callable[[], Any]) -> Any:
    """Return the result of a job in a disk thread, or an OSError if it fails."""
    try:
        return job()
    except OSError as error:
        return error
    except Exception:  # This is a bug: log it, and still notify the caller.
        log.exception("internal error: the file I/O thread %r failed", threading.current_thread().name)
        return OSError(errno.EIO, "a file I/O thread failed")


class DiskThreads:
    """
    Runs jobs in up to `threads_max` threads, which are started on demand.

    Each job's return value or OSError is delivered on the event loop. Callers must limit the number
    of queued jobs.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, name: str, threads_max: int) -> None:
        self.loop = loop
        self._name = name
        self._threads_max = threads_max
        self._jobs: SimpleQueue[tuple[Callable[[], Any], Callable[[Any], None]] | None]
        self._jobs = SimpleQueue()
        self._threads: list[threading.Thread] = []
        self._closed = False
        self._last_job: Callable[[], None] | None = None
        self.pending = 0

    def submit[T](self, job: Callable[[], T], on_done: Callable[[T | OSError], None]) -> None:
        """Run `job` in a thread, then call `on_done` on the event loop with its result."""
        if len(self._threads) < min(self.pending + 1, self._threads_max):
            thread = threading.Thread(target=self._run_jobs, name=self._name, daemon=True)
            try:
                thread.start()
            except RuntimeError as error:  # No more threads can start; use the existing ones.
                if not self._threads:
                    self.pending += 1
                    self.loop.call_soon(self._on_job_done, on_done, OSError(errno.EAGAIN, str(error)))
                    return
            else:
                self._threads.append(thread)
        self.pending += 1
        self._jobs.put((job, on_done))

    def close(self, last_job: Callable[[], None] | None = None) -> None:
        """
        Stop the threads once no job is pending. In-flight responses may still submit jobs.

        `last_job` runs just before that, so it can clean up after the other jobs.
        """
        self._closed, self._last_job = True, last_job
        if not self.pending:
            self._finish()

    def _finish(self) -> None:
        job, self._last_job = self._last_job, None
        if job is None:
            self._stop_threads()
        else:
            self.submit(job, lambda _: None)

    def _stop_threads(self) -> None:
        for _ in self._threads:
            self._jobs.put(None)
        self._threads.clear()

    def _run_jobs(self) -> None:
        while (item := self._jobs.get()) is not None:
            job, on_done = item
            result = run_job(job)
            del item, job  # A file that only the job holds is released before the event loop continues.
            try:
                self.loop.call_soon_threadsafe(self._on_job_done, on_done, result)
            except RuntimeError:  # The event loop is closed.
                self._stop_threads()
                return
            del on_done, result  # Do not keep these alive until the next job.

    def _on_job_done(self, on_done: Callable[[Any], None], result: Any) -> None:
        self.pending -= 1
        try:
            on_done(result)
        finally:
            if self._closed and not self.pending:
                self._finish()


class OpenFile:
    """
    A file descriptor that is closed when the last reference to this object is dropped.

    In compiled code, that can happen right after the object's last use, so call `read` instead of
    passing `fd` around.
    """

    __slots__ = ("_close", "cached_until", "fd")

    def __init__(self, fd: int, close: Callable[[int], None] = os.close) -> None:
        self.fd = fd
        self._close = close
        # For each offset, the time until which its data is assumed to be in the page cache.
        self.cached_until: dict[int, float] = {}

    def read(self, size: int, offset: int) -> bytes:
        """Read `size` bytes at `offset`, or fewer at the end of the file."""
        return os.pread(self.fd, size, offset)

    def __del__(self) -> None:
        self._close(self.fd)
