"""
Compare Accord with nginx and HAProxy on edge traffic: TLS, HTTP/2, plugins and many certificates.

    python bench/proxying/edge.py --lb out/compiled/venv/bin/lb     # all rows, about four minutes
    python bench/proxying/edge.py --rows h2-1k,sse --rounds 15
    python bench/proxying/edge.py --also old=/other/bin/lb          # a second build in the same rounds

Each proxy has one worker on the first core, and the client and the backends share the last core.
All traffic uses loopback. bench/README.md explains the rows.
"""

import argparse
import contextlib
import datetime
import operator
import os
import platform
import resource
import signal
import statistics
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.proxy_configs import add_build_arguments, run_script, selected_builds

from proxying.compare import comma_list, cpu_model, versions
from proxying.edge_traffic.certificates import CERTIFICATE_ROWS, measure_certificates
from proxying.edge_traffic.connections import MEMORY_WORKLOADS, measure_memory, measure_resumption
from proxying.edge_traffic.cpu import NO_PLUGINS, WORKLOADS, measure_cpu, measure_session, measure_site_rule
from proxying.edge_traffic.site_rules import SITE_ROWS
from proxying.edge_traffic.testbed import LOAD_CORE, PEERS, Samples, Testbed

CERTIFICATE_ROUNDS_MAX = 3  # Each round starts every proxy again.


@dataclass(frozen=True)
class Row:
    """One row of the table."""

    title: str
    target: float  # The limit for the ratio of Accord to the peer.
    peer: str | None = None  # None selects the peer with the lower median.
    higher_is_better: bool = False


ROWS = {
    "h2-1k": Row("HTTP/2, 1 KiB: µs per request", 1.25),
    "h2-32k": Row("HTTP/2, 32 KiB: µs per request", 1.15),
    "h2-1m": Row("HTTP/2, 1 MiB: µs per request", 1.3),
    "h1-1k": Row("HTTP/1.1, 1 KiB: µs per request", 1.5),
    "post-h2": Row("HTTP/2, POST of 2 KiB: µs per request", 1.5),
    "post-h1": Row("HTTP/1.1, POST of 2 KiB: µs per request", 1.5),
    "plugins-1k": Row("HTTP/2 with four plugins, 1 KiB: µs per request", 1.4),
    "plugins-32k": Row("HTTP/2 with four plugins, 32 KiB: µs per request", 1.5),
    "session": Row("HTTP/2 with an oidc session and one rule, 1 KiB: µs per request", 1.3, NO_PLUGINS),
    "filter-10": Row("HTTP/2 with header_filter, 10 patterns: µs per request", 1.15, NO_PLUGINS),
    "filter-100k": Row("HTTP/2 with header_filter, 100,000 patterns: µs per request", 1.15, NO_PLUGINS),
    "redirects-10": Row("HTTP/2 with redirect_map, 10 rows: µs per request", 1.15, NO_PLUGINS),
    "redirects-100k": Row("HTTP/2 with redirect_map, 100,000 rows: µs per request", 1.15, NO_PLUGINS),
    "site-logs": Row("HTTP/2 with a log for each of 50 sites: µs per request", 1.15, NO_PLUGINS),
    "grpc-unary": Row("gRPC: µs per unary call", 1.5),
    "grpc-stream": Row("gRPC: µs per streamed message", 1.5),
    "sse": Row("Server-sent events: µs per event", 1.5),
    "tls-full": Row("Full handshake and one request: µs", 1.6),
    "tls-resumed": Row("Resumed handshake and one request: µs", 1.7),
    "mem-h1": Row("Idle HTTP/1.1 connection: KiB", 1.15),
    "mem-h2": Row("Idle HTTP/2 connection after one request: KiB", 1.75),
    "mem-h2-page": Row("Idle HTTP/2 connection after a page load: KiB", 1.7),
    "mem-h2-upload": Row("Idle HTTP/2 connection after an upload: KiB", 1.7),
    "mem-ws": Row("Idle WebSocket: KiB", 1.5),
    "resume-4w": Row("Sessions resumed with four workers: %", 0.99, "nginx", higher_is_better=True),
    "certs-start": Row("Start with many certificates: ms", 2.0, "nginx"),
    "certs-renew": Row("Renewal of one certificate: ms", 0.15, "nginx"),
    "certs-reload": Row("Reload with many certificates: ms", 1.5, "nginx"),
}


def measure(testbed: Testbed, arguments: argparse.Namespace) -> Iterator[tuple[str, Samples]]:
    """Yield the name and the samples of each selected row."""
    rows: list[str] = [row for row in arguments.rows if row not in ("session", *SITE_ROWS)]
    for plugins in (False, True):
        if selected := [row for row in rows if row in WORKLOADS and row.startswith("plugins") == plugins]:
            with testbed.proxies(testbed.names, plugins=plugins) as proxies:
                for row in selected:
                    yield row, measure_cpu(testbed, proxies, row, arguments.rounds)
    if "session" in arguments.rows:
        yield "session", measure_session(testbed, arguments.rounds)
    for row in filter(SITE_ROWS.__contains__, arguments.rows):
        yield row, measure_site_rule(testbed, row, arguments.rounds)
    if selected := [row for row in rows if row in MEMORY_WORKLOADS]:
        yield from measure_memory(testbed, selected, arguments.connections).items()
    if "resume-4w" in rows:
        yield "resume-4w", measure_resumption(testbed)
    if set(rows) & set(CERTIFICATE_ROWS):
        rounds = min(arguments.rounds, CERTIFICATE_ROUNDS_MAX)
        yield from measure_certificates(testbed, arguments.certificates, rounds).items()


def format_ratio(ours: list[float], theirs: list[float]) -> str:
    """Return the median of the ratios within each round, with its quartiles if there are several rounds."""
    ratios = sorted(one / other for one, other in zip(ours, theirs, strict=True))
    quarter = len(ratios) // 4
    spread = f" ({ratios[quarter]:.2f}-{ratios[-1 - quarter]:.2f})" if len(ratios) > 1 else ""
    return f"{statistics.median(ratios):.2f}{spread}"


def compare_builds(samples: Samples, builds: list[str]) -> list[str]:
    """Return a cell for each further build, with the ratio of the first build's values to its values."""
    first, *others = builds
    measured = [each for each in others if each in samples and all(samples[each])]
    return [format_ratio(samples[first], samples[each]) if each in measured else "-" for each in others]


def format_row(name: str, samples: Samples, builds: list[str]) -> str:
    """Return a Markdown row with the medians, and each build's median ratio with its quartiles."""
    row = ROWS[name]
    medians = {proxy: statistics.median(values) for proxy, values in samples.items()}
    peer = row.peer or min(PEERS, key=lambda proxy: medians[proxy])
    cells = [
        name,
        row.title,
        *(f"{medians[proxy]:.1f}" if proxy in medians else "-" for proxy in (*PEERS, *builds)),
    ]
    target = f"{'≥' if row.higher_is_better else '≤'} {row.target:g} x {peer}"
    cells += [format_ratio(samples[build], samples[peer]) if build in samples else "-" for build in builds]
    ratio = statistics.median(map(operator.truediv, samples["accord"], samples[peer]))
    if ratio < row.target if row.higher_is_better else ratio > row.target:
        target += ", missed"
    return f"| {' | '.join([*cells, *compare_builds(samples, builds), target])} |"


def format_peer_row(name: str, title: str, target: float | None, samples: Samples, builds: list[str]) -> str:
    """Return a Markdown row with ratios to the better peer, which the last cell names."""
    medians = {proxy: statistics.median(values) for proxy, values in samples.items()}
    verdict = peer = min((each for each in PEERS if each in samples), key=lambda proxy: medians[proxy])
    cells = [name, title]
    cells += [f"{medians[each]:.1f}" if each in medians else "-" for each in (*PEERS, *builds)]
    cells += [format_ratio(samples[build], samples[peer]) for build in builds]
    if target is not None:
        verdict = format_target(target, peer, samples["accord"], samples[peer])
    return f"| {' | '.join([*cells, *compare_builds(samples, builds), verdict])} |"


def format_target(target: float, reference: str, ours: list[float], theirs: list[float]) -> str:
    """Return the limit for the ratio of our values to those of `reference`, and whether it was missed."""
    ratio = statistics.median(map(operator.truediv, ours, theirs))
    return f"≤ {target:g} x {reference}{', missed' if ratio > target else ''}"


def table_header(lb: Path | None, builds: list[str], notes: str, ratio: str) -> str:
    """
    Return a description of the setup that ends with `notes`, and the first two lines of the table.

    `ratio` is the title of a build's ratio column, with `{}` for the name of the build.
    """
    programs = versions(argparse.Namespace(only=[*PEERS, "accord"], lb=lb))
    columns = [*PEERS, *builds, *map(ratio.format, builds), *(f"{builds[0]} / {each}" for each in builds[1:])]
    return (
        f"{datetime.date.today()}, {platform.machine()}, {cpu_model()}; {programs}.\n{notes}\n\n"
        f"| row | measurement | {' | '.join(columns)} | target |\n|---|---|{'---:|' * len(columns)}---|"
    )


def parse_arguments() -> argparse.Namespace:
    """Read the command line."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").strip().splitlines()[0])
    parser.add_argument("--rows", type=comma_list(tuple(ROWS)), default=list(ROWS), metavar="A,B")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--connections", type=int, default=500, help="idle connections in each memory row")
    parser.add_argument("--certificates", type=int, default=500, help="sites in the certificate rows")
    add_build_arguments(parser)
    return parser.parse_args()


@contextlib.contextmanager
def running_testbed(arguments: argparse.Namespace) -> Iterator[tuple[Testbed, contextlib.ExitStack]]:
    """Prepare this process to generate load. Yield the testbed, and the stack that stops its servers."""
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    os.sched_setaffinity(0, [LOAD_CORE])
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # The exit stops the servers.
    with tempfile.TemporaryDirectory(prefix="edge-") as directory, contextlib.ExitStack() as stack:
        yield Testbed(Path(directory), selected_builds(arguments), stack), stack


def row_parser(description: str, rows: Mapping[str, object], rounds: int) -> argparse.ArgumentParser:
    """Return a parser with the options that select a script's rows, rounds and builds."""
    parser = argparse.ArgumentParser(description=description.strip().partition("\n")[0])
    parser.add_argument("--rows", type=comma_list(tuple(rows)), default=list(rows), metavar="A,B")
    parser.add_argument("--rounds", type=int, default=rounds)
    add_build_arguments(parser)
    return parser


def print_rows[AnyRow](
    description: str,
    rows: Mapping[str, AnyRow],
    start_backend: Callable[[Path, contextlib.ExitStack], int],
    measure_row: Callable[[Testbed, AnyRow, int, int], Samples],
    format_samples: Callable[[str, Samples, list[str]], str],
    *,
    protocols: str,
    rounds: int,
) -> None:
    """
    Run the rows that the command line selects from a benchmark with one backend, and print its table.

    Args:
        description: The script's docstring, whose first line is shown by `--help`.
        rows: All rows, by name.
        start_backend: Starts the backend in a directory, and returns its port.
        measure_row: Takes the testbed, a row, the backend's port and the number of rounds.
        format_samples: Takes a row's name, its samples and the builds, and returns a Markdown row.
        protocols: What the clients speak, for the table's header.
        rounds: The default number of rounds.
    """
    arguments = row_parser(description, rows, rounds).parse_args()
    with running_testbed(arguments) as (testbed, stack):
        port, builds = start_backend(testbed.directory, stack), list(testbed.builds)
        notes = f"{protocols}, access logs on. Medians of {arguments.rounds} rounds, with quartiles."
        print(table_header(arguments.lb, builds, notes, "{} / peer"), flush=True)
        for name in arguments.rows:
            samples = measure_row(testbed, rows[name], port, arguments.rounds)
            print(format_samples(name, samples, builds), flush=True)


def main() -> int:
    """Run the benchmark, and print each row when it is complete."""
    arguments = parse_arguments()
    with running_testbed(arguments) as (testbed, _):
        builds = list(testbed.builds)
        notes = (
            f"TLS 1.3, P-256, access logs on. Medians of {arguments.rounds} rounds, with quartiles. "
            f"The certificate rows use {arguments.certificates} certificates, each with 2.5 routes."
        )
        print(table_header(arguments.lb, builds, notes, "{} / peer"), flush=True)
        for name, samples in measure(testbed, arguments):
            print(format_row(name, samples, builds), flush=True)
    return 0


if __name__ == "__main__":
    run_script(main)
