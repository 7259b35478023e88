"""
An HTTP/1.1 connection to a backend. It carries one request at a time, and is pooled in between.

Methods are grouped by their caller: the event loop, the pool, or `Exchange`.
"""

from __future__ import annotations

import asyncio
import select
import ssl
from enum import Enum
from time import monotonic
from typing import TYPE_CHECKING, Final

from lb.balance.retry import Failure
from lb.errors import BackendError
from lb.http.message import RequestHead, ResponseHead
from lb.http1.fast_parser import begun_response, read_response
from lb.http1.forwarding import last_chunk, request_block
from lb.http1.framing import (
    BodyReader,
    CloseBody,
    FramingError,
    LengthBody,
    Octets,
    chunk,
    response_body,
)
from lb.http1.parser import END_OF_HEAD, HEAD_REMEMBERED_MAX, REPLY_HEAD_BYTES_MAX
from lb.http1.start_lines import in_crlf, judge_response_begun
from lb.proxy.backends.connection import ANY, Backend, Opening, more_patience
from lb.proxy.backends.idle_estimator import REST_S
from lb.proxy.bodies.splice_download import SPLICED_MIN, SPLICES_MAX, Splice
from lb.proxy.bodies.tunnel import keep_alive
from lb.proxy.route_context import WRITE_HIGH, WRITE_LOW
from lb.proxy.sockets.deadlines import NEVER
from lb.proxy.sockets.read_after_reset import unread
from lb.proxy.sockets.send_progress import (
    FIRST_LOOK_S,
    UNKNOWN,
    WAITING_BODY_MAX,
    acknowledge,
    moves,
    unacknowledged,
)

if TYPE_CHECKING:
    from lb.proxy.backends.http1_pool import Http1Pool
    from lb.proxy.bodies.request_body import RequestBody
    from lb.proxy.exchange_interface import RunningExchange

COPIED_BYTES_MAX: Final = 8 * 1024  # Up to this size, copying is cheaper than a memoryview.
_NOTHING: Final[Octets] = b""
CROSSING_S: Final = 2.0  # A close this soon after a request may be an idle close that crossed it.


class ResponsePhase(Enum):
    """What the connection expects to receive next."""

    IDLE = "idle"  # nothing is expected
    HEAD = "head"
    BODY = "body"
    CLOSED = "closed"


# Looking up an Enum member goes through its metaclass, which is too slow for every read.
_IDLE: Final = ResponsePhase.IDLE
_HEAD: Final = ResponsePhase.HEAD
_BODY: Final = ResponsePhase.BODY
_CLOSED: Final = ResponsePhase.CLOSED


class BackendConnection(Backend):
    """The asyncio protocol for a backend connection. It uses only callbacks, and never awaits."""

    __slots__ = (
        "_body",
        "_buffer",
        "_chunked",
        "_exchange",
        "_head",
        "_paused",
        "_phase",
        "_poll",
        "_splice",
        "_stall_s",
        "_transport",
        "_unread",
        "_whole",
        "_written_at",
        "carried",
        "deadline",
        "expires",
        "idle_hint",
        "kept",
        "opening",
        "owned",
        "pool",
        "quiet_since",
    )

    def __init__(self, pool: Http1Pool, expires: float, opening: Opening = ANY) -> None:
        self.pool = pool
        self.opening = opening
        # set by `connection_made`
        self._transport: asyncio.Transport = None  # type: ignore[assignment]
        self._exchange: RunningExchange | None = None
        self._phase = _IDLE
        self._buffer = b""
        self._body: BodyReader | None = None
        # the last response's, reused if the next is identical
        self._head: ResponseHead | None = None
        self._poll = select.poll()
        self._splice: Splice | None = None  # active while the kernel relays the response body
        self._stall_s = 0.0  # the stall timeout of the current response body
        self._unread = 0  # unacknowledged request bytes at the last check
        self._paused = False  # Reading is paused because the client is slow.
        self._whole = True  # The complete request has been sent.
        self._written_at = 0.0  # time of the last write
        self._chunked = False  # The request body is chunked.
        self.rests_for = 0.0  # seconds to wait before the connection is reused
        self.quiet_since = 0.0  # start of the idle period; in the future during `rests_for`
        self.carried = 0  # requests so far
        self.kept = False  # The connection has been idle in the pool, so it may be stale.
        self.clogged = False
        self.owned = False  # pinned to one client by NTLM or Negotiate authentication
        self.deadline = NEVER
        self.expires = expires  # not returned to the pool after this time
        self.idle_hint = -1

    # Called by the event loop.

    def connection_made(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        transport.set_write_buffer_limits(WRITE_HIGH, WRITE_LOW)
        self._poll.register(transport.get_extra_info("socket").fileno(), select.POLLIN)
        header = self.opening.proxy_header
        if header and transport.get_extra_info("tls") is None:
            transport.write(header)  # With TLS, it was sent before the handshake.
        self.pool.made(self)

    def data_received(self, data: bytes) -> None:
        phase = self._phase
        if phase is _BODY:
            self._take_body(data)
        elif phase is _HEAD:
            data = self._buffer + data if self._buffer else data
            while data and self._phase is _HEAD:  # There may be any number of 1xx responses.
                data = self._take_head(data)
                if data:  # Convert once, or each header block with bare LFs would rescan the rest.
                    data = in_crlf(data)
        else:
            self.close()  # An unsolicited response (RFC 9112 9.2).

    def eof_received(self) -> bool:
        return False  # The transport closes itself and then calls `connection_lost`.

    def connection_lost(self, error: Exception | None) -> None:
        if self._splice is not None:
            self._drop_splice()
        elif error is not None and self._exchange is not None:
            ended = self._take_last_words()
            # EPIPE means that the backend's FIN came before its reset. The reset then shows only
            # that the backend has stopped reading.
            error = None if ended and isinstance(error, BrokenPipeError) else error
        phase, exchange = self._phase, self._exchange
        stale = self.kept and phase is _HEAD and not self._buffer and not self._has_worked()
        if stale or (self.kept and phase is _IDLE):
            self.pool.ended_early(self)
        self._phase = _CLOSED
        self._exchange = None
        self.deadline = NEVER
        self.pool.lost(self)
        if exchange is None:
            return
        if phase is _BODY and self._body is not None and self._body.open_ended and not error:
            exchange.response_ended(monotonic(), reusable=False)
        elif stale:
            exchange.backend_failed(
                Failure.STALE, "the backend closed an idle keep-alive connection"
            )
        elif error is not None:
            exchange.backend_failed(Failure.RESET, "the backend reset the connection")
        else:
            exchange.backend_failed(
                Failure.CLOSED, "the backend closed the connection before the response was complete"
            )

    def _has_worked(self) -> bool:
        """Whether the request was sent too long ago to have crossed an idle close."""
        return self._whole and monotonic() - self._written_at > CROSSING_S

    def pause_writing(self) -> None:
        self.clogged = True
        self._unread = UNKNOWN
        self._set_response_clock()
        if self._exchange is not None:
            self._exchange.hold_request()

    def resume_writing(self) -> None:
        self.clogged = False
        self._set_response_clock()
        if self._exchange is not None:
            self._exchange.release_request()

    # Called by the pool.

    def is_fresh(self, now: float) -> bool:
        """
        Whether the connection can be reused.

        This also polls the socket (0.3 us). Otherwise, data or a FIN that arrived during this loop
        iteration would be mistaken for the response to the next request (RFC 9112 9.2).
        """
        return (
            self._phase is _IDLE
            and now < self.deadline
            and (not self._poll.poll(0) or self._got_nothing())
        )

    def _got_nothing(self) -> bool:
        """Whether the pending bytes were only TLS messages, such as late session tickets."""
        tls = self._transport.get_extra_info("tls")
        if tls is None:
            return False
        tls.look()
        return self._phase is _IDLE and not self.closed and not self._poll.poll(0)

    @property
    def closed(self) -> bool:
        """Whether the connection is closed or closing."""
        return self._phase is _CLOSED or self._transport.is_closing()

    @property
    def session(self) -> ssl.SSLSession | None:
        """The TLS session for later connections to resume, or None without TLS."""
        tls = self._transport.get_extra_info("tls")
        return None if tls is None else tls.session

    def rest(self, now: float, until: float) -> None:
        """Mark the connection as idle. It is closed at monotonic time `until`."""
        self.kept = True
        self.quiet_since = now + self.rests_for
        self.rests_for = 0.0
        self.deadline = until

    def close(self) -> None:
        """Abort the connection immediately, without notifying the request."""
        self._exchange = None
        self._phase = _CLOSED
        self._drop_splice()
        if self._transport is not None:
            self._transport.abort()

    def on_deadline(self, now: float) -> None:
        """Handle expiry of the response header timeout, the stall timeout or the idle timeout."""
        phase, exchange = self._phase, self._exchange
        if phase is _HEAD and self._unread:
            unread = unacknowledged(self._transport)
            if moves(self._unread, unread):
                self._unread = unread
                self.deadline = now + self.pool.response_timeout
                return
        if more := self._be_patient(self._head if phase is _BODY else None):
            self.deadline = now + more
            return
        self.deadline = NEVER
        self.close()
        if exchange is not None:
            what = "response_header" if phase is _HEAD else "stall"
            exchange.backend_failed(Failure.TIMEOUT, f"the upstream's timeouts.{what} expired")

    def _be_patient(self, head: ResponseHead | None) -> float:
        """Return the seconds by which to extend the timeout of an event stream or long poll."""
        exchange = self._exchange
        more = 0.0 if exchange is None else more_patience(exchange, head, self._stall_s)
        if head is not None:
            self._stall_s += more
        return more

    # Called by `Exchange`.

    def begin(
        self,
        exchange: RunningExchange,
        head: RequestHead,
        host: bytes,
        via: bytes,
        body: RequestBody | None,
        now: float,
    ) -> None:
        fields = head.fields
        block = request_block(head, host, exchange.client_info, via, exchange.upgrade)
        data = b"".join((
            head.method, b" ", head.target, b" HTTP/1.1\r\nX-Request-ID: ", exchange.request_id,
            block,
        ))  # fmt: skip
        whole, payload = True, _NOTHING
        if body is not None:
            self._chunked = fields.chunked
            payload = self._framed(body.begin(), body)
            # With Expect: 100-continue, the backend must respond before the body is sent.
            whole = body.last or fields.expects_continue
        if fields.login:
            self.owned = True
        self._whole = whole
        self._written_at = now
        self._stall_s = self.pool.stall_timeout
        self._exchange = exchange
        self._phase = _HEAD
        self._unread = 0
        self.carried += 1
        self.deadline = now + self.pool.response_timeout if whole else NEVER
        if len(payload) > COPIED_BYTES_MAX:
            self._unread = UNKNOWN  # The timeout restarts while the backend keeps reading.
            self._set_response_clock()
            self._transport.writelines([data, payload])
        else:
            self._transport.write(b"".join((data, payload)) if payload else data)

    def send(self, payload: Octets, body: RequestBody) -> None:
        self._whole = body.last
        self._written_at = monotonic()
        self._unread = UNKNOWN
        self._transport.write(self._framed(payload, body))
        self._set_response_clock()

    @property
    def unsent(self) -> int:
        return self._transport.get_write_buffer_size()

    def bare_transport(self) -> asyncio.Transport | None:
        transport = self._transport
        waits = self.clogged or transport.is_closing() or transport.get_write_buffer_size()
        sealed = transport.get_extra_info("tls") is not None
        if self._chunked or waits or sealed:
            return None
        # A socket error is reported only once, and must reach `connection_lost`, not the splice.
        return None if self._poll.poll(0) else transport

    def _framed(self, payload: Octets, body: RequestBody) -> Octets:
        if not self._chunked:
            return payload
        data = chunk(payload) if payload else b""
        return data + last_chunk(body.trailers) if body.last else data

    def waited(self, now: float) -> float:
        waited = now - self._written_at
        return waited if self._whole or self.clogged else -waited

    def relay(self, data: bytes) -> None:
        self._unread = UNKNOWN
        self._transport.write(data)

    def await_request(self) -> None:
        self._whole = False
        self._set_response_clock()

    def end_writing(self) -> None:
        self.expires = 0.0
        if self._phase is _HEAD and self.deadline != NEVER:
            self.deadline = min(self.deadline, monotonic() + self.pool.response_timeout)
        if self._phase is _BODY and self._stall_s != NEVER:  # NEVER means a tunnel.
            self._stall_s = self.pool.stall_timeout
            if not self._paused:
                self.deadline = min(self.deadline, monotonic() + self._stall_s)
        if not self._transport.is_closing() and self._transport.can_write_eof():
            self._transport.write_eof()

    def release(self, exchange: RunningExchange, now: float) -> None:
        if self.owned:
            exchange.keep_login(self, now)
        else:
            self.pool.put(self, now)

    def keep_alive(self) -> None:
        keep_alive(self._transport)

    def pause_reading(self) -> None:
        if self._phase is _IDLE:
            return  # The response is complete, and the next request has another client.
        self.deadline = NEVER
        if not self._transport.is_closing():
            self._paused = True
            self._transport.pause_reading()

    def resume_reading(self) -> None:
        if self._paused:
            self._paused = False
            if self._splice is None and not self._begin_splice():
                self._transport.resume_reading()
        self.deadline = monotonic() + self._stall_s
        self._set_response_clock()

    def _set_response_clock(self) -> None:
        """Restart or suspend the response header timeout, if headers are expected."""
        if self._phase is _HEAD:
            due = (self._whole or self.clogged) and not self._paused
            wait = self.pool.response_timeout
            if self._unread:
                wait = min(wait, FIRST_LOOK_S)
            self.deadline = monotonic() + wait if due else NEVER

    # Response parsing.

    def _take_head(self, data: bytes) -> bytes:
        """Parse one header block. After a 1xx response, return the bytes that follow it."""
        head = self._head
        if head is None or not data.startswith(head.octets):
            try:
                head = self._read_head(data)
            except BackendError as error:
                if (plain := in_crlf(data)) is not data:
                    return self._take_head(plain)
                self._fail(error.message)
                return b""
            if head is None:
                self._buffer = data
                return b""
        self._buffer = b""
        exchange = self._exchange
        assert exchange is not None, "internal error: response headers without a request"
        size = len(head.octets)
        if head.status < 200:
            return self._take_interim(exchange, head, data[size:])
        big = len(data) - size > COPIED_BYTES_MAX
        self._take_final(exchange, head, memoryview(data)[size:] if big else data[size:])
        return b""

    def _read_head(self, data: bytes) -> ResponseHead | None:
        """Parse new response headers. Return None if incomplete; raise BackendError if invalid."""
        head = None if self._buffer else begun_response(data, self._head)
        if head is None or len(head.octets) > REPLY_HEAD_BYTES_MAX:
            seen = len(self._buffer)
            end = data.find(END_OF_HEAD, max(seen - 3, 0))
            if end > REPLY_HEAD_BYTES_MAX or (end < 0 and len(data) > REPLY_HEAD_BYTES_MAX):
                raise BackendError(
                    f"the response headers are larger than {REPLY_HEAD_BYTES_MAX} bytes"
                )
            if end < 0:
                judge_response_begun(data, seen)
                return None
            head = read_response(data[: end + 4], self._head)
        self._head = head if len(head.octets) <= HEAD_REMEMBERED_MAX else None
        if self._head is None:
            self._be_patient(head)  # Decide now, since these headers are too large to retain.
        return head

    def _take_final(self, exchange: RunningExchange, head: ResponseHead, rest: Octets) -> None:
        fields = head.fields
        self.idle_hint = fields.keep_alive
        if fields.close or (not head.minor and (fields.chunked or not fields.persists)):
            self.expires = 0.0
            if head.status == 408 and self.kept and exchange.repeatable:
                # The backend's idle timeout expired before the request came (RFC 9110 15.5.9).
                self._fail("the backend timed out an idle keep-alive connection", Failure.STALE)
                return
        now = monotonic()
        self._body = body = response_body(exchange.method, head.status, fields)
        if body is None:
            if fields.length:  # The method or status forbids a body, but some servers send one.
                self._mind_a_body(exchange.method)
            exchange.response_started(head, None, b"", now)
            self._end(rest, now)
            return
        try:
            payload, rest_after = body.take(rest) if rest else (rest, None)
        except FramingError as error:
            self._fail(str(error))
            return
        if fields.chunked and rest_after is not None and not (fields.trailer or body.trailers):
            # The whole body is here, so send it in one write with Content-Length.
            head = head.with_length(len(payload))
        self._phase = _BODY
        self.deadline = now + self._stall_s
        if not rest and fields.length < WAITING_BODY_MAX:
            acknowledge(self._transport)
        exchange.response_started(head, body, payload, now)
        if rest_after is not None:
            self._end(rest_after, now)

    def _mind_a_body(self, method: bytes) -> None:
        """
        Prevent an illegal response body from being read as the next request's response.

        Polling before reuse is not enough, because the body may arrive just after the poll.
        """
        if self.owned:
            return  # The next request is from the same client.
        if method == b"HEAD":
            self.expires = 0.0
        else:
            self.rests_for = REST_S

    def _take_interim(self, exchange: RunningExchange, head: ResponseHead, rest: bytes) -> bytes:
        """Forward a 1xx response or start a tunnel. Return the bytes that remain to be parsed."""
        if head.status == 101 and exchange.upgrade and head.fields.upgrade == exchange.upgrade:
            self.expires = 0.0
            self._body = CloseBody()
            self._phase = _BODY
            self._stall_s = NEVER  # The tunnel has its own idle timeout.
            self.deadline = NEVER
            exchange.switched(head, rest, monotonic())
            return b""
        if head.status == 101:
            self._fail("the backend switched protocols without an Upgrade request")
            return b""
        self._set_response_clock()  # The backend is alive and working on the request.
        exchange.interim(head)
        return rest

    def _take_body(self, data: bytes) -> None:
        exchange, body = self._exchange, self._body
        assert exchange is not None, "internal error: a response body without a request"
        assert body is not None, "internal error: no response body is expected"
        try:
            payload, rest = body.take(data)
        except FramingError as error:
            self._fail(str(error))
            return
        now = monotonic()
        if self.deadline != NEVER:
            self.deadline = now + self._stall_s
        if payload:
            exchange.response_continued(payload)
        if rest is not None:
            self._end(rest, now)
        elif isinstance(body, LengthBody) and body.left >= SPLICED_MIN and not self._paused:
            self._begin_splice()

    def _begin_splice(self) -> bool:
        """Try to relay the rest of a large body with splice(2). Return True if that started."""
        exchange, body, transport = self._exchange, self._body, self._transport
        if (
            exchange is None
            or self._phase is not _BODY
            or not isinstance(body, LengthBody)
            or body.left < SPLICED_MIN
            or not self._whole  # After a failed write, this class must read the remaining data.
            or Splice.running >= SPLICES_MAX
            or transport.is_closing()
            or transport.get_extra_info("tls") is not None
        ):
            return False
        client = exchange.bare_client()
        if client is None:
            return False
        try:
            self._splice = Splice(transport, client, body.left, self._passed, self._splice_ended)
        except OSError:  # Out of descriptors or pipe memory, so fall back to copying.
            return False
        transport.pause_reading()
        return True

    def _passed(self, octets: int) -> None:
        """Account for bytes that were spliced from the backend to the client."""
        exchange, body = self._exchange, self._body
        assert exchange is not None, "internal error: splicing a response without a request"
        assert isinstance(body, LengthBody), "internal error: splicing a body of unknown length"
        body.left -= octets
        self.deadline = monotonic() + self._stall_s
        exchange.response_passed(octets)

    def _splice_ended(self, error: Exception | None) -> None:
        self._drop_splice()
        if isinstance(error, ConnectionError):
            self._fail("the backend reset the connection", Failure.RESET)
            return
        # A normal read detects EOF, and copies the rest if splice(2) is not permitted.
        self._transport.resume_reading()
        if error is None:
            self._end(b"", monotonic())

    def _drop_splice(self) -> None:
        splice, self._splice = self._splice, None
        if splice is not None:
            splice.close()

    def _end(self, rest: Octets, now: float) -> None:
        """Finish a complete response. `rest` holds any bytes that were received after it."""
        exchange = self._exchange
        if exchange is None:
            return  # The request was aborted while it processed the last data.
        if self._body is not None and self._body.trailers:
            exchange.trailed(self._body.trailers)
        self._exchange = None
        self._phase = _IDLE
        self.deadline = NEVER
        if self._paused:
            self._paused = False
            self._transport.resume_reading()
        # Reuse is unsafe if bytes followed the response, or if the request is not fully written.
        exchange.response_ended(now, reusable=not rest and not self.clogged)

    def _take_last_words(self) -> bool:
        """Read the data that arrived before a reset. Return True if it ended with EOF."""
        self.expires = 0.0
        if self._transport.get_extra_info("tls") is not None:
            return False  # The TLS transport has already read it.
        for data in unread(self._transport):
            if self._exchange is None or not data:
                return not data
            self.data_received(data)
        return False

    def _fail(self, detail: str, failure: Failure = Failure.BAD_RESPONSE) -> None:
        exchange = self._exchange
        self.close()
        if exchange is not None:
            exchange.backend_failed(failure, detail)
