"""A request body on its way to a backend, retained while it is small so that it can be retried."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from time import monotonic
from typing import Final

from lb.balance.retry import REPLAY_BYTES_MAX
from lb.http.message import RequestFields
from lb.http1.framing import BytesLike
from lb.http2.sender import OBJECT_BYTES
from lb.proxy.bodies.buffer_store import BodyBufferQueue
from lb.proxy.worker_state import BufferHolder, WorkerState

COLLECT_TIMEOUT_S: Final = 5.0  # maximum wait for a chunked body to complete
# Bytes retained per body once the worker's memory budget is used up: a form, but not a file.
LOW_MEMORY_BYTES_MAX: Final = 4 * 1024


class BodySink(ABC):
    """The part of a `ResponseSource` that takes the request body."""

    __slots__ = ("write_paused",)

    write_paused: bool  # The write buffer is full, because the backend reads slowly.

    @abstractmethod
    def send_body(self, payload: BytesLike, body: RequestBody) -> None:
        """Send more of the request body."""


class RequestBody(BufferHolder):
    """
    The part of a request body received so far, retained for the first attempt and for retries.

    Many applications read only as many bytes as Content-Length specifies, so they see a chunked
    body as empty. A small chunked body that arrives without a pause is therefore collected
    ("gathered") and forwarded with a Content-Length.
    """

    __slots__ = ("_pieces", "collecting", "complete", "is_last_chunk", "replayable", "size", "trailers")

    collect_all = False  # whether gathering continues when the client pauses

    def __init__(self, fields: RequestFields, worker: WorkerState) -> None:
        super().__init__(worker)
        self._pieces: list[BytesLike] = []
        self.size = 0
        self.complete = False  # The end of the body has been received.
        self.is_last_chunk = False  # The data being sent to the backend ends the body.
        self.replayable = True  # Every byte received is still retained.
        self.collecting = fields.chunked and not fields.trailer  # Trailers require chunking.
        self.trailers = b""  # The trailers to forward with the body.

    def add(self, payload: BytesLike, *, end_stream: bool) -> None:
        """Append body bytes. `end_stream` means that the body is now complete."""
        self.complete = self.is_last_chunk = end_stream
        self.size += len(payload)
        if self.replayable:
            self._pieces.append(payload)
            self.set_charge(self.charged + len(payload))

    @property
    def memory_bytes(self) -> int:
        """The bytes of memory that it occupies, not counting `upstream.buffer`."""
        return self.charged + OBJECT_BYTES * len(self._pieces)

    def count_spliced(self, size: int, *, end_stream: bool) -> None:
        """Account for bytes that were spliced to the backend and so cannot be replayed."""
        self.complete = self.is_last_chunk = end_stream
        self.size += size
        self.discard_replay_data()

    def is_done_buffering(self, started: float) -> bool:
        """Whether to stop gathering. `started` is the request's start, in monotonic time."""
        return self.complete or self.exceeds_replay_limit or monotonic() > started + COLLECT_TIMEOUT_S

    @property
    def exceeds_replay_limit(self) -> bool:
        """Whether the body is too large to retain. The limit is lower when memory is short."""
        return self.size > (REPLAY_BYTES_MAX if self._worker.buffer_budget > 0 else LOW_MEMORY_BYTES_MAX)

    @property
    def stays_replayable(self) -> bool:
        """Whether the bytes received so far can be replayed after being sent to a backend."""
        return self.replayable and not self.exceeds_replay_limit

    def data_to_send_with_head(self) -> BytesLike:
        """Return the bytes to send with the headers."""
        pieces = self._pieces
        data = pieces[0] if len(pieces) == 1 else b"".join(pieces)
        self.discard_if_too_large()
        return data

    def forward(self, payload: BytesLike, backend: BodySink) -> None:
        """Send newly added bytes to the backend that received the earlier ones."""
        self.discard_if_too_large()
        backend.send_body(payload, self)

    def flush_to(self, backend: BodySink) -> bool:
        """Send buffered bytes to the backend. Return whether it has taken all of them."""
        return True

    def discard_if_too_large(self) -> None:
        """Stop retaining a body that has become too large, once it is being sent to a backend."""
        if self.exceeds_replay_limit:
            self.discard_replay_data()

    def close(self) -> None:
        """Release the body at the end of the request."""
        self.discard_replay_data()

    def hand_over(
        self, on_progress: Callable[[], None], on_read_error: Callable[[], None]
    ) -> BodyBufferQueue | None:
        """Return any buffered rest of a complete body, with new callbacks. The caller must close it."""
        return None

    def discard_replay_data(self) -> None:
        """Discard the retained bytes, which rules out a retry."""
        self.replayable = False
        self._pieces.clear()
        self.release()
