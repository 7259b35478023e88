"""The system calls by which a member's log and snapshots reach the disk, and no others.

The log's code takes a `FileSystem`. In production that is `RealFileSystem`; in tests and in
the simulator it is a disk that forgets, tears and fails. Paths are plain strings. Any call may
raise OSError; what a call did before it raised is unknown.

What holds after which call, on the real one as on the fake:

- what was written is sure to be there once `File.sync` returned, not before;
- a name made, changed or taken away by `open`, `rename` or `unlink` is sure to be so once
  `sync_directory` returned, not before;
- `rename` puts a file in another's place at once: nobody ever sees neither.
"""

from __future__ import annotations

import errno
import fcntl
import logging
import os
import time
from collections.abc import Callable
from typing import Final, Protocol, TypeVar

from lb.control.storage.atomic_file import FILE_MODE
from lb.linux import REFUSED

log = logging.getLogger(__name__)

DIRECTORY_MODE = 0o700
NO_DESCRIPTOR: Final = (errno.EMFILE, errno.ENFILE)
DESCRIPTOR_AGAIN_SECONDS: Final = 0.1
# Where room can't be asked for: by a filter of system calls, or musl beside a plain file system.
_NO_FALLOCATE: Final = REFUSED | {errno.EOPNOTSUPP}
ZEROS_AT_ONCE: Final = 1 << 20

T = TypeVar("T")


class File(Protocol):
    """An open file, written at offsets that its owner keeps."""

    def pwrite(self, data: bytes, offset: int) -> None:
        """Write all of `data` at `offset`."""

    def sync(self) -> None:
        """Wait until all that was written, and the size, is on the disk (fdatasync)."""

    def preallocate(self, size: int) -> None:
        """Make the file at least `size` bytes long, in room that is sure to be there, zeroed."""

    def close(self) -> None:
        """Let go of the file; once is enough, more does no harm."""


class FileSystem(Protocol):
    """Files and names."""

    def open(self, path: str, create: bool = False) -> File:
        """Open for writing what is there; with `create`, a new empty file (it must not be)."""

    def read(self, path: str) -> bytes:
        """All of a file."""

    def exists(self, path: str) -> bool:
        """Whether there is a file or directory of that name."""

    def list_directory(self, path: str) -> list[str]:
        """The names in a directory, sorted; none if there is no such directory."""

    def make_directory(self, path: str) -> None:
        """Make a directory, which must not be there."""

    def rename(self, source: str, target: str) -> None:
        """Give a file another name, in the place of what had it."""

    def unlink(self, path: str) -> None:
        """Take a file's name away."""

    def sync_directory(self, path: str) -> None:
        """Wait until a directory's names are on the disk."""

    def lock(self, path: str) -> File:
        """Make or open a file and lock it for us alone, until it is closed; BlockingIOError."""


class RealFile:
    """A descriptor."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def pwrite(self, data: bytes, offset: int) -> None:
        rest = memoryview(data)
        while rest:  # A short write is followed up: that finishes it, or says what is wrong.
            written = os.pwrite(self._descriptor, rest, offset)
            if not written:
                raise OSError(errno.EIO, "the disk accepted no data")
            rest, offset = rest[written:], offset + written

    def sync(self) -> None:
        os.fdatasync(self._descriptor)

    def preallocate(self, size: int) -> None:
        """Have the file system set room aside, so that no later write can lack it."""
        try:
            os.posix_fallocate(self._descriptor, 0, size)
        except OSError as error:
            if error.errno not in _NO_FALLOCATE:
                raise
            end = os.fstat(self._descriptor).st_size
            while end < size:
                end += os.pwrite(self._descriptor, bytes(min(size - end, ZEROS_AT_ONCE)), end)

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


def _with_descriptor(take: Callable[[], T]) -> T:
    """
    Return what was taken, as soon as there is a descriptor for it.

    That none is left, in a flood perhaps, says nothing of the disk. Told as an error of it, it
    would condemn a log that is whole.
    """
    told = False
    while True:
        try:
            return take()
        except OSError as error:
            if error.errno not in NO_DESCRIPTOR:
                raise
            if not told:
                why = "raise LimitNOFILE, or fs.file-max"
                log.error(
                    "the cluster log is waiting for a free file descriptor (%s): %s",
                    error.strerror,
                    why,
                )
            told = True
        time.sleep(DESCRIPTOR_AGAIN_SECONDS)


def _open(path: str, flags: int, mode: int = 0) -> int:
    return _with_descriptor(lambda: os.open(path, flags | os.O_CLOEXEC, mode))


class RealFileSystem:
    """The kernel's."""

    def open(self, path: str, create: bool = False) -> RealFile:
        flags = os.O_WRONLY | (os.O_CREAT | os.O_EXCL if create else 0)
        return RealFile(_open(path, flags, FILE_MODE))

    def read(self, path: str) -> bytes:
        with open(_open(path, os.O_RDONLY), "rb") as file:
            return file.read()

    def exists(self, path: str) -> bool:
        return os.path.lexists(path)

    def list_directory(self, path: str) -> list[str]:
        """The names, sorted: no order but ours may decide anything."""
        try:
            return sorted(_with_descriptor(lambda: os.listdir(path)))
        except FileNotFoundError:
            return []

    def make_directory(self, path: str) -> None:
        """Make a directory that only we may look into."""
        os.mkdir(path, DIRECTORY_MODE)

    def rename(self, source: str, target: str) -> None:
        os.rename(source, target)

    def unlink(self, path: str) -> None:
        os.unlink(path)

    def sync_directory(self, path: str) -> None:
        descriptor = _open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)

    def lock(self, path: str) -> RealFile:
        """Lock, without waiting; the kernel lets go when this process ends."""
        descriptor = _open(path, os.O_RDWR | os.O_CREAT, FILE_MODE)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(descriptor)
            raise
        return RealFile(descriptor)
