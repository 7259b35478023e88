"""
Request and response buffering (`upstream.buffer`), which shields backends from slow clients.

A request is sent to a backend once its body is complete or the buffer is full. A response is read
as fast as the backend sends it and delivered at the client's pace; bytes that the client can accept
now are never delayed. Compare nginx's proxy_request_buffering and proxy_buffering.

A response that does not fit pauses its backend. PHP has few workers, so a client that has used up its share
of the buffers could occupy them all by not reading. Its further responses are therefore aborted.
If several clients have filled the buffers, a script's response evicts their slow bodies.
"""

from asyncio import TimerHandle
from collections.abc import Callable
from time import monotonic
from typing import Final

from lb.http.long_lived import is_event_stream, is_live_stream
from lb.http.message import RequestHead, ResponseHead
from lb.http.reply import Reply
from lb.http1.framing import BodyReader, BytesLike, as_bytes
from lb.http2 import grpc
from lb.model import Buffer
from lb.net.ip import subscriber_network
from lb.proxy.bodies.buffer_store import WITHOUT_FILE_BYTES_MAX, BodyBufferQueue, ByteCounts
from lb.proxy.clients.client import Client
from lb.proxy.interfaces.filters import FilterExchange, ResponseFilter
from lb.proxy.interfaces.request_body import BodySink, RequestBody
from lb.proxy.worker_state import WRITE_HIGH

# How long a client that has used up its share of the buffers may keep scripts waiting. The time counts for
# all its responses together, because each of those in PHP's queue would otherwise start it again.
OVER_SHARE_S_MAX = 2.0  # Not Final: tests patch it.
# One response of a script may fill this fraction of the worker's disk budget, which is half of a client's
# share. The rest of a response can wait, whereas an upload fails if it finds no space.
RESPONSE_DISK_DIVISOR: Final = 4
# A script that waits for shared space looks for it at this interval, or sooner after it has evicted a body.
SPACE_POLL_S: Final = 0.25
EVICTION_POLL_S: Final = 0.01
_EVICTED: Final = Reply(
    503, "resource_limited", "the client is very slow, and its buffer was needed for others"
)
_OVER_SHARE: Final = Reply(503, "resource_limited", "the client has too many responses that it has not read")


def maybe_buffer_request(
    exchange: FilterExchange, body: RequestBody, head: RequestHead, limits: Buffer
) -> RequestBody:
    """
    Return a buffered replacement for `body`, or `body` itself if buffering does not apply.

    Complete bodies, upgrades and streaming gRPC calls are not buffered. Neither is a body with
    trailers, which has to stay chunked. The body for a FastCGI script is never streamed.
    """
    streams = exchange.upgrade or head.fields.trailer or grpc.may_be_streaming_rpc(head.fields.block)
    if not limits.request or body.complete or (streams and exchange.script is None):
        return body
    store = create_buffer_store(
        exchange, limits, limits.request, exchange.on_buffer_disk_io_done, replayable=True
    )
    if exchange.script is not None:
        store.borrowed_max = WITHOUT_FILE_BYTES_MAX
    buffered_body = BufferedBody(exchange, head, store)
    buffered_body.add(body.data_to_send_with_head(), end_stream=False)
    body.discard_replay_data()  # Return the early bytes to the worker's memory budget.
    return buffered_body


def unbuffered_body_reply(size: int, limits: Buffer | None) -> Reply:
    """Return the response for a body that must be buffered whole, but does not fit at `size` bytes."""
    if limits is not None and size >= max(limits.request, limits.disk):
        return Reply(
            413, "too_large", "the request body exceeds the upstream's buffer.request and buffer.disk"
        )
    return Reply(503, "resource_limited", "the instance has no room left to buffer the request body")


def create_buffer_store(
    exchange: FilterExchange,
    limits: Buffer,
    memory: int,
    on_progress: Callable[[], None],
    *,
    replayable: bool,
) -> BodyBufferQueue:
    """Return a store for one body. `on_progress` is called whenever a disk operation completes."""

    def on_read_error() -> None:
        detail = "cannot read the buffered data (upstream.buffer) back from disk"
        exchange.end_early(Reply(500, "internal_error", detail))

    budget, disk = exchange.worker.buffers, limits.disk
    if exchange.script is not None and not replayable:
        disk = min(disk, budget.limits.disk // RESPONSE_DISK_DIVISOR)
    store = BodyBufferQueue(
        budget,
        subscriber_network(exchange.client_info.address),
        ByteCounts(memory, disk),
        on_progress,
        on_read_error,
        replayable=replayable,
    )
    store.on_evicted = lambda: exchange.end_early(_EVICTED)
    return store


class BufferedBody(RequestBody):
    """A request body that is buffered until it is complete or the buffer is full."""

    __slots__ = ("_exchange", "_is_handed_over", "_store")

    collect_all = True

    def __init__(self, exchange: FilterExchange, head: RequestHead, store: BodyBufferQueue) -> None:
        super().__init__(head.fields, exchange.worker)
        self.collecting = True
        self._exchange = exchange
        self._store = store
        self._is_handed_over = False

    def add(self, payload: BytesLike, *, end_stream: bool) -> None:
        """Append body bytes. `end_stream` means that the body is now complete."""
        self.complete = end_stream
        self.size += len(payload)
        if payload:
            self._store.add(as_bytes(payload))
        if end_stream:
            self._store.on_evicted = None
        elif not self._store.can_accept:
            self._exchange.pause_request()

    def is_done_buffering(self, started: float) -> bool:
        """Whether the body is complete or the buffer is full."""
        return self.complete or self._store.is_full

    @property
    def stays_replayable(self) -> bool:
        """Whether the bytes received so far can be replayed after being sent to a backend."""
        return self.replayable

    def data_to_send_with_head(self) -> bytes:
        """Return the bytes to send with the headers. `flush_to` sends the rest."""
        store = self._store
        store.on_evicted = None  # From now on, the backend sets the pace.
        if store.replayable:
            store.rewind()
        if not self.complete:
            store.discard_consumed()  # The rest is streamed, so the body cannot be replayed.
        pieces, size = [], 0
        while size < WRITE_HIGH and (data := store.read_next()):
            pieces.append(data)
            size += len(data)
        self.replayable = store.replayable
        self.is_last_chunk = self.complete and not store.remaining
        return b"".join(pieces)

    def discard_replay_data(self) -> None:
        self._store.discard_consumed()
        self.replayable = self._store.replayable

    def close(self) -> None:
        if not self._is_handed_over:
            self._store.close()

    def hand_over(
        self, on_progress: Callable[[], None], on_read_error: Callable[[], None]
    ) -> BodyBufferQueue | None:
        self._is_handed_over = True
        self.discard_replay_data()
        self._store.set_callbacks(on_progress, on_read_error)
        return self._store

    def forward(self, payload: BytesLike, backend: BodySink) -> None:
        """Send newly added bytes to the backend, after those that are already buffered."""
        self._exchange.resume_request()  # This calls `flush_to`. `add` may have paused the client.
        if self.complete and not self.is_last_chunk and not self._store.remaining:
            self.is_last_chunk = True
            backend.send_body(b"", self)  # The end of the body arrived without data.

    def flush_to(self, backend: BodySink) -> bool:
        """Send buffered bytes to the backend. Return whether it has taken all and can take more."""
        store = self._store
        while not backend.write_paused and (data := store.read_next()):
            self.replayable = store.replayable
            self.is_last_chunk = self.complete and not store.remaining
            backend.send_body(data, self)
        return not store.remaining and not backend.write_paused


class ResponseBufferFilter(ResponseFilter):
    """A response filter that buffers what the client cannot accept yet, to free the backend."""

    __slots__ = ("_client", "_ended", "_exchange", "_limits", "_paused", "_store", "_timer")

    def __init__(self, exchange: FilterExchange, client: Client, limits: Buffer) -> None:
        self._exchange = exchange
        self._client = client
        self._limits = limits
        self._store: BodyBufferQueue | None = None
        self._ended = False  # The backend has sent the whole body.
        self._paused = True  # A plugin that waited may have left the backend paused.
        self._timer: TimerHandle | None = None  # Set while a script waits for shared space.

    def only_buffers(self) -> bool:
        return True

    def send_head(self, head: ResponseHead, body: BodyReader | None, payload: BytesLike, now: float) -> None:
        """Forward the headers, and start buffering unless the response is complete or has to be streamed."""
        exchange = self._exchange
        has_more = body is not None and head.fields.length != len(payload) and not head.has_whole_payload
        if has_more and exchange.request_complete and not self._must_stream(head):
            self.start_buffering()
        else:
            exchange.remove_filter(self)
        self.next_filter.send_head(head, body, payload, now)

    def start_buffering(self) -> None:
        """Buffer the body from now on."""
        exchange, limits = self._exchange, self._limits
        self._store = create_buffer_store(
            exchange, limits, limits.response, self._flush_to_client, replayable=False
        )
        if exchange.script is not None:
            self._store.borrowed_max = WITHOUT_FILE_BYTES_MAX

    def _must_stream(self, head: ResponseHead) -> bool:
        # A client that does not read an unbuffered response keeps a script's PHP worker from others.
        return is_event_stream(head) if self._exchange.script is None else is_live_stream(head)

    def send_data(self, payload: BytesLike) -> None:
        store = self._store
        assert store is not None, "internal error: the response buffer is detached"
        if not store.remaining and not self._client.write_paused:
            self.next_filter.send_data(payload)
            return
        store.add(as_bytes(payload))
        if not store.can_accept:
            self._paused = True
            self._exchange.pause_source_of(self)
            self._watch_waiting_script(store, 0.0)

    def _watch_waiting_script(self, store: BodyBufferQueue, delay: float) -> None:
        is_unwatched = self._timer is None and self._exchange.script is not None
        if is_unwatched and (store.lacks_shared_space or store.is_over_share):
            self._timer = self._exchange.worker.loop.call_later(delay, self._free_waiting_script)

    def _free_waiting_script(self) -> None:
        self._timer, store, now = None, self._store, monotonic()
        if not self._paused or self._ended or store is None:
            return
        if store.is_over_share and now >= store.note_over_share(now) + OVER_SHARE_S_MAX:
            self._exchange.end_early(_OVER_SHARE)
        elif not (store.lacks_shared_space and store.evict_slow_body(now)):
            self._flush_to_client()  # Other responses may have made room.
        elif not self._exchange.is_finished:  # The space is free once the disk thread has closed the file.
            self._timer = self._exchange.worker.loop.call_later(EVICTION_POLL_S, self._free_waiting_script)

    def send_end(self, now: float) -> None:
        if self._store is not None and self._store.remaining:
            self._ended = True
        else:
            self.next_filter.send_end(now)

    def pause(self) -> bool:
        return self._store is not None

    def resume(self) -> bool:
        if self._store is None:
            return False
        self._flush_to_client()
        return True

    def _flush_to_client(self) -> None:
        """Send what the client accepts, and resume the backend if the buffer has space again."""
        store, client = self._store, self._client
        assert store is not None, "internal error: the response buffer has no storage"
        while not client.write_paused and (data := store.read_next()):
            self.next_filter.send_data(data)
        if self._ended and not store.remaining:
            self._ended = False
            self.next_filter.send_end(monotonic())
        elif self._paused and (store.can_accept or not (store.remaining or client.write_paused)):
            self._paused = False
            if not self._exchange.resume_filters_before(self):
                self._exchange.resume_backend()
        elif self._paused:
            # The client's other bodies may have filled its share while this one waited for the disk.
            self._watch_waiting_script(store, SPACE_POLL_S)

    def close(self) -> None:
        self._paused = False
        if self._timer is not None:
            self._timer.cancel()
        if self._store is not None:
            self._store.close()
