"""A new member serves nothing until it has applied the active rollout, whose login its file lacks."""

import os
import signal
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from e2e.cluster.test_unvoted_configs import post, prepare, roll_out
from e2e.conftest import MakeGroup
from e2e.lifecycle.test_systemd import Manager, manager
from harness.daemons.cluster import Instance
from harness.daemons.daemon import TOKEN, Backend, ask, free_ports, is_alive, until
from harness.daemons.programs import lb
from harness.store_servers import Etcd

__all__ = ["manager"]

CONFIG = """
[listener.web]
address = "127.0.0.1:${{PORT}}"
upstream = "app"
ready_path = "/ready"
{login}
[listener.raw]
address = "127.0.0.1:${{RAW}}"
protocol = "tcp"
upstream = "raw"
[upstream.app]
backends = "{backend}"
[upstream.raw]
backends = "{backend}"
"""
LOGIN = 'plugins = { use = "basic_auth", file = "users" }'


@pytest.fixture
def members(
    request: pytest.FixtureRequest, group: MakeGroup, backends: list[Backend], tmp_path: Path
) -> Iterator[tuple[Instance, Instance]]:
    """Return a member with an active rollout, and an unstarted one that lacks the rollout's password file."""
    public, private = (CONFIG.format(backend=backends[0].address, login=each) for each in ("", LOGIN))
    cluster = group(public, "ab", token=TOKEN)
    old, new = cluster
    with ExitStack() as stack:
        if getattr(request, "param", "") == "etcd":
            store = Etcd(tmp_path)
            stack.enter_context(store.running())
            stack.callback(cluster.end)
            for each in cluster:
                each.configure(public, {}, more=f'store = "{store.url}"')
        else:
            old.configure(public, {"a": old.peer_address})
            new.configure(public, {}, more=f'join = "{old.peer_address}"\nrole = "learner"')
        for each in (prepare(old, "users"), prepare(new)):
            each.environ["RAW"] = str(free_ports(1)[0])
        old.start()
        roll_out(old, private)
        yield old, new


def is_relayed(member: Instance) -> bool:
    with suppress(ConnectionError):
        return ask(int(member.environ["RAW"])).status == 200
    return False


def assert_out_of_service(member: Instance) -> None:
    until(lambda: "has not applied the active rollout" in member.admin("/readyz").text, "the reason")
    assert [member.ask(path).status for path in ("/", "/", "/ready")] == [503, 503, 503]
    assert not is_relayed(member)


def launch_until_the_rollout_fails(member: Instance) -> None:
    member.launch()
    assert_out_of_service(member)
    until(lambda: "cannot apply rollout" in member.log(), member.log)


@pytest.mark.parametrize(
    "members", ["log", pytest.param("etcd", marks=pytest.mark.needs("etcd"))], indirect=True
)
def test_a_reload_puts_it_into_service_once_it_has_the_file(
    members: tuple[Instance, Instance], manager: Manager
) -> None:
    _, new = members
    new.environ["NOTIFY_SOCKET"] = manager.address
    launch_until_the_rollout_fails(new)
    manager.wait_for("READY")  # Otherwise systemd would refuse the reload, and then stop the service.
    assert "has not applied" in lb(new, "explain", f"http://localhost:{new.port}/", config=False).out
    assert lb(new, "reload", config=False).status == 3
    assert_out_of_service(new)

    (new.directory / "users").write_text((members[0].directory / "users").read_text())
    assert lb(new, "reload", config=False).status == 0

    assert (new.ask().status, is_relayed(new)) == (401, True)
    new.ready()
    until(lambda: not (new.data_dir / "new-member").exists(), "it is no longer new")


@pytest.mark.expects_crash
def test_it_waits_through_a_crash_and_a_restart_until_the_rollout_is_detached(
    members: tuple[Instance, Instance],
) -> None:
    old, new = members
    launch_until_the_rollout_fails(new)

    os.kill(controller := new.controller(), signal.SIGKILL)
    until(lambda: not is_alive(controller), "the controller's end")
    assert_out_of_service(new)

    assert new.stop() == 0
    (new.data_dir / "rollout.toml").unlink()  # As if it had stopped before it stored the rollout.
    new.launch()
    assert_out_of_service(new)

    assert post(old, f"/{old.admin('/v1/rollouts').json()['active']}/detach").status == 200
    until(lambda: new.ask().status == 200, "its own file")
    new.ready()
