"""
A timeout that does not count the time during which the event loop is stalled.

If a probe times out because the controller could not read the response, the backend is not at
fault. On an overloaded machine, or after a long pause of this process, every backend would fail at
the same time. The timeout is therefore counted in steps. A step that ends late counts as one step
however long the stall was, so data that arrived in the meantime is read first.

Time that the backend loses on the same overloaded machine is not compensated for. The `fall`
setting covers that.
"""

from __future__ import annotations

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
        self._timeout = asyncio.timeout(None)
        self._timer: asyncio.TimerHandle | None = None

    async def __aenter__(self) -> Self:
        await self._timeout.__aenter__()
        self._begin_step()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        timer, self._timer = self._timer, None
        assert timer is not None, "internal error: the time limit was never started"
        timer.cancel()
        self.spent = self._steps * self._step + min(self._step_elapsed(), self._step)
        # The timeout refers to its task. If that is cancelled later, its traceback refers to this object.
        try:
            await self._timeout.__aexit__(kind, error, traceback)
        finally:
            del self._timeout

    def _begin_step(self) -> None:
        self._step_start = self._loop.time()
        self._timer = self._loop.call_later(self._step, self._end_step)

    def _step_elapsed(self) -> float:
        return self._loop.time() - self._step_start

    def _end_step(self) -> None:
        self._steps += 1
        if self._steps >= STEPS:
            # Timers run before socket callbacks, so after a stall the response may be waiting
            # unread.
            stalled = self._step_elapsed() > 2 * self._step
            if not stalled or self._late_steps >= LATE_STEPS_MAX:
                self._timeout.reschedule(self._loop.time())
                return
            self._late_steps += 1
        self._begin_step()
