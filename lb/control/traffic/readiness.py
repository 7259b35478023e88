"""
Marks an instance as not ready if it can reach no backend while another member can.

If no member can reach a backend, all of them stay ready (unless `instance.needs_backends` is set), so
that they never all withdraw automatically. A member that reaches only some backends also stays
ready. Otherwise one failing upstream could shift the whole load to the last member to notice.
"""

import logging
from collections.abc import Callable, Mapping
from itertools import islice
from time import monotonic
from typing import Final

from lb.admin.controller_api import ControllerApi
from lb.admin.stats.backend_status import backend_status
from lb.admin.views import upstream_entry
from lb.cluster.membership.calls import StatusReport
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
        self.can_reach = True  # Some backend is usable, or there are no backends.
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
        """Update `can_reach` and `reason`. `now` is monotonic time, in seconds."""
        before, self.reason = self.reason, ""
        self.can_reach = has_usable_backend(self._instance)
        able = sorted(
            name for name, status in self._peer_statuses().items() if status.instance.can_reach_backends
        )
        if self.can_reach or not (able or self._instance.config.instance.needs_backends):
            self._since = None
        else:
            self._since = now if self._since is None else self._since
            if now - self._since >= ISOLATED_AFTER_S:
                others = f", although member {able[0]} can reach some" if able else ""
                self.reason = f"this instance cannot reach any usable backend{others}"
        if bool(before) is not bool(self.reason):
            log.warning("%s", self.reason or "ready: this instance can reach backends again")
            self._on_change()


def has_usable_backend(instance: ControllerApi) -> bool:
    """Return whether this instance has a usable backend, or has no backends at all."""
    backends = (
        (name, backend)
        for name in instance.config.upstream
        for backend in upstream_entry(instance, name).backends.values()
    )
    usable = (backend_status(instance, *each).usable for each in islice(backends, CHECKED_MAX))
    return next(usable, True) or any(usable)
