"""
The change history: what changed in the registry or on this instance, when, and by whom.

It helps an on-call operator to reconstruct an incident from reloads, drains, traffic splits,
rollouts, leader changes and certificate changes. Entries are retained for a month and survive
restarts. The complete event stream for programs, `/v1/events`, is implemented elsewhere.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from time import monotonic
from typing import Final, NamedTuple

import orjson

from lb.admin import api_types as api
from lb.admin.controller_api import ControllerApi
from lb.cluster.log.state_machine import AppliedEntry
from lb.control.history.audit import BATCH_THRESHOLD, created_upstream_from_file
from lb.control.history.failover_events import FailoverEvents, describe_event
from lb.control.history.undo_requests import LaterChanges, Undo, build_undo_request, changed_api_paths
from lb.errors import error_reason
from lb.registry.commands import Command, RenewLease
from lb.registry.describe import summarize_changes
from lb.registry.host_commands import RecordHostOrders
from lb.registry.locks import AcquireLock, EndLocks, ReleaseLock
from lb.registry.purges import PurgeCache
from lb.registry.serialize import to_full_dict
from lb.registry.state import Registry
from lb.registry.values import Actor, Rollout
from lb.storage.atomic_file import AtomicFileIo, NotDurableError
from lb.support.aligned_timers import sleep_aligned
from lb.support.json_bytes import dumps_to_keep
from lb.support.json_types import JsonDict

log = logging.getLogger(__name__)

CHANGES_FILE: Final = "changes.jsonl"
RETENTION_S: Final = 31 * 86_400.0
HISTORY_BYTES_MAX: Final = 4 << 20
POLL_S: Final = 1.0
# These commands occur by the thousand and are irrelevant to incidents, so they are not recorded.
UNRECORDED: Final = (AcquireLock, ReleaseLock, EndLocks, RenewLease, RecordHostOrders)
RELOAD_UNDO_PATH: Final = "/v1/config/reload?undo=true"


class InstanceStateSample(NamedTuple):
    """State that changes without a command, and is therefore polled every second."""

    leader: str
    unready: str
    certificates: Sequence[api.Certificate]
    forced: Mapping[str, Mapping[str, str]]


class ChangeHistory:
    """The change history, held in memory and persisted as `changes.jsonl` in the data_dir."""

    def __init__(self, data_dir: str | Path, registry: Registry, wall: Callable[[], float]) -> None:
        self._path = Path(data_dir) / CHANGES_FILE
        self._wall_clock = wall
        self._registry = registry
        self._lines: deque[tuple[float, bytes]] = deque()  # (Unix time, JSON line)
        self._bytes = 0
        self._unwritten: list[bytes] = []  # Bounded by `HISTORY_BYTES_MAX`, as all lines are.
        self._on_disk = 0
        self._torn = False  # The file ends in a partial line because the disk was full.
        self.is_resumed = False  # A previous controller has recorded the state in which this one starts.

    def load(self) -> None:
        """Load the history from disk, skipping anything unreadable."""
        try:
            with open(self._path, "rb") as file:
                for line in file:
                    self._torn = not line.endswith(b"\n")
                    with suppress(ValueError, KeyError, TypeError):  # A truncated line.
                        self._buffer_line_and_trim(float(orjson.loads(line)["at"]), line)
                self._on_disk = file.tell()
        except FileNotFoundError:
            pass
        except OSError as error:
            log.warning("cannot load %s: %s", self._path, error_reason(error))

    def on_applied(self, entries: Sequence[AppliedEntry]) -> None:
        """
        Record applied entries that changed the revision. See `ClusterMember.subscribe_applied`.
        """
        added_at: list[float] = []  # When each upstream of a large batch was added.
        for each in entries:
            before, self._registry = self._registry, each.registry
            if each.replayed or is_too_frequent_to_record(each.command):
                continue
            by, at = each.author_and_time
            if created_upstream_from_file(each) and len(entries) > BATCH_THRESHOLD:
                added_at.append(at)
                continue
            undo = build_undo_request(each, before)
            touched = [] if undo else changed_api_paths(each)
            self.record(each.kind, each.text, by, undo=undo, touched=touched, at=at, revision=each.revision)
        if added_at:
            noun = "upstream" if len(added_at) == 1 else "upstreams"
            self.record("apply-file", f"{len(added_at)} new {noun} added from a config file", at=added_at[-1])

    def record(  # noqa: PLR0913  # The keyword arguments are the optional fields of a change.
        self,
        kind: str,
        text: str,
        by: Actor | None = None,
        *,
        undo: Undo | None = None,
        touched: Sequence[str] = (),
        at: float = 0.0,
        revision: int | None = None,
        summary: str = "",
    ) -> None:
        """
        Record one change.

        Args:
            undo: The admin API request that reverts the change.
            touched: Admin API paths whose earlier undo requests this change makes obsolete.
            at: Unix time of the change. Defaults to now.
            summary: The part of `text` that lists what a rollout changed.
        """
        at = round(at or self._wall_clock(), 3)
        record: JsonDict = {
            "at": at,
            "kind": kind,
            "text": text,
            "by": None if by is None else to_full_dict(by),
            "revision": revision,
            "undo": None if undo is None else (undo.method, undo.path, undo.body),
        }
        if undo is not None and undo.until is not None:
            record["undo_until"] = undo.until
        if undo is not None and undo.note:
            record["undo_note"] = undo.note
        if summary:
            record["summary"] = summary
        if touched:
            record["touched"] = touched
        line = dumps_to_keep(record, option=orjson.OPT_APPEND_NEWLINE)
        self._buffer_line_and_trim(at, line)
        self._unwritten.append(line)

    def record_reload(self, changed: Sequence[str], by: Actor, *, undo: bool) -> None:
        """Record a reload, if it changed anything."""
        if changed:
            prefix = "restored the previous config" if undo else "reloaded"
            back = None if undo else Undo("POST", RELOAD_UNDO_PATH)
            self.record(
                "reload", f"{prefix}: {summarize_changes(changed)}", by, undo=back, touched=[RELOAD_UNDO_PATH]
            )

    def record_rollout(self, rollout: Rollout, changed: Sequence[str]) -> None:
        """Record the changes that a rollout, or the end of one, made on this instance."""
        summary, by = summarize_changes(changed), rollout.proposed.by
        text = f"rollout {rollout.id} ({rollout.name}) is {rollout.state}: {summary}"
        self.record("rollout", text, by, touched=[RELOAD_UNDO_PATH], revision=rollout.id, summary=summary)

    def latest_changes(self, since: float, rows: int, kind: str = "") -> list[api.Change]:
        """
        Return up to `rows` of the latest changes since the Unix time `since`, oldest first.

        `kind` optionally filters them. An entry's `undo` is None if a later change made it
        obsolete.
        """
        of_kind = orjson.dumps({"kind": kind})[1:-1] if kind else b""
        found: list[api.Change] = []
        later = LaterChanges()
        for at, line in reversed(self._lines):
            if len(found) >= rows:
                break
            if at < since or of_kind not in line:
                continue  # Keep scanning: entries applied during catch-up are out of time order.
            record = orjson.loads(line)
            touched, until = record.pop("touched", []), record.pop("undo_until", None)
            note = record.pop("undo_note", "")
            undo = None if record["undo"] is None else Undo._make((*record["undo"], until, note))
            if undo is not None:
                record["undo"] = None if later.would_be_lost_by(undo) else undo.request_at(self._wall_clock())
                if record["undo"] and (revision := undo.target_revision(self._registry)) is not None:
                    record["undo_revision"] = revision
            later.add(undo, touched)
            found.append(record)
        return found[::-1]

    async def run(self, instance: ControllerApi) -> None:
        """Record changes in `InstanceStateSample` and flush the history to disk, until cancelled."""
        before = sample_instance_state(instance)
        failovers = FailoverEvents(instance.serving() if self.is_resumed else {})
        while True:
            await sleep_aligned(POLL_S)
            now = sample_instance_state(instance)
            for kind, text in describe_state_changes(before, now):
                self.record(kind, text)
            before = now
            self._record_failovers(instance, failovers)
            if self._unwritten:
                await asyncio.to_thread(self.flush)

    def _record_failovers(self, instance: ControllerApi, failovers: FailoverEvents) -> None:
        current = instance.serving()
        for name, unlisted in failovers.observe(current, monotonic()):
            self.record("failover", describe_event(name, current[name], unlisted))

    async def close(self) -> None:
        """Flush the remaining entries."""
        await asyncio.to_thread(self.flush)

    def flush(self) -> None:
        """Flush pending entries in the calling thread. A full disk is reported by `alarms`."""
        lines = self._unwritten[:]
        del self._unwritten[: len(lines)]  # The event loop may append to this list concurrently.
        data = b"".join((b"\n" * self._torn, *lines))
        try:
            if self._on_disk + len(data) > 2 * HISTORY_BYTES_MAX:
                data = b"".join([line for _, line in tuple(self._lines)])
                AtomicFileIo().replace(self._path, data)
                self._on_disk, written = 0, len(data)
            else:
                with open(self._path, "ab", buffering=0) as file:
                    written = file.write(data)  # A short write if the disk has filled up.
        except (OSError, NotDurableError) as error:
            log.debug("cannot write %s: %s", self._path, error_reason(error))
            return
        self._on_disk += written
        self._torn = written < len(data)

    def _buffer_line_and_trim(self, at: float, line: bytes) -> None:
        self._lines.append((at, line))
        self._bytes += len(line)
        too_old = self._wall_clock() - RETENTION_S
        while self._lines and (self._bytes > HISTORY_BYTES_MAX or self._lines[0][0] < too_old):
            self._bytes -= len(self._lines.popleft()[1])


def sample_instance_state(instance: ControllerApi) -> InstanceStateSample:
    """Return the instance's current `InstanceStateSample`."""
    status = instance.status()
    leader = instance.cluster.status().leader
    return InstanceStateSample(leader, instance.not_ready_reason(), status.certificates, instance.forced())


def describe_state_changes(
    before: InstanceStateSample, now: InstanceStateSample
) -> Iterator[tuple[str, str]]:
    """Yield (kind, description) for each difference between two samples."""
    if now.leader != before.leader:
        was = f"; the previous leader was {before.leader}" if before.leader else ""
        yield "leader", f"the cluster leader is now {now.leader or 'unknown'}{was}"
    if now.unready != before.unready:
        yield "ready", f"not ready: {now.unready}" if now.unready else "ready"
    if now.certificates is not before.certificates:  # The list is replaced only when it changes.
        known = _expiry_by_names(before.certificates)
        for names, ends in _expiry_by_names(now.certificates).items():
            if names in known and ends != known[names]:
                yield "certificate", f"loaded a new certificate for {names}"
    for upstream in now.forced.keys() | before.forced.keys():
        old, new = before.forced.get(upstream, {}), now.forced.get(upstream, {})
        for key in sorted(old.keys() | new.keys()):
            if old.get(key) != new.get(key):
                to = f"forced {new[key]}" if key in new else "no longer forced"
                yield "forced", f"{upstream}: {key} is {to} on this instance only"


def _expiry_by_names(certificates: Sequence[api.Certificate]) -> dict[str, float | None]:
    return {", ".join(each["names"]): each["expires"] for each in certificates}


def is_too_frequent_to_record(command: Command | None) -> bool:
    """Return whether a command is too frequent to record, such as a tag purge for each sale."""
    return isinstance(command, UNRECORDED) or (isinstance(command, PurgeCache) and bool(command.tags))
