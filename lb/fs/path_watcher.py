"""Detects changes to many files with inotify(7), at a cost that does not depend on their number."""

import errno
import os
import select
import struct
import threading
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final

from lb.support.linux import call_libc, file_system_type

SYMLINKS_MAX: Final = 40  # The kernel's limit for one path.
READ_BYTES_MAX: Final = 1024 * 1024  # More than the kernel's default queue holds with ordinary names.
WATCH_RETRY_CALLS: Final = 1_000  # Calls that an `EntryWatcher` refuses after it has run out of watches.
OVERLAY_FILE_SYSTEM: Final = 0x794C7630
_EVENT: Final = struct.Struct("iIII")  # The watch, the mask, a cookie, and the length of the name.
# Constants from <sys/inotify.h>.
_MODIFY, _ATTRIB, _MOVED_FROM, _MOVED_TO, _CREATE, _DELETE = 0x2, 0x4, 0x40, 0x80, 0x100, 0x200
_ONLYDIR: Final = 0x1000000
_CHANGES: Final = _MODIFY | _ATTRIB | _MOVED_FROM | _MOVED_TO | _CREATE | _DELETE
# The file systems that only this kernel changes, so that it reports every change. See <linux/magic.h>.
_LOCAL_FILE_SYSTEMS: Final = {
    0x9123683E: "btrfs",
    0x00001CD1: "devpts",
    0xE0F5E1E2: "erofs",
    0x0000EF53: "ext2, ext3 and ext4",
    0xF2F52010: "f2fs",
    OVERLAY_FILE_SYSTEM: "overlay",
    0x858458F6: "ramfs",
    0x73717368: "squashfs",
    0x01021994: "tmpfs",
    0x58465342: "xfs",
    0x2FC12FC1: "zfs",
}


class PathWatcher:
    """
    Reports whether any of a set of paths may lead to different content than before.

    It watches every directory entry on the way to each file, so it also notices a replaced symlink
    or directory. The kernel does not report changes by another machine on a network file system,
    writes through another hard link or mount, or new mounts. Callers must poll for those.

    The methods may be called from any thread.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._fd: int | None = None
        self._names: dict[int, set[str]] = {}  # The entries that matter, by the watch of their directory.

    def watch(self, paths: Iterable[str]) -> None:
        """
        Replace the watched paths, which need not exist. Call this again after every change.

        Raises:
            OSError: A directory cannot be listed, or an inotify limit has been reached. Nothing is
                watched afterwards, because other programs of this user share the limits.
        """
        with self._lock:
            if self._fd is None:
                self._fd = call_libc("inotify_init1", os.O_NONBLOCK | os.O_CLOEXEC)
            walk = _Walk(self._fd)
            try:
                for path in paths:
                    walk.resolve("/" if os.path.isabs(path) else os.getcwd(), path)
            except OSError:
                self.close()
                raise
            for unused in self._names.keys() - walk.names.keys():
                with suppress(OSError):  # The kernel removes the watch of a deleted directory.
                    call_libc("inotify_rm_watch", self._fd, unused)
            self._names = walk.names

    def take_changes(self) -> bool:
        """Return whether a path may have changed since the last call."""
        with self._lock:
            try:
                events = b"" if self._fd is None else os.read(self._fd, READ_BYTES_MAX)
            except BlockingIOError:
                return False
            # An event without a name is about the directory itself, or means that events were lost.
            return any(
                name in self._names.get(watch, ()) if name else watch < 0 or watch in self._names
                for watch, name in _parse_events(events)
            )

    def close(self) -> None:
        """Stop watching. A later call to `watch` starts again."""
        with self._lock:
            if self._fd is not None:
                os.close(self._fd)
            self._fd, self._names = None, {}


class _Walk:
    """Resolves paths like the kernel. Each directory is watched before it is read, so no change is missed."""

    def __init__(self, fd: int) -> None:
        self.names: dict[int, set[str]] = {}
        self._fd = fd
        self._watches: dict[str, int | None] = {}  # By real path. None if it is not a directory.
        self._resolved: dict[tuple[str, str], str] = {}

    def resolve(self, start: str, path: str, depth: int = 0) -> str:
        """Watch the entries of `path`, which is relative to the directory `start`. Return its real path."""
        if path in ("", "/"):
            return path or start
        if (start, path) not in self._resolved:
            parent, name = os.path.split(path)
            self._resolved[start, path] = self._enter(
                self.resolve(start, parent.rstrip("/") or parent[:1], depth), name, depth
            )
        return self._resolved[start, path]

    def _enter(self, directory: str, name: str, depth: int) -> str:
        path = os.path.normpath(os.path.join(directory, name))
        watch = self._watch_directory(directory)
        if watch is None:
            return path
        self.names.setdefault(watch, set()).add(name)
        try:
            target = os.readlink(path)
        except OSError:  # It is missing, or is not a symlink.
            return path
        return self.resolve(directory, target, depth + 1) if depth < SYMLINKS_MAX else path

    def _watch_directory(self, path: str) -> int | None:
        if path not in self._watches:
            try:
                self._watches[path] = call_libc(
                    "inotify_add_watch", self._fd, os.fsencode(path), _CHANGES | _ONLYDIR
                )
            except OSError as error:
                if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
                    raise OSError(error.errno, error.strerror, path) from None
                self._watches[path] = None  # The watch of its parent reports when it appears.
        return self._watches[path]


class EntryWatcher:
    """
    Reports every change to the mounts, and to the files that some directory entries name.

    Unlike `PathWatcher`, it ignores the content of files, and refuses an entry whose changes it could miss.
    Hold `lock` from a call of `current_version` until the last `watch` for that version.
    """

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.version = 0  # The last result of `current_version`.
        self._is_outdated = False
        self._calls_until_retry = 0
        self._inotify = self._mounts = -1
        self._poller = select.poll()
        self._watches: dict[str, int] = {}  # By the real path of the directory.
        self._names: dict[int, set[str]] = {}  # The folded names, by the watch of their directory.

    def current_version(self) -> int:
        """
        Return a number that grows after each change. A new version starts with no watched entries.

        Raises:
            OSError: inotify is unavailable, or one of its limits has been reached.
        """
        self._calls_until_retry = max(0, self._calls_until_retry - 1)
        self._require_free_watches()
        if self._inotify < 0:
            self._open()
        was_outdated, self._is_outdated = self._is_outdated, True  # An error must not lose a change.
        if self._take_changes() or was_outdated:
            self._start_version()
        self._is_outdated = False
        return self.version

    def poll_version(self) -> int:
        """Like `current_version`, but never wait for `lock`, whose holder collects the reports instead."""
        if not self.lock.acquire(blocking=False):
            return self.version
        try:
            return self.current_version()
        finally:
            self.lock.release()

    def watch(self, directory: str, name: str) -> None:
        """
        Watch an entry, which need not exist. The entries that lead to `directory` must already be watched.

        Raises:
            OSError: The directory is unreadable or not on a local file system, or there are too many watches.
                The last case ends this version and frees its watches, because other processes need some too.
        """
        self._require_free_watches()
        if directory not in self._watches:
            if file_system_type(directory) not in _LOCAL_FILE_SYSTEMS:
                raise OSError(errno.EREMOTE, "not on a local file system", directory)
            events = (_CHANGES & ~_MODIFY) | _ONLYDIR
            try:
                watch = call_libc("inotify_add_watch", self._inotify, os.fsencode(directory), events)
            except OSError as error:
                if error.errno == errno.ENOSPC:
                    self._calls_until_retry = WATCH_RETRY_CALLS
                    self._start_version()
                    self._require_free_watches()
                raise
            self._watches[directory] = watch
        self._names.setdefault(self._watches[directory], set()).add(_fold(name))

    def forget(self) -> None:
        """Have the next call drop all watches, because some are no longer needed. It never blocks."""
        self._is_outdated = True

    def close(self) -> None:
        """Close the descriptors until the next use, unless another thread is using them."""
        if self.lock.acquire(blocking=False):
            if self._inotify >= 0:
                os.close(self._inotify)
                os.close(self._mounts)
            self._inotify, self._names, self._is_outdated = -1, {}, True
            self.lock.release()

    def _require_free_watches(self) -> None:
        if self._calls_until_retry:
            raise OSError(errno.ENOSPC, "this user has reached max_user_watches")

    def _start_version(self) -> None:
        self.version += 1
        watches, self._watches, self._names = self._names, {}, {}
        for watch in watches:
            with suppress(OSError):  # The kernel removes the watch of a deleted directory.
                call_libc("inotify_rm_watch", self._inotify, watch)
        # Each removal queues an event. If those overflowed the queue, they would end the new version too.
        with suppress(BlockingIOError):
            while os.read(self._inotify, READ_BYTES_MAX):
                pass

    def _open(self) -> None:
        self._mounts = os.open("/proc/self/mounts", os.O_RDONLY)
        try:
            self._inotify = call_libc("inotify_init1", os.O_NONBLOCK | os.O_CLOEXEC)
        except OSError:
            os.close(self._mounts)
            raise
        self._poller = select.poll()
        self._poller.register(self._mounts, select.POLLPRI)  # See proc_pid_mounts(5).
        self._poller.register(self._inotify, select.POLLIN)

    def _take_changes(self) -> bool:
        has_changed = False
        for fd, _ in self._poller.poll(0):
            has_changed |= fd == self._mounts or self._take_events()
        return has_changed

    def _take_events(self) -> bool:
        events = os.read(self._inotify, READ_BYTES_MAX)
        if len(events) > READ_BYTES_MAX // 2:  # More events may be waiting.
            return True
        # An event without a name is about the directory itself, or means that events were lost.
        return any(
            _fold(name) in self._names.get(watch, ()) if name else watch < 0 or watch in self._names
            for watch, name in _parse_events(events)
        )


def _fold(name: str) -> str:
    """Return one spelling for the names that a directory may treat as equal."""
    folded = name.casefold()
    return folded if folded.isascii() else "?"  # Unicode also has several normal forms.


def _parse_events(data: bytes) -> Iterator[tuple[int, str]]:
    at = 0
    while at < len(data):
        watch, _, _, size = _EVENT.unpack_from(data, at)
        at += _EVENT.size + size
        yield watch, os.fsdecode(data[at - size : at].rstrip(b"\0"))
