"""
Decides when to ping a peer, and when a connection is dead. This module does no I/O.

A connection is pinged whenever it has been idle in either direction for the ping interval, and is dead
if that ping gets no answer. Each end decides for itself, so the ends need not agree on the interval.

Pinging every connection twice a second costs a cluster of twenty more than all its other idle work. A
connection is therefore *quiet*, and is pinged rarely, while it is unused and another member watches the
peer (see `lb.cluster.membership.watching`). Every `now` argument is monotonic time in seconds.
"""

from math import inf
from typing import Final

CHECK_INTERVAL_S: Final = 0.25  # Seconds between checks of all connections.
PING_INTERVAL_S: Final = 0.5
QUIET_PING_INTERVAL_S: Final = 15.0  # Longer than the interval of status polls, which make pings unnecessary.
IN_USE_S: Final = 2.0  # Longer than the interval between the reports of a member that has traffic.


class Liveness:
    """
    The evidence that the peer of one connection is alive.

    Attributes:
        heard_at: When the last byte arrived.
    """

    def __init__(self, now: float) -> None:
        self.heard_at = self._written_at = now
        self._pinged_at = self._used_at = -inf
        self._unanswered_since = inf  # The time of the first ping after the last byte arrived.

    @property
    def has_unanswered_ping(self) -> bool:
        return self._unanswered_since < inf

    def is_in_use(self, now: float) -> bool:
        """Return whether messages are flowing, so that both ends need to know soon if they stop arriving."""
        return now - self._used_at < IN_USE_S

    def on_use(self, now: float) -> None:
        """Record that a message that gets no reply was sent or received."""
        self._used_at = now

    def on_read(self, now: float) -> None:
        self.heard_at, self._unanswered_since = now, inf

    def on_write(self, now: float) -> None:
        self._written_at = now

    def on_ping_sent(self, now: float) -> None:
        self._pinged_at, self._unanswered_since = now, min(self._unanswered_since, now)

    def on_local_pause(self, seconds: float, now: float) -> None:
        """Do not count a pause of this process as silence."""
        self.heard_at = min(now, self.heard_at + seconds)
        if self.has_unanswered_ping:
            self._unanswered_since = min(now, self._unanswered_since + seconds)

    def is_ping_due(self, now: float, *, is_quiet: bool) -> bool:
        idle_s = now - max(min(self.heard_at, self._written_at), self._pinged_at)
        return idle_s >= (QUIET_PING_INTERVAL_S if is_quiet else PING_INTERVAL_S) - CHECK_INTERVAL_S / 2

    def is_dead(self, now: float, timeout_s: float) -> bool:
        """Return whether the peer has been silent for `timeout_s`, and has had time to answer a ping."""
        return now - self.heard_at > timeout_s and now - self._unanswered_since > timeout_s - PING_INTERVAL_S
