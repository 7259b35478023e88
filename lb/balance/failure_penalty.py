"""
Keeps failed requests counted as in flight for a short time, as a load penalty.

A backend that fails immediately has the lowest load and latency, so algorithms based on either
would send it most of the traffic. A failed request therefore keeps its slot as if it had done real
work, and for longer as consecutive failures accumulate.
"""

from __future__ import annotations

from typing import Final

KEPT_S: Final = 0.25  # minimum hold time per consecutive failure
KEPT_S_MAX: Final = 30.0


class FailedPlaces:
    """The slots held by one endpoint's failed requests. Each is held for one to two periods."""

    __slots__ = ("_due", "_newest", "count")

    def __init__(self) -> None:
        self.count = 0
        self._newest = 0  # slots added during the current period
        self._due = 0.0  # the end of the current period

    def keep(self, in_a_row: int, now: float) -> None:
        """Hold a slot for a failed request. `in_a_row` is the number of consecutive failures."""
        if not self.count:
            self._due = now + _span(in_a_row)
        self.count += 1
        self._newest += 1

    def free(self, in_a_row: int, now: float) -> int:
        """Release the slots whose hold time has passed, and return their number."""
        if now < self._due:
            return 0
        freed = self.count - self._newest
        self.count, self._newest = self._newest, 0
        self._due = now + _span(in_a_row)
        return freed


def _span(in_a_row: int) -> float:
    return min(KEPT_S * max(in_a_row, 1), KEPT_S_MAX)
