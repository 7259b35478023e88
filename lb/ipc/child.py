"""What every child of the supervisor does first, last and each second.

Children share the terminal's process group and hear its signals, which are not for them:
they obey their channel and that channel's end.
"""

from __future__ import annotations

import asyncio
import os
import resource
import signal
import socket
import sys
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

from lb.errors import OperatorError, UsageError, told
from lb.ipc.build import BUILD
from lb.ipc.event_loop import EventLoop
from lb.ipc.link import BEAT, SPARE_FDS, Channel, Message

FOR_THE_SUPERVISOR = (
    signal.SIGHUP,
    signal.SIGINT,
    signal.SIGTERM,
    signal.SIGQUIT,
    signal.SIGUSR1,
    signal.SIGUSR2,
)
DESCRIPTORS_MAX = 1_048_576
STDOUT, STDERR = 1, 2
EXIT_DISK_FAILED = 74  # A controller's, whose log could not be made sure. EX_IOERR of sysexits.h


class SupervisorLink:
    """
    A child's end of its channel: says hello, beats each second, hands on what it is told.

    `take_asked` says whether anybody asked for readiness since it was last called. `on_beat`
    hears at each beat by how many seconds it was late.
    """

    def __init__(
        self,
        fd: int,
        on_message: Callable[[Message, list[int]], None],
        on_end: Callable[[], None],
        take_asked: Callable[[], bool],
        on_beat: Callable[[float], None] = lambda late: None,
    ) -> None:
        self._take_asked = take_asked
        self._on_beat = on_beat
        self._loop = asyncio.get_running_loop()
        sock = socket.socket(fileno=fd)
        self._channel = Channel(sock, self._loop, on_message, on_end, SPARE_FDS)
        self._channel.send("hello", build=BUILD)
        self._due = self._loop.time() + BEAT
        self._timer = self._loop.call_at(self._due, self._beat)

    def send(self, kind: str, fds: Sequence[int] = (), **fields: Any) -> None:
        self._channel.send(kind, fds, **fields)

    def close(self) -> None:
        self._timer.cancel()
        self._channel.close()

    def beat_now(self) -> None:
        """Pass on whether anybody asked for readiness, as a stop wants to know."""
        self._channel.send("beat", asked=self._take_asked())

    def _beat(self) -> None:
        self._on_beat(self._loop.time() - self._due)
        self.beat_now()
        self._due = self._loop.time() + BEAT
        self._timer = self._loop.call_at(self._due, self._beat)


def refuse_optimised() -> None:
    """Refuse `python -O`: the asserts are part of the program."""
    if not __debug__:
        raise UsageError(
            "python -O disables assertions, which Accord requires",
            "run without -O and without PYTHONOPTIMIZE",
        )


def take_descriptors() -> None:
    """Raise the limit of open files as far as we may: each client costs one or two."""
    with suppress(OSError):  # A filter of system calls may refuse it: then what there is will do.
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        wanted = DESCRIPTORS_MAX if hard == resource.RLIM_INFINITY else min(hard, DESCRIPTORS_MAX)
        if soft != resource.RLIM_INFINITY and soft < wanted:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def open_standard_ones() -> None:
    """Open what was closed of stdin, stdout and stderr: libuv ends a process that reuses them."""
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= STDERR:
        os.set_inheritable(descriptor, True)
    os.close(descriptor)
    # Python has None for them.
    sys.stdout = sys.stdout or open(STDOUT, "w", closefd=False)  # noqa: SIM115
    sys.stderr = sys.stderr or open(STDERR, "w", closefd=False)  # noqa: SIM115


def parse_words(**wanted: type) -> SimpleNamespace:
    """Read our command line, which only the supervisor writes."""
    said = dict(zip(sys.argv[1::2], sys.argv[2::2], strict=True))
    return SimpleNamespace(**{name: kind(said[f"--{name}"]) for name, kind in wanted.items()})


def main(work: Callable[[], Coroutine[Any, Any, int]]) -> int:
    """Run a child's `work` and return its exit status; what went wrong is one line on stderr."""
    for number in FOR_THE_SUPERVISOR:
        signal.signal(number, signal.SIG_IGN)
    # The supervisor held these back until now, or one could have ended us.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, FOR_THE_SUPERVISOR)
    try:
        refuse_optimised()
        with asyncio.Runner(loop_factory=EventLoop) as runner:
            return runner.run(work())
    except OperatorError as error:
        return tell(error)


def tell(error: OperatorError) -> int:
    """Write what is wrong and its cure on stderr; return the exit status that goes with it."""
    sys.stderr.write(f"{told(error)}\n")
    sys.stderr.flush()
    return error.exit_status
