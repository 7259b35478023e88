"""
Outlier ejection for one instance: workers report failures, and the controller decides for all.

The rules are in `lb.balance.outlier`. Current ejections are part of each config snapshot, so they
survive a controller restart, and workers apply them while no controller is running.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Iterator, Mapping
from operator import is_not
from typing import Any, Final

from lb.balance.outlier import Ejected, Ejection, Ejections
from lb.ipc.config_snapshot import Sources
from lb.ipc.endpoints import (
    KUBERNETES,
    BackendRow,
    backends_of,
    endpoint_ids_of,
    found_by,
    is_name,
)
from lb.ipc.worker_config import outlier_of
from lb.model import FAILING, Health, State, endpoint_id

log = logging.getLogger(__name__)

SAY_AGAIN_S: Final = 60.0  # Minimum interval between "not ejected" warnings per endpoint.
CAUSES: Final = {
    "connect": "connections to it fail",
    "reset": "it closes or resets connections",
    "timeout": "its responses time out",
    "protocol": "its responses are not valid HTTP",
    "tls": "TLS handshakes with it fail",
    "status": "it returns 502, 503 or 504",
}


class EjectionDecider:
    """
    Maintains `ejections` for the configured upstreams.

    Args:
        sources: Returns the inputs of config snapshots.
        on_change: Called when `ejections` has been replaced by a new mapping.
        now: The monotonic clock, in seconds, which the workers share.
    """

    def __init__(
        self,
        sources: Callable[[], Sources],
        on_change: Callable[[], None],
        now: Callable[[], float],
        rng: random.Random,
    ) -> None:
        self._sources = sources
        self._on_change = on_change
        self._now = now
        self._rng = rng
        self._upstreams: dict[str, Ejections] = {}
        self._seen: dict[tuple[str, str], Health] = {}  # Last health status of ejected endpoints.
        # Cache for `_pool`.
        self._pools: dict[str, tuple[tuple[object, ...], dict[str, bool]]] = {}
        self._spared: dict[tuple[str, str], float] = {}  # When "not ejected" was last logged.
        self.ejections: Ejected = {}

    def found(self, slot: int, upstream: str, address: str, cause: str) -> None:
        """Handle a worker's report of too many consecutive failures, or of a failed trial."""
        sources = self._sources()
        configured = sources.config.upstream.get(upstream)
        if configured is None or not outlier_of(configured).errors:
            return  # Outlier detection is off, so ignore any reports that were still in flight.
        ejections = self._upstreams.setdefault(upstream, Ejections())
        now = self._now()
        before = ejections.standing.get(address)
        made = ejections.eject(
            address,
            cause,
            slot,
            rule=outlier_of(configured),
            pool=self._pool(upstream, sources),
            now=now,
            rng=self._rng,
        )
        where, why = f"{upstream}/{address}", CAUSES.get(cause, cause)
        if isinstance(made, str):
            self._say_spared(
                (upstream, address), f"{where} is not ejected although {why}: {made}", now
            )
        elif made is not before:
            seconds = made.until - now
            log.warning(
                "%s is ejected for %.0f s (%s): %s",
                *(where, seconds, nth(made.times), why),
                extra={"upstream": upstream, "backend": address},
            )
            self._seen[upstream, address] = verdict_on(upstream, address, sources)
            self._show()

    def returned(self, upstream: str, address: str) -> None:
        """Handle a worker's report that an endpoint's trial request succeeded."""
        self._end(upstream, address, "it is responding again")

    def verdicts_changed(self) -> None:
        """End an ejection when the active health check turns healthy, which replaces a trial."""
        if not self.ejections:
            return
        sources = self._sources()
        for (upstream, address), before in tuple(self._seen.items()):
            verdict = verdict_on(upstream, address, sources)
            self._seen[upstream, address] = verdict
            if verdict is Health.HEALTHY and before is not Health.HEALTHY:
                self._end(upstream, address, "its health check passes again")

    def backends_changed(self) -> None:
        """Drop the state of removed endpoints, and of upstreams where ejection is now off."""
        if not self._upstreams:
            return
        sources = self._sources()
        changed = False
        for name in tuple(self._upstreams):
            configured = sources.config.upstream.get(name)
            rule = configured and outlier_of(configured)
            there = set(pool_of(name, sources)) if rule and rule.errors and rule.ejected_max else ()
            changed |= self._upstreams[name].keep(there and there | self._left_out(name, sources))
            if not there:
                del self._upstreams[name]
                self._pools.pop(name, None)
        if changed:
            self._show()

    def to_plain(self) -> dict[str, Any]:
        """Return the state for the next controller, as JSON data."""
        return {name: each.to_plain() for name, each in self._upstreams.items()}

    def restore(self, plain: Mapping[str, Any]) -> None:
        """Restore the state saved by the previous controller."""
        self._upstreams = {name: Ejections.from_plain(each) for name, each in plain.items()}
        self.ejections = self._standing()
        for name, ejections in self.ejections.items():
            # The earlier health status is unknown. Assume healthy, so that only an observed
            # transition ends an ejection.
            self._seen.update(dict.fromkeys(((name, each) for each in ejections), Health.HEALTHY))

    def _left_out(self, upstream: str, sources: Sources) -> set[str]:
        """Return ejected endpoints that DNS may list again: many servers return only a subset."""
        by_name = {
            endpoint_id("", found_by(row.address))  # The ID suffix of all endpoints of this name.
            for row in _taking(upstream, sources)
            if is_name(row.address) and not row.address.startswith(KUBERNETES)
        }
        now, standing = self._now(), self._upstreams[upstream].standing
        return {
            each
            for each, ejection in standing.items()
            if now < ejection.until and each.endswith(tuple(by_name))
        }

    def _pool(self, upstream: str, sources: Sources) -> dict[str, bool]:
        """Return `pool_of`, cached: in a total outage, thousands of reports arrive per second."""
        entry, verdicts = sources.registry.upstreams.get(upstream), sources.verdicts.get(upstream)
        made_of = sources.config.upstream[upstream], entry, sources.resolved, verdicts
        known = self._pools.get(upstream)
        if known is None or any(map(is_not, known[0], made_of)):
            known = self._pools[upstream] = made_of, pool_of(upstream, sources)
        return known[1]

    def _end(self, upstream: str, address: str, why: str) -> None:
        ejections = self._upstreams.get(upstream)
        if ejections is not None and ejections.end(address, self._now()) is not None:
            about = {"upstream": upstream, "backend": address}
            log.info("%s/%s is no longer ejected: %s", upstream, address, why, extra=about)
            self._show()

    def _show(self) -> None:
        self.ejections = self._standing()
        out = {(name, each) for name, standing in self.ejections.items() for each in standing}
        self._seen = {key: verdict for key, verdict in self._seen.items() if key in out}
        self._on_change()

    def _standing(self) -> dict[str, dict[str, Ejection]]:
        return {
            name: dict(each.standing) for name, each in self._upstreams.items() if each.standing
        }

    def _say_spared(self, key: tuple[str, str], words: str, now: float) -> None:
        """Log that an endpoint is not ejected, rate-limited because it may fail for hours."""
        for old in [old for old, at in self._spared.items() if now - at >= SAY_AGAIN_S]:
            del self._spared[old]
        if key not in self._spared:
            self._spared[key] = now
            log.warning("%s", words, extra={"upstream": key[0], "backend": key[1]})


def pool_of(upstream: str, sources: Sources) -> dict[str, bool]:
    """Map the endpoints of active, weighted backends to whether they are not failing checks."""
    return {
        address: verdict_on(upstream, address, sources) not in FAILING
        for row in _taking(upstream, sources)
        for address in endpoint_ids_of(row.address, sources.resolved)
    }


def _taking(upstream: str, sources: Sources) -> Iterator[BackendRow]:
    rows = backends_of(
        upstream, sources.config.upstream[upstream], sources.registry.upstreams.get(upstream)
    )
    return (row for row in rows if row.state == State.ACTIVE and row.weight)


def verdict_on(upstream: str, address: str, sources: Sources) -> Health:
    """Return an endpoint's health status, or UNCHECKED if it has no active health check."""
    return sources.verdicts.get(upstream, {}).get(address, Health.UNCHECKED)


def nth(times: int) -> str:
    """Describe the number of consecutive ejections."""
    return "first ejection" if times == 1 else f"{times} consecutive ejections"
