"""
Durable storage of a member's write-ahead log and snapshots.

A `LogStore` is used by one thread at a time and never by the event loop; see `storage_thread`. The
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
also marked with the file `sync-failed`, because data that can be read from it may not be on disk.

A full disk is handled in advance, by preallocating the next segment and a reserve file. If either
allocation fails, `full` is set. Proposals are then rejected, while votes and entries from the
leader still have space.
"""

import contextlib
import errno
from collections.abc import Iterator, Sequence

from lb.errors import AccordError, StartError, error_reason
from lb.raft.messages import ConfState, Entry, HardState, PersistRequest, SnapMeta, Snapshot
from lb.storage.filesystem import File, FileSystem
from lb.storage.recovery import (
    BROKEN_SUFFIX,
    RESERVE_FILE,
    SYNC_FAILURE_FILE,
    TEMP_SUFFIX,
    LogContents,
    NoLogError,
    RecoveredState,
    read_file,
    read_log,
)
from lb.storage.snapshot_file import encode_snapshot_header, parse_snapshot_name, snapshot_name
from lb.storage.wal import (
    FRAME_HEADER_BYTES,
    SECTOR,
    FrameSeqAndChecksum,
    LogIdentity,
    Record,
    SegmentHeader,
    SnapshotMark,
    encode_frame,
    encode_records,
    round_up_to_sector,
    segment_name,
)
from lb.support.fast_dataclass import dataclass

LOCK_FILE = "lock"
SPARE_FILE = "spare" + TEMP_SUFFIX
SNAPSHOTS_KEPT = 2
WRITE_BYTES_MAX = 1 << 20  # Largest single write of snapshot data.
NO_SPACE_ERRNOS = (errno.ENOSPC, errno.EDQUOT)
FRAME_OVERHEAD_MAX = 64 << 10  # An upper bound on a frame's size excluding its entries.


class StorageFailedError(AccordError):
    """The disk failed. Durability can no longer be guaranteed, so the process must exit."""


class DiskFullError(AccordError):
    """There is no space for a snapshot. Nothing was acknowledged or damaged."""


@dataclass(frozen=True, slots=True)
class PreallocSizes:
    """Preallocation sizes, in bytes."""

    segment: int = 8 << 20
    reserve: int = 32 << 20


@dataclass(slots=True)
class _SegmentFile:
    """A segment on disk, and the highest index in it that may still be needed."""

    name: str
    last_index: int


class LogStore:
    """The log directory of one member. Use `create` or `open` to get an instance."""

    def __init__(self, files: FileSystem, path: str, identity: LogIdentity, sizes: PreallocSizes) -> None:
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
        self._segments: list[_SegmentFile] = []  # The last one is being written.
        self._file: File | None = None
        self._header = SegmentHeader(identity, 0, 0, 1, FrameSeqAndChecksum(0, 0))
        self._salt = 0
        self._offset = 0
        self._link = FrameSeqAndChecksum(0, 0)
        self._hard = self._durable_hard = HardState(0, 0, 0)
        self._mark = self._durable_mark = SnapMeta(0, 0, ConfState(frozenset(), frozenset()))
        self._intact_index = 0  # Index of the latest snapshot whose file is known to be intact.
        self.last_index = 0  # Index of the last entry, or of the snapshot if no entry follows it.

    # --- Opening and closing ------------------------------------------------------------------

    @classmethod
    def create(
        cls,
        files: FileSystem,
        path: str,
        identity: LogIdentity,
        conf: ConfState,
        sizes: PreallocSizes | None = None,
    ) -> LogStore:
        """
        Create an empty log for a new member, with the initial configuration `conf`.

        A power failure before the first segment is durable leaves no log at all.
        """
        storage = cls(files, path, identity, sizes or PreallocSizes())
        with storage._handle_startup_errors():
            if not files.exists(path):
                files.make_directory(path)
                files.sync_directory(path.rpartition("/")[0] or "/")
            storage._lock_directory()
            storage._remove_temp_files()
            storage._mark = storage._durable_mark = SnapMeta(0, 0, conf)
            storage._begin_segment(0, first_index=1)
            storage.preallocate()
        return storage

    @classmethod
    def open(
        cls, files: FileSystem, path: str, sizes: PreallocSizes | None = None
    ) -> tuple[LogStore, RecoveredState]:
        """
        Open an existing log, repair any interrupted write, and make the result durable.

        Raises:
            NoLogError: The directory has no log.
            CorruptLog: The log is corrupt. It has not been modified.
            StartError: The log is locked or cannot be accessed.
        """
        if not files.exists(path):
            raise NoLogError(f"there is no cluster log in {path}")
        placeholder = LogIdentity(bytes(16), 0)
        storage = cls(files, path, placeholder, sizes or PreallocSizes())
        with storage._handle_startup_errors():
            storage._lock_directory()
            found = read_log(files, path)
            storage.identity = found.recovered.identity
            storage._remove_temp_files()
            storage._repair_and_reopen_tail(found)
            storage.preallocate()
        return storage, found.recovered

    def close(self) -> None:
        """Close the files and release the lock. All acknowledged writes are already durable."""
        for file in (self._file, self._spare, self._lock):
            if file is not None:
                file.close()
        self._file = self._spare = self._lock = None

    # --- Operations ---------------------------------------------------------------------------

    def ensure_space_for(self, persists: Sequence[PersistRequest], *marks: SnapMeta) -> bool:
        """
        Ensure that there is space for these writes, preallocating a segment if necessary.

        Return False if the disk is full. The log is then unchanged, and the call can be retried.
        """
        self._raise_if_failed()
        data = sum(entry.size for persist in persists for entry in persist.entries)
        if self._offset + data + FRAME_OVERHEAD_MAX <= self._header.size and not marks:
            return True  # The common case, which avoids computing the exact size.
        marks += tuple(persist.snapshot for persist in persists if persist.snapshot)
        records: list[Record] = [self._hard, *(SnapshotMark(mark, restart=True) for mark in marks)]
        records += [entry for persist in persists for entry in persist.entries]
        need = round_up_to_sector(FRAME_HEADER_BYTES + len(encode_records(records)))
        if self._offset + need <= self._header.size:
            return True
        with self._latch_disk_errors():
            try:
                self._ensure_spare_segment(self._segment_size_for(need))
            except OSError as error:
                if error.errno not in NO_SPACE_ERRNOS:
                    raise
                self.full = True
                return False
        return True

    def write(self, persists: Sequence[PersistRequest]) -> None:
        """
        Make the writes durable, in order, with one frame and one sync.

        If none of them has `must_sync` set, their changes are deferred to the next frame. Any
        snapshot that they refer to must already have been stored with `put_snapshot`.
        """
        self._raise_if_failed()
        records: list[Record] = []
        for persist in persists:
            records += self._stage_persist_records(persist)
        if any(persist.must_sync for persist in persists):
            with self._latch_disk_errors():
                self._append_frame([*records, self._hard])
        if any(persist.snapshot for persist in persists):
            self._intact_index = self._mark.index
            self._prune_snapshots()

    def put_snapshot(self, snapshot: Snapshot) -> None:
        """
        Write a snapshot file durably. This may run concurrently with `write`.

        The snapshot takes effect only once `write` or `record_snapshot_in_log` records it in the log.

        Raises:
            DiskFullError: There is no space. The log and existing snapshots are unchanged.
        """
        self._raise_if_failed()
        file = f"{self.path}/{snapshot_name(snapshot.meta)}"
        unfinished = file + TEMP_SUFFIX
        data = encode_snapshot_header(self.identity, snapshot) + snapshot.data
        with self._latch_disk_errors():
            if self._files.exists(unfinished):
                self._files.unlink(unfinished)
            self._write_new_file(unfinished, data)
            self._files.rename(unfinished, file)
            self._sync_directory()

    def free_reserved_space_for_snapshot(self, snapshot: Snapshot) -> bool:
        """Release the reserve if it fits the snapshot and two segments. Return True if released."""
        with self._latch_disk_errors():
            fits = len(snapshot.data) + 2 * self._sizes.segment <= self._sizes.reserve
            return fits and self._delete_reserve_file()

    def record_snapshot_in_log(self, meta: SnapMeta) -> None:
        """Record in the log that a locally taken snapshot covers all entries up to its index."""
        self._raise_if_failed()
        if meta.index > self._mark.index:  # Otherwise the leader has sent a newer one.
            with self._latch_disk_errors():
                self._mark = meta
                self._hard = _with_min_commit(self._hard, meta.index)
                self._append_frame([SnapshotMark(meta, restart=False), self._hard])
            self._prune_snapshots()
        if meta.index == self._mark.index:
            self._intact_index = meta.index

    def save_snapshot(self, snapshot: Snapshot) -> None:
        """Write a locally taken snapshot and mark it in the log."""
        self.put_snapshot(snapshot)
        self.record_snapshot_in_log(snapshot.meta)

    def compact(self, index: int) -> None:
        """Delete the segments that have no entry after `index` and are covered by a snapshot."""
        self._raise_if_failed()
        index = min(index, self._intact_index)
        with self._latch_disk_errors():
            while len(self._segments) > 1 and self._segments[0].last_index <= index:
                self._files.unlink(f"{self.path}/{self._segments[0].name}")
                # Sync after each deletion. Otherwise they could become durable out of order, and a
                # gap between segments counts as corruption.
                self._sync_directory()
                del self._segments[0]

    def preallocate(self) -> None:
        """
        Preallocate the next segment and the reserve, and update `full`.

        Call this after each `write`, once its acknowledgements have been dispatched, and
        periodically while `full` is set.
        """
        self._raise_if_failed()
        if self._spare is not None and self._reserve and not self.full:
            return
        with self._latch_disk_errors():
            try:
                if self._spare is None:
                    self._allocate_spare_segment(self._sizes.segment)
                if not self._reserve:
                    self._allocate_reserve()
                self.full = False
            except OSError as error:
                if error.errno not in NO_SPACE_ERRNOS:
                    raise
                self.full = True
                if self._spare is None and self._delete_reserve_file():
                    with contextlib.suppress(OSError):
                        self._allocate_spare_segment(self._sizes.segment)

    # --- Frames and segments ------------------------------------------------------------------

    def _stage_persist_records(self, persist: PersistRequest) -> list[Record]:
        """Convert a `PersistRequest` to records, and update the in-memory state to match."""
        records: list[Record] = []
        # This may come from an earlier write in the same frame; both become durable together.
        before = self._hard
        if persist.snapshot is not None:
            meta = persist.snapshot
            assert self._files.exists(f"{self.path}/{snapshot_name(meta)}"), (
                "internal error: a snapshot must be stored before the log refers to it"
            )
            assert meta.index > self._mark.index, "internal error: the new Raft snapshot is not newer"
            self.last_index = meta.index
            for segment in self._segments:
                segment.last_index = min(segment.last_index, meta.index)
            self._mark = meta
            self._hard = _with_min_commit(self._hard, meta.index)
            records.append(SnapshotMark(meta, restart=True))
        for entry in persist.entries:
            self._advance_last_index(entry)
            records.append(entry)
        if persist.hard is not None:
            assert persist.hard.term >= self._hard.term, "internal error: the Raft term decreased"
            self._hard = _with_min_commit(persist.hard, self._hard.commit)
        needs_sync = records or (self._hard.term, self._hard.vote) != (before.term, before.vote)
        assert persist.must_sync or not needs_sync, (
            "internal error: a Raft vote must be durable before it is sent"
        )
        return records

    def _advance_last_index(self, entry: Entry) -> None:
        assert entry.index <= self.last_index + 1, "internal error: the Raft log has a gap"
        assert entry.index > self._hard.commit, "internal error: overwriting a committed Raft entry"
        self.last_index = entry.index

    def _append_frame(self, records: Sequence[Record]) -> None:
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
        self._durable_hard, self._durable_mark = self._hard, self._mark
        newest = self._segments[-1]
        newest.last_index = max(newest.last_index, *indexes, 0)

    def _begin_segment(self, need: int, first_index: int) -> None:
        """Start a new segment. Its first frame repeats the state needed to delete older ones."""
        file = self._take_spare_segment(self._segment_size_for(need))
        number = self._header.number + 1
        header = SegmentHeader(self.identity, number, self._spare_size, first_index, self._link)
        salt = header.salt
        frame, link = encode_frame(salt, self._link, self._segment_opening_records())
        name = segment_name(number)
        file.pwrite(header.encode() + frame, 0)
        self._sync(file)
        self._files.rename(f"{self.path}/{SPARE_FILE}", f"{self.path}/{name}")
        self._sync_directory()
        if self._file is not None:
            self._file.close()
        self._file, self._header, self._salt = file, header, salt
        self._offset, self._link = SECTOR + len(frame), link
        self._segments.append(_SegmentFile(name, 0))

    def _segment_opening_records(self) -> list[Record]:
        return [SnapshotMark(self._durable_mark, restart=False), self._durable_hard]

    def _segment_size_for(self, need: int) -> int:
        """Return the segment size needed for the opening frame plus a frame of `need` bytes."""
        opening_bytes = len(encode_frame(0, self._link, self._segment_opening_records())[0])
        return max(self._sizes.segment, round_up_to_sector(SECTOR + opening_bytes + need))

    def _take_spare_segment(self, size: int) -> File:
        self._ensure_spare_segment(size)
        spare, self._spare = self._spare, None
        assert spare is not None
        return spare

    def _ensure_spare_segment(self, size: int) -> None:
        """Ensure that the next segment is preallocated, releasing the reserve if necessary."""
        try:
            self._allocate_spare_segment(size)
        except OSError as error:
            if error.errno not in NO_SPACE_ERRNOS or not self._delete_reserve_file():
                raise
            self.full = True
            self._allocate_spare_segment(size)

    def _allocate_spare_segment(self, size: int) -> None:
        """Preallocate a zeroed file of at least `size` bytes to become the next segment."""
        path = f"{self.path}/{SPARE_FILE}"
        if self._spare is not None and self._spare_size >= size:
            return
        if self._spare is None:
            self._spare = self._files.open(path, create=True)
        try:
            self._spare.preallocate(size)
        except OSError:
            self._spare.close()
            self._spare = None
            self._files.unlink(path)
            raise
        self._sync(self._spare)
        self._spare_size = size

    # --- Reserved space -----------------------------------------------------------------------

    def _allocate_reserve(self) -> None:
        path = f"{self.path}/{RESERVE_FILE}"
        file = self._files.open(path + TEMP_SUFFIX, create=True)
        try:
            file.preallocate(self._sizes.reserve)
        except OSError:
            self._files.unlink(path + TEMP_SUFFIX)
            raise
        finally:
            file.close()
        self._files.rename(path + TEMP_SUFFIX, path)
        self._reserve = True

    def _delete_reserve_file(self) -> bool:
        """Delete the reserve file. Return False if there is none."""
        if not self._reserve:
            return False
        self._files.unlink(f"{self.path}/{RESERVE_FILE}")
        self._sync_directory()
        self._reserve = False
        return True

    # --- Snapshots ----------------------------------------------------------------------------

    def _write_new_file(self, path: str, data: bytes) -> None:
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
            if error.errno not in NO_SPACE_ERRNOS:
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
        with self._latch_disk_errors():
            names = self._files.list_directory(self.path)
            found = [(position, name) for name in names if (position := parse_snapshot_name(name))]
            found = [(at, name) for at, name in sorted(found) if at[1] <= self._mark.index]
            for _, name in found[:-SNAPSHOTS_KEPT]:
                self._files.unlink(f"{self.path}/{name}")

    # --- Startup --------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _handle_startup_errors(self) -> Iterator[None]:
        """Convert disk errors to `StartError`, and close all files on any failure."""
        try:
            yield
        except (OSError, StorageFailedError) as error:
            self.close()
            raise StartError(
                f"the cluster log in {self.path} cannot be used: {error_reason(error)}",
                "free disk space, or make the directory writable for this user",
            ) from error
        except BaseException:
            self.close()
            raise

    def _lock_directory(self) -> None:
        try:
            self._lock = self._files.lock(f"{self.path}/{LOCK_FILE}")
        except BlockingIOError:
            raise StartError(
                f"the cluster log in {self.path} is in use", "stop the other instance that uses this data_dir"
            ) from None

    def _remove_temp_files(self) -> None:
        for name in self._files.list_directory(self.path):
            if name.endswith(TEMP_SUFFIX):
                self._files.unlink(f"{self.path}/{name}")
        self._reserve = self._files.exists(f"{self.path}/{RESERVE_FILE}")

    def _repair_and_reopen_tail(self, found: LogContents) -> None:
        """Truncate a torn tail, sync the recovered data, and position the writer at its end."""
        newest, recovered = found.segments[-1], found.recovered
        self._header, self._salt = newest.header, newest.header.salt
        self._offset, self._link = newest.end, newest.link
        self._hard = self._durable_hard = recovered.hard
        self._mark = self._durable_mark = found.mark
        self._intact_index = recovered.snapshot.index
        self.last_index = recovered.base_index + len(recovered.entries)
        self._segments = [
            _SegmentFile(segment.name.rpartition("/")[2], segment.last_index) for segment in found.segments
        ]
        self._file = self._files.open(newest.name)
        self._file.preallocate(newest.header.size)
        if newest.torn is not None:
            self._back_up_torn_tail(newest.name, newest.torn.offset, newest.torn.stop)
            self._file.pwrite(bytes(newest.header.size - newest.torn.offset), newest.torn.offset)
        # After a process crash, the data that was read may exist only in the page cache.
        self._sync(self._file)
        self._remove_orphan_snapshots(found)
        self._sync_directory()
        if not newest.frames:  # The opening frame was torn; older segments supplied its state.
            with self._latch_disk_errors():
                self._append_frame([SnapshotMark(self._mark, restart=False), self._hard])

    def _back_up_torn_tail(self, name: str, start: int, stop: int) -> None:
        """Save a copy of the truncated bytes for diagnosis. A failure does not prevent startup."""
        path = name + BROKEN_SUFFIX
        with contextlib.suppress(OSError):
            if self._files.exists(path):
                self._files.unlink(path)
            file = self._files.open(path, create=True)
            file.pwrite(read_file(self._files, name)[start:stop], 0)
            file.close()

    def _remove_orphan_snapshots(self, found: LogContents) -> None:
        """Delete snapshots that were never marked, and rename a corrupt one."""
        damaged = found.mark.index if found.recovered.snapshot != found.mark else None
        for name in self._files.list_directory(self.path):
            position = parse_snapshot_name(name)
            if position is None:
                continue
            path = f"{self.path}/{name}"
            if position[1] > found.mark.index:
                self._files.unlink(path)
            elif position[1] == damaged:
                self._files.rename(path, path + BROKEN_SUFFIX)

    # --- Error handling -------------------------------------------------------------------------

    def _raise_if_failed(self) -> None:
        if self.failed is not None:
            raise self.failed

    @contextlib.contextmanager
    def _latch_disk_errors(self) -> Iterator[None]:
        """Make any disk error permanent, so that all later calls fail with it."""
        self._raise_if_failed()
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
            self._write_sync_failure_marker(error)
            raise

    def _sync_directory(self) -> None:
        try:
            self._files.sync_directory(self.path)
        except OSError as error:
            self._write_sync_failure_marker(error)
            raise

    def _write_sync_failure_marker(self, error: OSError) -> None:
        """Try to write a marker file that tells the next startup that a sync failed."""
        note = f"fsync failed ({error.strerror}): data that is still readable may not have reached the disk"
        with contextlib.suppress(OSError):
            file = self._files.open(f"{self.path}/{SYNC_FAILURE_FILE}", create=True)
            file.pwrite(note.encode() + b"\n", 0)
            file.sync()
            self._files.sync_directory(self.path)


def _with_min_commit(hard: HardState, commit: int) -> HardState:
    return HardState(hard.term, hard.vote, max(hard.commit, commit))
