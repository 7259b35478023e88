"""The sending half of an HTTP/2 connection: framing, round-robin scheduling and flow control."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from lb.http2.codes import ErrorCode
from lb.http2.events import ConnectionClosed, Event, StreamClosed
from lb.http2.flow_control import FIRST_WINDOW, NEAR_WINDOW, STREAM_WINDOW_MAX, Promises
from lb.http2.hpack import Encoder, Field
from lb.http2.stream import Stream

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
FRAME_BYTES_MAX: Final = 16 * 1024  # in both directions; the minimum SETTINGS_MAX_FRAME_SIZE
WINDOW_MAX: Final = 2**31 - 1
OPEN_WINDOW: Final = 2**30  # connection window for backends; only the stream windows limit them
FIRST_SENDS: Final = 65535  # default initial window size, in bytes (RFC 9113 6.9.2)
GONE_MAX: Final = 1024  # closed streams that are remembered
AHEAD_MAX: Final = 64 * 1024  # bytes that are framed ahead of `data_to_send`
OBJECT_BYTES: Final = 64  # of memory that each piece in a queue takes in addition to its content
READ_MIN: Final = 128  # the fewest bytes that a peer is assumed to read per WINDOW_UPDATE

DATA, HEADERS, PRIORITY, RESET, SETTINGS, PUSH, PING, GOAWAY, WINDOW, MORE = range(10)
END_STREAM, ACK, END_HEADERS, PADDED, PRIORITIZED = 1, 1, 4, 8, 32
FRAME: Final = struct.Struct("!BHBBI")


class EngineError(Exception):
    """The stream or connection no longer accepts frames. An event gives the reason."""


def size_in_memory(fields: Sequence[Field]) -> int:
    """Return about how many bytes of memory decoded headers occupy."""
    return sum([len(name) + len(value) + 2 * OBJECT_BYTES for name, value in fields])


class Sender:
    """Queues outgoing frames and tracks streams and windows. The base class of `Connection`."""

    __slots__ = (
        "_acks",
        "_charged",
        "_closed",
        "_encoder",
        "_events",
        "_first_sends",
        "_gone",
        "_invited",
        "_last", "_last_taken",
        "_leaves",
        "_next",
        "_odd",
        "_out",
        "_out_size",
        "_promises",
        "_queues_held",
        "_ready",
        "_server",
        "queued",
        "reach",
        "room",
        "sends",
        "sent",
        "size",
        "spare",
        "streams",
        "unread",
    )  # fmt: skip

    def __init__(self, settings: Mapping[int, int], promises: Promises, *, server: bool) -> None:
        self.streams: dict[int, Stream] = {}
        self._server = server
        self._encoder = Encoder()
        self._events: list[Event] = []
        self._gone: dict[int, bool] = {}  # recently closed streams: True if we aborted them
        self._last = 0  # the highest stream ID that the peer has opened
        self._next = 1  # the next stream ID that we open
        self._last_taken = WINDOW_MAX  # Streams with higher IDs are refused.
        self._leaves = False  # GOAWAY was sent or received: close after the last stream.
        self._closed = False
        self._acks = 0  # unwritten acknowledgements
        self._odd = 0  # frames that made no progress; see `Connection._mind_odd`
        self._out: list[bytes | memoryview] = [] if server else [PREFACE]
        self._out_size = 0
        self._ready: dict[int, Stream] = {}  # streams with queued data and an open send window
        self._first_sends = FIRST_SENDS
        self.sends = FIRST_SENDS  # the connection's send window, in bytes
        self.queued = 0  # body bytes queued on all streams
        self._queues_held = 0  # the sum of `Stream.held`
        self.sent = 0  # bytes of all bodies that have been put into frames
        # Receive windows: see `lb.http2.flow_control`.
        self._promises = promises
        self._charged = 0
        self.reach = STREAM_WINDOW_MAX  # the estimated bandwidth-delay product, in bytes
        self.room = FIRST_SENDS
        self.size = FIRST_WINDOW if server else OPEN_WINDOW  # the target receive window
        self.spare = 0  # buffered bytes that do not count against the window
        self._invited = 0  # the sum of all streams' receive windows
        self.unread = 0
        said = b"".join(struct.pack("!HI", key, value) for key, value in settings.items())
        self._frame(SETTINGS, 0, 0, said)
        self.open_up()

    def data_to_send(self, amount: int = WINDOW_MAX) -> bytes:
        """Return the bytes to write. Queued bodies are framed only up to about `amount` bytes."""
        out, ready = self._out, self._ready
        while ready and self._out_size < amount and self.sends > 0:
            number, stream = next(iter(ready.items()))
            del ready[number]  # Round robin: one frame per stream.
            self._send_piece(stream)
        self._out = []
        self._out_size = self._acks = 0
        return b"".join(out)

    def _frame(self, kind: int, flags: int, number: int, payload: bytes | memoryview) -> None:
        size = len(payload)
        self._out.append(FRAME.pack(size >> 16, size & 0xFFFF, kind, flags, number))
        if size:
            self._out.append(payload)
        self._out_size += size + 9

    # Messages.

    def send_request(self, fields: Sequence[Field], *, end_stream: bool = False) -> int:
        """
        Open a stream and return its ID. `:method` must be the first field.

        Raises EngineError if the connection is closed or shutting down.
        """
        if self._leaves or self._closed:
            raise EngineError("cannot open a stream: the HTTP/2 connection is closing")
        number = self._next
        self._next += 2
        stream = Stream(number, self._first_sends, whole=False)
        stream.is_head = fields[0][1] == b"HEAD"
        self._invited += stream.room
        self.streams[number] = stream
        self._send_head(stream, fields, ends=end_stream)
        return number

    def send_response(
        self, number: int, fields: Iterable[Field], *, end_stream: bool = False
    ) -> None:
        """Send the headers of a final response."""
        self._send_head(self._writable(number), fields, ends=end_stream)

    def send_informational_response(self, number: int, fields: Iterable[Field]) -> None:
        """Send an interim (1xx) response."""
        self._send_head(self._writable(number), fields, ends=False)

    def send_data(self, number: int, data: bytes | memoryview, *, end_stream: bool = False) -> None:
        """Send body bytes, queueing them if flow control requires it."""
        stream = self._writable(number)
        size = len(data)
        stream.ends = end_stream
        room = min(stream.sends, self.sends, FRAME_BYTES_MAX)
        if 0 < size <= room and not stream.queued and self._out_size < AHEAD_MAX:
            self._send_frame(stream, data, size)
        elif size:
            stream.queue.append(bytes(data))  # Copy, so a view does not pin its whole buffer.
            stream.queued += size
            self.queued += size
            self._hold(stream, size + OBJECT_BYTES)
            if stream.sends > 0:
                self._ready[number] = stream
        elif end_stream and not stream.queued:
            self._send_frame(stream, b"", 0)

    def send_trailers(self, number: int, fields: Iterable[Field]) -> None:
        """End a message with trailers, after any queued body bytes."""
        stream = self._writable(number)
        stream.ends = True
        if stream.queued:
            stream.trailers = list(fields)
            self._hold(stream, size_in_memory(stream.trailers))
        else:
            self._send_head(stream, fields, ends=True)

    def end_stream(self, number: int) -> None:
        """Send END_STREAM after any queued body bytes."""
        self.send_data(number, b"", end_stream=True)

    def reset_stream(self, number: int, code: int) -> None:
        """Send RST_STREAM, unless the stream is already closed."""
        if (stream := self.streams.get(number)) is not None:
            self._cut(stream, code)

    @property
    def unsent(self) -> int:
        """The bytes not yet written, in queued bodies and in frames."""
        return self.queued + self._out_size

    @property
    def backlog(self) -> int:
        """The bytes of memory taken by frames that wait for `data_to_send`."""
        return self._out_size + OBJECT_BYTES * len(self._out)

    @property
    def flows(self) -> bool:
        """Whether the peer's windows would let a new body be sent immediately."""
        return self.sends > 0 and not self._ready and self._first_sends >= FRAME_BYTES_MAX

    def is_open(self, number: int, size: int) -> bool:
        """Whether `size` more bytes of a stream's body would be sent without waiting."""
        stream = self.streams.get(number)
        if stream is None or stream.queued or self._ready:
            return False
        return min(stream.sends, self.sends) >= size

    def compact(self) -> None:
        """Free the sent part of large queued pieces, at the price of copying the rest."""
        for stream in self.streams.values():
            sent = stream.offset
            if sent >= FRAME_BYTES_MAX and stream.queue and sent * 4 >= len(stream.queue[0]):
                stream.queue[0] = stream.queue[0][sent:]
                stream.offset = 0
                self._hold(stream, -sent)

    def _hold(self, stream: Stream, size: int) -> None:
        stream.held += size
        self._queues_held += size

    def queued_body_size(self, number: int | None = None) -> int:
        """Return the queued body bytes of stream `number`, or of all streams if it is None."""
        if number is None:
            return self.queued
        stream = self.streams.get(number)
        return 0 if stream is None else stream.queued

    def _writable(self, number: int) -> Stream:
        stream = self.streams.get(number)
        if stream is None or stream.ends or self._closed:
            raise EngineError("the HTTP/2 stream has ended")
        return stream

    def _send_head(self, stream: Stream, fields: Iterable[Field], *, ends: bool) -> None:
        block = self._encoder.encode(fields)
        flags = END_STREAM if ends else 0
        if len(block) <= FRAME_BYTES_MAX:
            self._frame(HEADERS, flags | END_HEADERS, stream.id, block)
        else:
            kind = HEADERS
            for at in range(0, len(block), FRAME_BYTES_MAX):
                last = END_HEADERS if at + FRAME_BYTES_MAX >= len(block) else 0
                self._frame(kind, flags | last, stream.id, block[at : at + FRAME_BYTES_MAX])
                kind, flags = MORE, 0
        if ends:
            stream.ends = True
            self._ended(stream)

    def _send_piece(self, stream: Stream) -> None:
        """Send one DATA frame, as large as the stream and connection windows allow."""
        size = min(stream.queued, stream.sends, self.sends, FRAME_BYTES_MAX)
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
                self._hold(stream, -end - OBJECT_BYTES)
        piece = pieces[0] if len(pieces) == 1 else b"".join(pieces)
        stream.queued -= size
        self.queued -= size
        self._send_frame(stream, piece, size)
        if stream.queued and stream.sends > 0:
            self._ready[stream.id] = stream

    def _send_frame(self, stream: Stream, piece: bytes | memoryview, size: int) -> None:
        stream.sends -= size
        self.sends -= size
        stream.sent += size
        self.sent += size
        # Allow for the WINDOW_UPDATE frames that this data causes. Go servers send one per 512
        # bytes.
        self._odd -= 4 + 2 * size // READ_MIN
        ends = stream.ends and not stream.queued
        self._frame(DATA, END_STREAM if ends and stream.trailers is None else 0, stream.id, piece)
        if ends and stream.trailers is not None:
            self._send_head(stream, stream.trailers, ends=True)
        elif ends:
            self._ended(stream)

    def _ended(self, stream: Stream) -> None:
        stream.ended = True
        if stream.whole:
            self._close(stream, 0)

    # Closing streams and the connection.

    def _cut(self, stream: Stream, code: int, why: str = "") -> None:
        self._frame(RESET, 0, stream.id, code.to_bytes(4, "big"))
        self._close(stream, code, why, cut=True)

    def _close(self, stream: Stream, code: int, why: str = "", *, cut: bool = False) -> None:
        number = stream.id
        del self.streams[number]
        self._ready.pop(number, None)
        self.queued -= stream.queued
        self._queues_held -= stream.held
        self.unread -= stream.unread
        self._invited -= stream.room
        if stream.extra:
            self._promises.left += stream.extra
            self._charged -= stream.extra
        self._remember(number, cut=cut)
        self._events.append(StreamClosed(number, code, why))
        if not self.streams:
            self._rest()
        if stream.unread:
            self.open_up()

    def _remember(self, number: int, *, cut: bool) -> None:
        gone = self._gone
        gone[number] = cut
        if len(gone) > GONE_MAX:
            del gone[next(iter(gone))]

    def _rest(self) -> None:
        """After the last stream closes, shrink a client's window and finish a pending shutdown."""
        if self._server and self._charged:
            self.size = FIRST_WINDOW
            self._settle()
        if self._leaves and not self._closed:
            self._closed = True
            self._events.append(ConnectionClosed(ErrorCode.NO_ERROR))

    def send_shutdown_notice(self) -> None:
        """Send the first GOAWAY of a graceful shutdown, which refuses no stream (RFC 9113 6.8)."""
        self._say_goodbye(WINDOW_MAX, ErrorCode.NO_ERROR)

    def send_goaway(self, code: int = ErrorCode.NO_ERROR) -> None:
        """Refuse further streams, and let the open ones finish."""
        self._last_taken = min(self._last, self._last_taken)
        self._say_goodbye(self._last_taken, code)
        self._leaves = True
        if not self.streams:
            self._rest()

    def terminate_connection(self, code: int = ErrorCode.NO_ERROR, untouched: int = 0) -> None:
        """
        Send GOAWAY and close immediately.

        If `untouched` is nonzero, that stream and all later ones are reported as unprocessed, so
        the client can safely retry them.
        """
        if not self._closed:
            self._say_goodbye(max(untouched - 2, 0) if untouched else self._last, code)
            self._closed = True

    def ping(self) -> None:
        """Send a PING to check that the peer is alive."""
        self._frame(PING, 0, 0, bytes(8))

    def _say_goodbye(self, last: int, code: int, why: str = "") -> None:
        if self._closed:
            raise EngineError("the HTTP/2 connection has ended")
        last = min(last, self._last_taken)  # The last stream ID must not increase (RFC 9113 6.8).
        self._frame(GOAWAY, 0, 0, struct.pack("!II", last, code) + why.encode())

    # Receive windows.

    def acknowledge_received_data(self, octets: int, number: int, *, flows: bool = True) -> None:
        """
        Return `octets` consumed bytes to the receive windows of stream `number` and the connection.

        `flows` means that the bytes were consumed as they arrived, so the windows may grow.
        """
        stream = self.streams.get(number)
        if stream is None:
            return
        stream.unread -= octets
        self.unread -= octets
        if flows and stream.room * 2 < stream.size and not stream.whole:
            self._widen(stream)
        self._invite(stream, at_least=stream.size // 4)
        if flows and self.room * 2 < self.size:
            self._widen_all()
        self.open_up()

    def widen(self, number: int) -> None:
        """Grow a stream's receive window before its data is consumed, if the latency is high."""
        if self.reach > NEAR_WINDOW and (stream := self.streams.get(number)) is not None:
            self._widen(stream)
            self._invite(stream, at_least=1)
            self._widen_all()
            self.open_up()

    def _widen(self, stream: Stream) -> None:
        """Grow a stream window to the bandwidth-delay product, unless the body already fits."""
        more = self.reach - stream.size
        if more > 0 and not 0 <= stream.expected <= stream.came + stream.room:
            if not self._server:  # For clients, the connection window is charged instead.
                more = self._promises.take(more)
                stream.extra += more
                self._charged += more
            stream.size += more

    def _widen_all(self) -> None:
        """Grow a client's connection window to the bandwidth-delay product."""
        more = min(self.reach, self._invited) - self.size
        if self._server and more > 0:
            more = self._promises.take(more)
            self.size += more
            self._charged += more

    def _invite(self, stream: Stream, at_least: int) -> None:
        """
        Send a stream WINDOW_UPDATE if it adds `at_least` bytes or covers the rest of the body.
        """
        more = stream.size - stream.unread - stream.room
        if stream.expected >= 0 and (rest := stream.expected - stream.came - stream.room) <= more:
            more, at_least = rest, 1  # This is the last update that the body needs.
        if more >= at_least and not stream.whole:
            stream.room += more
            self._invited += more
            self._frame(WINDOW, 0, stream.id, more.to_bytes(4, "big"))

    def open_up(self) -> None:
        """Send a connection WINDOW_UPDATE if the window is far enough below its target."""
        more = self.size + self.spare - self.unread - self.room
        at_least = self.size // 4
        if self._charged and self._server:
            rest = self._invited + FIRST_WINDOW - self.room
            if rest <= more:
                more, at_least = rest, 1  # Credit beyond the stream windows would go unused.
        if more >= at_least or self.room <= 0 < more:
            self.room += more
            self._frame(WINDOW, 0, 0, more.to_bytes(4, "big"))

    def _settle(self) -> None:
        """Return to the worker's budget the window growth that the client can no longer use."""
        charged = max(0, max(self.size, self.room) - FIRST_WINDOW)
        if charged < self._charged:
            self._promises.left += self._charged - charged
            self._charged = charged

    def release(self) -> None:
        """Close, and return all window growth to the worker's budget."""
        self._closed = True
        self._promises.left += self._charged
        self._charged = 0
