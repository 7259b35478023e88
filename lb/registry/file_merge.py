"""
Three-way merge of a config file's backend list into the registry.

All instances get the same file, but at different times: some late, some again after a crash, some
from an old disk image. Each edit must nevertheless take effect only once. An instance therefore
proposes both its previous list and its current list, and these are compared with the
view, which is the last list applied by any instance:

1. If there is no view yet, or the previous list equals the view, this file is the newest. The
   whole change is applied and the current list becomes the view.
2. Otherwise the instance was behind. If its current list equals the view or a past view, it is
   only catching up and nothing is applied. If the previous list was the view more recently
   than the current list, the differences are reported as stale. Past views are ignored if rule 3
   merged the previous list, because the view then holds entries that only this instance can
   remove.
3. Otherwise each changed backend is considered separately. If the view already has the new value,
   there is nothing to do. If the view has the previous value, the change is applied. If it has
   neither, the change is skipped and reported as stale.

An instance with no previous list uses the view in its place, provided that its file has a higher
serial than the files that produced the view. If not, nothing is applied and the differences are
reported.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from lb.registry.values import (
    PAST_VIEWS_MAX,
    AppliedConfig,
    BackendEntry,
    ChangeStamp,
    FileBackend,
    Source,
    backends_digest,
)
from lb.support.fast_dataclass import dataclass, replace

FIELDS = ("address", "weight", "backup")  # Fields that a file can change on an existing backend.

FileBackends = Mapping[str, FileBackend]
FileChange = tuple[str, FileBackend | None, FileBackend | None]  # (key, old file entry, new file entry)


@dataclass(frozen=True, slots=True)
class MergeResult:
    """The result of a merge: the changes to apply and the new view."""

    changes: tuple[FileChange, ...]
    last_applied: AppliedConfig
    stale: tuple[str, ...] = ()
    differs: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class FileUpdate:
    """A file's current backend list for one upstream, its serial, and the stamp for changes."""

    backends: FileBackends
    serial: int
    stamp: ChangeStamp


def merge_file(view: AppliedConfig | None, previous: FileBackends | None, update: FileUpdate) -> MergeResult:
    """Merge a file's change into the view, using the rules in the module docstring."""
    backends = update.backends
    if view is None:
        return overwrite_applied_config(view, update)
    if previous is None:
        if update.serial <= view.serial:
            differs = tuple(key for key, _, _ in diff_backends(view.declared, backends))
            return MergeResult((), view, differs=differs)
        previous = view.declared
    if previous == view.declared:
        return overwrite_applied_config(view, update)
    if backends == view.declared:
        return MergeResult((), view)
    # A partial merge may have added entries to the view that only this file ever contained.
    if (
        backends_digest(backends) in view.past_digests
        and backends_digest(previous) not in view.merged_digests
    ):
        return _skip_lagging_file(view, previous, backends)
    return _merge_per_backend(view, previous, update)


def _skip_lagging_file(view: AppliedConfig, previous: FileBackends, backends: FileBackends) -> MergeResult:
    """
    Apply nothing, because other instances have already applied this change.

    If the previous list was the view more recently than the current list, the case is ambiguous.
    An old file may have come back, which must not undo anything, or this may be a change that the
    other instances never made because they skipped a version of the file. The differences are then
    reported to the operator as stale.
    """
    latest = {digest: at for at, digest in enumerate(view.past_digests)}
    if latest[backends_digest(backends)] > latest.get(backends_digest(previous), -1):
        return MergeResult((), view)
    changes = diff_backends(previous, backends)
    return MergeResult((), view, stale=tuple(k for k, _, new in changes if view.declared.get(k) != new))


def overwrite_applied_config(view: AppliedConfig | None, update: FileUpdate) -> MergeResult:
    """Make the file's list the view, and apply all differences."""
    backends = update.backends
    if view is None:
        first = AppliedConfig(backends, update.stamp, update.serial)
        return MergeResult(tuple(diff_backends({}, backends)), first)
    if backends == view.declared:
        return MergeResult((), view)
    moved = view.with_backends(backends, update.stamp, update.serial)
    return MergeResult(tuple(diff_backends(view.declared, backends)), moved)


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


def _merge_per_backend(view: AppliedConfig, previous: FileBackends, update: FileUpdate) -> MergeResult:
    applied: list[FileChange] = []
    stale: list[str] = []
    result = dict(view.declared)
    for key, before, new in diff_backends(previous, update.backends):
        if result.get(key) == new:
            continue
        if result.get(key) != before:
            stale.append(key)
            continue
        applied.append((key, before, new))
        if new is None:
            del result[key]
        else:
            result[key] = new
    after = view.with_backends(result, update.stamp, update.serial) if applied else view
    if result != update.backends and (applied or backends_digest(previous) in view.merged_digests):
        merged = (*view.merged_digests, backends_digest(update.backends))[-PAST_VIEWS_MAX:]
        after = replace(after, merged_digests=merged)
    return MergeResult(tuple(applied), after, stale=tuple(stale))
