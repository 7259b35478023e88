"""The leader's choice of the member to promote or demote."""

from dataclasses import dataclass, replace
from itertools import combinations, pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from harness.peer_reports import status_report
from harness.registries import new_registry
from lb.cluster.membership.calls import RegistryVersion
from lb.cluster.membership.voter_changes import (
    LAPSE_S,
    LOSS_MEMORY_S,
    VOTER_ABSENCE_TICKS,
    HealthHistory,
    LeaderView,
    MemberReport,
    rank_voters,
)
from lb.cluster.operations.recovery import unconfirmed_learners, unknown_voters
from lb.raft.membership import VOTERS_MAX, MemberChange
from lb.raft.messages import ConfState, PeerStatus, ProgressState, Role, Status
from lb.raft.quorum import quorum_size
from lb.registry.members import apply_member_change, encode_member_context
from lb.registry.values import FEATURE_LEVEL, Actor, ChangeStamp, Member, MemberRole

STAMP = ChangeStamp(Actor(), 1, 0.0)
SETTINGS: dict[MemberRole, bool | str] = {"auto": "auto", "voter": True, "learner": False, "": "witness"}


@dataclass(frozen=True)
class Peer:
    """A member as the leader sees it. It responds unless it has `silent_ticks`."""

    votes: bool
    role: MemberRole = "auto"
    silent_ticks: int = 0
    lags: bool = False
    disk_full: bool = False
    zone: str = ""
    listed: bool = False
    is_steady: bool = True
    is_linked: bool = True


VOTER, LEARNER = Peer(votes=True), Peer(votes=False)
ABSENT = Peer(votes=True, silent_ticks=VOTER_ABSENCE_TICKS)


def view_of(*others: Peer, voters_wanted: int = 3, own: Peer = VOTER) -> LeaderView:
    """Return the view of the leader `m1`, whose peers are `m2`, `m3` and so on."""
    return view_from(1, dict(enumerate([own, *others], start=1)), voters_wanted)


def view_from(leader: int, everyone: dict[int, Peer], voters_wanted: int) -> LeaderView:
    peers = {n: each for n, each in everyone.items() if n != leader}
    members = {
        n: Member(n, f"m{n}", "", each.votes, STAMP, each.role, each.zone, each.listed)
        for n, each in everyone.items()
    }
    voters = frozenset(n for n, each in members.items() if each.voter)
    responding = {n: each for n, each in everyone.items() if not each.silent_ticks}
    progress = {
        n: PeerStatus(
            ProgressState.REPLICATE,
            9,
            10,
            0,
            n in responding,
            n in responding and not each.lags,
            each.silent_ticks,
        )
        for n, each in peers.items()
    }
    status = Status(
        leader,
        Role.LEADER,
        1,
        leader,
        9,
        9,
        9,
        9,
        ConfState(voters, frozenset(members) - voters),
        0,
        progress,
        {},
    )
    reports = {
        f"m{n}": MemberReport(
            SETTINGS[each.role], FEATURE_LEVEL, each.disk_full, zone=each.zone, listed=each.listed
        )
        for n, each in responding.items()
    }
    steady = frozenset(n for n, each in responding.items() if each.is_steady)
    linked = frozenset(n for n, each in responding.items() if each.is_linked)
    registry = new_registry("g", 5, members=members)
    return LeaderView(status, registry, reports, voters_wanted, steady, linked=linked)


def demoted(view: LeaderView) -> str:
    change = view.next_change()
    return change.member.name if change and change.kind is MemberChange.DEMOTE else ""


def settle(everyone: list[Peer], wanted: int, *, rotates: bool = False) -> list[LeaderView]:
    """
    Make all changes that are due, starting with the leader `m1`. Return the view before and after each.

    Args:
        rotates: Another voter becomes the leader after each change.
    """
    peers, leader = dict(enumerate(everyone, start=1)), 1
    views = [view_from(leader, peers, wanted)]
    while (change := views[-1].next_change()) is not None:
        assert len(views) < 6 * len(peers), "the changes do not end"
        registry, number = views[-1].registry, change.member.id
        if number != leader:
            context = encode_member_context("", "", Actor(), 0.0, change.move)
            registry = apply_member_change(registry, change.kind.action, number, context)
            peers[number] = replace(peers[number], votes=not peers[number].votes)
        if number == leader or rotates:
            eligible = [n for n, each in peers.items() if each.votes and not (each.silent_ticks or each.lags)]
            leader = next((n for n in eligible if n > leader), eligible[0])
        views.append(replace(view_from(leader, peers, wanted), registry=registry))
    return views


def layout(voters: str, learners: str) -> list[Peer]:
    """Return a member for each zone letter. A capital marks a listed member, and `-` has no zone."""
    return [
        Peer(votes=index < len(voters), zone=letter.lower().strip("-"), listed=letter.isupper())
        for index, letter in enumerate(voters + learners)
    ]


def name_of(member: Member | None) -> str:
    return member.name if member else ""


@pytest.mark.parametrize(
    ("voter", "learner", "is_replaced"),
    [
        (ABSENT, LEARNER, True),
        (ABSENT, replace(LEARNER, is_linked=False), False),
        (replace(ABSENT, silent_ticks=VOTER_ABSENCE_TICKS - 1), LEARNER, False),
        (replace(ABSENT, role="voter"), LEARNER, False),
        (replace(ABSENT, role=""), LEARNER, False),
        (ABSENT, replace(LEARNER, role="learner"), False),
        (ABSENT, replace(LEARNER, role=""), False),
        (ABSENT, replace(LEARNER, lags=True), False),
        (ABSENT, replace(LEARNER, disk_full=True), False),
        (ABSENT, replace(LEARNER, silent_ticks=100), False),
    ],
)
def test_only_a_healthy_automatic_learner_replaces_an_absent_automatic_voter(
    voter: Peer, learner: Peer, is_replaced: bool
) -> None:
    assert demoted(view_of(VOTER, voter, learner)) == ("m3" if is_replaced else "")


def test_no_voter_is_demoted_unless_the_others_can_commit_that() -> None:
    stalled = replace(VOTER, lags=True)

    assert view_of(stalled, ABSENT, LEARNER).next_change() is None
    assert demoted(view_of(stalled, ABSENT, VOTER, VOTER, LEARNER, voters_wanted=5)) == "m3"


def test_one_learner_replaces_only_one_of_two_absent_voters() -> None:
    views = settle([VOTER, ABSENT, ABSENT, VOTER, VOTER, LEARNER], 5)

    assert [sorted(each.status.conf.voters) for each in views[1:]] == [[1, 3, 4, 5], [1, 3, 4, 5, 6]]


def test_cluster_without_learners_keeps_its_voters() -> None:
    assert view_of(VOTER, ABSENT).next_change() is None


def test_learner_that_cannot_vote_well_does_not_hold_up_the_next_one() -> None:
    view = view_of(VOTER, replace(LEARNER, lags=True), replace(LEARNER, disk_full=True), LEARNER)

    assert name_of(view.learner_to_promote()) == "m5"


def test_removal_from_the_largest_cluster_promotes_nobody_first() -> None:
    for voters, promoted in ((VOTERS_MAX - 2, "m2"), (VOTERS_MAX, "")):
        view = view_of(LEARNER, *[VOTER] * (voters - 1), voters_wanted=voters)

        assert name_of(view.learner_to_promote(leaving=3)) == promoted


@pytest.mark.parametrize(
    ("voters", "learners", "settled"),
    [
        ("ABC", "abc", {1, 2, 3}),
        ("ABa", "C", {1, 2, 4}),
        ("ABc", "C", {1, 2, 4}),  # The vote returns to the listed member of the same zone.
        ("AAA", "bcc", {1, 4, 5}),  # Zones outrank the list, and the oldest learner wins a tie.
        ("AAA", "bb", {1, 2, 4}),
        ("AB-", "c", {1, 2, 4}),
        ("---", "-", {1, 2, 3}),
        ("aAB", "C", {2, 3, 4}),  # The leader loses its vote.
        ("AAABC", "b", {1, 2, 4, 5, 6}),
        ("AAAABBC", "c", {1, 2, 3, 5, 6, 7, 8}),
    ],
)
def test_votes_spread_over_the_zones_and_otherwise_return_to_listed_members(
    voters: str, learners: str, settled: set[int]
) -> None:
    assert settle(layout(voters, learners), 3)[-1].status.conf.voters == settled


@pytest.mark.parametrize(
    ("voter", "learner"),
    [
        (replace(VOTER, silent_ticks=100), LEARNER),
        (replace(VOTER, lags=True), LEARNER),
        (replace(VOTER, disk_full=True), LEARNER),
        (VOTER, replace(LEARNER, is_steady=False)),
        (VOTER, replace(LEARNER, is_linked=False)),
        (VOTER, replace(LEARNER, disk_full=True)),
        (VOTER, replace(LEARNER, role="learner")),
    ],
)
def test_planned_move_needs_healthy_voters_and_a_steady_automatic_learner(voter: Peer, learner: Peer) -> None:
    assert view_of(VOTER, VOTER, replace(LEARNER, listed=True)).next_change() is not None
    assert view_of(VOTER, voter, replace(learner, listed=True)).next_change() is None


def test_largest_cluster_gives_a_planned_vote_to_the_steady_learner() -> None:
    *others, newcomer = layout("AAAABBC", "cC")

    assert settle([*others, replace(newcomer, is_steady=False)], 7)[-1].status.conf.learners == {4, 9}


def test_links_are_checked_only_for_a_move() -> None:
    listed = replace(LEARNER, listed=True)

    assert [each.name for each in view_of(VOTER, VOTER, listed).learners_to_check()] == ["m4"]
    assert view_of(VOTER, VOTER, LEARNER).learners_to_check() == []
    for voters in (3, VOTERS_MAX):
        replacement = settle([*[VOTER] * (voters - 1), ABSENT, listed], voters)
        assert [len(each.learners_to_check()) for each in replacement] == [1, 1, 0]


def test_vacancy_goes_to_the_learner_in_the_best_zone_without_a_wait() -> None:
    *others, last = layout("ABC", "Ac")
    others[2] = replace(others[2], silent_ticks=VOTER_ABSENCE_TICKS)

    views = settle([*others, replace(last, is_steady=False)], 3)

    assert [each.status.conf.voters for each in views] == [{1, 2, 3}, {1, 2}, {1, 2, 5}]


def test_no_move_begins_while_the_registry_lacks_the_latest_change() -> None:
    view = view_of(VOTER, VOTER, VOTER, replace(LEARNER, listed=True))
    unapplied = view_of(VOTER, VOTER, LEARNER, replace(LEARNER, listed=True)).registry

    assert view.next_change() is not None
    assert replace(view, registry=unapplied).next_change() is None


def test_voter_that_has_just_reported_an_explicit_role_keeps_its_vote() -> None:
    view = settle(layout("ABa", "C"), 3)[1]
    assert demoted(view) == "m3"

    assert demoted(replace(view, reports={**view.reports, "m3": MemberReport(True, FEATURE_LEVEL)})) != "m3"


ZONES = st.sampled_from(["a", "a", "b", "b", "c", "c", "d", ""])
ROLES = st.sampled_from(["auto"] * 8 + ["voter", "learner", ""])
HEALTHY_PEERS = st.builds(Peer, votes=st.just(False), role=ROLES, zone=ZONES, listed=st.booleans())
PEERS = st.builds(
    replace,
    HEALTHY_PEERS,
    silent_ticks=st.sampled_from([0, 0, 0, 0, 0, 100, VOTER_ABSENCE_TICKS]),
    lags=st.sampled_from([False] * 7 + [True]),
    is_steady=st.sampled_from([True, True, False]),
)


@st.composite
def clusters(draw: st.DrawFn, peers: st.SearchStrategy[Peer]) -> list[Peer]:
    """Draw a healthy leader, the other voters, and learners that do not demand a vote."""
    others = draw(st.sampled_from([2, 2, 3, 4, 6]))
    voters = [draw(HEALTHY_PEERS), *draw(st.lists(peers, min_size=others, max_size=others))]
    learners = draw(st.lists(peers.filter(lambda each: each.role != "voter"), max_size=5))
    return [*(replace(each, votes=True) for each in voters), *learners]


def failure_tolerance(view: LeaderView) -> int:
    voters = view.status.conf.voters
    return sum(f"m{n}" in view.reports for n in voters) - quorum_size(voters)


@given(clusters(PEERS), st.booleans())
def test_changes_end_and_keep_the_number_of_voters_the_explicit_roles_and_the_tolerance(
    peers: list[Peer], rotates: bool
) -> None:
    views = settle(peers, 3, rotates=rotates)

    first, last = views[0].status.conf.voters, views[-1].status.conf.voters
    assert len(last) == len(first)
    assert views[-1].registry.vote_move is None
    for before, after in pairwise(views):
        for number in before.status.conf.voters ^ after.status.conf.voters:
            assert peers[number - 1].role == "auto"
            assert peers[number - 1].silent_ticks in (0, VOTER_ABSENCE_TICKS)
        is_largest = len(first) == VOTERS_MAX  # Then a planned move has six voters for a moment.
        assert failure_tolerance(after) >= failure_tolerance(views[0]) - is_largest


@given(clusters(HEALTHY_PEERS), st.booleans())
def test_healthy_cluster_reaches_the_best_placement(peers: list[Peer], rotates: bool) -> None:
    last = settle(peers, 3, rotates=rotates)[-1]

    members = list(last.registry.members.values())
    voters = [each for each in members if each.voter]
    fixed = [each for each in voters if each.role != "auto"]
    automatic = [each for each in members if each.role == "auto"]
    options = [[*fixed, *chosen] for chosen in combinations(automatic, len(voters) - len(fixed))]
    assert rank_voters(voters, len(voters)) == min(rank_voters(each, len(voters)) for each in options)
    assert survives_any_zone(voters) == any(map(survives_any_zone, options))


def survives_any_zone(voters: list[Member]) -> bool:
    zones = [each.zone for each in voters]
    return all(zone and len(zones) - zones.count(zone) > len(zones) / 2 for zone in zones)


def seconds_until_steady(history: HealthHistory, start: float) -> int:
    return next(waited for waited in range(10_000) if history.observe([7], start + waited))


def test_wait_grows_with_each_further_lost_vote_and_shrinks_after_a_day() -> None:
    history, waits = HealthHistory(), []
    for now in range(0, 30_000, 5_000):
        waits.append(seconds_until_steady(history, now))
        history.on_lost_vote(7, now + 4_000)

    assert waits == [60, 60, 240, 960, 3_600, 3_600]
    assert seconds_until_steady(history, 30_000 + LOSS_MEMORY_S) == 60


@pytest.mark.parametrize(("gap_s", "wait_s"), [(LAPSE_S, 25), (LAPSE_S + 1, 60)])
def test_only_a_lasting_fault_restarts_the_wait(gap_s: float, wait_s: int) -> None:
    history = HealthHistory()
    for now in range(31):
        history.observe([7], now)

    assert seconds_until_steady(history, 30 + gap_s) == wait_s


def test_changed_roles_zones_and_listings_are_recorded() -> None:
    view = view_of(VOTER, ABSENT, LEARNER)
    assert view.outdated_records() == []

    reports = {
        "m1": MemberReport(False, FEATURE_LEVEL),
        "m2": MemberReport("auto", FEATURE_LEVEL, zone="b"),
        "m4": MemberReport("auto", FEATURE_LEVEL, listed=True),
    }
    records = replace(view, reports=reports).outdated_records()

    assert [(each.id, each.role, each.zone, each.listed) for each in records] == [
        (1, "learner", "", False),
        (2, "auto", "b", False),
        (4, "auto", "", True),
    ]


def test_sole_member_records_no_role() -> None:
    assert replace(view_of(), reports={"m1": MemberReport(True, FEATURE_LEVEL)}).outdated_records() == []


def test_recovery_notices_a_missed_promotion_but_not_a_missed_demotion() -> None:
    registry = view_of(VOTER, LEARNER, LEARNER, LEARNER).registry
    newer, older = (RegistryVersion(registry.id, registry.revision + step) for step in (2, -2))
    reports = {
        "m3": status_report(has_vote=True, last_good=newer),
        "m4": status_report(has_vote=True, last_good=older),
        "m5": status_report(has_vote=False, last_good=newer),
    }

    assert unknown_voters(registry, reports) == ["m3"]


@pytest.mark.parametrize(
    ("role", "accounted_for", "unconfirmed"),
    [
        ("auto", [], ["m4", "m5"]),
        ("", [], ["m4", "m5"]),
        ("learner", [], []),
        ("auto", ["m4"], []),
    ],
)
def test_recovery_must_account_for_learners_that_could_be_a_quorum(
    role: MemberRole, accounted_for: list[str], unconfirmed: list[str]
) -> None:
    registry = view_of(VOTER, VOTER, LEARNER, replace(LEARNER, role=role)).registry

    assert unconfirmed_learners(registry, accounted_for) == unconfirmed


def test_recovery_must_account_for_one_learner_if_a_sole_vote_could_have_moved_to_it() -> None:
    assert unconfirmed_learners(view_of(LEARNER, LEARNER).registry, ["m1", "m2"]) == ["m3"]
