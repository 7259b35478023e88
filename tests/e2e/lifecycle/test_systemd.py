"""The systemd notification protocol, tested with a real datagram socket in place of systemd."""

import configparser
import signal
import socket
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from e2e.conftest import Make, config_of
from harness.daemons.daemon import (
    ROOT,
    WAIT_TIMEOUT_S,
    Backend,
    Daemon,
    ask,
    free_ports,
    started,
    under_load,
    until,
)
from harness.daemons.programs import lb, refuses
from lb.telemetry.line_writer import FILE_MODE

# Mimics systemd's last step before exec: descriptors start at 3, and the PID is set.
STARTER = """\
import os, sys
fds = [int(word) for word in sys.argv[1].split(",")]
for fd in fds:
    os.dup2(fd, fd + 100)
for index, fd in enumerate(fds):
    os.dup2(fd + 100, 3 + index)
    os.close(fd + 100)
environ = {**os.environ, "LISTEN_PID": str(os.getpid()), "LISTEN_FDS": str(len(fds))}
os.execve(sys.executable, [sys.executable, "-m", "lb.cli", *sys.argv[2:]], environ)
"""


class Manager:
    """systemd's end of the socket. Stores each message as its lines."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.notifications: list[dict[str, str]] = []
        self._sock = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._sock.bind("\0" + address[1:] if address.startswith("@") else address)
        # Like systemd, never block the sender.
        self._thread = threading.Thread(target=self._listen)
        self._thread.start()

    def _listen(self) -> None:
        while text := self._sock.recv(65536).decode():
            self.notifications.append(dict(line.split("=", 1) for line in text.split("\n")))

    def hear(self) -> list[dict[str, str]]:
        """Return all messages received so far."""
        return list(self.notifications)

    def wait_for(self, word: str, after: int = 0) -> dict[str, str]:
        """Wait for a message with this key, skipping the given number of messages."""
        return (
            until(
                lambda: next((each for each in self.hear()[after:] if word in each), None),
                lambda: f"{word}; said: {self.notifications[after:]}",
            )
            or {}
        )

    def close(self) -> None:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as end:
            end.sendto(b"", self._sock.getsockname())
        self._thread.join(WAIT_TIMEOUT_S)
        self._sock.close()


@pytest.fixture
def manager(tmp_path: Path) -> Iterator[Manager]:
    made = Manager(str(tmp_path / "notify"))
    yield made
    made.close()


@pytest.fixture(params=["path", "abstract"])
def any_manager(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Manager]:
    path = str(tmp_path / "notify")
    made = Manager(path if request.param == "path" else f"@{path}")
    yield made
    made.close()


def service(daemon: Make, config: str, manager: Manager, **more: str) -> Daemon:
    environ = {"NOTIFY_SOCKET": manager.address, **more}
    return daemon(config, environ=environ, node='drain_timeout = "1s"')


def test_start_reload_and_stop_are_notified(
    daemon: Make, backends: list[Backend], any_manager: Manager
) -> None:
    manager = any_manager
    one = service(daemon, config_of(backends), manager)
    one.launch()
    ready = manager.wait_for("READY")
    assert one.ask().status == 200  # The daemon already serves when it sends that notification.
    until(lambda: one.admin("/readyz").status == 200, "and its checks are through")
    assert ready["STATUS"] == f"serving on 127.0.0.1:{one.port} with 2 workers"
    count_before = len(manager.hear())
    before = time.monotonic_ns() // 1000
    one.send(signal.SIGHUP)
    reloading = manager.wait_for("RELOADING", count_before)
    assert before <= int(reloading["MONOTONIC_USEC"]) <= time.monotonic_ns() // 1000
    manager.wait_for("READY", count_before)
    count_before = len(manager.hear())
    valid = one.path.read_text()
    one.write("this is not TOML")
    assert lb(one, "reload", config=False).status == 3
    assert "the last reload failed" in manager.wait_for("READY", count_before)["STATUS"]
    count_before = len(manager.hear())
    one.path.write_text(valid)
    assert lb(one, "rollout", "apply", str(one.path), config=False).status == 0
    assert manager.wait_for("READY", count_before)["STATUS"] == ready["STATUS"]
    one.send(signal.SIGTERM)
    # Covers the `drain` time.
    assert int(manager.wait_for("STOPPING")["EXTEND_TIMEOUT_USEC"]) > 1_000_000
    assert one.wait() == 0
    assert "WATCHDOG" not in str(manager.hear())


def test_upgrade_notifies_the_new_pid_and_the_watchdog(daemon: Make, plain: str, manager: Manager) -> None:
    one = service(daemon, plain, manager, WATCHDOG_USEC="400000", WATCHDOG_PID="1")
    one.start()
    manager.wait_for("WATCHDOG")
    assert lb(one, "upgrade").status == 0
    now = one.wait_upgraded()
    notifications = manager.hear()
    [moved] = [number for number, each in enumerate(notifications) if "MAINPID" in each]
    assert notifications[moved] == {"MAINPID": str(now), "WATCHDOG": "1"}
    manager.wait_for("READY", moved)
    assert one.wait() == 0
    manager.wait_for("WATCHDOG", len(manager.hear()))  # Only the new process sends this.
    assert "STOPPING" not in str(manager.hear())


def test_hung_supervisor_sends_no_watchdog_notifications(daemon: Make, plain: str, manager: Manager) -> None:
    one = service(daemon, plain, manager, WATCHDOG_USEC="200000")
    one.start()
    manager.wait_for("WATCHDOG", len(manager.hear()))
    one.send(signal.SIGSTOP)
    count_before = len(manager.hear())
    until(lambda: one.ask().status == 200, "the other workers keep serving")
    assert not [each for each in manager.hear()[count_before:] if "WATCHDOG" in each][1:]
    one.send(signal.SIGCONT)
    manager.wait_for("WATCHDOG", len(manager.hear()))


def test_missing_service_manager_is_harmless(daemon: Make, plain: str) -> None:
    one = daemon(plain, environ={"NOTIFY_SOCKET": "/nowhere/at/all", "WATCHDOG_USEC": "100000"})
    one.start()
    assert one.ask().status == 200


# --- Socket activation ---


def activate(one: Daemon, socks: list[socket.socket], **environ: str) -> None:
    """Start a daemon with sockets, as systemd does."""
    fds = [sock.fileno() for sock in socks]
    with open(one.out, "ab") as out, open(one.err, "ab") as err:
        words = (sys.executable, "-c", STARTER, ",".join(map(str, fds)), "run", "-c", str(one.path))
        one.process = started(words, one.directory, environ, out.fileno(), err.fileno(), fds)
    one.supervisor = one.process.pid


@pytest.mark.heavy
def test_inherited_sockets_are_used_and_refuse_no_connection(
    daemon: Make, backends: list[Backend], tmp_path: Path
) -> None:
    one = daemon(config_of(backends), node='drain_timeout = "1s"')
    [other] = free_ports(1)
    path = tmp_path / "app.sock"
    more = f'[listener.more]\naddress = "unix:{path}"\nupstream = "app"\n'
    one.write(config_of(backends, listener='upstream = "app"') + more)
    with (
        socket.create_server(("127.0.0.1", one.port), backlog=512) as web,
        socket.create_server(("127.0.0.1", other)) as unused,
        socket.socket(socket.AF_UNIX) as file,
    ):
        file.bind(str(path))
        file.listen()
        activate(one, [web, unused, file], LISTEN_FDNAMES="web:unused:file")
        assert one.ask().status == 200  # The connection waited in the accept queue.
        one.ready()
        assert f"received a socket from the service manager: web, ('127.0.0.1', {one.port})" in one.log()
        until(lambda: f"{other}) from the service manager matches no address" in one.log(), "so it is")
        with under_load(one.port, fresh=True) as load:
            assert lb(one, "upgrade").status == 0  # The new process inherits the sockets.
            one.wait_upgraded()
            load.wait_for_more(50)
            one.write(config_of([*backends], listener='upstream = "app"'))
            assert lb(one, "reload").status == 0  # Without the unix socket.
            one.write(config_of(backends, listener='upstream = "app"') + more)
            assert lb(one, "reload").status == 0  # And with it again.
            with socket.socket(socket.AF_UNIX) as client:
                client.settimeout(WAIT_TIMEOUT_S)
                client.connect(str(path))
                client.sendall(b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
                assert client.recv(4096).startswith(b"HTTP/1.1 200")
        assert load.failures == []
        now = one.supervisor
        one.send(signal.SIGTERM)
        until(lambda: not Path(f"/proc/{now}").exists(), "it stops")
        assert one.wait() == 0
        assert path.exists()  # The socket file belongs to systemd.
        with socket.create_connection(("127.0.0.1", one.port), WAIT_TIMEOUT_S) as client:
            client.sendall(b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
            activate(one, [web, file])
            client.settimeout(WAIT_TIMEOUT_S)
            assert client.recv(4096).startswith(b"HTTP/1.1 200")  # The queued client is served.


def test_a_listener_removed_and_added_on_a_given_port(daemon: Make, backends: list[Backend]) -> None:
    one = daemon("")
    [other] = free_ports(1)
    rest = config_of(backends, listener='upstream = "app"')
    more = f'[listener.more]\naddress = "127.0.0.1:{other}"\nupstream = "app"\n'
    one.write(rest + more)
    with socket.create_server(("127.0.0.1", other), backlog=512) as given:
        activate(one, [given])
        one.ready()
        assert ask(other).status == 200
        one.write(rest)
        assert lb(one, "reload").status == 0
        assert not refuses_at_once(other)  # The service manager still holds the socket.
        one.write(rest + more)
        assert lb(one, "reload").status == 0
        assert {ask(other).status for _ in range(10)} == {200}
        one.send(signal.SIGTERM)
        one.wait()
    assert refuses(other)


def refuses_at_once(port: int) -> bool:
    """Whether no process has the port bound."""
    try:
        socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT_S).close()
    except ConnectionRefusedError:
        return True
    return False


# --- Unit files ---


@pytest.mark.parametrize("name", ["lb.service", "lb.socket"])
def test_unit_files_match_the_daemon_behavior(name: str) -> None:
    unit = configparser.ConfigParser(strict=False, interpolation=None)
    unit.optionxform = str  # type: ignore[assignment,method-assign]
    unit.read(ROOT / "conf" / name)
    if name == "lb.socket":
        assert unit["Socket"]["ListenStream"]
        return
    run = unit["Service"]
    assert run["Type"] == "notify"
    assert run["ExecStart"].endswith("lb run -c /etc/lb/lb.toml")
    assert run["ExecReload"].endswith("lb reload -c /etc/lb/lb.toml")
    assert (run["User"], run["Group"], run["PrivateTmp"]) == ("lb", "lb", "yes")
    assert run["KillMode"] == "mixed"  # The supervisor signals its children.
    assert "kill -0 $$MAINPID" in run["ExecStop"]  # After an upgrade, systemd itself would not wait.
    assert run["OOMPolicy"] == "continue"  # The supervisor replaces a killed child.
    # An address may appear late, and systemd closes the socket of a service that it gives up on.
    assert unit["Unit"]["StartLimitIntervalSec"] == "0"
    assert run["RestartPreventExitStatus"] == "3"  # Exit status for an invalid config.
    assert run["SystemCallFilter"] == "@system-service"
    assert run["SystemCallErrorNumber"] == "EPERM"
    assert run["ProtectProc"] == "invisible"
    assert 0o666 & ~int(run["UMask"], 8) == FILE_MODE  # The group can still read the logs.
    assert run["LogRateLimitIntervalSec"] == "0"  # The access log may go there.
    assert int(run["TimeoutStopSec"].removesuffix("s")) > 5 + 30
