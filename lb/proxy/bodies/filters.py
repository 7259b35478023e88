"""
The response pipeline: a chain of stages between backend and client, which is usually empty.

The order is cache, plugins, response buffering. A tunnel is the only stage in its chain. Backend
events go to the first stage. Each stage passes them to the one `next_filter` it, possibly modified
or delayed, and the last passes them to the exchange, which sends them to the client.

The chain is the only record of what needs to inspect a body. If it is empty, the body can be
spliced, so a stage that is finished removes itself with `ExchangeInterface.remove_filter`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from lb.balance.retry import Failure
from lb.http.local_reply import Reply
from lb.http.message import ResponseHead
from lb.http1.framing import BodyReader, BytesLike

if TYPE_CHECKING:
    from lb.proxy.exchange_interface import ExchangeInterface


class ResponseFilter:
    """The base class for stages. By default it passes everything on unchanged."""

    __slots__ = ("next_filter",)

    next_filter: (
        ResponseFilter | ExchangeInterface
    )  # the next stage towards the client, set by `ExchangeInterface.set_filters`

    # Events from the backend.

    def send_head(self, head: ResponseHead, body: BodyReader | None, payload: BytesLike, now: float) -> None:
        """Handle the final response's headers and the body bytes that arrived with them."""
        self.next_filter.send_head(head, body, payload, now)

    def send_data(self, payload: BytesLike) -> None:
        """Handle more of the body."""
        self.next_filter.send_data(payload)

    def send_end(self, now: float) -> None:
        """Handle the end of the body. The backend has already been released."""
        self.next_filter.send_end(now)

    def send_reply(self, reply: Reply) -> None:
        """Handle a response that the proxy generated in place of the backend's."""
        self.next_filter.send_reply(reply)

    def fail_attempt(self, failure: Failure, detail: str) -> None:
        """Handle a failed attempt. A retry may follow if no headers have been passed on."""
        self.next_filter.fail_attempt(failure, detail)

    # Events from the client. Its data goes first to the exchange's `inlet`, if there is one.

    def on_request_data(self, payload: bytes, *, end_stream: bool) -> None:
        """Handle request body bytes or tunnel data."""

    def on_tunnel_client_eof(self) -> None:
        """Handle the client's half-close of a tunnel."""

    def send_websocket_close(self) -> None:
        """Notify the backend that a tunnel is being closed."""

    # Backpressure from the client. The last stage is called first.

    def pause(self) -> bool:
        """Handle a slow client. Return True if this stage buffers the data that keeps arriving."""
        return False

    def on_fetch_paused(self) -> None:
        """Handle a pause before the final response, because the client does not read 1xx ones."""

    def resume(self) -> bool:
        """Handle the client catching up. Return True if this stage will resume the backend."""
        return False

    def close(self) -> None:
        """Release all resources at the end of the exchange, whether or not it completed."""
