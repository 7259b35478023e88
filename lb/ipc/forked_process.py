"""A `subprocess.Popen`-like handle for forked processes."""

import os
import signal
from contextlib import suppress


class ForkedProcess:
    """A child process, which may have been forked by an intermediate process and then adopted."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None

    def poll(self) -> int | None:
        return self._waitpid(os.WNOHANG)

    def wait(self) -> int | None:
        return self._waitpid(0)

    def kill(self) -> None:
        if self.poll() is None:
            os.kill(self.pid, signal.SIGKILL)

    def _waitpid(self, options: int) -> int | None:
        if self.returncode is None:
            with suppress(ChildProcessError):  # Not adopted yet: its parent is still running.
                pid, status = os.waitpid(self.pid, options)
                if pid:
                    self.returncode = os.waitstatus_to_exitcode(status)
        return self.returncode
