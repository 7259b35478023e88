"""Test the production driver under faults, and check that its mutants are caught."""

import os
from collections.abc import Callable

import pytest

from simulator.drivers import run_drivers
from simulator.mutants import Mutant
from simulator.small_mutants import CAUGHT, notices, reads_are_fresh

SEEDS = range(60) if "SIMULATOR_SECONDS" in os.environ else range(2)


@pytest.mark.parametrize("seed", SEEDS)
def test_production_driver_satisfies_its_invariants(seed: int) -> None:
    seen = run_drivers(seed)

    for what in ("written", "read", "renewed", "crashes", "cuts"):
        assert seen[what], f"there was nothing {what}"


@pytest.mark.parametrize(("mutant", "rule"), CAUGHT, ids=lambda each: getattr(each, "name", ""))
@pytest.mark.pure_only("mutants patch the source code")
def test_directed_scenarios_catch_their_mutants(mutant: Mutant, rule: Callable[[], None]) -> None:
    if rule is not reads_are_fresh:  # That scenario runs seeds, which the test above covers.
        rule()
    assert notices(mutant, rule)
