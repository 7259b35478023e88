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

from lb.cluster.state_machine import Applied
from lb.control.reloader import in_one_line
from lb.registry import (
    ApplyFile,
    BackendChange,
    BlockClient,
    By,
    Command,
    EndIntents,
    EndLocks,
    ExpireLeases,
    MoveMember,
    MoveRegistry,
    Outcome,
    PurgeCache,
    RaiseLevel,
    Registry,
    ReleaseLock,
    RemoveUpstream,
    RenewLease,
    Renumber,
    Reply,
    Restore,
    SetElection,
    SetSplit,
    Stage,
    TakeLock,
    about_rollout,
    whole_plain,
)
from lb.registry.purges import in_words as purge_in_words
from lb.renames import public_name
from lb.telemetry.daemon_log import Lines

LINE_MAX: Final = 2_000  # Maximum characters per line.
NOTE_MAX: Final = 200  # Maximum characters of the author's note within a line.
SEVERAL: Final = 10  # If a config file adds more upstreams than this, they share one line.

log = logging.getLogger("lb.audit")
log.setLevel(logging.INFO)  # Independent of `log.level`. Operators can filter the lines out.

MEMBERS: Final = {
    "add": "member {} added as a learner",
    "promote": "member {} promoted to voter",
    "remove": "member {} removed",
}


def write_down(news: Sequence[Applied]) -> None:
    """Log each entry that changed the revision, except for entries replayed at startup."""
    fresh = [each for each in news if not each.replayed]
    brought: dict[By, list[Applied]] = {}  # Grouped by author: members may start concurrently.
    for each in fresh:
        if each.command is not None and is_first_of_file(each):
            brought.setdefault(each.command.by, []).append(each)
    several = [each for each in brought.values() if len(each) > SEVERAL]  # Possibly thousands.
    told = {id(each) for together in several for each in together}
    lines = [(line_of(each), fields_of(each)) for each in fresh if id(each) not in told]
    lines += [(_line_of_several(each), fields_of(each[-1]) | {"upstream": ""}) for each in several]
    if lines:
        log.info(Lines(lines))


def is_first_of_file(applied: Applied) -> bool:
    """Return whether the entry created a new upstream from a config file."""
    reply = applied.reply
    return (
        isinstance(applied.command, ApplyFile)
        and reply is not None
        and reply.outcome is Outcome.CREATED
    )


def _line_of_several(news: Sequence[Applied]) -> str:
    names = ", ".join(each.command.upstream for each in news if each.command is not None)
    first, last = news[0], news[-1]
    return _line(
        f"{len(news)} new upstreams added with their backends from a config file: {names}",
        f"revisions {first.revision} to {last.revision}",
        last,
    )


def fields_of(applied: Applied) -> dict[str, object]:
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


def line_of(applied: Applied) -> str:
    """Format the audit line: the change, its revision, its author and the author's note."""
    return _line(words_of(applied), f"revision {applied.revision}", applied)


def words_of(applied: Applied) -> str:
    """Describe the change that an entry made."""
    command, reply = applied.command, applied.reply
    if command is not None and reply is not None:
        of_rollout = _of_rollout(command, reply, applied.registry)
        return of_rollout or _in_words(command, reply, applied.registry)
    return MEMBERS[applied.member_change].format(applied.member)


def _line(what: str, revision: str, applied: Applied) -> str:
    """Append the revision, time and author, truncating `what` to fit `LINE_MAX`."""
    by, at = applied.written
    when = _time(at) if at else ""
    tail = f"; {revision}{when and f' at {when}'}, by {_whom(by or By(source='group'))}"
    room = LINE_MAX - len(tail)
    what = f"audit: {what}"
    return (what if len(what) <= room else f"{what[: room - 3]}...") + tail


def _time(at: float) -> str:
    return _second(int(at))


@lru_cache(maxsize=16)
def _second(at: int) -> str:
    return datetime.fromtimestamp(at, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def asker(by: By) -> str:
    """Describe who requested an action that is not a write: `ops, by api`, or just the source."""
    return f"{by.token}, by {by.source}" if by.token else by.source


def _whom(by: By) -> str:
    who = by.token or {"api": "local operator", "group": "the cluster"}.get(by.source, by.source)
    note = f": {by.note[:NOTE_MAX]}" if by.note else ""
    way = f" ({by.source})" if by.token or by.source == "api" else ""
    return f"{who}{f' on {by.member}' if by.member else ''}{way}{note}"


def _of_rollout(command: Command, reply: Reply, registry: Registry) -> str:
    """Describe a rollout's progress. Return "" if the command does not concern a rollout."""
    rollout = about_rollout(command, registry)
    if rollout is None:
        return ""
    head = f"rollout {rollout.id} ({rollout.name}) is {public_name(rollout.stage)}"
    if rollout.stage is Stage.VOTING:
        head += f", {len(rollout.votes) - len(rollout.awaited)} of {len(rollout.votes)} have voted"
    elif rollout.why:
        head += f": {rollout.why}"
    return "; ".join([head, *_changes_in_words(command, reply, registry)])


OTHERS = (
    SetSplit, BlockClient, PurgeCache, MoveRegistry, Renumber, SetElection,
    TakeLock, ReleaseLock, EndLocks,
)  # fmt: skip


def _in_words(command: Command, reply: Reply, registry: Registry) -> str:
    match command:
        case RaiseLevel():
            return f"cluster feature level set to {command.level}"
        case MoveMember():
            member = registry.members[command.member]
            return f"member {member.name} changed its address to {member.address or 'none'}"
        case RemoveUpstream():
            return f"{command.upstream}: upstream removed from the registry"
        case RenewLease():
            return f"{command.upstream}: lease of {command.key} renewed"
        case _ if isinstance(command, OTHERS):
            return in_one_line(list(_others_in_words(command, reply)))
        case Restore():
            head = "restored from a backup: "
        case EndIntents():
            head = "temporary change expired: "
        case ExpireLeases():
            head = "lease expired: "
        case _:
            head = f"{command.upstream}: "
    words = list(_changes_in_words(command, reply, registry))
    return head + (in_one_line(words) if words else "config file recorded, no backends changed")


def _others_in_words(command: Command, reply: Reply) -> Iterator[str]:
    """Describe the effect of a command in `OTHERS`: splits, blocks, purges, locks and so on."""
    if isinstance(command, SetSplit):
        shares = ", ".join(f"{share * 100:g}% to {name}" for name, share in command.shares)
        yield f"traffic split of route {command.route} set to {shares or 'the config file values'}"
    if isinstance(command, BlockClient):
        until = (
            f"blocked until {_time(command.at + command.lasts)}" if command.lasts else "unblocked"
        )
        yield f"client {command.client} is {until}"
    if isinstance(command, PurgeCache):
        yield f"cache purged: {purge_in_words(command)}"
    if isinstance(command, MoveRegistry):
        yield f"registry migrated to {command.to or 'its previous location'}"
    if isinstance(command, Renumber):
        yield f"revision bumped to {reply.revision}"
    if isinstance(command, SetElection):
        yield f"election algorithm set to {command.rule.title()}"
    for name, lock in reply.locks.items():
        if lock is None:
            yield f"lock {name} was released"
        else:
            yield f"lock {name} is held by {lock.holder.owner} with fencing token {lock.token}"


def _changes_in_words(command: Command, reply: Reply, registry: Registry) -> Iterator[str]:
    for change in reply.changes:
        name = f"{change.upstream} " if change.upstream and not command.upstream else ""
        yield name + change_in_words(change, change.upstream or command.upstream, registry)


def change_in_words(change: BackendChange, name: str, registry: Registry) -> str:
    """Describe the change to one backend of the upstream `name`."""
    upstream = registry.upstreams.get(name)
    entry = upstream.backends.get(change.key) if upstream is not None else None
    if entry is None or change.what != "changed":
        return f"{change.key} {change.what}"
    if change.fields == ("suspect",):
        return (
            f"{change.key} is "
            f"{'suspect (kept after a mass expiry)' if entry.suspect else 'no longer suspect'}"
        )
    plain = whole_plain(entry)
    plain["labels"] = " ".join(f"{label}={text}" for label, text in entry.labels.items()) or "none"
    plain["until"] = "further notice" if entry.until is None else _time(entry.until)
    said = ", ".join(f"{field} {plain.get(field)}" for field in change.fields)
    return f"{change.key} now has {said}"
