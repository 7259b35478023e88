"""
Measure client errors during pod replacement, with `kubernetes://` and with headless DNS.

The script runs a real Kubernetes control plane, without kubelet or containers, in its own network
namespace. Each pod is a small web server with its own address. Pods are replaced as in a
Deployment: when a new pod is ready, an old one terminates, and packets to its address are dropped.

    micromamba create --prefix out/kubernetes --channel conda-forge kubernetes-server=1.34 etcd
    python bench/platforms/kubernetes.py [--replaced 50] [--pre-stop 0] [--bin out/kubernetes/bin]   # as root
"""

import argparse
import asyncio
import itertools
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import aiohttp

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "tests"))

from harness.dns_server import DnsServer  # type: ignore[import-not-found,unused-ignore]  # noqa: E402
from harness.ports import free_ports  # type: ignore[import-not-found,unused-ignore]  # noqa: E402

WAIT_TIMEOUT_S = 90.0
PODS = 4
PORT = 8080
SLOW_S = 0.5
RATE = 50  # Requests per second to each instance.
FAST_RATE = 400  # The rate used when measuring how soon workers learn of a change.
SERVICES, ENDPOINTS = 20, 50  # For the idle measurement.
REST_S = 20.0
ADDRESSES = (f"10.77.{number // 200}.{number % 200 + 1}" for number in itertools.count())
FIELDS = "Host: a\r\nContent-Length: 0\r\nConnection: close\r\n"
NUMBERS = itertools.count()
ARRIVED: dict[str, tuple[str, float]] = {}  # Keyed by path, which is unique per request.
SLICES = "/apis/discovery.k8s.io/v1/namespaces/{}/endpointslices"
READER = {
    "rules": [
        {"apiGroups": ["discovery.k8s.io"], "resources": ["endpointslices"], "verbs": ["list", "watch"]}
    ]
}


def ip(*words: str) -> None:
    """Run `ip` in the current network namespace."""
    subprocess.run(["ip", *words], check=True)


class Cluster:
    """etcd, the API server and the controllers that derive EndpointSlices from pods."""

    def __init__(
        self,
        programs: Path,
        directory: Path,
        host: str = "127.0.0.1",
        controllers: str = "endpointslice-controller",
    ) -> None:
        self._programs, self._directory = programs, directory
        self._host, self._controllers = host, controllers
        self.directory = directory
        self._commands: dict[str, list[str]] = {}
        self._children: dict[str, subprocess.Popen[bytes]] = {}

    async def __aenter__(self) -> Cluster:
        etcd, peer, api, manager = free_ports(4)
        self.url = f"https://{self._host}:{api}"
        directory = self._directory
        subprocess.run(  # noqa: ASYNC221
            ["openssl", "genrsa", "-out", directory / "sa.key", "2048"], check=True, capture_output=True
        )
        (directory / "tokens.csv").write_text("all,all,1,system:masters\nreader,reader,2\n")
        (directory / "token").write_text("reader")
        self.run(
            "etcd", f"--data-dir={directory}/etcd", f"--listen-client-urls=http://127.0.0.1:{etcd}",
            f"--advertise-client-urls=http://127.0.0.1:{etcd}", f"--listen-peer-urls=http://127.0.0.1:{peer}",
            f"--initial-advertise-peer-urls=http://127.0.0.1:{peer}",
            f"--initial-cluster=default=http://127.0.0.1:{peer}",
        )  # fmt: skip
        self.run(
            "kube-apiserver", f"--etcd-servers=http://127.0.0.1:{etcd}",
            f"--bind-address={self._host}", f"--advertise-address={self._host}",
            f"--secure-port={api}", f"--cert-dir={directory}/certs",
            f"--token-auth-file={directory}/tokens.csv", "--authorization-mode=RBAC",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={directory}/sa.key",
            f"--service-account-signing-key-file={directory}/sa.key",
            "--service-cluster-ip-range=10.96.0.0/16",
            *(["--disable-admission-plugins=ServiceAccount"] if self._host == "127.0.0.1" else []),
            "--endpoint-reconciler-type=none",
        )  # fmt: skip
        self._session = aiohttp.ClientSession(
            self.url, headers={"Authorization": "Bearer all"}, connector=aiohttp.TCPConnector(ssl=False)
        )
        await self.until_ready()
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "c", "cluster": {"server": self.url, "insecure-skip-tls-verify": True}}],
            "users": [{"name": "u", "user": {"token": "all"}}],
            "contexts": [{"name": "x", "context": {"cluster": "c", "user": "u"}}],
            "current-context": "x",
        }
        (directory / "kubeconfig").write_text(json.dumps(config))
        self.run(
            "kube-controller-manager", f"--kubeconfig={directory}/kubeconfig",
            "--bind-address=127.0.0.1",
            f"--secure-port={manager}", f"--cert-dir={directory}/certs-m", "--leader-elect=false",
            f"--controllers={self._controllers}", f"--root-ca-file={directory}/certs/apiserver.crt",
            f"--service-account-private-key-file={directory}/sa.key",
        )  # fmt: skip
        return self

    async def until_ready(self) -> None:
        """Wait for the API server."""
        end = time.monotonic() + WAIT_TIMEOUT_S
        while True:
            with suppress(aiohttp.ClientError):
                async with self._session.get("/readyz") as response:
                    if response.status == 200:
                        break
            assert time.monotonic() < end, (self._directory / "kube-apiserver.log").read_text()[-2000:]
            await asyncio.sleep(0.2)

    async def __aexit__(self, *_: object) -> None:
        await self._session.close()
        for child in reversed(self._children.values()):
            child.kill()
            child.wait()

    def run(self, name: str, *words: str) -> None:
        """Start one of the programs."""
        self._commands[name] = [str(self._programs / name), *words]
        self.start(name)

    def start(self, name: str) -> None:
        """Start or restart a program."""
        with (self._directory / f"{name}.log").open("ab") as log:
            self._children[name] = subprocess.Popen(self._commands[name], stdout=log, stderr=log)

    def signal(self, name: str, number: int) -> None:
        """Send a signal to one of the programs."""
        self._children[name].send_signal(number)

    async def ask(self, method: str, path: str, body: object = None, **query: str) -> Any:
        """Send a request to the API server. A PATCH is sent as a merge patch."""
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        sent = None if body is None else body if isinstance(body, str) else json.dumps(body)
        if isinstance(body, str):
            kind = "application/yaml"
        headers = {"Content-Type": kind}
        async with self._session.request(method, path, data=sent, headers=headers, params=query) as response:
            reported = await response.json()
            assert response.status < 300, reported
            return reported


@dataclass
class Pod:
    """One web server with an address of its own."""

    cluster: Cluster
    name: str
    address: str = field(default_factory=lambda: next(ADDRESSES))

    @property
    def path(self) -> str:
        """The pod's path in the Kubernetes API."""
        return f"/api/v1/namespaces/shop/pods/{self.name}"

    async def start(self) -> None:
        """Start serving, then report the pod as ready."""
        ip("addr", "add", f"{self.address}/32", "dev", "lo")
        self._server = await asyncio.start_server(self._serve, self.address, PORT)
        self._open: set[asyncio.StreamWriter] = set()
        self._ended = False
        container = {"name": "web", "image": "none", "ports": [{"name": "http", "containerPort": PORT}]}
        pod = {
            "metadata": {"name": self.name, "labels": {"app": "web"}},
            "spec": {"containers": [container], "nodeName": "n1"},
        }
        await self.cluster.ask("POST", "/api/v1/namespaces/shop/pods", pod)
        ready = {"type": "Ready", "status": "True"}
        status = {"phase": "Running", "podIP": self.address, "podIPs": [{"ip": self.address}]}
        await self.cluster.ask("PATCH", f"{self.path}/status", {"status": {**status, "conditions": [ready]}})

    async def end(self, pre_stop: float) -> None:
        """Delete the pod, keep serving for `pre_stop` seconds, then shut down."""
        await self.cluster.ask("DELETE", self.path)
        await asyncio.sleep(pre_stop)
        self._server.close()
        self._ended = True
        for writer in self._open:
            writer.close()
        await asyncio.sleep(0.05)  # Let connections close before the address is removed.
        ip("addr", "del", f"{self.address}/32", "dev", "lo")
        await self.cluster.ask("DELETE", self.path, gracePeriodSeconds="0")

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._open.add(writer)
        with suppress(OSError, asyncio.IncompleteReadError):
            while not self._ended and (head := await reader.readuntil(b"\r\n\r\n")):
                ARRIVED[head.split(b" ", 2)[1].decode()] = (self.address, time.time())
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
        self._open.discard(writer)
        writer.close()


@asynccontextmanager
async def accord(
    cluster: Cluster, name: str, upstreams: str, resolver: str
) -> AsyncIterator[tuple[int, Path, int]]:
    """Run an instance; yield its port, its access log and its process."""
    port, admin = free_ports(2)
    directory = cluster.directory / name
    directory.mkdir()
    config = directory / "lb.toml"
    config.write_text(f"""
[instance]
name = "{name}"
data_dir = "state"
workers = 2
resolver = ["{resolver}"]
[admin]
address = "127.0.0.1:{admin}"
[access_log]
output = "access.log"
[kubernetes]
server = "{cluster.url}"
ca = "{cluster.directory}/certs/apiserver.crt"
token_file = "{cluster.directory}/token"
[listener.web]
address = "127.0.0.1:{port}"
upstream = "web"
{upstreams}
""")
    with (directory / "log").open("wb") as log:
        command = [sys.executable, "-m", "lb.cli", "run", "-c", str(config)]
        running = subprocess.Popen(  # noqa: ASYNC220
            command, stdout=log, stderr=log, env={**os.environ, "PYTHONPATH": str(ROOT)}
        )
    try:
        async with aiohttp.ClientSession() as session:
            end = time.monotonic() + WAIT_TIMEOUT_S
            while True:
                with suppress(aiohttp.ClientError):
                    async with session.get(f"http://127.0.0.1:{admin}/readyz") as response:
                        if response.status == 200:
                            break
                assert time.monotonic() < end, (directory / "log").read_text()[-2000:]
                await asyncio.sleep(0.1)
        yield port, directory / "access.log", running.pid
    finally:
        running.terminate()
        running.wait()


class Client:
    """Sends requests to one instance at a steady rate, each on a new connection."""

    def __init__(self, name: str, port: int, method: str, rate: float) -> None:
        self.name, self._port, self._method, self._rate = name, port, method, rate
        self.ends: Counter[str] = Counter()
        self.times: list[float] = []

    async def run(self, over: asyncio.Event) -> None:
        """Send requests until `over` is set."""
        loop = asyncio.get_running_loop()
        due = loop.time()
        async with asyncio.TaskGroup() as group:
            while not over.is_set():
                group.create_task(self._ask(f"/{self._port}/{next(NUMBERS)}"))
                due += 1 / self._rate
                await asyncio.sleep(max(0.0, due - loop.time()))

    async def _ask(self, path: str) -> None:
        began = time.perf_counter()
        try:
            async with asyncio.timeout(WAIT_TIMEOUT_S):
                reader, writer = await asyncio.open_connection("127.0.0.1", self._port)
                writer.write(f"{self._method} {path} HTTP/1.1\r\n{FIELDS}\r\n".encode())
                output = await reader.read()
                writer.close()
            self.ends[output[9:12].decode()] += 1
        except (OSError, TimeoutError) as error:
            self.ends[type(error).__name__] += 1
        self.times.append(time.perf_counter() - began)

    def row(self) -> str:
        """Return the results as a table row."""
        bad = sum(count for end, count in self.ends.items() if end != "200")
        slow = sum(each > SLOW_S for each in self.times)
        longest = f"{max(self.times):.1f} s"
        return f"| {self.name} | {sum(self.ends.values())} | {bad} | {slow} | {longest} |"


async def replace_pods(cluster: Cluster, dns: DnsServer, options: argparse.Namespace) -> None:
    """Count the errors that clients of several instances see during a rolling replacement."""
    pods = [Pod(cluster, f"web-{number}") for number in range(PODS)]

    def name_pods() -> None:
        dns.records = {("web.shop.svc.", "A"): [each.address for each in pods]}

    for pod in pods:
        await pod.start()
    name_pods()
    followed = '[upstream.web]\nbackends = ["kubernetes://shop/web:http"]'
    by_name = f'[upstream.web]\nbackends = ["web.shop.svc:{PORT}"]'
    async with AsyncExitStack() as stack:
        start = stack.enter_async_context
        port, log, _ = await start(accord(cluster, "followed", followed, dns.address))
        name_port, _, _ = await start(accord(cluster, "named", by_name, dns.address))
        clients = [
            Client("`kubernetes://`, GET", port, "GET", RATE),
            Client("`kubernetes://`, POST", port, "POST", RATE),
            Client(f"by name, {dns.ttl} s, GET", name_port, "GET", RATE),
        ]
        over = asyncio.Event()
        running = asyncio.gather(*(each.run(over) for each in clients))
        for number in range(PODS, PODS + options.replaced):
            new = Pod(cluster, f"web-{number}")
            await new.start()
            old = pods.pop(0)
            pods.append(new)
            name_pods()
            await old.end(options.pre_stop)
            await asyncio.sleep(options.pause)
        await asyncio.sleep(2.0)
        over.set()
        await running
        print(f"\n{options.replaced} pods replaced, preStop {options.pre_stop:g} s\n")
        print("| instance | requests | not 200 | over 0.5 s | longest |\n|---|--:|--:|--:|--:|")
        print("\n".join(each.row() for each in clients))
        await count_delays(cluster, pods, port, log)


async def count_delays(cluster: Cluster, pods: list[Pod], port: int, log: Path) -> None:
    """Report the delay from an EndpointSlice change until each worker uses the new pod."""
    seen: dict[str, float] = {}

    async def watch() -> None:
        listed = await cluster.ask("GET", SLICES.format("shop"))
        query = {"watch": "1", "resourceVersion": listed["metadata"]["resourceVersion"]}
        async with cluster._session.get(SLICES.format("shop"), params=query) as response:
            async for line in response.content:
                for each in json.loads(line)["object"].get("endpoints") or ():
                    if each["conditions"].get("ready"):
                        seen.setdefault(each["addresses"][0], time.time())

    watching = asyncio.create_task(watch())
    client, over = Client("", port, "GET", FAST_RATE), asyncio.Event()
    running = asyncio.create_task(client.run(over))
    new = [Pod(cluster, f"late-{number}") for number in range(10)]
    for pod in new:
        await pod.start()
        await asyncio.sleep(1.0)
    over.set()
    await running
    watching.cancel()
    await asyncio.sleep(1.5)  # The log is written once a second.
    first: dict[tuple[str, int], float] = {}
    for line in log.read_text().splitlines():  # noqa: ASYNC240
        event = json.loads(line)
        if event["path"] in ARRIVED:
            address, at = ARRIVED[event["path"]]
            first[address, event["worker"]] = min(at, first.get((address, event["worker"]), at))
    new_ones = {pod.address for pod in new}
    delays = [(at - seen[pod]) * 1000 for (pod, _), at in first.items() if pod in new_ones]
    print(f"\nfrom a changed slice to the first request by each worker, at {FAST_RATE}/s: median")
    print(f"{statistics.median(delays):.0f} ms, longest {max(delays):.0f} ms, of {len(delays)}")


async def rest(cluster: Cluster, dns: DnsServer) -> None:
    """Report the idle cost of watching many endpoints."""
    texts = ['[upstream.web]\nbackends = ["10.0.0.1:80"]']
    for number in range(SERVICES):
        row = {"conditions": {"ready": True}}
        made = {
            "metadata": {"name": f"s{number}", "labels": {"kubernetes.io/service-name": f"s{number}"}},
            "addressType": "IPv4",
            "ports": [{"name": "http", "port": 80}],
            "endpoints": [{**row, "addresses": [f"10.78.{number}.{at + 1}"]} for at in range(ENDPOINTS)],
        }
        await cluster.ask("POST", SLICES.format("many"), made)
        texts.append(f'[upstream.s{number}]\nbackends = ["kubernetes://many/s{number}:http"]')
        texts.append(f'[route.s{number}]\npath = "/s{number}/"\nupstream = "s{number}"')
    async with accord(cluster, "rest", "\n".join(texts), dns.address) as (_, _, supervisor):
        await asyncio.sleep(5.0)
        controllers = [pid for pid in children_of(supervisor) if b"lb.control" in command_of(pid)]
        before = sum(map(cpu_of, controllers))
        await asyncio.sleep(REST_S)
        share = (sum(map(cpu_of, controllers)) - before) / REST_S
        print(f"\n{SERVICES * ENDPOINTS} endpoints of {SERVICES} services: {share:.2%} of a core")


async def outages(cluster: Cluster, dns: DnsServer) -> None:
    """Break the discovery source in each way and report the effect on requests and `lb status`."""
    pods = [Pod(cluster, f"kept-{number}") for number in range(2)]
    for pod in pods:
        await pod.start()
    upstream = '[upstream.web]\nbackends = ["kubernetes://shop/web:http"]'
    shown: list[str] = []

    async def see(what: str, wanted: str, seconds: float, *, asked: str = "200") -> None:
        """Wait until the status contains `wanted`, while checking that running pods get traffic."""
        client, over = Client("", port, "GET", 20), asyncio.Event()
        running = asyncio.get_running_loop().create_task(client.run(over))
        end = time.monotonic() + seconds
        command = [sys.executable, "-m", "lb.cli", "status", "--config", str(config)]
        output = ""
        while time.monotonic() < end and (not wanted or wanted not in output):
            status = await asyncio.create_subprocess_exec(
                *command, stdout=subprocess.PIPE, env={**os.environ, "PYTHONPATH": str(ROOT)}
            )
            output = (await status.communicate())[0].decode()
            await asyncio.sleep(0.5)
        over.set()
        await running
        bad = sum(count for each, count in client.ends.items() if each != asked)
        word = "said so" if wanted and wanted in output else "NOT SAID" if wanted else "-"
        shown.append(f"| {what} | {sum(client.ends.values())}, not {asked}: {bad} | {word} |")

    async with accord(cluster, "outages", upstream, dns.address) as (port, log, _):
        config = log.with_name("lb.toml")
        token = cluster.directory / "token"
        cluster.signal("kube-apiserver", signal.SIGSTOP)
        await see("the API server stands still", "API server did not respond", 100)
        cluster.signal("kube-apiserver", signal.SIGKILL)
        await see("it is killed", "cannot query the Kubernetes API server", 30)
        cluster.start("kube-apiserver")
        await cluster.until_ready()
        late = Pod(cluster, "late")
        await late.start()
        await see("it is back, with another pod", "", 15)
        shown[-1] += f" the new pod has {sum(pod == late.address for pod, _ in ARRIVED.values())}"
        token.write_text("nobody")
        await see("the token has expired", "rejected the token", 100)
        token.write_text("reader")
        roles = "/apis/rbac.authorization.k8s.io/v1/namespaces/shop/rolebindings/lb"
        await cluster.ask("DELETE", roles)
        await see("the Role is taken away", "a Role in shop", 100)
        print("\n| what happens | requests | `lb status` |\n|---|---|---|")
        print("\n".join(shown))


def children_of(pid: int) -> list[int]:
    """Return the pids of a process's children."""
    found = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return [int(each) for each in found]


def command_of(pid: int) -> bytes:
    """Return a process's command line."""
    return Path(f"/proc/{pid}/cmdline").read_bytes()


def cpu_of(pid: int) -> float:
    """Return the seconds of CPU that a process has used."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


async def measure(options: argparse.Namespace) -> None:
    """Set up a cluster and run all measurements."""
    ip("link", "set", "lo", "up")
    # A black hole for packets to deleted pods: they cause no ARP request and get no reply.
    ip("link", "add", "nowhere", "type", "veth", "peer", "name", "nobody")
    ip("link", "set", "nowhere", "up", "arp", "off")
    ip("link", "set", "nobody", "up", "arp", "off")
    ip("addr", "add", "10.76.0.1/32", "dev", "nowhere")
    ip("route", "add", "10.77.0.0/16", "dev", "nowhere", "src", "10.76.0.1")
    with tempfile.TemporaryDirectory() as directory, DnsServer(ttl=options.ttl) as dns:
        async with Cluster(options.bin.resolve(), Path(directory)) as cluster:
            for name in ("shop", "many"):
                await cluster.ask("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
                roles = f"/apis/rbac.authorization.k8s.io/v1/namespaces/{name}"
                await cluster.ask("POST", f"{roles}/roles", {"metadata": {"name": "lb"}, **READER})
                binding = {
                    "metadata": {"name": "lb"},
                    "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "lb"},
                    "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "reader"}],
                }
                await cluster.ask("POST", f"{roles}/rolebindings", binding)
            await cluster.ask("POST", "/api/v1/nodes", {"metadata": {"name": "n1"}})
            port_of_it = {"name": "http", "port": PORT}
            spec = {"clusterIP": "None", "selector": {"app": "web"}, "ports": [port_of_it]}
            service = {"metadata": {"name": "web"}, "spec": spec}
            await cluster.ask("POST", "/api/v1/namespaces/shop/services", service)
            if "pods" in options.only:
                await replace_pods(cluster, dns, options)
            if "rest" in options.only:
                await rest(cluster, dns)
            if "outages" in options.only:
                await outages(cluster, dns)


def main() -> None:
    """Enter a new network namespace and run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--bin", type=Path, default=ROOT / "out/kubernetes/bin")
    parser.add_argument("--replaced", type=int, default=50)
    parser.add_argument("--pause", type=float, default=1.0, help="seconds between two pods")
    parser.add_argument(
        "--pre-stop", type=float, default=0.0, help="seconds that terminating pods keep serving"
    )
    parser.add_argument("--ttl", type=int, default=30, help="of the name in DNS")
    parser.add_argument("--only", default="pods,rest,outages")
    options = parser.parse_args()
    if "BENCH_NETWORK" not in os.environ:
        os.environ["BENCH_NETWORK"] = "1"
        os.execvp("unshare", ["unshare", "--net", sys.executable, *sys.argv])
    asyncio.run(measure(options))


if __name__ == "__main__":
    main()
