"""Child processes: starting them, monitoring their heartbeats, and restart backoff."""

from __future__ import annotations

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

from lb.errors import StartError, reason_of
from lb.ipc import channel as link
from lb.ipc.channel import Channel, Message
from lb.ipc.child import FOR_THE_SUPERVISOR
from lb.ipc.forked import Forked
from lb.support.linux import process_descriptor

log = logging.getLogger(__name__)

STEADY = 10.0  # seconds a child must live for its exit not to count as a crash loop
FIRST_WAIT = 0.1
LONGEST_WAIT = 30.0
SILENT_AFTER = 10.0  # seconds without a heartbeat before a child counts as hung
SPEAKER_LATE = 3.0  # a heartbeat gap this long suggests that the whole machine was paused
LOST_PATIENCE = 1.0  # seconds before killing a child whose channel closed; most exit first
START_AGAIN = 1.0  # seconds before retrying if no process could be started

Process = subprocess.Popen[bytes] | Forked


class ChildStage(Enum):
    """A child's progress through startup."""

    STARTED = "started"
    GREETED = "greeted"  # It has sent "hello".
    WELCOMED = "welcomed"  # It has been sent its initial state.
    SERVING = "serving"  # It is a worker that accepts connections.


class Backoff:
    """The restart delay: zero after the first exit, then exponential in a crash loop."""

    def __init__(self) -> None:
        self.crashes = 0  # consecutive exits soon after starting

    def wait_after(self, lived: float) -> float:
        """Return the restart delay for a child that ran for `lived`. Both are in seconds."""
        if lived >= STEADY:
            self.crashes = 0
        self.crashes += 1
        if self.crashes == 1:
            return 0.0
        return min(FIRST_WAIT * 2.0 ** min(self.crashes - 2, 16), LONGEST_WAIT)


RUNNING: set[int] = set()  # PIDs of the children started here and not yet reaped


class Child:
    """A running child process and its control channel."""

    def __init__(
        self,
        name: str,
        words: list[str],
        on_message: Callable[[Child, Message, list[int]], None],
        on_end: Callable[[Child], None],
        start: Callable[[list[str], int], Process] | None = None,
        adopted: tuple[Process, socket.socket] | None = None,
    ) -> None:
        """
        Start `python -m` with the arguments `words`, or adopt a running process.

        `adopted` is a process that another supervisor started, with our end of its channel.
        """
        self.name = name
        self.loop = asyncio.get_running_loop()
        self.started = self.loop.time()
        self.standing = ChildStage.STARTED
        self.beat_at = self.started
        self._on_message = on_message
        self._on_end = on_end
        self._killed = False  # whether we killed it
        if adopted is None:
            ours, theirs = link.make_channel()
            words = [*words, "--fd", str(theirs.fileno())]
            self._process = (start or program)(words, theirs.fileno())
            theirs.close()
        else:
            self._process, ours = adopted
        try:
            self._pidfd = process_descriptor(self._process.pid)
        except OSError:
            if adopted is None:  # Otherwise it would run alongside its replacement.
                self._process.kill()
                ours.close()
            raise
        RUNNING.add(self._process.pid)
        self.loop.add_reader(self._pidfd, self._ended)
        self.channel = Channel(
            ours,
            self.loop,
            self._on_channel_message,
            self._lost,
        )

    @property
    def welcomed(self) -> bool:
        """Whether the child has its initial state and can receive further messages."""
        return self.standing in (ChildStage.WELCOMED, ChildStage.SERVING)

    @property
    def serving(self) -> bool:
        """Whether the child is a worker that accepts connections."""
        return self.standing is ChildStage.SERVING

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def status(self) -> int | None:
        """The exit status (negative for a signal), or None while the child is running."""
        return self._process.poll()

    def end_in_words(self) -> str:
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

    def _on_channel_message(self, message: Message, fds: list[int]) -> None:
        if self.standing is ChildStage.STARTED:
            self.beat_at = self.loop.time()  # Startup may be slow, so heartbeats count from now.
        self._on_message(self, message, fds)

    def _lost(self) -> None:
        """Kill a child that has closed or stopped reading its channel: it cannot be controlled."""
        self.loop.call_later(LOST_PATIENCE, self.kill)

    def _ended(self) -> None:
        self.loop.remove_reader(self._pidfd)
        os.close(self._pidfd)
        self._process.wait()
        RUNNING.discard(self._process.pid)
        self.channel.close()
        self._on_end(self)


def silent_after_beat(children: Sequence[Child], speaker: Child, now: float) -> list[Child]:
    """
    Record a heartbeat from `speaker`, and return the children that count as hung.

    `now` is event loop time. If the speaker itself is late, the whole machine was paused and no
    child is to blame. All timers are then reset, because one child may send two heartbeats before
    the others send one.
    """
    stood_still = now - speaker.beat_at > SPEAKER_LATE
    speaker.beat_at = now
    if stood_still:
        for each in children:
            each.beat_at = now
    return [each for each in children if each.welcomed and now - each.beat_at > SILENT_AFTER]


def program(words: list[str], fd: int) -> Process:
    """Execute `python -m` with `words`, using our own package. The child inherits `fd`."""
    with signals_held_back():
        return subprocess.Popen(
            [sys.executable, "-m", *words],
            pass_fds=[fd],
            stdin=subprocess.DEVNULL,
            env=environment(),
        )


@contextmanager
def signals_held_back() -> Iterator[None]:
    """
    Block the supervisor's signals, so that a child started meanwhile inherits the mask.

    A terminal signals the whole process group, which would kill the child before it can ignore
    these signals.
    """
    before = signal.pthread_sigmask(signal.SIG_BLOCK, FOR_THE_SUPERVISOR)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def environment() -> dict[str, str]:
    """
    Return the environment for children, set up so that `-m` finds our own package.

    By default, `-m` would search the working directory first.
    """
    words = {
        # Otherwise glibc keeps one arena per thread, as large as any registry encoded there.
        "MALLOC_ARENA_MAX": "2",
        # Otherwise pydantic scans all installed packages for validation plugins.
        "PYDANTIC_DISABLE_PLUGINS": "__all__",
        **os.environ,
        "PYTHONSAFEPATH": "1",
    }
    root = str(Path(__file__).parents[2])
    if root not in (*site.getsitepackages(), site.getusersitepackages()):
        rest = words.get("PYTHONPATH")
        words["PYTHONPATH"] = f"{root}{os.pathsep}{rest}" if rest else root
    return words


def say_end(child: Child, wait: float, backoff: Backoff) -> None:
    """Log how a child exited and when it will be restarted."""
    if wait == 0.0:
        log.warning("%s (pid %d) %s; restarting it", child.name, child.pid, child.end_in_words())
        return
    log.error(
        "%s (pid %d) %s; consecutive crash %d within %g s of starting; restarting in %g s",
        child.name,
        child.pid,
        child.end_in_words(),
        backoff.crashes,
        STEADY,
        wait,
    )


def no_first_process(error: OSError) -> StartError:
    """Return the startup error for a failure to start the first child process."""
    cure = "free memory, or raise the process limit (TasksMax or ulimit -u)"
    if isinstance(error, PermissionError):  # Python is in a home directory, usually root's.
        cure = (
            f"this user may not execute {sys.executable}: install Accord in an accessible "
            "directory, "
            "such as /opt"
        )
    return StartError(f"cannot start a process: {reason_of(error)}", cure)


def say_no_process(
    loop: asyncio.AbstractEventLoop, start: Callable[[], None], error: OSError
) -> None:
    """Log that processes or file descriptors are exhausted, and schedule a retry."""
    why = reason_of(error)
    log.error("cannot start a process: %s; retrying in %g s", why, START_AGAIN)
    loop.call_later(START_AGAIN, start)
