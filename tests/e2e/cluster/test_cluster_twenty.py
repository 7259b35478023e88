"""The largest supported cluster, on one machine and under traffic."""

import contextlib
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from e2e.cluster.test_cluster_voters import impatient_version, wait_for_voters
from e2e.conftest import config_of
from e2e.deploys.test_deploy import PATH, start
from harness.daemons.cluster import Cluster, Instance, is_responding
from harness.daemons.daemon import TOKEN, Backend, Load, under_load, until

pytestmark = pytest.mark.long("runs twenty instances")

NAMES = [f"lb-{number:02}" for number in range(1, 21)]
VOTERS = 3
LOST_VOTERS = 5
STEP_TIMEOUT_S = 120.0
HEALTH = 'health = { path = "/healthz", interval = "2s", timeout = "2s" }'
ROLLOUT = """
[listener.web]
address = "127.0.0.1:${{PORT}}"

[route.version]
path = "/version"
respond = {{ status = 204 }}

[route.app]
upstream = "app"

[upstream.app]
backends = ["{backend}"]
"""


@pytest.fixture
def twenty(tmp_path: Path, backends: list[Backend]) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path, config_of(backends[:1], HEALTH), NAMES, token=TOKEN)
    for instance in cluster:
        instance.environ = {"PORT": str(instance.port)}
    try:
        yield cluster
    finally:
        cluster.end()


def start_together(cluster: Cluster) -> str:
    """Start all members at once, wait until each has heard from all others, and return the cluster's ID."""
    for instance in cluster:
        instance.launch()

    def is_complete(instance: Instance) -> bool:
        if not is_responding(instance):
            return False
        view = instance.cluster_view()
        live = [each for each in view["members"] if each["live"]]
        voters = sum(each["role"] == "voter" for each in live)
        return bool(view["quorum"]) and (len(live), voters) == (len(NAMES), VOTERS)

    until(lambda: all(map(is_complete, cluster)), cluster.log, STEP_TIMEOUT_S)
    for instance in cluster:
        instance.ready()
    [cluster_id] = {each.cluster_view()["id"] for each in cluster}
    return str(cluster_id)


def live_members(instance: Instance) -> set[str]:
    return {each["name"] for each in instance.cluster_view()["members"] if each["live"]}


@contextlib.contextmanager
def traffic(cluster: Cluster) -> Iterator[dict[str, Load]]:
    """Send requests to every member during the block. None may fail on a member that survives."""
    with contextlib.ExitStack() as stack:
        loads = {each.name: stack.enter_context(under_load(each.port, 1, pause_s=0.1)) for each in cluster}
        yield loads
        survivors = [each.name for each in cluster if each.is_running]
        for name in survivors:
            loads[name].wait_for_more(3)
    assert {name: loads[name].failures for name in survivors if loads[name].failures} == {}


@pytest.mark.timeout(900)
def test_twenty_members_form_change_restart_and_lose_five_voters(
    twenty: Cluster, backends: list[Backend], tmp_path: Path
) -> None:
    _, new = backends
    cluster_id = start_together(twenty)
    learner = twenty[min(set(NAMES) - twenty.leader().voters())]

    with traffic(twenty):
        start(learner, addresses=[new.address], steps=[50], step_time="4s", by="request")
        ended = ("succeeded", "rolled-back")
        until(lambda: learner.admin(PATH).json()["stage"] in ended, twenty.log, STEP_TIMEOUT_S)
        assert learner.admin(PATH).json()["stage"] == "succeeded", learner.admin(PATH).text
        twenty.wait_on_all(lambda each: each.routes(3) == {"b"}, "the new release")

        body = {"config": ROLLOUT.format(backend=new.address), "name": "new.toml"}
        response = learner.admin("/v1/rollouts", "POST", body=body, timeout=STEP_TIMEOUT_S)
        assert response.status == 201, response.text
        twenty.wait_on_all(lambda each: each.ask("/version").status == 204, "the new config")

    for instance in twenty:
        instance.send(signal.SIGTERM)
    assert [each.wait() for each in twenty] == [0] * len(NAMES)
    impatient = impatient_version(tmp_path)
    for instance in twenty:
        instance.environ |= impatient
    assert start_together(twenty) == cluster_id

    with traffic(twenty) as loads:
        assert {each.ask("/version").status for each in twenty} == {204}
        for lost in range(1, LOST_VOTERS + 1):
            leader = twenty.leader()
            follower = twenty[min(wait_for_voters(twenty) - {leader.name})]
            (leader if lost % 2 else follower).end()
            wait_for_voters(twenty)
            assert twenty.leader().put(new.address, weight=lost + 1).status == 200
        assert twenty.wait_for_agreement("weight") == {new.address: LOST_VOTERS + 1}
    assert {answer for load in loads.values() for answer in load.answers} == {"b"}
    survivors = {each.name for each in twenty if each.is_running}
    assert len(survivors) == len(NAMES) - LOST_VOTERS
    twenty.wait_on_all(lambda each: live_members(each) == survivors, "the same live members")
