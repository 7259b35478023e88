"""Deploys in a cluster under load, while the command or the leader is killed."""

from __future__ import annotations

import contextlib
import subprocess
import sys
from pathlib import Path

import pytest
from store_servers import Etcd

from e2e.cluster_harness import Instance
from e2e.conftest import MakeGroup, config_of
from e2e.harness import Backend, connection_to, under_load, until
from e2e.test_deploy import HEALTH, PATH, run_lb
from lb.errors import ExitCode

pytestmark = pytest.mark.long

OPTIONS = ("--steps=50", "--step-time=4s", "--by=request")
DEPLOY_TIMEOUT_S = 60


def wait_for(instance: Instance, stage: str, percentage: int) -> None:
    def is_reached() -> bool:
        deploy = instance.admin(PATH).json()
        return (deploy.get("stage"), deploy.get("percentage")) == (stage, percentage)

    until(is_reached, lambda: f"{stage} at {percentage}%: {instance.admin(PATH).text}", DEPLOY_TIMEOUT_S)


@pytest.mark.parametrize(
    ("stage", "percentage", "is_good"),
    [
        ("waiting", 0, True),
        ("shifting", 50, True),
        ("shifting", 100, True),
        ("draining", 100, True),
        ("waiting", 0, False),
    ],
)
def test_killing_the_command_and_the_leader_changes_no_outcome(
    group: MakeGroup, backends: list[Backend], stage: str, percentage: int, is_good: bool
) -> None:
    old, new = backends
    new.status = "200 OK" if is_good else "500 Broken"
    cluster = group(config_of([old], HEALTH)).start()
    leader, survivors = cluster.leader(), cluster.followers()
    watched = survivors[0]
    words = ["deploy", "app", new.address, *OPTIONS, "--admin", f"127.0.0.1:{watched.admin_port}"]

    with contextlib.ExitStack() as stack:
        loads = [stack.enter_context(under_load(each.port, clients=2)) for each in survivors]
        held = stack.enter_context(contextlib.closing(connection_to(watched.port, DEPLOY_TIMEOUT_S)))
        held.request("GET", "/hold")  # This request keeps the deploy from finishing its drain.
        assert old.holding.wait(DEPLOY_TIMEOUT_S)
        command = stack.enter_context(subprocess.Popen([sys.executable, "-m", "lb.cli", *words]))
        stack.callback(command.kill)
        wait_for(watched, stage, percentage)
        command.kill()
        leader.end()
        old.hold.set()
        assert held.getresponse().status == 200
        result = run_lb(watched, "deploy", "app")

    assert result.exit_code == (ExitCode.OK if is_good else ExitCode.ROLLED_BACK), result.output
    assert any(load.failures for load in loads) is not is_good
    cluster.wait_on_all(lambda each: each.routes() == {"b" if is_good else "a"}, "one version")


def test_a_deploy_runs_on_an_external_store(tmp_path: Path, backends: list[Backend]) -> None:
    old, new = backends
    with contextlib.ExitStack() as stack:
        server = Etcd(tmp_path)
        stack.callback(server.kill)
        server.start()
        pair = [Instance(tmp_path / name, name) for name in "ab"]
        for each in pair:
            stack.callback(each.end)
            each.configure(config_of([old], HEALTH), {}, more=f'store = "{server.url}"')
            each.launch()
        for each in pair:
            each.ready()
        until(lambda: len(pair[0].cluster_view()["members"]) == 2, "both are members")

        with under_load(pair[1].port) as load:
            result = run_lb(pair[0], "deploy", "app", new.address, *OPTIONS)

        assert (result.exit_code, load.failures) == (ExitCode.OK, []), result.output
        assert "could not compare" not in result.output
        assert [each.routes() for each in pair] == [{"b"}, {"b"}]
