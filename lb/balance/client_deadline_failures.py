"""
Decides whether a failure at the client's own deadline counts against a backend.

A server that honours a deadline fails the request when it passes, usually with a 504. That shows
nothing about the server, because the client chose the deadline. But if all clients send deadlines,
a backend that hangs fails in the same way. So such a failure counts only if another backend has
just served the same path within a deadline that was no longer.
"""

from typing import Final
from zlib import crc32

from lb.balance.retry import Failure

# fraction of a timeout; servers and proxies subtract a little, and clocks are coarse
MARGIN: Final = 0.9
# A connection or stream that ends later than this after a deadline has another cause.
LATE_S: Final = 1.0
HUNG_S: Final = 0.9  # An earlier 504 shows only that a backend is slower, not that it hangs.
# how long a success is remembered, and how long successes are recorded after a miss
EVIDENCE_S: Final = 10.0
PATHS_MAX: Final = 256

_ABORTS: Final = frozenset({Failure.CLOSED, Failure.RESET, Failure.STREAM})


def may_result_from_deadline(outcome: Failure | int) -> bool:
    """Whether a server may end an attempt with `outcome` because the client's deadline has passed."""
    return outcome in _ABORTS if isinstance(outcome, Failure) else outcome >= 500


def has_reached_deadline(waited: float, timeout: float) -> bool:
    """Whether a client's `timeout` is as good as over."""
    return waited >= timeout * MARGIN


def failed_at_client_deadline(outcome: Failure | int, waited: float, timeout: float) -> bool:
    """Whether an attempt that ended with `outcome` after `waited` seconds ran into `timeout`."""
    if not has_reached_deadline(waited, timeout) or not may_result_from_deadline(outcome):
        return False
    return not isinstance(outcome, Failure) or waited < timeout + LATE_S


class ClientDeadlineHistory:
    """What one worker knows about the deadlines that the backends of one upstream have met."""

    __slots__ = ("_met", "watching_until")

    def __init__(self) -> None:
        self.watching_until = 0.0  # Until this time, callers must report successes to `record_success`.
        # Path checksum -> (endpoint that last served it, that request's timeout, time).
        self._met: dict[int, tuple[str, float, float]] = {}

    def record_success(self, endpoint: str, path: bytes, timeout: float, now: float) -> None:
        """Record that an endpoint served a request within the client's `timeout`, in seconds."""
        if len(self._met) >= PATHS_MAX:
            self._met.clear()
        self._met[crc32(path)] = endpoint, timeout, now

    def record_miss_is_excused(
        self, endpoint: str, path: bytes, timeout: float, now: float, *, outcome: Failure | int
    ) -> bool:
        """Record a missed deadline. Return False if it counts against the endpoint."""
        self.watching_until = now + EVIDENCE_S
        found = self._met.get(crc32(path))
        if found is None:
            return True
        other, met_timeout, when = found
        if other == endpoint:  # It serves some requests for this path, so the request is the cause.
            del self._met[crc32(path)]
            return True
        if outcome == 504 and timeout < HUNG_S:
            return True
        return now > when + EVIDENCE_S or timeout < met_timeout * MARGIN
