"""The defaults do no harm in a sample of generated situations, nor in the kinds in which they once did."""

from dataclasses import replace

import pytest
from balancing.scenarios import breaks

from balance.harm import FAILED_POINTS_MAX, Comparison, compare
from balance.simulated_proxy import DEFAULTS, simulate
from balance.situations import Situation, generate

pytestmark = [pytest.mark.slow, pytest.mark.pure_only("replaces the connection pools")]

MISSING_ASSETS = Situation(limit=4, workers=2, assets=1, symptom="asset404", faulty=2)
ONCE_HARMFUL = {
    "missing assets": MISSING_ASSETS,
    "failing assets": replace(MISSING_ASSETS, symptom="asset500"),
    "dropped WebSockets": Situation(sockets=0.5, symptom="drop"),
    "wrong pages among assets": Situation(assets=4, symptom="wrong"),
    "wrong pages on one of two": Situation(slots=(8, 8), mean=0.5, assets=1, symptom="wrong"),
    "brief wrong pages": Situation(slots=(16,) * 3, mean=1.0, symptom="wrong", timing="periodic"),
    "half of the pages missing": Situation(symptom="404", share=0.5),
    "new event streams": Situation(slots=(2,) * 4, load=0.7, mean=0.1, streams=0.5),
}


@pytest.mark.heavy
@pytest.mark.parametrize(
    "situation", [*ONCE_HARMFUL.values(), *map(generate, range(1, 13))], ids=[*ONCE_HARMFUL, *range(1, 13)]
)
def test_defaults_do_no_harm(situation: Situation) -> None:
    comparison = compare(situation)

    assert not comparison.harm, str(comparison)


@pytest.mark.parametrize(("slots", "faulty"), [((8, 8), 1), ((8,) * 4, 2)])
def test_slow_backends_are_avoided_although_the_others_respond_at_once(
    slots: tuple[int, ...], faulty: int
) -> None:
    situation = Situation(slots, load=0.01, mean=0.004)
    row = replace(situation.row, fault=breaks(200, 0.3), faulty=faulty)

    figures = simulate(row, situation.requests(1), DEFAULTS, 4, situation.seconds, 1)

    assert figures["first"] < 50 / len(slots)


@pytest.mark.parametrize(
    ("change", "harm"),
    [
        ({"failed": 11, "p99": 125}, ""),
        ({"failed": 11.1}, "more failures"),
        ({"all_failed": 11.1}, "more failures"),
        ({"p99": 126}, "slower"),
        ({"failed": 0, "p99": 126}, "slower with fewer failures"),
    ],
)
def test_harm_is_recognised(change: dict[str, float], harm: str) -> None:
    plain = {"failed": 10.0, "all_failed": 10.0, "p99": 100.0}

    assert Comparison(plain | change, plain).harm == harm


@pytest.mark.parametrize(
    ("change", "is_severe"),
    [
        ({"failed": 15}, False),
        ({"all_failed": 15.1}, True),
        ({"p99": 201}, True),
        ({"failed": 0, "p99": 201}, False),
    ],
)
def test_severe_harm_is_recognised(change: dict[str, float], is_severe: bool) -> None:
    plain = {"failed": 10.0, "all_failed": 10.0, "p99": 100.0}

    assert Comparison(plain | change, plain).is_severe is is_severe


def test_brief_errors_for_assets_leave_no_place_unused_until_pages_fail() -> None:
    situation = Situation(
        (1, 1),
        load=0.8,
        mean=0.032,
        limit=1,
        workers=1,
        pattern="bursts",
        assets=1,
        symptom="asset500",
        timing="staggered",
    )

    figures = simulate(situation.row, situation.requests(1), DEFAULTS, 1, situation.seconds, 1)

    assert figures["failed"] < FAILED_POINTS_MAX
