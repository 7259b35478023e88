"""Which workers are replaced when a stream to a worker ends."""

import asyncio
import socket
from typing import Any, cast

import pytest

from harness.waiting import async_until
from lb.control.workers import worker_links
from lb.control.workers.publisher import SnapshotPublisher
from lb.control.workers.worker_links import WorkerConnections
from lb.ipc import channel
from lb.ipc.worker_messages import FromController, HeavyClients, WorkerHello


class NoPublisher:
    """A fake publisher that records the attached workers."""

    def __init__(self) -> None:
        self.attached = asyncio.Event()

    def attach(self, *_: object) -> None:
        self.attached.set()

    def detach(self, _: int) -> None:
        self.attached.clear()


def test_heavy_clients_are_summed_over_the_workers_until_they_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    unused = cast("Any", None)
    links = WorkerConnections(unused, unused, unused, unused)
    monkeypatch.setattr(worker_links, "monotonic", lambda: 0.0)
    links._on_frame(0, unused, HeavyClients({"192.0.2.1": 500.0, "192.0.2.2": 300.0}), b"")
    links._on_frame(1, unused, HeavyClients({"192.0.2.2": 300.0}), b"")
    assert links.heavy_clients() == ["192.0.2.2", "192.0.2.1"]
    monkeypatch.setattr(worker_links, "monotonic", lambda: worker_links.HEAVY_CLIENTS_TTL_S)
    assert links.heavy_clients() == []


@pytest.mark.parametrize("closed_by", ["worker", "controller", "worker that is restarted"])
async def test_only_a_worker_that_ends_its_stream_is_replaced(
    monkeypatch: pytest.MonkeyPatch, closed_by: str
) -> None:
    """Regressions: a controller that was slow to exit, or to greet a restarted worker, had it killed."""
    monkeypatch.setattr(worker_links, "REPLACE_DELAY_S", 0.0)
    publisher, replaced = NoPublisher(), asyncio.Queue[int]()
    links = WorkerConnections(
        cast("SnapshotPublisher", publisher), cast("Any", None), replaced.put_nowait, lambda _name: None
    )
    ours, theirs = socket.socketpair()
    await links.open(3, ours)
    ended = asyncio.Event()
    worker = await channel.open_frame_stream(theirs, FromController, lambda *_: None, lambda _: ended.set())
    worker.send(WorkerHello(snapshot=0, digests={}))
    async with asyncio.timeout(30):
        await publisher.attached.wait()
        assert 3 in links
        if closed_by == "worker":
            worker.close()
            assert await replaced.get() == 3
            return
        if closed_by == "controller":
            links.close()
            await ended.wait()
        else:
            worker.close()
            ours, silent = socket.socketpair()
            await links.open(3, ours)
            await async_until(lambda: 3 not in links)
            silent.close()
        for _ in range(10):
            await asyncio.sleep(0)
        assert replaced.empty()
