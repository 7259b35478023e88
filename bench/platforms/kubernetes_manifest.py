"""
Test `packaging/kubernetes.yaml` against a real control plane and a minimal fake kubelet.

The API server, scheduler and controllers are the real ones, so validation and pod termination
behave as in a cluster. A pod runs this checkout in namespaces instead of a container, with its own
address, hostname, process table and volumes. Images, cgroups and kube-proxy are not covered; the
script's clients follow the EndpointSlices as kube-proxy would.

    micromamba create --prefix out/kubernetes --channel conda-forge kubernetes-server=1.34 etcd
    python bench/platforms/kubernetes_manifest.py [--bin out/kubernetes/bin] [--without-volumes]   # as root
"""

import argparse
import asyncio
import base64
import itertools
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import aiohttp

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from lb.support.json_types import JsonDict
from platforms.kubernetes import ROOT, WAIT_TIMEOUT_S, Cluster, ip

sys.path.insert(0, str(ROOT / "tests"))

from harness.dns_server import DnsServer  # type: ignore[import-not-found,unused-ignore]

HOST = "10.77.0.1"
PODS = "/api/v1/namespaces/default/pods"
SLICES = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices"
SET = "/apis/apps/v1/namespaces/default/statefulsets/lb"
SECRETS = "var/run/secrets/kubernetes.io/serviceaccount"
DOMAIN = "default.svc.cluster.local"
BACKENDS = ("10.77.1.1", "10.77.1.2")
PROXY_LAG_S = 0.5  # Simulated delay from an EndpointSlice change to updated kube-proxy rules.
# The container uses the host's root file system with the pod's files on top. Its PID 1 is lb.
CONTAINER = """
set -eu
until ip -4 addr show eth0 2>/dev/null | grep -q inet; do sleep 0.05; done
ip link set lo up; hostname "$NAME"
mkdir -p "$ROOM"; mount -t tmpfs none "$ROOM"; mkdir "$ROOM"/{etc,etc-w,var,var-w,python}
mount --bind /root/.pyenv "$ROOM/python"; mount -t tmpfs -o mode=755 none /root; mkdir /root/.pyenv
mount --bind "$ROOM/python" /root/.pyenv
mount -t overlay -o "lowerdir=/etc,upperdir=$ROOM/etc,workdir=$ROOM/etc-w" none /etc
mount -t overlay -o "lowerdir=/var,upperdir=$ROOM/var,workdir=$ROOM/var-w" none /var
mount -t tmpfs -o mode=755 none /run
mkdir -p /etc/lb /var/lib/lb /run/secrets/kubernetes.io/serviceaccount
mount --bind "$VOLUMES/config" /etc/lb
mount --bind "$VOLUMES/state" /var/lib/lb
mount --bind "$VOLUMES/account" /run/secrets/kubernetes.io/serviceaccount
printf 'nameserver 10.77.0.1\\nsearch %s svc.cluster.local cluster.local\\noptions ndots:5\\n' \\
  "$DOMAIN" >/etc/resolv.conf
printf '127.0.0.1 localhost\\n%s %s\\n' "$ADDRESS" "$NAME" >/etc/hosts
cd /
exec setpriv --reuid 900 --regid 900 --groups 900 env -i "$@"
"""

addresses = itertools.count(11)


class Container:
    """One pod's process, probed and terminated as a kubelet would."""

    def __init__(self, cluster: Cluster, directory: Path, pod: JsonDict) -> None:
        self._cluster, self._pod = cluster, pod
        self.name: str = pod["metadata"]["name"]
        self.uid: str = pod["metadata"]["uid"]
        self.address = f"10.77.0.{next(addresses)}"
        self._spec = pod["spec"]["containers"][0]
        self._directory = directory
        self._volumes = directory / f"{self.name}-{self.uid[:8]}"
        self.ready = False
        self.restarts = 0
        self.ending = asyncio.Event()
        self._environment: list[str] = []

    async def run(self) -> None:
        """Run the process, restarting it when it exits, until the pod is deleted."""
        await self._make_volumes()
        self._environment = await self._environment_output()
        while not self.ending.is_set():
            await self._start()
            probing = asyncio.create_task(self._probe())
            ended = asyncio.create_task(self._process.wait())
            asked = asyncio.create_task(self.ending.wait())
            await asyncio.wait({ended, asked}, return_when=asyncio.FIRST_COMPLETED)
            if self.ending.is_set():
                await self._stop(ended)
            probing.cancel()
            asked.cancel()
            self.restarts += 1
        await self._cluster.ask("DELETE", f"{PODS}/{self.name}", gracePeriodSeconds="0")

    def signal(self, number: int) -> None:
        """Send a signal to the container's PID 1."""
        [first] = Path(f"/proc/{self._process.pid}/task/{self._process.pid}/children").read_text().split()
        os.kill(int(first), number)

    async def get(self, path: str) -> str:
        """Return the pod's response to a direct request, or "" if that fails."""
        with suppress(aiohttp.ClientError, TimeoutError, OSError):
            async with aiohttp.request("GET", f"http://{self.address}:8080{path}") as response:
                return await response.text()
        return ""

    async def _make_volumes(self) -> None:
        """Create the pod's volumes: the ConfigMap files, the state and the service account."""
        config, account = self._volumes / "config", self._volumes / "account"
        for each in (config, account):
            each.mkdir(parents=True)
        claimed = [each for each in self._pod["spec"]["volumes"] if "persistentVolumeClaim" in each]
        state = self._directory / f"disk-{self.name}" if claimed else self._volumes / "disk"
        state.mkdir(exist_ok=True)
        (self._volumes / "state").symlink_to(state)
        os.chown(state, 0, 900)
        state.chmod(0o2775)
        await self.write_config()
        account_name = self._pod["spec"]["serviceAccountName"]
        path = f"/api/v1/namespaces/default/serviceaccounts/{account_name}/token"
        token = await self._cluster.ask("POST", path, {"spec": {"expirationSeconds": 3607}})
        (account / "token").write_text(token["status"]["token"])
        root = await self._cluster.ask("GET", "/api/v1/namespaces/default/configmaps/kube-root-ca.crt")
        (account / "ca.crt").write_text(root["data"]["ca.crt"])
        (account / "namespace").write_text("default")

    async def write_config(self) -> None:
        """Update the ConfigMap's files atomically by replacing a symlink."""
        config = self._volumes / "config"
        response = await self._cluster.ask("GET", "/api/v1/namespaces/default/configmaps/lb")
        version = config / f"..{response['metadata']['resourceVersion']}"
        version.mkdir(exist_ok=True)
        for name, text in response["data"].items():
            (version / name).write_text(text)
            if not (config / name).is_symlink():
                (config / name).symlink_to(f"..data/{name}")
        (config / "..next").symlink_to(version.name)
        (config / "..next").rename(config / "..data")

    async def _environment_output(self) -> list[str]:
        """Return the environment variables from the manifest, Kubernetes and the image."""
        manifest = {
            "KUBERNETES_SERVICE_HOST": HOST,  # No kube-proxy routes 10.96.0.1 to the API server.
            "KUBERNETES_SERVICE_PORT": self._cluster.url.rpartition(":")[2],
            "PATH": f"{ROOT}/.venv/bin:/usr/bin:/bin",
            "STATE_DIRECTORY": "/var/lib/lb",
        }
        for each in self._spec.get("env", ()):
            source = each.get("valueFrom", {})
            if "fieldRef" in source:
                fields = {"metadata.namespace": "default", "status.podIP": self.address}
                manifest[each["name"]] = fields[source["fieldRef"]["fieldPath"]]
            elif "secretKeyRef" in source:
                at = source["secretKeyRef"]
                secret = await self._cluster.ask("GET", f"/api/v1/namespaces/default/secrets/{at['name']}")
                manifest[each["name"]] = base64.b64decode(secret["data"][at["key"]]).decode()
            else:
                manifest[each["name"]] = each["value"]
        return [f"{name}={value}" for name, value in manifest.items()]

    async def _start(self) -> None:
        about = {
            "NAME": self.name, "ADDRESS": self.address, "DOMAIN": DOMAIN,
            "VOLUMES": str(self._volumes),
            "ROOM": f"/tmp/room-{self.uid}", "PATH": os.environ["PATH"],
        }  # fmt: skip
        words = [
            "unshare",
            "--net",
            "--mount",
            "--uts",
            "--ipc",
            "--pid",
            "--fork",
            "--mount-proc",
            "bash",
            "-c",
        ]
        command = ["lb", "run", "-c", "/etc/lb/lb.toml"]  # The image's default command.
        with (self._directory / f"{self.name}.log").open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                *words, CONTAINER, "pod", *self._environment, *command, stdout=log, stderr=log, env=about
            )
        pid, link = str(self._process.pid), f"v{self.address.rpartition('.')[2]}-{self.restarts}"
        await asyncio.sleep(0.1)  # Wait until it has its own network namespace.
        ip("link", "add", link, "type", "veth", "peer", "name", "eth0", "netns", pid)
        ip("link", "set", link, "master", "pods", "up")
        inside = ["nsenter", "--net", "--target", pid]
        for what in (f"addr add {self.address}/16 dev eth0", "link set eth0 up"):
            subprocess.run([*inside, "ip", *what.split()], check=True)  # noqa: ASYNC221
        await self._say()

    async def _stop(self, ended: asyncio.Task[int]) -> None:
        """Run `preStop`, send SIGTERM, and enforce the termination grace period."""
        wait_timeout_s = self._pod["spec"]["terminationGracePeriodSeconds"]
        began = time.monotonic()
        if "lifecycle" in self._spec:
            raise NotImplementedError("a preStop")
        with suppress(ValueError, ProcessLookupError):
            self.signal(signal.SIGTERM)
        with suppress(TimeoutError):
            await asyncio.wait_for(asyncio.shield(ended), wait_timeout_s)
        if not ended.done():
            print(f"{self.name} was killed after {wait_timeout_s} s")
            self._process.kill()
        else:
            print(f"{self.name} ended after {time.monotonic() - began:.1f} s, status {ended.result()}")

    async def _probe(self) -> None:
        """Run the manifest's probes at their configured intervals."""
        ports = {each["name"]: each["containerPort"] for each in self._spec["ports"]}

        async def good(probe: JsonDict) -> bool:
            at = probe["httpGet"]
            url = f"http://{self.address}:{ports[at['port']]}{at['path']}"
            timeout = aiohttp.ClientTimeout(probe["timeoutSeconds"])
            try:
                async with aiohttp.ClientSession(timeout=timeout) as session, session.get(url) as response:
                    return response.status < 400
            except aiohttp.ClientError, TimeoutError, OSError:
                return False

        startup, liveness, readiness = (
            self._spec[f"{kind}Probe"] for kind in ("startup", "liveness", "readiness")
        )
        for _ in range(startup["failureThreshold"]):
            if await good(startup):
                break
            await asyncio.sleep(startup["periodSeconds"])
        else:
            print(f"{self.name} did not start in time: killed")
            self._process.kill()
        silent = unready = 0
        live_at = 0.0
        while True:
            unready = 0 if await good(readiness) else unready + 1
            ready = unready == 0 if not self.ready else unready < readiness["failureThreshold"]
            if ready is not self.ready:
                self.ready = ready
                await self._say()
            if time.monotonic() >= live_at and not self.ending.is_set():
                live_at = time.monotonic() + liveness["periodSeconds"]
                silent = 0 if await good(liveness) else silent + 1
                if silent >= liveness["failureThreshold"]:
                    print(f"{self.name} is not live: killed")
                    self._process.kill()
            await asyncio.sleep(readiness["periodSeconds"])

    async def _say(self) -> None:
        """Write the pod's status."""
        word = str(self.ready)
        kinds = ("PodReadyToStartContainers", "Initialized", "ContainersReady", "Ready")
        conditions = [{"type": kind, "status": word if kind.endswith("Ready") else "True"} for kind in kinds]
        status = {
            "phase": "Running", "podIP": self.address, "podIPs": [{"ip": self.address}],
            "conditions": [*conditions, {"type": "PodScheduled", "status": "True"}],
        }  # fmt: skip
        with suppress(AssertionError, TimeoutError):  # The pod was deleted, or the API is down.
            async with asyncio.timeout(2):
                await self._cluster.ask("PATCH", f"{PODS}/{self.name}/status", {"status": status})


class Kubelet:
    """Manages the pods of the single node and the DNS names of the headless Service."""

    def __init__(self, cluster: Cluster, directory: Path, dns: DnsServer) -> None:
        self._cluster, self._directory, self._dns = cluster, directory, dns
        self.containers: dict[str, Container] = {}
        self._running: dict[str, asyncio.Task[None]] = {}

    async def run(self) -> None:
        """Poll and reconcile the pods until cancelled."""
        while True:
            with suppress(aiohttp.ClientError, TimeoutError):
                await self._look()
            for uid, task in list(self._running.items()):
                if task.done():
                    task.result()
                    del self._running[uid], self.containers[uid]
            await asyncio.sleep(0.2)

    async def _look(self) -> None:
        for pod in (await self._cluster.ask("GET", PODS))["items"]:
            uid = pod["metadata"]["uid"]
            if "deletionTimestamp" in pod["metadata"]:
                if uid in self.containers:
                    self.containers[uid].ending.set()
            elif uid not in self._running and "nodeName" in pod["spec"]:
                container = self.containers[uid] = Container(self._cluster, self._directory, pod)
                self._running[uid] = asyncio.create_task(container.run())
        names: dict[tuple[str, str], list[str]] = {}
        for each in await slices_of(self._cluster, "lb-cluster"):
            for endpoint in each["endpoints"] or ():
                if endpoint["conditions"][
                    "ready"
                ]:  # Includes unready pods, because of publishNotReadyAddresses.
                    name = f"{endpoint['hostname']}.lb-cluster.{DOMAIN}."
                    names[name, "A"] = endpoint["addresses"]
        self._dns.records = names

    async def close(self) -> None:
        """Kill all running pods."""
        for task in self._running.values():
            task.cancel()
        await asyncio.gather(*self._running.values(), return_exceptions=True)
        for each in self.containers.values():
            with suppress(ProcessLookupError, ValueError):
                each.signal(signal.SIGKILL)


async def slices_of(cluster: Cluster, service: str) -> list[JsonDict]:
    """Return a Service's EndpointSlices."""
    response = await cluster.ask("GET", SLICES, labelSelector=f"kubernetes.io/service-name={service}")
    return list(response["items"])


class Visitors:
    """Sends continuous requests to the Service `lb`, using the endpoints that kube-proxy would."""

    def __init__(self, cluster: Cluster, kubelet: Kubelet) -> None:
        self._cluster, self._kubelet = cluster, kubelet
        self.ends: Counter[str] = Counter()
        self.failures: list[str] = []
        self.without_quorum = 0.0
        self._endpoints: list[str] = []

    async def follow(self) -> None:
        """Track the endpoints with kube-proxy's delay."""
        loop = asyncio.get_running_loop()
        while True:
            with suppress(aiohttp.ClientError, TimeoutError):
                found = [
                    endpoint["addresses"][0]
                    for each in await slices_of(self._cluster, "lb")
                    for endpoint in each["endpoints"] or ()
                    if endpoint["conditions"]["ready"]
                ]
                loop.call_later(PROXY_LAG_S, setattr, self, "_endpoints", found)
            await asyncio.sleep(0.1)

    async def ask(self) -> None:
        """Send ten requests per second, each on a new connection."""
        timeout = aiohttp.ClientTimeout(10)
        async with (
            aiohttp.ClientSession(
                timeout=timeout, connector=aiohttp.TCPConnector(force_close=True)
            ) as session,
            asyncio.TaskGroup() as group,
        ):
            for number in itertools.count():
                if self._endpoints:
                    address = self._endpoints[number % len(self._endpoints)]
                    group.create_task(self._ask(session, address))
                await asyncio.sleep(0.1)

    async def _ask(self, session: aiohttp.ClientSession, address: str) -> None:
        try:
            async with session.get(f"http://{address}:8080/") as response:
                end = str(response.status)
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            end = type(error).__name__
        self.ends[end] += 1
        if end != "200":
            self.failures.append(f"{time.strftime('%X')} {address} {end}")

    async def watch_quorum(self) -> None:
        """Accumulate the time during which no member had a quorum."""
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(1)) as session:

            async def decides(container: Container) -> bool:
                with suppress(aiohttp.ClientError, TimeoutError, OSError):
                    async with session.get(f"http://{container.address}:9902/metrics") as response:
                        return "\nlb_cluster_quorum 1" in await response.text()
                return False

            last = time.monotonic()
            while True:
                containers = list(self._kubelet.containers.values())
                able = await asyncio.gather(*map(decides, containers))
                now = time.monotonic()
                if not any(able):
                    self.without_quorum += now - last
                last = now
                await asyncio.sleep(0.25)


async def until(what: str, holds: Any, seconds: float = WAIT_TIMEOUT_S) -> float:
    """Wait for a condition and return the seconds waited."""
    began = time.monotonic()
    while not await holds():
        assert time.monotonic() < began + seconds, f"not in time: {what}"
        await asyncio.sleep(0.2)
    return time.monotonic() - began


async def scale(cluster: Cluster) -> None:
    """Scale up by one pod that the ConfigMap does not list, then scale down again."""

    async def ready() -> int:
        return int((await cluster.ask("GET", SET))["status"].get("readyReplicas", 0))

    async def is_four() -> bool:
        return await ready() == 4

    async def is_three() -> bool:
        pods = (await cluster.ask("GET", PODS))["items"]
        return len(pods) == 3 == await ready()

    await cluster.ask("PATCH", SET, {"spec": {"replicas": 4}})
    print(f"a fourth replica is ready after {await until('a fourth', is_four):.0f} s")
    await cluster.ask("PATCH", SET, {"spec": {"replicas": 3}})
    await until("three again", is_three)


async def evict(cluster: Cluster) -> None:
    """Evict two pods concurrently, as `kubectl drain` does. Only one eviction may succeed."""
    responses = []
    for name in ("lb-0", "lb-1"):
        wanted = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        try:
            await cluster.ask("POST", f"{PODS}/{name}/eviction", wanted)
            responses.append(f"{name} goes")
        except AssertionError as error:
            responses.append(f"{name} stays: {error.args[0]['code']} {error.args[0]['message']}")
    print("; ".join(responses))


async def change_config(cluster: Cluster, kubelet: Kubelet) -> None:
    """Add a route to the ConfigMap and report when all instances have applied it."""
    path = "/api/v1/namespaces/default/configmaps/lb"
    text = (await cluster.ask("GET", path))["data"]["lb.toml"]
    text += '\n[route.new]\npath = "/new"\nrespond = { status = 200, body = "new" }\n'
    await cluster.ask("PATCH", path, {"data": {"lb.toml": text}})
    for each in kubelet.containers.values():
        await each.write_config()

    async def known() -> bool:
        responses = [await each.get("/new") for each in kubelet.containers.values()]
        return responses == ["new"] * 3

    print(f"a changed ConfigMap is applied {await until('its route', known):.0f} s after kubelet")


async def start_without_source(cluster: Cluster, kubelet: Kubelet) -> None:
    """Kill an instance while the API server is unresponsive, so that its container restarts."""
    cluster.signal("kube-apiserver", signal.SIGSTOP)
    container = next(iter(kubelet.containers.values()))
    before = container.restarts
    container.signal(signal.SIGKILL)

    async def serves() -> bool:
        return container.restarts > before and await container.get("/") == "ok"

    took = await until("it to serve again", serves)
    print(f"killed while the API server was down, {container.name} served again after {took:.0f} s")
    cluster.signal("kube-apiserver", signal.SIGCONT)


async def apply(cluster: Cluster, without_volumes: bool) -> None:
    """Apply the manifest like `kubectl apply`, rejecting unknown fields."""
    secret = {"metadata": {"name": "lb"}, "stringData": {"cluster": "0123456789abcdef" * 4}}
    await cluster.ask("POST", "/api/v1/namespaces/default/secrets", secret)
    places = {
        "ConfigMap": "/api/v1/namespaces/default/configmaps",
        "ServiceAccount": "/api/v1/namespaces/default/serviceaccounts",
        "Service": "/api/v1/namespaces/default/services",
        "StatefulSet": "/apis/apps/v1/namespaces/default/statefulsets",
        "PodDisruptionBudget": "/apis/policy/v1/namespaces/default/poddisruptionbudgets",
        "Role": "/apis/rbac.authorization.k8s.io/v1/namespaces/default/roles",
        "RoleBinding": "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings",
    }
    text = (ROOT / "packaging" / "kubernetes.yaml").read_text()
    if without_volumes:
        text, _, rest = text.partition("  volumeClaimTemplates:")
        text += "        - {name: state, emptyDir: {}}\n---" + rest.partition("\n---")[2]
    for each in text.split("\n---\n"):
        [kind] = [line[6:] for line in each.splitlines() if line.startswith("kind: ")]
        await cluster.ask("POST", places[kind.split()[0]], each, fieldValidation="Strict")


async def play(cluster: Cluster, kubelet: Kubelet, options: argparse.Namespace) -> None:
    """Run the scenarios of a cluster's life cycle."""
    visitors = Visitors(cluster, kubelet)

    async def all_ready() -> bool:
        set_status = (await cluster.ask("GET", SET))["status"]
        new = set_status.get("updateRevision") == set_status.get("currentRevision")
        return bool(new and set_status.get("readyReplicas") == set_status.get("updatedReplicas", 3) == 3)

    async with asyncio.TaskGroup() as group:
        tasks = [
            group.create_task(each())
            for each in (kubelet.run, visitors.follow, visitors.ask, visitors.watch_quorum)
        ]
        print(f"three replicas are ready after {await until('ready', all_ready):.0f} s")
        visitors.without_quorum = 0.0
        await asyncio.sleep(3)

        async def print_step(what: str) -> None:
            bad = sum(count for end, count in visitors.ends.items() if end != "200")
            silent = visitors.without_quorum
            asked = sum(visitors.ends.values())
            print(f"{what}: {asked} requests, {bad} failed; no quorum for {silent:.1f} s")
            print("\n".join(visitors.failures[:10]))
            visitors.ends.clear()
            visitors.failures.clear()
            visitors.without_quorum = 0.0

        await print_step("three replicas")

        async def restart() -> None:
            annotated = {"metadata": {"annotations": {"restartedAt": "now"}}}
            await cluster.ask("PATCH", SET, {"spec": {"template": annotated}})
            await asyncio.sleep(1)
            print(f"a rolling update takes {await until('it', all_ready, 400):.0f} s")

        steps: dict[str, Callable[[], Awaitable[None]]] = {
            "restart": restart,
            "scale": lambda: scale(cluster),
            "evict": lambda: evict(cluster),
            "config": lambda: change_config(cluster, kubelet),
            "source": lambda: start_without_source(cluster, kubelet),
        }
        for name in options.only.split(","):
            await steps[name]()
            await asyncio.sleep(2)
            await until("all to be ready again", all_ready)
            await print_step(name)
        for each in tasks:
            each.cancel()


async def main_in_network(options: argparse.Namespace) -> None:
    """Set up a node's network, the servers and two backends."""
    ip("link", "set", "lo", "up")
    # Fix the bridge's MAC address. Otherwise it borrows a port's, which changes when that pod is
    # deleted.
    ip("link", "add", "pods", "address", "02:00:00:00:00:01", "type", "bridge")
    ip("link", "set", "pods", "up")
    for address in (f"{HOST}/16", *(f"{each}/16" for each in BACKENDS)):
        ip("addr", "add", address, "dev", "pods")
    directory = Path(tempfile.mkdtemp(prefix="kubernetes-"))
    os.chmod(directory, 0o755)  # Pods do not run as root.
    print(f"logs are in {directory}")

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, asyncio.IncompleteReadError, asyncio.CancelledError):
            while await reader.readuntil(b"\r\n\r\n"):
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
        writer.close()

    controllers = "*,-node-lifecycle-controller"
    with DnsServer(ttl=5, place=(HOST, 53)) as dns:
        async with Cluster(options.bin.resolve(), directory, HOST, controllers) as cluster:
            for each in BACKENDS:
                await asyncio.start_server(serve, each, 8080)
            node = {"metadata": {"name": "n1", "labels": {"kubernetes.io/hostname": "n1"}}}
            await cluster.ask("POST", "/api/v1/nodes", node)
            room = {"cpu": "8", "memory": "16Gi", "pods": "100"}
            status = {
                "capacity": room,
                "allocatable": room,
                "conditions": [{"type": "Ready", "status": "True"}],
            }
            await cluster.ask("PATCH", "/api/v1/nodes/n1/status", {"status": status})
            await cluster.ask("PATCH", "/api/v1/nodes/n1", {"spec": {"taints": None}})
            for number in range(4):
                spec = {
                    "capacity": {"storage": "1Gi"},
                    "accessModes": ["ReadWriteOnce"],
                    "hostPath": {"path": "/x"},
                }
                disk = {"metadata": {"name": f"disk-{number}"}, "spec": spec}
                await cluster.ask("POST", "/api/v1/persistentvolumes", disk)
            slice_ = {
                "metadata": {"name": "app", "labels": {"kubernetes.io/service-name": "app"}},
                "addressType": "IPv4",
                "ports": [{"name": "http", "port": 8080}],
                "endpoints": [{"addresses": [each]} for each in BACKENDS],
            }
            await cluster.ask("POST", SLICES, slice_)
            cluster.run("kube-scheduler", f"--kubeconfig={directory}/kubeconfig", "--leader-elect=false")
            await apply(cluster, options.without_volumes)
            kubelet = Kubelet(cluster, directory, dns)
            try:
                await play(cluster, kubelet, options)
            finally:
                await kubelet.close()


def main() -> None:
    """Enter a new network namespace and run the scenarios."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--bin", type=Path, default=ROOT / "out/kubernetes/bin")
    parser.add_argument("--without-volumes", action="store_true", help="state in an emptyDir")
    parser.add_argument("--only", default="restart,scale,evict,config,source")
    options = parser.parse_args()
    if "BENCH_NETWORK" not in os.environ:
        os.environ["BENCH_NETWORK"] = "1"
        os.execvp("unshare", ["unshare", "--net", "--mount", sys.executable, *sys.argv])
    asyncio.run(main_in_network(options))


if __name__ == "__main__":
    main()
