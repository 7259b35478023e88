"""
Randomised election timeout (Raft paper, section 5.2). Times are in ticks.

Randomisation prevents split votes from repeating forever. A follower normally waits [T, 2T), where
T is `election_ticks`, because a silent leader may only be slow. If the leader is known to be gone,
or an election has failed, it waits about T/8 instead. That wait doubles with each campaign until it
is back at [T, 2T).
"""

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import random

SHORT_TIMEOUT_DIVISOR: Final = 8  # The first short timeout is about election_ticks / SHORT_TIMEOUT_DIVISOR.


class ElectionTimer:
    """The election timer of one member. It runs from tick `started_at` to tick `deadline`."""

    __slots__ = ("_election_ticks", "_rng", "_short_timeout", "deadline", "started_at")

    def __init__(self, election_ticks: int, rng: random.Random) -> None:
        self._election_ticks = election_ticks
        self._rng = rng
        self._short_timeout = 0  # The approximate short timeout, or 0 to use the normal timeout.
        self.started_at = 0
        self.deadline = 0

    def restart(self, now: int) -> None:
        """Restart the timer at tick `now` with a new random timeout."""
        self.started_at = now
        self.deadline = now + self._random_timeout()

    def _random_timeout(self) -> int:
        short, ticks = self._short_timeout, self._election_ticks
        if 0 < short < ticks:
            return 1 + self._rng.randrange(short // 2, 2 * short)
        return self._rng.randrange(ticks, 2 * ticks)

    def use_normal_timeout(self) -> None:
        """Return to the normal timeout, because there is a leader."""
        self._short_timeout = 0

    def use_short_timeout(self, now: int) -> None:
        """Switch to the short timeout because there is no leader, unless it is already in use."""
        if self._short_timeout in (0, self._election_ticks):
            self._short_timeout = self._initial_short_timeout
            # Leave `started_at` unchanged: the leader lease check for vote requests depends on it.
            self.deadline = now + self._random_timeout()

    def back_off(self) -> None:
        """Back off after starting an election, so that a competing candidate has time to win."""
        self._short_timeout = min(
            max(2 * self._short_timeout, self._initial_short_timeout), self._election_ticks
        )

    @property
    def _initial_short_timeout(self) -> int:
        return max(1, self._election_ticks // SHORT_TIMEOUT_DIVISOR)
