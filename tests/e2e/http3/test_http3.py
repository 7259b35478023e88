"""HTTP/3 with libcurl. These tests need `make http3`."""

import hashlib
import io
import os
import random
import select
import signal
import socket
import threading
import time
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pycurl
import pytest
import trustme

from e2e.conftest import Make
from harness.daemons.daemon import WAIT_TIMEOUT_S, Daemon, until

pytestmark = pytest.mark.http3

HTTP3_ONLY = 31
MIB = 1 << 20
PAGE = (
    b"<script>document.write('P=' + performance.getEntriesByType('navigation')[0].nextHopProtocol)</script>"
)


class Origin(BaseHTTPRequestHandler):
    """Serves a page, a digest of an upload, and a stream whose second half waits for `resume`."""

    protocol_version = "HTTP/1.1"
    resume = threading.Event()

    def reply(self, body: bytes, length: int) -> None:
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream" if self.path == "/held" else "text/html")
        self.send_header("Content-Length", str(length))
        self.send_header("X-Seen", " ".join(self.headers[name] for name in ("X-Forwarded-For", "Via")))
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self) -> None:
        if self.path == "/held":
            self.reply(b"data: 1\n\n", 9 + MIB)
            self.resume.wait(2 * WAIT_TIMEOUT_S)
            with suppress(ConnectionError):  # The client may have left after the first event.
                self.wfile.write(bytes(MIB))
        else:
            self.reply(PAGE, len(PAGE))

    def do_POST(self) -> None:
        self.reply(hashlib.sha256(self.rfile.read(int(self.headers["Content-Length"]))).digest(), 32)

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002
        """Log nothing."""


@pytest.fixture
def config(tmp_path: Path) -> Iterator[str]:
    trustme.CA().issue_cert("localhost").private_key_and_cert_chain_pem.write_to_path(tmp_path / "tls.pem")
    Origin.resume.clear()
    with ThreadingHTTPServer(("127.0.0.1", 0), Origin) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        yield (
            f'[upstream.app]\nbackends = "127.0.0.1:{server.server_port}"\n'
            '[listener.web]\naddress = ":{port}"\nupstream = "app"\n'
            f'tls = {{ cert = "{tmp_path}/tls.pem", key = "{tmp_path}/tls.pem" }}\nhttp3 = true\n'
        )
        Origin.resume.set()
        server.shutdown()


def fetch(port: int, path: str = "/", body: io.BytesIO | None = None, **options: Any) -> tuple[bytes, bytes]:
    """Send a request on a new connection, and return the response's head and body."""
    head, body, handle = io.BytesIO(), body or io.BytesIO(), pycurl.Curl()
    defaults = {"HTTP_VERSION": HTTP3_ONLY, "SSL_VERIFYPEER": 0, "SSL_VERIFYHOST": 0, "TIMEOUT": 60}
    target = {"URL": f"https://127.0.0.1:{port}{path}", "WRITEDATA": body, "HEADERFUNCTION": head.write}
    for name, value in (defaults | target | options).items():
        handle.setopt(getattr(pycurl, name), value)
    try:
        handle.perform()
    finally:
        handle.close()
    return head.getvalue().lower(), body.getvalue()


@contextmanager
def held_downloads(port: int, count: int = 4) -> Iterator[None]:
    """Keep downloads open during the block, and check that they complete afterwards."""
    Origin.resume.clear()
    with ThreadPoolExecutor(count) as pool:
        bodies = [io.BytesIO() for _ in range(count)]
        results = [pool.submit(fetch, port, "/held", body) for body in bodies]
        try:
            until(lambda: all(body.tell() for body in bodies), "the first event")
            yield
        finally:
            Origin.resume.set()
        assert [len(each.result()[1]) for each in results] == [9 + MIB] * count


@contextmanager
def lossy_relay(port: int) -> Iterator[tuple[int, threading.Event]]:
    """Relay with 2% loss and 50 ms round trips. Setting the event changes the clients' source ports."""
    rng, stop, move = random.Random(1), threading.Event(), threading.Event()
    front = socket.socket(type=socket.SOCK_DGRAM)
    front.bind(("127.0.0.1", 0))
    backs: dict[tuple[Any, bool], socket.socket] = {}  # By client, and by whether it has moved.

    def relay() -> None:
        delayed: deque[tuple[float, socket.socket, bytes, Any]] = deque()
        while not stop.is_set():
            has_moved = move.is_set()
            # The old port works until the client sends again, because no server can find a silent client.
            clients = {
                sock: client
                for (client, moved), sock in backs.items()
                if moved or (client, True) not in backs
            }
            for sock in select.select([front, *clients], [], [], 0.002)[0]:
                data, source = sock.recvfrom(2048)
                if sock is not front:
                    out, target = front, clients[sock]
                else:
                    if (source, has_moved) not in backs:
                        backs[source, has_moved] = socket.socket(type=socket.SOCK_DGRAM)
                    out, target = backs[source, has_moved], ("127.0.0.1", port)
                if rng.random() >= 0.02:
                    delayed.append((time.monotonic() + 0.025, out, data, target))
            while delayed and delayed[0][0] <= time.monotonic():
                _, out, data, target = delayed.popleft()
                out.sendto(data, target)

    thread = threading.Thread(target=relay)
    thread.start()
    try:
        yield front.getsockname()[1], move
    finally:
        stop.set()
        thread.join()
        for sock in (front, *backs.values()):
            sock.close()


def assert_no_errors(instance: Daemon) -> None:
    assert "Traceback" not in instance.log()


def test_requests_uploads_and_alt_svc(daemon: Make, config: str) -> None:
    instance = daemon(config).start()
    head, body = fetch(instance.port)
    assert (head[:10], body) == (b"http/3 200", PAGE)
    assert b"x-seen: 127.0.0.1 3.0 " in head
    upload = os.urandom(MIB) * 100
    assert fetch(instance.port, POSTFIELDS=upload)[1] == hashlib.sha256(upload).digest()
    assert fetch(instance.port, HTTPHEADER=["X-Long: " + "a" * 40_000])[0].startswith(b"http/3 431")
    for version in (pycurl.CURL_HTTP_VERSION_1_1, pycurl.CURL_HTTP_VERSION_2_0):
        head = fetch(instance.port, HTTP_VERSION=version)[0]
        assert head.count(b'alt-svc: h3=":%d"; ma=3600' % instance.port) == 1
    assert_no_errors(instance)


def test_downloads_survive_a_reload_and_upgrades_that_change_the_worker_count(
    daemon: Make, config: str
) -> None:
    instance = daemon(config).start()
    for workers in (3, 1):
        old = instance.supervisor
        with held_downloads(instance.port):
            instance.send(signal.SIGHUP)
            instance.workers_count = workers
            instance.write(config)
            until(lambda: instance.admin("/v1/upgrade", "POST").status < 300, "the upgrade to start")
            assert instance.wait_upgraded() != old
            for _ in range(8):
                assert fetch(instance.port)[1] == PAGE
    assert_no_errors(instance)


def test_download_survives_turning_http3_off_and_on(daemon: Make, config: str) -> None:
    instance = daemon(config).start()
    with held_downloads(instance.port):
        instance.write(config.replace("http3 = true", ""))
        assert instance.admin("/v1/config/reload", "POST").status == 200
        with pytest.raises(pycurl.error):
            fetch(instance.port, TIMEOUT=2)
    instance.write(config)
    assert instance.admin("/v1/config/reload", "POST").status == 200
    assert fetch(instance.port)[1] == PAGE
    assert_no_errors(instance)


def test_download_survives_loss_and_a_new_client_port(daemon: Make, config: str) -> None:
    instance = daemon(config).start()
    with lossy_relay(instance.port) as (port, move), held_downloads(port, 1):
        move.set()
    with lossy_relay(instance.port) as (port, _):
        upload = os.urandom(MIB // 2)
        assert fetch(port, POSTFIELDS=upload)[1] == hashlib.sha256(upload).digest()
    assert_no_errors(instance)


def test_malformed_datagrams_do_not_disturb_clients(daemon: Make, config: str) -> None:
    instance, rng = daemon(config).start(), random.Random(1)
    starts = (b"", b"\xc0\0\0\0\1\x08" + bytes(10) + b"\x44\x00", b"\xc0\0\0\0\1\x14", b"\x40\0\0\xac\x3d")
    with held_downloads(instance.port), socket.socket(type=socket.SOCK_DGRAM) as sock:
        for _ in range(2000):
            datagram = rng.choice(starts) + rng.randbytes(rng.choice((0, 5, 30, 1200)))
            sock.sendto(datagram, ("127.0.0.1", instance.port))
        assert fetch(instance.port)[1] == PAGE
    assert_no_errors(instance)


def test_paths_are_checked_as_over_tcp(daemon: Make, config: str) -> None:
    one = daemon(config + '[route.staff]\npath = "/staff"\nrespond.status = 403\n', workers=1).start()

    for path, status in (("/staff%2Fa/../b", b"400"), ("/staff%3Fa", b"400"), ("/files/a%2Fb", b"200")):
        assert fetch(one.port, path, PATH_AS_IS=1)[0].split()[1] == status, path
