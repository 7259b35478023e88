"""Helpers that send the same bytes through Accord, nginx and HAProxy to raw backends."""

import os
import re
import socket
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from harness.daemons.daemon import free_ports
from harness.needs import find_program, program
from harness.wire.proxy import DEADLINE_S, LISTENER, Connection, Origin, Proxy, response, until
from lb.model import ListenerTimeouts

# The Debian 12 versions, with which tests/wire/conformance/differential_results.md was recorded.
VERSIONS: Final = {"nginx": "1.22", "HAProxy": "2.6"}
WAIT_S: Final = 0.5  # read timeout of all three proxies
BACKEND_WAIT_S: Final = 2  # longer, so that the client times out before the backend


def version(name: str) -> str | None:
    """Return a program's major.minor version, or None if it is not installed."""
    path = find_program(name.lower())
    if path is None:
        return None
    asked = subprocess.run([path, "-v"], capture_output=True, text=True, check=True)
    found = re.search(r"(\d+\.\d+)\.", asked.stdout + asked.stderr)
    return found[1] if found else None


@contextmanager
def running(command: list[str], port: int, workdir: Path) -> Iterator[None]:
    """Run a server, entering the block once it accepts connections."""
    with open(workdir / "server.log", "ab") as log:
        process = subprocess.Popen(command, cwd=workdir, stdout=log, stderr=log)

    def accepts() -> bool:
        assert process.poll() is None, (workdir / "server.log").read_text()
        with suppress(OSError), socket.create_connection(("127.0.0.1", port), 1):
            return True
        return False

    try:
        until(accepts, f"{command[0]} accepting")
        yield
    finally:
        process.terminate()
        try:
            process.wait(DEADLINE_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait(DEADLINE_S)


@contextmanager
def nginx(workdir: Path, backend: str) -> Iterator[int]:
    """Run nginx with HTTP/1.1 to the backend and short timeouts, and yield its port."""
    path = program("nginx")
    [port] = free_ports(1)
    workdir.mkdir(exist_ok=True)
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    directories = "\n  ".join(f"{kind}_temp_path {workdir}/{kind};" for kind in kinds)
    (workdir / "nginx.conf").write_text(f"""{"user root;" if os.geteuid() == 0 else ""}
daemon off;
worker_processes 1;
pid {workdir}/nginx.pid;
error_log {workdir}/error.log;
events {{ worker_connections 128; }}
http {{
  {directories}
  access_log off;
  client_header_timeout {WAIT_S * 1000:.0f}ms;
  client_body_timeout {WAIT_S * 1000:.0f}ms;
  keepalive_timeout {WAIT_S * 1000:.0f}ms;
  lingering_timeout {WAIT_S * 1000:.0f}ms;
  proxy_http_version 1.1;
  proxy_set_header Connection "";
  proxy_set_header Host $http_host;
  server {{
    listen 127.0.0.1:{port};
    location / {{ proxy_pass http://{backend}; }}
  }}
}}
""")
    with running([path, "-c", str(workdir / "nginx.conf"), "-p", str(workdir)], port, workdir):
        yield port


@contextmanager
def haproxy(workdir: Path, backend: str) -> Iterator[int]:
    """Run HAProxy with short timeouts, and yield its port."""
    path = program("haproxy")
    [port] = free_ports(1)
    workdir.mkdir(exist_ok=True)
    (workdir / "haproxy.cfg").write_text(f"""
global
  nbthread 1
defaults
  mode http
  timeout connect 3s
  timeout client {WAIT_S * 1000:.0f}ms
  timeout server {BACKEND_WAIT_S}s
  timeout http-request {WAIT_S * 1000:.0f}ms
  timeout http-keep-alive {WAIT_S * 1000:.0f}ms
frontend web
  bind 127.0.0.1:{port}
  default_backend app
backend app
  server one {backend}
""")
    with running([path, "-db", "-f", str(workdir / "haproxy.cfg")], port, workdir):
        yield port


def read_request(connection: Connection) -> bytes | None:
    """Leniently read a request and decode its body. Return None if it is incomplete."""
    head = connection._until(b"\r\n\r\n")
    if head is None:
        return None
    lower = head.lower()
    if b"\r\ntransfer-encoding: chunked\r\n" in lower:
        body = b""
        while line := connection._until(b"\r\n"):
            size = int(line.split(b";")[0], 16)
            if size == 0:
                while (trailer := connection._until(b"\r\n")) != b"\r\n":
                    if trailer is None:
                        return None
                return head + body
            chunk = read_exactly(connection, size + 2)
            if chunk is None:
                return None
            body += chunk[:-2]
        return None
    length = re.search(rb"\r\ncontent-length: ([0-9]+)\r\n", lower)
    body_read = read_exactly(connection, int(length[1])) if length else b""
    return None if body_read is None else head + body_read


def read_exactly(connection: Connection, size: int) -> bytes | None:
    """Read `size` bytes, or return None if the connection closes first."""
    while len(connection._buffer) < size:
        more = connection.sock.recv(65536)
        if not more:
            return None
        connection._buffer += more
    taken, connection._buffer = connection._buffer[:size], connection._buffer[size:]
    return taken


class Recorder(Origin):
    """A backend that responds to and records every complete request; see `take`."""

    def __init__(self) -> None:
        super().__init__(self._answer)

    def _answer(self, connection: Connection, number: int) -> None:
        while (request := read_request(connection)) is not None:
            self.requests.append(request)
            connection.send(response(b"" if request.startswith(b"HEAD ") else b"ok"))


def take(origin: Origin) -> list[bytes]:
    """Return the complete requests received since the last call."""
    came, origin.requests[:] = list(origin.requests), []
    return came


Talk = Callable[[bytes], tuple[bytes, list[bytes]]]


@contextmanager
def all_three(workdir: Path) -> Iterator[dict[str, Talk]]:
    """Run each available proxy; yield functions that return (response, backend requests)."""
    with ExitStack() as stack:
        talks = {}
        origin = stack.enter_context(Recorder())
        waits = ListenerTimeouts(header=WAIT_S, stall=WAIT_S, idle=WAIT_S)
        listener = type(LISTENER)("web", ("127.0.0.1:0",), upstream="app", timeouts=waits)
        proxy = stack.enter_context(Proxy([origin], listener=listener))
        talks["Accord"] = talking(proxy.port, origin)
        for name, rival in (("nginx", nginx), ("HAProxy", haproxy)):
            if version(name) == VERSIONS[name]:
                origin = stack.enter_context(Recorder())
                port = stack.enter_context(rival(workdir / name, origin.address))
                talks[name] = talking(port, origin)
        yield talks


def talking(port: int, origin: Origin) -> Talk:
    """Return a function that sends bytes on a new connection and reads until it closes."""

    def talk(raw_bytes: bytes) -> tuple[bytes, list[bytes]]:
        take(origin)
        with socket.create_connection(("127.0.0.1", port), DEADLINE_S) as sock:
            reply = b""
            with suppress(ConnectionResetError, BrokenPipeError):
                sock.sendall(raw_bytes)
            with suppress(ConnectionResetError):
                while piece := sock.recv(65536):
                    reply += piece
        return reply, take(origin)

    return talk
