"""
Acknowledged data survives a power cut between any two system calls (hazard 22).

One script appends, overwrites, rotates segments, takes and receives snapshots, and compacts. It
runs once per system call, with the power cut before that call. The disk must then hold everything
acknowledged, and all or nothing of the step in progress. The same sweep is then applied to the
recovery at startup.
"""

import copy
from collections.abc import Callable

import pytest

from lb.raft.messages import ConfState, Entry, HardState, PersistRequest, SnapMeta, Snapshot
from lb.storage.log_store import LogStore, PreallocSizes
from lb.storage.recovery import NoLogError, RecoveredState, read_log
from lb.storage.wal import CorruptLog
from raft.fake_disk import CONF, GROUP, PATH, FakeDisk, PowerCut, entry, fake_disk, persist

TINY = PreallocSizes(segment=6 << 10, reserve=2 << 10)
LATER = ConfState(frozenset({7}), frozenset())


class ExpectedLog:
    """A simple model of what the log must contain."""

    def __init__(self) -> None:
        self.hard = HardState()
        self.snapshot = Snapshot(SnapMeta(0, 0, CONF), b"")
        self.entries: dict[int, Entry] = {}

    def take(self, one: PersistRequest | Snapshot) -> None:
        if isinstance(one, Snapshot):
            self.snapshot = one
            self.commit(one.meta.index)
            return
        if one.snapshot is not None:
            self.snapshot = Snapshot(one.snapshot, state(one.snapshot.index))
            self.entries.clear()
            self.commit(one.snapshot.index)
        for written in one.entries:
            self.entries = {i: e for i, e in self.entries.items() if i < written.index}
            self.entries[written.index] = written
        if one.hard is not None:
            self.hard = one.hard

    def commit(self, index: int) -> None:
        self.hard = HardState(self.hard.term, self.hard.vote, max(self.hard.commit, index))

    def is_preserved_by(self, recovered: RecoveredState) -> bool:
        """
        Whether the recovered state matches exactly, except for entries covered by the snapshot.
        """
        wanted = {i: e for i, e in self.entries.items() if i > recovered.base_index}
        return (
            recovered.hard == self.hard
            and recovered.snapshot == self.snapshot.meta
            and recovered.conf == self.snapshot.meta.conf
            and (recovered.data or b"") == self.snapshot.data
            and recovered.base_index <= self.snapshot.meta.index
            and {e.index: e for e in recovered.entries} == wanted
        )


class ScriptProgress:
    """The script and its progress."""

    def __init__(self) -> None:
        self.sure: ExpectedLog | None = None  # None until the log's creation is acknowledged.
        self.maybe: ExpectedLog | None = ExpectedLog()  # Includes the step in progress.

    def run(self, disk: FakeDisk) -> None:
        storage = LogStore.create(disk, PATH, GROUP, CONF, TINY)
        self.sure = self.maybe
        for index in range(1, 9):
            self.write(storage, persist(entry(index), hard=(1, 7, max(0, index - 3))))
        self.write(storage, persist(entry(7, 2), entry(8, 2, b"x" * 1500), hard=(2, 0, 6)))
        self.write(storage, persist(hard=(3, 7, 6)))
        self.save(storage, 6, term=1)
        storage.compact(3)
        for index in range(9, 14):
            self.write(storage, persist(entry(index, 3), hard=(3, 7, index - 1)))
        self.save(storage, 12, term=3)
        storage.compact(12)
        storage.put_snapshot(Snapshot(SnapMeta(30, 4, LATER), state(30)))
        sent = persist(entry(31, 4), hard=(4, 0, 30), snapshot=SnapMeta(30, 4, LATER))
        self.write(storage, sent)
        for index in range(32, 37):
            self.write(storage, persist(entry(index, 4), hard=(4, 0, index - 1)))
        storage.compact(30)
        self.save(storage, 35, term=4)
        storage.compact(35)
        storage.close()

    def write(self, storage: LogStore, one: PersistRequest) -> None:
        self.begin(one)
        storage.write([one])
        self.sure = self.maybe
        storage.preallocate()

    def save(self, storage: LogStore, index: int, term: int) -> None:
        snapshot = Snapshot(SnapMeta(index, term, CONF if index < 30 else LATER), state(index))
        self.begin(snapshot)
        storage.put_snapshot(snapshot)
        storage.record_snapshot_in_log(snapshot.meta)
        self.sure = self.maybe

    def begin(self, one: PersistRequest | Snapshot) -> None:
        self.maybe = copy.deepcopy(self.sure)
        assert self.maybe is not None
        self.maybe.take(one)

    def evaluate(self, disk: FakeDisk) -> None:
        """Fail unless the disk has all acknowledged data and at most one more step."""
        try:
            recovered = read_log(disk, PATH).recovered
        except NoLogError:
            assert self.sure is None, "a log was promised, and there is none"
            return
        assert self.maybe is not None
        preserved = [self.sure is not None and self.sure.is_preserved_by(recovered)]
        assert any([*preserved, self.maybe.is_preserved_by(recovered)]), recovered


def state(index: int) -> bytes:
    return b"state after %d;" % index * 50


def calls_of(script_progress: ScriptProgress) -> int:
    disk = fake_disk()
    script_progress.run(disk)
    return disk.calls


def cut_story(call: int, seed: int, keep: float) -> tuple[ScriptProgress, FakeDisk]:
    """Run the script, cutting the power before the given call."""
    script_progress, disk = ScriptProgress(), fake_disk(seed)
    disk.keep = keep
    disk.stop_before(call)
    with pytest.raises(PowerCut):
        script_progress.run(disk)
    disk.power_cut()
    return script_progress, disk


def start(disk: FakeDisk) -> LogStore:
    try:
        return LogStore.open(disk, PATH, TINY)[0]
    except NoLogError:
        return LogStore.create(disk, PATH, GROUP, CONF, TINY)


CALLS = calls_of(ScriptProgress())
KEEPS = [0.0, 0.2, 0.5, 0.5, 0.5, 0.5, 0.8, 1.0]


def sweep() -> None:
    for call in range(CALLS):
        for seed, keep in enumerate(KEEPS):
            script_progress, disk = cut_story(call, seed, keep)
            script_progress.evaluate(disk)
            start(disk).close()
            script_progress.evaluate(disk)


def test_script_covers_every_kind_of_step() -> None:
    script_progress, disk = ScriptProgress(), fake_disk()
    disk.trace = []
    script_progress.run(disk)

    calls = {line.split(" ")[0] for line in disk.trace}
    assert calls == {
        "make_directory", "create", "preallocate", "pwrite", "sync", "rename", "unlink",
        "sync_directory",
    }  # fmt: skip
    for name in ("wal-0000000003", "snap-", "reserve", "spare"):
        assert any(name in line for line in disk.trace)
    assert any(line.startswith("unlink wal-") for line in disk.trace)
    assert any(line.startswith("unlink snap-") for line in disk.trace)


@pytest.mark.slow
def test_power_cut_before_every_system_call() -> None:
    """T60: covers rotation, snapshots, renames, compaction and the disk reserve."""
    sweep()


@pytest.mark.slow
def test_power_cut_during_recovery_loses_nothing() -> None:
    cuts = 0
    for call in range(0, CALLS, 2):
        for again in range(0, 16, 3):
            script_progress, disk = cut_story(call, seed=call, keep=0.5)
            disk.stop_before(again)
            try:
                start(disk).close()
            except PowerCut:
                cuts += 1
            disk.power_cut()
            script_progress.evaluate(disk)
            storage = start(disk)
            last = storage.last_index
            storage.write([persist(entry(last + 1, 9), hard=(9, 7, 0))])
            storage.close()
            assert read_log(disk, PATH).recovered.entries[-1] == entry(last + 1, 9)
    assert cuts > CALLS


def test_process_crash_at_any_system_call_loses_nothing() -> None:
    """The machine stays up, so recovery must sync data that is only in the page cache."""
    for call in range(CALLS):
        script_progress, disk = ScriptProgress(), fake_disk()
        disk.keep = 0.0
        disk.stop_before(call)
        with pytest.raises(PowerCut):
            script_progress.run(disk)
        disk.kill()
        script_progress.evaluate(disk)
        storage = start(disk)
        seen = read_log(disk, PATH).recovered
        storage.close()
        disk.power_cut()
        assert read_log(disk, PATH).recovered == seen


def no_sync(storage: LogStore, file: object) -> None:
    """Acknowledge without syncing."""


def no_directory_sync(storage: LogStore) -> None:
    """Treat directory entries as durable without syncing."""


def release_first(storage: LogStore, snapshot: Snapshot) -> None:
    """Release the log before the snapshot is written."""
    storage._mark = snapshot.meta
    storage._intact_index = snapshot.meta.index
    storage.compact(snapshot.meta.index)
    SAVE(storage, snapshot)


SAVE = LogStore.put_snapshot


@pytest.mark.parametrize(
    ("method", "mistake"),
    [("_sync", no_sync), ("_sync_directory", no_directory_sync), ("put_snapshot", release_first)],
)
def test_sweep_detects_injected_bugs(
    method: str, mistake: Callable[..., None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(LogStore, method, mistake)

    with pytest.raises((AssertionError, CorruptLog)):
        sweep()
