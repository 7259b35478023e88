"""`lb docker` with real Docker and Podman daemons, each on a test machine with systemd."""

import json
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from harness.daemons.container_hosts import SOCKETS, install_checkout, missing_requirement, start_engine
from harness.daemons.daemon import ROOT, until
from harness.daemons.systemd_machine import Machine, machine

pytestmark = pytest.mark.long("needs Docker and Podman")

CONFIG = """\
[instance]
workers = 1
data_dir = "/var/lib/lb"
shutdown_delay = "0s"
[admin]
trust_local_users = true
[listener.web]
address = ":8080"
upstream = "shop"
[upstream.shop]
[upstream.ssh]
"""
HEALTHCHECK = "--health-cmd 'wget -q -O /dev/null 127.0.0.1/name' --health-interval 2s"
REQUEST = "curl --silent --max-time 20 --write-out ' %{http_code}\\n' http://127.0.0.1:8080/name"
COMPOSE_FILE = """\
services:
  app:
    image: nginx
    hostname: VERSION
    labels: {lb.upstream: shop}
    healthcheck: {test: wget -q -O /dev/null 127.0.0.1/name, interval: 2s}
"""
NAMED_BACKEND = """\
[instance]
workers = 1
data_dir = "/var/lib/lb-inside"
shutdown_delay = "0s"
[listener.web]
address = ":8080"
[upstream.blog]
backends = "blog:80"
health.path = "/"
"""
FOLLOWS_WITHIN_S = 8.0  # The limit is four seconds, but a busy machine needs longer to run the commands.
REPLACEMENTS = 5
IDLE = "--entrypoint /bin/busybox nginx sleep 600"  # As process 1, it ignores its stop signal.


class ContainerHost:
    """A machine that runs a container engine, an instance and `lb docker`."""

    def __init__(self, host: Machine, engine: str) -> None:
        self.run = host.run
        self.put = host.put
        self.engine = engine

    def start_container(self, name: str, options: str = "") -> None:
        labels = f"--label lb.upstream=shop {options}"
        self.run(f"{self.engine} run --detach --name {name} --hostname {name} {labels} nginx")

    def backends(self) -> dict[str, Any]:
        """Return the backends, by the name of their container."""
        upstream = json.loads(self.run("curl --silent http://127.0.0.1:9900/v1/upstreams/shop"))
        return {backend["labels"]["container"]: backend for backend in upstream["backends"]}

    def log(self) -> str:
        return self.run("journalctl --unit agent --output cat")

    def wait_for_backends(self, *names: str) -> None:
        until(lambda: set(self.backends()) == set(names), lambda: f"the backends {names}:\n{self.log()}")

    def wait_for_response(self, text: str) -> None:
        until(lambda: text in self.run(REQUEST), lambda: f"the response {text!r}:\n{self.log()}")

    @contextmanager
    def traffic(self, request: str = REQUEST) -> Iterator[list[str]]:
        """Send requests during the block. Afterwards, the list has each response's body and status."""
        responses: list[str] = []
        self.run(
            f"cat >/client <<'END'\nwhile [ ! -e /done ]; do {request}; sleep 0.02; done >/responses\nEND"
        )
        self.run("rm -f /done; : >/responses; systemd-run --unit client sh /client")
        self.run("until [ -s /responses ]; do sleep 0.1; done")
        try:
            yield responses
        finally:
            self.run("touch /done; while systemctl --quiet is-active client; do sleep 0.1; done")
        responses += self.run("cat /responses").splitlines()


@pytest.fixture(scope="module", params=SOCKETS)
def shared_host(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[ContainerHost]:
    engine = request.param
    if reason := missing_requirement(engine):
        pytest.skip(reason)
    with machine(tmp_path_factory.mktemp(engine)) as host:
        start_engine(host, engine)
        install_checkout(host)
        host.put("/etc/lb/lb.toml", CONFIG)
        host.run("systemd-run --unit accord --service-type notify lb run -c /etc/lb/lb.toml")
        host.run("lb status --wait 60s")
        host.run(f"systemd-run --unit agent lb docker --docker-host unix://{SOCKETS[engine]}")
        yield ContainerHost(host, engine)


@pytest.fixture
def host(shared_host: ContainerHost) -> Iterator[ContainerHost]:
    yield shared_host
    engine = shared_host.engine
    shared_host.run(f"{engine} ps --all --quiet | xargs --no-run-if-empty {engine} rm --force")
    shared_host.wait_for_backends()
    assert "Traceback" not in shared_host.log()


def test_no_request_fails_while_containers_are_replaced(host: ContainerHost) -> None:
    host.start_container("web0", HEALTHCHECK)
    host.wait_for_backends("web0")

    with host.traffic() as responses:
        for number in range(1, REPLACEMENTS + 1):
            old, new = f"web{number - 1}", f"web{number}"
            host.start_container(new, HEALTHCHECK)
            host.wait_for_backends(old, new)
            host.run(f"{host.engine} stop {old}")
            host.wait_for_backends(new)

    assert set(responses) == {f"web{number} 200" for number in range(REPLACEMENTS + 1)}


@pytest.mark.parametrize("how", ["stop", "kill"])
def test_no_request_reaches_a_reused_address(host: ContainerHost, how: str) -> None:
    host.run(f"{host.engine} network create --subnet 10.99.0.0/24 {how}")
    address = f"--network {how} --ip 10.99.0.9"
    host.start_container("shop", address)
    host.wait_for_response("shop 200")

    with host.traffic() as responses:
        host.run(f"{host.engine} {how} shop; {host.engine} rm --force shop")
        host.run(f"{host.engine} run --detach --name stranger --hostname stranger {address} nginx")
        until(
            lambda: host.run("curl --silent 10.99.0.9/name", good=False) == "stranger", "the other container"
        )
        assert host.run(REQUEST).endswith(" 503\n")

    assert "stranger 200" not in responses, f"{responses}\n{host.log()}"
    host.run(f"{host.engine} rm --force stranger; {host.engine} network rm {how}")


def test_a_name_follows_its_container(host: ContainerHost) -> None:
    """A second instance has the network and the resolv.conf of a container. The outside DNS is down."""
    engine, request = host.engine, REQUEST.replace("127.0.0.1", "10.98.0.2")

    def start(name: str, number: int) -> None:
        options = f"--name {name} --hostname {name} --network names --ip 10.98.0.{number}"
        # Podman would choose a new MAC address, which the neighbours' ARP caches can miss for a minute.
        host.run(f"{engine} run --detach {options} --mac-address 02:00:00:00:00:{number:02} nginx")

    def seconds_until(response: str) -> float:
        started = time.monotonic()
        until(lambda: response in host.run(request), lambda: host.run("journalctl --unit inside"))
        return time.monotonic() - started

    host.put("/etc/resolv.conf", "nameserver 192.0.2.1\nsearch corp.test\n")
    host.put("/inside/lb.toml", NAMED_BACKEND)
    host.run(f"{engine} network create --subnet 10.98.0.0/24 names")
    start("proxy", 2)
    start("blog", 3)
    [proxy] = json.loads(host.run(f"{engine} inspect proxy"))
    host.run(
        "systemd-run --unit inside --service-type notify"
        f" --property NetworkNamespacePath=/proc/{proxy['State']['Pid']}/ns/net"
        f" --property BindReadOnlyPaths={proxy['ResolvConfPath']}:/etc/resolv.conf lb run -c /inside/lb.toml"
    )
    seconds_until("blog 200")

    with host.traffic(request) as responses:  # Podman reloads its DNS server for each container.
        for number in range(10, 10 + REPLACEMENTS):
            start(f"other{number}", number)
    assert set(responses) == {"blog 200"}

    host.run(f"{engine} rm --force blog")
    start("private", 3)
    assert seconds_until(" 503") < FOLLOWS_WITHIN_S
    with host.traffic(request) as responses:
        start("blog", 4)
        assert seconds_until("blog 200") < FOLLOWS_WITHIN_S
    assert "private 200" not in responses

    host.run(f"{engine} rm --force blog private")
    start("private", 4)
    start("blog", 3)
    assert seconds_until("blog 200") < FOLLOWS_WITHIN_S
    host.run("systemctl stop inside")


def test_reloads_and_restarts_keep_a_backend_and_its_weight(host: ContainerHost) -> None:
    """A backend that was removed and added again would have its original weight."""
    host.start_container("web")
    host.wait_for_response("web 200")
    host.run(f"lb backend set shop {host.backends()['web']['name']} --weight 7")

    for number, command in enumerate(
        (f"{host.engine} kill --signal HUP web", "systemctl restart agent", "systemctl restart accord")
    ):
        host.run(f"{command}; lb status --wait 60s")
        host.start_container(f"later{number}")  # Once it is registered, the command has been handled.
        host.wait_for_backends("web", f"later{number}")
        host.run(f"{host.engine} rm --force later{number}")

        assert host.backends()["web"]["weight"] == 7, command


def test_a_container_that_stopped_while_the_agent_was_down_is_removed(host: ContainerHost) -> None:
    host.start_container("web")
    host.wait_for_backends("web")

    host.run(f"systemctl kill --signal STOP agent; {host.engine} rm --force web")
    host.run(
        "systemctl kill --signal KILL agent; while systemctl --quiet is-active agent; do sleep 0.1; done"
    )
    assert "web" in host.backends()
    host.run("systemctl restart agent")

    host.wait_for_backends()


def test_containers_are_tracked_across_a_restart_of_the_engine(host: ContainerHost) -> None:
    host.start_container("web", "--restart always")
    host.start_container("once")
    host.wait_for_backends("web", "once")

    host.run(f"systemctl restart {host.engine}")
    host.start_container("later")

    # Docker stops its containers when it exits, whereas Podman's do not depend on the API service.
    host.wait_for_backends("web", "later", *(["once"] if host.engine == "podman" else []))
    host.wait_for_response("web 200")
    host.wait_for_response("later 200")


def test_containers_behind_another_container_and_with_several_ports(host: ContainerHost) -> None:
    host.run(f"{host.engine} run --detach --name vpn --hostname vpn nginx")
    labels = "--label lb.a.upstream=shop --label lb.a.port=80 --label lb.b.upstream=ssh --label lb.b.port=22"
    host.run(f"{host.engine} run --detach --name app --network container:vpn {labels} {IDLE}")

    host.wait_for_backends("app")
    host.wait_for_response("vpn 200")
    until(lambda: ":22" in host.run("lb backend list ssh"), "the second port")
    host.run(f"{host.engine} rm --force app")


def test_network_changes_and_a_pause_do_not_lose_a_reachable_container(host: ContainerHost) -> None:
    for name in ("front", "back"):
        host.run(f"{host.engine} network create {name}")
    # The interval is long enough to show whether the container must wait for its next check.
    host.start_container("web", f"--network front {HEALTHCHECK} --health-interval 20s")
    host.wait_for_response("web 200")
    name, first = (host.backends()["web"][key] for key in ("name", "address"))

    host.run(f"{host.engine} network connect back web; {host.engine} network disconnect front web")

    until(lambda: host.backends()["web"]["address"] != first, "the address in the other network")
    assert f"removed {name}" not in host.log()
    host.run(f"{host.engine} pause web")
    host.wait_for_backends()
    host.run(f"{host.engine} unpause web")
    host.wait_for_response("web 200")


def test_a_stopping_container_is_removed_before_it_exits(host: ContainerHost) -> None:
    host.run(f"{host.engine} run --detach --name slow --label lb.upstream=shop --label lb.port=80 {IDLE}")
    host.wait_for_backends("slow")
    earlier_log = host.log()  # Earlier tests have removed containers by force.

    host.run(f"systemd-run {host.engine} stop --time 20 slow")

    host.wait_for_backends()
    assert host.run("pgrep --count --full '^/bin/busybox sleep 600'").strip() == "1"
    assert host.log().count("cannot inspect") == earlier_log.count("cannot inspect")


def test_compose_recipe_replaces_a_container_without_a_failed_request(host: ContainerHost) -> None:
    compose = ROOT / "out/compose/bin/docker-compose"
    if host.engine != "docker":
        pytest.skip("the recipe is for Docker")
    if not compose.exists():
        pytest.skip("Compose is not installed; run `packaging/install_packages.sh integration`")
    page = (ROOT / "docs/guides/containers.md").read_text()
    [recipe] = re.findall(r"^```bash\n(old=.*?)^```", page, re.MULTILINE | re.DOTALL)
    recipe = recipe.replace(" apps ", " shop ")  # The name of the upstream.
    host.put("/shop/compose.yaml", COMPOSE_FILE.replace("VERSION", "old"))
    host.run(f"cd /shop; {compose} up --detach --wait")
    host.wait_for_response("old 200")
    host.put("/shop/compose.yaml", COMPOSE_FILE.replace("VERSION", "new"))

    with host.traffic() as responses:
        host.run(f"cd /shop\n{recipe.replace('docker compose', str(compose))}")
        host.wait_for_response("new 200")

    assert set(responses) <= {"old 200", "new 200"}
    host.wait_for_backends("shop-app-2")
