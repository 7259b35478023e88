"""
Linux features that some or all Python builds do not expose.

Portable builds, such as those of uv and conda-forge, are compiled against an old libc and omit
newer functions. The libc at runtime has them, so this module falls back to ctypes.
"""

import errno
import fcntl
import os
import socket
import struct
import sys
import termios
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from math import ceil
from pathlib import Path
from threading import Thread
from time import sleep
from typing import Final

POLL_INTERVAL_S: Final = 0.05
CGROUP_ROOT: Final = Path("/sys/fs/cgroup")
SELF_CGROUP: Final = Path("/proc/self/cgroup")
# Errors that mean that this process or machine is out of file descriptors or memory.
RESOURCE_ERRNOS: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})
# Errors for a system call that a seccomp filter denies or that the kernel does not have.
SYSCALL_DENIED_ERRNOS: Final = frozenset({errno.ENOSYS, errno.EPERM, errno.EACCES})
# What reading a process's files in /proc raises if it has exited, or is hidden from this user.
PROCESS_UNAVAILABLE: Final = (FileNotFoundError, ProcessLookupError, PermissionError)
DISCARD_PORT: Final = 9  # An arbitrary port, because nothing is sent.
# Constants from the Linux headers, which are a stable ABI.
_MFD_CLOEXEC, _MFD_ALLOW_SEALING = 1, 2
_ADD_SEALS = 1033
_SEAL_SEAL, _SEAL_SHRINK, _SEAL_GROW, _SEAL_WRITE = 1, 2, 4, 8
_LINGER_RST = struct.pack("ii", 1, 0)  # `struct linger`: enabled, with a timeout of zero.
_PIDFD_OPEN = 434
_RWF_NOWAIT = 8
_SET_PDEATHSIG = 1
_SET_CHILD_SUBREAPER = 36
_ARGUMENTS = slice(45, 47)  # arg_start and arg_end in /proc/self/stat, counted after the name.
# mallopt parameters from the glibc headers.
_TRIM_THRESHOLD, _MMAP_THRESHOLD, _ARENA_MAX = -1, -3, -8


def is_local_resource_error(error: OSError, ip: str) -> bool:
    """
    Whether a connect error is caused by local resource exhaustion, and so is not the peer's fault.

    `EADDRNOTAVAIL` has two causes. Either all ephemeral ports to `ip` are in use, which counts, or
    there is no suitable source address, which does not. For example, a container without IPv6 can
    never reach `::1`.
    """
    if error.errno != errno.EADDRNOTAVAIL:
        return error.errno in RESOURCE_ERRNOS
    family = socket.AF_INET6 if ":" in ip else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as sock:  # UDP has a separate port space.
            sock.connect((ip, DISCARD_PORT))
    except OSError as other:
        return other.errno != errno.EADDRNOTAVAIL
    return True


def reset_on_close(sock: socket.SocketType) -> None:
    """Make closing a TCP socket send RST, and discard its unsent data. May raise OSError."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _LINGER_RST)


def create_memfd(name: str) -> int:
    """Create a sealable memfd. Return its file descriptor, which the caller owns."""
    flags = _MFD_CLOEXEC | _MFD_ALLOW_SEALING
    try:
        if hasattr(os, "memfd_create"):
            return os.memfd_create(name, flags)
        return call_libc("memfd_create", name.encode(), flags)
    except OSError as error:
        raise OSError(error.errno, f"memfd_create: {error.strerror}") from None


def create_growable_memfd(name: str) -> int:
    """
    Create an empty memfd that can grow but not shrink. Return its file descriptor, which the caller owns.

    Processes that share the descriptor can use its offset as an atomic counter.
    """
    fd = create_memfd(name)
    fcntl.fcntl(fd, _ADD_SEALS, _SEAL_SEAL | _SEAL_SHRINK)
    try:
        # Linux guarantees atomic updates of the offset only for descriptors that come from `open`.
        reopened = os.open(f"/proc/self/fd/{fd}", os.O_RDWR)
    except OSError:  # A sandbox may deny this. Most kernels also lock a memfd's offset for SEEK_CUR.
        return fd
    os.close(fd)
    return reopened


def seal_memfd(fd: int, *, content: bool = False) -> None:
    """Seal a memfd's size, and also its content if `content` is true."""
    seals = _SEAL_SEAL | _SEAL_SHRINK | _SEAL_GROW | (_SEAL_WRITE if content else 0)
    fcntl.fcntl(fd, _ADD_SEALS, seals)


def read_nowait(fd: int, size: int, offset: int) -> bytes | None:
    """Read from the page cache without waiting for a disk. Return None unless all `size` bytes are there."""
    buffer = bytearray(size)
    try:
        if hasattr(os, "RWF_NOWAIT"):
            got = os.preadv(fd, [buffer], offset, os.RWF_NOWAIT)
        else:  # conda-forge's Python lacks the constant, and rejects its value.
            got = _read_nowait_with_libc(fd, buffer, offset)
    except OSError:  # The read would block, or the file system does not support RWF_NOWAIT.
        return None
    return bytes(buffer) if got == size else None


def _read_nowait_with_libc(fd: int, buffer: bytearray, offset: int) -> int:
    """Call preadv2(2). Return the number of bytes read, or -1 on any error."""
    import ctypes  # noqa: PLC0415  # takes 20 ms, and is rarely needed

    if not buffer:
        return 0  # ctypes cannot take the address of an empty buffer.
    if (preadv2 := _find_preadv2()) is None:
        return -1
    iovec = (ctypes.c_size_t * 2)(ctypes.addressof(ctypes.c_char.from_buffer(buffer)), len(buffer))
    return preadv2(fd, iovec, 1, ctypes.c_int64(offset), _RWF_NOWAIT)


@cache
def _find_preadv2() -> Callable[..., int] | None:
    """Return the variant with a 64-bit offset, which exists in glibc 2.26 and later."""
    return getattr(_libc(), "preadv64v2", None)


def file_system_type(path: str) -> int:
    """Return the magic number of the file system that holds `path`; see statfs(2). May raise OSError."""
    import ctypes  # noqa: PLC0415  # takes 20 ms, and is rarely needed

    fields = (ctypes.c_ulong * 32)()  # This is larger than `struct statfs`, which starts with the type.
    call_libc("statfs", os.fsencode(path), fields)
    return int(fields[0])


def open_pidfd(pid: int) -> int:
    """Return a descriptor that becomes readable when a process exits. The caller must close it."""
    try:
        if hasattr(os, "pidfd_open"):
            return os.pidfd_open(pid)
        return call_libc("syscall", _PIDFD_OPEN, pid, 0)
    except OSError as error:
        if error.errno not in SYSCALL_DENIED_ERRNOS:
            raise
    # Old kernels lack pidfd_open, and container seccomp filters may deny it.
    read_fd, write_fd = os.pipe()
    Thread(target=_wait_for_exit, args=(pid, write_fd), name=f"end of {pid}", daemon=True).start()
    return read_fd


def _wait_for_exit(pid: int, pipe: int) -> None:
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
            sleep(POLL_INTERVAL_S)
    os.close(pipe)


def set_subreaper(enabled: bool) -> None:
    """Set whether this process is a subreaper, which adopts orphaned descendants."""
    call_libc("prctl", _SET_CHILD_SUBREAPER, int(enabled), 0, 0, 0)


def set_parent_death_signal(signum: int) -> None:
    """Have the kernel send a signal to this process when the thread that started it exits."""
    call_libc("prctl", _SET_PDEATHSIG, signum, 0, 0, 0)


def close_fds_except(*keep: int) -> None:
    """Close all other file descriptors, so that inherited copies do not delay a peer's EOF."""
    for fd in (int(name) for name in os.listdir("/proc/self/fd")):
        if fd not in keep:
            with suppress(OSError):  # The descriptor of listdir itself is already closed.
                os.close(fd)


def available_cpus(groups: Path = CGROUP_ROOT, own: Path = SELF_CGROUP) -> int:
    """
    Return the number of usable CPU cores, considering CPU affinity and cgroup quotas.

    A container may see all cores of its host, but have the CPU time of only one.
    """
    limits = [float(len(os.sched_getaffinity(0)))]
    for line in _read_text(own).splitlines():
        _, controllers, name = line.split(":", 2)
        if controllers and "cpu" not in controllers.split(","):
            continue
        top = groups / "cpu" if controllers else groups  # Many machines still use cgroup v1.
        directory = top / name.strip("/")
        for each in (directory, *directory.parents):
            words = _read_text(each / "cpu.max").split() or [
                _read_text(each / f"cpu.cfs_{part}_us").strip() for part in ("quota", "period")
            ]
            if words[0].isdigit():
                limits.append(int(words[0]) / int(words[1]))
            if each == top:
                break
    return max(1, ceil(min(limits)))


def is_journal_stream(fd: int) -> bool:
    """Whether systemd has connected this file descriptor to the journal."""
    try:
        info = os.fstat(fd)
    except OSError:
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{info.st_dev}:{info.st_ino}"


def limit_malloc_arenas(count: int) -> None:
    """Limit the number of malloc arenas, like MALLOC_ARENA_MAX at process start."""
    with suppress(AttributeError):  # Only glibc has arenas.
        call_libc("mallopt", _ARENA_MAX, count)


def set_process_title(argv: list[str]) -> None:
    """Set the command line that `ps` shows, truncated to the length of the original one."""
    import ctypes  # noqa: PLC0415 - see _call

    with open("/proc/self/stat") as file:
        start, end = map(int, file.read().rpartition(")")[2].split()[_ARGUMENTS])
    capacity = end - start
    text = "\0".join(argv).encode()[: capacity - 1]
    ctypes.memmove(start, text.ljust(capacity, b"\0"), capacity)


def set_trim_threshold(size: int) -> None:
    """
    Make malloc retain up to `size` bytes of freed memory for reuse.

    By default, glibc immediately returns all but 128 KiB to the kernel, and later faults it back in
    as zeroed pages. Other C libraries have their own policies.
    """
    with suppress(AttributeError):
        call_libc("mallopt", _TRIM_THRESHOLD, size)
        call_libc("mallopt", _MMAP_THRESHOLD, size)  # Larger blocks are never reused.


def malloc_trim() -> None:
    """Make malloc return all free memory to the kernel, including gaps inside the heap."""
    with suppress(AttributeError):  # Only glibc has or needs this.
        call_libc("malloc_trim", 0)


def _read_text(path: Path) -> str:
    """Return a file's text, or "" if it cannot be read."""
    try:
        return path.read_text()
    except OSError:
        return ""


@cache
def _libc() -> object:
    import ctypes  # noqa: PLC0415

    return ctypes.CDLL(None, use_errno=True)


def call_libc(name: str, *args: object) -> int:
    """Call a libc function. Raise OSError if it returns a negative value."""
    import ctypes  # noqa: PLC0415  # takes 20 ms, and is rarely needed

    result = int(getattr(_libc(), name)(*args))
    if result < 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    return result


def has_own_proc() -> bool:
    """Whether /proc is mounted for this PID namespace. Otherwise, its entries describe other processes."""
    try:
        return os.readlink("/proc/self") == str(os.getpid())
    except PROCESS_UNAVAILABLE:
        return False


def parent_pid(pid: int) -> int:
    """
    Return the ID of a process's parent, or 0 if it has none in this PID namespace.

    Raises:
        OSError: One of `PROCESS_UNAVAILABLE`, or another error such as a lack of file descriptors.
    """
    return int(_stat_fields(pid)[1])


def _stat_fields(pid: int) -> list[bytes]:
    """Return the fields of proc_pid_stat(5) that follow the command's name, which may contain anything."""
    fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    if not fields:
        raise ProcessLookupError(errno.ESRCH, os.strerror(errno.ESRCH))
    return fields


def process_usage(pid: int) -> tuple[float, int] | None:
    """Return a process's CPU seconds and resident bytes (see proc_pid_stat(5)), or None if it is gone."""
    try:
        fields = _stat_fields(pid)
    except OSError:
        return None
    user_ticks = int(fields[11])
    system_ticks = int(fields[12])
    pages = int(fields[21])
    return (user_ticks + system_ticks) / os.sysconf("SC_CLK_TCK"), pages * os.sysconf("SC_PAGE_SIZE")


def kernel_unacked_bytes(fd: int) -> int:
    """Return the number of unacknowledged bytes in the kernel's buffer for a socket."""
    try:
        kernel_queue = fcntl.ioctl(fd, termios.TIOCOUTQ, bytes(4))
    except OSError, ValueError:
        return 0  # The socket is closed, and its descriptor may be -1.
    return int.from_bytes(kernel_queue, sys.byteorder)
