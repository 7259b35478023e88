"""Response stages that update the cache: storing, revalidation, stale-if-error and invalidation."""

from __future__ import annotations

from collections import deque
from enum import Enum
from time import monotonic
from typing import TYPE_CHECKING, Final

from lb.balance.retry import Failure
from lb.http.cache_policy import (
    Terms,
    changed_by,
    differs_by,
    judge,
    kept_lines,
    renewed,
    tags_of,
    variant,
    without_conditions,
    without_tags,
)
from lb.http.local_reply import Reply
from lb.http.long_lived import brings_messages
from lb.http.message import RequestHead, ResponseHead, field_values
from lb.http1.framing import BodyReader, LengthBody, Octets
from lb.http1.parser import altered
from lb.proxy.bodies.filters import ResponseStage
from lb.proxy.cache.entry import PIECE, Kept, Reader, Teller

if TYPE_CHECKING:
    import asyncio

    from lb.proxy.cache.cache import CacheView
    from lb.proxy.cache.coalescing import Flight
    from lb.proxy.cache.store import Place
    from lb.proxy.exchange_interface import RunningExchange

PARTIAL: Final = frozenset({206, 304, 412, 416})  # results of a request's Range or preconditions
NO_ROOM: Final = "cache.memory is full"
TOO_SLOW: Final = "the client was slow, and the part of cache.memory for slow clients is full"
THROTTLED_S_MAX: Final = 0.5  # for which a recording may follow the pace of its client
ALONE_S: Final = 120.0  # how long coalescing is disabled after an uncacheable response
FAILED_S: Final = 1.0  # how long coalescing is disabled after a failure


class Answer(Enum):
    """What the recorder does with the backend's response."""

    AWAITED = 1
    PASSES = 2
    REPLACED = 3  # The client gets a cached response, and the backend's is discarded.


_AWAITED: Final = Answer.AWAITED
_PASSES: Final = Answer.PASSES
_REPLACED: Final = Answer.REPLACED


class Recorder(ResponseStage):
    """
    Forwards a backend's response, and stores a copy if it is cacheable.

    `old` is a stale entry for the same request, if there is one. The request is made conditional to
    revalidate it (RFC 9111 4.3), and it may be served if the backend fails (RFC 5861 4).
    """

    __slots__ = (
        "_ahead", "_answer", "_asked", "_cache", "_clogged", "_ended", "_exchange", "_flight",
        "_granted", "_held", "_kept", "_lines", "_number", "_old", "_pieces", "_pinned", "_place",
        "_reader", "_request", "_teller", "_throttled", "_timer",
    )  # fmt: skip
    __deletable__ = ("_exchange",)  # For mypyc.

    def __init__(
        self,
        cache: CacheView,
        exchange: RunningExchange,
        place: Place,
        flight: Flight | None,
        teller: Teller,
        old: Kept | None,
        now: float,
    ) -> None:
        self._cache = cache
        self._exchange = exchange
        self._request = exchange.outgoing  # with the client's own conditional headers
        if old is not None and old.conditions:
            exchange.alter(_asking_whether(self._request, old))
        self._lines = exchange.forwarded_lines()
        self._place = place
        self._flight = flight  # None if no other request may wait for this fetch
        self._teller = teller
        self._old = old
        self._asked = now
        self._number = cache.all.purges.number
        self._kept: Kept | None = None  # the entry that is being recorded
        self._pieces: list[bytes] = []
        self._held = 0  # total bytes in `_pieces`
        self._answer = _AWAITED
        # Data that was read ahead of a slow client. It is at most `body_max` bytes, and is counted.
        self._ahead: deque[bytes] = deque()
        self._pinned = 0  # bytes of `_held` that count as pinned, because the client is behind
        self._granted = 0  # bytes of `_pinned` that are within the protected share
        self._throttled = False  # The backend has had to wait for the client.
        self._timer: asyncio.TimerHandle | None = None  # runs for THROTTLED_S_MAX from then
        self._clogged = False
        self._ended = False  # The response has ended, but the client has not received all of it.
        self._reader: Reader | None = None  # replaces `_ahead` once the entry is complete

    # Response events.

    def send_head(
        self, head: ResponseHead, body: BodyReader | None, payload: Octets, now: float
    ) -> None:
        old, exchange, self._answer = self._old, self._exchange, _PASSES
        if old is not None and head.status == 304 and old.conditions:
            self._give(self._renew(old, head, now), "revalidated", now)
        elif head.status >= 500 and self._stands_in(now):
            assert old is not None, "internal error: no stale response is cached"
            self._fail(now)
            self._give(old, "stale", now)
            if not exchange.over and body is not None and not body.ends_in(b""):
                exchange.dismiss_backend(now)  # Do not wait for an error body that may stall.
                self.send_end(now)
        else:
            if head.status in PARTIAL:
                self._cache.count(exchange, "pass")  # It does not describe the full response.
                if old is not None and head.status == 206:
                    self._cache.all.store.drop(old)  # A 206 shows that the resource has changed.
                if self._flight is not None:  # The next fetch may be partial as well.
                    self._suspend_coalescing(now)
                self._land()
            else:
                self._judge(head, now, open_ended=body is not None and body.open_ended)
                self._cache.count(exchange, "pass" if self._kept is None else "miss")
            if self._kept is None:
                exchange.leave(self)
            else:
                self._take(bytes(payload))
            self.after.send_head(self._marked(head), body, payload, now)
        self._old = None  # Once evicted, its body would stay in memory without being counted.

    def send_data(self, payload: Octets) -> None:
        if self._answer is _REPLACED:
            return
        data = bytes(payload)
        if self._kept is not None:
            self._take(data)
        if self._clogged:
            self._ahead.append(data)
            if self._kept is not None and not self._may_read_ahead():
                self._exchange.pause_backend()
        else:
            self.after.send_data(data)

    def send_end(self, now: float) -> None:
        kept, self._kept = self._kept, None
        if kept is not None:
            kept.fill(b"".join(self._pieces))
            kept.stored = monotonic()
            store, size = self._cache.all.store, len(kept.body)
            left = sum(map(len, self._ahead))
            if left and store.protects(kept.size - self._pinned):
                self._ahead.clear()
            else:
                left = 0  # The client gets the rest from `_ahead`, and does not pin the entry.
            self._let_go()
            if not store.keep(kept):
                self._refuse(NO_ROOM, now)
            self._give_rest(kept, size - left, size)
        self._land()
        if self._behind:
            self._ended = True
        else:
            self.after.send_end(now)

    def send_reply(self, reply: Reply) -> None:
        """Handle a local reply: either no backend responded, or its response was abandoned."""
        if self._answer is not _AWAITED:
            self._stop()
            self.after.send_reply(reply)
            return
        self._answer = _PASSES
        now, old, exchange = monotonic(), self._old, self._exchange
        self._fail(now)
        if old is not None and reply.status >= 500 and self._stands_in(now):
            self._old = None
            self._give(old, "stale", now)
            if not exchange.over:  # A plugin may have ended it.
                self.send_end(now)
        else:
            self._cache.count(exchange, "miss")
            self.after.send_reply(reply)

    def fail_try(self, failure: Failure, detail: str) -> None:
        if self._kept is not None and not self._exchange.left:  # The backend truncated the body.
            self._fail(monotonic())
        self.after.fail_try(failure, detail)

    # Slow clients. A recorded body is in memory anyway and other requests may be waiting for it, so
    # the recorder reads ahead of its own client.

    def pause(self) -> bool:
        self._clogged = True
        if self._kept is not None:
            return self._may_read_ahead()
        return self._answer is _REPLACED or self._ended

    def fetch_paused(self) -> None:
        if self._flight is not None:
            self._land()  # The waiters must not depend on a client that does not read.

    def resume(self) -> bool:
        self._clogged = False
        if self._reader is not None:
            self._reader.progress()
        self._go_on()
        if self._behind:
            return True
        if not self._clogged:
            self._pin(0)
        if self._ended:
            self._ended = False
            self.after.send_end(monotonic())
            return True
        if self._kept is None and self._answer is not _REPLACED:
            self._let_go()
            self._exchange.leave(self)
        return False  # The backend may be paused, so let the caller resume it.

    @property
    def _behind(self) -> bool:
        """Whether the client has yet to get something that is already here."""
        return bool(self._ahead) or (self._reader is not None and not self._reader.done)

    def _may_read_ahead(self) -> bool:
        """
        Decide whether the recording continues at the backend's pace while the client is behind.

        It does within the protected share of the cache. Beyond that, the backend waits for the
        client, as it would without a cache, and the recording is given up if that takes long.
        """
        store = self._cache.all.store
        self._pin(self._held)
        if store.protects(0):
            self._granted = self._held
            return True
        if (self._throttled and self._timer is None) or not store.reclaim():
            self._refuse(TOO_SLOW, monotonic(), FAILED_S)
        elif not self._throttled:
            self._throttled = True
            self._timer = self._exchange.worker.loop.call_later(THROTTLED_S_MAX, self._time_is_up)
        return False

    def _time_is_up(self) -> None:
        self._timer = None
        if self._kept is not None and self._clogged:
            self._refuse(TOO_SLOW, monotonic(), FAILED_S)
            self._exchange.pause_backend()

    def _pin(self, size: int) -> None:
        """Set how many of the recorded bytes count as pinned."""
        self._cache.all.store.pinned += size - self._pinned
        self._pinned = size
        self._granted = min(self._granted, size)

    def _go_on(self) -> None:
        while self._ahead and not self._clogged:
            self.after.send_data(self._ahead.popleft())
        while self._reader is not None and not self._clogged and (piece := self._reader.take()):
            self.after.send_data(piece)

    def _give_rest(self, kept: Kept, at: int, end: int) -> None:
        """Send bytes `at` to `end` from an entry, which stays pinned until they are sent."""
        if at < end:
            self._reader = Reader(self._cache.all.store, self._exchange, kept, at, end)

    def close(self) -> None:
        self._stop()
        del self._exchange

    def _stop(self) -> None:
        """Discard the incomplete recording, and send no more data to the client."""
        self._kept, self._answer, self._ended = None, _REPLACED, False
        self._ahead.clear()
        if self._reader is not None:
            self._reader.close()
        self._let_go()
        self._land()

    # Cacheability and revalidation.

    def _stands_in(self, now: float) -> bool:
        """Whether the stale entry may be served if the backend fails (stale-if-error)."""
        old = self._old
        return (
            old is not None
            and old.left(now) + old.terms.if_failed > 0
            and self._cache.all.holds(old)  # It may have been purged meanwhile.
        )

    def _marked(self, head: ResponseHead) -> ResponseHead:
        """
        Return the headers for the client, with Cache-Status (RFC 9211) and without cache tags.
        """
        said = self._exchange.worker.via + (b"; fwd=stale" if self._old else b"; fwd=miss")
        if self._kept is not None:
            said += b"; stored"
        elif head.status not in PARTIAL:
            said += b'; detail="%b"' % self._place.reason.encode()
        fields = head.fields.copy()
        fields.kept = without_tags(fields.kept) + b"\r\nCache-Status: " + said
        return ResponseHead(head.octets, head.minor, head.status, head.text, fields)

    def _judge(self, head: ResponseHead, now: float, *, open_ended: bool) -> None:
        """Start recording if the response is cacheable, and wake the waiters that cannot use it."""
        place, exchange, lines = self._place, self._exchange, head.fields.kept
        terms = (
            "the response has neither Content-Length nor chunked encoding"
            if open_ended
            else self._terms(head, now)
        )
        if self._old is not None and head.status < 500:
            self._cache.all.store.drop(self._old)
        if isinstance(terms, str):
            self._refuse(terms, now, FAILED_S if head.status >= 500 else ALONE_S)
            if head.status >= 500:
                self._suspend_coalescing(now)
            return
        if not head.fields.dated:
            lines += b"\r\nDate: " + exchange.worker.date
        what = head.status, head.text, kept_lines(lines)
        kept = self._kept = Kept(place, what, b"", terms, self._asked, self._number)
        self._set_variant(kept)
        place.names = kept.names
        kept.tags = tags_of(lines)
        place.reason, place.unshared_until, place.for_all = "", 0.0, terms.for_all
        if terms.for_all:
            place.told_until = 0.0
        if self._flight is not None:
            self._flight.turn_away(kept)

    def _set_variant(self, kept: Kept) -> None:
        """Record which requests an entry matches."""
        kept.names = differs_by(kept.lines, foreign=self._place.key[-1])
        kept.values = variant(kept.names, self._lines)
        kept.teller = self._teller

    def _terms(self, head: ResponseHead, now: float) -> Terms | str:
        """Return the response's freshness information, or the reason why it is not cacheable."""
        cache = self._cache
        if brings_messages(head):
            return "the response is an event stream"
        if head.fields.length > cache.body_max:
            return cache.too_long
        return self._terms_of(head.status, head.fields.kept, now)

    def _terms_of(self, status: int, lines: bytes, now: float) -> Terms | str:
        cache = self._cache
        for name in cache.sessions:
            if field_values(lines, name):
                return f"the {name.decode()} header identifies a session"
        wall = self._exchange.worker.wall_offset + now
        return judge(status, lines, cache.limits, told=self._teller is None, now=wall)

    def _refuse(self, reason: str, now: float, alone: float = ALONE_S) -> None:
        """Give up on caching the response, and disable coalescing for `alone` seconds."""
        self._kept = None
        self._let_go()
        self._place.reason = reason
        if self._teller is None:  # Anonymous requests may still get a cacheable response.
            self._place.told_until = now + alone
        else:
            self._place.unshared_until = now + alone
        self._land()

    def _fail(self, now: float) -> None:
        self._place.failed_until = now + FAILED_S
        self._suspend_coalescing(now)
        self._land()

    def _suspend_coalescing(self, now: float) -> None:
        """Send all requests for this URL to the backend for a moment, the waiting ones included."""
        self._place.unshared_until = self._place.told_until = now + FAILED_S

    def _take(self, payload: bytes) -> None:
        """Record more of the body."""
        size = len(payload)
        if self._held + size > self._cache.body_max:
            self._refuse(self._cache.too_long, monotonic())
        elif not self._cache.all.store.hold(size):
            self._refuse(NO_ROOM, monotonic())
        else:
            self._held += size
            self._pieces.append(payload)
            return
        if self._clogged:
            self._exchange.pause_backend()  # From now on, the client's pace limits the backend.
        else:
            self._exchange.leave(self)

    def _let_go(self) -> None:
        """
        Free the recording. What was read ahead for the client stays counted until it is sent.

        The read that exceeded the share is not counted: an uncached response holds as much.
        """
        self._pin(min(self._granted, sum(map(len, self._ahead))))
        self._cache.all.store.bytes -= self._held - self._pinned
        self._held = self._pinned
        self._pieces.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _renew(self, old: Kept, head: ResponseHead, now: float) -> Kept:
        """Return `old` updated with the headers of a 304 (RFC 9111 4.3.4). Store it if allowed."""
        cache = self._cache
        lines = renewed(old.lines, head.fields.kept)
        terms = self._terms_of(old.status, lines, now)
        cache.all.store.drop(old)
        what = old.status, old.text, kept_lines(lines)
        new = Kept(self._place, what, old.body, old.terms, self._asked, self._number)
        self._set_variant(new)  # The 304 may have changed Vary.
        new.tags = old.tags | tags_of(lines)  # Many 304 responses omit the tags.
        new.fill(old.body)
        if isinstance(terms, str):
            self._refuse(terms, now)
        else:
            new.terms, new.stored = terms, monotonic()
            cache.all.store.keep(new)
            self._land()
        return new

    def _give(self, kept: Kept, how: str, now: float) -> None:
        """Send a cached response in place of the backend's. `how` is the cache status."""
        self._answer = _REPLACED
        self._cache.count(self._exchange, how)
        request = self._request
        answer, at, end = kept.part(self._exchange, request, now)
        if at == end or request.method != b"GET":
            self.after.send_head(answer, None, b"", now)
            return
        first = min(at + PIECE, end)
        self._give_rest(kept, first, end)
        self.after.send_head(answer, LengthBody(end - first), kept.body[at:first], now)
        self._go_on()

    def _land(self) -> None:
        flight, self._flight = self._flight, None
        self._cache.land(self._place, flight)


class WriteWatcher(ResponseStage):
    """Invalidates cached responses after a successful unsafe request (RFC 9111 4.4)."""

    __slots__ = ("_cache", "_exchange")
    __deletable__ = ("_exchange",)  # For mypyc.

    def __init__(self, cache: CacheView, exchange: RunningExchange) -> None:
        self._cache = cache
        self._exchange = exchange

    def send_head(
        self, head: ResponseHead, body: BodyReader | None, payload: Octets, now: float
    ) -> None:
        exchange = self._exchange
        if 200 <= head.status < 400:
            host = exchange.client_info.host or exchange.host
            for changed in changed_by(host, exchange.target, head.fields.kept):
                self._cache.all.writes.note(host, changed, now)
        exchange.leave(self)
        self.after.send_head(head, body, payload, now)

    def close(self) -> None:
        del self._exchange


def _asking_whether(head: RequestHead, old: Kept) -> RequestHead:
    """Return a conditional request that revalidates `old`, without the client's conditions."""
    fields = head.fields
    return altered(
        head,
        target=head.target,
        kept=without_conditions(fields.kept) + old.conditions,
        host=fields.host,
        length=fields.length,
        chunked=fields.chunked,
    )
