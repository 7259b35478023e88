"""
A tunnel after 101 Switching Protocols: relays bytes until one side closes or both are idle.

Both connections treat the bytes as bodies of unlimited length, so backpressure, counting and
closing work as for any body. This module adds the idle timeout, and the WebSocket
close frame that the backend gets when the proxy ends the tunnel. The client gets no close frame,
because many clients take one as a request not to reconnect.
"""

from time import monotonic
from typing import Final

from lb.http.reply import Reply
from lb.http.websocket import GOING_AWAY, FrameTracker
from lb.http1.framing import BytesLike
from lb.proxy.interfaces.backend import ResponseSource
from lb.proxy.interfaces.filters import FilterExchange, ResponseFilter
from lb.proxy.sockets.age_limit import AgeLimit
from lb.proxy.sockets.deadlines import NEVER

WEBSOCKET: Final = b"websocket"


class Tunnel(ResponseFilter):
    """One tunnel, which closes once both sides have been idle for `tunnel_timeout_s` seconds."""

    __slots__ = (
        "_age_limit",
        "_backend",
        "_client_frames",
        "_exchange",
        "_idle_s",
        "deadline",
    )  # fmt: skip
    __deletable__ = ("_backend", "_exchange")  # For mypyc.

    def __init__(self, exchange: FilterExchange, backend: ResponseSource, age_max: float, now: float) -> None:
        """A WebSocket also closes after about `age_max` seconds, unless that is 0."""
        self._exchange, self._backend = exchange, backend
        self._idle_s = exchange.tunnel_timeout_s
        self.deadline = now + self._idle_s
        self._client_frames = FrameTracker() if exchange.upgrade == WEBSOCKET else None
        worker = exchange.worker
        worker.deadlines.watch(self)
        self._age_limit: AgeLimit | None = None
        if age_max and exchange.upgrade == WEBSOCKET:
            self._age_limit = AgeLimit(age_max, self._on_too_old, worker.deadlines, worker.rng)

    def _on_too_old(self, now: float) -> None:
        self._exchange.end_early(Reply(503, "websocket_age"))

    def on_deadline(self, now: float) -> None:
        """Close the tunnel on its idle timeout."""
        self.deadline = NEVER
        self._exchange.end_early(Reply(504, "tunnel_idle"))

    def on_request_data(self, payload: bytes, *, end_stream: bool) -> None:
        """Relay client data to the backend, tracking WebSocket frame boundaries."""
        self.deadline = monotonic() + self._idle_s
        if self._client_frames is not None:
            self._client_frames.feed(payload)
        self._backend.send_tunnel_data(payload)

    def send_data(self, payload: BytesLike) -> None:
        """Relay backend data to the client."""
        self.deadline = monotonic() + self._idle_s
        self.next_filter.send_data(payload)

    def on_tunnel_client_eof(self) -> None:
        """Half-close the backend connection. No close frame can be sent after this."""
        self._client_frames = None
        self._backend.half_close()

    def send_websocket_close(self) -> None:
        """Send a WebSocket close frame to the backend, unless the client is in mid-frame."""
        if self._client_frames is not None and self._client_frames.at_boundary:
            self._backend.send_tunnel_data(GOING_AWAY)

    def close(self) -> None:
        self.deadline = NEVER
        self._exchange.worker.deadlines.unwatch(self)
        if self._age_limit is not None:
            self._age_limit.cancel()
            self._age_limit = None
        del self._exchange, self._backend
