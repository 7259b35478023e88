"""
Count the requests that keep-alive clients lose during restarts.

Each client occasionally sends a POST on a keep-alive connection. It first checks whether the
connection is readable, which means closed, and reconnects if so. A POST without a response is lost,
because it cannot be retried. The exception is a connection that closes between that check and the
request, which no server can prevent (RFC 9112, section 9.5). Such a request has "crossed" the close, and
is counted separately if TCP shows that it never reached the instance.

Meanwhile two instances are restarted alternately behind a simulated balancer that polls `/readyz`, or
one instance is repeatedly upgraded in place. The exit status is 1 if any request is lost. `--how reload`
instead reloads the config and a plugin under load, and also checks that no memory or file descriptor leaks.

    PYTHONPATH=tests python -m soak.restarts [--how stop upgrade reload] [--clients 10000] [--times 30]
"""

import argparse
import asyncio
import contextlib
import fcntl
import resource
import signal
import socket
import subprocess
import sys
import tempfile
import termios
import threading
import time
import traceback
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from e2e.faults.test_faults_processes import check_many_reloads
from harness.daemons.daemon import WAIT_TIMEOUT_S, Backend, Daemon, ask, free_ports, until
from soak.clients import pass_time

POST = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nhi"
POLL_SECONDS = 0.5  # Interval between readiness checks.
SPARE_DESCRIPTORS = 1_000
SHUTDOWN_DELAY, DRAIN = 5.0, 10.0
ERROR_KINDS_MAX = 5  # Number of error kinds to report.


@contextlib.contextmanager
def backend(name: str) -> Iterator[str]:
    """Run a backend in a separate process, so that it keeps up, and yield its address."""
    [port] = free_ports(1)
    command = [sys.executable, "-m", "lb.cli.demo.demo_backend", name, str(port)]
    with subprocess.Popen(command, stdin=subprocess.PIPE) as process:
        try:
            until(lambda: ask(port).status, f"backend {name} responds")
            yield f"127.0.0.1:{port}"
        finally:
            process.terminate()


class Clients(threading.Thread):
    """All clients, in one event loop. `ports` lists the instances that take new connections."""

    def __init__(self, count: int, interval: float, ports: list[int]) -> None:
        super().__init__(name="clients")
        self.ports = ports
        self.succeeded = self.crossed = self.opened = self.open_connections = 0
        self.lost: Counter[str] = Counter()
        self._count, self._pace = count, interval
        self._stopped = False

    def run(self) -> None:
        asyncio.run(self._run_clients())

    def stop(self) -> None:
        self._stopped = True
        self.join(WAIT_TIMEOUT_S + 2 * self._pace)

    async def _run_clients(self) -> None:
        await asyncio.gather(*(self._run_client(number) for number in range(self._count)))

    async def _run_client(self, number: int) -> None:
        """Run one client, starting at its own offset."""
        loop = asyncio.get_running_loop()
        due = loop.time() + self._pace * number / self._count
        sock: socket.socket | None = None
        while not self._stopped:
            await asyncio.sleep(max(0.0, due - loop.time()))
            due = max(due, loop.time() - self._pace) + self._pace
            try:
                # Check new connections too: we may be late.
                while sock is None or _is_closed(sock):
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
                await asyncio.sleep(POLL_SECONDS / 2)
                continue
            sock.setblocking(False)
            self.opened += 1
            self.open_connections += 1
            return sock

    def _close(self, sock: socket.socket) -> None:
        sock.close()
        self.open_connections -= 1

    async def _post(self, sock: socket.socket) -> socket.socket | None:
        """Send one POST and return the connection if it can be reused."""
        loop = asyncio.get_running_loop()
        sock.sendall(POST)  # It directly follows the check of the connection, and fits into any buffer.
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            response = b""
            while not response.endswith((b"\r\n\r\na\n", b"\r\n\r\nb\n")):
                piece = await loop.sock_recv(sock, 4096)
                if not piece and unacknowledged_bytes(sock) == len(POST):
                    # A FIN acknowledges all data that has arrived, so this one preceded the request.
                    self.crossed += 1
                    self._close(sock)
                    return None
                if not piece:
                    status_line = response.partition(b"\r\n")[0].decode() or "nothing"
                    raise ConnectionError(f"the connection closed after {status_line}")
                response += piece
        self.succeeded += 1
        if b"\r\nConnection: close" not in response:
            return sock
        self._close(sock)
        return None


def unacknowledged_bytes(sock: socket.socket) -> int:
    """Return the number of bytes sent that the peer's kernel has not acknowledged (SIOCOUTQ in tcp(7))."""
    return int.from_bytes(fcntl.ioctl(sock, termios.TIOCOUTQ, bytes(4)), sys.byteorder)


def _is_closed(sock: socket.socket) -> bool:
    """Return whether an idle connection is readable, which means that it has been closed."""
    try:
        sock.recv(1, socket.MSG_PEEK)
    except BlockingIOError:
        return False
    except OSError:
        pass
    return True


@contextlib.contextmanager
def routed_by_readiness(instances: list[Daemon], clients: Clients) -> Iterator[None]:
    """Direct new connections to a ready instance, as a load balancer in front would."""
    stopped = threading.Event()

    def poll() -> None:
        while not stopped.wait(POLL_SECONDS):
            ready = [daemon.port for daemon in instances if _is_ready(daemon)]
            if ready and clients.ports[0] not in ready:
                clients.ports[:] = ready[:1]

    watcher = threading.Thread(target=poll)
    watcher.start()
    try:
        yield
    finally:
        stopped.set()
        watcher.join()


def _is_ready(daemon: Daemon) -> bool:
    try:
        return daemon.admin("/readyz", timeout=POLL_SECONDS).status == 200
    except OSError:
        return False


def restart_alternately(instances: list[Daemon], clients: Clients, times: int, interval: float) -> None:
    """Restart the two instances alternately."""
    with routed_by_readiness(instances, clients):
        for number in range(times):
            daemon = next(each for each in instances if each.port == clients.ports[0])
            began = time.monotonic()
            daemon.send(signal.SIGTERM)
            daemon.wait(SHUTDOWN_DELAY + DRAIN + WAIT_TIMEOUT_S)
            duration = time.monotonic() - began
            daemon.start()
            # All clients must have moved to the other instance before it is stopped.
            pass_time(max(0.0, began + interval - time.monotonic()))
            report(f"stop {number + 1}: {duration:.1f} s", clients)


def upgrade(daemon: Daemon, clients: Clients, times: int, interval: float) -> None:
    """Upgrade in place repeatedly, each time as soon as the previous workers have exited."""
    for number in range(times):
        began = time.monotonic()
        until(lambda: daemon.admin("/v1/upgrade", "POST").status < 300, "an upgrade", 2 * WAIT_TIMEOUT_S)
        waited = time.monotonic() - began
        daemon.wait_upgraded()
        pass_time(max(0.0, began + interval - time.monotonic()))
        report(f"upgrade {number + 1}: after {waited:.1f} s", clients)


def report(what: str, clients: Clients) -> None:
    errors = dict(clients.lost.most_common(ERROR_KINDS_MAX))
    print(
        f"{what}; {clients.open_connections} connections, {clients.opened} opened,"
        f" {clients.succeeded} succeeded, {clients.crossed} crossed, {clients.lost.total()} lost {errors}",
        flush=True,
    )


def run_restarts(how: str, count: int, times: int, interval: float) -> bool:
    """Stop or upgrade instances that have `count` clients, and return whether no request was lost."""
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="lb-restarts-")))
        addresses = [stack.enter_context(backend(name)) for name in "ab"]
        config = (
            '[access_log]\noutput = "off"\n[listener.web]\naddress = "127.0.0.1:{port}"\n'
            f"limits = {{ connections = {2 * count} }}\n"
            f"[upstream.app]\nbackends = {addresses}\n"
        )
        node = f'shutdown_delay = "{SHUTDOWN_DELAY:g}s"\ndrain_timeout = "{DRAIN:g}s"'
        instances = [
            Daemon(directory / name, config, name=name, workers=1, node=node)
            for name in ("ab" if how == "stop" else "a")
        ]
        for daemon in instances:
            stack.callback(daemon.end)
            daemon.start()
        clients = Clients(count, interval, [instances[0].port])
        clients.start()
        stack.callback(clients.stop)
        until(lambda: clients.open_connections >= count, "all connections", 10 * WAIT_TIMEOUT_S)
        report("all clients are connected", clients)
        if how == "stop":
            restart_alternately(instances, clients, times, interval)
        else:
            upgrade(instances[0], clients, times, interval)
        clients.stop()
        report("all clients have stopped", clients)
    print(f"{how}: {clients.lost.total()} of {clients.succeeded + clients.lost.total()} POSTs lost")
    return clients.succeeded > 0 and not clients.lost


def run_reloads(count: int) -> None:
    """Reload one instance `count` times. A failed check raises AssertionError."""
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="lb-reloads-")))
        backends = [stack.enter_context(contextlib.closing(Backend(name))) for name in "ab"]

        def make(config: str, **more: Any) -> Daemon:
            daemon = Daemon(directory, config, **more)
            stack.callback(daemon.end)
            return daemon

        check_many_reloads(make, backends, count)
    print(f"reload: no request lost in {count} reloads")


def main() -> int:
    """Run each scenario, even after a failure. Return 1 if any of them failed."""
    parser = argparse.ArgumentParser(description="Count the requests that are lost during restarts.")
    parser.add_argument("--how", nargs="+", choices=["stop", "upgrade", "reload"], default=["stop"])
    parser.add_argument("--clients", type=int, default=10_000)
    parser.add_argument("--times", type=int, default=30)
    parser.add_argument("--reloads", type=int, default=1000)
    parser.add_argument("--interval", type=float, default=15.0, help="seconds between a client's POSTs")
    arguments = parser.parse_args()
    # Also clean up child processes on SIGTERM.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard_limit < arguments.clients + SPARE_DESCRIPTORS:
        parser.error(f"{hard_limit} file descriptors are too few; lower --clients or raise `ulimit -n`")
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    failed = False
    for how in arguments.how:
        try:
            if how == "reload":
                run_reloads(arguments.reloads)
            elif not run_restarts(how, arguments.clients, arguments.times, arguments.interval):
                failed = True
        except AssertionError:
            traceback.print_exc()
            failed = True
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
