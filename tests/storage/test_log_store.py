"""Log storage on a simulated disk that fails or fills up, and on a real file system."""

import errno
import os
import stat
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from lb.errors import StartError
from lb.raft.messages import HardState, SnapMeta, Snapshot
from lb.storage.filesystem import RealFileSystem
from lb.storage.log_store import DiskFullError, LogStore, PreallocSizes, StorageFailedError
from lb.storage.recovery import NoLogError, read_log
from lb.storage.wal import CorruptLog
from raft.fake_disk import (
    CONF,
    GROUP,
    PATH,
    SMALL,
    FakeDisk,
    entry,
    fake_disk,
    indexes,
    new_log,
    persist,
    read_back,
    reopened,
    segments,
)


def snapshot(index: int, term: int = 1, data: bytes = b"") -> Snapshot:
    return Snapshot(SnapMeta(index, term, CONF), data or b"state after %d" % index)


def fill(storage: LogStore, first: int, last: int, size: int = 700) -> None:
    """Write one entry per frame, and commit all but the last."""
    for index in range(first, last + 1):
        storage.write([persist(entry(index, data=b"x" * size), hard=(1, 7, index - 1))])
        storage.preallocate()


def refuses_proposals(storage: LogStore) -> bool:
    return storage.full


def snapshots(disk: FakeDisk) -> list[int]:
    names = disk.list_directory(PATH)
    return [int(name[-16:]) for name in names if name.startswith("snap-") and "." not in name]


# --- System call order ------------------------------------------------------------------------


def test_batch_needs_one_write_and_one_sync() -> None:
    disk = fake_disk()
    storage = new_log(disk)
    disk.trace = []

    storage.write([persist(entry(index), hard=(1, 7, index - 1)) for index in range(1, 9)])

    assert disk.trace == ["pwrite wal-0000000001", "sync wal-0000000001"]
    assert indexes(read_back(disk)) == list(range(1, 9))
    assert read_back(disk).hard == HardState(1, 7, 7)


def test_later_write_in_a_batch_may_overwrite_an_earlier_one() -> None:
    disk = fake_disk()
    storage = new_log(disk)

    storage.write([persist(entry(1), entry(2), entry(3)), persist(entry(2, 2), hard=(2, 0, 0))])

    assert [(e.index, e.term) for e in read_back(disk).entries] == [(1, 1), (2, 2)]


def test_optional_sync_is_deferred_to_the_next_required_one() -> None:
    disk = fake_disk()
    storage = new_log(disk, persist(entry(1), hard=(1, 7, 0)))
    disk.trace = []
    storage.write([persist(hard=(1, 7, 1), must_sync=False)])
    assert disk.trace == []
    storage.write([persist(entry(2))])

    assert read_back(disk).hard.commit == 1


def test_required_sync_cannot_be_skipped() -> None:
    storage = new_log(fake_disk(), persist(entry(1), hard=(1, 7, 0)))

    with pytest.raises(AssertionError, match="must be durable"):
        storage.write([persist(hard=(2, 0, 0), must_sync=False)])


def test_new_segment_uses_the_expected_system_call_order() -> None:
    disk = fake_disk()
    storage = new_log(disk)
    fill(storage, 1, 7)
    disk.trace = []

    storage.write([persist(entry(8, data=b"x" * 700))])
    storage.preallocate()

    assert disk.trace == [
        "pwrite spare.tmp",
        "sync spare.tmp",
        "rename wal-0000000002",
        "sync_directory raft",
        "pwrite wal-0000000002",
        "sync wal-0000000002",
        "create spare.tmp",
        "preallocate spare.tmp",
        "sync spare.tmp",
    ]


def test_snapshot_uses_the_expected_system_call_order() -> None:
    disk = fake_disk()
    storage = new_log(disk)
    fill(storage, 1, 17)
    for index in (5, 10):
        storage.save_snapshot(snapshot(index))
    disk.trace = []

    storage.save_snapshot(snapshot(15))
    storage.compact(15)

    file = "snap-0000000000000001-0000000000000015"
    assert disk.trace == [
        f"create {file}.tmp",
        f"preallocate {file}.tmp",
        f"pwrite {file}.tmp",
        f"sync {file}.tmp",
        f"rename {file}",
        "sync_directory raft",
        "pwrite wal-0000000003",  # The snapshot marker.
        "sync wal-0000000003",
        "unlink snap-0000000000000001-0000000000000005",
        "unlink wal-0000000001",
        "sync_directory raft",
        "unlink wal-0000000002",
        "sync_directory raft",
    ]


# --- Snapshots and compaction -----------------------------------------------------------------


def test_two_snapshots_are_kept_and_the_log_starts_where_it_was_released() -> None:
    disk = fake_disk()
    storage = new_log(disk)
    fill(storage, 1, 40)
    for index in (10, 20, 30):
        storage.save_snapshot(snapshot(index))
    storage.compact(25)
    storage.close()

    recovered = reopened(disk)

    assert snapshots(disk) == [20, 30]
    assert recovered.snapshot == SnapMeta(30, 1, CONF)
    assert recovered.data == b"state after 30"
    assert 0 < recovered.base_index <= 25
    assert indexes(recovered) == list(range(recovered.base_index + 1, 41))
    assert recovered.base_term == 1


def test_only_entries_covered_by_a_snapshot_are_released() -> None:
    disk = fake_disk()
    storage = new_log(disk)
    fill(storage, 1, 30)
    storage.save_snapshot(snapshot(2))
    storage.compact(30)

    assert indexes(read_back(disk)) == list(range(1, 31))


def test_received_snapshot_replaces_the_log() -> None:
    disk = fake_disk()
    storage = new_log(disk)
    fill(storage, 1, 20)
    storage.put_snapshot(snapshot(50, term=3))
    storage.write([persist(hard=(3, 0, 50), snapshot=SnapMeta(50, 3, CONF))])
    storage.write([persist(entry(51, 3))])
    storage.compact(50)
    storage.close()

    recovered = reopened(disk)

    assert recovered.snapshot.index == recovered.base_index == 50
    assert (recovered.base_term, indexes(recovered)) == (3, [51])
    assert f"{PATH}/wal-0000000001" not in segments(disk)


def test_snapshot_is_stored_before_it_is_referenced() -> None:
    storage = new_log(fake_disk())

    with pytest.raises(AssertionError, match="must be stored before the log refers to it"):
        storage.write([persist(hard=(3, 0, 50), snapshot=SnapMeta(50, 3, CONF))])


def test_snapshot_without_a_marker_is_ignored() -> None:
    disk = fake_disk()
    storage = new_log(disk)
    fill(storage, 1, 5)
    storage.put_snapshot(snapshot(3))
    storage.close()

    assert reopened(disk).snapshot.index == 0
    assert snapshots(disk) == []


def test_late_local_snapshot_does_not_undo_a_received_one() -> None:
    disk = fake_disk()
    storage = new_log(disk)
    fill(storage, 1, 5)
    storage.put_snapshot(snapshot(3))
    storage.put_snapshot(snapshot(9, term=2))
    storage.write([persist(hard=(2, 0, 9), snapshot=SnapMeta(9, 2, CONF))])
    storage.record_snapshot_in_log(SnapMeta(3, 1, CONF))

    assert read_back(disk).snapshot.index == 9


def with_two_snapshots(compacted: int) -> tuple[FakeDisk, str]:
    disk = fake_disk()
    storage = new_log(disk)
    fill(storage, 1, 40)
    storage.save_snapshot(snapshot(10))
    storage.save_snapshot(snapshot(30))
    storage.compact(compacted)
    storage.close()
    return disk, f"{PATH}/snap-0000000000000001-0000000000000030"


@pytest.mark.parametrize("damage", ["flip", "cut", "gone"])
def test_older_snapshot_is_used_if_the_log_continues_from_it(damage: str) -> None:
    disk, file = with_two_snapshots(compacted=5)
    if damage == "flip":
        disk.flip(file, len(disk.read(file)) - 1)
    elif damage == "cut":
        disk.cut(file, 40)
    else:
        disk.unlink(file)

    storage, recovered = LogStore.open(disk, PATH, SMALL)

    assert recovered.snapshot.index == 10
    assert recovered.data == b"state after 10"
    assert set(range(11, 41)) <= set(indexes(recovered))
    assert recovered.hard.commit == 39
    assert any("used snap-" in note for note in recovered.notes)
    storage.compact(40)  # The marker is at 30, but no intact snapshot covers it.
    assert read_log(disk, PATH).recovered.snapshot.index == 10
    storage.save_snapshot(snapshot(35))
    storage.compact(35)
    storage.close()
    assert reopened(disk).data == b"state after 35"


def test_a_damaged_snapshot_without_the_log_before_it_is_damage() -> None:
    disk, file = with_two_snapshots(compacted=25)
    disk.flip(file, 100)

    with pytest.raises(CorruptLog) as caught:
        LogStore.open(disk, PATH, SMALL)

    assert caught.value.file == file


def test_any_flipped_byte_in_a_snapshot_is_detected() -> None:
    disk, file = with_two_snapshots(compacted=25)
    for offset in range(len(disk.read(file))):
        disk.flip(file, offset, 0x10)
        with pytest.raises(CorruptLog) as caught:
            read_log(disk, PATH)
        assert caught.value.file == file
        disk.flip(file, offset, 0x10)
    assert read_log(disk, PATH).recovered.snapshot.index == 30


def test_snapshots_without_a_log_are_damage_not_a_first_start() -> None:
    disk, _ = with_two_snapshots(compacted=25)
    for name in segments(disk):
        disk.unlink(name)

    with pytest.raises(CorruptLog, match="belongs to it is missing"):
        LogStore.open(disk, PATH, SMALL)


def test_missing_log_is_an_error_rather_than_an_empty_log() -> None:
    with pytest.raises(NoLogError):
        LogStore.open(fake_disk(), PATH, SMALL)


# --- Disk errors ------------------------------------------------------------------------------


def work(storage: LogStore) -> None:
    fill(storage, 1, 20)
    storage.save_snapshot(snapshot(15))
    storage.compact(15)
    storage.write([persist(hard=(2, 1, 19))])


def calls_of_work() -> tuple[list[str], int]:
    """Return all system calls of startup and a workload, and the number made by startup."""
    disk = fake_disk()
    disk.trace = []
    storage = new_log(disk)
    start = len(disk.trace)
    work(storage)
    return disk.trace, start


CALLS, START = calls_of_work()


def failing_disk(number: int) -> FakeDisk:
    """A disk on which only the call with the given number fails."""
    disk = fake_disk()
    disk.fault = lambda _call, _path: errno.EIO if disk.calls == number + 1 else 0
    return disk


@pytest.mark.parametrize("number", range(START))
def test_error_during_startup_fails_the_start(number: int) -> None:
    with pytest.raises(StartError, match=r"cannot be used: .*Input/output error"):
        new_log(failing_disk(number))


@pytest.mark.parametrize("number", range(START, len(CALLS)))
def test_an_error_of_any_call_is_final(number: int) -> None:
    """Hazard 33: the call must not be retried, even though a retry would succeed."""
    disk = failing_disk(number)
    storage = new_log(disk)
    with pytest.raises(StorageFailedError, match="Input/output error"):
        work(storage)
    disk.fault = None
    with pytest.raises(StorageFailedError):
        storage.write([persist(entry(99))])
    with pytest.raises(StorageFailedError):
        storage.preallocate()
    with pytest.raises(StorageFailedError):
        storage.compact(1)
    with pytest.raises(StorageFailedError):
        storage.save_snapshot(snapshot(99))
    storage.close()
    disk.kill()

    if "sync" in CALLS[number]:  # Readable data may be only in the page cache.
        with pytest.raises(CorruptLog, match="fsync failed"):
            LogStore.open(disk, PATH, SMALL)
    else:
        reopened(disk)


def test_an_unreadable_file_is_damage() -> None:
    disk = fake_disk()
    new_log(disk, persist(entry(1))).close()
    disk.fault = lambda call, path: errno.EIO if call == "read" and "wal" in path else 0

    with pytest.raises(CorruptLog, match="cannot read") as caught:
        LogStore.open(disk, PATH, SMALL)

    assert caught.value.file == segments(disk)[0]


def test_a_directory_in_use_is_refused() -> None:
    disk = fake_disk()
    storage = new_log(disk)

    with pytest.raises(StartError, match="in use"):
        LogStore.open(disk, PATH, SMALL)

    storage.close()
    reopened(disk)


# --- Full disk --------------------------------------------------------------------------------


def test_full_disk_rejects_proposals_but_keeps_required_writes() -> None:
    disk = fake_disk()
    storage = new_log(disk)
    disk.capacity = disk.used
    fill(storage, 1, 12)
    assert refuses_proposals(storage)
    assert f"{PATH}/reserve" not in disk.list_directory(PATH)
    fill(storage, 13, 20)  # These fit in the space freed from the reserve.
    storage.write([persist(hard=(2, 1, 19))])
    storage.preallocate()
    assert refuses_proposals(storage)

    disk.capacity += 64 << 10
    storage.preallocate()

    assert not refuses_proposals(storage)
    assert "reserve" in disk.list_directory(PATH)
    storage.close()
    assert reopened(disk).hard == HardState(2, 1, 19)


def test_exhausted_disk_stops_storage_and_loses_no_acknowledged_data() -> None:
    disk = fake_disk()
    storage = new_log(disk)
    disk.capacity = disk.used
    with pytest.raises(StorageFailedError):
        fill(storage, 1, 200)
    promised = storage.last_index - 1
    storage.close()
    assert promised > 20
    disk.power_cut()
    disk.capacity += 64 << 10

    assert indexes(reopened(disk))[:promised] == list(range(1, promised + 1))


def test_no_space_for_a_snapshot_is_not_fatal() -> None:
    disk = fake_disk()
    storage = new_log(disk)
    fill(storage, 1, 5)
    disk.capacity = disk.used + 1000
    with pytest.raises(DiskFullError):
        storage.save_snapshot(snapshot(3, data=b"x" * 2000))
    assert not [name for name in disk.list_directory(PATH) if name.startswith("snap-")]
    fill(storage, 6, 6)
    disk.capacity = None
    storage.preallocate()
    storage.save_snapshot(snapshot(4, data=b"x" * 2000))
    storage.close()

    assert reopened(disk).snapshot.index == 4


def test_startup_on_a_full_disk_uses_the_reserve() -> None:
    disk = fake_disk()
    storage = new_log(disk)
    fill(storage, 1, 5)
    storage.close()
    disk.unlink(f"{PATH}/spare.tmp")
    disk.capacity = disk.used

    storage, recovered = LogStore.open(disk, PATH, SMALL)

    assert refuses_proposals(storage)
    assert recovered.hard == HardState(1, 7, 4)
    fill(storage, 6, 20)


# --- Real file system -------------------------------------------------------------------------


@pytest.fixture
def tiny_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of one mebibyte."""
    command = ["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", str(tmp_path)]
    subprocess.run(command, check=True)
    yield tmp_path
    subprocess.run(["umount", "--lazy", str(tmp_path)], check=True)


def test_storage_works_on_a_real_file_system(tmp_path: Path) -> None:
    files, path = RealFileSystem(), str(tmp_path / "raft")
    storage = LogStore.create(files, path, GROUP, CONF, SMALL)
    fill(storage, 1, 40)
    storage.save_snapshot(snapshot(30, data=b"state" * 500_000))
    storage.compact(25)
    with pytest.raises(StartError, match="in use"):
        LogStore.open(files, path, SMALL)
    storage.close()

    storage, recovered = LogStore.open(files, path, SMALL)
    storage.close()

    assert recovered.hard == HardState(1, 7, 39)
    assert recovered.data == b"state" * 500_000
    assert recovered.entries[-1].index == 40
    assert stat.S_IMODE(os.stat(path).st_mode) == 0o700
    assert {stat.S_IMODE(file.stat().st_mode) for file in Path(path).iterdir()} == {0o600}


def test_torn_tail_is_recovered_on_a_real_file_system(tmp_path: Path) -> None:
    files, path = RealFileSystem(), str(tmp_path / "raft")
    storage = LogStore.create(files, path, GROUP, CONF, SMALL)
    fill(storage, 1, 3)
    storage.close()
    segment = Path(path) / "wal-0000000001"
    with open(segment, "r+b") as file:
        file.truncate(4 * 512 + 1000)

    storage, recovered = LogStore.open(files, path, SMALL)
    storage.close()

    assert indexes(recovered) == [1]
    assert len(recovered.notes) == 1
    assert segment.stat().st_size == SMALL.segment


@pytest.mark.parametrize("code", [errno.EPERM, errno.ENOSYS, errno.EOPNOTSUPP])
def test_space_is_written_if_preallocation_is_unavailable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    def refuse(*_: int) -> None:
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "posix_fallocate", refuse)
    file = RealFileSystem().open(str(tmp_path / "segment"), create=True)
    file.pwrite(b"first", 0)
    file.preallocate(3 << 20)
    file.close()

    assert (tmp_path / "segment").read_bytes() == b"first".ljust(3 << 20, b"\0")


@pytest.mark.needs("root")
def test_real_full_file_system_is_handled(tiny_disk: Path) -> None:
    files, path = RealFileSystem(), str(tiny_disk / "raft")
    sizes = PreallocSizes(segment=64 << 10, reserve=128 << 10)
    storage = LogStore.create(files, path, GROUP, CONF, sizes)
    filler = tiny_disk / "filler"
    with open(filler, "wb", buffering=0) as file, pytest.raises(OSError, match="No space"):
        os.posix_fallocate(file.fileno(), 0, 1 << 20)
    left = os.statvfs(tiny_disk)
    filler.write_bytes(bytes(left.f_bavail * left.f_frsize))

    index = 0
    while not refuses_proposals(storage):
        index += 1
        fill(storage, index, index)
    fill(storage, index + 1, index + 50)
    with pytest.raises(DiskFullError):
        storage.save_snapshot(snapshot(index, data=bytes(1 << 20)))
    fill(storage, index + 51, index + 60)
    filler.unlink()
    storage.preallocate()
    assert not refuses_proposals(storage)
    storage.save_snapshot(snapshot(index))
    storage.close()

    assert read_log(files, path).recovered.hard.commit == index + 59


@pytest.mark.needs("root")
def test_file_system_full_to_the_last_byte_is_handled(tiny_disk: Path) -> None:
    files, path = RealFileSystem(), str(tiny_disk / "raft")
    storage = LogStore.create(files, path, GROUP, CONF, PreallocSizes(64 << 10, 128 << 10))
    with pytest.raises(StorageFailedError, match="No space"):
        fill(storage, 1, 5000)
    promised = storage.last_index - 1
    storage.close()
    assert promised > 500

    assert len(read_log(files, path).recovered.entries) == promised
