"""`lb events`: list recent changes, or follow the registry's event stream."""

import time
from collections.abc import Iterator
from typing import cast

import click

from lb.admin import api_types as api
from lb.cli.toolkit.admin_client import AdminClient, ApiProblemError, UnreachableError, resolve_admin_client
from lb.cli.toolkit.exit_codes import TEMPORARY
from lb.cli.toolkit.formats import format_change, now
from lb.cli.toolkit.options import api_options
from lb.cli.toolkit.output import echo, echo_err, format_utc, wants_json
from lb.cli.toolkit.param_types import DURATION
from lb.cli.toolkit.sse import ServerSentEvent, StreamEndedError, read_events
from lb.errors import UsageError
from lb.support.sanitize import to_safe_json

READ_TIMEOUT_S = 60.0  # Read timeout. The server sends bookmarks more often than this.
RECONNECT_DELAYS_S = (0.2, 1.0, 2.0, 5.0)  # Reconnection backoff.
CHANGES_MAX = 10_000
CREATED, BOOKMARK, CLOSED = "created", "bookmark", "closed"  # All other events are revisions.


@click.command()
@api_options
@click.option("-f", "--follow", is_flag=True, help="Print new events as they happen, until Ctrl-C.")
@click.option(
    "--from",
    "first",
    type=click.IntRange(0),
    metavar="N",
    help="List events starting at this revision (change number).",
)
@click.option(
    "--since",
    type=DURATION,
    help="Maximum age of the changes to list, such as 2h. With --follow, these past changes are listed"
    " before the new events.",
)
def events(follow: bool, first: int | None, since: float | None) -> None:
    """Show recent changes, or follow changes as they happen.

    Without options, lists the past month's changes to this instance and its cluster, with the time
    and author of each.

    With --follow or --from, prints one event for each change to the cluster's shared state (the
    registry). With -o json, prints one JSON object per line.

    \b
    Examples:
      lb events
      lb events --since 2h
      lb events -f
      lb events -f --since 10m
      lb events -f --from 17 -o json
    """
    if since is not None and first is not None:
        raise UsageError("--since cannot be combined with --from", "give either a time or a revision")
    instance = resolve_admin_client()
    try:
        if follow:
            if since is not None:
                # Take the position first: a change in between is then printed twice, not missed.
                first = newest_revision(instance) + 1
                _show_changes(instance, since)
            _follow_events(instance, first)
        elif first is None:
            _show_changes(instance, since)
        else:
            _show_retained_events(instance, first)
    except KeyboardInterrupt:
        echo_err("")


def _show_changes(instance: AdminClient, since: float | None) -> None:
    query = {"since": None if since is None else f"{max(0.0, now() - since):.0f}", "limit": CHANGES_MAX}
    for change in instance.get(api.Changes, "/v1/changes", **query)["changes"]:
        line = f"{format_utc(change['at'])}  {format_change(change)}"
        echo(to_safe_json(change) if wants_json() else line)


def _follow_events(instance: AdminClient, first: int | None) -> None:
    """Print events indefinitely, reconnecting as needed without repeating any."""
    cursor = EventCursor(first)
    attempts = 0
    while True:
        before = cursor.next
        reason = _print_until_disconnect(instance, cursor)
        attempts = 0 if cursor.next != before else attempts + 1
        if attempts <= 1:
            echo_err(f"{reason}; reconnecting{cursor.format_position()}")
        time.sleep(RECONNECT_DELAYS_S[min(attempts, len(RECONNECT_DELAYS_S) - 1)])


def _print_until_disconnect(instance: AdminClient, cursor: EventCursor) -> str:
    """Print one connection's events. Return why it ended, or raise if a retry is pointless."""
    try:
        for event in _stream_events(instance, cursor):
            print_event(event)
    except StreamEndedError as error:
        return f"the stream ended: {error}"
    except UnreachableError as error:
        if cursor.next is None:
            raise  # On the first connection, a wrong address is more likely than an outage.
        return error.message
    except ApiProblemError as error:
        if error.exit_status not in TEMPORARY:
            raise
        return error.message
    raise AssertionError("internal error: the event stream ended without reporting a reason")


def _show_retained_events(instance: AdminClient, first: int) -> None:
    """Print the retained events from revision `first` up to the current revision."""
    newest, cursor = newest_revision(instance), EventCursor(first)
    if cursor.is_past(newest):
        return
    try:
        for event in _stream_events(instance, cursor):
            if event.id is not None and event.id > newest:
                return
            print_event(event)
            if cursor.is_past(newest):
                return
    except StreamEndedError as error:
        raise UnreachableError(
            f"the event stream ended before revision {newest}: {error}",
            f"to continue, use --from {cursor.next}",
        ) from None


class EventCursor:
    """
    A position in the stream. `next` is the first unseen revision, or None for new events only.
    """

    def __init__(self, first: int | None) -> None:
        self.next = first
        self.last: int | None = None  # The value for Last-Event-ID, once known.

    def advance(self, event: ServerSentEvent) -> None:
        """Advance the position past `event`."""
        if event.kind == CREATED and self.next is None:
            self.next = cast("api.StreamCreated", event.data)["from"]
        elif event.id is not None:
            self.next, self.last = event.id + 1, event.id

    def is_past(self, revision: int) -> bool:
        """Return whether all revisions up to and including `revision` have been seen."""
        return self.next is not None and self.next > revision

    def format_position(self) -> str:
        """Describe the resume position, for the reconnection message."""
        return "" if self.next is None else f" from revision {self.next}"


def _stream_events(instance: AdminClient, cursor: EventCursor) -> Iterator[ServerSentEvent]:
    """Yield one connection's revision events, advancing `cursor`."""
    headers = {} if cursor.last is None else {"Last-Event-ID": str(cursor.last)}
    query = {"from": None if cursor.next is None else str(cursor.next)}
    with instance.open_stream("/v1/events", query, headers, READ_TIMEOUT_S) as response:
        for event in read_events(response):
            cursor.advance(event)
            if event.kind == CLOSED:
                closed = cast("api.StreamClosed", event.data)
                raise StreamEndedError(closed["detail"])
            if event.kind not in (CREATED, BOOKMARK):
                yield event


def newest_revision(instance: AdminClient) -> int:
    """Return the instance's current registry revision."""
    return instance.get(api.Status, "/v1/status")["cluster"]["revision"]


def print_event(event: ServerSentEvent) -> None:
    """Print an event as one JSON object, or as one line in the words of the change history."""
    data = cast("api.Event", event.data)
    line = f"{data['revision']:>6}  {format_utc(data['at'])}  {format_change(data)}"
    echo(to_safe_json(data) if wants_json() else line)
