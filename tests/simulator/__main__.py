"""
`python -m simulator`: run seeds, print statistics, and print a minimised plan on failure.

`make -f tools/Makefile simulate SEED=7` runs one seed and prints its trace if it fails.
`make -f tools/Makefile simulate SECONDS=600` runs as many seeds as fit into the time. The exit status
is 1 if a check failed.
"""

import argparse
import gc
import sys
import time
from collections.abc import Iterable, Iterator
from dataclasses import replace

from lb.model import ElectionAlgorithm
from simulator.plan import RULES, Plan, draw
from simulator.shrink import shrink
from simulator.stats import FAULTS, RunCounters, report
from simulator.world import Outcome, run

TRACE_LINES_MAX = 200
FAILURES_MAX = 3
RUNS_FOR_ALL_FAULTS = 2_000  # Some faults are rare.


def main(arguments: list[str]) -> int:
    """Run the seeds selected on the command line."""
    parser = argparse.ArgumentParser(prog="simulator", description=__doc__)
    parser.add_argument("--seed", type=int, help="run this one, twice, and show its trace")
    parser.add_argument("--seconds", type=float, default=60.0, help="how long to run")
    parser.add_argument("--start", type=int, default=0, help="the first seed of many")
    parser.add_argument("--count", type=int, default=1 << 60, help="how many seeds at most")
    parser.add_argument("--long", action="store_true", help="long runs: more of everything")
    parser.add_argument("--rule", choices=RULES, help="elect by this one, not by the seed's")
    parser.add_argument("--no-shrink", action="store_true", help="show failures as they are")
    given = parser.parse_args(arguments)
    gc.disable()  # A run leaves little cyclic garbage; see `explore`.
    if given.seed is not None:
        return show_seed(given.seed, given.long, given.rule)
    seeds = range(given.start, given.start + given.count)
    started = time.monotonic()
    total, failures = explore(seeds, given.long, started + given.seconds, rule=given.rule)
    print(report(total, time.monotonic() - started))
    for failure in failures:
        print(explain(failure, given.long, not given.no_shrink))
    missing = [fault for fault in FAULTS if not total.fired[fault]]
    if missing and total.runs >= RUNS_FOR_ALL_FAULTS:
        print(f"these faults never fired, so nothing is known of them: {', '.join(missing)}")
    return 1 if failures or (missing and total.runs >= RUNS_FOR_ALL_FAULTS) else 0


def show_seed(seed: int, long: bool, rule: ElectionAlgorithm | None) -> int:
    """Run one seed and print what it did."""
    plan = draw(seed, long, rule)
    outcome = run(plan, trace=True)
    print(describe_plan(plan))
    if outcome.rule:
        print("\n".join((outcome.trace or [])[-TRACE_LINES_MAX:]))
        print(explain(outcome, long, shrinks=True))
    print(report(outcome.tally, 0.0))
    return 1 if outcome.rule else 0


def explore(
    seeds: Iterable[int],
    long: bool,
    deadline: float,
    failures_max: int = FAILURES_MAX,
    rule: ElectionAlgorithm | None = None,
) -> tuple[RunCounters, list[Outcome]]:
    """Run seeds until the deadline or the failure limit, and return the combined counts."""
    total = RunCounters()
    failures = []
    for outcome in outcomes(seeds, long, rule):
        total.add(outcome.tally)
        if outcome.rule:
            failures.append(outcome)
        if len(failures) >= failures_max or time.monotonic() > deadline:
            break
    return total, failures


def outcomes(seeds: Iterable[int], long: bool, rule: ElectionAlgorithm | None) -> Iterator[Outcome]:
    """Run one seed after the other."""
    for number, seed in enumerate(seeds):
        yield run(draw(seed, long, rule))
        if number % 50 == 49:
            gc.collect()


def explain(outcome: Outcome, long: bool, shrinks: bool) -> str:
    """Return a report for debugging a failure."""
    plan, rule = outcome.plan, outcome.rule
    lines = [f"\nseed {plan.seed}: {rule}", f"  {outcome.detail}", f"again: {again(plan, long)}"]
    if shrinks:
        small = shrink(plan, lambda candidate: run(candidate).rule == rule)
        last = run(small, trace=True)
        lines += ["the smallest plan that fails alike:", describe_plan(small), "its last events:"]
        lines += [f"  {line}" for line in (last.trace or [])[-TRACE_LINES_MAX:]]
        lines.append(f"{last.rule}: {last.detail}")
    return "\n".join(lines)


def again(plan: Plan, long: bool) -> str:
    """Return the command that runs a plan's seed again."""
    return f"make -f tools/Makefile simulate SEED={plan.seed} RULE={plan.rule}{' LONG=1' if long else ''}"


def describe_plan(plan: Plan) -> str:
    """Format a plan for reading: first its faults, then its other settings."""
    rest = repr(replace(plan, faults=()))
    return "\n".join([f"  {rest}", *(f"  {fault}" for fault in plan.faults)])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
