"""
An HTTP/1.x client connection: reads requests one at a time and responds in order.

With pipelining, only the oldest request is parsed. The rest stay unparsed in the buffer, with
reading paused, until the previous request has ended, so the buffer overshoots by at most one read.

Methods are grouped by caller: the event loop, the exchange and the listener.
"""

from __future__ import annotations

import asyncio
import os
import re
import select
import socket
import struct
import sys
import termios
from collections.abc import Callable
from contextlib import suppress
from enum import Enum
from fcntl import ioctl
from time import monotonic
from typing import Final

from lb.errors import ClientError
from lb.http.client_info import direct
from lb.http.local_reply import Reply
from lb.http.message import RequestHead, ResponseHead
from lb.http1.fast_parser import begun_request, read_request
from lb.http1.forwarding import (
    CHUNKED,
    CONTINUE,
    announced,
    interim_head,
    last_chunk,
    ready_head,
    response_framing,
    response_head,
    switching_head,
)
from lb.http1.framing import (
    BodyReader,
    CloseBody,
    FramingError,
    LengthBody,
    Octets,
    chunk,
    request_body,
)
from lb.http1.parser import END_OF_HEAD, HEAD_REMEMBERED_MAX
from lb.http1.start_lines import judge_request_begun
from lb.http2.translate import PREFACE
from lb.model import Listener
from lb.net.proxy_protocol import Ends
from lb.net.tls import HTTP2
from lb.proxy.bodies.splice_upload import PASSED_MIN, pass_on
from lb.proxy.bodies.tunnel import keep_alive
from lb.proxy.clients.addresses import GONE, address_of, info_of, proxy_header_of
from lb.proxy.clients.blocklist import BLOCKED
from lb.proxy.clients.client import Client, Server
from lb.proxy.clients.connection_limits import TURNED_AWAY_MAX, ConnectionLimits
from lb.proxy.clients.head_reader import HeadFirst
from lb.proxy.exchange_interface import RunningExchange
from lb.proxy.route_context import WRITE_HIGH, WRITE_LOW
from lb.proxy.sockets.deadlines import NEVER, Watched
from lb.proxy.sockets.send_progress import (
    FIRST_LOOK_S,
    UNKNOWN,
    WAITING_BODY_MAX,
    acknowledge,
    moves,
    unacknowledged,
)
from lb.proxy.sockets.tls import TlsTransport

JOIN_BYTES_MAX: Final = 8 * 1024  # up to this size, copying is faster than writelines()
REQUESTS_MAX: Final = 1000  # per connection
LINGER_S = 2.0  # a lingering close ends after this long without input
LINGER_MAX_S = 30.0  # total limit; many clients read only after they have sent everything
LOOK_S: Final = 0.5  # interval for polling for a disconnect while reading is paused
_EMPTY_LINES: Final = re.compile(rb"(?:\r\n)+")
_RESET: Final = struct.pack("ii", 1, 0)
_NOTHING: Final[Octets] = b""
_UNKNOWN: Final = direct("")


class RequestPhase(Enum):
    """How the next bytes from the client are interpreted."""

    IDLE = "idle"  # the start of a request
    HEAD = "head"  # more of the request headers
    BODY = "body"
    AHEAD = "ahead"  # pipelined requests, which must wait
    LINGER = "linger"  # discarded during a lingering close
    CLOSED = "closed"


# Aliases that avoid an enum attribute lookup on the hot path (see `backend_http1`).
_IDLE: Final = RequestPhase.IDLE
_HEAD: Final = RequestPhase.HEAD
_BODY: Final = RequestPhase.BODY
_AHEAD: Final = RequestPhase.AHEAD
_LINGER: Final = RequestPhase.LINGER
_CLOSED: Final = RequestPhase.CLOSED


class ClientConnection(Client):
    """The asyncio protocol for one client socket. It uses only callbacks and never awaits."""

    __slots__ = (
        "_body", "_buffer", "_carried", "_chunked", "_early", "_fields_max", "_half_closed",
        "_head", "_head_started", "_header_bytes", "_held", "_idle_s", "_last", "_line_max",
        "_linger_until", "_passes", "_phase", "_response_body", "_scanned", "_server", "_transport",
        "_unread", "_worker", "address", "connection_limits", "draining", "ends", "network",
        "refusal", "write", "write_all",
    )  # fmt: skip

    connection_limits: ConnectionLimits

    def __init__(self, server: Server, listener: Listener, address: str) -> None:
        self._server = server
        self._worker = server.worker
        self.address = address  # the listen address, as written in the config
        self.adopt(listener)
        self._transport: asyncio.Transport = None  # type: ignore[assignment]  # set on connect
        self._phase = _IDLE
        self._buffer = b""
        self._scanned = 0  # buffer bytes already searched for the end of the headers
        self._head_started = 0.0
        self._body: BodyReader | None = None
        self._early: Octets = b""  # body bytes that arrived with the headers
        self._half_closed = False
        self._passes = False  # The client has sent a large body, so `HeadFirst` reads from it.
        self._held = False  # The exchange paused reading because the backend is slow.
        self._awaits_silence = False
        self._linger_until = NEVER
        self._due = NEVER
        self._unread = UNKNOWN  # unacknowledged bytes at the last progress check
        self.info = _UNKNOWN
        self._carried = 0  # requests so far
        self._last = False  # No request follows the current one.
        self._chunked = False  # The response body uses chunked encoding.
        self._response_body: BodyReader | None = None  # set if its trailers are forwarded
        self.clogged = False  # Writing is paused. A new exchange checks this first.
        self.draining = False
        self.refusal: Reply | None = None  # if over a limit, the response to send before closing
        self.ends: Ends | None = None  # addresses from the PROXY header
        self.network = ""  # the key for `limits.connections_per_client`, or "" if not counted
        self.exchange = None
        self.logins = None
        self.deadline = NEVER

    @property
    def peer(self) -> str:
        """The client's address, which is available even before the TLS handshake completes."""
        if self.info is not _UNKNOWN:
            return self.info.address
        made = self._transport is not None and self._transport.get_extra_info("socket")
        return address_of(self._transport) if made else GONE

    @property
    def exchanges(self) -> tuple[RunningExchange, ...]:
        """The in-flight request, if there is one."""
        return () if self.exchange is None else (self.exchange,)

    @property
    def keeps(self) -> bool:
        """Whether the connection can be kept alive after the current request."""
        return not (
            self._last or self.draining or self._half_closed or self._phase is _BODY  # unread body
        )

    @property
    def idle(self) -> bool:
        """Whether no part of the next request has arrived."""
        return self._phase is _IDLE

    @property
    def silent(self) -> bool:
        """Whether the connection is only waiting for complete request headers."""
        return self._phase in (_IDLE, _HEAD) and not self.clogged

    @property
    def has_asked(self) -> bool:
        """Whether the client has sent at least one request."""
        return self._carried > 0

    @property
    def trailers(self) -> bytes:
        return b"" if self._body is None else self._body.trailers

    # Called by the event loop.

    def connection_made(self, transport: asyncio.Transport) -> None:
        # get_extra_info() costs as much as parsing ten headers, so skip it for a plain socket. For
        # TLS, `approach` has already set the transport.
        tls = None if self._transport is None else transport.get_extra_info("tls")
        self._transport = transport
        if self._phase is _CLOSED:  # `kill` was called first.
            transport.abort()
            return
        self.info = info_of(transport, self.ends, tls)
        if self._server.is_unwanted(self):
            self.kill(BLOCKED)
            return
        if tls is not None and tls.protocol == HTTP2:
            self._server.speak_http2(self, transport)
            return
        self.write: Callable[[Octets], None] = transport.write
        self.write_all: Callable[[list[Octets]], None] = transport.writelines
        transport.set_write_buffer_limits(WRITE_HIGH, WRITE_LOW)
        self.deadline = monotonic() + self.listener.timeouts.idle
        self._worker.deadlines.watch(self)
        if self.refusal is not None and self.connection_limits.turned_away > TURNED_AWAY_MAX:
            transport.abort()
        elif self.refusal is not None:
            self._refuse(self.refusal)

    def data_received(self, data: bytes) -> None:
        phase = self._phase
        if phase is _BODY:
            self._take_body(data)
        elif phase is _LINGER:
            if self._unread == UNKNOWN:  # Otherwise the deadline is the client's time to read.
                self.deadline = min(self._linger_until, monotonic() + LINGER_S)
        elif phase is not _CLOSED:
            self._buffer = self._buffer + data if self._buffer else data
            if phase is _AHEAD or self.clogged:
                self._pause()
            else:
                self._take_head()

    def eof_received(self) -> bool:
        phase = self._phase
        if phase is _AHEAD:
            # The client has either disconnected, or half-closed (like `nc -N`) and still wants the
            # response.
            self._half_closed = True
            if self._is_queued():
                self._lose_exchange()
                return False
            if not self.clogged:
                # Most half-closed clients have their response by then.
                self.deadline = monotonic() + LOOK_S
            return True
        if phase is _BODY and self.exchange is not None and self.exchange.tunnels:
            self.exchange.client_ended()
            return True
        if phase is _BODY:
            self._lose_exchange()
        return False

    def connection_lost(self, error: Exception | None) -> None:
        self._phase = _CLOSED
        self.deadline = NEVER
        self._worker.deadlines.forget(self)
        self._server.closed(self)
        self._lose_exchange()
        if self.logins is not None:
            self.logins.close()

    def pause_writing(self) -> None:
        self.clogged = True
        self._unread = UNKNOWN
        if self._phase not in (_LINGER, _CLOSED):
            self.deadline = monotonic() + FIRST_LOOK_S
        if self.exchange is not None:
            self.exchange.pause_response()

    def resume_writing(self) -> None:
        self.clogged = False
        phase = self._phase
        if phase is _IDLE:
            self.deadline = monotonic() + self.listener.timeouts.idle
            if self._buffer:
                self._worker.loop.call_soon(self._go_on)
        elif phase in (_AHEAD, _BODY):
            if phase is _BODY and not self._held:
                self._await_body()
            else:
                self.deadline = monotonic() + LOOK_S
        if self.exchange is not None:
            self.exchange.resume_response()

    def on_deadline(self, now: float) -> None:
        """Handle an expired deadline. Which timeout it was depends on the phase."""
        phase = self._phase
        self.deadline = NEVER
        if self.clogged or phase in (_LINGER, _CLOSED):
            self._cut_unless_it_reads(now)
        elif phase is _HEAD:
            self._refuse(Reply(408, "client_timeout", self.setting("timeouts.header") + " expired"))
        elif phase is _IDLE:
            self.deadline = now + LOOK_S
            self.leave()
        elif phase is _AHEAD or self._held:
            self._look(now)
        elif self._awaits_silence and self.exchange is not None:
            self.invited()
            self.exchange.client_silent()
        elif self.exchange is not None:
            self.give_up_body(self.exchange, now)

    # Called by the exchange: the response.

    def send_interim(self, head: ResponseHead) -> int:
        data = interim_head(head.text, head.fields)
        self.write(data)
        return len(data)

    def send_head(
        self, request: RequestHead, head: ResponseHead, body: BodyReader | None, payload: Octets
    ) -> int:
        fields = head.fields
        framed = body is None or fields.length >= 0
        if not head.octets and framed and request.minor and self.keeps:
            self._chunked = False
            return self._send_ready(ready_head(head, self._worker.date), payload)
        open_ended = body is not None and body.open_ended
        framing = response_framing(head.status, fields, request.minor, open_ended)
        self._chunked = False
        if body is not None:
            if framing is CHUNKED:
                self._chunked = True
                self._response_body = None
                if fields.trailer or request.fields.te:
                    self._response_body = body
                    framing += announced(fields.trailer)
            elif not framing:
                self._last = True  # Closing the connection marks the end of the body.
        close = self._last = not self.keeps
        if self._chunked and payload:
            payload = chunk(payload)
        apart = len(payload) > JOIN_BYTES_MAX
        data = response_head(
            head.text, fields, framing, self._worker.date, b"" if apart else payload, close=close
        )
        if apart:
            return self._send_ready(data, payload)
        self.write(data)
        return len(data)

    def _send_ready(self, head: bytes, payload: Octets) -> int:
        """Send serialised response headers and the part of the body received so far."""
        if len(payload) > JOIN_BYTES_MAX:
            self.write_all([head, payload])
        else:
            self.write(b"".join((head, payload)))
        return len(head) + len(payload)

    def send_data(self, payload: Octets) -> int:
        if self._chunked:
            payload = chunk(payload)
        self.write(payload)
        return len(payload)

    def bare_transport(self) -> asyncio.Transport | None:
        transport = self._transport
        waits = self.clogged or transport.is_closing() or transport.get_write_buffer_size()
        return None if self._chunked or waits or self._is_sealed() else transport

    def send_end(self) -> int:
        if not self._chunked:
            return 0
        body, self._response_body = self._response_body, None
        data = last_chunk(b"" if body is None else body.trailers)
        self.write(data)
        return len(data)

    def send_reply(self, reply: Reply, method: bytes) -> int:
        close = self._last = not self.keeps
        data = self._worker.render(reply, close=close, method=method)
        self.write(data)
        return len(data)

    def send_switch(self, head: ResponseHead) -> int:
        self._chunked = False
        self._last = True
        data = switching_head(head.text, head.fields)
        self.write(data)
        return len(data)

    def keep_alive(self) -> None:
        keep_alive(self._transport)

    def end_after_this(self) -> None:
        self._last = True

    # Called by the exchange: the request body, and the end of the exchange.

    def give_early(self) -> None:
        early, self._early = self._early, b""
        if early and self._phase is _BODY:
            self._take_body(early)

    def invite(self) -> None:
        self.write(CONTINUE)

    def hold(self) -> None:
        if not self._held and self._phase is _BODY:
            self._held = True
            self._pause()  # The backend's timeout applies while reading is paused.

    def release(self) -> None:
        if self._held:
            self._held = False
            self._transport.resume_reading()
            self._await_body()

    def finished(self, now: float) -> None:
        self.exchange = None
        phase = self._phase
        if phase is _CLOSED:
            return
        if self._held:
            self._held = False
            self._transport.resume_reading()
        # Otherwise the response promised keep-alive.
        if self._last or self._half_closed or phase is _BODY:
            self._part(gently=phase is _BODY or bool(self._buffer))
            if isinstance(self._body, CloseBody):  # Further tunnel data has no receiver.
                self._linger_until = self.deadline
            return
        self._phase = _IDLE
        if self.clogged:
            self.deadline = now + self.listener.timeouts.stall
            return  # Pipelined requests wait until the client has read the response.
        self.deadline = now + self._idle_s
        if self._buffer:
            # A direct call would recurse once per pipelined request.
            self._worker.loop.call_soon(self._go_on)

    def invited(self) -> None:
        self._awaits_silence = False
        if self._phase is _BODY and not self._held and not self.clogged:
            self._await_body()

    def await_silence(self) -> None:
        if self._phase is _BODY and not self._held and not self.clogged:
            self._awaits_silence = True
            self.deadline = self._stall_deadline()

    def met_limit(self, limit: str) -> None:
        self.connection_limits.met(limit)

    def proxy_header(self, version: str, address: str) -> bytes:
        return proxy_header_of(self._transport, self.ends, version, address)

    def switch(self) -> None:
        self._body = CloseBody()
        self.keep_alive()
        if self._buffer:
            # Data that the event loop reads in the meantime is appended to the buffer.
            self._worker.loop.call_soon(self._open_up)
        else:
            self._open_up()

    def _open_up(self) -> None:
        """Start relaying client data into the tunnel, beginning with the buffered bytes."""
        if self._phase is not _AHEAD:
            return  # The client has disconnected.
        self._phase = _BODY
        self.deadline = NEVER
        self._transport.resume_reading()
        data, self._buffer = self._buffer, b""
        if data:
            self._take_body(data)

    def cut(self) -> None:
        self.exchange = None
        if self._phase is not _CLOSED:
            self._phase = _CLOSED
            # Send RST: some clients would take a FIN for a complete response.
            self._abort(reset=True)

    # Called by the listener, and by the protocols that handle the socket before this one.

    def approach(self, transport: asyncio.Transport) -> None:
        """Record the transport before the PROXY header or TLS handshake, so `kill` can close it."""
        self._transport = transport

    def watch(self, other: Watched) -> None:
        """Register another object's deadline on behalf of this connection."""
        self._worker.deadlines.watch(other)

    def unwatch(self, other: Watched) -> None:
        self._worker.deadlines.forget(other)

    def adopt(self, listener: Listener) -> None:
        """Apply new listener settings from the next request on, and drop the cached headers."""
        self.listener = listener
        self._idle_s = listener.timeouts.idle
        limits = listener.limits
        self._header_bytes, self._line_max = limits.header_size, limits.request_line
        self._fields_max = limits.headers
        self._head: RequestHead | None = None  # the previous request's headers, for reuse

    def drain(self) -> None:
        """Close the connection after the current request or, if it is idle, after the next one."""
        self.draining = True

    def leave(self) -> None:
        """Close an idle connection, unless a request is already waiting in the socket buffer."""
        ready = self._phase is _IDLE and not self._buffer and self._transport is not None
        if ready and not self.clogged and not self._poll(select.POLLIN):
            if not self._is_sealed():  # Send FIN now; close() takes another loop iteration.
                with suppress(OSError), self._twin() as twin:
                    twin.shutdown(socket.SHUT_WR)
            self._close()

    def kill(self, end: str) -> None:
        """Close immediately, logging `end` as the outcome of any in-flight request."""
        self._phase = _CLOSED
        exchange, self.exchange = self.exchange, None
        if exchange is not None:
            exchange.say_goodbye()
            exchange.client_lost(end)
        if exchange is not None and exchange.tunnels:
            self._close()
        elif self._transport is not None:
            self._abort(reset=exchange is not None)

    # Reading.

    def _go_on(self) -> None:
        """Continue with the next pipelined request."""
        if self._phase is _IDLE and not self.clogged:
            self._transport.resume_reading()
            self._take_head()

    def _take_head(self) -> None:
        buffer, head = self._buffer, self._head
        if head is None or not buffer.startswith(head.octets):
            whole = not self._scanned and len(buffer) <= self._header_bytes
            head = self._read_plain(buffer) if whole else None
        size = self._find_head() if head is None else len(head.octets)
        if not size:
            return
        buffer = self._buffer
        octets, rest = buffer, _NOTHING
        if size < len(buffer):
            big = len(buffer) - size > JOIN_BYTES_MAX
            octets, rest = buffer[:size], memoryview(buffer)[size:] if big else buffer[size:]
        self._buffer = b""
        self._scanned = 0
        started = self._head_started if self._phase is _HEAD else monotonic()
        try:
            if head is None:
                head = read_request(octets, self._head, self._line_max, self._fields_max)
            if head is not self._head:
                self._remember(head)
            self._begin(head, rest, started)
        except ClientError as error:
            if error.status != 505 or not self._speaks_http2(octets + rest):
                self._refuse(self.reply_to(error), octets)

    def _read_plain(self, buffer: bytes) -> RequestHead | None:
        """
        Parse request headers by the fast path, or return None if it does not apply.

        Headers usually repeat those of the previous request, or of another connection's first
        request on this listener.
        """
        before = self._head
        if before is not None:
            return begun_request(buffer, before, self._line_max, self._fields_max)
        listener, before = self._worker.begun
        if listener is not self.listener:
            before = None
        head = begun_request(buffer, before, self._line_max, self._fields_max)
        if head is not None and before is not None and head.fields is before.fields:
            head.fields = head.fields.copy()  # Values derived from them belong to the other client.
            head.fields.names = before.fields.names
        return head

    def _find_head(self) -> int:
        """Return the length of the header section in the buffer, or 0 if it is incomplete."""
        buffer = self._buffer
        if buffer.startswith(b"\r\n"):  # RFC 9112 2.2: ignore empty lines before the request line.
            empty = _EMPTY_LINES.match(buffer)
            assert empty is not None, "internal error: expected an empty line"
            buffer = self._buffer = buffer[empty.end() :]
            self._scanned = 0
        end = buffer.find(END_OF_HEAD, self._scanned)
        if end < 0 or end > self._header_bytes:
            self._bound_head(buffer)
            return 0
        return end + 4

    def _speaks_http2(self, octets: bytes) -> bool:
        """Switch to HTTP/2 if the connection starts with its preface (RFC 9113 3.4)."""
        begins = PREFACE.startswith(octets[: len(PREFACE)]) and not self._carried
        if not begins or not self.listener.http2:
            return False
        self._buffer = b""
        self._server.speak_http2(self, self._transport, octets)
        return True

    def _begin(self, head: RequestHead, rest: Octets, started: float) -> None:
        fields = head.fields
        self._carried += 1
        if fields.close or not head.minor or self._carried >= REQUESTS_MAX:
            self._last = True
        self._body = body = request_body(fields)
        if body is None:
            self._phase = _AHEAD
            self.deadline = NEVER
            if rest:
                self._buffer = bytes(rest)
        else:
            self._phase = _BODY
            self._early = rest
            if not rest and fields.length < WAITING_BODY_MAX:
                acknowledge(self._transport)
            if fields.length >= PASSED_MIN and not self._passes and not self._is_sealed():
                self._passes = True
                # duck-typed
                self._transport.set_protocol(HeadFirst(self))  # type: ignore[arg-type]
            if fields.chunked or len(rest) < fields.length:  # Otherwise the body is complete.
                self._await_body()
            if fields.expects_continue and head.minor:
                self.deadline = NEVER  # The client waits for the backend, whose timeout applies.
        self._server.open_exchange(self, head, started)
        if self._early:
            self.give_early()
        elif self._buffer and self._phase is not _IDLE:  # If idle, `_go_on` is already scheduled.
            data, self._buffer = self._buffer, b""
            self.data_received(data)

    def _remember(self, head: RequestHead) -> None:
        """Cache the headers for comparison with the next request and the next connection."""
        # Other headers may be allowed only for some clients.
        if not self._carried and head.fields.plain:
            self._worker.begun = self.listener, head
        self._head = head if len(head.octets) <= HEAD_REMEMBERED_MAX else None
        if self._server.in_front.due:
            self._server.in_front.look(self.listener.name, self.info, head.octets)

    def _bound_head(self, buffer: bytes) -> None:
        """Enforce the size limits and the timeout on incomplete request headers."""
        limits = self.listener.limits
        if len(buffer) > limits.request_line and buffer.find(b"\r\n", 0, limits.request_line) < 0:
            setting = self.setting("limits.request_line")
            self.met_limit("request_line")
            self._refuse(Reply(414, "too_large", f"the request line exceeds {setting}"), buffer)
        elif len(buffer) > limits.header_size:
            setting = self.setting("limits.header_size")
            self.met_limit("header_size")
            self._refuse(Reply(431, "too_large", f"the request headers exceed {setting}"), buffer)
        elif buffer:
            if self._phase is _IDLE:
                self._phase = _HEAD
                self._head_started = monotonic()
                self.deadline = self._head_started + self.listener.timeouts.header
            try:
                judge_request_begun(buffer, self._scanned)
            except ClientError as error:  # Reject now: more input cannot make the request valid.
                if error.status != 505 or not self._speaks_http2(buffer):
                    self._refuse(Reply(error.status, "client_error", error.message), buffer)
        self._scanned = max(0, len(buffer) - 3)

    def _take_body(self, data: Octets) -> None:
        body, exchange = self._body, self.exchange
        assert body is not None, "internal error: no request body is expected"
        assert exchange is not None, "internal error: a body without a request"
        try:
            payload, rest = body.take(data)
        except FramingError as error:
            exchange.malformed(str(error))
            return
        self._body_came(len(payload), whole=rest is not None)
        if rest:
            self._buffer = bytes(rest)
            self._pause()
        exchange.request_data(payload, whole=rest is not None)

    def pass_on(self) -> None:
        """Splice the part of a large body that is in the socket buffer, if nothing inspects it."""
        body, exchange = self._body, self.exchange
        if exchange is None or self._phase is not _BODY or self._held:
            return
        if not isinstance(body, LengthBody) or body.left < PASSED_MIN:
            return
        backend = exchange.bare_backend()
        if backend is None:
            return
        try:
            octets, untaken = pass_on(self._transport, backend, body.left)
        except OSError:
            return  # The transport will notice a disconnect; otherwise the body is copied.
        if octets:
            body.left -= octets
            self._body_came(octets, whole=not body.left)
            exchange.request_passed(octets, untaken, whole=not body.left)

    def _body_came(self, octets: int, *, whole: bool) -> None:
        """Update the deadlines after receiving body bytes. `whole` means the body is complete."""
        if whole:
            self._phase = _AHEAD
            self._awaits_silence = False
            if not self.clogged:  # Otherwise the send timeout still applies.
                self.deadline = NEVER
        elif not self._held and not self.clogged:
            self.deadline = self._stall_deadline()
            if self._due != NEVER:
                self._keep_pace(octets)

    def _pause(self) -> None:
        """Pause reading. The event loop then cannot see a disconnect, so `_look` polls for it."""
        self._transport.pause_reading()
        if not self.clogged:
            self.deadline = monotonic() + LOOK_S

    def _look(self, now: float) -> None:
        """Poll for a disconnect or half-close while reading is paused."""
        events = self._poll(select.POLLRDHUP)
        gone = events and events[0][1] & ~select.POLLRDHUP
        speaks = isinstance(self._body, CloseBody)  # In a tunnel, a half-close is not a disconnect.
        if not gone and not self._half_closed and (speaks or not events):
            self.deadline = now + LOOK_S
        elif not gone and self._phase is _BODY and self._is_sealed():
            # With TLS, only reading shows whether the body is complete. The client has sent FIN, so
            # this reads no more than the socket buffer holds.
            self._transport.resume_reading()
            self.deadline = now + self.listener.timeouts.stall
        elif gone or self._is_queued() or not self._has_sent_all():
            self._lose_exchange()
            self._transport.abort()
        elif self._phase is _AHEAD and self.exchange is not None:
            self.exchange.client_left()
            self.deadline = now + LOOK_S

    def _twin(self) -> socket.socket:
        """Return a duplicate of the socket, because the transport's own socket forbids I/O."""
        return socket.socket(fileno=os.dup(self._transport.get_extra_info("socket").fileno()))

    def _poll(self, kind: int) -> list[tuple[int, int]]:
        """Poll the socket for the `kind` events without blocking."""
        poll = select.poll()
        poll.register(self._transport.get_extra_info("socket").fileno(), kind)
        return poll.poll(0)

    def _is_queued(self) -> bool:
        """Whether the request is still queued, so that no backend is working on it."""
        return self.exchange is not None and self.exchange.queued

    def _is_sealed(self) -> bool:
        return isinstance(self._transport, TlsTransport)

    def _has_sent_all(self) -> bool:
        """Whether a half-closed client left the rest of its request in the socket buffer."""
        if self._phase is not _BODY:
            return True
        with self._twin() as twin:
            unread = int.from_bytes(ioctl(twin, termios.FIONREAD, bytes(4)), sys.byteorder)
            data = twin.recv(unread, socket.MSG_PEEK | socket.MSG_DONTWAIT) if unread else b""
        try:
            return self._body is None or self._body.ends_in(data)
        except FramingError:
            return False

    def _refuse(self, reply: Reply, octets: bytes = b"") -> None:
        """Send an error response for input that cannot be forwarded, then close."""
        self._last = True
        self._phase = _BODY  # This forces a lingering close, which discards further input.
        self._server.refuse(self, reply, octets)

    # Closing.

    def _part(self, *, gently: bool) -> None:
        """
        Close the connection after flushing the write buffer.

        `gently` requests a lingering close, for when client data may be unread or in transit.
        Closing would then send a RST, which can destroy the response before the client reads it
        (RFC 9112 9.6). So only the sending side is shut down, and input is discarded for a limited
        time.
        """
        self._buffer = b""
        if not gently:
            self._close()
            return
        self._phase = _LINGER
        self._unread = UNKNOWN
        now = monotonic()
        self.deadline = now + LINGER_S
        self._linger_until = now + LINGER_MAX_S
        if not self._transport.is_closing():
            self._transport.write_eof()
            self._transport.resume_reading()

    def _close(self) -> None:
        self._phase = _CLOSED
        self._unread = UNKNOWN
        self.deadline = monotonic() + FIRST_LOOK_S
        self._transport.close()

    def _cut_unless_it_reads(self, now: float) -> None:
        """Abort the connection unless the client is still reading, however slowly."""
        unread = unacknowledged(self._transport)
        if unread and moves(self._unread, unread):
            self._unread = unread
            self.deadline = now + self.listener.timeouts.stall
        else:
            # connection_lost() notifies the exchange.
            self._abort(reset=self.exchange is not None or unread > 0)

    def _abort(self, *, reset: bool) -> None:
        """Close immediately. `reset` sends RST, so a truncated response cannot look complete."""
        if reset and not self._transport.is_closing():
            sock = self._transport.get_extra_info("socket")
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
        self._transport.abort()

    def _lose_exchange(self) -> None:
        self._last = True
        exchange, self.exchange = self.exchange, None
        if exchange is not None:
            exchange.client_lost()

    def _may_stall(self) -> float:
        if self.exchange is not None and self.exchange.tunnels and not self.clogged:
            return NEVER  # The tunnel has its own idle timeout.
        return self.listener.timeouts.stall
