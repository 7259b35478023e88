"""Starts the backends and the proxies, and reads their CPU time and memory."""

import contextlib
import json
import os
import random
import shlex
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

from common.proxy_configs import BenchError, program

from proxying.compare import cpu_seconds, family, tail
from proxying.edge_traffic import configs
from proxying.edge_traffic.browser import HOST, http2_script, visit
from proxying.edge_traffic.client import TIMEOUT_S, close, connect, run_scripts
from proxying.edge_traffic.stream_backend import StreamBackend

PEERS = ("nginx", "haproxy")
CORES = sorted(os.sched_getaffinity(0))
PROXY_CORE, LOAD_CORE = CORES[0], CORES[-1]

Samples = dict[str, list[float]]  # One value per round, for each proxy.


class Server:
    """A proxy or a backend, with its child processes."""

    def __init__(self, name: str, command: list[str], config: Path, ports: configs.Ports) -> None:
        self.name = name
        self.command = command
        self.config = config
        self.ports = ports
        self._output = config.with_suffix(".out")
        self.pid = 0
        self._process: subprocess.Popen[bytes] | None = None

    @contextlib.contextmanager
    def running(self, core: int | None) -> Iterator[Server]:
        """Run the program on one core, or on all cores if `core` is None, and kill it on exit."""
        cores = ",".join(map(str, CORES if core is None else [core]))
        with self._output.open("ab") as output:
            self._process = subprocess.Popen(
                ["taskset", "-c", cores, *self.command], stdout=output, stderr=output, cwd=self.config.parent
            )
        self.pid = self._process.pid
        try:
            yield self
        finally:
            for pid in family(self.pid):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            self._process.wait()

    def attempts(self, interval_s: float) -> Iterator[None]:
        """Yield repeatedly while the caller waits for this server. Raise if it exits or takes too long."""
        assert self._process is not None
        deadline = time.monotonic() + 4 * TIMEOUT_S
        while time.monotonic() < deadline and self._process.poll() is None:
            yield
            time.sleep(interval_s)
        raise BenchError(f"{self.name} did not send the expected response. Its output:\n{tail(self._output)}")

    def wait_until_listening(self, port: int) -> None:
        """Wait until this server accepts connections on a port."""
        for _ in self.attempts(0.1):
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)):
                return

    def wait_until_proxying(self) -> None:
        """Wait until a request through this proxy succeeds."""
        for _ in self.attempts(0.2):
            with contextlib.suppress(OSError, BenchError):
                clients = connect(self.ports.web, "h2", 1)
                run_scripts(clients, [http2_script(visit(0, ["/1k"]))], 1)
                close(clients)
                return

    def cpu_seconds(self) -> float:
        """Return the user and system time of all processes, including those that have exited."""
        return cpu_seconds(self.pid)

    def worker_rss_kib(self) -> int:
        """Return the resident memory of the process that has the most open files."""
        processes = []
        for pid in family(self.pid):
            with contextlib.suppress(OSError, IndexError):
                rss = Path(f"/proc/{pid}/smaps_rollup").read_text().split("Rss:")[1].split()[0]
                processes.append((len(os.listdir(f"/proc/{pid}/fd")), int(rss)))
        return max(processes)[1]


def start_nginx_backend(root: Path, name: str, http: str, port: int, stack: contextlib.ExitStack) -> None:
    """Run nginx with the `http` block on the clients' core until `stack` ends, and wait for its port."""
    config = root / f"{name}.conf"
    config.write_text(configs.nginx_file(root, name, 1, http))
    command = [program("nginx"), "-p", str(root), "-c", str(config)]
    backend = Server("the backend", command, config, configs.Ports())
    stack.enter_context(backend.running(LOAD_CORE)).wait_until_listening(port)


class Testbed:
    """A directory with a certificate, the running backends, and a way to start each proxy."""

    def __init__(self, directory: Path, builds: dict[str, str], stack: contextlib.ExitStack) -> None:
        """Start the backends, which `stack` stops. `builds` maps names to commands that run `lb`."""
        self.directory = directory
        self.builds = builds
        self.streams = StreamBackend()
        self._key = directory / "key"
        curve = ["-name", "prime256v1", "-noout", "-out", str(self._key)]
        subprocess.run([program("openssl"), "ecparam", "-genkey", *curve], check=True)
        self.setup = configs.Setup(directory, directory / "site.pem", self.streams.port)
        self.issue_certificate(HOST, self.setup.pem)
        self._start_backends(stack)

    @property
    def names(self) -> list[str]:
        """The names of all proxies."""
        return [*PEERS, *self.builds]

    def issue_certificate(self, host: str, path: Path) -> str:
        """Atomically write a new P-256 certificate and its key to `path`. Return the certificate as PEM."""
        names = ["-subj", f"/CN={host}", "-addext", f"subjectAltName=DNS:{host}"]
        command = [program("openssl"), "req", "-x509", "-days", "60", *names, "-key", str(self._key)]
        certificate = subprocess.run(command, check=True, capture_output=True, text=True).stdout
        temporary = path.with_suffix(".new")
        temporary.touch(0o600)
        temporary.write_text(certificate + self._key.read_text())
        temporary.rename(path)
        return certificate

    def configure(self, name: str, workers: int = 1, *, plugins: bool = False) -> Server:
        """Write the config of one proxy, and return the proxy without starting it."""
        ports = configs.Ports()
        if name == "nginx":
            text = configs.nginx(self.setup, ports, workers)
        elif name == "haproxy":
            text = configs.haproxy(self.setup, ports, workers)
        else:
            text = configs.accord(self.setup, ports, workers, name, plugins=plugins)
        return self.server(name, ports, text)

    def server(self, name: str, ports: configs.Ports, text: str, build: str = "") -> Server:
        """Write `text` as the config of one proxy, and return it unstarted. `build` defaults to `name`."""
        if name == "nginx":
            suffix, command = "conf", [program("nginx"), "-p", str(self.directory), "-c"]
        elif name == "haproxy":
            suffix, command = "cfg", [program("haproxy"), "-db", "-f"]
        else:
            suffix, command = "toml", [*shlex.split(self.builds[build or name]), "run", "-c"]
        path = self.directory / f"{name}.{suffix}"
        path.touch(0o600)
        path.write_text(text)
        return Server(name, [*command, str(path)], path, ports)

    @contextlib.contextmanager
    def proxies(
        self, names: Iterable[str], workers: int = 1, *, plugins: bool = False
    ) -> Iterator[list[Server]]:
        """Run the named proxies. With one worker, they are pinned to the same core."""
        core = PROXY_CORE if workers == 1 else None
        with contextlib.ExitStack() as stack:
            stack.callback(self.streams.close_connections)
            servers = [self.configure(name, workers, plugins=plugins) for name in names]
            for server in servers:
                stack.enter_context(server.running(core))
            for server in servers:
                server.wait_until_proxying()
            yield servers

    def _start_backends(self, stack: contextlib.ExitStack) -> None:
        rng = random.Random(2)
        words = ["".join(rng.choices("etaoinshrdlu", k=rng.randint(3, 9))) for _ in range(400)]
        items = [
            {
                "id": rng.randrange(10**6),
                "name": " ".join(rng.choices(words, k=5)),
                "price": rng.randrange(9999) / 100,
            }
            for _ in range(600)
        ]
        (self.directory / "32k").write_text(json.dumps(items)[: 32 << 10])
        (self.directory / "300k").write_bytes(rng.randbytes(300 << 10))
        (self.directory / "1m").write_bytes(rng.randbytes(1 << 20))
        config = self.directory / "backend.conf"
        config.write_text(configs.backend(self.setup, json.dumps(items)[:920]))
        grpc = [sys.executable, "-m", "proxying.edge_traffic.stream_backend", str(self.setup.grpc_port)]
        commands = {
            self.setup.backend_port: [program("nginx"), "-p", str(self.directory), "-c", str(config)],
            self.setup.grpc_port: ["env", f"PYTHONPATH={Path(__file__).resolve().parents[2]}", *grpc],
        }
        for port, command in commands.items():
            server = stack.enter_context(
                Server("a backend", command, config, configs.Ports()).running(LOAD_CORE)
            )
            server.wait_until_listening(port)
