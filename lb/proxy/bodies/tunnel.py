"""
What a connection becomes after a 101: octets both ways, until one side ends or none speak.

The two connections carry the octets as bodies without end, so pausing, counting and closing
work as for any body. What is special is here: the tunnel's own clock, keep-alive of TCP, and
the goodbye that a WebSocket's backend gets when we have to end it. Its client gets none: many
take a goodbye for a wish not to come back (docs/decisions/0051).
"""

from __future__ import annotations

import asyncio
import socket
from time import monotonic
from typing import TYPE_CHECKING, Final

from lb.http1.framing import Octets
from lb.http1.replies import Reply
from lb.http1.websocket import GOING_AWAY, Frames
from lb.proxy.bodies.stages import ResponseStage
from lb.proxy.sockets.deadlines import NEVER

if TYPE_CHECKING:
    from lb.proxy.backends.backend import Backend
    from lb.proxy.running import RunningExchange

KEEPALIVE_IDLE_S: Final = 60
KEEPALIVE_INTERVAL_S: Final = 10
KEEPALIVE_PROBES: Final = 6
WEBSOCKET: Final = b"websocket"


class Tunnel(ResponseStage):
    """One tunnel; it ends once both sides have been silent for `tunnel_s`."""

    __slots__ = (
        "_backend", "_exchange", "_from_client", "_idle_s", "deadline",
    )  # fmt: skip
    __deletable__ = ("_backend", "_exchange")  # For mypyc.

    def __init__(self, exchange: RunningExchange, backend: Backend, now: float) -> None:
        self._exchange, self._backend = exchange, backend
        self._idle_s = exchange.tunnel_s
        self.deadline = now + self._idle_s
        self._from_client = Frames() if exchange.upgrade == WEBSOCKET else None
        exchange.worker.deadlines.watch(self)

    def on_deadline(self, now: float) -> None:
        """End it: nobody speaks."""
        self.deadline = NEVER
        self._exchange.end_early(Reply(504, "tunnel_idle"))

    def request_data(self, payload: bytes, *, whole: bool) -> None:
        """Follow what the client sends, and pass it on."""
        self.deadline = monotonic() + self._idle_s
        if self._from_client is not None:
            self._from_client.take(payload)
        self._backend.relay(payload)

    def send_data(self, payload: Octets) -> None:
        """Pass on what the backend sends."""
        self.deadline = monotonic() + self._idle_s
        self.after.send_data(payload)

    def client_ended(self) -> None:
        """Have the backend know: nothing can be said to it any more, a goodbye included."""
        self._from_client = None
        self._backend.end_writing()

    def say_goodbye(self) -> None:
        """Tell a WebSocket's backend that it is over, but where a frame is under way."""
        if self._from_client is not None and self._from_client.between:
            self._backend.relay(GOING_AWAY)

    def close(self) -> None:
        self.deadline = NEVER
        self._exchange.worker.deadlines.forget(self)
        del self._exchange, self._backend


def keep_alive(transport: asyncio.Transport) -> None:
    """Let TCP notice a peer that vanished without a word."""
    sock = transport.get_extra_info("socket")
    if sock is None or sock.family == socket.AF_UNIX:
        return
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_IDLE_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_INTERVAL_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_PROBES)
