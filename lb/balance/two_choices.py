"""
`two_choices`: power of two choices. Draws two by weight and skips the first if it is busier.

The first is busier if the second's requests per weight, including this request, would not exceed
the first's current value. With equal weights, this is a plain comparison. With unequal weights,
simpler rules distort the shares. For weights 1 and 10 with two concurrent requests, comparing
requests per weight gives the light backend 47% of the traffic instead of 9%, and adding this
request to both sides gives it none. The rule used here gives it 9%.

If the backends are idle, the first draw decides, so the weights also hold at low load.
"""

from bisect import bisect_right
from collections.abc import Container, Sequence
from typing import TYPE_CHECKING

from lb.balance.auto import STREAM_KEY
from lb.balance.balancer import Balancer, Candidate, cumulative_weight_fractions
from lb.balance.load import load_of

if TYPE_CHECKING:
    import random


class TwoChoices[C: Candidate](Balancer[C]):
    """Draws two candidates and compares their in-flight requests."""

    __slots__ = ("_candidates", "_count", "_draw", "_edges")

    def set_candidates(self, candidates: Sequence[C], rng: random.Random, before: Balancer[C] | None) -> None:
        self._candidates = candidates
        self._count = len(candidates)
        equal = len({one.weight for one in candidates}) <= 1
        self._edges = [] if equal else cumulative_weight_fractions(candidates)
        self._draw = rng.random

    def pick(self, tried: Container[C] = (), key: bytes = b"", now: float = 0.0) -> C | None:
        """Return the better of two random candidates."""
        candidates, count, edges = self._candidates, self._count, self._edges
        if count < 2:
            first = candidates[0] if count else None
            if first is None or first in tried:
                return None if self._backup_balancer is None else self._backup_balancer.pick(tried, key, now)
            return first
        if edges:
            one = bisect_right(edges, self._draw())
            other = self._draw_excluding(one)
        else:
            point = self._draw() * count
            one = int(point)
            other = int((point - one) * (count - 1))  # reuse the fraction as a second draw
            if other >= one:
                other += 1
        first, second = candidates[one], candidates[other]
        if first in tried:
            first = second
            if first in tried:
                return self._first_untried_or_backup(candidates, other, tried, key, now)
        elif (
            self._is_better(second, first, now)
            and second not in tried
            and not load_of(second).only_looks_idle(load_of(first), now, is_stream=key == STREAM_KEY)
        ):
            return second
        return first

    def _is_better(self, second: C, first: C, now: float) -> bool:
        """Whether `second` should be selected instead of `first`."""
        busy = first.in_flight
        return busy > 0 and (second.in_flight + 1) * first.weight <= busy * second.weight

    def _draw_excluding(self, excluded: int) -> int:
        """Draw an index by weight, excluding the index `excluded`."""
        edges = self._edges
        begin = edges[excluded - 1] if excluded else 0.0
        width = edges[excluded] - begin
        point = self._draw() * (1 - width)
        index = bisect_right(edges, point if point < begin else point + width)
        if index == excluded or index == len(edges):  # rare floating-point rounding error
            return excluded - 1 if excluded else 1
        return index
