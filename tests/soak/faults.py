"""Repeatable faults, and the errors that each can cause."""

import os
import random
import resource
import signal
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from urllib.parse import quote

from e2e.backends.test_bad_backends import REFUSING, Process, is_out
from harness.daemons.daemon import WAIT_TIMEOUT_S, Backend, Daemon, free_ports, is_alive, until
from harness.daemons.databases import databases, write
from harness.daemons.php_fpm import PhpPool
from harness.daemons.programs import lb
from lb.errors import ExitCode
from soak import php_site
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
DATABASE_UPSTREAM = """
[listener.db]
address = "127.0.0.1:{listener_port}"
protocol = "tcp"
upstream = "db"
[upstream.db]
backends = {addresses}
primary = "follow"
limits.queue_timeout = "60s"
health = {{ path = "/", port = {check_port}, interval = "300ms" }}
"""
SESSIONS = 8  # Database connections before a failover, and again during it.
ALL_UPSTREAMS = ("app", php_site.UPSTREAM)
# Round robin would give an added backend 25 % of the requests.
NORMAL_PERCENT = range(15, 41)
AVOIDED_PERCENT = range(6)
DEPLOY_OPTIONS = ("--steps=50,100", "--step-time=3s", "--by=request")


@dataclass
class FaultTargets:
    """The instance and backends that faults are injected into."""

    daemon: Daemon
    backends: list[Process]
    site: php_site.PhpSite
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
            and all(self.in_use(each, php_site.UPSTREAM) for each in self.site.pools.values())
        )

    def in_use(self, backend: Process | Backend | PhpPool, upstream: str = "app") -> bool:
        """Whether a backend is healthy and not ejected."""
        key = quote(backend.address, safe=":")
        state = self.daemon.admin(f"/v1/upstreams/{upstream}/backends/{key}").json()
        return state["health"] == "healthy" and not state["ejected"]

    def load(self, config: str) -> None:
        """Write the config file and reload it."""
        self.daemon.write(config)
        response = self.daemon.admin("/v1/config/reload", "POST")
        assert response.status == 200, response.text

    def run_lb(self, *words: str, expected: ExitCode = ExitCode.OK) -> None:
        """Run an `lb` command, and check its exit code."""
        result = lb(self.daemon, *words)
        assert result.status == expected, f"lb {' '.join(words)}: {result.status}\n{result.out}{result.err}"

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
    upstreams: tuple[str, ...] = ("app",)  # Only the requests for these may fail.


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


def kill_php_pool(targets: FaultTargets) -> None:
    """Kill a PHP-FPM pool with SIGKILL and start a replacement."""
    with targets.site.pool_killed(targets.rng.choice(list(targets.site.pools))) as killed:
        until(lambda: not targets.in_use(killed, php_site.UPSTREAM), "the pool is out of rotation")


@contextmanager
def added_backend(targets: FaultTargets) -> Iterator[Backend]:
    """Add a backend whose responses can be changed to the clients' upstream, and later remove it."""
    with closing(Backend("added")) as backend:
        targets.run_lb("backend", "add", "app", backend.address)
        until(lambda: backend.requests and targets.in_use(backend), "the added backend is in use")
        yield backend
        targets.run_lb("backend", "drain", "app", backend.address, "--wait", "30s")
        targets.run_lb("backend", "remove", "app", backend.address)


def fail_requests(targets: FaultTargets) -> None:
    """Make a backend respond with 503 while it passes its health check, until it is ejected."""
    with added_backend(targets) as backend:
        backend.status = "503 Service Unavailable"
        until(lambda: is_out(targets.daemon, backend.address), "the ejection")
        backend.status = "200 OK"
        until(lambda: targets.in_use(backend), "the end of the ejection")


def wait_for_share(targets: FaultTargets, backend: Backend, share: range) -> None:
    """Wait until the number of 100 consecutive requests that a backend answers is within `share`."""
    until(
        lambda: sum(targets.daemon.ask().text == backend.name for _ in range(100)) in share,
        f"the backend gets {share[0]} to {share[-1]} % of the requests",
        RECOVERY_SECONDS_MAX,
    )


def slow_down_backend(targets: FaultTargets) -> None:
    """Make a backend slow, but within its timeouts. It must lose most of its traffic until it recovers."""
    with added_backend(targets) as backend:
        wait_for_share(targets, backend, NORMAL_PERCENT)
        backend.delay_s = 0.5
        wait_for_share(targets, backend, AVOIDED_PERCENT)
        backend.delay_s = 0.0
        wait_for_share(targets, backend, NORMAL_PERCENT)


def break_backend(targets: FaultTargets) -> None:
    """Make a backend respond with 500 at once. It must lose most of its traffic until it recovers."""
    with added_backend(targets) as backend:
        wait_for_share(targets, backend, NORMAL_PERCENT)
        backend.status = "500 Internal Server Error"
        wait_for_share(targets, backend, AVOIDED_PERCENT)
        backend.status = "200 OK"
        wait_for_share(targets, backend, NORMAL_PERCENT)


def fail_health_check(targets: FaultTargets) -> None:
    """Make a backend fail its health check while it still serves requests, and then recover."""
    with added_backend(targets) as backend:
        backend.healthy = False
        until(lambda: not targets.in_use(backend), "the backend is out of rotation")
        backend.healthy, before = True, backend.requests
        until(lambda: targets.in_use(backend) and backend.requests > before, "the backend is in use again")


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

    def is_ejected() -> bool:
        return bool(daemon.admin(f"/v1/upstreams/ejecting/backends/{REFUSING}").json()["ejected"])

    config = before + EJECTING_UPSTREAM.format(good=targets.backends[0].address, refusing=REFUSING)
    targets.load(config)
    until(lambda: daemon.ask("/ejecting").status and is_ejected(), "the ejection")
    # A reload returns only after its snapshot, which includes the ejection, has been published.
    targets.load(config + 'balance = "random"\n')
    kill_controller(targets)
    targets.wait_for_recovery()
    assert is_ejected(), "the new controller has lost the ejection"
    targets.load(before)


def deploy(targets: FaultTargets, *, kills_controller: bool = False) -> None:
    """Deploy new backends, kill the old ones as soon as exit code 0 allows it, and update the config."""
    daemon, old = targets.daemon, list(targets.backends)
    new = [Process(each.name, port) for each, port in zip(old, free_ports(len(old)), strict=True)]
    targets.backends += new  # They are then stopped even if the deploy fails.
    targets.run_lb("deploy", "app", *(each.address for each in new), *DEPLOY_OPTIONS, "--no-wait")
    if kills_controller:
        until(lambda: daemon.admin("/v1/deploys/app").json()["stage"] != "waiting", "the first step")
        kill_controller(targets)
        # `--follow` reconnects only after its first response, and a restart may outlast one request.
        until(lambda: daemon.admin("/v1/deploys/app").status == 200, "a response", RECOVERY_SECONDS_MAX)
    targets.run_lb("deploy", "app", "--follow")
    config = daemon.config
    for replaced, replacement in zip(old, new, strict=True):
        replaced.close()
        targets.backends.remove(replaced)
        config = config.replace(f'"{replaced.address}"', f'"{replacement.address}"')
    targets.load(config)


def deploy_broken_release(targets: FaultTargets) -> None:
    """Deploy a backend that passes its health check but responds with 500. It must be rolled back."""
    with closing(Backend("broken")) as broken:
        broken.status = "500 Internal Server Error"
        targets.run_lb("deploy", "app", broken.address, *DEPLOY_OPTIONS, expected=ExitCode.ROLLED_BACK)


def fail_over(targets: FaultTargets, *, kills_controller: bool = False) -> None:
    """Promote another database server. Old sessions must end, and new ones must wait for the promotion."""
    before = targets.daemon.config
    [port] = free_ports(1)
    with databases() as db, ExitStack() as stack:

        def open_sessions() -> list[socket.socket]:
            connect = partial(socket.create_connection, ("127.0.0.1", port), WAIT_TIMEOUT_S)
            return [stack.enter_context(connect()) for _ in range(SESSIONS)]

        old, new = targets.rng.sample(db.all, 2)
        db.only_pass(old)
        addresses = [each.address for each in db.all]
        tables = DATABASE_UPSTREAM.format(listener_port=port, addresses=addresses, check_port=db.check_port)
        targets.load(before + tables)
        sessions = open_sessions()
        assert {write(each) for each in sessions} == {old.name}, "a session did not reach the primary"
        db.only_pass()
        if kills_controller:
            kill_controller(targets)
        until(lambda: not any(map(write, sessions)), "the sessions of the demoted primary end")
        sessions = open_sessions()
        db.only_pass(new)
        assert {write(each) for each in sessions} == {new.name}, "a session did not reach the new primary"
        assert db.sequence() == old.name + new.name, f"the writes went to {db.sequence()}"
        targets.wait_for_recovery()
        targets.load(before)


def reload(targets: FaultTargets) -> None:
    """Reload several times, adding and removing routes."""
    before = targets.daemon.config
    for number in range(5):
        route = f'[route.r{number}]\npath = "/r{number}"\nrespond = {{ status = 204 }}\n'
        targets.load(before + route)
    targets.load(before)


def reload_login(targets: FaultTargets) -> None:
    """Reload several times with other settings for the login. Sessions and pending logins must survive."""
    before = targets.daemon.config
    for hours in range(1, 6):
        changed = before.replace(targets.site.config(), targets.site.config(session_hours=hours))
        assert changed != before, "the config has no login"
        targets.load(changed)
    targets.load(before)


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
    # Until then another upgrade is refused, and the next round of faults may begin with one.
    until(lambda: not is_alive(before), "the previous version has drained its clients and exited")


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


def is_failed_post_or_retry(failure: Failure) -> bool:
    """Also match a GET that ran twice because it was retried. A POST must never run twice."""
    return is_failed_post(failure) or (failure.method, failure.kind) == ("GET", php_site.RAN_TWICE)


def is_interrupted(failure: Failure) -> bool:
    """Match a request that a killed process was handling."""
    return failure.kind in ("closed", "timeout")


def is_rejected(failure: Failure) -> bool:
    """Match a 503 caused by a lack of file descriptors."""
    return failure.kind in ("503", "503 during a login")


FAULTS = (
    Fault("a backend killed", kill_backend, is_failed_post),
    Fault("a backend paused", stop_backend, lambda each: each.kind in ("504", "502")),
    Fault("a backend fails requests", fail_requests, lambda each: each.kind == "503", failures_max=32),
    Fault("a backend is slow", slow_down_backend),
    Fault("a backend returns 500", break_backend, lambda each: each.kind == "500", failures_max=32),
    Fault("a backend fails its health check", fail_health_check),
    Fault(
        "a PHP pool killed",
        kill_php_pool,
        is_failed_post_or_retry,
        failures_max=8,
        upstreams=(php_site.UPSTREAM,),
    ),
    Fault("a worker killed", kill_worker, is_interrupted, failures_max=24, upstreams=ALL_UPSTREAMS),
    Fault("a worker paused", hang_worker, is_interrupted, failures_max=24, upstreams=ALL_UPSTREAMS),
    Fault("the controller killed", kill_controller),
    Fault("the controller killed during an ejection", kill_controller_during_ejection),
    Fault("a deploy", deploy),
    Fault("the controller killed during a deploy", partial(deploy, kills_controller=True)),
    Fault("a broken release", deploy_broken_release, lambda each: each.kind == "500"),
    Fault("a failover", fail_over),
    Fault("the controller killed during a failover", partial(fail_over, kills_controller=True)),
    Fault("reloads", reload),
    Fault("reloads of the login", reload_login),
    Fault("an invalid config", reload_invalid_config),
    Fault("a drain", drain),
    Fault("an upgrade", upgrade),
    Fault("idle connections", open_idle_connections),
    Fault("connection resets", reset_connections),
    Fault("no free descriptors", exhaust_descriptors, is_rejected, upstreams=ALL_UPSTREAMS),
    Fault("the instance paused", pause_repeatedly),
    Fault("logs reopened", reopen_logs),
)
