"""
Storage for buffered bodies: in memory, overflowing to an unlinked temporary file.

The event loop never touches the disk. A thread does, with at most one job per file at a time. When
the limits are reached the sender is paused, as it would be without buffering.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import tempfile
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import IO, Final

from lb.proxy.static.io_threads import DiskThreads

log = logging.getLogger(__name__)

# Limits per instance, divided equally among its workers.
MEMORY_BYTES_MAX: Final = 256 * 1024**2
DISK_BYTES_MAX: Final = 4 * 1024**3
FILES_MAX: Final = 64  # per worker; each file queues at most one job, plus its close
BEHIND_BYTES_MAX: Final = 1024**2  # bytes per message that are waiting to be written to disk
READ_BYTES: Final = 256 * 1024  # size of one disk read
SPARED_BYTES: Final = 512 * 1024**2  # disk space to leave free for other programs
FOLDER: Final = "/var/tmp"  # used if $TMPDIR is unset; /tmp may be in memory


class Medium(Enum):
    """Where the next bytes are stored."""

    MEMORY = "memory"
    DISK = "disk"
    NOWHERE = "nowhere"


@dataclass(slots=True)
class Amount:
    """Byte counts for memory and disk, either used or allowed."""

    memory: int
    disk: int


def place_of_next(
    held: Amount, allowed: Amount, all_held: Amount, all_allowed: Amount, *, on_disk: bool
) -> Medium:
    """
    Decide where to store a message's next bytes.

    `held` and `allowed` are the message's usage and limits; `all_held` and `all_allowed` are the
    worker's. `on_disk` means that earlier bytes are on disk, so these must follow them there to
    preserve the order.
    """
    if not on_disk and held.memory < allowed.memory and all_held.memory < all_allowed.memory:
        return Medium.MEMORY
    if held.disk < allowed.disk and all_held.disk < all_allowed.disk:
        return Medium.DISK
    return Medium.NOWHERE


class _File:
    """An unlinked temporary file. All methods run in the disk thread."""

    def __init__(self) -> None:
        self._file: IO[bytes] | None = None
        self._fd = -1

    def write(self, data: bytes, offset: int) -> bytes:
        if self._file is None:
            folder = os.environ.get("TMPDIR", FOLDER)
            self._file = tempfile.TemporaryFile(dir=folder)  # noqa: SIM115
            self._fd = self._file.fileno()
        disk = os.fstatvfs(self._fd)
        if disk.f_bavail * disk.f_frsize < SPARED_BYTES:
            raise OSError(errno.ENOSPC, "the disk is nearly full")
        view = memoryview(data)
        while view:
            written = os.pwrite(self._fd, view, offset)
            view, offset = view[written:], offset + written
        return b""

    def read(self, size: int, offset: int) -> bytes:
        data = os.pread(self._fd, size, offset)
        if not data:
            raise OSError(errno.EIO, "the buffer file is truncated")
        return data

    def close(self) -> bytes:
        if self._file is not None:
            self._file.close()
        return b""


class BufferSpace:
    """One worker's buffering budget, and the thread that does its disk I/O."""

    def __init__(self, loop: asyncio.AbstractEventLoop, workers: int) -> None:
        self.allowed = Amount(MEMORY_BYTES_MAX // workers, DISK_BYTES_MAX // workers)
        self.held = Amount(0, 0)
        self.files = 0
        self._thread = DiskThreads(loop, "buffers", 1)  # FILES_MAX bounds its queue.
        self.do, self.close = self._thread.do, self._thread.close
        self._told = False

    def failed(self, error: OSError) -> None:
        """Log the first disk failure."""
        if not self._told:
            self._told = True
            log.warning(
                "upstream.buffer: cannot buffer to disk (%s), so data for slow clients is "
                "buffered in memory only; free disk space, or set TMPDIR to another directory",
                error,
            )


class BufferStore:
    """
    A FIFO queue for the bytes of one message.

    `wake` is called when a disk operation completes, and `lost` when a disk read fails.

    The bytes are in this order: `_taken` and `_pieces` in memory, the file from offset `_read`, and
    `_behind`, which waits to be written. While `kept` is set, consumed bytes are retained so that
    `rewind` can replay them.
    """

    __slots__ = (
        "_allowed", "_behind", "_behind_size", "_busy", "_file", "_held", "_loaded", "_lost",
        "_pieces", "_read", "_space", "_taken", "_wake", "_wanted", "_written", "kept", "left",
        "total",
    )  # fmt: skip

    def __init__(
        self,
        space: BufferSpace,
        allowed: Amount,
        wake: Callable[[], None],
        lost: Callable[[], None],
        *,
        kept: bool,
    ) -> None:
        self._space = space
        self._allowed = allowed
        self._held = Amount(0, 0)
        self._wake = wake
        self._lost = lost
        self._pieces: deque[bytes] = deque()
        self._taken: list[bytes] = []
        self._behind: list[bytes] = []
        self._behind_size = 0
        self._loaded = b""  # read from the file, but not yet consumed
        self._file: _File | None = None
        self._read = self._written = 0
        self._busy = False  # A disk job is in progress.
        self._wanted = False  # The consumer is waiting for a disk read.
        self.kept = kept
        self.left = 0  # bytes not yet consumed
        self.total = 0

    @property
    def full(self) -> bool:
        """Whether neither memory nor disk can take more."""
        space, allowed = self._space, self._allowed
        if self._file is None and space.files >= FILES_MAX:
            allowed = Amount(allowed.memory, 0)
        place = place_of_next(
            self._held, allowed, space.held, space.allowed, on_disk=self._file is not None
        )
        return place is Medium.NOWHERE

    @property
    def has_room(self) -> bool:
        """Whether the sender may continue: the store is not full, and the disk is keeping up."""
        return self._behind_size < BEHIND_BYTES_MAX and not self.full

    def add(self, data: bytes) -> None:
        """Append bytes, even if the store is full: they were read before the sender was paused."""
        size = len(data)
        self.left += size
        self.total += size
        self._count(size, 0)
        if self._file is None:
            space, allowed = self._space, self._allowed
            place = place_of_next(self._held, allowed, space.held, space.allowed, on_disk=False)
            if place is not Medium.DISK or space.files >= FILES_MAX:
                self._pieces.append(data)
                return
            self._file = _File()
            space.files += 1
        self._count(0, size)
        self._behind.append(data)
        self._behind_size += size
        self._work()

    def take(self) -> bytes:
        """Return the next bytes, or b"" if there are none or the disk has yet to deliver them."""
        piece = b""
        if not self._pieces and not self._loaded and self._file is not None:
            self._turn_to_file()
        if self._pieces:
            piece = self._pieces.popleft()
            if self.kept:
                self._taken.append(piece)
            else:
                self._count(-len(piece), 0)
        elif self._loaded:
            piece, self._loaded = self._loaded, b""
            self._count(-len(piece), 0)
        self.left -= len(piece)
        return piece

    def rewind(self) -> None:
        """Restart from the first byte. This is valid only while `kept` is set."""
        self._pieces.extendleft(reversed(self._taken))
        self._taken.clear()
        self._count(-len(self._loaded), 0)
        self._loaded = b""
        self._read = 0
        self._wanted = False
        self.left = self.total

    def forget(self) -> None:
        """Release the consumed bytes, which rules out `rewind`."""
        self.kept = False
        self._count(-sum(map(len, self._taken)), 0)
        self._taken.clear()

    def close(self) -> None:
        """Release all storage and stop calling the callbacks."""
        del self._wake, self._lost  # Break the reference cycle.
        self.left = 0
        self._pieces.clear()
        self._taken.clear()
        self._behind.clear()
        self._loaded = b""
        self._count(-self._held.memory, 0)
        self._drop_file()

    def _count(self, memory: int, disk: int) -> None:
        for amount in (self._held, self._space.held):
            amount.memory += memory
            amount.disk += disk

    def _turn_to_file(self) -> None:
        """Continue with the file's content, or with the bytes that could not be written to it."""
        if self._read < self._written:
            self._wanted = True
            self._work()
        elif self._busy:
            self._wanted = True  # A write is in progress.
        elif self._behind:  # Writing to disk has failed.
            self.forget()
            self._pieces.extend(self._behind)
            self._behind.clear()
            self._behind_size = 0
            self._drop_file()
        elif not self.kept:
            self._drop_file()

    def _drop_file(self) -> None:
        """Close the file in the disk thread. Its space counts as used until that is done."""
        file, self._file = self._file, None
        if file is None:
            return
        size, self._held.disk = self._held.disk, 0
        self._read = self._written = 0
        self._wanted = False
        space = self._space

        def closed(_: bytes | OSError) -> None:
            space.held.disk -= size
            space.files -= 1

        space.do(file.close, closed)

    def _work(self) -> None:
        """Submit the next disk job, unless one is in progress. Reads take priority over writes."""
        file = self._file
        if self._busy or file is None:
            return
        if self._wanted and self._read < self._written:
            offset, size = self._read, min(READ_BYTES, self._written - self._read)
            self._busy = True
            self._space.do(
                lambda: file.read(size, offset), lambda got: self._loads(file, got, offset)
            )
        elif self._behind and self._allowed.disk:
            data = b"".join(self._behind)
            offset = self._written
            self._behind.clear()
            self._busy = True
            self._space.do(
                lambda: file.write(data, offset), lambda got: self._wrote(file, got, data)
            )

    def _loads(self, file: _File, got: bytes | OSError, offset: int) -> None:
        if file is not self._file:
            return  # The file has been closed.
        self._busy = False
        if isinstance(got, OSError):
            self._space.failed(got)
            self._lost()
            return
        if self._wanted and offset == self._read:  # Otherwise `rewind` was called meanwhile.
            self._wanted = False
            self._loaded = got
            self._read += len(got)
            self._count(len(got), 0)
        self._work()
        self._wake()

    def _wrote(self, file: _File, got: bytes | OSError, data: bytes) -> None:
        if file is not self._file:
            return
        self._busy = False
        if isinstance(got, OSError):
            self._space.failed(got)
            self._allowed.disk = 0  # Keep the data in memory, and stop using the disk.
            self._behind.insert(0, data)
        else:
            self._written += len(data)
            self._behind_size -= len(data)
            self._count(-len(data), 0)
        self._work()
        self._wake()
