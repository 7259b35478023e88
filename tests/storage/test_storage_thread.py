"""The storage thread batches syncs, and acknowledges only after a successful one."""

import asyncio
import errno
import os
import queue
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from harness.daemons.daemon import until
from lb.ipc.child_runtime import EXIT_DISK_FAILED
from lb.raft.messages import HardState, PersistRequest, SnapMeta, Snapshot
from lb.storage.filesystem import RealFileSystem
from lb.storage.log_store import LogStore, PreallocSizes, StorageFailedError
from lb.storage.recovery import read_log
from lb.storage.storage_thread import BATCH_MAX, StorageThread, SyncResult
from raft.fake_disk import CONF, GROUP, PATH, SMALL, FakeDisk, entry, fake_disk, new_log, read_back

WAIT_TIMEOUT_S = 60.0


class Gate:
    """Blocks the disk's syncs until it is opened."""

    def __init__(self, disk: FakeDisk) -> None:
        self.reached = threading.Event()
        self._opened = threading.Event()
        disk.on_sync = self._wait

    def _wait(self) -> None:
        self.reached.set()
        assert self._opened.wait(WAIT_TIMEOUT_S)

    def open(self) -> None:
        self._opened.set()


class Loop:
    """Collects `call_soon` callbacks for the test to run."""

    def __init__(self) -> None:
        self._calls: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self.synced: list[int] = []
        self.groups: list[int] = []
        self.failed: list[BaseException] = []

    def call_soon(self, call: Callable[[], None]) -> None:
        self._calls.put(call)

    def on_synced(self, synced: SyncResult) -> None:
        assert synced.seconds >= 0
        self.synced += [persist.seq for persist in synced.persists]
        self.groups.append(len(synced.persists))

    @property
    def has_calls(self) -> bool:
        return not self._calls.empty()

    def run_until(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        while not condition():
            left = deadline - time.monotonic()
            assert left > 0, "it never came"
            self._calls.get(timeout=left)()


@contextmanager
def storing(disk: FakeDisk, loop: Loop, sizes: PreallocSizes = SMALL) -> Iterator[StorageThread]:
    storage = new_log(disk, sizes=sizes)
    thread = StorageThread(storage, loop.call_soon, loop.on_synced, loop.failed.append)
    thread.start()
    try:
        yield thread
    finally:
        thread.close()


def synced_all(loop: Loop, count: int) -> bool:
    return len(loop.synced) == count


def write(seq: int) -> PersistRequest:
    return PersistRequest(seq, HardState(1, 7, seq - 1), (entry(seq),), None, True, ())


def large(seq: int) -> PersistRequest:
    """Return a write so large that a segment holds only a few."""
    large_entry = entry(seq, data=b"x" * 1_000)
    return PersistRequest(seq, HardState(1, 7, seq - 1), (large_entry,), None, True, ())


def test_writes_that_queue_up_share_one_sync() -> None:
    disk, loop = fake_disk(), Loop()
    with storing(disk, loop) as thread:
        gate = Gate(disk)
        disk.trace = []
        thread.submit(write(1))
        assert gate.reached.wait(WAIT_TIMEOUT_S)
        for seq in range(2, 101):
            thread.submit(write(seq))
        assert thread.queued == 99
        assert loop.synced == []
        gate.open()
        loop.run_until(lambda: len(loop.synced) == 100)

    assert loop.synced == list(range(1, 101))
    assert loop.groups == [1, 99]
    assert disk.trace == ["pwrite wal-0000000001", "sync wal-0000000001"] * 2
    assert [e.index for e in read_back(disk).entries] == list(range(1, 101))


def test_disk_stall_and_recovery_are_each_logged_once(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("lb.storage.storage_thread.HUNG_AFTER_S", 0.05)
    disk, loop = fake_disk(), Loop()
    with storing(disk, loop) as thread:
        assert not thread.is_hung
        gate = Gate(disk)
        thread.submit(write(1))
        until(lambda: thread.is_hung, "the disk is noticed to hang")
        thread.log_disk_state()
        thread.log_disk_state()
        gate.open()
        until(lambda: not thread.is_hung, "it answers")
        thread.log_disk_state()

    messages = [record.getMessage() for record in caplog.records]
    assert ["has not responded" in each for each in messages] == [True, False]


def test_log_survives_file_descriptor_exhaustion(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A flood may use up all descriptors. That is not a disk error and must not be fatal."""
    sizes, files, path = PreallocSizes(8192, 8192), RealFileSystem(), str(tmp_path / "raft")
    loop, kernels = Loop(), os.open
    refused: list[str] = []
    storage = LogStore.create(files, path, GROUP, CONF, sizes)

    def open_(name: str, flags: int, mode: int = 0) -> int:
        if len(refused) % 2:
            refused.append("")
            return kernels(name, flags, mode)
        refused.append(name)
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    monkeypatch.setattr("lb.storage.filesystem.FD_RETRY_S", 0.0)
    monkeypatch.setattr("lb.storage.filesystem.os.open", open_)
    thread = StorageThread(storage, loop.call_soon, loop.on_synced, loop.failed.append)
    thread.start()
    for seq in range(1, 101):
        thread.submit(large(seq))
    loop.run_until(lambda: len(loop.synced) == 100)
    thread.close()
    monkeypatch.undo()

    assert path in refused, "directories are synced, too"
    assert not loop.failed
    assert "waiting for a free file descriptor" in caplog.text
    assert len(read_log(files, path).recovered.entries) == 100


def test_batch_size_is_limited() -> None:
    disk, loop = fake_disk(), Loop()
    with storing(disk, loop) as thread:
        gate = Gate(disk)
        thread.submit(write(1))
        assert gate.reached.wait(WAIT_TIMEOUT_S)
        for seq in range(2, BATCH_MAX + 12):
            thread.submit(write(seq))
        gate.open()
        loop.run_until(lambda: len(loop.synced) == BATCH_MAX + 11)

    assert loop.groups == [1, BATCH_MAX, 10]


def test_the_event_loop_never_waits_for_the_disk() -> None:
    async def scene() -> list[int]:
        loop, disk = asyncio.get_running_loop(), fake_disk()
        seqs: list[int] = []
        done = asyncio.Event()

        def on_synced(synced: SyncResult) -> None:
            assert threading.current_thread() is threading.main_thread()
            seqs.extend(persist.seq for persist in synced.persists)
            done.set()

        thread = StorageThread(new_log(disk), loop.call_soon_threadsafe, on_synced)
        thread.start()
        gate = Gate(disk)
        thread.submit(write(1))
        await loop.run_in_executor(None, gate.reached.wait, WAIT_TIMEOUT_S)
        for _ in range(100):
            await asyncio.sleep(0)
        assert seqs == []
        gate.open()
        await asyncio.wait_for(done.wait(), WAIT_TIMEOUT_S)
        await loop.run_in_executor(None, thread.close)
        return seqs

    assert asyncio.run(scene()) == [1]


def test_nothing_is_acknowledged_after_an_error() -> None:
    disk, loop = fake_disk(), Loop()
    with storing(disk, loop) as thread:
        thread.submit(write(1))
        loop.run_until(lambda: loop.synced == [1])
        disk.fault = lambda call, _path: errno.EIO if call == "sync" else 0
        thread.submit(write(2))
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        while not loop.failed and time.monotonic() < deadline:
            time.sleep(0.001)
        disk.fault = None
        with pytest.raises(StorageFailedError):
            thread.submit(write(3))

    assert [type(error) for error in loop.failed] == [StorageFailedError]
    assert loop.synced == [1]


PROGRAM = """
import errno, sys
from lb.storage.filesystem import RealFile, RealFileSystem
from lb.storage.log_store import PreallocSizes, LogStore
from lb.storage.storage_thread import StorageThread
from lb.storage.wal import LogIdentity
from lb.raft.messages import ConfState, Entry, EntryKind, HardState, PersistRequest

storage = LogStore.create(
    RealFileSystem(), sys.argv[1], LogIdentity(bytes(16), 1), ConfState(), PreallocSizes(8192, 8192)
)
def fails(file):
    raise OSError(errno.EIO, "the disk said no")
RealFile.sync = fails
thread = StorageThread(storage, lambda call: call(), lambda synced: print("promised"))
thread.start()
thread.submit(PersistRequest(1, HardState(1, 1, 0), (Entry(1, 1, EntryKind.NOOP),), None, True, ()))
thread.close()
print("went on")
"""


def test_an_error_of_a_sync_ends_the_process(tmp_path: Path) -> None:
    command = [sys.executable, "-c", PROGRAM, str(tmp_path / "raft")]
    root = Path(__file__).resolve().parents[2]
    done = subprocess.run(
        command, capture_output=True, text=True, cwd=root, check=False, timeout=WAIT_TIMEOUT_S
    )

    assert done.returncode == EXIT_DISK_FAILED
    assert done.stdout == ""
    assert "the disk said no" in done.stderr
    assert (tmp_path / "raft" / "sync-failed").exists()


def test_bug_ends_the_process_without_marking_the_disk_as_failed(tmp_path: Path) -> None:
    program = PROGRAM.replace('OSError(errno.EIO, "the disk said no")', 'MemoryError("no more")')
    command = [sys.executable, "-c", program, str(tmp_path / "raft")]
    root = Path(__file__).resolve().parents[2]
    done = subprocess.run(
        command, capture_output=True, text=True, cwd=root, check=False, timeout=WAIT_TIMEOUT_S
    )

    assert done.returncode not in (0, EXIT_DISK_FAILED)
    assert done.stdout == ""
    assert "no more" in done.stderr


def test_closing_finishes_what_was_submitted() -> None:
    disk, loop = fake_disk(), Loop()
    marked: list[bool] = []
    with storing(disk, loop) as thread:
        for seq in range(1, 31):
            thread.submit(write(seq))
        thread.save_snapshot(Snapshot(SnapMeta(5, 1, CONF), b"state"), marked.append)
        thread.compact(5)
    loop.run_until(lambda: bool(marked))

    assert marked == [True]
    assert loop.synced == list(range(1, 31))
    recovered = read_log(disk, PATH).recovered
    assert recovered.snapshot.index == 5
    assert recovered.entries[-1].index == 30


def test_snapshot_on_a_full_disk_fails_and_writes_continue() -> None:
    disk, loop = fake_disk(), Loop()
    notifications: list[bool] = []
    with storing(disk, loop) as thread:
        thread.submit(write(1))
        loop.run_until(lambda: loop.synced == [1])
        disk.capacity = disk.used
        thread.save_snapshot(Snapshot(SnapMeta(1, 1, CONF), b"state"), notifications.append)
        thread.put_snapshot(Snapshot(SnapMeta(9, 1, CONF), b"state"), notifications.append)
        loop.run_until(lambda: len(notifications) == 2)
        thread.submit(write(2))
        loop.run_until(lambda: loop.synced == [1, 2])

    assert notifications == [False, False]
    assert read_back(disk).snapshot.index == 0


def test_snapshot_may_use_the_reserve_if_space_for_votes_remains() -> None:
    disk, loop = fake_disk(), Loop()
    notifications: list[bool] = []
    sizes = PreallocSizes(segment=8 << 10, reserve=32 << 10)
    with storing(disk, loop, sizes) as thread:
        thread.submit(write(1))
        loop.run_until(lambda: loop.synced == [1])
        disk.capacity = disk.used
        thread.save_snapshot(Snapshot(SnapMeta(1, 1, CONF), b"s" * (20 << 10)), notifications.append)
        loop.run_until(lambda: notifications == [False])  # It would leave no space for votes.
        thread.save_snapshot(Snapshot(SnapMeta(1, 1, CONF), b"s" * (10 << 10)), notifications.append)
        loop.run_until(lambda: notifications == [False, True])
        thread.submit(write(2))
        loop.run_until(lambda: loop.synced == [1, 2])

    assert read_log(disk, PATH).recovered.snapshot.index == 1


def test_received_snapshot_is_stored() -> None:
    disk, loop = fake_disk(), Loop()
    notifications: list[bool] = []
    meta = SnapMeta(9, 2, CONF)
    with storing(disk, loop) as thread:
        thread.put_snapshot(Snapshot(meta, b"sent"), notifications.append)
        loop.run_until(lambda: notifications == [True])
        thread.submit(PersistRequest(1, HardState(2, 0, 9), (), meta, True, ()))
        loop.run_until(lambda: loop.synced == [1])

    assert read_log(disk, PATH).recovered.data == b"sent"


def test_write_on_a_full_disk_waits_for_space() -> None:
    """Otherwise an intact log would be abandoned because another program filled the disk."""
    disk, loop = fake_disk(), Loop()
    with storing(disk, loop) as thread:
        disk.capacity = disk.used
        notifications = fill_up(thread, loop)
        assert not thread.is_hung
        disk.capacity = None
        loop.run_until(lambda: len(loop.synced) == notifications + 1)
        assert not thread.waiting_for_space

    assert loop.synced == list(range(1, notifications + 2))
    assert not loop.failed
    assert len(read_log(disk, PATH).recovered.entries) == notifications + 1


def fill_up(thread: StorageThread, loop: Loop) -> int:
    """Write until the disk is full, and return the number of successful writes."""
    for seq in range(1, 1_000):
        thread.submit(large(seq))
        until(lambda: loop.has_calls or thread.waiting_for_space, "it is written, or waits")
        if not loop.has_calls:
            return seq - 1
        loop.run_until(partial(synced_all, loop, seq))
    raise AssertionError("there is room for all")


def test_a_snapshot_frees_space_for_a_write_that_waits_for_it() -> None:
    disk, loop = fake_disk(), Loop()
    marked: list[bool] = []
    with storing(disk, loop) as thread:
        disk.capacity = disk.used
        notifications = fill_up(thread, loop)
        disk.capacity += 1_000  # Enough for a small file, and not for a segment.
        thread.save_snapshot(Snapshot(SnapMeta(notifications, 1, CONF), b"state"), marked.append)
        loop.run_until(lambda: bool(marked))
        thread.compact(notifications)
        loop.run_until(lambda: synced_all(loop, notifications + 1))

    assert marked == [True]


def test_write_waiting_for_space_does_not_block_the_rest_of_its_batch() -> None:
    """Regression: shutdown and the operations that free space both waited forever."""
    disk, loop = fake_disk(), Loop()
    with storing(disk, loop) as thread:
        gate = Gate(disk)
        thread.submit(write(1))
        assert gate.reached.wait(WAIT_TIMEOUT_S)
        disk.capacity = disk.used
        large_entry = entry(2, data=b"x" * 100_000)
        thread.submit(PersistRequest(2, HardState(1, 7, 1), (large_entry,), None, True, ()))
        closing = threading.Thread(target=thread.close)
        closing.start()
        until(lambda: thread.queued == 2, "the end is queued, too")
        gate.open()
        closing.join(WAIT_TIMEOUT_S)
        ended = not closing.is_alive()
        disk.capacity = None  # Otherwise the thread would never exit.

    assert ended
    assert not loop.failed
    assert [each.index for each in read_back(disk).entries] == [1]


def test_closing_does_not_wait_for_room() -> None:
    disk, loop = fake_disk(), Loop()
    with storing(disk, loop) as thread:
        disk.capacity = disk.used
        notifications = fill_up(thread, loop)

    assert len(read_log(disk, PATH).recovered.entries) == notifications
    assert not loop.failed


def test_free_space_is_rechecked_while_the_disk_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lb.storage.storage_thread.SPACE_CHECK_INTERVAL_S", 0.01)
    disk, loop = fake_disk(), Loop()
    with storing(disk, loop) as thread:
        disk.capacity = disk.used
        while not thread.full:
            done = len(loop.synced)
            thread.submit(write(done + 1))
            loop.run_until(partial(synced_all, loop, done + 1))
        disk.capacity = None
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        while thread.full and time.monotonic() < deadline:
            time.sleep(0.001)
        assert not thread.full


def test_a_bug_in_the_thread_is_not_silent() -> None:
    disk, loop = fake_disk(), Loop()
    seen: list[BaseException | None] = []
    before = threading.excepthook
    threading.excepthook = lambda arguments: seen.append(arguments.exc_value)
    try:
        with storing(disk, loop) as thread:
            thread.submit(PersistRequest(1, None, (entry(5),), None, True, ()))
    finally:
        threading.excepthook = before

    assert [str(error) for error in loop.failed] == ["internal error: the Raft log has a gap"]
    assert seen == loop.failed
    assert loop.synced == []


def test_a_storage_reopens_what_its_thread_wrote() -> None:
    disk, loop = fake_disk(), Loop()
    with storing(disk, loop) as thread:
        thread.submit(write(1))
    storage, recovered = LogStore.open(disk, PATH, SMALL)
    storage.close()

    assert recovered.identity == GROUP
    assert [e.index for e in recovered.entries] == [1]
