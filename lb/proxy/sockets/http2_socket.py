"""Socket I/O shared by client and backend HTTP/2 connections, with one write per loop iteration."""

import asyncio
from abc import ABC, abstractmethod
from time import monotonic
from typing import Final

from lb.http2.connection import Connection
from lb.http2.events import Event, SettingsAcknowledged
from lb.http2.flow_control import window_for_rtt
from lb.proxy.sockets.tls import has_deferred_records

WRITE_BATCH_BYTES: Final = 256 * 1024  # bytes written between checks for backpressure
# Bytes of unwritten frames at which we stop reading from a peer that does not read. Stopping as
# soon as writing is paused would deadlock two peers that both do so while both send bodies.
BACKLOG_MAX: Final = 256 * 1024
QUEUE_LOW: Final = 16 * 1024
BRIEF_PAUSE_S: Final = 0.25  # a shorter pause does not count as slow reading, so windows may grow
PING_TIMEOUT_S: Final = 20.0  # timeout for a PING acknowledgement


class Http2Socket(ABC):
    """Connects the HTTP/2 state machine (`engine`) to a socket. Subclasses handle its events."""

    __slots__ = (
        "_in_after_write",
        "_loop",
        "_settings_sent_at",
        "_transport",
        "_write_scheduled",
        "_write_size",
        "end_reason",
        "engine",
        "write_paused",
    )  # fmt: skip

    def __init__(self, engine: Connection, loop: asyncio.AbstractEventLoop) -> None:
        self.engine = engine
        self._settings_sent_at = 0.0  # monotonic time at which our SETTINGS were sent
        self.write_paused = False  # Writing is paused because the peer is not reading.
        self._write_size = WRITE_BATCH_BYTES
        self.end_reason = ""  # once set, the reason why no more frames are processed
        self._loop = loop
        self._transport: asyncio.Transport = None  # type: ignore[assignment]  # set on connect
        self._write_scheduled = False  # A write is scheduled.
        self._in_after_write = False  # `_after_write` is running.

    @property
    def transport(self) -> asyncio.Transport:
        """The connection's transport. Write to it only through this object."""
        return self._transport

    def flush_frames_soon(self) -> None:
        """Schedule a write, so that frames from several streams are sent together."""
        if not self._write_scheduled:
            self._write_scheduled = True
            self._loop.call_soon(self.write)

    def _expect_write(self) -> None:
        """Note that the caller will call `write` before it returns, so that none is scheduled."""
        self._write_scheduled = True

    def write(self) -> None:
        """Write pending frames until none are left or writing is paused."""
        if self._in_after_write:  # Avoid recursion: each resumed stream would resume the next.
            self.flush_frames_soon()
            return
        self._write_scheduled = False
        engine, transport = self.engine, self._transport
        size = self._write_size
        had_backlog = engine.unwritten_frame_bytes > BACKLOG_MAX
        while not self.end_reason:
            data = b"" if self.write_paused else engine.data_to_send(size)
            if data:
                transport.write(data)
            if events := engine.events():
                self._handle_events(events, monotonic())
            if len(data) < size:
                break
        if self.write_paused or had_backlog:
            engine.copy_unwritten_views()
            self._pause_reading_if_backlogged()
        self._in_after_write = True
        try:
            self._after_write()
        finally:
            self._in_after_write = False

    @property
    def is_backlogged(self) -> bool:
        """Whether so many frames wait for the peer that reading from it is paused."""
        return self.write_paused and self.engine.unwritten_frame_bytes > BACKLOG_MAX

    @property
    def has_deferred_input(self) -> bool:
        """Whether frames or TLS records that the peer has sent are waiting to be decoded."""
        return self.engine.deferred_bytes > 0 or has_deferred_records(self._transport)

    def _pause_reading_if_backlogged(self) -> None:
        """Read no more frames while replies cannot be written or received frames are deferred."""
        if not self._transport.is_closing():
            if self.is_backlogged or self.engine.deferred_bytes:
                self._transport.pause_reading()
            else:
                self._transport.resume_reading()

    def release_window(self, stream_id: int, size: int, *, flows: bool = True) -> None:
        """
        Return flow-control credit for `size` bytes on stream `stream_id`.

        `flows` means that the data was consumed as fast as it arrived.
        """
        if size and not self.end_reason:
            self.engine.acknowledge_received_data(size, stream_id, may_grow=flows)
            self.flush_frames_soon()

    def reset_stream(self, stream_id: int, code: int) -> None:
        """Send RST_STREAM with the error `code` on stream `stream_id`."""
        if not self.end_reason:
            self.engine.reset_stream(stream_id, code)
            self.flush_frames_soon()

    def size_window_from_rtt(self, event: Event, now: float) -> None:
        """Set the maximum window from the round-trip time of the SETTINGS acknowledgement."""
        if isinstance(event, SettingsAcknowledged):
            self.engine.bdp = window_for_rtt(now - self._settings_sent_at)

    def send_ping(self) -> None:
        """Send a PING to check that the peer is alive."""
        self.engine.ping()
        self.write()

    @abstractmethod
    def _handle_events(self, events: list[Event], now: float) -> None:
        """Handle the events that result from received frames or from writing."""

    @abstractmethod
    def _after_write(self) -> None:
        """Resume the streams that can continue after a write."""
