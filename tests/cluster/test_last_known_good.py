"""The last good registry, used without a cluster, is saved promptly but not continuously."""

import asyncio
import errno
import threading
import time
from pathlib import Path

import pytest

from harness.registries import new_registry
from lb.cluster.log import last_known_good
from lb.cluster.log.last_known_good import LastGoodFile
from lb.storage.atomic_file import AtomicFileIo
from lb.storage.data_dir import LAST_GOOD_FILE


class SlowDisk(AtomicFileIo):
    """A slow disk, which stands for serializing a large registry."""

    def __init__(self) -> None:
        super().__init__()
        self.written = 0

    def replace(self, path: Path, data: bytes) -> None:
        threading.Event().wait(0.05)
        super().replace(path, data)
        self.written += 1


@pytest.mark.parametrize(("costs", "writes"), [(0.0, 3), (20.0, 2)])
async def test_slower_writes_happen_less_often(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, costs: float, writes: int
) -> None:
    monkeypatch.setattr(last_known_good, "WRITE_DELAY_S", 0.01)
    monkeypatch.setattr(last_known_good, "WRITE_COST_FACTOR", costs)
    disk = SlowDisk()
    last_good = LastGoodFile(tmp_path, disk)
    began = time.monotonic()
    revision = 0
    while disk.written < writes:
        revision += 1
        last_good.schedule_write(new_registry("g", revision=revision))
        await asyncio.sleep(0)
    if costs:
        # The first write took at least 50 ms, so the second waits 20 times as long.
        assert time.monotonic() - began >= 1.0
    else:
        assert last_good._delay_s == 0.01  # A busy machine could exceed any limit on the elapsed time.
    await last_good.close()
    read = LastGoodFile(tmp_path).read()
    assert read is not None
    assert read.revision == revision
    assert (tmp_path / LAST_GOOD_FILE).exists()


async def test_write_is_retried_when_disk_space_returns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The next change may be months away, and the log may be lost before then."""
    monkeypatch.setattr(last_known_good, "WRITE_DELAY_S", 0.01)
    disk, refused = AtomicFileIo(), asyncio.Event()
    loop = asyncio.get_running_loop()
    last_good = LastGoodFile(tmp_path, disk)
    with monkeypatch.context() as patch:

        def full(*_: object) -> None:
            loop.call_soon_threadsafe(refused.set)
            raise OSError(errno.ENOSPC, "no room")

        patch.setattr(disk, "replace", full)
        last_good.schedule_write(new_registry("g", revision=7))
        await asyncio.wait_for(refused.wait(), 10)
    async with asyncio.timeout(10):
        while not (tmp_path / LAST_GOOD_FILE).exists():  # noqa: ASYNC110
            await asyncio.sleep(0)
    await last_good.close()


def stored_revision(directory: Path) -> int | None:
    registry = LastGoodFile(directory).read()
    return registry and registry.revision


async def test_awaited_revision_is_written_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """That holds even if it arrives during another write, and its callers share one."""
    monkeypatch.setattr(last_known_good, "WRITE_DELAY_S", 3600.0)
    monkeypatch.setattr(last_known_good, "WRITE_DELAY_MAX_S", 3600.0)
    disk = SlowDisk()
    last_good = LastGoodFile(tmp_path, disk)
    last_good.schedule_write(new_registry("g", revision=1))
    assert not await last_good.write_now(1, 0.001)

    last_good.schedule_write(new_registry("g", revision=2))
    assert all(await asyncio.gather(*(last_good.write_now(2, 30) for _ in range(5))))
    assert (stored_revision(tmp_path), disk.written) == (2, 2)

    last_good.schedule_write(new_registry("g", revision=3))
    assert await last_good.write_now(2, 30)
    assert stored_revision(tmp_path) == 2, "a change that nobody awaits keeps its delay"
    await last_good.close()


async def test_failed_write_does_not_hold_up_a_confirmation(tmp_path: Path) -> None:
    last_good = LastGoodFile(tmp_path / "missing")
    last_good.schedule_write(new_registry("g", revision=1))

    assert await last_good.write_now(1, 30)
    await last_good.close()
