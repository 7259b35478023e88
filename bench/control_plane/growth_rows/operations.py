"""The cost of `lb explain`, drains, failover, protected files and a full queue, next to many backends."""

import json
import os
import shlex
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from proxying.edge_traffic.browser import HOST
from proxying.edge_traffic.configs import Ports, low_port
from proxying.edge_traffic.testbed import Samples, Server, start_nginx_backend
from proxying.feature_rows.client import call_api, connect, read_response, send_request
from proxying.feature_rows.configs import ADMIN_TOKEN, Feature, Site
from proxying.large_machines import loopback_address
from proxying.stress_rows.testbed import process_cpu_seconds, worker_pid

from control_plane.footprint import Build
from control_plane.growth_rows.instances import Instances, Result, Results
from control_plane.growth_rows.large_configs import CHANGE_TRAILING_S, METRICS_ALLOCATED_PER_S, SETTLE_S

FEW_BACKENDS = 10
CLIENTS, REQUESTS = 4, 200
MACHINE = loopback_address(1)
FILES_HOST = "files.example.com"

_FAILOVER_AND_FILES = """failover = "standby"
[upstream.standby]
backends = ["{backend}"]
[zones]
main = "127.1.0.0/16"
[site.files]
host = "files.example.com"
listener = "{listener}"
tls = false
files = "{root}/public"
[site.inner]
host = "inner.example.com"
listener = "{listener}"
tls = false
files = "{root}/public/inner"
deny = ["/private"]"""
_HTACCESS = '<FilesMatch "\\.sql$">\nRequire all denied\n</FilesMatch>\n'
_LIMITED = """limits = { requests_per_backend = 1, queue_timeout = "60s" }
timeouts.response_header = "10m"
route.important = { path = "/important/", importance = "high" }"""
# nginx responds to the first request for /held, and delays each further one by another minute.
_HOLDING_BACKEND = """access_log off; limit_req_zone $server_port zone=held:1m rate=1r/m;
server {{ listen {port} backlog=4096; root {root}; allow 127.0.0.0/8; deny all;
  location / {{ try_files /1k =404; }}
  location /held {{ limit_req zone=held burst=1000000; try_files /1k =404; }} }}"""

Costs = Iterable[tuple[str, float]]  # The name of each row, and its value in one round.


@dataclass(frozen=True)
class Subject:
    """One instance. Its methods do something, and return the CPU time that this took."""

    name: str
    build: Build
    server: Server
    backends: int

    def call(self, method: str, path: str, /, **body: str) -> float:
        """Return the milliseconds of all processes for a request to the admin API."""
        before = self.server.cpu_seconds()
        call_api(self.server, method, path, body)
        return self._milliseconds_since(before)

    def run(self, *arguments: str) -> float:
        """Return the milliseconds of a command and of the instance."""
        before = self.server.cpu_seconds()
        own = self.build.run(*arguments, "--admin", f"127.0.0.1:{self.server.ports.admin}")
        return own + self._milliseconds_since(before)

    def request(self, paths: Sequence[str], host: str = HOST) -> float:
        """Return the worker's microseconds per request. `CLIENTS` requests are sent at a time."""
        worker = worker_pid(self.server)
        clients = [connect(self.server.ports.plain, number, tls=False) for number in range(CLIENTS)]
        before = process_cpu_seconds(worker)
        for start in range(0, len(paths), CLIENTS):
            for sock, path in zip(clients, paths[start : start + CLIENTS], strict=True):
                send_request(sock, path, host=host)
            for sock in clients:
                read_response(sock)
        used = process_cpu_seconds(worker) - before
        for sock in clients:
            sock.close()
        return used * 1e6 / len(paths)

    def _milliseconds_since(self, before: float) -> float:
        time.sleep(CHANGE_TRAILING_S)
        return (self.server.cpu_seconds() - before) * 1e3


def _start(instances: Instances, settings: str) -> list[Subject]:
    """Start instances with many and with few backends. Only the current build must accept `settings`."""

    def sites(backends: int, ports: Ports) -> list[Site]:
        text = settings.replace("{listener}", f"plain{ports.plain}")
        return [Site("shop", Feature(text, backends=backends), ports)]

    directory, builds = instances.testbed.directory, instances.testbed.builds
    return [
        Subject(name, Build(shlex.split(builds[name]), directory, instances.backend), server, backends)
        for backends in (instances.options.backends, FEW_BACKENDS)
        for name, server in instances.start(partial(sites, backends), builds=["accord"]).items()
    ]


def _run_rounds(subjects: list[Subject], rounds: int, run: Callable[[Subject, int], Costs]) -> Results:
    many: defaultdict[str, Samples] = defaultdict(dict)  # By row.
    few: defaultdict[str, Samples] = defaultdict(dict)
    for round_number in range(1 + rounds):
        for subject in subjects:
            samples = few if subject.backends == FEW_BACKENDS else many
            for row, cost in run(subject, round_number):
                if round_number:  # The first round is a warm-up.
                    samples[row].setdefault(subject.name, []).append(cost)
    return {row: Result(many.get(row, references), references) for row, references in few.items()}


def _write_files(root: Path, rounds: int) -> None:
    """Give each round its own directory in the inner site, so that no file is in the cache."""
    for round_number in range(1 + rounds):
        directory = root / "inner" / str(round_number)
        directory.mkdir(parents=True)
        (directory / ".htaccess").write_text(_HTACCESS)
        for number in range(REQUESTS):
            (directory / f"{number}.txt").write_text("text")


def _operate(subject: Subject, round_number: int) -> Costs:
    url, change = f"http://{HOST}:{subject.server.ports.plain}/", partial(subject.call, "PATCH")
    subject.request(["/"] * REQUESTS)  # Without recent traffic, there would be no shares to report.
    yield "explain-api", subject.call("POST", "/v1/explain", method="GET", url=url)
    yield "explain-command", subject.run("explain", url)
    yield "status-command", subject.run("status")
    yield "drain-api", change("/v1/backends", machine=MACHINE, state="draining")
    change("/v1/backends", machine=MACHINE, state="active")
    yield "drain-command", subject.run("backend", "drain", "--machine", MACHINE, "--wait", "30s")
    change("/v1/backends", machine=MACHINE, state="active")
    yield "drain-zone", change("/v1/backends?force=true", zone="main", state="draining")
    yield "request-failover", subject.request(["/"] * REQUESTS * 10)
    change("/v1/backends", zone="main", state="active")
    paths = [f"/inner/{round_number}/{number}.txt" for number in range(REQUESTS)]
    yield "request-file-rules", subject.request(paths, FILES_HOST)


def measure(instances: Instances, rows: list[str]) -> Results:
    """Measure all rows except `request-queued`, on instances that they share."""
    os.environ["LB_TOKEN"] = ADMIN_TOKEN
    _write_files(instances.testbed.directory / "public", instances.options.rounds)
    subjects = _start(instances, _FAILOVER_AND_FILES)
    time.sleep(SETTLE_S + instances.options.backends / METRICS_ALLOCATED_PER_S)
    return _run_rounds(subjects, instances.options.rounds, _operate)


def _occupy_all_but_one(instances: Instances, subject: Subject) -> None:
    for number in range(subject.backends - 1):
        sock = instances.stack.enter_context(connect(subject.server.ports.plain, number, tls=False))
        send_request(sock, "/held")
        if number % 25 == 0:
            subject.request(["/"] * CLIENTS)  # A worker that falls behind would shed connections.
    for _ in subject.server.attempts(0.5):
        backends = json.loads(call_api(subject.server, "GET", "/v1/upstreams/shop"))["backends"]
        if sum(each["in_flight"] for each in backends) == subject.backends - 1:
            return


def measure_queue(instances: Instances, rows: list[str]) -> Results:
    """Measure requests of two importances that wait for the only backend that is not full."""
    port, root = low_port(), instances.testbed.directory
    start_nginx_backend(root, "holder", _HOLDING_BACKEND.format(port=port, root=root), port, instances.stack)
    with connect(port, tls=False) as sock:
        send_request(sock, "/held")
        read_response(sock)
    subjects = _start(replace(instances, backend=port), _LIMITED)
    for subject in subjects:
        _occupy_all_but_one(instances, subject)
    paths = ["/", "/important/"] * (REQUESTS // 2)
    return _run_rounds(subjects, instances.options.rounds, lambda each, _: [(rows[0], each.request(paths))])
