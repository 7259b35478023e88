"""The rollout state machine: vote sequences, and invariants for any order of commands."""

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from harness.registries import new_registry
from lb.model import State
from lb.registry.commands import BackendFields, Command, Outcome, RefusalCode
from lb.registry.expiry_timers import LeaderTimers
from lb.registry.rollouts import VOTE_TIMEOUT_S, EndRollout, ExpireRollout, ProposeRollout, VoteOnRollout
from lb.registry.state import Registry, state_hash
from lb.registry.state_machine import apply
from lb.registry.values import ROLLOUTS_MAX, Actor, DeclaredBackends, FileBackend, Rollout, RolloutState
from registry.harness import (
    A,
    B,
    C,
    app,
    apply_accepted,
    check,
    first_file,
    patch,
    put,
    refusal_code,
    remove,
    with_backends,
)

TERM = 3
CONFIG = 'listener.web.address = ":8080"'


def file_declaring(*addresses: str, **more: Any) -> DeclaredBackends:
    return DeclaredBackends({"app": tuple(map(FileBackend, addresses))}, **more)


def offer(member: str = "a", **more: Any) -> ProposeRollout:
    fields: dict[str, Any] = {"name": "new.toml", "config": CONFIG, "voters": ("a", "b", "c")}
    return ProposeRollout(by=Actor("ops", member), at=9.0, **fields | more)


def yes(registry: Registry, member: str, what: DeclaredBackends | None = None) -> VoteOnRollout:
    what = what or file_declaring(A, B)
    reported = what if member == "a" else None
    return vote(registry, member, digest=what.digest(), declared=reported)


def vote(registry: Registry, member: str, **more: Any) -> VoteOnRollout:
    return VoteOnRollout(
        rollout=registry.rollouts[-1].id, by=Actor(member=member, source="rollout"), at=10.0, **more
    )


def end(registry: Registry, how: str) -> EndRollout:
    return EndRollout(rollout=registry.rollouts[-1].id, action=how, by=Actor("ops", "b"), at=11.0)


def expire(registry: Registry, state: RolloutState, term: int = TERM) -> ExpireRollout:
    return ExpireRollout(rollout=registry.rollouts[-1].id, state=state, term=term, at=12.0)


def play(registry: Registry, script: str, what: DeclaredBackends | None = None) -> Registry:
    """Apply a script of one word per command; a trailing `!` marks an expected refusal."""
    for word in script.split():
        bare = word.rstrip("!")
        command: Command
        match bare:
            case "offer":
                command = offer()
            case "trial":
                command = offer(confirm_within=60.0)
            case "a" | "b" | "c" | "d":
                command = yes(registry, bare, what)
            case "-a" | "-b" | "-c":
                command = vote(registry, bare[1], rejection="no certificate")
            case "late-vote":
                command = expire(registry, RolloutState.VOTING)
            case "unconfirmed":
                command = expire(registry, RolloutState.UNCONFIRMED)
            case _:
                command = end(registry, bare)
        before = registry
        registry, reply = apply(registry, command, TERM)
        check(before, registry, reply)
        assert (reply.outcome is Outcome.REFUSED) == word.endswith("!"), (word, reply.refusal)
        assert len([each for each in registry.rollouts if each.state is RolloutState.VOTING]) <= 1
        assert len([each for each in registry.rollouts if each.is_active]) <= 1
    return registry


@pytest.mark.parametrize(
    ("script", "state", "why"),
    [
        ("offer a b", RolloutState.VOTING, ""),
        ("offer a b c", RolloutState.ACTIVE, ""),
        ("offer c b a", RolloutState.ACTIVE, ""),  # The proposer may vote last.
        ("offer a -b", RolloutState.ABORTED, "b: no certificate"),
        ("offer a -b c", RolloutState.ABORTED, "b: no certificate"),  # One rejection aborts immediately.
        ("offer a a a", RolloutState.VOTING, ""),  # A repeated vote counts once.
        ("offer a -a b c", RolloutState.ACTIVE, ""),  # A member's first vote counts.
        ("offer d! a b c", RolloutState.ACTIVE, ""),  # d is not a participant.
        ("offer a b late-vote", RolloutState.ABORTED, "c did not validate the config within 20 s"),
        ("offer a b late-vote c", RolloutState.ABORTED, "c did not validate the config within 20 s"),
        ("offer a b c late-vote", RolloutState.ACTIVE, ""),  # The last vote arrived in time.
        ("offer offer! a b c", RolloutState.ACTIVE, ""),
        ("offer rollback a b c", RolloutState.ABORTED, "cancelled by an operator"),
        ("offer confirm!", RolloutState.VOTING, ""),
        ("trial a b c", RolloutState.UNCONFIRMED, ""),
        ("trial a b c late-vote", RolloutState.UNCONFIRMED, ""),  # The timeout was for an earlier state.
        ("trial a b c offer!", RolloutState.UNCONFIRMED, ""),
        ("trial a b c detach!", RolloutState.UNCONFIRMED, ""),
        ("trial a b c confirm confirm unconfirmed", RolloutState.ACTIVE, ""),
        ("trial a b c unconfirmed", RolloutState.REVERTED, "the rollout was not confirmed within 60 s"),
        (
            "trial a b c unconfirmed confirm!",
            RolloutState.REVERTED,
            "the rollout was not confirmed within 60 s",
        ),
        ("offer a b c rollback", RolloutState.REVERTED, "rolled back by an operator"),
        ("offer a b c rollback rollback!", RolloutState.REVERTED, "rolled back by an operator"),
        ("offer a b c detach", RolloutState.DETACHED, ""),
        ("offer a b c detach rollback!", RolloutState.DETACHED, ""),
    ],
)
def test_vote_sequence_leads_to_the_expected_stage(script: str, state: RolloutState, why: str) -> None:
    registry = play(with_backends(A), script)
    rollout = registry.rollouts[-1]
    assert (rollout.state, rollout.reason) == (state, why)
    assert (rollout.ended is None) == (rollout.is_active or state is RolloutState.VOTING)
    retained = state in (RolloutState.VOTING, RolloutState.UNCONFIRMED, RolloutState.ACTIVE)
    assert bool(rollout.config) == retained, "a config that no instance uses is not stored"


def test_rollout_activates_and_updates_the_view_in_one_revision() -> None:
    before = play(with_backends(A, C), "offer a b")
    after = play(before, "c")
    assert after.revision == before.revision + 1
    assert set(app(before).backends) == {A, C}
    assert set(app(after).backends) == {A, B}
    view = app(after).last_applied
    assert view is not None
    assert set(view.declared) == {A, B}
    assert after.active_rollout is not None
    assert after.active_rollout.activated is not None
    assert after.active_rollout.activated.revision == after.revision == app(after).revision


def test_rollout_that_would_empty_an_upstream_is_aborted() -> None:
    start = apply_accepted(with_backends(A, B), patch(A, BackendFields(state=State.DISABLED)))
    registry = play(start, "offer a b c", file_declaring(A))
    assert registry.rollouts[-1].state is RolloutState.ABORTED
    assert registry.rollouts[-1].reason == "app would be left without an active backend"
    assert registry.upstreams == start.upstreams
    forced, _ = apply(start, offer(force=True))
    assert play(forced, "a b c", file_declaring(A)).active_rollout is not None


def test_active_min_is_taken_from_the_new_config() -> None:
    registry = play(with_backends(A, B, C), "offer a b c", file_declaring(A, active_min={"app": 0.9}))
    assert "below active_min = 0.9" in registry.rollouts[-1].reason


def test_abort_reason_names_the_instance_with_different_backends() -> None:
    registry = play(with_backends(A), "offer a b")
    registry, _ = apply(registry, vote(registry, "c", digest=file_declaring(C).digest()))
    assert registry.rollouts[-1].reason == "the config produces different backends on c than on a"


def test_proposer_must_supply_the_backend_lists() -> None:
    registry = play(with_backends(A), "offer")
    assert (
        refusal_code(registry, vote(registry, "a", digest=file_declaring(A).digest())) is RefusalCode.INVALID
    )


@pytest.mark.parametrize(
    "wrong",
    [
        {"config": ""},
        {"config": "x" * 1024 * 1024 + "x"},
        {"config": "ä" * 1024 * 600},
        {"config": "\ud800"},
        {"name": "x" * 256},
        {"voters": ()},
        {"voters": ("b", "c")},
        {"voters": ("a", "..")},
        {"confirm_within": 0.5},
        {"confirm_within": 1e9},
        {"confirm_within": float("nan")},
    ],
    ids=str,
)
def test_invalid_offer_is_refused(wrong: dict[str, Any]) -> None:
    assert refusal_code(with_backends(A), offer(**wrong)) is RefusalCode.INVALID


def test_backends_are_as_they_were_after_a_revert() -> None:
    start = apply_accepted(
        with_backends(A, B),
        patch(A, BackendFields(state=State.DRAINING, labels={"rack": "7"})),
        patch(B, BackendFields(weight=5)),
    )
    changed = DeclaredBackends({"app": (FileBackend(B, weight=9), FileBackend(C))})
    there = play(start, "trial a b c", changed)
    assert {key: each.weight for key, each in app(there).backends.items()} == {B: 9, C: 1}
    back = play(there, "unconfirmed")
    assert back.revision == there.revision + 1
    was, now = app(start).backends, app(back).backends
    assert {key: replace(each, changed=was[key].changed) for key, each in now.items()} == was
    assert back.active_rollout is None


def test_revert_restores_an_upstream_that_had_no_file_backends() -> None:
    """Otherwise reverted backends would keep serving and the next file would look outdated."""
    back = play(new_registry(), "offer a b c rollback", file_declaring(C))
    assert (app(back).backends, app(back).last_applied) == ({}, None)
    assert set(app(apply_accepted(back, first_file(A))).backends) == {A}


def test_backend_drained_during_a_rollout_stays_drained_after_a_revert() -> None:
    changed = DeclaredBackends({"app": (FileBackend(A), FileBackend(B, weight=9))})
    there = play(with_backends(A, B), "offer a b c", changed)
    drained = apply_accepted(there, patch(B, BackendFields(state=State.DRAINING)))

    reverted = app(play(drained, "rollback")).backends[B]

    assert (reverted.weight, reverted.state) == (1, State.DRAINING)


def test_revert_needs_no_votes_and_keeps_api_changes() -> None:
    there = play(with_backends(A, B), "offer a b c", file_declaring(B))
    there = apply_accepted(there, remove(B, force=True), put(C))
    back = play(there, "rollback")
    assert set(app(back).backends) == {A, C}


def test_revert_is_limited_to_retained_rollouts() -> None:
    registry = play(with_backends(A), "offer a b c offer a b c offer a b c")
    first, second, third = registry.rollouts
    assert (first.config, second.config, third.config) == ("", CONFIG, CONFIG)
    assert second.state is RolloutState.REPLACED
    registry = play(registry, "rollback")
    assert registry.active_rollout is not None
    assert registry.active_rollout.id == second.id
    gone = EndRollout(rollout=second.id, action="rollback", by=Actor("ops", "a"), at=1.0)
    assert refusal_code(registry, gone) is RefusalCode.ROLLOUT_FINISHED


def test_revert_targets_the_rollout_active_at_commit_time() -> None:
    registry = play(with_backends(A), "offer a b c trial")
    first, second = registry.rollouts
    detach = EndRollout(rollout=first.id, action="detach", by=Actor("ops", "a"), at=1.0)
    registry = play(apply_accepted(registry, detach), "a b c unconfirmed")
    assert registry.rollouts[-1].id == second.id
    assert registry.rollouts[-1].state is RolloutState.REVERTED
    assert registry.active_rollout is None


def test_history_keeps_the_newest_rollouts_and_the_active_one() -> None:
    registry = play(with_backends(A), "offer a b c " + "offer -a " * (ROLLOUTS_MAX + 5))
    assert len(registry.rollouts) == ROLLOUTS_MAX
    assert registry.active_rollout is registry.rollouts[0]


def test_timeout_from_a_former_leader_is_ignored() -> None:
    registry = play(with_backends(A), "trial a b c")
    after, reply = apply(registry, expire(registry, RolloutState.UNCONFIRMED, term=TERM - 1), TERM)
    assert reply.outcome is Outcome.UNCHANGED
    assert after is registry


def test_timeouts_use_the_leaders_clock() -> None:
    clocks = LeaderTimers()

    def due(registry: Registry, now: float) -> list[RolloutState]:
        ends = clocks.expiry_commands(registry, now, "a", now)
        return [each.state for each in ends if isinstance(each, ExpireRollout)]

    clocks.update_term(TERM, with_backends(A), 0.0, 0.0)
    voting = play(with_backends(A), "trial a b")
    assert due(voting, 100.0) == []
    assert due(voting, 100.0 + VOTE_TIMEOUT_S) == [RolloutState.VOTING]
    trial = play(voting, "c")
    assert due(trial, 130.0) == [], "another wait, another time"
    clocks.update_term(TERM + 1, trial, 185.0, 0.0)
    assert due(trial, 191.0) == [], "a new leader gives it all its time"
    assert due(trial, 246.0) == [RolloutState.UNCONFIRMED]
    assert due(play(trial, "confirm"), 900.0) == []


VOTES = ("a", "b", "c", "-a", "-b", "-c")
TIMES = ("late-vote", "unconfirmed")
WORDS = st.sampled_from(["offer", "trial", *VOTES, *TIMES, "confirm", "rollback", "detach"])


@given(st.lists(WORDS, max_size=25))
def test_rollout_invariants_hold_in_any_order(words: list[str]) -> None:
    """At most one rollout is active and one is in voting; activation needs every vote."""
    registry = play(with_backends(A), "offer")
    for word in words:
        try:
            registry = play(registry, word)
        except AssertionError:
            registry = play(registry, word + "!")
        for rollout in registry.rollouts:
            if rollout.activated is not None:
                assert all(vote is not None and not vote.rejection for vote in rollout.votes.values())
        if (active_rollout := registry.active_rollout) is not None:
            assert_retained(registry, active_rollout)


def assert_retained(registry: Registry, rollout: Rollout) -> None:
    assert rollout.config
    before = [each for each in registry.rollouts if each.id == rollout.replaces]
    assert all(each.state is not RolloutState.ABORTED for each in before)


def test_the_state_hash_covers_the_stage_of_a_rollout_but_not_the_wording_of_its_reason() -> None:
    registry = play(with_backends(A), "offer a b late-vote")
    [rollout] = registry.rollouts
    assert rollout.reason

    reworded = replace(registry, rollouts=(replace(rollout, reason="old wording"),))
    reverted = replace(registry, rollouts=(replace(rollout, state=RolloutState.REVERTED),))

    assert state_hash(reworded) == state_hash(registry) != state_hash(reverted)
