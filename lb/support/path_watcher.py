"""Detects changes to many files with inotify(7), at a cost that does not depend on their number."""

from __future__ import annotations

import errno
import os
import struct
import threading
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final

from lb.support.linux import call_libc

SYMLINKS_MAX: Final = 40  # The kernel's limit for one path.
READ_BYTES_MAX: Final = 1024 * 1024  # More than the kernel's default queue holds with ordinary names.
_EVENT: Final = struct.Struct("iIII")  # The watch, the mask, a cookie, and the length of the name.
# Constants from <sys/inotify.h>.
_MODIFY, _ATTRIB, _MOVED_FROM, _MOVED_TO, _CREATE, _DELETE = 0x2, 0x4, 0x40, 0x80, 0x100, 0x200
_ONLYDIR: Final = 0x1000000
_CHANGES: Final = _MODIFY | _ATTRIB | _MOVED_FROM | _MOVED_TO | _CREATE | _DELETE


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


def _parse_events(data: bytes) -> Iterator[tuple[int, str]]:
    at = 0
    while at < len(data):
        watch, _, _, size = _EVENT.unpack_from(data, at)
        at += _EVENT.size + size
        yield watch, os.fsdecode(data[at - size : at].rstrip(b"\0"))
