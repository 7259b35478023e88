"""
Zero-copy forwarding of a large response body from the backend's socket to the client's.

Copying is most of the cost of such a body, so once nothing needs to inspect it, it goes through a
pipe with splice(2). The uvloop transports still own the sockets, but meanwhile the backend's does
not read and the client's does not write. The client's protocol gets the same pause_writing() and
resume_writing() calls that its transport would make.
"""

# Not compiled: it runs only for a few requests.

import asyncio
import os
from collections.abc import Callable
from typing import Final

from lb.proxy.bodies.splice_upload import FLAGS, PIPE_BYTES, close_fds, make_pipe
from lb.proxy.sockets.raw_socket import socket_fd

DOWNLOAD_SPLICE_MIN: Final = PIPE_BYTES  # minimum number of body bytes remaining
# Maximum splices per process, at four file descriptors each. Other bodies are copied.
SPLICES_MAX: Final = 64
ROUNDS_MAX: Final = 2  # Maximum rounds per event loop iteration, for fairness to other connections.


class Splice:
    """
    One body being spliced.

    `on_progress` is called with the number of bytes read from the backend. `on_end` is called with None
    once the whole body is in the client's socket, with an OSError if reading from the backend
    fails, or with an EOFError if the backend closes early.
    """

    __slots__ = (
        "_blocked",
        "_client",
        "_in_pipe",
        "_loop",
        "_on_end",
        "_on_progress",
        "_pipe_in",
        "_pipe_out",
        "_remaining",
        "_sink_fd",
        "_source_fd",
        "_yielding",
    )  # fmt: skip

    active_count = 0  # active splices in this process

    def __init__(
        self,
        backend: asyncio.Transport,
        client: asyncio.Transport,
        remaining: int,
        on_progress: Callable[[int], None],
        on_end: Callable[[Exception | None], None],
    ) -> None:
        """Start splicing `remaining` bytes. Raise OSError if no pipe or descriptor is available."""
        self._loop = asyncio.get_running_loop()
        self._client = client
        self._remaining = remaining  # bytes not yet read from the backend's socket
        self._in_pipe = 0  # bytes in the pipe
        self._on_progress, self._on_end = on_progress, on_end
        self._blocked = False  # waiting for the client's socket to become writable
        self._yielding = False  # yielding until the next event loop iteration
        fds = [*make_pipe()]
        try:
            # uvloop refuses to watch a descriptor that a transport owns, so watch duplicates.
            fds.extend(os.dup(socket_fd(each)) for each in (backend, client))
        except OSError:
            close_fds(fds)
            raise
        self._pipe_out, self._pipe_in, self._source_fd, self._sink_fd = fds
        Splice.active_count += 1
        self._loop.add_reader(self._source_fd, self._fill_pipe)

    def close(self) -> None:
        """Stop splicing, and discard the content of the pipe."""
        if self._source_fd < 0:
            return
        Splice.active_count -= 1
        self._loop.remove_reader(self._source_fd)
        self._loop.remove_writer(self._sink_fd)
        close_fds((self._pipe_out, self._pipe_in, self._source_fd, self._sink_fd))
        self._source_fd = -1

    def _fill_pipe(self) -> None:
        """
        Splice from the backend into the pipe, and on to the client.

        This continues until the socket is drained, because the event loop stops watching a
        descriptor after an error on it.
        """
        if self._yielding:
            return
        for _ in range(ROUNDS_MAX):
            if self._source_fd < 0 or self._blocked:
                return
            try:
                size = os.splice(
                    self._source_fd, self._pipe_in, min(self._remaining, PIPE_BYTES), flags=FLAGS
                )
            except BlockingIOError:
                return
            except OSError as error:
                self._on_end(error)
                return
            if not size:
                self._on_end(EOFError())
                return
            self._remaining -= size
            self._in_pipe += size
            self._on_progress(size)
            self._drain_pipe()
        self._yielding = True
        self._loop.call_soon(self._resume)

    def _resume(self) -> None:
        self._yielding = False
        self._fill_pipe()

    def _drain_pipe(self) -> None:
        """Splice from the pipe to the client, as much as its socket accepts."""
        before = self._in_pipe
        try:
            while self._in_pipe:
                self._in_pipe -= os.splice(self._pipe_out, self._sink_fd, self._in_pipe, flags=FLAGS)
        except BlockingIOError:
            if not self._blocked:
                self._blocked = True
                self._loop.remove_reader(self._source_fd)
                self._loop.add_writer(self._sink_fd, self._drain_pipe)
            elif self._in_pipe == before:
                return
            # Repeated on progress, to restart the timeout.
            self._client.get_protocol().pause_writing()
            return
        except OSError:
            self.close()
            self._client.abort()  # Its protocol ends the exchange.
            return
        if self._blocked:
            self._blocked = False
            self._loop.remove_writer(self._sink_fd)
            if self._remaining:
                self._loop.add_reader(self._source_fd, self._fill_pipe)
            self._client.get_protocol().resume_writing()
        if not self._remaining and self._source_fd >= 0:
            self._on_end(None)
