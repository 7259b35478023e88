"""A request whose client has left still counts towards `limits.requests_per_backend`."""

import socket
import struct
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from e2e.conftest import Make
from harness.daemons.daemon import WAIT_TIMEOUT_S, Daemon, until
from harness.wire.fastcgi import END, read_request, stdout

CONFIG = """
[listener.web]
address = "127.0.0.1:{port}"
[upstream.app]
backends = "unix:SOCKET"
protocol = "fastcgi"
limits = { requests_per_backend = 1, queue_timeout = "300ms" }
[route]
app = { upstream = "app", fastcgi.root = "/srv", response_timeout = "10m" }
brief = { path = "/brief/", upstream = "app", fastcgi.root = "/srv", response_timeout = "1s" }
"""
HEADERS = stdout(b"Status: 200\r\n\r\n")
LARGE_BYTES = 1_000_000  # This is more than a Unix socket holds.


@pytest.fixture
def pool(tmp_path: Path) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX) as sock:
        sock.bind(str(tmp_path / "s"))
        sock.listen()
        sock.settimeout(WAIT_TIMEOUT_S)
        yield sock


@pytest.fixture
def one(daemon: Make, pool: socket.socket) -> Daemon:
    return daemon(CONFIG.replace("SOCKET", pool.getsockname()), workers=1).start()


def abandon_request(one: Daemon, pool: socket.socket, path: str, size: int) -> socket.socket:
    """Reset a client's connection once the pool has its request, and return the script's socket."""
    with socket.create_connection(("127.0.0.1", one.port), WAIT_TIMEOUT_S) as client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        client.sendall(f"PUT {path} HTTP/1.1\r\nHost: a\r\nContent-Length: {size}\r\n\r\n".encode())
        client.sendall(bytes(size))
        script = pool.accept()[0]
        script.settimeout(WAIT_TIMEOUT_S)
        assert script.recv(1, socket.MSG_PEEK)
        return script


def serve_next_request(one: Daemon, pool: socket.socket) -> None:
    with ThreadPoolExecutor(1) as threads:
        served = threads.submit(until, lambda: one.ask("/").status == 200, "the place is free")
        with pool.accept()[0] as script, script.makefile("rb") as stream:
            read_request(stream.read)
            script.sendall(HEADERS + END)
        served.result()


def test_the_first_output_frees_the_place_and_stops_the_script(one: Daemon, pool: socket.socket) -> None:
    with abandon_request(one, pool, "/", 0) as script, script.makefile("rb") as stream:
        assert one.ask("/").status == 503

        read_request(stream.read)
        script.sendall(HEADERS)

        assert not stream.read()
        serve_next_request(one, pool)


@pytest.mark.parametrize("size", [0, LARGE_BYTES])
def test_a_crash_frees_the_place(one: Daemon, pool: socket.socket, size: int) -> None:
    with abandon_request(one, pool, "/", size):
        assert one.ask("/").status == 503

    serve_next_request(one, pool)


@pytest.mark.parametrize("size", [0, LARGE_BYTES])
def test_a_silent_script_loses_its_place_but_not_its_body(
    one: Daemon, pool: socket.socket, size: int
) -> None:
    with abandon_request(one, pool, "/brief/", size) as script, script.makefile("rb") as stream:
        serve_next_request(one, pool)

        assert len(read_request(stream.read).body) == size
        assert not stream.read()
