"""Child processes: starting them, monitoring their heartbeats, and restart backoff."""

import asyncio
import logging
import os
import signal
import site
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from enum import Enum
from pathlib import Path
from types import UnionType
from typing import Any

from lb.errors import StartError, error_reason
from lb.ipc import channel
from lb.ipc.channel import Channel
from lb.ipc.child_runtime import SUPERVISOR_SIGNALS
from lb.ipc.forked_process import ForkedProcess
from lb.support.linux import open_pidfd

log = logging.getLogger(__name__)

STABLE_UPTIME_S = 10.0  # seconds a child must live for its exit not to count as a crash loop
BACKOFF_MIN_S = 0.1
BACKOFF_MAX_S = 30.0
HEARTBEAT_TIMEOUT_S = 10.0  # seconds without a heartbeat before a child counts as hung
# A starting controller replays the cluster log without a pause, and a starting worker installs the whole
# config. On a busy machine, the normal timeout would kill them at the same point after every restart.
START_HEARTBEAT_TIMEOUT_S = 120.0
PAUSE_THRESHOLD_S = 4.0  # a heartbeat gap this long suggests that the whole machine was paused
KILL_DELAY_S = 1.0  # seconds before killing a child whose channel closed; most exit first
SPAWN_RETRY_S = 1.0  # seconds before retrying if no process could be started

Process = subprocess.Popen[bytes] | ForkedProcess


class ChildStage(Enum):
    """A child's progress through startup."""

    STARTED = "started"
    CONNECTED = "connected"  # It has sent `Hello`.
    INITIALIZED = "initialized"  # It has been sent its initial state.
    SERVING = "serving"  # It is a worker that accepts connections.


class Backoff:
    """The restart delay: zero after the first exit, then exponential in a crash loop."""

    def __init__(self) -> None:
        self.crashes = 0  # consecutive exits soon after starting

    def next_delay(self, uptime: float) -> float:
        """Return the restart delay for a child that ran for `uptime`. Both are in seconds."""
        if uptime >= STABLE_UPTIME_S:
            self.crashes = 0
        self.crashes += 1
        if self.crashes == 1:
            return 0.0
        return min(BACKOFF_MIN_S * 2.0 ** min(self.crashes - 2, 16), BACKOFF_MAX_S)


RUNNING_PIDS: set[int] = set()  # PIDs of the children started here and not yet reaped


class Child:
    """A running child process and its control channel."""

    def __init__(
        self,
        name: str,
        args: list[str],
        accepted: UnionType,
        on_message: Callable[[Child, Any, list[int]], None],
        on_exit: Callable[[Child], None],
        start: Callable[[list[str], int], Process] | None = None,
        adopted: tuple[Process, socket.socket] | None = None,
    ) -> None:
        """
        Start `python -m` with the arguments `args`, or adopt a running process.

        `accepted` is the union of the messages that `on_message` handles.
        `adopted` is a process that another supervisor started, with our end of its channel.
        """
        self.name = name
        self.loop = asyncio.get_running_loop()
        self.started = self.loop.time()
        self.stage = ChildStage.STARTED
        self.heartbeat_at = self.started
        self.heartbeat_timeout_s = HEARTBEAT_TIMEOUT_S
        self._on_message = on_message
        self._on_exit = on_exit
        self.on_failure: Callable[[], None] | None = None  # Runs before a failed child is reaped.
        self._killed = False  # whether we killed it
        if adopted is None:
            ours, theirs = channel.make_channel_sockets()
            args = [*args, "--fd", str(theirs.fileno())]
            self._process = (start or spawn_module)(args, theirs.fileno())
            theirs.close()
        else:
            self._process, ours = adopted
        try:
            self._pidfd = open_pidfd(self._process.pid)
        except OSError:
            if adopted is None:  # Otherwise it would run alongside its replacement.
                self._process.kill()
                ours.close()
            raise
        RUNNING_PIDS.add(self._process.pid)
        self.loop.add_reader(self._pidfd, self._reap)
        self.channel = Channel(ours, self.loop, accepted, self._on_channel_message, self._on_channel_closed)

    @property
    def is_initialized(self) -> bool:
        """Whether the child has its initial state and can receive further messages."""
        return self.stage in (ChildStage.INITIALIZED, ChildStage.SERVING)

    @property
    def is_serving(self) -> bool:
        """Whether the child is a worker that accepts connections."""
        return self.stage is ChildStage.SERVING

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def status(self) -> int | None:
        """The exit status (negative for a signal), or None while the child is running."""
        return self._process.poll()

    @property
    def has_crashed(self) -> bool:
        """Whether the child has exited with an error, or by a signal that we did not send."""
        return bool(self._process.returncode) and not self._killed

    def describe_exit(self) -> str:
        status = self._process.returncode
        assert status is not None, "internal error: the child process is still running"
        if status == -signal.SIGKILL and not self._killed:
            return "was killed by SIGKILL (possibly out of memory: see `journalctl -k`)"
        if status < 0:
            return f"was killed by {signal.Signals(-status).name}"
        return f"exited with status {status}"

    def kill(self) -> None:
        if self._process.poll() is None:
            self._killed = True
            self._process.kill()

    def _on_channel_message(self, message: object, fds: list[int]) -> None:
        if self.stage is ChildStage.STARTED:
            self.heartbeat_at = self.loop.time()  # Startup may be slow, so heartbeats count from now.
        self._on_message(self, message, fds)

    def _on_channel_closed(self) -> None:
        """Kill a child that has closed or stopped reading its channel: it cannot be controlled."""
        self.loop.call_later(KILL_DELAY_S, self.kill)

    def _has_failed_unreaped(self) -> bool:
        """Whether the child has exited with an error or by a signal. This leaves its status uncollected."""
        try:
            result = os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        except ChildProcessError:  # It has already been reaped.
            return False
        return result is not None and result.si_status != 0

    def _reap(self) -> None:
        if self.on_failure is not None and self._has_failed_unreaped():
            self.on_failure()
        self.loop.remove_reader(self._pidfd)
        os.close(self._pidfd)
        self._process.wait()
        RUNNING_PIDS.discard(self._process.pid)
        self.channel.close()
        self._on_exit(self)


def find_hung_children(children: Sequence[Child], sender: Child, now: float) -> list[Child]:
    """
    Record a heartbeat from `sender`, and return the children that count as hung.

    `now` is event loop time. If the sender itself is late, the whole machine was paused and no
    child is to blame. All timers are then reset, because one child may send two heartbeats before
    the others send one.
    """
    was_paused = now - sender.heartbeat_at > PAUSE_THRESHOLD_S
    sender.heartbeat_at = now
    if was_paused:
        for each in children:
            each.heartbeat_at = now
    return [
        each
        for each in children
        if each.is_initialized and now - each.heartbeat_at > each.heartbeat_timeout_s
    ]


def spawn_module(args: list[str], fd: int) -> Process:
    """Execute `python -m` with `args`, using our own package. The child inherits `fd`."""
    with block_signals():
        return subprocess.Popen(
            [sys.executable, "-m", *args], pass_fds=[fd], stdin=subprocess.DEVNULL, env=child_environment()
        )


@contextmanager
def block_signals() -> Iterator[None]:
    """
    Block the supervisor's signals, so that a child started meanwhile inherits the mask.

    A terminal signals the whole process group, which would kill the child before it can ignore
    these signals.
    """
    before = signal.pthread_sigmask(signal.SIG_BLOCK, SUPERVISOR_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def child_environment() -> dict[str, str]:
    """
    Return the environment for children, set up so that `-m` finds our own package.

    By default, `-m` would search the working directory first.
    """
    env = {
        # Otherwise glibc keeps one arena per thread, as large as any buffer that the thread has used.
        "MALLOC_ARENA_MAX": "2",
        # Otherwise pydantic scans all installed packages for validation plugins.
        "PYDANTIC_DISABLE_PLUGINS": "__all__",
        **os.environ,
        "PYTHONSAFEPATH": "1",
    }
    root = str(Path(__file__).parents[2])
    if root not in (*site.getsitepackages(), site.getusersitepackages()):
        rest = env.get("PYTHONPATH")
        env["PYTHONPATH"] = f"{root}{os.pathsep}{rest}" if rest else root
    return env


def log_child_exit(child: Child, wait: float, backoff: Backoff) -> None:
    """Log how a child exited and when it will be restarted."""
    if wait == 0.0:
        log.warning("%s (pid %d) %s; restarting it", child.name, child.pid, child.describe_exit())
        return
    log.error(
        "%s (pid %d) %s; consecutive crash %d within %g s of starting; restarting in %g s",
        child.name,
        child.pid,
        child.describe_exit(),
        backoff.crashes,
        STABLE_UPTIME_S,
        wait,
    )


def log_crash_without_restart(child: Child) -> None:
    """Log how a child that is no longer needed has exited, unless it did so normally or we killed it."""
    if child.has_crashed:
        log.error("%s (pid %d) %s while it was stopping", child.name, child.pid, child.describe_exit())


def startup_error_from_spawn_failure(error: OSError) -> StartError:
    """Return the startup error for a failure to start the first child process."""
    hint = "free memory, or raise the process limit (TasksMax or ulimit -u)"
    if isinstance(error, PermissionError):  # Python is in a home directory, usually root's.
        hint = (
            f"this user may not execute {sys.executable}: install Accord in an accessible directory, "
            "such as /opt"
        )
    return StartError(f"cannot start a process: {error_reason(error)}", hint)


def retry_spawn_later(loop: asyncio.AbstractEventLoop, start: Callable[[], None], error: OSError) -> None:
    """Log that processes or file descriptors are exhausted, and schedule a retry."""
    reason = error_reason(error)
    log.error("cannot start a process: %s; retrying in %g s", reason, SPAWN_RETRY_S)
    loop.call_later(SPAWN_RETRY_S, start)
