"""Backends that are named after the services of a Compose project, with a real Docker daemon."""

import json
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from harness.daemons.container_hosts import BUILD_IMAGE, NGINX_CONFIG, missing_requirement
from harness.daemons.daemon import ROOT, WAIT_TIMEOUT_S, child_pids, command_line, until
from harness.daemons.systemd_machine import Machine
from harness.tested_build import IMPORT_PATH

pytestmark = pytest.mark.long("needs Docker and Compose")

COMPOSE = ROOT / "out/compose/bin/docker-compose"
SWAPS = 6
OUTSIDE_DNS = "10.97.0.1"  # Docker forwards the names of stopped containers to this address.
# The daemon has its own network, mounts and processes, which end with the namespace's first process.
BOOT = """
for each in /run /etc/docker /opt/containerd; do mkdir -p $each; mount -t tmpfs tmpfs $each; done
mount --make-rshared /
ip link set lo up
trap : CHLD
while sleep 3600; do :; done
"""
PROJECT = f"""\
services:
  proxy: {{image: nginx, dns: {OUTSIDE_DNS}, networks: {{default: {{ipv4_address: 10.97.0.200}}}}}}
  blog:
    image: nginx
    hostname: blog
    stop_signal: SIGTERM
    networks: {{default: {{aliases: [blog.internal]}}}}
  private: {{image: nginx, hostname: private, stop_signal: SIGTERM}}
  replicas: {{image: nginx, deploy: {{replicas: 3}}}}
networks:
  default: {{ipam: {{config: [{{subnet: 10.97.0.0/24, gateway: {OUTSIDE_DNS}}}]}}}}
"""
BLOGS = ("blog", "blog.internal", "blog.shop_default")
CONFIG = """\
[instance]
workers = 1
data_dir = "/run/lb-data"
[listener.web]
address = ":8080"
""" + "".join(
    f'[site.s{number}]\nhost = "{name.replace("_", "-")}.test"\ntls = false\nbackends = "{name}:80"\n'
    'health = { path = "/", interval = "500ms" }\n'
    for number, name in enumerate((*BLOGS, "replicas"))
)
# It sends requests for each host name in its arguments until /run/done exists, and prints the results.
CLIENT = """\
import collections, http.client, json, os, sys, threading
results = []
def run(host):
    connection = http.client.HTTPConnection("10.97.0.200", 8080, timeout=30)
    while not os.path.exists("/run/done"):
        connection.request("GET", "/name", headers={"Host": host})
        response = connection.getresponse()
        body = response.read().decode()
        results.append(body if response.status == 200 else str(response.status))
        if len(results) > 50:
            open("/run/started", "w").close()
        threading.Event().wait(0.005)
threads = [threading.Thread(target=run, args=(host,)) for host in sys.argv[1:]]
[each.start() for each in threads]
[each.join() for each in threads]
print(json.dumps(collections.Counter(results)))
"""
SILENT_DNS = f"iptables %s INPUT --protocol udp --destination {OUTSIDE_DNS} --dport 53 --jump DROP"


class Project:
    """A Docker daemon with `live-restore`, a Compose project, and an instance in the project's network."""

    def __init__(self, host: Machine, cgroup: str) -> None:
        self.host = host
        self._cgroup = cgroup

    def start_docker(self) -> None:
        options = "--live-restore --data-root /run/docker-data --storage-driver vfs"
        options += f" --cgroup-parent /{self._cgroup}"
        self.host.run(f"setsid dockerd {options} >>/run/docker.log 2>&1 </dev/null &")
        until(
            lambda: "Server Version" in self.host.run("docker info", good=False),
            lambda: self.host.run("cat /run/docker.log"),
        )

    def stop_docker(self) -> None:
        self.host.run("pid=$(cat /run/docker.pid); kill $pid; timeout 60 tail --pid $pid -f /dev/null")

    def compose(self, words: str) -> None:
        self.host.run(f"cd /run/shop; HOME=/run {COMPOSE} {words}")

    def inspect(self, service: str, field: str) -> str:
        return self.host.run(f"docker inspect --format '{{{{{field}}}}}' shop-{service}-1").strip()

    def address(self, service: str) -> str:
        return self.inspect(service, ".NetworkSettings.Networks.shop_default.IPAddress")

    def start_instance(self) -> None:
        """Run this build with the network and the resolv.conf of the service `proxy`."""
        pid, resolv_conf = self.inspect("proxy", ".State.Pid"), self.inspect("proxy", ".ResolvConfPath")
        run = f"PYTHONPATH={IMPORT_PATH} exec {sys.executable} -m lb.cli run -c /run/lb.toml"
        self.host.put("/run/lb.toml", CONFIG)
        self.host.run(
            f"cd /run; setsid nsenter --target {pid} --net unshare --mount"
            f" sh -c 'mount --bind {resolv_conf} /etc/resolv.conf; {run}'"
            " >/dev/null 2>/run/lb.log </dev/null &"
        )

    def log(self) -> str:
        return self.host.run("cat /run/lb.log")

    def page(self, name: str) -> str:
        return self.host.run(f"curl --silent --header 'Host: {site(name)}' 10.97.0.200:8080/name", good=False)

    def wait_for_blog(self) -> None:
        until(lambda: all(self.page(name) == "blog" for name in BLOGS), self.log)

    @contextmanager
    def traffic(self, *names: str) -> Iterator[Counter[str]]:
        """Send requests during the block. Afterwards, the result counts each body or error status."""
        results: Counter[str] = Counter()
        self.host.run("rm -f /run/done /run/started")
        command = self.host.command(sys.executable, "-c", CLIENT, *map(site, names))
        with subprocess.Popen(command, stdout=subprocess.PIPE) as client:
            try:
                self.host.run("timeout 60 sh -c 'until [ -e /run/started ]; do sleep 0.1; done'")
                yield results
            finally:
                self.host.run("touch /run/done")
            results.update(json.loads(client.communicate(timeout=WAIT_TIMEOUT_S)[0]))


def site(name: str) -> str:
    return f"{name.replace('_', '-')}.test"


@pytest.fixture(scope="module")
def project() -> Iterator[Project]:
    if reason := missing_requirement() or ("" if COMPOSE.exists() else f"{COMPOSE} is not installed"):
        pytest.skip(reason)
    cgroup = f"lb-test-docker-{os.getpid()}"
    unshare = "unshare --net --mount --pid --fork --mount-proc --kill-child=KILL --propagation private"
    with subprocess.Popen([*unshare.split(), "bash", "-ec", BOOT]) as starter:
        try:
            [init] = until(lambda: child_pids(starter.pid), "the namespaces")
            until(lambda: any("sleep" in command_line(each)[:5] for each in child_pids(init)), "the mounts")
            made = Project(Machine(init), cgroup)
            made.start_docker()
            made.host.put("/run/image/etc/nginx/nginx.conf", NGINX_CONFIG)
            made.host.run(BUILD_IMAGE.format(engine="docker").replace("/image", "/run/image"))
            made.host.put("/run/shop/compose.yaml", PROJECT)
            made.compose("up --detach")
            made.start_instance()
            made.wait_for_blog()
            yield made
            assert "Traceback" not in made.log()
        finally:
            starter.kill()
            until(lambda: remove_cgroups(cgroup), "the containers have ended")


def remove_cgroups(name: str) -> bool:
    """Remove the control groups that Docker has created, and return whether none is left."""
    tops = [*Path("/sys/fs/cgroup").glob(name), *Path("/sys/fs/cgroup").glob(f"*/{name}")]
    for top in tops:
        for each in (*top.glob("*/"), top):
            with suppress(OSError):
                each.rmdir()
    return not tops


@pytest.mark.parametrize("is_outside_silent", [False, True])
def test_no_request_reaches_the_container_that_takes_an_address(
    project: Project, is_outside_silent: bool
) -> None:
    if is_outside_silent:
        project.host.run(SILENT_DNS % "--insert")
    swapped = 0
    with project.traffic(*BLOGS, *BLOGS) as results:
        for _ in range(SWAPS):
            before = project.address("blog")
            first, second = (
                ("private", "blog") if before < project.address("private") else ("blog", "private")
            )
            project.compose("stop blog private")
            project.compose(f"start {first}")
            project.compose(f"start {second}")
            swapped += project.address("private") == before
            project.wait_for_blog()
    if is_outside_silent:
        project.host.run(SILENT_DNS % "--delete")

    assert swapped == SWAPS
    assert "private" not in results, results


def test_every_replica_gets_requests(project: Project) -> None:
    with project.traffic("replicas") as results:
        pass

    assert len(results) == 3, results
    assert "503" not in results


def test_no_request_fails_while_the_daemon_restarts(project: Project) -> None:
    project.wait_for_blog()
    earlier = len(project.log())
    with project.traffic(*BLOGS, *BLOGS, "replicas", "replicas") as results:
        project.stop_docker()
        until(lambda: "blog cannot be resolved" in project.log()[earlier:], "a failed lookup")
        project.start_docker()
        until(lambda: "blog resolves again" in project.log()[earlier:], "the next answer")

    assert not [each for each in results if len(each) == 3], f"{results}\n{project.log()[earlier:]}"
    assert "is unhealthy" not in project.log()[earlier:]
