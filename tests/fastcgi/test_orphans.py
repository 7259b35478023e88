"""How long a TCP connection to a script stays open after its request has ended."""

import select
import socket
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from harness.daemons.daemon import WAIT_TIMEOUT_S, until
from lb.proxy.backends import fastcgi as connection
from lb.proxy.backends.fastcgi import ORPHAN_OUTPUT_S_MAX, EndpointState, FastCgiConnection
from lb.support.linux import kernel_unacked_bytes

pytestmark = pytest.mark.pure_only("replaces the clock and the worker of a compiled module")

BODY_BYTES = 2_000_000  # This is more than the two sockets hold.
BODY_BYTE = b"~"


class Watcher:
    """Keeps the callback of each watched socket, in place of the event loop or the poller."""

    def __init__(self) -> None:
        self.callbacks: dict[int, Callable[[], None]] = {}

    def watch(self, fd: int, callback: Callable[[], None]) -> None:
        self.callbacks[fd] = callback

    def unwatch(self, fd: int, **_: bool) -> None:
        self.callbacks.pop(fd, None)


class Orphan:
    """Both ends of a connection whose request has ended. The test plays the script and the event loop."""

    def __init__(self, own: socket.socket, script: socket.socket, patch: pytest.MonkeyPatch) -> None:
        self.own, self.script, self.now, self.received = own, script, 0.0, 0
        self.readers, self.writers = Watcher(), Watcher()
        watched: set[FastCgiConnection] = set()
        worker: Any = SimpleNamespace(
            undelivered_bodies=0,
            read_poller=self.readers,
            loop=SimpleNamespace(add_writer=self.writers.watch, remove_writer=self.writers.unwatch),
            deadlines=SimpleNamespace(watch=watched.add, unwatch=watched.discard),
        )
        self.worker = worker
        patch.setattr(connection, "monotonic", lambda: self.now)
        patch.setattr(connection, "request_variables", lambda *_: [])
        body: Any = SimpleNamespace(size=BODY_BYTES, complete=True, is_last_chunk=True)
        body.data_to_send_with_head = lambda: BODY_BYTE * BODY_BYTES
        exchange: Any = SimpleNamespace(request_id=b"1", script=SimpleNamespace(file=b"/srv/import.php"))
        head: Any = SimpleNamespace(method=b"PUT")
        made = FastCgiConnection(own, EndpointState("pool", worker), 1.0, 1.0)
        made.send_request(exchange, head, b"a", b"", body, self.now)
        made.close()

    def is_open(self) -> bool:
        return self.own.fileno() >= 0

    def write_after(self, seconds: float) -> None:
        self.now += seconds
        self.script.sendall(b".")
        assert select.select([self.own], [], [], WAIT_TIMEOUT_S)[0]
        self.readers.callbacks[self.own.fileno()]()

    def read(self) -> None:
        if select.select([self.script], [], [], 0)[0]:
            self.received += self.script.recv(65536).count(BODY_BYTE)

    def read_a_little(self) -> None:
        held = kernel_unacked_bytes(self.own.fileno())

        def has_progress() -> bool:
            self.read()
            return kernel_unacked_bytes(self.own.fileno()) < held

        until(has_progress, "the kernel has delivered more of the body")

    def read_the_rest(self) -> None:
        while self.received < BODY_BYTES:
            if on_writable := self.writers.callbacks.get(self.own.fileno()):
                on_writable()
            self.received += self.script.recv(65536).count(BODY_BYTE)


@pytest.fixture
def orphan(monkeypatch: pytest.MonkeyPatch) -> Iterator[Orphan]:
    with socket.create_server(("127.0.0.1", 0)) as pool, socket.socket() as own:
        pool.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16_384)
        own.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 200_000)
        own.connect(pool.getsockname())
        own.setblocking(False)
        with pool.accept()[0] as script:
            script.settimeout(WAIT_TIMEOUT_S)
            yield Orphan(own, script, monkeypatch)


def test_a_script_that_reads_slowly_gets_its_whole_body(orphan: Orphan) -> None:
    orphan.write_after(0)
    for _ in range(2):
        orphan.read_a_little()
        orphan.write_after(ORPHAN_OUTPUT_S_MAX)
        assert orphan.is_open()

    orphan.read_the_rest()

    assert orphan.received == BODY_BYTES


def test_a_script_that_only_writes_is_stopped_at_the_limit(
    orphan: Orphan, caplog: pytest.LogCaptureFixture
) -> None:
    orphan.write_after(ORPHAN_OUTPUT_S_MAX)  # The time before the first output does not count.
    orphan.write_after(ORPHAN_OUTPUT_S_MAX - 1)
    assert orphan.is_open()

    for _ in range(20):  # Until the script's receive buffer is full, acknowledgements count as reading.
        if orphan.is_open():
            orphan.write_after(ORPHAN_OUTPUT_S_MAX)

    assert not orphan.is_open()
    assert orphan.worker.undelivered_bodies == 0
    assert "/srv/import.php has written output for 600 s" in caplog.text
