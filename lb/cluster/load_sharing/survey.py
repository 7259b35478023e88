"""Finds the upstreams whose load is worth sharing. Times are monotonic, in seconds."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from lb.balance import load_figures as figures
from lb.balance.record_table import RecordTable, Words
from lb.cluster.load_sharing.reports import COUNT_MAX, ENDPOINTS_MAX, UPSTREAMS_MAX, Counts, id_of
from lb.model import Endpoint

DURATION_MIN_S: Final = 0.04  # Shorter requests have ended before another member could use their count.
# An upstream is idle after this time plus this many typical durations without a request.
IDLE_S: Final = 3.0
IDLE_DURATIONS: Final = 3
UNATTENDED_S_MAX: Final = 0.75  # A worker with requests in flight ticks three times within this time.
VISITS_MAX: Final = 500  # A survey looks for new traffic among about this many upstreams and endpoints.


class BusyUpstream(NamedTuple):
    """An upstream with traffic. Its records stay valid for `record_table.RENEW_S`."""

    id: int
    duration_s: float  # The typical duration of its requests, or 0 until one has succeeded.
    words: Words
    endpoints: Mapping[int, Words]  # By ID.
    table: RecordTable

    def counts(self, now: float) -> Counts:
        """Return the requests that this instance has in flight, or none if all its workers have stopped."""
        if self.table.unattended_s(now) > UNATTENDED_S_MAX:
            return {}
        return {
            id_: min(COUNT_MAX, int(active))
            for id_, words in self.endpoints.items()
            if (active := words[figures.ACTIVE]) >= 1
        }


class _Activity(NamedTuple):
    samples: float
    busy_until: float


class _Pool(NamedTuple):
    """The endpoints among which one balancer chooses: those of an upstream, or of one of its host names."""

    upstream: str
    name: str
    words: Words
    endpoints: Sequence[Endpoint]


class Survey:
    """
    Watches the workers' records, with a bounded amount of work in each call.

    `machine` distinguishes this machine from others, on which a loopback address is another backend.
    """

    def __init__(self, table: RecordTable, machine: str) -> None:
        self._table = table
        self._machine = machine
        self._unvisited: list[str] = []
        self._chosen: dict[str, None] = {}
        # These hold the current round of visits and the previous one, so removed pools are forgotten.
        self._activity: dict[str, _Activity] = {}
        self._earlier_activity: dict[str, _Activity] = {}

    def busy_upstreams(self, upstreams: Mapping[str, Sequence[Endpoint]], now: float) -> list[BusyUpstream]:
        """Return as many of the busy upstreams as fit into a report."""
        pools = _fit_into_report([pool for pool in self._visit(upstreams, now) if self._is_busy(pool, now)])
        self._chosen = dict.fromkeys(pool.upstream for pool in pools)
        return [self._describe(pool, now) for pool in pools]

    def _visit(self, upstreams: Mapping[str, Sequence[Endpoint]], now: float) -> Iterator[_Pool]:
        """Yield the pools of the upstreams that were chosen last, and of those whose turn it is."""
        if not self._unvisited:
            self._unvisited = list(upstreams)
            self._earlier_activity, self._activity = self._activity, {}
        for name in self._chosen:
            yield from self._pools(name, upstreams.get(name, ()), now)
        visits = 0
        while self._unvisited and visits < VISITS_MAX:
            if (name := self._unvisited.pop()) not in self._chosen:
                endpoints = upstreams.get(name, ())
                visits += 1 + len(endpoints)
                yield from self._pools(name, endpoints, now)

    def _pools(self, upstream: str, endpoints: Sequence[Endpoint], now: float) -> Iterator[_Pool]:
        groups = defaultdict(list)
        for each in endpoints:
            if each.address:
                groups[f"{upstream}/{each.serves}" if each.serves else upstream].append(each)
        for name, group in groups.items():
            if len(group) > 1 and (words := self._table.find(figures.upstream_record_name(name), now)):
                yield _Pool(upstream, name, words, group)

    def _is_busy(self, pool: _Pool, now: float) -> bool:
        samples, duration_s = pool.words[figures.SAMPLES], _duration_s(pool.words)
        last = self._activity.get(pool.name) or self._earlier_activity.get(pool.name, _Activity(samples, 0.0))
        busy_until = last.busy_until
        # With zones, the mean of the counts is useful however short the requests are.
        is_too_fast = 0 < duration_s < DURATION_MIN_S and not pool.words[figures.PREFERS_ZONE]
        if samples != last.samples or (not is_too_fast and self._has_requests(pool, now)):
            busy_until = now + IDLE_S + IDLE_DURATIONS * duration_s
        self._activity[pool.name] = _Activity(samples, busy_until)
        return now < busy_until and not is_too_fast

    def _has_requests(self, pool: _Pool, now: float) -> bool:
        records = (self._record(pool, each, now) for each in pool.endpoints)
        return any(words[figures.ACTIVE] >= 1 for words in records if words)

    def _record(self, pool: _Pool, endpoint: Endpoint, now: float) -> Words | None:
        return self._table.find(figures.endpoint_record_name(pool.name, endpoint.key, endpoint.address), now)

    def _describe(self, pool: _Pool, now: float) -> BusyUpstream:
        scopes = [self._machine if _is_local(each.address) else "" for each in pool.endpoints]
        endpoints = {}
        for each, scope in zip(pool.endpoints, scopes, strict=True):
            if words := self._record(pool, each, now):
                endpoints[id_of(f"{scope} {each.key} {each.address}")] = words
        scope = self._machine if all(scopes) else ""
        id_ = id_of(f"{scope} {pool.name}")
        return BusyUpstream(id_, _duration_s(pool.words), pool.words, endpoints, self._table)


def _fit_into_report(pools: Sequence[_Pool]) -> list[_Pool]:
    """
    Divide the room in a report among the upstreams, in a way that is the same on all members.

    Each limit cuts the upstream that uses the most of it. Neither a large upstream nor one with many host
    names, which a scoped token can add, can therefore displace the others.
    """
    ordered = sorted(pools, key=lambda pool: (len(pool.endpoints), pool.name))
    places: Counter[str] = Counter()
    endpoints: Counter[str] = Counter()
    places_so_far, endpoints_so_far = {}, {}
    for pool in ordered:
        places[pool.upstream] += 1
        endpoints[pool.upstream] += len(pool.endpoints)
        places_so_far[pool.name] = places[pool.upstream]
        endpoints_so_far[pool.name] = endpoints[pool.upstream]
    chosen = sorted(ordered, key=lambda pool: places_so_far[pool.name])[:UPSTREAMS_MAX]
    chosen.sort(key=lambda pool: endpoints_so_far[pool.name])
    while sum(len(pool.endpoints) for pool in chosen) > ENDPOINTS_MAX:
        chosen.pop()
    return chosen


def _duration_s(upstream: Words) -> float:
    return figures.typical_s(upstream) - figures.FLOOR_S


def _is_local(address: str) -> bool:
    """Whether an endpoint's address leads to a different server on each machine."""
    return address.removeprefix("https://").startswith(("unix:", "127.", "[::1]", "0.0.0.0:", "[::]"))
