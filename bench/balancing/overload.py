"""
Overload backends behind Accord with its default settings and behind HAProxy, and disturb healthy ones.

    python bench/balancing/overload.py --rows gunicorn150,burst --proxies accord,haproxy:tuned

bench/README.md describes the method. The exit status is 1 if Accord misses a target, and 2 if a row is void
because the machine was too busy. The first row that does not pass decides.
"""

import argparse
import itertools
import sys
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.append(str(Path(__file__).resolve().parents[2] / "tests"))

from clustering.table import percentile
from common.proxy_configs import add_build_arguments, run_script, selected_builds
from proxying.compare import comma_list

from balancing.overload_rows.clients import Clients
from balancing.overload_rows.figures import summarise
from balancing.overload_rows.rows import ROWS, START_S
from balancing.overload_rows.testbed import TUNED_HAPROXY, Testbed
from balancing.results import markdown_table
from balancing.testbed import prepare_process

PROXIES = ("accord", "haproxy", TUNED_HAPROXY)
SETTLE_S = 12.0
LAG_S_MAX = 0.25  # If the p99 of the clients' lateness is higher, a row is void.


def positive(text: str) -> int:
    """Parse an integer that is at least 1."""
    if (number := int(text)) < 1:
        raise argparse.ArgumentTypeError("the value must be at least 1")
    return number


def parse_arguments() -> argparse.Namespace:
    """Read the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog="rows:\n" + "\n".join(f"  {name:13}{row.about}" for name, row in ROWS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add_build_arguments(parser)
    add = parser.add_argument
    add("--rows", type=comma_list(tuple(ROWS)), default=list(ROWS), metavar="A,B", help="default: all")
    add("--proxies", type=comma_list(PROXIES), default=",".join(PROXIES), help="default: %(default)s")
    add("--seed", type=int, default=1, help="the seed of the requests (default: %(default)s)")
    add("--together", type=positive, default=len(ROWS), help="how many rows run together (default: all)")
    add("--workers", type=positive, default=2, help="Accord's workers per instance (default: %(default)s)")
    add("--seconds", type=positive, help="shorten each disturbance to this length, only to try the script")
    return parser.parse_args()


def verdict(cells: Mapping[str, Clients]) -> tuple[str, int]:
    """Return the result of a row, and its exit status. Only the contender "accord" has targets."""
    accord = cells.get("accord")
    clients = accord or next(iter(cells.values()))
    if (lag_s := percentile(clients.lags, 0.99)) > LAG_S_MAX:
        return f"VOID (lag {lag_s:.2f} s)", 2
    if accord is None:
        return "-", 0
    return ("met", 0) if summarise(accord.site.row, accord.visits).is_met else ("MISSED", 1)


def main() -> int:
    """Measure the selected rows, and print their table."""
    options = parse_arguments()
    prepare_process()
    rows, settle_s = {name: ROWS[name] for name in options.rows}, SETTLE_S
    if options.seconds:
        rows = {name: replace(row, seconds=START_S + options.seconds) for name, row in rows.items()}
        settle_s = min(SETTLE_S, options.seconds)
    contenders = list(dict.fromkeys([*options.proxies, *dict(options.also)]))
    testbed = Testbed(contenders, selected_builds(options), options.workers, options.seed, settle_s)

    table: dict[str, dict[str, Clients]] = {}
    by_length = sorted(
        rows, key=lambda name: -rows[name].seconds
    )  # A batch lasts as long as its longest row.
    for batch in itertools.batched(by_length, options.together, strict=False):
        print(f"Running {', '.join(batch)}", file=sys.stderr)
        table |= uvloop.run(testbed.measure({name: rows[name] for name in batch}))

    lines, status = [], 0
    for name, row in rows.items():
        result, row_status = verdict(table[name])
        status = status or row_status
        lines.append([name, *(summarise(row, each.visits).text for each in table[name].values()), result])
    print(markdown_table(["Row", *contenders, "Result"], lines))
    return status


if __name__ == "__main__":
    run_script(main)
