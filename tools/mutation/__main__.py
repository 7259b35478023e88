"""Run the mutation tests of an area or a module; see docs/design/development.md."""

import argparse
import ast
import sys
import tempfile
import tomllib
from pathlib import Path

import pytest

from mutation.operators import Mutant, find_mutants
from mutation.runner import Runner

HERE = Path("tools/mutation")
RESULTS = Path("out/mutation")
REASON = "  # "  # Separates a mutant from the reason why it is equivalent.
PYTEST_OPTIONS = [
    "-qq",
    "--timeout=0",
    "--assert=plain",
    "-pno:cacheprovider",
    "-pno:leaks",
    "-mnot long and not slow and not needs",
]


def read_equivalent(path: Path) -> set[str]:
    """Return the keys of the mutants that a file lists as equivalent, and exit if one has no reason."""
    keys = set()
    for line in path.read_text().splitlines():
        if line and not line.startswith("#"):
            key, _, reason = line.partition(REASON)
            if not reason.strip():
                sys.exit(f"{path}: add `{REASON}REASON` to this line: {line}")
            keys.add(key)
    return keys


def read_results(path: Path) -> dict[str, bool]:
    """Return whether each mutant was killed when it was last tried."""
    lines = path.read_text().splitlines() if path.exists() else []
    return {key: outcome == "killed" for outcome, key in (line.split(" ", 1) for line in lines)}


def try_mutants(mutants: list[Mutant], tests: list[str], jobs: int, results: Path) -> None:
    """Append each mutant's outcome to `results` at once, so that an interrupted run can be resumed."""
    results.parent.mkdir(parents=True, exist_ok=True)
    with results.open("a", buffering=1) as file, tempfile.TemporaryDirectory() as directory:

        def report(mutant: Mutant, killed: bool) -> None:
            file.write(f"{'killed' if killed else 'survived'} {mutant.key}\n")

        arguments = [*PYTEST_OPTIONS, f"--basetemp={directory}/tests", *tests]
        if status := pytest.main(arguments, plugins=[Runner(mutants, jobs, report)]):
            sys.exit(status)


def summarise(mutants: list[Mutant], killed: dict[str, bool], equivalent: set[str], listing: Path) -> bool:
    """Print the unexplained survivors and the score, and return whether the list of equivalents is exact."""
    survivors = [each for each in mutants if not killed[each.key]]
    unexplained = [each for each in survivors if each.key not in equivalent]
    stale = sorted(equivalent - {each.key for each in survivors})
    for each in unexplained:
        print(f"{each.key}{REASON}line {each.lines.start}")
    for key in stale:
        print(f"Remove this mutant from {listing}, because it is killed or no longer exists: {key}")
    dead = len(mutants) - len(survivors)
    print(
        f"{dead} of {len(mutants)} mutants are killed ({dead / max(len(mutants), 1):.1%}), "
        f"{len(survivors) - len(unexplained)} are equivalent, and {len(unexplained)} survive."
    )
    if unexplained:
        print(f"For each survivor, add a test, remove the redundant code, or give a reason in {listing}.")
    return not unexplained and not stale


def main() -> int:
    """Return 1 if a survivor is not listed as equivalent, or if a listed mutant does not survive."""
    areas = tomllib.loads((HERE / "areas.toml").read_text())
    parser = argparse.ArgumentParser(prog="mutation", description=__doc__)
    parser.add_argument("area", help=f"{', '.join(areas)}, or the path of one of their modules")
    parser.add_argument("--survivors", action="store_true", help="try only new and unexplained mutants")
    parser.add_argument("--jobs", type=int, default=1, help="the number of mutants to try at a time")
    options = parser.parse_args()
    name = next((name for name, area in areas.items() if options.area in (name, *area["modules"])), None)
    if name is None:
        parser.error(f"{options.area} is neither an area nor a module in {HERE}/areas.toml")

    listing, results = HERE / f"equivalent/{name}.txt", RESULTS / f"{name}.txt"
    modules, equivalent = areas[name]["modules"], read_equivalent(listing)
    if options.area != name:
        modules = [options.area]
        equivalent = {key for key in equivalent if key.startswith(f"{options.area} ")}
    mutants = [each for path in modules for each in find_mutants(path, ast.parse(Path(path).read_text()))]
    previous = read_results(results) if options.survivors else {}
    settled = {key for key, killed in previous.items() if killed != (key in equivalent)}
    if pending := [each for each in mutants if each.key not in settled]:
        # An equivalent mutant runs all of its tests and rarely shows anything new, so it comes last.
        pending.sort(key=lambda each: each.key in equivalent)
        try_mutants(pending, areas[name]["tests"], options.jobs, results)
    return 0 if summarise(mutants, read_results(results), equivalent, listing) else 1


if __name__ == "__main__":
    sys.exit(main())
