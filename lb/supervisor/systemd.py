"""
Service manager integration: systemd's sd_notify(3) protocol and socket activation.

Without `NOTIFY_SOCKET`, nothing is sent. Nothing here blocks: if the manager's socket is full, the
notification is retried a limited number of times.
"""

import asyncio
import functools
import logging
import os
import socket
import time
from collections.abc import Mapping, MutableMapping
from pathlib import Path
from typing import Final

log = logging.getLogger(__name__)

LISTEN_FDS_START = 3  # SD_LISTEN_FDS_START: the first descriptor from socket activation
LISTEN_FDS_MAX = 1024
NOTIFY_RETRY_S = 0.1  # seconds between attempts to send a notification
ATTEMPTS_MAX = 50  # attempts per notification
STATUS_MAX = 200  # characters in the line that `systemctl status` shows
# The supervisors of runit, s6, daemontools and OpenRC, by their kernel names (15 characters at
# most). Then container init programs (`docker run --init`), which stop the container when we exit.
PROCESS_MANAGERS: Final = frozenset({"runsv", "s6-supervise", "supervise", "supervise-daemo"}) | {
    "tini",
    "tini-static",
    "docker-init",
    "podman-init",
    "catatonit",
    "dumb-init",
}


class SystemdNotifier:
    """Sends notifications to the service manager, if there is one."""

    def __init__(self, environ: MutableMapping[str, str], loop: asyncio.AbstractEventLoop) -> None:
        self._address = environ.get("NOTIFY_SOCKET", "")
        self._loop = loop
        self._sock: socket.socket | None = None
        if self._address.startswith(("/", "@")):
            self._sock = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
            self._sock.setblocking(False)
        watchdog = environ.get("WATCHDOG_USEC", "")
        if self._sock is not None and watchdog.isdigit() and int(watchdog) > 0:
            # Ignore WATCHDOG_PID: after an upgrade it holds the old supervisor's PID.
            self._ping_watchdog(int(watchdog) / 2e6)

    def notify_ready(self, status: str) -> None:
        """Report readiness, after startup or after a reload."""
        self._notify("READY=1", _status_line(status))

    def notify_reloading(self) -> None:
        """Report that a reload has started. A call to `notify_ready` must follow."""
        # systemd compares this with its own CLOCK_MONOTONIC.
        self._notify("RELOADING=1", f"MONOTONIC_USEC={time.monotonic_ns() // 1000}")

    def notify_stopping(self, seconds: float) -> None:
        """Report a shutdown, and ask for `seconds` regardless of `TimeoutStopSec`."""
        extension = f"EXTEND_TIMEOUT_USEC={int(seconds * 1e6)}"
        self._notify("STOPPING=1", _status_line("shutting down: finishing in-flight requests"), extension)

    def notify_main_pid(self, pid: int) -> None:
        """Report the new main PID. Call this while we are still the main process."""
        # systemd has ignored the new supervisor's pings so far, and another upgrade can replace it
        # before its next one. Without this ping, a series of upgrades would let the watchdog expire.
        self._notify(f"MAINPID={pid}", "WATCHDOG=1")

    def notify_status(self, text: str) -> None:
        """Set the status line that `systemctl status` shows."""
        self._notify(_status_line(text))

    def _notify(self, *lines: str, attempts: int = ATTEMPTS_MAX) -> None:
        if self._sock is None:
            return
        address = self._address
        if address.startswith("@"):
            address = "\0" + address[1:]
        try:
            self._sock.sendto("\n".join(lines).encode(), address)
        except BlockingIOError:
            if attempts > 1:
                self._loop.call_later(
                    NOTIFY_RETRY_S, functools.partial(self._notify, *lines, attempts=attempts - 1)
                )
        except OSError as error:
            log.debug("cannot send %s to the service manager: %s", lines[0], error)

    def _ping_watchdog(self, seconds: float) -> None:
        self._notify("WATCHDOG=1", attempts=1)
        self._loop.call_later(seconds, self._ping_watchdog, seconds)


def is_under_process_manager(environ: Mapping[str, str]) -> bool:
    """Whether our parent treats our exit as the service's, and cannot be given a new PID."""
    if "SUPERVISOR_ENABLED" in environ or _parent_name() in PROCESS_MANAGERS:
        return True
    if environ.get("NOTIFY_SOCKET"):
        return False
    return environ.get("SYSTEMD_EXEC_PID") == str(os.getpid())  # a unit without `Type=notify`


def _parent_name() -> str:
    try:
        # The kernel may truncate a long name in the middle of a character.
        return Path(f"/proc/{os.getppid()}/comm").read_text(errors="replace").strip()
    except OSError:  # The parent is outside our container.
        return ""


def _status_line(text: str) -> str:
    return f"STATUS={' '.join(text.split())[:STATUS_MAX]}"


def take_systemd_sockets(environ: MutableMapping[str, str]) -> list[tuple[str, socket.socket]]:
    """
    Return (name, socket) for each listening socket from socket activation (sd_listen_fds(3)).

    This removes the LISTEN_* variables from `environ` so that children do not inherit them, and
    therefore works only once.
    """
    values = [environ.pop(f"LISTEN_{suffix}", "") for suffix in ("PID", "FDS", "FDNAMES")]
    pid, count, names = values
    if pid != str(os.getpid()) or not count.isdigit():
        return []
    named = names.split(":")
    activated = []
    for index in range(min(int(count), LISTEN_FDS_MAX)):
        sock = socket.socket(fileno=LISTEN_FDS_START + index)
        sock.set_inheritable(False)
        sock.setblocking(False)
        name = named[index] if index < len(named) else "unknown"
        if sock.type == socket.SOCK_STREAM and sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
            activated.append((name, sock))
        else:
            is_udp = sock.type == socket.SOCK_DGRAM and sock.family != socket.AF_UNIX
            fix = "; remove ListenDatagram=, because HTTP/3 must bind its UDP port itself" if is_udp else ""
            log.warning(
                "ignoring socket %s from the service manager: it is not a listening socket%s", name, fix
            )
            sock.close()
    return activated
