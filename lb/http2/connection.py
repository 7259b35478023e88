"""
The HTTP/2 connection state machine (RFC 9113), without I/O.

The owner passes received bytes to `receive_data`, handles `events`, and writes `data_to_send`. A
malformed message is a stream error and leaves other streams unaffected. A connection error is
reserved for floods and for faults that make the following bytes impossible to interpret.

A connection to a backend or from a trusted proxy is *shared* by many clients. Whatever its peer sends
on a stream may be the doing of just one of them, so such frames hardly count as a flood.
"""

import struct
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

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
from lb.http2.fields import Headers
from lb.http2.flow_control import INITIAL_WINDOW, WindowBudget
from lb.http2.hpack import Decoder, HpackError
from lb.http2.sender import (
    ACK,
    CLOSED_STREAMS_MAX,
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    FRAME_BYTES_MAX,
    GOAWAY,
    HEADERS,
    PADDED,
    PING,
    PREFACE,
    PRIORITIZED,
    PRIORITY,
    PUSH_PROMISE,
    RST_STREAM,
    SETTINGS,
    WINDOW_MAX,
    WINDOW_UPDATE,
    Sender,
)
from lb.http2.stream import Stream, check_trailers, validate_request_headers, validate_response_headers

if TYPE_CHECKING:
    from mypy_extensions import i64

OVERHEAD_FRAMES_MAX: Final = 1000  # frames that make no progress, since the last one that did
# On a shared connection, this many frames that belong to streams count as one of those.
SHARED_FRAMES_PER_COUNT: Final = 100
# From this count, an empty DATA frame on a shared connection resets its stream. The rest of the allowance
# is for the frames that are in transit by then.
SHARED_EMPTY_DATA_MAX: Final = 10
ACKNOWLEDGEMENTS_MAX: Final = 100  # unwritten SETTINGS and PING acknowledgements
UNWRITTEN_MAX: Final = 20_000  # frame headers and payloads that wait for a peer that keeps sending
SETTINGS_MAX: Final = 32  # parameters per SETTINGS frame
STEPS_PER_STREAM: Final = 3  # The frames that an ordinary request brings in one read.
HPACK_BYTES_PER_STEP: Final = 16  # Header blocks that do not count as a request count by their size.

_PAYLOAD_SIZES: Final = {PRIORITY: 5, RST_STREAM: 4, PING: 8, WINDOW_UPDATE: 4}
_NEVER_OPENED: Final = "received a frame for an HTTP/2 stream that was never opened"
_WINDOW_TOO_LARGE: Final = "the HTTP/2 flow-control window exceeds its maximum"


class H2ConnectionError(Exception):
    """A connection error (RFC 9113 5.4.1): send GOAWAY with `code`, by default PROTOCOL_ERROR, and close."""

    def __init__(self, reason: str, code: int = ErrorCode.PROTOCOL_ERROR) -> None:
        super().__init__(reason)
        self.code = code
        self.reason = reason


class Limits:
    """Limits on what the peer may send."""

    __slots__ = ("block_bytes", "continuations", "entries", "fields", "head_bytes", "is_shared", "streams")

    def __init__(
        self, streams: int, head_bytes: int, fields: int, block_bytes: int, entries: int, *, is_shared: bool
    ) -> None:
        self.is_shared = is_shared  # The connection carries the requests of many clients.
        self.streams = streams  # concurrent streams
        self.head_bytes = head_bytes  # Exceeding this or `fields` rejects only the message.
        self.fields = fields
        self.block_bytes = block_bytes  # A larger compressed block is a connection error.
        self.entries = entries  # More HPACK entries in one block also end the connection.
        self.continuations = max(8, 2 * block_bytes // FRAME_BYTES_MAX)


class Connection(Sender):
    """An HTTP/2 endpoint. Adds the handling of received frames to `Sender`."""

    __slots__ = (
        "_block_flags",
        "_block_frames",
        "_block_size",
        "_block_stream",
        "_decoder",
        "_got_settings",
        "_limits",
        "_partial",
        "_preface",
        "_stream_frames",
        "deferred_bytes",
        "steps",
    )  # fmt: skip

    def __init__(
        self, settings: Mapping[int, int], limits: Limits, budget: WindowBudget, *, server: bool
    ) -> None:
        super().__init__(settings, budget, server=server)
        self._limits = limits
        self._decoder = Decoder(limits.head_bytes, limits.fields, limits.entries)
        self._got_settings = False
        self._preface = PREFACE if server else b""  # the client preface, until it is received
        self._partial = b""  # an incomplete frame, or the deferred frames
        self.deferred_bytes = 0  # Input that `receive_data` has left for its next call.
        self.steps = 0  # The work of its last call, in frames, less `STEPS_PER_STREAM` for each new request.
        self._block_frames = 0  # frames so far in a header block that awaits CONTINUATION
        self._block_stream = self._block_size = 0
        self._block_flags = 0
        self._stream_frames = 0  # See SHARED_FRAMES_PER_COUNT.

    @property
    def is_shared(self) -> bool:
        """Whether the connection carries the requests of many clients."""
        return self._limits.is_shared

    @property
    def awaits_continuation(self) -> bool:
        """Whether a header block is incomplete and awaits a CONTINUATION frame."""
        return self._block_stream != 0

    @property
    def buffered_bytes(self) -> int:
        """The bytes of memory in queued bodies, unwritten frames and incomplete input."""
        return (
            self._queue_memory
            + self.unwritten_frame_bytes
            + len(self._partial)
            + self._decoder.buffered_bytes
        )

    def close_and_drop_buffers(self) -> None:
        """
        Close, and free all that `buffered_bytes` counts. No further frame is sent or received.
        """
        self._closed = True
        for stream in self.streams.values():
            stream.queue.clear()
            stream.trailers = None
            stream.queued = stream.memory = 0
        self._ready.clear()
        self._decoder.drop_partial_block()
        self._out, self._partial = [], b""
        self.queued = self._queue_memory = self._out_size = self._out_copied = self._block_stream = 0

    # Receiving frames.

    def receive_data(self, data: bytes, resets_max: int = WINDOW_MAX, steps_max: int = WINDOW_MAX) -> int:
        """
        Process received bytes and return the number of complete frames.

        A connection error is not raised: it queues GOAWAY and a `ConnectionClosed` event.

        Args:
            data: The next bytes from the peer. They may be empty if `deferred_bytes` is not zero.
            resets_max: After this many streams have been reset, the next HEADERS frame and all later
                frames are deferred to the next call.
            steps_max: Once `steps` has reached this number, all further frames are deferred too.
        """
        self.deferred_bytes = self.steps = 0
        if self._closed:
            return 0
        self._reset_count = 0
        if self._partial:
            data = self._partial + data
        count = 0
        at: i64 = 0
        try:
            if self._preface:
                at = self._read_preface(data)
            while len(data) - at >= 9 and not self._preface:
                end = at + 9 + (_read_uint16(data, at) << 8 | data[at + 2])
                if end - at > 9 + FRAME_BYTES_MAX:
                    raise H2ConnectionError("the HTTP/2 frame is too large", ErrorCode.FRAME_SIZE_ERROR)
                if end > len(data):
                    break
                if self.steps >= steps_max or (self._reset_count >= resets_max and data[at + 3] == HEADERS):
                    self.deferred_bytes = len(data) - at
                    break
                self._dispatch_frame(
                    data[at + 3], data[at + 4], _read_uint31(data, at + 5), data[at + 9 : end]
                )
                at = end
                count += 1
                self.steps += 1
                if len(self._out) > UNWRITTEN_MAX:
                    raise H2ConnectionError(
                        "too many received HTTP/2 frames are waiting to be processed",
                        ErrorCode.ENHANCE_YOUR_CALM,
                    )
        except H2ConnectionError as error:
            self._fail_connection(error.code, error.reason)
            return count
        self._partial = data[at:]
        return count

    def events(self) -> list[Event]:
        """Return and clear the events since the last call."""
        events = self._events
        if events:
            self._events = []
        return events

    def _read_preface(self, data: bytes) -> int:
        if not data.startswith(PREFACE[: len(data)]):
            raise H2ConnectionError("invalid HTTP/2 connection preface")
        if len(data) < len(PREFACE):
            return 0
        self._preface = b""
        return len(PREFACE)

    def _dispatch_frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        if self._block_stream and (kind != CONTINUATION or stream_id != self._block_stream):
            raise H2ConnectionError("another frame interrupted an HTTP/2 header block")
        if kind == HEADERS:
            self._on_headers(flags, stream_id, payload)
        elif kind == DATA:
            self._on_data(flags, stream_id, payload)
        elif not self._got_settings and kind != SETTINGS:
            raise H2ConnectionError("the first HTTP/2 frame must be SETTINGS")
        elif kind == WINDOW_UPDATE and len(payload) == 4:
            self._on_window_update(stream_id, _read_uint31(payload, 0))
        elif kind == SETTINGS:
            self._on_settings(flags, stream_id, payload)
        elif kind == CONTINUATION:
            self._on_continuation(flags, payload)
        elif kind <= WINDOW_UPDATE:
            self._on_control_frame(kind, flags, stream_id, payload)
        else:
            self._count_no_progress_frame()  # Unknown frame types are ignored (RFC 9113 5.5).

    def _count_no_progress_frame(self) -> None:
        """
        Count a frame that makes no progress. More than `OVERHEAD_FRAMES_MAX` are a connection
        error.
        """
        self._overhead_frames += 1
        if self._overhead_frames > OVERHEAD_FRAMES_MAX:
            raise H2ConnectionError(
                "too many HTTP/2 frames that make no progress", ErrorCode.ENHANCE_YOUR_CALM
            )

    def _count_stream_frame(self) -> None:
        """Count a frame that makes no progress, and that a single request may have caused."""
        self._stream_frames += 1
        if not self._limits.is_shared or self._stream_frames >= SHARED_FRAMES_PER_COUNT:
            self._stream_frames = 0
            self._count_no_progress_frame()

    def _on_data(self, flags: int, stream_id: int, payload: bytes) -> None:
        self.recv_window -= len(payload)
        if self.recv_window < 0:
            raise H2ConnectionError(
                "DATA exceeds the connection's flow-control window", ErrorCode.FLOW_CONTROL_ERROR
            )
        stream = self.find_stream(stream_id)
        if stream is None or stream.remote_closed:
            self._on_data_for_closed_stream(stream_id, stream, len(payload))
            self.update_connection_window()
            return
        stream.recv_window -= len(payload)
        self._stream_windows -= len(payload)
        if flags & PADDED:
            payload = _strip_padding(payload)
        stream.received += len(payload)
        stream.remote_closed = flags & END_STREAM != 0
        if stream.recv_window < 0:
            code, reason = ErrorCode.FLOW_CONTROL_ERROR, "DATA exceeds the stream's flow-control window"
        elif not stream.got_headers:
            code, reason = ErrorCode.PROTOCOL_ERROR, "DATA before HEADERS"
        elif stream.length_mismatch():
            code, reason = ErrorCode.PROTOCOL_ERROR, "the body length does not match Content-Length"
        elif not (payload or stream.remote_closed) and self._has_too_many_empty_frames():
            code, reason = ErrorCode.ENHANCE_YOUR_CALM, "too many empty DATA frames"
        else:
            self._accept_data(stream, payload)
            return
        self._fail_stream(stream, code, reason)
        self.update_connection_window()  # The other streams need the credit of the discarded frame.

    def _accept_data(self, stream: Stream, payload: bytes) -> None:
        if payload:
            self._overhead_frames = min(self._overhead_frames, 0)
            stream.unread += len(payload)
            self.unread += len(payload)
        elif not stream.remote_closed:
            self._count_stream_frame()
            # Padding also uses up the window.
            self._update_stream_window(stream, at_least=stream.target_window // 4)
            self.update_connection_window()
        self._emit_data(stream, payload)
        if stream.remote_closed and stream.local_closed:
            self._close_stream(stream, 0)

    def _has_too_many_empty_frames(self) -> bool:
        return self._limits.is_shared and self._overhead_frames >= SHARED_EMPTY_DATA_MAX

    def _emit_data(self, stream: Stream, payload: bytes) -> None:
        """Emit `DataReceived`, merging consecutive frames of one stream into one event."""
        previous = self._events[-1] if self._events else None
        if isinstance(previous, DataReceived) and previous.stream_id == stream.id:
            previous.pieces.append(payload)
            previous.end_stream = stream.remote_closed
        else:
            self._events.append(DataReceived(stream.id, payload, stream.remote_closed))

    def _on_data_for_closed_stream(self, stream_id: int, stream: Stream | None, size: int) -> None:
        """Handle DATA on a stream that is idle, half-closed (remote) or closed."""
        if stream is not None:
            self._fail_stream(stream, ErrorCode.STREAM_CLOSED, "DATA after the end of the stream")
        elif self._is_idle_stream(stream_id):
            raise H2ConnectionError(_NEVER_OPENED)
        elif not self._closed_streams.get(stream_id, True):
            self._count_stream_frame()
            self._write_frame(RST_STREAM, 0, stream_id, ErrorCode.STREAM_CLOSED.to_bytes(4, "big"))
        elif 0 < size <= self._discard_credit:
            self._discard_credit -= size
        else:
            self._count_stream_frame()

    def _is_idle_stream(self, stream_id: int) -> bool:
        return not stream_id or stream_id > (self._last_peer_id if self._server else self._next_id - 2)

    def _on_headers(self, flags: int, stream_id: int, payload: bytes) -> None:
        if stream_id % 2 == 0 or not self._got_settings:
            raise H2ConnectionError("a HEADERS frame is not allowed on this HTTP/2 stream")
        self_dependent = False
        if flags & PADDED:
            payload = _strip_padding(payload)
        if flags & PRIORITIZED:
            if len(payload) < 5:
                raise H2ConnectionError(
                    "an HTTP/2 HEADERS frame is too short for its priority fields", ErrorCode.FRAME_SIZE_ERROR
                )
            self_dependent = _read_uint31(payload, 0) == stream_id
            payload = payload[5:]
        ends = flags & END_STREAM != 0
        if flags & END_HEADERS:
            self._on_header_block(stream_id, payload, ends=ends)
            if self_dependent and (stream := self.streams.get(stream_id)) is not None:
                self._fail_stream(stream, ErrorCode.PROTOCOL_ERROR, "invalid HTTP/2 stream priority")
        else:
            self._block_stream, self._block_flags = stream_id, flags
            self._block_frames, self._block_size = 1, len(payload)
            self._decode_header_fragment(payload)

    def _on_continuation(self, flags: int, payload: bytes) -> None:
        if not self._block_stream:
            raise H2ConnectionError("CONTINUATION without a preceding HEADERS frame")
        self._block_frames += 1
        self._block_size += len(payload)
        limits = self._limits
        if self._block_size > limits.block_bytes or self._block_frames > limits.continuations:
            raise H2ConnectionError("the HTTP/2 header block is too long", ErrorCode.ENHANCE_YOUR_CALM)
        if flags & END_HEADERS:
            stream_id, self._block_stream = self._block_stream, 0
            self._on_header_block(stream_id, payload, ends=self._block_flags & END_STREAM != 0)
        else:
            self._decode_header_fragment(payload)

    def _decode_header_fragment(self, payload: bytes) -> None:
        self.steps += len(payload) // HPACK_BYTES_PER_STEP
        try:
            self._decoder.feed(payload)
        except HpackError as error:
            raise H2ConnectionError(str(error), ErrorCode.COMPRESSION_ERROR) from None

    def _on_header_block(self, stream_id: int, block: bytes, *, ends: bool) -> None:
        try:
            fields = self._decoder.decode(block)
        except HpackError as error:
            raise H2ConnectionError(str(error), ErrorCode.COMPRESSION_ERROR) from None
        stream = self.find_stream(stream_id)
        if stream is None:
            if not self._server or stream_id <= self._last_peer_id:
                self._on_closed_stream_headers(stream_id)
            else:
                self._open_stream(stream_id, fields, ends=ends)
            if (opened := self.streams.get(stream_id)) is None:
                self.steps += len(block) // HPACK_BYTES_PER_STEP
            else:
                opened.block_bytes = len(block)
            return
        stream.block_bytes += len(block)
        if stream.remote_closed:
            self._fail_stream(stream, ErrorCode.STREAM_CLOSED, "HEADERS after the end of the stream")
            return
        stream.remote_closed = ends
        try:
            if fields is None:
                raise ValueError(f"the headers are larger than {self._limits.head_bytes} bytes")
            if stream.got_headers:
                self._on_trailers(stream, fields)
            else:
                self._on_response_headers(stream, fields)
        except ValueError as problem:
            self._fail_stream(stream, ErrorCode.PROTOCOL_ERROR, str(problem))
            return
        if ends and stream.local_closed:
            self._close_stream(stream, 0)

    def _on_closed_stream_headers(self, stream_id: int) -> None:
        """Handle HEADERS on a stream that is not open. The frame may have crossed a RST_STREAM."""
        if self._is_idle_stream(stream_id) or (
            stream_id not in self._closed_streams and len(self._closed_streams) < CLOSED_STREAMS_MAX
        ):
            raise H2ConnectionError("an HTTP/2 stream ID is out of order")
        if not self._closed_streams.get(stream_id, True) and not self._limits.is_shared:
            raise H2ConnectionError("received HEADERS on a closed HTTP/2 stream", ErrorCode.STREAM_CLOSED)
        self._count_stream_frame()

    def _open_stream(self, stream_id: int, fields: Headers | None, *, ends: bool) -> None:
        """Open a stream for a client's request, or reset it if it is refused or malformed."""
        self._last_peer_id = stream_id
        if stream_id > self._last_accepted_id or len(self.streams) >= self._limits.streams:
            self._reject_new_stream(stream_id, ErrorCode.REFUSED_STREAM)
            return
        stream = Stream(stream_id, self._initial_window, remote_closed=ends)
        stream.got_headers = True
        if fields is not None:
            try:
                stream.expected = validate_request_headers(fields)
                if ends and stream.length_mismatch():
                    raise ValueError("Content-Length is set, but there is no body")
            except ValueError:
                self._reject_new_stream(stream_id, ErrorCode.PROTOCOL_ERROR)
                return
        self._overhead_frames = min(self._overhead_frames, 0)
        self._stream_windows += stream.recv_window
        self.streams[stream_id] = stream
        self.steps -= STEPS_PER_STREAM
        self._events.append(RequestReceived(stream_id, fields, ends))

    def _reject_new_stream(self, stream_id: int, code: int) -> None:
        """Reset a new stream without reporting it to the owner."""
        if self._limits.is_shared and code == ErrorCode.PROTOCOL_ERROR:
            # A proxy passes on any number of requests that only we find malformed.
            self._overhead_frames = min(self._overhead_frames, 0)
        else:
            self._count_stream_frame()
        self._discard_credit += INITIAL_WINDOW
        self._remember_closed_stream(stream_id, aborted=True)
        self._write_reset(stream_id, code)

    def _on_trailers(self, stream: Stream, fields: Headers) -> None:
        check_trailers(fields)
        if not stream.remote_closed:
            raise ValueError("the HTTP/2 trailers lack the END_STREAM flag")
        if stream.length_mismatch():
            raise ValueError("the body length does not match Content-Length")
        self._events.append(TrailersReceived(stream.id, fields))

    def _on_response_headers(self, stream: Stream, fields: Headers) -> None:
        status, length = validate_response_headers(fields)
        if status.startswith(b"1"):
            if stream.remote_closed:
                raise ValueError("an interim (1xx) response must not end the HTTP/2 stream")
            self._events.append(InformationalResponseReceived(stream.id, fields))
            return
        stream.got_headers = True
        self._overhead_frames = min(self._overhead_frames, 0)
        stream.expected = 0 if stream.is_head else length
        if stream.remote_closed and stream.length_mismatch():
            raise ValueError("Content-Length is set, but there is no body")
        self._events.append(ResponseReceived(stream.id, fields, stream.remote_closed))

    def _on_window_update(self, stream_id: int, increment: int) -> None:
        stream = self.find_stream(stream_id)
        if not stream_id:
            if not increment:
                raise H2ConnectionError("WINDOW_UPDATE with an increment of zero")
            self.send_window += increment
            if self.send_window > WINDOW_MAX:
                raise H2ConnectionError(_WINDOW_TOO_LARGE, ErrorCode.FLOW_CONTROL_ERROR)
        elif stream is not None:
            stream.send_window += increment
            if not increment:
                self._fail_stream(stream, ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE with an increment of zero")
            elif stream.send_window > WINDOW_MAX:
                self._fail_stream(stream, ErrorCode.FLOW_CONTROL_ERROR, _WINDOW_TOO_LARGE)
            elif stream.queued and stream.send_window > 0:
                self._ready[stream_id] = stream
        elif self._is_idle_stream(stream_id):
            raise H2ConnectionError(_NEVER_OPENED)
        self._count_stream_frame()  # Sending DATA earns credit for these: see `_send_data_frame`.

    def _on_settings(self, flags: int, stream_id: int, payload: bytes) -> None:
        if stream_id:
            raise H2ConnectionError("an HTTP/2 SETTINGS frame has a nonzero stream ID")
        if len(payload) % 6 or (flags & ACK and payload):
            raise H2ConnectionError(
                "an HTTP/2 SETTINGS frame has an invalid length", ErrorCode.FRAME_SIZE_ERROR
            )
        if flags & ACK:
            self._count_no_progress_frame()
            self._events.append(SettingsAcknowledged())
            return
        if len(payload) > 6 * SETTINGS_MAX:
            raise H2ConnectionError(
                "too many SETTINGS parameters in an HTTP/2 frame", ErrorCode.ENHANCE_YOUR_CALM
            )
        pairs = list(struct.iter_unpack("!HI", payload))
        for key, value in pairs:
            if key == Setting.HEADER_TABLE_SIZE:  # Every value counts, even if overridden later.
                self._encoder.set_max_table_size(value)
        settings: dict[int, int] = dict(pairs)
        for key, value in settings.items():
            self._apply_setting(key, value)
        self._got_settings = True
        self._events.append(SettingsReceived(settings))
        self._send_ack(SETTINGS, b"")

    def _apply_setting(self, key: int, value: int) -> None:
        if key == Setting.INITIAL_WINDOW_SIZE:
            if value > WINDOW_MAX:
                raise H2ConnectionError(_WINDOW_TOO_LARGE, ErrorCode.FLOW_CONTROL_ERROR)
            increment, self._initial_window = value - self._initial_window, value
            for stream in tuple(self.streams.values()):
                stream.send_window += increment
                if stream.send_window > WINDOW_MAX:
                    raise H2ConnectionError(_WINDOW_TOO_LARGE, ErrorCode.FLOW_CONTROL_ERROR)
                if stream.queued and stream.send_window > 0:
                    self._ready[stream.id] = stream
        elif (key == Setting.ENABLE_PUSH and value > 1) or (
            key == Setting.MAX_FRAME_SIZE and not FRAME_BYTES_MAX <= value < 2**24
        ):
            raise H2ConnectionError("invalid HTTP/2 SETTINGS value")

    def _send_ack(self, kind: int, payload: bytes) -> None:
        self._acks += 1
        if self._acks > ACKNOWLEDGEMENTS_MAX:
            raise H2ConnectionError(
                "the HTTP/2 peer is not reading the acknowledgements of its frames",
                ErrorCode.ENHANCE_YOUR_CALM,
            )
        self._write_frame(kind, ACK, 0, payload)

    def _on_control_frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        if len(payload) != _PAYLOAD_SIZES.get(kind, len(payload)):
            if kind != PRIORITY:
                raise H2ConnectionError("invalid HTTP/2 frame length", ErrorCode.FRAME_SIZE_ERROR)
            self._on_invalid_priority(stream_id, ErrorCode.FRAME_SIZE_ERROR)
        elif (kind in (PRIORITY, RST_STREAM)) is not (stream_id != 0) or kind == PUSH_PROMISE:
            raise H2ConnectionError("the HTTP/2 frame type is not allowed on this stream")
        elif kind == PING:
            if not flags & ACK:
                self._events.append(PingReceived())
                self._send_ack(PING, payload)
            elif self._pings:
                self._pings -= 1
            else:
                self._count_no_progress_frame()
        elif kind == GOAWAY:
            self._on_goaway(payload)
        elif kind == RST_STREAM:
            self._on_rst_stream(stream_id, int.from_bytes(payload, "big"))
        else:
            self._count_no_progress_frame()
            if _read_uint31(payload, 0) == stream_id:
                self._on_invalid_priority(stream_id, ErrorCode.PROTOCOL_ERROR)

    def _on_invalid_priority(self, stream_id: int, code: int) -> None:
        """Handle an invalid PRIORITY frame. On an idle stream it is a connection error."""
        if (stream := self.streams.get(stream_id)) is not None:
            self._fail_stream(stream, code, "invalid HTTP/2 stream priority")
        elif self._is_idle_stream(stream_id):
            raise H2ConnectionError("invalid HTTP/2 stream priority", code)

    def _on_rst_stream(self, stream_id: int, code: int) -> None:
        stream = self.find_stream(stream_id)
        if stream is not None:
            stream.remote_closed = True
            self.steps += stream.block_bytes // HPACK_BYTES_PER_STEP  # Its request may never take a turn.
            self._close_stream(stream, code or (0 if stream.local_closed else ErrorCode.CANCEL))
        elif self._is_idle_stream(stream_id):
            raise H2ConnectionError(_NEVER_OPENED)
        else:
            self._count_stream_frame()

    def _on_goaway(self, payload: bytes) -> None:
        if len(payload) < 8:
            raise H2ConnectionError("invalid HTTP/2 frame length", ErrorCode.FRAME_SIZE_ERROR)
        self._count_no_progress_frame()
        last, code = struct.unpack_from("!II", payload)
        self._draining = True
        self._events.append(GoAwayReceived(last & WINDOW_MAX, code))
        if not self._server:
            for stream in tuple(self.streams.values()):
                if stream.id > last & WINDOW_MAX:
                    # Some servers still respond on such a stream, so ignore its late frames.
                    self._close_stream(stream, ErrorCode.REFUSED_STREAM, aborted=True)
        if not self.streams:
            self._on_last_stream_closed()

    def _fail_stream(self, stream: Stream, code: int, reason: str) -> None:
        """Handle a stream error (RFC 9113 5.4.2) by sending RST_STREAM."""
        self._count_stream_frame()
        self.steps += stream.block_bytes // HPACK_BYTES_PER_STEP
        self._abort_stream(stream, code, reason)

    def _fail_connection(self, code: int, reason: str) -> None:
        """Handle a connection error (RFC 9113 5.4.1) by sending GOAWAY and closing."""
        if not self._closed:
            self._write_goaway(self._last_peer_id, code, reason)
            self._closed = True
            self._events.append(ConnectionClosed(code, reason))


def _read_uint16(data: bytes, at: i64) -> i64:
    high: i64 = data[at]
    return high << 8 | data[at + 1]


def _read_uint31(data: bytes, at: i64) -> i64:
    """Read a stream ID or a window increment, without the reserved bit."""
    return (_read_uint16(data, at) << 16 | _read_uint16(data, at + 2)) & WINDOW_MAX


def _strip_padding(payload: bytes) -> bytes:
    if not payload or payload[0] >= len(payload):
        raise H2ConnectionError("the padding is longer than its HTTP/2 frame")
    return payload[1 : len(payload) - payload[0]]
