"""
Shift the wall clock by the seconds in the file named by LB_CLOCK_OFFSET_FILE.

The monotonic clock is unchanged. With libfaketime instead, members on a busy machine stalled for
seconds and lost their leadership.
"""

import os
import time

_real_clock_gettime = time.clock_gettime
_offset = 0.0
_read_at = float("-inf")
OFFSET_FILE = os.environ.get("LB_CLOCK_OFFSET_FILE", "")
READ_INTERVAL_S = 0.2


def _clock_gettime(clock: int) -> float:
    global _offset, _read_at
    if clock != time.CLOCK_REALTIME:
        return _real_clock_gettime(clock)
    if time.monotonic() > _read_at + READ_INTERVAL_S:
        with open(OFFSET_FILE) as file:
            _offset, _read_at = float(file.read()), time.monotonic()
    return _real_clock_gettime(clock) + _offset


if OFFSET_FILE:
    time.clock_gettime = _clock_gettime
    time.time = lambda: _clock_gettime(time.CLOCK_REALTIME)
    time.time_ns = lambda: int(time.time() * 1e9)
