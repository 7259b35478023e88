"""How much the counts of other members add to an endpoint's load."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from lb.cluster.load_sharing.reports import Counts

MEMBER_LOAD_MAX: Final = 4.0  # The most requests that one member can add to an endpoint's load.
DAMPING: Final = 2.0
# The counts lose their weight between these numbers of requests per member on the least busy endpoint.
SPARSE_REQUESTS: Final = 0.5
PLENTIFUL_REQUESTS: Final = 2.0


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
    for hint, weight in zip(hints, _weights(hints, errors), strict=True):
        for endpoint, count in hint.counts.items():
            if endpoint in loads:
                loads[endpoint] += weight * count
    return _raise_failing(loads, errors)


def remote_means(
    means: Mapping[int, Mapping[int, float]], hints: Mapping[int, Hint], errors: Mapping[int, float]
) -> dict[int, float]:
    """
    Return the rest of the other members' load on each endpoint, which `remote_loads` leaves out.

    Members that prefer their own zones use different endpoints, so none sees a fair sample of the load.

    Args:
        means: The moving averages of each member's counts.
        hints: The reports that `remote_loads` is given, by member.
        errors: As for `remote_loads`.
    """
    loads = dict.fromkeys(errors, 0.0)
    weights = dict(zip(hints, _weights(list(hints.values()), errors), strict=True))
    for member, member_means in means.items():
        rest = 1 - weights.get(member, 0.0)
        for endpoint, mean in member_means.items():
            if endpoint in loads:
                loads[endpoint] += rest * mean
    return _raise_failing(loads, errors)


def _weights(hints: Sequence[Hint], endpoints: Collection[int]) -> list[float]:
    """Return how far each of the `hints` can be believed, from 0 to 1."""
    # With many requests per endpoint, many more arrive between two reports. If all members believed the
    # counts in full, they would send all of those to the same endpoint (Mitzenmacher, "How useful is old
    # information?", 2000).
    requests = sum(sum(hint.counts.values()) for hint in hints)
    crowding = max(0.0, requests / max(1, len(endpoints)) - 1)
    usefulness = _usefulness(hints, endpoints)
    return [
        min(
            usefulness * (1 - staleness) / (1 + DAMPING * staleness * crowding),
            MEMBER_LOAD_MAX / (max(counts.values(), default=0) or 1),
        )
        for counts, staleness in hints
    ]


def _raise_failing(loads: dict[int, float], errors: Mapping[int, float]) -> dict[int, float]:
    """An endpoint that fails at once holds no requests, and must not look idle for that reason."""
    highest = max(loads.values(), default=0.0)
    for endpoint, error_load in errors.items():
        if error_load:
            loads[endpoint] += min(1.0, error_load) * (highest - loads[endpoint])
    return loads


def _usefulness(hints: Sequence[Hint], endpoints: Iterable[int]) -> float:
    """
    Return how much the counts add to what each member knows by itself, from 0 to 1.

    Members that have several requests on every endpoint each see a fair sample of the load. If those are long
    polls, the counts of the others would only hide the requests that are being worked on.
    """
    fewest = PLENTIFUL_REQUESTS
    for endpoint in endpoints:
        fewest = min(fewest, sum(hint.counts.get(endpoint, 0) for hint in hints) / max(1, len(hints)))
        if fewest <= SPARSE_REQUESTS:
            return 1.0
    return (PLENTIFUL_REQUESTS - fewest) / (PLENTIFUL_REQUESTS - SPARSE_REQUESTS)
