"""Keeps a worker from accepting more clients than it has file descriptors for."""

import errno
import logging
import os
import resource
from collections.abc import Callable
from time import monotonic
from typing import Final

from lb.proxy.limits.client_connections import FDS_PER_CLIENT
from lb.support.log_throttle import LogThrottle

log = logging.getLogger(__name__)

RESERVE_DIVISOR: Final = 4  # A quarter of the descriptor limit is reserved for backend connections.
RESERVE_MAX: Final = 1024  # Upper limit on that reserve.
HEADROOM_MIN: Final = 4096  # Enough free client slots to accept a full listen backlog.
RECOUNT_INTERVAL_S: Final = 1.0
LOG_EVERY_S: Final = 10.0
FD_DIRECTORY: Final = "/proc/self/fd"


class FdBudget:
    """
    Tracks file descriptor use against RLIMIT_NOFILE. `capacity` is how many more clients fit.

    Each client needs one descriptor, and usually another for a backend. Some descriptors are
    reserved so that in-flight requests can always connect to backends. An exact count means listing
    all open descriptors, so it is taken once per second, and only if usage is high relative to the
    limit.

    Every tick also tests whether a descriptor can be opened at all, because the limit may have been
    lowered or the system may have run out. In that state libuv accepts new connections only to
    close them, to avoid spinning. It is better to leave them in the backlog.
    """

    def __init__(self) -> None:
        self.read_limit: Callable[[], int] = _fd_soft_limit  # The limit can change at run time.
        self.probe_fd: Callable[[], int] = _fd_probe_errno
        self.limit = self.read_limit()
        self.reserved = 0
        self.capacity = 0
        self._recount_at = 0.0
        self._log_throttle = LogThrottle(LOG_EVERY_S)
        self._exhausted = False
        self._probe_errno = 0  # errno of the last test open, or 0
        self.update(monotonic(), 0)

    @property
    def has_headroom(self) -> bool:
        """Whether there are enough descriptors to accept a full listen backlog."""
        return self.capacity >= HEADROOM_MIN

    def update(self, now: float, connections: int) -> None:
        """
        Recompute `capacity` once per second, or immediately if the limit or the test result
        changed.

        `now` is monotonic time. `connections` is a lower bound on the number of open connections.
        """
        limit, probe_errno = self.read_limit(), self.probe_fd()
        if now < self._recount_at and limit == self.limit and probe_errno == self._probe_errno:
            return
        self._recount_at = now + RECOUNT_INTERVAL_S
        self.limit, self._probe_errno = limit, probe_errno
        self.reserved = min(limit // RESERVE_DIVISOR, RESERVE_MAX)
        free = limit - self.reserved - connections
        if 2 * connections > limit or free < FDS_PER_CLIENT * HEADROOM_MIN:
            free = limit - self.reserved - _count_open_fds(limit)
        self.capacity = 0 if probe_errno else free // FDS_PER_CLIENT
        self._log_exhaustion_change(now, free)

    def _log_exhaustion_change(self, now: float, free: int) -> None:
        exhausted = self.capacity <= 0
        if exhausted == self._exhausted or not self._log_throttle.would_allow(now):
            return
        self._exhausted = exhausted
        if not exhausted:
            log.info("accepting new clients again: %d file descriptors are free", free + self.reserved)
            return
        self._log_throttle.allow(now)  # Starts the interval, which also delays the recovery message.
        if self._probe_errno in (0, errno.EMFILE):
            log.warning(
                "out of file descriptors: %d of %d are open and %d are reserved for backends, so "
                "new clients must wait; raise LimitNOFILE in the systemd unit (or ulimit -n), or "
                "lower limits.connections",
                self.limit - self.reserved - free,
                self.limit,
                self.reserved,
            )
        else:
            log.warning(
                "out of file descriptors: the system-wide limit is reached (%s), so new clients "
                "must wait; check /proc/sys/fs/file-nr, or raise fs.file-max",
                os.strerror(self._probe_errno),
            )


def _count_open_fds(limit: int) -> int:
    try:
        return len(os.listdir(FD_DIRECTORY))
    except OSError:  # No descriptor is left to list the directory.
        return limit


def _fd_soft_limit() -> int:
    try:
        return resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    except OSError:  # Blocked by a system call filter. Assume the Linux default.
        return 1024


def _fd_probe_errno() -> int:
    """Try to open a descriptor. Return 0 on success, or the errno."""
    try:
        os.close(os.open(os.devnull, os.O_RDONLY))
    except OSError as error:
        return error.errno or errno.EMFILE
    return 0
