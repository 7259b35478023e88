"""
`peak_ewma`: draw two by weight, take the one that will likely answer sooner.

What a backend costs is its latency times its requests, for its weight. Its latency is a moving
average that jumps up at once and comes down slowly: a backend that stalls is left alone
from the first slow answer on (Finagle's Peak EWMA).

One slow answer may be chance, though, and says little of the next. So who has nothing to do is soon
asked again: if that is quick, all is forgiven, and if not, it is left alone for twice as long.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import exp
from typing import TYPE_CHECKING, ClassVar, Final

from lb.balance.balancer import Balancer, C, name_of
from lb.balance.two_choices import TwoChoices

if TYPE_CHECKING:
    import random

DECAY_S: Final = 10.0
UNSEEN_S: Final = 1.0  # what is supposed of a backend that has not answered yet, but has work
ASIDE_S: Final = 0.2  # for how long one that turned slow is left alone, at first
ASIDE_S_MAX: Final = 30.0
ANOTHER: Final = 2.0  # latencies that differ by more than this factor are not the same one's noise
CLEARLY: Final = 0.8  # latencies nearer than this are equal, or chance would undo the weights


class PeakEwma(TwoChoices[C]):
    """Draws two and compares what they would cost."""

    __slots__ = ("_aside", "_now", "_seen")

    observes: ClassVar[bool] = True

    def set_candidates(
        self, candidates: Sequence[C], rng: random.Random, before: Balancer[C] | None
    ) -> None:
        super().set_candidates(candidates, rng, before)
        self._now = 0.0  # when anything was last heard: a pick is told no time
        seen: dict[tuple[str, str], float] = {}
        if isinstance(before, PeakEwma):
            self._now = before._now
            seen = before.seen()
        self._seen = {one: seen.get(name_of(one), self._now) for one in candidates}
        self._aside = dict.fromkeys(candidates, ASIDE_S)  # until it is asked again, if idle

    def observe(self, candidate: C, seconds: float, now: float) -> None:
        """Take in how long a request took. Errors must be told as slow, or they would attract."""
        seen = self._seen.get(candidate)
        if seen is None:
            if self._backups is not None:
                self._backups.observe(candidate, seconds, now)
            return
        self._now = now
        self._seen[candidate] = now
        latency, aside = candidate.latency, self._aside[candidate]
        asked_again = now - seen > aside
        if seconds > ANOTHER * latency:
            self._aside[candidate] = ASIDE_S
        elif asked_again and seconds * ANOTHER > latency:  # So it was no chance.
            self._aside[candidate] = min(2 * aside, ASIDE_S_MAX)
        elif asked_again:
            latency = seconds
        if seconds < latency:
            seconds = latency + (seconds - latency) * (1 - exp((seen - now) / DECAY_S))
        candidate.latency = seconds

    def seen(self) -> dict[tuple[str, str], float]:
        """Return when each was last heard of, backups included."""
        backups = self._backups
        known = backups.seen() if isinstance(backups, PeakEwma) else {}
        known.update((name_of(one), seen) for one, seen in self._seen.items())
        return known

    def _prefers(self, second: C, first: C) -> bool:
        first_s = self._latency(first)
        if not first_s:
            return False  # Nothing is known of it, or no more, and nothing runs there: go and see.
        second_s = self._latency(second)
        cost = second_s * (second.in_flight + 1) * first.weight
        costs = first_s * second.weight
        return cost <= costs * first.in_flight or (
            second_s < CLEARLY * first_s and cost < costs * (first.in_flight + 1)
        )

    def _latency(self, candidate: C) -> float:
        latency = candidate.latency
        if not latency:
            return UNSEEN_S if candidate.in_flight else 0.0
        silent = self._now - self._seen[candidate]
        if silent > self._aside[candidate] and not candidate.in_flight:
            return 0.0
        # Who is busy and has not answered for long is forgiven bit by bit, or it never would be.
        return latency * exp(1 - silent / DECAY_S) if silent > DECAY_S else latency
