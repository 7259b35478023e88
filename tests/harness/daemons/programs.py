"""Wrappers for real programs: nginx, Python's file server, curl, wrk, locust and `lb` itself."""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness.crash_watcher import WATCHER
from harness.daemons.daemon import WAIT_TIMEOUT_S, Daemon, ask, free_ports, kill_process_group, started, until
from harness.daemons.fork_server import Fork, fork_server
from harness.needs import program

ASKED = (
    *("$request_method", "$server_protocol", "$http_upgrade", "$http_http2_settings"),
    *("$http_connection", "$http_x_forwarded_for", "$http_host"),
)
TEMPORARY = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
LOCUST = Path(sys.prefix, "tools/bin/locust")  # `make test-full` installs it.
LOCUST_USERS = 120  # Each sends one request per second.


class Server:
    """A third-party server that runs in the foreground and can be killed and restarted."""

    def __init__(self, command: list[str], port: int, workdir: Path) -> None:
        self.command = command
        self.port = port
        self.address = f"127.0.0.1:{port}"
        self.directory = workdir
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start the server, and wait until it responds."""
        with open(self.directory / "server.log", "ab") as log:
            self.process = subprocess.Popen(
                self.command, cwd=self.directory, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        until(lambda: ask(self.port).status, f"{self.command[0]} answers")

    def kill(self) -> None:
        """Kill the server as in a crash, aborting in-flight requests."""
        if self.process is not None:
            self.process.kill()
            self.process.wait(WAIT_TIMEOUT_S)


def nginx(workdir: Path, name: str) -> Server:
    """
    Create an nginx backend. It runs as a single process, so one kill stops it completely.

    - `/name` and unknown paths return its name.
    - `/files/` serves files, compresses them on request, and accepts PUT.
    - `/sink` reads the whole body and returns its length.
    - `/asked` reports request headers that a proxy should have stripped.
    """
    port, sink = free_ports(2)
    for each in (workdir, workdir / "files"):
        each.mkdir(parents=True, exist_ok=True)
    paths = "\n  ".join(f"{kind}_temp_path {workdir}/{kind};" for kind in TEMPORARY)
    config = workdir / "nginx.conf"
    config.write_text(f"""daemon off;
master_process off;
pid {workdir}/nginx.pid;
error_log stderr warn;
events {{ worker_connections 2048; }}
http {{
  {paths}
  access_log off;
  default_type text/plain;
  gzip on;
  gzip_types text/plain;
  gzip_proxied any;
  client_max_body_size 0;
  keepalive_requests 1000000;
  server {{
    listen 127.0.0.1:{port} backlog=4096;
    location / {{ return 200 "{name}"; }}
    location /files/ {{ root {workdir}; dav_methods PUT; }}
    location /sink {{ proxy_pass http://127.0.0.1:{sink}; }}
    location /asked {{
      return 200 "{"|".join(ASKED)}";
    }}
  }}
  server {{
    listen 127.0.0.1:{sink};
    location / {{ return 200 "{name} $http_content_length $http_x_forwarded_proto"; }}
  }}
}}
""")
    return Server([program("nginx"), "-c", str(config), "-p", str(workdir)], port, workdir)


def file_server(workdir: Path) -> Server:
    """Create a `python -m http.server` for a directory."""
    workdir.mkdir(parents=True, exist_ok=True)
    (port,) = free_ports(1)
    words = ("-m", "http.server", str(port), "--bind", "127.0.0.1")
    return Server([sys.executable, *words], port, workdir)


@contextlib.contextmanager
def serving(*servers: Server) -> Iterator[None]:
    """Run servers for the duration of the block."""
    with contextlib.ExitStack() as stack:
        for server in servers:
            stack.callback(server.kill)
            server.start()
        yield


@dataclass(frozen=True)
class Reply:
    """The last response that curl received, with details of the transfer."""

    status: int
    version: str
    headers: dict[str, str]
    body: bytes
    connects: int
    output: str

    @property
    def text(self) -> str:
        return self.body.decode()


def curl(workdir: Path, *words: str, stdin: bytes | None = None) -> Reply:
    """Run curl with these arguments, capturing headers and body separately."""
    head, body = workdir / "curl.head", workdir / "curl.body"
    for path in (head, body):
        path.write_bytes(b"")
    fixed = ("-sS", "-m", "20", "-D", str(head), "-o", str(body))
    figures = ("-w", "%{http_code} %{http_version} %{num_connects}\n")
    done = subprocess.run(
        [program("curl"), *fixed, *figures, *words],
        input=b"" if stdin is None else stdin,
        capture_output=True,
        timeout=2 * WAIT_TIMEOUT_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr.decode()
    transfers = [line.split() for line in done.stdout.decode().splitlines()]
    status, version, _ = transfers[-1]
    if "--head" in words:
        head, body = body, head  # In this mode curl writes the headers as its output.
        body.write_bytes(b"")
    last = head.read_bytes().decode("latin-1").strip().split("\r\n\r\n")[-1]
    fields = (line.split(": ", 1) for line in last.split("\r\n")[1:])
    return Reply(
        int(status),
        version,
        {name.lower(): value for name, value in fields},
        body.read_bytes(),
        sum(int(each[2]) for each in transfers),
        done.stderr.decode(),
    )


def refuses(port: int) -> bool:
    """Whether a port refuses connections."""
    try:
        ask(port, timeout=2.0)
    except ConnectionRefusedError:
        return True
    return False


class Wrk:
    """A running wrk process; `result` waits for it to exit."""

    def __init__(
        self,
        port: int,
        path: str = "/",
        *,
        seconds: int = 1,
        connections: int = 16,
        script: Path | None = None,
    ):
        how = ["-t", "1", "-c", str(connections), "-d", f"{seconds}s", "--timeout", "10s"]
        if script is not None:
            how += ["-s", str(script)]
        self._seconds = seconds
        self._process = subprocess.Popen(
            [program("wrk"), *how, f"http://127.0.0.1:{port}{path}"], stdout=subprocess.PIPE, text=True
        )

    @property
    def runs(self) -> bool:
        return self._process.poll() is None

    def interrupt(self) -> None:
        """End the load early. wrk still prints its result."""
        self._process.send_signal(signal.SIGINT)

    def result(self) -> tuple[int, list[str]]:
        """Return wrk's response count and its error lines."""
        output, _ = self._process.communicate(timeout=self._seconds + WAIT_TIMEOUT_S)
        count = re.search(r"(\d+) requests in", output)
        assert self._process.returncode == 0, output
        assert count is not None, output
        bad = ("Non-2xx", "Socket errors")
        return int(count[1]), [line for line in output.splitlines() if line.strip().startswith(bad)]

    def end(self) -> None:
        """Stop the process and clean up."""
        self._process.kill()
        self._process.communicate()


@contextlib.contextmanager
def pressed(
    port: int, path: str = "/", *, seconds: int, connections: int = 16, script: Path | None = None
) -> Iterator[Wrk]:
    """Run wrk against a port for the given seconds, or until the block raises."""
    wrk = Wrk(port, path, seconds=seconds, connections=connections, script=script)
    try:
        yield wrk
    finally:
        wrk.end()


@contextlib.contextmanager
def under_locust(ports: Mapping[str, int], directory: Path) -> Iterator[dict[str, Counter[str]]]:
    """
    Run locust during the block.

    Afterwards, the result has the "requests", the "failures" and the "POST failures" for each name.
    """
    names = {f"http://127.0.0.1:{port}": name for name, port in ports.items()}
    totals: dict[str, Counter[str]] = {name: Counter() for name in names.values()}
    command = [str(LOCUST), "-f", str(Path(__file__).with_name("deploy_locustfile.py")), "--headless"]
    command += [f"--host={next(iter(names))}", f"--users={LOCUST_USERS}", f"--spawn-rate={LOCUST_USERS}"]
    command += ["--stop-timeout=10", "--only-summary", f"--json-file={directory / 'locust'}"]
    with subprocess.Popen(command, env=os.environ | {"LOAD_HOSTS": " ".join(names)}) as locust:
        try:
            yield totals
        finally:
            locust.terminate()
    for entry in json.loads((directory / "locust.json").read_text()):
        totals[names[entry["name"]]].update(requests=entry["num_requests"], failures=entry["num_failures"])
        if entry["method"] == "POST":
            totals[names[entry["name"]]]["POST failures"] += entry["num_failures"]


@dataclass(frozen=True)
class CommandResult:
    """What a command printed, and its exit status."""

    status: int
    out: str
    err: str

    def json(self) -> Any:
        return json.loads(self.out)


class Command:
    """An `lb` command running in its own session, and its output so far."""

    process: subprocess.Popen[bytes] | Fork

    def __init__(self, workdir: Path, *words: str, program: bool = False) -> None:
        """If `program` is set, start a new interpreter instead of using the fork server."""
        self._temporary = workdir / "tmp"
        self._temporary.mkdir(exist_ok=True)
        environ = {"TMPDIR": str(self._temporary)}
        with tempfile.NamedTemporaryFile(dir=workdir, suffix=".out", delete=False) as output:
            self._path, to = Path(output.name), output.fileno()
            if program:
                command = [sys.executable, "-P", "-m", "lb.cli", *words]
                self.process = started(command, workdir, environ, to, to)
            else:
                self.process = fork_server().start(words, workdir, environ, to, to)

    @property
    def output(self) -> str:
        return self._path.read_text()

    @property
    def left_on_disk(self) -> list[str]:
        return sorted(path.name for path in self._temporary.iterdir())

    def done(self) -> str:
        """Wait for the command to finish, and return its output."""
        assert self.process.wait(WAIT_TIMEOUT_S) == 0, self.output
        return self.output

    def end(self) -> None:
        """Stop the process and clean up."""
        kill_process_group(self.process)


def lb(daemon: Daemon, *words: str, config: bool = True, local: bool = False) -> CommandResult:
    """
    Run an `lb` command against a daemon, located by its config file or by $LB_ADMIN.

    With `local`, $LB_TOKEN is not set, so the command uses the local admin socket with full access.
    """
    environ = {"LB_ADMIN": f"127.0.0.1:{daemon.admin_port}"}
    if config:
        environ = {"LB_CONFIG": str(daemon.path)}
    if not local:
        environ["LB_TOKEN"] = daemon.token
    with tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as err:
        command = fork_server().start(words, daemon.directory, environ, out.fileno(), err.fileno())
        status = command.wait(4 * WAIT_TIMEOUT_S)
        for each in (out, err):
            each.seek(0)
        result = CommandResult(status, out.read(), err.read())
    WATCHER.read_text(f"lb {' '.join(words)}", result.err)
    return result
