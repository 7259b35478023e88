"""Waiting for a condition with a deadline, which tests do instead of sleeping for a fixed time."""

import asyncio
import http.client
import time
from collections.abc import Callable
from typing import Literal

TIMEOUT_S = 60.0  # Generous enough for a slow, busy machine.
STEP_MIN_S, STEP_MAX_S = 0.01, 0.2


def until[T](
    condition: Callable[[], T | Literal[False] | None],
    what: str | Callable[[], str] = "the condition",
    timeout_s: float = TIMEOUT_S,
) -> T:
    """
    Poll until `condition` returns a true value, and return that value.

    `what` describes the condition in the failure message. A connection error counts as false,
    because the server may still be starting.
    """
    began = time.monotonic()
    deadline = began + timeout_s
    while True:
        error = ""
        try:
            if found := condition():
                return found
        except (OSError, http.client.HTTPException) as raised:
            error = f": {raised!r}"
        now = time.monotonic()
        assert now <= deadline, (
            f"waited {timeout_s:g} s for {what if isinstance(what, str) else what()}{error}"
        )
        # Polling costs CPU, mostly in the process being polled.
        time.sleep(min(STEP_MAX_S, max(STEP_MIN_S, (now - began) / 10)))


async def async_until(
    condition: Callable[[], object], timeout_s: float = TIMEOUT_S, step_s: float = 0
) -> None:
    """
    Like `until`, on the event loop's clock.

    By default, it polls on every turn of the loop, which occupies a core. Set `step_s` to wait for a
    timer or another process.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    while not condition():
        assert loop.time() <= deadline, f"waited {timeout_s:g} s for the condition"
        await asyncio.sleep(step_s)
