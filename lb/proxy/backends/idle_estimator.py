"""
Learns a backend's keep-alive timeout by observing when it closes idle connections.

Few backends announce this timeout, and some close each connection just after a response. A request
that is sent at that moment is lost, and the sender cannot foresee it (RFC 9112 9.3.1). The pool
therefore stays below the shortest idle time observed. It raises that limit gradually, and tests the
longer idle times only with requests that can be retried.
"""

from __future__ import annotations

from math import inf
from typing import Final

REST_S = 0.02  # A close or stray data that follows a response arrives within this time.
MARGIN: Final = 0.75  # fraction of the shortest observed timeout that is considered safe
DOUBLES_EVERY_S: Final = 60.0  # The allowed idle time doubles at this interval.
FORGOTTEN_AFTER_S: Final = 600.0


class IdleLimit:
    """The estimated keep-alive timeout of one backend. All times are monotonic seconds."""

    __slots__ = ("_seen", "_shortest", "wary_until")

    def __init__(self) -> None:
        self._shortest = inf
        self._seen = 0.0  # when `_shortest` was last updated
        self.wary_until = 0.0  # when the observations expire

    def closed(self, idled: float, now: float) -> None:
        """Record that the backend closed a connection after it was idle for `idled` seconds."""
        if now >= self._seen + FORGOTTEN_AFTER_S:
            self._shortest = inf
        self.wary_until = now + FORGOTTEN_AFTER_S
        if idled >= REST_S:  # An immediate close reveals nothing about the idle timeout.
            self._shortest = min(idled, self._shortest * self._growth(now))
            self._seen = now

    def allowed(self, now: float) -> float:
        """Return the maximum idle time after which a connection may still be reused."""
        return inf if now >= self.wary_until else self._shortest * MARGIN * self._growth(now)

    def suits(self, idled: float) -> bool:
        """Whether a connection with this idle time is safe for a request that cannot be retried."""
        return REST_S <= idled < self._shortest * MARGIN

    def _growth(self, now: float) -> float:
        return float(2 ** (min(now - self._seen, FORGOTTEN_AFTER_S) / DOUBLES_EVERY_S))
