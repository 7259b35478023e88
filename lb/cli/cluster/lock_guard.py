"""
The guard process, which runs the job of `lb lock run` and ends it before its lock can expire.

While `lb` runs, it moves the guard's deadlines with each renewal, and signals the job itself. The guard acts
only if `lb` is killed or suspended. It prints nothing, because its stderr may block.
"""

import errno
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection

from lb.cli.cluster.job_processes import JobProcesses
from lb.cli.cluster.lock_job import FORWARDED_SIGNALS, Ended, Start, now
from lb.support.linux import set_parent_death_signal

POLL_INTERVAL_S = 0.1


class Guard:
    """The parent of a job's command."""

    def __init__(self, connection: Connection, request: Start) -> None:
        """Start the command. Raise OSError if it cannot be run."""
        self._connection = connection
        self._deadlines = request.deadlines
        self._is_abandoned = False  # `lb` has exited.
        self._has_terminated = False  # This process has sent SIGTERM.
        self._processes = JobProcesses()
        self._receive_deadlines()
        if self._is_overdue():
            raise OSError(errno.ETIMEDOUT, "the lock was not renewed in time")
        self.command = subprocess.Popen(
            request.command,
            env=request.environment,
            process_group=request.group,
            # This covers a SIGKILL for both `lb` and the guard.
            preexec_fn=partial(set_parent_death_signal, signal.SIGKILL),  # noqa: PLW1509  # It has no threads.
        )
        self._processes.command_pid, self._processes.has_command = self.command.pid, True

    def run(self) -> None:
        """Guard the job until nothing is left that must end with the lock."""
        while self.command.returncode is None:
            self._check()
            with suppress(subprocess.TimeoutExpired):
                self.command.wait(POLL_INTERVAL_S)
        self._processes.has_command = False
        self._receive_deadlines()
        with suppress(ConnectionError):
            self._connection.send(Ended(self.command.returncode, self._has_terminated))
        # A command that exits by itself may leave a service behind.
        if self.command.returncode < 0 or self._has_terminated or self._deadlines.is_terminated:
            while self._processes.exist():
                self._check()
                time.sleep(POLL_INTERVAL_S)

    def _check(self) -> None:
        self._processes.reap(self.command)
        self._receive_deadlines()
        if self._is_overdue() and not (self._has_terminated or self._deadlines.is_terminated):
            self._has_terminated = True
            self._processes.send_signal(signal.SIGTERM)
        if now() > self._deadlines.kill_at:
            self._processes.kill()

    def _is_overdue(self) -> bool:
        return self._is_abandoned or now() > self._deadlines.terminate_at

    def _receive_deadlines(self) -> None:
        try:
            while not self._is_abandoned and self._connection.poll():
                self._deadlines = self._connection.recv()
        except EOFError, ConnectionError:
            self._is_abandoned = True


def _pass_signals_to_parent() -> None:
    """Let a job that signals its parent reach `lb`. Ignored signals stay ignored, as under nohup."""
    parent = os.getppid()

    def pass_on(signum: int, _: object) -> None:
        if os.getppid() == parent:
            with suppress(ProcessLookupError):
                os.kill(parent, signum)

    for signum in FORWARDED_SIGNALS:
        if signal.getsignal(signum) != signal.SIG_IGN:
            signal.signal(signum, pass_on)


def main() -> None:
    """Run the job that arrives on the connection whose descriptor is the first argument."""
    _pass_signals_to_parent()
    connection = Connection(int(sys.argv[1]))
    with suppress(EOFError, ConnectionError):  # `lb` has exited before the job's start.
        request = connection.recv()
        try:
            guard = Guard(connection, request)
        except OSError as error:
            connection.send(error)
            return
        with suppress(ConnectionError):
            connection.send(guard.command.pid)
        guard.run()


if __name__ == "__main__":
    main()
