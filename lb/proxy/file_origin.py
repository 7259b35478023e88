"""
Streaming of a large static file to a client.

Over plaintext HTTP/1.1, if nothing inspects the body, the file is sent with sendfile(2). Otherwise
it is copied in pieces, at the client's pace. Data that is not in the page cache is first read by a
thread, so that the event loop never blocks on a disk.
"""

import asyncio
import errno
import os
from collections.abc import Callable
from time import monotonic
from typing import Final

from lb.http.message import RequestHead, ResponseHead
from lb.http.reply import Reply
from lb.http1.framing import ContentLengthReader
from lb.proxy.disk_threads import DiskThreads, OpenFile
from lb.proxy.interfaces.backend import BackendExchange
from lb.proxy.interfaces.local_origin import LocalOrigin
from lb.proxy.sockets.raw_socket import socket_fd
from lb.support.linux import read_nowait

PIECE_BYTES: Final = 128 * 1024  # size of one copied piece
SENDFILE_BYTES: Final = 1024**2  # Maximum bytes for one sendfile(2) call.
# the kernel's readahead size, so one probed byte covers this range
PROBED_BYTES: Final = 128 * 1024
WARM_S: Final = 1.0  # how long data found in the page cache is assumed to stay there
_UNSUPPORTED: Final = (errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP)  # sendfile(2) is not supported
ROUNDS_MAX: Final = 2  # Maximum rounds per event loop iteration, for fairness to other connections.


class FileOrigin(LocalOrigin):
    """Sends bytes `start` to `end` (exclusive) of a file as the response to one request."""

    __slots__ = (
        "_at", "_busy", "_disk", "_end", "_exchange", "_file", "_head", "_loop", "_paused",
        "_socket", "_warmed_end",
    )  # fmt: skip

    def __init__(self, file: OpenFile, disk: DiskThreads, head: ResponseHead, start: int, end: int) -> None:
        super().__init__()
        self._file = file
        self._disk = disk
        self._head = head
        self._at, self._end = start, end
        self._loop = disk.loop
        self._exchange: BackendExchange | None = None
        self._paused = False
        self._busy = False  # A callback from a thread or the event loop is pending.
        self._socket = -1  # a duplicate of the client's socket, while waiting for writability
        self._warmed_end = 0  # the end of the bytes that `_warm_page_cache` has read

    def serve(self, exchange: BackendExchange, head: RequestHead, now: float) -> None:
        self._exchange = exchange
        exchange.on_response_head(self._head, ContentLengthReader(self._end - self._at), b"", now)
        self._send_more()

    def pause_reading(self) -> None:
        self._paused = True

    def resume_reading(self) -> None:
        self._paused = False
        self._send_more()

    def release(self, exchange: BackendExchange, now: float) -> None:
        self.close()

    def close(self) -> None:
        self._exchange = None
        self._stop_watching_socket()

    def _send_more(self) -> None:
        """Send as much as possible, choosing between sendfile(2) and copying each time."""
        exchange = self._exchange
        if exchange is None or self._paused or self._busy or self._at == self._end:
            return
        client = exchange.client_splice_target()
        if client is None:
            self._copy_chunk(exchange)
        else:
            self._send_with_sendfile(exchange, client)

    def _schedule_send(self) -> None:
        """Continue in the next event loop iteration."""
        self._busy = True
        self._loop.call_soon(self._resume_send)

    def _resume_send(self) -> None:
        self._busy = False
        self._send_more()

    def _read_in_thread(self, read: Callable[[], bytes], on_done: Callable[[bytes | OSError], None]) -> None:
        self._disk.submit(read, on_done)

    # Copying.

    def _copy_chunk(self, exchange: BackendExchange) -> None:
        size, at, fd = min(PIECE_BYTES, self._end - self._at), self._at, self._file.fd
        data = read_nowait(fd, size, at)
        if data is not None:
            self._on_chunk_read(exchange, data)
            return

        def on_read(data: bytes | OSError) -> None:
            self._busy = False
            if self._exchange is not None:
                self._on_chunk_read(self._exchange, b"" if isinstance(data, OSError) else data)

        self._busy = True
        self._read_in_thread(lambda: os.pread(fd, size, at), on_read)

    def _on_chunk_read(self, exchange: BackendExchange, data: bytes) -> None:
        if not data:
            self._fail_response(exchange)
            return
        self._at += len(data)
        exchange.on_response_data(data)
        if self._at == self._end:
            self._end_response()
        else:
            self._schedule_send()

    # Sending with sendfile(2).

    def _send_with_sendfile(self, exchange: BackendExchange, client: asyncio.Transport) -> None:
        for _ in range(ROUNDS_MAX):
            size = min(SENDFILE_BYTES, self._end - self._at)
            if not self._is_in_page_cache(size):
                if self._at < self._warmed_end:  # Without RWF_NOWAIT, as on tmpfs, every probe fails.
                    self._copy_chunk(exchange)
                else:
                    self._warm_page_cache(size)
                return
            sent = self._call_sendfile(exchange, client, size)
            if sent < 0:
                return
            if self._at == self._end:
                self._end_response()
                return
            if sent < size:
                self._wait_writable(exchange, client)
                return
        self._schedule_send()

    def _call_sendfile(self, exchange: BackendExchange, client: asyncio.Transport, size: int) -> int:
        """Call sendfile(2). Return the bytes sent, or -1 after a failure or fallback to copying."""
        try:
            sent = os.sendfile(socket_fd(client), self._file.fd, self._at, size)
        except BlockingIOError:
            return 0
        except OSError as error:
            if error.errno in _UNSUPPORTED:
                self._copy_chunk(exchange)
                return -1
            if error.errno == errno.EIO:
                self._fail_response(exchange, error)
            else:
                self.close()
                client.abort()  # Its protocol ends the exchange.
            return -1
        if not sent:
            self._fail_response(exchange)
            return -1
        self._at += sent
        exchange.on_response_spliced(sent)
        return sent

    def _is_in_page_cache(self, size: int) -> bool:
        fd, at, now = self._file.fd, self._at, monotonic()
        if now < self._file.cached_until.get(at, 0.0):
            return True
        for each in range(at, at + size, PROBED_BYTES):
            if read_nowait(fd, 1, each) is None:
                return False
        if not at % SENDFILE_BYTES:
            self._file.cached_until[at] = now + WARM_S
        return True

    def _warm_page_cache(self, size: int) -> None:
        """Read the next `size` bytes into the page cache in a thread."""
        fd, at = self._file.fd, self._at
        self._warmed_end = at + size

        def read() -> bytes:
            for each in range(at, at + size, PIECE_BYTES):
                os.pread(fd, PIECE_BYTES, each)
            return b""

        def on_done(_: bytes | OSError) -> None:
            self._busy = False
            if self._exchange is not None:
                self._copy_chunk(self._exchange)  # This reports any disk error.

        self._busy = True
        self._read_in_thread(read, on_done)

    def _wait_writable(self, exchange: BackendExchange, client: asyncio.Transport) -> None:
        """Send whenever the socket is writable, pausing the protocol as its transport would."""
        protocol = client.get_protocol()

        def on_writable() -> None:
            exchange, size = self._exchange, min(SENDFILE_BYTES, self._end - self._at)
            if exchange is None:
                return
            ready = self._is_in_page_cache(size)
            if ready and self._call_sendfile(exchange, client, size) < 0:
                return
            if ready and self._at < self._end:
                protocol.pause_writing()  # Repeated on progress, to restart the timeout.
                return
            self._stop_watching_socket()
            protocol.resume_writing()  # This resumes sending, if there is more.
            if self._at == self._end:
                self._end_response()

        # uvloop refuses to watch a descriptor that a transport owns, so watch a duplicate.
        try:
            self._socket = os.dup(socket_fd(client))
        except OSError:  # No descriptor is available, so let the transport buffer a piece.
            self._copy_chunk(exchange)
            return
        self._loop.add_writer(self._socket, on_writable)
        protocol.pause_writing()

    def _stop_watching_socket(self) -> None:
        if self._socket >= 0:
            self._loop.remove_writer(self._socket)
            os.close(self._socket)
            self._socket = -1

    # Completion.

    def _end_response(self) -> None:
        exchange = self._exchange
        if exchange is not None:  # Otherwise the exchange ended during the last write.
            exchange.on_response_end(monotonic(), reusable=True)

    def _fail_response(self, exchange: BackendExchange, error: OSError | None = None) -> None:
        exchange.end_early(Reply(500, "internal_error", "the file is unreadable or was truncated"))
