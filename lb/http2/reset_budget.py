"""
How many streams may be reset on one connection to a backend.

Servers close a connection that resets too many streams (CVE-2023-44487), which fails the requests
of all other clients on it. Netty allows 200 resets in 30 s, Jetty 128 in a second, and Go and
Kestrel a multiple of their stream limit. A cancellation is never withheld. Instead, a stream is
opened only if the connection could afford to reset it and all other open streams.
"""

from typing import Final

from lb.http2.settings import BACKEND_STREAMS_MAX

RESETS_MAX = 100  # Not Final: tests patch it.
RESETS_MIN: Final = 8  # The limit for a backend that allows very few streams.
RESET_EXPIRY_S: Final = 30.0  # The count expires this long after the last reset.


class ResetCounter:
    """Counts RST_STREAM frames in both directions, as servers also count those a peer provokes."""

    __slots__ = ("_last_at", "count")

    def __init__(self) -> None:
        self.count = 0
        self._last_at = 0.0

    def add(self, now: float) -> None:
        """Count one reset."""
        self._expire(now)
        self.count += 1
        self._last_at = now

    def remaining(self, limit: int, streams_max: int, now: float) -> int:
        """Return how many more resets are safe if the backend allows `streams_max` streams."""
        self._expire(now)
        if streams_max < BACKEND_STREAMS_MAX:
            limit = min(limit, max(2 * streams_max, RESETS_MIN))
        return limit - self.count

    def _expire(self, now: float) -> None:
        if now > self._last_at + RESET_EXPIRY_S:
            self.count = 0
