"""
`lb demo`: two sites with sample backends, on one instance or a cluster of three, with light traffic.

The main process (`DemoSupervisor`) starts the backends and instances, restarts any that are killed,
sends requests through each instance, and prints suggestions and leader changes. The children have
their own process groups, so Ctrl-C reaches only the main process. If that process is killed,
instances get SIGTERM through PR_SET_PDEATHSIG, and backends exit when their stdin closes.
"""

import asyncio
import json
import os
import secrets
import shlex
import shutil
import signal
import socket
import sys
import tempfile
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import cycle
from pathlib import Path

from lb import supervisor
from lb.admin import api_types as api
from lb.cli.demo.demo_backend import BROKEN_BACKEND, SLOW_FOR_S
from lb.errors import StartError
from lb.supervisor.children import child_environment
from lb.support.linux import set_parent_death_signal

BACKEND_NAMES = "abc"  # The backends in the config file.
SPARE_BACKEND = "d"  # An extra backend that the user can add or deploy.
RELEASE_BACKEND = "f"  # The cluster demo suggests adding the spare backend, so it deploys this one.
MEMBERS = "abc"
RESTART_DELAY_S = 8.0  # Restart delay, long enough to observe the failure.
READY_POLL_S = 0.05  # Polling interval until the demo is ready.
START_TIMEOUT_S = 60.0
STOP_TIMEOUT_S = 10.0
REQUEST_INTERVAL_S = 0.25
LEADER_POLL_S = 0.5
SHARE_POLL_S = 2.0
RETURNED_FRACTION = 0.9  # The part of its configured share at which a backend counts as back.
RESPONSE_TIMEOUT_S = 5.0
PORTS_TRIED_MAX = 100
SECURE_PORT_OFFSET = 363  # From the proxy's port to its HTTPS port, as from 8080 to 8443.
SHOP = "shop.localhost"
CUSTOMER_DOMAIN = f"alice.{SHOP}"
# The demo requests these in turn. Requests without the password are rare, so that they hide no real failure.
SHOP_PATHS = ("/admin/", *("/", "/assets/logo.svg", "/assets/shop.css") * 15)
# The bcrypt hash of "demo", which the banner prints.
PASSWORD_HASH = "$2b$10$NyOFcX.mhMdmqiLty2GnL.i6JU3aZxMaAkYlwcjJrfR0tC/akaH9S"
# The demo has one client, and must send enough requests in a step for a comparison.
DEPLOY_OPTIONS = "--by request --steps 50 --step-time 20s"

CONFIG_TEMPLATE = """\
[instance]
name = "{name}"
data_dir = "{directory}/{name}"
workers = 1  # With one worker, round robin visits a, b and c in order.
shutdown_delay = "0s"
drain_timeout = "1s"

[admin]
address = "127.0.0.1:{admin}"
trust_local_users = true  # Any user of this machine can control the demo. Do not copy this to a server.

[log]
level = "warning"
{log}
[access_log]
output = "{directory}/{name}-access.log"
{group}
[listener.web]
address = "127.0.0.1:{proxy}"

[listener.secure]
address = "127.0.0.1:{secure}"
tls = true

[site.demo]
host = "*"
listener = "web"
tls = false
upstream = "demo"

[site.shop]
host = "shop.localhost"
tls.self_signed = ["shop.localhost", "*.shop.localhost"]
https_redirect = false
runtime_hosts.allow = "*.shop.localhost"
upstream = "demo"

[site.shop.route.assets]
path = "/assets/"
cache.default_ttl = "10s"

[site.shop.route.admin]
path = "/admin/"
plugins = {{ use = "basic_auth", users.guest = "{password_hash}" }}

[upstream.demo]
backends = [
{backends}
]
health = {{ path = "/healthz", interval = "1s", timeout = "500ms", rise = 2, fall = 2 }}
"""

CLUSTER_TEMPLATE = """
[cluster]
address = "127.0.0.1:{peer}"
members = {{ {members} }}
secret_file = "{directory}/secret"
"""

BANNER = """
  Accord is running: one proxy in front of three sample backends (a, b and c).

    proxy      {proxy}
    dashboard  {dashboard}

  Try these commands in another terminal:

    for i in 1 2 3 4 5 6; do curl -s {proxy}; done
    {lb} backend list demo{first}
    {lb} backend drain demo b{first}
    {lb} backend enable demo b{first}
    {lb} explain GET {proxy}{first}
    kill {toy}   # stops backend c, which restarts after {rest:.0f} s

  Make backend a slow for {slow_for:.0f} s, and watch here how its traffic leaves and returns:

    curl http://127.0.0.1:{slow}/slow

  A second site, shop, caches /assets/ and has a password on /admin/:

    curl -i {shop}assets/logo.svg
    curl -u guest:demo {shop}admin/

  Then try a bad release, which is rolled back, and a good one:

    {lb} deploy demo 127.0.0.1:{broken} {deploy}{first}
    {lb} deploy demo 127.0.0.1:{spare} {deploy}{first}

  The demo sets admin.trust_local_users, so any user of this machine can control it.
  Logs and data are in {directory}.
  Press Ctrl-C to stop the demo.
"""

CLUSTER_BANNER = """
  Accord is running: a cluster of three instances (a, b and c) that share their backends.

{table}

  Try these commands in another terminal:

    {lb} cluster status{first}
    {lb} backend add demo 127.0.0.1:{spare} --name d --wait 10s{first}
    {lb} backend list demo{last}
    {loop}
    {lb} backend drain demo b{last}
    {lb} events -f{first}
    kill -9 {victim}   # kills the leader, {leader}, which restarts after {rest:.0f} s
    kill {toy}   # stops backend c, which restarts after {rest:.0f} s

  Make backend a slow for {slow_for:.0f} s, and watch here how its traffic leaves and returns:

    curl http://127.0.0.1:{slow}/slow

  Then try a bad release, which is rolled back, and a good one:

    {lb} deploy demo 127.0.0.1:{broken} {deploy}{first}
    {lb} deploy demo 127.0.0.1:{release} {deploy}{first}

  The demo sets admin.trust_local_users, so any user of this machine can control it.
  Logs and data are in {directory}.
  Press Ctrl-C to stop the demo.
"""


@dataclass(frozen=True, slots=True)
class DemoInstancePorts:
    """An instance's name and ports. `secure` is for HTTPS, and `peer` is 0 for a standalone instance."""

    name: str
    proxy: int
    admin: int
    secure: int
    peer: int = 0


def run(proxy: int, admin: int, backend_port: int, *, cluster: bool) -> int:
    """
    Run the demo until it is stopped, and return the exit status.

    With `cluster`, the cluster uses three consecutive ports from `proxy` and three from `admin`.
    """
    names = MEMBERS if cluster else ["demo"]
    fixed = {first + index for first in (proxy, admin) for index in range(len(names))}
    if len(fixed) < 2 * len(names) or max(fixed) > 65535:
        raise StartError(
            "cannot start the demo with these values of --port and --admin-port: a demo "
            "cluster uses three consecutive ports starting at each value, and all six "
            "ports must be different and at most 65535",
            "choose ports below 65534 that are at least ten apart",
        )
    peers = find_free_ports(admin + 10, len(names), taken=fixed) if cluster else (0,)
    letters = BACKEND_NAMES + SPARE_BACKEND + BROKEN_BACKEND + (RELEASE_BACKEND if cluster else "")
    backend_ports = dict(
        zip(letters, find_free_ports(backend_port, len(letters), {*fixed, *peers}), strict=True)
    )
    first_secure = proxy + (SECURE_PORT_OFFSET if proxy < 65_000 else -SECURE_PORT_OFFSET)
    secure = find_free_ports(first_secure, len(names), {*fixed, *peers, *backend_ports.values()})
    nodes = [
        DemoInstancePorts(name, proxy + index, admin + index, secure[index], peers[index])
        for index, name in enumerate(names)
    ]
    check_ports_free(nodes, "lb demo --cluster" if cluster else "lb demo")
    directory = tempfile.mkdtemp(prefix="lb-demo-")
    try:
        write_config_files(directory, nodes, backend_ports)
        return asyncio.run(DemoSupervisor(directory, nodes, backend_ports).main())
    except KeyboardInterrupt:
        return 0  # Ctrl-C arrived before the signal handlers were installed.
    finally:
        shutil.rmtree(directory, ignore_errors=True)


def check_ports_free(nodes: Sequence[DemoInstancePorts], command: str) -> None:
    """Raise StartError if a port is in use, with a specific message if Accord is using it."""
    offset = 100 if max(nodes[-1].proxy, nodes[-1].admin) < 65_000 else -100
    suggestion = f"{command} --port {nodes[0].proxy + offset} --admin-port {nodes[0].admin + offset}"
    for node in nodes:
        for port in (node.proxy, node.admin):
            if _is_port_free(port):
                continue
            if asyncio.run(http_get(node.admin, "/livez")) is not None:
                url = f"http://127.0.0.1:{node.admin}/"
                raise StartError(
                    f"Accord is already running here, possibly as another demo: see {url}",
                    f"stop it with Ctrl-C in its terminal, or use other ports: {suggestion}",
                )
            raise StartError(
                f"another program is listening on 127.0.0.1:{port}",
                f"find it with `ss -ltnp`, or use other ports: {suggestion}",
            )


def write_config_files(
    directory: str, nodes: Sequence[DemoInstancePorts], backend_ports: dict[str, int]
) -> None:
    """Write each instance's config file and the cluster secret."""
    secret = Path(directory, "secret")
    secret.touch(0o600)
    secret.write_text(secrets.token_hex(32) + "\n", encoding="ascii")
    for each in nodes:
        text = render_config(directory, each, nodes, backend_ports)
        Path(directory, f"{each.name}.toml").write_text(text, encoding="utf-8")


def render_config(
    directory: str, node: DemoInstancePorts, nodes: Sequence[DemoInstancePorts], backend_ports: dict[str, int]
) -> str:
    """Return the text of one instance's config file."""
    members = ", ".join(f'{each.name} = "127.0.0.1:{each.peer}"' for each in nodes)
    return CONFIG_TEMPLATE.format(
        name=node.name,
        directory=directory,
        admin=node.admin,
        proxy=node.proxy,
        secure=node.secure,
        password_hash=PASSWORD_HASH,
        backends=",\n".join(
            f'  {{ name = "{letter}", address = "127.0.0.1:{backend_ports[letter]}" }}'
            for letter in BACKEND_NAMES
        ),
        log=f'output = "{directory}/{node.name}.log"\n' if node.peer else "",
        group=CLUSTER_TEMPLATE.format(peer=node.peer, members=members, directory=directory)
        if node.peer
        else "",
    )


def find_free_ports(first: int, count: int, taken: set[int]) -> tuple[int, ...]:
    """
    Return `count` free ports from `first` upwards, rather than ephemeral ones from the kernel.
    """
    found: list[int] = []
    for port in range(first, min(first + PORTS_TRIED_MAX, 65536)):
        if port not in taken and _is_port_free(port):
            found.append(port)
        if len(found) == count:
            return tuple(found)
    raise StartError(
        f"cannot find {count} free ports starting at {first}", "choose another range with --backend-port"
    )


def _is_port_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


class DemoSupervisor:
    """Supervises the demo's backends and instances, and prints what happens to them."""

    def __init__(
        self, directory: str, nodes: Sequence[DemoInstancePorts], backend_ports: dict[str, int]
    ) -> None:
        self._directory = directory
        self._nodes = {each.name: each for each in nodes}
        self._backend_ports = backend_ports
        self._backends: dict[str, Process] = {}
        self._instances: dict[str, Process] = {}
        self._leader = ""
        self._ready = asyncio.Event()
        self._stop = asyncio.Event()
        self._exit_status = 0

    async def main(self) -> int:
        """Run until SIGINT, SIGTERM or an instance failure, and return the exit status."""
        loop = asyncio.get_running_loop()
        for signum in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(signum, self._stop.set)
        try:
            for letter in self._backend_ports:
                self._backends[letter] = await self._start_backend(letter)
            for name in self._nodes:
                self._instances[name] = await self._start_instance(name)
            async with asyncio.TaskGroup() as group:
                work = [
                    self._restart_on_exit("backend", each, self._backends, self._start_backend)
                    for each in self._backends
                ]
                work += [
                    self._restart_on_exit("instance", each, self._instances, self._start_instance)
                    for each in self._nodes
                ]
                work += [self._send_traffic(each) for each in self._nodes.values()]
                work += [self._send_shop_traffic(each) for each in self._nodes.values()]
                work.append(self._watch_shares())
                tasks = [group.create_task(each) for each in (*work, self._watch_leader())]
                await self._stop.wait()
                for task in tasks:
                    task.cancel()
        finally:
            await asyncio.gather(*map(_stop_process, self._instances.values()))
            await asyncio.gather(*map(_stop_process, self._backends.values()))
        return self._exit_status

    async def _start_backend(self, letter: str) -> Process:
        args = ("lb.cli.demo.demo_backend", letter, str(self._backend_ports[letter]))
        return await _spawn_module(*args, stdin=PIPE)

    async def _start_instance(self, name: str) -> Process:
        return await _spawn_module(
            "lb.cli.demo.demo", str(Path(self._directory, f"{name}.toml")), stdin=DEVNULL
        )

    async def _restart_on_exit(
        self, kind: str, name: str, running: dict[str, Process], start: Callable[[str], Awaitable[Process]]
    ) -> None:
        """
        Restart a process whenever it exits. An instance that exits with an error ends the demo.
        """
        while True:
            status = await running[name].wait()
            if status > 0 and running is self._instances:
                self._exit_status = status
                self._stop.set()
                return
            print_progress(f"{kind} {name} exited; restarting it in {RESTART_DELAY_S:.0f} s")
            await asyncio.sleep(RESTART_DELAY_S)
            running[name] = await start(name)
            print_progress(f"{kind} {name} restarted; to kill it again: kill -9 {running[name].pid}")

    async def _send_traffic(self, node: DemoInstancePorts) -> None:
        # Like real visitors, these requests do not wait for each other. Their timeout limits their number.
        async with asyncio.TaskGroup() as requests:
            while True:
                requests.create_task(http_get(node.proxy))
                await asyncio.sleep(REQUEST_INTERVAL_S)

    async def _send_shop_traffic(self, node: DemoInstancePorts) -> None:
        await self._ready.wait()
        for path in cycle(SHOP_PATHS):
            await http_get(node.proxy, path, SHOP)
            await asyncio.sleep(2 * REQUEST_INTERVAL_S)

    async def _watch_shares(self) -> None:
        """Report when a backend loses traffic because it is slow, and when it has its share again."""
        await self._ready.wait()
        port = next(iter(self._nodes.values())).admin
        avoided: dict[str, float] = {}
        while True:
            await asyncio.sleep(SHARE_POLL_S)
            if body := await http_get(port, "/v1/upstreams/demo"):
                for line in share_changes(json.loads(body)["backends"], avoided):
                    print_progress(line)

    async def _watch_leader(self) -> None:
        """Print suggestions once all instances are serving, and then report leader changes."""
        loop = asyncio.get_running_loop()
        started, announced = loop.time(), False
        while True:
            leader = await self._agreed_leader(0 if announced else len(self._nodes))
            if leader and not announced:
                if all([await http_get(each.proxy) for each in self._nodes.values()]):
                    await _add_customer_domain(self._nodes[leader])
                    print(self._format_banner(leader), file=sys.stderr, flush=True)
                    announced = True
                    self._ready.set()
            elif leader and leader != self._leader:
                print_progress(
                    f"instance {leader} is now the leader; to kill it: kill -9 {self._instances[leader].pid}"
                )
            elif not announced and loop.time() - started > START_TIMEOUT_S:
                print_progress(f"the demo is not ready yet; logs are in {self._directory}")
                started = loop.time()
            self._leader = leader or self._leader
            await asyncio.sleep(LEADER_POLL_S if announced else READY_POLL_S)

    async def _agreed_leader(self, voters: int) -> str:
        """
        Return the leader that a majority reports, or "" if there is none or they disagree.

        Every reporting instance must also know at least `voters` voters.
        """
        statuses = [each for node in self._nodes.values() if (each := await _fetch_cluster_status(node))]
        leaders = {each["leader"] for each in statuses}
        formed = all(
            sum(member["role"] == "voter" for member in each["members"]) >= voters for each in statuses
        )
        has_majority = len(statuses) > len(self._nodes) // 2
        return leaders.pop() if formed and len(leaders) == 1 and has_majority else ""

    def _format_banner(self, leader: str) -> str:
        nodes = list(self._nodes.values())
        rows = [("instance", "proxy", "dashboard")]
        rows += [
            (
                each.name + (" (leader)" if each.name == leader else ""),
                f"http://127.0.0.1:{each.proxy}/",
                f"http://127.0.0.1:{each.admin}/",
            )
            for each in nodes
        ]
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        lines = ["    " + "  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]
        ports = " ".join(str(each.proxy) for each in nodes)
        first = nodes[0].admin
        banner = CLUSTER_BANNER if len(nodes) > 1 else BANNER
        return banner.format(
            table="\n".join(lines),
            lb=lb_command(),
            first="" if first == 9900 else f" --admin 127.0.0.1:{first}",
            last=f" --admin 127.0.0.1:{nodes[-1].admin}",
            broken=self._backend_ports.get(BROKEN_BACKEND),
            slow=self._backend_ports[BACKEND_NAMES[0]],
            slow_for=SLOW_FOR_S,
            deploy=DEPLOY_OPTIONS,
            spare=self._backend_ports.get(SPARE_BACKEND),
            release=self._backend_ports.get(RELEASE_BACKEND),
            proxy=f"http://127.0.0.1:{nodes[0].proxy}/",
            shop=f"http://{SHOP}:{nodes[0].proxy}/",
            dashboard=f"http://127.0.0.1:{first}/",
            toy=self._backends[BACKEND_NAMES[-1]].pid,
            loop=f"for port in {ports}; do curl -s http://127.0.0.1:$port/; done",
            victim=self._instances[leader].pid,
            leader=leader,
            rest=RESTART_DELAY_S,
            directory=self._directory,
        )


def share_changes(backends: Sequence[api.Backend], avoided: dict[str, float]) -> Iterator[str]:
    """
    Describe the backends that enter or leave `avoided`, which this function updates.

    It holds each backend's configured share from when its traffic left, because a deploy lowers that share.
    """
    for backend in backends:
        name = backend["name"] or backend["address"]
        share = backend.get("share")
        if share is None or share["actual"] is None:
            continue
        text = f"{share['actual']:.0%} of the recent requests"
        if share["cause"] == "slow":
            if name not in avoided:
                avoided[name] = share["configured"]
                yield f"traffic is leaving backend {name}, which is down to {text}: {share['reason']}"
        elif name in avoided and share["actual"] > RETURNED_FRACTION * max(
            avoided[name], share["configured"]
        ):
            del avoided[name]
            yield f"traffic has returned to backend {name}, which has {text}"


async def _add_customer_domain(node: DemoInstancePorts) -> None:
    """Give the shop a runtime host name, as `lb host add` would."""
    if await _send_request("PUT", node.admin, f"/v1/sites/shop/hosts/{CUSTOMER_DOMAIN}", "localhost") is None:
        print_progress(f"cannot add the host name {CUSTOMER_DOMAIN}; the demo continues without it")


async def _fetch_cluster_status(node: DemoInstancePorts) -> api.Cluster | None:
    """Return an instance's cluster status, or None if it is unreachable or knows no leader."""
    body = await http_get(node.admin, "/v1/cluster")
    try:
        data: api.Cluster = json.loads(body or b"{}")
    except ValueError:
        return None
    return data if isinstance(data, dict) and "leader" in data and data["leader"] else None


async def _spawn_module(*args: str, stdin: int) -> Process:
    """Run `python -m` with `args` in a new process group, which Ctrl-C does not reach."""
    return await asyncio.create_subprocess_exec(
        sys.executable, "-m", *args, stdin=stdin, env=child_environment(), process_group=0
    )


async def _stop_process(process: Process) -> None:
    if process.returncode is not None:
        return
    process.terminate()
    try:
        async with asyncio.timeout(STOP_TIMEOUT_S):
            await process.wait()
    except TimeoutError:
        process.kill()
        await process.wait()


def lb_command() -> str:
    """Return the shell command that runs this installation of `lb` from the current directory."""
    script = Path(sys.executable).with_name("lb")
    found = shutil.which("lb")
    if found is not None and script.exists() and os.path.samefile(found, script):
        return "lb"
    if not script.exists():
        return f"{shlex.quote(sys.executable)} -m lb.cli"
    relative = os.path.relpath(script)
    return shlex.quote(str(script) if relative.startswith("..") else relative)


def print_progress(line: str) -> None:
    """Print a progress message to stderr."""
    print(f"demo: {line}", file=sys.stderr, flush=True)


async def http_get(port: int, path: str = "/", host: str = "localhost") -> bytes | None:
    """Send a GET to a loopback port. Return the body of a successful response, or else None."""
    return await _send_request("GET", port, path, host)


async def _send_request(method: str, port: int, path: str, host: str) -> bytes | None:
    try:
        async with asyncio.timeout(RESPONSE_TIMEOUT_S):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            try:
                writer.write(
                    f"{method} {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n".encode()
                )
                head, _, body = (await reader.read()).partition(b"\r\n\r\n")
            finally:
                writer.close()
    except OSError, TimeoutError:
        return None
    return body if head.startswith(b"HTTP/1.1 2") else None


def run_instance(path: str) -> int:
    """Run one instance, which stops when its parent process exits."""
    parent_pid = os.getppid()
    with suppress(OSError):  # A seccomp filter may deny this.
        set_parent_death_signal(signal.SIGTERM)
    if os.getppid() != parent_pid:
        return 0  # The parent exited before prctl, so no signal will arrive.
    # The demo watches this process, so it stays through upgrades.
    return supervisor.run(path, stay_alive=True)


if __name__ == "__main__":
    sys.exit(run_instance(sys.argv[1]))
