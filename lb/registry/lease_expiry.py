"""
The mass-expiry guard: decides which overdue leases expire and which become suspects.

Backends that disappear one at a time have been stopped or have crashed. If many disappear together,
it is more likely that they cannot reach the cluster. They are then retained as suspects, and health
checks continue to apply to them.

A single backend may always expire, unless it is the last active one. If the backends that are
overdue, are suspect or expired within the last TTL exceed `GUARD_PERCENT` of the upstream's leased
backends, the overdue ones become suspects. A suspect expires when it is next due and the percentage
has dropped. It also expires if the leader saw other backends renew throughout, but then only a
limited number expire per TTL.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator

from lb.registry.place_index import PlaceIndex
from lb.registry.values import BackendEntry, ExpiryRecord, UpstreamEntry
from lb.support.fast_dataclass import dataclass

GUARD_PERCENT = 30
PAST_EXPIRIES_MAX = 100  # Expiry records kept per upstream; older ones are merged.


@dataclass(frozen=True, slots=True)
class ExpiryDecision:
    """The keys of the backends that expire or become suspect, and the updated expiry history."""

    removed: tuple[str, ...]
    suspect: tuple[str, ...]
    expired: tuple[ExpiryRecord, ...]


def decide_expiry(
    upstream: UpstreamEntry,
    due: Iterable[tuple[str, int]],
    at: float,
    witnessed: Collection[str],
    places: PlaceIndex,
) -> ExpiryDecision:
    """
    Decide what happens to the overdue leases of one upstream.

    Args:
        upstream: The upstream before the expiry.
        due: (backend key, lease generation) pairs. Leases that were since restarted are skipped.
        at: The wall-clock time of the command, in seconds.
        witnessed: Keys of backends that stayed silent while others kept renewing.
        places: The machines and zones whose backends do not count as active.
    """
    lapsed = dict(_still_leased(upstream, due))
    past = tuple(record for record in upstream.expired if abs(at - record.at) < record.ttl)
    leased = [entry for entry in upstream.backends.values() if entry.ttl is not None]
    recent_count = sum(record.count for record in past)
    lost = recent_count + sum(entry.suspect or entry.key in lapsed for entry in leased)
    # Include recently expired backends in the total, or each expiry would tighten the guard.
    share = GUARD_PERCENT * (len(leased) + recent_count) // 100
    waiting: tuple[str, ...] = ()
    if lost > 1 and lost > share:
        # Retain all of them, except existing suspects that did not renew while the cluster was
        # reachable.
        before = [key for key, entry in lapsed.items() if entry.suspect and key in witnessed]
        expiring = before[: max(0, max(1, share) - recent_count)]
        waiting = tuple(key for key in lapsed if key not in expiring)
        lapsed = {key: lapsed[key] for key in expiring}
    retained = tuple(key for key, entry in lapsed.items() if places.is_in_service(entry))
    if not retained or _has_other_active(upstream, lapsed, places):
        retained = ()
    removed = tuple(key for key in lapsed if key not in retained)
    ttls = Counter(lapsed[key].ttl for key in removed)
    new_records = [ExpiryRecord(at, ttl, count) for ttl, count in ttls.items() if ttl is not None]
    history = _compact_history((*past, *new_records)) if new_records else upstream.expired
    return ExpiryDecision(removed, (*waiting, *retained), history)


def _still_leased(
    upstream: UpstreamEntry, due: Iterable[tuple[str, int]]
) -> Iterator[tuple[str, BackendEntry]]:
    for key, lease in due:
        entry = upstream.backends.get(key)
        if entry is not None and entry.ttl is not None and entry.lease == lease:
            yield key, entry


def _has_other_active(upstream: UpstreamEntry, lapsed: dict[str, BackendEntry], places: PlaceIndex) -> bool:
    return any(places.is_in_service(entry) and key not in lapsed for key, entry in upstream.backends.items())


def _compact_history(expired: tuple[ExpiryRecord, ...]) -> tuple[ExpiryRecord, ...]:
    """Merge the oldest records to fit the limit. A merged record lasts as long as either would."""
    while len(expired) > PAST_EXPIRIES_MAX:
        one, other, *rest = expired
        both = ExpiryRecord(max(one.at, other.at), max(one.ttl, other.ttl), one.count + other.count)
        expired = (both, *rest)
    return expired
