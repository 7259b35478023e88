"""
Finds the evidence of a growing backlog: responses come later and later, but no faster.

Without it, clients that give up are no reason for a trial. The backends may hang, or the requests may be long
polls, or jobs for whose results nobody waits.
"""

from collections import deque
from math import sqrt
from typing import Final, NamedTuple

WINDOWS_MAX: Final = 512
RISE: Final = 1.3  # The latency must have risen by this factor.
FALL: Final = 0.8  # It must not have fallen back to this fraction of its peak.
JUMP: Final = 3.0  # Windows whose latency was lower by this factor belong to another situation.
SURGE: Final = 1.15  # Saturated backends cannot raise their throughput by this factor.


class Window(NamedTuple):
    """The requests that have ended in a period."""

    latency_s: float
    ended: float
    served: float
    seconds: float


class Trend:
    """The windows since the last limit."""

    def __init__(self) -> None:
        self._windows: deque[Window] = deque(maxlen=WINDOWS_MAX)

    def add(self, window: Window) -> None:
        self._windows.append(window)

    def saturated_rate(self) -> float:
        """Return the responses per second if a backlog has been growing, and otherwise 0."""
        run = self._latest_run()
        latencies = [each.latency_s for each in run]
        if latencies[-1] <= RISE * min(latencies) or latencies[-1] < FALL * max(latencies):
            return 0.0
        middle = len(run) // 2
        noise = 1.0 / sqrt(1.0 + sum([each.served for each in run], 0.0))
        has_surged = _rate(run[middle:]) > _rate(run[:middle]) * (SURGE + noise)
        return 0.0 if has_surged else _rate(run)

    def _latest_run(self) -> list[Window]:
        """Return the latest windows whose latency is of the same order, with the oldest one first."""
        run: list[Window] = []
        for window in reversed(self._windows):
            if JUMP * window.latency_s <= self._windows[-1].latency_s:
                break
            run.append(window)
        return run[::-1]


def _rate(windows: list[Window]) -> float:
    return sum([each.served for each in windows], 0.0) / sum([each.seconds for each in windows], 0.0)
