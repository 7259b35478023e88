"""The choice of an upstream's primary: single decisions, and a seeded simulation of a cluster."""

import pytest

from lb.balance.primary import (
    LEASE_S,
    Arbiter,
    Forget,
    LocalChoice,
    Members,
    Open,
    Switch,
    Target,
    View,
    choose_primary,
)
from simulator.primaries import MUTANTS, Mutant, Row, Simulation, find_violation

THREE = Members(all=(1, 2, 3), voters=(1, 2, 3), quorum=2)


def view(text: str, mode: str = "elect", *, stop: bool = False, acked: int = 0, alone: str = "") -> View:
    """Make a view. A lower-case letter passes its check, and an upper-case one has no result yet."""
    passing = {each: (False, -1, each) for each in text if each.islower()}
    return View(mode, stop, passing, tuple(each.lower() for each in text if each.isupper()), acked, alone)


@pytest.mark.parametrize(
    ("mode", "current", "views", "expected"),
    [
        ("elect", "", "abc abc abc", "a"),
        ("elect", "", "ab ab b", "b"),  # The most votes win.
        ("elect", "b", "abc abc abc", "b"),  # There is no failback.
        ("elect", "a", "ab ab b", "a"),
        ("elect", "a", "ab b", "a"),  # Half is not enough to depose it.
        ("elect", "a", "ab b b", "b"),
        ("elect", "a", "a b c", ""),
        ("elect", "a", "Ab Ab Ab", "a"),
        ("follow", "", "a a a", "a"),
        ("follow", "", "aB aB aB", ""),  # b may also claim the role.
        ("follow", "", "ab ab ab", ""),
        ("follow", "b", "ab ab ab", "b"),
        ("follow", "c", "ab ab ab", ""),
    ],
)
def test_choice(mode: str, current: str, views: str, expected: str) -> None:
    assert choose_primary(current, [view(each, mode) for each in views.split()]) == expected


def test_election_prefers_non_backups_and_then_weight() -> None:
    ranks = {"a": (True, -9, "a"), "b": (False, -1, "b"), "c": (False, -2, "c")}
    assert choose_primary("", [View("elect", passing=ranks)]) == "c"


def test_leader_adopts_what_most_members_chose_without_a_quorum() -> None:
    views = [view("ab", alone="b"), view("ab", alone="b"), view("ab", alone="a")]
    assert choose_primary("a", views) == "b"


def test_switch_needs_reports_from_a_quorum() -> None:
    arbiter, records = Arbiter(0.0), {"db": Row("a", 1, True)}
    arbiter.on_report(1, {"db": view("b")}, 10.0)
    assert not list(arbiter.decide(records, THREE, 10.0))
    arbiter.on_report(2, {"db": view("b")}, 10.0)
    assert list(arbiter.decide(records, THREE, 10.0)) == [Switch("db", 1, "b")]


@pytest.mark.parametrize("stop", [False, True])
def test_silent_member_is_awaited_only_with_stop(stop: bool) -> None:
    arbiter, records = Arbiter(0.0), {"db": Row("b", 2, False)}
    for now, opens in ((10.0, not stop), (10.0 + LEASE_S, True)):
        for member in (1, 2):
            arbiter.on_report(member, {"db": view("b", stop=stop, acked=2)}, now)
        assert list(arbiter.decide(records, THREE, now)) == [Open("db", 2)] * opens


def test_record_is_forgotten_only_when_every_member_has_dropped_the_setting() -> None:
    arbiter, records = Arbiter(0.0), {"db": Row("a", 1, True)}
    for member in THREE.all:
        assert not list(arbiter.decide(records, THREE, 1.0))
        arbiter.on_report(member, {}, 1.0)
    assert list(arbiter.decide(records, THREE, 1.0)) == [Forget("db", 1)]


@pytest.mark.parametrize(("stop", "expected"), [(False, Target("b", True)), (True, Target())])
def test_starting_member_waits_for_a_lease_before_it_acts_alone(stop: bool, expected: Target) -> None:
    choice, record = LocalChoice(0.0, Target()), Row("b", 1, True)
    assert choice.update(record, view("ab", stop=stop), -1.0, 1.0) == Target()
    assert choice.update(record, view("ab", stop=stop), -1.0, LEASE_S) == expected


def test_simulated_clusters_keep_the_guarantees() -> None:
    runs = [Simulation(seed) for seed in range(12)]
    for run in runs:
        run.run()
    assert sum(run.switches for run in runs) > 3 * len(runs)


@pytest.mark.slow
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda each: each.name)
def test_simulation_detects(mutant: Mutant) -> None:
    assert find_violation(mutant) is not None
