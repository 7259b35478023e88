"""A request body on its way to a backend, retained while it is small so that it can be retried."""

from __future__ import annotations

from time import monotonic
from typing import TYPE_CHECKING, Final

from lb.balance.retry import REPLAY_BYTES_MAX
from lb.http.message import RequestFields
from lb.http1.framing import Octets
from lb.http2.sender import OBJECT_BYTES

if TYPE_CHECKING:
    from lb.proxy.backends.connection import Backend
    from lb.proxy.route_context import WorkerState

GATHER_S: Final = 5.0  # maximum wait for a chunked body to complete
# Bytes retained per body once the worker's memory budget is used up: a form, but not a file.
SCARCE_BYTES_MAX: Final = 4 * 1024


class RequestBody:
    """
    The part of a request body received so far, retained for the first attempt and for retries.

    Many applications read only as many bytes as Content-Length specifies, so they see a chunked
    body as empty. A small chunked body that arrives without a pause is therefore collected
    ("gathered") and forwarded with a Content-Length.
    """

    __slots__ = (
        "_held", "_pieces", "_worker", "gathering", "last", "replayable", "size", "trailers",
        "whole",
    )  # fmt: skip

    until_whole = False  # whether gathering continues when the client pauses

    def __init__(self, fields: RequestFields, worker: WorkerState) -> None:
        self._worker = worker  # owns the memory budget
        self._held = 0  # bytes charged to that budget
        self._pieces: list[Octets] = []
        self.size = 0
        self.whole = False  # The end of the body has been received.
        self.last = False  # The data being sent to the backend ends the body.
        self.replayable = True  # Every byte received is still retained.
        self.gathering = fields.chunked and not fields.trailer  # Trailers require chunking.
        self.trailers = b""  # to forward with the body

    def add(self, payload: Octets, *, whole: bool) -> None:
        """Append body bytes. `whole` means that the body is now complete."""
        self.whole = self.last = whole
        self.size += len(payload)
        if self.replayable:
            self._pieces.append(payload)
            self._held += len(payload)
            self._worker.room -= len(payload)

    @property
    def held(self) -> int:
        """The bytes of memory that it occupies, not counting `upstream.buffer`."""
        return self._held + OBJECT_BYTES * len(self._pieces)

    def passed(self, octets: int, *, whole: bool) -> None:
        """Account for bytes that were spliced to the backend and so cannot be replayed."""
        self.whole = self.last = whole
        self.size += octets
        self.forget()

    def is_gathered(self, started: float) -> bool:
        """Whether to stop gathering. `started` is the request's start, in monotonic time."""
        return self.whole or self.is_much or monotonic() > started + GATHER_S

    @property
    def is_much(self) -> bool:
        """Whether the body is too large to retain. The limit is lower when memory is short."""
        return self.size > (REPLAY_BYTES_MAX if self._worker.room > 0 else SCARCE_BYTES_MAX)

    @property
    def stays(self) -> bool:
        """Whether the bytes received so far can be replayed after being sent to a backend."""
        return self.replayable and not self.is_much

    def begin(self) -> Octets:
        """Return the bytes to send with the headers."""
        pieces = self._pieces
        data = pieces[0] if len(pieces) == 1 else b"".join(pieces)
        self.forget_if_big()
        return data

    def send_on(self, payload: Octets, backend: Backend) -> None:
        """Send newly added bytes to the backend that received the earlier ones."""
        self.forget_if_big()
        backend.send(payload, self)

    def go_on(self, backend: Backend) -> bool:
        """Send buffered bytes to the backend. Return whether it has taken all of them."""
        return True

    def forget_if_big(self) -> None:
        """Stop retaining a body that has become too large, once it is being sent to a backend."""
        if self.is_much:
            self.forget()

    def close(self) -> None:
        """Release the body at the end of the request."""
        self.forget()

    def forget(self) -> None:
        """Discard the retained bytes, which rules out a retry."""
        self.replayable = False
        self._pieces.clear()
        self._worker.room += self._held
        self._held = 0
