"""Feeds the counters into `streaks`, to find the backends that keep failing or stay slow."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from statistics import median_low
from typing import Final, NamedTuple

from lb.admin.alarms.fair_order import in_fair_order
from lb.admin.alarms.streaks import GOOD_FRACTION, PoolStreaks, Streak, Tally
from lb.admin.controller_api import ControllerApi
from lb.admin.stats.backend_status import StatusReader
from lb.admin.stats.figures import BACKEND, CounterSample, Figures
from lb.admin.stats.recent_stats import FAILURES, REJECTS, Attempts, BackendKey, backend_attempts
from lb.admin.stats.slowdowns import format_seconds
from lb.admin.views import upstream_entry
from lb.balance import POLICIES
from lb.config.sections.plugin_sections import iter_plugin_entries
from lb.config.sections.schema import Config
from lb.model import Health, State
from lb.registry.values import BackendEntry
from lb.telemetry.metrics import BOUNDS, Histogram

FAILING: Final = "failing"
REJECTING: Final = "rejecting"
# A response is slow if it takes these seconds, and this many times the median of a typical backend.
# Where slow responses are common, a few very slow ones still stand out.
SLOWNESS: Final = {"slow": (0.1, 5), "very-slow": (1.0, 20)}
SYMPTOMS: Final = (FAILING, REJECTING, *SLOWNESS)
UNREACHABLE: Final = ("connect", "tls")  # These failures precede the request, so no client can cause them.
UNREACHABLE_MIN: Final = 3
ROTATING: Final = ("round_robin", "least_requests")  # Their turns stay predictable for sequential requests.
UNTIMED_RESPONSES: Final = 20  # `auto` draws its turns at random well before this many slow responses.
SHARED_STREAKS_MAX: Final = 50  # Streaks of each symptom that are reported to the other members.


class Diagnosis(NamedTuple):
    """A lasting problem of a backend. `reason` consists only of fixed phrases and numbers."""

    alarm: str
    reason: str


class _Period(NamedTuple):
    """The backends' responses between two samples, and the time of the second."""

    attempts: Attempts
    codes: Mapping[tuple[str, ...], float]
    durations: Mapping[tuple[str, ...], Histogram]
    end: float


class _Audience(NamedTuple):
    """The clients that some backends serve. Backends with different clients cannot be compared."""

    host: str
    has_new_version: bool


class _Pool:
    """The evidence about comparable backends, which it names as `UPSTREAM/KEY`."""

    def __init__(self) -> None:
        self.symptoms = {symptom: PoolStreaks() for symptom in SYMPTOMS}
        self._medians: dict[str, float] = {}  # Of each backend's latest period with responses.

    def add_period(
        self, backends: Mapping[str, BackendKey], period: _Period, elsewhere: Mapping[str, Mapping[str, int]]
    ) -> None:
        tallies = {FAILING: {}, REJECTING: {}, **self._slow_tallies(backends, period)}
        for name, ident in backends.items():
            if ident in period.attempts:
                total, failures = period.attempts[ident]
                tallies[FAILING][name] = Tally(failures.total(), total, _describe_failures(failures))
                tallies[REJECTING][name] = Tally(period.codes.get((*ident, "4xx"), 0), total, REJECTS)
        for symptom, streaks in self.symptoms.items():
            streaks.retain(backends, period.end)
            streaks.add_period(tallies[symptom], elsewhere.get(symptom, {}), period.end)

    def could_be_slow_page(self, name: str, share: float, balance: str) -> bool:
        """
        Return whether a slow page that keeps falling on a backend's turn could explain its streak.

        A very slow backend gets no such benefit of the doubt, because waiting for evidence costs too much.
        """
        if self._medians.get(name, 0.0) > SLOWNESS["very-slow"][0]:
            return False
        streak = self.symptoms["slow"].streaks[name]
        is_long = streak.own.bad >= max(UNTIMED_RESPONSES, GOOD_FRACTION * streak.own.total)
        is_timed = streak.fits_rotation(share) and (balance in ROTATING or not is_long)
        return is_timed or not streak.stands_out

    def _slow_tallies(
        self, backends: Mapping[str, BackendKey], period: _Period
    ) -> dict[str, dict[str, Tally]]:
        durations = {name: period.durations[key] for name, key in backends.items() if key in period.durations}
        self._medians = {name: each for name, each in self._medians.items() if name in backends}
        self._medians |= {name: each.quantile(0.5) or 0.0 for name, each in durations.items()}
        # Errors are often quick, and must not make the working backends look slow.
        broken = self.symptoms[FAILING].streaks.keys() | self.symptoms[REJECTING].streaks.keys()
        usual = median_low(
            [each for name, each in self._medians.items() if name not in broken] or [BOUNDS[-1]]
        )
        return {
            symptom: {
                name: _count_slow(each, max(least_s, factor * usual), usual)
                for name, each in durations.items()
            }
            for symptom, (least_s, factor) in SLOWNESS.items()
        }


class BackendWatch:
    """
    Keeps the streaks of all backends. `update` may run in a thread, and replaces the attributes.

    Attributes:
        faults: The backends that are known to be failing or slow.
        for_peers: The bad responses in this instance's streaks, by symptom and backend. On a quiet site,
            one member alone would need minutes to see enough of them.
    """

    def __init__(self, instance: ControllerApi) -> None:
        self._instance = instance
        self._previous: CounterSample | None = None
        self._pools: dict[tuple[str, _Audience], _Pool] = {}  # By upstream and audience.
        self._with_affinity: set[str] = set()
        self.faults: Mapping[BackendKey, Diagnosis] = {}
        self.for_peers: dict[str, dict[str, int]] = {}

    def update(self, sample: CounterSample, elsewhere: Mapping[str, Mapping[str, int]]) -> None:
        """Account for the responses since the last call. `elsewhere` sums the other members' `for_peers`."""
        recent = Figures.between(self._previous or sample, sample).recent
        codes = recent.sum_by("lb_backend_requests_total", "upstream", "backend", "code")
        durations = recent.histograms_by(BACKEND, "upstream", "backend")
        period = _Period(backend_attempts(recent), codes, durations, sample.at)
        self._previous = sample.as_baseline()
        wanted = {upstream for upstream, _ in (*period.attempts, *self._pools)} | {*self._instance.ejected()}
        self._with_affinity = _upstreams_with_affinity(self._instance.config)
        pools = {}
        faults = {}
        for upstream in wanted:
            for audience, backends in self._active_backends(upstream).items():
                pool = pools[upstream, audience] = self._pools.get((upstream, audience)) or _Pool()
                pool.add_period(
                    {f"{upstream}/{each.key}": (upstream, each.key) for each in backends}, period, elsewhere
                )
                faults.update(dict(self._find_faults(upstream, backends, pool, sample.at)))
        self._pools = pools
        self.faults = faults
        self.for_peers = {each: self._shared_streaks(each) for each in SYMPTOMS}

    def _active_backends(self, upstream: str) -> dict[_Audience, list[BackendEntry]]:
        by_audience = defaultdict(list)
        configured = self._instance.config.upstream.get(upstream)
        if configured is not None and not configured.primary:  # A former primary gets no further traffic.
            backends = upstream_entry(self._instance, upstream).backends.values()
            deploy = self._instance.store.registry.deploys.get(upstream)
            new = deploy.settings.select(backends) if deploy and deploy.is_undecided else []
            new_keys = {each.key for each in new}
            for backend in backends:
                if backend.state is State.ACTIVE and backend.weight:
                    by_audience[_Audience(backend.host, backend.key in new_keys)].append(backend)
        return by_audience

    def _find_faults(
        self, upstream: str, backends: list[BackendEntry], pool: _Pool, now: float
    ) -> Iterator[tuple[BackendKey, Diagnosis]]:
        has_ejections = bool(self._instance.ejected().get(upstream))
        if not has_ejections and not any(each.streaks for each in pool.symptoms.values()):
            return
        reader = StatusReader(self._instance, upstream)
        failing = pool.symptoms[FAILING]
        steerable = self._steerable_symptoms(upstream)
        weights = sum(each.weight for each in backends)
        configured = self._instance.config.upstream.get(upstream)
        balance = configured.balance if configured else ""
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
                    is_check_slow = symptom in SLOWNESS and check_s >= SLOWNESS[symptom][0]
                    is_doubtful = symptom in steerable or (
                        symptom == "slow" and pool.could_be_slow_page(name, backend.weight / weights, balance)
                    )
                    streak.is_proven |= is_check_slow or not is_doubtful
                    if streak.is_proven:
                        alarm = "backend-slow" if symptom in SLOWNESS else "backend-failing"
                        yield (upstream, backend.key), Diagnosis(alarm, streak.own.reason)
                        break

    def _steerable_symptoms(self, upstream: str) -> tuple[str, ...]:
        if upstream in self._with_affinity:
            return SYMPTOMS
        # In a strict rotation, a page and its missing icon can go to the same two backends every time.
        configured = self._instance.config.upstream.get(upstream)
        if configured is None or configured.balance != "round_robin":
            return ()
        # Outlier detection tests a failing backend out of turn, so its verdict replaces the streak's.
        return (REJECTING, FAILING) if configured.outlier.errors else (REJECTING,)

    def _shared_streaks(self, symptom: str) -> dict[str, int]:
        lengths = in_fair_order(self._streak_lengths(symptom), lambda each: (symptom, each[0]))
        return dict(lengths[:SHARED_STREAKS_MAX])

    def _streak_lengths(self, symptom: str) -> Iterator[tuple[str, int]]:
        for pool in self._pools.values():
            for name, streak in pool.symptoms[symptom].streaks.items():
                if streak.stands_out and not streak.is_confirmed:
                    yield name, int(streak.own.bad)


def _upstreams_with_affinity(config: Config) -> set[str]:
    """Return the upstreams in which a client can choose the backend of its requests."""
    names = {
        name
        for name, each in config.upstream.items()
        if each.balance == "hash" or each.balance not in POLICIES
    }
    for (table, name, *_), entry in iter_plugin_entries(config.plugins, config.listener, config.route):
        if entry.use == "sticky":
            names.update(config.route[str(name)].upstream_names() if table == "route" else config.upstream)
    return names


def _count_slow(durations: Histogram, threshold_s: float, usual_s: float) -> Tally:
    reason = ""
    if slow := sum(durations.buckets[bisect_left(BOUNDS, threshold_s) + 1 :]):
        mean = format_seconds(durations.seconds / durations.observations)
        reason = f"its responses take {mean}, compared with {format_seconds(usual_s)} for others"
    return Tally(slow, durations.observations, reason)


def _is_unreachable(streak: Streak) -> bool:
    own = streak.own
    return own.bad == own.total >= UNREACHABLE_MIN and any(
        own.reason == FAILURES[each] for each in UNREACHABLE
    )


def _describe_failures(failures: Counter[str]) -> str:
    return FAILURES[failures.most_common(1)[0][0]] if failures else ""
