"""Starts the proxies of one row, and sends plain HTTP/1.1 requests to them."""

import contextlib
import re
import socket
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from common.proxy_configs import BenchError, program

from proxying.compare import family
from proxying.edge_traffic.browser import HOST
from proxying.edge_traffic.client import TIMEOUT_S
from proxying.edge_traffic.configs import Ports, low_port
from proxying.edge_traffic.testbed import LOAD_CORE, PROXY_CORE, Server, Testbed
from proxying.stress_rows import configs
from proxying.stress_rows.configs import Features

_REQUEST_HEADERS = (
    f"Host: {HOST}\r\n"
    "User-Agent: Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/140.0\r\n"
    "Accept: text/html,application/xhtml+xml,*/*;q=0.8\r\n"
    "Accept-Language: en-GB,en;q=0.9\r\n"
    "Accept-Encoding: gzip\r\n"
    "Cookie: session=0123456789abcdef0123456789abcdef\r\n"
    f"Referer: https://{HOST}/start\r\n"
)
_CONTENT_LENGTH = re.compile(rb"(?i)\r\ncontent-length: (\d+)")
_IDLE_INTERVAL_S = 0.5
_IDLE_CPU_S_MAX = 0.012  # A proxy that uses less in three consecutive intervals is idle.
_IDLE_WAIT_S_MAX = 90


class NotMeasurableError(BenchError):
    """This machine cannot measure a row. The other rows are not affected."""


@dataclass(frozen=True)
class Options:
    """The size of a run."""

    rounds: int
    size: int  # The number of backends or upstreams in the rows that have many.
    seconds: float  # The duration of the rows that run for a fixed time.
    cpu_share: float  # The share of a core that an overloaded proxy gets.
    repeat: int  # The number of runs in the rows that overload a proxy.


class StressTestbed:
    """The testbed of `edge.py`, with a backend that has many addresses."""

    def __init__(self, base: Testbed, options: Options, stack: contextlib.ExitStack) -> None:
        """Start the backend, which `stack` stops."""
        self.base = base
        self.options = options
        self._backend_port, self._closed_port = low_port(), low_port()
        config = base.directory / "many-backends.conf"
        config.write_text(configs.backend(base.directory, self._backend_port, options.size))
        command = [program("nginx"), "-p", str(base.directory), "-c", str(config)]
        server = Server("the backend", command, config, Ports(plain=self._backend_port))
        _wait_for_response(stack.enter_context(server.running(LOAD_CORE)))

    def config_text(self, name: str, ports: Ports, features: Features) -> str:
        """Return the config of the proxy `name`."""
        stem = self.base.directory / f"{name}-{ports.plain}"
        site = configs.Site(stem, self.base.setup.pem, ports, self._backend_port, self._closed_port)
        write = {"nginx": configs.nginx, "haproxy": configs.haproxy}.get(name, configs.accord)
        return write(site, features)

    @contextlib.contextmanager
    def proxies(self, peers: Sequence[str], features: Features) -> Iterator[list[Server]]:
        """Run the given peers and every build of Accord on one core, and wait until they respond."""
        with contextlib.ExitStack() as stack:
            servers = []
            for name in (*peers, *self.base.builds):
                ports = Ports()
                server = self.base.server(name, ports, self.config_text(name, ports, features))
                servers.append(stack.enter_context(server.running(PROXY_CORE)))
            for server in servers:
                _wait_for_response(server)
            yield servers


def _wait_for_response(server: Server) -> None:
    for _ in server.attempts(0.2):
        with contextlib.suppress(OSError, BenchError):
            send_requests(server.ports.plain, ["/"], 1)
            return


def wait_until_idle(server: Server) -> None:
    """Wait until the work that follows a start or a reload has ended."""
    idle_intervals, deadline = 0, time.monotonic() + _IDLE_WAIT_S_MAX
    while idle_intervals < 3 and time.monotonic() < deadline:
        before = server.cpu_seconds()
        time.sleep(_IDLE_INTERVAL_S)
        idle_intervals = idle_intervals + 1 if server.cpu_seconds() - before < _IDLE_CPU_S_MAX else 0


def worker_pid(server: Server) -> int:
    """Return the process that proxies the requests."""
    title = {"nginx": b"worker process", "haproxy": b"haproxy"}.get(server.name, b"proxy.worker")
    return next(pid for pid in family(server.pid) if title in Path(f"/proc/{pid}/cmdline").read_bytes())


def process_cpu_seconds(pid: int) -> float:
    """Return the CPU time of one process, from the clock of clock_getcpuclockid(3)."""
    return time.clock_gettime(~pid << 3 | 2)


def encode_request(path: str) -> bytes:
    """Return an HTTP/1.1 request with a browser's headers."""
    return f"GET {path} HTTP/1.1\r\n{_REQUEST_HEADERS}\r\n".encode()


def parse_response(data: bytes) -> tuple[int, bool] | None:
    """Return the status and whether the connection stays open, or None if the response is incomplete."""
    headers, complete, body = data.partition(b"\r\n\r\n")
    length = _CONTENT_LENGTH.search(headers)
    if not complete or (length and len(body) < int(length[1])):
        return None
    return int(headers[9:12]), b"connection: close" not in headers.lower()


def send_requests(port: int, paths: Sequence[str], connections: int, status_class: int = 2) -> int:
    """
    Request each path over plain HTTP/1.1, with one request at a time on each connection.

    Returns:
        The number of requests.

    Raises:
        BenchError: If the first digit of a status is not `status_class`.
    """
    with contextlib.ExitStack() as stack:

        def connect() -> socket.socket:
            return stack.enter_context(socket.create_connection(("127.0.0.1", port), TIMEOUT_S))

        socks = [connect() for _ in range(connections)]
        for first in range(0, len(paths), connections):
            batch = paths[first : first + connections]
            for sock, path in zip(socks, batch, strict=False):
                sock.sendall(encode_request(path))
            for index, path in enumerate(batch):
                status, stays_open = _read_response(socks[index])
                if status // 100 != status_class:
                    raise BenchError(f"{path} returned {status}")
                if not stays_open:
                    socks[index].close()
                    socks[index] = connect()
    return len(paths)


def _read_response(sock: socket.socket) -> tuple[int, bool]:
    data = b""
    while (response := parse_response(data)) is None:
        if not (piece := sock.recv(65536)):
            raise BenchError("the proxy closed a connection")
        data += piece
    return response
