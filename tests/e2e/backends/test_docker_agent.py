"""`lb docker` between a real instance and a server that replays what a real Docker daemon reported."""

import json
import os
import signal
import socket
import socketserver
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

import pytest

from discovery.container_recordings import ENGINES, EXPECTED_PORTS, load_steps
from harness.daemons.daemon import TOKEN, WAIT_TIMEOUT_S, Daemon, free_ports, until
from harness.daemons.fork_server import fork_server
from lb.cli.traffic.docker import LIST_INTERVAL_S

AGENT_TOKEN = "the-token-of-the-container-hosts"
CONFIG = f"""
[[admin.tokens]]
name = "ops"
token = "{TOKEN}"
role = "admin"
[[admin.tokens]]
name = "hosts"
token = "{AGENT_TOKEN}"
role = "register"
upstreams = ["app", "apps"]
sites = ["apps"]
networks = ["127.0.0.1"]
weight_max = 5
[listener.web]
address = "127.0.0.1:{{port}}"
upstream = "app"
[upstream.app]
[site.apps]
runtime_hosts.allow = "*.apps.example.com"
runtime_hosts.own_backends = true
tls = false
"""
BACKENDS = "/v1/upstreams/app/backends"


class ReplayedDocker(socketserver.ThreadingUnixStreamServer):
    """Serves the list and the details of the current step, and sends the events of each new step."""

    def __init__(self, path: Path) -> None:
        super().__init__(str(path), ReplayHandler)
        self.url = f"unix://{path}"
        self.step: dict[str, Any] = {"list": [], "details": {}}
        self.is_down = False
        self.now: float | None = None  # The Unix time for the Date header, if there is one.
        self.lock = threading.Lock()
        self.history = b""
        self.served: set[str] = set()  # The paths that have received a response.
        self.failing: set[str] = set()  # The paths that return 500.
        self.subscribers: list[socket.socket] = []

    def play(self, step: dict[str, Any]) -> None:
        events = b"".join(json.dumps(event).encode() + b"\n" for event in step["events"])
        with self.lock:
            self.step = step
            self.history += events
            for subscriber in self.subscribers:
                with suppress(OSError):
                    subscriber.sendall(events)

    def go_down(self) -> None:
        with self.lock:
            self.is_down = True
            for subscriber in self.subscribers:
                with suppress(OSError):
                    subscriber.shutdown(socket.SHUT_RDWR)


class ReplayHandler(BaseHTTPRequestHandler):
    server: ReplayedDocker

    def do_GET(self) -> None:
        docker = self.server
        documents = {f"/containers/{key}/json": details for key, details in docker.step["details"].items()}
        documents |= {"/containers/json": docker.step["list"], "/info": {"Name": "host1"}}
        documents |= {f"/images/{key}/json": each for key, each in docker.step.get("images", {}).items()}
        with suppress(OSError):
            if docker.is_down:
                return
            if self.path.startswith("/events?"):
                with docker.lock:
                    self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n" + docker.history)
                    docker.subscribers.append(self.connection)
                self.rfile.read()
                return
            status = 500 if self.path in docker.failing else 200 if self.path in documents else 404
            date = f"Date: {self.date_time_string(docker.now)}\r\n" if docker.now else ""
            body = json.dumps(documents.get(self.path))
            self.wfile.write(f"HTTP/1.0 {status} \r\n{date}\r\n{body}".encode())
            docker.served.add(self.path)


class Agent:
    """A running `lb docker` with a register token."""

    def __init__(self, log_path: Path, *options: str) -> None:
        self._log_path = log_path
        with log_path.open("wb") as log:
            words, environ = ["docker", "--advertise", "127.0.0.1", *options], {"LB_TOKEN": AGENT_TOKEN}
            self.process = fork_server().start(words, log_path.parent, environ, log.fileno(), log.fileno())

    def log(self) -> str:
        return self._log_path.read_text()

    def wait_for_log(self, text: str) -> None:
        until(lambda: text in self.log(), lambda: f"{text!r} in:\n{self.log()}")

    def stop(self) -> int:
        if self.process.poll() is None:
            os.kill(self.process.pid, signal.SIGTERM)
        return self.process.wait(WAIT_TIMEOUT_S)


StartAgent = Callable[..., Agent]


@pytest.fixture(scope="module")
def shared_instance(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    daemon = Daemon(tmp_path_factory.mktemp("instance"), CONFIG, workers=1)
    daemon.token = TOKEN
    try:
        yield daemon.start()
    finally:
        daemon.end()


@pytest.fixture
def instance(shared_instance: Daemon) -> Daemon:
    for name in backends(shared_instance):
        assert shared_instance.admin(f"{BACKENDS}/{name}", "DELETE").status == 200
    return shared_instance


@pytest.fixture
def docker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ReplayedDocker]:
    with ReplayedDocker(tmp_path_factory.mktemp("docker") / "api.sock") as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        yield server
        server.go_down()
        server.shutdown()
        thread.join(WAIT_TIMEOUT_S)


@pytest.fixture
def start_agent(instance: Daemon, docker: ReplayedDocker, tmp_path: Path) -> Iterator[StartAgent]:
    with ExitStack() as stack:

        def start(*options: str) -> Agent:
            log_path = tmp_path / f"agent{len(list(tmp_path.iterdir()))}.log"
            agent = Agent(
                log_path, *options, "--docker-host", docker.url, "--admin", f"127.0.0.1:{instance.admin_port}"
            )
            stack.callback(agent.stop)
            return agent

        yield start


def backends(instance: Daemon) -> dict[str, Any]:
    return {each["name"]: each for each in instance.admin("/v1/upstreams/app").json()["backends"]}


def wait_for_ports(instance: Daemon, agent: Agent, expected: set[int]) -> None:
    wanted = {f"127.0.0.1:{port}" for port in expected}
    until(
        lambda: {each["address"] for each in backends(instance).values()} == wanted,
        lambda: f"the backends {wanted}:\n{agent.log()}",
    )


def step_with_labels(labels: dict[str, str]) -> dict[str, Any]:
    """Return the step that starts the container `web`, with additional labels."""
    step: dict[str, Any] = load_steps("docker")["start"]
    [details] = step["details"].values()
    details["Config"]["Labels"] |= labels
    return step


@pytest.mark.parametrize("engine", ENGINES)
def test_the_registry_follows_the_containers(
    instance: Daemon, docker: ReplayedDocker, start_agent: StartAgent, engine: str
) -> None:
    agent = start_agent()
    agent.wait_for_log("registering the containers of host1")

    for name, step in load_steps(engine).items():
        docker.play(step)
        if (engine, name) != ("podman", "begin to stop"):  # Podman has no event for this.
            wait_for_ports(instance, agent, EXPECTED_PORTS[name])

    assert agent.stop() == 0
    assert "cannot" not in agent.log()


def test_a_container_whose_image_claims_another_ones_upstream_is_skipped(
    instance: Daemon, docker: ReplayedDocker, start_agent: StartAgent
) -> None:
    step = step_with_labels({})
    [own] = step["details"].values()
    labels, other_id = own["Config"]["Labels"], "f" * 64
    own["Image"] = "plain"
    other = {"Name": "/other", "Image": "labelled", "Config": own["Config"] | {"Image": "third-party"}}
    step["details"][other_id] = own | other
    step["list"].insert(0, {"Id": other_id, "Labels": labels})
    step["images"] = {"plain": {"Config": {"Labels": None}}, "labelled": {"Config": {"Labels": labels}}}
    docker.play(step)

    agent = start_agent()

    agent.wait_for_log("skipping container other: only its image sets lb.upstream to app")
    wait_for_ports(instance, agent, {8001})
    assert [each["labels"]["container"] for each in backends(instance).values()] == ["web"]


def test_a_restart_keeps_operator_changes_and_removes_only_this_hosts_stale_backends(
    instance: Daemon, docker: ReplayedDocker, start_agent: StartAgent
) -> None:
    docker.play(step_with_labels({"lb.weight": "2"}))
    first = start_agent()
    wait_for_ports(instance, first, {8001})
    [(name, backend)] = backends(instance).items()
    assert (backend["weight"], backend["labels"]) == (2, {"agent": "host1", "container": "web"})
    instance.admin(f"{BACKENDS}/{name}?force=true", "PATCH", body={"weight": 9, "state": "draining"})
    assert first.stop() == 0
    for host, port in (("host1", 1), ("host2", 2)):
        body = {"address": f"127.0.0.1:{port}", "ttl": "1h", "labels": {"agent": host}}
        assert instance.admin(f"{BACKENDS}/{host}-old", "PUT", body=body).status == 201

    second = start_agent()

    wait_for_ports(instance, second, {8001, 2})
    assert second.stop() == 0
    assert (backends(instance)[name]["weight"], backends(instance)[name]["state"]) == (9, "draining")


def test_renewals_continue_without_docker_and_missed_changes_are_applied_later(
    instance: Daemon, docker: ReplayedDocker, start_agent: StartAgent
) -> None:
    steps = load_steps("docker")
    docker.play(steps["start"])
    agent = start_agent()
    wait_for_ports(instance, agent, {8001})

    docker.go_down()
    agent.wait_for_log("known containers stay registered")
    [name] = backends(instance)
    instance.admin(f"{BACKENDS}/{name}", "DELETE")  # The next renewal finds that the lease is gone.
    wait_for_ports(instance, agent, {8001})
    docker.play(steps["start slow"] | {"events": []})
    docker.is_down = False

    wait_for_ports(instance, agent, {8003})
    agent.wait_for_log("connected to Docker")


def test_a_health_result_that_podman_stores_after_its_event_is_noticed(
    instance: Daemon, docker: ReplayedDocker, start_agent: StartAgent
) -> None:
    steps = load_steps("podman")
    healthy = steps["become healthy"]
    event = [each for each in healthy["events"] if each["Action"] == "health_status"][-1]
    agent = start_agent()
    agent.wait_for_log("registering the containers of host1")

    docker.play({"events": [event], "list": [], "details": steps["start unhealthy"]["details"]})
    until(lambda: f"/containers/{event['Actor']['ID']}/json" in docker.served, "the first inspection")
    docker.play({"events": [], "list": [], "details": healthy["details"]})

    until(lambda: backends(instance), agent.log, LIST_INTERVAL_S - 5)  # Before the next full list.


def test_a_container_that_cannot_be_inspected_keeps_its_backend_and_does_not_block_others(
    instance: Daemon, docker: ReplayedDocker, start_agent: StartAgent
) -> None:
    stuck, other = load_steps("docker")["start"], load_steps("docker")["start slow"]
    [stuck_id] = stuck["details"]
    body = {"address": "127.0.0.1:8001", "ttl": "1h", "labels": {"agent": "host1"}}
    instance.admin(f"{BACKENDS}/host1-{stuck_id[:12]}", "PUT", body=body)
    docker.failing.add(f"/containers/{stuck_id}/json")
    docker.play(other | {"list": stuck["list"] + other["list"]})

    agent = start_agent()

    agent.wait_for_log(f"cannot inspect container {stuck_id}")
    wait_for_ports(instance, agent, {8001, 8003})


@pytest.mark.parametrize("damage", [{"State": None}, {"State": {"Status": "running", "StartedAt": "never"}}])
def test_a_container_with_invalid_details_does_not_block_others(
    instance: Daemon, docker: ReplayedDocker, start_agent: StartAgent, damage: dict[str, Any]
) -> None:
    invalid, other = load_steps("docker")["start"], load_steps("docker")["start slow"]
    [(invalid_id, details)] = invalid["details"].items()
    other["details"][invalid_id] = details | damage
    docker.play(other | {"list": invalid["list"] + other["list"]})

    agent = start_agent()

    agent.wait_for_log(f"cannot inspect container {invalid_id}")
    wait_for_ports(instance, agent, {8003})
    assert "cannot read the containers" not in agent.log()


def test_a_container_that_ignores_its_stop_signal_is_registered_again(
    instance: Daemon, docker: ReplayedDocker, start_agent: StartAgent
) -> None:
    agent, step = start_agent(), load_steps("docker")["reload"]
    [kill] = [event for event in step["events"] if event["Action"] == "kill"]
    docker.now = kill["timeNano"] / 1e9
    docker.play(step)
    wait_for_ports(instance, agent, {8001})
    [details] = step["details"].values()
    details["Config"]["StopSignal"] = kill["Actor"]["Attributes"]["signal"] = "15"
    docker.play(step)
    wait_for_ports(instance, agent, set())

    docker.now += 3600
    docker.play(step)  # The event causes an inspection, as the periodic list would.

    wait_for_ports(instance, agent, {8001})


def test_a_backend_loses_its_old_address_if_the_new_one_is_refused(
    instance: Daemon, docker: ReplayedDocker, start_agent: StartAgent
) -> None:
    step = step_with_labels({"lb.weight": "6"})  # The token's weight_max is 5.
    [container_id] = step["details"]
    body = {"address": "127.0.0.1:7999", "ttl": "1h", "labels": {"agent": "host1"}}
    assert instance.admin(f"{BACKENDS}/host1-{container_id[:12]}", "PUT", body=body).status < 300
    docker.play(step)

    agent = start_agent()

    agent.wait_for_log("cannot register container web")
    wait_for_ports(instance, agent, set())


def test_a_refused_host_name_does_not_delay_other_backends(
    instance: Daemon, docker: ReplayedDocker, start_agent: StartAgent
) -> None:
    names = "foreign.example.org,blog.apps.example.com"
    docker.play(step_with_labels({"lb.upstream": "apps", "lb.host": names}))

    agent = start_agent()

    agent.wait_for_log("for blog.apps.example.com")
    assert instance.admin("/v1/hosts/blog.apps.example.com").json()["backends"]
    assert "cannot register container web: foreign.example.org cannot be added" in agent.log()
    assert "cannot update the backends" not in agent.log()
    assert agent.stop() == 0
    for backend in instance.admin("/v1/upstreams/apps").json()["backends"]:
        instance.admin(f"/v1/upstreams/apps/backends/{backend['name']}", "DELETE")


def test_large_labels_of_another_container_do_not_stop_the_agent(
    instance: Daemon, docker: ReplayedDocker, start_agent: StartAgent
) -> None:
    agent, steps = start_agent(), load_steps("docker")
    agent.wait_for_log("registering the containers of host1")
    large = {"Type": "container", "Action": "create", "Actor": {"Attributes": {"sbom": "x" * 900_000}}}

    docker.play(steps["start"] | {"events": [large, *steps["start"]["events"]]})

    wait_for_ports(instance, agent, {8001})
    assert agent.stop() == 0
    assert "cannot" not in agent.log()


def test_a_second_host_with_the_same_name_is_reported(instance: Daemon, start_agent: StartAgent) -> None:
    agent = start_agent()
    agent.wait_for_log("registering the containers of host1")

    body = {"address": "127.0.0.1:1", "ttl": "1h", "labels": {"agent": "host1"}}
    instance.admin(f"{BACKENDS}/host1-0123456789ab", "PUT", body=body)

    agent.wait_for_log("give each host its own --name")


def test_the_next_instance_is_used_if_one_is_down_or_unresponsive(
    instance: Daemon, docker: ReplayedDocker, start_agent: StartAgent
) -> None:
    docker.play(load_steps("docker")["start"])
    with socket.create_server(("127.0.0.1", 0)) as unresponsive:
        ports = (*free_ports(1), unresponsive.getsockname()[1])

        agent = start_agent(*(f"--admin=127.0.0.1:{port}" for port in ports))

        wait_for_ports(instance, agent, {8001})
    assert agent.log().count(f"switched to the instance at 127.0.0.1:{instance.admin_port}") == 1


@pytest.mark.parametrize(
    ("labels", "message"),
    [
        ({"lb.port": "http"}, 'skipping container web: the label lb.port is "http"; set it to an integer'),
        ({"lb.weight": "6"}, 'cannot register container web: the token "hosts" allows a weight of at most 5'),
    ],
)
def test_a_bad_container_is_logged_once_and_does_not_affect_others(
    instance: Daemon, docker: ReplayedDocker, start_agent: StartAgent, labels: dict[str, str], message: str
) -> None:
    bad, good = step_with_labels(labels), load_steps("docker")["start slow"]
    docker.play(bad)
    agent = start_agent()
    agent.wait_for_log(message)

    docker.play(good | {"list": bad["list"] + good["list"], "details": good["details"] | bad["details"]})

    wait_for_ports(instance, agent, {8003})
    [name] = backends(instance)
    instance.admin(f"{BACKENDS}/{name}", "DELETE")  # Its return shows that a renewal has happened.
    wait_for_ports(instance, agent, {8003})
    assert agent.log().count(message) == 1


def test_an_address_that_the_token_may_not_use_is_logged(
    docker: ReplayedDocker, start_agent: StartAgent
) -> None:
    docker.play(step_with_labels({"lb.network": "bridge"}))

    start_agent().wait_for_log("172.17.0.2:80 is outside this token's allowed networks; add the address")


def test_check_prints_the_plan_and_changes_nothing(
    instance: Daemon, docker: ReplayedDocker, start_agent: StartAgent
) -> None:
    docker.play(load_steps("docker")["start"])
    good = start_agent("--dry-run", "--name", "rack7", "-o", "json")
    assert good.process.wait(WAIT_TIMEOUT_S) == 0, good.log()
    [backend] = json.loads(good.log())["backends"]
    assert (backend["container"], backend["address"], backend["name"][:6]) == (
        "web",
        "127.0.0.1:8001",
        "rack7-",
    )

    docker.play(step_with_labels({"lb.upstream": "shop"}))
    bad = start_agent("--dry-run")
    assert bad.process.wait(WAIT_TIMEOUT_S) == 1
    assert 'the label lb.upstream is "shop"' in bad.log()

    for labels, reason in (
        ({"lb.weight": "6"}, "allows a weight of at most 5"),
        ({"lb.network": "bridge"}, "outside this token's allowed networks"),
        ({"lb.upstream": "apps", "lb.host": "foreign.example.org"}, "foreign.example.org cannot be added"),
    ):
        docker.play(step_with_labels(labels))
        refused = start_agent("--dry-run")
        assert refused.process.wait(WAIT_TIMEOUT_S) == 1
        assert reason in refused.log()

    docker.go_down()
    down = start_agent("--dry-run")
    assert down.process.wait(WAIT_TIMEOUT_S) == 1
    assert f"cannot read the containers from {docker.url}" in down.log()
    assert not backends(instance)


@pytest.mark.parametrize("options", [("--name", "a/b"), ("--advertise", "10.0.0.1:80"), ("-o", "json")])
def test_invalid_options_are_usage_errors(start_agent: StartAgent, options: tuple[str, str]) -> None:
    assert start_agent(*options).process.wait(WAIT_TIMEOUT_S) == 2
