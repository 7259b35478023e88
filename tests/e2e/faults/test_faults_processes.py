"""
Process and machine faults: crashes, stops, bad files, full disks and stalled log readers.

Operator actions on processes are covered by test_processes, test_reload and test_upgrade.
"""

import contextlib
import http.client
import itertools
import math
import os
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from soak.memory import anonymous_kib

from e2e.conftest import Make, Shared, config_of
from harness.daemons.daemon import (
    WAIT_TIMEOUT_S,
    Backend,
    Daemon,
    HttpResponse,
    child_pids,
    is_alive,
    under_load,
    until,
)
from harness.daemons.programs import lb, pressed

RELOADS = 16
KILOBYTE = 1024
SOON = 20.0  # Timeout for steps that normally take a second. It is shorter than a drain.


def descriptors(pid: int) -> int:
    return len(os.listdir(f"/proc/{pid}/fd"))


def metric(daemon: Daemon, name: str) -> float:
    lines = daemon.admin("/metrics").text.splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith(name))


# --- Processes ------------------------------------------------------------------------------------


def test_killed_worker_is_replaced_quickly(daemon: Make, plain: str) -> None:
    one = daemon(plain).start()
    with under_load(one.port, fresh=True) as load:
        for _ in range(3):
            victim = one.workers()[0]
            os.kill(victim, signal.SIGKILL)
            at = time.monotonic()
            until(lambda: victim not in one.children("worker"), "the worker has exited")  # noqa: B023
            until(lambda: len(one.children("worker")) == 2, "another is started")
            assert time.monotonic() - at < SOON
            one.ready()
            load.wait_for_more(20)
    refused = [each for each in load.failures if "Refused" in each]
    assert not refused, "its queue is never closed"
    assert len(load.failures) <= 3 * 4  # Each kill may fail the in-flight requests of four clients.
    assert metric(one, "lb_worker_restarts_total") == 3


def test_stale_socket_of_a_killed_supervisor_does_not_block_a_restart(
    daemon: Make, backends: list[Backend], tmp_path: Path
) -> None:
    path = tmp_path / "app.sock"
    one = daemon(config_of(backends).replace('"127.0.0.1:{port}"', f'"unix:{path}"')).start()
    children = [one.controller(), *one.workers()]
    one.send(signal.SIGKILL)
    one.wait()
    one.start()  # Restart immediately, while the old children may still be exiting.
    until(lambda: not any(map(is_alive, children)), "the old ones end")
    with socket.socket(socket.AF_UNIX) as client:
        client.settimeout(WAIT_TIMEOUT_S)
        client.connect(str(path))
        client.sendall(b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
        assert client.recv(4096).startswith(b"HTTP/1.1 200")


def test_idle_instance_stops_immediately(daemon: Make, plain: str) -> None:
    one = daemon(plain).start()
    at = time.monotonic()
    result = lb(one, "stop", "--no-wait")
    assert result.status == 0
    assert one.wait() == 0
    # Readiness was just probed, so the grace period applies.
    assert time.monotonic() - at < 5.0 + SOON
    two = daemon(plain, name="two", node='shutdown_delay = "0s"').start()
    at = time.monotonic()
    two.send(signal.SIGTERM)
    assert two.wait() == 0
    assert time.monotonic() - at < SOON


def test_signals_during_startup_are_handled(daemon: Make, plain: str) -> None:
    numbers = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM, signal.SIGQUIT)
    for index, pair in enumerate(itertools.product(numbers[:3], numbers[3:])):
        one = daemon(plain, name=str(index))
        one.launch()
        until(lambda: one.children("controller"), "a controller")  # noqa: B023
        for number in (*pair, *pair):
            with contextlib.suppress(ProcessLookupError):
                one.send(number)
        assert one.wait() == 0


@pytest.mark.skipif(
    int(Path("/proc/sys/net/ipv4/ip_unprivileged_port_start").read_text()) < 1024,
    reason="this machine allows any user to bind low ports",
)
@pytest.mark.needs("root")
def test_privileged_port_without_permission_is_an_error(daemon: Make, plain: str) -> None:
    one = daemon(plain.replace("{port}", "81"))
    lacks = "-net_bind_service"
    one.launch(within=("setpriv", "--inh-caps", lacks, "--bounding-set", lacks))
    assert one.wait() == 7
    assert "cannot listen on 127.0.0.1:81: permission denied" in one.log()
    assert "CAP_NET_BIND_SERVICE" in one.log()


# --- Reloads --------------------------------------------------------------------------------------


class PostLoad:
    """Clients that send POST requests, which are never retried, until stopped."""

    def __init__(self, port: int) -> None:
        self.done = 0
        self.failures: list[str] = []
        self._port = port
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=WAIT_TIMEOUT_S)
        while not self._over.is_set():
            try:
                connection.request("POST", "/", b"x" * 1000)
                response = HttpResponse(connection.getresponse())
            except (OSError, http.client.HTTPException) as error:
                self.failures.append(repr(error))
                connection.close()
                continue
            if response.status == 200:
                self.done += 1
            else:
                self.failures.append(str(response.status))
        connection.close()

    def stop(self) -> None:
        self._over.set()
        self._thread.join(WAIT_TIMEOUT_S)


@contextlib.contextmanager
def posting(port: int) -> Iterator[PostLoad]:
    made = PostLoad(port)
    try:
        yield made
    finally:
        made.stop()


PLUGIN = """
from lb.plugin import Plugin

KEPT = b"1" * 4_000_000


class Stamp(Plugin[None]):
    name = "stamp"

    def on_response(self, req, res):
        res.headers.set("X-Stamp", "{number}")
"""


def test_many_reloads_cost_no_request_and_leave_nothing_behind(daemon: Make, backends: list[Backend]) -> None:
    check_many_reloads(daemon, backends, RELOADS)


def check_many_reloads(daemon: Make, backends: list[Backend], count: int) -> None:
    """Reload at least `count` times under load, and check that no request fails and nothing leaks."""
    to_app = 'upstream = "app"\nplugins = "stamp"\n[plugins]\ndirs = "plugins"\n'
    one = daemon(config_of(backends, listener=to_app), node='drain_timeout = "1s"')
    plugin = one.directory / "plugins" / "stamp.py"
    plugin.parent.mkdir()
    plugin.write_text(PLUGIN.format(number=0))
    one.start()
    route = '[route.new]\npath = "/new"\nrespond = { status = 204 }\n'
    files = itertools.cycle(
        [
            config_of(backends[:1], listener=to_app) + route,
            config_of(backends, 'balance = "least_requests"', to_app),
            "this is not TOML",
            config_of(backends, listener=to_app),
        ]
    )

    numbers = itertools.count(1)

    def reload() -> None:
        one.write(next(files))
        number = str(next(numbers))
        plugin.write_text(PLUGIN.format(number=number))
        response = one.admin("/v1/config/reload", "POST", body={})
        assert response.status in (200, 422), response.text
        if response.status == 200:
            assert one.ask().headers["X-Stamp"] == number

    for _ in range(8):  # Warm up one-time allocations.
        reload()
    processes = [one.supervisor, one.controller(), *one.workers()]
    before = [(descriptors(pid), anonymous_kib(pid)) for pid in processes]
    with under_load(one.port, fresh=True) as load, posting(one.port) as posts:
        for _ in range(math.ceil(count / 4) * 4):  # End with the same file as the warm-up.
            reload()
        load.wait_for_more(10)
    assert (load.failures, posts.failures) == ([], [])
    assert posts.done > 0
    assert [one.supervisor, one.controller(), *one.workers()] == processes

    def settled() -> bool:
        return all(descriptors(pid) <= was + 8 for pid, (was, _) in zip(processes, before, strict=True))

    until(settled, lambda: str([*before, *map(descriptors, processes)]))
    for pid, (_, was) in zip(processes, before, strict=True):
        assert anonymous_kib(pid) <= was + 16 * KILOBYTE, f"{pid} had {was} KiB"


def test_concurrent_reloads_are_serialized(daemon: Make, backends: list[Backend]) -> None:
    one = daemon(config_of(backends)).start()
    responses: list[HttpResponse] = []

    def reload() -> None:
        responses.append(one.admin("/v1/config/reload", "POST", body={}))

    one.write(config_of(backends, 'balance = "random"'))
    # Up to eight reloads can be queued.
    threads = [threading.Thread(target=reload) for _ in range(3)]
    with under_load(one.port) as load:
        for thread in threads:
            thread.start()
            one.send(signal.SIGHUP)
        for thread in threads:
            thread.join(WAIT_TIMEOUT_S)
        load.wait_for_more(20)
    assert load.failures == []
    assert {response.status for response in responses} == {200}
    changes = [response.json()["changed"] for response in responses]
    assert sum(bool(each) for each in changes) <= 1  # The SIGHUP reload may have run first.


@pytest.mark.parametrize(
    ("more", "message"),
    [
        ("[", "lb.toml:"),
        ("[listener.web2]\nadress = ':1'\n", 'unknown key "adress" in a listener'),
        ('[listener.tls]\naddress = "127.0.0.1:1"\ntls = [{ cert = "no.pem", key = "no.key" }]\n',
         "no.pem"),
        ('[listener.dir]\naddress = "127.0.0.1:1"\ntls = [{ cert = ".", key = "." }]\n', "tls"),
        ('[listener.taken]\naddress = "{taken}"\nupstream = "app"\n', "cannot listen on {taken}"),
        ('[listener.far]\naddress = "192.0.2.1:80"\nupstream = "app"\n',
         "this machine does not have that address"),
    ],
)  # fmt: skip
def test_config_that_cannot_be_applied_changes_nothing(
    shared: Shared, backends: list[Backend], more: str, message: str
) -> None:
    one = shared(config_of(backends, listener='upstream = "app"'))
    generation = one.admin("/v1/status").json()["config"]["generation"]
    taken = backends[0].address
    good = one.config
    # A new route and a free port come first. Neither may remain after the failure.
    one.write(good + '[route.x]\npath = "/x"\nrespond = { status = 204 }\n'
              + more.replace("{taken}", taken))  # fmt: skip
    processes = [one.controller(), *one.workers()]
    before = [descriptors(pid) for pid in processes]
    with under_load(one.port, fresh=True) as load:
        result = lb(one, "reload", config=False)
        assert result.status != 0
        assert message.replace("{taken}", taken) in result.err
        load.wait_for_more(20)
    assert load.failures == []
    assert [one.controller(), *one.workers()] == processes
    assert one.ask("/x").status == 200
    assert one.admin("/v1/status").json()["config"]["generation"] == generation
    until(
        lambda: all(descriptors(pid) <= was + 6 for pid, was in zip(processes, before, strict=True)),
        "what was opened for it is closed",
    )
    one.write(good)
    assert lb(one, "reload").status == 0


# --- Disks and logs -------------------------------------------------------------------------------


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 1 MB."""
    directory = tmp_path / "small"
    directory.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", str(directory)], check=True)
    yield directory
    subprocess.run(["umount", "--lazy", str(directory)], check=True)


def dropped(daemon: Daemon) -> float:
    return metric(daemon, "lb_access_log_dropped_total")


@pytest.mark.needs("root")
def test_full_disk_drops_log_lines_but_no_requests(daemon: Make, plain: str, small_disk: Path) -> None:
    access, own = small_disk / "access.log", small_disk / "lb.log"
    logs = f'[access_log]\noutput = "{access}"\n[log]\noutput = "{own}"\n'
    one = daemon(logs + plain).start()
    with under_load(one.port) as load:
        until(lambda: dropped(one) > 0, "lines are dropped, and counted", 3 * WAIT_TIMEOUT_S)
        one.send(signal.SIGHUP)  # The reload writes to the full log.
        load.wait_for_more(200)
        count = dropped(one)
        until(lambda: dropped(one) > count, "and more of them")
        access.rename(small_disk / "access.log.1")
        (small_disk / "access.log.1").unlink()
        one.send(signal.SIGUSR1)  # As a log rotation tool does.
        until(lambda: access.exists() and access.stat().st_size > 0, "logging continues")
    assert load.failures == []
    lines = access.read_bytes().splitlines()
    assert lines[0].startswith(b"{")


def test_dev_full_for_both_logs(daemon: Make, plain: str) -> None:
    one = daemon(f'[access_log]\noutput = "/dev/full"\n[log]\noutput = "/dev/full"\n{plain}')
    one.start()
    with under_load(one.port) as load:
        load.wait_for_more(200)
        os.kill(one.workers()[0], signal.SIGKILL)  # Trigger a log message.
        one.ready()
    assert len(load.failures) <= 4
    until(lambda: dropped(one) > 0, "what was lost is counted, a moment later")


@pytest.mark.parametrize("reader", ["stopped", "gone"])
def test_unread_log_pipes_do_not_block_the_daemon(
    daemon: Make, plain: str, tmp_path: Path, reader: str
) -> None:
    """Both logs go to pipes, as under a process manager that has hung or died."""
    one = daemon(f'[access_log]\noutput = "stdout"\n{plain}')
    ours, theirs = os.pipe()
    one.launch(to=theirs)
    os.close(theirs)
    one.ready()
    if reader == "gone":
        os.close(ours)
    long = "/" + "x" * 3000  # Megabytes of lines are buffered before any is dropped.
    with pressed(one.port, long, seconds=200) as wrk, under_load(one.port) as load:
        until(lambda: dropped(one) > 0, "lines are dropped, and counted")
        load.wait_for_more(100)
        one.send(signal.SIGHUP)
        one.send(signal.SIGUSR1)
        load.wait_for_more(100)
        assert wrk.runs
    assert load.failures == []
    one.send(signal.SIGTERM)
    assert one.wait() == 0  # Buffered lines do not delay the stop.
    if reader == "stopped":
        os.close(ours)


def test_logs_are_rotated_under_load(daemon: Make, plain: str, tmp_path: Path) -> None:
    access, own = tmp_path / "access.log", tmp_path / "lb.log"
    logs = f'[access_log]\noutput = "{access}"\n[log]\noutput = "{own}"\n'
    one = daemon(logs + plain).start()
    retained: list[Path] = []
    with under_load(one.port) as load:
        for number in range(5):
            load.wait_for_more(50)
            for path in (access, own):
                until(path.exists, f"{path} is there")
                retained.append(path.with_suffix(f".{number}"))
                path.rename(retained[-1])
            one.send(signal.SIGUSR1)
            one.send(signal.SIGHUP)
            until(lambda: access.exists() and access.stat().st_size, "a new access log")
            until(lambda: own.exists() and own.stat().st_size, "a new log")
    assert load.failures == []
    one.send(signal.SIGTERM)
    assert one.wait() == 0
    lines = sum(
        path.read_bytes().count(b'"path":"/"') for path in [*retained, access] if "access" in path.name
    )
    assert lines == load.done  # Every line is in one of the files.
    held = [pid for pid in child_pids(os.getpid()) if pid == one.supervisor and is_alive(pid)]
    assert not held
