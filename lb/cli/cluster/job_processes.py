"""
Finds and signals the processes of a job: a command and every process that it starts.

A process group cannot identify these processes. Programs such as `timeout` create their own, and a command
that reads from a terminal must stay in its caller's. This process therefore adopts the job's orphans, and
finds its descendants in /proc.
"""

import errno
import os
import signal
import subprocess
from collections import defaultdict
from contextlib import suppress

from lb.support.linux import PROCESS_UNAVAILABLE, has_own_proc, parent_pid, set_subreaper

CANNOT_TRACK = (
    "`lb` cannot track its processes here, so they could outlive the lock;"
    " mount /proc for this PID namespace, and use no emulator or sandbox that refuses PR_SET_CHILD_SUBREAPER"
)


class JobProcesses:
    """
    The descendants of this process, except for those that it has already, and for the job's guard.

    Attributes:
        command_pid: The command's process ID, or 0 before its start.
        has_command: The command has not been reaped yet.
        guard_pid: The ID of the guard, if that is a child of this process.
    """

    def __init__(self) -> None:
        """Begin to adopt orphans. Raise OSError if processes cannot be tracked here."""
        self.command_pid = self.guard_pid = 0
        self.has_command = False
        if not has_own_proc():
            raise OSError(errno.ENOTSUP, CANNOT_TRACK)
        # A shell that execs `lb` can leave it with children, such as the `tee` of `> >(tee log)`.
        self._inherited = set(_children_by_parent()[os.getpid()])
        try:
            set_subreaper(True)
        except OSError:
            raise OSError(errno.ENOTSUP, CANNOT_TRACK) from None

    def close(self) -> None:
        """Stop adopting orphans. This ends no process."""
        set_subreaper(False)

    def send_signal(self, signum: int) -> None:
        """Signal every process of the job that this user may signal."""
        for target in self._targets():
            _try_signal(target, signum)
            if signum == signal.SIGTERM:  # A stopped process could not handle it.
                _try_signal(target, signal.SIGCONT)

    def kill(self) -> None:
        """Send SIGKILL to the job. If the search of /proc fails, the command's group still gets it."""
        try:
            self.send_signal(signal.SIGKILL)
        except OSError:
            # In a terminal, it has no group.
            if self.command_pid and not _try_signal(-self.command_pid, signal.SIGKILL) and self.has_command:
                _try_signal(self.command_pid, signal.SIGKILL)
            raise

    def forward_ctrl_c(self) -> None:
        """Send SIGINT where the terminal has not. Many programs treat a second one as a forced exit."""
        is_in_foreground = foreground_group() == os.getpgrp()
        for target in self._targets():
            if target < 0 or not is_in_foreground:
                _try_signal(target, signal.SIGINT)

    def exist(self) -> bool:
        """Whether the job still has a process that this user may signal."""
        return any(_try_signal(target, 0) for target in self._targets())

    def reap(self, child: subprocess.Popen[bytes]) -> None:
        """Reap the children that have exited. `child` is the one that this process has started."""
        with suppress(ChildProcessError):
            while ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
                if ended.si_pid == child.pid and child.returncode is None:
                    child.wait()
                else:
                    os.waitpid(ended.si_pid, 0)
                    self._inherited.discard(ended.si_pid)

    def _targets(self) -> list[int]:
        """
        List the job for kill(2): the negated IDs of the groups that it leads, and its other PIDs.

        Signalling a group also reaches the processes that were forked after the search.
        """
        pids = self._pids()
        leaders = {self.command_pid, *pids}
        targets = []
        for pid in pids:
            with suppress(ProcessLookupError):
                group = os.getpgid(pid)
                targets.append(-group if group in leaders else pid)
        return list(dict.fromkeys(targets))

    def _pids(self) -> list[int]:
        """List the job's processes. Parents come first, so that a signalled shell starts no next step."""
        children = _children_by_parent()
        pids = [pid for pid in children[os.getpid()] if pid not in self._inherited]
        if self.has_command:
            pids.insert(0, self.command_pid)  # /proc may hide it.
        for pid in pids:  # The loop also visits the PIDs that it appends.
            pids.extend(children.pop(pid, ()))
        return [pid for pid in pids if pid != self.guard_pid]


def _try_signal(target: int, signum: int) -> bool:
    try:
        os.kill(target, signum)
    except ProcessLookupError, PermissionError:
        return False
    return True


def _children_by_parent() -> defaultdict[int, list[int]]:
    """List the visible processes. Raise OSError if an error could hide one, and so a part of the job."""
    children = defaultdict[int, list[int]](list)
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with suppress(*PROCESS_UNAVAILABLE):
            children[parent_pid(pid)].append(pid)
    return children


def foreground_group() -> int | None:
    """Return the foreground process group of this process's controlling terminal, or None without one."""
    try:
        with open("/dev/tty", "rb", buffering=0) as terminal:
            return os.tcgetpgrp(terminal.fileno())
    except OSError:
        return None
