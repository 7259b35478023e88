"""
Durable storage of a member's write-ahead log and snapshots.

A `Storage` is used by one thread at a time and never by the event loop; see `storage_thread`. The
file formats are in `wal` and `snapshot_file`. All I/O goes through `FileSystem`, so the simulator
can run this same code on a faulty disk.

In each of these sequences, a step is durable before the next one begins:

- Frame: write and sync it, then acknowledge it.
- New segment: write and sync it under a temporary name, rename it and sync the directory. Only then
  is the next frame written to it.
- Snapshot: write, sync and rename the file, sync the directory, then write and sync a mark in the
  log. Older snapshots and segments may then be deleted, segments one at a time from the oldest.

A disk error is fatal: every later call raises the same error, and the process must exit. A failed
sync may have discarded its data even though the next sync would succeed. The directory is therefore
also marked as "condemned", because data that can be read from it may not be on disk.

A full disk is handled in advance, by preallocating the next segment and a reserve file. If either
allocation fails, `full` is set. Proposals are then rejected, while votes and entries from the
leader still have space.
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from lb.errors import AccordError, StartError, reason_of
from lb.raft.messages import ConfState, Entry, HardState, Persist, SnapMeta, Snapshot
from lb.storage.filesystem import File, FileSystem
from lb.storage.recovery import (
    BROKEN_SUFFIX,
    CONDEMNED_FILE,
    RESERVE_FILE,
    UNFINISHED_SUFFIX,
    FoundLog,
    NoLogError,
    Recovered,
    read_file,
    read_log,
)
from lb.storage.snapshot_file import encode_head, snapshot_name, snapshot_position
from lb.storage.wal import (
    FRAME_HEAD,
    SECTOR,
    Identity,
    Link,
    Mark,
    Record,
    SegmentHeader,
    encode_frame,
    encode_records,
    padded,
    segment_name,
)

LOCK_FILE = "lock"
SPARE_FILE = "spare" + UNFINISHED_SUFFIX
SNAPSHOTS_KEPT = 2
WRITE_BYTES_MAX = 1 << 20  # Largest single write of snapshot data.
NO_ROOM = (errno.ENOSPC, errno.EDQUOT)
ROUGHLY = 64 << 10  # An upper bound on a frame's size excluding its entries.


class StorageFailedError(AccordError):
    """The disk failed. Durability can no longer be guaranteed, so the process must exit."""


class DiskFullError(AccordError):
    """There is no space for a snapshot. Nothing was acknowledged or damaged."""


@dataclass(frozen=True, slots=True)
class Sizes:
    """Preallocation sizes, in bytes."""

    segment: int = 8 << 20
    reserve: int = 32 << 20


@dataclass(slots=True)
class _Kept:
    """A segment on disk, and the highest index in it that may still be needed."""

    name: str
    last_index: int


class Storage:
    """The log directory of one member. Use `create` or `open` to get an instance."""

    def __init__(self, files: FileSystem, path: str, identity: Identity, sizes: Sizes) -> None:
        self.path = path
        self.identity = identity
        self.full = False  # Reject proposals: the remaining space is for votes and replication.
        self.failed: StorageFailedError | None = None
        self._files = files
        self._sizes = sizes
        self._lock: File | None = None
        self._spare: File | None = None
        self._spare_size = 0
        self._reserve = False
        self._segments: list[_Kept] = []  # The last one is being written.
        self._file: File | None = None
        self._header = SegmentHeader(identity, 0, 0, 1, Link(0, 0))
        self._salt = 0
        self._offset = 0
        self._link = Link(0, 0)
        self._hard = self._sure_hard = HardState(0, 0, 0)
        self._mark = self._sure_mark = SnapMeta(0, 0, ConfState(frozenset(), frozenset()))
        self._sound_index = 0  # Index of the latest snapshot whose file is known to be intact.
        self.last_index = 0  # Index of the last entry, or of the snapshot if no entry follows it.

    # --- Opening and closing ------------------------------------------------------------------

    @classmethod
    def create(
        cls,
        files: FileSystem,
        path: str,
        identity: Identity,
        conf: ConfState,
        sizes: Sizes | None = None,
    ) -> Storage:
        """
        Create an empty log for a new member, with the initial configuration `conf`.

        A power failure before the first segment is durable leaves no log at all.
        """
        storage = cls(files, path, identity, sizes or Sizes())
        with storage._starting():
            if not files.exists(path):
                files.make_directory(path)
                files.sync_directory(path.rpartition("/")[0] or "/")
            storage._take_lock()
            storage._remove_unfinished()
            storage._mark = storage._sure_mark = SnapMeta(0, 0, conf)
            storage._begin_segment(0, first_index=1)
            storage.tend()
        return storage

    @classmethod
    def open(
        cls, files: FileSystem, path: str, sizes: Sizes | None = None
    ) -> tuple[Storage, Recovered]:
        """
        Open an existing log, repair any interrupted write, and make the result durable.

        Raises:
            NoLogError: The directory has no log.
            DamagedLog: The log is corrupt. It has not been modified.
            StartError: The log is locked or cannot be accessed.
        """
        if not files.exists(path):
            raise NoLogError(f"there is no Raft log in {path}")
        nobody = Identity(bytes(16), 0)
        storage = cls(files, path, nobody, sizes or Sizes())
        with storage._starting():
            storage._take_lock()
            found = read_log(files, path)
            storage.identity = found.recovered.identity
            storage._remove_unfinished()
            storage._go_on_with(found)
            storage.tend()
        return storage, found.recovered

    def close(self) -> None:
        """Close the files and release the lock. All acknowledged writes are already durable."""
        for file in (self._file, self._spare, self._lock):
            if file is not None:
                file.close()
        self._file = self._spare = self._lock = None

    # --- Operations ---------------------------------------------------------------------------

    def has_room_for(self, persists: Sequence[Persist], *marks: SnapMeta) -> bool:
        """
        Ensure that there is space for these writes, preallocating a segment if necessary.

        Return False if the disk is full. The log is then unchanged, and the call can be retried.
        """
        self._check()
        data = sum(entry.size for persist in persists for entry in persist.entries)
        if self._offset + data + ROUGHLY <= self._header.size and not marks:
            return True  # The common case, which avoids computing the exact size.
        marks += tuple(persist.snapshot for persist in persists if persist.snapshot)
        records: list[Record] = [self._hard, *(Mark(mark, restart=True) for mark in marks)]
        records += [entry for persist in persists for entry in persist.entries]
        need = padded(FRAME_HEAD + len(encode_records(records)))
        if self._offset + need <= self._header.size:
            return True
        with self._latched():
            try:
                self._have_spare(self._room_with(need))
            except OSError as error:
                if error.errno not in NO_ROOM:
                    raise
                self.full = True
                return False
        return True

    def write(self, persists: Sequence[Persist]) -> None:
        """
        Make the writes durable, in order, with one frame and one sync.

        If none of them has `must_sync` set, their changes are deferred to the next frame. Any
        snapshot that they refer to must already have been stored with `put_snapshot`.
        """
        self._check()
        records: list[Record] = []
        for persist in persists:
            records += self._take_in(persist)
        if any(persist.must_sync for persist in persists):
            with self._latched():
                self._append([*records, self._hard])
        if any(persist.snapshot for persist in persists):
            self._sound_index = self._mark.index
            self._prune_snapshots()

    def put_snapshot(self, snapshot: Snapshot) -> None:
        """
        Write a snapshot file durably. This may run concurrently with `write`.

        The snapshot takes effect only once `write` or `mark_snapshot` records it in the log.

        Raises:
            DiskFullError: There is no space. The log and existing snapshots are unchanged.
        """
        self._check()
        file = f"{self.path}/{snapshot_name(snapshot.meta)}"
        unfinished = file + UNFINISHED_SUFFIX
        data = encode_head(self.identity, snapshot) + snapshot.data
        with self._latched():
            if self._files.exists(unfinished):
                self._files.unlink(unfinished)
            self._write_new(unfinished, data)
            self._files.rename(unfinished, file)
            self._sync_directory()

    def make_room_for(self, snapshot: Snapshot) -> bool:
        """Release the reserve if it fits the snapshot and two segments. Return True if released."""
        with self._latched():
            fits = len(snapshot.data) + 2 * self._sizes.segment <= self._sizes.reserve
            return fits and self._release_reserve()

    def mark_snapshot(self, meta: SnapMeta) -> None:
        """Record in the log that a locally taken snapshot covers all entries up to its index."""
        self._check()
        if meta.index > self._mark.index:  # Otherwise the leader has sent a newer one.
            with self._latched():
                self._mark = meta
                self._hard = _at_least(self._hard, meta.index)
                self._append([Mark(meta, restart=False), self._hard])
            self._prune_snapshots()
        if meta.index == self._mark.index:
            self._sound_index = meta.index

    def save_snapshot(self, snapshot: Snapshot) -> None:
        """Write a locally taken snapshot and mark it in the log."""
        self.put_snapshot(snapshot)
        self.mark_snapshot(snapshot.meta)

    def compact(self, index: int) -> None:
        """Delete the segments that have no entry after `index` and are covered by a snapshot."""
        self._check()
        index = min(index, self._sound_index)
        with self._latched():
            while len(self._segments) > 1 and self._segments[0].last_index <= index:
                self._files.unlink(f"{self.path}/{self._segments[0].name}")
                # Sync after each deletion. Otherwise they could become durable out of order, and a
                # gap between segments counts as corruption.
                self._sync_directory()
                del self._segments[0]

    def tend(self) -> None:
        """
        Preallocate the next segment and the reserve, and update `full`.

        Call this after each `write`, once its acknowledgements have been dispatched, and
        periodically while `full` is set.
        """
        self._check()
        if self._spare is not None and self._reserve and not self.full:
            return
        with self._latched():
            try:
                if self._spare is None:
                    self._make_spare(self._sizes.segment)
                if not self._reserve:
                    self._make_reserve()
                self.full = False
            except OSError as error:
                if error.errno not in NO_ROOM:
                    raise
                self.full = True
                if self._spare is None and self._release_reserve():
                    with contextlib.suppress(OSError):
                        self._make_spare(self._sizes.segment)

    # --- Frames and segments ------------------------------------------------------------------

    def _take_in(self, persist: Persist) -> list[Record]:
        """Convert a `Persist` to records, and update the in-memory state to match."""
        records: list[Record] = []
        # This may come from an earlier write in the same frame; both become durable together.
        before = self._hard
        if persist.snapshot is not None:
            meta = persist.snapshot
            assert self._files.exists(f"{self.path}/{snapshot_name(meta)}"), (
                "internal error: a snapshot must be stored before the log refers to it"
            )
            assert meta.index > self._mark.index, (
                "internal error: the new Raft snapshot is not newer"
            )
            self.last_index = meta.index
            for kept in self._segments:
                kept.last_index = min(kept.last_index, meta.index)
            self._mark = meta
            self._hard = _at_least(self._hard, meta.index)
            records.append(Mark(meta, restart=True))
        for entry in persist.entries:
            self._take_entry(entry)
            records.append(entry)
        if persist.hard is not None:
            assert persist.hard.term >= self._hard.term, "internal error: the Raft term decreased"
            self._hard = _at_least(persist.hard, self._hard.commit)
        promises = records or (self._hard.term, self._hard.vote) != (before.term, before.vote)
        assert persist.must_sync or not promises, (
            "internal error: a Raft vote must be durable before it is sent"
        )
        return records

    def _take_entry(self, entry: Entry) -> None:
        assert entry.index <= self.last_index + 1, "internal error: the Raft log has a gap"
        assert entry.index > self._hard.commit, "internal error: overwriting a committed Raft entry"
        self.last_index = entry.index

    def _append(self, records: Sequence[Record]) -> None:
        indexes = [record.index for record in records if isinstance(record, Entry)]
        frame, link = encode_frame(self._salt, self._link, records)
        if self._offset + len(frame) > self._header.size:
            self._begin_segment(len(frame), min(indexes, default=self.last_index + 1))
            frame, link = encode_frame(self._salt, self._link, records)
        assert self._file is not None
        self._file.pwrite(frame, self._offset)
        self._sync(self._file)
        self._offset += len(frame)
        self._link = link
        self._sure_hard, self._sure_mark = self._hard, self._mark
        newest = self._segments[-1]
        newest.last_index = max(newest.last_index, *indexes, 0)

    def _begin_segment(self, need: int, first_index: int) -> None:
        """Start a new segment. Its first frame repeats the state needed to delete older ones."""
        file = self._take_spare(self._room_with(need))
        number = self._header.number + 1
        header = SegmentHeader(self.identity, number, self._spare_size, first_index, self._link)
        salt = header.salt
        frame, link = encode_frame(salt, self._link, self._opening())
        name = segment_name(number)
        file.pwrite(header.encode() + frame, 0)
        self._sync(file)
        self._files.rename(f"{self.path}/{SPARE_FILE}", f"{self.path}/{name}")
        self._sync_directory()
        if self._file is not None:
            self._file.close()
        self._file, self._header, self._salt = file, header, salt
        self._offset, self._link = SECTOR + len(frame), link
        self._segments.append(_Kept(name, 0))

    def _opening(self) -> list[Record]:
        return [Mark(self._sure_mark, restart=False), self._sure_hard]

    def _room_with(self, need: int) -> int:
        """Return the segment size needed for the opening frame plus a frame of `need` bytes."""
        opening_bytes = len(encode_frame(0, self._link, self._opening())[0])
        return max(self._sizes.segment, padded(SECTOR + opening_bytes + need))

    def _take_spare(self, room: int) -> File:
        self._have_spare(room)
        spare, self._spare = self._spare, None
        assert spare is not None
        return spare

    def _have_spare(self, room: int) -> None:
        """Ensure that the next segment is preallocated, releasing the reserve if necessary."""
        try:
            self._make_spare(room)
        except OSError as error:
            if error.errno not in NO_ROOM or not self._release_reserve():
                raise
            self.full = True
            self._make_spare(room)

    def _make_spare(self, room: int) -> None:
        """Preallocate a zeroed file of at least `room` bytes to become the next segment."""
        path = f"{self.path}/{SPARE_FILE}"
        if self._spare is not None and self._spare_size >= room:
            return
        if self._spare is None:
            self._spare = self._files.open(path, create=True)
        try:
            self._spare.preallocate(room)
        except OSError:
            self._spare.close()
            self._spare = None
            self._files.unlink(path)
            raise
        self._sync(self._spare)
        self._spare_size = room

    # --- Reserved space -----------------------------------------------------------------------

    def _make_reserve(self) -> None:
        path = f"{self.path}/{RESERVE_FILE}"
        file = self._files.open(path + UNFINISHED_SUFFIX, create=True)
        try:
            file.preallocate(self._sizes.reserve)
        except OSError:
            self._files.unlink(path + UNFINISHED_SUFFIX)
            raise
        finally:
            file.close()
        self._files.rename(path + UNFINISHED_SUFFIX, path)
        self._reserve = True

    def _release_reserve(self) -> bool:
        """Delete the reserve file. Return False if there is none."""
        if not self._reserve:
            return False
        self._files.unlink(f"{self.path}/{RESERVE_FILE}")
        self._sync_directory()
        self._reserve = False
        return True

    # --- Snapshots ----------------------------------------------------------------------------

    def _write_new(self, path: str, data: bytes) -> None:
        """Create and sync a file. If there is no space, remove it and raise `DiskFullError`."""
        file = None
        try:
            file = self._files.open(path, create=True)  # This can fail for lack of inodes.
            file.preallocate(len(data))
            for at in range(0, len(data), WRITE_BYTES_MAX):
                file.pwrite(data[at : at + WRITE_BYTES_MAX], at)
        except OSError as error:
            if file is not None:
                file.close()
            if error.errno not in NO_ROOM:
                raise
            if file is not None:
                self._files.unlink(path)
            self.full = True
            raise DiskFullError(f"not enough disk space for {path}", "free disk space") from None
        self._sync(file)
        file.close()

    def _prune_snapshots(self) -> None:
        """
        Keep only the latest `SNAPSHOTS_KEPT` snapshots up to the mark.

        The deletions are not synced, because a file that reappears after a power failure is removed
        again later.
        """
        with self._latched():
            names = self._files.list_directory(self.path)
            found = [(position, name) for name in names if (position := snapshot_position(name))]
            found = [(at, name) for at, name in sorted(found) if at[1] <= self._mark.index]
            for _, name in found[:-SNAPSHOTS_KEPT]:
                self._files.unlink(f"{self.path}/{name}")

    # --- Startup --------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _starting(self) -> Iterator[None]:
        """Convert disk errors to `StartError`, and close all files on any failure."""
        try:
            yield
        except (OSError, StorageFailedError) as error:
            self.close()
            raise StartError(
                f"the cluster log in {self.path} cannot be used: {reason_of(error)}",
                "free disk space, or make the directory writable for this user",
            ) from error
        except BaseException:
            self.close()
            raise

    def _take_lock(self) -> None:
        try:
            self._lock = self._files.lock(f"{self.path}/{LOCK_FILE}")
        except BlockingIOError:
            raise StartError(
                f"the cluster log in {self.path} is in use",
                "stop the other instance that uses this data_dir",
            ) from None

    def _remove_unfinished(self) -> None:
        for name in self._files.list_directory(self.path):
            if name.endswith(UNFINISHED_SUFFIX):
                self._files.unlink(f"{self.path}/{name}")
        self._reserve = self._files.exists(f"{self.path}/{RESERVE_FILE}")

    def _go_on_with(self, found: FoundLog) -> None:
        """Truncate a torn tail, sync the recovered data, and position the writer at its end."""
        newest, recovered = found.segments[-1], found.recovered
        self._header, self._salt = newest.header, newest.header.salt
        self._offset, self._link = newest.end, newest.link
        self._hard = self._sure_hard = recovered.hard
        self._mark = self._sure_mark = found.mark
        self._sound_index = recovered.snapshot.index
        self.last_index = recovered.base_index + len(recovered.entries)
        self._segments = [
            _Kept(segment.name.rpartition("/")[2], segment.last_index) for segment in found.segments
        ]
        self._file = self._files.open(newest.name)
        self._file.preallocate(newest.header.size)
        if newest.torn is not None:
            self._keep_broken(newest.name, newest.torn.offset, newest.torn.stop)
            self._file.pwrite(bytes(newest.header.size - newest.torn.offset), newest.torn.offset)
        # After a process crash, the data that was read may exist only in the page cache.
        self._sync(self._file)
        self._remove_orphans(found)
        self._sync_directory()
        if not newest.frames:  # The opening frame was torn; older segments supplied its state.
            with self._latched():
                self._append([Mark(self._mark, restart=False), self._hard])

    def _keep_broken(self, name: str, start: int, stop: int) -> None:
        """Save a copy of the truncated bytes for diagnosis. A failure does not prevent startup."""
        path = name + BROKEN_SUFFIX
        with contextlib.suppress(OSError):
            if self._files.exists(path):
                self._files.unlink(path)
            file = self._files.open(path, create=True)
            file.pwrite(read_file(self._files, name)[start:stop], 0)
            file.close()

    def _remove_orphans(self, found: FoundLog) -> None:
        """Delete snapshots that were never marked, and rename a corrupt one."""
        damaged = found.mark.index if found.recovered.snapshot != found.mark else None
        for name in self._files.list_directory(self.path):
            position = snapshot_position(name)
            if position is None:
                continue
            path = f"{self.path}/{name}"
            if position[1] > found.mark.index:
                self._files.unlink(path)
            elif position[1] == damaged:
                self._files.rename(path, path + BROKEN_SUFFIX)

    # --- Error handling -------------------------------------------------------------------------

    def _check(self) -> None:
        if self.failed is not None:
            raise self.failed

    @contextlib.contextmanager
    def _latched(self) -> Iterator[None]:
        """Make any disk error permanent, so that all later calls fail with it."""
        self._check()
        try:
            yield
        except OSError as error:
            self.failed = StorageFailedError(
                f"the disk that holds {self.path} failed: {error.strerror}",
                "check the disk; this process exits because it can no longer store writes durably",
            )
            raise self.failed from error

    def _sync(self, file: File) -> None:
        try:
            file.sync()
        except OSError as error:
            self._condemn(error)
            raise

    def _sync_directory(self) -> None:
        try:
            self._files.sync_directory(self.path)
        except OSError as error:
            self._condemn(error)
            raise

    def _condemn(self, error: OSError) -> None:
        """Try to write a marker file that tells the next startup that a sync failed."""
        note = (
            f"fsync failed ({error.strerror}): data that is still readable may not have reached "
            "the disk"
        )
        with contextlib.suppress(OSError):
            file = self._files.open(f"{self.path}/{CONDEMNED_FILE}", create=True)
            file.pwrite(note.encode() + b"\n", 0)
            file.sync()
            self._files.sync_directory(self.path)


def _at_least(hard: HardState, commit: int) -> HardState:
    return HardState(hard.term, hard.vote, max(hard.commit, commit))
