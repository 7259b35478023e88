"""
A client's HTTP/3 connection, once its handshake is complete.

The limits, timeouts, memory budget and graceful shutdown are those of HTTP/2, whose classes these extend.
The difference is that a response stays in this process until the client has acknowledged it.
"""

from __future__ import annotations

from time import monotonic
from typing import TYPE_CHECKING

from lb.http.message import RequestHead
from lb.http2.fields import Headers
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


class Http3Stream(Http2Stream):
    """One request. The stall timeout also covers the bytes that are sent but not acknowledged."""

    __slots__ = ()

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
