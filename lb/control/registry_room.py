"""
Room in the registry for upstreams that are new in a file.

An upstream that leaves the file stays in the registry: another member's file may name it, and who
names it again finds it as it was. Names that come and go, as of previews, would fill it so. Where
new ones find no room, the oldest go that no member's config names and nobody but files has filled.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Any

from lb.control.group.store import PROPOSAL_ERRORS, Store
from lb.registry import ApplyFile, Registry, RemoveUpstream, Source
from lb.registry.values import UPSTREAMS_MAX

log = logging.getLogger(__name__)

REMOVED_AT_ONCE = 256

# Asks each other member how it stands.
Ask = Callable[[], Awaitable[Mapping[str, Mapping[str, Any]]]]


def lacking(registry: Registry, commands: Sequence[ApplyFile]) -> int:
    """Return how many of the upstreams that a file brings would find no room."""
    new = sum(command.upstream not in registry.upstreams for command in commands)
    return new and len(registry.upstreams) + new - UPSTREAMS_MAX


def in_the_way(
    registry: Registry, commands: Sequence[ApplyFile], named: Collection[str]
) -> list[RemoveUpstream]:
    """Return what to remove for those that lack room; `named` are all that any config names."""
    free = [
        (entry.revision, name)
        for name, entry in registry.upstreams.items()
        if name not in named and all(b.source is Source.FILE for b in entry.backends.values())
    ]
    return [
        RemoveUpstream(
            upstream=name,
            by=commands[0].by,
            at=commands[0].at,
            if_match=(revision,),  # Nobody has used it again meanwhile.
        )
        for revision, name in sorted(free)[: max(0, lacking(registry, commands))]
    ]


async def plan_room(
    registry: Registry, commands: Sequence[ApplyFile], own: Collection[str], ask: Ask
) -> list[RemoveUpstream]:
    """Return what to remove; nothing where a member doesn't say what its config names."""
    if lacking(registry, commands) <= 0:
        return []
    named = set(own)
    for member, said in (await ask()).items():
        if not isinstance(names := said.get("upstreams"), list):
            log.warning(
                "cannot evict unused upstreams from the registry: member %s did not report which "
                "upstreams it uses",
                member,
            )
            return []
        named.update(names)
    return in_the_way(registry, commands, named)


async def make_room(store: Store, removals: Sequence[RemoveUpstream]) -> None:
    """Remove them; where that can't be decided now, those who lack room are told so."""
    for start in range(0, len(removals), REMOVED_AT_ONCE):
        some = removals[start : start + REMOVED_AT_ONCE]
        for reply in await asyncio.gather(*map(store.propose, some), return_exceptions=True):
            if isinstance(reply, BaseException) and not isinstance(reply, PROPOSAL_ERRORS):
                raise reply
    if removals:
        log.info(
            "evicted %d unused upstreams from the registry to free space for new ones",
            len(removals),
        )
