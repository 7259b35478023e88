"""
Reading a body while it is written, and getting the rest from the backend if the file cannot supply it.

Only a body with a length and a strong validator is read in this way, so that versions never mix.
All times are monotonic seconds.
"""

from collections.abc import Callable
from functools import partial
from time import monotonic
from typing import Final

from lb.http.caching.resumption import offset_in_version, request_lines_for_rest
from lb.http.message import ResponseHead
from lb.http.reply import Reply
from lb.http1.framing import BodyReader, BytesLike, as_bytes
from lb.http1.parser import with_headers
from lb.proxy.cache import disk as disk_module
from lb.proxy.cache.disk import DiskCache
from lb.proxy.cache.entry import CacheEntry
from lb.proxy.cache.growing_file import GrowingFile
from lb.proxy.disk_threads import OpenFile
from lb.proxy.file_origin import PIECE_BYTES
from lb.proxy.interfaces.filters import FilterExchange, ResponseFilter
from lb.proxy.sockets.deadlines import NEVER
from lb.support.linux import read_nowait

STALL_S_MAX = 2.0  # Requests go to the backend once a file has not grown for this long. Tests patch it.
RESUMPTIONS_MAX: Final = 4  # Consecutive requests for the rest of a body that may fail.
# Such a request counts as failed if it ends before this many bytes. Some backends shorten every range.
RESUMED_BYTES_MIN: Final = 64 * 1024
RESUMPTION_PAUSE_S: Final = 0.25  # The pause before the next request grows by this much with each failure.

_ACCESS_DENIED: Final = (401, 403)
_LOST: Final = Reply(502, "backend_reset", "neither the cache nor the backend has the rest of this version")


class FillReader:
    """
    Delivers a range of a growing file to one request, at the pace of its client.

    It calls `on_done` after the last byte. If nobody can supply the rest, it aborts the response instead.

    Attributes:
        at: The offset of the next byte to deliver.
        has_own_fetch: The request's own backend response fills the file. The backend's timeouts then limit
            the wait for the file to grow, and the reader is done early if the file ends early.
    """

    def __init__(
        self,
        exchange: FilterExchange,
        disk: DiskCache,
        entry: CacheEntry,
        growing: GrowingFile,
        span: tuple[int, int],
        on_data: Callable[[bytes], None],
        on_done: Callable[[], None],
    ) -> None:
        """Create a paused reader of the offsets in `span`, whose end is exclusive. `resume` starts it."""
        self.at, self._end = span
        self.deadline = NEVER
        self._exchange: FilterExchange | None = exchange
        self._disk = disk
        self._entry = entry
        self._growing = growing
        self._on_data: Callable[[bytes], None] | None = on_data
        self._on_done: Callable[[], None] | None = on_done
        self.has_own_fetch = False
        self._address = exchange.client_info.address
        self._loop = exchange.worker.loop
        self._is_paused = True
        self._is_scheduled = False
        self._is_reading = False  # A thread is reading the file.
        self._resumption: _Resumption | None = None
        self._resumed_at = 0
        self._failures = 0
        self._needs_source = False  # A backend lacks this version, so only the fill's own may have it.
        self._keeps_request = False  # A backend has denied a changed request, whose range may be signed.
        disk.hold_growing(self._address, growing)
        exchange.worker.deadlines.watch(self)

    def pause(self) -> None:
        """Stop delivering the body."""
        self._is_paused, self.deadline = True, NEVER
        if self._resumption is not None:
            self._resumption.pause_fetch()

    def resume(self) -> None:
        """Continue in the next iteration of the event loop."""
        self._is_paused = False
        self._schedule()

    def close(self) -> None:
        """Release the file and the backend. Further calls have no effect."""
        exchange, self._exchange = self._exchange, None
        if exchange is None:
            return
        self._on_data = self._on_done = None
        exchange.worker.deadlines.unwatch(self)
        self._growing.stop_waiting(self)
        self._disk.release_growing(self._address, self._growing)
        resumption, self._resumption = self._resumption, None
        if resumption is not None:
            resumption.abandon()

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._advance)

    def _advance(self) -> None:
        self._is_scheduled = False
        if self._exchange is None or self._is_paused:
            return
        growing = self._growing
        if self._resumption is not None:
            self._resumption.resume_fetch()
        elif self._is_reading:
            self._limit_wait(disk_module.DISK_WAIT_S_MAX)
        elif self.at < growing.written and growing.file is not None:
            self._read(growing.file, min(PIECE_BYTES, min(self._end, growing.written) - self.at))
        elif growing.is_growing:
            growing.wait(self, self._schedule)
            if not self.has_own_fetch:
                self._limit_wait(STALL_S_MAX)
        elif self.has_own_fetch:
            self._finish()
        else:
            self._resume_after_pause()

    def _deliver(self, data: bytes) -> None:
        on_data = self._on_data
        if on_data is None:
            return
        data = data[: self._end - self.at]
        self.at += len(data)
        self.deadline = NEVER
        on_data(data)
        if self.at == self._end:
            self._finish()
        elif self._resumption is None:
            self._schedule()
        elif self._is_paused:  # The request may have had no connection to pause until now.
            self._resumption.pause_fetch()

    def _finish(self) -> None:
        on_done = self._on_done
        self.close()
        if on_done is not None:
            on_done()

    # The file.

    def _read(self, file: OpenFile, size: int) -> None:
        data = read_nowait(file.fd, size, self.at)
        if data is not None:
            self._failures = 0
            self._deliver(data)
            return
        self._is_reading = True
        self._limit_wait(disk_module.DISK_WAIT_S_MAX)
        self._disk.read_threads.submit(partial(file.read, size, self.at), partial(self._on_read, self.at))

    def _on_read(self, at: int, result: bytes | OSError) -> None:
        self._is_reading = False
        if isinstance(result, OSError):
            self._disk.record_unreadable(self._entry, result)
        if self._exchange is None or self._resumption is not None:
            return
        if at != self.at:  # The backend has supplied these bytes meanwhile.
            self._schedule()
        elif isinstance(result, OSError) or not result:
            self._resume_after_pause()
        else:
            self._failures = 0
            self._deliver(result)

    # The backend.

    def _limit_wait(self, seconds: float) -> None:
        """Turn to the backend unless the file delivers in time. If the backend has failed, wait longer."""
        if self.deadline == NEVER:
            is_last_hope = self._failures >= RESUMPTIONS_MAX
            self.deadline = monotonic() + (disk_module.READ_S_MAX if is_last_hope else seconds)

    def _resume_after_pause(self) -> None:
        now = monotonic()
        if self._failures:
            self.deadline = min(self.deadline, now + self._failures * RESUMPTION_PAUSE_S)
        else:
            self.on_deadline(now)

    def on_deadline(self, now: float) -> None:
        """Request the rest from the backend, or abort the response if that has failed too often."""
        exchange, self.deadline = self._exchange, NEVER
        if exchange is None:
            return
        if self._failures >= RESUMPTIONS_MAX:
            exchange.end_early(_LOST)
            return
        exchange.buffer_rest_of_response()  # Otherwise a slow client could occupy a PHP worker.
        head = exchange.outgoing_head
        lines = head.fields.forwarded
        if not self._keeps_request:
            lines = request_lines_for_rest(lines, self._entry.lines, self.at, self._end)
        fork = exchange.fork(with_headers(head, lines))
        if self._needs_source:
            fork.prefer_endpoint(self._entry.source, now)
        self._resumed_at = self.at
        resumption = _Resumption(fork, self._entry, self.at, self._deliver, self._on_resumption_end)
        self._resumption = resumption
        self._disk.resumptions[self] = fork
        fork.set_filters(resumption)
        self._loop.call_soon(fork.start_background_request)

    def _on_resumption_end(self) -> None:
        del self._disk.resumptions[self]
        resumption, self._resumption = self._resumption, None
        refusal = 0 if resumption is None else resumption.refusal
        if refusal in _ACCESS_DENIED and not self._keeps_request:
            self._keeps_request = True
        elif refusal:
            self._needs_source = not self._needs_source  # The source may have replaced it first.
        self._failures = 0 if self.at - self._resumed_at >= RESUMED_BYTES_MIN else self._failures + 1
        self._schedule()  # The file may have grown meanwhile.


class _Resumption(ResponseFilter):
    """The filter of a request for the rest of a body. It delivers only bytes of the same version."""

    def __init__(
        self,
        exchange: FilterExchange,
        entry: CacheEntry,
        start: int,
        on_data: Callable[[bytes], None],
        on_end: Callable[[], None],
    ) -> None:
        """`on_data` gets the bytes from offset `start`. `on_end` is called whatever the outcome is."""
        self._exchange: FilterExchange | None = exchange
        self._entry = entry
        self._start = start
        self.refusal = 0  # the status of a response that is not this version
        self._unwanted = 0  # the bytes that have yet to arrive before `start`
        self._on_data: Callable[[bytes], None] | None = on_data
        self._on_end: Callable[[], None] | None = on_end

    def pause_fetch(self) -> None:
        """Stop reading from the backend."""
        if self._exchange is not None:
            self._exchange.pause_backend()

    def resume_fetch(self) -> None:
        """Resume reading from the backend."""
        if self._exchange is not None:
            self._exchange.resume_backend()

    def abandon(self) -> None:
        """Deliver nothing more, and end the request."""
        self._on_data = None
        if self._exchange is not None:
            # If the response ends in this loop iteration, its connection can still be reused.
            self._exchange.worker.loop.call_soon(self._exchange.on_client_disconnect)

    def send_head(self, head: ResponseHead, body: BodyReader | None, payload: BytesLike, now: float) -> None:
        entry, fields = self._entry, head.fields
        offset = offset_in_version(head.status, fields.forwarded, fields.length, entry.lines, entry.length)
        if 0 <= offset <= self._start and not fields.accel_redirect:
            self._unwanted = self._start - offset
        else:
            self.refusal = head.status
            self.abandon()
        self.next_filter.send_head(head, body, b"", now)  # From now on, a failure causes no retry.
        self.send_data(payload)

    def send_data(self, payload: BytesLike) -> None:
        skipped = min(self._unwanted, len(payload))
        self._unwanted -= skipped
        if self._on_data is not None and skipped < len(payload):
            self._on_data(as_bytes(payload[skipped:]))

    def close(self) -> None:
        on_end, self._on_end = self._on_end, None
        self._exchange = None
        self._on_data = None
        if on_end is not None:
            on_end()
