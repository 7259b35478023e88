"""Lets tasks wait for a condition without polling it."""

import asyncio
from collections.abc import Callable
from contextlib import suppress


class Waiters:
    """
    The tasks that wait for conditions on some state. Its owner calls `notify` after each change.

    Unlike `asyncio.Condition`, it has no lock, so a plain callback can notify. Use it only on the
    event loop's thread.
    """

    def __init__(self) -> None:
        self._wakeups: set[asyncio.Future[None]] = set()
        self._closed = False

    @property
    def count(self) -> int:
        """The number of waiting tasks, for an owner that must limit it."""
        return len(self._wakeups)

    def notify(self) -> None:
        """Make each waiting task check its condition, after the callbacks that are already scheduled."""
        for wakeup in self._wakeups:
            if not wakeup.done():
                wakeup.set_result(None)

    def close(self) -> None:
        """End all current and future waits, even if their conditions are false."""
        self._closed = True
        self.notify()

    async def wait_until(self, condition: Callable[[], bool], seconds: float | None) -> bool:
        """
        Wait until `condition` is true, and return whether it is.

        Args:
            condition: Checked at once, after each `notify` and at the timeout. It runs in the
                caller's task, so the caller gets any exception that it raises.
            seconds: The timeout, or None to wait indefinitely.
        """
        if condition():
            return True
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not self._closed:
                    await self._next_notification()
                    if condition():
                        return True
        return condition()

    async def _next_notification(self) -> None:
        wakeup: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._wakeups.add(wakeup)
        try:
            await wakeup
        finally:
            self._wakeups.remove(wakeup)
