"""Detection of changes to a file from its `stat` fields, without reading it."""

# Compiled: it runs for requests for static files.

import os
from collections.abc import Iterable

# Device, inode, size, mtime and ctime (both in ns). The ctime also changes with the permissions.
FileStamp = tuple[int, int, int, int, int]
FileStamps = tuple[FileStamp | int, ...]


def stamp_from_stat(found: os.stat_result) -> FileStamp:
    """Return the fields of a `stat` result that reveal a change to the file."""
    return found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns


def file_stamp(path: str) -> FileStamp | None:
    """Return the stamp of a file or of a symlink's target, or None if `stat` fails."""
    try:
        return stamp_from_stat(os.stat(path))
    except OSError:
        return None


def file_stamps(paths: Iterable[str]) -> FileStamps:
    """Return each file's stamp, or else its errno, because a missing file may become inaccessible."""
    stamps: list[FileStamp | int] = []
    for path in paths:
        try:
            stamps.append(stamp_from_stat(os.stat(path)))
        except OSError as error:
            stamps.append(error.errno or 0)
    return tuple(stamps)
