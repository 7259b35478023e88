"""
The connection of one probe: TCP or a Unix socket, with an optional PROXY header and optional TLS.

It uses a non-blocking socket directly. A probe exchanges a few hundred bytes, so creating an asyncio
transport for it would cost more than the probe itself.
"""

import asyncio
import errno
import os
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Self

from lb.net.proxy_protocol import UNKNOWN, ProxyAddresses, encode_proxy_header
from lb.support.host_port import split_host_port
from lb.support.linux import reset_on_close

RECEIVE_BYTES_MAX: Final = 16 * 1024
FULL_BACKLOG_RETRY_S: Final = 0.05


class ProbeError(Exception):
    """No valid response was received. The message gives the reason."""


class ProbeConnection:
    """
    A context manager for a connection to `address`, which is `IP:PORT` or `unix:PATH`.

    Call `connect`, then optionally `send_proxy_header` and `start_tls`, and then `send` and `receive`.
    All of them may raise OSError, which includes ssl.SSLError. None of them has a timeout.
    """

    def __init__(self, address: str) -> None:
        self._where: str | tuple[str, int]
        if address.startswith("unix:"):
            family, self._where = socket.AF_UNIX, address.removeprefix("unix:")
        else:
            ip, port = split_host_port(address)
            family, self._where = socket.AF_INET6 if ":" in ip else socket.AF_INET, (ip, int(port))
        self._is_tcp = family is not socket.AF_UNIX
        self._sock = socket.SocketType(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        self._tls: _TlsState | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._tls is not None:
            with suppress(OSError):
                self._tls.engine.unwrap()  # This queues close_notify, and raises because no reply has come.
            with suppress(OSError):
                self._sock.send(self._tls.outgoing.read(), socket.MSG_NOSIGNAL)
        self._sock.close()

    @property
    def local_ip(self) -> str:
        """The IP address that the backend sees after `connect`, or "" for a Unix socket."""
        return str(self._sock.getsockname()[0]).partition("%")[0] if self._is_tcp else ""

    async def connect(self, *, half_open: bool = False) -> None:
        """
        Connect to the address.

        With `half_open`, Linux delays the last ACK of a TCP handshake by up to 200 ms, and closing the
        connection sends RST. The server then never accepts the connection.
        """
        sock = self._sock
        if self._is_tcp and half_open:
            reset_on_close(sock)
            with suppress(OSError):  # MPTCP sockets lack this option.
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)
        elif self._is_tcp:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        # On Linux, a repeated connect(2) returns the state of the first attempt.
        while code := sock.connect_ex(self._where):
            if code == errno.EALREADY:
                await self._wait(writable=True)
            elif code == errno.EAGAIN and not self._is_tcp:  # No event signals room in the backlog.
                await asyncio.sleep(FULL_BACKLOG_RETRY_S)
            elif code != errno.EINPROGRESS:
                raise OSError(code, os.strerror(code))

    async def send_proxy_header(self, header: bytes) -> None:
        """Send a PROXY protocol header."""
        if header == UNKNOWN and self._is_tcp:
            # Some servers, such as gunicorn, reject PROXY UNKNOWN, so send the real addresses.
            ends = ProxyAddresses(self._sock.getsockname()[:2], self._sock.getpeername()[:2])
            header = encode_proxy_header("v1", ends)
        await self._send_raw(header)

    async def start_tls(self, context: ssl.SSLContext, server_name: str) -> None:
        """Complete a TLS handshake. All later data is encrypted."""
        self._tls = tls = _TlsState(context, server_name)
        await self._run_tls(tls, tls.engine.do_handshake)

    async def send(self, data: bytes) -> None:
        """Send all of `data`. If the backend has closed the connection, `receive` reports that."""
        tls = self._tls
        if tls is None:
            await self._send_raw(data)
        elif data:
            await self._run_tls(tls, lambda: tls.engine.write(data))

    async def receive(self) -> bytes:
        """Return the next bytes, or b"" if the backend has closed the connection."""
        tls = self._tls
        if tls is None:
            return await self._receive_raw()
        try:
            return await self._run_tls(tls, lambda: tls.engine.read(RECEIVE_BYTES_MAX))
        except ssl.SSLEOFError, ssl.SSLZeroReturnError:
            return b""

    async def _run_tls[T](self, tls: _TlsState, operation: Callable[[], T]) -> T:
        """Repeat an operation until it has the records that it needs, and send those that it produces."""
        while True:
            try:
                result = operation()
            except ssl.SSLWantReadError:
                pass
            else:
                await self._send_raw(tls.outgoing.read())
                return result
            await self._send_raw(tls.outgoing.read())
            if data := await self._receive_raw():
                tls.incoming.write(data)
            else:
                raise ssl.SSLEOFError(ssl.SSL_ERROR_EOF, "the backend closed the connection")

    async def _send_raw(self, data: bytes) -> None:
        while data:
            try:
                data = data[self._sock.send(data, socket.MSG_NOSIGNAL) :]
            except BlockingIOError:
                await self._wait(writable=True)
            except ConnectionError:
                return  # The backend may have sent a response or a TLS alert before it closed.

    async def _receive_raw(self) -> bytes:
        # Always wait first, so that a backend that sends without end cannot block the event loop.
        while True:
            await self._wait(writable=False)
            try:
                return self._sock.recv(RECEIVE_BYTES_MAX)
            except BlockingIOError:
                continue

    async def _wait(self, *, writable: bool) -> None:
        loop, fd = asyncio.get_running_loop(), self._sock.fileno()
        ready: asyncio.Future[None] = loop.create_future()
        (loop.add_writer if writable else loop.add_reader)(fd, _set_ready, ready)
        try:
            await ready
        finally:
            (loop.remove_writer if writable else loop.remove_reader)(fd)


class _TlsState:
    """A TLS client that reads from and writes to memory."""

    def __init__(self, context: ssl.SSLContext, server_name: str) -> None:
        self.incoming, self.outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.engine = context.wrap_bio(self.incoming, self.outgoing, server_hostname=server_name or None)


def _set_ready(ready: asyncio.Future[None]) -> None:
    if not ready.done():
        ready.set_result(None)
