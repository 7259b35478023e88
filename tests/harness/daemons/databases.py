"""Imitations of database servers, for tests of `primary` and `health.close`."""

import contextlib
import socket
import socketserver
import threading
from collections.abc import Callable, Iterator
from time import monotonic
from typing import NamedTuple

from harness.daemons.daemon import WAIT_TIMEOUT_S, Daemon, free_ports
from harness.daemons.tcp_servers import tcp_config


class Write(NamedTuple):
    at: float
    server: str


class _Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True
    request_queue_size = 128

    def __init__(self, host: str, port: int, handle: Callable[[socket.socket], None]) -> None:
        class Handler(socketserver.BaseRequestHandler):
            def handle(self) -> None:
                with contextlib.suppress(OSError):
                    handle(self.request)

        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        super().__init__((host, port), Handler)
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()


class Database:
    """
    Responds to each write with its one-letter name. Its HTTP check passes while `passes` is true.

    Attributes:
        may_respond: Checks get no response while this is cleared.
        answers: Checks are closed without a response while this is false.
        failing_for: Checks fail if their Host header is this one.
    """

    def __init__(self, name: str, host: str, ports: list[int], writes: list[Write]) -> None:
        self.name, self.host, self.address = name, host, f"{host}:{ports[0]}"
        self.passes, self.answers, self.failing_for = True, True, "nobody"
        self.may_respond = threading.Event()
        self.may_respond.set()
        self._writes = writes
        self.servers = [_Server(host, ports[0], self._session), _Server(host, ports[1], self._check)]

    def close_own_port(self) -> None:
        """Refuse new connections, while the check still responds."""
        self.servers[0].shutdown()
        self.servers[0].server_close()

    def _session(self, sock: socket.socket) -> None:
        while sock.recv(1):
            self._writes.append(Write(monotonic(), self.name))
            sock.sendall(self.name.encode())

    def _check(self, sock: socket.socket) -> None:
        request = sock.recv(4096).lower()
        self.may_respond.wait(WAIT_TIMEOUT_S)
        passes = self.passes and f"host: {self.failing_for}\r".encode() not in request
        if self.answers:
            sock.sendall(b"HTTP/1.0 %d X\r\nContent-Length: 0\r\n\r\n" % (200 if passes else 503))


class Databases:
    """The servers `a`, `b` and `c`, which have the same ports, and the writes that they have received."""

    def __init__(self) -> None:
        self.port, self.check_port = ports = free_ports(2)
        self.writes: list[Write] = []
        self.all = [Database(name, f"127.0.0.{11 + n}", ports, self.writes) for n, name in enumerate("abc")]
        self.a, self.b, self.c = self.all

    def config(self, upstream: str, health: str = "", backends: list[str] | None = None) -> str:
        """Return a config with further lines for the upstream, and further keys for its check."""
        check = f'path = "/", port = {self.check_port}, interval = "100ms", timeout = "30s"'
        addresses = backends or [each.address for each in self.all]
        return tcp_config(*addresses, upstream=f"{upstream}\nhealth = {{ {check}{health and ', '}{health} }}")

    def add_ipv6_address(self, server: Database) -> None:
        """Let a server also listen on `::1`."""
        self.all.append(Database(server.name, "::1", [self.port, self.check_port], self.writes))

    def only_pass(self, *passing: Database) -> None:
        for each in self.all:
            each.passes = each in passing

    def sequence(self) -> str:
        """Return the names of the servers in the order of their writes, without immediate repetitions."""
        names = [each.server for each in sorted(self.writes)]
        return "".join(name for name, before in zip(names, ["", *names], strict=False) if name != before)


@contextlib.contextmanager
def databases() -> Iterator[Databases]:
    made = Databases()
    try:
        yield made
    finally:
        for each in made.all:
            each.may_respond.set()
            for server in each.servers:
                server.shutdown()
                server.server_close()


def connect(daemon: Daemon) -> socket.socket:
    return socket.create_connection(("127.0.0.1", daemon.port), WAIT_TIMEOUT_S)


def write(sock: socket.socket) -> str:
    """Return the name of the server that takes a write on this connection, or "" if it has ended."""
    try:
        sock.sendall(b"w")
        return sock.recv(1).decode()
    except ConnectionError:
        return ""


def write_once(daemon: Daemon) -> str:
    """Like `write`, on a new connection."""
    with connect(daemon) as sock:
        return write(sock)


@contextlib.contextmanager
def writing(*daemons: Daemon) -> Iterator[None]:
    """Write continuously through each instance, as a connection pool that reconnects does."""
    done = threading.Event()

    def pool(daemon: Daemon) -> None:
        while not done.wait(0.01):
            with contextlib.suppress(OSError), connect(daemon) as sock:
                sock.settimeout(1.0)
                while write(sock) and not done.wait(0.01):
                    pass

    threads = [threading.Thread(target=pool, args=(each,)) for each in daemons]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        done.set()
        for thread in threads:
            thread.join()
