"""
Request and response buffering (`upstream.buffer`), which shields backends from slow clients.

A request is sent to a backend once its body is complete or the buffer is full. A response is read
as fast as the backend sends it and delivered at the client's pace; bytes that the client can accept
now are never delayed. Compare nginx's proxy_request_buffering and proxy_buffering.
"""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic
from typing import TYPE_CHECKING

from lb.http.local_reply import Reply
from lb.http.long_lived import brings_messages
from lb.http.message import RequestHead, ResponseHead
from lb.http1.framing import BodyReader, Octets
from lb.http2 import grpc
from lb.model import Buffer
from lb.proxy.backends.connection import Backend
from lb.proxy.bodies.buffer_store import Amount, BufferStore
from lb.proxy.bodies.filters import ResponseStage
from lb.proxy.bodies.request_body import RequestBody
from lb.proxy.clients.client import Client
from lb.proxy.route_context import WRITE_HIGH

if TYPE_CHECKING:
    from lb.proxy.exchange_interface import RunningExchange


def buffered(
    exchange: RunningExchange, body: RequestBody, head: RequestHead, limits: Buffer
) -> RequestBody:
    """
    Return a buffered replacement for `body`, or `body` itself if buffering does not apply.

    Complete bodies, upgrades and streaming gRPC calls are not buffered. Neither is a body with
    trailers, which has to stay chunked.
    """
    passes = (
        body.whole or exchange.upgrade or head.fields.trailer or grpc.converses(head.fields.block)
    )
    if not limits.request or passes:
        return body
    store = open_store(exchange, limits, limits.request, exchange.buffer_moved, kept=True)
    held = BufferedBody(exchange, head, store)
    held.add(body.begin(), whole=False)
    body.forget()  # Return the early bytes to the worker's memory budget.
    return held


def open_store(
    exchange: RunningExchange,
    limits: Buffer,
    memory: int,
    go_on: Callable[[], None],
    *,
    kept: bool,
) -> BufferStore:
    """Return a store for one body. `go_on` is called whenever a disk operation completes."""

    def lost() -> None:
        detail = "cannot read the buffered data (upstream.buffer) back from disk"
        exchange.end_early(Reply(500, "our_error", detail))

    return BufferStore(exchange.worker.buffers, Amount(memory, limits.disk), go_on, lost, kept=kept)


class BufferedBody(RequestBody):
    """A request body that is buffered until it is complete or the buffer is full."""

    __slots__ = ("_exchange", "_store")

    until_whole = True

    def __init__(self, exchange: RunningExchange, head: RequestHead, store: BufferStore) -> None:
        super().__init__(head.fields, exchange.worker)
        self.gathering = True
        self._exchange = exchange
        self._store = store

    def add(self, payload: Octets, *, whole: bool) -> None:
        """Append body bytes. `whole` means that the body is now complete."""
        self.whole = whole
        self.size += len(payload)
        if payload:
            self._store.add(bytes(payload))
        if not whole and not self._store.has_room:
            self._exchange.hold_request()

    def is_gathered(self, started: float) -> bool:
        """Whether the body is complete or the buffer is full."""
        return self.whole or self._store.full

    @property
    def stays(self) -> bool:
        """Whether the bytes received so far can be replayed after being sent to a backend."""
        return self.replayable

    def begin(self) -> bytes:
        """Return the bytes to send with the headers. `go_on` sends the rest."""
        store = self._store
        if store.kept:
            store.rewind()
        if not self.whole:
            store.forget()  # The rest is streamed, so the body cannot be replayed.
        pieces, size = [], 0
        while size < WRITE_HIGH and (data := store.take()):
            pieces.append(data)
            size += len(data)
        self.replayable = store.kept
        self.last = self.whole and not store.left
        return b"".join(pieces)

    def forget(self) -> None:
        self._store.forget()

    def close(self) -> None:
        self._store.close()

    def send_on(self, payload: Octets, backend: Backend) -> None:
        """Send newly added bytes to the backend, after those that are already buffered."""
        self._exchange.release_request()  # This calls `go_on`. `add` may have paused the client.
        if self.whole and not self.last and not self._store.left:
            self.last = True
            backend.send(b"", self)  # The end of the body arrived without data.

    def go_on(self, backend: Backend) -> bool:
        """Send buffered bytes to the backend. Return whether it has taken all and can take more."""
        store = self._store
        while not backend.clogged and (data := store.take()):
            self.replayable = store.kept
            self.last = self.whole and not store.left
            backend.send(data, self)
        return not store.left and not backend.clogged


class BufferedResponse(ResponseStage):
    """A response stage that buffers what the client cannot accept yet, to free the backend."""

    __slots__ = ("_client", "_ended", "_exchange", "_limits", "_paused", "_store")

    def __init__(self, exchange: RunningExchange, client: Client, limits: Buffer) -> None:
        self._exchange = exchange
        self._client = client
        self._limits = limits
        self._store: BufferStore | None = None
        self._ended = False  # The backend has sent the whole body.
        self._paused = True  # A plugin that waited may have left the backend paused.

    def send_head(
        self, head: ResponseHead, body: BodyReader | None, payload: Octets, now: float
    ) -> None:
        """Forward the headers, and start buffering unless the response has to be streamed."""
        exchange, limits = self._exchange, self._limits
        if body is not None and exchange.is_whole and not brings_messages(head):
            self._store = open_store(exchange, limits, limits.response, self._go_on, kept=False)
        else:
            exchange.leave(self)
        self.after.send_head(head, body, payload, now)

    def send_data(self, payload: Octets) -> None:
        store = self._store
        assert store is not None, "internal error: the response buffer is detached"
        if not store.left and not self._client.clogged:
            self.after.send_data(payload)
            return
        store.add(bytes(payload))
        if not store.has_room:
            self._paused = True
            if not any(each.pause() for each in self._before()):
                self._exchange.pause_backend()

    def send_end(self, now: float) -> None:
        if self._store is not None and self._store.left:
            self._ended = True
        else:
            self.after.send_end(now)

    def pause(self) -> bool:
        return self._store is not None

    def resume(self) -> bool:
        if self._store is None:
            return False
        self._go_on()
        return True

    def _go_on(self) -> None:
        """Send what the client accepts, and resume the backend if the buffer has space again."""
        store, client = self._store, self._client
        assert store is not None, "internal error: the response buffer has no storage"
        while not client.clogged and (data := store.take()):
            self.after.send_data(data)
        if self._ended and not store.left:
            self._ended = False
            self.after.send_end(monotonic())
        elif self._paused and (store.has_room or not (store.left or client.clogged)):
            self._paused = False
            if not any(each.resume() for each in self._before()):
                self._exchange.resume_backend()

    def _before(self) -> list[ResponseStage]:
        """Return the stages between this one and the backend, nearest first."""
        stages = self._exchange.stages
        return [*reversed(stages[: stages.index(self)])]

    def close(self) -> None:
        if self._store is not None:
            self._store.close()
