"""Which connection a full listener gives up."""

from __future__ import annotations

import pytest

from lb.net.occupancy import NETWORK_CONNECTIONS_MIN, Activity, Occupancy, Occupant

NOW = 100.0
MANY = NETWORK_CONNECTIONS_MIN


def crowd(network: str, count: int, activity: Activity, at: float = 0.0) -> list[Occupant[str]]:
    return [
        Occupant(f"{network} {activity.name} {n}", network, activity, at + n / 1000) for n in range(count)
    ]


@pytest.mark.parametrize(
    ("occupants", "victim"),
    [
        (crowd("a", 1, Activity.UNUSED) + crowd("b", MANY, Activity.IDLE), "a UNUSED 0"),
        (crowd("a", 1, Activity.UNUSED) + crowd("b", 2, Activity.UNUSED, 1.0), "b UNUSED 0"),
        (crowd("a", 1, Activity.UNUSED, NOW) + crowd("b", MANY, Activity.IDLE), "b IDLE 0"),
        (crowd("a", MANY - 1, Activity.IDLE), None),
        (crowd("a", 10 * MANY, Activity.BUSY), None),
    ],
    ids=["unused-first", "largest-network", "new-connection", "few-idle", "busy"],
)
def test_victim_for_the_backlog(occupants: list[Occupant[str]], victim: str | None) -> None:
    assert Occupancy(occupants, NOW).pop_for_backlog() == victim


@pytest.mark.parametrize(
    ("occupants", "victim"),
    [
        (crowd("a", MANY, Activity.BUSY), "a BUSY 0"),
        (crowd("a", MANY, Activity.BUSY) + crowd("a", 1, Activity.IDLE, 5.0), "a IDLE 0"),
        (crowd("a", MANY - 1, Activity.BUSY), None),
        (crowd("new", 10 * MANY, Activity.BUSY), None),
        (crowd("a", 2 * MANY, Activity.BUSY) + crowd("new", MANY, Activity.BUSY), None),
    ],
    ids=["busy", "least-harm", "small-network", "own-network", "similar-networks"],
)
def test_victim_for_a_known_network(occupants: list[Occupant[str]], victim: str | None) -> None:
    assert Occupancy(occupants, NOW).pop_for_network("new") == victim


def test_new_network_takes_at_most_a_third_of_the_slots() -> None:
    occupancy = Occupancy(crowd("a", 90, Activity.BUSY), NOW)

    assert len({occupancy.pop_for_network("new") for _ in range(90)} - {None}) == 30
