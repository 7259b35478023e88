"""
The admin API's listener and connections: aiohttp with additional limits.

aiohttp limits the size of request headers, but not how long they take to arrive or how many
connections are sending them. It also responds to invalid HTTP with its own text, which echoes the
input. This module adds those limits and replaces that response.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from aiohttp import web

from lb.admin.middleware import HEADERS, as_response
from lb.admin.problems import ApiProblem
from lb.net.admission import Acquaintances, Admission
from lb.net.ip import network_of

BACKLOG = 128
CONNECTIONS_MAX = 1024  # Per admin address. Beyond it, one is evicted; see `admission`.
KNOWN_MAX: Final = 1024  # Maximum number of remembered networks that have authenticated.
KNOWN_SECONDS: Final = 86_400.0  # How long such a network has priority over unknown ones.
HEAD_SECONDS_MAX = 10.0  # From connecting to the end of the first request's headers.
KEEPALIVE_SECONDS = 75.0  # From a response to the end of the next request's headers.
LINGER_SECONDS_MAX = 2.0  # For draining the rest of a rejected request body.
HEAD_BYTES_MAX = 16 * 1024
HEAD_END = b"\r\n\r\n"
# Per event loop iteration, because the loop also runs leases and health checks.
ACCEPTED_AT_ONCE_MAX: Final = 16
SHUTDOWN_SECONDS_MAX = 1.0  # For a clean TLS shutdown.
BREATHER = 1.0  # Seconds to pause accepting after running out of file descriptors.

HANDSHAKE: Final = {
    "ssl_handshake_timeout": HEAD_SECONDS_MAX,
    "ssl_shutdown_timeout": SHUTDOWN_SECONDS_MAX,
}

log = logging.getLogger("lb.admin.http")


# Returns the current TLS context, or None for plain HTTP.
Tls = Callable[[], ssl.SSLContext | None]


def plain() -> None:
    """The `Tls` callback for a listener without TLS."""
    return


class AdminListener:
    """Accepts connections on one listening socket and passes them to `server`."""

    def __init__(self, server: web.Server, tls: Tls = plain) -> None:
        self.server = server
        self._tls = tls
        self._sock: socket.socket | None = None
        # These count towards `CONNECTIONS_MAX` too.
        self._arriving: set[asyncio.Task[None]] = set()
        self._door: Admission[AdminConnection] = Admission(CONNECTIONS_MAX)
        self._known: Acquaintances[str] = Acquaintances(KNOWN_MAX, KNOWN_SECONDS)
        self._breather: asyncio.TimerHandle | None = None

    async def open(self, sock: socket.socket) -> None:
        """Start accepting on a TCP or Unix socket."""
        self._loop = asyncio.get_running_loop()
        self._sock = sock
        sock.setblocking(False)
        sock.listen(BACKLOG)
        self._loop.add_reader(sock, self._accept)

    def close(self) -> None:
        sock, self._sock = self._sock, None
        if sock is None:
            return
        if self._breather is not None:
            self._breather.cancel()
        self._loop.remove_reader(sock)
        sock.close()
        if self._tls() is not None:  # Without TLS, setup finishes in the next loop iteration.
            for task in self._arriving:
                task.cancel()

    def _accept(self) -> None:
        # Accept manually, so that each handshake uses the current certificates.
        assert self._sock is not None
        for _ in range(ACCEPTED_AT_ONCE_MAX):
            try:
                sock, place = self._sock.accept()
            except (BlockingIOError, InterruptedError, ConnectionAbortedError):
                return
            except OSError as error:
                log.error(
                    "admin: temporarily unable to accept connections: %s", error.strerror or error
                )
                self._loop.remove_reader(self._sock)
                self._breather = self._loop.call_later(BREATHER, self._go_on)
                return
            sock.setblocking(False)
            network = network_of(place[0]) if isinstance(place, tuple) else "unix"
            connection = AdminConnection(self, sock, network)
            known = self._known.knows(network, self._loop.time())
            gone = self._door.enter(connection, network, known=known)
            if gone is connection:
                sock.close()
                continue
            if gone is not None:
                gone.make_room()
            task = self._loop.create_task(self._let_in(sock, connection))
            self._arriving.add(task)
            task.add_done_callback(self._arriving.discard)

    def leave(self, connection: AdminConnection) -> None:
        """Release the slot of a closed connection."""
        self._door.leave(connection)

    def work(self, connection: AdminConnection) -> None:
        """Mark a connection as serving an authenticated request, and remember its network."""
        self._door.work(connection)
        self._known.greet(connection.network, self._loop.time())

    def rest(self, connection: AdminConnection) -> None:
        """Mark a connection as idle after its response."""
        self._door.rest(connection)

    def _go_on(self) -> None:
        if self._sock is not None:
            self._loop.add_reader(self._sock, self._accept)

    async def _let_in(self, sock: socket.socket, connection: AdminConnection) -> None:
        context = self._tls()
        bounds = {} if context is None else HANDSHAKE
        try:
            await self._loop.connect_accepted_socket(
                lambda: connection, sock, ssl=context, **bounds
            )
        except OSError as error:  # Not TLS, a bad certificate or a timeout: a client error.
            log.debug("admin: connection closed before a request was received: %s", error)
            self.leave(connection)
            return
        if self._sock is None:
            connection.close()  # The listener closed meanwhile; serve at most one request.


class AdminConnection(web.RequestHandler):
    """One client connection, with a deadline for its first request's headers."""

    __slots__ = ("_deadline", "_door", "_lost", "_sock", "_tail", "network")

    def __init__(self, door: AdminListener, sock: socket.socket, network: str) -> None:
        super().__init__(
            door.server,
            loop=asyncio.get_running_loop(),
            access_log=None,  # type: ignore[arg-type]  # None disables the log.
            logger=log,
            keepalive_timeout=KEEPALIVE_SECONDS,
            lingering_time=LINGER_SECONDS_MAX,
            max_line_size=HEAD_BYTES_MAX,
            max_field_size=HEAD_BYTES_MAX,
        )
        self._deadline: asyncio.TimerHandle | None = None
        self._lost: asyncio.Future[None] | None = None
        self._tail = b""
        self._door = door
        self._sock = sock
        self.network = network

    def make_room(self) -> None:
        """Abort the connection to free its slot, even during a TLS handshake."""
        if self.transport is not None:
            self.transport.abort()
        else:
            with suppress(OSError):  # Already closed.
                self._sock.shutdown(socket.SHUT_RDWR)

    @contextmanager
    def at_work(self) -> Iterator[None]:
        """Protect the connection from eviction while it serves an authenticated request."""
        self._door.work(self)
        try:
            yield
        finally:
            self._door.rest(self)

    @property
    def lost(self) -> asyncio.Future[None]:
        """A future that completes when the client disconnects, for long-running handlers."""
        if self._lost is None:
            self._lost = asyncio.get_running_loop().create_future()
            if self.transport is None:
                self._lost.set_result(None)
        return self._lost

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        loop = asyncio.get_running_loop()
        self._deadline = loop.call_later(HEAD_SECONDS_MAX, self._too_slow)

    def data_received(self, data: bytes) -> None:
        if self._deadline is not None:
            self._look_for_the_end(data)
        super().data_received(data)

    def connection_lost(self, exc: BaseException | None) -> None:
        self._head_complete()
        if self._lost is not None and not self._lost.done():
            self._lost.set_result(None)
        self._door.leave(self)
        super().connection_lost(exc)

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Respond to invalid HTTP with the usual problem details, without logging it as a bug."""
        if status >= 500:
            return super().handle_error(request, status, exc, message)
        if request.writer.output_size > 0:
            raise ConnectionError(
                "cannot send an error: the admin API response has already started"
            )
        response = as_response(ApiProblem("bad-request", "the request is not valid HTTP"))
        response.headers.update(HEADERS)
        response.force_close()
        return response

    def _look_for_the_end(self, data: bytes) -> None:
        seen = self._tail + data
        if not self._tail.strip():
            seen = seen.lstrip()  # Leading empty lines must not count as the end of the headers.
        if HEAD_END in seen:
            self._head_complete()
        self._tail = seen[-len(HEAD_END) + 1 :]

    def _head_complete(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None

    def _too_slow(self) -> None:
        self._deadline = None
        if self.transport is not None:
            self.transport.write(b"HTTP/1.1 408 Request Timeout\r\nConnection: close\r\n\r\n")
        self.force_close()
