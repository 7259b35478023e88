"""The event loop of the controller and the workers: uvloop, with two corrections for outgoing connections.

uvloop's `create_connection` starts the TLS handshake one loop iteration before it begins to wait
for it. If it is cancelled in between, it closes the socket without notifying its TLS layer. That
layer then writes to the closed socket, or holds an exception that is never retrieved, and either
logs a traceback. Any timeout can cause this, also inside aiohttp and the Redis client, so the
workaround is in the loop and not in each caller.

uvloop's `sock_connect` passes even an IP address to `getaddrinfo`, in a pool that runs two lookups at a time.
Two unanswered lookups would stop all such connections.
"""

import asyncio
import errno
import os
import socket
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

import uvloop

Connected = tuple[Any, Any]  # The transport and its protocol; uvloop's stubs mistype the first.


class EventLoop(uvloop.Loop):
    """A uvloop whose outgoing TLS connections can be cancelled at any moment."""

    async def sock_connect(self, sock: socket.socket, address: Any) -> None:
        """Connect a non-blocking socket. An IP address needs no thread, and its OSError has the reason."""
        if not _is_ip_address(sock.family, address):
            await super().sock_connect(sock, address)
            return
        code = sock.connect_ex(address)
        if code == errno.EINPROGRESS:
            writable = asyncio.Event()
            self.add_writer(sock, writable.set)
            try:
                await writable.wait()
            finally:
                self.remove_writer(sock)
            code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if code:
            raise OSError(code, os.strerror(code))

    def create_connection(
        self,
        protocol_factory: Callable[[], asyncio.BaseProtocol],
        host: Any = None,
        port: Any = None,
        **options: Any,
    ) -> Coroutine[Any, Any, Connected]:
        """Open a connection; the arguments and errors are those of asyncio's method."""
        if not options.get("ssl"):
            return super().create_connection(protocol_factory, host, port, **options)
        return self._connect_tls(protocol_factory, host, port, options)

    async def _connect_tls(
        self,
        protocol_factory: Callable[[], asyncio.BaseProtocol],
        host: str,
        port: int,
        options: dict[str, Any],
    ) -> Connected:
        sock = options.get("sock")
        if sock is None:
            sock = options["sock"] = await self._connect_tcp(host, port, options)
            if options.get("server_hostname") is None:
                options["server_hostname"] = host
        connect = super().create_connection(protocol_factory, **options)
        handshake: asyncio.Task[Connected] = self.create_task(connect)

        def discard(_: object) -> None:
            if handshake.cancelled() or handshake.exception() is not None:
                sock.close()
            else:
                handshake.result()[0].abort()

        try:
            await asyncio.wait({handshake})  # Unlike `await handshake`, this never cancels it.
            return handshake.result()
        except BaseException:
            # To uvloop this looks like a disconnect, which ends the handshake immediately.
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
            handshake.add_done_callback(discard)
            await asyncio.wait({handshake})
            raise

    async def _connect_tcp(self, host: str, port: int, options: dict[str, Any]) -> socket.socket:
        """Connect to the first address of `host` that accepts, or raise the last one's OSError."""
        wanted = {name: options.pop(name, 0) for name in ("family", "proto", "flags")}
        local = options.pop("local_addr", None)
        failure = OSError(f"{host} did not resolve to an address")
        found = await self.getaddrinfo(host, port, type=socket.SOCK_STREAM, **wanted)
        for family, kind, proto, _, address in found:
            try:
                return await self._connect_to(socket.socket(family, kind, proto), address, local)
            except OSError as error:
                failure = error
        raise failure

    async def _connect_to(self, sock: socket.socket, address: Any, local: Any) -> socket.socket:
        try:
            sock.setblocking(False)
            if local is not None:
                sock.bind(local)
            await self.sock_connect(sock, address)
        except BaseException:
            sock.close()
            raise
        return sock


def _is_ip_address(family: int, address: Any) -> bool:
    if family not in (socket.AF_INET, socket.AF_INET6):
        return False
    try:
        socket.inet_pton(family, address[0].partition("%")[0])
    except OSError:
        return False
    return True
