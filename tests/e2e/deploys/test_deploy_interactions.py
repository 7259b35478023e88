"""What happens when a running deploy meets other features and events."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path

import pytest

from e2e.conftest import Make, Shared, config_of
from e2e.deploys.test_deploy import HEALTH, PATH, run_lb, serving, start, start_long_step, wait_for_stage
from harness.daemons.daemon import TOKEN, WAIT_TIMEOUT_S, Backend, Daemon, connection_to, under_load
from harness.waiting import until
from lb.control.traffic.deploys import TICK_S
from lb.errors import ExitCode

TCP_LISTENER = 'protocol = "tcp"\nupstream = "app"'


@contextlib.contextmanager
def deploy_command(
    instance: Daemon, *words: str, stderr: int | None = None
) -> Iterator[subprocess.Popen[bytes]]:
    """Run `lb deploy app` in the background during the block."""
    command = [sys.executable, "-m", "lb.cli", "deploy", "app", *words]
    env = os.environ | {"LB_ADMIN": f"127.0.0.1:{instance.admin_port}", "LB_TOKEN": instance.token}
    with subprocess.Popen(command, env=env, stderr=stderr) as process:
        try:
            yield process
        finally:
            process.kill()


@contextlib.contextmanager
def following(instance: Daemon) -> Iterator[subprocess.Popen[bytes]]:
    """Follow the running deploy in the background, from before the block starts."""
    with deploy_command(instance, "--follow", stderr=subprocess.PIPE) as process:
        assert process.stderr is not None
        assert process.stderr.readline().startswith(b"deploy ")
        yield process


def backend_of(connection: HTTPConnection) -> str:
    connection.request("GET", "/")
    return connection.getresponse().read().decode()


def assert_keeps_draining(instance: Daemon, new: Backend) -> None:
    """Check that the drain outlasts several of the leader's checks. Health checks come every 0.2 s."""
    wait_for_stage(instance, "draining")
    goal = new.checks + 3 * TICK_S / 0.2
    until(lambda: new.checks > goal, "further health checks")
    assert instance.admin(PATH).json()["stage"] == "draining"


def test_a_tcp_upstream_switches_with_now_and_waits_for_open_connections(
    shared: Shared, backends: list[Backend]
) -> None:
    old, new = backends
    new.healthy = False
    instance = shared(config_of([old], HEALTH, TCP_LISTENER))
    assert "use --now" in instance.admin(PATH, "POST", body={"addresses": [new.address]}).text

    assert run_lb(instance, "deploy", "app", "--now", "--no-wait", new.address).exit_code == ExitCode.OK
    with contextlib.closing(connection_to(instance.port, WAIT_TIMEOUT_S)) as connection:
        assert (backend_of(connection), serving(instance)) == ("a", {"a"})
        new.healthy = True
        assert_keeps_draining(instance, new)
        assert (backend_of(connection), serving(instance)) == ("a", {"b"})

    wait_for_stage(instance, "succeeded")


@pytest.mark.parametrize(("ending", "remaining"), [("--promote", "b"), ("--abort", "a")])
def test_sticky_clients_stay_until_their_backend_drains_and_are_not_counted(
    shared: Shared, backends: list[Backend], ending: str, remaining: str
) -> None:
    old, new = backends
    route = '[route.all]\nupstream = "app"\nplugins = [{ use = "sticky", secret = "0123456789abcdef0123" }]\n'
    instance = shared(config_of([old], HEALTH) + route)
    start_long_step(instance, addresses=[new.address], by="request")
    cookies: dict[str, str] = {}

    def has_cookie_for_each_version() -> bool:
        response = instance.ask()
        cookies[response.text] = response.headers["Set-Cookie"].partition(";")[0]
        return len(cookies) == 2

    def backends_for(cookie: str) -> set[str]:
        return {instance.ask(fields={"Cookie": cookie}).text for _ in range(20)}

    def counted() -> int:
        deploy = instance.admin(PATH).json()
        steps = (*deploy["results"], deploy["current"])
        return sum(step[version]["requests"] for step in steps for version in ("old", "new"))

    until(has_cookie_for_each_version, "a client on each version")
    first_requests = old.requests + new.requests
    assert {name: backends_for(cookie) for name, cookie in cookies.items()} == {"a": {"a"}, "b": {"b"}}
    assert counted() <= first_requests

    assert run_lb(instance, "deploy", "app", ending).exit_code == ExitCode.OK
    assert [backends_for(cookie) for cookie in cookies.values()] == [{remaining}, {remaining}]


def test_neither_an_abort_nor_a_success_needs_a_purge(shared: Shared, backends: list[Backend]) -> None:
    old, new = backends
    old.status = new.status = "200 OK\r\nCache-Control: max-age=600"
    instance = shared(config_of([old], HEALTH) + '[route.all]\nupstream = "app"\ncache = true\n')
    assert serving(instance) == {"a"}
    start_long_step(instance, addresses=[new.address], by="request")
    until(lambda: instance.ask().text == "b", "a response of the new version")

    aborted = run_lb(instance, "deploy", "app", "--abort")

    assert "purge" not in aborted.output
    until(lambda: serving(instance) == {"a"}, "only the old version")
    assert run_lb(instance, "deploy", "app", "--now", new.address).exit_code == ExitCode.OK
    assert serving(instance) == {"b"}


def reload_with(instance: Daemon, config: str, *options: str) -> str:
    instance.write(config)
    result = run_lb(instance, "reload", *options)
    assert result.exit_code == ExitCode.OK, result.output
    return result.output


def test_a_reload_names_the_old_version_that_it_keeps_for_a_rollback(
    shared: Shared, backends: list[Backend]
) -> None:
    old, new = backends
    instance = shared(config_of([old], HEALTH))
    start(instance, addresses=[new.address], step_time="1h")

    assert f"keeps {old.address}" in reload_with(instance, config_of([new], HEALTH))
    assert run_lb(instance, "deploy", "app", "--abort").exit_code == ExitCode.OK
    assert serving(instance) == {"a"}
    assert f"keeps {old.address}" in reload_with(instance, config_of([new], HEALTH))
    assert "keeps" not in reload_with(instance, config_of([old], HEALTH))
    assert new.address not in instance.admin("/v1/upstreams/app").text


def test_a_deploy_succeeds_only_if_no_other_upstream_uses_the_old_version(
    shared: Shared, backends: list[Backend]
) -> None:
    old, new = backends
    alone = config_of([old], HEALTH) + '[route.all]\nupstream = "app"\n'
    other = f'[upstream.other]\nbackends = ["{old.address}"]\n{HEALTH}\n'
    use = f"upstream other still uses {old.address}"
    instance = shared(alone)
    start(instance, addresses=[new.address], step_time="1h")

    reload_with(instance, alone + other + '[route.other]\npath = "/hold"\nupstream = "other"\n', "--force")
    wait_for_stage(instance, "aborted")
    assert use in instance.admin(PATH).json()["summary"]
    refused = run_lb(instance, "deploy", "app", "--now", new.address)
    assert (refused.exit_code, use in refused.output) == (ExitCode.REFUSED, True), refused.output
    first = run_lb(instance, "deploy", "other", "--now", "--allow-shared", new.address)
    assert first.exit_code == ExitCode.OK, first.output
    assert f"upstream app still uses {old.address}" in first.output

    # A request that is still open in the other upstream also keeps the old version in use.
    assert run_lb(instance, "backend", "enable", "other", old.address).exit_code == ExitCode.OK
    assert run_lb(instance, "backend", "drain", "other", new.address).exit_code == ExitCode.OK
    with contextlib.closing(connection_to(instance.port, WAIT_TIMEOUT_S)) as held:
        held.request("GET", "/hold")
        assert old.holding.wait(WAIT_TIMEOUT_S)
        assert run_lb(instance, "backend", "enable", "other", new.address).exit_code == ExitCode.OK
        assert run_lb(instance, "backend", "drain", "other", old.address).exit_code == ExitCode.OK
        start(instance, addresses=[new.address], steps=[])
        assert_keeps_draining(instance, new)
        old.hold.set()
    wait_for_stage(instance, "succeeded")

    assert "upstream   app: 1 of 1 backends usable, 1 replaced" in run_lb(instance, "status").output
    [row] = instance.admin("/v1/overview?upstream=app").json()["upstreams"]
    assert (row["usable"], row["total"]) == (1, 1)


def test_a_sticky_client_meets_a_broken_release_while_a_rollback_is_possible(
    shared: Shared, backends: list[Backend]
) -> None:
    old, new = backends
    new.status = "500 Broken"
    route = '[route.all]\nupstream = "app"\nplugins = [{ use = "sticky", secret = "0123456789abcdef0123" }]\n'
    instance = shared(config_of([old], HEALTH) + route)
    fields = {"Cookie": instance.ask().headers["Set-Cookie"].partition(";")[0]}
    start(instance, addresses=[new.address], steps=[100], step_time="2s")

    def stage_after_requests() -> str:
        for _ in range(5):
            instance.ask(fields=fields)
        return str(instance.admin(PATH).json()["stage"])

    until(lambda: stage_after_requests() not in ("waiting", "shifting"), "a decision")

    assert (stage_after_requests(), serving(instance)) == ("rolled-back", {"a"})


def test_an_open_tunnel_is_moved_and_verifies_the_new_version(
    shared: Shared, backends: list[Backend]
) -> None:
    old, new = backends
    old.status = new.status = "101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket"
    instance = shared(config_of([old], HEALTH))

    def open_tunnel() -> socket.socket:
        sock = socket.create_connection(("127.0.0.1", instance.port), WAIT_TIMEOUT_S)
        sock.sendall(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
        assert sock.recv(4096).startswith(b"HTTP/1.1 101")
        return sock

    with open_tunnel() as first:
        start(instance, addresses=[new.address], steps=[100], step_time="1s", require_traffic=True)
        while first.recv(4096):
            pass
    with open_tunnel():
        wait_for_stage(instance, "succeeded")

    assert (new.requests, instance.admin(PATH).json()["verified"]) == (1, True)


def test_a_restore_aborts_a_deploy(daemon: Make, backends: list[Backend], tmp_path: Path) -> None:
    old, new = backends
    instance = daemon(config_of([old], HEALTH), workers=1, token=TOKEN).start()
    backup = str(tmp_path / "backup")
    start_long_step(instance, addresses=[new.address], by="request")
    assert run_lb(instance, "backup", backup).exit_code == ExitCode.OK

    with under_load(instance.port) as load, following(instance) as command:
        restored = run_lb(instance, "restore", backup, "--yes")
        assert restored.exit_code == ExitCode.OK, restored.output
        assert command.wait(WAIT_TIMEOUT_S) == ExitCode.ABORTED

    assert (serving(instance), load.failures) == ({"a"}, [])


def test_a_reload_that_adds_a_primary_aborts_a_deploy(shared: Shared, backends: list[Backend]) -> None:
    old, new = backends
    instance = shared(config_of([old], HEALTH, TCP_LISTENER))
    start(instance, label="release=2", expect=2, steps=[])
    body = {"labels": {"release": "2"}}
    assert instance.admin(f"/v1/upstreams/app/backends/{new.address}", "PUT", body=body).status == 201

    instance.write(config_of([old], f'{HEALTH}\nprimary = "elect"', TCP_LISTENER))
    assert instance.admin("/v1/config/reload", "POST").status == 200

    result = run_lb(instance, "deploy", "app", "--follow")
    assert (result.exit_code, "primary" in result.output) == (ExitCode.ABORTED, True), result.output
    assert serving(instance) == {"a"}


def test_a_reload_that_adds_own_backends_aborts_a_deploy(shared: Shared, backends: list[Backend]) -> None:
    old, new = backends
    site = '[site.app]\nupstream = "app"\ntls = false\nruntime_hosts.allow = "*.example.org"\n'
    instance = shared(config_of([old], HEALTH) + site)
    start(instance, addresses=[new.address], step_time="1h")

    instance.write(config_of([], HEALTH) + site + "runtime_hosts.own_backends = true\n")
    reloaded = instance.admin("/v1/config/reload", "POST")
    assert reloaded.status == 200, reloaded.text

    result = run_lb(instance, "deploy", "app", "--follow")
    assert (result.exit_code, "own_backends" in result.output) == (ExitCode.ABORTED, True), result.output
    assert new.address not in instance.admin("/v1/upstreams/app").text


def test_the_command_reports_an_abort_if_a_reload_removes_the_upstream(
    shared: Shared, backends: list[Backend]
) -> None:
    config = config_of(backends[:1], HEALTH)
    instance = shared(config)
    start(instance, addresses=[backends[1].address], step_time="1h")

    with following(instance) as command:
        instance.write(config.replace("upstream.app", "upstream.other"))
        assert instance.admin("/v1/config/reload", "POST").status == 409
        assert instance.admin("/v1/config/reload?force=true", "POST").status == 200
        assert command.wait(WAIT_TIMEOUT_S) == ExitCode.ABORTED


def test_only_a_terminal_shows_live_figures(shared: Shared, backends: list[Backend]) -> None:
    instance = shared(config_of(backends[:1], HEALTH))
    start(instance, addresses=[backends[1].address], step_time="1h")
    screen, terminal = os.openpty()
    shown = bytearray()

    def shows_the_request() -> bool:
        with contextlib.suppress(BlockingIOError):
            shown.extend(os.read(screen, 4096))
        return b"old: 0 of 1 failed; new: no requests" in shown

    with contextlib.ExitStack() as stack:
        for fd in (screen, terminal):
            stack.callback(os.close, fd)
        os.set_blocking(screen, False)
        stack.enter_context(deploy_command(instance, "--follow", stderr=terminal))
        piped = stack.enter_context(following(instance))
        instance.ask()
        until(shows_the_request, lambda: f"the figures in {shown!r}")
        assert instance.admin(PATH + "/abort", "POST", body={}).status == 200
        [line] = piped.communicate(timeout=WAIT_TIMEOUT_S)[1].splitlines()

    assert line.endswith(b" of app was aborted: an operator requested it")


def test_a_bad_release_is_rolled_back_after_the_death_of_all_workers(
    daemon: Make, backends: list[Backend]
) -> None:
    old, new = backends
    instance = daemon(config_of([old], HEALTH)).start()
    start_long_step(instance, addresses=[new.address], by="request")

    killed = instance.workers()
    for pid in killed:
        os.kill(pid, signal.SIGKILL)
    until(lambda: not set(instance.workers()) & set(killed), "other workers")
    assert serving(instance) == {"a", "b"}
    new.status = "500 Broken"
    with under_load(instance.port):
        wait_for_stage(instance, "rolled-back")

    assert serving(instance) == {"a"}


def test_a_deploy_continues_through_an_upgrade_and_waits_for_the_old_workers(
    daemon: Make, backends: list[Backend]
) -> None:
    old, new = backends
    instance = daemon(config_of([old], HEALTH), workers=1, node='drain_timeout = "10m"').start()

    with contextlib.closing(connection_to(instance.port, WAIT_TIMEOUT_S)) as held:
        held.request("GET", "/hold", headers={"Connection": "close"})
        assert old.holding.wait(WAIT_TIMEOUT_S)
        start(instance, addresses=[new.address], steps=list(range(50, 59)), step_time="8s", by="request")
        with following(instance) as command:
            with under_load(instance.port) as load:
                wait_for_stage(instance, "shifting")
                assert run_lb(instance, "upgrade").exit_code == ExitCode.OK
                instance.wait_upgraded()
                assert serving(instance) == {"a", "b"}
                assert instance.admin(PATH + "/promote", "POST", body={}).status == 200
                assert_keeps_draining(instance, new)
            old.hold.set()
            assert held.getresponse().status == 200
            assert command.wait(WAIT_TIMEOUT_S) == ExitCode.OK

    assert (serving(instance), load.failures) == ({"b"}, [])


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("action", "status"),
    [("promote", ExitCode.OK), ("abort", ExitCode.ABORTED)],
)
def test_a_deploy_says_that_it_waits_for_the_old_workers(
    daemon: Make, backends: list[Backend], tmp_path: Path, action: str, status: ExitCode
) -> None:
    old, new = backends
    instance = daemon(config_of([old], HEALTH), workers=1, node='drain_timeout = "10m"').start()
    log = tmp_path / "job.log"

    with contextlib.closing(connection_to(instance.port, WAIT_TIMEOUT_S)) as held, log.open("w") as file:
        held.request("GET", "/hold", headers={"Connection": "close"})
        assert old.holding.wait(WAIT_TIMEOUT_S)
        assert run_lb(instance, "upgrade").exit_code == ExitCode.OK
        instance.wait_upgraded()
        start_long_step(instance, addresses=[new.address])
        assert instance.admin(f"{PATH}/{action}", "POST", body={}).status == 200
        with deploy_command(instance, "--follow", stderr=file.fileno()) as command:
            until(lambda: "workers from before an upgrade still run on" in log.read_text(), log.read_text)
            assert "requests still open" not in log.read_text()
            assert (instance.admin(PATH).json()["in_flight"], command.poll()) == (0, None)
            old.hold.set()
            assert command.wait(WAIT_TIMEOUT_S) == status
