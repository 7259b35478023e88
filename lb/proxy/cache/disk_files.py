"""
The files of the disk cache, and the accounting of their size. Every method blocks, so threads call them.

All workers of an instance, also those of the previous version after an upgrade, share a ledger file in the
data directory. It holds the bytes in use and the path of the cache's directory. A worker counts bytes before
it allocates them and after it frees them, so a crash can only leave the count too high, until the next scan.

The ledger also carries open file description locks (see fcntl(2)), which end with their process:

- A lock on byte 0 serialises changes to the count.
- While a body is open, its worker locks a range whose start comes from the file's name, and whose length is
  the file's size in blocks. Accord removes no such file, and still counts it if another program does.

A file is allocated ahead of its data, so its size does not show how much has been written. If clients follow
the fill, its writer locks the bytes of the file itself that it has written. The file reaches its full length
only with its last byte, so a shorter file without that lock will never be complete.
"""

import errno
import fcntl
import os
import re
import stat
import threading
from collections import deque
from contextlib import suppress
from functools import partial
from struct import Struct
from time import monotonic
from typing import Final

from lb.proxy.disk_threads import OpenFile

BLOCK_BYTES: Final = 4096  # Sizes are counted in whole blocks.
FILE_BYTES_MAX: Final = 128 * 1024**3  # Its lock covers half of `_LOCK_SPACING`.
# The cache leaves a quarter of its file system free, but needs to leave no more than this.
FREE_BYTES_MAX: Final = 1024**3
REGISTRY_FREE_BYTES_MIN: Final = 32 * 1024**2  # It also leaves this much next to the data directory.
CANDIDATES_MAX: Final = 16_384  # The least recently used files that a scan remembers for eviction.
SCAN_PAUSE_S: Final = 50e-6  # For each file, scans for eviction are this far apart.
SCAN_WAIT_S_MAX: Final = 0.2  # How long a write without room waits for another write's scan.
LEDGER_BYTES_MAX: Final = 8192
INDEX_FILE: Final = "kept.index"  # See `kept_index`.

_NAME: Final = re.compile(r"[0-9a-f]{32}-[0-9a-f]{24}\.body")
_COUNT: Final = Struct("=qq")  # the bytes in use, and the sum of all increases
_LOCK_SPACING: Final = 2**26
_FLOCK: Final = Struct("hhqqi4x")
# From the Linux headers, because portable Python builds may lack them.
_OFD_GETLK: Final = 36
_OFD_SETLK: Final = 37
_OFD_SETLKW: Final = 38


def new_file_name(digest: bytes) -> str:
    """Return a name that no other body has had. `digest` is the digest of the body's cache key."""
    return f"{digest.hex()}-{os.urandom(12).hex()}.body"


def key_digest_of(name: str) -> bytes:
    """Return the digest that `new_file_name` was given."""
    return bytes.fromhex(name[:32])


def with_key_digest(name: str, digest: bytes) -> str:
    """Return a file's name for another digest of its key."""
    return digest.hex() + name[32:]


def create_directory(path: str) -> None:
    """Create the cache's directory if it is missing. Raise OSError unless it belongs to Accord's user."""
    try:
        info = os.lstat(path)
    except FileNotFoundError:
        os.makedirs(path, 0o700, exist_ok=True)
        info = os.lstat(path)
    if not _is_own_directory(info):
        raise PermissionError(errno.EACCES, "it is not a directory that belongs to Accord's user")


class NewFile:
    """
    A body that is being written. `file` is None until the first write.

    `length` is the expected length. If it is -1, the body may prove too large, so it evicts nothing.
    `is_followed` means that other workers learn of each write through `read_progress`.
    """

    def __init__(self, name: str, length: int = 0) -> None:
        self.name = name
        self.length = length
        self.file: OpenFile | None = None
        self.lock_fd = -1  # It is valid while `file` is open.
        self.allocated = 0
        self.written = 0
        self.is_followed = False


class CacheDirectory:
    """
    One worker's access to the files. The methods raise OSError if the disk fails.

    Attributes:
        bytes_max: The limit for all workers together.
        evicted: The names of evicted files, which the event loop takes from here.
        unclosed: The descriptors that wait for `close_unused`, because closing a deleted file blocks.
        locks: For each open file, the descriptor that holds its lock, and the number of its users.
    """

    def __init__(self, path: str, ledger: str) -> None:
        self.path = path
        self.bytes_max = 0
        self.evicted: deque[str] = deque()
        self.unclosed: deque[tuple[int, str]] = deque()
        self.locks: dict[str, tuple[int, int]] = {}
        self._counting_users = threading.Lock()
        self._ledger = ledger
        self._scanning = threading.Lock()
        self._next_scan_at = 0.0
        # The ledger's lock protects the remaining attributes.
        self._used = 0
        self._increases = 0
        self._candidates: list[tuple[float, str]] = []  # The least recently used file is last.

    # Reading.

    def open_body(self, name: str, length: int) -> OpenFile | None:
        """Open a body, and mark it as recently used. Return None if it is missing or has another length."""
        try:
            file = self._open_locked(name, os.O_RDONLY, length)
        except FileNotFoundError, BlockingIOError:  # The lock is refused during a removal.
            return None
        info = os.fstat(file.fd)
        if info.st_size != length or info.st_uid != os.geteuid():
            return None
        with suppress(OSError):  # A read-only disk still serves hits.
            os.utime(file.fd)
        return file

    def open_growing(self, name: str, length: int) -> OpenFile | None:
        """Open a body of `length` bytes that may be incomplete. Return None if it is missing."""
        try:
            file = self._open_locked(name, os.O_RDONLY, length)
        except FileNotFoundError, BlockingIOError:
            return None
        return file if os.fstat(file.fd).st_uid == os.geteuid() else None

    def _open_locked(self, name: str, flags: int, size: int) -> OpenFile:
        with self._counting_users:
            lock_fd, users = self.locks.get(name) or (os.open(self._ledger, os.O_RDONLY), 0)
            self.locks[name] = lock_fd, users + 1
        try:
            _lock_as_open(lock_fd, name, size)
            fd = os.open(f"{self.path}/{name}", flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600)
        except OSError:
            self._release_lock(name)
            raise
        return OpenFile(fd, partial(self._close_later, name))

    def _release_lock(self, name: str) -> None:
        with self._counting_users:
            lock_fd, users = self.locks[name]
            if users > 1:
                self.locks[name] = lock_fd, users - 1
            else:
                del self.locks[name]
                os.close(lock_fd)

    def _close_later(self, name: str, fd: int) -> None:
        self.unclosed.append((fd, name))

    def close_unused(self) -> None:
        """Close the files to which nothing refers any longer."""
        while True:
            try:
                fd, name = self.unclosed.popleft()
            except IndexError:
                return
            try:
                os.close(fd)
            finally:
                self._release_lock(name)

    def used_bytes(self) -> int:
        """Return the ledger's count, without waiting for its lock."""
        try:
            count = OpenFile(os.open(self._ledger, os.O_RDONLY)).read(_COUNT.size, 0)
        except FileNotFoundError:
            return 0
        return int(_COUNT.unpack(count)[0]) if len(count) == _COUNT.size else 0

    # Writing.

    def append(self, new: NewFile, pieces: list[bytes], ahead: int) -> bool:
        """
        Add to a body. Return False if the limit leaves no room.

        If the file must grow, it gets room for `ahead` further bytes. With 0, the body is complete.
        """
        data = b"".join(pieces)
        end = new.written + len(data)
        if end > new.allocated or (not ahead and end < new.allocated):
            self.close_unused()
            if not self._resize(new, end + ahead):
                self._find_more_candidates()
                if not self._resize(new, end + ahead):
                    return False
        assert new.file is not None, "internal error: an empty body was written to the disk cache"
        while new.written < end:
            new.written += os.pwrite(new.file.fd, data[new.written - end :], new.written)
        if new.is_followed:
            _set_file_lock(new.file, fcntl.F_WRLCK, new.written)
        return True

    def _find_more_candidates(self) -> None:
        if self._scanning.acquire(timeout=SCAN_WAIT_S_MAX):
            try:
                if monotonic() >= self._next_scan_at:
                    self.scan()
            finally:
                self._scanning.release()

    def _resize(self, new: NewFile, size: int) -> bool:
        ledger = self._lock_ledger()
        try:
            return self._resize_locked(ledger, new, size)
        finally:
            os.close(ledger)

    def _resize_locked(self, ledger: int, new: NewFile, size: int) -> bool:
        growth = _in_blocks(size) - _in_blocks(new.allocated)
        if new.file is not None and size < new.allocated:
            os.ftruncate(new.file.fd, size)
            self._add_to_count(ledger, growth)
        else:
            create_directory(self.path)
            if not self._free_space_for(ledger, growth, new.length):
                return False
            if new.file is None:
                new.file = self._open_locked(new.name, os.O_RDWR | os.O_CREAT | os.O_EXCL, size)
                new.lock_fd = self.locks[new.name][0]
            _lock_as_open(new.lock_fd, new.name, size)
            self._add_to_count(ledger, growth)
            # The next writer must see the free space that this one leaves.
            if size - 1 > new.allocated:  # Only a write may give the file its last byte.
                os.posix_fallocate(new.file.fd, new.allocated, size - 1 - new.allocated)
        new.allocated = size
        return True

    # Counting.

    def _lock_ledger(self) -> int:
        """Wait for the ledger's lock, and load the count. Closing the returned descriptor unlocks it."""
        ledger = os.open(self._ledger, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            fcntl.fcntl(ledger, _OFD_SETLKW, _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 1, 0))
            content = os.pread(ledger, LEDGER_BYTES_MAX, 0)
            recorded = os.fsdecode(content[_COUNT.size :].partition(b"\0")[0])
            if recorded == self.path:
                self._used, self._increases = _COUNT.unpack_from(content)
            else:
                self._remove_former_directory(recorded)
                self._add_to_count(ledger, self._measure()[0] - self._used)
                os.pwrite(ledger, os.fsencode(self.path) + b"\0", _COUNT.size)
        except OSError:
            os.close(ledger)
            raise
        return ledger

    def _remove_former_directory(self, path: str) -> None:
        # The suffix identifies the data directory. In a copy of one, the ledger is another instance's.
        if path.rpartition("-")[2] == self.path.rpartition("-")[2]:
            with suppress(OSError):  # The operator may have moved the cache because that disk failed.
                for name in _list_bodies(path):
                    os.unlink(f"{path}/{name}")
                _remove_index(path)
                os.rmdir(path)

    def _add_to_count(self, ledger: int, size: int) -> None:
        self._used = max(0, self._used + size)
        self._increases += max(0, size)
        os.pwrite(ledger, _COUNT.pack(self._used, self._increases), 0)

    def scan(self) -> list[str]:
        """Correct the count, evict the files that exceed the limit, and return the names of all files."""
        ledger = self._lock_ledger()
        used_before, increases_before = self._used, self._increases
        os.close(ledger)
        measured, files = self._measure()  # This can take seconds, so other workers continue to write.
        self._next_scan_at = monotonic() + len(files) * SCAN_PAUSE_S
        ledger = self._lock_ledger()
        try:
            # The measurement may have missed any change that was made meanwhile.
            added = self._increases - increases_before
            freed = used_before + added - self._used
            self._add_to_count(ledger, min(max(self._used, measured - freed), measured + added) - self._used)
            self._candidates = files[-CANDIDATES_MAX:]
            if files:
                excess = max(self._used - self.bytes_max, self._missing_free_bytes(ledger))
                self._evict(ledger, excess, partly=True)
        finally:
            os.close(ledger)
        return [each[1] for each in files]

    def scan_for_sweep(self) -> list[str] | None:
        """Like `scan`, but return None while the controller may still restore the entries for the files."""
        if not self.bytes_max:
            _remove_index(self.path)
        is_restoring = os.path.lexists(f"{self.path}/{INDEX_FILE}")
        names = self.scan()
        return None if is_restoring else names

    def _measure(self) -> tuple[int, list[tuple[float, str]]]:
        """Return the bytes in use, and each file's time of use and name, most recent first."""
        used = 0
        files: list[tuple[float, str]] = []
        for name in _list_bodies(self.path):
            if (info := self._stat(name)) is not None:
                files.append((info.st_mtime, name))
                used += _in_blocks(info.st_size)
        listed = {_lock_start(each[1]) for each in files}
        ledger = os.open(self._ledger, os.O_RDONLY)
        try:
            for start, blocks in _list_locks(ledger):
                if start not in listed:  # Another program has deleted this open file.
                    used += blocks * BLOCK_BYTES
        finally:
            os.close(ledger)
        files.sort(reverse=True)
        return used, files

    def _stat(self, name: str) -> os.stat_result | None:
        try:
            info = os.lstat(f"{self.path}/{name}")
        except FileNotFoundError:
            return None
        return info if stat.S_ISREG(info.st_mode) else None

    # Eviction and removal.

    def _missing_free_bytes(self, ledger: int) -> int:
        """Return the bytes that the file system lacks of its reserve. A negative result is room to use."""
        disk = os.statvfs(self.path)
        reserve = min(FREE_BYTES_MAX, disk.f_blocks * disk.f_frsize // 4)
        if os.fstat(ledger).st_dev == os.stat(self.path).st_dev:
            reserve = max(reserve, REGISTRY_FREE_BYTES_MIN)
        return reserve - disk.f_bavail * disk.f_frsize

    def _free_space_for(self, ledger: int, size: int, length: int) -> bool:
        """Make room for `size` more bytes of a body, unless its whole `length` could never fit."""
        missing = self._missing_free_bytes(ledger)
        room_if_empty = self._used - missing
        if size > room_if_empty:
            raise OSError(errno.ENOSPC, "its disk is full or nearly full")
        excess = size + max(self._used - self.bytes_max, missing)
        if length < 0:
            return excess <= 0
        return length <= room_if_empty and self._evict(ledger, excess, partly=False)

    def _evict(self, ledger: int, size: int, *, partly: bool) -> bool:
        """Free `size` bytes, or return False. Unless `partly` is set, no file is then evicted in vain."""
        chosen: list[tuple[float, str]] = []
        found = 0
        while found < size and self._candidates:
            used_at, name = self._candidates.pop()
            info = self._stat(name)
            if info is not None and info.st_mtime == used_at and not _is_open(ledger, name):
                chosen.append((used_at, name))
                found += _in_blocks(info.st_size)
        if found < size and not partly:
            self._candidates = chosen[::-1]
            return False
        target = self._used - size
        for _, name in chosen:
            if self._remove(ledger, name):
                self.evicted.append(name)
        return self._used <= target

    def find_closed(self, names: list[str]) -> list[str]:
        """Return the names of the files that no worker has open."""
        ledger = os.open(self._ledger, os.O_RDONLY | os.O_CREAT, 0o600)
        try:
            return [name for name in names if not _is_open(ledger, name)]
        finally:
            os.close(ledger)

    def remove(self, names: list[str]) -> None:
        """Remove the files that no worker has open."""
        ledger = self._lock_ledger()
        try:
            for name in names:
                self._remove(ledger, name)
        finally:
            os.close(ledger)

    def _remove(self, ledger: int, name: str) -> bool:
        info = self._stat(name)
        if info is None:
            return False
        try:
            _set_lock(ledger, fcntl.F_WRLCK, name, 1)
            os.unlink(f"{self.path}/{name}")
        except BlockingIOError, FileNotFoundError:
            return False
        _set_lock(ledger, fcntl.F_UNLCK, name, 1)
        self._add_to_count(ledger, -_in_blocks(info.st_size))
        return True


def read_progress(file: OpenFile, length: int) -> tuple[int, bool]:
    """Return the bytes of a followed body that are known to be written, and whether its fill still runs."""
    lock = _find_lock(file.fd, 0, 1)
    if lock is not None:
        return lock[1], True
    return (length if os.fstat(file.fd).st_size == length else 0), False


def withdraw_progress(file: OpenFile) -> None:
    """Tell other workers that a fill has ended, although this worker may keep its file open."""
    _set_file_lock(file, fcntl.F_UNLCK, 0)


def _set_file_lock(file: OpenFile, kind: int, length: int) -> None:
    fcntl.fcntl(file.fd, _OFD_SETLK, _FLOCK.pack(kind, os.SEEK_SET, 0, length, 0))


def _remove_index(path: str) -> None:
    with suppress(OSError):
        os.unlink(f"{path}/{INDEX_FILE}")


def _is_own_directory(info: os.stat_result) -> bool:
    return stat.S_ISDIR(info.st_mode) and info.st_uid == os.geteuid()


def _list_bodies(path: str) -> list[str]:
    try:
        names = os.listdir(path) if _is_own_directory(os.lstat(path)) else []
    except FileNotFoundError:
        return []
    return [name for name in names if _NAME.fullmatch(name)]


def _in_blocks(size: int) -> int:
    """Round a number of bytes up to whole blocks."""
    return (size + BLOCK_BYTES - 1) // BLOCK_BYTES * BLOCK_BYTES


def _lock_start(name: str) -> int:
    return (1 + int(name[33:42], 16)) * _LOCK_SPACING


def _set_lock(fd: int, kind: int, name: str, length: int) -> None:
    fcntl.fcntl(fd, _OFD_SETLK, _FLOCK.pack(kind, os.SEEK_SET, _lock_start(name), length, 0))


def _lock_as_open(fd: int, name: str, size: int) -> None:
    _set_lock(fd, fcntl.F_RDLCK, name, _in_blocks(size) // BLOCK_BYTES)


def _find_lock(ledger: int, start: int, end: int) -> tuple[int, int] | None:
    """Return the start and length of any lock between two offsets."""
    wanted = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, start, end - start, 0)
    found = _FLOCK.unpack(fcntl.fcntl(ledger, _OFD_GETLK, wanted))
    return None if found[0] == fcntl.F_UNLCK else (found[2], found[3])


def _is_open(ledger: int, name: str) -> bool:
    start = _lock_start(name)
    return _find_lock(ledger, start, start + 1) is not None


def _list_locks(ledger: int) -> list[tuple[int, int]]:
    """Return the start and length of one lock for each open file."""
    locks: list[tuple[int, int]] = []
    gaps = [(_LOCK_SPACING, 2**63 - 1)]
    while gaps:
        start, end = gaps.pop()
        found = _find_lock(ledger, start, end) if start < end else None
        if found is not None and found[0] >= start:
            locks.append(found)
            gaps += [(start, found[0]), (found[0] + _LOCK_SPACING, end)]
    return locks
