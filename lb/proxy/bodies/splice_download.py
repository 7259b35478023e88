"""
Zero-copy forwarding of a large response body from the backend's socket to the client's.

Copying is most of the cost of such a body, so once nothing needs to inspect it, it goes through a
pipe with splice(2). The uvloop transports still own the sockets, but meanwhile the backend's does
not read and the client's does not write. The client's protocol gets the same pause_writing() and
resume_writing() calls that its transport would make.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from typing import Final

from lb.proxy.bodies.splice_upload import FLAGS, PIPE_BYTES, close_all, descriptor_of, make_pipe

SPLICED_MIN: Final = PIPE_BYTES  # minimum number of body bytes remaining
SPLICES_MAX: Final = 64  # per process, at four file descriptors each; other bodies are copied
ROUNDS_MAX: Final = 2  # per event loop iteration, for fairness to other connections


class Splice:
    """
    One body being spliced.

    `moved` is called with the number of bytes read from the backend. `ended` is called with None
    once the whole body is in the client's socket, with an OSError if reading from the backend
    fails, or with an EOFError if the backend closes early.
    """

    __slots__ = ("_client", "_ended", "_from", "_held", "_in", "_left", "_loop", "_moved", "_out",
                 "_to", "_waits", "_yields")  # fmt: skip

    running = 0  # active splices in this process

    def __init__(
        self,
        backend: asyncio.Transport,
        client: asyncio.Transport,
        left: int,
        moved: Callable[[int], None],
        ended: Callable[[Exception | None], None],
    ) -> None:
        """Start splicing `left` bytes. Raise OSError if no pipe or descriptor is available."""
        self._loop = asyncio.get_running_loop()
        self._client = client
        self._left = left  # bytes not yet read from the backend's socket
        self._held = 0  # bytes in the pipe
        self._moved, self._ended = moved, ended
        self._waits = False  # waiting for the client's socket to become writable
        self._yields = False  # yielding until the next event loop iteration
        fds = [*make_pipe()]
        try:
            # uvloop refuses to watch a descriptor that a transport owns, so watch duplicates.
            fds.extend(os.dup(descriptor_of(each)) for each in (backend, client))
        except OSError:
            close_all(fds)
            raise
        self._out, self._in, self._from, self._to = fds
        Splice.running += 1
        self._loop.add_reader(self._from, self._pull)

    def close(self) -> None:
        """Stop splicing, and discard the content of the pipe."""
        if self._from < 0:
            return
        Splice.running -= 1
        self._loop.remove_reader(self._from)
        self._loop.remove_writer(self._to)
        close_all((self._out, self._in, self._from, self._to))
        self._from = -1

    def _pull(self) -> None:
        """
        Splice from the backend into the pipe, and on to the client.

        This continues until the socket is drained, because the event loop stops watching a
        descriptor after an error on it.
        """
        if self._yields:
            return
        for _ in range(ROUNDS_MAX):
            if self._from < 0 or self._waits:
                return
            try:
                taken = os.splice(self._from, self._in, min(self._left, PIPE_BYTES), flags=FLAGS)
            except BlockingIOError:
                return
            except OSError as error:
                self._ended(error)
                return
            if not taken:
                self._ended(EOFError())
                return
            self._left -= taken
            self._held += taken
            self._moved(taken)
            self._push()
        self._yields = True
        self._loop.call_soon(self._go_on)

    def _go_on(self) -> None:
        self._yields = False
        self._pull()

    def _push(self) -> None:
        """Splice from the pipe to the client, as much as its socket accepts."""
        before = self._held
        try:
            while self._held:
                self._held -= os.splice(self._out, self._to, self._held, flags=FLAGS)
        except BlockingIOError:
            if not self._waits:
                self._waits = True
                self._loop.remove_reader(self._from)
                self._loop.add_writer(self._to, self._push)
            elif self._held == before:
                return
            # Repeated on progress, to restart the timeout.
            self._client.get_protocol().pause_writing()
            return
        except OSError:
            self.close()
            self._client.abort()  # Its protocol ends the exchange.
            return
        if self._waits:
            self._waits = False
            self._loop.remove_writer(self._to)
            if self._left:
                self._loop.add_reader(self._from, self._pull)
            self._client.get_protocol().resume_writing()
        if not self._left and self._from >= 0:
            self._ended(None)
