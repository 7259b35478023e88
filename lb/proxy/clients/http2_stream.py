"""
One stream of a client's HTTP/2 connection, presented to an exchange as a `Client`.

State that streams share (the socket, write order, flood limits, GOAWAY) is in `clients.http2`.
"""

from time import monotonic
from typing import TYPE_CHECKING, Final

from lb.errors import ClientError, InternalError
from lb.http.alt_svc import head_with_alt_svc, reply_with_alt_svc
from lb.http.message import (
    RequestFields,
    RequestHead,
    ResponseHead,
    connection_bound_auth_scheme,
    header_values,
)
from lb.http.reply import Reply
from lb.http1.framing import BodyReader, BytesLike
from lb.http2 import grpc
from lb.http2.codes import ErrorCode
from lb.http2.events import DataReceived
from lb.http2.fields import Headers, as_pairs, unchecked_header_lines
from lb.http2.memory_budget import PROGRESS_BYTES_MIN
from lb.http2.sender import OBJECT_BYTES, H2ClosedError
from lb.http2.stream import QUEUED_MAX
from lb.http2.translate import (
    lines_to_fields,
    response_to_h2,
    reusable_header_block,
    trailers_to_fields,
    trailers_to_lines,
)
from lb.model import NO_RESPONSE
from lb.net.proxy_protocol import ProxyAddresses
from lb.proxy.clients.addresses import socket_addresses
from lb.proxy.clients.client import Client
from lb.proxy.sockets.deadlines import NEVER
from lb.proxy.sockets.http2_socket import BRIEF_PAUSE_S, QUEUE_LOW

if TYPE_CHECKING:
    from lb.proxy.clients.http2 import Http2Connection

# Headers up to this size are part of what every request costs. The budget counts the rest.
ORDINARY_HEADER_BYTES: Final = 1024
HEADER_COPIES: Final = 4  # the whole head, its field block, the kept fields, the forwarded block


class Http2Stream(Client):
    """Adapts one HTTP/2 stream to the `Client` interface that an exchange uses."""

    __slots__ = (
        "_body",
        "_connection",
        "_connection_sent",
        "_is_watched",
        "_queued_estimate",
        "_read_paused",
        "_read_paused_at",
        "_request",
        "_request_done",
        "_response_done",
        "_streaming_rpc",
        "_trailers",
        "_unacked",
        "body_bytes",
        "early_body",
        "header_bytes",
        "id",
        "is_shed",
        "sent_bytes",
        "still_sending",
    )  # fmt: skip

    def __init__(self, connection: Http2Connection, stream_id: int, *, end_stream: bool) -> None:
        self.id = stream_id
        self._connection = connection
        self.listener = connection.listener
        self.info = connection.info
        self.exchange = None
        self.pinned = None
        self.write_paused = False
        self.deadline = NEVER
        self._is_watched = False  # The worker's timer checks `deadline`.
        self._request: RequestHead | None = None
        self._request_done = end_stream  # The whole request has arrived.
        # While the request starts, its whole body if that arrived in the same read as the headers.
        self.early_body: DataReceived | None = None
        self._trailers = b""
        self._read_paused = False  # The exchange has paused the request body: the backend is slow.
        self._read_paused_at = 0.0
        self._unacked = 0  # request bytes buffered by the exchange and not returned to the window
        self._watching_pause = False
        self._rate_deadline = NEVER
        self._streaming_rpc = False  # A streaming call, which may be idle for a long time.
        self._body: BodyReader | None = None  # the response body
        self._response_done = False  # The end of the response is written or queued.
        self.sent_bytes = self._connection_sent = 0  # body bytes when the stall timeout last started
        self.header_bytes = self.body_bytes = 0  # The request's bytes, as charged to the budget.
        self.is_shed = False
        self._queued_estimate = 0  # upper bound on the queued response bytes
        self.still_sending = False  # More of the request body has arrived and was discarded.

    @property
    def trailers(self) -> bytes:
        return self._trailers

    @property
    def is_complete(self) -> bool:
        """Whether the whole request has been processed."""
        return self._request_done

    @property
    def is_forwarding_request_body(self) -> bool:
        """Whether a backend is consuming the request body as it arrives."""
        exchange = self.exchange
        return not (self._request_done or self._read_paused) and exchange is not None and exchange.has_backend

    @property
    def can_read_ahead(self) -> bool:
        return self._connection.can_read_ahead

    # Called by the connection: memory.

    def set_memory_charge(self, header_bytes: int, body_bytes: int) -> None:
        """Set how many bytes of memory the request occupies."""
        if not self.is_shed:
            self._connection.header_bytes += header_bytes - self.header_bytes
            self._connection.body_bytes += body_bytes - self.body_bytes
            self.header_bytes, self.body_bytes = header_bytes, body_bytes

    def update_body_memory_charge(self) -> None:
        """Update the charge for the request body, which its exchange frees without notice."""
        exchange = self.exchange
        if exchange is not None:
            # The unacknowledged bytes are among the others, unless a plugin holds them.
            held = exchange.buffered_body_bytes + exchange.unsent_body_bytes
            self.set_memory_charge(self.header_bytes, max(held, self._unacked))

    def throttle_response(self) -> None:
        """Read no more of the response until `try_resume_response` finds that the connection has room."""
        if not self.write_paused and self.exchange is not None and not self._is_caught_up():
            self._pause_writing()

    def _is_caught_up(self) -> bool:
        """
        Whether the client has taken all of the response so far, and has room for more.

        Such a stream is never throttled: a client that reads its responses one after the other
        would wait for it forever, while the unread ones use up the connection's share.
        """
        connection = self._connection
        return not connection.write_paused and connection.engine.can_send(self.id, PROGRESS_BYTES_MIN)

    # Called by the connection: input from the client.

    def start_request(self, fields: Headers, now: float) -> None:
        """Parse the request headers and start an exchange, or send an error response."""
        connection = self._connection
        try:
            head = self._request = connection.parse_head(fields, end_stream=self._request_done)
            if len(head.raw) > ORDINARY_HEADER_BYTES:
                self.set_memory_charge(HEADER_COPIES * (len(head.raw) - ORDINARY_HEADER_BYTES), 0)
            if not head.fields.length:
                self._request_done = True  # No body, even if END_STREAM has not arrived yet.
            if not self._request_done and self.early_body is None:
                self._streaming_rpc = grpc.may_be_streaming_rpc(head.fields.block)
                self._watch_deadline()
                if not head.fields.expects_continue:  # Otherwise the client awaits 100 Continue.
                    self._start_body_timers()
            connection.server.open_exchange(self, head, now, now)
            if self._streaming_rpc and self.deadline != NEVER and not self.write_paused:
                self._start_body_timers()  # Only now is the route known, which sets the timeout.
        except ClientError as error:
            self.reject(fields, self.error_reply(error), now)
        if self.early_body is not None and self._request_done:  # The exchange has taken it.
            self._account_for_data(len(self.early_body.data))
            self.early_body.clear()

    def reject(self, fields: Headers, reply: Reply, now: float) -> None:
        """Respond with `reply` instead of forwarding the request."""
        head, unparsed = self._request, b""
        if head is None:
            if self._connection.server.is_trusted_proxy(self.listener, self.info.address):
                unparsed = unchecked_header_lines(fields)
            by_name = dict(as_pairs(fields))
            method, target = by_name.get(b":method", b""), by_name.get(b":path", b"")
            # `send_reply` must recognise a gRPC call. The other headers are invalid or unchecked.
            is_grpc_call = by_name.get(b"content-type", b"").lower().startswith(grpc.CONTENT_TYPE)
            block = b"\r\ncontent-type: %b\r\n\r\n" % grpc.CONTENT_TYPE if is_grpc_call else b"\r\n"
            head = RequestHead(b"", method, target, self._connection.version, RequestFields(block))
            if reply.status != 421:  # A browser must see this status to retry a gRPC-Web call.
                self._request = head
        self._connection.server.respond(self, head, now, reply, unparsed)

    def on_data(self, payload: bytes, *, end_stream: bool) -> None:
        """Pass request body bytes to the exchange. `end_stream` marks the end of the body."""
        if not payload and not end_stream:
            return  # An empty frame is no progress, so it must not renew any timeout.
        exchange, was_complete = self.exchange, self._request_done
        self._request_done = was_complete or end_stream
        if exchange is None or was_complete:
            self.still_sending = True
            self._connection.release_window(self.id, len(payload))
            return
        if end_stream:
            self._watching_pause = False
            if not self.write_paused:
                self.deadline = NEVER
        elif not self._read_paused and not self.write_paused:
            self.deadline = self._stall_deadline()
            if self._rate_deadline != NEVER:
                self._extend_body_rate_deadline(len(payload))
        exchange.on_request_data(payload, end_stream=end_stream)
        self._account_for_data(len(payload))

    def _account_for_data(self, size: int) -> None:
        """Update the window and the memory charge, after the exchange has received `size` body bytes."""
        if self._read_paused:
            self._unacked += size
            self._connection.adjust_buffered_upload_bytes(size)
        else:
            is_forwarded = self.exchange is not None and self.exchange.has_backend
            if is_forwarded:
                self._connection.forwarded += size
            # Grow the window only for a body that is being forwarded.
            self._connection.release_window(self.id, size, flows=is_forwarded)
        self.update_body_memory_charge()

    def on_trailers(self, fields: Headers) -> None:
        """Store the request trailers and end the body."""
        if self.exchange is not None:
            try:
                self._trailers = trailers_to_lines(fields)
            except ClientError as error:
                self.exchange.on_malformed_body(error.message)
                return
            self.set_memory_charge(self.header_bytes + 2 * len(self._trailers), self.body_bytes)
        self.on_data(b"", end_stream=True)

    def on_closed(self) -> None:
        """Clean up after the stream has closed, and abort its exchange if it is still running."""
        self.deadline = NEVER
        if self._is_watched:
            self._connection.worker.deadlines.unwatch(self)
        self._release_window()
        self._free_request_memory()
        self.write_paused = False
        exchange, self.exchange = self.exchange, None
        if exchange is not None:
            exchange.on_client_disconnect()

    def try_resume_response(self) -> bool:
        """Resume the response if the client has caught up with it; return whether it has."""
        connection = self._connection
        if not self.write_paused or self.is_shed:
            return False
        if connection.throttled and not self._response_done and not self._is_caught_up():
            return False
        if connection.engine.queued_body_size(self.id) >= QUEUE_LOW:
            return False
        self.write_paused = False
        self.deadline = NEVER
        if not self._response_done:
            connection.lagging.discard(self)
        if not self._request_done and not self._read_paused:
            self._start_body_timers()
        if self.exchange is not None:
            self.exchange.resume_response()
        return True

    def schedule_reset_or_send_timeout(self, now: float) -> None:
        """After a write, schedule the reset of an answered stream, or time its unsent rest."""
        if not self._response_done or self.write_paused:
            return
        queued = self._connection.engine.queued_body_size(self.id)
        if not queued:
            self._connection.schedule_unfinished_upload_reset(self)  # The rest of the request is not needed.
        elif self.deadline == NEVER:
            self._start_send_timeout(now)

    def _start_send_timeout(self, now: float) -> None:
        """Give the client one stall timeout to read more of the response."""
        engine = self._connection.engine
        if (stream := engine.streams.get(self.id)) is not None:
            self.sent_bytes, self._connection_sent = stream.sent, engine.sent
            self.deadline = now + self.listener.timeouts.stall
            self._watch_deadline()

    def _is_stalled(self) -> bool:
        """Whether the client has made no real progress since `_start_send_timeout`."""
        connection = self._connection
        stream = connection.engine.streams.get(self.id)
        if stream is None or stream.sent - self.sent_bytes >= PROGRESS_BYTES_MIN:
            return False
        if not self._has_undelivered_response():
            return False
        # A stream with an open window only waits for its turn. A full socket has its own timeout.
        progressing = connection.engine.sent - self._connection_sent >= PROGRESS_BYTES_MIN
        return connection.engine.is_blocked(stream, PROGRESS_BYTES_MIN) or not (
            progressing or connection.write_paused
        )

    def _has_undelivered_response(self) -> bool:
        return self._connection.engine.queued_body_size(self.id) > 0

    def on_deadline(self, now: float) -> None:
        """Handle a timeout while waiting for the client to read or to send more."""
        self.deadline = NEVER
        exchange = self.exchange
        if self.write_paused or exchange is None:
            if self._is_stalled():
                self._send_rst_stream(ErrorCode.CANCEL)
            else:
                self._start_send_timeout(now)
        elif self._read_paused or self._request_done:
            return
        elif self._connection.has_deferred_input:
            self._start_body_timers()  # The client is waiting for the worker.
        elif self._watching_pause:
            self.on_continue_sent()
            exchange.on_request_body_idle()
        elif self._streaming_rpc and exchange.has_backend and not exchange.awaiting_response:
            self._start_body_timers()  # The client may be listening. The backend's timeout still applies.
        else:
            self.fail_slow_body(exchange, now)

    # Called by the exchange: the response.

    def send_interim(self, head: ResponseHead) -> int:
        if self._connection.write_paused and head.status != 100:
            return 0  # The client is not reading, and this response is optional.
        return self._send_informational(head.status, head.fields.forwarded)

    def send_continue(self) -> None:
        self._send_informational(100, b"")

    def _send_informational(self, status: int, lines: bytes) -> int:
        try:
            size = self._connection.engine.send_response(self.id, [(b":status", b"%d" % status)], lines)
        except H2ClosedError:
            return 0  # The stream is closed; a StreamClosed event follows.
        self._connection.flush_frames_soon()
        return size

    def send_head(
        self, request: RequestHead, head: ResponseHead, body: BodyReader | None, payload: BytesLike
    ) -> int:
        if head.status == 401 and _wants_connection_auth(head):
            self._send_rst_stream(ErrorCode.HTTP_1_1_REQUIRED)  # Other requests share this connection.
            return 0
        connection = self._connection
        if self.listener.http3:
            head = head_with_alt_svc(head, self.listener, connection.address)
        self._body = body
        if self.body_bytes:
            self.update_body_memory_charge()
        self._response_done = body is None
        try:
            size = self._send_headers(head, end_stream=body is None)
        except H2ClosedError:
            return 0
        connection.flush_frames_soon()
        return size + self.send_data(payload) if payload else size

    def _send_headers(self, head: ResponseHead, *, end_stream: bool) -> int:
        """Send the headers of the final response. Return the length of their names and values."""
        engine, date = self._connection.engine, self._connection.worker.date
        encoded = reusable_header_block(head, date) if engine.accepts_encoded_headers else None
        if encoded is None:
            fields = response_to_h2(head, date)
            return engine.send_response(self.id, fields, head.fields.forwarded, end_stream=end_stream)
        engine.send_encoded_response(self.id, encoded.block, end_stream=end_stream)
        return encoded.size

    def send_data(self, payload: BytesLike) -> int:
        connection = self._connection
        engine = connection.engine
        try:
            engine.send_data(self.id, payload)
        except H2ClosedError:
            return 0
        under_pressure = connection.worker.budget.under_pressure
        if engine.queued or under_pressure:  # Otherwise the write can wait for the end of the response.
            self._queued_estimate += len(payload) + OBJECT_BYTES
        if self._queued_estimate > QUEUED_MAX or (engine.queued and under_pressure):
            connection.write()
            queued = self._queued_estimate = engine.queued_body_size(self.id)
            if queued > QUEUED_MAX and not self.write_paused:
                self._pause_writing()
        else:
            connection.flush_frames_soon()
        return len(payload)

    def _pause_writing(self) -> None:
        self.write_paused = True
        self._start_send_timeout(monotonic())
        self._connection.lagging.add(self)
        if self.exchange is not None:
            self.exchange.pause_response()

    def send_end(self) -> int:
        if self._response_done:
            return 0
        self._response_done = True
        body, self._body = self._body, None
        lines = b"" if body is None else body.trailers
        try:
            if lines and (trailers := trailers_to_fields(lines)):
                self._connection.engine.send_trailers(self.id, trailers)
            else:
                self._connection.engine.end_stream(self.id)
        except H2ClosedError:
            return 0
        self._connection.flush_frames_soon()
        return len(lines)

    def send_reply(self, reply: Reply, method: bytes) -> int:
        if reply.status == NO_RESPONSE:
            # Other streams may be for other hosts. After REFUSED_STREAM, clients would retry.
            self._send_rst_stream(ErrorCode.CANCEL)
            return 0
        connection = self._connection
        if self.listener.http3:
            reply = reply_with_alt_svc(reply, self.listener, connection.address)
        worker = connection.worker
        prepared = worker.replies.get(reply)
        data, body = prepared.render(worker.via, worker.date, method, close=False), prepared.body_for(method)
        fields = prepared.fields_memo
        if fields is None:
            line, _, lines = data.partition(b"\r\n\r\n")[0].partition(b"\r\n")
            fields = prepared.fields_memo = [(b":status", line[9:12]), *lines_to_fields(b"\r\n" + lines)]
        if reply.outcome != "ok" and grpc.is_grpc(self._request):
            own_names = (b"date", b"proxy-status")
            fields = [
                (b":status", b"200"),
                (b"content-type", b"application/grpc"),
                *grpc.grpc_status_fields(reply),
                *(field for field in fields if field[0] in own_names),
            ]
            body = b""
        self._response_done = True
        try:
            connection.engine.send_response(self.id, fields, end_stream=not body)
            if body:
                connection.engine.send_data(self.id, body, end_stream=True)
        except H2ClosedError:
            return 0
        connection.flush_frames_soon()
        return len(data)

    def send_upgrade(self, head: ResponseHead) -> int:
        raise InternalError("internal error: an HTTP/2 request cannot switch protocols")

    def ensure_dead_peer_detection(self) -> None:
        """Do nothing: the connection sends its own PING frames."""

    def close_after_response(self) -> None:
        """Do nothing: the end of one stream must not close a shared connection."""

    def drain_connection(self) -> None:
        self._connection.close_when_idle()

    def on_request_done(self, now: float) -> None:
        self.exchange = None
        if self.pinned is not None:
            self.pinned.close()
        if not self.write_paused:
            self.deadline = NEVER  # The deadline was for the request body.
        self._release_window()
        self._free_request_memory()
        self._connection.on_response_done(self)

    def abort(self, outcome: str) -> None:
        self.exchange = None
        self._release_window()
        is_grpc_call = grpc.is_grpc(self._request)
        self._free_request_memory()
        if self._response_done:
            return
        if is_grpc_call:
            self._response_done = True
            fields = [
                (b"grpc-status", b"%d" % grpc.UNAVAILABLE),
                (b"grpc-message", grpc.abort_message(outcome)),
            ]
            try:
                self._connection.engine.send_trailers(self.id, fields)
            except H2ClosedError:
                return
            self._connection.on_response_done(self)
        else:
            self._send_rst_stream(ErrorCode.INTERNAL_ERROR)

    # Called by the exchange: the request.

    def deliver_early_body(self) -> None:
        if self.early_body is not None and self.exchange is not None and not self._request_done:
            self._request_done = True
            self.exchange.on_request_data(self.early_body.data, end_stream=True)

    def pause_reading(self) -> None:
        if not self._request_done:
            if not self._read_paused:
                self._read_paused_at = monotonic()
            self._read_paused = True
            if not self.write_paused:
                self.deadline = NEVER

    def resume_reading(self) -> None:
        has_backend = self.exchange is not None and self.exchange.has_backend
        if has_backend and not self._request_done:
            self._connection.engine.grow_windows(self.id)
        if self._read_paused:
            self._read_paused = False
            self._release_window(flows=has_backend and monotonic() < self._read_paused_at + BRIEF_PAUSE_S)
            if not self._request_done and not self.write_paused:
                self._start_body_timers()
        if has_backend and not self._request_done:
            # Uploads that wait for this one's backend may hold the whole window, and nothing else frees it.
            self._connection.adjust_buffered_upload_bytes(0)

    def on_continue_sent(self) -> None:
        self._watching_pause = False
        if not self._request_done and not self._read_paused and not self.write_paused:
            self._start_body_timers()

    def watch_body_pause(self) -> None:
        if not self._request_done and not self._read_paused and not self.write_paused:
            self._watching_pause = True
            self.deadline = self._stall_deadline()

    def start_tunnel(self) -> None:
        raise InternalError("internal error: an HTTP/2 request cannot switch protocols")

    def socket_addresses(self) -> ProxyAddresses | None:
        return self._connection.proxy_addresses or socket_addresses(self._connection.transport)

    def proxy_header(self, version: str, address: str) -> bytes:
        return self._connection.proxy_header(version, address)

    def count_limit_hit(self, limit: str) -> None:
        self._connection.connection_limits.count_limit_hit(limit)

    # Internal helpers.

    def _watch_deadline(self) -> None:
        self._is_watched = True
        self._connection.worker.deadlines.watch(self)

    def _free_request_memory(self) -> None:
        """Free the request: the stream may stay open for long if its response is not read."""
        self._request = None
        self._trailers = b""
        if self.header_bytes or self.body_bytes:
            self.set_memory_charge(0, 0)

    def _release_window(self, *, flows: bool = False) -> None:
        """Return the buffered request bytes to the client's flow-control window."""
        unacked, self._unacked = self._unacked, 0
        if unacked:
            if flows:
                self._connection.forwarded += unacked
            self._connection.adjust_buffered_upload_bytes(-unacked)
            self._connection.release_window(self.id, unacked, flows=flows)

    def _send_rst_stream(self, code: int) -> None:
        self._response_done = True
        if self.id in self._connection.streams:
            self._connection.reset_stream(self.id, code)

    def _stall_timeout(self) -> float:
        if self._streaming_rpc and self.exchange is not None:
            return self.exchange.rpc_idle_s
        return self.listener.timeouts.stall

    def _start_body_timers(self) -> None:
        if self._streaming_rpc:
            self.deadline = self._stall_deadline()
        else:
            super()._start_body_timers()


def _wants_connection_auth(head: ResponseHead) -> bool:
    """Whether WWW-Authenticate asks for connection-based authentication (RFC 4559 6)."""
    return any(map(connection_bound_auth_scheme, header_values(head.fields.block, b"www-authenticate")))
