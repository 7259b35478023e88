"""
Evicts unused upstreams from a full registry to admit new ones from a config file.

An upstream that is removed from the file stays in the registry, because another member's file may
use it, and so that its state is intact if it is added again. Short-lived upstreams, such as those
of preview environments, would eventually fill the registry. If new upstreams do not fit, the oldest
ones are evicted that no member's config uses and whose backends all came from config files.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Any

from lb.cluster.proposals import PROPOSAL_ERRORS, Store
from lb.registry import ApplyFile, Registry, RemoveUpstream, Source
from lb.registry.values import UPSTREAMS_MAX

log = logging.getLogger(__name__)

REMOVED_AT_ONCE = 256

# Queries the status of every other member.
Ask = Callable[[], Awaitable[Mapping[str, Mapping[str, Any]]]]


def lacking(registry: Registry, commands: Sequence[ApplyFile]) -> int:
    """Return how many new upstreams would not fit in the registry; zero or less if all fit."""
    new = sum(command.upstream not in registry.upstreams for command in commands)
    return new and len(registry.upstreams) + new - UPSTREAMS_MAX


def in_the_way(
    registry: Registry, commands: Sequence[ApplyFile], named: Collection[str]
) -> list[RemoveUpstream]:
    """Return the removals needed to fit the new upstreams. `named` are those in any config."""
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
            if_match=(revision,),  # Only if the upstream has not changed in the meantime.
        )
        for revision, name in sorted(free)[: max(0, lacking(registry, commands))]
    ]


async def plan_room(
    registry: Registry, commands: Sequence[ApplyFile], own: Collection[str], ask: Ask
) -> list[RemoveUpstream]:
    """Return the removals needed, or none if a member does not report its upstreams."""
    if lacking(registry, commands) <= 0:
        return []
    named = set(own)
    for member, said in (await ask()).items():
        if not isinstance(names := said.get("upstreams"), list):
            log.warning(
                "cannot evict unused upstreams from the registry (the cluster's backend "
                "list) to free space: member %s did not report which upstreams it uses",
                member,
            )
            return []
        named.update(names)
    return in_the_way(registry, commands, named)


async def make_room(store: Store, removals: Sequence[RemoveUpstream]) -> None:
    """Propose the removals. Failures surface later, when the new upstreams are refused."""
    for start in range(0, len(removals), REMOVED_AT_ONCE):
        some = removals[start : start + REMOVED_AT_ONCE]
        for reply in await asyncio.gather(*map(store.propose, some), return_exceptions=True):
            if isinstance(reply, BaseException) and not isinstance(reply, PROPOSAL_ERRORS):
                raise reply
    if removals:
        log.info(
            "evicted %d unused upstreams from the registry (the cluster's backend list) "
            "to free space for new ones",
            len(removals),
        )
