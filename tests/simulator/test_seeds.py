"""Seeds: many short runs in which nothing may go wrong, and the mutants that some of them catch.

Hazards 16, 24, 25, 26, 27, 28 and 32, T62, T64 and T65: brought about, and looked for, in every
run. (Leases, and so 27 and T65, in one of four.)
`make soak-deep` runs more seeds, long ones, and all mutants: see SIMULATOR_SECONDS.
"""

from __future__ import annotations

import gc
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from lb.model import ElectionRule
from lb.raft import node
from simulator.__main__ import explain, explore
from simulator.hunt import HUNTS
from simulator.mutants import MUTANTS, Mutant, catch
from simulator.plan import LAGGING_SEEDS, LOCK_SEEDS, ROLLOUT_SEEDS, Plan, draw
from simulator.shrink import shrink
from simulator.tally import FAULTS
from simulator.world import run

SECONDS = float(os.environ.get("SIMULATOR_SECONDS", "180"))  # At most, each time.
ALL_FIRED = 150  # Every fault has by seed 132, but for one.
SEEDS = 50 if node.__file__.endswith(".py") else 300  # `make test-compiled` gets that far.
ONCE_IN_A_THOUSAND = "torn write cut off"  # `raft.test_wal` tries that at every octet.
SOAK = "SIMULATOR_SECONDS" in os.environ
LONG_SEEDS = range(1_000_000, 1_000_010 if SOAK else 1_000_004)
OF_A_KIND = 40 if SOAK else 20  # seeds
TESTS = Path(__file__).resolve().parent.parent


@pytest.fixture(autouse=True)
def quick_garbage() -> Iterator[None]:
    """Runs make much garbage and few circles; `explore` collects those in between."""
    gc.disable()
    yield
    gc.enable()
    gc.collect()


def test_nothing_goes_wrong_and_every_fault_fires() -> None:
    deadline = time.monotonic() + SECONDS

    total, failures = explore(range(SEEDS if not SOAK else 1 << 40), False, deadline, 1)

    assert not failures, explain(failures[0], False, shrinks=True)
    print(f"{total.runs} runs, {total.events} events")
    if total.runs >= ALL_FIRED:  # Fewer on a machine that is very busy: some faults are rare.
        assert {fault for fault in FAULTS if not total.fired[fault]} <= {ONCE_IN_A_THOUSAND}


def test_locks_last_while_members_are_upgraded() -> None:
    total, failures = explore(LOCK_SEEDS[:OF_A_KIND], False, time.monotonic() + SECONDS, 1)

    assert not failures, explain(failures[0], False, shrinks=True)
    assert total.seen["locks held"]
    assert total.seen["locks ended"]


def test_nothing_goes_wrong_where_only_who_lags_can_lead() -> None:
    _, failures = explore(LAGGING_SEEDS[:OF_A_KIND], False, time.monotonic() + SECONDS, 1)

    assert not failures, explain(failures[0], False, shrinks=True)


def test_nothing_goes_wrong_in_long_runs() -> None:
    _, failures = explore(LONG_SEEDS, True, time.monotonic() + SECONDS, 1)

    assert not failures, explain(failures[0], True, shrinks=True)


STEPS = (
    "voting, no votes",
    "voting, some votes",
    "unconfirmed, some votes",
    "in-force, some votes",
)


def test_rollouts_end_well_whoever_is_killed_at_whichever_step() -> None:
    seeds = ROLLOUT_SEEDS[: 60 if not SOAK else len(ROLLOUT_SEEDS)]

    total, failures = explore(seeds, False, time.monotonic() + SECONDS, 1)

    assert not failures, explain(failures[0], False, shrinks=True)
    if total.runs >= 60:
        assert all(total.seen[f"leader killed: {step}"] for step in STEPS)


@pytest.mark.parametrize("seed", [1, 7, 30])
def test_a_seed_replays_everything_in_any_process(seed: int) -> None:
    """Under another hash seed too: nothing may hang on the order of sets or on addresses."""
    code = (
        "from simulator.plan import draw; from simulator.world import run;"
        f"print('\\n'.join(run(draw({seed}), trace=True).trace))"
    )
    here = os.environ | {"PYTHONPATH": os.pathsep.join([str(TESTS), str(TESTS.parent)])}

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
def test_mutants_are_caught(mutant: Mutant, rule: ElectionRule) -> None:
    """By the invariant that its hazard names, or a stronger one."""
    caught = catch(mutant, rule)

    assert caught is not None, "nothing noticed"
    assert caught[1] in mutant.rules, caught


@pytest.mark.parametrize(
    ("seed", "rule"),
    [
        (412, "paxos"),  # The rest of a snapshot was waited for that no leader had.
        # A change that was about to be cut off made the leader's own change look absurd.
        (456, "raft"),
        (3_000_084, "raft"),  # Two writes were under way, and the second one was of a vote.
        (2_000_270, "raft"),  # What a rollout replaces was released while it was voted on.
    ],
)
def test_what_went_wrong_once(seed: int, rule: ElectionRule) -> None:
    outcome = run(draw(seed, rule=rule))

    assert not outcome.rule, explain(outcome, False, shrinks=False)


def test_a_failing_plan_is_made_small() -> None:
    plan = replace(draw(2), clients=3)
    assert len(plan.faults) > 2
    wanted = plan.faults[1]

    def fails(candidate: Plan) -> bool:
        return wanted in candidate.faults

    small = shrink(plan, fails)

    assert small.faults == (wanted,)
    assert (small.clients, small.links.loss) == (1, 0.0)


def test_a_run_that_fails_says_how_to_run_it_again() -> None:
    mutant = MUTANTS[0]
    caught = catch(mutant)
    assert caught is not None
    outcome = run(draw(caught[0], rule="raft"))
    outcome.rule, outcome.detail = caught[1], caught[2]

    text = explain(outcome, False, shrinks=False)

    assert f"make simulate SEED={caught[0]}" in text
    assert caught[1] in text
