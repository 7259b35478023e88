"""The sending half of an HTTP/2 connection: framing, round-robin scheduling and flow control."""

import struct
from collections.abc import Mapping
from itertools import islice
from typing import Final

from lb.http2.codes import ErrorCode
from lb.http2.events import ConnectionClosed, Event, StreamClosed
from lb.http2.fields import Field
from lb.http2.flow_control import BACKENDS, INITIAL_WINDOW, NEAR_WINDOW, STREAM_WINDOW_MAX, WindowBudget
from lb.http2.hpack import Encoder
from lb.http2.stream import Stream

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
# Maximum frame payload in bytes, in both directions. It is the minimum SETTINGS_MAX_FRAME_SIZE.
FRAME_BYTES_MAX: Final = 16 * 1024
WINDOW_MAX: Final = 2**31 - 1
BACKEND_WINDOW: Final = 2**30  # connection window for backends; only the stream windows limit them
DEFAULT_WINDOW_SIZE: Final = 65535  # default initial window size, in bytes (RFC 9113 6.9.2)
CLOSED_STREAMS_MAX: Final = 1024  # closed streams that are remembered
# Closed streams are evicted in batches, because finding a dictionary's oldest key is slow.
_EVICTION_BATCH: Final = 64
AHEAD_MAX: Final = 64 * 1024  # bytes that are framed ahead of `data_to_send`
OBJECT_BYTES: Final = 64  # Bytes of memory that each queued piece takes in addition to its content.
READ_MIN: Final = 128  # the fewest bytes that a peer is assumed to read per WINDOW_UPDATE

# Frame types and flags (RFC 9113 6). Each is `Final`, so that mypyc inlines it.
DATA: Final = 0
HEADERS: Final = 1
PRIORITY: Final = 2
RST_STREAM: Final = 3
SETTINGS: Final = 4
PUSH_PROMISE: Final = 5
PING: Final = 6
GOAWAY: Final = 7
WINDOW_UPDATE: Final = 8
CONTINUATION: Final = 9
END_STREAM: Final = 1
ACK: Final = 1
END_HEADERS: Final = 4
PADDED: Final = 8
PRIORITIZED: Final = 32


class H2ClosedError(Exception):
    """The stream or connection no longer accepts frames. An event gives the reason."""


def _frame_header(size: int, frame_type: int, flags: int, stream_id: int) -> bytes:
    """Return the nine bytes that start a frame (RFC 9113 4.1)."""
    return (size << 48 | frame_type << 40 | flags << 32 | stream_id).to_bytes(9, "big")


class Sender:
    """Queues outgoing frames and tracks streams and windows. The base class of `Connection`."""

    __slots__ = (
        "_acks",
        "_budget",
        "_charged",
        "_closed",
        "_closed_streams",
        "_discard_credit",
        "_draining",
        "_encoder",
        "_events",
        "_initial_window",
        "_last_accepted_id",
        "_last_data_id",
        "_last_peer_id",
        "_next_id",
        "_out",
        "_out_copied",
        "_out_size",
        "_overhead_frames",
        "_pings",
        "_queue_memory",
        "_ready",
        "_recent_stream",
        "_reset_count",
        "_server",
        "_stream_windows",
        "bdp",
        "exempt_bytes",
        "network",
        "queued",
        "recv_window",
        "send_window",
        "sent",
        "streams",
        "target_window",
        "unread",
    )  # fmt: skip

    def __init__(self, settings: Mapping[int, int], budget: WindowBudget, *, server: bool) -> None:
        self.streams: dict[int, Stream] = {}
        self._reset_count = 0  # Streams that were reset since `receive_data` was last called.
        self._recent_stream: Stream | None = None  # The last result of `find_stream`, while it is open.
        self._server = server
        self._encoder = Encoder()
        self._events: list[Event] = []
        self._closed_streams: dict[int, bool] = {}  # recently closed streams: True if we aborted them
        self._last_peer_id = 0  # the highest stream ID that the peer has opened
        self._next_id = 1  # the next stream ID that we open
        self._last_accepted_id = WINDOW_MAX  # Streams with higher IDs are refused.
        self._draining = False  # GOAWAY was sent or received: close after the last stream.
        self._closed = False
        self._acks = 0  # unwritten acknowledgements
        self._pings = 0  # PING frames that the peer has not acknowledged
        self._discard_credit = 0  # bytes of DATA that may have been in transit for streams that were reset
        self._overhead_frames = 0  # frames that made no progress; see `Connection._count_no_progress_frame`
        self._out: list[bytes | memoryview] = [] if server else [PREFACE]
        self._out_size = 0
        self._out_copied = 0  # This many pieces at the start of `_out` are known not to be views.
        self._last_data_id = 0  # If `_out` ends with a DATA frame and its payload, this is its stream.
        self._ready: dict[int, Stream] = {}  # streams with queued data and an open send window
        self._initial_window = DEFAULT_WINDOW_SIZE
        self.send_window = DEFAULT_WINDOW_SIZE  # the connection's send window, in bytes
        self.queued = 0  # body bytes queued on all streams
        self._queue_memory = 0  # the sum of `Stream.memory`
        self.sent = 0  # bytes of all bodies that have been put into frames
        # Receive windows: see `lb.http2.flow_control`.
        self._budget = budget
        self._charged = 0
        self.network = BACKENDS  # Whose share of the budget is charged. Set it before any window grows.
        self.bdp = STREAM_WINDOW_MAX  # the estimated bandwidth-delay product, in bytes
        self.recv_window = DEFAULT_WINDOW_SIZE
        self.target_window = INITIAL_WINDOW if server else BACKEND_WINDOW  # the target receive window
        self.exempt_bytes = 0  # buffered bytes that do not count against the window
        self._stream_windows = 0  # the sum of all streams' receive windows
        self.unread = 0
        payload = b"".join(struct.pack("!HI", key, value) for key, value in settings.items())
        self._write_frame(SETTINGS, 0, 0, payload)
        self.update_connection_window()

    def find_stream(self, stream_id: int) -> Stream | None:
        """Return an open stream, or None. Consecutive calls are mostly for the same stream."""
        stream = self._recent_stream
        if stream is None or stream.id != stream_id:
            stream = self._recent_stream = self.streams.get(stream_id)
        return stream

    def data_to_send(self, amount: int = WINDOW_MAX) -> bytes:
        """Return the bytes to write. Queued bodies are framed only up to about `amount` bytes."""
        out, ready = self._out, self._ready
        while ready and self._out_size < amount and self.send_window > 0:
            stream_id, stream = next(iter(ready.items()))
            del ready[stream_id]  # Round robin: one frame per stream.
            self._send_queued_data(stream)
        self._out = []
        self._out_size = self._out_copied = self._acks = self._last_data_id = 0
        return b"".join(out)

    def copy_unwritten_views(self) -> None:
        """
        Replace the views in unwritten frames with copies. Call this if the frames have to wait.

        A view keeps its whole buffer alive, such as a cached body, and no budget counts that memory.
        """
        out = self._out
        for index in range(self._out_copied, len(out)):
            out[index] = bytes(out[index])
        self._out_copied = len(out)

    def _write_frame(self, frame_type: int, flags: int, stream_id: int, payload: bytes | memoryview) -> None:
        size = len(payload)
        self._out.append(_frame_header(size, frame_type, flags, stream_id))
        if size:
            self._out.append(payload)
        self._out_size += size + 9
        self._last_data_id = stream_id if frame_type == DATA and size else 0

    # Messages. `fields` and `lines` are the arguments of `Encoder.encode`.

    def send_request(self, fields: list[Field], lines: bytes = b"", *, end_stream: bool = False) -> int:
        """
        Open a stream and return its ID. `:method` must be the first field.

        Raises H2ClosedError if the connection is closed or shutting down.
        """
        if self._draining or self._closed:
            raise H2ClosedError("cannot open a stream: the HTTP/2 connection is closing")
        stream_id = self._next_id
        self._next_id += 2
        stream = Stream(stream_id, self._initial_window, remote_closed=False)
        stream.is_head = fields[0][1] == b"HEAD"
        self._stream_windows += stream.recv_window
        self.streams[stream_id] = stream
        self._send_headers(stream, fields, lines, ends=end_stream)
        return stream_id

    def send_response(
        self, stream_id: int, fields: list[Field], lines: bytes = b"", *, end_stream: bool = False
    ) -> int:
        """Send the headers of a final or interim response; return the length of their names and values."""
        self._send_headers(self._writable_stream(stream_id), fields, lines, ends=end_stream)
        return self._encoder.last_size

    @property
    def accepts_encoded_headers(self) -> bool:
        """Whether `send_encoded_response` may be called now."""
        return not self._encoder.must_send_table_size

    def send_encoded_response(self, stream_id: int, block: bytes, *, end_stream: bool) -> None:
        """Send the headers of a response, as a block from `encode_without_table`."""
        self._send_header_block(self._writable_stream(stream_id), block, ends=end_stream)

    def send_data(self, stream_id: int, data: bytes | memoryview, *, end_stream: bool = False) -> None:
        """Send body bytes, queueing them if flow control requires it."""
        stream = self._writable_stream(stream_id)
        size = len(data)
        if size and not self._can_frame_now(stream, size):
            stream.end_queued = end_stream
            stream.enqueue(bytes(data))  # Copy, so a view does not pin its whole buffer.
            self.queued += size
            self._adjust_queue_memory(stream, size + OBJECT_BYTES)
            if stream.send_window > 0:
                self._ready[stream_id] = stream
            return
        while size > FRAME_BYTES_MAX:
            view = memoryview(data)
            self._send_data_frame(stream, view[:FRAME_BYTES_MAX], FRAME_BYTES_MAX)
            data, size = view[FRAME_BYTES_MAX:], size - FRAME_BYTES_MAX
        stream.end_queued = end_stream
        if size:
            self._send_data_frame(stream, data, size)
        elif end_stream and not stream.queued:
            self._send_end_flag(stream)

    def _can_frame_now(self, stream: Stream, size: int) -> bool:
        """Whether `size` bytes of a body may bypass the stream's queue."""
        if stream.queued or size > stream.send_window or size > self.send_window:
            return False
        if size <= FRAME_BYTES_MAX:
            return self._out_size < AHEAD_MAX
        # Several frames must not overtake the streams that wait for their turn.
        return not self._ready and self._out_size + size < AHEAD_MAX + FRAME_BYTES_MAX

    def _send_end_flag(self, stream: Stream) -> None:
        """End a body with its last DATA frame if that is still unwritten, or else with an empty one."""
        if self._last_data_id == stream.id:
            self._out[-2] = _frame_header(len(self._out[-1]), DATA, END_STREAM, stream.id)
            self._half_close_local(stream)
        else:
            self._send_data_frame(stream, b"", 0)

    def send_trailers(self, stream_id: int, fields: list[Field]) -> None:
        """End a message with trailers, after any queued body bytes."""
        stream = self._writable_stream(stream_id)
        stream.end_queued = True
        if stream.queued:
            stream.trailers = fields
            size = sum([len(name) + len(value) + 2 * OBJECT_BYTES for name, value in fields])
            self._adjust_queue_memory(stream, size)
        else:
            self._send_headers(stream, fields, b"", ends=True)

    def end_stream(self, stream_id: int) -> None:
        """Send END_STREAM after any queued body bytes."""
        self.send_data(stream_id, b"", end_stream=True)

    def reset_stream(self, stream_id: int, code: int) -> None:
        """Send RST_STREAM, unless the stream is already closed."""
        if (stream := self.streams.get(stream_id)) is not None:
            self._abort_stream(stream, code)

    @property
    def unsent_bytes(self) -> int:
        """The bytes not yet written, in queued bodies and in frames."""
        return self.queued + self._out_size

    @property
    def unwritten_frame_bytes(self) -> int:
        """The bytes of memory taken by frames that wait for `data_to_send`."""
        return self._out_size + OBJECT_BYTES * len(self._out)

    @property
    def can_send_new_body(self) -> bool:
        """Whether the peer's windows would let a new body be sent immediately."""
        return self.send_window > 0 and not self._ready and self._initial_window >= FRAME_BYTES_MAX

    def can_send(self, stream_id: int, size: int) -> bool:
        """Whether `size` more bytes of a stream's body would be sent without waiting."""
        stream = self.find_stream(stream_id)
        if stream is None or stream.queued or self._ready:
            return False
        return min(stream.send_window, self.send_window) >= size

    def is_blocked(self, stream: Stream, size: int) -> bool:
        """Whether the peer's window for a stream admits neither `size` bytes nor the rest of its queue."""
        return stream.send_window < min(stream.queued, size)

    def free_sent_queue_bytes(self) -> None:
        """Free the sent part of large queued pieces, at the price of copying the rest."""
        for stream in self.streams.values():
            sent = stream.offset
            if sent >= FRAME_BYTES_MAX and stream.queue and sent * 4 >= len(stream.queue[0]):
                stream.queue[0] = stream.queue[0][sent:]
                stream.offset = 0
                self._adjust_queue_memory(stream, -sent)

    def _adjust_queue_memory(self, stream: Stream, size: int) -> None:
        stream.memory += size
        self._queue_memory += size

    def queued_body_size(self, stream_id: int | None = None) -> int:
        """Return the queued body bytes of stream `stream_id`, or of all streams if it is None."""
        if stream_id is None:
            return self.queued
        stream = self.find_stream(stream_id)
        return 0 if stream is None else stream.queued

    def _writable_stream(self, stream_id: int) -> Stream:
        stream = self.find_stream(stream_id)
        if stream is None or stream.end_queued or self._closed:
            raise H2ClosedError("the HTTP/2 stream has ended")
        return stream

    def _send_headers(self, stream: Stream, fields: list[Field], lines: bytes, *, ends: bool) -> None:
        self._send_header_block(stream, self._encoder.encode(fields, lines), ends=ends)

    def _send_header_block(self, stream: Stream, block: bytes, *, ends: bool) -> None:
        flags = END_STREAM if ends else 0
        if len(block) <= FRAME_BYTES_MAX:
            self._write_frame(HEADERS, flags | END_HEADERS, stream.id, block)
        else:
            frame_type = HEADERS
            for at in range(0, len(block), FRAME_BYTES_MAX):
                last = END_HEADERS if at + FRAME_BYTES_MAX >= len(block) else 0
                self._write_frame(frame_type, flags | last, stream.id, block[at : at + FRAME_BYTES_MAX])
                frame_type, flags = CONTINUATION, 0
        if ends:
            stream.end_queued = True
            self._half_close_local(stream)

    def _send_queued_data(self, stream: Stream) -> None:
        """Send one DATA frame, as large as the stream and connection windows allow."""
        size = min(stream.queued, stream.send_window, self.send_window, FRAME_BYTES_MAX)
        if size <= 0:
            return  # A window update makes the stream ready again.
        queue = stream.queue
        pieces: list[bytes | memoryview] = []
        missing = size
        while missing:
            first, start = queue[0], stream.offset
            end = min(len(first), start + missing)
            missing -= end - start
            # A view keeps all of its piece in memory, so only a full frame is worth one.
            large = end - start == FRAME_BYTES_MAX
            pieces.append(memoryview(first)[start:end] if large else first[start:end])
            stream.offset = end
            if end == len(first):
                queue.popleft()
                stream.offset = 0
                self._adjust_queue_memory(stream, -end - OBJECT_BYTES)
        piece = pieces[0] if len(pieces) == 1 else b"".join(pieces)
        stream.queued -= size
        self.queued -= size
        self._send_data_frame(stream, piece, size)
        if stream.queued and stream.send_window > 0:
            self._ready[stream.id] = stream

    def _send_data_frame(self, stream: Stream, piece: bytes | memoryview, size: int) -> None:
        stream.send_window -= size
        self.send_window -= size
        stream.sent += size
        self.sent += size
        # Allow for the WINDOW_UPDATE frames that this data causes. Go servers send one per 512
        # bytes.
        self._overhead_frames -= 4 + 2 * size // READ_MIN
        ends = stream.end_queued and not stream.queued
        self._write_frame(DATA, END_STREAM if ends and stream.trailers is None else 0, stream.id, piece)
        if ends and stream.trailers is not None:
            self._send_headers(stream, stream.trailers, b"", ends=True)
        elif ends:
            self._half_close_local(stream)

    def _half_close_local(self, stream: Stream) -> None:
        stream.local_closed = True
        if stream.remote_closed:
            self._close_stream(stream, 0)

    # Closing streams and the connection.

    def _abort_stream(self, stream: Stream, code: int, reason: str = "") -> None:
        self._write_reset(stream.id, code)
        self._close_stream(stream, code, reason, aborted=True)

    def _write_reset(self, stream_id: int, code: int) -> None:
        self._write_frame(RST_STREAM, 0, stream_id, code.to_bytes(4, "big"))

    def _close_stream(self, stream: Stream, code: int, reason: str = "", *, aborted: bool = False) -> None:
        stream_id = stream.id
        del self.streams[stream_id]
        self._recent_stream = None
        if code:
            self._reset_count += 1
        if self._ready:
            self._ready.pop(stream_id, None)
        self.queued -= stream.queued
        self._queue_memory -= stream.memory
        self.unread -= stream.unread
        self._stream_windows -= stream.recv_window
        if stream.charged:
            self._budget.release(self.network, stream.charged)
            self._charged -= stream.charged
        if aborted and not stream.remote_closed:
            self._discard_credit += max(0, stream.recv_window)
        self._remember_closed_stream(stream_id, aborted=aborted)
        self._events.append(StreamClosed(stream_id, code, reason))
        if not self.streams:
            self._on_last_stream_closed()
        if stream.unread:
            self.update_connection_window()

    def _remember_closed_stream(self, stream_id: int, *, aborted: bool) -> None:
        closed = self._closed_streams
        closed[stream_id] = aborted
        if len(closed) >= CLOSED_STREAMS_MAX + _EVICTION_BATCH:
            for oldest in tuple(islice(closed, _EVICTION_BATCH)):
                del closed[oldest]

    def _on_last_stream_closed(self) -> None:
        """After the last stream closes, shrink a client's window and finish a pending shutdown."""
        self._encoder.forget_last_lines()
        if self._server and self._charged:
            self.target_window = INITIAL_WINDOW
            self._refund_unused_window()
        if self._draining and not self._closed:
            self._closed = True
            self._events.append(ConnectionClosed(ErrorCode.NO_ERROR))

    def send_advisory_goaway(self) -> None:
        """Send the first GOAWAY of a graceful shutdown, which refuses no stream (RFC 9113 6.8)."""
        self._write_goaway(WINDOW_MAX, ErrorCode.NO_ERROR)

    def send_goaway(self, code: int = ErrorCode.NO_ERROR) -> None:
        """Refuse further streams, and let the open ones finish."""
        self._last_accepted_id = min(self._last_peer_id, self._last_accepted_id)
        self._write_goaway(self._last_accepted_id, code)
        self._draining = True
        if not self.streams:
            self._on_last_stream_closed()

    def terminate_connection(self, code: int = ErrorCode.NO_ERROR, first_unprocessed: int = 0) -> None:
        """
        Send GOAWAY and close immediately.

        If `first_unprocessed` is nonzero, that stream and all later ones are reported as
        unprocessed, so the client can safely retry them.
        """
        if not self._closed:
            self._write_goaway(
                max(first_unprocessed - 2, 0) if first_unprocessed else self._last_peer_id, code
            )
            self._closed = True

    def ping(self) -> None:
        """Send a PING to check that the peer is alive."""
        self._pings += 1
        self._write_frame(PING, 0, 0, bytes(8))

    def _write_goaway(self, last: int, code: int, reason: str = "") -> None:
        if self._closed:
            raise H2ClosedError("the HTTP/2 connection has ended")
        last = min(last, self._last_accepted_id)  # The last stream ID must not increase (RFC 9113 6.8).
        self._write_frame(GOAWAY, 0, 0, struct.pack("!II", last, code) + reason.encode())

    # Receive windows.

    def acknowledge_received_data(self, size: int, stream_id: int, *, may_grow: bool = True) -> None:
        """
        Return `size` consumed bytes to the receive windows of stream `stream_id` and the
        connection.

        `may_grow` means that the bytes were consumed as they arrived, so the windows may grow.
        """
        stream = self.find_stream(stream_id)
        if stream is None:
            return
        stream.unread -= size
        self.unread -= size
        if may_grow and stream.recv_window * 2 < stream.target_window and not stream.remote_closed:
            self._grow_stream_window(stream)
        self._update_stream_window(stream, at_least=stream.target_window // 4)
        if may_grow and self.recv_window * 2 < self.target_window:
            self._grow_connection_window()
        self.update_connection_window()

    def grow_windows(self, stream_id: int) -> None:
        """Grow a stream's receive window before its data is consumed, if the latency is high."""
        if self.bdp > NEAR_WINDOW and (stream := self.streams.get(stream_id)) is not None:
            self._grow_stream_window(stream)
            self._update_stream_window(stream, at_least=1)
            self._grow_connection_window()
            self.update_connection_window()

    def _grow_stream_window(self, stream: Stream) -> None:
        """Grow a stream window to the bandwidth-delay product, unless the body already fits."""
        increment = self.bdp - stream.target_window
        if increment > 0 and not 0 <= stream.expected <= stream.received + stream.recv_window:
            if not self._server:  # For clients, the connection window is charged instead.
                increment = self._budget.reserve(self.network, increment)
                stream.charged += increment
                self._charged += increment
            stream.target_window += increment

    def _grow_connection_window(self) -> None:
        """Grow a client's connection window to the bandwidth-delay product."""
        increment = min(self.bdp, self._stream_windows) - self.target_window
        if self._server and increment > 0:
            increment = self._budget.reserve(self.network, increment)
            self.target_window += increment
            self._charged += increment

    def _update_stream_window(self, stream: Stream, at_least: int) -> None:
        """
        Send a stream WINDOW_UPDATE if it adds `at_least` bytes or covers the rest of the body.
        """
        increment = stream.target_window - stream.unread - stream.recv_window
        if (
            stream.expected >= 0
            and (rest := stream.expected - stream.received - stream.recv_window) <= increment
        ):
            increment, at_least = rest, 1  # This is the last update that the body needs.
        if increment >= at_least and not stream.remote_closed:
            stream.recv_window += increment
            self._stream_windows += increment
            self._write_window_update(stream.id, increment)

    def _write_window_update(self, stream_id: int, increment: int) -> None:
        self._write_frame(WINDOW_UPDATE, 0, stream_id, increment.to_bytes(4, "big"))

    @property
    def upload_window(self) -> int:
        """The bytes of request bodies that a client may send even if the worker's buffers are full."""
        return self.target_window

    def update_connection_window(self) -> None:
        """Send a connection WINDOW_UPDATE if the window is far enough below its target."""
        increment = self.target_window + self.exempt_bytes - self.unread - self.recv_window
        at_least = self.target_window // 4
        if self._charged and self._server:
            rest = self._stream_windows + INITIAL_WINDOW - self.recv_window
            if rest <= increment:
                increment, at_least = rest, 1  # Credit beyond the stream windows would go unused.
        if increment >= at_least or self.recv_window <= 0 < increment:
            self.recv_window += increment
            self._write_window_update(0, increment)

    def _refund_unused_window(self) -> None:
        """Return to the worker's budget the window growth that the client can no longer use."""
        charged = max(0, max(self.target_window, self.recv_window) - INITIAL_WINDOW)
        if charged < self._charged:
            self._budget.release(self.network, self._charged - charged)
            self._charged = charged

    def close_and_release_resources(self) -> None:
        """Close, return all window growth to the worker's budget, and empty the encoder's table."""
        self._closed = True
        self._encoder.set_max_table_size(0)  # The links between its entries can form reference cycles.
        self._budget.release(self.network, self._charged)
        self._charged = 0
