"""
A timeout that does not count the time for which this process is stalled.

If a process is short of CPU time, all its handshakes advance in turns and finish late. An ordinary
timeout would end them all shortly before that, and their repetitions would meet the same fate.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

STEP_S: Final = 0.25  # However long a turn of the event loop takes, it counts for at most this.


class Countdown:
    """Expires `timeout` once `remaining_s`, which the caller may change, has passed."""

    def __init__(self, timeout: asyncio.Timeout, seconds: float) -> None:
        self.remaining_s = seconds
        self._timeout = timeout
        self._loop = asyncio.get_running_loop()
        self._start_step()

    def cancel(self) -> None:
        self._timer.cancel()

    def _start_step(self) -> None:
        self._timer = self._loop.call_later(min(STEP_S, self.remaining_s), self._end_step)

    def _end_step(self) -> None:
        self.remaining_s -= STEP_S
        if self.remaining_s > 0:
            self._start_step()
        else:
            self._timeout.reschedule(self._loop.time())


@asynccontextmanager
async def timeout_excluding_stalls(seconds: float) -> AsyncIterator[Countdown]:
    """Like `asyncio.timeout`, raise TimeoutError if the block takes longer than `seconds`."""
    async with asyncio.timeout(None) as timeout:
        countdown = Countdown(timeout, seconds)
        try:
            yield countdown
        finally:
            countdown.cancel()
