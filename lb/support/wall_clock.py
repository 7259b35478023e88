"""The wall clock. Pure code does not import this module; it receives the time as an argument."""

import time


def wall_time() -> float:
    """Return the Unix time, in seconds."""
    return time.time()  # noqa: TID251  # The shared wall clock.
