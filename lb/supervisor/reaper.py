"""
Reaping of orphaned processes.

As PID 1 in a container, the supervisor inherits every orphan, such as those left by a health check
or `kubectl exec`. No other process can reap them, and each zombie occupies a PID.
"""

import asyncio
import os
import threading
from collections.abc import Container
from contextlib import suppress
from typing import Final

from lb.support.aligned_timers import aligned_delay

REAP_INTERVAL_S: Final = 2.0
# A thread holds this while it runs a subprocess. If that were reaped here, Python would report status 0.
REAPING_PAUSED: Final = threading.Lock()


def reap_orphans(loop: asyncio.AbstractEventLoop, managed_pids: Container[int]) -> None:
    """Periodically reap zombies, except the PIDs in `managed_pids`, which other code waits for."""
    while True:
        try:
            exited = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        except ChildProcessError:
            break
        if exited is None or exited.si_pid in managed_pids or REAPING_PAUSED.locked():
            break
        with suppress(ChildProcessError):  # One of our threads has already reaped it.
            os.waitpid(exited.si_pid, os.WNOHANG)
    loop.call_later(aligned_delay(loop.time(), REAP_INTERVAL_S), reap_orphans, loop, managed_pids)
