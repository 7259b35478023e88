"""
Helpers for `Command.describe`, whose text appears in the audit log, `lb events` and the dashboard.

A description is never stored in the registry, so its wording may change between versions.
"""

from collections.abc import Sequence
from datetime import UTC, datetime
from functools import lru_cache

from lb.registry.values import BackendEntry, ChangeStamp

CHANGES_LISTED_MAX = 5  # Changes listed in one line; the rest are only counted.
NOTE_CHARS_MAX = 100  # Characters of a note that are quoted with its author.


def summarize_changes(changes: Sequence[str]) -> str:
    """Join the first few changes into one line, followed by a count of the rest."""
    more = len(changes) - CHANGES_LISTED_MAX
    named = "; ".join(changes[:CHANGES_LISTED_MAX]) or "nothing changed"
    return named + (f"; and {more} more" if more > 0 else "")


@lru_cache(maxsize=16)
def format_time(at: int) -> str:
    """Format a Unix time as an RFC 3339 timestamp in UTC."""
    return datetime.fromtimestamp(at, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def describe_author(stamp: ChangeStamp) -> str:
    """Describe who made a write and when, for example `by ops via lb-1 at 2027-01-04T10:00:00Z: new disk`."""
    by = stamp.by
    who = by.token or {"api": "an operator", "cluster": "the cluster"}.get(by.source, by.source)
    via = f" via {by.member}" if by.member else ""
    note = f": {by.note[:NOTE_CHARS_MAX]}" if by.note else ""
    return f"by {who}{via} at {format_time(int(stamp.at))}{note}"


def _describe_ends(entry: BackendEntry) -> str:
    if entry.until is None:
        return "no longer has a temporary change"
    ends = entry.ends if entry.other_ends else {"change": entry.until}
    parts = (f"its temporary {name} until {format_time(int(end))}" for name, end in ends.items())
    return f"now keeps {' and '.join(parts)}"


def describe_backend_fields(entry: BackendEntry, names: Sequence[str]) -> str:
    """Describe the new values of a backend's changed fields, for example `now has weight 3`."""
    if names == ("suspect",):
        return "is suspect (kept after a mass expiry)" if entry.suspect else "is no longer suspect"
    changed = [name for name in names if name not in ("until", "other_ends")]
    if not changed:
        return _describe_ends(entry)
    values = {name: getattr(entry, name) for name in changed}
    if "labels" in values:
        values["labels"] = " ".join(f"{label}={text}" for label, text in entry.labels.items()) or "none"
    if len(changed) < len(names):
        end = max((end for name, end in entry.ends.items() if name in changed), default=None)
        values["until"] = "further notice" if end is None else format_time(int(end))
    return "now has " + ", ".join(
        f"no {name}" if value is None else f"{name} {value}" for name, value in values.items()
    )
