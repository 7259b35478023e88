"""Decides whether an upstream with `failover` keeps its traffic, and how fast its queue moves on."""

from collections.abc import Iterable
from typing import Final

from lb.balance.health import EndpointLike, accepts_traffic
from lb.model import FAILING, Health

TIERS_MAX: Final = 8  # The upstreams in one chain of `failover`, including the first.
MOVE_EVERY_S: Final = 0.025  # The interval between two portions of requests that leave a queue.
MOVES_MAX: Final = 256  # The requests in a portion.
MOVES_PER_ENDPOINT: Final = 16  # This is well below the usual length of a listen queue.
MOVES_WHILE_CONNECTING: Final = 2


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


def moves_per_step(are_connecting: Iterable[bool]) -> int:
    """
    Return how many queued requests may go to some endpoints now.

    The argument says of each whether connections to it are pending. If they are, it has not yet accepted
    the previous portion.
    """
    moves = sum(MOVES_WHILE_CONNECTING if each else MOVES_PER_ENDPOINT for each in are_connecting)
    return min(moves or MOVES_PER_ENDPOINT, MOVES_MAX)
