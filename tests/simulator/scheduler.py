"""
Virtual time: an event queue, and a separate random stream for each component.

Streams are derived by name, so that an extra draw in one component does not affect the others.
"""

import heapq
import random
from collections.abc import Callable
from typing import Any

MS = 1_000  # The unit of time is the microsecond.
SECOND = 1_000_000


class EventQueue:
    """The event queue. Events due at the same time run in the order they were scheduled."""

    def __init__(self) -> None:
        self.now = 0
        self.events = 0
        self._set = 0
        self._heap: list[tuple[int, int, Callable[..., None], tuple[Any, ...]]] = []

    def after(self, delay: int, act: Callable[..., None], *args: Any) -> None:
        """
        Schedule `act` in `delay` microseconds. It cannot be cancelled, so it must check itself.
        """
        self._set += 1
        heapq.heappush(self._heap, (self.now + delay, self._set, act, args))

    def at(self, when: int, act: Callable[..., None], *args: Any) -> None:
        """Schedule `act` at time `when`, or now if that has passed."""
        self.after(max(when - self.now, 0), act, *args)

    def step(self) -> bool:
        """Run the next event. Return False if there is none."""
        if not self._heap:
            return False
        self.now, _, act, args = heapq.heappop(self._heap)
        self.events += 1
        act(*args)
        return True


def stream(seed: int, name: str) -> random.Random:
    """Return a component's random stream. String seeds give the same stream in every process."""
    return random.Random(f"{seed}/{name}")
