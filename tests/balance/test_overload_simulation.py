"""A sample of the search that compares troubled sites with the automatic limit switched off."""

from statistics import fmean

import pytest

from balance.overload_simulation.families import OTHERS, OVERLOADS
from balance.overload_simulation.search import SEVERE_POINTS, mean_figures, search

pytestmark = pytest.mark.pure_only("replaces the dispatcher")

SITES = range(100, 108)
KNOWN_WEAKNESSES = ("shard", "flap")  # docs/reference/limits.md describes them.


@pytest.mark.parametrize("family", OTHERS)
def test_no_site_is_much_worse_off(family: str) -> None:
    results = list(search(family, SITES))
    losses = [each.loss for each in results]

    assert max(losses) < (2 * SEVERE_POINTS if family in KNOWN_WEAKNESSES else SEVERE_POINTS)
    assert fmean(losses) < SEVERE_POINTS
    assert family != "healthy" or not any(each.is_harmed for each in results)
    assert family in ("healthy", "polls") or any(each.on.held for each in results)


@pytest.mark.parametrize("family", OVERLOADS)
def test_overloads_are_cured(family: str) -> None:
    results = list(search(family, SITES))
    on, off = mean_figures([each.on for each in results]), mean_figures([each.off for each in results])

    assert not any(each.is_harmed for each in results)
    assert on.final_goodput > 78 > 2 * off.final_goodput
