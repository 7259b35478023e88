"""
Smoke test for an installed `lb`: `python packaging/prove.py /path/to/lb …`.

It starts a backend and `lb run`, sends ten requests, reloads to add a route, and stops `lb`. The
command runs with no compiler on its PATH and nothing in its environment that refers to the
checkout.
"""

from __future__ import annotations

import http.client
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

READY_SECONDS_MAX = 60.0
STOP_SECONDS_MAX = 60.0
REQUESTS = 10
CONFIG = """\
[node]
name = "proof"
data_dir = "{folder}/state"
workers = 1
[admin]
address = "127.0.0.1:{admin}"
[listener.web]
address = "127.0.0.1:{port}"
[upstream.app]
backends = ["127.0.0.1:{backend}"]
"""
ROUTE = """\
[route.new]
path = "/new"
respond = { status = 204 }
"""


class Backend(BaseHTTPRequestHandler):
    """A backend that returns "hello" for every GET request."""

    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        """Send the response."""
        self.send_response(200)
        self.send_header("Content-Length", "5")
        self.end_headers()
        self.wfile.write(b"hello")

    def log_message(self, *args: object) -> None:
        """Suppress request logging."""


def prove(command: Sequence[str]) -> str:
    """Test the `lb` that `command` starts. Return its version, or fail with its output."""
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        bare = Path(directory, "bin")
        bare.mkdir()
        for name in ("sh", "env", "dirname", "readlink"):
            (bare / name).symlink_to(f"/usr/bin/{name}")
        Path(directory, "click.py").write_text("raise SystemExit('lb imported ./click.py')")
        environ = {"PATH": str(bare), "HOME": directory, "LANG": "C.UTF-8"}

        def lb(*words: str) -> str:
            done = subprocess.run(
                [*command, *words],
                capture_output=True,
                text=True,
                env=environ,
                cwd=directory,
                check=False,
                timeout=READY_SECONDS_MAX,
            )
            if done.returncode:
                sys.exit(
                    f"lb {' '.join(words)} exited with status {done.returncode}:\n{done.stdout}{done.stderr}"
                )
            return done.stdout

        version = lb("version")
        backend = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Backend))
        Thread(target=backend.serve_forever, daemon=True).start()
        stack.callback(backend.shutdown)
        port, admin = free_ports(2)
        config = Path(directory, "lb.toml")
        text = CONFIG.format(folder=directory, port=port, admin=admin, backend=backend.server_port)
        config.write_text(text)
        log = stack.enter_context(Path(directory, "log").open("w+"))
        running = subprocess.Popen(
            [*command, "run", "-c", str(config)], env=environ, cwd=directory, stdout=log, stderr=log
        )
        try:
            wait_for(port, "/", 200, running, Path(log.name))
            statuses = [status_of(port, "/") for _ in range(REQUESTS)]
            assert statuses == [200] * REQUESTS, statuses
            config.write_text(text + ROUTE)
            lb("reload", "--admin", f"127.0.0.1:{admin}")
            wait_for(port, "/new", 204, running, Path(log.name))
            running.terminate()
            ended = running.wait(STOP_SECONDS_MAX)
            said = Path(log.name).read_text()
            assert ended == 0, f"lb run exited with status {ended}:\n{said}"
            assert "Warning: " not in said, f"lb run logged a Python warning:\n{said}"
        finally:
            if running.poll() is None:
                running.kill()
                running.wait()
    return version.splitlines()[0]


def free_ports(count: int) -> list[int]:
    """Return `count` loopback ports that are currently free."""
    with ExitStack() as stack:
        socks = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [sock.getsockname()[1] for sock in socks]


def status_of(port: int, path: str) -> int:
    """Send one GET request on a new connection, and return the status."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=READY_SECONDS_MAX)
    try:
        connection.request("GET", path)
        return connection.getresponse().status
    finally:
        connection.close()


def wait_for(port: int, path: str, status: int, running: subprocess.Popen[bytes], log: Path) -> None:
    """Wait until `path` returns `status`. Exit with the log on a timeout or if `lb` exits."""
    end = time.monotonic() + READY_SECONDS_MAX
    while time.monotonic() < end and running.poll() is None:
        with suppress(OSError):
            if status_of(port, path) == status:
                return
        time.sleep(0.02)
    sys.exit(f"{path} did not return status {status}. Log of lb run:\n{log.read_text()}")


if __name__ == "__main__":
    print(prove([os.path.abspath(sys.argv[1]), *sys.argv[2:]]))
