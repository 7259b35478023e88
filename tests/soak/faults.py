"""Repeatable faults from tests/faults.txt, and the errors that each can cause."""

from __future__ import annotations

import os
import random
import resource
import signal
import socket
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass

from e2e.backends.test_bad_backends import REFUSING, Process, is_out
from harness.daemons.daemon import Daemon, until
from soak.clients import Failure, pass_time

GET = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"
IDLE_CONNECTIONS, RESET_CONNECTIONS, SPARE_DESCRIPTORS = 500, 200, 100
LIMIT_CHECK_SECONDS = 1.5
RECOVERY_SECONDS_MAX = 60.0
# The clients' upstream ejects a backend too briefly for a controller to restart meanwhile.
EJECTING_UPSTREAM = """
[route.ejecting]
path = "/ejecting"
upstream = "ejecting"
[upstream.ejecting]
backends = ["{good}", "{refusing}"]
panic_threshold = "0%"
outlier = {{ errors = 1, eject = "5m" }}
"""


@dataclass
class FaultTargets:
    """The instance and backends that faults are injected into."""

    daemon: Daemon
    backends: list[Process]
    rng: random.Random

    def wait_for_recovery(self) -> None:
        """Wait for recovery: all processes are running and all backends are in use."""
        until(self.is_healthy, lambda: f"the instance is healthy\n{self.daemon.log()}", RECOVERY_SECONDS_MAX)

    def is_healthy(self) -> bool:
        """Return whether the instance has fully recovered."""
        daemon = self.daemon
        return (
            daemon.admin("/readyz").status == 200
            and len(daemon.children("worker")) == daemon.workers_count
            and len(daemon.children("controller")) == 1
            and all(map(self.in_use, self.backends))
        )

    def in_use(self, backend: Process) -> bool:
        """Whether a backend is healthy and not ejected."""
        address = backend.address
        state = self.daemon.admin(f"/v1/upstreams/app/backends/{address}").json()
        return state["health"] == "healthy" and not is_out(self.daemon, address)

    def connect(self, number: int) -> socket.socket:
        """Connect from one of several addresses."""
        sock = socket.socket()
        sock.settimeout(10)
        sock.bind((f"127.0.0.{2 + number % 4}", 0))
        sock.connect(("127.0.0.1", self.daemon.port))
        return sock


@dataclass(frozen=True)
class Fault:
    """A kind of fault: how to inject it, and which request failures it may cause."""

    name: str
    inject: Callable[[FaultTargets], None]
    explains: Callable[[Failure], bool] = lambda failure: False
    failures_max: int = 0  # Maximum failures allowed per injection; 0 is unlimited.


def kill_backend(targets: FaultTargets) -> None:
    """Kill a backend with SIGKILL and start a replacement."""
    index = targets.rng.randrange(len(targets.backends))
    killed = targets.backends[index]
    killed.close()
    until(lambda: not targets.in_use(killed), "the backend is out of rotation")
    targets.backends[index] = Process(killed.name, int(killed.address.rpartition(":")[2]))


def stop_backend(targets: FaultTargets) -> None:
    """Pause a backend, then resume it."""
    paused = targets.rng.choice(targets.backends)
    paused.send(signal.SIGSTOP)
    try:
        until(lambda: not targets.in_use(paused), "the backend is out of rotation")
    finally:
        paused.send(signal.SIGCONT)


def kill_worker(targets: FaultTargets) -> None:
    """Kill a worker with SIGKILL."""
    pid = targets.rng.choice(targets.daemon.workers())
    os.kill(pid, signal.SIGKILL)
    until(lambda: pid not in targets.daemon.workers(), "another worker")


def hang_worker(targets: FaultTargets) -> None:
    """Pause a worker until it is replaced."""
    pid = targets.rng.choice(targets.daemon.workers())
    os.kill(pid, signal.SIGSTOP)
    until(lambda: pid not in targets.daemon.workers(), "another worker")


def kill_controller(targets: FaultTargets) -> None:
    """Kill the controller with SIGKILL."""
    pid = targets.daemon.controller()
    os.kill(pid, signal.SIGKILL)
    until(lambda: targets.daemon.children("controller") not in ([], [pid]), "another controller")


def kill_controller_during_ejection(targets: FaultTargets) -> None:
    """Kill the controller while a backend is ejected. The next controller must restore the ejection."""
    daemon, before = targets.daemon, targets.daemon.config

    def load(config: str) -> None:
        daemon.write(config)
        assert daemon.admin("/v1/config/reload", "POST").status == 200

    def is_ejected() -> bool:
        return bool(daemon.admin(f"/v1/upstreams/ejecting/backends/{REFUSING}").json()["ejected"])

    config = before + EJECTING_UPSTREAM.format(good=targets.backends[0].address, refusing=REFUSING)
    load(config)
    until(lambda: daemon.ask("/ejecting").status and is_ejected(), "the ejection")
    # A reload returns only after its snapshot, which includes the ejection, has been published.
    load(config + 'balance = "random"\n')
    kill_controller(targets)
    targets.wait_for_recovery()
    assert is_ejected(), "the new controller has lost the ejection"
    load(before)


def reload(targets: FaultTargets) -> None:
    """Reload several times, adding and removing routes."""
    before = targets.daemon.config
    for number in range(5):
        route = f'[route.r{number}]\npath = "/r{number}"\nrespond = {{ status = 204 }}\n'
        targets.daemon.write(before + route)
        assert targets.daemon.admin("/v1/config/reload", "POST").status == 200
    targets.daemon.write(before)
    assert targets.daemon.admin("/v1/config/reload", "POST").status == 200


def reload_invalid_config(targets: FaultTargets) -> None:
    """Request a reload of an invalid config."""
    before = targets.daemon.config
    targets.daemon.write(before + "[route.x]\nwieght = 1\n")
    assert targets.daemon.admin("/v1/config/reload", "POST").status == 422
    targets.daemon.write(before)


def drain(targets: FaultTargets) -> None:
    """Drain a backend through the API, then restore it."""
    path = f"/v1/upstreams/app/backends/{targets.rng.choice(targets.backends).address}"
    assert targets.daemon.admin(path, "PATCH", body={"state": "draining"}).status == 200
    pass_time(0.5)
    assert targets.daemon.admin(path, "PATCH", body={"state": "active"}).status == 200


def upgrade(targets: FaultTargets) -> None:
    """Upgrade in place to the same version."""
    before = targets.daemon.supervisor
    targets.daemon.send(signal.SIGUSR2)
    until(
        lambda: targets.daemon.admin("/v1/status").json()["pid"] != before,
        lambda: f"another supervisor\n{targets.daemon.log()}",
        RECOVERY_SECONDS_MAX,
    )
    targets.daemon.wait_upgraded()


def open_idle_connections(targets: FaultTargets) -> None:
    """Open many idle client connections."""
    with ExitStack() as stack:
        connections = [stack.enter_context(targets.connect(number)) for number in range(IDLE_CONNECTIONS)]
        pass_time(1.0)
        assert len(connections) == IDLE_CONNECTIONS


def reset_connections(targets: FaultTargets) -> None:
    """Reset connections at various stages: in the headers, while waiting, and in an upload."""
    starts = (b"", b"GET / HT", GET, b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\nxx")
    for number in range(RESET_CONNECTIONS):
        with targets.connect(number) as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
            sock.sendall(starts[number % len(starts)])


def exhaust_descriptors(targets: FaultTargets) -> None:
    """Lower a worker's file descriptor limit and connect more clients than it allows."""
    pid = targets.rng.choice(targets.daemon.workers())
    before = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    limit = len(os.listdir(f"/proc/{pid}/fd")) + SPARE_DESCRIPTORS
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (limit, before[1]))
    pass_time(LIMIT_CHECK_SECONDS)  # A worker checks its limit once per second.
    try:
        with ExitStack() as stack:
            for number in range(3 * SPARE_DESCRIPTORS):
                stack.enter_context(targets.connect(number))
            pass_time(LIMIT_CHECK_SECONDS)
    finally:
        resource.prlimit(pid, resource.RLIMIT_NOFILE, before)


def pause_repeatedly(targets: FaultTargets) -> None:
    """Pause the whole instance briefly, several times."""
    for _ in range(10):
        targets.daemon.send_all(signal.SIGSTOP)
        pass_time(0.2)
        targets.daemon.send_all(signal.SIGCONT)
        pass_time(0.1)


def reopen_logs(targets: FaultTargets) -> None:
    """Make the instance reopen its log files."""
    for _ in range(5):
        targets.daemon.send(signal.SIGUSR1)


def is_failed_post(failure: Failure) -> bool:
    """Match a 502 for a POST, which cannot be retried once it has been sent."""
    return failure.method == "POST" and failure.kind == "502"


def is_interrupted(failure: Failure) -> bool:
    """Match a request that a killed process was handling."""
    return failure.kind in ("closed", "timeout")


def is_rejected(failure: Failure) -> bool:
    """Match a 503 caused by a lack of file descriptors."""
    return failure.kind == "503"


FAULTS = (
    Fault("a backend killed", kill_backend, is_failed_post),
    Fault("a backend paused", stop_backend, lambda each: each.kind in ("504", "502")),
    Fault("a worker killed", kill_worker, is_interrupted, failures_max=16),
    Fault("a worker paused", hang_worker, is_interrupted, failures_max=16),
    Fault("the controller killed", kill_controller),
    Fault("the controller killed during an ejection", kill_controller_during_ejection),
    Fault("reloads", reload),
    Fault("an invalid config", reload_invalid_config),
    Fault("a drain", drain),
    Fault("an upgrade", upgrade),
    Fault("idle connections", open_idle_connections),
    Fault("connection resets", reset_connections),
    Fault("no free descriptors", exhaust_descriptors, is_rejected),
    Fault("the instance paused", pause_repeatedly),
    Fault("logs reopened", reopen_logs),
)
