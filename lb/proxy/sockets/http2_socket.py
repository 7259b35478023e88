"""What both ends of HTTP/2 share: an engine's octets on a socket, one write a turn of the loop."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from time import monotonic
from typing import Final

from lb.http2.connection import Connection
from lb.http2.events import Event, SettingsAcknowledged
from lb.http2.windows import window_for

WRITTEN_AT_ONCE: Final = 256 * 1024  # octets, before we see whether the other end still reads
# Bytes of unwritten frames at which we stop reading from a peer that does not read. Stopping as
# soon as writing is paused would deadlock two peers that both do so while both send bodies.
BACKLOG_MAX: Final = 256 * 1024
QUEUE_LOW: Final = 16 * 1024
QUIET_CALL_S: Final = 3600.0  # that a call of gRPC's may say nothing
BRIEF_S: Final = 0.25  # of a pause: who reads on by then is not slow, and windows may grow
ANSWER_S: Final = 20.0  # that the other end has to answer a PING

HttpFields = tuple[tuple[bytes, bytes], ...]


class Http2Socket(ABC):
    """One connection; what its events mean is for those who derive from it."""

    __slots__ = (
        "_began", "_looks", "_loop", "_transport", "_write_size", "_writes",
        "clogged", "end_reason", "engine",
    )  # fmt: skip

    def __init__(self, engine: Connection, loop: asyncio.AbstractEventLoop) -> None:
        self.engine = engine
        self._began = 0.0  # when the other end was sent our SETTINGS
        self.clogged = False  # The other end does not read.
        self._write_size = WRITTEN_AT_ONCE
        self.end_reason = ""  # why no frame is looked at any more
        self._loop = loop
        self._transport: asyncio.Transport = None  # type: ignore[assignment]  # until made
        self._writes = False  # in this turn of the loop
        self._looks = False  # It sees who may go on now.

    def write_soon(self) -> None:
        """Write in this turn of the loop, with what others have to say."""
        if not self._writes:
            self._writes = True
            self._loop.call_soon(self.write)

    def write(self) -> None:
        """Write what there is to say, as far as the other end reads."""
        if self._looks:  # Else each who goes on would have the next one do so, within its own call.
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
        """Let the other end send as much more; `flows`: it was taken as it came."""
        if octets and not self.end_reason:
            self.engine.acknowledge_received_data(octets, number, flows=flows)
            self.write_soon()

    def reset(self, number: int, code: int) -> None:
        """End a stream before its time."""
        if not self.end_reason:
            self.engine.reset_stream(number, code)
            self.write_soon()

    def learn_distance(self, event: Event, now: float) -> None:
        """See by the first answer how far the other end is."""
        if isinstance(event, SettingsAcknowledged):
            self.engine.reach = window_for(now - self._began)

    def ask(self) -> None:
        """Ask whether the other end is there."""
        self.engine.ping()
        self.write()

    @abstractmethod
    def _take(self, events: list[Event], now: float) -> None:
        """Act on what came, or on what writing led to."""

    @abstractmethod
    def _written(self) -> None:
        """See who may go on now."""
