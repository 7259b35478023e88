"""`GET /v1/events`: what the registry went through, one event a revision, as server-sent events.

What is promised, by the names that etcd gave it: *ordered* and *unique* (a revision comes once,
after all smaller ones), *reliable* and *atomic* (none between two that came is missing, and all
that one changed is in one event), *resumable* (`Last-Event-ID`, or `from`), *bookmarkable* (a
bookmark says that everything up to it was sent). What cannot be kept ends the stream, and says
where to go on: nobody is passed over in silence, and nobody waits for a leader that is gone.

History is kept in memory, from this controller's start on; what came before is compacted.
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

from lb.control.admin.instance import Instance
from lb.control.admin.operations import EVENTS, Need, Operation
from lb.control.admin.problems import ApiProblem
from lb.control.admin.reads import confirm
from lb.control.admin.requests import HEADERS, wall_time
from lb.control.group.state_machine import Applied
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
# So much may happen while one write to a watcher waits; then it is cut.
BEHIND_EVENTS_MAX: Final = 1_000
BEHIND_BYTES_MAX: Final = 4 << 20
WRITE_SECONDS_MAX: Final = 30.0
WRITE_BYTES: Final = 64 << 10  # Sent at once, or one event where that is longer.
CLOSE_SECONDS_MAX: Final = 1.0  # For the last event of a stream to leave.
BOOKMARK_SECONDS: Final = 10.0
LOOK_SECONDS: Final = 0.5
LEADER_LOST_SECONDS: Final = 3.0  # Three election timeouts.
RETRY_MS: Final = 1_000  # What a browser waits before it comes again.
REVISION_DIGITS_MAX: Final = 18


@dataclass(frozen=True, slots=True)
class RevisionFrame:
    """One revision as it is sent. `at` is when we heard of it, by the steady clock."""

    revision: int
    frame: bytes
    at: float


class EventLog:
    """
    The newest revisions of one registry, in order and without a gap.

    All up to `compacted` are gone, `newest` is the last that we know of. `id` is the group's:
    another one's revisions have nothing to do with those before.
    """

    def __init__(self, registry: Registry, now: Callable[[], float]) -> None:
        self.id = registry.id
        self.compacted = self.newest = registry.revision
        self.bytes_taken = 0  # Ever.
        self._now = now
        self._events: deque[RevisionFrame] = deque()
        self._bytes = 0

    def take(self, applied: Applied) -> bool:
        """Keep what an entry did; False if it is known already, as when a log is read again."""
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
        """Take note of a registry that came whole; True if revisions are missing by that."""
        if registry.id == self.id and registry.revision <= self.newest:
            return False
        self._restart(registry.id, registry.revision)
        return True

    def after(self, revision: int) -> Sequence[RevisionFrame]:
        """Return the first events after a revision that is neither compacted nor to come."""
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
        """Forget what is too old, or too much."""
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
    """One stream: all up to `sent` has gone out."""

    def __init__(
        self, log: EventLog, sent: int, still_let_in: Callable[[], bool] = lambda: True
    ) -> None:
        self.sent = sent
        self.still_let_in = still_let_in
        self.id = log.id
        self.end = ""  # Why it ends, once it does.
        self.wake = asyncio.Event()
        self._log = log
        self._waits_since: tuple[int, int] | None = None
        self._patience: asyncio.Timeout | None = None

    def close(self, reason: str) -> None:
        """End it, at once: nothing more is sent but why."""
        self.end = self.end or reason
        self.wake.set()
        if self._patience is not None and not self._patience.expired():
            self._patience.reschedule(asyncio.get_running_loop().time())

    def news(self) -> None:
        """Something was taken into the log."""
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
        """Say why it cannot go on from where it is; nothing if it can."""
        if self.id != self._log.id:
            return "reset"
        return "" if self.sent >= self._log.compacted else "compacted"

    async def send(self, response: web.StreamResponse, data: bytes) -> None:
        """Write, with patience: who does not read is cut."""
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
        "the next events are no longer retained: read the current state, then resume from its "
        "revision"
    ),
    "reset": "the registry was replaced: read the current state, then resume from its revision",
    "no-leader": (
        "this instance has lost contact with the cluster leader and receives no new events"
    ),
    "unauthorized": "the token that opened this stream was removed or no longer has read access",
    "stopping": (
        "this instance is shutting down: reconnect to another instance, or try again shortly"
    ),
}


class Events:
    """The handler, and what wakes its watchers."""

    def __init__(
        self, instance: Instance, still_let_in: Callable[[web.Request], bool] = lambda _: True
    ) -> None:
        self._instance = instance
        self._still_let_in = still_let_in
        self._log = EventLog(instance.store.registry, monotonic)  # What came before is compacted.
        self.watchers: set[EventStream] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._led_at = monotonic()

    def start(self) -> None:
        """Look after the watchers from now on."""
        self._look()

    def stop(self) -> None:
        """End all streams, each with a word about it."""
        if self._timer is not None:
            self._timer.cancel()
        for watcher in self.watchers:
            watcher.close("stopping")

    def take(self, news: Sequence[Applied]) -> None:
        """Hear of entries that took a revision; see `Group.subscribe_applied`."""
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
            # Whoever resumes may be ahead of us: then see whether there is more by now.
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
            watcher.close("gone")  # The reader has left; that is how most streams end.
        return response

    async def _turn(self, response: web.StreamResponse, watcher: EventStream) -> None:
        """Send what there is, or wait for it."""
        watcher.wake.clear()
        if reason := watcher.missed():
            watcher.close(reason)
            return
        if events := self._log.after(watcher.sent):
            # Before the write: cancelled while it waits, it has still sent them.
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

    # What is asked for, against what there is

    async def _catch_up(self) -> None:
        """See to it that the log is as new as the registry that everyone sees."""
        seen = self._instance.store.registry
        await asyncio.sleep(0)  # What was applied before is told in the turn after, at the latest.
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
                f"revision {wanted} does not exist yet; the registry is at revision {log.newest}"
            )
        raise ApiProblem(
            "compacted",
            detail,
            "read the current state and note its revision R, then request events from R + 1",
            compact_revision=log.compacted,
            current_revision=log.newest,
            oldest=log.compacted + 1,
        )

    # The leader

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
    """Return the first revision that is asked for; None: whatever comes next."""
    last = request.headers.get("Last-Event-ID")
    if last is not None:  # A browser that comes again repeats the query of its first time.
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


# How it looks


def frame(kind: str, plain: dict[str, Any], revision: int | None = None) -> bytes:
    """Return one server-sent event; without a revision, the reader's place stays as it was."""
    id_ = b"" if revision is None else b"id: %d\n" % revision
    return b"event: %s\n%sdata: %s\n\n" % (kind.encode(), id_, orjson.dumps(plain))


def frame_of(applied: Applied) -> bytes:
    """Return the event of one revision; of no special kind, so that browsers call `onmessage`."""
    data = orjson.dumps(as_plain(applied))
    return b"id: %d\ndata: %s\n\n" % (applied.registry.revision, data)


def as_plain(applied: Applied) -> dict[str, Any]:
    """Say what an entry did. `by` is None where nobody is known to have asked for it."""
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
    """Say what became of a backend, and how it is now: who follows events need not ask again."""
    name = change.upstream or command.upstream
    plain: dict[str, Any] = {"upstream": name, "key": change.key, "what": change.what}
    upstream = registry.upstreams.get(name)
    entry = None if upstream is None else upstream.backends.get(change.key)
    if change.what == "changed":
        plain["fields"] = list(change.fields)
    if entry is not None and change.what != "removed":
        now = whole_plain(entry)
        del now["changed"]  # Who wrote it is said of the event as a whole.
        plain["backend"] = now
    return plain
