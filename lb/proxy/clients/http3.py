"""
A client's HTTP/3 connection, once its handshake is complete.

The limits, timeouts, memory budget and graceful shutdown are those of HTTP/2, whose classes these extend.
The difference is that a response stays in this process until the client has acknowledged it.
"""

import asyncio
from time import monotonic, monotonic_ns
from typing import TYPE_CHECKING, Final

from lb.http.message import RequestHead
from lb.http2.events import DataReceived, Event, TrailersReceived
from lb.http2.fields import Headers, as_pairs, memory_size
from lb.http2.memory_budget import PROGRESS_BYTES_MIN
from lb.http2.translate import HTTP3
from lb.http3.engine import Http3Engine
from lb.model import Listener
from lb.proxy.clients.http1 import ClientConnection
from lb.proxy.clients.http2 import Http2Connection, Http2Server
from lb.proxy.clients.http2_stream import Http2Stream
from lb.proxy.sockets.deadlines import NEVER
from lb.telemetry.local_counters import BufferedCounter

if TYPE_CHECKING:
    from lb.proxy.sockets.quic_transport import QuicTransport

END_WAIT_S = 0.5  # How long a request that probably has no body waits for the end of its stream.
# After an early response, such as 413, the rest of the upload is discarded until it pauses or exceeds the
# total. These are longer than for HTTP/2, because Chromium shows the response only if it finishes the upload.
# The first pauses are shorter, because curl stops sending at once, and then waits for the end of the stream.
DISCARD_PAUSE_S = 5.0
DISCARD_MAX_S = 30.0
_METHODS_WITHOUT_BODY: Final = frozenset({b"GET", b"HEAD", b"DELETE", b"OPTIONS"})


def _probably_has_no_body(fields: Headers) -> bool:
    by_name = dict(as_pairs(fields))
    announces_body = b"content-length" in by_name or b"expect" in by_name
    return by_name.get(b":method", b"") in _METHODS_WITHOUT_BODY and not announces_body


class Http3Stream(Http2Stream):
    """
    One request. The stall timeout also covers the bytes that are sent but not acknowledged.

    Unlike in HTTP/2, the headers do not say whether a body follows, and the end of the stream can be in a
    later packet. A request such as a GET waits briefly for it, or else it would count as having a body.
    """

    __slots__ = ("_discard_until", "_held_fields", "_was_held")

    def __init__(self, connection: Http2Connection, stream_id: int, *, end_stream: bool) -> None:
        super().__init__(connection, stream_id, end_stream=end_stream)
        self._held_fields: Headers | None = None
        self._was_held = False
        self._discard_until = 0.0  # The rest of an answered request may arrive until this time.

    def start_request(self, fields: Headers, now: float) -> None:
        if self._request_done or self._was_held or not _probably_has_no_body(fields):
            super().start_request(fields, now)
            return
        self._held_fields, self._was_held = fields, True
        self.set_memory_charge(memory_size(fields), 0)
        self.deadline = now + END_WAIT_S
        self._watch_deadline()

    def _start_held_request(self, fields: Headers, events: list[Event]) -> None:
        """Start the request, and then handle the `events` that have ended its wait."""
        self._held_fields, self.deadline = None, NEVER
        self._connection.start_delayed_request(self, fields, events)

    def on_data(self, payload: bytes, *, end_stream: bool) -> None:
        if self._held_fields is not None and (payload or end_stream):
            self._request_done = not payload
            self._start_held_request(self._held_fields, [DataReceived(self.id, payload, end_stream)])
        else:
            super().on_data(payload, end_stream=end_stream)

    def on_trailers(self, fields: Headers) -> None:
        if self._held_fields is None:
            super().on_trailers(fields)
        else:
            self._start_held_request(self._held_fields, [TrailersReceived(self.id, fields)])

    def on_deadline(self, now: float) -> None:
        if self._held_fields is None:
            super().on_deadline(now)
        else:
            self._start_held_request(self._held_fields, [])

    def schedule_reset_or_send_timeout(self, now: float) -> None:
        if not self._response_done or self.write_paused:
            return
        if self.deadline == NEVER:
            self._start_send_timeout(now)
        if not self._connection.engine.queued_body_size(self.id):
            self._connection.lagging.discard(self)
            if not self._request_done:
                self._discard_until = now + DISCARD_MAX_S
                self._connection.engine.grow_windows(self.id)
                self._connection.schedule_unfinished_upload_reset(self, (DISCARD_PAUSE_S, DISCARD_MAX_S))

    def _has_undelivered_response(self) -> bool:
        # Except while an upload is discarded, a delivered response is neither paused nor waiting to close.
        stream = self._connection.engine.find_stream(self.id)
        return monotonic() >= self._discard_until or (stream is not None and stream.memory > 0)


class Http3Connection(Http2Connection):
    """The protocol between a `QuicTransport` and the client's streams."""

    __slots__ = ("_head_timer", "_http3", "_quic")

    def __init__(self, server: Http2Server, admitted: ClientConnection, transport: QuicTransport) -> None:
        """Take over the client's address and its place within the limits from `admitted`."""
        is_shared = server.is_trusted_proxy(admitted.listener, admitted.info.address)
        engine = Http3Engine(transport.connection, transport.limits.streams, is_shared=is_shared)
        super().__init__(server, admitted, engine)
        self._http3 = engine
        self._quic = transport
        self._head_timer: asyncio.TimerHandle | None = None
        self.version = HTTP3
        meters, listener = server.worker.meters, admitted.connection_limits.listener
        self.streams_counter = BufferedCounter(
            meters, meters.counter("lb_http3_streams_total", listener=listener)
        )

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        if self._head_timer is None and self._quic.connection.incomplete_heads:
            self._head_timer = self._loop.call_later(self.listener.timeouts.header, self._expire_heads)

    def _expire_heads(self) -> None:
        """Apply the header timeout to each stream, because other streams can continue meanwhile."""
        connection = self._quic.connection
        before = connection.incomplete_heads
        wait = connection.expire_heads(int(self.listener.timeouts.header * 1e9), monotonic_ns()) / 1e9
        left = connection.incomplete_heads
        self._head_timer = self._loop.call_later(wait, self._expire_heads) if left else None
        if left < before:
            self.write()
            if not self.streams:
                self.terminate("idle")

    def connection_lost(self, error: Exception | None) -> None:
        if self._head_timer is not None:
            self._head_timer.cancel()
            self._head_timer = None
        super().connection_lost(error)
        self.worker.budget.reserve(self._account, self.engine.network, 0)

    def _memory_used(self) -> int:
        self.worker.budget.reserve(self._account, self.engine.network, self._quic.connection.library_bytes)
        return max(0, super()._memory_used() - self._account.reserved)

    def write(self) -> None:
        if not self._in_after_write:
            self._quic.flush()
        super().write()

    def _new_stream(self, stream_id: int, *, end_stream: bool) -> Http2Stream:
        return Http3Stream(self, stream_id, end_stream=end_stream)

    def parse_head(self, fields: Headers, *, end_stream: bool) -> RequestHead:
        head = super().parse_head(fields, end_stream=end_stream)
        head.minor = HTTP3
        return head

    def transferred_bytes(self) -> int:
        # A new client has had no time to acknowledge anything, so its first bytes are trusted.
        trusted = PROGRESS_BYTES_MIN if monotonic() < self._started + 1.0 else 0
        return max(self.engine.sent, trusted) + self.forwarded

    def _flush_and_close(self, reason: str, final_frames: bytes) -> None:
        self._quic.close_code = self._http3.close_code
        self._quic.flush()  # This sends the GOAWAY.
        super()._flush_and_close(reason, final_frames)

    def set_listener(self, listener: Listener) -> None:
        super().set_listener(listener)
        if not listener.http3:
            self.close_when_idle()
