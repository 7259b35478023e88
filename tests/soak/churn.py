"""The changes that a busy cluster goes through, in rounds that each stand for about one minute."""

import itertools
import uuid
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from harness.daemons.daemon import Backend, Daemon
from harness.dns_server import DnsServer
from harness.many_certificates import issue

BACKENDS, LOCKS, BLOCKS, RELOADS = 25, 25, 10, 2  # Changes per round.
CONFIG = """
[listener.web]
address = "127.0.0.1:{{port}}"
upstream = "app"
plugins = [{{ use = "headers", response = {{ set = {{ x-version = "{version}" }} }} }}]

[listener.secure]
address = "unix:{directory}/secure.sock"
tls = {{ cert = "{certificate}", key = "{certificate}" }}
upstream = "app"

[route.changing]
path = "/changing"
upstream = "changing"

[upstream.app]
backends = ["{backend}"]
health = {{ path = "/healthz", interval = "1s" }}

[upstream.changing]
backends = ["127.0.0.1:9"]
health = {{ path = "/healthz", interval = "1s" }}

[upstream.named]
backends = ["app.test:{backend_port}"]
health = {{ path = "/healthz", interval = "1s" }}
timeouts.connect = "{connect_s}s"
"""


class Churn:
    """Makes changes that leave the config and the registry as large as they were."""

    def __init__(self, directory: Path, backend: Backend, dns: DnsServer) -> None:
        self._directory, self._backend, self._dns = directory, backend, dns
        self._numbers = itertools.count(1)
        issue(directory, 0)
        self._change_dns()

    def config(self, instance: Daemon, version: int = 1) -> str:
        """Return the listeners, routes and upstreams of an instance. They differ by `version`."""
        return CONFIG.format(
            version=version,
            connect_s=1 + version % 2,
            directory=instance.directory,
            certificate=self._directory / "s0.pem",
            backend=self._backend.address,
            backend_port=self._backend.port,
        )

    def run_round(self, instances: Sequence[Daemon]) -> None:
        """Make one round of changes, spread over the instances."""
        turns = itertools.cycle(instances)
        self._change_dns()
        issue(self._directory, 0)
        paths = [f"/v1/upstreams/changing/backends/{self._new_address(127)}:9" for _ in range(BACKENDS)]
        for path in paths:
            call(next(turns), "PUT", path, {})
        for _ in range(LOCKS):
            path = f"/v1/locks/job-{next(self._numbers)}"
            token = call(next(turns), "PUT", path, {"owner": "churn", "ttl": "60s"})["token"]
            call(next(turns), "DELETE", f"{path}?token={token}")
        for _ in range(BLOCKS):
            call(next(turns), "PUT", f"/v1/clients/{self._new_address(10)}/block?for=1s")
        for _ in range(RELOADS):
            self._reload(instances)
        for instance in instances:
            self._observe(instance)
        for path in paths:
            call(next(turns), "DELETE", path)

    def _new_address(self, network: int) -> str:
        high, low = divmod(next(self._numbers), 250)
        return f"{network}.{1 + high // 250}.{high % 250}.{1 + low}"

    def _change_dns(self) -> None:
        self._dns.records = {("app.test.", "A"): ["127.0.0.1", self._new_address(127)]}

    def _reload(self, instances: Sequence[Daemon]) -> None:
        version = next(self._numbers)
        for instance in instances:
            header = instance.config.partition("\n[listener.web]")[0]
            instance.write(header + self.config(instance, version))
            call(instance, "POST", "/v1/config/reload")

    def _observe(self, instance: Daemon) -> None:
        """Send requests as clients and monitoring do, including some that fail."""
        assert instance.ask().status == 200
        assert instance.ask("/changing").status in (502, 503)
        for path in ("/metrics", "/v1/status", "/v1/overview", "/v1/upstreams"):
            assert instance.admin(path).status == 200
        assert instance.admin("/v1/upstreams/missing").status == 404


def call(instance: Daemon, method: str, path: str, body: object = None) -> Any:
    """Make an admin API call that must succeed, with an idempotency key as the CLI sends."""
    response = instance.admin(path, method, body=body, fields={"Idempotency-Key": uuid.uuid4().hex})
    assert response.status in (200, 201), f"{method} {path}: {response.text}"
    return response.json()
