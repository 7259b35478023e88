"""Builds the production system of the day, and holds what the events have done to it."""

import contextlib
import itertools
import json
import os
import random
import shutil
import signal
import socket
import ssl
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import cast

from harness.acme_servers import Pebble
from harness.daemons.cluster import Cluster
from harness.daemons.daemon import WAIT_TIMEOUT_S, until
from harness.daemons.programs import LOCUST
from harness.daemons.tcp_servers import background, run, wait_for_port
from harness.dns_server import DnsServer
from harness.needs import program
from soak import cluster_features
from soak.cluster_features import LEARNER, ClusterFeatures
from soak.day.checks import Fault
from soak.day.hosts import Host
from soak.day.journal import SITE, Journal, Request
from soak.day.services import (
    API_PORT,
    DATABASE_SERVERS,
    OUTSIDE,
    RELAY_PORT,
    SITE_SERVERS,
    SQL_PORT,
    Autoscaler,
    Database,
    Release,
    sql,
)
from soak.day.streams import GRPC_PORT, HTTP_PORT
from soak.netns import NETWORK, MemberNamespace, NamespaceNetwork, ip

GATEWAY = f"{NETWORK}.254"
ALIAS = "www.example.com"  # Its renewals are forced, while those of the other names happen when they are due.
NAMES = ("a", "b", "c", LEARNER)
CUSTOMERS = 40  # Each sends one request per second.
INSTANCE = f'shutdown_delay = "0s"\ndrain_timeout = "10s"\nresolver = "{GATEWAY}:53"'
MEMORY_PLUGIN = Path(__file__).with_name("plugins") / "allocated_memory.py"
# Apart from the harness's own sections, the old and the new release spell all of these keys alike.
CONFIG = """
[access_log]
output = "{output}/access-{name}.log"

[plugins]
dirs = ["{plugins}"]

[listener]
http.address = ":80"
https = {{ address = ":443", tls = true }}
postgres = {{ address = ":{relay_port}", protocol = "tcp", upstream = "db" }}

[site.shop]
host = {domains}
runtime_hosts.allow = "*.example.org"
backends = {backends}
health = {{ path = "/healthz", interval = "2s" }}
cache = true
route.static = {{ path = "/static/", files = "{static}", access_log = false }}
route.streams = {{ path = "/streams/", upstream = "streams" }}
route.grpc = {{ path = "/day.Echo/", upstream = "grpc" }}
route.memory = {{ path = "=/allocated", plugins.use = "allocated_memory" }}

[upstream.streams]
backends = ["{server}:{http_port}"]
health = {{ type = "tcp", interval = "2s" }}

[upstream.grpc]
backends = ["{server}:{grpc_port}"]
protocol = "h2"

[upstream.db]
backends = {databases}
primary = "follow"
health = {{ path = "/primary", port = {api_port}, interval = "2s" }}
"""


class Production:
    """
    The hosts and everything around them, which run until `stack` closes. Logs go to `output`.

    Attributes:
        faults: The injected faults that may explain failed requests.
        retired: When `lb deploy` reported that a release could be stopped, by its name.
        upgrades: When each instance's upgrade began and ended.
        domains: The names that customers use.
    """

    def __init__(
        self,
        stack: contextlib.ExitStack,
        output: Path,
        seed: int,
        gunicorn: Path,
        certificate_lifetime_s: int,
    ) -> None:
        self.output, self.rng = output, random.Random(seed)
        self.faults: list[Fault] = []
        self.retired: dict[str, float] = {}
        self.upgrades: dict[str, tuple[float, float]] = {}
        self.domains: list[str] = []
        self.journal = Journal(output / "requests.jsonl")
        self.journal.path.touch()
        self._stack, self._gunicorn, self._release_numbers = stack, gunicorn, itertools.count(1)
        self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="lb-day-")))
        (self.directory / "static").mkdir()
        (self.directory / "static/site.css").write_text("h1 { color: teal }\n")
        # Accord refuses plugins that another user owns, as the owner of the checkout may.
        (self.directory / "plugins").mkdir()
        shutil.copyfile(MEMORY_PLUGIN, self.directory / "plugins" / MEMORY_PLUGIN.name)

        self.network = stack.enter_context(contextlib.closing(NamespaceNetwork()))
        node = f"{INSTANCE}\n{cluster_features.INSTANCE}"
        self.cluster = Cluster(
            self.directory, "", NAMES, network=self.network, make=Host, learners=[LEARNER], node=node
        )
        self.hosts = cast("list[Host]", list(self.cluster))
        self.attacker = stack.enter_context(contextlib.closing(MemberNamespace(66)))
        ip("address", "add", f"{GATEWAY}/24", "dev", "switch")
        ip("route", "add", "local", OUTSIDE, "dev", "lo")
        for host in self.hosts:
            host.place.within(lambda: ip("route", "add", "default", "via", GATEWAY))
            host.err = output / f"accord-{host.name}.log"

        self.features = ClusterFeatures(stack, NAMES, seed, has_outages=False)
        self.database = Database(stack, output)
        self._dns = stack.enter_context(DnsServer(place=(GATEWAY, 53)))
        self.ca = Pebble(output, self._dns.address, host=GATEWAY, lifetime_s=certificate_lifetime_s)
        stack.enter_context(self.ca.running())
        (output / "root.pem").write_text(self.ca.root())
        self._environ = os.environ | {
            "DAY_OUTPUT": str(output),
            "DAY_SEED": str(seed),
            "DAY_INSTANCES": json.dumps({each.name: each.place.address for each in self.hosts}),
        }
        streams = background(
            [sys.executable, "-m", "soak.day.streams"], output / "streams.log", env=self._environ
        )
        self._streams = stack.enter_context(streams)
        self.release = self.start_release()
        self.autoscaler = Autoscaler(self.hosts)
        stack.callback(self.cluster.end)

    def open(self, release: Path) -> None:
        """Install a release of Accord on every host, and wait until the site works."""
        wait_for_port(HTTP_PORT)
        primary, _ = self.database.wait_until_replicated()
        schema = "CREATE TABLE shop_order (id serial, reference text); CREATE INDEX ON shop_order (reference)"
        assert sql(primary, f"{schema}; CREATE TABLE probe (); SELECT 1", SQL_PORT)
        for name in (SITE, ALIAS):
            self.add_dns_record(name)
        for host in self.hosts:
            self.configure(host)
            host.install(release)
        self.cluster.start()
        for name in (SITE, ALIAS):
            until(lambda: self.certificates(name), f"a certificate for {name}")  # noqa: B023  # It is called at once.
            self.announce(name)
        self.wait_for_writes(primary)

    def configure(self, host: Host) -> None:
        """Write a host's config file, with the backends of the current release."""
        config = CONFIG.format(
            output=self.output,
            name=host.name,
            domains=[SITE, ALIAS],
            backends=self.release.addresses,
            static=self.directory / "static",
            plugins=self.directory / "plugins",
            server=SITE_SERVERS[0],
            databases=[f"{each}:{SQL_PORT}" for each in DATABASE_SERVERS],
            relay_port=RELAY_PORT,
            api_port=API_PORT,
            http_port=HTTP_PORT,
            grpc_port=GRPC_PORT,
        )
        self.cluster.configure(host, self.ca.section + config + self.features.config)

    @contextlib.contextmanager
    def under_load(self) -> Iterator[None]:
        """Run all clients during the block, and let them finish their requests afterwards."""
        command = [LOCUST, "-f", Path(__file__).with_name("locustfile.py"), "--headless", "--only-summary"]
        command += [f"--users={CUSTOMERS}", "--spawn-rate=7", "--stop-timeout=30"]
        environ = self._environ | {"PYTHONPATH": ""}
        with background(command, self.output / "locust.log", env=environ), self.autoscaler.running():
            self._streams.send_signal(signal.SIGUSR1)
            try:
                with self.features.in_use(self.cluster):
                    yield
            finally:
                self._streams.terminate()
                self._streams.wait(WAIT_TIMEOUT_S)

    def start_release(self, defect: str = "") -> Release:
        release = Release(next(self._release_numbers), self._gunicorn, self.hosts, self.output, defect)
        self._stack.callback(release.end)
        release.start()
        return release

    def any_host(self) -> Host:
        return self.rng.choice(self.hosts)

    def add_dns_record(self, name: str) -> None:
        self._dns.records |= {(f"{name}.", "A"): [self.any_host().place.address], (f"{name}.", "AAAA"): []}

    def announce(self, name: str) -> None:
        """Let the customers use a domain."""
        self.domains.append(name)
        (self.output / "domains.new").write_text("\n".join(self.domains))
        (self.output / "domains.new").rename(self.output / "domains.txt")

    def allocated_mib(self, host: Host) -> float:
        """Return the memory that a host's worker has allocated and not freed."""
        options = (
            "--fail",
            "--no-progress-meter",
            "--cacert",
            self.output / "root.pem",
            "--resolve",
            f"{SITE}:443:{host.place.address}",
        )
        return int(run(program("curl"), *options, f"https://{SITE}/allocated?reset").stdout) / 2**20

    def certificates(self, name: str) -> set[str]:
        """Return the serial numbers that the instances present for a name. All certificates must be valid."""
        trust, serials = ssl.create_default_context(cafile=self.output / "root.pem"), set()
        for host in self.hosts:
            plain = socket.create_connection((host.place.address, 443), WAIT_TIMEOUT_S)
            with trust.wrap_socket(plain, server_hostname=name) as sock:
                serials.add(str((sock.getpeercert() or {})["serialNumber"]))
        return serials

    def wait_for_writes(self, primary: str) -> None:
        """Wait until a write through each instance is committed by this database server."""
        write = "INSERT INTO probe DEFAULT VALUES RETURNING host(inet_server_addr())"
        until(
            lambda: all(sql(each.place.address, write) == primary for each in self.hosts),
            f"writes to {primary}",
        )

    def wait_for_success(self, what: str, matches: Callable[[Request], bool] = bool) -> None:
        """Wait until a matching request that begins from now on has succeeded through every instance."""
        since, skipped = time.monotonic(), len(self.journal.read())

        def is_served_by_all() -> bool:
            recent = (each for each in self.journal.read()[skipped:] if each.began > since and not each.error)
            return len({each.instance for each in recent if matches(each)}) == len(self.hosts)

        until(is_served_by_all, f"{what} through every instance")
