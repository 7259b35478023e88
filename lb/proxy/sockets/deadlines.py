"""
One coarse timer for all timeouts on the data path.

A timer object per request would cost more than parsing the request. Instead, each waiting object
has a `deadline` attribute (monotonic time in seconds, or `NEVER`), so resetting a timeout is an
assignment. All deadlines are scanned every `TICK_S`, so a timeout fires at most that much late.

A worker without any connection has no deadlines. Its timer then sleeps, which means that it ticks
only every `SLEEP_TICKS` intervals, until something is watched or `wake` is called.
"""

import asyncio
from collections.abc import Callable
from math import inf
from time import monotonic
from typing import Final, Protocol

from lb.support.aligned_timers import aligned_delay

TICK_S = 0.25
SLEEP_TICKS: Final = 8  # The timer sleeps after this many idle ticks, and for this many at a time.
NEVER: Final = inf


class HasDeadline(Protocol):
    """An object with a deadline. `on_deadline` must move or clear the deadline."""

    deadline: float

    def on_deadline(self, now: float) -> None:
        """Handle the expired deadline. `now` is monotonic time."""
        ...


class DeadlineTimer:
    """The watched objects of one worker. The connection limits bound their number."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self.watched: set[HasDeadline] = set()
        self._tasks: list[Callable[[float], None]] = []
        self._timer: asyncio.TimerHandle | None = None
        self._idle_ticks = 0  # Consecutive ticks with nothing watched and no call of `wake`.
        self._is_asleep = False
        self.has_slept = False  # The current tick follows a sleep, so it is not late.
        self.is_behind = False  # Requests have recently delayed the ticks. `LoadShedder` sets this.

    def watch(self, target: HasDeadline) -> None:
        """Call `target.on_deadline` whenever its deadline has passed, until it is unwatched."""
        self.watched.add(target)
        self.wake()

    def unwatch(self, target: HasDeadline) -> None:
        """Stop watching `target`, if it is watched."""
        self.watched.discard(target)

    def wake(self) -> None:
        """Tick at the full rate for a while, because the tasks have work. A sleeping timer ticks now."""
        self._idle_ticks = 0
        if self._is_asleep and self._timer is not None:
            self._timer.cancel()
            self._tick()

    def every_tick(self, task: Callable[[float], None]) -> None:
        """Call `task(now)` on every tick. An exception is logged and affects no other task."""
        self._tasks.append(task)

    def start(self) -> None:
        self._timer = self._loop.call_later(TICK_S, self._tick)

    def stop(self) -> None:
        """Stop ticking. No task runs and no deadline fires afterwards, even in a tick that has begun."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _tick(self) -> None:
        self._idle_ticks = 0 if self.watched else self._idle_ticks + 1
        self.has_slept, self._is_asleep = self._is_asleep, self._idle_ticks > SLEEP_TICKS
        delay = aligned_delay(self._loop.time(), SLEEP_TICKS * TICK_S, 0.1) if self._is_asleep else TICK_S
        self._timer = self._loop.call_later(delay, self._tick)
        now = monotonic()
        for task in self._tasks:
            self._loop.call_soon(self._run_task, task, now)
        for target in [each for each in self.watched if each.deadline <= now]:
            # Use one callback each, so that an exception is logged and affects no other object.
            self._loop.call_soon(self._fire_if_due, target, now)

    def _run_task(self, task: Callable[[float], None], now: float) -> None:
        if self._timer is not None:
            task(now)

    def _fire_if_due(self, target: HasDeadline, now: float) -> None:
        # An earlier callback may have moved it.
        if self._timer is not None and target in self.watched and target.deadline <= now:
            target.on_deadline(now)
