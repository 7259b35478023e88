"""Backends that are still starting take no traffic from a healthy one."""

import os
import signal

import pytest

from e2e.conftest import Make
from harness.daemons.daemon import Backend, until
from harness.dns_server import DnsServer


@pytest.mark.heavy
def test_starting_backends_cause_no_panic(daemon: Make, backends: list[Backend]) -> None:
    old = backends[0]
    config = (
        '[listener.web]\naddress = "127.0.0.1:{port}"\n[upstream.app]\n'
        'retries = { attempts = 1 }\nhealth = { path = "/", interval = "200ms", timeout = "10s" }\n'
    )
    with DnsServer(ttl=1) as dns:
        dns.records = {("app.test.", "A"): ["127.0.0.1"]}
        first = f'backends = ["app.test:{old.port}"]\n'
        one = daemon(config + first, node=f'resolver = ["{dns.address}"]').start()

        def unhealthy() -> int:
            listed = one.admin("/v1/upstreams/app").json()["backends"]
            paths = (f"/v1/upstreams/app/backends/{each['address']}" for each in listed)
            found = (each for path in paths for each in one.admin(path).json()["endpoints"])
            return sum(each["health"] == "unhealthy" for each in found)

        def serves_with_others(count: int) -> None:
            until(lambda: unhealthy() == count, f"{count} endpoints fail their check")
            one.tick()
            assert {one.ask().text for _ in range(12)} == {old.name}
            assert one.admin("/v1/upstreams/app").json()["panic"] is False
            metrics = one.admin("/metrics").text
            assert 'lb_upstream_panic{upstream="app"} 0' in metrics
            assert "starting" not in metrics

        dns.records = {("app.test.", "A"): [f"127.0.0.{n}" for n in (1, 2, 3, 4)]}
        serves_with_others(3)
        one.write(config + first.replace("]", ', { address = "127.0.0.1:1", weight = 50 }]'))
        one.send(signal.SIGHUP)
        serves_with_others(4)
        os.kill(one.controller(), signal.SIGKILL)
        one.ready()
        serves_with_others(4)
        one.send(signal.SIGUSR2)
        one.wait_upgraded()
        serves_with_others(4)
