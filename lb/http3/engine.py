"""
Presents the streams of a QUIC connection through the interface of an HTTP/2 connection.

Both protocols have the same messages, so request validation, the sizing of receive windows and the events
are inherited. This module replaces only the frames, which the binding reads and writes.
"""

from typing import TYPE_CHECKING, Final

from lb.http2.codes import ErrorCode
from lb.http2.connection import OVERHEAD_FRAMES_MAX, SHARED_FRAMES_PER_COUNT, Connection, Limits
from lb.http2.events import SettingsReceived
from lb.http2.fields import DecodedField, Field, Headers, field_name
from lb.http2.flow_control import INITIAL_WINDOW, STREAM_WINDOW_MAX, WORKER_BUDGET, window_for_rtt
from lb.http2.memory_budget import PROGRESS_BYTES_MIN
from lb.http2.sender import WINDOW_MAX
from lb.http2.stream import Stream
from lb.http2.translate import lines_to_fields

if TYPE_CHECKING:
    from lb.net import quic

H3_NO_ERROR: Final = 0x100
H3_INTERNAL_ERROR: Final = 0x102
# The bytes by which the stream windows of one connection may grow in total. Each stream gets at most half of
# what the others have left.
WINDOW_GROWTH_MAX: Final = 2 * STREAM_WINDOW_MAX
# Even if the worker's upload buffers are full, this many waiting uploads leave credit for other requests.
WAITING_UPLOADS_MIN: Final = 16
_H3_CODES: Final[dict[int, int]] = {  # RFC 9114 A.4
    ErrorCode.NO_ERROR: H3_NO_ERROR,
    ErrorCode.INTERNAL_ERROR: H3_INTERNAL_ERROR,
    ErrorCode.ENHANCE_YOUR_CALM: 0x107,
    ErrorCode.REFUSED_STREAM: 0x10B,
    ErrorCode.CANCEL: 0x10C,
    ErrorCode.PROTOCOL_ERROR: 0x10E,
    ErrorCode.HTTP_1_1_REQUIRED: 0x110,
}


def _decode(fields: list[Field]) -> Headers:
    return [DecodedField(field_name(name), value) for name, value in fields]


class Http3Engine(Connection):
    """
    The streams of one client. A stream closes once the client has acknowledged the whole response.

    `queued` counts the body bytes that wait for a packet, and `sent` those that were acknowledged.

    Unlike in HTTP/2, request headers need the connection's credit, and a client can spend that on any stream.
    The connection's window therefore covers all that its streams may send while their backends do not read.
    """

    __slots__ = ("_quic", "close_code")

    def __init__(self, connection: quic.Connection, streams: int, *, is_shared: bool = False) -> None:
        self._quic = connection
        self.close_code = H3_NO_ERROR
        super().__init__({}, Limits(streams, 0, 0, 0, 0, is_shared=is_shared), WORKER_BUDGET, server=True)
        self.bdp = window_for_rtt(connection.round_trip_ns / 1e9)
        self._events.append(SettingsReceived({}))  # The handshake has done what the preface does.

    # Input.

    def receive_data(self, data: bytes, resets_max: int = WINDOW_MAX, steps_max: int = WINDOW_MAX) -> int:
        """Turn what the packets have brought into events. The transport has already read `data`."""
        self._dispatch()
        return 1

    def _dispatch(self) -> None:
        ignored_frames = self._quic.dispatch(self)
        if self.is_shared:  # The binding does not say which of them belong to a request.
            ignored_frames, self._stream_frames = divmod(
                self._stream_frames + ignored_frames, SHARED_FRAMES_PER_COUNT
            )
        self._overhead_frames += ignored_frames
        if self._overhead_frames > OVERHEAD_FRAMES_MAX:
            self._fail_connection(ErrorCode.ENHANCE_YOUR_CALM, "too many HTTP/3 frames that make no progress")

    def on_request(self, stream_id: int, head: list[Field] | None, ends: bool) -> None:
        self._open_stream(stream_id, None if head is None else _decode(head), ends=ends)

    def on_body(self, stream_id: int, data: bytes, trailers: list[Field] | None, ends: bool) -> None:
        size = len(data)
        self.recv_window -= size
        stream = self.find_stream(stream_id)
        if stream is None:
            self.update_connection_window()
            return
        stream.recv_window -= size
        self._stream_windows -= size
        stream.received += size
        stream.unread += size
        self.unread += size
        stream.remote_closed = ends and trailers == []
        if size:
            self._overhead_frames = 0
        if trailers is None or stream.length_mismatch():
            self._fail_stream(stream, ErrorCode.PROTOCOL_ERROR, "invalid body length or trailer size")
            return
        self._emit_data(stream, data)
        if trailers:
            stream.remote_closed = True
            try:
                self._on_trailers(stream, _decode(trailers))
            except ValueError as problem:
                self._fail_stream(stream, ErrorCode.PROTOCOL_ERROR, str(problem))

    def on_progress(self, stream_id: int, pulled: int, acked: int) -> None:
        stream = self.find_stream(stream_id)
        if stream is not None and not self._closed:
            stream.queued -= pulled
            self.queued -= pulled
            stream.sent += acked
            self.sent += acked
            self._adjust_queue_memory(stream, -acked)
            # Browsers change the priorities of responses while these arrive.
            self._overhead_frames = max(0, self._overhead_frames - acked // PROGRESS_BYTES_MIN)

    def on_stream_end(self, stream_id: int, code: int) -> None:
        stream = self.find_stream(stream_id)
        if stream is not None:
            is_complete = code == H3_NO_ERROR and stream.end_queued
            self._close_stream(stream, ErrorCode.NO_ERROR if is_complete else ErrorCode.CANCEL)

    def _count_no_progress_frame(self) -> None:
        self._overhead_frames += 1  # `_dispatch` checks the limit once the binding has reported all streams.

    # Output.

    def data_to_send(self, amount: int = WINDOW_MAX) -> bytes:
        """Return nothing, because the transport takes its packets from the binding."""
        self._dispatch()
        return b""

    def send_response(
        self, stream_id: int, fields: list[Field], lines: bytes = b"", *, end_stream: bool = False
    ) -> int:
        self._writable_stream(stream_id).end_queued = end_stream
        is_interim = fields[0][1].startswith(b"1")
        self._quic.send_headers(stream_id, fields + lines_to_fields(lines), is_interim, end_stream)
        return len(lines) + sum([len(name) + len(value) for name, value in fields])

    @property
    def accepts_encoded_headers(self) -> bool:
        return False  # HTTP/3 uses QPACK instead of HPACK.

    def send_data(self, stream_id: int, data: bytes | memoryview, *, end_stream: bool = False) -> None:
        stream, size = self._writable_stream(stream_id), len(data)
        stream.end_queued = end_stream
        stream.queued += size
        self.queued += size
        self._adjust_queue_memory(stream, size)
        self._quic.send_data(stream_id, bytes(data), end_stream)

    def send_trailers(self, stream_id: int, fields: list[Field]) -> None:
        self._writable_stream(stream_id).end_queued = True
        self._quic.send_headers(stream_id, fields, False, True)

    def reset_stream(self, stream_id: int, code: int) -> None:
        if code == ErrorCode.NO_ERROR:  # The response must still arrive, so only the request is stopped.
            self._quic.stop_reading(stream_id, H3_NO_ERROR)
        else:
            super().reset_stream(stream_id, code)

    def _write_frame(self, frame_type: int, flags: int, stream_id: int, payload: bytes | memoryview) -> None:
        """Do nothing: the transport parameters replace SETTINGS, and QUIC sends its own PING frames."""

    def _write_reset(self, stream_id: int, code: int) -> None:
        self._quic.reset_stream(stream_id, _H3_CODES.get(code, H3_INTERNAL_ERROR))

    def _write_goaway(self, last: int, code: int, reason: str = "") -> None:
        self.close_code = _H3_CODES.get(code, H3_INTERNAL_ERROR)
        self._quic.send_goaway(last != WINDOW_MAX)

    def _remember_closed_stream(self, stream_id: int, *, aborted: bool) -> None:
        """Do nothing: ngtcp2 discards the frames of closed streams."""

    # Receive windows.

    def _grow_stream_window(self, stream: Stream) -> None:
        """Grow a stream's window only as far as the connection's window can grow with it."""
        if stream.target_window >= self.bdp or 0 <= stream.expected <= stream.received + stream.recv_window:
            return
        others = 0  # The growth of the other streams that may still hold credit.
        for each in self.streams.values():
            if each is not stream and (each.unread or not each.remote_closed):
                others += each.target_window - INITIAL_WINDOW
        wanted = min(self.bdp, (WINDOW_GROWTH_MAX - others) // 2)
        granted = self._budget.reserve(self.network, others + wanted - self.target_window)
        self.target_window += granted
        self._charged += granted
        stream.target_window = max(stream.target_window, min(wanted, self.target_window - others))

    @property
    def upload_window(self) -> int:
        return self.target_window + WAITING_UPLOADS_MIN * INITIAL_WINDOW

    def update_connection_window(self) -> None:
        """Grant all credit that is due. ngtcp2 combines small updates, and a second delay could block."""
        exempt = max(self.exempt_bytes, min(self.unread, WAITING_UPLOADS_MIN * INITIAL_WINDOW))
        increment = self.target_window + exempt - self.unread - self.recv_window
        if increment > 0:
            self.recv_window += increment
            self._quic.extend_connection_window(increment)

    def _update_stream_window(self, stream: Stream, at_least: int) -> None:
        """Grant more than the rest of the body too, because ngtcp2 does not send a small update."""
        increment = stream.target_window - stream.unread - stream.recv_window
        if increment > 0 and not stream.remote_closed:
            stream.recv_window += increment
            self._stream_windows += increment
            self._quic.extend_stream_window(stream.id, increment)

    # State.

    @property
    def buffered_bytes(self) -> int:
        return 0 if self._closed else self._quic.held_bytes + self._quic.library_bytes

    @property
    def can_send_new_body(self) -> bool:
        return not self.queued

    def can_send(self, stream_id: int, size: int) -> bool:
        stream = self.find_stream(stream_id)
        return stream is not None and not stream.memory and self._quic.send_window(stream_id) >= size

    def is_blocked(self, stream: Stream, size: int) -> bool:
        # The headers of a response without a body need credit too.
        return self._quic.is_blocked(stream.id, max(1, min(stream.memory, size)))
