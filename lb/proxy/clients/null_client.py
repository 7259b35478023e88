"""
A null client, which replaces the real one when an exchange ends.

An exchange may stay referenced for longer than its client, so it drops its reference to the client.
But it can end in the middle of a call, for example when a write fails. The rest of that call then
talks to this object.
"""

from typing import Final

from lb.http.message import RequestHead, ResponseHead
from lb.http.reply import Reply
from lb.http1.framing import BodyReader, BytesLike
from lb.model import Listener
from lb.proxy.clients.client import Client


class NullClient(Client):
    """A client that discards all output and produces no input."""

    __slots__ = ()

    def __init__(self) -> None:
        self.write_paused = False
        self.pinned = None

    @property
    def trailers(self) -> bytes:
        return b""

    def send_interim(self, head: ResponseHead) -> int:
        return 0

    def send_head(
        self, request: RequestHead, head: ResponseHead, body: BodyReader | None, payload: BytesLike
    ) -> int:
        return 0

    def send_data(self, payload: BytesLike) -> int:
        return 0

    def send_end(self) -> int:
        return 0

    def send_reply(self, reply: Reply, method: bytes) -> int:
        return 0

    def send_upgrade(self, head: ResponseHead) -> int:
        return 0

    def proxy_header(self, version: str, address: str) -> bytes:
        return b""

    def _stall_timeout(self) -> float:
        return 0.0

    def ensure_dead_peer_detection(self) -> None: ...
    def close_after_response(self) -> None: ...
    def on_request_done(self, now: float) -> None: ...
    def abort(self, outcome: str) -> None: ...
    def deliver_early_body(self) -> None: ...
    def pause_reading(self) -> None: ...
    def resume_reading(self) -> None: ...
    def send_continue(self) -> None: ...
    def on_continue_sent(self) -> None: ...
    def watch_body_pause(self) -> None: ...
    def start_tunnel(self) -> None: ...
    def count_limit_hit(self, limit: str) -> None: ...


class BackgroundClient(NullClient):
    """Stands in for a client while a request runs without it, such as a background fetch."""

    __slots__ = ("_proxy_headers",)

    def __init__(self, listener: Listener, proxy_headers: dict[str, bytes]) -> None:
        """`proxy_headers` holds the client's PROXY header by version, if the upstream needs it."""
        super().__init__()
        self.listener = listener
        self._proxy_headers = proxy_headers

    def proxy_header(self, version: str, address: str) -> bytes:
        return self._proxy_headers.get(version, b"")


NULL_CLIENT: Final = NullClient()
