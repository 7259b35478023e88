"""Uploads and downloads continue on the old workers of an upgrade, but never keep them running for ever."""

import os
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pycurl
import pytest
import trustme

from e2e.conftest import Make
from e2e.http3.test_http3 import HTTP3_ONLY, fetch
from e2e.http3.test_http3 import pytestmark as needs_http3
from harness.daemons.daemon import WAIT_TIMEOUT_S, Daemon, is_alive, until
from harness.daemons.programs import lb

PIECE = bytes(4096)
PIECE_INTERVAL_S = 0.02
NODE = 'drain_timeout = "1s"\nshutdown_delay = "0s"'
TCP_VERSIONS = (pycurl.CURL_HTTP_VERSION_1_1, pycurl.CURL_HTTP_VERSION_2_0)


class Origin(BaseHTTPRequestHandler):
    """Sends or receives a chunked body until `may_end` is set."""

    protocol_version = "HTTP/1.1"
    may_end = threading.Event()
    started = threading.Semaphore(0)

    def do_GET(self) -> None:
        self.wfile.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
        self.started.release()
        with suppress(ConnectionError):
            while not self.may_end.wait(PIECE_INTERVAL_S):
                self.wfile.write(b"%x\r\n%b\r\n" % (len(PIECE), PIECE))
            self.wfile.write(b"3\r\nend\r\n0\r\n\r\n")
        self.close_connection = True

    def do_PUT(self) -> None:
        self.started.release()
        with suppress(ConnectionError):
            while (line := self.rfile.readline()) and (size := int(line, 16)):
                self.rfile.read(size + 2)
            self.rfile.readline()
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nend")
        self.close_connection = True


@pytest.fixture
def config(tmp_path: Path) -> Iterator[str]:
    trustme.CA().issue_cert("localhost").private_key_and_cert_chain_pem.write_to_path(tmp_path / "tls.pem")
    Origin.may_end.clear()
    with ThreadingHTTPServer(("127.0.0.1", 0), Origin) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        yield (
            f'[upstream.app]\nbackends = "127.0.0.1:{server.server_port}"\n'
            '[listener.web]\naddress = "127.0.0.1:{port}"\nupstream = "app"\n'
            f'tls = {{ cert = "{tmp_path}/tls.pem", key = "{tmp_path}/tls.pem" }}\n'
        )
        Origin.may_end.set()
        server.shutdown()


def transfer(port: int, version: int, *, is_upload: bool) -> bool:
    """Return whether a transfer that lasts until `Origin.may_end` was complete."""

    def read(_: int) -> bytes:
        return b"" if Origin.may_end.wait(PIECE_INTERVAL_S) else PIECE

    options: dict[str, Any] = {"UPLOAD": 1, "READFUNCTION": read} if is_upload else {}
    try:
        return fetch(port, HTTP_VERSION=version, TIMEOUT=300, **options)[1].endswith(b"end")
    except pycurl.error:
        return False


@contextmanager
def transfers_on_old_workers(instance: Daemon, *kinds: tuple[int, bool]) -> Iterator[list[Future[bool]]]:
    """Start a transfer for each pair of HTTP version and `is_upload`, and let it outlast a drain."""
    with ThreadPoolExecutor(len(kinds)) as pool:
        results = [pool.submit(transfer, instance.port, each, is_upload=up) for each, up in kinds]
        try:
            assert all(Origin.started.acquire(timeout=WAIT_TIMEOUT_S) for _ in kinds)
            assert lb(instance, "upgrade").status == 0
            instance.wait_upgraded()
            until(lambda: "are finishing transfers" in instance.log(), instance.log)
            assert not any(each.done() for each in results)
            yield results
        finally:
            Origin.may_end.set()


@pytest.mark.parametrize(
    "versions",
    [
        pytest.param(TCP_VERSIONS, id="TCP"),
        pytest.param(
            (HTTP3_ONLY,),
            id="QUIC",
            marks=[needs_http3, pytest.mark.long("only repeats the first case with HTTP/3")],
        ),
    ],
)
def test_steady_transfers_outlast_the_drain_timeout(
    daemon: Make, config: str, versions: tuple[int, ...]
) -> None:
    instance = daemon(config + "http3 = true\n" * (HTTP3_ONLY in versions), workers=1, node=NODE).start()
    kinds = [(version, is_upload) for version in versions for is_upload in (False, True)]

    with transfers_on_old_workers(instance, *kinds) as results:
        assert "old workers from before an upgrade" in lb(instance, "status").out

    assert [each.result() for each in results] == [True] * len(kinds)
    assert instance.wait() == 0  # The old supervisor.
    until(lambda: not instance.admin("/v1/status").json()["has_old_workers"], "the status to change")


def test_block_aborts_a_transfer_on_old_workers(daemon: Make, config: str) -> None:
    instance = daemon(config, workers=1, node=NODE).start()

    with transfers_on_old_workers(instance, (pycurl.CURL_HTTP_VERSION_1_1, False)) as (result,):
        assert lb(instance, "client", "block", "127.0.0.1", "--for", "1h").status == 0

        assert result.result(WAIT_TIMEOUT_S) is False
        instance.wait()


LONG = pytest.mark.long("only repeats the first case with another way to end the transfer")


@pytest.mark.parametrize(
    "event",
    ["upgrade", *(pytest.param(each, marks=LONG) for each in ("stop", "new is killed", "old is killed"))],
)
def test_transfer_on_old_workers_is_ended(daemon: Make, config: str, event: str) -> None:
    instance = daemon(config, workers=1, node=NODE).start()
    old = [instance.supervisor, *instance.workers()]

    with transfers_on_old_workers(instance, (pycurl.CURL_HTTP_VERSION_1_1, False)) as (result,):
        if event.endswith("killed"):
            os.kill(old[0] if event == "old is killed" else instance.supervisor, signal.SIGKILL)
        else:
            assert lb(instance, event).status == 0
        if event == "upgrade":
            instance.wait_upgraded()

        assert result.result(WAIT_TIMEOUT_S) is False
        instance.wait()
        until(lambda: not any(map(is_alive, old)), "the old processes to exit")
