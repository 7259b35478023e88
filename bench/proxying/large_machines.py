"""
Compare Accord with nginx and HAProxy with many workers, many health checks and tracing.

    python bench/proxying/large_machines.py --lb out/compiled/venv/bin/lb     # all rows, about ten minutes
    python bench/proxying/large_machines.py --rows trace-100 --also base=old/bin/lb

The fixtures are those of `edge.py`, but the clients use plain HTTP/1.1. bench/README.md explains the rows.
"""

import contextlib
import itertools
import random
import re
import socket
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from ipaddress import IPv4Address
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.proxy_configs import BenchError, run_script
from common.raw_client import answer_in

from proxying.compare import HEADERS, family
from proxying.edge import format_peer_row, print_rows
from proxying.edge_traffic import configs
from proxying.edge_traffic.testbed import PROXY_CORE, Samples, Server, Testbed, start_nginx_backend

CLIENTS = 64
TIMEOUT_S = 60.0
SETTLE_S = 20.0  # Until then, new backends are checked more often.
IDLE_S = 5.0
BROWSER = "".join(f"{each.replace('@', '')}\r\n" for each in HEADERS)

# Every address in 127.0.0.0/8 is a backend, so the server listens on all addresses.
BACKEND = """access_log off;
server {{ listen {port} backlog=4096; allow 127.0.0.0/8; deny all;
  location / {{ root {root}; try_files /1k =404; }}
  location = /health {{ return 200; }}
  location = /v1/traces {{ return 200; }} }}"""
NGINX = """access_log {root}/nginx.log combined buffer=64k; proxy_http_version 1.1; proxy_read_timeout 900s;
map $http_upgrade $hop {{ default upgrade; "" ""; }}
proxy_set_header Host $host; proxy_set_header Connection $hop; proxy_set_header Upgrade $http_upgrade;
proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
upstream web {{ {servers} keepalive 2000; keepalive_requests 1000000000; }}
server {{ listen 127.0.0.1:{ports.plain} backlog=4096 reuseport;
  location / {{ proxy_pass http://web; }}
  location /push {{ proxy_pass http://127.0.0.1:{streams}; }} }}"""
HAPROXY = """global
  nbthread {workers}
  maxconn 1000
  log stdout format raw local0 info
defaults
  mode http
  log global
  option httplog
  option forwardfor
  timeout connect 60s
  timeout client 900s
  timeout server 900s
  http-reuse always
listen web
  bind 127.0.0.1:{ports.plain}
  option httpchk GET /health
  default-server pool-purge-delay 900s
  {settings}
{servers}
"""
ACCORD = """[instance]
data_dir = "{root}/data-{ports.plain}"
workers = {workers}
[admin]
address = "127.0.0.1:{ports.admin}"
[access_log]
output = "{root}/{ports.plain}.log"
[listener.plain]
address = "127.0.0.1:{ports.plain}"
limits.connections = 20000
[upstream.web]
backends = {servers}
{upstream}
[upstream.streams]
backends = "127.0.0.1:{streams}"
[route.streams]
path = "/push"
upstream = "streams"
[route.web]
upstream = "web"
{route}
"""
TRACE = 'plugins = {{ use = "trace", endpoint = "http://127.0.0.1:{port}/v1/traces", sample = "{percent}%" }}'
HAPROXY_TRACE = 'http-request set-header traceparent "00-%[uuid,regsub(-,,g)]-%[rand,hex]-01"'
_path_numbers = itertools.count()


@dataclass(frozen=True)
class Site:
    """The size and the features of a proxy. nginx has neither active health checks nor tracing."""

    workers: int = 1
    backends: int = 1
    is_checked: bool = False
    traced_percent: int = 0
    upstream: str = ""  # Further settings for Accord's upstream.


def loopback_address(number: int) -> str:
    """Return another loopback address for each number."""
    return str(IPv4Address("127.1.0.1") + number)


def start_backend(root: Path, stack: contextlib.ExitStack) -> int:
    """Start the server behind all backend addresses, which is also the collector, and return its port."""
    port = configs.low_port()
    (root / "1k").write_bytes(bytes(1024))
    start_nginx_backend(root, "pool", BACKEND.format(port=port, root=root), port, stack)
    return port


def configure(testbed: Testbed, name: str, site: Site, port: int) -> Server:
    """Return the peer or build `name`, unstarted. `port` is the result of `start_backend`."""
    ports, backends = configs.Ports(), [f"{loopback_address(each)}:{port}" for each in range(site.backends)]
    values = {"root": testbed.directory, "ports": ports, "streams": testbed.streams.port}
    if name == "nginx":
        http = NGINX.format(servers=" ".join(f"server {each};" for each in backends), **values)
        text = configs.nginx_file(testbed.directory, name, site.workers, http)
    elif name == "haproxy":
        check = "check inter 5s" if site.is_checked else ""
        servers = "\n".join(f"  server s{number} {each} {check}" for number, each in enumerate(backends))
        settings = HAPROXY_TRACE if site.traced_percent else ""
        text = HAPROXY.format(workers=site.workers, servers=servers, settings=settings, **values)
    else:
        upstream = site.upstream + ('\nhealth.path = "/health"' if site.is_checked else "")
        route = TRACE.format(port=port, percent=site.traced_percent) if site.traced_percent else ""
        text = ACCORD.format(workers=site.workers, servers=backends, upstream=upstream, route=route, **values)
    return testbed.server(name, ports, text)


def connect(proxy: Server, number: int = 0) -> socket.socket:
    """Open a connection from the address of a numbered client."""
    return socket.create_connection(
        ("127.0.0.1", proxy.ports.plain), TIMEOUT_S, (loopback_address(number), 0)
    )


def send_requests(clients: list[socket.socket]) -> None:
    """Send a request with a new path on each connection, and wait for the responses."""
    for sock, number in zip(clients, _path_numbers, strict=False):
        sock.sendall(f"GET /items/{number} HTTP/1.1\r\nHost: localhost\r\n{BROWSER}\r\n".encode())
    for sock in clients:
        received = b""
        while answer_in(received) is None and (data := sock.recv(65536)):
            received += data
        if not received.startswith(b"HTTP/1.1 200"):
            raise BenchError(f"a request failed: {received[:200]!r}")


def wait_until_serving(proxy: Server) -> None:
    """Wait until a request through the proxy succeeds."""
    for _ in proxy.attempts(0.2):
        with contextlib.suppress(OSError, BenchError), connect(proxy) as sock:
            send_requests([sock])
            return


def request_cost(proxy: Server, pause_s: float, lead_turns: int) -> float:
    """Return the CPU microseconds per request. The first `lead_turns` reopen expired backend connections."""
    turns = 50
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(connect(proxy, number)) for number in range(CLIENTS)]
        before = 0.0
        for turn in range(-lead_turns, turns):
            if not turn:
                before = proxy.cpu_seconds()
            send_requests(clients)
            time.sleep(pause_s)
        return (proxy.cpu_seconds() - before) * 1e6 / (turns * CLIENTS)


def paced_cost(proxy: Server) -> float:
    """Return the CPU microseconds per request, at about 1,000 requests per second."""
    return request_cost(proxy, 0.05, 100)


def traced_cost(proxy: Server) -> float:
    """Like `paced_cost`, at a rate at which the queue has room for the spans of every request."""
    return request_cost(proxy, 0.04, 25)


def idle_cost(proxy: Server) -> float:
    """Return the CPU milliseconds per second, once the health checks have their usual interval."""
    time.sleep(SETTLE_S)
    before = proxy.cpu_seconds()
    time.sleep(IDLE_S)
    return (proxy.cpu_seconds() - before) * 1e3 / IDLE_S


def own_memory_mib(proxy: Server) -> float:
    """Return the proportional set size without files, which other programs may share."""
    texts = [Path(f"/proc/{pid}/smaps_rollup").read_text() for pid in family(proxy.pid)]
    return sum(int(kib) for text in texts for kib in re.findall(r"Pss_(?:Anon|Shmem):\s+(\d+)", text)) / 1024


def memory_mib(proxy: Server) -> float:
    """Return `own_memory_mib` after some traffic."""
    paced_cost(proxy)
    return own_memory_mib(proxy)


@dataclass(frozen=True)
class Row:
    """One row of the table. With `is_alone`, it has one round, in which the proxies run one after another."""

    title: str
    measure: Callable[[Server], float]
    site: Site
    is_alone: bool = False


MANY = Site(workers=16, backends=200)
KEPT = Site(workers=16, backends=200, upstream='keepalive.idle_timeout = "60s"')
ROWS = {
    "workers-1": Row("One worker, 1,000 requests per second: µs per request", paced_cost, Site()),
    "workers-16": Row("The same with 16 workers", paced_cost, Site(workers=16)),
    "workers-16-backends": Row("The same with 16 workers and 200 backends", paced_cost, MANY),
    "workers-16-kept": Row("The same with keepalive.idle_timeout = 60s", paced_cost, KEPT),
    "workers-32": Row("The same with 32 workers and one backend", paced_cost, Site(workers=32)),
    "workers-32-memory": Row("32 workers after some traffic: MiB", memory_mib, Site(workers=32), True),
    "checks-10000": Row(
        "10,000 checked backends: idle ms per second", idle_cost, Site(backends=10_000, is_checked=True), True
    ),
    "trace-1": Row("Tracing 1 % of the requests: µs per request", traced_cost, Site(traced_percent=1)),
    "trace-100": Row("Tracing every request: µs per request", traced_cost, Site(traced_percent=100)),
}


def measure(testbed: Testbed, row: Row, port: int, rounds: int) -> Samples:
    """Start the proxies of a row, and return each one's value in each round."""
    site = row.site
    names = [
        each for each in testbed.names if each != "nginx" or not (site.is_checked or site.traced_percent)
    ]
    samples: Samples = {name: [] for name in names}
    for group in [[name] for name in names] if row.is_alone else [names]:
        with contextlib.ExitStack() as stack:
            proxies = [configure(testbed, name, site, port) for name in group]
            for proxy in proxies:
                wait_until_serving(stack.enter_context(proxy.running(PROXY_CORE)))
            for _ in range(1 if row.is_alone else rounds):
                for proxy in random.sample(proxies, len(proxies)):
                    samples[proxy.name].append(row.measure(proxy))
    return samples


def format_row(name: str, samples: Samples, builds: list[str]) -> str:
    """Return a Markdown row, whose last cell names the better peer."""
    return format_peer_row(name, ROWS[name].title, None, samples, builds)


def main() -> int:
    """Run the benchmark, and print each row when it is complete."""
    print_rows(__doc__ or "", ROWS, start_backend, measure, format_row, protocols="HTTP/1.1", rounds=3)
    return 0


if __name__ == "__main__":
    run_script(main)
