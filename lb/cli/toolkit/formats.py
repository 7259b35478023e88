"""The descriptions of changes and backends that several commands print."""

from collections.abc import Mapping
from datetime import UTC, datetime

from lb.admin import api_types as api
from lb.cli.toolkit.output import format_utc
from lb.support.duration import format_short_duration

STALE_STATE_S = 86_400.0  # Flag states older than this that were set without --for.


def now() -> float:
    """Return the Unix time, the clock that change timestamps use."""
    return datetime.now(UTC).timestamp()


def format_change(change: api.Change | api.Event) -> str:
    """Format a change and its author."""
    return f"{change['text']}  {format_actor(change['by'])}".rstrip()


def format_backend_state(backend: api.Backend | api.BackendRow) -> str:
    """Return a backend's state, in which "draining" becomes "drained" once its requests have finished."""
    return "drained" if backend.get("drained") else backend["state"]


def format_backend_state_in_full(
    backend: api.Backend | api.BackendRow,
    changed: api.ChangeStamp | None,
    set_by: Mapping[str, api.ChangeStamp] | None,
) -> str:
    """Describe a backend's state and its temporary settings, each with its own author, note and end."""
    ends = backend.get("ends", {})
    authors = set_by or {}
    settings = {
        "weight": f"weight {backend['weight']}",
        "backup": "backup" if backend["backup"] else "no backup",
    }
    parts = []
    for name, text in settings.items():
        if end := ends.get(name):
            author = authors.get(name, changed)
            parts.append(f"{text} until {format_utc(end)} {format_actor(author and author['by'])}".rstrip())
    state = format_backend_state(backend)
    if backend["state"] != "active" or ends.get("state") or not parts:
        state = format_admin_state(state, authors.get("state", changed), ends.get("state"))
    return "; ".join((*parts, state))


def format_admin_state(state: str, changed: api.ChangeStamp | None, until: float | None = None) -> str:
    """Describe an administrative state, such as a backend's: its age, author, note and expiry."""
    if changed is None:
        return state
    age = now() - changed["at"]
    text = f"{state} for {format_short_duration(age)} {format_actor(changed['by'])}".rstrip()
    if until:
        return f"{text}, until {format_utc(until)}"
    return f"{text}; is this still intended?" if age > STALE_STATE_S else text


def format_actor(by: api.Actor | None) -> str:
    """Format the author of a write, for example `(ops via a: more load)`."""
    if by is None:
        return ""
    actor = by["token"] or by["source"]
    via = f" via {by['member']}" if by["member"] else ""
    note = f": {by['note']}" if by["note"] else ""
    return f"({actor}{via}{note})" if actor or via or note else ""


def format_backend_health_on_member(view: api.BackendView | None) -> str:
    """Format one member's view of a backend."""
    if not view or not view.get("health"):
        return "-"
    health = str(view.get("role", view["health"])) if view["usable"] else f"unusable: {view['reason']}"
    return f"{health}, {view['in_flight']} in flight" if view["in_flight"] else health


def format_share(share: api.TrafficShare | None) -> str:
    """Return a backend's actual and configured share of the traffic, such as "4%/25%"."""
    if share is None:
        return "-"
    return f"{format_fraction(share['actual'])}/{format_fraction(share['configured'])}"


def format_fraction(value: float | None) -> str:
    """Return a fraction as a percentage that is 0% only for 0, or "-" for None."""
    if value is None:
        return "-"
    return f"{100 * value:.1g}%" if value < 0.01 else f"{value:.0%}"


def format_share_reason(share: api.TrafficShare | None) -> str:
    """Return why a backend's share differs, or "" if another column or another backend's row says that."""
    return "" if share is None or share["cause"] in ("unusable", "others") else share["reason"]
