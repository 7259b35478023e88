"""
Keeps failed requests counted as in flight for a short time, as a load penalty.

A backend that fails immediately has the lowest load and latency, so algorithms based on either
would send it most of the traffic. A failed request therefore keeps its slot as if it had done real
work, and for longer as consecutive failures accumulate.
"""

from __future__ import annotations

from typing import Final

HOLD_S: Final = 0.25  # minimum hold time per consecutive failure
HOLD_S_MAX: Final = 30.0


class FailurePenalty:
    """The slots held by one endpoint's failed requests. Each is held for one to two periods."""

    __slots__ = ("_newest", "_period_end", "count")

    def __init__(self) -> None:
        self.count = 0
        self._newest = 0  # slots added during the current period
        self._period_end = 0.0  # the end of the current period

    def add_failure(self, streak: int, now: float) -> None:
        """Hold a slot for a failed request. `streak` is the number of consecutive failures."""
        if not self.count:
            self._period_end = now + _penalty_duration_s(streak)
        self.count += 1
        self._newest += 1

    def release_expired_slots(self, streak: int, now: float) -> int:
        """Release the slots whose hold time has passed, and return their number."""
        if now < self._period_end:
            return 0
        freed = self.count - self._newest
        self.count, self._newest = self._newest, 0
        self._period_end = now + _penalty_duration_s(streak)
        return freed


def _penalty_duration_s(streak: int) -> float:
    return min(HOLD_S * max(streak, 1), HOLD_S_MAX)
