"""The real balancers meet the targets of the benchmark in `bench/balancing`, on a simulated clock."""

from __future__ import annotations

from statistics import fmean

import pytest
from balancing.model import ideal
from balancing.scenarios import ROWS, Row, workload
from balancing.targets import DEFAULT_LIMITS

from balance.simulation import simulate

pytestmark = pytest.mark.slow

SECONDS = 40
SEEDS = (1, 2, 3)
CASES = [
    *(("auto", name, limits) for names, limits in DEFAULT_LIMITS.items() for name in names if name in ROWS),
    ("least_requests", "single", {"p50": 1.1}),
    ("least_requests", "500", {"failed": 1.2}),
    ("least_requests", "hang", {"failed": 0.7}),
]


@pytest.mark.parametrize(("policy", "name", "limits"), CASES, ids=[f"{each[0]}-{each[1]}" for each in CASES])
def test_eight_workers_meet_the_target(policy: str, name: str, limits: dict[str, float]) -> None:
    row = ROWS[name]
    runs = [simulate(row, policy, 8, SECONDS, seed) for seed in SEEDS]
    ideals = (
        [] if "failed" in limits else [ideal(row, workload(row, SECONDS, seed), SECONDS) for seed in SEEDS]
    )

    for figure, limit in ({"failed": 0.0} | limits).items():
        unit = 1 if figure == "failed" else fmean(each[figure] for each in ideals)
        assert fmean(each[figure] for each in runs) / unit <= limit, figure


def test_a_pool_far_larger_than_the_window_is_balanced() -> None:
    row = Row("200 single slots", slots=(1,) * 200, load=0.7, mean=2.0, sigma=0.3)

    figures = simulate(row, "auto", 2, 15, 1)

    assert figures["p99"] < 1.2 * ideal(row, workload(row, 15, 1), 15)["p99"]
