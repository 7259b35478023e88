"""The deadline timer sleeps while a worker has no connections, and wakes up for the first one."""

import asyncio

from lb.proxy.sockets.deadlines import NEVER, SLEEP_TICKS, TICK_S, DeadlineTimer
from simulator.virtual_loop import pass_time, run_virtually


class Connection:
    deadline = NEVER

    def on_deadline(self, now: float) -> None:
        self.deadline = NEVER


async def sleeping_timer() -> tuple[DeadlineTimer, list[bool]]:
    """Return a timer that is asleep, and the value of `has_slept` at each of its later ticks."""
    timer = DeadlineTimer(asyncio.get_running_loop())
    ticks: list[bool] = []
    timer.every_tick(lambda now: ticks.append(timer.has_slept))
    timer.start()
    await pass_time(10.1)
    ticks.clear()
    return timer, ticks


def test_timer_without_connections_ticks_rarely() -> None:
    async def check() -> None:
        _, ticks = await sleeping_timer()
        await pass_time(10 * SLEEP_TICKS * TICK_S)
        assert ticks == [True] * 10

    run_virtually(check())


def test_timer_ticks_at_once_and_at_the_full_rate_while_anything_is_watched() -> None:
    async def check() -> None:
        timer, ticks = await sleeping_timer()
        connection = Connection()
        timer.watch(connection)
        await pass_time(40.5 * TICK_S)
        assert ticks == [True] + [False] * 40
        timer.unwatch(connection)
        ticks.clear()
        await pass_time(SLEEP_TICKS * TICK_S)  # These ticks flush the connection's logs and metrics.
        assert ticks == [False] * SLEEP_TICKS

    run_virtually(check())


def test_stopped_timer_does_not_wake_up() -> None:
    async def check() -> None:
        timer, ticks = await sleeping_timer()
        timer.stop()
        timer.wake()
        await pass_time(10.0)
        assert ticks == []

    run_virtually(check())


def test_stop_also_ends_a_tick_that_has_begun() -> None:
    """A task that ran after the stop would use the shared memory that its worker has released."""

    async def check() -> None:
        timer, ticks = await sleeping_timer()
        connection = Connection()
        connection.deadline = 0.0
        timer.watch(connection)  # This begins a tick.

        timer.stop()

        await pass_time(TICK_S)
        assert (ticks, connection.deadline) == ([], 0.0)

    run_virtually(check())
