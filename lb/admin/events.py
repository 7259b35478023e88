"""
`GET /v1/events`: a server-sent event stream of registry changes, one event per revision.

The guarantees, in the terms of etcd's watch API:

- Ordered and unique: each revision is sent once, after all lower ones.
- Reliable: no revision between two delivered ones is skipped.
- Atomic: all changes of one revision are in one event.
- Resumable: a client can continue with `Last-Event-ID` or `from`.
- Bookmarkable: a bookmark confirms that all revisions up to it were sent.

If a guarantee cannot be met or the leader is lost, the stream ends with an event that says where to
resume. History is kept in memory; revisions before this controller started count as compacted.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from time import monotonic
from typing import Any, Final

import orjson
from aiohttp import web

from lb.admin.controller_api import Instance
from lb.admin.middleware import HEADERS, wall_time
from lb.admin.operations import EVENTS, Need, Operation
from lb.admin.problems import ApiProblem
from lb.admin.reads import confirm
from lb.cluster.state_machine import Applied
from lb.registry import (
    BackendChange,
    BlockClient,
    Command,
    Lock,
    MoveMember,
    PurgeCache,
    Registry,
    SetSplit,
    about_rollout,
    whole_plain,
)
from lb.renames import public_name

HISTORY_REVISIONS_MAX: Final = 10_000
HISTORY_SECONDS_MAX: Final = 600.0
HISTORY_BYTES_MAX: Final = 4 << 20
WATCHERS_MAX: Final = 512
# A stream is closed as slow if more than this accumulates while one write to it is blocked.
BEHIND_EVENTS_MAX: Final = 1_000
BEHIND_BYTES_MAX: Final = 4 << 20
WRITE_SECONDS_MAX: Final = 30.0
WRITE_BYTES: Final = 64 << 10  # Maximum size of one write, unless a single event is larger.
CLOSE_SECONDS_MAX: Final = 1.0  # For sending a stream's final event.
BOOKMARK_SECONDS: Final = 10.0
LOOK_SECONDS: Final = 0.5
LEADER_LOST_SECONDS: Final = 3.0  # Three election timeouts.
RETRY_MS: Final = 1_000  # The browser's reconnection delay.
REVISION_DIGITS_MAX: Final = 18


@dataclass(frozen=True, slots=True)
class RevisionFrame:
    """One revision, encoded as an event. `at` is the monotonic time when it was received."""

    revision: int
    frame: bytes
    at: float


class EventLog:
    """
    The most recent revisions of one registry, in order and without gaps.

    Revisions up to and including `compacted` are discarded; `newest` is the latest known one. `id`
    identifies the cluster, because revisions of different clusters are unrelated.
    """

    def __init__(self, registry: Registry, now: Callable[[], float]) -> None:
        self.id = registry.id
        self.compacted = self.newest = registry.revision
        self.bytes_taken = 0  # Running total, including discarded events.
        self._now = now
        self._events: deque[RevisionFrame] = deque()
        self._bytes = 0

    def take(self, applied: Applied) -> bool:
        """Append an applied entry. Return False for a duplicate, as when the log is replayed."""
        registry = applied.registry
        revision = registry.revision
        if registry.id == self.id and revision <= self.newest:
            return False
        if registry.id != self.id or revision != self.newest + 1:
            self._restart(registry.id, revision - 1)
        event = RevisionFrame(revision, frame_of(applied), self._now())
        self._events.append(event)
        self.newest = revision
        self.bytes_taken += len(event.frame)
        self._bytes += len(event.frame)
        self.trim()
        return True

    def follow(self, registry: Registry) -> bool:
        """Catch up with a registry that was replaced as a whole. Return True if that left a gap."""
        if registry.id == self.id and registry.revision <= self.newest:
            return False
        self._restart(registry.id, registry.revision)
        return True

    def after(self, revision: int) -> Sequence[RevisionFrame]:
        """
        Return the next batch of events after `revision`, which must be in [compacted, newest].
        """
        assert self.compacted <= revision <= self.newest
        found: list[RevisionFrame] = []
        size = 0
        for index in range(revision - self.compacted, len(self._events)):
            event = self._events[index]
            size += len(event.frame)
            if found and size > WRITE_BYTES:
                break
            found.append(event)
        return found

    def trim(self) -> None:
        """Discard the oldest events until the age, count and size limits are met."""
        too_old = self._now() - HISTORY_SECONDS_MAX
        while self._events and (
            len(self._events) > HISTORY_REVISIONS_MAX
            or self._bytes > HISTORY_BYTES_MAX
            or self._events[0].at < too_old
        ):
            gone = self._events.popleft()
            self._bytes -= len(gone.frame)
            self.compacted = gone.revision

    def _restart(self, id_: str, revision: int) -> None:
        self._events.clear()
        self._bytes = 0
        self.id = id_
        self.compacted = self.newest = revision


class EventStream:
    """The state of one client's stream. All revisions up to `sent` have been sent."""

    def __init__(
        self, log: EventLog, sent: int, still_let_in: Callable[[], bool] = lambda: True
    ) -> None:
        self.sent = sent
        self.still_let_in = still_let_in
        self.id = log.id
        self.end = ""  # The reason for closing; empty while open.
        self.wake = asyncio.Event()
        self._log = log
        self._waits_since: tuple[int, int] | None = None
        self._patience: asyncio.Timeout | None = None

    def close(self, reason: str) -> None:
        """End the stream immediately. Only the final event with the reason is still sent."""
        self.end = self.end or reason
        self.wake.set()
        if self._patience is not None and not self._patience.expired():
            self._patience.reschedule(asyncio.get_running_loop().time())

    def news(self) -> None:
        """Wake the stream for new events, or close it if it has fallen too far behind."""
        self.wake.set()
        if self._waits_since is not None:
            newest, taken = self._waits_since
            log = self._log
            if (
                log.newest - newest > BEHIND_EVENTS_MAX
                or log.bytes_taken - taken > BEHIND_BYTES_MAX
            ):
                self.close("slow")

    def missed(self) -> str:
        """Return why the stream cannot continue from its position, or "" if it can."""
        if self.id != self._log.id:
            return "reset"
        return "" if self.sent >= self._log.compacted else "compacted"

    async def send(self, response: web.StreamResponse, data: bytes) -> None:
        """Write `data`, and close the stream as slow if the write times out."""
        self._waits_since = self._log.newest, self._log.bytes_taken
        try:
            async with asyncio.timeout(WRITE_SECONDS_MAX) as self._patience:
                await response.write(data)
        except TimeoutError:
            self.close("slow")
        finally:
            self._patience = self._waits_since = None


DETAILS = {
    "slow": "the client is reading events too slowly",
    "compacted": (
        "this event stream fell behind, and the next events are no longer retained: "
        "read the current state, then resume from its revision"
    ),
    "reset": "the cluster state was replaced, so this event stream cannot continue: read "
    "the current state, then resume from its revision",
    "no-leader": (
        "this instance has lost contact with the cluster leader and receives no new events"
    ),
    "unauthorized": "the token that opened this stream was removed or no longer has read access",
    "stopping": (
        "this instance is shutting down: reconnect to another instance, or try again shortly"
    ),
}


class Events:
    """The handler for `GET /v1/events`, which also maintains the history and the open streams."""

    def __init__(
        self, instance: Instance, still_let_in: Callable[[web.Request], bool] = lambda _: True
    ) -> None:
        self._instance = instance
        self._still_let_in = still_let_in
        self._log = EventLog(instance.store.registry, monotonic)  # Earlier revisions are compacted.
        self.watchers: set[EventStream] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._led_at = monotonic()

    def start(self) -> None:
        """Start the periodic checks of the history and the open streams."""
        self._look()

    def stop(self) -> None:
        """Close all streams with the reason "stopping"."""
        if self._timer is not None:
            self._timer.cancel()
        for watcher in self.watchers:
            watcher.close("stopping")

    def take(self, news: Sequence[Applied]) -> None:
        """Record applied entries that created a revision; see `Group.subscribe_applied`."""
        taken = [self._log.take(applied) for applied in news]
        if any(taken):
            for watcher in self.watchers:
                watcher.news()

    @Operation("GET", "/v1/events", Need.READ, "Event", media=EVENTS, takes="from last_event")
    async def get(self, request: web.Request) -> web.StreamResponse:
        """Stream registry changes as server-sent events, one per revision; 410 if compacted."""
        if len(self.watchers) >= WATCHERS_MAX:
            raise ApiProblem(
                "busy",
                f"the limit of {WATCHERS_MAX} open event streams is reached",
                "try again later",
            )
        wanted = first_wanted(request)
        self._require_leader()
        await self._catch_up()
        log = self._log
        if wanted is None:
            wanted = log.newest + 1
        elif wanted > log.newest + 1:
            # A resuming client may be ahead of this instance, so catch up with the leader first.
            await confirm(self._instance)
            await self._catch_up()
        self._require_history(wanted)
        watcher = EventStream(log, wanted - 1, partial(self._still_let_in, request))
        self.watchers.add(watcher)
        try:
            return await self._stream(request, watcher)
        finally:
            self.watchers.discard(watcher)

    async def _stream(self, request: web.Request, watcher: EventStream) -> web.StreamResponse:
        response = web.StreamResponse(
            headers={**HEADERS, "Content-Type": "text/event-stream", "X-Accel-Buffering": "no"}
        )
        try:
            await response.prepare(request)
            await watcher.send(response, self._created(watcher))
            while not watcher.end:
                await self._turn(response, watcher)
            await self._finish(request, response, watcher)
        except ConnectionError:
            watcher.close("gone")  # The client disconnected, which is how most streams end.
        return response

    async def _turn(self, response: web.StreamResponse, watcher: EventStream) -> None:
        """Send pending events. If there are none, wait for some, or send a bookmark on timeout."""
        watcher.wake.clear()
        if reason := watcher.missed():
            watcher.close(reason)
            return
        if events := self._log.after(watcher.sent):
            # Advance first: a write that is cancelled while blocked has already queued its data.
            watcher.sent = events[-1].revision
            await watcher.send(response, b"".join(event.frame for event in events))
            return
        try:
            async with asyncio.timeout(BOOKMARK_SECONDS):
                await watcher.wake.wait()
        except TimeoutError:
            bookmark = {"revision": watcher.sent}
            await watcher.send(response, frame("bookmark", bookmark, watcher.sent))

    async def _finish(
        self, request: web.Request, response: web.StreamResponse, watcher: EventStream
    ) -> None:
        plain = {
            "reason": watcher.end,
            "detail": DETAILS[watcher.end],
            "revision": watcher.sent,
            "resume": watcher.sent + 1,
        }
        try:
            async with asyncio.timeout(CLOSE_SECONDS_MAX):
                await response.write(frame("closed", plain, watcher.sent))
                await response.write_eof()
        except TimeoutError:
            if request.transport is not None:
                request.transport.abort()

    def _created(self, watcher: EventStream) -> bytes:
        plain = {"revision": self._log.newest, "from": watcher.sent + 1}
        return b"retry: %d\n" % RETRY_MS + frame("created", plain)

    # Checking the requested revision against the history

    async def _catch_up(self) -> None:
        """Bring the event log up to the revision that registry readers currently see."""
        seen = self._instance.store.registry
        await asyncio.sleep(0)  # Applied entries are delivered by the next loop iteration.
        self._follow(seen)

    def _follow(self, seen: Registry) -> None:
        if self._log.follow(seen):
            for watcher in self.watchers:
                watcher.news()

    def _require_history(self, wanted: int) -> None:
        log = self._log
        if log.compacted < wanted <= log.newest + 1:
            return
        if wanted <= log.compacted:
            detail = (
                f"revision {wanted} has been compacted; the oldest available revision is "
                f"{log.compacted + 1}"
            )
        else:
            detail = (
                f"revision {wanted} does not exist yet; the cluster state is at revision "
                f"{log.newest}"
            )
        raise ApiProblem(
            "compacted",
            detail,
            "read the current state and note its revision R, then request events from R + 1",
            compact_revision=log.compacted,
            current_revision=log.newest,
            oldest=log.compacted + 1,
        )

    # Periodic checks and leader loss

    def _look(self) -> None:
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(LOOK_SECONDS, self._look)
        self._log.trim()
        loop.call_soon(self._follow, self._instance.store.registry)
        if self._leader_lost():
            for watcher in self.watchers:
                watcher.close("no-leader")
        for watcher in self.watchers:
            if not watcher.still_let_in():
                watcher.close("unauthorized")

    def _leader_lost(self) -> bool:
        now = monotonic()
        if self._instance.group.standing().leader:
            self._led_at = now
        return now - self._led_at > LEADER_LOST_SECONDS

    def _require_leader(self) -> None:
        if self._leader_lost():
            raise ApiProblem(
                "no-quorum", DETAILS["no-leader"], "use another instance, or try again later"
            )


def first_wanted(request: web.Request) -> int | None:
    """Return the first requested revision, or None for future events only."""
    last = request.headers.get("Last-Event-ID")
    if last is not None:  # Takes precedence: a reconnecting browser repeats its original query.
        return _revision(last, "Last-Event-ID") + 1
    if "from" not in request.query:
        return None
    return max(_revision(request.query["from"], "from"), 1)


def _revision(text: str, name: str) -> int:
    if text.isascii() and text.isdigit() and len(text) <= REVISION_DIGITS_MAX:
        return int(text)
    raise ApiProblem(
        "bad-request", f'"{text}" is not a revision', f"{name} must be a non-negative integer"
    )


# Event encoding


def frame(kind: str, plain: dict[str, Any], revision: int | None = None) -> bytes:
    """Encode a server-sent event. Without `revision`, the client's last event ID is unchanged."""
    id_ = b"" if revision is None else b"id: %d\n" % revision
    return b"event: %s\n%sdata: %s\n\n" % (kind.encode(), id_, orjson.dumps(plain))


def frame_of(applied: Applied) -> bytes:
    """Encode one revision. The event has no type, so that browsers call `onmessage`."""
    data = orjson.dumps(as_plain(applied))
    return b"id: %d\ndata: %s\n\n" % (applied.registry.revision, data)


def as_plain(applied: Applied) -> dict[str, Any]:
    """Describe an applied entry as JSON data. `by` is None if the author is unknown."""
    registry, command = applied.registry, applied.command
    plain: dict[str, Any] = {"revision": registry.revision}
    if command is None:
        return plain | {
            "at": applied.at or wall_time(),
            "by": None if applied.by is None else whole_plain(applied.by),
            "kind": f"member-{applied.member_change}",
            "upstream": "",
            "member": applied.member,
            "changes": [],
        }
    changes = applied.reply.changes if applied.reply is not None else ()
    plain |= {
        "at": command.at,
        "by": whole_plain(command.by),
        "kind": command.kind,
        "upstream": command.upstream,
        "changes": [_change(registry, command, change) for change in changes],
    }
    if applied.reply is not None and applied.reply.locks:
        plain["locks"] = [_lock(name, lock) for name, lock in applied.reply.locks.items()]
    if isinstance(command, SetSplit):
        plain |= {"route": command.route, "shares": dict(command.shares)}
    if isinstance(command, BlockClient):
        until = command.at + command.lasts if command.lasts else None
        plain |= {"client": command.client, "until": until}
    if isinstance(command, PurgeCache):
        said = {"tag": list(command.tags), "host": command.host, "path": command.path}
        plain["purged"] = {**said, "route": command.route}
    if isinstance(command, MoveMember) and (member := registry.members.get(command.member)):
        plain["member"] = member.name
    if rollout := about_rollout(command, registry):
        plain["rollout"] = {
            "id": rollout.id,
            "name": rollout.name,
            "state": public_name(rollout.stage),
        }
    return plain


def _lock(name: str, lock: Lock | None) -> dict[str, Any]:
    if lock is None:
        return {"name": name, "owner": None, "token": None}
    return {"name": name, "owner": lock.holder.owner, "token": lock.token}


def _change(registry: Registry, command: Command, change: BackendChange) -> dict[str, Any]:
    """Describe a backend change, including the new state so that clients need not fetch it."""
    name = change.upstream or command.upstream
    plain: dict[str, Any] = {"upstream": name, "key": change.key, "what": change.what}
    upstream = registry.upstreams.get(name)
    entry = None if upstream is None else upstream.backends.get(change.key)
    if change.what == "changed":
        plain["fields"] = list(change.fields)
    if entry is not None and change.what != "removed":
        now = whole_plain(entry)
        del now["changed"]  # The event itself names the author.
        plain["backend"] = now
    return plain
