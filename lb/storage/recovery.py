"""
Reads and validates a member's WAL and snapshots, without modifying anything.

Startup, `lb wal verify` and `lb wal dump` all use `read_log`. At startup, `storage` then repairs
what a power failure left incomplete.
"""

from __future__ import annotations

import errno
from dataclasses import dataclass

from lb.errors import StartError
from lb.raft.messages import ConfState, Entry, HardState, SnapMeta, Snapshot
from lb.storage.filesystem import FileSystem
from lb.storage.snapshot_file import decode_snapshot, snapshot_name, snapshot_position
from lb.storage.wal import DamagedLog, Identity, Replay, Segment, read_segment

LOG_DIRECTORY = "raft"  # Relative to the data_dir.
SEGMENT_PREFIX = "wal-"
BROKEN_SUFFIX = ".broken"
UNFINISHED_SUFFIX = ".tmp"
CONDEMNED_FILE = "condemned"  # Marks a failed fsync: readable data may not be durable.
RESERVE_FILE = "reserve"


class NoLogError(StartError):
    """The directory has no log: the member has not persisted anything yet, or is not a member."""


@dataclass(frozen=True, slots=True)
class Recovered:
    """The state that a member had when it stopped, and notes on its recovery."""

    identity: Identity
    hard: HardState
    conf: ConfState  # as of the snapshot; later entries may change it
    snapshot: SnapMeta  # index 0 if there is no snapshot
    data: bytes | None  # the snapshot's contents, or None if there is no snapshot
    base_index: int  # the index before the first entry; at most snapshot.index
    base_term: int
    entries: tuple[Entry, ...]
    notes: tuple[str, ...]  # repairs and fallbacks, to be logged


@dataclass(slots=True)
class FoundLog:
    """The validated contents of a log directory."""

    path: str
    segments: list[Segment]
    recovered: Recovered
    mark: SnapMeta  # The latest marked snapshot. `recovered` may use an older one.


def read_log(files: FileSystem, path: str, *, condemned: bool = False) -> FoundLog:
    """
    Read a member's log and its snapshot.

    A log that is marked as condemned after a failed fsync is read only if `condemned` is true.

    Raises:
        NoLogError: The directory has no log.
        DamagedLog: Data that should be durable is missing or corrupt, or the log is condemned.
    """
    names = files.list_directory(path)
    if not condemned:
        _check_not_condemned(files, path, names)
    segments = _read_segments(files, path, names)
    if not segments:
        if left := [name for name in names if snapshot_position(name)]:
            raise DamagedLog(
                f"{path}/{left[-1]}",
                0,
                "found a snapshot of the cluster state, but the Raft log that belongs to it is "
                "missing",
            )
        raise NoLogError(f"there is no Raft log in {path}")
    replay = Replay()
    for segment in segments:
        for frame in segment.frames:
            try:
                for record in frame.records:
                    replay.take(record)
            except ValueError as error:
                raise DamagedLog(segment.name, frame.offset, str(error)) from None
    last = segments[-1]
    try:
        hard, mark = replay.finish()
    except ValueError as error:
        raise DamagedLog(last.name, last.end, str(error)) from None
    notes = [
        f"{segment.name}: discarded an incomplete write at byte {segment.torn.offset}: "
        f"{segment.torn.why}"
        for segment in segments
        if segment.torn
    ]
    snapshot = _choose_snapshot(files, path, segments[0].header.identity, mark, replay, notes)
    recovered = _recovered(segments[0].header.identity, hard, mark, snapshot, replay, notes)
    return FoundLog(path, segments, recovered, mark)


def read_file(files: FileSystem, path: str) -> bytes:
    """Read a file of the log. A missing file or an I/O error raises `DamagedLog`."""
    try:
        return files.read(path)
    except OSError as error:
        if error.errno in (errno.EIO, errno.ENOENT):
            raise DamagedLog(
                path, 0, f"cannot read the cluster's Raft log: {error.strerror}"
            ) from None
        raise StartError(
            f"cannot read {path}: {error.strerror}", "make it readable for this user"
        ) from None


def _check_not_condemned(files: FileSystem, path: str, names: list[str]) -> None:
    if CONDEMNED_FILE in names:
        file = f"{path}/{CONDEMNED_FILE}"
        raise DamagedLog(file, 0, read_file(files, file).decode(errors="replace").strip())


def segment_files(names: list[str]) -> list[str]:
    """Return the segment files among the names in a log directory, preserving their order."""
    return [name for name in names if name.startswith(SEGMENT_PREFIX) and "." not in name]


def _read_segments(files: FileSystem, path: str, names: list[str]) -> list[Segment]:
    known = segment_files(names)
    segments: list[Segment] = []
    for name in known:
        file = f"{path}/{name}"
        before = segments[-1] if segments else None
        data = read_file(files, file)
        segments.append(read_segment(file, data, before, last=name == known[-1]))
    return segments


def _choose_snapshot(
    files: FileSystem,
    path: str,
    identity: Identity,
    mark: SnapMeta,
    replay: Replay,
    notes: list[str],
) -> Snapshot | None:
    """Read the marked snapshot or, if it is corrupt, an older one that the log continues from."""
    if mark.index == 0:
        return None
    file = f"{path}/{snapshot_name(mark)}"
    try:
        return decode_snapshot(file, read_file(files, file), identity)
    except DamagedLog as damage:
        for name in reversed(files.list_directory(path)):
            position = snapshot_position(name)
            if position is None or not _leads_on(replay, mark, position):
                continue
            older = f"{path}/{name}"
            try:
                snapshot = decode_snapshot(older, read_file(files, older), identity)
            except DamagedLog as also:
                notes.append(str(also))
                continue
            notes.append(f"{damage}; used {name} and the log after it to recover the cluster state")
            return snapshot
        raise


def _leads_on(replay: Replay, mark: SnapMeta, position: tuple[int, int]) -> bool:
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


def _recovered(
    identity: Identity,
    hard: HardState,
    mark: SnapMeta,
    snapshot: Snapshot | None,
    replay: Replay,
    notes: list[str],
) -> Recovered:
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
    return Recovered(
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
