"""
Marks an instance as not ready if it can reach no backend while another member can.

If no member can reach a backend, all of them stay ready (unless `instance.needs_backends` is set), so
that they never all withdraw automatically. A member that reaches only some backends also stays
ready. Otherwise one failing upstream could shift the whole load to the last member to notice.

A standby may be a sorry page, so a member that reaches only standbys withdraws too, but only while another
member reaches a first tier. That member has no reason to withdraw.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from time import monotonic
from typing import Final

from lb.admin.controller_api import ControllerApi
from lb.admin.stats.backend_status import backend_status
from lb.admin.stats.tiers import first_tiers
from lb.admin.views import upstream_entry
from lb.cluster.membership.calls import StatusReport
from lb.config.sections.schema import Config
from lb.support.aligned_timers import sleep_aligned

log = logging.getLogger(__name__)

POLL_S: Final = 1.0
# How long both conditions must hold, so that peers' reports postdate the fault.
ISOLATED_AFTER_S: Final = 8.0
CHECKED_MAX: Final = 1_000  # If this many backends are unusable, all are assumed to be.


class IsolationDetector:
    """Detects isolation. `reason` is the reason for not being ready, or "" if not isolated."""

    def __init__(
        self,
        instance: ControllerApi,
        others: Callable[[], Mapping[str, StatusReport]],
        changed: Callable[[], None],
    ) -> None:
        """`others` returns each other member's latest status."""
        self._instance = instance
        self._peer_statuses = others
        self._on_change = changed
        self._since: float | None = None
        self._first_tiers: list[str] = []
        self._standbys: set[str] = set()  # The upstreams that only `failover` leads to.
        self._tiers_source: tuple[Config | None, object] = None, None  # Their config and runtime splits.
        self.can_reach = True  # Some backend is usable, or there are no backends.
        self.can_reach_first_tier = False
        self.reason = ""

    def is_enabled(self) -> bool:
        """Whether the config lets isolation affect readiness."""
        config = self._instance.config
        return config.cluster is not None or config.instance.needs_backends

    async def run(self) -> None:
        """Check periodically, until cancelled."""
        while True:
            if self.is_enabled() or self._since is not None:
                self.check(monotonic())
            await sleep_aligned(POLL_S)

    def check(self, now: float) -> None:
        """Update the public attributes. `now` is monotonic time, in seconds."""
        before, self.reason = self.reason, ""
        self._update_tiers()
        self.can_reach_first_tier = _reaches(self._instance, self._first_tiers)
        self.can_reach = self.can_reach_first_tier or has_usable_backend(self._instance)
        if problem := self._problem():
            self._since = now if self._since is None else self._since
            if now - self._since >= ISOLATED_AFTER_S:
                self.reason = problem
        else:
            self._since = None
        if bool(before) is not bool(self.reason):
            log.warning("%s", self.reason or "ready: this instance can reach backends again")
            self._on_change()

    def _problem(self) -> str:
        """Return why this instance should withdraw if nothing changes, or ""."""
        if self.can_reach_first_tier:
            return ""
        peers = {name: status.instance for name, status in sorted(self._peer_statuses().items())}
        if not self.can_reach:
            text = "this instance cannot reach any usable backend"
            if able := [name for name, each in peers.items() if each.can_reach_backends]:
                return f"{text}, although member {able[0]} can reach some"
            return text if self._instance.config.instance.needs_backends else ""
        able = [name for name, each in peers.items() if each.can_reach_first_tier]
        if able and _reaches(self._instance, self._standbys):
            return f"this instance can reach only standbys, although member {able[0]} can reach a first tier"
        return ""

    def _update_tiers(self) -> None:
        """Sort the upstreams again if that may be necessary, because it takes a look at every route."""
        config, registry = self._instance.config, self._instance.store.registry
        if self._tiers_source[0] is not config or self._tiers_source[1] is not registry.splits:
            self._tiers_source = config, registry.splits
            first = first_tiers(config, registry)
            self._first_tiers = [name for name in config.upstream if name in first]
            self._standbys = set(config.with_tiers(first)) - first


def has_usable_backend(instance: ControllerApi) -> bool:
    """Return whether this instance has a usable backend, or has no backends at all."""
    usable = _usability(instance, instance.config.upstream)
    return next(usable, True) or any(usable)


def _reaches(instance: ControllerApi, upstreams: Iterable[str]) -> bool:
    return any(_usability(instance, upstreams))


def _usability(instance: ControllerApi, upstreams: Iterable[str]) -> Iterator[bool]:
    """Lazily yield whether each backend of these upstreams is usable."""
    backends = (
        (name, backend) for name in upstreams for backend in upstream_entry(instance, name).backends.values()
    )
    return (backend_status(instance, *each).usable for each in islice(backends, CHECKED_MAX))
