"""
`peak_ewma`: draws two candidates by weight and selects the one likely to respond sooner.

A backend's cost is its latency times its in-flight requests, divided by its weight. The latency is
a moving average that rises immediately and decays slowly, so a stalling backend is avoided from its
first slow response (Finagle's Peak EWMA).

A single slow response may be chance, so an idle backend is soon probed with another request. If
that is fast, its latency is reset. Otherwise the time until the next probe doubles. A backend with open
streams is never idle, so after the longest of those times, only the in-flight requests are compared.
"""

from collections.abc import Sequence
from math import exp
from typing import TYPE_CHECKING, ClassVar, Final

from lb.balance.balancer import Balancer, Candidate, candidate_id
from lb.balance.two_choices import TwoChoices

if TYPE_CHECKING:
    import random

DECAY_S: Final = 10.0
DEFAULT_LATENCY_S: Final = 1.0  # assumed latency of a backend with requests in flight but no sample
PROBE_DELAY_S: Final = 0.2  # initial time for which a slow backend is avoided
PROBE_DELAY_S_MAX: Final = 30.0
CHANGE_FACTOR: Final = 2.0  # a latency change by more than this factor is not noise
FASTER_RATIO: Final = 0.8  # closer latency ratios count as equal, or noise would override the weights


class PeakEwma[C: Candidate](TwoChoices[C]):
    """Draws two candidates and compares their costs."""

    __slots__ = ("_now", "_probe_delay", "_sampled_at")

    observes: ClassVar[bool] = True

    def set_candidates(self, candidates: Sequence[C], rng: random.Random, before: Balancer[C] | None) -> None:
        super().set_candidates(candidates, rng, before)
        self._now = 0.0  # time of the latest sample, used as the clock for selection
        seen: dict[tuple[str, str], float] = {}
        if isinstance(before, PeakEwma):
            self._now = before._now
            seen = before.last_sample_times()
        self._sampled_at = {one: seen.get(candidate_id(one), self._now) for one in candidates}
        self._probe_delay = dict.fromkeys(candidates, PROBE_DELAY_S)  # seconds until an idle one is probed

    def observe(self, candidate: C, seconds: float, now: float) -> None:
        """Record a request's duration. Report errors as slow, or they would attract traffic."""
        seen = self._sampled_at.get(candidate)
        if seen is None:
            if self._backup_balancer is not None:
                self._backup_balancer.observe(candidate, seconds, now)
            return
        self._now = now
        self._sampled_at[candidate] = now
        latency, delay = candidate.latency, self._probe_delay[candidate]
        is_probe = now - seen > delay
        if seconds > CHANGE_FACTOR * latency:
            self._probe_delay[candidate] = PROBE_DELAY_S
        elif is_probe and seconds * CHANGE_FACTOR > latency:  # Still slow, so back off.
            self._probe_delay[candidate] = min(2 * delay, PROBE_DELAY_S_MAX)
        elif is_probe:
            latency = seconds
        if seconds < latency:
            seconds = latency + (seconds - latency) * (1 - exp((seen - now) / DECAY_S))
        candidate.latency = seconds

    def last_sample_times(self) -> dict[tuple[str, str], float]:
        """Return the time of each candidate's latest sample, including backups."""
        backups = self._backup_balancer
        known = backups.last_sample_times() if isinstance(backups, PeakEwma) else {}
        known.update((candidate_id(one), seen) for one, seen in self._sampled_at.items())
        return known

    def _is_better(self, second: C, first: C, now: float) -> bool:
        if now - self._sampled_at[first] > PROBE_DELAY_S_MAX:
            return super()._is_better(second, first, now)
        first_s = self._effective_latency(first)
        if not first_s:
            return False  # It is idle and has no recent sample, so probe it.
        second_s = self._effective_latency(second)
        cost = second_s * (second.in_flight + 1) * first.weight
        costs = first_s * second.weight
        return cost <= costs * first.in_flight or (
            second_s < FASTER_RATIO * first_s and cost < costs * (first.in_flight + 1)
        )

    def _effective_latency(self, candidate: C) -> float:
        latency = candidate.latency
        if not latency:
            return DEFAULT_LATENCY_S if candidate.in_flight else 0.0
        age = self._now - self._sampled_at[candidate]
        if age > self._probe_delay[candidate] and not candidate.in_flight:
            return 0.0
        # Decay an old sample of a busy backend, or its penalty would never end.
        return latency * exp(1 - age / DECAY_S) if age > DECAY_S else latency
