"""
Marks an instance as not ready if it can reach no backend while another member can.

If no member can reach a backend, all of them stay ready (unless `node.needs_backends` is set), so
that they never all withdraw automatically. A member that reaches only some backends also stays
ready. Otherwise one failing upstream could shift the whole load to the last member to notice.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from itertools import islice
from time import monotonic
from typing import Any, Final

from lb.admin.backend_status import look_at
from lb.admin.controller_api import Instance
from lb.admin.reads import entry_of

log = logging.getLogger(__name__)

LOOK_S: Final = 1.0
# How long both conditions must hold, so that peers' reports postdate the fault.
AFTER_S: Final = 8.0
LOOKED_AT_MAX: Final = 1_000  # If this many backends are unusable, all are assumed to be.


class Isolation:
    """Detects isolation. `why` is the reason for not being ready, or "" if not isolated."""

    def __init__(
        self,
        instance: Instance,
        others: Callable[[], Mapping[str, Mapping[str, Any]]],
        changed: Callable[[], None],
    ) -> None:
        """`others` returns each other member's latest status, which includes its `told` fields."""
        self._instance = instance
        self._others = others
        self._changed = changed
        self._since: float | None = None
        self.reaches = True  # Some backend is usable, or there are no backends.
        self.why = ""

    async def run(self) -> None:
        """Check periodically, until cancelled."""
        while True:
            self.look(monotonic())
            await asyncio.sleep(LOOK_S)

    def told(self) -> dict[str, Any]:
        """Return the status fields to share with other members."""
        return {"reaches": self.reaches}

    def look(self, now: float) -> None:
        """Update `reaches` and `why`. `now` is monotonic time, in seconds."""
        before, self.why = self.why, ""
        self.reaches = reaches_any(self._instance)
        able = sorted(name for name, said in self._others().items() if said.get("reaches"))
        if self.reaches or not (able or self._instance.config.node.needs_backends):
            self._since = None
        else:
            self._since = now if self._since is None else self._since
            if now - self._since >= AFTER_S:
                others = f", although member {able[0]} can reach some" if able else ""
                self.why = f"this instance cannot reach any usable backend{others}"
        if bool(before) is not bool(self.why):
            log.warning("%s", self.why or "ready: this instance can reach backends again")
            self._changed()


def reaches_any(instance: Instance) -> bool:
    """Return whether this instance has a usable backend, or has no backends at all."""
    backends = (
        (name, backend)
        for name in instance.config.upstream
        for backend in entry_of(instance, name).backends.values()
    )
    usable = (look_at(instance, *each).usable for each in islice(backends, LOOKED_AT_MAX))
    return next(usable, True) or any(usable)
