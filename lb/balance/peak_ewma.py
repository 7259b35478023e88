"""
`peak_ewma`: draws two candidates by weight and selects the one likely to respond sooner.

A backend's cost is its latency times its in-flight requests, divided by its weight. The latency is
a moving average that rises immediately and decays slowly, so a stalling backend is avoided from its
first slow response (Finagle's Peak EWMA).

A single slow response may be chance, so an idle backend is soon probed with another request. If
that is fast, its latency is reset. Otherwise the time until the next probe doubles.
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
UNSEEN_S: Final = 1.0  # assumed latency of a backend with requests in flight but no sample
ASIDE_S: Final = 0.2  # initial time for which a slow backend is avoided
ASIDE_S_MAX: Final = 30.0
ANOTHER: Final = 2.0  # a latency change by more than this factor is not noise
CLEARLY: Final = 0.8  # closer latency ratios count as equal, or noise would override the weights


class PeakEwma(TwoChoices[C]):
    """Draws two candidates and compares their costs."""

    __slots__ = ("_aside", "_now", "_seen")

    observes: ClassVar[bool] = True

    def set_candidates(
        self, candidates: Sequence[C], rng: random.Random, before: Balancer[C] | None
    ) -> None:
        super().set_candidates(candidates, rng, before)
        self._now = 0.0  # time of the latest sample, used as the clock for selection
        seen: dict[tuple[str, str], float] = {}
        if isinstance(before, PeakEwma):
            self._now = before._now
            seen = before.seen()
        self._seen = {one: seen.get(name_of(one), self._now) for one in candidates}
        self._aside = dict.fromkeys(candidates, ASIDE_S)  # seconds until an idle one is probed

    def observe(self, candidate: C, seconds: float, now: float) -> None:
        """Record a request's duration. Report errors as slow, or they would attract traffic."""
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
        elif asked_again and seconds * ANOTHER > latency:  # Still slow, so back off.
            self._aside[candidate] = min(2 * aside, ASIDE_S_MAX)
        elif asked_again:
            latency = seconds
        if seconds < latency:
            seconds = latency + (seconds - latency) * (1 - exp((seen - now) / DECAY_S))
        candidate.latency = seconds

    def seen(self) -> dict[tuple[str, str], float]:
        """Return the time of each candidate's latest sample, including backups."""
        backups = self._backups
        known = backups.seen() if isinstance(backups, PeakEwma) else {}
        known.update((name_of(one), seen) for one, seen in self._seen.items())
        return known

    def _prefers(self, second: C, first: C) -> bool:
        first_s = self._latency(first)
        if not first_s:
            return False  # It is idle and has no recent sample, so probe it.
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
        # Decay an old sample of a busy backend, or its penalty would never end.
        return latency * exp(1 - silent / DECAY_S) if silent > DECAY_S else latency
