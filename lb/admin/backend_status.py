"""
A backend's status on this instance: whether it receives new requests and, if not, why.

`lb status`, `lb upstream show`, `lb top`, the dashboard and the metrics all use `look_at`, so that
they never contradict each other.
"""

from __future__ import annotations

from collections.abc import Mapping
from time import monotonic
from typing import Any, NamedTuple

from lb.admin.controller_api import Instance
from lb.balance.outlier import Ejection
from lb.health.ejections import CAUSES
from lb.health.overrides import DOWN, UP
from lb.health.prober import Check
from lb.ipc.endpoints import Resolved, endpoint_ids_of, endpoints_of, is_name
from lb.ipc.worker_config import is_checked
from lb.model import Health, State
from lb.registry import BackendEntry

# Best first. A backend is as healthy as its healthiest endpoint.
HEALTH_ORDER = (Health.HEALTHY, Health.CHECKING, Health.UNHEALTHY)


class Seen(NamedTuple):
    """
    A backend's status on this instance. `since` is when it entered its current health state.

    `why` is the reason that it is unusable or, for a usable backend, an optional warning.
    """

    usable: bool
    why: str
    health: str
    ejected: bool
    last: Mapping[str, Any] | None
    passed: int
    failed: int
    since: float | None
    down_s: float

    def to_plain(self) -> dict[str, Any]:
        """Return the status fields for the dashboard."""
        last = self.last
        return {
            "usable": self.usable,
            "reason": self.why,
            "health": self.health,
            "ejected": self.ejected,
            "check": None if last is None else {"ok": last["ok"], "reason": last["reason"]},
            "since": self.since,
            "down_s": round(self.down_s, 1),
        }


def look_at(instance: Instance, upstream: str, backend: BackendEntry, trouble: str = "") -> Seen:
    """
    Compute a backend's status. This must be fast, because it runs for thousands of backends.

    `trouble` describes recent failures or slowness seen by the workers; see `Recent.troubled`.
    """
    address = backend.address
    endpoints = _endpoints(instance, upstream, address, instance.resolved())
    health = _health(_checked(instance, upstream), endpoints)
    ejections = instance.ejected().get(upstream, {})
    ejected = bool(ejections) and bool(endpoints) and all(each in ejections for each in endpoints)
    last = _last_check(endpoints)
    forced = instance.forced().get(upstream, {}).get(backend.key)
    barred = instance.barred(upstream, backend)
    out = ""
    if forced == DOWN:
        out = "forced down on this instance only"
    elif backend.state is not State.ACTIVE and forced != UP:
        note = backend.changed.by.note
        out = f"{backend.state.value}: {note}" if note else backend.state.value
    elif not backend.weight:
        out = "its weight is 0"
    elif not endpoints:
        out = instance.name_trouble(address) or "its host name has not been resolved yet"
    elif barred.all:
        out = barred.why
    elif forced == UP:
        trouble = trouble or "forced up on this instance only"
    elif health == Health.UNHEALTHY:
        why = str((last or {}).get("reason") or "its health checks are failing")
        out = _both(why, instance.name_trouble(address))
    elif ejected:
        [cause, *_] = [ejections[each].cause for each in endpoints]
        why = f"ejected: {CAUSES.get(cause, cause)}"
        out = _both(why, instance.name_trouble(address))
    if not out and is_name(address):
        trouble = _both(trouble, barred.why or instance.name_trouble(address))
    checks = endpoints.values()
    return Seen(
        not out,
        out or trouble,
        health,
        ejected,
        last,
        sum([each.passed for each in checks]),
        sum([each.failed for each in checks]),
        max([each.since for each in checks if each.since and each.verdict == health], default=None),
        min([each.down_s for each in checks], default=0.0),
    )


def _both(why: str, of_name: str | None) -> str:
    """Append any DNS problem to a failure reason, because the backend may have moved."""
    return "; ".join(filter(None, (why, of_name)))


def endpoints_as_plain(instance: Instance, upstream: str, address: str) -> list[dict[str, Any]]:
    """Return the health and ejection status of each endpoint of a backend."""
    resolved = instance.resolved()  # Read once, because it can change between calls.
    endpoints = _endpoints(instance, upstream, address, resolved)
    ejections = instance.ejected().get(upstream, {})
    return [
        {
            "address": address,
            "health": check.verdict.value,
            "last_check": None if check.last_check is None else dict(check.last_check),
            "ejected": endpoint in ejections,
            "ejection": _plain_ejection(ejections.get(endpoint)),
        }
        for address, (endpoint, check) in zip(
            endpoints_of(address, resolved), endpoints.items(), strict=True
        )
    ]


def _endpoints(
    instance: Instance, upstream: str, address: str, resolved: Resolved
) -> dict[str, Check]:
    """Return the health check state of each of a backend's endpoints, by endpoint ID."""
    default = Check(Health.CHECKING if _checked(instance, upstream) else Health.UNCHECKED)
    found = endpoint_ids_of(address, resolved)
    return {each: instance.check(upstream, each) or default for each in found}


def _checked(instance: Instance, upstream: str) -> bool:
    configured = instance.config.upstream.get(upstream)
    return configured is not None and is_checked(configured.health)


def _health(checked: bool, endpoints: Mapping[str, Check]) -> str:
    if not checked:
        return Health.UNCHECKED.value
    verdicts = {check.verdict for check in endpoints.values()}
    best = (verdict for verdict in HEALTH_ORDER if verdict in verdicts)
    return next(best, Health.CHECKING).value  # An unresolved name has no endpoints.


def _last_check(endpoints: Mapping[str, Check]) -> dict[str, Any] | None:
    """Return the most recent health check result among the endpoints."""
    checks = [check.last_check for check in endpoints.values() if check.last_check is not None]
    return dict(max(checks, key=lambda check: float(check["at"]))) if checks else None


def _plain_ejection(ejection: Ejection | None) -> dict[str, Any] | None:
    if ejection is None:
        return None
    left = max(0.0, ejection.until - monotonic())
    why = CAUSES.get(ejection.cause, ejection.cause)
    return {
        "cause": ejection.cause,
        "reason": why,
        "times": ejection.times,
        "seconds_left": round(left, 1),
    }
