"""Measures the CPU time and memory of large configs and of unusual requests."""

import math
import os
import random
import re
import shlex
import signal
import ssl
import subprocess
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from common.proxy_configs import BenchError

from proxying.compare import fetch
from proxying.edge_traffic.browser import Script, http2_script, visit
from proxying.edge_traffic.client import TIMEOUT_S, close, connect, run_scripts
from proxying.edge_traffic.cpu import measure_cpu
from proxying.edge_traffic.testbed import PEERS, Samples, Server
from proxying.stress_rows.configs import BACKENDS_PER_UPSTREAM, Features
from proxying.stress_rows.testbed import (
    NotMeasurableError,
    StressTestbed,
    process_cpu_seconds,
    send_requests,
    wait_until_idle,
    worker_pid,
)

Results = dict[str, Samples]  # The samples of each row.
Workload = Callable[[Server], int]  # This returns the number of operations that it performed.

_START_S = 5.0  # Time for the work that follows the start with a large config.
_REGEX_ROUTES = 1000
_HTTPS_UPSTREAMS = 20
_DISTINCT_PATHS = 200
_CHECK_INTERVAL_S = 5
_SAMPLE_INTERVAL_S = 10  # Accord's controller samples its statistics this often.
_PASSED_CHECKS = re.compile(rb'(?m)^lb_health_checks_total\{.*result="ok".*\} (\S+)')


def cpu_per_operation(servers: list[Server], workload: Workload, rounds: int, unit_s: float) -> Samples:
    """Return each proxy's CPU time per operation in each round, in multiples of `unit_s` seconds."""
    samples: Samples = {server.name: [] for server in servers}
    for server in servers:
        wait_until_idle(server)
    for number in range(rounds + 1):
        for server in servers:
            before = server.cpu_seconds()
            operations = workload(server)
            if number:  # The first round is a warm-up.
                samples[server.name].append((server.cpu_seconds() - before) / operations / unit_s)
    return samples


def repeating_script(prefix: str, paths: int, user: int, requests: int) -> Script:
    """Return a browser's HTTP/2 requests, for `paths` distinct paths."""
    rng = random.Random(user)
    return http2_script(
        [(name, f"{prefix}/{rng.randrange(paths)}" if name == ":path" else value) for name, value in headers]
        for headers in visit(user, [prefix] * requests)
    )


def http2_workload(prefix: str, users: int, requests: int, body_min: int = 900) -> Workload:
    """Return a workload in which each of `users` browsers sends `requests` requests."""
    scripts = [repeating_script(prefix, _DISTINCT_PATHS, user, requests) for user in range(users)]

    def run(server: Server) -> int:
        clients = connect(server.ports.web, "h2", users)
        count = run_scripts(clients, scripts, users, body_min, (8, 8))
        close(clients)
        return count

    return run


def measure_gzip(testbed: StressTestbed) -> Results:
    """Compress 32 KiB of JSON."""
    workload = http2_workload("/32k", 4, 100, body_min=4000)
    with testbed.proxies(["nginx"], Features(gzip=True)) as servers:
        return {"gzip": cpu_per_operation(servers, workload, testbed.options.rounds, 1e-6)}


def measure_cache_hit(testbed: StressTestbed) -> Results:
    """Request responses that the warm-up has put into the cache."""
    workload = http2_workload("/cached/public", 8, 1000)
    with testbed.proxies(PEERS, Features(cache=True)) as servers:
        return {"cache-hit": cpu_per_operation(servers, workload, testbed.options.rounds, 1e-6)}


def measure_cache_pass(testbed: StressTestbed) -> Results:
    """Request private responses on a route that has a cache."""
    workload = http2_workload("/cached/private", 8, 500)
    with testbed.proxies(PEERS, Features(cache=True)) as servers:
        return {"cache-pass": cpu_per_operation(servers, workload, testbed.options.rounds, 1e-6)}


def measure_posts_beside_cache(testbed: StressTestbed) -> Results:
    """Send the POST requests of `edge.py` to a proxy that must check whether they invalidate its cache."""
    with testbed.proxies(PEERS, Features(cache=True)) as servers:
        for server in servers:
            wait_until_idle(server)
        rounds = testbed.options.rounds
        return {
            f"cache-{row}": measure_cpu(testbed.base, servers, row, rounds) for row in ("post-h2", "post-h1")
        }


def measure_backend_down(testbed: StressTestbed) -> Results:
    """Send requests to an upstream whose only backend refuses connections."""
    paths = [f"/dead/{number % _DISTINCT_PATHS}" for number in range(1000)]

    def workload(server: Server) -> int:
        return send_requests(server.ports.plain, paths, 200, status_class=5)

    with testbed.proxies(["nginx"], Features(dead_upstream=True)) as servers:
        return {"backend-down": cpu_per_operation(servers, workload, testbed.options.rounds, 1e-6)}


def measure_regex_routes(testbed: StressTestbed) -> Results:
    """Request paths that contain an ID, as those of a REST API do, so that no path repeats."""
    rng = random.Random(1)

    def workload(server: Server) -> int:
        routes = rng.sample(range(_REGEX_ROUTES), _REGEX_ROUTES) * 2
        paths = [f"/api/v1/thing{route:04}/{rng.randrange(10**9)}/items" for route in routes]
        return send_requests(server.ports.plain, paths, 32)

    with testbed.proxies(PEERS, Features(regex_routes=_REGEX_ROUTES)) as servers:
        return {"regex-1000": cpu_per_operation(servers, workload, testbed.options.rounds, 1e-6)}


def measure_https_upstreams(testbed: StressTestbed) -> Results:
    """Start with upstreams whose https:// backends are verified with the system's CAs."""
    if ssl.get_default_verify_paths().cafile is None:
        raise NotMeasurableError("the system has no CA bundle")
    results: Results = {"https-start": {}, "https-memory": {}}
    with testbed.proxies(["haproxy"], Features(https_upstreams=_HTTPS_UPSTREAMS)) as servers:
        for server in servers:
            wait_until_idle(server)
            worker = worker_pid(server)
            kib = Path(f"/proc/{worker}/smaps_rollup").read_text().split("Anonymous:")[1].split()[0]
            results["https-start"][server.name] = [process_cpu_seconds(worker) * 1000]
            results["https-memory"][server.name] = [int(kib) / 1024]
    return results


def _scrape(server: Server) -> bytes:
    return fetch(server.ports.admin, "/metrics", timeout_s=TIMEOUT_S)


def measure_health_checks(testbed: StressTestbed) -> Results:
    """Divide the CPU time of an idle proxy by the number of its health checks."""
    backends = testbed.options.size

    def count_checks(server: Server) -> tuple[float, float]:
        """Return the number of checks so far, and the current time."""
        now = time.monotonic()
        if server.name == "haproxy":  # HAProxy has no such counter.
            return now * backends / _CHECK_INTERVAL_S, now
        return sum(map(float, _PASSED_CHECKS.findall(_scrape(server)))), now

    samples: Samples = {}
    with testbed.proxies(["haproxy"], Features(backends=backends, health_checks=True)) as servers:
        time.sleep(_SAMPLE_INTERVAL_S)  # The first checks and the first sample cost more.
        first_counts = [count_checks(server) for server in servers]
        before, start = [server.cpu_seconds() for server in servers], time.monotonic()
        time.sleep(math.ceil(testbed.options.seconds / _SAMPLE_INTERVAL_S) * _SAMPLE_INTERVAL_S)
        after, seconds = [server.cpu_seconds() for server in servers], time.monotonic() - start
        for index, server in enumerate(servers):
            (first, first_at), (last, last_at) = first_counts[index], count_checks(server)
            if last == first:
                raise BenchError(f"no health check of {server.name} passed")
            checks = (last - first) / (last_at - first_at) * seconds
            samples[server.name] = [(after[index] - before[index]) / checks * 1e6]
    return {"health": samples}


def measure_scrape(testbed: StressTestbed) -> Results:
    """Read the metrics of many backends, all of which have served requests."""
    backends = testbed.options.size
    paths = [f"/g{number // BACKENDS_PER_UPSTREAM}" for number in range(backends)] * 2

    def workload(server: Server) -> int:
        _scrape(server)
        return 1

    with testbed.proxies(["haproxy"], Features(backends=backends)) as servers:
        for server in servers:
            send_requests(server.ports.plain, paths, 4)
        return {"scrape": cpu_per_operation(servers, workload, testbed.options.rounds, 1e-3)}


def _reload_accord(command: str, server: Server) -> float:
    """Reload while sending requests. Return the most CPU seconds that the worker used during one."""
    longest, worker = 0.0, worker_pid(server)
    reload = [*shlex.split(command), "reload", "-c", str(server.config)]
    with subprocess.Popen(reload, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as process:
        while process.poll() is None:
            before = process_cpu_seconds(worker)
            time.sleep(0.005)
            send_requests(server.ports.plain, ["/"], 1)
            longest = max(longest, process_cpu_seconds(worker) - before)
        if process.returncode:
            raise BenchError(f"the reload of {server.name} failed: {process.communicate()[1]}")
    return longest


def _reload_nginx(server: Server) -> None:
    os.kill(server.pid, signal.SIGHUP)
    wait_until_idle(server)


def measure_added_upstreams(testbed: StressTestbed) -> Results:
    """Reload a config to which many upstreams and their routes have been added."""
    results: Results = {"add": {}, "add-stall": {}}
    larger = Features(upstreams=testbed.options.size)
    with testbed.proxies(["nginx"], Features()) as servers:
        for server in servers:
            wait_until_idle(server)
            server.config.write_text(testbed.config_text(server.name, server.ports, larger))
            before = server.cpu_seconds()
            if server.name == "nginx":
                _reload_nginx(server)
            else:
                stall = _reload_accord(testbed.base.builds[server.name], server)
                results["add-stall"][server.name] = [stall * 1000]
            results["add"][server.name] = [(server.cpu_seconds() - before) * 1000]
    return results


def measure_changed_file(testbed: StressTestbed) -> Results:
    """Reload a config with many upstreams in included files, after one of those files has changed."""
    samples: dict[str, list[float]] = {}
    features = Features(upstreams=testbed.options.size, included=True)
    with testbed.proxies(["nginx"], features) as servers:
        time.sleep(_START_S)  # An instance with this many files never becomes idle enough to wait for that.
        for version in range(1, 1 + testbed.options.rounds):
            for server in servers:
                changed = replace(features, first_file_version=version)
                server.config.write_text(testbed.config_text(server.name, server.ports, changed))
                before = server.cpu_seconds()
                if server.name == "nginx":
                    _reload_nginx(server)
                else:
                    command = [
                        *shlex.split(testbed.base.builds[server.name]),
                        "reload",
                        "-c",
                        str(server.config),
                    ]
                    subprocess.run(command, check=True, capture_output=True)
                samples.setdefault(server.name, []).append((server.cpu_seconds() - before) * 1000)
    return {"change-one": samples}
