"""
A backend's status on this instance: whether it receives new requests and, if not, why.

`lb status`, `lb upstream show`, `lb top`, the dashboard and the metrics all use `backend_status`,
so that they never contradict each other.
"""

from __future__ import annotations

from collections.abc import Mapping
from time import monotonic
from typing import NamedTuple

from lb.admin import api_types as api
from lb.admin.controller_api import ControllerApi
from lb.balance.outlier import Ejected, Ejection
from lb.health.ejections import CAUSES
from lb.health.overrides import DOWN, UP
from lb.health.prober import CheckStatus
from lb.ipc.backend_endpoints import Resolved, endpoint_ids_of, endpoints_of, needs_resolving
from lb.ipc.worker_config import has_health_check
from lb.model import Health, State
from lb.registry import BackendEntry

# Best first. A backend is as healthy as its healthiest endpoint.
HEALTH_ORDER = (Health.HEALTHY, Health.CHECKING, Health.UNHEALTHY)


class BackendStatus(NamedTuple):
    """
    A backend's status on this instance. `since` is when it entered its current health state.

    `reason` is the reason that it is unusable or, for a usable backend, an optional warning.
    """

    usable: bool
    reason: str
    health: str
    ejected: bool
    last_check: api.CheckResult | None
    passed: int
    failed: int
    since: float | None
    down_s: float

    def to_dict(self) -> api.HealthRow:
        """Return the status fields for the dashboard."""
        last = self.last_check
        return {
            "usable": self.usable,
            "reason": self.reason,
            "health": self.health,
            "ejected": self.ejected,
            "check": None if last is None else {"ok": last["ok"], "reason": last["reason"]},
            "since": self.since,
            "down_s": round(self.down_s, 1),
        }


def backend_status(
    instance: ControllerApi,
    upstream: str,
    backend: BackendEntry,
    problem: str = "",
    ejected_now: Ejected | None = None,
) -> BackendStatus:
    """
    Compute a backend's status. This must be fast, because it runs for thousands of backends.

    `problem` describes recent failures or slowness seen by the workers; see
    `RecentStats.problem_backends`. `ejected_now` is the result of `instance.ejected()`, if the
    caller has already read it.
    """
    address = backend.address
    endpoints = _endpoint_check_statuses(instance, upstream, address, instance.resolved())
    health = _best_health(_has_health_check(instance, upstream), endpoints)
    ejections = (instance.ejected() if ejected_now is None else ejected_now).get(upstream, {})
    ejected = bool(ejections) and bool(endpoints) and all(each in ejections for each in endpoints)
    last = _last_check(endpoints)
    forced = instance.forced().get(upstream, {}).get(backend.key)
    barred = instance.barred_endpoints(upstream, backend)
    unusable = ""
    if excluded := _reason_excluded_by_operator(instance, upstream, backend, forced):
        unusable = excluded
    elif not endpoints:
        unusable = instance.dns_problem(address) or "its host name has not been resolved yet"
    elif barred.all:
        unusable = barred.reason
    elif forced == UP:
        problem = problem or "forced up on this instance only"
    elif health == Health.UNHEALTHY:
        reason = (last and last["reason"]) or "its health checks are failing"
        unusable = _append_dns_problem(reason, instance.dns_problem(address))
    elif ejected:
        [cause, *_] = [ejections[each].cause for each in endpoints]
        reason = f"ejected: {CAUSES.get(cause, cause)}"
        unusable = _append_dns_problem(reason, instance.dns_problem(address))
    if not unusable and needs_resolving(address):
        problem = _append_dns_problem(
            problem, _append_dns_problem(barred.reason, instance.dns_problem(address))
        )
    checks = endpoints.values()
    return BackendStatus(
        not unusable,
        unusable or problem,
        health,
        ejected,
        last,
        sum([each.passed for each in checks]),
        sum([each.failed for each in checks]),
        max([each.since for each in checks if each.since and each.health == health], default=None),
        min([each.down_s for each in checks], default=0.0),
    )


def _reason_excluded_by_operator(
    instance: ControllerApi, upstream: str, backend: BackendEntry, forced: str | None
) -> str:
    """Return why the config or an operator's command keeps traffic from a backend, or ""."""
    if forced == DOWN:
        return "forced down on this instance only"
    if backend.state is not State.ACTIVE and forced != UP:
        note = backend.changed.by.note
        return f"{backend.state.value}: {note}" if note else backend.state.value
    if upstream not in instance.config.upstream:  # The registry retains it for the other members.
        return "its upstream is not in this instance's config"
    return "" if backend.weight else "its weight is 0"


def _append_dns_problem(reason: str, dns_problem: str | None) -> str:
    """Append any DNS problem to a failure reason, because the backend may have moved."""
    return "; ".join(filter(None, (reason, dns_problem)))


def endpoint_dicts(
    instance: ControllerApi, upstream: str, address: str, ejected_now: Ejected
) -> list[api.Endpoint]:
    """Return the health and ejection status of each endpoint of a backend."""
    resolved = instance.resolved()  # Read once, because it can change between calls.
    endpoints = _endpoint_check_statuses(instance, upstream, address, resolved)
    ejections = ejected_now.get(upstream, {})
    addresses = endpoints_of(address, resolved, _uses_tls_for_discovered_endpoints(instance, upstream))
    return [
        {
            "address": address,
            "health": check.health.value,
            "last_check": check.last_check,
            "ejected": endpoint in ejections,
            "ejection": _ejection_dict(ejections.get(endpoint)),
        }
        for address, (endpoint, check) in zip(addresses, endpoints.items(), strict=True)
    ]


def _endpoint_check_statuses(
    instance: ControllerApi, upstream: str, address: str, resolved: Resolved
) -> dict[str, CheckStatus]:
    """Return the health check state of each of a backend's endpoints, by endpoint ID."""
    default = CheckStatus(Health.CHECKING if _has_health_check(instance, upstream) else Health.UNCHECKED)
    found = endpoint_ids_of(address, resolved, _uses_tls_for_discovered_endpoints(instance, upstream))
    return {each: instance.check_status(upstream, each) or default for each in found}


def _has_health_check(instance: ControllerApi, upstream: str) -> bool:
    configured = instance.config.upstream.get(upstream)
    return configured is not None and has_health_check(configured.health)


def _uses_tls_for_discovered_endpoints(instance: ControllerApi, upstream: str) -> bool:
    configured = instance.config.upstream.get(upstream)
    return configured is not None and configured.tls.discovered


def _best_health(checked: bool, endpoints: Mapping[str, CheckStatus]) -> str:
    if not checked:
        return Health.UNCHECKED.value
    verdicts = {check.health for check in endpoints.values()}
    best = (verdict for verdict in HEALTH_ORDER if verdict in verdicts)
    return next(best, Health.CHECKING).value  # An unresolved name has no endpoints.


def _last_check(endpoints: Mapping[str, CheckStatus]) -> api.CheckResult | None:
    """Return the most recent health check result among the endpoints."""
    checks = [check.last_check for check in endpoints.values() if check.last_check is not None]
    return max(checks, key=lambda check: check["at"], default=None)


def _ejection_dict(ejection: Ejection | None) -> api.Ejection | None:
    if ejection is None:
        return None
    left = max(0.0, ejection.until - monotonic())
    reason = CAUSES.get(ejection.cause, ejection.cause)
    return {
        "cause": ejection.cause,
        "reason": reason,
        "count": ejection.count,
        "remaining_s": round(left, 1),
    }
