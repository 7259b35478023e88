"""The maximum age of a long-lived connection, after which its client can move to another server."""

import random
from collections.abc import Callable
from time import monotonic
from typing import Final

from lb.proxy.sockets.deadlines import DeadlineTimer

JITTER: Final = 0.2  # Clients that connected together must not reconnect together.


class AgeLimit:
    """Calls `on_expiry` at every tick from `seconds` after now, less some jitter, until it is cancelled."""

    __slots__ = ("_on_expiry", "_timer", "deadline")

    def __init__(
        self, seconds: float, on_expiry: Callable[[float], None], timer: DeadlineTimer, rng: random.Random
    ) -> None:
        self.deadline = monotonic() + seconds * (1 - JITTER * rng.random())
        self._on_expiry = on_expiry
        self._timer = timer
        timer.watch(self)

    def on_deadline(self, now: float) -> None:
        self._on_expiry(now)

    def cancel(self) -> None:
        """Stop the calls. The owner must also drop this object, which refers to it."""
        self._timer.unwatch(self)
