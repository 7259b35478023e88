"""
The file system interface that the WAL and snapshot code uses for all I/O.

Production uses `RealFileSystem`. Tests and the simulator use a fake that loses data, tears writes
and returns errors. Paths are strings. Any call may raise OSError, in which case its effect is
unknown.

Both implementations give the same guarantees:

- Written data is durable only after `File.sync` returns.
- A directory change made by `open`, `rename` or `unlink` is durable only after `sync_directory`
  returns.
- `rename` replaces its target atomically.
"""

import errno
import fcntl
import logging
import os
import time
from collections.abc import Callable
from typing import Final, Protocol

from lb.storage.atomic_file import FILE_MODE
from lb.support.linux import SYSCALL_DENIED_ERRNOS

log = logging.getLogger(__name__)

DIRECTORY_MODE = 0o700
FD_EXHAUSTED_ERRNOS: Final = (errno.EMFILE, errno.ENFILE)
FD_RETRY_S: Final = 0.1
# Errors that mean fallocate is unavailable: it is blocked by a system call filter, or the file
# system lacks it and libc (musl) does not emulate it.
_NO_FALLOCATE: Final = SYSCALL_DENIED_ERRNOS | {errno.EOPNOTSUPP}
ZERO_FILL_BYTES: Final = 1 << 20


class File(Protocol):
    """An open file. The caller tracks the write offset."""

    def pwrite(self, data: bytes, offset: int) -> None:
        """Write all of `data` at `offset`."""

    def sync(self) -> None:
        """Block until the written data and the file size are durable (fdatasync)."""

    def preallocate(self, size: int) -> None:
        """Extend the file to at least `size` bytes with allocated, zeroed space."""

    def close(self) -> None:
        """Close the file. Calling this again has no effect."""


class FileSystem(Protocol):
    """File and directory operations."""

    def open(self, path: str, create: bool = False) -> File:
        """Open an existing file for writing. With `create`, create one, which must not exist."""

    def read(self, path: str) -> bytes:
        """Return the entire contents of a file."""

    def exists(self, path: str) -> bool:
        """Whether a file or directory exists at `path`."""

    def list_directory(self, path: str) -> list[str]:
        """Return the sorted names in a directory, or an empty list if it does not exist."""

    def make_directory(self, path: str) -> None:
        """Create a directory, which must not exist."""

    def rename(self, source: str, target: str) -> None:
        """Rename a file, atomically replacing any existing target."""

    def unlink(self, path: str) -> None:
        """Delete a file."""

    def sync_directory(self, path: str) -> None:
        """Block until the directory's entries are durable."""

    def lock(self, path: str) -> File:
        """Open or create a file and lock it until it is closed. Raise BlockingIOError if held."""


class RealFile:
    """A `File` backed by a file descriptor."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def pwrite(self, data: bytes, offset: int) -> None:
        rest = memoryview(data)
        while rest:  # Continue after a short write, which either completes it or raises the error.
            written = os.pwrite(self._fd, rest, offset)
            if not written:
                raise OSError(errno.EIO, "a write to the disk stored no data")
            rest, offset = rest[written:], offset + written

    def sync(self) -> None:
        os.fdatasync(self._fd)

    def preallocate(self, size: int) -> None:
        """Allocate disk space in advance, so that later writes cannot run out of it."""
        try:
            os.posix_fallocate(self._fd, 0, size)
        except OSError as error:
            if error.errno not in _NO_FALLOCATE:
                raise
            end = os.fstat(self._fd).st_size
            while end < size:
                end += os.pwrite(self._fd, bytes(min(size - end, ZERO_FILL_BYTES)), end)

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


def _retry_on_fd_exhaustion[T](call: Callable[[], T]) -> T:
    """
    Call `call`, retrying for as long as no file descriptor is available.

    Descriptor exhaustion, for example during a connection flood, is not a disk failure. Reporting
    it as one would mark an intact log as unusable.
    """
    logged = False
    while True:
        try:
            return call()
        except OSError as error:
            if error.errno not in FD_EXHAUSTED_ERRNOS:
                raise
            if not logged:
                hint = "raise LimitNOFILE in the systemd unit, or the fs.file-max sysctl"
                log.error(
                    "the cluster log is waiting for a free file descriptor (%s): %s", error.strerror, hint
                )
            logged = True
        time.sleep(FD_RETRY_S)


def _open(path: str, flags: int, mode: int = 0) -> int:
    return _retry_on_fd_exhaustion(lambda: os.open(path, flags | os.O_CLOEXEC, mode))


class RealFileSystem:
    """The `FileSystem` of the operating system."""

    def open(self, path: str, create: bool = False) -> RealFile:
        flags = os.O_WRONLY | (os.O_CREAT | os.O_EXCL if create else 0)
        return RealFile(_open(path, flags, FILE_MODE))

    def read(self, path: str) -> bytes:
        with open(_open(path, os.O_RDONLY), "rb") as file:
            return file.read()

    def exists(self, path: str) -> bool:
        return os.path.lexists(path)

    def list_directory(self, path: str) -> list[str]:
        """Return the names sorted, so that behaviour does not depend on directory order."""
        try:
            return sorted(_retry_on_fd_exhaustion(lambda: os.listdir(path)))
        except FileNotFoundError:
            return []

    def make_directory(self, path: str) -> None:
        """Create a directory that only its owner can access."""
        os.mkdir(path, DIRECTORY_MODE)

    def rename(self, source: str, target: str) -> None:
        os.rename(source, target)

    def unlink(self, path: str) -> None:
        os.unlink(path)

    def sync_directory(self, path: str) -> None:
        fd = _open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)

    def lock(self, path: str) -> RealFile:
        """Take a non-blocking flock, which the kernel releases when the process exits."""
        fd = _open(path, os.O_RDWR | os.O_CREAT, FILE_MODE)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(fd)
            raise
        return RealFile(fd)
