"""The traffic of a machine that is out of service, together with the features that choose backends."""

import re
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect
from websockets.sync.server import ServerConnection
from websockets.sync.server import serve as serve_websockets

from e2e.backends.test_discovery import Serve, serve  # noqa: F401
from e2e.conftest import Make
from harness.daemons.daemon import TOKEN, WAIT_TIMEOUT_S, Backend, Daemon, until
from harness.daemons.programs import lb
from lb.errors import ExitCode

HEALTH = 'health = { path = "/healthz", interval = "200ms", timeout = "10s" }\n'
FIRST = ("--machine", "127.0.0.11")


@pytest.fixture
def machines() -> Iterator[list[Backend]]:
    """The backends 1, 2 and 3, each on its own machine, with the same port."""
    with ExitStack() as stack:
        first = stack.enter_context(closing(Backend("1", "127.0.0.11")))
        others = (Backend(name, f"127.0.0.1{name}", first.port) for name in "23")
        yield [first, *(stack.enter_context(closing(each)) for each in others)]


def config(addresses: list[str], more: str = "") -> str:
    listener = '[listener.web]\naddress = "127.0.0.1:{port}"\n'
    return f'{listener}[upstream.app]\nbackends = {addresses}\nbalance = "round_robin"\n{more}'


def serving(one: Daemon, **fields: str) -> str:
    return "".join(sorted({one.ask("/", fields=fields).text for _ in range(12)}))


def backends_of(one: Daemon) -> dict[str, dict]:
    return {each["address"]: each for each in one.admin("/v1/upstreams/app").json()["backends"]}


def succeed(one: Daemon, *words: str) -> None:
    result = lb(one, *words)
    assert result.status == 0, result.err


def test_only_the_pods_of_a_zone_drain(machines: list[Backend], serve: Serve, daemon: Make) -> None:  # noqa: F811
    pods = [{"addresses": [f"127.0.0.1{each.name}"]} for each in machines]
    item = {
        "metadata": {"name": "web-1"},
        "addressType": "IPv4",
        "ports": [{"port": machines[0].port}],
        "endpoints": pods,
    }
    port = serve(lambda _: {"metadata": {"resourceVersion": "1"}, "items": [item]})
    more = f'[kubernetes]\nserver = "http://127.0.0.1:{port}"\n'
    more += '[zones]\na = "127.0.0.11/32"\nb = "127.0.0.12/31"\n'
    one = daemon(config(["kubernetes://shop/web"], more), workers=1).start()
    until(lambda: serving(one) == "123", "all pods serve")

    with ThreadPoolExecutor() as pool:
        held = [pool.submit(one.ask, "/hold") for _ in machines]
        assert all(each.holding.wait(WAIT_TIMEOUT_S) for each in machines)
        early = lb(one, "backend", "drain", "--zone", "a", "--wait", "100ms")
        machines[0].hold.set()
        succeed(one, "backend", "drain", "--zone", "a", "--wait", "30s")
        for each in machines:
            each.hold.set()
        assert sorted(each.result().text for each in held) == ["1", "2", "3"]

    assert (early.status, "1 request to app" in early.err) == (ExitCode.UNCONFIRMED, True)
    assert serving(one) == "23"
    service = one.admin("/v1/upstreams/app").json()["backends"][0]
    assert (service["state"], service["usable"]) == ("active", True)
    assert [each["out_of_service"] for each in service["endpoints"]] == ["zone a", None, None]
    assert re.search(rf"kubernetes://shop/web +{machines[0].address} +draining", early.out)
    assert f"{machines[0].address} gets no requests, because zone a is" in lb(one, "backend", "list").err
    assert "nothing was changed" in lb(one, "backend", "enable", "--zone", "b").err
    assert lb(one, "backend", "drain", "--zone", "b").status == ExitCode.REFUSED
    succeed(one, "backend", "enable", "--zone", "a")
    assert serving(one) == "123"


@pytest.mark.parametrize("name", ["", "old"])
def test_waiting_includes_a_backend_that_was_removed_before(
    machines: list[Backend], daemon: Make, name: str
) -> None:
    first, second, third = (each.address for each in machines)
    more = f'[route.app]\nupstream = "app"\n[upstream.other]\nbackends = ["{first}", "{third}"]\n'
    one = daemon(config([second, third], more), workers=1).start()
    succeed(one, "backend", "add", "app", first, *(("--name", name) if name else ()))
    until(lambda: serving(one) == "123", "all machines serve")

    with ThreadPoolExecutor() as pool:
        held = [pool.submit(one.ask, "/hold") for _ in machines]
        assert all(each.holding.wait(WAIT_TIMEOUT_S) for each in machines)
        until(lambda: all(each["in_flight"] for each in backends_of(one).values()), "the requests count")
        succeed(one, "backend", "remove", "app", name or first)
        succeed(one, "backend", "remove", "app", second)
        early = lb(one, "backend", "drain", *FIRST, "--wait", "1s")
        machines[0].hold.set()
        succeed(one, "backend", "drain", *FIRST, "--wait", "30s")  # The other removed one is elsewhere.
        for each in machines:
            each.hold.set()
        assert sorted(each.result().text for each in held) == ["1", "2", "3"]

    assert early.status == ExitCode.UNCONFIRMED
    assert f"1 request to app {name or first}" in early.err


def test_waiting_works_after_the_last_backend_was_removed(machines: list[Backend], daemon: Make) -> None:
    one = daemon(config([machines[0].address], '[route.app]\nupstream = "app"\n'), workers=1).start()

    with ThreadPoolExecutor() as pool:
        held = pool.submit(one.ask, "/hold")
        assert machines[0].holding.wait(WAIT_TIMEOUT_S)
        until(lambda: backends_of(one)[machines[0].address]["in_flight"], "the request counts")
        succeed(one, "backend", "remove", "app", machines[0].address, "--force")
        mistyped = lb(one, "backend", "drain", "--machine", "127.0.0.111", "--wait", "1s")
        early = lb(one, "backend", "drain", *FIRST, "--wait", "1s")
        machines[0].hold.set()
        succeed(one, "backend", "drain", *FIRST, "--wait", "30s")

    assert (held.result().status, mistyped.status) == (200, ExitCode.MISSING)
    assert early.status == ExitCode.UNCONFIRMED
    assert f"1 request to app {machines[0].address}" in early.err
    assert "--now" not in early.err
    succeed(one, "backend", "enable", *FIRST)


def test_sessions_and_panic_mode_leave_a_machine_alone(machines: list[Backend], daemon: Make) -> None:
    route = '[route.app]\npath = "/"\nupstream = "app"\n'
    route += 'plugins = { use = "sticky", secret = "a secret of some length" }\n'
    one = daemon(config([each.address for each in machines], HEALTH + route), workers=1).start()
    until(lambda: serving(one) == "123", "all machines serve")
    first = next(each for each in (one.ask("/") for _ in machines) if each.text == "1")
    cookie = first.headers["Set-Cookie"].partition(";")[0]
    assert serving(one, Cookie=cookie) == "1"

    succeed(one, "backend", "drain", *FIRST)
    assert "1" not in serving(one, Cookie=cookie)

    machines[1].healthy = machines[2].healthy = False
    until(lambda: one.admin("/v1/upstreams/app").json()["panic"], "panic mode")
    until(lambda: serving(one) == "23", "the unhealthy machines serve")
    assert "1" not in serving(one, Cookie=cookie)

    succeed(one, "backend", "override", "app", machines[0].address, "up")
    until(lambda: "1" in serving(one), "the override takes precedence")


def test_a_machine_that_is_out_raises_no_alarm(machines: list[Backend], daemon: Make) -> None:
    one = daemon(config([each.address for each in machines], HEALTH), workers=1).start()
    until(lambda: serving(one) == "123", "all machines serve")

    def alarmed() -> set[str]:
        return {
            each["subject"] for each in one.admin("/v1/status").json()["alarms"] if "/" in each["subject"]
        }

    succeed(one, "backend", "drain", *FIRST)
    machines[0].healthy = False
    until(lambda: backends_of(one)[machines[0].address]["health"] == "unhealthy", "its checks continue")
    machines[1].healthy = False

    until(alarmed, "an alarm")
    assert alarmed() == {f"app/{machines[1].address}"}
    refused = lb(one, "backend", "drain", "--machine", "127.0.0.13")
    assert "app would be left without a healthy backend" in refused.err


def test_a_deploy_is_promoted_without_a_machine(machines: list[Backend], daemon: Make) -> None:
    with closing(Backend("a", "127.0.0.11")) as first, closing(Backend("b", "127.0.0.12")) as second:
        one = daemon(config([each.address for each in machines[:2]], HEALTH), workers=1).start()
        until(lambda: serving(one) == "12", "both machines serve")
        succeed(one, "backend", "drain", *FIRST)
        first.healthy = False

        succeed(
            one, "deploy", "app", first.address, second.address, "--steps=50%", "--step-time=10s", "--no-wait"
        )
        until(lambda: one.admin("/v1/deploys/app").json()["stage"] == "shifting", "the first step")
        succeed(one, "deploy", "app", "--promote")

        until(lambda: one.admin("/v1/deploys/app").json()["stage"] == "succeeded", "the end of the deploy")
        assert (serving(one), first.requests) == ("b", 0)
        first.healthy = True
        succeed(one, "backend", "enable", *FIRST)
        until(lambda: serving(one) == "ab", "the machine returns with the new version only")


def test_an_elected_primary_leaves_a_machine(machines: list[Backend], daemon: Make) -> None:
    text = config([each.address for each in machines], HEALTH + 'primary = "elect"\n')
    text = text.replace('balance = "round_robin"\n', "").replace(
        "[upstream", 'protocol = "tcp"\nupstream = "app"\n[upstream'
    )
    one = daemon(text, workers=1).start()

    def primary() -> str | None:
        return one.admin("/v1/upstreams/app").json()["primary"]["address"]

    until(
        lambda: all(each["health"] == "healthy" for each in backends_of(one).values()) and primary(),
        "a primary",
    )
    before = primary()

    succeed(one, "backend", "drain", "--machine", before.partition(":")[0])

    until(lambda: primary() not in (None, before), "another primary")


def test_a_machine_stays_out_through_an_upgrade_and_a_restore(
    machines: list[Backend], daemon: Make, tmp_path: Path
) -> None:
    one = daemon(config([each.address for each in machines[:2]], HEALTH), workers=1, token=TOKEN).start()
    plain, drained = str(tmp_path / "plain"), str(tmp_path / "drained")
    succeed(one, "backup", plain)
    until(lambda: serving(one) == "12", "both machines serve")
    succeed(one, "backend", "drain", *FIRST)
    succeed(one, "backup", drained)

    succeed(one, "upgrade")
    one.wait_upgraded()
    succeed(one, "restore", plain, "--yes")
    assert serving(one) == "2"

    succeed(one, "backend", "enable", *FIRST)
    machines[1].healthy = False
    assert "the backup would take app down" in lb(one, "restore", drained, "--yes").err


def test_waiting_reports_websockets_and_follows_new_timeouts(daemon: Make) -> None:
    def listen(connection: ServerConnection) -> None:
        with suppress(ConnectionClosed):
            connection.recv()

    with serve_websockets(listen, "127.0.0.11", 0) as server, ExitStack() as stack:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        stack.callback(thread.join, WAIT_TIMEOUT_S)
        stack.callback(server.shutdown)
        address = f"127.0.0.11:{server.socket.getsockname()[1]}"
        timeouts = 'drain = {{ soft_timeout = "{}", timeout = "{}" }}\n'
        one = daemon(config([address], timeouts.format("20m", "50m")), workers=2).start()
        clients = [stack.enter_context(connect(f"ws://127.0.0.1:{one.port}/", proxy=None)) for _ in range(3)]
        until(lambda: backends_of(one)[address]["in_flight"] == 3, "the WebSockets are counted")

        for target in (FIRST, ("app", address)):
            early = lb(one, "backend", "drain", *target, "--force", "--wait", "100ms")
            assert early.status == ExitCode.UNCONFIRMED
            assert "is not drained yet: 3 WebSockets" in early.err
            assert re.search(r"closed within (49|50)m.*, starting in (19|20)m", early.err), early.err

        one.write(config([address], timeouts.format("1s", "1s")))
        succeed(one, "reload")
        succeed(one, "backend", "drain", *FIRST, "--wait", "30s")
        with pytest.raises(ConnectionClosed):
            clients[0].recv(WAIT_TIMEOUT_S)
