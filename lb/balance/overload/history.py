"""An upstream's counts at the recent ticks."""

from collections import deque
from typing import Final, NamedTuple

TICKS_MAX: Final = 512  # About two minutes.
# A period is recent if it is the shortest that has this length and this many ended requests.
RECENT_S: Final = 1.0
RECENT_REQUESTS: Final = 16


class Tick(NamedTuple):
    """The shared counts at one moment."""

    at: float
    ended: float
    served: float


class Period(NamedTuple):
    """The requests that have ended in a period."""

    ended: float
    served: float

    @property
    def given_up(self) -> float:
        return self.ended - self.served


class History:
    """The ticks, of which there must be at least one before any is read."""

    def __init__(self) -> None:
        self._ticks: deque[Tick] = deque(maxlen=TICKS_MAX)

    def add(self, tick: Tick) -> None:
        self._ticks.append(tick)

    def recent(self) -> Period:
        """Return the shortest period up to the latest tick that has enough requests to judge it."""
        first = last = self._ticks[-1]
        for first in reversed(self._ticks):
            if last.at - first.at >= RECENT_S and last.ended - first.ended >= RECENT_REQUESTS:
                break
        return Period(last.ended - first.ended, last.served - first.served)
