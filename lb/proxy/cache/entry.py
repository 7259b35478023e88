"""
Cache entries, and the local origins that serve them.

A small response is served directly by its entry, which all requests share. A body larger than
`PIECE` is served by a per-request object that tracks the client's position. All times are monotonic
seconds.
"""

from __future__ import annotations

from time import monotonic
from typing import TYPE_CHECKING, Final

from lb.http.cache_policy import Terms, conditions, variant
from lb.http.conditional import WHOLE, Conditions, conditions_of, head_of_part, select
from lb.http.local_reply import Reply
from lb.http.message import RequestHead, ResponseHead, field_values, head_of
from lb.http1.framing import LengthBody, Octets
from lb.proxy.backends.local_origin import LocalOrigin

if TYPE_CHECKING:
    from lb.proxy.bodies.request_body import RequestBody
    from lb.proxy.cache.store import CacheStore, Place
    from lb.proxy.exchange_interface import RunningExchange

PIECE: Final = 64 * 1024  # body bytes that are sent to a client at a time
# largest request header block to memoise; most browsers send less
FIELDS_REMEMBERED_MAX: Final = 1024
OBJECTS_BYTES: Final = 2048  # approximate memory overhead per entry
TAG_BYTES: Final = 128  # approximate memory overhead per tag
# A view that waits in a client's send buffer keeps the whole body alive, also after the entry is
# unpinned. The end of a body is therefore copied: as much as such a buffer can hold.
COPIED_TAIL: Final = 3 * PIECE

_ABORTED: Final = Reply(503, "resource_limited", "the client stalled while cache.memory was full")
_ALL_THERE: Final = LengthBody(0)
# A request's identity as the backend sees it. None means that the request has credentials, and
# matches no other request. Otherwise it holds the headers that plugins set.
Teller = bytes | None
Part = tuple[ResponseHead, int, int]  # response headers, and the start and end offsets in the body


class Kept(LocalOrigin):
    """A cached response, with its freshness information (`terms`) and its variant."""

    __slots__ = (
        "_age", "_asked", "_head", "_via", "abandoned", "asked", "body", "counted", "etag", "lines",
        "modified", "names", "number", "place", "progressed", "readers", "size", "status", "stored",
        "tags", "teller", "terms", "text", "used", "values", "written",
    )  # fmt: skip

    def __init__(
        self,
        place: Place,
        head: tuple[int, bytes, bytes],
        body: bytes,
        terms: Terms,
        asked: float,
        number: int,
    ) -> None:
        """
        Create an entry.

        Args:
            place: The state of its cache key.
            head: The status code, the code and reason phrase as received, and the header lines.
            body: The body. If it is not yet complete, call `fill` later.
            terms: Its freshness lifetime and related directives.
            asked: When the fetch started.
            number: The value of `Purges.number` when the fetch started.
        """
        super().__init__()
        self.place = place
        self.status, self.text, self.lines = head
        self.body = body
        self.terms = terms
        self.asked = asked
        self.stored = 0.0  # when the fetch was complete
        self.number = number  # `Purges.number` at the last validity check
        self.names: tuple[bytes, ...] = ()  # the request headers that it varies by
        self.values: tuple[bytes, ...] = ()  # their values in the request that fetched it
        self.teller: Teller = b""
        self.tags: frozenset[str] = frozenset()
        self.written = -1.0  # `Writes.last` at the last validity check
        self.readers: dict[Reader, None] = {}  # clients that get it piece by piece
        self.progressed = 0.0  # when one of them last took a piece
        self.abandoned = 0.0  # when one of them last left early; 0 after one has finished
        self.counted = False  # included in `CacheStore.bytes`
        self.used = False  # the reference bit for second-chance eviction
        self.etag = b"".join(field_values(self.lines, b"etag")[:1])
        self.modified = b"".join(field_values(self.lines, b"last-modified")[:1])
        self.size = 0
        self.fill(body)
        self._age = -1
        self._head: ResponseHead | None = None
        self._via = b""
        # Memoises the last result of `part`, since many requests have identical headers.
        self._asked: tuple[ResponseHead, bytes, bytes, Part] | None = None

    def fill(self, body: bytes) -> None:
        """Set the complete body, and compute the entry's size in memory."""
        self.body = body
        asked = self.place.size + sum(map(len, self.values)) + len(self.teller or b"")
        said = len(body) + len(self.lines) + len(self.tags) * TAG_BYTES
        self.size = said + asked + OBJECTS_BYTES

    def is_for(self, teller: Teller) -> bool:
        """Whether a client with this identity may get it."""
        return self.terms.for_all or (teller == self.teller and teller is not None)

    def fits(self, teller: Teller, lines: bytes) -> bool:
        """Whether it matches a request with this identity and these forwarded header lines."""
        return self.is_for(teller) and variant(self.names, lines) == self.values

    def left(self, now: float) -> float:
        """Return the remaining freshness lifetime in seconds. It is negative for a stale entry."""
        return self.terms.lifetime - self.terms.age - (now - self.asked)

    @property
    def conditions(self) -> bytes:
        """The conditional headers for revalidation, or b"" if the entry has no validator."""
        return conditions(self.lines)

    def head(self, via: bytes, now: float) -> ResponseHead:
        """
        Return the full response's headers, with Age and Cache-Status. Rebuilt once per second.
        """
        age = int(now - self.asked + self.terms.age)
        head = self._head
        if head is None or age != self._age or via is not self._via:
            left = int(self.terms.lifetime) - age
            more = b"\r\nAge: %d\r\nCache-Status: %b; hit; ttl=%d" % (age, via, left)
            lines, length = self.lines + more, len(self.body)
            head = self._head = head_of(self.status, self.text, lines, length, dated=True)
            self._age, self._via = age, via
        return head

    def part(self, exchange: RunningExchange, request: RequestHead, now: float) -> Part:
        """Apply the conditions and the range of `request`, which is the forwarded request."""
        whole, block = self.head(exchange.worker.via, now), request.fields.kept
        asked = self._asked
        if (
            asked is not None
            and asked[0] is whole
            and asked[1] == request.method
            and asked[2] == block
        ):
            return asked[3]
        part = None
        if self.status == WHOLE:
            unchanged = request is exchange.head and request.fields.plain
            wanted = conditions_of(request.fields) if unchanged else Conditions(block)
            part = self._select(request.method, wanted, whole)
        part = part or (whole, 0, len(self.body))
        if len(block) <= FIELDS_REMEMBERED_MAX:
            self._asked = whole, request.method, block, part
        return part

    def _select(self, method: bytes, wanted: Conditions, whole: ResponseHead) -> Part | None:
        """Evaluate preconditions and Range. Return None if the full response is to be sent."""
        chosen = select(
            method,
            wanted,
            etag=self.etag,
            modified=self.modified,
            size=len(self.body),
        )
        if chosen.status == WHOLE:
            return None
        return head_of_part(whole, chosen), chosen.start, chosen.end

    # The `LocalOrigin` interface.

    def begin(
        self,
        exchange: RunningExchange,
        head: RequestHead,
        host: bytes,
        via: bytes,
        body: RequestBody | None,
        now: float,
    ) -> None:
        """Serve the whole response synchronously."""
        answer, at, end = self.part(exchange, head, now)
        if at == end or head.method != b"GET":
            exchange.response_started(answer, None, b"", now)
        elif end - at == len(self.body):
            exchange.response_started(answer, _ALL_THERE, self.body, now)
        else:
            exchange.response_started(answer, _ALL_THERE, self.body[at:end], now)
        exchange.response_ended(now, reusable=False)


class Reader:
    """One client's position in a cached body. The entry is pinned until the range is handed out."""

    __slots__ = ("_at", "_end", "_exchange", "_kept", "_store", "done")

    def __init__(
        self, store: CacheStore, exchange: RunningExchange, kept: Kept, at: int, end: int
    ) -> None:
        self._store = store
        self._exchange: RunningExchange | None = exchange
        self._kept: Kept | None = kept
        self._at = at
        self._end = end
        self.done = False  # The whole range has been handed out.
        store.pin(kept, self)

    def take(self) -> Octets:
        """Return the next piece, or b"" if the reader is done, closed or aborted."""
        kept, at, end = self._kept, self._at, self._end
        if kept is None:
            return b""
        self._at = min(at + PIECE, end)
        if end - at > COPIED_TAIL:
            return memoryview(kept.body)[at : self._at]
        if self._at == end:
            self.done = True
            self.close()
        return kept.body[at : self._at]

    def progress(self) -> None:
        """Record that the client has caught up."""
        if self._kept is not None:
            self._kept.progressed = monotonic()

    def close(self) -> None:
        """Release the entry."""
        kept, self._kept, self._exchange = self._kept, None, None
        if kept is not None:
            now = monotonic()
            kept.abandoned = 0.0 if self.done else now
            if self.done:
                kept.progressed = now
            self._store.unpin(kept, self)

    def abort(self) -> None:
        """Release the entry, and cut the response short in a later turn of the event loop."""
        exchange = self._exchange
        self.close()
        if exchange is not None:
            exchange.worker.loop.call_soon(exchange.end_early, _ABORTED)


class KeptPart(LocalOrigin):
    """Streams a large cached body, or a range of it, to one client with backpressure."""

    __slots__ = ("_exchange", "_kept", "_paused", "_reader", "_store")

    def __init__(self, kept: Kept, store: CacheStore) -> None:
        super().__init__()
        self._kept: Kept | None = kept  # until `begin`
        self._store = store
        self._paused = False
        self._reader: Reader | None = None
        self._exchange: RunningExchange | None = None

    def begin(
        self,
        exchange: RunningExchange,
        head: RequestHead,
        host: bytes,
        via: bytes,
        body: RequestBody | None,
        now: float,
    ) -> None:
        kept, self._kept = self._kept, None
        assert kept is not None, "internal error: a cached response was served twice"
        answer, at, end = kept.part(exchange, head, now)
        if head.method != b"GET" or at == end:
            exchange.response_started(answer, None, b"", now)
            exchange.response_ended(now, reusable=False)
            return
        first = min(at + PIECE, end)
        if first < end:
            self._reader = Reader(self._store, exchange, kept, first, end)
        self._exchange = exchange
        exchange.response_started(answer, LengthBody(end - first), kept.body[at:first], now)
        self._go_on()

    def pause_reading(self) -> None:
        self._paused = True

    def resume_reading(self) -> None:
        if self._paused:
            self._paused = False
            if self._reader is not None:
                self._reader.progress()
            self._go_on()

    def close(self) -> None:
        self._exchange = None
        if self._reader is not None:
            self._reader.close()

    def _go_on(self) -> None:
        reader = self._reader
        while self._exchange is not None and not self._paused:
            if reader is None or reader.done:
                exchange, self._exchange = self._exchange, None
                exchange.response_ended(monotonic(), reusable=False)
                return
            piece = reader.take()
            if not piece:
                return
            self._exchange.response_continued(piece)
