"""
Writes whole lines to a file, pipe, terminal, socket or log receiver without waiting for the reader.

A regular file gets each batch in one O_APPEND write. A pipe, terminal or socket can block
indefinitely, so a thread writes to it from a bounded queue, in pieces of at most PIPE_BUF bytes
that the kernel does not interleave with other processes' output. Lines that cannot be written are
counted and dropped. The next batch tries again, so logging resumes once there is space, on a new line.
The same thread and queue serve syslog and journald (`log_receiver`).

Inherited descriptors are never made non-blocking, because that would affect every process that
shares them.
"""

# Not compiled: it runs once for each batch of lines.

import errno
import fcntl
import os
import select
import stat
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from queue import Empty, Full, Queue
from select import PIPE_BUF
from threading import Thread
from time import monotonic

from lb.support.linux import is_journal_stream
from lb.telemetry.log_receiver import ReceiverSocket, parse_receiver

# Maximum queued chunks. Each has up to PIPE_BUF bytes, so a stalled reader costs 4 MiB.
QUEUE_CHUNKS_MAX = 1_024
CLOSE_TIMEOUT_S = 1.0  # how long `close` waits for the thread to flush its queue
REOPEN_RETRY_S = 10.0
FILE_MODE = 0o640
OPEN_FLAGS = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC | os.O_NOCTTY | os.O_NONBLOCK

INHERITED = {"stdout": 1, "stderr": 2}


class LineWriter:
    """
    Writes newline-terminated lines to `stdout`, `stderr`, a path or a receiver. It is not thread-safe.

    `dropped` counts the dropped lines, and `problem` is the reason for the latest drop, or "".
    `reopen_error` is the reason why the path cannot be reopened, while the old file is still being
    written.
    """

    def __init__(self, target: str, *, is_daemon_log: bool = False) -> None:
        self.target = target
        self._dropped = 0
        self._problem = self.reopen_error = ""
        self._retry_at = 0.0  # monotonic time of the next attempt to reopen
        self._fd: int | None = None
        self._writer: _WriterThread | None = None
        self._torn = False  # A short write left a partial line at the end of the file.
        receiver = parse_receiver(target)
        self._has_receiver = receiver is not None
        if receiver is None:
            self._open()
        else:
            self._writer = _WriterThread(ReceiverSocket(receiver, is_daemon_log=is_daemon_log))

    @property
    def dropped(self) -> int:
        """The number of lines dropped so far."""
        return self._dropped + (self._writer.dropped if self._writer else 0)

    @property
    def problem(self) -> str:
        """The reason why the last line was dropped or waits for an absent receiver, or ""."""
        return self._problem or (self._writer.output.problem if self._writer else "")

    @property
    def is_waiting(self) -> bool:
        """Whether lines are waiting for an absent receiver."""
        output = self._writer.output if self._writer else None
        return output is not None and bool(output.problem) and output.retry_in is not None

    @property
    def line_max(self) -> int | None:
        """The maximum line length in bytes, including the newline, or None if unlimited."""
        return PIPE_BUF if self._writer else None

    @property
    def wants_severity(self) -> bool:
        """Whether each line of the daemon log must start with its severity, as in sd-daemon(3)."""
        inherited = INHERITED.get(self.target)
        return self._has_receiver or (inherited is not None and is_journal_stream(inherited))

    def write(self, lines: Sequence[bytes]) -> None:
        """Write the lines, or drop and count them."""
        if self._fd is None and not self._has_receiver:
            self._open()
        elif self.reopen_error and monotonic() >= self._retry_at:
            self.reopen()
        if self._writer is not None:
            for chunk, count in batch_lines_for_pipe(lines):
                if len(chunk) > PIPE_BUF:
                    self._count_dropped(count, "a line is too long for an atomic write to a pipe")
                elif self._writer.put(chunk, count):
                    self._problem = ""
                else:
                    self._count_dropped(count, "the process that reads the log is not keeping up")
        elif self._fd is not None:
            self._append_to_file(self._fd, lines)
        else:
            self._dropped += len(lines)

    def reopen(self) -> None:
        """
        Reopen the path after log rotation. This does nothing for other outputs.

        On failure the old file stays in use, and reopening is retried periodically.
        """
        if self.target in INHERITED or self._has_receiver:
            return
        old, writer = self._fd, self._writer
        if self._open():
            self._close_output(old, writer, wait=0.0)
        elif old is not None:
            self.reopen_error, self._problem = self._problem, ""
            self._retry_at = monotonic() + REOPEN_RETRY_S

    def close(self, wait: float = CLOSE_TIMEOUT_S) -> None:
        """Close the output, waiting up to `wait` seconds for queued lines to be written."""
        self._close_output(self._fd, self._writer, wait)
        self._fd = self._writer = None

    def _close_output(self, fd: int | None, writer: _WriterThread | None, wait: float) -> None:
        if writer is not None:
            writer.stop(wait)  # The thread closes the descriptor when it finishes.
            self._dropped += writer.dropped
        elif fd is not None and self.target not in INHERITED:
            os.close(fd)

    def _open(self) -> bool:
        """Open the target. On failure, set `_problem`, change nothing else, and return False."""
        inherited = INHERITED.get(self.target)
        try:
            fd = _open_path(self.target) if inherited is None else inherited
            mode = os.fstat(fd).st_mode
        except OSError as error:
            self._problem = error.strerror or str(error)
            return False
        self._torn = False
        self._problem = self.reopen_error = ""
        self._fd, self._writer = fd, None
        if stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode) or os.isatty(fd):
            self._writer = _WriterThread(_Descriptor(fd, owned=inherited is None))
        elif stat.S_ISREG(mode):
            # With `lb run > log`, a write at the old offset after copytruncate would leave a hole
            # as large as the old content.
            flags = fcntl.fcntl(fd, fcntl.F_GETFL)
            fcntl.fcntl(fd, fcntl.F_SETFL, flags | os.O_APPEND)
            _make_readable(fd)
        return True

    def _append_to_file(self, fd: int, lines: Sequence[bytes]) -> None:
        with suppress(OSError):  # If the file is not readable, only this writer's short writes are known.
            self._torn = _ends_in_torn_line(fd)
        data = b"".join((b"\n", *lines) if self._torn else lines)
        try:
            written = os.write(fd, data)
        except OSError as error:
            self._count_dropped(len(lines), error.strerror or str(error))
            return
        if written == len(data):
            self._torn = False
            self._problem = ""
            return
        # The disk is full. A second write would either fail or land after another worker's line, so
        # drop the rest.
        complete = _count_complete_lines(lines, written - self._torn)
        self._torn = data[:written][-1:] != b"\n" if written else self._torn
        self._count_dropped(len(lines) - complete, "the disk filled up during a write")

    def _count_dropped(self, count: int, problem: str) -> None:
        self._dropped += count
        self._problem = problem


class _Descriptor:
    """A pipe, terminal or socket. `problem` is why the last piece was lost."""

    retry_in = None  # See `ReceiverSocket`.

    def __init__(self, fd: int, *, owned: bool) -> None:
        self.problem = ""
        self._fd = fd
        self._owned = owned

    def write(self, chunk: bytes, count: int) -> int:
        """Write a piece that holds `count` lines, and return how many were lost."""
        while chunk:
            try:
                chunk = chunk[os.write(self._fd, chunk) :]
            except BlockingIOError:  # Another process made the descriptor non-blocking.
                poll = select.poll()
                poll.register(self._fd, select.POLLOUT)
                poll.poll()
            except OSError as error:
                self.problem = error.strerror or str(error)
                return count
        self.problem = ""
        return 0

    def close(self) -> int:
        """Close the descriptor, unless it was inherited. Return 0, because no lines are waiting."""
        if self._owned:
            os.close(self._fd)
        return 0


class _WriterThread:
    """A thread that writes queued pieces to one output, in order."""

    def __init__(self, output: _Descriptor | ReceiverSocket) -> None:
        self.dropped = 0  # Only the thread updates this.
        self.output = output
        self._queue: Queue[tuple[bytes, int]] = Queue(QUEUE_CHUNKS_MAX)
        self._stopping = False
        # A daemon thread, because it may be blocked in a write when the process exits.
        self._thread = Thread(target=self._run, name="log writer", daemon=True)
        self._thread.start()

    def put(self, chunk: bytes, count: int) -> bool:
        """Queue a piece that holds `count` lines. Return False if the queue is full."""
        try:
            self._queue.put_nowait((chunk, count))
        except Full:
            return False
        return True

    def stop(self, wait: float) -> None:
        """Stop the thread once its queue is empty, waiting at most `wait` seconds."""
        self._stopping = True
        self.put(b"", 0)  # Wake the thread. If the queue is full, it is already awake.
        self._thread.join(wait)

    def _run(self) -> None:
        while not (self._stopping and self._queue.empty()):
            try:
                chunk, count = self._queue.get(timeout=self.output.retry_in)
            except Empty:
                chunk, count = b"", 0
            self.dropped += self.output.write(chunk, count)
        self.dropped += self.output.close()


def batch_lines_for_pipe(lines: Iterable[bytes]) -> Iterator[tuple[bytes, int]]:
    """Pack lines into (piece, line count) pairs. Only an overlong line exceeds PIPE_BUF."""
    chunk: list[bytes] = []
    size = 0
    for line in lines:
        if chunk and size + len(line) > PIPE_BUF:
            yield b"".join(chunk), len(chunk)
            chunk, size = [], 0
        chunk.append(line)
        size += len(line)
    if chunk:
        yield b"".join(chunk), len(chunk)


def _open_path(path: str) -> int:
    """Open for appending. A FIFO without a reader raises OSError instead of blocking."""
    fd = os.open(path, OPEN_FLAGS, FILE_MODE)
    os.set_blocking(fd, True)  # This is safe, as no other process shares it.
    return fd


def _make_readable(fd: int) -> None:
    """Let a regular file's descriptor also read, if the file's permissions allow that."""
    with suppress(OSError):
        readable = os.open(f"/proc/self/fd/{fd}", os.O_RDWR | os.O_APPEND | os.O_CLOEXEC)
        os.dup2(readable, fd, inheritable=os.get_inheritable(fd))
        os.close(readable)


def _ends_in_torn_line(fd: int) -> bool:
    """Return whether a file ends in a partial line, which any process may have left at any time."""
    size = os.lseek(fd, 0, os.SEEK_END)
    if not size or os.pread(fd, 1, size - 1) in (b"\n", b""):
        return False
    # A file grows page by page while another worker writes. Unlike SEEK_END, this seek waits for that write.
    return os.lseek(fd, size - 1, os.SEEK_HOLE) == size


def diagnose_log_path(path: str) -> str:
    """Return why a log file cannot be opened, with a hint, or "" if it can. Create no file."""
    if parse_receiver(path) is not None:
        return ""
    directory = os.path.dirname(os.path.realpath(path))
    try:
        try:
            os.close(os.open(path, OPEN_FLAGS & ~os.O_CREAT))
        except FileNotFoundError:
            if not os.path.isdir(directory):
                return f"the directory {directory} does not exist; create it"
            if os.statvfs(directory).f_flag & os.ST_RDONLY:
                raise OSError(errno.EROFS, os.strerror(errno.EROFS)) from None
            if not os.access(directory, os.W_OK | os.X_OK):
                return (
                    f"the user that runs Accord cannot write to the directory {directory}; grant write access"
                )
    except PermissionError as error:
        return f"{error.strerror}; give the user that runs Accord write access"
    except OSError as error:
        return f"{error.strerror}; fix this error"
    return ""


def _count_complete_lines(lines: Sequence[bytes], written: int) -> int:
    count = 0
    for line in lines:
        written -= len(line)
        if written < 0:
            break
        count += 1
    return count
