"""
An HTTP/2 connection to a backend, and the streams that exchanges open on it.

Two rules follow from the behaviour of real servers. Streams are opened only after the backend's
SETTINGS arrive and never beyond its limit, because some servers close the connection on one excess
stream. Idle connections are never pinged, because gRPC servers penalise that.
"""

from __future__ import annotations

import asyncio
import select
from collections.abc import Callable, Mapping
from time import monotonic
from typing import TYPE_CHECKING, Final

from lb.balance.attribution import end_of_stream
from lb.balance.retry import Failure
from lb.errors import BackendError, ClientError
from lb.http.local_reply import BODILESS, Reply
from lb.http.message import RequestHead, ResponseHead
from lb.http1.client_timeout import client_timeout
from lb.http1.forwarding import request_block
from lb.http1.framing import ChunkedBody, Octets
from lb.http2 import events as happened
from lb.http2 import grpc
from lb.http2 import settings as engines
from lb.http2.codes import ErrorCode, Setting
from lb.http2.hpack import FIELD_BYTES
from lb.http2.resets import Resets
from lb.http2.sender import EngineError
from lb.http2.stream import QUEUED_MAX
from lb.http2.translate import (
    Fields,
    lines_of,
    metadata_of,
    read_response,
    request_fields,
    trailers_of,
)
from lb.net.tls import HTTP2
from lb.proxy.backends.connection import Backend, more_patience
from lb.proxy.route_context import WRITE_HIGH, WRITE_LOW
from lb.proxy.sockets.deadlines import NEVER
from lb.proxy.sockets.http2_socket import (
    ANSWER_S,
    BRIEF_S,
    QUEUE_LOW,
    QUIET_CALL_S,
    Http2Socket,
    HttpFields,
)
from lb.proxy.sockets.read_after_reset import has_unread

if TYPE_CHECKING:
    from lb.proxy.backends.http2_pool import Http2Pool
    from lb.proxy.bodies.request_body import RequestBody
    from lb.proxy.exchange_interface import RunningExchange

# Silence with open streams before a PING is sent. gRPC servers penalise four pings in 5 minutes.
SILENT_S: Final = 330.0

# A connection is presumed dead if it has been silent for this long since its first unanswered
# write, and a request on it has been abandoned. Not Final: tests patch it.
DOUBT_S = 3.0
INTERIM_BYTES_MAX: Final = 128 * 1024  # of the 1xx responses that are forwarded for one request
PIECE_MIN: Final = 4096  # bytes of a response that are queued at a time for a slow client
HEADS_SURELY_TAKEN: Final = 4096  # Request headers up to this many bytes skip the size check.
HEADS_USUALLY_TAKEN: Final = 8192  # bytes accepted by most backends that advertise no limit
# Streams per connection. After 1,000, Hypercorn closes the connection and fails its open streams,
# and nginx closes it gracefully. Staying below that avoids both.
STREAMS_CARRIED_MAX: Final = 900


class Http2BackendConnection(Http2Socket):
    """The asyncio protocol between a backend's socket and its streams. No method awaits."""

    __slots__ = ("_asked", "_block", "_fields", "_head_said", "_heard", "_longest", "_poll",
                 "_resets", "_said_goodbye", "_scheme", "_streams_max",
                 "_unanswered_since", "deadline", "doubted_at", "expires", "head", "head_max",
                 "lagging", "pool", "quiet_since", "streams")  # fmt: skip

    def __init__(self, pool: Http2Pool, loop: asyncio.AbstractEventLoop, expires: float) -> None:
        super().__init__(engines.with_backend(), loop)
        self.streams: dict[int, Http2BackendStream] = {}
        self.lagging: set[Http2BackendStream] = set()  # streams whose request body is blocked
        self.head: ResponseHead | None = None  # the previous response headers, for reuse
        self.expires = expires  # No new streams are opened after this monotonic time.
        self.quiet_since = NEVER  # when the connection became idle
        self.deadline = NEVER
        self.head_max = pool.head_max(monotonic())  # the backend's header size limit, in bytes
        self._head_said = 0  # the limit from its SETTINGS, or 0
        self._longest: tuple[int, Http2BackendStream] | None = None  # the last large-header request
        self.pool = pool
        self._poll = select.poll()
        self._scheme = b"http"
        self._streams_max = -1  # -1 until the backend's SETTINGS arrive
        self._heard = 0.0
        self._unanswered_since = NEVER  # the first write of a request since `_heard`
        self.doubted_at = NEVER  # see DOUBT_S
        self._resets = Resets()
        self._asked = False  # A liveness PING is outstanding.
        self._said_goodbye = False
        self._block = b""  # the previous request headers, to reuse `_fields`
        self._fields: Fields = []

    # asyncio protocol callbacks.

    def connection_made(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        transport.set_write_buffer_limits(WRITE_HIGH, WRITE_LOW)
        self._poll.register(transport.get_extra_info("socket").fileno(), select.POLLIN)
        tls = transport.get_extra_info("tls")
        if tls is not None:
            self._scheme = b"https"
            if tls.protocol != HTTP2:
                self._lose(
                    "the backend does not offer HTTP/2: remove the upstream's `protocol` setting"
                )
                return
        self._began = monotonic()
        self.write()

    def data_received(self, data: bytes) -> None:
        if self.end_reason:
            return
        if self._streams_max < 0 and data.startswith((b"HTTP/1", b"\x15\x03")):
            self._lose(
                "the backend does not support HTTP/2 on this port: remove `protocol`, or check "
                "the port"
            )
            return
        self.engine.receive_data(data)
        now, events = monotonic(), self.engine.events()
        if events or not self.engine.reads_head:  # An unfinished header block stalls all streams.
            self._heard = now
            self._asked = False
            self._unanswered_since = self.doubted_at = NEVER
        self._take(events, now)
        self.write()

    def eof_received(self) -> bool:
        return False  # The transport closes itself, connection_lost follows.

    def connection_lost(self, error: Exception | None) -> None:
        if self._transport is not None:  # Otherwise connecting failed, and the caller reports it.
            self._lose(
                "the backend reset the connection" if error else "the backend closed the connection"
            )

    def pause_writing(self) -> None:
        self.clogged = True

    def resume_writing(self) -> None:
        self.clogged = False
        self.write()

    def on_deadline(self, now: float) -> None:
        """Close an idle connection, or ping a backend that is silent with open streams."""
        if now >= self.doubted_at:
            self.pool.learn_silence(self._unanswered_since)
        if not self.streams:
            self.deadline = NEVER
            self.close()
        elif self._asked:
            self._lose("the backend stopped responding")
        elif now >= self._heard + SILENT_S:
            self._asked = True
            self.deadline = now + ANSWER_S
            self.ask()
        else:
            self.deadline = self._heard + SILENT_S

    # Called by the pool.

    def takes(self, now: float) -> bool:
        """Whether a new stream may be opened. `now` is monotonic time."""
        pool = self.pool
        if now >= self.doubted_at:
            pool.learn_silence(self._unanswered_since)
        return (
            len(self.streams) < self._streams_max
            and now < self.expires
            and not self.end_reason
            and now < self.doubted_at
            and self._heard >= pool.silent_since
            and (not self._resets.count or self._resets_left(now) > len(self.streams))
            and len(self.streams) < pool.resets_max
            and not self.backlogged
            and self.engine.sends > 0  # Otherwise a body would wait behind others' unread data.
            and (bool(self.streams) or self._is_there())
        )

    def is_spent(self, now: float) -> bool:
        """Whether this idle connection can take so little that a new one would serve better."""
        blocked = self._streams_max == 0 or self.engine.sends <= 0
        return blocked or self._resets_left(now) <= self._resets.count

    def _resets_left(self, now: float) -> int:
        return self._resets.left(self.pool.resets_max, self._streams_max, now)

    def _is_there(self) -> bool:
        """Poll the socket to detect a close that the event loop has not reported yet."""
        return not self._poll.poll(0) or has_unread(self._transport)

    def close(self) -> None:
        """Send GOAWAY and close. Open streams fail."""
        if not self.end_reason and self._transport is not None:
            try:
                self.engine.terminate_connection()
                self._transport.write(self.engine.data_to_send())
            except EngineError:
                pass  # GOAWAY was already sent.
            self._end("Accord closed the connection")

    # Called by streams.

    @property
    def stall_timeout(self) -> float:
        return self.pool.stall_timeout

    @property
    def has_parted(self) -> bool:
        """Whether the backend has sent both a response and a GOAWAY on this connection."""
        return self._said_goodbye and self.head is not None

    def wrote(self, now: float) -> None:
        """Note that part of a request was sent."""
        self._unanswered_since = min(self._unanswered_since, now)

    def given_up(self) -> None:
        """Note that a request was abandoned: see DOUBT_S."""
        self.doubted_at = self._unanswered_since + DOUBT_S

    def soon(self, action: Callable[[], None]) -> None:
        """Call `action` in the next iteration of the event loop."""
        self._loop.call_soon(action)

    def count_reset(self, code: int, now: float) -> None:
        """Count a stream that either end has reset."""
        self._resets.add(now)
        if code == ErrorCode.REFUSED_STREAM and self._resets.count > 1:
            self.expires = 0.0  # The handlers of cancelled streams may still occupy its slots.

    def watch(self, stream: Http2BackendStream) -> None:
        self.pool.watch(stream)

    def fail_soon(self, stream: Http2BackendStream) -> None:
        """Fail a stream as unprocessed in the next loop iteration, after `begin` has returned."""
        self._loop.call_soon(
            stream.fail, Failure.UNPROCESSED, "the backend is closing the connection (GOAWAY)"
        )

    def refuse_soon(self, exchange: RunningExchange) -> None:
        """Schedule a 431 response for a request whose headers exceed the backend's limit."""
        detail = f"the request headers exceed the backend's limit ({self.head_max} bytes)"
        self._loop.call_soon(exchange.end_early, Reply(431, "too_large", detail))

    def sent_long_head(self, size: int, stream: Http2BackendStream) -> None:
        """Remember a request with large headers, in case the backend rejects it."""
        if not self._head_said:
            self._longest = size, stream

    def meets_calm(self, now: float, whose: Http2BackendStream | None = None) -> None:
        """
        Handle ENHANCE_YOUR_CALM: blame the last large-header request if it has no response yet.

        `whose` is the stream that was reset, or None for a GOAWAY.

        Tomcat advertises no header limit, and closes the connection on headers of twice its limit.
        Retrying that request would also fail the other streams on the next connection.
        """
        if self._longest is not None and whose in (None, self._longest[1]):
            size, stream = self._longest
            self._longest = None
            if self.streams.get(stream.id) is stream and not stream.answered:
                self.pool.learn_head_max(size - 1, now)
                stream.refuse_head()

    def learn_head_max(self, size: int) -> None:
        """Adopt a header size limit that the pool inferred, unless the backend advertised one."""
        if not self._head_said:
            self.head_max = size

    def request_fields(self, head: RequestHead, block: bytes, request_id: bytes) -> Fields:
        """Return a request's HTTP/2 fields. `block` holds the HTTP/1.1 header lines."""
        if block != self._block:
            self._block, self._fields = block, request_fields(block)
        return [(b":method", head.method), (b":scheme", self._scheme), (b":path", head.target),
                (b"x-request-id", request_id), *self._fields]  # fmt: skip

    def finished(self, stream: Http2BackendStream, now: float) -> None:
        """Remove a closed stream and notify the pool."""
        self.streams.pop(stream.id, None)
        self.lagging.discard(stream)
        self.pool.unwatch(stream)
        if not self.streams:
            self.pool.rested(self, now)
        self.pool.has_room()

    # Internal helpers.

    def _take(self, events: list[happened.Event], now: float) -> None:
        for event in events:
            if isinstance(event, happened.SettingsReceived):
                self._adopt(event.settings, now)
            elif isinstance(event, happened.GoAwayReceived):
                self._take_goaway(event.error_code, now)
            elif isinstance(event, happened.ConnectionClosed):
                broken = f"HTTP/2 protocol error from the backend: {event.why}"
                self._lose(broken if event.why else "the backend closed the connection")
                return
            elif isinstance(event, happened.StreamEvent):
                if (stream := self.streams.get(event.stream_id)) is not None:
                    try:
                        stream.take(event, now)
                    except (BackendError, ClientError) as error:
                        stream.refuse(error.message)
                elif isinstance(event, happened.DataReceived):
                    self.acknowledge(event.stream_id, len(event.data))
            else:
                self.learn_distance(event, now)

    def _take_goaway(self, code: int, now: float) -> None:
        self.expires = 0.0  # The engine closes streams above the last stream ID as refused.
        self._said_goodbye = True
        if code == ErrorCode.ENHANCE_YOUR_CALM:
            self.meets_calm(now)
        if code and (limit := self._resets.lower_limit()):  # The error code varies by server.
            self.pool.learn_resets_max(limit, now)

    def _adopt(self, settings: Mapping[int, int], now: float) -> None:
        """Apply the backend's stream and header size limits."""
        before = self._streams_max
        streams_max = settings.get(Setting.MAX_CONCURRENT_STREAMS)
        if (head_max := settings.get(Setting.MAX_HEADER_LIST_SIZE)) is not None:
            self.head_max = min(head_max, engines.HEAD_BYTES_MAX)
            self._head_said = self.head_max
        if before < 0 or streams_max is not None:
            most = engines.BACKEND_STREAMS_MAX
            self._streams_max = most if streams_max is None else min(streams_max, most)
        if before <= 0 < self._streams_max:
            self.pool.ready(self, now)

    def _written(self) -> None:
        for stream in tuple(self.lagging):
            stream.look()

    def _lose(self, why: str) -> None:
        """Close because the backend disconnected, stopped responding or violated the protocol."""
        if not self.end_reason:
            if not self.streams:
                self.pool.ended_early(self)
            self._end(why)

    def _end(self, why: str) -> None:
        """Close the socket and fail all open streams."""
        self.end_reason = why
        self.deadline = NEVER
        self.engine.release()
        if self._transport.get_write_buffer_size():
            self._transport.abort()  # `close` would wait for a backend that may never read.
        else:
            self._transport.close()
        streams, self.streams = self.streams, {}
        self.lagging.clear()
        self.pool.gone(self, why)
        for stream in streams.values():
            self.pool.unwatch(stream)
            # A server should finish open streams after GOAWAY, but some close early.
            stream.fail(Failure.STALE if self._said_goodbye else Failure.RESET, why)


class Http2BackendStream(Backend):
    """One request on an HTTP/2 backend connection, presented to an exchange as a `Backend`."""

    __slots__ = (
        "_body", "_connection", "_exchange", "_head", "_held", "_interim_bytes", "_is_call",
        "_paused", "_paused_at", "_response_s", "_stall_s", "_unread", "_whole", "_written_at",
        "deadline", "id",
    )  # fmt: skip

    def __init__(
        self, connection: Http2BackendConnection, response_s: float, stall_s: float
    ) -> None:
        self.id = 0
        self.clogged = False
        self.rests_for = 0.0
        self.deadline = NEVER
        self._connection = connection
        self._exchange: RunningExchange | None = None
        self._head: ResponseHead | None = None  # the response headers, once received
        self._body: ChunkedBody | None = None  # the response body, set with `_head`
        self._is_call = False  # a gRPC or Connect call
        self._whole = False  # The whole request has been sent.
        self._written_at = 0.0  # when request data was last sent
        self._paused = False  # Reading is paused because the client is slow.
        self._paused_at = 0.0
        self._unread = 0  # response bytes buffered for the client and not returned to the window
        self._held = b""  # the most recent of those bytes: see `_hold`
        self._interim_bytes = 0
        self._response_s = response_s
        self._stall_s = stall_s

    # Called by the exchange.

    def begin(
        self,
        exchange: RunningExchange,
        head: RequestHead,
        host: bytes,
        via: bytes,
        body: RequestBody | None,
        now: float,
    ) -> None:
        connection = self._connection
        self._exchange = exchange
        block = request_block(head, host=host, client=exchange.client_info, via=via)
        fields = connection.request_fields(head, block, exchange.request_id)
        fields.insert(3, (b":authority", host))
        self._is_call = grpc.converses(head.fields.kept)
        if self._is_call:
            fields += metadata_of(head, fields, exchange.claimed)
            self._response_s = self._stall_s = QUIET_CALL_S
        if len(head.octets) > HEADS_SURELY_TAKEN:
            size = sum(len(name) + len(value) + 32 for name, value in fields)
            if size > connection.head_max:
                connection.refuse_soon(exchange)
                return
            if size > HEADS_USUALLY_TAKEN:
                connection.sent_long_head(size, self)
        try:
            self.id = connection.engine.send_request(fields, end_stream=body is None)
        except EngineError:  # A GOAWAY has just arrived.
            connection.fail_soon(self)
            return
        connection.streams[self.id] = self
        self._written_at = now
        connection.wrote(now)
        if self.id >= 2 * STREAMS_CARRIED_MAX:
            connection.expires = 0.0
        connection.watch(self)
        if body is None:
            self._whole = True
            # Server-sent events need no large window, and a large window needs free memory.
            if b"event-stream" not in block and exchange.reads_ahead:
                connection.engine.widen(self.id)
            self.deadline = now + self._response_s
            connection.write_soon()
        else:
            self.send(body.begin(), body)
            if head.fields.expects_continue:
                self.deadline = NEVER  # The client is briefly waiting for 100 Continue.

    def send(self, payload: Octets, body: RequestBody) -> None:
        connection = self._connection
        engine = connection.engine
        self._whole = body.last
        trailers = trailers_of(body.trailers) if body.last and body.trailers else []
        try:
            if payload or (body.last and not trailers):
                engine.send_data(self.id, bytes(payload), end_stream=body.last and not trailers)
            if trailers:
                engine.send_trailers(self.id, trailers)
            if engine.queued_body_size(self.id) > QUEUED_MAX:
                connection.write()
                if engine.queued_body_size(self.id) > QUEUED_MAX:
                    self._clog()
        except EngineError:
            return  # The stream is closed; a StreamClosed event follows.
        connection.write_soon()
        self._written_at = monotonic()
        connection.wrote(self._written_at)
        self._set_clock()

    def _clog(self) -> None:
        if not self.clogged:
            self.clogged = True
            self._connection.lagging.add(self)
            if self._exchange is not None:
                self._exchange.hold_request()

    @property
    def has_parted(self) -> bool:
        return self._connection.has_parted

    def waited(self, now: float) -> float:
        waited = now - self._written_at
        return waited if self._whole or self.clogged else -waited

    @property
    def unsent(self) -> int:
        stream = self._connection.engine.streams.get(self.id)
        return 0 if stream is None else stream.held

    def relay(self, data: bytes) -> None:
        """Do nothing: HTTP/2 streams are never used as tunnels."""

    def await_request(self) -> None:
        self._whole = False
        self._set_clock()

    def end_writing(self) -> None:
        # The request is complete, so the stream is already half-closed.
        self._connection.given_up()
        self._stall_s = min(self._stall_s, self._connection.stall_timeout)
        if self.deadline != NEVER:
            patience = self._stall_s if self.answered else self._response_s
            self.deadline = min(self.deadline, monotonic() + patience)

    def keep_alive(self) -> None:
        """Do nothing: the connection does its own liveness checks."""

    def pause_reading(self) -> None:
        if not self._paused:
            self._paused_at = monotonic()
        self._paused = True
        self.deadline = NEVER

    def resume_reading(self) -> None:
        self._paused = False
        if self._held:
            self._connection.soon(self._flush)
        ahead = self._exchange is not None and self._exchange.reads_ahead
        self._give_back(flows=ahead and monotonic() < self._paused_at + BRIEF_S)
        self._set_clock()

    def release(self, exchange: RunningExchange, now: float) -> None:
        """Do nothing: the stream closes on its own, and the connection stays in the pool."""

    def close(self) -> None:
        self._exchange = None
        self._give_back()
        if self.id in self._connection.streams:
            self._connection.given_up()
            self._connection.reset(self.id, ErrorCode.CANCEL)

    # Called by the connection.

    def take(self, event: happened.StreamEvent, now: float) -> None:
        """Handle an event for this stream."""
        if isinstance(event, happened.DataReceived):
            self._take_data(event.data, now, last=event.end_stream)
            return
        self._flush()
        if isinstance(event, happened.ResponseReceived):
            self._take_head(event.headers, now, whole=event.end_stream)
        elif isinstance(event, happened.TrailersReceived):
            self._take_trailers(lines_of(event.headers))
            self._end(now)
        elif isinstance(event, happened.InformationalResponseReceived):
            self._take_interim(event.headers)
        elif isinstance(event, happened.StreamClosed):
            self._take_end(event, now)

    def _take_interim(self, fields: HttpFields) -> None:
        """Forward a 1xx response, up to a limit: flow control does not apply to headers."""
        exchange = self._exchange
        if exchange is None or self._interim_bytes > INTERIM_BYTES_MAX:
            return
        self._interim_bytes += sum([len(name) + len(value) + FIELD_BYTES for name, value in fields])
        self._set_clock()
        exchange.interim(read_response(fields, None, exchange.method, whole=True))

    def _take_end(self, event: happened.StreamClosed, now: float) -> None:
        """Handle the closing of the stream, and fail the exchange if it is unfinished."""
        if event.error_code == ErrorCode.ENHANCE_YOUR_CALM:
            self._connection.meets_calm(now, self)
        if event.error_code:
            self._connection.count_reset(event.error_code, now)
        self._connection.finished(self, now)
        if self._exchange is not None and self._exchange.method == b"HEAD" and self.answered:
            self._end(now)  # Tolerate a body in a response to HEAD, which Granian sends.
        elif event.why:
            self.fail(Failure.BAD_RESPONSE, event.why)
        else:
            why = engines.reason(event.error_code).upper()
            self.fail(self._how_it_ended(event.error_code), f"the backend reset the stream: {why}")

    def _how_it_ended(self, code: int) -> Failure:
        if self._exchange is None:
            return Failure.STREAM
        fields = self._exchange.head.fields.kept
        return end_of_stream(
            code,
            answered=self.answered,
            timed=client_timeout(fields) != NEVER,
        )

    def _take_head(self, fields: HttpFields, now: float, *, whole: bool) -> None:
        exchange, connection = self._exchange, self._connection
        if exchange is None:
            return
        head = read_response(fields, connection.head, exchange.method, whole=whole)
        connection.head = self._head = head
        if not self._is_call:
            exchange.brought_page()
        self._body = body = ChunkedBody()  # Only stores trailers; END_STREAM ends the body.
        self.deadline = now + self._stall_s
        # Some servers (Hypercorn, Granian) end bodiless responses with an empty DATA frame.
        bare = whole or exchange.method == b"HEAD" or head.status in BODILESS
        exchange.response_started(head, None if bare else body, b"", now)
        if whole:
            self._end(now)

    def _take_data(self, data: bytes, now: float, *, last: bool) -> None:
        exchange = self._exchange
        if exchange is not None and data:
            if not self._paused:
                self.deadline = now + self._stall_s
            if self._paused or self._held:
                self._hold(data)
            else:
                exchange.response_continued(data)
        if self._paused and self._exchange is not None and not last:
            self._unread += len(data)
        else:
            flows = exchange is not None and exchange.reads_ahead
            self._connection.acknowledge(self.id, len(data), flows=flows)
        if last:
            self._flush()
            self._end(now)

    def _hold(self, data: bytes) -> None:
        """Join small pieces for a slow client: queued singly, each costs many times its size."""
        self._held += data
        if len(self._held) >= PIECE_MIN or not self._paused:
            self._flush()

    def _flush(self) -> None:
        if self._held and self._exchange is not None:
            held, self._held = self._held, b""
            self._exchange.response_continued(held)

    def _take_trailers(self, trailers: bytes) -> None:
        if self._body is not None:
            self._body.trailers = trailers
            if self._exchange is not None:
                self._exchange.trailed(trailers)

    def _end(self, now: float) -> None:
        """Report the complete response to the exchange."""
        exchange, self._exchange = self._exchange, None
        self.deadline = now + ANSWER_S  # Limits the wait for the rest of the request to be read.
        self._give_back()
        if exchange is not None:
            exchange.response_ended(now, reusable=True)

    @property
    def answered(self) -> bool:
        """Whether the final response headers have arrived."""
        return self._body is not None

    def look(self) -> None:
        """After a write, resume the request body if its queue has drained."""
        if self._connection.engine.queued_body_size(self.id) < QUEUE_LOW:
            self.clogged = False
            self._connection.lagging.discard(self)
            if self._exchange is not None:
                self._set_clock()
                self._exchange.release_request()

    def fail(self, failure: Failure, why: str) -> None:
        """Report a failure to the exchange, which retries or ends."""
        self._flush()
        exchange, self._exchange = self._exchange, None
        self.deadline = NEVER
        if exchange is not None:
            exchange.backend_failed(failure, why)

    def on_deadline(self, now: float) -> None:
        """Time out the wait for the response headers or body, unless it may be extended."""
        what = "response_header" if self._body is None else "stall"
        exchange = self._exchange
        more = 0.0 if exchange is None else more_patience(exchange, self._head, self._stall_s)
        if more:
            if self._head is not None:
                self._stall_s += more
            self.deadline = now + more
            return
        self.close()
        self.deadline = NEVER
        if exchange is not None:
            exchange.backend_failed(Failure.TIMEOUT, f"the upstream's timeouts.{what} expired")

    def refuse(self, why: str) -> None:
        """Cancel the stream because its response is invalid."""
        exchange = self._exchange
        self.close()
        if exchange is not None:
            exchange.backend_failed(Failure.BAD_RESPONSE, why)

    def refuse_head(self) -> None:
        """Detach the exchange and return 431 to its client."""
        exchange, self._exchange = self._exchange, None
        self.deadline = NEVER
        if exchange is not None:
            self._connection.refuse_soon(exchange)

    def _give_back(self, *, flows: bool = False) -> None:
        """Return the buffered response bytes to the backend's flow-control window."""
        unread, self._unread = self._unread, 0
        self._connection.acknowledge(self.id, unread, flows=flows)

    def _set_clock(self) -> None:
        """Set the deadline. The response timeout runs once the request is sent or blocked."""
        if self._body is not None:
            self.deadline = NEVER if self._paused else monotonic() + self._stall_s
        else:
            due = (self._whole or self.clogged) and not self._paused
            self.deadline = monotonic() + self._response_s if due else NEVER
