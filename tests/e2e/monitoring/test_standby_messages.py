"""With real keepalived, an outage on one member is critical only if that member has clients."""

import os
import socket
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import pytest
from soak.keepalived import CONFIG, IPV6, Machine, failover_cluster

from harness.waiting import until
from harness.webhook import Receiver

pytestmark = [
    pytest.mark.long("it waits for several alarms in real time"),
    pytest.mark.needs("keepalived", "curl"),
    pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root"),
    pytest.mark.timeout(600),
]

PATIENCE_S = 90.0
# Each machine has its own backends on these loopback ports. `spare` keeps working, so all members stay ready.
PORTS = {"shop": 9001, "blog": 9002, "mail": 9003, "login": 9004, "spare": 9005}
MAIL_PORT = 25
TABLES = f"""
[listener.mail]
address = ":{MAIL_PORT}"
protocol = "tcp"
upstream = "mail"
[route.private]
path = "/private"
upstream = "spare"
plugins = {{ use = "forward_auth", upstream = "login", path = "/check" }}
""" + "".join(
    f'[upstream.{name}]\nbackends = "127.0.0.1:{port}"\nhealth.type = "tcp"\n' for name, port in PORTS.items()
)


def expect_messages(receivers: Sequence[Receiver], machine: Machine, **severities: list[str]) -> None:
    """Wait until the messages that each upstream is down on `machine` have had just these severities."""

    def sent(upstream: str) -> set[str]:
        events = [event for each in receivers for body in each.messages for event in body["events"]]
        return {
            each["severity"] for each in events if f"{upstream} is down on {machine.name}:" in each["summary"]
        }

    until(
        lambda: all(sent(name) == set(expected) for name, expected in severities.items()),
        lambda: f"{severities} in {[body['text'] for each in receivers for body in each.messages]}",
        PATIENCE_S,
    )


def visit(port: int) -> None:
    with socket.create_connection(("127.0.0.1", port), PATIENCE_S) as sock, suppress(ConnectionError):
        sock.sendall(b"GET /private HTTP/1.1\r\nHost: shop\r\n\r\n")
        sock.recv(1)


def test_severity_follows_the_virtual_address_and_the_clients(tmp_path: Path) -> None:
    with failover_cluster(tmp_path) as cluster, ExitStack() as stack:
        cluster.settled_holder()
        receivers, backends = [], {}
        for each in cluster.machines:
            receivers.append(stack.enter_context(each.place.within(Receiver)))
            for name, port in PORTS.items():
                listen = partial(socket.create_server, ("127.0.0.1", port), backlog=1024)
                backends[each, name] = stack.enter_context(each.place.within(listen))
        for each, receiver in zip(cluster.machines, receivers, strict=True):
            (each.directory / "lb.toml").write_text(CONFIG + TABLES + receiver.config)
            reloaded = each.lb("reload")
            assert reloaded.returncode == 0, reloaded.stderr
        holder = cluster.settled_holder()
        standby = next(each for each in cluster.machines if not each.holds() and not each.holds(IPV6))
        both = ["warning", "critical"]

        backends[holder, "blog"].close()
        for name in ("shop", "mail", "login"):
            backends[standby, name].close()
        expect_messages(receivers, holder, blog=["critical"])
        expect_messages(receivers, standby, shop=["warning"], mail=["warning"], login=["warning"])

        standby.place.within(partial(visit, 80))
        expect_messages(receivers, standby, shop=["warning"], mail=["warning"], login=both)
        standby.place.within(partial(visit, MAIL_PORT))
        expect_messages(receivers, standby, shop=["warning"], mail=both)

        for each in cluster.machines:
            if each is not standby:
                each.keepalived.terminate()
        expect_messages(receivers, standby, shop=both)
        expect_messages(receivers, holder, blog=both)
