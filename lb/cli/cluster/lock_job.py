"""
Starts the job of `lb lock run` below a guard process, and defines the messages between the two.

The guard (`lock_guard`) ends the job if `lb` is killed or suspended. It has to be the job's parent, because
the job's orphans could not be found once `lb` is gone.
"""

import errno
import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from multiprocessing.connection import Pipe
from typing import NamedTuple

from lb.cli.cluster.job_processes import JobProcesses, foreground_group

FORWARDED_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)


class Deadlines(NamedTuple):
    """When the guard sends SIGTERM and SIGKILL, by `now()`. `is_terminated` means that `lb` sends SIGTERM."""

    terminate_at: float
    kill_at: float
    is_terminated: bool = False


class Start(NamedTuple):
    """The first message to the guard, which replies with the command's PID or an OSError."""

    command: Sequence[str]
    environment: Mapping[str, str]
    group: int  # The process group of the command, or 0 for its own.
    deadlines: Deadlines


class Ended(NamedTuple):
    """The command's `Popen.returncode`, and whether the guard had to end the job."""

    status: int
    by_guard: bool = False


class Job:
    """A running job. This process must start no other process until it calls `close`."""

    def __init__(self, command: Sequence[str], environment: Mapping[str, str], deadlines: Deadlines) -> None:
        """Start the command. Raise OSError if it cannot be run."""
        self.name = command[0]
        self._deadlines = deadlines
        self._ended: Ended | None = None
        with ExitStack() as cleanup:
            self.processes = JobProcesses()
            cleanup.callback(self.processes.close)
            self._connection, theirs = Pipe()
            cleanup.callback(self._connection.close)
            with theirs:
                self._guard = _start_guard(theirs.fileno())
            cleanup.callback(self._guard.wait)
            cleanup.callback(self._guard.kill)
            self.processes.guard_pid = self._guard.pid
            # In a terminal, Ctrl-C and Ctrl-Z must reach both processes. Elsewhere, a separate group keeps
            # a signal to the caller's group from reaching the job twice.
            group = 0 if foreground_group() is None else os.getpgrp()
            self.processes.command_pid = self._start(Start(command, environment, group, deadlines))
            self.processes.has_command = True
            self._cleanup = cleanup.pop_all()

    def _start(self, request: Start) -> int:
        try:
            self._connection.send(request)
            reply: int | OSError = self._connection.recv()
        except EOFError, ConnectionError:
            self.processes.kill()  # It may have started the command.
            raise OSError(errno.ECHILD, "the process that guards it has exited") from None
        if isinstance(reply, OSError):
            raise reply
        return reply

    def close(self) -> None:
        """End the guard, and stop adopting orphans. Processes that the command has left keep running."""
        self._cleanup.close()

    def set_deadlines(self, deadlines: Deadlines) -> None:
        """Tell the guard when to end the job."""
        if deadlines != self._deadlines:
            self._deadlines = deadlines
            with suppress(ConnectionError):  # `wait` notices that the guard is gone.
                self._connection.send(deadlines)

    def wait(self, timeout_s: float) -> Ended | None:
        """Return how the command has ended, or None if it still runs after `timeout_s` seconds."""
        if self._ended is None and self._connection.poll(timeout_s):
            try:
                self._ended = self._connection.recv()
            except EOFError, ConnectionError:  # The kernel kills the command with its guard.
                self._ended = Ended(-signal.SIGKILL)
            self.processes.has_command = False
        self.processes.reap(self._guard)
        return self._ended


def _start_guard(fd: int) -> subprocess.Popen[bytes]:
    """Start the guard in its own process group, which neither Ctrl-Z nor `timeout -s KILL` reaches."""
    return subprocess.Popen(
        [sys.executable, "-P", "-m", "lb.cli.cluster.lock_guard", str(fd)],
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
        pass_fds=[fd],
        process_group=0,
    )


def now() -> float:
    """Return monotonic time in seconds, including time that the machine was suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)
