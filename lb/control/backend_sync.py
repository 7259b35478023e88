"""
Records the backends in this instance's last-applied config, and plans the registry updates.

The record makes each edit take effect once: a proposal carries both the file's previous and current
backends, and the registry compares them (`lb.registry.file_merge`). The record is updated after the
commit. Before the commit, only the attempt and its time are stored. After a crash in between, the
registry's file view shows whether that attempt was the last to change it, and if so the attempt
counts as applied.

The record of an upstream is retained if the upstream, or its backend list, is removed from the
file. If it is added again, only the differences from that record count as changes.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import field
from pathlib import Path
from typing import Any

from lb.admin import api_types as api
from lb.cluster.log.registry_store import (
    NoQuorum,
    RefusedError,
    RegistryStore,
    UnknownOutcome,
    WriteNotStored,
)
from lb.config.sections.schema import Config, Upstream
from lb.config.values.section import cached_per_section
from lb.errors import StartError, error_reason
from lb.model import State
from lb.registry.commands import ApplyFile, Outcome, RemoveUpstream, Reply, SyncFile
from lb.registry.serialize import from_dict, to_dict
from lb.registry.state import Registry
from lb.registry.state_machine import apply
from lb.registry.values import Actor, DeclaredBackends, FileBackend, Source, backends_by_key
from lb.storage.atomic_file import AtomicFileIo, CorruptFileError, NotDurableError, encode_checksummed
from lb.storage.data_dir import LAST_APPLIED_FILE
from lb.storage.data_format import DATA_FORMAT
from lb.support.fast_dataclass import dataclass

PROPOSAL_BATCH = 256  # Upstreams proposed concurrently, so that they share disk syncs.
LISTED_MAX = 5  # Maximum number of backends listed in one warning.
UPSTREAMS_MAX = 10_000  # Maximum records, including upstreams no longer in the file.

FileBackends = tuple[FileBackend, ...]


@dataclass(frozen=True, slots=True)
class AppliedRecord:
    """One upstream's last-applied backends (`declared`) and last attempted proposal (`attempted`)."""

    declared: FileBackends | None = None
    attempted: FileBackends | None = None
    attempted_at: float = 0.0


class LastAppliedStore:
    """
    The last-applied config, stored as `last-applied.json` in the data_dir.

    `warning` is set if the file was corrupt. The instance then behaves like a new one, which
    reverts nothing.
    """

    def __init__(
        self, path: Path, upstreams: Mapping[str, AppliedRecord], disk: AtomicFileIo, warning: str = ""
    ) -> None:
        self._path = path
        self._upstreams = dict(upstreams)
        self._encoded = {name: to_dict(each) for name, each in upstreams.items()}  # Encoding all is slow.
        self._disk = disk
        self._writing = threading.Lock()  # A cancelled caller's thread may still be writing.
        self.warning = warning

    @classmethod
    def open(cls, data_dir: str | Path, disk: AtomicFileIo | None = None) -> LastAppliedStore:
        """Load the record if it exists. Raise StartError if the file cannot be read."""
        disk = disk or AtomicFileIo()
        path = Path(data_dir) / LAST_APPLIED_FILE
        try:
            body = disk.read_checksummed(path, DATA_FORMAT) or {}
            return cls(path, {name: from_dict(AppliedRecord, each) for name, each in body.items()}, disk)
        except OSError as error:
            raise StartError(
                f"cannot read {path}: {error.strerror}", "make the file readable, or remove it"
            ) from error
        except (CorruptFileError, KeyError, TypeError, ValueError, AttributeError) as error:
            reason = str(error) if isinstance(error, CorruptFileError) else repr(error)
            warning = (
                f"cannot load {path}: {reason}; the record of the last-applied config is "
                "lost; run `lb reload --reapply` to apply the backends in the config file"
            )
            return cls(path, {}, disk, warning)

    def last_applied(self, upstream: str, registry: Registry, member: str) -> FileBackends | None:
        """Return the backends that this member's file last applied to an upstream, or None."""
        record = self._upstreams.get(upstream)
        if record is None:
            return None
        entry = registry.upstreams.get(upstream)
        if record.attempted is not None and entry is not None and entry.last_applied is not None:
            moved = entry.last_applied.changed
            if moved.by.member == member and moved.at == record.attempted_at:
                return record.attempted
        return record.declared

    def record_attempt(self, attempted: Mapping[str, FileBackends], at: float) -> None:
        """Persist the backends about to be proposed. `at` must be the commands' timestamp."""
        with self._writing:
            self._write(
                {
                    name: AppliedRecord(self._upstreams.get(name, AppliedRecord()).declared, backends, at)
                    for name, backends in attempted.items()
                }
            )

    def record_applied(self, backends: Mapping[str, FileBackends]) -> None:
        """Persist the file's backends after they have been committed."""
        with self._writing:
            self._write({name: AppliedRecord(each) for name, each in backends.items()})

    def _write(self, updates: Mapping[str, AppliedRecord]) -> None:
        """Persist the updates. On OSError or NotDurableError, the in-memory record is unchanged."""
        upstreams = {name: each for name, each in self._upstreams.items() if name not in updates}
        upstreams |= updates  # Append, so that upstreams no longer in the file are evicted first.
        while len(upstreams) > UPSTREAMS_MAX:
            del upstreams[next(iter(upstreams))]
        if upstreams == self._upstreams:
            return
        encoded = {
            name: to_dict(each) if name in updates else self._encoded[name]
            for name, each in upstreams.items()
        }
        self._disk.replace(self._path, encode_checksummed(DATA_FORMAT, encoded))
        self._upstreams, self._encoded = upstreams, encoded


@dataclass(frozen=True, slots=True)
class FileUpstreams(DeclaredBackends):
    """The upstreams and backends that a config file declares."""

    @classmethod
    def from_config(cls, config: Config) -> FileUpstreams:
        """Extract them from a validated config."""
        return cls(
            upstreams={name: _file_backends(upstream) for name, upstream in config.upstream.items()},
            serial=config.serial or 0,
            active_min={name: upstream.active_min for name, upstream in config.upstream.items()},
        )


@cached_per_section
def _file_backends(upstream: Upstream) -> FileBackends | None:
    if upstream.backends is None:
        return None
    return tuple(FileBackend(each.address, each.name, each.weight, each.backup) for each in upstream.backends)


def runtime_change_warnings(before: Container[str], file: FileUpstreams, registry: Registry) -> Iterator[str]:
    """
    Yield a warning for each upstream that is new in the file but has runtime changes.

    `before` holds the upstreams of the previous config. The changes may have been made through the
    API months ago and forgotten.
    """
    for name, backends in file.upstreams.items():
        entry = registry.upstreams.get(name)
        if backends is None or entry is None or name in before:
            continue
        named = backends_by_key(backends)
        drift = [f"{key} was removed" for key in named if key not in entry.backends]
        for key, backend in entry.backends.items():
            if backend.ttl is None and key not in named:
                drift.append(f"{key} was added")
            elif backend.ttl is None and backend.state is not State.ACTIVE:
                drift.append(f"{key} is {backend.state.value}")
        if drift:
            yield (
                f"upstream {name} was changed at runtime before it was added to the config file, "
                f"and those changes are kept: {_list_first(drift)}; see `lb backend list {name}`"
            )


def kept_backend_warnings(
    before: FileUpstreams, file: FileUpstreams, registry: Registry, pending: Container[str] = ()
) -> Iterator[str]:
    """
    Yield a warning for each upstream that keeps backends although the file has dropped them.

    `before` is the previous config, and `pending` has the upstreams whose changes are not decided yet.
    """
    for name, backends in file.upstreams.items():
        entry, deploy = registry.upstreams.get(name), registry.deploys.get(name)
        if backends is None or entry is None or name in pending:
            continue
        listed = backends_by_key(backends)
        if deploy is None and entry.backends.keys() <= listed.keys():
            continue
        previous = backends_by_key(before.upstreams.get(name) or ())
        applied = entry.last_applied.declared if entry.last_applied else {}
        is_deploying = deploy is not None and deploy.is_running
        kept = []
        for key, backend in entry.backends.items():
            if (wanted := listed.get(key)) is None:
                is_kept = key in previous or (backend.source is Source.FILE and key not in applied)
            else:  # A weight of 0 or the role of a backup would also take it out of service.
                is_ignored = (wanted.backup and not backend.backup) or wanted.weight == 0 < backend.weight
                is_kept = is_deploying and is_ignored and wanted != previous.get(key)
            if is_kept:
                kept.append(key)
        if kept:
            hint = (
                f"to remove a backend, stop any agent that registers it, and run `lb backend remove {name}`"
            )
            reason = "the running deploy needs both versions" if is_deploying else hint
            yield (
                f"upstream {name} keeps {_list_first(kept)}, although the config has "
                f"dropped {'it' if len(kept) == 1 else 'them'}; {reason}"
            )


def unlisted_backend_warnings(
    before: FileUpstreams, file: FileUpstreams, registry: Registry
) -> Iterator[str]:
    """
    Yield a warning for each edited backend list that omits active backends which were added at runtime.

    After a deploy, such an edit adds a version instead of replacing one. `before` is the previous config.
    `kept_backend_warnings` reports the backends that came from a file.
    """
    for name, backends in file.upstreams.items():
        entry = registry.upstreams.get(name)
        previous = before.upstreams.get(name)
        if (
            backends is None
            or entry is None
            or name not in before.upstreams
            or _same_backends(backends, previous)
        ):
            continue
        named = backends_by_key(backends).keys() | backends_by_key(previous or ()).keys()
        unlisted = [
            key
            for key, each in entry.backends.items()
            if key not in named and each.state is State.ACTIVE and each.source is not Source.FILE
        ]
        if unlisted:
            yield (
                f"upstream {name} also sends traffic to {_list_first(unlisted)}, which the config does not"
                " list, because an edit does not remove what a deploy, a command or an agent has added;"
                f" to take a backend out of service, run `lb backend drain {name} {unlisted[0]}`"
            )


def _list_first(items: Sequence[str]) -> str:
    more = f" and {len(items) - LISTED_MAX} more" if len(items) > LISTED_MAX else ""
    return ", ".join(items[:LISTED_MAX]) + more


def plan_apply_file_commands(
    memory: LastAppliedStore,
    declared: FileUpstreams,
    registry: Registry,
    *,
    by: Actor,
    at: float,
    force: bool = False,
) -> list[ApplyFile]:
    """Return one command for each upstream that is new or whose backends changed in the file."""
    plans = []
    for name, backends in declared.upstreams.items():
        last = memory.last_applied(name, registry, by.member)
        if name in registry.upstreams and (backends is None or _same_backends(backends, last)):
            continue
        plans.append(
            ApplyFile(
                upstream=name,
                by=by,
                at=at,
                force=force,
                active_min=declared.active_min.get(name, 0.0),
                previous=last,
                declared=backends,
                serial=declared.serial,
            )
        )
    return plans


def plan_sync_file_commands(
    declared: FileUpstreams, *, by: Actor, at: float, force: bool = False
) -> list[SyncFile]:
    """Return the commands for `lb reload --reapply`, which resets the file view to this file."""
    return [
        SyncFile(
            upstream=name,
            by=by,
            at=at,
            force=force,
            active_min=declared.active_min.get(name, 0.0),
            declared=backends,
            serial=declared.serial,
        )
        for name, backends in declared.upstreams.items()
        if backends is not None
    ]


@dataclass(slots=True)
class FileSyncResult:
    """
    The results of a config file's proposals.

    Attributes:
        replies: The registry's reply for each upstream.
        rejected: Proposals rejected before they reached the registry, for example because the
            log is full.
        pending: Upstreams whose proposal could not be decided and must be retried.
        pending_reason: The reason for `pending`, for the operator.
        warnings: Other messages for the operator.
    """

    replies: dict[str, Reply] = field(default_factory=dict)
    rejected: dict[str, RefusedError] = field(default_factory=dict)
    pending: list[str] = field(default_factory=list)
    pending_reason: str = ""
    warnings: list[str] = field(default_factory=list)

    def changed(self) -> list[dict[str, Any]]:
        """Return the applied changes, each as `{"upstream", "backend", "action", "fields"}`."""
        return [
            {"upstream": name, "backend": change.key, "action": change.action, "fields": list(change.fields)}
            for name, reply in self.replies.items()
            for change in reply.changes
        ]

    def refused(self) -> list[api.Refusal]:
        """Return the refusals for a reload response."""
        refusals = [
            (name, reply.refusal.code.value, reply.refusal.detail, reply.refusal.hint)
            for name, reply in self.replies.items()
            if reply.refusal is not None
        ]
        refusals += [(name, e.code, e.message, e.hint) for name, e in self.rejected.items()]
        return [
            {"upstream": name, "reason": code, "detail": detail, "hint": hint}
            for name, code, detail, hint in refusals
        ]

    def stale(self) -> list[api.BackendProblem]:
        """Return the backends that were skipped because other members applied newer changes."""
        return [
            {"upstream": name, "backend": key, "reason": "stale-file"}
            for name, reply in self.replies.items()
            for key in reply.stale
        ]

    def differing_backends(self) -> list[api.BackendRef]:
        """Return the backends in which a first-time file differs from the registry's file view."""
        return [
            {"upstream": name, "backend": key}
            for name, reply in self.replies.items()
            for key in reply.differs
        ]


async def propose_file_commands(
    store: RegistryStore, memory: LastAppliedStore, commands: Sequence[ApplyFile | SyncFile]
) -> FileSyncResult:
    """
    Propose the planned commands, and record the committed ones in `memory`.

    The record of a refused upstream is not updated, so the next reload tries again.
    """
    outcome = FileSyncResult()
    with_backends = {command.upstream: command for command in commands if command.declared is not None}
    attempted = {name: command.declared or () for name, command in with_backends.items()}
    if with_backends:
        at = next(iter(with_backends.values())).at
        await _save_record(lambda: memory.record_attempt(attempted, at), outcome)
    for start in range(0, len(commands), PROPOSAL_BATCH):
        batch = commands[start : start + PROPOSAL_BATCH]
        replies = await asyncio.gather(*map(store.propose, batch), return_exceptions=True)
        for command, reply in zip(batch, replies, strict=True):
            if isinstance(reply, Reply):
                outcome.replies[command.upstream] = reply
            elif isinstance(reply, RefusedError):
                outcome.rejected[command.upstream] = reply
            elif isinstance(reply, NoQuorum | WriteNotStored | UnknownOutcome):
                # Retrying is safe, because an edit takes effect only once.
                outcome.pending.append(command.upstream)
                outcome.pending_reason = reply.message
            else:
                raise reply
    backends = {
        name: attempted[name]
        for name, reply in outcome.replies.items()
        if name in attempted and reply.outcome is not Outcome.REFUSED
    }
    if backends:
        await _save_record(lambda: memory.record_applied(backends), outcome)
    return outcome


def dry_run_file_commands(
    registry: Registry, commands: Sequence[ApplyFile | SyncFile | RemoveUpstream]
) -> tuple[FileSyncResult, Registry]:
    """Dry-run `propose_file_commands`: return its outcome and the resulting registry, changing nothing."""
    outcome = FileSyncResult()
    for command in commands:
        registry, outcome.replies[command.upstream] = apply(registry, command)
    return outcome, registry


async def _save_record(note: Callable[[], None], outcome: FileSyncResult) -> None:
    try:
        await asyncio.to_thread(note)
    except (OSError, NotDurableError) as error:
        # Harmless: after a restart the same change is proposed again and has no effect.
        outcome.warnings.append(f"cannot save the last-applied config: {error_reason(error)}")


def _same_backends(backends: FileBackends, last: FileBackends | None) -> bool:
    return last is not None and (backends == last or backends_by_key(backends) == backends_by_key(last))
