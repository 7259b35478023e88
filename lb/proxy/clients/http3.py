"""
A client's HTTP/3 connection, once its handshake is complete.

The limits, timeouts, memory budget and graceful shutdown are those of HTTP/2, whose classes these extend.
The difference is that a response stays in this process until the client has acknowledged it.
"""

from __future__ import annotations

from time import monotonic
from typing import TYPE_CHECKING, Final

from lb.http.message import RequestHead
from lb.http2.fields import Headers, as_pairs, memory_size
from lb.http2.memory_budget import PROGRESS_BYTES_MIN
from lb.http2.translate import HTTP3
from lb.http3.engine import Http3Engine
from lb.model import Listener
from lb.proxy.clients.http1 import ClientConnection
from lb.proxy.clients.http2 import Http2Connection, Http2Server
from lb.proxy.clients.http2_stream import Http2Stream
from lb.proxy.sockets.deadlines import NEVER

if TYPE_CHECKING:
    from lb.proxy.sockets.quic_transport import QuicTransport

END_WAIT_S = 0.5  # How long a request that probably has no body waits for the end of its stream.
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

    __slots__ = ("_held_fields",)

    def __init__(self, connection: Http2Connection, stream_id: int, *, end_stream: bool) -> None:
        super().__init__(connection, stream_id, end_stream=end_stream)
        self._held_fields: Headers | None = None

    def start_request(self, fields: Headers, now: float) -> None:
        if self._request_done or not _probably_has_no_body(fields):
            super().start_request(fields, now)
            return
        self._held_fields = fields
        self.set_memory_charge(memory_size(fields), 0)
        self.deadline = now + END_WAIT_S
        self._watch_deadline()

    def _start_held_request(self, fields: Headers) -> None:
        self._held_fields, self.deadline = None, NEVER
        self.set_memory_charge(0, 0)
        if not self.is_shed:
            super().start_request(fields, monotonic())

    def on_data(self, payload: bytes, *, end_stream: bool) -> None:
        if self._held_fields is not None and (payload or end_stream):
            self._request_done = not payload
            self._start_held_request(self._held_fields)
        super().on_data(payload, end_stream=end_stream)

    def on_trailers(self, fields: Headers) -> None:
        if self._held_fields is not None:
            self._start_held_request(self._held_fields)
        super().on_trailers(fields)

    def on_deadline(self, now: float) -> None:
        if self._held_fields is None:
            super().on_deadline(now)
        else:
            self._start_held_request(self._held_fields)

    def schedule_reset_or_send_timeout(self, now: float) -> None:
        if not self._response_done or self.write_paused:
            return
        if self.deadline == NEVER:
            self._start_send_timeout(now)
        if not self._connection.engine.queued_body_size(self.id):
            self._connection.lagging.discard(self)
            if not self._request_done:
                self._connection.schedule_unfinished_upload_reset(self)

    def _has_undelivered_response(self) -> bool:
        return True  # Otherwise the response would be neither paused nor waiting to close.


class Http3Connection(Http2Connection):
    """The protocol between a `QuicTransport` and the client's streams."""

    __slots__ = ("_http3", "_quic")

    def __init__(self, server: Http2Server, admitted: ClientConnection, transport: QuicTransport) -> None:
        """Take over the client's address and its place within the limits from `admitted`."""
        engine = Http3Engine(transport.connection, transport.limits.streams)
        super().__init__(server, admitted, engine)
        self._http3 = engine
        self._quic = transport
        self.version = HTTP3
        self.streams_slot = server.worker.meters.counter(
            "lb_http3_streams_total", listener=admitted.connection_limits.listener
        )

    def write(self) -> None:
        if not self._in_after_write:
            self._quic.flush()
        super().write()

    def _can_delay_write(self) -> bool:
        return False  # Acknowledgements are due in any case.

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
        self.listener = listener
        if not listener.http3:
            self.close_when_idle()
