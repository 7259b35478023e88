"""
Count the instructions per request of a compiled worker, for browser and gRPC traffic over TLS.

The rows have the clients, backends and config of `edge.py`. Valgrind counts as in
`worker_instructions.py`, so machine load has little effect.

    python bench/counting/edge_instructions.py --rows h2-1k,grpc-unary
    python bench/counting/edge_instructions.py --also old /other/venv/bin/python
        /other/bench/counting/one_worker.py
"""

import argparse
import contextlib
import sys
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.proxy_configs import Proxy, run_script
from proxying.compare import comma_list, stop
from proxying.edge_traffic import configs, sessions
from proxying.edge_traffic.browser import FORM, Script, grpc_script, http2_script, visit
from proxying.edge_traffic.client import close, connect, run_scripts
from proxying.edge_traffic.testbed import Testbed
from proxying.stress_rows.cost import repeating_script

from counting.worker_instructions import (
    WORKER_ENVIRONMENT,
    Build,
    add_build_arguments,
    builds,
    count,
    start,
    wait_ready,
)

CLIENTS = 4
PATHS = 4  # The distinct paths of the cached route. The warm-up must request them all.
PLAIN_LISTENER = """
[listener.plain]
address = "127.0.0.1:{port}"
upstream = "app"
"""
# The backend's responses are private, so this cache stores nothing.
CACHED_ROUTE = """
[route.cached]
listener = ["web"]
path = "/1k/cached/"
upstream = "app"
cache = true
"""


@dataclass(frozen=True)
class Row:
    """The traffic of one row. `script` returns a given number of requests for one numbered client."""

    listener: str
    script: Callable[[int, int], Script]
    # "features" adds four plugins and a cache, which also add work to other routes. "session" adds a
    # listener that requires a login, and "no-login" adds the same listener without plugins.
    config: str = "plain"
    body_min: int = 300  # The smallest acceptable response body, in bytes.

    def send(self, port: int, times: int) -> None:
        """Send `times` requests, and check their responses."""
        clients = connect(port, "h2", CLIENTS)
        scripts = [self.script(user, times // CLIENTS) for user in range(CLIENTS)]
        run_scripts(clients, scripts, CLIENTS, self.body_min)
        close(clients)


def browser(prefix: str, *, bearer: bool = False) -> Callable[[int, int], Script]:
    """Return the `script` of a browser that uses HTTP/2."""
    return lambda user, times: http2_script(visit(user, [prefix] * times, bearer=bearer))


ROWS = {
    "h2-1k": Row("web", browser("/1k")),
    "post-h2": Row(
        "web", lambda user, times: http2_script(visit(user, ["/form"] * times), FORM), body_min=10
    ),
    "grpc-unary": Row("rpc", lambda _, times: grpc_script(times, "shop.Items")),
    "cache-pass": Row("web", partial(repeating_script, "/1k/cached", PATHS), "features"),
    "plugins-1k": Row("api", browser("/1k", bearer=True), "features"),
    "session": Row("api", sessions.script, "session"),
    "session-ignored": Row("api", sessions.script, "no-login"),
}


def count_rows(testbed: Testbed, name: str, build: Build, rows: list[Row]) -> Iterator[float]:
    """Yield the instructions per request of the build `name` in each row."""
    for kind, group in groupby(rows, lambda row: row.config):
        ports, stem, features = configs.Ports(), f"{name}-{kind}", kind == "features"
        config = testbed.directory / f"{stem}.toml"
        text = configs.accord(testbed.setup, ports, 1, stem, plugins=features)
        text += PLAIN_LISTENER.format(port=ports.plain) + (CACHED_ROUTE if features else "")
        if kind in ("session", "no-login"):
            text += sessions.listener(testbed.setup, ports, plugins=kind == "session")
        config.write_text(text)
        command = build.command(config)
        proxy = Proxy(stem, command, ports.plain, config.with_suffix(".log"), environment=WORKER_ENVIRONMENT)
        process = start(proxy, testbed.directory)
        try:
            if kind == "session":
                sessions.wait_for_discovery(config.with_suffix(".stderr"))
            wait_ready(proxy, process, testbed.directory)
            for row in group:
                yield count(proxy, process.pid, row.send, getattr(ports, row.listener), testbed.directory)
        finally:
            stop(process)


def main() -> None:
    """Count the instructions and print a table."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").strip().splitlines()[0])
    parser.add_argument("--rows", type=comma_list(tuple(ROWS)), default=list(ROWS), metavar="A,B")
    add_build_arguments(parser)
    given = parser.parse_args()
    with contextlib.ExitStack() as stack:
        directory = (given.keep or Path(stack.enter_context(tempfile.TemporaryDirectory()))).resolve()
        directory.mkdir(parents=True, exist_ok=True)
        testbed = Testbed(directory, {}, stack)
        print(f"| thousands of instructions | {' | '.join(given.rows)} |\n|---|{'---:|' * len(given.rows)}")
        for name, build in builds(given).items():
            counts = count_rows(testbed, name, build, [ROWS[row] for row in given.rows])
            print(f"| {name} | {' | '.join(f'{each / 1000:.1f}' for each in counts)} |", flush=True)


if __name__ == "__main__":
    run_script(main)
