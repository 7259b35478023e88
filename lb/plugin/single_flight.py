"""Lets concurrent requests share one call to another server."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any


class Shared[T]:
    """
    Coalesces concurrent calls into one request to another server (single flight).

    The request continues if its waiters are cancelled. Otherwise a client that resets one request
    after another could cause unlimited requests to that server.
    It does not store the function, because a method would form a reference cycle with its object.
    """

    def __init__(self) -> None:
        self._task: asyncio.Task[T] | None = None

    async def result(self, fetch: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Await the call in progress, or start `fetch`. Return its result or raise its error."""
        if self._task is None:
            self._task = asyncio.get_running_loop().create_task(fetch())
            self._task.add_done_callback(self._on_done)
        return await asyncio.shield(self._task)

    def close(self) -> None:
        """Cancel the call in progress. Call this from `stop`."""
        if self._task is not None:
            self._task.cancel()

    def _on_done(self, done: asyncio.Task[T]) -> None:
        self._task = None
        if not done.cancelled():
            done.exception()  # Mark it as retrieved, because there may be no waiters left.
