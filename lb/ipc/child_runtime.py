"""
Startup, heartbeat and exit code that all child processes of the supervisor share.

Children are in the terminal's process group, so they receive its signals, but they ignore them. A
child is controlled only by the messages on its channel and by the closing of that channel.
"""

import asyncio
import os
import resource
import signal
import socket
import sys
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from time import monotonic
from types import SimpleNamespace, UnionType
from typing import Any

from lb.errors import OperatorError, UsageError, format_cli_error
from lb.ipc.build_id import BUILD_ID
from lb.ipc.channel import HEARTBEAT_INTERVAL_S, SPARE_FDS, Channel
from lb.ipc.event_loop import EventLoop
from lb.ipc.message import Message
from lb.ipc.supervisor_messages import Heartbeat, Hello
from lb.support.aligned_timers import aligned_delay

SUPERVISOR_SIGNALS = (
    signal.SIGHUP,
    signal.SIGINT,
    signal.SIGTERM,
    signal.SIGQUIT,
    signal.SIGUSR1,
    signal.SIGUSR2,
)
FDS_MAX = 1_048_576
STDOUT, STDERR = 1, 2
EXIT_DISK_FAILED = 74  # The controller could not make its log durable. EX_IOERR in sysexits.h.


class SupervisorLink:
    """
    A child's end of the supervisor channel. It sends `Hello`, and then periodic heartbeats.

    `take_probed` returns whether a readiness probe has arrived since its previous call.
    `on_heartbeat` is called at each heartbeat with its delay in seconds.
    """

    def __init__(
        self,
        fd: int,
        accepted: UnionType,
        on_message: Callable[[Any, list[int]], None],
        on_end: Callable[[], None],
        take_probed: Callable[[], bool],
        on_heartbeat: Callable[[float], None] = lambda late: None,
    ) -> None:
        self._take_probed = take_probed
        self._on_heartbeat = on_heartbeat
        self._loop = asyncio.get_running_loop()
        sock = socket.socket(fileno=fd)
        self._channel = Channel(sock, self._loop, accepted, on_message, on_end, SPARE_FDS)
        self._channel.send(Hello(BUILD_ID))
        self._heartbeat_at = monotonic()
        self._schedule_heartbeat()

    def send_latest(self, message: Message, fds: Sequence[int] = ()) -> None:
        """Send a message that makes earlier ones of its kind obsolete. See `Channel.send_latest`."""
        self._channel.send_latest(message, fds)

    def send(self, message: Message, fds: Sequence[int] = ()) -> None:
        self._channel.send(message, fds)

    def close(self) -> None:
        self._timer.cancel()
        self._channel.close()

    def send_heartbeat(self) -> None:
        """Send a heartbeat now. It reports readiness probes, which matter during shutdown."""
        self._heartbeat_at = monotonic()
        self._channel.send(Heartbeat(probed=self._take_probed()))

    def report_progress(self) -> None:
        """Send a heartbeat if one is overdue. Long work that holds up the event loop's timers calls this."""
        if monotonic() - self._heartbeat_at > HEARTBEAT_INTERVAL_S:  # The loop's clock stands still too.
            self.send_heartbeat()

    def _on_heartbeat_timer(self) -> None:
        self._on_heartbeat(self._loop.time() - self._due)
        self.send_heartbeat()
        self._schedule_heartbeat()

    def _schedule_heartbeat(self) -> None:
        # All children use the same instants, so that the supervisor wakes up once. The small
        # minimum keeps a late heartbeat from delaying the next one.
        now = self._loop.time()
        self._due = now + aligned_delay(now, HEARTBEAT_INTERVAL_S, fraction_min=0.1)
        self._timer = self._loop.call_at(self._due, self._on_heartbeat_timer)


def refuse_if_asserts_disabled() -> None:
    """Raise UsageError under `python -O`, because Accord relies on its assertions."""
    if not __debug__:
        raise UsageError(
            "python -O disables assertions, which Accord requires",
            "run without -O and without PYTHONOPTIMIZE",
        )


def raise_fd_limit() -> None:
    """Raise the soft limit on file descriptors. Each client needs one or two."""
    with suppress(OSError):  # A seccomp filter may deny this. The current limit then stays.
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        limit = FDS_MAX if hard == resource.RLIM_INFINITY else min(hard, FDS_MAX)
        if soft != resource.RLIM_INFINITY and soft < limit:
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))


def ensure_std_streams() -> None:
    """Open /dev/null for any closed standard stream. libuv aborts if descriptors 0-2 are reused."""
    while (fd := os.open(os.devnull, os.O_RDWR)) <= STDERR:
        os.set_inheritable(fd, True)
    os.close(fd)
    # Python sets these to None if they were closed at startup.
    sys.stdout = sys.stdout or open(STDOUT, "w", closefd=False)  # noqa: SIM115
    sys.stderr = sys.stderr or open(STDERR, "w", closefd=False)  # noqa: SIM115


def parse_args(**types: type) -> SimpleNamespace:
    """Parse the `--name value` pairs that the supervisor passed, converting each to its type."""
    args = dict(zip(sys.argv[1::2], sys.argv[2::2], strict=True))
    return SimpleNamespace(**{name: kind(args[f"--{name}"]) for name, kind in types.items()})


def main(work: Callable[[], Coroutine[Any, Any, int]]) -> int:
    """Run a child's `work` and return its exit status. An OperatorError is printed to stderr."""
    for signum in SUPERVISOR_SIGNALS:
        signal.signal(signum, signal.SIG_IGN)
    # The supervisor blocked these signals so that they could not kill the child before this point.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, SUPERVISOR_SIGNALS)
    try:
        refuse_if_asserts_disabled()
        with asyncio.Runner(loop_factory=EventLoop) as runner:
            return runner.run(work())
    except OperatorError as error:
        return print_error_and_get_status(error)


def print_error_and_get_status(error: OperatorError) -> int:
    """Print an error and its hint to stderr, and return its exit status."""
    sys.stderr.write(f"{format_cli_error(error)}\n")
    sys.stderr.flush()
    return error.exit_status
