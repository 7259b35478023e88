"""
An HTTP/2 connection to a backend, and the streams that exchanges open on it.

Two rules follow from the behaviour of real servers. Streams are opened only after the backend's
SETTINGS arrive and never beyond its limit, because some servers close the connection on one excess
stream. Idle connections are never pinged, and others rarely, because gRPC servers penalise that.

Servers also end a whole connection over one request: nginx does so for trailers, and nginx, HAProxy
and Tomcat for headers beyond limits that they do not advertise. Such a request therefore gets a
connection to itself. That a backend has accepted one large request says little about the next,
because there are separate limits for the total size, for one field and for the number of fields.
"""

import asyncio
import select
from collections.abc import Callable, Mapping
from time import monotonic
from typing import TYPE_CHECKING, Final

from lb.balance.failure_attribution import classify_stream_reset
from lb.balance.retry import Failure
from lb.errors import BackendError, ClientError
from lb.http.local_reply import BODILESS
from lb.http.message import RequestHead, ResponseHead
from lb.http.reply import Reply
from lb.http1.client_timeout import client_timeout
from lb.http1.forwarding import build_request_headers, lines_after_host
from lb.http1.framing import BytesLike, ChunkedDecoder, as_bytes
from lb.http2 import events as h2_events
from lb.http2 import grpc, reset_budget
from lb.http2 import settings as h2_settings
from lb.http2.codes import ErrorCode, Setting
from lb.http2.fast_translate import translate_response
from lb.http2.fields import FIELD_BYTES, Headers
from lb.http2.sender import H2ClosedError
from lb.http2.stream import QUEUED_MAX
from lb.http2.translate import (
    Fields,
    forwardable_underscore_headers,
    request_to_h2,
    trailers_to_fields,
    trailers_to_lines,
)
from lb.net.tls import HTTP2
from lb.proxy.interfaces.backend import (
    INTERIM_BYTES_MAX,
    BackendExchange,
    BackendStream,
    describe_expired_timeout,
    grant_streaming_extension,
)
from lb.proxy.interfaces.request_body import RequestBody
from lb.proxy.sockets.deadlines import NEVER
from lb.proxy.sockets.http2_socket import (
    BRIEF_PAUSE_S,
    PING_TIMEOUT_S,
    QUEUE_LOW,
    Http2Socket,
)
from lb.proxy.sockets.raw_socket import has_unread_data
from lb.proxy.sockets.tls_errors import TlsAlertError
from lb.proxy.worker_state import WRITE_HIGH, WRITE_LOW

if TYPE_CHECKING:
    from lb.proxy.backends.http2_pool import Http2Pool

# Silence with open streams before a PING is sent. gRPC servers penalise four pings in 5 minutes.
PING_AFTER_S: Final = 330.0
# How long a client that sends keepalives waits for an unhealthy backend. Not Final: tests patch it.
KEEPALIVE_TIMEOUT_S = PING_TIMEOUT_S

# A connection is presumed dead if it has been silent for this long since its first unanswered
# write, and a request on it has been abandoned. Not Final: tests patch it.
PRESUMED_DEAD_S = 3.0
COALESCE_BYTES: Final = 4096  # bytes of a response that are queued at a time for a slow client
# Servers accept this much by default. The size is counted as in RFC 9113 6.5.2.
HEAD_BYTES_TYPICAL_MAX: Final = 8192
HEAD_FIELDS_TYPICAL_MAX: Final = 96
_REJECTED_HEAD_STATUSES: Final = (400, 414, 431)
# Streams per connection. After 1,000, Hypercorn closes the connection and fails its open streams,
# and nginx closes it gracefully. Staying below that avoids both.
LIFETIME_STREAMS_MAX: Final = 900


class Http2BackendConnection(Http2Socket):
    """The asyncio protocol between a backend's socket and its streams. No method awaits."""

    __slots__ = (
        "_got_goaway",
        "_impatient",
        "_large_head_stream",
        "_last_frame_at",
        "_ping_pending",
        "_pinged_at",
        "_poll",
        "_resets",
        "_streams_max",
        "_unanswered_since",
        "deadline",
        "expires",
        "head_max",
        "idle_since",
        "lagging",
        "pool",
        "presumed_dead_at",
        "response_count",
        "scheme",
        "shared_head_max",
        "streams",
    )  # fmt: skip

    def __init__(self, pool: Http2Pool, loop: asyncio.AbstractEventLoop, expires: float) -> None:
        super().__init__(h2_settings.new_upstream_connection(), loop)
        self.streams: dict[int, Http2BackendStream] = {}
        self.lagging: set[Http2BackendStream] = set()  # streams whose request body is blocked
        self.response_count = 0
        self.expires = expires  # No new streams are opened after this monotonic time.
        self.idle_since = NEVER  # when the connection became idle
        self.deadline = NEVER
        self.head_max = h2_settings.HEAD_BYTES_MAX  # Larger request headers are not sent.
        self.shared_head_max = HEAD_BYTES_TYPICAL_MAX  # Larger ones are not sent beside other requests.
        self._large_head_stream: Http2BackendStream | None = None  # It has the connection to itself.
        self.pool = pool
        self._poll = select.poll()
        self.scheme = b"http"
        self._streams_max = -1  # -1 until the backend's SETTINGS arrive
        self._last_frame_at = 0.0
        self._unanswered_since = NEVER  # the first write of a request since `_last_frame_at`
        self.presumed_dead_at = NEVER  # see PRESUMED_DEAD_S
        self._resets = reset_budget.ResetCounter()
        self._ping_pending = False  # A liveness PING is outstanding.
        self._pinged_at = -NEVER
        self._impatient: set[Http2BackendStream] = set()  # See `fail_if_unresponsive`.
        self._got_goaway = False

    # asyncio protocol callbacks.

    def connection_made(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        transport.set_write_buffer_limits(WRITE_HIGH, WRITE_LOW)
        self._poll.register(transport.get_extra_info("socket").fileno(), select.POLLIN)
        tls = transport.get_extra_info("tls")
        if tls is not None:
            self.scheme = b"https"
            if tls.protocol != HTTP2:
                self._fail_connection(
                    "the backend does not offer HTTP/2: remove the upstream's `protocol` setting"
                )
                return
        self._settings_sent_at = monotonic()
        self.write()

    def data_received(self, data: bytes) -> None:
        if self.end_reason:
            return
        if self._streams_max < 0 and data.startswith((b"HTTP/1", b"\x15\x03")):
            self._fail_connection(
                "the backend does not support HTTP/2 on this port: remove `protocol`, or check the port"
            )
            return
        self._expect_write()
        self.engine.receive_data(data)
        now, events = monotonic(), self.engine.events()
        if events or not self.engine.awaits_continuation:  # An unfinished header block stalls all streams.
            self._last_frame_at = now
            self._ping_pending = False
            self._unanswered_since = self.presumed_dead_at = NEVER
        self._handle_events(events, now)
        self.write()

    def eof_received(self) -> bool:
        return False  # The transport closes itself, connection_lost follows.

    def connection_lost(self, error: Exception | None) -> None:
        if isinstance(error, TlsAlertError):
            # No stream is opened before the backend's SETTINGS, so the pool fails waiting requests.
            self.pool.log_and_classify_alert(error, responded=self._streams_max >= 0)
            self._fail_connection(str(error))
        elif self._transport is not None:  # Otherwise connecting failed, and the caller reports it.
            self._fail_connection(
                "the backend reset the connection" if error else "the backend closed the connection"
            )

    def pause_writing(self) -> None:
        self.write_paused = True

    def resume_writing(self) -> None:
        self.write_paused = False
        self.write()

    def on_deadline(self, now: float) -> None:
        """Close an idle connection, or ping a backend that is silent with open streams."""
        if now >= self.presumed_dead_at:
            self.pool.avoid_silent_connections(self._unanswered_since)
        if not self.streams:
            self.deadline = NEVER
            self.close()
        elif self._ping_pending:
            self._fail_connection("the backend stopped responding")
        elif now >= self._last_frame_at + PING_AFTER_S:
            self._ping_pending = True
            self.deadline = now + PING_TIMEOUT_S
            self._ping(now)
        else:
            self.deadline = self._last_frame_at + PING_AFTER_S

    # Called by the pool.

    def can_open_stream(self, now: float) -> bool:
        """Whether a new stream may be opened. `now` is monotonic time."""
        pool = self.pool
        if now >= self.presumed_dead_at:
            pool.avoid_silent_connections(self._unanswered_since)
        return (
            len(self.streams) < self._streams_max
            and now < self.expires
            and not self.end_reason
            and now < self.presumed_dead_at
            and self._last_frame_at >= pool.silent_since
            and (not self._resets.count or self._stream_resets_allowed(now) > len(self.streams))
            and len(self.streams) < reset_budget.RESETS_MAX
            and not self.is_backlogged
            and self.engine.send_window > 0  # Otherwise a body would wait behind others' unread data.
            and (bool(self.streams) or self._is_socket_open())
        )

    def is_worth_replacing(self, now: float) -> bool:
        """Whether this idle connection can take so little that a new one would serve better."""
        blocked = self._streams_max == 0 or self.engine.send_window <= 0
        return blocked or self._stream_resets_allowed(now) <= self._resets.count

    def _stream_resets_allowed(self, now: float) -> int:
        return self._resets.remaining(reset_budget.RESETS_MAX, self._streams_max, now)

    def _is_socket_open(self) -> bool:
        """Poll the socket to detect a close that the event loop has not reported yet."""
        return not self._poll.poll(0) or has_unread_data(self._transport)

    def close(self) -> None:
        """Send GOAWAY and close. Open streams fail."""
        if not self.end_reason and self._transport is not None:
            try:
                self.engine.terminate_connection()
                self._transport.write(self.engine.data_to_send())
            except H2ClosedError:
                pass  # GOAWAY was already sent.
            self._close_and_fail_streams("Accord closed the connection")

    # Called by streams.

    @property
    def got_goaway_after_response(self) -> bool:
        """Whether the backend has sent both a response and a GOAWAY on this connection."""
        return self._got_goaway and self.response_count > 0

    def mark_awaiting_reply(self, now: float) -> None:
        """Note that part of a request was sent."""
        self._unanswered_since = min(self._unanswered_since, now)

    def arm_presumed_dead_timer(self) -> None:
        """Note that a request was abandoned: see PRESUMED_DEAD_S."""
        self.presumed_dead_at = self._unanswered_since + PRESUMED_DEAD_S

    def fail_if_unresponsive(self, stream: Http2BackendStream, now: float) -> None:
        """
        Fail `stream` unless the backend sends any frame in time after a PING.

        The other streams stay, because a server with one thread also ignores a PING while it computes.
        """
        if now >= self._pinged_at + PING_AFTER_S:
            self._ping(now)
        if self._last_frame_at < self._pinged_at:
            if not self._impatient:
                delay = max(0.0, self._pinged_at + KEEPALIVE_TIMEOUT_S - now)
                self._loop.call_later(delay, self._fail_impatient_streams)
            self._impatient.add(stream)

    def call_soon(self, action: Callable[[], None]) -> None:
        """Call `action` in the next iteration of the event loop."""
        self._loop.call_soon(action)

    def count_reset(self, code: int, now: float) -> None:
        """Count a stream that either end has reset."""
        self._resets.add(now)
        if code == ErrorCode.REFUSED_STREAM and self._resets.count > 1:
            self.expires = 0.0  # The handlers of cancelled streams may still occupy its slots.
        elif self.pool.is_reserved(self):
            self.expires = 0.0  # The backend may be about to close it, which would hit the next request.

    def fail_stream_unprocessed_soon(self, stream: Http2BackendStream) -> None:
        """
        Fail a stream as unprocessed in the next loop iteration, after `send_request` has returned.
        """
        self._loop.call_soon(
            stream.fail, Failure.UNPROCESSED, "the backend is closing the connection (GOAWAY)"
        )

    def schedule_431(self, exchange: BackendExchange, detail: str) -> None:
        """Schedule a 431 response for a request whose headers exceed the backend's limit."""
        self._loop.call_soon(exchange.end_early, Reply(431, "too_large", detail))

    def reserve(self, stream: Http2BackendStream, *, has_large_head: bool) -> None:
        """Give this idle connection to `stream` alone, until that stream closes."""
        self._large_head_stream = stream if has_large_head else None
        self.pool.reserve(self)

    def blame_large_head(self) -> None:
        """
        Return 431 for a request with large headers that the backend has answered only with an error code.

        A retry would fail in the same way, and the failure must not count against the backend.
        """
        stream = self._large_head_stream
        if stream is not None and not stream.has_response:
            stream.reject_large_head()

    def remove_stream(self, stream: Http2BackendStream, now: float) -> None:
        """Remove a closed stream and notify the pool."""
        self.streams.pop(stream.id, None)
        self._large_head_stream = None
        self.lagging.discard(stream)
        self.pool.unwatch(stream)
        if not self.streams:
            self.pool.on_connection_idle(self, now)
        self.pool.wake_waiters()

    # Internal helpers.

    def _ping(self, now: float) -> None:
        self._pinged_at = now
        self.send_ping()

    def _fail_impatient_streams(self) -> None:
        streams, self._impatient = self._impatient, set()
        if self._last_frame_at < self._pinged_at:
            for stream in streams:
                stream.cancel(Failure.RESET, "the backend stopped responding")

    def _handle_events(self, events: list[h2_events.Event], now: float) -> None:
        for event in events:
            if isinstance(event, h2_events.SettingsReceived):
                self._apply_settings(event.settings, now)
            elif isinstance(event, h2_events.GoAwayReceived):
                self._on_goaway(event.error_code, now)
            elif isinstance(event, h2_events.ConnectionClosed):
                detail = f"HTTP/2 protocol error from the backend: {event.reason}"
                self._fail_connection(detail if event.reason else "the backend closed the connection")
                return
            elif isinstance(event, h2_events.StreamEvent):
                if (stream := self.streams.get(event.stream_id)) is not None:
                    try:
                        stream.handle_event(event, now)
                    except (BackendError, ClientError) as error:
                        stream.cancel(Failure.BAD_RESPONSE, error.message)
                elif isinstance(event, h2_events.DataReceived):
                    self.release_window(event.stream_id, len(event.data))
            else:
                self.size_window_from_rtt(event, now)

    def _on_goaway(self, code: int, now: float) -> None:
        self.expires = 0.0  # The engine closes streams above the last stream ID as refused.
        self._got_goaway = True
        if code:  # The error code varies by server.
            self.blame_large_head()
            if not self.pool.is_reserved(self) or now < self.pool.multiplexes_from:
                self.pool.stop_multiplexing(h2_settings.error_code_label(code).upper(), now)

    def _apply_settings(self, settings: Mapping[int, int], now: float) -> None:
        """Apply the backend's stream and header size limits."""
        previous = self._streams_max
        streams_max = settings.get(Setting.MAX_CONCURRENT_STREAMS)
        if (head_max := settings.get(Setting.MAX_HEADER_LIST_SIZE)) is not None:
            self.head_max = self.shared_head_max = min(head_max, h2_settings.HEAD_BYTES_MAX)
        if previous < 0 or streams_max is not None:
            limit = h2_settings.BACKEND_STREAMS_MAX
            self._streams_max = limit if streams_max is None else min(streams_max, limit)
        if previous <= 0 < self._streams_max:
            self.pool.on_connection_ready(self, now)

    def _after_write(self) -> None:
        for stream in tuple(self.lagging):
            stream.resume_upload_if_drained()

    def _fail_connection(self, reason: str) -> None:
        """Close because the backend disconnected, stopped responding or violated the protocol."""
        if not self.end_reason:
            if not self.streams:
                self.pool.record_backend_idle_close(self)
            self._close_and_fail_streams(reason)

    def _close_and_fail_streams(self, reason: str) -> None:
        """Close the socket and fail all open streams."""
        self.end_reason = reason
        self.deadline = NEVER
        self.engine.close_and_release_resources()
        if self._transport.get_write_buffer_size():
            self._transport.abort()  # `close` would wait for a backend that may never read.
        else:
            self._transport.close()
        streams, self.streams = self.streams, {}
        self.lagging.clear()
        self.pool.on_connection_lost(self, reason)
        # A server should finish open streams after GOAWAY, but some close early. One that closes over
        # large headers has unread input, so a TCP reset may overtake its GOAWAY.
        large, self._large_head_stream = self._large_head_stream, None
        is_excused = self._got_goaway or (large is not None and not large.has_response)
        for stream in streams.values():
            self.pool.unwatch(stream)
            stream.fail(Failure.STALE if is_excused else Failure.RESET, reason)


def _underscore_metadata(
    head: RequestHead, fields: Fields, block: bytes, exchange: BackendExchange
) -> Fields:
    """Return a call's metadata with `_` in its names, unless it collides with `fields` or `block`."""
    if head.fields.plain:
        return []
    return forwardable_underscore_headers(head, fields + request_to_h2(block), exchange.plugin_headers)


def _measure_head(fields: Fields, block: bytes, exact_above: int) -> tuple[int, int]:
    """
    Return the size of a request's headers (RFC 9113 6.5.2) and the number of fields, or slightly more.

    A size above `exact_above` is exact. `block` is a result of `build_request_headers`.
    """
    count = len(fields) + block.count(b"\n") - 3  # The block has Host, and ends with an empty line.
    size = len(block) + count * FIELD_BYTES
    for name, value in fields:
        size += len(name) + len(value)
    if size > exact_above:
        size = sum([len(name) + len(value) + FIELD_BYTES for name, value in fields + request_to_h2(block)])
    return size, count


class Http2BackendStream(BackendStream):
    """
    One request on an HTTP/2 backend connection, presented to an exchange as a `BackendStream`.
    """

    __slots__ = (
        "_body",
        "_coalesced",
        "_connection",
        "_exchange",
        "_head",
        "_interim_bytes",
        "_is_rpc",
        "_paused",
        "_paused_at",
        "_request_done",
        "_response_s",
        "_stall_s",
        "_unacked",
        "_written_at",
        "deadline",
        "id",
    )  # fmt: skip

    def __init__(self, connection: Http2BackendConnection, response_s: float, stall_s: float) -> None:
        self.id = 0
        self.write_paused = False
        self.reuse_delay_s = 0.0
        self.deadline = NEVER
        self._connection = connection
        self._exchange: BackendExchange | None = None
        self._head: ResponseHead | None = None  # the response headers, once received
        self._body: ChunkedDecoder | None = None  # the response body, set with `_head`
        self._is_rpc = False  # a gRPC or Connect call
        self._request_done = False  # The whole request has been sent.
        self._written_at = 0.0  # when request data was last sent
        self._paused = False  # Reading is paused because the client is slow.
        self._paused_at = 0.0
        self._unacked = 0  # response bytes buffered for the client and not returned to the window
        self._coalesced = b""  # the most recent of those bytes: see `_coalesce_data`
        self._interim_bytes = 0
        self._response_s = response_s
        self._stall_s = stall_s

    # Called by the exchange.

    def send_request(
        self,
        exchange: BackendExchange,
        head: RequestHead,
        host: bytes,
        via: bytes,
        body: RequestBody | None,
        now: float,
    ) -> bool:
        connection = self._connection
        block = build_request_headers(head, host=host, client=exchange.client_info, via=via)
        fields = [(b":method", head.method), (b":scheme", connection.scheme), (b":path", head.target),
                  (b":authority", host), (b"x-request-id", exchange.request_id)]  # fmt: skip
        self._response_s = exchange.response_timeout or self._response_s
        self._stall_s = exchange.response_timeout or self._stall_s
        self._is_rpc = grpc.may_be_streaming_rpc(head.fields.forwarded)
        if self._is_rpc:
            fields += _underscore_metadata(head, fields, block, exchange)
            self._response_s = self._stall_s = exchange.rpc_idle_s
        size, count = _measure_head(fields, block, connection.shared_head_max)
        if size > connection.head_max:
            detail = f"the request headers exceed the backend's limit ({connection.head_max} bytes)"
            connection.schedule_431(exchange, detail)
            return True
        is_large = size > connection.shared_head_max or count > HEAD_FIELDS_TYPICAL_MAX
        may_have_trailers = body is not None and head.fields.trailer != b""  # Others are not forwarded.
        if is_large or may_have_trailers or now < connection.pool.multiplexes_from:
            if connection.streams:
                return False
            connection.reserve(self, has_large_head=is_large)
        self._exchange = exchange
        self._open(fields, lines_after_host(block, host), exchange, body, now)
        if body is not None and head.fields.expects_continue:
            self.deadline = NEVER  # The client is briefly waiting for 100 Continue.
        return True

    def _open(
        self, fields: Fields, lines: bytes, exchange: BackendExchange, body: RequestBody | None, now: float
    ) -> None:
        """Open the stream with these headers, and send the part of the body that has arrived."""
        connection = self._connection
        try:
            self.id = connection.engine.send_request(fields, lines, end_stream=body is None)
        except H2ClosedError:  # A GOAWAY has just arrived.
            connection.fail_stream_unprocessed_soon(self)
            return
        connection.streams[self.id] = self
        self._written_at = now
        connection.mark_awaiting_reply(now)
        if self.id >= 2 * LIFETIME_STREAMS_MAX:
            connection.expires = 0.0
        connection.pool.watch(self)
        if body is None:
            self._request_done = True
            # Server-sent events need no large window, and a large window needs free memory.
            if b"event-stream" not in lines and exchange.can_read_ahead:
                connection.engine.grow_windows(self.id)
            self.deadline = now + self._response_s
            connection.flush_frames_soon()
        else:
            self.send_body(body.data_to_send_with_head(), body)

    def send_body(self, payload: BytesLike, body: RequestBody) -> None:
        connection = self._connection
        engine = connection.engine
        self._request_done = body.is_last_chunk
        trailers = trailers_to_fields(body.trailers) if body.is_last_chunk and body.trailers else []
        try:
            if payload or (body.is_last_chunk and not trailers):
                engine.send_data(self.id, as_bytes(payload), end_stream=body.is_last_chunk and not trailers)
            if trailers:
                connection.expires = 0.0  # The backend may object to them after it has responded.
                engine.send_trailers(self.id, trailers)
            if engine.queued_body_size(self.id) > QUEUED_MAX:
                connection.write()
                if engine.queued_body_size(self.id) > QUEUED_MAX:
                    self._pause_request_body()
        except H2ClosedError:
            return  # The stream is closed; a StreamClosed event follows.
        connection.flush_frames_soon()
        self._written_at = monotonic()
        connection.mark_awaiting_reply(self._written_at)
        self._update_deadline()

    def _pause_request_body(self) -> None:
        if not self.write_paused:
            self.write_paused = True
            self._connection.lagging.add(self)
            if self._exchange is not None:
                self._exchange.pause_request()

    @property
    def got_goaway_after_response(self) -> bool:
        return self._connection.got_goaway_after_response

    def wait_time(self, now: float) -> float:
        waited = now - self._written_at
        return waited if self._request_done or self.write_paused else -waited

    @property
    def unsent_bytes(self) -> int:
        stream = self._connection.engine.find_stream(self.id)
        return 0 if stream is None else stream.memory

    def suspend_response_timeout(self) -> None:
        self._request_done = False
        self._update_deadline()

    def half_close(self) -> None:
        # The request is complete, so the stream is already half-closed.
        self._connection.arm_presumed_dead_timer()
        route_timeout = 0.0 if self._exchange is None else self._exchange.response_timeout
        self._stall_s = min(self._stall_s, route_timeout or self._connection.pool.stall_timeout)
        if self.deadline != NEVER:
            timeout = self._stall_s if self.has_response else self._response_s
            self.deadline = min(self.deadline, monotonic() + timeout)

    def check_liveness(self, now: float) -> None:
        if self._is_rpc and self._exchange is not None:
            self._connection.fail_if_unresponsive(self, now)

    def pause_reading(self) -> None:
        if not self._paused:
            self._paused_at = monotonic()
        self._paused = True
        self.deadline = NEVER

    def resume_reading(self) -> None:
        self._paused = False
        if self._coalesced:
            self._connection.call_soon(self._flush)
        read_ahead = self._exchange is not None and self._exchange.can_read_ahead
        self._release_window(flows=read_ahead and monotonic() < self._paused_at + BRIEF_PAUSE_S)
        self._update_deadline()

    def close(self) -> None:
        self._exchange = None
        self._release_window()
        if self.id in self._connection.streams:
            self._connection.arm_presumed_dead_timer()
            self._connection.reset_stream(self.id, ErrorCode.CANCEL)

    # Called by the connection.

    def handle_event(self, event: h2_events.StreamEvent, now: float) -> None:
        """Handle an event for this stream."""
        if isinstance(event, h2_events.DataReceived):
            self._on_data(event.data, now, end_stream=event.end_stream)
            return
        self._flush()
        if isinstance(event, h2_events.ResponseReceived):
            self._on_response_head(event.headers, now, end_stream=event.end_stream)
        elif isinstance(event, h2_events.TrailersReceived):
            self._on_trailers(trailers_to_lines(event.headers))
            self._finish_response(now)
        elif isinstance(event, h2_events.InformationalResponseReceived):
            self._on_interim_response(event.headers)
        elif isinstance(event, h2_events.StreamClosed):
            self._on_stream_closed(event, now)

    def _on_interim_response(self, fields: Headers) -> None:
        """Forward a 1xx response, up to a limit: flow control does not apply to headers."""
        exchange = self._exchange
        if exchange is None or self._interim_bytes > INTERIM_BYTES_MAX:
            return
        self._interim_bytes += sum([field.size for field in fields])
        self._update_deadline()
        exchange.on_interim_response(translate_response(fields, exchange.method, end_stream=True))

    def _on_stream_closed(self, event: h2_events.StreamClosed, now: float) -> None:
        """Handle the closing of the stream, and fail the exchange if it is unfinished."""
        if event.error_code == ErrorCode.ENHANCE_YOUR_CALM:
            self._connection.blame_large_head()
        if event.error_code:
            self._connection.count_reset(event.error_code, now)
        self._connection.remove_stream(self, now)
        if self._exchange is None:
            self.deadline = NEVER
        elif self._exchange.method == b"HEAD" and self.has_response:
            self._finish_response(now)  # Tolerate a body in a response to HEAD, which Granian sends.
        elif event.reason:
            self.fail(Failure.BAD_RESPONSE, event.reason)
        else:
            reason = h2_settings.error_code_label(event.error_code).upper()
            self.fail(self._classify_reset(event.error_code), f"the backend reset the stream: {reason}")

    def _classify_reset(self, code: int) -> Failure:
        if self._exchange is None:
            return Failure.STREAM
        fields = self._exchange.head.fields.forwarded
        return classify_stream_reset(
            code, responded=self.has_response, has_deadline=client_timeout(fields) != NEVER
        )

    def _on_response_head(self, fields: Headers, now: float, *, end_stream: bool) -> None:
        exchange, connection = self._exchange, self._connection
        if exchange is None:
            return
        head = self._head = translate_response(fields, exchange.method, end_stream=end_stream)
        connection.response_count += 1
        if head.status in _REJECTED_HEAD_STATUSES and connection.pool.is_reserved(connection):
            connection.expires = 0.0  # The backend may be about to close it.
        if not self._is_rpc:
            exchange.mark_non_grpc_upstream()
        self._body = body = ChunkedDecoder()  # Only stores trailers; END_STREAM ends the body.
        self.deadline = now + self._stall_s
        # Some servers (Hypercorn, Granian) end bodiless responses with an empty DATA frame.
        bodiless = end_stream or exchange.method == b"HEAD" or head.status in BODILESS
        exchange.on_response_head(head, None if bodiless else body, b"", now)
        if end_stream:
            self._finish_response(now)

    def _on_data(self, data: bytes, now: float, *, end_stream: bool) -> None:
        exchange = self._exchange
        if exchange is not None and data:
            if not self._paused:
                self.deadline = now + self._stall_s
            if self._paused or self._coalesced:
                self._coalesce_data(data)
            else:
                exchange.on_response_data(data)
        if self._paused and self._exchange is not None and not end_stream:
            self._unacked += len(data)
        else:
            flows = exchange is not None and exchange.can_read_ahead
            self._connection.release_window(self.id, len(data), flows=flows)
        if end_stream:
            self._flush()
            self._finish_response(now)

    def _coalesce_data(self, data: bytes) -> None:
        """Join small pieces for a slow client: queued singly, each costs many times its size."""
        self._coalesced += data
        if len(self._coalesced) >= COALESCE_BYTES or not self._paused:
            self._flush()

    def _flush(self) -> None:
        if self._coalesced and self._exchange is not None:
            held, self._coalesced = self._coalesced, b""
            self._exchange.on_response_data(held)

    def _on_trailers(self, trailers: bytes) -> None:
        if self._body is not None:
            self._body.trailers = trailers
            if self._exchange is not None:
                self._exchange.on_response_trailers(trailers)

    def _finish_response(self, now: float) -> None:
        """Report the complete response to the exchange."""
        exchange, self._exchange = self._exchange, None
        self.deadline = now + PING_TIMEOUT_S  # Limits the wait for the rest of the request to be read.
        self._release_window()
        if exchange is not None:
            exchange.on_response_end(now, reusable=True)

    @property
    def has_response(self) -> bool:
        """Whether the final response headers have arrived."""
        return self._body is not None

    def resume_upload_if_drained(self) -> None:
        """After a write, resume the request body if its queue has drained."""
        if self._connection.engine.queued_body_size(self.id) < QUEUE_LOW:
            self.write_paused = False
            self._connection.lagging.discard(self)
            if self._exchange is not None:
                self._update_deadline()
                self._exchange.resume_request()

    def fail(self, failure: Failure, reason: str) -> None:
        """Report a failure to the exchange, which retries or ends."""
        self._flush()
        exchange, self._exchange = self._exchange, None
        self.deadline = NEVER
        if exchange is not None:
            exchange.on_backend_failure(failure, reason)

    def on_deadline(self, now: float) -> None:
        """Time out the wait for the response headers or body, unless it may be extended."""
        exchange = self._exchange
        extension = (
            0.0 if exchange is None else grant_streaming_extension(exchange, self._head, self._stall_s)
        )
        if extension:
            if self._head is not None:
                self._stall_s += extension
            self.deadline = now + extension
            return
        self.close()
        self.deadline = NEVER
        if exchange is not None:
            detail = describe_expired_timeout(exchange, has_response=self.has_response)
            if self._is_rpc and self._stall_s == exchange.tunnel_timeout_s:
                detail = "the upstream's timeouts.tunnel expired"
            exchange.on_backend_failure(Failure.TIMEOUT, detail)

    def cancel(self, failure: Failure, reason: str) -> None:
        """Reset the stream, and report a failure to the exchange."""
        exchange = self._exchange
        self.close()
        if exchange is not None:
            exchange.on_backend_failure(failure, reason)

    def reject_large_head(self) -> None:
        """Detach the exchange and return 431 to its client."""
        exchange, self._exchange = self._exchange, None
        self.deadline = NEVER
        if exchange is not None:
            self._connection.schedule_431(exchange, "the request headers exceed the backend's limit")

    def _release_window(self, *, flows: bool = False) -> None:
        """Return the buffered response bytes to the backend's flow-control window."""
        unacked, self._unacked = self._unacked, 0
        self._connection.release_window(self.id, unacked, flows=flows)

    def _update_deadline(self) -> None:
        """Set the deadline. The response timeout runs once the request is sent or blocked."""
        if self._body is not None:
            self.deadline = NEVER if self._paused else monotonic() + self._stall_s
        else:
            due = (self._request_done or self.write_paused) and not self._paused
            self.deadline = monotonic() + self._response_s if due else NEVER
