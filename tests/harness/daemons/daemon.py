"""Helpers for end-to-end tests: a daemon, toy backends, load clients and polling."""

import contextlib
import http.client
import json
import os
import re
import shutil
import signal
import socket
import socketserver
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from harness.crash_watcher import WATCHER
from harness.daemons.fork_server import Fork, fork_server
from harness.ports import free_ports as free_ports  # noqa: PLC0414  # Tests import it from here too.
from harness.tested_build import IMPORT_PATH
from harness.waiting import until as until  # noqa: PLC0414  # Tests import it with the rest of the harness.
from lb.control.workers.worker_links import QUERY_TIMEOUT_S
from lb.proxy.sockets.deadlines import TICK_S

ROOT = Path(__file__).resolve().parents[3]
TOKEN = "a-token-of-the-tests-0123456789"
WAIT_TIMEOUT_S = 60.0  # Timeout in seconds, generous enough for a slow, busy machine.
HOLD_S_MAX = 3 * WAIT_TIMEOUT_S  # A test waits for several things while a backend holds a request.
BREATH = 0.01  # Seconds between the requests of a load client.
TRUST_LOCAL_USERS = "trust_local_users = true\n"  # Most tests use the admin API over TCP without a token.
OWN_TOKENS = re.compile(r"^\s*(tokens *=|\[\[?admin\.tokens)", re.MULTILINE)


def started(
    command: Sequence[str],
    workdir: Path,
    environ: Mapping[str, str],
    out: int = subprocess.DEVNULL,
    err: int | None = None,
    fds: Sequence[int] = (),
) -> subprocess.Popen[bytes]:
    """
    Start a program in a new session, as a shell would, with the package importable.

    Its stderr is watched for crashes. By default, that is the file stderr.log in `workdir`.
    """
    if err is None:
        with open(workdir / "stderr.log", "ab") as log:
            return started(command, workdir, environ, out, log.fileno(), fds)
    WATCHER.watch_fd(err)
    return subprocess.Popen(
        command,
        cwd=workdir,
        stdin=subprocess.DEVNULL,
        stdout=out,
        stderr=err,
        start_new_session=True,
        pass_fds=fds,
        env={**os.environ, "PYTHONPATH": str(IMPORT_PATH), **environ},
    )


def kill_process_group(leader: subprocess.Popen[bytes] | Fork) -> None:
    """
    Kill the process group of `leader`, and reap those of its members that are children of this process.

    This process is a subreaper while the fork server starts a command. It then also adopts any unrelated
    orphan, such as the config parser of a controller that a test has just killed.
    """
    with contextlib.suppress(ProcessLookupError):
        os.killpg(leader.pid, signal.SIGKILL)
    leader.wait(WAIT_TIMEOUT_S)
    with contextlib.suppress(ChildProcessError):  # No child is left in the group.
        while True:
            os.waitpid(-leader.pid, 0)


class HttpResponse:
    """An HTTP response."""

    def __init__(self, response: http.client.HTTPResponse) -> None:
        self.status = response.status
        self.headers = response.headers
        self.body = response.read()

    @property
    def text(self) -> str:
        return self.body.decode()

    def json(self) -> Any:
        return json.loads(self.body)


class UnixConnection(http.client.HTTPConnection):
    """HTTP over a unix socket."""

    def __init__(self, path: str, timeout: float = WAIT_TIMEOUT_S) -> None:
        super().__init__("localhost", timeout=timeout)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(self.timeout)
        self.sock.connect(self._path)


def connection_to(place: int | str, timeout: float, host: str = "127.0.0.1") -> http.client.HTTPConnection:
    """Return a connection to a port of `host`, or to the path of a unix socket."""
    if isinstance(place, str):
        return UnixConnection(place, timeout)
    return http.client.HTTPConnection(host, place, timeout=timeout)


def ask(
    port: int | str,
    path: str = "/",
    method: str = "GET",
    *,
    body: object = None,
    fields: Mapping[str, str] | None = None,
    host: str = "127.0.0.1",
    timeout: float = WAIT_TIMEOUT_S,
) -> HttpResponse:
    """Send one request over a new connection. `fields` are extra headers."""
    connection = connection_to(port, timeout, host)
    headers = {"Connection": "close", **(fields or {})}
    data = None
    if body is not None:
        headers["Content-Type"] = "application/json"
        data = json.dumps(body)
    try:
        connection.request(method, path, data, headers)
        return HttpResponse(connection.getresponse())
    finally:
        connection.close()


class Daemon:
    """An instance that runs in its own session, as if started from a shell."""

    def __init__(
        self,
        workdir: Path,
        config: str,
        *,
        name: str = "a",
        workers: int = 2,
        node: str = "",
        environ: dict[str, str] | None = None,
        token: str = "",
        trust_local_users: bool = True,
    ) -> None:
        self.name = name
        self.token = token  # If set, the admin API requires it and `admin` sends it.
        self.trust_local_users = trust_local_users  # It applies only while the config has no tokens.
        self.directory = workdir
        workdir.mkdir(parents=True, exist_ok=True)
        self.port, self.admin_port = free_ports(2)
        self.workers_count = workers
        self.node = node
        self.environ = environ or {}
        self.path = workdir / "lb.toml"
        self.data_dir = workdir / "state"
        self.out, self.err = workdir / "out.log", workdir / "err.log"
        self.process: subprocess.Popen[bytes] | Fork | None = None
        self.supervisor = 0  # The supervisor's PID, which changes after an upgrade.
        self.write(config)

    def write(self, config: str) -> None:
        """Write the config file, replacing `{port}` with the listener's port."""
        self.config = config
        access = TRUST_LOCAL_USERS if self.trust_local_users and not OWN_TOKENS.search(config) else ""
        if self.token:
            access = f'tokens = [{{ name = "ops", token = "{self.token}", role = "admin" }}]\n'
        text = (
            f'[instance]\nname = "{self.name}"\ndata_dir = "{self.data_dir}"\n'
            f"workers = {self.workers_count}\n{self.node}\n"
            f'[admin]\naddress = "127.0.0.1:{self.admin_port}"\n'
            + access
            + config.replace("{port}", str(self.port))
        )
        self.path.write_text(text)

    def start(self) -> Daemon:
        """Start it and wait until it is ready, or lacks only the other members of its cluster."""
        self.launch()
        self.ready(may_lack_cluster=True)
        return self

    def launch(self, *options: str, within: Sequence[str] = (), to: int | None = None) -> None:
        """
        Start the daemon without waiting for it.

        `options` are Python options, `within` is a wrapper command, and `to` is the file descriptor
        for its output.
        """
        words = ["run", "-c", str(self.path)]
        with open(self.out, "ab") as out, open(self.err, "ab") as err:
            written = (out.fileno(), err.fileno()) if to is None else (to, to)
            # A forked interpreter has already started, so it would ignore these variables.
            needs_new_interpreter = any(name.startswith("PYTHON") for name in self.environ)
            if options or within or needs_new_interpreter:
                command = [*within, sys.executable, *options, "-m", "lb.cli", *words]
                self.process = started(command, self.directory, self.environ, *written)
            else:
                self.process = fork_server().start(words, self.directory, self.environ, *written)
        self.supervisor = self.process.pid

    def ready(self, *, may_lack_cluster: bool = False) -> None:
        """Wait until the daemon reports that it is ready."""
        process = self._running()

        def is_ready() -> bool:
            ended = process.poll() is not None and self.supervisor == process.pid
            assert not ended, f"ended with {process.returncode}:\n{self.log()}"
            response = self.admin("/readyz")
            if may_lack_cluster and "has not found or formed its cluster" in response.text:
                cluster = self.admin("/v1/cluster").json()
                return bool(cluster["waiting_for"] or cluster["detail"])  # It has tried all addresses.
            return response.status == 200

        until(is_ready, lambda: f"/readyz\n{self.log()}")

    def wait_upgraded(self) -> int:
        """Wait until a new supervisor has taken over, and track that process from then on."""
        before = self.supervisor

        def another() -> bool:
            self.supervisor = int(self.admin("/v1/status").json()["pid"])
            return self.supervisor != before

        until(another, lambda: f"another supervisor\n{self.log()}")
        return self.supervisor

    @property
    def admin_endpoint(self) -> int | str:
        """Return the admin API's port or Unix socket path."""
        return self.admin_port

    def log(self) -> str:
        """Return the daemon's stderr output so far."""
        return self.err.read_text() if self.err.exists() else ""

    def clear_log(self) -> None:
        """Discard the daemon's stderr output so far, after it has been checked for crashes."""
        WATCHER.clear(self.err)

    def ask(self, path: str = "/", method: str = "GET", **more: Any) -> HttpResponse:
        """Send a request to the listener."""
        return ask(self.port, path, method, **more)

    def admin(self, path: str, method: str = "GET", **more: Any) -> HttpResponse:
        """Send a request to the admin API."""
        more["fields"] = self.credentials | dict(more.get("fields") or {})
        return ask(self.admin_endpoint, path, method, **more)

    @property
    def credentials(self) -> dict[str, str]:
        """The headers that its admin API requires."""
        return {"Authorization": f"Bearer {self.token}"} if self.token else {}

    def tick(self) -> None:
        """
        Wait until all workers have run their periodic timer, which publishes their counters.

        The timer of a worker with unpublished counts is due within `TICK_S`. If the worker answers two
        queries after that time, its event loop has also run the timer and the callbacks that it scheduled.
        """
        due = time.monotonic() + TICK_S

        def all_answered_after_the_tick() -> bool:
            began = time.monotonic()
            statuses = {self.admin("/v1/requests").status for _ in range(2)}
            # After its timeout, a query returns without the responses of slow workers.
            return statuses == {200} and began > due and time.monotonic() - began < QUERY_TIMEOUT_S

        until(all_answered_after_the_tick, "a tick of each worker")

    def send(self, number: signal.Signals) -> None:
        """Send a signal to the supervisor."""
        os.kill(self.supervisor, number)

    def send_all(self, number: signal.Signals) -> None:
        """Send a signal to the whole process group, as a terminal does."""
        os.killpg(self._running().pid, number)

    def wait(self, wait_timeout_s: float = WAIT_TIMEOUT_S) -> int:
        """Wait for the daemon to exit, and return its exit status."""
        return self._running().wait(wait_timeout_s)

    def children(self, role: str) -> list[int]:
        """Return the process ids of its workers or its controller, oldest first."""
        module = {"controller": " lb.control ", "worker": " lb.proxy.worker "}[role]
        return sorted(pid for pid in child_pids(self.supervisor) if module in command_line(pid))

    def controller(self) -> int:
        """Return the controller's process id."""
        return until(lambda: self.children("controller"), "a controller")[0]

    def workers(self) -> list[int]:
        """Return the workers' process ids, once all are there."""
        return (
            until(
                lambda: len(found := self.children("worker")) == self.workers_count and found, "all workers"
            )
            or []
        )

    def end(self) -> None:
        """Kill all of the daemon's processes, whatever their state."""
        if self.process is None:
            return
        # A child may be orphaned, but the session contains exactly this daemon's processes.
        kill_process_group(self.process)
        WATCHER.read_logs()  # The test may remove or unmount the directory next.

    def _running(self) -> subprocess.Popen[bytes] | Fork:
        assert self.process is not None, "launch it first"
        return self.process


def copy_of_package(workdir: Path) -> Path:
    """Copy the package so that a test can modify it, and return the copy's location."""
    # Include the bytecode, which takes seconds to regenerate.
    shutil.copytree(IMPORT_PATH / "lb", workdir / "lb")
    shutil.copytree(ROOT / "conf", workdir / "conf")
    return workdir


def child_pids(parent: int) -> list[int]:
    """Return the children of a process."""
    found = []
    for pid in (int(name) for name in os.listdir("/proc") if name.isdigit()):
        with contextlib.suppress(OSError):
            stat = Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()
            if int(stat[1]) == parent and stat[0] != "Z":
                found.append(pid)
    return found


def command_line(pid: int) -> str:
    """Return a process's command line, which is empty if it has exited."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode()
    except OSError:
        return ""


def is_alive(pid: int) -> bool:
    """Return whether a process runs, zombies not counted."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


class Backend:
    """
    A toy keep-alive server that responds with its name.

    Responses to `/hold` wait until `hold` is set. `healthy` controls `/healthz`. A path such as
    `/503` returns that status. `where` is an address without a port, or `unix:/path`.
    """

    def __init__(self, name: str, where: str = "127.0.0.1", port: int = 0) -> None:
        self.name = name
        self.healthy = True
        self.status = "200 OK"  # Used unless the path selects a status.
        self.delay_s = 0.0  # How long it works on each request.
        self.requests = 0
        self.checks = 0
        self.connections = 0
        self.asked: dict[str, str] = {}  # Headers of the last request, excluding health checks.
        self.hold = threading.Event()
        self.holding = threading.Event()
        backend = self

        class Handler(socketserver.StreamRequestHandler):
            def handle(self) -> None:
                backend.connections += 1
                with contextlib.suppress(OSError):
                    while backend.answer(self):
                        pass

        class Server(socketserver.ThreadingTCPServer):
            allow_reuse_address = True
            daemon_threads = True
            request_queue_size = 512

        place: Any = (where.strip("[]"), port)
        if where.startswith("unix:"):
            Server.address_family, place = socket.AF_UNIX, where.removeprefix("unix:")
        elif ":" in where:
            Server.address_family = socket.AF_INET6
        self._server = Server(place, Handler)
        self.port = 0 if where.startswith("unix:") else int(self._server.server_address[1])
        self.address = f"{where}:{self.port}" if self.port else where
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.02,))
        self._thread.start()

    def answer(self, handler: socketserver.StreamRequestHandler) -> bool:
        """Handle one request, and return whether to keep the connection open."""
        line = handler.rfile.readline()
        fields = {}
        while (header := handler.rfile.readline()) not in (b"\r\n", b""):
            name, _, value = header.decode("latin-1").partition(":")
            fields[name.lower()] = value.strip()
        if not line:
            return False
        handler.rfile.read(int(fields.get("content-length", 0)))
        path = line.split()[1]
        status = self.status
        if path == b"/healthz":
            self.checks += 1
            status = "200 OK" if self.healthy else "503 Service Unavailable"
        else:
            self.requests += 1
            self.asked = fields
            if self.delay_s:
                threading.Event().wait(self.delay_s)
        if path[1:].isdigit():
            status = f"{path[1:].decode()} As asked"
        if path == b"/hold":
            self.holding.set()
            self.hold.wait(HOLD_S_MAX)
        body = self.name.encode()
        head = f"HTTP/1.1 {status}\r\nContent-Length: {len(body)}\r\n\r\n"
        handler.wfile.write(head.encode() + body)
        return True

    def close(self) -> None:
        """Stop the server and close waiting connections."""
        self.hold.set()
        self.stop_listening()

    def stop_listening(self) -> None:
        """Refuse new connections, but keep the open ones."""
        self._server.shutdown()
        self._server.server_close()
        self._thread.join(WAIT_TIMEOUT_S)


class Load:
    """
    Clients that send requests until stopped, and record every failure.

    They reuse connections unless `fresh` is set. They pause for `pause_s` between requests, to leave CPU
    for the daemon and the test.
    """

    def __init__(self, port: int, clients: int = 4, *, fresh: bool = False, pause_s: float = BREATH) -> None:
        self.port = port
        self._pause_s = pause_s
        self.fresh = fresh
        self.answers: Counter[str] = Counter()
        self.failures: list[str] = []
        self._stopping = threading.Event()
        self._threads = [threading.Thread(target=self._run) for _ in range(clients)]
        for thread in self._threads:
            thread.start()

    @property
    def done(self) -> int:
        """Return the number of successful responses."""
        return sum(self.answers.values())

    def wait_for_more(self, count: int) -> None:
        """Wait for the given number of additional successful responses."""
        goal = self.done + count
        until(lambda: self.done >= goal, f"{count} more answers; failures: {self.failures[-3:]}")

    def stop(self) -> None:
        """Stop, and wait for in-flight requests."""
        self._stopping.set()
        for thread in self._threads:
            thread.join(WAIT_TIMEOUT_S)

    def _run(self) -> None:
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=WAIT_TIMEOUT_S)
        while not self._stopping.wait(self._pause_s):
            try:
                connection.request("GET", "/")
                response = HttpResponse(connection.getresponse())
                if self.fresh:
                    connection.close()
            except (OSError, http.client.HTTPException) as error:
                self.failures.append(repr(error))
                connection.close()
                continue
            if response.status == 200:
                self.answers[response.text] += 1
            else:
                self.failures.append(f"{response.status} {response.text}")
        connection.close()


@contextlib.contextmanager
def under_load(
    port: int, clients: int = 4, *, fresh: bool = False, pause_s: float = BREATH
) -> Iterator[Load]:
    """Send load to a port for the duration of the block."""
    load = Load(port, clients, fresh=fresh, pause_s=pause_s)
    try:
        load.wait_for_more(clients * 5)
        yield load
    finally:
        load.stop()
