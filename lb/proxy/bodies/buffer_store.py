"""
Storage for buffered bodies: in memory, overflowing to an unlinked temporary file.

The event loop never touches the disk. A thread does, with at most one job per file at a time. When
the limits are reached the sender is paused, as it would be without buffering.

A body gets more memory, disk space or a file only while its client's other bodies hold less of that
than remains free, so that one client's many bodies cannot take it all. Several clients still can, so a
body that must not wait can evict one whose client transfers it very slowly.
"""

# Not compiled: it runs only for a few requests.

import asyncio
import errno
import logging
import os
import tempfile
from collections import deque
from collections.abc import Callable
from enum import Enum
from time import monotonic
from typing import IO, Final

from lb.proxy.disk_threads import DiskThreads
from lb.support.fast_dataclass import dataclass

log = logging.getLogger(__name__)

# Limits per instance, divided equally among its workers.
MEMORY_BYTES_MAX: Final = 256 * 1024**2
INSTANCE_DISK_BYTES: Final = 4 * 1024**3
# However many workers there are, each may use twice FastCGI's default `buffer.disk`.
WORKER_DISK_BYTES_MIN: Final = 2 * 1024**3
# Maximum files per worker. One client gets half, which is enough for every stream of an HTTP/2 connection.
# Each file queues at most one job, plus its close.
FILES_MAX: Final = 256
PENDING_WRITE_MAX: Final = 256 * 1024  # bytes per message that are waiting to be written to disk
# If it cannot have a file, a body that must be buffered whole may take this much memory instead.
WITHOUT_FILE_BYTES_MAX: Final = 8 * 1024**2
# A client with this many files has had its share. A browser's HTTP/1.1 connections need fewer.
SHARE_FILES_MIN: Final = 8
# If a client's share of the disk is full, this many of its large downloads may wait for it.
WAITING_FILES_MAX: Final = 32
# None may wait if its uploads hold this fraction of the worker's disk budget, which is half of its share.
UPLOAD_SHARE_DIVISOR: Final = 4
# A body may be evicted if it has waited this long for its client, which has fallen behind this rate.
SLOW_AFTER_S: Final = 2.0
SLOW_BYTES_PER_S: Final = 32 * 1024
# A faster transfer earns a pause of at most this length. Otherwise, one burst could hold a buffer for hours.
EARNED_PAUSE_S_MAX: Final = 10.0
READ_BYTES: Final = 128 * 1024  # size of one disk read
DISK_RESERVE_BYTES: Final = 512 * 1024**2  # disk space to leave free for other programs
TEMP_DIRECTORY: Final = "/var/tmp"  # used if $TMPDIR is unset; /tmp may be in memory


class StorageTier(Enum):
    """Where the next bytes are stored."""

    MEMORY = "memory"
    DISK = "disk"
    NOWHERE = "nowhere"


@dataclass(slots=True)
class ByteCounts:
    """Byte counts for memory and disk, either used or allowed."""

    memory: int
    disk: int


def choose_storage_tier(
    used: ByteCounts, limits: ByteCounts, total_used: ByteCounts, total_limits: ByteCounts, *, on_disk: bool
) -> StorageTier:
    """
    Decide where to store a message's next bytes.

    `used` and `limits` are the message's usage and limits; `total_used` and `total_limits` are the
    worker's. `on_disk` means that earlier bytes are on disk, so these must follow them there to
    preserve the order.
    """
    if not on_disk and used.memory < limits.memory and total_used.memory < total_limits.memory:
        return StorageTier.MEMORY
    if used.disk < limits.disk and total_used.disk < total_limits.disk:
        return StorageTier.DISK
    return StorageTier.NOWHERE


class _ClientUsage:
    """What the queues of one client hold together."""

    __slots__ = ("files", "over_share_since", "queues", "upload_disk", "used")

    def __init__(self) -> None:
        self.used = ByteCounts(0, 0)
        self.files = 0
        self.queues = 0
        self.upload_disk = 0  # the part of `used.disk` that request bodies hold
        self.over_share_since = 0.0  # See `BodyBufferQueue.note_over_share`.


class _TempFile:
    """An unlinked temporary file. All methods run in the disk thread."""

    def __init__(self) -> None:
        self._file: IO[bytes] | None = None
        self._fd = -1

    def write(self, data: bytes, offset: int) -> bytes:
        if self._file is None:
            directory = os.environ.get("TMPDIR", TEMP_DIRECTORY)
            self._file = tempfile.TemporaryFile(dir=directory)  # noqa: SIM115
            self._fd = self._file.fileno()
        disk = os.fstatvfs(self._fd)
        if disk.f_bavail * disk.f_frsize < DISK_RESERVE_BYTES:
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


class BufferBudget:
    """One worker's buffering budget, and the thread that does its disk I/O."""

    def __init__(self, loop: asyncio.AbstractEventLoop, workers: int) -> None:
        self._default_disk = max(INSTANCE_DISK_BYTES // workers, WORKER_DISK_BYTES_MIN)
        self.limits = ByteCounts(MEMORY_BYTES_MAX // workers, self._default_disk)
        self.used = ByteCounts(0, 0)
        self.files = 0
        self.clients: dict[str, _ClientUsage] = {}  # only those that have an open queue
        self.queues_on_disk: set[BodyBufferQueue] = set()  # FILES_MAX bounds it.
        self._thread = DiskThreads(loop, "buffers", 1)  # FILES_MAX bounds its queue.
        self.submit, self.close = self._thread.submit, self._thread.close
        self._warned = False

    def configure(self, body_disk_max: int) -> None:
        """Size the disk budget so that the largest `buffer.disk`, in bytes, takes at most half of it."""
        self.limits.disk = max(self._default_disk, 2 * body_disk_max)

    def log_first_disk_error(self, error: OSError) -> None:
        """Log the first disk failure."""
        if not self._warned:
            self._warned = True
            log.warning(
                "upstream.buffer: cannot buffer to disk (%s), so data for slow clients is "
                "buffered in memory only; free disk space, or set TMPDIR to another directory",
                error,
            )


class BodyBufferQueue:
    """
    A FIFO queue for the bytes of one message.

    `client` identifies the client whose share of the budget the queue uses.
    `on_progress` is called when a disk operation completes, and `on_read_error` when a disk read fails.
    While the queue waits for its client, the owner sets `on_evicted` to a function that ends the request.

    The bytes are in this order: `_consumed` and `_pieces` in memory, the file from offset
    `_read_offset`, and `_unwritten`, which waits to be written. While `replayable` is set, consumed
    bytes are retained so that `rewind` can replay them. If it cannot have a file, the queue may take
    `borrowed_max` further bytes of memory, from the first half of the worker's memory budget.
    """

    __slots__ = (
        "_budget",
        "_busy",
        "_client",
        "_client_usage",
        "_consumed",
        "_file",
        "_is_upload",
        "_limits",
        "_loaded",
        "_on_progress",
        "_on_read_error",
        "_pieces",
        "_read_offset",
        "_read_wanted",
        "_slow_at",
        "_unwritten",
        "_unwritten_size",
        "_used",
        "_write_offset",
        "borrowed_max",
        "on_evicted",
        "remaining",
        "replayable",
        "total",
    )  # fmt: skip

    def __init__(
        self,
        budget: BufferBudget,
        client: str,
        limits: ByteCounts,
        on_progress: Callable[[], None],
        on_read_error: Callable[[], None],
        *,
        replayable: bool,
    ) -> None:
        self._budget = budget
        self._client = client
        usage = budget.clients.get(client)
        if usage is None:
            usage = budget.clients[client] = _ClientUsage()
        usage.queues += 1
        self._client_usage = usage
        self._limits = limits
        self._used = ByteCounts(0, 0)
        self._on_progress = on_progress
        self._on_read_error = on_read_error
        self._pieces: deque[bytes] = deque()
        self._consumed: list[bytes] = []
        self._unwritten: list[bytes] = []
        self._unwritten_size = 0
        self._loaded = b""  # read from the file, but not yet consumed
        self._file: _TempFile | None = None
        self._read_offset = self._write_offset = 0
        self._busy = False  # A disk job is in progress.
        self._read_wanted = False  # The consumer is waiting for a disk read.
        self._is_upload = replayable  # Only request bodies are ever replayed.
        self.replayable = replayable
        self._slow_at = monotonic() + SLOW_AFTER_S  # The client's progress postpones this.
        self.on_evicted: Callable[[], None] | None = None
        self.borrowed_max = 0
        self.remaining = 0  # bytes not yet consumed
        self.total = 0

    @property
    def is_full(self) -> bool:
        """Whether neither memory nor disk can take more."""
        budget, limits, fair = self._budget, self._limits, self._fair_limits()
        if self._file is None and not self._may_open_file(fair):
            may_borrow = budget.used.memory < fair.memory - budget.limits.memory // 2
            limits = ByteCounts(limits.memory + min(limits.disk, self.borrowed_max) * may_borrow, 0)
        tier = choose_storage_tier(self._used, limits, budget.used, fair, on_disk=self._file is not None)
        return tier is StorageTier.NOWHERE

    @property
    def can_accept(self) -> bool:
        """Whether the sender may continue: the store is not full, and the disk is keeping up."""
        return self._unwritten_size < PENDING_WRITE_MAX and not self.is_full

    @property
    def is_over_share(self) -> bool:
        """Whether the store is full for lack of shared space, while its client holds too much of that."""
        files = self._client_usage.files
        # Unfinished uploads can fill a client's share, and a few responses then occupy a small pool.
        is_hoarding = self._client_usage.upload_disk >= self._budget.limits.disk // UPLOAD_SHARE_DIVISOR
        if self._file is None:
            # A few large files, such as unfinished uploads, can fill the client's share of the disk too.
            lacks_disk = files > 0 and self._budget.used.disk >= self._fair_limits().disk
            held = self._client_usage.queues if lacks_disk else files
            return (held >= SHARE_FILES_MIN or (lacks_disk and is_hoarding)) and self.is_full
        may_wait = files <= WAITING_FILES_MAX and not is_hoarding
        return not may_wait and self.lacks_shared_space

    @property
    def lacks_shared_space(self) -> bool:
        """Whether the store is full although it has not reached its own limits."""
        return self._used.disk < self._limits.disk and self.is_full

    def evict_slow_body(self, now: float) -> bool:
        """
        Make room by evicting a slow body, which may be this one. Return False if there is none.

        The body is the largest of the client that holds the most. Clients that hold less than this queue's
        client are spared. `now` is monotonic time.
        """
        lacks_disk = self._budget.used.disk >= self._fair_limits().disk

        def held_by_client(queue: BodyBufferQueue) -> int:
            return queue._client_usage.used.disk if lacks_disk else queue._client_usage.files

        own = held_by_client(self)
        queues = [self, *self._budget.queues_on_disk]
        slow = [each for each in queues if held_by_client(each) >= own and each._is_slow(now)]
        if not slow:
            return False
        victim = max(slow, key=lambda each: (held_by_client(each), each._used.disk))
        evict, victim.on_evicted = victim.on_evicted, None
        assert evict is not None, "internal error: the body does not wait for its client"
        evict()
        return True

    def _is_slow(self, now: float) -> bool:
        return self.on_evicted is not None and now >= self._slow_at

    def _note_client_progress(self, size: int) -> None:
        self._slow_at = min(self._slow_at + size / SLOW_BYTES_PER_S, monotonic() + EARNED_PAUSE_S_MAX)

    def note_over_share(self, now: float) -> float:
        """Return when the client first exceeded its share. That is forgotten once it holds few files."""
        usage = self._client_usage
        usage.over_share_since = usage.over_share_since or now
        return usage.over_share_since

    def add(self, data: bytes) -> None:
        """Append bytes, even if the store is full: they were read before the sender was paused."""
        size = len(data)
        if self._is_upload:
            self._note_client_progress(size)
        elif not self.remaining:  # The client has kept up with the response until now.
            self._slow_at = max(self._slow_at, monotonic() + SLOW_AFTER_S)
        self.remaining += size
        self.total += size
        self._adjust_usage(size, 0)
        if self._file is None:
            budget, fair = self._budget, self._fair_limits()
            tier = choose_storage_tier(self._used, self._limits, budget.used, fair, on_disk=False)
            if tier is not StorageTier.DISK or not self._may_open_file(fair):
                self._pieces.append(data)
                return
            self._file = _TempFile()
            budget.files += 1
            budget.queues_on_disk.add(self)
            self._client_usage.files += 1
        self._adjust_usage(0, size)
        self._unwritten.append(data)
        self._unwritten_size += size
        self._submit_disk_job()

    def read_next(self) -> bytes:
        """Return the next bytes, or b"" if there are none or the disk has yet to deliver them."""
        piece = b""
        if not self._pieces and not self._loaded and self._file is not None:
            self._continue_from_file()
        if self._pieces:
            piece = self._pieces.popleft()
            if self.replayable:
                self._consumed.append(piece)
            else:
                self._adjust_usage(-len(piece), 0)
        elif self._loaded:
            piece, self._loaded = self._loaded, b""
            self._adjust_usage(-len(piece), 0)
        self.remaining -= len(piece)
        if not self._is_upload:
            self._note_client_progress(len(piece))
        return piece

    def rewind(self) -> None:
        """Restart from the first byte. This is valid only while `replayable` is set."""
        self._pieces.extendleft(reversed(self._consumed))
        self._consumed.clear()
        self._adjust_usage(-len(self._loaded), 0)
        self._loaded = b""
        self._read_offset = 0
        self._read_wanted = False
        self.remaining = self.total

    def discard_consumed(self) -> None:
        """Release the consumed bytes, which rules out `rewind`."""
        self.replayable = False
        self._adjust_usage(-sum(map(len, self._consumed)), 0)
        self._consumed.clear()

    def set_callbacks(self, on_progress: Callable[[], None], on_read_error: Callable[[], None]) -> None:
        """Replace the callbacks, for a new consumer."""
        self._on_progress, self._on_read_error = on_progress, on_read_error

    def close(self) -> None:
        """Release all storage and stop calling the callbacks."""
        del self._on_progress, self._on_read_error  # Break the reference cycle.
        self.on_evicted = None
        self.remaining = 0
        self._pieces.clear()
        self._consumed.clear()
        self._unwritten.clear()
        self._loaded = b""
        self._adjust_usage(-self._used.memory, 0)
        self._drop_file()
        self._client_usage.queues -= 1
        if not self._client_usage.queues:
            del self._budget.clients[self._client]

    def _fair_limits(self) -> ByteCounts:
        """Return the worker's limits, less what the client's other queues hold."""
        limits, held, own = self._budget.limits, self._client_usage.used, self._used
        return ByteCounts(limits.memory - held.memory + own.memory, limits.disk - held.disk + own.disk)

    def _may_open_file(self, fair: ByteCounts) -> bool:
        budget = self._budget
        return self._client_usage.files < FILES_MAX - budget.files and budget.used.disk < fair.disk

    def _adjust_usage(self, memory: int, disk: int) -> None:
        for amount in (self._used, self._client_usage.used, self._budget.used):
            amount.memory += memory
            amount.disk += disk
        if self._is_upload:
            self._client_usage.upload_disk += disk

    def _continue_from_file(self) -> None:
        """Continue with the file's content, or with the bytes that could not be written to it."""
        if self._read_offset < self._write_offset:
            self._read_wanted = True
            self._submit_disk_job()
        elif self._busy:
            self._read_wanted = True  # A write is in progress.
        elif self._unwritten:  # Writing to disk has failed.
            self.discard_consumed()
            self._pieces.extend(self._unwritten)
            self._unwritten.clear()
            self._unwritten_size = 0
            self._drop_file()
        elif not self.replayable:
            self._drop_file()

    def _drop_file(self) -> None:
        """Close the file in the disk thread. Its space counts as used until that is done."""
        file, self._file = self._file, None
        if file is None:
            return
        size, self._used.disk = self._used.disk, 0
        self._client_usage.used.disk -= size
        if self._is_upload:
            self._client_usage.upload_disk -= size
        self._client_usage.files -= 1
        if self._client_usage.files < SHARE_FILES_MIN:
            self._client_usage.over_share_since = 0.0
        self._read_offset = self._write_offset = 0
        self._read_wanted = False
        budget = self._budget
        budget.queues_on_disk.remove(self)

        def closed(_: bytes | OSError) -> None:
            budget.used.disk -= size
            budget.files -= 1

        budget.submit(file.close, closed)

    def _submit_disk_job(self) -> None:
        """Submit the next disk job, unless one is in progress. Reads take priority over writes."""
        file = self._file
        if self._busy or file is None:
            return
        if self._read_wanted and self._read_offset < self._write_offset:
            offset, size = (self._read_offset, min(READ_BYTES, self._write_offset - self._read_offset))
            self._busy = True
            self._budget.submit(
                lambda: file.read(size, offset), lambda result: self._on_read_done(file, result, offset)
            )
        elif self._unwritten and self._limits.disk:
            data = b"".join(self._unwritten)
            offset = self._write_offset
            self._unwritten.clear()
            self._busy = True
            self._budget.submit(
                lambda: file.write(data, offset), lambda result: self._on_write_done(file, result, data)
            )

    def _on_read_done(self, file: _TempFile, result: bytes | OSError, offset: int) -> None:
        if file is not self._file:
            return  # The file has been closed.
        self._busy = False
        if isinstance(result, OSError):
            self._budget.log_first_disk_error(result)
            self._on_read_error()
            return
        if self._read_wanted and offset == self._read_offset:  # Otherwise `rewind` was called meanwhile.
            self._read_wanted = False
            self._loaded = result
            self._read_offset += len(result)
            self._adjust_usage(len(result), 0)
        self._submit_disk_job()
        self._on_progress()

    def _on_write_done(self, file: _TempFile, result: bytes | OSError, data: bytes) -> None:
        if file is not self._file:
            return
        self._busy = False
        if isinstance(result, OSError):
            self._budget.log_first_disk_error(result)
            self._limits.disk = 0  # Keep the data in memory, and stop using the disk.
            self._unwritten.insert(0, data)
        else:
            self._write_offset += len(data)
            self._unwritten_size -= len(data)
            self._adjust_usage(-len(data), 0)
        self._submit_disk_job()
        self._on_progress()
