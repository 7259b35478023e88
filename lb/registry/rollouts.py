"""
Config rollouts: atomically applies one config to all instances, without a coordinator.

Classic two-phase commit blocks if the coordinator fails between collecting the votes and announcing
the outcome. Here, as in Paxos Commit (Gray and Lamport, "Consensus on Transaction Commit", 2006),
each vote is a log entry, and every member derives the same outcome from the votes. No single
failure can therefore withhold the outcome. A missing vote is awaited until the deadline, which is
also a log entry; whichever comes first in the log wins.

The last yes vote activates the config and updates the last-applied backend lists of all its
upstreams in one revision. The state that it replaces is retained for rollback.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import ClassVar

from lb.registry import file_merge as file_view
from lb.registry.commands import ROLLOUTS, BackendChange, Code, Command, Outcome, Reply
from lb.registry.state import Registry
from lb.registry.upstream_edit import Draft, JudgedError, require_enough, require_room
from lb.registry.validate import check_said, is_name, is_text
from lb.registry.values import (
    DIGEST_LENGTH,
    ROLLOUTS_MAX,
    BackendEntry,
    By,
    Changed,
    Membership,
    Rollout,
    Stage,
    Undo,
    UpstreamEntry,
    Vote,
    said_by_key,
)
from lb.renames import public_name
from lb.support.fast_dataclass import dataclass, replace

VOTE_SECONDS_MAX = 20.0  # Deadline for all votes.
CONFIG_BYTES_MAX = 1024 * 1024  # The same as the limit for a config file.
NAME_LENGTH_MAX = 255  # Applies to the file name.
REASON_LENGTH_MAX = 4_000
CONFIRM_MIN = 1.0  # Seconds. The operator needs time to see the effect before confirming.
CONFIRM_MAX = 86_400.0
VOTERS_MAX = 1_000


@dataclass(frozen=True, slots=True, kw_only=True)
class OfferRollout(Command):
    """Start a rollout by asking all `voters` to validate a config and vote on it."""

    kind: ClassVar[str] = "offer-rollout"
    about_upstream: ClassVar[bool] = False

    upstream: str = ""
    name: str
    config: str
    voters: tuple[str, ...]
    confirm_within: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class VoteOnRollout(Command):
    """
    The vote of `by.member` on a rollout. `no` is the reason for rejection, or empty for yes.

    `digest` is the digest of the backend lists that the voter parsed from the config. The instance
    that offered the rollout also supplies the lists themselves in `says`.
    """

    kind: ClassVar[str] = "vote-on-rollout"
    about_upstream: ClassVar[bool] = False

    upstream: str = ""
    rollout: int
    no: str = ""
    digest: str = ""
    says: Membership | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class EndRollout(Command):
    """An operator's action on a rollout. `how` is "confirm", "rollback" or "release"."""

    kind: ClassVar[str] = "end-rollout"
    about_upstream: ClassVar[bool] = False

    upstream: str = ""
    rollout: int
    how: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ExpireRollout(Command):
    """
    Time out a rollout. The leader of `term` proposes this command, and it is never forwarded.

    `stage` is the stage that timed out. The command is ignored if the rollout has since left it.
    """

    kind: ClassVar[str] = "expire-rollout"
    about_upstream: ClassVar[bool] = False

    upstream: str = ""
    by: By = ROLLOUTS
    term: int
    rollout: int
    stage: Stage


RolloutCommand = OfferRollout | VoteOnRollout | EndRollout | ExpireRollout


def apply_rollout(registry: Registry, command: RolloutCommand, term: int) -> tuple[Registry, Reply]:
    """Apply a rollout command. Raise `JudgedError` if it is invalid or not currently allowed."""
    stamp = Changed(command.by, registry.revision + 1, command.at)
    match command:
        case OfferRollout():
            return _noted(registry, _offer(registry, command, stamp), stamp)
        case VoteOnRollout():
            return _vote(registry, command, stamp)
        case EndRollout():
            return _end(registry, command, stamp)
        case ExpireRollout():
            return _expire(registry, command, term, stamp)


def _offer(registry: Registry, command: OfferRollout, stamp: Changed) -> Rollout:
    _check_offer(command)
    going = registry.voting
    if going is not None:
        raise JudgedError(
            Code.ROLLOUT_UNDER_WAY,
            f"{name_of(going)} is still being validated by the instances",
            "wait for that rollout to finish; run `lb rollout status` to see its progress",
        )
    before = registry.in_force
    if before is not None and before.stage is Stage.UNCONFIRMED:
        raise JudgedError(
            Code.ROLLOUT_UNDER_WAY,
            f"{name_of(before)} is waiting for confirmation",
            "run `lb rollout confirm` or `lb rollout rollback` first",
        )
    return Rollout(
        id=stamp.revision,
        offered=stamp,
        stage=Stage.VOTING,
        name=command.name,
        config=command.config,
        votes=dict.fromkeys(command.voters),
        confirm_within=command.confirm_within,
        force=command.force,
    )


def _vote(registry: Registry, command: VoteOnRollout, stamp: Changed) -> tuple[Registry, Reply]:
    """Record a vote. The first no aborts the rollout, and the last yes commits it."""
    _check_vote(command)
    rollout, voter = _known(registry, command.rollout), command.by.member
    if rollout.stage is not Stage.VOTING or rollout.votes.get(voter) is not None:
        return _unchanged(registry)  # The rollout is already decided, or this is a duplicate vote.
    if voter not in rollout.votes:
        raise JudgedError(
            Code.INVALID,
            f"{voter} is not a voter for {name_of(rollout)}: it was not asked to validate "
            "that config",
        )
    if command.says is None and not command.no and voter == rollout.offered.by.member:
        raise JudgedError(
            Code.INVALID,
            "the instance that proposes a rollout must report its backends (those that "
            "the new config defines)",
        )
    votes = {**rollout.votes, voter: Vote(command.no, command.digest)}
    rollout = replace(rollout, votes=votes, says=command.says or rollout.says)
    if command.no:
        return _noted(
            registry, _over(rollout, Stage.ABORTED, stamp, f"{voter}: {command.no}"), stamp
        )
    if rollout.awaited:
        return _noted(registry, rollout, stamp)
    try:
        return _commit(registry, rollout, stamp)
    except JudgedError as error:
        why = error.refusal.detail
        return _noted(registry, _over(rollout, Stage.ABORTED, stamp, why), stamp)


def _commit(registry: Registry, rollout: Rollout, stamp: Changed) -> tuple[Registry, Reply]:
    """Activate the rollout and apply its backends. Raise `JudgedError` if that is not possible."""
    says = rollout.says
    assert says is not None, "internal error: the rollout's proposer has not voted"
    digest = says.digest()
    if others := [name for name, vote in rollout.votes.items() if vote and vote.digest != digest]:
        raise JudgedError(
            Code.INVALID,
            f"the config produces different backends on {', '.join(others)} than on "
            f"{rollout.offered.by.member}",
        )
    drafts = []
    for name, said in says.upstreams.items():
        draft = Draft(name, registry.upstreams.get(name), registry.granted)
        if said is not None:
            speech = file_view.Speech(said_by_key(said), says.version, stamp)
            draft.take(file_view.take_whole(draft.view, speech), stamp)
        drafts.append(draft)
    require_room(registry, drafts)
    if not rollout.force:
        for draft in drafts:
            require_enough(draft, says.active_min.get(draft.name, 0.0))
    before = registry.in_force
    rollout = replace(
        rollout,
        over=before.id
        if before
        else 0,  # The rollout that was active at the offer may have been released since.
        stage=Stage.UNCONFIRMED if rollout.confirm_within else Stage.IN_FORCE,
        since=stamp,
        says=None,
        undo={draft.name: undo for draft in drafts if (undo := _undo_of(draft))},
    )
    if before is not None:
        registry = _put(
            registry, _over(before, Stage.REPLACED, stamp, f"superseded by rollout {rollout.id}")
        )
    return _noted(registry, rollout, stamp, drafts)


def _undo_of(draft: Draft) -> Undo | None:
    """Return the data needed to roll back a draft, or None if its view is unchanged."""
    view = draft.before.view
    if view is draft.view:
        return None
    backends = draft.before.backends
    entries = (backends.get(change.key) for change in draft.changes())
    said = None if view is None else tuple(view.said.values())
    return Undo(said, tuple(entry for entry in entries if entry is not None))


def _end(registry: Registry, command: EndRollout, stamp: Changed) -> tuple[Registry, Reply]:
    rollout = _known(registry, command.rollout)
    match command.how, rollout.stage:
        case "confirm", Stage.UNCONFIRMED:
            return _noted(registry, replace(rollout, stage=Stage.IN_FORCE), stamp)
        case "confirm", Stage.IN_FORCE:
            return _unchanged(registry)
        case "rollback", Stage.VOTING:
            return _noted(
                registry, _over(rollout, Stage.ABORTED, stamp, "cancelled by an operator"), stamp
            )
        case "rollback", Stage.UNCONFIRMED | Stage.IN_FORCE:
            return _revert(registry, rollout, stamp, "rolled back by an operator")
        case "release", Stage.IN_FORCE:
            return _noted(registry, _over(rollout, Stage.RELEASED, stamp, ""), stamp)
        case _:
            action = {"rollback": "roll back", "release": "detach"}.get(command.how, command.how)
            state = public_name(rollout.stage)
            raise JudgedError(
                Code.ROLLOUT_OVER,
                f"cannot {action} {name_of(rollout)} because its state is {state}",
                "run `lb rollout status` to see which config is active",
            )


def _expire(
    registry: Registry, command: ExpireRollout, term: int, stamp: Changed
) -> tuple[Registry, Reply]:
    """Abort or revert a rollout that timed out, unless the term or stage has changed."""
    rollout = registry.rollout(command.rollout)
    if command.term != term or rollout is None or rollout.stage is not command.stage:
        return _unchanged(registry)
    if rollout.stage is Stage.UNCONFIRMED:
        why = f"the rollout was not confirmed within {rollout.confirm_within:g} s"
        return _revert(registry, rollout, stamp, why)
    if rollout.stage is not Stage.VOTING:
        return _unchanged(registry)
    why = f"{', '.join(rollout.awaited)} did not validate the config within {VOTE_SECONDS_MAX:g} s"
    return _noted(registry, _over(rollout, Stage.ABORTED, stamp, why), stamp)


def _revert(
    registry: Registry, rollout: Rollout, stamp: Changed, why: str
) -> tuple[Registry, Reply]:
    """
    Roll back to the previous config. It was valid before, so no vote or guard applies.

    Backend changes made by this rollout are reverted. Backend states, which operators set, are
    preserved, and so is anything that was written only through the API.
    """
    before = registry.rollout(rollout.over)
    if rollout.over and (before is None or not before.config):
        raise JudgedError(
            Code.ROLLOUT_OVER,
            f"cannot roll back {name_of(rollout)} because the previous config is no longer stored",
            "start a new rollout with the config that you want to restore",
        )
    drafts = [
        _undone(registry, name, undo, stamp)
        for name, undo in rollout.undo.items()
        if name in registry.upstreams
    ]
    registry = _put(registry, _over(rollout, Stage.REVERTED, stamp, why))
    if before is not None:
        back = replace(before, stage=Stage.IN_FORCE, since=stamp, ended=None, why="")
        return _noted(registry, back, stamp, drafts)
    return _noted(registry, None, stamp, drafts)


def _undone(registry: Registry, name: str, undo: Undo, stamp: Changed) -> Draft:
    draft = Draft(name, registry.upstreams[name], registry.granted)
    speech = file_view.Speech(said_by_key(undo.said or ()), 0, stamp)
    judgement = file_view.take_whole(draft.view, speech)
    draft.take(judgement, stamp)
    entries = {entry.key: entry for entry in undo.entries}
    for key, _, _ in judgement.apply:
        now, was = draft.get(key), entries.get(key)
        if now is not None and was is not None:
            draft.put(key, _as_it_was(was, draft.before.backends.get(key), stamp))
    if undo.said is None:
        draft.view = None  # The next file that lists this upstream's backends counts as the first.
    return draft


def _as_it_was(was: BackendEntry, now: BackendEntry | None, stamp: Changed) -> BackendEntry:
    if now is None:  # The backend has been removed, and its lease with it.
        return replace(was, changed=stamp, ttl=None, suspect=False, lease=0)
    return replace(now, address=was.address, weight=was.weight, backup=was.backup)


# Stateless validation


def _check_offer(command: OfferRollout) -> None:
    config, within, voters = command.config, command.confirm_within, command.voters
    sound = is_text(config, CONFIG_BYTES_MAX) and len(config.encode()) <= CONFIG_BYTES_MAX
    _require(bool(config) and sound, "a rollout must have a config of at most 1 MiB")
    _require(
        is_text(command.name, NAME_LENGTH_MAX),
        f"the file name must have at most {NAME_LENGTH_MAX} characters",
    )
    _require(
        not within or CONFIRM_MIN <= within <= CONFIRM_MAX,
        f"confirm_within must be from {CONFIRM_MIN:g} to {CONFIRM_MAX:g} seconds",
    )
    _require(
        command.by.member in voters and len(voters) <= VOTERS_MAX and all(map(is_name, voters)),
        "a rollout's voters (the instances that validate the new config) must include "
        "the instance that proposes it",
    )


def _check_vote(command: VoteOnRollout) -> None:
    fits = is_text(command.no, REASON_LENGTH_MAX) and is_text(command.digest, DIGEST_LENGTH)
    _require(fits, f"a reason must have at most {REASON_LENGTH_MAX} characters")
    for name, said in command.says.upstreams.items() if command.says else ():
        _require(is_name(name), "an upstream must have a valid name")
        if problem := check_said(said or ()):
            raise JudgedError(problem.code, problem.detail, problem.hint)


def _require(kept: bool, rule: str) -> None:
    if not kept:
        raise JudgedError(Code.INVALID, rule)


# State updates


def _noted(
    registry: Registry, rollout: Rollout | None, stamp: Changed, drafts: Iterable[Draft] = ()
) -> tuple[Registry, Reply]:
    """Store the updated rollout and its backend changes in one revision."""
    changes: list[BackendChange] = []
    upstreams: dict[str, UpstreamEntry] = {}
    for draft in drafts:
        seen = draft.changes()
        upstreams[draft.name] = draft.finish(seen, stamp)
        changes += [replace(change, upstream=draft.name) for change in seen]
    if rollout is not None:
        registry = _put(registry, rollout)
    after = replace(
        registry,
        revision=stamp.revision,
        upstreams={**registry.upstreams, **upstreams} if upstreams else registry.upstreams,
        rollouts=_tidied(registry.rollouts),
    )
    return after, Reply(Outcome.CHANGED, stamp.revision, changes=tuple(changes))


def _put(registry: Registry, rollout: Rollout) -> Registry:
    others = [each for each in registry.rollouts if each.id != rollout.id]
    ordered = sorted([*others, rollout], key=lambda each: each.id)
    return replace(registry, rollouts=tuple(ordered))


def _tidied(rollouts: tuple[Rollout, ...]) -> tuple[Rollout, ...]:
    """Drop the oldest rollouts, and the configs that are no longer needed for rollback."""
    needed = {each.id for each in rollouts if each.is_active or each.stage is Stage.VOTING}
    needed |= {each.over for each in rollouts if each.is_active}
    surplus = len(rollouts) - ROLLOUTS_MAX
    old = {each.id for each in rollouts if each.id not in needed}
    gone = set(sorted(old)[: max(surplus, 0)])
    return tuple(
        each if each.id in needed else replace(each, config="", says=None, undo={})
        for each in rollouts
        if each.id not in gone
    )


def _over(rollout: Rollout, stage: Stage, stamp: Changed, why: str) -> Rollout:
    return replace(rollout, stage=stage, ended=stamp, why=why)


def _known(registry: Registry, id_: int) -> Rollout:
    if rollout := registry.rollout(id_):
        return rollout
    raise JudgedError(
        Code.NOT_FOUND,
        f"rollout {id_} does not exist",
        "run `lb rollout history` to list recent rollouts",
    )


def _unchanged(registry: Registry) -> tuple[Registry, Reply]:
    return registry, Reply(Outcome.UNCHANGED, registry.revision)


def unsettled(registry: Registry, goes_by: int, failed: int | None) -> int | None:
    """
    Return the rollout that an instance must switch to, 0 for its own file, or None if current.

    `goes_by` is the rollout that the instance uses now. `failed` is one that it failed to load,
    which is not retried, although a later rollout is tried.
    """
    wanted = registry.in_force.id if registry.in_force else 0
    return None if wanted in (goes_by, failed) else wanted


def about_rollout(command: Command, registry: Registry) -> Rollout | None:
    """Return the rollout that a command affected, or None. `registry` is the state after it."""
    match command:
        case OfferRollout():
            return registry.rollout(registry.revision)
        case VoteOnRollout() | EndRollout() | ExpireRollout():
            return registry.rollout(command.rollout)
        case _:
            return None


def name_of(rollout: Rollout) -> str:
    """Describe a rollout for messages, with its ID, file name and author."""
    by = rollout.offered.by
    whose = f"{by.token} on {by.member}" if by.token else by.member
    return f"rollout {rollout.id} ({rollout.name}, by {whose})"
