"""
Streaming of a large static file to a client.

Over plaintext HTTP/1.1, if nothing inspects the body, the file is sent with sendfile(2). Otherwise
it is copied in pieces, at the client's pace. Data that is not in the page cache is first read by a
thread, so that the event loop never blocks on a disk.
"""

from __future__ import annotations

import errno
import os
from time import monotonic
from typing import TYPE_CHECKING, Final

from lb.http.local_reply import Reply
from lb.http.message import RequestHead, ResponseHead
from lb.http1.framing import LengthBody
from lb.proxy.backends.local_origin import LocalOrigin
from lb.proxy.bodies.splice_upload import descriptor_of
from lb.proxy.static.io_threads import DiskThreads, OpenFile, read_at_once

if TYPE_CHECKING:
    import asyncio

    from lb.proxy.bodies.request_body import RequestBody
    from lb.proxy.exchange_interface import RunningExchange

PIECE_BYTES: Final = 128 * 1024  # size of one copied piece
SENT_BYTES: Final = 1024**2  # maximum for one sendfile(2) call
# the kernel's readahead size, so one probed byte covers this range
PROBED_BYTES: Final = 128 * 1024
WARM_S: Final = 1.0  # how long data found in the page cache is assumed to stay there
_NOT_SO: Final = (errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP)  # sendfile(2) is not supported
ROUNDS_MAX: Final = 2  # per event loop iteration, for fairness to other connections


class FileOrigin(LocalOrigin):
    """Sends bytes `start` to `end` (exclusive) of a file as the response to one request."""

    __slots__ = (
        "_at", "_busy", "_disk", "_end", "_exchange", "_file", "_head", "_loop", "_paused",
        "_socket",
    )  # fmt: skip

    def __init__(
        self, file: OpenFile, disk: DiskThreads, head: ResponseHead, start: int, end: int
    ) -> None:
        super().__init__()
        self._file = file
        self._disk = disk
        self._head = head
        self._at, self._end = start, end
        self._loop = disk.loop
        self._exchange: RunningExchange | None = None
        self._paused = False
        self._busy = False  # A callback from a thread or the event loop is pending.
        self._socket = -1  # a duplicate of the client's socket, while waiting for writability

    def begin(
        self,
        exchange: RunningExchange,
        head: RequestHead,
        host: bytes,
        via: bytes,
        body: RequestBody | None,
        now: float,
    ) -> None:
        self._exchange = exchange
        exchange.response_started(self._head, LengthBody(self._end - self._at), b"", now)
        self._go_on()

    def pause_reading(self) -> None:
        self._paused = True

    def resume_reading(self) -> None:
        self._paused = False
        self._go_on()

    def release(self, exchange: RunningExchange, now: float) -> None:
        self.close()

    def close(self) -> None:
        self._exchange = None
        self._stop_waiting()

    def _go_on(self) -> None:
        """Send as much as possible, choosing between sendfile(2) and copying each time."""
        exchange = self._exchange
        if exchange is None or self._paused or self._busy or self._at == self._end:
            return
        client = exchange.bare_client()
        if client is None:
            self._send_piece(exchange)
        else:
            self._send_by_kernel(exchange, client)

    def _later(self) -> None:
        """Continue in the next event loop iteration."""
        self._busy = True
        self._loop.call_soon(self._free)

    def _free(self) -> None:
        self._busy = False
        self._go_on()

    # Copying.

    def _send_piece(self, exchange: RunningExchange) -> None:
        size, at, fd = min(PIECE_BYTES, self._end - self._at), self._at, self._file.fd
        data = read_at_once(fd, size, at)
        if data is not None:
            self._sent(exchange, data)
            return

        def read(data: bytes | OSError) -> None:
            self._busy = False
            if self._exchange is not None:
                self._sent(self._exchange, b"" if isinstance(data, OSError) else data)

        self._busy = True
        self._disk.do(lambda: os.pread(fd, size, at), read)

    def _sent(self, exchange: RunningExchange, data: bytes) -> None:
        if not data:
            self._fail(exchange)
            return
        self._at += len(data)
        exchange.response_continued(data)
        if self._at == self._end:
            self._finish()
        else:
            self._later()

    # sendfile(2).

    def _send_by_kernel(self, exchange: RunningExchange, client: asyncio.Transport) -> None:
        for _ in range(ROUNDS_MAX):
            size = min(SENT_BYTES, self._end - self._at)
            if not self._is_in_memory(size):
                self._read_ahead(size)
                return
            sent = self._push(exchange, client, size)
            if sent < 0:
                return
            if self._at == self._end:
                self._finish()
                return
            if sent < size:
                self._await_room(exchange, client)
                return
        self._later()

    def _push(self, exchange: RunningExchange, client: asyncio.Transport, size: int) -> int:
        """Call sendfile(2). Return the bytes sent, or -1 after a failure or fallback to copying."""
        try:
            sent = os.sendfile(descriptor_of(client), self._file.fd, self._at, size)
        except BlockingIOError:
            return 0
        except OSError as error:
            if error.errno in _NOT_SO:
                self._send_piece(exchange)
                return -1
            self.close()
            client.abort()  # Its protocol ends the exchange.
            return -1
        if not sent:
            self._fail(exchange)
            return -1
        self._at += sent
        exchange.response_passed(sent)
        return sent

    def _is_in_memory(self, size: int) -> bool:
        fd, at, now = self._file.fd, self._at, monotonic()
        if now < self._file.warm.get(at, 0.0):
            return True
        for each in range(at, at + size, PROBED_BYTES):
            if read_at_once(fd, 1, each) is None:
                return False
        if not at % SENT_BYTES:
            self._file.warm[at] = now + WARM_S
        return True

    def _read_ahead(self, size: int) -> None:
        """Read the next `size` bytes into the page cache in a thread."""
        fd, at = self._file.fd, self._at

        def read() -> bytes:
            for each in range(at, at + size, PIECE_BYTES):
                os.pread(fd, PIECE_BYTES, each)
            return b""

        def then(_: bytes | OSError) -> None:
            self._busy = False
            if self._exchange is not None:
                self._send_piece(self._exchange)  # This reports any disk error.

        self._busy = True
        self._disk.do(read, then)

    def _await_room(self, exchange: RunningExchange, client: asyncio.Transport) -> None:
        """Send whenever the socket is writable, pausing the protocol as its transport would."""
        protocol = client.get_protocol()

        def has_room() -> None:
            exchange, size = self._exchange, min(SENT_BYTES, self._end - self._at)
            if exchange is None:
                return
            ready = self._is_in_memory(size)
            if ready and self._push(exchange, client, size) < 0:
                return
            if ready and self._at < self._end:
                protocol.pause_writing()  # Repeated on progress, to restart the timeout.
                return
            self._stop_waiting()
            protocol.resume_writing()  # This resumes sending, if there is more.
            if self._at == self._end:
                self._finish()

        # uvloop refuses to watch a descriptor that a transport owns, so watch a duplicate.
        try:
            self._socket = os.dup(descriptor_of(client))
        except OSError:  # No descriptor is available, so let the transport buffer a piece.
            self._send_piece(exchange)
            return
        self._loop.add_writer(self._socket, has_room)
        protocol.pause_writing()

    def _stop_waiting(self) -> None:
        if self._socket >= 0:
            self._loop.remove_writer(self._socket)
            os.close(self._socket)
            self._socket = -1

    # Completion.

    def _finish(self) -> None:
        exchange = self._exchange
        if exchange is not None:  # Otherwise the exchange ended during the last write.
            exchange.response_ended(monotonic(), reusable=True)

    def _fail(self, exchange: RunningExchange) -> None:
        exchange.end_early(Reply(500, "our_error", "the file is unreadable or was truncated"))
