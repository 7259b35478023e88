"""The memory of many workers, and the cost of a reload, for a site with five common plugins."""

import collections
import socket
import time
from dataclasses import dataclass, replace

from proxying.edge_traffic.configs import Ports
from proxying.edge_traffic.testbed import Samples, Server
from proxying.feature_rows.client import call_api, connect, read_response, send_request
from proxying.feature_rows.configs import Feature, Site
from proxying.feature_rows.settings import JWT
from proxying.large_machines import own_memory_mib
from proxying.stress_rows.testbed import process_cpu_seconds, worker_pid

from control_plane.growth_rows.instances import Instances, Result, Results

VISITORS, REQUESTS_PER_VISITOR, VISITOR_PAUSE_S = 80, 10, 0.04
SETTLE_S = 10.0
IDLE_CLIENTS = 2000  # The time of a garbage collection depends on the objects that it has to visit.
RELOAD_TRAILING_S = 1.0  # A worker discards the old plugin at one of its next ticks.


@dataclass(frozen=True)
class TypicalSite:
    """The two settings that reloads change: one of a plugin, and one of the site itself."""

    rate: int = 100
    body_mib: int = 20

    def build_sites(self, ports: Ports) -> list[Site]:
        """Return a list with the site."""
        settings = f"""body_max = "{self.body_mib}MiB"
plugins = [
  {{ use = "rate_limit", rate = "{self.rate}/s" }},
  {{ use = "headers", response.set.Strict-Transport-Security = "max-age=31536000" }},
  "compress",
  {{ use = "trace", endpoint = "http://{{backend}}/v1/traces", sample = "20%" }},
]
route.api = {{ path = "/api/", {JWT.accord} }}"""
        return [Site("shop", Feature(settings, backends=10), ports)]


def _send_visitors(server: Server) -> None:
    """Let visitors connect one after another, request a few items at leisure, and leave."""
    present: collections.deque[socket.socket] = collections.deque()
    for turn in range(VISITORS + REQUESTS_PER_VISITOR - 1):
        if turn < VISITORS:
            present.append(connect(server.ports.web, turn))
        for number, sock in enumerate(present):
            send_request(sock, f"/items/{turn}-{number}", ["Accept-Encoding: gzip"])
        for sock in present:
            read_response(sock)
        if turn >= REQUESTS_PER_VISITOR - 1:
            present.popleft().close()
        time.sleep(VISITOR_PAUSE_S)


def measure_memory(instances: Instances, rows: list[str]) -> Results:
    """Measure the memory of all processes once, after some traffic."""
    servers = instances.start(TypicalSite().build_sites, instances.options.workers)
    for server in servers.values():
        _send_visitors(server)
    time.sleep(SETTLE_S)
    return dict.fromkeys(rows, Result({build: [own_memory_mib(each)] for build, each in servers.items()}))


def _reload_costs(instances: Instances, servers: dict[str, Server], site: TypicalSite) -> dict[str, float]:
    """Reload every build with `site`, and return the CPU milliseconds of its worker."""
    costs = {}
    for build, server in servers.items():
        server.config.write_text(instances.config(site.build_sites(server.ports)))
        worker = worker_pid(server)
        before = process_cpu_seconds(worker)
        call_api(server, "POST", "/v1/config/reload")
        time.sleep(RELOAD_TRAILING_S)
        costs[build] = (process_cpu_seconds(worker) - before) * 1e3
    return costs


def _connect_idle_clients(instances: Instances, server: Server) -> None:
    for number in range(IDLE_CLIENTS):
        sock = instances.stack.enter_context(connect(server.ports.plain, number, tls=False))
        send_request(sock, "/")
        read_response(sock)


def measure_reloads(instances: Instances, rows: list[str]) -> Results:
    """Compare a reload that changes a plugin's setting with one that changes another setting."""
    site = TypicalSite()
    servers = instances.start(site.build_sites)
    for server in servers.values():
        _connect_idle_clients(instances, server)
    plugin: Samples = {build: [] for build in servers}
    other: Samples = {build: [] for build in servers}
    for round_number in range(1 + instances.options.rounds):
        other_changed = replace(site, body_mib=site.body_mib + 1)
        site = replace(other_changed, rate=site.rate + 1)
        for samples, changed in ((other, other_changed), (plugin, site)):
            for build, cost in _reload_costs(instances, servers, changed).items():
                if round_number:  # The first round is a warm-up.
                    samples[build].append(cost)
    return dict.fromkeys(rows, Result(plugin, other))
