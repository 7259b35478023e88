"""Who founds, who joins, who waits: every case of a first start, by one rule."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.control.group.formation import (
    Decision,
    FoundGroup,
    Join,
    Wait,
    WhoReply,
    decide,
    next_address,
)

LISTED = {"a": "h1:1", "b": "h2:1", "c": "h3:1"}
EMPTY = {address: WhoReply(name) for name, address in LISTED.items()}


def without(name: str) -> dict[str, WhoReply]:
    return {address: answer for address, answer in EMPTY.items() if answer.name != name}


def test_the_one_whose_name_sorts_first_founds_when_all_others_are_empty() -> None:
    assert decide("a", LISTED, (), without("a")) == FoundGroup()


def test_after_all_logs_were_lost_who_remembers_most_founds() -> None:
    known = {"a": 5, "b": 70, "c": 7}
    answers = {at: WhoReply(name, knows=("g", known[name])) for name, at in LISTED.items()}

    assert decide("b", LISTED, (), answers, 70) == FoundGroup()
    for name in "ac":
        decision = decide(name, LISTED, (), answers, known[name])
        assert isinstance(decision, Wait)
        assert decision.for_ == ("b",)


def test_the_others_wait_for_it() -> None:
    decision = decide("b", LISTED, (), without("b"))

    assert isinstance(decision, Wait)
    assert decision.for_ == ("a",)


def test_nobody_founds_while_one_listed_member_is_silent() -> None:
    answers = {"h2:1": WhoReply("b")}

    assert decide("a", LISTED, (), answers) == Wait(("c",))


def test_a_held_group_is_joined_even_if_others_are_silent() -> None:
    answers = {"h2:1": WhoReply("b", group="g", leader="h2:1")}

    assert decide("a", LISTED, (), answers) == Join("g", "h2:1")


def test_a_group_without_a_leader_is_waited_for_and_never_founded_anew() -> None:
    answers = {"h2:1": WhoReply("b", group="g"), "h3:1": WhoReply("c")}

    assert isinstance(decide("a", LISTED, (), answers), Wait)


def test_a_group_is_found_by_an_address_to_join_as_well() -> None:
    assert decide("z", {}, ("h9:1",), {"h9:1": WhoReply("x", "g", "h8:1")}) == Join("g", "h8:1")


def test_who_is_only_to_join_never_founds() -> None:
    decision = decide("z", {}, ("h9:1",), {"h9:1": WhoReply("x")})

    assert isinstance(decision, Wait)
    assert decision.for_ == ("h9:1",)


def test_two_groups_are_named_and_how_to_wipe_one() -> None:
    answers = {"h2:1": WhoReply("b", "g", "h2:1"), "h3:1": WhoReply("c", "k", "h3:1")}

    decision = decide("a", LISTED, (), answers)

    assert isinstance(decision, Wait)
    assert "b (h2:1) is in cluster g" in decision.why
    assert "c (h3:1) is in cluster k" in decision.why
    assert "remove raft/" in decision.why


def test_an_address_where_somebody_else_answers_is_not_taken_for_a_member() -> None:
    answers = {**without("a"), "h3:1": WhoReply("d")}

    decision = decide("a", LISTED, (), answers)

    assert isinstance(decision, Wait)
    assert 'but that instance is named "d"' in decision.why


def test_who_is_not_listed_founds_nothing() -> None:
    decision = decide("z", LISTED, (), EMPTY)

    assert isinstance(decision, Wait)
    assert '"z" is not listed in cluster.members' in decision.why


def test_an_instance_that_lists_itself_alone_founds() -> None:
    assert decide("a", {"a": "h1:1"}, (), {}) == FoundGroup()


@given(st.dictionaries(st.sampled_from(sorted(LISTED)), st.booleans()))
def test_at_most_one_of_them_ever_founds_and_only_if_all_are_heard(heard: dict[str, bool]) -> None:
    def decision_of(own: str) -> Decision:
        answers = {LISTED[name]: WhoReply(name) for name, up in heard.items() if up and name != own}
        return decide(own, LISTED, (), answers)

    founders = [own for own in LISTED if decision_of(own) == FoundGroup()]

    assert founders in ([], ["a"])
    if founders:
        assert heard.get("b")
        assert heard.get("c")


@pytest.mark.parametrize(
    ("last", "reached", "next_one"),
    [
        ("", False, "agreed"),
        ("agreed", False, "told"),  # All have moved, and nobody could tell the others.
        ("told", False, "agreed"),  # Or it is our file that is old.
        ("told", True, "told"),
        ("of before", True, "agreed"),
    ],
)
def test_a_member_is_looked_for_where_the_group_and_where_the_file_has_it(
    last: str, reached: bool, next_one: str
) -> None:
    assert next_address("agreed", "told", last, reached=reached) == next_one
