"""Decides whether an upstream with `failover` keeps its traffic, for the workers and for `lb explain`."""

from collections.abc import Iterable
from typing import Final

from lb.balance.health import EndpointLike, accepts_traffic
from lb.model import FAILING, Health

TIERS_MAX: Final = 8  # The upstreams in one chain of `failover`, including the first.


def unusable_reason(endpoints: Iterable[tuple[EndpointLike, Health, bool]]) -> str:
    """
    Return why an upstream must leave its traffic to the next tier, or "" if it keeps it.

    Each endpoint comes with its health, and with whether it is ejected. Load is no reason: a full
    upstream queues.
    """
    reason = "it has no active backend"
    for endpoint, health, is_ejected in endpoints:
        if accepts_traffic(endpoint):
            if health not in FAILING and not is_ejected:
                return ""
            reason = "all of its active backends are unhealthy or ejected"
    return reason
