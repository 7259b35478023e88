"""Deploys in a cluster under load, while the command, the leader or the quorum is lost."""

import contextlib
from pathlib import Path

import pytest

from e2e.conftest import MakeGroup, config_of
from e2e.deploys.test_deploy import HEALTH, PATH, run_lb, start
from e2e.deploys.test_deploy_interactions import deploy_command
from harness.daemons.cluster import Instance
from harness.daemons.daemon import Backend, connection_to, under_load, until
from harness.daemons.programs import LOCUST_USERS, under_locust
from harness.store_servers import Etcd
from lb.errors import ExitCode

OPTIONS = ("--steps=50", "--step-time=4s", "--by=request")
DEPLOY_TIMEOUT_S = 60
OTHER_STAGE = pytest.mark.long("only varies the stage of the deploy")


def wait_for(instance: Instance, stage: str, percentage: int) -> None:
    def is_reached() -> bool:
        deploy = instance.admin(PATH).json()
        return (deploy.get("stage"), deploy.get("percentage")) == (stage, percentage)

    until(is_reached, lambda: f"{stage} at {percentage}%: {instance.admin(PATH).text}", DEPLOY_TIMEOUT_S)


def wait_for_end(instance: Instance) -> None:
    stages = ("succeeded", "rolled-back")
    until(lambda: instance.admin(PATH).json()["stage"] in stages, "the end of the deploy", DEPLOY_TIMEOUT_S)


@pytest.mark.parametrize(
    ("stage", "percentage", "is_good"),
    [
        pytest.param("waiting", 0, True, marks=OTHER_STAGE),
        pytest.param("shifting", 50, True, marks=OTHER_STAGE),
        pytest.param("shifting", 100, True, marks=OTHER_STAGE),
        pytest.param("draining", 100, True, marks=OTHER_STAGE),
        pytest.param("waiting", 0, False, marks=OTHER_STAGE),
        ("shifting", 50, False),
        pytest.param("shifting", 100, False, marks=OTHER_STAGE),  # A bad release never reaches the drain.
    ],
)
def test_killing_the_command_and_the_leader_changes_no_outcome(
    group: MakeGroup, backends: list[Backend], tmp_path: Path, stage: str, percentage: int, is_good: bool
) -> None:
    old, new = backends
    cluster = group(config_of([old], HEALTH)).start()
    watched = cluster.followers()[0]

    with contextlib.ExitStack() as stack:
        totals = stack.enter_context(under_locust({each.name: each.port for each in cluster}, tmp_path))
        until(lambda: old.requests > LOCUST_USERS, "requests from locust")
        held = stack.enter_context(contextlib.closing(connection_to(watched.port, DEPLOY_TIMEOUT_S)))
        held.request("GET", "/hold")  # This request keeps the deploy from finishing its drain.
        assert old.holding.wait(DEPLOY_TIMEOUT_S)
        options = ("--steps=50", "--step-time=8s", "--by=header:X-User")
        command = stack.enter_context(deploy_command(watched, new.address, *options))
        wait_for(watched, "waiting", 0)
        follower = stack.enter_context(deploy_command(watched, "--follow"))
        leader = cluster.leader()
        wait_for(watched, stage, percentage)

        command.kill()
        leader.end()
        # The release breaks only now, so that the next leader has to find the fault.
        new.status = "200 OK" if is_good else "500 Broken"
        old.hold.set()

        assert held.getresponse().status == 200
        wait_for_end(watched)
        # A killed member cannot be told from one that is cut off, until an operator removes it.
        assert run_lb(watched, "cluster", "remove", leader.name).exit_code == ExitCode.OK
        assert follower.wait(DEPLOY_TIMEOUT_S) == (ExitCode.OK if is_good else ExitCode.ROLLED_BACK)
        cluster.wait_on_all(lambda each: each.routes() == {"b" if is_good else "a"}, "one version")

    del totals[leader.name]
    assert all(each["requests"] > LOCUST_USERS for each in totals.values()), totals
    assert any(each["failures"] for each in totals.values()) is not is_good, totals


def test_without_a_quorum_the_percentage_stays_and_health_checks_work(
    group: MakeGroup, backends: list[Backend]
) -> None:
    old, new = backends
    cluster = group(config_of([old], HEALTH)).start()
    survivor, others = cluster.leader(), cluster.followers()
    start(survivor, addresses=[new.address], steps=[50], step_time="6s", by="request")
    wait_for(survivor, "shifting", 50)

    for each in others:
        each.end()
    until(lambda: not survivor.status()["quorum"], "the loss of the quorum")
    for old.healthy, new.healthy in ((True, False), (False, True), (True, True)):
        until(
            lambda: survivor.routes() == {each.name for each in backends if each.healthy},
            "only the healthy versions",
        )
    refused = run_lb(survivor, "deploy", "app", "--abort")

    assert "quorum" in f"{refused.output}{refused.exception}"
    assert survivor.admin(PATH).json()["percentage"] == 50
    for each in others:
        each.launch()
    cluster.wait_formed()
    result = run_lb(survivor, "deploy", "app", "--follow")
    assert result.exit_code == ExitCode.OK, result.output
    assert survivor.routes() == {"b"}


def test_the_listener_of_another_member_is_refused(group: MakeGroup, backends: list[Backend]) -> None:
    cluster = group(config_of(backends[:1], HEALTH), "ab").start()
    body = {"addresses": [f"127.0.0.1:{cluster['b'].port}"]}

    refused = cluster["a"].admin(PATH, "POST", body=body)

    assert (refused.status, "a listener of the instance b" in refused.text) == (409, True)
    assert cluster["a"].admin(PATH + "?force=true", "POST", body=body).status == 200


def test_an_external_store_rolls_a_bad_release_back_and_keeps_a_good_one(
    tmp_path: Path, backends: list[Backend]
) -> None:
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

        new.status = "500 Broken"
        with under_load(pair[1].port):
            result = run_lb(pair[0], "deploy", "app", new.address, *OPTIONS)

        assert result.exit_code == ExitCode.ROLLED_BACK, result.output
        until(lambda: [each.routes() for each in pair] == [{"a"}, {"a"}], "the old version on both")

        new.status = "200 OK"
        with under_load(pair[1].port) as load:
            result = run_lb(pair[0], "deploy", "app", new.address, *OPTIONS)

        assert (result.exit_code, load.failures) == (ExitCode.OK, []), result.output
        assert "could not compare" not in result.output
        assert [each.routes() for each in pair] == [{"b"}, {"b"}]
