"""
Runs the disk jobs of one event loop iteration in one thread, unless they turn out to be slow.

The kernel answers most lookups from its caches. Waking a thread for each one, and passing Python's global
interpreter lock around at every system call, then costs more than the lookups do.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from lb.proxy.disk_threads import DiskThreads, run_job

BATCH_CHECK_S = 0.005  # How often the progress of a batch is checked. Not Final: tests patch it.
JOBS_PER_CHECK_MIN: Final = 8  # A slower batch is waiting for a disk, so its jobs move to other threads.
PREPARED_JOBS_MAX: Final = 16  # Jobs that are prepared together. Each may hold a descriptor until it runs.

_Prepare = Callable[[list[str]], None]
_Callback = Callable[[Any], None]
_Job = tuple[Callable[[], Any], _Callback, str]


class JobBatcher:
    """
    Submits jobs to `disk` in batches. Callers must limit the number of queued jobs.

    The thread of a batch calls `prepare` with the file names of its next jobs, and finally with an empty
    list. A job must also work without that, because it may run alone or move to another thread.
    """

    def __init__(self, disk: DiskThreads, prepare: _Prepare) -> None:
        self._disk = disk
        self._prepare = prepare
        self._collected: list[_Job] = []

    def submit[T](self, job: Callable[[], T], on_done: Callable[[T | OSError], None], name: str = "") -> None:
        """Like `DiskThreads.submit`. A slow job delays others by at most twice `BATCH_CHECK_S`."""
        if not self._collected:
            self._disk.loop.call_soon(self._start)
        self._collected.append((job, on_done, name))

    def _start(self) -> None:
        jobs, self._collected = self._collected, []
        if len(jobs) == 1:
            self._disk.submit(jobs[0][0], jobs[0][1])
        else:
            _JobBatch(self._disk, jobs, self._prepare).start()


class _JobBatch:
    """The event loop and one thread share its two queues, whose operations are atomic."""

    def __init__(self, disk: DiskThreads, jobs: list[_Job], prepare: _Prepare) -> None:
        self._disk = disk
        self._prepare = prepare
        self._names = [job[2] for job in jobs]
        self._waiting: deque[_Job] = deque(jobs)
        self._finished: deque[tuple[_Callback, Any]] = deque()
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        self._timer = self._disk.loop.call_later(BATCH_CHECK_S, self._check_progress)
        self._disk.submit(self._run_blocking, self._end)

    def _take(self) -> _Job | None:
        try:
            return self._waiting.popleft()
        except IndexError:
            return None

    def _run_blocking(self) -> None:
        at = 0
        try:
            while self._waiting:
                if not at % PREPARED_JOBS_MAX:  # No job is taken yet, so none is stuck if this hangs.
                    self._prepare([name for name in self._names[at : at + PREPARED_JOBS_MAX] if name])
                if (job := self._take()) is not None:
                    self._finished.append((job[1], run_job(job[0])))
                at += 1
        finally:
            self._prepare([])

    def _check_progress(self) -> None:
        if len(self._finished) < JOBS_PER_CHECK_MIN:
            self._end(None)
        else:
            self._deliver()
            self._timer = self._disk.loop.call_later(BATCH_CHECK_S, self._check_progress)

    def _end(self, error: OSError | None) -> None:
        """Deliver the results so far, and submit each remaining job alone, which also reports any `error`."""
        timer, self._timer = self._timer, None
        if timer is not None:
            timer.cancel()
        while (job := self._take()) is not None:
            self._disk.submit(job[0], job[1])
        self._deliver()

    def _deliver(self) -> None:
        while self._finished:
            on_done, result = self._finished.popleft()
            self._disk.loop.call_soon(on_done, result)  # An exception in one must not lose the others.
