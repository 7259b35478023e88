"""
A simulated disk with a page cache, on which unsynced data may or may not survive a power cut.

- Each file has written contents and durable contents. `sync` makes the written contents durable.
- A power cut keeps any subset of the unsynced 512-byte sectors, and any subset of the unsynced
  creations, renames and deletions.
- A failed sync drops its data, as Linux may: the next sync succeeds and reads still return the
  data, but a power cut loses it.
- `stop_before(n)` cuts the power before the n-th mutating system call.

All randomness comes from the disk's `rng`.
"""

import errno
import os
import random
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from lb.raft.messages import ConfState, Entry, EntryKind, HardState, PersistRequest, SnapMeta
from lb.storage.log_store import LogStore, PreallocSizes
from lb.storage.recovery import RecoveredState, filter_segment_names, read_log
from lb.storage.wal import LogIdentity

SECTOR = 512


class PowerCut(BaseException):
    """The machine lost power. Code under test must not catch this or continue after it."""


class Contents:
    """A file's written and durable bytes. Like an inode, it outlives its names."""

    def __init__(self, path: str) -> None:
        self.path = path  # The last known path.
        self.written = bytearray()
        self.sure = bytearray()
        self.dirty: set[int] = set()  # Sectors written and not synced.

    def write(self, data: bytes, offset: int) -> None:
        end = offset + len(data)
        if end > len(self.written):
            self.written.extend(bytes(end - len(self.written)))
        self.written[offset:end] = data
        self.dirty.update(range(offset // SECTOR, -(-end // SECTOR)))

    def sync(self) -> None:
        self._resize(len(self.written))
        for sector in self.dirty:
            self._settle(sector)
        self.dirty.clear()

    def lose_dirty(self) -> None:
        self.dirty.clear()

    def power_cut(self, keeps: Callable[[], bool]) -> None:
        if len(self.written) != len(self.sure) and keeps():
            self._resize(len(self.written))
        for sector in sorted(self.dirty):
            if keeps() and sector * SECTOR < len(self.sure):
                self._settle(sector)
        self.dirty.clear()
        self.written = bytearray(self.sure)

    def _resize(self, size: int) -> None:
        if size > len(self.sure):
            self.sure.extend(bytes(size - len(self.sure)))
        else:
            del self.sure[size:]

    def _settle(self, sector: int) -> None:
        start = sector * SECTOR
        stop = min(start + SECTOR, len(self.sure))
        self.sure[start:stop] = self.written[start:stop]


@dataclass
class Directory:
    """A directory's visible entries, its durable entries and the unsynced changes between them."""

    seen: dict[str, Contents] = field(default_factory=dict)
    sure: dict[str, Contents] = field(default_factory=dict)
    # None means that the name was removed.
    steps: list[dict[str, Contents | None]] = field(default_factory=list)

    def change(self, step: dict[str, Contents | None]) -> None:
        self.steps.append(step)
        apply_step(self.seen, step)

    def sync(self) -> None:
        self.sure = dict(self.seen)
        self.steps.clear()

    def files(self) -> list[Contents]:
        """Return, in a stable order, all files that have, had or may regain a name here."""
        held = [*self.seen.values(), *self.sure.values()]
        held += [contents for step in self.steps for contents in step.values() if contents]
        return list({id(contents): contents for contents in held}.values())

    def power_cut(self, keeps: Callable[[], bool]) -> None:
        for step in self.steps:
            if keeps():
                apply_step(self.sure, step)
        self.steps.clear()
        self.seen = dict(self.sure)


def apply_step(names: dict[str, Contents], step: dict[str, Contents | None]) -> None:
    for name, contents in step.items():
        if contents is None:
            names.pop(name, None)
        else:
            names[name] = contents


class FakeFile:
    """A file handle, which a power cut invalidates."""

    def __init__(self, disk: FakeDisk, contents: Contents) -> None:
        self._disk = disk
        self._contents = contents
        self._boot = disk.boot

    def pwrite(self, data: bytes, offset: int) -> None:
        self._use("pwrite")
        self._disk.take_room(offset + len(data) - len(self._contents.written))
        self._contents.write(data, offset)

    def sync(self) -> None:
        try:
            self._use("sync")
        except OSError:
            self._contents.lose_dirty()
            raise
        self._disk.on_sync()
        self._contents.sync()

    def preallocate(self, size: int) -> None:
        self._use("preallocate")
        more = size - len(self._contents.written)
        if more > 0:
            self._disk.take_room(more)
            self._contents.written.extend(bytes(more))

    def close(self) -> None:
        if self._disk.locks.get(self._contents.path) is self:
            del self._disk.locks[self._contents.path]
        self._boot = -1

    def _use(self, call: str) -> None:
        assert self._boot == self._disk.boot, "a file that was closed, or opened before a crash"
        self._disk.enter(call, self._contents.path)


class FakeDisk:
    """An in-memory `FileSystem` for one machine. Each member needs its own."""

    def __init__(self, rng: random.Random, capacity: int | None = None) -> None:
        self.rng = rng
        self.capacity = capacity  # In bytes; None: never full.
        self.directories: dict[str, Directory] = {"": Directory()}
        self.boot = 0
        self.calls = 0  # The number of mutating system calls so far.
        self.trace: list[str] | None = None  # If set to a list, it records those calls.
        self.fired: Counter[str] = Counter()  # Faults that happened, by kind.
        self.locks: dict[str, FakeFile] = {}
        self.on_sync: Callable[[], None] = lambda: None  # Called before a file becomes durable.
        self.fault: Callable[[str, str], int] | None = None  # (call, path) -> errno, or 0.
        self.keep = 0.5  # The chance of each unsynced sector and name to survive a power cut.
        self._stop_at: int | None = None

    # --- `FileSystem` interface ---------------------------------------------------------------

    def open(self, path: str, create: bool = False) -> FakeFile:
        directory, name = self._place(path)
        if create:
            self.enter("create", path)
            if name in directory.seen:
                raise FileExistsError(errno.EEXIST, "exists", path)
            directory.change({name: Contents(path)})
        return FakeFile(self, self._find(path))

    def read(self, path: str) -> bytes:
        if self.fault is not None and (code := self.fault("read", path)):
            self._fail("read", code, path)
        return bytes(self._find(path).written)

    def exists(self, path: str) -> bool:
        directory, name = self._place(path)
        return path in self.directories or name in directory.seen

    def list_directory(self, path: str) -> list[str]:
        directory = self.directories.get(path)
        return sorted(directory.seen) if directory else []

    def make_directory(self, path: str) -> None:
        # Directories are durable immediately, because the log creates only one and files matter
        # more.
        self.enter("make_directory", path)
        if path in self.directories:
            raise FileExistsError(errno.EEXIST, "exists", path)
        self.directories[path] = Directory()

    def rename(self, source: str, target: str) -> None:
        self.enter("rename", target)
        directory, name = self._place(source)
        contents = self._find(source)
        assert os.path.dirname(source) == os.path.dirname(target), "one directory is enough"
        directory.change({name: None, os.path.basename(target): contents})
        contents.path = target

    def unlink(self, path: str) -> None:
        self.enter("unlink", path)
        self._find(path)
        directory, name = self._place(path)
        directory.change({name: None})

    def sync_directory(self, path: str) -> None:
        self.enter("sync_directory", path)
        self.directories[path.rstrip("/")].sync()

    def lock(self, path: str) -> FakeFile:
        directory, name = self._place(path)
        if path in self.locks:
            raise BlockingIOError(errno.EAGAIN, "locked", path)
        if name not in directory.seen:
            directory.change({name: Contents(path)})
        self.locks[path] = FakeFile(self, self._find(path))
        return self.locks[path]

    # --- Test controls ------------------------------------------------------------------------

    def power_cut(self) -> None:
        """Simulate a power cut and reboot, which invalidates all open files."""
        for path in sorted(self.directories):
            directory = self.directories[path]
            for one in directory.files():
                if one.dirty or len(one.written) != len(one.sure):
                    self.fired["unsynced"] += 1
                one.power_cut(self._keeps)
            directory.power_cut(self._keeps)
        self._restart()

    def kill(self) -> None:
        """End the process only: the page cache keeps what was written."""
        self._restart()

    def wipe(self) -> None:
        """Give the machine a new empty disk."""
        self.directories = {"": Directory()}
        self._restart()

    def stop_before(self, call: int) -> None:
        """Raise PowerCut instead of the `call`-th system call from now, counted from 0."""
        self._stop_at = self.calls + call

    def flip(self, path: str, offset: int, mask: int = 1) -> None:
        """Corrupt one byte, both on disk and in the page cache."""
        contents = self._find(path)
        contents.written[offset] ^= mask
        if offset < len(contents.sure):
            contents.sure[offset] ^= mask
        self.fired["flip"] += 1

    def cut(self, path: str, size: int) -> None:
        """Shorten a file."""
        contents = self._find(path)
        del contents.written[size:], contents.sure[size:]
        contents.dirty = {sector for sector in contents.dirty if sector * SECTOR < size}

    def put(self, path: str, data: bytes) -> None:
        """Create a durable file with these contents."""
        directory, name = self._place(path)
        contents = Contents(path)
        contents.write(data, 0)
        contents.sync()
        directory.seen[name] = directory.sure[name] = contents

    @property
    def used(self) -> int:
        """Bytes used by files."""
        return sum(len(c.written) for directory in self.directories.values() for c in directory.seen.values())

    # --- Shared helpers -----------------------------------------------------------------------

    def enter(self, call: str, path: str) -> None:
        """Start a mutating call, which may fail or be interrupted by a power cut."""
        if self._stop_at is not None and self.calls >= self._stop_at:
            self._stop_at = None
            self.fired["stop"] += 1
            raise PowerCut(f"before {call} {path}")
        self.calls += 1
        if self.trace is not None:
            self.trace.append(f"{call} {os.path.basename(path)}")
        if self.fault is not None and (code := self.fault(call, path)):
            self._fail(call, code, path)

    def take_room(self, size: int) -> None:
        if self.capacity is not None and size > 0 and self.used + size > self.capacity:
            self._fail("room", errno.ENOSPC, "")

    def _fail(self, call: str, code: int, path: str) -> None:
        self.fired[f"{call} {errno.errorcode[code]}"] += 1
        raise OSError(code, os.strerror(code), path)

    def _keeps(self) -> bool:
        return self.rng.random() < self.keep

    def _restart(self) -> None:
        self.boot += 1
        self.locks.clear()
        self._stop_at = None

    def _place(self, path: str) -> tuple[Directory, str]:
        parent, _, name = path.rpartition("/")
        if parent not in self.directories:
            raise FileNotFoundError(errno.ENOENT, "no such directory", path)
        return self.directories[parent], name

    def _find(self, path: str) -> Contents:
        directory, name = self._place(path)
        if name not in directory.seen:
            raise FileNotFoundError(errno.ENOENT, "no such file", path)
        return directory.seen[name]


# --- A member's log, small enough to test at every byte ---------------------------------------

PATH = "/raft"
GROUP = LogIdentity(b"sixteen bytes id", 7)
CONF = ConfState(frozenset({1, 2, 7}), frozenset({9}))
SMALL = PreallocSizes(segment=8 << 10, reserve=16 << 10)


def fake_disk(seed: int = 0, capacity: int | None = None) -> FakeDisk:
    return FakeDisk(random.Random(seed), capacity)


def entry(index: int, term: int = 1, data: bytes = b"") -> Entry:
    return Entry(index, term, EntryKind.NORMAL, data or b"entry %d of term %d" % (index, term))


def persist(
    *entries: Entry,
    hard: tuple[int, int, int] | None = None,
    snapshot: SnapMeta | None = None,
    must_sync: bool = True,
) -> PersistRequest:
    state = HardState(*hard) if hard else None
    return PersistRequest(0, state, entries, snapshot, must_sync, ())


def new_log(disk: FakeDisk, *persists: PersistRequest, sizes: PreallocSizes = SMALL) -> LogStore:
    """A log with these writes in it, each in a frame of its own."""
    storage = LogStore.create(disk, PATH, GROUP, CONF, sizes)
    for one in persists:
        storage.write([one])
        storage.preallocate()
    return storage


def segments(disk: FakeDisk) -> list[str]:
    return [f"{PATH}/{name}" for name in filter_segment_names(disk.list_directory(PATH))]


def indexes(recovered: RecoveredState) -> list[int]:
    return [entry.index for entry in recovered.entries]


def read_back(disk: FakeDisk) -> RecoveredState:
    """Read the log without modifying it."""
    return read_log(disk, PATH).recovered


def reopened(disk: FakeDisk, sizes: PreallocSizes = SMALL) -> RecoveredState:
    """Return the state recovered from this disk, and assert that the log accepts new writes."""
    storage, recovered = LogStore.open(disk, PATH, sizes)
    last = storage.last_index
    storage.write([persist(entry(last + 1, max(recovered.hard.term, 1)))])
    storage.close()
    again = read_back(disk)
    assert again.entries[-1].index == last + 1
    assert again.hard == recovered.hard
    return recovered


def texts(entries: Iterable[Entry]) -> list[str]:
    return [entry.data.decode() for entry in entries]
