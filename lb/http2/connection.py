"""
The HTTP/2 connection state machine (RFC 9113), without I/O.

The owner passes received bytes to `receive_data`, handles `events`, and writes `data_to_send`. A
malformed message is a stream error and leaves other streams unaffected. A connection error is
reserved for floods and for faults that make the following bytes impossible to interpret.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from typing import Final

from lb.http2.codes import ErrorCode, Setting
from lb.http2.events import (
    ConnectionClosed,
    DataReceived,
    Event,
    GoAwayReceived,
    InformationalResponseReceived,
    PingReceived,
    RequestReceived,
    ResponseReceived,
    SettingsAcknowledged,
    SettingsReceived,
    TrailersReceived,
)
from lb.http2.flow_control import Promises
from lb.http2.hpack import Decoder, Field, HpackError
from lb.http2.sender import (
    ACK,
    DATA,
    END_HEADERS,
    END_STREAM,
    FRAME,
    FRAME_BYTES_MAX,
    GOAWAY,
    GONE_MAX,
    HEADERS,
    MORE,
    PADDED,
    PING,
    PREFACE,
    PRIORITIZED,
    PRIORITY,
    PUSH,
    RESET,
    SETTINGS,
    WINDOW,
    WINDOW_MAX,
    Sender,
)
from lb.http2.stream import UNKNOWN, Stream, check_trailers, request_length, response_length

ODD_MAX: Final = 1000  # frames that make no progress, since the last one that did
ACKNOWLEDGEMENTS_MAX: Final = 100  # unwritten SETTINGS and PING acknowledgements
UNWRITTEN_MAX: Final = 20_000  # frame headers and payloads that wait for a peer that keeps sending
SETTINGS_MAX: Final = 32  # parameters per SETTINGS frame

_SIZES: Final = {PRIORITY: 5, RESET: 4, PING: 8, WINDOW: 4}


class BreachError(Exception):
    """A connection error (RFC 9113 5.4.1): send GOAWAY with `code` and close."""

    def __init__(self, code: int, why: str) -> None:
        super().__init__(why)
        self.code = code
        self.why = why


class Limits:
    """Limits on what the peer may send."""

    __slots__ = ("block_bytes", "continuations", "entries", "fields", "head_bytes", "streams")

    def __init__(
        self, streams: int, head_bytes: int, fields: int, block_bytes: int, entries: int
    ) -> None:
        self.streams = streams  # concurrent streams
        self.head_bytes = head_bytes  # Exceeding this or `fields` rejects only the message.
        self.fields = fields
        self.block_bytes = block_bytes  # A larger compressed block is a connection error.
        self.entries = entries  # More HPACK entries in one block also end the connection.
        self.continuations = max(8, 2 * block_bytes // FRAME_BYTES_MAX)


class Connection(Sender):
    """An HTTP/2 endpoint. Adds the handling of received frames to `Sender`."""

    __slots__ = ("_block_flags", "_block_frames", "_block_of", "_block_size", "_decoder",
                 "_greeted", "_judged", "_length", "_limits", "_partial", "_preface")  # fmt: skip

    def __init__(
        self, settings: Mapping[int, int], limits: Limits, promises: Promises, *, server: bool
    ) -> None:
        super().__init__(settings, promises, server=server)
        self._limits = limits
        self._decoder = Decoder(limits.head_bytes, limits.fields, limits.entries)
        self._greeted = False
        self._preface = PREFACE if server else b""  # the client preface, until it is received
        self._partial = b""  # an incomplete frame
        self._block_frames = 0  # frames so far in a header block that awaits CONTINUATION
        self._block_of = self._block_size = 0
        self._block_flags = 0
        # the last valid request, to skip revalidation
        self._judged: tuple[Field, ...] | None = None
        self._length = UNKNOWN  # that request's Content-Length

    @property
    def reads_head(self) -> bool:
        """Whether a header block is incomplete and awaits a CONTINUATION frame."""
        return self._block_of != 0

    @property
    def held(self) -> int:
        """The bytes of memory in queued bodies, unwritten frames and incomplete input."""
        return self._queues_held + self.backlog + len(self._partial) + self._decoder.held

    def discard(self) -> None:
        """Close, and free all that `held` counts. No further frame is sent or received."""
        self._closed = True
        for stream in self.streams.values():
            stream.queue.clear()
            stream.trailers = None
            stream.queued = stream.held = 0
        self._ready.clear()
        self._decoder.discard()
        self._out, self._partial = [], b""
        self.queued = self._queues_held = self._out_size = self._block_of = 0

    # Receiving frames.

    def receive_data(self, data: bytes) -> int:
        """
        Process received bytes and return the number of complete frames.

        A connection error is not raised: it queues GOAWAY and a `ConnectionClosed` event.
        """
        if self._closed:
            return 0
        if self._partial:
            data = self._partial + data
        count = at = 0
        try:
            if self._preface:
                at = self._take_preface(data)
            while len(data) - at >= 9 and not self._preface:
                high, low, kind, flags, number = FRAME.unpack_from(data, at)
                end = at + 9 + (high << 16 | low)
                if end - at > 9 + FRAME_BYTES_MAX:
                    raise BreachError(ErrorCode.FRAME_SIZE_ERROR, "the HTTP/2 frame is too large")
                if end > len(data):
                    break
                self._take(kind, flags, number & WINDOW_MAX, data[at + 9 : end])
                at = end
                count += 1
                if len(self._out) > UNWRITTEN_MAX:
                    raise BreachError(
                        ErrorCode.ENHANCE_YOUR_CALM,
                        "too many received HTTP/2 frames are waiting to be processed",
                    )
        except BreachError as breach:
            self._fail(breach.code, breach.why)
            return count
        self._partial = data[at:]
        return count

    def events(self) -> list[Event]:
        """Return and clear the events since the last call."""
        events = self._events
        if events:
            self._events = []
        return events

    def _take_preface(self, data: bytes) -> int:
        if not data.startswith(PREFACE[: len(data)]):
            raise BreachError(ErrorCode.PROTOCOL_ERROR, "invalid HTTP/2 connection preface")
        if len(data) < len(PREFACE):
            return 0
        self._preface = b""
        return len(PREFACE)

    def _take(self, kind: int, flags: int, number: int, payload: bytes) -> None:
        if self._block_of and (kind != MORE or number != self._block_of):
            raise BreachError(
                ErrorCode.PROTOCOL_ERROR, "another frame interrupted an HTTP/2 header block"
            )
        if kind == HEADERS:
            self._take_headers(flags, number, payload)
        elif kind == DATA:
            self._take_data(flags, number, payload)
        elif not self._greeted and kind != SETTINGS:
            raise BreachError(ErrorCode.PROTOCOL_ERROR, "the first HTTP/2 frame must be SETTINGS")
        elif kind == WINDOW and len(payload) == 4:
            self._take_window(number, int.from_bytes(payload, "big") & WINDOW_MAX)
        elif kind == SETTINGS:
            self._take_settings(flags, number, payload)
        elif kind == MORE:
            self._take_more(flags, payload)
        elif kind <= WINDOW:
            self._take_rare(kind, flags, number, payload)
        else:
            self._mind_odd()  # Unknown frame types are ignored (RFC 9113 5.5).

    def _mind_odd(self) -> None:
        """Count a frame that makes no progress. More than `ODD_MAX` are a connection error."""
        self._odd += 1
        if self._odd > ODD_MAX:
            raise BreachError(
                ErrorCode.ENHANCE_YOUR_CALM, "too many HTTP/2 frames that make no progress"
            )

    def _take_data(self, flags: int, number: int, payload: bytes) -> None:
        self.room -= len(payload)
        if self.room < 0:
            raise BreachError(
                ErrorCode.FLOW_CONTROL_ERROR, "DATA exceeds the connection's flow-control window"
            )
        stream = self.streams.get(number)
        if stream is None or stream.whole:
            self._misplaced(number, stream, empty=not payload)
            self.open_up()
            return
        stream.room -= len(payload)
        self._invited -= len(payload)
        if flags & PADDED:
            payload = _unpadded(payload)
        stream.came += len(payload)
        stream.whole = flags & END_STREAM != 0
        if stream.room < 0:
            self._refuse(
                stream,
                ErrorCode.FLOW_CONTROL_ERROR,
                "DATA exceeds the stream's flow-control window",
            )
        elif not stream.began:
            self._refuse(stream, ErrorCode.PROTOCOL_ERROR, "DATA before HEADERS")
        elif stream.lacks():
            self._refuse(
                stream, ErrorCode.PROTOCOL_ERROR, "the body length does not match Content-Length"
            )
        else:
            if payload:
                self._odd = min(self._odd, 0)
                stream.unread += len(payload)
                self.unread += len(payload)
            elif not stream.whole:
                self._mind_odd()
                self._invite(stream, at_least=stream.size // 4)  # Padding also uses up the window.
                self.open_up()
            self._deliver(stream, payload)
            if stream.whole and stream.ended:
                self._close(stream, 0)

    def _deliver(self, stream: Stream, payload: bytes) -> None:
        """Emit `DataReceived`, merging consecutive frames of one stream into one event."""
        before = self._events[-1] if self._events else None
        if isinstance(before, DataReceived) and before.stream_id == stream.id:
            before.pieces.append(payload)
            before.end_stream = stream.whole
        else:
            self._events.append(DataReceived(stream.id, payload, stream.whole))

    def _misplaced(self, number: int, stream: Stream | None, *, empty: bool) -> None:
        """Handle DATA on a stream that is idle, half-closed (remote) or closed."""
        if stream is not None:
            self._refuse(stream, ErrorCode.STREAM_CLOSED, "DATA after the end of the stream")
        elif self._is_idle(number):
            raise BreachError(
                ErrorCode.PROTOCOL_ERROR,
                "received a frame for an HTTP/2 stream that was never opened",
            )
        elif not self._gone.get(number, True):
            self._mind_odd()
            self._frame(RESET, 0, number, ErrorCode.STREAM_CLOSED.to_bytes(4, "big"))
        elif empty:
            self._mind_odd()

    def _is_idle(self, number: int) -> bool:
        return not number or number > (self._last if self._server else self._next - 2)

    def _take_headers(self, flags: int, number: int, payload: bytes) -> None:
        if number % 2 == 0 or not self._greeted:
            raise BreachError(
                ErrorCode.PROTOCOL_ERROR, "a HEADERS frame is not allowed on this HTTP/2 stream"
            )
        on_itself = False
        if flags & PADDED:
            payload = _unpadded(payload)
        if flags & PRIORITIZED:
            if len(payload) < 5:
                raise BreachError(
                    ErrorCode.FRAME_SIZE_ERROR,
                    "an HTTP/2 HEADERS frame is too short for its priority fields",
                )
            on_itself = int.from_bytes(payload[:4], "big") & WINDOW_MAX == number
            payload = payload[5:]
        ends = flags & END_STREAM != 0
        if flags & END_HEADERS:
            self._take_block(number, payload, ends=ends)
            if on_itself and (stream := self.streams.get(number)) is not None:
                self._refuse(stream, ErrorCode.PROTOCOL_ERROR, "invalid HTTP/2 stream priority")
        else:
            self._block_of, self._block_flags = number, flags
            self._block_frames, self._block_size = 1, len(payload)
            self._take_fragment(payload)

    def _take_more(self, flags: int, payload: bytes) -> None:
        if not self._block_of:
            raise BreachError(
                ErrorCode.PROTOCOL_ERROR, "CONTINUATION without a preceding HEADERS frame"
            )
        self._block_frames += 1
        self._block_size += len(payload)
        limits = self._limits
        if self._block_size > limits.block_bytes or self._block_frames > limits.continuations:
            raise BreachError(ErrorCode.ENHANCE_YOUR_CALM, "the HTTP/2 header block is too long")
        if flags & END_HEADERS:
            number, self._block_of = self._block_of, 0
            self._take_block(number, payload, ends=self._block_flags & END_STREAM != 0)
        else:
            self._take_fragment(payload)

    def _take_fragment(self, payload: bytes) -> None:
        try:
            self._decoder.feed(payload)
        except HpackError as error:
            raise BreachError(ErrorCode.COMPRESSION_ERROR, str(error)) from None

    def _take_block(self, number: int, block: bytes, *, ends: bool) -> None:
        try:
            fields = self._decoder.decode(block)
        except HpackError as error:
            raise BreachError(ErrorCode.COMPRESSION_ERROR, str(error)) from None
        stream = self.streams.get(number)
        if stream is None:
            if not self._server or number <= self._last:
                self._take_late_head(number)
            else:
                self._open(number, fields, ends=ends)
            return
        if stream.whole:
            self._refuse(stream, ErrorCode.STREAM_CLOSED, "HEADERS after the end of the stream")
            return
        stream.whole = ends
        try:
            if fields is None:
                raise ValueError(f"the headers are larger than {self._limits.head_bytes} bytes")
            if stream.began:
                self._take_trailers(stream, fields)
            else:
                self._take_response(stream, fields)
        except ValueError as wrong:
            self._refuse(stream, ErrorCode.PROTOCOL_ERROR, str(wrong))
            return
        if ends and stream.ended:
            self._close(stream, 0)

    def _take_late_head(self, number: int) -> None:
        """Handle HEADERS on a stream that is not open. The frame may have crossed a RST_STREAM."""
        if self._is_idle(number) or (number not in self._gone and len(self._gone) < GONE_MAX):
            raise BreachError(ErrorCode.PROTOCOL_ERROR, "an HTTP/2 stream ID is out of order")
        if not self._gone.get(number, True):
            raise BreachError(ErrorCode.STREAM_CLOSED, "received HEADERS on a closed HTTP/2 stream")
        self._mind_odd()

    def _open(self, number: int, fields: tuple[Field, ...] | None, *, ends: bool) -> None:
        """Open a stream for a client's request, or reset it if it is refused or malformed."""
        self._last = number
        if number > self._last_taken or len(self.streams) >= self._limits.streams:
            self._turn_away(number, ErrorCode.REFUSED_STREAM)
            return
        stream = Stream(number, self._first_sends, whole=ends)
        stream.began = True
        if fields is not None:
            try:
                if fields is not self._judged:
                    self._length = request_length(fields)
                    # Only a repeatable block is worth retaining.
                    self._judged = self._decoder.repeated
                stream.expected = self._length
                if ends and stream.lacks():
                    raise ValueError("Content-Length is set, but there is no body")
            except ValueError:
                self._turn_away(number, ErrorCode.PROTOCOL_ERROR)
                return
        self._odd = min(self._odd, 0)
        self._invited += stream.room
        self.streams[number] = stream
        self._events.append(RequestReceived(number, fields, ends))

    def _turn_away(self, number: int, code: int) -> None:
        """Reset a new stream without reporting it to the owner."""
        self._mind_odd()
        self._remember(number, cut=True)
        self._frame(RESET, 0, number, code.to_bytes(4, "big"))

    def _take_trailers(self, stream: Stream, fields: tuple[Field, ...]) -> None:
        check_trailers(fields)
        if not stream.whole:
            raise ValueError("the HTTP/2 trailers lack the END_STREAM flag")
        if stream.lacks():
            raise ValueError("the body length does not match Content-Length")
        self._events.append(TrailersReceived(stream.id, fields))

    def _take_response(self, stream: Stream, fields: tuple[Field, ...]) -> None:
        status, length = response_length(fields)
        if status[:1] == b"1":
            if stream.whole:
                raise ValueError("an interim (1xx) response must not end the HTTP/2 stream")
            self._events.append(InformationalResponseReceived(stream.id, fields))
            return
        stream.began = True
        self._odd = min(self._odd, 0)
        stream.expected = 0 if stream.is_head else length
        if stream.whole and stream.lacks():
            raise ValueError("Content-Length is set, but there is no body")
        self._events.append(ResponseReceived(stream.id, fields, stream.whole))

    def _take_window(self, number: int, more: int) -> None:
        stream = self.streams.get(number)
        if not number:
            if not more:
                raise BreachError(
                    ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE with an increment of zero"
                )
            self.sends += more
            if self.sends > WINDOW_MAX:
                raise BreachError(
                    ErrorCode.FLOW_CONTROL_ERROR,
                    "the HTTP/2 flow-control window exceeds its maximum",
                )
        elif stream is not None:
            stream.sends += more
            if not more:
                self._refuse(
                    stream, ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE with an increment of zero"
                )
            elif stream.sends > WINDOW_MAX:
                self._refuse(
                    stream,
                    ErrorCode.FLOW_CONTROL_ERROR,
                    "the HTTP/2 flow-control window exceeds its maximum",
                )
            elif stream.queued and stream.sends > 0:
                self._ready[number] = stream
        elif self._is_idle(number):
            raise BreachError(
                ErrorCode.PROTOCOL_ERROR,
                "received a frame for an HTTP/2 stream that was never opened",
            )
        self._mind_odd()  # Sending DATA earns credit for these: see `_send_frame`.

    def _take_settings(self, flags: int, number: int, payload: bytes) -> None:
        if number:
            raise BreachError(
                ErrorCode.PROTOCOL_ERROR, "an HTTP/2 SETTINGS frame has a nonzero stream ID"
            )
        if len(payload) % 6 or (flags & ACK and payload):
            raise BreachError(
                ErrorCode.FRAME_SIZE_ERROR, "an HTTP/2 SETTINGS frame has an invalid length"
            )
        if flags & ACK:
            self._mind_odd()
            self._events.append(SettingsAcknowledged())
            return
        if len(payload) > 6 * SETTINGS_MAX:
            raise BreachError(
                ErrorCode.ENHANCE_YOUR_CALM, "too many SETTINGS parameters in an HTTP/2 frame"
            )
        said = list(struct.iter_unpack("!HI", payload))
        for key, value in said:
            if key == Setting.HEADER_TABLE_SIZE:  # Every value counts, even if overridden later.
                self._encoder.resize(value)
        settings: dict[int, int] = dict(said)
        for key, value in settings.items():
            self._adopt(key, value)
        self._greeted = True
        self._events.append(SettingsReceived(settings))
        self._acknowledge(SETTINGS, b"")

    def _adopt(self, key: int, value: int) -> None:
        if key == Setting.INITIAL_WINDOW_SIZE:
            if value > WINDOW_MAX:
                raise BreachError(
                    ErrorCode.FLOW_CONTROL_ERROR,
                    "the HTTP/2 flow-control window exceeds its maximum",
                )
            more, self._first_sends = value - self._first_sends, value
            for stream in tuple(self.streams.values()):
                stream.sends += more
                if stream.sends > WINDOW_MAX:
                    raise BreachError(
                        ErrorCode.FLOW_CONTROL_ERROR,
                        "the HTTP/2 flow-control window exceeds its maximum",
                    )
                if stream.queued and stream.sends > 0:
                    self._ready[stream.id] = stream
        elif (key == Setting.ENABLE_PUSH and value > 1) or (
            key == Setting.MAX_FRAME_SIZE and not FRAME_BYTES_MAX <= value < 2**24
        ):
            raise BreachError(ErrorCode.PROTOCOL_ERROR, "invalid HTTP/2 SETTINGS value")

    def _acknowledge(self, kind: int, payload: bytes) -> None:
        self._acks += 1
        if self._acks > ACKNOWLEDGEMENTS_MAX:
            raise BreachError(
                ErrorCode.ENHANCE_YOUR_CALM,
                "the HTTP/2 peer is not reading the acknowledgements of its frames",
            )
        self._frame(kind, ACK, 0, payload)

    def _take_rare(self, kind: int, flags: int, number: int, payload: bytes) -> None:
        if len(payload) != _SIZES.get(kind, len(payload)):
            if kind != PRIORITY:
                raise BreachError(ErrorCode.FRAME_SIZE_ERROR, "invalid HTTP/2 frame length")
            self._turn_away_or_refuse(number, ErrorCode.FRAME_SIZE_ERROR)
        elif (kind in (PRIORITY, RESET)) is not (number != 0) or kind == PUSH:
            raise BreachError(
                ErrorCode.PROTOCOL_ERROR, "the HTTP/2 frame type is not allowed on this stream"
            )
        elif kind == PING:
            if not flags & ACK:
                self._events.append(PingReceived())
                self._acknowledge(PING, payload)
        elif kind == GOAWAY:
            self._take_goodbye(payload)
        elif kind == RESET:
            self._take_reset(number, int.from_bytes(payload, "big"))
        else:
            self._mind_odd()
            if int.from_bytes(payload[:4], "big") & WINDOW_MAX == number:
                self._turn_away_or_refuse(number, ErrorCode.PROTOCOL_ERROR)

    def _turn_away_or_refuse(self, number: int, code: int) -> None:
        """Handle an invalid PRIORITY frame. On an idle stream it is a connection error."""
        if (stream := self.streams.get(number)) is not None:
            self._refuse(stream, code, "invalid HTTP/2 stream priority")
        elif self._is_idle(number):
            raise BreachError(code, "invalid HTTP/2 stream priority")

    def _take_reset(self, number: int, code: int) -> None:
        stream = self.streams.get(number)
        if stream is not None:
            stream.whole = True
            self._close(stream, code or (0 if stream.ended else ErrorCode.CANCEL))
        elif self._is_idle(number):
            raise BreachError(
                ErrorCode.PROTOCOL_ERROR,
                "received a frame for an HTTP/2 stream that was never opened",
            )
        else:
            self._mind_odd()

    def _take_goodbye(self, payload: bytes) -> None:
        if len(payload) < 8:
            raise BreachError(ErrorCode.FRAME_SIZE_ERROR, "invalid HTTP/2 frame length")
        self._mind_odd()
        last, code = struct.unpack_from("!II", payload)
        self._leaves = True
        self._events.append(GoAwayReceived(last & WINDOW_MAX, code))
        if not self._server:
            for stream in tuple(self.streams.values()):
                if stream.id > last & WINDOW_MAX:
                    # Some servers still respond on such a stream, so ignore its late frames.
                    self._close(stream, ErrorCode.REFUSED_STREAM, cut=True)
        if not self.streams:
            self._rest()

    def _refuse(self, stream: Stream, code: int, why: str) -> None:
        """Handle a stream error (RFC 9113 5.4.2) by sending RST_STREAM."""
        self._mind_odd()
        self._cut(stream, code, why)

    def _fail(self, code: int, why: str) -> None:
        """Handle a connection error (RFC 9113 5.4.1) by sending GOAWAY and closing."""
        if not self._closed:
            self._say_goodbye(self._last, code, why)
            self._closed = True
            self._events.append(ConnectionClosed(code, why))


def _unpadded(payload: bytes) -> bytes:
    if not payload or payload[0] >= len(payload):
        raise BreachError(ErrorCode.PROTOCOL_ERROR, "the padding is longer than its HTTP/2 frame")
    return payload[1 : len(payload) - payload[0]]
