"""
Reads and validates a member's WAL and snapshots, without modifying anything.

Startup, `lb wal verify` and `lb wal dump` all use `read_log`. At startup, `storage` then repairs
what a power failure left incomplete.
"""

import errno

from lb.errors import StartError
from lb.raft.messages import ConfState, Entry, HardState, SnapMeta, Snapshot
from lb.storage.filesystem import FileSystem
from lb.storage.snapshot_file import decode_snapshot, parse_snapshot_name, snapshot_name
from lb.storage.wal import CorruptLog, LogIdentity, Segment, WalReplay, read_segment
from lb.support.fast_dataclass import dataclass

LOG_DIRECTORY = "raft"  # Relative to the data_dir.
SEGMENT_PREFIX = "wal-"
BROKEN_SUFFIX = ".broken"
TEMP_SUFFIX = ".tmp"
SYNC_FAILURE_FILE = "sync-failed"  # Marks a failed fsync: readable data may not be durable.
RESERVE_FILE = "reserve"


class NoLogError(StartError):
    """The directory has no log: the member has not persisted anything yet, or is not a member."""


@dataclass(frozen=True, slots=True)
class RecoveredState:
    """The state that a member had when it stopped, and notes on its recovery."""

    identity: LogIdentity
    hard: HardState
    conf: ConfState  # The membership as of the snapshot; later entries may change it.
    snapshot: SnapMeta  # index 0 if there is no snapshot
    data: bytes | None  # the snapshot's contents, or None if there is no snapshot
    base_index: int  # the index before the first entry; at most snapshot.index
    base_term: int
    entries: tuple[Entry, ...]
    notes: tuple[str, ...]  # repairs and fallbacks, to be logged


@dataclass(slots=True)
class LogContents:
    """The validated contents of a log directory."""

    path: str
    segments: list[Segment]
    recovered: RecoveredState
    mark: SnapMeta  # The latest marked snapshot. `recovered` may use an older one.


def read_log(files: FileSystem, path: str, *, ignore_sync_failure: bool = False) -> LogContents:
    """
    Read a member's log and its snapshot.

    A log that is marked with `SYNC_FAILURE_FILE` is read only if `ignore_sync_failure` is
    true.

    Raises:
        NoLogError: The directory has no log.
        CorruptLog: Data that should be durable is missing or corrupt, or an fsync has failed.
    """
    names = files.list_directory(path)
    if SYNC_FAILURE_FILE in names and not ignore_sync_failure:
        marker = f"{path}/{SYNC_FAILURE_FILE}"
        raise CorruptLog(marker, 0, read_file(files, marker).decode(errors="replace").strip())
    segments = _read_segments(files, path, names)
    if not segments:
        if snapshots := [name for name in names if parse_snapshot_name(name)]:
            raise CorruptLog(
                f"{path}/{snapshots[-1]}",
                0,
                "found a snapshot of the registry, but the cluster log that belongs to it is missing",
            )
        raise NoLogError(f"there is no cluster log in {path}")
    replay = WalReplay()
    for segment in segments:
        for frame in segment.frames:
            try:
                for record in frame.records:
                    replay.apply_record(record)
            except ValueError as error:
                raise CorruptLog(segment.name, frame.offset, str(error)) from None
    try:
        hard, mark = replay.finish()
    except ValueError as error:
        raise segments[-1].corruption(str(error)) from None
    notes = [
        f"{segment.name}: discarded an incomplete write at byte {segment.torn.offset}: {segment.torn.reason}"
        for segment in segments
        if segment.torn
    ]
    snapshot = _read_newest_intact_snapshot(files, path, segments[0].header.identity, mark, replay, notes)
    recovered = _build_recovered_state(segments[0].header.identity, hard, mark, snapshot, replay, notes)
    return LogContents(path, segments, recovered, mark)


def read_file(files: FileSystem, path: str) -> bytes:
    """Read a file of the log. A missing file or an I/O error raises `CorruptLog`."""
    try:
        return files.read(path)
    except OSError as error:
        if error.errno in (errno.EIO, errno.ENOENT):
            raise CorruptLog(path, 0, f"cannot read the cluster log: {error.strerror}") from None
        raise StartError(f"cannot read {path}: {error.strerror}", "make it readable for this user") from None


def filter_segment_names(names: list[str]) -> list[str]:
    """Return the segment files among the names in a log directory, preserving their order."""
    return [name for name in names if name.startswith(SEGMENT_PREFIX) and "." not in name]


def _read_segments(files: FileSystem, path: str, names: list[str]) -> list[Segment]:
    known = filter_segment_names(names)
    segments: list[Segment] = []
    for name in known:
        file = f"{path}/{name}"
        previous = segments[-1] if segments else None
        data = read_file(files, file)
        segments.append(read_segment(file, data, previous, last=name == known[-1]))
    return segments


def _read_newest_intact_snapshot(
    files: FileSystem, path: str, identity: LogIdentity, mark: SnapMeta, replay: WalReplay, notes: list[str]
) -> Snapshot | None:
    """Read the marked snapshot or, if it is corrupt, an older one that the log continues from."""
    if mark.index == 0:
        return None
    file = f"{path}/{snapshot_name(mark)}"
    try:
        return decode_snapshot(file, read_file(files, file), identity)
    except CorruptLog as damage:
        for name in reversed(files.list_directory(path)):
            position = parse_snapshot_name(name)
            if position is None or not _log_continues_from(replay, mark, position):
                continue
            older = f"{path}/{name}"
            try:
                snapshot = decode_snapshot(older, read_file(files, older), identity)
            except CorruptLog as error:
                notes.append(str(error))
                continue
            notes.append(f"{damage}; used {name} and the log after it to recover the registry")
            return snapshot
        raise


def _log_continues_from(replay: WalReplay, mark: SnapMeta, position: tuple[int, int]) -> bool:
    """Whether the log has all entries from an older snapshot to the mark, with matching terms."""
    term, index = position
    if index >= mark.index or not replay.entries:
        return False
    first = replay.entries[0].index
    if first > index + 1 or replay.entries[-1].index < mark.index:
        return False
    if first <= index and replay.entries[index - first].term != term:
        return False
    return replay.entries[mark.index - first].term == mark.term


def _build_recovered_state(
    identity: LogIdentity,
    hard: HardState,
    mark: SnapMeta,
    snapshot: Snapshot | None,
    replay: WalReplay,
    notes: list[str],
) -> RecoveredState:
    meta = snapshot.meta if snapshot else mark
    entries = replay.entries
    base_index, base_term = meta.index, meta.term
    if entries and entries[0].index <= meta.index:
        # Entries before the snapshot are kept for lagging followers. The first one only supplies
        # the base index and term.
        base_index, base_term = entries[0].index, entries[0].term
        entries = entries[1:]
        if base_index == 1:
            base_index, base_term, entries = 0, 0, replay.entries
    return RecoveredState(
        identity,
        hard,
        meta.conf,
        meta,
        snapshot.data if snapshot else None,
        base_index,
        base_term,
        tuple(entries),
        tuple(notes),
    )
