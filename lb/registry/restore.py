"""
Restores the contents of a registry from a backup.

Upstreams, backends and traffic splits are replaced by those in the backup. Its client blocks are
added to the current ones. Rollouts are restored only if the registry has none, as after the loss of
all disks. The remaining state concerns the cluster itself and is preserved.

Items that already match the backup keep their revision. The others get the revision of the restore,
which is higher than any that may have been issued since (see `revision_bump`). Restored backends get
new leases and are not suspect.
"""

from __future__ import annotations

from typing import Any

from lb.registry.client_blocks import BLOCKS_MAX, check_block
from lb.registry.commands import RefusalCode, Restore
from lb.registry.revision_bump import revision_above_any_issued
from lb.registry.splits import SPLITS_MAX, check_shares
from lb.registry.state import Registry, registry_from_dict
from lb.registry.upstream_edit import WRITTEN_FIELDS, RefusalError, UpstreamEdit
from lb.registry.validate import check_backend_entry, check_file_backends, is_valid_name
from lb.registry.values import (
    PAST_VIEWS_MAX,
    UPSTREAMS_MAX,
    AppliedConfig,
    BackendEntry,
    Block,
    ChangeStamp,
    Rollout,
    RolloutStage,
    Split,
    UpstreamEntry,
)
from lb.support.fast_dataclass import replace

# These fields are never restored, so they are omitted to keep the log entry small.
NOT_RESTORED = ("idempotency_results", "locks", "purges", "removed_members")


def restorable_parts(backup: dict[str, Any]) -> dict[str, Any]:
    """Return the parts of a backup that a `Restore` command needs."""
    return {kind: value for kind, value in backup.items() if kind not in NOT_RESTORED}


def plan_restore(
    registry: Registry, command: Restore
) -> tuple[Registry, list[UpstreamEdit], list[str], Registry]:
    """
    Validate a backup and stage its restoration.

    Returns:
        The registry with everything except upstreams restored, a draft for each upstream in the
            backup, the names of the upstreams to remove, and the parsed backup. The first item is
            `registry` itself if the backup is from its own history and changes nothing.

    Raises:
        RefusalError: The backup is invalid or exceeds a limit.
    """
    content = _parse_backup(command.content, registry.feature_level)
    revision = revision_above_any_issued(content, command.at, registry.revision)
    stamp = ChangeStamp(command.by, revision + 1, command.at)
    base = replace(
        registry,
        splits=_restore_splits(registry, content, stamp),
        blocks=_restore_blocks(registry, content, stamp),
        rollouts=registry.rollouts or _restorable_rollouts(content),
        lease_generation=max(registry.lease_generation, content.lease_generation),
    )
    lease_generation, edits = base.lease_generation, []
    for name, upstream in content.upstreams.items():
        edit = UpstreamEdit(name, registry.upstreams.get(name), lease_generation)
        _restore_upstream(edit, upstream, stamp)
        lease_generation = edit.lease_generation
        edits.append(edit)
    removed = [name for name in registry.upstreams if name not in content.upstreams]
    changes = removed or base != registry or any(each.changes() for each in edits)
    if is_own_backup(registry, content) and not changes:
        return registry, edits, removed, content
    return replace(base, revision=revision), edits, removed, content


def is_own_backup(registry: Registry, content: Registry) -> bool:
    """Whether the backup is an earlier state of this registry, with comparable revisions."""
    return content.id == registry.id and content.revision <= registry.revision


def _restore_splits(registry: Registry, content: Registry, stamp: ChangeStamp) -> dict[str, Split]:
    current = registry.splits
    return {
        route: current[route]
        if route in current and current[route].shares == split.shares
        else replace(split, changed=stamp)
        for route, split in content.splits.items()
    }


def _restore_blocks(registry: Registry, content: Registry, stamp: ChangeStamp) -> dict[str, Block]:
    blocks = dict(registry.blocks)
    for client, block in content.blocks.items():
        known = blocks.get(client)
        if block.until > stamp.at and (known is None or known.until < block.until):
            blocks[client] = replace(block, changed=stamp)
    return blocks


def _restorable_rollouts(content: Registry) -> tuple[Rollout, ...]:
    """Return the backup's rollouts except those still voting, whose voters may be gone."""
    return tuple(each for each in content.rollouts if each.stage is not RolloutStage.VOTING)


def _restore_upstream(edit: UpstreamEdit, content: UpstreamEntry, stamp: ChangeStamp) -> None:
    for key in edit.before.backends:
        if key not in content.backends:
            edit.put(key, None)
    for key, entry in content.backends.items():
        before = edit.get(key)
        if before is not None and _is_same_backend(before, entry):
            continue
        lease = edit.next_lease_generation() if entry.ttl is not None else 0
        edit.put(key, replace(entry, changed=stamp, suspect=False, lease=lease))
    view = content.last_applied
    if (
        view is None
        or edit.last_applied is None
        or replace(view, changed=edit.last_applied.changed) != edit.last_applied
    ):
        edit.last_applied = view and replace(view, changed=stamp)


def _is_same_backend(one: BackendEntry, other: BackendEntry) -> bool:
    return all(getattr(one, name) == getattr(other, name) for name in WRITTEN_FIELDS if name != "suspect")


def _parse_backup(data: Any, level: int) -> Registry:
    try:
        if data.get("feature_level", 1) > level:
            raise _invalid_backup(
                f"it requires feature level {data['feature_level']}, but this cluster has level {level}"
            )
        content = registry_from_dict(data)
        for name, upstream in content.upstreams.items():
            if not is_valid_name(name):
                raise _invalid_backup("it contains an invalid upstream name")
            for entry in upstream.backends.values():
                if problem := check_backend_entry(entry):
                    raise _invalid_backup(f"{name}: {problem.detail}")
            if upstream.last_applied is not None:
                _check_applied_config(name, upstream.last_applied)
        _check_splits_and_blocks(content)
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise _invalid_backup(f"a field is missing or has the wrong type ({error!r})") from error
    if len(content.upstreams) > UPSTREAMS_MAX:
        raise RefusalError(
            RefusalCode.TOO_MANY, f"the cluster state can have at most {UPSTREAMS_MAX} upstreams"
        )
    return content


def _check_splits_and_blocks(content: Registry) -> None:
    """Validate the backup's traffic splits and client blocks."""
    splits = (check_shares(route, split.shares) for route, split in content.splits.items())
    blocks = (
        check_block(client, max(0.0, block.until - block.changed.at))
        for client, block in content.blocks.items()
    )
    if problem := next(filter(None, (*splits, *blocks)), None):
        raise _invalid_backup(problem.detail)
    if len(content.splits) > SPLITS_MAX or len(content.blocks) > BLOCKS_MAX:
        raise RefusalError(
            RefusalCode.TOO_MANY, "the backup exceeds the limit on traffic splits or client blocks"
        )


def _check_applied_config(name: str, view: AppliedConfig) -> None:
    if problem := check_file_backends(view.declared.values()):
        raise _invalid_backup(f"{name}: {problem.detail}")
    digests = (*view.past_digests, *view.merged_digests)
    valid = (
        type(view.serial) is int
        and all(type(digest) is str for digest in digests)
        and all(type(backend.backup) is bool for backend in view.declared.values())
    )
    if not valid or max(len(view.past_digests), len(view.merged_digests)) > PAST_VIEWS_MAX:
        raise _invalid_backup(
            f"upstream {name}: the backup's record of the config file's backends is invalid"
        )


def _invalid_backup(detail: str) -> RefusalError:
    return RefusalError(
        RefusalCode.INVALID, f"invalid registry backup: {detail}", "create a backup with `lb cluster backup`"
    )
