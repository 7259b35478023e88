"""
The replicated state machine: applies a command and returns the next registry and a reply.

The result depends only on the state and the command, never on a clock, a random source or the disk,
so it is the same on every member. An invalid command is refused and has no effect; no command
raises an exception.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

from lb.model import State
from lb.registry import file_merge as file_view
from lb.registry import timed_changes as intents
from lb.registry.blocks import BlockClient, block_client
from lb.registry.commands import (
    ApplyFile,
    BackendChange,
    Code,
    Command,
    EndIntents,
    ExpireLeases,
    Fields,
    MoveMember,
    Outcome,
    PatchBackend,
    PatchUpstream,
    PutBackend,
    RaiseLevel,
    Refusal,
    RemoveBackend,
    RemoveUpstream,
    RenewLease,
    Reply,
    Restore,
    SetElection,
    SyncFile,
    digest_of_command,
)
from lb.registry.idempotency import BACKEND_LENGTH_MAX, RecordedAnswer
from lb.registry.lease_expiry import judge_due
from lb.registry.locks import EndLocks, ReleaseLock, TakeLock, apply_to_locks, take_again
from lb.registry.migration import MoveRegistry, move, refuse_moved
from lb.registry.purges import PurgeCache, purge_cache
from lb.registry.restore import is_ours, restore
from lb.registry.revision_bump import Renumber, renumber, stamped_anew
from lb.registry.rollouts import (
    EndRollout,
    ExpireRollout,
    OfferRollout,
    VoteOnRollout,
    apply_rollout,
)
from lb.registry.serialize import from_plain, to_plain
from lb.registry.splits import SetSplit, set_split
from lb.registry.state import Registry
from lb.registry.upstream_edit import Draft, JudgedError, require_enough, require_room
from lb.registry.validate import LABELS_MAX, check_command, is_name
from lb.registry.values import BackendEntry, Changed, Source, UpstreamEntry, said_by_key
from lb.support.fast_dataclass import replace

ENCODE = json.JSONEncoder(separators=(",", ":"), check_circular=False).encode


def apply(registry: Registry, command: Command, term: int = 0) -> tuple[Registry, Reply]:
    """
    Apply one command. `term` is the term of its log entry.

    If nothing changed, the same registry object is returned. If the command has an idempotency key,
    its result is recorded, even if it is a refusal. Otherwise a late duplicate of a refused command
    could succeed after its sender had given up.
    """
    if registry.moved and not isinstance(command, MoveRegistry):
        return registry, refuse_moved(registry)  # Not recorded: it may be retried in the new store.
    if command.idempotency_key is None:
        return _apply_once(registry, command, term)
    key = command.answer_key
    answer = registry.answers.get(key)
    if answer is not None:
        return registry, _answer_again(registry, command, answer)
    after, reply = _apply_once(registry, command, term)
    if reply.refusal is not None and reply.refusal.code is Code.INVALID:
        return (
            after,
            reply,
        )  # Not recorded: a retry is refused again anyway, and the key itself may be invalid.
    answers = registry.answers.with_answer(key, _answer(command, reply))
    return replace(after, answers=answers), reply


def _apply_once(registry: Registry, command: Command, term: int) -> tuple[Registry, Reply]:
    try:
        if refusal := check_command(command):
            raise JudgedError(refusal.code, refusal.detail, refusal.hint)
        if done := _apply_apart(registry, command, term):
            return done
        match command:
            case ExpireLeases():
                drafts = _expire(registry, command, term)
            case EndIntents():
                drafts = list(_end_intents(registry, command))
            case _:
                drafts = [_draft(registry, command)]
        return _settle(registry, command, drafts)
    except JudgedError as error:
        return registry, Reply(Outcome.REFUSED, registry.revision, refusal=error.refusal)


def _apply_apart(registry: Registry, command: Command, term: int) -> tuple[Registry, Reply] | None:
    """Apply a command that has a dedicated handler. Return None for any other command."""
    match command:
        case TakeLock() | ReleaseLock() | EndLocks():
            return apply_to_locks(registry, command, term)
        case OfferRollout() | VoteOnRollout() | EndRollout() | ExpireRollout():
            return apply_rollout(registry, command, term)
        case _:
            apart = APART.get(type(command))
            return apart and apart(registry, command)


def _draft(registry: Registry, command: Command) -> Draft:
    stamp = Changed(command.by, registry.revision + 1, command.at)
    upstream = registry.upstreams.get(command.upstream)
    if upstream is None and not isinstance(command, ApplyFile | SyncFile):
        raise _unknown_upstream(command)
    draft = Draft(command.upstream, upstream, registry.granted)
    match command:
        case PutBackend():
            _put(draft, command, stamp)
        case PatchBackend():
            _require_match(command, draft.before, command.key)
            _edit(draft, command.key, command.fields, command.at, command.lasts)
            draft.about = command.key
        case RemoveBackend():
            _require_match(command, draft.before, command.key)
            _edit(draft, command.key, None, command.at)
        case PatchUpstream():
            _require_match(command, draft.before, None)
            for key, fields in command.edits:
                _edit(draft, key, fields, command.at)
        case RenewLease():
            _require_match(command, draft.before, command.key)
            _renew(draft, command.key)
        case ApplyFile():
            _take_file(draft, command, stamp)
        case SyncFile():
            speech = file_view.Speech(said_by_key(command.said), command.version, stamp)
            draft.take(file_view.take_whole(draft.view, speech), stamp)
        case _:
            raise AssertionError(
                "internal error: the backend registry has no handler for the command "
                f"{command.kind}"
            )
    return draft


def _put(draft: Draft, command: PutBackend, stamp: Changed) -> None:
    key, fields = command.key, command.fields
    before = draft.get(key)
    if command.if_none_match and before is not None:
        raise JudgedError(
            Code.PRECONDITION_FAILED, f"backend {key} already exists in upstream {command.upstream}"
        )
    _require_match(command, draft.before, key)
    address = fields.address or (before.address if before else key)
    _require_address(key, address)
    entry = BackendEntry(
        address=address,
        changed=before.changed if before else stamp,
        name=None if address == key else key,
        weight=1 if fields.weight is None else fields.weight,
        # Keep the state unless specified, so that re-registering does not undo a drain.
        state=fields.state or (before.state if before else State.ACTIVE),
        backup=bool(fields.backup),
        source=Source.API,
        labels={name: value for name, value in (fields.labels or {}).items() if value is not None},
        networks=command.networks,
    )
    if before is not None and fields.state is None:
        # A temporary override of the state continues. The other fields become permanent.
        entry = replace(entry, until=before.until, back=before.back)
        entry = intents.settle(entry, ("weight", "backup"))
    draft.put(key, _leased(draft, entry, fields.ttl or 0.0))
    draft.about = key


def _leased(draft: Draft, entry: BackendEntry, ttl: float) -> BackendEntry:
    """
    Return the backend with a new lease, or with no lease if `ttl` is 0.

    The lease gets a new generation even if nothing else changes, so that an expiry already proposed
    for the previous lease cannot end this one.
    """
    if not ttl:
        return replace(entry, ttl=None, suspect=False, lease=0) if entry.ttl else entry
    return replace(entry, ttl=float(ttl), suspect=False, lease=draft.grant())


def _edit(
    draft: Draft, key: str, fields: Fields | None, at: float, lasts: float | None = None
) -> None:
    """Change an existing backend, or remove it if `fields` is None."""
    before = _present(draft, key)
    if fields is None:
        draft.put(key, None)
        return
    address = fields.address or before.address
    _require_address(key, address)
    merged = {**before.labels, **(fields.labels or {})}
    labels = {name: value for name, value in merged.items() if value is not None}
    if len(labels) > LABELS_MAX:
        raise JudgedError(Code.TOO_MANY, f"a backend can have at most {LABELS_MAX} labels")
    entry = replace(
        before,
        address=address,
        weight=before.weight if fields.weight is None else fields.weight,
        state=fields.state or before.state,
        backup=before.backup if fields.backup is None else fields.backup,
        labels=labels,
        networks=before.networks if address == before.address else None,
    )
    if lasts is None:
        entry = intents.settle(entry, to_plain(fields))
    else:
        entry = intents.begin(before, entry, fields, at + lasts)
    draft.put(key, entry if fields.ttl is None else _leased(draft, entry, fields.ttl))


def _renew(draft: Draft, key: str) -> None:
    before = _present(draft, key)
    if before.ttl is None:
        raise JudgedError(
            Code.NOT_FOUND,
            f"backend {key} has no lease to renew because it has no ttl",
            'register the backend again with a "ttl"',
        )
    draft.put(key, _leased(draft, before, before.ttl))
    draft.about = key


def _present(draft: Draft, key: str) -> BackendEntry:
    entry = draft.get(key)
    if entry is None:
        raise JudgedError(
            Code.NOT_FOUND,
            f"upstream {draft.name} has no backend {key}",
            f"run `lb backend list {draft.name}` to list its backends",
        )
    return entry


def _require_address(key: str, address: str) -> None:
    """Require that a backend's key is either a name with a separate address, or its address."""
    if not is_name(key) and address != key:
        raise JudgedError(
            Code.INVALID,
            f"the address of {key} cannot be changed because the backend has no name",
            "remove the backend and add the new address, optionally with a name",
        )
    if is_name(key) and address == key:
        raise JudgedError(
            Code.INVALID,
            f"{key} is a backend name, so an address is required",
            'also specify "address"',
        )


def _take_file(draft: Draft, command: ApplyFile, stamp: Changed) -> None:
    if command.said is None:
        return  # The file declares the upstream without listing backends.
    remembered = None if command.remembered is None else said_by_key(command.remembered)
    speech = file_view.Speech(said_by_key(command.said), command.version, stamp)
    draft.take(file_view.judge(draft.view, remembered, speech), stamp)


def _expire(registry: Registry, command: ExpireLeases, term: int) -> list[Draft]:
    """Expire leases, unless the command was proposed by the leader of a different term."""
    if command.term != term:
        return []
    due: dict[str, list[tuple[str, int]]] = {}
    for name, key, lease in command.due:
        due.setdefault(name, []).append((key, lease))
    drafts, others_renewed = [], frozenset(command.witnessed)
    for name, leases in due.items():
        upstream = registry.upstreams.get(name)
        if upstream is None:
            continue
        witnessed = {key for key, _ in leases if (name, key) in others_renewed}
        verdict = judge_due(upstream, leases, command.at, witnessed)
        draft = Draft(name, upstream, registry.granted)
        for key in verdict.suspect:
            draft.put(key, replace(upstream.backends[key], suspect=True))
        for key in verdict.ended:
            draft.put(key, None)
        draft.expired = verdict.expired
        drafts.append(draft)
    return drafts


def _end_intents(registry: Registry, command: EndIntents) -> Iterator[Draft]:
    """Revert overrides. One becomes permanent if reverting would leave no active backend."""
    due: dict[str, list[tuple[str, float]]] = {}
    for name, key, until in command.due:
        due.setdefault(name, []).append((key, until))
    for name, ends in due.items():
        if name not in registry.upstreams:
            continue
        draft = Draft(name, registry.upstreams[name], registry.granted)
        for key, until in ends:
            entry = draft.before.backends.get(key)
            if entry is not None and entry.until == until:
                draft.put(key, intents.end(entry))
                if not any(draft.active()) and draft.loses_any():  # `any` usually stops early.
                    draft.put(key, intents.settle(entry, entry.back))
        yield draft


def _restore(registry: Registry, command: Restore) -> tuple[Registry, Reply]:
    base, drafts, gone, content = restore(registry, command)
    after, reply = _settle(base, command, drafts, gone)
    if base is registry:
        return after, reply
    # Even if no backend changed, other state has, or may have changed since the backup.
    revision = base.revision + 1
    after = replace(after, revision=revision)
    if not is_ours(registry, content):
        after = stamped_anew(after, revision)
    return after, replace(reply, outcome=Outcome.CHANGED, revision=revision)


def _settle(
    registry: Registry, command: Command, drafts: list[Draft], gone: Sequence[str] = ()
) -> tuple[Registry, Reply]:
    """Validate the drafts and commit them in one revision. `gone` lists removed upstreams."""
    require_room(registry, drafts, gone)
    if not isinstance(command, ExpireLeases | EndIntents):  # These have their own guards.
        for draft in drafts:
            if not command.force:
                require_enough(draft, command.active_min)
    changes = {draft.name: draft.changes() for draft in drafts}
    is_new = any(draft.new or changes[draft.name] for draft in drafts) or bool(gone)
    revision = registry.revision + is_new
    stamp = Changed(command.by, revision, command.at)
    after = {draft.name: draft.finish(changes[draft.name], stamp) for draft in drafts}
    for name in gone:
        keys = registry.upstreams[name].backends
        changes[name] = tuple(BackendChange(key, "removed") for key in keys)
    if gone or any(after[draft.name] is not draft.before for draft in drafts):
        upstreams = {**registry.upstreams, **after}
        for name in gone:
            del upstreams[name]
        granted = max(draft.granted for draft in drafts) if drafts else registry.granted
        registry = replace(registry, revision=revision, upstreams=upstreams, granted=granted)
    seen = tuple(
        change if command.upstream else replace(change, upstream=name)
        for name, each in changes.items()
        for change in each
    )
    if not command.about_upstream:
        outcome = Outcome.CHANGED if is_new else Outcome.UNCHANGED
        return registry, Reply(outcome, revision, changes=seen)
    (draft,) = drafts
    upstream = after[draft.name]
    backend = None if draft.about is None else upstream.backends[draft.about]
    return registry, Reply(
        _outcome(command, draft.new, seen),
        revision,
        etag=backend.revision if backend else upstream.revision,
        backend=backend,
        changes=seen,
        stale=draft.stale,
        differs=draft.differs,
    )


def _outcome(command: Command, new: bool, changes: tuple[BackendChange, ...]) -> Outcome:
    if new:
        return Outcome.CREATED
    if not changes:
        return Outcome.UNCHANGED
    if isinstance(command, PutBackend) and changes[0].what == "added":
        return Outcome.CREATED
    return Outcome.CHANGED


def _require_match(command: Command, upstream: UpstreamEntry, key: str | None) -> None:
    """Check `if_match` against the upstream's revision and, given a `key`, the backend's."""
    if command.if_match is None:
        return
    entry = None if key is None else upstream.backends.get(key)
    if entry is None and not isinstance(command, PutBackend | PatchUpstream):
        return  # The caller reports that the backend does not exist.
    if command.if_match == "*":
        if key is None or entry is not None:
            return
        raise JudgedError(
            Code.PRECONDITION_FAILED, f"upstream {command.upstream} has no backend {key}"
        )
    if upstream.revision in command.if_match:
        return
    if entry is not None and entry.revision in command.if_match:
        return
    what, at = (
        (command.upstream, upstream.revision) if entry is None else (entry.key, entry.revision)
    )
    raise JudgedError(
        Code.PRECONDITION_FAILED,
        f"{what} does not match the expected revision; its current revision is {at}",
        "read its current state, and retry with the new revision if the change is still needed",
    )


def _raise_level(registry: Registry, command: RaiseLevel) -> tuple[Registry, Reply]:
    if command.level <= registry.level:
        return registry, Reply(Outcome.UNCHANGED, registry.revision)
    return replace(registry, level=command.level), Reply(Outcome.CHANGED, registry.revision)


def _set_election(registry: Registry, command: SetElection) -> tuple[Registry, Reply]:
    if command.rule == registry.election:
        return registry, Reply(Outcome.UNCHANGED, registry.revision)
    after = replace(registry, revision=registry.revision + 1, election=command.rule)
    return after, Reply(Outcome.CHANGED, after.revision)


def _move_member(registry: Registry, command: MoveMember) -> tuple[Registry, Reply]:
    before = registry.members.get(command.member)
    if before is None:
        raise JudgedError(Code.NOT_FOUND, "the member does not belong to this cluster")
    if before.address == command.address:
        return registry, Reply(Outcome.UNCHANGED, registry.revision)
    revision = registry.revision + 1
    stamp = Changed(command.by, revision, command.at)
    moved = replace(before, address=command.address, changed=stamp)
    members = {**registry.members, command.member: moved}
    return replace(registry, revision=revision, members=members), Reply(Outcome.CHANGED, revision)


def _remove_upstream(registry: Registry, command: RemoveUpstream) -> tuple[Registry, Reply]:
    upstream = registry.upstreams.get(command.upstream)
    if upstream is None:
        raise _unknown_upstream(command)
    if command.named_by:
        raise JudgedError(
            Code.UPSTREAM_IN_USE,
            f"upstream {command.upstream} is still used by the config of "
            f"{', '.join(command.named_by)}",
            "remove the upstream from the config file of each listed instance, and reload first",
        )
    _require_match(command, upstream, None)
    upstreams = {n: entry for n, entry in registry.upstreams.items() if n != command.upstream}
    revision = registry.revision + 1
    changes = tuple(BackendChange(key, "removed") for key in upstream.backends)
    return (
        replace(registry, revision=revision, upstreams=upstreams),
        Reply(Outcome.CHANGED, revision, changes=changes),
    )


def _unknown_upstream(command: Command) -> JudgedError:
    return JudgedError(
        Code.NOT_FOUND,
        f"upstream {command.upstream} does not exist in the registry (the cluster's backend list)",
        "to create an upstream, add it to the config file and run `lb reload`",
    )


def _answer_again(registry: Registry, command: Command, answer: RecordedAnswer) -> Reply:
    if answer.digest != digest_of_command(command):
        reused = Refusal(
            Code.KEY_REUSED,
            f"the idempotency key {command.idempotency_key} was already used for another request",
            "use a new idempotency key for each new request",
        )
        return Reply(Outcome.REFUSED, registry.revision, refusal=reused)
    refusal = Refusal(Code(answer.code), answer.detail, answer.hint) if answer.code else None
    if isinstance(command, TakeLock):
        return take_again(registry, command, refusal)
    upstream = registry.upstreams.get(command.upstream)
    backend = None
    if answer.backend:
        backend = from_plain(BackendEntry, json.loads(answer.backend))
    elif upstream is not None and isinstance(command, PutBackend | PatchBackend | RenewLease):
        backend = upstream.backends.get(command.key)  # Too large to record: use its current state.
    return Reply(
        Outcome(answer.outcome),
        answer.revision,
        refusal=refusal,
        etag=answer.etag or (backend.revision if backend else 0),
        backend=backend,
        repeated=True,
    )


def _answer(command: Command, reply: Reply) -> RecordedAnswer:
    refusal = reply.refusal
    shown = ENCODE(to_plain(reply.backend)) if reply.backend else ""
    return RecordedAnswer(
        digest=digest_of_command(command),
        outcome=reply.outcome.value,
        revision=reply.revision,
        code=refusal.code.value if refusal else "",
        detail=refusal.detail if refusal else "",
        hint=refusal.hint if refusal else "",
        etag=reply.etag,
        backend=shown if len(shown) <= BACKEND_LENGTH_MAX else "",
    )


APART: Final[Mapping[type[Command], Callable[[Registry, Any], tuple[Registry, Reply]]]] = {
    BlockClient: block_client,
    MoveMember: _move_member,
    MoveRegistry: move,
    PurgeCache: purge_cache,
    RaiseLevel: _raise_level,
    RemoveUpstream: _remove_upstream,
    Renumber: renumber,
    Restore: _restore,
    SetElection: _set_election,
    SetSplit: set_split,
}
