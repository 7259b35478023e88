"""An upgrade is either invisible to clients or fails without changing anything."""

import json
import os
import re
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.client import HTTPConnection
from pathlib import Path

import pytest
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect
from websockets.sync.server import ServerConnection, serve

from e2e.conftest import Make, MakeGroup, config_of
from harness.daemons.daemon import (
    HOLD_S_MAX,
    WAIT_TIMEOUT_S,
    Backend,
    Daemon,
    HttpResponse,
    ask,
    copy_of_package,
    free_ports,
    is_alive,
    under_load,
    until,
)
from harness.daemons.programs import Command, lb, pressed
from harness.wire.cache import MINUTE, counting_script
from harness.wire.proxy import Origin
from lb.supervisor.handover import PROTOCOL
from lb.support.local_socket import SOCKET_FILE, short_socket_path

HOLD = 'timeouts = { response_header = "5m" }'  # For a request that outlasts an upgrade.


@pytest.fixture
def package(tmp_path: Path) -> Path:
    """A modifiable copy of the package. Daemons select it through `environ`."""
    return copy_of_package(tmp_path)


def of(package: Path) -> dict[str, str]:
    return {"PYTHONPATH": str(package)}


def change(package: Path, module: str, *, old: str = "", new: str = "# Another build.\n") -> None:
    """Make the package on disk look like a different build."""
    path = package / "lb" / module
    text = path.read_text()
    assert old in text
    path.write_text(text.replace(old, new, 1) if old else text + new)


def status(daemon: Daemon) -> dict[str, object]:
    found: dict[str, object] = daemon.admin("/v1/status").json()
    return found


def counted(daemon: Daemon) -> int:
    """Return the request count from the daemon's metrics."""
    lines = daemon.admin("/metrics").text.splitlines()
    return int(sum(float(line.split()[-1]) for line in lines if line.startswith("lb_requests_to")))


@contextmanager
def requests_in_flight(daemon: Daemon, backends: list[Backend]) -> Iterator[list[HttpResponse]]:
    """Keep a request in flight for the duration of the block."""
    got: list[HttpResponse] = []
    client = threading.Thread(target=lambda: got.append(daemon.ask("/hold", timeout=HOLD_S_MAX)))
    client.start()
    try:
        until(lambda: any(each.holding.is_set() for each in backends), "the request is in flight")
        yield got
    finally:
        for each in backends:
            each.hold.set()
        client.join(WAIT_TIMEOUT_S)


# --- Successful upgrades ---


@pytest.mark.core
def test_an_upgrade_costs_no_request(daemon: Make, backends: list[Backend]) -> None:
    one = daemon(config_of(backends, HOLD), node='drain_timeout = "5m"').start()
    before = [one.controller(), *one.workers()]
    with (
        under_load(one.port) as reused,
        under_load(one.port, fresh=True) as fresh,
        requests_in_flight(one, backends) as held,
    ):
        result = lb(one, "upgrade", "-o", "json")
        assert result.status == 0, result.err
        now = one.wait_upgraded()
        assert result.json()["pid"] == now
        assert not set(before) & {one.controller(), *one.workers()}
        reused.wait_for_more(100)
        fresh.wait_for_more(100)
        again = lb(one, "upgrade")
        assert again.status != 0
        assert re.search(r"still draining its clients for up to [23]\d\d s", again.err)
        for each in backends:
            each.hold.set()
        assert one.wait() == 0  # The old supervisor.
        reused.wait_for_more(100)
        fresh.wait_for_more(100)
    assert (reused.failures, fresh.failures) == ([], [])
    assert [response.status for response in held] == [200]
    assert not any(map(is_alive, before))
    until(lambda: counted(one) >= reused.done + fresh.done + 1, "all are counted")
    assert counted(one) == reused.done + fresh.done + 1  # No request is counted twice.
    one.send(signal.SIGTERM)
    until(lambda: not is_alive(now), "the new one stops")


def test_old_workers_serve_no_cached_responses_after_an_upgrade(
    daemon: Make, backends: list[Backend]
) -> None:
    """Purges no longer reach the old workers."""
    cached = '[route.all]\nupstream = "app"\ncache = { default_ttl = "1h" }\n'
    one = daemon(config_of(backends) + cached).start()
    client = HTTPConnection("127.0.0.1", one.port)

    def asked() -> int:
        client.request("GET", "/")
        client.getresponse().read()
        return sum(each.requests for each in backends)

    before = asked()
    assert asked() == before
    assert lb(one, "upgrade").status == 0
    assert asked() == before + 1
    client.close()


def test_local_purge_is_confirmed_only_if_it_would_survive_the_controller(
    daemon: Make, backends: list[Backend]
) -> None:
    one = daemon(config_of(backends) + '[route.all]\nupstream = "app"\ncache = true\n', workers=1).start()

    def is_confirmed() -> bool:
        return bool(one.admin("/v1/cache/purges?local=true", "POST", body={"path": "/"}).json()["routed"])

    until(is_confirmed, "a confirmed purge")
    one.send(signal.SIGSTOP)
    try:
        assert not is_confirmed()
    finally:
        one.send(signal.SIGCONT)
    until(is_confirmed, "a confirmed purge")


def test_invalidations_hold_while_both_versions_serve(daemon: Make, package: Path) -> None:
    def pages() -> set[int]:
        return {int(one.ask("/page").text) for _ in range(40)}

    with Origin(counting_script(MINUTE)) as origin:
        config = '[listener.web]\naddress = "127.0.0.1:{port}"\n[route.all]\nupstream = "app"\ncache = true\n'
        config += f'[upstream.app]\nbackends = ["{origin.address}"]\n'
        one = daemon(config, workers=1, environ=of(package)).start()
        old_worker = one.workers()[0]
        change(package, "supervisor/upgrade_new.py", new="Takeover.on_controller_ready = lambda self: None\n")
        assert pages() == {1}
        one.send(signal.SIGUSR2)

        until(lambda: status(one)["pid"] != one.supervisor, "the new version to serve")
        os.kill(old_worker, signal.SIGSTOP)  # Only the new worker accepts the next connections.
        try:
            assert one.ask("/page", "POST").status == 200
        finally:
            os.kill(old_worker, signal.SIGCONT)
        for pid in set(supervisors(one)) - {one.supervisor}:
            os.kill(pid, signal.SIGKILL)

        until(lambda: "upgrade: failed" in one.log() and len(pages()) == 1, "only the old worker serves")
        assert 1 not in pages()


@pytest.mark.long("only repeats test_an_upgrade_costs_no_request with another client")
def test_wrk_notices_nothing_of_upgrades(daemon: Make, backends: list[Backend]) -> None:
    one = daemon(config_of(backends), node='drain_timeout = "2s"').start()
    with pressed(one.port, seconds=300) as wrk:
        for _ in range(2):
            one.send(signal.SIGUSR2)
            one.wait_upgraded()
            until(lambda: supervisors(one) == [one.supervisor], "the old one has ended")
        one.ready()
        assert wrk.runs, "it took longer than the load"
        wrk.interrupt()
        count, bad = wrk.result()
    assert count > 0
    assert bad == []
    assert one.wait() == 0


def supervisors(daemon: Daemon) -> list[int]:
    """Return all processes that run this daemon's file."""
    found = []
    for name in os.listdir("/proc"):
        if name.isdigit() and is_alive(int(name)):
            try:
                words = Path(f"/proc/{name}/cmdline").read_bytes()
            except OSError:
                continue
            if b"lb.cli\0run" in words and str(daemon.path).encode() in words:
                found.append(int(name))
    return found


def test_a_websocket_lives_until_its_worker_has_drained(daemon: Make) -> None:
    def echo(connection: ServerConnection) -> None:
        for message in connection:
            connection.send(message)

    with serve(echo, "127.0.0.1", 0) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        port = server.socket.getsockname()[1]
        config = (
            '[listener.web]\naddress = "127.0.0.1:{port}"\n'
            f'[upstream.app]\nbackends = ["127.0.0.1:{port}"]\n'
        )
        one = daemon(config, node='drain_timeout = "4s"').start()
        with connect(f"ws://127.0.0.1:{one.port}/", proxy=None) as client:
            client.send("before")
            assert client.recv(WAIT_TIMEOUT_S) == "before"
            assert lb(one, "upgrade").status == 0
            client.send("after")
            assert client.recv(WAIT_TIMEOUT_S) == "after"
            with pytest.raises(ConnectionClosed) as closed:
                client.recv(WAIT_TIMEOUT_S)
            assert closed.value.rcvd is None
        one.wait_upgraded()
        server.shutdown()
        thread.join(WAIT_TIMEOUT_S)


def test_unix_socket_files_survive_an_upgrade(daemon: Make, backends: list[Backend], tmp_path: Path) -> None:
    path = tmp_path / "app.sock"
    one = daemon(config_of(backends).replace('"127.0.0.1:{port}"', f'"unix:{path}"')).start()
    one.send(signal.SIGUSR2)
    one.wait_upgraded()
    assert one.wait() == 0
    assert path.exists()
    one.send(signal.SIGTERM)
    until(lambda: not path.exists(), "the last one takes it away")


def test_workers_change_with_an_upgrade(daemon: Make, backends: list[Backend]) -> None:
    one = daemon(config_of(backends), node='drain_timeout = "1s"').start()
    with under_load(one.port, fresh=True) as load:
        for count in (3, 1):
            one.workers_count = count
            one.write(one.config)
            assert lb(one, "reload").out.strip().endswith("(needs a restart)")
            assert lb(one, "upgrade").status == 0
            one.wait_upgraded()
            assert len(one.workers()) == count
            until(lambda: supervisors(one) == [one.supervisor], "the old one has ended")
            load.wait_for_more(50)
    assert load.failures == []


def test_changes_during_an_upgrade_reach_the_new_workers(
    daemon: Make, backends: list[Backend], package: Path, tmp_path: Path
) -> None:
    hold = tmp_path / "hold"
    wait = f"    import os, time\n    while os.path.exists({str(hold)!r}):\n        time.sleep(0.01)\n"
    start = '    daemon_log.start("controller")\n'
    change(package, "control/__main__.py", old=start, new=wait + start)
    one = daemon(config_of(backends), environ=of(package)).start()
    hold.touch()  # Delay the new controller.
    one.send(signal.SIGUSR2)
    until(lambda: "taking over" in one.log(), "the upgrade is in progress")

    with under_load(one.port, fresh=True) as load:
        drained = f"/v1/upstreams/app/backends/{backends[1].address}"
        assert one.admin(drained, "PATCH", body={"state": "draining"}).status == 200
        until(lambda: {one.ask().text for _ in range(20)} == {"a"}, "the old workers know")
        [port] = free_ports(1)
        one.write(f'{config_of(backends)}[listener.other]\naddress = "127.0.0.1:{port}"\n')
        assert lb(one, "reload").status == 0
        assert {ask(port).text for _ in range(20)} == {"a"}
        hold.unlink()
        one.wait_upgraded()
        assert one.wait() == 0
        assert {ask(port).text for _ in range(20)} == {"a"}
        load.wait_for_more(50)
    assert load.failures == []


def test_cluster_leader_is_upgraded(group: MakeGroup, plain: str) -> None:
    three = group(plain).start()
    leader = three.leader()
    with under_load(leader.port, fresh=True) as load:
        result = lb(leader, "upgrade")
        assert result.status == 0, result.err
        leader.wait_upgraded()
        assert three.leader() is not leader  # It transferred leadership before exiting.
        assert leader.put("127.0.0.1:9", state="disabled").status in (200, 201)
        load.wait_for_more(20)
    assert load.failures == []
    three.wait_for_agreement()


def test_reloads_and_drains_continue_during_an_upgrade(daemon: Make, backends: list[Backend]) -> None:
    one = daemon(config_of(backends[:1])).start()
    one.send(signal.SIGUSR2)
    until(lambda: "taking over" in one.log(), "the request is in flight")
    one.write(config_of(backends))
    one.send(signal.SIGHUP)  # Whichever process owns the config at that moment handles it.
    one.wait_upgraded()
    until(lambda: {one.ask().text for _ in range(10)} == {"a", "b"}, "the new config is active")
    assert "Traceback" not in one.log()


# --- Failed upgrades ---


def untouched(one: Daemon, before: list[int]) -> None:
    assert [one.controller(), *one.workers()] == before
    assert status(one)["pid"] == one.supervisor
    assert one.ask().status == 200


@pytest.fixture(scope="module")
def lasting(tmp_path_factory: pytest.TempPathFactory, farm: list[Backend]) -> Iterator[Daemon]:
    """A shared instance, which stays unchanged because all of its upgrades fail."""
    directory = tmp_path_factory.mktemp("lasting")
    one = Daemon(directory / "one", config_of(farm), environ=of(copy_of_package(directory)))
    try:
        yield one.start()
    finally:
        one.end()


@contextmanager
def changed(one: Daemon, module: str, *, old: str = "", new: str) -> Iterator[list[int]]:
    """Temporarily replace the package on disk, and yield the processes that must survive."""
    package = Path(one.environ["PYTHONPATH"])
    original = (package / "lb" / module).read_text()
    one.clear_log()
    before = [one.controller(), *one.workers()]
    change(package, module, old=old, new=new)
    try:
        yield before
    finally:
        (package / "lb" / module).write_text(original)


def test_a_program_that_cannot_be_imported(lasting: Daemon) -> None:
    one = lasting
    with changed(one, "control/controller.py", new="a syntax error\n") as before:
        result = lb(one, "upgrade")
        assert result.status == 5
        assert "cannot start the installed version: SyntaxError: invalid syntax" in result.err
        untouched(one, before)
        shown = lb(one, "status")
        assert (shown.status, "SyntaxError" in shown.out) == (1, True)
        response = one.admin("/v1/upgrade", "POST", body={})
        assert (response.status, response.json()["code"]) == (503, "not-applied")
        assert "SyntaxError" in response.json()["detail"]


def test_a_version_with_another_upgrade_protocol(lasting: Daemon) -> None:
    one, old = lasting, f"PROTOCOL = {PROTOCOL}\n"
    with changed(one, "supervisor/handover.py", old=old, new="PROTOCOL = 99\n") as before:
        result = lb(one, "upgrade")
        assert result.status == 5
        assert f"protocol 99, but the running version uses {PROTOCOL}: restart the instance" in result.err
        until(lambda: supervisors(one) == [one.supervisor], "the new supervisor exits")
        untouched(one, before)


@pytest.mark.parametrize(
    ("module", "old", "new"),
    [
        ("proxy/worker.py", "        self._apply_settings(message.settings)\n", "        sys.exit(3)\n"),
        pytest.param(
            "control/__main__.py",
            '    daemon_log.start("controller")\n',
            "    sys.exit(3)\n",
        ),
        pytest.param(
            "cli/plain_run.py",
            "        reset_sigchld()\n",
            "        sys.exit(3)\n",
        ),
    ],
)
@pytest.mark.expects_crash("exited with status 3")  # Some exits are logged, depending on their order.
def test_a_program_that_cannot_serve(lasting: Daemon, module: str, old: str, new: str) -> None:
    one = lasting
    # Must not wait for workers that never start.
    served_by, one.workers_count = one.workers_count, 6
    one.write(one.config)
    one.workers_count = served_by
    with changed(one, module, old=old, new=new) as before, under_load(one.port, fresh=True) as load:
        result = lb(one, "upgrade")
        assert result.status == (1 if module == "proxy/worker.py" else 5)  # It fails after the handover.
        assert "exited with status 3" in result.err
        until(lambda: supervisors(one) == [one.supervisor], "nothing is left of it")
        load.wait_for_more(50)
    assert load.failures == []
    assert "upgrade: unexpected message" not in one.log()
    untouched(one, before)


def test_a_controller_that_is_never_ready(daemon: Make, plain: str, tmp_path: Path) -> None:
    """The old controller resumes even if a change of Python version has removed its files."""
    old, new = copy_of_package(tmp_path / "old"), tmp_path / "new"
    change(old, "supervisor/upgrade_old.py", new="READY_TIMEOUT_S = 10.0\n")
    one = daemon(plain, environ={"PYTHONPATH": f"{new}:{old}"}).start()
    workers, controller, page = one.workers(), one.controller(), one.admin("/").body
    old.rename(new)
    change(
        new,
        "control/workers/supervisor_client.py",
        old="self._channel.send(msg.ControllerReady(log_halted))",
        new="return",
    )
    with under_load(one.port, fresh=True) as load:
        result = lb(one, "upgrade")
        assert result.status == 1
        assert "the new version was not ready within 10 s" in result.err
        load.wait_for_more(50)
    assert load.failures == []
    assert one.workers() == workers
    assert "the new version was not ready" in json.dumps(status(one)["upgrade"])
    assert (one.controller(), one.admin("/").body) == (controller, page)
    assert lb(one, "backend", "add", "app", "127.0.0.1:9").status == 0


# --- A package replaced on disk -------------------------------------------------------------------


@pytest.mark.expects_crash("was killed by SIGKILL")  # The supervisor rejects children of another build.
def test_children_of_a_replaced_package_are_refused_until_an_upgrade(
    daemon: Make, plain: str, package: Path
) -> None:
    one = daemon(plain, environ=of(package)).start()
    build = status(one)["build"]
    change(package, "model.py")
    first = one.workers()[0]
    os.kill(first, signal.SIGKILL)
    until(lambda: "switch to the new build with `lb upgrade`" in one.log(), "it is reported")
    until(lambda: "accepting connections for worker" in one.log(), "its queue is lent")
    os.kill(one.controller(), signal.SIGKILL)
    until(lambda: "the controller is build" in one.log(), "so is the controller")
    with under_load(one.port, fresh=True) as load:
        result = lb(one, "upgrade")  # This works even though no controller is running.
        assert result.status == 0, result.err
        load.wait_for_more(50)
    assert load.failures == []
    one.wait_upgraded()
    one.ready()
    assert status(one)["build"] != build
    assert len(one.workers()) == 2


@pytest.mark.expects_crash("was killed by SIGKILL")  # The supervisor rejects children of another build.
def test_upgrade_is_automatic_when_no_worker_would_be_left(daemon: Make, plain: str, package: Path) -> None:
    one = daemon(plain, workers=1, environ=of(package)).start()
    build = status(one)["build"]
    change(package, "model.py")
    os.kill(one.workers()[0], signal.SIGKILL)
    assert one.ask(timeout=2 * WAIT_TIMEOUT_S).status == 200  # The connection waited in the accept queue.
    one.wait_upgraded()
    assert "no worker is serving, and the running build is no longer installed" in one.log()
    assert status(one)["build"] != build
    assert {one.ask().text for _ in range(20)} == {"a", "b"}


# --- Signals at the wrong time --------------------------------------------------------------------

# For each step of an upgrade, the module and the statement before which the process with that step pauses.
PAUSES = {
    "preflight check": ("cli/instance/upgrade_preflight.py", "for name in ENTRY_MODULES:"),
    "new workers start": ("supervisor/upgrade_new.py", "self._stage = TakeoverStage.STARTING"),
    "old controller releases": ("control/controller.py", "self._pause_for_upgrade()"),
    "new controller starts": (
        "control/workers/supervisor_client.py",
        "self._channel.send(msg.ControllerReady(",
    ),
}


def add_pause(package: Path, module: str, statement: str, fifo: Path) -> None:
    """Make the package wait before `statement`, if `fifo` exists, until a writer has opened and closed it."""
    text = (package / "lb" / module).read_text()
    [indent] = re.findall(rf"^( +){re.escape(statement)}", text, re.MULTILINE)
    pause = f"if (fifo := __import__('pathlib').Path({str(fifo)!r})).exists(): fifo.read_bytes()"
    change(package, module, old=indent + statement, new=f"{indent}{pause}\n{indent}{statement}")


@contextmanager
def paused_at(fifo: Path) -> Iterator[None]:
    """Wait until a process has reached the pause of `add_pause`, and keep it there during the block."""
    # This fails for as long as the FIFO has no reader.
    writer = until(lambda: os.open(fifo, os.O_WRONLY | os.O_NONBLOCK), "a process to reach the pause")
    try:
        yield
    finally:
        fifo.unlink()
        os.close(writer)


@pytest.mark.parametrize("step", PAUSES)
def test_stop_during_an_upgrade(daemon: Make, plain: str, package: Path, step: str) -> None:
    fifo = package / "pause"
    add_pause(package, *PAUSES[step], fifo)
    one = daemon(plain, node='shutdown_delay = "0s"\ndrain_timeout = "1s"', environ=of(package)).start()
    os.mkfifo(fifo)

    one.send(signal.SIGUSR2)
    with paused_at(fifo):
        one.send(signal.SIGTERM)
        until(lambda: "upgrade: failed" in one.log(), one.log)

    assert one.wait() == 0
    assert "upgrade: failed, nothing has changed: the instance is shutting down" in one.log()
    assert "has taken over the instance" not in one.log()
    until(lambda: not supervisors(one), "both supervisors to exit")


def test_stop_after_an_upgrade_is_forwarded_to_the_new_supervisor(
    daemon: Make, backends: list[Backend]
) -> None:
    one = daemon(config_of(backends, HOLD), node='shutdown_delay = "0s"\ndrain_timeout = "5m"').start()
    with requests_in_flight(
        one, backends
    ) as held:  # The old supervisor cannot exit before this request ends.
        one.send(signal.SIGUSR2)
        until(lambda: "upgrade: done" in one.log(), one.log)
        one.send(signal.SIGTERM)
        until(lambda: supervisors(one) == [one.supervisor], "the new supervisor to exit")

    assert [response.status for response in held] == [200]
    assert one.wait() == 0


def test_signals_in_any_order(daemon: Make, plain: str) -> None:
    one = daemon(plain, node='drain_timeout = "1s"').start()
    many = (signal.SIGUSR2, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP)
    with under_load(one.port, fresh=True) as load:
        for number in many:
            one.send_all(number)  # The children and the new process must ignore it.
        one.wait_upgraded()
        for number in many[1:3]:
            one.send(number)
        load.wait_for_more(50)
    assert load.failures == []
    until(lambda: one.log().count("reloaded") >= 1, "a reload came through")


def test_supervisor_killed_during_an_upgrade(daemon: Make, plain: str) -> None:
    one = daemon(plain).start()
    one.send(signal.SIGUSR2)
    until(lambda: "serving on" in one.log().partition("taking over")[2], "the new one serves")
    one.send(signal.SIGKILL)
    one.wait()
    one.wait_upgraded()
    one.ready()
    assert one.ask().status == 200


def test_without_a_file_the_first_process_stays(backends: list[Backend], tmp_path: Path) -> None:
    port, admin = free_ports(2)
    words = ("--listen", f"127.0.0.1:{port}", "--to", backends[0].address)
    command = Command(tmp_path, "run", *words, "--admin-listen", f"127.0.0.1:{admin}")
    process = command.process
    try:
        path = str(until(lambda: next(tmp_path.rglob(SOCKET_FILE), None), "the local admin socket"))

        def look() -> dict[str, object]:
            with short_socket_path(path) as short:
                return dict(ask(short, "/v1/status").json())

        until(lambda: look()["ready"], "it serves")
        process.send_signal(signal.SIGUSR2)
        now = until(lambda: (pid := look()["pid"]) != process.pid and pid, "another one serves")
        assert ask(port).status == 200
        assert process.poll() is None

        def third() -> bool:
            # Has no effect while the first process is draining.
            process.send_signal(signal.SIGUSR2)
            return look()["pid"] != now

        until(third, "a third one serves")
        until(lambda: not Path(f"/proc/{now}").exists(), "the second one's end")
        assert process.poll() is None
        now = look()["pid"]
        directory = re.findall(rb"([^\0]*/lb-run-[^/\0]*)/", Path(f"/proc/{now}/cmdline").read_bytes())
        assert Path(directory[0].decode()).exists()
        process.send_signal(signal.SIGTERM)  # The parent knows only the original PID.
        assert process.wait(2 * WAIT_TIMEOUT_S) == 0
        assert not Path(directory[0].decode()).exists()
    finally:
        command.end()
