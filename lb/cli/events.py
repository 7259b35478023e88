"""`lb events`: list recent changes, or follow the registry's event stream."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

import click

from lb.cli.admin_client import Admin, ProblemError, UnreachableError, find_admin
from lb.cli.options import admin_options, output_option
from lb.cli.output import put, say, span, utc_time, wants_json
from lb.cli.param_types import DURATION
from lb.cli.sse import StreamedEvent, StreamEndedError, events_of
from lb.support.sanitize import as_json

SILENCE_SECONDS_MAX = 60.0  # Read timeout. The server sends bookmarks more often than this.
AGAIN_SECONDS = (0.2, 1.0, 2.0, 5.0)  # Reconnection backoff.
FORGOTTEN_SECONDS = 86_400.0  # Flag states older than this that were set without --for.
CHANGES_MAX = 10_000
CREATED, BOOKMARK, CLOSED = "created", "bookmark", "closed"  # All other events are revisions.


@click.command()
@admin_options
@output_option
@click.option("-f", "--follow", is_flag=True, help="Print new events as they happen, until Ctrl-C.")
@click.option(
    "--from",
    "first",
    type=click.IntRange(0),
    metavar="N",
    help="Revision (sequence number of a cluster change) at which to start listing events.",
)
@click.option(
    "--since",
    type=DURATION,
    help="Maximum age of the changes to list, such as 2h. Ignored with --follow or --from.",
)
def events(follow: bool, first: int | None, since: float | None) -> None:
    """Show recent changes, or follow changes as they happen.

    Without options, lists the past month's changes to this instance and its cluster, with the time
    and author of each.

    With --follow or --from, prints one event per revision of the registry (the replicated record of
    backends and their state). With -o json, prints one JSON object per line.

    \b
    Examples:
      lb events
      lb events --since 2h
      lb events -f
      lb events -f --from 17 -o json
    """
    instance = find_admin()
    try:
        if follow:
            _follow(instance, first)
        elif first is None:
            _show_changes(instance, since)
        else:
            _show(instance, first)
    except KeyboardInterrupt:
        say("")


def _show_changes(instance: Admin, since: float | None) -> None:
    query = {"since": f"{now() - since:.0f}" if since else None, "limit": CHANGES_MAX}
    for each in instance.get("/v1/changes", **query).plain["changes"]:
        line = f"{utc_time(each['at'])}  {told_of(each)}"
        put(as_json(each) if wants_json() else line)


def now() -> float:
    """Return the Unix time, the clock that change timestamps use."""
    return datetime.now(UTC).timestamp()


def told_of(change: dict[str, Any]) -> str:
    """Format a change and its author."""
    return f"{change['text']}  {whose(change['by'] or {})}".rstrip()


def _follow(instance: Admin, first: int | None) -> None:
    """Print events indefinitely, reconnecting as needed without repeating any."""
    place = Cursor(first)
    tries = 0
    while True:
        before = place.next
        why = _until_it_ends(instance, place)
        tries = 0 if place.next != before else tries + 1
        if tries <= 1:
            say(f"{why}; reconnecting{place.in_words()}")
        time.sleep(AGAIN_SECONDS[min(tries, len(AGAIN_SECONDS) - 1)])


def _until_it_ends(instance: Admin, place: Cursor) -> str:
    """Print one connection's events. Return why it ended, or raise if a retry is pointless."""
    try:
        for event in _stream(instance, place):
            print_event(event)
    except StreamEndedError as error:
        return f"the stream ended: {error}"
    except UnreachableError as error:
        if place.next is None:
            raise  # On the first connection, a wrong address is more likely than an outage.
        return error.message
    except ProblemError as error:
        if error.status != 503:
            raise
        return error.message
    raise AssertionError("internal error: the event stream ended without reporting a reason")


def _show(instance: Admin, first: int) -> None:
    """Print the retained events from revision `first` up to the current revision."""
    newest, place = newest_revision(instance), Cursor(first)
    if place.is_past(newest):
        return
    try:
        for event in _stream(instance, place):
            if event.number is not None and event.number > newest:
                return
            print_event(event)
            if place.is_past(newest):
                return
    except StreamEndedError as error:
        raise UnreachableError(
            f"the event stream ended before revision {newest}: {error}",
            f"to continue, use --from {place.next}",
        ) from None


class Cursor:
    """
    A position in the stream. `next` is the first unseen revision, or None for new events only.
    """

    def __init__(self, first: int | None) -> None:
        self.next = first
        self.last: int | None = None  # The value for Last-Event-ID, once known.

    def note(self, event: StreamedEvent) -> None:
        """Advance the position past `event`."""
        if event.kind == CREATED and self.next is None:
            self.next = event.plain.get("from")
        elif event.number is not None:
            self.next, self.last = event.number + 1, event.number

    def is_past(self, revision: int) -> bool:
        """Return whether all revisions up to and including `revision` have been seen."""
        return self.next is not None and self.next > revision

    def in_words(self) -> str:
        """Describe the resume position, for the reconnection message."""
        return "" if self.next is None else f" from revision {self.next}"


def _stream(instance: Admin, place: Cursor) -> Iterator[StreamedEvent]:
    """Yield one connection's revision events, advancing `place`."""
    headers = {} if place.last is None else {"Last-Event-ID": str(place.last)}
    query = {"from": None if place.next is None else str(place.next)}
    with instance.stream("/v1/events", query, headers, SILENCE_SECONDS_MAX) as response:
        for event in events_of(response):
            place.note(event)
            if event.kind == CLOSED:
                plain = event.plain
                raise StreamEndedError(str(plain.get("detail") or plain.get("reason")))
            if event.kind not in (CREATED, BOOKMARK):
                yield event


def newest_revision(instance: Admin) -> int:
    """Return the instance's current registry revision."""
    return int(instance.get("/v1/status").plain["cluster"]["revision"])


def print_event(event: StreamedEvent) -> None:
    """Print an event as one JSON object, or as one line per change."""
    if wants_json():
        put(as_json(event.plain))
        return
    for line in lines_of(event):
        put(line)


def lines_of(event: StreamedEvent) -> Iterator[str]:
    """Yield the text lines for an event."""
    plain = event.plain
    at = plain.get("at")
    when = utc_time(at) if at else "-"
    by = whose(plain.get("by") or {})
    said = [_change(each) for each in plain.get("changes") or []]
    said += [_lock(each) for each in plain.get("locks") or []]
    said = said or [_kind(plain)]
    for what in said:
        yield f"{event.number or '-':>6}  {when}  {what}  {by}".rstrip()


def _change(plain: dict[str, Any]) -> str:
    backend = plain.get("backend") or {}
    now = [_field(field, backend.get(field)) for field in plain.get("fields") or []]
    if plain["what"] == "added" and backend.get("weight", 1) != 1:
        now.append(f"weight {backend['weight']}")
    said = f"{plain['upstream']}: {plain['key']} {plain['what']}"
    return f"{said}: {', '.join(now)}" if now else said


def _lock(plain: dict[str, Any]) -> str:
    if plain["owner"] is None:
        return f"lock {plain['name']} is free"
    return f"lock {plain['name']} is held by {plain['owner']}"


def _kind(plain: dict[str, Any]) -> str:
    """Describe an event that changed no backend or lock, such as a split, block or purge."""
    if "shares" in plain:
        shares = ", ".join(f"{share * 100:g}% to {name}" for name, share in plain["shares"].items())
        return f"route {plain['route']} is split {shares or 'as in the config file'}"
    if "client" in plain:
        until = plain["until"] and f"blocked until {utc_time(plain['until'])}"
        return f"client {plain['client']} is {until or 'unblocked'}"
    if "purged" in plain:
        said = {**plain["purged"], "tag": " or ".join(plain["purged"]["tag"])}
        return f"purged: {', '.join(f'{key} {text}' for key, text in said.items() if text)}"
    about = plain.get("route") or plain.get("member") or plain.get("upstream") or ""
    return f"{plain.get('kind') or 'changed'} {about}".rstrip()


def _field(name: str, value: Any) -> str:
    if name == "until":
        return f"until {'further notice' if value is None else utc_time(value)}"
    if name == "labels":
        value = " ".join(f"{label}={text}" for label, text in (value or {}).items()) or "none"
    return f"{name} {value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)}"


def intent_of(backend: dict[str, Any]) -> str:
    """Describe a backend's administrative state: its age, author, note and expiry."""
    if not (changed := backend.get("changed")):
        return str(backend["state"])
    age = now() - changed["at"]
    said = f"{backend['state']} for {span(age)} {whose(changed['by'])}".rstrip()
    if backend.get("until"):
        return f"{said}, until {utc_time(backend['until'])}"
    return f"{said}; is this still intended?" if age > FORGOTTEN_SECONDS else said


def whose(by: dict[str, Any]) -> str:
    """Format the author of a write, for example `(ops via a: more load)`."""
    who = by.get("token") or by.get("source") or ""
    through = f" via {by['member']}" if by.get("member") else ""
    note = f": {by['note']}" if by.get("note") else ""
    return f"({who}{through}{note})" if who or through or note else ""
