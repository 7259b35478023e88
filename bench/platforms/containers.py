"""
Count failed requests while containers are replaced, with `lb docker` and with Traefik's Docker provider.

Both proxies follow the same containers at the same time, on a test machine with a real Docker daemon.
Each proxy receives 50 requests per second, alternately GET and POST. A replacement starts a container,
waits until both proxies use it, and then stops the oldest one.

    packaging/install_packages.sh integration
    python bench/platforms/containers.py [--replaced 50] [--app gunicorn] [--engine docker]   # as root
"""

import argparse
import asyncio
import itertools
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

import aiohttp

ROOT = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT / "tests"), str(ROOT)]

from harness.daemons.container_hosts import SOCKETS, install_checkout, missing_requirement, start_engine  # type: ignore[import-not-found,unused-ignore]  # noqa: E402
from harness.daemons.systemd_machine import machine  # type: ignore[import-not-found,unused-ignore]  # noqa: E402

RATE = 50  # Requests per second to each proxy.
REPLICAS = 2
CLIENT_TIMEOUT_S = 10.0
START_TIMEOUT_S = 120.0
SLOW_S = 0.5
PORTS = {"Accord": 8080, "Traefik": 8081}
ACCORD_CONFIG = """\
[instance]
workers = 1
data_dir = "/var/lib/lb"
[access_log]
output = "off"
[listener.web]
address = ":8080"
[upstream.shop]
"""
# Traefik reacts faster with these settings than with its defaults of 2 s and 30 s.
TRAEFIK_OPTIONS = (
    "--entrypoints.web.address=:8081 --providers.docker.exposedByDefault=false"
    " --providers.providersThrottleDuration=10ms --serversTransport.forwardingTimeouts.dialTimeout=1s"
    " --global.checkNewVersion=false"
)
LABELS = (
    "lb.upstream=shop",
    "traefik.enable=true",
    "traefik.http.routers.shop.rule=PathPrefix(`/`)",
    "traefik.http.routers.shop.middlewares=again",
    "traefik.http.middlewares.again.retry.attempts=3",
    "traefik.http.services.shop.loadbalancer.server.port=80",
)
WSGI_APP = """\
import socket

def app(environ, start_response):
    environ["wsgi.input"].read()
    start_response("200 OK", [])
    return [socket.gethostname().encode()]
"""
MOUNTS = dict.fromkeys(("/usr", "/lib", "/app", sys.prefix, sys.base_prefix))
# The arguments of `docker run` for each application. gunicorn runs from the machine's own files.
APPS = {
    "nginx": ["nginx"],
    "gunicorn": [
        *(f"--volume={path}:{path}:ro" for path in MOUNTS),
        *("--stop-signal=TERM", "--tmpfs=/tmp", "--workdir=/app", "nginx"),
        *(sys.executable, "-m", "gunicorn", "--bind=:80", "--threads=4", "wsgi:app"),
    ],
}


class Client:
    """Sends requests to one proxy at a fixed rate, without waiting for earlier responses."""

    def __init__(self, port: int) -> None:
        self.url = f"http://127.0.0.1:{port}/name"
        self.containers: set[str] = set()  # The containers that have responded.
        self.counts: Counter[str] = Counter()
        self.causes: Counter[str] = Counter()

    async def run(self, stop: asyncio.Event) -> None:
        """Send requests until `stop` is set, and wait for the responses."""
        connector, timeout = aiohttp.TCPConnector(limit=0), aiohttp.ClientTimeout(CLIENT_TIMEOUT_S)
        async with (
            aiohttp.ClientSession(connector=connector, timeout=timeout) as session,
            asyncio.TaskGroup() as requests,
        ):
            started_at = time.monotonic()
            for number in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
                requests.create_task(self._request(session, "POST" if number % 2 else "GET"))
                await asyncio.sleep(started_at + (number + 1) / RATE - time.monotonic())

    async def _request(self, session: aiohttp.ClientSession, method: str) -> None:
        started_at, cause = time.monotonic(), ""
        try:
            async with session.request(method, self.url, data=b"x" if method == "POST" else None) as response:
                body = await response.text()
            if response.status == 200:
                self.containers.add(body)
            else:
                cause = str(response.status)
        except (aiohttp.ClientError, TimeoutError) as error:
            cause = type(error).__name__
        self.counts.update(requests=1, slow=time.monotonic() - started_at > SLOW_S)
        if cause:
            self.counts[method] += 1
            self.causes[cause] += 1


async def run_command(*words: str) -> None:
    """Run a command, which must succeed."""
    await asyncio.to_thread(subprocess.run, words, check=True, stdout=subprocess.DEVNULL)


async def replace_containers(options: argparse.Namespace) -> dict[str, Client]:
    """Replace the containers under load, and return each proxy's client. This runs on the test machine."""
    clients, stop = {name: Client(port) for name, port in PORTS.items()}, asyncio.Event()

    async def start(name: str) -> None:
        await run_command(
            *(options.engine, "run", "--detach", f"--name={name}", f"--hostname={name}"),
            *("--health-cmd=wget -q -O /dev/null 127.0.0.1/name", "--health-interval=1s"),
            *("--health-start-period=60s", *(f"--label={label}" for label in LABELS), *APPS[options.app]),
        )
        async with asyncio.timeout(START_TIMEOUT_S):
            while not all(name in client.containers for client in clients.values()):  # noqa: ASYNC110
                await asyncio.sleep(0.05)

    async with asyncio.TaskGroup() as group:
        for client in clients.values():
            group.create_task(client.run(stop))
        for number in range(REPLICAS):
            await start(f"web{number}")
        for client in clients.values():  # Requests before the first container was ready do not count.
            client.counts.clear()
            client.causes.clear()
        for number in range(options.replaced):
            await start(f"web{number + REPLICAS}")
            await run_command(options.engine, "stop", f"web{number}")
            await run_command(options.engine, "rm", f"web{number}")
        stop.set()
    return clients


def report(clients: dict[str, Client]) -> bool:
    """Print the results, and return whether Accord met its target."""
    print(f"| Proxy | Requests | Failed GET | Failed POST | Slower than {SLOW_S} s | Causes |")
    print("|---|--:|--:|--:|--:|---|")
    for name, client in clients.items():
        numbers = " | ".join(f"{client.counts[key]:,}" for key in ("requests", "GET", "POST", "slow"))
        causes = ", ".join(f"{cause} ({count})" for cause, count in client.causes.most_common())
        print(f"| {name} | {numbers} | {causes} |")
    accord, traefik = (clients[name].causes.total() for name in PORTS)
    is_met = not clients["Accord"].counts["GET"] and 10 * accord <= traefik
    result = "met" if is_met else "missed"
    print(f"\nTarget (no failed GET, and at most a tenth of Traefik's failures): {result}")
    return is_met


def main() -> int:
    """Set up a test machine, and run the measurement on it."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--replaced", type=int, default=50, help="number of replacements")
    parser.add_argument("--app", choices=APPS, default="gunicorn", help="server in the containers")
    parser.add_argument("--engine", choices=SOCKETS, default="docker")
    parser.add_argument("--traefik", default=shutil.which("traefik") or ROOT / "out/traefik/bin/traefik")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.inside:
        return 0 if report(asyncio.run(replace_containers(options))) else 1
    if reason := missing_requirement(options.engine):
        parser.error(reason)
    if not (traefik := Path(options.traefik).resolve()).exists():
        parser.error(
            f"{traefik} does not exist; run `packaging/install_packages.sh integration`, or set --traefik"
        )
    socket = f"unix://{SOCKETS[options.engine]}"
    with tempfile.TemporaryDirectory() as directory, machine(Path(directory)) as host:
        start_engine(host, options.engine)
        install_checkout(host)
        host.put("/etc/lb/lb.toml", ACCORD_CONFIG)
        host.put("/app/wsgi.py", WSGI_APP)
        host.run("systemd-run --service-type notify lb run -c /etc/lb/lb.toml")
        host.run(f"systemd-run lb docker --docker-host {socket}")
        host.run(f"systemd-run {traefik} {TRAEFIK_OPTIONS} --providers.docker.endpoint={socket}")
        inside = host.command(sys.executable, str(Path(__file__).resolve()), "--inside", *sys.argv[1:])
        return subprocess.run(inside, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
