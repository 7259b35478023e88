"""
An instance that reaches no backend at all, though others do, is better left alone by clients.

Only then does it say that it is not ready. Where nobody reaches any, all go on as before: no member
may ever make all of them go by itself. And a member that lacks some backends, but not all, stays:
else a single bad upstream could leave the whole load to whoever sees it last.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from itertools import islice
from time import monotonic
from typing import Any, Final

from lb.control.admin.instance import Instance
from lb.control.admin.reads import entry_of
from lb.control.admin.seen import look_at

log = logging.getLogger(__name__)

LOOK_S: Final = 1.0
AFTER_S: Final = 8.0  # Of both: by then what others say is newer than our own trouble.
LOOKED_AT_MAX: Final = 1_000  # Backends; where so many are out, all are.


class Isolation:
    """Looks whether that is so, and says `why` no client should come here; nothing if they may."""

    def __init__(
        self,
        instance: Instance,
        others: Callable[[], Mapping[str, Mapping[str, Any]]],
        changed: Callable[[], None],
    ) -> None:
        """`others`: what the other members say of themselves, each with what is `told` here."""
        self._instance = instance
        self._others = others
        self._changed = changed
        self._since: float | None = None
        self.reaches = True  # some backend, or there is none to reach
        self.why = ""

    async def run(self) -> None:
        """Look again and again."""
        while True:
            self.look(monotonic())
            await asyncio.sleep(LOOK_S)

    def told(self) -> dict[str, Any]:
        """Return what other members are to know."""
        return {"reaches": self.reaches}

    def look(self, now: float) -> None:
        """See how it is now."""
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
    """Whether any backend is usable from here, or there is none that could be."""
    backends = (
        (name, backend)
        for name in instance.config.upstream
        for backend in entry_of(instance, name).backends.values()
    )
    usable = (look_at(instance, *each).usable for each in islice(backends, LOOKED_AT_MAX))
    return next(usable, True) or any(usable)
