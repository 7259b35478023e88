"""The promises of `lb deploy`, in seeded scenarios with a simulated clock. See `control.deploy_model`."""

from contextlib import ExitStack

import pytest

from control.deploy_model import STEP_S, World, play, simulated_time
from harness.deploy_scenarios import DRAINING, ENDED, STEPS, WAITING, Event, Scenario, draw_scenario
from lb.errors import ExitCode

pytestmark = pytest.mark.slow

SEEDS = 50
LONG_SEEDS = 1_000
SEED_OF_FIRST_VICTIM = 1  # The victim is the member that a single client uses.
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


@pytest.mark.parametrize(
    ("release", "clients", "returns_at", "exit_code"),
    [
        ("failing", 1, ENDED, ExitCode.FAILURE),
        ("failing", 1, len(STEPS), ExitCode.ROLLED_BACK),
        ("good", 1, len(STEPS), ExitCode.OK),
        ("good", 0, len(STEPS), ExitCode.OK),
    ],
)
def test_all_clients_use_a_member_that_is_cut_off(
    release: str, clients: int, returns_at: int, exit_code: ExitCode
) -> None:
    events = (Event(WAITING, "cut off", "victim"), Event(returns_at, "recover", "victim"))
    scenario = Scenario(
        SEED_OF_FIRST_VICTIM,
        release,
        clients,
        is_sticky=False,
        is_cached=False,
        victim_leads=False,
        events=events,
    )

    assert play(scenario) == exit_code


def test_the_last_step_waits_for_the_traffic_of_a_member_that_has_just_returned() -> None:
    scenario = Scenario(0, "good", 0, is_sticky=False, is_cached=False, victim_leads=False, events=(CUT_OFF,))
    with ExitStack() as stack:
        world = World(scenario, stack)
        stack.enter_context(simulated_time(world))
        world.start_deploy()
        while world.deploy.step < len(STEPS):
            world.tick()
        world.victim.fault, returned_at = "", world.now
        while world.deploy.is_undecided:
            world.tick()

        assert (world.now - returned_at >= 2 * STEP_S, world.deploy.reason) == (True, "")
