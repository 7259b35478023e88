"""
Periodic timers that expire together, so that an idle process wakes up rarely.

Waking up with cold CPU caches costs more than most periodic checks do. These timers therefore expire
at whole multiples of their period on the event loop's clock, which all processes of a machine share.
"""

import asyncio
from math import ceil


def aligned_delay(now: float, period: float, fraction_min: float = 0.9) -> float:
    """
    Return the seconds until the first multiple of `period` that is at least `fraction_min` periods away.

    With the default, the result is between 0.9 and 1.9 periods. If the caller's work takes less than a
    tenth of a period, its timers are exactly one period apart.
    """
    return ceil(now / period + fraction_min) * period - now


async def sleep_aligned(period: float) -> None:
    """Sleep for about `period` seconds; see `aligned_delay`."""
    await asyncio.sleep(aligned_delay(asyncio.get_running_loop().time(), period))
