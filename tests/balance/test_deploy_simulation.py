"""How often the canary analysis rolls back good and bad releases."""

from __future__ import annotations

import pytest

from balance.deploy_simulation import HARMLESS, rollback_times


@pytest.mark.parametrize("name", HARMLESS)
def test_good_releases_are_kept(name: str) -> None:
    assert len(rollback_times(name, 2, 100)) + len(rollback_times(name, 20, 20)) <= 1


def test_a_release_that_fails_every_request_is_rolled_back_within_15_seconds() -> None:
    times = rollback_times("All requests fail", 20, 200)

    assert len(times) == 200
    assert sum(each <= 15 for each in times) >= 198


@pytest.mark.parametrize(
    ("name", "rate"),
    [("10% of the requests fail", 20), ("2% of the requests fail", 500), ("Twice as slow", 500)],
)
def test_smaller_faults_are_found_with_enough_traffic(name: str, rate: float) -> None:
    assert len(rollback_times(name, rate, 20)) >= 19


@pytest.mark.long("needs thousands of simulated deploys")
def test_a_shared_outage_at_low_traffic_rolls_back_at_most_one_percent() -> None:
    assert len(rollback_times("Good, but both fail 30% for 30 s", 2, 4_000)) <= 40
