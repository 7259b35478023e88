"""
Restores the contents of a registry from a backup.

Upstreams, backends and traffic splits are replaced by those in the backup. Its client blocks are
added to the current ones. Rollouts are restored only if the registry has none, as after the loss of
all disks. The remaining state concerns the cluster itself and is preserved.

Items that already match the backup keep their revision. The others get the revision of the restore,
which is higher than any that may have been issued since (see `renumbering`). Restored backends get
new leases and are not suspect.
"""

from __future__ import annotations

from typing import Any

from lb.registry.blocks import BLOCKS_MAX, check_block
from lb.registry.commands import Code, Restore
from lb.registry.revision_bump import beyond
from lb.registry.splits import SPLITS_MAX, check_shares
from lb.registry.state import Registry, registry_from_plain
from lb.registry.upstream_edit import WRITTEN_FIELDS, Draft, JudgedError
from lb.registry.validate import check_entry, check_said, is_name
from lb.registry.values import (
    PAST_VIEWS_MAX,
    UPSTREAMS_MAX,
    BackendEntry,
    Block,
    Changed,
    Rollout,
    Split,
    Stage,
    UpstreamEntry,
    View,
)
from lb.support.fast_dataclass import replace

# These fields are never restored, so they are omitted to keep the log entry small.
UNNEEDED = ("answers", "locks", "purges", "removed")


def needed_of(backup: dict[str, Any]) -> dict[str, Any]:
    """Return the parts of a backup that a `Restore` command needs."""
    return {kind: value for kind, value in backup.items() if kind not in UNNEEDED}


def restore(
    registry: Registry, command: Restore
) -> tuple[Registry, list[Draft], list[str], Registry]:
    """
    Validate a backup and stage its restoration.

    Returns:
        The registry with everything except upstreams restored, a draft for each upstream in the
            backup, the names of the upstreams to remove, and the parsed backup. The first item is
            `registry` itself if the backup is from its own history and changes nothing.

    Raises:
        JudgedError: The backup is invalid or exceeds a limit.
    """
    content = _read(command.content, registry.level)
    revision = beyond(content, command.at, registry.revision)
    stamp = Changed(command.by, revision + 1, command.at)
    base = replace(
        registry,
        splits=_splits(registry, content, stamp),
        blocks=_blocks(registry, content, stamp),
        rollouts=registry.rollouts or _rollouts(content),
        granted=max(registry.granted, content.granted),
    )
    granted, drafts = base.granted, []
    for name, upstream in content.upstreams.items():
        draft = Draft(name, registry.upstreams.get(name), granted)
        _make_equal(draft, upstream, stamp)
        granted = draft.granted
        drafts.append(draft)
    gone = [name for name in registry.upstreams if name not in content.upstreams]
    changes = gone or base != registry or any(each.changes() for each in drafts)
    if is_ours(registry, content) and not changes:
        return registry, drafts, gone, content
    return replace(base, revision=revision), drafts, gone, content


def is_ours(registry: Registry, content: Registry) -> bool:
    """Whether the backup is an earlier state of this registry, with comparable revisions."""
    return content.id == registry.id and content.revision <= registry.revision


def _splits(registry: Registry, content: Registry, stamp: Changed) -> dict[str, Split]:
    now = registry.splits
    return {
        route: now[route]
        if route in now and now[route].shares == split.shares
        else replace(split, changed=stamp)
        for route, split in content.splits.items()
    }


def _blocks(registry: Registry, content: Registry, stamp: Changed) -> dict[str, Block]:
    blocks = dict(registry.blocks)
    for client, block in content.blocks.items():
        known = blocks.get(client)
        if block.until > stamp.at and (known is None or known.until < block.until):
            blocks[client] = replace(block, changed=stamp)
    return blocks


def _rollouts(content: Registry) -> tuple[Rollout, ...]:
    """Return the backup's rollouts except those still voting, whose voters may be gone."""
    return tuple(each for each in content.rollouts if each.stage is not Stage.VOTING)


def _make_equal(draft: Draft, content: UpstreamEntry, stamp: Changed) -> None:
    for key in draft.before.backends:
        if key not in content.backends:
            draft.put(key, None)
    for key, entry in content.backends.items():
        before = draft.get(key)
        if before is not None and _same(before, entry):
            continue
        lease = draft.grant() if entry.ttl is not None else 0
        draft.put(key, replace(entry, changed=stamp, suspect=False, lease=lease))
    view = content.view
    if (
        view is None
        or draft.view is None
        or replace(view, changed=draft.view.changed) != draft.view
    ):
        draft.view = view and replace(view, changed=stamp)


def _same(one: BackendEntry, other: BackendEntry) -> bool:
    return all(
        getattr(one, name) == getattr(other, name) for name in WRITTEN_FIELDS if name != "suspect"
    )


def _read(plain: Any, level: int) -> Registry:
    try:
        if plain.get("level", 1) > level:
            raise _bad(
                f"it requires feature level {plain['level']}, but this cluster has level {level}"
            )
        content = registry_from_plain(plain)
        for name, upstream in content.upstreams.items():
            if not is_name(name):
                raise _bad("it contains an invalid upstream name")
            for entry in upstream.backends.values():
                if problem := check_entry(entry):
                    raise _bad(f"{name}: {problem.detail}")
            if upstream.view is not None:
                _check_view(name, upstream.view)
        _check_others(content)
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise _bad(f"a field is missing or has the wrong type ({error!r})") from error
    if len(content.upstreams) > UPSTREAMS_MAX:
        raise JudgedError(
            Code.TOO_MANY, f"the cluster state can have at most {UPSTREAMS_MAX} upstreams"
        )
    return content


def _check_others(content: Registry) -> None:
    """Validate the backup's traffic splits and client blocks."""
    splits = (check_shares(route, split.shares) for route, split in content.splits.items())
    blocks = (
        check_block(client, max(0.0, block.until - block.changed.at))
        for client, block in content.blocks.items()
    )
    if problem := next(filter(None, (*splits, *blocks)), None):
        raise _bad(problem.detail)
    if len(content.splits) > SPLITS_MAX or len(content.blocks) > BLOCKS_MAX:
        raise JudgedError(
            Code.TOO_MANY, "the backup exceeds the limit on traffic splits or client blocks"
        )


def _check_view(name: str, view: View) -> None:
    if problem := check_said(view.said.values()):
        raise _bad(f"{name}: {problem.detail}")
    digests = (*view.past, *view.merged)
    sound = (
        type(view.version) is int
        and all(type(digest) is str for digest in digests)
        and all(type(said.backup) is bool for said in view.said.values())
    )
    if not sound or max(len(view.past), len(view.merged)) > PAST_VIEWS_MAX:
        raise _bad(f"{name}: the last-applied config is invalid")


def _bad(detail: str) -> JudgedError:
    return JudgedError(
        Code.INVALID,
        f"invalid registry backup: {detail}",
        "create a backup with `lb cluster backup`",
    )
