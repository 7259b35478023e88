"""A learner replaces a voter that is gone. The daemons run a copy of the package that waits less long."""

from pathlib import Path

import pytest

from e2e.conftest import MakeGroup
from harness.daemons.cluster import FORMING_SECONDS, Cluster, Instance
from harness.daemons.daemon import TOKEN, copy_of_package, until
from harness.daemons.programs import lb
from harness.webhook import Receiver
from lb.cluster.membership.voter_changes import VOTER_ABSENCE_S

ABSENCE_S = 4.0


@pytest.fixture
def impatient(tmp_path: Path) -> dict[str, str]:
    return impatient_version(tmp_path)


def impatient_version(workdir: Path) -> dict[str, str]:
    """Return the environment of a version that replaces a voter after `ABSENCE_S`."""
    root = copy_of_package(workdir / "impatient")
    module = root / "lb" / "cluster" / "membership" / "voter_changes.py"
    text, line = module.read_text(), "\nVOTER_ABSENCE_S = {}"
    assert line.format(VOTER_ABSENCE_S) in text
    module.write_text(text.replace(line.format(VOTER_ABSENCE_S), line.format(ABSENCE_S)))
    return {"PYTHONPATH": str(root)}


def start(cluster: Cluster, environ: dict[str, str]) -> list[Instance]:
    """Start all members. Return the three voters, with the leader first, once all roles are recorded."""
    for each in cluster:
        each.environ = environ
        each.launch()
    for each in cluster:
        each.ready()

    def are_roles_recorded(instance: Instance) -> bool:
        members = instance.admin("/v1/cluster/backup").json().get("members", [])  # Empty until it has joined.
        return sum("role" in each for each in members) == len(cluster.instances)

    until(lambda: all(map(are_roles_recorded, cluster)), cluster.log, FORMING_SECONDS)
    voters = wait_for_voters(cluster)
    leader = cluster.leader()
    return [leader, *(cluster[name] for name in sorted(voters - {leader.name}))]


def wait_for_voters(cluster: Cluster) -> set[str]:
    """Wait until the running members agree on three voters that are all running, and return their names."""
    running = {each.name for each in cluster if each.is_running}

    def agreed() -> set[str] | None:
        first, *others = (cluster[name].voters() for name in running)
        return (
            first if len(first) == 3 and first <= running and all(each == first for each in others) else None
        )

    voters = until(agreed, lambda: f"three running voters\n{cluster.log()}", FORMING_SECONDS)
    assert voters is not None
    return voters


def test_learners_replace_two_voters_that_fail_one_after_the_other(
    group: MakeGroup, plain: str, impatient: dict[str, str]
) -> None:
    with Receiver() as receiver:
        five = group(plain + receiver.config, "abcde", token=TOKEN)
        leader, second, survivor = start(five, impatient)

        leader.end()  # Its successor knows its role only from the log.
        wait_for_voters(five)
        assert survivor.admin("/v1/cluster/ok-to-stop").json()["ok"]
        until(lambda: lb(survivor, "cluster", "status").status == 1, five.log)  # A member is still down.
        second.stop()
        voters = wait_for_voters(five)

        assert survivor.put("127.0.0.1:9", state="disabled").status == 201
        assert len(survivor.cluster_view()["members"]) == 5
        assert f"member {leader.name} has not responded for 4 s and is now a learner" in five.log(1_000)
        until(lambda: receiver.alarms("occurred").count("voter-demoted") >= 2, five.log, FORMING_SECONDS)

        leader.start()  # It still believes that it votes.
        until(lambda: "127.0.0.1:9" in leader.backends(), five.log)
        assert leader.status()["role"] == "learner"
        assert wait_for_voters(five) == voters
        assert survivor.admin(f"/v1/cluster/members/{second.name}", "DELETE").status == 200


def test_vote_returns_to_the_listed_member_without_a_message(
    group: MakeGroup, plain: str, impatient: dict[str, str]
) -> None:
    with Receiver() as receiver:
        four = group(plain + receiver.config, "abcd", token=TOKEN)
        listed = {name: four.members[name] for name in "abc"}
        for name in listed:
            four[name].configure(four.config, listed)
        four["d"].configure(four.config, {}, more=f"join = {list(listed.values())}")
        start(four, impatient)
        until(lambda: wait_for_voters(four) == set("abc"), four.log, FORMING_SECONDS)

        four["c"].stop()
        assert wait_for_voters(four) == {"a", "b", "d"}
        four["c"].start()

        until(lambda: wait_for_voters(four) == set("abc"), four.log, FORMING_SECONDS)
        four["b"].stop()  # Its message follows any about the planned move.

        def demoted() -> set[str]:
            events = [each for body in receiver.messages for each in body["events"]]
            return {each["subject"] for each in events if each["alarm"] == "voter-demoted"}

        until(lambda: "b" in demoted(), four.log, FORMING_SECONDS)
        assert demoted() == {"b", "c"}


def test_status_and_webhook_follow_a_dead_leader_until_its_removal(
    group: MakeGroup, plain: str, impatient: dict[str, str]
) -> None:
    with Receiver() as receiver:
        four = group(plain + receiver.config, "abcd", token=TOKEN)
        dead, second, survivor = start(four, impatient)

        def wait_for_message(text: str) -> None:
            until(
                lambda: any(text in each["text"] for each in receiver.messages),
                lambda: f"{text} in {receiver.messages}",
                FORMING_SECONDS,
            )

        dead.end()
        [promoted] = wait_for_voters(four) - {second.name, survivor.name}
        wait_for_message(f"{promoted} has taken its vote, and the cluster tolerates one failure again.")
        wait_for_message(f"Member {dead.name} does not respond")
        status = lb(survivor, "cluster", "status").out
        assert f"{dead.name} has not responded for at least" in status
        assert "exit with status 11" in status
        assert f"run `lb cluster remove {dead.name}`" in status
        assert "(degraded)" in lb(survivor, "status").out

        assert survivor.admin(f"/v1/cluster/members/{dead.name}", "DELETE").status == 200
        wait_for_message(f"[ended] member-down: Member {dead.name} was removed.")


def test_recovery_is_refused_on_a_member_that_missed_its_replacement(
    group: MakeGroup, plain: str, impatient: dict[str, str]
) -> None:
    four = group(plain, "abcd", token=TOKEN)
    first, second, replaced = start(four, impatient)
    replaced.stop()  # After a crash, it might also have forgotten the last promotion.
    [promoted] = wait_for_voters(four) - {first.name, second.name}
    first.end()
    second.end()
    replaced.launch()
    until(
        lambda: any(each["name"] == promoted and each["live"] for each in replaced.cluster_view()["members"]),
        four.log,
    )

    refused = replaced.admin("/v1/cluster/recover", "POST", body={"lost": [first.name, second.name]})

    assert refused.status == 409, refused.text
    assert f"it does not know that {promoted} can vote" in refused.json()["detail"]
    recovered = four[promoted].admin("/v1/cluster/recover", "POST", body={"lost": [first.name, second.name]})
    assert recovered.status == 200, recovered.text


def test_recovery_is_refused_while_unreachable_learners_could_be_a_quorum(
    group: MakeGroup, plain: str
) -> None:
    five = group(plain, "abcde", token=TOKEN)
    first, second, survivor = start(five, {})
    others = [each for each in five if each is not survivor]
    for each in others:
        each.end()  # To the survivor, this looks the same as a partition behind which the cluster goes on.

    refused = survivor.admin("/v1/cluster/recover", "POST", body={"lost": [first.name, second.name]})

    assert refused.status == 409, refused.text
    assert "may have replaced the lost voters" in refused.json()["detail"]
    recovered = survivor.admin("/v1/cluster/recover", "POST", body={"lost": [each.name for each in others]})
    assert recovered.status == 200, recovered.text
