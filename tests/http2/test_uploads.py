"""Flow control limits the memory used by many concurrent uploads that wait for a backend."""

import subprocess
import threading
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from harness.daemons.daemon import Daemon, until
from harness.wire.proxy import DEADLINE_S, Connection, Origin, Proxy, response, response_script
from lb.http2.events import StreamClosed
from lb.http2.settings import new_upstream_connection
from lb.model import Buffer, Upstream, UpstreamLimits
from lb.proxy.worker_state import BUFFERED_BYTES_MAX

MIB = 1024 * 1024
CLIENTS, EACH = 10, 100
HELD_MAX = CLIENTS * EACH * 160 * 1024  # A retry buffer and a window for each upload.
PUT = [(b":method", b"PUT"), (b":scheme", b"http"), (b":path", b"/"), (b":authority", b"a")]
CONFIG = """
[access_log]
output = "off"
[listener.web]
address = "127.0.0.1:{port}"
timeouts = {{ stall = "10m" }}
[upstream.app]
backends = ["%s"]
limits = {{ requests_per_backend = 1, queue = 2000, queue_timeout = "10m" }}
timeouts = {{ response_header = "10m" }}
"""


def most(pid: int) -> int:
    """Return a process's peak resident memory, in bytes."""
    (line,) = (
        each for each in Path(f"/proc/{pid}/status").read_text().splitlines() if each.startswith("VmHWM:")
    )
    return int(line.split()[1]) * 1024


@pytest.mark.parametrize(("held", "full"), [(0, False), (100_000, False), (0, True)])
def test_queued_uploads_do_not_starve_the_active_one(held: int, full: bool) -> None:
    """Queued uploads hold most of the connection window, and worker memory may be exhausted."""
    limits = UpstreamLimits(1, 1000, 600.0)
    one_at_a_time = Upstream("app", limits=limits, buffer=Buffer(held) if held else None)
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin], upstream=one_at_a_time) as proxy,
        proxy.connect() as sock,
    ):
        proxy.server.worker.buffer_budget -= BUFFERED_BYTES_MAX * full
        engine = new_upstream_connection()
        for _ in range(EACH):
            engine.send_data(engine.send_request(PUT), bytes(150_000 + 3 * held), end_stream=True)
        ends: list[int] = []
        while len(ends) < EACH:
            sock.sendall(engine.data_to_send())
            data = sock.recv(65536)
            assert data
            engine.receive_data(data)
            ends += [each.error_code for each in engine.events() if isinstance(each, StreamClosed)]

    assert ends == [0] * EACH


def test_an_upload_that_has_sent_nothing_gets_credit_with_its_backend() -> None:
    """Worker memory is exhausted, and the uploads behind it in the queue hold the whole window."""
    resume = threading.Event()

    def script(connection: Connection, _: int) -> None:
        while connection.request() is not None:
            resume.wait(DEADLINE_S)
            connection.send(response())

    with (
        Origin(script) as origin,
        Proxy([origin], upstream=Upstream("app", limits=UpstreamLimits(1, 1000, 600.0))) as proxy,
        proxy.connect() as sock,
    ):
        proxy.server.worker.buffer_budget -= BUFFERED_BYTES_MAX
        engine = new_upstream_connection()
        ends: list[int] = []

        def exchange_frames() -> None:
            sock.sendall(engine.data_to_send())
            data = sock.recv(65536)
            assert data
            engine.receive_data(data)
            ends.extend(each.error_code for each in engine.events() if isinstance(each, StreamClosed))

        def is_window_used_up() -> bool:
            for _ in range(2):  # The second reply follows every frame that the first PING came with.
                sock.sendall(engine.data_to_send())
                engine.ping()
                exchange_frames()
            return engine.send_window == 0

        upload = [*PUT, (b"content-length", b"150000")]
        engine.send_request(PUT, end_stream=True)  # This request occupies the backend.
        late = engine.send_request(upload)
        for _ in range(4):
            engine.send_data(engine.send_request(upload), bytes(150_000), end_stream=True)
        until(is_window_used_up, "a full connection window")
        engine.send_data(late, bytes(150_000), end_stream=True)
        resume.set()
        while len(ends) < 6:
            exchange_frames()

    assert ends == [0] * 6


def test_queued_uploads_share_one_limit_per_worker() -> None:
    """The limit covers all connections. Beyond it, each client is paused at its next data."""
    clients, streams, raw = 12, 60, bytes(50_000)
    limits = UpstreamLimits(1, 10_000, 600.0)
    silent = threading.Event()

    def script(connection: Connection, _: int) -> None:
        connection.request()
        silent.wait(DEADLINE_S)

    with (
        Origin(script) as origin,
        Proxy([origin], upstream=Upstream("app", limits=limits)) as proxy,
        ExitStack() as stack,
    ):
        worker = proxy.server.worker
        socks = [stack.enter_context(proxy.connect()) for _ in range(clients)]
        for sock in socks:
            engine = new_upstream_connection()
            for _ in range(streams):
                engine.send_data(engine.send_request(PUT), raw)
            sock.settimeout(0.2)
            with suppress(TimeoutError):
                while True:
                    sock.sendall(engine.data_to_send())
                    engine.receive_data(sock.recv(65536))
        until(lambda: worker.buffer_budget < 0, "no more room")
        # Data in transit may still arrive: up to one window per connection.
        assert worker.buffer_budget > -clients * 2 * MIB

        for sock in socks:
            sock.close()
        until(lambda: proxy.clients == 0, "the end of all")
        until(lambda: worker.buffer_budget == BUFFERED_BYTES_MAX, "all room back")
        silent.set()


@pytest.mark.timeout(1200)
@pytest.mark.needs("h2load")
def test_a_thousand_uploads_are_bounded_in_memory(tmp_path: Path) -> None:
    resume = threading.Event()

    def script(connection: Connection, _: int) -> None:
        while connection.request() is not None:
            resume.wait(600)
            connection.send(response())

    upload = tmp_path / "upload"
    upload.write_bytes(bytes(MIB // 4))
    with Origin(script) as origin, ExitStack() as stack:
        daemon = Daemon(tmp_path / "one", (CONFIG % origin.address).format(port="{port}"), workers=1)
        stack.callback(daemon.end)
        daemon.start()
        (worker,) = daemon.workers()
        before = most(worker)
        size = ["-n", str(CLIENTS * EACH), "-c", str(CLIENTS), "-m", str(EACH)]
        command = ["h2load", *size, "-d", str(upload), f"http://127.0.0.1:{daemon.port}/"]
        client = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        stack.callback(client.kill)

        def waiting() -> float:
            lines = daemon.admin("/metrics").text.splitlines()
            return sum(float(each.split()[-1]) for each in lines if each.startswith("lb_queue_len"))

        until(lambda: waiting() >= CLIENTS * EACH - 1, "all but one in the queue")
        resume.set()
        output, _ = client.communicate()

        assert f" {CLIENTS * EACH} succeeded, 0 failed" in output, output
        assert most(worker) - before < HELD_MAX
