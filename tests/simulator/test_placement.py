"""The placement of voters, with the production leader and its real waiting times."""

import asyncio
from dataclasses import replace
from unittest import mock

import pytest

from lb.model import ElectionAlgorithm
from lb.registry.values import Actor, Member, VoteMove
from simulator.placement import Settings, ZonedCluster, run_scenario
from simulator.plan import RULES
from simulator.virtual_loop import pass_time

LISTED, JOINED = Settings(listed=True), Settings()


def in_zones(zones: str) -> list[Settings]:
    """Return a member for each zone letter. The first three are listed."""
    return [Settings(zone, listed=index < 3) for index, zone in enumerate(zones)]


@pytest.mark.parametrize(
    ("members", "election"), [(in_zones("abca"), "paxos"), ([LISTED, LISTED, LISTED, JOINED], "raft")]
)
def test_vote_leaves_after_a_minute_and_returns_after_another(
    members: list[Settings], election: ElectionAlgorithm
) -> None:
    async def scenario(cluster: ZonedCluster) -> None:
        await cluster[3].crash()
        await pass_time(59.0)
        assert cluster.history == []
        await pass_time(2.0)
        assert cluster.history == ["demote m3", "promote m4"]

        cluster[3].start()
        await pass_time(59.0)
        assert cluster.voters == {1, 2, 4}
        await pass_time(3.0)
        assert cluster.history[2:] == ["promote m3", "demote m4"]
        assert [each.absent_voter for each in cluster.changes] == ["m3", "m3", "", ""]

        await cluster[1].crash()
        await cluster[4].crash()
        assert await cluster.accepts_writes()

    run_scenario(scenario, members, election)


def test_second_lost_vote_returns_after_four_minutes() -> None:
    async def scenario(cluster: ZonedCluster) -> None:
        for wait_s in (60.0, 240.0):
            await cluster[3].crash()
            await pass_time(61.0)
            cluster[3].start()
            await pass_time(wait_s - 1.0)
            assert cluster.voters == {1, 2, 4}
            await pass_time(4.0)
            assert cluster.voters == {1, 2, 3}

    run_scenario(scenario, in_zones("abca"))


@pytest.mark.parametrize("election", RULES)
def test_leader_hands_over_before_it_loses_its_vote(election: ElectionAlgorithm) -> None:
    async def scenario(cluster: ZonedCluster) -> None:
        await pass_time(65.0)
        assert cluster.history == ["promote m4", "demote m1"]
        assert (await cluster.leader()).number != 1

    members = [Settings("a"), Settings("a", voter=True), Settings("b"), Settings("c")]
    run_scenario(scenario, members, election)


def test_leader_with_an_explicit_role_keeps_its_vote_when_it_is_gone() -> None:
    async def scenario(cluster: ZonedCluster) -> None:
        assert cluster[2].replica is not None
        assert cluster[2].replica.registry.members[1].role == "voter"
        await cluster[1].crash()
        await pass_time(70.0)
        assert cluster.history == []

    run_scenario(scenario, [replace(LISTED, voter=True), LISTED, LISTED, JOINED])


@pytest.mark.parametrize("election", RULES)
@pytest.mark.parametrize("victim", [1, 2, 4])
def test_move_ends_with_three_voters_if_a_member_crashes_halfway(
    victim: int, election: ElectionAlgorithm
) -> None:
    async def scenario(cluster: ZonedCluster) -> None:
        async with asyncio.timeout(70):
            await cluster.changed.wait()
        await cluster[victim].crash()
        assert cluster.history == ["promote m4"]
        assert await cluster.accepts_writes()
        await pass_time(5.0)
        assert cluster.voters == {1, 2, 3, 4} - {victim}

    run_scenario(scenario, in_zones("abbc"), election)


@pytest.mark.parametrize("does_leader_crash", [False, True])
def test_replacement_restores_five_voters_although_three_are_wanted(*, does_leader_crash: bool) -> None:
    async def scenario(cluster: ZonedCluster) -> None:
        await cluster[2].crash()
        async with asyncio.timeout(70):
            await cluster.changed.wait()
        if does_leader_crash:
            await cluster[1].crash()
            assert cluster.history == ["demote m2"]
        await pass_time(10.0)
        assert cluster.voters == {1, 3, 4, 5, 6}

    explicit = Settings(voter=True)
    run_scenario(scenario, [LISTED, LISTED, LISTED, explicit, explicit, JOINED], voters=5)


@pytest.mark.parametrize(("wiped", "voters"), [(2, {1, 3, 4, 5, 6}), (4, {1, 2, 3, 5})])
def test_vote_of_a_wiped_member_is_restored_unless_its_role_will_do_that(
    wiped: int, voters: set[int]
) -> None:
    async def scenario(cluster: ZonedCluster) -> None:
        leader = cluster[1]
        assert leader.replica is not None
        assert leader.tasks is not None
        await cluster[wiped].crash()
        await pass_time(15.0)
        await leader.tasks.add_learner(replace(leader.replica.registry.members[wiped], id=9), Actor())
        await pass_time(2.0)
        assert cluster.voters == voters

    explicit = Settings(voter=True)
    run_scenario(scenario, [LISTED, LISTED, LISTED, explicit, explicit, JOINED], voters=5)


def test_wiped_member_does_not_record_more_voters_than_there_were() -> None:
    """Such a record would never be dropped, and would override a lower `cluster.voters` later."""

    async def scenario(cluster: ZonedCluster) -> None:
        leader = cluster[1]
        assert leader.replica is not None
        assert leader.tasks is not None
        await cluster[3].crash()
        await pass_time(15.0)
        await leader.tasks.add_learner(replace(leader.replica.registry.members[3], id=9), Actor())
        assert leader.replica.registry.vote_move == VoteMove(3)

    run_scenario(scenario, [LISTED] * 3, wanted=5)


@pytest.mark.parametrize("cause", ["absence", "removal", "placement"])
def test_learner_whose_disk_hangs_in_an_idle_cluster_is_not_promoted(cause: str) -> None:
    async def scenario(cluster: ZonedCluster) -> None:
        cluster[4].disk.hangs = True
        if cause == "removal":
            assert cluster[1].tasks is not None
            await cluster[1].tasks.remove_member("m3", Actor(), force=False)
        else:
            if cause == "absence":
                await cluster[3].crash()
            await pass_time(65.0)
        assert cluster.voters == {1, 2, 5}
        assert "promote m4" not in cluster.history

    run_scenario(scenario, in_zones("abbcc" if cause == "placement" else "abccc"))


@pytest.mark.parametrize("write_s", [0.01, 0.5])
def test_learner_that_is_slower_than_the_voters_replaces_an_absent_one(write_s: float) -> None:
    async def scenario(cluster: ZonedCluster) -> None:
        cluster[4].disk.write_s = write_s
        await cluster[3].crash()
        await pass_time(64.0)
        assert cluster.history == ["demote m3", "promote m4"]

    run_scenario(scenario, [LISTED, LISTED, LISTED, JOINED])


def test_learner_that_is_slower_than_seven_voters_receives_a_planned_vote() -> None:
    async def scenario(cluster: ZonedCluster) -> None:
        cluster[8].disk.write_s = 0.05
        await pass_time(62.0)
        assert cluster.history == ["demote m7", "promote m8"]

    run_scenario(scenario, [*[LISTED] * 6, JOINED, LISTED], voters=7, wanted=7)


def test_vote_stays_while_the_learner_cannot_reach_a_voter(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(cluster: ZonedCluster) -> None:
        cluster.cut_links = [{2, 4}]
        await pass_time(85.0)
        assert cluster.history == []
        assert caplog.text.count("no vote moves to member m4, because it cannot reach m2,") == 1

        await cluster[1].crash()
        assert await cluster.accepts_writes()

    run_scenario(scenario, [LISTED, LISTED, JOINED, LISTED])


def test_vote_moves_only_once_the_learner_reports_its_links(caplog: pytest.LogCaptureFixture) -> None:
    asked: list[str] = []

    async def no_reply(learner: Member, _: frozenset[int]) -> None:
        asked.append(learner.name)

    async def scenario(cluster: ZonedCluster) -> None:
        with mock.patch.object(cluster[1].tasks, "_ask_for_links", no_reply):
            await pass_time(75.0)
        assert (cluster.history, asked) == ([], ["m4", "m4"])
        assert "m4, because it has not reported which voters it can reach" in caplog.text

        await pass_time(10.0)
        assert cluster.history == ["promote m4", "demote m3"]

    run_scenario(scenario, [LISTED, LISTED, JOINED, LISTED])


@pytest.mark.parametrize("voters", [3, 7])
def test_vote_moves_to_the_learner_that_reaches_every_voter(voters: int) -> None:
    async def scenario(cluster: ZonedCluster) -> None:
        cluster.cut_links = [{2, voters + 1}]
        await pass_time(65.0)
        assert sorted(cluster.history) == [f"demote m{voters}", f"promote m{voters + 2}"]

    run_scenario(scenario, [*[LISTED] * (voters - 1), JOINED, LISTED, LISTED], voters=voters, wanted=voters)


@pytest.mark.parametrize("election", RULES)
def test_voter_that_responds_but_stores_nothing_is_replaced(
    election: ElectionAlgorithm, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(cluster: ZonedCluster) -> None:
        cluster[3].disk.hangs = True
        await pass_time(70.0)
        assert cluster.history == [], "it lacks no entry yet"

        assert await cluster.accepts_writes()
        await pass_time(58.0)
        assert cluster.history == []
        await pass_time(4.0)
        assert cluster.history == ["demote m3", "promote m4"]
        assert "m3 has stored no changes for 60 s" in caplog.text

        await cluster[1].crash()
        assert await cluster.accepts_writes()

    run_scenario(scenario, in_zones("abcc"), election)


def test_voter_that_is_always_behind_but_stores_entries_keeps_its_vote() -> None:
    async def scenario(cluster: ZonedCluster) -> None:
        cluster[3].disk.write_s = 12.0
        for _ in range(18):
            assert await cluster.accepts_writes()
        assert cluster.history == []

    run_scenario(scenario, in_zones("abcc"))


def test_absent_voter_is_replaced_only_by_a_learner_that_reaches_the_others(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def scenario(cluster: ZonedCluster) -> None:
        cluster.cut_links = [{2, 4}, {2, 5}]
        await cluster[3].crash()
        await pass_time(75.0)
        assert cluster.history == []
        assert "no vote moves to member m4, because it cannot reach m2," in caplog.text

        cluster.cut_links = [{2, 4}]
        await pass_time(15.0)
        assert cluster.history == ["demote m3", "promote m5"]

    run_scenario(scenario, [LISTED, LISTED, LISTED, JOINED, JOINED])


def test_replacement_need_not_reach_a_second_failed_voter() -> None:
    async def scenario(cluster: ZonedCluster) -> None:
        await cluster[4].crash()
        await cluster[5].crash()
        await pass_time(63.0)
        assert cluster.history == ["demote m4", "promote m6"]

    run_scenario(scenario, [*[LISTED] * 5, JOINED], voters=5, wanted=5)
