"""The cost of the admin API, of an idle worker and of `lb check` with a large config."""

import shlex
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from proxying.edge_traffic.browser import HOST
from proxying.edge_traffic.configs import Ports
from proxying.edge_traffic.testbed import Samples, Server
from proxying.feature_rows.client import call_api, connect, read_response, send_request
from proxying.feature_rows.configs import Feature, Site
from proxying.large_machines import loopback_address
from proxying.stress_rows.testbed import process_cpu_seconds, worker_pid

from control_plane.footprint import Build
from control_plane.growth_rows.instances import Instances, Result, Results

SMALL = "small"  # The config that is the reference of the API's rows.
SETTLE_S = 5.0
METRICS_ALLOCATED_PER_S = 100  # After a start, an instance allocates the metrics of this many backends.
RESULT_REUSE_S = 2.5  # The admin API may reuse a result for less than this.
READ_TRAILING_S, CHANGE_TRAILING_S = 0.01, 0.3  # Some of the work follows the response.
CHANGES = 4
IDLE_S = 4.0
ROUTES_PER_SMALL_SITE = 100

Servers = dict[str, dict[str, Server]]  # By config, and then by build.


@dataclass(frozen=True)
class Size:
    """The size of a config."""

    sites: int
    backends_per_site: int

    def build_sites(self, ports: Ports) -> list[Site]:
        """Return the sites, which share their listeners."""
        feature = Feature(backends=self.backends_per_site)
        return [
            Site(f"s{number}", feature, ports, _host(number), number * self.backends_per_site)
            for number in range(self.sites)
        ]


def _host(site: int) -> str:
    return f"s{site}.example.com" if site else HOST


def _start_settled(instances: Instances, sizes: dict[str, Size]) -> Servers:
    """Start the instances, send a request to every site, and wait until the work after a start has ended."""
    servers: Servers = {}
    settled_at = 0.0
    for name, size in sizes.items():
        servers[name] = instances.start(size.build_sites)
        allocation_s = size.sites * size.backends_per_site / METRICS_ALLOCATED_PER_S
        settled_at = max(settled_at, time.monotonic() + SETTLE_S + allocation_s)
        for server in servers[name].values():
            with connect(server.ports.plain, tls=False) as sock:
                for site in range(size.sites):
                    send_request(sock, "/", host=_host(site))
                    read_response(sock)
    time.sleep(max(0.0, settled_at - time.monotonic()))
    return servers


def _read_cost(server: Server, path: str) -> float:
    before = server.cpu_seconds()
    call_api(server, "GET", path)
    time.sleep(READ_TRAILING_S)
    return (server.cpu_seconds() - before) * 1e3


def _change_cost(server: Server, path: str) -> float:
    before = server.cpu_seconds()
    for number in range(CHANGES):
        call_api(server, "PATCH", path, {"weight": 2 - number % 2})
    time.sleep(CHANGE_TRAILING_S)
    return (server.cpu_seconds() - before) * 1e3 / CHANGES


def _measure_api(instances: Instances, servers: Servers, cost: Callable[[Server, str], float]) -> Results:
    """Return the CPU milliseconds of an operation on one backend, by config."""
    path = f"/v1/upstreams/s0/backends/{loopback_address(1)}:{instances.backend}"
    samples: dict[str, Samples] = {name: {build: [] for build in servers[name]} for name in servers}
    for round_number in range(1 + instances.options.rounds):
        time.sleep(RESULT_REUSE_S if round_number else 0)
        for name, builds in servers.items():
            for build, server in builds.items():
                value = cost(server, path)
                if round_number:  # The first round is a warm-up.
                    samples[name][build].append(value)
    return {name: Result(each, samples[SMALL]) for name, each in samples.items()}


def _measure_idle_workers(instances: Instances, servers: Servers) -> Results:
    """Return the CPU milliseconds per second of a worker, by config. All workers are measured at once."""
    workers = {(name, build): worker_pid(each) for name in servers for build, each in servers[name].items()}
    samples: dict[str, Samples] = {name: {build: [] for build in servers[name]} for name in servers}
    for _ in range(instances.options.rounds):
        # A worker without clients sleeps. They are new in each round, because a silent one is disconnected.
        clients = [connect(servers[name][build].ports.web) for name, build in workers]
        time.sleep(1)
        before, start = [process_cpu_seconds(pid) for pid in workers.values()], time.monotonic()
        time.sleep(IDLE_S)
        for ((name, build), pid), earlier in zip(workers.items(), before, strict=True):
            used = process_cpu_seconds(pid) - earlier
            samples[name][build].append(used * 1e3 / (time.monotonic() - start))
        for client in clients:
            client.close()
    return {name: Result(each) for name, each in samples.items()}


def measure(instances: Instances, rows: list[str]) -> Results:
    """Measure the rows that are named KIND-CONFIG, on instances that they share."""
    large = {"backends": Size(1, instances.options.backends), "sites": Size(instances.options.sites, 2)}
    sizes = {name: size for name, size in large.items() if any(row.endswith(name) for row in rows)}
    servers = _start_settled(instances, sizes | {SMALL: Size(1, 10)})
    kinds: dict[str, Callable[[Instances, Servers], Results]] = {
        "idle-worker": _measure_idle_workers,
        "api-backend": partial(_measure_api, cost=_read_cost),
        "api-change": partial(_measure_api, cost=_change_cost),
    }
    return {
        f"{kind}-{name}": result
        for kind, measure_kind in kinds.items()
        if any(row.startswith(kind) for row in rows)
        for name, result in measure_kind(instances, servers).items()
    }


def _check_cost(instances: Instances, sites: int, routes_per_site: int) -> Samples:
    routes = Feature("\n".join(f'route.r{number}.path = "/p{number}/"' for number in range(routes_per_site)))
    directory, ports = instances.testbed.directory, Ports()
    config = directory / "routes.toml"
    config.touch(0o600)
    config.write_text(
        instances.config([Site(f"s{each}", routes, ports, _host(each)) for each in range(sites)])
    )
    return {
        name: [Build(shlex.split(command), directory, instances.backend).run("check", "-c", str(config))]
        for name, command in instances.testbed.builds.items()
    }


def measure_routes(instances: Instances, rows: list[str]) -> Results:
    """Measure `lb check` once with all routes in one site, and once with the same number in many sites."""
    sites = max(1, instances.options.routes // ROUTES_PER_SMALL_SITE)
    spread = _check_cost(instances, sites, instances.options.routes // sites)
    return dict.fromkeys(rows, Result(_check_cost(instances, 1, instances.options.routes), spread))
