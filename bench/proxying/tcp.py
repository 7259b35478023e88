"""
Compare the CPU time of TCP proxying in Accord and HAProxy.

Both have one worker on the same core and write an access log, and they take turns in each round.
wrk and nginx provide the traffic from another core; the proxies see only bytes.

    make compiled
    python bench/proxying/tcp.py --lb out/compiled/venv/bin/lb [--also old=/other/bin/lb]
"""

import argparse
import contextlib
import re
import shlex
import socket
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.proxy_configs import (
    BenchError,
    add_build_arguments,
    certificate,
    free_port,
    median_and_range,
    nginx_head,
    nginx_temp_paths,
    program,
    run_script,
    selected_builds,
)

from proxying.edge_traffic.configs import Ports
from proxying.edge_traffic.testbed import LOAD_CORE, PROXY_CORE, Server


class Row(NamedTuple):
    """A workload. `target` is the highest acceptable ratio of Accord's CPU time to HAProxy's."""

    title: str
    path: str
    connections: int
    target: float
    reconnects: bool = False
    by_name: bool = False


ROWS = {
    "round-trip": Row("1 KiB round trip on an open connection", "/1k", 64, 1.2),
    "bulk": Row("1 MiB download", "/1m", 8, 1.0),
    "connection": Row("New connection with one round trip", "/1k", 32, 1.7, reconnects=True),
    "sni": Row("New TLS connection, passed through by SNI", "/1k", 16, 1.7, reconnects=True, by_name=True),
}

BACKEND = """{head}
http {{
  {temp_paths}
  access_log off;
  keepalive_requests 1000000000;
  server {{
    listen 127.0.0.1:{plain} backlog=4096;
    listen 127.0.0.1:{tls} ssl backlog=4096;
    ssl_certificate {pem};
    ssl_certificate_key {pem};
    ssl_protocols TLSv1.3;
    location = /1k {{ return 200 "{body}"; }}
    location = /1m {{ root {directory}; sendfile on; }}
  }}
}}
"""
HAPROXY = """global
  nbthread 1
  maxconn 1000
  log stdout format raw local0
defaults
  mode tcp
  log global
  option tcplog
  timeout connect 3s
  timeout client 1h
  timeout server 1h
listen plain
  bind 127.0.0.1:{plain_listener}
  server a 127.0.0.1:{plain}
frontend names
  bind 127.0.0.1:{sni_listener}
  tcp-request inspect-delay 10s
  tcp-request content accept if {{ req.ssl_hello_type 1 }}
  use_backend tls if {{ req.ssl_sni -i localhost }}
backend tls
  server a 127.0.0.1:{tls}
"""
ACCORD = """instance = {{ workers = 1, data_dir = "{name}.state" }}
admin.address = "127.0.0.1:{admin}"
listener.plain = {{ address = "127.0.0.1:{plain_listener}", protocol = "tcp", upstream = "plain" }}
listener.names = {{ address = "127.0.0.1:{sni_listener}", protocol = "tcp" }}
route.tls = {{ listener = "names", host = "localhost", passthrough = true, upstream = "tls" }}
upstream.plain.backends = "127.0.0.1:{plain}"
upstream.tls.backends = "127.0.0.1:{tls}"
"""


class TcpProxy(NamedTuple):
    """A running proxy, and the ports of its plain listener and of the one that routes by SNI."""

    server: Server
    plain_port: int
    sni_port: int


def start(server: Server, core: int, port: int, stack: contextlib.ExitStack) -> None:
    """Start a server, which `stack` stops, and wait until a request to `port` succeeds."""
    stack.enter_context(server.running(core))
    for _ in server.attempts(0.1):
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), 10) as sock:
            sock.sendall(b"GET /1k HTTP/1.0\r\n\r\n")
            if sock.recv(12).endswith(b" 200"):
                return


def build_configs(builds: dict[str, str], template: str) -> list[tuple[str, str, list[str]]]:
    """Return each build's config file name, config template, and command without the config's path."""
    return [(f"{name}.toml", template, [*shlex.split(lb), "run", "-c"]) for name, lb in builds.items()]


def start_all(directory: Path, builds: dict[str, str], stack: contextlib.ExitStack) -> list[TcpProxy]:
    """Start the backend and the proxies, and return HAProxy and the builds in this order."""
    backend = {"plain": free_port(), "tls": free_port()}
    (directory / "1m").write_bytes(bytes(1 << 20))
    config = directory / "backend.conf"
    head, temp_paths = nginx_head(directory, "backend"), nginx_temp_paths(directory, "backend")
    values = {"pem": certificate(directory), "body": "x" * 1024, "directory": directory}
    config.write_text(BACKEND.format(head=head, temp_paths=temp_paths, **values, **backend))
    command = [program("nginx"), "-p", str(directory), "-c", str(config)]
    start(Server("the backend", command, config, Ports()), LOAD_CORE, backend["plain"], stack)
    proxies = []
    for name, text, command in (
        ("haproxy.cfg", HAPROXY, [program("haproxy"), "-db", "-f"]),
        *build_configs(builds, ACCORD),
    ):
        config, plain, sni = directory / name, free_port(), free_port()
        ports = {"plain_listener": plain, "sni_listener": sni, "admin": free_port()}
        config.write_text(text.format(name=name, **ports, **backend))
        server = Server(config.stem, [*command, str(config)], config, Ports())
        start(server, PROXY_CORE, plain, stack)
        proxies.append(TcpProxy(server, plain, sni))
    return proxies


def measure(proxy: TcpProxy, row: Row, seconds: int) -> float:
    """Return the CPU time of all of a proxy's processes per operation, in microseconds."""
    origin = f"https://localhost:{proxy.sni_port}" if row.by_name else f"http://127.0.0.1:{proxy.plain_port}"
    command = [
        "taskset",
        "-c",
        str(LOAD_CORE),
        program("wrk"),
        "-t1",
        f"-c{row.connections}",
        f"-d{seconds}s",
    ]
    if row.reconnects:
        command += ["-H", "Connection: close"]
    before = proxy.server.cpu_seconds()
    report = subprocess.run([*command, origin + row.path], capture_output=True, text=True, check=False).stdout
    used = proxy.server.cpu_seconds() - before
    done = re.search(r"([1-9]\d*) requests in", report)
    if done is None or "Non-2xx" in report or re.search(r"(connect|read|write) [1-9]", report):
        raise BenchError(f"requests through {proxy.server.name} failed:\n{report}")
    return used / int(done[1]) * 1e6


def compared_pairs(count: int) -> list[tuple[int, int]]:
    """Return the positions to divide: each build by the peer (0), and the first build by each other one."""
    return [(build, 0) for build in range(1, count)] + [(1, other) for other in range(2, count)]


def table_header(title: str, names: list[str], *more_columns: str) -> str:
    """Return the first two lines of a table. `names` has the peer and then the builds."""
    ratios = (f"{names[ours]} / {names[theirs]}" for ours, theirs in compared_pairs(len(names)))
    columns = [*(f"{name}, µs" for name in names), *ratios, *more_columns]
    return f"| {title} | {' | '.join(columns)} |\n|---|{'--:|' * len(columns)}"


def format_cells(rounds: list[list[float]]) -> str:
    """Format the median times and ratios. Each round has the peer's time and then those of the builds."""
    cells = [f"{statistics.median(times):.1f}" for times in zip(*rounds, strict=True)]
    for ours, theirs in compared_pairs(len(rounds[0])):
        cells.append(median_and_range([times[ours] / times[theirs] for times in rounds]))
    return " | ".join(cells)


def main() -> int:
    """Run the workloads and print a table."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").strip().partition("\n")[0])
    add_build_arguments(parser)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS), help="the workloads to run")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=2, help="the duration of one proxy's turn")
    arguments = parser.parse_args()
    builds = selected_builds(arguments)
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        proxies = start_all(Path(directory), builds, stack)
        print(table_header("TCP proxying, CPU time", ["HAProxy", *builds], "Target"))
        for row in map(ROWS.__getitem__, arguments.rows):
            rounds = [
                [measure(proxy, row, arguments.seconds) for proxy in proxies]
                for _ in range(1 + arguments.rounds)
            ]
            cells = format_cells(rounds[1:])  # The first round is a warm-up.
            print(f"| {row.title} | {cells} | {row.target} |", flush=True)
    return 0


if __name__ == "__main__":
    run_script(main)
