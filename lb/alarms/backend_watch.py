"""Feeds the counters into `streaks`, to find the backends that keep failing or stay slow."""

from bisect import bisect_left
from collections.abc import Container, Iterator, Mapping
from statistics import median_low
from typing import Final, NamedTuple

from lb.admin.controller_api import ControllerApi
from lb.admin.stats.backend_comparison import (
    FAILING,
    FAILURES,
    REJECTING,
    REJECTS,
    SLOW,
    SLOWNESS,
    VERY_SLOW_S,
    Audience,
    BackendKey,
    BackendTraffic,
    Level,
    Slowness,
    Symptom,
    Threshold,
    read_traffic,
    split_into_pools,
)
from lb.admin.stats.backend_status import StatusReader
from lb.admin.stats.figures import CounterSample, Figures
from lb.admin.views import upstream_entry
from lb.alarms.fair_order import in_fair_order
from lb.alarms.streaks import PoolStreaks, Streak, Tally
from lb.balance import POLICIES
from lb.config.sections.plugin_sections import iter_plugin_entries
from lb.config.sections.schema import Config
from lb.model import Health, State
from lb.registry.values import BackendEntry
from lb.telemetry.metrics import BOUNDS, Histogram

VERY_SLOW: Final = "very-slow"  # Where slow responses are common, a few very slow ones still stand out.
THRESHOLDS: Final = {SLOW: SLOWNESS[Level.LASTING], VERY_SLOW: Threshold(20, 0.95)}
SYMPTOMS: Final = (FAILING, REJECTING, *THRESHOLDS)
UNREACHABLE: Final = ("connect", "tls")  # These failures precede the request, so no client can cause them.
UNREACHABLE_MIN: Final = 3
ROTATING: Final = ("round_robin", "least_requests")  # A slow backend keeps its turns for sequential requests.
# The bad responses that prove a new symptom if pairs of requests would fit it, and if it is not urgent.
ALTERNATING_RESPONSES: Final = 10
SLUGGISH_RESPONSES: Final = 20
SHARED_STREAKS_MAX: Final = 50  # Streaks of each symptom that are reported to the other members.


class Diagnosis(NamedTuple):
    """A lasting problem of a backend. `reason` consists only of fixed phrases and numbers."""

    alarm: str
    reason: str


class _Pool:
    """The evidence about comparable backends, which it names as `UPSTREAM/KEY`."""

    def __init__(self) -> None:
        self.symptoms = {symptom: PoolStreaks() for symptom in SYMPTOMS}
        self._medians: dict[str, float] = {}  # Of each backend's latest period with responses.

    def add_period(
        self,
        traffic: Mapping[str, BackendTraffic],
        shares: Mapping[str, float],
        elsewhere: Mapping[str, Mapping[str, int]],
        now: float,
    ) -> None:
        """Account for the latest `traffic`. See `PoolStreaks.add_period` for the other arguments."""
        tallies = {FAILING: {}, REJECTING: {}, **self._slow_tallies(traffic, shares)}
        for name, each in traffic.items():
            reason = FAILURES.get(each.main_failure, "")
            tallies[FAILING][name] = Tally(each.failures.total(), each.requests, reason)
            tallies[REJECTING][name] = Tally(each.rejected, each.requests, REJECTS)
        for symptom, streaks in self.symptoms.items():
            streaks.retain(shares, now)
            streaks.add_period(tallies[symptom], shares, elsewhere.get(symptom, {}), now)

    def could_be_pattern(self, name: str, symptom: str, balance: str) -> bool:
        """
        Return whether bad requests that keep falling on a backend's turn could explain its streak.

        On a quiet site, a page and its missing icon alternate between two backends. So do a login challenge
        and its answer, and a preflight and its slow call. Evidence against that takes time, which costs too
        much if a pool that used to work begins to fail or to be slow, or if several members agree.
        """
        streaks = self.symptoms[symptom].streaks
        streak = streaks[name]
        if streak.is_bad_out_of_turn:
            return False
        fits_pairs = 2 * len(streaks) >= len(self._medians.keys() | streaks.keys())
        is_suspicious = streak.is_new or (streak.is_seen_elsewhere and not fits_pairs)
        if symptom == REJECTING or not (is_suspicious and streak.stands_out):
            return True
        if symptom == SLOW and self._medians.get(name, 0.0) <= VERY_SLOW_S:
            return balance in ROTATING or streak.own.bad < SLUGGISH_RESPONSES or not streak.is_unbroken
        return fits_pairs and streak.own.bad < ALTERNATING_RESPONSES

    def _slow_tallies(
        self, traffic: Mapping[str, BackendTraffic], backends: Container[str]
    ) -> dict[str, dict[str, Tally]]:
        durations = {name: each.durations for name, each in traffic.items() if each.durations.observations}
        self._medians = {name: each for name, each in self._medians.items() if name in backends}
        self._medians |= {name: each.quantile(0.5) or 0.0 for name, each in durations.items()}
        # Errors are often quick, and must not make the working backends look slow.
        broken = self.symptoms[FAILING].streaks.keys() | self.symptoms[REJECTING].streaks.keys()
        usual = median_low(
            [each for name, each in self._medians.items() if name not in broken] or [BOUNDS[-1]]
        )
        return {
            symptom: {
                name: _count_slow(each, threshold.above(usual), usual) for name, each in durations.items()
            }
            for symptom, threshold in THRESHOLDS.items()
        }


class BackendWatch:
    """
    Keeps the streaks of all backends. `update` may run in a thread, and replaces the attributes.

    Attributes:
        symptoms: The backends that are known to be failing or slow.
        for_peers: The bad responses in this instance's streaks, by symptom and backend. On a quiet site,
            one member alone would need minutes to see enough of them.
    """

    def __init__(self, instance: ControllerApi) -> None:
        self._instance = instance
        self._previous: CounterSample | None = None
        self._pools: dict[tuple[str, Audience], _Pool] = {}  # By upstream and audience.
        self._with_affinity: set[str] = set()
        self.symptoms: Mapping[BackendKey, Symptom] = {}
        self.for_peers: dict[str, dict[str, int]] = {}

    @property
    def faults(self) -> Mapping[BackendKey, Diagnosis]:
        """The alarm for each of the `symptoms`."""
        return {
            ident: Diagnosis("backend-slow" if each.kind == SLOW else "backend-failing", each.text)
            for ident, each in self.symptoms.items()
        }

    def update(self, sample: CounterSample, elsewhere: Mapping[str, Mapping[str, int]]) -> None:
        """Account for the responses since the last call. `elsewhere` sums the other members' `for_peers`."""
        traffic = read_traffic(Figures.between(self._previous or sample, sample))
        self._previous = sample.as_baseline()
        wanted = {*traffic, *self._instance.ejected(), *(upstream for upstream, _ in self._pools)}
        self._with_affinity = _upstreams_with_affinity(self._instance.config)
        pools = {}
        faults = {}
        for upstream in wanted:
            by_key = traffic.get(upstream, {})
            for audience, backends in self._active_backends(upstream).items():
                pool = pools[upstream, audience] = self._pools.get((upstream, audience)) or _Pool()
                used = {f"{upstream}/{each.key}": by_key[each.key] for each in backends if each.key in by_key}
                pool.add_period(used, self._shares_of_turns(upstream, backends), elsewhere, sample.at)
                faults.update(dict(self._find_faults(upstream, backends, pool, sample.at)))
        self._pools = pools
        self.symptoms = faults
        self.for_peers = {each: self._shared_streaks(each) for each in SYMPTOMS}

    def _active_backends(self, upstream: str) -> dict[Audience, list[BackendEntry]]:
        configured = self._instance.config.upstream.get(upstream)
        if configured is None or configured.primary:  # A former primary gets no further traffic.
            return {}
        entry = upstream_entry(self._instance, upstream)
        backends = entry.backends
        active = (key for key, each in backends.items() if each.state is State.ACTIVE and each.weight)
        pools = split_into_pools(active, entry, self._instance.store.registry.deploys.get(upstream))
        return {audience: [backends[key] for key in keys] for audience, keys in pools.items()}

    def _balance(self, upstream: str) -> str:
        configured = self._instance.config.upstream.get(upstream)
        return configured.balance if configured else ""

    def _shares_of_turns(self, upstream: str, backends: list[BackendEntry]) -> dict[str, float]:
        has_turns = self._balance(upstream) != "random"
        weights = sum(each.weight for each in backends)
        return {f"{upstream}/{each.key}": each.weight / weights if has_turns else 0.0 for each in backends}

    def _find_faults(
        self, upstream: str, backends: list[BackendEntry], pool: _Pool, now: float
    ) -> Iterator[tuple[BackendKey, Symptom]]:
        has_ejections = bool(self._instance.ejected().get(upstream))
        if not has_ejections and not any(each.streaks for each in pool.symptoms.values()):
            return
        reader = StatusReader(self._instance, upstream)
        failing = pool.symptoms[FAILING]
        steerable = self._steerable_symptoms(upstream)
        balance = self._balance(upstream)
        for backend in backends:
            name = f"{upstream}/{backend.key}"
            status = reader.status(backend)
            if status.health == Health.UNHEALTHY:  # The health check will also report its recovery.
                failing.streaks.pop(name, None)
            elif status.ejected:
                failing.confirm(name, "it was ejected, and has not recovered yet", now)
            elif (streak := failing.streaks.get(name)) and _is_unreachable(streak):
                failing.confirm(name, streak.own.reason, now)
            check_s = status.last_check["duration_ms"] / 1000 if status.last_check else 0.0
            for symptom, streaks in pool.symptoms.items():
                if (streak := streaks.streaks.get(name)) and streak.is_confirmed:
                    # A streak that one client could have caused needs independent evidence.
                    is_check_slow = symptom in THRESHOLDS and check_s >= THRESHOLDS[symptom].margin
                    is_doubtful = symptom in steerable or pool.could_be_pattern(name, symptom, balance)
                    streak.is_proven |= is_check_slow or not is_doubtful
                    if streak.is_proven:
                        kind = SLOW if symptom in THRESHOLDS else symptom
                        yield (upstream, backend.key), Symptom(kind, Level.LASTING, streak.own.reason)
                        break

    def _steerable_symptoms(self, upstream: str) -> tuple[str, ...]:
        if upstream in self._with_affinity:
            return SYMPTOMS
        configured = self._instance.config.upstream.get(upstream)
        # In a strict rotation, only outlier detection tests a failing backend out of turn.
        is_tested = configured and configured.balance == "round_robin" and configured.outlier.errors
        return (FAILING,) if is_tested else ()

    def _shared_streaks(self, symptom: str) -> dict[str, int]:
        lengths = in_fair_order(self._streak_lengths(symptom), lambda each: (symptom, each[0]))
        return dict(lengths[:SHARED_STREAKS_MAX])

    def _streak_lengths(self, symptom: str) -> Iterator[tuple[str, int]]:
        for pool in self._pools.values():
            for name, streak in pool.symptoms[symptom].streaks.items():
                if streak.stands_out and not streak.is_proven:
                    yield name, int(streak.own.bad)


def _upstreams_with_affinity(config: Config) -> set[str]:
    """Return the upstreams in which a client can choose the backend of its requests."""
    names = {
        name
        for name, each in config.upstream.items()
        if each.balance == "hash" or each.balance not in POLICIES
    }
    for (table, name, *_), entry in iter_plugin_entries(config.plugins, config.listener, config.route):
        if entry.traits.chooses_backend:
            names.update(
                config.destinations(config.route[str(name)]) if table == "route" else config.upstream
            )
    return names


def _count_slow(durations: Histogram, threshold_s: float, usual_s: float) -> Tally:
    reason = ""
    if slow := sum(durations.buckets[bisect_left(BOUNDS, threshold_s) + 1 :]):
        reason = Slowness(Level.LASTING, durations.quantile(0.5) or 0.0, usual_s).describe()
    return Tally(slow, durations.observations, reason)


def _is_unreachable(streak: Streak) -> bool:
    own = streak.own
    return own.bad == own.total >= UNREACHABLE_MIN and any(
        own.reason == FAILURES[each] for each in UNREACHABLE
    )
