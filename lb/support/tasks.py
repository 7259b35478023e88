"""
Background tasks that run for their owner's lifetime and restart after an exception.

The exception is reported to the event loop's handler. Without the restart, a member that no longer
expires leases or polls its peers would still appear healthy.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from typing import Any

RESTART_DELAY_S = 1.0  # Delay before a failed task is restarted.

TaskFactory = Callable[[], Coroutine[Any, Any, None]]


async def finish_despite_cancellation(cleanup: Coroutine[Any, Any, None]) -> None:
    """
    Run `cleanup` to its end, and only then pass on any cancellation of the caller.

    `asyncio.shield` alone would let the caller, and perhaps the event loop, end before the cleanup.
    The cleanup must limit its own duration.
    """
    task = asyncio.ensure_future(cleanup)
    cancellation: asyncio.CancelledError | None = None
    while not task.done():
        try:
            await asyncio.wait({task})
        except asyncio.CancelledError as error:
            cancellation = error
    try:
        task.result()
    finally:
        if cancellation is not None:
            raise cancellation


async def cancel_and_wait(tasks: Iterable[asyncio.Task[Any] | None]) -> None:
    """Cancel the tasks, skipping any None, and wait until they have ended. Their errors are discarded."""
    cancelled = [task for task in tasks if task is not None]
    for task in cancelled:
        task.cancel()
    await asyncio.gather(*cancelled, return_exceptions=True)


class RestartingTasks:
    """A set of tasks that restart on failure. Create it inside a running event loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._tasks: dict[asyncio.Task[None], TaskFactory] = {}
        self._timers: set[asyncio.TimerHandle] = set()
        self._closed = False

    def start(self, factory: TaskFactory) -> None:
        """Start `factory`, which is not restarted if it returns. Does nothing after `close`."""
        if self._closed:
            return
        task = self._loop.create_task(factory())
        self._tasks[task] = factory
        task.add_done_callback(self._on_task_done)

    async def close(self) -> None:
        self._closed = True
        for timer in self._timers:
            timer.cancel()
        await cancel_and_wait(self._tasks)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        factory = self._tasks.pop(task)
        if task.cancelled() or (error := task.exception()) is None:
            return
        self._loop.call_exception_handler(
            {"message": f"{factory.__qualname__} failed; this is a bug", "exception": error}
        )
        if not self._closed:
            self._timers = {timer for timer in self._timers if timer.when() > self._loop.time()}
            self._timers.add(self._loop.call_later(RESTART_DELAY_S, self.start, factory))
