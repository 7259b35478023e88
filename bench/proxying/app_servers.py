"""
Compare Accord and nginx in front of real application servers, with difficult requests.

Clients send requests simultaneously and then pause for about the server's keep-alive timeout, so
that a proxy may reuse a connection just as it closes. The exit status is 1 if Accord loses more
requests than nginx does, with or without upstream keep-alive.

    python bench/proxying/app_servers.py [--seconds 60] [--seed 7] [--only gunicorn]
"""

import argparse
import http.client
import os
import random
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))

from soak.clients import pass_time

from harness.daemons.daemon import WAIT_TIMEOUT_S, Daemon, ask, free_ports, until
from harness.daemons.programs import TEMPORARY
from harness.needs import program

APPS = Path(__file__).parent / "apps"
CLIENTS = 6  # Per server and proxy.
PATHS = ("directly", "accord", "nginx", "nginx pool")
UNREAD = b"x" * 200_000  # Larger than a server's first read.
KINDS = ("GET", "HEAD", "POST", "POST in chunks", "POST unread")


@dataclass(frozen=True)
class Server:
    """An application server that closes idle connections after about `idle_timeout` seconds."""

    name: str
    idle_timeout: tuple[float, float]
    command: Callable[[int, Path], Sequence[str | Path]]


def python(module: str, *options: str) -> Callable[[int, Path], Sequence[str | Path]]:
    """Return a command that runs a server from PyPI; `{port}` in an option is its port."""
    return lambda port, _: [
        *(sys.executable, "-m", module),
        *(each.replace("{port}", str(port)) for each in options),
    ]


def uwsgi(port: int, _: Path) -> Sequence[str | Path]:
    """Return the command that runs uWSGI."""
    return [
        *(program("uwsgi"), "--plugin", "python3", "--http-socket", f"127.0.0.1:{port}"),
        *("--wsgi-file", "app.py", "--callable", "wsgi", "--master", "--processes", "2"),
        *("--need-app", "--die-on-term", "--disable-logging"),
    ]


def apache(port: int, directory: Path) -> Sequence[str | Path]:
    """Write a config for Apache, and return the command that runs it."""
    modules = "".join(
        f"LoadModule {name}_module /usr/lib/apache2/modules/mod_{name}.so\n"
        for name in ("mpm_event", "authz_core", "lua")
    )
    config = directory / "apache.conf"
    config.write_text(f"""{modules}
ServerName localhost
ServerRoot {directory}
DefaultRuntimeDir {directory}
PidFile {directory}/apache.pid
ErrorLog {directory}/apache.log
Listen 127.0.0.1:{port}
LuaMapHandler "^/" {APPS}/app.lua handle
""")
    return [program("apache2"), "-DFOREGROUND", "-f", config]


SERVERS = (
    Server("gunicorn sync", (0.0, 1.0), python("gunicorn", "-w2", "-b127.0.0.1:{port}", "app:wsgi")),
    Server(
        "gunicorn gthread",
        (1.9, 3.1),  # It checks once per second.
        python("gunicorn", "-kgthread", "--threads=32", "-b127.0.0.1:{port}", "app:wsgi"),
    ),
    Server("uvicorn", (4.95, 5.05), python("uvicorn", "--port={port}", "app:asgi")),
    Server(
        "waitress",
        (1.9, 3.1),
        python(
            "waitress",
            *("--listen=127.0.0.1:{port}", "--channel-timeout=2", "--cleanup-interval=1"),
            "app:wsgi",
        ),
    ),
    Server("uWSGI", (0.0, 1.0), uwsgi),
    Server("Node", (4.95, 5.05), lambda port, _: [program("node"), APPS / "app.js", str(port)]),
    Server("Apache", (4.95, 5.05), apache),
)


@contextmanager
def running(command: Sequence[str | Path], port: int, log: Path) -> Iterator[None]:
    """Start a server, wait for its first response, and stop it on exit."""
    with open(log, "ab") as out:
        process = subprocess.Popen(command, cwd=APPS, stdin=subprocess.DEVNULL, stdout=out, stderr=out)
    try:
        until(
            lambda: ask(port, "/read/first", timeout=1).status,
            lambda: f"{command[0]}: {log.read_text()[-2000:]}",
        )
        yield
    finally:
        process.terminate()
        process.wait(WAIT_TIMEOUT_S)


def nginx(directory: Path, ports: Sequence[int], plain: Sequence[int], keepalive: Sequence[int]) -> Path:
    """Write an nginx config that proxies each server both with and without keep-alive."""
    servers = "".join(
        f"""
  upstream u{port} {{ server 127.0.0.1:{port}; keepalive 32; }}
  server {{ listen 127.0.0.1:{one}; location / {{ proxy_pass http://127.0.0.1:{port}; }} }}
  server {{
    listen 127.0.0.1:{other};
    location / {{
      proxy_pass http://u{port}; proxy_http_version 1.1; proxy_set_header Connection "";
    }}
  }}"""
        for port, one, other in zip(ports, plain, keepalive, strict=True)
    )
    temporary = " ".join(f"{kind}_temp_path {directory}/{kind};" for kind in TEMPORARY)
    config = directory / "nginx.conf"
    config.write_text(f"""{"user root;" if os.geteuid() == 0 else ""}
daemon off;
pid {directory}/nginx.pid;
error_log {directory}/nginx-errors.log;
events {{ worker_connections 2048; }}
http {{
  access_log off;
  {temporary}{servers}
}}
""")
    return config


def accord(ports: Sequence[int], listeners: Sequence[int]) -> str:
    """Return a config with one listener for each server."""
    return '[access_log]\noutput = "off"\n' + "".join(
        f'[listener.l{port}]\naddress = "127.0.0.1:{listener}"\nupstream = "u{port}"\n'
        f'[upstream.u{port}]\nbackends = ["127.0.0.1:{port}"]\n'
        for port, listener in zip(ports, listeners, strict=True)
    )


def make_schedule(server: Server, seconds: float, rng: random.Random) -> list[tuple[float, str]]:
    """Return the time and kind of each request: short bursts separated by pauses."""
    found, at = [], 0.0
    while at < seconds:
        found.append((at, rng.choice(KINDS)))
        at += rng.choice((0.0, 0.02, rng.uniform(*server.idle_timeout), rng.uniform(*server.idle_timeout)))
    return found


@dataclass
class Client(threading.Thread):
    """Sends requests at given times on one connection and counts the failures."""

    name_: str
    port: int
    schedule: Sequence[tuple[float, str]]
    lost: Counter[str] = field(default_factory=Counter)

    def __post_init__(self) -> None:
        super().__init__(name=self.name_)

    def __hash__(self) -> int:
        return id(self)

    def run(self) -> None:
        """Send all scheduled requests."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=WAIT_TIMEOUT_S)
        began = time.monotonic()
        for number, (at, kind) in enumerate(self.schedule):
            pass_time(max(0.0, began + at - time.monotonic()))
            try:
                problem = send_request(connection, kind, f"{self.name}-{number}")
            except (OSError, http.client.HTTPException) as error:
                problem = type(error).__name__
            if problem:
                self.lost[f"{kind}: {problem}"] += 1
                connection.close()
        connection.close()


def send_request(connection: http.client.HTTPConnection, kind: str, name: str) -> str:
    """Send one request and describe any problem with its response."""
    method, _, how = kind.partition(" ")
    body: bytes | Iterator[bytes] = UNREAD if how == "unread" else b"x" * 2000
    if how == "in chunks":
        body = iter([b"x" * 1000] * 2)
    path = f"/{'unread' if how == 'unread' else 'read'}/{name}"
    connection.request(method, path, body if method == "POST" else None)
    response = connection.getresponse()
    text = response.read().decode("latin-1")
    if response.status != 200:
        return str(response.status)
    length = 2000 if method == "POST" and how != "unread" else 0
    expected = "" if method == "HEAD" else f"{name} {length}"
    return "" if text == expected else "wrong body"


def main() -> int:
    """Test all servers through all proxies concurrently and print the losses."""
    parser = argparse.ArgumentParser(description="Compare Accord and nginx in front of real servers.")
    parser.add_argument("--seconds", type=float, default=60.0)
    parser.add_argument("--seed", type=int, default=7)
    parser.add_argument("--only", default="", help="a prefix of the server names")
    arguments = parser.parse_args()
    servers = [each for each in SERVERS if each.name.startswith(arguments.only)]
    rng = random.Random(arguments.seed)
    ports = [free_ports(len(servers)) for _ in PATHS]
    lost: dict[tuple[str, str], Counter[str]] = {}
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="lb-servers-")))
        for server, port in zip(servers, ports[0], strict=True):
            command = server.command(port, directory)
            stack.enter_context(running(command, port, directory / f"{server.name}.log"))
        daemon = Daemon(directory / "accord", accord(ports[0], ports[1]))
        stack.callback(daemon.end)
        daemon.start()
        config = nginx(directory, ports[0], ports[2], ports[3])
        command = [program("nginx"), "-c", config]
        stack.enter_context(running(command, ports[2][0], directory / "nginx.log"))

        clients = {}
        sent = Counter[str]()
        for number, server in enumerate(servers):
            when = make_schedule(server, arguments.seconds, rng)
            sent[server.name] = CLIENTS * len(when)
            for via, listening in zip(PATHS, ports, strict=True):
                clients[server.name, via] = [
                    Client(f"{via[0]}{number}{each}", listening[number], when) for each in range(CLIENTS)
                ]
        for each in (client for group in clients.values() for client in group):
            each.start()
        for key, group in clients.items():
            for each in group:
                each.join()
            lost[key] = sum((each.lost for each in group), Counter())
        log = daemon.log()
    print(f"{'server':18}{'requests':>9}" + "".join(f"{via:>12}" for via in PATHS))
    worse = "Traceback" in log
    for server in servers:
        counts = [lost[server.name, via].total() for via in PATHS]
        worse |= counts[1] > min(counts[2:])
        print(f"{server.name:18}{sent[server.name]:9}" + "".join(f"{each:12}" for each in counts))
    for (name, via), kinds in lost.items():
        for kind, count in kinds.most_common():
            print(f"  {name}, {via}: {count} x {kind}")
    print("Accord loses more than nginx" if worse else "Accord loses no more than nginx")
    return int(worse)


if __name__ == "__main__":
    sys.exit(main())
