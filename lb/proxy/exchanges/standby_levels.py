"""
Tells plugins where an endpoint stands among the pools that can serve a request.

The regular backends of the first tier have level 0, and its backups level 1. Those of the next tier have
the levels 2 and 3, and so on.
"""

from time import monotonic

from lb.balance.two_versions import NO_KEY
from lb.proxy.backends.endpoint import LiveEndpoint
from lb.proxy.backends.failover import tiers_of
from lb.proxy.backends.upstream import LiveUpstream


def is_in_service(first: LiveUpstream | None, name: str) -> bool:
    """Whether the endpoint called `name` can serve in some tier, without panic mode."""
    return any(_find_in_service(tier, name) is not None for tier in tiers_of(first))


def level_of(first: LiveUpstream | None, name: str) -> int:
    """Return the level of the endpoint called `name`, or 0 if no tier has it."""
    tiers = tiers_of(first)
    for index, tier in enumerate(tiers):
        live = _find_in_service(tier, name)
        if live is not None:
            return _level(index, live)
    # The endpoint has responded in a trial or in panic mode. That is rare enough for a slow search.
    for index, tier in enumerate(tiers):
        found = tier.endpoints_named((name,))
        if found:
            return _level(index, found[0])
    return 0


def _find_in_service(tier: LiveUpstream, name: str) -> LiveEndpoint | None:
    live = tier.pick_preferred(name, (), NO_KEY, monotonic())
    return live if live is not None and tier.is_in_service(live) else None


def _level(tier_index: int, live: LiveEndpoint) -> int:
    return 2 * tier_index + (1 if live.backup else 0)
