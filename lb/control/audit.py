"""
The audit log: every member logs one line for each committed write, including its author.

Lines are written when an entry is applied, so no member misses one, and a member that was
unreachable logs the missed writes as it catches up. The last lines may be repeated after a restart,
because the commit index is persisted only with the next entry. The revision and time in each line
identify such duplicates.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from functools import lru_cache
from typing import Final

from lb.cluster.state_machine import AppliedEntry
from lb.control.reloader import summarize_changes
from lb.registry import (
    AcquireLock,
    Actor,
    ApplyFile,
    BackendChange,
    BlockClient,
    BumpRevision,
    Command,
    EndLocks,
    EndOverrides,
    ExpireLeases,
    MigrateRegistry,
    MoveMember,
    Outcome,
    PurgeCache,
    RaiseFeatureLevel,
    Registry,
    ReleaseLock,
    RemoveUpstream,
    RenewLease,
    Reply,
    Restore,
    RolloutStage,
    SetElection,
    SetSplits,
    affected_rollout,
    to_full_dict,
)
from lb.registry.purges import format_purge
from lb.telemetry.daemon_log import MultiLineMessage

LINE_MAX: Final = 2_000  # Maximum characters per line.
NOTE_MAX: Final = 200  # Maximum characters of the author's note within a line.
BATCH_THRESHOLD: Final = 10  # If a config file adds more upstreams than this, they share one line.

log = logging.getLogger("lb.audit")
log.setLevel(logging.INFO)  # Independent of `log.level`. Operators can filter the lines out.

MEMBER_MESSAGES: Final = {
    "add": "member {} added as a learner",
    "promote": "member {} promoted to voter",
    "remove": "member {} removed",
}


def write_audit_lines(entries: Sequence[AppliedEntry]) -> None:
    """Log each entry that changed the revision, except for entries replayed at startup."""
    fresh = [each for each in entries if not each.replayed]
    by_author: dict[Actor, list[AppliedEntry]] = {}  # Grouped by author: members may start concurrently.
    for each in fresh:
        if each.command is not None and created_upstream_from_file(each):
            by_author.setdefault(each.command.by, []).append(each)
    batches = [each for each in by_author.values() if len(each) > BATCH_THRESHOLD]  # Possibly thousands.
    batched = {id(each) for batch in batches for each in batch}
    lines = [(format_audit_line(each), audit_fields(each)) for each in fresh if id(each) not in batched]
    lines += [
        (_format_new_upstreams_line(each), audit_fields(each[-1]) | {"upstream": ""}) for each in batches
    ]
    if lines:
        log.info(MultiLineMessage(lines))


def created_upstream_from_file(applied: AppliedEntry) -> bool:
    """Return whether the entry created a new upstream from a config file."""
    reply = applied.reply
    return isinstance(applied.command, ApplyFile) and reply is not None and reply.outcome is Outcome.CREATED


def _format_new_upstreams_line(entries: Sequence[AppliedEntry]) -> str:
    names = ", ".join(each.command.upstream for each in entries if each.command is not None)
    first, last = entries[0], entries[-1]
    return _format_line_with_author(
        f"{len(entries)} new upstreams added with their backends from a config file: {names}",
        f"revisions {first.revision} to {last.revision}",
        last,
    )


def audit_fields(applied: AppliedEntry) -> dict[str, object]:
    """Return the extra fields for JSON logs. `backend` is set only if exactly one changed."""
    command, reply = applied.command, applied.reply
    by = command.by if command is not None else applied.by
    changes = reply.changes if reply is not None else ()
    upstreams = {each.upstream for each in changes if each.upstream}
    alone = upstreams.pop() if len(upstreams) == 1 else ""
    return {
        "upstream": getattr(command, "upstream", "") or alone,
        "backend": changes[0].key if len(changes) == 1 else "",
        "token": by.token if by is not None else "",
        "revision": applied.revision,
    }


def format_audit_line(applied: AppliedEntry) -> str:
    """Format the audit line: the change, its revision, its author and the author's note."""
    return _format_line_with_author(describe_applied_entry(applied), f"revision {applied.revision}", applied)


def describe_applied_entry(applied: AppliedEntry) -> str:
    """Describe the change that an entry made."""
    command, reply = applied.command, applied.reply
    if command is not None and reply is not None:
        of_rollout = _describe_rollout(command, reply, applied.registry)
        return of_rollout or _describe_command(command, reply, applied.registry)
    return MEMBER_MESSAGES[applied.member_change].format(applied.member)


def _format_line_with_author(what: str, revision: str, applied: AppliedEntry) -> str:
    """Append the revision, time and author, truncating `what` to fit `LINE_MAX`."""
    by, at = applied.author_and_time
    when = _format_time(at) if at else ""
    tail = f"; {revision}{when and f' at {when}'}, by {_format_author(by or Actor(source='cluster'))}"
    room = LINE_MAX - len(tail)
    what = f"audit: {what}"
    return (what if len(what) <= room else f"{what[: room - 3]}...") + tail


def _format_time(at: float) -> str:
    return _format_utc_timestamp_cached(int(at))


@lru_cache(maxsize=16)
def _format_utc_timestamp_cached(at: int) -> str:
    return datetime.fromtimestamp(at, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def format_requester(by: Actor) -> str:
    """Describe who requested an action that is not a write: `ops, by api`, or just the source."""
    return f"{by.token}, by {by.source}" if by.token else by.source


def _format_author(by: Actor) -> str:
    who = by.token or {"api": "local operator", "cluster": "the cluster"}.get(by.source, by.source)
    note = f": {by.note[:NOTE_MAX]}" if by.note else ""
    way = f" ({by.source})" if by.token or by.source == "api" else ""
    return f"{who}{f' on {by.member}' if by.member else ''}{way}{note}"


def _describe_rollout(command: Command, reply: Reply, registry: Registry) -> str:
    """Describe a rollout's progress. Return "" if the command does not concern a rollout."""
    rollout = affected_rollout(command, registry)
    if rollout is None:
        return ""
    prefix = f"rollout {rollout.id} ({rollout.name}) is {rollout.stage}"
    if rollout.stage is RolloutStage.VOTING:
        prefix += f", {len(rollout.votes) - len(rollout.pending_voters)} of {len(rollout.votes)} have voted"
    elif rollout.reason:
        prefix += f": {rollout.reason}"
    return "; ".join([prefix, *_describe_changes(command, reply, registry)])


MISC_COMMANDS = (
    SetSplits, BlockClient, PurgeCache, MigrateRegistry, BumpRevision, SetElection,
    AcquireLock, ReleaseLock, EndLocks,
)  # fmt: skip


def _describe_command(command: Command, reply: Reply, registry: Registry) -> str:
    match command:
        case RaiseFeatureLevel():
            return f"cluster feature level set to {command.level}"
        case MoveMember():
            member = registry.members[command.member]
            return f"member {member.name} changed its address to {member.address or 'none'}"
        case RemoveUpstream():
            return f"{command.upstream}: upstream removed from the registry"
        case RenewLease():
            return f"{command.upstream}: lease of {command.key} renewed"
        case _ if isinstance(command, MISC_COMMANDS):
            return summarize_changes(list(_describe_misc_command(command, reply)))
        case Restore():
            prefix = "restored from a backup: "
        case EndOverrides():
            prefix = "temporary change expired: "
        case ExpireLeases():
            prefix = "lease expired: "
        case _:
            prefix = f"{command.upstream}: "
    parts = list(_describe_changes(command, reply, registry))
    return prefix + (summarize_changes(parts) if parts else "config file recorded, no backends changed")


def _describe_misc_command(command: Command, reply: Reply) -> Iterator[str]:
    """
    Describe the effect of a command in `MISC_COMMANDS`: splits, blocks, purges, locks and so on.
    """
    if isinstance(command, SetSplits):
        for route, pairs in command.splits:
            shares = ", ".join(f"{share * 100:g}% to {name}" for name, share in pairs)
            yield f"traffic split of route {route} set to {shares or 'the config file values'}"
    if isinstance(command, BlockClient):
        until = (
            f"blocked until {_format_time(command.at + command.duration_s)}"
            if command.duration_s
            else "unblocked"
        )
        yield f"client {command.client} is {until}"
    if isinstance(command, PurgeCache):
        yield f"cache purged: {format_purge(command)}"
    if isinstance(command, MigrateRegistry):
        yield f"registry migrated to {command.to or 'its previous location'}"
    if isinstance(command, BumpRevision):
        yield f"revision bumped to {reply.revision}"
    if isinstance(command, SetElection):
        yield f"election algorithm set to {command.algorithm.title()}"
    for name, lock in reply.locks.items():
        if lock is None:
            yield f"lock {name} was released"
        else:
            yield f"lock {name} is held by {lock.holder.owner} with fencing token {lock.token}"


def _describe_changes(command: Command, reply: Reply, registry: Registry) -> Iterator[str]:
    for change in reply.changes:
        name = f"{change.upstream} " if change.upstream and not command.upstream else ""
        yield name + describe_backend_change(change, change.upstream or command.upstream, registry)


def describe_backend_change(change: BackendChange, name: str, registry: Registry) -> str:
    """Describe the change to one backend of the upstream `name`."""
    upstream = registry.upstreams.get(name)
    entry = upstream.backends.get(change.key) if upstream is not None else None
    if entry is None or change.action != "changed":
        return f"{change.key} {change.action}"
    if change.fields == ("suspect",):
        return (
            f"{change.key} is "
            f"{'suspect (kept after a mass expiry)' if entry.suspect else 'no longer suspect'}"
        )
    values = to_full_dict(entry)
    values["labels"] = " ".join(f"{label}={text}" for label, text in entry.labels.items()) or "none"
    values["until"] = "further notice" if entry.until is None else _format_time(entry.until)
    summary = ", ".join(f"{field} {values.get(field)}" for field in change.fields)
    return f"{change.key} now has {summary}"
