"""
Watches short-lived sockets for data, through one epoll instance that the event loop watches.

With uvloop, `add_reader` and `remove_reader` cost seven system calls together. Here a socket costs one,
because the kernel forgets it when it is closed.
"""

import asyncio
import select
from collections.abc import Callable
from typing import Final

EVENTS_MAX: Final = 256  # Sockets per iteration of the event loop. The others stay ready for the next one.
_READABLE: Final = int(select.EPOLLIN)


class ReadPoller:
    """One worker's watched sockets. The epoll instance exists from the first use until the worker exits."""

    __slots__ = ("_callbacks", "_epoll", "_loop")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._epoll: select.epoll | None = None
        self._callbacks: dict[int, Callable[[], None]] = {}

    def prepare(self) -> select.epoll:
        """Return the epoll instance. The first call raises OSError if no file descriptor is free."""
        epoll = self._epoll
        if epoll is None:
            epoll = self._epoll = select.epoll()
            self._loop.add_reader(epoll.fileno(), self._dispatch)
        return epoll

    def watch(self, fd: int, on_readable: Callable[[], None]) -> None:
        """Call `on_readable` whenever a socket may have data, an error or the end of its stream."""
        self.prepare().register(fd, _READABLE)
        self._callbacks[fd] = on_readable

    def unwatch(self, fd: int, *, is_closing: bool) -> None:
        """Stop watching a socket. `is_closing` promises that the caller closes it next."""
        del self._callbacks[fd]
        if not is_closing:
            self.prepare().unregister(fd)

    def _dispatch(self) -> None:
        for fd, _ in self.prepare().poll(0, EVENTS_MAX):
            callback = self._callbacks.get(fd)  # An earlier callback may have closed the socket.
            if callback is not None:
                callback()
