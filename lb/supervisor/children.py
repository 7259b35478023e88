"""Starting child processes, noticing how they are, and how soon to try again."""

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
from lb.ipc import link
from lb.ipc.child import FOR_THE_SUPERVISOR
from lb.ipc.forked import Forked
from lb.ipc.link import Channel, Message
from lb.linux import process_descriptor

log = logging.getLogger(__name__)

STEADY = 10.0  # Seconds that a child must have lived for its end not to count as a crash loop.
FIRST_WAIT = 0.1
LONGEST_WAIT = 30.0
SILENT_AFTER = 10.0  # Seconds without a beat after which a child hangs, and is no use to anybody.
SPEAKER_LATE = 3.0  # If the child that beats now is so late itself, the machine stood still.
LOST_PATIENCE = 1.0  # Seconds from the end of a child's channel, which is mostly its own end.
START_AGAIN = 1.0  # Seconds to the next try where the machine refused us a process.

Process = subprocess.Popen[bytes] | Forked


class ChildStage(Enum):
    """How far a child has come."""

    STARTED = "started"
    GREETED = "greeted"  # It said hello,
    WELCOMED = "welcomed"  # and got all that it needs.
    SERVING = "serving"  # A worker that accepts clients.


class Backoff:
    """How long to wait before the next start: nothing at first, ever longer in a crash loop."""

    def __init__(self) -> None:
        self.crashes = 0  # Ends in a row, each soon after its start.

    def wait_after(self, lived: float) -> float:
        """Return the wait after a child that lived so many seconds has ended."""
        if lived >= STEADY:
            self.crashes = 0
        self.crashes += 1
        if self.crashes == 1:
            return 0.0
        return min(FIRST_WAIT * 2.0 ** min(self.crashes - 2, 16), LONGEST_WAIT)


RUNNING: set[int] = set()  # All that were started here, until their ends are taken.


class Child:
    """One running child process and the channel to it."""

    def __init__(
        self,
        name: str,
        words: list[str],
        on_message: Callable[[Child, Message, list[int]], None],
        on_end: Callable[[Child], None],
        start: Callable[[list[str], int], Process] | None = None,
        adopted: tuple[Process, socket.socket] | None = None,
    ) -> None:
        """`adopted`: another process has started it, and this is our end of the way to it."""
        self.name = name
        self.loop = asyncio.get_running_loop()
        self.started = self.loop.time()
        self.standing = ChildStage.STARTED
        self.beat_at = self.started
        self._on_message = on_message
        self._on_end = on_end
        self._killed = False  # By us.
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
            if adopted is None:  # Or it would work beside the one that is started in its place.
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
        """Return whether it can be told things."""
        return self.standing in (ChildStage.WELCOMED, ChildStage.SERVING)

    @property
    def serving(self) -> bool:
        """Return whether it is a worker that accepts clients."""
        return self.standing is ChildStage.SERVING

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def status(self) -> int | None:
        """Return its exit status, negative for a signal; None while it runs."""
        return self._process.poll()

    def end_in_words(self) -> str:
        status = self._process.returncode
        assert status is not None, "it has ended"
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
            self.beat_at = self.loop.time()  # Its start may take long; from now on it has to beat.
        self._on_message(self, message, fds)

    def _lost(self) -> None:
        """End a child that closed its channel, or reads it no more: nobody can steer it."""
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
    Take in a beat of `speaker`; return those that have not beaten for too long.

    Nobody is where the speaker is late itself: then the machine stood still, and not they. After
    that all begin anew, since one may beat twice before the others have come to it once.
    """
    stood_still = now - speaker.beat_at > SPEAKER_LATE
    speaker.beat_at = now
    if stood_still:
        for each in children:
            each.beat_at = now
    return [each for each in children if each.welcomed and now - each.beat_at > SILENT_AFTER]


def program(words: list[str], fd: int) -> Process:
    """Start a child that inherits `fd`, of the package that we run ourselves."""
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
    Keep the terminal's signals from whoever is started meanwhile, until it lets them in.

    They are sent to the whole process group, and would end it before it can ignore them.
    """
    before = signal.pthread_sigmask(signal.SIG_BLOCK, FOR_THE_SUPERVISOR)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def environment() -> dict[str, str]:
    """Return ours, and where the package is: `-m` would look into the working folder first."""
    words = {
        # Else glibc keeps an arena for each thread, as large as a registry that it once encoded.
        "MALLOC_ARENA_MAX": "2",
        # Else it looks through all that is installed for what would watch it judge a config.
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
    """Say how a child ended and when another follows."""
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
    """Say why an instance cannot start, by what the first of its processes met."""
    cure = "free memory, or raise the process limit (TasksMax or ulimit -u)"
    if isinstance(error, PermissionError):  # It lies in somebody's home, mostly root's.
        cure = (
            f"this user may not execute {sys.executable}: install lb in an accessible directory, "
            "such as /opt"
        )
    return StartError(f"cannot start a process: {reason_of(error)}", cure)


def say_no_process(
    loop: asyncio.AbstractEventLoop, start: Callable[[], None], error: OSError
) -> None:
    """Go on without a child while the machine has no process or descriptor to spare."""
    why = reason_of(error)
    log.error("cannot start a process: %s; retrying in %g s", why, START_AGAIN)
    loop.call_later(START_AGAIN, start)
