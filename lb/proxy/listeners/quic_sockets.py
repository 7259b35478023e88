"""Opens and closes a worker's UDP sockets. The QUIC libraries are loaded only when the first one arrives."""

# Not compiled: it is loaded only for HTTP/3, and ngtcp2 does the work.

import asyncio
import socket
from collections.abc import Iterable
from typing import TYPE_CHECKING

from lb.ipc.supervisor_messages import OpenQuicSocket
from lb.net.quic_resets import StatelessResets
from lb.net.quic_steering import UDP_PREFIX
from lb.proxy.serving.server import ProxyServer

if TYPE_CHECKING:
    from lb.proxy.listeners.quic_listener import QuicListener


class QuicSockets:
    """The HTTP/3 listeners of a worker, by their address with `UDP_PREFIX`."""

    def __init__(self, server: ProxyServer, resets: StatelessResets) -> None:
        self._server = server
        self._resets = resets
        self._listeners: dict[str, QuicListener] = {}
        self._closing: dict[str, asyncio.TimerHandle] = {}  # The removed addresses, which are draining.

    def open(self, message: OpenQuicSocket, sock: socket.socket) -> None:
        """Take ownership of `sock`. It refuses clients for as long as the config has no HTTP/3 there."""
        from lb.proxy.listeners.quic_listener import QuicListener  # noqa: PLC0415

        if (timer := self._closing.pop(message.address, None)) is not None:
            timer.cancel()
        if (previous := self._listeners.get(message.address)) is not None:
            previous.is_accepting = True
            if previous.secret.hex() == message.secret:  # The address is back before it has drained.
                sock.close()
                return
            self._close_address(message.address)
        address, secret = message.address.removeprefix(UDP_PREFIX), bytes.fromhex(message.secret)
        listener = QuicListener(self._server, address, sock, message.index, secret, self._resets)
        for other in self._listeners.values():
            listener.link_if_overlapping(other)
        self._listeners[message.address] = listener

    def retire(self, addresses: Iterable[str], drain_s: float) -> None:
        """
        Refuse new clients on these addresses, and close them after `drain_s` seconds.

        Even an idle socket is read until then, because the supervisor holds it, and so it gets datagrams.
        """
        for address in (self._listeners.keys() & addresses) - self._closing.keys():
            listener = self._listeners[address]
            listener.is_accepting = False
            self._closing[address] = listener.loop.call_later(drain_s, self._close_address, address)
            for transport in listener.transports.values():
                if transport.protocol is not None:
                    transport.protocol.close_when_idle()

    def stop_accepting(self) -> None:
        """Refuse new clients on all addresses."""
        for listener in self._listeners.values():
            listener.is_accepting = False

    def close(self) -> None:
        """Close all sockets and their connections."""
        for address in tuple(self._listeners):
            self._close_address(address)

    def _close_address(self, address: str) -> None:
        if (timer := self._closing.pop(address, None)) is not None:
            timer.cancel()
        self._listeners.pop(address).close()
