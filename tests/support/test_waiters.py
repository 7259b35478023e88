"""A wait ends when its condition is true, at its timeout, or when the waiters are closed."""

import asyncio

import pytest

from harness.waiting import async_until
from lb.support.waiters import Waiters


async def test_notification_ends_only_the_waits_whose_conditions_are_true() -> None:
    waiters, done = Waiters(), set[str]()
    first = asyncio.create_task(waiters.wait_until(lambda: "first" in done, None))
    second = asyncio.create_task(waiters.wait_until(lambda: "second" in done, None))
    await async_until(lambda: waiters.count == 2)

    done.add("first")
    waiters.notify()
    waiters.notify()

    assert await first
    await async_until(lambda: waiters.count == 1)
    second.cancel()
    await asyncio.wait({second})
    assert (second.cancelled(), waiters.count) == (True, 0)


@pytest.mark.parametrize("at_timeout", [False, True])
async def test_condition_is_checked_again_at_the_timeout(at_timeout: bool) -> None:
    waiters, results = Waiters(), [at_timeout, False]

    assert await waiters.wait_until(results.pop, 0.001) is at_timeout
    assert waiters.count == 0


async def test_closing_ends_current_and_later_waits() -> None:
    waiters = Waiters()
    waiting = asyncio.create_task(waiters.wait_until(lambda: False, None))
    await async_until(lambda: waiters.count == 1)

    waiters.close()

    assert not await waiting
    assert not await waiters.wait_until(lambda: False, None)


async def test_error_in_a_condition_reaches_the_waiting_task_and_not_the_notifier() -> None:
    waiters, state = Waiters(), {"ready": False}
    waiting = asyncio.create_task(waiters.wait_until(lambda: state["ready"], None))
    await async_until(lambda: waiters.count == 1)

    state.clear()
    waiters.notify()

    with pytest.raises(KeyError):
        await waiting
