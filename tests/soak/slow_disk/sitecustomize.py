"""Slow down every sync while the file named by LB_SLOW_DISK exists."""

import os
import threading
from typing import Any

SLOW = os.environ.get("LB_SLOW_DISK", "")
SECONDS = 0.3


def _slowed(sync: Any) -> Any:
    def call(descriptor: int) -> None:
        if os.path.exists(SLOW):
            threading.Event().wait(SECONDS)
        sync(descriptor)

    return call


if SLOW:
    os.fsync = _slowed(os.fsync)
    os.fdatasync = _slowed(os.fdatasync)
