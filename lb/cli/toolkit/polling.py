"""Waiting for an instance to reach a state, by polling its admin API."""

import time
from collections.abc import Callable

POLL_INTERVAL_S = 0.1  # Polling interval.


def poll_until(condition: Callable[[], bool], timeout_s: float) -> bool:
    """Poll until `condition` returns True. Return False on timeout."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() >= deadline:
            return False
        time.sleep(POLL_INTERVAL_S)
    return True
