"""`lb docker` stops even if one of its tasks misses a cancellation."""

import asyncio
from contextlib import suppress

from lb.cli.traffic.docker import cancel_until_done


async def test_task_that_misses_a_cancellation_is_cancelled_again() -> None:
    started = asyncio.Event()

    async def miss_one_cancellation() -> None:
        started.set()
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        await asyncio.Event().wait()

    task = asyncio.create_task(miss_one_cancellation())
    await started.wait()

    await cancel_until_done([task])

    assert task.cancelled()
