"""The clients of a body that is being written: those who join its fill, and the one who caused it."""

from collections import deque
from collections.abc import Callable
from time import monotonic

from lb.http.caching.fetch_allowance import FetchAllowance
from lb.http.caching.resumption import offers_ranges
from lb.http.message import RequestHead
from lb.http.reply import Reply
from lb.http1.framing import BytesLike, ContentLengthReader, as_bytes
from lb.proxy.cache import disk as disk_module
from lb.proxy.cache.disk import DiskCache
from lb.proxy.cache.disk_fill import BodyWriter
from lb.proxy.cache.entry import CacheEntry, ResponseRange
from lb.proxy.cache.fill_reader import FillReader
from lb.proxy.cache.growing_file import GrowingFile
from lb.proxy.interfaces.backend import BackendExchange
from lb.proxy.interfaces.cache_phase import CachePhase
from lb.proxy.interfaces.filters import FilterExchange, ResponseFilter
from lb.proxy.interfaces.local_origin import LocalOrigin


class Follower(LocalOrigin):
    """
    The local origin of a request that reads a body while it is written.

    The request goes to the backend instead if the fill has failed, or has not reached its range yet.
    """

    def __init__(
        self,
        exchange: FilterExchange,
        disk: DiskCache,
        allowance: FetchAllowance,
        entry: CacheEntry,
        part: ResponseRange,
        on_start: Callable[[], None],
    ) -> None:
        """`part` must not be empty. `on_start` is called before the headers are sent."""
        super().__init__()
        self.deadline = monotonic() + disk_module.DISK_WAIT_S_MAX
        self._exchange: FilterExchange | None = exchange
        self._on_start: Callable[[], None] | None = on_start
        self._part = part
        # A backend without ranges would send all bytes before the range, and no client would receive them.
        self._is_resumable = part[1] == 0 or offers_ranges(entry.lines)
        self._has_started = self._is_paused = False
        self._growing = disk.growing_file(entry.file, entry.length, is_local=False)
        self._allowance = allowance
        self._reader = FillReader(
            exchange, disk, entry, self._growing, (part[1], part[2]), self._send, self._end_response
        )

    def serve(self, exchange: BackendExchange, head: RequestHead, now: float) -> None:
        if self._growing.is_local:
            self._start_or_forward()
        else:
            exchange.worker.deadlines.watch(self)
            self._growing.wait(self, self._start_or_forward)

    def _start_or_forward(self) -> None:
        exchange, growing, on_start = self._exchange, self._growing, self._on_start
        if exchange is None or on_start is None:
            return
        head, start, end = self._part
        if growing.written < (start + 1 if growing.is_growing and self._is_resumable else end):
            self._forward()
            return
        exchange.worker.deadlines.unwatch(self)
        self._has_started = True
        on_start()
        exchange.on_response_head(head, ContentLengthReader(end - start), b"", monotonic())
        if not self._is_paused:
            self._reader.resume()

    def on_deadline(self, now: float) -> None:
        """Send the request to the backend, because the disk is too slow."""
        self._forward()

    def _forward(self) -> None:
        exchange = self._exchange
        if exchange is not None:
            self.close()
            exchange.cache_phase = CachePhase.BYPASS
            exchange.try_cache_or_proxy(monotonic())

    def _send(self, data: bytes) -> None:
        if self._exchange is not None:
            self._allowance.earn(self._exchange.client_info.address, len(data))
            self._exchange.on_response_data(data)

    def _end_response(self) -> None:
        if self._exchange is not None:
            self._exchange.on_response_end(monotonic(), reusable=False)

    def pause_reading(self) -> None:
        self._is_paused = True
        self._reader.pause()

    def resume_reading(self) -> None:
        self._is_paused = False
        if self._has_started:
            self._reader.resume()

    def close(self) -> None:
        exchange, self._exchange, self._on_start = self._exchange, None, None
        if exchange is not None:
            exchange.worker.deadlines.unwatch(self)
            self._growing.stop_waiting(self)
            self._reader.close()


class FirstClient(ResponseFilter):
    """
    Lets a fill continue at the backend's pace once its own client falls behind. It follows the `DiskFill`.

    The client then reads the file. The bytes that are not in the file yet are also kept here, so that the
    client can return to the backend's response without a gap if the recording is given up.
    """

    def __init__(
        self,
        exchange: FilterExchange,
        disk: DiskCache,
        allowance: FetchAllowance,
        writer: BodyWriter,
        growing: GrowingFile,
    ) -> None:
        self._exchange: FilterExchange | None = exchange
        self._disk = disk
        self._allowance = allowance
        self._writer = writer
        self._growing = growing
        self._reader: FillReader | None = None
        self._sent = writer.size  # the offset of the client's next byte, unless there is a reader
        self._kept: deque[bytes] = deque()
        self._kept_at = writer.size  # the offset of `_kept`, or of the backend's next byte if that is empty
        self._is_paused = False
        self._has_ended = False  # The backend has sent the whole body, but the client has not got it.

    def send_data(self, payload: BytesLike) -> None:
        if self._reader is None and not self._kept and self._sent == self._kept_at:
            self._kept_at = self._sent = self._sent + len(payload)
            self.next_filter.send_data(payload)
            return
        self._kept.append(as_bytes(payload))
        if self._reader is None:
            self._send_kept()
        else:
            self._on_file_update()

    def send_end(self, now: float) -> None:
        if self._reader is None and not self._kept:
            self.next_filter.send_end(now)
        else:
            self._has_ended = True

    def send_reply(self, reply: Reply) -> None:
        self.close()
        self.next_filter.send_reply(reply)

    def pause(self) -> bool:
        was_paused, self._is_paused = self._is_paused, True
        if self._reader is not None:
            self._reader.pause()
        elif not was_paused:  # Otherwise the backend is paused already.
            self._start_reader()
        return self._reader is not None and self._growing.is_growing

    def resume(self) -> bool:
        exchange, self._is_paused = self._exchange, False
        if exchange is None:
            return False
        if self._reader is None:
            self._send_kept()
            return self._is_paused or self._exchange is None
        self._reader.resume()
        if not self._has_lost_file:
            self._resume_source(exchange)  # A plugin that waited may have left the backend paused.
        return True

    @property
    def _has_lost_file(self) -> bool:
        """Whether the fill can no longer be followed, so that the file will not supply the rest."""
        return not self._growing.is_growing and self._growing.written < self._growing.length

    def _resume_source(self, exchange: FilterExchange) -> None:
        if not exchange.resume_filters_before(self):
            exchange.resume_backend()

    def _start_reader(self) -> None:
        """Let the fill run ahead of the client, if the client's allowance covers that."""
        exchange, growing, writer = self._exchange, self._growing, self._writer
        if exchange is None or not growing.is_growing or self._sent == growing.length:
            return
        address = exchange.client_info.address
        if not self._allowance.allows(address) or not self._disk.can_follow(address, growing.name):
            return
        self._allowance.spend(address, growing.length - self._sent)
        writer.is_paid = True
        span = self._sent, growing.length
        reader = FillReader(
            exchange, self._disk, writer.entry, growing, span, self._send_from_file, self._on_reader_done
        )
        reader.has_own_fetch = True
        self._reader = reader

    def _on_file_update(self) -> None:
        exchange, growing, kept = self._exchange, self._growing, self._kept
        if exchange is None or self._reader is None:
            return
        while kept and self._kept_at + len(kept[0]) <= growing.written:
            self._kept_at += len(kept.popleft())
        if growing.is_growing:
            growing.wait(self, self._on_file_update)
        elif self._has_lost_file:
            exchange.pause_source_of(self)

    def _send_from_file(self, data: bytes) -> None:
        if self._exchange is not None:
            self._allowance.earn(self._exchange.client_info.address, len(data))
            self.next_filter.send_data(data)

    def _on_reader_done(self) -> None:
        reader, self._reader = self._reader, None
        if reader is not None:
            self._sent = reader.at
        self._growing.stop_waiting(self)
        self._send_kept()
        if self._exchange is not None and not self._is_paused:
            self._resume_source(self._exchange)

    def _send_kept(self) -> None:
        while self._kept and (not self._is_paused or self._kept_at + len(self._kept[0]) <= self._sent):
            piece = self._kept.popleft()
            unsent = piece[self._sent - self._kept_at :]
            self._kept_at += len(piece)
            if unsent:
                self._sent = self._kept_at
                self.next_filter.send_data(unsent)
        if self._has_ended and not self._kept:
            self._has_ended = False
            self.next_filter.send_end(monotonic())

    def close(self) -> None:
        reader, self._reader = self._reader, None
        self._exchange, self._has_ended = None, False
        self._kept.clear()
        self._growing.stop_waiting(self)
        if reader is not None:
            reader.close()
