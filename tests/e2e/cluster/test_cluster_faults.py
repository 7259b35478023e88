"""Single faults in a cluster, during which traffic continues."""

import contextlib
import os
import re
import shutil
import signal
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from e2e.conftest import config_of
from harness.daemons.cluster import Cluster, Instance, running, suspended
from harness.daemons.daemon import Backend, Load, under_load, until
from lb.raft.election import next_term

NO_QUORUM_SECONDS = 15.0  # The design limit is 5; this allows for a busy machine.
ORDINARY = 20  # Number of writes used to measure baseline latency.
# A candidate tries again if the votes need more than 80 ms to reach the disks, and then waits twice as long.
TRANSFER_ELECTIONS_MAX = 3
UNUSED = "127.0.0.1:9"

Alone = Callable[..., Instance]


@pytest.fixture(scope="module")
def lasting(tmp_path_factory: pytest.TempPathFactory, farm: list[Backend]) -> Iterator[Cluster]:
    """A cluster shared by most tests, which also checks that it recovers from each fault."""
    with running(Cluster(tmp_path_factory.mktemp("three"), config_of(farm))) as made:
        yield made


@pytest.fixture
def three(lasting: Cluster) -> Cluster:
    return lasting.restore_all()


@contextlib.contextmanager
def loads(*instances: Instance) -> Iterator[list[Load]]:
    """Keep several instances under light load for the duration of the block."""
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(under_load(each.port, clients=2)) for each in instances]


def writes(instance: Instance, key: str = UNUSED, **status: Any) -> bool:
    """Whether an instance currently accepts a write."""
    return instance.put(key, state="disabled", timeout=3.0, **status).status in (200, 201)


def remove(instance: Instance, backend: Backend) -> None:
    """Remove a backend that a test has added."""
    path = f"/v1/upstreams/app/backends/{backend.address}"
    assert instance.admin(path, "DELETE").status == 200


def in_writing(instance: Instance, text: str) -> None:
    """Wait until the registry persisted for a cold start contains the given entry."""
    last_good = instance.data_dir / "last-good.json"
    until(lambda: text in last_good.read_text(), f"{instance.name} has {text} in writing")


def is_past(moment: float) -> bool:
    return time.monotonic() >= moment


# --- Leader loss ---


@pytest.mark.core
def test_the_leader_is_killed(three: Cluster) -> None:
    leader = three.leader()
    followers = three.followers()
    assert writes(leader, "10.9.0.1:80")
    with loads(*followers) as under:
        leader.end()
        began = time.monotonic()
        until(lambda: writes(followers[0], "10.9.0.2:80"), lambda: f"writes resume\n{three.log()}")
        gap = time.monotonic() - began
        assert three.leader() in followers
    assert [load.failures for load in under] == [[], []]
    assert gap < 30.0  # The benchmarks measure the real duration.
    leader.start()
    three.wait_formed()
    until(lambda: {"10.9.0.1:80", "10.9.0.2:80"} <= set(leader.backends()), "it catches up")


def test_only_the_leaders_controller_is_killed(three: Cluster) -> None:
    leader = three.leader()
    with loads(*three) as under:
        os.kill(leader.controller(), signal.SIGKILL)
        until(lambda: writes(leader), "writes resume, also through this member")
        three.wait_formed()
    assert [load.failures for load in under] == [[], [], []]


def test_leader_is_stopped_gracefully(three: Cluster) -> None:
    leader = three.leader()
    followers = three.followers()
    term = leader.status()["term"]
    took: list[float] = []
    over = threading.Event()

    def write() -> None:
        while not over.is_set():
            began = time.monotonic()
            until(partial(writes, followers[0], weight=len(took) % 1000), "writes resume")
            took.append(time.monotonic() - began)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        with loads(*followers) as under:
            until(lambda: len(took) >= ORDINARY, "ordinary writes")
            usual, before = max(took), leader.log()
            assert leader.stop() == 0
    finally:
        over.set()
        writer.join()
    assert [load.failures for load in under] == [[], []]
    successor = three.leader()
    # Leadership is transferred; an election after a timeout would take at least a second longer.
    # Timing is unreliable on a busy machine, but the old leader's log names its successor.
    saw = f"{successor.name} is the cluster leader" in leader.log().removeprefix(before)
    assert saw or max(took) < 1.0 + usual
    members = successor.cluster_view()["members"]
    voters = {each["name"]: each["id"] for each in members if each["role"] == "voter"}
    for _ in range(TRANSFER_ELECTIONS_MAX):
        term = next_term("paxos", term, voters[successor.name], voters.values())
    assert successor.status()["term"] <= term


def test_leadership_is_transferred_on_request(three: Cluster) -> None:
    to = three.followers()[1]
    response = three.followers()[0].admin("/v1/cluster/transfer-leader", "POST", body={"to": to.name})
    assert response.status == 200, response.text
    assert response.json()["leader"] == to.name
    assert three.leader() is to
    assert writes(three["a"])


# --- Quorum loss ---


def test_traffic_continues_with_two_of_three_members_down(three: Cluster) -> None:
    leader = three.leader()
    left = three.followers()[0]
    with loads(left) as [load]:
        for each in three:
            if each is not left:
                each.end()
        before = load.done
        began = time.monotonic()
        response = left.put(UNUSED, state="disabled")
        # Sent before the quorum loss was detected. This may happen only once.
        if response.status == 504:
            began = time.monotonic()
            response = left.put(UNUSED, state="disabled")
        took = time.monotonic() - began
        assert (response.status, response.json()["code"]) == (503, "no-quorum"), response.text
        assert took < NO_QUORUM_SECONDS
        assert "Retry-After" in response.headers
        read = left.admin("/v1/upstreams/app?consistent=true")
        assert (read.status, read.json()["code"]) == (503, "no-quorum")
        assert left.admin("/v1/upstreams/app").status == 200
        status = left.status()
        assert (status["quorum"], status["leader"], status["state"]) == (False, "", "no-quorum")
        assert left.admin("/readyz").status == 200  # Readiness does not depend on the quorum.
        assert load.done > before
        until(lambda: "has had no leader for 5 s" in left.log(), left.log)
    assert load.failures == []
    leader.start()
    until(lambda: writes(left), lambda: f"a quorum is back\n{three.log()}")


def test_a_cold_start_without_the_others(three: Cluster, farm: list[Backend]) -> None:
    """The instance serves its last known registry rather than its config file."""
    [extra] = [Backend("extra")]
    try:
        assert three["a"].put(extra.address).status == 201
        path = f"/v1/upstreams/app/backends/{farm[0].address}"
        assert three["a"].admin(path, "PATCH", body={"state": "draining"}).status == 200
        three.wait_on_all(lambda each: each.routes() == {"b", "extra"}, "routed")
        in_writing(three["c"], '"draining"')
        for each in three:
            each.end()
        three["c"].start()
        assert three["c"].routes() == {"b", "extra"}
        assert three["c"].status()["state"] == "no-quorum"
        assert three["c"].put(UNUSED, state="disabled").status == 503
        three["a"].start()
        until(lambda: writes(three["c"]), lambda: f"two of three are enough\n{three.log()}")
        assert three["c"].admin(path, "PATCH", body={"state": "active"}).status == 200
        remove(three["c"], extra)
    finally:
        extra.close()


@pytest.mark.core
def test_all_are_restarted_and_nothing_is_lost(three: Cluster) -> None:
    keys = [f"10.9.0.{number}:80" for number in range(1, 31)]
    for number, key in enumerate(keys):
        assert writes(list(three)[number % 3], key, weight=number)
    revision = three.leader().status()["revision"]
    known = three["a"].cluster_view()["id"]
    for each in three:
        each.end()
    three.start()
    for each in three:
        shown = each.backends(query="?consistent=true")
        assert [shown[key]["weight"] for key in keys] == list(range(30))
        assert each.cluster_view()["id"] == known
    three.wait_on_all(lambda each: set(keys) <= set(each.backends()), "all there")
    assert three.leader().status()["revision"] == revision


def test_all_are_stopped_gracefully_and_started_one_by_one(three: Cluster) -> None:
    assert writes(three["b"], "10.9.0.1:80")
    for each in three:
        each.stop()
    for each in three:
        each.start()
    three.wait_formed()
    three.wait_on_all(lambda each: "10.9.0.1:80" in each.backends(), "it is there")


# --- The disk -----------------------------------------------------------------------------------


def flip_a_byte(instance: Instance) -> Path:
    """Corrupt a synced byte in the first frame of the newest log segment."""
    log = sorted((instance.data_dir / "raft").glob("wal-*"))[-1]
    with open(log, "r+b") as file:
        file.seek(512 + 60)
        [byte] = file.read(1)
        file.seek(512 + 60)
        file.write(bytes([byte ^ 0x40]))
    return log


def test_member_with_a_damaged_log_serves_but_does_not_vote(three: Cluster) -> None:
    extra = Backend("extra")
    try:
        assert three["a"].put(extra.address).status == 201
        three.wait_on_all(lambda each: "extra" in each.routes(30), "routed")
        victim = three.followers()[0]
        others = [each for each in three if each is not victim]
        in_writing(victim, extra.address)
        victim.end()
        spoilt = flip_a_byte(victim)
        victim.start()
        assert victim.routes(30) == {"a", "b", "extra"}  # Served from the last good registry.
        view = victim.cluster_view()
        assert view["state"] == "damaged"
        text = str(view) + victim.log()
        assert spoilt.name in text
        assert "512" in text
        response = victim.put(UNUSED, state="disabled")
        assert response.status == 503, response.text
        # The other members form a quorum, and the damaged one never votes.
        assert writes(others[0])
        others[1].end()
        assert others[0].put(UNUSED, state="disabled", weight=2).status in (503, 504)
        others[1].start()
        until(lambda: writes(others[0]), "a quorum is back")
        # Recover the member.
        victim.end()
        victim.wipe()
        victim.launch()
        until(lambda: victim.voters() == set("abc"), lambda: f"it is back\n{three.log()}", 60.0)
        until(lambda: UNUSED in victim.backends(), "it knows what it had missed")
        remove(victim, extra)
    finally:
        extra.close()


def test_data_directory_restored_from_an_old_copy(three: Cluster, tmp_path: Path) -> None:
    """As after reverting a VM snapshot, the member has forgotten its later promises."""
    victim = three.followers()[0]
    victim.stop()
    shutil.copytree(victim.data_dir, tmp_path / "older")
    leader = three.restore_all().leader()
    for weight in range(1, 6):
        assert writes(leader, weight=weight)
    three.wait_on_all(lambda each: each.backends()[UNUSED]["weight"] == 5, "what was written")
    victim.stop()
    victim.wipe()
    shutil.copytree(tmp_path / "older", victim.data_dir)
    victim.launch()
    until(
        lambda: re.search("has lost entries|is older than", victim.cluster_view()["detail"]),
        lambda: f"seen\n{three.log()}",
    )
    message = f"{victim.name} is not participating"
    until(lambda: message in leader.cluster_view()["detail"], "the others know")
    assert not leader.admin("/v1/cluster/ok-to-stop").json()["ok"]
    [other] = {*three} - {leader, victim}
    other.stop()
    until(lambda: leader.cluster_view()["state"] == "no-quorum", "one more is lost")
    assert message in leader.cluster_view()["detail"], "the detail names the member to repair"
    other.launch()
    until(lambda: writes(leader), "there are enough again")
    victim.stop()
    shutil.rmtree(victim.data_dir / "raft")
    victim.launch()
    until(lambda: UNUSED in victim.backends(), "the member has rejoined")


# --- Suspended processes ---


def test_suspended_leader_serves_no_stale_reads(three: Cluster) -> None:
    """During a five-second pause, its clients wait or use another member."""
    old = three.leader()
    others = three.followers()
    assert writes(old, weight=1)
    with loads(*three) as under:
        with suspended(old.controller()):
            began = time.monotonic()
            until(lambda: writes(others[0], weight=2), "writes resume")
            until(partial(is_past, began + 5.0), "five seconds")
        # Its clock was paused too, so a read that relied on the clock would be stale.
        shown = old.backends(query="?consistent=true")
        assert shown[UNUSED]["weight"] == 2
        three.wait_formed()
    assert [load.failures for load in under] == [[], [], []]
    assert writes(old, weight=3)


def test_short_stalls_under_load_cost_no_election(three: Cluster) -> None:
    leader = three.leader()
    term = leader.status()["term"]
    with loads(*three) as under:
        for pid in [each.controller() for each in three] * 2:
            with suspended(pid):
                began = time.monotonic()
                until(partial(is_past, began + 0.3), "0.3 s")
            until(lambda: writes(leader), "writes resume")
    assert [load.failures for load in under] == [[], [], []]
    assert three.leader().status()["term"] == term
