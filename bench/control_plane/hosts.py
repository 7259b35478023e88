"""
The cost of runtime host names and their certificates, compared with Caddy's on-demand TLS.

    python bench/control_plane/hosts.py [--lb COMMAND] [--also NAME=COMMAND] [--caddy PROGRAM]
        [--names 10000] [--orders 40]

It needs Pebble, and Caddy 2.11 or later. Each of the names has a stored certificate in Accord. Caddy
reads nothing about a name before its first handshake, so it is measured without stored certificates.
All times are the CPU time of all of a server's processes.
"""

import argparse
import http.client
import os
import shlex
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from statistics import median
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))

from common.proxy_configs import (
    BenchError,
    add_build_arguments,
    free_port,
    median_and_range,
    program,
    run_script,
    selected_builds,
)
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from control_plane.at_rest import pss_mib
from control_plane.many_certificates import cpu_seconds, descendants
from harness.acme_servers import Pebble
from harness.dns_server import DnsServer
from lb.certificates.hosts.host_files import file_content
from lb.certificates.hosts.host_policy import issuer_of
from lb.config.sections.acme import Acme
from lb.support.host_shards import certificate_path

TIMEOUT_S = 600.0
POLL_S = 0.05
QUIET_S, QUIET_PERCENT = 2.0, 2.0  # A server has settled once it uses less CPU than this for so long.
STARTS = 3
ADDITIONS = 100
ADD_MS_TARGET = 15.0  # With the names in the config file, a reload takes 500 times as long.

ACCORD_CONFIG = """
[instance]
workers = 1
data_dir = "{directory}/{name}.data"
[access_log]
output = "off"
[admin]
address = "127.0.0.1:{admin}"
trust_local_users = true
[listener.http]
address = "127.0.0.1:{http}"
[listener.https]
address = "127.0.0.1:{https}"
tls = true
[site.customers]
backends = ["127.0.0.1:9"]
runtime_hosts.allow = "*.customers.example"
[site.plain]
backends = ["127.0.0.1:9"]
runtime_hosts.allow = "*.plain.example"
tls = false
"""
CADDY_CONFIG = """
{{
    admin off
    default_bind 127.0.0.1
    http_port {http}
    https_port {https}
    storage file_system {directory}/caddy
    on_demand_tls {{
        ask http://127.0.0.1:{admin}/
    }}
}}
http://:{admin} {{
    respond 200
}}
https:// {{
    tls {{
        on_demand
        issuer acme {{
            dir {ca}
            trusted_roots {ca_file}
            disable_tlsalpn_challenge
        }}
    }}
    respond 200
}}
"""


def wait_for(condition: Callable[[], object], what: str) -> None:
    """Wait until `condition` is true and raises no OSError."""
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        with suppress(OSError):
            if condition():
                return
        time.sleep(POLL_S)
    raise BenchError(f"timed out while waiting for {what}")


def status_of(port: int, method: str, path: str) -> int:
    """Send a request to a loopback port, and return the status of its response."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)
    try:
        connection.request(method, path)
        return connection.getresponse().status
    finally:
        connection.close()


class Server:
    """A running proxy."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process

    def cpu_s(self) -> float:
        """Return the CPU time of the processes, including children that they have waited for."""
        total = 0.0
        for pid in descendants(self._process.pid):
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            total += cpu_seconds(pid) + (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")
        return total

    def memory_mib(self) -> float:
        """Return the proportional set size of the processes."""
        return sum(map(pss_mib, descendants(self._process.pid)))

    def settle(self) -> None:
        """Wait until the server is idle."""

        def is_quiet() -> bool:
            before = self.cpu_s()
            time.sleep(QUIET_S)
            return self.cpu_s() - before < QUIET_S * QUIET_PERCENT / 100

        wait_for(is_quiet, "the server to become idle")

    def cpu_ms_each(self, work: Callable[[], None], count: int) -> float:
        """Return the milliseconds of CPU time for each of the `count` operations of `work`."""
        self.settle()
        before = self.cpu_s()
        work()
        time.sleep(1.0)  # Includes deferred work, such as recording the outcomes.
        return (self.cpu_s() - before) / count * 1000


class Footprint(NamedTuple):
    """The CPU seconds until a proxy is ready, for each start, and its idle memory."""

    starts_s: list[float]
    memory_mib: float


class Changes(NamedTuple):
    """The CPU milliseconds to add a name, for a first order, and for each further order."""

    add_ms: float
    first_order_ms: float
    order_ms: float


class Bench:
    """The ports, the CA and the directory that the proxies use in turn."""

    def __init__(self, directory: Path, dns: DnsServer, orders: int) -> None:
        self.directory = directory
        self.http, self.https, self.admin = free_port(), free_port(), free_port()
        self.ca = Pebble(directory, dns.address, self.http)
        self.new_names = [f"new{number}.customers.example" for number in range(orders)]
        for name in self.new_names:
            dns.records[f"{name}.", "A"] = ["127.0.0.1"]

    def write_config(self, name: str, template: str, more: str = "") -> str:
        """Write a config file, and return its path."""
        ports = {"http": self.http, "https": self.https, "admin": self.admin}
        text = template.format(
            directory=self.directory, name=name, ca=self.ca.directory, ca_file=self.ca.ca, **ports
        )
        (self.directory / name).write_text(text + more)
        return str(self.directory / name)

    @contextmanager
    def running(self, command: Sequence[str], ready_path: str) -> Iterator[Server]:
        """Run a proxy, and yield it as soon as it is ready."""
        with open(self.directory / "log", "ab") as log:
            environment = os.environ | {"XDG_CONFIG_HOME": str(self.directory)}
            process = subprocess.Popen(command, stdout=log, stderr=log, env=environment)

        def is_ready() -> bool:
            if process.poll() is not None:
                raise BenchError(f"{command[0]} exited:\n{(self.directory / 'log').read_text()[-2000:]}")
            return status_of(self.admin, "GET", ready_path) == http.client.OK

        try:
            wait_for(is_ready, f"{command[0]} to start")
            yield Server(process)
        finally:
            process.send_signal(signal.SIGINT)
            process.wait()

    def start_and_idle(self, commands: dict[str, list[str]], ready_path: str) -> dict[str, Footprint]:
        """Start the proxies in turn, `STARTS` times each, and return their footprints by name."""
        starts: dict[str, list[float]] = {name: [] for name in commands}
        memory = {}
        for number in range(STARTS):
            for name, command in commands.items():
                with self.running(command, ready_path) as server:
                    starts[name].append(server.cpu_s())
                    if number == 0:
                        server.settle()
                        memory[name] = server.memory_mib()
        return {name: Footprint(starts[name], memory[name]) for name in commands}

    def wait_until_served(self, name: str, client: ssl.SSLContext) -> None:
        """Wait until a handshake for the name succeeds."""

        def handshake() -> bool:
            with socket.create_connection(("127.0.0.1", self.https), TIMEOUT_S) as raw:
                client.wrap_socket(raw, server_hostname=name).close()
            return True

        wait_for(handshake, f"a certificate for {name}")


def store_certificates(acme_directory: Path, names: Sequence[str], issuer: str) -> None:
    """Write a self-signed certificate for each name, which the instance adopts instead of ordering one."""
    now, pem = datetime.now(UTC), serialization.Encoding.PEM
    for name in names:
        key = ec.generate_private_key(ec.SECP256R1())
        subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
        builder = x509.CertificateBuilder(
            subject, subject, key.public_key(), 1, now, now + timedelta(days=90)
        )
        builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), critical=False)
        text = builder.sign(key, hashes.SHA256()).public_bytes(pem)
        text += key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        path = Path(certificate_path(str(acme_directory), name))
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(file_content(text.decode(), issuer, int(now.timestamp())))


def measure_caddy(bench: Bench, caddy: str) -> tuple[Footprint, float]:
    """Return Caddy's footprint and the milliseconds per order."""
    command = [
        caddy,
        "run",
        "--adapter",
        "caddyfile",
        "--config",
        bench.write_config("Caddyfile", CADDY_CONFIG),
    ]
    client = ssl.create_default_context(cadata=bench.ca.root())

    def order_all() -> None:
        for name in bench.new_names[1:]:
            bench.wait_until_served(name, client)

    footprint = bench.start_and_idle({"caddy": command}, "/")["caddy"]
    with bench.running(command, "/") as server:
        bench.wait_until_served(bench.new_names[0], client)
        return footprint, server.cpu_ms_each(order_all, len(bench.new_names) - 1)


def measure_orders(bench: Bench, server: Server, acme: str) -> tuple[float, float]:
    """Return the CPU milliseconds for a first order, which starts a process, and for each further one."""
    client = ssl.create_default_context(cadata=bench.ca.root())

    def order(names: Sequence[str]) -> None:
        for name in names:
            status_of(bench.admin, "PUT", f"/v1/sites/customers/hosts/{name}")
        wait_for(lambda: all(os.path.exists(certificate_path(acme, name)) for name in names), "the orders")
        for name in names:
            bench.wait_until_served(name, client)

    first, *others = bench.new_names
    return server.cpu_ms_each(lambda: order([first]), 1), server.cpu_ms_each(
        lambda: order(others), len(others)
    )


def measure_changes(bench: Bench, lb: str, command: list[str], count: int) -> Changes:
    """Give an instance `count` names with certificates, and then measure additions and orders."""
    acme = Path(f"{command[-1]}.data/acme")  # The data directory is named after the config file.
    names = [f"shop{number}.customers.example" for number in range(count)]
    (bench.directory / "names.txt").write_text("\n".join(names))

    def add_names() -> None:
        for number in range(ADDITIONS):
            if (
                status_of(bench.admin, "PUT", f"/v1/sites/plain/hosts/n{number}.plain.example")
                != http.client.CREATED
            ):
                raise BenchError("the admin API did not add a name")

    with bench.running(command, "/readyz") as server:
        store_certificates(acme, names, issuer_of(Acme(directory=bench.ca.directory)))
        sync = [*shlex.split(lb), "host", "sync", "customers", str(bench.directory / "names.txt")]
        admin = os.environ | {"LB_ADMIN": f"127.0.0.1:{bench.admin}"}
        subprocess.run(sync, check=True, env=admin, stdout=subprocess.DEVNULL)
        add_ms = server.cpu_ms_each(add_names, ADDITIONS)
        return Changes(add_ms, *measure_orders(bench, server, str(acme)))


def compare(bench: Bench, builds: dict[str, str], caddy: str, count: int) -> None:
    """Measure Caddy and the builds, and print the table. The targets apply to the first build."""
    peer, peer_order_ms = measure_caddy(bench, caddy)
    commands = {}
    for name, lb in builds.items():
        config = bench.write_config(f"{name}.toml", ACCORD_CONFIG, bench.ca.section)
        commands[name] = [*shlex.split(lb), "run", "-c", config]
    empty = bench.start_and_idle(commands, "/readyz")
    changes = [measure_changes(bench, lb, commands[name], count) for name, lb in builds.items()]
    full = bench.start_and_idle(commands, "/readyz").values()

    print(f"| {count:,} names | {' | '.join(builds)} | Caddy | Target | Reached |")
    print(f"|---|{'--:|' * (len(builds) + 2)}---|")
    additions = [[each.add_ms] for each in changes]
    print_row("CPU to add a name, without its order (ms)", additions, [], ADD_MS_TARGET)
    print_row("CPU per order (ms)", [[each.order_ms] for each in changes], [peer_order_ms], 5 * peer_order_ms)
    start_target_s, memory_target_mib = (
        1.3 * median(empty["accord"].starts_s),
        1.15 * empty["accord"].memory_mib,
    )
    print_row("CPU to start (s)", [each.starts_s for each in full], peer.starts_s, start_target_s)
    print_row("Idle memory (MiB)", [[each.memory_mib] for each in full], [peer.memory_mib], memory_target_mib)
    print_row("CPU to start without names (s)", [each.starts_s for each in empty.values()], [])
    print_row("Idle memory without names (MiB)", [[each.memory_mib] for each in empty.values()], [])
    first_orders = [[each.first_order_ms] for each in changes]
    print_row("CPU for a first order, which starts the order process (ms)", first_orders, [])


def print_row(title: str, builds: list[list[float]], caddy: list[float], target: float | None = None) -> None:
    """Print the samples of each build and of Caddy, and whether the first build reaches the target."""

    def cell(samples: list[float]) -> str:
        if len(samples) > 1:
            return median_and_range(samples)
        return f"{samples[0]:.2f}" if samples else "-"

    verdict = (
        "- | -" if target is None else f"{target:.2f} | {'yes' if median(builds[0]) <= target else 'NO'}"
    )
    print(f"| {title} | {' | '.join(map(cell, [*builds, caddy]))} | {verdict} |")


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    add_build_arguments(parser)
    parser.add_argument("--caddy", help="the path of Caddy, if it is not on the PATH")
    parser.add_argument("--names", type=int, default=10_000, help="the number of existing names")
    parser.add_argument("--orders", type=int, default=40, help="the number of certificates to order")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="hosts-") as directory, DnsServer() as dns:
        bench = Bench(Path(directory), dns, options.orders + 1)
        with bench.ca.running():
            compare(bench, selected_builds(options), options.caddy or program("caddy"), options.names)


if __name__ == "__main__":
    run_script(main)
