"""
Count the requests that keep-alive clients lose during restarts.

Each client occasionally sends a POST on a keep-alive connection. It first checks whether the
connection is readable, which means closed, and reconnects if so. A POST without a response is lost,
because it cannot be retried. Meanwhile two instances are restarted alternately behind a simulated
balancer that polls `/readyz`, or one instance is repeatedly upgraded in place. The exit status is 1
if any request is lost.

    PYTHONPATH=tests python -m soak.restarts [--how stop] [--clients 10000] [--times 30] [--pace 15]
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import resource
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from e2e.harness import WAIT_TIMEOUT_S, Daemon, free_ports, until
from soak.clients import pass_time

POST = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nhi"
LOOK_SECONDS = 0.5  # Interval between readiness checks.
SPARE_DESCRIPTORS = 1_000
GRACE, DRAIN = 5.0, 10.0
FEW = 5  # Number of error kinds to report.


@contextlib.contextmanager
def backend(name: str) -> Iterator[str]:
    """Run a backend in a separate process, so that it keeps up, and yield its address."""
    [port] = free_ports(1)
    command = [sys.executable, "-m", "lb.cli.demo_backend", name, str(port)]
    with subprocess.Popen(command, stdin=subprocess.PIPE) as process:
        try:
            yield f"127.0.0.1:{port}"
        finally:
            process.terminate()


class Clients(threading.Thread):
    """All clients, in one event loop. `ports` lists the instances that take new connections."""

    def __init__(self, count: int, pace: float, ports: list[int]) -> None:
        super().__init__(name="clients")
        self.ports = ports
        self.answered = self.made = self.kept = 0
        self.lost: Counter[str] = Counter()
        self._count, self._pace = count, pace
        self._over = False

    def run(self) -> None:
        asyncio.run(self._ask_all())

    def stop(self) -> None:
        self._over = True
        self.join(WAIT_TIMEOUT_S + 2 * self._pace)

    async def _ask_all(self) -> None:
        await asyncio.gather(*(self._ask(number) for number in range(self._count)))

    async def _ask(self, number: int) -> None:
        """Run one client, starting at its own offset."""
        loop = asyncio.get_running_loop()
        due = loop.time() + self._pace * number / self._count
        sock: socket.socket | None = None
        while not self._over:
            await asyncio.sleep(max(0.0, due - loop.time()))
            due = max(due, loop.time() - self._pace) + self._pace
            try:
                # Check new connections too: we may be late.
                while sock is None or _has_ended(sock):
                    if sock is not None:
                        self._close(sock)
                    sock = None
                    sock = await self._connect()
                sock = await self._post(sock)
            except (OSError, TimeoutError) as error:
                self.lost[f"{type(error).__name__}: {error}"] += 1
                if sock is not None:
                    self._close(sock)
                    sock = None
        if sock is not None:
            self._close(sock)

    async def _connect(self) -> socket.socket:
        """
        Connect to a ready instance. One that has just stopped refuses the connection.

        The connect does not yield, because thousands of other clients would delay the request.
        """
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        while True:
            try:
                sock = socket.create_connection(("127.0.0.1", self.ports[0]), WAIT_TIMEOUT_S)
            except ConnectionRefusedError:
                if time.monotonic() > deadline:
                    raise
                await asyncio.sleep(LOOK_SECONDS / 2)
                continue
            sock.setblocking(False)
            self.made += 1
            self.kept += 1
            return sock

    def _close(self, sock: socket.socket) -> None:
        sock.close()
        self.kept -= 1

    async def _post(self, sock: socket.socket) -> socket.socket | None:
        """Send one POST and return the connection if it can be reused."""
        loop = asyncio.get_running_loop()
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            await loop.sock_sendall(sock, POST)
            answer = b""
            while not answer.endswith((b"\r\n\r\na\n", b"\r\n\r\nb\n")):
                piece = await loop.sock_recv(sock, 4096)
                if not piece:
                    said = answer.partition(b"\r\n")[0].decode() or "nothing"
                    raise ConnectionError(f"it ended, and had said {said}")
                answer += piece
        self.answered += 1
        if b"\r\nConnection: close" not in answer:
            return sock
        self._close(sock)
        return None


def _has_ended(sock: socket.socket) -> bool:
    """Return whether an idle connection is readable, which means that it has been closed."""
    try:
        sock.recv(1, socket.MSG_PEEK)
    except BlockingIOError:
        return False
    except OSError:
        pass
    return True


@contextlib.contextmanager
def watched(instances: list[Daemon], clients: Clients) -> Iterator[None]:
    """Direct new connections to a ready instance, as a load balancer in front would."""
    over = threading.Event()

    def look() -> None:
        while not over.wait(LOOK_SECONDS):
            ready = [one.port for one in instances if _is_ready(one)]
            if ready and clients.ports[0] not in ready:
                clients.ports[:] = ready[:1]

    watcher = threading.Thread(target=look)
    watcher.start()
    try:
        yield
    finally:
        over.set()
        watcher.join()


def _is_ready(one: Daemon) -> bool:
    try:
        return one.admin("/readyz", timeout=LOOK_SECONDS).status == 200
    except OSError:
        return False


def stop_by_turns(instances: list[Daemon], clients: Clients, times: int, pace: float) -> None:
    """Restart the two instances alternately."""
    with watched(instances, clients):
        for number in range(times):
            one = next(each for each in instances if each.port == clients.ports[0])
            began = time.monotonic()
            one.send(signal.SIGTERM)
            one.wait(GRACE + DRAIN + WAIT_TIMEOUT_S)
            took = time.monotonic() - began
            one.start()
            # All clients must have moved to the other instance before it is stopped.
            pass_time(max(0.0, began + pace - time.monotonic()))
            tell(f"stop {number + 1}: {took:.1f} s", clients)


def upgrade(one: Daemon, clients: Clients, times: int, pace: float) -> None:
    """Upgrade in place repeatedly, each time as soon as the previous workers have exited."""
    for number in range(times):
        began = time.monotonic()
        until(lambda: one.admin("/v1/upgrade", "POST").status < 300, "an upgrade", 2 * WAIT_TIMEOUT_S)
        waited = time.monotonic() - began
        one.wait_upgraded()
        pass_time(max(0.0, began + pace - time.monotonic()))
        tell(f"upgrade {number + 1}: after {waited:.1f} s", clients)


def tell(what: str, clients: Clients) -> None:
    print(
        f"{what}; {clients.kept} connections, {clients.made} made, {clients.answered} answered,"
        f" {clients.lost.total()} lost {dict(clients.lost.most_common(FEW))}",
        flush=True,
    )


def main() -> int:
    """Run the scenario and count the lost requests."""
    parser = argparse.ArgumentParser(description="What restarts cost clients that keep connections")
    parser.add_argument("--how", choices=["stop", "upgrade"], default="stop")
    parser.add_argument("--clients", type=int, default=10_000)
    parser.add_argument("--times", type=int, default=30)
    parser.add_argument("--pace", type=float, default=15.0, help="seconds between a client's POSTs")
    given = parser.parse_args()
    # Also clean up child processes on SIGTERM.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    if most < given.clients + SPARE_DESCRIPTORS:
        parser.error(f"{most} descriptors are allowed here: fewer --clients, or ulimit -n")
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="lb-restarts-")))
        addresses = [stack.enter_context(backend(name)) for name in "ab"]
        config = (
            '[access_log]\noutput = "off"\n[listener.web]\naddress = "127.0.0.1:{port}"\n'
            f"limits = {{ connections = {2 * given.clients} }}\n"
            f"[upstream.app]\nbackends = {addresses}\n"
        )
        times = f'shutdown_delay = "{GRACE:g}s"\ndrain_timeout = "{DRAIN:g}s"'
        instances = [
            Daemon(directory / name, config, name=name, workers=1, node=times)
            for name in ("ab" if given.how == "stop" else "a")
        ]
        for one in instances:
            stack.callback(one.end)
            one.start()
        clients = Clients(given.clients, given.pace, [instances[0].port])
        clients.start()
        stack.callback(clients.stop)
        until(lambda: clients.kept >= given.clients, "all connections", 10 * WAIT_TIMEOUT_S)
        tell("all are there", clients)
        if given.how == "stop":
            stop_by_turns(instances, clients, given.times, given.pace)
        else:
            upgrade(instances[0], clients, given.times, given.pace)
        clients.stop()
    print(f"{clients.lost.total()} of {clients.answered + clients.lost.total()} POSTs lost")
    return 1 if clients.lost or not clients.answered else 0


if __name__ == "__main__":
    sys.exit(main())
