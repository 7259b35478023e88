"""
What a worker does about outliers: it tells the controller, which decides for the instance.

While there is no controller it decides by itself, and tells the next one.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable
from time import monotonic
from typing import TYPE_CHECKING, Any, Final

from lb.balance.outlier import Ejection, Ejections

if TYPE_CHECKING:
    from lb.proxy.backends.upstream import LiveUpstream

log = logging.getLogger(__name__)

UNREPORTED_MAX: Final = 1024  # what was decided without a controller, and no other has been told

Report = Callable[..., None]


class EjectionReporter:
    """Passes on what answers show of endpoints; keeps ejections only while nobody else does."""

    def __init__(self, slot: int, rng: random.Random) -> None:
        self.slot = slot
        self._rng = rng
        self._report: Report | None = None
        self._alone: dict[str, Ejections] = {}
        self._unreported: dict[tuple[str, str], dict[str, Any]] = {}

    def attach(self, report: Report) -> None:
        """A controller is there: tell it what was decided without one."""
        self._report = report
        unreported, self._unreported = self._unreported, {}
        self._alone.clear()
        for (upstream, address), fields in unreported.items():
            report(upstream=upstream, address=address, **fields)

    def detach(self) -> None:
        """The controller is gone."""
        self._report = None

    def found(self, upstream: LiveUpstream, address: str, cause: str) -> None:
        """An endpoint failed too often in a row, or in its trial."""
        if self._report is not None:
            self._report("outlier", upstream=upstream.name, address=address, cause=cause)
            return
        ejections = self._ejections(upstream)
        now = monotonic()
        before = ejections.standing.get(address)
        made = ejections.eject(
            address,
            cause,
            self.slot,
            rule=upstream.rule,
            pool=upstream.pool(),
            now=now,
            rng=self._rng,
        )
        if isinstance(made, Ejection) and made is not before:
            log.warning(
                "%s/%s is ejected for %.0f s, last failure: %s (by this worker only, because the "
                "controller is down)",
                *(upstream.name, address, made.until - now, cause),
                extra={"upstream": upstream.name, "backend": address},
            )
            self._note(upstream, address, ejections, kind="outlier", cause=cause)

    def returned(self, upstream: LiveUpstream, address: str) -> None:
        """An endpoint that was out has answered well in its trial."""
        if self._report is not None:
            self._report("returned", upstream=upstream.name, address=address)
            return
        ejections = self._ejections(upstream)
        if ejections.end(address, monotonic()) is not None:
            about = {"upstream": upstream.name, "backend": address}
            log.info(
                "%s/%s is no longer ejected: it is responding again",
                upstream.name,
                address,
                extra=about,
            )
            self._note(upstream, address, ejections, kind="returned")

    def _ejections(self, upstream: LiveUpstream) -> Ejections:
        ejections = self._alone.get(upstream.name)
        if ejections is None:
            ejections = self._alone[upstream.name] = Ejections()
            ejections.standing.update(upstream.ejections)
        return ejections

    def _note(
        self, upstream: LiveUpstream, address: str, ejections: Ejections, **fields: Any
    ) -> None:
        key = (upstream.name, address)
        if key in self._unreported or len(self._unreported) < UNREPORTED_MAX:
            self._unreported[key] = fields
        upstream.eject(dict(ejections.standing))
