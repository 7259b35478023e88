"""Membership changes in the registry, and compatibility of its serialized form."""

import pytest

from harness.registries import new_registry
from lb.registry.codec import UnknownCommandError
from lb.registry.commands import MoveMember, Outcome, RecordRole, RefusalCode
from lb.registry.members import apply_member_change, encode_member_context, find_member
from lb.registry.serialize import to_dict
from lb.registry.state import registry_from_dict, state_hash
from lb.registry.state_machine import apply
from lb.registry.values import REMOVED_MAX, Actor, ChangeStamp, Member, VoteMove, digest
from registry.harness import BY, A, json_round_trip, with_backends

ADDRESS = "10.0.0.1:9901"


def context(name: str = "", address: str = "") -> bytes:
    return encode_member_context(name, address, BY, 2_000.0)


def test_a_member_is_added_promoted_and_removed() -> None:
    registry = apply_member_change(with_backends(A), "add", 7, context("a", ADDRESS))
    assert registry.members == {7: Member(7, "a", ADDRESS, False, ChangeStamp(BY, 2, 2_000.0))}

    registry = apply_member_change(registry, "promote", 7, context())
    assert registry.members == {7: Member(7, "a", ADDRESS, True, ChangeStamp(BY, 3, 2_000.0))}

    registry = apply_member_change(registry, "remove", 7, context())
    assert (registry.members, registry.removed_members, registry.revision) == ({}, (7,), 4)


def test_duplicate_name_resolves_to_the_newer_member() -> None:
    registry = apply_member_change(new_registry(), "add", 7, context("a", ADDRESS))
    registry = apply_member_change(registry, "add", 3, context("a", "10.0.0.2:9901"))

    member = find_member(registry, "a")
    assert member is not None
    assert member.id == 3
    assert find_member(registry, "b") is None


def test_list_of_removed_member_ids_is_limited() -> None:
    registry = new_registry()
    for number in range(1, REMOVED_MAX + 3):
        registry = apply_member_change(registry, "remove", number, context())

    assert registry.removed_members == tuple(range(3, REMOVED_MAX + 3))


@pytest.mark.parametrize(
    ("what", "data"), [("rename", context()), ("add", b""), ("add", b"[]"), ("add", b"{}"), ("add", b"\xff")]
)
def test_unreadable_membership_change_raises(what: str, data: bytes) -> None:
    with pytest.raises(UnknownCommandError):
        apply_member_change(new_registry(), what, 1, data)


def test_member_entry_with_a_long_note_stays_within_its_size_limit() -> None:
    by = Actor(token="t" * 63, member="m" * 63, note="\U0001f980" * 1_000)

    assert len(encode_member_context("n" * 63, "a" * 300, by, 1e10 / 3)) < 4_096


def test_members_are_part_of_the_plain_form_and_of_the_hash() -> None:
    before = with_backends(A)
    after = apply_member_change(before, "add", 7, context("a", ADDRESS))
    after = apply_member_change(after, "remove", 8, context())

    assert registry_from_dict(json_round_trip(to_dict(after))) == after
    assert state_hash(before) != state_hash(after)


def test_a_registry_of_a_newer_level_is_not_read() -> None:
    with pytest.raises(ValueError, match="feature level 99"):
        registry_from_dict(to_dict(with_backends(A)) | {"feature_level": 99})


def test_a_member_that_moved_is_found_at_its_new_address() -> None:
    registry = apply_member_change(
        new_registry("g"), "add", 7, encode_member_context("a", "h:1", Actor(), 1.0)
    )
    move = MoveMember(member=7, address="h:2", by=Actor(member="a"), at=2.0)

    after, reply = apply(registry, move)
    again, unchanged = apply(after, move)

    assert after.members[7].address == "h:2"
    assert after.members[7].changed.by.member == "a"
    assert reply.revision == after.revision == registry.revision + 1
    assert again is after
    assert unchanged.outcome is Outcome.UNCHANGED


def test_address_change_of_an_unknown_member_is_refused() -> None:
    registry = new_registry("g")

    after, reply = apply(registry, MoveMember(member=7, address="h:2", by=Actor(), at=2.0))

    assert after is registry
    assert reply.refusal is not None
    assert reply.refusal.code is RefusalCode.NOT_FOUND


def test_incremental_hash_equals_the_hash_of_the_whole_state() -> None:
    """Members running other versions hash the state in one piece."""
    member = encode_member_context("ä", "h:1", Actor(), 1.0)
    for registry in (new_registry("g"), apply_member_change(with_backends(A), "add", 7, member)):
        assert state_hash(registry) == digest(to_dict(registry))


def test_role_is_recorded_without_a_revision_and_survives_changes_of_the_vote() -> None:
    before = apply_member_change(new_registry(), "add", 7, context("a", ADDRESS))
    record = RecordRole(member=7, role="auto", by=Actor(), at=2.0)

    registry, reply = apply(before, record)

    assert (reply.outcome, registry.revision) == (Outcome.CHANGED, before.revision)
    assert apply(registry, record)[0] is registry
    assert apply(new_registry(), record)[1].outcome is Outcome.REFUSED
    for action, votes in (("promote", True), ("demote", False)):
        registry = apply_member_change(registry, action, 7, context())
        assert (registry.members[7].voter, registry.members[7].role) == (votes, "auto")


@pytest.mark.parametrize(
    ("action", "member", "is_pending"),
    [("add", 5, True), ("remove", 4, True), ("promote", 4, False), ("remove", 2, False)],
)
def test_move_of_a_vote_lasts_until_the_number_is_restored_or_a_voter_is_removed(
    action: str, member: int, is_pending: bool
) -> None:
    registry, move = new_registry(), VoteMove(3, "c")
    for change, id_ in [*(("add", n) for n in (1, 2, 3, 4)), *(("promote", n) for n in (1, 2, 3))]:
        registry = apply_member_change(registry, change, id_, context())
    registry = apply_member_change(registry, "demote", 3, encode_member_context("c", "", Actor(), 1.0, move))
    assert registry_from_dict(to_dict(registry)).vote_move == move

    after = apply_member_change(registry, action, member, context())

    assert after.vote_move == (move if is_pending else None)
