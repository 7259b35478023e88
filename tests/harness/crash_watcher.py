"""Finds crashes and tracebacks in the output of the processes that tests start. See `crashes`."""

import os
import re
import signal
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

EXIT_CRASHED = 70  # EX_SOFTWARE in sysexits.h; pytest's own statuses end at 5.
CRASH = re.compile(
    r"""
    Traceback\ \(most\ recent\ call\ last\).*(?:\n[ \t].*)*(?:\n.*)?  # up to the line with the exception
    | Fatal\ Python\ error:.*(?:\n(?:[ \t].*|Current.*|Thread.*|))*   # written by faulthandler
    | (?:worker\ \d+|controller)\ (?:\(pid\ (?P<pid>\d+)\)\ )?was\ killed\ by\ (?P<signal>SIG\w+).*
    | (?:worker\ \d+|controller)\ \(pid\ \d+\)\ exited\ with\ status.*
    | log\ entry\ \d+\ \(\S+\)\ is\ refused:.*                         # an exception in the state machine
    | process\ died:.*                                                # the controller's helpers
    """,
    re.VERBOSE,
)


class CrashWatcher:
    """Collects the crash reports in a set of growing log files."""

    def __init__(self) -> None:
        self.copy_to: Path | None = None  # If set, all output that is read is appended to this file.
        self._offsets: dict[Path, int] = {}  # The number of bytes that have been read from each file.
        self._reports: list[str] = []
        self._sent: set[tuple[int, int]] = set()  # The (PID, signal) pairs of the test's own kills.

    def watch(self, path: Path) -> None:
        """Start to watch a file, which need not exist yet."""
        self._offsets.setdefault(path, 0)

    def watch_fd(self, fd: int) -> None:
        """Watch the file that a descriptor refers to, unless it is a pipe or has no name."""
        path = Path(os.path.realpath(f"/proc/self/fd/{fd}"))
        if path.is_file():
            self.watch(path)

    def record_signal(self, pid: int, number: int) -> None:
        """Record that the test sends a signal, from which the process may die."""
        self._sent.add((pid, number))
        if number == signal.SIGSTOP:  # The supervisor kills a child that stays unresponsive.
            self._sent.add((pid, signal.SIGKILL))

    def recording(self, kill: Callable[[int, int], None]) -> Callable[[int, int], None]:
        """Return a replacement for `os.kill` that records each signal before `kill` sends it."""

        def record_and_kill(pid: int, number: int) -> None:
            self.record_signal(pid, number)
            kill(pid, number)

        return record_and_kill

    def read_logs(self) -> None:
        """Read the new lines of each file. Call this before a file is removed."""
        for path, offset in list(self._offsets.items()):
            with suppress(OSError), path.open("rb") as file:
                file.seek(offset)
                data = file.read()
                data = data[: data.rfind(b"\n") + 1]
                self._offsets[path] += len(data)
                self.read_text(str(path), data.decode(errors="replace"))

    def read_text(self, source: str, text: str) -> None:
        """Collect the crashes in a process's output."""
        if self.copy_to and text:
            with self.copy_to.open("a") as copy:
                copy.write(f"==> {source} <==\n{text}")
        self._reports += [f"{source}: {each[0]}" for each in CRASH.finditer(text) if not self._was_sent(each)]

    def clear(self, path: Path) -> None:
        """Empty a watched file without overlooking what it contains."""
        self.read_logs()
        path.write_text("")
        self._offsets[path] = 0

    def take_reports(self) -> list[str]:
        """Return the crashes since the last call."""
        self.read_logs()
        reports, self._reports = self._reports, []
        return reports

    def forget(self) -> None:
        """Stop watching all files, once their processes have ended."""
        self._offsets.clear()
        self._sent.clear()

    def _was_sent(self, report: re.Match[str]) -> bool:
        if report["signal"] is None:
            return False
        # The log of a failed start or upgrade does not give the child's PID.
        pids = {pid for pid, number in self._sent if number == signal.Signals[report["signal"]]}
        return int(report["pid"]) in pids if report["pid"] else bool(pids)


WATCHER = CrashWatcher()
