"""Files that an operator names: only what is a file is read, and nothing is waited for."""

from __future__ import annotations

import errno
import os
import re
import stat
from collections.abc import Callable, Iterable, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

_NOW: Final = os.O_NONBLOCK | os.O_NOCTTY  # A name may stand for a pipe.
OUTPUTS: Final = ("/proc/self/fd/1", "/proc/self/fd/2")  # Logs may be redirected to a file.
OPEN_ATTEMPTS_MAX: Final = 3  # A deploy may replace a file between opening and checking it.
_DELETED: Final = " (deleted)"  # The kernel appends this to the path of an unlinked file.
_SEPARATORS: Final = ".-_~ #"  # Between a file's name and the suffix of a copy.
_ROTATION: Final = re.compile(r"[._-][0-9]")

Identity = tuple[int, int]  # device and inode

_public_only: set[str] = set()  # See `require_public`.


def require_public(names: Iterable[str]) -> None:
    """
    Make `read_named` refuse these files, in this process, whenever they are not public.

    Plugins reread the files that they serve, so checking a rollout's files once is not enough:
    a symlink to a key could replace one later. Each call replaces the previous names.
    """
    _public_only.clear()
    _public_only.update(names)


def read_named(
    name: str | os.PathLike[str],
    bytes_max: int,
    judge: Callable[[os.stat_result], None] | None = None,
) -> bytes:
    """
    Read a file, up to one octet more than `bytes_max`: by that the caller knows it is too large.

    OSError for anything else that a name may stand for: a pipe would keep us until somebody
    writes into it, and some devices never end.
    """
    mode = os.stat(name).st_mode
    if stat.S_ISDIR(mode):
        raise IsADirectoryError(errno.EISDIR, "Is a directory")
    if not stat.S_ISREG(mode):
        raise OSError(errno.EINVAL, "is not a regular file")
    with open(name, "rb", opener=_open_now) as file:
        if judge is not None:  # What was opened: the name may stand for another file by now.
            judge(os.fstat(file.fileno()))
        if os.fspath(name) in _public_only:
            judge_public(file.fileno())
        return file.read(bytes_max + 1)


def read_public(name: str | os.PathLike[str], bytes_max: int) -> bytes:
    """Read a file as `read_named` does, if every user of this machine may. Else PermissionError."""
    with open(name, "rb", opener=_open_now) as file:
        judge_public(file.fileno())
        return file.read(bytes_max + 1)


def judge_public(fd: int) -> None:
    """
    Raise PermissionError for an open file that not every user of this machine may read.

    What was opened is asked, as its name may stand for another file by now.
    """
    found, place = os.fstat(fd), place_of(fd)
    if not stat.S_ISREG(found.st_mode):
        raise OSError(errno.EINVAL, "is not a regular file")
    if not (
        found.st_mode & stat.S_IROTH
        and not _is_generated(fd, found)
        # Modes prove nothing unless this path leads to the file. It does not for a memfd, a deleted
        # file or another mount namespace, all of which the daemon can reach through /proc.
        and _identity(place) == (found.st_dev, found.st_ino)
        and all(os.stat(each).st_mode & stat.S_IXOTH for each in Path(place).parents)
    ):
        raise PermissionError(errno.EACCES, "the file is not world-readable")


def _is_generated(fd: int, found: os.stat_result) -> bool:
    """Whether the kernel generates a file's content (procfs, sysfs), often for each reader."""
    nominal = found.st_size in (0, os.sysconf("SC_PAGE_SIZE"))
    return nominal and not found.st_blocks and not os.fstatvfs(fd).f_blocks


def open_below(
    folder: str, name: str, *, links: bool = False, public: bool = False, barred: Sequence[str] = ()
) -> int:
    """
    Open a file of a folder that strangers may ask for; `name` has no `..`, nor a slash in front.

    The folder may be a link itself. FileNotFoundError for what leads out of it, unless `links`, for
    what is `barred`, and for what is no file; IsADirectoryError for a folder; PermissionError if
    `public` and not everybody may read it. Files of procfs and files without a path are not found.

    `barred` has absolute paths of files and directories; see `_is_barred`.
    """
    for _ in range(OPEN_ATTEMPTS_MAX):
        root = os.open(folder, os.O_PATH | os.O_DIRECTORY)
        try:
            top = place_of(root)
            fd = os.open(name, os.O_RDONLY | _NOW, dir_fd=root)
        finally:
            os.close(root)
        try:
            place = place_of(fd)
            if not place.endswith(_DELETED) or os.fstat(fd).st_nlink:
                _check_servable(fd, place, "/" if links else top, barred)
                if public:
                    judge_public(fd)
                return fd
        except OSError:
            os.close(fd)
            raise
        os.close(fd)
    raise FileNotFoundError(errno.ENOENT, "the file has been deleted or has no path")


def _check_servable(fd: int, place: str, top: str, barred: Sequence[str]) -> None:
    found = os.fstat(fd)
    if not _is_at(place, top) or _is_barred(place, (found.st_dev, found.st_ino), barred):
        raise FileNotFoundError(errno.ENOENT, "the file is private or outside the served directory")
    if stat.S_ISDIR(found.st_mode):
        raise IsADirectoryError(errno.EISDIR, "Is a directory")
    if not stat.S_ISREG(found.st_mode) or _is_generated(fd, found):
        raise FileNotFoundError(errno.ENOENT, "is not a regular file")


def place_of(fd: int) -> str:
    """Return where an open file lies, without links."""
    return os.readlink(f"/proc/self/fd/{fd}")


def name_within(folder: str, fd: int) -> str:
    """Return an open file's path without symlinks: relative to `folder` if inside it."""
    return place_of(fd).removeprefix(os.path.realpath(folder).rstrip("/") + "/")


def _is_at(place: str, top: str) -> bool:
    """Whether a place is that one, or below it."""
    return place == top or place.startswith(top.rstrip("/") + "/")


def _is_barred(place: str, identity: Identity, barred: Sequence[str]) -> bool:
    """
    Whether the open file at `place` is one of `barred`, is inside one, or is a copy of one.

    The paths are resolved now, because a deploy may have swapped a symlink since the config was
    loaded. Comparing inodes also covers hard links and bind mounts. The last segment of a path may
    be a glob pattern.
    """
    if not barred:
        return False
    above = [_identity(each) for each in Path(place).parents]
    inside = {identity, *above} - {None}
    name = os.path.basename(place).removeprefix("#")
    for each in barred:
        if _identity(each) in inside:
            return True
        for path in _with_target(each):
            directory, _, original = path.rpartition("/")
            rotated = _is_rotated(name, original)  # logrotate may move it to a subdirectory.
            if (rotated or _is_copy(name, original)) and (
                _identity(directory or "/") in (inside if rotated else inside & {*above[:1]})
            ):
                return True
    return False


def _with_target(path: str) -> tuple[str, ...]:
    """Return a path and, if it is a symlink, the path of its target."""
    if not os.path.islink(path):
        return (path,)
    target = os.path.realpath(path).removesuffix(_DELETED)
    # An output that is still open may have been renamed by log rotation: "lb.log.1".
    return (target, target.rstrip("0123456789.-_")) if path in OUTPUTS else (path, target)


def _is_copy(name: str, original: str) -> bool:
    """Whether `name` is `original`, or that with a suffix, as in "lb.toml.old" and "lb.toml~"."""
    if not original:
        return False
    if name.startswith(original):
        return name[len(original) : len(original) + 1] in _SEPARATORS
    return any(sign in original for sign in "*?[") and fnmatchcase(name, original)


def _is_rotated(name: str, original: str) -> bool:
    """Whether `name` is `original` with a number or date: "a.log.2.gz" or "a-20260101.log"."""
    if not original:
        return False
    if name.startswith(original) and _ROTATION.match(name, len(original)):
        return True
    stem, extension = os.path.splitext(original)
    rest = name[len(stem) :]
    return bool(
        extension
        and name.startswith(stem)
        and _ROTATION.match(rest)
        and f"{extension}." in f"{rest}."
    )


def _identity(path: str | os.PathLike[str]) -> Identity | None:
    try:
        found = os.stat(path)
    except OSError:
        return None
    return found.st_dev, found.st_ino


def excuse(error: OSError) -> str:
    """Say why a file cannot be read."""
    match error:
        case FileNotFoundError():
            return "no such file"
        case PermissionError():
            return "permission denied for the user that runs lb"
        case IsADirectoryError():
            return "is a directory, not a file"
        case _:
            return f"cannot be read: {error.strerror or error}"


def _open_now(name: str, flags: int) -> int:
    return os.open(name, flags | _NOW)
