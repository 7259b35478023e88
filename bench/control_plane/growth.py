"""
Measure how Accord's cost grows with its backends, sites, routes and workers.

    python bench/control_plane/growth.py --lb out/compiled/venv/bin/lb --also base=old/bin/lb  # 8 minutes
    python bench/control_plane/growth.py --rows api-backend-sites,api-change-sites --sites 200

The fixtures are those of `proxying/features.py`. bench/README.md explains the rows.
"""

import argparse
import contextlib
import itertools
import statistics
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.proxy_configs import run_script
from proxying.compare import cpu_model, versions
from proxying.edge import compare_builds, format_ratio, format_target, row_parser, running_testbed
from proxying.edge_traffic.testbed import Samples
from proxying.feature_rows.configs import start_backend

from control_plane.growth_rows import large_configs, operations, typical_site
from control_plane.growth_rows.instances import Instances, Results

BASE = "base"  # The name of the build to which the rows without a reference compare.
REFERENCE = "reference"


@dataclass(frozen=True)
class Row:
    """One row of the table."""

    title: str  # The sizes on the command line fill it in.
    target: float | None  # The limit for the ratio to the row's reference or, without one, to `BASE`.
    measure: Callable[[Instances, list[str]], Results]  # Neighbours with the same function share a run.


ROWS = {
    "api-backend-backends": Row("GET of one of {backends:,} backends (of 10): ms", 2, large_configs.measure),
    "api-backend-sites": Row("The same with {sites:,} sites (with one): ms", 2, large_configs.measure),
    "api-change-backends": Row("PATCH of one of {backends:,} backends (of 10): ms", 2, large_configs.measure),
    "api-change-sites": Row("The same with {sites:,} sites (with one): ms", 2, large_configs.measure),
    "idle-worker-backends": Row(
        "An idle worker with {backends:,} backends: ms per second", 0.4, large_configs.measure
    ),
    "idle-worker-sites": Row("The same with {sites:,} sites: ms per second", 0.4, large_configs.measure),
    "explain-api": Row("POST /v1/explain with {backends:,} backends (with 10): ms", None, operations.measure),
    "explain-command": Row("`lb explain`, likewise: ms", None, operations.measure),
    "status-command": Row("`lb status`, likewise: ms", None, operations.measure),
    "drain-api": Row("PATCH /v1/backends for one machine, likewise: ms", None, operations.measure),
    "drain-command": Row("`lb backend drain --machine --wait`, likewise: ms", None, operations.measure),
    "drain-zone": Row("PATCH /v1/backends for the zone of all backends: ms", None, operations.measure),
    "request-failover": Row("A request that fails over from that zone: µs", 2, operations.measure),
    "request-file-rules": Row("A new file under .htaccess and an inner site: µs", 2, operations.measure),
    "request-queued": Row(
        "A request while all backends are at their limit: µs", None, operations.measure_queue
    ),
    "routes-of-one-site": Row(
        "`lb check` of {routes:,} routes in one site (100 in each site): ms", 2, large_configs.measure_routes
    ),
    "workers-memory": Row("{workers} workers with five plugins: MiB", 0.65, typical_site.measure_memory),
    "reload-plugin": Row(
        "A worker's reload of a plugin's setting (of another setting): ms", None, typical_site.measure_reloads
    ),
}


def format_row(name: str, title: str, samples: Samples, references: Samples | None, builds: list[str]) -> str:
    """Return a Markdown row. A build's reference follows its value in parentheses."""
    values = {build: f"{statistics.median(each):.1f}" for build, each in samples.items()}
    ratios: dict[str, str] = {}
    target, verdict = ROWS[name].target, "-"
    if references is not None:
        for build, each in references.items():
            values[build] += f" ({statistics.median(each):.1f})"
            ratios[build] = format_ratio(samples[build], each)
        if target is not None:
            verdict = format_target(target, REFERENCE, samples["accord"], references["accord"])
    elif target is not None and BASE in samples:
        verdict = format_target(target, BASE, samples["accord"], samples[BASE])
    cells = [column.get(build, "-") for column in (values, ratios) for build in builds]
    return f"| {' | '.join([name, title, *cells, *compare_builds(samples, builds), verdict])} |"


def table_header(arguments: argparse.Namespace, builds: list[str]) -> str:
    """Return a description of the setup, and the first two lines of the table."""
    programs = versions(argparse.Namespace(only=["accord"], lb=arguments.lb))
    columns = [*builds, *(f"{each} / {REFERENCE}" for each in builds)]
    columns += [f"accord / {each}" for each in builds[1:]]
    return (
        f"{cpu_model()}; {programs}.\n"
        f"Medians of {arguments.rounds} rounds, with quartiles. A value in parentheses is the reference.\n\n"
        f"| row | measurement | {' | '.join(columns)} | target |\n|---|---|{'---:|' * len(columns)}---|"
    )


def parse_arguments() -> argparse.Namespace:
    """Read the command line."""
    parser = row_parser(__doc__ or "", ROWS, rounds=5)
    parser.add_argument("--backends", type=int, default=5000, help="backends in the large upstream")
    parser.add_argument("--sites", type=int, default=1000, help="sites in the rows *-sites")
    parser.add_argument("--routes", type=int, default=4000, help="routes in the row routes-of-one-site")
    parser.add_argument("--workers", type=int, default=16, help="workers in the row workers-memory")
    return parser.parse_args()


def main() -> int:
    """Run the benchmark, and print the rows that share instances when they are complete."""
    arguments = parse_arguments()
    with running_testbed(arguments) as (testbed, stack):
        backend, builds = start_backend(testbed.directory, stack), list(testbed.builds)
        print(table_header(arguments, builds), flush=True)
        for measure, group in itertools.groupby(arguments.rows, lambda name: ROWS[name].measure):
            rows = list(group)
            with contextlib.ExitStack() as running:
                results = measure(Instances(testbed, backend, arguments, running), rows)
            for name in rows:
                title, result = ROWS[name].title.format(**vars(arguments)), results[name]
                print(format_row(name, title, result.samples, result.references, builds), flush=True)
    return 0


if __name__ == "__main__":
    run_script(main)
