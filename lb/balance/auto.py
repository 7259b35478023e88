"""
`auto`: weighted round robin, in which a candidate loses its turn to a clearly less loaded one.

The workers share the turn and the load (`lb.balance.load`). Decision 127 explains each rule.
"""

from bisect import bisect_right
from collections.abc import Container, Sequence
from itertools import accumulate
from math import gcd
from typing import TYPE_CHECKING, Final

from lb.balance.balancer import COMPARED_MAX, Balancer, Candidate, is_empty
from lb.balance.load import EndpointLoad, load_of
from lb.balance.load_figures import LOSSES, MARGIN, RANDOM_UNTIL, TURN
from lb.balance.round_robin import SCHEDULE_CANDIDATES_MAX, SCHEDULE_TURNS_MAX, smooth_schedule

if TYPE_CHECKING:
    import random

STREAM_KEY: Final = b"stream"  # The key of a WebSocket, an event stream or a TCP connection.
STREAM_SLACK: Final = 2.0  # The additional load that a stream accepts, to reach a candidate with fewer.
LOSSES_MAX: Final = 2.0  # The recently lost turns of one candidate at which the turns become random.
LOSSES_KEPT: Final = 0.75  # The part of a candidate's losses that remains after it has had its turn.
DOUBTFUL_REDRAWS: Final = 0.1  # This keeps chance from giving a doubtful candidate more than its share.
REDRAWS_MAX: Final = 8
_GOLDEN_SECTION: Final = 0.381966


class _Entry[C: Candidate]:
    """A candidate's attributes, which compiled code reads much faster from here than from a protocol."""

    __slots__ = ("candidate", "load", "weight")

    def __init__(self, candidate: C) -> None:
        self.candidate = candidate
        self.load = load_of(candidate)
        self.weight = float(candidate.weight)


class Schedule:
    """Maps the number of a turn to an index into `weights`, so that the workers need only share a number."""

    __slots__ = ("_edges", "_indexes", "_stride", "length", "weights")

    def __init__(self, weights: list[int]) -> None:
        divisor = gcd(*weights) or 1
        reduced = [weight // divisor for weight in weights]
        self.weights = weights
        self.length = sum(reduced)
        self._edges = list(accumulate(reduced))
        self._indexes: list[int] = []
        if self.length == len(weights):
            self._indexes = list(range(self.length))
        elif len(weights) <= SCHEDULE_CANDIDATES_MAX and self.length <= SCHEDULE_TURNS_MAX:
            self._indexes = smooth_schedule(reduced)
        # A longer schedule is not stored. This stride visits each turn once, and spreads them evenly.
        self._stride = int(self.length * _GOLDEN_SECTION)
        while gcd(self._stride, self.length) != 1:
            self._stride += 1

    def index_at(self, turn: int) -> int:
        """Return whose turn it is. `turn` must be less than `length`."""
        if self._indexes:
            return self._indexes[turn]
        return bisect_right(self._edges, turn * self._stride % self.length)


class Auto[C: Candidate](Balancer[C]):
    """Compares the candidate whose turn it is with up to `COMPARED_MAX` others."""

    __slots__ = ("_compared", "_count", "_draw", "_entries", "_random_until", "_schedule", "_window")

    _schedule: Schedule

    def set_candidates(self, candidates: Sequence[C], rng: random.Random, before: Balancer[C] | None) -> None:
        weights = [one.weight for one in candidates]
        known = before._schedule if isinstance(before, Auto) else None
        self._schedule = known if known is not None and known.weights == weights else Schedule(weights)
        self._count = len(candidates)
        self._compared = min(self._count, COMPARED_MAX)
        entries: list[_Entry[C]] = [_Entry(one) for one in candidates]
        self._entries = entries + entries[:COMPARED_MAX]  # A window can then start at any candidate.
        self._window = 0
        self._draw = rng.random
        self._random_until = 0.0

    def pick(self, tried: Container[C] = (), key: bytes = b"", now: float = 0.0) -> C | None:
        if self._count > 1:
            is_stream = key == STREAM_KEY
            best = self._select(tried, now, is_stream=is_stream)
            if best is not None:
                return (self._spread_stream(best, tried, now) if is_stream else best).candidate
        elif self._count and self._entries[0].candidate not in tried:
            return self._entries[0].candidate
        return None if self._backup_balancer is None else self._backup_balancer.pick(tried, key, now)

    def _select(self, tried: Container[C], now: float, *, is_stream: bool) -> _Entry[C] | None:
        if now >= self._random_until:
            self._random_until = self._entries[0].load.upstream.words[RANDOM_UNTIL]
        # If a retry used up a turn, the endpoint that has just failed would be due again sooner.
        is_ordered = now >= self._random_until and is_empty(tried)
        due = self._next_turn() if is_ordered else self._random_turn()
        if not is_ordered and due.load.is_doubtful and self._draw() < DOUBTFUL_REDRAWS:
            due = self._random_turn()
        if due.candidate in tried:
            untried = self._draw_untried(tried)
            if untried is None:
                return None
            due = untried
        best = self._least_loaded(due, tried, now)
        if is_stream and best.load.drops_streams(now) and not due.load.is_broken(now):
            best = due
        if best is not due and not due.load.try_skip(now):
            return due
        if is_ordered:
            _count_turn(due.load, now, is_lost=best is not due)
        return best

    def _random_turn(self) -> _Entry[C]:
        """Draw a candidate by weight, and the window of those with which it is compared."""
        point = self._draw() * self._schedule.length
        turn = int(point)
        self._window = int((point - turn) * self._count)  # The fraction serves as a second draw.
        return self._entries[self._schedule.index_at(turn)]

    def _next_turn(self) -> _Entry[C]:
        """Take the next candidate in order, and draw the window of those with which it is compared."""
        self._window = int(self._draw() * self._count)  # A fixed window would favour its first candidate.
        words = self._entries[0].load.words
        # The instances of a cluster should not all start with the same candidate.
        stored: float = words[TURN] or self._draw() * self._schedule.length
        words[TURN] = stored + 1.0
        return self._entries[self._schedule.index_at(int(stored) % self._schedule.length)]

    def _draw_untried(self, tried: Container[C]) -> _Entry[C] | None:
        for _ in range(REDRAWS_MAX):  # Drawing preserves the shares of the others.
            entry = self._random_turn()
            if entry.candidate not in tried:
                return entry
        for offset in range(self._count):
            entry = self._entries[(self._window + offset) % self._count]
            if entry.candidate not in tried:
                return entry
        return None

    def _least_loaded(self, due: _Entry[C], tried: Container[C], now: float) -> _Entry[C]:
        """Return the least loaded candidate in the window if it is clearly better than `due`, or `due`."""
        best, lowest = due, due.load.cost(now) / due.weight
        if not lowest:
            return due
        entries = self._entries
        for index in range(self._window, self._window + self._compared):
            entry = entries[index]
            load = entry.load.cost(now)
            # With the smaller margin, a light candidate would get more than its share of light traffic.
            cost = (load + (1.0 if entry.weight < due.weight else MARGIN)) / entry.weight
            if cost >= lowest or entry.candidate in tried:
                continue
            if entry.load.may_relieve(due.load) or due.load.is_broken(now):
                best, lowest = entry, cost
                if not load:
                    break
        return best

    def _spread_stream(self, best: _Entry[C], tried: Container[C], now: float) -> _Entry[C]:
        """Return the candidate with the fewest open attempts among those that are about as well as `best`."""
        fewest = best.load.open_attempts() / best.weight
        load_max = best.load.cost(now) + STREAM_SLACK
        for index in range(self._window, self._window + self._compared if fewest else 0):
            entry = self._entries[index]
            count = (entry.load.open_attempts() + 1.0) / entry.weight
            if count > fewest or entry.candidate in tried or entry.load.cost(now) > load_max:
                continue
            if not (entry.load.is_doubtful or entry.load.is_failing(now) or entry.load.drops_streams(now)):
                best, fewest = entry, count
        return best


def _count_turn(load: EndpointLoad, now: float, *, is_lost: bool) -> None:
    """Make the turns random if an endpoint keeps losing its own."""
    losses: float = load.words[LOSSES]
    if not is_lost:
        if losses:
            load.words[LOSSES] = losses * LOSSES_KEPT if losses > 0.1 else 0.0
    elif losses + 1.0 < LOSSES_MAX:
        load.words[LOSSES] = losses + 1.0
    else:
        load.upstream.randomise_turns(now)
