"""
One stream of a client's HTTP/2 connection, presented to an exchange as a `Client`.

State that streams share (the socket, write order, flood limits, GOAWAY) is in `client_http2`.
"""

from __future__ import annotations

from time import monotonic
from typing import TYPE_CHECKING, Final

from lb.errors import ClientError, OurError
from lb.http.local_reply import Reply
from lb.http.message import RequestFields, RequestHead, ResponseHead, field_values
from lb.http1.framing import BodyReader, Octets
from lb.http1.parser import connection_login
from lb.http2 import grpc
from lb.http2.budget import PROGRESS_BYTES_MIN
from lb.http2.codes import ErrorCode
from lb.http2.sender import OBJECT_BYTES, EngineError
from lb.http2.stream import QUEUED_MAX
from lb.http2.translate import HTTP2, Fields, fields_of, lines_of, trailers_of
from lb.proxy.clients.client import Client
from lb.proxy.sockets.deadlines import NEVER
from lb.proxy.sockets.http2_socket import BRIEF_S, QUEUE_LOW, QUIET_CALL_S, HttpFields

if TYPE_CHECKING:
    from lb.proxy.clients.http2 import Http2Connection

# Headers up to this size are part of what every request costs. The budget counts the rest.
ORDINARY_HEADER_BYTES: Final = 1024
HEADER_COPIES: Final = 4  # the whole head, its field block, the kept fields, the forwarded block


class Http2Stream(Client):
    """Adapts one HTTP/2 stream to the `Client` interface that an exchange uses."""

    __slots__ = (
        "_answered", "_body", "_connection", "_converses", "_held", "_held_at", "_request",
        "_sent", "_sent_by_all", "_trailers", "_unread", "_unseen", "_whole",
        "body_bytes", "goes_on", "header_bytes", "id", "is_shed",
    )  # fmt: skip

    def __init__(self, connection: Http2Connection, number: int, *, whole: bool) -> None:
        self.id = number
        self._connection = connection
        self.listener = connection.listener
        self.info = connection.info
        self.exchange = None
        self.logins = None
        self.clogged = False
        self.deadline = NEVER
        self._request: RequestHead | None = None
        self._whole = whole  # The whole request has arrived.
        self._trailers = b""
        self._held = False  # The exchange has paused the request body: the backend is slow.
        self._held_at = 0.0
        self._unread = 0  # request bytes buffered by the exchange and not returned to the window
        self._awaits_silence = False
        self._due = NEVER
        self._converses = False  # A streaming call, which may be idle for a long time.
        self._body: BodyReader | None = None  # the response body
        self._answered = False  # The end of the response is written or queued.
        self._sent = self._sent_by_all = 0  # body bytes when the stall timeout last started
        self.header_bytes = self.body_bytes = 0  # of the request, as charged to the budget
        self.is_shed = False
        self._unseen = 0  # upper bound on the queued response bytes
        self.goes_on = False  # More of the request body has arrived and was discarded.

    @property
    def trailers(self) -> bytes:
        return self._trailers

    @property
    def flows(self) -> bool:
        """Whether a backend is consuming the request body as it arrives."""
        exchange = self.exchange
        return not (self._whole or self._held) and exchange is not None and exchange.has_backend

    @property
    def sent(self) -> int:
        """The bytes of the response body that had been sent when the stream last had to wait."""
        return self._sent

    @property
    def reads_ahead(self) -> bool:
        return self._connection.reads_ahead

    # Called by the connection: memory.

    def charge(self, header_bytes: int, body_bytes: int) -> None:
        """Set how many bytes of memory the request occupies."""
        if not self.is_shed:
            self._connection.header_bytes += header_bytes - self.header_bytes
            self._connection.body_bytes += body_bytes - self.body_bytes
            self.header_bytes, self.body_bytes = header_bytes, body_bytes

    def count_body(self) -> None:
        """Update the charge for the request body, which its exchange frees without notice."""
        exchange = self.exchange
        if exchange is not None:
            # The unacknowledged bytes are among the others, unless a plugin holds them.
            held = exchange.body_held + exchange.body_unsent
            self.charge(self.header_bytes, max(held, self._unread))

    def throttle(self) -> None:
        """Read no more of the response until `look` finds that the connection has room."""
        if not self.clogged and self.exchange is not None and not self._is_read():
            self._clog()

    def _is_read(self) -> bool:
        """
        Whether the client has taken all of the response so far, and has room for more.

        Such a stream is never throttled: a client that reads its responses one after the other
        would wait for it forever, while the unread ones use up the connection's share.
        """
        connection = self._connection
        return not connection.clogged and connection.engine.is_open(self.id, PROGRESS_BYTES_MIN)

    # Called by the connection: input from the client.

    def begin(self, fields: HttpFields, now: float) -> None:
        """Parse the request headers and start an exchange, or send an error response."""
        connection = self._connection
        try:
            head = self._request = connection.read_head(fields, whole=self._whole)
            if len(head.octets) > ORDINARY_HEADER_BYTES:
                self.charge(HEADER_COPIES * (len(head.octets) - ORDINARY_HEADER_BYTES), 0)
            if not head.fields.length:
                self._whole = True  # No body, even if END_STREAM has not arrived yet.
            if not self._whole:
                self._converses = grpc.converses(head.fields.block)
                connection.watch(self)
                if not head.fields.expects_continue:  # Otherwise the client awaits 100 Continue.
                    self._await_body()
            connection.server.open_exchange(self, head, now)
        except ClientError as error:
            self.refuse(fields, self.reply_to(error), now)

    def refuse(self, fields: HttpFields, reply: Reply, now: float) -> None:
        """Respond with `reply` instead of forwarding the request."""
        head = self._request
        if head is None:
            said = dict(fields)
            method, target = said.get(b":method", b""), said.get(b":path", b"")
            head = RequestHead(b"", method, target, HTTP2, RequestFields(b"\r\n"))
        self._connection.server.answer(self, head, now, reply)

    def take(self, payload: bytes, *, whole: bool) -> None:
        """Pass request body bytes to the exchange. `whole` marks the end of the body."""
        if not payload and not whole:
            return  # An empty frame is no progress, so it must not renew any timeout.
        exchange, known = self.exchange, self._whole
        self._whole = known or whole
        if exchange is None or known:
            self.goes_on = True
            self._connection.acknowledge(self.id, len(payload))
            return
        if whole:
            self._awaits_silence = False
            if not self.clogged:
                self.deadline = NEVER
        elif not self._held and not self.clogged:
            self.deadline = self._stall_deadline()
            if self._due != NEVER:
                self._keep_pace(len(payload))
        exchange.request_data(payload, whole=whole)
        if self._held:
            self._unread += len(payload)
            self._connection.hold(len(payload))
        else:
            if exchange.has_backend:
                self._connection.forwarded += len(payload)
            # Grow the window only for a body that is being forwarded.
            self._connection.acknowledge(self.id, len(payload), flows=exchange.has_backend)
        self.count_body()

    def take_trailers(self, fields: HttpFields) -> None:
        """Store the request trailers and end the body."""
        if self.exchange is not None:
            try:
                self._trailers = lines_of(fields)
            except ClientError as error:
                self.exchange.malformed(error.message)
                return
            self.charge(self.header_bytes + 2 * len(self._trailers), self.body_bytes)
        self.take(b"", whole=True)

    def closed(self) -> None:
        """Clean up after the stream has closed, and abort its exchange if it is still running."""
        self.deadline = NEVER
        self._connection.unwatch(self)
        self._give_back()
        self._drop_request()
        self.clogged = False
        exchange, self.exchange = self.exchange, None
        if exchange is not None:
            exchange.client_lost()

    def look(self) -> bool:
        """Resume the response if the client has caught up with it; return whether it has."""
        connection = self._connection
        if not self.clogged or self.is_shed:
            return False
        if connection.throttled and not self._answered and not self._is_read():
            return False
        if connection.engine.queued_body_size(self.id) >= QUEUE_LOW:
            return False
        self.clogged = False
        self.deadline = NEVER
        if not self._answered:
            connection.lagging.discard(self)
        if not self._whole and not self._held:
            self._await_body()
        if self.exchange is not None:
            self.exchange.resume_response()
        return True

    def part(self, now: float) -> None:
        """After a write, schedule the reset of an answered stream, or time its unsent rest."""
        if not self._answered or self.clogged:
            return
        queued = self._connection.engine.queued_body_size(self.id)
        if not queued:
            self._connection.part_soon(self)  # The rest of the request is not needed.
        elif self.deadline == NEVER:
            self._await_reading(now)

    def _await_reading(self, now: float) -> None:
        """Give the client one stall timeout to read more of the response."""
        engine = self._connection.engine
        if (stream := engine.streams.get(self.id)) is not None:
            self._sent, self._sent_by_all = stream.sent, engine.sent
            self.deadline = now + self.listener.timeouts.stall
            self._connection.watch(self)

    def _is_stalled(self) -> bool:
        """Whether the client has made no real progress since `_await_reading`."""
        connection = self._connection
        stream = connection.engine.streams.get(self.id)
        if stream is None or not stream.queued or stream.sent - self._sent >= PROGRESS_BYTES_MIN:
            return False
        # A stream with an open window only waits for its turn. A full socket has its own timeout.
        moves = connection.engine.sent - self._sent_by_all >= PROGRESS_BYTES_MIN
        return stream.sends < min(stream.queued, PROGRESS_BYTES_MIN) or not (
            moves or connection.clogged
        )

    def on_deadline(self, now: float) -> None:
        """Handle a timeout while waiting for the client to read or to send more."""
        self.deadline = NEVER
        exchange = self.exchange
        if self.clogged or exchange is None:
            if self._is_stalled():
                self._reset(ErrorCode.CANCEL)
            else:
                self._await_reading(now)
        elif self._held or self._whole:
            return
        elif self._awaits_silence:
            self.invited()
            exchange.client_silent()
        else:
            self.give_up_body(exchange, now)

    # Called by the exchange: the response.

    def send_interim(self, head: ResponseHead) -> int:
        if self._connection.clogged and head.status != 100:
            return 0  # The client is not reading, and this response is optional.
        fields = [(b":status", b"%d" % head.status), *fields_of(head.fields.kept)]
        return self._interim(fields)

    def invite(self) -> None:
        self._interim([(b":status", b"100")])

    def _interim(self, fields: Fields) -> int:
        try:
            self._connection.engine.send_informational_response(self.id, fields)
        except EngineError:
            return 0  # The stream is closed; a StreamClosed event follows.
        self._connection.write_soon()
        return sum(len(name) + len(value) for name, value in fields)

    def send_head(
        self, request: RequestHead, head: ResponseHead, body: BodyReader | None, payload: Octets
    ) -> int:
        if head.status == 401 and _logs_in_connections(head):
            self._reset(ErrorCode.HTTP_1_1_REQUIRED)  # Other requests share this connection.
            return 0
        connection = self._connection
        fields, size = connection.response_fields(head)
        self._body = body
        if self.body_bytes:
            self.count_body()
        self._answered = body is None
        try:
            connection.engine.send_response(self.id, fields, end_stream=body is None)
        except EngineError:
            return 0
        connection.write_soon()
        return size + self.send_data(payload) if payload else size

    def send_data(self, payload: Octets) -> int:
        connection = self._connection
        engine = connection.engine
        try:
            engine.send_data(self.id, payload)
        except EngineError:
            return 0
        self._unseen += len(payload) + OBJECT_BYTES
        if self._unseen > QUEUED_MAX or (engine.queued and connection.worker.budget.tight):
            connection.write()
            queued = self._unseen = engine.queued_body_size(self.id)
            if queued > QUEUED_MAX and not self.clogged:
                self._clog()
        else:
            connection.write_soon()
        return len(payload)

    def _clog(self) -> None:
        self.clogged = True
        self._await_reading(monotonic())
        self._connection.lagging.add(self)
        if self.exchange is not None:
            self.exchange.pause_response()

    def send_end(self) -> int:
        if self._answered:
            return 0
        self._answered = True
        body, self._body = self._body, None
        lines = b"" if body is None else body.trailers
        try:
            if lines and (trailers := trailers_of(lines)):
                self._connection.engine.send_trailers(self.id, trailers)
            else:
                self._connection.engine.end_stream(self.id)
        except EngineError:
            return 0
        self._connection.write_soon()
        return len(lines)

    def send_reply(self, reply: Reply, method: bytes) -> int:
        connection = self._connection
        data = connection.worker.render(reply, close=False, method=method)
        head, _, body = data.partition(b"\r\n\r\n")
        line, _, lines = head.partition(b"\r\n")
        fields = [(b":status", line[9:12]), *fields_of(b"\r\n" + lines)]
        if reply.outcome != "ok" and grpc.is_call(self._request):
            own = (b"date", b"proxy-status")
            fields = [
                (b":status", b"200"),
                (b"content-type", b"application/grpc"),
                *grpc.status_fields(reply),
                *(field for field in fields if field[0] in own),
            ]
            body = b""
        self._answered = True
        try:
            connection.engine.send_response(self.id, fields, end_stream=not body)
            if body:
                connection.engine.send_data(self.id, body, end_stream=True)
        except EngineError:
            return 0
        connection.write_soon()
        return len(data)

    def send_switch(self, head: ResponseHead) -> int:
        raise OurError("internal error: an HTTP/2 request cannot switch protocols")

    def keep_alive(self) -> None:
        """Do nothing: the connection sends its own PING frames."""

    def end_after_this(self) -> None:
        """Do nothing: the end of one stream must not close a shared connection."""

    def finished(self, now: float) -> None:
        self.exchange = None
        if self.logins is not None:
            self.logins.close()
        if not self.clogged:
            self.deadline = NEVER  # The deadline was for the request body.
        self._give_back()
        self._drop_request()
        self._connection.finished(self)

    def cut(self) -> None:
        self.exchange = None
        self._give_back()
        is_call = grpc.is_call(self._request)
        self._drop_request()
        if self._answered:
            return
        if is_call:
            self._answered = True
            fields = [
                (b"grpc-status", b"%d" % grpc.UNAVAILABLE),
                (b"grpc-message", b"the response was truncated"),
            ]
            try:
                self._connection.engine.send_trailers(self.id, fields)
            except EngineError:
                return
            self._connection.finished(self)
        else:
            self._reset(ErrorCode.INTERNAL_ERROR)

    # Called by the exchange: the request.

    def give_early(self) -> None:
        """Do nothing: in HTTP/2 the body always arrives in separate DATA frames."""

    def hold(self) -> None:
        if not self._whole:
            if not self._held:
                self._held_at = monotonic()
            self._held = True
            if not self.clogged:
                self.deadline = NEVER

    def release(self) -> None:
        goes_on = self.exchange is not None and self.exchange.has_backend
        if goes_on and not self._whole:
            self._connection.engine.widen(self.id)
        if self._held:
            self._held = False
            self._give_back(flows=goes_on and monotonic() < self._held_at + BRIEF_S)
            if not self._whole and not self.clogged:
                self._await_body()

    def invited(self) -> None:
        self._awaits_silence = False
        if not self._whole and not self._held and not self.clogged:
            self._await_body()

    def await_silence(self) -> None:
        if not self._whole and not self._held and not self.clogged:
            self._awaits_silence = True
            self.deadline = self._stall_deadline()

    def switch(self) -> None:
        raise OurError("internal error: an HTTP/2 request cannot switch protocols")

    def proxy_header(self, version: str, address: str) -> bytes:
        return self._connection.proxy_header(version, address)

    def met_limit(self, limit: str) -> None:
        self._connection.connection_limits.met(limit)

    # Internal helpers.

    def _drop_request(self) -> None:
        """Free the request: the stream may stay open for long if its response is not read."""
        self._request = None
        self._trailers = b""
        if self.header_bytes or self.body_bytes:
            self.charge(0, 0)

    def _give_back(self, *, flows: bool = False) -> None:
        """Return the buffered request bytes to the client's flow-control window."""
        unread, self._unread = self._unread, 0
        if unread:
            if flows:
                self._connection.forwarded += unread
            self._connection.hold(-unread)
            self._connection.acknowledge(self.id, unread, flows=flows)

    def _reset(self, code: int) -> None:
        self._answered = True
        if self.id in self._connection.streams:
            self._connection.reset(self.id, code)

    def _may_stall(self) -> float:
        return QUIET_CALL_S if self._converses else self.listener.timeouts.stall

    def _await_body(self) -> None:
        if self._converses:
            self.deadline = self._stall_deadline()
        else:
            super()._await_body()


def _logs_in_connections(head: ResponseHead) -> bool:
    """Whether WWW-Authenticate asks for connection-based authentication (RFC 4559 6)."""
    return any(map(connection_login, field_values(head.fields.block, b"www-authenticate")))
