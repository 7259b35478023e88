"""Opens and closes a worker's UDP sockets. The QUIC libraries are loaded only when the first one arrives."""

from __future__ import annotations

import socket
from collections.abc import Iterable
from time import monotonic
from typing import TYPE_CHECKING

from lb.ipc.supervisor_messages import OpenQuicSocket
from lb.net.quic_steering import UDP_PREFIX
from lb.proxy.server import ProxyServer

if TYPE_CHECKING:
    from lb.proxy.quic_listener import QuicListener


class QuicSockets:
    """The HTTP/3 listeners of a worker, by their address with `UDP_PREFIX`."""

    def __init__(self, server: ProxyServer) -> None:
        self._server = server
        self._listeners: dict[str, QuicListener] = {}
        self._close_at: dict[str, float] = {}  # The monotonic deadline of each removed address.
        server.worker.deadlines.every_tick(self._close_drained)

    def open(self, message: OpenQuicSocket, sock: socket.socket) -> None:
        """Take ownership of `sock`. It refuses clients for as long as the config has no HTTP/3 there."""
        from lb.proxy.quic_listener import QuicListener  # noqa: PLC0415

        self._close_at.pop(message.address, None)
        if (previous := self._listeners.get(message.address)) is not None:
            previous.is_accepting = True
            if previous.secret.hex() == message.secret:  # The address is back before it has drained.
                sock.close()
                return
            previous.close()
        address, secret = message.address.removeprefix(UDP_PREFIX), bytes.fromhex(message.secret)
        self._listeners[message.address] = QuicListener(self._server, address, sock, message.index, secret)

    def retire(self, addresses: Iterable[str], drain_s: float) -> None:
        """Refuse new clients on these addresses, and close them within `drain_s` seconds."""
        for address in self._listeners.keys() & addresses:
            listener = self._listeners[address]
            listener.is_accepting = False
            self._close_at[address] = monotonic() + drain_s
            for transport in listener.transports.values():
                if transport.protocol is not None:
                    transport.protocol.close_when_idle()

    def stop_accepting(self) -> None:
        """Refuse new clients on all addresses."""
        for listener in self._listeners.values():
            listener.is_accepting = False

    def close(self) -> None:
        """Close all sockets and their connections."""
        self._close_at.clear()
        while self._listeners:
            self._listeners.popitem()[1].close()

    def _close_drained(self, now: float) -> None:
        for address, deadline in tuple(self._close_at.items()):
            if now >= deadline or not self._listeners[address].transports:
                del self._close_at[address]
                self._listeners.pop(address).close()
