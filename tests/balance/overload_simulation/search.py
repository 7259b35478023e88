"""Compares sites with the limit switched off."""

from collections.abc import Iterator, Sequence
from statistics import fmean
from typing import NamedTuple

from balance.overload_simulation.families import generate
from balance.overload_simulation.run import Figures, Run
from balance.overload_simulation.site import Site

REQUESTS_MAX = 12_000  # Larger overloads would take most of the time, so they are skipped.
HARM_POINTS = 1.0  # A site is harmed if this many percentage points more of its requests fail,
SEVERE_POINTS = 5.0  # and severely if this many do, or if an overload loses as much goodput.
SLOWER_FACTOR = 1.25  # A healthy site is also harmed by such a p99, unless fewer requests fail.
POOR_GOODPUT = 80.0
RETRIAL_SEEDS = 3  # Harm to a healthy site must hold in the mean of this many runs.


class Comparison(NamedTuple):
    """The figures of a generated site with the limit, and with the limit switched off."""

    family: str
    number: int
    on: Figures
    off: Figures

    @property
    def loss(self) -> float:
        """The percentage points that the limit costs."""
        if self.on.goodput or self.off.goodput:
            return self.off.goodput - self.on.goodput
        return self.on.failed - self.off.failed

    @property
    def is_harmed(self) -> bool:
        is_slower = self.family == "healthy" and self.on.p99_s > SLOWER_FACTOR * self.off.p99_s
        return self.loss > HARM_POINTS or (is_slower and self.loss > -HARM_POINTS)

    @property
    def is_severe(self) -> bool:
        return self.loss > SEVERE_POINTS


def mean_figures(runs: Sequence[Figures]) -> Figures:
    return Figures(*map(fmean, zip(*runs, strict=True)))


def play(site: Site, seeds: int, *, is_enabled: bool) -> Figures:
    return mean_figures([Run(site, seed, is_enabled=is_enabled).play() for seed in range(seeds)])


def compare(family: str, number: int, seeds: int = 1) -> Comparison:
    site = generate(family, number)
    on = play(site, seeds, is_enabled=True)
    result = Comparison(family, number, on, play(site, seeds, is_enabled=False) if on.held else on)
    if family == "healthy" and result.is_harmed and seeds < RETRIAL_SEEDS:
        return compare(family, number, RETRIAL_SEEDS)
    return result


def search(family: str, numbers: range) -> Iterator[Comparison]:
    for number in numbers:
        site = generate(family, number)
        if site.overloaded_from is None or site.requests <= REQUESTS_MAX:
            yield compare(family, number)
