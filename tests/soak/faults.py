"""Repeatable faults from docs/explanation/failure-modes.md, and the errors that each can cause."""

from __future__ import annotations

import os
import random
import resource
import signal
import socket
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass

from e2e.harness import Daemon, until
from e2e.test_bad_backends import Process, is_out
from soak.clients import Failure, pass_time

GET = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"
IDLE, ABANDONED, SPARE = 500, 200, 100
LOOKS_WITHIN = 1.5
SETTLES_WITHIN = 60.0


@dataclass
class FaultTargets:
    """The instance and backends that faults are injected into."""

    one: Daemon
    backends: list[Process]
    rng: random.Random

    def settle(self) -> None:
        """Wait for recovery: all processes are running and all backends are in use."""
        until(self.is_healthy, lambda: f"the instance is healthy\n{self.one.log()}", SETTLES_WITHIN)

    def is_healthy(self) -> bool:
        """Return whether the instance has fully recovered."""
        one = self.one
        return (
            one.admin("/readyz").status == 200
            and len(one.children("worker")) == one.workers_count
            and len(one.children("controller")) == 1
            and all(map(self.in_use, self.backends))
        )

    def in_use(self, backend: Process) -> bool:
        """Whether a backend is healthy and not ejected."""
        address = backend.address
        shown = self.one.admin(f"/v1/upstreams/app/backends/{address}").json()
        return shown["health"] == "healthy" and not is_out(self.one, address)

    def connect(self, number: int) -> socket.socket:
        """Connect from one of several addresses."""
        sock = socket.socket()
        sock.settimeout(10)
        sock.bind((f"127.0.0.{2 + number % 4}", 0))
        sock.connect(("127.0.0.1", self.one.port))
        return sock


@dataclass(frozen=True)
class Fault:
    """A kind of fault: how to inject it, and which request failures it may cause."""

    name: str
    strike: Callable[[FaultTargets], None]
    excuses: Callable[[Failure], bool] = lambda failure: False
    most: int = 0  # Maximum failures allowed per injection; 0 is unlimited.


def kill_backend(scene: FaultTargets) -> None:
    """Kill a backend with SIGKILL and start a replacement."""
    at = scene.rng.randrange(len(scene.backends))
    gone = scene.backends[at]
    gone.close()
    until(lambda: not scene.in_use(gone), "it is out")
    scene.backends[at] = Process(gone.name, int(gone.address.rpartition(":")[2]))


def stop_backend(scene: FaultTargets) -> None:
    """Pause a backend, then resume it."""
    still = scene.rng.choice(scene.backends)
    still.send(signal.SIGSTOP)
    try:
        until(lambda: not scene.in_use(still), "it is out")
    finally:
        still.send(signal.SIGCONT)


def kill_worker(scene: FaultTargets) -> None:
    """Kill a worker with SIGKILL."""
    pid = scene.rng.choice(scene.one.workers())
    os.kill(pid, signal.SIGKILL)
    until(lambda: pid not in scene.one.workers(), "another worker")


def hang_worker(scene: FaultTargets) -> None:
    """Pause a worker until it is replaced."""
    pid = scene.rng.choice(scene.one.workers())
    os.kill(pid, signal.SIGSTOP)
    until(lambda: pid not in scene.one.workers(), "another worker")


def kill_controller(scene: FaultTargets) -> None:
    """Kill the controller with SIGKILL."""
    pid = scene.one.controller()
    os.kill(pid, signal.SIGKILL)
    until(lambda: scene.one.children("controller") not in ([], [pid]), "another controller")


def reload(scene: FaultTargets) -> None:
    """Reload several times, adding and removing routes."""
    before = scene.one.config
    for number in range(5):
        route = f'[route.r{number}]\npath = "/r{number}"\nrespond = {{ status = 204 }}\n'
        scene.one.write(before + route)
        assert scene.one.admin("/v1/config/reload", "POST").status == 200
    scene.one.write(before)
    assert scene.one.admin("/v1/config/reload", "POST").status == 200


def reload_badly(scene: FaultTargets) -> None:
    """Request a reload of an invalid config."""
    before = scene.one.config
    scene.one.write(before + "[route.x]\nwieght = 1\n")
    assert scene.one.admin("/v1/config/reload", "POST").status == 422
    scene.one.write(before)


def drain(scene: FaultTargets) -> None:
    """Drain a backend through the API, then restore it."""
    path = f"/v1/upstreams/app/backends/{scene.rng.choice(scene.backends).address}"
    assert scene.one.admin(path, "PATCH", body={"state": "draining"}).status == 200
    pass_time(0.5)
    assert scene.one.admin(path, "PATCH", body={"state": "active"}).status == 200


def upgrade(scene: FaultTargets) -> None:
    """Upgrade in place to the same version."""
    before = scene.one.supervisor
    scene.one.send(signal.SIGUSR2)
    until(
        lambda: scene.one.admin("/v1/status").json()["pid"] != before,
        lambda: f"another supervisor\n{scene.one.log()}",
        SETTLES_WITHIN,
    )
    scene.one.wait_upgraded()


def idle_crowd(scene: FaultTargets) -> None:
    """Open many idle client connections."""
    with ExitStack() as stack:
        crowd = [stack.enter_context(scene.connect(number)) for number in range(IDLE)]
        pass_time(1.0)
        assert len(crowd) == IDLE


def abandon(scene: FaultTargets) -> None:
    """Reset connections at various stages: in the headers, while waiting, and in an upload."""
    starts = (b"", b"GET / HT", GET, b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\nxx")
    for number in range(ABANDONED):
        with scene.connect(number) as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
            sock.sendall(starts[number % len(starts)])


def no_descriptors(scene: FaultTargets) -> None:
    """Lower a worker's file descriptor limit and connect more clients than it allows."""
    pid = scene.rng.choice(scene.one.workers())
    before = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    few = len(os.listdir(f"/proc/{pid}/fd")) + SPARE
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (few, before[1]))
    pass_time(LOOKS_WITHIN)  # A worker checks its limit once per second.
    try:
        with ExitStack() as stack:
            for number in range(3 * SPARE):
                stack.enter_context(scene.connect(number))
            pass_time(LOOKS_WITHIN)
    finally:
        resource.prlimit(pid, resource.RLIMIT_NOFILE, before)


def starve(scene: FaultTargets) -> None:
    """Pause the whole instance briefly, several times."""
    for _ in range(10):
        scene.one.send_all(signal.SIGSTOP)
        pass_time(0.2)
        scene.one.send_all(signal.SIGCONT)
        pass_time(0.1)


def rotate(scene: FaultTargets) -> None:
    """Make the instance reopen its log files."""
    for _ in range(5):
        scene.one.send(signal.SIGUSR1)


def cut_post(failure: Failure) -> bool:
    """Match a 502 for a POST, which cannot be retried once it has been sent."""
    return failure.method == "POST" and failure.kind == "502"


def cut(failure: Failure) -> bool:
    """Match a request that a killed process was handling."""
    return failure.kind in ("closed", "late")


def full(failure: Failure) -> bool:
    """Match a 503 caused by a lack of file descriptors."""
    return failure.kind == "503"


FAULTS = (
    Fault("a backend killed", kill_backend, cut_post),
    Fault("a backend stopped", stop_backend, lambda each: each.kind in ("504", "502")),
    Fault("a worker killed", kill_worker, cut, most=16),
    Fault("a worker stopped", hang_worker, cut, most=16),
    Fault("the controller killed", kill_controller),
    Fault("reloads", reload),
    Fault("a bad reload", reload_badly),
    Fault("a drain", drain),
    Fault("an upgrade", upgrade),
    Fault("an idle crowd", idle_crowd),
    Fault("clients that reset", abandon),
    Fault("no descriptors", no_descriptors, full),
    Fault("no CPU by turns", starve),
    Fault("logs reopened", rotate),
)
