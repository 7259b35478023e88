"""
`auto` with `[zones]`: the instance's own zone gets the requests as long as it serves as well as the others.

Local endpoints are those in the instance's zone, and all others are distant. Each request is balanced by
one of two ordinary `Auto` balancers: that of the local endpoints, or that of all. The rules are listed in
docs/reference/algorithms.md.
"""

from collections.abc import Container, Sequence
from math import inf, sqrt
from typing import TYPE_CHECKING, Final

from lb.balance import load_figures as figures
from lb.balance.auto import STREAM_KEY, Auto
from lb.balance.balancer import Balancer, Candidate, is_empty
from lb.balance.load import FRESH_S, PROBE_S_MAX, UNSERVED_MARGIN, EndpointLoad, load_of

if TYPE_CHECKING:
    import random

REVIEW_S: Final = 0.25  # How long a worker keeps its judgement of the zone.
SLOWER: Final = 0.25  # The log duration by which the zone is clearly slower, which is a factor of 1.3.
# After this many local requests, and `PROBE_S_MAX`, one crosses to show how well the other zones serve.
LOCAL_RUN: Final = 20
DISTANT_COMPARED_MAX: Final = 4  # The distant candidates whose load is compared for one request.


class _ZonedEntry[C: Candidate]:
    """A candidate's attributes, and its load from all members."""

    __slots__ = ("_mean", "_mean_until", "candidate", "load", "weight")

    def __init__(self, candidate: C) -> None:
        self.candidate = candidate
        self.load = load_of(candidate)
        self.weight = float(candidate.weight)
        self._mean = self._mean_until = 0.0

    def total_load(self, now: float) -> float:
        """Return `EndpointLoad.cost`, plus the part of the other members' load that it leaves out."""
        if now >= self._mean_until:
            valid_until: float = self.load.upstream.words[figures.REMOTE_MEAN_UNTIL]
            self._mean = self.load.words[figures.REMOTE_MEAN] if now < valid_until else 0.0
            self._mean_until = now + FRESH_S
        return self.load.cost(now) + self._mean


class ZonedAuto[C: Candidate](Balancer[C]):
    """Prefers the candidates whose `EndpointLoad.is_local` is set."""

    __slots__ = (
        "_by_candidate", "_compared", "_crossed_at", "_distant", "_draw", "_everywhere", "_in_zone",
        "_is_preferred", "_local", "_local_run", "_review_at",
    )  # fmt: skip

    _everywhere: Auto[C]
    _in_zone: Auto[C]
    _local_run: int
    _crossed_at: float

    def set_candidates(self, candidates: Sequence[C], rng: random.Random, before: Balancer[C] | None) -> None:
        local = [one for one in candidates if load_of(one).is_local]
        distant = [one for one in candidates if not load_of(one).is_local]
        known = before if isinstance(before, ZonedAuto) else None
        # A balancer stores its turn with its first candidate, so the two must start with different ones.
        self._everywhere = Auto(distant + local, rng, None if known is None else known._everywhere)
        self._in_zone = Auto(local, rng, None if known is None else known._in_zone)
        self._local: list[_ZonedEntry[C]] = [_ZonedEntry(one) for one in local]
        entries: list[_ZonedEntry[C]] = [_ZonedEntry(one) for one in distant]
        # Backends are often listed by zone, and a window should not lie within one that is busy.
        rng.shuffle(entries)
        self._distant = entries
        self._by_candidate: dict[int, _ZonedEntry[C]] = {id(each.candidate): each for each in self._local}
        self._compared = min(len(distant), DISTANT_COMPARED_MAX)
        self._draw = rng.random
        self._is_preferred = False
        self._review_at = 0.0 if local and distant else inf
        self._local_run = 0 if known is None else known._local_run
        self._crossed_at = -inf if known is None else known._crossed_at

    def pick(self, tried: Container[C] = (), key: bytes = b"", now: float = 0.0) -> C | None:
        # A stream can outlast the load by which it was placed, so streams are always spread evenly.
        is_stream = key == STREAM_KEY
        entry = None if is_stream else self._select_with_preference(tried, now)
        if entry is not None:
            self._count(entry.load, now)
            return entry.candidate
        found = self._everywhere.pick(tried, key, now)
        if found is None:
            return None if self._backup_balancer is None else self._backup_balancer.pick(tried, key, now)
        if not is_stream:
            self._count(load_of(found), now)
        return found

    def _count(self, selected: EndpointLoad, now: float) -> None:
        if selected.is_local:
            self._local_run += 1
        else:
            self._local_run, self._crossed_at = 0, now

    def _select_with_preference(self, tried: Container[C], now: float) -> _ZonedEntry[C] | None:
        """Select a candidate, or return None if this request must ignore the zones."""
        if now >= self._review_at:
            self._review_at = now + REVIEW_S
            self._is_preferred = self._serves_as_well(now)
        is_probe_due = self._local_run >= LOCAL_RUN and now >= self._crossed_at + PROBE_S_MAX
        if not self._is_preferred or is_probe_due:
            return None
        if not is_empty(tried) and self._has_failed_locally(tried, now):
            return None
        found = self._in_zone.pick(tried, b"", now)
        if found is None:
            return None
        has_choice = len(self._local) > 1
        local = self._by_candidate[id(found)] if has_choice else self._local[0]
        load = local.total_load(now)
        if has_choice and local.load.is_probed(now):
            return local
        if local.load.has_recent_errors():
            return None
        return self._least_loaded(local, load, tried, now) if load else local

    def _has_failed_locally(self, tried: Container[C], now: float) -> bool:
        """Whether this may be a retry after a local failure. `tried` also has the endpoints that are full."""
        for each in self._local:
            if each.candidate in tried and figures.error_load(each.load.words, now):
                return True
        return False

    def _least_loaded(
        self, local: _ZonedEntry[C], local_load: float, tried: Container[C], now: float
    ) -> _ZonedEntry[C]:
        """Return a distant candidate if chance cannot explain how much less loaded it is, or else `local`."""
        best, lowest = local, local_load / local.weight
        count = len(self._distant)
        first = int(self._draw() * count)
        for offset in range(self._compared):
            entry = self._distant[(first + offset) % count]
            load = entry.total_load(now)
            # Chance varies the number of requests in flight by its square root. The margin is that of `Auto`.
            margin = 1.0 if entry.weight < local.weight else figures.MARGIN
            cost = (load + sqrt(load) + margin) / entry.weight
            if cost < lowest and entry.candidate not in tried and entry.load.may_relieve(local.load):
                best, lowest = entry, cost
        return best

    def _serves_as_well(self, now: float) -> bool:
        """
        Whether the local endpoints are, on average, as fast and as reliable as the distant ones.

        One bad endpoint among many changes little here, because the zone's own balancer avoids it.
        """
        local = [each.load for each in self._local]
        distant = [each.load for each in self._distant]
        for each in local + distant:
            each.cost(now)  # This updates `is_doubtful`.
        if any(each.is_doubtful for each in local) or all(each.is_broken(now) for each in local):
            return False
        usual_errors = _mean(distant, figures.ERROR_RATE)
        if _mean(local, figures.ERROR_RATE) > usual_errors + sqrt(usual_errors) / 2 + UNSERVED_MARGIN:
            return False
        local = [each for each in local if each.words[figures.LATENCY]]
        distant = [each for each in distant if each.words[figures.LATENCY]]
        if not (local and distant):
            # With the only samples, a slow zone would define what is normal, and make the others doubtful.
            return not local
        distant = [each for each in distant if not each.is_doubtful] or distant
        return _mean(local, figures.LATENCY) - _mean(distant, figures.LATENCY) <= SLOWER


def _mean(loads: list[EndpointLoad], word: int) -> float:
    total = 0.0
    for each in loads:
        value: float = each.words[word]
        total += value
    return total / len(loads)
