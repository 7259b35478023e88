"""
The Retry-After value of Accord's own errors during an outage (RFC 9110 10.2.3).

curl, urllib3 and others use this header in place of their own growing pauses, and some clients repeat a
request at once or never without it. The value therefore grows with the outage, so that a client that
follows it waits for 1, 2, 4 and 8 seconds, and so on. All times are monotonic, in seconds.
"""

from typing import Final

RETRY_AFTER_MAX_S: Final = 60  # Some clients do not retry at all if they are asked to wait much longer.
# After this long without an error, nothing shows that the outage has gone on.
OUTAGE_GAP_MAX_S: Final = 2.0 * RETRY_AFTER_MAX_S


def outage_start(started: float, last_error: float, now: float) -> float:
    """Return when the outage that causes an error at `now` began. `started` is 0 if none is known."""
    return started if started and now - last_error <= OUTAGE_GAP_MAX_S else now


def retry_after_s(started: float, now: float) -> int:
    """Return the header's value, which is whole because urllib3 rejects a fraction."""
    return min(int(max(0.0, now - started)) + 1, RETRY_AFTER_MAX_S)
