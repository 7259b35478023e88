"""
Run many short simulations that must pass, and check that mutants are caught.

Every run provokes and checks hazards 16, 24, 25, 26, 27, 28 and 32, T62, T64 and T65. Leases (27
and T65) appear in one run in four. `make -f tools/Makefile soak-deep` runs more seeds, long runs and
all mutants; see SIMULATOR_SECONDS.
"""

import gc
import math
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from harness.tested_build import IMPORT_PATH
from lb.model import ElectionAlgorithm
from simulator.__main__ import explain, explore
from simulator.mutants import MUTANTS, Mutant, catch
from simulator.plan import LAGGING_SEEDS, LOCK_SEEDS, REPLACEMENT_SEEDS, ROLLOUT_SEEDS, Plan, draw
from simulator.run_mutants import HUNTS
from simulator.shrink import shrink
from simulator.stats import FAULTS, RunCounters
from simulator.world import run

SECONDS = float(os.environ.get("SIMULATOR_SECONDS", "0"))  # Time for further seeds, after the fixed ones.
ALL_FIRED = 150  # By seed 132, every fault but one has been injected.
CORE_SEEDS = 20
ONCE_IN_A_THOUSAND = "torn write cut off"  # `raft.test_wal` tests this at every byte.
SOAK = "SIMULATOR_SECONDS" in os.environ
LONG_SEEDS = range(1_000_000, 1_000_010 if SOAK else 1_000_004)
OF_A_KIND = 40 if SOAK else 20  # seeds
TESTS = Path(__file__).resolve().parent.parent

pytestmark = pytest.mark.timeout(SECONDS + 900)


@pytest.fixture(autouse=True)
def quick_garbage() -> Iterator[None]:
    """Disable the GC: runs create few reference cycles, and `explore` collects between runs."""
    gc.disable()
    yield
    gc.enable()
    gc.collect()


def check_seeds(seeds: Sequence[int], *, long: bool = False) -> RunCounters:
    """Run every seed, however long that takes, and return the combined counts."""
    total, failures = explore(seeds, long, math.inf, 1)
    assert not failures, explain(failures[0], long, shrinks=True)
    assert total.runs == len(seeds)
    return total


def check_further_seeds(seeds: Sequence[int]) -> None:
    """In `make soak-deep`, run as many seeds as the time allows."""
    if SOAK:
        total, failures = explore(seeds, False, time.monotonic() + SECONDS, 1)
        assert not failures, explain(failures[0], False, shrinks=True)
        print(f"{total.runs} further runs, {total.events} events")


@pytest.mark.core
@pytest.mark.pure_only("the next test runs these seeds on the compiled build")
def test_invariants_hold_for_the_first_seeds() -> None:
    check_seeds(range(CORE_SEEDS))


def test_invariants_hold_and_every_fault_is_injected() -> None:
    total = check_seeds(range(ALL_FIRED))

    assert {fault for fault in FAULTS if not total.fired[fault]} <= {ONCE_IN_A_THOUSAND}
    check_further_seeds(range(ALL_FIRED, 1 << 40))


def test_lock_invariants_hold_during_upgrades() -> None:
    total = check_seeds(LOCK_SEEDS[:OF_A_KIND])

    assert total.seen["locks held"]
    assert total.seen["locks ended"]


def test_invariants_hold_when_only_a_lagging_member_can_lead() -> None:
    check_seeds(LAGGING_SEEDS[:OF_A_KIND])


def test_invariants_hold_while_learners_replace_absent_voters() -> None:
    total = check_seeds(REPLACEMENT_SEEDS[:OF_A_KIND])

    deaths = [f"deaths among {voters} voters" for voters in (3, 5, 7)]
    changes = ["demotions of the dead", "demotions of the living", "promotions after a demotion"]
    assert [each for each in deaths + changes if not total.seen[each]] == []
    assert all(total.fired[fault] for fault in ("one-way cut", "wiped disk"))
    check_further_seeds(REPLACEMENT_SEEDS[OF_A_KIND:])


def test_invariants_hold_in_long_runs() -> None:
    check_seeds(LONG_SEEDS, long=True)


STEPS = ("voting, no votes", "voting, some votes", "unconfirmed, some votes", "active, some votes")
ALL_STEPS_SEEN = 60  # seeds


def test_rollouts_survive_crashes_at_every_stage() -> None:
    total = check_seeds(ROLLOUT_SEEDS[:ALL_STEPS_SEEN])

    assert [step for step in STEPS if not total.seen[f"leader killed: {step}"]] == []
    check_further_seeds(ROLLOUT_SEEDS[ALL_STEPS_SEEN:])


@pytest.mark.parametrize(
    "seed",
    [
        1,
        pytest.param(7, marks=pytest.mark.long("only varies the seed")),
        pytest.param(30, marks=pytest.mark.long("only varies the seed")),
    ],
)
def test_seed_is_deterministic_across_processes(seed: int) -> None:
    """Even with another hash seed: nothing may depend on set order or object addresses."""
    code = (
        "from simulator.plan import draw; from simulator.world import run;"
        f"print('\\n'.join(run(draw({seed}), trace=True).trace))"
    )
    here = os.environ | {"PYTHONPATH": os.pathsep.join([str(TESTS), str(IMPORT_PATH)])}

    traces = {
        subprocess.run(
            [sys.executable, "-c", code],
            env=here | {"PYTHONHASHSEED": str(salt)},
            check=True,
            capture_output=True,
        ).stdout
        for salt in (0, 1)
    }

    assert len(traces) == 1
    assert traces.pop().count(b"\n") > 50


@pytest.mark.parametrize(
    ("mutant", "rule"),
    [(mutant, rule) for mutant, rule in HUNTS if SOAK or rule == "raft" or mutant not in MUTANTS],
    ids=lambda each: getattr(each, "name", each),
)
@pytest.mark.pure_only("mutants patch the source code")
def test_mutants_are_caught(mutant: Mutant, rule: ElectionAlgorithm) -> None:
    """Each is caught by the invariant for its hazard, or by a stronger one."""
    caught = catch(mutant, rule)

    assert caught is not None, "nothing noticed"
    assert caught[1] in mutant.rules, caught


@pytest.mark.parametrize(
    ("seed", "rule"),
    [
        (412, "paxos"),  # A member waited for the rest of a snapshot that no leader had.
        # A change that was about to be truncated made the leader's own change look invalid.
        (456, "raft"),
        (3_000_084, "raft"),  # Two writes were in flight, and the second was a vote.
        (2_000_270, "raft"),  # The config that a rollout replaces was released during the vote.
        (5_000_045, "paxos"),  # A demoted member received two snapshots at once, and finished neither.
    ],
)
def test_seeds_that_once_failed_now_pass(seed: int, rule: ElectionAlgorithm) -> None:
    outcome = run(draw(seed, rule=rule))

    assert not outcome.rule, explain(outcome, False, shrinks=False)


def test_failing_plan_is_minimised() -> None:
    plan = replace(draw(2), clients=3)
    assert len(plan.faults) > 2
    wanted = plan.faults[1]

    def fails(candidate: Plan) -> bool:
        return wanted in candidate.faults

    small = shrink(plan, fails)

    assert small.faults == (wanted,)
    assert (small.clients, small.links.loss) == (1, 0.0)


@pytest.mark.pure_only("mutants patch the source code")
def test_failure_report_includes_the_command_to_reproduce_it() -> None:
    mutant = MUTANTS[0]
    caught = catch(mutant)
    assert caught is not None
    outcome = run(draw(caught[0], rule="raft"))
    outcome.rule, outcome.detail = caught[1], caught[2]

    text = explain(outcome, False, shrinks=False)

    assert f"make -f tools/Makefile simulate SEED={caught[0]}" in text
    assert caught[1] in text
