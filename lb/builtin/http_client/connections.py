"""
The HTTP/1.1 connections to a service.

Every request of a site can cause a call, and aiohttp needs more CPU time for one than Accord needs to proxy
the request. These connections use the parser for backends instead.
"""

import asyncio
import select
from contextlib import suppress
from math import inf
from time import monotonic
from typing import Any
from urllib.parse import urlsplit

from lb.builtin.http_client.connector import Connector
from lb.builtin.http_client.messages import (
    Answer,
    AnswerReader,
    AnswerReceiver,
    ServiceError,
    unusable_response,
)
from lb.http1.forwarding import IDEMPOTENT
from lb.plugin.web import KEEPALIVE_S
from lb.support.linux import reset_on_close

IDLE_S = KEEPALIVE_S  # Not Final: tests patch it.


class _ServiceConnection:
    """Carries one call at a time. As a compiled class, it cannot inherit from `asyncio.Protocol`."""

    transport: asyncio.Transport

    def __init__(self, connector: Connector[_ServiceConnection]) -> None:
        self._connector = connector
        self._poll = select.poll()
        self.usable_at = self.idle_until = 0.0  # In monotonic seconds, while it is idle.
        self.call: ServiceCall | None = None

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        self._poll.register(transport.get_extra_info("socket").fileno(), select.POLLIN)
        self._connector.count_open(1)

    def is_reusable(self) -> bool:
        """Whether it is open, and has no data that arrived during this iteration of the event loop."""
        return not self.transport.is_closing() and not self._poll.poll(0)

    def has_unsent_data(self) -> bool:
        """Whether a part of a request is still buffered, as when the service responds without reading it."""
        return not self.transport.is_closing() and self.transport.get_write_buffer_size() > 0

    def avoid_time_wait(self) -> None:
        """Make closing it send RST, which frees its local port at once instead of after a minute."""
        if not self.transport.is_closing():
            with suppress(OSError):
                reset_on_close(self.transport.get_extra_info("socket"))

    def data_received(self, data: bytes) -> None:
        if self.call is None:  # This data must not become the verdict on another client's request.
            self.transport.abort()
        else:
            self.call.on_data(data)

    def connection_lost(self, error: Exception | None) -> None:
        self._connector.count_open(-1)
        if self.call is not None:
            self.call.on_disconnect(is_clean=error is None)

    def eof_received(self) -> bool:
        return False

    def pause_writing(self) -> None:
        """Do nothing, because a call is written at once."""

    def resume_writing(self) -> None:
        """Do nothing, because a call is written at once."""


class ServiceCall:
    """
    One request and its response, as a `Call`. It reports to `receiver` once, unless it is cancelled.

    Unless `is_shared` is set, it has a connection to itself.
    """

    def __init__(
        self,
        pool: ServicePool,
        request: bytes,
        reader: AnswerReader,
        receiver: AnswerReceiver,
        *,
        is_shared: bool,
    ) -> None:
        self._pool = pool
        self._request = request
        self._receiver: AnswerReceiver | None = receiver
        self._is_shared = is_shared
        self._method = reader.method
        self._reader = reader
        self._connection: _ServiceConnection | None = None
        self._connecting: asyncio.Task[None] | None = None
        self._was_idle = False  # The connection has carried an earlier call.

    def start(self) -> None:
        """Send the call on an idle connection, or else on the first one that becomes available."""
        idle = self._pool.take_idle() if self._is_shared else None
        if idle is None:
            self._start_connecting(may_reuse=self._is_shared)
        else:
            self._send(idle, True)

    def time_out(self, reason: str) -> None:
        """Fail with this reason."""
        self._fail(self._error_for(reason))

    def cancel(self) -> None:
        """Close the connection, on which a late response could otherwise pass for that to another call."""
        self._receiver = None
        connecting, self._connecting = self._connecting, None
        if connecting is not None:
            connecting.cancel()
        self._release_connection(inf)

    def on_data(self, data: bytes) -> None:
        """Handle a part of the response."""
        try:
            answer = self._reader.feed(data)
        except ValueError as error:
            self._fail(unusable_response(self._reader.status, str(error)))
            return
        if answer is not None:
            # After HEAD, Accord closes first. At 500 calls a second, that would use up the local ports.
            if self._method == b"HEAD" and self._reader.reuse_delay_s == inf and self._connection is not None:
                self._connection.avoid_time_wait()
            self._succeed(answer)

    def on_disconnect(self, *, is_clean: bool) -> None:
        """Handle the end of the connection, which completes a response without a length if it `is_clean`."""
        answer = self._reader.feed_eof() if is_clean else None
        if answer is not None:
            self._succeed(answer)
        elif self._was_idle and not self._reader.has_data and self._method in IDEMPOTENT:
            # The service may have closed the idle connection just then (RFC 9112 9.3.1).
            self._release_connection(inf)
            self._start_connecting(may_reuse=False)
        else:
            self._fail(self._error_for("the connection closed without a complete response"))

    def _start_connecting(self, *, may_reuse: bool) -> None:
        pool = self._pool
        self._connecting = pool.connector.start(pool, self._send, self._fail_to_connect, may_reuse=may_reuse)

    def _fail_to_connect(self, error: Exception) -> None:
        self._connecting = None
        self._fail(ServiceError(f"cannot connect: {error}"))

    def _send(self, connection: _ServiceConnection, was_idle: bool) -> None:
        self._connecting = None
        self._connection, self._was_idle, connection.call = connection, was_idle, self
        if connection.transport.is_closing():
            self.on_disconnect(is_clean=False)
        else:
            connection.transport.write(self._request)

    def _error_for(self, reason: str) -> ServiceError:
        reader = self._reader
        return unusable_response(reader.status, reason) if reader.has_data else ServiceError(reason)

    def _succeed(self, answer: Answer) -> None:
        receiver, self._receiver = self._receiver, None
        self._release_connection(self._reader.reuse_delay_s if self._is_shared else inf)
        if receiver is not None:
            receiver.on_answer(answer)

    def _fail(self, error: ServiceError) -> None:
        receiver = self._receiver
        self.cancel()
        if receiver is not None:
            receiver.on_service_error(error)

    def _release_connection(self, reuse_delay_s: float) -> None:
        """Return the connection to the pool, or close it if its delay is infinite."""
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.call = None
            must_close = reuse_delay_s == inf or connection.has_unsent_data()
            if must_close or not self._pool.keep_idle(connection, reuse_delay_s):
                connection.transport.abort()


class ServicePool:
    """
    The connections to the service at `url`.

    At most `idle_max` connections are idle, and the caller limits the number and the duration of calls.

    Attributes:
        authority: The URL's value for the Host header.
    """

    def __init__(self, url: str, *, idle_max: int) -> None:
        parts = urlsplit(url)
        name, tls = (parts.hostname or "").encode("idna").decode(), parts.scheme == "https"
        default_port = 443 if tls else 80
        port = parts.port or default_port
        host = f"[{name}]" if ":" in name else name.rstrip(".")
        self.authority: str = host if port == default_port else f"{host}:{port}"
        self.connector: Connector[_ServiceConnection] = Connector(name, port, tls=tls)
        self._idle_max = idle_max
        self._idle: list[_ServiceConnection] = []  # The one that was used last is at the end.
        self._expiry: asyncio.TimerHandle | None = None

    def close(self) -> None:
        """Close the idle connections now, and the others when their calls end."""
        self._idle_max = 0
        self.connector.close()
        if self._expiry is not None:
            self._expiry.cancel()
        while self._idle:
            self._idle.pop().transport.abort()

    def create_connection(self) -> _ServiceConnection:
        """Return the protocol for a new socket."""
        return _ServiceConnection(self.connector)

    def has_idle(self) -> bool:
        """Whether `take_idle` may return a connection, now or after `REUSE_DELAY_S`."""
        return bool(self._idle)

    def take_idle(self) -> _ServiceConnection | None:
        """Return the idle connection that was used last, among those that have rested long enough."""
        idle, now = self._idle, monotonic()
        for index in range(len(idle) - 1, -1, -1):
            if idle[index].usable_at <= now:
                connection = idle.pop(index)
                if connection.is_reusable():
                    return connection
                connection.transport.abort()
        return None

    def keep_idle(self, connection: _ServiceConnection, reuse_delay_s: float) -> bool:
        """Keep a connection for a call after a delay. Return False if there is no room for it."""
        if len(self._idle) >= self._idle_max:
            return False
        now = monotonic()
        connection.usable_at, connection.idle_until = now + reuse_delay_s, now + IDLE_S
        self._idle.append(connection)
        self.connector.unresolved.notify()
        if self._expiry is None:
            self._expiry = asyncio.get_running_loop().call_later(IDLE_S, self._close_expired)
        return True

    def _close_expired(self) -> None:
        self._expiry, now = None, monotonic()
        while self._idle and self._idle[0].idle_until <= now:
            self._idle.pop(0).transport.abort()
        if self._idle:
            delay = self._idle[0].idle_until - now
            self._expiry = asyncio.get_running_loop().call_later(delay, self._close_expired)
