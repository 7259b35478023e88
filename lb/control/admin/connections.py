"""
The admin's door: one connection of a client, as aiohttp serves it, with our bounds on it.

aiohttp bounds how large a head may be, not how long it may take, nor how many may be on their
way; and it answers what is no HTTP with a text of its own, which quotes what came.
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

from lb.admission import Acquaintances, Admission
from lb.control.admin.problems import ApiProblem
from lb.control.admin.requests import HEADERS, as_response
from lb.http1.ip import network_of

BACKLOG = 128
CONNECTIONS_MAX = 1024  # On one admin address. Past it somebody makes room; see `admission`.
KNOWN_MAX: Final = 1024  # Networks from where somebody was let in,
KNOWN_SECONDS: Final = 86_400.0  # and for how long they go before strangers.
HEAD_SECONDS_MAX = 10.0  # From a connection's start to the end of its first head.
KEEPALIVE_SECONDS = 75.0  # From an answer to the end of the next head.
LINGER_SECONDS_MAX = 2.0  # For the rest of a body that was refused.
HEAD_BYTES_MAX = 16 * 1024
HEAD_END = b"\r\n\r\n"
ACCEPTED_AT_ONCE_MAX: Final = 16  # In one turn of the loop, which has leases and probes as well.
SHUTDOWN_SECONDS_MAX = 1.0  # For TLS to end in order.
BREATHER = 1.0  # Seconds without accepting, where we have no descriptor left.

HANDSHAKE: Final = {
    "ssl_handshake_timeout": HEAD_SECONDS_MAX,
    "ssl_shutdown_timeout": SHUTDOWN_SECONDS_MAX,
}

log = logging.getLogger("lb.admin.http")


Tls = Callable[[], ssl.SSLContext | None]  # What to speak TLS by from now on; None for none.


def plain() -> None:
    """Speak no TLS."""
    return


class AdminListener:
    """Lets clients of one listening socket in to `server`."""

    def __init__(self, server: web.Server, tls: Tls = plain) -> None:
        self.server = server
        self._tls = tls
        self._sock: socket.socket | None = None
        self._arriving: set[asyncio.Task[None]] = set()  # Bounded with those who have come in.
        self._door: Admission[AdminConnection] = Admission(CONNECTIONS_MAX)
        self._known: Acquaintances[str] = Acquaintances(KNOWN_MAX, KNOWN_SECONDS)
        self._breather: asyncio.TimerHandle | None = None

    async def open(self, sock: socket.socket) -> None:
        """Accept on a listening socket; TCP or unix."""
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
        if self._tls() is not None:  # Else they have come in by the loop's next turn.
            for task in self._arriving:
                task.cancel()

    def _accept(self) -> None:
        # By hand, so that each handshake goes by the certificates that there are by then.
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
        """It has ended."""
        self._door.leave(connection)

    def work(self, connection: AdminConnection) -> None:
        """It has proved that it may ask."""
        self._door.work(connection)
        self._known.greet(connection.network, self._loop.time())

    def rest(self, connection: AdminConnection) -> None:
        """It has its answer."""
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
        except OSError as error:  # No TLS, a bad certificate, or too slow: theirs to find out.
            log.debug("admin: connection closed before a request was received: %s", error)
            self.leave(connection)
            return
        if self._sock is None:
            connection.close()  # We have closed meanwhile: one answer, if a request is there.


class AdminConnection(web.RequestHandler):
    """One connection."""

    __slots__ = ("_deadline", "_door", "_lost", "_sock", "_tail", "network")

    def __init__(self, door: AdminListener, sock: socket.socket, network: str) -> None:
        super().__init__(
            door.server,
            loop=asyncio.get_running_loop(),
            access_log=None,  # type: ignore[arg-type]  # None is its word for none.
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
        """End at once, for somebody else; also in the midst of a TLS handshake."""
        if self.transport is not None:
            self.transport.abort()
        else:
            with suppress(OSError):  # It has just gone.
                self._sock.shutdown(socket.SHUT_RDWR)

    @contextmanager
    def at_work(self) -> Iterator[None]:
        """Have a place for certain: it asks for something, and may."""
        self._door.work(self)
        try:
            yield
        finally:
            self._door.rest(self)

    @property
    def lost(self) -> asyncio.Future[None]:
        """Done when the client is gone, for an answer that takes long."""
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
        """Answer what is no HTTP as every other error is answered. It is nobody's bug."""
        if status >= 500:
            return super().handle_error(request, status, exc, message)
        if request.writer.output_size > 0:
            raise ConnectionError("the response has already started")
        response = as_response(ApiProblem("bad-request", "the request is not valid HTTP"))
        response.headers.update(HEADERS)
        response.force_close()
        return response

    def _look_for_the_end(self, data: bytes) -> None:
        seen = self._tail + data
        if not self._tail.strip():
            seen = seen.lstrip()  # Empty lines before a head are none of it, nor its end.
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
