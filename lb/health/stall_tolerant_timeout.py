"""
A timeout that does not count the time during which the event loop is stalled.

If a probe times out because the controller could not read the response, the backend is not at
fault. On an overloaded machine, or after a long pause of this process, every backend would fail at
the same time. The timeout is therefore counted in steps. A step that ends late counts as one step
however long the stall was, so data that arrived in the meantime is read first.

Time that the backend loses on the same overloaded machine is not compensated for. The `fall`
setting covers that.
"""

import asyncio
from types import TracebackType
from typing import Final, Self

STEPS: Final = 8  # Steps per timeout. A stall shorter than a step looks like normal work.
LATE_STEPS_MAX: Final = STEPS  # Maximum extra steps, one for each final step that ends late.


class StallAwareTimeout:
    """
    Raises TimeoutError if the block takes longer than `seconds`, excluding event loop stalls.

    After the block, `spent` holds the counted time in seconds. Many instances are created, so they
    leave no reference cycles for the garbage collector.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, seconds: float) -> None:
        self._loop = loop
        self._step = seconds / STEPS
        self._steps = self._late_steps = 0
        self._has_expired = False
        self._timer: asyncio.Handle | None = None

    async def __aenter__(self) -> Self:
        # Wrapping `asyncio.timeout` would add about 5 % to the bytecodes of every health check.
        task = asyncio.current_task(self._loop)
        assert task is not None, "internal error: a time limit needs a task"
        self._task, self._earlier_cancellations = task, task.cancelling()
        self._begin_step()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        timer, self._timer = self._timer, None
        assert timer is not None, "internal error: the time limit was never started"
        timer.cancel()
        self.spent = self._steps * self._step + min(self._loop.time() - self._step_start, self._step)
        is_only_cancellation = self._has_expired and self._task.uncancel() <= self._earlier_cancellations
        del self._task  # If the task is cancelled later, its traceback refers to this object.
        if is_only_cancellation and kind is asyncio.CancelledError:
            raise TimeoutError from error

    def _begin_step(self) -> None:
        self._step_start = self._loop.time()
        self._timer = self._loop.call_later(self._step, self._end_step)

    def _end_step(self) -> None:
        self._steps += 1
        if self._steps >= STEPS:
            # Timers run before socket callbacks, so after a stall the response may be waiting
            # unread.
            stalled = self._loop.time() - self._step_start > 2 * self._step
            if not stalled or self._late_steps >= LATE_STEPS_MAX:
                self._timer = self._loop.call_soon(self._expire)
                return
            self._late_steps += 1
        self._begin_step()

    def _expire(self) -> None:
        self._has_expired = True
        self._task.cancel()
