"""The promises of `lb deploy`, in seeded scenarios with a simulated clock. See `control.deploy_model`."""

from __future__ import annotations

import pytest

from control.deploy_model import play
from harness.deploy_scenarios import DRAINING, ENDED, WAITING, Event, Scenario, draw_scenario
from lb.errors import ExitCode

pytestmark = pytest.mark.slow

SEEDS = 50
LONG_SEEDS = 1_000
CUT_OFF, RECOVER = Event(1, "cut off", "victim"), Event(ENDED, "recover", "victim")


@pytest.mark.parametrize("seed", range(SEEDS))
def test_a_deploy_keeps_its_promises(seed: int) -> None:
    play(draw_scenario(seed))


@pytest.mark.long("only varies the scenario")
@pytest.mark.parametrize("first", range(SEEDS, LONG_SEEDS, SEEDS))
def test_a_deploy_keeps_its_promises_with_further_seeds(first: int) -> None:
    for seed in range(first, first + SEEDS):
        play(draw_scenario(seed))


RARE = {
    "a halted member blocks no stage": ((Event(WAITING, "halt", "victim"),), ExitCode.UNCONFIRMED),
    "a second upstream appears": ((Event(2, "share"),), ExitCode.ABORTED),
    "a member returns with old workers": ((Event(1, "upgrade", "victim"), CUT_OFF, RECOVER), ExitCode.OK),
    "a member returns with a second upstream": (
        (CUT_OFF, Event(DRAINING, "share", "victim"), RECOVER),
        ExitCode.FAILURE,
    ),
}


@pytest.mark.parametrize(("events", "exit_code"), RARE.values(), ids=RARE.keys())
def test_rare_combinations(events: tuple[Event, ...], exit_code: ExitCode) -> None:
    scenario = Scenario(
        seed=0, release="good", clients=3, is_sticky=False, is_cached=False, victim_leads=True, events=events
    )

    assert play(scenario) == exit_code
