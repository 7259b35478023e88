"""
Count the requests that the outage of a pool costs beside a standby, and those taken from a working pool.

    python bench/balancing/outages.py --peers --only 'outage 2 frozen|harm 1 maintenance'

bench/README.md describes the method. The exit status is 1 if Accord misses a target, and 2 if there is no
verdict, for example because the machine was too busy.
"""

import argparse
import asyncio
import json
import math
import os
import re
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.append(str(Path(__file__).resolve().parents[2] / "tests"))

from common.proxy_configs import BenchError, add_lb_argument
from proxying.compare import comma_list, versions

from balancing.outage_rows import report, scoring
from balancing.outage_rows.configs import ACCORD_SUBJECTS, PEERS, proxy_of
from balancing.outage_rows.rows import RATE, ROWS, Row
from balancing.outage_rows.testbed import Batch, Testbed
from balancing.overload import positive
from balancing.testbed import prepare_process

SUBJECTS = (*ACCORD_SUBJECTS, *PEERS)
ATTEMPTS_MAX = 3  # For a batch during which the machine is too busy.


def matching_rows(pattern: str) -> list[Row]:
    """Parse a regular expression, and return the rows in whose labels it is found."""
    try:
        rows = [row for row in ROWS if re.search(pattern, row.label)]
    except re.PatternError as error:
        raise argparse.ArgumentTypeError(f"the regular expression is invalid: {error}") from error
    if not rows:
        raise argparse.ArgumentTypeError("no row matches; --help lists the rows")
    return rows


def parse_arguments() -> argparse.Namespace:
    """Read the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog="rows, with the size of the pool:\n" + "\n".join(f"  {row.label}" for row in ROWS),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add_lb_argument(parser)
    add = parser.add_argument
    add("--only", type=matching_rows, default=ROWS, metavar="REGEX", help="run the rows that match")
    add("--peers", action="store_true", help="add tuned nginx and HAProxy")
    add("--subjects", type=comma_list(SUBJECTS), metavar="A,B", help=f"run only some of {','.join(SUBJECTS)}")
    add("--workers", type=positive, default=1, help="Accord's workers (default: %(default)s)")
    add("--together", type=positive, default=18, help="how many rows run together (default: %(default)s)")
    add("--rate", type=float, default=RATE, help="a site's requests per second; targets assume %(default)g")
    add("--json", type=Path, metavar="FILE", help="write all results to this file")
    add("--keep", type=Path, metavar="DIRECTORY", help="keep the proxies' configs and logs here")
    options = parser.parse_args()
    if not 0 < options.rate < math.inf:
        parser.error("--rate must be a positive number")
    options.subjects = options.subjects or (SUBJECTS if options.peers else ACCORD_SUBJECTS)
    return options


def program_versions(subjects: Sequence[str], lb: str) -> str:
    """Return the versions of the proxies. Raise `BenchError` if one of them does not run."""
    proxies = list(dict.fromkeys(map(proxy_of, subjects)))
    try:
        return versions(argparse.Namespace(only=proxies, lb=lb))
    except (OSError, subprocess.CalledProcessError) as error:
        raise BenchError(f"a proxy does not run, so check --lb and PATH: {error}") from error


def measure(testbed: Testbed, rows: Sequence[Row]) -> Batch:
    """Run the rows together. If the machine was too busy, repeat them, whatever their results were."""
    print(f"Running {'; '.join(row.label for row in rows)}", file=sys.stderr)
    batch = asyncio.run(testbed.measure(rows))
    for _ in range(ATTEMPTS_MAX - 1):
        if batch.was_busy:
            print("The machine was too busy, so these rows run again.", file=sys.stderr)
            batch = asyncio.run(testbed.measure(rows))
    return batch


def print_verdict(scores: Sequence[scoring.Score], *, was_busy: bool) -> None:
    """Print the targets that Accord missed, and any reason to doubt the run."""
    print(f"Accord missed the target of a row {sum(each.is_missed for each in scores)} times.")
    for miss in scoring.missed_sums(scores):
        print(f"Accord missed a sum: {miss}.")
    for doubt in scoring.doubts(scores, was_busy=was_busy):
        print(f"No verdict: {doubt}.")


def main() -> int:
    """Measure the selected rows, and print their tables."""
    options = parse_arguments()
    prepare_process()
    programs = program_versions(options.subjects, options.lb)
    testbed = Testbed(options.subjects, options.lb, options.workers, options.rate, options.keep)

    count = math.ceil(len(options.only) / options.together)
    batches = [measure(testbed, options.only[first::count]) for first in range(count)]
    scores = [score for batch in batches for score in batch.scores]
    was_busy = any(batch.was_busy for batch in batches)
    lag_s = max(batch.lag_s for batch in batches)

    print(f"{programs}.")
    print(f"Requests per second for each site: {options.rate:g}. Accord's workers: {options.workers}.")
    print(f"The clients ran up to {lag_s:.2f} s late, at a load average of {os.getloadavg()[0]:.1f}.")
    print(f"\n{report.tables(scores, options.subjects)}\n")
    print_verdict(scores, was_busy=was_busy)
    status = scoring.exit_status(scores, was_busy=was_busy)
    if options.json:
        results = {"versions": programs, "status": status, "scores": list(map(report.as_json, scores))}
        options.json.parent.mkdir(parents=True, exist_ok=True)
        options.json.write_text(json.dumps(results, indent=1) + "\n")
    return status


if __name__ == "__main__":
    try:
        sys.exit(main())
    except BenchError as error:  # `run_script` would exit with 1, which means a missed target here.
        print(f"No verdict: {error}", file=sys.stderr)
        sys.exit(2)
