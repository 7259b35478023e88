"""What this instance's own file last said of backends, and what to propose when it changes.

The memory makes an edit act once: the registry is told what the file said before and says now,
and judges by both (`lb.registry.file_view`). It is written after the commit. Before the commit
it only notes what is being tried, and when: should we crash in between, the view tells whether
that very write moved it, and if so, it is what the file last said.

An upstream that leaves the file keeps its memory, and so does one that no longer says anything
of backends: should they come back, only what differs from then is a change.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import field
from pathlib import Path
from typing import Any

from lb.config.schema import Config
from lb.control.group.store import NoQuorum, NotStored, RefusedError, Store, UnknownOutcome
from lb.control.storage.atomic_file import DamagedError, Disk, UnsettledError, seal, unseal
from lb.errors import StartError, reason_of
from lb.frozen import dataclass
from lb.model import State
from lb.registry import (
    ApplyFile,
    By,
    Membership,
    Outcome,
    Registry,
    RemoveUpstream,
    Reply,
    Said,
    SyncFile,
    apply,
    from_plain,
    said_by_key,
    to_plain,
)
from lb.renames import public_name

MEMORY_FILE = "file-memory.json"
MEMORY_FORMAT = 1
PROPOSED_AT_ONCE = 256  # Of a file's upstreams: one wait for the disk is then many of them's.
LEFT_NAMED_MAX = 5  # Backends that one warning names.
UPSTREAMS_MAX = 10_000  # Remembered, most of them perhaps long gone from the file.

SaidList = tuple[Said, ...]


@dataclass(frozen=True, slots=True)
class Remembered:
    """What the file last said of one upstream, and what was last `tried`, at which time."""

    said: SaidList | None = None
    tried: SaidList | None = None
    tried_at: float = 0.0


class FileMemory:
    """
    `file-memory.json` in the data_dir.

    `warning` tells that it was damaged: we then go on as a new box, which undoes nothing.
    """

    def __init__(
        self, path: Path, upstreams: Mapping[str, Remembered], disk: Disk, warning: str = ""
    ) -> None:
        self._path = path
        self._upstreams = dict(upstreams)
        self._disk = disk
        self._writing = threading.Lock()  # A caller that gave up leaves its thread writing.
        self.warning = warning

    @classmethod
    def open(cls, data_dir: str | Path, disk: Disk | None = None) -> FileMemory:
        """Read the memory, if there is one. StartError if that cannot be told."""
        disk = disk or Disk()
        path = Path(data_dir) / MEMORY_FILE
        try:
            data = disk.read(path)
        except OSError as error:
            raise StartError(
                f"cannot read {path}: {error.strerror}", "make the file readable, or remove it"
            ) from error
        if data is None:
            return cls(path, {}, disk)
        try:
            return cls(path, _from_file(data), disk)
        except (DamagedError, KeyError, TypeError, ValueError, AttributeError) as error:
            reason = str(error) if isinstance(error, DamagedError) else repr(error)
            return cls(
                path,
                {},
                disk,
                f"cannot load {path}: {reason}; the record of the last-applied config is lost; "
                "run `lb config sync` to make the registry match the config file",
            )

    def last_said(self, upstream: str, registry: Registry, member: str) -> SaidList | None:
        """What this member's file last said of an upstream, and the registry was told."""
        remembered = self._upstreams.get(upstream, Remembered())
        entry = registry.upstreams.get(upstream)
        if remembered.tried is not None and entry is not None and entry.view is not None:
            moved = entry.view.changed
            if moved.by.member == member and moved.at == remembered.tried_at:
                return remembered.tried
        return remembered.said

    def note_tried(self, tried: Mapping[str, SaidList], at: float) -> None:
        """Write down what is about to be proposed, under the time that its commands carry."""
        with self._writing:
            self._write(
                {
                    name: Remembered(self._upstreams.get(name, Remembered()).said, said, at)
                    for name, said in tried.items()
                }
            )

    def note_said(self, said: Mapping[str, SaidList]) -> None:
        """Write down what the file said, once that has been committed."""
        with self._writing:
            self._write({name: Remembered(each) for name, each in said.items()})

    def _write(self, news: Mapping[str, Remembered]) -> None:
        """Raises OSError or UnsettledError, and then still remembers what the disk has."""
        upstreams = {name: each for name, each in self._upstreams.items() if name not in news}
        upstreams |= news  # At the end: those the file no longer names are the oldest.
        while len(upstreams) > UPSTREAMS_MAX:
            del upstreams[next(iter(upstreams))]
        if upstreams == self._upstreams:
            return
        self._disk.replace(
            self._path,
            seal(MEMORY_FORMAT, {name: to_plain(each) for name, each in upstreams.items()}),
        )
        self._upstreams = upstreams


@dataclass(frozen=True, slots=True)
class FileSays(Membership):
    """What a config file says of membership."""

    @classmethod
    def of(cls, config: Config) -> FileSays:
        """Read it from a checked config."""
        return cls(
            upstreams={
                name: None
                if upstream.backends is None
                else tuple(
                    Said(backend.address, backend.name, backend.weight, backend.backup)
                    for backend in upstream.backends
                )
                for name, upstream in config.upstream.items()
            },
            version=config.serial or 0,
            active_min={name: upstream.active_min for name, upstream in config.upstream.items()},
        )


def left_behind(before: Container[str], file: FileSays, registry: Registry) -> Iterator[str]:
    """
    Say where an upstream that was not in the file `before` has backends as they were left.

    Whoever changed them through the API did so perhaps months ago, and nobody remembers.
    """
    for name, said in file.upstreams.items():
        entry = registry.upstreams.get(name)
        if said is None or entry is None or name in before:
            continue
        named = said_by_key(said)
        unlike = [f"{key} was removed" for key in named if key not in entry.backends]
        for key, backend in entry.backends.items():
            if backend.ttl is None and key not in named:
                unlike.append(f"{key} was added")
            elif backend.ttl is None and backend.state is not State.ACTIVE:
                unlike.append(f"{key} is {backend.state.value}")
        if unlike:
            more = f" and {len(unlike) - LEFT_NAMED_MAX} more" * (len(unlike) > LEFT_NAMED_MAX)
            yield (
                f"upstream {name} was changed at runtime before it was added to the config file, "
                f"and those changes are kept: {', '.join(unlike[:LEFT_NAMED_MAX])}{more}; see `lb "
                f"backend list {name}`"
            )


def plan_proposals(
    memory: FileMemory,
    says: FileSays,
    registry: Registry,
    *,
    by: By,
    at: float,
    force: bool = False,
) -> list[ApplyFile]:
    """Return one command for each upstream of which the file says something new."""
    plans = []
    for name, said in says.upstreams.items():
        last = memory.last_said(name, registry, by.member)
        if name in registry.upstreams and (said is None or _same(said, last)):
            continue
        plans.append(
            ApplyFile(
                upstream=name,
                by=by,
                at=at,
                force=force,
                active_min=says.active_min.get(name, 0.0),
                remembered=last,
                said=said,
                version=says.version,
            )
        )
    return plans


def plan_sync(says: FileSays, *, by: By, at: float) -> list[SyncFile]:
    """Return what `lb config sync` proposes: the view becomes what this file says."""
    return [
        SyncFile(
            upstream=name,
            by=by,
            at=at,
            active_min=says.active_min.get(name, 0.0),
            said=said,
            version=says.version,
        )
        for name, said in says.upstreams.items()
        if said is not None
    ]


@dataclass(slots=True)
class FileOutcome:
    """
    What became of a file's proposals.

    `replies` by upstream; `turned_away` before the registry was asked: for want of room in the log,
    say; `pending`: upstreams whose proposal could not be decided now and must
    be made again; `why_pending` and `warnings` are for people.
    """

    replies: dict[str, Reply] = field(default_factory=dict)
    turned_away: dict[str, RefusedError] = field(default_factory=dict)
    pending: list[str] = field(default_factory=list)
    why_pending: str = ""
    warnings: list[str] = field(default_factory=list)

    def changed(self) -> list[dict[str, Any]]:
        """What was done: `{"upstream", "backend", "what", "fields"}` each."""
        return [
            {
                "upstream": name,
                "backend": change.key,
                "what": change.what,
                "fields": list(change.fields),
            }
            for name, reply in self.replies.items()
            for change in reply.changes
        ]

    def refused(self) -> list[dict[str, str]]:
        """As a reload answers them: `{"upstream", "reason", "detail"}`."""
        said = [
            (name, reply.refusal.code.value, reply.refusal.detail, reply.refusal.hint)
            for name, reply in self.replies.items()
            if reply.refusal is not None
        ]
        said += [(name, e.code, e.message, e.hint) for name, e in self.turned_away.items()]
        return [
            {"upstream": name, "reason": public_name(code), "detail": detail, "hint": hint}
            for name, code, detail, hint in said
        ]

    def stale(self) -> list[dict[str, str]]:
        """Backends of this file that were skipped: others have moved on meanwhile."""
        return [
            {"upstream": name, "backend": key, "reason": "stale-file"}
            for name, reply in self.replies.items()
            for key in reply.stale
        ]

    def differs(self) -> list[dict[str, str]]:
        """Backends by which this file, new here, differs from what files said so far."""
        return [
            {"upstream": name, "backend": key}
            for name, reply in self.replies.items()
            for key in reply.differs
        ]


async def propose_all(
    store: Store, memory: FileMemory, commands: Sequence[ApplyFile | SyncFile]
) -> FileOutcome:
    """
    Propose what was planned, and remember what was committed.

    The memory of a refused upstream is not moved: the next reload tries again.
    """
    outcome = FileOutcome()
    speaking = {command.upstream: command for command in commands if command.said is not None}
    tried = {name: command.said or () for name, command in speaking.items()}
    if speaking:
        at = next(iter(speaking.values())).at
        await _note(lambda: memory.note_tried(tried, at), outcome)
    for start in range(0, len(commands), PROPOSED_AT_ONCE):
        some = commands[start : start + PROPOSED_AT_ONCE]
        replies = await asyncio.gather(*map(store.propose, some), return_exceptions=True)
        for command, reply in zip(some, replies, strict=True):
            if isinstance(reply, Reply):
                outcome.replies[command.upstream] = reply
            elif isinstance(reply, RefusedError):
                outcome.turned_away[command.upstream] = reply
            elif isinstance(reply, NoQuorum | NotStored | UnknownOutcome):
                # It is safe to propose it again: an edit acts only once.
                outcome.pending.append(command.upstream)
                outcome.why_pending = reply.message
            else:
                raise reply
    said = {
        name: tried[name]
        for name, reply in outcome.replies.items()
        if name in tried and reply.outcome is not Outcome.REFUSED
    }
    if said:
        await _note(lambda: memory.note_said(said), outcome)
    return outcome


def try_all(
    registry: Registry, commands: Sequence[ApplyFile | SyncFile | RemoveUpstream]
) -> tuple[FileOutcome, Registry]:
    """Return what `propose_all` would say and lead to, and change nothing: for a dry run."""
    outcome = FileOutcome()
    for command in commands:
        registry, outcome.replies[command.upstream] = apply(registry, command)
    return outcome, registry


async def _note(note: Callable[[], None], outcome: FileOutcome) -> None:
    try:
        await asyncio.to_thread(note)
    except (OSError, UnsettledError) as error:
        # No harm: after a restart the same is proposed again, and found to be done.
        outcome.warnings.append(f"cannot save the last-applied config: {reason_of(error)}")


def _same(said: SaidList, last: SaidList | None) -> bool:
    return last is not None and said_by_key(said) == said_by_key(last)


def _from_file(data: bytes) -> dict[str, Remembered]:
    form, body = unseal(data)
    if form != MEMORY_FORMAT:
        raise DamagedError(
            f"the file has format {form}, but this version reads format {MEMORY_FORMAT}"
        )
    return {name: from_plain(Remembered, each) for name, each in body.items()}
