"""
Load balancing algorithms, health evaluation and retry decisions, without I/O.

Each algorithm is a `Balancer` subclass listed in `POLICIES`, and `tests/balance/test_balance.py`
tests them all against the same contract. No algorithm scans all candidates for each request.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final

from lb.balance.auto import Auto
from lb.balance.balancer import Balancer, C, Candidate
from lb.balance.consistent_hash import ConsistentHash
from lb.balance.least_requests import LeastRequests
from lb.balance.peak_ewma import PeakEwma
from lb.balance.plugin_balancer import make_plugin_balancer
from lb.balance.random_choice import RandomChoice
from lb.balance.round_robin import RoundRobin
from lb.balance.two_choices import TwoChoices

if TYPE_CHECKING:
    import random

__all__ = ["LOAD_BLIND_POLICIES", "POLICIES", "Balancer", "Candidate", "make_balancer"]

POLICIES: Final[dict[str, type[Balancer[Candidate]]]] = {
    "auto": Auto,
    "round_robin": RoundRobin,
    "random": RandomChoice,
    "least_requests": LeastRequests,
    "two_choices": TwoChoices,
    "hash": ConsistentHash,
    "peak_ewma": PeakEwma,
}
LOAD_BLIND_POLICIES: Final = frozenset({"round_robin", "random", "hash"})  # These ignore load and errors.
NO_PLUGIN_POLICIES: Final[Mapping[str, Any]] = MappingProxyType({})


def make_balancer(
    policy: str,
    candidates: Sequence[C],
    rng: random.Random,
    before: Balancer[C] | None = None,
    plugin_policies: Mapping[str, type[Balancer[C]]] = NO_PLUGIN_POLICIES,
) -> Balancer[C]:
    """
    Create a balancer for candidates that are all eligible for traffic.

    Args:
        policy: The name of the algorithm. An unknown name falls back to round robin.
        candidates: The endpoints to select from.
        rng: The random source.
        before: The balancer being replaced. Candidates that remain keep their position and
            statistics.
        plugin_policies: Algorithms provided by plugins, by name.
    """
    builtin: Any = POLICIES.get(policy)
    if builtin is None:
        return make_plugin_balancer(plugin_policies.get(policy), candidates, rng, before)
    balancer: Balancer[C] = builtin(candidates, rng, before)
    return balancer
