"""
Decides whether a config file's backend list replaces the cluster's list, by compare-and-set.

The members get each file at different times, and may miss some. A member therefore sends an edited list
with the version of the cluster's list that it last loaded. If that is still the current version, the whole
list is applied, and otherwise none of it. Contents cannot take the place of versions, because a list may
change and then change back. `docs/reference/changes.md` has the rules for operators.
"""

from collections.abc import Iterator, Mapping

from lb.registry.commands import ApplyFile
from lb.registry.state import Registry
from lb.registry.values import (
    AppliedConfig,
    BackendEntry,
    ChangeStamp,
    FileBackend,
    FileBackendList,
    ListOrigin,
    Source,
    backends_by_key,
)
from lb.support.fast_dataclass import dataclass, replace

FIELDS = ("address", "weight", "backup")  # Fields that a file can change on an existing backend.

FileBackends = Mapping[str, FileBackend]
FileChange = tuple[str, FileBackend | None, FileBackend | None]  # (key, old file entry, new file entry)


@dataclass(frozen=True, slots=True)
class ListChange:
    """The cluster's new list, and its differences from the previous one."""

    changes: tuple[FileChange, ...]
    last_applied: AppliedConfig


def compare_and_set(registry: Registry, command: ApplyFile, stamp: ChangeStamp) -> ListChange | None:
    """Return the effect of a file that lists backends, or None if its list must be skipped."""
    current, backends = registry.applied_list(command.upstream), command.declared or ()
    if current is None:
        return replace_list(None, backends, stamp, serial=command.serial)
    if registry.active_rollout is not None:  # The member has not switched to the rollout yet.
        return ListChange((), current) if current.matches(backends) else None
    if command.is_standalone and len(registry.members) <= 1:
        return replace_list(current, backends, stamp, serial=command.serial)
    if current.matches(backends) or _may_replace(current, command):
        return replace_list(current, backends, stamp, serial=max(current.serial, command.serial or 0))
    return None


def _may_replace(current: AppliedConfig, command: ApplyFile) -> bool:
    if command.serial is not None and command.serial != current.serial:
        return command.serial > current.serial
    if command.base == current.version:
        return True
    # After a crash or a lost reply, a member does not know the version that its own edit created.
    return (
        command.unconfirmed_since is not None
        and current.origin == "file"
        and current.changed.by.member == command.by.member
        and command.unconfirmed_since <= current.changed.at < command.at
    )


def replace_list(
    current: AppliedConfig | None,
    backends: FileBackendList,
    stamp: ChangeStamp,
    *,
    serial: int | None = None,
    origin: ListOrigin = "file",
) -> ListChange:
    """
    Make `backends` the cluster's list unconditionally. An unchanged list keeps its version.

    `serial` is the serial to record, or None to keep that of `current`.
    """
    if serial is None:
        serial = current.serial if current else 0
    if current is not None and current.matches(backends):
        return ListChange((), replace(current, serial=serial))
    declared = backends_by_key(backends)
    changes = tuple(diff_backends(current.declared if current else {}, declared))
    return ListChange(changes, AppliedConfig(declared, stamp, serial, origin))


def diff_backends(before: FileBackends, after: FileBackends) -> Iterator[FileChange]:
    """Yield the changes between two lists: removals first, then the rest in file order."""
    for key, backend in before.items():
        if key not in after:
            yield key, backend, None
    for key, backend in after.items():
        if before.get(key) != backend:
            yield key, before.get(key), backend


def apply_file_change(
    entry: BackendEntry | None, change: FileChange, stamp: ChangeStamp
) -> BackendEntry | None:
    """
    Return the backend after one file change, or None if it no longer exists.

    Only the fields that changed in the file are written, so editing `backup` does not undo a weight
    set through the API. `ownership` decides what happens to a backend that was added through the API.
    """
    _, before, new = change
    if new is None:
        return None if entry is None or entry.source is Source.FILE else entry
    if entry is None:
        return BackendEntry(
            address=new.address,
            changed=stamp,
            name=new.name,
            weight=new.weight,
            backup=new.backup,
            source=Source.FILE,
        )
    updates = {
        name: getattr(new, name)
        for name in FIELDS
        if before is None or getattr(before, name) != getattr(new, name)
    }
    return replace(entry, **updates)
