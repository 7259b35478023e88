"""The first-start decision: bootstrap, join or wait."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.cluster.membership.bootstrap import (
    CreateCluster,
    Decision,
    JoinCluster,
    WaitForPeers,
    choose_peer_address,
    decide_join_or_bootstrap,
)
from lb.cluster.membership.calls import IdentityReport, RegistryVersion

LISTED = {"a": "h1:1", "b": "h2:1", "c": "h3:1"}
EMPTY = {address: IdentityReport(name) for name, address in LISTED.items()}


def without(name: str) -> dict[str, IdentityReport]:
    return {address: reply for address, reply in EMPTY.items() if reply.name != name}


def test_first_name_bootstraps_if_all_others_are_empty() -> None:
    assert decide_join_or_bootstrap("a", LISTED, (), without("a")) == CreateCluster()


def test_member_with_the_newest_state_bootstraps_after_log_loss() -> None:
    known = {"a": 5, "b": 70, "c": 7}
    replies = {
        at: IdentityReport(name, last_good=RegistryVersion("g", known[name])) for name, at in LISTED.items()
    }

    assert decide_join_or_bootstrap("b", LISTED, (), replies, 70) == CreateCluster()
    for name in "ac":
        decision = decide_join_or_bootstrap(name, LISTED, (), replies, known[name])
        assert isinstance(decision, WaitForPeers)
        assert decision.awaited == ("b",)


def test_other_members_wait_for_the_bootstrap() -> None:
    decision = decide_join_or_bootstrap("b", LISTED, (), without("b"))

    assert isinstance(decision, WaitForPeers)
    assert decision.awaited == ("a",)


def test_no_bootstrap_while_a_listed_member_is_unresponsive() -> None:
    replies = {"h2:1": IdentityReport("b")}

    assert decide_join_or_bootstrap("a", LISTED, (), replies) == WaitForPeers(("c",))


def test_existing_cluster_is_joined_despite_unresponsive_members() -> None:
    replies = {"h2:1": IdentityReport("b", cluster="g", leader_address="h2:1")}

    assert decide_join_or_bootstrap("a", LISTED, (), replies) == JoinCluster("g", "h2:1")


def test_leaderless_cluster_is_awaited_and_not_bootstrapped_again() -> None:
    replies = {"h2:1": IdentityReport("b", cluster="g"), "h3:1": IdentityReport("c")}

    assert isinstance(decide_join_or_bootstrap("a", LISTED, (), replies), WaitForPeers)


def test_cluster_is_also_found_through_a_join_address() -> None:
    assert decide_join_or_bootstrap(
        "z", {}, ("h9:1",), {"h9:1": IdentityReport("x", "g", "h8:1")}
    ) == JoinCluster("g", "h8:1")


def test_join_only_instance_never_bootstraps() -> None:
    decision = decide_join_or_bootstrap("z", {}, ("h9:1",), {"h9:1": IdentityReport("x")})

    assert isinstance(decision, WaitForPeers)
    assert decision.awaited == ("h9:1",)


def test_two_clusters_are_reported_with_a_hint_to_wipe_one() -> None:
    replies = {"h2:1": IdentityReport("b", "g", "h2:1"), "h3:1": IdentityReport("c", "k", "h3:1")}

    decision = decide_join_or_bootstrap("a", LISTED, (), replies)

    assert isinstance(decision, WaitForPeers)
    assert "b (h2:1) is in cluster g" in decision.reason
    assert "c (h3:1) is in cluster k" in decision.reason
    assert "remove raft/" in decision.reason


def test_address_with_the_wrong_identity_does_not_count_as_a_member() -> None:
    replies = {**without("a"), "h3:1": IdentityReport("d")}

    decision = decide_join_or_bootstrap("a", LISTED, (), replies)

    assert isinstance(decision, WaitForPeers)
    assert 'but that instance is named "d"' in decision.reason


def test_unlisted_instance_does_not_bootstrap() -> None:
    decision = decide_join_or_bootstrap("z", LISTED, (), EMPTY)

    assert isinstance(decision, WaitForPeers)
    assert '"z" is not listed in cluster.members' in decision.reason


def test_instance_that_lists_only_itself_bootstraps() -> None:
    assert decide_join_or_bootstrap("a", {"a": "h1:1"}, (), {}) == CreateCluster()


@given(st.dictionaries(st.sampled_from(sorted(LISTED)), st.booleans()))
def test_at_most_one_member_bootstraps_and_only_if_all_respond(responded: dict[str, bool]) -> None:
    def decision_of(own: str) -> Decision:
        replies = {LISTED[name]: IdentityReport(name) for name, up in responded.items() if up and name != own}
        return decide_join_or_bootstrap(own, LISTED, (), replies)

    founders = [own for own in LISTED if decision_of(own) == CreateCluster()]

    assert founders in ([], ["a"])
    if founders:
        assert responded.get("b")
        assert responded.get("c")


@pytest.mark.parametrize(
    ("last", "reached", "next_one"),
    [
        ("", False, "agreed"),
        ("agreed", False, "told"),  # All addresses changed, and no member could announce it.
        ("told", False, "agreed"),  # Or the local config is the outdated one.
        ("told", True, "told"),
        ("of before", True, "agreed"),
    ],
)
def test_member_is_dialled_at_registry_and_configured_addresses(
    last: str, reached: bool, next_one: str
) -> None:
    assert choose_peer_address("agreed", "told", last, reached=reached) == next_one
