"""
Linux features that some or all Python builds do not expose.

Portable builds, such as those of uv and conda-forge, are compiled against an old libc and omit
newer functions. The libc at runtime has them, so this module falls back to ctypes.
"""

from __future__ import annotations

import errno
import fcntl
import os
import socket
from contextlib import suppress
from math import ceil
from pathlib import Path
from threading import Thread
from time import sleep
from typing import Final

LOOK_SECONDS: Final = 0.05
CONTROL_GROUPS: Final = Path("/sys/fs/cgroup")
OWN_GROUP: Final = Path("/proc/self/cgroup")
# Errors that mean that this process or machine is out of file descriptors or memory.
OWN_LACKS: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})
# Errors for a system call that a seccomp filter denies or that the kernel does not have.
REFUSED: Final = frozenset({errno.ENOSYS, errno.EPERM, errno.EACCES})
DISCARD: Final = 9  # An arbitrary port, because nothing is sent.
# Constants from the Linux headers, which are a stable ABI.
_CLOSE_ON_EXEC, _MAY_BE_SEALED = 1, 2
_ADD_SEALS = 1033
_SEAL_SEAL, _SEAL_SHRINK, _SEAL_GROW, _SEAL_WRITE = 1, 2, 4, 8
_PIDFD_OPEN = 434
_SET_CHILD_SUBREAPER = 36
_ARGUMENTS = slice(45, 47)  # arg_start and arg_end in /proc/self/stat, counted after the name.
# mallopt parameters from the glibc headers.
_TRIM_THRESHOLD, _MMAP_THRESHOLD, _ARENA_MAX = -1, -3, -8


def is_own_lack(error: OSError, ip: str) -> bool:
    """
    Whether a connect error is caused by local resource exhaustion, and so is not the peer's fault.

    `EADDRNOTAVAIL` has two causes. Either all ephemeral ports to `ip` are in use, which counts, or
    there is no suitable source address, which does not. For example, a container without IPv6 can
    never reach `::1`.
    """
    if error.errno != errno.EADDRNOTAVAIL:
        return error.errno in OWN_LACKS
    family = socket.AF_INET6 if ":" in ip else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as sock:  # UDP has a separate port space.
            sock.connect((ip, DISCARD))
    except OSError as other:
        return other.errno != errno.EADDRNOTAVAIL
    return True


def memory_file(name: str) -> int:
    """Create a sealable memfd. Return its file descriptor, which the caller owns."""
    flags = _CLOSE_ON_EXEC | _MAY_BE_SEALED
    try:
        if hasattr(os, "memfd_create"):
            return os.memfd_create(name, flags)
        return _call("memfd_create", name.encode(), flags)
    except OSError as error:
        raise OSError(error.errno, f"memfd_create: {error.strerror}") from None


def seal(descriptor: int, *, content: bool = False) -> None:
    """Seal a memfd's size, and also its content if `content` is true."""
    seals = _SEAL_SEAL | _SEAL_SHRINK | _SEAL_GROW | (_SEAL_WRITE if content else 0)
    fcntl.fcntl(descriptor, _ADD_SEALS, seals)


def process_descriptor(pid: int) -> int:
    """Return a descriptor that becomes readable when a process exits. The caller must close it."""
    try:
        if hasattr(os, "pidfd_open"):
            return os.pidfd_open(pid)
        return _call("syscall", _PIDFD_OPEN, pid, 0)
    except OSError as error:
        if error.errno not in REFUSED:
            raise
    # Old kernels lack pidfd_open, and container seccomp filters may deny it.
    ours, theirs = os.pipe()
    Thread(target=_wait_for_end, args=(pid, theirs), name=f"end of {pid}", daemon=True).start()
    return ours


def _wait_for_end(pid: int, pipe: int) -> None:
    """Close `pipe` when a process exits, without reaping the process."""
    while True:
        try:
            os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
            break
        except ChildProcessError:  # It is adopted only when the process that forked it exits.
            try:
                os.kill(pid, 0)
            except OSError:
                break
            sleep(LOOK_SECONDS)
    os.close(pipe)


def adopt_orphans(wanted: bool) -> None:
    """Set whether this process is a subreaper, which adopts orphaned descendants."""
    _call("prctl", _SET_CHILD_SUBREAPER, int(wanted), 0, 0, 0)


def keep_descriptors(*kept: int) -> None:
    """Close all other file descriptors, so that inherited copies do not delay a peer's EOF."""
    for descriptor in (int(name) for name in os.listdir("/proc/self/fd")):
        if descriptor not in kept:
            with suppress(OSError):  # The descriptor of listdir itself is already closed.
                os.close(descriptor)


def cores(groups: Path = CONTROL_GROUPS, own: Path = OWN_GROUP) -> int:
    """
    Return the number of usable CPU cores, considering CPU affinity and cgroup quotas.

    A container may see all cores of its host, but have the CPU time of only one.
    """
    shares = [float(len(os.sched_getaffinity(0)))]
    for line in _text(own).splitlines():
        _, kinds, name = line.split(":", 2)
        if kinds and "cpu" not in kinds.split(","):
            continue
        top = groups / "cpu" if kinds else groups  # Many machines still use cgroup v1.
        folder = top / name.strip("/")
        for each in (folder, *folder.parents):
            words = _text(each / "cpu.max").split() or [
                _text(each / f"cpu.cfs_{part}_us").strip() for part in ("quota", "period")
            ]
            if words[0].isdigit():
                shares.append(int(words[0]) / int(words[1]))
            if each == top:
                break
    return max(1, ceil(min(shares)))


def journal_reads(descriptor: int) -> bool:
    """Whether systemd has connected this file descriptor to the journal."""
    try:
        about = os.fstat(descriptor)
    except OSError:
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{about.st_dev}:{about.st_ino}"


def limit_arenas(count: int) -> None:
    """Limit the number of malloc arenas, like MALLOC_ARENA_MAX at process start."""
    with suppress(AttributeError):  # Only glibc has arenas.
        _call("mallopt", _ARENA_MAX, count)


def show_as(words: list[str]) -> None:
    """Set the command line that `ps` shows, truncated to the length of the original one."""
    import ctypes  # noqa: PLC0415 - see _call

    with open("/proc/self/stat") as file:
        start, end = map(int, file.read().rpartition(")")[2].split()[_ARGUMENTS])
    room = end - start
    text = "\0".join(words).encode()[: room - 1]
    ctypes.memmove(start, text.ljust(room, b"\0"), room)


def keep_freed_memory(octets: int) -> None:
    """
    Make malloc retain up to `octets` bytes of freed memory for reuse.

    By default, glibc immediately returns all but 128 KiB to the kernel, and later faults it back in
    as zeroed pages. Other C libraries have their own policies.
    """
    with suppress(AttributeError):
        _call("mallopt", _TRIM_THRESHOLD, octets)
        _call("mallopt", _MMAP_THRESHOLD, octets // 4)


def give_back_freed_memory() -> None:
    """Make malloc return all free memory to the kernel, including gaps inside the heap."""
    with suppress(AttributeError):  # Only glibc has or needs this.
        _call("malloc_trim", 0)


def _text(path: Path) -> str:
    """Return a file's text, or "" if it cannot be read."""
    try:
        return path.read_text()
    except OSError:
        return ""


def _call(name: str, *words: int | bytes) -> int:
    """Call a libc function. Raise OSError if it returns a negative value."""
    import ctypes  # noqa: PLC0415  # takes 20 ms, and is rarely needed

    result = int(getattr(ctypes.CDLL(None, use_errno=True), name)(*words))
    if result < 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    return result
