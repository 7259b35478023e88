"""Delays the bare 503 responses of an overloaded worker, so that they share a write with other frames."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from lb.proxy.sockets.deadlines import NEVER, DeadlineTimer

REJECTION_DELAY_S = 0.5  # The first tick after this time writes the responses.
DELAYED_REJECTIONS_MAX: Final = 16  # Each occupies one of the client's streams, so this many are written.


class UnwrittenRejections:
    """
    The bare 503 responses that one connection has encoded since its last write.

    Encrypting and writing a single response is the largest avoidable cost of a rejection
    (docs/decisions/0115). The frames stay in the connection's output, so their order does not change.
    """

    __slots__ = ("_count", "_deadlines", "_size", "_write", "deadline")

    def __init__(self, deadlines: DeadlineTimer, write: Callable[[], None], now: float) -> None:
        """Call `write` once the delay has passed from monotonic time `now`, unless `cancel` comes first."""
        self.deadline = now + REJECTION_DELAY_S
        self._deadlines = deadlines
        self._write = write
        self._count = 0
        self._size = 0
        deadlines.watch(self)

    def add(self, size: int) -> None:
        """Count a response whose frame has `size` bytes."""
        self._count += 1
        self._size += size

    def can_wait(self, unsent_bytes: int) -> bool:
        """Return whether these responses are few, and make up all of the connection's `unsent_bytes`."""
        return unsent_bytes == self._size and self._count < DELAYED_REJECTIONS_MAX

    def cancel(self) -> None:
        """Stop waiting, because the connection has written its frames or is closed."""
        self._deadlines.unwatch(self)

    def on_deadline(self, now: float) -> None:
        self.deadline = NEVER
        self._write()
