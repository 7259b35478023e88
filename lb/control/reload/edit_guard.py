"""
Refuses a config that would undo a command, or warns if it is too late for that.

`lb.edits.undone_commands` finds the commands. This module supplies its inputs, and applies the exceptions.
"""

import asyncio
from collections.abc import Sequence
from itertools import islice
from math import inf

from lb.cluster.log.registry_store import RefusedError
from lb.config.load import LoadedConfig
from lb.control.reload.active_config import ActiveConfig
from lb.control.reload.split_reset import latest_mtime
from lb.control.reload.upstream_eviction import QueryMembers
from lb.edits.comparison import Routing, without_superseded_splits
from lb.edits.file_edits import FileUpstreams, predict_registry
from lb.edits.undone_commands import UndoneCommand, find_unclaimed_backends, find_undone_commands
from lb.registry.commands import ApplyFile, SyncFile
from lb.registry.state import Registry

WARNINGS_MAX = 20  # Undone commands that one reload lists. The others are counted.


class UndoesCommandsError(RefusedError):
    """A config was refused, because it would undo commands. Nothing has changed."""

    def __init__(self, undone: Sequence[UndoneCommand]) -> None:
        first, others = undone[0], len(undone) - 1
        more = f"; `lb config diff -c FILE` lists this and {others:,} more" if others else ""
        super().__init__(
            "conflict",
            f"the config is refused, because {first.detail}",
            f"{first.remedy}{more}; to apply the config regardless, add --force",
        )


async def find_undone_by(
    running: LoadedConfig,
    before: Registry,
    wanted: LoadedConfig,
    registry: Registry,
    commands: Sequence[ApplyFile | SyncFile],
) -> list[UndoneCommand]:
    """
    Return the commands that a switch from the config `running` to `wanted` would undo.

    Args:
        before: The registry that `running` uses.
        registry: The registry to which `commands`, the edited backend lists of `wanted`, are applied.
    """

    def find() -> list[UndoneCommand]:
        after, _ = predict_registry(registry, commands)
        if after.splits:
            written = inf if wanted.rollout else latest_mtime(wanted.files)
            after = without_superseded_splits(after, running.config, wanted.config, written)
        return find_undone_commands(Routing(running.config, before), Routing(wanted.config, after))

    return await asyncio.to_thread(find)


async def refuse_unless_following(
    undone: Sequence[UndoneCommand], candidate: ActiveConfig, query: QueryMembers
) -> None:
    """
    Raise UndoesCommandsError if anything is `undone`, unless most other members already run the config.

    A member that has missed edits must be able to catch up, although its own history differs.
    """
    if undone:
        wanted = await asyncio.to_thread(lambda: candidate.hash)
        hashes = [each.instance.config_hash for each in (await query()).received.values()]
        if 2 * hashes.count(wanted) <= len(hashes):
            raise UndoesCommandsError(undone)


def undone_warnings(undone: Sequence[UndoneCommand]) -> list[str]:
    """Return the warnings for a config that is applied although it undoes commands."""
    warnings = [f"with this config, {each.detail}" for each in undone[:WARNINGS_MAX]]
    if len(undone) > WARNINGS_MAX:
        warnings.append(f"this config undoes {len(undone) - WARNINGS_MAX:,} more commands")
    return warnings


def unclaimed_backend_warnings(running: LoadedConfig, wanted: FileUpstreams, registry: Registry) -> list[str]:
    """Return the warnings for added backends that an edit may lose, although it is not refused."""
    if running.config.upstream.keys() <= wanted.upstreams.keys():
        return []
    addresses = {name: [each.address for each in listed or ()] for name, listed in wanted.upstreams.items()}
    return list(islice(find_unclaimed_backends(registry, running.config.upstream, addresses), WARNINGS_MAX))
