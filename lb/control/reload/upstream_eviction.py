"""
Evicts unused upstreams from a full registry to admit new ones from a config file.

An upstream that is removed from the file stays in the registry, because another member's file may
use it, and so that its state is intact if it is added again. Short-lived upstreams, such as those
of preview environments, would eventually fill the registry. If new upstreams do not fit, the oldest
ones are evicted that no member's config uses and whose backends all came from config files.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Sequence

from lb.cluster.log.registry_store import PROPOSAL_ERRORS, RegistryStore
from lb.cluster.membership.calls import StatusReport
from lb.cluster.transport.rpc import Replies
from lb.model import UPSTREAMS_MAX
from lb.registry.commands import RemoveUpstream, UpstreamCommand
from lb.registry.state import Registry
from lb.registry.values import Source

log = logging.getLogger(__name__)

REMOVAL_BATCH = 256

# Queries the status of every other member.
QueryMembers = Callable[[], Awaitable[Replies[StatusReport]]]


def count_excess_upstreams(registry: Registry, commands: Sequence[UpstreamCommand]) -> int:
    """Return how many new upstreams would not fit in the registry; zero or less if all fit."""
    new = sum(command.upstream not in registry.upstreams for command in commands)
    return new and len(registry.upstreams) + new - UPSTREAMS_MAX


def select_evictions(
    registry: Registry, commands: Sequence[UpstreamCommand], in_use: Collection[str]
) -> list[RemoveUpstream]:
    """Return the removals needed to fit the new upstreams. `in_use` are those in any config."""
    free = [
        (entry.revision, name)
        for name, entry in registry.upstreams.items()
        if name not in in_use and all(b.source is Source.FILE for b in entry.backends.values())
    ]
    return [
        RemoveUpstream(
            upstream=name,
            by=commands[0].by,
            at=commands[0].at,
            if_match=(revision,),  # Only if the upstream has not changed in the meantime.
        )
        for revision, name in sorted(free)[: max(0, count_excess_upstreams(registry, commands))]
    ]


async def plan_evictions(
    registry: Registry, commands: Sequence[UpstreamCommand], own: Collection[str], query: QueryMembers
) -> list[RemoveUpstream]:
    """Return the removals needed, or none if a member does not report its upstreams."""
    if count_excess_upstreams(registry, commands) <= 0:
        return []
    replies = await query()
    if replies.errors:
        log.warning(
            "cannot evict unused upstreams from the registry (the cluster's backend "
            "list) to free space: member %s did not report which upstreams it uses",
            min(replies.errors),
        )
        return []
    in_use = set(own).union(*(report.instance.upstreams for report in replies.received.values()))
    return select_evictions(registry, commands, in_use)


async def evict_upstreams(store: RegistryStore, removals: Sequence[RemoveUpstream]) -> None:
    """Propose the removals. Failures surface later, when the new upstreams are refused."""
    for start in range(0, len(removals), REMOVAL_BATCH):
        batch = removals[start : start + REMOVAL_BATCH]
        for reply in await asyncio.gather(*map(store.propose, batch), return_exceptions=True):
            if isinstance(reply, BaseException) and not isinstance(reply, PROPOSAL_ERRORS):
                raise reply
    if removals:
        log.info(
            "evicted %d unused upstreams from the registry (the cluster's backend list) "
            "to free space for new ones",
            len(removals),
        )
