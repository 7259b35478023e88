"""How much the counts of other members add to an endpoint's load."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from lb.cluster.load_sharing.reports import Counts

MEMBER_LOAD_MAX: Final = 4.0  # The most requests that one member can add to an endpoint's load.
DAMPING: Final = 2.0


class Hint(NamedTuple):
    """One member's counts. `staleness` is their age in typical request durations, and is less than 1."""

    counts: Counts
    staleness: float


def remote_loads(hints: Sequence[Hint], errors: Mapping[int, float]) -> dict[int, float]:
    """
    Return the requests to add to the load of each endpoint of an upstream.

    Args:
        hints: What the other members have reported.
        errors: The load that this instance's own errors amount to, for every endpoint, by ID.
    """
    loads = dict.fromkeys(errors, 0.0)
    # With many requests per endpoint, many more arrive between two reports. If all members believed the
    # counts in full, they would send all of those to the same endpoint (Mitzenmacher, "How useful is old
    # information?", 2000).
    requests = sum(sum(hint.counts.values()) for hint in hints)
    crowding = max(0.0, requests / max(1, len(loads)) - 1)
    for counts, staleness in hints:
        weight = (1 - staleness) / (1 + DAMPING * staleness * crowding)
        weight = min(weight, MEMBER_LOAD_MAX / (max(counts.values(), default=0) or 1))
        for endpoint, count in counts.items():
            if endpoint in loads:
                loads[endpoint] += weight * count
    # An endpoint that fails at once holds no requests, and must not look idle for that reason.
    highest = max(loads.values(), default=0.0)
    for endpoint, error_load in errors.items():
        if error_load:
            loads[endpoint] += min(1.0, error_load) * (highest - loads[endpoint])
    return loads
