"""
Learns a backend's keep-alive timeout by observing when it closes idle connections.

Few backends announce this timeout, and uWSGI closes each connection just after a response. A request
that is sent at that moment is lost, and the sender cannot foresee it (RFC 9112 9.3.1). The pool
therefore stays below the shortest idle time observed. It raises that limit gradually, and tests the
longer idle times only with requests that can be retried.
"""

# Not compiled: it runs at most once for each connection.

from math import inf
from typing import Final

from lb.http1.reuse import REUSE_DELAY_S

MARGIN: Final = 0.75  # fraction of the shortest observed timeout that is considered safe
DOUBLING_INTERVAL_S: Final = 60.0  # The allowed idle time doubles at this interval.
OBSERVATION_TTL_S: Final = 600.0


class IdleTimeoutEstimator:
    """The estimated keep-alive timeout of one backend. All times are monotonic seconds."""

    __slots__ = ("_observed_at", "_shortest", "valid_until")

    def __init__(self) -> None:
        self._shortest = inf
        self._observed_at = 0.0  # when `_shortest` was last updated
        self.valid_until = 0.0  # when the observations expire

    def record_close(self, idle_s: float, now: float) -> None:
        """Record that the backend closed a connection after it was idle for `idle_s` seconds."""
        if now >= self._observed_at + OBSERVATION_TTL_S:
            self._shortest = inf
        self.valid_until = now + OBSERVATION_TTL_S
        if idle_s >= REUSE_DELAY_S:  # An immediate close reveals nothing about the idle timeout.
            self._shortest = min(idle_s, self._shortest * self._growth_factor(now))
            self._observed_at = now

    def max_idle_s(self, now: float) -> float:
        """Return the maximum idle time after which a connection may still be reused."""
        return inf if now >= self.valid_until else self._shortest * MARGIN * self._growth_factor(now)

    def is_safe_idle_time(self, idle_s: float) -> bool:
        """Whether a connection with this idle time is safe for a request that cannot be retried."""
        return REUSE_DELAY_S <= idle_s < self._shortest * MARGIN

    def _growth_factor(self, now: float) -> float:
        return float(2 ** (min(now - self._observed_at, OBSERVATION_TTL_S) / DOUBLING_INTERVAL_S))
