"""
The audit log: every member logs one line for each committed write, including its author.

Lines are written when an entry is applied, so no member misses one, and a member that was
unreachable logs the missed writes as it catches up. The last lines may be repeated after a restart,
because the commit index is persisted only with the next entry. The revision and time in each line
identify such duplicates.
"""

import logging
from collections.abc import Sequence
from typing import Final

from lb.cluster.log.state_machine import AppliedEntry
from lb.registry.commands import ApplyFile, Outcome
from lb.registry.describe import format_time
from lb.registry.values import Actor
from lb.telemetry.daemon_log import MultiLineMessage

LINE_MAX: Final = 2_000  # Maximum characters per line.
NOTE_MAX: Final = 200  # Maximum characters of the author's note within a line.
BATCH_THRESHOLD: Final = 10  # If a config file adds more upstreams than this, they share one line.

log = logging.getLogger("lb.audit")
log.setLevel(logging.INFO)  # Independent of `log.level`. Operators can filter the lines out.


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
        "upstream": (command and command.upstream) or alone,
        "backend": changes[0].key if len(changes) == 1 else "",
        "token": by.token if by is not None else "",
        "revision": applied.revision,
    }


def format_audit_line(applied: AppliedEntry) -> str:
    """Format the audit line: the change, its revision, its author and the author's note."""
    return _format_line_with_author(applied.text, f"revision {applied.revision}", applied)


def _format_line_with_author(what: str, revision: str, applied: AppliedEntry) -> str:
    """Append the revision, time and author, truncating `what` to fit `LINE_MAX`."""
    by, at = applied.author_and_time
    when = format_time(int(at)) if at else ""
    tail = f"; {revision}{when and f' at {when}'}, by {_format_author(by or Actor(source='cluster'))}"
    room = LINE_MAX - len(tail)
    what = f"audit: {what}"
    return (what if len(what) <= room else f"{what[: room - 3]}...") + tail


def format_requester(by: Actor) -> str:
    """Describe who requested an action that is not a write: `ops, by api`, or just the source."""
    return f"{by.token}, by {by.source}" if by.token else by.source


def _format_author(by: Actor) -> str:
    who = by.token or {"api": "local operator", "cluster": "the cluster"}.get(by.source, by.source)
    note = f": {by.note[:NOTE_MAX]}" if by.note else ""
    way = f" ({by.source})" if by.token or by.source == "api" else ""
    return f"{who}{f' on {by.member}' if by.member else ''}{way}{note}"
