"""
Finds the backends whose responses are bad while those of their peers are good. This module does no I/O.

A time window cannot do this: the balancer avoids a bad backend, so the window soon has too few of its
responses, and the problem seems to come and go. A streak has no window, and only good responses end it.
"""

from collections.abc import Container, Mapping
from typing import Final, NamedTuple

from lb.admin.stats.backend_comparison import ORDINARY_FRACTION
from lb.support.fast_dataclass import dataclass

BAD_MIN: Final = 3  # Bad responses that confirm a streak, summed over the members.
DURATION_MIN_S: Final = 3.0
PEER_RESPONSES_MIN: Final = 3
RECOVERY_RESPONSES: Final = 2  # Good responses that end a proven streak.
CHANCE_MAX: Final = 1e-7  # How likely a streak may be at the pool's usual rate of bad responses.
USUAL_RESPONSES: Final = 500  # The usual rate covers about this many responses.
HISTORY_MIN: Final = 20  # A symptom is new after this many responses, if under `NEW_FRACTION` were bad.
NEW_FRACTION: Final = 0.01
OUT_OF_TURN_CHANCE_MAX: Final = 1e-3  # Like `CHANCE_MAX`, for the part of a streak that no rotation explains.
ROTATION_FRACTION: Final = 0.75  # With less than this part of its share, a backend is being avoided.
IDLE_MAX_S: Final = 3_600.0  # An instance that no longer gets traffic must not keep a streak for ever.


class Tally(NamedTuple):
    """A number of responses, and how many of them were bad. `reason` describes the latest bad ones."""

    bad: float = 0
    total: float = 0
    reason: str = ""

    def plus(self, other: Tally) -> Tally:
        """Return the sum of both tallies."""
        return Tally(self.bad + other.bad, self.total + other.total, other.reason or self.reason)

    @property
    def is_good(self) -> bool:
        """Whether hardly any response was bad."""
        return self.bad <= ORDINARY_FRACTION * self.total


@dataclass(slots=True)
class Streak:
    """
    Consecutive periods in which at least half of a backend's responses were bad. Idle periods are skipped.

    Attributes:
        own: The backend's responses since the streak began.
        peers: The responses, in the same time, of the backends that have no streak.
        recovered: The good responses since the last bad period.
        peers_before: `peers.total` at the backend's latest response.
        out_of_turn: Its bad responses while it got no regular turns, less its good ones.
        is_new: The pool had hardly any bad responses before the streak.
        is_seen_elsewhere: Another member, whose turns are independent, has a streak for the same backend.
        is_confirmed: Chance does not explain the streak.
        is_proven: A client's choice of backend does not explain it either.
    """

    started: float
    updated: float
    own: Tally
    peers: Tally
    periods: int = 0
    recovered: float = 0
    peers_before: float = 0
    out_of_turn: float = 0
    is_new: bool = False
    is_seen_elsewhere: bool = False
    is_confirmed: bool = False
    is_proven: bool = False

    @property
    def stands_out(self) -> bool:
        """Whether the peers have done well in the meantime."""
        return self.peers.total > 0 and self.peers.is_good

    @property
    def is_bad_out_of_turn(self) -> bool:
        """Whether the bad responses have stayed with this backend, although the order of turns changed."""
        if self.out_of_turn < BAD_MIN or not self.stands_out:
            return False
        both = self.own.plus(self.peers)
        return bool((both.bad / both.total) ** self.out_of_turn <= OUT_OF_TURN_CHANCE_MAX)

    @property
    def is_unbroken(self) -> bool:
        """Whether nearly all of the backend's responses were bad."""
        return self.own.bad >= (1 - ORDINARY_FRACTION) * self.own.total

    def count_turns(self, latest: Tally, share: float) -> None:
        """Add to `out_of_turn` if the backend got less than its `share` since its previous responses."""
        requests = latest.total + self.peers.total - self.peers_before
        self.peers_before = self.peers.total
        if not share or latest.total + 1 < ROTATION_FRACTION * share * requests:
            self.out_of_turn += latest.bad - (latest.total - latest.bad)


class PoolStreaks:
    """The streaks of one symptom, such as slowness, among backends that serve the same requests."""

    def __init__(self) -> None:
        self.streaks: dict[str, Streak] = {}  # By backend.
        self._usual = Tally()

    def add_period(
        self,
        tallies: Mapping[str, Tally],
        shares: Mapping[str, float],
        elsewhere: Mapping[str, int],
        now: float,
    ) -> None:
        """
        Account for the responses since the previous call.

        Args:
            tallies: The responses by backend.
            shares: Each backend's fraction of the turns, or 0 if the backends do not take turns.
            elsewhere: The bad responses in the other members' streaks, by backend.
            now: Monotonic time, in seconds.
        """
        peers = Tally()
        for backend, tally in tallies.items():
            if tally.total:
                peers = peers.plus(self._add(backend, tally, now))
        usual = self._usual.plus(peers)
        scale = USUAL_RESPONSES / max(USUAL_RESPONSES, usual.total)
        self._usual = Tally(usual.bad * scale, usual.total * scale)
        for backend, streak in self.streaks.items():
            streak.peers = streak.peers.plus(peers)
            if (latest := tallies.get(backend)) and latest.total:
                streak.count_turns(latest, shares[backend])
            streak.is_seen_elsewhere = elsewhere.get(backend, 0) >= BAD_MIN
            streak.is_confirmed |= self._is_convincing(streak, elsewhere.get(backend, 0), now)

    def confirm(self, backend: str, reason: str, now: float) -> None:
        """Record that a backend is known to be bad, until it has given good responses."""
        self.streaks[backend] = Streak(
            now, now, Tally(reason=reason), Tally(), is_confirmed=True, is_proven=True
        )

    def retain(self, backends: Container[str], now: float) -> None:
        """Forget the streaks that are outdated, or belong to none of the `backends`."""
        self.streaks = {
            backend: streak
            for backend, streak in self.streaks.items()
            if backend in backends and now - streak.updated < IDLE_MAX_S
        }

    def _add(self, backend: str, tally: Tally, now: float) -> Tally:
        """Extend or end a backend's streak. Return the responses that have turned out to be ordinary."""
        streak = self.streaks.get(backend)
        if 2 * tally.bad >= tally.total:
            is_new = self._usual.total >= HISTORY_MIN and self._usual.bad < NEW_FRACTION * self._usual.total
            streak = self.streaks.setdefault(backend, Streak(now, now, Tally(), Tally(), is_new=is_new))
            streak.own = streak.own.plus(tally)
            streak.updated = now
            streak.recovered = 0
            streak.periods += 1
            return Tally()
        if streak is None:
            return tally
        if not streak.is_proven:
            return self.streaks.pop(backend).own.plus(tally)
        streak.recovered = streak.recovered + tally.total if tally.is_good else 0
        if streak.recovered >= RECOVERY_RESPONSES:
            del self.streaks[backend]
        return Tally()

    def _is_convincing(self, streak: Streak, elsewhere: int, now: float) -> bool:
        bad = streak.own.bad + elsewhere
        # One short stall can spoil many responses at once.
        has_lasted = now - streak.started >= DURATION_MIN_S and (streak.periods > 1 or elsewhere > 0)
        # The other members report only the streaks that stand out for them.
        has_witnesses = streak.stands_out and streak.peers.total + elsewhere >= PEER_RESPONSES_MIN
        if bad < BAD_MIN or not has_lasted or not has_witnesses:
            return False
        return bool((self._usual.bad / self._usual.total) ** bad <= CHANCE_MAX)
