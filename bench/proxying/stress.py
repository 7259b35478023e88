"""
Compare Accord with nginx and HAProxy under overload, with large configs and with failing backends.

    python bench/proxying/stress.py --lb out/compiled/venv/bin/lb     # all rows, about ten minutes
    python bench/proxying/stress.py --rows health,scrape --size 500 --rounds 3 --seconds 5
    python bench/proxying/stress.py --also old=/other/bin/lb          # a second build in the same rounds

Each proxy has one worker on the first core, and the client and the backends share the last core.
All traffic uses loopback. bench/README.md explains the rows.
"""

import argparse
import statistics
import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.proxy_configs import run_script

from proxying.edge import compare_builds, row_parser, running_testbed, table_header
from proxying.edge_traffic.testbed import PEERS, Samples
from proxying.stress_rows import cost
from proxying.stress_rows.heavy_client import HEAVY_CLIENTS, measure_light_clients
from proxying.stress_rows.overload import measure_overload
from proxying.stress_rows.testbed import NotMeasurableError, Options, StressTestbed


@dataclass(frozen=True)
class Row:
    """One row of the table."""

    title: str
    measure: Callable[[StressTestbed], cost.Results]  # One function can measure several rows.
    target: float  # The limit for the ratio to the better peer, or for the value in a row without peers.
    higher_is_better: bool = False  # The ratio is then inverted, so that a lower ratio is always better.
    is_absolute: bool = False  # The target is for the value, even though the row has peers.


def _overload_row(name: str, clients: str, target: float) -> Row:
    title = f"Twice the capacity, {clients}: goodput, % of capacity"
    return Row(title, partial(measure_overload, row=name), target, higher_is_better=True)


def _heavy_row(name: str) -> Row:
    title = f"One address overloads with {HEAVY_CLIENTS[name].title}: light clients served, %"
    return Row(title, partial(measure_light_clients, row=name), 99, higher_is_better=True, is_absolute=True)


ROWS = {
    **{name: _heavy_row(name) for name in HEAVY_CLIENTS},
    "overload-tls": _overload_row("overload-tls", "new TLS clients", 1.2),
    "overload-h1": _overload_row("overload-h1", "HTTP/1.1 keep-alive", 85),
    "overload-h2": _overload_row("overload-h2", "HTTP/2", 80),
    "https-start": Row("Start with 20 https:// upstreams: ms", cost.measure_https_upstreams, 1.0),
    "https-memory": Row("Worker with 20 https:// upstreams: MiB", cost.measure_https_upstreams, 2.5),
    "gzip": Row("gzip, 32 KiB of JSON: µs per request", cost.measure_gzip, 0.7),
    "regex-1000": Row("1,000 regex routes: µs per request", cost.measure_regex_routes, 0.7),
    "health": Row("Many backends: µs per health check", cost.measure_health_checks, 3.0),
    "scrape": Row("Many backends: ms per scrape of /metrics", cost.measure_scrape, 2.0),
    "cache-hit": Row("Cache hit of 1 KiB: µs per request", cost.measure_cache_hit, 1.5),
    "cache-pass": Row("Private response on a cached route: µs per request", cost.measure_cache_pass, 1.6),
    "cache-post-h2": Row("POST beside a cached route, HTTP/2: µs", cost.measure_posts_beside_cache, 1.65),
    "cache-post-h1": Row("POST beside a cached route, HTTP/1.1: µs", cost.measure_posts_beside_cache, 1.5),
    "backend-down": Row("The backend refuses connections: µs per request", cost.measure_backend_down, 3.0),
    "add": Row("Reload that adds many upstreams: ms", cost.measure_added_upstreams, 15),
    "add-stall": Row("Longest pause of the worker in that reload: ms", cost.measure_added_upstreams, 50),
    "change-one": Row("Reload after a change to one of many files: ms", cost.measure_changed_file, 3.3),
}


def format_row(name: str, samples: Samples, builds: list[str]) -> str:
    """Return a Markdown row with the medians, each build's median ratio, and the target."""
    row = ROWS[name]
    medians = {proxy: statistics.median(values) for proxy, values in samples.items()}
    cells = [f"{medians[proxy]:.1f}" if proxy in medians else "-" for proxy in (*PEERS, *builds)]
    peers = [peer for peer in PEERS if peer in samples]
    if peers and not row.is_absolute:
        peer = (max if row.higher_is_better else min)(peers, key=lambda each: medians[each])
        ratios = {
            build: statistics.median(
                theirs / ours if row.higher_is_better else ours / theirs
                for ours, theirs in zip(samples[build], samples[peer], strict=True)
            )
            for build in builds
        }
        cells += [f"{ratio:.2f}" for ratio in ratios.values()]
        target, missed = f"≤ {row.target:g} x {peer}", ratios["accord"] > row.target
    else:
        cells += ["-"] * len(builds)
        target = f"{'≥' if row.higher_is_better else '≤'} {row.target:g}"
        missed = medians["accord"] < row.target if row.higher_is_better else medians["accord"] > row.target
    cells += compare_builds(samples, builds)
    return f"| {name} | {row.title} | {' | '.join(cells)} | {target}{', missed' if missed else ''} |"


def parse_arguments() -> argparse.Namespace:
    """Read the command line."""
    parser = row_parser(__doc__ or "", ROWS, rounds=7)
    parser.add_argument("--size", type=int, default=2000, help="backends or upstreams in the large configs")
    parser.add_argument("--seconds", type=float, default=16, help="duration of the overload and health rows")
    parser.add_argument("--cpu-share", type=float, default=0.1, help="an overloaded proxy's share of a core")
    parser.add_argument("--repeat", type=int, default=1, help="runs of each overload and heavy row")
    return parser.parse_args()


def main() -> int:
    """Run the benchmark, and print each row when it is complete."""
    arguments = parse_arguments()
    options = Options(
        arguments.rounds, arguments.size, arguments.seconds, arguments.cpu_share, arguments.repeat
    )
    with running_testbed(arguments) as (base, stack):
        testbed, builds = StressTestbed(base, options, stack), list(base.builds)
        notes = (
            f'Times are CPU time, and "many" is {arguments.size:,}. '
            "A ratio below 1 means that Accord is ahead."
        )
        print(table_header(arguments.lb, builds, notes, "{}'s ratio"), flush=True)
        results: cost.Results = {}
        for name in arguments.rows:
            try:
                if name not in results:
                    results |= ROWS[name].measure(testbed)
                line = format_row(name, results[name], builds)
            except NotMeasurableError as error:
                empty_cells = " - |" * (len(PEERS) + 3 * len(builds) - 1)
                line = f"| {name} | {ROWS[name].title} |{empty_cells} not measured: {error} |"
            print(line, flush=True)
    return 0


if __name__ == "__main__":
    run_script(main)
