"""How often the canary analysis rolls back good and bad releases."""

import pytest

from balance.deploy_simulation import HARMLESS, rollback_times


@pytest.mark.parametrize("name", HARMLESS)
def test_good_releases_are_kept(name: str) -> None:
    assert len(rollback_times(name, 2, 100)) + len(rollback_times(name, 20, 20)) <= 1


FEW_CLIENTS = [(1, 0.05), (1, 1), (2, 0.05), (2, 0.2), (3, 0.05), (3, 5)]  # And their requests per second.


@pytest.mark.parametrize("name", HARMLESS)
def test_good_releases_are_kept_with_few_clients(name: str) -> None:
    rollbacks = sum(len(rollback_times(name, rate, 60, clients)) for clients, rate in FEW_CLIENTS)

    assert rollbacks < 0.01 * 60 * len(FEW_CLIENTS)


@pytest.mark.parametrize(("clients", "rate"), [(1, 0.2), (1, 1), (3, 0.2), (3, 5)])
def test_few_clients_reveal_a_release_that_fails_every_request(clients: int, rate: float) -> None:
    assert len(rollback_times("All requests fail", rate, 25, clients)) == 25


def test_little_traffic_reveals_only_severe_faults() -> None:
    assert len(rollback_times("All requests fail", 0.2, 20)) == 20
    assert len(rollback_times("2% of the requests fail", 0.2, 20)) < 5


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
