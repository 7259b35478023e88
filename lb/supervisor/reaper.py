"""
Reaping of orphaned processes.

As PID 1 in a container, the supervisor inherits every orphan, such as those left by a health check
or `kubectl exec`. No other process can reap them, and each zombie occupies a PID.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Container
from contextlib import suppress
from typing import Final

EVERY_S: Final = 2.0


def take_orphans(loop: asyncio.AbstractEventLoop, ours: Container[int]) -> None:
    """Periodically reap zombies, except the PIDs in `ours`, which other code waits for."""
    while True:
        try:
            ended = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        except ChildProcessError:
            break
        if ended is None or ended.si_pid in ours:
            break
        with suppress(ChildProcessError):  # One of our threads has already reaped it.
            os.waitpid(ended.si_pid, os.WNOHANG)
    loop.call_later(EVERY_S, take_orphans, loop, ours)
