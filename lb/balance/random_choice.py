"""`random`: selects a candidate by an independent weighted draw for each request."""

from bisect import bisect_right
from collections.abc import Container, Sequence
from typing import TYPE_CHECKING, Final

from lb.balance.balancer import Balancer, Candidate, cumulative_weight_fractions

if TYPE_CHECKING:
    import random

REDRAWS_MAX: Final = 8


class RandomChoice[C: Candidate](Balancer[C]):
    """Weighted random selection."""

    __slots__ = ("_candidates", "_draw", "_edges")

    def set_candidates(self, candidates: Sequence[C], rng: random.Random, before: Balancer[C] | None) -> None:
        self._candidates = candidates
        self._edges = cumulative_weight_fractions(candidates)
        self._draw = rng.random

    def pick(self, tried: Container[C] = (), key: bytes = b"", now: float = 0.0) -> C | None:
        candidates = self._candidates
        if not candidates:
            return None
        index = bisect_right(self._edges, self._draw())
        candidate = candidates[index]
        if candidate not in tried:
            return candidate
        return self._pick_untried(index, tried, key, now)

    def _pick_untried(self, index: int, tried: Container[C], key: bytes, now: float) -> C | None:
        # Redrawing preserves the other candidates' shares. It is bounded because most of them may
        # have been tried.
        for _ in range(REDRAWS_MAX):
            index = bisect_right(self._edges, self._draw())
            candidate = self._candidates[index]
            if candidate not in tried:
                return candidate
        return self._first_untried_or_backup(self._candidates, index, tried, key, now)
