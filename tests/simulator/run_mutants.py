"""
Runs all mutants with both election algorithms: `make -f tools/Makefile mutants`.
"""

import gc
import sys
import time

from lb.model import ElectionAlgorithm
from simulator import primaries
from simulator.mutants import MUTANTS, SEEDS_MAX, Mutant, catch
from simulator.paxos_mutants import PAXOS_MUTANTS
from simulator.plan import RULES
from simulator.replacement_mutants import REPLACEMENT_MUTANTS
from simulator.small_mutants import CAUGHT, notices

HUNTS: tuple[tuple[Mutant, ElectionAlgorithm], ...] = (
    *((mutant, rule) for rule in RULES for mutant in MUTANTS if mutant.shows_with(rule)),
    *((mutant, "paxos") for mutant in PAXOS_MUTANTS),
    *((mutant, RULES[mutant.first % 2]) for mutant in REPLACEMENT_MUTANTS),
)


def main() -> int:
    """Run all mutants and print a table."""
    gc.disable()
    escaped = 0
    for mutant, rule in HUNTS:
        started = time.monotonic()
        caught = catch(mutant, rule)
        seconds = time.monotonic() - started
        gc.collect()
        what = f"seed {caught[0]:3}, {caught[1]}" if caught else "NOT CAUGHT"
        right = caught is not None and caught[1] in mutant.rules
        escaped += not right
        note = "" if right or not caught else f"  <- not one of {mutant.rules}: {caught[2]}"
        print(f"{rule:5} {mutant.name:72} {what}  ({seconds:.1f} s){note}", flush=True)
    for mutant, story in CAUGHT:
        caught_by_story = notices(mutant, story)
        escaped += not caught_by_story
        what = story.__name__.replace("_", " ") if caught_by_story else "NOT CAUGHT"
        print(f"story {mutant.name:72} {what}", flush=True)
    for seed in range(primaries.SEEDS_MAX):
        primaries.Simulation(seed).run()  # Without a bug, no seed may break a guarantee.
    for bug in primaries.MUTANTS:
        found = primaries.find_violation(bug)
        escaped += found is None
        what = "NOT CAUGHT" if found is None else f"seed {found:3}, {bug.breaks}"
        print(f"primary {bug.name:70} {what}", flush=True)
    all_ = len(HUNTS) + len(CAUGHT) + len(primaries.MUTANTS)
    print(f"{all_ - escaped} of {all_} caught, within {SEEDS_MAX} seeds or by a story")
    return 1 if escaped else 0


if __name__ == "__main__":
    sys.exit(main())
