"""
One connection to a backend: carries one exchange at a time, idles in its pool between.

Methods are grouped by who calls them: the loop, the pool, the exchange.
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
from lb.http1.head import (
    END_OF_HEAD,
    HEAD_REMEMBERED_MAX,
    REPLY_HEAD_BYTES_MAX,
    RequestHead,
    ResponseHead,
)
from lb.http1.plain_head import begun_response, read_response
from lb.http1.start_lines import in_crlf, judge_response_begun
from lb.proxy.backends.backend import ANY, Backend, Opening, more_patience
from lb.proxy.backends.idle_limit import REST_S
from lb.proxy.bodies.splice import SPLICED_MIN, SPLICES_MAX, Splice
from lb.proxy.bodies.tunnel import keep_alive
from lb.proxy.route_stats import WRITE_HIGH, WRITE_LOW
from lb.proxy.sockets.deadlines import NEVER
from lb.proxy.sockets.progress import (
    FIRST_LOOK_S,
    UNKNOWN,
    WAITING_BODY_MAX,
    acknowledge,
    moves,
    unacknowledged,
)
from lb.proxy.sockets.unread import unread

if TYPE_CHECKING:
    from lb.proxy.backends.http1_pool import Http1Pool
    from lb.proxy.bodies.request_body import RequestBody
    from lb.proxy.running import RunningExchange

COPIED_BYTES_MAX: Final = 8 * 1024  # up to here a slice costs less than a view
_NOTHING: Final[Octets] = b""
CROSSING_S: Final = 2.0  # an idle close and a request that cross on their way take less


class ResponsePhase(Enum):
    """What the next octets from the backend are."""

    IDLE = "idle"  # none are due
    HEAD = "head"
    BODY = "body"
    CLOSED = "closed"


# An Enum's member costs a lookup in its class's class; these are looked up for each octet read.
_IDLE: Final = ResponsePhase.IDLE
_HEAD: Final = ResponsePhase.HEAD
_BODY: Final = ResponsePhase.BODY
_CLOSED: Final = ResponsePhase.CLOSED


class BackendConnection(Backend):
    """Stands between a pool's backend and the exchange that runs on it. Nothing in it awaits."""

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
        self._transport: asyncio.Transport = None  # type: ignore[assignment]  # until made
        self._exchange: RunningExchange | None = None
        self._phase = _IDLE
        self._buffer = b""
        self._body: BodyReader | None = None
        self._head: ResponseHead | None = None  # of the response before, to compare with
        self._poll = select.poll()
        self._splice: Splice | None = None  # what reads the present body instead of us
        self._stall_s = 0.0  # that the present body may pause
        self._unread = 0  # octets of an upload, when we last looked
        self._paused = False  # in reading: the client is slow
        self._whole = True  # all of the request has been sent
        self._written_at = 0.0  # when the last of it was
        self._chunked = False  # the request's body
        self.rests_for = 0.0  # before the next exchange
        self.quiet_since = 0.0  # while it is idle; may be yet to come
        self.carried = 0  # exchanges so far
        self.kept = False  # it has been in the pool since its last exchange
        self.clogged = False
        self.owned = False  # somebody has logged in over it, and nobody else gets it
        self.deadline = NEVER
        self.expires = expires  # too old to be pooled after this
        self.idle_hint = -1

    # Called by the loop.

    def connection_made(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        transport.set_write_buffer_limits(WRITE_HIGH, WRITE_LOW)
        self._poll.register(transport.get_extra_info("socket").fileno(), select.POLLIN)
        header = self.opening.proxy_header
        if header and transport.get_extra_info("tls") is None:
            transport.write(header)  # Before a handshake it has been sent already.
        self.pool.made(self)

    def data_received(self, data: bytes) -> None:
        phase = self._phase
        if phase is _BODY:
            self._take_body(data)
        elif phase is _HEAD:
            data = self._buffer + data if self._buffer else data
            while data and self._phase is _HEAD:  # Interim ones are as many as it likes.
                data = self._take_head(data)
                if data:  # Otherwise each head in bare LFs would scan all those that follow it.
                    data = in_crlf(data)
        else:
            self.close()  # An answer that nobody asked for (RFC 9112 9.2).

    def eof_received(self) -> bool:
        return False  # The transport closes itself, connection_lost follows.

    def connection_lost(self, error: Exception | None) -> None:
        if self._splice is not None:
            self._drop_splice()
        elif error is not None and self._exchange is not None:
            ended = self._take_last_words()
            # EPIPE: its end had come before the reset, which only says that it reads no more.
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
        """Whether the backend has had a whole request for longer than an idle close takes."""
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
        Whether it may still carry an exchange.

        The kernel is asked too (0.3 us): octets or an end that came in this turn of the loop
        would else be taken for the answer to what we are about to send (RFC 9112 9.2).
        """
        return (
            self._phase is _IDLE
            and now < self.deadline
            and (not self._poll.poll(0) or self._got_nothing())
        )

    def _got_nothing(self) -> bool:
        """Whether what came was for TLS alone: a backend sends tickets when it likes."""
        tls = self._transport.get_extra_info("tls")
        if tls is None:
            return False
        tls.look()
        return self._phase is _IDLE and not self.closed and not self._poll.poll(0)

    @property
    def closed(self) -> bool:
        """Whether it can carry nothing any more."""
        return self._phase is _CLOSED or self._transport.is_closing()

    @property
    def session(self) -> ssl.SSLSession | None:
        """What the next connection to there may resume, None without TLS."""
        tls = self._transport.get_extra_info("tls")
        return None if tls is None else tls.session

    def rest(self, now: float, until: float) -> None:
        """Idle until then at most."""
        self.kept = True
        self.quiet_since = now + self.rests_for
        self.rests_for = 0.0
        self.deadline = until

    def close(self) -> None:
        """Close at once, whatever is under way; an exchange is not told."""
        self._exchange = None
        self._phase = _CLOSED
        self._drop_splice()
        if self._transport is not None:
            self._transport.abort()

    def on_deadline(self, now: float) -> None:
        """Give up waiting: for the head, for more of a body, or for being used again."""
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
        """Let the response pause for longer if it brings news; return by how much."""
        exchange = self._exchange
        more = 0.0 if exchange is None else more_patience(exchange, head, self._stall_s)
        if head is not None:
            self._stall_s += more
        return more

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
            # Whoever expects 100-continue waits for the backend's word before its body.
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
            self._unread = UNKNOWN  # It has its time once it has read so much.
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
        # How it ended is said once: not to whoever moves octets past us, but to `connection_lost`.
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
        if self._phase is _BODY and self._stall_s != NEVER:  # Else it is a tunnel.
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
            return  # All of it has come, and the next exchange has another client.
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
        """Set the backend's clock, if what is due is a head."""
        if self._phase is _HEAD:
            due = (self._whole or self.clogged) and not self._paused
            wait = self.pool.response_timeout
            if self._unread:
                wait = min(wait, FIRST_LOOK_S)
            self.deadline = monotonic() + wait if due else NEVER

    # Reading.

    def _take_head(self, data: bytes) -> bytes:
        """Take one head, and return what follows it if it was an interim one."""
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
        assert exchange is not None, "response headers require a request"
        size = len(head.octets)
        if head.status < 200:
            return self._take_interim(exchange, head, data[size:])
        big = len(data) - size > COPIED_BYTES_MAX
        self._take_final(exchange, head, memoryview(data)[size:] if big else data[size:])
        return b""

    def _read_head(self, data: bytes) -> ResponseHead | None:
        """Read a head that is not the last one again, None while it is not whole. BackendError."""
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
            self._be_patient(head)  # Later nobody could say whether to.
        return head

    def _take_final(self, exchange: RunningExchange, head: ResponseHead, rest: Octets) -> None:
        fields = head.fields
        self.idle_hint = fields.keep_alive
        if fields.close or (not head.minor and (fields.chunked or not fields.persists)):
            self.expires = 0.0
            if head.status == 408 and self.kept and exchange.repeatable:
                # It was tired of waiting before the request came (RFC 9110 15.5.9).
                self._fail("the backend timed out an idle keep-alive connection", Failure.STALE)
                return
        now = monotonic()
        self._body = body = response_body(exchange.method, head.status, fields)
        if body is None:
            if fields.length:  # To HEAD, or by its status: some servers send a body all the same.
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
            head = head.with_length(len(payload))  # One write, and the client knows how much comes.
        self._phase = _BODY
        self.deadline = now + self._stall_s
        if not rest and fields.length < WAITING_BODY_MAX:
            acknowledge(self._transport)
        exchange.response_started(head, body, payload, now)
        if rest_after is not None:
            self._end(rest_after, now)

    def _mind_a_body(self, method: bytes) -> None:
        """
        Let no octets that should not follow this answer meet the next request.

        Looking for them before the connection is lent is not enough: they may come just after.
        """
        if self.owned:
            return  # The next request is the same client's.
        if method == b"HEAD":
            self.expires = 0.0
        else:
            self.rests_for = REST_S

    def _take_interim(self, exchange: RunningExchange, head: ResponseHead, rest: bytes) -> bytes:
        """Pass an interim response on, or begin a tunnel; return what is still to be read."""
        if head.status == 101 and exchange.upgrade and head.fields.upgrade == exchange.upgrade:
            self.expires = 0.0
            self._body = CloseBody()
            self._phase = _BODY
            self._stall_s = NEVER  # the tunnel has a clock of its own
            self.deadline = NEVER
            exchange.switched(head, rest, monotonic())
            return b""
        if head.status == 101:
            self._fail("the backend switched protocols without an Upgrade request")
            return b""
        self._set_response_clock()  # It lives, and works on the request.
        exchange.interim(head)
        return rest

    def _take_body(self, data: bytes) -> None:
        exchange, body = self._exchange, self._body
        assert exchange is not None, "a response body requires a request"
        assert body is not None, "a body is due only where there is one"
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
        """Have the kernel pass on what is left of a large body, if nobody here is to see it."""
        exchange, body, transport = self._exchange, self._body, self._transport
        if (
            exchange is None
            or self._phase is not _BODY
            or not isinstance(body, LengthBody)
            or body.left < SPLICED_MIN
            or not self._whole  # What a failed write leaves to be read is ours to find.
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
        except OSError:  # No descriptor, or no more memory for pipes: it is copied.
            return False
        transport.pause_reading()
        return True

    def _passed(self, octets: int) -> None:
        """Keep account of what went from the backend to the client without us."""
        exchange, body = self._exchange, self._body
        assert exchange is not None, "it closes the splice when it ends"
        assert isinstance(body, LengthBody), "no other is spliced"
        body.left -= octets
        self.deadline = monotonic() + self._stall_s
        exchange.response_passed(octets)

    def _splice_ended(self, error: Exception | None) -> None:
        self._drop_splice()
        if isinstance(error, ConnectionError):
            self._fail("the backend reset the connection", Failure.RESET)
            return
        # This finds the end, if that is what there is. Where splice(2) is forbidden, it copies.
        self._transport.resume_reading()
        if error is None:
            self._end(b"", monotonic())

    def _drop_splice(self) -> None:
        splice, self._splice = self._splice, None
        if splice is not None:
            splice.close()

    def _end(self, rest: Octets, now: float) -> None:
        """The response is whole: hand the connection back."""
        exchange = self._exchange
        if exchange is None:
            return  # The exchange gave up while it took the last octets.
        if self._body is not None and self._body.trailers:
            exchange.trailed(self._body.trailers)
        self._exchange = None
        self._phase = _IDLE
        self.deadline = NEVER
        if self._paused:
            self._paused = False
            self._transport.resume_reading()
        # Octets after the end, or a request still being written, leave it in doubt.
        exchange.response_ended(now, reusable=not rest and not self.clogged)

    def _take_last_words(self) -> bool:
        """Read what came before a reset; return if the backend had said that this was all."""
        self.expires = 0.0
        if self._transport.get_extra_info("tls") is not None:
            return False  # What was to be read there has been read by TLS.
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
