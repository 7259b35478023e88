"""Choosing memory or disk to buffer data for slow clients, within limits."""

import asyncio
from functools import partial
from math import nextafter
from time import monotonic
from types import SimpleNamespace
from typing import Any

import pytest

from harness.waiting import async_until
from lb.model import Buffer
from lb.proxy.bodies.buffer_store import (
    SLOW_AFTER_S,
    SLOW_BYTES_PER_S,
    WAITING_FILES_MAX,
    BodyBufferQueue,
    BufferBudget,
    ByteCounts,
    StorageTier,
    choose_storage_tier,
)
from lb.proxy.exchanges.buffer import create_buffer_store

NONE = ByteCounts(0, 0)


@pytest.mark.parametrize(
    ("held", "all_held", "on_disk", "place"),
    [
        (NONE, NONE, False, StorageTier.MEMORY),
        (ByteCounts(9, 0), ByteCounts(99, 0), False, StorageTier.MEMORY),
        (ByteCounts(10, 0), ByteCounts(10, 0), False, StorageTier.DISK),  # its own memory allowance is full
        (NONE, ByteCounts(100, 0), False, StorageTier.DISK),  # the worker's memory allowance is full
        (ByteCounts(5, 5), ByteCounts(5, 5), True, StorageTier.DISK),  # order is kept
        (ByteCounts(10, 20), ByteCounts(10, 20), True, StorageTier.NOWHERE),
        # new data must not overtake data on disk
        (ByteCounts(5, 20), ByteCounts(5, 20), True, StorageTier.NOWHERE),
        (ByteCounts(10, 5), ByteCounts(10, 200), True, StorageTier.NOWHERE),  # the worker's disk is full
        (NONE, ByteCounts(100, 200), False, StorageTier.NOWHERE),
    ],
)
def test_next_buffer_medium_is_chosen_by_limits(
    held: ByteCounts, all_held: ByteCounts, on_disk: bool, place: StorageTier
) -> None:
    allowed, all_allowed = ByteCounts(10, 20), ByteCounts(100, 200)
    assert choose_storage_tier(held, allowed, all_held, all_allowed, on_disk=on_disk) is place


@pytest.mark.parametrize("limits", [ByteCounts(100, 0), ByteCounts(0, 100)], ids=["memory", "disk"])
def test_one_client_leaves_room_for_another(limits: ByteCounts) -> None:
    async def fill() -> None:
        budget = BufferBudget(asyncio.get_running_loop(), 1)
        budget.limits = ByteCounts(limits.memory * 10, limits.disk * 10)
        *greedy, other = [
            BodyBufferQueue(budget, client, limits, lambda: None, lambda: None, replayable=True)
            for client in "a" * 20 + "b"
        ]
        for queue in greedy:
            if not queue.is_full:
                queue.add(bytes(100))

        assert sum(queue.total for queue in greedy) == 500
        assert not other.is_full

        for queue in (*greedy, other):
            queue.close()
        assert not budget.clients
        await async_until(lambda: not budget.files)
        budget.close()

    asyncio.run(fill())


@pytest.mark.parametrize(
    ("count", "disk", "is_full", "is_over_share"),
    [
        pytest.param(128, 10_000, False, False, id="every stream of an HTTP/2 connection"),
        pytest.param(WAITING_FILES_MAX, 20 * WAITING_FILES_MAX, True, False, id="a few large downloads"),
        pytest.param(100, 2_000, True, True, id="many downloads that fill the share of the disk"),
    ],
)
def test_a_client_exceeds_its_share_only_with_many_bodies_that_do_not_fit(
    *, count: int, disk: int, is_full: bool, is_over_share: bool
) -> None:
    async def fill() -> None:
        budget = BufferBudget(asyncio.get_running_loop(), 1)
        budget.limits = ByteCounts(0, disk)
        queues = [
            BodyBufferQueue(budget, "a", ByteCounts(1, 1_000), lambda: None, lambda: None, replayable=False)
            for _ in range(count)
        ]
        for queue in queues:
            queue.add(bytes(10))
        queues[-1].add(bytes(10))
        found = budget.files, queues[-1].is_full, queues[-1].is_over_share

        for queue in queues:
            queue.close()
        await async_until(lambda: not budget.files)
        budget.close()
        assert found == (count, is_full, is_over_share)

    asyncio.run(fill())


@pytest.mark.parametrize(("count", "is_over_share"), [(2, False), (20, True)])
def test_a_large_upload_does_not_let_many_responses_wait(*, count: int, is_over_share: bool) -> None:
    async def fill() -> None:
        budget = BufferBudget(asyncio.get_running_loop(), 1)
        budget.limits = ByteCounts(0, 1_000)
        upload, *responses = [
            BodyBufferQueue(budget, "a", ByteCounts(1, 1_000), lambda: None, lambda: None, replayable=False)
            for _ in range(1 + count)
        ]
        upload.add(bytes(500))
        found = budget.files, responses[-1].is_full, responses[-1].is_over_share

        for queue in (upload, *responses):
            queue.close()
        await async_until(lambda: not budget.files)
        budget.close()
        assert found == (1, True, is_over_share)

    asyncio.run(fill())


@pytest.mark.parametrize(
    ("upload_size", "response_size", "is_over_share"), [(480, 50, True), (500, 1, True), (100, 800, False)]
)
def test_no_response_waits_for_a_share_that_uploads_fill(
    *, upload_size: int, response_size: int, is_over_share: bool
) -> None:
    async def fill() -> None:
        budget = BufferBudget(asyncio.get_running_loop(), 1)
        budget.limits = ByteCounts(0, 1_000)
        upload, response = [
            BodyBufferQueue(budget, "a", ByteCounts(1, 1_000), lambda: None, lambda: None, replayable=each)
            for each in (True, False)
        ]
        upload.add(bytes(upload_size))
        response.add(bytes(response_size))
        found = response.is_full, response.is_over_share

        for queue in (upload, response):
            queue.close()
        await async_until(lambda: not budget.files)
        budget.close()
        assert found == (True, is_over_share)

    asyncio.run(fill())


@pytest.mark.pure_only("replaces the request of a compiled module")
@pytest.mark.parametrize(("uploader", "room"), [("192.0.2.1", 500), ("192.0.2.2", 750)])
def test_a_large_download_from_a_script_leaves_room_for_uploads(uploader: str, room: int) -> None:
    def full_store(budget: BufferBudget, client: str, *, is_upload: bool) -> BodyBufferQueue:
        worker, info = SimpleNamespace(buffers=budget), SimpleNamespace(address=client)
        exchange: Any = SimpleNamespace(worker=worker, client_info=info, script="index.php")
        store = create_buffer_store(exchange, Buffer(disk=1_000), 1, lambda: None, replayable=is_upload)
        while not store.is_full:
            store.add(bytes(50))
        return store

    async def fill() -> None:
        budget = BufferBudget(asyncio.get_running_loop(), 1)
        budget.limits = ByteCounts(0, 1_000)
        download = full_store(budget, "192.0.2.1", is_upload=False)
        upload = full_store(budget, uploader, is_upload=True)
        found = upload.total, download.is_over_share

        for queue in (download, upload):
            queue.close()
        await async_until(lambda: not budget.files)
        budget.close()
        assert found == (room, False)

    asyncio.run(fill())


@pytest.mark.parametrize(
    ("workers", "body_gib", "budget_gib"), [(1, 1, 4), (4, 1, 2), (64, 0, 2), (8, 10, 20)]
)
def test_the_disk_budget_holds_two_of_the_largest_bodies(
    workers: int, body_gib: int, budget_gib: int
) -> None:
    async def disk_budget() -> int:
        budget = BufferBudget(asyncio.get_running_loop(), workers)
        budget.configure(100 * 1024**3)  # An earlier config must have no lasting effect.
        budget.configure(body_gib * 1024**3)
        budget.close()
        return budget.limits.disk

    assert asyncio.run(disk_budget()) == budget_gib * 1024**3


@pytest.mark.parametrize(
    ("waiting", "age_s", "expected"),
    [
        pytest.param("small", 0, [], id="new bodies"),
        pytest.param("small", 5, ["large", "small"], id="the largest slow one first"),
        pytest.param("large", 5, ["large"], id="never for a client that holds more"),
        pytest.param("small", 11, ["upload", "large", "small"], id="a stall after a fast start"),
    ],
)
def test_only_slow_bodies_are_evicted(waiting: str, age_s: float, expected: list[str]) -> None:
    evicted: list[str] = []

    async def fill() -> None:
        budget, queues = BufferBudget(asyncio.get_running_loop(), 1), {}
        for name, size in (("small", 10), ("large", 20), ("upload", 200 * SLOW_BYTES_PER_S)):
            queue = queues[name] = BodyBufferQueue(
                budget, name, ByteCounts(1, 2**30), lambda: None, lambda: None, replayable=name == "upload"
            )
            queue.on_evicted = partial(evicted.append, name)
            queue.add(bytes(size))
        budget.limits.disk = budget.used.disk
        for _ in queues:
            queues[waiting].evict_slow_body(monotonic() + age_s)

        for queue in queues.values():
            queue.close()
        await async_until(lambda: not budget.files)
        budget.close()

    asyncio.run(fill())

    assert evicted == expected


def test_a_download_is_judged_from_when_its_client_falls_behind() -> None:
    async def check() -> None:
        budget = BufferBudget(asyncio.get_running_loop(), 1)
        queue = BodyBufferQueue(budget, "a", ByteCounts(100, 0), lambda: None, lambda: None, replayable=False)
        queue.on_evicted = queue.close
        before_first_byte = monotonic()
        queue.add(b"The earlier bytes went straight to the client.")

        assert not queue.evict_slow_body(nextafter(before_first_byte + SLOW_AFTER_S, 0))
        assert queue.evict_slow_body(monotonic() + SLOW_AFTER_S)
        budget.close()

    asyncio.run(check())
