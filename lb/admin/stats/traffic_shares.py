"""
Each backend's actual and configured share of its upstream's requests, and the reason for a difference.

The reason comes from the same counters as the share, so both cover the same period and the same instances.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from functools import cached_property
from math import sqrt
from typing import Final, NamedTuple

from lb.admin import api_types as api
from lb.admin.controller_api import ControllerApi
from lb.admin.stats.backend_comparison import (
    FAILING,
    HUNG,
    REJECTING,
    SLOW,
    BackendKey,
    Level,
    Symptom,
    Traffic,
)
from lb.admin.stats.backend_status import StatusReader
from lb.admin.stats.figures import Figures
from lb.admin.stats.served_backends import served_entry
from lb.balance import LOAD_BLIND_POLICIES
from lb.registry.values import BackendEntry, UpstreamEntry
from lb.support.wall_clock import wall_time

# A share differs if it is off by this fraction, and by this many standard deviations.
TOLERANCE: Final = 0.1
SIGMAS: Final = 2
HIGHLIGHTED_FRACTION: Final = 0.5  # A backend that is avoided is highlighted below this part of its share.
# The fields of `/v1/overview` that show each symptom.
FIELDS: Final = {FAILING: "failures_per_s", REJECTING: "failures_per_s", SLOW: "p50_ms", HUNG: "p50_ms"}

REASONS: Final = {
    "unusable": "it is out of service",
    "backup": "it stands in for the regular backends",
    "deploy": "a deploy is dividing the traffic",
    "ejected": "it was recently ejected",
    "failing": "it fails or rejects more requests than the others",
    "hung": "it does not respond to its requests",
    "slow": "it responds more slowly than the others",
    "changed": "it was recently added, changed or restored",
    "busy": "it is busier than the others, or fewer clients are pinned to it",
    "zone": "the instances prefer the backends in their own zones, or it is busier than the others",
    "affinity": "fewer requests are pinned to it, or it is at its request limit",
    "others": "other backends receive less than their share",
}


class ShareSample(NamedTuple):
    """
    One backend's traffic in a period.

    Attributes:
        weight: Its weight, or 0 if it is a backup or is not active.
        requests: The attempts that have ended, or have opened a stream.
        symptom: The kind of its most serious symptom, or "".
        known_cause: A key of `REASONS` that would explain any difference, or "".
        has_changed: Its settings or health changed in the period, or it was in slow start.
    """

    weight: int
    requests: float
    symptom: str = ""
    known_cause: str = ""
    has_changed: bool = False


class _Group(NamedTuple):
    """The total weight and requests of some backends."""

    weight: int
    requests: float

    @classmethod
    def of(cls, samples: Collection[ShareSample]) -> _Group:
        return cls(sum(each.weight for each in samples), sum(each.requests for each in samples))

    def share_of(self, member: ShareSample) -> float:
        return member.weight / self.weight if self.weight else 0.0

    def difference(self, member: ShareSample) -> float:
        """Return by how many requests a member exceeds its share, or 0 if that is within the tolerance."""
        share = self.share_of(member)
        expected = share * self.requests
        tolerance = max(TOLERANCE * expected, SIGMAS * sqrt(expected * (1 - share)))
        return member.requests - expected if abs(member.requests - expected) > tolerance else 0.0

    def describe(self, member: ShareSample, cause: str) -> api.TrafficShare:
        return {
            "actual": round(member.requests / self.requests, 6) if self.requests else None,
            "configured": round(self.share_of(member), 6),
            "cause": cause,
            "reason": REASONS.get(cause, ""),
        }


def compare_shares(
    pool: Mapping[str, ShareSample], *, follows_load: bool, prefers_zone: bool = False
) -> dict[str, api.TrafficShare]:
    """
    Return the shares of backends that serve the same requests, by key.

    `follows_load` means that the balancer considers load, errors or latency. `prefers_zone` means that
    zones, and not only weights, divide the requests among these backends.
    """
    whole = _Group.of(pool.values())
    # A backend that was drained or changed in the period took requests that the present weights do not show.
    serving = _Group.of([each for each in pool.values() if each.weight])
    steady = _Group.of([each for each in pool.values() if each.weight and not each.has_changed])
    shares: dict[str, api.TrafficShare] = {}
    for key, each in pool.items():
        if not (difference := whole.difference(each)):
            cause = ""
        elif each.known_cause:
            cause = each.known_cause
        elif difference > 0:
            cause = "others"
        elif serving.difference(each) >= 0:
            cause = ""
        elif each.symptom and follows_load:
            cause = FAILING if each.symptom == REJECTING else each.symptom
        elif not each.has_changed and steady.difference(each) >= 0:
            cause = ""
        elif prefers_zone and not each.has_changed:
            cause = "zone"
        else:
            cause = "changed" if each.has_changed else "busy" if follows_load else "affinity"
        shares[key] = whole.describe(each, cause)
    return shares


def highlights(symptoms: Sequence[Symptom], share: api.TrafficShare | None) -> dict[str, str]:
    """Describe a backend's values that stand out, by their field in `/v1/overview`."""
    found = {}
    cause = share["cause"] if share else ""
    if share and cause in (*FIELDS, "busy"):
        fraction = (share["actual"] or 0.0) / share["configured"] if share["configured"] else 1.0
        if fraction <= HIGHLIGHTED_FRACTION:
            found["requests_per_s"] = f"receives {fraction:.0%} of the requests expected for its weight"
    for each in symptoms:
        explains_share = cause in FIELDS and each is symptoms[0]
        if explains_share or each.level >= Level.NOTICEABLE:
            found.setdefault(FIELDS[each.kind], each.text)
    return found


def _serving_weight(backend: BackendEntry) -> int:
    return backend.weight if backend.is_active and not backend.backup else 0


class PoolWeights:
    """Remembers the total weights in one version of an upstream, which take long to add up."""

    def __init__(self) -> None:
        self._known: tuple[UpstreamEntry | None, Mapping[str, int]] = None, {}

    def by_host(self, entry: UpstreamEntry) -> Mapping[str, int]:
        """Return the total `ShareSample.weight` of the backends that serve each host name."""
        known, weights = self._known
        if known is not entry:
            weights = Counter()
            for backend in entry.backends.values():
                weights[backend.host] += _serving_weight(backend)
            self._known = entry, weights
        return weights


class ShareReader:
    """Computes the shares in the recent part of `figures`. With thousands of backends, use a thread."""

    def __init__(
        self,
        instance: ControllerApi,
        figures: Figures,
        traffic: Traffic,
        symptoms: Mapping[BackendKey, Sequence[Symptom]],
    ) -> None:
        self._instance = instance
        self._traffic = traffic
        self._symptoms = symptoms
        self._window_start = wall_time() - figures.window_s
        self._figures = figures
        self._shares: dict[str, dict[str, api.TrafficShare]] = {}
        self.upstreams_with_traffic = {
            name for name, backends in traffic.items() if any(each.requests for each in backends.values())
        }

    @cached_property
    def _ejections(self) -> Mapping[tuple[str, ...], float]:
        return self._figures.recent.sum_by("lb_ejections_total", "upstream", "backend")

    def of_backend(self, upstream: str, key: str, weights: PoolWeights) -> api.TrafficShare | None:
        """Return one share. Only the cause of a difference needs the status of the other backends."""
        entry = self._entry_with_shares(upstream)
        if entry is None or (backend := entry.backends.get(key)) is None:
            return None
        requests = {
            each: traffic.requests
            for each, traffic in self._traffic.get(upstream, {}).items()
            if each in entry.backends and entry.backends[each].host == backend.host
        }
        own = ShareSample(_serving_weight(backend), requests.get(key, 0))
        whole = _Group(weights.by_host(entry)[backend.host], sum(requests.values()))
        return self.of(upstream).get(key) if whole.difference(own) else whole.describe(own, "")

    def _entry_with_shares(self, upstream: str) -> UpstreamEntry | None:
        settings = self._instance.config.upstream.get(upstream)
        if settings is None or settings.primary:
            return None
        return served_entry(self._instance, upstream)

    def of(self, upstream: str) -> Mapping[str, api.TrafficShare]:
        """Return an upstream's shares by backend key. An upstream with `primary` has none."""
        if upstream not in self._shares:
            self._shares[upstream] = self._compute(upstream)
        return self._shares[upstream]

    def _compute(self, upstream: str) -> dict[str, api.TrafficShare]:
        registry = self._instance.store.registry
        settings = self._instance.config.upstream.get(upstream)
        entry = self._entry_with_shares(upstream)
        deploy = registry.deploys.get(upstream)
        if entry is None or settings is None:
            return {}
        statuses = StatusReader(self._instance, upstream)
        pools: defaultdict[str, dict[str, ShareSample]] = defaultdict(dict)  # By host name.
        for key, backend in entry.backends.items():
            weight = _serving_weight(backend)
            if upstream not in self.upstreams_with_traffic:
                pools[backend.host][key] = ShareSample(weight, 0)
                continue
            status = statuses.status(backend)
            causes = {
                "unusable": not status.usable,
                "backup": backend.backup,
                "deploy": deploy is not None and deploy.is_running,
                "ejected": (upstream, key) in self._ejections,
            }
            changed_at = max(backend.changed.at, status.since or 0.0)
            traffic = self._traffic[upstream].get(key)
            symptoms = self._symptoms.get((upstream, key))
            pools[backend.host][key] = ShareSample(
                weight,
                requests=traffic.requests if traffic else 0,
                symptom=symptoms[0].kind if symptoms else "",
                known_cause=next((cause for cause, applies in causes.items() if applies), ""),
                has_changed=changed_at + settings.slow_start > self._window_start,
            )
        shares: dict[str, api.TrafficShare] = {}
        follows_load = settings.balance not in LOAD_BLIND_POLICIES
        may_prefer = bool(self._instance.config.zones) and settings.can_prefer_zone
        may_prefer = may_prefer and upstream in self.upstreams_with_traffic
        for pool in pools.values():
            zones = {tuple(statuses.zones(entry.backends[key]) or ()) for key in pool if may_prefer}
            shares |= compare_shares(pool, follows_load=follows_load, prefers_zone=len(zones) > 1)
        return shares
