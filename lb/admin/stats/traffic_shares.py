"""
Each backend's actual and configured share of its upstream's requests, and the reason for a difference.

The reason comes from the same counters as the share, so both cover the same period and the same instances.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from math import sqrt
from statistics import median_low
from typing import Final, NamedTuple

from lb.admin import api_types as api
from lb.admin.controller_api import ControllerApi
from lb.admin.stats.backend_status import StatusReader
from lb.admin.stats.figures import BACKEND, Figures
from lb.balance import LOAD_BLIND_POLICIES
from lb.support.wall_clock import wall_time

# A share differs if it is off by this fraction, and by this many standard deviations.
TOLERANCE: Final = 0.1
SIGMAS: Final = 2
FAILED_MIN: Final = 2
FAILED_FACTOR: Final = 2
SLOW_FACTOR: Final = 1.5
SLOWER_S: Final = 0.005  # Smaller latency differences are ignored.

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
    "affinity": "fewer requests are pinned to it, or it is at its request limit",
    "others": "other backends receive less than their share",
}


class ShareSample(NamedTuple):
    """
    One backend's traffic in a period.

    Attributes:
        weight: Its weight, or 0 if it is a backup or is not active.
        requests: The attempts that have ended.
        failed: Those that had no response, or a status from 400.
        mean_s: The mean time to the first byte, or None without a response.
        known_cause: A key of `REASONS` that would explain any difference, or "".
        has_changed: Its settings or health changed in the period, or it was in slow start.
    """

    weight: int
    requests: float
    failed: float = 0
    in_flight: float = 0
    mean_s: float | None = None
    known_cause: str = ""
    has_changed: bool = False


def compare_shares(pool: Mapping[str, ShareSample], *, follows_load: bool) -> dict[str, api.TrafficShare]:
    """
    Return the shares of backends that serve the same requests, by key.

    `follows_load` means that the balancer considers load, errors or latency.
    """
    samples = pool.values()
    weights = sum(each.weight for each in samples)
    total = sum(each.requests for each in samples)
    usual_failed = median_low([each.failed / each.requests for each in samples if each.requests] or [0.0])
    usual_s = median_low([each.mean_s for each in samples if each.mean_s is not None] or [0.0])
    shares: dict[str, api.TrafficShare] = {}
    for key, each in pool.items():
        configured = each.weight / weights if weights else 0.0
        expected = configured * total
        if abs(each.requests - expected) <= max(
            TOLERANCE * expected, SIGMAS * sqrt(expected * (1 - configured))
        ):
            cause = ""
        elif each.known_cause:
            cause = each.known_cause
        elif each.requests > expected:
            cause = "others"
        else:
            symptom = _symptom(each, usual_failed, usual_s) if follows_load else ""
            cause = symptom or ("changed" if each.has_changed else "busy" if follows_load else "affinity")
        shares[key] = {
            "actual": round(each.requests / total, 6) if total else None,
            "configured": round(configured, 6),
            "cause": cause,
            "reason": REASONS.get(cause, ""),
        }
    return shares


def _symptom(backend: ShareSample, usual_failed: float, usual_s: float) -> str:
    if backend.mean_s is None and backend.in_flight:
        return "hung"
    if backend.failed >= max(FAILED_MIN, FAILED_FACTOR * usual_failed * backend.requests):
        return "failing"
    return "slow" if (backend.mean_s or 0.0) > SLOW_FACTOR * usual_s + SLOWER_S else ""


class ShareReader:
    """Computes the shares in the recent part of `figures`. With thousands of backends, use a thread."""

    def __init__(self, instance: ControllerApi, figures: Figures) -> None:
        recent = figures.recent
        labels = ("upstream", "backend")
        self._instance = instance
        self._window_start = wall_time() - figures.window_s
        self._responses = recent.sum_by("lb_backend_requests_total", *labels)
        self._codes = recent.sum_by("lb_backend_requests_total", *labels, "code")
        self._errors = recent.sum_by("lb_backend_errors_total", *labels)
        self._ejections = recent.sum_by("lb_ejections_total", *labels)
        self._durations = recent.histograms_by(BACKEND, *labels)
        self._in_flight = figures.totals.sum_by("lb_backend_requests_in_flight", *labels)
        self._shares: dict[str, dict[str, api.TrafficShare]] = {}
        self.upstreams_with_traffic = {upstream for upstream, _ in (*self._responses, *self._errors)}

    def of(self, upstream: str) -> Mapping[str, api.TrafficShare]:
        """Return an upstream's shares by backend key. An upstream with `primary` has none."""
        if upstream not in self._shares:
            self._shares[upstream] = self._compute(upstream)
        return self._shares[upstream]

    def _compute(self, upstream: str) -> dict[str, api.TrafficShare]:
        registry = self._instance.store.registry
        settings = self._instance.config.upstream.get(upstream)
        entry = registry.upstreams.get(upstream)
        deploy = registry.deploys.get(upstream)
        if entry is None or settings is None or settings.primary:
            return {}
        statuses = StatusReader(self._instance, upstream)
        pools: defaultdict[str, dict[str, ShareSample]] = defaultdict(dict)  # By host name.
        for key, backend in entry.backends.items():
            weight = backend.weight if backend.is_active and not backend.backup else 0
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
            pools[backend.host][key] = self._traffic((upstream, key), weight)._replace(
                known_cause=next((cause for cause, applies in causes.items() if applies), ""),
                has_changed=changed_at + settings.slow_start > self._window_start,
            )
        shares: dict[str, api.TrafficShare] = {}
        for pool in pools.values():
            shares |= compare_shares(pool, follows_load=settings.balance not in LOAD_BLIND_POLICIES)
        return shares

    def _traffic(self, labels: tuple[str, str], weight: int) -> ShareSample:
        errors = self._errors.get(labels, 0)
        durations = self._durations.get(labels)
        return ShareSample(
            weight,
            requests=self._responses.get(labels, 0) + errors,
            failed=errors + sum(self._codes.get((*labels, code), 0) for code in ("4xx", "5xx")),
            in_flight=self._in_flight.get(labels, 0),
            mean_s=durations.seconds / durations.observations
            if durations and durations.observations
            else None,
        )
