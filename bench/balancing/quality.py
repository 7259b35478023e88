"""
Measure how well Accord, nginx and HAProxy balance: the latency and the failures that clients see.

    python bench/balancing/quality.py --rows slow,hang --proxies accord,accord@3x4,haproxy:tuned

bench/README.md describes the method. The exit status is 1 if a target is missed or a run is invalid.
"""

import argparse
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.append(str(Path(__file__).resolve().parents[2] / "tests"))

from common.proxy_configs import add_lb_argument, run_script

from balancing.chart import chart
from balancing.configs import Contender
from balancing.results import Results, markdown_table
from balancing.scenarios import ALL_ROWS, CLUSTER_ROWS, HARM_ROWS, ROWS, RULE_ROWS, SERVER_ROWS
from balancing.targets import targets
from balancing.testbed import Run, measure, prepare_process

GROUPS = {
    "basic": ROWS,
    "harm": HARM_ROWS,
    "rules": RULE_ROWS,
    "cluster": CLUSTER_ROWS,
    "servers": SERVER_ROWS,
    "none": {},
}


def parse_rows(text: str) -> list[str]:
    """Parse a list of rows and groups of rows."""
    names = [name for word in text.split(",") for name in GROUPS.get(word, [word])]
    if unknown := [name for name in names if name not in ALL_ROWS]:
        raise argparse.ArgumentTypeError(f"{unknown[0]} is not a row; --help lists the rows")
    return list(dict.fromkeys(names))


def parse_arguments() -> argparse.Namespace:
    """Read the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog="rows:\n" + "\n".join(f"  {name:17}{row.about}" for name, row in ALL_ROWS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add_lb_argument(parser)
    add = parser.add_argument
    add("--rows", type=parse_rows, default="basic", help=f"rows, or the groups {', '.join(GROUPS)}")
    add(
        "--proxies",
        type=lambda text: list(dict.fromkeys(map(Contender.parse, text.split(",")))),
        default="accord,accord@1x8,nginx,nginx:tuned,haproxy,haproxy:tuned",
        help="each is PROGRAM[:VARIANT][@INSTANCESxWORKERS] (default: %(default)s)",
    )
    add("--seeds", type=lambda text: list(map(int, text.split(","))), default="1,2,3", help="default: 1,2,3")
    add("--seconds", type=float, default=40, help="the length of each run (default: %(default)s)")
    add("--rate", type=float, default=1800, help="run rows together, up to this many requests per second")
    add("--json", type=Path, default="out/balancing.json", help="add the results to this file")
    add("--resume", action="store_true", help="skip the runs for which the file has valid results")
    add("--chart", type=Path, help="write an SVG chart of the file's results")
    return parser.parse_args()


def batches(runs: Sequence[Run], contenders: Sequence[Contender], rate_max: float) -> Iterator[list[Run]]:
    """Group the runs that can share the proxies, with at most `rate_max` requests per second in total."""
    has_cluster = any(each.instances > 1 for each in contenders)
    batch: list[Run] = []
    for run in runs:
        if has_cluster and run.name == "single":  # Other busy upstreams would slow down load sharing.
            yield [run]
            continue
        rate = len(contenders) * sum(each.row.rate for each in (*batch, run))
        if batch and (rate > rate_max or run.row.link_delay != batch[0].row.link_delay):
            yield batch
            batch = []
        batch.append(run)
    if batch:
        yield batch


def incomplete(runs: Sequence[Run], contenders: Sequence[Contender], results: Results) -> list[Run]:
    """Return the runs that lack a valid result for some contender."""
    return [
        run
        for run in runs
        if any(run.seed not in results.values(run.name, str(each), "p50") for each in contenders)
    ]


def report_targets(results: Results) -> int:
    """Print the targets that have been measured, and return how many were missed."""
    lines, missed, unknown = [], 0, 0
    for target in targets(results):
        if (value := target.measured(results)) is None:
            unknown += 1
            continue
        missed += value > target.limit
        figure = f"{target.figure} / {target.baseline}" if target.baseline else target.figure
        verdict = "MISSED" if value > target.limit else "met"
        lines.append([target.row, target.contender, figure, f"{value:.2f}", f"{target.limit:.2f}", verdict])
    print(markdown_table(["Row", "Proxy", "Figure", "Measured", "Target", "Result"], lines))
    print(f"\nTargets: {len(lines) - missed} met, {missed} missed, {unknown} not measured.")
    return missed


def main() -> int:
    """Measure the selected runs, and report everything that the file holds."""
    options = parse_arguments()
    prepare_process()
    results = Results(options.json)
    runs = [Run(name, seed) for name in options.rows for seed in options.seeds]
    if runs:
        results.set_length(options.seconds)
    if options.resume:
        runs = incomplete(runs, options.proxies, results)
    for batch in batches(runs, options.proxies, options.rate):
        for run, found in uvloop.run(measure(batch, options.proxies, options.seconds, options.lb)).items():
            results.add(run.name, run.seed, found)
            print(f"{run.name}, seed {run.seed}: {run.row.about}", file=sys.stderr)
            for contender, figures in found.items():
                columns = (f"{name} {value:<7g}" for name, value in figures.items())
                print(f"  {contender:22}", *columns, file=sys.stderr)
    print(results.table(), end="\n\n")
    missed = report_targets(results)
    if invalid := incomplete(runs, options.proxies, results):
        print(
            f"The machine was too busy in {len(invalid)} runs. Repeat them with --resume and a lower --rate."
        )
    if options.chart:
        options.chart.write_text(chart(results))
    return 1 if missed or invalid else 0


if __name__ == "__main__":
    run_script(main)
