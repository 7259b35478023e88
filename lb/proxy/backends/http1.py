"""
An HTTP/1.1 connection to a backend. It carries one request at a time, and is pooled in between.

Methods are grouped by their caller: the event loop, the pool, or `Exchange`.
"""

import asyncio
import select
import ssl
from enum import Enum
from time import monotonic
from typing import TYPE_CHECKING, Final

from lb.balance.retry import Failure
from lb.errors import BackendError
from lb.http.message import RequestHead, ResponseHead
from lb.http1.fast_parser import fast_parse_response_if_compiled, parse_response
from lb.http1.forwarding import build_request_headers, encode_last_chunk
from lb.http1.framing import (
    BodyReader,
    BytesLike,
    ContentLengthReader,
    FramingError,
    UntilCloseReader,
    encode_chunk,
    response_body_reader,
)
from lb.http1.parser import END_OF_HEAD, HEAD_CACHED_MAX, RESPONSE_HEAD_BYTES_MAX
from lb.http1.reuse import is_persistent, stray_body_delay_s
from lb.http1.start_lines import convert_lf_to_crlf, validate_partial_response
from lb.proxy.bodies.splice_download import DOWNLOAD_SPLICE_MIN, SPLICES_MAX, Splice
from lb.proxy.interfaces.backend import (
    DEFAULT_KEY,
    INTERIM_BYTES_MAX,
    BackendExchange,
    BackendStream,
    PoolKey,
    describe_expired_timeout,
    grant_streaming_extension,
)
from lb.proxy.interfaces.request_body import RequestBody
from lb.proxy.sockets.deadlines import NEVER
from lb.proxy.sockets.keepalive import set_tcp_keepalive
from lb.proxy.sockets.raw_socket import read_remaining
from lb.proxy.sockets.send_progress import (
    FIRST_CHECK_S,
    QUICKACK_BODY_MAX,
    UNKNOWN,
    has_progressed,
    send_quickack,
    unacked_bytes,
)
from lb.proxy.sockets.tls import tls_layer_of
from lb.proxy.sockets.tls_errors import TlsAlertError
from lb.proxy.worker_state import WRITE_HIGH, WRITE_LOW

if TYPE_CHECKING:
    from lb.proxy.backends.http1_pool import Http1Pool

COPIED_BYTES_MAX: Final = 8 * 1024  # Up to this size, copying is cheaper than a memoryview.
_EMPTY: Final[BytesLike] = b""
CLOSE_RACE_S: Final = 2.0  # A close this soon after a request may be an idle close that crossed it.
PROMPT_CLOSE_S: Final = 0.25  # After this time, it is more likely that the backend has dropped the request.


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


class BackendConnection(BackendStream):
    """The asyncio protocol for a backend connection. It uses only callbacks, and never awaits."""

    __slots__ = (
        "_body",
        "_buffer",
        "_chunked",
        "_exchange",
        "_head",
        "_interim_bytes",
        "_paused",
        "_phase",
        "_poll",
        "_request_done",
        "_response_s",
        "_splice",
        "_stall_s",
        "_transport",
        "_unacked",
        "_written_at",
        "deadline",
        "expires",
        "idle_hint",
        "idle_since",
        "pinned",
        "pool",
        "pool_key",
        "request_count",
        "was_pooled",
    )

    def __init__(self, pool: Http1Pool, expires: float, pool_key: PoolKey = DEFAULT_KEY) -> None:
        self.pool = pool
        self.pool_key = pool_key
        # set by `connection_made`
        self._transport: asyncio.Transport = None  # type: ignore[assignment]
        self._exchange: BackendExchange | None = None
        self._phase = _IDLE
        self._buffer = b""
        self._body: BodyReader | None = None
        # The last response's headers are reused if the next ones are identical.
        self._head: ResponseHead | None = None
        self._poll = select.poll()
        self._splice: Splice | None = None  # active while the kernel relays the response body
        self._response_s = 0.0  # the response header timeout of the current request
        self._stall_s = 0.0  # the stall timeout of the current response body
        self._unacked = 0  # unacknowledged request bytes at the last check
        self._interim_bytes = 0  # bytes of 1xx responses to the current request
        self._paused = False  # Reading is paused because the client is slow.
        self._request_done = True  # The complete request has been sent.
        self._written_at = 0.0  # time of the last write
        self._chunked = False  # The request body is chunked.
        self.reuse_delay_s = 0.0  # seconds to wait before the connection is reused
        self.idle_since = 0.0  # start of the idle period; in the future during `reuse_delay_s`
        self.request_count = 0  # requests so far
        self.was_pooled = False  # The connection has been idle in the pool, so it may be stale.
        self.write_paused = False
        self.pinned = False  # pinned to one client by NTLM or Negotiate authentication
        self.deadline = NEVER
        self.expires = expires  # not returned to the pool after this time
        self.idle_hint = -1

    # Called by the event loop.

    def connection_made(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        transport.set_write_buffer_limits(WRITE_HIGH, WRITE_LOW)
        self._poll.register(transport.get_extra_info("socket").fileno(), select.POLLIN)
        header = self.pool_key.proxy_header
        if header and transport.get_extra_info("tls") is None:
            transport.write(header)  # With TLS, it was sent before the handshake.
        self.pool.on_connection_made(self)

    def data_received(self, data: bytes) -> None:
        phase = self._phase
        if phase is _BODY:
            self._process_body(data)
        elif phase is _HEAD:
            data = self._buffer + data if self._buffer else data
            while data and self._phase is _HEAD:  # There may be several 1xx responses.
                data = self._process_head(data)
                if data:  # Convert once, or each header block with bare LFs would rescan the rest.
                    data = convert_lf_to_crlf(data)
        else:
            self.close()  # An unsolicited response (RFC 9112 9.2).

    def eof_received(self) -> bool:
        return False  # The transport closes itself and then calls `connection_lost`.

    def connection_lost(self, error: Exception | None) -> None:
        if self._splice is not None:
            self._drop_splice()
        elif error is not None and self._exchange is not None:
            ended = self._read_after_reset()
            # EPIPE means that the backend's FIN came before its reset. The reset then shows only
            # that the backend has stopped reading.
            error = None if ended and isinstance(error, BrokenPipeError) else error
        phase, exchange = self._phase, self._exchange
        stale = self.was_pooled and phase is _HEAD and not self._buffer and not self._has_waited(CLOSE_RACE_S)
        if stale or (self.was_pooled and phase is _IDLE):
            self.pool.record_backend_idle_close(self)
        self._phase = _CLOSED
        self._exchange = None
        self.deadline = NEVER
        self.pool.on_connection_lost(self)
        if error is not None and isinstance(error, TlsAlertError):
            responded = self.was_pooled or self.request_count > 1 or phase is _BODY or bool(self._buffer)
            failure = self.pool.log_and_classify_alert(error, responded=responded)
            if exchange is not None and not stale:
                exchange.on_backend_failure(failure, str(error))
                return
        if exchange is None:
            return
        if phase is _BODY and self._body is not None and self._body.until_close and not error:
            exchange.on_response_end(monotonic(), reusable=False)
        elif stale and not self._has_waited(PROMPT_CLOSE_S):
            exchange.on_backend_failure(Failure.STALE, "the backend closed an idle keep-alive connection")
        elif stale and exchange.is_retryable:  # A busy backend may be late in closing an idle connection.
            exchange.on_backend_failure(Failure.STALE, "the backend closed the connection without responding")
        else:
            self._report_early_close(exchange, is_reset=error is not None)

    def _report_early_close(self, exchange: BackendExchange, *, is_reset: bool) -> None:
        if not self._buffer:
            self.pool.warn_if_never_responded()
        if is_reset:
            exchange.on_backend_failure(Failure.RESET, "the backend reset the connection")
        else:
            exchange.on_backend_failure(
                Failure.CLOSED, "the backend closed the connection before the response was complete"
            )

    @property
    def tls_alert(self) -> TlsAlertError | None:
        """The TLS alert with which the backend ended the connection, or None."""
        tls = tls_layer_of(self._transport)
        return None if tls is None else tls.alert_error

    def _has_waited(self, seconds: float) -> bool:
        """Whether the whole request was sent more than `seconds` ago."""
        return self._request_done and monotonic() - self._written_at > seconds

    def pause_writing(self) -> None:
        self.write_paused = True
        self._unacked = UNKNOWN
        self._reset_response_timer()
        if self._exchange is not None:
            self._exchange.pause_request()

    def resume_writing(self) -> None:
        self.write_paused = False
        self._reset_response_timer()
        if self._exchange is not None:
            self._exchange.resume_request()

    # Called by the pool.

    def is_reusable(self, now: float) -> bool:
        """
        Whether the connection can be reused.

        This also polls the socket (0.3 us). Otherwise, data or a FIN that arrived during this loop
        iteration would be mistaken for the response to the next request (RFC 9112 9.2).
        """
        return (
            self._phase is _IDLE
            and now < self.deadline
            and (not self._poll.poll(0) or self._has_only_tls_messages())
        )

    def _has_only_tls_messages(self) -> bool:
        """Whether the pending bytes were only TLS messages, such as late session tickets."""
        tls = self._transport.get_extra_info("tls")
        if tls is None:
            return False
        tls.process_unread()
        return self._phase is _IDLE and not self.closed and not self._poll.poll(0)

    @property
    def is_idle(self) -> bool:
        """Whether the connection has no request, and this worker has not closed it."""
        return self._phase is _IDLE

    @property
    def closed(self) -> bool:
        """Whether the connection is closed or closing."""
        return self._phase is _CLOSED or self._transport.is_closing()

    @property
    def session(self) -> ssl.SSLSession | None:
        """The TLS session for later connections to resume, or None without TLS."""
        tls = self._transport.get_extra_info("tls")
        return None if tls is None else tls.session

    def mark_idle(self, now: float, until: float) -> None:
        """Mark the connection as idle. It is closed at monotonic time `until`."""
        self.was_pooled = True
        self.idle_since = now + self.reuse_delay_s
        self.reuse_delay_s = 0.0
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
        if phase is _HEAD and self._unacked:
            unacked = unacked_bytes(self._transport)
            if has_progressed(self._unacked, unacked):
                self._unacked = unacked
                self.deadline = now + self._response_s
                return
        if extension := self._extend_timeout_if_streaming(self._head if phase is _BODY else None):
            self.deadline = now + extension
            return
        self.deadline = NEVER
        self.close()
        if exchange is not None:
            detail = describe_expired_timeout(exchange, has_response=phase is not _HEAD)
            exchange.on_backend_failure(Failure.TIMEOUT, detail)

    def _extend_timeout_if_streaming(self, head: ResponseHead | None) -> float:
        """Return the seconds by which to extend the timeout of an event stream or long poll."""
        exchange = self._exchange
        extension = 0.0 if exchange is None else grant_streaming_extension(exchange, head, self._stall_s)
        if head is not None:
            self._stall_s += extension
        return extension

    # Called by `Exchange`.

    def send_request(
        self,
        exchange: BackendExchange,
        head: RequestHead,
        host: bytes,
        via: bytes,
        body: RequestBody | None,
        now: float,
    ) -> bool:
        fields = head.fields
        block = build_request_headers(head, host, exchange.client_info, via, exchange.upgrade)
        data = b"%b %b HTTP/1.1\r\nX-Request-ID: %b%b" % (
            head.method, head.target, exchange.request_id, block
        )  # fmt: skip
        complete, payload = True, _EMPTY
        if body is not None:
            self._chunked = fields.chunked
            payload = self._frame_body(body.data_to_send_with_head(), body)
            # With Expect: 100-continue, the backend must respond before the body is sent.
            complete = body.is_last_chunk or fields.expects_continue
        if fields.auth_scheme:
            self.pinned = True
        self._request_done = complete
        self._written_at = now
        self._response_s = exchange.response_timeout or self.pool.response_timeout
        self._stall_s = exchange.response_timeout or self.pool.stall_timeout
        self._exchange = exchange
        self._phase = _HEAD
        self._unacked = self._interim_bytes = 0
        self.request_count += 1
        self.deadline = now + self._response_s if complete else NEVER
        if len(payload) > COPIED_BYTES_MAX:
            self._unacked = UNKNOWN  # The timeout restarts while the backend keeps reading.
            self._reset_response_timer()
            self._transport.writelines([data, payload])
        else:
            self._transport.write(b"".join((data, payload)) if payload else data)
        return True

    def send_body(self, payload: BytesLike, body: RequestBody) -> None:
        self._request_done = body.is_last_chunk
        self._written_at = monotonic()
        self._unacked = UNKNOWN
        self._transport.write(self._frame_body(payload, body))
        self._reset_response_timer()

    @property
    def unsent_bytes(self) -> int:
        return self._transport.get_write_buffer_size()

    def splice_target(self) -> asyncio.Transport | None:
        transport = self._transport
        busy = self.write_paused or transport.is_closing() or transport.get_write_buffer_size()
        is_tls = transport.get_extra_info("tls") is not None
        if self._chunked or busy or is_tls:
            return None
        # A socket error is reported only once, and must reach `connection_lost`, not the splice.
        return None if self._poll.poll(0) else transport

    def _frame_body(self, payload: BytesLike, body: RequestBody) -> BytesLike:
        if not self._chunked:
            return payload
        data = encode_chunk(payload) if payload else b""
        return data + encode_last_chunk(body.trailers) if body.is_last_chunk else data

    def wait_time(self, now: float) -> float:
        waited = now - self._written_at
        return waited if self._request_done or self.write_paused else -waited

    def send_tunnel_data(self, data: bytes) -> None:
        self._unacked = UNKNOWN
        self._transport.write(data)

    def suspend_response_timeout(self) -> None:
        self._request_done = False
        self._reset_response_timer()

    def half_close(self) -> None:
        self.expires = 0.0
        if self._phase is _HEAD and self.deadline != NEVER:
            self.deadline = min(self.deadline, monotonic() + self._response_s)
        if self._phase is _BODY and self._stall_s != NEVER:  # NEVER means a tunnel.
            route_timeout = 0.0 if self._exchange is None else self._exchange.response_timeout
            self._stall_s = route_timeout or self.pool.stall_timeout
            if not self._paused:
                self.deadline = min(self.deadline, monotonic() + self._stall_s)
        if not self._transport.is_closing() and self._transport.can_write_eof():
            self._transport.write_eof()

    def release(self, exchange: BackendExchange, now: float) -> None:
        if self.pinned:
            exchange.pin_connection(self, now)
        else:
            self.pool.release(self, now)

    def ensure_dead_peer_detection(self) -> None:
        set_tcp_keepalive(self._transport)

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
            if self._splice is None and not self._try_start_splice():
                self._transport.resume_reading()
        self.deadline = monotonic() + self._stall_s
        self._reset_response_timer()

    def _reset_response_timer(self) -> None:
        """Restart or suspend the response header timeout, if headers are expected."""
        if self._phase is _HEAD:
            due = (self._request_done or self.write_paused) and not self._paused
            wait = self._response_s
            if self._unacked:
                wait = min(wait, FIRST_CHECK_S)
            self.deadline = monotonic() + wait if due else NEVER

    # Response parsing.

    def _process_head(self, data: bytes) -> bytes:
        """Parse one header block. After a 1xx response, return the bytes that follow it."""
        head = self._head
        if head is None or not data.startswith(head.raw):
            try:
                head = self._try_parse_head(data)
            except BackendError as error:
                if (normalised := convert_lf_to_crlf(data)) is not data:
                    return self._process_head(normalised)
                self._fail_attempt(error.message)
                return b""
            if head is None:
                self._buffer = data
                return b""
        self._buffer = b""
        exchange = self._exchange
        assert exchange is not None, "internal error: response headers without a request"
        size = len(head.raw)
        if head.status < 200:
            return self._handle_interim_response(exchange, head, data[size:])
        large = len(data) - size > COPIED_BYTES_MAX
        self._handle_final_response(exchange, head, memoryview(data)[size:] if large else data[size:])
        return b""

    def _try_parse_head(self, data: bytes) -> ResponseHead | None:
        """Parse new response headers. Return None if incomplete; raise BackendError if invalid."""
        head = None if self._buffer else fast_parse_response_if_compiled(data, self._head)
        if head is None or len(head.raw) > RESPONSE_HEAD_BYTES_MAX:
            seen = len(self._buffer)
            end = data.find(END_OF_HEAD, max(seen - 3, 0))
            if end > RESPONSE_HEAD_BYTES_MAX or (end < 0 and len(data) > RESPONSE_HEAD_BYTES_MAX):
                raise BackendError(f"the response headers are larger than {RESPONSE_HEAD_BYTES_MAX} bytes")
            if end < 0:
                validate_partial_response(data, seen)
                return None
            head = parse_response(data[: end + 4], self._head)
        self.pool.has_responded = True
        self._head = head if len(head.raw) <= HEAD_CACHED_MAX else None
        if self._head is None:
            # Decide now, since these headers are too large to retain.
            self._extend_timeout_if_streaming(head)
        return head

    def _handle_final_response(self, exchange: BackendExchange, head: ResponseHead, rest: BytesLike) -> None:
        fields = head.fields
        self.idle_hint = fields.keep_alive
        if not is_persistent(head):
            self.expires = 0.0
            if head.status == 408 and self.was_pooled and exchange.is_retryable:
                # The backend's idle timeout expired before the request came (RFC 9110 15.5.9).
                self._fail_attempt("the backend timed out an idle keep-alive connection", Failure.STALE)
                return
        now = monotonic()
        self._body = body = response_body_reader(exchange.method, head.status, fields)
        if body is None:
            self._guard_against_stray_body(exchange.method, head)
            exchange.on_response_head(head, None, b"", now)
            self._finish_response(rest, now)
            return
        try:
            payload, rest_after = body.feed(rest) if rest else (rest, None)
        except FramingError as error:
            self._fail_attempt(str(error))
            return
        if fields.chunked and rest_after is not None and not (fields.trailer or body.trailers):
            # The whole body is here, so send it in one write with Content-Length.
            head = head.with_length(len(payload))
        self._phase = _BODY
        self.deadline = now + self._stall_s
        if not rest and fields.length < QUICKACK_BODY_MAX:
            send_quickack(self._transport)
        exchange.on_response_head(head, body, payload, now)
        if rest_after is not None:
            self._finish_response(rest_after, now)

    def _guard_against_stray_body(self, method: bytes, head: ResponseHead) -> None:
        if self.pinned:
            return  # The next request is from the same client.
        delay_s = stray_body_delay_s(method, head)
        if delay_s == NEVER:
            self.expires = 0.0
        else:
            self.reuse_delay_s = delay_s

    def _handle_interim_response(self, exchange: BackendExchange, head: ResponseHead, rest: bytes) -> bytes:
        """Forward a 1xx response or start a tunnel. Return the bytes that remain to be parsed."""
        if head.status == 101 and exchange.upgrade and head.fields.upgrade == exchange.upgrade:
            self.expires = 0.0
            self._body = UntilCloseReader()
            self._phase = _BODY
            self._stall_s = NEVER  # The tunnel has its own idle timeout.
            self.deadline = NEVER
            exchange.on_upgrade(head, rest, monotonic())
            return b""
        if head.status == 101:
            self._fail_attempt("the backend switched protocols without an Upgrade request")
            return b""
        self._interim_bytes += len(head.raw)
        if self._interim_bytes > INTERIM_BYTES_MAX:
            self._fail_attempt(f"the backend sent more than {INTERIM_BYTES_MAX} bytes of 1xx responses")
            return b""
        self._reset_response_timer()  # The backend is alive and working on the request.
        exchange.on_interim_response(head)
        return rest

    def _process_body(self, data: bytes) -> None:
        exchange, body = self._exchange, self._body
        assert exchange is not None, "internal error: a response body without a request"
        assert body is not None, "internal error: no response body is expected"
        try:
            payload, rest = body.feed(data)
        except FramingError as error:
            self._fail_attempt(str(error))
            return
        now = monotonic()
        if payload:  # Framing alone is no progress.
            if self.deadline != NEVER:
                self.deadline = now + self._stall_s
            exchange.on_response_data(payload)
        if rest is not None:
            self._finish_response(rest, now)
        elif (
            isinstance(body, ContentLengthReader)
            and body.remaining >= DOWNLOAD_SPLICE_MIN
            and not self._paused
        ):
            self._try_start_splice()

    def _try_start_splice(self) -> bool:
        """Try to relay the rest of a large body with splice(2). Return True if that started."""
        exchange, body, transport = self._exchange, self._body, self._transport
        if (
            exchange is None
            or self._phase is not _BODY
            or not isinstance(body, ContentLengthReader)
            or body.remaining < DOWNLOAD_SPLICE_MIN
            # After a failed write, this class must read the remaining data.
            or not self._request_done
            or Splice.active_count >= SPLICES_MAX
            or transport.is_closing()
            or transport.get_extra_info("tls") is not None
        ):
            return False
        client = exchange.client_splice_target()
        if client is None:
            return False
        try:
            self._splice = Splice(transport, client, body.remaining, self._on_spliced, self._on_splice_end)
        except OSError:  # Out of descriptors or pipe memory, so fall back to copying.
            return False
        transport.pause_reading()
        return True

    def _on_spliced(self, size: int) -> None:
        """Account for bytes that were spliced from the backend to the client."""
        exchange, body = self._exchange, self._body
        assert exchange is not None, "internal error: splicing a response without a request"
        assert isinstance(body, ContentLengthReader), "internal error: splicing a body of unknown length"
        body.remaining -= size
        self.deadline = monotonic() + self._stall_s
        exchange.on_response_spliced(size)

    def _on_splice_end(self, error: Exception | None) -> None:
        self._drop_splice()
        if isinstance(error, ConnectionError):
            self._fail_attempt("the backend reset the connection", Failure.RESET)
            return
        # A normal read detects EOF, and copies the rest if splice(2) is not permitted.
        self._transport.resume_reading()
        if error is None:
            self._finish_response(b"", monotonic())

    def _drop_splice(self) -> None:
        splice, self._splice = self._splice, None
        if splice is not None:
            splice.close()

    def _finish_response(self, rest: BytesLike, now: float) -> None:
        """Finish a complete response. `rest` holds any bytes that were received after it."""
        exchange = self._exchange
        if exchange is None:
            return  # The request was aborted while it processed the last data.
        if self._body is not None and self._body.trailers:
            exchange.on_response_trailers(self._body.trailers)
        self._exchange = None
        self._phase = _IDLE
        self.deadline = NEVER
        if self._paused:
            self._paused = False
            self._transport.resume_reading()
        # Reuse is unsafe if bytes followed the response, or if the request is not fully written.
        exchange.on_response_end(now, reusable=not rest and not self.write_paused)

    def _read_after_reset(self) -> bool:
        """Read the data that arrived before a reset. Return True if it ended with EOF."""
        self.expires = 0.0
        if self._transport.get_extra_info("tls") is not None:
            return False  # The TLS transport has already read it.
        for data in read_remaining(self._transport):
            if self._exchange is None or not data:
                return not data
            self.data_received(data)
        return False

    def _fail_attempt(self, detail: str, failure: Failure = Failure.BAD_RESPONSE) -> None:
        exchange = self._exchange
        self.close()
        if exchange is not None:
            exchange.on_backend_failure(failure, detail)
