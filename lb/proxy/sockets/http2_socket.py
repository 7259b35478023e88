"""Socket I/O shared by client and backend HTTP/2 connections, with one write per loop iteration."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from time import monotonic
from typing import Final

from lb.http2.connection import Connection
from lb.http2.events import Event, SettingsAcknowledged
from lb.http2.flow_control import window_for

WRITTEN_AT_ONCE: Final = 256 * 1024  # bytes written between checks for backpressure
# Bytes of unwritten frames at which we stop reading from a peer that does not read. Stopping as
# soon as writing is paused would deadlock two peers that both do so while both send bodies.
BACKLOG_MAX: Final = 256 * 1024
QUEUE_LOW: Final = 16 * 1024
QUIET_CALL_S: Final = 3600.0  # how long a gRPC call may be idle
BRIEF_S: Final = 0.25  # a shorter pause does not count as slow reading, so windows may grow
ANSWER_S: Final = 20.0  # timeout for a PING acknowledgement

HttpFields = tuple[tuple[bytes, bytes], ...]


class Http2Socket(ABC):
    """Connects the HTTP/2 state machine (`engine`) to a socket. Subclasses handle its events."""

    __slots__ = (
        "_began", "_looks", "_loop", "_transport", "_write_size", "_writes",
        "clogged", "end_reason", "engine",
    )  # fmt: skip

    def __init__(self, engine: Connection, loop: asyncio.AbstractEventLoop) -> None:
        self.engine = engine
        self._began = 0.0  # monotonic time at which our SETTINGS were sent
        self.clogged = False  # Writing is paused because the peer is not reading.
        self._write_size = WRITTEN_AT_ONCE
        self.end_reason = ""  # once set, the reason why no more frames are processed
        self._loop = loop
        self._transport: asyncio.Transport = None  # type: ignore[assignment]  # set on connect
        self._writes = False  # A write is scheduled.
        self._looks = False  # `_written` is running.

    def write_soon(self) -> None:
        """Schedule a write, so that frames from several streams are sent together."""
        if not self._writes:
            self._writes = True
            self._loop.call_soon(self.write)

    def write(self) -> None:
        """Write pending frames until none are left or writing is paused."""
        if self._looks:  # Avoid recursion: each resumed stream would resume the next.
            self.write_soon()
            return
        self._writes = False
        engine, transport = self.engine, self._transport
        size = self._write_size
        had_backlog = engine.backlog > BACKLOG_MAX
        while not self.end_reason:
            data = b"" if self.clogged else engine.data_to_send(size)
            if data:
                transport.write(data)
            if events := engine.events():
                self._take(events, monotonic())
            if len(data) < size:
                break
        if self.clogged or had_backlog:
            self._pace_reading()
        self._looks = True
        try:
            self._written()
        finally:
            self._looks = False

    @property
    def backlogged(self) -> bool:
        """Whether so many frames wait for the peer that reading from it is paused."""
        return self.clogged and self.engine.backlog > BACKLOG_MAX

    def _pace_reading(self) -> None:
        """Read no frames that need replies while earlier replies cannot be written."""
        if not self._transport.is_closing():
            if self.backlogged:
                self._transport.pause_reading()
            else:
                self._transport.resume_reading()

    def acknowledge(self, number: int, octets: int, *, flows: bool = True) -> None:
        """
        Return flow-control credit for `octets` bytes on stream `number`.

        `flows` means that the data was consumed as fast as it arrived.
        """
        if octets and not self.end_reason:
            self.engine.acknowledge_received_data(octets, number, flows=flows)
            self.write_soon()

    def reset(self, number: int, code: int) -> None:
        """Send RST_STREAM with the error `code` on stream `number`."""
        if not self.end_reason:
            self.engine.reset_stream(number, code)
            self.write_soon()

    def learn_distance(self, event: Event, now: float) -> None:
        """Set the maximum window from the round-trip time of the SETTINGS acknowledgement."""
        if isinstance(event, SettingsAcknowledged):
            self.engine.reach = window_for(now - self._began)

    def ask(self) -> None:
        """Send a PING to check that the peer is alive."""
        self.engine.ping()
        self.write()

    @abstractmethod
    def _take(self, events: list[Event], now: float) -> None:
        """Handle the events that result from received frames or from writing."""

    @abstractmethod
    def _written(self) -> None:
        """Resume the streams that can continue after a write."""
