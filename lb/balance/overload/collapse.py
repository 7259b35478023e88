"""
Decides whether an upstream has collapsed: most of its clients give up, and fewer are served than usual.

It does not ask why, because a stall or a slow dependency looks just like a backlog. The trial finds that out.
"""

from math import exp, inf, sqrt
from typing import Final

from lb.balance.overload.history import History

WELL: Final = 0.75  # An upstream is well while this part of its clients is served.
LATE_S: Final = 1.0  # At a lower latency, too many requests are prompt for a backlog to be the cause.
# The usual rate of responses is the highest rate over this many requests while the upstream was well.
USUAL_REQUESTS: Final = 64
USUAL_S: Final = 300.0  # It fades with this time constant.
MISSING_MIN: Final = 4.0  # The responses must have fallen short of `WELL` times that rate by this number.
NOBODY_REQUESTS: Final = 256  # Otherwise, none of the last so many clients must have been served.
DOUBT: Final = 8.0  # A failed trial divides the usual rate by this, so the next one needs a deeper collapse.
PAUSE_S_MIN: Final = 10.0  # The pause after a failed trial, which doubles with each.
PAUSE_S_MAX: Final = 3600.0


class CollapseDetector:
    """
    Compares an upstream's recent requests with those of the time when it was well.

    Attributes:
        usual_rate: The responses per second at that time, or 0 if it has not been seen.
        usual_s: The lowest latency without a limit.
    """

    def __init__(self, history: History) -> None:
        self.usual_rate = 0.0
        self.usual_s = inf
        self._history = history
        self._missing = 0.0
        self._is_failing = False  # In the latest window.
        self._paused_until = -inf
        self._pause_s = PAUSE_S_MIN

    def on_tick(self) -> None:
        """Take note of the history's latest tick, with or without a limit."""
        latest = self._history.latest()
        self.usual_rate *= exp(-latest.seconds / USUAL_S)
        self._missing = max(0.0, self._missing + WELL * self.usual_rate * latest.seconds - latest.served)

    def judge_window(self, latency_s: float, now: float) -> bool:
        """Add the latency of a window without a limit, and return whether a trial should start."""
        self.usual_s = min(self.usual_s, latency_s)
        recent = self._history.recent()
        if recent.served >= WELL * recent.ended:
            usual = self._history.recent(USUAL_REQUESTS)
            without_noise = usual.served - sqrt(usual.served)
            self.usual_rate, self._missing = max(self.usual_rate, without_noise / usual.seconds), 0.0
        is_failing = latency_s > LATE_S and recent.given_up >= recent.served
        # The first such window can still have the latency from before a stall.
        was_failing, self._is_failing = self._is_failing, is_failing
        return was_failing and is_failing and now >= self._paused_until and self._serves_fewer()

    def _serves_fewer(self) -> bool:
        """Rule out clients that have been giving up all along, as on long polls. A limit cannot help them."""
        return self._missing >= MISSING_MIN or not self._history.recent(NOBODY_REQUESTS).served

    def restart(self) -> None:
        """Forget the evidence, because a limit has ended."""
        self._missing, self._is_failing = 0.0, False

    def record_refutation(self, now: float) -> None:
        """Make the next trial wait, because the last one has not helped."""
        self.usual_rate /= DOUBT
        self._paused_until = now + self._pause_s
        self._pause_s = min(PAUSE_S_MAX, 2 * self._pause_s)

    def record_confirmation(self) -> None:
        """Forget the failed trials, because the last one has found a backlog."""
        self._pause_s = PAUSE_S_MIN
