"""
A worker's cache of one directory's files: contents or open descriptors, and response headers.

Files are opened in a thread. A cache entry is valid until the file changes. Checking that costs one
`stat`, answered from the kernel's dentry cache, at most once per `SAME_S`. So a replaced file, or a
directory swapped by a deployment, is noticed immediately. Compare nginx's open_file_cache.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import time
from collections.abc import Callable
from email.utils import formatdate
from hashlib import blake2b
from time import monotonic
from typing import Final

from lb.http.conditional import NOT_MODIFIED, WHOLE, Selection, head_of_part
from lb.http.local_reply import REASONS
from lb.http.message import head_of
from lb.http.static_paths import CODINGS, INDEX, NOT_FOUND, PAGE, type_of
from lb.model import Files
from lb.proxy.static.io_threads import WAITING_MAX, DiskThreads, OpenFile
from lb.support.safe_open import excuse, name_within, open_below

log = logging.getLogger(__name__)

HASHES_MAX: Final = 16  # large files queued for hashing; any more are served without an ETag
THREADS_MAX: Final = 4  # per directory, because another directory's disk may be faster
KNOWN_MAX: Final = 4_096  # cache entries per directory, and as many for missing files
NAME_KEPT_MAX: Final = 256  # longest missing name that is cached, in characters
# Limits per worker, divided equally among its directories.
MEMORY_BYTES_MAX: Final = 32 * 1024**2
OPEN_MAX: Final = 256  # open files

KEPT_BYTES_MAX: Final = 64 * 1024  # largest file whose content is cached in memory
HASHED_AT_ONCE: Final = 8 * 1024**2  # up to this size, the first request waits for the ETag
HASHED_BYTES: Final = 1024**2  # read size for hashing
_LOOK_AGAIN_S: Final = 1.0  # recheck interval for precompressed variants and remote files
_WARM_S: Final = 60.0  # how long a name is assumed to stay in the kernel's dentry cache
SAME_S: Final = 0.01  # minimum interval between `stat` calls; no deployment finishes sooner
_YOUNG_NS: Final = 100_000_000  # a change this soon after another may leave the timestamps the same
_BEHIND_S: Final = 600.0  # a variant may be this much older, as deployments copy in any order
_DATELESS: Final = 315_619_200  # 1980: images and archives use dates up to this for "no date"
_DATES_END: Final = 253_402_300_800  # the year 10000, which an HTTP date cannot express
_TAG_BYTES: Final = 12
_NO_NAMES: Final = (errno.ENAMETOOLONG, errno.ELOOP, errno.EINVAL)
# ENXIO: socket
_NO_FILE: Final = (errno.ENOENT, errno.EISDIR, errno.ENOTDIR, errno.ENXIO, *_NO_NAMES)
_REMOTE: Final = ("nfs", "cifs", "smb", "ceph", "9p", "afs", "fuse", "gluster", "lustre", "ocfs",
                  "gfs", "virtiofs", "beegfs", "autofs", "ncpfs", "coda", "orangefs")  # fmt: skip

Mark = tuple[int, int, int, int, int]  # device, inode, size, mtime and ctime (both in ns)


class Form:
    """One representation of a file: the original, or a precompressed variant next to it."""

    __slots__ = (
        "body", "etag", "file", "head", "head_unchanged", "lines", "looked_at", "mark", "modified",
        "path", "placed", "real", "size", "status", "suffix", "whole",
    )  # fmt: skip

    def __init__(self, path: str, mark: Mark, lines: bytes, modified: bytes) -> None:
        self.path = path
        self.real = path  # without symlinks; relative if it is inside the directory
        self.suffix = ""  # what was added to the requested name, such as ".html.gz"
        self.mark = mark
        self.looked_at = 0.0
        self.size = mark[2]
        self.lines = lines  # response header lines, except ETag
        self.modified = modified
        self.placed = mark[4] // 10**9  # ctime in seconds, because deployments preserve the mtime
        self.status = WHOLE
        self.body = b""  # the content of a small file; a large one is kept open in `file`
        self.file: OpenFile | None = None
        self.name(b"")

    def name(self, etag: bytes) -> None:
        """Set the ETag, and rebuild the response headers."""
        self.etag = etag
        tag = b"\r\nETag: " + etag if etag else b""
        text = b"%d %b" % (self.status, REASONS[self.status])
        self.head = head_of(self.status, text, self.lines + tag, self.size, dated=False)
        self.head_unchanged = head_of_part(self.head, Selection(NOT_MODIFIED, 0, 0))
        self.whole = Selection(self.status, 0, self.size)

    @property
    def is_current(self) -> bool:
        """Whether the file on disk is unchanged."""
        return mark_at(self.path) == self.mark


class Known:
    """A cache entry: the variants of one file by content coding, with "" for the original."""

    __slots__ = ("absent", "asked_at", "forms", "looked_at", "plain", "remote", "spared")

    def __init__(self, forms: dict[str, Form], absent: tuple[str, ...], *, remote: bool) -> None:
        self.forms = forms
        self.plain = forms[""]
        self.absent = absent  # paths that invalidate this entry if they appear
        self.remote = remote  # on a file system where `stat` may hang
        self.looked_at = self.asked_at = monotonic()
        self.spared = False

    @property
    def size(self) -> int:
        """The number of bytes held in memory."""
        return sum(len(form.body) for form in self.forms.values())

    @property
    def open(self) -> int:
        """The number of open files."""
        return sum(form.file is not None for form in self.forms.values())


class Missing:
    """A negative cache entry, valid while the directory `place` still has the same `mark`."""

    __slots__ = ("asked_at", "mark", "name", "place")

    def __init__(self, name: str, place: str, mark: Mark | None) -> None:
        self.name = name  # the path up to and including its first missing component
        self.place = place
        self.mark = mark
        self.asked_at = monotonic()


class Unslashed:
    """The name is a directory, so the URL needs a trailing slash."""


Found = Known | Missing | Unslashed


def mark_at(path: str) -> Mark | None:
    """Return the `stat` fields that reveal a change to a file, or None if `stat` fails."""
    try:
        return mark_of(os.stat(path))
    except OSError:
        return None


def mark_of(found: os.stat_result) -> Mark:
    """Return the fields of a `stat` result that reveal a change to the file."""
    return found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns


class Folder:
    """One directory with one set of settings. Methods run on the event loop unless noted."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, plan: Files, barred: tuple[str, ...]
    ) -> None:
        self.plan = plan
        self.barred = barred
        self.memory_max, self.open_max = MEMORY_BYTES_MAX, OPEN_MAX  # its share of the limits
        self.answers = [0] * 6  # responses by status class since the last tick
        self._types = dict(plan.types)
        self._known: dict[str, Known] = {}
        self._missing: dict[str, Missing] = {}
        self._held = self._open = 0
        self._hashes: dict[Mark, bytes] = {}
        self.disk = DiskThreads(loop, "files", THREADS_MAX)
        self._hashing = DiskThreads(loop, "hashes", 1)
        self._devices: dict[int, bool] = {}
        self._told_at = -60.0
        self._closed_at = 0.0

    def close(self) -> None:
        """Stop the disk threads."""
        self.disk.close()
        self._hashing.close()

    # Cache lookups.

    def known(self, name: str, now: float) -> Found | None:
        """Return the cache entry for `name`, or None if a disk lookup is needed."""
        known = self._known.get(name)
        if known is None:
            return self._known_missing(name, now) if self._missing else None
        since, idle = now - known.looked_at, now - known.asked_at
        known.asked_at = now
        if since < _LOOK_AGAIN_S:
            return known
        if known.remote or idle > _WARM_S or any(map(mark_at, known.absent)):
            return None
        if not all(form.is_current for form in known.forms.values()):
            return None
        known.looked_at = now
        return known

    def is_current(self, known: Known, form: Form, now: float) -> bool:
        """Whether a cached variant is still valid. `now` is monotonic time."""
        if known.remote or now - form.looked_at < SAME_S:
            return True
        current = form.is_current
        if current:
            form.looked_at = now
        return current

    def close_idle(self) -> None:
        """Close large files that are not being requested, so deleted ones free their disk space."""
        now = monotonic()
        if not self._open or now < self._closed_at + _WARM_S:
            return
        self._closed_at = now
        idle = [
            (name, known)
            for name, known in self._known.items()
            if known.open and now - known.asked_at > _WARM_S
        ]
        for name, _ in idle:
            self._forget(name)
        if idle:  # Use a thread, because the last close of a large deleted file frees its blocks.
            self.disk.do(idle.clear, lambda _: None)

    def _known_missing(self, name: str, now: float) -> Missing | None:
        at = name.find("/")
        while True:
            missing = self._missing.get(name if at < 0 else name[:at])
            if missing is not None:
                if now - missing.asked_at <= _WARM_S and mark_at(missing.place) == missing.mark:
                    missing.asked_at = now
                    return missing
                del self._missing[missing.name]
                return None
            if at < 0 or at > NAME_KEPT_MAX:
                return None
            at = name.find("/", at + 1)

    # Disk lookups.

    def look(self, name: str, then: Callable[[Found | OSError], None]) -> bool:
        """Look up `name` in a thread and call `then`. Return False if the queue is full."""
        if self.disk.pending >= WAITING_MAX:
            return False

        def found(what: Found | OSError) -> None:
            if isinstance(what, Known):
                self._keep(name, what)
                for form in what.forms.values():
                    if form.file is not None and not form.etag:
                        self._name_later(form, form.file)
            elif isinstance(what, Missing) and what.mark and len(what.name) <= NAME_KEPT_MAX:
                if len(self._missing) >= KNOWN_MAX:
                    self._missing.clear()
                self._missing[what.name] = what
            elif isinstance(what, OSError):
                self._tell(name, what)
            then(what)

        self.disk.do(lambda: self._look(name), found)
        return True

    def _name_later(self, form: Form, file: OpenFile) -> None:
        """Compute a large file's ETag in the background. It is served without one until then."""

        def named(etag: bytes | OSError) -> None:
            if not isinstance(etag, OSError):
                form.name(etag)

        if self._hashing.pending < HASHES_MAX:
            self._hashing.do(lambda: self._hash(file, form.mark), named)

    def _tell(self, name: str, error: OSError) -> None:
        """Log a file error, at most once a minute."""
        if monotonic() - self._told_at >= 60:
            self._told_at = monotonic()
            log.warning("files: %r in %s: %s", name, self.plan.folder, excuse(error))

    def _keep(self, name: str, known: Known) -> None:
        self._forget(name)
        if any(form.mark[4] + _YOUNG_NS > time.time_ns() for form in known.forms.values()):
            return
        self._known[name] = known
        self._held += known.size
        self._open += known.open
        while (
            self._held > self.memory_max
            or self._open > self.open_max
            or len(self._known) > KNOWN_MAX
        ):
            first = next(iter(self._known))
            oldest = self._known[first]
            if oldest.asked_at > oldest.looked_at and not oldest.spared:
                oldest.spared = True  # It was requested again, so it gets a second chance.
                self._known[first] = self._known.pop(first)
            else:
                self._forget(first)

    def _forget(self, name: str) -> None:
        known = self._known.pop(name, None)
        if known is not None:
            self._held -= known.size
            self._open -= known.open

    # The following methods run in disk threads.

    def _look(self, name: str) -> Found:
        found = self._resolve(name)
        if isinstance(found, Known):
            for form in found.forms.values():
                form.suffix = form.path[len(self._path(name)) :]
        return found

    def _resolve(self, name: str) -> Found:
        if not name or name.endswith("/"):
            return self._look_at(name + INDEX) or self._first_missing(name + INDEX)
        if (known := self._look_at(name)) is not None:
            return known
        if self._look_at(f"{name}/{INDEX}") is not None:
            return Unslashed()
        if (known := self._look_at(name + PAGE)) is not None:
            first = (self._path(name), self._path(f"{name}/{INDEX}"))
            known.absent += tuple(path for path in first if mark_at(path) is None)
            return known
        return self._first_missing(name)

    def _look_at(self, name: str) -> Known | None:
        try:
            return self._with_codings(name, self._open_form(name, "", ""))
        except OSError as error:
            if error.errno in _NO_FILE:
                return None
            raise

    def _with_codings(self, full: str, first: Form) -> Known:
        """Return a cache entry for a file and its precompressed variants."""
        forms, absent = {"": first}, []
        for coding, ending in CODINGS:
            try:
                form = self._open_form(full, coding, ending)
            except OSError:
                absent.append(self._path(full + ending))
                continue
            if form.mark[3] >= first.mark[3] - _BEHIND_S * 1e9:
                forms[coding] = form
        if len(forms) > 1:
            for form in forms.values():
                form.lines += b"\r\nVary: Accept-Encoding"
                form.name(form.etag)
        return Known(forms, tuple(absent), remote=self._is_remote(first.mark[0]))

    def _path(self, name: str) -> str:
        return os.path.join(self.plan.folder, name)

    def _open_form(self, name: str, coding: str, ending: str) -> Form:
        plan = self.plan
        fd = open_below(
            plan.folder, name + ending, links=plan.links, public=plan.public, barred=self.barred
        )
        file = OpenFile(fd)
        found = os.fstat(fd)
        mark = mark_of(found)
        lines = f"\r\nContent-Type: {type_of(name, self._types)}"
        if coding:
            lines += f"\r\nContent-Encoding: {coding}"
        modified = formatted(found.st_mtime)
        if modified:
            lines += f"\r\nLast-Modified: {modified}"
        lines += "\r\nAccept-Ranges: bytes"
        if self._is_page(name):
            lines += "\r\nCache-Control: no-cache"
        elif plan.cache_control:
            lines += f"\r\nCache-Control: {plan.cache_control}"
        form = Form(self._path(name + ending), mark, lines.encode("latin-1"), modified.encode())
        form.real = name_within(plan.folder, fd)
        if name == plan.missing and name.endswith(NOT_FOUND):
            form.status = 404
        if mark[2] <= KEPT_BYTES_MAX:
            form.body = file.read(mark[2] + 1, 0)
            if len(form.body) != mark[2]:  # The file is being written, so serve what was read.
                form.size = len(form.body)
            form.name(_tag(blake2b(form.body, digest_size=_TAG_BYTES).hexdigest()))
            return form
        form.file = file
        if mark in self._hashes or mark[2] <= HASHED_AT_ONCE:
            form.name(self._hash(file, mark))
        return form

    def _is_page(self, name: str) -> bool:
        """Whether the file is a page that any release may change, even if assets are immutable."""
        plan = self.plan
        return name == plan.missing or ("immutable" in plan.cache_control and name.endswith(PAGE))

    def _hash(self, file: OpenFile, mark: Mark) -> bytes:
        """Return an ETag from the content, because all files in an image may have one mtime."""
        if (known := self._hashes.get(mark)) is not None:
            return known
        digest, at = blake2b(digest_size=_TAG_BYTES), 0
        while piece := file.read(HASHED_BYTES, at):
            digest.update(piece)
            at += len(piece)
        etag = _tag(digest.hexdigest())
        if len(self._hashes) >= KNOWN_MAX:
            self._hashes.clear()
        self._hashes[mark] = etag
        return etag

    def _first_missing(self, name: str) -> Missing:
        """Find the first missing path component. Everything below it is missing too."""
        parts = name.split("/")
        for at in range(len(parts)):
            place = self._path("/".join(parts[:at]))
            mark = mark_at(place)
            if mark is None and not at:
                raise FileNotFoundError(errno.ENOENT, "the directory does not exist")
            if mark is None:
                break
            part = "/".join(parts[: at + 1])
            if not os.path.lexists(self._path(part)):
                young = mark[4] + _YOUNG_NS > time.time_ns() or self._is_remote(mark[0])
                # If NAME.html exists, only the paths below NAME are missing, so do not cache.
                unsure = young or os.path.lexists(self._path(part + PAGE))
                return Missing(part, place, None if unsure else mark)
        return Missing(name, "", None)  # The file exists, but must not be served.

    def _is_remote(self, device: int) -> bool:
        """Whether the device is a network or FUSE file system, either of which may hang."""
        if device not in self._devices:
            self._devices[device] = _lies_elsewhere(device)
        return self._devices[device]


def _lies_elsewhere(device: int) -> bool:
    named = f"{os.major(device)}:{os.minor(device)}"
    with open("/proc/self/mountinfo", encoding="utf-8", errors="replace") as mounts:
        for line in mounts:
            way, _, kind = line.partition(" - ")
            if way.split(" ", 3)[2] == named:
                return kind.startswith(_REMOTE)
    return False


def formatted(modified: float) -> str:
    """Return an mtime as an HTTP date, or "" if it is a placeholder or out of range."""
    if _DATELESS < modified < _DATES_END:
        return formatdate(int(modified), usegmt=True)
    return ""


def _tag(digits: str) -> bytes:
    return b'"%b"' % digits.encode()
