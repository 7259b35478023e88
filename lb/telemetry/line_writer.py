"""
Writes whole lines to a file, pipe, terminal or socket without waiting for the reader.

A regular file gets each batch in one O_APPEND write. A pipe, terminal or socket can block
indefinitely, so a thread writes to it from a bounded queue, in pieces of at most PIPE_BUF bytes
that the kernel does not interleave with other processes' output. Lines that cannot be written are
counted and dropped. The next batch tries again, so logging resumes once there is space.

Inherited descriptors are never made non-blocking, because that would affect every process that
shares them.
"""

from __future__ import annotations

import errno
import fcntl
import os
import select
import stat
from collections.abc import Iterable, Iterator, Sequence
from queue import Full, Queue
from select import PIPE_BUF
from threading import Thread
from time import monotonic

from lb.support.linux import journal_reads

QUEUE_PIECES_MAX = 1_024  # of up to PIPE_BUF bytes each, so 4 MiB for a stalled reader
CLOSE_SECONDS = 1.0  # how long `close` waits for the thread to flush its queue
AGAIN_SECONDS = 10.0
FILE_MODE = 0o640
OPENING = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC | os.O_NOCTTY | os.O_NONBLOCK

INHERITED = {"stdout": 1, "stderr": 2}


class LineWriter:
    """
    Writes newline-terminated lines to `stdout`, `stderr` or a path. It is not thread-safe.

    `lost` counts the dropped lines, and `problem` is the reason for the latest drop, or "". `stale`
    is the reason why the path cannot be reopened, while the old file is still being written.
    """

    def __init__(self, target: str) -> None:
        self.target = target
        self._lost = 0
        self._problem = self.stale = ""
        self._again_at = 0.0  # monotonic time of the next attempt to reopen
        self._descriptor: int | None = None
        self._writer: _Writer | None = None
        self._torn = False  # A short write left a partial line at the end of the file.
        self._open()

    @property
    def lost(self) -> int:
        """The number of lines dropped so far."""
        return self._lost + (self._writer.lost if self._writer else 0)

    @property
    def problem(self) -> str:
        """The reason why the last line was dropped, or "" if it was not."""
        return self._problem or (self._writer.problem if self._writer else "")

    @property
    def line_max(self) -> int | None:
        """The maximum line length in bytes, including the newline, or None if unlimited."""
        return PIPE_BUF if self._writer else None

    @property
    def to_journal(self) -> bool:
        """Whether the output is systemd's journal, which parses a priority prefix on each line."""
        inherited = INHERITED.get(self.target)
        return inherited is not None and journal_reads(inherited)

    def write(self, lines: Sequence[bytes]) -> None:
        """Write the lines, or drop and count them."""
        if self._descriptor is None:
            self._open()
        elif self.stale and monotonic() >= self._again_at:
            self.reopen()
        if self._descriptor is None:
            self._lost += len(lines)
        elif self._writer is None:
            self._append(self._descriptor, lines)
        else:
            for piece, count in pack(lines):
                if len(piece) > PIPE_BUF:
                    self._lose(count, "a line is too long for an atomic write to a pipe")
                elif self._writer.put(piece, count):
                    self._problem = ""
                else:
                    self._lose(count, "the process that reads the log is not keeping up")

    def reopen(self) -> None:
        """
        Reopen the path after log rotation. This does nothing for stdout and stderr.

        On failure the old file stays in use, and reopening is retried periodically.
        """
        if self.target in INHERITED:
            return
        old, writer = self._descriptor, self._writer
        if self._open():
            self._let_go(old, writer, wait=0.0)
        elif old is not None:
            self.stale, self._problem = self._problem, ""
            self._again_at = monotonic() + AGAIN_SECONDS

    def close(self, wait: float = CLOSE_SECONDS) -> None:
        """Close the output, waiting up to `wait` seconds for queued lines to be written."""
        self._let_go(self._descriptor, self._writer, wait)
        self._descriptor = self._writer = None

    def _let_go(self, descriptor: int | None, writer: _Writer | None, wait: float) -> None:
        if writer is not None:
            writer.end(wait)  # The thread closes the descriptor when it finishes.
            self._lost += writer.lost
        elif descriptor is not None and self.target not in INHERITED:
            os.close(descriptor)

    def _open(self) -> bool:
        """Open the target. On failure, set `_problem`, change nothing else, and return False."""
        inherited = INHERITED.get(self.target)
        try:
            descriptor = _open_path(self.target) if inherited is None else inherited
            mode = os.fstat(descriptor).st_mode
        except OSError as error:
            self._problem = error.strerror or str(error)
            return False
        self._torn = False
        self._problem = self.stale = ""
        self._descriptor, self._writer = descriptor, None
        if stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode) or os.isatty(descriptor):
            self._writer = _Writer(descriptor, owned=inherited is None)
        elif inherited is not None and stat.S_ISREG(mode):
            # With `lb run > log`, a write at the old offset after copytruncate would leave a hole
            # as large as the old content.
            flags = fcntl.fcntl(descriptor, fcntl.F_GETFL)
            fcntl.fcntl(descriptor, fcntl.F_SETFL, flags | os.O_APPEND)
        return True

    def _append(self, descriptor: int, lines: Sequence[bytes]) -> None:
        data = b"".join((b"\n", *lines) if self._torn else lines)
        try:
            written = os.write(descriptor, data)
        except OSError as error:
            self._lose(len(lines), error.strerror or str(error))
            return
        if written == len(data):
            self._torn = False
            self._problem = ""
            return
        # The disk is full. A second write would either fail or land after another worker's line, so
        # drop the rest.
        whole = _count_whole(lines, written - self._torn)
        self._torn = data[:written][-1:] != b"\n" if written else self._torn
        self._lose(len(lines) - whole, "the disk filled up during a write")

    def _lose(self, count: int, problem: str) -> None:
        self._lost += count
        self._problem = problem


class _Writer:
    """A thread that writes queued pieces to one descriptor, in order."""

    def __init__(self, descriptor: int, *, owned: bool) -> None:
        self.lost = 0  # Only the thread updates this.
        self.problem = ""
        self._descriptor = descriptor
        self._owned = owned
        self._queue: Queue[tuple[bytes, int]] = Queue(QUEUE_PIECES_MAX)
        self._ending = False
        # A daemon thread, because it may be blocked in a write when the process exits.
        self._thread = Thread(target=self._run, name="log writer", daemon=True)
        self._thread.start()

    def put(self, piece: bytes, count: int) -> bool:
        """Queue a piece that holds `count` lines. Return False if the queue is full."""
        try:
            self._queue.put_nowait((piece, count))
        except Full:
            return False
        return True

    def end(self, wait: float) -> None:
        """Stop the thread once its queue is empty, waiting at most `wait` seconds."""
        self._ending = True
        self.put(b"", 0)  # Wake the thread. If the queue is full, it is already awake.
        self._thread.join(wait)

    def _run(self) -> None:
        while not (self._ending and self._queue.empty()):
            piece, count = self._queue.get()
            try:
                self._write(piece)
            except OSError as error:
                self.lost += count
                self.problem = error.strerror or str(error)
            else:
                self.problem = ""
        if self._owned:
            os.close(self._descriptor)

    def _write(self, piece: bytes) -> None:
        while piece:
            try:
                piece = piece[os.write(self._descriptor, piece) :]
            except BlockingIOError:  # Another process made the descriptor non-blocking.
                poll = select.poll()
                poll.register(self._descriptor, select.POLLOUT)
                poll.poll()


def pack(lines: Iterable[bytes]) -> Iterator[tuple[bytes, int]]:
    """Pack lines into (piece, line count) pairs. Only an overlong line exceeds PIPE_BUF."""
    piece: list[bytes] = []
    size = 0
    for line in lines:
        if piece and size + len(line) > PIPE_BUF:
            yield b"".join(piece), len(piece)
            piece, size = [], 0
        piece.append(line)
        size += len(line)
    if piece:
        yield b"".join(piece), len(piece)


def _open_path(path: str) -> int:
    """Open for appending. A FIFO without a reader raises OSError instead of blocking."""
    descriptor = os.open(path, OPENING, FILE_MODE)
    os.set_blocking(descriptor, True)  # This is safe, as no other process shares it.
    return descriptor


def why_closed(path: str) -> str:
    """Return why a log file cannot be opened, with a hint, or "" if it can. Create no file."""
    folder = os.path.dirname(os.path.realpath(path))
    try:
        try:
            os.close(os.open(path, OPENING & ~os.O_CREAT))
        except FileNotFoundError:
            if not os.path.isdir(folder):
                return f"the directory {folder} does not exist; create it"
            if os.statvfs(folder).f_flag & os.ST_RDONLY:
                raise OSError(errno.EROFS, os.strerror(errno.EROFS)) from None
            if not os.access(folder, os.W_OK | os.X_OK):
                return (
                    f"the user that runs Accord cannot write to the directory {folder}; grant "
                    "write access"
                )
    except PermissionError as error:
        return f"{error.strerror}; give the user that runs Accord write access"
    except OSError as error:
        return f"{error.strerror}; fix this error"
    return ""


def _count_whole(lines: Sequence[bytes], written: int) -> int:
    count = 0
    for line in lines:
        written -= len(line)
        if written < 0:
            break
        count += 1
    return count
