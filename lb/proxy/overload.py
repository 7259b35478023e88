"""Overload protection for a worker: file descriptor accounting and load shedding."""

from __future__ import annotations

import errno
import logging
import os
import resource
from collections.abc import Callable
from time import monotonic
from typing import Final

from lb.proxy.sockets.deadlines import TICK_S

log = logging.getLogger(__name__)

KEPT_SHARE: Final = 4  # A quarter of the descriptor limit is reserved for backend connections.
KEPT_MAX: Final = 1024  # Upper limit on that reserve.
PLENTY: Final = 4096  # Enough free client slots to accept a full listen backlog.
LOOK_EVERY_S: Final = 1.0
COST: Final = 2  # Descriptors per client: its own connection, and one to a backend.
LOG_EVERY_S: Final = 10.0
FOLDER: Final = "/proc/self/fd"

LATE_S: Final = 0.5  # Event loop lag at which the worker is overloaded.
WELL_S: Final = 0.2  # Lag below which the worker has recovered.
LATE_TICKS: Final = 3  # Consecutive late ticks before load shedding starts.
LATE_ONCE_MAX_S: Final = 5.0  # A longer lag means that the process was suspended, not overloaded.
STEP: Final = 0.1
SHED_MAX: Final = 0.9


class Descriptors:
    """
    Tracks file descriptor use against RLIMIT_NOFILE. `room` is how many more clients fit.

    Each client needs one descriptor, and usually another for a backend. Some descriptors are
    reserved so that in-flight requests can always connect to backends. An exact count means listing
    all open descriptors, so it is taken once per second, and only if usage is high relative to the
    limit.

    Every tick also tests whether a descriptor can be opened at all, because the limit may have been
    lowered or the system may have run out. In that state libuv accepts new connections only to
    close them, to avoid spinning. It is better to leave them in the backlog.
    """

    def __init__(self) -> None:
        self.read_limit: Callable[[], int] = _soft_limit  # The limit can change at run time.
        self.try_one: Callable[[], int] = _try_one
        self.limit = self.read_limit()
        self.kept = 0
        self.room = 0
        self._look_at = 0.0
        self._next_log_at = 0.0
        self._short = False
        self._refused = 0  # errno of the last test open, or 0
        self.look(monotonic(), 0)

    @property
    def plenty(self) -> bool:
        """Whether there are enough descriptors to accept a full listen backlog."""
        return self.room >= PLENTY

    def look(self, now: float, about: int) -> None:
        """
        Recompute `room` once per second, or immediately if the limit or the test result changed.

        `now` is monotonic time. `about` is a lower bound on the number of open connections.
        """
        limit, refused = self.read_limit(), self.try_one()
        if now < self._look_at and limit == self.limit and refused == self._refused:
            return
        self._look_at = now + LOOK_EVERY_S
        self.limit, self._refused = limit, refused
        self.kept = min(limit // KEPT_SHARE, KEPT_MAX)
        free = limit - self.kept - about
        if 2 * about > limit or free < COST * PLENTY:
            free = limit - self.kept - _open_now(limit)
        self.room = 0 if refused else free // COST
        self._log_shortage(now, free)

    def _log_shortage(self, now: float, free: int) -> None:
        short = self.room <= 0
        if short == self._short or now < self._next_log_at:
            return
        self._short = short
        if not short:
            log.info("accepting new clients again: %d file descriptors are free", free + self.kept)
            return
        self._next_log_at = now + LOG_EVERY_S
        if self._refused in (0, errno.EMFILE):
            log.warning(
                "out of file descriptors: %d of %d are open and %d are reserved for backends, so "
                "new clients must wait; raise LimitNOFILE in the systemd unit (or ulimit -n), or "
                "lower limits.connections",
                *(self.limit - self.kept - free, self.limit, self.kept),
            )
        else:
            log.warning(
                "out of file descriptors: the system-wide limit is reached (%s), so new clients "
                "must wait; check /proc/sys/fs/file-nr, or raise fs.file-max",
                os.strerror(self._refused),
            )


def _open_now(limit: int) -> int:
    try:
        return len(os.listdir(FOLDER))
    except OSError:  # No descriptor is left to list the directory.
        return limit


def _soft_limit() -> int:
    try:
        return resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    except OSError:  # Blocked by a system call filter. Assume the Linux default.
        return 1024


def _try_one() -> int:
    """Try to open a descriptor. Return 0 on success, or the errno."""
    try:
        os.close(os.open(os.devnull, os.O_RDONLY))
    except OSError as error:
        return error.errno or errno.EMFILE
    return 0


class Load:
    """
    Measures event loop lag at each tick. `shed` is the fraction of new requests to reject.

    A lag of half a second delays every request, and the worker's heartbeat too. An immediate 503
    costs a tenth as much as a proxied request. Only sustained lag triggers shedding, since a single
    late tick may mean that the machine was busy or suspended.
    """

    def __init__(self) -> None:
        self.shed = 0.0
        self.lag = 0.0
        self._ticked_at: float | None = None
        self._late = 0

    def look(self, now: float) -> None:
        """Update `lag` and `shed` for a tick at monotonic time `now`."""
        if self._ticked_at is not None:
            self.lag = max(0.0, now - self._ticked_at - TICK_S)
        self._ticked_at = now
        if LATE_S <= self.lag < LATE_ONCE_MAX_S:
            self._late += 1
        else:
            self._late = 0
        if self._late >= LATE_TICKS:
            self.shed = min(SHED_MAX, self.shed + STEP)
        elif self.lag < WELL_S:
            self.shed = max(0.0, round(self.shed - STEP, 3))
