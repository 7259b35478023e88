"""A request's body on its way to a backend: gathered, held, and sent again."""

from __future__ import annotations

from time import monotonic
from typing import TYPE_CHECKING, Final

from lb.balance.retry import REPLAY_BYTES_MAX
from lb.http1.framing import Octets
from lb.http1.head import RequestFields
from lb.http2.sending import OBJECT_BYTES

if TYPE_CHECKING:
    from lb.proxy.backends.backend import Backend
    from lb.proxy.route_stats import WorkerState

GATHER_S: Final = 5.0  # at most, for the whole of a body in chunks to come
# Octets of one that are held where a worker has no more room: a form, and no file.
SCARCE_BYTES_MAX: Final = 4 * 1024


class RequestBody:
    """
    What has come of a body, as long as it is small: a backend to come needs it, or another try.

    Many an application reads as much as Content-Length says: of a body in chunks nothing. So one
    that is in chunks and small, and comes without a pause, is gathered, and goes on with its
    length.
    """

    __slots__ = (
        "_held", "_pieces", "_worker", "gathering", "last", "replayable", "size", "trailers",
        "whole",
    )  # fmt: skip

    until_whole = False  # Whether a client that pauses is waited for while it is gathered.

    def __init__(self, fields: RequestFields, worker: WorkerState) -> None:
        self._worker = worker  # whose room it takes
        self._held = 0  # octets of that
        self._pieces: list[Octets] = []
        self.size = 0
        self.whole = False  # its end has come
        self.last = False  # so has what a backend is given
        self.replayable = True  # all of it is here still
        self.gathering = fields.chunked and not fields.trailer  # Which only chunks can have.
        self.trailers = b""  # that go on with it

    def add(self, payload: Octets, *, whole: bool) -> None:
        """Take more of it; `whole`: that is the last."""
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
        """Learn of more of it that went past us."""
        self.whole = self.last = whole
        self.size += octets
        self.forget()

    def is_gathered(self, started: float) -> bool:
        """Whether it is all there, or no more of it is to be waited for."""
        return self.whole or self.is_much or monotonic() > started + GATHER_S

    @property
    def is_much(self) -> bool:
        """Whether no more of it is to be held: it is big, or all that waits is."""
        return self.size > (REPLAY_BYTES_MAX if self._worker.room > 0 else SCARCE_BYTES_MAX)

    @property
    def stays(self) -> bool:
        """Whether what has come of it will still be here once a backend has it."""
        return self.replayable and not self.is_much

    def begin(self) -> Octets:
        """Return what is to be sent with the head."""
        pieces = self._pieces
        data = pieces[0] if len(pieces) == 1 else b"".join(pieces)
        self.forget_if_big()
        return data

    def send_on(self, payload: Octets, backend: Backend) -> None:
        """Give octets that were just added to the backend that has those before them."""
        self.forget_if_big()
        backend.send(payload, self)

    def go_on(self, backend: Backend) -> bool:
        """Give a backend that has caught up what is held for it; say whether that was all."""
        return True

    def forget_if_big(self) -> None:
        """Hold no more of a big one that a backend has."""
        if self.is_much:
            self.forget()

    def close(self) -> None:
        """Learn that nobody wants it any more."""
        self.forget()

    def forget(self) -> None:
        """Keep nothing of what a backend has: there is no other try."""
        self.replayable = False
        self._pieces.clear()
        self._worker.room += self._held
        self._held = 0
