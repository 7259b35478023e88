"""The real balancers meet the targets of the benchmark in `bench/balancing`, on a simulated clock."""

from collections.abc import Sequence
from dataclasses import replace

import pytest
from balancing.model import Figures, ideal
from balancing.scenarios import HARM_ROWS, ROWS, Row, workload
from balancing.targets import DEFAULT_LIMITS, P99_MS_LIMITS, PLAIN_LIMITS

from balance.harm import mean_figures
from balance.simulated_proxy import DEFAULTS, PLAIN, simulate
from lb.model import Upstream

pytestmark = [pytest.mark.slow, pytest.mark.pure_only("replaces the connection pools")]

SECONDS = 40
POLL_ROW_SECONDS = {"pollpile": 80, "pollsjoin": 40}  # Long polls need this time to build up.
SEEDS = (1, 2, 3)
P99_SEEDS = range(1, 13)  # The 99th percentile of one run varies by a factor of more than two.
SIMULATED = ROWS | HARM_ROWS
CASES = [
    *(
        ("auto", name, limits)
        for names, limits in DEFAULT_LIMITS.items()
        for name in names
        if name in SIMULATED
    ),
    ("least_requests", "single", {"p50": 1.1}),
    ("least_requests", "500", {"failed": 1.2}),
    ("least_requests", "hang", {"failed": 0.7}),
]


def measure(row: Row, policy: Upstream, seconds: float = SECONDS, seeds: Sequence[int] = SEEDS) -> Figures:
    workers = 2 if row.limit else 8  # Each worker polls while it has a queue, which is slow to simulate.
    return mean_figures(
        [simulate(row, workload(row, seconds, seed), policy, workers, seconds, seed) for seed in seeds]
    )


@pytest.mark.heavy
@pytest.mark.parametrize(("policy", "name", "limits"), CASES, ids=[f"{each[0]}-{each[1]}" for each in CASES])
def test_several_workers_meet_the_target(policy: str, name: str, limits: dict[str, float]) -> None:
    row = SIMULATED[name]

    figures = measure(row, replace(DEFAULTS, balance=policy))

    best = mean_figures([ideal(row, workload(row, SECONDS, seed), SECONDS) for seed in SEEDS])
    for figure, limit in ({"failed": 0.0} | limits).items():
        assert figures[figure] <= limit * (1 if figure == "failed" else best[figure]), figure


@pytest.mark.heavy
@pytest.mark.parametrize("name", PLAIN_LIMITS)
def test_defaults_are_no_worse_than_round_robin(name: str) -> None:
    seconds = POLL_ROW_SECONDS.get(name, SECONDS / 2)
    ours, plain = (measure(SIMULATED[name], policy, seconds) for policy in (DEFAULTS, PLAIN))

    for figure, limit in PLAIN_LIMITS[name].items():
        assert ours[figure] <= limit * plain[figure], figure


@pytest.mark.parametrize("name", P99_MS_LIMITS)
def test_backend_whose_assets_slow_down_too_is_relieved(name: str) -> None:
    assert measure(SIMULATED[name], DEFAULTS, seeds=P99_SEEDS)["p99"] <= P99_MS_LIMITS[name]


def test_a_pool_far_larger_than_the_window_is_balanced() -> None:
    row = Row("200 single slots", slots=(1,) * 200, load=0.7, mean=2.0, sigma=0.3)
    requests = workload(row, 15, 1)

    figures = simulate(row, requests, DEFAULTS, 2, 15, 1)

    assert figures["p99"] < 1.2 * ideal(row, requests, 15)["p99"]
